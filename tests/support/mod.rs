//! Runs the built binary as real processes on loopback, and speaks HTTP to them.

#![allow(dead_code, unreachable_pub, reason = "shared helpers: some have no user at times")]

pub mod alerts;
pub mod dashboard;
pub mod etcd;
pub mod manual;
pub mod plain;
pub mod relay;
pub mod restart;
pub mod workload;

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::ops::{Deref, DerefMut};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::Value;
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{DefaultConnector, NextTimeout, time};

pub use ringway_testkit::ports::free_port;
pub use ringway_testkit::process::{finish, finish_with, succeed};
pub use ringway_testkit::wait::{TIMEOUT, eventually, now, pause, timed, wait_for};

/// The built binary.
pub fn ringway() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_ringway"));
    command.stdin(Stdio::null());
    command
}

/// The built binary in a mount namespace of its own, in which `file` stands in the place of a file of the system.
pub fn ringway_with_file(file: &Path, in_place_of: &str) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount", "sh", "-c"]);
    command.arg(format!("mount --bind \"$0\" {in_place_of} && exec \"$@\"")).arg(file);
    command.arg(ringway().get_program());
    command
}

/// Runs the binary to its end.
pub fn run(args: &[&str]) -> Output {
    let mut command = ringway();
    command.args(args);
    finish(command)
}

/// Runs the binary to its end, expects success and returns what it printed.
pub fn run_ok(args: &[&str]) -> String {
    let mut command = ringway();
    command.args(args);
    succeed(command)
}

/// Runs the binary to its end, expects success and parses what it printed as JSON.
pub fn run_json(args: &[&str]) -> Value {
    let text = run_ok(args);
    serde_json::from_str(&text).unwrap_or_else(|error| panic!("{args:?}: {error}: {text}"))
}

/// Runs a command that the cluster must refuse with exit code 5. Returns the error text.
pub fn refused(args: &[&str]) -> String {
    let output = run(args);
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(5), "{args:?}: {error}");
    assert!(error.contains("next: "), "every refusal names a next step: {error}");
    error
}

/// A child process that may write a ready file, as `ringway` does.
pub struct Process {
    process: ringway_testkit::process::Process,
    ready_file: PathBuf,
}

impl Process {
    /// Starts `ringway ARGS --ready-file …`; stdout and stderr go to files in `dir`.
    pub fn start(dir: &Path, name: &str, args: &[&str]) -> Self {
        Self::start_as(ringway(), dir, name, args)
    }

    /// [`Self::start`] with a command that runs the binary in another environment, such as a network namespace.
    pub fn start_as(mut command: Command, dir: &Path, name: &str, args: &[&str]) -> Self {
        let ready_file = dir.join(format!("{name}.ready"));
        let _ = fs::remove_file(&ready_file);
        command.args(args).arg("--ready-file").arg(&ready_file);
        Self::start_without_ready_file(command, dir, name, &[])
    }

    /// [`Self::start_as`] for programs without `--ready-file`.
    pub fn start_without_ready_file(mut command: Command, dir: &Path, name: &str, args: &[&str]) -> Self {
        command.args(args);
        let process = ringway_testkit::process::Process::start(command, dir, name);
        Self { process, ready_file: dir.join(format!("{name}.ready")) }
    }

    /// Waits for the ready file and returns its JSON.
    pub fn ready(&mut self) -> Value {
        // The process renames the finished file into place, so a visible file is complete.
        let text = self.process.wait_until("its ready file", |_| fs::read_to_string(&self.ready_file).ok());
        serde_json::from_str(&text).expect("the ready file is JSON")
    }

    /// Waits until the log has this text, and returns the log. A status or a metric can be ahead of it.
    pub fn log_with(&self, part: &str) -> String {
        eventually(part, || Some(self.log()).filter(|log| log.contains(part))).0
    }
}

impl Deref for Process {
    type Target = ringway_testkit::process::Process;

    fn deref(&self) -> &Self::Target {
        &self.process
    }
}

