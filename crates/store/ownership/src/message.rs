//! The messages between owners.
//!
//! The network may lose, duplicate, delay and reorder every message, so the sender repeats a message until it is
//! answered. The envelope names sender and receiver as node *and* store. A receiver ignores messages for another store
//! than its own.

use std::sync::Arc;
use std::time::Duration;

use ringway_topology::{Epoch, Owner, Partition};

use crate::types::{Ballot, Claim, CopyTag, Entry, Position};

/// The maximum number of entries in one append.
pub(crate) const APPEND_ENTRIES_MAX: usize = 256;
/// The maximum number of bytes of entries in one append. A single larger entry is sent alone.
pub(crate) const APPEND_BYTES_MAX: usize = 1 << 20;

/// A message with its sender and receiver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Envelope {
    /// The sender.
    pub from: Owner,
    /// The receiver.
    pub to: Owner,
    /// The message.
    pub message: Message,
}

/// A message of the ownership protocol.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// Primary → owner or joiner: entries that follow `prev`, and the commit position. Without entries it is a
    /// heartbeat, or asks for the end of the receiver's log.
    Append {
        /// The claim of the sender.
        claim: Arc<Claim>,
        /// The joiner's copy that the entries continue; `None` for an owner.
        copy: Option<CopyTag>,
        /// The position before the first entry sent.
        prev: Position,
        /// Entries without gaps after `prev`.
        entries: Vec<Arc<Entry>>,
        /// The last committed position.
        commit: Position,
        /// The `at` of the receiver's latest [`Message::AppendReply`]. `commit` covers every write that was
        /// acknowledged before that moment. Zero when there was no reply, and while the primary may not serve reads.
        /// Without leases, for example, a later primary may have acknowledged writes that `commit` does not cover.
        heard: Duration,
    },
    /// Owner or joiner → primary: the result of an append.
    AppendReply {
        /// The partition.
        partition: Partition,
        /// The epoch of the claim under which the append was sent.
        epoch: Epoch,
        /// The joiner's copy; `None` from an owner.
        copy: Option<CopyTag>,
        /// The result.
        result: AppendResult,
        /// The responder's clock when it sent the reply. The value has no meaning for other nodes.
        at: Duration,
    },
    /// Primary → owner: requests a lease. One request covers all partitions that the two nodes share.
    LeaseAsk {
        /// The requester's clock. The grantor returns the value unchanged, and the lease counts from it.
        asked_at: Duration,
        /// The requester's generation.
        generation: u64,
        /// The latest generation of the grantor that the requester knows; 0 for none.
        grantor_generation: u64,
        /// The number of the last change of the grantor's exclusions that the requester knows. Each generation of the
        /// grantor counts its changes from 1.
        seen: u64,
    },
    /// Owner → primary: grants a lease. While it is valid, the grantor promises no ballot to other candidates in any
    /// partition that is not excluded.
    LeaseGrant {
        /// From the request.
        asked_at: Duration,
        /// The generation in the request. A grant to an earlier generation of the requester is void. 0 in a message
        /// that only lists exclusions and grants no lease.
        generation: u64,
        /// The grantor's generation.
        grantor_generation: u64,
        /// The number of a change of the grantor's exclusions. `excluded` lists the changes after it.
        base: u64,
        /// The number of the last change that `excluded` takes into account.
        through: u64,
        /// Partitions that the grant does not cover, each with the highest epoch that is excluded.
        excluded: Vec<(Partition, Epoch)>,
    },
    /// Candidate → owners of `epoch` − 1: asks for a promise (Paxos phase 1a).
    Prepare {
        /// The partition.
        partition: Partition,
        /// The epoch to be decided.
        epoch: Epoch,
        /// The candidate's ballot. Its round is at least 1.
        ballot: Ballot,
    },
    /// Owner → candidate: a durable promise (Paxos phase 1b).
    Promise {
        /// The partition.
        partition: Partition,
        /// The epoch to be decided.
        epoch: Epoch,
        /// The promised ballot.
        ballot: Ballot,
        /// The last position of this owner's log.
        last: Position,
        /// The claim that this owner has accepted for that epoch, with its ballot.
        accepted: Option<(Ballot, Arc<Claim>)>,
    },
    /// Proposer → owners of the claim's epoch − 1: asks them to accept this claim (Paxos phase 2a).
    Accept {
        /// The proposed claim.
        claim: Arc<Claim>,
        /// The ballot of the proposal.
        ballot: Ballot,
    },
    /// Owner → proposer: a durable acceptance (Paxos phase 2b).
    Accepted {
        /// The partition.
        partition: Partition,
        /// The epoch to be decided.
        epoch: Epoch,
        /// The ballot of the proposal.
        ballot: Ballot,
    },
    /// Owner → candidate or proposer: the request is refused.
    Refused {
        /// The partition.
        partition: Partition,
        /// The epoch to be decided.
        epoch: Epoch,
        /// The refused ballot.
        ballot: Ballot,
        /// The higher ballot that this owner has promised or accepted. `None` when the owner refuses only until a lease
        /// has expired.
        promised: Option<Ballot>,
    },
    /// A decided claim. Any node that knows the claim may send it. It is also the usual reply to a request of a lower
    /// epoch.
    Decided {
        /// The claim.
        claim: Arc<Claim>,
    },
    /// Candidate → owner with a longer log: asks for the entries that the candidate lacks.
    Fetch {
        /// The partition.
        partition: Partition,
        /// The epoch to be decided.
        epoch: Epoch,
        /// The candidate's ballot.
        ballot: Ballot,
        /// Positions in the candidate's log, newest first. The receiver looks for one that its own log contains.
        have: Vec<Position>,
    },
    /// Owner → candidate: the missing entries.
    Fetched {
        /// The partition.
        partition: Partition,
        /// The epoch to be decided.
        epoch: Epoch,
        /// The ballot of the request.
        ballot: Ballot,
        /// The offered position that matched, and the entries after it. `None` when the log is trimmed beyond every
        /// offered position.
        entries: Option<(Position, Vec<Arc<Entry>>)>,
    },
    /// Primary → joiner, or owner that needs more than the log holds: orders the receiver to download a copy.
    Copy {
        /// The claim of the sender.
        claim: Arc<Claim>,
        /// The copy.
        tag: CopyTag,
    },
    /// Joiner or owner → primary: the reply to [`Message::Copy`], and progress of the copy.
    CopyState {
        /// The partition.
        partition: Partition,
        /// The copy.
        tag: CopyTag,
        /// The progress.
        state: CopyProgress,
    },
    /// Former owner or joiner → primary of the latest claim that the sender knows: asks whether the primary serves, so
    /// that the sender may drop its data.
    MayDrop {
        /// The partition.
        partition: Partition,
        /// The epoch of the claim that does not name the sender.
        epoch: Epoch,
    },
    /// Primary → former owner, or joiner of a move that has ended: the primary serves, and the receiver may drop its
    /// data.
    Drop {
        /// The claim.
        claim: Arc<Claim>,
        /// The number of the last copy that this primary started. All copies of its epoch up to this one are obsolete.
        /// The message does not concern later copies, however late it arrives.
        imports: u64,
    },
}

