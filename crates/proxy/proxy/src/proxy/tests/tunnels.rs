//! Connections that change to another protocol, such as WebSockets.

#![expect(clippy::disallowed_methods, reason = "these tests wait for what threads of the proxy do")]

use std::net::Shutdown;

use ringway_http::tls::UpstreamTls;

use ringway_testkit::wait::eventually;

use super::*;
use crate::test_tls::{Authority, server_config};

pub(super) const ASKED: &str =
    "GET /kv/room HTTP/1.1\r\nHost: x\r\nConnection: keep-alive, Upgrade\r\nUpgrade: websocket\r\n\r\n";
pub(super) const SWITCHED: &str =
    "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\r\n";
/// How long a test waits for something that must happen.
pub(super) const SOON: Duration = Duration::from_secs(60);

/// A node that switches protocols, sends `hello`, reads to the client's end, and echoes what it read.
fn echo() -> SocketAddr {
    echo_over(|stream| stream)
}

/// As [`echo`], on connections that are wrapped first.
fn echo_over<S: Read + Write>(wrap: impl Fn(TcpStream) -> S + Clone + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let wrap = wrap.clone();
            std::thread::spawn(move || {
                let mut stream = wrap(stream.unwrap());
                let head = read_head(&mut stream);
                assert!(
                    head.contains("\r\nConnection: Upgrade\r\n")
                        && head.contains("\r\nUpgrade: websocket\r\n"),
                    "{head}"
                );
                stream.write_all(format!("{SWITCHED}hello").as_bytes()).unwrap();
                let mut received = Vec::new();
                let _ = stream.read_to_end(&mut received);
                let _ = stream.write_all(&received);
            });
        }
    });
    addr
}

/// A client whose connection is a tunnel, after the node's greeting.
fn tunnel(proxy: &Proxy, early: &str) -> TcpStream {
    let mut stream = TcpStream::connect(proxy.addr()).unwrap();
    stream.set_read_timeout(Some(SOON)).unwrap();
    stream.write_all(format!("{ASKED}{early}").as_bytes()).unwrap();
    let head = read_head(&mut stream);
    assert!(head.starts_with("HTTP/1.1 101 ") && head.contains("\r\nUpgrade: websocket\r\n"), "{head}");
    assert!(head.contains("\r\nConnection: Upgrade\r\n"), "{head}");
    let mut greeting = [0; 5];
    stream.read_exact(&mut greeting).unwrap();
    assert_eq!(&greeting, b"hello");
    stream
}

pub(super) fn until(metrics: &Metrics, line: &str) {
    eventually(line, || metrics.encode().unwrap().lines().any(|found| found == line).then_some(()));
}

#[test]
fn tunnel_carries_bytes_both_ways_until_either_side_ends() {
    passes_both_ways(echo(), None);
    let authority = Authority::new();
    let config = Arc::new(server_config(&authority.issue(&["127.0.0.1"]), None));
    let node = echo_over(move |stream| {
        rustls::StreamOwned::new(rustls::ServerConnection::new(config.clone()).unwrap(), stream)
    });
    passes_both_ways(node, Some(UpstreamTls::load(authority.trusted()).unwrap()));
}

fn passes_both_ways(node: SocketAddr, tls: Option<UpstreamTls>) {
    let (proxy, _version, metrics) = proxy_on(node, |options| options.upstream.tls = tls);
    let mut stream = tunnel(&proxy, "early, ");
    until(&metrics, "ringway_tunnels 1");
    let large = "x".repeat(1 << 20);
    let mut writing = stream.try_clone().unwrap();
    let sent = large.clone();
    std::thread::spawn(move || {
        writing.write_all(sent.as_bytes()).unwrap();
        writing.shutdown(Shutdown::Write).unwrap();
    });
    let mut received = String::new();
    stream.read_to_string(&mut received).unwrap();
    assert!(received == format!("early, {large}"), "{} bytes", received.len());
    until(&metrics, "ringway_tunnels_ended_total{cause=\"finished\"} 1");
    until(&metrics, "ringway_tunnels 0");
}

#[test]
fn tunnel_is_closed_when_its_partition_moves_or_the_idle_timeout_expires() {
    let (feed, version) = feed(echo());
    let snapshot = feed.snapshot.clone();
    let (proxy, metrics) = proxy_by(feed, |_| {});
    let mut stream = tunnel(&proxy, "");
    // A new map that changes nothing for the key must not close the tunnel.
    version.send_modify(|version| *version += 1);
    std::thread::sleep(Duration::from_millis(200));
    until(&metrics, "ringway_tunnels 1");
    snapshot.publish(std::sync::Arc::new(map("127.0.0.1:1".parse().unwrap())));
    version.send_modify(|version| *version += 1);
    assert_eq!(stream.read(&mut [0; 9]).unwrap(), 0, "it ends in order");
    until(&metrics, "ringway_tunnels_ended_total{cause=\"moved\"} 1");

    let brief =
        |options: &mut RoutingOptions| options.upstream.tunnel_idle_timeout = Duration::from_millis(300);
    let (proxy, _version, metrics) = proxy_on(echo(), brief);
    let mut stream = tunnel(&proxy, "");
    assert_eq!(stream.read(&mut [0; 9]).unwrap(), 0);
    until(&metrics, "ringway_tunnels_ended_total{cause=\"idle_timeout\"} 1");
}

#[test]
fn upgrade_over_the_tunnel_limit_gets_503() {
    let (proxy, _version, _) = proxy_on(echo(), |options| options.upstream.tunnels_max = 1);
    let _first = tunnel(&proxy, "");
    assert!(converse(&proxy, &ASKED.replace("keep-alive", "close"), "").starts_with("HTTP/1.1 503 "));
}

#[test]
fn upgrade_gets_502_if_the_node_switches_to_another_protocol() {
    let (other, _) = node_saying("HTTP/1.1 101 Switching Protocols\r\nUpgrade: h2c\r\n\r\n");
    let (proxy, _version, _) = proxy_on(other, |_| {});
    assert!(converse(&proxy, &ASKED.replace("keep-alive", "close"), "").starts_with("HTTP/1.1 502 "));
}

#[test]
fn unsupported_upgrade_offer_is_dropped_and_the_request_forwarded() {
    for request in [
        ASKED.replace("websocket", "h2c"),
        ASKED.replace("websocket", "websocket, h2c"),
        ASKED.replace(", Upgrade", ""),
    ] {
        let (node, seen) = node();
        let (proxy, _version, _) = proxy_on(node, |_| {});
        assert!(converse(&proxy, &request, "ok").starts_with("HTTP/1.1 200 "), "{request}");
        let head = seen.recv().unwrap().to_lowercase();
        assert!(!head.contains("upgrade") && !head.contains("connection"), "{head}");
    }
}
