//! The state of one worker's router.

use std::cell::{Cell, OnceCell, RefCell};
use std::net::IpAddr;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, Cache};
use http::{HeaderMap, HeaderName, header};
use ringway_dispatch::hold::SharedHoldCapacity;
use ringway_dispatch::{Dispatcher, Pool, PoolOptions, PoolSource, PublishedDispatch, PublishedPool};
use ringway_http::client::Client;
use ringway_http::http1::unparsed_head::InspectedHeaders;
use ringway_http::tls::HTTP1;
use ringway_http::upstream::{PoolLimits, TunnelCapacity};
use tokio::time::Instant;

use crate::attempts::timer_pool::TimerPool;
use crate::layer::WorkerLayer;
use crate::limits::RouteLimits;
use crate::metrics::RouteMetrics;
use crate::options::{RouteOptions, RoutingOptions, UpstreamOptions};
use crate::response::access_log::{AccessLog, HttpAccessLog};
use crate::response::rooms::{Follower, LongConnection};
use crate::routing::body_memory::SharedBodyMemory;
use crate::routing::front_door::{AccessControl, FrontDoor};
use crate::routing::matching::Routes;
use crate::routing::table::WorkerTable;
use crate::screening::headers::{self, Identity};
use crate::screening::ids::RequestIds;

/// Shortest and longest pause between two searches for stale pooled connections, whatever `upstream.idle_timeout` is.
const SWEEP_PAUSE_MIN: Duration = Duration::from_millis(100);
const SWEEP_PAUSE_MAX: Duration = Duration::from_secs(10);

/// What all workers route by until the next reload.
#[derive(Debug)]
pub(crate) struct PublishedOptions {
    pub(crate) options: Arc<RoutingOptions>,
    pub(crate) dispatch: PublishedDispatch,
    access: Arc<AccessControl>,
}

impl PublishedOptions {
    /// `source`: that of the pool of all routes that name none. `before`: what a reload replaces.
    pub(crate) fn new(
        options: RoutingOptions,
        hold_capacity: SharedHoldCapacity,
        source: &PoolSource,
        before: Option<&PublishedDispatch>,
    ) -> Self {
        let mut pools = published_pools(&options, source);
        if let Some(before) = before {
            pools.iter_mut().for_each(|pool| pool.keep_verdicts(&before.pools));
        }
        for PublishedPool { options, is_plain, .. } in &pools {
            options.source.set_queue(options.queue);
            options.source.ramp().set_slow_start(if *is_plain { options.slow_start } else { Duration::ZERO });
        }
        for policy in options.policies().filter(|policy| policy.owner_headers) {
            let is_used = |pool: &&PublishedPool| policy.pool_by_key.is_some() || pool.name == policy.pool;
            pools.iter().filter(is_used).for_each(|pool| pool.options.source.remember_owners());
        }
        let dispatch = PublishedDispatch {
            pools,
            origin: before.map_or_else(Instant::now, |before| before.origin),
            hold: options.hold.clone(),
            hold_capacity,
            overload_wait: options.upstream.overload_wait,
            zone: options.zone.clone(),
            connections: connection_limits(&options.upstream),
            protocol: HTTP1,
        };
        let options = Arc::new(options);
        Self { access: Arc::new(AccessControl::new(Arc::clone(&options))), options, dispatch }
    }
}

/// The pools of these options. The first one is that of all routes that name none.
fn published_pools(options: &RoutingOptions, source: &PoolSource) -> Vec<PublishedPool> {
    let has_pool = |route: &RouteOptions| route.policy.has_pool() || route.policy.has_answer();
    let is_only = options.pools.len() == 1 && options.routes.iter().all(has_pool);
    let is_plain = options.headers.plain_backends;
    let multiplexing = options.upstream.protocol.multiplexing().filter(|_| is_plain);
    let general = PoolOptions { multiplexing, ..PoolOptions::new(source.clone(), options) };
    let unnamed = PublishedPool::new(None, is_plain, options.pools.is_empty(), general);
    let named = options.pools.iter();
    let named = named.map(|(name, pool)| PublishedPool::new(Some(name.clone()), true, is_only, pool.clone()));
    let mut pools = Vec::from_iter(std::iter::once(unnamed).chain(named));
    for PublishedPool { name, options: pool, .. } in &mut pools {
        let need = options.failover_need(name.as_deref());
        pool.failover = Some(need.decide(pool.failover, !pool.slow_start.is_zero()));
    }
    pools
}

/// A worker's options and its state under them.
pub(crate) struct RouterWorker {
    pub(crate) published: RefCell<Cache<Arc<ArcSwap<PublishedOptions>>, Arc<PublishedOptions>>>,
    /// Replaced after a reload. Each request keeps the core that it began with.
    pub(crate) core: RefCell<Rc<RouterCore>>,
    pub(crate) access_log: Option<AccessLog>,
}

