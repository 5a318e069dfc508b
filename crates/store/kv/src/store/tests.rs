use std::collections::BTreeMap;

use http_body_util::BodyExt as _;
use redb::{ReadableTable, ReadableTableMetadata};
use ringway_node::{Etag, EtagList, FailedPrecondition};
use tempfile::TempDir;

use super::*;
use crate::engine::{CHUNKS, DATABASE_FILE, DOOMED, MARKER_FILE};
use crate::options::Durability;
use crate::record::encode_chunk;
use crate::writer::GC_BACKLOG_MAX;

pub(crate) const STORE: StoreId = StoreId(0x3f9c);
const P: Partition = Partition(7);

pub(crate) fn options() -> KvOptions {
    KvOptions { free_bytes_min: 0, ballast_bytes: 1 << 20, cache_bytes: 4 << 20, ..KvOptions::default() }
}

/// Opens a store that does not end the test process after a fatal failure.
pub(crate) fn open(dir: &Path, options: KvOptions) -> KvStore {
    KvStore::open_with(dir, STORE, options, Arc::new(|_| {})).unwrap()
}

fn new() -> (TempDir, KvStore) {
    let dir = TempDir::new().unwrap();
    let store = open(dir.path(), options());
    (dir, store)
}

async fn put_if(
    store: &KvStore,
    key: &[u8],
    value: &[u8],
    condition: Precondition,
) -> Result<PutOutcome, StoreError> {
    let mut upload = store.put(P, key, ContentType::new(b"text/plain").unwrap());
    // Pieces that do not align with chunks.
    for piece in value.chunks(10_007) {
        upload.write(Bytes::copy_from_slice(piece)).await?;
    }
    upload.commit(condition).await
}

async fn put(store: &KvStore, key: &[u8], value: &[u8]) -> Result<PutOutcome, StoreError> {
    put_if(store, key, value, Precondition::NONE).await
}

async fn collect(value: KvValue) -> Result<Vec<u8>, StoreError> {
    Ok(value.collect().await?.to_bytes().to_vec())
}

async fn get(store: &KvStore, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
    match store.get(P, key).await? {
        Some((_, value)) => collect(value).await.map(Some),
        None => Ok(None),
    }
}

fn value(bytes: usize, seed: u8) -> Vec<u8> {
    (0..bytes).map(|i| (i % 251) as u8 ^ seed).collect()
}

fn if_none_match_any() -> Precondition {
    Precondition { if_none_match: Some(EtagList::Any), ..Precondition::NONE }
}

fn if_match(etag: Etag) -> Precondition {
    let tag = ringway_node::precondition::ListedTag { weak: false, quoted: etag.to_string() };
    Precondition { if_match: Some(EtagList::Tags(vec![tag])), ..Precondition::NONE }
}

fn chunks(store: &KvStore) -> u64 {
    store.shared.engine.read(|txn| Ok(txn.open_table(CHUNKS)?.len()?)).unwrap()
}

