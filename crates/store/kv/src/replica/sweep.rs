//! Garbage collection: removes rows of data that was replaced, dropped or never installed, a few at a time.

use redb::{Durability, ReadableTable, WriteTransaction};

use super::record::DataGeneration;
use super::tables::{ReplicaTables, chunks_of, log_range};
use crate::engine::EngineError;

/// The maximum number of rows removed in one run, which bounds how long the next flush waits.
pub(super) const GC_ROWS_MAX: u64 = 128;

/// The result of one run.
pub(super) struct GcResult {
    pub(super) rows: u64,
    /// Whether the generation has no rows left.
    pub(super) is_finished: bool,
}

/// Removes up to [`GC_ROWS_MAX`] rows of a generation. The chunks of the last value may exceed that. Rows that
/// come back after a crash are removed again.
pub(super) fn sweep_generation(
    mut txn: WriteTransaction,
    generation: DataGeneration,
    durability: Durability,
) -> Result<GcResult, EngineError> {
    txn.set_durability(durability)?;
    let result = {
        let mut tables = ReplicaTables::open(&txn)?;
        let mut rows = sweep_values(&mut tables, generation)?;
        let DataGeneration { partition, number } = generation;
        let mut remaining = GC_ROWS_MAX.saturating_sub(rows);
        let routers = (partition.0, number, 0)..=(partition.0, number, u128::MAX);
        let mut keys = Vec::new();
        for row in tables.routers.range(routers)?.take(remaining as usize) {
            keys.push(row?.0.value());
        }
        remaining -= keys.len() as u64;
        for key in keys {
            tables.routers.remove(key)?;
        }
        let mut keys = Vec::new();
        for row in tables.logs.range(log_range(generation, 0, u64::MAX))?.take(remaining as usize) {
            keys.push(row?.0.value());
        }
        remaining -= keys.len() as u64;
        for key in keys {
            tables.logs.remove(key)?;
        }
        rows = rows.max(GC_ROWS_MAX - remaining);
        let is_finished = remaining > 0;
        if is_finished {
            tables.stale.remove((partition.0, number))?;
        }
        GcResult { rows, is_finished }
    };
    txn.commit()?;
    Ok(result)
}

/// Removes values until enough rows are gone. Returns the number of removed rows, in which missing chunks count, too.
fn sweep_values(tables: &mut ReplicaTables<'_>, generation: DataGeneration) -> Result<u64, EngineError> {
    let (first, end) = (generation.head_key(&[]), generation.head_end());
    let mut rows = 0;
    let mut garbage = Vec::new();
    for row in tables.heads.range(first.as_slice()..end.as_slice())? {
        let (key, record) = row?;
        let chunks = chunks_of(key.value(), record.value());
        garbage.push((key.value().to_vec(), chunks));
        rows += 1 + chunks.map_or(0, |(_, bytes)| bytes.div_ceil(crate::options::CHUNK_BYTES as u64));
        if rows >= GC_ROWS_MAX {
            break;
        }
    }
    for (key, chunks) in garbage {
        tables.heads.remove(key.as_slice())?;
        if let Some((id, bytes)) = chunks {
            tables.remove_chunks(id, bytes)?;
        }
    }
    Ok(rows)
}
