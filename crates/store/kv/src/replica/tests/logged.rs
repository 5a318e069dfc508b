//! The write-ahead log: crashes at every point, damage, and the alternate use of the two files.

#![expect(clippy::await_holding_lock, reason = "the engine is paused while the store goes on")]

use std::os::unix::fs::FileExt as _;

use super::*;
use crate::engine::OpenError;
use crate::replica::record::WalCheckpoint;
use crate::replica::wal::{FIRST_RECORD_OFFSET, RECORD_HEADER_BYTES, WAL_BYTES, Wal};

/// The file of the first generation.
const FILE: &str = WAL_FILES[1];

/// For each seq, writes and applies one value, and stores a ballot round in the same batch.
async fn write_seqs(store: &ReplicatedStore, seqs: std::ops::RangeInclusive<u64>) {
    for seq in seqs {
        let entries = vec![entry(seq, request(1, seq, 1), &put(&seq.to_le_bytes(), &value(60, seq as u8)))];
        write(store, vec![log(P, entries.clone()), apply(P, entries), DiskOp::Round(seq)]).await;
    }
}

/// A new store with the writes of the first `count` seqs.
async fn with_seqs(count: u64) -> (TempDir, ReplicatedStore) {
    let (dir, store) = new();
    write(&store, vec![acceptor(P)]).await;
    write_seqs(&store, 1..=count).await;
    (dir, store)
}

/// Copies the files of a store without opening them, and applies `change` to the copy of [`FILE`].
fn copy_files(dir: &TempDir, change: impl FnOnce(&mut Vec<u8>)) -> TempDir {
    let copy = TempDir::new().unwrap();
    for name in FILES {
        std::fs::copy(dir.path().join(name), copy.path().join(name)).unwrap();
    }
    let mut bytes = std::fs::read(dir.path().join(FILE)).unwrap();
    change(&mut bytes);
    std::fs::write(copy.path().join(FILE), bytes).unwrap();
    copy
}

fn try_open(dir: &TempDir) -> Result<ReplicatedStore, OpenError> {
    ReplicatedStore::open_with(dir.path(), STORE, options(), Arc::new(|_| {}))
}

/// Where the records of a file's generation begin, and where the last one ends.
fn offsets(bytes: &[u8]) -> Vec<usize> {
    let number = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().unwrap());
    let (mut found, generation) =
        (vec![FIRST_RECORD_OFFSET as usize], number(FIRST_RECORD_OFFSET as usize + 8));
    loop {
        let at = *found.last().unwrap();
        if at + RECORD_HEADER_BYTES > bytes.len() || number(at + 8) != generation {
            return found;
        }
        let length = RECORD_HEADER_BYTES + number(at + 32) as usize;
        found.push(at + length.next_multiple_of(8));
    }
}

fn flushes(store: &ReplicatedStore) -> u64 {
    store.shared.metrics.flushes.get()
}

/// Checks that the writes up to `seq` are there, and no others.
async fn check(store: &ReplicatedStore, seq: u64) {
    for n in 1..=seq + 1 {
        let found = get(store, &n.to_le_bytes()).await.unwrap();
        assert_eq!(found, (n <= seq).then(|| value(60, n as u8)), "value {n}");
    }
    assert_eq!(store.partition_stats(P).keys, seq);
    let found = recover(store);
    assert_eq!(found.round, seq);
    assert_eq!(found.partitions[0].applied, if seq == 0 { Position::ZERO } else { at(seq) });
    assert_eq!(found.partitions[0].trimmed.seq + found.partitions[0].log.len() as u64, seq);
}

#[tokio::test]
async fn wal_is_replayed_after_a_crash() {
    let (dir, store) = with_seqs(20).await;
    assert_eq!(flushes(&store), 0, "all of it is in the log alone");
    let (copy, reopened) = crashed(&dir);
    // The replay has written everything to the engine, so a second crash loses nothing.
    let (_second, third) = crashed(&copy);
    check(&third, 20).await;
    check(&reopened, 20).await;
    write_seqs(&reopened, 21..=23).await;
    let (_third, reopened) = crashed(&copy);
    check(&reopened, 23).await;
}

