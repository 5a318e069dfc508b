//! A user's layer around the router.

use std::cell::RefCell;
use std::future::{Ready, pending, ready};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::task::Context;

use bytes::Bytes;
use http::HeaderValue;
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt as _, StreamBody};
use ringway_http::body::UnparsedHead;
use ringway_http::http1::unparsed_head::RawTarget;
use ringway_http::tls::CertificateName;
use tower::layer::layer_fn;
use tower::{Service, ServiceBuilder, ServiceExt as _, service_fn};

use super::access::{Log, fields};
use super::*;
use crate::layer::{self, BoxError, ClientInfo, LayerFactory, Next, NextFuture, RoutingKey};
use crate::{FrontDoor, HeaderChange, KeySource, Routers};

type LayerRequest = Request<layer::Body>;
type LayerResult = Result<Response<layer::Body>, BoxError>;

/// A router with a layer, in front of one backend.
struct Layered {
    router: Router,
    node: FakeNode,
    cluster: Cluster,
    log: Log,
}

impl Layered {
    async fn new<F: Future<Output = LayerResult> + 'static>(
        respond: impl Fn(LayerRequest, Next) -> F + Copy + Send + Sync + 'static,
    ) -> Self {
        Self::with(|_| {}, [], respond).await
    }

    async fn with<F: Future<Output = LayerResult> + 'static>(
        change: impl FnOnce(&mut RoutingOptions),
        script: impl IntoIterator<Item = Act>,
        respond: impl Fn(LayerRequest, Next) -> F + Copy + Send + Sync + 'static,
    ) -> Self {
        let make =
            move || layer_fn(move |next: Next| service_fn(move |request| respond(request, next.clone())));
        Self::of(LayerFactory::new(make), change, script).await
    }

    async fn of(
        layer: LayerFactory,
        change: impl FnOnce(&mut RoutingOptions),
        script: impl IntoIterator<Item = Act>,
    ) -> Self {
        let node = FakeNode::start(script).await;
        let cluster = Cluster::derived(&[(node.addr, Health::Alive)]);
        let (log, mut options) = Log::new();
        change(&mut options);
        let routers = Routers::new(options, cluster.feed()).unwrap().with_layer(Some(layer));
        Self { router: routers.make(cluster.metrics.worker(0)), node, cluster, log }
    }

    /// The sum of the series whose names and labels have all these parts.
    fn count(&self, parts: &[&str]) -> u64 {
        let text = self.cluster.metrics.encode().unwrap();
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        let lines = lines.filter(|line| parts.iter().all(|part| line.contains(part)));
        lines.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
    }

    /// Asserts that one request was counted and logged, with this status and reason.
    async fn assert_one_request(&self, status: u16, reason: Option<Reason>) {
        let class = format!("status=\"{}xx\"", status / 100);
        assert_eq!(self.count(&["ringway_requests_total"]), 1);
        assert_eq!(self.count(&["ringway_requests_total", "route=\"/kv/{key}\"", &class]), 1);
        assert_eq!(self.count(&["ringway_requests_abandoned_total"]), 0);
        let [line] = self.log.lines().await;
        let expected: [serde_json::Value; 3] =
            [status.into(), reason.map(Reason::label).into(), "/kv/a".into()];
        assert_eq!(fields(&line, &["status", "reason", "target"]), expected);
    }
}

async fn pass(request: Request<impl http_body::Body<Error = BoxError> + 'static>, next: Next) -> LayerResult {
    Ok(next.oneshot(request).await?)
}

fn with_header(mut request: Request<Body>, name: &'static str, value: &'static str) -> Request<Body> {
    request.headers_mut().append(name, HeaderValue::from_static(value));
    request
}

fn doubled(body: layer::Body) -> layer::Body {
    layer::Body::new(body.map_frame(|frame| frame.map_data(|data| Bytes::from(data.repeat(2)))))
}

fn panicking(body: layer::Body) -> layer::Body {
    layer::Body::new(body.map_frame(|_| -> Frame<Bytes> { panic!("as it was asked to") }))
}

