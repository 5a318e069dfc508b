//! The tables of claimed ownership, and rows that several modules read and write.

use std::collections::BTreeMap;

use redb::{
    ReadOnlyTable, ReadTransaction, ReadableTable, Table, TableDefinition, TableError, WriteTransaction,
};
use ringway_node::ownership::Acceptor;
use ringway_topology::Partition;

use super::record::{
    DataGeneration, PartitionState, RecordDefect, decode_acceptor, decode_router, encode_router,
};
use super::requests::RouterHistory;
use crate::engine::{CHUNKS, EngineError, META};
use crate::options::CHUNK_BYTES;
use crate::record::{ValueContent, ValueHead, encode_chunks};
use crate::value::read_chunk;

/// Partition → the acceptor's record. Never deleted.
pub(crate) const ACCEPTORS: TableDefinition<'_, u32, &[u8]> = TableDefinition::new("acceptors");
/// Partition → state of its data.
pub(crate) const STATES: TableDefinition<'_, u32, &[u8]> = TableDefinition::new("states");
/// Partition, generation, seq, piece → piece of a log entry.
pub(super) const LOGS: TableDefinition<'_, LogKey, &[u8]> = TableDefinition::new("logs");
/// Partition, generation and key → the value's head.
pub(crate) const REPLICA_HEADS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("replica_heads");
/// Partition, generation, router → remembered requests of the router.
pub(super) const ROUTERS: TableDefinition<'_, RouterKey, &[u8]> = TableDefinition::new("routers");
/// Partition and generation of garbage, and of staged copies: data that no partition state refers to.
pub(super) const STALE: TableDefinition<'_, (u32, u64), ()> = TableDefinition::new("stale");
/// The row of `meta` with the highest ballot round.
pub(super) const META_ROUND: &str = "round";
/// The row of `meta` that says which records of the log are missing in the engine.
pub(crate) const META_WAL: &str = "wal";

pub(super) type LogKey = (u32, u64, u64, u32);
pub(super) type RouterKey = (u32, u64, u128);

/// Bytes in a table. redb requires a lifetime in this type, but the bytes of a read borrow from their transaction.
pub(super) type TableBytes = &'static [u8];

/// All tables of a write transaction.
pub(super) struct ReplicaTables<'txn> {
    pub(super) acceptors: Table<'txn, u32, TableBytes>,
    pub(super) states: Table<'txn, u32, TableBytes>,
    pub(super) logs: Table<'txn, LogKey, TableBytes>,
    pub(super) heads: Table<'txn, TableBytes, TableBytes>,
    pub(super) chunks: Table<'txn, (u64, u32), TableBytes>,
    pub(super) routers: Table<'txn, RouterKey, TableBytes>,
    pub(super) stale: Table<'txn, (u32, u64), ()>,
    pub(super) meta: Table<'txn, &'static str, TableBytes>,
}

impl<'txn> ReplicaTables<'txn> {
    /// Opens the tables, and creates missing ones.
    pub(super) fn open(txn: &'txn WriteTransaction) -> Result<Self, EngineError> {
        Ok(Self {
            acceptors: txn.open_table(ACCEPTORS)?,
            states: txn.open_table(STATES)?,
            logs: txn.open_table(LOGS)?,
            heads: txn.open_table(REPLICA_HEADS)?,
            chunks: txn.open_table(CHUNKS)?,
            routers: txn.open_table(ROUTERS)?,
            stale: txn.open_table(STALE)?,
            meta: txn.open_table(META)?,
        })
    }

    /// Stores a value under its key: in the head if it fits one chunk, and in chunks under a new id otherwise. Returns
    /// the chunk id and length of the replaced value, if that had chunks.
    pub(super) fn insert_value(
        &mut self,
        head_key: &[u8],
        mut head: ValueHead<'_>,
        value: &[u8],
        id: impl FnOnce() -> u64,
    ) -> Result<Option<(u64, u64)>, EngineError> {
        if value.len() > CHUNK_BYTES {
            let id = id();
            for (number, record) in encode_chunks(id, value) {
                self.chunks.insert((id, number), record.as_slice())?;
            }
            head.content = ValueContent::Chunks(id);
        }
        let replaced = self.heads.insert(head_key, head.encode(head_key).as_slice())?;
        Ok(replaced.and_then(|record| chunks_of(head_key, record.value())))
    }

    /// Removes a value. Returns its chunk id and length, if it had chunks.
    pub(super) fn remove_value(&mut self, head_key: &[u8]) -> Result<Option<(u64, u64)>, EngineError> {
        let removed = self.heads.remove(head_key)?;
        Ok(removed.and_then(|record| chunks_of(head_key, record.value())))
    }

    /// Removes the chunks of a value whose head is gone. Returns their number.
    pub(super) fn remove_chunks(&mut self, id: u64, bytes: u64) -> Result<u64, EngineError> {
        let count = bytes.div_ceil(CHUNK_BYTES as u64).min(u64::from(u32::MAX));
        for number in 0..count as u32 {
            self.chunks.remove((id, number))?;
        }
        Ok(count)
    }

    pub(super) fn insert_router(
        &mut self,
        generation: DataGeneration,
        id: u128,
        router: &RouterHistory,
    ) -> Result<(), EngineError> {
        let record = encode_router(generation, id, router);
        self.routers.insert((generation.partition.0, generation.number, id), record.as_slice())?;
        Ok(())
    }
}