#[tokio::test]
async fn both_wal_files_are_replayed_after_a_crash_during_a_flush() {
    let (dir, store) = with_seqs(9).await;
    // The log continues in its other file, and the flush does not finish.
    let paused = begin_flush(&store);
    // Writing a round does not read from the paused engine.
    write(&store, vec![DiskOp::Round(77)]).await;
    let copy = copy_files(&dir, |_| {});
    drop(paused);
    let reopened = try_open(&copy).unwrap();
    assert_eq!(recover(&reopened).round, 77);
    write(&reopened, vec![DiskOp::Round(9)]).await;
    check(&reopened, 9).await;
    write_seqs(&reopened, 10..=12).await;
    let (_second, reopened) = crashed(&copy);
    check(&reopened, 12).await;
    // The same files also open in a directory that held older files before.
    let half = copy_files(&dir, |_| {});
    for name in FILES {
        std::fs::copy(copy.path().join(name), half.path().join(name)).unwrap();
    }
    check(&try_open(&half).unwrap(), 12).await;
}

#[tokio::test]
async fn start_is_refused_if_the_wal_lost_the_records_of_an_unfinished_flush() {
    let (dir, store) = with_seqs(3).await;
    let paused = begin_flush(&store);
    write(&store, vec![DiskOp::Round(4)]).await;
    let copy = copy_files(&dir, |bytes| bytes[FIRST_RECORD_OFFSET as usize..].fill(0));
    drop(paused);
    let error = try_open(&copy).unwrap_err().to_string();
    assert!(error.contains("not usable from byte 4096 on"), "{error}");
}

#[tokio::test]
async fn reads_merge_the_memtables_with_the_rows_on_disk() {
    let (_dir, store) = with_seqs(3).await;
    flush(&store);
    write_seqs(&store, 4..=6).await;
    let writes = [(None, delete(&1u64.to_le_bytes())), (None, put(&2u64.to_le_bytes(), b"new"))];
    apply_all(&store, 6, &writes).await;
    let paused = begin_flush(&store);
    write(&store, vec![DiskOp::Round(1)]).await;
    // Neither these writes nor the reads need the paused engine.
    let absent = Precondition { if_none_match: Some(EtagList::Any), ..Precondition::NONE };
    let writes = [
        (None, put_if(&5u64.to_le_bytes(), b"x", absent, 1)),
        (None, delete(&1u64.to_le_bytes())),
        (request(1, 6, 1), delete(&6u64.to_le_bytes())),
    ];
    let results = apply_all(&store, 8, &writes).await;
    assert!(matches!(results[0], WriteResult::Unmet { .. }) && results[1] == WriteResult::Absent);
    assert!(matches!(results[2], WriteResult::Put(_)), "a repeat has the first result");
    assert_eq!(get(&store, &1u64.to_le_bytes()).await, Ok(None));
    assert_eq!(get(&store, &2u64.to_le_bytes()).await.unwrap().unwrap(), b"new");
    assert_eq!(get(&store, &5u64.to_le_bytes()).await.unwrap().unwrap(), value(60, 5));
    drop(paused);
    flush(&store);
    let memtable = store.shared.memtable.read();
    assert!(memtable.flushing.is_none() && memtable.active.values.is_empty());
    drop(memtable);
    assert_eq!(get(&store, &1u64.to_le_bytes()).await, Ok(None));
    assert_eq!(get(&store, &2u64.to_le_bytes()).await.unwrap().unwrap(), b"new");
    assert_eq!(get(&store, &3u64.to_le_bytes()).await.unwrap().unwrap(), value(60, 3));
    assert_eq!(store.partition_stats(P).keys, 5);
}

