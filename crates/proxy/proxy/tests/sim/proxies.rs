//! The real proxies. The simulator drives them from outside: by options, maps, tables and sockets.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use http::StatusCode;
use ringway_net::edge::ClientStream;
use ringway_net::sim::{self, Flow, Listener};
use ringway_proxy::edge::{ConnectionInfo, EdgeOptions, serve_worker_in_memory};
use ringway_proxy::metrics::Metrics;
use ringway_proxy::options::UpstreamProtocol;
use ringway_proxy::{
    BusyOptions, ClaimHints, ClusterFeed, HeldRow, KeySource, PoolByKey, PoolOptions, PoolSource,
    RouteOptions, RoutePolicy, Routers, RoutingOptions, SpreadOptions, StickyCookie, TableOptions,
    TableSource, Unlisted,
};
use ringway_table::{Lookup, Rows, Table, Version};
use ringway_topology::map::ClaimTable;
use ringway_topology::{
    ClusterSettings, Epoch, Health, Map, NodeEntry, NodeIndex, Ownership, PartitionCount, Phase,
    SnapshotCell, StoreId, Weight,
};
use tokio::sync::watch;
use tokio::task::{JoinHandle, LocalSet, spawn_local};

use crate::faults::Listing;
use crate::layer::Layer;
use crate::nodes::Claim;
use crate::plan::{
    BackendId, CONNECT_TIMEOUT, EJECTION_MAX, HOLD_TIME, Host, KEYS, Key, Protocol, REPLAY_BYTES, Routing,
    STORE_HOLD_TIME, Setup, WorkerId, backend_name,
};

const ROUTE: &str = "/values/{key}";
const MAIN: &str = "main";
const SPARE: &str = "spare";
const TABLE: &str = "tenants";

/// For each key, a name that hashes to the partition of the same number.
pub(crate) static KEY_NAMES: LazyLock<[String; KEYS]> = LazyLock::new(|| {
    let map = Map::empty(settings(1));
    let names = || (0..).map(|number| format!("k{number}"));
    std::array::from_fn(|key| {
        names().find(|name| map.locate(name.as_bytes()).partition.0 as Key == key).unwrap()
    })
});

/// All proxies. They get each change at the same moment, except a claim.
pub(crate) struct Proxies {
    setup: Setup,
    all: Vec<Proxy>,
    main: Feed,
    spare: Feed,
    list: RefCell<Vec<Listing>>,
    rows: RefCell<[&'static str; KEYS]>,
    /// The metrics of each proxy from [`Self::start_process`]. They outlast their process.
    process_metrics: RefCell<Vec<Metrics>>,
}

pub(crate) struct Proxy {
    routers: Routers,
    metrics: Metrics,
    table: TableSource,
    /// The maps of the storage cluster.
    store: Feed,
    claims: RefCell<[Claim; KEYS]>,
}

/// The source of a pool's maps.
pub(crate) struct Feed {
    snapshot: SnapshotCell,
    changes: watch::Sender<u64>,
    is_complete: Arc<AtomicBool>,
}

impl Proxies {
    pub(crate) fn new(setup: Setup) -> Self {
        let list = vec![Listing::Active; setup.backends];
        let main = Feed::new(main_map(&setup, &list));
        let spare = Feed::new(map(&setup, &[(setup.spare(), Listing::Active)], |_| vec![setup.spare()]));
        // The module `processes` starts the proxies that have a control plane.
        let count = if setup.routing == Routing::Owner { 0 } else { setup.proxies };
        let all = (0..count).map(|_| Proxy::new(&setup, &main, &spare, Some(true))).collect();
        let proxies = Self {
            setup,
            all,
            main,
            spare,
            list: list.into(),
            rows: [MAIN; KEYS].into(),
            process_metrics: RefCell::default(),
        };
        proxies.publish_table();
        proxies
    }

    pub(crate) fn spawn_workers(&self) {
        for worker in 0..self.setup.workers() {
            self.all[self.setup.proxy_of(worker)].spawn_worker(&self.setup, worker);
        }
    }

