//! The metrics, alerts and panels that tell how a rebalance goes.

use std::time::Duration;

use crate::support::alerts::{Targets, assert_firing};
use crate::support::dashboard::Dashboard;
use crate::support::plain::{Server, in_front_of};
use crate::support::{Client, Cluster, eventually, run_ok, wait_for};

/// The sum of the series whose lines begin so, and contain this label.
fn sum(admin: &str, start: &str, label: &str) -> f64 {
    let metrics = Client::new().get(&format!("{admin}/metrics")).text();
    let lines =
        Vec::from_iter(metrics.lines().filter(|line| line.starts_with(start) && line.contains(label)));
    assert!(!lines.is_empty(), "no {start} with {label} in\n{metrics}");
    lines
        .iter()
        .map(|line| line.rsplit(' ').next().and_then(|it| it.parse::<f64>().ok()).expect("a number"))
        .sum()
}

fn partitions_left(admin: &str) -> f64 {
    sum(admin, "ringway_move_remaining_partitions", "")
}

#[test]
#[ignore = "needs Prometheus"]
fn drain_of_a_storage_node_fills_the_row_rebalance_and_ends_at_zero() {
    let cluster = Cluster::claimed(4);
    let admin = &*cluster.proxy.admin;
    let admins = [admin, &cluster.nodes[0].admin];
    let dashboard = Dashboard::start(&admins);
    let window = dashboard.window_around(&admins, || {
        assert_eq!(Client::new().put(&format!("{}/kv/a", cluster.proxy.url), b"x").status, 201);
        run_ok(&["pause", "--admin", admin]);
        run_ok(&["drain", "n4", "--admin", admin]);
        eventually("partitions are left", || (partitions_left(admin) > 0.0).then_some(()));
        run_ok(&["resume", "--admin", admin]);
        run_ok(&["status", "--wait", "--admin", admin]);
        assert_eq!(partitions_left(admin), 0.0, "`status --wait` has returned");
        let map = Client::new().get(&format!("{admin}/v1/map")).json();
        let owns = |node: &serde_json::Value| node["id"] == "n4" && node["owned"] != 0;
        assert!(!map["nodes"].as_array().unwrap().iter().any(owns), "{map}");
    });
    for title in
        ["Partitions left to move", "Different maps", "Bytes left to copy", "Copied bytes per second"]
    {
        assert!(!dashboard.totals(title, ".*", window).is_empty(), "{title} is empty");
    }
}

#[test]
#[ignore = "needs Prometheus"]
fn proxies_with_different_placements_raise_an_alert() {
    let servers = ["web-1", "web-2"].map(Server::start);
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let start = |at: usize, more| in_front_of(dirs[at].path(), &servers.each_ref(), more);
    let proxies = [start(0, ""), start(1, ""), start(2, "cluster: { placement: nginx }\n")];
    for proxy in &proxies {
        run_ok(&["status", "--wait", "--admin", &proxy.admin]);
    }
    let pause = || wait_for(Duration::from_secs(1));
    Targets(&[("a", &proxies[0].admin), ("b", &proxies[1].admin)]).assert_alerts(&[], pause);
    Targets(&[("a", &proxies[0].admin), ("c", &proxies[2].admin)])
        .assert_alerts(&["RingwayMapsDiffer"], pause);
}

#[test]
fn requests_at_a_stand_in_count_as_diverted() {
    let server = Server::start("web-1");
    let dir = tempfile::tempdir().unwrap();
    // Nothing listens at port 1.
    let proxy = in_front_of(dir.path(), &[&server], "    web-2: '127.0.0.1:1'\n  failover: true\n");
    let client = Client::new();
    let mut of_dead_owner = 0;
    for user in 0..40 {
        assert_eq!(client.get(&format!("{}/users/u{user}/cart", proxy.url)).status, 200);
        let explanation = client.get(&format!("{}/v1/explain?key=u{user}", proxy.admin)).json();
        of_dead_owner += u32::from(explanation["owners"][0]["id"] == "web-2");
    }
    assert!((1..40).contains(&of_dead_owner));
    assert_eq!(sum(&proxy.admin, "ringway_requests_diverted_total", "failover"), f64::from(of_dead_owner));
}

#[test]
#[ignore = "needs Prometheus"]
fn move_raises_an_alert_only_without_progress() {
    let series = |name: &str, values: &str| serde_json::json!({ "series": format!("ringway_{name}{{cluster=\"test\"}}"), "values": values });
    let stuck = series("move_remaining_partitions", "9x99");
    assert_firing(std::slice::from_ref(&stuck), &["RingwayMoveStandsStill"]);
    assert_firing(&[series("move_remaining_partitions", "900-1x99")], &[]);
    let flicker = series("move_remaining_values", &"5 5 4 ".repeat(33));
    assert_firing(&[stuck.clone(), flicker], &["RingwayMoveStandsStill"]);
    assert_firing(&[stuck.clone(), series("move_remaining_values", "900-1x99")], &[]);
    assert_firing(&[stuck, series("handoff_bytes_total", "0+1000x99")], &[]);
}
