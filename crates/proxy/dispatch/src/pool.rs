//! Pools: the partitioned services behind one listener. Each has its own map, nodes, retry budget and outliers, so that
//! trouble in one of them costs the others nothing.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use ringway_choice::admission::{RouterClients, WorkerClients};
use ringway_choice::queue::QueueOptions;
use ringway_choice::{
    BudgetOptions, HealthView, NodeLoads, OutlierOptions, PoolKind, RetryBudget, Usability, usability,
};
use ringway_net::tls::{NodeProtocol, UpstreamTls};
use ringway_net::upstream::UpstreamPools;
use ringway_topology::{Map, NodeEntry, NodeId, NodeIndex, Partition, SnapshotReader};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::busy::SharedLoads;
use crate::feed::MapFeed;
use crate::health::SharedBackends;
use crate::hints::ClaimQueue;
use crate::metrics::sampler::KeySampler;
use crate::metrics::{KeyRate, WorkerMetrics};
use crate::nodes::Nodes;
use crate::owner_history::OwnerHistory;
use crate::queue::PoolQueues;
use crate::ramp::SharedRamp;
use crate::release::ReleaseGates;
use crate::rooms::Rooms;
use crate::spread::PoolSpread;

/// Maximum number of partitions that are examined to find one with a healthy primary.
const ANY_PARTITION_TRIES_MAX: u64 = 1_024;

/// A service that routes can name: ordinary servers, which know nothing of ringway. Routes that name no pool use
/// the nodes of the routers' own feed.
#[derive(Debug, Clone)]
pub struct PoolOptions {
    /// Where the pool's map comes from. A reload passes the same value again.
    pub source: PoolSource,
    /// TLS towards the servers. Default: no TLS.
    pub tls: Option<UpstreamTls>,
    /// The time that a request has, unless its route says otherwise.
    pub total_timeout: Duration,
    /// The time that a server has to begin its response, unless the route says otherwise.
    pub head_timeout: Duration,
    /// Maximum number of retries of one request.
    pub retries: u32,
    /// How many retries are allowed in proportion to the pool's requests.
    pub budget: BudgetOptions,
    /// When a failing server is avoided.
    pub outlier: OutlierOptions,
    /// Whether other backends may serve a key while its owner fails. `None`: only if another setting needs that.
    pub failover: Option<bool>,
    /// The time over which a new or returning backend gets its partitions.
    pub slow_start: Duration,
    /// The limit of each backend's open requests, and its queue. `None`: no limit.
    pub queue: Option<QueueOptions>,
    /// Whether a server passes its health checks only if it responds to a request.
    pub checks_responses: bool,
    /// The protocol of the servers, if requests share connections in it.
    pub multiplexing: Option<NodeProtocol>,
    /// The limits of requests that have none by default.
    pub stream_timeouts: StreamTimeouts,
}

/// The time limits of requests that last as long as their clients want. `None`: no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StreamTimeouts {
    /// Replaces [`PoolOptions::total_timeout`].
    pub total: Option<Duration>,
    /// Replaces [`PoolOptions::head_timeout`].
    pub head: Option<Duration>,
    /// The longest pause inside a request or a response.
    pub idle: Option<Duration>,
}

/// How long a request may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestLimits {
    /// From the arrival of the request to the begin of its response.
    pub total: Duration,
    /// From the begin of an attempt to the begin of the node's response.
    pub attempt: Duration,
}

/// How connections to a pool's servers are made.
#[derive(Clone)]
pub(crate) struct Transport {
    pub(crate) tls: Option<UpstreamTls>,
    pub(crate) multiplexing: Option<NodeProtocol>,
}

impl PoolOptions {
    /// A pool with the general settings of these options.
    #[must_use]
    pub fn new(source: PoolSource, general: &impl GeneralOptions) -> Self {
        general.pool(source)
    }
}

/// The options of a router that hold for each pool without settings of its own.
pub trait GeneralOptions {
    /// A pool with these options.
    fn pool(&self, source: PoolSource) -> PoolOptions;
}

/// The map of a pool, and what all workers know of the pool. Clones are handles of the same pool.
#[derive(Clone)]
pub struct PoolSource(Arc<SharedPool>);

