//! The writer thread of claimed ownership. It takes all queued batches of the protocol as one group and computes
//! their changes. If the group has to be durable, the writer appends all changes to the write-ahead log and syncs
//! them together. Then it replies in the order of the queue.
//!
//! The engine gets the rows later: from time to time the writer hands the memtable to the flusher, and the log
//! continues in its other file. No batch fails because the disk is full. The log has reserved its space, and batches
//! wait if the log is full because the flusher cannot continue. A copy or a dump, which needs a flush, fails instead of
//! waiting.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use ringway_node::StoreError;
use ringway_node::ownership::{DiskBatch, DiskOp, Entry, Written};
use ringway_node::replica::WriteCallback;
use tokio::sync::oneshot;

use super::batch::{CommittedStates, GroupBuilder, GroupChanges};
use super::flusher::FlusherCommand;
use super::memory::{ChangedRows, StagedCopyId};
use super::ops::WalPayload;
use super::store::{BackpressureReason, ReplicaShared};
use super::view::WriterView;
use super::wal::{WAL_BYTES, Wal};
use crate::disk_file::is_full;
use crate::engine::EngineError;
use crate::space::{ROW_BYTES, live_bytes};

/// A group is full when the values of its batches have this many bytes. The last batch may exceed that.
const GROUP_BYTES_MAX: usize = 4 << 20;
/// The maximum number of bytes of changes that are visible but not in the log yet. A group that would exceed it is
/// written to the log and synced, together with these changes.
const UNSYNCED_BYTES_MAX: usize = (WAL_BYTES / 8) as usize;
/// Size of the memtable, in bytes, at which it is flushed.
const MEMORY_BYTES_MAX: usize = 16 << 20;
/// The memtable is also flushed when its copies replace this many bytes, which then become reusable.
const REPLACED_BYTES_MAX: u64 = 32 << 20;
/// The memtable is also flushed when it exceeds one in this many parts of the disk's room.
const ROOM_PARTS: u64 = 8;
/// Rows are flushed at an age of half to three quarters of this: see [`Wal::flush_share`].
#[cfg(not(test))]
const FLUSH_PERIOD: Duration = Duration::from_secs(16);
/// Tests flush explicitly, so that their results do not depend on their duration.
#[cfg(test)]
const FLUSH_PERIOD: Duration = Duration::from_secs(1 << 30);
/// Longest pause between the starts of two groups that are synced. Batches that arrive meanwhile share a group. A full
/// group does not wait.
const GROUP_PAUSE_MAX: Duration = Duration::from_millis(6);
/// The pause after a group for each of its batches. So a few writers do not wait, and many writers share their fsyncs.
const PAUSE_PER_BATCH: Duration = Duration::from_micros(500);
/// How often an idle writer checks the age of the rows in the memtable.
const CHECK_PERIOD: Duration = Duration::from_secs(1);
/// How long batches wait for a flush before the store refuses new writes. Far less than the time after which a node
/// considers its disk hung, and long enough for an ordinary flush under load.
#[cfg(not(test))]
const FLUSH_PATIENCE: Duration = Duration::from_secs(10);
/// Tests do not wait, so that their results do not depend on their duration.
#[cfg(test)]
const FLUSH_PATIENCE: Duration = Duration::ZERO;
/// How long batches wait for a flush while the disk has space. After this time the disk counts as hung, and the process
/// ends. The rows of a log file take several thousand pages, which is half a minute of work for a slow disk.
const FLUSH_TIME_MAX: Duration = Duration::from_secs(300);

/// A command to the writer thread.
pub(super) enum ReplicaWriterCommand {
    /// Writes a batch of the protocol. Copies with a generation of `next_generation` or more were started after the
    /// batch was queued.
    Batch { batch: DiskBatch, next_generation: u64, done: BatchReply },
    /// Removes a staged copy, unless an earlier batch installs it, or its generation is `next_generation` or more.
    Discard { copy_id: StagedCopyId, next_generation: u64 },
    /// Writes everything queued before this command to the engine, durably.
    Flush { done: FlushCallback },
    /// The flusher's result of the last flush.
    FlushFinished(Result<(), StoreError>),
    /// Writes the batches queued before this command, and ends the thread.
    Stop,
}