impl Message {
    /// Whether the message is about leases. Lease messages must overtake all others in every queue. If they waited
    /// behind thousands of appends, leases would expire, and the takeovers that follow would cause thousands of further
    /// appends.
    #[must_use]
    pub const fn is_lease(&self) -> bool {
        matches!(self, Self::LeaseAsk { .. } | Self::LeaseGrant { .. })
    }
}

/// The result of an append.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AppendResult {
    /// The log matches the primary's up to `through`, durably.
    Stored {
        /// The last matching position.
        through: Position,
    },
    /// The log does not contain `prev`.
    Gap {
        /// The end of the receiver's log, or the last position before `prev` that may match.
        last: Position,
    },
    /// The owner is sealed.
    Sealed {
        /// The ballot for which it is sealed.
        ballot: Ballot,
    },
    /// The disk is full, and nothing was stored.
    Full,
}

/// The progress of a copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CopyProgress {
    /// The copy is being downloaded.
    Running {
        /// Bytes of keys and values so far.
        bytes: u64,
    },
    /// The copy is installed and durable. Appends continue after `base`.
    Done {
        /// The log position at which the copy was taken.
        base: Position,
        /// Bytes of keys and values.
        bytes: u64,
    },
    /// The copy was given up, and its staged data is deleted.
    Failed {
        /// The reason, for people.
        why: String,
    },
}
