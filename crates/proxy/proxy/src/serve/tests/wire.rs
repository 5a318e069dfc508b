//! HTTP/1.1 with a node, to the byte: each test plays the node on a raw socket and looks at one attempt.

use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::Poll;

use futures_util::future::join_all;
use http::HeaderMap;
use http_body::Frame;
use http_body_util::StreamBody;
use ringway_dispatch::Node;
use ringway_dispatch::nodes::Nodes;
use ringway_http::body::replayable::{AttemptBody, ReplayableBody};
use ringway_http::upstream::{
    CONNECTS_PER_NODE_MAX, Fallback, PreparedRequest, Resend, UpstreamCall, UpstreamPools,
};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::harness::*;
use super::*;
use crate::attempts::forward::{AttemptState, forward};
use crate::attempts::headers::{AttemptHeaders, AttemptRequest};
use crate::attempts::outcome::AttemptFailure;
use crate::options::{RoutingOptions, UpstreamOptions};
use crate::screening::headers::{self};

/// A request without fields of the router.
fn plain_request(parts: &http::request::Parts, body: AttemptBody) -> AttemptRequest<'_> {
    let added_fields = AttemptHeaders {
        host: None,
        via: None,
        generated_id: None,
        owner: None,
        trace: None,
        contract: None,
    };
    AttemptRequest { parts, lines: None, added_fields, body, upgrade: None }
}

/// One worker's upstream state, and the node that the test sends requests to.
struct Side {
    nodes: Rc<Nodes>,
    connections: Rc<UpstreamPools>,
    node: Rc<Node>,
    cluster: Cluster,
    core: Rc<RouterCore>,
    router: crate::Router,
}

impl Side {
    fn of(addr: SocketAddr) -> Self {
        Self::with(addr, UpstreamOptions::default())
    }

    fn with(addr: SocketAddr, options: UpstreamOptions) -> Self {
        Self::among(&[(addr, Alive)], options)
    }

    /// As [`Self::with`], for the first of several nodes.
    fn among(nodes: &[(SocketAddr, Health)], options: UpstreamOptions) -> Self {
        let cluster = Cluster::derived(nodes);
        let router = cluster.router(RoutingOptions { upstream: options, ..brief_hold() });
        let core = router.core();
        let (nodes, connections) =
            (Rc::clone(&core.unnamed_pool().nodes), Rc::clone(&core.dispatcher.connections));
        let node = nodes.at(NodeIndex(0)).unwrap();
        Self { nodes, connections, node, cluster, core, router }
    }

    /// Makes one attempt. Returns its response or its failure, and whether anything was sent.
    async fn attempt_once(
        &self,
        request: Request<Body>,
    ) -> (Result<Response<ringway_http::upstream::UpstreamBody>, AttemptFailure>, bool) {
        let (mut parts, body) = request.into_parts();
        if !parts.headers.contains_key("content-length") {
            headers::frame_body(&mut parts.headers, &parts.method, false, &body);
        }
        let request_body = ReplayableBody::new(body, 64 << 10);
        let response_fault = Cell::new(None);
        let attempt = AttemptState {
            is_through_replica: false,
            admitted: None,
            dispatcher: &self.core.dispatcher,
            lane: None,
            node: &self.node,
            request_body: &request_body,
            claimed: false,
            pool: self.core.unnamed_pool(),
            deadline: None,
            resend: Resend::Possible,
            wait_terms: &|| (Fallback::OwnRule, Duration::MAX),
            sent: Cell::new(false),
            response_fault: &response_fault,
            open_write: None,
            placed: None,
        };
        let outstanding = self.node.pool.begin_request();
        let request = plain_request(&parts, request_body.start_attempt());
        let mut response = None;
        let outcome = forward(outstanding, request, &attempt, &mut response).await;
        assert_eq!(outcome.is_ok(), response.is_some());
        (outcome.map(|()| response.unwrap()), attempt.sent.get())
    }

