//! The database file: its tables, and how it is opened, checked and reopened.

use std::fs;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use redb::{
    Builder, Database, ReadTransaction, ReadableDatabase, ReadableTable, ReadableTableMetadata,
    TableDefinition, WriteTransaction,
};
use ringway_topology::StoreId;
use thiserror::Error;

use crate::compaction::read_footprint;
use crate::disk::Disk;
use crate::disk_file::{DiskFile, align_length, is_full};
use crate::record::{FORMAT, FORMAT_WITH_LOG, Totals};
use crate::replica::{ACCEPTORS, META_WAL, open_if_exists};

/// The database file inside the data directory.
pub(crate) const DATABASE_FILE: &str = "kv.redb";
/// Marks that the database was created. If the database is missing later, it is not created again as an empty one.
pub(crate) const MARKER_FILE: &str = "kv.format";

/// Partition and key → head of the value: its metadata, and the value itself if it fits one chunk.
pub(crate) const HEADS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("heads");
/// Chunk id and number → bytes.
pub(crate) const CHUNKS: TableDefinition<'_, (u64, u32), &[u8]> = TableDefinition::new("chunks");
/// Chunk ids that no head refers to: uploads in progress, and garbage of overwritten and deleted values.
pub(crate) const DOOMED: TableDefinition<'_, u64, ()> = TableDefinition::new("doomed");
/// Format, store id, totals. The size after the last compaction. In claimed ownership also the highest ballot round and the checkpoint of the log.
pub(crate) const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");

pub(crate) const META_FORMAT: &str = "format";
const META_STORE: &str = "store";
pub(crate) const META_TOTALS: &str = "totals";

/// Why a store was not opened. Nothing was overwritten.
#[derive(Debug, Error)]
pub enum OpenError {
    /// The file is damaged, or is not a database.
    #[error(
        "{path}: not a usable database: {why}. Nothing was changed. Restore the file from a backup, or move \
         the whole data directory away and start this node as a new one; in claimed ownership the other owners copy \
         to it what they hold",
        path = .path.display()
    )]
    Corrupt {
        /// The database file.
        path: PathBuf,
        /// What is wrong with the file.
        why: String,
    },
    /// The directory has a marker file, but no database.
    #[error(
        "{path}: the database is missing or empty although {marker} says that it was created. Nothing was \
         changed. Bring the file back, or move the whole data directory away and start this node as a new one",
        path = .path.display(), marker = .marker.display()
    )]
    Missing {
        /// The database file.
        path: PathBuf,
        /// The marker file.
        marker: PathBuf,
    },
    /// Written by another version.
    #[error(
        "{path}: the layout is `{found}` and this program reads `{FORMAT}`. Nothing was changed. Use the \
         version that wrote it",
        path = .path.display()
    )]
    Format {
        /// The file that names the layout.
        path: PathBuf,
        /// The layout found.
        found: String,
    },
    /// The database came from another directory.
    #[error(
        "{path}: the database belongs to store {found} and this data directory is store {expected}. Nothing \
         was changed. Put each database back into its own directory",
        path = .path.display()
    )]
    Store {
        /// The database file.
        path: PathBuf,
        /// The store id in the database.
        found: String,
        /// The store id in the directory's identity file.
        expected: StoreId,
    },
    /// The database holds data of the other kind of ownership.
    #[error(
        "{path}: the database holds data of `{found}` ownership and this node runs in `{wanted}` ownership, \
         which would not serve it. Nothing was changed. Run the node in `{found}` ownership (`ringway kv dump` \
         reads the data out), or move the whole data directory away and start this node as a new one",
        path = .path.display()
    )]
    Ownership {
        /// The database file.
        path: PathBuf,
        /// The ownership it was used in.
        found: &'static str,
        /// The ownership in which the node runs.
        wanted: &'static str,
    },
    /// The write-ahead log is damaged, or belongs to another store.
    #[error(
        "{path}: the write-ahead log is not usable from byte {offset} on: {why}. It holds promises of this store \
         that its database lacks, so the store must not vote. Nothing was changed. Bring the file back, or move \
         the whole data directory away and start this node as a new one; the other owners copy to it what they hold",
        path = .path.display()
    )]
    Log {
        /// The file of the write-ahead log.
        path: PathBuf,
        /// Byte offset of the damage.
        offset: u64,
        /// What is wrong there.
        why: String,
    },
    /// The file could not be opened, read or written.
    #[error("{path}: {source}{remedy}", path = .path.display(), remedy = remedy(.source))]
    Io {
        /// The file that could not be used.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
}

