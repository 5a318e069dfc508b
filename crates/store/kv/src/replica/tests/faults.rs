//! Damaged records, full disks, failed syncs.

use redb::ReadableTable as _;
use ringway_node::replica::{Export as _, ExportedValue, Import as _};

use super::*;
use crate::engine::META;
use crate::replica::export::KvExport;
use crate::replica::record::DataGeneration;
use crate::replica::record::{encode_acceptor, encode_round};
use crate::replica::tables::{ACCEPTORS, LOGS, META_ROUND, ROUTERS, STATES, read_state};

fn tamper(store: &ReplicatedStore, change: impl FnOnce(&redb::WriteTransaction)) {
    flush(store);
    let tampered = store.shared.engine.write(|txn| {
        change(&txn);
        Ok(txn.commit()?)
    });
    tampered.unwrap();
}

/// Changes one byte of a row.
fn flip<K: redb::Key + 'static>(
    table: &mut redb::Table<'_, K, &'static [u8]>,
    key: K::SelfType<'_>,
    at: usize,
) {
    let mut record = table.get(&key).unwrap().unwrap().value().to_vec();
    let at = at.min(record.len() - 1);
    record[at] ^= 1;
    table.insert(&key, record.as_slice()).unwrap();
}

async fn fill(store: &ReplicatedStore) {
    let writes: Vec<_> = (0..9u64).map(|n| (request(1, n + 1, 1), put(&[n as u8], &value(100, 1)))).collect();
    apply_all(store, 0, &writes).await;
    write(store, vec![DiskOp::Round(3), acceptor(Q)]).await;
}

async fn filled() -> (TempDir, ReplicatedStore) {
    let (dir, store) = new();
    fill(&store).await;
    flush(&store);
    (dir, store)
}

#[tokio::test]
async fn recovery_error_names_the_damaged_vote_or_log_record() {
    let generation_of = |store: &ReplicatedStore| {
        let number = store.shared.engine.read(|txn| Ok(read_state(txn, P)?.unwrap().unwrap().generation));
        number.unwrap()
    };
    type Damage = fn(&redb::WriteTransaction, u64);
    let damages: [(&str, Damage); 10] = [
        ("partition 7: its acceptor's record", |txn, _| flip(&mut txn.open_table(ACCEPTORS).unwrap(), 7, 20)),
        ("partition 7: its acceptor's record", |txn, _| {
            txn.open_table(ACCEPTORS).unwrap().remove(7).unwrap();
        }),
        ("partition 7: its acceptor's record", |txn, _| {
            let mut table = txn.open_table(ACCEPTORS).unwrap();
            let others = encode_acceptor(Q, &Acceptor::default());
            table.insert(7, others.as_slice()).unwrap();
        }),
        ("partition 7: its state", |txn, _| flip(&mut txn.open_table(STATES).unwrap(), 7, 9)),
        ("partition 7: entry 4 of its log", |txn, number| {
            flip(&mut txn.open_table(LOGS).unwrap(), (7, number, 4, 0), 30);
        }),
        ("partition 7: entry 9 of its log", |txn, number| {
            txn.open_table(LOGS).unwrap().remove((7, number, 9, 0)).unwrap();
        }),
        ("partition 7: entry 1 of its log", |txn, number| {
            txn.open_table(LOGS).unwrap().remove((7, number, 1, 0)).unwrap();
        }),
        ("partition 7: entry 5 of its log", |txn, number| {
            let mut table = txn.open_table(LOGS).unwrap();
            let other = table.get((7, number, 6, 0)).unwrap().unwrap().value().to_vec();
            table.insert((7, number, 5, 0), other.as_slice()).unwrap();
        }),
        ("partition 8: its acceptor's record", |txn, _| flip(&mut txn.open_table(ACCEPTORS).unwrap(), 8, 0)),
        ("the highest ballot round", |txn, _| {
            let mut table = txn.open_table(META).unwrap();
            let mut record = encode_round(3);
            record[0] = 2;
            table.insert(META_ROUND, record.as_slice()).unwrap();
        }),
    ];
    for (what, damage) in damages {
        // A replay keeps the applied entries in the stored log.
        let (first_dir, first_store) = new();
        fill(&first_store).await;
        let (dir, store) = crashed(&first_dir);
        let number = generation_of(&store);
        tamper(&store, |txn| damage(txn, number));
        store.close().await;
        let store = open(dir.path());
        let Err(StoreError::Corrupt(why)) = store.recover() else { panic!("{what}: not noticed") };
        assert!(why.starts_with(what) && why.contains("Move the data directory away"), "{what}: {why}");
    }
}

