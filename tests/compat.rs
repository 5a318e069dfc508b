//! Compatibility with the first release, commit d743ece: its data directories open without loss, its configuration
//! files keep their meaning, and all its commands, flags, metrics and JSON fields exist.
//!
//! `tests/compat/d743ece/` is a record of that release. Its files never change:
//!
//! | file | what |
//! |---|---|
//! | `derived.tar.gz` | data directory of a node in `derived` ownership, after a clean stop |
//! | `claimed-1.tar.gz` to `claimed-3.tar.gz` | data directories of three nodes with three copies; node 1 was killed |
//! | `derived.json`, `claimed.json` | of every key: length, SHA-256 and content type, or `null` for a deleted key |
//! | `reference-*.yaml` | every setting with its default |
//! | other `*.yaml` | the configuration files of these nodes |
//! | `surface.txt` | commands, flags, metrics with their labels, and JSON fields of the admin routes |

#![expect(clippy::unwrap_used, reason = "a panic names the line that failed")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::Command;

use ringway_config::{Config, KvConfig, load, load_str};
use ringway_proxy::UpstreamOptions;
use ringway_proxy::edge::EdgeOptions;
use ringway_topology::ClusterSettings;
use serde_json::{Value, json};

use crate::support::{
    Answer, Client, Cluster, Process, encode, eventually, free_port, ringway, run_json, run_ok, succeed,
};

/// The record of the release.
const RELEASE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/compat/d743ece");
/// The nodes' address in the recorded files; a port follows.
const LOOPBACK: &str = "127.0.0.1:";

fn read(name: &str) -> String {
    let path = format!("{RELEASE}/{name}");
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{path}: {error}"))
}

#[test]
fn node_reads_every_value_in_a_data_directory_of_the_first_release() {
    let mut unpacked = Unpacked::new();
    let mut node = unpacked.start_node("derived");
    assert_as_stored(node.ready()["url"].as_str().unwrap(), "derived.json");
}

#[test]
fn three_nodes_read_every_value_in_data_directories_of_the_first_release() {
    let mut unpacked = Unpacked::new();
    // All nodes start before the test waits for any of them: no node is ready until it has seen the others.
    let mut members = Vec::from([1, 2, 3].map(|n| unpacked.start_node(&format!("claimed-{n}"))));
    members.push(unpacked.start_proxy("claimed-1"));
    for member in &mut members {
        let ready = member.ready();
        let [url, admin] = ["url", "admin"].map(|name| ready[name].as_str().unwrap());
        run_json(&["status", "--wait", "--json", "--admin", admin]);
        assert_as_stored(url, "claimed.json");
    }
}

/// A directory for the release's unpacked data directories, and the ports of the processes that run on them.
struct Unpacked {
    dir: tempfile::TempDir,
    /// The free port that replaces each port of the recorded files.
    ports: BTreeMap<String, u16>,
}

impl Unpacked {
    fn new() -> Self {
        Self { dir: tempfile::tempdir().unwrap(), ports: BTreeMap::new() }
    }

    /// Unpacks a node's data directory and starts the node on it. Its file is the recorded one, with free ports.
    fn start_node(&mut self, name: &str) -> Process {
        let mut tar = Command::new("tar");
        tar.current_dir(self.dir.path()).args(["-xzf", &format!("{RELEASE}/{name}.tar.gz")]);
        succeed(tar);
        let yaml = self.on_free_ports(&read(&format!("{name}.yaml")));
        self.start("kv", name, &yaml)
    }

    /// Starts a proxy that joins the cluster of this node.
    fn start_proxy(&mut self, node: &str) -> Process {
        let yaml = self.on_free_ports(&read(&format!("{node}.yaml")));
        let is_shared = |line: &&str| line.starts_with("cluster:") || line.starts_with("gossip:");
        let shared: String = yaml.lines().filter(is_shared).map(|line| format!("{line}\n")).collect();
        let own = "listen: { data: \"127.0.0.1:0\", admin: \"127.0.0.1:0\", gossip: \"127.0.0.1:0\" }\n\
                   routes: [{ match: { path: \"/kv/{key}\" }, key: { path: key } }]\n";
        self.start("proxy", "proxy", &(shared + own))
    }

    /// Starts a process in the temporary directory, because the files name their data directories relative to it.
    fn start(&self, command: &str, name: &str, yaml: &str) -> Process {
        let file = self.dir.path().join(format!("{name}.yaml"));
        fs::write(&file, yaml).unwrap();
        let mut ringway = ringway();
        ringway.current_dir(self.dir.path());
        Process::start_as(ringway, self.dir.path(), name, &[command, file.to_str().unwrap()])
    }