impl RouterWorker {
    /// Switches to the newest options.
    ///
    /// *Cost*: a load and a comparison if nothing was reloaded.
    #[inline(always)]
    pub(crate) fn refresh(&self) {
        let mut published = self.published.borrow_mut();
        let newest = published.load();
        if !Arc::ptr_eq(&newest.options, &self.core.borrow().options) {
            let new_core = self.core.borrow().core_after_reload(newest);
            self.core.replace(new_core);
        }
    }

    /// The core of the newest options.
    pub(crate) fn current_core(&self) -> Rc<RouterCore> {
        self.refresh();
        Rc::clone(&self.core.borrow())
    }
}

/// One worker's state under one set of options. Its cells need no locks, because all of it stays on one thread. No
/// borrow is held across an await.
pub(crate) struct RouterCore {
    /// For the task that sweeps the worker.
    worker: Weak<RouterWorker>,
    pub(crate) options: Arc<RoutingOptions>,
    /// The pools, and what all protocols share.
    pub(crate) dispatcher: Dispatcher,
    pub(crate) timers: TimerPool,
    /// The tables of [`RoutingOptions::tables`] in their order.
    pub(crate) tables: Vec<WorkerTable>,
    pub(crate) identity: Identity,
    pub(crate) ids: Rc<RequestIds>,
    pub(crate) tunnels: TunnelCapacity,
    follower: Rc<Follower>,
    /// A route takes its key from a field that the router adds.
    pub(crate) is_keyed_by_added_field: bool,
    /// Trusted proxies may name the client, and a setting depends on the client.
    pub(crate) needs_named_client: bool,
    /// The routes in their order.
    routes: Vec<RouteInUse>,
    pub(crate) access: Arc<AccessControl>,
    /// The bytes of [`UpstreamOptions::body_memory_max`] that all workers use.
    pub(crate) body_memory: Arc<SharedBodyMemory>,
    pub(crate) inspected_headers: InspectedHeaders,
    /// The limits of each route, in the routes' order.
    pub(crate) limits: Vec<RouteLimits>,
    /// The task that sweeps the worker is running.
    is_sweeping: Cell<bool>,
    pub(crate) access_log: Option<Rc<HttpAccessLog>>,
    pub(crate) layer: Option<Rc<WorkerLayer>>,
}

/// The name of a route and its counters.
struct RouteInUse {
    name: Rc<str>,
    /// The position of the pool that the route names; 0 if it names none.
    pool: usize,
    /// The requests of that pool. `None` until the first request. So a worker without requests does not keep the metrics of
    /// a former route.
    metrics: OnceCell<RouteMetrics>,
    /// The requests that a key or a failure has led to other pools, by the position of the pool.
    other_metrics: OnceCell<Box<[OnceCell<RouteMetrics>]>>,
}

/// What a worker starts with. Each later core of the worker inherits it.
pub(crate) struct WorkerResources {
    pub(crate) worker: Weak<RouterWorker>,
    pub(crate) identity: Identity,
    pub(crate) ids: Rc<RequestIds>,
    pub(crate) access_log: Option<Rc<HttpAccessLog>>,
    pub(crate) layer: Option<Rc<WorkerLayer>>,
    pub(crate) tunnels: TunnelCapacity,
    pub(crate) follower: Rc<Follower>,
    pub(crate) body_memory: Arc<SharedBodyMemory>,
    pub(crate) is_sweeping: bool,
}

impl RouterCore {
    pub(crate) fn new(
        published: &PublishedOptions,
        resources: WorkerResources,
        dispatcher: Dispatcher,
    ) -> Rc<Self> {
        let options = &published.options;
        let is_added = |name: &HeaderName| *name == header::VIA || *name == headers::X_REQUEST_ID;
        let limits = RouteLimits::of_all(options, &published.dispatch.pools);
        let in_use = |(route, limits): (&RouteOptions, &RouteLimits)| RouteInUse {
            name: route.name.as_str().into(),
            pool: limits.pool,
            metrics: OnceCell::new(),
            other_metrics: OnceCell::new(),
        };
        Rc::new(Self {
            worker: resources.worker,
            options: Arc::clone(options),
            dispatcher,
            timers: TimerPool::default(),
            tables: WorkerTable::of_all(options),
            identity: resources.identity,
            ids: resources.ids,
            tunnels: resources.tunnels.with_max(options.upstream.tunnels_max),
            follower: resources.follower,
            is_keyed_by_added_field: options
                .routes
                .iter()
                .any(|route| route.key.fields().iter().any(is_added)),
            needs_named_client: headers::needs_named_client(options),
            routes: options.routes.iter().zip(&limits).map(in_use).collect(),
            access: Arc::clone(&published.access),
            body_memory: resources.body_memory,
            inspected_headers: match resources.layer {
                Some(_) => InspectedHeaders::ALL,
                None => headers::inspected_headers(options),
            },
            limits,
            is_sweeping: Cell::new(resources.is_sweeping),
            access_log: resources.access_log,
            layer: resources.layer,
        })
    }