/// The advice for an IO error, or nothing.
fn remedy(error: &io::Error) -> &'static str {
    match rustix::io::Errno::from_io_error(error) {
        Some(rustix::io::Errno::IO) => {
            ". The disk does not read or write this file. Replace the disk, and start this node on it as a new one; in \
             claimed ownership the other owners copy to it what they hold"
        }
        _ => "",
    }
}

/// The open database. Readers and the thread that writes share it. Only that thread reopens it.
#[derive(Debug)]
pub(crate) struct Engine {
    path: PathBuf,
    cache_bytes: usize,
    disk: Arc<Disk>,
    ownership: DatabaseOwnership,
    /// `None` after [`Self::close`].
    database: RwLock<Option<Database>>,
    /// The number of times that the database was reopened.
    reopen_count: AtomicU64,
}

/// The kind of ownership whose data a database holds. A database never holds both.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DatabaseOwnership {
    /// Values of derived ownership.
    Derived,
    /// Partitions of claimed ownership.
    Claimed,
}

/// Why an engine operation failed.
#[derive(Debug)]
pub(crate) enum EngineError {
    /// The disk is full. The engine refuses everything until it is reopened.
    Full,
    /// An earlier failure stopped the engine. Another thread may have reopened it since.
    Stopped,
    /// The store is closed.
    Closed,
    /// Anything else.
    Failed(String),
}

impl<E: Into<redb::Error>> From<E> for EngineError {
    fn from(error: E) -> Self {
        match error.into() {
            redb::Error::Io(error) if is_full(&error) => Self::Full,
            redb::Error::PreviousIo => Self::Stopped,
            redb::Error::DatabaseClosed => Self::Closed,
            other => Self::Failed(other.to_string()),
        }
    }
}

impl Engine {
    /// Opens or creates the database of `store` in `dir`, for this kind of ownership.
    pub(crate) fn open(
        dir: &Path,
        store: StoreId,
        cache_bytes: u64,
        disk: Arc<Disk>,
        ownership: DatabaseOwnership,
    ) -> Result<(Self, Totals), OpenError> {
        let path = dir.join(DATABASE_FILE);
        check_marker(dir, &path)?;
        let cache_bytes = usize::try_from(cache_bytes).unwrap_or(usize::MAX);
        let database = open_database(&path, cache_bytes, &disk, OpenReason::Start)?;
        let (database, reopen_count) = (RwLock::new(Some(database)), AtomicU64::new(0));
        let engine = Self { path, cache_bytes, disk, ownership, database, reopen_count };
        let totals = engine.read_or_create_meta(store)?;
        write_marker(dir)?;
        engine.disk.set_compacted(engine.read_at_start(read_footprint)?.unwrap_or_default());
        // What earlier processes have removed is unknown.
        engine.disk.count_removed(engine.disk.database_bytes());
        // Only a file that has opened may be extended: the new length would hide that a file was cut short.
        engine.close_and_open(&mut engine.database.write().unwrap_or_else(PoisonError::into_inner))?;
        Ok((engine, totals))
    }

    fn read_or_create_meta(&self, store: StoreId) -> Result<Totals, OpenError> {
        let corrupt = |why: String| OpenError::Corrupt { path: self.path.clone(), why };
        let guard = self.database.read().unwrap_or_else(PoisonError::into_inner);
        let database = guard.as_ref().ok_or_else(|| corrupt("it is closed".to_owned()))?;
        let totals = catch_engine_panic(|| match read_meta(database, &self.path, Some(store))? {
            Some(totals) => Ok(totals),
            None => create_tables(database, store).map_err(|error| corrupt(error.to_string())),
        });
        totals.map_err(|panicked| corrupt(panicked.to_string()))?
    }

    pub(crate) fn disk(&self) -> &Arc<Disk> {
        &self.disk
    }

    /// Refuses a database that holds data of the other kind of ownership.
    pub(crate) fn check_ownership(&self) -> Result<(), OpenError> {
        let wanted = self.ownership;
        let is_free = self.read_at_start(|txn| match wanted {
            DatabaseOwnership::Derived => is_without_partitions(txn),
            DatabaseOwnership::Claimed => Ok(txn.open_table(HEADS)?.is_empty()?),
        })?;
        match wanted {
            _ if is_free => Ok(()),
            DatabaseOwnership::Derived => self.ownership_error("claimed", "derived"),
            DatabaseOwnership::Claimed => self.ownership_error("derived", "claimed"),
        }
    }