    /// Expects a response. Returns its status, body and trailers, or how the body broke off.
    async fn expect_response(
        &self,
        request: Request<Body>,
    ) -> Result<(u16, String, Option<HeaderMap>), String> {
        let (result, sent) = self.attempt_once(request).await;
        assert!(sent);
        match result {
            Ok(response) => {
                let status = response.status().as_u16();
                let mut body = Body::upstream(response.into_body());
                let (mut text, mut trailers) = (Vec::new(), None);
                while let Some(frame) = body.frame().await {
                    match frame.map_err(|error| error.to_string())?.into_data() {
                        Ok(data) => text.extend_from_slice(&data),
                        Err(frame) => trailers = frame.into_trailers().ok(),
                    }
                }
                assert!(body.frame().await.is_none(), "an end is an end");
                Ok((status, String::from_utf8(text).unwrap(), trailers))
            }
            Err(AttemptFailure::Lost(reason)) => Err(reason.label().to_owned()),
            Err(_) => panic!("neither an answer nor a loss"),
        }
    }

    fn opened(&self, count: usize) -> bool {
        self.cluster.counted(&format!("ringway_upstream_connections_opened_total{{node=\"n0\"}} {count}"))
    }
}

/// What a scripted node sends after it has read a request, and whether it then closes the connection.
struct Script {
    text: Vec<u8>,
    /// Bytes per segment; 0: all at once.
    by: usize,
    close: bool,
}

/// A node that responds to each request with the next script. It serves one connection at a time.
async fn scripted(scripts: Vec<Script>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::task::spawn_local(async move {
        let mut scripts = scripts.into_iter();
        while let Ok((mut stream, _)) = listener.accept().await {
            stream.set_nodelay(true).unwrap();
            let mut buffer = Vec::new();
            while read_request(&mut stream, &mut buffer).await.is_some() {
                let Some(script) = scripts.next() else { return };
                let by = if script.by == 0 { script.text.len().max(1) } else { script.by };
                for piece in script.text.chunks(by) {
                    if stream.write_all(piece).await.is_err() {
                        break;
                    }
                    // Lets the other side read this piece by itself.
                    for _ in 0..4 {
                        tokio::task::yield_now().await;
                    }
                }
                if script.close {
                    break;
                }
            }
        }
    });
    addr
}

fn script(text: &str, by: usize, close: bool) -> Script {
    Script { text: text.as_bytes().to_vec(), by, close }
}

fn method(method: Method) -> Request<Body> {
    Request::builder().method(method).uri("/kv/a").header("host", "h").body(Body::empty()).unwrap()
}

/// A body fed by the test.
fn fed() -> (mpsc::UnboundedSender<Bytes>, Body) {
    let (feed, mut frames) = mpsc::unbounded_channel();
    let frames = futures_util::stream::poll_fn(move |cx| {
        frames.poll_recv(cx).map(|data| data.map(|data| Ok::<_, BoxError>(Frame::data(data))))
    });
    (feed, Body::boxed(StreamBody::new(frames)))
}

/// Polls once. Returns whether the future is pending.
async fn waits(mut future: Pin<&mut impl Future>) -> bool {
    std::future::poll_fn(|cx| Poll::Ready(future.as_mut().poll(cx).is_pending())).await
}

const CHUNKS: &str = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";

#[test]
fn response_arriving_in_pieces_is_parsed_and_its_connection_reused() {
    run(async {
        let long = "v".repeat(40_000);
        let plain = format!("HTTP/1.1 200 OK\r\ncontent-length: 40000\r\n\r\n{long}");
        let chunks = format!("{CHUNKS}5;x=y\r\nhello\r\n9c40\r\n{long}\r\n0\r\nx-sum: 7\r\n\r\n");
        let both = format!("hello{long}");
        let ok = |body: &str| (200, body.to_owned(), None);
        let mut sum = HeaderMap::new();
        sum.insert("x-sum", "7".parse().unwrap());
        for (verb, text, expected) in [
            (Method::GET, OK, ok("ok")),
            (Method::GET, "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n", ok("")),
            (Method::HEAD, "HTTP/1.1 200 OK\r\ncontent-length: 77\r\n\r\n", ok("")),
            (Method::GET, "HTTP/1.1 204 No Content\r\n\r\n", (204, String::new(), None)),
            (
                Method::GET,
                "HTTP/1.1 304 Not Modified\r\ncontent-length: 7\r\n\r\n",
                (304, String::new(), None),
            ),
            (
                Method::GET,
                "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\nx",
                ok("x"),
            ),
            (Method::GET, &format!("{CHUNKS}2\r\nok\r\n0\r\n\r\n"), ok("ok")),
            (Method::GET, &format!("{CHUNKS}0\r\n\r\n"), ok("")),
            (Method::GET, &format!("{CHUNKS}0\r\nx-sum: 7\r\n\r\n"), (200, String::new(), Some(sum.clone()))),
            (Method::GET, &plain, ok(&long)),
            (Method::GET, &chunks, (200, both, Some(sum))),
        ] {
            let small = text.len() < 1_000;
            for by in [0, if small { 1 } else { 900 }, 7_000] {
                let addr = scripted(vec![script(text, by, false), script(OK, 0, false)]).await;
                let side = Side::of(addr);
                let response = side.expect_response(method(verb.clone())).await.unwrap();
                assert!(response == expected, "{text:.80} by {by}: {response:.200?}");
                assert_eq!(side.node.pool.idle_count(), 1, "{text:.80} by {by}");
                assert_eq!(side.expect_response(get()).await.unwrap().1, "ok");
                assert!(side.opened(1), "{text:.80} by {by}: the connection was used again");
            }
        }
    });
}

