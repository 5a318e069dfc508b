//! The process of a proxy: the source of its nodes, the data plane and the admin listener.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use ringway_admin::api::OldProcessView;
use ringway_admin::demo::DemoHandle;
use ringway_admin::events::EventLog;
use ringway_admin::{Admin, AdminSources, ListProtocol, PoolSet as _};
use ringway_backends::StateFile;
use ringway_config::{GroupSettings, ProxyConfig};
use ringway_control::{Readiness, servers};
use ringway_member::clock::wall_generation;
use ringway_member::{Goodbye, Member};
use ringway_proxy::edge::handover::{self, Role};
use ringway_proxy::edge::{EdgeOptions, check_addresses, silent_grace};
use ringway_proxy::layer::LayerFactory;
use ringway_proxy::metrics::{Metrics, RegisterError};
use ringway_proxy::{ClaimHints, Proxy};
use ringway_table::row_move::PoolAnswer;
use ringway_table_source::TableContext;
use tokio::sync::watch;

use super::certificates::Certificates;
use super::check_tls::{self, DataPlane};
use super::cluster::{FollowedCluster, RouterIdentity, start_router};
use super::control_metrics::{self, ObservedList};
use super::key_routing::DesiredKeyRouting;
use super::passwords::PasswordFiles;
use super::pools::{PoolContext, Pools, first_lists_read, names_for_http};
use super::redis::RedisPools;
use super::reload::{ConfigFile, ReloadableParts, Reloader};
use super::restart::RestartStatus;
use super::restart::baseline::Baseline;
use super::restart::channel::Inheritance;
use super::restart::old_processes::OldProcesses;
use super::span_exporter::SpanExporter;
use super::tables::Tables;
use super::{
    Addresses, RunningProcess, VERSION, host_name, limits, process_metrics, random_router_id, scheme,
    worker_failure,
};
use crate::log;

/// Shortest time that a replaced process gives its admin requests, such as the one for its restart.
const ADMIN_DRAIN_TIME_MIN: Duration = Duration::from_secs(5);

/// A running proxy.
pub(crate) struct RunningProxy {
    id: String,
    scheme: &'static str,
    accept_grace: Duration,
    drain_time: Duration,
    restart_drain_time: Duration,
    proxy: Proxy,
    pub(super) certificates: Arc<Certificates>,
    passwords: Arc<PasswordFiles>,
    cluster: FollowedCluster,
    /// The proxy's member in a group of companions.
    group: Option<Member>,
    tables: Arc<Tables>,
    redis: RedisPools,
    admin: Admin,
    pools: Arc<Pools>,
    state: StateFile,
    spans: Arc<SpanExporter>,
    pub(super) restarts: RestartStatus,
}