struct SharedPool {
    feed: MapFeed,
    owner_history: Arc<OwnerHistory>,
    origin: Instant,
    /// When the last request came, in milliseconds after `origin`. Workers update it every few seconds.
    used_ms: AtomicU64,
    /// Notified when a request waits for the pool's map.
    map_wanted: Notify,
    /// The samples of each worker that uses the pool.
    samplers: Mutex<Vec<Weak<KeySampler>>>,
    /// Each open tunnel has a clone.
    tunnels: Arc<()>,
    has_own_listener: bool,
    /// For routes with [`BusyOptions`](crate::BusyOptions).
    loads: SharedLoads,
    rooms: Arc<Rooms>,
    ramp: Arc<SharedRamp>,
    reloads: Mutex<Reloads>,
    release_gates: ReleaseGates,
    queues: Mutex<PoolQueues>,
}

/// How reloads have changed a pool's [`Transport`].
#[derive(Default)]
struct Reloads {
    /// TLS by the options of the last reload. `None` before the first one.
    tls: Option<Option<UpstreamTls>>,
    /// The same for the protocol.
    multiplexing: Option<Option<NodeProtocol>>,
    /// Number of reloads that hold the pool's requests.
    holds: usize,
    /// A reload has changed the transport together with the list.
    has_held: bool,
}

/// Holds the requests that come under new options, until it is dropped.
#[derive(Debug)]
pub struct PoolHold(PoolSource);

impl Drop for PoolHold {
    fn drop(&mut self) {
        self.0.reloads().holds -= 1;
    }
}

impl PoolSource {
    pub(crate) fn loads(&self) -> &SharedLoads {
        &self.0.loads
    }

    pub(crate) fn release_gates(&self) -> &ReleaseGates {
        &self.0.release_gates
    }

    pub(crate) fn queues(&self) -> MutexGuard<'_, PoolQueues> {
        self.0.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the backend at this address has a queue, and no free place.
    #[must_use]
    pub fn is_full(&self, address: SocketAddr) -> bool {
        self.queues().is_full(address)
    }

    /// Applies [`PoolOptions::queue`], also to the requests that are open or waiting.
    pub fn set_queue(&self, options: Option<QueueOptions>) {
        self.queues().set_options(options);
    }

    /// A source that has not been used.
    #[must_use]
    pub fn new(feed: impl Into<MapFeed>) -> Self {
        Self::build(feed.into(), false)
    }

    /// The source of a pool whose clients come to a listener of its own, with a protocol of its own.
    #[must_use]
    pub fn with_own_listener(feed: impl Into<MapFeed>) -> Self {
        Self::build(feed.into(), true)
    }

    fn build(feed: MapFeed, has_own_listener: bool) -> Self {
        let rooms = Arc::new(Rooms::default());
        let owner_history = Arc::new(OwnerHistory::default());
        let (origin, used_ms, map_wanted) = (Instant::now(), AtomicU64::new(0), Notify::new());
        let (samplers, tunnels) = (Mutex::default(), Arc::default());
        Self(Arc::new(SharedPool {
            ramp: SharedRamp::new(feed.clone(), Arc::clone(&rooms)),
            feed,
            owner_history,
            origin,
            used_ms,
            map_wanted,
            samplers,
            tunnels,
            has_own_listener,
            loads: SharedLoads::default(),
            rooms,
            reloads: Mutex::default(),
            release_gates: ReleaseGates::default(),
            queues: Mutex::default(),
        }))
    }

    /// The request rate per key of this pool over the last minute, like [`Metrics::key_rates`](crate::metrics::Metrics).
    #[must_use]
    pub fn key_rates(&self) -> BTreeMap<u64, KeyRate> {
        let mut rates = BTreeMap::new();
        self.samplers().iter().filter_map(Weak::upgrade).for_each(|sampler| sampler.add_to(&mut rates));
        rates
    }

    fn samplers(&self) -> MutexGuard<'_, Vec<Weak<KeySampler>>> {
        self.0.samplers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn new_sampler(&self) -> Arc<KeySampler> {
        let sampler = Arc::new(KeySampler::new());
        let mut samplers = self.samplers();
        samplers.retain(|sampler| sampler.strong_count() > 0);
        samplers.push(Arc::downgrade(&sampler));
        sampler
    }

