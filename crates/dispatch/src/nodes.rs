//! The nodes of the current map, as one worker knows them.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ringway_net::upstream::{NodePool, OutstandingGuard, UpstreamPools};
use ringway_route::{Bypass, HealthView, NodeLoads, OutlierDetector, OutlierOptions};
use ringway_topology::{Health, Map, NodeEntry, NodeId, NodeIndex};

use crate::admission::NodeAdmission;
use crate::metrics::worker::EJECTED_FAILING;
use crate::metrics::{NodeMetrics, Observation, StatusClass, WorkerMetrics};
use crate::owner_history::OwnerHistory;
use crate::pool::{PoolSource, PublishedPool, Transport};
use crate::queue::BackendQueue;

/// How long after its last answer a node that looks dead gets all requests for its partitions.
const ANSWERING_TIME: Duration = Duration::from_secs(1);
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
    /// The host name by which the node is listed.
    host: Option<String>,
    pub(crate) metrics: NodeMetrics,
    /// The connections to the node.
    pub pool: Rc<NodePool>,
    pub(crate) admission: NodeAdmission,
    /// Empty unless the pool has a queue.
    pub(crate) queue: OnceCell<Arc<BackendQueue>>,
    outlier: Cell<OutlierDetector>,
    pub(crate) bypass: Cell<Bypass>,
    /// The last request that the node should have forwarded has failed.
    pub(crate) has_failed_detour: Cell<bool>,
    /// The node has named a primary that this router did not know.
    pub(crate) knows_other_nodes: Cell<bool>,
    /// Number of broken responses at the last report.
    broken_responses: Cell<u64>,
    /// When the node last answered a request although it looked dead.
    answered_though_dead: Cell<Option<Duration>>,
    /// `None` unless the last attempt has reached the node, and has brought no response.
    pub(crate) silence: Cell<Option<Silence>>,
}

/// The [page](crate::RoutedRequest::page) for which a node is silent. `None`: several pages.
pub(crate) type Silence = Option<u32>;

