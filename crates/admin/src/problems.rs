//! The verdict on a cluster: what is wrong, and what to do about it. `ringway status` prints it, and `/v1/overview`
//! has it as JSON.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::api::{ClaimsView, HeldBackView, MapView, MembersView, NodeView, ServiceView};
use super::reports::NodeReports;
use crate::text;

/// Largest number of unserved partitions that are listed.
const UNSERVED_LISTED_MAX: usize = 8;
/// Largest number of held-back partitions that are listed. A partition is held back if the map shows an earlier claim,
/// because the primary of the latest claim is unknown.
const HELD_BACK_LISTED_MAX: usize = 4;

/// What to check if a process finds no other member.
const FIND_MEMBERS: &str = "check that gossip.seeds names running members, that UDP and TCP pass between them and \
                            this process, and that all have the same keyring";

/// A fault of the cluster. `Display` puts the next step after the fault.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// What is wrong.
    pub fault: String,
    /// What to do about it.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub next: Option<String>,
    /// The node that causes the fault.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub node: Option<String>,
}

impl Problem {
    /// A fault with its next step.
    pub fn new(fault: impl Into<String>, next: impl Into<String>) -> Self {
        Self { fault: fault.into(), next: Some(next.into()), node: None }
    }

    pub(super) fn without_next_step(fault: impl Into<String>) -> Self {
        Self { fault: fault.into(), next: None, node: None }
    }

    /// The beginning of the fault, which stays the same while its figures change.
    pub(super) fn name(&self) -> String {
        let words = self.fault.split([':', ';']).next().unwrap_or_default().split(' ');
        let is_text = |word: &&str| !word.starts_with(|c: char| c.is_ascii_digit());
        words.take_while(is_text).collect::<Vec<_>>().join(" ")
    }

    pub(super) fn of_node(self, id: &str) -> Self {
        Self { node: Some(id.to_owned()), ..self }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.next {
            Some(next) => write!(f, "{}; {next}", self.fault),
            None => f.write_str(&self.fault),
        }
    }
}

/// The problems that one member knows.
pub fn problems(members: &MembersView, map: &MapView) -> Vec<Problem> {
    let mut problems = Vec::new();
    if !members.ready {
        let reason = members.reason.as_deref().unwrap_or("no reason given; see its log");
        let fault = format!("{} is not ready: {reason}", members.asked);
        let is_alone = members.backends.is_none() && members.members.len() <= 1;
        problems.push(if is_alone {
            Problem::new(fault, FIND_MEMBERS)
        } else {
            Problem::without_next_step(fault)
        });
    }
    problems.extend(members.broken_paths.iter().map(|path| match path.split_once("; ") {
        Some((fault, next)) => Problem::new(fault, next),
        None => Problem::without_next_step(path),
    }));
    let are_plain = members.backends.is_some();
    if members.health_ignored {
        let dead = map.nodes.iter().filter(|node| node.health == "dead").count();
        let (nodes, asked) = (map.nodes.len(), &members.asked);
        problems.push(if are_plain {
            let fault =
                format!("{dead} of {nodes} servers fail the health checks of {asked}, which therefore tries all servers");
            Problem::new(fault, "start them; if they run, correct `backends.health`, or check the network")
        } else {
            let fault = format!(
                "{dead} of {nodes} nodes look dead to {asked}, which therefore ignores health and tries every owner \
                 (outlier.dead_percent_max)"
            );
            Problem::new(fault, "if the nodes are alive, check its network and its health checks")
        });
    }
    let claims = map.claims.as_ref();
    problems.extend(map.service.iter().flat_map(|service| service_problems(service, map)));
    if map.unowned > 0 {
        let what =
            if claims.is_some() { "are not claimed: nothing is served for them" } else { "have no owner" };
        let fault = format!("{} of {} partitions {what}", map.unowned, map.cluster.partitions);
        problems.push(Problem::without_next_step(fault));
    }
    problems.extend(members.backends.iter().flat_map(|backends| backends.answers.iter().cloned()));
    // A drained or evicted node that owns nothing is not a problem.
    let is_unavailable =
        |node: &&NodeView| node.health != "alive" && (node.owned > 0 || node.phase == "active");
    let is_redis = members.backends.as_ref().is_some_and(|backends| backends.is_redis);
    for node in map.nodes.iter().filter(is_unavailable).filter(|_| !is_redis) {
        let state = format!("{} {}", node.id, text::state_of(&node.health));
        let is_other_up = || map.nodes.iter().any(|other| other.health == "alive" && other.phase == "active");
        let fault = match (are_plain, map.cluster.replicas) {
            (true, _) if is_other_up() => format!("{state}, and other servers get its requests"),
            (true, _) => format!("{state}, and no other server is up"),
            (false, 1) => format!(
                "{state} and owns {} partitions: requests for their keys get 503 until it is back",
                node.owned
            ),
            (false, _) => format!("{state} and owns {} partitions", node.owned),
        };
        let failed_check = members.backends.as_ref().and_then(|backends| backends.failing.get(&node.id));
        let problem = match (node.health.as_str(), failed_check) {
            (_, Some(reason)) => Problem::new(
                format!("{fault}; it fails its health check: {reason}"),
                "repair it, or take it out of the list",
            ),
            ("dead" | "left", None) => Problem::new(fault, "start it again"),
            _ => Problem::without_next_step(fault),
        };
        problems.push(problem.of_node(&node.id));
    }
    for node in map.nodes.iter().filter(|node| node.impaired.as_deref() == Some("store_fails")) {
        let fault = format!("the disk of {} fails: other owners lead its partitions meanwhile", node.id);
        let next = "replace the disk, and start the node with an empty data_dir";
        problems.push(Problem::new(fault, next).of_node(&node.id));
    }
    problems
        .extend(claims.filter(|claims| claims.held_back > 0).map(|claims| held_back(claims, &members.asked)));
    if let Some(claims) = claims.filter(|claims| claims.paused && claims.to_move > 0) {
        let by = claims.paused_by.as_deref().unwrap_or("an operator");
        problems.push(Problem::new(
            format!("{} partitions wait to move, and moves are paused by {by}", claims.to_move),
            "`ringway resume` starts them",
        ));
    }
    problems
}