    /// Replaces every port by a free one. A port that occurs in several files gets the same replacement in all of them.
    fn on_free_ports(&mut self, yaml: &str) -> String {
        let mut parts = yaml.split(LOOPBACK);
        let mut replaced = parts.next().unwrap().to_owned();
        for part in parts {
            let end = part.find(|c: char| !c.is_ascii_digit()).unwrap_or(part.len());
            let (port, rest) = part.split_at(end);
            let port = self.ports.entry(port.to_owned()).or_insert_with(free_port);
            replaced.push_str(&format!("{LOOPBACK}{port}{rest}"));
        }
        replaced
    }
}

/// Fails unless every key reads as recorded in the list.
fn assert_as_stored(url: &str, list: &str) {
    let client = Client::new();
    let stored: BTreeMap<String, Value> = serde_json::from_str(&read(list)).unwrap();
    let answers: Vec<Answer> =
        stored.keys().map(|key| client.get(&format!("{url}/kv/{}", encode(key)))).collect();
    let digests = sha256(&answers);
    assert_eq!(digests.len(), stored.len());
    for (((key, stored), answer), digest) in stored.iter().zip(&answers).zip(digests) {
        let found = match answer.status {
            200 => json!([answer.body.len(), digest, answer.header("content-type")]),
            404 => Value::Null,
            status => panic!("{key} at {url}: {status} {}", answer.text()),
        };
        assert_eq!(found, *stored, "{key} at {url}");
    }
}

/// The SHA-256 of each body. One run of `sha256sum` computes all of them.
fn sha256(answers: &[Answer]) -> Vec<String> {
    let dir = tempfile::tempdir().unwrap();
    let mut sha256sum = Command::new("sha256sum");
    sha256sum.current_dir(dir.path());
    for (number, answer) in answers.iter().enumerate() {
        let name = number.to_string();
        fs::write(dir.path().join(&name), &answer.body).unwrap();
        sha256sum.arg(name);
    }
    succeed(sha256sum).lines().map(|line| line.split(' ').next().unwrap().to_owned()).collect()
}

#[test]
fn configuration_files_of_the_first_release_are_accepted() {
    let files = fs::read_dir(RELEASE).unwrap().map(|entry| entry.unwrap().path());
    let files: Vec<_> = files.filter(|path| path.extension().is_some_and(|found| found == "yaml")).collect();
    assert_eq!(files.len(), 6, "{files:?}");
    for file in files {
        run_ok(&["check", file.to_str().unwrap()]);
        load(&file).unwrap_or_else(|problems| panic!("{problems}"));
    }
}

/// The reference file shows the default of every setting.
#[test]
fn default_values_of_settings_equal_those_of_the_first_release() {
    let shown = node_config(&read("reference-kv.yaml"));
    let left_out = node_config(
        "cluster: { name: shop, replicas: 3, ownership: claimed }\n\
         node: { id: n1, zone: z1, data_dir: ./data/n1, bootstrap: [n1, n2, n3, n4, n5] }\n\
         listen: { peer: \"127.0.0.1:0\" }\n",
    );
    // An exception: a file without the number takes the partitions of its cluster, and founds one with fewer.
    assert!(left_out.adopts_partitions);
    assert_eq!(shown.cluster, ClusterSettings { partitions: shown.cluster.partitions, ..left_out.cluster });
    assert_eq!(shown.node, left_out.node);
    assert_eq!(shown.store, left_out.store);
    assert_eq!(shown.ownership, left_out.ownership);
    assert_eq!(shown.imports, left_out.imports);
    assert_eq!(shown.gossip.config, left_out.gossip.config);
    // Another one: a connection may have more streams.
    assert_eq!(left_out.edge.streams_max, 1_024);
    assert_eq!(shown.edge, EdgeOptions { listen: shown.listen.data, streams_max: 128, ..left_out.edge });
    let (shown, left_out) = (shown.routing, left_out.routing);
    assert_eq!(format!("{:?}", shown.hold), format!("{:?}", left_out.hold));
    assert_eq!(format!("{:?}", shown.budget), format!("{:?}", left_out.budget));
    assert_eq!(format!("{:?}", shown.headers), format!("{:?}", left_out.headers));
    // The last one: without `edge.body_idle_timeout`, an owner may pause inside an answer for 5 min instead of 30
    // s.
    let body_idle_timeout = shown.upstream.body_idle_timeout;
    assert_eq!(shown.upstream, UpstreamOptions { body_idle_timeout, ..left_out.upstream });
}

fn node_config(yaml: &str) -> KvConfig {
    match load_str("kv.yaml", yaml).unwrap().config {
        Config::Kv(config) => *config,
        Config::Proxy(_) => panic!("it has a node"),
    }
}

/// The lines of `surface.txt` that begin with this kind, without the kind.
fn surface(kind: &str) -> Vec<String> {
    let text = read("surface.txt");
    let lines = text.lines().map(|line| line.split_once(' ').unwrap());
    let known = |found: &str| ["command", "flag", "metric", "json"].contains(&found);
    assert!(lines.clone().all(|(found, _)| known(found)), "a kind of line that no test checks");
    lines.filter(|(found, _)| *found == kind).map(|(_, rest)| rest.to_owned()).collect()
}

