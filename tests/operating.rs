//! Eleven jobs of an operator, done by the commands that the pages of docs/operations/ give for them.
//!
//! Each test runs the page's own commands in a shell: first the commands that write the files and start the cluster,
//! then the commands of one section. Afterwards the test checks that the cluster is whole and has all its data.

#![expect(clippy::unwrap_used, reason = "a panic names the line that failed")]

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::net::TcpListener;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use serde_json::Value;

use crate::support::workload::{assert_all_there, keys, store_all};
use crate::support::{CLAIMED_PARTITIONS, Client, TIMEOUT, eventually, finish, now, pause, run_json};

const PAGE: &str = concat!(
    include_str!("../docs/operations/start.md"),
    include_str!("../docs/operations/maintain.md"),
    include_str!("../docs/operations/upgrade.md"),
    include_str!("../docs/operations/back-up.md"),
    include_str!("../docs/operations/recover.md"),
    include_str!("../docs/operations/security.md"),
);
/// The section whose commands write the files of the examples, and start the cluster.
const EXAMPLE: &str = "Start a storage cluster";
/// The section whose first block writes the script that other jobs use.
const RESTART: &str = "Rolling restart";
/// Time limit of one block of commands: a block may restart every process in turn.
const BLOCK_TIMEOUT: Duration = TIMEOUT.saturating_mul(5);

/// Commands with a default address: the command, the option that sets the address, and the default.
const DEFAULT_ADDRESSES: [(&str, &str, &str); 8] = [
    ("ringway explain", "--admin", "http://127.0.0.1:8081"),
    ("ringway status", "--admin", "http://127.0.0.1:8081"),
    ("ringway plan", "--admin", "http://127.0.0.1:8081"),
    ("ringway keys", "--admin", "http://127.0.0.1:8081"),
    ("ringway members", "--admin", "http://127.0.0.1:8081"),
    ("ringway restart", "--admin", "http://127.0.0.1:8081"),
    ("ringway kv backup", "--admin", "http://127.0.0.1:8081"),
    ("ringway kv restore", "--target", "http://127.0.0.1:8080"),
];

/// Adapts the page's commands to a test. There are only two differences:
///
/// - Tests run concurrently, so each test uses 127.`net`.x.y in place of 127.0.x.y. Commands with a default address
///   get the test's address as an option.
/// - The cluster has fewer partitions, because 16,384 logs take too long in an unoptimised build.
pub(crate) fn for_this_test(commands: &str, net: u8) -> String {
    let adapt = |line: &str| {
        let mut line = line.to_owned();
        for (command, option, address) in DEFAULT_ADDRESSES {
            if !line.contains(option) {
                line = line.replace(command, &format!("{command} {option} {address}"));
            }
        }
        line + "\n"
    };
    let commands: String = commands.lines().map(adapt).collect();
    let fewer_partitions = format!("name: shop, partitions: {CLAIMED_PARTITIONS},");
    commands.replace("127.0.", &format!("127.{net}.")).replace("name: shop,", &fewer_partitions)
}

/// The blocks of commands of each section, by its heading.
fn sections() -> BTreeMap<&'static str, Vec<String>> {
    sections_of(PAGE)
}

/// The blocks of commands of each section of a page, by its heading.
pub(crate) fn sections_of(page: &str) -> BTreeMap<&str, Vec<String>> {
    let mut sections: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    let (mut section, mut is_inside) = ("", false);
    for line in page.lines() {
        match line {
            "```sh" => {
                sections.entry(section).or_default().push(String::new());
                is_inside = true;
            }
            "```" => is_inside = false,
            _ if is_inside => {
                let block = sections.get_mut(section).and_then(|blocks| blocks.last_mut()).unwrap();
                block.push_str(line);
                block.push('\n');
            }
            _ => section = line.strip_prefix("## ").unwrap_or(section),
        }
    }
    sections
}

/// A shell in a directory of its own. Dropping it kills every process that was started from the shell.
pub(crate) struct Terminal {
    shell: Child,
    dir: PathBuf,
}

impl Terminal {
    pub(crate) fn open(dir: &Path) -> Self {
        let program = Path::new(env!("CARGO_BIN_EXE_ringway")).parent().unwrap();
        let path = format!("{}:{}", program.display(), std::env::var("PATH").unwrap());
        let screen = File::create(dir.join("screen")).unwrap();
        // The shell leads a process group that all its children belong to. With `-e` a command that fails ends the
        // shell.
        let mut shell = Command::new("sh");
        shell.arg("-e").current_dir(dir).env("PATH", path).process_group(0);
        shell.env("STATE_DIRECTORY", dir.join("proxy-state"));
        shell.stdin(Stdio::piped()).stdout(screen.try_clone().unwrap()).stderr(screen);
        Self { shell: shell.spawn().unwrap(), dir: dir.to_owned() }
    }

