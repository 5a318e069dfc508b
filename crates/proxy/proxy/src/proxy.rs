//! The routing tier: a listener whose workers route requests.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ringway_dispatch::metrics::BackendActivity;
use ringway_http::edge::{
    DrainOutcome, Edge, EdgeError, EdgeWorker, Listener, TlsOptions, WorkerFailure, WorkerId,
};
use ringway_http::tls::{TlsCell, TlsError};
use thiserror::Error;
use tokio::sync::watch;

use crate::layer::LayerFactory;
use crate::metrics::Metrics;
use crate::options::{ProxyOptions, RouteError, RouteOptions, RoutingOptions};
use crate::router::{ClusterFeed, Router, RouterError, Routers};
use crate::{PoolHold, TlsRenewer};

/// Why a proxy did not start. Nothing of it is left running.
#[derive(Debug, Error)]
pub enum StartError {
    /// The listener cannot be started.
    #[error(transparent)]
    Edge(#[from] EdgeError),
    /// The routers cannot be made.
    #[error(transparent)]
    Router(#[from] RouterError),
}

/// Why a reload failed. The proxy keeps its options.
#[derive(Debug, Error)]
pub enum ReloadError {
    /// The routing options cannot be served.
    #[error(transparent)]
    Route(#[from] RouteError),
    /// The certificates cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// Changes the options of a running proxy. Clones are handles of the same proxy.
#[derive(Debug, Clone)]
pub struct ProxyReloader {
    routers: Routers,
    metrics: Metrics,
    tls: Vec<TlsCell>,
}

impl ProxyReloader {
    /// Applies `routing` to new requests ([`Routers::reload`]). If the proxy was started with TLS, applies `tls` to
    /// new connections. Either both change or neither does.
    ///
    /// # Errors
    /// [`ReloadError`]; nothing has changed.
    pub fn reload(&self, routing: RoutingOptions, tls: Option<&TlsOptions>) -> Result<(), ReloadError> {
        routing.check()?;
        if let Some(tls) = tls {
            self.tls.iter().try_for_each(|cell| cell.reload(tls))?;
        }
        self.routers.reload(routing)?;
        show_routes(&self.metrics, &self.routers);
        Ok(())
    }

    /// [`Routers::hold_for_new_tls`].
    #[must_use]
    pub fn hold_for_new_tls(&self, routing: &RoutingOptions) -> BTreeMap<Option<String>, PoolHold> {
        self.routers.hold_for_new_tls(routing)
    }

    /// The slow starts in the pool of all routes that name none.
    #[must_use]
    pub fn ramp(&self) -> Arc<ringway_dispatch::SharedRamp> {
        Arc::clone(self.routers.source.ramp())
    }

    /// [`ringway_dispatch::metrics::Metrics::lost_attempts`] for a backend of this pool, or outside pools.
    #[must_use]
    pub fn lost_attempts(&self, pool: Option<&str>, backend: &str) -> Option<u64> {
        self.metrics.lost_attempts(&metric_name(pool, backend))
    }

    /// How busy a backend of this pool is, or one outside pools. `None` if there is no such pool.
    #[must_use]
    pub fn backend_load(
        &self,
        pool: Option<&str>,
        backend: &str,
        address: SocketAddr,
    ) -> Option<LoadAtBackend> {
        let (is_full, request_timeout) = self.routers.queue_and_timeout(pool, address)?;
        let activity = self.metrics.activity(&metric_name(pool, backend)).unwrap_or_default();
        Some(LoadAtBackend { activity, is_full, request_timeout })
    }

    /// The routing options in use.
    #[must_use]
    pub fn routing(&self) -> Arc<RoutingOptions> {
        self.routers.options()
    }
}

/// The result of [`ProxyReloader::backend_load`].
#[derive(Debug, Clone)]
pub struct LoadAtBackend {
    /// The requests and responses of all workers.
    pub activity: BackendActivity,
    /// Whether the backend has a queue, and no free place.
    pub is_full: bool,
    /// The longest time that a request may wait for its response.
    pub request_timeout: Duration,
}

fn metric_name(pool: Option<&str>, backend: &str) -> String {
    pool.map_or_else(|| backend.to_owned(), |pool| format!("{pool}/{backend}"))
}

/// What a program adds to a [`Proxy`].
#[derive(Default)]
pub struct ProxyAdditions {
    /// Listeners for other protocols. Their requests use the pools of each worker's [`Router::dispatcher`].
    pub listeners: Vec<Listener<EdgeWorker<Router>>>,
    /// Builds the [layer](crate::layer) that gets each HTTP request first.
    pub layer: Option<LayerFactory>,
}

impl std::fmt::Debug for ProxyAdditions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ProxyAdditions").finish_non_exhaustive()
    }
}

/// A running proxy: one listener, one router per worker.
#[derive(Debug)]
pub struct Proxy {
    edge: Edge,
    routers: Routers,
    metrics: Metrics,
}

impl Proxy {
    /// Opens the listener and routes requests by the maps of `feed`. Blocks for a few milliseconds.
    ///
    /// Each route counts in `metrics` under its name. Names that `metrics` does not have yet are added.
    ///
    /// # Errors
    /// [`StartError`].
    pub fn start(
        options: ProxyOptions,
        feed: ClusterFeed,
        metrics: &Metrics,
        additions: ProxyAdditions,
    ) -> Result<Self, StartError> {
        let ProxyAdditions { listeners, layer } = additions;
        let routers = Routers::new(options.routing, feed)?.with_layer(layer);
        let routers = routers.with_open_requests_max(options.edge.concurrency_max);
        let (worker_metrics, worker_routers) = (metrics.clone(), routers.clone());
        let make = move |worker: WorkerId| worker_routers.make(worker_metrics.worker(worker.0));
        let edge = Edge::start_with(options.edge, metrics, make, listeners)?;
        show_routes(metrics, &routers);
        Ok(Self { edge, routers, metrics: metrics.clone() })
    }

    /// The bound address, with the port the kernel chose if 0 was asked for.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        self.edge.addr()
    }

    /// All bound addresses ([`Edge::addrs`]).
    #[must_use]
    pub fn addrs(&self) -> &[SocketAddr] {
        self.edge.addrs()
    }

    /// The bound addresses of each of [`ProxyAdditions::listeners`].
    pub fn other_addrs(&self) -> impl Iterator<Item = &[SocketAddr]> {
        self.edge.workers().listeners()[1..].iter().map(|listener| listener.addresses.as_slice())
    }

    /// The name in `Via` and `Proxy-Status`.
    #[must_use]
    pub fn pseudonym(&self) -> &str {
        self.routers.pseudonym()
    }

    /// A handle that changes the proxy's options while it runs.
    #[must_use]
    pub fn reloader(&self) -> ProxyReloader {
        let (routers, metrics) = (self.routers.clone(), self.metrics.clone());
        ProxyReloader { routers, metrics, tls: self.edge.tls_of_listeners().cloned().collect() }
    }

    /// Becomes `Some` when a worker dies.
    #[must_use]
    pub fn failure(&self) -> watch::Receiver<Option<WorkerFailure>> {
        self.edge.failure()
    }

    /// Reads the listener's certificates and keys again.
    ///
    /// # Errors
    /// [`TlsError`]; the certificates in use stay.
    pub fn reload_tls(&self, options: &TlsOptions) -> Result<(), TlsError> {
        self.edge.reload_tls(options)
    }

    /// Reads the certificates and keys for connections to nodes again ([`Routers::reload_upstream_tls`]).
    ///
    /// # Errors
    /// [`TlsError`]; the certificates in use stay.
    pub fn reload_upstream_tls(&self) -> Result<(), TlsError> {
        self.routers.reload_upstream_tls()
    }

    /// A handle that replaces single certificates.
    #[must_use]
    pub fn tls_renewer(&self) -> TlsRenewer {
        TlsRenewer::new(&self.edge, self.routers.clone())
    }

    /// Reopens the access log's file, if there is one. Call it after the file was renamed for log rotation.
    pub fn reopen_access_log(&self) {
        if let Some(log) = self.routers.access_log() {
            log.reopen();
        }
    }

    /// Makes health checks on the data port fail, and serves requests as before ([`Edge::announce_stop`]).
    pub fn announce_stop(&self) {
        self.edge.announce_stop();
    }

    /// Stops accepting connections and waits for requests in flight, at most for `drain`. Then closes the remaining
    /// connections and writes the rest of the access log.
    pub async fn shutdown(self, drain: Duration) -> DrainOutcome {
        self.shutdown_or(drain, std::future::pending()).await
    }

    /// [`Self::shutdown`] that closes the connections earlier if `cut_off` completes.
    pub async fn shutdown_or(self, drain: Duration, cut_off: impl Future<Output = ()>) -> DrainOutcome {
        let outcome = self.edge.shutdown_or(drain, cut_off).await;
        if let Some(log) = self.routers.access_log() {
            log.close().await;
        }
        outcome
    }
}

fn show_routes(metrics: &Metrics, routers: &Routers) {
    let options = routers.options();
    let (mut outside_pools, mut in_pools) = (Vec::new(), Vec::new());
    let (with_listener, with_routes): (Vec<_>, Vec<_>) =
        options.pools.iter().partition(|(_, pool)| pool.source.has_own_listener());
    in_pools.extend(with_listener.into_iter().map(|(pool, _)| (pool.as_str(), None)));
    for RouteOptions { name, policy, .. } in &options.routes {
        let route = name.as_str();
        if policy.pool.is_none() {
            outside_pools.push(route);
        }
        let pools = with_routes.iter().map(|(pool, _)| pool.as_str());
        let reached = pools.filter(|pool| policy.reaches(pool));
        in_pools.extend(reached.map(|pool| (pool, Some(route))));
    }
    metrics.show_pools_and_routes(outside_pools, in_pools);
}

#[cfg(test)]
mod tests;
