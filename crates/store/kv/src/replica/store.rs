//! The store for claimed ownership as the node uses it: queues batches, looks values up, starts copies.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;

use bytes::Bytes;
use redb::{ReadTransaction, ReadableTable};
use ringway_node::ownership::{CopyTag, DiskBatch, Recovered};
use ringway_node::replica::{
    ExportedValue, PartitionStats, REPLICATED_VALUE_BYTES_MAX, ReplicaStore, WriteCallback,
};
use ringway_node::{Etag, StoreError, StoreStats, ValueMeta};
use ringway_topology::{Partition, StoreId};
use tokio::sync::oneshot;

use super::batch::{CommittedStates, GroupChanges};
use super::damage::DamagedValues;
use super::export::KvExport;
use super::flush::Ids;
use super::flusher::{CopyStep, Flusher, FlusherCommand};
use super::import::KvImport;
use super::large_reads::{CopyWriter, LargeReads, NoCopy, ValueCopy, copy_error, copy_to_file};
use super::memory::{Memtable, MemtableLookup};
use super::metrics::ReplicaMetrics;
use super::record::PartitionState;
use super::recover::{read_committed, read_stale, recover};
use super::replay::open_and_replay;
use super::requests::RunningClock;
use super::tables::{REPLICA_HEADS, open_if_exists, read_chunks};
use super::wal::Wal;
use super::writer::{BatchReply, FlushCallback, ReplicaWriter, ReplicaWriterCommand, now};
use crate::compaction::Compacted;
use crate::disk::{Disk, DiskCapacity, FatalHook};
use crate::dump::{BackupCursor, DumpCursor, DumpScope, LiveCursor, LiveDump};
use crate::engine::{DATABASE_FILE, DatabaseOwnership, Engine, EngineError, OpenError, catch_engine_panic};
use crate::options::{CHUNK_BYTES, KvOptions};
use crate::record::{ValueContent, ValueHead, content_checksum};
use crate::snapshot::{READ_ATTEMPTS_MAX, read_latest};
use crate::space::DiskSpace;
use crate::store::FATAL_EXIT_CODE;
use crate::value::KvValue;

/// The reference store for claimed ownership. See docs/internals/storage.md.
///
/// Dropping the store writes all queued batches and closes the engine. [`ReplicatedStore::close`] does the same and can
/// be awaited.
#[derive(Debug)]
pub struct ReplicatedStore {
    shared: Arc<ReplicaShared>,
    writer: Mutex<Option<JoinHandle<()>>>,
}

/// State shared by the writer, the flusher, copies and readers.
pub(super) struct ReplicaShared {
    pub(super) options: KvOptions,
    pub(super) engine: Arc<Engine>,
    pub(super) disk: Arc<Disk>,
    pub(super) metrics: ReplicaMetrics,
    /// Rows that the engine does not hold yet.
    pub(super) memtable: Memtable,
    writer_commands: Sender<ReplicaWriterCommand>,
    flusher_commands: Sender<FlusherCommand>,
    /// The number of batches and steps of copies that are queued or being written.
    queued: AtomicUsize,
    next_id: AtomicU64,
    /// Whether the last check of the disk found space for values.
    has_disk_space: AtomicBool,
    /// The free bytes at the last check of the disk.
    free_bytes: AtomicU64,
    /// Bytes of the rows in the memtable.
    pub(super) unflushed_bytes: AtomicU64,
    /// Reasons to refuse new writes even if `has_disk_space` is set: one bit for each [`BackpressureReason`].
    backpressure: AtomicU8,
    /// The store is closing. No thread waits for disk space after that.
    is_closing: AtomicBool,
    /// Whether the flusher compacts the database.
    pub(super) is_compacting: AtomicBool,
    pub(super) large_reads: Arc<LargeReads>,
    pub(super) damaged: Arc<DamagedValues>,
    /// Each export in progress holds a clone of this, so the reference count tells whether there is an export.
    exports: Arc<()>,
    stats: Mutex<Stats>,
}

/// Why the store refuses new writes and copies. Only one thread sets and clears each reason.
#[derive(Debug, Clone, Copy)]
#[repr(u8)]
pub(super) enum BackpressureReason {
    /// The flusher waits for disk space.
    Flush = 1,
    /// The writer waits for disk space, because a file of the log has to grow.
    Log = 2,
    /// Batches have waited long for a flush, although the disk has space.
    SlowFlush = 4,
}

