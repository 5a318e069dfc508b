//! One worker's pools of connections to the nodes, and their limits.

use std::any::Any;
use std::cell::{Cell, OnceCell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use ringway_reason::Reason;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::counters::NodeConnectionCounters;
use crate::held;
use crate::tls::{HandshakeError, NodeProtocol, NodeTls, TlsFault};
use crate::upstream::connection::{
    ConnectionLease, IdleConnection, UpstreamConnection, UpstreamConnectionCount,
};
use crate::upstream::reachability::{ConnectAttempt, ConnectDecision, ConnectionUse, Reachability};
use crate::upstream::stream::NodeStream;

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
    /// The pause after a node has refused a connection. The arguments are the number of failed probes since the first
    /// refusal, and a random number.
    pub refusal_pause: fn(u32, u64) -> Duration,
    /// The longest pause that `refusal_pause` returns.
    pub refusal_pause_max: Duration,
}

/// One worker's connections to all nodes.
#[derive(Debug)]
pub struct UpstreamPools {
    limits: PoolLimits,
    protocol: NodeProtocol,
    /// Number of connections to all nodes, open or being opened.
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
    /// Why the last TLS handshake failed.
    tls_fault: Cell<Option<TlsFault>>,
    counters: Arc<NodeConnectionCounters>,
    idle: RefCell<Vec<IdleConnection>>,
    /// [`Self::is_multiplexed`].
    is_multiplexed: bool,
    /// [`Self::shared_connections`].
    shared: OnceCell<Box<dyn Any>>,
    limits: PoolLimits,
    /// Number of connections that are open or being opened.
    connections: Cell<usize>,
    /// Number of connections that are being opened.
    connecting: Cell<usize>,
    /// Number of requests that wait for a connection.
    waiting_requests: Cell<usize>,
    outstanding: Cell<u32>,
    reachability: RefCell<Reachability>,
    /// Notified when a connection succeeds after the node had refused one.
    recovered: Notify,
    /// Wakes requests that wait at one of the node's limits, when a connection was returned or closed or an attempt to
    /// connect ended.
    capacity_freed: Notify,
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
    /// dropped.
    #[must_use]
    pub fn add(
        &self,
        name: &str,
        addr: SocketAddr,
        tls: Option<NodeTls>,
        counters: Arc<NodeConnectionCounters>,
    ) -> Rc<NodePool> {
        self.add_speaking(name, addr, tls, None, counters)
    }

    /// [`Self::add`] for a node that may speak another protocol, in which requests share connections.
    #[must_use]
    pub fn add_speaking(
        &self,
        name: &str,
        addr: SocketAddr,
        tls: Option<NodeTls>,
        multiplexing: Option<NodeProtocol>,
        counters: Arc<NodeConnectionCounters>,
    ) -> Rc<NodePool> {
        let pool = Rc::new(NodePool {
            name: name.to_owned(),
            addr,
            tls: tls.map(|tls| tls.speaking(multiplexing.unwrap_or(self.protocol))),
            is_multiplexed: multiplexing.is_some(),
            shared: OnceCell::new(),
            tls_fault: Cell::new(None),
            counters,
            idle: RefCell::default(),
            limits: self.limits,
            connections: Cell::new(0),
            connecting: Cell::new(0),
            waiting_requests: Cell::new(0),
            outstanding: Cell::new(0),
            reachability: RefCell::default(),
            recovered: Notify::new(),
            capacity_freed: Notify::new(),
        });
        let mut nodes = self.nodes.borrow_mut();
        nodes.retain(|node| node.strong_count() > 0);
        nodes.push(Rc::downgrade(&pool));
        pool
    }

    /// Sets the arrival time of the newest request.
    #[inline]
    pub fn set_last_request(&self, now: Instant) {
        self.last_request.set(now);
    }

    /// Closes connections that were idle for too long or that their nodes closed.
    pub fn sweep(&self, now: Instant) {
        for node in self.nodes() {
            let is_usable =
                |idle: &mut IdleConnection| idle.is_fresh(now, self.limits.idle_timeout) && idle.is_quiet();
            node.idle.borrow_mut().retain_mut(is_usable);
        }
    }

