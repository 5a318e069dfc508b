//! The rules about clusters, through [`diagnose`].

use ringway_control::Impairment;

use super::*;
use crate::api::{
    ClaimsView, ClusterSettingsView, DiskView, HeldBackView, HereView, NodeHealth, NodePhase, NodeView,
    ServiceView,
};

fn problems(members: &MembersView, map: &MapView) -> Vec<Finding> {
    let findings = diagnose(Facts { members, map, own: None, nodes: None }).findings;
    findings.into_iter().filter(|finding| !finding.is_warning()).collect()
}

fn of_reports(reports: &NodeReports, unserved: &[u32], map: &MapView) -> Vec<Finding> {
    let nodes = Some(NodeFacts { reports, fetched_by: "this machine", unserved, lagging: None });
    diagnose(Facts { members: &members(), map, own: None, nodes }).findings
}

fn unserved(partitions: &[u32], map: &MapView) -> Option<Finding> {
    of_reports(&NodeReports::default(), partitions, map).into_iter().find(|it| it.code == Code::NoPrimary)
}

pub(crate) fn map() -> MapView {
    MapView {
        cluster: ClusterSettingsView {
            name: "shop".into(),
            partitions: 4,
            replicas: 3,
            hash_seed: 0,
            epsilon_ppm: 0,
            placement: "balanced".into(),
            ownership: crate::api::OwnershipMode::Claimed,
        },
        digest: "d".into(),
        nodes: Vec::new(),
        unowned: 0,
        service: None,
        claims: Some(ClaimsView {
            formed: None,
            to_move: 0,
            awaited: Vec::new(),
            paused: false,
            paused_by: None,
            replaced: Vec::new(),
            held_back: 0,
            held_back_first: Vec::new(),
            here: None,
        }),
    }
}

pub(crate) fn node(id: &str) -> NodeView {
    let json = serde_json::json!({
        "id": id, "zone": "a", "weight": 1, "store": "old", "data": "", "phase": "active",
        "health": "alive", "primaries": 1, "owned": 4,
    });
    serde_json::from_value(json).unwrap()
}

pub(super) fn members() -> MembersView {
    let (asked, digest) = ("n1".into(), "d".into());
    MembersView {
        asked,
        ready: true,
        reason: None,
        digest,
        members: Vec::new(),
        health_ignored: false,
        findings: Vec::new(),
        backends: None,
        zone_traffic: None,
    }
}

#[test]
fn partitions_without_owners_are_reported_as_a_problem() {
    let mut map = map();
    assert!(problems(&members(), &map).is_empty());
    map.unowned = 3;
    assert!(problems(&members(), &map)[0].fault.contains("3 of 4 partitions are not claimed"));
}

#[test]
fn paused_moves_are_reported_only_if_partitions_wait_for_them() {
    let mut map = map();
    let claims = map.claims.as_mut().unwrap();
    (claims.paused, claims.paused_by) = (true, Some("10.0.0.9 at n1".into()));
    assert!(problems(&members(), &map).is_empty(), "nothing waits");
    map.claims.as_mut().unwrap().to_move = 7;
    let reported: Vec<_> = problems(&members(), &map).iter().map(ToString::to_string).collect();
    assert!(reported[0].contains("7 partitions wait") && reported[0].contains("10.0.0.9"), "{reported:?}");
}

#[test]
fn missing_replicas_and_lost_quorums_are_reported_as_problems() {
    let mut map = map();
    for (service, expected) in [
        (
            ServiceView { short_of_copies: 4, ..ServiceView::default() },
            "4 of 4 partitions have fewer than 3 copies",
        ),
        (ServiceView { majority_lost: 1, ..ServiceView::default() }, "`ringway force`"),
        (ServiceView { no_majority: 2, ..ServiceView::default() }, "fewer owners alive than a majority"),
        (ServiceView { no_live_owner: 3, ..ServiceView::default() }, "no owner alive"),
        (ServiceView { disks_full: 4, ..ServiceView::default() }, "4 of 4 partitions take no values"),
    ] {
        map.service = Some(service);
        let problems = problems(&members(), &map);
        assert!(problems.len() == 1 && problems[0].to_string().contains(expected), "{problems:?}");
    }
    map.service = Some(ServiceView { served: 4, ..ServiceView::default() });
    assert!(problems(&members(), &map).is_empty());
}

