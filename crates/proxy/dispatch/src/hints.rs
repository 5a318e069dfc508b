//! Claims that nodes named when they refused a request, on their way to the control plane.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use ringway_topology::{Epoch, Owner, Partition};
use tokio::sync::Notify;

use crate::metrics::ClaimHint;

/// Maximum number of partitions whose claims are queued at the same time. Hints about other partitions are dropped and
/// counted until there is space. Gossip delivers the dropped claims later.
pub const HINTS_MAX: usize = 1_024;

/// The owners and the epoch of a partition, as one node knows them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeClaim {
    /// The partition.
    pub partition: Partition,
    /// The claim's epoch.
    pub epoch: Epoch,
    /// The owners, primary first.
    pub owners: Vec<Owner>,
}

/// A bounded queue of claims: the newest one of each partition. Clones share it.
///
/// The refused request follows the claim without this queue. The queued claim, called a hint, helps later
/// requests. Hints must not be trusted: a node's data listener has no authority over claims. A claim with a huge epoch
/// must lapse unless gossip confirms it.
///
/// *Cost*: a lock, taken only when a node refused a request and named a newer claim.
#[derive(Clone, Default)]
pub struct ClaimQueue {
    shared: Arc<HintQueue>,
}

#[derive(Default)]
struct HintQueue {
    queued: Mutex<BTreeMap<Partition, NodeClaim>>,
    claim_added: Notify,
}

impl ClaimQueue {
    /// Queues a claim, unless the queue has this claim or a newer one, or is full.
    pub fn push(&self, claim: &NodeClaim) -> ClaimHint {
        let mut queued = self.shared.queued.lock().unwrap_or_else(PoisonError::into_inner);
        let queued_epoch = queued.get(&claim.partition).map(|known| known.epoch);
        if queued_epoch.is_some_and(|epoch| epoch >= claim.epoch) {
            return ClaimHint::Repeated;
        }
        if queued_epoch.is_none() && queued.len() >= HINTS_MAX {
            return ClaimHint::Dropped;
        }
        queued.insert(claim.partition, claim.clone());
        drop(queued);
        self.shared.claim_added.notify_one();
        ClaimHint::Queued
    }

    /// Removes and returns a claim; waits until there is one.
    pub async fn next(&self) -> NodeClaim {
        loop {
            let first = self.shared.queued.lock().unwrap_or_else(PoisonError::into_inner).pop_first();
            match first {
                Some((_, claim)) => return claim,
                None => self.shared.claim_added.notified().await,
            }
        }
    }
}

impl fmt::Debug for ClaimQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let queued = self.shared.queued.lock().unwrap_or_else(PoisonError::into_inner).len();
        f.debug_struct("ClaimQueue").field("waiting", &queued).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(partition: u32, epoch: u64) -> NodeClaim {
        NodeClaim { partition: Partition(partition), epoch: Epoch(epoch), owners: vec![] }
    }

    #[tokio::test]
    async fn queue_of_owners_learned_from_421_keeps_the_highest_epoch_per_partition() {
        let hints = ClaimQueue::default();
        for (partition, epoch, expected) in [
            (1, 5, ClaimHint::Queued),
            (1, 5, ClaimHint::Repeated),
            (1, 4, ClaimHint::Repeated),
            (1, 9, ClaimHint::Queued),
            (0, 2, ClaimHint::Queued),
        ] {
            assert_eq!(hints.push(&claim(partition, epoch)), expected, "{partition} {epoch}");
        }
        assert_eq!(hints.next().await, claim(0, 2));
        assert_eq!(hints.next().await, claim(1, 9));
        let (later, given) = tokio::join!(hints.next(), async { hints.push(&claim(7, 1)) });
        assert_eq!((later, given), (claim(7, 1), ClaimHint::Queued), "woken");
    }

    #[tokio::test]
    async fn queue_of_owners_learned_from_421_responses_has_a_maximum_length() {
        let hints = ClaimQueue::default();
        for partition in 0..HINTS_MAX as u32 {
            assert_eq!(hints.push(&claim(partition, 1)), ClaimHint::Queued);
        }
        assert_eq!(hints.push(&claim(HINTS_MAX as u32, 1)), ClaimHint::Dropped);
        assert_eq!(hints.push(&claim(3, 2)), ClaimHint::Queued, "it takes no more room");
        hints.next().await;
        assert_eq!(hints.push(&claim(HINTS_MAX as u32, 1)), ClaimHint::Queued);
    }
}
