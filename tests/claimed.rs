//! Claimed ownership from the outside: a cluster forms, every key has copies, and nodes come and go without an error.

#![expect(clippy::unwrap_used, reason = "a panic names the line that failed")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::Arc;

use crate::support::workload::{ReadWriteLoad, assert_all_there, keys, store_all};
use crate::support::{
    Client, Cluster, Mode, Process, encode, eventually, refused, ringway, run, run_json, run_ok,
};
use ringway_control::ownership::{Claim, Position};
use ringway_member::clock::wall_generation;
use ringway_member::{Goodbye, Member, MemberOptions, Readiness};
use ringway_topology::{ClusterSettings, Epoch, Owner, Ownership, Partition, PartitionCount, StoreId};
use serde_json::Value;

/// The epoch and the owners of every partition, as a member sees them.
fn claims(client: &Client, admin: &str) -> BTreeMap<u64, (u64, Vec<String>)> {
    let view = client.get(&format!("{admin}/v1/partitions")).json();
    let rows = view["partitions"].as_array().unwrap().iter();
    let number = |row: &Value, name: &str| row[name].as_u64().unwrap();
    rows.map(|row| (number(row, "partition"), (number(row, "epoch"), names(&row["owners"])))).collect()
}

/// The owners of every partition, as a member sees them.
fn owners(client: &Client, admin: &str) -> BTreeMap<u64, Vec<String>> {
    claims(client, admin).into_iter().map(|(partition, (_, owners))| (partition, owners)).collect()
}

fn names(ids: &Value) -> Vec<String> {
    ids.as_array().unwrap().iter().map(|id| id.as_str().unwrap().to_owned()).collect()
}

/// Fails unless the plan lists exactly what changed: listed partitions have the planned owners, all others their old
/// owners. Another order of the replicas is no change.
fn assert_moved_as_planned(
    plan: &Value,
    before: &BTreeMap<u64, Vec<String>>,
    after: &BTreeMap<u64, Vec<String>>,
) {
    let owner_set = |owners: &[String]| (owners[0].clone(), owners.iter().cloned().collect::<BTreeSet<_>>());
    let rows = plan["moves"].as_array().unwrap().iter();
    let listed: BTreeMap<u64, (Vec<String>, Vec<String>)> = rows
        .map(|row| (row["partition"].as_u64().unwrap(), (names(&row["from"]), names(&row["to"]))))
        .collect();
    assert!(!listed.is_empty(), "this plan must move something: {plan}");
    assert_eq!(listed.len() as u64, plan["partitions_changed"].as_u64().unwrap());
    for (partition, owners) in after {
        let held = &before[partition];
        let planned = match listed.get(partition) {
            Some((from, to)) => {
                let owners = owner_set(held);
                assert_eq!(owner_set(from), owners, "partition {partition}: the plan has the old owners");
                assert_ne!(
                    owner_set(to),
                    owner_set(held),
                    "partition {partition}: a listed partition must move"
                );
                to
            }
            None => held,
        };
        assert_eq!(owner_set(owners), owner_set(planned), "partition {partition}");
    }
    // The plan's gains and losses of each node are the real ones.
    for node in plan["nodes"].as_array().unwrap() {
        let id = node["id"].as_str().unwrap().to_owned();
        let holds = |owners: &Vec<String>| owners.contains(&id);
        let gained =
            after.iter().filter(|(partition, owners)| holds(owners) && !holds(&before[partition])).count();
        let lost =
            after.iter().filter(|(partition, owners)| !holds(owners) && holds(&before[partition])).count();
        let expected = [&node["copies_gained"], &node["copies_lost"]].map(|count| count.as_u64().unwrap());
        assert_eq!(expected, [gained as u64, lost as u64], "{node}");
    }
}

/// Everything that a refused command must leave unchanged.
#[derive(Debug, PartialEq)]
struct ClusterState {
    claims: BTreeMap<u64, (u64, Vec<String>)>,
    /// Id, phase and weight.
    nodes: Vec<(String, String, u64)>,
    /// Number of partitions that are not yet at their desired owners.
    to_move: u64,
    paused: bool,
    /// Number of operator commands in the event log.
    orders: usize,
}

