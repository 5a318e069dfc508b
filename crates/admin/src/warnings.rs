//! Warnings: what needs attention before it becomes a problem. While there are only warnings, every partition is served
//! and has all its copies. `ringway status` prints them, and `/v1/overview` has them as JSON.

use std::time::{Duration, SystemTime};

use ringway_control::ClusterView;
use ringway_control::backends::UnresolvedBackend;
use ringway_member::clock::wall_generation;
use ringway_topology::{Map, NodeEntry, Ownership, Phase};

use super::api::{BackendsView, MapView, MembersView};
use super::overview::UnusualNode;
use super::problems::Problem;
use super::reports::NodeReports;
use super::{AdminState, desired, hot};
use crate::CertificateDates;
use crate::text;

/// Largest difference between the clocks of two machines, in milliseconds. Synchronised clocks differ by less than a
/// tenth of a second.
const CLOCK_DIFFERENCE_MAX_MS: i64 = 5_000;
/// For this long after the last message that could not be decrypted, its sender is named.
const UNDECRYPTED_SHOWN: Duration = Duration::from_secs(60);
/// Remaining validity of a certificate below which it is named. Certificates that are valid for less than a month are
/// named in the last quarter of their time.
const CERTIFICATE_LEFT_MIN: Duration = Duration::from_secs(7 * 86_400);
/// Largest number of backends that one warning names.
const UNRESOLVED_NAMED_MAX: usize = 8;

/// All warnings of a cluster. `members` contains those that the responding process has found by itself. `here` is the
/// name of this process, which has fetched the reports.
pub fn warnings(here: &str, members: &MembersView, map: &MapView, reports: &NodeReports) -> Vec<Problem> {
    let mut warnings = impaired_disks(map);
    warnings.extend(forgotten_pause(map));
    warnings.extend(members.backends.as_ref().and_then(unusable_list));
    warnings.extend(members.warnings.iter().cloned());
    warnings.extend(wrong_clocks(here, reports));
    warnings
}

/// The warnings that this process finds by itself: in its traffic, its files and the gossip that it receives.
pub(super) fn own_warnings(
    state: &AdminState,
    map: &Map,
    view: &ClusterView,
    unusual_nodes: &[UnusualNode],
) -> Vec<Problem> {
    let sources = &state.sources;
    let mut warnings: Vec<Problem> = unusual_nodes.iter().flat_map(UnusualNode::warnings).collect();
    warnings.extend(state.overview.answer_warnings());
    warnings.extend(protocol_problems(sources, true));
    let has_copies = map.settings().ownership == Ownership::Claimed && map.settings().replicas > 1;
    warnings.extend(hot::view(&(sources.key_rates)(), map).warning(has_copies));
    warnings.extend(if view.backends.is_some() { drained_servers(map) } else { draining_nodes(map, view) });
    warnings.extend(sources.reloader.iter().flat_map(|reloader| reloader.restart_warnings()));
    warnings.extend(view.backends.iter().flat_map(|backends| unresolved_hosts(&backends.unresolved)));
    let now = SystemTime::UNIX_EPOCH + Duration::from_millis(wall_generation());
    warnings.extend((sources.certificates)().iter().filter_map(|dates| certificate(dates, now)));
    let undecrypted = view.last_undecrypted.filter(|last| view.taken_at < last.at + UNDECRYPTED_SHOWN);
    warnings.extend(undecrypted.map(|last| {
        Problem::new(
            format!(
                "a process at {} sends gossip that the keyring of {} does not decrypt",
                last.from, sources.id
            ),
            "if it is a member of this cluster, give it the same keys (gossip.keyring_file)",
        )
    }));
    warnings
}

pub(super) fn protocol_problems(sources: &crate::AdminSources, are_warnings: bool) -> Vec<Problem> {
    let all = sources.protocol.findings().into_iter().filter(|finding| finding.is_warning() == are_warnings);
    all.map(|finding| Problem { fault: finding.fault, next: finding.remedy, node: None }).collect()
}

