//! The pools of a proxy: further services behind it, each with its own list of servers.
//!
//! A pool whose servers stand in the configuration file with their IP addresses falls *asleep* when it gets no requests:
//! it then has no map and no health checks. So hundreds of idle pools cost next to nothing. A pool is awake after the start,
//! after a change of its settings, and while a server is down or a change waits for a commit. Other pools are always awake
//! ([`PoolSettings::may_sleep`]), because a list that cannot be read at the first request would fail that request.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use ringway_admin::api::PoolView;
use ringway_admin::events::EventLog;
use ringway_admin::{ListProtocol, PoolSet, PoolSettingsView, PoolState};
use ringway_backends::{
    BackendSettings, BackendStatus, Backends, BackendsOptions, CheckConnector, GroupViews, ListContext,
    OwnerChanges, PendingChange, Source, StateFile,
};
use ringway_config::PoolSettings;
use ringway_control::ClusterView;
use ringway_dispatch::PoolProtocol;
use ringway_member::MemberHandle;
use ringway_proxy::{ClaimHints, ClusterFeed, HttpPool, PoolOptions, PoolSource};
use ringway_redis::Service;
use ringway_table::row_move::PoolAnswer;
use ringway_topology::{Health, Map, NodeId, SnapshotCell, ZoneName};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{AbortHandle, JoinHandle, JoinSet};
use tokio::time::{Instant, interval, timeout};

use super::check_tls::{self, DataPlane};
use super::control_metrics::ObservedList;
use super::redis::RedisPools;
use super::{ClusterSources, VERSION};

/// A pool without requests for this long falls asleep.
const IDLE_TIME: Duration = Duration::from_secs(600);
/// Pause between two looks whether a pool is idle.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Longest wait for a pool to wake up, for a status page.
const WAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest wait at the start for the first lists. A source that answers later costs its own pool alone.
const FIRST_LISTS_TIMEOUT: Duration = Duration::from_secs(3);
/// Time in which the last requests of a removed pool may still connect to its pods.
const REMOVED_PODS_GRACE: Duration = Duration::from_secs(1);

/// What all pools of a process share.
pub(super) struct PoolContext {
    /// The id of this process.
    pub(super) id: NodeId,
    pub(super) admin: SocketAddr,
    /// The zone of this process, which no reload changes.
    pub(super) zone: Option<ZoneName>,
    pub(super) events: EventLog,
    pub(super) data_plane: DataPlane,
    pub(super) redis: RedisPools,
    /// The process's member in a group of companions.
    pub(super) group: Option<(GroupViews, MemberHandle)>,
    pub(super) state: StateFile,
}

impl PoolContext {
    /// The protocol of a pool that has no list at present.
    fn protocol(&self, pool: &str, settings: Option<&PoolSettings>) -> Arc<dyn PoolProtocol> {
        match self.redis.get(pool) {
            Some(service) => Arc::new(service.clone()),
            None => Arc::new(HttpPool { has_failover: settings.is_some_and(|it| it.failover == Some(true)) }),
        }
    }

    /// The map of a sleeping pool. Keys already belong to the partitions that they will have when the pool is awake.
    fn map_without_servers(&self, pool: &str, settings: &PoolSettings) -> Map {
        let has_commits = settings.backends.owner_changes != OwnerChanges::AtOnce;
        let committed = if has_commits { self.state.list(&section(pool)) } else { None };
        let placement = committed.map_or_else(|| settings.cluster.clone(), |list| list.layout.settings);
        Map::without_table(Arc::new(placement))
    }
}

/// The reply of a pool to new settings: why its list cannot be used yet.
pub(super) type PoolReply = oneshot::Receiver<Result<(), String>>;
type ReplySender = oneshot::Sender<Result<(), String>>;

/// The pools of a proxy.
pub(crate) struct Pools {
    context: Arc<PoolContext>,
    running: Mutex<BTreeMap<String, RunningPool>>,
}

/// A pool and the task that follows its servers. The task ends when this value is dropped.
struct RunningPool {
    /// `None`: the pool is new, and its settings are not in force yet.
    settings: Option<PoolSettings>,
    source: PoolSource,
    changes: mpsc::UnboundedSender<PoolChange>,
    /// `None` while the pool is asleep, and until it is known whether its list can be read.
    awake: watch::Receiver<Option<Arc<AwakePool>>>,
    is_asleep: Arc<AtomicBool>,
    snapshot: SnapshotCell,
    task: AbortHandle,
}