#[tokio::test]
async fn torn_last_wal_record_is_ignored() {
    let (dir, _store) = with_seqs(3).await;
    let bytes = std::fs::read(dir.path().join(FILE)).unwrap();
    let offsets = offsets(&bytes);
    let (last, end) = (offsets[offsets.len() - 2], offsets[offsets.len() - 1]);
    let number = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().unwrap());
    let exact = last + RECORD_HEADER_BYTES + number(last + 32) as usize;
    assert!(end - exact < 8);
    let disk = Arc::new(Disk::new(dir.path(), 0, 0, Arc::new(|_| {})));
    let checkpoint = WalCheckpoint { generation: 1, base: 0 };
    let copy = copy_files(&dir, |_| {});
    let file = std::fs::OpenOptions::new().write(true).open(copy.path().join(FILE)).unwrap();
    let records = || {
        let (_, records) = Wal::open(copy.path(), STORE, Arc::clone(&disk), checkpoint).unwrap();
        records.iter().map(|record| record.sequence).collect::<Vec<_>>()
    };
    assert_eq!(records(), [1, 2, 3, 4]);
    for cut in (last..exact).step_by(5).chain(exact - 9..exact) {
        file.write_all_at(&[bytes[cut] ^ 0x55], cut as u64).unwrap();
        assert_eq!(records(), [1, 2, 3], "byte {cut} changed");
        file.write_all_at(&vec![0; exact - cut], cut as u64).unwrap();
        // Cutting bytes that are zero changes nothing.
        if bytes[cut..exact].iter().any(|byte| *byte != 0) {
            assert_eq!(records(), [1, 2, 3], "cut at {cut}");
        }
        file.write_all_at(&bytes[cut..exact], cut as u64).unwrap();
    }
    for cut in [last, last + 20, exact - 8] {
        let copy = copy_files(&dir, |bytes| bytes[cut..end].fill(0));
        let reopened = try_open(&copy).unwrap();
        check(&reopened, 2).await;
        write_seqs(&reopened, 3..=5).await;
        let (_copy, reopened) = crashed(&copy);
        check(&reopened, 5).await;
    }
}

#[tokio::test]
async fn start_with_a_damaged_durable_wal_record_is_refused_without_changes() {
    let (dir, _store) = with_seqs(6).await;
    let offsets = offsets(&std::fs::read(dir.path().join(FILE)).unwrap());
    let damaged = offsets[3];
    for byte in [0, 9, 17, 25, 33, RECORD_HEADER_BYTES, RECORD_HEADER_BYTES + 40] {
        let copy = copy_files(&dir, |bytes| bytes[damaged + byte] ^= 1);
        let before = std::fs::read(copy.path().join(FILE)).unwrap();
        let error = try_open(&copy).unwrap_err().to_string();
        let expected = format!("{FILE}: the write-ahead log is not usable from byte {damaged} on");
        assert!(error.contains(&expected) && error.contains("Nothing was changed"), "byte {byte}: {error}");
        assert_eq!(std::fs::read(copy.path().join(FILE)).unwrap(), before);
        assert!(try_open(&copy).is_err(), "and again");
    }
    type Damage = fn(&mut Vec<u8>);
    let refused: [(&str, Damage); 4] = [
        ("does not begin", |bytes| bytes[3] ^= 1),
        ("match their checksum", |bytes| bytes[12] ^= 1),
        ("shorter than it was made", |bytes| bytes.truncate(WAL_BYTES as usize - 8)),
        ("cut short", |bytes| bytes.clear()),
    ];
    for (why, change) in refused {
        let error = try_open(&copy_files(&dir, change)).unwrap_err().to_string();
        assert!(error.contains(why), "{error}");
    }
    let copy = copy_files(&dir, |_| {});
    std::fs::copy(dir.path().join(WAL_FILES[0]), copy.path().join(FILE)).unwrap();
    let error = try_open(&copy).unwrap_err().to_string();
    assert!(error.contains("the other file"), "{error}");
    for file in WAL_FILES {
        let copy = copy_files(&dir, |_| {});
        std::fs::remove_file(copy.path().join(file)).unwrap();
        let error = try_open(&copy).unwrap_err().to_string();
        assert!(error.contains(file) && error.contains("the file is missing"), "{error}");
    }
    let other = TempDir::new().unwrap();
    drop(ReplicatedStore::open_with(other.path(), StoreId(1), options(), Arc::new(|_| {})).unwrap());
    let copy = copy_files(&dir, |_| {});
    std::fs::copy(other.path().join(FILE), copy.path().join(FILE)).unwrap();
    let error = try_open(&copy).unwrap_err().to_string();
    assert!(error.contains("the log of another store"), "{error}");
}

