//! The flusher thread, the only one that writes to the engine: rows of the memtable, rows of staged copies, and garbage
//! collection. Batches of the protocol do not wait for the flusher, unless the log is full.
//!
//! If the disk is full, the engine has to be reopened. The reopening loses the commits that were not synced. These
//! contain only rows of unfinished copies, and removals by the garbage collection. Rows of the memtable stay in
//! memory until they are durable in the engine, so their flush can be repeated.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError};
use std::time::{Duration, Instant};

use redb::{Durability, WriteTransaction};
use ringway_node::StoreError;
use ringway_node::ownership::CopyTag;
use ringway_node::replica::ExportedValue;
use ringway_topology::Partition;
use tokio::sync::oneshot;

use super::copy_rows::{CopyRow, write_copies};
use super::flush::{AppliedEntries, mend_value, write_rows};
use super::memory::{ChangedRows, MemtableLookup};
use super::record::{DataGeneration, PartitionState, WalCheckpoint};
use super::recover::{read_committed, read_stale};
use super::store::{BackpressureReason, ReplicaShared};
use super::sweep::{GC_ROWS_MAX, sweep_generation};
use super::writer::{ReplicaWriterCommand, now};
use crate::compaction::{Compacted, compact};
use crate::disk::DiskCapacity;
use crate::engine::EngineError;
use crate::options::CHUNK_BYTES;

/// How often an idle flusher checks the free disk space.
const CHECK_PERIOD: Duration = Duration::from_secs(1);
/// Longest pause between two attempts on a full disk.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);
/// The longest pause of the garbage collection. It applies during exports, whose snapshots keep the engine from reusing
/// pages.
const GC_PERIOD: Duration = Duration::from_secs(1);
/// The pause after a run of the garbage collection, as a multiple of the run's duration. Requests get that time.
const GC_PAUSE_FACTOR: u32 = 19;
/// Before a compaction, one in this many runs of the garbage collection is synced.
const UNSYNCED_SWEEPS_MAX: u64 = 32;
/// The maximum number of steps of copies in one transaction. The steps of a transaction share one fsync, which
/// matters when there are thousands of small copies.
const COPY_STEPS_MAX: usize = 256;
/// Number of rows at which a transaction of copies is full.
const COPY_ROWS_MAX: usize = 4_096;

/// Number of complete copies that are synced at once, although further steps are queued.
const UNSYNCED_COPIES_MAX: usize = 8;
/// Fewer copies are synced at most this often. A synced transaction takes much more CPU time than a small copy.
const COPY_SYNC_PERIOD: Duration = Duration::from_millis(100);

/// A command to the flusher thread.
pub(super) enum FlusherCommand {
    /// Writes rows and checkpoint durably, and sends the result to the writer.
    Flush { rows: Arc<ChangedRows>, checkpoint: WalCheckpoint },
    /// Writes rows of a staged copy.
    Copy(CopyStep),
    /// The copy was given up before it was complete. Its rows are garbage.
    Abandon(DataGeneration),
    /// A reader or the writer found the engine stopped. Reopens the engine, unless its reopen count has changed since.
    Reopen { reopen_count: u64, done: oneshot::Sender<()> },
    /// Replaces a damaged value by the copy of another owner.
    Mend { partition: Partition, value: ExportedValue, done: oneshot::Sender<Result<(), StoreError>> },
    /// Removes all garbage, and compacts the database.
    Compact { done: oneshot::Sender<Result<Compacted, StoreError>> },
    /// There may be garbage to collect.
    Wake,
    /// Ends the thread.
    Stop,
}

/// A step of a copy: rows and, in the last step, the tag and the partition state that complete the copy. After the
/// last step the copy is durable, and can be installed under this tag.
pub(super) struct CopyStep {
    pub(super) generation: DataGeneration,
    pub(super) reopen_count: u64,
    pub(super) rows: Vec<CopyRow>,
    pub(super) completion: Option<(CopyTag, PartitionState)>,
    pub(super) done: oneshot::Sender<Result<(), StoreError>>,
}

/// The flusher thread's state.
pub(super) struct Flusher {
    shared: Arc<ReplicaShared>,
    commands: Receiver<FlusherCommand>,
    /// The next command, if [`Self::collect_steps`] has already taken it from the queue. That function takes commands
    /// until it finds one that is not a step of a copy.
    deferred_command: Option<FlusherCommand>,
    /// The `stale` table: generations that no partition state refers to.
    stale: BTreeSet<DataGeneration>,
    /// Staged copies in progress.
    unfinished_copies: BTreeSet<DataGeneration>,
    sweep_pause_end: Instant,
    /// Until then, a complete copy waits for others that share its fsync.
    next_copy_sync_at: Instant,
    /// Whether there may be garbage to collect. This saves a search through thousands of copies after each step of a
    /// copy.
    may_have_garbage: bool,
    /// Why the flusher refuses to write: a fatal error.
    fatal_error: Option<StoreError>,
    is_stopping: bool,
}

