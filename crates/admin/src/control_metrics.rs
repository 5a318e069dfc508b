//! Metrics of the map, the members and gossip. Their values are read at each scrape.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ringway_control::MemberKind;
use ringway_member::clock::Clock;
use ringway_member::{ClusterView, Member, PlaneStats};
use ringway_proxy::metrics::{ControlSample, Family, Kind, Metric, Metrics, Point, RegisterError, Series};
use ringway_topology::{Map, NodeId, Phase, ServiceState, SnapshotCell};
use tokio::sync::watch;

use crate::desired::draining;
use crate::text;

const GOSSIP_EVENTS: Family = Family {
    name: "gossip_events_total",
    help: "Actions and refusals of the gossip protocol, by event.",
    kind: Kind::Counter,
    label: Some("event"),
};
const MEMBER_EVENTS: Family = Family {
    name: "member_events_total",
    help: "Actions and refusals of the gossip sockets, by event.",
    kind: Kind::Counter,
    label: Some("event"),
};
const MAPS: Family = Family {
    name: "maps_published_total",
    help: "Maps published to the workers.",
    kind: Kind::Counter,
    label: None,
};

const BACKEND_UP: Family = Family {
    name: "backend_up",
    help: "Whether the health checks of a listed backend succeed: 1 or 0.",
    kind: Kind::Gauge,
    label: Some("node"),
};
const BACKENDS_READABLE: Family = Family {
    name: "backends_readable",
    help: "Whether the last read of the list of backends succeeded: 1 or 0. ringway_map_age_seconds is the list's age.",
    kind: Kind::Gauge,
    // Empty for the list outside pools.
    label: Some("pool"),
};

const BACKEND_UNRESOLVED: Family = Family {
    name: "backend_unresolved",
    help: "1 for each listed backend whose host name does not resolve.",
    kind: Kind::Gauge,
    label: Some("node"),
};
const BACKEND_DRAINED: Family = Family {
    name: "backend_drained",
    help: "1 for each backend that the list drains, so that other servers have its keys.",
    kind: Kind::Gauge,
    label: Some("node"),
};
const NODE_DRAINING: Family = Family {
    name: "node_draining",
    help: "1 for each running storage node that is being drained.",
    kind: Kind::Gauge,
    label: Some("node"),
};
const MOVES_PAUSED: Family = Family {
    name: "moves_paused",
    help: "Whether an operator has paused the moves of partitions: 1 or 0.",
    kind: Kind::Gauge,
    label: None,
};

const SHORT_OF_COPIES: Family = Family {
    name: "partitions_short_of_copies",
    help: "Partitions with fewer than cluster.replicas copies, because disks or nodes are missing (claimed ownership).",
    kind: Kind::Gauge,
    label: None,
};
const HELD_BACK: Family = Family {
    name: "partitions_held_back",
    help: "Partitions with an earlier claim in the map, because the primary of the latest claim is unknown here.",
    kind: Kind::Gauge,
    label: None,
};
const NODES_MISSING: Family = Family {
    name: "nodes_missing",
    help: "Nodes missing from the gossip group. This process searches for them at the seeds and their last addresses.",
    kind: Kind::Gauge,
    label: None,
};
const NODE_SEARCHES: Family = Family {
    name: "node_searches_total",
    help: "Searches of this process for missing nodes, or for any other member.",
    kind: Kind::Counter,
    label: None,
};
const BROKEN_PATHS: Family = Family {
    name: "broken_paths",
    help: "Live members that this process reaches only in part, for example because of a firewall; `ringway status` names them.",
    kind: Kind::Gauge,
    label: None,
};
const CLAIMS_OUT_OF_RANGE: Family = Family {
    name: "claims_out_of_range_total",
    help: "Claims ignored because the cluster has no such partition.",
    kind: Kind::Counter,
    label: None,
};
const CLAIM_CONFLICTS: Family = Family {
    name: "claim_conflicts_total",
    help: "Pairs of claims with the same partition and epoch, and different owners. Must stay 0.",
    kind: Kind::Counter,
    label: None,
};
const HINTS_REFUSED: Family = Family {
    name: "hints_refused_total",
    help: "Claims in 421 responses that were ignored: not newer, or with an unknown partition or owner.",
    kind: Kind::Counter,
    label: None,
};
const HINTS_LAPSED: Family = Family {
    name: "hints_lapsed_total",
    help: "Claims in 421 responses that were dropped, because gossip did not confirm them in time.",
    kind: Kind::Counter,
    label: None,
};

const KEYRING_VERSION: Family = Family {
    name: "keyring_version",
    help: "Version of the cluster's keyring in use here; 0 without a keyring, and with one that was written by hand.",
    kind: Kind::Gauge,
    label: None,
};
const KEYRING_KEYS: Family = Family {
    name: "keyring_keys",
    help: "Keys in the keyring in use here; 0 without a keyring.",
    kind: Kind::Gauge,
    label: None,
};
const KEYRING_UNCONFIRMED: Family = Family {
    name: "keyring_members_unconfirmed",
    help: "Members that are alive or may come back, and have not confirmed that this keyring is on their disk.",
    kind: Kind::Gauge,
    label: None,
};

