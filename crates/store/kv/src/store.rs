//! The store for derived ownership as the node uses it: looks values up, cuts uploads into chunks, queues writes.

use std::io::Write;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;

use bytes::{Bytes, BytesMut};
use redb::{ReadTransaction, ReadableTable};
use ringway_node::{
    ContentType, DeleteOutcome, PartitionStore, Precondition, PutOutcome, StoreError, StoreStats, Upload,
    ValueMeta,
};
use ringway_topology::{Partition, StoreId};
use tokio::sync::{Semaphore, TryAcquireError, oneshot};
use xxhash_rust::xxh3::Xxh3;

use crate::compaction::Compacted;
use crate::disk::{Disk, DiskCapacity, FatalHook};
use crate::dump::{self, BackupCursor, DumpCounts, DumpCursor, DumpError, DumpScope, LiveCursor, LiveDump};
use crate::engine::{DATABASE_FILE, DatabaseOwnership, Engine, EngineError, HEADS, OpenError};
use crate::metrics::StoreMetrics;
use crate::options::{CHUNK_BYTES, KvOptions};
use crate::pins::{ChunkPin, ChunkPins};
use crate::record::{Totals, ValueContent, ValueHead, head_key};
use crate::snapshot::{READ_ATTEMPTS_MAX, read_latest};
use crate::space::DiskSpace;
use crate::value::KvValue;
use crate::writer::{KvWriter, KvWriterCommand, ReplySender, StagedMeta, read_doomed};

/// Exit code when the engine cannot continue: `EX_IOERR` of sysexits.h.
pub const FATAL_EXIT_CODE: i32 = 74;

/// The reference store for derived ownership. See docs/internals/storage.md.
///
/// Dropping the store commits all queued writes and closes the engine. [`KvStore::close`] does the same and can be
/// awaited.
#[derive(Debug)]
pub struct KvStore {
    pub(crate) shared: Arc<KvShared>,
    writer: Mutex<Option<JoinHandle<()>>>,
}

/// State shared by the writer thread, uploads and readers.
#[derive(Debug)]
pub(crate) struct KvShared {
    pub(crate) options: KvOptions,
    pub(crate) engine: Arc<Engine>,
    pub(crate) disk: Arc<Disk>,
    pub(crate) metrics: StoreMetrics,
    pub(crate) pins: Arc<ChunkPins>,
    writer_commands: Sender<KvWriterCommand>,
    /// Free slots in the writer's queue.
    queue_slots: Arc<Semaphore>,
    next_id: AtomicU64,
    loss_count: AtomicU64,
    keys: AtomicU64,
    value_bytes: AtomicU64,
}

impl KvStore {
    /// Opens or creates the store in a data directory that this process has locked. `store` is the id in the
    /// directory's identity file.
    ///
    /// If the engine becomes unusable (a failed fsync, damage), the process exits with [`FATAL_EXIT_CODE`]: the state
    /// of the disk is unknown until the next start.
    ///
    /// # Errors
    /// The database is damaged, belongs to another store or version, holds data of claimed ownership, or cannot be
    /// opened. The message names the file. Nothing was overwritten.
    pub fn open(dir: &Path, store: StoreId, options: KvOptions) -> Result<Self, OpenError> {
        Self::open_with(dir, store, options, Arc::new(|_| std::process::exit(FATAL_EXIT_CODE)))
    }