    /// A proxy that gets its maps from `feed`, and none of the changes of [`Proxies`].
    pub(crate) fn start_process(&self, feed: &Feed, failover: Option<bool>) -> Proxy {
        let proxy = Proxy::new(&self.setup, feed, &self.spare, failover);
        self.process_metrics.borrow_mut().push(proxy.metrics.clone());
        proxy
    }

    pub(crate) fn list(&self, backend: BackendId, listing: Listing) {
        self.list.borrow_mut()[backend] = listing;
        self.main.publish(main_map(&self.setup, &self.list.borrow()));
        self.all.iter().for_each(|proxy| self.publish_claims(proxy));
    }

    pub(crate) fn learn(&self, proxy: usize, key: Key, claim: &Claim) {
        self.all[proxy].claims.borrow_mut()[key].learn(claim);
        self.publish_claims(&self.all[proxy]);
    }

    /// Puts the key's row on hold. Returns whether it has named the spare pool, and each proxy's open requests.
    pub(crate) fn hold(&self, key: Key) -> (bool, Vec<HeldRow>) {
        let pool = std::mem::replace(&mut self.rows.borrow_mut()[key], "hold");
        self.publish_table();
        let hold = |proxy: &Proxy| proxy.table.hold_requests(|name| name == KEY_NAMES[key].as_bytes());
        (pool == SPARE, self.all.iter().map(hold).collect())
    }

    pub(crate) fn release(&self, key: Key, is_at_spare: bool) {
        self.rows.borrow_mut()[key] = if is_at_spare { SPARE } else { MAIN };
        self.publish_table();
    }

    pub(crate) fn reload(&self, renews_connections: bool) {
        for proxy in &self.all {
            proxy.reload(renews_connections);
        }
    }

    /// Each counter and gauge, summed over its labels and over all proxies.
    pub(crate) fn metrics(&self) -> BTreeMap<String, f64> {
        let mut sums = BTreeMap::new();
        let process_metrics = self.process_metrics.borrow();
        let all_metrics = self.all.iter().map(|proxy| &proxy.metrics).chain(process_metrics.iter());
        for family in all_metrics.flat_map(|metrics| metrics.registry().gather()) {
            let values = family
                .get_metric()
                .iter()
                .map(|it| it.get_counter().get_value() + it.get_gauge().get_value());
            *sums.entry(family.name().to_owned()).or_default() += values.sum::<f64>();
        }
        sums
    }

    fn publish_claims(&self, proxy: &Proxy) {
        proxy.store.publish(store_map(&self.setup, &self.list.borrow(), &proxy.claims.borrow()));
    }

    fn publish_table(&self) {
        for Proxy { table, .. } in &self.all {
            let mut rows = Rows::with_capacity(0);
            for (name, target) in KEY_NAMES.iter().zip(*self.rows.borrow()) {
                rows.add(name.as_bytes(), target).unwrap();
            }
            let version = Version(table.table().version().0 + 1, 0);
            drop(table.publish(Table::of_rows(Lookup::Key, version, rows).unwrap()));
        }
    }
}

impl Proxy {
    fn new(setup: &Setup, main: &Feed, spare: &Feed, failover: Option<bool>) -> Self {
        let table = TableSource::movable(Lookup::Key);
        let options = routing_options(setup, [(MAIN, main), (SPARE, spare)], &table, failover);
        let claims = Claim::first_of_all(setup);
        let store = Feed::new(store_map(setup, &vec![Listing::Active; setup.backends], &claims));
        let routers = Routers::new(options, store.subscribe()).unwrap();
        let routers = routers.with_layer(setup.layer.map(Layer::factory));
        let metrics = Metrics::new("sim", Vec::new()).unwrap();
        metrics.show_pools_and_routes([ROUTE], [(MAIN, Some(ROUTE)), (SPARE, Some(ROUTE))]);
        Self { routers, metrics, table, store, claims: claims.into() }
    }

    pub(crate) fn spawn_worker(&self, setup: &Setup, worker: WorkerId) -> JoinHandle<()> {
        // A set of its own keeps the tasks that the worker spawns on the worker's host.
        let tasks = LocalSet::new();
        tasks.spawn_local(self.serve(setup, worker));
        spawn_local(sim::on_host(Host::Worker(worker).ip(), tasks))
    }