#[tokio::test]
async fn unsynced_changes_become_durable_with_the_next_synced_write() {
    let (dir, store) = new();
    write(&store, vec![acceptor(P)]).await;
    let entries: Vec<_> = (1..=4).map(|seq| entry(seq, None, &put(b"k", &[seq as u8]))).collect();
    write(&store, vec![log(P, entries.clone())]).await;
    for one in &entries[..3] {
        queue(&store, vec![apply(P, vec![Arc::clone(one)])], false).await.unwrap().unwrap();
    }
    assert_eq!(offsets(&std::fs::read(dir.path().join(FILE)).unwrap()).len(), 3);
    let (_copy, reopened) = crashed(&dir);
    assert_eq!(recovered(&reopened, P).applied, Position::ZERO);
    // A durable trim also makes everything durable that was applied before it.
    write(&store, vec![DiskOp::Trim { partition: P, through: at(2) }]).await;
    let (_copy, reopened) = crashed(&dir);
    let found = recovered(&reopened, P);
    assert_eq!((found.applied, found.trimmed, &found.log[..]), (at(3), at(2), &entries[2..]));
    write(&reopened, vec![apply(P, entries[3..].to_vec())]).await;
    assert_eq!(get(&reopened, b"k").await.unwrap().unwrap(), [4]);
    // A new generation of the log also makes everything durable that was visible before.
    queue(&store, vec![apply(P, entries[3..].to_vec())], false).await.unwrap().unwrap();
    let paused = begin_flush(&store);
    queue(&store, vec![DiskOp::Trim { partition: P, through: at(4) }], true).await.unwrap().unwrap();
    let copy = copy_files(&dir, |_| {});
    drop(paused);
    assert_eq!(recovered(&try_open(&copy).unwrap(), P).trimmed, at(4));
}

#[tokio::test]
async fn memtable_rows_are_flushed_to_the_database_after_a_maximum_age() {
    let (dir, store) = with_seqs(3).await;
    assert_eq!(flushes(&store), 0);
    store.shared.disk.faults.rows_are_old.store(true, Ordering::Relaxed);
    while flushes(&store) == 0 {
        tokio::task::yield_now().await;
    }
    let copy = copy_files(&dir, |bytes| bytes[FIRST_RECORD_OFFSET as usize..].fill(0));
    check(&try_open(&copy).unwrap(), 3).await;
}

#[tokio::test]
async fn records_left_from_an_earlier_use_of_a_wal_file_are_ignored() {
    let (dir, store) = with_seqs(9).await;
    flush(&store);
    flush(&store);
    write_seqs(&store, 10..=10).await;
    flush(&store);
    // The log is again in the file of its first generation. The new records overwrite only the first records of that
    // generation.
    write_seqs(&store, 11..=12).await;
    let (_copy, reopened) = crashed(&dir);
    check(&reopened, 12).await;
    let (_copy, reopened) = crashed(&dir);
    check(&reopened, 12).await;
}

#[tokio::test]
async fn writes_continue_in_the_second_wal_file_when_the_first_is_full() {
    let (dir, store) = new();
    write(&store, vec![acceptor(P)]).await;
    let large = value(50_000, 1);
    for seq in 1..=40 {
        let entries = vec![entry(seq, None, &put(&[seq as u8], &large))];
        write(&store, vec![log(P, entries.clone()), apply(P, entries)]).await;
        if seq % 7 == 0 {
            flush(&store);
            let (_copy, reopened) = crashed(&dir);
            assert_eq!(reopened.partition_stats(P).keys, seq);
            assert_eq!(recovered(&reopened, P).applied, at(seq));
        }
    }
    for seq in 41..=100 {
        let entries = vec![entry(seq, None, &put(&[seq as u8], &large))];
        write(&store, vec![log(P, entries.clone()), apply(P, entries)]).await;
    }
    flush(&store);
    // Each value has 50 KB, and a file of the log 512 KiB.
    assert!((11..=26).contains(&flushes(&store)), "{}", flushes(&store));
    for file in WAL_FILES {
        assert_eq!(std::fs::metadata(dir.path().join(file)).unwrap().len(), WAL_BYTES);
    }
}

