//! Replays the write-ahead log at a start: switches the log to its next generation, and writes durably to the engine
//! what only the log holds.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use redb::{ReadTransaction, ReadableTable};
use ringway_topology::StoreId;

use super::batch::{CommittedStates, GroupBuilder, GroupChanges};
use super::flush::{AppliedEntries, Ids, write_rows};
use super::memory::Memtable;
use super::ops::{LoggedChange, read_changes};
use super::record::WalCheckpoint;
use super::recover::read_committed;
use super::tables::META_WAL;
use super::view::WriterView;
use super::wal::{Wal, WalRecord};
use crate::disk::Disk;
use crate::engine::{
    DATABASE_FILE, DatabaseOwnership, Engine, EngineError, META, META_FORMAT, OpenError, catch_engine_panic,
};
use crate::record::FORMAT_WITH_LOG;

/// The value is the lowest id not handed out yet.
impl Ids for AtomicU64 {
    fn next(&self) -> u64 {
        self.fetch_add(1, Ordering::Relaxed)
    }

    fn peek_next(&self) -> u64 {
        self.load(Ordering::Relaxed)
    }
}

/// Opens or creates the log, and replays it into the engine and `committed`.
pub(super) fn open_and_replay(
    dir: &Path,
    store: StoreId,
    engine: &Engine,
    disk: &Arc<Disk>,
    committed: &mut CommittedStates,
    ids: &AtomicU64,
) -> Result<Wal, OpenError> {
    let corrupt = |why: String| OpenError::Corrupt { path: dir.join(DATABASE_FILE), why };
    let checkpoint = catch_engine_panic(|| engine.read(read_checkpoint))
        .map_err(|panicked| corrupt(panicked.to_string()))?
        .map_err(|error| replay_error(dir, error))?;
    let Some(checkpoint) = checkpoint else { return create(dir, store, engine, disk) };
    let (mut wal, records) = Wal::open(dir, store, Arc::clone(disk), checkpoint)?;
    if records.is_empty() {
        return Ok(wal);
    }
    let groups = read_groups(dir, &records)?;
    let checkpoint = wal.switch_file();
    let replayed = catch_engine_panic(|| replay(engine, committed, ids, checkpoint, &groups));
    let changes = replayed
        .map_err(|panicked| corrupt(panicked.to_string()))?
        .map_err(|error| replay_error(dir, error))?;
    // The file may shrink only after the replay: if the replay fails, the next start needs all records again.
    wal.shrink();
    tracing::info!(groups = groups.len(), "the write-ahead log was replayed");
    committed.take_over(&changes.rows.states, changes.totals);
    Ok(wal)
}

/// Whether the database has a write-ahead log, which may hold later changes. The database must say so, because the
/// files of the log may be lost.
pub(crate) fn has_log(txn: &ReadTransaction) -> Result<bool, EngineError> {
    Ok(txn.open_table(META)?.get(META_WAL)?.is_some())
}

/// Whether the database of a stopped node has all its writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Replayed {
    All,
    /// Damaged partitions have prevented the replay.
    Nothing,
}

/// Replays the log of a stopped node into its database, for a dump.
pub(crate) fn replay_stopped(
    dir: &Path,
    store: StoreId,
    cache_bytes: u64,
    disk: &Arc<Disk>,
) -> Result<Replayed, OpenError> {
    let (engine, totals) =
        Engine::open(dir, store, cache_bytes, Arc::clone(disk), DatabaseOwnership::Claimed)?;
    let outcome = match catch_engine_panic(|| engine.read(read_committed)) {
        Ok(Ok(mut committed)) => {
            let ids = AtomicU64::new(totals.next_id);
            open_and_replay(dir, store, &engine, disk, &mut committed, &ids).map(|_| Replayed::All)
        }
        // Continue without the log: the intact data can still be read, and the dump reports each damaged partition.
        _ => {
            tracing::warn!(dir = %dir.display(), "partitions are damaged: log not replayed, writes may be missing");
            Ok(Replayed::Nothing)
        }
    };
    engine.close();
    outcome
}

/// Reads the log's checkpoint from the engine. `None` if the store has no log yet.
fn read_checkpoint(txn: &ReadTransaction) -> Result<Option<WalCheckpoint>, EngineError> {
    let meta = txn.open_table(META)?;
    let Some(record) = meta.get(META_WAL)? else { return Ok(None) };
    let checkpoint = WalCheckpoint::decode(record.value());
    checkpoint
        .map(Some)
        .map_err(|why| EngineError::Failed(format!("the checkpoint of its log is damaged: {why}")))
}

/// Creates the log of a store that has none. The new format number makes older programs refuse the database, because
/// they would not read the log.
fn create(dir: &Path, store: StoreId, engine: &Engine, disk: &Arc<Disk>) -> Result<Wal, OpenError> {
    let checkpoint = WalCheckpoint { generation: 1, base: 0 };
    let wal = Wal::create(dir, store, Arc::clone(disk), checkpoint)?;
    let written = engine.write(|txn| {
        {
            let mut meta = txn.open_table(META)?;
            meta.insert(META_FORMAT, FORMAT_WITH_LOG.to_le_bytes().as_slice())?;
            meta.insert(META_WAL, checkpoint.encode().as_slice())?;
        }
        Ok(txn.commit()?)
    });
    written.map_err(|error| replay_error(dir, error))?;
    Ok(wal)
}

fn read_groups(dir: &Path, records: &[WalRecord]) -> Result<Vec<Vec<LoggedChange>>, OpenError> {
    let groups = records.iter().map(|record| {
        read_changes(&record.bytes).map_err(|why| OpenError::Log {
            path: dir.join(record.file),
            offset: record.offset,
            why: why.to_owned(),
        })
    });
    groups.collect()
}

/// Computes the changes of all groups, and writes them to the engine in one durable transaction with the new
/// checkpoint.
fn replay(
    engine: &Engine,
    committed: &CommittedStates,
    ids: &AtomicU64,
    checkpoint: WalCheckpoint,
    groups: &[Vec<LoggedChange>],
) -> Result<GroupChanges, EngineError> {
    let memtable = Memtable::default();
    let view = WriterView::new(&memtable, engine);
    let (staged_copies, next_id) = (BTreeMap::new(), || ids.next());
    let mut group = GroupBuilder::new(committed, &view, &staged_copies, &next_id);
    for change in groups.iter().flatten() {
        group.redo(change)?;
    }
    let changes = group.finish();
    engine.write(|txn| {
        // After a power cut, another owner may lack the last entries.
        write_rows(&txn, &changes.rows, AppliedEntries::Kept, checkpoint, ids)?;
        Ok(txn.commit()?)
    })?;
    Ok(changes)
}

fn replay_error(dir: &Path, error: EngineError) -> OpenError {
    let path = dir.join(DATABASE_FILE);
    match error {
        EngineError::Full | EngineError::Stopped => OpenError::Io {
            path,
            source: std::io::Error::new(
                std::io::ErrorKind::StorageFull,
                "there is no space to replay the write-ahead log: free some space, and start again",
            ),
        },
        EngineError::Failed(why) => {
            OpenError::Corrupt { path, why: format!("its write-ahead log cannot be replayed: {why}") }
        }
        other => OpenError::Corrupt { path, why: format!("{other:?}") },
    }
}
