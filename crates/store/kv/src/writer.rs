//! The writer thread of derived ownership. It takes commands from a bounded queue, commits them in groups, and
//! replies to each after the commit of its group.
//!
//! Conditions are evaluated inside the transaction that writes, so no other write can come in between.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use redb::{ReadTransaction, ReadableTable, Table, WriteTransaction};
use ringway_node::{ContentType, DeleteOutcome, Etag, Precondition, PutOutcome, StoreError};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use crate::compaction::{Compacted, compact};
use crate::disk::DiskCapacity;
use crate::engine::{CHUNKS, DOOMED, EngineError, HEADS, META, META_TOTALS};
use crate::options::{CHUNK_BYTES, Durability};
use crate::pins::ChunkPin;
use crate::record::{Totals, ValueContent, ValueHead, content_checksum, encode_chunk};
use crate::space::ROW_BYTES;
use crate::store::KvShared;

/// A group is full when its values have this many bytes. This bounds what is written between two checks of the free
/// disk space, to far less than the default size of the ballast.
pub(crate) const GROUP_BYTES_MAX: usize = 4 << 20;
/// The maximum number of chunks removed by one run of the garbage collection, which bounds how long the next writes
/// wait. A group whose chunks are all full adds fewer chunks than this. So one run after each group can remove more
/// chunks than the group added.
const GC_CHUNKS_MAX: usize = 128;
const _: () = assert!(GC_CHUNKS_MAX > GROUP_BYTES_MAX.div_ceil(CHUNK_BYTES));
/// The maximum number of garbage values that wait until the writer is idle. When there are more, garbage is collected
/// after every group. Garbage that waits under load keeps its space in the file.
pub(crate) const GC_BACKLOG_MAX: usize = 64;
/// How often an idle writer checks the disk.
const CHECK_PERIOD: Duration = Duration::from_secs(1);

/// A command to the writer thread.
pub(crate) enum KvWriterCommand {
    /// Stores a value that fits one chunk.
    Put {
        key: Vec<u8>,
        value: Bytes,
        content_type: ContentType,
        condition: Precondition,
        done: ReplySender<PutOutcome>,
    },
    /// Stages one chunk of a longer value.
    StageChunk { chunks: Arc<ChunkPin>, loss_count: u64, number: u32, bytes: Bytes, done: ReplySender<()> },
    /// Makes the staged chunks the value of `key`.
    PutStaged {
        key: Vec<u8>,
        chunks: Arc<ChunkPin>,
        loss_count: u64,
        meta: StagedMeta,
        condition: Precondition,
        done: ReplySender<PutOutcome>,
    },
    /// Removes a value.
    Delete { key: Vec<u8>, condition: Precondition, done: ReplySender<DeleteOutcome> },
    /// A reader found the engine stopped. Reopens the engine, unless its reopen count has changed since.
    Reopen { reopen_count: u64, done: oneshot::Sender<()> },
    /// Removes all garbage, and compacts the database.
    Compact { done: oneshot::Sender<Result<Compacted, StoreError>> },
    /// There may be garbage to collect.
    Wake,
    /// Commits the writes queued before this command, and ends the thread.
    Stop,
}

/// Metadata of a staged value, known once its last chunk has arrived.
pub(crate) struct StagedMeta {
    pub(crate) checksum: u64,
    pub(crate) bytes: u64,
    pub(crate) content_type: ContentType,
}

/// Sends the reply to a command. The command's slot in the queue is free after that.
pub(crate) struct ReplySender<T> {
    reply: oneshot::Sender<Result<T, StoreError>>,
    _slot: OwnedSemaphorePermit,
}

impl<T> ReplySender<T> {
    pub(crate) fn new(slot: OwnedSemaphorePermit) -> (Self, oneshot::Receiver<Result<T, StoreError>>) {
        let (reply, response) = oneshot::channel();
        (Self { reply, _slot: slot }, response)
    }

    fn send(self, result: Result<T, StoreError>, shared: &KvShared) {
        if let Err(error) = &result {
            shared.metrics.reject(error);
        }
        // The caller may have stopped waiting.
        drop(self.reply.send(result));
    }
}

/// The writer thread's state.
pub(crate) struct KvWriter {
    shared: Arc<KvShared>,
    commands: Receiver<KvWriterCommand>,
    totals: Totals,
    /// Chunk ids in the `doomed` table: garbage, unless an upload or a reader has pinned them.
    doomed: BTreeSet<u64>,
    /// Whether something was committed since the last sync.
    has_unsynced_writes: bool,
    last_sync: Instant,
    is_stopping: bool,
}

