//! Tests which settings a reload applies, and that an invalid file changes nothing.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;

use ringway_admin::events::EventLog;
use ringway_backends::{Backends, BackendsOptions, CheckConnector, ListedBackend, Source};
use ringway_control::Readiness;
use ringway_proxy::edge::CertificateFiles;
use ringway_proxy::tls::LoadedFiles;
use ringway_proxy::{ClaimHints, ClusterFeed, Proxy};

use super::super::pools::PoolContext;
use super::*;
use crate::process::proxy::table_context;

#[test]
fn routes_and_backends_are_reloadable_and_listen_addresses_need_a_restart() {
    for live in ["routes", "upstream.total_timeout", "headers.forwarded", "tls", "trusted", "backends.list.a"]
    {
        assert!(is_reloadable(live), "{live}");
    }
    for fixed in
        ["listen.data", "cluster.name", "headers.pseudonym", "edge.workers", "access_log.to", "new.setting"]
    {
        assert!(!is_reloadable(fixed), "{fixed}");
    }
}

#[test]
fn reload_lists_new_changed_and_removed_routes() {
    let routes = |paths: &[&str]| RoutingOptions {
        routes: paths.iter().map(|path| RouteOptions::path(path, "id").unwrap()).collect(),
        ..RoutingOptions::default()
    };
    let before = routes(&["/a/{id}", "/b/{id}", "/c/{id}"]);
    let mut after = routes(&["/d/{id}", "/b/{id}", "/a/{id}"]);
    after.routes[1].reads = ringway_proxy::ReadConsistency::Any;
    assert_eq!(
        routes_changed(&before, &after),
        ["routes: `/d/{id}` is new", "routes: `/b/{id}` has changed", "routes: `/c/{id}` is gone"]
    );
    assert_eq!(
        routes_changed(&before, &routes(&["/b/{id}", "/a/{id}", "/c/{id}"])),
        ["routes"],
        "their order"
    );
}

/// A configuration file with the given sections. All other sections have their default.
fn file(sections: &[(&str, &str)]) -> String {
    let base = [
        ("listen", "{ data: '127.0.0.1:0', admin: '127.0.0.1:0' }"),
        ("routes", "[{ name: users, match: { path: '/users/{id}' }, key: { path: id } }]"),
        ("tls", "[{ certificate: DIR/a.pem, key: DIR/a.key }]"),
        ("backends", "{ list: { web-1: ONE, web-2: TWO }, failover: true, hold_removed: 0s }"),
    ];
    let is_given = |name: &str| sections.iter().any(|(given, _)| *given == name);
    let lines = base.iter().filter(|(name, _)| !is_given(name)).chain(sections);
    lines.map(|(name, value)| format!("{name}: {value}\n")).collect()
}

/// Valid changes: a section and its new value.
const GOOD: [(&str, &str); 24] = [
    ("routes", "[{ name: users, match: { path: '/users/{id}' }, key: { header: x-user } }]"),
    (
        "routes",
        "[{ name: carts, match: { path: '/carts/{id}' }, key: { path: id } }, { key: { host: true } }]",
    ),
    (
        "routes",
        "[{ match: { host: shop.example }, key: { query: user }, reads: any, timeouts: { total: 9s } }]",
    ),
    ("routes", "[{ key: [{ cookie: session }, { client: true }] }]"),
    ("upstream", "{ total_timeout: 40s, head_timeout: 30s, retries: 0 }"),
    ("upstream", "{ upgrades: [], idle_per_node_max: 1 }"),
    ("retry_budget", "{ percent: 0, per_second: 1 }"),
    ("hold", "{ time: 0s }"),
    ("hold", "{ requests: 5, bytes: 1MiB }"),
    ("outlier", "{ failures: 9, dead_percent_max: 10 }"),
    ("headers", "{ via: false, forwarded: true }"),
    ("headers", "{ x_forwarded: true, server_timing: true }"),
    ("trusted", "['10.0.0.0/8']"),
    ("tls", "[{ certificate: DIR/b.pem, key: DIR/b.key }]"),
    ("tls", "[{ certificate: DIR/b.pem, key: DIR/b.key }, { certificate: DIR/a.pem, key: DIR/a.key }]"),
    ("backends", "{ list: { web-1: ONE, web-2: TWO, web-3: THREE }, failover: true, hold_removed: 0s }"),
    ("backends", "{ list: { web-1: THREE, web-2: TWO }, failover: true, hold_removed: 0s }"),
    (
        "backends",
        "{ list: { web-1: ONE, web-2: { address: TWO, weight: 2, zone: b } }, failover: true, hold_removed: 0s }",
    ),
    (
        "backends",
        "{ list: { web-1: { address: ONE, drain: true }, web-2: TWO }, failover: true, hold_removed: 0s }",
    ),
    ("backends", "{ list: { web-1: ONE, web-2: TWO }, failover: true, hold_removed: 1m }"),
    (
        "backends",
        "{ list: { web-1: ONE, web-2: TWO }, failover: true, hold_removed: 0s, health: { check: none } }",
    ),
    (
        "backends",
        "{ list: { web-1: ONE, web-2: TWO }, failover: true, hold_removed: 0s, health: { interval: 1m, fall: 9 } }",
    ),
    ("backends", "{ file: DIR/servers.yaml, failover: true, hold_removed: 0s }"),
    ("backends", "{ consul: { service: web, endpoint: 'http://CLOSED' }, failover: true, hold_removed: 0s }"),
];

