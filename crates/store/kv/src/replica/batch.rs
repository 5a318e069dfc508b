//! Computes the rows that a group of batches changes.
//!
//! Nothing is written here. The result has the changes for the log, the rows for the memtable, and new totals. The
//! writer then writes the changes to the log, if the group has to be durable, and adds the rows to the memtable.
//! Conditions and repeated requests are evaluated here. Their results depend only on earlier entries, so every
//! replica computes the same rows.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use ringway_node::ownership::{
    Acceptor, Applied, CopyTag, DiskBatch, DiskOp, Entry, Op, Position, RequestId, Written,
};
use ringway_node::replica::{WriteOp, WriteResult};
use ringway_node::{ContentType, Etag, Precondition, PutOutcome};
use ringway_topology::Partition;

use super::memory::{ChangedRows, MemtableValue, StagedCopyId};
use super::ops::{LoggedChange, WalPayload};
use super::record::{DataGeneration, PartitionState, encode_acceptor};
use super::requests::{ROUTERS_CHECK, RequestStatus, idle_routers};
use super::view::{StoredValueInfo, WriterView};
use crate::engine::EngineError;
use crate::record::{Totals, content_checksum};

/// The writer's copy of the committed states, which saves reading them for every batch.
#[derive(Debug, Clone, Default)]
pub(super) struct CommittedStates {
    /// State of the data of every partition.
    pub(super) states: BTreeMap<Partition, PartitionState>,
    /// Sums over all partitions. `next_id` keeps the value that it had at the start of the process.
    pub(super) totals: Totals,
}

/// Events to count in the metrics once the group is written.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Counts {
    /// The number of entries applied.
    pub(super) applied: u64,
    /// The number of applied entries that repeat a request: its first result is returned.
    pub(super) repeats: u64,
    /// The number of entries refused because their request may have been applied before and then forgotten.
    pub(super) too_old: u64,
    /// The number of routers forgotten because they were idle or too many.
    pub(super) routers_forgotten: u64,
}

/// Collects the changes of one group.
pub(super) struct GroupBuilder<'a> {
    committed: &'a CommittedStates,
    view: &'a WriterView<'a>,
    /// Copies that may be installed.
    staged_copies: &'a BTreeMap<StagedCopyId, PartitionState>,
    next_id: &'a dyn Fn() -> u64,
    payload: WalPayload,
    rows: ChangedRows,
    removed_copies: Vec<(StagedCopyId, u64)>,
    counts: Counts,
}

/// The changes of one group.
#[derive(Debug, Default)]
pub(super) struct GroupChanges {
    /// The changes, encoded for the log.
    pub(super) payload: WalPayload,
    /// The changed rows of the tables.
    pub(super) rows: ChangedRows,
    /// Staged copies that were installed or dropped, with their generations. The generations are necessary because
    /// another copy may meanwhile have been finished under the same tag.
    pub(super) removed_copies: Vec<(StagedCopyId, u64)>,
    pub(super) totals: Totals,
    pub(super) counts: Counts,
}

impl CommittedStates {
    /// Takes over the partition states of a written group.
    pub(super) fn take_over(&mut self, states: &BTreeMap<Partition, Option<PartitionState>>, totals: Totals) {
        for (partition, state) in states {
            match state {
                Some(state) => self.states.insert(*partition, *state),
                None => self.states.remove(partition),
            };
        }
        self.totals = totals;
    }
}

/// Fails unless `condition`. A batch that contradicts the stored data is a fault of the protocol, and the store must
/// not continue after it.
fn ensure(condition: bool, partition: Partition, violation: &str) -> Result<(), EngineError> {
    if condition {
        return Ok(());
    }
    Err(EngineError::Failed(format!("a batch contradicts the disk: partition {partition}: {violation}")))
}

impl<'a> GroupBuilder<'a> {
    pub(super) fn new(
        committed: &'a CommittedStates,
        view: &'a WriterView<'a>,
        staged_copies: &'a BTreeMap<StagedCopyId, PartitionState>,
        next_id: &'a dyn Fn() -> u64,
    ) -> Self {
        let (payload, rows, removed_copies, counts) = Default::default();
        Self { committed, view, staged_copies, next_id, payload, rows, removed_copies, counts }
    }

