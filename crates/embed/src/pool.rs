//! Routing to a list of ordinary HTTP backends.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use ringway_backends::{
    BackendSettings, Backends, BackendsOptions, CheckConnector, CheckStream, DamagedStateFile, ListContext,
    ListedBackend, PendingChange, Probe, Source, StateFile, check_ring,
};
use ringway_proxy::metrics::Metrics;
use ringway_proxy::tls::HTTP1;
use ringway_proxy::{
    BoxError, ClaimHints, ClusterFeed, EmbedError, EmbeddedRouter, RouteOptions, RoutingOptions,
    UpstreamOptions,
};
use ringway_topology::{Algorithm, NodeId};
use thiserror::Error;

use crate::placement::{PlacementError, PlacementOptions};

/// Default for the longest pause within a response body, as in a proxy.
const BODY_IDLE_TIMEOUT_DEFAULT: Duration = Duration::from_secs(300);

/// The backends of a program, and how it routes to them. [`BackendPoolOptions::new`] fills in a proxy's defaults.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct BackendPoolOptions {
    /// The source of the list, and the health checks: the section `backends:` of a proxy's file.
    pub backends: BackendSettings,
    /// Which backend owns a key: the section `cluster:` of a proxy's file.
    pub placement: PlacementOptions,
    /// Routes, timeouts, retries, TLS and [`failover`](RoutingOptions::failover). [`BackendPool::start`] sets `headers.plain_backends` and `checks_responses`.
    pub routing: RoutingOptions,
    /// Without failover: the file that keeps the committed list for the next start. *Default*: none, so each start takes its
    /// first list.
    pub state_file: Option<PathBuf>,
    /// The longest time that [`BackendPool::start`] waits for the first list. *Default*: 10 s.
    pub timeout: Duration,
}