/// Starts a proxy. Requests that arrive before the proxy's first map is complete wait for up to `hold.time`, and then
/// get 503. `file` is the configuration file, for `ringway reload`. `demo` is the demo that this proxy is a part of.
/// With an `inheritance`, the proxy accepts no connection before it is as ready as its predecessor.
///
/// # Errors
/// A port is in use, or an option is invalid. Nothing is left running.
pub(crate) async fn start(
    mut config: ProxyConfig,
    file: Option<ConfigFile>,
    state: StateFile,
    demo: Option<DemoHandle>,
    layer: Option<LayerFactory>,
    mut inheritance: Option<Inheritance>,
) -> anyhow::Result<RunningProxy> {
    if let Some(old) = &inheritance {
        // This process may yet fail, and the old one then goes on with its own state.
        state.set_suspended(true);
        if let Some(text) = &old.state {
            state.inherit(text).map_err(anyhow::Error::msg).context("the state of the old process")?;
        }
    }
    super::state::keep_committed_lists(&state, &mut config).map_err(anyhow::Error::msg)?;
    let mut key_routing = state.key_routing();
    if file.is_some() {
        key_routing =
            DesiredKeyRouting::of(&config, &state).follow(key_routing).map_err(anyhow::Error::msg)?;
    }
    let first_lists = super::state::sections_without_committed_list(&state, &config);
    let ProxyConfig {
        cluster: settings,
        adopts_partitions,
        router,
        listen,
        admin_hosts,
        admin,
        gossip,
        advertise,
        mut proxy,
        backends,
        group: group_settings,
        pools,
        tables,
        has_pools_only,
        tracing,
        confirmed_digest: _,
    } = config;
    let id = router.id.or_else(|| inheritance.as_ref()?.id.parse().ok()).map_or_else(random_router_id, Ok)?;
    let admin = Admin::bind(listen.admin, &admin).await?;
    // Before it joins the cluster, which would otherwise remember a member that never served a request.
    proxy.edge.listen = listen.data;
    let health_path = proxy.edge.health_path.clone();
    check_addresses(&proxy.edge.addresses(), proxy.edge.purpose).context("the data listener")?;
    for (name, redis) in pools.iter().filter_map(|(name, pool)| Some((name, pool.redis.as_ref()?))) {
        check_addresses(&redis.addresses(), "Redis").with_context(|| format!("the pool `{name}`"))?;
    }
    // Without a file, all limits are defaults, and a warning about them helps nobody.
    if file.is_some() {
        limits::check_open_files(&proxy.edge, &proxy.routing.upstream);
    }

    let me = RouterIdentity { id: id.clone(), admin: admin.addr() };
    let data_plane = DataPlane::default();
    let checks = check_tls::connector(
        &data_plane,
        None,
        (proxy.routing.upstream.tls.clone(), proxy.routing.upstream.protocol),
    );
    let placement = settings.algorithm;
    let placement_name = settings.name.clone();
    let group = match group_settings.clone() {
        Some(GroupSettings { gossip, listen }) => {
            let member =
                start_router(servers::group_settings(), false, &me, (listen, advertise.clone()), gossip);
            Some(member.await.context("the group of companions")?)
        }
        None => None,
    };
    let (cluster, hints) = match backends {
        // Ordinary servers send no claim hints.
        Some(backends) => {
            let cluster =
                FollowedCluster::list(settings, me, backends, checks, group.as_ref(), state.clone())?;
            (cluster, ClaimHints::default())
        }
        None if has_pools_only => (FollowedCluster::pools_only(settings, me), ClaimHints::default()),
        None => FollowedCluster::join(settings, adopts_partitions, me, listen, advertise, gossip).await?,
    };

    let names = proxy.routing.routes.iter().map(|route| route.name.clone()).collect();
    let metrics = Metrics::new(VERSION, names)?;
    log::register_metrics(&metrics)?;
    let unserved = super::UnservedPartitions::default();
    cluster.observe(&metrics, &unserved)?;
    control_metrics::observe_proxy(&metrics)?;
    process_metrics::observe(&metrics)?;
    let cpu_wait = super::cpu_wait::observe(&metrics, drop)?;
    let events = cluster.sources();
    let redis = RedisPools::start(&pools, &data_plane);
    redis.observe(&metrics)?;
    let followed_pools = Arc::new(Pools::new(PoolContext {
        id: id.clone(),
        admin: admin.addr(),
        zone: router.zone.clone(),
        events: events.events.clone(),
        data_plane: Arc::clone(&data_plane),
        redis: redis.clone(),
        group: group.as_ref().map(|member| (member.views(), member.handle())),
        state: state.clone(),
    }));
    let followed_tables =
        Arc::new(Tables::new(table_context(&followed_pools, events.events.clone()), state.clone()));
    followed_tables.observe(&metrics)?;
    let pool_names = names_for_http(&pools);
    proxy.routing.pools = followed_pools.options(&pools);
    first_lists_read(followed_pools.set(pools)).await;
    let baseline = || Baseline::of(&cluster, &followed_pools, &followed_tables);
    let mut old_processes = OldProcesses::default();
    if let Some(old) = &mut inheritance {
        old_processes = OldProcesses::inherit(std::mem::take(&mut old.old_processes));
        old.directories.keys().for_each(|table| old.baseline.note_inherited_rows(table));
        followed_tables.inherit(std::mem::take(&mut old.directories));
        tokio::select! {
            result = old.baseline.wait_until_met(baseline) => result?,
            error = cluster.failure() => return Err(error),
        }
        old.baseline.check_first_lists(&baseline(), &first_lists)?;
    }
    let restarts = RestartStatus::new(events.events.clone(), old_processes.clone(), &metrics)?;
    observe_lists(&metrics, &cluster, &followed_pools, Arc::clone(&data_plane))?;
    let spans = SpanExporter::new(id.to_string(), &metrics)?;
    proxy.routing.tracing = spans.prepare(tracing.as_ref()).context("the exporter of spans")?;
    spans.set(tracing);
    proxy.routing.zone = router.zone;
    let EdgeOptions { accept_grace, drain_time, restart_drain_time, .. } = proxy.edge;
    let scheme = scheme(&proxy.edge);
    // Last, because a proxy that has registered at a table must leave it again. A table that cannot be read costs its own
    // requests alone, and has logged the problem.
    let followed = Arc::clone(&followed_tables);
    let mut tables = tokio::task::spawn_blocking(move || followed.prepare(tables, pool_names)).await?;
    tables.add_to(&mut proxy.routing);
    // Health checks can arrive a moment before the admin listener has its sources.
    let has_list = match has_pools_only {
        true => proxy.routing.pools.keys().any(|pool| !followed_pools.awaits_servers(pool)),
        false => cluster.readiness().borrow().is_ready(),
    };
    proxy.edge.readiness = Some(admin.readiness(has_list && proxy.routing.unread_table().is_none()));
    followed_tables.set(tables);
    let listeners = redis.listeners(&proxy.edge);
    let started = inheritance.map_or(Ok(()), |old| old.baseline.check(&baseline())).and_then(|()| {
        Proxy::start(proxy, cluster.feed(hints), &metrics, ringway_proxy::ProxyAdditions { listeners, layer })
            .context("the data listener")
    });
    let proxy = match started {
        Ok(proxy) => proxy,
        Err(error) => {
            followed_tables.stop().await;
            return Err(error);
        }
    };
    state.set_key_routing(key_routing);
    state.save().await;
    tokio::spawn(super::state::keep_saved(state.clone(), Arc::downgrade(&followed_tables)));
    redis.set_addresses(&proxy);
    let reloader = proxy.reloader();
    let certificates = Certificates::follow(proxy.tls_renewer(), &metrics)?;
    let passwords = PasswordFiles::follow(redis.clone(), &metrics)?;
    // Nothing else sets it.
    let _ = data_plane.set(reloader.clone());
    let routing = reloader.clone();
    let routing = Arc::new(move || routing.routing());
    let mut sources = AdminSources::new(id.to_string(), events, routing);
    if let Some(backends) = cluster.listed() {
        sources.protocol = Arc::new(ListProtocol::new(backends, placement_name));
    }
    sources.ramp = Some(reloader.ramp());
    sources.listeners = proxy.addrs().to_vec();
    sources.health_path = health_path;
    sources.cpu_wait = cpu_wait;
    let parts = ReloadableParts {
        proxy: reloader.clone(),
        backends: cluster.reloader(),
        pools: Arc::clone(&followed_pools),
        tables: Arc::clone(&followed_tables),
        has_pools_only,
        certificates: certificates.clone(),
        placement,
        spans: Arc::clone(&spans),
        group: group_settings,
    };
    let reload = file.map(|file| Reloader::new(file, parts, &metrics));
    sources.reloader = reload.transpose()?.map(|reloader| Arc::new(reloader) as _);
    sources.restart = demo.is_none().then(|| restarts.handle.clone());
    sources.old_processes = Arc::new(move || old_processes.views());
    (sources.demo, sources.unserved) = (demo, unserved);
    certificates.show_in(&mut sources);
    passwords.show_in(&mut sources);
    let exporter = Arc::clone(&spans);
    let saved = state.clone();
    sources.process_findings =
        Arc::new(move || exporter.finding().into_iter().chain(super::state::finding(&saved)).collect());
    sources.hosts = admin_hosts;
    (sources.pools, sources.has_pools_only) = (Some(followed_pools.clone() as _), has_pools_only);
    sources.tables = followed_tables.clone();
    let admin = admin.serve(sources, &metrics)?;
    let id = id.to_string();
    Ok(RunningProxy {
        id,
        scheme,
        accept_grace,
        drain_time,
        restart_drain_time,
        proxy,
        certificates,
        passwords,
        cluster,
        group,
        tables: followed_tables,
        redis,
        admin,
        pools: followed_pools,
        state,
        spans,
        restarts,
    })
}

