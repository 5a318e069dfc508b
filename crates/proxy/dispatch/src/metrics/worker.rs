//! The counters of one worker, and the handles through which its code counts.

use std::fmt;
use std::sync::Mutex;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ringway_net::counters::{self, Counter, Gauge, Label as _, NodeConnectionCounters, PerLabel};
use ringway_net::{clock, label};
use ringway_reason::failure::FailureDetail;
use tokio::time::Instant;

use super::ROUTES_LABELLED_MAX;
use super::cells::{Histogram, MetricsTable, Observation};
use super::named::{NamedCells, NamedHandle, NamedMetrics};
use super::queue::QueueCells;
use super::routes::{POOL_ROUTES_LABELLED_MAX, PoolCells};
use super::sampler::KeySampler;

/// The last attempt at a node that got no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LastFailure {
    /// Tells which worker's failure is the latest.
    pub at: Instant,
    /// Why the attempt got no response.
    pub cause: FailureCause,
}

/// Why an attempt got no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureCause {
    /// The backend has failed.
    Backend(FailureDetail),
    /// The node is silent on the direct path, and responds through other nodes.
    Path,
}

pub use super::routes::{RouteCells, RouteMetrics};
pub use ringway_net::counters::UpstreamConnectionGuard;

/// Maximum number of nodes in use with their own series. Further ones count under `other`.
pub const NODES_LABELLED_MAX: usize = 4_096;
/// Maximum number of distinct reasons per counter. There are far fewer.
pub(crate) const REASONS_LABELLED_MAX: usize = 64;

/// The only reason for an ejection: consecutive failures.
pub(crate) const EJECTED_FAILING: &str = "consecutive_failures";

label! {
    /// Requests, grouped by their effect on a key.
    RequestClass {
        /// Reads the key's value.
        Read = "read",
        /// May change the key's value.
        Write = "write",
        /// All other requests.
        Other = "other",
    }
}

label! {
    /// What kind of response a request got. The labels are the first digits of the numbers that some protocols
    /// give to their responses. A protocol without such numbers names the class itself.
    StatusClass {
        /// 100 to 199: the final response follows.
        Informational = "1xx",
        /// 200 to 299: the request succeeded.
        Success = "2xx",
        /// 300 to 399: the client has to ask elsewhere.
        Redirection = "3xx",
        /// 400 to 499: the request is at fault.
        ClientError = "4xx",
        /// 500 and above: the node or the router is at fault.
        ServerError = "5xx",
    }
}

impl<N: Into<u16>> From<N> for StatusClass {
    #[inline]
    fn from(number: N) -> Self {
        match number.into() {
            ..200 => Self::Informational,
            200..300 => Self::Success,
            300..400 => Self::Redirection,
            400..500 => Self::ClientError,
            _ => Self::ServerError,
        }
    }
}

label! {
    /// The process that detected that a request went to the wrong owner.
    Misdirected {
        /// This process refused a request.
        Answered = "answered",
        /// A node refused a request of this process.
        Received = "received",
    }
}

label! {
    /// What happened to a claim that a node's refusal named and that is newer than the map.
    ClaimHint {
        /// The claim was queued for the control plane.
        Queued = "queued",
        /// That claim, or a newer one, was already queued.
        Repeated = "repeated",
        /// The queue was full.
        Dropped = "dropped",
    }
}

label! {
    /// How a write ended after one of its attempts was sent and got no response.
    UnknownOutcome {
        /// A retry with the same request id got a response.
        Resolved = "resolved",
        /// The client was told that the outcome is unknown.
        Told = "told",
    }
}

label! {
    /// How a layer that a program has added to the proxy has failed.
    LayerFailure {
        /// The layer returned an error.
        Error = "error",
        /// The layer panicked.
        Panic = "panic",
    }
}

label! {
    /// Why a request has gone to another backend than the owner of its key.
    Diversion {
        /// The owner is down, or has failed the request.
        Failover = "failover",
        /// The route's `backup` pool serves the request.
        Backup = "backup",
        /// Another node forwards the request to the primary.
        Detour = "detour",
        /// The former backend keeps the key until its turn to move.
        SlowStart = "slow_start",
        /// The sticky cookie names the backend, or it has the key's open connections.
        Session = "session",
        /// `spread` or `busy` has chosen the backend.
        Load = "load",
    }
}