#[tokio::test]
async fn damaged_values_are_repaired_from_another_owner() {
    let (_dir, store) = filled().await;
    let large = value(2 * CHUNK_BYTES, 7);
    apply_all(&store, 9, &[(None, put(b"large", &large))]).await;
    flush(&store);
    let (number, chunk) = store
        .shared
        .engine
        .read(|txn| {
            let chunks = txn.open_table(crate::engine::CHUNKS)?;
            let last = chunks.iter()?.last().unwrap()?.0.value();
            Ok((read_state(txn, P)?.unwrap().unwrap().generation, last))
        })
        .unwrap();
    let head_key = DataGeneration { partition: P, number }.head_key(&[4]);
    tamper(&store, |txn| {
        flip(&mut txn.open_table(REPLICA_HEADS).unwrap(), head_key.as_slice(), 50);
        flip(&mut txn.open_table(crate::engine::CHUNKS).unwrap(), chunk, 50);
    });
    for key in [&[4][..], b"large"] {
        assert!(matches!(get_once(&store, key).await, Err(StoreError::Corrupt(_))), "{key:?}");
    }
    let exported = match store.export(P).await {
        Ok(export) => read_to_end(export).await,
        Err(error) => Err(error),
    };
    assert!(matches!(exported, Err(StoreError::Corrupt(_))), "{exported:?}");
    let expected = [(P, Bytes::from_static(&[4])), (P, Bytes::from_static(b"large"))];
    assert_eq!(store.take_damaged(), expected, "one copy finds all damaged values");
    assert_eq!(store.take_damaged(), []);

    let copy = |key: &'static [u8], seq: u64, content: &[u8]| ExportedValue {
        key: Bytes::from_static(key),
        etag: Etag { version: seq, checksum: content_checksum(content) },
        content_type: ContentType::default(),
        value: Bytes::copy_from_slice(content),
    };
    let wrong = ExportedValue { value: Bytes::from_static(b"other"), ..copy(&[4], 5, &value(100, 1)) };
    assert!(matches!(store.mend(P, wrong).await, Err(StoreError::Corrupt(_))), "it does not match its tag");
    store.mend(P, copy(b"large", 9, b"older")).await.unwrap();
    assert!(get_once(&store, b"large").await.is_err(), "the copy is another value");
    store.mend(P, copy(&[5], 5, b"older")).await.unwrap();
    store.mend(P, copy(&[4], 5, &value(100, 1))).await.unwrap();
    store.mend(P, copy(b"large", 10, &large)).await.unwrap();
    assert_eq!(get(&store, &[4]).await.unwrap().unwrap(), value(100, 1));
    assert_eq!(get(&store, &[5]).await.unwrap().unwrap(), value(100, 1), "this value was not damaged");
    assert!(get(&store, b"large").await.unwrap().unwrap() == large);
    assert_eq!(read_to_end(store.export(P).await.unwrap()).await, Ok(()));
}

#[tokio::test]
async fn backup_reports_a_damaged_value_and_has_it_mended() {
    let (_dir, store) = filled().await;
    let number = store.shared.engine.read(|txn| read_state(txn, P)).unwrap().unwrap().unwrap().generation;
    let head_key = DataGeneration { partition: P, number }.head_key(&[4]);
    tamper(&store, |txn| flip(&mut txn.open_table(REPLICA_HEADS).unwrap(), head_key.as_slice(), 50));
    let lines = super::backups::dump_lines(&store, crate::DumpScope::Backup([(P, at(1))].into())).await;
    let damage = lines.last().unwrap()["damage"].as_str().expect("the partition is damaged");
    assert!(damage.contains("checksum") && damage.contains("`\\x04`"), "{damage}");
    assert_eq!(store.take_damaged(), [(P, Bytes::from_static(&[4]))]);
}

