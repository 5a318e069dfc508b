//! What a request to the store costs beside etcd: `cargo xtask long store-costs [WORD...]`. benches/storage.md has the method.
//!
//! Both stores have three members with default settings, and sync each write on a quorum before they respond.

mod servers;

use std::env;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};

use self::servers::{MEMBERS, Servers};
use crate::loopback_cluster::{DATA, GOSSIP, host};
use crate::peers::stats::{Shuffler, median, paired_ratio};
use crate::processes::{LoggedProcess, new_dir};
use crate::profiles::RELEASE;
use crate::{builds, debian_unstable, peers, run};

const FOLDER: &str = "store-costs";
/// Neither fits into the cache of a node.
const DATA_SETS: [DataSet; 2] = [
    DataSet { name: "1KiB", keys: 100_000, bytes: 1_024, write_seconds: 12 },
    DataSet { name: "100kB", keys: 2_000, bytes: 100_000, write_seconds: 2 },
];
/// The responses of the row `h1-128` of `cargo xtask peers`.
const ROUTED: DataSet = DataSet { name: "128B", keys: 10_000, bytes: 128, write_seconds: 12 };
const KINDS: [&str; 3] = ["reads", "writes", "routing"];
const CLIENTS: [&str; 3] = ["64", "8", "1"];
const PATHS: [&str; 3] = ["proxy", "entry", "library"];
/// The fewest rounds whose range is an interval of 95 %.
const ROUNDS: usize = 6;
/// The time of one turn of reads.
const READ_SECONDS: u32 = 1;

#[derive(Clone, Copy)]
struct DataSet {
    name: &'static str,
    keys: u64,
    /// Of each value.
    bytes: u64,
    /// The time of one turn of writes, which spans a flush of each node. etcd keeps every version, so long turns with
    /// large values would fill its disk.
    write_seconds: u32,
}

/// How many requests the clients send.
#[derive(Clone, Copy)]
enum Extent {
    EachKeyOnce,
    Seconds(u32),
}

/// The requests of a row.
#[derive(Clone, Copy)]
struct Load {
    /// `reads` or `writes`.
    kind: &'static str,
    data: DataSet,
    clients: &'static str,
}

/// A way to send the requests of a row.
struct Contender<'a> {
    name: &'static str,
    client: Client<'a>,
    /// The processes whose CPU time counts.
    counted: &'a [LoggedProcess],
    /// The number of the next request.
    next: u64,
}

/// The program that sends the requests.
enum Client<'a> {
    /// `bench-peer`, in the protocol of `store`. `core` is the only one that it may use.
    Network { program: &'a Path, store: &'static str, target: String, core: Option<usize> },
    /// The example `load_store`.
    Library(PathBuf),
}

/// What a request has cost in each round.
#[derive(Default)]
struct Costs {
    per_second: Vec<f64>,
    cpu_micros: Vec<f64>,
    /// Written to the disk by each member.
    kilobytes: Vec<f64>,
}

/// Prints the rows that the words select. Of the sizes, kinds, numbers of clients and paths, all are measured unless a
/// word names some. The variable `RINGWAY` can name the program.
pub(crate) fn run(words: &[&str]) -> Result<()> {
    let sizes = DATA_SETS.map(|data| data.name);
    let known = [&sizes[..], &KINDS, &CLIENTS, &PATHS].concat();
    ensure!(
        words.iter().all(|word| known.contains(word)),
        "store-costs knows these words: {}",
        known.join(" ")
    );
    let program =
        env::var("RINGWAY").map_or_else(|_| builds::this_build(), |name| builds::other_build(&name))?;
    let loader = peers::bench_peer()?;
    println!(
        "| requests | clients | through | requests/s | CPU µs | the peer's | ratio | kB on each disk | the peer's |\n\
         |---|---|---|---|---|---|---|---|---|"
    );
    let kinds = select(&KINDS, words);
    if kinds.contains(&"routing") {
        beside_nginx(&program, &loader)?;
    }
    if kinds != ["routing"] {
        for data in DATA_SETS.into_iter().filter(|data| select(&sizes, words).contains(&data.name)) {
            beside_etcd(&program, &loader, data, words)?;
        }
    }
    new_dir(FOLDER).map(drop)
}