pub(super) fn table_context(pools: &Arc<Pools>, events: EventLog) -> TableContext {
    let pools = Arc::clone(pools);
    TableContext {
        process: format!("{}:{}", host_name(), std::process::id()),
        check_pool: Arc::new(move |name| {
            let pools = Arc::clone(&pools);
            Box::pin(async move {
                // Such a process takes no reload, and may lack the pool. It only has to finish its open requests.
                if handover::replaced_for().is_some_and(|time| time > silent_grace()) {
                    return PoolAnswer::Ready;
                }
                pools.check(&name).await
            })
        }),
        add_event: Arc::new(move |kind, subject, text| events.add(kind, subject, text)),
    }
}

fn observe_lists(
    metrics: &Metrics,
    cluster: &FollowedCluster,
    pools: &Arc<Pools>,
    data_plane: check_tls::DataPlane,
) -> Result<(), RegisterError> {
    let own = cluster.listed().map(|backends| (backends.snapshot(), backends.views()));
    let (pools, shown) = (Arc::clone(pools), Arc::clone(pools));
    let in_pools = move || shown.node_names();
    control_metrics::show_nodes(metrics, cluster.feed(ClaimHints::default()).snapshot, in_pools);
    control_metrics::observe_lists(metrics, move || {
        let own = own.iter().map(|(snapshot, views)| ObservedList {
            pool: None,
            ramp: data_plane.get().map(|proxy| proxy.ramp()),
            map: snapshot.load(),
            view: Arc::clone(&views.borrow()),
        });
        own.chain(pools.lists()).collect()
    })
}