#[test]
fn last_response_before_a_node_closes_its_connection_is_received_completely() {
    run(async {
        for text in [
            "HTTP/1.1 200 OK\r\n\r\nok",
            "HTTP/1.0 200 OK\r\n\r\nok",
            "HTTP/1.0 200 OK\r\nconnection: keep-alive\r\ncontent-length: 2\r\n\r\nok",
            "HTTP/1.1 200 OK\r\nconnection: x, Close\r\ncontent-length: 2\r\n\r\nok",
            "HTTP/1.1 200 OK\r\nconnection: close\r\ntransfer-encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n",
            "HTTP/1.1 200 OK\r\ntransfer-encoding: identity\r\n\r\nok",
            "HTTP/1.1 200 OK\r\ncontent-length: 9\r\ntransfer-encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n",
            "HTTP/1.0 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n",
            "HTTP/1.1 200 OK\r\nkeep-alive: timeout=0\r\ncontent-length: 2\r\n\r\nok",
        ] {
            for by in [0, 1] {
                let addr = scripted(vec![script(text, by, true), script(OK, 0, false)]).await;
                let side = Side::of(addr);
                assert_eq!(
                    side.expect_response(get()).await,
                    Ok((200, "ok".to_owned(), None)),
                    "{text} by {by}"
                );
                assert_eq!(side.node.pool.idle_count(), 0, "{text} by {by}");
                assert_eq!(side.expect_response(put("v")).await.unwrap().0, 200);
                assert!(side.opened(2));
            }
        }
    });
}

#[test]
fn request_with_a_malformed_or_truncated_response_fails_and_closes_its_connection() {
    run(async {
        let protocol = Reason::UpstreamProtocol.label();
        let reset = Reason::UpstreamReset.label();
        let cut = "the backend closed the connection in the middle of its response";
        for (text, expected) in [
            ("", reset),
            ("HTTP/1.1 200 OK\r\ncontent-le", reset),
            ("HTTP/1.1 100 Continue\r\n\r\n", reset),
            ("nonsense\r\n\r\n", protocol),
            ("HTTP/1.1 101 Switching Protocols\r\nupgrade: x\r\n\r\n", protocol),
            ("HTTP/1.1 200 OK\r\ncontent-length: 2\r\ncontent-length: 3\r\n\r\nokk", protocol),
            ("HTTP/1.1 200 OK\r\ntransfer-encoding: gzip, chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n", protocol),
            ("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\nx\r\n", protocol),
            ("HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\nok", cut),
            ("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nok\r\n", cut),
            ("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n", cut),
        ] {
            let addr = scripted(vec![script(text, 0, true), script(OK, 0, false)]).await;
            let side = Side::of(addr);
            assert_eq!(side.expect_response(put("v")).await, Err(expected.to_owned()), "{text:?}");
            assert_eq!(side.node.pool.idle_count(), 0);
            assert_eq!(side.expect_response(put("v")).await.unwrap().1, "ok");
            assert!(side.opened(2), "{text:?}");
        }
        let large = format!("HTTP/1.1 200 OK\r\nx: {}\r\n\r\n", "v".repeat(70_000));
        let side = Side::of(scripted(vec![script(&large, 0, true)]).await);
        assert_eq!(side.expect_response(get()).await, Err(protocol.to_owned()));
    });
}

