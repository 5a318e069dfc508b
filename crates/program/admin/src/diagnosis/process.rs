//! The findings that only a process itself can make: in its traffic, its files, its tables and the gossip that it receives.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use ringway_control::ClusterView;
use ringway_control::backends::{OwnerChanges, RenamedBackend, UnresolvedBackend, UnusableEntry};
use ringway_reason::finding::{Code, Finding, Severity, Subject};

use super::latency::LatencyHistory;
use super::one_key::{self, KeyOrigin};
use super::requests::RequestHistory;
use super::unusual::UnusualNode;
use super::zones::{self, ProxyZone};
use crate::api::{
    MapView, MembersView, MissingPoolView, NodeHealth, NodePhase, NodeView, SourceKind, TableView,
};
use crate::hot::HotView;
use crate::{CertificateDates, announced, text};

/// For this long after the last message that could not be decrypted, its sender is named.
const UNDECRYPTED_SHOWN: Duration = Duration::from_secs(60);
/// Remaining validity of a certificate below which it is named. Certificates that are valid for less than a month are
/// named in the last quarter of their time.
const CERTIFICATE_LEFT_MIN: Duration = Duration::from_secs(7 * 86_400);
/// Largest number of backends that one warning names.
const UNRESOLVED_NAMED_MAX: usize = 8;
/// Largest number of unusable entries or renamed backends that one warning describes.
const ENTRIES_NAMED_MAX: usize = 5;

/// Smallest share of all requests for which a key is named.
const HOT_SHARE_MIN: f64 = 0.2;
/// Smallest request rate for which a key is named, unless its server is busier than the others. Any single server handles
/// fewer requests with ease.
const HOT_RATE_MIN: f64 = 100.0;

/// What a process knows about its own cluster or one of its pools, besides the map and the members.
pub struct OwnFacts<'f> {
    pub(crate) now: SystemTime,
    pub(crate) view: &'f ClusterView,
    pub(crate) zone: Option<ProxyZone>,
    /// The group of companions, with the servers of all its pools.
    pub(crate) group: Option<&'f ClusterView>,
    pub(crate) requests: &'f RequestHistory,
    pub(crate) latency: &'f LatencyHistory,
    pub(crate) unusual_nodes: &'f [UnusualNode],
    /// What the protocol advises for slow servers.
    pub(crate) slow_remedy: Option<&'static str>,
    pub(crate) hot: HotView,
    /// The row of a table that has the hottest key, in words.
    pub(crate) hot_row: Option<&'f str>,
    /// Set if nearly all sampled requests have the same key.
    pub(crate) origin_of_only_key: Option<KeyOrigin>,
    /// The backends have health checks, and none has passed one yet.
    pub(crate) is_unchecked: bool,
    /// The addresses at which the process takes requests.
    pub(crate) listeners: &'f [SocketAddr],
    pub(crate) certificates: Vec<CertificateDates>,
    pub(crate) tables: Vec<TableView>,
    /// What the protocol and the last reload have found.
    pub(crate) reported: Vec<Finding>,
}

pub(super) fn findings(own: &OwnFacts<'_>, members: &MembersView, map: &MapView) -> Vec<Finding> {
    let mut findings = own.reported.clone();
    findings.extend(own.view.broken_paths.iter().map(|path| {
        Finding::problem(
            Code::BrokenPath,
            Subject::Backend(path.id.to_string()),
            path.problem(),
            path.remedy(),
        )
    }));
    findings.extend(unchecked_servers(members, map).filter(|_| own.is_unchecked));
    findings.extend(own.tables.iter().flat_map(of_table));
    if members.backends.is_some() {
        findings.extend(map.nodes.iter().filter_map(|node| own.requests.own_backend(node, own.listeners)));
    }
    findings.extend(own.requests.findings());
    findings.extend(own.latency.finding(&members.protocol().unit));
    let hot_key = hot_key(own, members, map);
    findings.extend(own.unusual_nodes.iter().flat_map(|node| node.findings(hot_key.is_some())));
    if let Some(remedy) = own.slow_remedy {
        findings
            .iter_mut()
            .filter(|it| it.code == Code::Slow && it.clues.because.is_none())
            .for_each(|slow| slow.remedy = Some(remedy.to_owned()));
    }
    // In the store and in a pool without routes, the clients choose their keys, and one busy key is usual.
    if let Some(origin) = own.origin_of_only_key
        && members.backends.is_some()
        && members.protocol().has_routes
    {
        findings.extend(one_key::finding(origin, &own.requests.servers(), &map.nodes));
    }
    findings.extend(hot_key);
    let is_supervised = members.protocol().supervises_backends();
    let no_active_server = if is_supervised { None } else { announced::no_active_server(own.view, map) };
    match no_active_server {
        Some(finding) => findings.push(finding),
        None => findings.extend(map.nodes.iter().filter_map(|node| drained_node(node, own.view))),
    }
    findings.extend(own.group.and_then(|group| announced::suspended_eviction(own.view, group)));
    findings.extend(announced::findings(own.view, map));
    findings.extend(crate::stores::findings(own.view));
    findings.extend(zones::finding(own.zone.as_ref(), own.view.backends.as_ref(), map));
    if let Some(backends) = &own.view.backends {
        findings.extend(unresolved_hosts(&backends.unresolved, backends.owner_changes));
        findings.extend(unusable_entries(&backends.source, &backends.unusable, backends.owner_changes));
        // Without failover, the pending change names them, and no key has moved.
        if backends.owner_changes == OwnerChanges::AtOnce {
            findings.extend(renamed_backends(&backends.source, &backends.renamed));
        }
    }
    findings.extend(own.certificates.iter().filter_map(|dates| certificate(dates, own.now)));
    let undecrypted =
        own.view.last_undecrypted.filter(|last| own.view.taken_at < last.at + UNDECRYPTED_SHOWN);
    findings.extend(undecrypted.map(|last| {
        let fault = format!(
            "a process at {} sends gossip that the keyring of {} does not decrypt",
            last.from, members.asked
        );
        let remedy = "if it is a member of this cluster, give it the same keys (gossip.keyring_file)";
        Finding::warning(Code::WrongKeyring, Subject::Process, fault, remedy)
    }));
    findings
}