/// Waits until all garbage is collected.
async fn wait_until_swept(store: &KvStore) {
    while store.shared.engine.read(|txn| Ok(txn.open_table(DOOMED)?.len()?)).unwrap() > 0 {
        store.shared.wake();
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn put_stores_and_delete_removes_a_value() {
    let (_dir, store) = new();
    assert_eq!(get(&store, b"k").await, Ok(None));
    let first = put(&store, b"k", b"one").await.unwrap();
    let second = put(&store, b"k", b"two").await.unwrap();
    assert!(first.created && !second.created && first.etag != second.etag);
    assert_eq!(get(&store, b"k").await.unwrap().unwrap(), b"two");
    let meta = store.head(P, b"k").await.unwrap().unwrap();
    assert_eq!((meta.etag, meta.bytes), (second.etag, 3));
    assert_eq!(meta.content_type.as_bytes(), b"text/plain");
    assert_eq!(store.head(Partition(8), b"k").await, Ok(None), "another partition does not have the key");
    assert_eq!(store.stats(), StoreStats { keys: 1, value_bytes: 3 });
    assert_eq!(store.delete(P, b"k", Precondition::NONE).await, Ok(DeleteOutcome::Deleted));
    assert_eq!(store.delete(P, b"k", Precondition::NONE).await, Ok(DeleteOutcome::Absent));
    assert_eq!(get(&store, b"k").await, Ok(None));
    assert_eq!(store.stats(), StoreStats::default());
    let third = put(&store, b"k", b"two").await.unwrap();
    assert_ne!(third.etag, second.etag, "a tag is never used again");
}

#[tokio::test]
async fn values_of_every_size_survive_a_restart() {
    let (dir, store) = new();
    let sizes = [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES, 3 * CHUNK_BYTES + 17];
    let mut tags = BTreeMap::new();
    for (n, &size) in sizes.iter().enumerate() {
        let put = put(&store, &[n as u8], &value(size, n as u8)).await.unwrap();
        tags.insert(n, put.etag);
    }
    let stats = store.stats();
    assert_eq!(stats.keys, sizes.len() as u64);
    assert_eq!(stats.value_bytes, sizes.iter().sum::<usize>() as u64);
    store.close().await;
    assert_eq!(get(&store, &[0]).await, Err(StoreError::Closed));
    assert_eq!(put(&store, &[0], b"late").await, Err(StoreError::Closed));
    drop(store);
    let store = open(dir.path(), options());
    assert_eq!(store.stats(), stats);
    for (n, &size) in sizes.iter().enumerate() {
        assert_eq!(get(&store, &[n as u8]).await.unwrap().unwrap(), value(size, n as u8), "{size}");
        assert_eq!(store.head(P, &[n as u8]).await.unwrap().unwrap().etag, tags[&n]);
    }
    let new = put(&store, b"new", b"x").await.unwrap();
    assert!(tags.values().all(|etag| etag.version < new.etag.version), "versions go on after a restart");
}

#[tokio::test]
async fn put_or_delete_with_an_unmet_precondition_is_refused() {
    let (_dir, store) = new();
    let created = put_if(&store, b"k", b"one", if_none_match_any()).await.unwrap();
    let refused = |unmet, current| Err(StoreError::Unmet { unmet, current });
    let (current, other) = (Some(created.etag), Etag { version: 99, checksum: 1 });
    let second_attempt = put_if(&store, b"k", b"two", if_none_match_any()).await;
    assert_eq!(second_attempt, refused(FailedPrecondition::IfNoneMatch, current).map(|()| created));
    let stale = put_if(&store, b"k", b"two", if_match(other)).await;
    assert_eq!(stale, refused(FailedPrecondition::IfMatch, current).map(|()| created));
    let stale = store.delete(P, b"k", if_match(other)).await;
    assert_eq!(stale, refused(FailedPrecondition::IfMatch, current).map(|()| DeleteOutcome::Absent));
    assert_eq!(get(&store, b"k").await.unwrap().unwrap(), b"one");
    let absent = put_if(&store, b"nothing", b"x", if_match(other)).await;
    assert_eq!(absent, refused(FailedPrecondition::IfMatch, None).map(|()| created));
    let changed = put_if(&store, b"k", &value(CHUNK_BYTES * 2, 3), if_match(created.etag)).await.unwrap();
    assert_eq!(store.delete(P, b"k", if_match(changed.etag)).await, Ok(DeleteOutcome::Deleted));
    assert_eq!(store.shared.metrics.rejected("precondition"), 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_one_of_many_concurrent_creates_of_a_key_succeeds() {
    let (_dir, store) = new();
    let store = Arc::new(store);
    for round in 0..20u8 {
        let creators = (0..16u8).map(|n| {
            let store = Arc::clone(&store);
            tokio::spawn(async move { put_if(&store, &[round], &[n], if_none_match_any()).await })
        });
        let mut winners = Vec::new();
        for (n, creator) in creators.collect::<Vec<_>>().into_iter().enumerate() {
            if creator.await.unwrap().is_ok() {
                winners.push(n as u8);
            }
        }
        assert_eq!(winners.len(), 1, "round {round}");
        assert_eq!(get(&store, &[round]).await.unwrap().unwrap(), winners);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_compare_and_swap_increments_lose_no_update() {
    let (_dir, store) = new();
    let store = Arc::new(store);
    put(&store, b"n", &0u32.to_le_bytes()).await.unwrap();
    let counters = (0..4).map(|_| {
        let store = Arc::clone(&store);
        tokio::spawn(async move {
            let mut done = 0;
            while done < 25 {
                let (meta, value) = store.get(P, b"n").await.unwrap().unwrap();
                let n = u32::from_le_bytes(collect(value).await.unwrap().try_into().unwrap());
                let swapped = put_if(&store, b"n", &(n + 1).to_le_bytes(), if_match(meta.etag)).await;
                done += u32::from(swapped.is_ok());
            }
        })
    });
    for counter in counters.collect::<Vec<_>>() {
        counter.await.unwrap();
    }
    assert_eq!(get(&store, b"n").await.unwrap().unwrap(), 100u32.to_le_bytes());
}

#[tokio::test]
async fn aborted_upload_is_deleted_completely() {
    let (_dir, store) = new();
    let mut upload = store.put(P, b"k", ContentType::default());
    upload.write(Bytes::from(value(3 * CHUNK_BYTES, 1))).await.unwrap();
    assert!(chunks(&store) > 0);
    assert_eq!(get(&store, b"k").await, Ok(None), "nothing is visible before the commit");
    drop(upload);
    wait_until_swept(&store).await;
    assert_eq!(chunks(&store), 0);
    // The chunks are gone with the commit. The metric changes just after that.
    while store.shared.metrics.swept_chunks.get() < 2 {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn upload_interrupted_by_a_crash_is_deleted_at_start() {
    let (dir, store) = new();
    let mut upload = store.put(P, b"k", ContentType::default());
    upload.write(Bytes::from(value(4 * CHUNK_BYTES, 1))).await.unwrap();
    // A commit also makes the chunks durable that are staged so far. Then the store closes while the upload is still
    // open.
    put(&store, b"other", b"x").await.unwrap();
    store.close().await;
    drop(upload);
    drop(store);
    let store = open(dir.path(), options());
    assert_eq!(store.stats().keys, 1);
    wait_until_swept(&store).await;
    assert_eq!(chunks(&store), 0);
}

#[tokio::test]
async fn reader_keeps_its_value_after_an_overwrite_or_delete() {
    let (_dir, store) = new();
    let old = value(5 * CHUNK_BYTES, 1);
    put(&store, b"k", &old).await.unwrap();
    let (_, reading) = store.get(P, b"k").await.unwrap().unwrap();
    put(&store, b"k", &value(2 * CHUNK_BYTES, 2)).await.unwrap();
    store.delete(P, b"k", Precondition::NONE).await.unwrap();
    // Each write gives the garbage collection a chance to remove the chunks too early.
    for n in 0..10u8 {
        put(&store, &[n], b"x").await.unwrap();
    }
    assert_eq!(collect(reading).await.unwrap(), old);
    wait_until_swept(&store).await;
    assert_eq!(chunks(&store), 0, "the chunks are removed after the read");
}

#[tokio::test]
async fn garbage_backlog_is_limited_under_constant_writes() {
    let (_dir, store) = new();
    let bytes = value(2 * CHUNK_BYTES, 1);
    let occupied_slot = store.shared.try_reserve_slot().unwrap();
    for _ in 0..3 * GC_BACKLOG_MAX {
        put(&store, b"k", &bytes).await.unwrap();
    }
    let remaining = chunks(&store);
    // Each value has two chunks. The bound allows the current value, `GC_BACKLOG_MAX` garbage values that may wait,
    // the latest garbage value, and one more value whose reply comes before the garbage collection.
    let bound = 2 * (GC_BACKLOG_MAX as u64 + 3);
    assert!(remaining <= bound, "{remaining} chunks are kept for one value of two chunks");
    assert!(remaining > 4, "below the bound the writes go first");
    drop(occupied_slot);
    wait_until_swept(&store).await;
    assert_eq!(chunks(&store), 2);
    assert_eq!(get(&store, b"k").await.unwrap().unwrap(), bytes);
}

#[tokio::test]
async fn oversized_value_is_refused_during_its_upload() {
    let dir = TempDir::new().unwrap();
    let store = open(dir.path(), KvOptions { value_bytes_max: 100_000, ..options() });
    put(&store, b"k", &value(100_000, 1)).await.unwrap();
    let error = StoreError::TooLarge { bytes_max: 100_000 };
    assert_eq!(put(&store, b"k", &value(100_001, 2)).await, Err(error));
    assert_eq!(get(&store, b"k").await.unwrap().unwrap(), value(100_000, 1));
    assert_eq!(store.shared.metrics.rejected("too_large"), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn full_write_queue_refuses_more_writes_and_is_committed_as_a_group() {
    let dir = TempDir::new().unwrap();
    let store = Arc::new(open(dir.path(), KvOptions { queue_max: 8, ..options() }));
    put(&store, b"first", b"x").await.unwrap();
    // The writer replies before it decreases the number of queued writes.
    while store.shared.queued() > 0 {
        tokio::task::yield_now().await;
    }
    let commits = store.shared.metrics.group_writes.get_sample_count();
    let mut waiting = Vec::new();
    let paused = Arc::clone(&store);
    let (resume, resumed) = std::sync::mpsc::channel::<()>();
    let (paused_tx, paused_rx) = oneshot::channel();
    let pausing_thread = std::thread::spawn(move || {
        let _guard = paused.shared.engine.pause();
        paused_tx.send(()).unwrap();
        resumed.recv().ok();
    });
    paused_rx.await.unwrap();
    for n in 0..8u8 {
        let store = Arc::clone(&store);
        waiting.push(tokio::spawn(async move { put(&store, &[n], &[n]).await }));
    }
    while store.shared.queued() < 8 {
        tokio::task::yield_now().await;
    }
    assert_eq!(put(&store, b"late", b"x").await, Err(StoreError::Busy));
    assert_eq!(store.shared.metrics.rejected("queue_full"), 1);
    drop(resume);
    pausing_thread.join().unwrap();
    for write in waiting {
        write.await.unwrap().unwrap();
    }
    let commits = store.shared.metrics.group_writes.get_sample_count() - commits;
    assert!(commits <= 2, "8 writes took {commits} commits");
    put(&store, b"late", b"x").await.unwrap();
}

#[tokio::test]
async fn write_is_not_acknowledged_if_fsync_fails() {
    let fatal = Arc::new(Mutex::new(Vec::new()));
    let dir = TempDir::new().unwrap();
    let messages = Arc::clone(&fatal);
    let hook: FatalHook = Arc::new(move |reason| messages.lock().unwrap().push(reason.to_owned()));
    let store = KvStore::open_with(dir.path(), STORE, options(), hook).unwrap();
    put(&store, b"before", b"x").await.unwrap();
    store.shared.disk.faults.sync.store(true, Ordering::Relaxed);
    let unacknowledged = put(&store, b"k", b"x").await;
    assert!(matches!(unacknowledged, Err(StoreError::Failed(_))), "{unacknowledged:?}");
    assert_eq!(fatal.lock().unwrap()[0], "fsync failed: injected", "the fatal hook is called");
}

#[tokio::test]
async fn relaxed_durability_loses_nothing_on_a_clean_shutdown() {
    let dir = TempDir::new().unwrap();
    let every = std::time::Duration::from_secs(3_600);
    let relaxed = KvOptions { durability: Durability::Relaxed { every }, ..options() };
    let store = open(dir.path(), relaxed.clone());
    put(&store, b"small", b"x").await.unwrap();
    put(&store, b"large", &value(3 * CHUNK_BYTES, 1)).await.unwrap();
    drop(store);
    let store = open(dir.path(), relaxed);
    assert_eq!(get(&store, b"small").await.unwrap().unwrap(), b"x");
    assert_eq!(get(&store, b"large").await.unwrap().unwrap(), value(3 * CHUNK_BYTES, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relaxed_durability_syncs_at_its_interval_even_under_load() {
    let dir = TempDir::new().unwrap();
    let durability = Durability::Relaxed { every: std::time::Duration::ZERO };
    let store = Arc::new(open(dir.path(), KvOptions { durability, group_max: 1, ..options() }));
    put(&store, b"first", b"x").await.unwrap();
    let syncs = || store.shared.disk.faults.syncs.load(Ordering::Relaxed);
    let paused = store.shared.engine.pause();
    let before = syncs();
    let writes: Vec<_> = (0..8u8)
        .map(|key| {
            let store = Arc::clone(&store);
            tokio::spawn(async move { put(&store, &[key], b"x").await.unwrap() })
        })
        .collect();
    while store.shared.queued() < 8 {
        std::thread::yield_now();
    }
    drop(paused);
    for write in writes {
        write.await.unwrap();
    }
    assert!(syncs() - before >= 7, "one sync after each write but the last, not {}", syncs() - before);
}

mod broken {
    use super::*;

    fn refused(dir: &TempDir) -> String {
        let error = KvStore::open_with(dir.path(), STORE, options(), Arc::new(|_| {})).unwrap_err();
        error.to_string().replace(&dir.path().display().to_string(), "DIR")
    }

    const REMEDY: &str = "Nothing was changed. Restore the file from a backup, or move the whole data directory \
                          away and start this node as a new one; in claimed ownership the other owners copy to it \
                          what they hold";

    #[tokio::test]
    async fn file_that_is_no_database_is_refused_and_not_modified() {
        let dir = TempDir::new().unwrap();
        let path = dir.path().join(DATABASE_FILE);
        let garbage = value(100_000, 9);
        std::fs::write(&path, &garbage).unwrap();
        assert_eq!(
            refused(&dir),
            format!(
                "DIR/kv.redb: not a usable database: Not a redb database: magic number mismatch. {REMEDY}"
            )
        );
        assert_eq!(std::fs::read(&path).unwrap(), garbage);
        assert!(!dir.path().join(MARKER_FILE).exists());
    }

    #[tokio::test]
    async fn damaged_database_file_is_refused_and_not_modified() {
        for (name, damage) in [
            ("cut short", (|bytes: &mut Vec<u8>| bytes.truncate(5_000)) as fn(&mut Vec<u8>)),
            ("header zeroed", |bytes| bytes[16..400].fill(0)),
            ("header inverted", |bytes| bytes[64..320].iter_mut().for_each(|b| *b = !*b)),
        ] {
            let (dir, store) = new();
            put(&store, b"k", &value(1 << 20, 1)).await.unwrap();
            drop(store);
            let path = dir.path().join(DATABASE_FILE);
            let mut bytes = std::fs::read(&path).unwrap();
            damage(&mut bytes);
            std::fs::write(&path, &bytes).unwrap();
            let message = refused(&dir);
            assert!(message.starts_with("DIR/kv.redb: not a usable database: "), "{name}: {message}");
            assert!(message.ends_with(REMEDY), "{name}: {message}");
            assert_eq!(std::fs::read(&path).unwrap(), bytes, "{name}: nothing may be overwritten");
        }
    }

    /// The engine panics on some damaged pages. A dump or a start must not panic. (A wrong number of entries in its
    /// list of free pages is not tried: there the engine panics twice, which ends the process.)
    #[tokio::test]
    async fn damaged_pages_do_not_panic_a_dump_or_start() {
        let dir = TempDir::new().unwrap();
        let cluster = "shop".parse().unwrap();
        let store =
            ringway_node::Identity::open(dir.path(), &cluster, &"n1".parse().unwrap()).unwrap().store();
        let open = || KvStore::open_with(dir.path(), store, options(), Arc::new(|_| {}));
        let node = open().unwrap();
        for key in 0..100u8 {
            put(&node, &[key], &value(300, key)).await.unwrap();
        }
        drop(node);
        let path = dir.path().join(DATABASE_FILE);
        let intact = std::fs::read(&path).unwrap();
        let mut refused = 0;
        for (page, bytes) in intact.chunks(4_096).enumerate().skip(1) {
            if bytes.iter().all(|b| *b == 0) {
                continue;
            }
            for damage in [[0xff; 8], [2, 0, 1, 0, 0, 0, 0, 0]] {
                let mut damaged = intact.clone();
                damaged[page * 4_096..][..8].copy_from_slice(&damage);
                std::fs::write(&path, &damaged).unwrap();
                let dump = KvStore::dump(dir.path(), &mut Vec::new());
                std::fs::write(&path, &damaged).unwrap();
                refused += u32::from(dump.is_err()) + u32::from(open().is_err());
            }
        }
        assert!(refused > 0);
    }

    #[tokio::test]
    async fn database_file_from_another_data_directory_or_program_is_refused() {
        let (dir, store) = new();
        drop(store);
        let error = KvStore::open_with(dir.path(), StoreId(1), options(), Arc::new(|_| {})).unwrap_err();
        let expected = "kv.redb: the database belongs to store 00000000000000000000000000003f9c and this data \
                        directory is store 00000000000000000000000000000001. Nothing was changed. Put each \
                        database back into its own directory";
        assert!(error.to_string().ends_with(expected), "{error}");

        let dir = TempDir::new().unwrap();
        let foreign = redb::Database::create(dir.path().join(DATABASE_FILE)).unwrap();
        let txn = foreign.begin_write().unwrap();
        txn.open_table(redb::TableDefinition::<u32, u32>::new("theirs")).unwrap();
        txn.commit().unwrap();
        drop(foreign);
        assert_eq!(
            refused(&dir),
            format!("DIR/kv.redb: not a usable database: it is a database of another program. {REMEDY}")
        );
    }

    #[tokio::test]
    async fn start_with_a_missing_or_empty_database_file_is_refused() {
        let (dir, store) = new();
        drop(store);
        let path = dir.path().join(DATABASE_FILE);
        std::fs::remove_file(&path).unwrap();
        let expected = "DIR/kv.redb: the database is missing or empty although DIR/kv.format says that it was \
                        created. Nothing was changed. Bring the file back, or move the whole data directory \
                        away and start this node as a new one";
        assert_eq!(refused(&dir), expected);
        std::fs::write(&path, b"").unwrap();
        assert_eq!(refused(&dir), expected);
        std::fs::write(dir.path().join(MARKER_FILE), "2\n").unwrap();
        assert_eq!(
            refused(&dir),
            "DIR/kv.format: the layout is `2` and this program reads `1`. Nothing was changed. Use the version \
             that wrote it"
        );
    }

    /// Changes records while the store is closed.
    fn tamper(dir: &TempDir, change: impl FnOnce(&redb::WriteTransaction)) {
        let database = redb::Database::open(dir.path().join(DATABASE_FILE)).unwrap();
        let txn = database.begin_write().unwrap();
        change(&txn);
        txn.commit().unwrap();
    }

    #[tokio::test]
    async fn corrupt_value_gives_a_read_error_until_it_is_overwritten() {
        let (dir, store) = new();
        put(&store, b"small", b"hello").await.unwrap();
        put(&store, b"large", &value(3 * CHUNK_BYTES, 1)).await.unwrap();
        drop(store);
        tamper(&dir, |txn| {
            let key = head_key(P, b"small");
            let mut heads = txn.open_table(HEADS).unwrap();
            let mut record = heads.get(key.as_slice()).unwrap().unwrap().value().to_vec();
            let at = record.len() - 10;
            record[at] ^= 1;
            heads.insert(key.as_slice(), record.as_slice()).unwrap();
            let mut chunks = txn.open_table(CHUNKS).unwrap();
            let (id, _) = chunks.first().unwrap().unwrap().0.value();
            let swapped = encode_chunk(id, 0, &value(CHUNK_BYTES, 1));
            chunks.insert((id, 1), swapped.as_slice()).unwrap();
        });
        let store = open(dir.path(), options());
        let corrupt = |why: &str| Err(StoreError::Corrupt(why.to_owned()));
        let record = "the record does not match its checksum";
        assert_eq!(get(&store, b"small").await, corrupt(record));
        assert_eq!(store.head(P, b"small").await, Err(StoreError::Corrupt(record.to_owned())));
        let conditional = put_if(&store, b"small", b"x", if_none_match_any()).await;
        assert_eq!(conditional.unwrap_err(), StoreError::Corrupt(record.to_owned()));
        assert_eq!(get(&store, b"large").await, corrupt("chunk 1: a chunk does not match its checksum"));
        assert_eq!(store.shared.metrics.corrupt.get(), 3);
        assert!(!put(&store, b"small", b"healed").await.unwrap().created);
        put(&store, b"large", b"healed").await.unwrap();
        assert_eq!(get(&store, b"small").await.unwrap().unwrap(), b"healed");
        assert_eq!(get(&store, b"large").await.unwrap().unwrap(), b"healed");
    }
}

mod full {
    use super::*;

    fn set_free(store: &KvStore, bytes: Option<u64>) {
        *store.shared.disk.faults.free_bytes.lock().unwrap() = bytes;
    }

    #[tokio::test]
    async fn full_store_notices_free_space_without_a_write() {
        let dir = TempDir::new().unwrap();
        let store = open(dir.path(), KvOptions { free_bytes_min: 1_000_000, ..options() });
        set_free(&store, Some(999_999));
        assert_eq!(put(&store, b"k", b"x").await, Err(StoreError::DiskFull));
        assert!(store.check_full());
        set_free(&store, None);
        ringway_testkit::wait::until("free space", async || !store.check_full()).await;
    }

    #[tokio::test]
    async fn full_disk_refuses_puts_but_serves_reads_and_deletes() {
        let dir = TempDir::new().unwrap();
        let store = open(dir.path(), KvOptions { free_bytes_min: 1_000_000, ..options() });
        put(&store, b"k", b"x").await.unwrap();
        put(&store, b"gone", b"x").await.unwrap();
        set_free(&store, Some(999_999));
        assert_eq!(put(&store, b"new", b"x").await, Err(StoreError::DiskFull));
        assert_eq!(put(&store, b"new", &value(3 * CHUNK_BYTES, 1)).await, Err(StoreError::DiskFull));
        assert_eq!(get(&store, b"k").await.unwrap().unwrap(), b"x");
        assert_eq!(store.delete(P, b"gone", Precondition::NONE).await, Ok(DeleteOutcome::Deleted));
        assert_eq!(store.shared.metrics.full.get(), 1);
        assert_eq!(store.shared.metrics.rejected("disk_full"), 2);
        set_free(&store, None);
        put(&store, b"new", b"x").await.unwrap();
        assert_eq!(store.shared.metrics.full.get(), 0);
    }

    #[tokio::test]
    async fn new_values_reuse_the_space_of_deleted_ones_on_a_full_disk() {
        let dir = TempDir::new().unwrap();
        let store = open(dir.path(), KvOptions { free_bytes_min: 2_000_000, ..options() });
        let large = value(10 * CHUNK_BYTES, 1);
        for key in 0..8 {
            put(&store, &[key], &large).await.unwrap();
        }
        store.shared.disk.simulate_full_disk();
        assert_eq!(put(&store, b"new", b"x").await, Err(StoreError::DiskFull));
        for key in 0..8 {
            assert_eq!(store.delete(P, &[key], Precondition::NONE).await, Ok(DeleteOutcome::Deleted));
        }
        assert!(store.disk_space().is_compaction_due);
        store.compact().await.unwrap();
        let mut stored = 0;
        while put(&store, &[stored], &large).await.is_ok() {
            stored += 1;
        }
        assert!((2..8).contains(&stored), "{stored} values fit, and the reserve stays");
        assert_eq!(store.shared.metrics.reopened.get(), 0);
    }

    #[tokio::test]
    async fn compaction_returns_the_space_of_deleted_values_and_keeps_unsynced_writes() {
        let dir = TempDir::new().unwrap();
        let durability = Durability::Relaxed { every: std::time::Duration::from_secs(60) };
        let store = open(dir.path(), KvOptions { durability, ..options() });
        let large = value(4 * CHUNK_BYTES, 1);
        for key in 0..40 {
            put(&store, &[key], &large).await.unwrap();
        }
        for key in (0..40).filter(|key| key % 10 != 9) {
            store.delete(P, &[key], Precondition::NONE).await.unwrap();
        }
        let compacted = store.compact().await.unwrap();
        assert!(compacted.bytes_after < 2 * 4 * large.len() as u64, "{compacted:?}");
        assert_eq!(store.stats().keys, 4);
        for key in [9, 19, 29, 39] {
            assert_eq!(get(&store, &[key]).await.unwrap().unwrap(), large);
        }
    }

    #[tokio::test]
    async fn write_on_a_full_disk_succeeds_by_releasing_the_ballast_file() {
        let (dir, store) = new();
        put(&store, b"k", b"x").await.unwrap();
        let ballast = dir.path().join(crate::disk::BALLAST_FILE);
        assert_eq!(std::fs::metadata(&ballast).unwrap().len(), 1 << 20);
        store.shared.disk.faults.full_until_ballast_is_gone.store(true, Ordering::Relaxed);
        put(&store, b"under way", b"y").await.unwrap();
        assert_eq!(std::fs::metadata(&ballast).unwrap().len(), 0, "the ballast is given up");
        set_free(&store, Some(1_000));
        assert_eq!(put(&store, b"next", b"x").await, Err(StoreError::DiskFull));
        let delete = store.delete(P, b"k", Precondition::NONE).await;
        assert_eq!(delete, Err(StoreError::DiskFull), "nothing is written without a ballast");
        assert_eq!(get(&store, b"under way").await.unwrap().unwrap(), b"y");
        assert_eq!(store.shared.metrics.reopened.get(), 0, "the engine never noticed");
        store.shared.disk.faults.full_until_ballast_is_gone.store(false, Ordering::Relaxed);
        set_free(&store, None);
        put(&store, b"next", b"x").await.unwrap();
        assert_eq!(std::fs::metadata(&ballast).unwrap().len(), 1 << 20, "and set aside again");
    }
}

/// Like the tests in [`full`], for an upload that is in progress when the engine is reopened.
#[tokio::test]
async fn upload_in_progress_fails_if_the_storage_engine_is_reopened() {
    let (_dir, store) = new();
    let content = value(5 * CHUNK_BYTES, 1);
    let mut upload = store.put(P, b"large", ContentType::default());
    upload.write(Bytes::copy_from_slice(&content[..3 * CHUNK_BYTES])).await.unwrap();
    // Two writes fail: the first one, and its repetition after the ballast was released.
    store.shared.disk.faults.full_writes.store(2, Ordering::Relaxed);
    assert_eq!(put(&store, b"k", b"x").await, Err(StoreError::DiskFull));
    assert_eq!(store.shared.metrics.reopened.get(), 1);
    let rest = Bytes::copy_from_slice(&content[3 * CHUNK_BYTES..]);
    let acknowledged = match upload.write(rest).await {
        Ok(()) => upload.commit(Precondition::NONE).await.map(drop),
        Err(error) => Err(error),
    };
    assert_eq!(acknowledged, Err(StoreError::DiskFull), "its first chunks are gone");
    assert_eq!(get(&store, b"large").await, Ok(None));
    put(&store, b"large", &content).await.unwrap();
    assert_eq!(get(&store, b"large").await.unwrap().unwrap(), content);
}

mod model {
    use proptest::prelude::*;

    use super::*;

    #[derive(Debug, Clone)]
    enum Step {
        Put { key: u8, bytes: usize, seed: u8, condition: Condition },
        Delete { key: u8, condition: Condition },
        Abort { key: u8, bytes: usize },
        Reopen,
    }

    #[derive(Debug, Clone, Copy)]
    enum Condition {
        None,
        Absent,
        Current,
        Stale,
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let condition = prop_oneof![
            4 => Just(Condition::None), 1 => Just(Condition::Absent), 1 => Just(Condition::Current),
            1 => Just(Condition::Stale)
        ];
        let bytes = prop_oneof![0usize..200, CHUNK_BYTES - 2..CHUNK_BYTES + 3, 0..4 * CHUNK_BYTES];
        let put = (0u8..6, bytes.clone(), any::<u8>(), condition.clone())
            .prop_map(|(key, bytes, seed, condition)| Step::Put { key, bytes, seed, condition });
        let delete = (0u8..6, condition).prop_map(|(key, condition)| Step::Delete { key, condition });
        let abort = (0u8..6, bytes).prop_map(|(key, bytes)| Step::Abort { key, bytes });
        let step = prop_oneof![6 => put, 3 => delete, 1 => abort, 1 => Just(Step::Reopen)];
        proptest::collection::vec(step, 1..40)
    }

    struct Model {
        values: BTreeMap<u8, (Etag, Vec<u8>)>,
    }

    impl Model {
        fn condition(&self, key: u8, condition: Condition) -> (Precondition, bool) {
            let current = self.values.get(&key).map(|(etag, _)| *etag);
            match condition {
                Condition::None => (Precondition::NONE, true),
                Condition::Absent => (if_none_match_any(), current.is_none()),
                Condition::Current => (if_match(current.unwrap_or(STALE)), current.is_some()),
                Condition::Stale => (if_match(STALE), false),
            }
        }
    }

    const STALE: Etag = Etag { version: u64::MAX, checksum: 0 };

    async fn run(steps: Vec<Step>) {
        let dir = TempDir::new().unwrap();
        let mut store = open(dir.path(), options());
        let mut model = Model { values: BTreeMap::new() };
        for step in steps {
            match step {
                Step::Put { key, bytes, seed, condition } => {
                    let (condition, holds) = model.condition(key, condition);
                    let content = value(bytes, seed);
                    let result = put_if(&store, &[key], &content, condition).await;
                    assert_eq!(result.is_ok(), holds, "{result:?}");
                    if let Ok(put) = result {
                        assert_eq!(put.created, !model.values.contains_key(&key));
                        model.values.insert(key, (put.etag, content));
                    }
                }
                Step::Delete { key, condition } => {
                    let (condition, holds) = model.condition(key, condition);
                    let result = store.delete(P, &[key], condition).await;
                    assert_eq!(result.is_ok(), holds, "{result:?}");
                    if let Ok(deleted) = result {
                        let removed = model.values.remove(&key).is_some();
                        assert_eq!(deleted == DeleteOutcome::Deleted, removed);
                    }
                }
                Step::Abort { key, bytes } => {
                    let mut upload = store.put(P, &[key], ContentType::default());
                    upload.write(Bytes::from(value(bytes, 0))).await.unwrap();
                }
                Step::Reopen => {
                    drop(store);
                    store = open(dir.path(), options());
                }
            }
            check(&store, &model).await;
        }
        wait_until_swept(&store).await;
        let expected: usize = model
            .values
            .values()
            .map(|(_, v)| v.len())
            .filter(|n| *n > CHUNK_BYTES)
            .map(|n| n.div_ceil(CHUNK_BYTES))
            .sum();
        assert_eq!(chunks(&store), expected as u64, "no chunk is left over");
    }

    async fn check(store: &KvStore, model: &Model) {
        for key in 0..6u8 {
            let expected = model.values.get(&key);
            assert_eq!(get(store, &[key]).await.unwrap().as_ref(), expected.map(|(_, value)| value));
            let meta = store.head(P, &[key]).await.unwrap();
            assert_eq!(meta.map(|meta| meta.etag), expected.map(|(etag, _)| *etag));
        }
        let value_bytes = model.values.values().map(|(_, value)| value.len() as u64).sum();
        assert_eq!(store.stats(), StoreStats { keys: model.values.len() as u64, value_bytes });
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]
        #[test]
        fn kv_store_behaves_like_a_map(steps in steps()) {
            tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(run(steps));
        }
    }
}