    /// Runs commands to their end, and expects each of them to succeed.
    pub(crate) fn run(&mut self, commands: &str) {
        let ended = self.dir.join("ended");
        let typed = self.dir.join("typed");
        fs::write(&typed, commands).unwrap();
        let line = format!(". {} < /dev/null; echo > {}\n", typed.display(), ended.display());
        self.shell.stdin.as_mut().unwrap().write_all(line.as_bytes()).unwrap();
        let deadline = now() + BLOCK_TIMEOUT;
        while !ended.exists() {
            if let Some(status) = self.shell.try_wait().unwrap() {
                panic!("{status}:\n{commands}");
            }
            assert!(now() < deadline, "not within {BLOCK_TIMEOUT:?}:\n{commands}");
            pause();
        }
        fs::remove_file(ended).unwrap();
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let mut kill = Command::new("sh");
        kill.args(["-c", &format!("kill -s KILL -- -{}", self.shell.id())]);
        finish(kill);
        // The kernel cannot reuse the group's id before this wait, so the kill above reaches the right group.
        let _ = self.shell.wait();
        if std::thread::panicking() {
            for name in ["screen", "n1.log", "n2.log", "n3.log", "n4.log", "proxy.log"] {
                eprintln!("---- {name}:\n{}", fs::read_to_string(self.dir.join(name)).unwrap_or_default());
            }
        }
    }
}

/// A test of one section: the commands that are left to run, and the page's cluster.
struct Job {
    blocks: std::vec::IntoIter<String>,
    terminal: Terminal,
    /// The cluster's addresses are 127.`net`.x.y.
    net: u8,
    keys: Vec<String>,
    /// Reserves these addresses against other tests, including those of other processes.
    _claim: TcpListener,
    // Declared last and so dropped last: the terminal prints logs from this directory.
    dir: tempfile::TempDir,
}

impl Job {
    /// Starts the page's cluster and stores data in it.
    fn begin(section: &str) -> Self {
        let mut job = Self::prepare(section);
        job.start_cluster();
        job
    }

    /// Writes the page's files and starts nothing.
    fn prepare(section: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (net, claim) = free_net();
        let mut job = Self {
            blocks: sections()[section].clone().into_iter(),
            terminal: Terminal::open(dir.path()),
            net,
            keys: keys(100),
            _claim: claim,
            dir,
        };
        job.run(&sections()[EXAMPLE][0]);
        job.run(&sections()[RESTART][0]);
        job
    }

    /// Starts the cluster and stores the data.
    fn start_cluster(&mut self) {
        self.run(&sections()[EXAMPLE][1]);
        store_all(&Client::new(), &self.url(), &self.keys);
        // The next step of the test may need every copy, so this waits until all are complete.
        self.status();
    }

    /// Runs the next block of the section.
    fn type_next(&mut self) {
        let block = self.blocks.next().unwrap();
        self.run(&block);
    }

    /// Repeats the next block until it succeeds, as the page advises for a command that may be refused at first.
    fn type_next_until_accepted(&mut self) {
        let block = self.blocks.next().unwrap();
        self.run(&format!("until\n{block}do sleep 1; done\n"));
    }

    /// Runs the remaining blocks of the section.
    fn type_all(&mut self) {
        while self.blocks.len() > 0 {
            self.type_next();
        }
    }

    /// Runs commands that are not part of the section.
    fn run(&mut self, commands: &str) {
        self.terminal.run(&for_this_test(commands, self.net));
    }

    /// Fails unless the whole section has run, the cluster is whole, and every key has its value.
    fn assert_done(&self) -> Value {
        assert_eq!(self.blocks.as_slice(), [""; 0], "some blocks of the section have not run");
        let status = self.status();
        assert_all_there(&Client::new(), &self.url(), &self.keys);
        status
    }

    /// Waits until `ringway status` says `ok`, and returns its report.
    fn status(&self) -> Value {
        let admin = format!("http://127.{}.0.1:8081", self.net);
        let status = run_json(&["status", "--wait", "--json", "--admin", &admin]);
        assert_eq!(status["ok"], true, "{status}");
        status
    }

    fn url(&self) -> String {
        format!("http://127.{}.0.1:8080", self.net)
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.dir.path().join(file)).unwrap()
    }

    /// The process id of each node, from the lock file in its data directory.
    fn processes(&self) -> [String; 3] {
        ["n1", "n2", "n3"].map(|node| self.read(&format!("data/{node}/lock")).trim().to_owned())
    }
}