#[tokio::test]
async fn damaged_value_is_not_served_exported_or_used_to_evaluate_preconditions() {
    let (_dir, store) = filled().await;
    let head = |txn: &redb::ReadTransaction| {
        let number = read_state(txn, P)?.unwrap().unwrap().generation;
        Ok(DataGeneration { partition: P, number }.head_key(&[4]))
    };
    let head_key = store.shared.engine.read(head).unwrap();
    tamper(&store, |txn| flip(&mut txn.open_table(REPLICA_HEADS).unwrap(), head_key.as_slice(), 50));
    assert!(matches!(get(&store, &[4]).await, Err(StoreError::Corrupt(_))));
    assert_eq!(get(&store, &[5]).await.unwrap().unwrap(), value(100, 1));
    assert_eq!(store.shared.metrics.store.corrupt.get(), 1);
    let exported = match store.export(P).await {
        Ok(export) => read_to_end(export).await,
        Err(error) => Err(error),
    };
    assert!(matches!(exported, Err(StoreError::Corrupt(_))), "{exported:?}");
    // A write without a condition replaces the damaged value, with the same result as on every replica.
    let replaced = apply_all(&store, 9, &[(None, put(&[4], b"new"))]).await;
    assert!(matches!(replaced[..], [WriteResult::Put(PutOutcome { created: false, .. })]));
    assert_eq!(get(&store, &[4]).await.unwrap().unwrap(), b"new");
    tamper(&store, |txn| flip(&mut txn.open_table(REPLICA_HEADS).unwrap(), head_key.as_slice(), 50));
    let absent = Precondition { if_none_match: Some(EtagList::Any), ..Precondition::NONE };
    let entries = vec![entry(11, None, &put_if(&[4], b"x", absent, 1))];
    let refused = queue(&store, vec![log(P, entries.clone()), apply(P, entries)], true).await.unwrap();
    let Err(StoreError::Failed(why)) = refused else { panic!("{refused:?}") };
    assert!(why.contains("partition 7 depends on a damaged value"), "{why}");
}

#[tokio::test]
async fn write_with_damaged_request_history_fails() {
    let (_dir, store) = filled().await;
    tamper(&store, |txn| {
        let mut table = txn.open_table(ROUTERS).unwrap();
        let key = table.iter().unwrap().next().unwrap().unwrap().0.value();
        flip(&mut table, key, 3);
    });
    let entries = vec![entry(10, request(1, 20, 1), &put(b"k", b"x"))];
    let refused = queue(&store, vec![log(P, entries.clone()), apply(P, entries)], true).await.unwrap();
    assert!(matches!(refused, Err(StoreError::Failed(_))), "{refused:?}");
    assert_eq!(get(&store, b"k").await, Ok(None));
}

#[tokio::test]
async fn applying_a_log_entry_of_an_unknown_version_fails_naming_the_remedy() {
    let (_dir, store) = new();
    let op = Op::Write { request: None, payload: [9u8, 9, 9].as_slice().into() };
    let entries = vec![Arc::new(Entry { position: at(1), op })];
    write(&store, vec![acceptor(P), log(P, entries.clone())]).await;
    let refused = queue(&store, vec![apply(P, entries)], true).await.unwrap();
    let Err(StoreError::Failed(why)) = refused else { panic!("{refused:?}") };
    assert!(why.contains("Run the version that its primary runs"), "{why}");
}

fn set_free(store: &ReplicatedStore, bytes: Option<u64>) {
    *store.shared.disk.faults.free_bytes.lock().unwrap() = bytes;
}

async fn wait_until(mut holds: impl FnMut() -> bool) {
    ringway_testkit::wait::until("the condition holds", async || holds()).await;
}

#[tokio::test]
async fn full_disk_refuses_partition_copies_but_still_applies_log_entries() {
    let dir = TempDir::new().unwrap();
    let options = KvOptions { free_bytes_min: 1_000_000, ..options() };
    let store = ReplicatedStore::open_with(dir.path(), STORE, options, Arc::new(|_| {})).unwrap();
    apply_all(&store, 0, &[(None, put(b"k", b"x"))]).await;
    let frames = copies::export(&store).await;
    assert!(store.has_room());
    set_free(&store, Some(999_999));
    wait_until(|| !store.has_room()).await;
    apply_all(&store, 1, &[(None, put(b"k", b"under way"))]).await;
    assert_eq!(get(&store, b"k").await.unwrap().unwrap(), b"under way");
    let imported = copies::import(&store, copies::tag(1), &frames).await;
    assert_eq!(imported, Err(StoreError::DiskFull), "copies are refused below the reserve");
    assert_eq!(store.shared.metrics.store.rejected("disk_full"), 1);
    set_free(&store, None);
    wait_until(|| store.has_room()).await;
}