/// Why a [`BackendPool`] has not started, or cannot use a new list.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum PoolError {
    /// The routing options have no route.
    #[error("no route is given; a route says where the key of a request is")]
    NoRoutes,
    /// A setting of the placement is not allowed.
    #[error(transparent)]
    Placement(#[from] PlacementError),
    /// The list is invalid, or its source has not responded in time. The text says which.
    #[error("{0}")]
    List(String),
    /// The list comes from service discovery, and the routing options do not say whether the pool has failover.
    #[error(
        "`routing.failover` is not set, and the backends come from service discovery; set `Some(true)` if they are caches \
         or keep nothing that must last, and `Some(false)` if they store data"
    )]
    FailoverUnset,
    /// The state file is damaged.
    #[error(transparent)]
    State(#[from] DamagedStateFile),
    /// A commit has changed nothing. The text says why.
    #[error("{0}")]
    NotCommitted(String),
    /// The operating system gave no random bytes.
    #[error("the operating system gave no random bytes: {0}")]
    Random(String),
    /// The routing options cannot be served.
    #[error(transparent)]
    Router(#[from] EmbedError),
}

/// A program's router for ordinary HTTP backends. It chooses the same backend for each key as a proxy with the same list
/// and settings.
///
/// The list and the health checks run in the background, on the runtime of [`BackendPool::start`], until this value is
/// dropped.
///
/// ```
/// use ringway_embed::{BackendPool, BackendPoolOptions, ListedBackend, RouteOptions, Source, http::Request};
///
/// # async fn run() -> Result<(), ringway_embed::BoxError> {
/// let list = vec![
///     ListedBackend::new("web-1".parse()?, "10.0.0.11:8080".parse()?),
///     ListedBackend::new("web-2".parse()?, "10.0.0.12:8080".parse()?),
/// ];
/// let route = RouteOptions::path("/users/{id}/**", "id")?;
/// let pool = BackendPool::start(BackendPoolOptions::new(Source::List(list), [route])).await?;
/// let response = pool.send(Request::get("http://shop.example/users/7/cart").body("")?).await?;
/// assert!(response.status().is_success());
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct BackendPool {
    backends: Backends,
    router: EmbeddedRouter,
    metrics: Metrics,
    algorithm: Algorithm,
    failover: Failover,
}

/// What the routing options of the start say about failover.
#[derive(Debug, Clone, Copy)]
struct Failover {
    is_written: bool,
    is_on: bool,
}

impl Failover {
    fn of(routing: &RoutingOptions) -> Self {
        Self { is_written: routing.failover.is_some(), is_on: routing.has_failover() }
    }

    fn apply_to(self, settings: &mut BackendSettings) -> Result<(), PoolError> {
        if settings.source.is_discovery() && !self.is_written && !self.is_on {
            return Err(PoolError::FailoverUnset);
        }
        settings.set_failover(self.is_on);
        Ok(())
    }
}

impl BackendPoolOptions {
    /// The defaults, with this source of backends and these routes.
    pub fn new(source: Source, routes: impl IntoIterator<Item = RouteOptions>) -> Self {
        let mut routing = RoutingOptions { routes: Vec::from_iter(routes), ..RoutingOptions::default() };
        routing.headers.plain_backends = true;
        // This process checks the backends itself. So it uses the results even if many backends look dead.
        routing.outlier.dead_percent_max = 100;
        routing.upstream.body_idle_timeout = Some(BODY_IDLE_TIMEOUT_DEFAULT);
        Self {
            backends: BackendSettings::new(source),
            placement: PlacementOptions::default(),
            routing,
            state_file: None,
            timeout: Duration::from_secs(10),
        }
    }
}

impl BackendPool {
    /// Reads the list, and starts the health checks and the router. The backends need not be up.
    ///
    /// # Errors
    /// [`PoolError`], at the latest after [`BackendPoolOptions::timeout`]. Nothing is left running.
    pub async fn start(options: BackendPoolOptions) -> Result<Self, PoolError> {
        let BackendPoolOptions { backends: mut settings, placement, mut routing, state_file, timeout } =
            options;
        if routing.routes.is_empty() {
            return Err(PoolError::NoRoutes);
        }
        routing.headers.plain_backends = true;
        routing.checks_responses = settings.health.as_ref().is_some_and(|it| it.probe != Probe::Connect);
        let placement = placement.settings()?;
        check_list(&settings, placement.algorithm).map_err(PoolError::List)?;
        let failover = Failover::of(&routing);
        failover.apply_to(&mut settings)?;
        let state = state_file.map(StateFile::open).transpose()?.unwrap_or_default();
        let algorithm = placement.algorithm;
        let options = BackendsOptions {
            settings: placement,
            id: router_id(),
            admin: None,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            backends: settings,
            connector: check_connector(&routing.upstream),
            seed: getrandom::u64().map_err(|error| PoolError::Random(error.to_string()))?,
        };
        let backends =
            Backends::start("backends".to_owned(), options, ListContext { state, ..ListContext::default() });
        first_list(&backends, timeout).await?;
        let feed = ClusterFeed {
            snapshot: backends.snapshot(),
            changed: backends.map_changed(),
            ready: Arc::new(|| true),
            hints: ClaimHints::default(),
        };
        let metrics = crate::metrics_for(&routing);
        let router = EmbeddedRouter::start(routing, feed, &metrics)?;
        Ok(Self { backends, router, metrics, algorithm, failover })
    }

    /// Sends a request to the owner of its key, and reads the whole response. An error of the router is a response, as
    /// from a proxy. [`Self::router`] streams bodies.
    ///
    /// The backend gets the host of the request's URI or its `Host` header, and `ringway` if the request has neither.
    ///
    /// # Errors
    /// The response broke off.
    pub async fn send(&self, request: Request<impl Into<Bytes>>) -> Result<Response<Bytes>, BoxError> {
        crate::send(self.router(), request).await
    }

    /// The router as a tower service. It routes correctly only while this value exists.
    ///
    /// For [`EmbeddedRouter::reload`], change a copy of [`BackendPoolOptions::routing`]. Health checks keep the TLS
    /// settings of the start, and the list keeps its `failover`.
    #[must_use]
    pub fn router(&self) -> EmbeddedRouter {
        self.router.clone()
    }

    /// The first owner of a key by the current list, whether that backend is up or not.
    #[must_use]
    pub fn primary_of(&self, key: &[u8]) -> Option<NodeId> {
        crate::primary_of(&self.backends.snapshot().load(), key)
    }

    /// Changes the list, its source or the health checks. Without failover, a change that would move keys waits for
    /// [`Self::commit`]. With failover, a backend that has left the list keeps its keys for [`BackendSettings::hold_removed`].
    ///
    /// # Errors
    /// An invalid [`Source::List`] changes nothing. Another source that gives no list within a few seconds is in force
    /// nevertheless, and the last list stays in use until that source gives one.
    pub async fn reload(&self, mut settings: BackendSettings) -> Result<(), PoolError> {
        check_list(&settings, self.algorithm).map_err(PoolError::List)?;
        self.failover.apply_to(&mut settings)?;
        self.backends.reloader().reload(settings).await.map_err(PoolError::List)
    }

    /// The change of the list that waits for [`Self::commit`]. Only a pool without failover has one.
    #[must_use]
    pub fn pending_change(&self) -> Option<PendingChange> {
        self.backends.reloader().pending_change()
    }

    /// Gives the keys to the owners that the pending change with this digest names. Their data does not move.
    ///
    /// # Errors
    /// No such change waits, or the state file cannot be replaced.
    pub async fn commit(&self, digest: &str) -> Result<(), PoolError> {
        self.backends.reloader().commit(digest).await.map_err(PoolError::NotCommitted)
    }

    /// The backends: their map, their health, and events.
    #[must_use]
    pub fn backends(&self) -> &Backends {
        &self.backends
    }

    /// The metrics of the router.
    #[must_use]
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }
}