/// Called with the result of a flush.
pub(super) type FlushCallback = Box<dyn FnOnce(Result<(), StoreError>) + Send>;

/// Sends the reply to a batch. If this value is dropped unused, the reply is [`StoreError::Closed`].
pub(super) struct BatchReply(Option<WriteCallback>);

impl BatchReply {
    pub(super) fn new(done: WriteCallback) -> Self {
        Self(Some(done))
    }

    pub(super) fn send(mut self, outcome: Result<Written, StoreError>) {
        if let Some(done) = self.0.take() {
            done(outcome);
        }
    }
}

impl Drop for BatchReply {
    fn drop(&mut self) {
        if let Some(done) = self.0.take() {
            done(Err(StoreError::Closed));
        }
    }
}

/// A batch, and the lowest generation of the copies that were started after it was queued.
struct QueuedBatch {
    batch: DiskBatch,
    next_generation: u64,
}

type Queued = (QueuedBatch, BatchReply);

/// The writer thread's state.
pub(super) struct ReplicaWriter {
    shared: Arc<ReplicaShared>,
    commands: Receiver<ReplicaWriterCommand>,
    /// Commands taken from the queue while the writer waited for a flush.
    backlog: VecDeque<ReplicaWriterCommand>,
    /// Staged copies to remove after the group, which may install them.
    discards: Vec<(StagedCopyId, u64)>,
    committed: CommittedStates,
    wal: Wal,
    /// Changes that are visible but not in the log yet, because no caller needs them durable.
    unsynced: WalPayload,
    /// When the first row was added to the memtable since the last flush began. `None` if there is none.
    dirty_since: Option<Instant>,
    /// Whether a flush is in progress.
    is_flushing: bool,
    /// Size of the rows of that flush, until the disk has been checked after it.
    flushing_bytes: usize,
    /// Callbacks of the flush in progress, and of the next flush.
    flush_waiters: Vec<FlushCallback>,
    next_flush_waiters: Vec<FlushCallback>,
    /// When the next group that is synced may start.
    next_synced_group_at: Instant,
    /// Why the store refuses all batches: the first fatal error.
    fatal_error: Option<StoreError>,
    is_stopping: bool,
    flusher: Option<JoinHandle<()>>,
}

impl ReplicaWriter {
    pub(super) fn new(
        shared: Arc<ReplicaShared>,
        commands: Receiver<ReplicaWriterCommand>,
        committed: CommittedStates,
        wal: Wal,
        flusher: JoinHandle<()>,
    ) -> Self {
        Self {
            shared,
            commands,
            backlog: VecDeque::new(),
            discards: Vec::new(),
            committed,
            wal,
            unsynced: WalPayload::default(),
            dirty_since: None,
            is_flushing: false,
            flushing_bytes: 0,
            flush_waiters: Vec::new(),
            next_flush_waiters: Vec::new(),
            next_synced_group_at: now(),
            fatal_error: None,
            is_stopping: false,
            flusher: Some(flusher),
        }
    }

    /// Runs until [`ReplicaWriterCommand::Stop`], or until all senders are dropped. A panic, which only damaged pages
    /// can cause, is a fatal failure of the engine.
    pub(super) fn run_guarded(mut self) {
        let shared = Arc::clone(&self.shared);
        if catch_unwind(AssertUnwindSafe(|| self.run())).is_err() {
            shared.disk.fatal("the writer panicked");
        }
        shared.send_to_flusher(FlusherCommand::Stop);
        if let Some(flusher) = self.flusher.take() {
            // The flusher has already reported its own panic.
            drop(flusher.join());
        }
    }

    fn run(&mut self) {
        while !self.is_stopping {
            let Some(group) = self.next_group() else { break };
            if !group.is_empty() {
                self.write_group(group);
            }
            self.discard();
            self.fail_flushes_if_disk_full();
            self.flush_if_due();
        }
        self.finish();
    }