#[derive(Debug, Default)]
struct Stats {
    partitions: BTreeMap<Partition, (PartitionStats, RunningClock)>,
    totals: StoreStats,
}

impl std::fmt::Debug for ReplicaShared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared").field("engine", &self.engine).finish_non_exhaustive()
    }
}

impl ReplicatedStore {
    /// Opens or creates the store in a data directory that this process has locked. `store` is the id in the
    /// directory's identity file.
    ///
    /// `durability` in the options does not apply: every batch that the protocol needs durable is synced. If the engine
    /// becomes unusable (a failed fsync, damage), the process exits with [`FATAL_EXIT_CODE`].
    ///
    /// # Errors
    /// The database or its write-ahead log is damaged, belongs to another store or version, or cannot be opened, or
    /// the database holds data of derived ownership. The message names the file. [`ReplicaStore::recover`] reports
    /// damage of a single partition.
    pub fn open(dir: &Path, store: StoreId, options: KvOptions) -> Result<Self, OpenError> {
        Self::open_with(dir, store, options, Arc::new(|_| std::process::exit(FATAL_EXIT_CODE)))
    }

    /// Like [`Self::open`], but calls `on_fatal` instead of exiting. The store refuses batches after that call.
    pub fn open_with(
        dir: &Path,
        store: StoreId,
        options: KvOptions,
        on_fatal: FatalHook,
    ) -> Result<Self, OpenError> {
        let disk = Arc::new(Disk::new(dir, options.free_bytes_min, options.ballast_bytes, on_fatal));
        let (engine, totals) =
            Engine::open(dir, store, options.cache_bytes, Arc::clone(&disk), DatabaseOwnership::Claimed)?;
        engine.check_ownership()?;
        let corrupt_error = |why: String| OpenError::Corrupt { path: dir.join(DATABASE_FILE), why };
        let next_id = AtomicU64::new(totals.next_id);
        let committed = catch_engine_panic(|| engine.read(read_committed));
        let (committed, log) = match committed.map_err(|panicked| corrupt_error(panicked.to_string()))? {
            Ok(mut committed) => {
                let wal = open_and_replay(dir, store, &engine, &disk, &mut committed, &next_id)?;
                (committed, Ok(wal))
            }
            // [`ReplicaStore::recover`] names the damaged partition and the remedy.
            Err(EngineError::Failed(why)) => (CommittedStates::default(), Err(StoreError::Corrupt(why))),
            Err(error) => return Err(corrupt_error(format!("{error:?}"))),
        };
        let stale = engine.read_at_start(read_stale)?;
        let metrics = ReplicaMetrics::new().map_err(|error| corrupt_error(error.to_string()))?;
        let (writer_commands, writer_queue) = mpsc::channel();
        let (flusher_commands, flusher_queue) = mpsc::channel();
        let shared = Arc::new(ReplicaShared {
            engine: Arc::new(engine),
            disk,
            metrics,
            memtable: Memtable::new(&committed.states),
            writer_commands,
            flusher_commands,
            queued: AtomicUsize::new(0),
            next_id,
            has_disk_space: AtomicBool::new(true),
            free_bytes: AtomicU64::new(0),
            unflushed_bytes: AtomicU64::new(0),
            backpressure: AtomicU8::new(0),
            is_closing: AtomicBool::new(false),
            is_compacting: AtomicBool::new(false),
            large_reads: Arc::default(),
            damaged: Arc::default(),
            exports: Arc::default(),
            stats: Mutex::default(),
            options,
        });
        shared.publish_all(&committed);
        shared.check_disk();
        // Starts the garbage collection of what an earlier process left behind.
        shared.wake();
        let flusher = Flusher::new(Arc::clone(&shared), flusher_queue, stale);
        let writer = Self::start(&shared, flusher, writer_queue, committed, log)
            .map_err(|source| OpenError::Io { path: dir.to_owned(), source })?;
        Ok(Self { shared, writer: Mutex::new(Some(writer)) })
    }