#[test]
fn unserved_partitions_are_reported_only_if_no_other_problem_explains_them() {
    let mut map = map();
    map.service = Some(ServiceView { served: 4, ..ServiceView::default() });
    let node = |served: &str| HereView { served: Some(served.to_owned()), ..HereView::default() };
    let reports = [("n1".to_owned(), node("0-1")), ("n2".to_owned(), node("3"))].into();
    let node_reports = NodeReports { by_node: reports, ..NodeReports::default() };
    assert_eq!(node_reports.unserved(4), [2]);
    assert!(
        unserved(&node_reports.unserved(4), &map)
            .is_some_and(|problem| problem.fault.starts_with("1 of 4 partitions are served by no node"))
    );
    map.service = Some(ServiceView { served: 3, no_majority: 1, ..ServiceView::default() });
    assert_eq!(unserved(&[2], &map), None);
    // The partitions without a known server may be served by the unreachable node.
    assert!(NodeReports { unreachable: vec!["n3".to_owned()], ..node_reports }.unserved(4).is_empty());
}

#[test]
fn unreadable_replication_log_is_reported_with_its_node_and_partition() {
    let report = HereView { unreadable: "3".to_owned(), ..HereView::default() };
    let by_node = [("n1".to_owned(), HereView::default()), ("n2".to_owned(), report)].into();
    let problems = of_reports(&NodeReports { by_node, ..NodeReports::default() }, &[], &map());
    assert_eq!(problems.len(), 1, "{problems:?}");
    assert_eq!(problems[0].subject.backend(), Some("n2"));
    assert!(problems[0].fault.contains("the log of partition 3"), "{problems:?}");
}

#[test]
fn nearly_full_disk_is_a_warning_in_both_kinds_of_ownership() {
    let report = |low| {
        let disk = DiskView { low, free_bytes: 1 << 30, database_bytes: 9 << 30, ..DiskView::default() };
        HereView { disk: Some(disk), ..HereView::default() }
    };
    let by_node = [("n1", false), ("n2", true), ("n3", true)].map(|(id, low)| (id.to_owned(), report(low)));
    let reports = NodeReports { by_node: by_node.into(), ..NodeReports::default() };
    for claims in [map().claims, None] {
        let mut map = MapView { nodes: ["n1", "n2", "n3"].map(node).into(), claims, ..map() };
        map.nodes[2].impaired = Some(Impairment::DiskFull);
        let findings = of_reports(&reports, &[], &map);
        let codes: Vec<_> = findings.iter().map(|it| (it.code, it.subject.backend().unwrap())).collect();
        assert_eq!(codes, [(Code::DiskFull, "n3"), (Code::DiskLow, "n2")]);
        assert!(findings[1].fault.contains("1.0 GiB is free"), "{}", findings[1].fault);
    }
}

#[test]
fn compacting_node_is_a_problem_so_that_no_second_node_is_stopped() {
    let mut map = MapView { nodes: ["n1", "n2", "n3"].map(node).into(), ..map() };
    map.nodes[1].impaired = Some(Impairment::Compacting);
    let findings = of_reports(&NodeReports::default(), &[], &map);
    let finding = findings.iter().find(|finding| finding.code == Code::NodeImpaired).unwrap();
    assert!(!finding.is_warning() && finding.fault.starts_with("n2 counts in no quorum"), "{finding:?}");
}

