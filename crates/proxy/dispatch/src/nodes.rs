//! The nodes of the current map, as one worker knows them.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ringway_choice::health::{BackendHealth, Failure, Silence};
use ringway_choice::{HealthView, NodeLoads, OutlierOptions};
use ringway_net::clock;
use ringway_net::upstream::{NodePool, UpstreamPools};
use ringway_topology::{Health, Map, NodeEntry, NodeId, NodeIndex};
use tokio::time::Instant;

use crate::admission::NodeAdmission;
use crate::health::{BackendList, Probe, SharedBackend, SharedBackends};
use crate::lanes::Lanes;
use crate::metrics::worker::EJECTED_FAILING;
use crate::metrics::worker::FailureCause;
use crate::metrics::{NodeMetrics, WorkerMetrics};
use crate::owner_history::OwnerHistory;
use crate::pool::{PoolSource, PublishedPool, Transport};
use crate::queue::BackendQueue;

/// How long this router must have failed to reach a primary before other nodes forward requests to it. A primary that is
/// down is replaced sooner.
const DETOUR_AFTER: Duration = Duration::from_secs(3);
/// Number of nodes among which one for a detour is chosen.
const DETOUR_CHOICES_MAX: usize = 4;

/// All nodes of a pool that one worker knows, by their index in the current map.
pub struct Nodes {
    /// The name of the pool, if it has one. Metrics and logs put it in front of a node's name.
    pool: Option<String>,
    transport: Transport,
    source: PoolSource,
    backends: Arc<SharedBackends>,
    /// The origin of the times in the records of `backends`.
    origin: Instant,
    outlier: OutlierOptions,
    /// The nodes are ordinary servers, which are spared while they only fail.
    are_plain: bool,
    metrics: WorkerMetrics,
    connections: Rc<UpstreamPools>,
    owner_history: Arc<OwnerHistory>,
    table: RefCell<NodeTable>,
}

/// The current map and what is derived from it. When the map changes, nodes with the same address and host name stay.
struct NodeTable {
    map: Arc<Map>,
    health: HealthView,
    /// Grows with every map, so that a caller can tell whether an earlier choice of a node was made with this map.
    map_version: u64,
    /// What all workers know of each node, also of one that this worker has not used.
    shared: BackendList,
    /// Filled on the first use of each node, and kept when the map changes.
    by_index: Vec<Option<Rc<Node>>>,
    by_id: BTreeMap<NodeId, Rc<Node>>,
}

/// One node as one worker knows it.
#[derive(Debug)]
pub struct Node {
    /// The node's name.
    pub id: NodeId,
    /// Where the node takes requests.
    pub addr: SocketAddr,
    /// The worker's counters for this node.
    pub metrics: NodeMetrics,
    /// The connections to the node.
    pub pool: Rc<NodePool>,
    /// Further connections, which requests share.
    pub lanes: Lanes,
    pub(crate) admission: NodeAdmission,
    /// Empty unless the pool has a queue.
    pub(crate) queue: OnceCell<Arc<BackendQueue>>,
    /// What all workers know of this node.
    pub shared: Arc<SharedBackend>,
}

impl Nodes {
    pub(crate) fn new(
        map: Arc<Map>,
        pool: &PublishedPool,
        connections: Rc<UpstreamPools>,
        metrics: WorkerMetrics,
        owner_history: Arc<OwnerHistory>,
        origin: Instant,
    ) -> Self {
        owner_history.record_map(&map);
        pool.options.source.ramp().refresh();
        let outlier = pool.options.outlier;
        let by_index = vec![None; map.nodes().len()];
        let health = HealthView::judge(&map, outlier.dead_percent_max);
        let shared = pool.backends.of_map(&map, &pool.options.source.feed().snapshot, pool.is_plain);
        let table = NodeTable { map, health, map_version: 0, shared, by_index, by_id: BTreeMap::new() };
        Self {
            pool: pool.name.clone(),
            transport: Transport { tls: pool.options.tls.clone(), multiplexing: pool.options.multiplexing },
            source: pool.options.source.clone(),
            backends: Arc::clone(&pool.backends),
            origin,
            outlier,
            are_plain: pool.is_plain,
            metrics,
            connections,
            owner_history,
            table: RefCell::new(table),
        }
    }

    /// Makes `map` the current one. Returns its version and the health view derived from it.
    ///
    /// *Cost*: a pointer comparison if the map is unchanged, otherwise a pass over the nodes.
    #[inline]
    pub(crate) fn set_map(&self, map: &Arc<Map>) -> (u64, HealthView) {
        let mut table = self.table.borrow_mut();
        let table = &mut *table;
        if !Arc::ptr_eq(&table.map, map) {
            self.replace_map(table, map);
        }
        (table.map_version, table.health)
    }