    /// Starts the threads. If `log` is an error, because partitions are damaged, the store refuses every batch.
    fn start(
        shared: &Arc<ReplicaShared>,
        flusher: Flusher,
        queue: Receiver<ReplicaWriterCommand>,
        committed: CommittedStates,
        log: Result<Wal, StoreError>,
    ) -> std::io::Result<JoinHandle<()>> {
        let thread = |name: &str| std::thread::Builder::new().name(name.to_owned());
        let flusher = thread("kv-flusher").spawn(move || flusher.run_guarded())?;
        match log {
            Ok(wal) => {
                let writer = ReplicaWriter::new(Arc::clone(shared), queue, committed, wal, flusher);
                thread("kv-writer").spawn(move || writer.run_guarded())
            }
            Err(why) => {
                let shared = Arc::clone(shared);
                thread("kv-writer").spawn(move || refuse_all(&shared, &queue, &why, flusher))
            }
        }
    }

    /// The space for further values, in bytes, as of at most a few seconds ago.
    #[must_use]
    pub fn spare_bytes(&self) -> u64 {
        self.disk_space().spare_bytes
    }

    /// The space on the disk and in the database file.
    #[must_use]
    pub fn disk_space(&self) -> DiskSpace {
        self.shared.disk.space()
    }

    /// Gives the database's free space back to the file system. Reads and writes wait meanwhile, and running copies and dumps
    /// fail. A crash or a full disk during the compaction loses nothing.
    ///
    /// *Cost*: reads all data several times, and rewrites it up to twice.
    ///
    /// # Errors
    /// The store is closed or damaged, or the disk is full beyond the ballast.
    pub async fn compact(&self) -> Result<Compacted, StoreError> {
        match self.shared.flush().await {
            // The compaction may make the space that the flush waits for.
            Ok(()) | Err(StoreError::DiskFull) => {}
            Err(error) => return Err(error),
        }
        let (done, response) = oneshot::channel();
        self.shared.send_to_flusher(FlusherCommand::Compact { done });
        response.await.unwrap_or(Err(StoreError::Closed))
    }

    /// Starts a dump of this running store as it is now, in the format of [`KvStore::dump`](crate::KvStore::dump).
    ///
    /// # Errors
    /// The store is closed or failed, or the disk is full beyond the ballast. A dump is a snapshot of the database, so
    /// the memtable has to be flushed first.
    pub async fn dump_live(&self) -> Result<LiveDump, StoreError> {
        self.shared.flush().await?;
        LiveDump::start(Arc::clone(&self.shared.engine), LiveCursor::Store(DumpCursor::default())).await
    }

    /// Starts a dump of a node, or of some partitions for a backup.
    ///
    /// # Errors
    /// Like [`Self::dump_live`].
    pub async fn dump_scope(&self, scope: DumpScope) -> Result<LiveDump, StoreError> {
        let cursor = match scope {
            DumpScope::Node(node) => LiveCursor::Store(DumpCursor::of_node(node)),
            DumpScope::Backup(partitions) => {
                LiveCursor::Backup(BackupCursor::new(partitions, Some(Arc::clone(&self.shared.damaged))))
            }
        };
        self.shared.flush().await?;
        LiveDump::start(Arc::clone(&self.shared.engine), cursor).await
    }

    /// Writes all queued batches and closes the engine. Returns when both are done.
    pub async fn close(&self) {
        let Some(writer) = self.stop() else { return };
        // The writer thread has already reported its own panic.
        drop(tokio::task::spawn_blocking(move || writer.join()).await);
    }

