//! Lists the values of a store as JSON lines: for backups, and to check which node has which data.
//!
//! `DumpCursor` reads a whole store. `backup` reads chosen partitions, and [`mod@format`] has the first and last lines.

mod backup;
pub mod format;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use redb::{Database, ReadTransaction, ReadableDatabase, ReadableTable, TableDefinition, TableHandle};
use ringway_node::identity::{DirectoryLock, read_owner};
use ringway_node::ownership::Position;
use ringway_node::{IdentityError, StoreError};
use ringway_topology::{Partition, StoreId};
use serde_json::{Map, Value, json};
use thiserror::Error;

pub(crate) use self::backup::BackupCursor;
use self::format::{DumpCluster, end_line, mark_first_line};
use crate::disk::Disk;
use crate::engine::{
    DATABASE_FILE, Engine, EngineError, EnginePanicked, HEADS, OpenError, OpenReason, catch_engine_panic,
    check_marker, close_database, open_database, read_meta,
};
use crate::read_ahead::{Block, ReadAhead, ReadBlock, SnapshotReader};
use crate::record::{ValueHead, split_head_key};
use crate::replica::{
    DataGeneration, PartitionState, REPLICA_HEADS, STATES, has_log, is_owner, open_if_exists, read_value,
    replay_stopped,
};