#[tokio::test]
async fn oversized_write_group_grows_the_wal_only_temporarily() {
    let (dir, store) = with_seqs(2).await;
    let states: Vec<_> = (100..15_000).map(|n| acceptor(Partition(n))).collect();
    write(&store, states).await;
    let largest_file = || {
        let bytes = |file| std::fs::metadata(dir.path().join(file)).unwrap().len();
        WAL_FILES.into_iter().map(bytes).max().unwrap()
    };
    assert!(largest_file() > WAL_BYTES);
    let (_copy, reopened) = crashed(&dir);
    assert_eq!(recover(&reopened).partitions.len(), 14_901);
    for seq in 3..=5 {
        write_seqs(&store, seq..=seq).await;
        flush(&store);
    }
    assert_eq!(largest_file(), WAL_BYTES);
    let (_copy, reopened) = crashed(&dir);
    check(&reopened, 5).await;
}

#[tokio::test]
async fn closed_store_needs_no_wal_replay() {
    let (dir, store) = with_seqs(5).await;
    store.close().await;
    assert_eq!(flushes(&store), 1);
    // The engine holds everything, so the records of the log are not needed.
    let copy = copy_files(&dir, |bytes| bytes[FIRST_RECORD_OFFSET as usize..].fill(0));
    check(&try_open(&copy).unwrap(), 5).await;
}

#[tokio::test]
async fn store_without_a_wal_is_upgraded_and_then_refused_by_older_versions() {
    let (dir, store) = new();
    apply_all(&store, 0, &[(None, put(b"k", b"x"))]).await;
    store.close().await;
    // Leave the database as an older program would.
    let disk = Arc::new(Disk::new(dir.path(), 0, 0, Arc::new(|_| {})));
    let (engine, _) = Engine::open(dir.path(), STORE, 1 << 20, disk, DatabaseOwnership::Claimed).unwrap();
    engine
        .write(|txn| {
            {
                let mut meta = txn.open_table(crate::engine::META).unwrap();
                let format = redb::ReadableTable::get(&meta, crate::engine::META_FORMAT);
                let format = format.unwrap().unwrap().value().to_vec();
                assert_eq!(format, 2u32.to_le_bytes(), "an older program reads format 1 only");
                meta.insert(crate::engine::META_FORMAT, 1u32.to_le_bytes().as_slice()).unwrap();
                meta.remove(crate::replica::tables::META_WAL).unwrap();
            }
            Ok(txn.commit()?)
        })
        .unwrap();
    engine.close();
    for file in WAL_FILES {
        std::fs::remove_file(dir.path().join(file)).unwrap();
    }
    let store = open(dir.path());
    apply_all(&store, 1, &[(None, put(b"l", b"y"))]).await;
    let (_copy, reopened) = crashed(&dir);
    assert_eq!(get(&reopened, b"k").await.unwrap().unwrap(), b"x");
    assert_eq!(get(&reopened, b"l").await.unwrap().unwrap(), b"y");
}

#[tokio::test]
async fn start_after_a_crash_reads_less_than_an_eighth_of_the_database_file() {
    let (dir, store) = new();
    for round in 0..4 {
        let writes: Vec<_> = (0..20).map(|n| (None, put(&[round, n], &value(60_000, n)))).collect();
        apply_all(&store, u64::from(round) * 20, &writes).await;
        flush(&store);
    }
    write(&store, vec![DiskOp::Trim { partition: P, through: at(80) }]).await;
    flush(&store);
    let (copy, reopened) = crashed(&dir);
    let (read, all) = (
        reopened.shared.disk.faults.read_bytes.load(Ordering::Relaxed),
        std::fs::metadata(copy.path().join(DATABASE_FILE)).unwrap().len(),
    );
    assert!(all > 4 << 20 && read < all / 8, "{read} of {all} bytes were read");
    assert_eq!(get(&reopened, &[3, 7]).await.unwrap().unwrap(), value(60_000, 7));
}