impl Flusher {
    pub(super) fn new(
        shared: Arc<ReplicaShared>,
        commands: Receiver<FlusherCommand>,
        stale: BTreeSet<DataGeneration>,
    ) -> Self {
        Self {
            shared,
            commands,
            deferred_command: None,
            stale,
            unfinished_copies: BTreeSet::new(),
            sweep_pause_end: now(),
            next_copy_sync_at: now(),
            may_have_garbage: true,
            fatal_error: None,
            is_stopping: false,
        }
    }

    /// Runs until [`FlusherCommand::Stop`], or until all senders are dropped. A panic, which only damaged pages can
    /// cause, is a fatal failure of the engine.
    pub(super) fn run_guarded(mut self) {
        let shared = Arc::clone(&self.shared);
        if catch_unwind(AssertUnwindSafe(|| self.run())).is_err() {
            shared.disk.fatal("the flusher panicked");
            shared.send_to_writer(ReplicaWriterCommand::FlushFinished(Err(StoreError::Failed(
                "the flusher panicked".to_owned(),
            ))));
        }
        shared.engine.close();
    }

    fn run(&mut self) {
        while !self.is_stopping {
            match self.next_command() {
                Some(command) => self.handle_command(command),
                None if self.is_stopping => {}
                None => drop(self.shared.check_disk()),
            }
            self.collect_garbage();
        }
    }

    /// The next command. `None` if there is none for a while, or if all senders are dropped.
    fn next_command(&mut self) -> Option<FlusherCommand> {
        if let Some(command) = self.deferred_command.take() {
            return Some(command);
        }
        // The wait needs a limit, because garbage is collected only after it. Batches do not go through this queue,
        // so it can stay empty even under load.
        let pause = self.next_sweep_at().saturating_duration_since(now()).min(CHECK_PERIOD);
        match self.commands.recv_timeout(pause) {
            Ok(command) => Some(command),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => {
                self.is_stopping = true;
                None
            }
        }
    }

    fn handle_command(&mut self, command: FlusherCommand) {
        match command {
            FlusherCommand::Flush { rows, checkpoint } => {
                let flushed = self.flush(&rows, checkpoint);
                drop(rows);
                if flushed.is_ok() {
                    self.shared.check_disk();
                }
                self.shared.send_to_writer(ReplicaWriterCommand::FlushFinished(flushed));
            }
            FlusherCommand::Copy(step) => {
                let runs = self.write_copies(step);
                self.sweep_replaced_data(runs);
            }
            FlusherCommand::Abandon(generation) => {
                self.unfinished_copies.remove(&generation);
                self.may_have_garbage = true;
            }
            FlusherCommand::Reopen { reopen_count, done } => {
                self.reopen_once(reopen_count);
                let _ = done.send(());
            }
            FlusherCommand::Mend { partition, value, done } => {
                // The caller may have stopped waiting.
                drop(done.send(self.mend(partition, &value)));
            }
            // The caller may have stopped waiting.
            FlusherCommand::Compact { done } => drop(done.send(self.compact())),
            FlusherCommand::Wake => self.may_have_garbage = true,
            FlusherCommand::Stop => self.is_stopping = true,
        }
    }

    /// Writes rows of the memtable. Repeats that while the disk is full, until the store closes.
    fn flush(&mut self, rows: &ChangedRows, checkpoint: WalCheckpoint) -> Result<(), StoreError> {
        let mut pause = Duration::ZERO;
        loop {
            if let Some(why) = &self.fatal_error {
                return Err(why.clone());
            }
            let shared = Arc::clone(&self.shared);
            shared.check_disk();
            let timer = shared.metrics.flush_duration.start_timer();
            let written = shared.engine.write(|txn| {
                write_rows(&txn, rows, AppliedEntries::Trimmed, checkpoint, &*shared)?;
                Ok(txn.commit()?)
            });
            match written {
                Ok(()) => {
                    timer.observe_duration();
                    self.finish_flush(rows);
                    return Ok(());
                }
                Err(EngineError::Full | EngineError::Stopped) => {
                    timer.stop_and_discard();
                    shared.set_backpressure(BackpressureReason::Flush, true);
                    self.reopen_once(shared.engine.reopen_count());
                    if !self.wait_for_space(pause) {
                        return Err(StoreError::Closed);
                    }
                    pause = (pause * 2).clamp(CHECK_PERIOD, RETRY_PAUSE_MAX);
                }
                Err(EngineError::Closed) => return Err(StoreError::Closed),
                Err(EngineError::Failed(reason)) => self.fail(reason),
            }
        }
    }

