//! Sends a client's request on, by the request path of a proxy. Each destination has a router with that one backend.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use ringway_proxy::body::ROUTER_PATIENCE;
use ringway_proxy::metrics::WorkerMetrics;
use ringway_proxy::{
    ClaimHints, ClusterFeed, KeySource, RouteMatch, RouteOptions, Router, RouterError, Routers,
    RoutingOptions,
};
use ringway_topology::map::ClaimTable;
use ringway_topology::{
    ClusterSettings, Health, Map, NodeEntry, NodeIndex, PartitionCount, Phase, SnapshotCell, StoreId, Weight,
};
use tokio::sync::watch;

/// Largest number of routers to other companions. Addresses that are out of use go with the rest.
const ROUTERS_MAX: usize = 1_024;

/// The routers of one worker.
pub(crate) struct WorkerRouters {
    pub(crate) to_store: Router,
    to_peers: RefCell<BTreeMap<SocketAddr, Router>>,
    metrics: WorkerMetrics,
    /// No map ever changes.
    map_changes: watch::Sender<u64>,
}

impl WorkerRouters {
    pub(crate) fn new(store: SocketAddr, metrics: WorkerMetrics) -> Self {
        let map_changes = watch::Sender::new(0);
        let to_store =
            routers("store", store, &map_changes).expect("the options are valid").make(metrics.clone());
        Self { to_store, to_peers: RefCell::default(), metrics, map_changes }
    }

    pub(crate) fn to_peer(&self, address: SocketAddr) -> Router {
        let mut all = self.to_peers.borrow_mut();
        if all.len() == ROUTERS_MAX {
            all.clear();
        }
        let make = || routers("peer", address, &self.map_changes).expect("the options are valid");
        all.entry(address).or_insert_with(|| make().make(self.metrics.clone())).clone()
    }
}

fn routers(name: &str, address: SocketAddr, changes: &watch::Sender<u64>) -> Result<Routers, RouterError> {
    let backend = NodeEntry {
        id: name.parse().expect("a valid name"),
        zone: "default".parse().expect("a valid name"),
        weight: Weight::ONE,
        store: StoreId(0),
        data: address,
        peer: None,
        phase: Phase::Active,
        health: Health::Alive,
        multiplexes: false,
    };
    let one = PartitionCount::new(1).expect("a power of two");
    let settings = ClusterSettings::new(name.parse().expect("a valid name"), one);
    let claims = ClaimTable::derived(1, [&[NodeIndex(0)][..]]);
    let feed = ClusterFeed {
        snapshot: SnapshotCell::new(Map::new(Arc::new(settings), vec![backend], Arc::new(claims))),
        changed: changes.subscribe(),
        ready: Arc::new(|| true),
        hints: ClaimHints::default(),
    };
    // A request with a key waits through a short restart of its backend.
    let route = RouteOptions {
        name: name.to_owned(),
        matching: RouteMatch::default(),
        key: KeySource::Target,
        ..RouteOptions::store()
    };
    let mut options =
        RoutingOptions { routes: vec![route], failover: Some(false), ..RoutingOptions::default() };
    options.headers.plain_backends = true;
    // A request may return to a companion with a newer claim, which is no loop.
    options.headers.via = false;
    options.upstream.total_timeout = ROUTER_PATIENCE;
    options.upstream.head_timeout = ROUTER_PATIENCE;
    options.upstream.upgrades.clear();
    Routers::new(options, feed)
}
