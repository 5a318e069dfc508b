//! Reloading the options of a running router.

use std::sync::Arc;

use http::HeaderName;
use ringway_http::body::UnparsedHead;
use ringway_http::edge::WorkerService as _;
use ringway_http::testing::field_lines;
use tokio::sync::Notify;

use super::*;
use crate::options::RouteError;
use crate::router::Routers;

fn keyed_by(name: &'static str) -> RoutingOptions {
    let mut options = options();
    options.routes[0].name = name.to_owned();
    options.routes[0].key = KeySource::Header(HeaderName::from_static(name));
    options
}

#[test]
fn reload_does_not_affect_requests_in_progress() {
    run(async {
        let go_on = Arc::new(Notify::new());
        let node = FakeNode::start([Act::Parts(String::new(), Arc::clone(&go_on), OK.to_owned())]).await;
        let cluster = Cluster::derived(&[(node.addr, Alive)]);
        let routers = Routers::new(options(), cluster.feed()).unwrap();
        let router = routers.make(cluster.metrics.worker(0));
        let before = router.serve(get(), info());
        let reload = async {
            eventually(|| node.requests().len() == 1).await;
            let mut other = options();
            other.routes = vec![crate::RouteOptions::path("/cart/{id}", "id").unwrap()];
            routers.reload(other).unwrap();
            assert_eq!(error(&router, get()).await, fails(404, Reason::NoRoute), "the route is gone");
            let cart = Request::get("/cart/7").header("host", "h").body(Body::empty()).unwrap();
            assert_eq!(call(&router, cart).await.0, 200);
            go_on.notify_one();
        };
        let (response, ()) = tokio::join!(before, reload);
        assert_eq!(response.status(), 200);
        for route in ["/kv/{key}", "/cart/{id}"] {
            let line = format!(r#"ringway_requests_total{{route="{route}",method="read",status="2xx"}} 1"#);
            assert!(cluster.counted(&line), "{line}");
        }
    });
}

/// The edge parses the fields that the options need and passes the others on unparsed. If the options change before the
/// request is routed, its key is still where the former options say.
#[test]
fn request_parsed_before_a_reload_is_routed_by_the_former_options() {
    run(async {
        let node = FakeNode::start([]).await;
        let cluster = Cluster::derived(&[(node.addr, Alive)]);
        let routers = Routers::new(keyed_by("x-a"), cluster.feed()).unwrap();
        let router = routers.make(cluster.metrics.worker(0));
        let read = |name: &'static str, passed: &'static str| {
            let lines = Some(UnparsedHead::Request(field_lines(passed)));
            Request::get("/kv/a").header(name, "1").body(Body::empty().with_unparsed_head(lines)).unwrap()
        };
        let _wanted = router.wants();
        routers.reload(keyed_by("x-b")).unwrap();
        assert_eq!(call(&router, read("x-a", "host: h\r\nx-b: 1\r\n")).await.0, 200);
        let _wanted = router.wants();
        assert_eq!(call(&router, read("x-b", "host: h\r\nx-a: 1\r\n")).await.0, 200);
    });
}

#[test]
fn reload_with_an_invalid_route_is_refused_and_the_old_routes_stay() {
    run(async {
        let node = FakeNode::start([]).await;
        let cluster = Cluster::derived(&[(node.addr, Alive)]);
        let routers = Routers::new(options(), cluster.feed()).unwrap();
        let router = routers.make(cluster.metrics.worker(0));
        let mut bad = options();
        bad.routes[0].key = KeySource::Path("other".into());
        assert!(matches!(routers.reload(bad), Err(RouteError::UnknownSegment { .. })));
        assert_eq!(call(&router, get()).await.0, 200);
    });
}

#[test]
fn configuration_reload_keeps_connections_to_nodes() {
    run(async {
        let node = FakeNode::start([]).await;
        let cluster = Cluster::derived(&[(node.addr, Alive)]);
        let routers = Routers::new(options(), cluster.feed()).unwrap();
        let router = routers.make(cluster.metrics.worker(0));
        assert_eq!(call(&router, get()).await.0, 200);
        let mut other = options();
        other.headers.server_timing = true;
        other.headers.pseudonym = Some("another".into());
        routers.reload(other).unwrap();
        let response = router.serve(get(), info()).await;
        assert!(response.headers().contains_key("server-timing"));
        assert_eq!(response.headers()["via"], "1.1 me", "a pseudonym is for life");
        assert_eq!(node.seen.lock().unwrap().connections, 1, "connections to nodes are kept");
    });
}

#[test]
fn removed_node_and_route_disappear_from_the_metrics() {
    run(async {
        let (left, stays) = (FakeNode::start([]).await, FakeNode::start([]).await);
        let cluster = Cluster::derived(&[(stays.addr, Health::Dead), (left.addr, Alive)]);
        let routers = Routers::new(options(), cluster.feed()).unwrap();
        let router = routers.make(cluster.metrics.worker(0));
        assert_eq!(call(&router, get()).await.0, 200);
        let has_series = |label: &str| cluster.metrics.encode().unwrap().contains(label);
        let former = [r#"node="n1""#, r#"route="/kv/{key}""#];
        assert!(former.iter().all(|label| has_series(label)));

        let mut other = options();
        other.routes[0].name = "renamed".to_owned();
        routers.reload(other).unwrap();
        cluster.publish(map(Ownership::Derived, 0, &[(stays.addr, Alive)]));
        // The worker's sweep, then the time for the last values to be fetched.
        for _ in 0..60 {
            skip(Duration::from_secs(1)).await;
            tokio::time::sleep(Duration::from_millis(1)).await;
            has_series("");
        }
        assert!(!former.iter().any(|label| has_series(label)));
        assert_eq!(call(&router, get()).await.0, 200);
        assert!(has_series(r#"node="n0""#) && has_series(r#"route="renamed""#));
        assert_eq!(cluster.metrics.traffic()().requests, 2, "the total keeps the former route's requests");
    });
}
