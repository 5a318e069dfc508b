//! What the writer reads while it computes a group: the rows of the group itself, then the memtable, then the engine.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use redb::{ReadTransaction, ReadableTable};
use ringway_node::Etag;
use ringway_node::ownership::Entry;

use super::memory::{ChangedRows, Memtable};
use super::record::{DataGeneration, RecordDefect};
use super::recover::read_entry;
use super::requests::RouterHistory;
use super::tables::{LOGS, REPLICA_HEADS, open_if_exists, read_router, read_routers_seen};
use crate::engine::{Engine, EngineError};
use crate::record::ValueHead;

/// What a write needs to know of the value under its key: entity tag and length, or why its row is damaged.
pub(super) type StoredValueInfo = Result<(Etag, u64), RecordDefect>;

/// A view of everything written so far.
pub(super) struct WriterView<'a> {
    memtable: &'a Memtable,
    stored: StoredRows<'a>,
    /// The rows that were being flushed when the view was made. A row that leaves the memtable after that is still
    /// here. A row that left it earlier is in the snapshot, which is taken later.
    flushing: Option<Arc<ChangedRows>>,
}

/// Where a view finds the rows of the engine.
enum StoredRows<'a> {
    /// The engine, with a snapshot and its reopen count. The first read takes the snapshot.
    Latest(&'a Engine, OnceCell<(u64, ReadTransaction)>),
    Snapshot(&'a ReadTransaction),
}

impl<'a> WriterView<'a> {
    pub(super) fn new(memtable: &'a Memtable, engine: &'a Engine) -> Self {
        let flushing = memtable.read().flushing.clone();
        Self { memtable, flushing, stored: StoredRows::Latest(engine, OnceCell::new()) }
    }

    /// A view of a snapshot. `memtable` must be empty.
    pub(super) fn of_snapshot(memtable: &'a Memtable, txn: &'a ReadTransaction) -> Self {
        Self { memtable, flushing: None, stored: StoredRows::Snapshot(txn) }
    }

    /// The value under a key. `group_rows` has the rows of the group.
    pub(super) fn value(
        &self,
        group_rows: &ChangedRows,
        head_key: &[u8],
    ) -> Result<Option<StoredValueInfo>, EngineError> {
        let cached = group_rows.values.get(head_key).cloned();
        let cached = cached.or_else(|| self.memtable.read().value(head_key).cloned());
        let flushing = || self.flushing.as_ref().and_then(|rows| rows.values.get(head_key).cloned());
        if let Some(cached) = cached.or_else(flushing) {
            return Ok(cached.map(|value| Ok((value.etag, value.content.len() as u64))));
        }
        self.read(|txn| {
            let Some(heads) = open_if_exists(txn, REPLICA_HEADS)? else { return Ok(None) };
            let Some(record) = heads.get(head_key)? else { return Ok(None) };
            Ok(Some(ValueHead::decode(head_key, record.value()).map(|head| (head.etag, head.bytes))))
        })
    }

    /// The remembered requests of a router.
    pub(super) fn router(
        &self,
        group_rows: &ChangedRows,
        generation: DataGeneration,
        id: u128,
    ) -> Result<Option<Arc<RouterHistory>>, EngineError> {
        let key = (generation, id);
        let cached = group_rows.routers.get(&key).cloned();
        let cached = cached.or_else(|| self.memtable.read().router(&key).cloned());
        let flushing = || self.flushing.as_ref().and_then(|rows| rows.routers.get(&key).cloned());
        if let Some(cached) = cached.or_else(flushing) {
            return Ok(cached);
        }
        self.read(|txn| Ok(read_router(txn, generation, id)?.map(Arc::new)))
    }

    /// Every remembered router, with the time of its last request.
    pub(super) fn routers_seen(
        &self,
        group_rows: &ChangedRows,
        generation: DataGeneration,
    ) -> Result<Vec<(u64, u128)>, EngineError> {
        let mut seen = self.read(|txn| read_routers_seen(txn, generation))?;
        self.flushing.iter().for_each(|rows| apply_routers(&mut seen, rows, generation));
        apply_routers(&mut seen, &self.memtable.read().active, generation);
        apply_routers(&mut seen, group_rows, generation);
        Ok(seen.into_iter().map(|(id, seen)| (seen, id)).collect())
    }

    /// An entry of a partition's log. Only a replay and a dump call this. Their memtables are not flushed, so the
    /// rows in `flushing` are not searched.
    pub(super) fn entry(
        &self,
        group_rows: &ChangedRows,
        generation: DataGeneration,
        seq: u64,
    ) -> Result<Arc<Entry>, EngineError> {
        let key = (generation, seq);
        let cached = group_rows.entries.get(&key).cloned();
        if let Some(cached) = cached.or_else(|| self.memtable.read().active.entries.get(&key).cloned()) {
            return Ok(cached);
        }
        let missing = |why: &str| {
            let partition = generation.partition;
            EngineError::Failed(format!("entry {seq} of the log of partition {partition}: {why}"))
        };
        self.read(|txn| {
            let Some(logs) = open_if_exists(txn, LOGS)? else { return Err(missing("it is missing")) };
            read_entry(&logs, generation, seq)?.map(Arc::new).map_err(missing)
        })
    }

    fn read<T>(
        &self,
        read: impl FnOnce(&ReadTransaction) -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let (engine, snapshot) = match &self.stored {
            StoredRows::Latest(engine, snapshot) => (engine, snapshot),
            StoredRows::Snapshot(txn) => return read(txn),
        };
        if snapshot.get().is_none() {
            let _ = snapshot.set(engine.snapshot()?);
        }
        let Some((reopen_count, txn)) = snapshot.get() else { return Err(EngineError::Stopped) };
        engine.if_not_reopened(*reopen_count, || read(txn))
    }
}

/// Updates `seen`, the time of each router's last request, from the changed rows of this generation.
fn apply_routers(seen: &mut BTreeMap<u128, u64>, rows: &ChangedRows, generation: DataGeneration) {
    for ((_, id), router) in rows.routers.range((generation, 0)..=(generation, u128::MAX)) {
        match router {
            Some(router) => seen.insert(*id, router.seen),
            None => seen.remove(id),
        };
    }
}
