//! Finds what grows while a cluster and a proxy run: `cargo xtask long soak [--seconds N]`.
//!
//! Three storage nodes and a proxy get an audited load. A second proxy stands in front of ordinary servers. Its visitors
//! leave in the middle of WebSockets, event streams and long polls. Meanwhile servers get new names, one node restarts,
//! and backups are read slowly. The run compares the last third of its time with the first one.

mod samples;
mod visitors;

use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::processes::{LoggedProcess, new_dir, now, sleep};
use crate::profiles::RELEASE;
use crate::run;
use samples::Samples;
use visitors::Servers;

/// Half an hour: long enough that what a proxy forgets after ten minutes does not count as growth.
pub(crate) const SECONDS_DEFAULT: u32 = 1_800;

const NODES: [(&str, &str); 3] = [("n1", "127.0.7.21"), ("n2", "127.0.7.22"), ("n3", "127.0.7.23")];
/// The proxy of the cluster.
const ROUTER: &str = "127.0.7.24";
/// The proxy of the ordinary servers.
const FRONT: &str = "127.0.7.25";
const DATA: u16 = 7101;
const ADMIN: u16 = 7102;
const GOSSIP: u16 = 7103;
const PEER: u16 = 7104;

/// Requests per second to the cluster.
const LOAD_RATE: f64 = 300.0;
/// The load generator never closes a connection. With so few, a burst cannot look like connections that stay behind.
const LOAD_CONNECTIONS: &str = "24";
/// Pause between two new names of a server.
const RENAME_PAUSE: Duration = Duration::from_secs(5);
/// Pause between two restarts of the last node, and between two backups.
const RESTART_PAUSE: Duration = Duration::from_secs(120);
/// How long a slow backup is read before its reader leaves.
const BACKUP_TIME: Duration = Duration::from_secs(20);

/// Runs the mixture for this time, and prints what grew.
///
/// Fails if something grew, a process ended, or the load found errors.
pub(crate) fn run(seconds: u32) -> Result<()> {
    let build = ["build", "--profile", RELEASE, "--locked", "--package", "ringway"];
    run::check("cargo", &build)?;
    let program = run::target_dir().join(RELEASE).join("ringway");
    let dir = new_dir("soak")?;
    println!("logs and data: {}", dir.display());

    let servers = Servers::start()?;
    let mut soak = Soak::start(&program, dir, &servers)?;
    let is_over = AtomicBool::new(false);
    let time = Duration::from_secs(seconds.into());
    let samples = std::thread::scope(|scope| {
        scope.spawn(|| visitors::visit((FRONT, DATA), &is_over));
        let samples = soak.watch(time, &servers);
        is_over.store(true, Ordering::Relaxed);
        samples
    })?;
    let loaded = soak.load.end("INT");
    println!("{}", soak.load.log_text());
    let grown = samples.report();
    loaded.context("the load found errors")?;
    ensure!(grown.is_empty(), "grew: {}", grown.join(", "));
    Ok(())
}

struct Soak {
    program: PathBuf,
    dir: PathBuf,
    /// In the order of [`NODES`].
    nodes: Vec<LoggedProcess>,
    router: LoggedProcess,
    front: LoggedProcess,
    load: LoggedProcess,
}