impl DerefMut for Process {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.process
    }
}

/// Sets the flag when it is dropped.
pub struct Finally<'f>(pub &'f AtomicBool);

impl Drop for Finally<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// One HTTP answer.
#[derive(Debug)]
pub struct Answer {
    pub status: u16,
    pub headers: ureq::http::HeaderMap,
    pub body: Vec<u8>,
}

impl Answer {
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {}", self.text()))
    }

    /// The stable `reason` of a problem+json answer.
    pub fn reason(&self) -> String {
        assert_eq!(self.header("content-type"), "application/problem+json", "{self:?}");
        self.json()["reason"].as_str().expect("a reason").to_owned()
    }

    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().expect("text header"))
    }
}

/// Looks up an address without a time limit. With one, ureq starts a thread for each request.
#[derive(Debug)]
struct InlineResolver;

impl Resolver for InlineResolver {
    fn resolve(
        &self,
        uri: &ureq::http::Uri,
        config: &ureq::config::Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        DefaultResolver::default().resolve(
            uri,
            config,
            NextTimeout { after: time::Duration::NotHappening, ..timeout },
        )
    }
}

/// An HTTP client that takes every status as an answer.
#[derive(Clone)]
pub struct Client {
    agent: ureq::Agent,
}

impl Client {
    pub fn new() -> Self {
        Self::with_timeout(TIMEOUT)
    }

    /// A client with another limit on the time until an answer is complete.
    pub fn with_timeout(timeout: Duration) -> Self {
        let config = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .timeout_global(Some(timeout))
            .max_redirects(0)
            .allow_non_standard_methods(true)
            .build();
        Self { agent: ureq::Agent::with_parts(config, DefaultConnector::default(), InlineResolver) }
    }

    pub fn get(&self, url: &str) -> Answer {
        self.send("GET", url, &[], b"")
    }

    pub fn put(&self, url: &str, body: &[u8]) -> Answer {
        self.send("PUT", url, &[], body)
    }

    pub fn send(&self, method: &str, url: &str, headers: &[(&str, &str)], body: &[u8]) -> Answer {
        self.try_send(method, url, headers, body).unwrap_or_else(|error| panic!("{method} {url}: {error}"))
    }

    pub fn try_send(
        &self,
        method: &str,
        url: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Result<Answer, ureq::Error> {
        let mut request = ureq::http::Request::builder().method(method).uri(url);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        // Without a body, ureq sends these methods chunked. A server that responds before the last chunk closes the connection.
        let response = if body.is_empty() && !matches!(method, "PUT" | "POST" | "PATCH") {
            self.agent.run(request.body(()).expect("request"))?
        } else {
            self.agent.run(request.body(body).expect("request"))?
        };
        let (parts, body) = response.into_parts();
        let mut bytes = Vec::new();
        body.into_reader().read_to_end(&mut bytes).map_err(ureq::Error::Io)?;
        Ok(Answer { status: parts.status.as_u16(), headers: parts.headers, body: bytes })
    }
}

/// A cluster of `kv` processes and a proxy, each from a YAML file of its own.
pub struct Cluster {
    pub nodes: Vec<Node>,
    pub proxy: Proxy,
    mode: Mode,
    pub gossip: Vec<u16>,
    // Declared last and so dropped last: when a test panics, processes print their logs from this directory.
    pub dir: tempfile::TempDir,
}

/// One `kv` process.
pub struct Node {
    pub id: String,
    pub process: Process,
    pub url: String,
    pub admin: String,
    pub data_dir: PathBuf,
}

/// One `proxy` process.
pub struct Proxy {
    pub process: Process,
    pub url: String,
    pub admin: String,
}

/// Number of partitions of a test cluster in derived ownership: few enough to list, and enough for an even placement.
pub const PARTITIONS: u32 = 1_024;
/// Number of partitions of a test cluster in claimed ownership. It is smaller, because each partition has a log of its
/// own.
pub const CLAIMED_PARTITIONS: u32 = 128;

/// The ownership of a test cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// `derived`: one owner, taken from the placement.
    Derived,
    /// `claimed`, with this many owners of each partition.
    Claimed(u8),
}