    /// Waits for a command and takes the commands queued after it. The group is empty if none of them is a batch.
    ///
    /// Batches that need no fsync do not wait for the next synced group, because replies to clients depend on them.
    fn next_group(&mut self) -> Option<Vec<Queued>> {
        let mut next = match self.backlog.pop_front() {
            Some(command) => Some(command),
            None => match self.commands.recv_timeout(CHECK_PERIOD) {
                Ok(command) => Some(command),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return None,
            },
        };
        let mut group = Vec::new();
        let mut total = 0;
        let mut is_synced = false;
        while let Some(command) = next.take() {
            let needs_sync =
                matches!(&command, ReplicaWriterCommand::Batch { batch, .. } if must_sync(batch));
            if needs_sync && !is_synced && !group.is_empty() {
                self.backlog.push_front(command);
                break;
            }
            is_synced |= needs_sync;
            if let Some(queued) = self.handle_command(command) {
                total += bytes(&queued.0.batch);
                group.push(queued);
            }
            let is_full = group.len() >= self.shared.options.group_max || total >= GROUP_BYTES_MAX;
            if !is_full && !self.is_stopping {
                next = self.backlog.pop_front().or_else(|| self.next_in_group(is_synced));
            }
        }
        if is_synced {
            let pause = PAUSE_PER_BATCH.saturating_mul(group.len() as u32 - 1);
            self.next_synced_group_at = now() + pause.min(GROUP_PAUSE_MAX);
        }
        Some(group)
    }

    /// The next command of the same group: one that is queued or, if the group is synced, one that arrives before the
    /// group may start.
    fn next_in_group(&self, is_synced: bool) -> Option<ReplicaWriterCommand> {
        let remaining = self.next_synced_group_at.saturating_duration_since(now());
        if is_synced && !remaining.is_zero() {
            self.commands.recv_timeout(remaining).ok()
        } else {
            self.commands.try_recv().ok()
        }
    }

    /// Returns a batch for the group. Discards and flushes are only recorded, and run after the group. Any other
    /// command is handled at once.
    fn handle_command(&mut self, command: ReplicaWriterCommand) -> Option<Queued> {
        match command {
            ReplicaWriterCommand::Batch { batch, next_generation, done } => {
                return Some((QueuedBatch { batch, next_generation }, done));
            }
            ReplicaWriterCommand::Discard { copy_id, next_generation } => {
                self.discards.push((copy_id, next_generation))
            }
            ReplicaWriterCommand::Flush { done } => self.next_flush_waiters.push(done),
            ReplicaWriterCommand::FlushFinished(outcome) => self.finish_flush(outcome),
            ReplicaWriterCommand::Stop => self.stop(),
        }
        None
    }

    /// Writes a group and sends the replies.
    fn write_group(&mut self, group: Vec<Queued>) {
        let count = group.len();
        let (batches, replies): (Vec<_>, Vec<_>) = group.into_iter().unzip();
        let outcome = self.try_write(&batches);
        self.shared.finish_queued(count);
        match outcome {
            Ok(written) => {
                replies.into_iter().zip(written).for_each(|(done, written)| done.send(Ok(written)))
            }
            Err(why) => {
                replies.into_iter().for_each(|done| done.send(Err(why.clone())));
                self.fatal_error = Some(why);
            }
        }
    }

    fn try_write(&mut self, batches: &[QueuedBatch]) -> Result<Vec<Written>, StoreError> {
        let timer = self.shared.metrics.store.commit_duration.start_timer();
        let outcome = self.try_write_timed(batches);
        match &outcome {
            Ok(_) => timer.observe_duration(),
            Err(_) => drop(timer.stop_and_discard()),
        }
        outcome
    }

    fn try_write_timed(&mut self, batches: &[QueuedBatch]) -> Result<Vec<Written>, StoreError> {
        if let Some(why) = &self.fatal_error {
            return Err(why.clone());
        }
        let (written, mut changes) = loop {
            let reopen_count = self.shared.engine.reopen_count();
            match self.compute_changes(batches) {
                Ok(computed) => break computed,
                // The engine stopped because the disk was full, and may have been reopened since. Waits until it is
                // reopened, and tries again with a new snapshot.
                Err(EngineError::Full | EngineError::Stopped) => self.request_reopen(reopen_count),
                Err(EngineError::Closed) => return Err(StoreError::Closed),
                Err(EngineError::Failed(why)) => return Err(self.fail(why)),
            }
        };
        let payload = std::mem::take(&mut changes.payload);
        if batches.iter().any(|queued| must_sync(&queued.batch)) || !self.can_stay_unsynced(&payload) {
            self.log(payload)?;
        } else {
            self.unsynced.append(&payload);
        }
        self.shared.metrics.store.group_writes.observe(batches.len() as f64);
        self.publish(changes);
        Ok(written)
    }