    fn stop(&self) -> Option<JoinHandle<()>> {
        self.shared.send_to_writer(ReplicaWriterCommand::Stop);
        self.writer.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Looks up the value of `key`. The content is returned if it fits one chunk. It is read from the engine only if
    /// `with_content` is set.
    async fn look_up(
        &self,
        partition: Partition,
        key: &[u8],
        with_content: bool,
    ) -> Result<Option<FoundValue>, StoreError> {
        if self.shared.is_closing() {
            return Err(StoreError::Closed);
        }
        loop {
            let generation = match self.shared.memtable.read().find(partition, key) {
                MemtableLookup::Hit(None) => return Ok(None),
                MemtableLookup::Hit(Some(value)) => {
                    let content = (value.content.len() <= CHUNK_BYTES).then(|| value.content.clone());
                    return Ok(Some((value.meta(), content)));
                }
                MemtableLookup::Miss(generation) => generation,
            };
            let found = self.read_row(generation.head_key(key), with_content).await;
            // During the read, a copy may have replaced the partition's data, and garbage collection may have removed
            // the old rows.
            if self.shared.memtable.read().current_generations.get(&partition) == Some(&generation.number) {
                return found;
            }
        }
    }

    /// Reads a value from the engine, with its content if that fits one chunk and `with_content` is set.
    async fn read_row(
        &self,
        head_key: Vec<u8>,
        with_content: bool,
    ) -> Result<Option<FoundValue>, StoreError> {
        let look_up = |txn: &ReadTransaction| read_head(txn, &head_key, with_content);
        if let Some(Ok(found)) = self.shared.engine.read_without_wait(look_up) {
            return Ok(found);
        }
        self.shared.read(move |txn| read_head(txn, &head_key, with_content)).await
    }

    /// Copies a value of several chunks out of the memtable or the engine.
    async fn copy_large(&self, partition: Partition, key: &[u8], etag: Etag) -> Result<ValueCopy, NoCopy> {
        let (reads, disk) = (Arc::clone(&self.shared.large_reads), Arc::clone(&self.shared.disk));
        let found = self.shared.memtable.read().find(partition, key);
        let generation = match found {
            MemtableLookup::Hit(value) => {
                let value = value.filter(|value| value.etag == etag).ok_or(NoCopy::Replaced)?;
                if let Some(_permit) = reads.reserve(value.content.len() as u64) {
                    return Ok(ValueCopy::Memory { content: value.content.clone(), _permit });
                }
                let copied = tokio::task::spawn_blocking(move || copy_to_file(&disk, &value.content)).await;
                let copied = copied.map_err(|error| NoCopy::Failed(StoreError::Failed(error.to_string())))?;
                return copied.map_err(|error| NoCopy::Failed(copy_error(&error)));
            }
            MemtableLookup::Miss(generation) => generation,
        };
        let head_key = generation.head_key(key);
        let copied = self.shared.read(move |txn| {
            let Some(heads) = open_if_exists(txn, REPLICA_HEADS)? else { return Ok(Ok(None)) };
            let Some(record) = heads.get(head_key.as_slice())? else { return Ok(Ok(None)) };
            let head = ValueHead::decode(&head_key, record.value()).ok().filter(|head| head.etag == etag);
            let Some((id, bytes)) = head.and_then(|head| Some((head.chunks_id()?, head.bytes))) else {
                return Ok(Ok(None));
            };
            let (mut copy, mut written) = (CopyWriter::new(&reads, &disk, bytes), Ok(()));
            let read = read_chunks(txn, id, bytes, |chunk| {
                if written.is_ok() {
                    written = copy.add(chunk);
                }
            })?;
            Ok(match (read, written) {
                (Err(why), _) => Err(StoreError::Corrupt(why)),
                (Ok(()), Err(error)) => Err(copy_error(&error)),
                (Ok(()), Ok(())) => Ok(Some(copy.finish())),
            })
        });
        copied.await.map_err(NoCopy::Failed)?.ok_or(NoCopy::Replaced)
    }
}

/// A value's metadata, and its content if that was asked for and fits one chunk.
type FoundValue = (ValueMeta, Option<Bytes>);

fn read_head(
    txn: &ReadTransaction,
    head_key: &[u8],
    with_content: bool,
) -> Result<Result<Option<FoundValue>, StoreError>, EngineError> {
    let Some(heads) = open_if_exists(txn, REPLICA_HEADS)? else { return Ok(Ok(None)) };
    let Some(record) = heads.get(head_key)? else { return Ok(Ok(None)) };
    let head = match ValueHead::decode(head_key, record.value()) {
        Ok(head) => head,
        Err(why) => return Ok(Err(StoreError::Corrupt(why.to_owned()))),
    };
    let content = match head.content {
        ValueContent::Inline(content) if with_content => Some(Bytes::copy_from_slice(content)),
        ValueContent::Inline(_) | ValueContent::Chunks(_) => None,
    };
    Ok(Ok(Some((head.meta(), content))))
}

impl Drop for ReplicatedStore {
    fn drop(&mut self) {
        if let Some(writer) = self.stop() {
            drop(writer.join());
        }
    }
}

impl ReplicaStore for ReplicatedStore {
    type Value = KvValue;
    type Export = KvExport;
    type Import = KvImport;