    /// Removes the flushed rows from the memtable.
    fn finish_flush(&mut self, rows: &ChangedRows) {
        for (generation, stale) in &rows.stale {
            match stale {
                true => self.stale.insert(*generation),
                false => self.stale.remove(generation),
            };
        }
        self.may_have_garbage = true;
        self.shared.memtable.write().flushing = None;
        self.shared.metrics.flushes.inc();
        self.shared.set_backpressure(BackpressureReason::Flush, false);
    }

    /// Writes a step of a copy, and the steps queued behind it.
    ///
    /// While further steps are queued, complete copies wait for an fsync that they share. Returns the number of
    /// runs in which the garbage collection removes as many rows.
    fn write_copies(&mut self, first: CopyStep) -> u64 {
        let mut runs = 0;
        let mut next = Some(first);
        let mut unsynced_copies = Vec::new();
        while let Some(first) = next.take() {
            let steps = self.collect_steps(first);
            runs += steps.iter().map(|step| 1 + step.rows.len() as u64 / GC_ROWS_MAX).sum::<u64>();
            let unfinished = steps.iter().filter(|step| step.completion.is_none());
            self.unfinished_copies.extend(unfinished.map(|step| step.generation));
            // If the engine was reopened after a copy was started, the earlier rows of the copy are lost.
            let reopen_count = self.shared.engine.reopen_count();
            let (steps, lost_steps): (Vec<_>, Vec<_>) =
                steps.into_iter().partition(|step| step.reopen_count == reopen_count);
            self.shared.finish_queued(steps.len() + lost_steps.len());
            lost_steps.into_iter().for_each(|step| drop(step.done.send(Err(StoreError::DiskFull))));

            let complete =
                steps.iter().filter(|step| step.completion.is_some()).count() + unsynced_copies.len();
            next = match self.deferred_command.take() {
                Some(FlusherCommand::Copy(step)) if complete < UNSYNCED_COPIES_MAX => Some(step),
                other => {
                    self.deferred_command = other;
                    None
                }
            };
            let is_synced = complete > 0 && next.is_none();
            let written =
                if steps.is_empty() && !is_synced { Ok(()) } else { self.write_steps(&steps, is_synced) };
            for CopyStep { generation, completion, done, .. } in steps {
                match completion {
                    Some((tag, state)) => unsynced_copies.push((generation, tag, state, done)),
                    // The caller may have stopped waiting.
                    None => drop(done.send(written.clone())),
                }
            }
            if is_synced {
                self.next_copy_sync_at = now() + COPY_SYNC_PERIOD;
            }
            if is_synced || written.is_err() {
                for (generation, tag, state, done) in unsynced_copies.drain(..) {
                    if written.is_ok() {
                        self.shared.memtable.write().staged_copies.insert((generation.partition, tag), state);
                        self.unfinished_copies.remove(&generation);
                    }
                    drop(done.send(written.clone()));
                }
            }
        }
        runs
    }

    /// Removes garbage twice as fast as copies add rows. A node that catches up would otherwise hold its data twice.
    fn sweep_replaced_data(&mut self, runs: u64) {
        for _ in 0..2 * runs {
            if !self.may_have_garbage || !self.sweep(Durability::None) {
                return;
            }
        }
    }

    /// Returns the step with the steps of copies that follow it directly.
    fn collect_steps(&mut self, first: CopyStep) -> Vec<CopyStep> {
        let mut rows = first.rows.len();
        let mut steps = vec![first];
        while steps.len() < COPY_STEPS_MAX && rows < COPY_ROWS_MAX {
            // An unfinished copy sends its next rows only after these are written.
            let may_wait =
                steps.len() < UNSYNCED_COPIES_MAX && steps.iter().all(|step| step.completion.is_some());
            let wait = if may_wait {
                self.next_copy_sync_at.saturating_duration_since(now())
            } else {
                Duration::ZERO
            };
            match self.commands.recv_timeout(wait).ok() {
                Some(FlusherCommand::Copy(step)) => {
                    rows += step.rows.len();
                    steps.push(step);
                }
                Some(FlusherCommand::Wake) => self.may_have_garbage = true,
                other => {
                    self.deferred_command = other;
                    break;
                }
            }
        }
        steps
    }

