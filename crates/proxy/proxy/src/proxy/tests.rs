//! The whole data plane over sockets: a client's bytes in, the node's bytes out.

mod departed_clients;
mod generated;
mod interim;
mod layers;
mod long_bodies;
mod tunnels;
mod websockets;

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc;

use ringway_http::edge::EdgeOptions;
use ringway_topology::map::ClaimTable;
use ringway_topology::settings::EPSILON_PPM_DEFAULT;
use ringway_topology::{
    Algorithm, ClusterName, ClusterSettings, Health, Map, NodeEntry, NodeId, NodeIndex, Ownership,
    PartitionCount, Phase, SnapshotCell, StoreId, Weight, ZoneName,
};

use super::*;
use crate::attempts::hints::ClaimHints;
use crate::options::{KeySource, RouteOptions, RoutingOptions};
use crate::policy::RoutePolicy;
use crate::response::access_log::{AccessLogFormat, AccessLogOptions, AccessLogOutput};

/// A node that responds 200 to every request and sends what it received to the returned channel.
fn node() -> (SocketAddr, mpsc::Receiver<String>) {
    node_saying("HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok")
}

/// As [`node`], with this response.
fn node_saying(response: &'static str) -> (SocketAddr, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let (mut stream, sender) = (stream.unwrap(), sender.clone());
            std::thread::spawn(move || {
                let mut received = String::new();
                let mut buffer = [0; 4_096];
                while let Ok(count @ 1..) = stream.read(&mut buffer) {
                    received.push_str(std::str::from_utf8(&buffer[..count]).unwrap());
                    let bodiless =
                        received.ends_with("\r\n\r\n") && !received.to_lowercase().contains("content-length");
                    if bodiless || received.ends_with("value") {
                        let _ = sender.send(std::mem::take(&mut received));
                        let _ = stream.write_all(response.as_bytes());
                    }
                }
            });
        }
    });
    (addr, receiver)
}

/// A cluster of one node.
fn map(node: SocketAddr) -> Map {
    let settings = ClusterSettings {
        name: ClusterName::new("test").unwrap(),
        partitions: PartitionCount::new(16).unwrap(),
        replicas: 1,
        hash_seed: 0,
        epsilon_ppm: EPSILON_PPM_DEFAULT,
        algorithm: Algorithm::Balanced,
        ownership: Ownership::Derived,
    };
    let entry = NodeEntry {
        id: NodeId::new("n1").unwrap(),
        zone: ZoneName::new("z").unwrap(),
        weight: Weight::ONE,
        store: StoreId(1),
        data: node,
        peer: None,
        phase: Phase::Active,
        health: Health::Alive,
        multiplexes: false,
    };
    let claims = ClaimTable::derived(1, vec![[NodeIndex(0)].as_slice(); 16]);
    Map::new(settings.into(), vec![entry], claims.into())
}

fn feed(node: SocketAddr) -> (ClusterFeed, watch::Sender<u64>) {
    let (version, changed) = watch::channel(0);
    let feed = ClusterFeed {
        snapshot: SnapshotCell::new(map(node)),
        changed,
        ready: std::sync::Arc::new(|| true),
        hints: ClaimHints::default(),
    };
    (feed, version)
}

fn proxy(node: SocketAddr) -> (Proxy, watch::Sender<u64>) {
    let (proxy, version, _) = proxy_on(node, |_| {});
    (proxy, version)
}

fn proxy_on(
    node: SocketAddr,
    change: impl FnOnce(&mut RoutingOptions),
) -> (Proxy, watch::Sender<u64>, Metrics) {
    proxy_with(node, |options| change(&mut options.routing))
}

fn proxy_with(
    node: SocketAddr,
    change: impl FnOnce(&mut ProxyOptions),
) -> (Proxy, watch::Sender<u64>, Metrics) {
    let (feed, version) = feed(node);
    let (proxy, metrics) = proxy_by(feed, change);
    (proxy, version, metrics)
}

