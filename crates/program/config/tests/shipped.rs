//! Tests that every file in config/ is valid, and that the reference files show the defaults.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ringway_config::{
    Config, ImportSettings, KvConfig, LoadedConfig, NodeSettings, ProxyConfig, load, load_str,
};
use ringway_control::ownership::Timing;
use ringway_gossip::{Config as GossipConfig, KeyringFile};
use ringway_kv::{Durability, KvOptions};
use ringway_proxy::edge::EdgeOptions;
use ringway_proxy::{
    KeyPart, KeySource, RoutePolicy, RoutingOptions, SameSite, StickyCookie, UpstreamOptions,
};
use ringway_topology::{Algorithm, ProxyRing};

#[test]
fn every_shipped_configuration_file_loads() {
    let files = shipped();
    assert!(files.len() >= 9, "{files:?}");
    for file in files {
        let name = file.file_name().unwrap().to_str().unwrap().to_owned();
        let loaded = match name.as_str() {
            "proxy-tls.yaml" => with_certificate(&file),
            // Its table is relative to the root of the project.
            "table.yaml" => {
                let rows = format!("file: {}", file.with_file_name("tenants.csv").display());
                load_str(
                    &name,
                    &fs::read_to_string(&file).unwrap().replace("file: config/tenants.csv", &rows),
                )
                .unwrap()
            }
            _ => load(&file).unwrap(),
        };
        assert_eq!(matches!(loaded.config, Config::Kv(_)), name.contains("kv"), "{name}");
        assert!(loaded.warnings.is_empty(), "{name}: {:?}", loaded.warnings);
    }
}

#[test]
fn shipped_node_and_proxy_files_form_one_cluster() {
    let nodes: Vec<KvConfig> = (1..=5).map(|n| kv(&format!("kv-{n}.yaml"))).collect();
    let proxy = proxy("proxy.yaml");
    let mut addresses = vec![proxy.listen.data, proxy.listen.admin, proxy.listen.gossip];
    for node in &nodes {
        assert_eq!(node.cluster, proxy.cluster);
        assert!(node.node.bootstrap.contains(&node.node.id));
        assert_eq!(node.node.bootstrap, nodes[0].node.bootstrap);
        addresses.extend([node.listen.data, node.listen.admin, node.listen.gossip]);
        addresses.extend(node.listen.peer);
    }
    let count = addresses.len();
    addresses.sort();
    addresses.dedup();
    assert_eq!(addresses.len(), count, "no two listen on one port");
    let gossip: Vec<String> = nodes.iter().map(|node| node.listen.gossip.to_string()).collect();
    assert!(proxy.gossip.seeds.iter().all(|seed| gossip.contains(seed)), "seeds are nodes");
}

#[test]
fn reference_files_show_the_default_values() {
    let proxy = proxy("reference-proxy.yaml");
    let node = kv("reference-kv.yaml");
    assert_eq!(node.store, KvOptions::default());
    assert_eq!(node.ownership, Timing::default());
    assert_eq!(node.imports, ImportSettings { max: 4, bytes_per_second: None });
    assert_eq!(node.imports, ImportSettings::default());
    assert_eq!(node.node.replace_after, NodeSettings::REPLACE_AFTER_DEFAULT);
    assert_eq!(node.node.stop_timeout, NodeSettings::STOP_TIMEOUT_DEFAULT);
    for (is_node, listen, edge, routing, gossip) in [
        (false, proxy.listen, &proxy.proxy.edge, &proxy.proxy.routing, &proxy.gossip.config),
        (true, node.listen, &node.edge, &node.routing, &node.gossip.config),
    ] {
        // The proxy's file has a route for every path, so there is no default path for health checks.
        let health_path = is_node.then(|| "/readyz".to_owned());
        assert_eq!(*edge, EdgeOptions { listen: listen.data, health_path, ..EdgeOptions::default() });
        assert_eq!(*gossip, GossipConfig::default());
        let default = RoutingOptions::default();
        // The default in files differs from the default of the library, which has one limit for clients and nodes.
        let body_idle_timeout = Some(Duration::from_secs(300));
        let upstream = UpstreamOptions { body_idle_timeout, ..default.upstream };
        assert_eq!(format!("{:?}", routing.upstream), format!("{upstream:?}"));
        assert_eq!(format!("{:?}", routing.hold), format!("{:?}", default.hold));
        assert_eq!(format!("{:?}", routing.budget), format!("{:?}", default.budget));
        assert_eq!(format!("{:?}", routing.outlier), format!("{:?}", default.outlier));
        assert_eq!(format!("{:?}", routing.headers), format!("{:?}", default.headers));
    }
    assert_eq!(proxy.proxy.routing.routes.len(), 11);
    let tenants = &proxy.proxy.routing.routes.iter().find(|route| route.name == "tenants").unwrap().policy;
    assert_eq!(tenants.session_cookie.as_deref(), Some("seen"));
    assert!(proxy.proxy.routing.check().is_ok());
}

