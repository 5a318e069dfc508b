//! The library in front of ordinary backends: docs/guide/library.md.

#![expect(clippy::unwrap_used, reason = "a panic names the line that failed")]

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ringway_base::Rng;
use ringway_config::Config;
use ringway_embed::discovery::{FileOptions, HealthOptions, HttpProbe, Probe, ResolverOptions};
use ringway_embed::http::Request;
use ringway_embed::{
    Algorithm, BackendPool, BackendPoolOptions, BackendSettings, ListedBackend, PlacementOptions, ProxyRing,
    RouteOptions, Source, UpstreamTls, UpstreamTlsOptions, Weight,
};
use tokio::runtime::Runtime;

use crate::support::plain::{self, Server};
use crate::support::{Client, TIMEOUT, encode, eventually};
use crate::upstream_tls::certificate;

const ROUTES: &str = "routes: [{ match: { path: '/users/{id}/**' }, key: { path: id } }]\n";
/// Number of generated pairs of a list and a placement. Each algorithm gets the same number.
const SEEDS: u64 = 24;
/// Number of keys that are compared for each seed.
const KEYS: usize = 100;

#[test]
fn library_and_proxy_choose_the_same_backend_for_generated_lists_and_placements() {
    let servers = ["a", "b", "c", "d", "e", "f", "g", "h"].map(Server::start);
    let runtime = Runtime::new().unwrap();
    let client = Client::new();
    for seed in 0..SEEDS {
        let mut rng = Rng::new(seed);
        let (list, list_yaml) = generated_list(&mut rng, &servers);
        let (placement, placement_yaml) = generated_placement(&mut rng, seed);
        let yaml = format!("cluster:\n{placement_yaml}backends:\n  list:\n{list_yaml}{ROUTES}");
        let dir = tempfile::tempdir().unwrap();
        let proxy = plain::with_file(dir.path(), &yaml);
        let mut options = options_for(list.clone());
        options.placement = placement;
        let pool = runtime.block_on(BackendPool::start(options)).unwrap();

        // Some settings, such as `replicas`, decide only while a backend is down.
        let Config::Proxy(config) = ringway_config::load(dir.path().join("proxy.yaml")).unwrap().config
        else {
            panic!("the file is a proxy's");
        };
        assert_eq!(*pool.backends().snapshot().load().settings(), config.cluster, "seed {seed}:\n{yaml}");

        let mut reached = BTreeSet::new();
        for _ in 0..KEYS {
            let key = format!("{}{:x}", ["", "user:", "Ä b/"][rng.index(3)], rng.bits());
            let path = format!("/users/{}/cart", encode(&key));
            let by_proxy = client.get(&format!("{}{path}", proxy.url)).text();
            assert_eq!(get(&runtime, &pool, &path), by_proxy, "seed {seed}, key {key}:\n{yaml}");
            let primary = pool.primary_of(key.as_bytes()).unwrap();
            let position = list.iter().position(|backend| backend.id == primary).unwrap();
            assert_eq!(servers[position].name, by_proxy, "the primary, seed {seed}, key {key}:\n{yaml}");
            reached.insert(by_proxy);
        }
        assert!(reached.len() > 1, "seed {seed} sends all keys to one backend:\n{yaml}");
    }
}

#[test]
fn keys_of_a_stopped_backend_go_to_the_same_backends_as_through_a_proxy() {
    let [a, b, c] = ["a", "b", "c"].map(Server::start);
    let dir = tempfile::tempdir().unwrap();
    let proxy = plain::in_front_of(dir.path(), &[&a, &b, &c], "  failover: true\n");
    let runtime = Runtime::new().unwrap();
    let pool = runtime.block_on(BackendPool::start(with_failover(listed(&[&a, &b, &c])))).unwrap();
    drop(a);
    eventually("the health check of `a` fails", || check_problem(&pool, "a"));
    let keys = (0..60).map(|key| key.to_string());
    let keys_of_a =
        Vec::from_iter(keys.filter(|key| pool.primary_of(key.as_bytes()).unwrap().as_str() == "a"));
    assert!(keys_of_a.len() > 5, "a stopped backend remains the owner of its keys");
    for key in keys_of_a {
        let path = format!("/users/{key}/cart");
        let by_proxy = served(|| Client::new().get(&format!("{}{path}", proxy.url)).text());
        assert_eq!(served(|| get(&runtime, &pool, &path)), by_proxy, "key {key}");
    }
}

#[test]
fn reload_changes_the_list_and_an_invalid_list_leaves_the_last_one_in_use() {
    let [a, b] = ["a", "b"].map(Server::start);
    let runtime = Runtime::new().unwrap();
    let pool = runtime.block_on(BackendPool::start(with_failover(listed(&[&a])))).unwrap();
    assert_eq!(get(&runtime, &pool, "/users/1/cart"), "a");

    let mut settings = BackendSettings::new(Source::List(listed(&[&b])));
    settings.hold_removed = Duration::ZERO;
    runtime.block_on(pool.reload(settings)).unwrap();
    eventually("`b` gets the key", || (get(&runtime, &pool, "/users/1/cart") == "b").then_some(()));

    let twice = BackendSettings::new(Source::List(listed(&[&a, &a])));
    let error = runtime.block_on(pool.reload(twice)).unwrap_err().to_string();
    assert!(error.contains("two backends have the name a"), "{error}");
    assert_eq!(get(&runtime, &pool, "/users/1/cart"), "b");
}

