//! The rows of a staged copy. The task that receives the copy encodes them, so that the flusher thread only has to
//! insert them.

use redb::WriteTransaction;
use ringway_node::replica::{ExportedRouter, ExportedValue};

use super::flush::{Ids, write_next_id};
use super::record::{DataGeneration, encode_router};
use super::requests::RouterHistory;
use super::tables::ReplicaTables;
use crate::engine::EngineError;
use crate::options::CHUNK_BYTES;
use crate::record::{ValueContent, ValueHead, encode_chunks};

/// An encoded row of a staged copy.
#[derive(Debug)]
pub(super) enum CopyRow {
    /// The head of a value.
    Head { key: Vec<u8>, record: Vec<u8> },
    /// A chunk of a long value.
    Chunk { id: u64, number: u32, record: Vec<u8> },
    /// The remembered requests of a router.
    Router { id: u128, record: Vec<u8> },
}

/// Adds the rows of a value. A long value gets chunks under the id that `next_id` returns.
pub(super) fn add_value(
    rows: &mut Vec<CopyRow>,
    generation: DataGeneration,
    value: &ExportedValue,
    next_id: impl FnOnce() -> u64,
) {
    let ExportedValue { key, etag, content_type, value } = value;
    let content = if value.len() > CHUNK_BYTES {
        let id = next_id();
        rows.extend(encode_chunks(id, value).map(|(number, record)| CopyRow::Chunk { id, number, record }));
        ValueContent::Chunks(id)
    } else {
        ValueContent::Inline(value)
    };
    let head =
        ValueHead { etag: *etag, bytes: value.len() as u64, content_type: content_type.as_bytes(), content };
    let key = generation.head_key(key);
    rows.push(CopyRow::Head { record: head.encode(&key), key });
}

/// Adds the row of a router.
pub(super) fn add_router(rows: &mut Vec<CopyRow>, generation: DataGeneration, router: ExportedRouter) {
    let (id, router) = RouterHistory::import(router);
    rows.push(CopyRow::Router { id, record: encode_router(generation, id, &router) });
}

/// Writes rows of staged copies. The rows of a copy are marked as garbage until the copy is installed.
///
/// *Cost*: opening the tables takes longer than writing an empty copy, so one call should write many copies.
pub(super) fn write_copies<'a>(
    txn: &WriteTransaction,
    copies: impl Iterator<Item = (DataGeneration, &'a [CopyRow])>,
    ids: &impl Ids,
) -> Result<(), EngineError> {
    let mut tables = ReplicaTables::open(txn)?;
    for (generation, rows) in copies {
        let DataGeneration { partition, number: generation } = generation;
        tables.stale.insert((partition.0, generation), ())?;
        for row in rows {
            match row {
                CopyRow::Head { key, record } => {
                    drop(tables.heads.insert(key.as_slice(), record.as_slice())?)
                }
                CopyRow::Chunk { id, number, record } => {
                    drop(tables.chunks.insert((*id, *number), record.as_slice())?)
                }
                CopyRow::Router { id, record } => {
                    drop(tables.routers.insert((partition.0, generation, *id), record.as_slice())?)
                }
            }
        }
    }
    write_next_id(&mut tables, ids)
}