    fn ownership_error(&self, found: &'static str, wanted: &'static str) -> Result<(), OpenError> {
        Err(OpenError::Ownership { path: self.path.clone(), found, wanted })
    }

    /// Runs `read` on a snapshot of what is committed.
    pub(crate) fn read<T>(
        &self,
        read: impl FnOnce(&ReadTransaction) -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let guard = self.database.read().unwrap_or_else(PoisonError::into_inner);
        let database = guard.as_ref().ok_or(EngineError::Closed)?;
        read(&database.begin_read()?)
    }

    /// [`Self::read`] for a short lookup, if that is unlikely to block. `None` also after any error.
    pub(crate) fn read_without_wait<T>(
        &self,
        read: impl FnOnce(&ReadTransaction) -> Result<T, EngineError>,
    ) -> Option<T> {
        if !self.disk.waits.are_rare() {
            return None;
        }
        // A compaction holds the lock for its whole time.
        let guard = self.database.try_read().ok()?;
        let database = guard.as_ref()?;
        catch_engine_panic(|| read(&database.begin_read()?)).ok()?.ok()
    }

    /// Like [`Self::read`], for reads during the start of the store. A panic of the engine on damaged pages becomes
    /// an error.
    pub(crate) fn read_at_start<T>(
        &self,
        read: impl FnOnce(&ReadTransaction) -> Result<T, EngineError>,
    ) -> Result<T, OpenError> {
        let read = catch_engine_panic(|| self.read(read)).map_err(|panicked| panicked.to_string());
        let read = read.and_then(|outcome| outcome.map_err(|error| format!("{error:?}")));
        read.map_err(|why| OpenError::Corrupt { path: self.path.clone(), why })
    }

    /// A snapshot that is read in several steps, and the reopen count that it belongs to.
    pub(crate) fn snapshot(&self) -> Result<(u64, ReadTransaction), EngineError> {
        let guard = self.database.read().unwrap_or_else(PoisonError::into_inner);
        let database = guard.as_ref().ok_or(EngineError::Closed)?;
        Ok((self.reopen_count(), database.begin_read()?))
    }

    /// Runs `read`, which uses a snapshot taken when the reopen count was `reopen_count`. Fails if the engine was
    /// reopened since, because the pages of the snapshot may then hold other data.
    pub(crate) fn if_not_reopened<T>(
        &self,
        reopen_count: u64,
        read: impl FnOnce() -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let guard = self.database.read().unwrap_or_else(PoisonError::into_inner);
        guard.as_ref().ok_or(EngineError::Closed)?;
        if self.reopen_count() != reopen_count {
            return Err(EngineError::Stopped);
        }
        read()
    }

    /// Runs `write` in a transaction. `write` commits the transaction, or drops it to abort.
    pub(crate) fn write<T>(
        &self,
        write: impl FnOnce(WriteTransaction) -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let guard = self.database.read().unwrap_or_else(PoisonError::into_inner);
        let database = guard.as_ref().ok_or(EngineError::Closed)?;
        let mut txn = database.begin_write()?;
        // Each synced commit then also writes which pages are free, and a start after a crash need not read the whole
        // file to find that out. Derived ownership commits too often for that.
        txn.set_quick_repair(self.ownership == DatabaseOwnership::Claimed);
        write(txn)
    }