impl ClusterState {
    fn of(client: &Client, admin: &str) -> Self {
        let map = client.get(&format!("{admin}/v1/map")).json();
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let node = |node: &Value| (text(&node["id"]), text(&node["phase"]), node["weight"].as_u64().unwrap());
        Self {
            claims: claims(client, admin),
            nodes: map["nodes"].as_array().unwrap().iter().map(node).collect(),
            to_move: map["claims"]["to_move"].as_u64().unwrap(),
            paused: map["claims"]["paused"].as_bool().unwrap(),
            orders: client.get(&format!("{admin}/v1/events?after=0")).text().matches("\"ordered\"").count(),
        }
    }

    /// Fails if a refused command changed anything. A command that the cluster stored for later counts as a change,
    /// too.
    fn assert_unchanged(&self, client: &Client, admin: &str) {
        assert_eq!(*self, Self::of(client, admin));
    }
}

/// A cluster of `nodes` nodes with `count` stored keys, and a client.
fn with_keys(nodes: usize, count: usize) -> (Cluster, Client, Vec<String>) {
    let (cluster, client, keys) = (Cluster::claimed(nodes), Client::new(), keys(count));
    store_all(&client, &cluster.proxy.url, &keys);
    (cluster, client, keys)
}

#[test]
fn every_member_of_a_new_cluster_serves_requests_for_every_key() {
    let (cluster, client, keys) = with_keys(3, 300);
    for url in cluster.nodes.iter().map(|node| &node.url).chain([&cluster.proxy.url]) {
        assert_all_there(&client, url, &keys[..60]);
    }
    assert_eq!(client.put(&format!("{}/kv/by-node", cluster.nodes[1].url), b"x").status, 201);
    assert_eq!(client.get(&format!("{}/kv/by-node", cluster.proxy.url)).text(), "x");

    let load = ReadWriteLoad::start(&cluster.proxy.url);
    eventually("the proxy multiplexes concurrent requests", || {
        let metrics = client.get(&format!("{}/metrics", cluster.proxy.admin)).text();
        let count = metrics.lines().find_map(|line| line.strip_prefix("ringway_multiplexed_attempts_total "));
        (count.unwrap() != "0").then_some(())
    });
    load.stop_and_verify(&client, &cluster.proxy.url);

    let mut uuids = BTreeSet::new();
    for node in &cluster.nodes {
        let text = fs::read_to_string(node.data_dir.join("identity.json")).unwrap();
        let identity: Value = serde_json::from_str(&text).unwrap();
        uuids.insert(identity["cluster_uuid"].as_str().expect("it was formed").to_owned());
        let ready = fs::read_to_string(cluster.dir.path().join(format!("{}.ready", node.id))).unwrap();
        let ready: Value = serde_json::from_str(&ready).unwrap();
        assert!(ready["peer"].as_str().unwrap().starts_with("127.0.0.1:"), "{ready}");
    }
    assert_eq!(uuids.len(), 1, "all belong to one cluster");

    let status = run_json(&["status", "--json", "--admin", &cluster.proxy.admin]);
    assert_eq!((&status["ok"], &status["map"]["claims"]["to_move"]), (&true.into(), &0.into()), "{status}");
    // Every node holds a copy of every partition, and a live dump shows it.
    for node in &cluster.nodes {
        let text = run_ok(&["kv", "dump", "--admin", &node.admin]);
        for key in &keys {
            assert_eq!(text.matches(&format!("\"{key}\"")).count(), 1, "{key} on {}", node.id);
        }
    }
    let refused = run(&["kv", "dump", "--admin", &cluster.proxy.admin]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("stores nothing"));
}