#[test]
fn types_of_a_layer_meet_the_bounds_of_common_layers() {
    fn is_send<T: Send + Sync + Unpin + 'static>() {}
    is_send::<layer::Body>();
    is_send::<Next>();
    is_send::<NextFuture>();
}

#[test]
fn own_response_of_a_layer_is_counted_and_logged_and_gets_the_headers_of_the_front_door() {
    run(async {
        let header = HeaderChange::Add("x-door".parse().unwrap(), "1".parse().unwrap());
        let door = FrontDoor { response: vec![header], ..FrontDoor::default() };
        let refuse = async |_, _| Ok(Response::builder().status(401).body("no".into())?);
        let proxy = Layered::with(|options| options.front_door = Some(door), [], refuse).await;
        let response = proxy.router.serve(get(), info()).await;
        assert_eq!(response.headers()["x-door"], "1");
        assert!(response.headers().contains_key("x-request-id"));
        drop(response);
        proxy.assert_one_request(401, None).await;
        assert_eq!(proxy.count(&["ringway_layer_responses_total", "4xx"]), 1);
        assert_eq!(proxy.node.heads().len(), 0);
    });
}

#[test]
fn refusals_and_failures_of_a_layer_have_separate_causes() {
    run(async {
        let proxy = Layered::new(async |request: LayerRequest, _| {
            let status = request.headers()["x-status"].to_str()?;
            Ok(Response::builder().status(status).body(layer::Body::empty())?)
        })
        .await;
        for status in ["503", "403", "401"] {
            proxy.router.serve(with_header(get(), "x-status", status), info()).await;
        }
        let totals = proxy.cluster.metrics.traffic()();
        let causes = totals.causes.iter().map(|((_, name), cause)| (*name, cause.count, cause.is_refusal));
        assert_eq!(Vec::from_iter(causes), [("layer_refusal", 2, true), ("layer_response", 1, false)]);
    });
}

#[test]
fn request_with_two_calls_counts_once_with_the_status_that_its_client_gets() {
    run(async {
        let proxy = Layered::new(async |request, next: Next| {
            let permission =
                pass(Request::get("/kv/permission").body(layer::Body::empty())?, next.clone()).await?;
            assert_eq!(permission.into_body().collect().await?.to_bytes(), "ok");
            let mut response = pass(request, next).await?;
            *response.status_mut() = http::StatusCode::GONE;
            Ok(response)
        });
        let proxy = proxy.await;
        assert_eq!(call(&proxy.router, get()).await, (410, "ok".to_owned()));
        proxy.assert_one_request(410, None).await;
        assert_eq!(proxy.count(&["ringway_layer_responses_total"]), 0);
        assert_eq!(sent_header(&proxy.node.heads()[0], "host").unwrap(), "h");
    });
}

#[test]
fn refusal_after_a_call_on_another_route_counts_on_the_route_of_the_client() {
    run(async {
        let add_route = |options: &mut RoutingOptions| {
            options.routes.push(crate::RouteOptions::path("/permissions/{user}", "user").unwrap());
        };
        let proxy = Layered::with(add_route, [], async |_, next| {
            pass(Request::get("/permissions/7").body(layer::Body::empty())?, next).await?;
            Ok(Response::builder().status(403).body(layer::Body::empty())?)
        });
        let proxy = proxy.await;
        assert_eq!(call(&proxy.router, get()).await.0, 403);
        proxy.assert_one_request(403, None).await;
    });
}

#[test]
fn error_of_a_layer_gives_500_without_its_text() {
    run(async {
        let proxy = Layered::new(async |_, _| Err("secret".into())).await;
        let (status, body) = call(&proxy.router, get()).await;
        assert!(status == 500 && body.contains("layer_failed") && !body.contains("secret"), "{body}");
        proxy.assert_one_request(500, Some(Reason::LayerFailed)).await;
        assert_eq!(proxy.count(&["ringway_layer_failures_total", "error"]), 1);
    });
}

