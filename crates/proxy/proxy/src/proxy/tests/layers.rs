//! A user's layer behind the edge. `serve/tests/layers.rs` has the rules that need no client's connection.

use std::future::{pending, poll_fn};

use bytes::Bytes;
use http::{Request, Response};
use tower::layer::layer_fn;
use tower::{ServiceExt as _, service_fn};

use super::websockets::{client, soon};
use super::*;
use crate::layer::{Body, BoxError, Next};

pub(super) fn proxy_with_layer<F: Future<Output = Result<Response<Body>, BoxError>> + 'static>(
    node: SocketAddr,
    respond: impl Fn(Request<Body>, Next) -> F + Copy + Send + Sync + 'static,
) -> (Proxy, watch::Sender<u64>) {
    let layer = LayerFactory::new(move || {
        layer_fn(move |next: Next| service_fn(move |request| respond(request, next.clone())))
    });
    let (feed, version) = feed(node);
    let routes = vec![RouteOptions::path("/kv/{key}", "key").unwrap()];
    let routing = RoutingOptions { routes, ..RoutingOptions::default() };
    let options = ProxyOptions { edge: EdgeOptions { workers: 1, ..EdgeOptions::default() }, routing };
    let metrics = Metrics::new("test", Vec::new()).unwrap();
    (
        Proxy::start(
            options,
            feed,
            &metrics,
            crate::ProxyAdditions { layer: Some(layer), ..Default::default() },
        )
        .unwrap(),
        version,
    )
}

#[test]
fn layer_sees_the_headers_that_the_router_forwards_unparsed() {
    let (node, _seen) = node_saying("HTTP/1.1 200 OK\r\nX-Backend: b\r\nContent-Length: 2\r\n\r\nok");
    let (proxy, _version) = proxy_with_layer(node, async |request: Request<Body>, next: Next| {
        let of_client = request.headers()["x-client"].clone();
        let response = next.oneshot(request).await?;
        Ok(Response::new(format!("{of_client:?} {:?}", response.headers()["x-backend"]).into()))
    });
    let response =
        converse(&proxy, "GET /kv/a HTTP/1.1\r\nHost: h\r\nX-Client: c\r\nConnection: close\r\n\r\n", "");
    assert!(response.ends_with(r#""c" "b""#), "{response}");
}

#[tokio::test]
async fn uploads_that_wait_in_a_layer_stall_no_other_stream_of_their_connection() {
    let (node, _seen) = node();
    let (proxy, _version) = proxy_with_layer(node, async |request: Request<Body>, next: Next| {
        if request.uri().path() == "/kv/waits" {
            pending::<()>().await;
        }
        Ok(next.oneshot(request).await?)
    });
    let mut client = client(&proxy).await;
    let mut begin_put = |path: &str| {
        client.send_request(Request::put(format!("http://h{path}")).body(()).unwrap(), false).unwrap()
    };
    let mut waiting = Vec::new();
    for _ in 0..64 {
        let (response, mut upload) = begin_put("/kv/waits");
        // The window of a new stream.
        let mut bytes_left = 65_535;
        while bytes_left > 0 {
            upload.reserve_capacity(bytes_left);
            let bytes = soon(poll_fn(|cx| upload.poll_capacity(cx))).await.unwrap().unwrap();
            upload.send_data(vec![0; bytes].into(), false).unwrap();
            bytes_left -= bytes;
        }
        waiting.push((response, upload));
    }
    let (response, mut upload) = begin_put("/kv/a");
    upload.send_data(Bytes::from_static(b"value"), true).unwrap();
    assert_eq!(soon(response).await.unwrap().status(), 200);
}
