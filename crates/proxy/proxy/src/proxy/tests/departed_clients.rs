//! Clients that close their connection while the node has nothing to send.

use std::net::Shutdown;

use super::tunnels::{ASKED, SOON, SWITCHED, until};
use super::*;

const EVENTS: &str = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n9\r\ndata: 1\n\n\r\n";

/// A node that sends `response` and then nothing more. The channel gets a message when its connection has ended.
fn silent_node(response: &'static str) -> (SocketAddr, mpsc::Receiver<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    let (sender, ended) = mpsc::channel();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let (mut stream, sender) = (stream.unwrap(), sender.clone());
            std::thread::spawn(move || {
                read_head(&mut stream);
                stream.write_all(response.as_bytes()).unwrap();
                let _ = stream.read(&mut [0]);
                sender.send(()).unwrap();
            });
        }
    });
    (addr, ended)
}

#[test]
fn client_disconnect_closes_the_connection_to_the_node() {
    for (response, received) in [("", ""), (EVENTS, "data: 1\n\n\r\n")] {
        let (node, ended) = silent_node(response);
        let (proxy, _version, metrics) = proxy_with(node, |options| {
            // No timeout ends the request.
            let (edge, upstream) = (&mut options.edge, &mut options.routing.upstream);
            edge.body_idle_timeout = SOON * 10;
            (upstream.total_timeout, upstream.head_timeout) = (SOON * 10, SOON * 10);
        });
        let mut client = TcpStream::connect(proxy.addr()).unwrap();
        client.write_all(b"GET /kv/news HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
        until(&metrics, "ringway_upstream_connections{node=\"n1\"} 1");
        let mut text = String::new();
        while !text.ends_with(received) {
            let mut byte = [0];
            client.read_exact(&mut byte).unwrap();
            text.push(byte[0].into());
        }
        drop(client);
        ended.recv_timeout(SOON).expect("the connection to the node ends");
        until(&metrics, "ringway_requests_in_flight 0");
        until(&metrics, "ringway_upstream_connections{node=\"n1\"} 0");
    }
}

#[test]
fn websocket_is_closed_soon_after_either_side_half_closes_its_connection() {
    for is_client_first in [true, false] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (proxy, _version, metrics) = proxy_on(listener.local_addr().unwrap(), |_| {});
        let mut client = TcpStream::connect(proxy.addr()).unwrap();
        client.write_all(ASKED.as_bytes()).unwrap();
        let mut node = listener.accept().unwrap().0;
        read_head(&mut node);
        node.write_all(SWITCHED.as_bytes()).unwrap();
        read_head(&mut client);
        until(&metrics, "ringway_tunnels 1");
        let (first, second) = if is_client_first { (client, node) } else { (node, client) };
        first.shutdown(Shutdown::Write).unwrap();
        until(&metrics, "ringway_tunnels_ended_total{cause=\"finished\"} 1");
        until(&metrics, "ringway_tunnels 0");
        drop(second);
    }
}

/// For example the input and the output of a program, whose input ends first.
#[test]
fn half_closed_tunnel_of_a_non_websocket_protocol_stays_open() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (proxy, _version, metrics) = proxy_on(listener.local_addr().unwrap(), |options| {
        options.upstream.upgrades = vec!["tcp".into(), "websocket".into()]
    });
    let half_closed = |protocol: &str| {
        let mut client = TcpStream::connect(proxy.addr()).unwrap();
        client.write_all(ASKED.replace("websocket", protocol).as_bytes()).unwrap();
        let mut node = listener.accept().unwrap().0;
        read_head(&mut node);
        node.write_all(SWITCHED.replace("websocket", protocol).as_bytes()).unwrap();
        read_head(&mut client);
        client.shutdown(Shutdown::Write).unwrap();
        assert_eq!(node.read(&mut [0]).unwrap(), 0);
        (client, node)
    };
    let (mut client, mut node) = half_closed("tcp");
    // A WebSocket that was half closed later ends first.
    let _websocket = half_closed("websocket");
    until(&metrics, "ringway_tunnels_ended_total{cause=\"finished\"} 1");
    until(&metrics, "ringway_tunnels 1");
    node.write_all(b"result").unwrap();
    drop(node);
    let mut output = String::new();
    client.read_to_string(&mut output).unwrap();
    assert_eq!(output, "result");
}