impl RunningProxy {
    /// Address of the data listener.
    pub(crate) fn data(&self) -> SocketAddr {
        self.proxy.addr()
    }

    /// Address of the admin listener.
    pub(crate) fn admin(&self) -> SocketAddr {
        self.admin.addresses().admin
    }

    /// The proxy's gossip membership; `None` with listed backends.
    pub(crate) fn member(&self) -> Option<&Member> {
        self.cluster.member()
    }

    /// The proxy's id, if it is a member of a storage cluster or of a group of companions.
    pub(super) fn member_id(&self) -> Option<String> {
        self.members().next().map(|_| self.id.clone())
    }

    /// What a successor takes over. Lists take no commit from now on, until [`Self::resume`].
    pub(super) async fn inheritance(&self) -> anyhow::Result<Inheritance> {
        let tables = Arc::clone(&self.tables);
        let directories = tokio::task::spawn_blocking(move || tables.directory_rows()).await?;
        let baseline = Baseline::of(&self.cluster, &self.pools, &self.tables);
        let mut old_processes = self.restarts.old_processes.views();
        old_processes.push(self.as_old_process());
        self.tables.record_rows();
        self.state.set_suspended(true);
        Ok(Inheritance {
            id: self.id.clone(),
            baseline: baseline.without_keyless_pools(&self.proxy.reloader().routing()),
            directories,
            old_processes,
            state: Some(self.state.export()),
        })
    }