/// Reserves a number `net`, so that no other test uses the addresses 127.`net`.x.y. The reservation ends with the
/// listener.
pub(crate) fn free_net() -> (u8, TcpListener) {
    static NEXT: AtomicU8 = AtomicU8::new(0);
    loop {
        // 127.0.x.y belongs to all other programs.
        let net = NEXT.fetch_add(1, Ordering::Relaxed).wrapping_add(std::process::id() as u8).max(1);
        if let Ok(claim) = TcpListener::bind((format!("127.{net}.0.1"), 8079)) {
            return (net, claim);
        }
    }
}

/// A field of each active node, by node id.
fn of_nodes(status: &Value, field: &str) -> BTreeMap<String, String> {
    let nodes = status["map"]["nodes"].as_array().unwrap().iter().filter(|node| node["phase"] == "active");
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    nodes.map(|node| (text(&node["id"]), text(&node[field]))).collect()
}

#[test]
fn documented_commands_restart_every_node_in_turn() {
    let mut job = Job::begin(RESTART);
    let before = job.processes();
    job.type_all();
    job.assert_done();
    let after = job.processes();
    assert!(before.iter().all(|process| !after.contains(process)), "{before:?} {after:?}");
}

#[test]
fn documented_commands_replace_a_disk() {
    let mut job = Job::begin("Replace a disk");
    job.type_all();
    job.assert_done();
    let [new, old] = ["data/n2", "n2.old"].map(|directory| {
        let identity: Value = serde_json::from_str(&job.read(&format!("{directory}/identity.json"))).unwrap();
        identity["store"].clone()
    });
    assert_ne!(new, old);
}

#[test]
fn documented_commands_replace_a_node_by_a_new_machine() {
    let mut job = Job::begin("Replace a node by a new machine");
    job.run("kill -9 $(cat data/n2/lock); flock data/n2/lock true; rm -r data/n2");
    job.type_next();
    job.status();
    job.type_next();
    let status = job.assert_done();
    let addresses = [("n1", "1.1"), ("n2", "1.4"), ("n4", "1.5")]
        .map(|(node, address)| (node.to_owned(), format!("127.{}.{address}:8080", job.net)));
    assert_eq!(of_nodes(&status, "data"), addresses.into());
}

#[test]
fn documented_commands_recover_partitions_that_lost_their_quorum() {
    let mut job = Job::begin("Quorum is lost for good");
    for node in ["n2", "n3"] {
        job.run(&format!("kill -9 $(cat data/{node}/lock); flock data/{node}/lock true; rm -r data/{node}"));
    }
    job.type_next_until_accepted();
    job.type_next();
    job.assert_done();
    assert!(job.read("n1.log").contains("an operator forced this claim"));
}

/// The latest nonce of a node, as the bytes of its start record.
fn latest_nonce(job: &Job, node: &str) -> [u8; 16] {
    let identity: Value = serde_json::from_str(&job.read(&format!("data/{node}/identity.json"))).unwrap();
    let nonce = identity["starts"].as_array().unwrap().last().unwrap().as_str().unwrap();
    u128::from_str_radix(nonce, 16).unwrap().to_be_bytes()
}

/// Changes a record file as a primary's refusal of the start with this nonce does.
fn store_refusal(file: &Path, nonce: [u8; 16]) {
    let mut bytes = fs::read(file).unwrap();
    let at = bytes.windows(nonce.len()).position(|part| part == nonce).unwrap();
    bytes[at..at + nonce.len()].copy_from_slice(&u128::from_be_bytes(nonce).wrapping_add(1).to_be_bytes());
    // The file ends with the FNV-1a of its content.
    bytes.truncate(bytes.len() - 8);
    let mix = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    bytes.extend(bytes.iter().fold(0xcbf2_9ce4_8422_2325, mix).to_be_bytes());
    fs::write(file, bytes).unwrap();
}

