//! Disk space of storage nodes: the warning before a disk is full, compactions by the nodes themselves, and `ringway kv compact`.

#![expect(clippy::unwrap_used, reason = "a panic names the line that failed")]

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use crate::chaos::shop::{ChaosCluster, Loopback};
use crate::support::alerts::Targets;
use crate::support::workload::{ReadWriteLoad, assert_all_there, keys, store_all};
use crate::support::{Client, Cluster, eventually, refused, run, run_ok, wait_for};

const NODES: [&str; 3] = ["n1", "n2", "n3"];
const WRITERS: usize = 8;

fn database_bytes(dir: &Path, node: &str) -> usize {
    fs::metadata(dir.join("data").join(node).join("kv.redb")).unwrap().blocks() as usize * 512
}

/// Calls `send` with the URL of each of these keys, from several threads.
fn for_each_key(url: &str, numbers: &[usize], send: impl Fn(&Client, &str) + Sync) {
    std::thread::scope(|scope| {
        for part in numbers.chunks(numbers.len().div_ceil(WRITERS)) {
            scope.spawn(|| {
                let client = Client::new();
                part.iter().for_each(|number| send(&client, &format!("{url}/kv/old-{number}")));
            });
        }
    });
}

/// Writes values, deletes nine tenths, and lets all nodes compact at once under load. Returns the largest database as a
/// multiple of the live data.
#[expect(clippy::print_stdout, reason = "the figures of the long run")]
fn compact_after_deletes(count: usize, value_bytes: usize) -> f64 {
    let cluster = ChaosCluster::start_in(Box::new(Loopback), NODES.len());
    let url = &cluster.proxy.url;
    let value = vec![7; value_bytes];
    let (kept, deleted): (Vec<_>, Vec<_>) = (0..count).partition(|number| number % 10 == 0);
    let all: Vec<_> = (0..count).collect();
    for_each_key(url, &all, |client, url| assert_eq!(client.put(url, &value).status, 201));
    for_each_key(url, &deleted, |client, url| assert_eq!(client.send("DELETE", url, &[], b"").status, 204));

    let load = ReadWriteLoad::start(url);
    load.wait_for_progress();
    std::thread::scope(|scope| {
        let compactions = NODES.map(|node| scope.spawn(|| cluster.operate(&["kv", "compact", node])));
        let client = Client::new();
        while !compactions.iter().all(|compaction| compaction.is_finished()) {
            let read = client.send("GET", &format!("{url}/kv/old-0"), &[("ringway-reads", "any")], b"");
            assert_eq!(read.status, 200, "{}", read.text());
            wait_for(Duration::from_millis(20));
        }
        compactions.into_iter().for_each(|compaction| print!("{}", compaction.join().unwrap()));
    });
    load.wait_for_progress();
    load.stop_and_verify(&Client::new(), url);

    for_each_key(url, &kept, |client, url| assert!(client.get(url).body == value, "{url}"));
    cluster.wait_until_whole("after the compactions");
    let largest = NODES.iter().map(|node| database_bytes(cluster.dir.path(), node)).max().unwrap();
    largest as f64 / (kept.len() * value_bytes) as f64
}

#[test]
fn nodes_that_are_told_at_once_compact_in_turn_without_errors() {
    let multiple = compact_after_deletes(300, 50_000);
    assert!(multiple <= 3.0, "the database takes {multiple} times the live data");
}

#[test]
#[ignore = "writes 1 GB twice; `cargo xtask long compaction` runs it"]
fn database_takes_at_most_three_times_its_live_data_after_a_compaction() {
    for (count, value_bytes) in [(10_000, 100_000), (250_000, 4_000)] {
        let multiple = compact_after_deletes(count, value_bytes);
        println!("values of {value_bytes} bytes: the database takes {multiple:.2} times the live data");
        assert!(multiple <= 3.0);
    }
}

#[test]
fn nodes_with_full_disks_compact_by_themselves_and_serve_reads_meanwhile() {
    const VALUE_BYTES: usize = 200_000;
    let mut cluster = Cluster::claimed(3);
    let url = cluster.proxy.url.clone();
    let all: Vec<_> = (0..100).collect();
    for_each_key(&url, &all, |client, url| assert_eq!(client.put(url, &vec![7; VALUE_BYTES]).status, 201));
    for node in NODES {
        cluster.node(node).process.stop();
        let file = cluster.dir.path().join(format!("{node}.yaml"));
        let settings = fs::read_to_string(&file).unwrap() + "store: { free_bytes_min: 1048576GiB }\n";
        fs::write(&file, settings).unwrap();
        cluster.restart(node);
    }
    for_each_key(&url, &all[10..], |client, url| {
        eventually("a delete", || {
            matches!(client.send("DELETE", url, &[], b"").status, 204 | 404).then_some(())
        });
    });
    let client = Client::new();
    eventually("the compaction of all nodes", || {
        for number in &all[..10] {
            assert_eq!(client.get(&format!("{url}/kv/old-{number}")).body.len(), VALUE_BYTES);
        }
        let bytes = |dir: &Path| fs::metadata(dir.join("kv.redb")).unwrap().blocks() as usize * 512;
        cluster.nodes.iter().all(|node| bytes(&node.data_dir) < 50 * VALUE_BYTES).then_some(())
    });
}

#[test]
fn compaction_is_refused_while_another_node_is_down() {
    let mut cluster = Cluster::claimed(3);
    let admin = cluster.proxy.admin.clone();
    assert_eq!(run(&["kv", "compact", "n9", "--admin", &admin]).status.code(), Some(2));
    cluster.node("n3").process.stop();
    let refusal = refused(&["kv", "compact", "n1", "--admin", &admin]);
    assert!(refusal.contains("n3 cannot complete a quorum") && refusal.contains("--force"), "{refusal}");
}

#[test]
#[ignore = "needs Prometheus"]
fn derived_node_warns_of_a_nearly_full_disk_and_compacts_only_by_force() {
    let mut cluster = Cluster::start(2);
    let admin = cluster.proxy.admin.clone();
    let client = Client::new();
    let report = client.get(&format!("{}/v1/report", cluster.nodes[1].admin)).json();
    let reserve = report["disk"]["free_bytes"].as_u64().unwrap() / 3 * 2;
    cluster.node("n2").process.stop();
    let file = cluster.dir.path().join("n2.yaml");
    fs::write(
        &file,
        format!("{}store: {{ free_bytes_min: {reserve}B }}\n", fs::read_to_string(&file).unwrap()),
    )
    .unwrap();
    cluster.restart("n2");
    eventually("the warning in the status", || {
        let status = String::from_utf8(run(&["status", "--admin", &admin]).stdout).unwrap();
        (status.contains("disk of n2 is nearly full") && !status.contains("disk of n1")).then_some(())
    });
    let targets = [("n2", &*cluster.nodes[1].admin)];
    Targets(&targets).assert_alerts(&["RingwayDiskNearlyFull"], || wait_for(Duration::from_secs(1)));

    let keys = keys(50);
    store_all(&client, &cluster.proxy.url, &keys);
    assert!(refused(&["kv", "compact", "--admin", &admin]).contains("fewer than 3 copies"));
    let printed = run_ok(&["kv", "compact", "--force", "--admin", &admin]);
    assert!(printed.contains("n1: from ") && printed.contains("n2: from "), "{printed}");
    assert_all_there(&client, &cluster.proxy.url, &keys);
}