    /// Blocks readers and the writer until the guard is dropped.
    #[cfg(test)]
    pub(crate) fn pause(&self) -> std::sync::RwLockWriteGuard<'_, Option<Database>> {
        self.database.write().unwrap()
    }

    /// The number of times that the database was reopened in this process. Each reopening invalidates all snapshots,
    /// and loses the commits that were not synced.
    pub(crate) fn reopen_count(&self) -> u64 {
        self.reopen_count.load(Ordering::Acquire)
    }

    /// Reopens the database after a failure. Readers wait. Everything that was durable is there again.
    pub(crate) fn reopen(&self) -> Result<(), String> {
        self.reopen_in(&mut self.database.write().unwrap_or_else(PoisonError::into_inner)).map(drop)
    }

    /// Runs `work` on a database that has no snapshots, while readers wait. The outer error: the database cannot be
    /// reopened.
    pub(crate) fn with_exclusive_database<T>(
        &self,
        work: impl FnOnce(&mut Database) -> Result<T, EngineError>,
    ) -> Result<Result<T, EngineError>, String> {
        let mut guard = self.database.write().unwrap_or_else(PoisonError::into_inner);
        let database = self.reopen_in(&mut guard)?;
        let outcome = catch_engine_panic(|| work(database));
        // This clears a failure. Closing also records the free pages, so that a start after a crash stays quick.
        self.reopen_in(&mut guard)?;
        Ok(outcome.unwrap_or_else(|panicked| Err(EngineError::Failed(panicked.to_string()))))
    }

    fn reopen_in<'slot>(&self, slot: &'slot mut Option<Database>) -> Result<&'slot mut Database, String> {
        let database = self.close_and_open(slot).map_err(|error| error.to_string())?;
        self.reopen_count.fetch_add(1, Ordering::AcqRel);
        Ok(database)
    }

    fn close_and_open<'slot>(
        &self,
        slot: &'slot mut Option<Database>,
    ) -> Result<&'slot mut Database, OpenError> {
        // After a failure, closing fails too. Opening then repairs the file.
        let is_closed_cleanly = slot.take().is_some_and(|old| close_database(old).is_ok());
        if is_closed_cleanly {
            align_length(&self.path, &self.disk);
        }
        Ok(slot.insert(open_database(&self.path, self.cache_bytes, &self.disk, OpenReason::Again)?))
    }

    /// Closes the database. Readers get [`EngineError::Closed`] after that.
    pub(crate) fn close(&self) {
        let database = self.database.write().unwrap_or_else(PoisonError::into_inner).take();
        let Some(database) = database else { return };
        if let Err(error) = close_database(database) {
            tracing::warn!(path = %self.path.display(), %error, "the database was not closed cleanly; the next start checks it");
        }
    }
}

/// Closes a database. The engine panics on some damaged pages then, too.
pub(crate) fn close_database(database: Database) -> Result<(), String> {
    let closed = catch_engine_panic(|| database.close()).map_err(|panicked| panicked.to_string());
    closed.and_then(|closed| closed.map_err(|error| error.to_string()))
}

impl Drop for Engine {
    /// Closes the database if the store could not be opened.
    fn drop(&mut self) {
        self.close();
    }
}

/// Refuses a directory whose marker file has another version, or that has a marker file but no database.
pub(crate) fn check_marker(dir: &Path, database: &Path) -> Result<(), OpenError> {
    let marker = dir.join(MARKER_FILE);
    match fs::read_to_string(&marker) {
        Ok(text) if text.trim() == FORMAT.to_string() => {}
        Ok(text) => {
            return Err(OpenError::Format { path: marker, found: text.trim().chars().take(40).collect() });
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(source) => return Err(OpenError::Io { path: marker, source }),
    }
    match fs::metadata(database) {
        Ok(found) if found.len() > 0 => Ok(()),
        Ok(_) => Err(OpenError::Missing { path: database.to_owned(), marker }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(OpenError::Missing { path: database.to_owned(), marker })
        }
        Err(source) => Err(OpenError::Io { path: database.to_owned(), source }),
    }
}

fn write_marker(dir: &Path) -> Result<(), OpenError> {
    let path = dir.join(MARKER_FILE);
    if path.exists() {
        return Ok(());
    }
    ringway_node::identity::write_durably(dir, MARKER_FILE, format!("{FORMAT}\n").as_bytes())
        .map_err(|source| OpenError::Io { path, source })
}

/// Why a database is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OpenReason {
    /// The process starts. The page cache may hold data that the disk does not.
    Start,
    /// The engine is reopened in the same process.
    Again,
}

/// Opens the file. A panic of the engine on a damaged file becomes an error.
pub(crate) fn open_database(
    path: &Path,
    cache_bytes: usize,
    disk: &Arc<Disk>,
    reason: OpenReason,
) -> Result<Database, OpenError> {
    let corrupt = |why: String| OpenError::Corrupt { path: path.to_owned(), why };
    let io = |source| OpenError::Io { path: path.to_owned(), source };
    let file = DiskFile::open(path, Arc::clone(disk), reason).map_err(io)?;
    let path_text = path.display().to_string();
    let opened = catch_engine_panic(|| {
        Builder::new()
            .set_cache_size(cache_bytes)
            // redb calls this only if it has to read the whole file after a crash.
            .set_repair_callback(move |repair| {
                let percent = (repair.progress() * 100.0).round();
                tracing::info!(path = path_text, percent, "checking the database after a crash");
            })
            .create_with_backend(file)
    });
    match opened.map_err(|EnginePanicked| corrupt(EnginePanicked.to_string()))? {
        Ok(database) => Ok(database),
        Err(redb::DatabaseError::Storage(redb::StorageError::Io(source))) => match source.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => Err(corrupt(source.to_string())),
            _ => Err(io(source)),
        },
        Err(error) => Err(corrupt(error.to_string())),
    }
}

