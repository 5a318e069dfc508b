//! A cluster in claimed ownership with a proxy in front: one process each.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::time::Duration;

use serde_json::Value;

use crate::support::{Client, Process, free_port, now, run_json, run_ok, timed};

const AUTHORIZATION: (&str, &str) =
    ("Authorization", "Bearer 5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a");

/// Number of partitions at the small scale: enough for every node to lead many, and few enough to list often.
const PARTITIONS_SMALL: u32 = 256;
/// The default of `cluster.partitions`. The files of the full scale leave the setting out.
const PARTITIONS_DEFAULT: u32 = 1_024;
/// Number of copies of every partition.
const REPLICAS: u8 = 3;
/// The load of the full scale, as a share of the machine's highest rate.
const FULL_SHARE: f64 = 0.2;
/// Time limit for the cluster to settle: longer than moving all data of the full scale takes on a slow machine.
pub(crate) const SETTLING_MAX: Duration = Duration::from_secs(300);

/// Settings with which the proxy holds requests for as long as the small scale may need on a busy machine. It closes
/// no idle connection, because a client that lags may be sending on it.
const PATIENT_PROXY: &str = "edge: { header_timeout: 1h, idle_timeout: 1h }\n\
    hold: { time: 5m }\nupstream: { total_timeout: 5m, head_timeout: 5m, connect_timeout: 1m, overload_wait: 0s }\n";

/// The amount of load in a run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Scale {
    /// Number of requests per second, half of them writes.
    pub(crate) rate: u32,
    /// Keys written before the load starts.
    pub(crate) keys: u32,
    /// Bytes of each value.
    pub(crate) value_bytes: u32,
    /// Minimum duration of the load around a crash, a pause or a planned change, in seconds.
    pub(crate) seconds: u32,
    /// Number of repetitions of each planned change, and of the kill in each phase of a move.
    pub(crate) runs: usize,
}

impl Scale {
    /// Whether the run measures durations, with the timeouts that users have. At the small scale, requests wait as long
    /// as they must, because a busy machine is slow to elect another primary.
    pub(crate) fn is_full() -> bool {
        std::env::var("RINGWAY_CHAOS").is_ok()
    }

    /// Number of partitions of the cluster.
    pub(crate) fn partitions() -> u32 {
        if Self::is_full() { PARTITIONS_DEFAULT } else { PARTITIONS_SMALL }
    }

    /// The full scale with `RINGWAY_CHAOS=full`, else the small one, which fits into an ordinary test run.
    pub(crate) fn chosen() -> Self {
        match std::env::var("RINGWAY_CHAOS").as_deref() {
            Ok("full") => {
                static HIGHEST_RATE: LazyLock<f64> = LazyLock::new(highest_rate);
                let rate = (*HIGHEST_RATE * FULL_SHARE) as u32;
                Self {
                    rate,
                    // At 1,000 requests a second, these are 86 MB. Three copies on five nodes make 52 MB each.
                    keys: 84 * rate,
                    // As in YCSB.
                    value_bytes: 1_024,
                    seconds: 20,
                    runs: variable_or("RINGWAY_CHAOS_RUNS", 1) as usize,
                }
            }
            Ok(other) => panic!("RINGWAY_CHAOS={other}: say `full`, or nothing"),
            Err(_) => Self { rate: 200, keys: 1_000, value_bytes: 512, seconds: 8, runs: 1 },
        }
    }
}

/// The rate at which a new cluster serves 128 connections on this machine, with as many writes as reads.
fn highest_rate() -> f64 {
    let cluster = ChaosCluster::start();
    let load = |flags: &str| {
        let workload = "--keys 5000 --value-bytes 1024 --read-ratio 0.5 --max-error-rate 1 --json -";
        let command = format!("load --target {} {workload} {flags}", cluster.proxy.url);
        run_json(&Vec::from_iter(command.split(' ')))
    };
    load("--preload --rate 1 --duration 1s");
    let (report, took) = timed(|| load("--rate 25000 --duration 2s --connections 128 --timeout 60s"));
    let rate = report["ok"].as_f64().expect("the served requests") / took.as_secs_f64();
    eprintln!("the highest rate is {rate:.0}/s");
    rate
}

