//! Values above `upstream.replay_bytes` in `claimed` ownership, and the memory for them.

use futures_util::future::join_all;
use proptest::prelude::*;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::{JoinHandle, spawn_local};

use super::harness::*;
use super::*;
use crate::options::KEPT_VALUE_BYTES_MAX;
use crate::router::Routers;
use crate::routing::body_memory::WAITING_STREAMS_MAX;

const MEMORY: usize = 1 << 20;
const LARGE: usize = 100_000;

fn little_memory() -> RoutingOptions {
    let mut options = options();
    options.upstream.body_memory_max = MEMORY;
    options
}

/// A body of unknown length that begins with this many bytes, and ends when the sender is dropped.
fn open_body(length: usize) -> (UnboundedSender<Bytes>, Body) {
    let (client, mut pieces) = unbounded_channel();
    client.send(vec![7; length].into()).unwrap();
    let frames = futures_util::stream::poll_fn(move |cx| {
        pieces.poll_recv(cx).map(|piece| piece.map(|data| Ok::<_, BoxError>(Frame::data(data))))
    });
    (client, Body::boxed(StreamBody::new(frames)))
}

fn chunked(value: &[u8], chunk_bytes: usize) -> Body {
    let (client, body) = open_body(0);
    value.chunks(chunk_bytes).for_each(|chunk| client.send(Bytes::copy_from_slice(chunk)).unwrap());
    body
}

fn start(router: &Router, request: Request<Body>) -> JoinHandle<(u16, String)> {
    let router = router.clone();
    spawn_local(async move { call(&router, request).await })
}

async fn until_gauges(cluster: &Cluster, bytes: usize, waiting: usize) {
    eventually(|| {
        cluster.counted(&format!("ringway_body_memory_bytes {bytes}"))
            && cluster.counted(&format!("ringway_body_memory_waiting_requests {waiting}"))
    })
    .await;
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn value_is_repeated_whole_and_with_one_id_after_a_refusal_and_a_crash(
        length in prop_oneof![65_535..65_539_usize, 1..KEPT_VALUE_BYTES_MAX, Just(KEPT_VALUE_BYTES_MAX)],
        chunk_bytes in prop::option::of(prop_oneof![50..1_000_usize, 1_000..200_000_usize]),
    ) {
        run(async {
            let node = FakeNode::start([reply(MISDIRECTED), reset()]).await;
            let cluster = Cluster::at_epoch_1(&[(node.addr, Alive)]);
            let mut options = options();
            options.hold.limits.bytes = options.upstream.replay_bytes;
            let value: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
            let body = chunk_bytes.map_or_else(|| value.clone().into(), |bytes| chunked(&value, bytes));
            assert_eq!(call(&cluster.router(options), put(body)).await, (200, "ok".to_owned()));
            let copies: [_; 3] = node.requests().try_into().unwrap();
            let id = |head| sent_header(head, "ringway-request-id").unwrap();
            assert!(copies.iter().all(|(head, body)| *body == value && id(head) == id(&copies[0].0)));
            until_gauges(&cluster, 0, 0).await;
        });
    }

    #[test]
    fn unfinished_uploads_take_only_the_memory_of_their_bytes(
        lengths in prop::collection::vec(70_000..LARGE, 65..90),
    ) {
        run(async {
            let node = FakeNode::start([]).await;
            let cluster = Cluster::at_epoch_1(&[(node.addr, Alive)]);
            let router = cluster.router(options());
            let bodies = lengths.iter().map(|length| open_body(*length));
            let _open: Vec<_> = bodies.map(|(client, body)| (client, start(&router, put(body)))).collect();
            until_gauges(&cluster, lengths.iter().sum(), 0).await;
            assert_eq!(call(&router, put(vec![7; LARGE])).await.0, 200);
        });
    }

    #[test]
    fn uploads_of_many_times_the_memory_all_succeed(
        uploads in prop::collection::vec((LARGE..=MEMORY, any::<bool>()), 12),
    ) {
        run(async {
            let node = FakeNode::start([]).await;
            let cluster = Cluster::at_epoch_1(&[(node.addr, Alive)]);
            let mut options = little_memory();
            options.upstream.overload_wait = Duration::ZERO;
            let router = cluster.router(options);
            let responses = uploads.iter().map(|&(length, is_chunked)| {
                let value = vec![7; length];
                call(&router, put(if is_chunked { chunked(&value, 1_000) } else { value.into() }))
            });
            for (status, body) in join_all(responses).await {
                assert_eq!(status, 200, "{body}");
            }
            until_gauges(&cluster, 0, 0).await;
        });
    }
}