    /// The core for requests after a reload.
    #[cold]
    pub(crate) fn core_after_reload(&self, published: &PublishedOptions) -> Rc<Self> {
        let resources = WorkerResources {
            worker: self.worker.clone(),
            identity: self.identity.clone(),
            ids: Rc::clone(&self.ids),
            access_log: self.access_log.clone(),
            layer: self.layer.clone(),
            tunnels: self.tunnels.clone(),
            follower: Rc::clone(&self.follower),
            body_memory: Arc::clone(&self.body_memory),
            is_sweeping: self.is_sweeping.get(),
        };
        // Connections with other settings are not reused.
        let keeps_connections = self.options.upstream == published.options.upstream;
        let dispatcher = self.dispatcher.after_reload(&published.dispatch, keeps_connections);
        Self::new(published, resources, dispatcher)
    }

    /// The routes with their conditions and their index.
    #[inline]
    pub(crate) fn routes(&self) -> Routes<'_> {
        self.access.routes()
    }

    /// The pool of all routes that name none.
    pub(crate) fn unnamed_pool(&self) -> &Pool {
        &self.dispatcher.pools[0]
    }

    /// The counters of a route in a pool. Without a pool, those in the pool that the route names.
    #[inline]
    pub(crate) fn route_metrics(&self, route: usize, pool: Option<usize>) -> Option<&RouteMetrics> {
        let route = self.routes.get(route)?;
        let (pool, cell) = match pool {
            Some(pool) if pool != route.pool => (pool, &self.other_metrics(route)[pool]),
            _ => (route.pool, &route.metrics),
        };
        Some(cell.get_or_init(|| {
            let metrics = &self.dispatcher.metrics;
            match &self.dispatcher.pools[pool].name {
                Some(pool) => metrics.pool_metrics(pool, Some(&route.name)),
                None => metrics.route_metrics(&route.name),
            }
        }))
    }

    fn other_metrics<'r>(&self, route: &'r RouteInUse) -> &'r [OnceCell<RouteMetrics>] {
        route.other_metrics.get_or_init(|| self.dispatcher.pools.iter().map(|_| OnceCell::new()).collect())
    }

    #[inline]
    pub(crate) fn has_front_doors(&self) -> bool {
        self.access.has_doors()
    }

    /// The front door of a route, or of requests without a route.
    #[inline]
    pub(crate) fn front_door(&self, route: Option<usize>) -> Option<&FrontDoor> {
        self.access.door(route)
    }

    /// The sender of a request. This must be asked before the headers are changed.
    #[inline]
    pub(crate) fn client(&self, headers: &HeaderMap, peer: IpAddr) -> Client {
        if self.needs_named_client { self.options.client(headers, peer) } else { Client::of_peer(peer) }
    }

    /// A route's name.
    #[cold]
    pub(crate) fn route_name(&self, route: usize) -> Option<Rc<str>> {
        self.routes.get(route).map(|route| Rc::clone(&route.name))
    }

    /// Ends a long connection when its key gets another server.
    pub(crate) fn follow(&self, connection: &Rc<LongConnection>) {
        self.follower.add(connection, &self.worker);
    }

    /// Starts the task that sweeps the worker, unless it runs already.
    #[inline]
    pub(crate) fn start_sweeping(&self) {
        if !self.is_sweeping.replace(true) {
            self.spawn_sweep();
        }
    }

    #[cold]
    #[inline(never)]
    fn spawn_sweep(&self) {
        tokio::task::spawn_local(sweep(self.worker.clone()));
    }
}

fn connection_limits(options: &UpstreamOptions) -> PoolLimits {
    PoolLimits {
        connect_timeout: options.connect_timeout,
        idle_timeout: options.idle_timeout,
        idle_per_node_max: options.idle_per_node_max,
        connections_per_node_max: options.connections_per_node_max,
        connections_max: options.connections_max,
    }
}

/// Closes stale pooled connections, and forgets nodes and routes that have gone, even while no requests arrive. Ends
/// with the worker.
async fn sweep(worker: Weak<RouterWorker>) {
    while let Some(core) = worker.upgrade().map(|worker| worker.current_core()) {
        core.dispatcher.sweep();
        let pause = core.options.upstream.idle_timeout / 2;
        drop(core);
        tokio::time::sleep(pause.clamp(SWEEP_PAUSE_MIN, SWEEP_PAUSE_MAX)).await;
    }
}
