//! `ringway kv backup`, and what `ringway kv restore` does with an incomplete set of dumps.

#![expect(clippy::unwrap_used, reason = "a panic names the line that failed")]

mod under_load;

use std::fs;
use std::path::Path;
use std::process::Output;

use serde_json::Value;

use crate::support::workload::{assert_all_there, keys, store_all};
use crate::support::{CLAIMED_PARTITIONS, Client, Cluster, TIMEOUT, finish_with, ringway, run, run_ok};

/// The exit code, and all that a command has printed.
fn outcome(output: &Output) -> (Option<i32>, String) {
    let printed = [output.stdout.as_slice(), &output.stderr].concat();
    (output.status.code(), String::from_utf8_lossy(&printed).into_owned())
}

#[track_caller]
fn assert_outcome(output: &Output, code: i32, text: &str) {
    let (found, printed) = outcome(output);
    assert!(
        found == Some(code) && printed.contains(text),
        "expected {code} and {text:?}, got {found:?}: {printed}"
    );
}

/// Runs `kv restore` with a dump in a file.
fn restore(cluster: &Cluster, dump: &str, options: &[&str]) -> Output {
    let file = cluster.dir.path().join("dump.jsonl");
    fs::write(&file, dump).unwrap();
    run(&[&["kv", "restore", file.to_str().unwrap(), "--target", &cluster.proxy.url], options].concat())
}

fn restore_from_standard_input(cluster: &Cluster, dump: &str) -> Output {
    let mut command = ringway();
    command.args(["kv", "restore", "--target", &cluster.proxy.url]);
    finish_with(command, TIMEOUT, dump.as_bytes())
}

fn lines(dump: &str) -> impl Iterator<Item = Value> {
    dump.lines().map(|line| serde_json::from_str(line).unwrap())
}

fn sorted_keys(dump: &str) -> Vec<String> {
    let mut keys: Vec<String> =
        lines(dump).filter_map(|line| Some(line["key"].as_str()?.to_owned())).collect();
    keys.sort();
    keys
}

fn coverage_line(dump: &str) -> Value {
    lines(dump).find(|line| line["covers"].is_array()).expect("the dump says what it covers")
}

fn dump_directory(dir: &Path) -> Output {
    run(&["kv", "dump", "--dir", dir.to_str().unwrap()])
}

#[test]
fn backup_has_each_key_once_with_a_node_down_and_fails_without_a_quorum() {
    let mut cluster = Cluster::claimed(4);
    let keys = keys(60);
    store_all(&Client::new(), &cluster.proxy.url, &keys);

    let of_one_node = run_ok(&["kv", "dump", "--admin", &cluster.nodes[0].admin]);
    let gap = "of the 128 partitions of cluster test";
    assert_outcome(&restore(&cluster, &of_one_node, &[]), 2, gap);
    let compared = restore(&cluster, &of_one_node, &["--compare", "--json"]);
    assert_outcome(&compared, 2, gap);
    let summary: Value = serde_json::from_slice(&compared.stdout).unwrap();
    assert!(summary["missing_partitions"].as_u64().unwrap() > 0 && summary["same"] == 0, "{summary}");
    assert_outcome(&restore(&cluster, &of_one_node, &["--incomplete"]), 1, gap);
    assert_outcome(&restore_from_standard_input(&cluster, &of_one_node), 2, "write the dumps of all nodes");

    cluster.node("n1").process.kill();
    let path = cluster.dir.path().join("backup.jsonl");
    let admin = cluster.proxy.admin.clone();
    let back_up =
        |timeout| run(&["kv", "backup", path.to_str().unwrap(), "--admin", &admin, "--timeout", timeout]);
    assert_outcome(&back_up("1m"), 0, "all 128 partitions");
    let backup = fs::read_to_string(&path).unwrap();
    assert_eq!(sorted_keys(&backup), keys);
    assert_outcome(&restore(&cluster, &backup, &["--compare"]), 0, "there already 60");

    let of_stopped_node =
        coverage_line(&String::from_utf8(dump_directory(&cluster.nodes[0].data_dir).stdout).unwrap());
    let ranges: Vec<[u32; 2]> = serde_json::from_value(of_stopped_node["covers"].clone()).unwrap();
    let covered: u32 = ranges.iter().map(|[first, last]| last - first + 1).sum();
    assert!((1..CLAIMED_PARTITIONS).contains(&covered), "{of_stopped_node}");
    assert_eq!(of_stopped_node["partitions"], CLAIMED_PARTITIONS);
    assert_eq!(of_stopped_node["cluster_id"].as_str().unwrap(), coverage_line(&backup)["cluster_id"]);

    let other_cluster = br#"{"node":"n2","cluster":"test","cluster_id":"0","partitions":[0]}"#;
    let refused =
        Client::new().send("POST", &format!("{}/v1/backup", cluster.nodes[1].admin), &[], other_cluster);
    assert_eq!(refused.reason(), "other_node");

    let with_older_copies = of_one_node + &backup;
    assert_outcome(&restore(&cluster, &with_older_copies, &[]), 0, "there already 60");
    assert_outcome(&restore_from_standard_input(&cluster, &with_older_copies), 2, "standard input");

    cluster.node("n2").process.kill();
    assert_outcome(&back_up("0s"), 1, "backup.jsonl is unchanged");
    assert_eq!(fs::read_to_string(&path).unwrap(), backup);
}

