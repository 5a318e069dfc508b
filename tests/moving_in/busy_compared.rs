//! `busy` beside a plain hash, HAProxy and Envoy, under a skewed load: `cargo xtask long busy-servers`.

#![expect(clippy::print_stdout, reason = "the figures are what a person runs this for")]

use std::collections::VecDeque;
use std::net::TcpStream;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::Site;
use crate::support::plain::{Server, ok};
use crate::support::{Client, Process, eventually, free_port, now, timed, wait_for};

const NAMES: [&str; 4] = ["m1", "m2", "m3", "m4"];
/// A server works on this many requests at once, and has this many talks in its cache.
const SLOTS: usize = 4;
const CACHED_TALKS: usize = 16;
/// The time of a request whose talk is in the cache, and of another one.
const WARM: Duration = Duration::from_millis(20);
const COLD: Duration = Duration::from_millis(100);
/// Number of clients. Each has one talk after the other.
const CLIENTS: u64 = 24;
const TURNS: u64 = 10;
const TALKS: u64 = 12;
/// The requests of each sixth talk take this many times as long.
const HEAVY_FACTOR: u32 = 5;

fn model(name: &'static str) -> Server {
    let (cache, free_at) = (Mutex::new(VecDeque::new()), Mutex::new([now(); SLOTS]));
    let respond = move |request: &str| {
        let Some((_, talk)) = request.split_whitespace().nth(1).unwrap().split_once("talk=") else {
            return ok("", "");
        };
        let mut cache = cache.lock().unwrap();
        let is_warm = cache.iter().position(|known| known == talk).and_then(|at| cache.remove(at)).is_some();
        cache.push_front(talk.to_owned());
        cache.truncate(CACHED_TALKS);
        drop(cache);
        let time = if is_warm { WARM } else { COLD } * if talk.ends_with("heavy") { HEAVY_FACTOR } else { 1 };
        let mut free_at = free_at.lock().unwrap();
        let slot = free_at.iter_mut().min().unwrap();
        let end = now().max(*slot) + time;
        *slot = end;
        drop(free_at);
        wait_for(end.saturating_duration_since(now()));
        ok(&format!("{name} {is_warm}"), "")
    };
    Server::answering(name, ([127, 0, 0, 1], 0).into(), Arc::new(respond))
}

/// Prints a row of the table. The turns of a talk go to the proxies in turn.
fn measure(name: &str, urls: &[String]) {
    let talks_of = |client: u64| {
        let http = Client::new();
        let turn = |talk: u64, turn: u64| {
            let kind = if (client + talk).is_multiple_of(6) { "heavy" } else { "light" };
            let url =
                format!("{}/answer?talk={client}-{talk}-{kind}", urls[(client + turn) as usize % urls.len()]);
            let (answer, time) = timed(|| http.get(&url));
            assert_eq!(answer.status, 200);
            (answer.text(), time)
        };
        (0..TALKS)
            .map(|talk| (0..TURNS).map(|number| turn(talk, number)).collect::<Vec<_>>())
            .collect::<Vec<_>>()
    };
    let (talks, took) = timed(|| {
        std::thread::scope(|scope| {
            let clients: Vec<_> = (0..CLIENTS).map(|client| scope.spawn(move || talks_of(client))).collect();
            clients.into_iter().flat_map(|client| client.join().unwrap()).collect::<Vec<_>>()
        })
    });
    let mut times: Vec<Duration> = talks.iter().flatten().map(|(_, time)| *time).collect();
    times.sort_unstable();
    let warm = talks.iter().flatten().filter(|(text, _)| text.ends_with("true")).count();
    let split =
        talks.iter().filter(|turns| turns.iter().any(|(text, _)| text[..2] != turns[0].0[..2])).count();
    println!(
        "| {name} | {} % | {} % | {} ms | {} ms | {:.0} |",
        warm * 100 / times.len(),
        split * 100 / talks.len(),
        times[times.len() / 2].as_millis(),
        times[times.len() * 99 / 100].as_millis(),
        times.len() as f64 / took.as_secs_f64()
    );
}