    /// Computes the results and changes of the batches. Changes nothing.
    fn compute_changes(&self, batches: &[QueuedBatch]) -> Result<(Vec<Written>, GroupChanges), EngineError> {
        let view = WriterView::new(&self.shared.memtable, &self.shared.engine);
        let staged_copies = self.shared.memtable.read().staged_copies.clone();
        let next_id = || self.shared.next_id();
        let mut group = GroupBuilder::new(&self.committed, &view, &staged_copies, &next_id);
        let batches = batches.iter();
        let written = batches
            .map(|queued| group.add_batch(&queued.batch, queued.next_generation))
            .collect::<Result<_, _>>()?;
        Ok((written, group.finish()))
    }

    /// Whether `payload` may stay out of the log until a later group is written to it. The log's file always keeps
    /// space for such changes, so that the log can switch files without needing disk space.
    fn can_stay_unsynced(&self, payload: &WalPayload) -> bool {
        let bytes = self.unsynced.bytes().len() + payload.bytes().len();
        bytes <= UNSYNCED_BYTES_MAX && self.wal.has_capacity(bytes)
    }

    /// Makes a group durable, together with the changes that were left out of the log before it.
    fn log(&mut self, payload: WalPayload) -> Result<(), StoreError> {
        let bytes = self.unsynced.bytes().len() + payload.bytes().len();
        if !self.wal.has_capacity(bytes) {
            self.wait_for_flush()?;
            self.flush()?;
        }
        let earlier = std::mem::take(&mut self.unsynced);
        let payload = if earlier.is_empty() {
            payload
        } else {
            let mut combined = earlier;
            combined.append(&payload);
            combined
        };
        self.append(&payload)
    }

    /// Appends to the log and syncs it. Waits while the disk is too full for the append. Only two kinds of appends
    /// need disk space: a group longer than a file of the log, and every group on a file system that copies on write.
    fn append(&mut self, payload: &WalPayload) -> Result<(), StoreError> {
        loop {
            match self.wal.append(payload.bytes()) {
                Ok(()) => break,
                Err(error) if is_full(&error) && !self.is_stopping => {
                    self.shared.set_backpressure(BackpressureReason::Log, true);
                    self.wait(CHECK_PERIOD);
                }
                Err(error) if is_full(&error) => return Err(StoreError::Closed),
                Err(error) => return Err(self.fail(format!("the log cannot be written: {error}"))),
            }
        }
        self.shared.set_backpressure(BackpressureReason::Log, false);
        self.wal.sync().map_err(|error| self.fail(format!("the log cannot be synced: {error}")))?;
        self.shared.metrics.log_bytes.inc_by(payload.bytes().len() as u64);
        Ok(())
    }

    /// Removes the staged copies that are not needed any more.
    fn discard(&mut self) {
        if self.discards.is_empty() {
            return;
        }
        let mut memtable = self.shared.memtable.write();
        for (copy_id, next_generation) in self.discards.drain(..) {
            if memtable.staged_copies.get(&copy_id).is_some_and(|copy| copy.generation < next_generation) {
                memtable.staged_copies.remove(&copy_id);
            }
        }
        drop(memtable);
        self.shared.wake();
    }

    /// Makes a group visible to readers.
    fn publish(&mut self, changes: GroupChanges) {
        let written = changes.rows.values.values().flatten();
        let added_bytes: u64 = written.map(|value| value.content.len() as u64 + ROW_BYTES).sum();
        let bytes_if_none_removed = live_bytes(&self.committed.totals).saturating_add(added_bytes);
        self.shared.disk.count_removed(bytes_if_none_removed.saturating_sub(live_bytes(&changes.totals)));
        self.committed.take_over(&changes.rows.states, changes.totals);
        self.shared.publish(&changes);
        self.dirty_since.get_or_insert_with(now);
        self.shared.memtable.write().add(changes.rows, changes.removed_copies);
        self.count_unflushed();
    }

    fn count_unflushed(&self) {
        let bytes = self.shared.memtable.read().active.bytes + self.flushing_bytes;
        self.shared.unflushed_bytes.store(bytes as u64, Ordering::Release);
    }

