//! Writes the rows of the memtable to the engine.

use redb::{ReadableTable, WriteTransaction};
use ringway_node::replica::ExportedValue;
use ringway_topology::Partition;

use super::memory::{ChangedRows, MemtableValue};
use super::record::{DataGeneration, PartitionState, WalCheckpoint, encode_entry, encode_round, pieces};
use super::tables::{META_ROUND, META_WAL, ReplicaTables, log_range};
use crate::engine::{EngineError, META_TOTALS};
use crate::record::{Totals, ValueContent, ValueHead};

/// Hands out ids for chunks and generations.
pub(super) trait Ids {
    /// An id that was never handed out before.
    fn next(&self) -> u64;
    /// Every id handed out so far is lower than this one.
    fn peek_next(&self) -> u64;
}

/// What the database keeps of the log entries that are applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AppliedEntries {
    /// They stay until the protocol trims them.
    Kept,
    /// The stored logs are trimmed up to the applied entry, so that a value is written only once. The protocol has the
    /// entries in memory, for owners that lag.
    Trimmed,
}

/// Writes rows, together with the checkpoint that says which part of the log the engine does not hold.
pub(super) fn write_rows(
    txn: &WriteTransaction,
    rows: &ChangedRows,
    applied_entries: AppliedEntries,
    checkpoint: WalCheckpoint,
    ids: &impl Ids,
) -> Result<(), EngineError> {
    let mut tables = ReplicaTables::open(txn)?;
    for (partition, record) in &rows.acceptors {
        tables.acceptors.insert(partition.0, record.as_slice())?;
    }
    for (partition, state) in &rows.states {
        match state {
            Some(state) => write_state(&mut tables, *partition, *state, applied_entries)?,
            None => drop(tables.states.remove(partition.0)?),
        }
    }
    for (generation, stale) in &rows.stale {
        let key = (generation.partition.0, generation.number);
        match stale {
            true => drop(tables.stale.insert(key, ())?),
            false => drop(tables.stale.remove(key)?),
        }
    }
    write_log(&mut tables, rows, applied_entries)?;
    for (head_key, value) in &rows.values {
        write_value(&mut tables, head_key, value.as_deref(), ids)?;
    }
    for ((generation, id), router) in &rows.routers {
        match router {
            Some(router) => tables.insert_router(*generation, *id, router)?,
            None => drop(tables.routers.remove((generation.partition.0, generation.number, *id))?),
        }
    }
    if let Some(round) = rows.round {
        tables.meta.insert(META_ROUND, encode_round(round).as_slice())?;
    }
    tables.meta.insert(META_WAL, checkpoint.encode().as_slice())?;
    write_next_id(&mut tables, ids)
}

/// Replaces a damaged value by the copy of another owner, unless the key has another value or none. The copy must be the
/// value that this store should have.
pub(super) fn mend_value(
    txn: &WriteTransaction,
    generation: DataGeneration,
    value: &ExportedValue,
    ids: &impl Ids,
) -> Result<(), EngineError> {
    let mut tables = ReplicaTables::open(txn)?;
    let head_key = generation.head_key(&value.key);
    let is_damaged = tables.heads.get(head_key.as_slice())?.is_some_and(|record| {
        // If the head can be read, a chunk may be damaged.
        ValueHead::decode(&head_key, record.value()).map_or(true, |head| head.etag == value.etag)
    });
    if is_damaged {
        let ExportedValue { etag, content_type, value: content, .. } = value.clone();
        write_value(&mut tables, &head_key, Some(&MemtableValue { etag, content_type, content }), ids)?;
        write_next_id(&mut tables, ids)?;
    }
    Ok(())
}

fn write_state(
    tables: &mut ReplicaTables<'_>,
    partition: Partition,
    mut state: PartitionState,
    applied_entries: AppliedEntries,
) -> Result<(), EngineError> {
    if applied_entries == AppliedEntries::Trimmed {
        state.trimmed = state.applied;
        let generation = DataGeneration { partition, number: state.generation };
        tables.logs.retain_in(log_range(generation, 0, state.applied.seq), |_, _| false)?;
    }
    tables.states.insert(partition.0, state.encode(partition).as_slice())?;
    Ok(())
}

fn write_log(
    tables: &mut ReplicaTables<'_>,
    rows: &ChangedRows,
    applied_entries: AppliedEntries,
) -> Result<(), EngineError> {
    for (generation, first, last) in &rows.cuts {
        tables.logs.retain_in(log_range(*generation, *first, *last), |_, _| false)?;
    }
    for ((generation, seq), entry) in &rows.entries {
        if applied_entries == AppliedEntries::Trimmed && rows.is_applied(*generation, *seq) {
            continue;
        }
        for (number, piece) in pieces(*generation, *seq, &encode_entry(entry)) {
            let key = (generation.partition.0, generation.number, *seq, number);
            tables.logs.insert(key, piece.as_slice())?;
        }
    }
    Ok(())
}

fn write_value(
    tables: &mut ReplicaTables<'_>,
    head_key: &[u8],
    value: Option<&MemtableValue>,
    ids: &impl Ids,
) -> Result<(), EngineError> {
    let replaced = match value {
        Some(MemtableValue { etag, content_type, content }) => {
            let head = ValueHead {
                etag: *etag,
                bytes: content.len() as u64,
                content_type: content_type.as_bytes(),
                content: ValueContent::Inline(content),
            };
            tables.insert_value(head_key, head, content, || ids.next())?
        }
        None => tables.remove_value(head_key)?,
    };
    // `replaced` is also `None` if the old head is damaged: its chunks cannot be found.
    if let Some((id, bytes)) = replaced {
        tables.remove_chunks(id, bytes)?;
    }
    Ok(())
}

pub(super) fn write_next_id(tables: &mut ReplicaTables<'_>, ids: &impl Ids) -> Result<(), EngineError> {
    let totals = Totals { next_id: ids.peek_next(), ..Totals::default() };
    tables.meta.insert(META_TOTALS, totals.encode().as_slice())?;
    Ok(())
}