/// A route's position in the names that were passed to [`super::Metrics::new`]. [`RouteLabel::NONE`] if no route
/// matched.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RouteLabel(pub u16);

impl RouteLabel {
    /// No route matched, or the process has no routes. Exported as `none`.
    pub const NONE: Self = Self(u16::MAX);
}

/// All counters of one worker.
///
/// Aligned to two cache lines, because the prefetcher loads them in pairs. So no other core writes to the same lines.
#[derive(Debug)]
#[repr(align(128))]
pub(crate) struct WorkerCells {
    /// The worker's position among all workers.
    index: usize,
    named: Arc<NamedCounters>,
    /// The routes that were passed to [`super::Metrics::new`], by their [`RouteLabel`]. Their counters are created when
    /// a request is counted by the label.
    labelled_routes: Box<[(String, OnceLock<RouteMetrics>)]>,
    /// Requests that matched no route, or one beyond [`ROUTES_LABELLED_MAX`].
    pub(crate) no_route: Arc<RouteCells>,
    /// All nodes beyond [`NODES_LABELLED_MAX`].
    pub(crate) other_node: OnceLock<Arc<NodeCells>>,
    pub(crate) errors: MetricsTable<Counter>,
    pub(crate) retries: MetricsTable<Counter>,
    pub(crate) ejections: MetricsTable<Counter>,
    /// Keys of the requests that this process forwarded.
    pub(crate) routed: KeySampler,
    /// Keys of the requests that this storage node served itself.
    pub(crate) served: KeySampler,
    pub(crate) retry_budget_denied: Counter,
    pub(crate) misdirected: PerLabel<{ Misdirected::COUNT }>,
    pub(crate) claim_hints: PerLabel<{ ClaimHint::COUNT }>,
    pub(crate) unknown_outcomes: PerLabel<{ UnknownOutcome::COUNT }>,
    pub(crate) epochs_ahead: Counter,
    pub(crate) multiplexed_attempts: Counter,
    pub(crate) held_requests: Gauge,
    pub(crate) held_bytes: Gauge,
    pub(crate) body_memory: Gauge,
    pub(crate) waiting_bodies: Gauge,
    pub(crate) hold_duration: Histogram,
    pub(crate) layer_responses: PerLabel<{ StatusClass::COUNT }>,
    pub(crate) layer_failures: PerLabel<{ LayerFailure::COUNT }>,
    pub(crate) access_log: AccessLogCells,
}

/// The counters of all workers for routes, pools and nodes, which may come and go.
#[derive(Debug)]
pub(crate) struct NamedCounters {
    /// The requests of each route that belong to no pool.
    pub(crate) routes: NamedMetrics<RouteCells>,
    /// The requests of each route in each pool, as `POOL/ROUTE`.
    pub(crate) pool_routes: NamedMetrics<RouteCells>,
    pub(crate) pools: NamedMetrics<PoolCells>,
    pub(crate) nodes: NamedMetrics<NodeCells>,
}

impl Default for NamedCounters {
    fn default() -> Self {
        Self {
            routes: NamedMetrics::new(ROUTES_LABELLED_MAX),
            pool_routes: NamedMetrics::new(POOL_ROUTES_LABELLED_MAX),
            pools: NamedMetrics::new(POOL_ROUTES_LABELLED_MAX),
            nodes: NamedMetrics::new(NODES_LABELLED_MAX),
        }
    }
}

/// Counters of the access log. The worker writes `refused`, and the access log's thread writes the others.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(crate) struct AccessLogCells {
    /// Lines dropped by the worker: all its batches were in use, or the log was closed.
    pub(crate) refused: Counter,
    /// Lines dropped by the writer thread, because the output failed.
    pub(crate) lost: Counter,
    pub(crate) lines: Counter,
    pub(crate) write_errors: Counter,
    /// The output and the error of the last write that failed.
    pub(crate) last_error: Mutex<String>,
}

