//! Gives the free pages of the database file back to the file system.
//!
//! The engine compacts in transactions, so a crash or a full disk leaves the data as it was. It needs the database for
//! itself: readers wait, and snapshots end.

use redb::{CompactionMode, Database, ReadTransaction, ReadableDatabase, ReadableTable};
use ringway_node::StoreError;

use crate::disk::Disk;
use crate::engine::{Engine, EngineError, META};
use crate::record::{RecordDecoder, Totals};
use crate::space::{Footprint, live_bytes};

/// The row of `meta` with the footprint after the last compaction. Without it, a restart would cause a compaction.
const META_COMPACTED: &str = "compacted";

/// The result of a compaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Compacted {
    /// The disk space of the database file before the compaction, in bytes.
    pub bytes_before: u64,
    /// The same afterwards.
    pub bytes_after: u64,
    /// Whether half-empty pages were merged, too. This needs free disk space for a copy of the data.
    pub is_packed: bool,
}

/// Reads the totals of the values in the database. The store's own totals include writes that are not there yet.
type ReadTotals = fn(&ReadTransaction) -> Result<Totals, EngineError>;

/// Compacts the database. Only the thread that writes may call this. The database is reopened whatever the result.
///
/// *Errors*: the disk is too full, the database is damaged, or it cannot be reopened. The last is fatal.
pub(crate) fn compact(engine: &Engine, read_totals: ReadTotals) -> Result<Compacted, StoreError> {
    let disk = engine.disk();
    let bytes_before = disk.database_bytes();
    tracing::info!(bytes = bytes_before, "compacting the database");
    let work = |database: &mut Database| {
        let live_bytes = live_bytes(&read_totals(&database.begin_read()?)?);
        let is_packed = disk.keeping_reserve(|| move_and_pack(database, disk, live_bytes))?;
        Ok((live_bytes, is_packed))
    };
    let outcome = engine.with_exclusive_database(work).map_err(|why| {
        let reason = format!("it cannot be reopened: {why}");
        disk.fatal(&reason);
        StoreError::Failed(reason)
    })?;
    // A write before the reopening would grow the file from a length that is not aligned.
    let outcome = outcome.and_then(|(live_bytes, is_packed)| {
        record_footprint(engine, Footprint { database_bytes: disk.database_bytes(), live_bytes })?;
        Ok(is_packed)
    });
    let is_packed = outcome.map_err(|error| match error {
        EngineError::Full | EngineError::Stopped => StoreError::DiskFull,
        EngineError::Closed => StoreError::Closed,
        EngineError::Failed(why) => StoreError::Failed(why),
    });
    let is_packed = is_packed.inspect_err(|error| tracing::error!(%error, "the compaction has failed"))?;
    let bytes_after = disk.database_bytes();
    tracing::info!(bytes_before, bytes_after, is_packed, "the database is compacted");
    Ok(Compacted { bytes_before, bytes_after, is_packed })
}

/// Returns whether the pages were packed. Moving pages needs no disk space, and makes the space for packing them.
fn move_and_pack(database: &mut Database, disk: &Disk, live_bytes: u64) -> Result<bool, EngineError> {
    database.compact(CompactionMode::Balanced)?;
    // A value takes at most twice its size in pages.
    let copy_bytes = disk.database_bytes().min(live_bytes.saturating_mul(2));
    if !disk.has_spare(copy_bytes) {
        return Ok(false);
    }
    database.compact(CompactionMode::Maximum)?;
    Ok(true)
}

fn record_footprint(engine: &Engine, footprint: Footprint) -> Result<(), EngineError> {
    engine.disk().set_compacted(footprint);
    let record = [footprint.database_bytes.to_le_bytes(), footprint.live_bytes.to_le_bytes()];
    engine.write(|txn| {
        txn.open_table(META)?.insert(META_COMPACTED, record.as_flattened())?;
        Ok(txn.commit()?)
    })
}

/// The footprint after the last compaction. `None` if the row is missing or damaged, which costs at most one compaction.
pub(crate) fn read_footprint(txn: &ReadTransaction) -> Result<Option<Footprint>, EngineError> {
    let decode = |record: &[u8]| {
        let mut fields = RecordDecoder::new(record);
        Some(Footprint { database_bytes: fields.u64().ok()?, live_bytes: fields.u64().ok()? })
    };
    Ok(txn.open_table(META)?.get(META_COMPACTED)?.and_then(|record| decode(record.value())))
}