/// The result of a command. The caller gets it after the commit only.
enum CommandResult {
    Put(Result<PutOutcome, StoreError>),
    Stage(Result<(), StoreError>),
    Delete(Result<DeleteOutcome, StoreError>),
}

impl KvWriter {
    pub(crate) fn new(
        shared: Arc<KvShared>,
        commands: Receiver<KvWriterCommand>,
        totals: Totals,
        doomed: BTreeSet<u64>,
    ) -> Self {
        let last_sync = now();
        Self { shared, commands, totals, doomed, has_unsynced_writes: false, last_sync, is_stopping: false }
    }

    /// Runs until [`KvWriterCommand::Stop`], or until all senders are dropped.
    pub(crate) fn run(mut self) {
        while !self.is_stopping {
            let Some(group) = self.next_group() else { break };
            if group.is_empty() {
                self.shared.check_disk();
            } else {
                self.commit_group(group);
            }
            self.collect_garbage();
        }
        self.sync();
        self.shared.engine.close();
    }

    /// Like [`Self::run`]. A panic, which only damaged pages can cause, is a fatal failure of the engine.
    pub(crate) fn run_guarded(self) {
        let shared = Arc::clone(&self.shared);
        if catch_unwind(AssertUnwindSafe(|| self.run())).is_err() {
            shared.disk.fatal("the writer panicked");
        }
    }

    /// Waits for a command and takes the commands queued after it. The group is empty if none of them writes.
    fn next_group(&mut self) -> Option<Vec<KvWriterCommand>> {
        let mut next = Some(self.wait_for_command()?);
        let mut group = Vec::new();
        let mut bytes = 0;
        while let Some(command) = next.take() {
            match command {
                KvWriterCommand::Wake => {}
                KvWriterCommand::Stop => {
                    self.is_stopping = true;
                    break;
                }
                KvWriterCommand::Reopen { reopen_count, done } => {
                    self.reopen_once(reopen_count);
                    let _ = done.send(());
                }
                // The caller may have stopped waiting.
                KvWriterCommand::Compact { done } => drop(done.send(self.compact())),
                command => {
                    bytes += command.bytes();
                    group.push(command);
                }
            }
            if group.len() < self.shared.options.group_max && bytes < GROUP_BYTES_MAX {
                next = self.commands.try_recv().ok();
            }
        }
        Some(group)
    }

    /// Waits for the next command, or until the disk should be checked. With relaxed durability, a sync that is due comes
    /// first.
    fn wait_for_command(&mut self) -> Option<KvWriterCommand> {
        let mut timeout = CHECK_PERIOD;
        if let Durability::Relaxed { every } = self.shared.options.durability
            && self.has_unsynced_writes
        {
            let remaining = every.saturating_sub(now().saturating_duration_since(self.last_sync));
            if remaining.is_zero() {
                // Sync now: under load the writer may never be idle, so a due sync must not wait for that.
                self.sync();
                return Some(KvWriterCommand::Wake);
            }
            timeout = timeout.min(remaining);
        }
        match self.commands.recv_timeout(timeout) {
            Ok(command) => Some(command),
            Err(RecvTimeoutError::Timeout) => Some(KvWriterCommand::Wake),
            Err(RecvTimeoutError::Disconnected) => None,
        }
    }

    /// Applies a group in one transaction, commits it, and only then replies.
    fn commit_group(&mut self, group: Vec<KvWriterCommand>) {
        let shared = Arc::clone(&self.shared);
        let acknowledges = group.iter().any(|command| !matches!(command, KvWriterCommand::StageChunk { .. }));
        let mut batch = GroupTransaction::new(self.totals, shared.check_disk());
        let timer = shared.metrics.commit_duration.start_timer();
        let committed = shared.engine.write(|mut txn| {
            txn.set_durability(self.durability(acknowledges))?;
            let outcomes = batch.apply(&txn, &group, &shared)?;
            if batch.has_changes {
                txn.commit()?
            } else {
                txn.abort()?
            }
            Ok(outcomes)
        });
        match committed {
            Ok(outcomes) => {
                timer.observe_duration();
                shared.metrics.group_writes.observe(group.len() as f64);
                self.take_over_group(batch);
                for (command, outcome) in group.into_iter().zip(outcomes) {
                    command.send_reply(outcome, &shared);
                }
            }
            Err(error) => {
                timer.stop_and_discard();
                let refusal = self.recover(error);
                group.into_iter().for_each(|command| command.refuse(&refusal, &shared));
            }
        }
    }

