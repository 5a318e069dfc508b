//! A node in standby exchanges no messages with its peers, serves no requests of routers and writes nothing.

use http::{Method, StatusCode};
use ringway_node::ownership::CopyTag;
use ringway_node::ownership::wire::put_export;
use ringway_node::{EXPORT_PATH, MESSAGES_PATH};
use ringway_topology::{Epoch, Partition};

use crate::cluster::{Cluster, PARTITIONS, wait_until};
use crate::peers::{head, post, sealed, send_batches};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_node_neither_votes_serves_nor_writes() {
    let cluster = Cluster::first_stands_by(3, 3).await;
    let (first, owner) = (&cluster.slots[0], cluster.slots[0].owner_handle().clone());
    assert!(!owner.takes_part());

    // The other nodes take over the partitions of the node in standby. This leaves that node enough time for any
    // forbidden action.
    for partition in 0..PARTITIONS {
        wait_until("somebody else leads", async || {
            let claim = cluster.claim(Partition(partition));
            claim.epoch.0 >= 2 && claim.primary() != Some(&first.owner)
        })
        .await;
    }
    assert!(owner.stats().peers_refused > 0, "they asked it");
    refuses_peers(&cluster).await;
    let any = [("ringway-reads", "any")];
    for (method, more) in
        [(Method::PUT, &[][..]), (Method::DELETE, &[]), (Method::GET, &[]), (Method::GET, &any)]
    {
        for epoch in [1, 2, 9] {
            let response = cluster.routed(0, method.clone(), "a", "one", epoch, more).await;
            assert_eq!(response.status, StatusCode::MISDIRECTED_REQUEST, "{method} {more:?}: {response:?}");
            assert_eq!(response.reason(), "wrong_owner");
            assert_eq!(
                response.header("ringway-claim"),
                None,
                "it knows no claim that the router could follow, so the router waits"
            );
        }
    }
    assert_eq!(owner.force(None).await, None, "an operator cannot force a claim at a node in standby");
    assert_eq!((owner.led().await, owner.owned().await), (0, 0));
    assert!(first.store.is_untouched());
    let put = cluster.request(0, Method::PUT, "a", "one").await;
    assert_eq!(put.status, StatusCode::CREATED, "it still forwards clients' requests to the owners: {put:?}");

    owner.take_part();
    assert!(owner.takes_part());
    cluster.set_desired_placement(
        &(0..PARTITIONS).map(|partition| (Partition(partition), vec![0, 1, 2])).collect(),
    );
    let partition = cluster.partition_of("a");
    wait_until("it leads", async || cluster.claim(partition).primary() == Some(&first.owner)).await;
    wait_until("it serves", async || {
        let epoch = cluster.claim(partition).epoch.0;
        let response = cluster.routed(0, Method::GET, "a", "", epoch, &[]).await;
        response.status == StatusCode::OK && response.body == "one"
    })
    .await;
    assert!(!first.store.is_untouched());
    let empty_batch = sealed(&cluster, b"messages", head("shop", &first.owner), b"");
    assert_eq!(send_batches(&cluster, &[empty_batch]).await.status, StatusCode::NO_CONTENT);
}

/// Checks that valid, encrypted requests of peers are refused.
async fn refuses_peers(cluster: &Cluster) {
    let me = &cluster.slots[0].owner;
    let mut copy_request = vec![5; 16];
    let tag = CopyTag { epoch: Epoch(1), source: me.clone(), import: 1 };
    put_export(&mut copy_request, Partition(0), &tag);
    let messages = sealed(cluster, b"messages", head("shop", me), b"");
    let export = sealed(cluster, b"export", head("shop", me), &copy_request);
    for (path, body) in [(MESSAGES_PATH, messages), (EXPORT_PATH, export)] {
        let refused = post(cluster, path, body).await;
        let status_and_reason = (refused.status, refused.reason());
        assert_eq!(
            status_and_reason,
            (StatusCode::SERVICE_UNAVAILABLE, "peer_stands_by".to_owned()),
            "{path}"
        );
    }
}
