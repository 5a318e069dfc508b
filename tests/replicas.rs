//! The number of copies of a running cluster.

#![expect(clippy::unwrap_used, reason = "a panic names the line that failed")]

use std::fs;

use crate::support::workload::{ReadWriteLoad, assert_all_there, keys, store_all};
use crate::support::{Client, Cluster, Mode, run, run_json, run_ok};

/// The distinct numbers of owners that partitions have, as a member sees them.
fn copies(client: &Client, admin: &str) -> Vec<usize> {
    let view = client.get(&format!("{admin}/v1/partitions")).json();
    let rows = view["partitions"].as_array().unwrap().iter();
    let mut counts: Vec<usize> = rows.map(|row| row["owners"].as_array().unwrap().len()).collect();
    counts.sort_unstable();
    counts.dedup();
    counts
}

#[test]
fn number_of_replicas_changes_without_a_failed_request() {
    let mut cluster = Cluster::start_in(Mode::Claimed(1), 3);
    cluster.wait_until_settled("the cluster has formed");
    let client = Client::new();
    let (url, admin) = (cluster.proxy.url.clone(), cluster.proxy.admin.clone());
    let keys = keys(200);
    store_all(&client, &url, &keys);
    assert_eq!(copies(&client, &admin), [1]);

    let plan = run_json(&["plan", "--replicas", "3", "--json", "--admin", &admin]);
    let expected = (&256.into(), &serde_json::Value::Null);
    assert_eq!((&plan["moved"], &plan["refusal"]), expected, "two more of each: {plan}");
    let load = ReadWriteLoad::start(&url);
    for wanted in [3, 1, 3] {
        load.wait_for_progress();
        run_ok(&["plan", "--replicas", &wanted.to_string(), "--commit", "--wait", "--admin", &admin]);
        assert_eq!(copies(&client, &admin), [wanted]);
        cluster.wait_until_settled("everything has moved");
    }
    load.wait_for_progress();

    // The files still say `replicas: 1`. A node starts with that file, and also with one that says the new number.
    let file = cluster.dir.path().join("n1.yaml");
    let text = fs::read_to_string(&file).unwrap();
    fs::write(&file, text.replace("replicas: 1", "replicas: 3")).unwrap();
    for id in ["n1", "n2"] {
        cluster.node(id).process.stop();
        cluster.restart(id);
        cluster.wait_until_settled("the restarted node has caught up");
    }
    cluster.node("n2").process.log_with("cluster.replicas of this member's file");
    load.stop_and_verify(&client, &url);

    // Every key survives the loss of any node.
    cluster.node("n3").process.kill();
    assert_all_there(&client, &url, &keys);
    let output = run(&["plan", "--replicas", "5", "--commit", "--admin", &admin]);
    let printed = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.code() == Some(5), "{printed}");
    assert!(printed.contains("every partition needs 5 owners"), "{printed}");
}
