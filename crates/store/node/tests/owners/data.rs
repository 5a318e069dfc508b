//! The responses to clients and routers on the data listener.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use http::{Method, StatusCode};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::cluster::{Cluster, WholeResponse, send, wait_until};
use ringway_testkit::document::NODE_CONTRACT;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_accepts_requests_and_every_owner_stores_the_value() {
    let cluster = Cluster::start(4, 3).await;
    for at in 0..4 {
        let key = format!("key{at}");
        let put = cluster.request(at, Method::PUT, &key, "one").await;
        assert_eq!(put.status, StatusCode::CREATED, "{put:?}");
        let put = cluster.request(at, Method::PUT, &key, "two").await;
        assert_eq!(put.status, StatusCode::NO_CONTENT, "{put:?}");
        let etag = put.header("etag").unwrap().to_owned();
        for other in 0..4 {
            let response = cluster.request(other, Method::GET, &key, "").await;
            assert_eq!((response.status, response.body.as_str()), (StatusCode::OK, "two"));
            assert_eq!(response.header("etag"), Some(etag.as_str()));
        }
        let head = cluster.request(at, Method::HEAD, &key, "").await;
        assert_eq!((head.status, head.header("content-length")), (StatusCode::OK, Some("3")));
        let partition = cluster.partition_of(&key);
        for slot in &cluster.slots[..3] {
            wait_until("every owner applied it", async || {
                slot.store.value(partition, key.as_bytes()).is_some_and(|value| value == "two")
            })
            .await;
        }
        assert_eq!(cluster.slots[3].store.value(partition, key.as_bytes()), None);
        let deleted = cluster.request(at, Method::DELETE, &key, "").await;
        assert_eq!(deleted.status, StatusCode::NO_CONTENT, "{deleted:?}");
        let absent = cluster.request(at, Method::GET, &key, "").await;
        assert_eq!((absent.status, absent.reason().as_str()), (StatusCode::NOT_FOUND, "no_such_key"));
        let absent = cluster.request(at, Method::DELETE, &key, "").await;
        assert_eq!(absent.status, StatusCode::NOT_FOUND);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn preconditions_are_evaluated_in_log_order() {
    let cluster = Cluster::start(3, 3).await;
    let first = cluster.request(0, Method::PUT, "a", "one").await;
    let etag = first.header("etag").unwrap().to_owned();
    let with = async |name: &'static str, value: &str, method: Method| {
        let partition = cluster.partition_of("a").to_string();
        let headers = [("ringway-partition", partition.as_str()), ("ringway-epoch", "1"), (name, value)];
        cluster.send(0, method, "a", "two".into(), &headers).await
    };
    let refused = with("if-none-match", "*", Method::PUT).await;
    assert_eq!(refused.status, StatusCode::PRECONDITION_FAILED, "{refused:?}");
    assert_eq!(refused.header("etag"), Some(etag.as_str()));
    assert_eq!(refused.header("ringway-epoch"), Some("1"), "a condition that does not hold is served");
    assert_eq!(with("if-none-match", &etag, Method::GET).await.status, StatusCode::NOT_MODIFIED);
    let changed = with("if-match", &etag, Method::PUT).await;
    assert_eq!(changed.status, StatusCode::NO_CONTENT);
    let outdated = with("if-match", &etag, Method::DELETE).await;
    assert_eq!(outdated.status, StatusCode::PRECONDITION_FAILED);
    assert_eq!(outdated.header("etag"), changed.header("etag"));
    let malformed = with("if-match", "nonsense", Method::PUT).await;
    assert_eq!(
        (malformed.status, malformed.reason().as_str()),
        (StatusCode::BAD_REQUEST, "condition_malformed")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn router_request_to_a_wrong_owner_gets_421_and_one_with_a_future_epoch_gets_425() {
    let cluster = Cluster::start(4, 3).await;
    assert_eq!(cluster.request(0, Method::PUT, "a", "one").await.status, StatusCode::CREATED);

    let served = cluster.routed(0, Method::GET, "a", "", 1, &[]).await;
    assert_eq!((served.status, served.header("ringway-epoch")), (StatusCode::OK, Some("1")));
    let replica = cluster.routed(1, Method::GET, "a", "", 1, &[]).await;
    assert_eq!(replica.status, StatusCode::MISDIRECTED_REQUEST, "only the primary answers: {replica:?}");
    let write = cluster.routed(2, Method::PUT, "a", "two", 1, &[]).await;
    assert_eq!((write.status, write.reason().as_str()), (StatusCode::MISDIRECTED_REQUEST, "wrong_owner"));
    let claim = ringway_proxy::Claim::parse(&write.headers["ringway-claim"]).unwrap();
    assert_eq!((claim.epoch.0, claim.owners.len()), (1, 3));
    let behind = cluster.routed(0, Method::PUT, "a", "two", 9, &[]).await;
    assert_eq!((behind.status, behind.reason().as_str()), (StatusCode::TOO_EARLY, "claim_behind"));

    let headers = [("ringway-partition", "7"), ("ringway-epoch", "1")];
    let other_key = (0..8).map(|at| format!("k{at}")).find(|key| cluster.partition_of(key).0 != 7).unwrap();
    let mismatch = cluster.send(0, Method::GET, &other_key, "".into(), &headers).await;
    assert_eq!(mismatch.reason(), "partition_mismatch");
    let method = cluster.routed(0, Method::POST, "a", "x", 1, &[]).await;
    assert_eq!(method.status, StatusCode::METHOD_NOT_ALLOWED);

    wait_until("a replica answers `any` reads", async || {
        let any = cluster.routed(1, Method::GET, "a", "", 1, &[("ringway-reads", "any")]).await;
        any.status == StatusCode::OK
            && any.body == "one"
            && any.header("ringway-staleness").is_some_and(|ms| ms.parse::<u64>().is_ok())
    })
    .await;
    let too_far_behind =
        cluster.routed(1, Method::GET, "a", "", 1, &[("ringway-reads", "any;max_lag=0")]).await;
    let expected = StatusCode::MISDIRECTED_REQUEST;
    assert_eq!(too_far_behind.status, expected, "another owner may do: {too_far_behind:?}");
    for reads in ["confirmed", "any;max_lag=0"] {
        let fresh = cluster.routed(0, Method::GET, "a", "", 1, &[("ringway-reads", reads)]).await;
        assert_eq!((fresh.status, fresh.body.as_str()), (StatusCode::OK, "one"), "{reads}");
    }
    let replica = cluster.routed(1, Method::GET, "a", "", 1, &[("ringway-reads", "confirmed")]).await;
    assert_eq!(replica.status, StatusCode::MISDIRECTED_REQUEST, "a replica is never confirmed: {replica:?}");
    let unknown = cluster.routed(0, Method::GET, "a", "", 1, &[("ringway-reads", "newest")]).await;
    assert_eq!((unknown.status, unknown.reason().as_str()), (StatusCode::BAD_REQUEST, "contract_malformed"));
    let not_owner = cluster.routed(3, Method::GET, "a", "", 1, &[("ringway-reads", "any")]).await;
    assert_eq!(not_owner.status, StatusCode::MISDIRECTED_REQUEST, "{not_owner:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_that_arrives_directly_and_through_other_nodes_is_applied_once() {
    let cluster = Cluster::start(4, 3).await;
    let id = ("ringway-request-id", "000000000000000000000000000000ab;n=1;open=1");
    let forward = ("ringway-forward", "1");
    let mut etags = Vec::new();
    // Node 3 owns nothing, node 1 is a replica, and node 0 is the primary.
    for (at, headers) in [(3, &[id, forward][..]), (1, &[id, forward]), (0, &[id, forward]), (0, &[id])] {
        let put = cluster.routed(at, Method::PUT, "a", "one", 1, headers).await;
        assert_eq!(put.status, StatusCode::CREATED, "through node {at}: {put:?}");
        etags.push(put.header("etag").unwrap().to_owned());
    }
    assert!(etags.iter().all(|etag| *etag == etags[0]), "{etags:?}");
    let read = cluster.routed(1, Method::GET, "a", "", 1, &[forward]).await;
    assert_eq!((read.status, read.body.as_str()), (StatusCode::OK, "one"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_serves_a_session_read_only_after_reaching_the_session_log_position() {
    let cluster = Cluster::start(3, 3).await;
    let position = |answer: &crate::cluster::WholeResponse| {
        let text = answer.header("ringway-position").expect("a position for every answer of a session");
        text.parse::<ringway_proxy::LogPosition>().unwrap()
    };
    assert_eq!(cluster.request(0, Method::PUT, "a", "one").await.status, StatusCode::CREATED);
    let written = cluster.routed(0, Method::PUT, "a", "two", 1, &[("ringway-after", "0.0")]).await;
    assert_eq!(written.status, StatusCode::NO_CONTENT, "{written:?}");
    let seen = position(&written);

    let reads = |at: usize, after: String| {
        let cluster = &cluster;
        async move {
            let headers = [("ringway-reads", "any"), ("ringway-after", after.as_str())];
            cluster.routed(at, Method::GET, "a", "", 1, &headers).await
        }
    };
    for at in 0..3 {
        wait_until("every owner has the write", async || {
            let read = reads(at, seen.to_string()).await;
            // The response is a refusal or has the new value, never the old one.
            assert!(read.status == StatusCode::MISDIRECTED_REQUEST || read.body == "two", "{read:?}");
            read.status == StatusCode::OK && position(&read) >= seen
        })
        .await;
    }
    let later_position = ringway_proxy::LogPosition { seq: seen.seq + 1, ..seen }.to_string();
    let replica = reads(1, later_position.clone()).await;
    assert_eq!(replica.status, StatusCode::MISDIRECTED_REQUEST, "another owner may have it: {replica:?}");
    let primary = reads(0, later_position).await;
    let found = (primary.status, primary.body.as_str());
    assert_eq!(found, (StatusCode::OK, "two"), "the primary's log is the longest one");

    let malformed = cluster.routed(0, Method::PUT, "a", "three", 1, &[("ringway-after", "last")]).await;
    assert_eq!(malformed.reason(), "contract_malformed");
    let read = cluster.routed(0, Method::GET, "a", "", 1, &[]).await;
    assert_eq!((read.body.as_str(), read.header("ringway-position")), ("two", None), "nothing was written");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn primary_behind_the_session_position_refuses_the_read() {
    let cluster = Cluster::start(3, 3).await;
    assert_eq!(cluster.request(0, Method::PUT, "a", "one").await.status, StatusCode::CREATED);
    cluster.slots[0].store.hangs_when_applying.store(true, Ordering::Relaxed);
    let read = async |at: usize, after: &str| {
        cluster
            .routed(at, Method::GET, "a", "", 1, &[("ringway-reads", "any"), ("ringway-after", after)])
            .await
    };
    let write_and_read = async {
        let mut seen = String::new();
        wait_until("a replica has the write", async || {
            let replica = read(1, "0.0").await;
            seen = replica.header("ringway-position").unwrap_or_default().to_owned();
            replica.body == "two"
        })
        .await;
        read(0, &seen).await
    };
    tokio::select! {
        written = cluster.request(0, Method::PUT, "a", "two") => panic!("the write is not applied: {written:?}"),
        primary = write_and_read => {
            assert_eq!(primary.status, StatusCode::MISDIRECTED_REQUEST, "{primary:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_write_gets_its_first_result_or_409_if_forgotten() {
    let cluster = Cluster::start(3, 3).await;
    wait_until("serving", async || cluster.request(0, Method::GET, "z", "").await.status == 404).await;
    let write = async |id: &str, body: &str| {
        cluster.routed(0, Method::PUT, "a", body, 1, &[("ringway-request-id", id)]).await
    };
    let router = "0123456789abcdef0123456789abcdef";
    let first = write(&format!("{router};n=5;open=5"), "one").await;
    assert_eq!(first.status, StatusCode::CREATED, "{first:?}");
    let repeated = write(&format!("{router};n=5;open=5"), "one").await;
    assert_eq!(repeated.status, StatusCode::CREATED, "the first result, not a second write");
    assert_eq!(repeated.header("etag"), first.header("etag"));
    let next = write(&format!("{router};n=7;open=7"), "two").await;
    assert_eq!(next.status, StatusCode::NO_CONTENT);
    let old = write(&format!("{router};n=5;open=5"), "one").await;
    assert_eq!((old.status, old.reason().as_str()), (StatusCode::CONFLICT, "request_forgotten"));
    assert_eq!(old.header("ringway-outcome"), Some(NODE_CONTRACT.value("answers", "409 Ringway-Outcome")));
    assert_eq!(cluster.request(0, Method::GET, "a", "").await.body, "two");
    let malformed = write("17", "three").await;
    assert_eq!(
        (malformed.status, malformed.reason().as_str()),
        (StatusCode::BAD_REQUEST, "contract_malformed")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn value_over_the_size_limit_gets_413() {
    let cluster = Cluster::start(3, 3).await;
    let put = cluster.request(0, Method::PUT, "big", &"x".repeat(4 << 20)).await;
    assert_eq!(put.status, StatusCode::CREATED, "the largest value: {}", put.reason());
    let response = cluster.request(1, Method::GET, "big", "").await;
    assert_eq!(response.body.len(), 4 << 20);
    let announced = ((4 << 20) + 1).to_string();
    let more = cluster.head(0, "PUT", "big", &[("content-length", &announced)]).await;
    assert!(more.starts_with("HTTP/1.1 413 "), "{more}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn primary_with_a_full_disk_is_replaced() {
    let cluster = Cluster::start(3, 3).await;
    let put = cluster.request(0, Method::PUT, "old", "x").await;
    assert_eq!(put.status, StatusCode::CREATED, "{put:?}");
    cluster.slots[0].store.is_full.store(true, Ordering::Relaxed);
    wait_until("an owner with room leads", async || {
        cluster.claim(cluster.partition_of("a")).primary() != Some(&cluster.slots[0].owner)
    })
    .await;
    let put = cluster.request(1, Method::PUT, "a", "x").await;
    assert!(put.status.is_success(), "{put:?}");
    assert_eq!(cluster.request(1, Method::GET, "old", "").await.status, StatusCode::OK);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unwritten_entries_count_against_the_free_space() {
    let cluster = Cluster::start(3, 3).await;
    let follower = &cluster.slots[1];
    follower.store.spare_bytes.store(1_000, Ordering::Relaxed);
    follower.store.hangs.store(true, Ordering::Relaxed);
    let put = cluster.request(0, Method::PUT, "a", &"x".repeat(2_000)).await;
    assert!(put.status.is_success(), "{put:?}");
    let impaired = follower.owner_handle().impaired();
    wait_until("the disk counts as full", async || {
        *impaired.borrow() == Some(ringway_control::Impairment::DiskFull)
    })
    .await;
}

/// Stores values of 1 MiB under `count` keys at the same time, as a router does.
async fn upload(cluster: &Cluster, count: usize) -> Vec<WholeResponse> {
    let (addr, value) = (cluster.addr(0), Bytes::from(vec![b'x'; 1 << 20]));
    let mut uploads = JoinSet::new();
    for number in 0..count {
        let (key, value) = (format!("upload-{number}"), value.clone());
        let partition = cluster.partition_of(&key).to_string();
        uploads.spawn(async move {
            let headers = [("ringway-partition", partition.as_str()), ("ringway-epoch", "1")];
            send(addr, Method::PUT, &key, value, &headers).await
        });
    }
    uploads.join_all().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upload_is_refused_if_no_log_memory_becomes_free_in_time() {
    let cluster = Cluster::start(3, 3).await;
    let mut refused = 0;
    // On a busy machine, the first uploads may take longer than the others wait, or than a write may take.
    wait_until("sixteen fit, and the others wait", async || {
        let all = upload(&cluster, 20).await;
        let stored = all.iter().filter(|put| put.status.is_success()).count();
        let busy = all.iter().filter(|put| put.reason() == "partition_busy").count();
        refused += busy;
        stored >= 16 && stored + busy == 20
    })
    .await;

    let primary = &cluster.slots[0];
    primary.store.hangs.store(true, Ordering::Relaxed);
    let small = cluster.routed(0, Method::PUT, "small", "x", 1, &[]);
    let (all, small) = tokio::join!(upload(&cluster, 17), small);
    let busy = all.iter().filter(|put| put.reason() == "partition_busy").count();
    assert_eq!(busy, 1, "sixteen are in the log, and the last waits in vain: {all:?}");
    assert_eq!(all.iter().filter(|put| put.header("ringway-outcome") == Some("busy")).count(), 1);
    assert_eq!(small.reason(), "write_unknown", "a small value is in the log at once");
    primary.until_metric(&format!("ringway_uploads_refused_total {}", refused + 1)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_whose_router_has_closed_its_connection_is_not_applied() {
    let (cluster, mut number) = (Cluster::start(1, 1).await, 0);
    // A node that reads the request before the close has arrived applies it.
    wait_until("a write is dropped", async || {
        number += 1;
        let (key, mut response) = (format!("left-{number}"), String::new());
        let partition = cluster.partition_of(&key);
        let request = format!(
            "PUT /kv/{key} HTTP/1.1\r\nhost: h\r\nringway-partition: {partition}\r\nringway-epoch: 1\r\n\
             content-length: 1\r\n\r\nv"
        );
        let mut stream = TcpStream::connect(cluster.addr(0)).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        stream.shutdown().await.unwrap();
        stream.read_to_string(&mut response).await.unwrap();
        response.contains("client_closed")
    })
    .await;
    let read = cluster.request(0, Method::GET, &format!("left-{number}"), "").await;
    assert_eq!(read.status, StatusCode::NOT_FOUND);
}

/// A repeated write must not count as new because a clock has jumped.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_entry_timestamps_come_from_the_store_clock_and_not_the_system_clock() {
    let cluster = Cluster::start(1, 1).await;
    let partition = cluster.partition_of("a");
    let unix_ms = || std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    let before = unix_ms();
    assert_eq!(cluster.request(0, Method::PUT, "a", "one").await.status, StatusCode::CREATED);
    let store = &cluster.slots[0].store;
    let first = store.last_stamp(partition);
    assert!((before..=unix_ms() + 1).contains(&first), "the first stamp is Unix time: {first}");
    for (method, time) in [(Method::PUT, first + 7), (Method::DELETE, first - 90_000_000)] {
        store.time.store(time, Ordering::Relaxed);
        assert_eq!(cluster.request(0, method, "a", "two").await.status, StatusCode::NO_CONTENT);
        assert_eq!(store.last_stamp(partition), time);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_value_is_served_from_the_copy_of_another_owner() {
    let cluster = Cluster::start(3, 3).await;
    assert_eq!(cluster.request(0, Method::PUT, "a", "one").await.status, StatusCode::CREATED);
    let partition = cluster.partition_of("a");
    wait_until("every owner has the value", async || {
        cluster.slots.iter().all(|slot| slot.store.value(partition, b"a").is_some())
    })
    .await;
    let damage = |at: usize| {
        *cluster.slots[at].store.damaged_key.lock().unwrap() = Some(Bytes::from_static(b"a"));
    };
    damage(0);
    damage(1);
    let served = cluster.request(0, Method::GET, "a", "").await;
    assert_eq!((served.status, served.body.as_str()), (StatusCode::OK, "one"), "{served:?}");
    assert_eq!(*cluster.slots[0].store.damaged_key.lock().unwrap(), None, "the copy has replaced the value");
    (0..3).for_each(damage);
    let lost = cluster.request(0, Method::GET, "a", "").await;
    assert_eq!((lost.status, lost.reason().as_str()), (StatusCode::INTERNAL_SERVER_ERROR, "corrupt_value"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_value_is_not_repaired_with_an_outdated_copy() {
    let cluster = Cluster::start(3, 3).await;
    let partition = cluster.partition_of("a");
    let has = |at: usize, value: &str| {
        cluster.slots[at].store.value(partition, b"a").is_some_and(|found| found == value)
    };
    assert_eq!(cluster.request(0, Method::PUT, "a", "one").await.status, StatusCode::CREATED);
    wait_until("every owner has the value", async || (0..3).all(|at| has(at, "one"))).await;
    cluster.slots[2].store.hangs.store(true, Ordering::Relaxed);
    assert_eq!(cluster.request(0, Method::PUT, "a", "two").await.status, StatusCode::NO_CONTENT);
    wait_until("two owners have the new value", async || has(0, "two") && has(1, "two")).await;
    for slot in &cluster.slots[..2] {
        *slot.store.damaged_key.lock().unwrap() = Some(Bytes::from_static(b"a"));
    }
    let read = cluster.request(0, Method::GET, "a", "").await;
    assert_eq!(read.reason(), "corrupt_value", "{read:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_with_slashes_is_stored_unchanged() {
    let cluster = Cluster::start(1, 1).await;
    for key in ["a", "a/", "/a", "a/b", "a//b", "a/../b", "b"] {
        let put = cluster.request(0, Method::PUT, key, key).await;
        assert_eq!(put.status, StatusCode::CREATED, "{key}: {put:?}");
        assert_eq!(cluster.request(0, Method::GET, &key.replace('/', "%2F"), "").await.body, key);
        assert_eq!(cluster.slots[0].store.value(cluster.partition_of(key), key.as_bytes()).unwrap(), key);
    }
}
