//! Bodies that are read for their keys: limits, memory and retries.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use http_body::Frame;
use http_body_util::StreamBody;

use super::harness::*;
use super::*;
use crate::{BoxError, FrontDoor, KeySource, RoutingOptions};

const MEMORY: usize = 200_000;

fn by_body() -> RoutingOptions {
    let mut options = options();
    let places = vec![KeySource::Header("k".parse().unwrap()), KeySource::Json("/k".parse().unwrap())];
    (options.routes[0].key, options.headers.plain_backends) = (KeySource::First(places), true);
    options.upstream.body_memory_max = MEMORY;
    options
}

/// A document with the key after this many bytes.
fn document(bytes: usize) -> String {
    format!(r#"{{"v":"{}","k":1}}"#, "v".repeat(bytes))
}

/// A body of unknown length in small frames. If it `stalls`, its end never comes.
fn in_frames(text: &str, stalls: bool) -> Body {
    let frames =
        text.as_bytes().chunks(50).map(|it| Ok::<_, BoxError>(Frame::data(Bytes::copy_from_slice(it))));
    Body::boxed(StreamBody::new(
        stream::iter(frames.collect::<Vec<_>>()).chain(stream::pending().take(stalls.into())),
    ))
}

#[test]
fn body_with_a_key_is_sent_whole_and_again_after_a_reset() {
    run(async {
        let (first, second) = (FakeNode::start([reset()]).await, FakeNode::start([]).await);
        let mut options = by_body();
        options.routes[0].policy.only_reads = true;
        let router = Cluster::derived(&[(first.addr, Alive), (second.addr, Alive)]).router(options);
        let text = document(150_000);
        assert_eq!(call(&router, put(in_frames(&text, false))).await.0, 200);
        let requests = [first.requests(), second.requests()].concat();
        assert!(requests.len() == 2 && requests.iter().all(|(_, body)| body == text.as_bytes()));
        assert_eq!(requests[1].0.matches("\r\nvia: ").count(), 1);
    });
}

#[test]
fn body_above_its_limit_gets_413_unless_the_key_is_elsewhere() {
    run(async {
        let node = FakeNode::start([]).await;
        let (cluster, text) = (Cluster::derived(&[(node.addr, Alive)]), document(MEMORY));
        let door = FrontDoor { body_bytes_max: Some(99), ..FrontDoor::default() };
        for (front_door, setting) in [(None, "body_memory_max"), (Some(door), "`body_max`")] {
            let router = cluster.router(RoutingOptions { front_door, ..by_body() });
            for body in [text.clone().into(), in_frames(&text, true)] {
                let (status, problem) = call(&router, put(body)).await;
                assert!(status == 413 && problem.contains(setting), "{problem}");
            }
        }
        for (name, value, status) in
            [("k", "1", 200), ("content-encoding", "gzip", 400), ("content-type", "Multipart/a", 400)]
        {
            let mut request = put(text.clone());
            request.headers_mut().insert(name, value.parse().unwrap());
            assert_eq!(call(&cluster.router(by_body()), request).await.0, status, "{name}");
        }
    });
}

#[test]
fn bodies_share_their_memory_until_they_time_out_leave_or_get_a_response() {
    run(async {
        let head = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\no".to_owned();
        let node = FakeNode::start([Act::Parts(head, Arc::default(), String::new())]).await;
        let (cluster, text) = (Cluster::derived(&[(node.addr, Alive)]), document(150_000));
        let router = cluster.router(by_body());
        for leaves in [true, false] {
            let mut slow = Box::pin(error(&router, put(in_frames(&text, true))));
            assert_eq!((&mut slow).now_or_never(), None);
            assert!(cluster.counted(&format!("ringway_body_memory_bytes {MEMORY}")));
            assert_eq!(error(&router, put(text.clone())).await, fails(503, Reason::BodyMemoryFull));
            if !leaves {
                skip(by_body().upstream.total_timeout).await;
                assert_eq!(slow.await, fails(408, Reason::RequestTimeout));
            }
        }
        let streaming = router.serve(put(text), info()).await;
        assert!(streaming.status() == 200 && cluster.counted("ringway_body_memory_bytes 0"));
    });
}

#[test]
fn waiting_bodies_of_one_key_leave_memory_for_other_keys() {
    run(async {
        let node = FakeNode::start([Act::Hang]).await;
        let router = Cluster::derived(&[(node.addr, Alive)]).router(by_body());
        tokio::task::spawn_local(router.serve(put(document(MEMORY / 2)), info()));
        eventually(|| node.requests().len() == 1).await;
        assert_eq!(error(&router, put(document(1))).await, fails(503, Reason::BodyMemoryFull));
        assert_eq!(call(&router, put(r#"{"k":2}"#)).await.0, 200);
    });
}

#[test]
fn denied_client_is_refused_before_its_body_is_read() {
    run(async {
        let door = FrontDoor { deny: vec!["127.0.0.1/32".parse().unwrap()], ..FrontDoor::default() };
        let router = Cluster::derived(&[]).router(RoutingOptions { front_door: Some(door), ..by_body() });
        let response = error(&router, put(in_frames("{", true))).now_or_never();
        assert_eq!(response, Some(fails(403, Reason::AddressDenied)));
    });
}