#[test]
fn panic_of_a_layer_ends_only_its_request() {
    run(async {
        let proxy = Layered::new(|request: LayerRequest, next| {
            assert_ne!(request.uri().query(), Some("in-call"), "as it was asked to");
            async {
                assert_ne!(request.uri().query(), Some("in-future"), "as it was asked to");
                match request.uri().query() {
                    Some("in-request") => pass(request.map(panicking), next).await,
                    Some("in-response") => Ok(pass(request, next).await?.map(panicking)),
                    _ => pass(request, next).await,
                }
            }
        });
        let proxy = proxy.await;
        let put_at =
            |place| Request::put(format!("/kv/a?{place}")).header("host", "h").body("1".into()).unwrap();
        for place in ["in-call", "in-future", "in-request"] {
            assert_eq!(
                error(&proxy.router, put_at(place)).await,
                fails(500, Reason::LayerPanicked),
                "{place}"
            );
        }
        let response = proxy.router.serve(put_at("in-response"), info()).await;
        assert!(response.into_body().collect().await.is_err());
        assert_eq!(proxy.count(&["ringway_layer_failures_total", "panic"]), 4);
        assert_eq!(proxy.count(&["ringway_requests_incomplete_total"]), 1);
        assert_eq!(call(&proxy.router, get()).await.0, 200);
    });
}

#[test]
fn broken_bodies_of_clients_and_backends_are_no_failures_of_the_layer() {
    run(async {
        let half = Act::ReplyAndClose("HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nhalf".to_owned());
        let proxy = Layered::with(
            |_| {},
            [half],
            async |request: LayerRequest, next| {
                let (parts, body) = request.into_parts();
                let request = Request::from_parts(parts, layer::Body::from(body.collect().await?.to_bytes()));
                Ok(pass(request, next).await?.map(doubled))
            },
        );
        let proxy = proxy.await;
        assert!(proxy.router.serve(get(), info()).await.into_body().collect().await.is_err());
        let broken = StreamBody::new(futures_util::stream::iter([Err::<Frame<Bytes>, _>("reset")]));
        assert_eq!(error(&proxy.router, put(Body::boxed(broken))).await, fails(400, Reason::RequestBody));
        assert_eq!(proxy.count(&["ringway_layer_failures_total"]), 0);
    });
}

#[test]
fn timeout_of_a_layer_cancels_the_request_at_the_backend_and_blames_no_client() {
    run(async {
        let proxy = Layered::with(
            |_| {},
            [Act::Hang],
            async |request, next| tokio::time::timeout(Duration::from_secs(60), pass(request, next)).await?,
        );
        let proxy = proxy.await;
        let expire = async {
            eventually(|| proxy.node.heads().len() == 1).await;
            skip(Duration::from_secs(61)).await;
        };
        let (result, ()) = tokio::join!(error(&proxy.router, get()), expire);
        assert_eq!(result, fails(500, Reason::LayerFailed));
        proxy.assert_one_request(500, Some(Reason::LayerFailed)).await;
        eventually(|| proxy.node.seen.lock().unwrap().closed == 1).await;
    });
}

#[test]
fn client_that_leaves_counts_once_in_the_layer_and_at_the_backend() {
    run(async {
        let proxy = Layered::with(
            |_| {},
            [Act::Hang],
            async |request: LayerRequest, next| {
                if request.method() == Method::PUT {
                    pending::<()>().await;
                }
                pass(request, next).await
            },
        );
        let proxy = proxy.await;
        tokio::select! {
            biased;
            _ = proxy.router.serve(put("1"), info()) => panic!("the layer waits"),
            _ = proxy.router.serve(get(), info()) => panic!("the backend hangs"),
            () = eventually(|| proxy.node.heads().len() == 1) => {}
        }
        assert_eq!(proxy.count(&["ringway_requests_abandoned_total"]), 2);
        let lines: [_; 2] = proxy.log.lines().await;
        assert!(lines.iter().all(|line| line["status"] == 499), "{lines:?}");
        assert_eq!(lines.iter().filter(|line| line["node"] == "n0").count(), 1, "{lines:?}");
    });
}