/// Invalid changes: a section, its new value, and a part of the expected message.
const BAD: [(&str, &str, &str); 24] = [
    ("routes", "[]", "routes"),
    ("routes", "[{ key: { path: id } }]", "routes[0]"),
    ("routes", "[{ match: { path: 'users/{id}' }, key: { path: id } }]", "does not start with `/`"),
    ("routes", "[{ match: { path: '/{id}' }, keys: { path: id } }]", "did you mean `key`?"),
    ("routes", "[{ key: { host: true }", "error"),
    ("upstream", "{ retries: 11 }", "out of range"),
    ("upstream", "{ total_timeout: 5 }", "no unit"),
    ("retry_budget", "{ procent: 5 }", "did you mean `percent`?"),
    ("hold", "[]", "hold"),
    ("outlier", "{ failures: 0 }", "out of range"),
    ("headers", "{ via: yes }", "headers.via"),
    ("trusted", "['10.0.0.0/40']", "trusted"),
    ("tls", "[{ certificate: DIR/none.pem, key: DIR/a.key }]", "none.pem"),
    ("tls", "[{ certificate: DIR/a.pem, key: DIR/b.key }]", "not the private key"),
    ("backends", "{ failover: true, hold_removed: 1m }", "names 0 lists"),
    ("backends", "{ list: { web-1: ONE }, file: DIR/servers.yaml }", "names 2 lists"),
    ("backends", "{ list: { web-1: ONE, web-2: ONE } }", "is the address of `web-1`, too"),
    ("backends", "{ list: { web-1: { address: ONE, drain: true } } }", "every backend has `drain: true`"),
    ("backends", "{ list: { web-1: 'http://ONE' } }", "is not an address"),
    (
        "backends",
        "{ list: { web-1: ONE }, health: { interval: 1s, fast_interval: 2s } }",
        "longer than `interval`",
    ),
    ("backends", "{ dns: { host: web.invalid } }", "names no records"),
    ("gossip", "{ seeds: [ONE] }", "cannot be used together with `backends`"),
    ("node", "{ id: n1, data_dir: DIR }", "backends"),
    ("nonsense", "1", "there is no setting `nonsense`"),
];

/// The settings in use by a proxy, and the nodes in its map.
#[derive(Debug, PartialEq)]
struct ProxyState {
    routing: String,
    certificates: Vec<CertificateFiles>,
    backends: BackendSettings,
    nodes: Vec<(String, SocketAddr)>,
}