    /// Writes rows of copies. A synced transaction also makes all earlier steps durable. If the engine is reopened before
    /// that, the earlier steps are lost.
    fn write_steps(&mut self, steps: &[CopyStep], is_synced: bool) -> Result<(), StoreError> {
        let shared = Arc::clone(&self.shared);
        self.write_if_space(|mut txn| {
            txn.set_durability(if is_synced { Durability::Immediate } else { Durability::None })?;
            let copies = steps.iter().map(|step| (step.generation, step.rows.as_slice()));
            write_copies(&txn, copies, &*shared)?;
            Ok(txn.commit()?)
        })?;
        self.stale.extend(steps.iter().map(|step| step.generation));
        Ok(())
    }

    /// Replaces a damaged value. A value in the memtable is newer than the damaged one, which the next flush replaces.
    fn mend(&mut self, partition: Partition, value: &ExportedValue) -> Result<(), StoreError> {
        let shared = Arc::clone(&self.shared);
        let found = shared.memtable.read().find(partition, &value.key);
        let MemtableLookup::Miss(generation) = found else { return Ok(()) };
        self.write_if_space(|txn| {
            mend_value(&txn, generation, value, &*shared)?;
            Ok(txn.commit()?)
        })
    }

    /// Runs a transaction that needs disk space and may be refused.
    fn write_if_space(
        &mut self,
        write: impl FnOnce(WriteTransaction) -> Result<(), EngineError>,
    ) -> Result<(), StoreError> {
        if let Some(why) = &self.fatal_error {
            return Err(why.clone());
        }
        let shared = Arc::clone(&self.shared);
        let capacity = shared.check_disk();
        if capacity != DiskCapacity::AllWrites || shared.is_waiting_for_space() {
            return Err(StoreError::DiskFull);
        }
        match shared.engine.write(write) {
            Ok(()) => Ok(()),
            Err(EngineError::Full | EngineError::Stopped) => {
                self.reopen_once(shared.engine.reopen_count());
                Err(StoreError::DiskFull)
            }
            Err(EngineError::Closed) => Err(StoreError::Closed),
            Err(EngineError::Failed(reason)) => {
                self.fail(reason.clone());
                Err(StoreError::Failed(reason))
            }
        }
    }

    fn fail(&mut self, reason: String) {
        self.shared.disk.fatal(&reason);
        self.fatal_error = Some(StoreError::Failed(reason));
    }

    /// Waits before the next attempt of a flush: for `pause`, or until free space appears. Returns false if the store
    /// is closing. Steps of copies are refused meanwhile.
    ///
    /// After `pause` the flush is attempted even without free space, because it may fit into less space than the
    /// ballast needs, or into free pages of the file.
    fn wait_for_space(&mut self, pause: Duration) -> bool {
        if self.shared.is_closing() {
            return false;
        }
        let deadline = now() + pause;
        let mut capacity = self.shared.check_disk();
        loop {
            let remaining = deadline.saturating_duration_since(now());
            if remaining.is_zero() {
                return true;
            }
            match self.commands.recv_timeout(remaining.min(CHECK_PERIOD)) {
                Ok(FlusherCommand::Copy(CopyStep { done, .. })) => {
                    self.shared.finish_queued(1);
                    drop(done.send(Err(StoreError::DiskFull)));
                }
                Ok(compaction @ FlusherCommand::Compact { .. }) => {
                    self.handle_command(compaction);
                    return true;
                }
                Ok(command) => self.handle_command(command),
                Err(RecvTimeoutError::Timeout) => {
                    let previous = std::mem::replace(&mut capacity, self.shared.check_disk());
                    if previous == DiskCapacity::NoWrites && capacity != DiskCapacity::NoWrites {
                        return true;
                    }
                }
                Err(RecvTimeoutError::Disconnected) => self.is_stopping = true,
            }
            if self.is_stopping || self.shared.is_closing() {
                return false;
            }
        }
    }

    /// Reopens the engine, unless its reopen count differs from `reopen_count`.
    fn reopen_once(&mut self, reopen_count: u64) {
        if self.shared.engine.reopen_count() != reopen_count {
            return;
        }
        if let Err(reason) = self.shared.engine.reopen() {
            return self.fail(format!("it cannot be reopened: {reason}"));
        }
        self.shared.metrics.store.reopened.inc();
        tracing::warn!("the storage engine was reopened after an IO error");
        self.reload_stale();
    }