#[test]
fn surplus_bytes_after_a_response_close_the_upstream_connection() {
    run(async {
        for (verb, text, expected) in [
            (Method::GET, "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nokHTTP/1.1 200 OK\r\n", (200, "ok")),
            (Method::GET, "HTTP/1.1 204 No Content\r\n\r\nx", (204, "")),
            (Method::HEAD, "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok", (200, "")),
            (Method::GET, &format!("{CHUNKS}2\r\nok\r\n0\r\n\r\nx"), (200, "ok")),
            (Method::GET, &format!("{CHUNKS}2\r\nok\r\n1\r\nx\r\n0\r\n\r\nx"), (200, "okx")),
        ] {
            // The response is sent in one piece, then with its last byte in a segment of its own, then byte by byte.
            for by in [0, text.len() - 1, 1] {
                let addr = scripted(vec![script(text, by, false), script(OK, 0, false)]).await;
                let side = Side::of(addr);
                let (status, body, _) = side.expect_response(method(verb.clone())).await.unwrap();
                assert_eq!((status, body.as_str()), expected, "{text:?} by {by}");
                let is_closed = || {
                    side.connections.sweep(Instant::now());
                    side.node.pool.idle_count() == 0
                };
                eventually(is_closed).await;
                assert_eq!(side.expect_response(put("v")).await.unwrap().1, "ok");
                assert!(side.opened(2), "{text:?} by {by}");
            }
        }
    });
}

#[test]
fn early_response_is_forwarded_during_the_upload() {
    run(async {
        for size in [2, 100_000] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let side = Side::of(listener.local_addr().unwrap());
            let (feed, body) = fed();
            feed.send(Bytes::from_static(b"begin")).unwrap();
            let node = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut received = Vec::new();
                read_until(&mut stream, &mut received, b"5\r\nbegin\r\n").await.unwrap();
                let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {size}\r\n\r\n");
                stream.write_all(head.as_bytes()).await.unwrap();
                stream.write_all(&vec![b'v'; size - 1]).await.unwrap();
                (stream, received)
            };
            let ((result, _), (mut stream, mut received)) = tokio::join!(side.attempt_once(put(body)), node);
            let Ok(response) = result else { panic!("no answer") };
            let mut body = Body::upstream(response.into_body());
            let mut length = body.frame().await.unwrap().unwrap().into_data().unwrap().len();
            // The node sends the last byte of its response only after it has read the rest of the request.
            feed.send(Bytes::from(vec![b'w'; 300_000])).unwrap();
            drop(feed);
            let node = async {
                read_until(&mut stream, &mut received, b"\r\n0\r\n\r\n").await.unwrap();
                stream.write_all(b"!").await.unwrap();
            };
            let rest = async {
                while let Some(frame) = body.frame().await {
                    length += frame.unwrap().into_data().unwrap().len();
                }
                length
            };
            let (length, ()) = tokio::join!(rest, node);
            assert_eq!(length, size);
            assert_eq!(side.node.pool.idle_count(), 1, "both were read and sent to their ends");
            assert!(received.len() > 300_000);
        }
    });
}

#[test]
fn response_413_is_received_from_a_node_that_stopped_reading_the_upload() {
    run(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let side = Side::of(listener.local_addr().unwrap());
        let refuse = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            read_until(&mut stream, &mut Vec::new(), b"\r\n\r\n").await.unwrap();
            stream.write_all(b"HTTP/1.1 413 Too Large\r\ncontent-length: 2\r\n\r\nno").await.unwrap();
            stream
        };
        // More than the socket's buffers hold.
        let upload = put(vec![7; 16 << 20]);
        let (response, mut stream) = tokio::join!(side.expect_response(upload), refuse);
        assert_eq!(response, Ok((413, "no".to_owned(), None)));
        assert_eq!(side.node.pool.idle_count(), 0);
        let mut rest = Vec::new();
        let _ = stream.read_to_end(&mut rest).await;
        assert!(rest.len() < 16 << 20, "the connection was closed, not filled");
    });
}

#[test]
fn connection_reset_by_a_node_during_an_upload_is_reported_as_reset() {
    run(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let side = Side::of(listener.local_addr().unwrap());
        let reset = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut some = [0; 1_000];
            stream.read_exact(&mut some).await.unwrap();
        };
        let ((result, sent), ()) = tokio::join!(side.attempt_once(put(vec![7; 16 << 20])), reset);
        assert!(matches!(result, Err(AttemptFailure::Lost(Reason::UpstreamReset))) && sent);
    });
}

