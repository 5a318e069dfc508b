//! ringway in Kubernetes: pods as backends, the Helm chart, and the manifests. `cargo xtask long kubernetes` runs the tests
//! that need Helm or a real API server.

#![expect(clippy::unwrap_used, reason = "a panic names the line that failed")]

mod api_faults;
mod chart;
mod chart_upgrade;
mod control_plane;
mod fake_api;
mod manifests;
mod pods;
mod redis;
mod rollout;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;

use crate::support::{Client, Process, eventually, free_port, ringway, run};

const ROUTES: &str = "routes: [{ key: { target: true } }]";

fn packaging(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../packaging").join(path)
}

/// A proxy in front of pods. It may not be ready.
struct PodProxy {
    process: Process,
    url: String,
    admin: String,
    dir: TempDir,
}

impl PodProxy {
    /// Starts a proxy whose `backends` has these settings.
    fn start(backends: &str) -> Self {
        Self::with_file(&format!("backends: {{ failover: true, {backends} }}\n{ROUTES}"))
    }

    fn with_file(text: &str) -> Self {
        let ports @ [data, admin] = [free_port(), free_port()];
        let mut command = ringway();
        // The tests themselves may run in a pod.
        command.env_remove("KUBERNETES_SERVICE_HOST");
        let listen = format!("listen: {{ data: '127.0.0.1:{data}', admin: '127.0.0.1:{admin}' }}");
        Self::start_as(command, &format!("{listen}\n{text}\n"), ports)
    }

    fn start_as(mut command: Command, text: &str, ports: [u16; 2]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("proxy.yaml"), text).unwrap();
        command.current_dir(dir.path());
        let mut process = Process::start_as(command, dir.path(), "proxy", &["proxy", "proxy.yaml"]);
        let [url, admin] = ports.map(|port| format!("http://127.0.0.1:{port}"));
        for base in [&admin, &url] {
            process.wait_until("it listens", |_| {
                std::net::TcpStream::connect(crate::support::addr_of(base)).ok()
            });
        }
        Self { process, url, admin, dir }
    }

    /// Replaces a text in the file. Returns what `ringway reload` prints, with single spaces between all words.
    fn reload_with(&self, old: &str, new: &str) -> String {
        let path = self.dir.path().join("proxy.yaml");
        fs::write(&path, fs::read_to_string(&path).unwrap().replace(old, new)).unwrap();
        let output = run(&["reload", "--admin", &self.admin]);
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat())
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ")
    }

    fn nodes(&self) -> Vec<Value> {
        let map = Client::new().get(&format!("{}/v1/map", self.admin)).json();
        map["nodes"].as_array().cloned().unwrap_or_default()
    }

    /// Waits for these backends: `a b:drained c:stopped d:drained:stopped`.
    fn wait_for_backends(&self, expected: &str) {
        let describe = |node: &Value| {
            let drained = if node["phase"] == "active" { "" } else { ":drained" };
            let stopped = if node["health"] == "left" { ":stopped" } else { "" };
            format!("{}{drained}{stopped}", node["id"].as_str().unwrap())
        };
        let backends = || self.nodes().iter().map(describe).collect::<Vec<_>>().join(" ");
        eventually(&format!("the backends are `{expected}`"), || (backends() == expected).then_some(()));
    }

    /// Waits until `ringway status` says this. Returns its output, with single spaces between all words.
    fn wait_for_status(&self, part: &str) -> String {
        let status = || {
            let output = run(&["status", "--admin", &self.admin]).stdout;
            String::from_utf8_lossy(&output).split_whitespace().collect::<Vec<_>>().join(" ")
        };
        eventually(&format!("status says `{part}`"), || Some(status()).filter(|it| it.contains(part))).0
    }

    fn wait_until_list_is_readable(&self) {
        let is_readable = |line: &str| line.starts_with("ringway_backends_readable") && line.ends_with(" 1");
        let metrics = || Client::new().get(&format!("{}/metrics", self.admin)).text();
        eventually("the list is readable", || metrics().lines().any(is_readable).then_some(()));
    }

    /// For each of some keys, the pod that responds, or else the status.
    fn responders(&self, method: &str, keys: usize) -> Vec<String> {
        let client = Client::new();
        let responses = (0..keys).map(|key| client.send(method, &format!("{}/k{key}", self.url), &[], b""));
        responses.map(|it| if it.status == 200 { it.text() } else { it.status.to_string() }).collect()
    }
}
