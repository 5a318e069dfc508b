//! Three storage nodes, a proxy and a load, each in a network namespace of its own.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Error, Result, ensure};

use super::faults::Fault;
use crate::audited_load::AuditedLoad;
use crate::measured::Measured;
use crate::processes::{LoggedProcess, now, sleep};
use crate::run;
use ringway_testkit::namespaces::Namespaces;

/// The first three bytes of every address. `cargo xtask long cuts` has another subnet.
const SUBNET: &str = "10.77.1";
const NODES: [&str; 3] = ["n1", "n2", "n3"];
const PROXY: &str = "proxy";
pub(super) const DATA: u16 = 7101;
const ADMIN: u16 = 7102;
pub(super) const GOSSIP: u16 = 7103;
pub(super) const PEER: u16 = 7104;

/// Requests per second for large values.
const LARGE_RATE: f64 = 5.0;
/// The beginning of each load, without a fault.
const BEFORE_FAULT: Duration = Duration::from_secs(3);
/// Longest time in which the cluster must recover. A node that was slow leads again after half a minute.
const RECOVERY_MAX: Duration = Duration::from_secs(180);
/// Pause between two looks at the status.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// What `ringway status` prints when every partition is where it should be.
const AT_REST: &str = "partitions to move: 0,";

pub(super) struct Cluster {
    program: PathBuf,
    dir: PathBuf,
    /// In the order of [`NODES`]. The first one gets the faults.
    nodes: Vec<LoggedProcess>,
    _proxy: LoggedProcess,
    /// The variables with which the first node runs.
    environment: Vec<String>,
    loads: u32,
    // Declared last and so dropped last: a namespace exists as long as a process runs in it.
    spaces: Namespaces,
}

impl Cluster {
    /// Starts all processes, and waits until the cluster serves.
    pub(super) fn start(program: &Path, dir: PathBuf) -> Result<Self> {
        let members = [&NODES[..], &[PROXY]].concat();
        let spaces = Namespaces::new(SUBNET, &members).map_err(Error::msg)?;
        fs::write(dir.join("keyring"), format!("{}\n", "5a".repeat(32)))?;
        let seeds = NODES.map(|id| format!("\"{}:{GOSSIP}\"", spaces.names().host(id))).join(", ");
        for id in members {
            let host = spaces.names().host(id);
            let shared = format!(
                "cluster: {{ name: half-broken, replicas: 3, ownership: claimed }}\n\
                 gossip: {{ seeds: [{seeds}], keyring_file: ./keyring }}\n\
                 admin: {{ token_file: ./keyring }}\n\
                 listen: {{ data: \"{host}:{DATA}\", admin: \"{host}:{ADMIN}\", gossip: \"{host}:{GOSSIP}\""
            );
            let own = if id == PROXY {
                " }\nroutes: [{ match: { path: \"/kv/{key}\" }, key: { path: key } }]\n".to_owned()
            } else {
                format!(
                    ", peer: \"{host}:{PEER}\" }}\nnode: {{ id: {id}, data_dir: ./{id}, bootstrap: [n1, n2, n3] }}\n"
                )
            };
            fs::write(dir.join(format!("{id}.yaml")), shared + &own)?;
        }
        let start = |id: &str, command: &str| start_in(&spaces, &dir, program, id, command, &[]);
        let nodes = NODES.iter().map(|id| start(id, "kv")).collect::<Result<_>>()?;
        let proxy = start(PROXY, "proxy")?;
        let cluster = Self {
            program: program.to_owned(),
            dir,
            nodes,
            _proxy: proxy,
            environment: Vec::new(),
            loads: 0,
            spaces,
        };
        cluster.settle()?;
        Ok(cluster)
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(super) fn host(&self, id: &str) -> String {
        self.spaces.names().host(id)
    }

    /// The node that gets the faults.
    pub(super) fn broken_node(&self) -> &LoggedProcess {
        &self.nodes[0]
    }

    /// Plays a fault under an audited load. The load ends after the cluster has recovered.
    pub(super) fn measure(&mut self, fault: &Fault, time: Duration) -> Result<Measured> {
        self.set_environment(fault.kind.environment(&self.dir)?)?;
        let load = self.start_load()?;
        sleep(BEFORE_FAULT);
        fault.kind.play(self, time)?;
        self.settle().with_context(|| format!("after the fault `{}`", fault.name))?;
        load.stop()
    }

    /// Drops the packets that match one of these rules of nft at the first node, for this time.
    pub(super) fn drop_packets(&self, rules: &[(&str, String)], time: Duration) -> Result<()> {
        self.spaces.drop_packets(NODES[0], rules).map_err(Error::msg)?;
        sleep(time);
        self.spaces.heal(NODES[0]).map_err(Error::msg)
    }

    /// Kills the first node, and starts it again at once.
    pub(super) fn crash_broken_node(&mut self) -> Result<()> {
        self.nodes[0].kill();
        self.start_first_node()
    }

    /// Restarts the first node in an orderly way if it runs with other variables.
    fn set_environment(&mut self, environment: Vec<String>) -> Result<()> {
        if self.environment == environment {
            return Ok(());
        }
        self.environment = environment;
        self.nodes[0].end("TERM")?;
        self.start_first_node()?;
        self.settle()
    }

    fn start_first_node(&mut self) -> Result<()> {
        let Self { spaces, dir, program, environment, .. } = self;
        self.nodes[0] = start_in(spaces, dir, program, NODES[0], "kv", environment)?;
        Ok(())
    }

    /// Starts the load, and waits until it has written or read every key once.
    fn start_load(&mut self) -> Result<AuditedLoad> {
        self.loads += 1;
        let name = format!("load-{}", self.loads);
        let mut load =
            AuditedLoad::new(&self.dir, &self.program, format!("http://{}:{DATA}", self.host(PROXY)));
        load.add_large_values(&name, LARGE_RATE, 0.5)?;
        // The next loads continue with the values that the first one has left.
        let preload = if self.loads == 1 { "--preload" } else { "" };
        load.add(&name, &format!("--rate 200 --keys 2000 --value-bytes 512 {preload}"))?;
        Ok(load)
    }

    /// Waits until `ringway status` reports `ok` at every member, and every node leads its share of the partitions.
    fn settle(&self) -> Result<()> {
        let deadline = now() + RECOVERY_MAX;
        for id in NODES.iter().chain([&PROXY]) {
            let admin = format!("http://{}:{ADMIN}", self.host(id));
            let timeout = format!("{}s", RECOVERY_MAX.as_secs());
            let token = self.dir.join("keyring").display().to_string();
            let status =
                ["status", "--wait", "--timeout", &timeout, "--admin", &admin, "--token-file", &token];
            while !run::capture(&self.program.to_string_lossy(), &status)?.contains(AT_REST) {
                ensure!(now() < deadline, "partitions still have to move after {RECOVERY_MAX:?}");
                sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }
}

/// Starts a process of the cluster in its namespace.
fn start_in(
    spaces: &Namespaces,
    dir: &Path,
    program: &Path,
    id: &str,
    command: &str,
    environment: &[String],
) -> Result<LoggedProcess> {
    let file = format!("{id}.yaml");
    let program = program.to_string_lossy();
    let enter = spaces.names().enter(id);
    let words = enter.iter().skip(1).map(String::as_str).chain(["env"]);
    let words = words.chain(environment.iter().map(String::as_str)).chain([&*program, command, &file]);
    LoggedProcess::start(dir, id, Path::new(&enter[0]), &words.collect::<Vec<_>>())
}
