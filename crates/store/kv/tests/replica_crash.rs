//! Real crashes of the replicated store: a child process writes batches, and is killed.
//!
//! The child is this test binary run again with [`store_process_started_by_crash_tests`] as its only test.

#![expect(clippy::unwrap_used, reason = "a test says what is wrong by failing where it is")]

mod crashes;

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use bytes::Bytes;
use ringway_kv::ReplicatedStore;
use ringway_node::ownership::{
    Acceptor, Copy, CopyTag, DiskBatch, DiskOp, Entry, Op, Position, RequestId, Ticket, Written,
};
use ringway_node::replica::{Export, Import, ReplicaStore, WriteOp};
use ringway_node::{ContentType, Precondition, StoreError};
use ringway_topology::{Epoch, NodeId, Owner, Partition, StoreId};
use tempfile::TempDir;
use tokio::sync::oneshot;

use self::crashes::{DIR, KEYS, identity, kill_after, options, read, runtime, say, value};

/// The number of batches in flight at once.
const IN_FLIGHT_MAX: usize = 8;
/// Number of batches between two copies.
const COPY_EVERY: u64 = 30;
/// The number of applied entries that stay in the log.
const RETAINED_ENTRIES: u64 = 20;
const PARTITIONS: [Partition; 2] = [Partition(3), Partition(4)];

fn open(dir: &Path) -> (ringway_node::Identity, ReplicatedStore) {
    let identity = identity(dir);
    let store = ReplicatedStore::open(dir, identity.store(), options()).unwrap();
    (identity, store)
}

fn at(seq: u64) -> Position {
    if seq == 0 { Position::ZERO } else { Position { epoch: Epoch(1), seq } }
}

fn entry(n: u64) -> Arc<Entry> {
    let op = WriteOp::Put {
        key: Bytes::copy_from_slice(&(n % KEYS).to_le_bytes()),
        value: value(n).into(),
        content_type: ContentType::default(),
        condition: Precondition::NONE,
        stamp: n,
    };
    let request = Some(RequestId { router: 1, counter: n, open: n.saturating_sub(3) });
    Arc::new(Entry { position: at(n), op: Op::Write { request, payload: op.encode() } })
}

/// Batch `n`: write `n` in every partition, the ballot round, and a trim of the older log entries. All of it takes
/// effect together or not at all.
fn batch(n: u64, first: u64) -> DiskBatch {
    let mut ops = vec![DiskOp::Round(n)];
    for partition in PARTITIONS {
        let entries = vec![entry(n)];
        ops.push(DiskOp::Acceptor {
            partition,
            state: Acceptor { copy: Copy::Owned, ..Acceptor::default() },
        });
        ops.push(DiskOp::Log { partition, keep_through: n - 1, entries: entries.clone() });
        ops.push(DiskOp::Apply { partition, entries });
        if n > first + RETAINED_ENTRIES {
            ops.push(DiskOp::Trim { partition, through: at(n - RETAINED_ENTRIES) });
        }
    }
    DiskBatch { ticket: Ticket(n), ops, sync: true }
}

fn queue(store: &ReplicatedStore, batch: DiskBatch) -> oneshot::Receiver<Result<Written, StoreError>> {
    let (done, response) = oneshot::channel();
    store.write(batch, Box::new(move |written| drop(done.send(written))));
    response
}

/// Copies a partition to itself.
async fn copy(store: &ReplicatedStore, partition: Partition, n: u64) {
    let source = Owner { node: NodeId::new("n1").unwrap(), store: StoreId(1) };
    let tag = CopyTag { epoch: Epoch(1), source, import: n };
    let mut export = store.export(partition).await.unwrap();
    let mut import = store.import(partition, tag.clone());
    while let Some(frame) = export.next().await.unwrap() {
        import.write(frame).await.unwrap();
    }
    let (base, _) = import.finish().await.unwrap();
    let ops = vec![DiskOp::Adopt { partition, tag, base }];
    queue(store, DiskBatch { ticket: Ticket(n), ops, sync: true }).await.unwrap().unwrap();
}

async fn write_until_killed(store: ReplicatedStore) {
    let mut first = store.recover().unwrap().round;
    let mut in_flight = VecDeque::new();
    for n in first + 1.. {
        in_flight.push_back(queue(&store, batch(n, first)));
        let copies = n.is_multiple_of(COPY_EVERY);
        while in_flight.len() > if copies { 0 } else { IN_FLIGHT_MAX } {
            let written: Written = in_flight.pop_front().unwrap().await.unwrap().unwrap();
            say(&format!("ACK {}", written.ticket.0));
        }
        if copies {
            copy(&store, PARTITIONS[0], n).await;
            // The log of the copied partition begins after this entry.
            first = n;
        }
    }
}

#[test]
#[ignore = "the child of the test below"]
fn store_process_started_by_crash_tests() {
    let dir = std::env::var(DIR).unwrap();
    let (_identity, store) = open(Path::new(&dir));
    runtime().block_on(write_until_killed(store));
}

fn start_child(dir: &Path) -> Child {
    Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "store_process_started_by_crash_tests", "--ignored", "--nocapture"])
        .env(DIR, dir)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap()
}

/// After `kill -9` every acknowledged batch is there, and no batch is there in part.
#[test]
fn acknowledged_write_batches_survive_kill_9_and_no_batch_is_partial() {
    let dir = TempDir::new().unwrap();
    for round in 0..6 {
        let acknowledged = kill_after(40 + 17 * round, start_child(dir.path()));
        runtime().block_on(check(dir.path(), *acknowledged.last().unwrap()));
    }
}

async fn check(dir: &Path, acknowledged: u64) {
    let (_identity, store) = open(dir);
    let recovered = store.recover().unwrap();
    let last = recovered.round;
    assert!(last >= acknowledged, "batch {acknowledged} was told, {last} is the last there");
    assert_eq!(recovered.partitions.len(), 2);
    for found in &recovered.partitions {
        assert_eq!(found.applied, at(last), "of a batch all is there");
        let log: Vec<_> = (found.trimmed.seq + 1..=last).map(entry).collect();
        assert_eq!(found.log, log);
        let mut expected = BTreeMap::new();
        for n in 1..=last {
            expected.insert(n % KEYS, n);
        }
        for (key, n) in expected {
            let stored = get(&store, found.partition, key).await;
            assert_eq!(stored, value(n), "write {n} of partition {}", found.partition);
        }
    }
    store.close().await;
}

async fn get(store: &ReplicatedStore, partition: Partition, key: u64) -> Vec<u8> {
    let (_, value) = store.get(partition, &key.to_le_bytes()).await.unwrap().unwrap();
    read(value).await
}