    /// Like [`Self::open`], but calls `on_fatal` instead of exiting. The store must not be used after that call.
    pub fn open_with(
        dir: &Path,
        store: StoreId,
        options: KvOptions,
        on_fatal: FatalHook,
    ) -> Result<Self, OpenError> {
        let disk = Arc::new(Disk::new(dir, options.free_bytes_min, options.ballast_bytes, on_fatal));
        let (engine, totals) =
            Engine::open(dir, store, options.cache_bytes, Arc::clone(&disk), DatabaseOwnership::Derived)?;
        engine.check_ownership()?;
        let doomed = engine.read_at_start(read_doomed)?;
        let metrics = StoreMetrics::new()
            .map_err(|error| OpenError::Corrupt { path: dir.join(DATABASE_FILE), why: error.to_string() })?;
        let (writer_commands, queue) = mpsc::channel();
        let shared = Arc::new(KvShared {
            engine: Arc::new(engine),
            disk,
            metrics,
            pins: Arc::new(ChunkPins::new(writer_commands.clone())),
            writer_commands,
            queue_slots: Arc::new(Semaphore::new(options.queue_max)),
            next_id: AtomicU64::new(totals.next_id),
            loss_count: AtomicU64::new(0),
            keys: AtomicU64::new(0),
            value_bytes: AtomicU64::new(0),
            options,
        });
        shared.publish(&totals);
        shared.check_disk();
        // Starts the garbage collection of what an earlier process left behind.
        shared.wake();
        let writer = KvWriter::new(Arc::clone(&shared), queue, totals, doomed);
        let spawned =
            std::thread::Builder::new().name("kv-writer".to_owned()).spawn(move || writer.run_guarded());
        let writer = spawned.map_err(|source| OpenError::Io { path: dir.to_owned(), source })?;
        Ok(Self { shared, writer: Mutex::new(Some(writer)) })
    }

