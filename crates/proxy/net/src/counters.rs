//! Counters of a worker, and labels for them.
//!
//! Each worker has its own counters and is the only one that writes them. So counting takes a plain load, add and store
//! on a cache line that no other core writes. A scrape reads the counters of all workers and adds them up. If two
//! threads wrote the same counter, counts would be lost, but nothing worse.

use std::sync::Arc;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use crate::edge::WorkerId;

/// A counter. It only grows.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds `n`.
    #[inline]
    pub fn add(&self, n: u64) {
        self.0.store(self.0.load(Ordering::Relaxed).wrapping_add(n), Ordering::Relaxed);
    }

    /// Adds 1.
    #[inline]
    pub fn increment(&self) {
        self.add(1);
    }

    /// The current count.
    #[must_use]
    pub fn value(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A gauge. It goes up and down.
#[derive(Debug, Default)]
pub struct Gauge(AtomicI64);

impl Gauge {
    /// Adds `n`, which may be negative.
    #[inline]
    pub fn add(&self, n: i64) {
        self.0.store(self.0.load(Ordering::Relaxed).wrapping_add(n), Ordering::Relaxed);
    }

    /// The current value.
    #[must_use]
    pub fn value(&self) -> i64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A label whose values are known at compile time. [`label!`](crate::label) declares one.
pub trait Label: Copy + 'static {
    /// All values, in the order of [`Label::index`].
    const ALL: &'static [Self];
    /// The value as text.
    fn text(self) -> &'static str;
    /// The position in [`Label::ALL`].
    fn index(self) -> usize;
}

/// Declares a [`Label`] as an enum with the text of each value.
#[macro_export]
macro_rules! label {
    ($(#[$doc:meta])* $name:ident { $($(#[$value_doc:meta])* $value:ident = $text:literal,)+ }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum $name {
            $($(#[$value_doc])* $value,)+
        }

        impl $name {
            /// The number of values.
            pub const COUNT: usize = [$($text),+].len();
        }

        impl $crate::counters::Label for $name {
            const ALL: &'static [Self] = &[$(Self::$value),+];

            fn text(self) -> &'static str {
                match self { $(Self::$value => $text,)+ }
            }

            #[inline]
            fn index(self) -> usize {
                self as usize
            }
        }
    };
}

label! {
    /// Why a connection ended.
    ConnectionEnd {
        /// In order, for example because the client closed it or the worker drains.
        Finished = "finished",
        /// The request head did not arrive within `header_timeout`.
        HeaderTimeout = "header_timeout",
        /// No request for `idle_timeout`.
        IdleTimeout = "idle_timeout",
        /// The client did not read any part of a response for `body_idle_timeout`.
        WriteTimeout = "write_timeout",
        /// The TLS handshake failed or took too long.
        Handshake = "handshake",
        /// The client did not follow the protocol.
        Protocol = "protocol",
        /// The required PROXY header was missing or malformed, or the peer's address is not in `proxy_protocol`.
        ProxyProtocol = "proxy_protocol",
        /// The connection broke, or a body failed.
        Broken = "broken",
        /// Closed at the end of the drain time.
        DrainExpired = "drain_expired",
        /// The connection's task panicked.
        Panicked = "panicked",
    }
}

label! {
    /// Why a TLS handshake failed.
    HandshakeFailure {
        /// Not finished within the handshake timeout.
        Timeout = "timeout",
        /// The peers found no common parameters, the client refused the certificate, or the bytes were not TLS.
        Protocol = "protocol",
        /// The client went away.
        Closed = "closed",
    }
}

label! {
    /// Why the edge rejected a connection or request before any service saw it.
    EdgeRejection {
        /// The worker's share of `connections_max` was used up.
        Connections = "connections_max",
        /// The process has almost reached its limit of open files.
        OpenFiles = "open_files",
        /// The worker's `concurrency_max` was reached, or the request has waited too long for the worker.
        Concurrency = "overloaded",
    }
}

/// One counter per value of a label.
pub type PerLabel<const N: usize> = [Counter; N];

/// Counts one event under a label.
#[inline]
pub fn count<L: Label, const N: usize>(counters: &PerLabel<N>, label: L) {
    counters[label.index()].increment();
}

/// Why one side has refused a client's TLS handshake.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HandshakeRefusal {
    /// The client's certificate is not accepted.
    #[error("invalid peer certificate: {0}")]
    Certificate(String),
    /// A load balancer sends the PROXY protocol, and the listener expects none.
    #[error("the connection begins with a PROXY header")]
    ProxyHeader,
    /// Any other cause, in words.
    #[error("{0}")]
    Other(String),
}

/// What one worker counts of its connections to clients, whatever their protocol.
///
/// Aligned to two cache lines, because the prefetcher loads them in pairs. So no other core writes to the same lines.
#[derive(Debug, Default)]
#[repr(align(128))]
pub struct WorkerCounters {
    /// Connections accepted.
    pub connections_accepted: Counter,
    /// Connections that ended, by cause.
    pub connections_ended: PerLabel<{ ConnectionEnd::COUNT }>,
    /// Connections and requests that a limit rejected.
    pub rejections: PerLabel<{ EdgeRejection::COUNT }>,
    /// TLS handshakes that failed.
    pub handshake_failures: PerLabel<{ HandshakeFailure::COUNT }>,
    /// Why the last handshake with [`HandshakeFailure::Protocol`] failed.
    pub handshake_refusal: Mutex<Option<HandshakeRefusal>>,
    /// The time in which new work kept waiting for the worker, in microseconds.
    pub saturated_micros: Counter,
    /// Requests and connections whose clients left while they waited for the worker.
    pub backlog_departures: Counter,
    /// Failed accept calls.
    pub accept_errors: Counter,
    /// Panics caught in the tasks of connections and requests.
    pub panics: Counter,
    /// 1 while the worker runs, also while it drains.
    pub running: Gauge,
    is_reserved: AtomicBool,
}

/// The right to write a worker's counters. Only one worker has it at a time, because counts would be lost if two threads
/// wrote the same counter. Dropping the reservation leaves the counters to the next worker.
#[derive(Debug)]
pub struct WorkerReservation {
    id: WorkerId,
    counters: Arc<WorkerCounters>,
}

impl WorkerReservation {
    /// Reserves the counters of the worker with this number. `None` if another worker has them.
    #[must_use]
    pub fn new(id: WorkerId, counters: &Arc<WorkerCounters>) -> Option<Self> {
        let was_reserved = counters.is_reserved.swap(true, Ordering::Acquire);
        (!was_reserved).then(|| Self { id, counters: Arc::clone(counters) })
    }

    /// The worker's number.
    #[must_use]
    pub fn id(&self) -> WorkerId {
        self.id
    }

    /// The worker's counters.
    #[must_use]
    pub fn counters(&self) -> &Arc<WorkerCounters> {
        &self.counters
    }
}

impl Drop for WorkerReservation {
    fn drop(&mut self) {
        self.counters.is_reserved.store(false, Ordering::Release);
    }
}

/// What one worker counts of its connections to one node.
#[derive(Debug, Default)]
pub struct NodeConnectionCounters {
    /// Open connections.
    pub open: Gauge,
    /// Requests whose response is not complete.
    pub outstanding: Gauge,
    /// Connections opened so far.
    pub opened: Counter,
    /// Responses that broke off in the middle of the body because of the node.
    pub broken_responses: Counter,
    /// Responses of a known length that were given up while the node sent nothing of their rest.
    pub stalled_responses: Counter,
    /// Bytes written to the node, before encryption.
    pub sent_bytes: Counter,
    /// Bytes read from the node, after decryption.
    pub received_bytes: Counter,
    /// Those of the sent and received bytes that went through a pipe.
    pub spliced_bytes: Counter,
}

/// Counts a connection to a node as open until it is dropped.
#[derive(Debug)]
pub struct UpstreamConnectionGuard {
    counters: Arc<NodeConnectionCounters>,
}

impl UpstreamConnectionGuard {
    /// Counts a new connection.
    #[must_use = "the connection counts as open until the guard is dropped"]
    pub fn new(counters: &Arc<NodeConnectionCounters>) -> Self {
        counters.open.add(1);
        counters.opened.increment();
        Self { counters: Arc::clone(counters) }
    }

    #[inline]
    pub(crate) fn counters(&self) -> &NodeConnectionCounters {
        &self.counters
    }
}

impl Drop for UpstreamConnectionGuard {
    fn drop(&mut self) {
        self.counters.open.add(-1);
    }
}