    fn compact(&mut self) -> Result<Compacted, StoreError> {
        if let Some(why) = &self.fatal_error {
            return Err(why.clone());
        }
        self.shared.is_compacting.store(true, Ordering::Release);
        // The compaction reopens the engine, which ends these copies.
        self.unfinished_copies.clear();
        self.sweep_all();
        let outcome = compact(&self.shared.engine, |txn| Ok(read_committed(txn)?.totals));
        self.shared.is_compacting.store(false, Ordering::Release);
        self.reload_stale();
        self.shared.check_disk();
        outcome
    }

    /// Removes all garbage. Only durable commits let a nearly full disk reuse the pages.
    fn sweep_all(&mut self) {
        for step in 1.. {
            let is_synced = step % UNSYNCED_SWEEPS_MAX == 0;
            if !self.sweep(if is_synced { Durability::Immediate } else { Durability::None }) {
                return;
            }
        }
    }

    /// Garbage collection is not synced, so after a reopen the removed rows may be back.
    fn reload_stale(&mut self) {
        match self.shared.engine.read(read_stale) {
            Ok(stale) => self.stale = stale,
            Err(EngineError::Failed(reason)) => self.fail(reason),
            // The engine was closed, or will be reopened again soon.
            Err(EngineError::Full | EngineError::Stopped | EngineError::Closed) => {}
        }
    }

    /// Removes some garbage rows if a run is due. Only a store that is short of space makes no pauses.
    fn collect_garbage(&mut self) {
        let started = now();
        if started < self.next_sweep_at() || self.is_stopping {
            return;
        }
        let is_short = self.shared.disk.space().is_low;
        // The engine reuses the pages only after a durable commit.
        let has_swept = self.sweep(if is_short { Durability::Immediate } else { Durability::None });
        let is_blocked = !has_swept && self.may_have_garbage;
        let pause = if is_short && !is_blocked {
            Duration::ZERO
        } else if is_blocked || self.shared.is_exporting() {
            GC_PERIOD
        } else {
            GC_PERIOD.min(now().saturating_duration_since(started) * GC_PAUSE_FACTOR)
        };
        self.sweep_pause_end = now() + pause;
    }

    fn next_sweep_at(&self) -> Instant {
        if self.may_have_garbage { self.sweep_pause_end } else { self.sweep_pause_end + GC_PERIOD }
    }

    /// Removes some rows of a garbage generation, if there is one and the disk allows it. Returns whether it did.
    fn sweep(&mut self, durability: Durability) -> bool {
        let shared = Arc::clone(&self.shared);
        if self.fatal_error.is_some() || shared.is_waiting_for_space() || !shared.disk.takes_deletes() {
            return false;
        }
        let garbage = self.find_garbage();
        self.may_have_garbage = garbage.is_some();
        let Some(generation) = garbage else { return false };
        match shared.engine.write(|txn| sweep_generation(txn, generation, durability)) {
            Ok(swept) => {
                shared.metrics.swept_rows.inc_by(swept.rows);
                // Replaced and abandoned copies change no totals. A row has at most one chunk's size.
                shared.disk.count_removed(swept.rows * CHUNK_BYTES as u64);
                if swept.is_finished {
                    self.stale.remove(&generation);
                }
                return true;
            }
            Err(EngineError::Failed(reason)) => self.fail(reason),
            Err(_) => self.reopen_once(shared.engine.reopen_count()),
        }
        false
    }

    /// A garbage generation that is neither in use nor in the memtable.
    fn find_garbage(&mut self) -> Option<DataGeneration> {
        let memtable = self.shared.memtable.read();
        // The table has an installed copy until the next flush. Each search would pass thousands of them.
        self.stale.retain(|generation| !memtable.is_current(*generation));
        let mut stale = self.stale.iter().copied();
        stale.find(|generation| {
            !self.unfinished_copies.contains(generation) && memtable.can_sweep(*generation)
        })
    }
}

impl Drop for Flusher {
    /// Replies to the commands that are still queued.
    fn drop(&mut self) {
        loop {
            match self.deferred_command.take().map_or_else(|| self.commands.try_recv(), Ok) {
                Ok(FlusherCommand::Copy(CopyStep { done, .. })) => {
                    self.shared.finish_queued(1);
                    drop(done.send(Err(StoreError::Closed)));
                }
                Ok(FlusherCommand::Flush { .. }) => {
                    self.shared.send_to_writer(ReplicaWriterCommand::FlushFinished(Err(StoreError::Closed)))
                }
                Ok(_) => {}
                Err(TryRecvError::Empty | TryRecvError::Disconnected) => return,
            }
        }
    }
}
