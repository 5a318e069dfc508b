//! The node contract for clients that do not know the owner: through a proxy, and through a node that forwards. Either
//! way the client gets the owner's response.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use ringway_kv::KvOptions;
use ringway_proxy::edge::EdgeOptions;
use ringway_proxy::metrics::Metrics;
use ringway_proxy::{ClaimHints, ClusterFeed, Proxy, ProxyOptions, RouteOptions, RoutingOptions};
use ringway_topology::SnapshotCell;
use tokio::sync::watch;

use super::*;

/// Longest value the nodes of these tests take.
const VALUE_BYTES_MAX: usize = 6 << 20;

/// Two nodes, and a proxy in front of them.
struct TestCluster {
    nodes: [Running; 2],
    proxy: Proxy,
    _changed: watch::Sender<u64>,
}

impl TestCluster {
    fn open() -> Self {
        let options = || KvOptions { value_bytes_max: VALUE_BYTES_MAX as u64, ..kv_options() };
        let nodes = [1, 2].map(|n| Running::start(n, options(), node_options()));
        let map = map(&[nodes[0].addr(), nodes[1].addr()], even_odd);
        nodes.iter().for_each(|node| node.publish(&map));
        let snapshot = SnapshotCell::new(Map::empty(settings()));
        snapshot.publish(map);
        let (changed, changes) = watch::channel(0);
        let (ready, hints) = (Arc::new(|| true), ClaimHints::default());
        let feed = ClusterFeed { snapshot, changed: changes, ready, hints };
        let routing = RoutingOptions { routes: vec![RouteOptions::store()], ..RoutingOptions::default() };
        let edge = EdgeOptions { workers: 1, ..EdgeOptions::default() };
        let metrics = Metrics::new("test", vec!["/kv/{key}".to_owned()]).unwrap();
        let proxy = Proxy::start(ProxyOptions { edge, routing }, feed, &metrics, Default::default()).unwrap();
        Self { nodes, proxy, _changed: changed }
    }