#[test]
fn backend_that_is_listed_by_name_gets_the_host_of_the_uri_and_no_ringway_header() {
    let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
    let echo = Server::answering("echo", any_port, Arc::new(|head: &str| plain::ok(head, "")));
    let address = format!("localhost:{}", echo.address.port()).parse().unwrap();
    let mut options = options_for(vec![ListedBackend::new("echo".parse().unwrap(), address)]);
    options.routing.headers.plain_backends = false;
    let runtime = Runtime::new().unwrap();
    let pool = runtime.block_on(BackendPool::start(options)).unwrap();
    let head = get(&runtime, &pool, "http://shop.example/users/1/cart").to_lowercase();
    assert!(head.starts_with("get /users/1/cart http/1.1\r\n"), "{head}");
    assert!(head.contains("\r\nhost: shop.example\r\n"), "{head}");
    assert!(!head.contains("\r\nringway-"), "{head}");
}

#[test]
fn requests_and_health_checks_of_the_library_use_upstream_tls() {
    let app = Server::start("app");
    let dir = tempfile::tempdir().unwrap();
    certificate(dir.path(), "web");
    let shown = dir.path().display();
    let tls = format!("tls: [{{ certificate: {shown}/web.pem, key: {shown}/web.key }}]\n");
    let backend =
        plain::with_file(dir.path(), &format!("backends:\n  list:\n{}{tls}{ROUTES}", plain::list(&[&app])));
    let address = backend.url.strip_prefix("https://").unwrap().parse().unwrap();

    let mut options = options_for(vec![ListedBackend::new("web-1".parse().unwrap(), address)]);
    let tls = UpstreamTlsOptions {
        ca: Some(dir.path().join("web.pem")),
        identity: None,
        name: Some("{id}.nodes.example".to_owned()),
    };
    options.routing.upstream.tls = Some(UpstreamTls::load(tls).unwrap());
    options.routing.upstream.connect_timeout = TIMEOUT;
    let probe = Probe::Http(HttpProbe::get("/users/1/cart"));
    options.backends.health = Some(HealthOptions { probe, timeout: TIMEOUT, ..HealthOptions::default() });
    let runtime = Runtime::new().unwrap();
    let pool = runtime.block_on(BackendPool::start(options)).unwrap();
    eventually("a health check has a result", || {
        let view = pool.backends().views().borrow().clone();
        let status = &view.backends.as_ref()?.backends[0];
        assert_eq!(status.check_problem, None);
        status.last_check
    });
    assert_eq!(get(&runtime, &pool, "/users/1/cart"), "app");
}

#[test]
fn start_of_a_pool_that_fails_names_the_reason() {
    let server = Server::start("a");
    let dir = tempfile::tempdir().unwrap();
    let runtime = Runtime::new().unwrap();
    let assert_fails = |change: &dyn Fn(&mut BackendPoolOptions), words: &str| {
        let mut options = options_for(listed(&[&server]));
        change(&mut options);
        let error = runtime.block_on(BackendPool::start(options)).unwrap_err().to_string();
        assert!(error.contains(words), "`{words}` in: {error}");
    };
    assert_fails(&|options| options.routing.routes.clear(), "no route is given");
    assert_fails(&|options| options.backends.source = Source::List(Vec::new()), "no backend");
    assert_fails(
        &|options| options.backends.source = Source::List(listed(&[&server, &server])),
        "the name a",
    );
    let same_address = vec![backend("a", &server), backend("b", &server)];
    assert_fails(&|options| options.backends.source = Source::List(same_address.clone()), "have the address");
    let other = Server::start("b");
    let same_number = |options: &mut BackendPoolOptions| {
        options.placement.algorithm = Algorithm::Ring(ProxyRing::HaProxy);
        options.backends.source = Source::List(vec![backend("a-1", &server), backend("b-1", &other)]);
    };
    assert_fails(&same_number, "a `ring_name` of its own");
    assert_fails(&|options| options.placement.replicas = 0, "`replicas` is 0; choose a number from 1 to 7");
    assert_fails(&|options| options.placement.replicas = 8, "`replicas` is 8");
    assert_fails(&|options| options.placement.epsilon_ppm = 0, "`epsilon_ppm` is 0");
    assert_fails(&|options| options.placement.partitions = Some(1_000), "a power of two");
    assert_fails(&|options| options.placement.algorithm = Algorithm::Tokens(0), "`tokens` is 0");
    let seed_with_ring = |options: &mut BackendPoolOptions| {
        options.placement.algorithm = Algorithm::Ring(ProxyRing::Nginx);
        options.placement.hash_seed = 1;
    };
    assert_fails(&seed_with_ring, "`hash_seed` has no effect with the ring of nginx");
    let missing_file = |options: &mut BackendPoolOptions| {
        options.backends.source = Source::File(FileOptions {
            path: dir.path().join("missing"),
            parse: Arc::new(|_| Ok(Vec::new())),
            resolver: ResolverOptions::default(),
        });
        options.timeout = Duration::from_millis(200);
    };
    assert_fails(&missing_file, "`routing.failover` is not set");
    let missing_file_of_store = |options: &mut BackendPoolOptions| {
        missing_file(options);
        options.routing.failover = Some(false);
    };
    assert_fails(&missing_file_of_store, "backends.file");
}