    #[cold]
    fn replace_map(&self, table: &mut NodeTable, map: &Arc<Map>) {
        self.owner_history.record_map(map);
        if self.are_plain {
            self.source.ramp().refresh();
        }
        table.map = Arc::clone(map);
        table.shared = self.backends.of_map(map, &self.source.feed().snapshot, self.are_plain);
        table.health = HealthView::judge(map, self.outlier.dead_percent_max);
        table.map_version += 1;
        table.by_index.clear();
        table.by_index.resize(map.nodes().len(), None);
        // A node at the same address keeps its connections and its open requests.
        table.by_id.retain(|id, node| {
            let Some((index, entry)) = map.node_by_id(id) else { return false };
            node.lanes.are_offered.set(entry.multiplexes);
            let is_same = Arc::ptr_eq(&node.shared, &table.shared[usize::from(index.0)]);
            if is_same {
                table.by_index[usize::from(index.0)] = Some(Rc::clone(node));
            }
            is_same
        });
    }

    /// The node at an index of the current map. `None` also for a new server while a reload changes the transport.
    #[inline(always)]
    pub fn at(&self, index: NodeIndex) -> Option<Rc<Node>> {
        let known = self.table.borrow().by_index.get(usize::from(index.0))?.clone();
        known.or_else(|| self.first_at(index))
    }

    /// [`Self::at`] for the first use of a node in this map.
    #[cold]
    fn first_at(&self, index: NodeIndex) -> Option<Rc<Node>> {
        let table = &mut *self.table.borrow_mut();
        let slot = table.by_index.get_mut(usize::from(index.0))?;
        let entry = table.map.node(index)?;
        let node = match table.by_id.entry(entry.id.clone()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(place) => {
                let transport = self.source.transport_to(entry, &self.transport)?;
                let host = table.map.host_name(&entry.id);
                let shared = Arc::clone(&table.shared[usize::from(index.0)]);
                place.insert(self.create_node(&entry.id, entry.data, host, transport, shared))
            }
        };
        node.lanes.are_offered.set(entry.multiplexes);
        *slot = Some(Rc::clone(node));
        Some(Rc::clone(node))
    }

    /// Another process of a node, such as a replica that the map does not name. Its requests count as the node's.
    pub fn at_other_address(&self, node: &Node, addr: SocketAddr, host: Option<&str>) -> Rc<Node> {
        self.create_node(&node.id, addr, host, self.transport.clone(), Arc::default())
    }

    #[cold]
    fn create_node(
        &self,
        id: &NodeId,
        addr: SocketAddr,
        host: Option<&str>,
        transport: Transport,
        shared: Arc<SharedBackend>,
    ) -> Rc<Node> {
        let tls = transport.tls.map(|tls| tls.to_node(id.as_str(), host, addr.ip()));
        let name = self.pool.as_ref().map_or_else(|| id.to_string(), |pool| format!("{pool}/{id}"));
        let metrics = self.metrics.node(&name);
        Rc::new(Node {
            id: id.clone(),
            addr,
            pool: self.connections.add(
                &name,
                addr,
                tls,
                transport.multiplexing,
                Arc::clone(metrics.connections()),
                Arc::clone(&shared.connections),
            ),
            metrics,
            lanes: Lanes::default(),
            admission: NodeAdmission::new(),
            queue: OnceCell::new(),
            shared,
        })
    }

    /// Records a failure of a backend.
    #[cold]
    pub fn blame(&self, node: &Node, failure: Failure) {
        let now = clock::now().saturating_duration_since(self.origin);
        let is_ejected = node.shared.change(|health| health.record_failure(failure, now, &self.outlier));
        if !is_ejected {
            return;
        }
        self.metrics.ejection(EJECTED_FAILING);
        node.metrics.ejection();
        if self.are_plain {
            tracing::warn!(node = %node.pool.name(), "backend keeps failing: requests avoid it if another backend can serve them");
        } else {
            tracing::warn!(node = %node.id, "node left out of `any` reads: it keeps failing");
        }
    }

    /// Whether a server has stopped responding to the requests for this page only, or with `None` for all pages.
    pub(crate) fn is_silent(&self, node: NodeIndex, page: Silence) -> bool {
        self.is(node, |health| health.silence() == Some(page))
    }

    /// Whether a backend is ejected, or takes no connections.
    pub(crate) fn is_failing(&self, node: NodeIndex, now: Duration) -> bool {
        !self.admits(node, now) || self.read_node(node, false, |node| node.pool.outage().is_some())
    }

