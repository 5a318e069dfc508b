//! The spans of requests, and the trace headers that backends get.

use futures_util::FutureExt as _;
use tokio::sync::mpsc::Receiver;

use super::*;
use crate::trace::otlp::{Span, fields, take_varint};
use crate::trace::{SpanQueue, TracingOptions};

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const CALLER: &str = "00f067aa0ba902b7";

fn traced(cluster: &Cluster, sample: f64, options: RoutingOptions) -> (Router, Receiver<Span>) {
    let (queue, spans) = SpanQueue::new();
    let tracing = Some(TracingOptions { sample, follows_caller: true, queue });
    (cluster.router(RoutingOptions { tracing, ..options }), spans)
}

fn with_parents(parents: &[&str]) -> Request<Body> {
    let request = Request::get("/kv/secret?secret").header("host", "secret").header("tracestate", "a=state");
    parents.iter().fold(request, |it, value| it.header("traceparent", *value)).body(Body::empty()).unwrap()
}

fn ended(spans: &mut Receiver<Span>) -> Vec<Span> {
    std::iter::from_fn(|| spans.try_recv().ok()).collect()
}

fn field(message: &[u8], number: u64) -> &[u8] {
    fields(message, number).next().unwrap_or_default()
}

fn id(span: &Span, number: u64) -> String {
    field(&span.0, number).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Each span as its name and the values of these attributes.
fn shown(spans: &[Span], keys: &[&str]) -> Vec<String> {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let show = |span: &Span| {
        let pairs =
            keys.iter().filter_map(|key| fields(&span.0, 9).find(|it| field(it, 1) == key.as_bytes()));
        pairs.map(|pair| field(pair, 2)).fold(text(field(&span.0, 5)), |line, value| {
            let number = take_varint(&mut field(value, 3));
            format!("{line}, {}", number.map_or_else(|| text(field(value, 1)), |it| it.to_string()))
        })
    };
    spans.iter().map(show).collect()
}

#[test]
fn wait_for_a_body_with_the_key_is_a_span() {
    run(async {
        let (node, mut options) = (FakeNode::start([]).await, options());
        let pattern = crate::PathTemplate::pattern("^/kv/", false).unwrap();
        options.routes[0].matching.path = Some(pattern.or("/other".parse().unwrap()));
        options.routes[0].key = crate::KeySource::Conversation;
        let (router, mut spans) = traced(&Cluster::derived(&[(node.addr, Alive)]), 1.0, options);
        let late = futures_util::stream::once(async {
            skip(Duration::from_secs(1)).await;
            Ok::<_, crate::BoxError>(http_body::Frame::data(r#"{"input":"a"}"#.into()))
        });
        assert_eq!(call(&router, put(Body::boxed(http_body_util::StreamBody::new(late)))).await.0, 200);
        assert_eq!(shown(&ended(&mut spans), &[]), ["upload", "PUT", "PUT ^/kv/"]);
    });
}

#[test]
fn sampler_that_ignores_callers_decides_by_the_trace_id_and_tells_the_backend() {
    run(async {
        // The lower half of the trace's id is 0.64 of its range.
        for (sample, own, sent) in
            [(0.0, "01", "00"), (0.6, "03", "02"), (0.7, "00", "01"), (1.0, "00", "01")]
        {
            let node = FakeNode::start([]).await;
            let (queue, spans) = SpanQueue::new();
            let tracing = Some(TracingOptions { sample, follows_caller: false, queue });
            let router =
                Cluster::derived(&[(node.addr, Alive)]).router(RoutingOptions { tracing, ..options() });
            assert_eq!(call(&router, with_parents(&[&format!("00-{TRACE}-{CALLER}-{own}")])).await.0, 200);
            let head = &node.heads()[0];
            let parent = sent_header(head, "traceparent").unwrap();
            assert!(
                parent.starts_with(&format!("00-{TRACE}-")) && parent.ends_with(sent),
                "{sample}: {parent}"
            );
            assert!(sent_header(head, "tracestate").is_some(), "{sample}");
            assert_eq!(spans.is_empty(), sent != "01", "{sample}");
        }
    });
}

#[test]
fn span_has_no_trace_state_of_another_trace_and_none_that_the_front_door_removes() {
    run(async {
        let cluster = Cluster::derived(&[(FakeNode::start([]).await.addr, Alive)]);
        let request = vec![crate::HeaderChange::Remove("tracestate".parse().unwrap())];
        let door =
            crate::FrontDoor { request, deny: vec!["0.0.0.0/0".parse().unwrap()], ..Default::default() };
        for (parent, front_door) in
            [("invalid".to_owned(), None), (format!("00-{TRACE}-{CALLER}-01"), Some(door))]
        {
            let (router, mut spans) = traced(&cluster, 1.0, RoutingOptions { front_door, ..options() });
            call(&router, with_parents(&[&parent])).await;
            assert_eq!(field(&ended(&mut spans)[0].0, 3), b"", "{parent}");
        }
    });
}

#[test]
fn scheme_of_a_span_is_that_which_a_trusted_balancer_names() {
    run(async {
        let cluster = Cluster::derived(&[(FakeNode::start([]).await.addr, Alive)]);
        for (trusted, x_forwarded, (name, value), expected) in [
            ("0.0.0.0/0", false, ("x-forwarded-proto", "https"), "https"),
            ("0.0.0.0/0", true, ("x-forwarded-proto", "https"), "https"),
            ("0.0.0.0/0", false, ("forwarded", "for=192.0.2.1;proto=https"), "https"),
            ("0.0.0.0/0", false, ("x-forwarded-for", "192.0.2.1"), "http"),
            ("fd00::/8", false, ("x-forwarded-proto", "https"), "http"),
        ] {
            let mut options = RoutingOptions { trusted: vec![trusted.parse().unwrap()], ..options() };
            options.headers.x_forwarded = x_forwarded;
            let (router, mut spans) = traced(&cluster, 1.0, options);
            let mut request = with_parents(&[]);
            request.headers_mut().insert(name, value.parse().unwrap());
            assert_eq!(call(&router, request).await.0, 200);
            let shown = shown(&ended(&mut spans), &["url.scheme"]);
            assert_eq!(shown[1], format!("GET /kv/{{key}}, {expected}"), "{name} from {trusted}");
        }
    });
}

#[test]
fn removed_traceparent_samples_neither_a_forwarded_nor_a_refused_request() {
    run(async {
        let cluster = Cluster::derived(&[(FakeNode::start([]).await.addr, Alive)]);
        for (path, deny, status) in [
            ("/kv/a", "::1/128", 200),
            ("/kv/", "::1/128", 400),
            ("/", "::1/128", 404),
            ("/kv/a", "0.0.0.0/0", 403),
        ] {
            let request = vec![crate::HeaderChange::Remove("traceparent".parse().unwrap())];
            let front_door =
                Some(crate::FrontDoor { request, deny: vec![deny.parse().unwrap()], ..Default::default() });
            let (router, spans) = traced(&cluster, 0.0, RoutingOptions { front_door, ..options() });
            let mut request = with_parents(&[&format!("00-{TRACE}-{CALLER}-01")]);
            *request.uri_mut() = path.parse().unwrap();
            assert_eq!((call(&router, request).await.0, spans.len()), (status, 0));
        }
    });
}

#[test]
fn response_that_is_cut_after_the_silence_of_its_backend_is_an_error() {
    run(async {
        for (seconds, expected) in [(1, "GET"), (600, "GET, broken")] {
            let (node, mut options) =
                (FakeNode::start([reply("HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n")]).await, options());
            options.upstream.body_idle_timeout = Some(Duration::from_secs(600));
            let (router, mut spans) = traced(&Cluster::derived(&[(node.addr, Alive)]), 1.0, options);
            let mut body = router.serve(get(), info()).await.into_body();
            assert!(body.frame().now_or_never().is_none());
            skip(Duration::from_secs(seconds)).await;
            drop(body);
            assert_eq!(shown(&ended(&mut spans), &["error.type"])[0], expected);
        }
    });
}

#[test]
fn each_attempt_is_the_parent_span_of_its_backend_and_no_span_has_a_key() {
    run(async {
        let nodes = [FakeNode::start([reset()]).await, FakeNode::start([]).await];
        let mut options = options();
        options.headers.plain_backends = true;
        let (router, mut spans) =
            traced(&Cluster::derived(&nodes.each_ref().map(|it| (it.addr, Alive))), 0.0, options);
        assert_eq!(call(&router, with_parents(&[&format!("cc-{TRACE}-{CALLER}-09-more")])).await.0, 200);
        let spans = ended(&mut spans);
        assert_eq!(
            shown(
                &spans,
                &["ringway.backend", "ringway.retry.reason", "http.response.status_code", "error.type"]
            ),
            ["GET, n0, upstream_reset", "GET, n1, upstream_reset, 200", "GET /kv/{key}, n1, 200"]
        );
        assert_eq!([id(&spans[2], 1), id(&spans[2], 4)], [TRACE, CALLER]);
        for (node, attempt) in nodes.iter().zip(&spans) {
            let head = &node.heads()[0];
            assert_eq!(sent_header(head, "traceparent"), Some(format!("00-{TRACE}-{}-01", id(attempt, 2))));
            assert_eq!(sent_header(head, "tracestate").unwrap(), "a=state");
            assert_eq!(id(attempt, 4), id(&spans[2], 2));
        }
        assert!(spans.iter().all(|span| field(&span.0, 3) == b"a=state"));
        assert!(spans.iter().all(|span| !String::from_utf8_lossy(&span.0).contains("secret")));
    });
}

#[test]
fn unsampled_caller_keeps_its_headers_and_has_no_span() {
    run(async {
        let (node, parent) = (FakeNode::start([]).await, format!("00-{TRACE}-{CALLER}-00"));
        let (router, spans) = traced(&Cluster::derived(&[(node.addr, Alive)]), 1.0, options());
        call(&router, with_parents(&[&parent])).await;
        assert_eq!((sent_header(&node.heads()[0], "traceparent"), spans.len()), (Some(parent), 0));
    });
}

#[test]
fn invalid_traceparent_begins_a_new_trace_without_tracestate() {
    run(async {
        let (node, valid) = (FakeNode::start([]).await, format!("00-{TRACE}-{CALLER}-01"));
        for (sample, flags, count) in [(0.0, "-00", 0), (1.0, "-01", 2)] {
            let (router, mut spans) = traced(&Cluster::derived(&[(node.addr, Alive)]), sample, options());
            for parents in [&[][..], &[""], &[&valid, &valid], &[&valid.to_uppercase()]] {
                call(&router, with_parents(parents)).await;
                let head = node.heads().pop().unwrap();
                assert!(sent_header(&head, "traceparent").unwrap().ends_with(flags), "{head}");
                assert!(!head.contains(TRACE) && !head.contains("tracestate"), "{head}");
                assert_eq!(ended(&mut spans).len(), count);
            }
        }
    });
}

#[test]
fn sample_is_the_share_of_new_traces_with_spans() {
    run(async {
        let (router, spans) = traced(&Cluster::derived(&[]), 0.25, options());
        for _ in 0..2_000 {
            call(&router, Request::get("/nowhere").header("host", "h").body(Body::empty()).unwrap()).await;
        }
        // Ten standard deviations.
        assert!((300..700).contains(&spans.len()), "{}", spans.len());
    });
}

#[test]
fn expired_hold_is_one_failed_span() {
    run(async {
        let (router, mut spans) = traced(&Cluster::derived(&[]), 1.0, brief_hold());
        let (_, reason) = error(&router, get()).await;
        let expected = [format!("hold, {reason}"), format!("GET /kv/{{key}}, {reason}")];
        assert_eq!(shown(&ended(&mut spans), &["error.type"]), expected);
    });
}

#[test]
fn spans_end_with_a_departed_client_and_with_a_broken_body() {
    run(async {
        let half = "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nhalf";
        let node = FakeNode::start([Act::Hang, reply(half), Act::ReplyAndClose(half.into())]).await;
        let (router, mut spans) = traced(&Cluster::derived(&[(node.addr, Alive)]), 1.0, options());
        let mut ends = || shown(&ended(&mut spans), &["ringway.end", "error.type"]);
        tokio::select! {
            _ = router.serve(get(), info()) => panic!("the node hangs"),
            () = eventually(|| node.heads().len() == 1) => {}
        }
        assert_eq!(ends(), ["GET, client_gone", "GET /kv/{key}, client_gone, client_gone"]);
        let stream = router.serve(get(), info()).await;
        assert_eq!(ends(), [""; 0]);
        drop(stream);
        assert_eq!(ends(), ["GET", "GET /kv/{key}, client_gone"]);
        assert!(router.serve(get(), info()).await.into_body().collect().await.is_err());
        assert_eq!(ends(), ["GET, broken", "GET /kv/{key}, broken, broken"]);
    });
}
