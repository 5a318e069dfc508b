//! Reads the data on which this store's votes depend, when a process starts. Any damage is an error.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use redb::{ReadOnlyTable, ReadTransaction, ReadableTable};
use ringway_node::StoreError;
use ringway_node::ownership::{Entry, Position, Recovered, RecoveredPartition};
use ringway_topology::{Epoch, Partition};

use super::batch::CommittedStates;
use super::record::{DataGeneration, PartitionState, decode_acceptor, decode_entry, decode_round, piece};
use super::tables::{
    ACCEPTORS, LOGS, LogKey, META_ROUND, STALE, STATES, TableBytes, log_range, open_if_exists,
};
use crate::engine::{EngineError, META};
use crate::record::Totals;
use crate::writer::read_totals;

/// Reads the states that the writer starts with. Fails if a state is damaged. [`recover`] then names the partition.
pub(super) fn read_committed(txn: &ReadTransaction) -> Result<CommittedStates, EngineError> {
    let mut totals = Totals { next_id: read_totals(txn)?.next_id, ..Totals::default() };
    let states = read_states(txn)?.map_err(EngineError::Failed)?;
    for PartitionState { stats, .. } in states.values() {
        totals.keys = totals.keys.saturating_add(stats.keys);
        totals.value_bytes = totals.value_bytes.saturating_add(stats.value_bytes);
    }
    Ok(CommittedStates { states, totals })
}

/// Reads the `stale` table: garbage and staged copies, which no partition state refers to.
pub(super) fn read_stale(txn: &ReadTransaction) -> Result<BTreeSet<DataGeneration>, EngineError> {
    let Some(stale) = open_if_exists(txn, STALE)? else { return Ok(BTreeSet::new()) };
    let mut found = BTreeSet::new();
    for row in stale.iter()? {
        let (partition, number) = row?.0.value();
        found.insert(DataGeneration { partition: Partition(partition), number });
    }
    Ok(found)
}

/// Reads ballot round, acceptors, positions and logs.
pub(super) fn recover(txn: &ReadTransaction) -> Result<Result<Recovered, StoreError>, EngineError> {
    let mut recovered = Recovered::default();
    let meta = txn.open_table(META)?;
    if let Some(record) = meta.get(META_ROUND)? {
        match decode_round(record.value()) {
            Ok(round) => recovered.round = round,
            Err(why) => {
                return Ok(Err(StoreError::Corrupt(store_damage_message("the highest ballot round", why))));
            }
        }
    }
    let mut states = match read_states(txn)? {
        Ok(states) => states,
        Err(why) => return Ok(Err(StoreError::Corrupt(why))),
    };
    let Some(acceptors) = open_if_exists(txn, ACCEPTORS)? else { return Ok(Ok(recovered)) };
    for row in acceptors.iter()? {
        let (partition, record) = row?;
        let partition = Partition(partition.value());
        let state = states.remove(&partition);
        match read_partition(txn, partition, record.value(), state)? {
            Ok(partition) => recovered.partitions.push(partition),
            Err(error) => return Ok(Err(error)),
        }
    }
    // The acceptor's record is written before or with the first data, and never deleted.
    if let Some(partition) = states.keys().next() {
        return Ok(Err(StoreError::Corrupt(damage_message(
            *partition,
            "its acceptor's record",
            "it is missing",
        ))));
    }
    Ok(Ok(recovered))
}

type States = BTreeMap<Partition, PartitionState>;

/// Reads the state of every partition. The inner `Err` describes the first damage.
fn read_states(txn: &ReadTransaction) -> Result<Result<States, String>, EngineError> {
    let mut found = BTreeMap::new();
    let Some(states) = open_if_exists(txn, STATES)? else { return Ok(Ok(found)) };
    for row in states.iter()? {
        let (partition, record) = row?;
        let partition = Partition(partition.value());
        match PartitionState::decode(partition, record.value()) {
            Ok(state) => drop(found.insert(partition, state)),
            Err(why) => return Ok(Err(damage_message(partition, "its state", why))),
        }
    }
    Ok(Ok(found))
}