impl RunningPool {
    fn has_pods(&self) -> bool {
        self.settings.iter().any(|it| matches!(it.backends.source, Source::Kubernetes(_)))
    }
}

impl Drop for RunningPool {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The settings of a pool, and the channel for the reply.
struct PoolChange {
    settings: PoolSettings,
    reply: ReplySender,
}

/// The servers of a pool that is not asleep.
struct AwakePool {
    backends: Backends,
    protocol: Arc<dyn PoolProtocol>,
    state: Arc<PoolState>,
}

impl Pools {
    /// Starts no pool yet.
    pub(super) fn new(context: PoolContext) -> Self {
        Self { context: Arc::new(context), running: Mutex::default() }
    }

    /// The options of these pools for the data plane. Starts the pools that are new. Call [`Self::set`] when the options
    /// are in force: until then, other pools stay as they are.
    pub(super) fn options(&self, pools: &BTreeMap<String, PoolSettings>) -> BTreeMap<String, PoolOptions> {
        let mut running = self.running();
        let options = |(name, settings): (&String, &PoolSettings)| {
            let pool = running.entry(name.clone()).or_insert_with(|| start(name, settings, &self.context));
            (name.clone(), settings.routing(pool.source.clone()))
        };
        pools.iter().map(options).collect()
    }

    /// Follows these pools from now on, and ends all others. Returns the replies of pools whose settings are new.
    pub(super) fn set(&self, pools: BTreeMap<String, PoolSettings>) -> Vec<(String, PoolReply)> {
        let mut running = self.running();
        for (_, pool) in running.iter().filter(|(name, pool)| !pools.contains_key(*name) && pool.has_pods()) {
            tokio::spawn(withdraw_pods(pool.snapshot.clone()));
        }
        running.retain(|name, _| pools.contains_key(name));
        let mut replies = Vec::new();
        for (name, settings) in pools {
            let pool = running.get_mut(&name).filter(|pool| pool.settings.as_ref() != Some(&settings));
            if let Some(pool) = pool {
                pool.settings = Some(settings.clone());
                let (reply, receiver) = oneshot::channel();
                // The task ends with the pool only.
                let _ = pool.changes.send(PoolChange { settings, reply });
                replies.push((name, receiver));
            }
        }
        replies
    }

    pub(super) fn is_asleep(&self, name: &str) -> bool {
        self.running().get(name).is_some_and(|pool| pool.is_asleep.load(Ordering::Relaxed))
    }

    /// The change that waits for a commit in each pool of HTTP backends.
    pub(super) fn pending_changes(&self) -> Vec<(String, PendingChange)> {
        let pending = |list: ObservedList| Some((list.pool?, list.view.backends.as_ref()?.pending.clone()?));
        self.lists().into_iter().filter_map(pending).collect()
    }

    pub(super) fn state_file(&self) -> &StateFile {
        &self.context.state
    }

    /// The pools of Redis servers.
    pub(crate) fn redis(&self) -> &RedisPools {
        &self.context.redis
    }

    /// The servers of all pools that are awake, for metrics.
    pub(super) fn lists(&self) -> Vec<ObservedList> {
        let running = self.running();
        let list = |(name, pool): (&String, &RunningPool)| {
            let awake = pool.awake.borrow().clone()?;
            let (map, view) = (awake.backends.snapshot().load(), awake.backends.views().borrow().clone());
            Some(ObservedList {
                pool: Some(name.clone()),
                map,
                view,
                ramp: Some(Arc::clone(pool.source.ramp())),
            })
        };
        running.iter().filter_map(list).collect()
    }

    /// The servers of all pools as `POOL/NODE`, also of pools that are asleep.
    pub(super) fn node_names(&self) -> Vec<String> {
        let mut names: BTreeSet<_> = self.lists().iter().flat_map(ObservedList::node_names).collect();
        for (name, pool) in self.running().iter() {
            if let Some(Source::List(list)) = pool.settings.as_ref().map(|settings| &settings.backends.source)
            {
                names.extend(list.iter().map(|server| format!("{name}/{}", server.id)));
            }
        }
        names.into_iter().collect()
    }

