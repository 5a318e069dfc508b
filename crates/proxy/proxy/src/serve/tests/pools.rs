//! Several services behind one listener.

use super::harness::*;
use super::*;
use crate::router::Routers;
use crate::{KeySource, PoolOptions, PoolSource, RouteOptions, RoutePolicy, RoutingOptions};

/// Routes `/NAME/{key}` to the pool with this name. The unnamed pool gets `/kv/{key}`.
pub(super) fn options_with(pools: &[(&str, &PoolSource)]) -> RoutingOptions {
    let mut options = options();
    for (name, source) in pools {
        let mut route = RouteOptions::path(&format!("/{name}/{{key}}"), "key").unwrap();
        route.name = (*name).to_owned();
        route.policy = RoutePolicy { pool: Some((*name).to_owned()), ..RoutePolicy::default() };
        options.routes.push(route);
        let pool = PoolOptions::new((*source).clone(), &options);
        options.pools.insert((*name).to_owned(), pool);
    }
    options
}

fn request(path: &str) -> Request<Body> {
    Request::get(path).header("host", "h").body(Body::empty()).unwrap()
}

#[test]
fn each_route_reaches_the_servers_of_its_pool() {
    run(async {
        let (node, chat, web) =
            (FakeNode::start([]).await, FakeNode::start([]).await, FakeNode::start([]).await);
        let cluster = Cluster::derived(&[(node.addr, Alive)]);
        let [chats, webs] = [&chat, &web].map(|server| Cluster::derived(&[(server.addr, Alive)]));
        let sources = [PoolSource::new(chats.feed()), PoolSource::new(webs.feed())];
        let router = cluster.router(options_with(&[("chat", &sources[0]), ("web", &sources[1])]));
        for path in ["/kv/a", "/chat/a", "/web/a", "/web/b"] {
            assert_eq!(call(&router, request(path)).await.0, 200, "{path}");
        }
        assert_eq!([&node, &chat, &web].map(|server| server.requests().len()), [1, 1, 2]);
        assert!(node.heads()[0].contains("ringway-partition"), "a storage node");
        assert!(!web.heads()[0].contains("ringway-partition"), "an ordinary server");
        assert!(cluster.counted("ringway_upstream_answers_total{node=\"n0\",pool=\"web\",status=\"2xx\"} 2"));
        assert!(cluster.counted("ringway_upstream_answers_total{node=\"n0\",status=\"2xx\"} 1"));
        let response = {
            let mut request = request("/chat/a");
            request.headers_mut().insert("ringway-explain", "1".parse().unwrap());
            router.serve(request, info()).await
        };
        let explained = response.headers()["ringway-explain"].to_str().unwrap();
        assert!(explained.starts_with("route chat; pool chat; hash "), "{explained}");
    });
}

#[test]
fn pool_of_hanging_servers_leaves_request_slots_for_other_pools() {
    run(async {
        let hanging = FakeNode::start(vec![Act::Hang; 9]).await;
        let well = FakeNode::start([]).await;
        let [slow, quick] = [&hanging, &well].map(|server| Cluster::derived(&[(server.addr, Alive)]));
        let sources = [PoolSource::new(slow.feed()), PoolSource::new(quick.feed())];
        let options = options_with(&[("slow", &sources[0]), ("quick", &sources[1])]);
        let cluster = Cluster::derived(&[(well.addr, Alive)]);
        let routers = Routers::new(options, cluster.feed()).unwrap().with_open_requests_max(8);
        let router = routers.make(cluster.metrics.worker(0));
        let waiting = (0..4).map(|_| {
            let router = router.clone();
            tokio::task::spawn_local(async move { call(&router, request("/slow/a")).await })
        });
        let waiting: Vec<_> = waiting.collect();
        eventually(|| hanging.requests().len() == 4).await;
        assert_eq!(error(&router, request("/slow/a")).await, fails(503, Reason::Overloaded));
        assert_eq!(call(&router, request("/quick/a")).await.0, 200);
        assert_eq!(call(&router, get()).await.0, 200);
        waiting.iter().for_each(tokio::task::JoinHandle::abort);
        eventually(|| router.core().dispatcher.pools.iter().all(|pool| pool.open_requests() == 0)).await;
    });
}

