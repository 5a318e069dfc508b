//! The pools of a proxy. Each has all pages of a cluster of its own, under `/pools/NAME/`.

use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use hyper::StatusCode;
use prometheus::Registry;
use ringway_dispatch::PoolProtocol;
use ringway_member::clock::Clock;
use ringway_proxy::metrics::{Metrics, TrafficTotals};
use ringway_proxy::{
    FailureLimits, HeaderOptions, PoolSource, ProxyReloader, RouteOptions, RoutePolicy, RoutingOptions,
};
use tokio::sync::watch;

use super::answer::AdminRefusal;
use super::api::{OverviewView, PoolView};
use super::overview::{self, Overview};
use super::problems::Problem;
use super::routes::AdminPage;
use super::{AdminSources, AdminState, BackgroundTask, ClusterSources, Routing, protocols};

/// The pools read their traffic once a second.
const TRAFFIC_AGE_MAX: Duration = Duration::from_millis(500);

/// The traffic of all pools, added up once for all of them. Clones share it.
#[derive(Clone)]
pub struct SharedTraffic {
    read: Arc<dyn Fn() -> TrafficTotals + Send + Sync>,
    last: Arc<Mutex<Option<TimedTotals>>>,
}

struct TimedTotals {
    at: Duration,
    totals: Arc<TrafficTotals>,
}

impl SharedTraffic {
    /// Reads the traffic from these metrics.
    pub fn new(metrics: &Metrics) -> Self {
        Self { read: Arc::new(metrics.traffic()), last: Arc::default() }
    }

    /// The totals, which are at most [`TRAFFIC_AGE_MAX`] old.
    pub fn totals(&self) -> Arc<TrafficTotals> {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Clock::now();
        match &*last {
            Some(TimedTotals { at, totals }) if now < *at + TRAFFIC_AGE_MAX => Arc::clone(totals),
            _ => Arc::clone(&last.insert(TimedTotals { at: now, totals: Arc::new((self.read)()) }).totals),
        }
    }
}

/// The state of a pool that is not asleep, as its pages read it.
pub struct PoolState {
    state: Arc<AdminState>,
    _watching: BackgroundTask,
}

impl PoolState {
    /// Watches the pool from now on. `routing`: see [`pool_routing`].
    pub fn start(
        name: &str,
        id: String,
        cluster: ClusterSources,
        source: PoolSource,
        traffic: SharedTraffic,
        routing: Routing,
        protocol: Arc<dyn PoolProtocol>,
    ) -> Self {
        let name = name.to_owned();
        // The metrics are those of the process.
        let mut sources = AdminSources::new(id, cluster, Registry::new(), routing.clone());
        sources.protocol = protocol;
        sources.key_rates = Arc::new(move || source.key_rates());
        sources.traffic = Arc::new(move || traffic_of(&name, &routing(), &traffic.totals()));
        let overview = Overview::new(sources.events.life());
        let state = Arc::new(AdminState { sources, overview, draining: Arc::default() });
        let watching = BackgroundTask(tokio::spawn(overview::watch(Arc::clone(&state))));
        Self { state, _watching: watching }
    }

    /// The pool in one line of a table.
    pub fn view(&self, name: String) -> PoolView {
        let OverviewView { mut problems, warnings, nodes, backends, .. } = overview::view(&self.state);
        let failures = backends.map(|backends| backends.answers).unwrap_or_default();
        problems.retain(|problem| !failures.contains(problem));
        let is_down = |health: &str| !matches!(health, "alive" | "unknown");
        PoolView {
            name,
            idle: false,
            servers: Some(nodes.len()),
            down: nodes
                .iter()
                .filter(|node| is_down(&node.node.health))
                .map(|node| node.node.id.clone())
                .collect(),
            // The sum of no numbers is -0.0.
            per_second: nodes.iter().map(|node| node.per_second).sum::<f64>() + 0.0,
            problems,
            failures,
            warnings,
        }
    }
}