#[test]
fn upload_beyond_the_memory_of_all_workers_waits_and_gets_503_unsent() {
    run(async {
        let node = FakeNode::start([Act::Hang]).await;
        let cluster = Cluster::at_epoch_1(&[(node.addr, Alive)]);
        let routers = Routers::new(little_memory(), cluster.feed()).unwrap();
        let [first, second] = [0, 1].map(|worker| routers.make(cluster.metrics.worker(worker)));
        let _hanging = start(&first, put(vec![7; MEMORY]));
        eventually(|| node.requests().len() == 1).await;
        let waiting = start(&second, put(vec![7; LARGE]));
        until_gauges(&cluster, MEMORY, 1).await;
        assert_eq!(call(&second, put(chunked(b"small", 1))).await.0, 200, "a small value does not wait");
        skip(Duration::from_secs(10)).await;
        let (status, body) = waiting.await.unwrap();
        assert!(status == 503 && body.contains("body_memory_full"), "{body}");
        assert_eq!(node.requests().len(), 2);
        until_gauges(&cluster, MEMORY, 0).await;
    });
}

#[test]
fn unfinished_uploads_that_would_fill_the_memory_do_not_deadlock() {
    run(async {
        let node = FakeNode::start([]).await;
        let cluster = Cluster::at_epoch_1(&[(node.addr, Alive)]);
        let mut options = options();
        options.upstream.body_memory_max = KEPT_VALUE_BYTES_MAX + 2 * MEMORY;
        let router = cluster.router(options);
        let (clients, bodies): (Vec<_>, Vec<_>) = (0..6).map(|_| open_body(MEMORY)).unzip();
        let uploads: Vec<_> = bodies.into_iter().map(|body| start(&router, put(body))).collect();
        until_gauges(&cluster, KEPT_VALUE_BYTES_MAX + 2 * MEMORY, 3).await;
        clients.into_iter().for_each(|client| client.send(vec![7; LARGE].into()).unwrap());
        for response in join_all(uploads).await {
            assert_eq!(response.unwrap(), (200, "ok".to_owned()));
        }
    });
}

#[test]
fn smaller_upload_does_not_overtake_a_waiting_one() {
    run(async {
        let node = FakeNode::start([Act::Hang]).await;
        let cluster = Cluster::at_epoch_1(&[(node.addr, Alive)]);
        let router = cluster.router(little_memory());
        let hanging = start(&router, put(open_body(LARGE).1));
        eventually(|| node.requests().len() == 1).await;
        let waiting = [MEMORY, LARGE].map(|length| start(&router, put(vec![7; length])));
        until_gauges(&cluster, LARGE, 2).await;
        hanging.abort();
        join_all(waiting).await;
        let lengths: Vec<_> = node.requests().iter().map(|(_, body)| body.len()).collect();
        assert_eq!(lengths, [LARGE, MEMORY, LARGE]);
    });
}

#[test]
fn stalled_upload_loses_its_memory_only_to_a_waiting_one() {
    run(async {
        let node = FakeNode::start([]).await;
        let cluster = Cluster::at_epoch_1(&[(node.addr, Alive)]);
        let router = cluster.router(little_memory());
        for (has_rival, expected) in [(false, 200), (true, 408)] {
            let (client, body) = open_body(LARGE);
            let stalled = start(&router, put(body));
            until_gauges(&cluster, MEMORY, 0).await;
            tokio::time::pause();
            tokio::time::sleep(2 * options().upstream.total_timeout).await;
            tokio::time::resume();
            if has_rival {
                assert_eq!(call(&router, put(vec![7; LARGE])).await.0, 200);
            }
            drop(client);
            assert_eq!(stalled.await.unwrap().0, expected);
        }
        assert_eq!(node.requests().len(), 2);
    });
}

