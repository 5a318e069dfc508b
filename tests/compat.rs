//! The data directories of the first release open without loss.
//!
//! `tests/compat/0.1.0/` is a record of that release. Its files never change:
//!
//! | file | what |
//! |---|---|
//! | `derived.tar.gz` | data directory of a node in `derived` ownership, after a clean stop |
//! | `claimed-1.tar.gz` to `claimed-3.tar.gz` | data directories of three nodes with three copies; node 1 was killed |
//! | `derived.json`, `claimed.json` | of every key: length, SHA-256 and content type, or `null` for a deleted key |
//! | `*.yaml` | the configuration files of these nodes |

#![expect(clippy::unwrap_used, reason = "a panic names the line that failed")]

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use serde_json::{Value, json};

use crate::support::{Answer, Client, Process, encode, free_port, ringway, run_json, succeed};

/// The record of the release.
const RELEASE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/compat/0.1.0");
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