/// Returns a function for the routing options of a pool. `proxy` is set when the data plane runs. The options are made anew
/// only after a reload, because every pool needs them several times a second.
pub fn pool_routing(
    name: String,
    proxy: Arc<OnceLock<ProxyReloader>>,
    failures: watch::Receiver<FailureLimits>,
) -> Routing {
    let last: Mutex<Option<(Arc<RoutingOptions>, Arc<RoutingOptions>)>> = Mutex::default();
    Arc::new(move || {
        let (all, failures) =
            (proxy.get().map(ProxyReloader::routing).unwrap_or_default(), *failures.borrow());
        let mut last = last.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((seen, own)) = &*last
            && Arc::ptr_eq(seen, &all)
            && own.failures == failures
        {
            return Arc::clone(own);
        }
        let own = Arc::new(RoutingOptions { failures, ..options_of(&name, &all) });
        *last = Some((all, Arc::clone(&own)));
        own
    })
}

/// Whether requests of a route with this policy can reach a pool.
pub(super) fn reaches(policy: Option<&RoutePolicy>, pool: &str) -> bool {
    policy.is_some_and(|policy| policy.reaches(pool))
}

/// The traffic of a pool with these options.
fn traffic_of(pool: &str, options: &RoutingOptions, all: &TrafficTotals) -> TrafficTotals {
    let names = options.routes.iter().map(|route| route.name.as_str());
    let (by_key, own): (Vec<_>, Vec<_>) = names
        .partition(|name| options.policies.get(*name).is_some_and(|policy| policy.pool_by_key.is_some()));
    let mut traffic = all.of_pool(pool, own.iter().copied());
    if by_key.is_empty() && !own.is_empty() {
        return traffic;
    }
    // The counters of a route whose key names the pool have the requests of all pools, and other protocols have no routes.
    // So the answers of the pool's servers count.
    traffic.requests = traffic.nodes.values().map(|node| node.answers).sum();
    traffic.failed = traffic.nodes.values().map(|node| node.errors).sum();
    if let ([route], []) = (&by_key[..], &own[..])
        && let Some(mut of_route) = all.routes.get(*route).copied()
    {
        (of_route.requests, of_route.failed) = (traffic.requests, traffic.failed);
        traffic.routes.insert((*route).to_owned(), of_route);
    }
    traffic
}

fn options_of(pool: &str, all: &RoutingOptions) -> RoutingOptions {
    let is_of_pool = |name: &str| reaches(all.policies.get(name), pool);
    let routes = all.routes.iter().filter(|route| is_of_pool(&route.name)).cloned().collect();
    let policies = all.policies.iter().filter(|(name, _)| is_of_pool(name));
    let policies = policies.map(|(name, policy)| (name.clone(), policy.clone())).collect();
    let headers = HeaderOptions { plain_backends: true, ..HeaderOptions::default() };
    let mut own = RoutingOptions { routes, policies, headers, ..RoutingOptions::default() };
    if let Some(options) = all.pools.get(pool) {
        own.outlier = options.outlier;
    }
    own
}

impl PoolView {
    /// A pool whose list has not been read yet. `source`: the setting that names the list.
    pub fn unread(name: String, servers: Option<usize>, source: &str) -> Self {
        let problem = Problem::new(
            "its list of servers has not been read yet",
            format!("see whether `{source}` answers; until then, the pool answers 503"),
        );
        Self { idle: false, problems: vec![problem], ..Self::idle(name, servers) }
    }

    /// A pool that is asleep. `servers`: their number, if the configuration names them.
    pub fn idle(name: String, servers: Option<usize>) -> Self {
        let (down, problems, failures, warnings) = Default::default();
        Self { name, idle: true, servers, down, per_second: 0.0, problems, failures, warnings }
    }
}

/// Splits `/pools/NAME/v1/…` into the pool and the path of its page.
pub(super) fn split_path(path: &str) -> (Option<&str>, &str) {
    let Some(rest) = path.strip_prefix("/pools/") else { return (None, path) };
    match rest.find('/') {
        Some(at) => (Some(&rest[..at]), &rest[at..]),
        None => (None, path),
    }
}

