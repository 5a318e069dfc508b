//! The memtable: rows that the engine does not hold yet.
//!
//! The writer adds the rows of each group. If the group has to be durable, the write-ahead log holds it before that.
//! From time to time the writer hands all rows to the flusher and starts with an empty table. Rows stay readable
//! until the engine has committed them. So a reader that looks here first, and in the engine second, never misses a
//! row.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use bytes::Bytes;
use ringway_node::ownership::{CopyTag, Entry};
use ringway_node::{ContentType, Etag, ValueMeta};
use ringway_topology::Partition;

use super::record::{DataGeneration, PartitionState};
use super::requests::RouterHistory;

/// Approximate overhead of a row in memory, in bytes.
const ROW_BYTES: usize = 128;

/// A value as written by the last applied entry of its key.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct MemtableValue {
    pub(crate) etag: Etag,
    pub(crate) content_type: ContentType,
    pub(crate) content: Bytes,
}

impl MemtableValue {
    pub(super) fn meta(&self) -> ValueMeta {
        let (etag, bytes) = (self.etag, self.content.len() as u64);
        ValueMeta { etag, bytes, content_type: self.content_type.clone() }
    }
}

/// A range of entries removed from a partition's log: generation, first and last seq.
pub(super) type Cut = (DataGeneration, u64, u64);

/// Changed rows of the tables, in their latest version. `None` stands for a deleted row.
#[derive(Debug, Default)]
pub(super) struct ChangedRows {
    pub(super) round: Option<u64>,
    /// Encoded acceptor records.
    pub(super) acceptors: BTreeMap<Partition, Vec<u8>>,
    pub(super) states: BTreeMap<Partition, Option<PartitionState>>,
    /// Whether the generation is garbage.
    pub(super) stale: BTreeMap<DataGeneration, bool>,
    /// Ranges to remove from the log before `entries` are added.
    pub(super) cuts: Vec<Cut>,
    pub(super) entries: BTreeMap<(DataGeneration, u64), Arc<Entry>>,
    /// Keys are those of [`DataGeneration::head_key`].
    pub(super) values: BTreeMap<Vec<u8>, Option<Arc<MemtableValue>>>,
    pub(super) routers: BTreeMap<(DataGeneration, u128), Option<Arc<RouterHistory>>>,
    /// Approximate size in memory, in bytes. Replaced rows still count.
    pub(super) bytes: usize,
    /// Size of the data that installed copies replace. The garbage collection may remove it after the flush.
    pub(super) replaced_bytes: u64,
}

impl ChangedRows {
    pub(super) fn set_round(&mut self, round: u64) {
        self.round = Some(round);
        self.bytes += ROW_BYTES;
    }

    pub(super) fn set_acceptor(&mut self, partition: Partition, record: Vec<u8>) {
        self.bytes += record.len() + ROW_BYTES;
        self.acceptors.insert(partition, record);
    }

    pub(super) fn set_state(&mut self, partition: Partition, state: Option<PartitionState>) {
        if self.states.insert(partition, state).is_none() {
            self.bytes += ROW_BYTES;
        }
    }

    pub(super) fn set_stale(&mut self, generation: DataGeneration, stale: bool) {
        self.bytes += ROW_BYTES;
        self.stale.insert(generation, stale);
    }

    pub(super) fn put_entry(&mut self, generation: DataGeneration, entry: Arc<Entry>) {
        self.bytes += entry.bytes() + ROW_BYTES;
        self.entries.insert((generation, entry.position.seq), entry);
    }

    /// Removes a range of entries from the log: from this table, and by the next flush from the engine.
    pub(super) fn cut(&mut self, cut: Cut) {
        let (generation, first, last) = cut;
        let removed: Vec<_> =
            self.entries.range((generation, first)..=(generation, last)).map(|(key, _)| *key).collect();
        for key in removed {
            self.entries.remove(&key);
        }
        match self.cuts.last_mut() {
            // Successive trims become one range.
            Some((of, _, end)) if *of == generation && end.checked_add(1) == Some(first) => *end = last,
            _ => {
                self.bytes += ROW_BYTES;
                self.cuts.push(cut);
            }
        }
    }

    pub(super) fn put_value(&mut self, head_key: Vec<u8>, value: Option<Arc<MemtableValue>>) {
        self.bytes += head_key.len() + value.as_ref().map_or(0, |value| value.content.len()) + ROW_BYTES;
        self.values.insert(head_key, value);
    }

    pub(super) fn put_router(
        &mut self,
        generation: DataGeneration,
        id: u128,
        router: Option<Arc<RouterHistory>>,
    ) {
        self.bytes += router.as_ref().map_or(0, |router| router.results.len() * ROW_BYTES / 2) + ROW_BYTES;
        self.routers.insert((generation, id), router);
    }

    /// Whether these rows apply an entry of the partition's current data.
    pub(super) fn is_applied(&self, generation: DataGeneration, seq: u64) -> bool {
        let state = self.states.get(&generation.partition).copied().flatten();
        state.is_some_and(|state| state.generation == generation.number && seq <= state.applied.seq)
    }

