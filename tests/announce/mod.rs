//! `ringway announce`: companions make the lists of proxies.

#![expect(clippy::unwrap_used, reason = "a panic names the line that failed")]

mod bad_input;
mod many;
mod operating;
mod store;
mod store_guards;
mod store_moves;

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;
use tempfile::TempDir;

use crate::support::{Client, Process, eventually, free_port, ringway, run, run_ok};

const KEY: &str = "8c1f6d0a4b7e29c35d80f1a6e94b27c03d5a8e1f60b9c4d72e3a5f8091b6c7d4\n";

/// The directory in which the members of a group run, with their keyring.
struct Group {
    dir: TempDir,
    /// The gossip ports of the first two companions.
    seeds: [u16; 2],
}

struct Companion {
    name: String,
    /// The port of the server.
    port: u16,
    options: Vec<String>,
    command: Vec<String>,
    process: Option<Process>,
}

struct Proxy {
    name: &'static str,
    url: String,
    admin: String,
    process: Option<Process>,
}

impl Group {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("group.key"), KEY).unwrap();
        Self { dir, seeds: [free_port(), free_port()] }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// The companion `sNUMBER`, which does not run yet. Numbers 1 and 2 are the seeds.
    fn companion(&self, number: usize, pool: &str) -> Companion {
        let (name, port) = (format!("s{number}"), free_port());
        let gossip = self.seeds.get(number - 1).copied().unwrap_or_else(free_port);
        let [first, second] = self.seeds;
        let options = format!(
            "--name {name} --pool {pool} --serve {port} --dir {name}.state --listen 127.0.0.1:{gossip} \
             --join 127.0.0.1:{first},127.0.0.1:{second} --grace 500ms"
        );
        Companion { name, port, options: words(&options), command: Vec::new(), process: None }
    }

    /// A running companion whose server responds with its name.
    fn cache(&self, number: usize, pool: &str, options: &str) -> Companion {
        let mut companion = self.companion(number, pool).with(options);
        let server = example("backend.py");
        companion.command =
            words(&format!("python3 {server} {} 127.0.0.1:{}", companion.name, companion.port));
        companion.start(self);
        companion
    }

    /// The value of `gossip` in a proxy's file.
    fn source(&self) -> String {
        let [first, second] = self.seeds;
        format!("{{ seeds: ['127.0.0.1:{first}', '127.0.0.1:{second}'], keyring_file: group.key }}")
    }

    /// A running proxy with these lines in its file. `GROUP` stands for [`Self::source`].
    fn proxy(&self, name: &'static str, lines: &str) -> Proxy {
        let mut proxy = Proxy::new(name);
        proxy.configure(self, lines);
        proxy.start(self);
        proxy
    }

    fn spawn(&self, name: &str, arguments: &[String]) -> Process {
        let mut command = ringway();
        let ready_file = self.path(&format!("{name}.ready"));
        let _ = fs::remove_file(&ready_file);
        command
            .current_dir(self.dir.path())
            .arg(&arguments[0])
            .arg("--ready-file")
            .arg(ready_file)
            .args(&arguments[1..]);
        Process::start_without_ready_file(command, self.dir.path(), name, &[])
    }
}

impl Companion {
    /// Adds options. An option that is there already gets the new value.
    fn with(mut self, options: &str) -> Self {
        let options = words(options);
        for option in options.iter().filter(|word| word.starts_with("--")) {
            if let Some(at) = self.options.iter().position(|known| known == option) {
                self.options.drain(at..at + 2);
            }
        }
        self.options.extend(options);
        self
    }

    fn spawn(&mut self, group: &Group) -> &mut Process {
        let arguments = [&words("announce")[..], &self.options, &words("--"), &self.command].concat();
        self.process.insert(group.spawn(&self.name, &arguments))
    }

    fn start(&mut self, group: &Group) {
        self.spawn(group).ready();
    }

    fn stop(&mut self) {
        self.process.take().unwrap().stop();
    }

    fn kill(&mut self) {
        self.process.take().unwrap().kill();
    }
}

impl Proxy {
    fn new(name: &'static str) -> Self {
        let [url, admin] = [(); 2].map(|()| format!("http://127.0.0.1:{}", free_port()));
        Self { name, url, admin, process: None }
    }

    fn configure(&self, group: &Group, lines: &str) {
        let listen =
            format!("listen: {{ data: '{}', admin: '{}' }}", self.url, self.admin).replace("http://", "");
        let text = format!("{listen}\n{}\n", lines.replace("GROUP", &group.source()));
        fs::write(group.path(&format!("{}.yaml", self.name)), text).unwrap();
    }

    fn start(&mut self, group: &Group) {
        self.process.insert(group.spawn(self.name, &words(&format!("proxy {}.yaml", self.name)))).ready();
    }

    fn operate(&self, command: &str) -> String {
        run_ok(&[&command.split(' ').collect::<Vec<_>>()[..], &["--admin", &self.admin]].concat())
    }

    fn wait_for_status(&self, part: &str) -> String {
        let status =
            || String::from_utf8_lossy(&run(&["status", "--admin", &self.admin]).stdout).into_owned();
        let unwrapped = || status().split_whitespace().collect::<Vec<_>>().join(" ");
        eventually(part, || Some(unwrapped()).filter(|status| status.contains(part))).0
    }

    fn map(&self) -> Value {
        Client::new().get(&format!("{}/v1/map", self.admin)).json()
    }

    /// Waits until the list is like `s1 s2:left s3:leaving`, in which a server is active and alive by default. Returns the
    /// digest of the map.
    fn wait_for_list(&self, expected: &str) -> String {
        let entry = |node: &Value| {
            let parts = ["id", "phase", "health"].map(|field| node[field].as_str().unwrap());
            parts.into_iter().filter(|part| !["active", "alive"].contains(part)).collect::<Vec<_>>().join(":")
        };
        let is_expected = |map: &Value| {
            map["nodes"]
                .as_array()
                .is_some_and(|nodes| nodes.iter().map(entry).collect::<Vec<_>>().join(" ") == expected)
        };
        let (map, _) = eventually(expected, || Some(self.map()).filter(is_expected));
        map["digest"].as_str().unwrap().to_owned()
    }
}

/// Runs a companion to its end. Returns its exit code and its log.
fn outcome(group: &Group, mut companion: Companion) -> (i32, String) {
    companion.name = "refused".to_owned();
    let process = companion.spawn(group);
    (process.wait().code().unwrap(), process.log())
}

fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

fn example(name: &str) -> String {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples").join(name).to_str().unwrap().to_owned()
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "no {part:?} in {text}");
}
