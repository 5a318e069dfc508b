//! Memory and processor time of an idle node.

use std::fs;
use std::time::Duration;

use crate::support::{Client, Process, eventually, free_port};

/// Limit on anonymous memory with the default number of partitions.
const MEMORY_KIB_MAX: u64 = 64 << 10;
/// Limit on the processor time, as a share of the elapsed time.
const BUSY_MAX: f64 = 0.01;
const WINDOW: Duration = Duration::from_secs(3);

fn metric(client: &Client, admin: &str, name: &str) -> f64 {
    let text = client.get(&format!("{admin}/metrics")).text();
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
    value.unwrap_or_else(|| panic!("{name} in\n{text}"))
}

/// Resident anonymous memory of a process, in KiB.
fn memory_kib(pid: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("the process runs");
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).expect("RssAnon");
    line.split_whitespace().next().and_then(|kib| kib.parse().ok()).expect("a number")
}

#[test]
#[ignore = "measures a resource: cargo xtask long resources"]
#[expect(clippy::disallowed_methods, reason = "an idle node is looked at over some time")]
fn idle_node_with_thousands_of_partitions_uses_little_memory_and_cpu() {
    let dir = tempfile::tempdir().expect("directory");
    let file = dir.path().join("n1.yaml");
    let yaml = format!(
        "cluster: {{ name: idle, replicas: 1, ownership: claimed }}\n\
         node: {{ id: n1, bootstrap: [n1], data_dir: {} }}\n\
         listen: {{ data: \"127.0.0.1:0\", admin: \"127.0.0.1:{}\", gossip: \"127.0.0.1:0\", peer: \"127.0.0.1:0\" }}\n\
         store: {{ free_bytes_min: 0B, ballast_bytes: 1MiB, cache_bytes: 1MiB }}\n",
        dir.path().join("data").display(),
        free_port(),
    );
    fs::write(&file, yaml).expect("node file");
    let mut node = Process::start(dir.path(), "n1", &["kv", file.to_str().expect("UTF-8 path")]);
    let admin = node.ready()["admin"].as_str().expect("admin").to_owned();
    let client = Client::new();
    let now = |name| metric(&client, &admin, name);
    eventually("n1 leads every partition", || (now("ringway_owner_led ") == 16_384.0).then_some(()));
    // Database rows of the first claims stay in memory until they are flushed.
    let pid = fs::read_to_string(dir.path().join("data/lock")).expect("lock file");
    eventually("the memory is released", || (memory_kib(pid.trim()) <= MEMORY_KIB_MAX).then_some(()));
    eventually("the node is idle", || {
        let before = now("process_cpu_seconds_total ");
        std::thread::sleep(WINDOW);
        let busy = now("process_cpu_seconds_total ") - before;
        (busy <= BUSY_MAX * WINDOW.as_secs_f64()).then_some(())
    });
}