/// The state that answers a request: that of `pool`, or of the whole process. A sleeping pool wakes up.
///
/// # Errors
/// There is no such pool, or the page is about one of several pools, and the request names none.
pub(super) async fn state_for(
    state: &Arc<AdminState>,
    pool: Option<&str>,
    page: &AdminPage<'_>,
) -> Result<Arc<AdminState>, AdminRefusal> {
    let pools = state.sources.pools.as_ref();
    let is_known = |digest: &str| {
        digest.rsplit_once('-').is_some_and(|(name, _)| state.sources.tables.table(name).is_some())
            || protocols::of_digest(&state.sources, digest).is_some()
    };
    let has_known_digest = matches!(page, AdminPage::Commit(digest) if is_known(digest));
    // The route of a request says which pool it is about.
    if page.is_of_process() || has_known_digest || *page == AdminPage::ExplainRequest {
        return Ok(Arc::clone(state));
    }
    let names = pools.map(|pools| pools.names()).unwrap_or_default();
    let name = match (pool, names.as_slice()) {
        (Some(name), _) => name,
        // A proxy with a single pool looks like one with a list of servers.
        (None, [only]) if state.sources.has_pools_only => only,
        // The route of the key may say which pool it is about, and the process knows the events of all pools.
        (None, _) if matches!(page, AdminPage::Explain | AdminPage::Events | AdminPage::Commit(_)) => {
            return Ok(Arc::clone(state));
        }
        (None, [_, ..]) if state.sources.has_pools_only => return Err(several_pools(&names)),
        (None, _) => return Ok(Arc::clone(state)),
    };
    of_pool(state, name).await
}

fn several_pools(names: &[String]) -> AdminRefusal {
    AdminRefusal::bad_request(
        "several_pools",
        format!("this proxy has several pools: {}", names.join(", ")),
        "name one with `--pool NAME`, or ask below /pools/NAME/",
    )
}

/// The route of a key that was given without one: the first route whose requests go to the nodes outside pools, or the
/// first one if there is only one pool, or if the request names one.
///
/// # Errors
/// The key could belong to several pools.
pub(super) fn default_route<'r>(
    state: &AdminState,
    routing: &'r RoutingOptions,
    pool: Option<&str>,
) -> Result<Option<&'r RouteOptions>, AdminRefusal> {
    // A table says itself in which pool a key is.
    let has_pool =
        |route: &&RouteOptions| routing.policies.get(&route.name).is_some_and(|policy| policy.pool.is_some());
    let names = state.sources.pools.as_ref().map(|pools| pools.names()).unwrap_or_default();
    match routing.routes.iter().find(|route| !has_pool(route)) {
        None if pool.is_none() && names.len() > 1 => Err(several_pools(&names)),
        None => Ok(routing.routes.first()),
        route => Ok(route),
    }
}

/// The state of the pool that a route names, or else `state`.
///
/// # Errors
/// The pool is not there any more.
pub(super) async fn of_route(
    state: &Arc<AdminState>,
    routing: &RoutingOptions,
    route: Option<&RouteOptions>,
) -> Result<Arc<AdminState>, AdminRefusal> {
    let policy = route.and_then(|route| routing.policies.get(&route.name));
    match policy.and_then(|policy| policy.pool.as_deref()) {
        Some(name) => of_pool(state, name).await,
        None => Ok(Arc::clone(state)),
    }
}

pub(super) async fn of_pool(state: &Arc<AdminState>, name: &str) -> Result<Arc<AdminState>, AdminRefusal> {
    let pools = state.sources.pools.as_ref();
    let awake = match pools {
        Some(pools) => pools.state(name).await,
        None => None,
    };
    let names = pools.map(|pools| pools.names()).unwrap_or_default();
    if awake.is_none() && names.iter().any(|known| known == name) {
        return Err(AdminRefusal {
            status: StatusCode::SERVICE_UNAVAILABLE,
            reason: "starting",
            detail: format!("the list of the pool `{name}` has not been read yet"),
            next: "ask again; `ringway status` and the log name the source of the list".to_owned(),
        });
    }
    let awake = awake.ok_or_else(|| AdminRefusal {
        status: StatusCode::NOT_FOUND,
        reason: "unknown_pool",
        detail: format!("there is no pool `{name}`"),
        next: match names.as_slice() {
            [] => "this process has no pools".to_owned(),
            names => format!("there are: {}", names.join(", ")),
        },
    })?;
    Ok(Arc::clone(&awake.state))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_name_is_read_from_the_start_of_an_admin_path() {
        assert_eq!(split_path("/pools/chat/v1/map"), (Some("chat"), "/v1/map"));
        assert_eq!(split_path("/pools/chat/"), (Some("chat"), "/"));
        for path in ["/", "/v1/map", "/pools", "/pools/chat", "/v1/pools"] {
            assert_eq!(split_path(path), (None, path));
        }
    }
}
