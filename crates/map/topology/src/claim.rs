//! The claim of one partition. The ownership protocol decides claims, and the control plane builds maps from them.

use std::sync::Arc;

use crate::ids::{Epoch, Owner, Partition};

/// The epoch of the claims that follow from the bootstrap record.
pub const FIRST_EPOCH: Epoch = Epoch(1);

/// The committed owners of a partition: decided by a majority of the owners of the epoch before.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    /// The partition.
    pub partition: Partition,
    /// The epoch of the claim: one above the epoch that it follows, or far above for a forced claim. The first is 1.
    pub epoch: Epoch,
    /// The owners, primary first: at most `REPLICAS_MAX`, each once.
    pub owners: Arc<[Owner]>,
    /// The last log position of the previous epoch. The new primary's log ends exactly here when its term starts.
    pub end: Position,
}

impl Claim {
    /// The owner that orders the writes of this epoch.
    #[must_use]
    pub fn primary(&self) -> Option<&Owner> {
        self.owners.first()
    }

    /// The next epoch. The owners of this claim decide the claim of the next epoch.
    #[must_use]
    pub fn next_epoch(&self) -> Epoch {
        Epoch(self.epoch.0.saturating_add(1))
    }

    /// Whether `owner` is one of the owners: the same node with the same disk.
    #[must_use]
    pub fn names(&self, owner: &Owner) -> bool {
        self.owners.contains(owner)
    }

    /// The number of owners that form a majority.
    #[must_use]
    pub fn majority(&self) -> usize {
        self.owners.len() / 2 + 1
    }
}

/// A position in a partition's log. Positions compare by epoch first, then by `seq`. The *longest* log is the one
/// with the greatest last position, even if another log has more entries.
///
/// `seq` counts entries from 1 and never restarts. The log has no gaps, whatever the epochs of its entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    /// The epoch at which the entry was appended.
    pub epoch: Epoch,
    /// The sequence number of the entry.
    pub seq: u64,
}

impl Position {
    /// The position before the first entry.
    pub const ZERO: Self = Self { epoch: Epoch(0), seq: 0 };
}
