//! The timers of one node. `engine` decides what each one does.

use ringway_topology::{Owner, Partition};

/// A timer. Each exists at most once.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// When to request leases from the owners of all led partitions.
    RequestLeases,
    /// When the last lease granted to this owner expires.
    GrantEnds(Owner),
    /// When to start queued moves and copies.
    Moves,
    /// When a primary has to send appends, heartbeats or copy orders, or to advance its move.
    PrimaryDuties(Partition),
    /// When a primary has to check again whether its partition should move.
    ReviewMove(Partition),
    /// When an owner has to check whether the primary is gone.
    Takeover(Partition),
    /// When a candidate repeats its last message, or frees its slot.
    Candidacy(Partition),
    /// When to send a decided claim to its primary again.
    RepeatClaim(Partition),
    /// When to check whether the data of a partition that moved away may be dropped.
    Cleanup(Partition),
}