#[test]
fn upload_that_breaks_off_is_not_sent() {
    run(async {
        let node = FakeNode::start([]).await;
        let cluster = Cluster::at_epoch_1(&[(node.addr, Alive)]);
        let frames = [Ok(Frame::data(Bytes::from(vec![7; LARGE]))), Err(BoxError::from("reset"))];
        let body = Body::boxed(StreamBody::new(futures_util::stream::iter(frames)));
        assert_eq!(error(&cluster.router(options()), put(body)).await, fails(400, Reason::RequestBody));
        assert_eq!(node.seen.lock().unwrap().connections, 0);
        until_gauges(&cluster, 0, 0).await;
    });
}

#[test]
fn value_that_is_too_long_to_keep_is_streamed_whole_and_frees_the_memory() {
    run(async {
        let value = vec![7; MEMORY + LARGE];
        for body in [chunked(&value, 10_000), value.clone().into()] {
            let node = FakeNode::start([Act::Hang]).await;
            let cluster = Cluster::at_epoch_1(&[(node.addr, Alive)]);
            let _hanging = start(&cluster.router(little_memory()), put(body));
            eventually(|| node.requests().len() == 1).await;
            let (_, mut received) = node.requests().remove(0);
            received.retain(|byte| *byte == 7);
            assert_eq!(received.len(), value.len());
            assert!(cluster.counted("ringway_body_memory_bytes 0"));
        }
    });
}

#[test]
fn http2_upload_beyond_the_waiting_streams_gets_503_at_once() {
    run(async {
        let node = FakeNode::start([Act::Hang]).await;
        let cluster = Cluster::at_epoch_1(&[(node.addr, Alive)]);
        let router = cluster.router(little_memory());
        let stream = |length| {
            let request = Request::put("http://h/kv/a").version(http::Version::HTTP_2);
            request.body(vec![7; length].into()).unwrap()
        };
        let _hanging = start(&router, stream(MEMORY));
        until_gauges(&cluster, MEMORY, 0).await;
        let _waiting: Vec<_> = (0..WAITING_STREAMS_MAX).map(|_| start(&router, stream(LARGE))).collect();
        until_gauges(&cluster, MEMORY, WAITING_STREAMS_MAX).await;
        let (status, body) = call(&router, stream(LARGE)).await;
        assert!(status == 503 && body.contains("already wait"), "{body}");
    });
}

/// The unread bytes of the waiting streams must not take the connection's window from the stream that has the memory.
#[test]
fn waiting_http2_uploads_do_not_block_their_connection() {
    run(async {
        let node = FakeNode::start([]).await;
        let cluster = Cluster::at_epoch_1(&[(node.addr, Alive)]);
        let edge = crate::edge::EdgeOptions { workers: 1, ..Default::default() };
        let options = crate::ProxyOptions { edge, routing: little_memory() };
        let proxy =
            crate::Proxy::start(options, cluster.feed(), &cluster.metrics, Default::default()).unwrap();
        let socket = tokio::net::TcpStream::connect(proxy.addr()).await.unwrap();
        socket.set_nodelay(true).unwrap();
        let (mut client, connection) = h2::client::handshake(socket).await.unwrap();
        spawn_local(connection);
        let value = Bytes::from(vec![7; 500_000]);
        let mut responses = Vec::new();
        for _ in 0..2 * WAITING_STREAMS_MAX {
            client = client.ready().await.unwrap();
            let request = Request::put("http://h/kv/a").body(()).unwrap();
            let (response, mut stream) = client.send_request(request, false).unwrap();
            stream.send_data(value.clone(), true).unwrap();
            responses.push(async { response.await.unwrap().status().as_u16() });
        }
        let statuses = join_all(responses).await;
        assert!(statuses.contains(&200), "{statuses:?}");
        assert!(statuses.iter().all(|status| matches!(status, 200 | 503)), "{statuses:?}");
    });
}
