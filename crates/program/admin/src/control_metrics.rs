//! Metrics of the map, the members and gossip. Their values are read at each scrape.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ringway_control::MemberKind;
use ringway_member::clock::Clock;
use ringway_member::{ClusterView, Member};
use ringway_proxy::metrics::{ControlSample, Metric, Metrics, RegisterError, Series};
use ringway_topology::{Health, Map, NodeEntry, NodeIndex, Partition, Phase, ServiceState, SnapshotCell};
use tokio::sync::watch;

use crate::api::NodeHealth;
use crate::desired::draining;

/// A member of a gossip group during one scrape.
struct MemberScrape {
    map: Arc<Map>,
    view: Arc<ClusterView>,
    socket_events: Vec<(&'static str, u64)>,
}

impl MemberScrape {
    fn lacks_live_copy(&self, partition: Partition) -> bool {
        let owners = self.map.owners(partition);
        let mut owners = owners.as_slice().iter().filter_map(|owner| self.map.node(*owner));
        self.map.service(partition).copies_missing > 0 || owners.any(|node| is_down(&self.view, node))
    }
}

const MEMBER_METRICS: &[Metric<MemberScrape>] = &[
    Metric::gauge(
        "partitions_short_of_copies",
        "Partitions with fewer than cluster.replicas copies, because disks or nodes are missing (claimed ownership).",
        |member| Series::single(member.map.service_counts().short_of_copies),
    ),
    Metric::gauge(
        "partitions_short_of_live_copies",
        "Partitions that are short of copies, or have an owner that is down.",
        |member| {
            Series::single(member.map.partitions().filter(|it| member.lacks_live_copy(*it)).count() as u64)
        },
    ),
    Metric::gauge(
        "partitions_held_back",
        "Partitions with an earlier claim in the map, because the primary of the latest claim is unknown here.",
        |member| Series::single(member.view.ownership.partitions_held_back as u64),
    ),
    Metric::counter(
        "claims_out_of_range_total",
        "Claims ignored because the cluster has no such partition.",
        |member| Series::single(member.view.plane.claims_out_of_range),
    ),
    Metric::counter(
        "claim_conflicts_total",
        "Pairs of claims with the same partition and epoch, and different owners. Must stay 0.",
        |member| Series::single(member.view.plane.claim_conflicts),
    ),
    Metric::counter(
        "hints_refused_total",
        "Claims in 421 responses that were ignored: not newer, or with an unknown partition or owner.",
        |member| Series::single(member.view.plane.hints_refused),
    ),
    Metric::counter(
        "hints_lapsed_total",
        "Claims in 421 responses that were dropped, because gossip did not confirm them in time.",
        |member| Series::single(member.view.plane.hints_lapsed),
    ),
    Metric::gauge(
        "nodes_missing",
        "Nodes missing from the gossip group. This process searches for them at the seeds and their last addresses.",
        |member| Series::single(member.view.missing.len() as u64),
    ),
    Metric::counter(
        "node_searches_total",
        "Searches of this process for missing nodes, or for any other member.",
        |member| Series::single(member.view.plane.searches),
    ),
    Metric::gauge(
        "broken_paths",
        "Live members that this process reaches only in part, for example because of a firewall; `ringway status` names them.",
        |member| Series::single(member.view.broken_paths.len() as u64),
    ),
    Metric::gauge(
        "moves_paused",
        "Whether an operator has paused the moves of partitions: 1 or 0.",
        |member| {
            Series::single(member.view.ownership.pause.as_ref().is_some_and(|pause| pause.paused).into())
        },
    ),
    Metric::gauge("node_down", "1 for each storage node that is down and owns partitions.", |member| {
        let MemberScrape { map, view, .. } = member;
        let mut owners = BTreeSet::<NodeIndex>::new();
        map.partitions().for_each(|partition| owners.extend(map.owners(partition).as_slice()));
        let down = owners.into_iter().filter_map(|owner| map.node(owner)).filter(|node| is_down(view, node));
        down.map(|node| Series::new(1.0).node(node.id.as_str())).collect()
    }),
    Metric::gauge("node_draining", "1 for each running storage node that is being drained.", |member| {
        draining(&member.map, &member.view).map(|node| Series::new(1.0).node(node.id.as_str())).collect()
    }),
    Metric::gauge(
        "keyring_version",
        "Version of the cluster's keyring in use here; 0 without a keyring, and with one that was written by hand.",
        |member| Series::single(member.view.keyring.as_ref().map_or(0, |keyring| keyring.version)),
    ),
    Metric::gauge("keyring_keys", "Keys in the keyring in use here; 0 without a keyring.", |member| {
        Series::single(member.view.keyring.as_ref().map_or(0, |keyring| keyring.marks.len() as u64))
    }),
    Metric::gauge(
        "keyring_members_unconfirmed",
        "Members that are alive or may come back, and have not confirmed that this keyring is on their disk.",
        |member| {
            let keyring = member.view.keyring.as_ref();
            Series::single(keyring.map_or(0, |keyring| keyring.unconfirmed(false).count() as u64))
        },
    ),
    Metric::gauge("gossip_tree_links", "Links to neighbours in the broadcast tree, by state.", |member| {
        let links = member.view.tree_links;
        let states = [("eager", links.eager), ("lazy", links.lazy), ("unconfirmed", links.unconfirmed)];
        Series::by_label("state", states)
    }),
    Metric::counter(
        "gossip_events_total",
        "Actions and refusals of the gossip protocol, by event.",
        |member| {
            Series::by_label(
                "event",
                member.view.stats.fields().into_iter().filter(|(name, _)| !is_packets(name)),
            )
        },
    ),
    Metric::counter(
        "member_events_total",
        "Actions and refusals of the gossip sockets, by event.",
        |member| Series::by_label("event", member.socket_events.iter().copied()),
    ),
];

const MAP_METRICS: &[Metric<u64>] =
    &[Metric::counter("maps_published_total", "Maps published to the workers.", |count| {
        Series::single(*count)
    })];

const LIST_METRICS: &[Metric<Vec<ObservedList>>] = &[
    Metric::gauge(
        "backend_unresolved",
        "1 for each listed backend whose host name does not resolve.",
        |lists| {
            by_list(lists, |list| {
                let unresolved = list.view.backends.iter().flat_map(|listed| &listed.unresolved);
                unresolved.map(|backend| list.flag(backend.id.as_str(), true)).collect()
            })
        },
    ),
    Metric::gauge(
        "backend_drained",
        "1 for each backend that the list drains, so that other backends have its keys.",
        |lists| {
            by_list(lists, |list| {
                let drained = list.map.nodes().iter().filter(|node| node.phase == Phase::Leaving);
                drained.map(|node| list.flag(node.id.as_str(), true)).collect()
            })
        },
    ),
    Metric::gauge(
        "backend_slow_start_ratio",
        "For each warming backend, the elapsed share of `slow_start`: 0 to 1.",
        |lists| {
            by_list(lists, |list| {
                let warming = list.ramp.iter().flat_map(|ramp| ramp.warming(&list.map));
                warming
                    .map(|(id, it)| Series::new(f64::from(it) / 100.0).node(&list.node_name(&id)))
                    .collect()
            })
        },
    ),
    Metric::gauge("backend_up", "Whether the health checks of a listed backend succeed: 1 or 0.", |lists| {
        by_list(lists, |list| {
            let servers = list.view.members.iter().filter(|member| member.kind == Some(MemberKind::Node));
            servers.map(|server| list.flag(&server.id, server.ready)).collect()
        })
    }),
    Metric::gauge(
        "backends_unusable_entries",
        "Entries of the list of backends that are invalid or contradict others; `ringway status` names them.",
        |lists| {
            by_list(lists, |list| {
                let count = list.view.backends.as_ref().map_or(0, |listed| listed.unusable.len());
                vec![Series::of_count(count as u64).label("pool", list.pool.as_deref().unwrap_or_default())]
            })
        },
    ),
    Metric::gauge(
        "backends_readable",
        "Whether the last read of the list of backends succeeded: 1 or 0. ringway_map_age_seconds is the list's age.",
        |lists| {
            by_list(lists, |list| {
                let is_readable = list.view.backends.as_ref().is_some_and(|listed| listed.problem.is_none());
                vec![
                    Series::of_count(is_readable.into())
                        .label("pool", list.pool.as_deref().unwrap_or_default()),
                ]
            })
        },
    ),
];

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
    let (snapshot, views, stats) = (member.snapshot(), member.views(), member.stats_reader());
    metrics.declare(MEMBER_METRICS, move || {
        let view = Arc::clone(&views.borrow());
        MemberScrape { map: snapshot.load(), view, socket_events: stats().fields().into_iter().collect() }
    })?;
    let views = member.views();
    metrics.declare(MAP_METRICS, move || views.borrow().plane.maps_published)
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
    metrics.declare(MAP_METRICS, move || maps.borrow().plane.maps_published)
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
    /// Their slow starts.
    pub ramp: Option<Arc<ringway_dispatch::SharedRamp>>,
}