    /// Waits until a request needs the pool's map and there is none. So a pool without requests needs no map.
    pub async fn map_wanted(&self) {
        self.0.map_wanted.notified().await;
    }

    /// For how long the pool has had no request and no open tunnel. *Precision*: 10 s, and the time between two calls.
    #[must_use]
    pub fn unused_for(&self) -> Duration {
        // A tunnel can be open for hours, and needs the map. It may be older than the workers' present options.
        if Arc::strong_count(&self.0.tunnels) > 1 {
            self.record_use();
        }
        let used = Duration::from_millis(self.0.used_ms.load(Ordering::Relaxed));
        self.0.origin.elapsed().saturating_sub(used)
    }

    /// Asks for a map, because a request waits for it or an operator wants to see it.
    pub fn want_map(&self) {
        self.record_use();
        self.0.map_wanted.notify_one();
    }

    fn record_use(&self) {
        let now = u64::try_from(self.0.origin.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.0.used_ms.store(now, Ordering::Relaxed);
    }

    pub(crate) fn feed(&self) -> &MapFeed {
        &self.0.feed
    }

    /// Records the maps of the pool from now on, for [`Pool::former_address`].
    pub fn remember_owners(&self) {
        self.0.owner_history.keep(&self.0.feed.snapshot);
    }

    /// Sets TLS by the options that were just published. Requests under earlier options need it for new servers.
    pub fn set_tls(&self, tls: Option<UpstreamTls>) {
        self.reloads().tls = Some(tls);
    }

    /// [`Self::set_tls`] for [`PoolOptions::multiplexing`].
    pub fn set_multiplexing(&self, multiplexing: Option<NodeProtocol>) {
        self.reloads().multiplexing = Some(multiplexing);
    }

    fn reloads(&self) -> MutexGuard<'_, Reloads> {
        self.0.reloads.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Holds the requests under the next options, while the list of servers changes with them.
    #[must_use]
    pub fn hold(&self) -> PoolHold {
        let mut reloads = self.reloads();
        reloads.holds += 1;
        reloads.has_held = true;
        PoolHold(self.clone())
    }

    /// [`Pool::has_own_listener`].
    #[must_use]
    pub fn has_own_listener(&self) -> bool {
        self.0.has_own_listener
    }

    /// The pool's slow starts and moving rooms.
    #[must_use]
    pub fn ramp(&self) -> &Arc<SharedRamp> {
        &self.0.ramp
    }

    pub(crate) fn rooms(&self) -> &Arc<Rooms> {
        &self.0.rooms
    }

    /// The transport to a server that a worker with `own` has not used yet. The worker's options and its map can each be
    /// several reloads old, so only the newest ones say what the server speaks.
    ///
    /// `None`: a reload is changing the transport, or the server is of a former list.
    pub(crate) fn transport_to(&self, server: &NodeEntry, own: &Transport) -> Option<Transport> {
        let reloads = self.reloads();
        let is_listed = || {
            self.feed().snapshot.load().node_by_id(&server.id).is_some_and(|(_, it)| it.data == server.data)
        };
        if reloads.holds > 0 || (reloads.has_held && !is_listed()) {
            return None;
        }
        let tls = reloads.tls.as_ref().filter(|tls| tls.is_some() != own.tls.is_some()).unwrap_or(&own.tls);
        Some(Transport { tls: tls.clone(), multiplexing: reloads.multiplexing.unwrap_or(own.multiplexing) })
    }

    /// Counts a tunnel as open until the returned value is dropped.
    pub(crate) fn begin_tunnel(&self) -> Arc<()> {
        Arc::clone(&self.0.tunnels)
    }

    fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl fmt::Debug for PoolSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PoolSource").finish_non_exhaustive()
    }
}

/// A pool as all workers use it until the next reload.
#[derive(Debug, Clone)]
pub struct PublishedPool {
    /// `None`: the pool of all routes that name none.
    pub name: Option<String>,
    /// The nodes are ordinary servers, which know nothing of ringway.
    pub is_plain: bool,
    /// There is no other pool in use. So this one needs to leave no room for others.
    pub is_only: bool,
    /// The settings of the pool.
    pub options: PoolOptions,
    pub(crate) backends: Arc<SharedBackends>,
    clients: RouterClients,
    /// [`BudgetOptions::per_second`]. Each worker has its own percentage.
    retry_floor: Arc<Mutex<RetryBudget>>,
}

