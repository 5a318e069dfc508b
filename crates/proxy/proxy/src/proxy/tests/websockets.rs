//! WebSockets of clients that speak HTTP/2 (RFC 8441), to nodes that speak HTTP/1.1.

use std::future::poll_fn;
use std::net::Shutdown;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use h2::ext::Protocol;
use h2::{RecvStream, SendStream};
use http::{HeaderMap, Method, Request, StatusCode};
use http_body_util::{BodyStream, StreamBody};
use ringway_http::websocket::accept_of;
use socket2::SockRef;
use tokio::net::TcpStream as ClientSocket;
use tower::ServiceExt as _;

use super::tunnels::{SOON, until};
use super::*;
use crate::layer;

/// More than all buffers between a client and a node hold.
const FLOOD_BYTES: usize = 16 << 20;

/// A node that accepts a WebSocket, sends `hello`, and then runs `serve`.
fn node_that(serve: impl Fn(TcpStream) + Clone + Send + 'static) -> SocketAddr {
    node_answering(move |key, mut stream| {
        let accept = accept_of(key);
        let head = format!(
            "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
             Sec-WebSocket-Accept: {accept}\r\nSec-WebSocket-Protocol: chat\r\n\r\nhello"
        );
        stream.write_all(head.as_bytes()).unwrap();
        serve(stream);
    })
}

/// A node that expects a WebSocket handshake as from a client of HTTP/1.1. It calls `response` with the key that it
/// received.
fn node_answering(response: impl Fn(&str, TcpStream) + Clone + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let response = response.clone();
            std::thread::spawn(move || {
                let mut stream = stream.unwrap();
                let head = read_head(&mut stream);
                assert!(head.starts_with("GET /kv/room?x=1 HTTP/1.1\r\n"), "{head}");
                for line in
                    ["Host: h", "Connection: Upgrade", "Upgrade: websocket", "Sec-WebSocket-Protocol: chat"]
                {
                    assert_eq!(head.lines().filter(|found| *found == line).count(), 1, "{line} in {head}");
                }
                assert!(!head.to_lowercase().contains("content-length"), "{head}");
                let keys = head.lines().filter_map(|line| line.strip_prefix("Sec-WebSocket-Key: "));
                let keys: Vec<_> = keys.collect();
                let [key] = keys[..] else { panic!("{head}") };
                response(key, stream);
            });
        }
    });
    addr
}

/// A node that echoes what it receives.
fn echo() -> SocketAddr {
    node_that(|mut stream| {
        let mut buffer = [0; 4_096];
        while let Ok(count @ 1..) = stream.read(&mut buffer) {
            if stream.write_all(&buffer[..count]).is_err() {
                return;
            }
        }
    })
}

pub(super) async fn soon<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(SOON, future).await.expect("it happens soon")
}

pub(super) async fn client(proxy: &Proxy) -> SendRequest<Bytes> {
    client_with_window(proxy, 65_535).await
}

/// A client whose streams have this receive window.
async fn client_with_window(proxy: &Proxy, bytes: u32) -> SendRequest<Bytes> {
    let socket = ClientSocket::connect(proxy.addr()).await.unwrap();
    // Otherwise a window update may wait 40 ms for an acknowledgement.
    socket.set_nodelay(true).unwrap();
    let mut builder = h2::client::Builder::new();
    let (client, connection) = builder.initial_window_size(bytes).handshake(socket).await.unwrap();
    tokio::spawn(connection);
    client.ready().await.unwrap()
}

/// An extended CONNECT.
fn open_websocket(
    client: &mut SendRequest<Bytes>,
    protocol: &'static str,
) -> (ResponseFuture, SendStream<Bytes>) {
    let request = Request::builder()
        .method(Method::CONNECT)
        .uri("http://h/kv/room?x=1")
        .extension(Protocol::from_static(protocol))
        .header("sec-websocket-protocol", "chat")
        .header("sec-websocket-key", "none of the client's")
        .body(())
        .unwrap();
    client.send_request(request, false).unwrap()
}