#[test]
fn idle_connection_is_not_reused_after_its_node_closed_it_or_sent_data() {
    run(async {
        for talk in [&b""[..], b"HTTP/1.1 408 Request Timeout\r\ncontent-length: 0\r\n\r\n"] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let side = Side::of(listener.local_addr().unwrap());
            let serve = async |mut stream: TcpStream| {
                read_request(&mut stream, &mut Vec::new()).await.unwrap();
                stream.write_all(OK.as_bytes()).await.unwrap();
                stream
            };
            let first = async { serve(listener.accept().await.unwrap().0).await };
            let (response, mut stream) = tokio::join!(side.expect_response(get()), first);
            assert_eq!((response.unwrap().0, side.node.pool.idle_count()), (200, 1));
            stream.write_all(talk).await.unwrap();
            let kept = (!talk.is_empty()).then_some(stream);
            eventually(|| side.node.pool.idle_is_closed()).await;
            let second = async { serve(listener.accept().await.unwrap().0).await };
            let (response, _) = tokio::join!(side.expect_response(put("v")), second);
            assert_eq!(response, Ok((200, "ok".to_owned(), None)), "a write, and nothing was lost");
            assert!(side.opened(2));
            drop(kept);
        }
    });
}

#[test]
fn request_counts_as_unsent_if_its_connection_accepted_no_byte() {
    run(async {
        for back in [true, false] {
            let listener =
                TcpListener::bind(("127.0.0.1", ringway_testkit::ports::free_port())).await.unwrap();
            let addr = listener.local_addr().unwrap();
            let side = Side::of(addr);
            let first = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                read_request(&mut stream, &mut Vec::new()).await.unwrap();
                stream.write_all(OK.as_bytes()).await.unwrap();
                stream
            };
            let (response, stream) = tokio::join!(side.expect_response(get()), first);
            assert_eq!(response.unwrap().0, 200);
            drop(listener);
            let node = match back {
                true => Some(FakeNode::on(TcpListener::bind(addr).await.unwrap(), [])),
                false => None,
            };
            // Resets the connection. The runtime has not noticed that when the request is sent, so the write fails.
            socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO)).unwrap();
            drop(stream.into_std().unwrap());
            assert!(!side.node.pool.idle_is_closed());
            match node {
                Some(node) => {
                    assert_eq!(call(&side.router, put("value")).await.0, 200);
                    assert_eq!(node.requests()[0].1, b"value", "whole, on another connection");
                }
                None => {
                    assert_eq!(error(&side.router, put("value")).await, fails(502, Reason::UpstreamRefused))
                }
            }
        }
    });
}

#[test]
fn connection_over_the_idle_timeout_is_not_reused() {
    run(async {
        let node = FakeNode::start([]).await;
        let options = UpstreamOptions { idle_timeout: Duration::from_secs(20), ..UpstreamOptions::default() };
        let side = Side::with(node.addr, options);
        assert_eq!(side.expect_response(get()).await.unwrap().0, 200);
        side.connections.set_last_request(Instant::now() + Duration::from_secs(19));
        assert_eq!(side.expect_response(get()).await.unwrap().0, 200);
        assert!(side.opened(1));
        side.connections.set_last_request(Instant::now() + Duration::from_secs(21));
        assert_eq!(side.expect_response(get()).await.unwrap().0, 200);
        assert!(side.opened(2));
        side.connections.sweep(Instant::now() + Duration::from_secs(19));
        assert_eq!(side.node.pool.idle_count(), 1);
        side.connections.sweep(Instant::now() + Duration::from_secs(21));
        assert_eq!(side.node.pool.idle_count(), 0);
    });
}

#[test]
fn idle_connections_are_limited_per_node() {
    run(async {
        let node = FakeNode::start([]).await;
        let side =
            Side::with(node.addr, UpstreamOptions { idle_per_node_max: 2, ..UpstreamOptions::default() });
        join_all((0..5).map(|_| side.expect_response(get()))).await;
        assert_eq!(side.node.pool.idle_count(), 2);
    });
}