impl PublishedPool {
    /// A pool of whose backends nothing is known yet.
    #[must_use]
    pub fn new(name: Option<String>, is_plain: bool, is_only: bool, options: PoolOptions) -> Self {
        let floor = RetryBudget::new(BudgetOptions { percent: 0, ..options.budget });
        let retry_floor = Arc::new(Mutex::new(floor));
        Self {
            name,
            is_plain,
            is_only,
            options,
            backends: Arc::default(),
            clients: RouterClients::default(),
            retry_floor,
        }
    }

    /// Keeps the verdicts of the pool before a reload, if that pool has judged and reached the same backends alike.
    pub fn keep_verdicts(&mut self, before: &[Self]) {
        let own = &self.options;
        let is_alike = |other: &&Self| {
            let others = &other.options;
            (&self.name, self.is_plain, own.outlier) == (&other.name, other.is_plain, others.outlier)
                && (&own.tls, own.multiplexing) == (&others.tls, others.multiplexing)
                && own.source.is_same(&others.source)
        };
        if let Some(other) = before.iter().find(is_alike) {
            self.backends = Arc::clone(&other.backends);
        }
    }

    /// Whether a worker can go on with its nodes after a reload.
    pub(crate) fn has_backends_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.backends, &other.backends)
    }
}

/// One worker's state of a pool under one set of options.
pub struct Pool {
    /// [`PublishedPool::name`].
    pub name: Option<String>,
    /// [`PublishedPool::is_plain`].
    pub is_plain: bool,
    /// [`PublishedPool::is_only`].
    pub is_only: bool,
    /// How long a request may take, unless its route says otherwise.
    pub limits: RequestLimits,
    /// [`PoolOptions::retries`].
    pub retries_max: u32,
    /// [`OutlierOptions::dead_percent_max`].
    pub dead_percent_max: u32,
    /// Whether a key may go to another node than its first owner. Storage nodes have their own rules for that.
    pub has_failover: bool,
    checks_responses: bool,
    /// The map of the pool, and what all workers know of the pool.
    pub source: PoolSource,
    /// [`PoolSource::ramp`].
    pub ramp: Arc<SharedRamp>,
    /// Whether [`PoolOptions::slow_start`] is set.
    pub has_slow_start: bool,
    /// Whether [`PoolOptions::queue`] is set.
    pub has_queue: bool,
    /// [`QueueOptions::time`].
    pub(crate) queue_time: Duration,
    pub(crate) spread: RefCell<PoolSpread>,
    /// The nodes of the pool, as this worker knows them.
    pub nodes: Rc<Nodes>,
    /// Changes its value with every map ([`MapFeed::changed`]).
    pub map_changes: watch::Receiver<u64>,
    /// For the admission at storage nodes.
    pub(crate) clients: RefCell<WorkerClients>,
    reader: RefCell<SnapshotReader>,
    ready: Cell<bool>,
    /// [`BudgetOptions::percent`] of this worker's requests.
    budget: RefCell<RetryBudget>,
    retry_floor: Arc<Mutex<RetryBudget>>,
    /// Whether a request came since the last sweep.
    has_new_requests: Cell<bool>,
    /// Keys of the pool's requests. `None`: the worker's metrics have them.
    sampler: Option<Arc<KeySampler>>,
    /// The pool's position among those of the worker.
    index: u32,
    /// Number of requests without a response.
    open_requests: Cell<usize>,
    /// The same for all pools of the worker.
    all_open_requests: Rc<Cell<usize>>,
}

