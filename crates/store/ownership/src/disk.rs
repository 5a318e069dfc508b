//! What the protocol needs of a disk: it takes batches of changes, reports their completion, and returns the recovered
//! state at the start.
//!
//! A batch is atomic, and batches become durable in the order of their tickets. [`crate::Ownership`] sends
//! nothing that depends on a batch before the shell has reported the batch as durable. A crash loses only batches
//! that are not durable yet.

use std::sync::Arc;

use ringway_topology::Partition;

use crate::types::{Acceptor, CopyTag, Entry, Position};

/// The number of a batch: from 1, without gaps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// Changes that become durable together or not at all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskBatch {
    /// The number of the batch.
    pub ticket: Ticket,
    /// The changes, in the order in which they apply.
    pub ops: Vec<DiskOp>,
    /// Whether the batch needs an fsync. A batch that only applies or trims entries needs none: after a crash, both
    /// can be repeated from the durable log. The shell must report the completion of such a batch too, once reads see
    /// its effects.
    pub sync: bool,
}

/// One change to the disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DiskOp {
    /// Replaces the acceptor's record of a partition.
    Acceptor {
        /// The partition.
        partition: Partition,
        /// The new record.
        state: Acceptor,
    },
    /// The highest ballot round that this store has used.
    Round(u64),
    /// Removes the log entries after `keep_through`, then appends `entries`.
    ///
    /// *Invariant*: no applied entry is removed.
    Log {
        /// The partition.
        partition: Partition,
        /// The seq of the last entry that stays. The first new entry has the next seq.
        keep_through: u64,
        /// Ascending without gaps. Empty when entries are only removed.
        entries: Vec<Arc<Entry>>,
    },
    /// Applies committed entries to the state in order, and stores their position in the same transaction. [`Written`]
    /// reports the result of each. An entry with a known request id returns the first result and changes nothing.
    Apply {
        /// The partition.
        partition: Partition,
        /// Entries without gaps after the last applied one.
        entries: Vec<Arc<Entry>>,
    },
    /// Removes log entries with a seq up to `through`. All of these entries must be applied already.
    Trim {
        /// The partition.
        partition: Partition,
        /// The position of the last removed entry. The first remaining entry follows it.
        through: Position,
    },
    /// Installs the copy that was staged as `tag`. The copy replaces the state and the request results. An empty log
    /// that continues after `base` replaces the log.
    Adopt {
        /// The partition.
        partition: Partition,
        /// The copy.
        tag: CopyTag,
        /// The log position at which the copy was taken.
        base: Position,
    },
    /// Deletes log, state, request results and staged copies. The acceptor's record stays.
    Drop {
        /// The partition.
        partition: Partition,
    },
}

/// The completion of a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Written {
    /// The number of the batch. Every earlier batch is complete as well.
    pub ticket: Ticket,
    /// The results of the entries that the batch applied, in order.
    pub applied: Vec<Applied>,
}

/// The result of one applied entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied {
    /// The partition.
    pub partition: Partition,
    /// The seq of the entry.
    pub seq: u64,
    /// The result in the store's own encoding; empty for [`crate::Op::Empty`].
    pub result: Arc<[u8]>,
}

/// The contents of a disk when a process starts.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Recovered {
    /// The highest used ballot round: see [`DiskOp::Round`].
    pub round: u64,
    /// Every partition that has an acceptor's record, ascending.
    pub partitions: Vec<RecoveredPartition>,
}

/// One partition as recovered from the disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveredPartition {
    /// The partition.
    pub partition: Partition,
    /// The acceptor's record.
    pub acceptor: Acceptor,
    /// The last trimmed position; [`Position::ZERO`] when the log is complete.
    pub trimmed: Position,
    /// The last applied position: `trimmed` or later.
    pub applied: Position,
    /// The log after `trimmed`, without gaps. It may contain applied entries too, which owners that lag behind may need.
    pub log: Vec<Arc<Entry>>,
}
