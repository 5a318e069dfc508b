//! The findings that follow from the map, the members and the nodes' reports.

use ringway_control::Impairment;
use ringway_reason::advice::FAILOVER_CHOICE;
use ringway_reason::failure::Failure;
use ringway_reason::finding::{Code, Finding, Subject};

use super::NodeFacts;
use super::disk_space::{MAKE_SPACE, low_disks};
use crate::api::{
    BackendsView, ClaimsView, HeldBackView, MapView, MembersView, NodeHealth, NodePhase, NodeView,
    ServiceView, SourceKind,
};
use crate::reports::NodeReports;
use crate::text;

/// Largest number of unserved partitions that are listed.
const UNSERVED_LISTED_MAX: usize = 8;
/// Largest number of held-back partitions that are listed. A partition is held back if the map shows an earlier claim,
/// because the primary of the latest claim is unknown.
const HELD_BACK_LISTED_MAX: usize = 4;
/// Largest difference between the clocks of two machines, in milliseconds. Synchronised clocks differ by less than a
/// tenth of a second.
const CLOCK_DIFFERENCE_MAX_MS: i64 = 5_000;

/// What to check if a process finds no other member.
const FIND_MEMBERS: &str = "check that gossip.seeds names running members, that UDP and TCP pass between them and \
                            this process, and that all have the same keyring";

fn of_node(id: &str) -> Subject {
    Subject::Backend(id.to_owned())
}

/// Whether the process is ready, and whether all partitions are served.
pub(super) fn service_findings(members: &MembersView, map: &MapView) -> Vec<Finding> {
    let mut findings = Vec::new();
    if !members.ready {
        let reason = members.reason.as_deref().unwrap_or("no reason given; see its log");
        let fault = format!("{} is not ready: {reason}", members.asked);
        let finding = Finding::problem(Code::NotReady, Subject::Pool, fault, FIND_MEMBERS);
        let is_alone = members.backends.is_none() && members.members.len() <= 1;
        findings.push(if is_alone { finding } else { finding.without_remedy() });
    }
    // Such a protocol says why each backend is unusable. Advice to restart one could lose keys.
    if members.protocol().supervises_backends() {
        return findings;
    }
    findings.extend(members.health_ignored.then(|| ignored_health(members, map)));
    findings.extend(map.service.iter().flat_map(|service| partition_findings(service, map)));
    // A process that is not ready has said why it knows no backend.
    if map.unowned > 0 && (members.ready || members.backends.is_none()) {
        let what = if map.claims.is_some() {
            "are not claimed: nothing is served for them"
        } else {
            "have no owner"
        };
        let fault = format!("{} of {} partitions {what}", map.unowned, map.cluster.partitions);
        findings.push(Finding::problem(Code::Unserved, Subject::Pool, fault, "").without_remedy());
    }
    findings
}

fn ignored_health(members: &MembersView, map: &MapView) -> Finding {
    let dead = map.nodes.iter().filter(|node| node.health == NodeHealth::Dead).count();
    let (nodes, asked) = (map.nodes.len(), &members.asked);
    let (fault, remedy) = if members.backends.is_some() {
        (
            format!(
                "{dead} of {nodes} backends fail the health checks of {asked}, which therefore tries all backends, unless \
                 a route has a `backup` that works"
            ),
            "start them; if they run, correct `health` in `backends` or in the pool, or check the network",
        )
    } else {
        let fault = format!(
            "{dead} of {nodes} nodes look dead to {asked}, which therefore ignores health and tries every owner \
             (outlier.dead_percent_max)"
        );
        (fault, "if the nodes are alive, check its network and its health checks")
    };
    Finding::problem(Code::HealthIgnored, Subject::Pool, fault, remedy)
        .with_brief(format!("{dead} of {nodes} look dead, so all are tried"))
}