impl ObservedList {
    /// The names of the servers in metrics.
    pub fn node_names(&self) -> impl Iterator<Item = String> {
        self.map.nodes().iter().map(|node| self.node_name(node.id.as_str()))
    }

    /// 1 or 0 for a server.
    fn flag(&self, id: &str, value: bool) -> Series {
        Series::of_count(value.into()).node(&self.node_name(id))
    }

    pub(crate) fn node_name(&self, id: &str) -> String {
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
    metrics.show_nodes(move || {
        map.load().nodes().iter().map(|node| node.id.to_string()).chain(in_pools()).collect()
    });
}

/// Registers the metrics of all ordinary servers.
///
/// # Errors
/// Like [`observe`].
pub fn observe_lists(
    metrics: &Metrics,
    lists: impl Fn() -> Vec<ObservedList> + Send + Sync + 'static,
) -> Result<(), RegisterError> {
    let lists = Arc::new(lists);
    let for_stores = Arc::clone(&lists);
    metrics.declare(crate::stores::METRICS, move || for_stores())?;
    metrics.declare(LIST_METRICS, move || lists())
}

fn by_list(lists: &[ObservedList], series_of: fn(&ObservedList) -> Vec<Series>) -> Vec<Series> {
    lists.iter().flat_map(series_of).collect()
}

/// A process that has started after a node's crash has no verdict on the node, and only misses it.
fn is_down(view: &ClusterView, node: &NodeEntry) -> bool {
    node.health.is_down() || (node.health == Health::Unknown && view.missing.binary_search(&node.id).is_ok())
}

fn is_packets(name: &str) -> bool {
    ["datagrams_", "streams_", "dropped_"].iter().any(|prefix| name.starts_with(prefix))
}

fn sample(map: &Map, view: &ClusterView) -> ControlSample {
    let mut members = BTreeMap::from([("alive", 0), ("suspect", 0), ("dead", 0), ("left", 0)]);
    for member in &view.members {
        *members.entry(NodeHealth::from(member.state).as_str()).or_default() += 1;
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