/// A client's end of a tunnel.
struct WebSocket {
    sender: SendStream<Bytes>,
    receiver: RecvStream,
    /// Bytes that were received and not yet read.
    buffered: Vec<u8>,
}

impl WebSocket {
    /// A tunnel whose node has sent `hello`.
    async fn open(client: &mut SendRequest<Bytes>) -> Self {
        soon(async {
            while !client.is_extended_connect_protocol_enabled() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        })
        .await;
        let (response, sender) = open_websocket(client, "websocket");
        let response = soon(response).await.unwrap();
        assert_eq!(response.status(), StatusCode::OK);
        let headers = response.headers();
        assert_eq!(headers["sec-websocket-protocol"], "chat");
        for name in ["connection", "upgrade", "sec-websocket-accept", "content-length"] {
            assert!(!headers.contains_key(name), "{headers:?}");
        }
        let mut socket = Self { sender, receiver: response.into_body(), buffered: Vec::new() };
        assert_eq!(socket.read(5).await.unwrap(), b"hello");
        socket
    }

    /// Reads this many bytes, or fewer at the end.
    async fn read(&mut self, bytes: usize) -> Result<Vec<u8>, h2::Error> {
        while self.buffered.len() < bytes {
            let Some(data) = soon(self.receiver.data()).await else { break };
            let data = data?;
            self.receiver.flow_control().release_capacity(data.len())?;
            self.buffered.extend_from_slice(&data);
        }
        let rest = self.buffered.split_off(bytes.min(self.buffered.len()));
        Ok(std::mem::replace(&mut self.buffered, rest))
    }