#[test]
fn write_that_a_layer_sends_after_its_response_is_refused_and_a_read_is_served() {
    thread_local!(static KEPT: RefCell<Vec<(LayerRequest, Next)>> = RefCell::default());
    run(async {
        let proxy = Layered::new(async |request, next| {
            KEPT.with_borrow_mut(|kept| kept.push((request, next)));
            Ok(Response::builder().status(202).body(layer::Body::empty())?)
        });
        let proxy = proxy.await;
        for request in [put("1"), get()] {
            assert_eq!(call(&proxy.router, request).await.0, 202);
        }
        let mut statuses = Vec::new();
        for (request, next) in KEPT.take() {
            statuses.push(pass(request, next).await.unwrap().status());
        }
        assert_eq!(statuses, [503, 200]);
        assert_eq!(proxy.count(&["ringway_errors_total", "client_closed"]), 1);
        assert_eq!(proxy.node.heads().len(), 1);
    });
}

#[test]
fn write_that_waits_in_a_task_of_the_layer_is_not_sent_after_its_client_has_left() {
    run(async {
        let proxy =
            Layered::new(async |request, next| tokio::task::spawn_local(pass(request, next)).await?).await;
        proxy.cluster.ready.store(false, Ordering::Relaxed);
        tokio::select! {
            _ = proxy.router.serve(put("1"), info()) => panic!("the write is held"),
            () = eventually(|| proxy.count(&["ringway_held_requests"]) == 1) => {}
        }
        proxy.cluster.ready.store(true, Ordering::Relaxed);
        proxy.cluster.version.send_modify(|version| *version += 1);
        eventually(|| proxy.count(&["ringway_errors_total"]) + proxy.node.heads().len() as u64 > 0).await;
        assert_eq!(proxy.count(&["ringway_errors_total", "client_closed"]), 1);
    });
}

#[test]
fn access_rules_judge_the_real_client_of_a_request_that_a_layer_has_built() {
    run(async {
        let door = FrontDoor { deny: vec!["203.0.113.0/24".parse().unwrap()], ..FrontDoor::default() };
        let guard = |options: &mut RoutingOptions| {
            options.trusted = vec!["127.0.0.1/32".parse().unwrap()];
            options.front_door = Some(door);
        };
        let proxy = Layered::with(guard, [], async |request: LayerRequest, next| {
            let address = request.extensions().get::<ClientInfo>().unwrap().address().unwrap();
            pass(Request::get(format!("/kv/{address}")).body(layer::Body::empty())?, next).await
        });
        let proxy = proxy.await;
        let of = |client| with_header(get(), "x-forwarded-for", client);
        assert_eq!(error(&proxy.router, of("203.0.113.7")).await, fails(403, Reason::AddressDenied));
        proxy.assert_one_request(403, Some(Reason::AddressDenied)).await;
        assert_eq!(call(&proxy.router, of("192.0.2.1")).await.0, 200);
        assert!(proxy.node.heads()[0].starts_with("get /kv/192.0.2.1 "));
    });
}

#[test]
fn request_of_a_task_without_a_client_is_not_sent() {
    run(async {
        let proxy = Layered::new(async |_, next| {
            let request = Request::get("/kv/a").header("host", "h").body(layer::Body::empty())?;
            tokio::task::spawn_local(pass(request, next)).await?
        });
        let proxy = proxy.await;
        assert_eq!(error(&proxy.router, get()).await, fails(500, Reason::LayerFailed));
        assert_eq!(proxy.node.heads().len(), 0);
    });
}

#[test]
fn backend_gets_the_raw_target_only_if_the_layer_has_kept_the_target() {
    run(async {
        let proxy = Layered::new(async |mut request: LayerRequest, next| {
            if request.method() == Method::PUT {
                *request.uri_mut() = "/kv/other".parse()?;
            }
            pass(request, next).await
        });
        let proxy = proxy.await;
        for (method, line) in [("GET", "get /kv/a|b "), ("PUT", "put /kv/other ")] {
            let request = Request::builder().method(method).uri("/kv/a%7Cb").header("host", "h");
            let request = request.extension(RawTarget("/kv/a|b".into())).body(Body::empty()).unwrap();
            assert_eq!(call(&proxy.router, request).await.0, 200);
            let head = proxy.node.heads().pop().unwrap();
            assert!(head.starts_with(line), "{head}");
        }
    });
}

