//! Dumps that say what they cover, and the partitions that a node sends for a backup.

use serde_json::{Value, json};

use super::*;
use crate::dump_format::DumpCluster;
use crate::{DumpScope, NodeDump};

pub(super) async fn dump_lines(store: &ReplicatedStore, scope: DumpScope) -> Vec<Value> {
    let mut dump = store.dump_scope(scope).await.unwrap();
    let mut text = Vec::new();
    while let Some(lines) = dump.next().await.unwrap() {
        text.extend_from_slice(&lines);
    }
    String::from_utf8(text).unwrap().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Applies one write to each of the keys.
async fn fill(store: &ReplicatedStore, partition: Partition, keys: u8, value: &[u8]) {
    let entries: Vec<_> = (0..keys).map(|key| entry(u64::from(key) + 1, None, &put(&[key], value))).collect();
    write(store, vec![acceptor(partition), log(partition, entries.clone()), apply(partition, entries)]).await;
}

#[tokio::test]
async fn dump_covers_only_partitions_that_its_node_owns_and_has_data_of() {
    let (_dir, store) = new();
    for partition in 0..5 {
        fill(&store, Partition(partition), 1, b"x").await;
    }
    let stranger = Owner { store: StoreId(1), ..owner("n4") };
    let with = |partition: u32, owner: &Owner, copy: Copy| {
        let partition = Partition(partition);
        let claim = Claim { partition, epoch: Epoch(2), owners: [owner.clone()].into(), end: Position::ZERO };
        DiskOp::Acceptor {
            partition,
            state: Acceptor { claim: Some(Arc::new(claim)), copy, ..Acceptor::default() },
        }
    };
    let former_owner = with(2, &stranger, Copy::Owned);
    let tag = CopyTag { epoch: Epoch(2), source: stranger.clone(), import: 1 };
    let joiner = with(3, &owner("n1"), Copy::Joining(tag));
    let without_entries = [acceptor(Partition(5)), acceptor(Partition(6)), log_without_entries(Partition(6))];
    write(&store, [former_owner, joiner].into_iter().chain(without_entries).collect()).await;

    let lines = dump_lines(&store, DumpScope::Node(node_of(8))).await;
    let [.., coverage, end] = lines.as_slice() else { panic!("{lines:?}") };
    let expected = json!({
        "cluster": "shop", "cluster_id": "a", "covers": [[0, 1], [4, 4]], "partitions": 8,
        "partition": u32::MAX, "keys": 0, "store": STORE.to_string(),
    });
    assert_eq!(*coverage, expected);
    assert_eq!(end["values"], 5);
}

#[tokio::test]
async fn dump_has_the_logged_writes_as_if_they_were_applied() {
    let keys = [b"a", b"b", b"c", b"d", b"e"];
    for seed in 0..50u64 {
        let draw = |step: u64| content_checksum(&(seed << 8 | step).to_le_bytes()) as usize;
        let write_at = |seq: u64| match (keys[draw(seq) % keys.len()], draw(seq) / 8 % 4) {
            (key, 0) => delete(key),
            (key, 1) => put_if(key, b"only if new", if_absent(), 1),
            (key, _) => put(key, &value(draw(seq) / 64 % 200_000, seq as u8)),
        };
        // Every fourth entry repeats the request before it.
        let entry_at =
            |seq: u64| entry(seq, request(1, seq - u64::from(seq.is_multiple_of(4)), 1), &write_at(seq));
        let entries: Vec<_> = (1..=12).map(entry_at).collect();
        let (applied, logged) = entries.split_at(draw(0) % entries.len());
        let (_dir, store) = new();
        write(&store, vec![acceptor(P), log(P, entries.clone()), apply(P, applied.to_vec())]).await;
        let before = dump_lines(&store, DumpScope::Node(node_of(8))).await;
        write(&store, vec![apply(P, logged.to_vec())]).await;
        assert!(before == dump_lines(&store, DumpScope::Node(node_of(8))).await, "seed {seed}");
        assert_eq!((&before[0]["seq"], &before[0]["claim"]["epoch"]), (&json!(12), &json!(1)));
    }
}

fn if_absent() -> Precondition {
    Precondition { if_none_match: Some(EtagList::Any), ..Precondition::NONE }
}

pub(super) fn node_of(partitions: u32) -> NodeDump {
    let cluster = DumpCluster { name: "shop".to_owned(), id: Some("a".to_owned()), partitions };
    NodeDump { cluster, store: STORE, owned: [].into(), left_out: [].into() }
}

fn log_without_entries(partition: Partition) -> DiskOp {
    DiskOp::Log { partition, keep_through: 0, entries: Vec::new() }
}

#[tokio::test]
async fn backup_leaves_out_partitions_that_are_gone_or_behind_their_confirmed_position() {
    for snapshots_are_old in [false, true] {
        let (_dir, store) = new();
        store.shared.disk.faults.snapshots_are_old.store(snapshots_are_old, Ordering::Relaxed);
        for partition in 0..5 {
            fill(&store, Partition(partition), 6, &value(60_000, 1)).await;
        }
        write(&store, vec![DiskOp::Drop { partition: Partition(1) }]).await;
        let confirmed =
            [(0, 6), (1, 6), (2, 7), (4, 5)].map(|(partition, seq)| (Partition(partition), at(seq)));
        let lines = dump_lines(&store, DumpScope::Backup(confirmed.into())).await;
        assert_eq!(lines.len(), 2 * 8, "a first line, six values and a last line for each partition");
        for (lines, partition) in lines.chunks(8).zip([0, 4]) {
            assert_eq!(lines[0]["seq"], 6);
            assert!(lines[..7].iter().all(|line| line["partition"] == partition));
            assert_eq!(lines[7], json!({ "finished": partition, "values": 6, "damage": null }));
        }
    }
}