    fn recover(&self) -> Result<Recovered, StoreError> {
        let recovered = catch_engine_panic(|| self.shared.engine.read(recover));
        match recovered {
            Ok(Ok(recovered)) => recovered,
            Ok(Err(EngineError::Closed)) => Err(StoreError::Closed),
            Ok(Err(error)) => Err(StoreError::Failed(format!("{error:?}"))),
            Err(panicked) => Err(StoreError::Corrupt(panicked.to_string())),
        }
    }

    fn write(&self, batch: DiskBatch, done: WriteCallback) {
        self.shared.submit(batch, BatchReply::new(done));
    }

    fn value_bytes_max(&self) -> u64 {
        self.shared.options.value_bytes_max.min(REPLICATED_VALUE_BYTES_MAX)
    }

    async fn head(&self, partition: Partition, key: &[u8]) -> Result<Option<ValueMeta>, StoreError> {
        Ok(self.look_up(partition, key, false).await?.map(|(meta, _)| meta))
    }

    async fn get(
        &self,
        partition: Partition,
        key: &[u8],
    ) -> Result<Option<(ValueMeta, KvValue)>, StoreError> {
        for _ in 0..READ_ATTEMPTS_MAX {
            let meta = match self.look_up(partition, key, true).await? {
                None => return Ok(None),
                Some((meta, Some(content))) => return Ok(Some((meta, KvValue::inline(content)))),
                Some((meta, None)) => meta,
            };
            let copy = self.copy_large(partition, key, meta.etag);
            match self.shared.large_reads.share(partition, meta.etag, copy).await {
                Ok(copy) => {
                    let value = KvValue::copied(copy, meta.bytes);
                    return Ok(Some((meta, value)));
                }
                Err(NoCopy::Replaced) => {}
                Err(NoCopy::Failed(error)) => return Err(error),
            }
        }
        Err(StoreError::Busy)
    }

    fn take_damaged(&self) -> Vec<(Partition, Bytes)> {
        self.shared.damaged.take()
    }

    async fn mend(&self, partition: Partition, value: ExportedValue) -> Result<(), StoreError> {
        if value.etag.checksum != content_checksum(&value.value) {
            return Err(StoreError::Corrupt("the copy of another owner does not match its tag".to_owned()));
        }
        let (done, response) = oneshot::channel();
        self.shared.send_to_flusher(FlusherCommand::Mend { partition, value, done });
        response.await.unwrap_or(Err(StoreError::Closed))
    }

    fn has_room(&self) -> bool {
        self.shared.has_disk_space() && self.shared.backpressure.load(Ordering::Acquire) == 0
    }

    /// An entry may become two rows: one in the log, and the value. A row can take twice its size in the engine's pages.
    fn has_room_after(&self, unwritten_bytes: u64) -> bool {
        let shared = &*self.shared;
        let needed = 2 * (shared.unflushed_bytes.load(Ordering::Acquire) + 2 * unwritten_bytes);
        self.has_room() && needed <= shared.room_bytes()
    }

    async fn export(&self, partition: Partition) -> Result<KvExport, StoreError> {
        // An export reads only from the engine. Most partitions are completely in the engine, and need no flush.
        if self.shared.memtable.read().has_changes_of(partition) {
            self.shared.flush().await?;
        }
        let guard = Arc::clone(&self.shared.exports);
        let damaged = Arc::clone(&self.shared.damaged);
        KvExport::start(Arc::clone(&self.shared.engine), partition, damaged, guard).await
    }

    fn import(&self, partition: Partition, tag: CopyTag) -> KvImport {
        KvImport::new(Arc::clone(&self.shared), partition, tag)
    }

    fn discard(&self, partition: Partition, tag: CopyTag) {
        let next_generation = self.shared.next_id.peek_next();
        self.shared
            .send_to_writer(ReplicaWriterCommand::Discard { copy_id: (partition, tag), next_generation });
    }

