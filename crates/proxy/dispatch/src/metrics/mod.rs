//! Metrics of the data plane in Prometheus text format (prefix `ringway_`, base units).
//!
//! [`worker`] has the counters of a worker and the handles through which it counts. `cells` has the histograms and
//! tables that the counters are made of, and `named` the counters of nodes and routes, which may come and go. `routes`
//! counts each request where it ends. `collect` adds up the counters of all workers for a scrape, and `traffic` for the
//! diagnosis. Other parts of the process add their metrics with [`Metrics::declare`].

pub(crate) mod cells;
mod collect;
pub mod control;
mod declare;
pub(crate) mod named;
mod queue;
mod routes;
pub mod sampler;
mod traffic;
pub mod worker;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use prometheus::{Registry, TextEncoder};
use ringway_net::counters::Label as _;

pub use self::queue::{LONG_QUEUE_WAIT, QueueTraffic};
pub use cells::{Durations, Histogram, Observation};
pub use control::{ControlSample, Family, Kind, Point};
pub use declare::{Metric, Series};
pub use ringway_net::counters::HandshakeRefusal;
pub use routes::{NO_ROUTE, POOL_ROUTES_LABELLED_MAX};
pub use sampler::KeyRate;
pub use traffic::{
    CauseTraffic, ClassCounts, Handshakes, LostLogLines, NodeTraffic, RouteTraffic, TrafficTotals,
};
pub use worker::{
    ClaimHint, Diversion, HoldGuard, LayerFailure, Misdirected, NodeMetrics, RequestClass, RouteLabel,
    RouteMetrics, StatusClass, UnknownOutcome, UpstreamConnectionGuard, WorkerMetrics,
};

use worker::{NamedCounters, WorkerCells};

/// Maximum number of routes in use with their own series. Further ones count under `none`.
pub const ROUTES_LABELLED_MAX: usize = 1_024;
/// The `Content-Type` for the text of [`Metrics::encode`].
pub const TEXT_CONTENT_TYPE: &str = prometheus::TEXT_FORMAT;

/// The metrics of one process: a registry, and the counters of its workers. Clones share both.
#[derive(Debug, Clone)]
pub struct Metrics {
    registry: Registry,
    shared: Arc<MetricsState>,
}

/// What a scrape reads.
#[derive(Debug)]
pub(crate) struct MetricsState {
    routes: Vec<String>,
    version: String,
    pub(crate) named: Arc<NamedCounters>,
    workers: Mutex<Vec<Arc<WorkerCells>>>,
    /// Keeps the counters of all routes in use, also of those without requests.
    shown_routes: Mutex<Vec<RouteMetrics>>,
    shown_nodes: OnceLock<ShownNodes>,
}

/// Returns the names of all nodes.
struct ShownNodes(Box<dyn Fn() -> Vec<String> + Send + Sync>);

impl fmt::Debug for ShownNodes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ShownNodes")
    }
}

/// The registry refused a collector: two families have the same name, or a name is invalid.
#[derive(Debug, thiserror::Error)]
#[error("cannot register metric `{name}`: {source}")]
pub struct RegisterError {
    /// The family's name.
    pub name: String,
    /// The registry's error.
    pub source: prometheus::Error,
}

impl Metrics {
    /// Metrics for a process with this version and these route names, in the order of [`RouteLabel`].
    ///
    /// A reload may add more routes. A process without routes passes an empty list. Only the first
    /// [`ROUTES_LABELLED_MAX`] names become labels.
    ///
    /// # Errors
    /// [`RegisterError`] if the registry refuses the families of the data plane. No input causes this.
    pub fn new(version: &str, routes: Vec<String>) -> Result<Self, RegisterError> {
        let mut routes = routes;
        routes.truncate(ROUTES_LABELLED_MAX);
        let (version, named, workers) = (version.to_owned(), Arc::default(), Mutex::default());
        let (shown_routes, shown_nodes) = Default::default();
        let shared = Arc::new(MetricsState { routes, version, named, workers, shown_routes, shown_nodes });
        let metrics = Self { registry: Registry::new(), shared };
        collect::register(&metrics)?;
        Ok(metrics)
    }