#[test]
fn removed_node_that_owns_nothing_has_no_findings() {
    let mut map = MapView { nodes: ["n1", "n2", "n3", "n4"].map(node).into(), ..map() };
    map.nodes[3].impaired = Some(Impairment::CrashLoop);
    map.nodes[3].health = NodeHealth::Dead;
    map.nodes[3].phase = NodePhase::Evicted;
    for (owned, has_findings) in [(1, true), (0, false)] {
        map.nodes[3].owned = owned;
        let findings = of_reports(&NodeReports::default(), &[], &map);
        let is_named = findings.iter().any(|finding| finding.subject.backend() == Some("n4"));
        assert_eq!(is_named, has_findings, "{findings:?}");
        let is_told_as_evicted = findings.iter().any(|finding| finding.fault.starts_with("n4 is evicted"));
        assert_eq!(is_told_as_evicted, has_findings, "{findings:?}");
        assert!(
            findings.iter().all(|finding| !finding.to_string().contains("start it again")),
            "{findings:?}"
        );
    }
}

#[test]
fn node_with_a_data_disk_unknown_to_the_cluster_is_reported() {
    let map = MapView { nodes: ["n1", "n2", "n3", "n4"].map(node).into(), ..map() };
    let report = |store: &str| HereView { store: Some(store.to_owned()), ..HereView::default() };
    let by_node = [("n1".to_owned(), report("old")), ("n2".to_owned(), report("new"))].into();
    let reports = NodeReports { by_node, unreachable: vec!["n4".to_owned()], ..NodeReports::default() };
    let mut problems = of_reports(&reports, &[], &map);
    assert_eq!(problems.remove(0).code, Code::AdminUnreachable);
    let nodes: Vec<_> = problems.iter().map(|problem| problem.subject.backend().unwrap()).collect();
    assert_eq!(nodes, ["n2", "n3"], "n3 is alive and could not be asked yet");
}

#[test]
fn partitions_claimed_by_an_unknown_node_are_reported_with_its_id() {
    let mut map = map();
    let held = |partition| HeldBackView {
        partition,
        epoch: 9,
        primary: "n6".into(),
        store: "3f9c".into(),
        shown_epoch: 8,
    };
    let claims = map.claims.as_mut().unwrap();
    (claims.held_back, claims.held_back_first) = (1, vec![held(7)]);
    let reported: Vec<_> = problems(&members(), &map).iter().map(ToString::to_string).collect();
    assert_eq!(reported.len(), 1, "{reported:?}");
    assert!(reported[0].starts_with("1 partitions are held back: n1 knows no node"), "{reported:?}");
    assert!(
        reported[0].contains(": 7 (epoch 9 by n6; the map shows epoch 8); start that node"),
        "{reported:?}"
    );

    let claims = map.claims.as_mut().unwrap();
    (claims.held_back, claims.held_back_first) = (900, (7..23).map(held).collect());
    let reported: Vec<_> = problems(&members(), &map).iter().map(ToString::to_string).collect();
    assert!(reported[0].starts_with("900 partitions") && reported[0].contains(", …; start"), "{reported:?}");
    assert!(
        reported[0].contains("10 (epoch") && !reported[0].contains("11 (epoch"),
        "a few will do: {reported:?}"
    );
}

#[test]
fn node_whose_clock_differs_from_most_others_is_reported() {
    let faults = |offsets: &[i64]| -> Vec<String> {
        let offsets = offsets.iter().zip(1..).map(|(offset, n)| (format!("n{n}"), *offset)).collect();
        let reports = NodeReports { clock_offsets_ms: offsets, ..NodeReports::default() };
        of_reports(&reports, &[], &map()).into_iter().map(|warning| warning.fault).collect()
    };
    assert_eq!(faults(&[]), Vec::<String>::new());
    assert_eq!(faults(&[40, -3_000, 0]), Vec::<String>::new());
    let two = faults(&[-60_000 * 5]);
    assert!(
        two.len() == 1 && two[0].starts_with("the clocks of this machine and n1 differ by 5 min"),
        "{two:?}"
    );
    let ahead = faults(&[3, 600_000, -2]);
    assert!(ahead.len() == 1 && ahead[0].starts_with("the clock of n2 is 10 min ahead of"), "{ahead:?}");
    let here = faults(&[-7_200_000, -7_200_100, -7_200_200]);
    assert!(here.len() == 1 && here[0].starts_with("the clock of this machine is 2.0 h ahead"), "{here:?}");
}