/// Page cache of a dump, in bytes. It is small, because a dump reads everything once.
const CACHE_BYTES: usize = 16 << 20;
/// Least size of a batch of lines, in bytes, except for the last batch.
const READ_BYTES: usize = 256 << 10;
/// Largest number of damaged keys that a reader remembers.
const DAMAGED_KEYS_MAX: usize = 1_024;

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
    if matches!(kind, Ok(Some(true))) {
        // The replay finds out whether the database is damaged.
        let _ = close_database(database);
        replay_stopped(dir, store, CACHE_BYTES as u64, &disk)?;
        database = open_database(&path, CACHE_BYTES, &disk, OpenReason::Again)?;
    }
    let counts = kind.and_then(|kind| match kind {
        None => write_empty(node, out),
        Some(_) => {
            catch_engine_panic(|| write_all(&database, node, out)).map_err(panic_error)?.map_err(dump_error)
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
    node: Option<NodeDump>,
    out: &mut impl Write,
) -> Result<DumpCounts, Failure> {
    let txn = database.begin_read().map_err(EngineError::from)?;
    let mut cursor = node.map(DumpCursor::of_node).unwrap_or_default();
    while let Some(lines) = cursor.read(&txn, false)? {
        out.write_all(&lines).map_err(Failure::Write)?;
    }
    Ok(cursor.values.counts)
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
            Self::Store(cursor) => cursor.values.counts,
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
            Self::Store(cursor) => matches!(cursor.stage, DumpStage::Done),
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

/// Position of a dump in the tables.
#[derive(Debug, Default)]
pub(crate) struct DumpCursor {
    stage: DumpStage,
    has_first_line: bool,
    values: ValueLines,
    /// `None` if the dump cannot say what it covers.
    coverage: Option<Coverage>,
    /// The partitions of claimed ownership that the store had when the dump began, with their numbers of keys. Those
    /// that the dump has passed are removed.
    expected: Option<BTreeMap<u32, u64>>,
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

impl DumpStage {
    /// Whether the dump can continue with another snapshot.
    fn is_between_partitions(&self) -> bool {
        match self {
            Self::Derived(after) => after.len() <= PARTITION_BYTES,
            Self::Partition(_) | Self::End | Self::Done => true,
            Self::Values(..) => false,
        }
    }
}

/// Bytes of the partition at the beginning of a table key in derived ownership.
const PARTITION_BYTES: usize = size_of::<u32>();

/// The beginning of the table keys of the partition after the one of `key`. `None` after the last partition.
fn next_partition(key: &[u8]) -> Option<Vec<u8>> {
    let partition = u32::from_be_bytes(*key.first_chunk()?);
    Some(partition.checked_add(1)?.to_be_bytes().to_vec())
}

/// The stage after the last value of a partition of claimed ownership.
fn next_stage(partition: Partition) -> DumpStage {
    partition.0.checked_add(1).map_or(DumpStage::End, DumpStage::Partition)
}

/// The partitions of claimed ownership with their numbers of keys. Damaged states are left out.
fn read_partitions(txn: &ReadTransaction) -> Result<BTreeMap<u32, u64>, EngineError> {
    let mut found = BTreeMap::new();
    let Some(states) = open_if_exists(txn, STATES)? else { return Ok(found) };
    for row in states.iter()? {
        let (number, record) = row?;
        let state = PartitionState::decode(Partition(number.value()), record.value());
        found.extend(state.ok().map(|state| (number.value(), state.stats.keys)));
    }
    Ok(found)
}

impl Block for Vec<u8> {
    fn encode(&self) -> Vec<u8> {
        self.clone()
    }

    fn decode(bytes: Vec<u8>) -> Option<Self> {
        Some(bytes)
    }
}

impl Default for DumpStage {
    fn default() -> Self {
        Self::Derived(Vec::new())
    }
}

impl DumpCursor {
    /// A dump that does not say what it covers, without some partitions of derived ownership.
    pub(crate) fn without(left_out: BTreeSet<Partition>) -> Self {
        Self { values: ValueLines { left_out, ..ValueLines::default() }, ..Self::default() }
    }

    pub(crate) fn of_node(NodeDump { cluster, store, owned, left_out }: NodeDump) -> Self {
        Self { coverage: Some(Coverage { cluster, store, partitions: owned }), ..Self::without(left_out) }
    }

    /// Reads the next lines: at least [`READ_BYTES`] bytes, or all that remain. `None` after the last line. From an old
    /// snapshot, reads no further than to the end of the partition.
    fn read(&mut self, txn: &ReadTransaction, is_old: bool) -> Result<Option<Vec<u8>>, EngineError> {
        if self.expected.is_none() {
            self.expected = Some(read_partitions(txn)?);
        }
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
                DumpStage::Partition(from) => self.partition(txn, from, &mut lines)?,
                DumpStage::Values(generation, after) => {
                    let end = generation.head_end();
                    match self.values.read(txn, REPLICA_HEADS, &after, Some(&end), &mut lines)? {
                        Some(after) => DumpStage::Values(generation, after),
                        None => next_stage(generation.partition),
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

    fn last_lines(&self) -> Vec<u8> {
        let mut lines = Vec::new();
        if let Some(Coverage { cluster, partitions, .. }) = &self.coverage {
            lines = cluster.coverage_line(partitions.iter().map(|partition| partition.0));
        }
        let DumpCounts { values, corrupt } = self.values.counts;
        lines.extend(end_line(values + corrupt));
        lines
    }

    /// Adds the line about a partition, with the position of its last applied entry.
    fn partition(
        &mut self,
        txn: &ReadTransaction,
        from: u32,
        lines: &mut Vec<u8>,
    ) -> Result<DumpStage, EngineError> {
        let Some(states) = open_if_exists(txn, STATES)? else { return Ok(DumpStage::End) };
        let next = states.range(from..)?.next().transpose()?;
        self.missing(next.as_ref().map(|(number, _)| number.value()), lines);
        let Some((number, record)) = next else { return Ok(DumpStage::End) };
        let partition = Partition(number.value());
        match PartitionState::decode(partition, record.value()) {
            Ok(state) => {
                // An owner whose log is empty has never heard from a primary, and may lack any number of values.
                if let Some(coverage) = &mut self.coverage
                    && state.last > 0
                    && is_owner(txn, partition, coverage.store)?
                {
                    coverage.partitions.insert(partition);
                }
                put_line(lines, partition_line(partition, &state));
                let generation = DataGeneration { partition, number: state.generation };
                Ok(DumpStage::Values(generation, generation.head_key(&[])))
            }
            Err(why) => {
                let mut line = Map::new();
                line.insert("partition".to_owned(), json!(partition.0));
                line.insert("corrupt".to_owned(), json!(format!("its state: {why}")));
                self.values.counts.corrupt += 1;
                put_line(lines, line);
                Ok(next_stage(partition))
            }
        }
    }

    /// Adds a line for each partition before `next` that has left this store since the dump began. The line has a
    /// position before all others. So a restore takes the partition from the dump of another node, or reports that its
    /// keys are missing.
    fn missing(&mut self, next: Option<u32>, lines: &mut Vec<u8>) {
        let mut passed = self.expected.take().unwrap_or_default();
        let later = next.map_or_else(BTreeMap::new, |next| passed.split_off(&next));
        for (partition, keys) in passed {
            let line =
                json!({ "partition": partition, "epoch": 0, "seq": 0, "keys": keys, "value_bytes": 0 });
            lines.extend_from_slice(line.to_string().as_bytes());
            lines.push(b'\n');
        }
        self.expected = Some(later.into_iter().filter(|(partition, _)| Some(*partition) != next).collect());
    }
}

fn partition_line(partition: Partition, state: &PartitionState) -> Map<String, Value> {
    let mut line = Map::new();
    line.insert("partition".to_owned(), json!(partition.0));
    line.insert("epoch".to_owned(), json!(state.applied.epoch.0));
    line.insert("seq".to_owned(), json!(state.applied.seq));
    line.insert("keys".to_owned(), json!(state.stats.keys));
    line.insert("value_bytes".to_owned(), json!(state.stats.value_bytes));
    line
}

/// Turns stored values into lines, and counts them.
#[derive(Debug, Default)]
struct ValueLines {
    /// The partitions of derived ownership that are skipped.
    left_out: BTreeSet<Partition>,
    counts: DumpCounts,
    /// The keys of the first damaged values.
    damaged_keys: Vec<Vec<u8>>,
}

impl ValueLines {
    /// Adds the lines of the values after `after` and before `end`. Returns the last key if there may be more.
    fn read(
        &mut self,
        txn: &ReadTransaction,
        heads: TableDefinition<'_, &'static [u8], &'static [u8]>,
        after: &[u8],
        end: Option<&[u8]>,
        lines: &mut Vec<u8>,
    ) -> Result<Option<Vec<u8>>, EngineError> {
        let is_replicated = heads.name() == REPLICA_HEADS.name();
        let Some(heads) = open_if_exists(txn, heads)? else { return Ok(None) };
        let end = end.map_or(Bound::Unbounded, Bound::Excluded);
        for row in heads.range((Bound::Excluded(after), end))? {
            let (head_key, record) = row?;
            let head_key = head_key.value();
            if !is_replicated && split_head_key(head_key).is_some_and(|(of, _)| self.left_out.contains(&of)) {
                return Ok(next_partition(head_key));
            }
            put_line(lines, self.value(txn, head_key, record.value(), is_replicated)?);
            if lines.len() >= READ_BYTES {
                return Ok(Some(head_key.to_vec()));
            }
        }
        Ok(None)
    }

    fn value(
        &mut self,
        txn: &ReadTransaction,
        head_key: &[u8],
        record: &[u8],
        is_replicated: bool,
    ) -> Result<Map<String, Value>, EngineError> {
        let mut line = Map::new();
        let location = match is_replicated {
            true => crate::replica::split_head_key(head_key).map(|(of, key)| (of.partition, key)),
            false => split_head_key(head_key),
        };
        if let Some((partition, _)) = location {
            line.insert("partition".to_owned(), json!(partition.0));
        }
        let key = location.map_or(head_key, |(_, key)| key);
        text_or_base64(&mut line, "key", key);
        let value = match ValueHead::decode(head_key, record) {
            Ok(head) => read_value(txn, &head)?.map(|value| (head, value)),
            Err(why) => Err(why.to_owned()),
        };
        match value {
            Ok((head, value)) => {
                let content_type = String::from_utf8_lossy(head.content_type);
                text_or_base64(&mut line, "value", &value);
                line.insert("bytes".to_owned(), json!(head.bytes));
                line.insert("etag".to_owned(), json!(head.etag.to_string()));
                line.insert("content_type".to_owned(), json!(content_type));
                self.counts.values += 1;
            }
            Err(why) => {
                line.insert("corrupt".to_owned(), json!(why));
                self.counts.corrupt += 1;
                if self.damaged_keys.len() < DAMAGED_KEYS_MAX {
                    self.damaged_keys.push(key.to_vec());
                }
            }
        }
        Ok(line)
    }
}

fn put_line(lines: &mut Vec<u8>, line: Map<String, Value>) {
    lines.extend_from_slice(Value::Object(line).to_string().as_bytes());
    lines.push(b'\n');
}

/// Adds `name` as text, or `name_base64` if the bytes are not UTF-8.
fn text_or_base64(line: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => line.insert(name.to_owned(), json!(text)),
        Err(_) => line.insert(format!("{name}_base64"), json!(BASE64_STANDARD.encode(bytes))),
    };
}