    /// Wakes a pool, because an operator wants to see it. `None` if there is no such pool, or it does not wake.
    async fn wake(&self, name: &str) -> Option<Arc<AwakePool>> {
        let mut awake = {
            let running = self.running();
            let pool = running.get(name)?;
            pool.source.want_map();
            pool.awake.clone()
        };
        timeout(WAKE_TIMEOUT, awake.wait_for(Option::is_some)).await.ok()?.ok()?.clone()
    }

    /// Wakes a pool, and says whether it can get the requests of a key that moves. Waits for the first health checks.
    pub(super) async fn check(&self, name: &str) -> PoolAnswer {
        let settings = self.running().get(name).and_then(|pool| pool.settings.clone());
        let Some(settings) = settings.filter(|settings| settings.redis.is_none()) else {
            return PoolAnswer::Missing;
        };
        let Some(pool) = self.wake(name).await else { return PoolAnswer::Down };
        let is_checked = settings.backends.health.is_some();
        let answer = |view: &ClusterView| {
            let servers = view.backends.as_ref().map_or(&[][..], |list| &list.backends[..]);
            let has_result = |server: &BackendStatus| {
                !is_checked || server.last_check.is_some() || server.check_problem.is_some()
            };
            if servers.iter().any(|server| has_result(server) && server.check_problem.is_none()) {
                return Some(PoolAnswer::Ready);
            }
            servers.iter().all(has_result).then_some(PoolAnswer::Down)
        };
        let mut views = pool.backends.views();
        let view = timeout(WAKE_TIMEOUT, views.wait_for(|view| answer(view).is_some())).await;
        view.ok().and_then(Result::ok).and_then(|view| answer(&view)).unwrap_or(PoolAnswer::Down)
    }

    fn running(&self) -> MutexGuard<'_, BTreeMap<String, RunningPool>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PoolSet for Pools {
    fn names(&self) -> Vec<String> {
        self.running().keys().cloned().collect()
    }

    fn protocol(&self, name: &str) -> Option<Arc<dyn PoolProtocol>> {
        let running = self.running();
        let pool = running.get(name)?;
        let of_list = pool.awake.borrow().as_ref().map(|awake| Arc::clone(&awake.protocol));
        Some(of_list.unwrap_or_else(|| self.context.protocol(name, pool.settings.as_ref())))
    }

    fn state<'s>(&'s self, name: &'s str) -> BoxFuture<'s, Option<Arc<PoolState>>> {
        Box::pin(async move { Some(Arc::clone(&self.wake(name).await?.state)) })
    }

    fn awaits_servers(&self, name: &str) -> bool {
        self.running().get(name).is_some_and(|pool| {
            let has_list = pool.awake.borrow().iter().any(|it| it.backends.readiness().borrow().is_ready());
            let is_announced = pool.settings.iter().any(|it| it.backends.source.gossip().is_some());
            // A pool with a fixed list has no map while it sleeps. A pool of Redis servers gives its own reason.
            let needs_list =
                pool.settings.iter().any(|it| !it.backends.source.is_fixed() && it.redis.is_none());
            let is_unread = needs_list && pool.snapshot.load().nodes().is_empty();
            (pool.has_pods() || is_announced || is_unread) && !has_list
        })
    }

    fn awake(&self) -> Vec<(String, Arc<PoolState>)> {
        let state = |(name, pool): (&String, &RunningPool)| {
            Some((name.clone(), Arc::clone(&pool.awake.borrow().as_ref()?.state)))
        };
        self.running().iter().filter_map(state).collect()
    }