    /// Starts a flush if the memtable or the log is large, if the memtable is old, or if a copy or a dump needs a
    /// flush.
    fn flush_if_due(&mut self) {
        if let Some(why) = &self.fatal_error {
            return self.next_flush_waiters.drain(..).for_each(|done| done(Err(why.clone())));
        }
        if self.is_flushing {
            return;
        }
        let age = self.dirty_since.map(|since| now().saturating_duration_since(since));
        let period = FLUSH_PERIOD.mul_f64(self.wal.flush_share() as f64 / 256.0);
        let is_old = age.is_some_and(|age| age >= period);
        #[cfg(test)]
        let is_old = is_old || self.shared.disk.faults.rows_are_old.load(Ordering::Relaxed);
        if (is_old || !self.next_flush_waiters.is_empty() || self.is_memtable_large())
            && let Err(why) = self.flush()
        {
            self.next_flush_waiters.drain(..).for_each(|done| done(Err(why.clone())));
            self.fatal_error = Some(why);
        }
    }

    fn is_memtable_large(&self) -> bool {
        let ChangedRows { bytes, replaced_bytes, .. } = self.shared.memtable.read().active;
        // Rows count against the disk's room until their flush shows whether they have needed any.
        let is_crowding =
            self.shared.has_disk_space() && bytes as u64 > self.shared.room_bytes() / ROOM_PARTS;
        self.wal.is_flush_due()
            || bytes >= MEMORY_BYTES_MAX
            || replaced_bytes >= REPLACED_BYTES_MAX
            || is_crowding
    }

    /// Hands the memtable to the flusher, and switches the log to its other file. No flush may be in progress.
    fn flush(&mut self) -> Result<(), StoreError> {
        if self.dirty_since.take().is_none() {
            self.next_flush_waiters.drain(..).for_each(|done| done(Ok(())));
            return Ok(());
        }
        // The next generation of the log may depend on these changes, so they belong to this one.
        let unsynced = std::mem::take(&mut self.unsynced);
        if !unsynced.is_empty() {
            self.append(&unsynced)?;
        }
        let checkpoint = self.wal.switch_file();
        // No flush is in progress, so the engine holds everything that was in this file.
        self.wal.shrink();
        let rows = self.shared.memtable.write().freeze();
        (self.is_flushing, self.flushing_bytes) = (true, rows.bytes);
        self.flush_waiters.append(&mut self.next_flush_waiters);
        self.shared.send_to_flusher(FlusherCommand::Flush { rows, checkpoint });
        Ok(())
    }

    /// Replies `DiskFull` to every caller that waits for a flush, if the disk is full. Otherwise these callers might
    /// wait forever.
    fn fail_flushes_if_disk_full(&mut self) {
        if !self.shared.is_waiting_for_space() {
            return;
        }
        let mut waiters: Vec<_> =
            self.flush_waiters.drain(..).chain(self.next_flush_waiters.drain(..)).collect();
        for command in std::mem::take(&mut self.backlog) {
            match command {
                ReplicaWriterCommand::Flush { done } => waiters.push(done),
                other => self.backlog.push_back(other),
            }
        }
        waiters.into_iter().for_each(|done| done(Err(StoreError::DiskFull)));
    }

    fn finish_flush(&mut self, outcome: Result<(), StoreError>) {
        (self.is_flushing, self.flushing_bytes) = (false, 0);
        self.count_unflushed();
        for done in self.flush_waiters.drain(..) {
            done(outcome.clone());
        }
        if let Err(why) = outcome {
            self.fatal_error = Some(why);
        }
    }

    /// Waits until no flush is in progress. Batches queue up meanwhile. After [`FLUSH_PATIENCE`] the store refuses new
    /// writes, so that the node does not consider a slow disk hung. After [`FLUSH_TIME_MAX`] the disk counts as hung,
    /// and the store fails.
    fn wait_for_flush(&mut self) -> Result<(), StoreError> {
        let mut since = now();
        while self.is_flushing {
            let waited = now().saturating_duration_since(since);
            if self.shared.is_waiting_for_space() || self.shared.is_compacting.load(Ordering::Acquire) {
                // There is no time limit for a full disk or a compaction.
                since = now();
            } else if waited >= FLUSH_TIME_MAX {
                let why = format!(
                    "a flush has taken {FLUSH_TIME_MAX:?} although the disk has space: the disk hangs"
                );
                return Err(self.fail(why));
            } else if waited >= FLUSH_PATIENCE {
                self.shared.set_backpressure(BackpressureReason::SlowFlush, true);
            }
            self.wait(CHECK_PERIOD);
        }
        self.shared.set_backpressure(BackpressureReason::SlowFlush, false);
        self.fatal_error.clone().map_or(Ok(()), Err)
    }

