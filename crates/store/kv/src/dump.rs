//! Lists the values of a store as JSON lines: for backups, and to check which node has which data.
//!
//! `cursor` reads a whole store, and `backup` chosen partitions. `values` writes the lines of values, and [`mod@format`]
//! has the other lines.

mod backup;
mod cursor;
pub mod format;
mod values;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use redb::{Database, ReadTransaction, ReadableDatabase};
use ringway_node::identity::{DirectoryLock, read_owner};
use ringway_node::ownership::Position;
use ringway_node::{IdentityError, StoreError};
use ringway_topology::{Partition, StoreId};
use thiserror::Error;

pub(crate) use self::backup::BackupCursor;
pub(crate) use self::cursor::DumpCursor;
use self::format::{DumpCluster, mark_first_line};
use crate::disk::Disk;
use crate::engine::{
    DATABASE_FILE, Engine, EngineError, EnginePanicked, OpenError, OpenReason, catch_engine_panic,
    check_marker, close_database, open_database, read_meta,
};
use crate::read_ahead::{Block, ReadAhead, ReadBlock, SnapshotReader};
use crate::replica::{Replayed, has_log, replay_stopped};

/// Page cache of a dump, in bytes. It is small, because a dump reads everything once.
const CACHE_BYTES: usize = 16 << 20;
/// Least size of a batch of lines, in bytes, except for the last batch.
const READ_BYTES: usize = 256 << 10;

/// What a dump of a running store contains.
#[derive(Debug, Clone)]
pub enum DumpScope {
    /// All data of a node, and a line that says which partitions the dump covers.
    Node(NodeDump),
    /// These partitions, each followed by a line that ends it. In claimed ownership, a partition is left out unless its
    /// data has reached the log position.
    Backup(BTreeMap<Partition, Position>),
}

/// What a store must know about its node to say which partitions its dump covers.
#[derive(Debug, Clone)]
pub struct NodeDump {
    /// The node's cluster.
    pub cluster: DumpCluster,
    /// The node's store. In claimed ownership, the dump covers the partitions whose stored claims name this store.
    pub store: StoreId,
    /// In derived ownership, the partitions that the node owns.
    pub owned: BTreeSet<Partition>,
    /// In derived ownership, the partitions whose values the dump leaves out.
    pub left_out: BTreeSet<Partition>,
}

/// Counts of a dump.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DumpCounts {
    /// The number of values written.
    pub values: u64,
    /// The number of damaged values and partition states. The line of each has the reason in the field `corrupt`.
    pub corrupt: u64,
}

