//! One worker's pools of connections to the nodes, and their limits.

mod after_error;
mod dialing;

use std::any::Any;
use std::cell::{Cell, OnceCell, RefCell, RefMut};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use ringway_reason::Reason;
use ringway_reason::failure::FailureDetail;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::counters::NodeConnectionCounters;
use crate::tls::{NodeProtocol, NodeTls, TlsFault};
use crate::upstream::AllWorkers;
use crate::upstream::connection::{ConnectionLease, IdleConnection};
use crate::upstream::dial::{DialState, Fallback};

pub use after_error::Resend;

/// After a search found no idle connection to close, the next search is at least this much later.
const NO_IDLE_PAUSE: Duration = Duration::from_millis(10);

/// The limits of one worker's connections.
#[derive(Debug, Clone, Copy)]
pub struct PoolLimits {
    /// Time to make a connection.
    pub connect_timeout: Duration,
    /// An idle connection is closed after this time.
    pub idle_timeout: Duration,
    /// Maximum number of idle connections per node.
    pub idle_per_node_max: usize,
    /// Maximum number of connections per node.
    pub connections_per_node_max: usize,
    /// Number of connections to all nodes at which idle ones are closed before another is opened.
    pub connections_max: usize,
}

/// The connections to one node, in a protocol whose requests share them.
pub trait SharedConnections: Any + std::fmt::Debug {
    /// Makes the protocol's handshake on a new connection, and keeps the connection.
    fn adopt<'a>(
        &'a self,
        node: &'a NodePool,
        new: ConnectionLease,
    ) -> LocalBoxFuture<'a, Result<(), Reason>>;
}

/// One worker's connections to all nodes.
#[derive(Debug)]
pub struct UpstreamPools {
    limits: PoolLimits,
    protocol: NodeProtocol,
    /// Number of connections to all nodes.
    open_connections: Rc<Cell<usize>>,
    /// Arrival time of the newest request. Precise enough to judge how long a connection was idle.
    last_request: Cell<Instant>,
    /// Until this time, no search for idle connections to close takes place.
    no_idle_until: Cell<Instant>,
    nodes: RefCell<Vec<Weak<NodePool>>>,
}

/// One worker's connections to one node.
#[derive(Debug)]
pub struct NodePool {
    /// The node's name in logs.
    name: String,
    addr: SocketAddr,
    /// `None`: connections to the node are not encrypted.
    tls: Option<NodeTls>,
    /// What is known about the last failure beyond its reason.
    last_failure: Cell<Option<FailureDetail>>,
    counters: Arc<NodeConnectionCounters>,
    idle: RefCell<Vec<IdleConnection>>,
    /// The idle connections that the node may close without notice, the oldest first.
    idle_after_error: RefCell<VecDeque<IdleConnection>>,
    /// [`Self::is_multiplexed`].
    is_multiplexed: bool,
    /// [`Self::shared_connections`].
    shared: OnceCell<Box<dyn SharedConnections>>,
    limits: PoolLimits,
    /// Number of connections that the node has accepted, and the same for all nodes.
    pub(super) connections: Cell<usize>,
    pub(super) all_connections: Rc<Cell<usize>>,
    waiting_requests: Cell<usize>,
    outstanding: Cell<u32>,
    all_workers: Arc<AllWorkers>,
    /// Whether `outstanding` is a part of [`AllWorkers::outstanding`].
    shares_outstanding: Cell<bool>,
    dials: RefCell<DialState>,
    /// The number of successful dials of all workers that `dials` knows of.
    known_successes: Cell<u64>,
    /// [`Self::recovered`].
    recovered: Notify,
    /// [`Self::changed`].
    changed: Rc<Notify>,
}

impl UpstreamPools {
    /// No pools yet. Over TLS, all connections speak `protocol`.
    #[must_use]
    pub fn new(limits: PoolLimits, protocol: NodeProtocol) -> Self {
        let now = Instant::now();
        Self {
            limits,
            protocol,
            open_connections: Rc::default(),
            last_request: Cell::new(now),
            no_idle_until: Cell::new(now),
            nodes: RefCell::default(),
        }
    }