#[test]
fn minimal_configuration_has_the_default_values_of_the_reference_file() {
    let text = "cluster: { name: shop, replicas: 3, ownership: claimed }\n\
                node: { id: n1, data_dir: ./data/n1, bootstrap: [n1] }\nlisten: { peer: '127.0.0.1:0' }\n";
    let loaded = load_str("short.yaml", text).unwrap();
    let Config::Kv(short) = loaded.config else { panic!("it has a node") };
    let reference = kv("reference-kv.yaml");
    assert_eq!(short.cluster, reference.cluster);
    assert_eq!(short.store, reference.store);
    assert_eq!(short.gossip.config, reference.gossip.config);
    assert_eq!(short.listen.data.to_string(), "127.0.0.1:8080");
    assert_eq!(short.ownership, reference.ownership);
    assert_eq!(short.imports, reference.imports);
    assert_eq!(short.node.replace_after, reference.node.replace_after);
    assert!(short.gossip.seeds.is_empty());
}

/// Loads proxy-tls.yaml with a new certificate, which its first lines tell users to make.
fn with_certificate(file: &Path) -> LoadedConfig {
    let dir = tempfile::tempdir().unwrap();
    let pair = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    fs::write(dir.path().join("cert.pem"), pair.cert.pem()).unwrap();
    fs::write(dir.path().join("key.pem"), pair.signing_key.serialize_pem()).unwrap();
    let key = dir.path().join("key.pem");
    #[cfg(unix)]
    {
        use std::os::unix::fs::PermissionsExt;
        fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
    }
    let text = fs::read_to_string(file).unwrap().replace("./data/tls", &dir.path().to_string_lossy());
    let loaded = load_str("proxy-tls.yaml", &text).unwrap();
    let Config::Proxy(config) = &loaded.config else { panic!("it is a proxy's") };
    assert_eq!(config.proxy.edge.tls.as_ref().map(|tls| tls.certificates.len()), Some(1));

    // A certificate must be refused with the key of another certificate.
    let other = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    fs::write(&key, other.signing_key.serialize_pem()).unwrap();
    let problems = load_str("proxy-tls.yaml", &text).unwrap_err();
    assert!(problems.list.iter().any(|problem| problem.path == "tls[0]"), "{problems}");
    loaded
}

fn shipped() -> Vec<PathBuf> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../config");
    let mut files: Vec<PathBuf> = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "yaml"))
        .collect();
    files.sort();
    files
}