#[test]
fn every_command_and_flag_of_the_first_release_exists() {
    let helps: BTreeMap<String, String> =
        surface("command").into_iter().map(|command| (command.clone(), help(&command))).collect();
    let mut missing = Vec::new();
    for (command, help) in &helps {
        // For a missing subcommand, the binary shows the help of the parent command.
        if !help.contains(&format!("Usage: ringway {command} ")) {
            missing.push(command.clone());
        }
    }
    for line in surface("flag") {
        let (command, flag) = line.split_at(line.find(" -").unwrap());
        if !helps[command].lines().any(|line| flag_in(line) == flag_in(flag)) {
            missing.push(line);
        }
    }
    assert!(missing.is_empty(), "missing from --help: {missing:#?}");
}

fn help(command: &str) -> String {
    run_ok(&[&command.split(' ').collect::<Vec<_>>()[..], &["--help"]].concat())
}

/// Parses the flag at the start of a help line: its names, and whether it takes a value. The name of the value is
/// ignored, because scripts do not depend on it.
fn flag_in(line: &str) -> (&str, bool) {
    // A short description follows in the same line.
    let flag = line.trim().split("  ").next().unwrap_or_default();
    flag.split_once(" <").map_or((flag, false), |(names, _)| (names, true))
}

#[test]
fn every_metric_and_admin_json_field_of_the_first_release_exists() {
    let cluster = Cluster::claimed(3);
    let client = Client::new();
    let admins = BTreeMap::from([("node", &cluster.nodes[0].admin), ("proxy", &cluster.proxy.admin)]);
    make_something_happen(&cluster, &client);

    let series = admins.iter().map(|(member, admin)| (*member, series_at(&client, admin)));
    let series: BTreeMap<&str, _> = series.collect();
    let is_metric = |line: &String| {
        let (member, metric) = line.split_once(' ').unwrap();
        series[member].contains(&series_in(metric))
    };
    let mut missing: Vec<String> = surface("metric").into_iter().filter(|line| !is_metric(line)).collect();

    let mut documents = BTreeMap::new();
    let mut is_field = |line: &String| {
        let [member, route, path] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
        let query = if route == "/v1/explain" { "?key=k1" } else { "" };
        let url = format!("{}{route}{query}", admins[member]);
        let document = documents.entry(url).or_insert_with_key(|url| client.get(url).json());
        has_field(document, path)
    };
    missing.extend(surface("json").into_iter().filter(|line| !is_field(line)));
    assert!(missing.is_empty(), "missing from the admin listeners: {missing:#?}");
}

/// Sends requests and two operator commands: some metrics and event fields exist only after the first request or event.
fn make_something_happen(cluster: &Cluster, client: &Client) {
    // The node leads only some of these keys, and forwards requests for the others.
    for (key, url) in (0..20).flat_map(|key| [(key, &cluster.proxy.url), (key, &cluster.nodes[0].url)]) {
        let put = client.put(&format!("{url}/kv/k{key}"), b"value");
        assert!(matches!(put.status, 201 | 204), "{}", put.text());
    }
    for order in ["pause", "resume"] {
        run_ok(&[order, "--admin", &cluster.proxy.admin]);
    }
    for admin in [&cluster.nodes[0].admin, &cluster.proxy.admin] {
        let events = || client.get(&format!("{admin}/v1/events")).text();
        eventually("the event `resumed`", || events().contains("\"resumed\"").then_some(()));
    }
}

fn series_at(client: &Client, admin: &str) -> BTreeSet<(String, BTreeSet<String>)> {
    let metrics = client.get(&format!("{admin}/metrics")).text();
    metrics.lines().filter(|line| !line.starts_with('#')).map(series_in).collect()
}

/// Name and labels of a sample, `name{route="kv",le="0.1"} 5`, or of a line of `surface.txt`, `name{route=,le=}`.
fn series_in(line: &str) -> (String, BTreeSet<String>) {
    let name = line.split(['{', ' ']).next().unwrap_or_default();
    let labels = line[name.len()..].trim_start_matches('{');
    // The name of a label lies between the previous label's value and the `=`.
    let mut names: Vec<&str> =
        labels.split('=').map(|part| part.rsplit(',').next().unwrap_or_default()).collect();
    names.pop();
    (name.to_owned(), names.into_iter().map(str::to_owned).collect())
}

/// Whether a document has the field of a path like `.nodes[].id`, where `[]` is any element.
fn has_field(value: &Value, path: &str) -> bool {
    if path.is_empty() {
        return true;
    }
    if let Some(rest) = path.strip_prefix("[]") {
        return value.as_array().into_iter().flatten().any(|element| has_field(element, rest));
    }
    let path = path.strip_prefix('.').unwrap();
    let (name, rest) = path.split_at(path.find(['.', '[']).unwrap_or(path.len()));
    value.get(name).is_some_and(|field| has_field(field, rest))
}