#[test]
fn plan_predicts_the_partition_moves_of_a_node_join_and_a_weight_change() {
    let (mut cluster, client, keys) = with_keys(3, 200);
    let admin = cluster.proxy.admin.clone();

    // With 3 owners on 3 nodes a weight can move only primaries. With a fourth node it also moves copies.
    let before = owners(&client, &admin);
    let plan = run_json(&["plan", "--join", "n4:a:1", "--json", "--admin", &admin]);
    assert!(plan["bytes"].as_u64().unwrap() > 0 && plan["sizes_unknown"] == 0, "{plan}");
    cluster.join("n4");
    cluster.wait_until_settled("the newcomer has its share");
    assert_moved_as_planned(&plan, &before, &owners(&client, &admin));

    let before = owners(&client, &admin);
    let plan = run_json(&["plan", "--weight", "n1=2", "--json", "--admin", &admin]);
    assert!(plan["bytes"].as_u64().unwrap() > 0 && plan["sizes_unknown"] == 0, "{plan}");
    run_ok(&["commit", plan["digest"].as_str().unwrap(), "--wait", "--admin", &admin]);
    cluster.wait_until_settled("everything has moved");
    assert_moved_as_planned(&plan, &before, &owners(&client, &admin));
    assert_all_there(&client, &cluster.proxy.url, &keys);
}

#[test]
fn invalid_or_unsafe_drain_evict_and_plan_commands_are_refused_with_a_remedy() {
    let (mut cluster, client, keys) = with_keys(4, 100);
    let (url, admin) = (cluster.proxy.url.clone(), cluster.proxy.admin.clone());
    let at = ["--admin", admin.as_str()];
    let refused_here = |words: &[&str]| refused(&[words, &at[..]].concat());

    let initial = ClusterState::of(&client, &admin);
    let printed = refused_here(&["evict", "n1"]);
    assert!(printed.contains("n1 is alive") && printed.contains("ringway drain n1"), "{printed}");
    let printed = refused_here(&["drain", "n9"]);
    assert!(printed.contains("no node n9") && printed.contains("n1, n2, n3, n4"), "{printed}");
    let printed = refused_here(&["activate", "n1"]);
    assert!(printed.contains("neither leaving nor evicted"), "{printed}");
    let printed = refused_here(&["commit", "0123456789abcdef"]);
    assert!(printed.contains("no plan 0123456789abcdef") && printed.contains("ringway plan"), "{printed}");
    let printed = refused_here(&["plan", "--join", "n5:a:1", "--commit"]);
    assert!(printed.contains("start n5"), "{printed}");
    let printed = refused_here(&["plan", "--zone", "n1=b", "--commit"]);
    assert!(printed.contains("node.zone"), "{printed}");
    let printed = refused_here(&["plan", "--drain", "n1", "--drain", "n2", "--commit"]);
    assert!(printed.contains("2 live nodes") && printed.contains("join one node more first"), "{printed}");

    // Requests that a web page could send are refused. They have no body, because a late one would end the connection.
    for (method, path) in [("POST", "/v1/pause"), ("POST", "/v1/members/n1/drain")] {
        let answer = client.send(method, &format!("{admin}{path}"), &[("content-type", "text/plain")], b"");
        assert_eq!((answer.status, answer.reason().as_str()), (403, "not_an_operator"));
    }
    assert_eq!(client.get(&format!("{admin}/v1/pause")).status, 405);
    initial.assert_unchanged(&client, &admin);
    assert_all_there(&client, &url, &keys);

    // A plan is outdated as soon as the cluster has changed.
    let plan = run_json(&["plan", "--drain", "n4", "--json", "--admin", &admin]);
    let digest = plan["digest"].as_str().unwrap();
    run_ok(&["plan", "--weight", "n1=2", "--commit", "--wait", "--admin", &admin]);
    cluster.wait_until_settled("n1 has twice the share");
    let heavier = ClusterState::of(&client, &admin);
    let printed = refused_here(&["commit", digest]);
    assert!(printed.contains("outdated_plan") && printed.contains("preview it again"), "{printed}");
    heavier.assert_unchanged(&client, &admin);
    assert_all_there(&client, &url, &keys);
    let map = client.get(&format!("{admin}/v1/map")).json();
    assert_eq!(map["nodes"][0]["weight"], 2, "{map}");

    // While one of four nodes is dead, no other node can be drained. The dead node can be evicted.
    cluster.node("n3").process.kill();
    eventually("n3 counts as dead", || {
        let map = client.get(&format!("{admin}/v1/map")).json();
        (map["nodes"][2]["health"] == "dead").then_some(())
    });
    eventually("others lead the partitions of n3", || {
        owners(&client, &admin).values().all(|owners| owners[0] != "n3").then_some(())
    });
    let without = ClusterState::of(&client, &admin);
    let printed = refused_here(&["drain", "n1"]);
    assert!(printed.contains("too_few_nodes") && printed.contains("2 live nodes"), "{printed}");
    let printed = refused_here(&["drain", "n3"]);
    assert!(printed.contains("n3 is dead") && printed.contains("ringway evict n3"), "{printed}");
    without.assert_unchanged(&client, &admin);
    assert_all_there(&client, &url, &keys);
    run_ok(&["evict", "n3", "--wait", "--admin", &admin]);
    assert!(
        owners(&client, &admin)
            .values()
            .all(|owners| owners.len() == 3 && !owners.contains(&"n3".to_owned()))
    );
    let printed = refused_here(&["evict", "n3"]);
    assert!(printed.contains("ringway activate n3"), "{printed}");
}

