//! Limits how many partitions are copied from this node at once.

use std::collections::BTreeSet;

use ringway_topology::Partition;

/// Copies of at most this size count as small: their coordination takes longer than their transfer.
const SMALL_COPY_BYTES: u64 = 64 << 10;

/// The limit may grow to this multiple of `copies_max` while all copies are small.
const SMALL_COPIES_FACTOR: usize = 16;

/// The partitions that are being copied from this node, and the present limit.
///
/// The size of a copy is unknown until it is complete. So the limit starts at `copies_max`, grows by one with each
/// small copy, and falls back to `copies_max` with the first larger one. While all copies are small, the limit doubles
/// in the time that one copy takes.
#[derive(Debug)]
pub(crate) struct CopySlots {
    partitions: BTreeSet<Partition>,
    /// `copies_max` of [`crate::Timing`].
    large_max: usize,
    limit: usize,
}

impl CopySlots {
    pub(crate) fn new(copies_max: usize) -> Self {
        Self { partitions: BTreeSet::new(), large_max: copies_max, limit: copies_max }
    }

    pub(crate) fn has_capacity(&self) -> bool {
        self.partitions.len() < self.limit
    }

    pub(crate) fn begin(&mut self, partition: Partition) {
        self.partitions.insert(partition);
    }

    /// Frees the slot of a partition. Returns whether the partition had one.
    pub(crate) fn end(&mut self, partition: Partition) -> bool {
        self.partitions.remove(&partition)
    }

    /// Records the size so far of a copy that continues.
    pub(crate) fn note_running(&mut self, bytes: u64) {
        if bytes > SMALL_COPY_BYTES {
            self.limit = self.large_max;
        }
    }

    /// Records the size of a complete copy.
    pub(crate) fn note_complete(&mut self, bytes: u64) {
        if bytes > SMALL_COPY_BYTES {
            self.limit = self.large_max;
        } else {
            self.limit = (self.limit + 1).min(self.large_max * SMALL_COPIES_FACTOR);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts copies while there is capacity, and returns how many are in progress.
    fn fill(slots: &mut CopySlots, next: &mut u32) -> usize {
        while slots.has_capacity() {
            slots.begin(Partition(*next));
            *next += 1;
        }
        slots.partitions.len()
    }

    #[test]
    fn more_partition_copies_run_concurrently_while_they_are_small() {
        let (mut slots, mut next) = (CopySlots::new(8), 0);
        assert_eq!(fill(&mut slots, &mut next), 8);
        for round in [16, 32, 64, 128, 128] {
            for partition in slots.partitions.clone() {
                slots.note_complete(SMALL_COPY_BYTES);
                assert!(slots.end(partition));
            }
            assert_eq!(fill(&mut slots, &mut next), round);
        }
        slots.note_running(SMALL_COPY_BYTES + 1);
        for partition in slots.partitions.clone().into_iter().take(120) {
            assert!(!slots.has_capacity());
            slots.end(partition);
        }
        assert_eq!(slots.partitions.len(), 8);
        assert!(!slots.has_capacity());
    }
}