impl Mode {
    /// The `cluster:` block of a file.
    pub fn cluster_yaml(self, name: &str) -> String {
        match self {
            Self::Derived => cluster_yaml(name),
            Self::Claimed(replicas) => format!(
                "cluster: {{ name: {name}, partitions: {CLAIMED_PARTITIONS}, replicas: {replicas}, ownership: claimed }}\n"
            ),
        }
    }

    /// The gossip seeds of the first nodes. In claimed ownership, a node announces that it leaves when it stops, and
    /// the other members no longer contact it. A restarted node must therefore find the other members by its own seeds.
    fn seeds(self, gossip: &[u16]) -> &[u16] {
        match self {
            Self::Derived => &gossip[..1],
            Self::Claimed(_) => gossip,
        }
    }

    fn peer_yaml(self) -> &'static str {
        match self {
            Self::Derived => "",
            Self::Claimed(_) => "peer: \"127.0.0.1:0\", ",
        }
    }
}

impl Cluster {
    /// Starts `count` nodes that bootstrap each other, and a proxy.
    pub fn start(count: usize) -> Self {
        Self::start_in(Mode::Derived, count)
    }

    /// Starts `count` nodes that form a cluster in claimed ownership, with three copies of every key, and a proxy.
    pub fn claimed(count: usize) -> Self {
        let cluster = Self::start_in(Mode::Claimed(3), count);
        cluster.wait_until_settled("the cluster has formed");
        cluster
    }

    /// Waits until every partition has a serving primary, no move is pending and all members have the same map.
    pub fn wait_until_settled(&self, what: &str) {
        let deadline = now() + TIMEOUT;
        while let Some(why) = self.unsettled_reason() {
            assert!(now() < deadline, "not within {TIMEOUT:?}: {what}: {why}");
            pause();
        }
    }

    /// Why the cluster is not settled; `None` when it is.
    pub fn unsettled_reason(&self) -> Option<String> {
        let client = Client::new();
        let mut digests = std::collections::BTreeSet::new();
        let mut led = 0;
        let admins = self.nodes.iter().map(|node| &node.admin).chain([&self.proxy.admin]);
        for admin in admins {
            let Ok(answer) = client.try_send("GET", &format!("{admin}/v1/map"), &[], b"") else {
                return Some(format!("{admin} does not answer"));
            };
            let map = answer.json();
            if map["unowned"] != 0 || map["claims"]["to_move"] != 0 {
                return Some(format!("{admin}: {map}"));
            }
            digests.insert(map["digest"].as_str().expect("a digest").to_owned());
            led += map["claims"]["here"]["roles"]["primary"].as_u64().unwrap_or(0);
        }
        (digests.len() != 1 || led != u64::from(CLAIMED_PARTITIONS))
            .then(|| format!("{led} partitions are led, and there are {} maps", digests.len()))
    }

    /// [`Self::claimed`] with a keyring file for each member, `<name>.keyring`, that holds this key.
    pub fn sealed(count: usize, key: &str) -> Self {
        let dir = tempfile::tempdir().expect("temporary directory");
        let members = (1..=count).map(|n| format!("n{n}")).chain(["proxy".to_owned()]);
        members.for_each(|name| keyring_file(dir.path(), &name, key));
        let cluster = Self::start_at(dir, Mode::Claimed(3), count);
        cluster.wait_until_settled("the cluster has formed");
        cluster
    }

    /// Starts a cluster with this ownership.
    pub fn start_in(mode: Mode, count: usize) -> Self {
        Self::start_at(tempfile::tempdir().expect("temporary directory"), mode, count)
    }