/// The engine panicked on damaged contents.
#[derive(Debug, Error)]
#[error("the engine panicked on damaged contents")]
pub(crate) struct EnginePanicked;

/// Turns a panic of the engine on a damaged file into an error.
pub(crate) fn catch_engine_panic<T>(read: impl FnOnce() -> T) -> Result<T, EnginePanicked> {
    catch_unwind(AssertUnwindSafe(read)).map_err(|_| EnginePanicked)
}

/// Whether the database holds no data of claimed ownership. A database with a write-ahead log always counts as holding
/// such data, even if its tables are empty: the store's promises may be in the log only.
fn is_without_partitions(txn: &ReadTransaction) -> Result<bool, EngineError> {
    let meta = txn.open_table(META)?;
    let format = meta.get(META_FORMAT)?;
    let has_wal = format.is_some_and(|format| format.value() == FORMAT_WITH_LOG.to_le_bytes().as_slice());
    if has_wal || meta.get(META_WAL)?.is_some() {
        return Ok(false);
    }
    Ok(open_if_exists(txn, ACCEPTORS)?.map_or(Ok(true), |table| table.is_empty())?)
}

/// The totals of a database that belongs to `store`, or to any store if that is `None`. Returns `None` for a new
/// database.
pub(crate) fn read_meta(
    database: &Database,
    path: &Path,
    store: Option<StoreId>,
) -> Result<Option<Totals>, OpenError> {
    let corrupt = |why: &str| OpenError::Corrupt { path: path.to_owned(), why: why.to_owned() };
    let redb_error =
        |error: redb::Error| OpenError::Corrupt { path: path.to_owned(), why: error.to_string() };
    let txn = database.begin_read().map_err(|e| redb_error(e.into()))?;
    let meta = match txn.open_table(META) {
        Ok(meta) => meta,
        Err(redb::TableError::TableDoesNotExist(_)) => {
            let table_count = txn.list_tables().map_err(|e| redb_error(e.into()))?.count();
            return if table_count == 0 {
                Ok(None)
            } else {
                Err(corrupt("it is a database of another program"))
            };
        }
        Err(error) => return Err(redb_error(error.into())),
    };
    let field = |name: &str| -> Result<Vec<u8>, OpenError> {
        let value = meta.get(name).map_err(|e| redb_error(e.into()))?;
        Ok(value.ok_or_else(|| corrupt(&format!("`meta` lacks `{name}`")))?.value().to_vec())
    };
    let format = field(META_FORMAT)?;
    if format != FORMAT.to_le_bytes() && format != FORMAT_WITH_LOG.to_le_bytes() {
        return Err(OpenError::Format { path: path.to_owned(), found: format!("{format:02x?}") });
    }
    let found = field(META_STORE)?;
    if let Some(expected) = store
        && found != expected.0.to_be_bytes()
    {
        let found = found.iter().map(|b| format!("{b:02x}")).collect();
        return Err(OpenError::Store { path: path.to_owned(), found, expected });
    }
    Totals::decode(&field(META_TOTALS)?).map(Some).map_err(corrupt)
}

fn create_tables(database: &Database, store: StoreId) -> Result<Totals, redb::Error> {
    let totals = Totals { next_id: 1, ..Totals::default() };
    let txn = database.begin_write()?;
    {
        txn.open_table(HEADS)?;
        txn.open_table(CHUNKS)?;
        txn.open_table(DOOMED)?;
        let mut meta = txn.open_table(META)?;
        meta.insert(META_FORMAT, FORMAT.to_le_bytes().as_slice())?;
        meta.insert(META_STORE, store.0.to_be_bytes().as_slice())?;
        meta.insert(META_TOTALS, totals.encode().as_slice())?;
    }
    txn.commit()?;
    Ok(totals)
}