    fn views(&self) -> Vec<PoolView> {
        let pools: Vec<_> = {
            let running = self.running();
            let pool = |(name, pool): (&String, &RunningPool)| {
                let settings = pool.settings.as_ref()?;
                let source = &settings.backends.source;
                let servers = if let Source::List(list) = source { Some(list.len()) } else { None };
                let idle =
                    PoolView::idle(name.clone(), servers, &*self.context.protocol(name, Some(settings)));
                let is_asleep = pool.is_asleep.load(Ordering::Relaxed);
                let without_map =
                    if is_asleep { idle } else { idle.unread(&source.setting_in(&section(name))) };
                Some((without_map, pool.awake.borrow().clone()))
            };
            running.iter().filter_map(pool).collect()
        };
        let view = |(without_map, awake): (PoolView, Option<Arc<AwakePool>>)| match awake {
            Some(pool) => pool.state.view(without_map.name),
            None => without_map,
        };
        pools.into_iter().map(view).collect()
    }
}

/// Keeps the open requests of a removed pool from being repeated, because nothing follows the addresses of its pods.
async fn withdraw_pods(snapshot: SnapshotCell) {
    tokio::time::sleep(REMOVED_PODS_GRACE).await;
    snapshot.publish(Arc::new(snapshot.load().with_health(|_| Health::Left)));
    tracing::info!("the pods of a removed pool get no further requests");
}

/// Waits until each pool has read its list or has found out why it cannot, but not for long.
pub(super) async fn first_lists_read(replies: Vec<(String, PoolReply)>) {
    let all_read = async {
        for (_, reply) in replies {
            // The task of the pool logs why its list cannot be read.
            let _ = reply.await;
        }
    };
    let _ = timeout(FIRST_LISTS_TIMEOUT, all_read).await;
}

/// The pools that the rows of a table can name.
pub(super) fn names_for_http(pools: &BTreeMap<String, PoolSettings>) -> BTreeSet<String> {
    pools.iter().filter(|(_, pool)| pool.redis.is_none()).map(|(name, _)| name.clone()).collect()
}

/// The section of the configuration that describes a pool.
pub(super) fn section(name: &str) -> String {
    format!("pools.{name}")
}

fn start(name: &str, settings: &PoolSettings, context: &Arc<PoolContext>) -> RunningPool {
    let snapshot = SnapshotCell::new(context.map_without_servers(name, settings));
    let (maps, changed) = watch::channel(0);
    let map = snapshot.clone();
    let ready = Arc::new(move || !map.load().nodes().is_empty());
    let feed = ClusterFeed { snapshot: snapshot.clone(), changed, ready, hints: ClaimHints::default() };
    let source =
        if settings.redis.is_some() { PoolSource::with_own_listener(feed) } else { PoolSource::new(feed) };
    let (awake_sender, awake) = watch::channel(None);
    let (changes, change_receiver) = mpsc::unbounded_channel();
    let is_asleep = Arc::default();
    let follower = PoolFollower {
        name: name.to_owned(),
        settings: settings.clone(),
        context: Arc::clone(context),
        source: source.clone(),
        connector: context.redis.checking(
            name,
            check_tls::connector(&context.data_plane, Some(name), (settings.tls.clone(), settings.protocol)),
        ),
        shown_settings: watch::Sender::new(shown_settings(settings)),
        is_asleep: Arc::clone(&is_asleep),
        snapshot: snapshot.clone(),
        maps,
        awake: awake_sender,
        changes: change_receiver,
        has_run_before: false,
    };
    let task: JoinHandle<()> = tokio::spawn(follower.run());
    RunningPool { settings: None, source, changes, awake, is_asleep, snapshot, task: task.abort_handle() }
}

fn shown_settings(settings: &PoolSettings) -> PoolSettingsView {
    PoolSettingsView { failures: settings.failures, has_health_checks: settings.backends.health.is_some() }
}

/// The task of a pool.
struct PoolFollower {
    name: String,
    settings: PoolSettings,
    shown_settings: watch::Sender<PoolSettingsView>,
    is_asleep: Arc<AtomicBool>,
    context: Arc<PoolContext>,
    source: PoolSource,
    connector: CheckConnector,
    /// The map that the data plane reads.
    snapshot: SnapshotCell,
    maps: watch::Sender<u64>,
    awake: watch::Sender<Option<Arc<AwakePool>>>,
    changes: mpsc::UnboundedReceiver<PoolChange>,
    /// [`ListContext::has_run_before`].
    has_run_before: bool,
}

impl PoolFollower {
    /// Follows the servers until the pool is idle, and then sleeps until a request or new settings come.
    async fn run(mut self) {
        // The channel for the reply to new settings, until the first list is read.
        let mut unanswered = None;
        loop {
            let pool = match self.wake() {
                Ok(pool) => Arc::new(pool),
                Err(error) => {
                    tracing::error!(pool = self.name, %error, "the pool cannot be started");
                    unanswered = None;
                    tokio::time::sleep(IDLE_CHECK_INTERVAL).await;
                    continue;
                }
            };
            self.has_run_before = true;
            unanswered = self.follow(&pool, unanswered).await;
            self.is_asleep.store(unanswered.is_none(), Ordering::Relaxed);
            self.awake.send_replace(None);
            if unanswered.is_none() {
                unanswered = self.sleep().await;
            }
        }
    }

