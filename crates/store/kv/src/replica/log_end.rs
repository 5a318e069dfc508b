//! A partition as it is at the end of its log, for a dump.
//!
//! An owner applies an entry only when it learns of the commit, which may be after the client has its response. So the
//! applied values of all owners together may lack acknowledged writes. The longest log of a quorum has them all.

use std::collections::BTreeMap;
use std::sync::Arc;

use redb::ReadTransaction;
use ringway_topology::Partition;

use super::batch::{CommittedStates, GroupBuilder};
use super::memory::{Memtable, MemtableValue};
use super::ops::LoggedChange;
use super::record::PartitionState;
use super::view::WriterView;
use crate::engine::EngineError;

/// Values by their table keys. `None` stands for a deleted value.
pub(crate) type ChangedValues = BTreeMap<Vec<u8>, Option<Arc<MemtableValue>>>;

/// The result of applying the rest of a log.
#[derive(Debug)]
pub(crate) struct LogEnd {
    pub(crate) state: PartitionState,
    /// The values that differ from the stored ones.
    pub(crate) values: ChangedValues,
}

/// Applies the rest of a partition's log in memory. The inner `Err` says why an entry cannot be applied.
pub(crate) fn read_log_end(
    txn: &ReadTransaction,
    partition: Partition,
    state: PartitionState,
) -> Result<Result<LogEnd, String>, EngineError> {
    if state.last == state.applied.seq {
        return Ok(Ok(LogEnd { state, values: ChangedValues::new() }));
    }
    let committed = CommittedStates { states: [(partition, state)].into(), ..CommittedStates::default() };
    let memtable = Memtable::default();
    let view = WriterView::of_snapshot(&memtable, txn);
    let staged_copies = BTreeMap::new();
    // Applying needs no new id.
    let mut group = GroupBuilder::new(&committed, &view, &staged_copies, &|| 0);
    match group.redo(&LoggedChange::Apply { partition, through: state.last }) {
        Ok(()) => {}
        Err(EngineError::Failed(why)) => return Ok(Err(why)),
        Err(error) => return Err(error),
    }
    let rows = group.finish().rows;
    let state = rows.states.get(&partition).copied().flatten().unwrap_or(state);
    Ok(Ok(LogEnd { state, values: rows.values }))
}
