//! What a write costs beside etcd: `cargo xtask long write-costs [PROGRAM]`. benches/storage.md has the method.
//!
//! Both stores have three members with default settings, and sync each write on a quorum before they respond.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::loopback_cluster::{DATA, host, member_file, name, settle};
use crate::processes::{LoggedProcess, metrics, new_dir, sum_of};
use crate::{builds, debian_unstable, peers, run};

const MEMBERS: usize = 3;
/// 300,000 values of 100 kB exceed the largest database of etcd.
const DATA_SETS: [DataSet; 3] = [
    DataSet { keys: 30_000, bytes: 1_024, seconds: 24 },
    DataSet { keys: 300_000, bytes: 1_024, seconds: 24 },
    DataSet { keys: 30_000, bytes: 100_000, seconds: 4 },
];
const WRITERS: [u32; 3] = [64, 8, 1];
/// Writers of the first value of each key.
const FILL_WRITERS: u32 = 64;
const ETCD_CLIENT_PORT: u16 = 7105;
const ETCD_PEER_PORT: u16 = 7106;
/// The unit of CPU time in `/proc`.
const TICKS_PER_SECOND: f64 = 100.0;

#[derive(Clone, Copy)]
struct DataSet {
    keys: u64,
    /// Of each value.
    bytes: u64,
    /// The duration of a row. It spans at least two flushes of a node. etcd keeps every version, so a long row of large
    /// values would fill the disk.
    seconds: u32,
}

/// A running store. Dropping this kills its processes.
struct Store {
    /// The name that `bench-peer writes` knows.
    kind: &'static str,
    target: String,
    members: Vec<LoggedProcess>,
    proxy: Option<LoggedProcess>,
}

/// The cost of one write.
struct Cost {
    writes_per_second: f64,
    /// Of all members together.
    cpu_ms: f64,
    proxy_cpu_ms: f64,
    /// Written to the disk by each member.
    kilobytes: f64,
}

/// Prints a row for each data set and number of writers.
pub(crate) fn run(other: Option<&str>) -> Result<()> {
    let program = other.map_or_else(builds::this_build, builds::other_build)?;
    let etcd = debian_unstable::unpack("etcd-server")?.join("usr/bin/etcd");
    let loader = peers::bench_peer()?;
    let version = run::capture(&etcd.to_string_lossy(), &["--version"])?;
    println!("{}\n", version.lines().next().unwrap_or_default());
    println!(
        "| keys × bytes | writers | writes/s: ringway; etcd | CPU ms: nodes; etcd | ratio | proxy | \
         kB on each disk: ringway; etcd | ratio |\n|---|---|---|---|---|---|---|---|"
    );
    for data in DATA_SETS {
        let DataSet { keys, bytes, .. } = data;
        let ours = measure(&start_ringway(&new_dir("write-costs")?, &program)?, &loader, data)?;
        let theirs = measure(&start_etcd(&new_dir("write-costs")?, &etcd)?, &loader, data)?;
        for ((writers, ours), theirs) in WRITERS.iter().zip(ours).zip(theirs) {
            let rates = format!("{:.0}; {:.0}", ours.writes_per_second, theirs.writes_per_second);
            let cpu =
                format!("{:.2}; {:.2} | {:.2}", ours.cpu_ms, theirs.cpu_ms, ours.cpu_ms / theirs.cpu_ms);
            let disk = format!("{:.1}; {:.1}", ours.kilobytes, theirs.kilobytes);
            let disk_ratio = ours.kilobytes / theirs.kilobytes;
            println!(
                "| {keys} × {bytes} | {writers} | {rates} | {cpu} | {:.2} | {disk} | {disk_ratio:.2} |",
                ours.proxy_cpu_ms
            );
        }
    }
    new_dir("write-costs").map(drop)
}

fn start_ringway(dir: &Path, program: &Path) -> Result<Store> {
    let start = |member: usize, command: &str| {
        let file = format!("{}.yaml", name(member));
        fs::write(dir.join(&file), member_file(member, MEMBERS, None))?;
        LoggedProcess::start(dir, &name(member), program, &[command, &file])
    };
    let members = (0..MEMBERS).map(|member| start(member, "kv")).collect::<Result<_>>()?;
    let proxy = Some(start(MEMBERS, "proxy")?);
    settle(program, MEMBERS + 1)?;
    Ok(Store { kind: "ringway", target: format!("{}:{DATA}", host(MEMBERS)), members, proxy })
}