    /// A connection to the node: a pooled one, a new one, or one that another request returns.
    ///
    /// # Errors
    /// The reason why there is no connection. Nothing was sent.
    ///
    /// *Cost*: no await, no allocation and no system call for a pooled connection.
    pub async fn lease(&self, node: &Rc<NodePool>) -> Result<ConnectionLease, Reason> {
        match self.pooled(node) {
            Some(lease) => Ok(lease),
            // Boxed: few requests need it, and unboxed it would enlarge the future of every request.
            None => Box::pin(held::during(self.lease_new(node))).await,
        }
    }

    #[inline]
    fn pooled(&self, node: &NodePool) -> Option<ConnectionLease> {
        node.pooled(self.last_request.get(), self.limits.idle_timeout)
    }

    /// Opens a connection, or waits for one to be returned if a limit is reached.
    #[cold]
    async fn lease_new(&self, node: &Rc<NodePool>) -> Result<ConnectionLease, Reason> {
        loop {
            match node.decide() {
                ConnectDecision::Connect(attempt) => {
                    return Ok(ConnectionLease::new(self.connect(node, attempt).await?, false));
                }
                ConnectDecision::Wait => node.wait_for_capacity().await,
                ConnectDecision::WaitForProbe { until, reason } => {
                    timeout_at(until, node.wait_for_capacity()).await.map_err(|_| reason)?;
                }
                ConnectDecision::Fail(reason) => return Err(reason),
            }
            if let Some(lease) = self.pooled(node) {
                return Ok(lease);
            }
        }
    }

    #[cold]
    async fn connect(
        &self,
        node: &Rc<NodePool>,
        attempt: ConnectAttempt,
    ) -> Result<UpstreamConnection, Reason> {
        self.close_older_idle();
        // All counters are raised before the first await, so that the limits also hold for connections that are being
        // opened.
        let connecting = ConnectingGuard::new(node);
        let count_guard = UpstreamConnectionCount::new(node, &self.open_connections);
        let result = node.open_stream(self.limits.connect_timeout).await;
        drop(connecting);
        match result {
            Ok(stream) => {
                node.record_connected();
                Ok(UpstreamConnection::new(stream, count_guard))
            }
            Err(reason) => Err(node.record_refusal(attempt, reason)),
        }
    }

    /// If `connections_max` is reached, closes the older half of each node's idle connections. Closing so many saves
    /// the next new connections another pass over all nodes. If no connection was idle, the next search takes place
    /// after [`NO_IDLE_PAUSE`] at the earliest.
    #[cold]
    fn close_older_idle(&self) {
        let (open_connections, now) = (self.open_connections.get(), self.last_request.get());
        if open_connections < self.limits.connections_max || now < self.no_idle_until.get() {
            return;
        }
        for node in self.nodes() {
            let mut idle = node.idle.borrow_mut();
            let older = idle.len().div_ceil(2);
            idle.drain(..older);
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
    }
}

/// Counts a connection as being opened.
struct ConnectingGuard<'a>(&'a NodePool);

impl<'a> ConnectingGuard<'a> {
    fn new(node: &'a NodePool) -> Self {
        node.connecting.set(node.connecting.get() + 1);
        Self(node)
    }
}

impl Drop for ConnectingGuard<'_> {
    fn drop(&mut self) {
        self.0.connecting.set(self.0.connecting.get() - 1);
        self.0.wake_one();
    }
}

#[cold]
fn connect_reason(error: &io::Error) -> Reason {
    match error.kind() {
        io::ErrorKind::ConnectionRefused | io::ErrorKind::ConnectionReset => Reason::UpstreamRefused,
        io::ErrorKind::TimedOut => Reason::UpstreamConnectTimeout,
        _ => Reason::UpstreamUnreachable,
    }
}