/// The warning about a source of backends that gives no valid list, although an earlier list is in use.
fn unusable_list(backends: &BackendsView) -> Option<Problem> {
    let BackendsView { source, is_former_list, problem, age_seconds, .. } = backends;
    let problem = problem.as_ref().filter(|_| age_seconds.is_some())?;
    let state = if *is_former_list { "has given no list yet" } else { "its last list stays in use" };
    let fault = format!("{source} cannot be used, and {state}: {problem}");
    Some(Problem::new(
        fault,
        "correct it before the next restart, after which the proxy would know no server",
    ))
}

/// The warnings about backends whose host names do not resolve: those that are left out, and those that a restart would
/// leave out.
fn unresolved_hosts(unresolved: &[UnresolvedBackend]) -> Vec<Problem> {
    let (resolved_before, left_out): (Vec<_>, Vec<_>) =
        unresolved.iter().partition(|backend| backend.last_address.is_some());
    let warning = |backends: &[&UnresolvedBackend], consequence: &str| {
        let first = backends.first()?;
        let ids: Vec<&str> =
            backends.iter().take(UNRESOLVED_NAMED_MAX).map(|backend| backend.id.as_str()).collect();
        let more = if backends.len() > ids.len() { ", …" } else { "" };
        let fault =
            format!("no address is found for {}{more}: {}; {consequence}", ids.join(", "), first.problem);
        let warning = Problem::new(fault, "correct the host name in the list or in DNS");
        Some(if backends.len() == 1 { warning.of_node(first.id.as_str()) } else { warning })
    };
    let left_out = warning(&left_out, "until then, other servers get the keys");
    let resolved_before =
        warning(&resolved_before, "the last address stays in use, but a restart would forget it");
    left_out.into_iter().chain(resolved_before).collect()
}

/// Ordinary servers that the list drains. A forgotten `drain: true` leaves all requests to the other servers.
fn drained_servers(map: &Map) -> Vec<Problem> {
    let is_drained = |node: &&NodeEntry| node.phase == Phase::Leaving;
    let warning = |node: &NodeEntry| {
        let fault = format!("{} is drained: other servers have its keys", node.id);
        let next = "take `drain: true` out of the list to use the server again";
        Problem::new(fault, next).of_node(node.id.as_str())
    };
    map.nodes().iter().filter(is_drained).map(warning).collect()
}

/// Storage nodes whose drain has not ended. A drain that cannot end, and was forgotten, keeps a node out of use.
fn draining_nodes(map: &Map, view: &ClusterView) -> Vec<Problem> {
    let warning = |node: &NodeEntry| {
        let fault = format!("{} is being drained: it ends when other nodes have its partitions", node.id);
        let next = format!("`ringway activate {}` takes the drain back", node.id);
        Problem::new(fault, next).of_node(node.id.as_str())
    };
    desired::draining(map, view).map(warning).collect()
}

/// Nodes with a full or slow disk. Other owners lead their partitions.
fn impaired_disks(map: &MapView) -> Vec<Problem> {
    map.nodes.iter().filter_map(|node| disk_warning(&node.id, node.impaired.as_deref()?)).collect()
}

/// As [`impaired_disks`], from what the members report.
pub(super) fn disk_warnings(view: &ClusterView) -> impl Iterator<Item = Problem> {
    view.members.iter().filter_map(|member| disk_warning(&member.id, member.impairment?.as_str()))
}

fn disk_warning(id: &str, impairment: &str) -> Option<Problem> {
    let (fault, next) = match impairment {
        "disk_full" => {
            let fault = format!("the disk of {id} is full: it takes no values and no copies");
            (fault, "free space on it")
        }
        "disk_slow" => {
            let fault =
                format!("{id} is slow, keeps crashing or cannot be reached: others lead its partitions");
            (fault, "find the cause in its messages")
        }
        // `problems` reports a disk that fails.
        _ => return None,
    };
    Some(Problem::new(fault, next).of_node(id))
}

/// The warning about paused moves while none waits. `problems` reports moves that wait.
fn forgotten_pause(map: &MapView) -> Option<Problem> {
    let claims = map.claims.as_ref().filter(|claims| claims.paused && claims.to_move == 0)?;
    let by = claims.paused_by.as_deref().unwrap_or("an operator");
    let next =
        "`ringway resume` ends this; until then, no partition moves after a join, a drain or a lost disk";
    Some(Problem::new(format!("moves are paused by {by}"), next))
}

