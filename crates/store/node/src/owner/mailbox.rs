//! A queue that carries claims from one thread to another.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, Mutex, PoisonError};

use ringway_ownership::Claim;
use ringway_topology::Partition;
use tokio::sync::Notify;

/// Holds the claim with the highest epoch of each partition until it is taken. Never blocks, and is bounded by the
/// number of partitions. Claims with lower epochs are dropped, because the claim with the highest epoch replaces them.
#[derive(Debug, Default)]
pub(crate) struct ClaimMailbox {
    claims: Mutex<BTreeMap<Partition, Arc<Claim>>>,
    notify: Notify,
}

impl ClaimMailbox {
    pub(crate) fn put(&self, claims: impl IntoIterator<Item = Arc<Claim>>) {
        let mut queued = self.claims.lock().unwrap_or_else(PoisonError::into_inner);
        for claim in claims {
            match queued.entry(claim.partition) {
                Entry::Vacant(slot) => drop(slot.insert(claim)),
                Entry::Occupied(mut slot) if slot.get().epoch < claim.epoch => drop(slot.insert(claim)),
                Entry::Occupied(_) => {}
            }
        }
        drop(queued);
        self.notify.notify_one();
    }

    /// Takes all claims, ascending by partition; may return none.
    pub(crate) fn take(&self) -> Vec<Arc<Claim>> {
        let mut queued = self.claims.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::take(&mut *queued).into_values().collect()
    }

    /// Waits until claims have been put in. Only one task may wait at a time.
    pub(crate) async fn notified(&self) {
        self.notify.notified().await;
    }

    /// Waits for claims and takes them all. Cancel safe: dropping the future loses no claim.
    pub(crate) async fn next(&self) -> Vec<Arc<Claim>> {
        loop {
            let claims = self.take();
            if !claims.is_empty() {
                return claims;
            }
            self.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use ringway_ownership::Position;
    use ringway_topology::Epoch;

    use super::*;

    fn claim(partition: u32, epoch: u64) -> Arc<Claim> {
        let owners = Arc::from([]);
        Arc::new(Claim { partition: Partition(partition), epoch: Epoch(epoch), owners, end: Position::ZERO })
    }

    #[tokio::test]
    async fn mailbox_keeps_only_the_newest_ownership_claim_per_partition() {
        let mailbox = ClaimMailbox::default();
        mailbox.put([claim(2, 1), claim(1, 5), claim(1, 4)]);
        mailbox.put([claim(1, 6)]);
        assert_eq!(mailbox.next().await, [claim(1, 6), claim(2, 1)]);
        assert_eq!(mailbox.take(), []);
    }
}