/// The state of each node, of the list and of the moves.
pub(super) fn node_findings(members: &MembersView, map: &MapView) -> Vec<Finding> {
    let is_supervised = members.protocol().supervises_backends();
    // A drained or evicted node that owns nothing has no findings.
    let in_use = || map.nodes.iter().filter(|node| node.owned > 0 || node.phase == NodePhase::Active);
    let unavailable = in_use().filter(|node| !is_supervised && node.health != NodeHealth::Alive);
    let mut findings: Vec<_> = unavailable.map(|node| unavailable_node(node, members, map)).collect();
    findings.extend(in_use().filter_map(impaired_node));
    findings.extend(members.backends.as_ref().and_then(unusable_list));
    if let Some(claims) = &map.claims {
        findings.extend((claims.held_back > 0).then(|| held_back(claims, &members.asked)));
        findings.extend(claims.paused.then(|| paused_moves(claims)));
    }
    findings
}

/// The stopped backends of a supervised pool that its protocol does not report, because the list lacks them.
pub(super) fn stopped_owners(members: &MembersView, map: &MapView, reported: &[Finding]) -> Vec<Finding> {
    if !members.protocol().supervises_backends() {
        return Vec::new();
    }
    let Some(backends) = &members.backends else { return Vec::new() };
    let is_reported = |id: &str| {
        reported.iter().any(|it| it.code == Code::BackendUnusable && it.subject.backend() == Some(id))
    };
    let stopped =
        map.nodes.iter().filter(|it| it.health == NodeHealth::Left && it.owned > 0 && !is_reported(&it.id));
    let problem = |node: &NodeView| {
        let fault = format!("the keys of {} get errors: {}", node.id, backends.failing.get(&node.id)?);
        Some(Finding::problem(Code::BackendUnusable, of_node(&node.id), fault, "bring it back"))
    };
    stopped.filter_map(problem).collect()
}

fn unavailable_node(node: &NodeView, members: &MembersView, map: &MapView) -> Finding {
    if let Some(claims) = &map.claims
        && node.phase == NodePhase::Evicted
    {
        return evicted_node(node, claims);
    }
    let failed_check = members.backends.as_ref().and_then(|backends| backends.failing.get(&node.id));
    let check = match &members.backends {
        Some(backends) if node.health != NodeHealth::Left => {
            failed_check.map(|error| (error, backends.failure_of(&node.id)))
        }
        _ => None,
    };
    let state = match check {
        Some((_, failure)) => failure.headline(&node.id, false),
        None => format!("{} {}", node.id, text::state_of(node.health)),
    };
    let has_failover = members.protocol().fails_over;
    let is_other_up = || {
        map.nodes.iter().any(|other| other.health == NodeHealth::Alive && other.phase == NodePhase::Active)
    };
    let fault = match (members.backends.is_some(), map.cluster.replicas) {
        (true, _) if !has_failover => format!("{state}, and requests for its keys wait and then get 503"),
        (true, 1) => format!("{state}, and requests for its keys fail"),
        (true, _) if is_other_up() => format!("{state}, and other backends get its requests"),
        (true, _) => format!("{state}, and no other backend is up"),
        (false, 1) => {
            format!(
                "{state} and owns {} partitions: requests for their keys get 503 until it is back",
                node.owned
            )
        }
        (false, _) => format!("{state} and owns {} partitions", node.owned),
    };
    let failure = check.map_or(Failure::Down, |(_, failure)| failure);
    let problem = |fault: String, remedy: &str| {
        let remedy = if has_failover { remedy.to_owned() } else { format!("{remedy}; {FAILOVER_CHOICE}") };
        Finding::problem(Code::BackendDown, of_node(&node.id), fault, remedy).with_failure(failure)
    };
    if members.health_ignored
        && members.backends.is_none()
        && map.claims.is_none()
        && node.health == NodeHealth::Dead
    {
        let fault = format!("{state} by the gossip of this process, which still sends it requests");
        return problem(fault, "start it again, unless `ringway status` at another member shows it alive");
    }
    let mut step = failure.step(false);
    let is_announced = members.backends.as_ref().is_some_and(|list| list.companions.contains_key(&node.id));
    if is_announced && has_failover {
        step += &format!("; if it is gone for good, `ringway evict {}` gives its keys away", node.id);
    }
    if let Some((error, _)) = check {
        return problem(format!("{fault} ({error})"), &step).with_brief(error.clone());
    }
    match (node.health, failed_check) {
        (_, Some(reason)) if is_announced => problem(format!("{fault}; {reason}"), &step),
        (NodeHealth::Left, Some(reason))
            if members.backends.iter().any(|list| SourceKind::of(&list.source) == SourceKind::Gossip) =>
        {
            let remedy =
                if has_failover { "announce another backend in this pool" } else { "start it again" };
            problem(format!("{fault}; {reason}"), remedy)
        }
        (NodeHealth::Left, Some(reason))
            if !members
                .backends
                .iter()
                .any(|list| SourceKind::of(&list.source) == SourceKind::Kubernetes) =>
        {
            problem(format!("{fault}; {reason}"), "list it with an address at which it runs")
        }
        (NodeHealth::Left, Some(reason)) => problem(
            format!("{fault}; {reason}"),
            &format!("if it does not return soon, `kubectl describe pod {}` says why", node.id),
        ),
        (NodeHealth::Dead | NodeHealth::Left, None) if members.backends.is_none() && map.claims.is_none() => {
            problem(
                fault,
                &format!(
                    "start it again; if it has ended for good, `ringway evict {}` gives its keys to the others",
                    node.id
                ),
            )
        }
        (NodeHealth::Dead | NodeHealth::Left, None) => problem(fault, &step),
        _ => problem(fault, "if this lasts, see whether it runs, hangs or is cut off"),
    }
}