#[test]
fn connection_header_of_a_client_cannot_remove_a_header_of_the_layer() {
    run(async {
        let proxy = Layered::new(async |mut request: LayerRequest, next| {
            request.headers_mut().insert("x-tenant", HeaderValue::from_static("acme"));
            pass(request, next).await
        });
        let proxy = proxy.await;
        let request = with_header(with_header(get(), "connection", "X-Tenant, x-hop"), "x-hop", "1");
        assert_eq!(call(&proxy.router, request).await.0, 200);
        let head = &proxy.node.heads()[0];
        assert_eq!(sent_header(head, "x-tenant").as_deref(), Some("acme"));
        assert_eq!(sent_header(head, "x-hop"), None);
    });
}

#[test]
fn routing_key_of_a_layer_replaces_the_key_of_the_route_but_not_its_demand_for_a_certificate() {
    run(async {
        let sources = [
            (KeySource::Header("x-absent".parse().unwrap()), 200),
            (KeySource::Json("/key".parse().unwrap()), 200),
            (KeySource::Certificate(CertificateName::Dns), 400),
        ];
        for (source, status) in sources {
            let set_key = async |mut request: LayerRequest, next| {
                request.extensions_mut().insert(RoutingKey::new("acme"));
                pass(request, next).await
            };
            let proxy = Layered::with(|options| options.routes[0].key = source, [], set_key).await;
            assert_eq!(call(&proxy.router, put("no JSON")).await.0, status);
        }
    });
}

#[test]
fn content_length_follows_a_body_whose_length_the_layer_has_changed() {
    run(async {
        let proxy = Layered::new(async |request: LayerRequest, next| match request.uri().query() {
            Some("replaced") => pass(request.map(|_| layer::Body::from("1")), next).await,
            _ => Ok(pass(request.map(doubled), next).await?.map(doubled)),
        });
        let proxy = proxy.await;
        let response = proxy.router.serve(with_header(put("abc"), "content-length", "3"), info()).await;
        assert_eq!(response.headers().get("content-length"), None);
        assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), "okok");
        let mut request = with_header(put("abc"), "content-length", "3");
        *request.uri_mut() = "/kv/a?replaced".parse().unwrap();
        assert_eq!(call(&proxy.router, request).await.0, 200);
        let bodies: Vec<_> = proxy.node.requests().into_iter().map(|(_, body)| body).collect();
        assert_eq!(bodies, [&b"abcabc"[..], b"1"]);
    });
}

#[test]
fn grpc_status_in_a_head_still_ends_the_stream_if_the_layer_wraps_the_empty_body() {
    run(async {
        let proxy = Layered::new(async |request, next| {
            let response = pass(request, next).await?;
            Ok(response.map(|body| layer::Body::new(StreamBody::new(http_body_util::BodyStream::new(body)))))
        });
        let proxy = proxy.await;
        let request =
            Request::post("/unknown").header("host", "h").header("content-type", "application/grpc");
        let response = proxy.router.serve(request.body(Body::empty()).unwrap(), info()).await;
        assert_eq!(response.headers()["grpc-status"], "12");
        assert!(response.body().is_end_stream());
    });
}

/// A gRPC backend whose status 0 stands in the head for the key `head`, and otherwise in the trailers.
async fn grpc_backend() -> std::net::SocketAddr {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let respond = hyper::service::service_fn(async |request: Request<hyper::body::Incoming>| {
        let status = http::HeaderMap::from_iter([("grpc-status".parse().unwrap(), HeaderValue::from(0))]);
        let response = Response::builder().header("content-type", "application/grpc");
        if request.uri().path() == "/kv/head" {
            return response.header("grpc-status", 0).body(http_body_util::Empty::<Bytes>::new().boxed());
        }
        let message = http_body_util::Full::new(Bytes::from_static(&[0; 5]));
        response.body(message.with_trailers(ready(Some(Ok(status)))).boxed())
    });
    tokio::spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        let server = hyper::server::conn::http2::Builder::new(hyper_util::rt::TokioExecutor::new());
        server.serve_connection(hyper_util::rt::TokioIo::new(stream), respond).await
    });
    address
}