#[test]
fn hanging_server_gets_at_most_twice_as_many_requests_as_it_may_have_connections() {
    run(async {
        let hanging = FakeNode::start(vec![Act::Hang; 9]).await;
        let cluster = Cluster::derived(&[(hanging.addr, Alive)]);
        let mut options = options();
        options.headers.plain_backends = true;
        options.upstream.connections_per_node_max = 1;
        let router = cluster.router(options);
        let waiting = (0..2).map(|_| {
            let router = router.clone();
            tokio::task::spawn_local(async move { call(&router, get()).await })
        });
        let waiting: Vec<_> = waiting.collect();
        eventually(|| router.core().dispatcher.pools[0].open_requests() == 2).await;
        eventually(|| hanging.requests().len() == 1).await;
        assert_eq!(error(&router, get()).await, fails(503, Reason::Overloaded));
        waiting.iter().for_each(tokio::task::JoinHandle::abort);
    });
}

#[test]
fn pool_may_use_the_whole_concurrency_limit_if_it_is_the_only_one() {
    run(async {
        let hanging = FakeNode::start(vec![Act::Hang; 8]).await;
        let pool = Cluster::derived(&[(hanging.addr, Alive)]);
        let source = PoolSource::new(pool.feed());
        let cluster = Cluster::derived(&[]);
        let mut options = options_with(&[("web", &source)]);
        options.routes.remove(0);
        let routers = Routers::new(options, cluster.feed()).unwrap().with_open_requests_max(8);
        let router = routers.make(cluster.metrics.worker(0));
        let waiting = (0..8).map(|_| {
            let router = router.clone();
            tokio::task::spawn_local(async move { call(&router, request("/web/a")).await })
        });
        let waiting: Vec<_> = waiting.collect();
        eventually(|| hanging.requests().len() == 8).await;
        waiting.iter().for_each(tokio::task::JoinHandle::abort);
    });
}

#[test]
fn tunnel_opened_before_a_reload_still_counts_as_use_of_its_pool() {
    run(async {
        let server = FakeNode::start([]).await;
        let pool = Cluster::derived(&[(server.addr, Alive)]);
        let source = PoolSource::new(pool.feed());
        let cluster = Cluster::derived(&[]);
        let routers = Routers::new(options_with(&[("web", &source)]), cluster.feed()).unwrap();
        let router = routers.make(cluster.metrics.worker(0));
        assert_eq!(call(&router, request("/web/a")).await.0, 200);
        let core = router.core();
        let used = &core.dispatcher.pools[1];
        let node = used.nodes.at(NodeIndex(0)).unwrap();
        let tunnel = used.withdrawal(None, Some(&node), Rc::default(), Duration::from_secs(5), false);
        let mut options = options_with(&[("web", &source)]);
        options.upstream.idle_per_node_max += 1;
        routers.reload(options).unwrap();
        drop(core);
        let pause = Duration::from_millis(300);
        tokio::time::sleep(pause).await;
        assert!(source.unused_for() < pause);
        drop(tunnel);
        tokio::time::sleep(pause).await;
        assert!(source.unused_for() >= pause);
    });
}

#[test]
fn request_without_a_key_goes_to_the_server_with_the_fewest_open_requests() {
    run(async {
        let slow = FakeNode::start(vec![Act::Hang; 50]).await;
        let quick = FakeNode::start([]).await;
        let servers = Cluster::derived(&[(slow.addr, Alive), (quick.addr, Alive)]);
        let source = PoolSource::new(servers.feed());
        let mut options = options_with(&[("web", &source)]);
        options.routes[1].key = KeySource::Unkeyed;
        let cluster = Cluster::derived(&[]);
        let router = cluster.router(options);
        let mut open = Vec::new();
        for _ in 0..40 {
            let router = router.clone();
            open.push(tokio::task::spawn_local(async move { call(&router, request("/web/a")).await }));
            let unfinished = || open.iter().filter(|request| !request.is_finished()).count();
            eventually(|| unfinished() == slow.requests().len()).await;
        }
        let counts = [&slow, &quick].map(|server| server.requests().len());
        assert!(
            counts[0] == 1 && counts[1] == 39,
            "one request hangs, and the others avoid its server: {counts:?}"
        );
        open.iter().for_each(tokio::task::JoinHandle::abort);
    });
}