/// The writes go to the leader, which saves etcd the forwarding.
fn start_etcd(dir: &Path, etcd: &Path) -> Result<Store> {
    let peer_url = |member| format!("http://{}:{ETCD_PEER_PORT}", host(member));
    let cluster: Vec<_> =
        (0..MEMBERS).map(|member| format!("{}={}", name(member), peer_url(member))).collect();
    let start = |member: usize| {
        let client_url = format!("http://{}:{ETCD_CLIENT_PORT}", host(member));
        let flags = [
            format!("--name={}", name(member)),
            format!("--initial-cluster={}", cluster.join(",")),
            format!("--listen-peer-urls={}", peer_url(member)),
            format!("--initial-advertise-peer-urls={}", peer_url(member)),
            format!("--listen-client-urls={client_url}"),
            format!("--advertise-client-urls={client_url}"),
            format!("--quota-backend-bytes={}", 8_u64 << 30),
            "--log-level=error".to_owned(),
        ];
        LoggedProcess::start(dir, &name(member), etcd, &flags.each_ref().map(String::as_str))
    };
    let mut members: Vec<_> = (0..MEMBERS).map(start).collect::<Result<_>>()?;
    members[0].wait_until("etcd has a leader", |_| etcd_leader().is_some())?;
    let leader = etcd_leader().context("etcd has lost its leader")?;
    Ok(Store { kind: "etcd", target: format!("{}:{ETCD_CLIENT_PORT}", host(leader)), members, proxy: None })
}

fn etcd_leader() -> Option<usize> {
    (0..MEMBERS).find(|member| {
        let scrape = metrics((&host(*member), ETCD_CLIENT_PORT)).unwrap_or_default();
        sum_of(&scrape, "etcd_server_is_leader ") > 0.0
    })
}

/// Writes every key once, and then overwrites keys with each number of writers.
fn measure(store: &Store, loader: &Path, data: DataSet) -> Result<Vec<Cost>> {
    let DataSet { keys, bytes, seconds } = data;
    let write = |writers: u32, first: u64, extent: String| -> Result<u64> {
        let Store { kind, target, .. } = store;
        let words = format!(
            "writes --store {kind} --target {target} --keys {keys} --body {bytes} --connections {writers} \
             --first {first} {extent}"
        );
        let words: Vec<_> = words.split(' ').collect();
        Ok(run::capture(&loader.to_string_lossy(), &words)?.trim().parse()?)
    };
    let mut written = write(FILL_WRITERS, 0, format!("--count {keys}"))?;
    let mut costs = Vec::new();
    for writers in WRITERS {
        // The work that the last row has left must not count for this one.
        written += write(writers, written, format!("--seconds {}", seconds / 2))?;
        let cpu_before = cpu_ms(&store.members)?;
        let proxy_cpu_before = cpu_ms(store.proxy.as_slice())?;
        let bytes_before = written_bytes(&store.members)?;
        let count = write(writers, written, format!("--seconds {seconds}"))?;
        written += count;
        let writes = count as f64;
        costs.push(Cost {
            writes_per_second: writes / f64::from(seconds),
            cpu_ms: (cpu_ms(&store.members)? - cpu_before) / writes,
            proxy_cpu_ms: (cpu_ms(store.proxy.as_slice())? - proxy_cpu_before) / writes,
            kilobytes: (written_bytes(&store.members)? - bytes_before) / writes / MEMBERS as f64 / 1_000.0,
        });
    }
    Ok(costs)
}

/// The CPU time of these processes so far, in the kernel and outside it.
fn cpu_ms(processes: &[LoggedProcess]) -> Result<f64> {
    let mut ticks = 0.0;
    for process in processes {
        let stat = fs::read_to_string(proc_file(process, "stat"))?;
        let (_, fields) = stat.rsplit_once(')').context("a process has a name")?;
        // `utime` and `stime`, the fields 14 and 15 in proc(5).
        for field in fields.split_whitespace().skip(11).take(2) {
            ticks += field.parse::<f64>()?;
        }
    }
    Ok(ticks / TICKS_PER_SECOND * 1_000.0)
}

/// The bytes that these processes have sent to the disk so far, in whole pages.
fn written_bytes(processes: &[LoggedProcess]) -> Result<f64> {
    let counts = processes.iter().map(|process| fs::read_to_string(proc_file(process, "io")));
    Ok(sum_of(&counts.collect::<Result<String, _>>()?, "write_bytes: "))
}

fn proc_file(process: &LoggedProcess, file: &str) -> PathBuf {
    format!("/proc/{}/{file}", process.id()).into()
}
