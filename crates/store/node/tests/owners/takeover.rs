//! Crashes, restarts and hand-overs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http::{Method, StatusCode};
use ringway_control::Impairment;
use ringway_node::{CompactionStage, OwnerHandle};
use ringway_topology::Partition;

use crate::cluster::{Cluster, DISK_SILENCE_MAX, PARTITIONS, send, wait_until};
use ringway_testkit::document::NODE_CONTRACT;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn takeover_keeps_acknowledged_writes_and_the_old_primary_catches_up() {
    let mut cluster = Cluster::with_short_lease(3, 3).await;
    for number in 0..16 {
        let put = cluster.request(1, Method::PUT, &format!("k{number}"), &format!("v{number}")).await;
        assert_eq!(put.status, StatusCode::CREATED, "{put:?}");
    }
    cluster.kill(0).await;
    for number in 0..16 {
        let key = format!("k{number}");
        let response = cluster.request(1, Method::GET, &key, "").await;
        assert_eq!((response.status, response.body), (StatusCode::OK, format!("v{number}")));
        let put = cluster.request(2, Method::PUT, &key, "later").await;
        assert_eq!(put.status, StatusCode::NO_CONTENT, "{put:?}");
    }
    for partition in 0..PARTITIONS {
        wait_until("every partition is led by somebody else", async || {
            let claim = cluster.claim(Partition(partition));
            claim.epoch.0 >= 2 && claim.primary() != Some(&cluster.slots[0].owner)
        })
        .await;
    }
    let takeovers: u64 = cluster.running().map(|slot| slot.owner_handle().stats().takeovers).sum();
    assert!(takeovers >= PARTITIONS.into(), "{takeovers}");

    cluster.start_node(0).await;
    cluster.set_desired_placement(
        &(0..PARTITIONS).map(|partition| (Partition(partition), vec![0, 1, 2])).collect(),
    );
    for number in 0..16 {
        let key = format!("k{number}");
        let partition = cluster.partition_of(&key);
        wait_until("it leads again", async || {
            cluster.claim(partition).primary() == Some(&cluster.slots[0].owner)
        })
        .await;
        let response = cluster.request(2, Method::GET, &key, "").await;
        assert_eq!((response.status, response.body.as_str()), (StatusCode::OK, "later"));
        assert_eq!(cluster.slots[0].store.value(partition, key.as_bytes()).unwrap(), "later");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_primary_with_a_quorum_confirms_positions_for_a_backup() {
    let mut cluster = Cluster::with_short_lease(3, 3).await;
    let all: Vec<Partition> = (0..PARTITIONS).map(Partition).collect();
    let [primary, replica] = [0, 1].map(|at| cluster.slots[at].owner_handle().clone());
    let confirm_all = async || {
        wait_until("all are confirmed", async || primary.confirmed_positions(&all).await.len() == all.len())
            .await;
        primary.confirmed_positions(&all).await
    };
    let before = confirm_all().await;
    assert_eq!(cluster.request(1, Method::PUT, "k", "v").await.status, StatusCode::CREATED);
    let written = cluster.partition_of("k");
    assert!(confirm_all().await[&written] > before[&written], "the position includes the write");
    assert_eq!(replica.confirmed_positions(&all).await, BTreeMap::new());

    cluster.kill(1).await;
    cluster.kill(2).await;
    assert_eq!(primary.confirmed_positions(&all).await, BTreeMap::new(), "the others may have a new primary");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_loses_the_lead_again_and_again_counts_as_flapping() {
    let cluster = Cluster::with_short_lease(3, 3).await;
    cluster.set_desired_placement(&(0..PARTITIONS).map(|p| (Partition(p), vec![0, 1, 2])).collect());
    let first = &cluster.slots[0];
    let leads = || cluster.claim(Partition(0)).primary() == Some(&first.owner);
    let impaired = first.owner_handle().impaired();
    let is_flapping = || *impaired.borrow() == Some(Impairment::LinkFlaps);
    let closed = std::net::SocketAddr::from(([127, 0, 0, 1], ringway_testkit::ports::free_port()));
    // Two losses are enough, unless a busy machine keeps the node from serving between them.
    for _ in 0..8 {
        cluster.redirect_peers_of(0, closed);
        wait_until("another node leads", async || !leads()).await;
        cluster.redirect_peers_of(0, first.owner_handle().peer_addr());
        wait_until("the node leads again, or flaps", async || leads() || is_flapping()).await;
        if is_flapping() {
            return;
        }
        cluster.request(0, Method::PUT, "a", "x").await;
    }
    panic!("the node has lost the lead 8 times, and does not count as flapping");
}

/// The restarted node would otherwise be primary again at once, because the claims name it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_keeps_crashing_does_not_lead_after_a_restart() {
    let mut cluster = Cluster::with_short_lease(3, 3).await;
    cluster.early_crashes = 2;
    cluster.kill(0).await;
    cluster.start_node(0).await;
    cluster.set_desired_placement(&BTreeMap::new());
    for partition in 0..PARTITIONS {
        wait_until("another node leads", async || {
            cluster.claim(Partition(partition)).primary() != Some(&cluster.slots[0].owner)
        })
        .await;
    }
    assert_eq!(*cluster.slots[0].owner_handle().impaired().borrow(), Some(Impairment::CrashLoop));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_a_blocked_data_port_hands_over_its_partitions() {
    let cluster = Cluster::start(3, 3).await;
    let rotated = |partition: u32| (0..3).map(|rank| (partition as usize + rank) % 3).collect();
    cluster.set_desired_placement(&(0..PARTITIONS).map(|p| (Partition(p), rotated(p))).collect());
    let is_led_by_first =
        |partition: u32| cluster.claim(Partition(partition)).primary() == Some(&cluster.slots[0].owner);
    wait_until("each node leads its part", async || {
        (0..PARTITIONS).all(|partition| is_led_by_first(partition) == (partition % 3 == 0))
    })
    .await;
    cluster.set_desired_placement(&BTreeMap::new());

    // A port without a listener refuses connections.
    let closed = std::net::SocketAddr::from(([127, 0, 0, 1], ringway_testkit::ports::free_port()));
    cluster.redirect_data_of(0, closed);
    wait_until("the others lead everything", async || !(0..PARTITIONS).any(is_led_by_first)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopping_node_with_a_closed_data_port_does_not_count_as_impaired() {
    let cluster = Cluster::start(3, 3).await;
    let [stopping, blocked] = [0, 1].map(|at: usize| cluster.slots[at].owner_handle().clone());
    stopping.hand_over(Duration::from_secs(60)).await;
    let closed = std::net::SocketAddr::from(([127, 0, 0, 1], ringway_testkit::ports::free_port()));
    (0..2).for_each(|at| cluster.redirect_data_of(at, closed));
    let is_impaired = |owner: &OwnerHandle| owner.impaired().borrow().is_some();
    wait_until("the other node counts as blocked", async || is_impaired(&blocked)).await;
    // The stopping node gets the same reports at the same pace.
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(!is_impaired(&stopping));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopping_node_hands_over_without_a_failed_request() {
    let mut cluster = Cluster::start(3, 3).await;
    assert_eq!(cluster.request(0, Method::PUT, "a", "one").await.status, StatusCode::CREATED);
    let owner = cluster.slots[0].owner_handle().clone();
    wait_until("it leads", async || owner.led().await == PARTITIONS as usize).await;
    let mut events = owner.events();
    assert_eq!(owner.hand_over(Duration::from_secs(60)).await, 0, "nothing is led any more");
    // A query may see a new state shortly before the events about it are sent.
    let mut deposed = 0;
    wait_until("every partition is deposed", async || {
        while let Ok(event) = events.try_recv() {
            deposed += u32::from(matches!(event, ringway_node::ownership::Event::Deposed { .. }));
        }
        deposed == PARTITIONS
    })
    .await;
    assert_eq!(owner.owned().await, PARTITIONS as usize, "it is still a replica");
    let report = owner.partition(cluster.partition_of("a")).await.unwrap();
    assert_eq!((report.stats.keys, report.stats.bytes()), (1, 4));
    cluster.kill(0).await;
    assert_eq!(owner.led().await, 0, "a handle outlives its owner");
    assert_eq!(cluster.request(1, Method::GET, "a", "").await.body, "one");
    assert_eq!(cluster.request(2, Method::PUT, "a", "two").await.status, StatusCode::NO_CONTENT);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_read_is_refused_if_the_lease_expired_meanwhile() {
    let mut cluster = Cluster::with_short_lease(3, 3).await;
    assert_eq!(cluster.request(0, Method::PUT, "a", "one").await.status, StatusCode::CREATED);
    wait_until("served", async || cluster.routed(0, Method::GET, "a", "", 1, &[]).await.status == 200).await;
    let store = Arc::clone(&cluster.slots[0].store);
    store.holds_reads.store(true, Ordering::Relaxed);
    let (addr, partition) = (cluster.addr(0), cluster.partition_of("a").to_string());
    let slow = tokio::spawn(async move {
        let headers = [("ringway-partition", partition.as_str()), ("ringway-epoch", "1")];
        send(addr, Method::GET, "a", "".into(), &headers).await
    });
    cluster.kill(1).await;
    cluster.kill(2).await;
    wait_until("the lease ends", async || {
        let misdirected = cluster.routed(0, Method::HEAD, "b", "", 1, &[]).await;
        misdirected.status == StatusCode::MISDIRECTED_REQUEST
    })
    .await;
    assert!(!slow.is_finished(), "it has read its value and was not answered yet");
    store.holds_reads.store(false, Ordering::Relaxed);
    let response = slow.await.unwrap();
    assert_eq!(response.status, StatusCode::MISDIRECTED_REQUEST, "{response:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_a_majority_refuses_requests() {
    let mut cluster = Cluster::with_short_lease(3, 3).await;
    assert_eq!(cluster.request(0, Method::PUT, "a", "one").await.status, StatusCode::CREATED);
    cluster.kill(1).await;
    cluster.kill(2).await;
    wait_until("reads end with the lease", async || {
        cluster.routed(0, Method::GET, "a", "", 1, &[]).await.status == StatusCode::MISDIRECTED_REQUEST
    })
    .await;
    let slot = &cluster.slots[0];
    if slot.owner_handle().led().await > 0 {
        let write = cluster.routed(0, Method::PUT, "a", "two", 1, &[]).await;
        if write.status == StatusCode::SERVICE_UNAVAILABLE {
            let documented = Some(NODE_CONTRACT.value("answers", "503 Ringway-Outcome"));
            assert_eq!(write.header("ringway-outcome"), documented, "appended, never committed: {write:?}");
        } else {
            assert_eq!(write.status, StatusCode::MISDIRECTED_REQUEST, "not led any more: {write:?}");
        }
    }
    wait_until("the metrics say so", async || {
        let text = slot.metrics.encode().unwrap();
        text.lines().any(|line| line == format!("ringway_owner_led_without_lease {PARTITIONS}"))
            || text.lines().any(|line| line == "ringway_owner_led 0")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compacting_node_hands_over_and_outlives_the_silence_of_its_store() {
    let cluster = Cluster::with_short_lease(3, 3).await;
    assert_eq!(cluster.request(0, Method::PUT, "a", "one").await.status, StatusCode::CREATED);
    let first = &cluster.slots[0];
    let owner = first.owner_handle();
    owner.set_compaction(CompactionStage::HandingOver).await;
    assert_eq!(*owner.impaired().borrow(), Some(Impairment::Compacting));
    wait_until("other nodes lead", async || owner.led().await == 0).await;
    let partition = cluster.partition_of("a");
    let read_any = async || {
        let epoch = cluster.claim(partition).epoch.0;
        cluster.routed(0, Method::GET, "a", "", epoch, &[("ringway-reads", "any")]).await
    };
    assert_eq!(cluster.request(1, Method::PUT, "a", "two").await.status, StatusCode::NO_CONTENT);
    wait_until("it follows", async || first.store.value(partition, b"a").unwrap() == "two").await;
    assert_eq!(read_any().await.status, StatusCode::MISDIRECTED_REQUEST, "the read would wait for the store");

    owner.set_compaction(CompactionStage::Replaced).await;
    first.store.hangs.store(true, Ordering::Relaxed);
    // Only deletes still reach its store.
    assert_eq!(cluster.request(1, Method::DELETE, "a", "").await.status, StatusCode::NO_CONTENT);
    assert_eq!(cluster.request(1, Method::PUT, "a", "three").await.status, StatusCode::CREATED);
    tokio::time::sleep(DISK_SILENCE_MAX + Duration::from_secs(3)).await;
    assert!(first.node.as_ref().unwrap().failure().borrow().is_none(), "its disk does not hang");
    owner.set_compaction(CompactionStage::Idle).await;
    assert_eq!(*owner.impaired().borrow(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn primary_with_a_hanging_disk_fails_and_is_replaced() {
    let cluster = Cluster::with_short_lease(3, 3).await;
    assert_eq!(cluster.request(0, Method::PUT, "a", "one").await.status, StatusCode::CREATED);
    let (first, partition) = (&cluster.slots[0], cluster.partition_of("a"));
    let failure = first.node.as_ref().unwrap().failure();
    assert!(failure.borrow().is_none());

    first.store.hangs.store(true, Ordering::Relaxed);
    wait_until("it fails", async || {
        let put = cluster.routed(0, Method::PUT, "a", "two", 1, &[]).await;
        assert!(!put.status.is_success(), "its disk has nothing of this: {put:?}");
        failure.borrow().is_some()
    })
    .await;
    let cause = failure.borrow().as_ref().unwrap().cause.clone();
    let silence = format!("nothing was written for {DISK_SILENCE_MAX:?}");
    assert!(cause.contains(&silence) && cause.contains("the disk hangs"), "{cause}");
    wait_until("somebody else leads", async || {
        let claim = cluster.claim(partition);
        claim.epoch.0 >= 2 && claim.primary() != Some(&first.owner)
    })
    .await;
    let response = cluster.request(1, Method::GET, "a", "").await;
    assert_eq!(response.status, StatusCode::OK, "{response:?}");
    let known = ["one", "two"].contains(&response.body.as_str());
    assert!(known, "acknowledged, or of unknown outcome: {response:?}");
    assert_eq!(cluster.request(1, Method::PUT, "a", "three").await.status, StatusCode::NO_CONTENT);
    assert_eq!(cluster.request(2, Method::GET, "a", "").await.body, "three");
    for other in &cluster.slots[1..] {
        assert!(other.node.as_ref().unwrap().failure().borrow().is_none(), "their disks are well");
    }
    assert_eq!(first.store.value(partition, b"a").unwrap(), "one");
}
