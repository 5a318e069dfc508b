//! A store in a child process that writes until it is killed. Both tests of crashes use this.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::Child;

use http_body_util::BodyExt as _;
use ringway_kv::{CHUNK_BYTES, KvOptions, KvValue};
use ringway_node::Identity;
use ringway_topology::{ClusterName, NodeId};

/// Environment variable with the directory of the child's store.
pub(crate) const DIR: &str = "RINGWAY_TEST_DIR";
pub(crate) const KEYS: u64 = 40;

pub(crate) fn identity(dir: &Path) -> Identity {
    let (cluster, node) = (ClusterName::new("shop").unwrap(), NodeId::new("n1").unwrap());
    Identity::open(dir, &cluster, &node).unwrap()
}

pub(crate) fn options() -> KvOptions {
    KvOptions { free_bytes_min: 0, ballast_bytes: 1 << 20, ..KvOptions::default() }
}

pub(crate) fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_time().build().unwrap()
}

/// The value of write number `n`: some fit a chunk, some need several, and each says which write it is.
pub(crate) fn value(n: u64) -> Vec<u8> {
    let len = match n % 5 {
        0 => 2 * CHUNK_BYTES + 11,
        1 => 20_000,
        _ => 100,
    };
    let mut value = n.to_le_bytes().to_vec();
    value.resize(len, n as u8);
    value
}

pub(crate) async fn read(value: KvValue) -> Vec<u8> {
    value.collect().await.unwrap().to_bytes().to_vec()
}

/// Prints a line in the child. The test harness may have left a line unfinished.
pub(crate) fn say(line: &str) {
    let mut out = std::io::stdout().lock();
    writeln!(out, "\n{line}").unwrap();
    out.flush().unwrap();
}

/// Kills a child after it has acknowledged this many writes. Returns the numbers of all writes that it acknowledged.
pub(crate) fn kill_after(count: usize, mut child: Child) -> Vec<u64> {
    let lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut numbers = lines.filter_map(|line| line.unwrap().strip_prefix("ACK ")?.parse().ok());
    let mut acknowledged: Vec<u64> = numbers.by_ref().take(count).collect();
    child.kill().unwrap();
    // Acknowledgements that the child printed before it was killed count as well.
    acknowledged.extend(numbers);
    child.wait().unwrap();
    assert!(acknowledged.len() >= count, "the child wrote");
    acknowledged
}
