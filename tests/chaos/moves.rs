//! Planned changes under load: join, drain, weight, a full rolling restart.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;

use super::shop::{ChaosCluster, SETTLING_MAX, Scale, rest_after_listing};
use super::traffic::{AuditedLoad, UNTIL_STOPPED};
use crate::support::{eventually, timed};

/// A cluster that goes through every kind of planned change under load, once in each run.
struct PlannedChanges {
    cluster: ChaosCluster,
    scale: Scale,
    /// The 99th percentile latency of each run in milliseconds, by the change under way.
    p99s: BTreeMap<&'static str, Vec<f64>>,
}

impl PlannedChanges {
    fn start(scale: Scale) -> Self {
        let cluster = ChaosCluster::start();
        AuditedLoad::start(&cluster, "fill", scale, 1).outcome().is_flawless("fill");
        Self { cluster, scale, p99s: BTreeMap::new() }
    }

    /// Changes the cluster under load. The load runs until the change is complete, and for `seconds` at least. Fails if
    /// a request failed, a write was lost, or a read was stale.
    fn run_change(&mut self, what: &'static str, seconds: u32, change: impl FnOnce(&mut ChaosCluster)) {
        let mut load = AuditedLoad::again(&self.cluster, "traffic", self.scale, UNTIL_STOPPED);
        load.wait_until_sending();
        let ((), took) = timed(|| {
            change(&mut self.cluster);
            self.cluster.wait_until_whole(what);
        });
        load.run_for(Duration::from_secs(u64::from(seconds)).saturating_sub(took));
        let outcome = load.stop();
        outcome.is_flawless(&format!("{what}, whole after {} s", took.as_secs()));
        self.p99s.entry(what).or_default().push(outcome.p99());
    }

    /// The median over all runs of a change.
    fn median(&self, what: &str) -> f64 {
        let mut p99s = self.p99s[what].clone();
        p99s.sort_by(f64::total_cmp);
        p99s[p99s.len() / 2]
    }
}

const QUIET: &str = "nothing";

/// A node joins and is drained again, a weight changes, and all nodes restart in turn. No request fails, no write is
/// lost and no read is stale. The limit on the 99th percentile latency, as the median of the runs, is five times that
/// of a quiet cluster, and at least 50 ms.
///
/// The latencies are printed. They are checked at full scale only, because otherwise other tests keep the machine busy.
#[test]
#[ignore = "needs minutes: cargo xtask long chaos"]
fn planned_cluster_changes_cause_no_failed_request_and_no_lost_write() {
    let scale = Scale::chosen();
    let mut changes = PlannedChanges::start(scale);
    for run in 1..=scale.runs {
        let new_node = format!("n{}", 5 + run);
        changes.run_change(QUIET, scale.seconds, |_| {});
        changes.run_change("join", scale.seconds, |cluster| join(cluster, &new_node));
        changes.run_change("drain", scale.seconds, |cluster| drain(cluster, &new_node));
        changes.run_change("weight", scale.seconds, |cluster| reweight(cluster, 2));
        reweight(&mut changes.cluster, 1);
        changes.run_change("rolling restart", scale.seconds, restart_all);
    }
    let quiet = changes.median(QUIET);
    let medians: Vec<_> = changes.p99s.keys().map(|what| (*what, changes.median(what))).collect();
    eprintln!("median p99 by what happened: {medians:?}");
    for (what, p99) in medians {
        let bound = (5.0 * quiet).max(50.0);
        assert!(
            !Scale::is_full() || p99 <= bound,
            "{what}: p99 {p99} ms, and {quiet} ms when nothing happened"
        );
    }
}

fn join(cluster: &mut ChaosCluster, id: &str) {
    cluster.join(id);
    eventually("the newcomer has its share", || {
        rest_after_listing();
        let led = cluster.partitions(&cluster.node(id).admin);
        led.iter().any(|row| row["role"] == "primary").then_some(())
    });
    cluster.wait_until_whole("joined");
}

fn drain(cluster: &mut ChaosCluster, id: &str) {
    cluster.operate(&["drain", id]);
    wait_until_drained(cluster, id);
}

/// Waits until a drained node has ended.
fn wait_until_drained(cluster: &mut ChaosCluster, id: &str) {
    let drained = cluster.node_mut(id).process.wait_for(SETTLING_MAX);
    assert!(drained.success(), "a drained node says goodbye and ends: {drained}");
    cluster.nodes.retain(|node| node.id != id);
}

fn reweight(cluster: &mut ChaosCluster, weight: u32) {
    cluster.operate(&["plan", "--weight", &format!("n1={weight}"), "--commit"]);
    cluster.wait_until_whole("reweighted");
}

fn restart_all(cluster: &mut ChaosCluster) {
    let ids: Vec<String> = cluster.nodes.iter().map(|node| node.id.clone()).collect();
    for id in ids {
        cluster.stop(&id);
        cluster.start_again(&id);
        cluster.wait_until_whole("the restarted node has caught up");
    }
}

/// A plan predicts exactly how many partitions move, and within a tenth how many bytes are copied.
#[test]
fn drain_plan_predicts_the_number_of_moved_partitions_and_bytes() {
    let scale = Scale::chosen();
    let mut cluster = ChaosCluster::start();
    AuditedLoad::start(&cluster, "fill", scale, 1).outcome().is_flawless("fill");
    let (owners, copied) = (owners(&cluster), copied(&cluster));

    let plan = cluster.operate_json(&["plan", "--drain", "n2"]);
    assert_eq!(plan["sizes_unknown"], 0, "{plan}");
    cluster.operate(&["commit", plan["digest"].as_str().expect("a digest")]);
    wait_until_drained(&mut cluster, "n2");
    cluster.wait_until_whole("drained");

    let now = self::owners(&cluster);
    let moved = now.iter().filter(|(partition, set)| owners[partition] != **set).count();
    let moved_bytes = self::copied(&cluster) - copied;
    eprintln!(
        "planned {} partitions, {} bytes; moved {moved}, {moved_bytes}",
        plan["partitions_changed"], plan["bytes"]
    );
    assert_eq!(plan["partitions_changed"].as_u64(), Some(moved as u64), "{plan}");
    let planned = plan["bytes"].as_f64().expect("bytes");
    assert!((moved_bytes - planned).abs() <= 0.1 * planned, "planned {planned} bytes, moved {moved_bytes}");
}

/// The primary of every partition, and all its owners.
fn owners(cluster: &ChaosCluster) -> BTreeMap<u64, (String, Vec<String>)> {
    let row = |row: &Value| {
        let ids = row["owners"].as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned);
        let mut ids: Vec<String> = ids.collect();
        let primary = ids.first().cloned().unwrap_or_default();
        ids.sort();
        (row["partition"].as_u64().expect("a partition"), (primary, ids))
    };
    cluster.partitions(&cluster.proxy.admin).iter().map(row).collect()
}

/// Bytes that all nodes but n2 have received as copies of partitions.
fn copied(cluster: &ChaosCluster) -> f64 {
    let stay = cluster.nodes.iter().filter(|node| node.id != "n2");
    stay.map(|node| cluster.metric(&node.admin, "ringway_handoff_bytes_total")).sum()
}