    fn start_at(dir: tempfile::TempDir, mode: Mode, count: usize) -> Self {
        let gossip: Vec<u16> = (0..count).map(|_| free_port()).collect();
        let ids: Vec<String> = (1..=count).map(|n| format!("n{n}")).collect();
        let bootstrap = format!("[{}]", ids.join(", "));
        // All nodes start before the first wait for any of them: no node is ready until it has seen the others.
        let started: Vec<_> = ids
            .iter()
            .zip(&gossip)
            .map(|(id, &port)| start_node(mode, dir.path(), id, port, &bootstrap, mode.seeds(&gossip)))
            .collect();
        let nodes = started.into_iter().map(Node::when_ready).collect();
        let proxy = start_proxy(mode, dir.path(), "proxy", &gossip, "");
        let cluster = Self { nodes, proxy, mode, gossip, dir };
        cluster.wait_until_all_are_known();
        cluster
    }

    /// Waits until every member lists all members. A node reports ready before it knows all of them.
    fn wait_until_all_are_known(&self) {
        let client = Client::new();
        for admin in self.nodes.iter().map(|node| &node.admin).chain([&self.proxy.admin]) {
            eventually("every member is known", || {
                let members = client.get(&format!("{admin}/v1/members")).json();
                (members["members"].as_array()?.len() == self.nodes.len() + 1).then_some(())
            });
        }
    }

    /// Starts one more node, which joins through the others.
    pub fn join(&mut self, id: &str) -> &Node {
        let port = free_port();
        let node = Node::when_ready(start_node(self.mode, self.dir.path(), id, port, "[]", &self.gossip));
        self.gossip.push(port);
        self.nodes.push(node);
        self.nodes.last().expect("just pushed")
    }

    /// [`Self::join`] without a wait, for a node that may never become ready.
    pub fn try_to_join(&self, id: &str) -> Process {
        start_node(self.mode, self.dir.path(), id, free_port(), "[]", &self.gossip).2
    }

    /// Starts a node again after it was killed or stopped.
    pub fn restart(&mut self, id: &str) {
        let at = self.nodes.iter().position(|n| n.id == id).expect("a node of this cluster");
        let file = self.dir.path().join(format!("{id}.yaml"));
        let started =
            (id.to_owned(), self.nodes[at].data_dir.clone(), run_file(self.dir.path(), "kv", id, &file));
        self.nodes[at] = Node::when_ready(started);
    }

    /// Starts a further proxy.
    pub fn another_proxy(&self, name: &str) -> Proxy {
        start_proxy(self.mode, self.dir.path(), name, &self.gossip, "")
    }

    /// Starts a further proxy with additional lines in its file.
    pub fn proxy_with(&self, name: &str, yaml: &str) -> Proxy {
        start_proxy(self.mode, self.dir.path(), name, &self.gossip, yaml)
    }

    /// The gossip address of the first node.
    pub fn seed(&self) -> String {
        format!("127.0.0.1:{}", self.gossip[0])
    }

    pub fn node(&mut self, id: &str) -> &mut Node {
        self.nodes.iter_mut().find(|n| n.id == id).expect("a node of this cluster")
    }

    /// The id of the node that owns a key, as the proxy explains it.
    pub fn owner_of(&self, key: &str) -> String {
        let explained = run_json(&["explain", key, "--json", "--admin", &self.proxy.admin]);
        explained["owners"][0]["id"].as_str().expect("an owner").to_owned()
    }
}

type Started = (String, PathBuf, Process);

impl Node {
    fn when_ready((id, data_dir, mut process): Started) -> Self {
        let ready = process.ready();
        let text =
            |name: &str| ready[name].as_str().unwrap_or_else(|| panic!("{name} in {ready}")).to_owned();
        Self { id, url: text("url"), admin: text("admin"), data_dir, process }
    }
}

fn run_file(dir: &Path, command: &str, name: &str, file: &Path) -> Process {
    Process::start(dir, name, &[command, file.to_str().expect("UTF-8 path")])
}