    /// This process, as a successor shows it.
    fn as_old_process(&self) -> OldProcessView {
        let now_ms = wall_generation();
        OldProcessView {
            pid: std::process::id(),
            version: VERSION.to_owned(),
            replaced_at_ms: now_ms,
            ends_at_ms: now_ms + self.restart_drain_time.as_millis() as u64,
            drain_ms: self.drain_time.as_millis() as u64,
        }
    }

    /// Takes the state file back from a successor that has failed.
    pub(super) fn resume(&self) {
        self.state.set_suspended(false);
    }

    /// Leaves admin requests and gossip to a successor with this [`Self::member_id`].
    pub(super) async fn hand_over(&self, successor: Option<&str>) {
        self.admin.stop_accepting();
        self.restarts.old_processes.hand_over();
        for member in self.members() {
            member
                .hand_over(if successor == Some(&self.id) { Goodbye::Vanish } else { Goodbye::Leave })
                .await;
        }
    }

    /// Bounds the old processes, writes the state file and begins to gossip, after the predecessor's [`Self::hand_over`].
    pub(super) async fn take_over(&self) {
        self.restarts.old_processes.note_takeover();
        self.restarts.old_processes.stop_oldest();
        self.state.set_suspended(false);
        self.state.save().await;
        for member in self.members() {
            member.take_over().await;
        }
    }

    fn members(&self) -> impl Iterator<Item = &Member> {
        self.member().into_iter().chain(&self.group)
    }
}

impl RunningProcess for RunningProxy {
    fn addresses(&self) -> Addresses {
        let of_http = Addresses::new(
            &self.id,
            self.scheme,
            self.proxy.addrs(),
            self.admin.addresses(),
            self.members().next(),
        );
        Addresses { redis: self.redis.urls(), ..of_http }
    }

    fn readiness(&self) -> watch::Receiver<Readiness> {
        self.cluster.readiness()
    }

    async fn failure(&self) -> anyhow::Error {
        tokio::select! {
            error = self.cluster.failure() => error,
            error = worker_failure(self.proxy.failure()) => error,
        }
    }

    fn reopen_files(&self) {
        self.proxy.reopen_access_log();
        self.certificates.reload();
        self.passwords.reload();
    }

    fn replaceable(&self) -> Option<&RunningProxy> {
        (handover::role() != Role::Final).then_some(self)
    }

    fn announce_stop(&self) -> Duration {
        self.admin.drain();
        self.proxy.announce_stop();
        self.restarts.old_processes.stop_all();
        self.accept_grace
    }

    fn stop_time_max(&self) -> Duration {
        self.drain_time
    }

    async fn stop(self) {
        self.stop_after(std::future::ready(())).await;
    }

    /// Lets requests in flight finish before it leaves the cluster, because they may need the map.
    async fn stop_after(self, order: impl Future<Output = ()>) {
        let is_replaced = handover::role() == Role::Replaced;
        let time_max = if is_replaced { self.restart_drain_time } else { self.drain_time };
        let cut_off = async {
            order.await;
            tokio::time::sleep(self.drain_time).await;
        };
        let admin = async {
            if handover::has_other_owner() {
                self.admin.stop_accepting();
                tokio::join!(self.admin.finish_requests(), self.redis.retire());
            } else {
                self.admin.drain();
                self.redis.retire().await;
            }
        };
        let admin = tokio::time::timeout(self.drain_time.max(ADMIN_DRAIN_TIME_MIN), admin);
        let _ = tokio::join!(admin, self.proxy.shutdown_or(time_max, cut_off));
        self.tables.record_rows();
        self.state.save().await;
        self.tables.stop().await;
        self.cluster.leave().await;
        if let Some(group) = self.group {
            group.shutdown(Goodbye::Leave).await;
        }
        self.spans.stop().await;
    }
}