    /// Sets the routes whose counters exist before their first request. Otherwise Prometheus would not notice failures
    /// of the first requests, because it sees an increase only from one scrape to the next.
    pub fn show_routes<'r>(&self, names: impl IntoIterator<Item = &'r str>) {
        self.show_pools_and_routes(names, []);
    }

    /// [`Self::show_routes`] for a process with pools. `in_pools` has each pool with each route that leads to it, or with
    /// `None` if it has a listener of its own. *Bound*: half of [`POOL_ROUTES_LABELLED_MAX`], so that routes with requests
    /// find room.
    pub fn show_pools_and_routes<'r>(
        &self,
        outside_pools: impl IntoIterator<Item = &'r str>,
        in_pools: impl IntoIterator<Item = (&'r str, Option<&'r str>)>,
    ) {
        let named = &self.shared.named;
        let outside = outside_pools.into_iter().filter_map(|route| named.routes.handle(route, 0));
        let inside = in_pools.into_iter().take(POOL_ROUTES_LABELLED_MAX / 2);
        let shown =
            outside.chain(inside.filter_map(|(pool, route)| named.pool_route(pool, route, 0))).collect();
        *self.shared.shown_routes.lock().unwrap_or_else(PoisonError::into_inner) = shown;
    }

    /// Lets the counters of nodes exist before their first attempt. Each scrape calls `names`. A node of a named pool is
    /// called `POOL/NODE`. Only the first call has an effect.
    pub fn show_nodes(&self, names: impl Fn() -> Vec<String> + Send + Sync + 'static) {
        self.shared.shown_nodes.get_or_init(|| ShownNodes(Box::new(names)));
    }

    /// The counters of worker `index`, created on first use. Call this in that worker's thread and use the result only
    /// there.
    #[must_use]
    pub fn worker(&self, index: usize) -> WorkerMetrics {
        let mut workers = self.shared.workers.lock().unwrap_or_else(PoisonError::into_inner);
        while workers.len() <= index {
            let cells = WorkerCells::new(workers.len(), &self.shared.routes, &self.shared.named);
            workers.push(Arc::new(cells));
        }
        WorkerMetrics { cells: Arc::clone(&workers[index]) }
    }

    /// Returns a function that estimates the request rate per key over the last minute from a sample of the requests.
    /// Keys are identified by their hash. A storage node reports the requests that it serves, a router those that it
    /// forwards.
    pub fn key_rates(&self) -> impl Fn() -> BTreeMap<u64, KeyRate> + Send + Sync + use<> {
        let shared = Arc::clone(&self.shared);
        move || {
            let (mut served, mut routed) = (BTreeMap::new(), BTreeMap::new());
            for cells in shared.workers() {
                cells.served.add_to(&mut served);
                cells.routed.add_to(&mut routed);
            }
            // A storage node's router may forward to the node itself. Such a request would count twice.
            if served.is_empty() { routed } else { served }
        }
    }

    /// How many attempts at a backend have ended without a response. `None` while one is open, because it may end so, too.
    /// The name is that of [`Self::show_nodes`].
    #[must_use]
    pub fn lost_attempts(&self, backend: &str) -> Option<u64> {
        let workers = self.shared.named.nodes.of(backend)?;
        let is_idle = workers.iter().all(|cells| cells.connections.outstanding.value() == 0);
        is_idle.then(|| workers.iter().map(|cells| cells.failures.value() + cells.abandoned.value()).sum())
    }

    /// What all workers have sent to a backend. The name is that of [`Self::show_nodes`].
    #[must_use]
    pub fn activity(&self, backend: &str) -> Option<BackendActivity> {
        let mut activity = BackendActivity::default();
        for cells in self.shared.named.nodes.of(backend)? {
            let responses: u64 = cells.answers.iter().map(|answers| answers.value()).sum();
            let errors = cells.answers[StatusClass::ServerError.index()].value();
            activity.good_responses += responses.saturating_sub(errors);
            activity.durations.add(&cells.duration);
            activity.has_open_requests |= cells.connections.outstanding.value() > 0;
        }
        Some(activity)
    }

    /// The registry, so that other parts can add collectors.
    #[must_use]
    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    /// All metrics as Prometheus text, with the media type [`TEXT_CONTENT_TYPE`].
    ///
    /// # Errors
    /// If a collector returns an invalid family, such as one without a name.
    pub fn encode(&self) -> Result<String, prometheus::Error> {
        TextEncoder::new().encode_to_string(&self.registry.gather())
    }
}

/// The result of [`Metrics::activity`].
#[derive(Debug, Clone, Default)]
pub struct BackendActivity {
    /// Number of responses so far, without server errors.
    pub good_responses: u64,
    /// The durations of all attempts so far.
    pub durations: Durations,
    /// Whether a request is open.
    pub has_open_requests: bool,
}

impl MetricsState {
    pub(crate) fn shown_nodes(&self) -> impl Iterator<Item = String> {
        self.shown_nodes
            .get()
            .into_iter()
            .flat_map(|ShownNodes(names)| names())
            .take(worker::NODES_LABELLED_MAX)
    }

    /// The cells of all workers, for one scrape.
    pub(crate) fn workers(&self) -> Vec<Arc<WorkerCells>> {
        self.workers.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

#[cfg(test)]
mod tests;