fn load_shipped(name: &str) -> Config {
    load(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../config").join(name)).unwrap().config
}

fn kv(name: &str) -> KvConfig {
    match load_shipped(name) {
        Config::Kv(config) => *config,
        Config::Proxy(_) => panic!("{name} is a proxy's"),
    }
}

fn proxy(name: &str) -> ProxyConfig {
    match load_shipped(name) {
        Config::Proxy(config) => *config,
        Config::Kv(_) => panic!("{name} is a node's"),
    }
}

#[test]
fn parsed_node_configuration_has_the_values_of_the_file() {
    let text = "cluster: { name: shop, replicas: 1, ownership: derived, partitions: 1024, hash_seed: 7, placement: tokens, tokens: 64 }\n\
                node: { id: n7, zone: b, weight: 3, data_dir: ./d, part: { until: ':' }, ready_wait: 250ms }\n\
                listen: { data: '127.0.0.1:0', peer: '127.0.0.1:0', advertise: 10.0.0.7 }\n\
                gossip: { seeds: ['[::1]:7946'], probe_interval: 2s, suspicion_alpha: 5 }\n\
                upstream: { connect_timeout: 1.5s, retries: 0, replay_bytes: 1KB }\n\
                hold: { time: 0s, bytes: 1MiB }\n\
                store: { durability: relaxed, sync_every: 20ms, value_bytes_max: 1GiB }\n\
                edge: { workers: 2, drain_time: 1m }\n";
    let Config::Kv(config) = load_str("all.yaml", text).unwrap().config else { panic!("it has a node") };
    let cluster = config.cluster.terms();
    assert!(cluster.contains("partitions=1024\n") && cluster.contains("placement=tokens/64\n"), "{cluster}");
    assert_eq!((config.cluster.hash_seed, config.node.weight.get()), (7, 3));
    assert_eq!(config.node.part, Some(KeyPart::Until(":".to_owned())));
    assert_eq!(config.node.ready_wait, Duration::from_millis(250));
    assert_eq!(config.routing.zone.as_ref().map(|zone| zone.as_str()), Some("b"));
    assert_eq!(config.advertise.map(|ip| ip.to_string()).as_deref(), Some("10.0.0.7"));
    assert!(config.listen.peer.is_some());
    assert_eq!(config.gossip.seeds, ["[::1]:7946"]);
    assert_eq!(config.gossip.config.probe_interval, Duration::from_secs(2));
    assert_eq!(config.gossip.config.suspicion_alpha, 5);
    assert_eq!(config.routing.upstream.connect_timeout, Duration::from_millis(1_500));
    assert_eq!((config.routing.upstream.retries, config.routing.upstream.replay_bytes), (0, 1_000));
    assert_eq!((config.routing.hold.time, config.routing.hold.limits.bytes), (Duration::ZERO, 1 << 20));
    assert_eq!(config.store.durability, Durability::Relaxed { every: Duration::from_millis(20) });
    assert_eq!(config.store.value_bytes_max, 1 << 30);
    assert_eq!((config.edge.workers, config.edge.drain_time), (2, Duration::from_secs(60)));
}

/// `edge.body_idle_timeout` applies to clients and nodes if the file sets it.
#[test]
fn body_idle_timeout_applies_to_clients_and_nodes() {
    let read = |more: &str| {
        let text = format!(
            "cluster: {{ name: shop, replicas: 1, ownership: derived }}\ngossip: {{ seeds: ['127.0.0.1:1'] }}\n\
             routes:\n  - {{ name: r, key: {{ host: true }}{more}\n"
        );
        match load_str("proxy.yaml", &text).unwrap().config {
            Config::Proxy(config) => config.proxy,
            Config::Kv(_) => panic!("it has no node"),
        }
    };
    let s = Duration::from_secs;
    let idle = |proxy: ringway_proxy::ProxyOptions| {
        (proxy.edge.body_idle_timeout, proxy.routing.upstream.body_idle_timeout)
    };
    assert_eq!(idle(read(" }")), (s(30), Some(s(300))));
    assert_eq!(idle(read(" }\nedge: { body_idle_timeout: 7s }")), (s(7), Some(s(7))));

    let proxy = read(", timeouts: { total: 0s, idle: 1h }, access: read }");
    let expected = RoutePolicy {
        total_timeout: Some(Duration::ZERO),
        idle_timeout: Some(s(3_600)),
        only_reads: true,
        ..RoutePolicy::default()
    };
    assert_eq!(proxy.routing.routes[0].policy, expected);
    assert_eq!(read(", access: method }").routing.routes[0].policy, RoutePolicy::default());
}

#[test]
fn route_key_setting_selects_the_key_source() {
    use KeySource::{
        AsSent, AsWritten, Client, Cookie, First, Header, Host, Path, Query, Sticky, Target, Unkeyed,
    };
    let key_of = |route: &str| {
        let text = format!(
            "cluster: {{ name: shop, replicas: 1, ownership: derived }}\ngossip: {{ seeds: ['127.0.0.1:1'] }}\n\
             routes: [ {{ match: {{ path: '/cart/:id' }}, {route} }} ]\n"
        );
        let loaded = load_str("route.yaml", &text).unwrap();
        assert!(loaded.warnings.is_empty(), "{route}: {:?}", loaded.warnings);
        let Config::Proxy(config) = loaded.config else { panic!("it is a proxy's") };
        assert_eq!(config.proxy.routing.check(), Ok(()), "{route}");
        config.proxy.routing.routes[0].key.clone()
    };
    let cookie = || Cookie("s".into());
    let visit = || StickyCookie::new("visit");
    let all_set = StickyCookie {
        max_age: Some(Duration::from_secs(60)),
        same_site: SameSite::Strict,
        secure: true,
        domain: Some("shop.example".into()),
        ..visit()
    };
    for (route, key) in [
        ("key: { path: id }", Path("id".into())),
        ("key: { target: true }", Target),
        ("key: { client: true }", Client),
        ("key: { query: q }, without_key: any", First(vec![Query("q".into()), Unkeyed])),
        ("key: { query: q, as_written: true }", AsWritten(Query("q".into()).into())),
        ("key: { query: q, as: sent }", AsSent(Query("q".into()).into())),
        ("key: { query: q, as: decoded }", Query("q".into())),
        ("key: { path: id, as: sent }", AsSent(Path("id".into()).into())),
        ("key: { cookie: s, as: sent }", First(vec![AsSent(cookie().into()), Unkeyed])),
        // The first response sets the cookie, so requests without a key are accepted.
        ("key: { cookie: s }", First(vec![cookie(), Unkeyed])),
        ("key: { cookie: s }, without_key: refuse", cookie()),
        ("key: { cookie: s, as_written: true }", First(vec![AsWritten(cookie().into()), Unkeyed])),
        ("key: [ { host: true } ]", Host),
        ("key: { sticky_cookie: visit }", Sticky(visit())),
        ("key: { sticky_cookie: { name: visit } }", Sticky(visit())),
        (
            "key: { sticky_cookie: { name: visit, max_age: 1m, same_site: strict, secure: true, domain: shop.example } }",
            Sticky(all_set),
        ),
        ("key: [ { cookie: s }, { sticky_cookie: visit } ]", First(vec![cookie(), Sticky(visit())])),
        (
            "key: [ { cookie: s }, { header: x-user }, { client: true } ], without_key: refuse",
            First(vec![cookie(), Header("x-user".parse().unwrap()), Client]),
        ),
    ] {
        assert_eq!(key_of(route), key, "{route}");
    }
}

#[test]
fn placement_that_emulates_another_proxy_has_1048576_partitions_by_default() {
    for (name, ring) in [
        ("nginx", ProxyRing::Nginx),
        ("haproxy", ProxyRing::HaProxy),
        ("ketama", ProxyRing::Ketama),
        ("envoy-ring", ProxyRing::Envoy),
    ] {
        let text = format!(
            "cluster: {{ name: shop, replicas: 2, ownership: derived, placement: {name} }}\n\
             gossip: {{ seeds: ['127.0.0.1:8301'] }}\n\
             routes: [{{ match: {{ path: '/{{id}}' }}, key: {{ path: id }} }}]\n"
        );
        let loaded = load_str("ring.yaml", &text).unwrap();
        assert!(loaded.warnings.is_empty(), "{:?}", loaded.warnings);
        let Config::Proxy(config) = loaded.config else { panic!("it is a proxy's") };
        assert_eq!(config.cluster.algorithm, Algorithm::Ring(ring));
        assert_eq!(config.cluster.partitions.get(), 1 << 20);
    }
}

#[test]
fn parsed_ownership_settings_have_the_values_of_the_file() {
    let text = "cluster: { name: shop, replicas: 3, ownership: claimed }\n\
                node: { id: n1, data_dir: ./d, bootstrap: [n1, n2, n3], replace_after: 1h, stop_timeout: 0s }\n\
                listen: { peer: '127.0.0.1:0' }\n\
                ownership: { lease: 3s, drift_ppm: 0, ask_period: 1s, retry_period: 50ms, heartbeat_max: 1s,\n  \
                takeover_rank_delay: 2ms, takeover_jitter: 3ms, fence_timeout: 2s, copy_timeout: 1m,\n  \
                move_retry: 4s, copies_max: 9, fences_max: 10, imports_max: 5, import_bytes_per_second: 8MiB,
  \
                drop_grace: 5s, log_entries_max: 11,\n  \
                log_bytes_max: 2MiB, log_memory_max: 3GiB, pending_entries_max: 12, pending_bytes_max: 3MiB }\n";
    let loaded = load_str("claimed.yaml", text).unwrap();
    assert!(loaded.warnings.is_empty(), "{:?}", loaded.warnings);
    let Config::Kv(config) = loaded.config else { panic!("it has a node") };
    assert_eq!(config.node.replace_after, Duration::from_secs(3_600));
    assert_eq!(config.node.stop_timeout, Duration::ZERO);
    let (s, ms) = (Duration::from_secs, Duration::from_millis);
    let expected = Timing {
        lease: s(3),
        drift_ppm: 0,
        ask_period: s(1),
        retry_period: ms(50),
        heartbeat_max: s(1),
        takeover_rank_delay: ms(2),
        takeover_jitter: ms(3),
        fence_timeout: s(2),
        copy_timeout: s(60),
        move_retry: s(4),
        copies_max: 9,
        fences_max: 10,
        drop_grace: s(5),
        log_entries_max: 11,
        log_bytes_max: 2 << 20,
        log_memory_max: 3 << 30,
        pending_entries_max: 12,
        pending_bytes_max: 3 << 20,
        ..Timing::default()
    };
    assert_eq!(config.ownership, expected);
    assert_eq!(config.imports, ImportSettings { max: 5, bytes_per_second: Some(8 << 20) });
}