/// The warning about a certificate that is no longer valid, or not for long.
fn certificate(dates: &CertificateDates, now: SystemTime) -> Option<Problem> {
    let CertificateDates { file, not_before, not_after } = dates;
    let life = not_after.duration_since(*not_before).unwrap_or_default();
    let state = match not_after.duration_since(now) {
        Ok(left) if left >= CERTIFICATE_LEFT_MIN.min(life / 4) => return None,
        Ok(left) => format!("expires in {}", text::seconds(left.as_secs_f64())),
        Err(late) => {
            let since = text::seconds(late.duration().as_secs_f64());
            format!("expired {since} ago: clients refuse the connection")
        }
    };
    let fault = format!("the certificate in {} {state}", file.display());
    Some(Problem::new(fault, "renew it, and send SIGHUP to the proxy"))
}

/// Machines whose clock differs from the clocks of most others. The offsets in `reports` are relative to the clock of
/// this process, which has the name `here`.
fn wrong_clocks(here: &str, reports: &NodeReports) -> Vec<Problem> {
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
            return Some(Problem::new(fault, next));
        }
        let direction = if difference > 0 { "ahead of" } else { "behind" };
        let fault = format!("the clock of {id} is {time} {direction} the others: {consequence}");
        Some(Problem::new(fault, next).of_node(id))
    };
    clocks.iter().copied().filter_map(warning).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_whose_clock_differs_from_most_others_is_reported() {
        let faults = |offsets: &[i64]| -> Vec<String> {
            let offsets = offsets.iter().zip(1..).map(|(offset, n)| (format!("n{n}"), *offset)).collect();
            let reports = NodeReports { clock_offsets_ms: offsets, ..NodeReports::default() };
            wrong_clocks("this machine", &reports).into_iter().map(|warning| warning.fault).collect()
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
        assert!(
            here.len() == 1 && here[0].starts_with("the clock of this machine is 2.0 h ahead"),
            "{here:?}"
        );
    }

    #[test]
    fn backends_with_unresolved_hosts_are_named_in_warnings() {
        let backend = |n: usize, last_address| UnresolvedBackend {
            id: format!("web-{n}").parse().unwrap(),
            problem: format!("web-{n}.test does not exist"),
            last_address,
        };
        let last = Some("10.0.0.1".parse().unwrap());
        let faults = |backends: &[UnresolvedBackend]| -> Vec<String> {
            unresolved_hosts(backends).into_iter().map(|warning| warning.fault).collect()
        };
        assert_eq!(faults(&[]), Vec::<String>::new());
        let two = faults(&[backend(1, last), backend(2, None)]);
        assert!(two.len() == 2 && two[0].contains("web-2: web-2.test does not exist; until"), "{two:?}");
        assert!(two[1].contains("for web-1: ") && two[1].contains("a restart would forget it"), "{two:?}");
        let many = faults(&(1..20).map(|n| backend(n, None)).collect::<Vec<_>>());
        assert!(many.len() == 1 && many[0].contains("web-8, …: ") && !many[0].contains("web-9"), "{many:?}");
    }

    #[test]
    fn certificate_that_expires_soon_is_a_warning() {
        const DAY: u64 = 86_400;
        let at = |days: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(days * DAY);
        let fault = |life: u64, today: u64| {
            let dates =
                CertificateDates { file: "a.pem".into(), not_before: at(100), not_after: at(100 + life) };
            certificate(&dates, at(today)).map(|warning| warning.fault)
        };
        assert_eq!(fault(90, 180), None, "ten of ninety days are left");
        assert_eq!(fault(90, 188).as_deref(), Some("the certificate in a.pem expires in 2 days"));
        let expired = fault(90, 192);
        let expected = "the certificate in a.pem expired 2 days ago: clients refuse the connection";
        assert_eq!(expired.as_deref(), Some(expected));
        assert_eq!(fault(8, 105), None, "three of eight days are left");
        assert_eq!(fault(8, 107).as_deref(), Some("the certificate in a.pem expires in 24.0 h"));
    }
}
