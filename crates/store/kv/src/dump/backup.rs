//! Reads chosen partitions for a backup. A line after each partition tells the reader that the partition is whole.

use std::collections::BTreeMap;
use std::sync::Arc;

use redb::ReadTransaction;
use ringway_node::ownership::Position;
use ringway_topology::Partition;

use super::format::partition_end_line;
use super::values::{ValueLines, partition_head};
use super::{DumpCounts, READ_BYTES};
use crate::engine::{EngineError, HEADS};
use crate::replica::{DamagedValues, DataGeneration, REPLICA_HEADS, read_state};

/// Position of a backup in the tables.
#[derive(Debug)]
pub(crate) struct BackupCursor {
    /// The partitions that have not begun, each with the log position that its data must have reached.
    waiting: BTreeMap<Partition, Position>,
    current: Option<OpenPartition>,
    /// Where a store of claimed ownership collects the values that it must replace. `None` in derived ownership.
    damaged_values: Option<Arc<DamagedValues>>,
    pub(super) counts: DumpCounts,
}

/// A partition whose values are being read.
#[derive(Debug)]
struct OpenPartition {
    partition: Partition,
    /// The table keys of the remaining values lie between these two.
    after: Vec<u8>,
    end: Vec<u8>,
    /// The number of keys according to the partition's state, in claimed ownership.
    keys: Option<u64>,
    values: ValueLines,
}

impl BackupCursor {
    pub(crate) fn new(
        partitions: BTreeMap<Partition, Position>,
        damaged_values: Option<Arc<DamagedValues>>,
    ) -> Self {
        Self { waiting: partitions, current: None, damaged_values, counts: DumpCounts::default() }
    }

    /// Reads the next lines, like `DumpCursor::read`.
    pub(super) fn read(
        &mut self,
        txn: &ReadTransaction,
        is_old: bool,
    ) -> Result<Option<Vec<u8>>, EngineError> {
        let mut lines = Vec::new();
        while lines.len() < READ_BYTES {
            if let Some(open) = self.current.take() {
                self.current = self.read_values(txn, open, &mut lines)?;
                continue;
            }
            if is_old {
                break;
            }
            let Some((partition, required)) = self.waiting.pop_first() else { break };
            self.current = self.open(txn, partition, required, &mut lines)?;
        }
        Ok(if lines.is_empty() { None } else { Some(lines) })
    }

    pub(super) fn is_finished(&self) -> bool {
        self.current.is_none() && self.waiting.is_empty()
    }

    /// Begins a partition. `None` if the snapshot has no usable copy of it.
    fn open(
        &self,
        txn: &ReadTransaction,
        partition: Partition,
        required: Position,
        lines: &mut Vec<u8>,
    ) -> Result<Option<OpenPartition>, EngineError> {
        let values = ValueLines::default();
        if self.damaged_values.is_none() {
            let after = partition.0.to_be_bytes().to_vec();
            let end = partition.0.saturating_add(1).to_be_bytes().to_vec();
            return Ok(Some(OpenPartition { partition, after, end, keys: None, values }));
        }
        let state = match read_state(txn, partition)? {
            Ok(Some(state)) if state.applied >= required => state,
            // The partition has left this store since the backup began.
            Ok(_) => return Ok(None),
            Err(why) => {
                lines.extend(partition_end_line(partition.0, 0, Some(&format!("its state: {why}"))));
                return Ok(None);
            }
        };
        lines.extend(partition_head(partition, &state).line());
        let generation = DataGeneration { partition, number: state.generation };
        let after = generation.head_key(&[]);
        Ok(Some(OpenPartition {
            partition,
            after,
            end: generation.head_end(),
            keys: Some(state.stats.keys),
            values,
        }))
    }

    /// Adds the next values of a partition. Returns the partition if it may have more.
    fn read_values(
        &mut self,
        txn: &ReadTransaction,
        mut open: OpenPartition,
        lines: &mut Vec<u8>,
    ) -> Result<Option<OpenPartition>, EngineError> {
        let heads = if self.damaged_values.is_some() { REPLICA_HEADS } else { HEADS };
        if let Some(after) = open.values.read(txn, heads, &open.after, Some(&open.end), lines)? {
            open.after = after;
            return Ok(Some(open));
        }
        let DumpCounts { values, corrupt } = open.values.counts;
        self.counts.values += values;
        self.counts.corrupt += corrupt;
        if let Some(damaged_values) = &self.damaged_values {
            // The node replaces these values by copies of other owners, so that the next attempt can succeed.
            for key in &open.values.damaged_keys {
                damaged_values.add(open.partition, key);
            }
        }
        lines.extend(partition_end_line(open.partition.0, values, open.damage().as_deref()));
        Ok(None)
    }
}

impl OpenPartition {
    /// What is wrong with the partition, after its last value.
    fn damage(&self) -> Option<String> {
        let DumpCounts { values, corrupt } = self.values.counts;
        if let Some(key) = self.values.damaged_keys.first() {
            let key = key.escape_ascii();
            return Some(format!("{corrupt} values do not match their checksums, first that of `{key}`"));
        }
        match self.keys {
            Some(keys) if keys != values => Some(format!("it should have {keys} keys, and has {values}")),
            _ => None,
        }
    }
}