/// The number of partitions that no node serves according to the nodes themselves, as `ringway status` has it. Gossip does
/// not know of owners that are alive and have no primary. The admin listener asks the nodes after a scrape.
pub type UnservedPartitions = Arc<AtomicU64>;

/// Registers the metrics of a member of a gossip group.
///
/// # Errors
/// The metrics are already registered. A process can have only one control plane.
pub fn observe(
    metrics: &Metrics,
    member: &Member,
    unserved: UnservedPartitions,
) -> Result<(), RegisterError> {
    let (snapshot, views) = (member.snapshot(), member.views());
    metrics.observe_control(move || {
        let mut sample = sample(&snapshot.load(), &views.borrow());
        count_without_primary(&mut sample.partitions, unserved.load(Ordering::Relaxed));
        sample
    })?;
    let snapshot = member.snapshot();
    metrics.observe(vec![SHORT_OF_COPIES], move || {
        vec![single(snapshot.load().service_counts().short_of_copies)]
    })?;
    let views = member.views();
    let families = vec![HELD_BACK, CLAIMS_OUT_OF_RANGE, CLAIM_CONFLICTS, HINTS_REFUSED, HINTS_LAPSED];
    metrics.observe(families, move || {
        let view = Arc::clone(&views.borrow());
        let PlaneStats { claims_out_of_range, claim_conflicts, hints_refused, hints_lapsed, .. } = view.plane;
        let held_back = view.ownership.partitions_held_back as u64;
        let values = [held_back, claims_out_of_range, claim_conflicts, hints_refused, hints_lapsed];
        values.into_iter().map(single).collect()
    })?;
    let views = member.views();
    metrics.observe(vec![NODES_MISSING, NODE_SEARCHES, BROKEN_PATHS, MOVES_PAUSED], move || {
        let view = Arc::clone(&views.borrow());
        let is_paused = view.ownership.pause.as_ref().is_some_and(|pause| pause.paused);
        let (missing, broken_paths) = (view.missing.len() as u64, view.broken_paths.len() as u64);
        let values = [missing, view.plane.searches, broken_paths, u64::from(is_paused)];
        values.into_iter().map(single).collect()
    })?;
    let (snapshot, views) = (member.snapshot(), member.views());
    metrics.observe(vec![NODE_DRAINING], move || {
        let map = snapshot.load();
        vec![draining(&map, &views.borrow()).map(|node| node_point(&node.id)).collect()]
    })?;
    let views = member.views();
    metrics.observe(vec![KEYRING_VERSION, KEYRING_KEYS, KEYRING_UNCONFIRMED], move || {
        let view = Arc::clone(&views.borrow());
        let values = view.keyring.as_ref().map_or([0; 3], |keyring| {
            [keyring.version, keyring.marks.len() as u64, keyring.unconfirmed(false).count() as u64]
        });
        values.into_iter().map(single).collect()
    })?;
    let (views, stats) = (member.views(), member.stats_reader());
    metrics.observe(vec![GOSSIP_EVENTS, MEMBER_EVENTS, MAPS], move || {
        let view = Arc::clone(&views.borrow());
        let events = view.stats.fields().into_iter().filter(|(name, _)| !is_packets(name));
        vec![points(events), points(stats().fields()), single(view.plane.maps_published)]
    })
}

/// Registers the metrics of a proxy that is in no gossip group.
///
/// # Errors
/// Like [`observe`].
pub fn observe_backends(
    metrics: &Metrics,
    snapshot: SnapshotCell,
    views: watch::Receiver<Arc<ClusterView>>,
) -> Result<(), RegisterError> {
    let maps = views.clone();
    metrics.observe_control(move || sample(&snapshot.load(), &views.borrow()))?;
    metrics.observe(vec![MAPS], move || vec![single(maps.borrow().plane.maps_published)])
}

/// Marks the process as a proxy.
///
/// # Errors
/// Like [`observe`].
pub fn observe_proxy(metrics: &Metrics) -> Result<(), RegisterError> {
    const PROXY: &[Metric<()>] = &[Metric::gauge(
        "proxy_info",
        "Always 1, and only at proxies. A request through a proxy also counts at the storage node that serves it.",
        |()| vec![Series::new(1.0)],
    )];
    metrics.declare(PROXY, || ())
}

/// A list of ordinary servers at one moment.
pub struct ObservedList {
    /// The pool of the servers, if it has a name.
    pub pool: Option<String>,
    /// The map of the servers.
    pub map: Arc<Map>,
    /// Their health.
    pub view: Arc<ClusterView>,
}