fn proxy_by(feed: ClusterFeed, change: impl FnOnce(&mut ProxyOptions)) -> (Proxy, Metrics) {
    let routes = vec![RouteOptions::path("/kv/{key}", "key").unwrap()];
    let routing = RoutingOptions { routes, ..RoutingOptions::default() };
    let edge = EdgeOptions { workers: 1, ..EdgeOptions::default() };
    let mut options = ProxyOptions { edge, routing };
    change(&mut options);
    let metrics = Metrics::new("test", vec!["/kv/{key}".to_owned()]).unwrap();
    (Proxy::start(options, feed, &metrics, Default::default()).unwrap(), metrics)
}

/// Reads a head and not a byte more.
fn read_head(stream: &mut impl Read) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        head.push(byte[0]);
    }
    String::from_utf8(head).unwrap()
}

/// Sends bytes and reads until the proxy closes or has sent `until`.
fn converse(proxy: &Proxy, request: &str, until: &str) -> String {
    let mut stream = TcpStream::connect(proxy.addr()).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    let mut buffer = [0; 4_096];
    while !response.ends_with(until) || until.is_empty() {
        match stream.read(&mut buffer) {
            Ok(count @ 1..) => response.push_str(std::str::from_utf8(&buffer[..count]).unwrap()),
            _ => break,
        }
    }
    response
}

#[test]
fn request_reaches_its_node_and_the_client_gets_the_response() {
    let (addr, seen) = node();
    let (proxy, _version) = proxy(addr);
    let response = converse(&proxy, "GET /kv/a HTTP/1.1\r\nhost: h\r\n\r\n", "ok");
    assert!(response.starts_with("HTTP/1.1 200 OK\r\n"), "{response}");
    assert!(
        response.to_ascii_lowercase().contains(&format!("via: 1.1 {}\r\n", proxy.pseudonym())),
        "{response}"
    );
    let sent = seen.recv().unwrap().to_ascii_lowercase();
    assert!(sent.starts_with("get /kv/a http/1.1\r\n") && sent.contains("ringway-epoch: 0\r\n"), "{sent}");
}

/// Most fields of a response are passed on without being put into a header map, with and without an access log.
#[test]
fn via_header_names_the_http_version_of_each_message() {
    let (node, seen) = node_saying("HTTP/1.0 200 OK\r\nContent-Length: 2\r\n\r\nok");
    let (proxy, _version) = proxy(node);
    let response = converse(&proxy, "GET /kv/a HTTP/1.0\r\nHost: x\r\n\r\n", "ok");
    let via = format!("\r\nvia: 1.0 {}\r\n", proxy.pseudonym()).to_lowercase();
    for message in [response, seen.recv().unwrap()] {
        assert!(message.to_lowercase().contains(&via), "{message}");
    }
}

#[test]
fn proxy_adds_no_second_date_or_content_length_to_a_node_response() {
    let dir = tempfile::tempdir().unwrap();
    let log = || {
        let to = AccessLogOutput::File(dir.path().join("access.log"));
        Some(AccessLogOptions { format: AccessLogFormat::Json, to })
    };
    for (method, node_says, client_hears) in [
        (
            "GET",
            "HTTP/1.1 200 OK\r\nDate: then\r\nContent-Length: 2\r\nETag: e\r\nRingway-Epoch: 3\r\nKeep-Alive: 5\r\n\r\nok",
            &["content-length: 2", "date: then", "etag: e"][..],
        ),
        (
            "HEAD",
            "HTTP/1.1 200 OK\r\nX-Request-Id: own\r\nContent-Length: 700\r\nDate: then\r\n\r\n",
            &["content-length: 700", "date: then", "x-request-id: own"],
        ),
        (
            "GET",
            "HTTP/1.1 304 Not Modified\r\nContent-Length: 700\r\nDate: then\r\n\r\n",
            &["content-length: 700", "date: then"],
        ),
    ] {
        for log in [None, log()] {
            let (proxy, _version, _) = proxy_on(node_saying(node_says).0, |options| options.access_log = log);
            let request = format!("{method} /kv/a HTTP/1.1\r\nhost: h\r\nconnection: close\r\n\r\n");
            let response = converse(&proxy, &request, "").to_ascii_lowercase();
            let (head, body) = response.split_once("\r\n\r\n").unwrap();
            let mut lines: Vec<_> = head.lines().collect();
            let status = lines.remove(0);
            assert_eq!(status, node_says.lines().next().unwrap().to_ascii_lowercase());
            assert_eq!(body, node_says.split_once("\r\n\r\n").unwrap().1);
            lines.sort_unstable();
            let is_generated_id = |line: &str| line.starts_with("x-request-id: ") && line.len() == 46;
            lines.retain(|line| {
                !is_generated_id(line)
                    && !line.starts_with("via: 1.1 ringway-")
                    && *line != "connection: close"
            });
            assert_eq!(lines, client_hears);
        }
    }
}