/// The problems of partitions that cannot be served or lack copies, according to their claims.
fn service_problems(service: &ServiceView, map: &MapView) -> Vec<Problem> {
    let ServiceView { no_majority, majority_lost, no_live_owner, short_of_copies, disks_full, .. } = service;
    let (partitions, replicas) = (map.cluster.partitions, map.cluster.replicas);
    let mut problems = Vec::new();
    let mut add_problem = |count: u64, fault: &str, next: &str| {
        if count > 0 {
            problems.push(Problem::new(format!("{count} of {partitions} partitions {fault}"), next));
        }
    };
    add_problem(
        *majority_lost,
        "have lost the disks of a majority of their owners: they are not served, and waiting does not help",
        "start every node that still has its disk; if all these nodes run, `ringway force` serves the data of a survivor",
    );
    add_problem(
        *no_majority,
        "have fewer owners alive than a majority: they take no writes",
        "start the missing nodes",
    );
    if map.claims.is_some() {
        add_problem(*no_live_owner, "have no owner alive: they are not served", "start their nodes");
    }
    add_problem(
        *disks_full,
        "take no values: the disks of too many of their owners are full",
        "free space on these disks, delete values, or start more nodes",
    );
    let active_nodes = map.nodes.iter().filter(|node| node.phase == "active").count();
    let (why, next) = if active_nodes < usize::from(replicas) {
        (format!("{active_nodes} nodes take part, and each holds one copy"), "start more nodes")
    } else {
        ("the copies are being made".to_owned(), "wait for them before you replace another disk")
    };
    add_problem(*short_of_copies, &format!("have fewer than {replicas} copies: {why}"), next);
    problems
}

/// The problem of held-back partitions: their latest claim names a primary whose record has not arrived.
fn held_back(claims: &ClaimsView, responder: &str) -> Problem {
    let describe = |held: &HeldBackView| {
        let HeldBackView { partition, epoch, primary, shown_epoch, .. } = held;
        format!("{partition} (epoch {epoch} by {primary}; the map shows epoch {shown_epoch})")
    };
    let listed: Vec<String> =
        claims.held_back_first.iter().take(HELD_BACK_LISTED_MAX).map(describe).collect();
    let more = if claims.held_back > listed.len() as u64 { ", …" } else { "" };
    let fault = format!(
        "{} partitions are held back: {responder} knows no node with the name of their latest primary: {}{more}",
        claims.held_back,
        listed.join(", ")
    );
    Problem::new(fault, "start that node, or check why its record does not arrive")
}

/// The problem of partitions that no node serves. `None` if the claims already explain at least as many unserved
/// partitions, because other problems then report them.
pub fn unserved_partitions(unserved: &[u32], map: &MapView) -> Option<Problem> {
    let known_unserved =
        map.service.as_ref().map_or(0, |service| u64::from(map.cluster.partitions) - service.served);
    if unserved.len() as u64 <= known_unserved {
        return None;
    }
    let names: Vec<String> = unserved.iter().take(UNSERVED_LISTED_MAX).map(ToString::to_string).collect();
    let more = if unserved.len() > names.len() { ", …" } else { "" };
    let fault = format!(
        "{} of {} partitions are served by no node at this moment ({}{more}): their owners are electing a primary, or do \
         not reach each other",
        unserved.len(),
        map.cluster.partitions,
        names.join(", ")
    );
    Some(Problem::new(fault, "see `/v1/partitions/P` at the admin listener of an owner"))
}

/// One problem for each live node whose present disk the map does not show yet. Until then, the map counts the copies on
/// the node's former disk.
pub fn unknown_disks(reports: &NodeReports, map: &MapView) -> Vec<Problem> {
    let is_unknown = |node: &&NodeView| match reports.by_node.get(&node.id) {
        Some(report) => report.store.as_ref().is_some_and(|store| *store != node.store),
        // The record of a node that has just started has not arrived.
        None => node.owned > 0 && !reports.unreachable.contains(&node.id),
    };
    let unknown = map.nodes.iter().filter(|node| node.health == "alive").filter(is_unknown);
    let problems = unknown.map(|node| {
        let fault = format!("{} has just started, and its disk is not known yet", node.id);
        Problem::new(fault, "wait a moment").of_node(&node.id)
    });
    problems.collect()
}