#[test]
fn grpc_call_counts_once_under_a_new_head_and_under_a_status_of_the_layer() {
    let respond = async |request: LayerRequest, next: Next| -> LayerResult {
        let is_refused = request.uri().path() == "/kv/refused";
        let (head, body) = pass(request, next).await?.into_parts();
        if is_refused {
            return Ok(Response::builder().header("grpc-status", 7).body(layer::Body::empty())?);
        }
        let mut response = Response::new(body);
        *response.headers_mut() = head.headers;
        Ok(response)
    };
    for key in ["head", "trailers", "refused"] {
        run(async {
            let cluster = Cluster::derived(&[(grpc_backend().await, Health::Alive)]);
            let (log, mut options) = Log::new();
            options.upstream.protocol = crate::options::UpstreamProtocol::Http2;
            options.headers.plain_backends = true;
            let make =
                move || layer_fn(move |next: Next| service_fn(move |request| respond(request, next.clone())));
            let routers =
                Routers::new(options, cluster.feed()).unwrap().with_layer(Some(LayerFactory::new(make)));
            let router = routers.make(cluster.metrics.worker(0));
            let proxy = Layered { router, node: FakeNode::start([]).await, cluster, log };
            let request = Request::post(format!("/kv/{key}")).header("host", "h");
            let request = request.header("content-type", "application/grpc").body(Body::empty()).unwrap();
            assert_eq!(call(&proxy.router, request).await.0, 200);
            assert_eq!(proxy.count(&["ringway_requests_total"]), 1, "{key}");
            let code = if key == "refused" { "PERMISSION_DENIED" } else { "OK" };
            assert_eq!(proxy.count(&["ringway_grpc_calls_total", code]), 1, "{key}");
        });
    }
}

#[test]
fn switch_of_protocols_without_a_backend_is_a_failure_of_the_layer() {
    run(async {
        let proxy =
            Layered::new(async |_, _| Ok(Response::builder().status(101).body(layer::Body::empty())?)).await;
        let mut response = proxy.router.serve(get(), info()).await;
        assert_eq!(response.status(), 500);
        assert!(!matches!(response.body_mut().unparsed_head_mut(), Some(UnparsedHead::Tunnel(_))));
    });
}

#[test]
fn requests_wait_in_order_for_a_service_that_is_not_ready() {
    run(async {
        let layer = LayerFactory::new(|| ServiceBuilder::new().concurrency_limit(1));
        let proxy = Layered::of(layer, |_| {}, []).await;
        let calls = (0..5).map(|number| {
            let router = proxy.router.clone();
            tokio::task::spawn_local(async move { call(&router, get_key(number)).await.0 })
        });
        for call in Vec::from_iter(calls) {
            assert_eq!(call.await.unwrap(), 200);
        }
        let heads = proxy.node.heads();
        assert!(heads.iter().enumerate().all(|(at, head)| head.starts_with(&format!("get /kv/k{at} "))));
        assert_eq!(proxy.node.seen.lock().unwrap().connections, 1);
    });
}

/// Neither `Send` nor `Clone`. The first one of a test has failed for good.
struct FailsFirst {
    number: Rc<usize>,
}

impl Service<LayerRequest> for FailsFirst {
    type Response = Response<String>;
    type Error = BoxError;
    type Future = Ready<Result<Response<String>, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(if *self.number == 0 { Err("closed".into()) } else { Ok(()) })
    }

    fn call(&mut self, _: LayerRequest) -> Self::Future {
        ready(Ok(Response::new(self.number.to_string())))
    }
}

#[test]
fn service_whose_poll_ready_has_failed_is_built_again() {
    run(async {
        let built = Arc::new(AtomicUsize::new(0));
        let layer = LayerFactory::new(move || {
            let number = built.fetch_add(1, Ordering::Relaxed);
            layer_fn(move |_: Next| FailsFirst { number: Rc::new(number) })
        });
        let proxy = Layered::of(layer, |_| {}, []).await;
        assert_eq!(error(&proxy.router, get()).await, fails(500, Reason::LayerFailed));
        for _ in 0..2 {
            assert_eq!(call(&proxy.router, get()).await, (200, "1".to_owned()));
        }
    });
}