/// The operator has given the node up, so starting it is no next step.
fn evicted_node(node: &NodeView, claims: &ClaimsView) -> Finding {
    let NodeView { id, owned, .. } = node;
    let fault =
        format!("{id} is evicted, and {owned} of its partitions have yet to be copied to other nodes");
    let remedy = match claims.paused {
        true => "`ringway resume` starts the copying",
        false => "keep all other nodes running; `ringway status --wait` waits for the copies",
    };
    Finding::problem(Code::BackendDown, of_node(id), fault, remedy).with_headline(format!("{id} is evicted"))
}

/// A node with a fault of its disk, its process or its network. Other owners lead its partitions.
fn impaired_node(node: &NodeView) -> Option<Finding> {
    let (id, subject) = (&node.id, of_node(&node.id));
    Some(match node.impaired? {
        Impairment::StoreFails => {
            let fault = format!("the disk of {id} fails: other owners lead its partitions meanwhile");
            let remedy = "replace the disk, and start the node with an empty data_dir";
            Finding::problem(Code::DiskFails, subject, fault, remedy)
        }
        Impairment::DiskFull => {
            let fault = format!("the disk of {id} is full: it takes no values and no copies");
            Finding::warning(Code::DiskFull, subject, fault, MAKE_SPACE)
        }
        // A problem, so that `status --wait` does not let an operator stop a second node.
        Impairment::Compacting => {
            let (fault, remedy) = Impairment::Compacting.words();
            Finding::problem(
                Code::NodeImpaired,
                subject,
                format!("{id} counts in no quorum: {fault}"),
                remedy,
            )
        }
        other => {
            let (fault, remedy) = other.words();
            Finding::warning(
                Code::NodeImpaired,
                subject,
                format!("others lead the partitions of {id}: {fault}"),
                remedy,
            )
        }
    })
}

/// Paused moves are a problem once partitions wait for them.
fn paused_moves(claims: &ClaimsView) -> Finding {
    let by = claims.paused_by.as_deref().unwrap_or("an operator");
    if claims.to_move > 0 {
        let fault = format!("{} partitions wait to move, and moves are paused by {by}", claims.to_move);
        return Finding::problem(Code::MovesPaused, Subject::Pool, fault, "`ringway resume` starts them");
    }
    let remedy =
        "`ringway resume` ends this; until then, no partition moves after a join, a drain or a lost disk";
    Finding::warning(Code::MovesPaused, Subject::Pool, format!("moves are paused by {by}"), remedy)
}