    /// Writes every value of a stopped node as JSON lines, in the order of partition and key.
    ///
    /// # Errors
    /// The directory is in use by a running node, or is damaged, or `out` fails.
    pub fn dump(dir: &Path, out: &mut impl Write) -> Result<DumpCounts, DumpError> {
        dump::dump(dir, out)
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

    /// Gives the database's free space back to the file system. Reads and writes wait meanwhile, and running uploads and dumps
    /// fail. A crash or a full disk during the compaction loses nothing.
    ///
    /// *Cost*: reads all data several times, and rewrites it up to twice.
    ///
    /// # Errors
    /// The store is closed or damaged, or the disk is full beyond the ballast.
    pub async fn compact(&self) -> Result<Compacted, StoreError> {
        let (done, response) = oneshot::channel();
        drop(self.shared.writer_commands.send(KvWriterCommand::Compact { done }));
        response.await.unwrap_or(Err(StoreError::Closed))
    }

    /// Whether values are refused for lack of space, as of at most a few seconds ago.
    #[must_use]
    pub fn check_full(&self) -> bool {
        self.shared.metrics.full.get() != 0
    }

    /// Starts a dump of this running store as it is now, in the format of [`Self::dump`].
    ///
    /// # Errors
    /// The store is closed or failed.
    pub async fn dump_live(&self) -> Result<LiveDump, StoreError> {
        self.dump_live_without(&[]).await
    }

    /// Like [`Self::dump_live`], without the values of some partitions.
    ///
    /// # Errors
    /// The store is closed or failed.
    pub async fn dump_live_without(&self, partitions: &[Partition]) -> Result<LiveDump, StoreError> {
        let cursor = DumpCursor::without(partitions.iter().copied().collect());
        LiveDump::start(Arc::clone(&self.shared.engine), LiveCursor::Store(cursor)).await
    }

    /// Starts a dump of a node, or of some partitions for a backup.
    ///
    /// # Errors
    /// The store is closed or failed.
    pub async fn dump_scope(&self, scope: DumpScope) -> Result<LiveDump, StoreError> {
        let cursor = match scope {
            DumpScope::Node(node) => LiveCursor::Store(DumpCursor::of_node(node)),
            DumpScope::Backup(partitions) => LiveCursor::Backup(BackupCursor::new(partitions, None)),
        };
        LiveDump::start(Arc::clone(&self.shared.engine), cursor).await
    }

    /// Commits all queued writes and closes the engine. Returns when both are done.
    pub async fn close(&self) {
        let Some(writer) = self.stop() else { return };
        // The writer thread has already reported its own panic.
        drop(tokio::task::spawn_blocking(move || writer.join()).await);
    }

    fn stop(&self) -> Option<JoinHandle<()>> {
        self.shared.queue_slots.close();
        drop(self.shared.writer_commands.send(KvWriterCommand::Stop));
        self.writer.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Looks up the head of `key` on a blocking thread, and returns the result of `map_head` for it.
    async fn look_up<T: Send + 'static>(
        &self,
        key: Vec<u8>,
        map_head: impl Fn(&KvShared, ValueHead<'_>) -> T + Send + Sync + 'static,
    ) -> Result<Option<T>, StoreError> {
        let shared = Arc::clone(&self.shared);
        self.shared
            .read(move |txn| {
                let heads = txn.open_table(HEADS)?;
                let Some(record) = heads.get(key.as_slice())? else { return Ok(Ok(None)) };
                Ok(match ValueHead::decode(&key, record.value()) {
                    Ok(head) => Ok(Some(map_head(&shared, head))),
                    Err(why) => Err(StoreError::Corrupt(why.to_owned())),
                })
            })
            .await
    }
}

impl Drop for KvStore {
    fn drop(&mut self) {
        if let Some(writer) = self.stop() {
            drop(writer.join());
        }
    }
}

/// The result of a lookup. The pin keeps the chunks after the read transaction has ended.
enum PinnedValue {
    Inline(ValueMeta, Bytes),
    Chunks(ValueMeta, ChunkPin),
}

impl PartitionStore for KvStore {
    type Upload = KvUpload;
    type Value = KvValue;

    fn value_bytes_max(&self) -> u64 {
        self.shared.options.value_bytes_max
    }

    async fn head(&self, partition: Partition, key: &[u8]) -> Result<Option<ValueMeta>, StoreError> {
        self.look_up(head_key(partition, key), |_, head| head.meta()).await
    }

    async fn get(
        &self,
        partition: Partition,
        key: &[u8],
    ) -> Result<Option<(ValueMeta, KvValue)>, StoreError> {
        let key = head_key(partition, key);
        for _ in 0..READ_ATTEMPTS_MAX {
            let found = self.look_up(key.clone(), |shared, head| match head.content {
                ValueContent::Inline(bytes) => {
                    PinnedValue::Inline(head.meta(), Bytes::copy_from_slice(bytes))
                }
                ValueContent::Chunks(id) => PinnedValue::Chunks(head.meta(), shared.pins.pin(id)),
            });
            let (meta, pin) = match found.await? {
                None => return Ok(None),
                Some(PinnedValue::Inline(meta, bytes)) => return Ok(Some((meta, KvValue::inline(bytes)))),
                Some(PinnedValue::Chunks(meta, pin)) => (meta, pin),
            };
            // Between the lookup and the pin, a write may have replaced the value and garbage collection may have
            // removed its chunks. If the head is unchanged, the pin is early enough to protect the chunks.
            let etag = meta.etag;
            if self.look_up(key.clone(), move |_, head| head.etag == etag).await? == Some(true) {
                let value = KvValue::open(Arc::clone(&self.shared), pin, meta.bytes).await?;
                return Ok(Some((meta, value)));
            }
        }
        Err(StoreError::Busy)
    }

    fn put(&self, partition: Partition, key: &[u8], content_type: ContentType) -> KvUpload {
        KvUpload {
            shared: Arc::clone(&self.shared),
            key: head_key(partition, key),
            content_type,
            buffer: BytesMut::new(),
            bytes: 0,
            hash: Xxh3::with_seed(0),
            staged: None,
        }
    }

    async fn delete(
        &self,
        partition: Partition,
        key: &[u8],
        condition: Precondition,
    ) -> Result<DeleteOutcome, StoreError> {
        let slot = self.shared.try_reserve_slot()?;
        let (done, response) = ReplySender::new(slot);
        self.shared
            .submit(KvWriterCommand::Delete { key: head_key(partition, key), condition, done }, response)
            .await
    }

    fn stats(&self) -> StoreStats {
        StoreStats {
            keys: self.shared.keys.load(Ordering::Relaxed),
            value_bytes: self.shared.value_bytes.load(Ordering::Relaxed),
        }
    }

    fn collectors(&self) -> Vec<Box<dyn prometheus::core::Collector>> {
        self.shared.metrics.collectors()
    }
}

/// An upload in progress. It buffers at most one chunk, and stages a longer value in the database chunk by chunk.
pub struct KvUpload {
    shared: Arc<KvShared>,
    key: Vec<u8>,
    content_type: ContentType,
    buffer: BytesMut,
    bytes: u64,
    hash: Xxh3,
    staged: Option<StagedChunks>,
}

#[derive(Debug)]
struct StagedChunks {
    chunks: Arc<ChunkPin>,
    /// [`KvShared::loss_count`] when the first chunk was staged.
    loss_count: u64,
    next_chunk: u32,
}

impl std::fmt::Debug for KvUpload {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KvUpload")
            .field("bytes", &self.bytes)
            .field("staged", &self.staged)
            .finish_non_exhaustive()
    }
}

impl Upload for KvUpload {
    async fn write(&mut self, mut bytes: Bytes) -> Result<(), StoreError> {
        self.bytes = self.bytes.saturating_add(bytes.len() as u64);
        let bytes_max = self.shared.options.value_bytes_max;
        if self.bytes > bytes_max {
            let error = StoreError::TooLarge { bytes_max };
            self.shared.metrics.reject(&error);
            return Err(error);
        }
        while !bytes.is_empty() {
            if self.buffer.len() == CHUNK_BYTES {
                self.stage().await?;
            }
            let space_left = CHUNK_BYTES - self.buffer.len();
            self.buffer.extend_from_slice(&bytes.split_to(space_left.min(bytes.len())));
        }
        Ok(())
    }