impl NamedCells for NodeCells {}

/// Counters of the attempts at one node.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(crate) struct NodeCells {
    pub(crate) answers: [Counter; StatusClass::COUNT],
    /// The part of the 5xx in `answers` that was expected on its route.
    pub(crate) expected_errors: Counter,
    /// The part of the 5xx in `answers` that the proxy has made of responses that broke off.
    pub(crate) broken_errors: Counter,
    /// The part of the 4xx in `answers` that told the router to ask again, or elsewhere.
    pub(crate) turned_away: Counter,
    /// The responses to requests for keys that another backend owns.
    pub(crate) diversions: PerLabel<{ Diversion::COUNT }>,
    pub(crate) failures: Counter,
    /// Why the last attempt without a response has failed.
    pub(crate) last_failure: Mutex<Option<LastFailure>>,
    /// How often outlier detection has begun to bypass the node.
    pub(crate) ejections: Counter,
    /// Requests that the router or the node has refused because the node is overloaded.
    pub(crate) overload_refusals: Counter,
    /// Attempts whose client left before the response began.
    pub(crate) abandoned: Counter,
    /// Responses which say that the request has returned to this process.
    pub(crate) loops: Counter,
    pub(crate) duration: Histogram,
    pub(crate) connections: Arc<NodeConnectionCounters>,
    /// Empty until a request waits in the backend's queue.
    pub(crate) queue: OnceLock<Box<QueueCells>>,
}

impl WorkerCells {
    /// The counters of worker `index`. `routes`: the names for which a [`RouteLabel`] can stand.
    pub(crate) fn new(index: usize, routes: &[String], named: &Arc<NamedCounters>) -> Self {
        Self {
            index,
            named: Arc::clone(named),
            labelled_routes: routes.iter().map(|name| (name.clone(), OnceLock::new())).collect(),
            no_route: Arc::default(),
            other_node: OnceLock::new(),
            errors: MetricsTable::new(REASONS_LABELLED_MAX),
            retries: MetricsTable::new(REASONS_LABELLED_MAX),
            ejections: MetricsTable::new(REASONS_LABELLED_MAX),
            routed: KeySampler::new(),
            served: KeySampler::new(),
            retry_budget_denied: Counter::default(),
            misdirected: Default::default(),
            claim_hints: Default::default(),
            unknown_outcomes: Default::default(),
            epochs_ahead: Counter::default(),
            multiplexed_attempts: Counter::default(),
            held_requests: Gauge::default(),
            held_bytes: Gauge::default(),
            body_memory: Gauge::default(),
            waiting_bodies: Gauge::default(),
            hold_duration: Histogram::default(),
            layer_responses: Default::default(),
            layer_failures: Default::default(),
            access_log: AccessLogCells::default(),
        }
    }
}

/// The counters of one worker. Cheap to clone. Use them only in that worker's thread.
///
/// *Cost*: each call is a few plain loads and stores on cache lines that no other worker writes.
#[derive(Clone)]
pub struct WorkerMetrics {
    pub(crate) cells: Arc<WorkerCells>,
}

impl WorkerMetrics {
    /// Counts a response to a request of `route`. `elapsed`: from the head of the request to the head of the response.
    #[inline]
    pub fn request(
        &self,
        route: RouteLabel,
        class: impl Into<RequestClass>,
        status: impl Into<StatusClass>,
        elapsed: Duration,
    ) {
        let cells = match self.cells.labelled_routes.get(usize::from(route.0)) {
            Some((name, cells)) => cells.get_or_init(|| self.route_metrics(name)),
            None => &*self.cells.no_route,
        };
        cells.response(class.into(), status.into(), elapsed);
    }

    /// The counters of a route. *Bound*: those of no route if [`ROUTES_LABELLED_MAX`] other names are in use.
    #[cold]
    #[must_use]
    pub fn route_metrics(&self, name: &str) -> RouteMetrics {
        let cells = &self.cells;
        let named = cells.named.routes.handle(name, cells.index);
        named.unwrap_or_else(|| NamedHandle::unnamed(Arc::clone(&cells.no_route)))
    }

