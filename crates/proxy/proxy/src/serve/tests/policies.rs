//! Routes with their own timeouts, or whose requests only read.

use std::sync::Arc;

use tokio::sync::Notify;

use super::harness::*;
use super::*;
use crate::RoutePolicy;

/// A timeout short enough for a test to wait until it expires.
const BRIEF: Duration = Duration::from_millis(50);

/// Short timeouts for all routes, except for what the route's policy says.
fn brief_but(policy: RoutePolicy) -> RoutingOptions {
    let mut options = options();
    (options.upstream.total_timeout, options.upstream.head_timeout) = (BRIEF, BRIEF);
    options.routes[0].policy = policy;
    options
}

#[test]
fn long_poll_uses_the_timeouts_of_its_route() {
    run(async {
        for (policy, status) in [
            (RoutePolicy::default(), 504),
            (RoutePolicy { total_timeout: Some(Duration::ZERO), ..RoutePolicy::default() }, 200),
            (RoutePolicy { total_timeout: Some(Duration::from_secs(60)), ..RoutePolicy::default() }, 200),
            (RoutePolicy { head_timeout: Some(Duration::from_secs(60)), ..RoutePolicy::default() }, 504),
        ] {
            let notify = Arc::new(Notify::new());
            let late = Act::Parts(String::new(), Arc::clone(&notify), OK.to_owned());
            let node = FakeNode::start([late]).await;
            let router = Cluster::derived(&[(node.addr, Alive)]).router(brief_but(policy.clone()));
            let publish = async {
                tokio::time::sleep(BRIEF * 4).await;
                notify.notify_one();
            };
            let (response, ()) = tokio::join!(call(&router, put("v")), publish);
            assert_eq!(response.0, status, "{policy:?}: {}", response.1);
        }
    });
}

/// A search whose query is too long for a target is sent as a POST.
#[test]
fn post_on_a_read_only_route_is_retried_like_a_get() {
    run(async {
        let post = || Request::post("/kv/a").header("host", "h").body(Body::from("query")).unwrap();
        for (only_reads, status, sent) in [(false, 502, 1), (true, 200, 2)] {
            let node = FakeNode::start([reset()]).await;
            let mut options = options();
            let policy = RoutePolicy { only_reads, ..RoutePolicy::default() };
            options.routes[0].policy = policy;
            let router = Cluster::derived(&[(node.addr, Alive)]).router(options);
            assert_eq!(call(&router, post()).await.0, status);
            let heads = node.heads();
            assert_eq!(heads.len(), sent, "{heads:?}");
            assert_eq!(heads[0].contains("ringway-request-id"), !only_reads, "{heads:?}");
        }
    });
}

#[test]
fn head_of_a_route_raises_only_a_total_timeout_that_is_not_set() {
    run(async {
        let source = crate::PoolSource::new(Cluster::derived(&[]).feed());
        let mut pool = crate::PoolOptions::new(source, &RoutingOptions::default());
        let total_with = |pool: &crate::PoolOptions, seconds| {
            let policy =
                RoutePolicy { head_timeout: Some(Duration::from_secs(seconds)), ..RoutePolicy::default() };
            crate::limits::total_timeout_in(pool, &policy).as_secs()
        };
        let unlimited = crate::limits::UNLIMITED.as_secs();
        assert_eq!([5, 60, 0].map(|seconds| total_with(&pool, seconds)), [15, 60, unlimited]);
        pool.stream_timeouts.total = Some(pool.total_timeout);
        assert_eq!([5, 60, 0].map(|seconds| total_with(&pool, seconds)), [15; 3]);
    });
}