#[test]
fn older_idle_upstream_connections_are_closed_when_connections_max_is_reached() {
    run(async {
        let nodes = [FakeNode::start([]).await, FakeNode::start([]).await].map(|node| (node.addr, Alive));
        let options = UpstreamOptions { connections_max: 5, ..UpstreamOptions::default() };
        let mut side = Side::among(&nodes, options);
        let (first, second) = (Rc::clone(&side.node), side.nodes.at(NodeIndex(1)).unwrap());
        let ask = async |side: &Side, count: usize| {
            for response in join_all((0..count).map(|_| side.expect_response(get()))).await {
                assert_eq!(response.unwrap().0, 200, "nobody is refused for it");
            }
        };
        // Connections in use are not closed, and no request waits: eight concurrent requests open eight connections.
        ask(&side, 8).await;
        assert_eq!(first.pool.idle_count(), 8);

        side.node = Rc::clone(&second);
        ask(&side, 1).await;
        assert_eq!(
            (first.pool.idle_count(), second.pool.idle_count()),
            (8, 1),
            "a moment ago nobody was idle"
        );
        side.connections.set_last_request(Instant::now() + Duration::from_secs(1));
        // One of the two requests reuses its node's connection. For the other one, the older half of the first node's
        // idle connections is closed.
        ask(&side, 2).await;
        assert_eq!((first.pool.idle_count(), second.pool.idle_count()), (4, 2));
        ask(&side, 5).await;
        assert_eq!((first.pool.idle_count(), second.pool.idle_count()), (0, 5));

        let options = UpstreamOptions { connections_max: 6, ..UpstreamOptions::default() };
        let mut side = Side::among(&nodes, options);
        let first = Rc::clone(&side.node);
        ask(&side, 5).await;
        side.connections.set_last_request(Instant::now() + Duration::from_secs(1));
        side.node = side.nodes.at(NodeIndex(1)).unwrap();
        ask(&side, 1).await;
        assert_eq!(first.pool.idle_count(), 5, "what the bound allows is kept");
    });
}

#[test]
fn upload_with_wrong_content_length_fails_and_closes_its_connection() {
    run(async {
        for (length, parts) in [("4", ["abc", "de"]), ("9", ["abc", "de"])] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let side = Side::of(listener.local_addr().unwrap());
            let (feed, body) = fed();
            let mut request = put(body);
            request.headers_mut().insert("content-length", length.parse().unwrap());
            let node = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                feed.send(Bytes::from_static(parts[0].as_bytes())).unwrap();
                let mut received = Vec::new();
                read_until(&mut stream, &mut received, b"abc").await.unwrap();
                feed.send(Bytes::from_static(parts[1].as_bytes())).unwrap();
                drop(feed);
                let end = stream.read_to_end(&mut received).await.unwrap_err();
                assert_eq!(end.kind(), std::io::ErrorKind::ConnectionReset);
                String::from_utf8(received).unwrap()
            };
            let ((result, sent), received) = tokio::join!(side.attempt_once(request), node);
            assert!(matches!(result, Err(AttemptFailure::RequestFailed(Reason::RequestBody))) && sent);
            let body = received.split("\r\n\r\n").nth(1).unwrap();
            assert!(body.len() <= length.parse().unwrap() && side.node.pool.idle_count() == 0, "{body}");
        }
    });
}

#[test]
fn cancelled_request_or_response_resets_its_upstream_connection() {
    run(async {
        for answered in [false, true] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let side = Side::of(listener.local_addr().unwrap());
            let node = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                read_until(&mut stream, &mut Vec::new(), b"\r\n\r\n").await.unwrap();
                if answered {
                    stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\npart").await.unwrap();
                }
                stream
            };
            let mut attempt = Box::pin(side.attempt_once(get()));
            let mut stream = if answered {
                let ((result, _), stream) = tokio::join!(attempt.as_mut(), node);
                let Ok(response) = result else { panic!("no answer") };
                drop(response);
                stream
            } else {
                tokio::select! { _ = attempt.as_mut() => panic!("answered"), stream = node => stream }
            };
            drop(attempt);
            assert_eq!(
                stream.read(&mut [0; 9]).await.unwrap_err().kind(),
                std::io::ErrorKind::ConnectionReset
            );
            assert!(side.cluster.counted("ringway_upstream_connections{node=\"n0\"} 0"));
        }
    });
}

