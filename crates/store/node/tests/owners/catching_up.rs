//! An owner that has missed writes.

use http::Method;
use ringway_node::ownership::Timing;

use crate::cluster::{Cluster, wait_until};

const VALUE_BYTES: usize = 200_000;
const LAGGARD: usize = 2;

async fn change(cluster: &Cluster, method: Method, key: &str, value: &str) {
    let response = cluster.request(0, method, key, value).await;
    assert!(response.status.is_success(), "{response:?}");
}

fn received_bytes(cluster: &Cluster, at: usize) -> usize {
    let metrics = cluster.slots[at].metrics.encode().unwrap();
    let value =
        metrics.lines().find_map(|it| it.strip_prefix("ringway_peer_bytes_total{direction=\"received\"} "));
    value.unwrap().parse().unwrap()
}

/// Lets an owner miss an overwrite, a delete, and more entries than the log keeps. Returns the bytes that it then fetches.
async fn bytes_to_catch_up(has_damaged_value: bool) -> usize {
    let mut cluster = Cluster::start(3, 3).await;
    let partition = cluster.partition_of("k0");
    let keys = (0..).map(|number| format!("k{number}")).filter(|key| cluster.partition_of(key) == partition);
    let keys = Vec::from_iter(keys.take(10));
    for key in &keys {
        change(&cluster, Method::PUT, key, &"a".repeat(VALUE_BYTES)).await;
    }
    let store = cluster.slots[LAGGARD].store.clone();
    wait_until("the owner has all values", async || store.values(partition) == keys.len()).await;
    cluster.kill(LAGGARD).await;
    if has_damaged_value {
        *store.damaged_key.lock().unwrap() = Some(keys[9].clone().into());
    }

    change(&cluster, Method::PUT, &keys[0], &"b".repeat(VALUE_BYTES)).await;
    change(&cluster, Method::DELETE, &keys[1], "").await;
    for _ in 0..Timing::default().log_entries_max * 3 / 2 {
        change(&cluster, Method::PUT, &keys[2], "small").await;
    }
    cluster.start_node(LAGGARD).await;
    let source = &cluster.slots[0].store;
    let is_equal =
        |key: &String| store.value(partition, key.as_bytes()) == source.value(partition, key.as_bytes());
    wait_until("the owner has caught up", async || keys.iter().all(is_equal)).await;
    received_bytes(&cluster, LAGGARD)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn returning_owner_fetches_only_the_values_that_it_has_missed() {
    let bytes = bytes_to_catch_up(false).await;
    assert!((VALUE_BYTES..4 * VALUE_BYTES).contains(&bytes), "{bytes} bytes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn returning_owner_with_a_damaged_value_fetches_all_values() {
    let bytes = bytes_to_catch_up(true).await;
    assert!(bytes > 8 * VALUE_BYTES, "{bytes} bytes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn owner_is_behind_as_soon_as_it_lacks_an_acknowledged_write() {
    let mut cluster = Cluster::start(3, 3).await;
    let partition = cluster.partition_of("k");
    let behind = async |cluster: &Cluster| {
        let mut reports = cluster.slots[0].owner_handle().partitions().await.into_iter();
        reports.find(|report| report.status.partition == partition).unwrap().status.behind
    };
    wait_until("all owners are whole", async || behind(&cluster).await.is_empty()).await;
    cluster.kill(LAGGARD).await;
    // The primary does not repeat an entry of this size unasked, so the owner seems to follow.
    change(&cluster, Method::PUT, "k", &"a".repeat(3_000)).await;
    assert!(behind(&cluster).await.contains(&cluster.slots[LAGGARD].owner));
    cluster.start_node(LAGGARD).await;
    wait_until("all owners are whole again", async || behind(&cluster).await.is_empty()).await;
}