pub(crate) fn options_for(list: Vec<ListedBackend>) -> BackendPoolOptions {
    let route = RouteOptions::path("/users/{id}/**", "id").unwrap();
    let mut options = BackendPoolOptions::new(Source::List(list), [route]);
    options.timeout = TIMEOUT;
    options
}

fn with_failover(list: Vec<ListedBackend>) -> BackendPoolOptions {
    let mut options = options_for(list);
    options.routing.failover = Some(true);
    options
}

pub(crate) fn listed(servers: &[&Server]) -> Vec<ListedBackend> {
    servers.iter().map(|server| backend(server.name, server)).collect()
}

fn backend(id: &str, server: &Server) -> ListedBackend {
    ListedBackend::new(id.parse().unwrap(), server.address.to_string().parse().unwrap())
}

/// The body of the response.
fn get(runtime: &Runtime, pool: &BackendPool, target: &str) -> String {
    let response = runtime.block_on(pool.send(Request::get(target).body("").unwrap())).unwrap();
    String::from_utf8(response.body().to_vec()).unwrap()
}

/// Repeats a request until `b` or `c` serves it, because retries can run out before `a` counts as dead.
fn served(request: impl Fn() -> String) -> String {
    eventually("another backend serves the key", || Some(request()).filter(|it| it == "b" || it == "c")).0
}

fn check_problem(pool: &BackendPool, id: &str) -> Option<String> {
    let view = pool.backends().views().borrow().clone();
    let status = view.backends.as_ref()?.backends.iter().find(|status| status.id.as_str() == id)?;
    status.check_problem.clone()
}

/// Three or more of the first servers, for the library and as lines of `backends.list`.
fn generated_list(rng: &mut Rng, servers: &[Server]) -> (Vec<ListedBackend>, String) {
    let count = 3 + rng.index(servers.len() - 2);
    let mut list = Vec::new();
    let mut yaml = String::new();
    for (position, server) in servers[..count].iter().enumerate() {
        let id = format!("web-{}{position}", 1 + rng.below(99));
        let mut backend = backend(&id, server);
        write!(yaml, "    {id}: {{ address: '{}'", server.address).unwrap();
        if rng.below(2) == 0 {
            let weight = 1 + rng.bits_u32() % 4;
            backend.weight = Weight::new(weight).unwrap();
            write!(yaml, ", weight: {weight}").unwrap();
        }
        if rng.below(2) == 0 {
            let zone = format!("z{}", rng.below(3));
            backend.zone = Some(zone.parse().unwrap());
            write!(yaml, ", zone: {zone}").unwrap();
        }
        if position >= 2 && rng.below(5) == 0 {
            backend.drain = true;
            yaml.push_str(", drain: true");
        }
        yaml.push_str(" }\n");
        list.push(backend);
    }
    (list, yaml)
}

/// A placement for the library and as lines of `cluster:`. A setting that is left out has each side's own default.
fn generated_placement(rng: &mut Rng, seed: u64) -> (PlacementOptions, String) {
    let mut placement = PlacementOptions::default();
    let mut yaml = "  name: backends\n".to_owned();
    match seed as usize % (2 + ProxyRing::ALL.len()) {
        0 => {}
        1 => {
            let tokens = 16 << rng.below(5);
            placement.algorithm = Algorithm::Tokens(tokens);
            writeln!(yaml, "  placement: tokens\n  tokens: {tokens}").unwrap();
        }
        number => {
            let ring = ProxyRing::ALL[number - 2];
            placement.algorithm = Algorithm::Ring(ring);
            writeln!(yaml, "  placement: {}", ring.name()).unwrap();
        }
    }
    if rng.below(2) == 0 {
        let partitions = 256 << rng.below(8);
        placement.partitions = Some(partitions);
        writeln!(yaml, "  partitions: {partitions}").unwrap();
    }
    if rng.below(2) == 0 {
        placement.replicas = 1 + rng.below(7) as u8;
        writeln!(yaml, "  replicas: {}", placement.replicas).unwrap();
    }
    if placement.algorithm.ring().is_none() && rng.below(2) == 0 {
        placement.hash_seed = rng.bits();
        writeln!(yaml, "  hash_seed: {}", placement.hash_seed).unwrap();
    }
    if rng.below(2) == 0 {
        placement.epsilon_ppm = 1_000 << rng.below(10);
        writeln!(yaml, "  epsilon_ppm: {}", placement.epsilon_ppm).unwrap();
    }
    (placement, yaml)
}
