//! Request bodies: framing, buffering, timeouts and cancellation.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt as _;
use http::{Method, Version};
use http_body::Frame;
use http_body_util::StreamBody;
use ringway_http::edge::BodyIdle;
use tokio::net::TcpListener;

use super::harness::*;
use super::*;
use crate::BoxError;

/// A timeout short enough for a test to wait until it expires.
const BRIEF: Duration = Duration::from_millis(50);

/// A body with these frames and an unknown length.
fn stream(frames: Vec<Result<&'static str, BoxError>>) -> Body {
    let frames =
        frames.into_iter().map(|frame| frame.map(|text| Frame::data(Bytes::from_static(text.as_bytes()))));
    Body::boxed(StreamBody::new(futures_util::stream::iter(frames)))
}

#[test]
fn large_upload_is_sent_completely_after_a_refused_connection() {
    run(async {
        let addr = refused_addr().await;
        let router = Cluster::derived(&[(addr, Alive)]).router(options());
        let value = vec![b'v'; 4 * options().upstream.replay_bytes];
        let upload = call(&router, put(value.clone()));
        let restart = async {
            eventually(|| router.core().dispatcher.hold_capacity.lock().unwrap().requests() == 1).await;
            assert_eq!(
                router.core().dispatcher.hold_capacity.lock().unwrap().bytes(),
                options().upstream.replay_bytes,
                "counted with what it may keep"
            );
            FakeNode::on(TcpListener::bind(addr).await.unwrap(), [])
        };
        let (response, node) = tokio::join!(upload, restart);
        assert_eq!(response, (200, "ok".to_owned()));
        let [(_, received)] = node.requests().try_into().unwrap();
        assert!(received == value);
        let core = router.core();
        let hold_capacity = core.dispatcher.hold_capacity.lock().unwrap();
        assert_eq!((hold_capacity.requests(), hold_capacity.bytes()), (0, 0), "and its room is given back");
    });
}

#[test]
fn request_to_a_silent_node_gets_504_after_its_total_timeout() {
    run(async {
        let node = FakeNode::start([Act::Hang]).await;
        let total = options().upstream.total_timeout;
        let router = Cluster::derived(&[(node.addr, Alive)]).router(options());
        let started = tokio::time::Instant::now();
        let only_timers_are_left = async {
            eventually(|| !node.requests().is_empty()).await;
            tokio::time::pause();
        };
        let (refused, ()) = tokio::join!(error(&router, put("v")), only_timers_are_left);
        assert_eq!(refused, fails(504, Reason::Deadline));
        let elapsed = started.elapsed();
        assert!(elapsed >= total && elapsed < total * 19 / 10, "{elapsed:?}");
    });
}

/// The edge limits the client's pauses. The node's time to respond begins when the whole body is sent.
#[test]
fn client_pauses_during_an_upload_do_not_use_up_the_response_timeout() {
    run(async {
        let node = FakeNode::start([reply(OK), Act::Hang]).await;
        let mut options = options();
        (options.upstream.total_timeout, options.upstream.head_timeout) = (BRIEF, BRIEF);
        let router = Cluster::derived(&[(node.addr, Alive)]).router(options);
        for expected in [200, 504] {
            let (client, mut uploaded) = tokio::sync::mpsc::unbounded_channel();
            let frames = futures_util::stream::poll_fn(move |cx| uploaded.poll_recv(cx));
            let frame =
                |text: &'static str| Ok::<_, BoxError>(Frame::data(Bytes::from_static(text.as_bytes())));
            client.send(frame("ab")).unwrap();
            let pausing = async {
                tokio::time::sleep(BRIEF * 4).await;
                client.send(frame("c")).unwrap();
                drop(client);
            };
            let (response, ()) =
                tokio::join!(call(&router, put(Body::boxed(StreamBody::new(frames)))), pausing);
            assert_eq!(response.0, expected, "{}", response.1);
        }
        assert_eq!(node.requests().len(), 2);
    });
}