/// A move waits for such a write. The node's receive buffer is full, which stalls the write as lost packets do.
#[test]
fn given_up_write_that_stays_open_is_not_retransmitted_and_counts_as_unanswered() {
    run(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        socket2::SockRef::from(&listener).set_recv_buffer_size(2_048).unwrap();
        let side = Side::of(listener.local_addr().unwrap());
        let value = "x".repeat(32 << 10);
        let (mut parts, body) = put(value.clone()).into_parts();
        headers::frame_body(&mut parts.headers, &parts.method, false, &body);
        let body = ReplayableBody::new(body, 64 << 10);
        let request = PreparedRequest::new(plain_request(&parts, body.start_attempt())).unwrap();
        let mut call = UpstreamCall::new(
            side.connections
                .lease(&side.node.pool, Fallback::OwnRule, Duration::MAX, Resend::Possible)
                .await
                .unwrap(),
            request,
        );
        let (mut node, sent) = (listener.accept().await.unwrap().0, Cell::new(false));
        let mut first_byte = [0];
        tokio::select! { _ = call.head(&sent) => panic!("answered"), _ = node.peek(&mut first_byte) => {} }

        let is_closed = || side.cluster.counted("ringway_upstream_connections{node=\"n0\"} 0");
        tokio::select! {
            biased;
            () = call.wait_for_answer() => panic!("the node may have the write, so the wait must go on"),
            () = eventually(is_closed) => {}
        }
        let mut received = Vec::new();
        let _ = node.read_to_end(&mut received).await;
        assert!(received.len() < value.len(), "the whole write has arrived");
    });
}

#[test]
fn request_counts_as_sent_after_its_first_byte() {
    run(async {
        let side = Side::of(refused_addr().await);
        let (result, sent) = side.attempt_once(put("v")).await;
        assert!(matches!(result, Err(AttemptFailure::NotSent(Reason::UpstreamRefused))) && !sent);

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let side = Side::of(listener.local_addr().unwrap());
        let transfer = ReplayableBody::new("v".into(), 9);
        let (parts, _) = put("v").into_parts();
        let request = plain_request(&parts, transfer.start_attempt());
        let malformed = Cell::new(None);
        let attempt = AttemptState {
            is_through_replica: false,
            admitted: None,
            dispatcher: &side.core.dispatcher,
            lane: None,
            node: &side.node,
            request_body: &transfer,
            claimed: false,
            pool: side.core.unnamed_pool(),
            deadline: None,
            resend: Resend::Possible,
            wait_terms: &|| (Fallback::OwnRule, Duration::MAX),
            sent: Cell::new(false),
            response_fault: &malformed,
            open_write: None,
            placed: None,
        };
        let sent = &attempt.sent;
        let (outstanding, mut response) = (side.node.pool.begin_request(), None);
        let mut attempt = pin!(forward(outstanding, request, &attempt, &mut response));
        assert!(waits(attempt.as_mut()).await && !sent.get(), "still connecting");
        let node = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            read_request(&mut stream, &mut Vec::new()).await.unwrap();
        };
        tokio::select! { _ = attempt.as_mut() => panic!("answered"), () = node => {} }
        assert!(sent.get());
    });
}

#[test]
fn concurrent_connection_attempts_are_limited_per_node() {
    run(async {
        let node = FakeNode::start([]).await;
        let side = Side::of(node.addr);
        let mut all = pin!(join_all((0..200).map(|_| side.expect_response(get()))));
        assert!(waits(all.as_mut()).await);
        assert_eq!(side.node.pool.connecting(), CONNECTS_PER_NODE_MAX);
        let most = Cell::new(0);
        let watched = std::future::poll_fn(|cx| {
            let polled = all.as_mut().poll(cx);
            most.set(most.get().max(side.node.pool.connecting()));
            polled
        });
        for response in watched.await {
            assert_eq!(response.unwrap().1, "ok");
        }
        assert_eq!(most.get(), CONNECTS_PER_NODE_MAX);
        assert_eq!(node.requests().len(), 200);
        assert_eq!(side.node.pool.connecting(), 0);
    });
}

#[test]
fn requests_awaiting_a_response_do_not_count_as_connection_attempts() {
    run(async {
        let many = 3 * CONNECTS_PER_NODE_MAX;
        let node = FakeNode::start(vec![Act::Hang; many]).await;
        let side = Side::of(node.addr);
        let all = join_all((0..many).map(|_| side.attempt_once(get())));
        let seen = eventually(|| node.requests().len() == many);
        tokio::select! { _ = all => panic!("answered"), () = seen => {} }
    });
}