/// The chunk id and length of a value, from its record. The chunks of a damaged record cannot be found.
pub(super) fn chunks_of(head_key: &[u8], record: &[u8]) -> Option<(u64, u64)> {
    let head = ValueHead::decode(head_key, record).ok()?;
    head.chunks_id().map(|id| (id, head.bytes))
}

/// Reads the remembered requests of a router.
pub(super) fn read_router(
    txn: &ReadTransaction,
    generation: DataGeneration,
    id: u128,
) -> Result<Option<RouterHistory>, EngineError> {
    let DataGeneration { partition, number } = generation;
    let Some(routers) = open_if_exists(txn, ROUTERS)? else { return Ok(None) };
    let Some(record) = routers.get((partition.0, number, id))? else { return Ok(None) };
    decode_router(generation, id, record.value()).map(Some).map_err(|why| damage_error(partition, why))
}

/// Reads every remembered router, with the time of its last request.
pub(super) fn read_routers_seen(
    txn: &ReadTransaction,
    generation: DataGeneration,
) -> Result<BTreeMap<u128, u64>, EngineError> {
    let DataGeneration { partition, number } = generation;
    let mut seen = BTreeMap::new();
    let Some(routers) = open_if_exists(txn, ROUTERS)? else { return Ok(seen) };
    for row in routers.range((partition.0, number, 0)..=(partition.0, number, u128::MAX))? {
        let (key, record) = row?;
        let id = key.value().2;
        let router =
            decode_router(generation, id, record.value()).map_err(|why| damage_error(partition, why))?;
        seen.insert(id, router.seen);
    }
    Ok(seen)
}

/// The error for damaged remembered requests. Without them the store cannot detect repeated requests.
fn damage_error(partition: Partition, why: RecordDefect) -> EngineError {
    EngineError::Failed(format!(
        "partition {partition}: its remembered requests are damaged: {why}. The partition counts as \
         lost on this disk: move the data directory away and start this node as a new one"
    ))
}

/// Opens a table of a snapshot. `None` if no transaction has created the table yet.
pub(crate) fn open_if_exists<K: redb::Key + 'static, V: redb::Value + 'static>(
    txn: &ReadTransaction,
    definition: TableDefinition<'_, K, V>,
) -> Result<Option<ReadOnlyTable<K, V>>, EngineError> {
    match txn.open_table(definition) {
        Ok(table) => Ok(Some(table)),
        Err(TableError::TableDoesNotExist(_)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Reads the state of a partition's data.
pub(crate) fn read_state(
    txn: &ReadTransaction,
    partition: Partition,
) -> Result<Result<Option<PartitionState>, RecordDefect>, EngineError> {
    let Some(states) = open_if_exists(txn, STATES)? else { return Ok(Ok(None)) };
    let Some(record) = states.get(partition.0)? else { return Ok(Ok(None)) };
    Ok(PartitionState::decode(partition, record.value()).map(Some))
}

/// Reads and verifies the whole value of a head. The inner `Err` says what is damaged.
pub(crate) fn read_value(
    txn: &ReadTransaction,
    head: &ValueHead<'_>,
) -> Result<Result<bytes::Bytes, String>, EngineError> {
    let id = match head.content {
        ValueContent::Inline(value) => return Ok(Ok(bytes::Bytes::copy_from_slice(value))),
        ValueContent::Chunks(id) => id,
    };
    let mut value = Vec::with_capacity(usize::try_from(head.bytes).unwrap_or(0));
    Ok(read_chunks(txn, id, head.bytes, |chunk| value.extend_from_slice(chunk))?.map(|()| value.into()))
}

/// Reads and verifies the chunks of a value of `bytes` bytes, and passes each of them to `take`. The inner `Err` says
/// what is damaged.
pub(super) fn read_chunks(
    txn: &ReadTransaction,
    id: u64,
    bytes: u64,
    mut take: impl FnMut(&[u8]),
) -> Result<Result<(), String>, EngineError> {
    let chunks = txn.open_table(CHUNKS)?;
    for number in 0..u32::try_from(bytes.div_ceil(CHUNK_BYTES as u64)).unwrap_or(u32::MAX) {
        if let Err(why) = read_chunk(&chunks, id, number, bytes, &mut take)? {
            return Ok(Err(why));
        }
    }
    Ok(Ok(()))
}

/// The range of all rows of the entries `first` to `last` in the log of a generation.
pub(super) fn log_range(
    generation: DataGeneration,
    first: u64,
    last: u64,
) -> std::ops::RangeInclusive<LogKey> {
    let DataGeneration { partition, number } = generation;
    (partition.0, number, first, 0)..=(partition.0, number, last, u32::MAX)
}

/// Reads the acceptor's record of a partition. `None` if it is missing or damaged.
pub(crate) fn read_acceptor(
    txn: &ReadTransaction,
    partition: Partition,
) -> Result<Option<Acceptor>, EngineError> {
    let Some(acceptors) = open_if_exists(txn, ACCEPTORS)? else { return Ok(None) };
    let record = acceptors.get(partition.0)?;
    Ok(record.and_then(|record| decode_acceptor(partition, record.value()).ok()))
}
