//! Log entries that the store cannot apply, because a field breaks the contract.

use std::sync::Arc;

use bytes::Bytes;
use http::{Method, StatusCode};
use ringway_node::ContentType;
use ringway_node::ownership::wire::put_message;
use ringway_node::ownership::{Ballot, Claim, Entry, Message, Op, Position};
use ringway_node::replica::{REPLICATED_VALUE_BYTES_MAX, WriteOp};
use ringway_topology::{Epoch, Owner, Partition, StoreId};

use crate::cluster::{Cluster, wait_until};
use crate::peers::{head, sealed, send_batches};

fn put(key: &'static [u8], value_bytes: u64) -> Arc<[u8]> {
    let value = vec![0; value_bytes as usize].into();
    let (content_type, condition) = (ContentType::default(), Default::default());
    WriteOp::Put { key: Bytes::from_static(key), value, content_type, condition, stamp: 1 }.encode()
}

/// An append of one write by `n2`, as the primary of epoch 2.
fn append(partition: Partition, me: &Owner, payload: Arc<[u8]>) -> Message {
    let owners = [Owner { node: "n2".parse().unwrap(), store: StoreId(2) }, me.clone()].into();
    let claim = Arc::new(Claim { partition, epoch: Epoch(2), owners, end: Position::ZERO });
    let position = Position { epoch: Epoch(2), seq: 1 };
    let entries = vec![Arc::new(Entry { position, op: Op::Write { request: None, payload } })];
    let (prev, commit) = (Position::ZERO, position);
    Message::Append { claim, copy: None, prev, entries, commit, heard: Default::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreadable_log_entry_sent_by_a_peer_is_refused() {
    let cluster = Cluster::start(1, 1).await;
    let (me, partition) = (cluster.slots[0].owner.clone(), Partition(0));
    let post = async |message: &Message| {
        let mut text = Vec::new();
        put_message(&mut text, message);
        send_batches(&cluster, &[sealed(&cluster, b"messages", head("shop", &me), &text)]).await
    };
    let mut unknown_kind = put(b"a", 1).to_vec();
    unknown_kind[1] = 7;
    let refused = [
        (put(b"a", REPLICATED_VALUE_BYTES_MAX + 1), "a field is longer than its bound"),
        (put(b"", 1), "the key is empty"),
        (unknown_kind.into(), "a write of an unknown kind"),
        (Arc::from(*b"\x02"), "it is of another version"),
    ];
    for (payload, why) in refused {
        let appended = append(partition, &me, payload);
        let Message::Append { entries, .. } = &appended else { unreachable!() };
        let ballot = Ballot { round: 1, proposer: me.clone() };
        let entries = Some((Position::ZERO, entries.clone()));
        let fetched = Message::Fetched { partition, epoch: Epoch(2), ballot, entries };
        for message in [appended, fetched] {
            let response = post(&message).await;
            assert_eq!(
                (response.status, response.reason().as_str()),
                (StatusCode::BAD_REQUEST, "peer_malformed")
            );
            assert!(
                response.body.contains(&format!("entry 1 of partition 0: unreadable: {why}")),
                "{response:?}"
            );
        }
    }
    let claim = cluster.slots[0].owner_handle().claim(partition).await;
    assert_eq!(
        claim.map(|claim| claim.epoch),
        Some(Epoch(1)),
        "nothing of the refused messages is processed"
    );
    let longest = append(partition, &me, put(b"a", REPLICATED_VALUE_BYTES_MAX));
    assert_eq!(post(&longest).await.status, StatusCode::NO_CONTENT);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_unreadable_entry_in_its_log_serves_its_other_partitions() {
    let mut cluster = Cluster::start(3, 3).await;
    let blocked = cluster.partition_of("a");
    let other =
        (0..).map(|number| format!("b{number}")).find(|key| cluster.partition_of(key) != blocked).unwrap();
    for key in ["a", &other] {
        assert_eq!(cluster.request(0, Method::PUT, key, "one").await.status, StatusCode::CREATED);
    }
    let store = Arc::clone(&cluster.slots[2].store);
    let has = |key: &str, value: &str| {
        store.value(cluster.partition_of(key), key.as_bytes()) == Some(value.to_owned().into())
    };
    wait_until("the third owner has both values", async || has("a", "one") && has(&other, "one")).await;
    cluster.kill(2).await;
    let store = Arc::clone(&cluster.slots[2].store);
    let seq = store.append_unchecked(blocked, &put(b"a", REPLICATED_VALUE_BYTES_MAX + 1));
    cluster.start_node(2).await;

    for key in ["a", &other] {
        assert_eq!(cluster.request(0, Method::PUT, key, "two").await.status, StatusCode::NO_CONTENT);
    }
    let has = |key: &str, value: &str| {
        store.value(cluster.partition_of(key), key.as_bytes()) == Some(value.to_owned().into())
    };
    wait_until("the other partition is replicated", async || has(&other, "two")).await;
    let reports = cluster.slots[2].owner_handle().partitions().await;
    let unreadable =
        reports.iter().filter_map(|report| Some((report.status.partition, report.status.unreadable?)));
    assert_eq!(unreadable.collect::<Vec<_>>(), [(blocked, seq)]);
    assert!(has("a", "one"), "the entry and those after it are not applied");
}