/// A process of the cluster, and its addresses.
pub(crate) struct Member {
    pub(crate) id: String,
    pub(crate) host: String,
    pub(crate) process: Process,
    pub(crate) url: String,
    pub(crate) admin: String,
    pub(crate) gossip: String,
}

/// The network that members run in: loopback, or a network namespace for each.
pub(crate) trait MemberNetwork: Sync {
    /// The address of a member.
    fn host(&self, id: &str) -> String;
    /// A command that runs `ringway` on that address.
    fn ringway(&self, id: &str) -> Command;
}

/// All members on 127.0.0.1.
pub(crate) struct Loopback;

impl MemberNetwork for Loopback {
    fn host(&self, _id: &str) -> String {
        "127.0.0.1".to_owned()
    }

    fn ringway(&self, _id: &str) -> Command {
        crate::support::ringway()
    }
}

/// A running cluster in claimed ownership: nodes and one proxy.
pub(crate) struct ChaosCluster {
    network: Box<dyn MemberNetwork>,
    pub(crate) nodes: Vec<Member>,
    pub(crate) proxy: Member,
    client: Client,
    // Declared last and so dropped last: when a test panics, processes print their logs from this directory.
    pub(crate) dir: tempfile::TempDir,
}

impl ChaosCluster {
    /// Starts five nodes on loopback and a proxy, and waits until the cluster serves.
    pub(crate) fn start() -> Self {
        Self::start_in(Box::new(Loopback), 5)
    }

    /// [`Self::start`] with `count` nodes in another network.
    pub(crate) fn start_in(network: Box<dyn MemberNetwork>, count: usize) -> Self {
        let dir = tempfile::tempdir().expect("temporary directory");
        fs::write(dir.path().join("keyring"), AUTHORIZATION.1.replace("Bearer ", "")).expect("keyring");
        let ids: Vec<String> = (1..=count).map(|n| format!("n{n}")).collect();
        let gossip: Vec<String> =
            ids.iter().map(|id| format!("{}:{}", network.host(id), free_port())).collect();
        let bootstrap = format!("[{}]", ids.join(", "));
        let started: Vec<Starting> = ids
            .iter()
            .zip(&gossip)
            .map(|(id, at)| start_node(&*network, dir.path(), id, at, &bootstrap, &gossip, 1))
            .collect();
        let nodes = started.into_iter().map(Starting::when_ready).collect();
        let proxy = start_proxy(&*network, dir.path(), &gossip).when_ready();
        let cluster = Self { network, nodes, proxy, client: Client::new(), dir };
        cluster.wait_until_whole("the cluster has formed");
        cluster
    }

    /// Starts one more node.
    pub(crate) fn join(&mut self, id: &str) {
        let at = format!("{}:{}", self.network.host(id), free_port());
        let node = start_node(&*self.network, self.dir.path(), id, &at, "[]", &self.seeds(), 1);
        self.nodes.push(node.when_ready());
    }

    /// Starts a node again, with its own file.
    pub(crate) fn start_again(&mut self, id: &str) {
        let node = run_file(&*self.network, self.dir.path(), "kv", id);
        let gossip = self.node(id).gossip.clone();
        let host = self.node(id).host.clone();
        let started = Starting { id: id.to_owned(), host, gossip, process: node }.when_ready();
        *self.node_mut(id) = started;
    }

    /// Starts the proxy again on its old data port.
    pub(crate) fn start_proxy_again(&mut self) {
        let file = self.dir.path().join("proxy.yaml");
        let data = self.proxy.url.trim_start_matches("http://").to_owned();
        let pinned = fs::read_to_string(&file).expect("proxy file");
        let anywhere = format!("data: \"{}:0\"", self.proxy.host);
        fs::write(&file, pinned.replace(&anywhere, &format!("data: \"{data}\""))).expect("proxy file");
        let process = run_file(&*self.network, self.dir.path(), "proxy", "proxy");
        let (host, gossip) = (self.proxy.host.clone(), self.proxy.gossip.clone());
        self.proxy = Starting { id: "proxy".to_owned(), host, gossip, process }.when_ready();
    }