#[test]
fn dumps_of_a_quorum_of_crashed_nodes_have_every_acknowledged_write() {
    let mut cluster = Cluster::claimed(3);
    let keys = keys(200);
    store_all(&Client::new(), &cluster.proxy.url, &keys);
    cluster.nodes.iter_mut().for_each(|node| node.process.kill());
    let dump =
        |index: usize| String::from_utf8(dump_directory(&cluster.nodes[index].data_dir).stdout).unwrap();

    let restored = Cluster::start(1);
    assert_outcome(&restore(&restored, &dump(0), &[]), 2, "fewer than a quorum");
    assert_outcome(&restore(&restored, &(dump(0) + &dump(2)), &[]), 0, "written 200");
    assert_all_there(&Client::new(), &restored.proxy.url, &keys);
}

#[test]
fn backup_of_a_derived_cluster_needs_every_node() {
    let mut cluster = Cluster::start(2);
    let keys = keys(40);
    store_all(&Client::new(), &cluster.proxy.url, &keys);
    let admin = cluster.nodes[0].admin.clone();
    let backup = run_ok(&["kv", "backup", "-", "--admin", &admin]);
    assert_eq!(sorted_keys(&backup), keys);
    assert_outcome(&restore_from_standard_input(&cluster, &backup), 0, "there already 40");

    let owned = |index: usize| run_ok(&["kv", "dump", "--owned", "--admin", &cluster.nodes[index].admin]);
    assert_outcome(&restore(&cluster, &owned(0), &[]), 2, "of the 1024 partitions");
    assert_outcome(&restore(&cluster, &(owned(0) + &owned(1)), &[]), 0, "there already 40");

    // A node sends no partition of another node, whatever map the client has.
    let all: Vec<u32> = (0..1_024).collect();
    let request = serde_json::json!({ "node": "n1", "cluster": "test", "partitions": all }).to_string();
    let response = Client::new().send("POST", &format!("{admin}/v1/backup"), &[], request.as_bytes());
    let sent = lines(&response.text()).filter(|line| line["finished"].is_u64()).count();
    assert!((1..all.len()).contains(&sent), "{sent} partitions were sent");

    cluster.node("n2").process.kill();
    let failed = run(&["kv", "backup", "-", "--admin", &admin, "--timeout", "0s"]);
    assert_outcome(&failed, 1, "at node n2");
    assert_outcome(&restore(&cluster, str::from_utf8(&failed.stdout).unwrap(), &[]), 2, "was cut short");
    let of_directory = dump_directory(&cluster.nodes[1].data_dir);
    assert_outcome(&of_directory, 0, "a restore cannot check");
    let refused = restore(&cluster, str::from_utf8(&of_directory.stdout).unwrap(), &[]);
    assert_outcome(&refused, 2, "does not say which partitions its node owns");
}