    pub(crate) fn reload(&self, renews_connections: bool) {
        let mut options = RoutingOptions::clone(&self.routers.options());
        // Any change of `upstream` gives the workers new connection pools.
        options.upstream.idle_per_node_max += usize::from(renews_connections);
        self.routers.reload(options).unwrap();
    }

    fn serve(&self, setup: &Setup, worker: WorkerId) -> impl Future<Output = ()> + use<> {
        let routers = self.routers.clone();
        let metrics = self.metrics.worker(worker % setup.workers_per_proxy);
        let options = EdgeOptions {
            abort_on_close: setup.aborts_on_close,
            idle_timeout: Duration::from_millis(setup.client_idle_timeout),
            ..EdgeOptions::default()
        };
        let listen = |protocol| Listener::bind(Host::Worker(worker).address(protocol), usize::MAX);
        let listeners = [Protocol::Http1, Protocol::Http2].map(listen);
        let accept = async move || {
            let (socket, http2) = tokio::select! {
                biased;
                socket = listeners[0].accept() => (socket, false),
                socket = listeners[1].accept() => (socket, true),
            };
            let Flow { local, peer } = socket.flow();
            (ClientStream::Sim(socket), ConnectionInfo { peer, local, tls: false, http2 })
        };
        async move { serve_worker_in_memory(accept, options, metrics.clone().into(), routers.make(metrics)).await }
    }
}

impl Feed {
    fn new(map: Map) -> Self {
        Self { is_complete: Arc::new(true.into()), ..Self::incomplete(map) }
    }

    /// The pool is not ready until the first [`Self::publish`].
    pub(crate) fn incomplete(map: Map) -> Self {
        Self { snapshot: SnapshotCell::new(map), changes: watch::Sender::new(0), is_complete: Arc::default() }
    }

    pub(crate) fn publish(&self, map: Map) {
        self.snapshot.publish(Arc::new(map));
        self.is_complete.store(true, Ordering::Relaxed);
        self.changes.send_modify(|count| *count += 1);
    }