impl NodePool {
    /// Counts a request to the node as outstanding.
    #[inline]
    #[must_use = "the request counts as outstanding until the guard is dropped"]
    pub fn begin_request(self: &Rc<Self>) -> OutstandingGuard {
        self.outstanding.set(self.outstanding.get() + 1);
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

    /// Whether the last attempt to connect to the node has failed.
    #[inline]
    #[must_use]
    pub fn is_unreachable(&self) -> bool {
        self.reachability.borrow().is_unreachable()
    }

    /// Notified when a connection succeeds after the node had refused one.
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
    pub fn shared_connections<T: Any + Default>(&self) -> &T {
        self.shared.get_or_init(|| Box::new(T::default())).downcast_ref().expect("a node has one protocol")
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

    /// Whether no further connection may be opened.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.connections.get() >= self.limits.connections_per_node_max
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

    /// Counts a connection towards the node's limit.
    pub(super) fn count_connection(&self) {
        self.connections.set(self.connections.get() + 1);
    }

    pub(super) fn uncount_connection(&self) {
        self.connections.set(self.connections.get() - 1);
        self.wake_one();
    }

    /// Takes a connection back. Closes it if the pool is full.
    #[inline(always)]
    pub(super) fn put_back(&self, connection: IdleConnection) {
        let mut idle = self.idle.borrow_mut();
        if idle.len() < self.limits.idle_per_node_max {
            idle.push(connection);
            drop(idle);
            self.wake_one();
        }
    }

    /// The most recently used connection that is still usable. Closes the unusable ones that it finds on the way.
    fn pooled(&self, now: Instant, idle_timeout: Duration) -> Option<ConnectionLease> {
        let mut pool = self.idle.borrow_mut();
        while let Some(mut idle) = pool.pop() {
            if idle.is_fresh(now, idle_timeout) && idle.is_quiet() {
                return Some(idle.into_lease());
            }
        }
        None
    }

    /// Closes the pooled connections after one of them lost its response: if the node's process died, all of them are
    /// dead. The retry then opens a new connection and learns whether the node is up.
    pub fn close_idle(&self) {
        let distrusted = self.idle.take();
        drop(distrusted);
    }

    /// Connects to the node, with a TLS handshake if the node has TLS.
    async fn open_stream(&self, time: Duration) -> Result<NodeStream, Reason> {
        let is_connected = Cell::new(false);
        let connect = async {
            let stream = NodeStream::connect(self.addr).await.map_err(|error| connect_reason(&error))?;
            is_connected.set(true);
            let (tls, socket) = match (&self.tls, stream) {
                (Some(tls), NodeStream::Plain(socket)) => (tls, socket),
                (_, stream) => return Ok(stream),
            };
            let result = tls.handshake(socket).await;
            result
                .map(|stream| NodeStream::Tls(Box::new(stream)))
                .map_err(|error| self.handshake_failed(&error))
        };
        let result = match tokio::time::timeout(time, connect).await {
            Err(_) if is_connected.get() => Err(self.handshake_failed(&HandshakeError::timed_out(time))),
            result => result.unwrap_or(Err(Reason::UpstreamConnectTimeout)),
        };
        if !is_connected.get() || result.is_ok() {
            self.tls_fault.set(None);
        }
        result
    }

    /// Records why the TLS handshake failed, and logs it with names and dates. The same kind of failure is logged
    /// again only after another kind, a failed TCP connection or a successful connection.
    #[cold]
    fn handshake_failed(&self, error: &HandshakeError) -> Reason {
        if self.tls_fault.replace(Some(error.fault)) != Some(error.fault) {
            tracing::warn!(node = %self.name, address = %self.addr, %error, "the TLS handshake with the node failed");
        }
        error.fault.reason()
    }

    /// Records that the node refused this router's certificate or requires one. With TLS 1.3 the alert arrives in place
    /// of the first response.
    #[cold]
    pub fn refused_client(&self) -> Reason {
        self.tls_fault.set(Some(TlsFault::ClientCertificate));
        TlsFault::ClientCertificate.reason()
    }

    /// Details on `reason` for the error message that the client gets.
    #[must_use]
    pub fn detail(&self, reason: Reason) -> Option<&'static str> {
        self.tls_fault.get().filter(|fault| fault.reason() == reason).map(TlsFault::words)
    }

    /// Waits until a connection is returned or closed, or another one may be opened.
    async fn wait_for_capacity(&self) {
        let _waiting = ConnectionWait::new(self);
        self.capacity_freed.notified().await;
    }

    /// Wakes one request that waits for a connection. That request wakes the next one when it returns the connection.
    fn wake_one(&self) {
        if self.waiting_requests.get() > 0 {
            self.capacity_freed.notify_one();
        }
    }

    fn decide(&self) -> ConnectDecision {
        let (connecting, limit) = (self.connecting.get(), self.limits.connections_per_node_max);
        let used =
            ConnectionUse { open: self.connections.get().saturating_sub(connecting), connecting, limit };
        self.reachability.borrow_mut().decide(Instant::now(), used, self.limits.refusal_pause_max)
    }

    #[cold]
    fn record_refusal(&self, attempt: ConnectAttempt, reason: Reason) -> Reason {
        self.reachability.borrow_mut().record_failure(attempt, reason, |failed_probes| {
            // The pause before the next probe is random, so that workers and routers do not all probe at the same time.
            Instant::now() + (self.limits.refusal_pause)(failed_probes, crate::random::word())
        });
        // Requests that wait to open a connection fail now, too.
        self.capacity_freed.notify_waiters();
        reason
    }

    fn record_connected(&self) {
        if self.reachability.borrow_mut().record_success() {
            self.recovered.notify_waiters();
            self.capacity_freed.notify_waiters();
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
        self.idle.borrow().len()
    }

    #[must_use]
    pub fn connecting(&self) -> usize {
        self.connecting.get()
    }
}

/// Counts a request as waiting for a connection.
struct ConnectionWait<'a>(&'a NodePool);

impl<'a> ConnectionWait<'a> {
    fn new(node: &'a NodePool) -> Self {
        node.waiting_requests.set(node.waiting_requests.get() + 1);
        Self(node)
    }
}

impl Drop for ConnectionWait<'_> {
    fn drop(&mut self) {
        self.0.waiting_requests.set(self.0.waiting_requests.get() - 1);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;
    use futures_util::future::join_all;
    use tokio::net::TcpListener;
    use tokio::time::advance;

    use super::*;

    const PAUSE_MAX: Duration = Duration::from_secs(250);
    const REFUSED: Reason = Reason::UpstreamRefused;

    fn attempt(node: &NodePool) -> ConnectAttempt {
        let ConnectDecision::Connect(attempt) = node.decide() else { panic!("no attempt is due") };
        attempt
    }

    /// A node that has just refused a connection.
    fn refusing(addr: SocketAddr) -> (UpstreamPools, Rc<NodePool>) {
        let limits = PoolLimits {
            connect_timeout: 4 * PAUSE_MAX,
            idle_timeout: PAUSE_MAX,
            idle_per_node_max: 99,
            connections_per_node_max: 99,
            connections_max: 99,
            refusal_pause: |_, random| if random % 2 == 0 { PAUSE_MAX } else { PAUSE_MAX / 2 },
            refusal_pause_max: PAUSE_MAX,
        };
        let pools = UpstreamPools::new(limits, NodeProtocol { alpn: b"", refusal: "" });
        let node = pools.add("n0", addr, None, Arc::default());
        node.record_refusal(attempt(&node), REFUSED);
        (pools, node)
    }

    #[tokio::test(start_paused = true)]
    async fn workers_do_not_all_probe_at_the_same_time() {
        let nodes = [(); 64].map(|()| refusing(([127, 0, 0, 1], 1).into()).1);
        let pausing = || nodes.iter().filter(|node| node.decide() == ConnectDecision::Fail(REFUSED)).count();
        assert_eq!(pausing(), 64);
        advance(PAUSE_MAX / 2).await;
        assert!((1..64).contains(&pausing()));
    }

    #[tokio::test(start_paused = true)]
    async fn burst_after_an_old_refusal_waits_one_pause_for_a_probe_and_connects_if_it_succeeds() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (pools, node) = refusing(listener.local_addr().unwrap());
        let burst = || join_all([(); 8].map(|()| pools.lease(&node).map(Result::err)));
        let _hanging = ConnectingGuard::new(&node);

        advance(3 * PAUSE_MAX).await;
        let probe = attempt(&node);
        let mut waiting = pin!(burst());
        assert_eq!((waiting.as_mut().now_or_never(), node.connecting()), (None, 1));
        tokio::time::sleep(PAUSE_MAX).await;
        assert_eq!(waiting.now_or_never(), Some(vec![Some(REFUSED); 8]));
        node.record_refusal(probe, REFUSED);

        advance(3 * PAUSE_MAX).await;
        tokio::time::resume();
        attempt(&node);
        let mut waiting = pin!(burst());
        assert_eq!(waiting.as_mut().now_or_never(), None);
        node.record_connected();
        assert_eq!((waiting.as_mut().now_or_never(), node.connecting()), (None, 9));
        assert_eq!(waiting.await, [None; 8]);
    }
}