    /// Adds one batch. Copies with a generation of `next_generation` or more were started after the batch was queued,
    /// so the batch must not drop them.
    pub(super) fn add_batch(
        &mut self,
        batch: &DiskBatch,
        next_generation: u64,
    ) -> Result<Written, EngineError> {
        let mut applied = Vec::new();
        for op in &batch.ops {
            match op {
                DiskOp::Acceptor { partition, state } => self.acceptor(*partition, state),
                DiskOp::Round(round) => self.round(*round),
                DiskOp::Log { partition, keep_through, entries } => {
                    self.log(*partition, *keep_through, entries)?;
                }
                DiskOp::Apply { partition, entries } => self.apply(*partition, entries, &mut applied)?,
                DiskOp::Trim { partition, through } => self.trim(*partition, *through)?,
                DiskOp::Adopt { partition, tag, base } => self.install_staged_copy(*partition, tag, *base)?,
                DiskOp::Drop { partition } => self.drop_data(*partition, next_generation),
            }
        }
        Ok(Written { ticket: batch.ticket, applied })
    }

    /// Adds a change read from the log. The results have no recipient after a restart.
    pub(super) fn redo(&mut self, change: &LoggedChange) -> Result<(), EngineError> {
        match change {
            LoggedChange::Acceptor { partition, state } => self.acceptor(*partition, state),
            LoggedChange::Round(round) => self.round(*round),
            LoggedChange::Log { partition, keep_through, entries } => {
                self.log(*partition, *keep_through, entries)?;
            }
            LoggedChange::Apply { partition, through } => self.apply_through(*partition, *through)?,
            LoggedChange::Trim { partition, through } => self.trim(*partition, *through)?,
            LoggedChange::Adopt { partition, copy } => self.install_copy(*partition, *copy),
            // A restart forgets all staged copies, so there is none to drop.
            LoggedChange::Drop { partition } => self.drop_data(*partition, 0),
        }
        Ok(())
    }

    /// Returns the changes of the group.
    pub(super) fn finish(self) -> GroupChanges {
        let Self { committed, payload, rows, removed_copies, counts, .. } = self;
        let mut totals = committed.totals;
        for (partition, state) in &rows.states {
            if let Some(PartitionState { stats, .. }) = committed.states.get(partition) {
                totals.keys = totals.keys.saturating_sub(stats.keys);
                totals.value_bytes = totals.value_bytes.saturating_sub(stats.value_bytes);
            }
            if let Some(PartitionState { stats, .. }) = state {
                totals.keys = totals.keys.saturating_add(stats.keys);
                totals.value_bytes = totals.value_bytes.saturating_add(stats.value_bytes);
            }
        }
        GroupChanges { payload, rows, removed_copies, totals, counts }
    }

    fn state(&self, partition: Partition) -> Option<PartitionState> {
        match self.rows.states.get(&partition) {
            Some(state) => *state,
            None => self.committed.states.get(&partition).copied(),
        }
    }

    fn acceptor(&mut self, partition: Partition, state: &Acceptor) {
        self.payload.acceptor(partition, state);
        self.rows.set_acceptor(partition, encode_acceptor(partition, state));
    }

    fn round(&mut self, round: u64) {
        self.payload.round(round);
        self.rows.set_round(round);
    }

    fn log(
        &mut self,
        partition: Partition,
        keep_through: u64,
        entries: &[Arc<Entry>],
    ) -> Result<(), EngineError> {
        let mut state = self.state(partition).unwrap_or_else(|| PartitionState::new((self.next_id)()));
        let generation = DataGeneration { partition, number: state.generation };
        ensure(keep_through >= state.applied.seq, partition, "it cuts an applied entry")?;
        ensure(keep_through <= state.last, partition, "it keeps entries that are not there")?;
        if keep_through < state.last {
            self.rows.cut((generation, keep_through + 1, state.last));
            state.last = keep_through;
        }
        for entry in entries {
            ensure(entry.position.seq == state.last + 1, partition, "the log would have a gap")?;
            self.rows.put_entry(generation, Arc::clone(entry));
            state.last = entry.position.seq;
        }
        self.payload.log(partition, keep_through, entries);
        self.rows.set_state(partition, Some(state));
        Ok(())
    }

    fn trim(&mut self, partition: Partition, through: Position) -> Result<(), EngineError> {
        let Some(mut state) = self.state(partition) else {
            return ensure(through == Position::ZERO, partition, "it trims a log that is not there");
        };
        ensure(through <= state.applied, partition, "it trims what is not applied")?;
        if through <= state.trimmed {
            return Ok(());
        }
        let generation = DataGeneration { partition, number: state.generation };
        self.rows.cut((generation, state.trimmed.seq + 1, through.seq));
        state.trimmed = through;
        self.payload.trim(partition, through);
        self.rows.set_state(partition, Some(state));
        Ok(())
    }