    /// Returns the channel for the reply, if new settings have woken the pool.
    async fn sleep(&mut self) -> Option<ReplySender> {
        self.publish_without_servers();
        tokio::select! {
            () = self.source.map_wanted() => None,
            Some(PoolChange { settings, reply }) = self.changes.recv() => {
                self.accept(settings);
                self.publish_without_servers();
                Some(reply)
            }
        }
    }

    fn wake(&self) -> anyhow::Result<AwakePool> {
        let seed = getrandom::u64().map_err(|error| anyhow::anyhow!("no random bytes: {error}"))?;
        let PoolContext { id, admin, zone, events, data_plane, redis, group, state } = &*self.context;
        let redis = redis.get(&self.name).cloned();
        let options = BackendsOptions {
            settings: self.settings.cluster.clone(),
            id: id.clone(),
            admin: Some(*admin),
            version: VERSION.to_owned(),
            backends: self.settings.backends.clone(),
            connector: self.connector.clone(),
            seed,
        };
        let span = tracing::info_span!("pool", name = self.name);
        let (group, orders) = group.clone().unzip();
        let filter = redis.as_ref().map(Service::list_filter);
        let doubted_hosts = redis.as_ref().map(Service::doubted_hosts).unwrap_or_default();
        let context = ListContext {
            filter,
            group,
            state: state.clone(),
            has_run_before: self.has_run_before,
            doubted_hosts,
            own_zone: if self.settings.has_own_zone { zone.clone() } else { None },
        };
        let backends = span.in_scope(|| Backends::start(section(&self.name), options, context));
        let sources = ClusterSources::of_backends(&backends, orders, events.of_pool(&self.name));
        let protocol: Arc<dyn PoolProtocol> = match redis {
            Some(service) => Arc::new(service),
            None => Arc::new(ListProtocol::new(&backends, self.settings.cluster.name.clone())),
        };
        let state = PoolState::new(
            (id.to_string(), self.name.clone()),
            sources,
            self.source.clone(),
            Arc::clone(data_plane),
            self.shown_settings.subscribe(),
            Arc::clone(&protocol),
        );
        Ok(AwakePool { backends, protocol, state: Arc::new(state) })
    }

    /// Publishes the pool's maps, and applies changed settings. Returns `None` when the pool is idle. If the placement has
    /// changed, the servers must be followed anew: then returns the channel for the reply to the change. `unanswered` is
    /// such a channel.
    async fn follow(
        &mut self,
        pool: &Arc<AwakePool>,
        unanswered: Option<ReplySender>,
    ) -> Option<ReplySender> {
        let (mut maps, mut views) = (pool.backends.map_changed(), pool.backends.views());
        let (mut is_read, mut changed_at) = (false, Instant::now());
        let mut idle_checks = interval(IDLE_CHECK_INTERVAL);
        // A new source may take seconds to answer. Meanwhile maps with new health are published.
        let mut reloads = JoinSet::new();
        let reload = |settings: BackendSettings, reply: ReplySender| {
            let reloader = pool.backends.reloader();
            async move { (reply, reloader.reload(settings).await) }
        };
        reloads.extend(unanswered.map(|reply| reload(self.settings.backends.clone(), reply)));
        loop {
            tokio::select! {
                Ok(()) = maps.changed() => self.publish(pool.backends.snapshot().load()),
                Ok(()) = views.changed(), if !is_read => {
                    let view = views.borrow_and_update().clone();
                    let has_problem = view.backends.as_ref().is_some_and(|list| list.problem.is_some());
                    is_read = view.readiness.is_ready() || has_problem;
                    if is_read {
                        self.awake.send_replace(Some(Arc::clone(pool)));
                        self.is_asleep.store(false, Ordering::Relaxed);
                    }
                }
                Some(PoolChange { settings, reply }) = self.changes.recv() => {
                    let has_same_placement = settings.cluster == self.settings.cluster
                        && settings.has_own_zone == self.settings.has_own_zone;
                    changed_at = Instant::now();
                    self.accept(settings);
                    if !has_same_placement {
                        return Some(reply);
                    }
                    reloads.spawn(reload(self.settings.backends.clone(), reply));
                }
                Some(Ok((reply, result))) = reloads.join_next() => {
                    // Without a list, the map is empty, and the last one stays in use. But nothing follows its pods.
                    if pool.backends.readiness().borrow().is_ready() {
                        self.publish(pool.backends.snapshot().load());
                    } else if matches!(self.settings.backends.source, Source::Kubernetes(_)) {
                        self.publish_without_servers();
                    }
                    pool.state.forget_checks();
                    let _ = reply.send(result.map_err(|problem| self.with_consequence(&problem)));
                }
                _ = idle_checks.tick() => {
                    let unused_for = self.source.unused_for().min(changed_at.elapsed());
                    let is_well = self.snapshot.load().nodes().iter().all(|node| node.health == Health::Alive);
                    let has_pending_change = views.borrow().backends.iter().any(|list| list.pending.is_some());
                    if self.settings.may_sleep && unused_for > IDLE_TIME && is_well && !has_pending_change {
                        return None;
                    }
                }
            }
        }
    }