/// A proxy in this process, and its configuration file.
struct ReloadFixture {
    dir: tempfile::TempDir,
    /// Placeholders in the files, and the address that replaces each.
    addresses: Vec<(&'static str, String)>,
    cluster: Backends,
    proxy: Proxy,
    reloader: Reloader,
}

impl ReloadFixture {
    async fn start(addresses: Vec<(&'static str, String)>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        for name in ["a", "b"] {
            let generated = rcgen::generate_simple_self_signed(vec![format!("{name}.example")]).unwrap();
            std::fs::write(dir.path().join(format!("{name}.pem")), generated.cert.pem()).unwrap();
            std::fs::write(dir.path().join(format!("{name}.key")), generated.signing_key.serialize_pem())
                .unwrap();
        }
        let path = dir.path().join("proxy.yaml");
        write(&dir, &addresses, "servers.yaml", "web-1: ONE\nweb-2: TWO\n");
        write(&dir, &addresses, "proxy.yaml", &file(&[]));
        let (config, settings) = load(&path);
        let ProxyConfig { cluster, proxy, backends, .. } = config;
        let placement = cluster.algorithm;
        let options = BackendsOptions {
            settings: cluster,
            id: "proxy-1".parse().unwrap(),
            admin: None,
            version: "1".to_owned(),
            backends: backends.unwrap(),
            connector: CheckConnector::plain(),
            seed: 7,
        };
        let cluster = Backends::start("backends".to_owned(), options, Default::default());
        cluster.readiness().wait_for(Readiness::is_ready).await.unwrap();
        let metrics = Metrics::new("1", Vec::new()).unwrap();
        let feed = ClusterFeed {
            snapshot: cluster.snapshot(),
            changed: cluster.map_changed(),
            ready: Arc::new(|| true),
            hints: ClaimHints::default(),
        };
        let proxy = Proxy::start(proxy, feed, &metrics, Default::default()).unwrap();
        let pools = Arc::new(Pools::new(PoolContext {
            zone: None,
            group: None,
            redis: crate::process::redis::RedisPools::default(),
            id: "proxy".parse().unwrap(),
            admin: ([127, 0, 0, 1], 1).into(),
            state: Default::default(),
            events: EventLog::default(),
            data_plane: Arc::default(),
        }));
        let parts = ReloadableParts {
            spans: SpanExporter::new(String::new(), &metrics).unwrap(),
            group: None,
            proxy: proxy.reloader(),
            backends: Some(cluster.reloader()),
            tables: Arc::new(Tables::new(table_context(&pools, EventLog::default()), Default::default())),
            pools,
            has_pools_only: false,
            certificates: Certificates::follow(proxy.tls_renewer(), &metrics).unwrap(),
            placement,
        };
        let reloader = Reloader::new(ConfigFile { path, settings }, parts, &metrics).unwrap();
        Self { dir, addresses, cluster, proxy, reloader }
    }

    fn write(&self, text: &str) {
        write(&self.dir, &self.addresses, "proxy.yaml", text);
    }

    fn running(&self) -> ProxyState {
        let map = self.cluster.snapshot().load();
        let pair = |files| if let LoadedFiles::Pair(pair) = files { Some(pair.files.clone()) } else { None };
        let certificates = self.proxy.tls_renewer().in_use().into_iter().filter_map(pair).collect();
        ProxyState {
            routing: format!("{:?}", self.proxy.reloader().routing()),
            certificates,
            backends: self.cluster.reloader().settings(),
            nodes: map.nodes().iter().map(|node| (node.id.to_string(), node.data)).collect(),
        }
    }