    fn install_staged_copy(
        &mut self,
        partition: Partition,
        tag: &CopyTag,
        base: Position,
    ) -> Result<(), EngineError> {
        let copy_id = (partition, tag.clone());
        let is_removed = self.removed_copies.iter().any(|(gone, _)| *gone == copy_id);
        let Some(&copy) = self.staged_copies.get(&copy_id).filter(|_| !is_removed) else {
            return ensure(false, partition, "the copy to install was never finished");
        };
        ensure(copy.applied == base, partition, "the copy to install was taken at another position")?;
        self.removed_copies.push((copy_id, copy.generation));
        self.install_copy(partition, copy);
        Ok(())
    }

    /// Replaces the partition's data by a staged copy, and marks the old data as garbage.
    fn install_copy(&mut self, partition: Partition, copy: PartitionState) {
        if let Some(old) = self.state(partition) {
            self.rows.set_stale(DataGeneration { partition, number: old.generation }, true);
            self.rows.replaced_bytes += old.stats.bytes();
        }
        self.rows.set_stale(DataGeneration { partition, number: copy.generation }, false);
        self.payload.adopt(partition, &copy);
        self.rows.set_state(partition, Some(copy));
    }

    fn drop_data(&mut self, partition: Partition, next_generation: u64) {
        let dropped_copies = self
            .staged_copies
            .iter()
            .filter(|((of, _), copy)| *of == partition && copy.generation < next_generation);
        self.removed_copies.extend(dropped_copies.map(|(copy_id, copy)| (copy_id.clone(), copy.generation)));
        if let Some(old) = self.state(partition) {
            self.rows.set_stale(DataGeneration { partition, number: old.generation }, true);
            self.rows.set_state(partition, None);
        }
        self.payload.drop_data(partition);
    }

    /// Applies entries of the partition's log up to `through`, as the store did before a restart.
    fn apply_through(&mut self, partition: Partition, through: u64) -> Result<(), EngineError> {
        let Some(state) = self.state(partition) else {
            return ensure(false, partition, "it applies what is not in the log");
        };
        let generation = DataGeneration { partition, number: state.generation };
        let entries =
            (state.applied.seq + 1..=through).map(|seq| self.view.entry(&self.rows, generation, seq));
        let entries = entries.collect::<Result<Vec<_>, _>>()?;
        self.apply(partition, &entries, &mut Vec::new())
    }

    fn apply(
        &mut self,
        partition: Partition,
        entries: &[Arc<Entry>],
        applied: &mut Vec<Applied>,
    ) -> Result<(), EngineError> {
        let Some(mut state) = self.state(partition) else {
            return ensure(entries.is_empty(), partition, "it applies what is not in the log");
        };
        for entry in entries {
            let seq = entry.position.seq;
            ensure(seq == state.applied.seq + 1, partition, "it does not apply the next entry")?;
            ensure(seq <= state.last, partition, "it applies what is not in the log")?;
            let result = match &entry.op {
                Op::Empty => Arc::default(),
                Op::Write { request, payload } => {
                    let op = WriteOp::decode(payload).map_err(|why| {
                        EngineError::Failed(format!(
                            "entry {seq} of partition {partition} cannot be applied: {why}. Run the version \
                             that its primary runs"
                        ))
                    })?;
                    self.begin_write(partition, seq, &mut state).apply(request.as_ref(), op)?
                }
            };
            state.applied = entry.position;
            self.counts.applied += 1;
            applied.push(Applied { partition, seq, result });
        }
        self.payload.apply(partition, state.applied.seq);
        self.rows.set_state(partition, Some(state));
        Ok(())
    }

    fn begin_write<'w>(
        &'w mut self,
        partition: Partition,
        seq: u64,
        state: &'w mut PartitionState,
    ) -> WriteApplication<'w> {
        let generation = DataGeneration { partition, number: state.generation };
        let Self { view, rows, counts, .. } = self;
        WriteApplication { generation, seq, state, view, rows, counts }
    }
}

/// One write while it is applied.
struct WriteApplication<'a> {
    generation: DataGeneration,
    seq: u64,
    state: &'a mut PartitionState,
    view: &'a WriterView<'a>,
    rows: &'a mut ChangedRows,
    counts: &'a mut Counts,
}