/// What only the storage nodes themselves know.
pub(super) fn report_findings(nodes: &NodeFacts<'_>, map: &MapView) -> Vec<Finding> {
    let NodeFacts { reports, fetched_by, unserved, lagging } = *nodes;
    if map.claims.is_none() {
        // In `derived` ownership, a report has only the disk.
        return low_disks(reports, map);
    }
    let mut findings: Vec<_> = unserved_partitions(unserved, map).into_iter().collect();
    let is_lasting = |finding: &Finding| {
        finding.code != Code::CopiesLag
            || lagging.is_none_or(|lagging| lagging.iter().any(|id| finding.subject.backend() == Some(id)))
    };
    findings.extend(lagging_nodes(reports, map).into_iter().filter(is_lasting));
    if lagging.is_none() {
        findings.extend(reports.unreachable.iter().map(|id| {
            let fault = format!("the admin listener of {id} does not respond from here");
            Finding::problem(
                Code::AdminUnreachable,
                of_node(id),
                fault,
                "see whether it runs, and that its `listen.admin` is open",
            )
        }));
        findings.extend(unknown_disks(reports, map));
    }
    findings.extend(low_disks(reports, map));
    findings.extend(wrong_clocks(fetched_by, reports));
    findings
}

/// The problems of partitions that cannot be served or lack copies, according to their claims.
fn partition_findings(service: &ServiceView, map: &MapView) -> Vec<Finding> {
    let ServiceView { no_majority, majority_lost, no_live_owner, short_of_copies, disks_full, .. } = service;
    let (partitions, replicas) = (map.cluster.partitions, map.cluster.replicas);
    let mut problems = Vec::new();
    let mut add_problem = |code, count: u64, fault: &str, next: &str| {
        if count > 0 {
            problems.push(Finding::problem(
                code,
                Subject::Pool,
                format!("{count} of {partitions} partitions {fault}"),
                next,
            ));
        }
    };
    add_problem(
        Code::QuorumLost,
        *majority_lost,
        "have lost the disks of a quorum of their owners: they are not served, and waiting does not help",
        "start every node that still has its disk; if all these nodes run, `ringway force` serves the data of a survivor",
    );
    add_problem(
        Code::NoQuorum,
        *no_majority,
        "have no quorum (fewer owners alive than a majority): they take no writes",
        "start the missing nodes",
    );
    if map.claims.is_some() {
        add_problem(
            Code::Unserved,
            *no_live_owner,
            "have no owner alive: they are not served",
            "start their nodes",
        );
    }
    add_problem(
        Code::DiskFull,
        *disks_full,
        "take no values: the disks of too many of their owners are full",
        "free space on these disks, delete values, or start more nodes",
    );
    let active_nodes = map.nodes.iter().filter(|node| node.phase == NodePhase::Active).count();
    let (why, next) = if active_nodes < usize::from(replicas) {
        (format!("{active_nodes} nodes take part, and each holds one copy"), "start more nodes")
    } else {
        ("the copies are being made".to_owned(), "wait for them before you replace another disk")
    };
    add_problem(
        Code::CopiesMissing,
        *short_of_copies,
        &format!("have fewer than {replicas} copies: {why}"),
        next,
    );
    problems
}

/// The problem of held-back partitions: their latest claim names a primary whose record has not arrived.
fn held_back(claims: &ClaimsView, responder: &str) -> Finding {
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
    Finding::problem(
        Code::HeldBack,
        Subject::Pool,
        fault,
        "start that node, or check why its record does not arrive",
    )
}

/// The problem of partitions that no node serves. `None` if the claims already explain at least as many unserved
/// partitions, because other problems then report them.
fn unserved_partitions(unserved: &[u32], map: &MapView) -> Option<Finding> {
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
    Some(Finding::problem(
        Code::NoPrimary,
        Subject::Pool,
        fault,
        "see `/v1/partitions/P` at the admin listener of an owner",
    ))
}

/// One problem for each live node whose present disk the map does not show yet. Until then, the map counts the copies on
/// the node's former disk.
fn unknown_disks(reports: &NodeReports, map: &MapView) -> Vec<Finding> {
    let is_unknown = |node: &&NodeView| match reports.by_node.get(&node.id) {
        Some(report) => report.store.as_ref().is_some_and(|store| *store != node.store),
        // The record of a node that has just started has not arrived.
        None => node.owned > 0 && !reports.unreachable.contains(&node.id),
    };
    let unknown = map.nodes.iter().filter(|node| node.health == NodeHealth::Alive).filter(is_unknown);
    let problems = unknown.map(|node| {
        let fault = format!("{} has just started, and its disk is not known yet", node.id);
        Finding::problem(Code::DiskUnknown, of_node(&node.id), fault, "wait a moment")
    });
    problems.collect()
}