    /// Waits at most `time` for the next command. Handles the result of a flush and [`ReplicaWriterCommand::Stop`] at
    /// once, and puts any other command into the backlog.
    fn wait(&mut self, time: Duration) {
        self.fail_flushes_if_disk_full();
        match self.commands.recv_timeout(time) {
            Ok(ReplicaWriterCommand::FlushFinished(outcome)) => self.finish_flush(outcome),
            Ok(ReplicaWriterCommand::Stop) | Err(RecvTimeoutError::Disconnected) => self.stop(),
            Ok(command) => self.backlog.push_back(command),
            Err(RecvTimeoutError::Timeout) => {}
        }
    }

    /// Makes the writer end after the current group. The flusher does not wait for disk space after this call.
    fn stop(&mut self) {
        self.is_stopping = true;
        self.shared.begin_close();
    }

    /// Asks the flusher to reopen the engine, and waits for the reply. The flusher does nothing if the engine was
    /// already reopened since `reopen_count` was read.
    fn request_reopen(&self, reopen_count: u64) {
        let (done, response) = oneshot::channel();
        self.shared.send_to_flusher(FlusherCommand::Reopen { reopen_count, done });
        // The receiver fails if the flusher has ended. The engine is closed then, and the next attempt reports that.
        drop(response.blocking_recv());
    }

    fn fail(&mut self, reason: String) -> StoreError {
        self.shared.disk.fatal(&reason);
        StoreError::Failed(reason)
    }

    /// Flushes the memtable if that is possible without waiting for disk space. The next start replays the changes that
    /// stay in the log.
    fn finish(&mut self) {
        let flushed = match self.fatal_error.clone() {
            Some(why) => Err(why),
            None => self.wait_and_flush(),
        };
        if let Err(why) = flushed {
            tracing::warn!(%why, "the memtable was not flushed completely; the next start replays the write-ahead log");
        }
        for done in self.flush_waiters.drain(..).chain(self.next_flush_waiters.drain(..)) {
            done(Err(StoreError::Closed));
        }
    }

    /// Flushes the memtable, without waiting for space on a full disk.
    fn wait_and_flush(&mut self) -> Result<(), StoreError> {
        self.stop();
        self.wait_for_end_of_flush()?;
        self.flush()?;
        self.wait_for_end_of_flush()
    }

    fn wait_for_end_of_flush(&mut self) -> Result<(), StoreError> {
        while self.is_flushing {
            match self.commands.recv() {
                Ok(ReplicaWriterCommand::FlushFinished(outcome)) => self.finish_flush(outcome),
                // No further command is handled. Dropping a batch sends its reply.
                Ok(_) => {}
                Err(_) => return Err(StoreError::Closed),
            }
        }
        self.fatal_error.clone().map_or(Ok(()), Err)
    }
}

/// Whether a batch must be durable before its reply. A crash may undo applied entries and trims that no caller waits
/// for.
fn must_sync(batch: &DiskBatch) -> bool {
    let needs_durability = |op: &DiskOp| !matches!(op, DiskOp::Apply { .. } | DiskOp::Trim { .. });
    batch.sync || batch.ops.iter().any(needs_durability)
}

/// Approximate length of the values in a batch, in bytes.
fn bytes(batch: &DiskBatch) -> usize {
    let entries = |entries: &[Arc<Entry>]| entries.iter().map(|entry| entry.bytes()).sum::<usize>();
    let bytes = batch.ops.iter().map(|op| match op {
        DiskOp::Log { entries: log, .. } => entries(log),
        DiskOp::Apply { entries: applied, .. } => entries(applied),
        _ => 64,
    });
    bytes.sum()
}

#[expect(
    clippy::disallowed_methods,
    reason = "a steady clock paces groups and flushes, and timestamps run on by it"
)]
pub(crate) fn now() -> Instant {
    Instant::now()
}