impl ObservedList {
    /// The names of the servers in metrics.
    pub fn node_names(&self) -> impl Iterator<Item = String> {
        self.map.nodes().iter().map(|node| self.node_name(node.id.as_str()))
    }

    fn node_name(&self, id: &str) -> String {
        self.pool.as_ref().map_or_else(|| id.to_owned(), |pool| format!("{pool}/{id}"))
    }
}

/// Lets the counters of the nodes in `map` exist before their first request. `in_pools` returns the servers of pools, each
/// as `POOL/NODE`.
pub fn show_nodes(
    metrics: &Metrics,
    map: SnapshotCell,
    in_pools: impl Fn() -> Vec<String> + Send + Sync + 'static,
) {
    metrics.show_nodes(move || map.load().nodes().iter().map(|node| node.id.to_string()).chain(in_pools()).collect());
}

/// Registers the metrics of all ordinary servers.
///
/// # Errors
/// Like [`observe`].
pub fn observe_lists(
    metrics: &Metrics,
    lists: impl Fn() -> Vec<ObservedList> + Send + Sync + 'static,
) -> Result<(), RegisterError> {
    metrics.observe(vec![BACKEND_UNRESOLVED, BACKEND_DRAINED, BACKEND_UP, BACKENDS_READABLE], move || {
        let mut points = vec![Vec::new(); 4];
        for ObservedList { pool, map, view } in lists() {
            let name = |id: &str| pool.as_ref().map_or_else(|| id.to_owned(), |pool| format!("{pool}/{id}"));
            let point = |id: &str, value: bool| Point { label: name(id), value: f64::from(u8::from(value)) };
            let unresolved = view.backends.iter().flat_map(|listed| &listed.unresolved);
            points[0].extend(unresolved.map(|backend| point(backend.id.as_str(), true)));
            let drained = map.nodes().iter().filter(|node| node.phase == Phase::Leaving);
            points[1].extend(drained.map(|node| point(node.id.as_str(), true)));
            let servers = view.members.iter().filter(|member| member.kind == Some(MemberKind::Node));
            points[2].extend(servers.map(|server| point(&server.id, server.ready)));
            let is_readable = view.backends.as_ref().is_some_and(|listed| listed.problem.is_none());
            let label = pool.unwrap_or_default();
            points[3].push(Point { label, value: f64::from(u8::from(is_readable)) });
        }
        points
    })
}

/// 1 for this node.
fn node_point(id: &NodeId) -> Point {
    Point { label: id.to_string(), value: 1.0 }
}

fn single(value: u64) -> Vec<Point> {
    vec![Point { label: String::new(), value: value as f64 }]
}

fn points(fields: impl IntoIterator<Item = (&'static str, u64)>) -> Vec<Point> {
    fields.into_iter().map(|(name, count)| Point { label: name.to_owned(), value: count as f64 }).collect()
}

fn is_packets(name: &str) -> bool {
    ["datagrams_", "streams_", "dropped_"].iter().any(|prefix| name.starts_with(prefix))
}

fn sample(map: &Map, view: &ClusterView) -> ControlSample {
    let mut members = BTreeMap::from([("alive", 0), ("suspect", 0), ("dead", 0), ("left", 0)]);
    for member in &view.members {
        *members.entry(text::state(member.state)).or_default() += 1;
    }
    ControlSample {
        map_epochs: map.partitions().map(|partition| map.epoch(partition).0).sum(),
        map_age: view.confirmed_at.map(|at| Clock::now().saturating_sub(at)),
        partitions: partitions(map),
        members,
        gossip_packets: view.stats.fields().into_iter().filter(|(name, _)| is_packets(name)).collect(),
    }
}

/// The number of partitions in each service state.
fn partitions(map: &Map) -> BTreeMap<&'static str, u64> {
    let counts = map.service_counts();
    ServiceState::ALL.into_iter().map(|state| (state.as_str(), counts.of(state))).collect()
}

/// Takes those of the `unserved` partitions out of the served ones that no other state explains.
fn count_without_primary(partitions: &mut BTreeMap<&'static str, u64>, unserved: u64) {
    let all: u64 = partitions.values().sum();
    let served = partitions.entry(ServiceState::Served.as_str()).or_default();
    let without_primary = served.saturating_sub(all.saturating_sub(unserved));
    *served -= without_primary;
    partitions.insert("no_primary", without_primary);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_that_no_node_reports_as_served_do_not_count_as_served() {
        for (unserved, served, no_primary) in [(0, 60, 0), (4, 60, 0), (10, 54, 6), (64, 0, 60)] {
            let mut partitions = BTreeMap::from([("served", 60), ("no_majority", 4)]);
            count_without_primary(&mut partitions, unserved);
            assert_eq!((partitions["served"], partitions["no_primary"]), (served, no_primary), "{unserved}");
        }
    }
}
