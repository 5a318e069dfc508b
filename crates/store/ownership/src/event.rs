//! Events of the ownership protocol, and the status of partitions and moves.

use std::sync::Arc;
use std::time::Duration;

use ringway_topology::{Epoch, Owner, Partition};

use crate::types::{Claim, CopyTag, Position};

/// An order to download a copy of a partition and to stage the copy separately from the present data. The shell reports
/// progress with [`crate::Ownership::handle_copy`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportOrder {
    /// The partition.
    pub partition: Partition,
    /// The source and number of the copy.
    pub tag: CopyTag,
}

/// An event of the protocol.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A claim was decided here, learned from another owner, or recovered from the disk at the start. The shell must
    /// spread the claim by gossip.
    Decided(Arc<Claim>),
    /// The shell must download this copy.
    Import(ImportOrder),
    /// The shell must stop this download and discard the staged data.
    CancelImport(ImportOrder),
    /// This node serves the partition as its primary.
    Serving {
        /// The partition.
        partition: Partition,
        /// The epoch of the claim.
        epoch: Epoch,
    },
    /// This node is no longer the partition's primary.
    Deposed {
        /// The partition.
        partition: Partition,
        /// The epoch that ended.
        epoch: Epoch,
    },
    /// A planned move entered another phase.
    Move(MoveProgress),
    /// This node started a takeover, because the primary is gone or owners are sealed.
    Takeover {
        /// The partition.
        partition: Partition,
        /// The epoch to be decided.
        epoch: Epoch,
    },
    /// An operator forced this claim without a vote, and it is in effect. Writes that only the lost owners had
    /// acknowledged are lost.
    Forced(Arc<Claim>),
    /// The store of an owner lacks log entries that it has confirmed to this primary: its disk was set back, and has lost
    /// votes, too. The shell must make the group refuse the store. The event repeats every few seconds while the owner
    /// takes part.
    StoreSetBack {
        /// A partition whose log is too short.
        partition: Partition,
        /// The owner.
        owner: Owner,
    },
    /// Two decided claims of one epoch differ. This must never happen: the data of the partition is in danger.
    Alarm {
        /// The claim that was known first.
        known: Arc<Claim>,
        /// The claim that contradicts it.
        other: Arc<Claim>,
    },
}

/// The phase of a planned move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MovePhase {
    /// For moves that copy nothing: the primary waits until the new owners have nearly the whole log.
    Preparing,
    /// For moves with joiners: the joiners download a copy, and then follow the log.
    Copying,
    /// Reads and writes wait. The rest of the log is committed and replicated to the target.
    Fenced,
    /// The new claim is proposed. The move cannot be aborted any more.
    Proposed,
    /// The new claim is decided.
    Committed,
    /// The move was given up before the proposal, and the owners are unchanged. Or this node lost its leadership
    /// before the new claim was decided; a later primary may still decide that claim.
    Aborted,
}

/// The progress of a planned move, as its source sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MoveProgress {
    /// The partition.
    pub partition: Partition,
    /// The epoch at which the move started.
    pub epoch: Epoch,
    /// The target owners.
    pub to: Arc<[Owner]>,
    /// The present phase.
    pub phase: MovePhase,
    /// Bytes of keys and values that joiners have downloaded.
    pub bytes: u64,
    /// When the move entered its phase.
    pub since: Duration,
    /// The reason, if the move was aborted.
    pub why: Option<String>,
}

/// Why a partition does not start to move to the owners that it should have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MoveObstacle {
    /// An operator has paused moves.
    Paused,
    /// The move needs these nodes, and they are down, silent, not ready, or should lead no partition. A move needs its
    /// new primary, every node that gets a copy, and a majority of the new owners.
    Unavailable(Vec<Owner>),
    /// The last move failed for this reason. The next attempt follows after a pause.
    Failed(Arc<str>),
    /// The primary was elected a moment ago. Its partition moves after [`crate::Timing::move_retry`].
    NewPrimary,
    /// The move waits for others to end: see [`crate::Timing::copies_max`] and [`crate::Timing::fences_max`].
    Queued,
    /// This node is stopping, and no other owner can lead the partition.
    NoSuccessor,
}

/// The role of this node in a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// The node leads the partition and serves it.
    Primary,
    /// The node is elected, and its first entry is not committed yet.
    TakingOffice,
    /// The node is an owner and follows the primary.
    Replica,
    /// The node has promised or accepted a ballot for the next epoch, and waits for that epoch.
    Sealed,
    /// The node downloads or has a copy, and is not an owner yet.
    Joiner,
    /// The node is no longer an owner.
    Former,
}

/// The status of one partition at this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartitionStatus {
    /// The partition.
    pub partition: Partition,
    /// The claim that this node follows.
    pub claim: Option<Arc<Claim>>,
    /// The role under that claim.
    pub role: Role,
    /// The last position of the log.
    pub last: Position,
    /// The last committed position.
    pub commit: Position,
    /// The last applied position.
    pub applied: Position,
    /// The seq of the first log entry that this node's store cannot read. The node applies nothing from there on, and
    /// does not lead the partition.
    pub unreadable: Option<u64>,
    /// The planned move in progress; known at the primary only.
    pub moving: Option<MoveProgress>,
    /// Why no move is in progress although the partition should have other owners; known at the primary only.
    pub move_obstacle: Option<MoveObstacle>,
    /// Whether this node serves the partition as its primary: under leases, or with a short interruption while a move
    /// fences the partition.
    pub is_served_here: bool,
    /// The owners that lack committed entries, apart from entries in flight; known at the primary only.
    pub behind: Vec<Owner>,
    /// The owners that have not confirmed `commit`; known at the primary only. Under load, the slowest owner usually is
    /// among them for a moment.
    pub unconfirmed: Vec<Owner>,
}