    /// Number of open requests of all workers at a backend. From the first call on, each request there writes this count.
    pub(crate) fn outstanding_of_all_workers(&self, node: NodeIndex) -> u32 {
        let table = self.table.borrow();
        table.shared.get(usize::from(node.0)).map_or(0, |backend| backend.connections.outstanding())
    }

    /// Another node that may forward requests to `primary`. `random` chooses among the nodes that look healthy, because not
    /// every node can forward requests, or reaches the primary.
    #[cold]
    pub fn detour_to(&self, primary: &Node, health: HealthView, random: u64) -> Option<Rc<Node>> {
        let map = Arc::clone(&self.table.borrow().map);
        let nodes = map.nodes();
        let start = random as usize % nodes.len().max(1);
        let indexes = (0..nodes.len()).map(|step| (start + step) % nodes.len());
        let is_alive = |node: &NodeEntry| {
            node.health == Health::Alive || (node.health == Health::Dead && health == HealthView::Ignored)
        };
        let alive = indexes.filter(|at| is_alive(&nodes[*at]) && nodes[*at].id != primary.id);
        let reachable =
            alive.filter_map(|at| self.at(NodeIndex(at as u16))).filter(|node| node.pool.outage().is_none());
        reachable
            .take(DETOUR_CHOICES_MAX)
            .min_by_key(|node| node.shared.is(|health| health.has_failed_detour))
    }

    /// Whether a connection to one of the nodes is open.
    pub(crate) fn has_connections(&self) -> bool {
        let table = self.table.borrow();
        table.by_id.values().any(|node| node.metrics.connections().open.value() > 0)
    }
}

impl Node {
    /// Whether the node keeps failing, so that requests pass it until its pause is over.
    #[inline(always)]
    #[must_use]
    pub fn is_spared(&self, now: Duration) -> bool {
        self.shared.is(|health| health.outlier().is_spared(now))
    }

    /// Whether this router has not reached the node for so long that other nodes should forward its requests. Reads the
    /// clock only if the last connection failed.
    #[inline]
    pub fn is_out_of_reach(&self, now: impl FnOnce() -> Duration) -> bool {
        self.pool.outage().is_some()
            && self.shared.is(|health| health.outlier().has_failed_for(DETOUR_AFTER, now()))
    }

    /// Whether the node may get a request although it looks dead: it still responds, or this worker has no other request
    /// there.
    #[cold]
    pub(crate) fn may_be_tried_though_dead(&self, now: Duration) -> bool {
        self.shared.is(|health| health.is_responding(now)) || self.pool.outstanding() == 0
    }

    /// [`BackendHealth::record_success`].
    #[inline]
    pub fn record_success(&self) {
        self.shared.improve(BackendHealth::record_success);
    }

    /// [`BackendHealth::record_whole_body`].
    pub fn record_whole_body(&self) {
        self.shared.improve(BackendHealth::record_whole_body);
    }

    /// Counts a response that had not ended at its deadline. The node has sent no error.
    pub fn count_expired(&self, elapsed: Duration) {
        self.metrics.failure(elapsed);
        self.metrics.note_failure(FailureCause::Backend(ringway_choice::Reason::Deadline.into()));
    }

    /// Makes a request the probe, if the node needs one. Keep the result until the attempt's end is recorded. It is
    /// boxed, because the future of each request has room for it.
    #[inline]
    pub fn begin_probe(&self, now: impl FnOnce() -> Duration) -> Option<Box<Probe<'_>>> {
        if self.shared.has_record() { self.shared.begin_probe(now()) } else { None }
    }
}

impl NodeLoads for Nodes {
    fn outstanding(&self, node: NodeIndex) -> u32 {
        self.read_node(node, 0, |node| node.pool.outstanding())
    }

    fn admits(&self, node: NodeIndex, now: Duration) -> bool {
        !self.is(node, |health| !health.outlier().admits(now))
    }

    #[inline(always)]
    fn is_spared(&self, node: NodeIndex, now: Duration) -> bool {
        self.are_plain && self.is(node, |health| health.outlier().is_spared(now))
    }
}

impl Nodes {
    /// [`SharedBackend::is`] for the node at an index of the current map.
    #[inline(always)]
    fn is(&self, index: NodeIndex, condition: impl FnOnce(&BackendHealth) -> bool) -> bool {
        let table = self.table.borrow();
        table.shared.get(usize::from(index.0)).is_some_and(|backend| backend.is(condition))
    }

    /// Reads a value of a node, or returns `otherwise` if this worker has not used the node yet.
    fn read_node<T>(&self, index: NodeIndex, otherwise: T, read: impl Fn(&Node) -> T) -> T {
        let table = self.table.borrow();
        let node = table.by_index.get(usize::from(index.0)).and_then(Option::as_deref);
        node.map_or(otherwise, read)
    }
}