/// One problem for each live node whose copies lack committed writes, and for each node that cannot apply more writes.
/// Nodes that are not alive are reported separately.
fn lagging_nodes(reports: &NodeReports, map: &MapView) -> Vec<Finding> {
    let is_alive = |id: &str| map.nodes.iter().any(|node| node.id == id && node.health == NodeHealth::Alive);
    let lagging = reports.lagging_copies().into_iter().filter(|(node, _)| is_alive(node));
    let impairment = |id: &str| map.nodes.iter().find(|node| node.id == id).and_then(|node| node.impaired);
    let problems = lagging.map(|(node, copies)| {
        let fault = format!("{node} lacks the latest writes of {copies} partitions");
        let (state, remedy) = match impairment(node).map(Impairment::words) {
            Some((fault, remedy)) => (format!(": {fault}"), remedy),
            None => (
                String::new(),
                "wait for it before you replace another disk; if this lasts, check that other nodes reach its `listen.peer`",
            ),
        };
        Finding::problem(Code::CopiesLag, of_node(node), fault + &state, remedy)
    });
    let blocked = reports.by_node.iter().filter(|(_, report)| !report.unreadable.is_empty());
    let blocked = blocked.map(|(node, report)| {
        let partitions = &report.unreadable;
        let fault =
            format!("{node} cannot read the log of partition {partitions}, and takes no writes there");
        Finding::problem(
            Code::LogUnreadable,
            of_node(node),
            fault,
            "see the error in the messages of this node",
        )
    });
    problems.chain(blocked).collect()
}

/// The warning about a source of backends that gives no valid list, although an earlier list is in use.
fn unusable_list(backends: &BackendsView) -> Option<Finding> {
    let BackendsView { source, is_former_list, problem, age_seconds, .. } = backends;
    let problem = problem.as_ref().filter(|_| age_seconds.is_some())?;
    let state = if *is_former_list { "has given no list yet" } else { "its last list stays in use" };
    let fault = format!("{source} cannot be used, and {state}: {problem}");
    Some(Finding::warning(
        Code::ListOutdated,
        Subject::Pool,
        fault,
        "correct it before the next restart, after which the proxy would know no backend",
    ))
}

/// Machines whose clock differs from the clocks of most others. The offsets in `reports` are relative to the clock of
/// this process, which has the name `here`.
fn wrong_clocks(here: &str, reports: &NodeReports) -> Vec<Finding> {
    let nodes = reports.clock_offsets_ms.iter().map(|(id, offset)| (id.as_str(), *offset));
    let clocks: Vec<_> = std::iter::once((here, 0)).chain(nodes).collect();
    let mut offsets: Vec<i64> = clocks.iter().map(|(_, offset)| *offset).collect();
    offsets.sort_unstable();
    let usual = offsets[(offsets.len() - 1) / 2];
    let next = "set the clock, and keep it right with NTP";
    let consequence = "times in logs and events are wrong, and valid certificates may be refused";
    let warning = |(id, offset): (&str, i64)| {
        let difference = offset - usual;
        if difference.abs() <= CLOCK_DIFFERENCE_MAX_MS {
            return None;
        }
        let time = text::seconds(difference.unsigned_abs() as f64 / 1e3);
        if let [one, other] = clocks[..] {
            let fault = format!("the clocks of {} and {} differ by {time}: {consequence}", one.0, other.0);
            return Some(Finding::warning(Code::WrongClock, Subject::Pool, fault, next));
        }
        let direction = if difference > 0 { "ahead of" } else { "behind" };
        let fault = format!("the clock of {id} is {time} {direction} the others: {consequence}");
        Some(Finding::warning(Code::WrongClock, of_node(id), fault, next))
    };
    clocks.iter().copied().filter_map(warning).collect()
}