    async fn commit(mut self, condition: Precondition) -> Result<PutOutcome, StoreError> {
        let Some(staged) = &self.staged else {
            let slot = self.shared.try_reserve_slot()?;
            let (done, response) = ReplySender::new(slot);
            let value = self.buffer.split().freeze();
            let content_type = self.content_type;
            let command = KvWriterCommand::Put { key: self.key, value, content_type, condition, done };
            return self.shared.submit(command, response).await;
        };
        let chunks = Arc::clone(&staged.chunks);
        let loss_count = staged.loss_count;
        if !self.buffer.is_empty() {
            self.stage().await?;
        }
        let meta =
            StagedMeta { checksum: self.hash.digest(), bytes: self.bytes, content_type: self.content_type };
        // An upload that has staged chunks waits for a slot. Refusing it here would waste the whole transfer.
        let slot = self.shared.reserve_slot().await?;
        let (done, response) = ReplySender::new(slot);
        self.shared
            .submit(
                KvWriterCommand::PutStaged { key: self.key, chunks, loss_count, meta, condition, done },
                response,
            )
            .await
    }
}

impl KvUpload {
    /// Sends the buffered chunk to the writer and waits until it is applied.
    async fn stage(&mut self) -> Result<(), StoreError> {
        let bytes = self.buffer.split().freeze();
        self.hash.update(&bytes);
        let slot = match self.staged {
            None => self.shared.try_reserve_slot()?,
            Some(_) => self.shared.reserve_slot().await?,
        };
        let shared = &self.shared;
        let staged = self.staged.get_or_insert_with(|| StagedChunks {
            chunks: Arc::new(shared.pins.pin(shared.next_id())),
            loss_count: shared.loss_count(),
            next_chunk: 0,
        });
        let (done, response) = ReplySender::new(slot);
        let chunks = Arc::clone(&staged.chunks);
        let command = KvWriterCommand::StageChunk {
            chunks,
            loss_count: staged.loss_count,
            number: staged.next_chunk,
            bytes,
            done,
        };
        staged.next_chunk += 1;
        shared.submit(command, response).await
    }
}

impl KvShared {
    /// How often the engine may have lost the staged chunks of uploads, which are not synced.
    pub(crate) fn loss_count(&self) -> u64 {
        self.loss_count.load(Ordering::Acquire)
    }