/// Refuses the lists that a proxy refuses in its file. Of other sources, [`Backends`] leaves out the unusable entries.
fn check_list(settings: &BackendSettings, algorithm: Algorithm) -> Result<(), String> {
    let Source::List(list) = &settings.source else { return Ok(()) };
    if list.iter().all(|backend| backend.drain) {
        return Err("the list has no backend that takes keys; add one without `drain`".to_owned());
    }
    let mut names = BTreeSet::new();
    let mut addresses = BTreeSet::new();
    for ListedBackend { id, address, .. } in list {
        if !names.insert(id) {
            return Err(format!("two backends have the name {id}; give each a name of its own"));
        }
        if !addresses.insert(address) {
            return Err(format!(
                "two backends have the address {address}; list it once, with a larger `weight`"
            ));
        }
    }
    let Some(ring) = algorithm.ring() else { return Ok(()) };
    check_ring(ring, settings.ring_name.as_ref(), list).map_err(|problem| problem.to_string())
}

/// Only [`Backends::views`] shows this id.
fn router_id() -> NodeId {
    "embedded".parse().expect("a valid id")
}

/// Lets health checks use the TLS settings of requests.
fn check_connector(upstream: &UpstreamOptions) -> CheckConnector {
    let Some(tls) = upstream.tls.clone() else { return CheckConnector::plain() };
    let protocol = upstream.protocol.multiplexing().unwrap_or(HTTP1);
    CheckConnector::new(move |order, socket| {
        let tls = tls.to_node(order.id.as_str(), order.host.as_deref(), order.address.ip());
        Box::pin(async move {
            let stream = tls.speaking(protocol).connect(socket).await?;
            Ok(Box::new(stream) as Box<dyn CheckStream>)
        })
    })
}

/// Waits until a list is in use.
async fn first_list(backends: &Backends, timeout: Duration) -> Result<(), PoolError> {
    let mut readiness = backends.readiness();
    let ready = readiness.wait_for(|readiness| readiness.is_ready());
    if let Ok(Ok(_)) = tokio::time::timeout(timeout, ready).await {
        return Ok(());
    }
    Err(PoolError::List(format!("after {timeout:?} the pool is {}", *backends.readiness().borrow())))
}