    /// Entry points that forward requests for [`Self::key`].
    fn entries(&self) -> [(&'static str, SocketAddr); 2] {
        [("proxy", self.proxy.addr()), ("node", self.nodes[0].addr())]
    }

    /// A key that the second node owns.
    fn key() -> String {
        key_of(1)
    }
}

fn send(entry: SocketAddr, method: &str, path: &str, headers: &str, body: &[u8]) -> TestResponse {
    let mut stream = TcpStream::connect(entry).unwrap();
    stream.write_all(head(method, path, headers).as_bytes()).unwrap();
    // The entry point may respond and close the connection before it has read the whole body.
    let _ = stream.write_all(body);
    TestResponse::read(&mut stream)
}

fn put(entry: SocketAddr, path: &str, headers: &str, value: &[u8]) -> TestResponse {
    send(entry, "PUT", path, &format!("Content-Length: {}\r\n{headers}", value.len()), value)
}

#[test]
fn proxy_and_forwarding_node_pass_on_preconditions_and_head_requests() {
    let shop = TestCluster::open();
    let path = format!("/kv/{}", TestCluster::key());
    for (name, entry) in shop.entries() {
        assert_eq!(send(entry, "GET", &path, "", b"").problem(), (404, "no_such_key".to_owned()), "{name}");
        let created = put(entry, &path, "If-None-Match: *\r\n", b"one");
        assert_eq!(created.status, 201, "{name}");
        let etag = created.header("etag").unwrap().to_owned();
        let refused = put(entry, &path, "If-None-Match: *\r\n", b"two");
        assert_eq!(refused.problem(), (412, "condition_failed".to_owned()), "{name}");
        assert_eq!(refused.header("etag"), Some(etag.as_str()), "{name}");
        let unmodified = send(entry, "GET", &path, &format!("If-None-Match: {etag}\r\n"), b"");
        assert_eq!((unmodified.status, unmodified.body.len()), (304, 0), "{name}");
        let head = send(entry, "HEAD", &path, "", b"");
        assert_eq!((head.status, head.body.len(), head.header("content-length")), (200, 0, Some("3")));
        let status = put(entry, &path, &format!("If-Match: {etag}\r\n"), b"").status;
        assert_eq!(status, 204, "{name}: empty value");
        assert_eq!(send(entry, "GET", &path, "", b"").header("content-length"), Some("0"), "{name}");
        assert_eq!(send(entry, "DELETE", &path, "", b"").status, 204, "{name}");
        let without_length = send(entry, "PUT", &path, "", b"");
        assert_eq!(without_length.problem(), (411, "length_required".to_owned()), "{name}");
    }
}

#[test]
fn key_is_the_rest_of_the_path_in_each_spelling_and_is_never_normalised() {
    const PIECES: [&str; 6] = ["a", "/", ".", "/../", "%2F", ";"];
    let mut keys = std::collections::BTreeSet::from(PIECES.map(String::from));
    for _ in 0..2 {
        for key in keys.clone() {
            keys.extend(PIECES.map(|piece| format!("{key}{piece}")));
        }
    }
    let shop = TestCluster::open();
    let entries = shop.entries().map(|(_, entry)| entry);
    for (index, key) in keys.iter().enumerate() {
        let plain = key.replace('%', "%25");
        let created = put(entries[index % 2], &format!("/kv/{plain}"), "", key.as_bytes());
        assert_eq!(created.status, 201, "{key} must be a new key");
        let encoded = plain.replace('/', "%2F").replace('.', "%2e");
        let read = send(entries[index / 2 % 2], "GET", &format!("/kv/{encoded}?a/b"), "", b"");
        assert_eq!(String::from_utf8_lossy(&read.body), *key);
    }
}

#[test]
fn proxy_and_forwarding_node_pass_on_large_uploads_completely() {
    let shop = TestCluster::open();
    let path = format!("/kv/{}", TestCluster::key());
    let large = value(5 * 1024 * 1024 + 17);
    for (name, entry) in shop.entries() {
        let chunked = send(entry, "PUT", &path, "Transfer-Encoding: chunked\r\n", &chunks(&large));
        assert_eq!(chunked.status, 201, "{name}");
        assert!(send(entry, "GET", &path, "", b"").body == large, "{name}");
        assert_eq!(send(entry, "DELETE", &path, "", b"").status, 204, "{name}");

        let mut stream = TcpStream::connect(entry).unwrap();
        let length = format!("Content-Length: {}\r\nExpect: 100-continue\r\n", large.len());
        stream.write_all(head("PUT", &path, &length).as_bytes()).unwrap();
        let mut interim = [0; 25];
        stream.read_exact(&mut interim).unwrap();
        assert_eq!(&interim, b"HTTP/1.1 100 Continue\r\n\r\n", "{name}");
        stream.write_all(&large).unwrap();
        assert_eq!(TestResponse::read(&mut stream).status, 201, "{name}");
        assert!(send(entry, "GET", &path, "", b"").body == large, "{name}");
        assert_eq!(send(entry, "DELETE", &path, "", b"").status, 204, "{name}");
    }
}

/// The client must get the response, not a connection error, whether it has sent none of the value or is still
/// sending it.
#[test]
fn oversized_value_gets_413_from_proxy_and_forwarding_node() {
    let shop = TestCluster::open();
    let path = format!("/kv/{}", TestCluster::key());
    let too_long = value(VALUE_BYTES_MAX + 1);
    for (name, entry) in shop.entries() {
        for _ in 0..4 {
            let unsent = send(entry, "PUT", &path, &format!("Content-Length: {}\r\n", too_long.len()), b"");
            assert_eq!(unsent.problem(), (413, "body_too_large".to_owned()), "{name}: announced, not sent");
            // The client may still send the rest of the upload when the connection is closed. It must get the response
            // all the same.
            let mut stream = TcpStream::connect(entry).unwrap();
            stream.write_all(head("PUT", &path, "Transfer-Encoding: chunked\r\n").as_bytes()).unwrap();
            let mut reader = stream.try_clone().unwrap();
            let reading = std::thread::spawn(move || TestResponse::read(&mut reader));
            let _ = stream.write_all(&chunks(&too_long));
            let response = reading.join().unwrap();
            assert_eq!(response.problem(), (413, "body_too_large".to_owned()), "{name}: cut off under way");
        }
    }
    assert!(!shop.nodes[1].has_key(TestCluster::key().as_bytes()));
}

#[test]
fn upload_to_a_crashing_node_fails_and_keeps_the_old_value() {
    let mut shop = TestCluster::open();
    let (key, large) = (TestCluster::key(), value(4 << 20));
    let path = format!("/kv/{key}");
    let entry = shop.proxy.addr();
    assert_eq!(put(entry, &path, "", b"old").status, 201);
    let mut stream = TcpStream::connect(entry).unwrap();
    let length = format!("Content-Length: {}\r\n", large.len());
    stream.write_all(head("PUT", &path, &length).as_bytes()).unwrap();
    stream.write_all(&large[..3 << 20]).unwrap();
    shop.nodes[1].wait_until_busy();

    let addr = shop.nodes[1].addr();
    let node = shop.nodes[1].node.take().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(node.shutdown(Duration::ZERO));
    let _ = stream.write_all(&large[3 << 20..]);
    assert_eq!(TestResponse::read(&mut stream).problem(), (502, "upstream_reset".to_owned()));

    // The node restarts at its address. A read that arrives during the restart waits for the node.
    let reading = std::thread::spawn({
        let path = path.clone();
        move || send(entry, "GET", &path, "", b"")
    });
    shop.nodes[1].restart_at(addr);
    let response = reading.join().unwrap();
    assert_eq!((response.status, response.body.as_slice()), (200, b"old".as_slice()));
    assert_eq!(put(entry, &path, "", &large).status, 204);
    assert!(send(entry, "GET", &path, "", b"").body == large);
}

/// The owner must also refuse the requests that a router would not forward.
#[test]
fn malformed_request_headers_get_the_same_error_from_proxies_and_nodes() {
    let shop = TestCluster::open();
    let path = format!("/kv/{}", TestCluster::key());
    let owner = ("owner", shop.nodes[1].addr());
    for (name, entry) in shop.entries().into_iter().chain([owner]) {
        for (what, lines, expected) in [
            ("two codings", "Host: a\r\nTransfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n", 400),
            ("a repeated coding", "Host: a\r\nTransfer-Encoding: chunked, chunked\r\n", 400),
            ("an unknown coding", "Host: a\r\nTransfer-Encoding: gzip, chunked\r\n", 400),
            ("no host", "Content-Length: 5\r\n", 400),
            ("two hosts", "Host: a\r\nHost: a\r\nContent-Length: 5\r\n", 400),
            ("a host with a path", "Host: a/b\r\nContent-Length: 5\r\n", 400),
            ("two lengths", "Host: a\r\nContent-Length: 5\r\nContent-Length: 6\r\n", 400),
            // An upgrade is not hostile: the offer is left out, and the request is answered as any other.
            ("an upgrade", "Host: a\r\nConnection: upgrade\r\nUpgrade: websocket\r\n", 404),
        ] {
            let method = if expected == 404 { "GET" } else { "PUT" };
            let mut stream = TcpStream::connect(entry).unwrap();
            let next = format!("GET {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n");
            let body = if expected == 404 { "" } else { "5\r\nvalue\r\n0\r\n\r\n" };
            stream
                .write_all(format!("{method} {path} HTTP/1.1\r\n{lines}\r\n{body}{next}").as_bytes())
                .unwrap();
            let mut answers = String::new();
            let _ = stream.read_to_string(&mut answers);
            assert!(answers.starts_with(&format!("HTTP/1.1 {expected} ")), "{name}, {what}: {answers}");
            let count = if expected == 404 { 2 } else { 1 };
            assert_eq!(answers.matches("HTTP/1.1 ").count(), count, "{name}, {what}: {answers}");
        }
        let mut stream = TcpStream::connect(entry).unwrap();
        stream.write_all(b"CONNECT a:80 HTTP/1.1\r\nHost: a:80\r\nConnection: close\r\n\r\n").unwrap();
        let problem = TestResponse::read(&mut stream).problem();
        assert_eq!(problem, (501, "connect_unsupported".to_owned()), "{name}");
    }
    assert!(!shop.nodes[1].has_key(TestCluster::key().as_bytes()), "nothing was stored");
}

#[test]
fn error_of_an_invalid_key_names_the_configured_route_at_proxies_and_nodes() {
    let shop = TestCluster::open();
    let long = format!("/kv/{}", "x".repeat(4_097));
    for (name, entry) in shop.entries() {
        for (path, reason) in [("/kv/", "key_missing"), ("/kv/%zz", "key_malformed"), (&long, "key_too_long")]
        {
            let response = send(entry, "GET", path, "", b"");
            assert_eq!(response.problem(), (400, reason.to_owned()), "{name}");
            let document: serde_json::Value = serde_json::from_slice(&response.body).unwrap();
            let detail = document["detail"].as_str().unwrap();
            assert!(detail.contains("route `/kv/{key}` is the path segment `key`"), "{name}: {detail}");
        }
    }
}

/// The owner does not count the fields that an entry point adds. Otherwise it would refuse requests that the entry
/// point accepts.
#[test]
fn owner_accepts_as_many_header_fields_as_proxy_and_forwarding_node() {
    let shop = TestCluster::open();
    let path = format!("/kv/{}", TestCluster::key());
    let fields_max = EdgeOptions::default().headers_max;
    // `head` adds fields of its own.
    let own = head("PUT", &path, "Content-Length: 5\r\n").lines().filter(|line| line.contains(": ")).count();
    let with =
        |entry, extra_fields: usize| put(entry, &path, &"X-Field: x\r\n".repeat(extra_fields), b"value");
    let owner = ("owner", shop.nodes[1].addr());
    for (name, entry) in shop.entries().into_iter().chain([owner]) {
        assert!(with(entry, fields_max - own).status < 300, "{name}");
        let problem = with(entry, fields_max - own + 1).problem();
        assert_eq!(problem, (431, "header_too_large".to_owned()), "{name}");
    }
}