#[test]
fn documented_commands_readmit_refused_nodes_that_cost_the_quorum() {
    let mut job = Job::begin("A node is refused as an older copy");
    let files = ["n1", "n2", "n3"].map(|node| job.dir.path().join(format!("data/{node}/records")));
    let nonces = ["n2", "n3"].map(|node| latest_nonce(&job, node));
    eventually("every node has stored the starts", || {
        let mut contents = files.iter().map(|file| fs::read(file).unwrap_or_default());
        let has_starts =
            |bytes: Vec<u8>| nonces.iter().all(|nonce| bytes.windows(16).any(|part| part == nonce));
        contents.all(has_starts).then_some(())
    });
    // Only the nodes that will be refused have the last writes.
    job.run("kill $(cat data/n1/lock); flock data/n1/lock true");
    job.keys = keys(200);
    store_all(&Client::new(), &job.url(), &job.keys[100..]);
    job.run("kill -9 $(cat data/n[23]/lock); for n in n2 n3; do flock data/$n/lock true; done");
    files.iter().for_each(|file| nonces.into_iter().for_each(|nonce| store_refusal(file, nonce)));
    job.run("ringway kv n1.yaml 2>> n1.log &");
    for node in ["n2", "n3"] {
        job.run(&format!("ringway kv {node}.yaml 2>> {node}.log || true"));
        assert!(job.read(&format!("{node}.log")).contains("is an older copy"), "{node} is refused");
    }

    job.type_all();
    job.assert_done();
    job.run("while [ -e data/n2/readmitted ] || [ -e data/n3/readmitted ]; do sleep 0.1; done");
    assert!(job.read("n2.log").contains("the probation is over"));
    job.run("kill $(cat data/n2/lock); flock data/n2/lock true; ringway kv n2.yaml 2>> n2.log &");
    job.assert_done();
}

#[test]
fn documented_commands_restore_a_backup_into_a_new_cluster() {
    let mut job = Job::begin("Back up and restore");
    job.type_next();
    job.run(
        "kill $(cat data/*/lock proxy.lock); for lock in data/*/lock proxy.lock; do flock $lock true; done",
    );
    job.run("rm -r data");
    job.run(&sections()[EXAMPLE][1]);
    assert_eq!(Client::new().get(&format!("{}/kv/{}", job.url(), job.keys[0])).status, 404);
    job.type_next();
    job.assert_done();
}

#[test]
fn documented_commands_change_the_number_of_replicas() {
    let mut job = Job::prepare("Change the number of copies");
    job.run("sed -i 's/replicas: 3/replicas: 1/' *.yaml");
    job.start_cluster();
    assert_eq!(job.status()["map"]["cluster"]["replicas"], 1);
    job.type_all();
    assert_eq!(job.assert_done()["map"]["cluster"]["replicas"], 3);
    assert!(job.read("n1.yaml").contains("replicas: 3"));
}

#[test]
fn documented_commands_enable_gossip_encryption() {
    let mut job = Job::begin("Switch encryption on");
    job.type_all();
    job.assert_done();
    for member in ["n1", "n2", "n3", "proxy"] {
        let file = job.read(&format!("{member}.yaml"));
        assert!(file.contains(&format!("keyring_file: {member}.key")), "{file}");
        assert!(!file.contains("accept_plain"), "{file}");
    }
}

#[test]
fn documented_commands_rename_the_zones() {
    let mut job = Job::begin("Rename zones");
    job.type_all();
    let zones = [("n1", "east"), ("n2", "west"), ("n3", "north")];
    let found = of_nodes(&job.assert_done(), "zone");
    assert_eq!(found, zones.map(|(node, zone)| (node.to_owned(), zone.to_owned())).into());
}

#[test]
fn documented_commands_move_all_nodes_to_new_addresses() {
    let mut job = Job::begin("Move all nodes to new addresses");
    job.type_all();
    let addresses = [1, 2, 3].map(|node| (format!("n{node}"), format!("127.{}.2.{node}:8080", job.net)));
    assert_eq!(of_nodes(&job.assert_done(), "data"), addresses.into());
}

#[test]
fn documented_commands_upgrade_a_cluster_to_a_new_version() {
    let mut job = Job::prepare("Upgrade to a new version");
    // The new program is a byte longer than the old one.
    job.run("mkdir -p bin target/dist; cp \"$(command -v ringway)\" bin; PATH=$PWD/bin:$PATH");
    job.run("cp bin/ringway target/dist; echo >> target/dist/ringway");
    job.start_cluster();
    job.type_all();
    job.assert_done();
    let length = |file: &Path| fs::metadata(file).unwrap().len();
    let new = length(&job.dir.path().join("target/dist/ringway"));
    for process in job.processes().into_iter().chain([job.read("proxy.lock").trim().to_owned()]) {
        assert_eq!(length(&Path::new("/proc").join(process).join("exe")), new);
    }
}

#[test]
fn every_section_with_commands_in_the_operating_guide_has_a_test() {
    let tested = include_str!("operating.rs");
    for section in sections().into_keys() {
        assert!(tested.contains(&format!("\"{section}\"")), "no test does the job `{section}`");
    }
}