    /// Ends a node by SIGTERM and waits for it.
    pub(crate) fn stop(&mut self, id: &str) {
        self.node_mut(id).process.stop();
    }

    pub(crate) fn node(&self, id: &str) -> &Member {
        self.nodes.iter().find(|node| node.id == id).expect("a node of this cluster")
    }

    pub(crate) fn node_mut(&mut self, id: &str) -> &mut Member {
        self.nodes.iter_mut().find(|node| node.id == id).expect("a node of this cluster")
    }

    /// Runs an operator's command against the proxy's admin listener and expects it to succeed.
    pub(crate) fn operate(&self, args: &[&str]) -> String {
        run_ok(&[args, &["--admin", &self.proxy.admin, "--token-file", &self.token_file()]].concat())
    }

    /// An operator's command that answers in JSON.
    pub(crate) fn operate_json(&self, args: &[&str]) -> Value {
        run_json(
            &[args, &["--json", "--admin", &self.proxy.admin, "--token-file", &self.token_file()]].concat(),
        )
    }

    /// The file of the key serves as that of the admin token, too.
    pub(crate) fn token_file(&self) -> String {
        self.dir.path().join("keyring").display().to_string()
    }

    /// The value of a metric without labels at a member.
    pub(crate) fn metric(&self, admin: &str, name: &str) -> f64 {
        let text = self.client.get(&format!("{admin}/metrics")).text();
        let line = text.lines().find(|line| line.split(' ').next() == Some(name));
        let value = line.and_then(|line| line.split(' ').nth(1)?.parse().ok());
        value.unwrap_or_else(|| panic!("{name} at {admin}: {text}"))
    }

    /// The rows of `/v1/partitions` at a member; none when it does not answer.
    pub(crate) fn partitions(&self, admin: &str) -> Vec<Value> {
        let Ok(answer) =
            self.client.try_send("GET", &format!("{admin}/v1/partitions"), &[AUTHORIZATION], b"")
        else {
            return Vec::new();
        };
        if answer.status != 200 {
            return Vec::new();
        }
        answer.json()["partitions"].as_array().cloned().unwrap_or_default()
    }

    /// Waits until every partition is served by its desired owners and all members have the same map.
    pub(crate) fn wait_until_whole(&self, what: &str) {
        let deadline = now() + SETTLING_MAX;
        while let Some(why) = self.unsettled() {
            assert!(now() < deadline, "not within {SETTLING_MAX:?}: {what}: {why}");
            rest_after_listing();
        }
    }

    /// Why the cluster is not settled: maps that differ, unserved partitions or moves under way. `None` if it is
    /// settled.
    pub(crate) fn unsettled(&self) -> Option<String> {
        let mut digests = BTreeSet::new();
        let mut served = 0;
        for member in self.nodes.iter().chain([&self.proxy]) {
            let id = &member.id;
            let Ok(answer) =
                self.client.try_send("GET", &format!("{}/v1/map", member.admin), &[AUTHORIZATION], b"")
            else {
                return Some(format!("{id} does not answer"));
            };
            let map = answer.json();
            if map["unowned"] != 0 || map["claims"]["to_move"] != 0 {
                return Some(format!("{id}: {map}"));
            }
            digests.insert(map["digest"].to_string());
            served += map["claims"]["here"]["roles"]["primary"].as_u64().unwrap_or(0);
        }
        let partitions = Scale::partitions();
        let is_settled = digests.len() == 1 && served == u64::from(partitions);
        (!is_settled)
            .then(|| format!("{served} of {partitions} partitions are served, {} maps", digests.len()))
    }

    fn seeds(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.gossip.clone()).collect()
    }
}

/// The number in an environment variable.
fn variable_or(name: &str, default: u32) -> u32 {
    let Ok(text) = std::env::var(name) else { return default };
    text.parse().unwrap_or_else(|_| panic!("{name}={text}: not a number"))
}

/// The partition of a key in this cluster.
pub(crate) fn partition_of(key: &str) -> u32 {
    let hash = xxhash_rust::xxh3::xxh3_64(key.as_bytes());
    (hash >> (64 - Scale::partitions().trailing_zeros())) as u32
}