#[test]
fn keyring_file_sets_the_gossip_keys() {
    let dir = tempfile::tempdir().unwrap();
    let keyring = dir.path().join("keyring");
    fs::write(
        &keyring,
        "# two keys\n00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff\n\
                         ff112233445566778899aabbccddeeff00112233445566778899aabbccddeeff\n",
    )
    .unwrap();
    let text = format!(
        "cluster: {{ name: shop, replicas: 3, ownership: claimed }}\n\
         node: {{ id: n1, data_dir: ./data, bootstrap: [n1, n2, n3] }}\n\
         listen: {{ peer: '0.0.0.0:8082', gossip: '0.0.0.0:7946' }}\ngossip: {{ keyring_file: {} }}\n",
        keyring.display()
    );
    let loaded = || {
        let Config::Kv(config) = load_str("keyring.yaml", &text).unwrap().config else {
            panic!("it has a node")
        };
        config.gossip
    };
    let by_hand = loaded();
    assert_eq!((by_hand.keyring.ids().count(), by_hand.keyring_version), (2, 0));
    assert_eq!(by_hand.keyring_file, Some(keyring.clone()));
    // A member writes the keyring file in this format when the cluster's keys change.
    let written = KeyringFile { keyring: by_hand.keyring, version: 5 };
    fs::write(&keyring, written.text()).unwrap();
    let again = loaded();
    assert_eq!(KeyringFile { keyring: again.keyring, version: again.keyring_version }, written);
}