#[test]
fn newly_added_server_gets_all_requests_while_the_existing_server_hangs() {
    run(async {
        let (slow, quick) = (FakeNode::start(vec![Act::Hang]).await, FakeNode::start([]).await);
        let cluster = Cluster::derived(&[(slow.addr, Alive)]);
        let mut options = options();
        (options.headers.plain_backends, options.routes[0].key) = (true, KeySource::Unkeyed);
        let router = cluster.router(options);
        let hanging = router.clone();
        let hanging = tokio::task::spawn_local(async move { call(&hanging, get()).await });
        eventually(|| slow.requests().len() == 1).await;
        cluster.publish(map(Ownership::Derived, 0, &[(slow.addr, Alive), (quick.addr, Alive)]));
        for _ in 0..20 {
            assert_eq!(call(&router, get()).await.0, 200);
        }
        assert_eq!([&slow, &quick].map(|server| server.requests().len()), [1, 20]);
        hanging.abort();
    });
}

#[test]
fn request_to_a_pool_waits_until_the_server_list_of_the_pool_is_loaded() {
    run(async {
        let server = FakeNode::start([]).await;
        let pool = Cluster::derived(&[]);
        pool.ready.store(false, std::sync::atomic::Ordering::Relaxed);
        let source = PoolSource::new(pool.feed());
        let cluster = Cluster::derived(&[]);
        let router = cluster.router(options_with(&[("web", &source)]));
        let provide_map = async {
            source.map_wanted().await;
            pool.publish(map(Ownership::Derived, 0, &[(server.addr, Alive)]));
            pool.ready.store(true, std::sync::atomic::Ordering::Relaxed);
        };
        let (response, ()) = tokio::join!(call(&router, request("/web/a")), provide_map);
        assert_eq!(response.0, 200);
        // The pool falls asleep again.
        pool.publish(map(Ownership::Derived, 0, &[]));
        let provide_map = async {
            source.map_wanted().await;
            pool.publish(map(Ownership::Derived, 0, &[(server.addr, Alive)]));
        };
        let (response, ()) = tokio::join!(call(&router, request("/web/a")), provide_map);
        assert_eq!(response.0, 200);
    });
}

#[test]
fn reload_keeps_the_connections_of_pools_that_have_not_changed() {
    run(async {
        let servers = [FakeNode::start([]).await, FakeNode::start([]).await];
        let clusters = servers.each_ref().map(|server| Cluster::derived(&[(server.addr, Alive)]));
        let sources = clusters.each_ref().map(|cluster| PoolSource::new(cluster.feed()));
        let cluster = Cluster::derived(&[]);
        let routers = Routers::new(options_with(&[("a", &sources[0])]), cluster.feed()).unwrap();
        let router = routers.make(cluster.metrics.worker(0));
        assert_eq!(call(&router, request("/a/1")).await.0, 200);
        routers.reload(options_with(&[("a", &sources[0]), ("b", &sources[1])])).unwrap();
        for path in ["/a/1", "/b/1"] {
            assert_eq!(call(&router, request(path)).await.0, 200, "{path}");
        }
        assert_eq!(servers.each_ref().map(|server| server.seen.lock().unwrap().connections), [1, 1]);
        routers.reload(options_with(&[("b", &sources[1])])).unwrap();
        assert_eq!(call(&router, request("/a/1")).await.0, 404, "its route is gone");
        let mut unknown = options_with(&[("b", &sources[1])]);
        unknown.pools.clear();
        let refused = routers.reload(unknown).unwrap_err();
        assert_eq!(refused.to_string(), "route `b`: there is no pool `b`");
    });
}