/// Those of `all` that the words name, or all if they name none.
fn select(all: &[&'static str], words: &[&str]) -> Vec<&'static str> {
    let named: Vec<_> = all.iter().copied().filter(|one| words.contains(one)).collect();
    if named.is_empty() { all.to_vec() } else { named }
}

/// Compares the proxy alone. As in `cargo xtask peers`, a proxy has one worker on a core of its own.
fn beside_nginx(program: &Path, loader: &Path) -> Result<()> {
    let [proxy_core, other_core] = peers::usable_cores()?[..] else { bail!("this run needs two cores") };
    let dir = new_dir(FOLDER)?;
    let ringway = servers::start_ringway(&dir, program, "edge: { workers: 1 }\n")?;
    let nginx = servers::start_nginx(&dir, loader)?;
    let mut contenders = Vec::new();
    for (name, Servers { target, processes }) in [("proxy alone", &ringway), ("nginx", &nginx)] {
        let (backends, proxy) = processes.split_at(processes.len() - 1);
        servers::pin(backends, other_core)?;
        servers::pin(proxy, proxy_core)?;
        let client = Client::Network {
            program: loader,
            store: "ringway",
            target: target.clone(),
            core: Some(other_core),
        };
        contenders.push(Contender::new(name, client, proxy));
    }
    contenders[0].fill(ROUTED)?;
    compare(&mut contenders, Load { kind: "reads", data: ROUTED, clients: CLIENTS[0] })
}

fn beside_etcd(program: &Path, loader: &Path, data: DataSet, words: &[&str]) -> Result<()> {
    let dir = new_dir(FOLDER)?;
    let etcd = debian_unstable::unpack("etcd-server")?.join("usr/bin/etcd");
    let etcd = servers::start_etcd(&new_dir(&format!("{FOLDER}/etcd"))?, &etcd)?;
    let ringway = servers::start_ringway(&dir, program, "")?;
    let nodes = &ringway.processes[..MEMBERS];
    let client = |store, target: &str| Client::Network {
        program: loader,
        store,
        target: target.to_owned(),
        core: None,
    };
    let mut contenders = Vec::new();
    let mut through_proxy = Contender::new("proxy", client("ringway", &ringway.target), &ringway.processes);
    through_proxy.fill(data)?;
    let paths = select(&PATHS, words);
    if paths.contains(&"proxy") {
        contenders.push(through_proxy);
    }
    if paths.contains(&"entry") {
        let entry = format!("{}:{DATA}", host(0));
        contenders.push(Contender::new("entry node", client("ringway", &entry), nodes));
    }
    if paths.contains(&"library") {
        contenders.push(Contender::new("library", Client::Library(build_library_loader()?), nodes));
    }
    let mut peer = Contender::new("etcd", client("etcd", &etcd.target), &etcd.processes);
    peer.fill(data)?;
    contenders.push(peer);
    for kind in select(&KINDS, words).into_iter().filter(|kind| *kind != "routing") {
        for clients in select(&CLIENTS, words) {
            compare(&mut contenders, Load { kind, data, clients })?;
        }
    }
    Ok(())
}

fn build_library_loader() -> Result<PathBuf> {
    // With the program's package, the shared crates have the same features, and are compiled once.
    let packages = ["--package", "ringway", "--package", "ringway-embed"];
    let build = ["build", "--locked", "--profile", RELEASE, "--example", "load_store"];
    run::check("cargo", &[&build[..], &packages].concat())?;
    Ok(run::target_dir().join(RELEASE).join("examples/load_store"))
}

/// Measures in rounds, and prints a row for each contender but the last one, which is the peer.
fn compare(contenders: &mut [Contender<'_>], load: Load) -> Result<()> {
    let mut costs: Vec<Costs> = contenders.iter().map(|_| Costs::default()).collect();
    let mut order = Vec::from_iter(0..contenders.len());
    let mut shuffler = Shuffler::new();
    for contender in contenders.iter_mut() {
        // Opens connections, and does the work that the last row has left.
        contender.send(load, Extent::Seconds(READ_SECONDS))?;
    }
    for _ in 0..ROUNDS {
        shuffler.shuffle(&mut order);
        for at in &order {
            contenders[*at].measure(load, &mut costs[*at])?;
        }
    }
    let (peer, ours) = costs.split_last().context("a row has a peer")?;
    let middle = |rounds: &[f64]| median(rounds.iter().copied()).unwrap_or_default();
    for (contender, costs) in contenders.iter().zip(ours) {
        let ratio = paired_ratio(&costs.cpu_micros, &peer.cpu_micros).context("the peer took no CPU time")?;
        let disk = match load.kind {
            "writes" => format!("{:.1} | {:.1}", middle(&costs.kilobytes), middle(&peer.kilobytes)),
            _ => "|".to_owned(),
        };
        println!(
            "| {} of {} | {} | {} | {:.0} | {:.1} | {:.1} | {ratio} | {disk} |",
            load.kind,
            load.data.name,
            load.clients,
            contender.name,
            middle(&costs.per_second),
            middle(&costs.cpu_micros),
            middle(&peer.cpu_micros),
        );
    }
    Ok(())
}

impl<'a> Contender<'a> {
    fn new(name: &'static str, client: Client<'a>, counted: &'a [LoggedProcess]) -> Self {
        Self { name, client, counted, next: 0 }
    }

    /// Writes every key once.
    fn fill(&mut self, data: DataSet) -> Result<()> {
        let load = Load { kind: "writes", data, clients: CLIENTS[0] };
        self.send(load, Extent::EachKeyOnce).map(drop)
    }

    /// Adds one round to `costs`.
    fn measure(&mut self, load: Load, costs: &mut Costs) -> Result<()> {
        let mut seconds = READ_SECONDS;
        if load.kind == "writes" {
            seconds = load.data.write_seconds;
            // The flush that these writes leave counts in place of the one that the turn leaves.
            self.send(load, Extent::Seconds(seconds / 2))?;
        }
        let cpu_before = servers::cpu_seconds(self.counted)?;
        let bytes_before = servers::written_bytes(self.counted)?;
        let requests = self.send(load, Extent::Seconds(seconds))? as f64;
        let bytes = servers::written_bytes(self.counted)? - bytes_before;
        costs.per_second.push(requests / f64::from(seconds));
        costs.cpu_micros.push((servers::cpu_seconds(self.counted)? - cpu_before) / requests * 1e6);
        costs.kilobytes.push(bytes / requests / MEMBERS as f64 / 1e3);
        Ok(())
    }

    /// Returns the number of requests.
    fn send(&mut self, load: Load, extent: Extent) -> Result<u64> {
        let Load { kind, data: DataSet { keys, bytes, .. }, clients } = load;
        let first = self.next;
        let (program, core, arguments) = match &self.client {
            Client::Network { program, store, target, core } => {
                let extent = match extent {
                    Extent::EachKeyOnce => format!("--count {keys}"),
                    Extent::Seconds(seconds) => format!("--seconds {seconds}"),
                };
                let server = format!("--store {store} --target {target} --connections {clients}");
                (
                    *program,
                    *core,
                    format!("{kind} {server} --keys {keys} --body {bytes} --first {first} {extent}"),
                )
            }
            Client::Library(program) => {
                let Extent::Seconds(seconds) = extent else { bail!("the library fills no store") };
                let seed = format!("{}:{GOSSIP}", host(0));
                (&**program, None, format!("{kind} {seed} {clients} {keys} {bytes} {first} {seconds}"))
            }
        };
        let program = program.to_string_lossy();
        let arguments = Vec::from_iter(arguments.split(' '));
        let output = match core {
            Some(core) => run::capture(
                "taskset",
                &[&["--cpu-list", &core.to_string(), &program], &arguments[..]].concat(),
            ),
            None => run::capture(&program, &arguments),
        };
        let requests: u64 = output?.trim().parse()?;
        self.next += requests;
        Ok(requests)
    }
}