/// A store in the data directory of a node, with five writes that only its log holds.
async fn store_of_node() -> (TempDir, ringway_node::Identity, ReplicatedStore) {
    let dir = TempDir::new().unwrap();
    let cluster = ringway_topology::ClusterName::new("shop").unwrap();
    let identity = ringway_node::Identity::open(dir.path(), &cluster, &NodeId::new("n1").unwrap()).unwrap();
    let store =
        ReplicatedStore::open_with(dir.path(), identity.store(), options(), Arc::new(|_| {})).unwrap();
    write(&store, vec![acceptor(P)]).await;
    write_seqs(&store, 1..=5).await;
    (dir, identity, store)
}

#[tokio::test]
async fn dump_after_a_crash_includes_the_wal() {
    let (dir, _identity, _store) = store_of_node().await;
    let copy = TempDir::new().unwrap();
    for file in std::fs::read_dir(dir.path()).unwrap() {
        let file = file.unwrap();
        std::fs::copy(file.path(), copy.path().join(file.file_name())).unwrap();
    }
    let mut out = Vec::new();
    let counts = crate::KvStore::dump(copy.path(), &mut out).unwrap();
    assert_eq!((counts.values, counts.corrupt), (5, 0));
}

#[tokio::test]
async fn dump_of_a_store_without_its_wal_files_is_refused() {
    let (dir, identity, store) = store_of_node().await;
    drop((store, identity));
    for file in WAL_FILES {
        std::fs::remove_file(dir.path().join(file)).unwrap();
    }
    let error = crate::KvStore::dump(dir.path(), &mut Vec::new()).unwrap_err().to_string();
    assert!(error.contains(WAL_FILES[0]) && error.contains("the file is missing"), "{error}");
    assert!(WAL_FILES.iter().all(|file| !dir.path().join(file).exists()), "a dump makes no log");
}

/// Replays the log as a start does. `fault` injects faults before the replay.
fn catch_up_with(dir: &TempDir, fault: impl FnOnce(&crate::disk::Faults)) -> Result<(), OpenError> {
    let disk = Arc::new(Disk::new(dir.path(), 0, 1 << 20, Arc::new(|_| {})));
    let (engine, totals) =
        Engine::open(dir.path(), STORE, 4 << 20, Arc::clone(&disk), DatabaseOwnership::Claimed).unwrap();
    let mut committed = engine.read(read_committed).unwrap();
    fault(&disk.faults);
    let next_id = AtomicU64::new(totals.next_id);
    open_and_replay(dir.path(), STORE, &engine, &disk, &mut committed, &next_id).map(drop)
}

#[tokio::test]
async fn start_that_fails_on_a_full_disk_does_not_truncate_the_wal() {
    let (dir, store) = new();
    let paused = store.shared.engine.pause();
    write(&store, (100..15_000).map(|n| acceptor(Partition(n))).collect()).await;
    while store.shared.memtable.read().flushing.is_none() {
        tokio::task::yield_now().await;
    }
    // This round goes into the other file of the log, while the engine lacks the content of the first file.
    write(&store, vec![DiskOp::Round(77)]).await;
    let copy = copy_files(&dir, |_| {});
    drop(paused);
    let bytes = || std::fs::metadata(copy.path().join(FILE)).unwrap().len();
    let size_before = bytes();
    assert!(size_before > WAL_BYTES);
    let refused = catch_up_with(&copy, |faults| faults.full_writes.store(u64::MAX, Ordering::Relaxed));
    assert!(refused.unwrap_err().to_string().contains("free some space, and start again"));
    assert_eq!(bytes(), size_before);
    let reopened = try_open(&copy).unwrap();
    assert_eq!(bytes(), WAL_BYTES, "the file shrinks once the engine holds its records");
    let found = recover(&reopened);
    assert_eq!((found.round, found.partitions.len()), (77, 14_900));
}