    /// The durability of a group's commit. A group that only stages chunks needs no fsync, because it acknowledges
    /// nothing to a client. The later commit that turns the chunks into a value also makes them durable.
    fn durability(&self, acknowledges: bool) -> redb::Durability {
        match self.shared.options.durability {
            Durability::Commit if acknowledges => redb::Durability::Immediate,
            Durability::Commit | Durability::Relaxed { .. } => redb::Durability::None,
        }
    }

    /// Takes over the changes of a committed group.
    fn take_over_group(&mut self, batch: GroupTransaction) {
        self.has_unsynced_writes |= batch.has_changes;
        self.totals = batch.totals;
        self.shared.disk.count_removed(batch.removed_bytes);
        self.doomed.extend(batch.doomed);
        for id in batch.used_chunks {
            self.doomed.remove(&id);
        }
        self.shared.publish(&self.totals);
    }

    /// Makes all acknowledged writes durable. With [`Durability::Commit`] they already are.
    fn sync(&mut self) {
        self.last_sync = now();
        if !self.has_unsynced_writes {
            return;
        }
        self.has_unsynced_writes = false;
        if let Durability::Relaxed { .. } = self.shared.options.durability {
            let synced = self.shared.engine.write(|txn| Ok(txn.commit()?));
            if let Err(error) = synced {
                self.recover(error);
            }
        }
    }

    /// Reopens the engine after a failed transaction, unless the failure is fatal. Returns the error for the callers.
    fn recover(&mut self, error: EngineError) -> StoreError {
        let refusal = match error {
            EngineError::Closed => return StoreError::Closed,
            EngineError::Failed(reason) => {
                self.shared.disk.fatal(&reason);
                return StoreError::Failed(reason);
            }
            EngineError::Full => StoreError::DiskFull,
            EngineError::Stopped => StoreError::Failed("an earlier IO error stopped it".to_owned()),
        };
        self.reopen_once(self.shared.engine.reopen_count());
        refusal
    }

    /// Reopens the engine, unless its reopen count differs from `reopen_count`.
    fn reopen_once(&mut self, reopen_count: u64) {
        if self.shared.engine.reopen_count() != reopen_count {
            return;
        }
        match self.shared.engine.reopen() {
            Ok(()) => {
                self.shared.count_loss();
                self.shared.metrics.reopened.inc();
                tracing::warn!("the storage engine was reopened after an IO error");
                self.reload();
            }
            Err(reason) => self.shared.disk.fatal(&format!("it cannot be reopened: {reason}")),
        }
    }

    fn compact(&mut self) -> Result<Compacted, StoreError> {
        while self.sweep(&self.garbage()) {}
        self.sync();
        let outcome = compact(&self.shared.engine, read_totals);
        self.shared.count_loss();
        self.reload();
        self.shared.check_disk();
        outcome
    }

    /// Reads totals and garbage again after a reopen, which loses the commits that were not synced.
    fn reload(&mut self) {
        match self.shared.engine.read(|txn| Ok((read_totals(txn)?, read_doomed(txn)?))) {
            Ok((totals, doomed)) => {
                self.totals = totals;
                self.doomed = doomed;
                self.shared.publish(&self.totals);
            }
            Err(error) => self.shared.disk.fatal(&format!("its state cannot be read: {error:?}")),
        }
    }

    /// Removes some garbage: chunks of aborted uploads, and of replaced or deleted values that no reader has pinned.
    /// While writes wait, this happens only if more than [`GC_BACKLOG_MAX`] values are garbage. Each run wakes the
    /// writer for the next one.
    fn collect_garbage(&mut self) {
        let ids = self.garbage();
        let is_backlog_full = ids.len() > GC_BACKLOG_MAX;
        if !self.is_stopping && (is_backlog_full || self.shared.queue_is_empty()) && self.sweep(&ids) {
            self.shared.wake();
        }
    }