impl Pool {
    /// `index`: the pool's position among those of the worker. `nodes`: those of the previous state, if they can be used
    /// further.
    pub(crate) fn new(
        index: u32,
        published: &PublishedPool,
        nodes: Option<Rc<Nodes>>,
        connections: &Rc<UpstreamPools>,
        metrics: &WorkerMetrics,
        all_open_requests: &Rc<Cell<usize>>,
        origin: Instant,
    ) -> Self {
        let PublishedPool { name, is_plain, is_only, options, retry_floor, .. } = published;
        let feed = options.source.feed();
        let mut reader = feed.snapshot.reader();
        let nodes = nodes.unwrap_or_else(|| {
            let history = Arc::clone(&options.source.0.owner_history);
            let map = Arc::clone(reader.load());
            Rc::new(Nodes::new(map, published, Rc::clone(connections), metrics.clone(), history, origin))
        });
        Self {
            name: name.clone(),
            is_plain: *is_plain,
            is_only: *is_only,
            limits: RequestLimits { total: options.total_timeout, attempt: options.head_timeout },
            retries_max: options.retries,
            dead_percent_max: options.outlier.dead_percent_max,
            has_failover: !is_plain || options.failover == Some(true),
            checks_responses: options.checks_responses,
            source: options.source.clone(),
            ramp: Arc::clone(options.source.ramp()),
            has_slow_start: !options.slow_start.is_zero(),
            has_queue: *is_plain && options.queue.is_some(),
            queue_time: options.queue.map_or(Duration::ZERO, |queue| queue.time),
            spread: RefCell::default(),
            clients: WorkerClients::new(published.clients.clone()).into(),
            nodes,
            map_changes: feed.changed.clone(),
            reader: RefCell::new(reader),
            ready: Cell::new(false),
            budget: RefCell::new(RetryBudget::new(BudgetOptions { per_second: 0, ..options.budget })),
            retry_floor: Arc::clone(retry_floor),
            has_new_requests: Cell::new(false),
            sampler: name.is_some().then(|| options.source.new_sampler()),
            index,
            open_requests: Cell::new(0),
            all_open_requests: Rc::clone(all_open_requests),
        }
    }

    /// What the backends of this map are.
    #[inline]
    #[must_use]
    pub fn kind(&self, map: &Map) -> PoolKind {
        PoolKind::of(map, self.is_plain, self.has_failover)
    }

    /// Whether a server has stopped responding to the requests for this page only, or with
    /// `None` for all pages. Health checks that need a response know better.
    #[must_use]
    pub fn is_silent(&self, node: NodeIndex, page: Option<u32>) -> bool {
        !self.checks_responses && self.nodes.is_silent(node, page)
    }

    /// Whether a backend is bypassed because it responds to no request. That ends when its next probe is due.
    #[must_use]
    pub fn is_bypassed_as_hanging(&self, node: NodeIndex, now: Duration) -> bool {
        self.is_silent(node, None) && self.nodes.is_spared(node, now)
    }

    /// Reads the current map.
    pub fn with_map<T>(&self, read: impl FnOnce(&Map) -> T) -> T {
        self.with_map_and_health(|map, _, _| read(map))
    }

    /// Reads the current map, its version (`Nodes::set_map`), and whether its health can be trusted. One load; no
    /// shared memory is written.
    pub fn with_map_and_health<T>(&self, read: impl FnOnce(&Map, u64, HealthView) -> T) -> T {
        let mut reader = self.reader.borrow_mut();
        let map = reader.load();
        let (stamp, health) = self.nodes.set_map(map);
        read(map, stamp, health)
    }

    /// The current map, for a protocol that routes many requests by one map. [`Self::nodes`] are those of this map.
    #[must_use]
    pub fn map(&self) -> Arc<Map> {
        let mut reader = self.reader.borrow_mut();
        let map = reader.load();
        self.nodes.set_map(map);
        Arc::clone(map)
    }

    /// The partition and the hash of a key.
    #[inline(always)]
    pub fn locate(&self, key: &[u8]) -> (Partition, u64) {
        let mut reader = self.reader.borrow_mut();
        let location = reader.load().locate(key);
        (location.partition, location.hash)
    }

    /// Whether the pool's map is complete ([`MapFeed::ready`]).
    #[inline]
    pub fn is_ready(&self) -> bool {
        if !self.ready.get() {
            let is_held = self.source.reloads().holds > 0;
            self.ready.set(!is_held && (self.source.feed().ready)());
        }
        self.ready.get()
    }

    /// Whether the pool has a protocol of its own ([`PoolSource::with_own_listener`]), so that no key of a route may choose it.
    #[must_use]
    pub fn has_own_listener(&self) -> bool {
        self.source.0.has_own_listener
    }

    /// The servers that owned partitions before.
    pub(crate) fn owner_history(&self) -> &OwnerHistory {
        &self.source.0.owner_history
    }

