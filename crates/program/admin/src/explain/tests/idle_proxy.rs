//! Compares `explain` with a real router in generated pools, on sockets in memory and on paused time.

use std::net::SocketAddr;

use http::Request;
use ringway_base::Rng;
use ringway_net::sim::{self, Listener, NetworkOptions};
use ringway_proxy::edge::ConnectionInfo;
use ringway_proxy::metrics::Metrics;
use ringway_proxy::{
    Body, ClaimHints, ClusterFeed, PoolOptions, PoolSource, RoutePolicy, Router, Routers, StickyCookie,
};
use ringway_topology::map::ClaimTable;
use ringway_topology::{ClusterSettings, PartitionCount, Phase, SnapshotCell, StoreId, Weight};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::watch;
use tokio::task::{LocalSet, spawn_local};

use super::*;

const BACKENDS: usize = 5;
const PARTITIONS: u32 = 8;
const ROUTE: &str = "/{key}";
const POOL: &str = "main";
const COOKIE: &str = "visit";
const SLOW_START: Duration = Duration::from_secs(60);

#[tokio::test(start_paused = true)]
async fn explain_names_the_backend_and_the_reason_of_an_idle_proxy() {
    sim::start(NetworkOptions { seed: 0, delay_max: Duration::ZERO, buffer_bytes: 1 << 16 }, |_, _| {});
    let tasks = LocalSet::new();
    for backend in 0..BACKENDS {
        tasks.spawn_local(serve(Listener::bind(address(backend), usize::MAX)));
    }
    let mut reasons = BTreeSet::new();
    for seed in 0..200 {
        reasons.extend(tasks.run_until(compare(seed)).await);
    }
    use PickReason::{Interim, LooksDead, NextOwner, Primary, StandIn};
    for reason in [Primary, NextOwner, StandIn, PickReason::StickyCookie, LooksDead, Interim] {
        assert!(reasons.contains(reason.words()), "no seed has reached {reason:?}");
    }
}

/// Changes one pool a few times, and compares after each change. Returns the reasons that have occurred.
async fn compare(seed: u64) -> Vec<String> {
    use PoolKind::{Backends, ClaimedNodes, DerivedNodes};
    let rng = &mut Rng::new(seed);
    let kind = [Backends, Backends, DerivedNodes, ClaimedNodes][rng.index(4)];
    let is_sticky = rng.below(3) == 0;
    let mut settings =
        ClusterSettings::new("test".parse().unwrap(), PartitionCount::new(PARTITIONS).unwrap());
    settings.replicas = 1 + rng.below(3) as u8;
    settings.ownership = if kind == ClaimedNodes { Ownership::Claimed } else { Ownership::Derived };
    let settings = Arc::new(settings);
    let snapshot = SnapshotCell::new(random_map(rng, &settings));
    let (changes, changed) = watch::channel(0);
    let feed = ClusterFeed {
        snapshot: snapshot.clone(),
        changed,
        ready: Arc::new(|| true),
        hints: ClaimHints::default(),
    };
    let source = PoolSource::new(feed.clone());
    let options = options(kind, is_sticky, &source);
    let metrics = Metrics::new("test", vec![ROUTE.to_owned()]).unwrap();
    let router = Routers::new(options.clone(), feed).unwrap().make(metrics.worker(0));

    let mut cookie = HeaderMap::new();
    let mut reasons = Vec::new();
    for number in 0..16 {
        if number % 4 == 2 {
            snapshot.publish(Arc::new(random_map(rng, &settings)));
            changes.send_replace(number);
            tokio::time::sleep(SLOW_START / (1 + rng.below(3) as u32)).await;
        }
        let map = &snapshot.load();
        let state = &RoutingState {
            health: HealthView::judge(map, options.outlier.dead_percent_max),
            kind,
            access: [Access::ReadPrimary, Access::Write][rng.index(2)],
            spared: BTreeSet::new(),
            ramp: Some(Arc::clone(source.ramp())),
        };
        let key = format!("key-{number}");
        let explanation = match StickySession::in_pool(&cookie, COOKIE, Some(POOL)) {
            Some(session) => Some(explain_session(map, state, &options.routes[0], &session)),
            // A new client gets a random key.
            None if is_sticky => None,
            None => Some(explain(map, state, None, key.as_bytes())),
        };
        let (backend, reason) = route(&router, state.access, &key, &mut cookie).await.unzip();
        let Some(Explanation { choice, why, .. }) = explanation else { continue };
        assert_eq!(choice, backend, "seed {seed}, {kind:?}: explained as `{why}`, routed as {reason:?}");
        assert!(reason.as_ref().is_none_or(|it| why.starts_with(it)), "seed {seed}: `{why}`, {reason:?}");
        reasons.extend(reason);
    }
    reasons
}

