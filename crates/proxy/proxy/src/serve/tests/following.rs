//! Claimed ownership: claims that come with a 421, `any` reads, and epochs.

use ringway_topology::Epoch;

use super::harness::*;
use super::*;
use crate::attempts::choose::choose;
use crate::options::ReadConsistency;
use crate::request::CLAIM_LAPSE;
use crate::request::retry_facts::is_target_outdated;

fn owner(at: u16, store: u128) -> Owner {
    Owner { node: NodeId::new(&format!("n{at}")).unwrap(), store: StoreId(store) }
}

fn named(epoch: u64, owners: Vec<Owner>) -> Claim {
    Claim { partition: Partition(0), epoch: Epoch(epoch), owners }
}

/// 421 with a claim that names node `at` alone.
fn misdirected_to(epoch: u64, at: u16) -> Act {
    with_claim(&named(epoch, vec![owner(at, u128::from(at))]))
}

fn with_claim(claim: &Claim) -> Act {
    let claim = claim.to_header();
    Act::Reply(format!(
        "HTTP/1.1 421 X\r\ncontent-length: 0\r\nringway-claim: {}\r\n\r\n",
        claim.to_str().unwrap()
    ))
}

fn epochs(node: &FakeNode) -> Vec<String> {
    node.heads().iter().filter_map(|head| sent_header(head, "ringway-epoch")).collect()
}

#[test]
fn request_is_held_after_a_421_that_names_no_newer_owner() {
    run(async {
        let node = FakeNode::start([vec![misdirected_to(1, 0); 6], vec![reply(MISDIRECTED)]].concat()).await;
        let cluster = Cluster::at_epoch_1(&[(node.addr, Alive)]);
        let router = cluster.router(options());
        assert_eq!(call(&router, put("v")).await.0, 200);
        assert_eq!(epochs(&node), ["1"; 8]);
        assert!(cluster.counted("ringway_hold_duration_seconds_count 1"));
        assert!(cluster.counted("ringway_misdirected_total{direction=\"received\"} 7"));
        assert!(cluster.counted("ringway_claim_hints_total{became=\"queued\"} 0"), "nothing new in them");
    });
}

#[test]
fn request_that_followed_three_421_responses_is_held_after_the_fourth() {
    run(async {
        let node = FakeNode::start([
            misdirected_to(2, 0),
            misdirected_to(3, 0),
            misdirected_to(4, 0),
            misdirected_to(5, 0),
            misdirected_to(6, 0),
        ])
        .await;
        let cluster = Cluster::at_epoch_1(&[(node.addr, Alive)]);
        let router = cluster.router(options());
        assert_eq!(call(&router, put("v")).await.0, 200);
        assert_eq!(epochs(&node), ["1", "2", "3", "4", "5", "6"]);
        assert!(cluster.counted("ringway_hold_duration_seconds_count 1"), "after the fourth");
    });
}

#[test]
fn request_follows_a_421_to_a_newer_owner_and_reports_it_to_the_control_plane() {
    run(async {
        let former =
            FakeNode::start([misdirected_to(2, 1), misdirected_to(2, 1), misdirected_to(1, 0), reply(OK)])
                .await;
        let heir = FakeNode::start([]).await;
        let cluster = Cluster::at_epoch_1(&[(former.addr, Alive), (heir.addr, Alive)]);
        let router = cluster.router(options());
        assert_eq!(call(&router, put("v")).await.0, 200);
        assert_eq!(epochs(&heir), ["2"]);
        assert!(cluster.counted("ringway_hold_duration_seconds_count 0"));
        assert_eq!(call(&router, put("v")).await.0, 200);
        assert!(cluster.counted("ringway_claim_hints_total{became=\"queued\"} 1"));
        assert!(cluster.counted("ringway_claim_hints_total{became=\"repeated\"} 1"));
        assert_eq!(cluster.hints.next().await, named(2, vec![owner(1, 1)]));
        // The claim is unconfirmed, so later requests do not follow it.
        assert_eq!(call(&router, put("v")).await.0, 200);
        assert_eq!(former.requests().len(), 4);
    });
}

#[test]
fn request_does_not_follow_a_421_to_a_node_with_an_unknown_data_directory() {
    run(async {
        let unknown_store = with_claim(&named(2, vec![owner(1, 99)]));
        let other_partition = with_claim(&Claim { partition: Partition(7), ..named(9, vec![owner(1, 1)]) });
        let former = FakeNode::start([other_partition, unknown_store, misdirected_to(1, 0), reply(OK)]).await;
        let other = FakeNode::start([]).await;
        let cluster = Cluster::at_epoch_1(&[(former.addr, Alive), (other.addr, Alive)]);
        assert_eq!(call(&cluster.router(options()), put("v")).await.0, 200);
        assert_eq!((former.requests().len(), other.requests().len()), (4, 0));
        assert_eq!(cluster.hints.next().await, named(2, vec![owner(1, 99)]), "and only that one");
        assert!(cluster.counted("ringway_claim_hints_total{became=\"queued\"} 1"));
    });
}