    fn accept(&mut self, settings: PoolSettings) {
        self.shown_settings.send_replace(shown_settings(&settings));
        if let Some((service, options)) = self.context.redis.get(&self.name).zip(settings.redis.clone()) {
            service.configure(options);
        }
        self.settings = settings;
    }

    /// What it means that a new list cannot be read.
    fn with_consequence(&self, problem: &str) -> String {
        let consequence = match self.snapshot.load().nodes().is_empty() {
            true => "until then, the pool responds with 503",
            false => "its last list stays in use",
        };
        format!("{problem}; {consequence}")
    }

    fn publish_without_servers(&self) {
        self.publish(Arc::new(self.context.map_without_servers(&self.name, &self.settings)));
    }

    fn publish(&self, map: Arc<Map>) {
        self.snapshot.publish(map);
        self.maps.send_modify(|count| *count += 1);
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use ringway_config::Config;
    use ringway_testkit::wait::until;

    use super::*;

    async fn skip_idle_time() {
        tokio::time::pause();
        tokio::time::advance(IDLE_TIME + IDLE_CHECK_INTERVAL).await;
        tokio::time::resume();
    }

    #[tokio::test]
    async fn unused_pool_sleeps_until_it_is_needed_unless_a_server_is_down() {
        let (server, dir) = (TcpListener::bind("127.0.0.1:0").unwrap(), tempfile::tempdir().unwrap());
        let (address, file) = (server.local_addr().unwrap(), dir.path().join("proxy.yaml"));
        // Nothing listens at port 1.
        let pools = format!("pools: {{ well: ['{address}'], ill: ['{address}', '127.0.0.1:1'] }}\n");
        std::fs::write(&file, pools + "routes: [{ match: { path: /a }, pool: well }, { pool: ill }]")
            .unwrap();
        let Config::Proxy(config) = ringway_config::load_with_settings(&file).unwrap().0.config else {
            panic!("not the file of a proxy")
        };
        let pools = Pools::new(PoolContext {
            id: "proxy".parse().unwrap(),
            admin: ([127, 0, 0, 1], 1).into(),
            zone: None,
            events: EventLog::default(),
            data_plane: Arc::default(),
            redis: RedisPools::default(),
            group: None,
            state: StateFile::default(),
        });
        pools.options(&config.pools);
        first_lists_read(pools.set(config.pools)).await;
        let awake = || pools.awake().into_iter().map(|(name, _)| name).collect::<Vec<_>>();
        let has_down = || pools.views().iter().any(|pool| !pool.down.is_empty());
        until("both are awake, and checked", async || awake() == ["ill", "well"] && has_down()).await;

        until("one sleeps", async || {
            skip_idle_time().await;
            awake() == ["ill"]
        })
        .await;
        until("it wakes up", async || pools.wake("well").await.is_some()).await;
        assert_eq!(awake(), ["ill", "well"]);
    }
}
