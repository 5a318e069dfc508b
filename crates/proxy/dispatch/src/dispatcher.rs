//! What one worker knows of all pools, and shares among its requests.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ringway_net::clock;
use ringway_net::tls::NodeProtocol;
use ringway_net::upstream::{PoolLimits, UpstreamPools};
use ringway_topology::ZoneName;
use tokio::time::Instant;

use crate::hold::{HoldOptions, SharedHoldCapacity};
use crate::log_gate::{FailedRequest, LogGate};
use crate::metrics::WorkerMetrics;
use crate::pool::{Pool, PublishedPool};

/// What all workers dispatch by until the next reload.
#[derive(Debug)]
pub struct PublishedDispatch {
    /// The first pool is that of all routes that name none.
    pub pools: Vec<PublishedPool>,
    /// The origin of [`Dispatcher::now`]. Workers share times, so a reload keeps it.
    pub origin: Instant,
    /// The bounds of holds.
    pub hold: HoldOptions,
    /// The room for held requests, which the process has once.
    pub hold_capacity: SharedHoldCapacity,
    /// About how long a request may wait at an overloaded storage node. Zero: none is refused.
    pub overload_wait: Duration,
    /// The zone in which this router runs.
    pub zone: Option<ZoneName>,
    /// The bounds of each worker's connections to nodes.
    pub connections: PoolLimits,
    /// What these connections speak over TLS.
    pub protocol: NodeProtocol,
}

/// One worker's state under one set of options. Its cells need no locks, because all of it stays on one thread. No borrow
/// is held across an await.
pub struct Dispatcher {
    /// The first one is that of all routes that name none.
    pub pools: Vec<Pool>,
    published_pools: Vec<PublishedPool>,
    /// The worker's connections to the nodes of all pools.
    pub connections: Rc<UpstreamPools>,
    /// The worker's counters.
    pub metrics: WorkerMetrics,
    /// [`PublishedDispatch::hold`].
    pub hold: HoldOptions,
    /// [`PublishedDispatch::hold_capacity`].
    pub hold_capacity: SharedHoldCapacity,
    pub(crate) overload_wait: Duration,
    /// [`PublishedDispatch::zone`].
    pub zone: Option<ZoneName>,
    /// Maximum number of requests that one ordinary server may have: one on each connection, and as many that wait for a
    /// connection. So a server that hangs does not use up the places that requests for all servers share.
    pub requests_per_node_max: u32,
    worker: WorkerPlaces,
    random: Cell<u64>,
    log: LogGate,
}

/// What a worker keeps for its whole life.
#[derive(Clone)]
struct WorkerPlaces {
    /// Number of open requests to all pools.
    open_requests: Rc<Cell<usize>>,
    open_requests_max: usize,
    /// [`PublishedDispatch::origin`].
    origin: Instant,
}

impl Dispatcher {
    /// The state of a new worker. `open_requests_max`: how many requests the worker may have at the same time, which
    /// several pools share. `random`: any number but 0.
    #[must_use]
    pub fn new(
        published: &PublishedDispatch,
        metrics: WorkerMetrics,
        open_requests_max: usize,
        random: u64,
    ) -> Self {
        let worker =
            WorkerPlaces { open_requests: Rc::default(), open_requests_max, origin: published.origin };
        Self::build(published, metrics, worker, random, None)
    }

    /// The worker's state for requests after a reload. Nodes whose settings are the same stay as they are, with their
    /// connections, unless `keeps_connections` is `false`.
    #[cold]
    #[must_use]
    pub fn after_reload(&self, published: &PublishedDispatch, keeps_connections: bool) -> Self {
        let previous = keeps_connections.then_some(self);
        Self::build(published, self.metrics.clone(), self.worker.clone(), self.random_word(), previous)
    }

    fn build(
        published: &PublishedDispatch,
        metrics: WorkerMetrics,
        worker: WorkerPlaces,
        random: u64,
        previous: Option<&Self>,
    ) -> Self {
        let connections = match previous {
            Some(previous) => Rc::clone(&previous.connections),
            None => Rc::new(UpstreamPools::new(published.connections, published.protocol)),
        };
        let nodes_before = |pool: &PublishedPool| {
            let previous = previous?;
            let at = previous.published_pools.iter().position(|before| pool.has_backends_of(before))?;
            Some(Rc::clone(&previous.pools[at].nodes))
        };
        let pools = (0..).zip(&published.pools).map(|(index, pool)| {
            Pool::new(
                index,
                pool,
                nodes_before(pool),
                &connections,
                &metrics,
                &worker.open_requests,
                worker.origin,
            )
        });
        let connections_per_node_max = published.connections.connections_per_node_max;
        Self {
            pools: pools.collect(),
            published_pools: published.pools.clone(),
            connections,
            metrics,
            hold: published.hold.clone(),
            hold_capacity: Arc::clone(&published.hold_capacity),
            overload_wait: published.overload_wait,
            zone: published.zone.clone(),
            requests_per_node_max: u32::try_from(connections_per_node_max.saturating_mul(2))
                .unwrap_or(u32::MAX),
            worker,
            random: Cell::new(random),
            log: LogGate::default(),
        }
    }

    /// Time since [`PublishedDispatch::origin`].
    #[inline]
    #[must_use]
    pub fn now(&self) -> Duration {
        clock::now().saturating_duration_since(self.worker.origin)
    }

    /// A random word (xorshift64, Marsaglia 2003): for jitter and ties, not for secrets.
    #[must_use]
    pub fn random_word(&self) -> u64 {
        let mut x = self.random.get();
        x ^= x << 13;
        x ^= x >> 7;
        x ^= x << 17;
        self.random.set(x);
        x
    }

    /// Counts a request as open. `false` if its pool has too many open requests. If there is one pool, all places are its
    /// own.
    #[inline]
    pub fn begin_request(&self, pool: &Pool, started: Instant) -> bool {
        let places_max = if pool.is_only { usize::MAX } else { self.worker.open_requests_max };
        let is_admitted = pool.begin_request(places_max);
        if is_admitted {
            pool.count_request(started.duration_since(self.worker.origin));
            self.connections.set_last_request(started);
        }
        is_admitted
    }

    /// Number of further requests that [`Self::begin_request`] and the worker would admit for this pool.
    pub(crate) fn free_places(&self, pool: &Pool) -> usize {
        let free = self.worker.open_requests_max.saturating_sub(self.worker.open_requests.get());
        if pool.is_only { free } else { free.saturating_sub(pool.open_requests()) / 2 }
    }

    /// Whether less than an eighth of the worker's places for requests is free.
    #[inline]
    pub(crate) fn is_nearly_full(&self) -> bool {
        let WorkerPlaces { open_requests, open_requests_max, .. } = &self.worker;
        open_requests.get() > open_requests_max - open_requests_max / 8
    }

    /// Whether the pool's retry budget has a retry left. It is then taken.
    #[cold]
    pub fn withdraw_retry(&self, pool: &Pool) -> bool {
        let granted = pool.withdraw_retry(self.now());
        if !granted {
            self.metrics.retry_budget_denied();
        }
        granted
    }

    /// Logs an error of the router's own making that is counted with its route.
    #[cold]
    pub fn log_error(&self, failed: &FailedRequest<'_>) {
        self.log.error(failed, self.now());
    }

    /// Closes stale connections, and forgets nodes that have gone. Call this from time to time, also while no requests
    /// arrive.
    pub fn sweep(&self) {
        self.pools.iter().for_each(Pool::sweep);
        self.connections.sweep(Instant::now());
    }
}
