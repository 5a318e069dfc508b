//! Reads a whole store for a dump, partition by partition.

use std::collections::BTreeSet;

use redb::{ReadTransaction, ReadableTable};
use ringway_node::ownership::{Acceptor, Claim, Copy};
use ringway_topology::{Partition, StoreId};
use serde_json::json;

use super::format::{DumpClaim, DumpCluster, DumpSource, PartitionHead, end_line, mark_first_line};
use super::values::{PARTITION_BYTES, ValueLines, next_partition, partition_head, put_line};
use super::{DumpCounts, NodeDump, READ_BYTES};
use crate::engine::{EngineError, HEADS};
use crate::replica::{
    ACCEPTORS, DataGeneration, LogEnd, PartitionState, REPLICA_HEADS, STATES, open_if_exists, read_acceptor,
    read_log_end, read_state,
};

/// Position of a dump in the tables.
#[derive(Debug, Default)]
pub(crate) struct DumpCursor {
    /// The database lacks the changes of the write-ahead log, so the dump vouches for no partition.
    pub(super) lacks_writes: bool,
    stage: DumpStage,
    has_first_line: bool,
    values: ValueLines,
    /// `None` if the dump cannot say what it covers.
    coverage: Option<Coverage>,
}

/// The partitions that a dump covers so far.
#[derive(Debug)]
struct Coverage {
    cluster: DumpCluster,
    store: StoreId,
    partitions: BTreeSet<Partition>,
}

/// What the dump reads next.
#[derive(Debug, Clone)]
enum DumpStage {
    /// Values of derived ownership after this table key, or from this partition on if the key ends there.
    Derived(Vec<u8>),
    /// The first partition of claimed ownership with at least this number.
    Partition(u32),
    /// Values of one partition after this table key.
    Values(DataGeneration, Vec<u8>),
    /// The line after all others.
    End,
    Done,
}

impl DumpCursor {
    /// A dump that does not say what it covers, without some partitions of derived ownership.
    pub(crate) fn without(left_out: BTreeSet<Partition>) -> Self {
        Self { values: ValueLines::without(left_out), ..Self::default() }
    }

    pub(crate) fn of_node(NodeDump { cluster, store, owned, left_out }: NodeDump) -> Self {
        Self { coverage: Some(Coverage { cluster, store, partitions: owned }), ..Self::without(left_out) }
    }

    /// Reads the next lines: at least [`READ_BYTES`] bytes, or all that remain. `None` after the last line. From an old
    /// snapshot, reads no further than to the end of the partition.
    pub(super) fn read(
        &mut self,
        txn: &ReadTransaction,
        is_old: bool,
    ) -> Result<Option<Vec<u8>>, EngineError> {
        let mut lines = Vec::new();
        while lines.len() < READ_BYTES && !(is_old && self.stage.is_between_partitions()) {
            self.stage = match std::mem::replace(&mut self.stage, DumpStage::Done) {
                DumpStage::Derived(after) => {
                    let end = if is_old { next_partition(&after) } else { None };
                    match (self.values.read(txn, HEADS, &after, end.as_deref(), &mut lines)?, end) {
                        (Some(after), _) => DumpStage::Derived(after),
                        (None, Some(end)) => DumpStage::Derived(end),
                        (None, None) => DumpStage::Partition(0),
                    }
                }
                DumpStage::Partition(from) => match first_partition(txn, from)? {
                    Some(partition) => self.begin_partition(txn, partition, &mut lines)?,
                    None => DumpStage::End,
                },
                DumpStage::Values(generation, after) => {
                    let end = generation.head_end();
                    match self.values.read(txn, REPLICA_HEADS, &after, Some(&end), &mut lines)? {
                        Some(after) => DumpStage::Values(generation, after),
                        None => DumpStage::after(generation.partition),
                    }
                }
                DumpStage::End => {
                    lines.extend(self.last_lines());
                    DumpStage::Done
                }
                DumpStage::Done => break,
            };
        }
        if lines.is_empty() {
            return Ok(None);
        }
        if !std::mem::replace(&mut self.has_first_line, true) {
            mark_first_line(&mut lines);
        }
        Ok(Some(lines))
    }

    pub(super) fn is_finished(&self) -> bool {
        matches!(self.stage, DumpStage::Done)
    }

    pub(super) fn counts(&self) -> DumpCounts {
        self.values.counts
    }