    /// A pool of connections to the node at `addr`. Its idle connections are closed when the last reference to it is
    /// dropped. `multiplexing`: the node's own protocol, in which requests share connections.
    #[must_use]
    pub fn add(
        &self,
        name: &str,
        addr: SocketAddr,
        tls: Option<NodeTls>,
        multiplexing: Option<NodeProtocol>,
        counters: Arc<NodeConnectionCounters>,
        all_workers: Arc<AllWorkers>,
    ) -> Rc<NodePool> {
        let pool = Rc::new(NodePool {
            name: name.to_owned(),
            addr,
            tls: tls.map(|tls| tls.speaking(multiplexing.unwrap_or(self.protocol))),
            is_multiplexed: multiplexing.is_some(),
            shared: OnceCell::new(),
            last_failure: Cell::new(None),
            counters,
            idle: RefCell::default(),
            idle_after_error: RefCell::default(),
            limits: self.limits,
            connections: Cell::new(0),
            all_connections: Rc::clone(&self.open_connections),
            waiting_requests: Cell::new(0),
            outstanding: Cell::new(0),
            all_workers,
            shares_outstanding: Cell::new(false),
            dials: RefCell::default(),
            known_successes: Cell::new(0),
            recovered: Notify::new(),
            changed: Rc::default(),
        });
        let mut nodes = self.nodes.borrow_mut();
        nodes.retain(|node| node.strong_count() > 0);
        nodes.push(Rc::downgrade(&pool));
        pool
    }

    /// A further pool for the node of `pool`, whose requests share their connections in this protocol.
    #[must_use]
    pub fn add_multiplexed(&self, pool: &NodePool, protocol: NodeProtocol) -> Rc<NodePool> {
        let counters = Arc::clone(&pool.counters);
        let all_workers = Arc::clone(&pool.all_workers);
        self.add(&pool.name, pool.addr, pool.tls.clone(), Some(protocol), counters, all_workers)
    }

    /// Sets the arrival time of the newest request.
    #[inline]
    pub fn set_last_request(&self, now: Instant) {
        self.last_request.set(now);
    }

    /// Closes connections that were idle for too long or that their nodes closed.
    pub fn sweep(&self, now: Instant) {
        let is_usable = |it: &mut IdleConnection| it.is_fresh(now, self.limits.idle_timeout) && it.is_quiet();
        for node in self.nodes() {
            node.idle.borrow_mut().retain_mut(is_usable);
            node.idle_after_error.borrow_mut().retain_mut(is_usable);
        }
    }

    /// The most recently used connection that is still usable. Closes the unusable ones that it finds on the way.
    ///
    /// *Cost*: no allocation and no system call.
    #[inline]
    pub fn pooled(&self, node: &NodePool, resend: Resend) -> Option<ConnectionLease> {
        if node.idle_after_error.borrow().is_empty() {
            return self.pooled_after_success(node);
        }
        self.pooled_among_errors(node, resend)
    }

    #[inline]
    fn pooled_after_success(&self, node: &NodePool) -> Option<ConnectionLease> {
        let mut pool = node.idle.borrow_mut();
        while let Some(mut idle) = pool.pop() {
            if idle.is_fresh(self.last_request.get(), self.limits.idle_timeout) && idle.is_quiet() {
                return Some(idle.into_lease(true));
            }
        }
        None
    }

    /// A connection to the node: a pooled one, a new one, or one that another request returns.
    ///
    /// # Errors
    /// As [`Self::wait_for`].
    pub async fn lease(
        &self,
        node: &Rc<NodePool>,
        fallback: Fallback,
        time_left: Duration,
        resend: Resend,
    ) -> Result<ConnectionLease, Reason> {
        if let Some(lease) = self.pooled(node, resend) {
            return Ok(lease);
        }
        node.dials.borrow_mut().respect_deadline(time_left);
        // A new connection is lent even if the node has closed it. Otherwise the dials would have no end.
        let dialed =
            || Some(node.idle.borrow_mut().extract_if(.., |it| it.is_unused).next()?.into_lease(false));
        let returned = || if node.requests_without_dial() > 0 { self.pooled(node, resend) } else { None };
        self.wait_for(node, fallback, || dialed().or_else(returned)).await
    }

