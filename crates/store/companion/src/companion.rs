//! Starts and stops the parts of a store's companion.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use ringway_control::stores::{PoolMember, StorePool};
use ringway_control::{ClusterView, CompanionCommand, Founding, OrderPhase, StoreReport};
use ringway_http::edge::{Edge, EdgeOptions, WorkerId};
use ringway_member::{Member, MemberHandle};
use ringway_proxy::body::ROUTER_PATIENCE;
use ringway_proxy::metrics::Metrics;
use ringway_store_moves::{self as moves, Ledger, Start, StoreMover};
use ringway_stores::{Store, StoreError, StorePath};
use ringway_topology::StoreId;
use thiserror::Error;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep};

use crate::directory::Directory;
use crate::driver::{Driver, own_record};
use crate::founding;
use crate::identity::{Evidence, Identity, Marker, check_terms, identify};
use crate::options::CompanionOptions;
use crate::requests::{Dialect, PathRules};
use crate::routers::WorkerRouters;
use crate::service::Service;
use crate::shared::{Parts, Shared};

/// More workers would wait for the mover's lock, and take the CPU time of the store.
const WORKERS_MAX: usize = 4;
/// A store that takes connections may need this long to take requests.
const STORE_START_TIME: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Pause between two log lines about a wait for the store, or for the pool's claims.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Why a companion did not start. The text has the next step.
#[derive(Debug, Error)]
pub enum StartError {
    /// The store must not join its pool.
    #[error("{0}")]
    Refused(String),
    /// The store does not do what its kind needs.
    #[error("{0}; check --store, --serve and --credentials, and that the store allows PUT")]
    Store(#[from] StoreError),
    /// The directory cannot be used.
    #[error("--dir cannot be used: {0}")]
    Directory(#[from] io::Error),
    /// The companion cannot take requests.
    #[error("{0}; choose another --port")]
    Listener(String),
}

/// The running companion of a store. Dropping it is like a crash.
pub struct StoreCompanion {
    shared: Arc<Shared>,
    member: MemberHandle,
    edge: Edge,
    driver: JoinHandle<String>,
    founder: JoinSet<()>,
    reports: watch::Receiver<StoreReport>,
}

/// How a store begins.
struct Beginning {
    me: StoreId,
    start: Start,
    /// The founding and the terms in its ledger.
    stored: Option<(Founding, String)>,
}

impl StoreCompanion {
    /// Identifies the store, and begins to take requests. Returns when the caller may announce the companion. The member must
    /// be ready.
    ///
    /// # Errors
    /// [`StartError`]. No value was changed, apart from a new marker.
    pub async fn start(options: CompanionOptions, member: &Member) -> Result<Self, StartError> {
        let store = options.store(options.authorization.clone());
        let directory = Directory::open(&options.directory)?;
        let view = member.view();
        let Beginning { me, start, stored } = begin(&options, &store, &directory, &view).await?;
        let (founding, stored_terms) = stored.unzip();
        let dialect = Dialect::of(&options.kind, store.hides_dot_names().await?);
        let rules = PathRules::new(dialect, options.key.clone());
        let pool = StorePool::named(view.servers.as_deref().unwrap_or_default(), &options.pool);
        check_terms(&rules.terms(), stored_terms.as_deref(), &pool).map_err(StartError::Refused)?;
        let times = moves::Options { cleanup_delay: options.delete_after, ..moves::Options::default() };
        let mover = StoreMover::new(Duration::ZERO, me, start, times, random()? as u64);
        let (shared, events) =
            Shared::new(Parts { me, token: random()?, options, rules, store, directory }, mover);
        let shared = Arc::new(shared);
        if let Some(founding) = founding {
            shared.founding.get_or_init(|| founding);
        }
        let (report_sender, reports) = watch::channel(StoreReport::default());
        let (accept, is_accepted) = watch::channel(false);
        let driver = Driver::new(Arc::clone(&shared), member.handle(), report_sender, is_accepted);
        let edge = listen(&shared)?;
        let driver = tokio::spawn(driver.run(events, member.views()));
        let mut companion =
            Self { shared, member: member.handle(), edge, driver, founder: JoinSet::new(), reports };
        companion.join_pool(member.views()).await?;
        let shared = &companion.shared;
        // A founder's first claims are made known only when they are stored.
        let has_claims = founding.is_some() || !shared.state().published.is_empty();
        companion.member.companion(CompanionCommand::Store(own_record(shared, has_claims))).await;
        accept.send_replace(true);
        Ok(companion)
    }

    /// Waits until the store has no place in its pool any more, or the companion has failed. Returns the cause. Call it no
    /// more afterwards.
    pub async fn failure(&mut self) -> String {
        let mut workers = self.edge.failure();
        tokio::select! {
            cause = &mut self.driver => cause.unwrap_or_else(|error| format!("the moves have failed: {error}")),
            _ = workers.wait_for(Option::is_some) => "a worker thread has failed".to_owned(),
        }
    }

    /// Whether the store owns nothing, and has no leftovers.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.reports.borrow().is_empty
    }

    /// Lets open requests end for at most `drain`, and stops. A drained store that is empty then leaves its pool for good.
    pub async fn stop(self, drain: Duration) {
        let Self { shared, member, edge, driver, founder, .. } = self;
        edge.shutdown(drain).await;
        driver.abort();
        drop(founder);
        let (is_empty, has_open_writes) = {
            let state = shared.state();
            (shared.founding.get().is_some() && state.mover.is_empty(), state.mover.has_open_writes())
        };
        if !has_open_writes && let Err(error) = shared.directory.note_clean_stop() {
            tracing::warn!(%error, "--dir does not take the end; moves wait a minute after the next start");
        }
        let view = member.view();
        let pool = StorePool::named(view.servers.as_deref().unwrap_or_default(), &shared.options.pool);
        let own = pool.member(&shared.options.name).filter(|own| own.record.store == shared.me);
        if is_empty && own.is_some_and(|own| own.server.phase() == OrderPhase::Leaving) {
            tracing::info!("the store is empty, and leaves its pool");
            member.companion(CompanionCommand::Retire).await;
        }
    }

    /// A founder begins its survey. Any other store waits for claims, and must be empty unless the pool knows it.
    async fn join_pool(&mut self, views: watch::Receiver<Arc<ClusterView>>) -> Result<(), StartError> {
        let shared = Arc::clone(&self.shared);
        let options = &shared.options;
        let mut warn_at = Instant::now() + WARNING_INTERVAL;
        loop {
            let view = self.member.view();
            let pool = StorePool::named(view.servers.as_deref().unwrap_or_default(), &options.pool);
            if shared.founding.get().is_some() {
                // The pool may have been founded since the start.
                check_terms(&shared.rules.terms(), None, &pool).map_err(StartError::Refused)?;
                let is_announced =
                    pool.member(&options.name).is_some_and(|own| own.record.store == shared.me);
                if is_announced || shared.state().mover.census().owned > 0 {
                    return Ok(());
                }
                let advice = "only a founder may bring values; empty it, and write them through a proxy";
                return require_empty(&shared.store, &shared.rules, advice).await;
            }
            // A companion that has lost its directory cannot fetch claims from its own former process.
            let has_claims = |member: &PoolMember<'_>| {
                member.record.founding.is_some() && member.record.store != shared.me
            };
            let is_founded = pool.members.iter().any(has_claims);
            if !is_founded && options.founders.contains(&options.name) {
                if shared.rules.dialect == (Dialect::WebDav { hides_dot_names: true }) {
                    let advice = "it lists no name that begins with a dot, so a move could lose some; name a command as \
                                  --store, like 'cd /srv/blobs && find . ! -type d'";
                    require_empty(&shared.store, &shared.rules, advice).await?;
                }
                let nonce = random()? as u64;
                self.founder.spawn(async move { founding::found(&shared, views, nonce).await });
                return Ok(());
            }
            if Instant::now() >= warn_at {
                warn_at += WARNING_INTERVAL;
                if is_founded {
                    tracing::warn!(
                        "no other companion of the pool responds; check that their --port is open"
                    );
                } else {
                    tracing::warn!(pool = %options.pool, "the pool is not founded; its first stores need --founders");
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl std::fmt::Debug for StoreCompanion {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StoreCompanion").field("store", &self.shared.me).finish_non_exhaustive()
    }
}

/// Finds the store's id, or gives it one.
async fn begin(
    options: &CompanionOptions,
    store: &Store,
    directory: &Directory,
    view: &ClusterView,
) -> Result<Beginning, StartError> {
    let marker = patiently(|| store.read_marker()).await?;
    let ledger = directory.read_ledger()?;
    let pool = StorePool::named(view.servers.as_deref().unwrap_or_default(), &options.pool);
    let gone = &view.ownership.gone_stores;
    let evidence = Evidence { marker: marker.as_deref(), ledger: ledger.as_ref(), pool: &pool, gone };
    let identity = identify(options, &evidence).map_err(StartError::Refused)?;
    let was_clean = directory.take_clean_stop()?;
    if let Identity::Known(me) = identity {
        if let Some(file) = ledger.filter(|file| file.store == me) {
            let start = if was_clean { Start::Clean(file.ledger) } else { Start::AfterCrash(file.ledger) };
            return Ok(Beginning { me, start, stored: Some((file.founding, file.terms)) });
        }
        return Ok(Beginning { me, start: Start::LostDirectory, stored: None });
    }
    if identity == Identity::Gone {
        let rules = PathRules::new(Dialect::of(&options.kind, false), options.key.clone());
        require_empty(store, &rules, "it was evicted or has left, so they are outdated; empty it").await?;
    }
    let me = StoreId(random()?);
    directory.remove_ledger()?;
    let marker = Marker::new(me, options).to_string();
    patiently(|| store.write_marker(&marker)).await?;
    Ok(Beginning { me, start: Start::Clean(Ledger::default()), stored: None })
}

/// Repeats a request while the store may still be starting.
async fn patiently<T, F>(request: impl Fn() -> F) -> Result<T, StoreError>
where
    F: Future<Output = Result<T, StoreError>>,
{
    let deadline = Instant::now() + STORE_START_TIME;
    let mut warn_at = Instant::now() + WARNING_INTERVAL;
    loop {
        let result = request().await;
        let may_pass = match &result {
            Err(StoreError::Unreachable(_) | StoreError::NoResponse(_)) => true,
            Err(StoreError::Status { status, .. }) => matches!(status.as_u16(), 500 | 502..=504),
            _ => false,
        };
        if !may_pass || Instant::now() >= deadline {
            return result;
        }
        if let Err(error) = result
            && Instant::now() >= warn_at
        {
            warn_at += WARNING_INTERVAL;
            tracing::warn!(%error, "the store is not ready");
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn require_empty(store: &Store, rules: &PathRules, advice: &str) -> Result<(), StartError> {
    let root = StorePath::root();
    let mut paths = patiently(|| store.list(&root)).await?;
    while let Some(path) = paths.next().await? {
        if rules.locate(path.as_bytes()).is_some() {
            return Err(StartError::Refused(format!("the store has values, such as {path}, but {advice}")));
        }
    }
    Ok(())
}

fn listen(shared: &Arc<Shared>) -> Result<Edge, StartError> {
    let mut options = EdgeOptions {
        purpose: "companion",
        listen: shared.options.listen,
        // A proxy closes the connection of a request that it has given up. Such a write must not wait here, and follow a later one.
        abort_on_close: true,
        body_idle_timeout: ROUTER_PATIENCE,
        ..EdgeOptions::default()
    };
    options.workers = options.worker_count().min(WORKERS_MAX);
    options.make_room(ringway_proxy::ADDED_FIELDS_MAX, ringway_proxy::ADDED_BYTES_MAX);
    let unusable = |error: &dyn std::error::Error| StartError::Listener(error.to_string());
    let metrics = Metrics::new("", Vec::new()).map_err(|error| unusable(&error))?;
    let shared = Arc::clone(shared);
    let of_workers = metrics.clone();
    let make = move |worker: WorkerId| {
        let routers = WorkerRouters::new(shared.options.store_address, of_workers.worker(worker.0));
        Service::new(Arc::clone(&shared), routers)
    };
    Edge::start(options, &metrics, make).map_err(|error| unusable(&error))
}

fn random() -> io::Result<u128> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| io::Error::other(error.to_string()))?;
    Ok(u128::from_be_bytes(bytes))
}