/// Servers count as alive until they fail several checks. A deployment must not go on meanwhile.
fn unchecked_servers(members: &MembersView, map: &MapView) -> Option<Finding> {
    map.nodes.iter().find(|node| node.health == NodeHealth::Alive)?;
    let fault = "no backend has passed a health check yet";
    let backends = members.backends.as_ref()?;
    let Some((id, error)) = backends.failing.first_key_value() else {
        return Some(Finding::problem(Code::NotChecked, Subject::Pool, fault, "wait a moment"));
    };
    let failure = backends.failure_of(id);
    let finding = Finding::problem(
        Code::NotChecked,
        Subject::Pool,
        format!("{fault}; {id}: {error}"),
        failure.step(true),
    );
    Some(finding.with_failure(failure).with_brief(fault.to_owned()))
}

/// The findings about a table.
fn of_table(table: &TableView) -> Vec<Finding> {
    let TableView { name, seconds, problem, missing_pool, holds, rows_on_hold, first_on_hold, .. } = table;
    let warning = |code, fault: &str, remedy: &str| {
        Finding::warning(code, Subject::Table(name.clone()), format!("table {name}: {fault}"), remedy)
    };
    let mut findings: Vec<_> =
        holds.iter().map(|hold| warning(Code::RowMoving, hold, "").without_remedy()).collect();
    findings.extend(problem.iter().map(|problem| Finding {
        // With rows in use, only changes are missing. But a hold cannot end without them.
        severity: if seconds.is_some() && holds.is_empty() { Severity::Warning } else { Severity::Problem },
        remedy: problem.next.clone(),
        ..warning(Code::TableUnusable, &problem.fault, "")
    }));
    findings.extend(missing_pool.iter().map(|MissingPoolView { pool, key }| {
        let fault = format!(
            "rows name the pool `{pool}`, which this proxy lacks, so their keys get 503; one is the row of `{key}`"
        );
        warning(Code::PoolMissing, &fault, "correct the rows, or add the pool to the file and reload")
    }));
    if *rows_on_hold > 0 {
        let keys = first_on_hold.join("`, `");
        let rows = match rows_on_hold - first_on_hold.len() {
            0 if *rows_on_hold == 1 => format!("the row of `{keys}` says"),
            0 => format!("the rows of `{keys}` say"),
            more => format!("the rows of `{keys}` and {more} more say"),
        };
        let fault = format!("{rows} `hold`: requests wait, and get 503 after `hold.time`");
        findings.push(warning(Code::RowsOnHold, &fault, "write a pool in place of `hold`"));
    }
    findings
}