    fn partition_stats(&self, partition: Partition) -> PartitionStats {
        self.shared.stats().partitions.get(&partition).map(|(stats, _)| *stats).unwrap_or_default()
    }

    fn partition_time(&self, partition: Partition) -> Option<u64> {
        let clock = self.shared.stats().partitions.get(&partition)?.1;
        (!clock.is_unset()).then(|| clock.time(now()))
    }

    fn stats(&self) -> StoreStats {
        self.shared.stats().totals
    }

    fn collectors(&self) -> Vec<Box<dyn prometheus::core::Collector>> {
        self.shared.metrics.collectors()
    }
}

impl ReplicaShared {
    /// Queues a batch. If the writer has ended, dropping the reply reports the batch as refused.
    fn submit(&self, batch: DiskBatch, done: BatchReply) {
        self.queued.fetch_add(1, Ordering::AcqRel);
        self.update_queue_metric();
        let next_generation = self.next_id.peek_next();
        if self.writer_commands.send(ReplicaWriterCommand::Batch { batch, next_generation, done }).is_err() {
            self.finish_queued(1);
        }
    }

    /// Queues a step of a copy. The flusher calls [`Self::finish_queued`] for it.
    pub(super) fn submit_copy(&self, step: CopyStep) {
        self.queued.fetch_add(1, Ordering::AcqRel);
        self.update_queue_metric();
        if self.flusher_commands.send(FlusherCommand::Copy(step)).is_err() {
            self.finish_queued(1);
        }
    }

    /// Sends a command to the writer. Nothing happens if the writer has ended.
    pub(super) fn send_to_writer(&self, command: ReplicaWriterCommand) {
        drop(self.writer_commands.send(command));
    }

    /// Sends a command to the flusher. Nothing happens if the flusher has ended.
    pub(super) fn send_to_flusher(&self, command: FlusherCommand) {
        drop(self.flusher_commands.send(command));
    }

    /// Writes everything written so far to the engine, durably.
    ///
    /// # Errors
    /// The store is closed or failed, or the flush waits for space on a full disk.
    async fn flush(&self) -> Result<(), StoreError> {
        let (done, response) = oneshot::channel();
        self.send_to_writer(ReplicaWriterCommand::Flush {
            done: Box::new(move |outcome| drop(done.send(outcome))) as FlushCallback,
        });
        response.await.unwrap_or(Err(StoreError::Closed))
    }

    /// Begins to close the store: no thread waits for disk space after this call.
    pub(super) fn begin_close(&self) {
        self.is_closing.store(true, Ordering::Release);
        self.wake();
    }

