//! The routers of a process, and the service that a worker makes of its router.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::ops::Deref;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::{ArcSwap, Cache};
use http::{Request, Response};
use ringway_choice::{HoldCapacity, Reason};
use ringway_dispatch::{Dispatcher, MapFeed, PoolHold, PoolSource, PublishedPool};
use ringway_http::body::Body;
use ringway_http::edge::{ConnectionInfo, WorkerService};
use ringway_http::http1::unparsed_head::InspectedHeaders;
use ringway_http::tls::{TlsError, UpstreamTls};
use ringway_http::upstream::TunnelCapacity;
use ringway_http::websocket::WEBSOCKET;
use ringway_http::{clock, random};
use ringway_topology::{Health, Map, SnapshotCell};
use thiserror::Error;
use tokio::sync::watch;

use crate::attempts::hints::ClaimHints;
use crate::layer::LayerFactory;
use crate::limits::longest_attempt;
use crate::metrics::WorkerMetrics;
use crate::options::{RouteError, RouteOptions, RoutingOptions};
use crate::response::access_log::{AccessLog, AccessLogError, AccessLogLine, HttpAccessLog};
use crate::response::error::Problem;
use crate::router_core::{PublishedOptions, RouterCore, RouterWorker, WorkerResources};
use crate::routing::arrival::RequestOrigin;
use crate::routing::body_memory::SharedBodyMemory;
use crate::routing::front_door::{self, Visit};
use crate::routing::head::RoutingHead;
use crate::routing::large_value::is_replicated_store;
use crate::routing::matching;
use crate::screening::headers::Identity;
use crate::screening::ids::RequestIds;
use crate::serve::serve_request;

/// The cluster as a router sees it: the map, and the queue for claims that nodes name.
#[derive(Clone)]
pub struct ClusterFeed {
    /// The map.
    pub snapshot: SnapshotCell,
    /// Changes its value after every publication of a map (`Member::map_changed`).
    pub changed: watch::Receiver<u64>,
    /// Whether the first map is complete. Each worker calls this until it returns `true`, and again after a reload. A
    /// later map may be outdated, but not incomplete.
    pub ready: Arc<dyn Fn() -> bool + Send + Sync>,
    /// Claims that nodes name in a 421 are queued here. The program that runs the control plane takes them out
    /// ([`ClaimHints::next`]).
    pub hints: ClaimHints,
}

impl fmt::Debug for ClusterFeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterFeed").finish_non_exhaustive()
    }
}

impl From<ClusterFeed> for MapFeed {
    fn from(ClusterFeed { snapshot, changed, ready, hints }: ClusterFeed) -> Self {
        Self { snapshot, changed, ready, claims: hints.0 }
    }
}

