//! Gives the free pages of the database file back to the file system.
//!
//! The engine compacts in transactions, so a crash or a full disk leaves the data as it was. It needs the database for
//! itself: readers wait, and snapshots end.

use redb::{CompactionMode, Database, ReadableDatabase};
use ringway_node::StoreError;

use crate::disk::Disk;
use crate::engine::{Engine, EngineError};
use crate::space::PageUsage;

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

/// Compacts the database. Only the thread that writes may call this. The database is reopened whatever the result.
///
/// *Errors*: the disk is too full, the database is damaged, or it cannot be reopened. The last is fatal.
pub(crate) fn compact(engine: &Engine) -> Result<Compacted, StoreError> {
    let disk = engine.disk();
    let bytes_before = disk.database_bytes();
    tracing::info!(bytes = bytes_before, "compacting the database");
    let outcome =
        engine.with_exclusive_database(|database| move_and_pack(database, disk)).map_err(|why| {
            let reason = format!("it cannot be reopened: {why}");
            disk.fatal(&reason);
            StoreError::Failed(reason)
        })?;
    disk.meter.ledger().record_compaction();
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
fn move_and_pack(database: &mut Database, disk: &Disk) -> Result<bool, EngineError> {
    database.compact(CompactionMode::Balanced)?;
    let usage = PageUsage::measure(&database.begin_read()?)?;
    if !disk.has_spare(usage.filled_bytes) {
        return Ok(false);
    }
    database.compact(CompactionMode::Maximum)?;
    Ok(true)
}