impl Nodes {
    pub(crate) fn new(
        map: Arc<Map>,
        pool: &PublishedPool,
        connections: Rc<UpstreamPools>,
        metrics: WorkerMetrics,
        owner_history: Arc<OwnerHistory>,
    ) -> Self {
        owner_history.record_map(&map);
        pool.options.source.ramp().refresh();
        let outlier = pool.options.outlier;
        let by_index = vec![None; map.nodes().len()];
        let health = HealthView::judge(&map, outlier.dead_percent_max);
        let table = NodeTable { map, health, map_version: 0, by_index, by_id: BTreeMap::new() };
        Self {
            pool: pool.name.clone(),
            transport: Transport { tls: pool.options.tls.clone(), multiplexing: pool.options.multiplexing },
            source: pool.options.source.clone(),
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
        let before = std::mem::replace(&mut table.map, Arc::clone(map));
        table.health = HealthView::judge(map, self.outlier.dead_percent_max);
        table.map_version += 1;
        table.by_index.clear();
        table.by_index.resize(map.nodes().len(), None);
        table.by_id.retain(|id, node| {
            let is_same = map.node_by_id(id).is_some_and(|(_, entry)| entry.data == node.addr);
            is_same && map.host_name(id) == node.host.as_deref()
        });
        // Their open requests and failures count under the new map, too.
        for (id, node) in &table.by_id {
            if let Some((index, entry)) = map.node_by_id(id) {
                table.by_index[usize::from(index.0)] = Some(Rc::clone(node));
                // Each worker has its own pause, so they would return to a restarted server one after the other.
                let was_dead = before.node_by_id(id).is_some_and(|(_, it)| it.health.is_down());
                if self.are_plain && was_dead && entry.health == Health::Alive {
                    node.outlier.take();
                }
            }
        }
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
                place.insert(self.create_node(
                    &entry.id,
                    entry.data,
                    table.map.host_name(&entry.id),
                    transport,
                ))
            }
        };
        *slot = Some(Rc::clone(node));
        Some(Rc::clone(node))
    }

    /// Another process of a node, such as a replica that the map does not name. Its requests count as the node's.
    pub fn at_other_address(&self, node: &Node, addr: SocketAddr, host: Option<&str>) -> Rc<Node> {
        self.create_node(
            &node.id,
            addr,
            host,
            Transport { tls: self.transport.tls.clone(), ..self.transport },
        )
    }

    #[cold]
    fn create_node(
        &self,
        id: &NodeId,
        addr: SocketAddr,
        host: Option<&str>,
        transport: Transport,
    ) -> Rc<Node> {
        let tls = transport.tls.map(|tls| tls.to_node(id.as_str(), host, addr.ip()));
        let name = self.pool.as_ref().map_or_else(|| id.to_string(), |pool| format!("{pool}/{id}"));
        let metrics = self.metrics.node(&name);
        Rc::new(Node {
            id: id.clone(),
            addr,
            host: host.map(str::to_owned),
            pool: self.connections.add(
                &name,
                addr,
                tls,
                transport.multiplexing,
                Arc::clone(metrics.connections()),
            ),
            metrics,
            admission: NodeAdmission::new(),
            queue: OnceCell::new(),
            outlier: Cell::default(),
            bypass: Cell::default(),
            has_failed_detour: Cell::default(),
            knows_other_nodes: Cell::default(),
            broken_responses: Cell::default(),
            answered_though_dead: Cell::default(),
            silence: Cell::default(),
        })
    }

    /// Records how an attempt ended, for outlier detection. If an earlier response broke off since the last report, the
    /// attempt counts as a failure: a node whose responses all begin well and break off gives no client an answer.
    pub fn report(&self, node: &Node, now: impl FnOnce() -> Duration, succeeded: bool) {
        let broken_responses = node.metrics.connections().broken_responses.value();
        let succeeded = succeeded && node.broken_responses.replace(broken_responses) == broken_responses;
        let mut outlier = node.outlier.get();
        node.silence.set(None);
        if succeeded {
            outlier.succeeded();
            return node.outlier.set(outlier);
        }
        let now = now();
        if outlier.failed(now, &self.outlier) {
            self.metrics.ejection(EJECTED_FAILING);
            node.metrics.ejection();
            if self.are_plain {
                tracing::warn!(node = %node.pool.name(), "backend keeps failing: its keys' next owners get its requests meanwhile");
            } else {
                tracing::warn!(node = %node.id, "node left out of `any` reads: it keeps failing");
            }
        }
        node.outlier.set(outlier);
    }

    /// Whether a server has stopped responding to the requests for this page only, or with `None` for all pages.
    pub(crate) fn is_silent(&self, node: NodeIndex, page: Silence) -> bool {
        self.read_node(node, false, |node| node.silence.get() == Some(page))
    }

    /// Whether a backend is ejected, or takes no connections.
    pub(crate) fn is_failing(&self, node: NodeIndex, now: Duration) -> bool {
        self.read_node(node, false, |node| !node.outlier.get().admits(now) || node.pool.outage().is_some())
    }

    /// Another node that may forward requests to `primary`. `random` chooses among the nodes that look healthy, because not
    /// every node can forward requests, or reaches the primary.
    #[cold]
    pub(crate) fn detour_to(&self, primary: &Node, health: HealthView, random: u64) -> Option<Rc<Node>> {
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
        reachable.take(DETOUR_CHOICES_MAX).min_by_key(|node| node.has_failed_detour.get())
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
        self.outlier.get().is_spared(now)
    }

    /// [`OutlierDetector::is_ejected`].
    pub fn is_ejected(&self, now: Duration) -> bool {
        self.outlier.get().is_ejected(now)
    }

    /// Whether this router has not reached the node for so long that other nodes should forward its requests. Reads the
    /// clock only if the last connection failed.
    #[inline]
    pub(crate) fn is_out_of_reach(&self, now: impl FnOnce() -> Duration) -> bool {
        self.pool.outage().is_some() && self.outlier.get().has_failed_for(DETOUR_AFTER, now())
    }

    /// Whether the node may get a request although it looks dead: it still answers, or this request is the only one.
    #[cold]
    pub(crate) fn may_be_tried_though_dead(&self, now: Duration) -> bool {
        let is_answering = self.answered_though_dead.get().is_some_and(|at| now < at + ANSWERING_TIME);
        is_answering || self.pool.outstanding() == 0
    }

    /// Records the result of a request that the node got although it looked dead.
    #[cold]
    pub(crate) fn tried_though_dead(&self, now: Duration, has_answered: bool) {
        self.answered_though_dead.set(has_answered.then_some(now));
    }

    /// Counts a response to a request that only this node can serve, so that it needs no choice and no outliers.
    #[inline]
    pub fn count_answer(&self, status: StatusClass, elapsed: impl Into<Observation>) {
        self.metrics.answer(status, elapsed);
    }

    /// Marks a response that was counted as an expected error.
    pub fn count_expected_error(&self) {
        self.metrics.expected_error();
    }

    /// Marks an error that was counted for a response that broke off.
    pub fn count_broken_error(&self) {
        self.metrics.broken_error();
    }

    /// Counts such a request that got no response.
    pub fn count_failure(&self, elapsed: Duration) {
        self.metrics.failure(elapsed);
    }

    /// Counts a response that had not ended at its deadline. The node has sent no error.
    pub fn count_expired(&self, elapsed: Duration) {
        self.metrics.failure(elapsed);
        self.metrics.note_failure(ringway_route::Reason::Deadline.label());
    }

    /// Counts a request whose client has left while the node had not responded.
    pub fn count_abandoned(&self) {
        self.metrics.abandoned();
    }

    /// Counts a request to the node as outstanding. Reads the clock only for a node that is ejected or being probed.
    #[inline]
    pub fn begin_attempt(&self, now: impl FnOnce() -> Duration) -> OutstandingGuard {
        let mut outlier = self.outlier.get();
        if !outlier.is_counting() {
            outlier.chosen(now());
            self.outlier.set(outlier);
        }
        self.pool.begin_request()
    }
}

impl NodeLoads for Nodes {
    fn outstanding(&self, node: NodeIndex) -> u32 {
        self.read_node(node, 0, |node| node.pool.outstanding())
    }

    fn admits(&self, node: NodeIndex, now: Duration) -> bool {
        self.read_node(node, true, |node| node.outlier.get().admits(now))
    }

    #[inline(always)]
    fn is_spared(&self, node: NodeIndex, now: Duration) -> bool {
        self.are_plain && self.read_node(node, false, |node| node.is_spared(now))
    }
}

impl Nodes {
    /// Reads a value of a node, or returns `otherwise` if this worker has not used the node yet.
    fn read_node<T>(&self, index: NodeIndex, otherwise: T, read: impl Fn(&Node) -> T) -> T {
        let table = self.table.borrow();
        let node = table.by_index.get(usize::from(index.0)).and_then(Option::as_deref);
        node.map_or(otherwise, read)
    }
}