    fn send(&mut self, bytes: impl Into<Bytes>, last: bool) {
        self.sender.send_data(bytes.into(), last).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn http2_websockets_share_a_connection_with_other_requests() {
    let (proxy, _version, metrics) = proxy_with(echo(), |options| {
        options.edge.idle_timeout = Duration::from_millis(50);
    });
    // Far smaller than a message.
    let mut client = client_with_window(&proxy, 1_000).await;
    let (mut first, mut second) = (WebSocket::open(&mut client).await, WebSocket::open(&mut client).await);
    until(&metrics, "ringway_tunnels 2");
    until(&metrics, "ringway_requests_in_flight 0");
    // The connection is not idle while it has a tunnel.
    tokio::time::sleep(Duration::from_millis(200)).await;
    let large: Vec<u8> = (0..1 << 20).map(|at: u32| (at % 251) as u8).collect();
    first.send(large.clone(), false);
    second.send("small", false);
    assert_eq!(second.read(5).await.unwrap(), b"small");
    assert!(first.read(large.len()).await.unwrap() == large);

    let plain = Request::get("http://h/none").body(()).unwrap();
    let (response, _) = client.send_request(plain, true).unwrap();
    assert_eq!(soon(response).await.unwrap().status(), StatusCode::NOT_FOUND);

    first.send("", true);
    assert_eq!(first.read(1).await.unwrap(), b"", "the node ends when the client has");
    until(&metrics, "ringway_tunnels_ended_total{cause=\"finished\"} 1");
    second.send("still there", false);
    assert_eq!(second.read(11).await.unwrap(), b"still there");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn half_closed_http2_websocket_delivers_the_remaining_data() {
    let (proxy, _version, metrics) = proxy_on(
        node_that(|mut stream| {
            let mut received = Vec::new();
            stream.read_to_end(&mut received).unwrap();
            stream.write_all(&received).unwrap();
        }),
        |_| {},
    );
    let mut socket = WebSocket::open(&mut client(&proxy).await).await;
    socket.send("the client ends first", true);
    assert_eq!(socket.read(usize::MAX).await.unwrap(), b"the client ends first");
    until(&metrics, "ringway_tunnels_ended_total{cause=\"finished\"} 1");

    let (sender, heard) = mpsc::channel();
    let (proxy, _version, metrics) = proxy_on(
        node_that(move |mut stream| {
            stream.shutdown(Shutdown::Write).unwrap();
            let mut received = String::new();
            stream.read_to_string(&mut received).unwrap();
            sender.send(received).unwrap();
        }),
        |_| {},
    );
    let mut socket = WebSocket::open(&mut client(&proxy).await).await;
    assert_eq!(socket.read(1).await.unwrap(), b"");
    socket.send("the node ended first", true);
    assert_eq!(heard.recv_timeout(SOON).unwrap(), "the node ended first");
    until(&metrics, "ringway_tunnels_ended_total{cause=\"finished\"} 1");
}

/// Waits until a number has stopped growing.
async fn settled(number: impl Fn() -> usize) -> usize {
    let mut last = number();
    loop {
        tokio::time::sleep(Duration::from_millis(300)).await;
        let now = number();
        if now == last && now > 0 {
            return now;
        }
        last = now;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn slow_client_applies_backpressure_to_its_node() {
    let written = std::sync::Arc::new(AtomicUsize::new(0));
    let counter = std::sync::Arc::clone(&written);
    let (proxy, _version, _) = proxy_on(
        node_that(move |mut stream| {
            let piece = [b'x'; 16 << 10];
            for _ in 0..FLOOD_BYTES / piece.len() {
                stream.write_all(&piece).unwrap();
                counter.fetch_add(piece.len(), Ordering::Relaxed);
            }
        }),
        |_| {},
    );
    let mut socket = WebSocket::open(&mut client(&proxy).await).await;
    let held = soon(settled(|| written.load(Ordering::Relaxed))).await;
    assert!(held < FLOOD_BYTES, "all was taken from the node, and nothing by the client");
    assert_eq!(socket.read(usize::MAX).await.unwrap().len(), FLOOD_BYTES);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn slow_node_applies_backpressure_to_its_client() {
    let (go_on, waits) = mpsc::channel::<()>();
    let waits = std::sync::Arc::new(Mutex::new(waits));
    let (proxy, _version, _) = proxy_on(
        node_that(move |mut stream| {
            waits.lock().unwrap().recv().unwrap();
            let received_bytes = std::io::copy(&mut stream, &mut std::io::sink()).unwrap();
            stream.write_all(received_bytes.to_string().as_bytes()).unwrap();
        }),
        |_| {},
    );
    let WebSocket { mut sender, receiver, buffered } = WebSocket::open(&mut client(&proxy).await).await;
    let sent = std::sync::Arc::new(AtomicUsize::new(0));
    let counter = std::sync::Arc::clone(&sent);
    let sending = tokio::spawn(async move {
        let mut left = FLOOD_BYTES;
        while left > 0 {
            sender.reserve_capacity(left.min(16 << 10));
            let capacity = poll_fn(|cx| sender.poll_capacity(cx)).await.unwrap().unwrap().min(left);
            left -= capacity;
            sender.send_data(vec![b'x'; capacity].into(), left == 0).unwrap();
            counter.fetch_add(capacity, Ordering::Relaxed);
        }
        sender
    });
    let held = soon(settled(|| sent.load(Ordering::Relaxed))).await;
    assert!(held < FLOOD_BYTES, "all was taken from the client, and nothing by the node");
    go_on.send(()).unwrap();
    let mut socket = WebSocket { sender: soon(sending).await.unwrap(), receiver, buffered };
    assert_eq!(socket.read(usize::MAX).await.unwrap(), FLOOD_BYTES.to_string().as_bytes());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn websocket_reset_is_passed_on_to_the_other_side() {
    let (sender, ended) = mpsc::channel();
    let (proxy, _version, metrics) = proxy_on(
        node_that(move |mut stream| {
            sender.send(stream.read(&mut [0]).map_err(|error| error.kind())).unwrap()
        }),
        |_| {},
    );
    let mut client_of_one = client(&proxy).await;
    let mut socket = WebSocket::open(&mut client_of_one).await;
    socket.sender.send_reset(h2::Reason::CANCEL);
    assert_eq!(ended.recv_timeout(SOON).unwrap(), Err(std::io::ErrorKind::ConnectionReset));
    until(&metrics, "ringway_tunnels_ended_total{cause=\"broken\"} 1");
    until(&metrics, "ringway_tunnels 0");

    let (proxy, _version, metrics) = proxy_on(
        node_that(|mut stream| {
            stream.read_exact(&mut [0]).unwrap();
            SockRef::from(&stream).set_linger(Some(Duration::ZERO)).unwrap();
        }),
        |_| {},
    );
    let mut socket = WebSocket::open(&mut client(&proxy).await).await;
    socket.send("x", false);
    assert_eq!(socket.read(1).await.unwrap_err().reason(), Some(h2::Reason::CANCEL));
    until(&metrics, "ringway_tunnels_ended_total{cause=\"broken\"} 1");
}

/// The answer to an extended CONNECT, and its body.
async fn refused(proxy: &Proxy, protocol: &'static str) -> (StatusCode, HeaderMap, String) {
    let (response, _sender) = open_websocket(&mut client(proxy).await, protocol);
    let (head, mut body) = soon(response).await.unwrap().into_parts();
    let mut text = Vec::new();
    while let Some(data) = soon(body.data()).await {
        text.extend_from_slice(&data.unwrap());
    }
    (head.status, head.headers, String::from_utf8(text).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn failed_websocket_handshake_at_the_node_gives_an_error_response() {
    let switched = "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n";
    for (node_says, status, text) in [
        (
            "HTTP/1.1 403 Forbidden\r\nContent-Length: 8\r\nX-Why: age\r\n\r\nnot you.".to_owned(),
            403,
            "not you.",
        ),
        ("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok".to_owned(), 501, "instead of switching protocols"),
        (format!("{switched}\r\n"), 502, "Sec-WebSocket-Accept"),
        (format!("{switched}Sec-WebSocket-Accept: {}\r\n\r\n", accept_of("x")), 502, "Sec-WebSocket-Accept"),
        (switched.replace("websocket", "h2c") + "\r\n", 502, "to another protocol"),
    ] {
        let node_response = node_says.clone();
        let node = node_answering(move |_, mut stream| {
            let _ = stream.write_all(node_response.as_bytes());
            let _ = stream.read(&mut [0]);
        });
        let (proxy, _version, metrics) = proxy_on(node, |_| {});
        let (received_status, headers, body) = refused(&proxy, "websocket").await;
        assert_eq!(received_status, status, "{node_says}: {body}");
        assert!(body.contains(text), "{body}");
        assert_eq!(headers.contains_key("x-why"), status == 403);
        until(&metrics, "ringway_tunnels 0");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn http2_connect_is_refused_unless_it_opens_an_allowed_websocket() {
    let (proxy, _version, _) = proxy_with(echo(), |options| {
        options.routing.upstream.tunnels_max = 1;
        options.edge.health_path = Some("/kv/room".to_owned());
    });
    let (status, _, body) = refused(&proxy, "connect-udp").await;
    assert!(status == 501 && body.contains("upgrade_unsupported"), "{status} {body}");
    let mut client_of_one = client(&proxy).await;
    let plain = Request::builder().method(Method::CONNECT).uri("h:80").body(()).unwrap();
    let (response, _) = client_of_one.send_request(plain, true).unwrap();
    assert_eq!(soon(response).await.unwrap().status(), 501);
    // An HTTP/2 client would mistake a successful response at the health path for an open WebSocket.
    let _socket = WebSocket::open(&mut client_of_one).await;
    assert_eq!(refused(&proxy, "websocket").await.0, 503, "as many as may be");

    // One client was offered WebSockets before the reload, the other one was not.
    let mut routing = (*proxy.reloader().routing()).clone();
    routing.upstream.upgrades = Vec::new();
    let mut client_of_before = client(&proxy).await;
    soon(async {
        while !client_of_before.is_extended_connect_protocol_enabled() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await;
    proxy.reloader().reload(routing, None).unwrap();
    let (response, _sender) = open_websocket(&mut client_of_before, "websocket");
    assert_eq!(soon(response).await.unwrap().status(), 501);
    assert_eq!(refused(&proxy, "websocket").await.0, 400);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn http2_websocket_closes_cleanly_on_partition_move_idle_timeout_or_drain() {
    let (feed, version) = feed(echo());
    let snapshot = feed.snapshot.clone();
    let (proxy, metrics) = proxy_by(feed, |_| {});
    let mut socket = WebSocket::open(&mut client(&proxy).await).await;
    snapshot.publish(std::sync::Arc::new(map("127.0.0.1:1".parse().unwrap())));
    version.send_modify(|version| *version += 1);
    assert_eq!(socket.read(1).await.unwrap(), b"");
    until(&metrics, "ringway_tunnels_ended_total{cause=\"moved\"} 1");

    let (proxy, _version, metrics) = proxy_on(echo(), |options| {
        options.upstream.tunnel_idle_timeout = Duration::from_millis(300);
    });
    let mut socket = WebSocket::open(&mut client(&proxy).await).await;
    assert_eq!(socket.read(1).await.unwrap(), b"");
    until(&metrics, "ringway_tunnels_ended_total{cause=\"idle_timeout\"} 1");

    let (proxy, _version, metrics) = proxy_on(echo(), |_| {});
    let mut client = client(&proxy).await;
    let mut socket = WebSocket::open(&mut client).await;
    // The drain must be the only thing that wakes the tunnel.
    tokio::time::sleep(Duration::from_millis(200)).await;
    let drained = tokio::spawn(proxy.shutdown(SOON));
    assert_eq!(socket.read(1).await.unwrap(), b"");
    drop((socket, client));
    assert_eq!(soon(drained).await.unwrap().aborted, 0);
    until(&metrics, "ringway_tunnels_ended_total{cause=\"drained\"} 1");
}

/// A proxy whose layer wraps both bodies in a task of its own, and may then respond by itself.
fn proxy_with_wrappers(node: SocketAddr, responds_itself: bool) -> (Proxy, watch::Sender<u64>) {
    let wrap = |body| layer::Body::new(StreamBody::new(BodyStream::new(body)));
    let respond = move |request: Request<layer::Body>, next: layer::Next| async move {
        let response = tokio::spawn(next.oneshot(request.map(wrap))).await??;
        let response = if responds_itself { http::Response::default() } else { response };
        Ok::<_, layer::BoxError>(response.map(wrap))
    };
    layers::proxy_with_layer(node, respond)
}

#[tokio::test]
async fn http2_websocket_passes_a_layer_that_wraps_both_bodies() {
    let (proxy, _version) = proxy_with_wrappers(echo(), false);
    let mut socket = WebSocket::open(&mut client(&proxy).await).await;
    socket.sender.send_data(Bytes::from_static(b"ping"), false).unwrap();
    assert_eq!(socket.read(4).await.unwrap(), b"ping");
}

#[tokio::test]
async fn own_success_of_a_layer_opens_no_http2_websocket() {
    let (proxy, _version) = proxy_with_wrappers(echo(), true);
    let mut client = client(&proxy).await;
    ringway_testkit::wait::until("the settings arrive", async || {
        client.is_extended_connect_protocol_enabled()
    })
    .await;
    let (response, _sender) = open_websocket(&mut client, "websocket");
    assert_eq!(soon(response).await.unwrap().status(), StatusCode::NOT_IMPLEMENTED);
}
