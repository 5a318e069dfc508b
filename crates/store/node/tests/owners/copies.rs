//! Moves of partitions to a node without data, and the faults that can break a copy.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::{Method, StatusCode};
use ringway_node::ownership::{Event, MovePhase};
use ringway_topology::Partition;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::cluster::{Cluster, PARTITIONS, wait_until};

/// The number of keys. Key `k3` has the value `vvvv`.
const KEYS: usize = 64;

fn key(number: usize) -> (String, String) {
    (format!("k{number}"), "v".repeat(number + 1))
}

/// Starts four nodes and stores all keys. Nodes 1, 2 and 3 own every partition. Returns the partition that the
/// tests move to nodes 4, 2 and 3.
async fn filled() -> (Cluster, Partition) {
    let cluster = Cluster::start(4, 3).await;
    for number in 0..KEYS {
        let (key, value) = key(number);
        let put = cluster.request(number % 4, Method::PUT, &key, &value).await;
        assert_eq!(put.status, StatusCode::CREATED, "{put:?}");
    }
    let partition = cluster.partition_of("k7");
    (cluster, partition)
}

/// Reads every key through each of these nodes, regardless of its owners.
async fn assert_all_there(cluster: &Cluster, through: [usize; 2]) {
    for number in 0..KEYS {
        let (key, value) = key(number);
        for at in through {
            let response = cluster.request(at, Method::GET, &key, "").await;
            let found = (response.status, &response.body);
            assert_eq!(found, (StatusCode::OK, &value), "{key} through place {at}");
        }
    }
}

/// Waits until a node's disk holds every key of the partition: committed entries are applied a little later.
async fn wait_until_complete_at(cluster: &Cluster, index: usize, partition: Partition) {
    let keys: Vec<_> = (0..KEYS).map(key).filter(|(key, _)| cluster.partition_of(key) == partition).collect();
    assert!(keys.len() >= 2, "the test needs a partition with several keys: {keys:?}");
    let store = &cluster.slots[index].store;
    let holds = |(key, value): &(String, String)| {
        store.value(partition, key.as_bytes()).is_some_and(|found| found == value.as_bytes())
    };
    wait_until("every key is on its disk", async || keys.iter().all(holds)).await;
    assert_eq!(store.values(partition), keys.len(), "and nothing else is");
}