    /// Lets the pool dial until `take` finds a connection. Requests get their turns in the order of their arrival.
    ///
    /// # Errors
    /// Why the request should use its `fallback`. Nothing was sent.
    pub async fn wait_for<T>(
        &self,
        node: &Rc<NodePool>,
        fallback: Fallback,
        take: impl Fn() -> Option<T>,
    ) -> Result<T, Reason> {
        node.waiting_requests.update(|count| count + 1);
        let (_waiting, began) = (ConnectionWait(node), Instant::now());
        let wait_end = || node.dials.borrow().wait_end(fallback, began, self.limits.connect_timeout);
        let mut turn = pin!(node.changed.notified());
        loop {
            let reason = node.outage().unwrap_or(Reason::UpstreamConnectTimeout);
            let dials = node.connecting();
            let lacking = node.waiting_requests.get().saturating_sub(node.idle.borrow().len());
            node.start_dials(if node.is_multiplexed { 1 } else { lacking });
            if node.connecting() > dials {
                self.close_older_idle(dials);
            }
            match wait_end() {
                Some(end) if end <= Instant::now() => return Err(reason),
                Some(end) if timeout_at(end, &mut turn).await.is_err() => continue,
                Some(_) => {}
                None => turn.as_mut().await,
            }
            if let Some(connection) = take() {
                return Ok(connection);
            }
            turn.set(node.changed.notified());
        }
    }

    /// If `connections_max` is reached, closes the older half of each node's idle connections. Closing so many saves
    /// the next new connections another pass over all nodes. If no connection was idle, the next search takes place
    /// after [`NO_IDLE_PAUSE`] at the earliest.
    #[cold]
    fn close_older_idle(&self, dials: usize) {
        let (open_connections, now) = (self.open_connections.get(), self.last_request.get());
        if open_connections + dials < self.limits.connections_max || now < self.no_idle_until.get() {
            return;
        }
        for node in self.nodes().iter().filter(|node| node.waiting_requests.get() == 0) {
            let mut idle = node.idle.borrow_mut();
            let older = idle.len().div_ceil(2);
            idle.drain(..older);
            let mut after_error = node.idle_after_error.borrow_mut();
            let older = after_error.len().div_ceil(2);
            after_error.drain(..older);
        }
        if self.open_connections.get() == open_connections {
            self.no_idle_until.set(now + NO_IDLE_PAUSE);
        }
    }

    /// The pools that are in use.
    fn nodes(&self) -> Vec<Rc<NodePool>> {
        self.nodes.borrow().iter().filter_map(Weak::upgrade).collect()
    }
}

/// Counts a request as outstanding at a node until it is dropped.
#[derive(Debug)]
pub struct OutstandingGuard(Rc<NodePool>);

impl Drop for OutstandingGuard {
    fn drop(&mut self) {
        self.0.outstanding.set(self.0.outstanding.get() - 1);
        self.0.counters.outstanding.add(-1);
        if self.0.shares_outstanding.get() {
            self.0.all_workers.end_request();
        }
    }
}

impl NodePool {
    /// Counts a request to the node as outstanding.
    #[inline]
    #[must_use = "the request counts as outstanding until the guard is dropped"]
    pub fn begin_request(self: &Rc<Self>) -> OutstandingGuard {
        self.outstanding.set(self.outstanding.get() + 1);
        self.counters.outstanding.add(1);
        if self.all_workers.is_counted() {
            let was_shared = self.shares_outstanding.replace(true);
            self.all_workers.begin_requests(if was_shared { 1 } else { self.outstanding.get() });
        }
        OutstandingGuard(Rc::clone(self))
    }

    /// The node's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Number of requests whose response is not complete.
    #[inline]
    #[must_use]
    pub fn outstanding(&self) -> u32 {
        self.outstanding.get()
    }

    /// Why the node is down, if it is. The pool redials for as long as this is asked.
    #[inline]
    #[must_use]
    pub fn outage(&self) -> Option<Reason> {
        if !self.dials.borrow().is_down() {
            return None;
        }
        self.current_dials().ask(Instant::now)
    }