    /// The counters of a route's requests in a pool. `route` is `None` for a pool with a listener of its own. *Bound*: those
    /// of no route if [`POOL_ROUTES_LABELLED_MAX`] other pairs are in use.
    #[cold]
    #[must_use]
    pub fn pool_metrics(&self, pool: &str, route: Option<&str>) -> RouteMetrics {
        let cells = &self.cells;
        let named = cells.named.pool_route(pool, route, cells.index);
        named.unwrap_or_else(|| NamedHandle::unnamed(Arc::clone(&cells.no_route)))
    }

    /// The counters of requests that matched no route.
    #[must_use]
    pub fn no_route(&self) -> &RouteCells {
        &self.cells.no_route
    }

    /// Counts a forwarded request for the key with this hash.
    #[inline]
    pub fn routed(&self, hash: u64) {
        self.cells.routed.request(|| hash);
    }

    /// Counts a request for the key with this hash that this storage node serves itself.
    #[inline]
    pub fn served(&self, hash: u64) {
        self.cells.served.request(|| hash);
    }

    /// Counts an error response that this process created itself.
    pub fn error(&self, reason: &'static str) {
        self.cells.errors.cells(reason).increment();
    }

    /// Counts why a request of this route got an error of the process's own making. `example` describes the request for
    /// operators.
    #[cold]
    pub fn route_error(&self, route: &RouteCells, reason: &'static str, status: StatusClass, example: &[u8]) {
        match route.pool() {
            Some(pool) => pool.error(reason),
            None => self.error(reason),
        }
        route.cause(reason, status, example);
    }

    /// Counts a retry.
    pub fn retry(&self, reason: &'static str) {
        self.cells.retries.cells(reason).increment();
    }

    /// Counts a retry that was not made because the retry budget was empty.
    pub(crate) fn retry_budget_denied(&self) {
        self.cells.retry_budget_denied.increment();
    }

    /// Counts a request that went to the wrong owner.
    pub fn misdirected(&self, direction: Misdirected) {
        counters::count(&self.cells.misdirected, direction);
    }

    /// Counts a newer claim that a node's refusal named.
    pub fn claim_hint(&self, became: ClaimHint) {
        counters::count(&self.cells.claim_hints, became);
    }

    /// Counts the end of a write after an attempt without a response.
    pub fn unknown_outcome(&self, ended: UnknownOutcome) {
        counters::count(&self.cells.unknown_outcomes, ended);
    }

    /// Counts a response from a node that has a higher epoch than this router knows.
    pub fn epoch_ahead(&self) {
        self.cells.epochs_ahead.increment();
    }

    /// Counts an attempt on a shared connection to a storage node or a companion.
    #[inline]
    pub fn multiplexed_attempt(&self) {
        self.cells.multiplexed_attempts.increment();
    }

    /// Counts a response that a layer has made itself.
    pub fn layer_response(&self, status: StatusClass) {
        counters::count(&self.cells.layer_responses, status);
    }

    /// Counts an error or a panic of a layer.
    pub fn layer_failure(&self, failure: LayerFailure) {
        counters::count(&self.cells.layer_failures, failure);
    }

    /// Counts the ejection of a node as an outlier.
    pub fn ejection(&self, reason: &'static str) {
        self.cells.ejections.cells(reason).increment();
    }

    /// Counts bodies that begin or end their wait for memory.
    pub fn add_waiting_bodies(&self, count: i64) {
        self.cells.waiting_bodies.add(count);
    }

    /// Counts memory that a whole body takes, or frees.
    pub fn add_body_memory(&self, bytes: i64) {
        self.cells.body_memory.add(bytes);
    }

    /// Counts a request as held until the guard is dropped. `bytes`: size of its buffered body.
    #[must_use = "the request counts as held until the guard is dropped"]
    pub fn hold(&self, bytes: u64) -> HoldGuard {
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        self.cells.held_requests.add(1);
        self.cells.held_bytes.add(bytes);
        HoldGuard { metrics: self.clone(), bytes, since: tokio::time::Instant::now() }
    }