/// The `cluster:` line of a configuration file in derived ownership.
pub fn cluster_yaml(name: &str) -> String {
    format!(
        "cluster: {{ name: {name}, partitions: {PARTITIONS}, replicas: 1, hash_seed: 0, ownership: derived }}\n"
    )
}

/// Writes the keyring file of a member. A member that starts with this file encrypts its gossip and peer traffic.
pub fn keyring_file(dir: &Path, name: &str, key: &str) {
    let file = dir.join(format!("{name}.keyring"));
    fs::write(&file, format!("{key}\n")).expect("keyring file");
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).expect("permissions");
}

/// The `gossip:` block of a member's file; with its keyring file, if it has one.
fn gossip_yaml(dir: &Path, name: &str, gossip: &[u16]) -> String {
    let list: Vec<_> = gossip.iter().map(|port| format!("\"127.0.0.1:{port}\"")).collect();
    let file = dir.join(format!("{name}.keyring"));
    let keyring = if file.exists() { format!(", keyring_file: {}", file.display()) } else { String::new() };
    format!("gossip: {{ seeds: [{}]{keyring} }}\n", list.join(", "))
}

fn start_node(mode: Mode, dir: &Path, id: &str, gossip: u16, bootstrap: &str, seed_ports: &[u16]) -> Started {
    let data_dir = dir.join("data").join(id);
    let file = dir.join(format!("{id}.yaml"));
    let yaml = format!(
        "{}node: {{ id: {id}, zone: a, weight: 1, bootstrap: {bootstrap}, data_dir: {} }}\n\
         listen: {{ data: \"127.0.0.1:0\", admin: \"127.0.0.1:0\", {}gossip: \"127.0.0.1:{gossip}\" }}\n{}",
        mode.cluster_yaml("test"),
        data_dir.display(),
        mode.peer_yaml(),
        gossip_yaml(dir, id, seed_ports),
    );
    fs::write(&file, yaml).expect("node file");
    (id.to_owned(), data_dir, run_file(dir, "kv", id, &file))
}

fn start_proxy(mode: Mode, dir: &Path, name: &str, gossip: &[u16], more: &str) -> Proxy {
    let file = dir.join(format!("{name}.yaml"));
    let yaml = format!(
        "{}listen: {{ data: \"127.0.0.1:0\", admin: \"127.0.0.1:0\", gossip: \"127.0.0.1:0\" }}\n{}\
         routes:\n  - {{ match: {{ path: \"/kv/{{key}}\" }}, key: {{ path: key }}, reads: primary }}\n{more}",
        mode.cluster_yaml("test"),
        gossip_yaml(dir, name, gossip),
    );
    fs::write(&file, yaml).expect("proxy file");
    let mut process = run_file(dir, "proxy", name, &file);
    let ready = process.ready();
    let text = |name: &str| ready[name].as_str().unwrap_or_else(|| panic!("{name} in {ready}")).to_owned();
    Proxy { url: text("url"), admin: text("admin"), process }
}

/// Sends raw bytes and reads until the peer closes the connection, or sends nothing for [`TIMEOUT`].
pub fn raw(url: &str, bytes: &[u8]) -> String {
    let mut stream = TcpStream::connect(addr_of(url)).expect("connect");
    stream.set_read_timeout(Some(TIMEOUT)).expect("timeout");
    stream.write_all(bytes).expect("write");
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer);
    String::from_utf8_lossy(&answer).into_owned()
}

/// The address in an `http://…` URL.
pub fn addr_of(url: &str) -> SocketAddr {
    url.trim_start_matches("http://").trim_end_matches('/').parse().expect("an address")
}

/// Percent-encodes everything but unreserved characters.
pub fn encode(key: &str) -> String {
    key.bytes()
        .map(|b| match b {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => char::from(b).to_string(),
            _ => format!("%{b:02X}"),
        })
        .collect()
}

/// `None` if the process has ended.
pub fn peak_memory_kib(process: u32) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{process}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    line.trim().strip_suffix(" kB")?.parse().ok()
}