/// Why a dump failed.
#[derive(Debug, Error)]
pub enum DumpError {
    /// The directory is in use or is no data directory.
    #[error(transparent)]
    Directory(#[from] IdentityError),
    /// The database was not opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The engine failed while reading.
    #[error("{path}: {why}")]
    Read {
        /// The database file.
        path: String,
        /// The error message of the engine.
        why: String,
    },
    /// The output could not be written.
    #[error("the dump was not written: {0}")]
    Write(#[from] io::Error),
}

/// Dumps the store in `dir`. Like a start, this first repairs the database after a crash, and adds the changes that
/// only the log holds.
pub(crate) fn dump(dir: &Path, out: &mut impl Write) -> Result<DumpCounts, DumpError> {
    // A directory that does not belong to a node must stay as it is.
    let (_, store) = read_owner(dir)?;
    let _lock = DirectoryLock::take(dir)?;
    let node = DumpCluster::of_directory(dir)?.map(|cluster| NodeDump {
        cluster,
        store,
        owned: BTreeSet::new(),
        left_out: BTreeSet::new(),
    });
    let path = dir.join(DATABASE_FILE);
    check_marker(dir, &path)?;
    if !path.exists() {
        return write_empty(node, out);
    }
    let on_fatal = Arc::new(|reason: &str| tracing::error!(reason, "the dump cannot continue"));
    let disk = Arc::new(Disk::new(dir, 0, 0, on_fatal));
    let mut database = open_database(&path, CACHE_BYTES, &disk, OpenReason::Start)?;
    let dump_error = |failure: Failure| match failure {
        Failure::Engine(why) => DumpError::Read { path: path.display().to_string(), why },
        Failure::Write(error) => DumpError::Write(error),
    };
    let panic_error = |why: EnginePanicked| dump_error(Failure::Engine(why.to_string()));
    // `None` for a new database, else whether it has a write-ahead log.
    let kind = catch_engine_panic(|| {
        if read_meta(&database, &path, Some(store))?.is_none() {
            return Ok(None);
        }
        let has_log = database.begin_read().map_err(EngineError::from).and_then(|txn| has_log(&txn));
        has_log.map(Some).map_err(|error| dump_error(error.into()))
    });
    let kind = kind.map_err(panic_error).and_then(|kind| kind);
    let mut replayed = Replayed::All;
    if matches!(kind, Ok(Some(true))) {
        // The replay finds out whether the database is damaged.
        let _ = close_database(database);
        replayed = replay_stopped(dir, store, CACHE_BYTES as u64, &disk)?;
        database = open_database(&path, CACHE_BYTES, &disk, OpenReason::Again)?;
    }
    let counts = kind.and_then(|kind| match kind {
        None => write_empty(node, out),
        Some(_) => {
            let mut cursor = node.map(DumpCursor::of_node).unwrap_or_default();
            cursor.lacks_writes = replayed == Replayed::Nothing;
            catch_engine_panic(|| write_all(&database, cursor, out)).map_err(panic_error)?.map_err(dump_error)
        }
    });
    // The dump has read everything that it needs, so a failure does not matter.
    let _ = close_database(database);
    out.flush()?;
    counts
}

enum Failure {
    Engine(String),
    Write(io::Error),
}

impl From<EngineError> for Failure {
    fn from(error: EngineError) -> Self {
        match error {
            EngineError::Failed(why) => Self::Engine(why),
            other => Self::Engine(format!("{other:?}")),
        }
    }
}

fn write_all(
    database: &Database,
    mut cursor: DumpCursor,
    out: &mut impl Write,
) -> Result<DumpCounts, Failure> {
    let txn = database.begin_read().map_err(EngineError::from)?;
    while let Some(lines) = cursor.read(&txn, false)? {
        out.write_all(&lines).map_err(Failure::Write)?;
    }
    Ok(cursor.counts())
}

/// A dump of a running store, read in batches of lines. Each partition is one snapshot. A snapshot lasts for a bounded
/// time, however slow the reader is: see `ReadAhead`.
#[derive(Debug)]
pub struct LiveDump {
    engine: Arc<Engine>,
    lines: ReadAhead<LiveCursor>,
    counts: DumpCounts,
}

impl LiveDump {
    pub(crate) async fn start(engine: Arc<Engine>, cursor: LiveCursor) -> Result<Self, StoreError> {
        let lines = ReadAhead::start(Arc::clone(&engine), cursor, ()).await?;
        Ok(Self { engine, lines, counts: DumpCounts::default() })
    }

    /// The next batch of complete lines. `None` after the last one.
    ///
    /// # Errors
    /// The store is closed or failed, and the dump cannot continue. A corrupt value is a line, not an error.
    pub async fn next(&mut self) -> Result<Option<Bytes>, StoreError> {
        loop {
            if let Some(lines) = self.lines.next().await? {
                return Ok(Some(Bytes::from(lines)));
            }
            let Some(cursor) = self.lines.finished() else { return Ok(None) };
            self.counts = cursor.counts();
            if cursor.is_finished() {
                return Ok(None);
            }
            self.lines = ReadAhead::start(Arc::clone(&self.engine), cursor, ()).await?;
        }
    }

    /// The counts, once [`Self::next`] has returned `None`.
    #[must_use]
    pub fn dumped(&self) -> DumpCounts {
        self.counts
    }
}

/// Position of a [`LiveDump`].
#[derive(Debug)]
pub(crate) enum LiveCursor {
    Store(DumpCursor),
    Backup(BackupCursor),
}

impl LiveCursor {
    fn counts(&self) -> DumpCounts {
        match self {
            Self::Store(cursor) => cursor.counts(),
            Self::Backup(cursor) => cursor.counts,
        }
    }
}

impl SnapshotReader for LiveCursor {
    type Block = Vec<u8>;

    fn read(&mut self, txn: &ReadTransaction, is_old: bool) -> ReadBlock<Self::Block> {
        match self {
            Self::Store(cursor) => cursor.read(txn, is_old).map(Ok),
            Self::Backup(cursor) => cursor.read(txn, is_old).map(Ok),
        }
    }

    fn is_finished(&self) -> bool {
        match self {
            Self::Store(cursor) => cursor.is_finished(),
            Self::Backup(cursor) => cursor.is_finished(),
        }
    }
}

/// Writes the dump of a store without data.
fn write_empty(node: Option<NodeDump>, out: &mut impl Write) -> Result<DumpCounts, DumpError> {
    let mut lines = node.map(DumpCursor::of_node).unwrap_or_default().last_lines();
    mark_first_line(&mut lines);
    out.write_all(&lines)?;
    Ok(DumpCounts::default())
}

impl Block for Vec<u8> {
    fn encode(&self) -> Vec<u8> {
        self.clone()
    }

    fn decode(bytes: Vec<u8>) -> Option<Self> {
        Some(bytes)
    }
}