/// Why a router cannot be made.
#[derive(Debug, Error)]
pub enum RouterError {
    /// The routing options cannot be served.
    #[error(transparent)]
    Route(#[from] RouteError),
    /// The operating system gave no random bytes.
    #[error("the operating system gave no random bytes: {0}")]
    Random(getrandom::Error),
    /// The access log cannot be opened.
    #[error(transparent)]
    AccessLog(#[from] AccessLogError),
}

/// Makes one [`Router`] per worker. The routers of one process share their options, their pseudonym, their verdicts
/// on backends, and the capacity for held requests.
#[derive(Debug, Clone)]
pub struct Routers {
    published: Arc<ArcSwap<PublishedOptions>>,
    /// The source of the pool of all routes that name none.
    pub(crate) source: PoolSource,
    /// [`EdgeOptions::concurrency_max`](crate::edge::EdgeOptions::concurrency_max).
    open_requests_max: usize,
    identity: Identity,
    incarnation: u128,
    body_memory: Arc<SharedBodyMemory>,
    router_count: Arc<AtomicU64>,
    layer: Option<LayerFactory>,
    access_log: Option<AccessLog>,
}

impl Routers {
    /// Routers with these options for this cluster.
    ///
    /// # Errors
    /// [`RouterError`].
    pub fn new(options: RoutingOptions, feed: ClusterFeed) -> Result<Self, RouterError> {
        options.check()?;
        let incarnation = (u128::from(random_word()?) << 64) | u128::from(random_word()? >> 1);
        let pseudonym = match &options.headers.pseudonym {
            Some(name) => name.clone(),
            None => format!("ringway-{:08x}", incarnation >> 96),
        };
        let access_log = options.access_log.as_ref().map(AccessLog::start).transpose()?;
        let hold_capacity = Arc::new(Mutex::new(HoldCapacity::new(options.hold.limits)));
        let source = PoolSource::new(feed);
        let published = PublishedOptions::new(options, hold_capacity, &source, None);
        Ok(Self {
            published: Arc::new(ArcSwap::from_pointee(published)),
            source,
            open_requests_max: usize::MAX,
            identity: Identity::new(pseudonym),
            incarnation,
            body_memory: Arc::default(),
            router_count: Arc::default(),
            layer: None,
            access_log,
        })
    }

    /// Sets how many requests a worker may have at the same time. Pools share these places.
    pub(crate) fn with_open_requests_max(self, open_requests_max: usize) -> Self {
        Self { open_requests_max, ..self }
    }

    /// Sends the requests of [`Router::serve`] through a layer. [`Self::make`] builds one for each router.
    #[must_use]
    pub fn with_layer(self, layer: Option<LayerFactory>) -> Self {
        Self { layer, ..self }
    }

    /// Routes new requests by these options. Requests in flight, including held ones, keep the options that they began
    /// with. The access log, the zone and the pseudonym cannot be changed.
    ///
    /// # Errors
    /// The options cannot be served; nothing has changed.
    pub fn reload(&self, mut options: RoutingOptions) -> Result<(), RouteError> {
        options.check()?;
        let previous = self.published.load();
        let previous_options = &previous.options;
        options.access_log.clone_from(&previous_options.access_log);
        options.zone.clone_from(&previous_options.zone);
        options.headers.pseudonym.clone_from(&previous_options.headers.pseudonym);
        if let Some((door, before)) = options.front_door.as_mut().zip(previous_options.front_door.as_ref()) {
            door.keep_counts_of(before);
        }
        for RouteOptions { name, policy, .. } in &mut options.routes {
            let before = previous_options.routes.iter().find(|route| route.name == *name);
            let before = before.and_then(|route| route.policy.front_door.as_ref());
            policy.front_door.iter_mut().zip(before).for_each(|(door, before)| door.keep_counts_of(before));
        }
        let hold_capacity = if options.hold.limits == previous_options.hold.limits {
            Arc::clone(&previous.dispatch.hold_capacity)
        } else {
            Arc::new(Mutex::new(HoldCapacity::new(options.hold.limits)))
        };
        let before = Some(&previous.dispatch);
        let published = Arc::new(PublishedOptions::new(options, hold_capacity, &self.source, before));
        self.published.store(Arc::clone(&published));
        for PublishedPool { options, .. } in &published.dispatch.pools {
            options.source.set_tls(options.tls.clone());
            options.source.set_multiplexing(options.multiplexing);
        }
        Ok(())
    }

    /// Holds the requests of each pool whose TLS these options turn on or off, or whose protocol they change. Call this
    /// before [`Self::reload`], and drop a pool's hold when its new list is in use.
    /// `None` is the pool of all routes that name none.
    #[must_use]
    pub fn hold_for_new_tls(&self, options: &RoutingOptions) -> BTreeMap<Option<String>, PoolHold> {
        let transport = |name: &Option<String>| match name {
            Some(name) => options.pools.get(name).map(|pool| (pool.tls.is_some(), pool.multiplexing)),
            None => Some((
                options.upstream.tls.is_some(),
                options.upstream.protocol.multiplexing().filter(|_| options.headers.plain_backends),
            )),
        };
        let published = self.published.load();
        let pools = published.dispatch.pools.iter().filter(|pool| !pool.options.source.has_own_listener());
        let changed = pools.filter(|pool| {
            transport(&pool.name)
                .is_some_and(|new| new != (pool.options.tls.is_some(), pool.options.multiplexing))
        });
        changed.map(|pool| (pool.name.clone(), pool.options.source.hold())).collect()
    }

    /// Reads the files of [`UpstreamOptions::tls`](crate::UpstreamOptions::tls) and of all pools again. If they have
    /// changed, new requests use new connections.
    ///
    /// # Errors
    /// A file cannot be used; nothing has changed.
    pub fn reload_upstream_tls(&self) -> Result<(), TlsError> {
        let options = self.options();
        let own = options.upstream.tls.iter().chain(options.pools.values().flat_map(|pool| &pool.tls));
        let renewed: Result<Vec<_>, TlsError> = own.map(|old| Ok((old, old.read_again()?))).collect();
        renewed?.iter().for_each(|(old, new)| self.renew_upstream_tls(old, new));
        Ok(())
    }

    /// Uses `new` in place of `old`. Changes nothing if a reload has replaced `old` meanwhile.
    pub(crate) fn renew_upstream_tls(&self, old: &UpstreamTls, new: &UpstreamTls) {
        let renew = |tls: &mut Option<UpstreamTls>| {
            tls.as_mut().filter(|known| *known == old && old != new).map(|known| known.clone_from(new))
        };
        self.published.rcu(|previous| {
            let mut options = RoutingOptions::clone(&previous.options);
            let tls = options.pools.values_mut().map(|pool| &mut pool.tls);
            let has_changed = tls.chain([&mut options.upstream.tls]).filter_map(renew).count() > 0;
            if !has_changed {
                return Arc::clone(previous);
            }
            Arc::new(PublishedOptions::new(
                options,
                Arc::clone(&previous.dispatch.hold_capacity),
                &self.source,
                Some(&previous.dispatch),
            ))
        });
    }

    /// The options in force.
    #[must_use]
    pub fn options(&self) -> Arc<RoutingOptions> {
        Arc::clone(&self.published.load().options)
    }

    /// Whether a backend's queue has no free place, and the longest time that a request of its pool may wait for a response.
    pub(crate) fn queue_and_timeout(
        &self,
        pool: Option<&str>,
        address: SocketAddr,
    ) -> Option<(bool, Duration)> {
        let published = self.published.load();
        let pools = &published.dispatch.pools;
        let options = &pools.iter().find(|it| it.name.as_deref() == pool)?.options;
        Some((options.source.is_full(address), longest_attempt(&published.options, pool, options)))
    }

    /// The access log of these routers, if there is one. The server that uses the routers reopens and closes it.
    #[must_use]
    pub fn access_log(&self) -> Option<AccessLog> {
        self.access_log.clone()
    }

    /// The name in `Via` and `Proxy-Status`.
    #[must_use]
    pub fn pseudonym(&self) -> &str {
        &self.identity.pseudonym
    }

    /// The router of one worker. Call it in the worker's thread; its requests must run inside a
    /// [`tokio::task::LocalSet`] or on a [`tokio::runtime::LocalRuntime`].
    #[must_use]
    pub fn make(&self, metrics: WorkerMetrics) -> Router {
        // The base is random for each process and the workers are counted, so no two routers share an incarnation.
        let incarnation = self.incarnation + u128::from(self.router_count.fetch_add(1, Ordering::Relaxed));
        let mut published = Cache::new(Arc::clone(&self.published));
        let access_log = self.access_log.as_ref().map(|log| Rc::new(HttpAccessLog::new(log, &metrics)));
        let worker = Rc::new_cyclic(|worker| {
            let resources = WorkerResources {
                worker: worker.clone(),
                identity: self.identity.clone(),
                ids: Rc::new(RequestIds::new(incarnation)),
                access_log,
                layer: self.layer.as_ref().map(|layer| layer.build(worker.clone())),
                tunnels: TunnelCapacity::default(),
                follower: Rc::default(),
                body_memory: Arc::clone(&self.body_memory),
                is_sweeping: false,
            };
            let options = published.load();
            let random = random::word() | 1;
            let dispatcher =
                Dispatcher::new(&options.dispatch, metrics.shared, self.open_requests_max, random);
            let core = RouterCore::new(options, resources, dispatcher);
            RouterWorker {
                published: RefCell::new(published),
                core: RefCell::new(core),
                access_log: self.access_log.clone(),
            }
        });
        Router { worker }
    }
}

fn random_word() -> Result<u64, RouterError> {
    random::system_word().map_err(RouterError::Random)
}

/// The routing core of one worker. Clones are handles of the same router. It cannot leave its thread.
#[derive(Clone)]
pub struct Router {
    worker: Rc<RouterWorker>,
}

/// The dispatcher of a router's core, which it keeps.
struct CoreDispatcher(Rc<RouterCore>);

impl Deref for CoreDispatcher {
    type Target = Dispatcher;

    fn deref(&self) -> &Dispatcher {
        &self.0.dispatcher
    }
}

impl Router {
    /// Sends a request to the owner of its key. Returns the owner's response, or an error response.
    ///
    /// Dropping the future cancels the attempt in flight and closes its connection.
    ///
    /// *Cost*: no lock and no boxed future. It allocates only for added headers and for the shared state of a body.
    #[inline(always)]
    pub fn serve(
        &self,
        mut request: Request<Body>,
        connection: ConnectionInfo,
    ) -> impl Future<Output = Response<Body>> + use<> {
        // The edge has parsed only the header fields that the latest call of `wants` returned, and calls this
        // function in the same poll. So the core of that call must serve the request: a newer core may look for the
        // key in an unparsed field.
        let is_head_divided = request.body_mut().unparsed_head_mut().is_some();
        let core =
            if is_head_divided { Rc::clone(&self.worker.core.borrow()) } else { self.worker.current_core() };
        serve_request(core, request, connection, RequestOrigin::Client)
    }

    /// Forwards a request of another router, which does not reach the owner of the key. A write keeps the id that the
    /// other router gave to it.
    ///
    /// If there is no response, the other router gets a refusal of the node contract: 503 with `Ringway-Outcome` for a
    /// write that may have taken effect and for overload, else 421.
    pub fn forward(
        &self,
        request: Request<Body>,
        connection: ConnectionInfo,
    ) -> impl Future<Output = Response<Body>> + use<> {
        serve_request(self.worker.current_core(), request, connection, RequestOrigin::Router)
    }

    /// What this router shares with requests of other protocols on its worker: pools with their nodes and budgets, holds
    /// and metrics. Take it anew for each request, because a reload replaces it.
    #[must_use]
    pub fn dispatcher(&self) -> impl Deref<Target = Dispatcher> + use<> {
        let core = self.worker.current_core();
        core.start_sweeping();
        CoreDispatcher(core)
    }

    /// The access log, if there is one. Another protocol writes to it with a
    /// [`WorkerAccessLog`](ringway_dispatch::access_log::WorkerAccessLog) of its own.
    #[must_use]
    pub fn access_log(&self) -> Option<&AccessLog> {
        self.worker.access_log.as_ref()
    }

    #[cfg(test)]
    pub(crate) fn core(&self) -> Rc<RouterCore> {
        self.worker.current_core()
    }
}

impl WorkerService for Router {
    // Not an `async` block: a future inside another one is moved once more.
    #[inline(always)]
    fn call(
        self: Rc<Self>,
        request: Request<Body>,
        connection: ConnectionInfo,
    ) -> impl Future<Output = Response<Body>> {
        self.serve(request, connection)
    }

    fn is_ready(&self) -> bool {
        let core = self.worker.current_core();
        // If all nodes look dead, they are tried nevertheless, so the router is ready. Nodes that left the cluster
        // are never tried.
        let has_only_left_nodes =
            |map: &Map| !map.nodes().is_empty() && map.nodes().iter().all(|node| node.health == Health::Left);
        let pool = core.unnamed_pool();
        pool.is_ready() && !pool.with_map(has_only_left_nodes) && core.options.unread_table().is_none()
    }

    fn wants(&self) -> InspectedHeaders {
        self.worker.refresh();
        self.worker.core.borrow().inspected_headers.clone()
    }

    fn opens_websockets(&self) -> bool {
        let core = self.worker.current_core();
        core.options.upstream.upgrades.iter().any(|protocol| protocol.eq_ignore_ascii_case(WEBSOCKET))
    }

    fn isolates_streams(&self) -> bool {
        let core = self.worker.current_core();
        // Uploads that wait in a queue, in a layer or for memory would take the window from those that they wait for.
        core.layer.is_some()
            || core.limits.iter().any(|limits| limits.calls.is_some())
            || is_replicated_store(core.unnamed_pool())
            || core.options.queue.is_some()
            || core.options.pools.values().any(|pool| pool.queue.is_some())
    }

    fn overloaded(&self, connection: ConnectionInfo) -> Response<Body> {
        refuse_unread(&self.worker.current_core(), Reason::Overloaded, connection)
    }

    fn unauthenticated(&self, request: &Request<Body>, connection: ConnectionInfo) -> Response<Body> {
        let core = self.worker.current_core();
        let head = RoutingHead { method: request.method(), uri: request.uri(), headers: request.headers() };
        let visit = Visit::new(&core, head, (&connection, &core.client(head.headers, connection.peer.ip())));
        let refuse = || refuse_unread(&core, Reason::CertificateRequired, connection);
        visit.redirect_if_plain(&core).unwrap_or_else(refuse)
    }

    fn overloaded_by(&self, request: &Request<Body>, connection: ConnectionInfo) -> Response<Body> {
        let (core, mut response) = (self.worker.current_core(), self.overloaded(connection));
        if core.has_front_doors() {
            let head =
                RoutingHead { method: request.method(), uri: request.uri(), headers: request.headers() };
            let found = matching::first_match(core.routes(), head, connection.local.port());
            let door = core.front_door(found.ok().map(|(route, _)| route));
            let visit =
                Visit::new(&core, head, (&connection, &core.client(head.headers, connection.peer.ip())));
            front_door::finish(door, Some(&visit), &mut response);
        }
        response
    }

    fn refused(&self, reason: Reason, detail: &'static str, _: ConnectionInfo) -> Response<Body> {
        self.worker.current_core().respond_to_unparsed(reason, detail)
    }
}

/// Refuses, counts and logs a request that the edge has not admitted.
fn refuse_unread(core: &RouterCore, reason: Reason, connection: ConnectionInfo) -> Response<Body> {
    core.count_unread(reason, "");
    let mut response = Problem::new(reason).response(&core.identity.pseudonym);
    if let Some(worker_log) = &core.access_log {
        let line = AccessLogLine::open_unread(worker_log, connection.peer, clock::now());
        line.follow(&mut response, Some(reason));
    }
    response
}

impl fmt::Debug for Router {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let core = self.worker.core.borrow();
        f.debug_struct("Router").field("pseudonym", &core.identity.pseudonym).finish_non_exhaustive()
    }
}