    /// Queue for claims that nodes name in a refusal.
    pub fn claims(&self) -> &ClaimQueue {
        &self.source.feed().claims
    }

    /// Counts a request as open until [`Self::end_request`]. `false` if the pool has more open requests than there are
    /// places left: so one pool whose servers hang takes half of all places, and the others stay free.
    #[inline]
    pub(crate) fn begin_request(&self, places_max: usize) -> bool {
        let (open, all) = (self.open_requests.get(), self.all_open_requests.get());
        if open > 0 && open >= places_max.saturating_sub(all) {
            return false;
        }
        self.open_requests.set(open + 1);
        self.all_open_requests.set(all + 1);
        true
    }

    /// Ends a request that [`Dispatcher::begin_request`](crate::Dispatcher::begin_request) has counted.
    #[inline]
    pub fn end_request(&self) {
        self.open_requests.set(self.open_requests.get() - 1);
        self.all_open_requests.set(self.all_open_requests.get() - 1);
    }

    /// Number of requests that have begun and not ended.
    #[must_use]
    pub fn open_requests(&self) -> usize {
        self.open_requests.get()
    }

    /// A reader of the pool's map that may outlive this value.
    #[must_use]
    pub(crate) fn map_reader(&self) -> SnapshotReader {
        self.reader.borrow().clone()
    }

    /// The number under which a held request counts in [`HoldCapacity`](ringway_choice::HoldCapacity), where one partition
    /// takes half of the room at most. One of several pools counts like one partition.
    pub fn hold_share(&self, partition: Partition) -> Partition {
        if self.is_only || self.name.is_none() { partition } else { Partition(u32::MAX - self.index) }
    }

    /// Counts a request towards the retry budget. `now`: time since the router was made.
    #[inline]
    pub(crate) fn count_request(&self, now: Duration) {
        self.budget.borrow_mut().request(now);
        self.has_new_requests.set(true);
    }

    /// Counts a request for the key with this hash.
    #[inline]
    pub fn count_key(&self, hash: u64, metrics: &WorkerMetrics) {
        self.count_key_with(|| hash, metrics);
    }

    /// Like [`Self::count_key`]. A named pool calls `hash` only for the requests that it samples.
    #[inline]
    pub fn count_key_with(&self, hash: impl FnOnce() -> u64, metrics: &WorkerMetrics) {
        match &self.sampler {
            Some(sampler) => sampler.request(hash),
            None => metrics.routed(hash()),
        }
    }

    /// The sampler behind [`Self::count_key`].
    pub(crate) fn sampler<'s>(&'s self, metrics: &'s WorkerMetrics) -> &'s KeySampler {
        self.sampler.as_deref().unwrap_or(&metrics.cells.routed)
    }

    #[cold]
    pub(crate) fn withdraw_retry(&self, now: Duration) -> bool {
        self.budget.borrow_mut().withdraw(now)
            || self.retry_floor.lock().unwrap_or_else(PoisonError::into_inner).withdraw(now)
    }

    /// Follows the newest map, and tells the pool's source about requests and open connections.
    pub(crate) fn sweep(&self) {
        self.with_map(|_| ());
        if self.has_new_requests.replace(false) || self.nodes.has_connections() {
            self.source.record_use();
        }
    }

    /// A random partition for a request without a key. Its primary looks healthy and is not the node that `failed`; if
    /// no such partition is found, any partition will do.
    ///
    /// Nodes get such requests in proportion to their partitions, that is to their weight.
    #[cold]
    pub fn any_partition(&self, failed: Option<&NodeId>, now: Duration, random: u64) -> Partition {
        let start = random >> 32;
        self.with_map(|map| {
            let count = u64::from(map.settings().partitions.get());
            let is_healthy = |partition: &Partition| {
                map.owners(*partition).primary().is_some_and(|primary| {
                    let has_failed = map.node(primary).is_some_and(|node| failed == Some(&node.id));
                    !has_failed
                        && usability((map, HealthView::Trusted), primary, &*self.nodes, now)
                            == Usability::AllRequests
                })
            };
            let nth = |step: u64| Partition(((start + step) % count) as u32);
            (0..count.min(ANY_PARTITION_TRIES_MAX)).map(nth).find(is_healthy).unwrap_or_else(|| nth(0))
        })
    }
}
