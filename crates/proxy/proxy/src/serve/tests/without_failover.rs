//! Ordinary backends that keep their own data: a key goes to its owner, or nowhere.

use super::pools::options_with;
use super::*;
use crate::{PoolSource, RoutePolicy};

const UNAVAILABLE: &str = "HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\n\r\n";

/// The options with the default for `failover`.
fn of_store(mut options: RoutingOptions) -> RoutingOptions {
    options.failover = RoutingOptions::default().failover;
    options.headers.plain_backends = true;
    options
}

#[test]
fn request_waits_until_its_owner_accepts_connections_again() {
    run(async {
        let address = refused_addr().await;
        let other = FakeNode::start([]).await;
        let cluster = Cluster::derived(&[(address, Alive), (other.addr, Alive)]);
        let router = cluster.router(of_store(options()));
        let restart = async {
            eventually(|| cluster.counted("ringway_held_requests 1")).await;
            FakeNode::on(TcpListener::bind(address).await.unwrap(), [])
        };
        let (answer, owner) = tokio::join!(call(&router, put("v")), restart);
        assert_eq!(answer.0, 200);
        assert_eq!([owner, other].map(|node| node.requests().len()), [1, 0]);
    });
}

#[test]
fn request_waits_until_its_owner_passes_its_checks_again() {
    run(async {
        let owner = FakeNode::start([]).await;
        let other = FakeNode::start([]).await;
        let nodes = |health| [(owner.addr, health), (other.addr, Alive)];
        let cluster = Cluster::derived(&nodes(Dead));
        let router = cluster.router(of_store(options()));
        let recovery = async {
            eventually(|| cluster.counted("ringway_held_requests 1")).await;
            cluster.publish(map(Ownership::Derived, 0, &nodes(Alive)));
        };
        assert_eq!(tokio::join!(call(&router, put("v")), recovery).0.0, 200);
        assert_eq!([owner, other].map(|node| node.requests().len()), [1, 0]);
    });
}

#[test]
fn owner_that_stays_down_gives_a_503_that_explains_the_choice() {
    run(async {
        let other = FakeNode::start([]).await;
        for health in [Alive, Dead] {
            let cluster = Cluster::derived(&[(refused_addr().await, health), (other.addr, Alive)]);
            let router = cluster.router(of_store(brief_hold()));
            for request in [get(), put("v")] {
                let (status, body) = call(&router, request).await;
                assert_eq!(status, 503, "{body}");
                assert!(body.contains("\"owner_down\"") && body.contains("`failover: true`"), "{body}");
            }
        }
        assert!(other.requests().is_empty());
    });
}

#[test]
fn no_retry_or_ejection_takes_a_key_from_its_owner() {
    run(async {
        let owner = FakeNode::start([reset(), reply(UNAVAILABLE)].into_iter().cycle().take(200)).await;
        let other = FakeNode::start([]).await;
        let router =
            Cluster::derived(&[(owner.addr, Alive), (other.addr, Alive)]).router(of_store(options()));
        for key in 0..30 {
            assert_ne!(call(&router, get_key(key)).await.0, 200);
        }
        assert!(other.requests().is_empty());
    });
}

#[test]
fn backup_gets_requests_only_while_the_whole_pool_is_down() {
    run(async {
        let other = FakeNode::start([]).await;
        let spare = FakeNode::start([]).await;
        let spares = Cluster::derived(&[(spare.addr, Alive)]);
        let mut options = of_store(options_with(&[("spare", &PoolSource::new(spares.feed()))]));
        options.hold = brief_hold().hold;
        let policy = RoutePolicy { backup_pool: Some("spare".to_owned()), ..RoutePolicy::default() };
        options.routes[0].policy = policy;
        let owner = refused_addr().await;
        let cluster = Cluster::derived(&[(owner, Dead), (other.addr, Alive)]);
        let router = cluster.router(options);

        assert_eq!(error(&router, put("v")).await, fails(503, Reason::OwnerDown));
        assert_eq!(error(&router, get()).await, fails(503, Reason::OwnerDown));
        cluster.publish(map(Ownership::Derived, 0, &[(owner, Dead), (other.addr, Dead)]));
        assert_eq!(call(&router, get()).await.0, 200);
        assert_eq!(call(&router, put("v")).await.0, 200);
        assert_eq!([other, spare].map(|node| node.requests().len()), [0, 2]);
    });
}
