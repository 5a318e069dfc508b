//! Requests without a key, and keys that are the client's address.

use std::collections::BTreeSet;

use http::HeaderValue;
use ringway_topology::map::ClaimTable;
use ringway_topology::{ClusterSettings, Map, PartitionCount};

use super::*;

const PARTITIONS: usize = 8;

/// A map in which the nodes own the partitions in turn.
fn in_turn(nodes: &[(SocketAddr, Health)]) -> Map {
    owned_by(&(0..nodes.len() as u16).collect::<Vec<_>>(), nodes)
}

/// A map in which the nodes at `owners` own the partitions in turn.
pub(super) fn owned_by(owners: &[u16], nodes: &[(SocketAddr, Health)]) -> Map {
    let one = map(Ownership::Derived, 0, nodes);
    let partitions = PartitionCount::new(PARTITIONS as u32).unwrap();
    let settings = ClusterSettings { partitions, ..one.settings().clone() };
    let rows: Vec<_> = (0..PARTITIONS).map(|at| [NodeIndex(owners[at % owners.len()])]).collect();
    let claims = ClaimTable::derived(1, rows.iter().map(<[_; 1]>::as_slice));
    Map::new(settings.into(), one.nodes().to_vec(), claims.into())
}

fn by(sources: Vec<KeySource>) -> RoutingOptions {
    let mut options = options();
    options.routes[0].key = KeySource::First(sources);
    options
}

#[test]
fn request_without_a_key_goes_to_any_healthy_node() {
    run(async {
        let (one, other) = (FakeNode::start([]).await, FakeNode::start([]).await);
        let refused = refused_addr().await;
        let session = || by(vec![KeySource::Cookie("session".into()), KeySource::Unkeyed]);
        let nodes = [(one.addr, Alive), (refused, Dead), (other.addr, Alive)];
        let cluster = Cluster::new(in_turn(&nodes));
        let router = cluster.router(session());
        for _ in 0..40 {
            assert_eq!(call(&router, get()).await.0, 200);
            assert_eq!(call(&router, put("v")).await.0, 200);
        }
        let (first, second) = (one.requests().len(), other.requests().len());
        assert!(first + second == 80 && first.min(second) > 10, "{first} and {second}");
        assert!(
            !cluster.counted("ringway_retries_total{reason=\"upstream_refused\"} 1"),
            "the dead one was not asked"
        );

        // The map does not show yet that a node is gone. Another node is tried at once, for a write, too.
        cluster.publish(in_turn(&[(one.addr, Alive), (refused, Alive), (other.addr, Alive)]));
        for _ in 0..40 {
            assert_eq!(call(&router, put("v")).await.0, 200);
        }
        // A request with a key always goes to the same node.
        let with_key = || {
            let mut request = get();
            request.headers_mut().insert("cookie", HeaderValue::from_static("session=7"));
            request.headers_mut().insert("ringway-explain", HeaderValue::from_static("1"));
            request
        };
        cluster.publish(in_turn(&[(one.addr, Alive), (other.addr, Alive)]));
        let mut explanations = BTreeSet::new();
        for _ in 0..10 {
            let response = router.serve(with_key(), info()).await;
            explanations.insert(response.headers()["ringway-explain"].to_str().unwrap().to_owned());
        }
        assert!(
            explanations.len() == 1 && explanations.iter().all(|said| said.contains("; hash ")),
            "{explanations:?}"
        );

        let refusing = cluster.router(by(vec![KeySource::Cookie("session".into())]));
        assert_eq!(error(&refusing, get()).await, fails(400, Reason::KeyMissing));
    });
}

#[test]
fn client_address_used_as_key_gives_the_same_node_behind_any_trusted_proxy() {
    run(async {
        let (one, other) = (FakeNode::start([]).await, FakeNode::start([]).await);
        let cluster = Cluster::new(in_turn(&[(one.addr, Alive), (other.addr, Alive)]));
        let mut options = by(vec![KeySource::Client]);
        options.trusted = vec!["10.0.0.0/8".parse().unwrap()];
        options.headers.x_forwarded = true;
        let router = cluster.router(options);
        let from = async |peer: &str, forwarded: Option<&str>| {
            let mut request = get();
            if let Some(client) = forwarded {
                request.headers_mut().insert("x-forwarded-for", client.parse().unwrap());
            }
            let connection = ConnectionInfo { peer: peer.parse().unwrap(), ..info() };
            let before = one.requests().len();
            assert_eq!(router.serve(request, connection).await.status(), 200);
            one.requests().len() - before
        };
        let mut nodes = BTreeSet::new();
        for client in 1..30 {
            let client = format!("192.0.2.{client}");
            let at = from(&format!("{client}:4711"), None).await;
            assert_eq!(from("10.0.0.1:1", Some(&client)).await, at, "{client}");
            assert_eq!(from("10.0.0.2:2", Some(&format!("203.0.113.9, {client}"))).await, at, "{client}");
            nodes.insert(at);
        }
        assert_eq!(nodes.len(), 2, "clients are spread");
    });
}