/// One problem for each live node whose copies lack committed writes, and for each node that cannot apply more writes.
/// Nodes that are not alive are reported separately.
pub fn lagging_nodes(reports: &NodeReports, map: &MapView) -> Vec<Problem> {
    let is_alive = |id: &str| map.nodes.iter().any(|node| node.id == id && node.health == "alive");
    let lagging = reports.lagging_copies().into_iter().filter(|(node, _)| is_alive(node));
    let impairment =
        |id: &str| map.nodes.iter().find(|node| node.id == id).and_then(|node| node.impaired.as_deref());
    let problems = lagging.map(|(node, copies)| {
        let fault = format!("{node} lacks the latest writes of {copies} partitions");
        let problem = match impairment(node) {
            Some("disk_full") => Problem::new(format!("{fault}: its disk is full"), "free space on it"),
            Some("disk_slow") => {
                Problem::new(format!("{fault}: its disk is slow"), "find the cause, or replace the disk")
            }
            _ => Problem::new(
                format!("{fault} and is receiving them"),
                "wait for it before you replace another disk",
            ),
        };
        problem.of_node(node)
    });
    let blocked = reports.by_node.iter().filter(|(_, report)| !report.unreadable.is_empty());
    let blocked = blocked.map(|(node, report)| {
        let partitions = &report.unreadable;
        let fault =
            format!("{node} cannot read the log of partition {partitions}, and takes no writes there");
        Problem::new(fault, "see the error in the messages of this node").of_node(node)
    });
    problems.chain(blocked).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{ClusterSettingsView, HereView};

    fn map() -> MapView {
        MapView {
            cluster: ClusterSettingsView {
                name: "shop".into(),
                partitions: 4,
                replicas: 3,
                hash_seed: 0,
                epsilon_ppm: 0,
                placement: "balanced".into(),
                ownership: "claimed".into(),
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

    fn members() -> MembersView {
        let (asked, digest) = ("n1".into(), "d".into());
        MembersView {
            asked,
            ready: true,
            reason: None,
            digest,
            members: Vec::new(),
            health_ignored: false,
            broken_paths: Vec::new(),
            warnings: Vec::new(),
            backends: None,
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
        assert!(
            reported[0].contains("7 partitions wait") && reported[0].contains("10.0.0.9"),
            "{reported:?}"
        );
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
            unserved_partitions(&node_reports.unserved(4), &map)
                .is_some_and(|problem| problem.fault.starts_with("1 of 4 partitions are served by no node"))
        );
        map.service = Some(ServiceView { served: 3, no_majority: 1, ..ServiceView::default() });
        assert_eq!(unserved_partitions(&[2], &map), None);
        // The partitions without a known server may be served by the unreachable node.
        assert!(NodeReports { unreachable: vec!["n3".to_owned()], ..node_reports }.unserved(4).is_empty());
    }

    #[test]
    fn unreadable_replication_log_is_reported_with_its_node_and_partition() {
        let report = HereView { unreadable: "3".to_owned(), ..HereView::default() };
        let by_node = [("n1".to_owned(), HereView::default()), ("n2".to_owned(), report)].into();
        let problems = lagging_nodes(&NodeReports { by_node, ..NodeReports::default() }, &map());
        assert_eq!(problems.len(), 1, "{problems:?}");
        assert_eq!(problems[0].node.as_deref(), Some("n2"));
        assert!(problems[0].fault.contains("the log of partition 3"), "{problems:?}");
    }

    #[test]
    fn node_with_a_data_disk_unknown_to_the_cluster_is_reported() {
        let node = |id: &str| {
            let json = serde_json::json!({
                "id": id, "zone": "a", "weight": 1, "store": "old", "data": "", "phase": "active",
                "health": "alive", "primaries": 1, "owned": 4,
            });
            serde_json::from_value(json).unwrap()
        };
        let map = MapView { nodes: ["n1", "n2", "n3", "n4"].map(node).into(), ..map() };
        let report = |store: &str| HereView { store: Some(store.to_owned()), ..HereView::default() };
        let by_node = [("n1".to_owned(), report("old")), ("n2".to_owned(), report("new"))].into();
        let reports = NodeReports { by_node, unreachable: vec!["n4".to_owned()], ..NodeReports::default() };
        let problems = unknown_disks(&reports, &map);
        let nodes: Vec<_> = problems.iter().map(|problem| problem.node.as_deref().unwrap()).collect();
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
        assert!(
            reported[0].starts_with("900 partitions") && reported[0].contains(", …; start"),
            "{reported:?}"
        );
        assert!(
            reported[0].contains("10 (epoch") && !reported[0].contains("11 (epoch"),
            "a few will do: {reported:?}"
        );
    }
}