#[tokio::test]
async fn rows_on_their_way_to_the_engine_count_against_the_free_space() {
    let dir = TempDir::new().unwrap();
    let options = KvOptions { free_bytes_min: 100_000, ..options() };
    let store = ReplicatedStore::open_with(dir.path(), STORE, options, Arc::new(|_| {})).unwrap();
    set_free(&store, Some(450_000));
    store.shared.check_disk();
    assert!(store.has_room_after(100_000) && !store.has_room_after(100_001));
    apply_all(&store, 0, &[(None, put(b"k", &value(50_000, 1)))]).await;
    assert!(store.has_room_after(0) && !store.has_room_after(60_000), "the memtable has the value");
    flush(&store);
    assert!(store.has_room_after(100_000));
}

#[tokio::test]
async fn deletes_free_space_on_a_full_disk() {
    let dir = TempDir::new().unwrap();
    let options = KvOptions { free_bytes_min: 2_000_000, ..options() };
    let store = ReplicatedStore::open_with(dir.path(), STORE, options, Arc::new(|_| {})).unwrap();
    let large = value(10 * CHUNK_BYTES, 1);
    let puts: Vec<_> = (0..8).map(|n| entry(u64::from(n) + 1, None, &put(&[n], &large))).collect();
    let trim = DiskOp::Trim { partition: P, through: at(8) };
    write(&store, vec![acceptor(P), log(P, puts.clone()), apply(P, puts), trim]).await;
    flush(&store);
    store.shared.disk.simulate_full_disk();
    wait_until(|| !store.has_room()).await;
    assert_eq!(store.spare_bytes(), 0);
    let deletes: Vec<_> = (0..8).map(|n| (None, delete(&[n]))).collect();
    apply_all(&store, 8, &deletes).await;
    assert!(store.disk_space().is_compaction_due);
    store.compact().await.unwrap();
    assert!(store.has_room() && store.spare_bytes() > 1_000_000);
    assert!(store.spare_bytes() < 5_000_000, "{}", store.spare_bytes());
}

#[tokio::test]
async fn flush_on_a_full_disk_succeeds_by_releasing_the_ballast_file() {
    let (dir, store) = filled().await;
    let ballast = dir.path().join(crate::disk::BALLAST_FILE);
    assert_eq!(std::fs::metadata(&ballast).unwrap().len(), 1 << 20);
    store.shared.disk.faults.full_until_ballast_is_gone.store(true, Ordering::Relaxed);
    set_free(&store, Some(1_000));
    apply_all(&store, 9, &[(None, put(b"k", b"under way"))]).await;
    flush(&store);
    assert_eq!(std::fs::metadata(&ballast).unwrap().len(), 0, "the ballast is given up");
    assert_eq!(get(&store, b"k").await.unwrap().unwrap(), b"under way");
    wait_until(|| !store.has_room()).await;
    store.shared.disk.faults.full_until_ballast_is_gone.store(false, Ordering::Relaxed);
    set_free(&store, None);
    wait_until(|| store.has_room()).await;
    assert_eq!(std::fs::metadata(&ballast).unwrap().len(), 1 << 20, "and set aside again");
    assert_eq!(store.shared.metrics.store.reopened.get(), 0, "the engine never noticed");
}

#[tokio::test]
async fn store_on_a_full_disk_applies_logged_writes_after_releasing_its_ballast_file() {
    let (_dir, store) = filled().await;
    let more: Vec<_> = (10..=14).map(|seq| entry(seq, None, &put(b"k", &[seq as u8]))).collect();
    write(&store, vec![log(P, more.clone())]).await;
    // Two writes fail: the first one, and its repetition after the ballast was released.
    store.shared.disk.faults.full_writes.store(2, Ordering::Relaxed);
    store.shared.disk.faults.no_growth.store(true, Ordering::Relaxed);
    store.shared.send_to_writer(ReplicaWriterCommand::Flush { done: Box::new(|_| {}) });
    for (n, one) in more.iter().enumerate() {
        queue(&store, vec![apply(P, vec![Arc::clone(one)])], n % 2 == 0).await.unwrap().unwrap();
        assert_eq!(get(&store, b"k").await.unwrap().unwrap(), [one.position.seq as u8]);
        let found = get(&store, &[3]).await.unwrap().unwrap();
        assert_eq!(found, value(100, 1), "what the engine holds is there");
    }
    wait_until(|| store.shared.metrics.store.reopened.get() >= 1).await;
    store.shared.disk.faults.no_growth.store(false, Ordering::Relaxed);
    assert_eq!(recovered(&store, P).applied, at(14));
    assert_eq!(get(&store, b"k").await.unwrap().unwrap(), [14]);
    assert_eq!(store.partition_stats(P).keys, 10);
    wait_until(|| store.has_room()).await;
}

