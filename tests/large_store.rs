//! A node with 1.5 million values returns after two minutes of writes: its memory and its disk space stay bounded.
//!
//! `cargo xtask long large-store` runs it.

#![expect(clippy::unwrap_used, reason = "a panic names the line that failed")]

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::chaos::shop::{ChaosCluster, Loopback};
use crate::support::{finish_with, peak_memory_kib, ringway, wait_for};

const NODES: [&str; 3] = ["n1", "n2", "n3"];
const KEYS: u64 = 1_500_000;
const VALUE_BYTES: u64 = 1_024;
/// What docs/operations/start.md advises.
const MEMORY_KIB_MAX: u64 = 1 << 20;
/// What docs/operations/disk-space.md advises.
const DISK_FACTOR_MAX: f64 = 2.5;
/// Longest time of one command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60 * 60);

#[test]
#[ignore = "writes 1.5 GB to each of three nodes; `cargo xtask long large-store` runs it"]
fn returning_node_stays_within_the_advised_memory_and_disk_space() {
    let mut cluster = ChaosCluster::start_in(Box::new(Loopback), NODES.len());
    let url = cluster.proxy.url.clone();
    let data = cluster.dir.path().join("data");
    write(&url, &["--preload", "--rate", "10", "--duration", "1s"]);
    cluster.stop("n3");
    write(&url, &["--rate", "3000", "--duration", "2m"]);
    cluster.start_again("n3");

    let is_whole = AtomicBool::new(false);
    let disk_bytes = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_whole.load(Ordering::Relaxed) {
                write(&url, &["--rate", "500", "--duration", "20s"]);
            }
        });
        let mut status = ringway();
        status.args(["status", "--wait", "--timeout", "20m", "--admin", &cluster.proxy.admin]);
        status.args(["--token-file", &cluster.token_file()]);
        let waiting = scope.spawn(|| finish_with(status, COMMAND_TIMEOUT, b""));
        let mut largest = 0;
        while !waiting.is_finished() {
            largest = NODES.iter().map(|node| directory_bytes(&data.join(node))).fold(largest, u64::max);
            wait_for(Duration::from_secs(1));
        }
        is_whole.store(true, Ordering::Relaxed);
        assert!(waiting.join().unwrap().status.success(), "the node has not caught up");
        largest
    });

    let memory_kib = NODES.map(|node| peak_memory_kib(cluster.node(node).process.id()).unwrap());
    let disk_factor = disk_bytes as f64 / (KEYS * VALUE_BYTES) as f64;
    println!("peak memory: {memory_kib:?} KiB; the largest directory has {disk_factor:.2} times the values");
    assert!(memory_kib.iter().all(|kib| *kib <= MEMORY_KIB_MAX) && disk_factor <= DISK_FACTOR_MAX);
}

/// Runs a load of writes over all keys.
fn write(url: &str, options: &[&str]) {
    let mut load = ringway();
    load.args(["load", "--target", url, "--read-ratio", "0", "--warmup", "0s"]).args(options);
    load.args(["--keys", &KEYS.to_string(), "--value-bytes", &VALUE_BYTES.to_string()]);
    let output = finish_with(load, COMMAND_TIMEOUT, b"");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

fn directory_bytes(dir: &Path) -> u64 {
    let files = fs::read_dir(dir).unwrap().filter_map(|file| file.ok()?.metadata().ok());
    files.map(|file| file.blocks() * 512).sum()
}