    /// The first ids of chunks that may be removed: at most one more than [`GC_BACKLOG_MAX`].
    fn garbage(&self) -> Vec<u64> {
        let unpinned = self.doomed.iter().copied().filter(|id| !self.shared.pins.is_pinned(*id));
        unpinned.take(GC_BACKLOG_MAX + 1).collect()
    }

    /// Removes some chunks of `ids`, if there are any and the disk allows it. Returns whether it did.
    fn sweep(&mut self, ids: &[u64]) -> bool {
        if ids.is_empty() || !self.shared.disk.takes_deletes() {
            return false;
        }
        match self.shared.engine.write(|txn| sweep_chunks(txn, ids)) {
            Ok((swept, finished)) => {
                self.shared.metrics.swept_chunks.inc_by(swept);
                // The chunks of aborted uploads were never values.
                self.shared.disk.count_removed(swept * CHUNK_BYTES as u64);
                for id in finished {
                    self.doomed.remove(&id);
                }
                true
            }
            Err(error) => {
                self.recover(error);
                false
            }
        }
    }
}

/// One group while it is applied.
struct GroupTransaction {
    totals: Totals,
    capacity: DiskCapacity,
    has_changes: bool,
    /// Size of the values that this group has replaced or deleted.
    removed_bytes: u64,
    /// Chunk ids that are garbage after this group. The chunks of uploads in progress count as garbage, too.
    doomed: Vec<u64>,
    /// Chunk ids that this group made the content of a value.
    used_chunks: Vec<u64>,
}

struct KvTables<'txn> {
    heads: Table<'txn, &'static [u8], &'static [u8]>,
    chunks: Table<'txn, (u64, u32), &'static [u8]>,
    doomed: Table<'txn, u64, ()>,
}

/// The value that a write finds under its key.
struct CurrentValue {
    etag: Option<Etag>,
    bytes: u64,
    chunks: Option<u64>,
    corrupt: Option<&'static str>,
}

impl GroupTransaction {
    fn new(totals: Totals, capacity: DiskCapacity) -> Self {
        Self {
            totals,
            capacity,
            has_changes: false,
            removed_bytes: 0,
            doomed: Vec::new(),
            used_chunks: Vec::new(),
        }
    }

    fn apply(
        &mut self,
        txn: &WriteTransaction,
        group: &[KvWriterCommand],
        shared: &KvShared,
    ) -> Result<Vec<CommandResult>, EngineError> {
        let mut tables = KvTables {
            heads: txn.open_table(HEADS)?,
            chunks: txn.open_table(CHUNKS)?,
            doomed: txn.open_table(DOOMED)?,
        };
        let mut outcomes = Vec::with_capacity(group.len());
        for command in group {
            outcomes.push(self.apply_one(command, &mut tables, shared)?);
        }
        if self.has_changes {
            self.totals.next_id = shared.peek_next_id();
            txn.open_table(META)?.insert(META_TOTALS, self.totals.encode().as_slice())?;
        }
        Ok(outcomes)
    }

    fn apply_one(
        &mut self,
        command: &KvWriterCommand,
        tables: &mut KvTables<'_>,
        shared: &KvShared,
    ) -> Result<CommandResult, EngineError> {
        let lost_chunks = command.staged_loss_count().is_some_and(|count| count != shared.loss_count());
        if lost_chunks || !self.has_capacity(command) {
            return Ok(command.outcome(StoreError::DiskFull));
        }
        match command {
            KvWriterCommand::Put { key, value, content_type, condition, .. } => {
                let etag = Etag { version: shared.next_id(), checksum: content_checksum(value) };
                let content_type = content_type.as_bytes();
                let content = ValueContent::Inline(value);
                let head = ValueHead { etag, bytes: value.len() as u64, content_type, content };
                self.put(key, &head, condition, tables).map(CommandResult::Put)
            }
            KvWriterCommand::StageChunk { chunks, number, bytes, .. } => {
                let id = chunks.id();
                self.has_changes = true;
                tables.doomed.insert(id, ())?;
                self.doomed.push(id);
                tables.chunks.insert((id, *number), encode_chunk(id, *number, bytes).as_slice())?;
                Ok(CommandResult::Stage(Ok(())))
            }
            KvWriterCommand::PutStaged { key, chunks, meta, condition, .. } => {
                let etag = Etag { version: shared.next_id(), checksum: meta.checksum };
                let content_type = meta.content_type.as_bytes();
                let content = ValueContent::Chunks(chunks.id());
                let head = ValueHead { etag, bytes: meta.bytes, content_type, content };
                self.put(key, &head, condition, tables).map(CommandResult::Put)
            }
            KvWriterCommand::Delete { key, condition, .. } => {
                self.delete(key, condition, tables).map(CommandResult::Delete)
            }
            KvWriterCommand::Reopen { .. }
            | KvWriterCommand::Compact { .. }
            | KvWriterCommand::Wake
            | KvWriterCommand::Stop => Ok(CommandResult::Stage(Ok(()))),
        }
    }