/// The limit on a node's pauses inside a response comes from the route, else from `upstream`, else from the listener.
#[test]
fn route_overrides_the_idle_timeout_of_responses() {
    const SHORT: Duration = Duration::from_millis(100);
    const LONG: Duration = Duration::from_secs(3_600);
    let events = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nok\r\n";
    let dir = tempfile::tempdir().unwrap();
    let check = |(edge, node, route, is_cut)| {
        let (proxy, _version, _) = proxy_with(node_saying(events).0, |options| {
            options.edge.body_idle_timeout = edge;
            options.routing.upstream.body_idle_timeout = node;
            let policy = RoutePolicy { idle_timeout: route, ..RoutePolicy::default() };
            options.routing.routes[0].policy = policy;
            // The access log wraps the response's body and must not hide its size.
            let to = AccessLogOutput::File(dir.path().join("access.log"));
            options.routing.access_log = Some(AccessLogOptions { format: AccessLogFormat::Json, to });
        });
        let mut stream = TcpStream::connect(proxy.addr()).unwrap();
        stream.write_all(b"GET /kv/a HTTP/1.1\r\nhost: h\r\n\r\n").unwrap();
        let patience = if is_cut { LONG } else { SHORT * 4 };
        stream.set_read_timeout(Some(patience)).unwrap();
        let mut answer = Vec::new();
        let ended = stream.read_to_end(&mut answer).is_ok();
        assert_eq!(ended, is_cut, "{edge:?} {node:?} {route:?}");
        assert!(answer.ends_with(b"ok\r\n"), "{}", String::from_utf8_lossy(&answer));
    };
    // All of them at once, because each waits for a timeout.
    std::thread::scope(|scope| {
        for case in [
            (SHORT, None, None, true),
            (SHORT, Some(LONG), None, false),
            (SHORT, Some(SHORT), Some(LONG), false),
            (LONG, Some(SHORT), None, true),
            (LONG, Some(LONG), Some(SHORT), true),
        ] {
            scope.spawn(move || check(case));
        }
    });
}

/// The field that holds the key must reach the router, whatever its upper and lower case.
#[test]
fn name_of_the_routing_key_header_is_case_insensitive() {
    let (addr, _seen) = node();
    let (proxy, _version, _) = proxy_on(addr, |options| {
        options.routes[0].key = KeySource::Header("x-tenant".parse().unwrap());
    });
    for (field, status) in [("X-Tenant: a", "200"), ("x-other: a", "400")] {
        let response = converse(
            &proxy,
            &format!("GET /kv/a HTTP/1.1\r\nhost: h\r\n{field}\r\nconnection: close\r\n\r\n"),
            "",
        );
        assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{field}: {response}");
    }
}

