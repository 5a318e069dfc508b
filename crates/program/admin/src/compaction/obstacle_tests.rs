//! The obstacles to a compaction, in generated clusters.

use ringway_base::Rng;

use super::*;
use crate::api::{DiskView, NodeHealth, ServiceView, WaitingView};
use crate::diagnosis::tests::{map, node};

const NODES: [&str; 4] = ["n1", "n2", "n3", "n4"];

/// A cluster at rest, in which `n1` has handed its partitions over.
fn quiet_cluster() -> (MapView, NodeReports) {
    let map = MapView { nodes: NODES.map(node).into(), ..map() };
    let by_node = NODES.map(|id| (id.to_owned(), HereView::default())).into();
    let mut reports = NodeReports { by_node, ..NodeReports::default() };
    report(&mut reports, "n2").waiting.push(waiting("compacting", Some("n1")));
    report(&mut reports, "n3").waiting.push(waiting("paused", None));
    (map, reports)
}

fn report<'r>(reports: &'r mut NodeReports, id: &str) -> &'r mut HereView {
    reports.by_node.entry(id.to_owned()).or_default()
}

fn waiting(why: &str, node: Option<&str>) -> WaitingView {
    WaitingView { why: why.to_owned(), node: node.map(str::to_owned), detail: None, partitions: 1 }
}

/// Adds a fault after which requests would wait for `n1`, and returns its name.
fn add_fault(rng: &mut Rng, map: &mut MapView, reports: &mut NodeReports) -> &'static str {
    let other = 1 + rng.below(3) as usize;
    let id = NODES[other];
    match rng.below(11) {
        0 => {
            map.cluster.replicas = 1 + rng.below(2) as u8;
            "too few replicas"
        }
        1 => {
            map.claims = None;
            "derived ownership"
        }
        2 => {
            map.service = Some(ServiceView { short_of_copies: 1, ..ServiceView::default() });
            "a missing copy"
        }
        3 => {
            map.nodes[other].health =
                [NodeHealth::Suspect, NodeHealth::Dead, NodeHealth::Left][rng.below(3) as usize];
            "a node is down"
        }
        4 => {
            map.nodes[other].impaired =
                Some([Impairment::DiskFull, Impairment::StoreFails][rng.below(2) as usize]);
            "a disk takes no entries"
        }
        5 => {
            reports.by_node.remove(id);
            "a report is missing"
        }
        6 => {
            report(reports, "n1").behind.insert(id.to_owned(), 1);
            "another owner lags"
        }
        7 => {
            report(reports, id).moving = 1;
            "a partition moves"
        }
        8 => {
            let why = ["new_primary", "queued", "failed"][rng.below(3) as usize];
            report(reports, id).waiting.push(waiting(why, None));
            "a primary may give its partition back"
        }
        9 => {
            report(reports, "n1").roles.insert(PartitionRole::Primary, 1);
            "n1 is a primary"
        }
        _ => {
            report(reports, "n1").roles.insert(PartitionRole::TakingOffice, 1);
            "n1 is elected"
        }
    }
}

#[test]
fn store_is_not_occupied_while_requests_depend_on_it() {
    for seed in 0..500 {
        let mut rng = Rng::new(seed);
        let (mut map, mut reports) = quiet_cluster();
        assert_eq!(find_obstacle(Step::Compact, "n1", &map, &reports), None);
        let faults: Vec<_> =
            (0..=rng.below(2)).map(|_| add_fault(&mut rng, &mut map, &mut reports)).collect();
        assert!(find_obstacle(Step::Compact, "n1", &map, &reports).is_some(), "seed {seed}: {faults:?}");
    }
}

#[test]
fn claim_of_another_node_stops_only_a_node_that_lacks_the_turn() {
    let (map, mut reports) = quiet_cluster();
    for id in ["n1", "n3"] {
        report(&mut reports, id).disk = Some(DiskView { compacting: true, ..DiskView::default() });
    }
    let obstacle = |step, me| find_obstacle(step, me, &map, &reports);
    assert_eq!(obstacle(Step::HandOver, "n1"), Some(Obstacle::Compacting("n3".to_owned())));
    assert_eq!(obstacle(Step::HandOver, "n3"), Some(Obstacle::Compacting("n1".to_owned())));
    assert_eq!(obstacle(Step::Compact, "n1"), None);
}

#[test]
fn node_with_a_full_disk_may_compact_although_it_lags() {
    let (mut map, mut reports) = quiet_cluster();
    map.nodes[0].impaired = Some(Impairment::DiskFull);
    report(&mut reports, "n2").behind.insert("n1".to_owned(), 9);
    let obstacles =
        [Step::HandOver, Step::Compact, Step::End].map(|step| find_obstacle(step, "n1", &map, &reports));
    assert_eq!(obstacles, [None, None, Some(Obstacle::Lagging("n1".to_owned()))]);
}

#[test]
fn claim_of_another_node_comes_before_the_obstacles_that_a_forced_compaction_ignores() {
    for seed in 0..200 {
        let (mut map, mut reports) = quiet_cluster();
        let fault = add_fault(&mut Rng::new(seed), &mut map, &mut reports);
        report(&mut reports, "n3").disk = Some(DiskView { compacting: true, ..DiskView::default() });
        let waits =
            find_obstacle(Step::HandOver, "n1", &map, &reports) == Some(Obstacle::Compacting("n3".into()));
        assert_eq!(waits, map.claims.is_some() && map.cluster.replicas > 1, "seed {seed}: {fault}");
    }
}