    pub(crate) fn count_loss(&self) {
        self.loss_count.fetch_add(1, Ordering::AcqRel);
    }

    /// Reserves a slot in the writer's queue. Fails at once if the queue is full, which bounds the backlog.
    fn try_reserve_slot(&self) -> Result<tokio::sync::OwnedSemaphorePermit, StoreError> {
        let slot = Arc::clone(&self.queue_slots).try_acquire_owned().map_err(|error| match error {
            TryAcquireError::Closed => StoreError::Closed,
            TryAcquireError::NoPermits => StoreError::Busy,
        });
        slot.inspect_err(|error| self.metrics.reject(error))
    }

    /// Waits for a slot in the writer's queue.
    async fn reserve_slot(&self) -> Result<tokio::sync::OwnedSemaphorePermit, StoreError> {
        Arc::clone(&self.queue_slots).acquire_owned().await.map_err(|_| StoreError::Closed)
    }

    async fn submit<T>(
        &self,
        command: KvWriterCommand,
        response: oneshot::Receiver<Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        self.update_queue_metric();
        if self.writer_commands.send(command).is_err() {
            return Err(StoreError::Closed);
        }
        // If the writer ends without a reply, it is unknown whether the command was applied.
        response.await.unwrap_or_else(|_| Err(StoreError::Failed("the writer ended".to_owned())))
    }

    /// Runs `read` on a blocking thread, and again after the engine had to be reopened.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        read: impl Fn(&ReadTransaction) -> Result<Result<T, StoreError>, EngineError> + Send + Sync + 'static,
    ) -> Result<T, StoreError> {
        read_latest(&self.engine, &self.metrics, read, |life| self.request_reopen(life)).await
    }

    async fn request_reopen(&self, reopen_count: u64) -> Result<(), StoreError> {
        let (done, response) = oneshot::channel();
        if self.writer_commands.send(KvWriterCommand::Reopen { reopen_count, done }).is_err() {
            return Err(StoreError::Closed);
        }
        response.await.map_err(|_| StoreError::Closed)
    }

    /// Measures the free disk space and returns which writes the disk can take.
    pub(crate) fn check_disk(&self) -> DiskCapacity {
        let capacity = self.disk.check_capacity();
        self.metrics.set_disk_capacity(capacity, self.disk.space());
        capacity
    }

    /// Updates statistics and metrics after a commit.
    pub(crate) fn publish(&self, totals: &Totals) {
        self.disk.set_totals(totals);
        self.keys.store(totals.keys, Ordering::Relaxed);
        self.value_bytes.store(totals.value_bytes, Ordering::Relaxed);
        self.metrics.keys.set(i64::try_from(totals.keys).unwrap_or(i64::MAX));
        self.metrics.value_bytes.set(i64::try_from(totals.value_bytes).unwrap_or(i64::MAX));
        self.update_queue_metric();
    }

    fn update_queue_metric(&self) {
        self.metrics.queue.set(self.queued() as i64);
    }

    fn queued(&self) -> usize {
        self.options.queue_max.saturating_sub(self.queue_slots.available_permits())
    }

    pub(crate) fn queue_is_empty(&self) -> bool {
        self.queued() == 0
    }

    pub(crate) fn next_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Every id handed out so far is lower than this one.
    pub(crate) fn peek_next_id(&self) -> u64 {
        self.next_id.load(Ordering::Relaxed)
    }

    pub(crate) fn wake(&self) {
        drop(self.writer_commands.send(KvWriterCommand::Wake));
    }
}

#[cfg(test)]
mod tests;