    fn has_capacity(&self, command: &KvWriterCommand) -> bool {
        match self.capacity {
            DiskCapacity::AllWrites => true,
            DiskCapacity::DeletesOnly => command.bytes() == 0,
            DiskCapacity::NoWrites => false,
        }
    }

    fn put(
        &mut self,
        key: &[u8],
        head: &ValueHead<'_>,
        condition: &Precondition,
        tables: &mut KvTables<'_>,
    ) -> Result<Result<PutOutcome, StoreError>, EngineError> {
        let current = tables.current(key)?;
        if let Err(refusal) = check_condition(condition, current.as_ref()) {
            return Ok(Err(refusal));
        }
        self.has_changes = true;
        tables.heads.insert(key, head.encode(key).as_slice())?;
        if let Some(id) = head.chunks_id() {
            tables.doomed.remove(id)?;
            self.doomed.retain(|doomed| *doomed != id);
            self.used_chunks.push(id);
        }
        let created = current.is_none();
        self.release_replaced(current, tables)?;
        // The totals on disk may be damaged. An overflow must not end the writer.
        self.totals.keys = self.totals.keys.saturating_add(1);
        self.totals.value_bytes = self.totals.value_bytes.saturating_add(head.bytes);
        Ok(Ok(PutOutcome { etag: head.etag, created }))
    }

    fn delete(
        &mut self,
        key: &[u8],
        condition: &Precondition,
        tables: &mut KvTables<'_>,
    ) -> Result<Result<DeleteOutcome, StoreError>, EngineError> {
        let current = tables.current(key)?;
        if let Err(refusal) = check_condition(condition, current.as_ref()) {
            return Ok(Err(refusal));
        }
        if current.is_none() {
            return Ok(Ok(DeleteOutcome::Absent));
        }
        self.has_changes = true;
        tables.heads.remove(key)?;
        self.release_replaced(current, tables)?;
        Ok(Ok(DeleteOutcome::Deleted))
    }

    /// Subtracts a replaced or deleted value from the totals, and marks its chunks as garbage.
    fn release_replaced(
        &mut self,
        current: Option<CurrentValue>,
        tables: &mut KvTables<'_>,
    ) -> Result<(), EngineError> {
        let Some(current) = current else { return Ok(()) };
        self.totals.keys = self.totals.keys.saturating_sub(1);
        self.totals.value_bytes = self.totals.value_bytes.saturating_sub(current.bytes);
        self.removed_bytes = self.removed_bytes.saturating_add(current.bytes).saturating_add(ROW_BYTES);
        if let Some(id) = current.chunks {
            tables.doomed.insert(id, ())?;
            self.used_chunks.retain(|saved| *saved != id);
            self.doomed.push(id);
        }
        Ok(())
    }
}

impl KvTables<'_> {
    fn current(&self, key: &[u8]) -> Result<Option<CurrentValue>, EngineError> {
        let Some(record) = self.heads.get(key)? else { return Ok(None) };
        Ok(Some(match ValueHead::decode(key, record.value()) {
            Ok(head) => CurrentValue {
                etag: Some(head.etag),
                bytes: head.bytes,
                chunks: head.chunks_id(),
                corrupt: None,
            },
            Err(why) => CurrentValue { etag: None, bytes: 0, chunks: None, corrupt: Some(why) },
        }))
    }
}

/// Evaluates the condition of a write. A corrupt value can be replaced or deleted without a condition only, because
/// its entity tag is unknown.
fn check_condition(condition: &Precondition, current: Option<&CurrentValue>) -> Result<(), StoreError> {
    if condition.is_none() {
        return Ok(());
    }
    if let Some(why) = current.and_then(|current| current.corrupt) {
        return Err(StoreError::Corrupt(why.to_owned()));
    }
    let etag = current.and_then(|current| current.etag);
    condition.check(etag.as_ref()).map_err(|unmet| StoreError::Unmet { unmet, current: etag })
}