    /// The state of the dials, after the successes of the other workers. Otherwise some workers would pass a backend that
    /// others use again.
    #[cold]
    fn current_dials(&self) -> RefMut<'_, DialState> {
        let successes = self.all_workers.successful_dials();
        let has_news = self.known_successes.replace(successes) != successes;
        if has_news && self.dials.borrow_mut().record_success() {
            self.recovered.notify_waiters();
            self.changed.notify_waiters();
        }
        self.dials.borrow_mut()
    }

    /// Whether a request with [`Fallback::Fail`] would wait for the node.
    #[must_use]
    pub fn is_worth_waiting(&self) -> bool {
        self.current_dials().hope_end().is_none_or(|end| Instant::now() < end)
    }

    /// Wakes the requests in [`UpstreamPools::wait_for`].
    #[must_use]
    pub fn changed(&self) -> &Rc<Notify> {
        &self.changed
    }

    /// Notified when a node that was down accepts a connection.
    #[must_use]
    pub fn recovered(&self) -> &Notify {
        &self.recovered
    }

    /// Whether requests share their connections.
    #[inline]
    #[must_use]
    pub fn is_multiplexed(&self) -> bool {
        self.is_multiplexed
    }

    /// The protocol's list of the connections that requests share. It is dropped with the pool.
    ///
    /// # Panics
    /// An earlier call had another type.
    pub fn shared_connections<T: SharedConnections + Default>(&self) -> &T {
        let shared: &dyn Any = &**self.shared.get_or_init(|| Box::new(T::default()));
        shared.downcast_ref().expect("a node has one protocol")
    }

    /// Whether the connections use TLS.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.tls.is_some()
    }

    /// The node's address.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Number of dials without a result.
    #[must_use]
    pub fn connecting(&self) -> usize {
        self.dials.borrow().open_dials()
    }

    /// Whether no further connection may be opened.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.connections.get() >= self.limits.connections_per_node_max
    }

    /// Whether a request without a connection may have to wait for the end of another request.
    pub fn has_queue(&self) -> bool {
        self.is_full()
            || (!self.is_multiplexed && self.outstanding() as usize > self.limits.connections_per_node_max)
    }

    /// The limits of the connections.
    #[must_use]
    pub fn limits(&self) -> &PoolLimits {
        &self.limits
    }

    /// The counters of the connections.
    #[must_use]
    pub fn counters(&self) -> &Arc<NodeConnectionCounters> {
        &self.counters
    }

    /// What this pool shares with the other workers' pools for the backend.
    #[must_use]
    pub fn all_workers(&self) -> &Arc<AllWorkers> {
        &self.all_workers
    }

    pub(super) fn uncount_connection(&self) {
        self.connections.set(self.connections.get() - 1);
        self.wake(Notify::notify_last);
    }

    /// Takes a connection back. Closes it if the pool is full.
    #[inline(always)]
    pub(super) fn put_back(&self, connection: IdleConnection) {
        let mut idle = self.idle.borrow_mut();
        if idle.len() + self.idle_after_error.borrow().len() < self.limits.idle_per_node_max {
            idle.push(connection);
            // A request that is woken in vain loses its place. Each earlier idle connection has woken one.
            if self.waiting_requests.get() > 0 && self.requests_without_dial() >= idle.len() {
                self.changed.notify_one();
            }
        }
    }

    /// Number of waiting requests beyond the awaited dials. Only so many may take returned connections.
    #[cold]
    fn requests_without_dial(&self) -> usize {
        self.waiting_requests.get().saturating_sub(self.dials.borrow().awaited_dials())
    }

    /// Closes the pooled connections after one of them lost its response: if the node's process died, all of them are
    /// dead. The retry then opens a new connection and learns whether the node is up.
    pub fn close_idle(&self) {
        drop(self.idle.take());
        drop(self.idle_after_error.take());
    }

    /// Records that the node refused this router's certificate or requires one. With TLS 1.3 the alert arrives in place
    /// of the first response.
    #[cold]
    pub fn refused_client(&self) -> Reason {
        self.note_failure(TlsFault::ClientCertificate.detail())
    }

    /// Records what is known about a failure beyond its reason, which it returns.
    #[cold]
    pub fn note_failure(&self, detail: FailureDetail) -> Reason {
        self.last_failure.set(Some(detail));
        detail.reason
    }

    /// What is known about the last failure with this reason.
    #[must_use]
    pub fn detail(&self, reason: Reason) -> FailureDetail {
        match self.last_failure.get() {
            Some(detail) if detail.reason == reason => detail,
            _ => reason.into(),
        }
    }

    /// Wakes the first request to take a connection, or the last one to start a dial: that one loses no place by it.
    #[inline]
    fn wake(&self, notify: fn(&Notify)) {
        if self.waiting_requests.get() > 0 {
            notify(&self.changed);
        }
    }
}

/// For tests.
#[doc(hidden)]
impl NodePool {
    pub fn idle_is_closed(&self) -> bool {
        !self.idle.borrow_mut().iter_mut().any(IdleConnection::is_quiet)
    }

    #[must_use]
    pub fn idle_count(&self) -> usize {
        self.idle.borrow().len() + self.idle_after_error.borrow().len()
    }
}

/// Counts a request as waiting for a connection until it is dropped.
struct ConnectionWait<'a>(&'a NodePool);

impl Drop for ConnectionWait<'_> {
    fn drop(&mut self) {
        self.0.waiting_requests.update(|count| count - 1);
        self.0.close_surplus();
    }
}

#[cfg(test)]
#[cfg(feature = "sim")]
mod tests;