/// Sends a request, and keeps a new cookie. Returns the backend and the reason, if a backend has responded.
async fn route(
    router: &Router,
    access: Access,
    key: &str,
    cookie: &mut HeaderMap,
) -> Option<(String, String)> {
    let method = if access == Access::Write { Method::POST } else { Method::GET };
    let head = Request::builder().method(method).uri(format!("/{key}")).header("host", "test");
    let mut request = head.header("ringway-explain", "1").body(Body::empty()).unwrap();
    request.headers_mut().extend(cookie.clone());
    let client = SocketAddr::from(([127, 0, 0, 1], 1));
    let response =
        router.serve(request, ConnectionInfo { peer: client, local: client, tls: false, http2: false }).await;
    let field = |name| Some(response.headers().get(name)?.to_str().unwrap());
    if let Some(text) = field("set-cookie") {
        cookie.insert(header::COOKIE, text.split(';').next().unwrap().parse().unwrap());
    }
    let decision =
        field("ringway-explain").unwrap().split("; ").find_map(|it| it.strip_prefix("sent to "))?;
    assert!(response.status().is_success(), "{:?}", response.headers());
    let (backend, _) = decision.split_once(' ').unwrap();
    let (_, reason) = decision.split_once(": ").unwrap();
    Some((backend.to_owned(), reason.to_owned()))
}

fn options(kind: PoolKind, is_sticky: bool, source: &PoolSource) -> RoutingOptions {
    let mut options = RoutingOptions { slow_start: SLOW_START, ..RoutingOptions::default() };
    options.trusted.push("127.0.0.0/8".parse().unwrap());
    options.hold.time = Duration::ZERO;
    options.routes.push(RouteOptions::path(ROUTE, "key").unwrap());
    if is_sticky {
        options.routes[0].key = KeySource::Sticky(StickyCookie::new(COOKIE));
    }
    if kind == PoolKind::Backends {
        options.pools.insert(POOL.to_owned(), PoolOptions::new(source.clone(), &options));
        let policy = RoutePolicy { pool: Some(POOL.to_owned()), ..RoutePolicy::default() };
        options.routes[0].policy = policy;
    }
    options
}

/// A map with random health and owners. Half of the maps have stand-ins.
fn random_map(rng: &mut Rng, settings: &Arc<ClusterSettings>) -> Map {
    let healths = [Health::Alive, Health::Alive, Health::Alive, Health::Suspect, Health::Dead, Health::Left];
    let entry = |backend| NodeEntry {
        id: format!("b{backend}").parse().unwrap(),
        zone: "a".parse().unwrap(),
        weight: Weight::ONE,
        store: StoreId(0),
        data: address(backend),
        peer: None,
        phase: Phase::Active,
        health: healths[rng.index(healths.len())],
        multiplexes: false,
    };
    let entries = (0..BACKENDS).map(entry).collect();
    let map = Map::new(Arc::clone(settings), entries, Arc::new(random_owners(rng, settings.replicas.into())));
    if rng.below(2) == 0 {
        return map;
    }
    map.with_stand_ins(&random_owners(rng, 1), |index| map.node(index).unwrap().health.is_down())
}

fn random_owners(rng: &mut Rng, replicas: usize) -> ClaimTable {
    let row = |first: usize| (first..first + replicas).map(|at| NodeIndex((at % BACKENDS) as u16)).collect();
    let rows: Vec<Vec<_>> = (0..PARTITIONS).map(|_| row(rng.index(BACKENDS))).collect();
    ClaimTable::derived(replicas, rows.iter().map(Vec::as_slice))
}

fn address(backend: usize) -> SocketAddr {
    ([127, 0, 2, backend as u8], 60_000).into()
}

/// Each request arrives in one piece.
async fn serve(listener: Listener) {
    loop {
        let mut socket = listener.accept().await;
        spawn_local(async move {
            while let Ok(1..) = socket.read(&mut [0; 4_096]).await {
                socket.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
            }
        });
    }
}