/// Removes up to [`GC_CHUNKS_MAX`] chunks of `ids`. Returns the number of removed chunks, and the ids that have none
/// left.
fn sweep_chunks(txn: WriteTransaction, ids: &[u64]) -> Result<(u64, Vec<u64>), EngineError> {
    let mut swept = 0;
    let mut finished = Vec::new();
    {
        let mut chunks = txn.open_table(CHUNKS)?;
        let mut doomed = txn.open_table(DOOMED)?;
        for &id in ids {
            let chunks_max = GC_CHUNKS_MAX - swept;
            let mut found = Vec::new();
            for entry in chunks.range((id, 0)..=(id, u32::MAX))?.take(chunks_max) {
                found.push(entry?.0.value());
            }
            for chunk in &found {
                chunks.remove(*chunk)?;
            }
            swept += found.len();
            if found.len() == chunks_max {
                break;
            }
            doomed.remove(id)?;
            finished.push(id);
        }
    }
    txn.commit()?;
    Ok((swept as u64, finished))
}

pub(crate) fn read_totals(txn: &ReadTransaction) -> Result<Totals, EngineError> {
    let meta = txn.open_table(META)?;
    let record = meta.get(META_TOTALS)?;
    let totals = record.as_ref().map_or(Err("there are no totals"), |record| Totals::decode(record.value()));
    totals.map_err(|why| EngineError::Failed(why.to_owned()))
}

pub(crate) fn read_doomed(txn: &ReadTransaction) -> Result<BTreeSet<u64>, EngineError> {
    let mut doomed = BTreeSet::new();
    for entry in txn.open_table(DOOMED)?.iter()? {
        doomed.insert(entry?.0.value());
    }
    Ok(doomed)
}

impl KvWriterCommand {
    /// Length of the value or chunk in this command, in bytes.
    fn bytes(&self) -> usize {
        match self {
            Self::Put { value, .. } => value.len(),
            Self::StageChunk { bytes, .. } => bytes.len(),
            Self::PutStaged { .. }
            | Self::Delete { .. }
            | Self::Reopen { .. }
            | Self::Compact { .. }
            | Self::Wake
            | Self::Stop => 0,
        }
    }

    /// [`KvShared::loss_count`] when the first chunk was staged.
    fn staged_loss_count(&self) -> Option<u64> {
        match self {
            Self::StageChunk { loss_count, .. } | Self::PutStaged { loss_count, .. } => Some(*loss_count),
            Self::Put { .. }
            | Self::Delete { .. }
            | Self::Reopen { .. }
            | Self::Compact { .. }
            | Self::Wake
            | Self::Stop => None,
        }
    }

    /// The result of a command that was not applied.
    fn outcome(&self, error: StoreError) -> CommandResult {
        match self {
            Self::Put { .. } | Self::PutStaged { .. } => CommandResult::Put(Err(error)),
            Self::Delete { .. } => CommandResult::Delete(Err(error)),
            Self::StageChunk { .. }
            | Self::Reopen { .. }
            | Self::Compact { .. }
            | Self::Wake
            | Self::Stop => CommandResult::Stage(Err(error)),
        }
    }

    fn send_reply(self, outcome: CommandResult, shared: &KvShared) {
        match (self, outcome) {
            (Self::Put { done, .. } | Self::PutStaged { done, .. }, CommandResult::Put(result)) => {
                done.send(result, shared)
            }
            (Self::StageChunk { done, .. }, CommandResult::Stage(result)) => done.send(result, shared),
            (Self::Delete { done, .. }, CommandResult::Delete(result)) => done.send(result, shared),
            (command, _) => {
                command.refuse(&StoreError::Failed("a result of the wrong kind".to_owned()), shared)
            }
        }
    }

    /// Replies with an error.
    pub(crate) fn refuse(self, error: &StoreError, shared: &KvShared) {
        match self {
            Self::Put { done, .. } | Self::PutStaged { done, .. } => done.send(Err(error.clone()), shared),
            Self::StageChunk { done, .. } => done.send(Err(error.clone()), shared),
            Self::Delete { done, .. } => done.send(Err(error.clone()), shared),
            Self::Reopen { .. } | Self::Compact { .. } | Self::Wake | Self::Stop => {}
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "paces the fsyncs of relaxed durability; decides nothing else")]
fn now() -> Instant {
    Instant::now()
}