    /// The expected state after a reload. A source other than `list` has either no list yet or the same servers, so the
    /// nodes stay as `before`.
    fn expected(&self, before: &ProxyState) -> ProxyState {
        let ProxyConfig { proxy, backends, .. } = load(&self.reloader.path).0;
        let backends = backends.unwrap();
        let nodes = match &backends.source {
            Source::List(list) => {
                let node = |backend: &ListedBackend| {
                    (backend.id.to_string(), backend.address.to_string().parse().unwrap())
                };
                list.iter().map(node).collect()
            }
            _ => before.nodes.clone(),
        };
        ProxyState {
            routing: format!("{:?}", proxy.routing),
            certificates: proxy.edge.tls.unwrap().certificates,
            backends,
            nodes,
        }
    }
}

/// Writes a file, with the placeholders for addresses and the directory replaced.
fn write(dir: &tempfile::TempDir, addresses: &[(&str, String)], name: &str, text: &str) {
    let text = text.replace("DIR", dir.path().to_str().unwrap());
    let text = addresses.iter().fold(text, |text, (name, address)| text.replace(name, address));
    std::fs::write(dir.path().join(name), text).unwrap();
}

fn load(path: &Path) -> (ProxyConfig, FileSettings) {
    match ringway_config::load_with_settings(path) {
        Ok((LoadedConfig { config: Config::Proxy(config), .. }, settings)) => (*config, settings),
        other => panic!("{other:?}"),
    }
}

#[test]
fn reload_applies_a_valid_file_completely_and_an_invalid_file_not_at_all() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _entered = runtime.enter();
    let servers = ["ONE", "TWO", "THREE"].map(|name| (name, TcpListener::bind("127.0.0.1:0").unwrap()));
    // A port that is bound but does not listen: connections are refused, and no other process can take the port.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
    let mut addresses: Vec<_> =
        servers.iter().map(|(name, server)| (*name, server.local_addr().unwrap().to_string())).collect();
    addresses.push(("CLOSED", closed.local_addr().unwrap().to_string()));
    let fixture = runtime.block_on(ReloadFixture::start(addresses));
    let mut running = fixture.running();
    for (good, bad) in GOOD.into_iter().zip(BAD) {
        fixture.write(&file(&[good]));
        let view =
            fixture.reloader.reload("a test").unwrap_or_else(|problems| panic!("{good:?}: {problems}"));
        assert!(view.changed.iter().any(|changed| changed.starts_with(good.0)), "{good:?}: {view:?}");
        assert_eq!(view.needs_restart, Vec::<String>::new(), "{good:?}");
        let is_unread = view.warnings.iter().any(|warning| warning.contains("cannot be used yet"));
        assert_eq!(is_unread, good.1.contains("consul"), "{good:?}: {view:?}");
        let expected = fixture.expected(&running);
        running = fixture.running();
        assert_eq!(running, expected, "{good:?}");

        // This file does not contain the previous valid change. So if any part of the file were applied, the test would
        // notice.
        let (section, value, word) = bad;
        fixture.write(&file(&[(section, value)]));
        let problems = fixture.reloader.reload("a test").unwrap_err();
        assert!(problems.contains(word), "{bad:?}: {problems}");
        assert_eq!(fixture.running(), running, "{bad:?}");
    }
}

#[test]
fn change_of_the_placement_or_node_discovery_needs_a_restart() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _entered = runtime.enter();
    let servers = ["ONE", "TWO"].map(|name| (name, TcpListener::bind("127.0.0.1:0").unwrap()));
    let addresses = servers.iter().map(|(name, server)| (*name, server.local_addr().unwrap().to_string()));
    let fixture = runtime.block_on(ReloadFixture::start(addresses.collect()));
    let running = fixture.running();
    let other_kind = "cluster: { name: shop, replicas: 1, ownership: derived }\ngossip: { seeds: [ONE] }\n\
                      routes: [{ key: { host: true } }]\nhold: { time: 1s }\n";
    fixture.write(other_kind);
    for _ in 0..2 {
        let ReloadView { changed, needs_restart, warnings, .. } = fixture.reloader.reload("a test").unwrap();
        assert_eq!(changed, Vec::<String>::new());
        for name in ["backends.list.web-1", "gossip.seeds", "hold.time", "routes", "tls"] {
            assert!(needs_restart.iter().any(|found| found == name), "{name}: {needs_restart:?}");
        }
        assert!(
            warnings.iter().any(|warning| warning.contains("from `backends` to `gossip`")),
            "{warnings:?}"
        );
        assert_eq!(fixture.running(), running);
    }

    let ring = file(&[
        ("cluster", "{ placement: nginx }"),
        ("backends", "{ list: { web-1: ONE }, failover: true }"),
        ("hold", "{ time: 1s }"),
    ]);
    fixture.write(&ring);
    let view = fixture.reloader.reload("a test").unwrap();
    assert_eq!(view.changed, ["hold.time"]);
    let deferred = ["cluster.placement", "backends.hold_removed", "backends.list.web-2"];
    assert_eq!(view.needs_restart, deferred);
    assert_eq!((&fixture.running().nodes, &fixture.running().backends), (&running.nodes, &running.backends));
    fixture.write(&file(&[]));
    assert_eq!(fixture.reloader.reload("a test").unwrap().changed, ["hold.time"], "the list was not changed");
}