#[test]
fn owner_learned_from_a_421_is_forgotten_unless_gossip_confirms_it() {
    run(async {
        let owner = FakeNode::start([misdirected_to(u64::MAX, 1), reply(OK)]).await;
        let other = FakeNode::start(vec![misdirected_to(1, 0); 1_000]).await;
        let router = Cluster::at_epoch_1(&[(owner.addr, Alive), (other.addr, Alive)]).router(options());
        let lapse = async {
            eventually(|| other.requests().len() > 1).await;
            skip(CLAIM_LAPSE).await;
        };
        let (answer, ()) = tokio::join!(call(&router, put("v")), lapse);
        assert_eq!(answer.0, 200);
        assert_eq!(epochs(&owner), ["1", "1"]);
        assert!(epochs(&other).iter().all(|epoch| *epoch == u64::MAX.to_string()));
        assert!(other.requests().len() > 1);
    });
}

#[test]
fn newer_partition_map_replaces_an_owner_learned_from_a_421() {
    run(async {
        let former = FakeNode::start([misdirected_to(2, 1)]).await;
        let second = FakeNode::start([Act::Hang]).await;
        let third = FakeNode::start([]).await;
        let nodes = [(former.addr, Alive), (second.addr, Alive), (third.addr, Alive)];
        let cluster = Cluster::at_epoch_1(&nodes);
        let router = cluster.router(options());
        let (response, ()) = tokio::join!(call(&router, put("v")), async {
            eventually(|| !second.requests().is_empty()).await;
            // First the map confirms the claim that was followed, which changes nothing. Then a newer claim does.
            cluster.publish(claim(2, &[1, 2], &nodes));
            cluster.publish(claim(3, &[2], &nodes));
        });
        assert_eq!(response.0, 200);
        assert_eq!((epochs(&second), epochs(&third)), (vec!["2".to_owned()], vec!["3".to_owned()]));
    });
}

#[test]
fn read_with_consistency_any_is_retried_at_the_next_owner() {
    run(async {
        let stale =
            "HTTP/1.1 200 OK\r\ncontent-length: 2\r\nringway-epoch: 1\r\nringway-staleness: 40\r\n\r\nok";
        let behind = "HTTP/1.1 425 Too Early\r\ncontent-length: 0\r\n\r\n";
        let node = FakeNode::start([reply(behind), reply(MISDIRECTED), reply(stale)]).await;
        let nodes = [(node.addr, Alive), (node.addr, Alive), (node.addr, Alive)];
        let cluster = Cluster::at_epoch_1(&nodes);
        let mut options = options();
        options.routes[0].reads = ReadConsistency::Any;
        let router = cluster.router(options.clone());
        let response = router.serve(get(), info()).await;
        assert_eq!(
            (response.status().as_u16(), &response.headers()["ringway-staleness"]),
            (200, &"40".parse().unwrap())
        );
        assert!(node.heads().iter().all(|head| head.contains("ringway-reads: any\r")), "{:?}", node.heads());
        assert!(cluster.counted("ringway_hold_duration_seconds_count 0"), "each of three was asked once");

        assert_eq!(call(&router, put("v")).await.0, 200);
        assert!(!node.heads()[3].contains("ringway-reads"), "a write has no choice");
        let primary = cluster.router(self::options());
        assert_eq!(call(&primary, get()).await.0, 200);
        assert!(!node.heads()[4].contains("ringway-reads"));
        let derived = Cluster::derived(&nodes).router(options);
        assert_eq!(call(&derived, get()).await.0, 200);
        assert!(
            !node.heads()[5].contains("ringway-reads"),
            "backends of derived ownership know nothing of it"
        );
    });
}

#[test]
fn ringway_reads_header_sets_the_read_consistency() {
    run(async {
        let node = FakeNode::start([reply(OK)]).await;
        let router = Cluster::at_epoch_1(&[(node.addr, Alive)]).router(options());
        let asking = |reads: &str| {
            let mut request = get();
            request.headers_mut().insert("ringway-reads", reads.parse().unwrap());
            request
        };
        for (asked, told) in
            [("confirmed", "confirmed"), ("ANY", "any"), ("any; max_lag=250", "any;max_lag=250")]
        {
            assert_eq!(call(&router, asking(asked)).await.0, 200);
            let heads = node.heads();
            assert!(heads.last().unwrap().contains(&format!("ringway-reads: {told}\r")), "{heads:?}");
        }
        assert_eq!(call(&router, asking("primary")).await.0, 200);
        assert!(!node.heads()[3].contains("ringway-reads"));
        assert_eq!(call(&router, asking("fresh")).await.0, 400, "it would not get what it asked for");
        assert_eq!(node.heads().len(), 4);
    });
}

#[test]
fn read_with_consistency_primary_is_retried_only_at_the_primary() {
    run(async {
        let primary = FakeNode::start(vec![reply(MISDIRECTED), reset(), reply(OK)]).await;
        let replica = FakeNode::start([]).await;
        let router = Cluster::at_epoch_1(&[(primary.addr, Alive), (replica.addr, Alive)]).router(options());
        assert_eq!(call(&router, get()).await.0, 200);
        assert_eq!((primary.requests().len(), replica.requests().len()), (3, 0));
    });
}