#[test]
fn status_reports_a_node_weight_that_differs_from_the_configuration_file() {
    let mut cluster = Cluster::claimed(3);
    let admin = cluster.proxy.admin.clone();
    run_ok(&["plan", "--weight", "n3=4", "--commit", "--wait", "--admin", &admin]);
    cluster.node("n3").process.stop();
    let file = cluster.dir.path().join("n3.yaml");
    let text = fs::read_to_string(&file).unwrap();
    assert!(text.contains("weight: 1"), "{text}");
    fs::write(&file, text.replace("weight: 1", "weight: 2")).unwrap();
    cluster.restart("n3");
    eventually("status names both weights", || {
        let status = run(&["status", "--admin", &admin]);
        let printed = String::from_utf8_lossy(&status.stdout).into_owned();
        printed
            .contains("n3 has weight 4 by an admin command, which overrides the 2 in its file")
            .then_some(())
    });
}

#[test]
fn drain_command_names_the_dead_node_that_blocks_the_drain() {
    let mut cluster = Cluster::claimed(4);
    let admin = cluster.proxy.admin.clone();
    cluster.node("n3").process.kill();
    // Two nodes are left, which cannot take three copies.
    let args = ["drain", "n4", "--wait", "--admin", &admin];
    let mut drain = Process::start_without_ready_file(ringway(), cluster.dir.path(), "drain", &args);
    drain.wait_for_output("for n3");
    eventually("status and explain name the dead node and the next step", || {
        let is_named = |text: &str| text.contains("for n3: it is down; start it");
        let status = run(&["status", "--admin", &admin]);
        let mut keys = (0..64).map(|key| format!("k{key}"));
        let is_explained = keys.any(|key| is_named(&run_ok(&["explain", &key, "--admin", &admin])));
        (is_explained && is_named(&String::from_utf8_lossy(&status.stdout))).then_some(())
    });
}

#[test]
fn node_leaves_a_derived_cluster_by_drain_or_after_its_death_by_evict() {
    let (mut cluster, client) = (Cluster::start(3), Client::new());
    let (admin, url) = (cluster.proxy.admin.clone(), cluster.proxy.url.clone());
    let printed = refused(&["pause", "--admin", &admin]);
    assert!(printed.contains("derived_ownership"), "{printed}");
    let wait_for_owners = |expected: &[&str]| {
        eventually("the remaining owners", || {
            let left: BTreeSet<_> = owners(&client, &admin).into_values().flatten().collect();
            left.iter().eq(expected).then_some(())
        });
    };
    run_ok(&["drain", "n3", "--admin", &admin]);
    wait_for_owners(&["n1", "n2"]);
    cluster.node("n3").process.stop();
    cluster.node("n2").process.kill();
    eventually("the eviction", || run(&["evict", "n2", "--admin", &admin]).status.success().then_some(()));
    wait_for_owners(&["n1"]);
    let printed = refused(&["drain", "n1", "--admin", &admin]);
    assert!(printed.contains("too_few_nodes"), "the last node must stay: {printed}");
    eventually("all writes", || {
        (0..30).all(|key| client.put(&format!("{url}/kv/k{key}"), b"v").status < 300).then_some(())
    });
}