#[tokio::test]
async fn wal_replay_on_a_full_disk_succeeds_by_releasing_the_ballast_file() {
    let (dir, _store) = with_seqs(3).await;
    let copy = copy_files(&dir, |_| {});
    let ballast = copy.path().join(crate::disk::BALLAST_FILE);
    std::fs::write(&ballast, vec![1; 1 << 20]).unwrap();
    catch_up_with(&copy, |faults| faults.full_writes.store(1, Ordering::Relaxed)).unwrap();
    assert_eq!(std::fs::metadata(&ballast).unwrap().len(), 0);
    check(&try_open(&copy).unwrap(), 3).await;
    // A sparse ballast has no space to release.
    let copy = copy_files(&dir, |_| {});
    let sparse = std::fs::File::create(copy.path().join(crate::disk::BALLAST_FILE)).unwrap();
    sparse.set_len(1 << 20).unwrap();
    assert!(catch_up_with(&copy, |faults| faults.full_writes.store(1, Ordering::Relaxed)).is_err());
}

/// Where the last record of the file's generation ends.
fn end_of(dir: &TempDir, file: &str) -> u64 {
    *offsets(&std::fs::read(dir.path().join(file)).unwrap()).last().unwrap() as u64
}

/// Waits for the reply to a batch. Returns false if the store refuses new writes before that.
async fn wait_for_reply(
    store: &ReplicatedStore,
    response: &mut oneshot::Receiver<Result<Written, StoreError>>,
) -> bool {
    loop {
        match response.try_recv() {
            Ok(outcome) => {
                outcome.unwrap();
                return true;
            }
            Err(_) if !store.has_room() => return false,
            Err(_) => tokio::task::yield_now().await,
        }
    }
}

#[tokio::test]
async fn unsynced_changes_keep_their_order_in_the_wal() {
    let (dir, store) = new();
    let writes: Vec<_> = (1..=20).map(|n| (None, put(b"k", &[n]))).collect();
    apply_all(&store, 0, &writes).await;
    let paused = begin_flush(&store);
    let log_one =
        |seq, bytes: u64| vec![log(P, vec![entry(seq, None, &put(b"k", &value(bytes as usize, 1)))])];
    write(&store, log_one(21, 50_000)).await;
    let overhead = end_of(&dir, WAL_FILES[0]) - FIRST_RECORD_OFFSET - 50_000;
    let mut seq = 22;
    while WAL_BYTES - end_of(&dir, WAL_FILES[0]) > 120_000 {
        write(&store, log_one(seq, 50_000)).await;
        seq += 1;
    }
    let remaining = WAL_BYTES - end_of(&dir, WAL_FILES[0]);
    write(&store, log_one(seq, remaining - overhead - 16)).await;
    let remaining = WAL_BYTES - end_of(&dir, WAL_FILES[0]);
    assert!(remaining < RECORD_HEADER_BYTES as u64, "{remaining} bytes: nothing fits any more");
    let trims = (1..=20).map(|seq| DiskOp::Trim { partition: P, through: at(seq) });
    let mut trims = queue(&store, trims.collect(), false);
    let trimmed = wait_for_reply(&store, &mut trims).await;
    let round = queue(&store, vec![DiskOp::Round(5)], true);
    drop(paused);
    if !trimmed {
        trims.await.unwrap().unwrap();
    }
    round.await.unwrap().unwrap();
    for file in WAL_FILES {
        assert_eq!(std::fs::metadata(dir.path().join(file)).unwrap().len(), WAL_BYTES, "{file}");
    }
    flush(&store);
    let (_copy, reopened) = crashed(&dir);
    assert_eq!((recovered(&reopened, P).trimmed, recover(&reopened).round), (at(20), 5));
}

#[tokio::test]
async fn writes_wait_for_a_slow_flush_without_reporting_a_full_disk() {
    let (_dir, store) = new();
    write(&store, vec![acceptor(P)]).await;
    let paused = store.shared.engine.pause();
    let mut seq = 0;
    let waiting = loop {
        seq += 1;
        let entries = vec![entry(seq, None, &put(b"k", &value(100_000, 1)))];
        let mut response = queue(&store, vec![log(P, entries)], true);
        if !wait_for_reply(&store, &mut response).await {
            break response;
        }
    };
    assert!(seq > 8, "both files are full");
    assert!(!store.shared.is_waiting_for_space(), "a slow flush does not count as a full disk");
    drop(paused);
    waiting.await.unwrap().unwrap();
    while !store.has_room() {
        tokio::task::yield_now().await;
    }
    assert_eq!(recovered(&store, P).log.len() as u64, seq);
}