#[test]
fn metric_counts_responses_with_a_newer_epoch_than_the_partition_map() {
    run(async {
        let at =
            |epoch: &str| format!("HTTP/1.1 200 OK\r\ncontent-length: 0\r\nringway-epoch: {epoch}\r\n\r\n");
        let node =
            FakeNode::start([reply(&at("1")), reply(&at("2")), reply(&at("0")), reply(&at("x"))]).await;
        let cluster = Cluster::at_epoch_1(&[(node.addr, Alive)]);
        let router = cluster.router(options());
        for _ in 0..4 {
            assert_eq!(call(&router, get()).await.0, 200);
        }
        assert!(cluster.counted("ringway_epochs_ahead_total 1"));
    });
}

#[test]
fn routing_decision_is_outdated_only_by_a_newer_epoch_or_a_changed_address() {
    run(async {
        let node = FakeNode::start([]).await;
        let nodes = [(node.addr, Alive), (node.addr, Alive)];
        let cluster = Cluster::at_epoch_1(&nodes);
        let router = cluster.router(options());
        let core = router.core();
        let core = &*core;
        let (mut parts, body) = get().into_parts();
        let connection = info();
        let opening = Arrival::open(core, &mut parts, body, &connection, RequestOrigin::Client);
        let Opening::Routed(mut exchange) = opening else { panic!("refused") };
        let routed = &mut exchange.routed;
        let Ok(mut target) = choose(&core.dispatcher, routed) else { panic!("nobody") };
        assert!(!is_target_outdated(routed, &target), "the same map");
        cluster.publish(claim(1, &[0, 1], &[(node.addr, Alive), (node.addr, Dead)]));
        assert!(!is_target_outdated(routed, &target), "another map, the same claim");
        cluster.publish(claim(1, &[0, 1], &[(refused_addr().await, Alive), (node.addr, Alive)]));
        assert!(is_target_outdated(routed, &target), "another address");
        target.epoch = Epoch(3);
        cluster.publish(claim(2, &[1], &nodes));
        assert!(
            !is_target_outdated(routed, &target),
            "the map does not have the claim yet that was followed"
        );
        cluster.publish(claim(4, &[0], &nodes));
        assert!(is_target_outdated(routed, &target), "a newer claim");
    });
}

#[test]
fn embedded_router_follows_a_421_to_the_newer_owner_and_reports_it() {
    let (sender, receiver) = std::sync::mpsc::channel();
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let nodes = std::thread::spawn(move || {
        run(async move {
            let (former, heir) = (FakeNode::start([misdirected_to(2, 1)]).await, FakeNode::start([]).await);
            sender.send((former, heir)).unwrap();
            let _ = stopped.await;
        });
    });
    let (former, heir) = receiver.recv().unwrap();
    let cluster = Cluster::at_epoch_1(&[(former.addr, Alive), (heir.addr, Alive)]);
    let mut router = EmbeddedRouter::start(options(), cluster.feed(), &cluster.metrics).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let value = Bytes::from(vec![7; crate::options::KEPT_VALUE_BYTES_MAX]);
    let request = Request::put("/kv/a").body(http_body_util::Full::new(value.clone())).unwrap();
    let response = runtime.block_on(tower_service::Service::call(&mut router, request)).unwrap();
    assert_eq!(response.status(), 200);
    assert_eq!(epochs(&heir), ["2"]);
    assert!(heir.requests()[0].1 == value, "the largest value follows its partition whole");
    let (first, second) = (&former.heads()[0], &heir.heads()[0]);
    assert_eq!(sent_header(first, "ringway-request-id"), sent_header(second, "ringway-request-id"));
    assert_eq!(runtime.block_on(cluster.hints.next()), named(2, vec![owner(1, 1)]));
    drop(stop);
    nodes.join().unwrap();
}

#[test]
fn former_primary_forwards_a_request_to_a_primary_that_the_router_does_not_know() {
    for (epoch, cluster) in [(2, Cluster::at_epoch_1 as fn(&[_]) -> Cluster), (0, Cluster::derived)] {
        run(async {
            let former = FakeNode::start([misdirected_to(epoch, 7)]).await;
            let router = cluster(&[(former.addr, Alive)]).router(options());
            assert_eq!(call(&router, put("value")).await.0, 200);
            let forwards: Vec<_> =
                former.heads().iter().map(|head| sent_header(head, "ringway-forward")).collect();
            assert_eq!(forwards, [None, Some("1".to_owned())]);
        });
    }
}

#[test]
fn write_follows_no_421_after_its_client_has_closed() {
    run(async {
        let node = Rc::new(FakeNode::start([misdirected_to(2, 0)]).await);
        let (cluster, seen) = (Cluster::at_epoch_1(&[(node.addr, Alive)]), Rc::clone(&node));
        let error = put_and_leave(&cluster.router(options()), move || !seen.requests().is_empty()).await;
        assert_eq!((error, node.requests().len()), (fails(503, Reason::ClientClosed), 1));
    });
}