fn read_partition(
    txn: &ReadTransaction,
    partition: Partition,
    acceptor: &[u8],
    state: Option<PartitionState>,
) -> Result<Result<RecoveredPartition, StoreError>, EngineError> {
    let corrupt = |what: &str, why: &str| Ok(Err(StoreError::Corrupt(damage_message(partition, what, why))));
    let acceptor = match decode_acceptor(partition, acceptor) {
        Ok(acceptor) => acceptor,
        Err(why) => return corrupt("its acceptor's record", why),
    };
    let mut found = RecoveredPartition {
        partition,
        acceptor,
        trimmed: Position::ZERO,
        applied: Position::ZERO,
        log: Vec::new(),
    };
    if let Some(state) = state {
        found.trimmed = state.trimmed;
        found.applied = state.applied;
        match read_log(txn, partition, &state)? {
            Ok(log) => found.log = log,
            Err((seq, why)) => return corrupt(&format!("entry {seq} of its log"), why),
        }
    }
    Ok(Ok(found))
}

type LogDefect = (u64, &'static str);

/// Reads the log of a partition: all entries after the trimmed ones.
fn read_log(
    txn: &ReadTransaction,
    partition: Partition,
    state: &PartitionState,
) -> Result<Result<Vec<Arc<Entry>>, LogDefect>, EngineError> {
    let mut log: Vec<Arc<Entry>> = Vec::new();
    let Some(logs) = open_if_exists(txn, LOGS)? else {
        let is_complete = state.last == state.trimmed.seq;
        return Ok(if is_complete { Ok(log) } else { Err((state.trimmed.seq + 1, "it is missing")) });
    };
    let generation = DataGeneration { partition, number: state.generation };
    let mut epoch = state.trimmed.epoch;
    for seq in state.trimmed.seq.saturating_add(1)..=state.last {
        let entry = match read_entry(&logs, generation, seq)? {
            Ok(entry) => entry,
            Err(why) => return Ok(Err((seq, why))),
        };
        if let Err(why) = check_entry(&entry, seq, epoch, &state.applied) {
            return Ok(Err((seq, why)));
        }
        epoch = entry.position.epoch;
        log.push(Arc::new(entry));
    }
    Ok(Ok(log))
}

/// Checks an entry against its position in the log.
fn check_entry(
    entry: &Entry,
    seq: u64,
    previous_epoch: Epoch,
    applied: &Position,
) -> Result<(), &'static str> {
    if entry.position.seq != seq {
        return Err("it is another entry");
    }
    if entry.position.epoch < previous_epoch {
        return Err("its epoch is lower than that of the entry before");
    }
    if seq == applied.seq && entry.position != *applied {
        return Err("it is not the one that was applied");
    }
    Ok(())
}

pub(super) type ReadResult<T> = Result<Result<T, &'static str>, EngineError>;

pub(super) fn read_entry(
    logs: &ReadOnlyTable<LogKey, TableBytes>,
    generation: DataGeneration,
    seq: u64,
) -> ReadResult<Entry> {
    let mut bytes = Vec::new();
    let mut next = 0;
    for row in logs.range(log_range(generation, seq, seq))? {
        let (key, record) = row?;
        let number = key.value().3;
        if number != next {
            return Ok(Err("a piece of it is missing"));
        }
        match piece(generation, seq, number, record.value()) {
            Ok(piece) => bytes.extend_from_slice(piece),
            Err(why) => return Ok(Err(why)),
        }
        next += 1;
    }
    if next == 0 {
        return Ok(Err("it is missing"));
    }
    Ok(decode_entry(&bytes))
}

/// Describes the damage, its consequence, and the remedy.
fn damage_message(partition: Partition, what: &str, why: &str) -> String {
    store_damage_message(&format!("partition {partition}: {what}"), why)
}

fn store_damage_message(what: &str, why: &str) -> String {
    format!(
        "{what} is damaged: {why}. This store may have forgotten a promise, so it must not vote: the \
         partition counts as lost on this disk. Move the data directory away and start this node as a new one; \
         the other owners copy to it what they hold"
    )
}