/// Whether a row of `/v1/partitions` names this node as the primary.
pub(crate) fn is_led_by(row: &Value, id: &str) -> bool {
    row["owners"][0] == id
}

/// Sleeps between two polls, long enough to leave the processor to the load.
pub(crate) fn rest() {
    #[expect(clippy::disallowed_methods, reason = "a test that polls real processes")]
    std::thread::sleep(Duration::from_millis(250));
}

/// [`rest`] after a poll whose cost grows with the number of partitions.
pub(crate) fn rest_after_listing() {
    let rests = if Scale::is_full() { 4 } else { 1 };
    for _ in 0..rests {
        rest();
    }
}

/// A process that was started and may not be ready yet.
struct Starting {
    id: String,
    host: String,
    gossip: String,
    process: Process,
}

impl Starting {
    fn when_ready(self) -> Member {
        let Self { id, host, gossip, mut process } = self;
        let ready = process.ready();
        let text = |name: &str| ready[name].as_str().unwrap_or_else(|| panic!("{name}: {ready}")).to_owned();
        Member { id, host, url: text("url"), admin: text("admin"), gossip, process }
    }
}

fn cluster_yaml() -> String {
    let partitions =
        if Scale::is_full() { String::new() } else { format!(", partitions: {PARTITIONS_SMALL}") };
    format!("cluster: {{ name: shop{partitions}, replicas: {REPLICAS}, hash_seed: 0, ownership: claimed }}\n")
}

/// A member in a network namespace needs a token, because the test is another machine to it.
fn secrets_yaml(dir: &Path, host: &str, seeds: &[String]) -> String {
    let seeds: Vec<String> = seeds.iter().map(|seed| format!("\"{seed}\"")).collect();
    let file = dir.join("keyring").display().to_string();
    let admin =
        if host.starts_with("127.") { String::new() } else { format!("admin: {{ token_file: {file} }}\n") };
    format!("gossip: {{ seeds: [{}], keyring_file: {file} }}\n{admin}", seeds.join(", "))
}

fn start_node(
    network: &dyn MemberNetwork,
    dir: &Path,
    id: &str,
    gossip: &str,
    bootstrap: &str,
    seeds: &[String],
    weight: u32,
) -> Starting {
    let host = network.host(id);
    let data_dir: PathBuf = dir.join("data").join(id);
    let yaml = format!(
        "{}node: {{ id: {id}, zone: a, weight: {weight}, bootstrap: {bootstrap}, data_dir: {} }}\n\
         listen: {{ data: \"{host}:0\", admin: \"{host}:0\", peer: \"{host}:0\", gossip: \"{gossip}\" }}\n{}",
        cluster_yaml(),
        data_dir.display(),
        secrets_yaml(dir, &host, seeds),
    );
    fs::write(dir.join(format!("{id}.yaml")), yaml).expect("node file");
    let process = run_file(network, dir, "kv", id);
    Starting { id: id.to_owned(), host, gossip: gossip.to_owned(), process }
}

fn start_proxy(network: &dyn MemberNetwork, dir: &Path, seeds: &[String]) -> Starting {
    let host = network.host("proxy");
    let yaml = format!(
        "{}listen: {{ data: \"{host}:0\", admin: \"{host}:0\", gossip: \"{host}:0\" }}\n{}{}\
         routes:\n  - {{ match: {{ path: \"/kv/{{key}}\" }}, key: {{ path: key }}, reads: primary }}\n",
        cluster_yaml(),
        secrets_yaml(dir, &host, seeds),
        if Scale::is_full() { "" } else { PATIENT_PROXY },
    );
    fs::write(dir.join("proxy.yaml"), yaml).expect("proxy file");
    let process = run_file(network, dir, "proxy", "proxy");
    Starting { id: "proxy".to_owned(), host, gossip: String::new(), process }
}

fn run_file(network: &dyn MemberNetwork, dir: &Path, command: &str, id: &str) -> Process {
    let file = dir.join(format!("{id}.yaml"));
    Process::start_as(network.ringway(id), dir, id, &[command, file.to_str().expect("UTF-8 path")])
}