#[tokio::test]
async fn partition_exports_and_imports_fail_when_the_storage_engine_is_reopened() {
    let (_dir, store) = new();
    let writes: Vec<_> = (0..4u8).map(|n| (None, put(&[n], &value(300_000, n)))).collect();
    apply_all(&store, 0, &writes).await;
    let frames = copies::export(&store).await;
    let mut exporting = store.export(P).await.unwrap();
    exporting.next().await.unwrap();
    let mut importing = store.import(P, copies::tag(1));
    for frame in &frames[..3] {
        importing.write(frame.clone()).await.unwrap();
    }
    store.shared.disk.faults.full_writes.store(2, Ordering::Relaxed);
    write(&store, vec![DiskOp::Round(9)]).await;
    flush(&store);
    assert_eq!(store.shared.metrics.store.reopened.get(), 1);
    wait_until(|| store.has_room()).await;
    let mut outcome = Ok(());
    for frame in &frames[3..] {
        outcome = outcome.and(importing.write(frame.clone()).await);
    }
    let finished = importing.finish().await;
    assert!(finished.is_err(), "{finished:?}");
    let first = outcome.and(finished.map(|_| ()));
    assert_eq!(first, Err(StoreError::DiskFull), "rows that were not synced are gone");
    let exported = read_to_end(exporting).await;
    assert!(
        matches!(exported, Err(StoreError::Failed(_))),
        "after a reopen, the pages of the snapshot may hold other data"
    );
}

/// Reads an export until it ends or fails.
pub(super) async fn read_to_end(mut export: KvExport) -> Result<(), StoreError> {
    while export.next().await?.is_some() {}
    Ok(())
}

/// Batches that make the engine's file grow. Together they fill both files of the log.
fn large_batches() -> Vec<Vec<DiskOp>> {
    let large = |seq| {
        let entries = vec![entry(seq, None, &put(&[b'k', seq as u8], &value(300_000, 1)))];
        vec![log(P, entries.clone()), apply(P, entries)]
    };
    (10..=29).map(large).collect()
}

#[tokio::test]
async fn write_batches_wait_for_disk_space_once_the_wal_is_full() {
    let (dir, store) = filled().await;
    store.shared.disk.faults.no_growth.store(true, Ordering::Relaxed);
    let waiting: Vec<_> = large_batches().into_iter().map(|ops| queue(&store, ops, true)).collect();
    wait_until(|| store.shared.is_waiting_for_space()).await;
    assert!(!store.has_room());
    let mut last_batch = queue(&store, vec![DiskOp::Round(9)], true);
    assert_eq!(get(&store, &[1]).await.unwrap().unwrap(), value(100, 1), "reads go on");
    assert!(last_batch.try_recv().is_err(), "the last ones wait");
    store.shared.disk.faults.no_growth.store(false, Ordering::Relaxed);
    for response in waiting {
        assert_eq!(response.await.unwrap().unwrap().applied.len(), 1);
    }
    last_batch.await.unwrap().unwrap();
    wait_until(|| store.has_room()).await;
    // `crashed` copies the files one by one, so no flush may be in progress.
    flush(&store);
    let (_copy, reopened) = crashed(&dir);
    assert_eq!((recovered(&reopened, P).applied, recover(&reopened).round), (at(29), 9));
}

#[tokio::test]
async fn write_group_that_does_not_fit_into_the_wal_waits_for_disk_space() {
    let (dir, store) = filled().await;
    store.shared.disk.faults.log_full.store(true, Ordering::Relaxed);
    let waiting = queue(&store, vec![DiskOp::Round(9)], true);
    wait_until(|| !store.has_room()).await;
    let (_copy, reopened) = crashed(&dir);
    assert_eq!(recover(&reopened).round, 3, "the batch has no reply yet, and its round is not stored");
    store.shared.disk.faults.log_full.store(false, Ordering::Relaxed);
    waiting.await.unwrap().unwrap();
    wait_until(|| store.has_room()).await;
    let (_copy, reopened) = crashed(&dir);
    assert_eq!(recover(&reopened).round, 9);
}

#[tokio::test]
async fn closing_the_store_does_not_wait_for_disk_space() {
    let (dir, store) = filled().await;
    store.shared.disk.faults.no_growth.store(true, Ordering::Relaxed);
    let waiting: Vec<_> = large_batches().into_iter().map(|ops| queue(&store, ops, true)).collect();
    wait_until(|| store.shared.is_waiting_for_space()).await;
    store.close().await;
    let mut last = 9;
    let mut refused = 0;
    for (seq, response) in (10..).zip(waiting) {
        match response.await.unwrap() {
            Ok(_) => last = seq,
            Err(why) => {
                assert_eq!(why, StoreError::Closed);
                refused += 1;
            }
        }
    }
    assert!(refused > 0);
    store.shared.disk.faults.no_growth.store(false, Ordering::Relaxed);
    drop(store);
    assert_eq!(recovered(&open(dir.path()), P).applied, at(last), "every acknowledged batch is stored");
}

