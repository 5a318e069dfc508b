//! The terms of the protocol: positions, ballots, claims, log entries, acceptor records.

use std::sync::Arc;

pub use ringway_topology::claim::{Claim, Position};
use ringway_topology::{Epoch, Owner};

/// The rank of a proposal in Paxos. Only the primary uses round 0, and a process that restarts is no longer the
/// primary. Every other round is durable before it is used, and one store never uses it twice.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ballot {
    /// The round number; compared before the proposer.
    pub round: u64,
    /// The proposing owner; breaks ties.
    pub proposer: Owner,
}

/// The unique id of a write, by which a repeat of the write is recognised (RIFL, Lee et al. 2015).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId {
    /// The id of the router process: 128 random bits.
    pub router: u128,
    /// The number of the write within that router process.
    pub counter: u64,
    /// The lowest counter of the router's writes that were still open when it sent this one. The results of writes with
    /// lower counters may be forgotten.
    pub open: u64,
}

/// What a log entry does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Op {
    /// No change. This is the first entry of every epoch. Its commit completes the election of the primary.
    Empty,
    /// A write in the store's own encoding, which the protocol never reads.
    Write {
        /// The id of the write. The store answers a repeat with the first result.
        request: Option<RequestId>,
        /// The write itself. Its conditions are evaluated when the entry is applied.
        payload: Arc<[u8]>,
    },
}

impl Op {
    /// Whether the entry deletes a value, and so frees disk space.
    pub(crate) fn is_delete(&self) -> bool {
        matches!(self, Self::Write { payload, .. } if is_delete(payload))
    }
}

/// Whether the payload of a write is a delete: its version and its kind (docs/reference/node-contract.md).
pub(crate) fn is_delete(payload: &[u8]) -> bool {
    payload.starts_with(&[1, 1])
}

/// One entry of a partition's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The position in the log.
    pub position: Position,
    /// The operation.
    pub op: Op,
}

impl Entry {
    /// The approximate size in bytes, in memory and on the wire.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let payload = match &self.op {
            Op::Empty => 0,
            Op::Write { payload, .. } => payload.len(),
        };
        payload + 64
    }
}

/// The identity of one full copy of a partition's data. A copy with another tag starts from the beginning.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CopyTag {
    /// The epoch of the primary that sends the copy.
    pub epoch: Epoch,
    /// The primary that sends the copy.
    pub source: Owner,
    /// The number of the copy at its source. Each copy that the source starts has a greater number.
    pub import: u64,
}

/// The status of the data that a store holds for a partition.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Copy {
    /// The store holds no data.
    #[default]
    None,
    /// The store has the data of an owner, or still has that of a former owner. Only an owner's log and applied state
    /// count in majorities.
    Owned,
    /// The store has a copy and will be an owner if the move succeeds. It counts in no majority until a claim names it.
    Joining(CopyTag),
}

/// The Paxos acceptor's record of one partition. It is durable before a message depends on it, and it is never deleted.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Acceptor {
    /// The highest decided claim that this store has learned. The primary's order to download a copy contains the
    /// primary's claim, so a joiner knows at least that claim.
    pub claim: Option<Arc<Claim>>,
    /// The highest ballot promised for the next epoch.
    pub promised: Option<Ballot>,
    /// The claim accepted for the next epoch, and the ballot of the acceptance.
    pub accepted: Option<(Ballot, Arc<Claim>)>,
    /// The status of the data.
    pub copy: Copy,
}

impl Acceptor {
    /// Whether this acceptor is sealed: it has promised or accepted something for the next epoch, and does nothing more
    /// at the current one.
    #[must_use]
    pub fn is_sealed(&self) -> bool {
        self.promised.is_some() || self.accepted.is_some()
    }

    /// The highest ballot that this acceptor has promised or accepted.
    #[must_use]
    pub fn sealed_at(&self) -> Option<&Ballot> {
        let accepted = self.accepted.as_ref().map(|(ballot, _)| ballot);
        self.promised.as_ref().max(accepted)
    }
}