    pub(super) fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Acquire)
    }

    /// Subtracts finished batches and steps of copies from the queue length.
    pub(super) fn finish_queued(&self, count: usize) {
        self.queued.fetch_sub(count, Ordering::AcqRel);
        self.update_queue_metric();
    }

    fn update_queue_metric(&self) {
        self.metrics.store.queue.set(self.queued.load(Ordering::Acquire) as i64);
    }

    pub(super) fn is_exporting(&self) -> bool {
        Arc::strong_count(&self.exports) > 1
    }

    pub(super) fn wake(&self) {
        self.send_to_flusher(FlusherCommand::Wake);
    }

    pub(super) fn next_id(&self) -> u64 {
        self.next_id.next()
    }

    /// Measures the free disk space and returns which writes the disk can take.
    pub(super) fn check_disk(&self) -> DiskCapacity {
        let capacity = self.disk.check_capacity();
        let space = self.disk.space();
        self.metrics.store.set_disk_capacity(capacity, space);
        self.free_bytes.store(space.free_bytes, Ordering::Release);
        self.has_disk_space.store(capacity == DiskCapacity::AllWrites, Ordering::Release);
        capacity
    }

    /// Whether the last check of the disk found space for values.
    pub(super) fn has_disk_space(&self) -> bool {
        self.has_disk_space.load(Ordering::Acquire)
    }

    /// The disk space for rows that the engine does not hold yet. Half of `free_bytes_min` stays for deletes.
    pub(super) fn room_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Acquire).saturating_sub(self.options.free_bytes_min / 2)
    }

    /// Sets or clears a reason to refuse new writes.
    pub(super) fn set_backpressure(&self, reason: BackpressureReason, is_active: bool) {
        let bit = reason as u8;
        match is_active {
            true => self.backpressure.fetch_or(bit, Ordering::AcqRel),
            false => self.backpressure.fetch_and(!bit, Ordering::AcqRel),
        };
    }

    /// Whether the writer or the flusher waits for disk space.
    pub(super) fn is_waiting_for_space(&self) -> bool {
        self.backpressure.load(Ordering::Acquire)
            & (BackpressureReason::Flush as u8 | BackpressureReason::Log as u8)
            != 0
    }

    fn stats(&self) -> std::sync::MutexGuard<'_, Stats> {
        self.stats.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Updates statistics and metrics after a group.
    pub(super) fn publish(&self, changes: &GroupChanges) {
        let (mut stats, now) = (self.stats(), now());
        for (partition, state) in &changes.rows.states {
            match state {
                Some(state) => {
                    let new = || (state.stats, RunningClock::new(state.clock, now));
                    let (stats, clock) = stats.partitions.entry(*partition).or_insert_with(new);
                    *stats = state.stats;
                    clock.advance(state.clock, now);
                }
                None => drop(stats.partitions.remove(partition)),
            }
        }
        stats.totals = StoreStats { keys: changes.totals.keys, value_bytes: changes.totals.value_bytes };
        self.update_totals_metrics(stats.totals);
        drop(stats);
        self.disk.set_totals(&changes.totals);
        self.metrics.count(changes.counts);
    }

    /// Sets the statistics from all committed partitions, at a start.
    pub(super) fn publish_all(&self, committed: &CommittedStates) {
        let (mut stats, now) = (self.stats(), now());
        let totals = committed.totals;
        let published = |state: &PartitionState| (state.stats, RunningClock::new(state.clock, now));
        stats.partitions = committed.states.iter().map(|(of, state)| (*of, published(state))).collect();
        stats.totals = StoreStats { keys: totals.keys, value_bytes: totals.value_bytes };
        self.update_totals_metrics(stats.totals);
        self.disk.set_totals(&totals);
    }

    fn update_totals_metrics(&self, totals: StoreStats) {
        let gauge = |number| i64::try_from(number).unwrap_or(i64::MAX);
        self.metrics.store.keys.set(gauge(totals.keys));
        self.metrics.store.value_bytes.set(gauge(totals.value_bytes));
    }

    /// Runs `read` on a blocking thread, and again after the engine had to be reopened.
    async fn read<T: Send + 'static>(
        &self,
        read: impl Fn(&ReadTransaction) -> Result<Result<T, StoreError>, EngineError> + Send + Sync + 'static,
    ) -> Result<T, StoreError> {
        read_latest(&self.engine, &self.metrics.store, read, |life| self.request_reopen(life)).await
    }

    async fn request_reopen(&self, reopen_count: u64) -> Result<(), StoreError> {
        let (done, response) = oneshot::channel();
        self.send_to_flusher(FlusherCommand::Reopen { reopen_count, done });
        response.await.map_err(|_| StoreError::Closed)
    }
}

impl Ids for ReplicaShared {
    fn next(&self) -> u64 {
        self.next_id.next()
    }

    fn peek_next(&self) -> u64 {
        self.next_id.peek_next()
    }
}

/// Runs instead of the writer if partitions are damaged: refuses every batch.
fn refuse_all(
    shared: &ReplicaShared,
    queue: &Receiver<ReplicaWriterCommand>,
    why: &StoreError,
    flusher: JoinHandle<()>,
) {
    for command in queue {
        match command {
            ReplicaWriterCommand::Batch { done, .. } => {
                shared.finish_queued(1);
                done.send(Err(why.clone()));
            }
            ReplicaWriterCommand::Flush { done } => done(Err(why.clone())),
            ReplicaWriterCommand::FlushFinished(_) | ReplicaWriterCommand::Discard { .. } => {}
            ReplicaWriterCommand::Stop => break,
        }
    }
    shared.begin_close();
    shared.send_to_flusher(FlusherCommand::Stop);
    // The flusher has already reported its own panic.
    drop(flusher.join());
}

#[cfg(test)]
#[path = "tests/mod.rs"]
mod tests;