impl WriteApplication<'_> {
    /// Applies the write, unless its request was applied before, or may have been. Remembers the result of a request.
    fn apply(&mut self, request: Option<&RequestId>, op: WriteOp) -> Result<Arc<[u8]>, EngineError> {
        self.state.clock = self.state.clock.max(op.stamp());
        let Some(request) = request else { return Ok(self.evaluate(op)?.encode()) };
        let found = self.view.router(self.rows, self.generation, request.router)?;
        let is_new = found.is_none();
        let mut router = found.map(Arc::unwrap_or_clone).unwrap_or_default();
        let result = match router.status_of(request) {
            RequestStatus::Repeat(result) => {
                self.counts.repeats += 1;
                result
            }
            RequestStatus::TooOld => {
                self.counts.too_old += 1;
                WriteResult::Forgotten.encode()
            }
            RequestStatus::New => {
                let result = self.evaluate(op)?.encode();
                router.remember(request, self.state.clock, Arc::clone(&result));
                result
            }
        };
        router.forget_old_results(request, self.state.clock);
        self.rows.put_router(self.generation, request.router, Some(Arc::new(router)));
        if is_new {
            self.state.routers += 1;
            self.forget_idle_routers()?;
        }
        Ok(result)
    }

    /// Forgets idle routers each time the number of routers reaches a multiple of [`ROUTERS_CHECK`].
    fn forget_idle_routers(&mut self) -> Result<(), EngineError> {
        if !self.state.routers.is_multiple_of(ROUTERS_CHECK) {
            return Ok(());
        }
        let seen = self.view.routers_seen(self.rows, self.generation)?;
        let idle = idle_routers(seen, self.state.clock);
        for id in &idle {
            self.rows.put_router(self.generation, *id, None);
        }
        self.state.routers = self.state.routers.saturating_sub(idle.len() as u64);
        self.counts.routers_forgotten += idle.len() as u64;
        Ok(())
    }

    /// Applies the write if its condition holds.
    fn evaluate(&mut self, op: WriteOp) -> Result<WriteResult, EngineError> {
        let (WriteOp::Put { key, condition, .. } | WriteOp::Delete { key, condition, .. }) = &op;
        let head_key = self.generation.head_key(key);
        let current = self.view.value(self.rows, &head_key)?;
        if let Some(unmet) = self.check_condition(condition, current.as_ref())? {
            return Ok(unmet);
        }
        let existed = current.is_some();
        self.subtract_stats(key, current);
        match op {
            WriteOp::Put { key, value, content_type, .. } => {
                let etag = self.put(head_key, &key, value, content_type);
                Ok(WriteResult::Put(PutOutcome { etag, created: !existed }))
            }
            WriteOp::Delete { .. } => {
                self.rows.put_value(head_key, None);
                Ok(if existed { WriteResult::Deleted } else { WriteResult::Absent })
            }
        }
    }

    fn put(&mut self, head_key: Vec<u8>, key: &[u8], content: Bytes, content_type: ContentType) -> Etag {
        let etag = Etag { version: self.seq, checksum: content_checksum(&content) };
        let stats = &mut self.state.stats;
        stats.keys = stats.keys.saturating_add(1);
        stats.key_bytes = stats.key_bytes.saturating_add(key.len() as u64);
        stats.value_bytes = stats.value_bytes.saturating_add(content.len() as u64);
        self.rows.put_value(head_key, Some(Arc::new(MemtableValue { etag, content_type, content })));
        etag
    }

    /// Evaluates the condition. Returns `None` if it holds.
    ///
    /// A damaged value can be replaced or deleted without a condition. With a condition, this replica cannot know the
    /// result of the other replicas, so the store must fail.
    fn check_condition(
        &self,
        condition: &Precondition,
        current: Option<&StoredValueInfo>,
    ) -> Result<Option<WriteResult>, EngineError> {
        if condition.is_none() {
            return Ok(None);
        }
        let current = match current {
            None => None,
            Some(Ok((etag, _))) => Some(*etag),
            Some(Err(why)) => {
                return Err(EngineError::Failed(format!(
                    "entry {} of partition {} depends on a damaged value: {why}. The partition counts as lost \
                     on this disk: move the data directory away and start this node as a new one",
                    self.seq, self.generation.partition
                )));
            }
        };
        let unmet = condition.check(current.as_ref()).err();
        Ok(unmet.map(|unmet| WriteResult::Unmet { unmet, current }))
    }

    /// Subtracts a replaced or deleted value from the partition's statistics.
    fn subtract_stats(&mut self, key: &[u8], current: Option<StoredValueInfo>) {
        let Some(current) = current else { return };
        let bytes = current.map_or(0, |(_, bytes)| bytes);
        // The numbers on disk may be damaged. An overflow must not end the writer.
        let stats = &mut self.state.stats;
        stats.keys = stats.keys.saturating_sub(1);
        stats.key_bytes = stats.key_bytes.saturating_sub(key.len() as u64);
        stats.value_bytes = stats.value_bytes.saturating_sub(bytes);
    }
}