/// A key that overloads its owner.
fn hot_key(own: &OwnFacts<'_>, members: &MembersView, map: &MapView) -> Option<Finding> {
    let key = own.hot.keys.iter().find(|key| !key.spread && key.share >= HOT_SHARE_MIN)?;
    if key.requests_per_second < HOT_RATE_MIN && !own.unusual_nodes.iter().any(UnusualNode::is_hot) {
        return None;
    }
    let partition = own.hot.partitions.iter().find(|hot| hot.partition == key.partition);
    let primary = partition.and_then(|hot| hot.primary.as_ref());
    let owner = primary.map_or_else(String::new, |id| format!(" and belongs to {id}"));
    let fault =
        format!("one key gets {:.0} % of the requests{owner}; its hash is {}", 100.0 * key.share, key.hash);
    let relief = if map.claims.is_some() && map.cluster.replicas > 1 {
        "keep its value in the clients, or read it from all copies (`reads: any`)"
    } else if members.backends.is_some() && members.protocol().fails_over {
        "if any backend can serve its reads, as caches can, write `spread: true` into the route; otherwise slow down the \
         client that sends them, and let `queue` protect the backend's other keys"
    } else {
        "slow down the client that sends them, or cache the responses in the clients"
    };
    let (fault, remedy) = match own.hot_row {
        Some(row) => {
            (format!("{fault}, and it is {row}"), format!("give that row a pool of its own, or {relief}"))
        }
        None => (fault, format!("`ringway explain KEY` shows a key's hash; {relief}")),
    };
    Some(Finding::warning(Code::HotKey, Subject::Pool, fault, remedy))
}

/// A drain that was forgotten keeps a server out of use.
fn drained_node(node: &NodeView, view: &ClusterView) -> Option<Finding> {
    let id = &node.id;
    // The findings about stores know their values.
    if view.servers.iter().flatten().any(|server| server.store.is_some()) {
        return None;
    }
    let (fault, remedy) = match (node.phase, view.backends.is_some()) {
        (NodePhase::Leaving, true) if view.servers.is_some() && node.owned > 0 => (
            format!("{id} is being drained, and still has its keys"),
            format!("keep it running until they have moved; `ringway activate {id}` takes the drain back"),
        ),
        (NodePhase::Leaving, true) if view.servers.is_some() => (
            format!("{id} is drained: other backends get its keys"),
            format!(
                "stop it when its values are needed no more; `ringway activate {id}` takes the drain back"
            ),
        ),
        (NodePhase::Leaving, true)
            if view.backends.iter().any(|list| SourceKind::of(&list.source) == SourceKind::Kubernetes) =>
        {
            (
                format!("{id} is drained: other pods have its keys"),
                "a deleted pod needs no step; otherwise take its name out of `kubernetes.drain`".to_owned(),
            )
        }
        (NodePhase::Leaving, true) => (
            format!("{id} is drained: other backends have its keys"),
            "take `drain: true` out of the list to use the backend again".to_owned(),
        ),
        (NodePhase::Leaving, false) if node.health == NodeHealth::Alive => (
            format!("{id} is being drained: it ends when other nodes have its partitions"),
            format!("`ringway activate {id}` takes the drain back"),
        ),
        _ => return None,
    };
    let finding = Finding::warning(Code::Drained, Subject::Backend(id.clone()), fault, remedy);
    // An operator who reads "is drained" switches the backend off.
    let has_keys = view.backends.is_none() || node.owned > 0;
    Some(if has_keys { finding.with_headline(format!("{id} is being drained")) } else { finding })
}

/// The warnings about backends whose host names do not resolve: those that are left out, and those that a restart would
/// leave out.
fn unresolved_hosts(unresolved: &[UnresolvedBackend], owner_changes: OwnerChanges) -> Vec<Finding> {
    let (resolved_before, left_out): (Vec<_>, Vec<_>) =
        unresolved.iter().partition(|backend| backend.last_address.is_some());
    let warning = |backends: &[&UnresolvedBackend], consequence: &str| {
        let first = backends.first()?;
        let ids: Vec<&str> =
            backends.iter().take(UNRESOLVED_NAMED_MAX).map(|backend| backend.id.as_str()).collect();
        let more = if backends.len() > ids.len() { ", …" } else { "" };
        let fault =
            format!("no address is found for {}{more}: {}; {consequence}", ids.join(", "), first.problem);
        let subject =
            if backends.len() == 1 { Subject::Backend(first.id.to_string()) } else { Subject::Pool };
        Some(Finding::warning(
            Code::HostUnresolved,
            subject,
            fault,
            "correct the host name in the list or in DNS",
        ))
    };
    let consequence = match owner_changes {
        OwnerChanges::AtOnce => "until then, other backends get the keys",
        OwnerChanges::ByCommit => "until then, requests for its keys get 503",
    };
    let left_out = warning(&left_out, consequence);
    let resolved_before =
        warning(&resolved_before, "the last address stays in use, but a restart would forget it");
    left_out.into_iter().chain(resolved_before).collect()
}