#[tokio::test]
async fn failed_fsync_stops_the_store_without_acknowledgement() {
    let dir = TempDir::new().unwrap();
    let fatal = Arc::new(Mutex::new(Vec::new()));
    let messages = Arc::clone(&fatal);
    let hook = Arc::new(move |why: &str| messages.lock().unwrap().push(why.to_owned()));
    let store = ReplicatedStore::open_with(dir.path(), STORE, options(), hook).unwrap();
    apply_all(&store, 0, &[(None, put(b"k", b"x"))]).await;
    store.shared.disk.faults.sync.store(true, Ordering::Relaxed);
    let refused = queue(&store, vec![DiskOp::Round(1)], true).await.unwrap();
    assert!(refused.is_err(), "{refused:?}");
    assert!(fatal.lock().unwrap()[0].contains("fsync failed"));
    assert!(queue(&store, vec![DiskOp::Round(2)], true).await.unwrap().is_err());
    assert!(store.dump_live().await.is_err() && store.export(P).await.is_err(), "nobody waits for a flush");
    store.shared.disk.faults.sync.store(false, Ordering::Relaxed);
}

#[tokio::test]
async fn flush_and_export_fail_immediately_while_writes_wait_for_disk_space() {
    let (_dir, store) = filled().await;
    store.shared.disk.faults.no_growth.store(true, Ordering::Relaxed);
    let waiting: Vec<_> = large_batches().into_iter().map(|ops| queue(&store, ops, true)).collect();
    let (done, flush_result) = std::sync::mpsc::channel();
    store.shared.send_to_writer(ReplicaWriterCommand::Flush {
        done: Box::new(move |outcome| drop(done.send(outcome))),
    });
    wait_until(|| store.shared.is_waiting_for_space()).await;
    assert_eq!(flush_result.recv().unwrap(), Err(StoreError::DiskFull));
    assert_eq!(store.export(P).await.err(), Some(StoreError::DiskFull));
    assert_eq!(store.dump_live().await.err(), Some(StoreError::DiskFull));
    store.shared.disk.faults.no_growth.store(false, Ordering::Relaxed);
    for response in waiting {
        response.await.unwrap().unwrap();
    }
    wait_until(|| store.has_room()).await;
    assert!(store.export(P).await.is_ok() && store.dump_live().await.is_ok());
}

#[tokio::test]
async fn retried_flush_succeeds_even_without_free_space_for_the_ballast_file() {
    let dir = TempDir::new().unwrap();
    let options = KvOptions { free_bytes_min: 1_000_000, ..options() };
    let store = ReplicatedStore::open_with(dir.path(), STORE, options, Arc::new(|_| {})).unwrap();
    apply_all(&store, 0, &[(None, put(b"k", b"x"))]).await;
    flush(&store);
    // Two writes fail: the first one, and its repetition after the ballast was released. A little space is free after
    // that.
    store.shared.disk.faults.full_writes.store(2, Ordering::Relaxed);
    set_free(&store, Some(999));
    write(&store, vec![DiskOp::Round(5)]).await;
    flush(&store);
    assert_eq!(store.shared.metrics.store.reopened.get(), 1);
    assert!(!store.has_room(), "there is still no space for values");
    assert_eq!(recover(&store).round, 5);
}

#[tokio::test]
async fn backpressure_ends_only_when_every_reason_has_ended() {
    let (_dir, store) = new();
    store.shared.set_backpressure(BackpressureReason::Log, true);
    store.shared.set_backpressure(BackpressureReason::Flush, true);
    store.shared.set_backpressure(BackpressureReason::Flush, false);
    assert!(store.shared.is_waiting_for_space() && !store.has_room());
    store.shared.set_backpressure(BackpressureReason::Log, false);
    assert!(!store.shared.is_waiting_for_space() && store.has_room());
    store.shared.set_backpressure(BackpressureReason::SlowFlush, true);
    assert!(!store.shared.is_waiting_for_space() && !store.has_room(), "a slow disk is not a full one");
    store.shared.set_backpressure(BackpressureReason::SlowFlush, false);
}