impl Soak {
    fn start(program: &Path, dir: PathBuf, servers: &Servers) -> Result<Self> {
        let write =
            |name: &str, text: String| fs::write(dir.join(name), text).with_context(|| name.to_owned());
        let seeds = NODES.map(|(_, host)| format!("\"{host}:{GOSSIP}\"")).join(", ");
        let member = |host: &str| {
            format!(
                "cluster: {{ name: soak, partitions: 256, replicas: 3, ownership: claimed }}\n\
                 gossip: {{ seeds: [{seeds}] }}\n\
                 listen: {{ data: \"{host}:{DATA}\", admin: \"{host}:{ADMIN}\", gossip: \"{host}:{GOSSIP}\""
            )
        };
        let start = |name: &str, command: &str| {
            LoggedProcess::start(&dir, name, program, &[command, &format!("{name}.yaml")])
        };
        let mut nodes = Vec::new();
        for (name, host) in NODES {
            let node = format!("node: {{ id: {name}, data_dir: ./{name}, bootstrap: [n1, n2, n3] }}");
            write(
                &format!("{name}.yaml"),
                format!("{}, peer: \"{host}:{PEER}\" }}\n{node}\n", member(host)),
            )?;
            nodes.push(start(name, "kv")?);
        }
        let routes = "routes: [{ match: { path: \"/kv/{key}\" }, key: { path: key } }]\n";
        write("router.yaml", format!("{} }}\n{routes}", member(ROUTER)))?;
        let router = start("router", "proxy")?;

        write("servers.yaml", servers.list(0))?;
        let front = format!(
            "listen: {{ data: \"{FRONT}:{DATA}\", admin: \"{FRONT}:{ADMIN}\" }}\n\
             backends: {{ file: ./servers.yaml, failover: true, hold_removed: 0s }}\n\
             routes: [{{ key: {{ target: true }} }}]\n"
        );
        write("front.yaml", front)?;
        let front = start("front", "proxy")?;
        let words = program.to_string_lossy();
        for host in [NODES[0].1, ROUTER, FRONT] {
            run::capture(&words, &["status", "--wait", "--timeout", "2m", "--admin", &admin(host)])?;
        }

        let target = format!("http://{ROUTER}:{DATA}");
        let rate = LOAD_RATE.to_string();
        let shape = ["--rate", &rate, "--keys", "5000", "--value-bytes", "2048", "--preload"];
        let objectives = ["--audit", "--max-error-rate", "0", "--duration", "24h"];
        let connections = ["--connections", LOAD_CONNECTIONS];
        let args = [&["load", "--target", &target][..], &connections, &shape, &objectives].concat();
        let mut load = LoggedProcess::start(&dir, "load", program, &args)?;
        load.wait_until("it is prepared", |load| load.log_text().contains("prepared"))?;
        Ok(Self { program: program.to_owned(), dir, nodes, router, front, load })
    }

    /// Takes samples, renames a server, restarts a node and reads backups, until `time` is over.
    fn watch(&mut self, time: Duration, servers: &Servers) -> Result<Samples> {
        let mut samples = Samples::default();
        let started = now();
        let (mut names, mut restarts) = (0, 0);
        while started.elapsed() < time {
            if started.elapsed() > RENAME_PAUSE * names {
                names += 1;
                // A file that is written in place may be read half.
                let new = self.dir.join("servers.new");
                fs::write(&new, servers.list(names))?;
                fs::rename(new, self.dir.join("servers.yaml"))?;
            }
            if started.elapsed() > RESTART_PAUSE * (restarts + 1) {
                restarts += 1;
                self.restart_last_node()?;
                self.read_backup_slowly()?;
            }
            samples.add("node n1", self.nodes[0].id(), (NODES[0].1, ADMIN))?;
            samples.add_files("node n1", &self.dir.join(NODES[0].0))?;
            samples.add("proxy of the cluster", self.router.id(), (ROUTER, ADMIN))?;
            samples.add("proxy of the servers", self.front.id(), (FRONT, ADMIN))?;
            samples.add_reference(self.load.id(), started.elapsed().as_secs_f64() * LOAD_RATE)?;
            samples.add_value("servers", "open connections", servers.open_connections() as f64);
            sleep(Duration::from_secs(1));
        }
        println!("{names} new names, {restarts} restarts and backups");
        Ok(samples)
    }

    fn restart_last_node(&mut self) -> Result<()> {
        let (name, _) = NODES[2];
        self.nodes[2].end("TERM")?;
        self.nodes[2] =
            LoggedProcess::start(&self.dir, name, &self.program, &["kv", &format!("{name}.yaml")])?;
        Ok(())
    }

    /// Reads 1 MB of a backup per second, then leaves.
    fn read_backup_slowly(&self) -> Result<()> {
        let program = self.program.to_string_lossy();
        let mut dump = run::command(&program, &["kv", "dump", "--admin", &admin(NODES[0].1)]);
        let mut dump = dump.stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
        let mut output = dump.stdout.take().context("it is piped")?;
        std::thread::spawn(move || {
            let started = now();
            let mut piece = vec![0; 100_000];
            while started.elapsed() < BACKUP_TIME && output.read_exact(&mut piece).is_ok() {
                sleep(Duration::from_millis(100));
            }
            // An error means that the process has ended already.
            let _ = dump.kill();
            let _ = dump.wait();
        });
        Ok(())
    }
}

fn admin(host: &str) -> String {
    format!("http://{host}:{ADMIN}")
}
