//! Copies, dumps and large values whose reader is slow: the snapshot ends before the reader does.

use std::time::Duration;

use ringway_node::PartitionStore as _;
use ringway_node::Upload as _;

use super::backups::node_of;
use super::copies::{export, frames};
use super::*;
use crate::KvStore;
use crate::dump::{DumpScope, LiveDump};

/// The number of values in a test.
const VALUES: u8 = 20;

/// Writes every value of [`P`] once more. `round` counts from 0.
async fn write_round(store: &ReplicatedStore, round: u64) {
    let writes: Vec<_> = (0..VALUES).map(|n| (None, put(&[n], &value(60_000, n ^ round as u8)))).collect();
    apply_all(store, round * u64::from(VALUES), &writes).await;
    write(store, vec![DiskOp::Trim { partition: P, through: at((round + 1) * u64::from(VALUES)) }]).await;
}

/// A store with values whose snapshots do not wait for their readers.
async fn with_old_snapshots() -> (TempDir, ReplicatedStore) {
    let (dir, store) = new();
    store.shared.disk.faults.snapshots_are_old.store(true, Ordering::Relaxed);
    write_round(&store, 0).await;
    (dir, store)
}

async fn read_dump(mut dump: LiveDump) -> Vec<String> {
    let mut text = Vec::new();
    while let Some(lines) = dump.next().await.unwrap() {
        assert_eq!(lines.last(), Some(&b'\n'), "only complete lines");
        text.extend_from_slice(&lines);
    }
    let mut lines: Vec<_> = String::from_utf8(text).unwrap().lines().map(str::to_owned).collect();
    assert!(lines.pop().is_some_and(|line| line.contains(r#""end":true"#)), "the last line ends the dump");
    lines
}

/// The memory that is free for values that clients read.
fn free_memory(store: &ReplicatedStore) -> usize {
    store.shared.large_reads.free_bytes()
}

#[tokio::test]
async fn readers_of_a_large_value_share_one_copy_in_memory() {
    let (_dir, store) = new();
    let large = value(5 * CHUNK_BYTES, 1);
    apply_all(&store, 0, &[(None, put(b"k", &large))]).await;
    for is_flushed in [false, true] {
        if is_flushed {
            flush(&store);
        }
        let all = free_memory(&store);
        let mut readers = Vec::new();
        for _ in 0..100 {
            readers.push(store.get(P, b"k").await.unwrap().unwrap().1);
        }
        assert_eq!(all - free_memory(&store), large.len().next_multiple_of(1 << 10));
        let first = readers.pop().unwrap().collect().await.unwrap().to_bytes();
        drop(readers);
        assert!(free_memory(&store) < all, "a client is still receiving the bytes");
        assert!(first == large);
        drop(first);
        assert_eq!(free_memory(&store), all);
    }
}

#[tokio::test]
async fn large_values_beyond_the_memory_limit_are_read_from_temporary_files() {
    let (_dir, store) = new();
    let content = |n: u8| value(5 * CHUNK_BYTES + usize::from(n), n);
    let writes: Vec<_> = (0..8).map(|n| (None, put(&[n], &content(n)))).collect();
    apply_all(&store, 0, &writes).await;
    let mut readers = Vec::new();
    for n in 0..8 {
        if n == 4 {
            flush(&store);
        }
        readers.push(store.get(P, &[n]).await.unwrap().unwrap().1);
    }
    assert!(free_memory(&store) < content(0).len());
    // The readers keep their values, whatever happens to the keys.
    let later: Vec<_> = (0..8).map(|n| (None, put(&[n], b"new"))).collect();
    apply_all(&store, 8, &later).await;
    flush(&store);
    for (n, reader) in (0..).zip(readers) {
        assert!(reader.collect().await.unwrap().to_bytes() == content(n), "value {n}");
        assert_eq!(get(&store, &[n]).await.unwrap().unwrap(), b"new");
    }
    let longest = value(REPLICATED_VALUE_BYTES_MAX as usize, 3);
    apply_all(&store, 16, &[(None, put(b"longest", &longest))]).await;
    *store.shared.disk.faults.free_bytes.lock().unwrap() = Some(0);
    let refused = store.get(P, b"longest").await.map(drop);
    assert_eq!(refused, Err(StoreError::Busy), "neither memory nor disk space is free");
    *store.shared.disk.faults.free_bytes.lock().unwrap() = None;
    assert!(get(&store, b"longest").await.unwrap().unwrap() == longest);
}

#[tokio::test]
async fn slow_reader_of_a_partition_copy_or_dump_does_not_grow_the_database_file() {
    let (dir, store) = with_old_snapshots().await;
    flush(&store);
    let (copy, dump) = (store.export(P).await.unwrap(), store.dump_live().await.unwrap());
    // The snapshots end after their content has been copied, which takes a while on a busy machine.
    for _ in 0..1_000 {
        if !store.shared.is_exporting() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(!store.shared.is_exporting(), "the snapshot of the copy has ended");
    let bytes = || std::fs::metadata(dir.path().join(DATABASE_FILE)).unwrap().len();
    let before = bytes();
    for round in 1..60 {
        write_round(&store, round).await;
        flush(&store);
    }
    let written = 60 * u64::from(VALUES) * 60_000;
    assert!(
        bytes() - before < written / 4,
        "{} of {written} written bytes stay in the file",
        bytes() - before
    );
    let values = read_dump(dump).await.len() - 1;
    assert_eq!((frames(copy).await.len(), values), (usize::from(VALUES) + 2, VALUES.into()));
}

#[tokio::test]
async fn partition_export_is_the_same_from_memory_and_from_a_temporary_file() {
    let (dir, store) = with_old_snapshots().await;
    let from_file = export(&store).await;
    let left = std::fs::read_dir(dir.path())
        .unwrap()
        .filter(|entry| entry.as_ref().unwrap().file_name().to_string_lossy().starts_with("spool"));
    assert_eq!(left.count(), 0, "temporary files have no name");
    *store.shared.disk.faults.free_bytes.lock().unwrap() = Some(0);
    let on_full_disk = export(&store).await;
    *store.shared.disk.faults.free_bytes.lock().unwrap() = None;
    store.shared.disk.faults.snapshots_are_old.store(false, Ordering::Relaxed);
    let from_memory = export(&store).await;
    assert!(from_file == from_memory && on_full_disk == from_memory);
}

#[tokio::test]
async fn partition_dropped_during_a_dump_is_listed_with_its_claim_and_not_covered() {
    let (_dir, store) = with_old_snapshots().await;
    let moved = vec![entry(1, None, &put(b"k", b"x"))];
    for partition in [Q, Partition(9)] {
        write(
            &store,
            vec![acceptor(partition), log(partition, moved.clone()), apply(partition, moved.clone())],
        )
        .await;
    }
    let dump = store.dump_scope(DumpScope::Node(node_of(16))).await.unwrap();
    write(&store, vec![DiskOp::Drop { partition: Q }]).await;
    flush(&store);
    let lines = read_dump(dump).await;
    let dropped: serde_json::Value = serde_json::from_str(&lines[usize::from(VALUES) + 1]).unwrap();
    assert!(dropped["partition"] == Q.0 && dropped["seq"] == 0 && dropped["claim"].is_object(), "{dropped}");
    assert!(lines.last().unwrap().contains(r#""covers":[[7,7],[9,9]]"#), "{:?}", lines.last());
}

#[tokio::test]
async fn snapshot_that_waits_for_its_reader_on_a_full_disk_ends_when_the_file_grows() {
    let (_dir, store) = with_old_snapshots().await;
    flush(&store);
    *store.shared.disk.faults.free_bytes.lock().unwrap() = Some(0);
    let copy = store.export(P).await.unwrap();
    let mut round = 0;
    let write_until_ended = async || {
        round += 1;
        write_round(&store, round).await;
        flush(&store);
        !store.shared.is_exporting()
    };
    ringway_testkit::wait::until("the snapshot ends", write_until_ended).await;
    assert_eq!(faults::read_to_end(copy).await.map(drop), Err(StoreError::DiskFull));
}

#[tokio::test]
async fn dump_from_several_snapshots_equals_a_dump_from_one() {
    let dir = TempDir::new().unwrap();
    let store = KvStore::open_with(dir.path(), STORE, options(), Arc::new(|_| {})).unwrap();
    for (partition, key) in (0..4).flat_map(|partition| (0..8u8).map(move |key| (partition, key))) {
        let mut upload = store.put(Partition(partition), &[key], ContentType::default());
        upload.write(value(90_000, key).into()).await.unwrap();
        upload.commit(Precondition::NONE).await.unwrap();
    }
    let from_one = read_dump(store.dump_live().await.unwrap()).await;
    assert_eq!(from_one.len(), 32);
    store.shared.disk.faults.snapshots_are_old.store(true, Ordering::Relaxed);
    assert!(read_dump(store.dump_live().await.unwrap()).await == from_one);
}
