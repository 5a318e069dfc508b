//! A disk model with the contract of [`DiskBatch`]: one queue of atomic batches that become durable in order. A crash
//! keeps a random prefix of the batches that are not durable yet.

use std::collections::VecDeque;

use ringway_ownership::{CopyTag, DiskBatch, Recovered, Written};
use ringway_topology::{Partition, StoreId};

use crate::store::{AppliedEntry, Aside, Asides, Breach, Replica, Store};

/// One disk.
#[derive(Debug, Clone)]
pub struct Disk {
    /// Id of the store on this disk. A replacement disk has another id.
    pub store: StoreId,
    /// State that a running process reads.
    visible: Store,
    /// State that survives any crash.
    durable: Store,
    /// Submitted batches that are not durable, oldest first. The first `visible_count` of them are visible.
    volatile_batches: VecDeque<DiskBatch>,
    visible_count: usize,
    asides: Asides,
}

/// A finished batch, and the entries that it applied.
#[derive(Debug, Clone)]
pub struct FinishedBatch {
    /// The result as the protocol receives it.
    pub written: Written,
    /// The applied entries, for the checkers.
    pub applications: Vec<AppliedEntry>,
}

impl Disk {
    /// An empty disk.
    #[must_use]
    pub fn new(store: StoreId) -> Self {
        Self {
            store,
            visible: Store::default(),
            durable: Store::default(),
            volatile_batches: VecDeque::new(),
            visible_count: 0,
            asides: Asides::new(),
        }
    }

    /// Queues a batch.
    pub fn submit(&mut self, batch: DiskBatch) {
        self.volatile_batches.push_back(batch);
    }

    /// Number of queued batches that are not finished.
    #[must_use]
    pub fn pending(&self) -> usize {
        self.volatile_batches.len() - self.visible_count
    }

    /// Finishes the oldest queued batch. A batch with `sync` set makes itself and all batches before it durable.
    ///
    /// # Errors
    /// [`Breach`]: the batch holds a change that the contract forbids.
    pub fn finish(&mut self) -> Result<Option<FinishedBatch>, Breach> {
        let Some(batch) = self.volatile_batches.get(self.visible_count) else { return Ok(None) };
        let mut applications = Vec::new();
        for op in &batch.ops {
            applications.extend(self.visible.change(op, &self.asides)?);
        }
        self.visible_count += 1;
        let applied = applications.iter().map(AppliedEntry::reported).collect();
        let done = FinishedBatch { written: Written { ticket: batch.ticket, applied }, applications };
        if batch.sync {
            self.sync(self.visible_count)?;
        }
        Ok(Some(done))
    }

    /// Makes the oldest `batches` batches durable. Returns the entries they apply that were not visible before.
    fn sync(&mut self, batches: usize) -> Result<Vec<AppliedEntry>, Breach> {
        let mut unseen = Vec::new();
        for (number, batch) in self.volatile_batches.drain(..batches).enumerate() {
            for op in &batch.ops {
                let applications = self.durable.change(op, &self.asides)?;
                if number >= self.visible_count {
                    unseen.extend(applications);
                }
            }
        }
        self.visible_count = self.visible_count.saturating_sub(batches);
        Ok(unseen)
    }

    /// Crashes the process or the machine. The first `batches` batches that were not durable are kept, and copies that
    /// were not adopted are discarded. Returns the entries that were applied although the process did not learn that
    /// they were.
    ///
    /// # Errors
    /// [`Breach`]: a batch holds a change that the contract forbids.
    pub(crate) fn crash_keeping(&mut self, batches: usize) -> Result<Vec<AppliedEntry>, Breach> {
        let surviving = batches.min(self.volatile_batches.len());
        let unseen = self.sync(surviving)?;
        self.volatile_batches.clear();
        self.visible_count = 0;
        self.asides.clear();
        self.visible = self.durable.clone();
        Ok(unseen)
    }

    /// Number of batches that a crash may lose.
    #[must_use]
    pub(crate) fn at_risk(&self) -> usize {
        self.volatile_batches.len()
    }

    /// The state that a running process reads.
    #[must_use]
    pub fn store(&self) -> &Store {
        &self.visible
    }

    /// State of a partition that survives any crash.
    #[must_use]
    pub fn durable(&self, partition: Partition) -> Option<&Replica> {
        self.durable.partitions.get(&partition)
    }

    /// State that a process finds when it starts now.
    #[must_use]
    pub fn recovered(&self) -> Recovered {
        self.visible.recovered()
    }

    /// Stores a complete, durable copy that is not adopted yet.
    pub(crate) fn build_aside(&mut self, partition: Partition, tag: CopyTag, aside: Aside) {
        self.asides.insert((partition, tag), aside);
    }

    /// Discards a copy that is not adopted yet, unless a queued batch adopts it.
    pub(crate) fn discard_aside(&mut self, partition: Partition, tag: &CopyTag) {
        let adopted =
            self.volatile_batches.iter().flat_map(|batch| &batch.ops).any(
                |op| matches!(op, ringway_ownership::DiskOp::Adopt { tag: wanted, .. } if wanted == tag),
            );
        if !adopted {
            self.asides.remove(&(partition, tag.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_ownership::{DiskOp, Ticket};

    fn round(ticket: u64, sync: bool) -> DiskBatch {
        DiskBatch { ticket: Ticket(ticket), ops: vec![DiskOp::Round(ticket)], sync }
    }

    fn disk(batches: &[(u64, bool)]) -> Disk {
        let mut disk = Disk::new(StoreId(1));
        for (ticket, sync) in batches {
            disk.submit(round(*ticket, *sync));
        }
        disk
    }

    #[test]
    fn crash_keeps_a_prefix_of_the_pending_disk_writes() {
        for surviving in 0..=3 {
            let mut disk = disk(&[(1, true), (2, true), (3, true)]);
            disk.crash_keeping(surviving).unwrap();
            assert_eq!(disk.recovered().round, surviving as u64);
        }
    }

    #[test]
    fn synced_writes_survive_a_crash_and_unsynced_ones_can_be_lost() {
        let mut disk = disk(&[(1, true), (2, false), (3, true)]);
        disk.finish().unwrap();
        disk.finish().unwrap();
        assert_eq!(disk.store().round, 2);
        let mut crashed = disk.clone();
        crashed.crash_keeping(0).unwrap();
        assert_eq!(crashed.recovered().round, 1);
        // The next synced batch makes batch 2 durable, too.
        disk.finish().unwrap();
        assert_eq!((disk.pending(), disk.at_risk()), (0, 0));
        disk.crash_keeping(0).unwrap();
        assert_eq!(disk.recovered().round, 3);
    }
}
