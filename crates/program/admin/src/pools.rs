//! The pools of a proxy. Each has all pages of a cluster of its own, under `/pools/NAME/`.

use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use hyper::StatusCode;
use ringway_dispatch::PoolProtocol;
use ringway_proxy::{
    FailureLimits, HeaderOptions, PoolByKey, PoolSource, ProxyReloader, RouteOptions, RoutingOptions,
};
use ringway_reason::finding::{Code, Finding, Subject};
use tokio::sync::watch;

use super::answer::AdminRefusal;
use super::api::{Level, PoolView};
use super::routes::AdminPage;
use super::{AdminSources, AdminState, ClusterSources, Routing, announced, overview, protocols};

/// The state of a pool that is not asleep, as its pages read it.
pub struct PoolState(Arc<AdminState>);

/// The settings of a pool that its diagnosis needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PoolSettingsView {
    /// The shares of failed requests that are a problem.
    pub failures: FailureLimits,
    /// Whether the servers have health checks.
    pub has_health_checks: bool,
}

impl PoolState {
    /// `id` is that of the process. `proxy` is set when the data plane runs.
    pub fn new(
        (id, name): (String, String),
        cluster: ClusterSources,
        source: PoolSource,
        proxy: Arc<OnceLock<ProxyReloader>>,
        settings: watch::Receiver<PoolSettingsView>,
        protocol: Arc<dyn PoolProtocol>,
    ) -> Self {
        let mut sources = AdminSources::new(id, cluster, pool_routing(name, proxy, settings.clone()));
        let is_supervised = protocol.traits().supervises_backends();
        sources.awaits_checks = Arc::new(move || !is_supervised && settings.borrow().has_health_checks);
        sources.protocol = protocol;
        sources.ramp = Some(Arc::clone(source.ramp()));
        sources.key_rates = Arc::new(move || source.key_rates());
        Self(Arc::new(AdminState::new(sources)))
    }

    /// The pool in the table of all pools. Blocks the thread.
    pub fn view(&self, name: String) -> PoolView {
        overview::pool(&self.0, name)
    }

    /// Makes the servers count as unchecked, because the pool has new settings.
    pub fn forget_checks(&self) {
        self.0.overview.forget_checks();
    }

    fn in_process(&self, process: &Arc<AdminState>) -> Arc<AdminState> {
        self.0.process.get_or_init(|| Arc::downgrade(process));
        Arc::clone(&self.0)
    }
}

/// The states of the pools that are awake, by name.
pub(super) fn awake(process: &Arc<AdminState>) -> Vec<(String, Arc<AdminState>)> {
    let awake = process.sources.pools.iter().flat_map(|pools| pools.awake());
    awake.map(|(name, pool)| (name, pool.in_process(process))).collect()
}

/// Returns a function for the routing options of a pool. The options are made anew only after a reload, because every pool
/// needs them several times a second.
fn pool_routing(
    name: String,
    proxy: Arc<OnceLock<ProxyReloader>>,
    settings: watch::Receiver<PoolSettingsView>,
) -> Routing {
    let last: Mutex<Option<(Arc<RoutingOptions>, Arc<RoutingOptions>)>> = Mutex::default();
    Arc::new(move || {
        let (all, failures) =
            (proxy.get().map(ProxyReloader::routing).unwrap_or_default(), settings.borrow().failures);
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

/// The table that names the pool of each key, if one does.
pub(super) fn table_of(by_key: &PoolByKey) -> Option<&str> {
    if let PoolByKey::Table(name) = by_key { Some(name) } else { None }
}

fn options_of(pool: &str, all: &RoutingOptions) -> RoutingOptions {
    let routes = all.routes.iter().filter(|route| route.policy.reaches(pool)).cloned().collect();
    let headers = HeaderOptions { plain_backends: true, ..HeaderOptions::default() };
    let zone = all.zone.clone();
    let mut own = RoutingOptions { routes, headers, zone, ..RoutingOptions::default() };
    if let Some(options) = all.pools.get(pool) {
        own.outlier = options.outlier;
    }
    own
}

impl PoolView {
    /// A pool that is asleep. `servers`: their number, if the configuration names them.
    pub fn idle(name: String, servers: Option<usize>, protocol: &dyn PoolProtocol) -> Self {
        Self {
            name,
            idle: true,
            servers,
            level: Level::Idle,
            protocol: protocol.traits().into(),
            ..Self::default()
        }
    }

    /// The same pool, whose list has not been read yet. `source`: the setting that names the list.
    pub fn unread(self, source: &str) -> Self {
        let remedy = format!("see whether `{source}` responds; until then, the pool responds with 503");
        let finding = Finding::problem(
            Code::NotReady,
            Subject::Pool,
            "its list of backends has not been read yet",
            remedy,
        );
        Self { idle: false, level: Level::Problem, findings: vec![(&finding).into()], ..self }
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
    if page.is_of_process()
        || has_known_digest
        || matches!(page, AdminPage::ExplainRequest | AdminPage::ExplainAll)
    {
        return Ok(Arc::clone(state));
    }
    let names = pools.map(|pools| pools.names()).unwrap_or_default();
    let of_group = announced::pool_for(state, page);
    let name = match (pool.or(of_group.as_deref()), names.as_slice()) {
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
/// first one if there is only one pool. If the request names a pool, `routing` has only the routes that reach it.
///
/// # Errors
/// The key could belong to several pools.
pub(super) fn default_route<'r>(
    state: &AdminState,
    routing: &'r RoutingOptions,
    pool: Option<&str>,
) -> Result<Option<&'r RouteOptions>, AdminRefusal> {
    // A table says itself in which pool a key is.
    let has_pool = |route: &&RouteOptions| route.policy.pool.is_some();
    let names = state.sources.pools.as_ref().map(|pools| pools.names()).unwrap_or_default();
    // A table may have the key in another pool than the one that was asked about.
    let of_named_pool = pool.and_then(|_| routing.routes.iter().find(has_pool));
    match of_named_pool.or_else(|| routing.routes.iter().find(|route| !has_pool(route))) {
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
    route: Option<&RouteOptions>,
) -> Result<Arc<AdminState>, AdminRefusal> {
    match route.and_then(|route| route.policy.pool.as_deref()) {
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
    Ok(awake.in_process(state))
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