    pub(super) fn last_lines(&self) -> Vec<u8> {
        let mut lines = Vec::new();
        if let Some(Coverage { cluster, store, partitions }) = &self.coverage {
            let source = DumpSource::Node { store: *store, left_out: self.values.skipped_partitions };
            lines = cluster.coverage_line(source, partitions.iter().map(|partition| partition.0));
        }
        let DumpCounts { values, corrupt } = self.values.counts;
        lines.extend(end_line(values + corrupt));
        lines
    }

    /// Adds the line about a partition. A store that has dropped the data still tells who owns the partition now.
    fn begin_partition(
        &mut self,
        txn: &ReadTransaction,
        partition: Partition,
        lines: &mut Vec<u8>,
    ) -> Result<DumpStage, EngineError> {
        let acceptor = if self.lacks_writes { None } else { read_acceptor(txn, partition)? };
        let state = match read_state(txn, partition)? {
            Ok(Some(state)) => state,
            Ok(None) => {
                let claim = self.vouch(partition, acceptor, None);
                if claim.is_some() {
                    lines.extend(
                        PartitionHead { partition: partition.0, claim, ..PartitionHead::default() }.line(),
                    );
                }
                return Ok(DumpStage::after(partition));
            }
            Err(why) => {
                self.values.counts.corrupt += 1;
                put_line(lines, &json!({ "partition": partition.0, "corrupt": format!("its state: {why}") }));
                return Ok(DumpStage::after(partition));
            }
        };
        let head = match read_log_end(txn, partition, state)? {
            Ok(LogEnd { state, values }) => {
                self.values.unapplied = values;
                let claim = self.vouch(partition, acceptor, Some(&state));
                PartitionHead { claim, ..partition_head(partition, &state) }
            }
            Err(why) => {
                tracing::warn!(%partition, why, "the dump lacks the last writes, and counts in no quorum");
                partition_head(partition, &state)
            }
        };
        lines.extend(head.line());
        let generation = DataGeneration { partition, number: state.generation };
        Ok(DumpStage::Values(generation, generation.head_key(&[])))
    }

    /// Records that the dump has all that this store knows of a partition. Returns the store's claim.
    fn vouch(
        &mut self,
        partition: Partition,
        acceptor: Option<Acceptor>,
        state: Option<&PartitionState>,
    ) -> Option<DumpClaim> {
        let coverage = self.coverage.as_mut()?;
        let Acceptor { claim, accepted, copy, .. } = acceptor?;
        let claim = claim?;
        let is_owner = copy == Copy::Owned && claim.owners.iter().any(|owner| owner.store == coverage.store);
        // An owner whose log is empty has never heard from a primary, and may lack any number of values.
        if is_owner && state.is_some_and(|state| state.last > 0) {
            coverage.partitions.insert(partition);
        }
        let stores = |claim: &Claim| claim.owners.iter().map(|owner| owner.store.to_string()).collect();
        Some(DumpClaim {
            epoch: claim.epoch.0,
            end: (claim.end.epoch.0, claim.end.seq),
            owners: stores(&claim),
            next_owners: accepted.map(|(_, next)| stores(&next)),
        })
    }
}

/// The first partition from this number on with data or with an acceptor's record.
fn first_partition(txn: &ReadTransaction, from: u32) -> Result<Option<Partition>, EngineError> {
    let mut firsts = Vec::new();
    for definition in [STATES, ACCEPTORS] {
        let Some(table) = open_if_exists(txn, definition)? else { continue };
        let row = table.range(from..)?.next().transpose()?;
        firsts.extend(row.map(|(number, _)| Partition(number.value())));
    }
    Ok(firsts.into_iter().min())
}

impl DumpStage {
    /// The stage after the last value of a partition of claimed ownership.
    fn after(partition: Partition) -> Self {
        partition.0.checked_add(1).map_or(Self::End, Self::Partition)
    }

    /// Whether the dump can continue with another snapshot.
    fn is_between_partitions(&self) -> bool {
        match self {
            Self::Derived(after) => after.len() <= PARTITION_BYTES,
            Self::Partition(_) | Self::End | Self::Done => true,
            Self::Values(..) => false,
        }
    }
}

impl Default for DumpStage {
    fn default() -> Self {
        Self::Derived(Vec::new())
    }
}