#[test]
fn default_dumps_of_a_derived_cluster_have_no_value_from_before_a_change_of_weights() {
    let (cluster, client) = (Cluster::start(2), Client::new());
    let store = |value: &[u8]| {
        let put = |key| client.put(&format!("{}/kv/k{key}", cluster.proxy.url), value).status < 300;
        eventually("all writes", || (0..60).all(put).then_some(()));
    };
    store(b"old");
    let before = owners(&client, &cluster.proxy.admin);
    run_ok(&["plan", "--weight", "n1=3", "--commit", "--admin", &cluster.proxy.admin]);
    for admin in cluster.nodes.iter().map(|node| &node.admin).chain([&cluster.proxy.admin]) {
        eventually("the new map", || (owners(&client, admin) != before).then_some(()));
    }
    store(b"new");
    let counts = |option: &[&str]| {
        let dump = |admin: &str| run_ok(&[&["kv", "dump", "--admin", admin], option].concat());
        let text: String = cluster.nodes.iter().map(|node| dump(&node.admin)).collect();
        ["\"old\"", "\"new\""].map(|value| text.matches(value).count())
    };
    assert!(counts(&["--all"])[0] > 0);
    assert_eq!(counts(&[]), [0, 60]);
    assert_eq!(counts(&["--owned"]), [0, 60]);
}

#[test]
fn no_partition_moves_to_a_new_node_while_moves_are_paused() {
    let mut cluster = Cluster::claimed(3);
    let client = Client::new();
    let admin = cluster.proxy.admin.clone();
    run_ok(&["pause", "--admin", &admin]);
    let before = owners(&client, &admin);
    cluster.join("n4");
    eventually("status reports moves that wait", || {
        let status = run(&["status", "--json", "--admin", &admin]);
        let status: Value = serde_json::from_slice(&status.stdout).unwrap();
        let waits = status["map"]["claims"]["to_move"].as_u64().unwrap() > 0;
        (waits && status["problems"].to_string().contains("moves are paused by")).then_some(())
    });
    assert_eq!(owners(&client, &admin), before);
    run_ok(&["resume", "--admin", &admin]);
    cluster.wait_until_settled("the newcomer has its share");
    assert!(owners(&client, &admin).values().any(|owners| owners[0] == "n4"));
}

#[test]
fn force_command_restores_service_of_partitions_that_lost_their_quorum() {
    let (mut cluster, client, keys) = with_keys(3, 200);
    let survivor = cluster.node("n1").admin.clone();
    let at = ["force", "--admin", survivor.as_str()];
    let printed = refused(&[&at[..], &["--all-stuck", "--accept-data-loss"]].concat());
    assert!(printed.contains("every partition that n1 owns is served"), "{printed}");

    // Two of three disks are lost. The nodes restart under their old ids with empty disks.
    for id in ["n2", "n3"] {
        cluster.node(id).process.kill();
        fs::remove_dir_all(&cluster.node(id).data_dir).unwrap();
    }
    let printed = refused(&[&at[..], &["--partition", "7"]].concat());
    assert!(printed.contains("every write that only the lost owners had is gone"), "{printed}");
    let printed = refused(&[&at[..], &["--partition", "7", "--accept-data-loss"]].concat());
    assert!(printed.contains("not_stuck") || printed.contains("too_soon"), "{printed}");
    for id in ["n2", "n3"] {
        cluster.restart(id);
    }
    let printed =
        refused(&["force", "--partition", "7", "--accept-data-loss", "--admin", &cluster.proxy.admin]);
    assert!(printed.contains("no storage node"), "{printed}");
    let newcomer = cluster.node("n2").admin.clone();
    let printed = refused(&["force", "--partition", "7", "--accept-data-loss", "--admin", &newcomer]);
    assert!(printed.contains("not_an_owner") && printed.contains("n1 (alive)"), "{printed}");

    // The partitions stay unserved until an operator accepts the loss of data.
    let path = format!("{survivor}/v1/partitions/7/force");
    let header = [("content-type", "application/json")];
    let send_force = || client.send("POST", &path, &header, b"{\"accept_data_loss\": true}");
    let (first, _) =
        eventually("four leases are over", || Some(send_force()).filter(|answer| answer.status == 200));
    let view = first.json();
    assert_eq!(view["forced"][0]["owners"], serde_json::json!(["n1"]), "{view}");
    assert!(view["forced"][0]["epoch"].as_u64().unwrap() > 1_000, "{view}");
    let unasked = client.send("POST", &path, &header, b"{}");
    assert_eq!((unasked.status, unasked.reason().as_str()), (409, "data_loss_not_accepted"));
    let metrics = || client.get(&format!("{survivor}/metrics")).text();
    eventually("everything is forced", || {
        run(&[&at[..], &["--all-stuck", "--accept-data-loss", "--json"]].concat());
        metrics().contains("ringway_claims_forced_total 128").then_some(())
    });
    assert_all_there(&client, &cluster.proxy.url, &keys);
    let load = ReadWriteLoad::start(&cluster.proxy.url);
    load.wait_for_progress();
    cluster.wait_until_settled("three owners each again");
    load.wait_for_progress();
    load.stop_and_verify(&client, &cluster.proxy.url);
    let after = owners(&client, &cluster.proxy.admin);
    assert!(after.values().all(|owners| owners.len() == 3), "{after:?}");
    assert_all_there(&client, &cluster.proxy.url, &keys);

    let events = client.get(&format!("{survivor}/v1/events?after=0")).json();
    let has_event = |kind: &str| {
        let events = events["events"].as_array().unwrap();
        events.iter().any(|event| event["kind"] == kind)
    };
    assert!(has_event("force_ordered") && has_event("forced"), "{events}");
    assert!(metrics().contains("ringway_claims_forced_total 128"), "no claim is forced twice");
    let log = cluster.node("n1").process.log_with("an operator forced this claim");
    assert!(log.contains("ERROR"), "{log}");
}