#[test]
fn request_body_is_sent_chunked_only_if_its_end_has_not_arrived_yet() {
    run(async {
        let node = FakeNode::start([]).await;
        let router = Cluster::derived(&[(node.addr, Alive)]).router(options());
        let send = |method: Method, version: Version, body: Body| {
            let mut request = put(body);
            *request.method_mut() = method;
            *request.version_mut() = version;
            if version == Version::HTTP_2 {
                *request.uri_mut() = "http://h/kv/a".parse().unwrap();
            }
            call(&router, request)
        };
        let (h1, h2) = (Version::HTTP_11, Version::HTTP_2);
        let text = || stream(vec![Ok("ab"), Ok("c")]);
        let late = || {
            let first =
                futures_util::stream::iter([Ok::<_, BoxError>(Frame::data(Bytes::from_static(b"ab")))]);
            let last = futures_util::stream::once(async {
                tokio::time::sleep(READ_AHEAD_TIME * 2).await;
                Ok(Frame::data(Bytes::from_static(b"c")))
            });
            Body::boxed(StreamBody::new(first.chain(last)))
        };
        let chunks = "2\r\nab\r\n1\r\nc\r\n0\r\n\r\n";
        for (method, version, body, line, sent) in [
            (Method::PUT, h2, Body::empty(), Some("content-length: 0\r"), ""),
            (Method::PUT, h1, Body::empty(), None, ""),
            (Method::GET, h2, Body::empty(), None, ""),
            (Method::DELETE, h2, Body::empty(), None, ""),
            (Method::PUT, h2, Body::from("abc"), Some("content-length: 3\r"), "abc"),
            // A body that has arrived whole is sent with its length, because many backends do not accept chunks.
            (Method::PUT, h2, text(), Some("content-length: 3\r"), "abc"),
            (Method::PUT, h1, text(), Some("content-length: 3\r"), "abc"),
            (Method::GET, h1, text(), Some("content-length: 3\r"), "abc"),
            (Method::PUT, h2, late(), Some("transfer-encoding: chunked\r"), chunks),
            (Method::GET, h1, late(), Some("transfer-encoding: chunked\r"), chunks),
        ] {
            let skipping = async {
                // First the router stops waiting for the end of the body, then the client's pause ends.
                for _ in 0..if sent == chunks { 2 } else { 0 } {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                    skip(READ_AHEAD_TIME).await;
                }
            };
            let (answer, ()) = tokio::join!(send(method.clone(), version, body), skipping);
            assert_eq!(answer.0, 200);
            let (head, body) = node.requests().pop().unwrap();
            let framing: Vec<_> = head
                .lines()
                .filter(|l| l.starts_with("content-length") || l.starts_with("transfer-"))
                .collect();
            assert_eq!(framing.first().copied(), line.map(|l| l.trim_end()), "{method} {version:?}: {head}");
            assert!(framing.len() < 2 && body == sent.as_bytes(), "{method} {version:?}: {head}");
        }
        assert_eq!(node.seen.lock().unwrap().connections, 1, "each of them leaves the connection usable");
    });
}

#[test]
fn empty_chunked_body_is_sent_with_content_length_0() {
    run(async {
        let node = FakeNode::start([reply(MISDIRECTED)]).await;
        let router = Cluster::derived(&[(node.addr, Alive)]).router(options());
        assert_eq!(call(&router, put(stream(vec![]))).await.0, 200);
        for (head, body) in node.requests() {
            assert_eq!(sent_header(&head, "content-length").as_deref(), Some("0"), "{head}");
            assert_eq!((sent_header(&head, "transfer-encoding"), body), (None, vec![]));
        }
        assert_eq!(node.requests().len(), 2);
    });
}

#[test]
fn stalled_upload_gets_408() {
    run(async {
        let node = FakeNode::start([]).await;
        let router = Cluster::derived(&[(node.addr, Alive)]).router(options());
        let idle = BodyIdle { limit: Duration::from_secs(30) };
        let request = put(stream(vec![Ok("ab"), Err(idle.into())]));
        assert_eq!(error(&router, request).await, fails(408, Reason::RequestTimeout));
    });
}

/// The router stops sending the request's body to a node that refuses it, even if the body of the refusal is still to
/// come. The next node needs the whole request, and the router can only buffer a part of it.
#[test]
fn upload_stops_as_soon_as_a_node_answers_421() {
    run(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let (client, mut uploaded) = tokio::sync::mpsc::unbounded_channel();
        let frames = futures_util::stream::poll_fn(move |cx| uploaded.poll_recv(cx));
        let body = Body::boxed(StreamBody::new(frames));
        let kept = options().upstream.replay_bytes;
        let frame = |bytes: usize| Ok::<_, BoxError>(Frame::data(Bytes::from(vec![b'v'; bytes])));
        let router = Cluster::derived(&[(addr, Alive)]).router(options());
        client.send(frame(1_000)).unwrap();
        let nodes = async {
            let (mut first, _) = listener.accept().await.unwrap();
            let mut received = Vec::new();
            read_until(&mut first, &mut received, b"\r\n\r\n").await.unwrap();
            let head = MISDIRECTED.replace("content-length: 0", "content-length: 5");
            first.write_all(head.as_bytes()).await.unwrap();
            // Meanwhile the client sends more than can be buffered.
            for _ in 0..8 {
                tokio::time::sleep(Duration::from_millis(2)).await;
                client.send(frame(kept)).unwrap();
            }
            let _ = first.write_all(b"hello").await;
            let (mut second, _) = listener.accept().await.unwrap();
            drop(client);
            let (_, whole) = read_request(&mut second, &mut Vec::new()).await.unwrap();
            second.write_all(OK.as_bytes()).await.unwrap();
            whole.iter().filter(|byte| **byte == b'v').count()
        };
        let mut upload = std::pin::pin!(call(&router, put(body)));
        let arrived = tokio::select! {
            // Polls the router first. So it reads a refusal that has arrived before the client sends more of the
            // body, even if this thread was delayed.
            biased;
            answer = &mut upload => panic!("it was not sent again: {answer:?}"),
            arrived = nodes => arrived,
        };
        assert_eq!((upload.await, arrived), ((200, "ok".to_owned()), 1_000 + 8 * kept));
    });
}

/// A refusal's body is read only to reuse its connection, and a new connection is faster here.
#[test]
fn retry_does_not_wait_for_the_body_of_a_421() {
    run(async {
        let head = MISDIRECTED.replace("content-length: 0", "content-length: 5");
        let never = Arc::new(tokio::sync::Notify::new());
        let node = FakeNode::start([Act::Parts(head, Arc::clone(&never), "hello".to_owned())]).await;
        let router = Cluster::derived(&[(node.addr, Alive)]).router(options());
        assert_eq!(call(&router, put("v")).await, (200, "ok".to_owned()));
        assert_eq!(node.seen.lock().unwrap().connections, 2);
    });
}