#[test]
fn request_with_expect_100_continue_gets_100_before_its_body_is_sent() {
    let (addr, seen) = node();
    let (proxy, _version) = proxy(addr);
    let mut stream = TcpStream::connect(proxy.addr()).unwrap();
    stream
        .write_all(b"PUT /kv/a HTTP/1.1\r\nhost: h\r\ncontent-length: 5\r\nexpect: 100-continue\r\n\r\n")
        .unwrap();
    let mut interim = [0; 25];
    stream.read_exact(&mut interim).unwrap();
    assert_eq!(&interim, b"HTTP/1.1 100 Continue\r\n\r\n");
    stream.write_all(b"value").unwrap();
    let mut response = [0; 15];
    stream.read_exact(&mut response).unwrap();
    assert_eq!(&response, b"HTTP/1.1 200 OK");
    drop(seen);
}

/// A request that the edge refuses gets the same response as one that the router refuses, and is counted in the same
/// metric.
#[test]
fn malformed_request_gets_400_and_reaches_no_node() {
    let (addr, seen) = node();
    let (proxy, _version, metrics) = proxy_on(addr, |_| {});
    for (what, head) in [
        ("no host", "GET /kv/a HTTP/1.1\r\n\r\n"),
        ("two hosts", "GET /kv/a HTTP/1.1\r\nhost: a\r\nhost: a\r\n\r\n"),
        (
            "an unknown coding",
            "POST /kv/a HTTP/1.1\r\nhost: a\r\ntransfer-encoding: gzip, chunked\r\n\r\n0\r\n\r\n",
        ),
        (
            "two codings",
            "POST /kv/a HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n",
        ),
    ] {
        let next = "GET /kv/next HTTP/1.1\r\nhost: a\r\n\r\n";
        let response = converse(&proxy, &format!("{head}{next}"), "");
        assert!(response.starts_with("HTTP/1.1 400 "), "{what}: {response}");
        assert_eq!(response.matches("HTTP/1.1").count(), 1, "{what}: {response}");
        assert!(response.contains("\"reason\":\"malformed_request\""), "{what}: {response}");
        let status = format!("proxy-status: {}; error=http_request_error", proxy.pseudonym());
        assert!(response.to_ascii_lowercase().contains(&status), "{what}: {response}");
    }
    let counted = metrics.encode().unwrap();
    assert!(counted.contains("ringway_errors_total{reason=\"malformed_request\"} 4"), "{counted}");
    assert!(seen.try_recv().is_err(), "nothing reached the node");
}

/// The client may send the first bytes for its tunnel before it knows that there is none.
#[test]
fn bytes_after_a_refused_connect_request_are_not_parsed_as_a_request() {
    let (addr, seen) = node();
    let (proxy, _version) = proxy(addr);
    let request = "CONNECT h:1 HTTP/1.1\r\nhost: h:1\r\n\r\nGET /kv/a HTTP/1.1\r\nhost: h\r\n\r\n";
    let response = converse(&proxy, request, "");
    assert!(response.starts_with("HTTP/1.1 501 "), "{response}");
    assert_eq!(response.matches("HTTP/1.1").count(), 1, "{response}");
    assert!(seen.try_recv().is_err(), "the node got the bytes for the tunnel");
}

#[tokio::test]
async fn health_checks_learn_of_open_failed_and_abandoned_attempts() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (proxy, _version) = proxy(listener.local_addr().unwrap());
    let lost = || proxy.reloader().lost_attempts(None, "n1");
    assert_eq!(lost(), Some(0));
    let good = "HTTP/1.1 204 OK\r\nconnection: close\r\n\r\n";
    for (response, expected) in [(Some(good), 0), (Some("garbage\r\n\r\n"), 1), (None, 2)] {
        let mut client = TcpStream::connect(proxy.addr()).unwrap();
        client.write_all(b"POST /kv/a HTTP/1.1\r\nhost: h\r\n\r\n").unwrap();
        let mut backend = listener.accept().unwrap().0;
        read_head(&mut backend);
        assert_eq!(lost(), None);
        if let Some(response) = response {
            backend.write_all(response.as_bytes()).unwrap();
            read_head(&mut client);
        }
        socket2::SockRef::from(&client).set_linger(Some(Duration::ZERO)).unwrap();
        drop(client);
        ringway_testkit::wait::until("the attempt has ended", async || lost() == Some(expected)).await;
    }
}