    /// The counters of a node, which counts as used while the result exists. Look them up once per connection pool.
    ///
    /// *Cost*: a lock. *Bound*: while [`NODES_LABELLED_MAX`] nodes are in use,
    /// the label of further ones is `other`.
    #[must_use]
    pub fn node(&self, id: &str) -> NodeMetrics {
        let cells = &self.cells;
        let named = cells.named.nodes.handle(id, cells.index);
        NodeMetrics(
            named.unwrap_or_else(|| {
                NamedHandle::unnamed(Arc::clone(cells.other_node.get_or_init(Arc::default)))
            }),
        )
    }
}

impl fmt::Debug for WorkerMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WorkerMetrics").finish_non_exhaustive()
    }
}

/// A held request. Dropping the guard ends the hold and records its duration.
#[derive(Debug)]
pub struct HoldGuard {
    metrics: WorkerMetrics,
    bytes: i64,
    since: tokio::time::Instant,
}

impl Drop for HoldGuard {
    fn drop(&mut self) {
        let cells = &self.metrics.cells;
        cells.held_requests.add(-1);
        cells.held_bytes.add(-self.bytes);
        cells.hold_duration.observe(self.since.elapsed());
    }
}

/// One worker's counters for one node.
#[derive(Clone)]
pub struct NodeMetrics(NamedHandle<NodeCells>);

impl NodeMetrics {
    /// Counts a response of the node. `elapsed`: from the choice of the node to the head of the response.
    #[inline]
    pub fn answer(&self, status: impl Into<StatusClass>, elapsed: impl Into<Observation>) {
        self.0.answers[status.into().index()].increment();
        self.0.duration.observe(elapsed);
    }

    /// Marks a response that was counted as an expected error.
    #[cold]
    pub fn expected_error(&self) {
        self.0.expected_errors.increment();
    }

    /// Marks an error that was counted for a response that broke off.
    #[cold]
    pub fn broken_error(&self) {
        self.0.broken_errors.increment();
    }

    /// Marks a response that was counted as one that no client gets: the router asks again, or elsewhere.
    pub fn turned_away(&self) {
        self.0.turned_away.increment();
    }

    /// Counts a response to a request for a key that another backend owns.
    pub fn diversion(&self, cause: Diversion) {
        self.0.diversions[cause.index()].increment();
    }

    /// Notes why an attempt got no response, for the diagnosis.
    pub fn note_failure(&self, cause: FailureCause) {
        if let Ok(mut last) = self.0.last_failure.try_lock() {
            *last = Some(LastFailure { at: clock::now(), cause });
        }
    }

    /// Counts that outlier detection begins to bypass the node.
    pub fn ejection(&self) {
        self.0.ejections.increment();
    }

    /// Counts a request that was refused because the node is overloaded.
    pub(crate) fn overload_refusal(&self) {
        self.0.overload_refusals.increment();
    }

    /// Counts an attempt without a response.
    pub fn failure(&self, elapsed: Duration) {
        self.0.failures.increment();
        self.0.duration.observe(elapsed);
    }

    /// Counts an attempt whose client has left.
    pub fn abandoned(&self) {
        self.0.abandoned.increment();
    }

    /// Marks a response that was counted as one to a request that has returned to this process.
    pub fn request_loop(&self) {
        self.0.loops.increment();
    }

    /// Counts a new connection to the node. It counts as open until the guard is dropped.
    #[must_use = "the connection counts as open until the guard is dropped"]
    pub fn connection(&self) -> UpstreamConnectionGuard {
        UpstreamConnectionGuard::new(self.connections())
    }

    /// The counters of the backend's queue.
    pub(crate) fn queue(&self) -> &QueueCells {
        self.0.queue.get_or_init(Box::default)
    }

    /// The counters of the connections to the node.
    pub(crate) fn connections(&self) -> &Arc<NodeConnectionCounters> {
        &self.0.connections
    }
}

impl fmt::Debug for NodeMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeMetrics").finish_non_exhaustive()
    }
}