fn measure_other(name: &str, program: &str, options: &[&str], file: impl Fn(u16, &[Server]) -> String) {
    let (servers, dir, port) = (NAMES.map(model), tempfile::tempdir().unwrap(), free_port());
    let path = dir.path().join("config.yaml");
    std::fs::write(&path, file(port, &servers)).unwrap();
    let arguments = [options, &[path.to_str().unwrap()]].concat();
    let _process = Process::start_without_ready_file(Command::new(program), dir.path(), program, &arguments);
    eventually("the proxy listens", || TcpStream::connect(("127.0.0.1", port)).ok());
    measure(name, &[format!("http://127.0.0.1:{port}")]);
}

fn haproxy(port: u16, servers: &[Server]) -> String {
    let lines: String =
        servers.iter().map(|server| format!("  server {} {}\n", server.name, server.address)).collect();
    format!(
        "defaults\n  mode http\n  timeout connect 1m\n  timeout client 1m\n  timeout server 1m\nlisten models\n  \
         bind 127.0.0.1:{port}\n  balance url_param talk\n  hash-type consistent\n  hash-balance-factor 125\n{lines}"
    )
}

fn envoy(port: u16, servers: &[Server]) -> String {
    const TYPES: &str = "type.googleapis.com/envoy.extensions.filters";
    let address =
        |port: u16| serde_json::json!({ "socket_address": { "address": "127.0.0.1", "port_value": port } });
    let endpoints = servers
        .iter()
        .map(|server| serde_json::json!({ "endpoint": { "address": address(server.address.port()) } }));
    let route = serde_json::json!({ "cluster": "models", "hash_policy": [{ "query_parameter": { "name": "talk" } }] });
    let http = serde_json::json!({
        "@type": format!("{TYPES}.network.http_connection_manager.v3.HttpConnectionManager"),
        "stat_prefix": "clients",
        "route_config": { "virtual_hosts": [{ "name": "all", "domains": ["*"], "routes": [{ "match": { "prefix": "/" }, "route": route }] }] },
        "http_filters": [{ "name": "router", "typed_config": { "@type": format!("{TYPES}.http.router.v3.Router") } }],
    });
    let cluster = serde_json::json!({
        "name": "models",
        "lb_policy": "RING_HASH",
        "common_lb_config": { "consistent_hashing_lb_config": { "hash_balance_factor": 125 } },
        "load_assignment": { "cluster_name": "models", "endpoints": [{ "lb_endpoints": endpoints.collect::<Vec<_>>() }] },
    });
    let listener = serde_json::json!({ "address": address(port), "filter_chains": [{ "filters": [{ "name": "http", "typed_config": http }] }] });
    serde_json::json!({ "static_resources": { "listeners": [listener], "clusters": [cluster] } }).to_string()
}

#[test]
#[ignore = "a measurement: cargo xtask long busy-servers"]
fn all_proxies_serve_a_skewed_load_of_talks() {
    println!(
        "\n| | warm cache | talks at several servers | p50 | p99 | requests/s |\n|---|---|---|---|---|---|"
    );
    for (name, busy, count) in
        [("plain hash", "", 1), ("`busy`", ", busy: {}", 1), ("`busy`, two proxies in turn", ", busy: {}", 2)]
    {
        let (servers, routes) = (NAMES.map(model), format!("routes: [{{ key: {{ query: talk }}{busy} }}]"));
        let sites: Vec<Site> = (0..count).map(|_| Site::in_front_of(&servers, &routes)).collect();
        measure(name, &sites.iter().map(|site| site.proxy.url.clone()).collect::<Vec<_>>());
    }
    measure_other("HAProxy, `hash-balance-factor 125`", "haproxy", &["-db", "-f"], haproxy);
    measure_other(
        "Envoy, `hash_balance_factor: 125`",
        "envoy",
        &["--disable-hot-restart", "-l", "error", "-c"],
        envoy,
    );
}