async fn wait_until_moved(cluster: &Cluster, partition: Partition) {
    wait_until("the claim names the new owners", async || {
        let names: Vec<_> = cluster.claim(partition).owners.iter().map(|o| o.node.to_string()).collect();
        names == ["n4", "n2", "n3"]
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partition_moves_under_load_cause_no_errors_or_lost_writes() {
    let (cluster, _) = filled().await;
    let moves = (0..PARTITIONS).map(|partition| (Partition(partition), vec![3, 1, 2])).collect();
    cluster.set_desired_placement(&moves);
    let mut round = 0;
    wait_until("all of them moved", async || {
        round += 1;
        for number in 0..16 {
            let (key, value) = (format!("k{number}"), format!("{round}.{number}"));
            let put = cluster.request(number % 4, Method::PUT, &key, &value).await;
            assert_eq!(put.status, StatusCode::NO_CONTENT, "{put:?}");
            let response = cluster.request((number + 1) % 4, Method::GET, &key, "").await;
            assert_eq!((response.status, response.body), (StatusCode::OK, value));
        }
        (0..PARTITIONS)
            .all(|partition| cluster.claim(Partition(partition)).primary() == Some(&cluster.slots[3].owner))
    })
    .await;
    for number in 16..KEYS {
        let (key, value) = key(number);
        let response = cluster.request(number % 4, Method::GET, &key, "").await;
        assert_eq!((response.status, response.body), (StatusCode::OK, value));
    }
    let old = cluster.routed(0, Method::GET, "k7", "", 1, &[]).await;
    assert_eq!(old.status, StatusCode::MISDIRECTED_REQUEST);
    let claim = ringway_proxy::Claim::parse(&old.headers["ringway-claim"]).unwrap();
    assert!(claim.epoch.0 >= 2, "a newer claim comes along: {claim:?}");
    let stats = cluster.slots[3].owner_handle().stats();
    assert!(stats.handoff_bytes > 0, "{stats:?}");
    let source = cluster.slots[0].owner_handle().clone();
    wait_until("the source drops what it does not own", async || source.owned().await == 0).await;
    assert!(source.stats().moves_committed >= PARTITIONS.into());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_large_partition_copies_to_a_node_are_limited() {
    for imports_max in [1, 3] {
        let (mut cluster, _) = filled().await;
        for partition in (0..PARTITIONS).map(Partition) {
            let mut keys = (0..).map(|number| format!("large{number}"));
            let key = keys.find(|key| cluster.partition_of(key) == partition).unwrap();
            let put = cluster.request(0, Method::PUT, &key, &"v".repeat(80 << 10)).await;
            assert_eq!(put.status, StatusCode::CREATED, "{put:?}");
        }
        cluster.kill(3).await;
        cluster.imports_max = imports_max;
        cluster.start_node(3).await;
        // Stalled copies keep their permits, so all permits are taken, and no further large copy starts.
        let (source, target) = (&cluster.slots[0], &cluster.slots[3]);
        source.store.stalls_exports.store(true, Ordering::Relaxed);
        let moves = (0..PARTITIONS).map(|partition| (Partition(partition), vec![3, 1, 2])).collect();
        cluster.set_desired_placement(&moves);
        wait_until("every place is taken", async || {
            target.store.imports.highest.load(Ordering::Relaxed) == imports_max
        })
        .await;
        source.store.stalls_exports.store(false, Ordering::Relaxed);
        wait_until("all of them moved", async || {
            let moved = |partition| cluster.claim(Partition(partition)).primary() == Some(&target.owner);
            (0..PARTITIONS).all(moved)
        })
        .await;
        assert_eq!(target.store.imports.highest.load(Ordering::Relaxed), imports_max);
        assert_all_there(&cluster, [3, 1]).await;
    }
}

/// Requests a move while a fault is present. The move must be aborted for `reason`, with the data complete at its
/// owners and absent at the target. After `repair` has removed the fault, the move must succeed.
async fn assert_move_aborted(cluster: &Cluster, partition: Partition, reason: &str, repair: impl FnOnce()) {
    let mut events = cluster.slots[0].owner_handle().events();
    cluster.set_desired_placement(&BTreeMap::from([(partition, vec![3, 1, 2])]));
    let mut reasons = Vec::new();
    let failed = async {
        while !reasons.iter().any(|why: &String| why.contains(reason)) {
            if let Ok(Event::Move(progress)) = events.recv().await
                && progress.phase == MovePhase::Aborted
            {
                reasons.extend(progress.why);
            }
        }
    };
    let failed = tokio::time::timeout(Duration::from_secs(60), failed).await;
    assert!(failed.is_ok(), "the move was not aborted for `{reason}`, but for {reasons:?}");
    let target = &cluster.slots[3];
    let source = cluster.slots[0].owner_handle().stats();
    assert!(source.moves_aborted > 0 && source.moves_committed == 0, "{source:?}");
    assert_eq!(cluster.claim(partition).epoch.0, 1, "it is where it was");
    // Read the data through the primary, which is the source, and through another owner. Then check the store of each.
    assert_all_there(cluster, [0, 1]).await;
    wait_until_complete_at(cluster, 0, partition).await;
    wait_until_complete_at(cluster, 1, partition).await;
    assert_eq!(target.store.values(partition), 0, "the target has no value of the partition");
    assert!(!target.store.has_staged_copy(partition), "the target has no staged copy");
    repair();
    wait_until_moved(cluster, partition).await;
    assert_all_there(cluster, [3, 1]).await;
    wait_until_complete_at(cluster, 3, partition).await;
    wait_until("no staged copy is left", async || !target.store.has_staged_copy(partition)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partition_move_is_aborted_if_the_copy_is_truncated() {
    let (cluster, partition) = filled().await;
    let truncates_exports = &cluster.slots[0].store.truncates_exports;
    truncates_exports.store(true, Ordering::Relaxed);
    assert_move_aborted(&cluster, partition, "ended before its last frame", || {
        truncates_exports.store(false, Ordering::Relaxed);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partition_move_is_aborted_if_the_copy_has_a_wrong_checksum() {
    let (cluster, partition) = filled().await;
    let breaks_checksums = &cluster.slots[0].store.breaks_checksums;
    breaks_checksums.store(true, Ordering::Relaxed);
    assert_move_aborted(&cluster, partition, "checksum", || breaks_checksums.store(false, Ordering::Relaxed))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partition_move_is_aborted_if_the_copy_has_a_later_epoch_than_requested() {
    let (cluster, partition) = filled().await;
    let names_later_epoch = &cluster.slots[0].store.names_later_epoch;
    names_later_epoch.store(true, Ordering::Relaxed);
    let repair = || names_later_epoch.store(false, Ordering::Relaxed);
    assert_move_aborted(&cluster, partition, "the copy is of epoch 99, its tag of epoch 1", repair).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partition_move_is_aborted_if_the_target_disk_is_full() {
    let (cluster, partition) = filled().await;
    let is_full = &cluster.slots[3].store.is_full;
    is_full.store(true, Ordering::Relaxed);
    assert_move_aborted(&cluster, partition, FULL, || is_full.store(false, Ordering::Relaxed)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partition_move_is_aborted_if_the_copy_fills_the_target_disk() {
    let (cluster, partition) = filled().await;
    let target = &cluster.slots[3].store;
    // The third frame follows the start and one value, so a part of the copy has already been received.
    target.full_at_frame.store(3, Ordering::Relaxed);
    assert_move_aborted(&cluster, partition, FULL, || {
        assert!(target.is_full.load(Ordering::Relaxed), "it was the copy that filled it");
        target.full_at_frame.store(0, Ordering::Relaxed);
        target.is_full.store(false, Ordering::Relaxed);
    })
    .await;
}

/// The reason that the source gets from a target without disk space.
const FULL: &str = "the copy cannot be stored: the disk is full";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partition_move_is_aborted_if_the_copy_stalls() {
    let (cluster, partition) = filled().await;
    let stalls_exports = &cluster.slots[0].store.stalls_exports;
    stalls_exports.store(true, Ordering::Relaxed);
    assert_move_aborted(&cluster, partition, "no progress", || {
        stalls_exports.store(false, Ordering::Relaxed)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partition_move_is_aborted_if_the_copy_was_tampered_with() {
    let (cluster, partition) = filled().await;
    let tamper = Arc::new(AtomicBool::new(true));
    let proxy = tampering_proxy(cluster.slots[0].owner_handle().peer_addr(), Arc::clone(&tamper)).await;
    cluster.redirect_peers_of(0, proxy);
    assert_move_aborted(&cluster, partition, "changed on the way", || tamper.store(false, Ordering::Relaxed))
        .await;
}

/// Starts a proxy in front of a peer listener. It changes one byte of every copy, and nothing else.
async fn tampering_proxy(to: SocketAddr, tamper: Arc<AtomicBool>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let tamper = Arc::clone(&tamper);
            tokio::spawn(async move {
                let Ok(server) = TcpStream::connect(to).await else { return };
                let (mut from_client, mut to_client) = client.into_split();
                let (mut from_server, mut to_server) = server.into_split();
                tokio::spawn(async move { tokio::io::copy(&mut from_client, &mut to_server).await });
                let mut buffer = vec![0; 1 << 16];
                let mut streams = false;
                while let Ok(read @ 1..) = from_server.read(&mut buffer).await {
                    let data = &mut buffer[..read];
                    let head = data.windows(4).position(|bytes| bytes == b"\r\n\r\n");
                    let stream_head = head.filter(|_| data.windows(7).any(|bytes| bytes == b"chunked"));
                    // The changed byte is in the first encrypted frame, which follows the head, the length of the chunk
                    // and the length of the frame.
                    let frame = stream_head.map_or(0, |head| head + 4);
                    streams |= stream_head.is_some();
                    if streams && tamper.load(Ordering::Relaxed) && data.len() > frame + 48 {
                        data[frame + 40] ^= 1;
                        streams = false;
                    }
                    if to_client.write_all(&buffer[..read]).await.is_err() {
                        return;
                    }
                }
            });
        }
    });
    addr
}