fn copy_directory(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}

#[test]
fn node_refuses_to_start_from_an_older_copy_of_its_data_directory() {
    let mut cluster = Cluster::claimed(3);
    let client = Client::new();
    let keys = keys(200);
    store_all(&client, &cluster.proxy.url, &keys[..100]);
    cluster.node("n2").process.stop();
    let newest = cluster.node("n2").data_dir.clone();
    let copy = newest.with_file_name("n2.copy");
    copy_directory(&newest, &copy);

    // The node continues, and acknowledges writes that the copy lacks.
    cluster.restart("n2");
    cluster.wait_until_settled("n2 has caught up");
    store_all(&client, &cluster.proxy.url, &keys[100..]);
    cluster.node("n2").process.stop();

    // A start from the copy is refused with the reason and the remedy, and the cluster keeps all data.
    let aside = newest.with_file_name("n2.newest");
    fs::rename(&newest, &aside).unwrap();
    fs::rename(&copy, &newest).unwrap();
    let file = cluster.dir.path().join("n2.yaml");
    let ready = cluster.dir.path().join("copy.ready");
    let output = run(&["kv", file.to_str().unwrap(), "--ready-file", ready.to_str().unwrap()]);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success(), "{error}");
    for part in ["older copy of its store", "node n2", "Put the newest copy back", "as a new store"] {
        assert!(error.contains(part), "{part}: {error}");
    }
    assert!(!ready.exists(), "it was never ready");
    assert_all_there(&client, &cluster.proxy.url, &keys);

    // The node starts again from the newest directory. It also starts without a directory, as a new store.
    fs::remove_dir_all(&newest).unwrap();
    fs::rename(&aside, &newest).unwrap();
    cluster.restart("n2");
    cluster.wait_until_settled("the newest copy is back");
    assert_all_there(&client, &cluster.proxy.url, &keys);
    cluster.node("n2").process.stop();
    fs::remove_dir_all(&newest).unwrap();
    cluster.restart("n2");
    cluster.wait_until_settled("n2 has all copies as a new store");
    assert_all_there(&client, &cluster.proxy.url, &keys);
}