/// The warnings about unusable entries: those that are left out, and those that a restart would leave out.
fn unusable_entries(source: &str, unusable: &[UnusableEntry], owner_changes: OwnerChanges) -> Vec<Finding> {
    let (kept, left_out): (Vec<_>, Vec<_>) = unusable.iter().partition(|entry| entry.keeps_previous);
    let warning = |entries: &[&UnusableEntry], consequence: &str, remedy: &str| {
        let count = match entries.len() {
            0 => return None,
            1 => "an entry".to_owned(),
            count => format!("{count} entries"),
        };
        let problems = first_few(entries.iter().map(|entry| entry.problem.clone()), " | ");
        let fault = format!("{source} has {count} that cannot be used, {consequence}: {problems}");
        Some(Finding::warning(Code::EntryUnusable, Subject::Pool, fault, remedy))
    };
    let left_out = warning(&left_out, "left out of the list", "correct or remove each in the source");
    let remedy = match owner_changes {
        OwnerChanges::AtOnce => {
            "correct each in the source: a proxy that starts lacks the last valid form, and moves the keys"
        }
        OwnerChanges::ByCommit => {
            "correct each in the source: a proxy that starts lacks the last valid form, and cannot serve the keys"
        }
    };
    left_out.into_iter().chain(warning(&kept, "kept in the last valid form", remedy)).collect()
}

/// The warning about SRV targets whose names have changed.
fn renamed_backends(source: &str, renamed: &[RenamedBackend]) -> Option<Finding> {
    renamed.first()?;
    let changes = first_few(renamed.iter().map(|it| format!("{} to {}", it.from, it.to)), ", ");
    let fault = format!("a change of other SRV records has renamed {changes}, so keys have moved");
    let remedy = format!(
        "to prevent that, set `names: host_and_port` in {source} at all proxies; this moves most keys once"
    );
    Some(Finding::warning(Code::BackendRenamed, Subject::Pool, fault, remedy))
}

fn first_few(texts: impl ExactSizeIterator<Item = String>, separator: &str) -> String {
    let more = (texts.len() > ENTRIES_NAMED_MAX).then(|| "…".to_owned());
    texts.take(ENTRIES_NAMED_MAX).chain(more).collect::<Vec<_>>().join(separator)
}

/// The warning about a certificate that is no longer valid, or not for long.
fn certificate(dates: &CertificateDates, now: SystemTime) -> Option<Finding> {
    let CertificateDates { file, not_before, not_after } = dates;
    let life = not_after.duration_since(*not_before).unwrap_or_default();
    let state = match not_after.duration_since(now) {
        Ok(left) if left >= CERTIFICATE_LEFT_MIN.min(life / 4) => return None,
        Ok(left) => format!("expires in {}", text::seconds(left.as_secs_f64())),
        Err(late) => {
            let since = text::seconds(late.duration().as_secs_f64());
            format!("expired {since} ago: handshakes fail")
        }
    };
    let fault = format!("the certificate in {} {state}", file.display());
    let warning = Finding::warning(
        Code::Certificate,
        Subject::Process,
        fault,
        "renew it; new files are in use within 20 s",
    );
    Some(if *not_after < now { Finding { severity: Severity::Problem, ..warning } } else { warning })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backends_with_unresolved_hosts_are_named_in_warnings() {
        let backend = |n: usize, last_address| UnresolvedBackend {
            id: format!("web-{n}").parse().unwrap(),
            problem: format!("web-{n}.test does not exist"),
            last_address,
        };
        let last = Some("10.0.0.1".parse().unwrap());
        let faults = |backends: &[UnresolvedBackend]| -> Vec<String> {
            unresolved_hosts(backends, OwnerChanges::AtOnce)
                .into_iter()
                .map(|warning| warning.fault)
                .collect()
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
        let expected = "the certificate in a.pem expired 2 days ago: handshakes fail";
        assert_eq!(expired.as_deref(), Some(expected));
        assert_eq!(fault(8, 105), None, "three of eight days are left");
        assert_eq!(fault(8, 107).as_deref(), Some("the certificate in a.pem expires in 24.0 h"));
    }

    #[test]
    fn unusable_entries_and_renamed_backends_are_named_in_warnings() {
        let entry =
            |n| UnusableEntry { keeps_previous: n == 0, ..UnusableEntry::new(None, &format!("key {n}")) };
        assert!(
            unusable_entries("backends.etcd", &[], OwnerChanges::AtOnce).is_empty()
                && renamed_backends("", &[]).is_none()
        );
        let found =
            unusable_entries("backends.etcd", &(0..8).map(entry).collect::<Vec<_>>(), OwnerChanges::AtOnce);
        assert!(
            found[0].fault.contains("has 7 entries") && found[0].fault.ends_with("key 5 | …"),
            "{found:?}"
        );
        assert!(found[1].fault.ends_with("kept in the last valid form: key 0"), "{found:?}");
        let renamed = RenamedBackend { from: "a".parse().unwrap(), to: "a-80".parse().unwrap() };
        let found = renamed_backends("pools.web.dns", &[renamed]).unwrap();
        assert!(found.fault.contains("a to a-80"), "{found:?}");
        assert!(found.remedy.unwrap().contains("`names: host_and_port` in pools.web.dns"));
    }
}