    fn subscribe(&self) -> ClusterFeed {
        let is_complete = Arc::clone(&self.is_complete);
        ClusterFeed {
            snapshot: self.snapshot.clone(),
            changed: self.changes.subscribe(),
            ready: Arc::new(move || is_complete.load(Ordering::Relaxed)),
            hints: ClaimHints::default(),
        }
    }
}

fn routing_options(
    setup: &Setup,
    pools: [(&str, &Feed); 2],
    table: &TableSource,
    failover: Option<bool>,
) -> RoutingOptions {
    let mut options = RoutingOptions::default();
    options.headers.plain_backends = true;
    options.failover = failover;
    options.hold.time = Duration::from_millis(HOLD_TIME);
    options.hold.limits.requests = setup.held_requests_max;
    options.outlier.ejection_max = Duration::from_millis(EJECTION_MAX);
    options.slow_start = Duration::from_millis(setup.slow_start);
    options.queue = setup.queue;
    let upstream = &mut options.upstream;
    upstream.connect_timeout = Duration::from_millis(CONNECT_TIMEOUT);
    upstream.total_timeout = Duration::from_millis(setup.total_timeout);
    upstream.head_timeout = Duration::from_millis(setup.head_timeout);
    upstream.connections_per_node_max = setup.connections_max;
    upstream.retries = setup.retries as u32;
    upstream.replay_bytes = REPLAY_BYTES;
    if setup.backend_protocol == Protocol::Http2 {
        upstream.protocol = UpstreamProtocol::Http2;
    }

    let mut route = RouteOptions::path(ROUTE, "key").unwrap();
    let mut policy = RoutePolicy {
        pool: Some(MAIN.to_owned()),
        backup_pool: setup.has_backup.then(|| SPARE.to_owned()),
        retry_statuses: Vec::from_iter(setup.retries_on_503.then_some(StatusCode::SERVICE_UNAVAILABLE)),
        keeps_streams: setup.keeps_streams,
        idle_timeout: setup.route_idle_timeout.map(Duration::from_millis),
        spread: setup.spreads.then(SpreadOptions::default),
        front_door: setup
            .body_max
            .map(|max| ringway_proxy::FrontDoor { body_bytes_max: Some(max as u64), ..Default::default() }),
        ..RoutePolicy::default()
    };
    match setup.routing {
        Routing::Key | Routing::Owner => {}
        Routing::Table => {
            (policy.pool, policy.pool_by_key) = (None, Some(PoolByKey::Table(TABLE.to_owned())));
            options
                .tables
                .insert(TABLE.to_owned(), TableOptions { source: table.clone(), unlisted: Unlisted::Refuse });
        }
        Routing::Busy => {
            policy.busy = Some(BusyOptions { above_percent: 125, remember: Duration::from_secs(2) })
        }
        Routing::Sticky => route.key = KeySource::Sticky(StickyCookie::new("visit")),
        Routing::Keyless => route.key = KeySource::Unkeyed,
        Routing::Store => {
            policy.pool = None;
            options.headers.plain_backends = false;
            options.hold.time = Duration::from_millis(STORE_HOLD_TIME);
        }
    }
    if setup.has_keys_in_bodies {
        route.key = KeySource::First(vec![KeySource::Json("/key".parse().unwrap()), route.key]);
    }
    options.routes.push(RouteOptions { policy, ..route });
    for (name, feed) in pools {
        let pool = PoolOptions::new(PoolSource::new(feed.subscribe()), &options);
        options.pools.insert(name.to_owned(), pool);
    }
    options
}

fn main_map(setup: &Setup, list: &[Listing]) -> Map {
    let listed = list.iter().copied().enumerate().filter(|(_, listing)| *listing != Listing::Removed);
    map(setup, &Vec::from_iter(listed), |key| setup.owners(key, list))
}

/// The map of the routes without a pool. It is empty unless the backends are storage nodes.
fn store_map(setup: &Setup, list: &[Listing], claims: &[Claim; KEYS]) -> Map {
    if setup.routing != Routing::Store {
        return Map::empty(settings(1));
    }
    let listed = main_map(setup, list);
    let settings = ClusterSettings { ownership: Ownership::Claimed, ..listed.settings().clone() };
    let mut table = ClaimTable::unowned(&settings);
    for (partition, claim) in listed.partitions().zip(claims) {
        let owners = Vec::from_iter(claim.owners.iter().map(|owner| NodeIndex(*owner as u16)));
        table.set(partition, Epoch(claim.epoch), &owners);
    }
    Map::new(Arc::new(settings), listed.nodes().to_vec(), Arc::new(table))
}

fn map(setup: &Setup, listed: &[(BackendId, Listing)], owners: impl Fn(Key) -> Vec<BackendId>) -> Map {
    let entry = |&(backend, listing): &(BackendId, Listing)| NodeEntry {
        id: backend_name(backend).parse().unwrap(),
        zone: "default".parse().unwrap(),
        weight: Weight::ONE,
        store: StoreId(0),
        data: Host::Backend(backend).address(setup.backend_protocol),
        peer: None,
        phase: if listing.has_keys() { Phase::Active } else { Phase::Leaving },
        health: match listing {
            Listing::Dead => Health::Dead,
            Listing::Stopped => Health::Left,
            _ => Health::Alive,
        },
        multiplexes: setup.multiplexes,
    };
    let index = |owner| NodeIndex(listed.iter().position(|(backend, _)| *backend == owner).unwrap() as u16);
    let rows: Vec<Vec<_>> = (0..KEYS).map(|key| owners(key).into_iter().map(index).collect()).collect();
    let claims = ClaimTable::derived(setup.replicas, rows.iter().map(Vec::as_slice));
    Map::new(settings(setup.replicas), listed.iter().map(entry).collect(), Arc::new(claims))
}

fn settings(replicas: usize) -> Arc<ClusterSettings> {
    let settings = ClusterSettings::new("sim".parse().unwrap(), PartitionCount::new(KEYS as u32).unwrap());
    Arc::new(ClusterSettings { replicas: replicas as u8, ..settings })
}