#[test]
fn readmitted_node_whose_disk_was_set_back_hides_no_acknowledged_write() {
    let mut cluster = Cluster::claimed(3);
    let (client, keys) = (Client::new(), keys(20));
    cluster.node("n2").process.stop();
    let dir = cluster.node("n2").data_dir.clone();
    let snapshot = dir.with_file_name("n2.snapshot");
    copy_directory(&dir, &snapshot);
    cluster.restart("n2");
    cluster.wait_until_settled("n2 is back");
    cluster.node("n3").process.stop();
    store_all(&client, &cluster.proxy.url, &keys);
    cluster.node("n1").process.kill();
    cluster.node("n2").process.kill();

    // The snapshot of a running machine has all starts. Only n1 has the writes then.
    fs::copy(dir.join("identity.json"), snapshot.join("identity.json")).unwrap();
    fs::remove_dir_all(&dir).unwrap();
    fs::rename(&snapshot, &dir).unwrap();
    assert!(run(&["kv", "readmit", "--dir", dir.to_str().unwrap()]).status.success());
    cluster.restart("n2");
    cluster.restart("n3");
    let response = client.get(&format!("{}/kv/{}", cluster.proxy.url, encode(&keys[0])));
    assert!(response.status >= 500, "n2 and n3 must elect no primary, got {}", response.status);

    cluster.restart("n1");
    cluster.wait_until_settled("every owner is back");
    assert_all_there(&client, &cluster.proxy.url, &keys);
}

#[test]
fn node_refuses_to_join_a_second_cluster_or_to_change_its_bootstrap_list() {
    let mut cluster = Cluster::start_in(Mode::Claimed(1), 1);
    cluster.wait_until_settled("the cluster has formed");
    cluster.nodes[0].process.stop();
    cluster.proxy.process.stop();
    let dir = cluster.dir.path();
    let text = fs::read_to_string(dir.join("n1.yaml")).unwrap();

    // n1 tries to join another cluster of the same name. The node refuses to start, and its error names both clusters.
    let mut other = Cluster::start_in(Mode::Claimed(1), 2);
    other.wait_until_settled("the cluster has formed");
    // The other cluster's own n1 must be dead. Otherwise the check for duplicate ids would refuse first.
    other.nodes[0].process.kill();
    let theirs = fs::read_to_string(other.dir.path().join("n2.yaml")).unwrap();
    let seed = theirs.split("gossip: \"").nth(1).unwrap().split('"').next().unwrap();
    let ours = text.split("gossip: \"").nth(1).unwrap().split('"').next().unwrap();
    let stray = dir.join("stray.yaml");
    let strayed = text.replace(&format!("seeds: [\"{ours}\"]"), &format!("seeds: [\"{seed}\"]"));
    assert_ne!(strayed, text);
    fs::write(&stray, &strayed).unwrap();
    let output = run(&["kv", stray.to_str().unwrap()]);
    let error = String::from_utf8_lossy(&output.stderr);
    let uuid = |dir: &std::path::Path| -> String {
        let text = fs::read_to_string(dir.join("data/n1/identity.json")).unwrap();
        let identity: Value = serde_json::from_str(&text).unwrap();
        identity["cluster_uuid"].as_str().unwrap().to_owned()
    };
    assert!(!output.status.success(), "{error}");
    let both = [uuid(dir), uuid(other.dir.path())];
    assert!(both.iter().all(|uuid| error.contains(uuid.as_str())), "both clusters are named: {error}");

    // A store is bound to its bootstrap list before the cluster forms. A start with another list is refused, and the
    // error names both lists.
    let fresh = dir.join("data/n7");
    let bound = text
        .replace("id: n1", "id: n7")
        .replace("bootstrap: [n1]", "bootstrap: [n7, n8]")
        .replace("/data/n1", "/data/n7");
    let file = dir.join("n7.yaml");
    fs::write(&file, &bound).unwrap();
    let mut waiting = crate::support::Process::start(dir, "n7", &["kv", file.to_str().unwrap()]);
    eventually("a binding", || fresh.join("binding").exists().then_some(()));
    waiting.kill();
    fs::write(&file, bound.replace("[n7, n8]", "[n7, n9]")).unwrap();
    let output = run(&["kv", file.to_str().unwrap()]);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains("n7, n8") && error.contains("n7, n9"), "{error}");
}

/// Joins the cluster as an additional router, and spreads an invented claim by gossip.
async fn spread_to(gossip: &str, claim: Claim) -> Member {
    let partitions = PartitionCount::new(crate::support::CLAIMED_PARTITIONS).unwrap();
    let settings = ClusterSettings::new("test".parse().unwrap(), partitions);
    let settings = ClusterSettings { replicas: 3, ownership: Ownership::Claimed, ..settings };
    let mut options = MemberOptions::router(settings, "stranger".parse().unwrap(), wall_generation());
    options.seeds = vec![gossip.to_owned()];
    let member = Member::start(options).await.unwrap();
    member.readiness().wait_for(Readiness::is_ready).await.unwrap();
    member.handle().announce(Arc::new(claim));
    member
}