    /// Adds the rows of a later group.
    fn merge(&mut self, later: Self) {
        self.bytes += later.bytes;
        self.replaced_bytes += later.replaced_bytes;
        if later.round.is_some() {
            self.round = later.round;
        }
        self.acceptors.extend(later.acceptors);
        self.states.extend(later.states);
        self.stale.extend(later.stale);
        later.cuts.into_iter().for_each(|cut| self.cut(cut));
        self.entries.extend(later.entries);
        self.values.extend(later.values);
        self.routers.extend(later.routers);
    }
}

/// The result of a lookup in the memtable.
#[derive(Debug)]
pub(super) enum MemtableLookup {
    /// The memtable has the value, or knows that there is none.
    Hit(Option<Arc<MemtableValue>>),
    /// The memtable does not have the row. The engine may have it, under this generation.
    Miss(DataGeneration),
}

/// Id of a staged copy.
pub(super) type StagedCopyId = (Partition, CopyTag);

/// The memtable, shared by writer, flusher and readers.
#[derive(Debug, Default)]
pub(super) struct Memtable(RwLock<MemtableContent>);

/// Content of the memtable. Under the lock it is consistent: the state between two groups.
#[derive(Debug, Default)]
pub(super) struct MemtableContent {
    /// Rows added since the last flush began.
    pub(super) active: ChangedRows,
    /// Rows that the flusher is writing to the engine.
    pub(super) flushing: Option<Arc<ChangedRows>>,
    /// The current generation of each partition that has data here.
    pub(super) current_generations: BTreeMap<Partition, u64>,
    /// Complete staged copies, with the state that their partition gets at installation. Their rows are durable in
    /// the engine, but this map is only in memory: after a restart, the protocol starts its copies again.
    pub(super) staged_copies: BTreeMap<StagedCopyId, PartitionState>,
}

impl Memtable {
    pub(super) fn new(states: &BTreeMap<Partition, PartitionState>) -> Self {
        let current_generations =
            states.iter().map(|(partition, state)| (*partition, state.generation)).collect();
        Self(RwLock::new(MemtableContent { current_generations, ..MemtableContent::default() }))
    }

    pub(super) fn read(&self) -> RwLockReadGuard<'_, MemtableContent> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn write(&self) -> RwLockWriteGuard<'_, MemtableContent> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }
}

impl MemtableContent {
    /// Looks a key up.
    pub(super) fn find(&self, partition: Partition, key: &[u8]) -> MemtableLookup {
        let Some(&number) = self.current_generations.get(&partition) else {
            return MemtableLookup::Hit(None);
        };
        let generation = DataGeneration { partition, number };
        let head_key = generation.head_key(key);
        match self.value(&head_key) {
            Some(value) => MemtableLookup::Hit(value.clone()),
            None => MemtableLookup::Miss(generation),
        }
    }

    /// Whether changes of a partition's data are in the memtable. Every such change also changes the partition's state.
    pub(super) fn has_changes_of(&self, partition: Partition) -> bool {
        let changes = |rows: &ChangedRows| rows.states.contains_key(&partition);
        changes(&self.active) || self.flushing.as_deref().is_some_and(changes)
    }

    /// The row of a value, if the memtable has it.
    pub(super) fn value(&self, head_key: &[u8]) -> Option<&Option<Arc<MemtableValue>>> {
        let flushing = || self.flushing.as_ref().and_then(|rows| rows.values.get(head_key));
        self.active.values.get(head_key).or_else(flushing)
    }

    /// The row of a router, if the memtable has it.
    pub(super) fn router(&self, key: &(DataGeneration, u128)) -> Option<&Option<Arc<RouterHistory>>> {
        let flushing = || self.flushing.as_ref().and_then(|rows| rows.routers.get(key));
        self.active.routers.get(key).or_else(flushing)
    }

    /// Adds the rows of a group, and removes the staged copies that the group installed or dropped.
    pub(super) fn add(
        &mut self,
        rows: ChangedRows,
        removed_copies: impl IntoIterator<Item = (StagedCopyId, u64)>,
    ) {
        for (partition, state) in &rows.states {
            match state {
                Some(state) => self.current_generations.insert(*partition, state.generation),
                None => self.current_generations.remove(partition),
            };
        }
        for (copy_id, generation) in removed_copies {
            if self.staged_copies.get(&copy_id).is_some_and(|copy| copy.generation == generation) {
                self.staged_copies.remove(&copy_id);
            }
        }
        self.active.merge(rows);
    }

    /// Returns all rows for a flush, and starts an empty table. No flush may be in progress.
    pub(super) fn freeze(&mut self) -> Arc<ChangedRows> {
        debug_assert!(self.flushing.is_none(), "one flush at a time");
        let rows = Arc::new(std::mem::take(&mut self.active));
        self.flushing = Some(Arc::clone(&rows));
        rows
    }

    /// Whether the generation has the data of its partition.
    pub(super) fn is_current(&self, generation: DataGeneration) -> bool {
        self.current_generations.get(&generation.partition) == Some(&generation.number)
    }

    /// Whether the rows of a garbage generation can be removed: neither the memtable nor a staged copy refers to them.
    pub(super) fn can_sweep(&self, generation: DataGeneration) -> bool {
        let DataGeneration { partition, number } = generation;
        let has_row = |rows: &ChangedRows| rows.stale.contains_key(&generation);
        !self.is_current(generation)
            && !has_row(&self.active)
            && !self.flushing.as_deref().is_some_and(has_row)
            && !self
                .staged_copies
                .iter()
                .any(|((of, _), state)| *of == partition && state.generation == number)
    }
}