#[test]
fn connect_timeout_is_reported_to_all_waiting_requests() {
    run(async {
        // The queue of the listener is full and nothing accepts, so connections hang.
        let listener = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
        listener.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
        listener.listen(0).unwrap();
        let addr = listener.local_addr().unwrap().as_socket().unwrap();
        let brief = Duration::from_millis(50);
        let mut queue = Vec::new();
        while let Ok(Ok(stream)) = tokio::time::timeout(brief, TcpStream::connect(addr)).await {
            queue.push(stream);
        }
        // From here on, time advances only when all tasks are idle.
        tokio::time::pause();
        let side = Side::with(addr, UpstreamOptions { connect_timeout: brief, ..UpstreamOptions::default() });
        let began = Instant::now();
        for (forwarded, sent) in join_all((0..100).map(|_| side.attempt_once(put("v")))).await {
            assert!(
                matches!(forwarded, Err(AttemptFailure::NotSent(Reason::UpstreamConnectTimeout))) && !sent
            );
        }
        assert!(began.elapsed() < 2 * brief, "no request waits for a second dial");
        let (result, _) = side.attempt_once(put("v")).await;
        assert!(matches!(result, Err(AttemptFailure::NotSent(Reason::UpstreamConnectTimeout))));
    });
}

#[test]
fn idle_timeout_closes_pooled_connections_even_without_new_requests() {
    run(async {
        let node = FakeNode::start([]).await;
        let mut options = options();
        options.upstream.idle_timeout = Duration::from_millis(200);
        let router = Cluster::derived(&[(node.addr, Alive)]).router(options);
        assert_eq!(call(&router, get()).await.0, 200);
        assert_eq!(node.seen.lock().unwrap().closed, 0);
        eventually(|| node.seen.lock().unwrap().closed == 1).await;
        assert_eq!(call(&router, get()).await.0, 200);
        eventually(|| node.seen.lock().unwrap().closed == 2).await;
    });
}

#[test]
fn backend_gets_the_requests_of_a_hold_a_few_at_a_time() {
    const HELD: usize = 100;
    const SLOTS: usize = ringway_choice::hold::RELEASE_SLOTS;
    run(async {
        let node = FakeNode::start(vec![Act::Hang; HELD + 1]).await;
        let cluster = Cluster::derived(&[]);
        cluster.ready.store(false, Ordering::Relaxed);
        let mut options = options();
        options.headers.plain_backends = true;
        (options.hold.time, options.upstream.total_timeout) =
            (Duration::from_secs(600), Duration::from_secs(900));
        let router = cluster.router(options);
        let held = || router.core().dispatcher.hold_capacity.lock().unwrap().requests();
        let later = async {
            // The others wait for a slot twice as long as they have come after the first request.
            eventually(|| held() == 1).await;
            skip(Duration::from_secs(100)).await;
            join_all((0..HELD).map(|_| call(&router, get()))).await
        };
        let release = async {
            eventually(|| held() == HELD + 1).await;
            cluster.ready.store(true, Ordering::Relaxed);
            cluster.publish(map(Ownership::Derived, 0, &[(node.addr, Alive)]));
            eventually(|| node.requests().len() >= SLOTS).await;
            tokio::time::sleep(Duration::from_millis(300)).await;
        };
        tokio::select! {
            response = call(&router, get()) => panic!("the backend does not respond, but: {response:?}"),
            responses = later => panic!("the backend does not respond, but: {responses:?}"),
            () = release => {}
        }
        let sent = node.requests().len();
        assert!(sent <= SLOTS + 1, "{sent} requests are open at once");
    });
}

#[test]
fn held_requests_share_few_connections_to_a_node_that_has_recovered() {
    const HELD: usize = 400;
    run(async {
        let addr = refused_addr().await;
        let router = Cluster::derived(&[(addr, Alive)]).router(options());
        let all = join_all((0..HELD).map(|_| call(&router, get())));
        let returns = async {
            eventually(|| router.core().dispatcher.hold_capacity.lock().unwrap().requests() == HELD).await;
            FakeNode::on(tokio::net::TcpListener::bind(addr).await.unwrap(), [])
        };
        let (responses, node) = tokio::join!(all, returns);
        assert!(responses.iter().all(|(status, _)| *status == 200));
        let connections = node.seen.lock().unwrap().connections;
        // Few connections are opened at the same time, so most requests get a connection that another request has
        // returned.
        assert!(connections < HELD / 2, "{connections} connections for {HELD} requests");
    });
}