#[test]
fn ownership_claim_with_an_unknown_primary_is_reported_and_not_applied() {
    let (mut cluster, client, keys) = with_keys(3, 200);
    let (url, admin) = (cluster.proxy.url.clone(), cluster.proxy.admin.clone());
    let metrics = || client.get(&format!("{admin}/metrics")).text();
    assert!(metrics().contains("\nringway_partitions_held_back 0\n"), "{}", metrics());

    // A plausible claim: its end position covers every write of the owners. Its primary is a node that no member knows.
    let explained = run_json(&["explain", &keys[0], "--json", "--admin", &admin]);
    let partition = explained["partition"].as_u64().unwrap();
    let owned: Vec<(String, u128)> = explained["owners"]
        .as_array()
        .unwrap()
        .iter()
        .map(|owner| (owner["id"].as_str().unwrap(), owner["store"].as_str().unwrap()))
        .map(|(id, store)| (id.to_owned(), u128::from_str_radix(store, 16).unwrap()))
        .collect();
    let primary = cluster.node(&owned[0].0).admin.clone();
    let (last, _) = eventually("everything is committed", || {
        let row = client.get(&format!("{primary}/v1/partitions?from={partition}&limit=1")).json();
        let log = row["partitions"][0]["log"].clone();
        (log["last"] == log["commit"]).then(|| log["last"].clone())
    });
    let end = Position { epoch: Epoch(last[0].as_u64().unwrap()), seq: last[1].as_u64().unwrap() };
    let owner = |(id, store): &(String, u128)| Owner { node: id.parse().unwrap(), store: StoreId(*store) };
    let owners = [owner(&("n9".to_owned(), 9)), owner(&owned[0]), owner(&owned[1])].into();
    let claim = Claim { partition: Partition(partition as u32), epoch: Epoch(2), owners, end };

    // The nodes stay stopped until the proxy has shown the claim: running nodes would decide the next claim within
    // seconds.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let gossip = cluster.proxy.process.ready()["gossip"].as_str().unwrap().to_owned();
    cluster.nodes.iter().for_each(|node| node.process.signal("STOP"));
    let stranger = runtime.block_on(spread_to(&gossip, claim));
    eventually("the metric is 1", || metrics().contains("\nringway_partitions_held_back 1\n").then_some(()));
    let output = run(&["status", "--json", "--admin", &admin]);
    let status: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!((output.status.code(), &status["ok"]), (Some(3), &false.into()), "{status}");
    let held = &status["map"]["claims"]["held_back_first"][0];
    assert_eq!((&held["partition"], &held["primary"]), (&partition.into(), &"n9".into()), "{status}");
    let line = format!("{partition} (epoch 2 by n9; the map shows epoch 1)");
    let problems = status["problems"].as_array().unwrap();
    assert!(problems.iter().any(|problem| problem.as_str().unwrap().contains(&line)), "{problems:?}");
    let shown = &claims(&client, &admin)[&partition];
    assert_eq!((shown.0, &shown.1[0]), (1, &owned[0].0), "the map keeps the claim before it");
    let log = cluster.proxy.process.log_with("a claim names a primary that is not known here");
    assert_eq!(log.matches("a claim names a primary that is not known here").count(), 1, "{log}");

    // The live owners decide a new claim without n9, and no data is lost.
    cluster.nodes.iter().for_each(|node| node.process.signal("CONT"));
    let read = || client.get(&format!("{url}/kv/{}", encode(&keys[0])));
    eventually("a key can be read", || (read().text() == format!("value of {}", keys[0])).then_some(()));
    cluster.wait_until_settled("a known node leads the partition");
    assert!(metrics().contains("\nringway_partitions_held_back 0\n"), "{}", metrics());
    let shown = &claims(&client, &admin)[&partition];
    assert!(shown.0 > 2 && !shown.1.contains(&"n9".to_owned()), "{shown:?}");
    assert_all_there(&client, &url, &keys);
    runtime.block_on(stranger.shutdown(Goodbye::Leave));
}
