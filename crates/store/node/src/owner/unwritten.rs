//! Counts the bytes that the protocol has accepted and the store has not written yet. A burst of writes must not take more
//! space than the disk has left: a disk without its reserve cannot take the deletes that would free space. The same count
//! bounds the memory of a node that gets entries faster than it writes them.

use std::collections::VecDeque;

/// A node takes no entries from other nodes while so many bytes wait for its store.
const BACKLOG_BYTES_MAX: u64 = 64 << 20;

/// The bytes of entries on their way to the store.
#[derive(Debug, Default)]
pub(crate) struct UnwrittenBytes {
    total: u64,
    /// The bytes of the batch that the protocol is collecting.
    collected: u64,
    /// The bytes of each batch in flight, oldest first.
    batches: VecDeque<u64>,
}

impl UnwrittenBytes {
    pub(crate) fn total(&self) -> u64 {
        self.total
    }

    pub(crate) fn is_backlog_full(&self) -> bool {
        self.total >= BACKLOG_BYTES_MAX
    }

    /// Records entries that the protocol was offered.
    pub(crate) fn add(&mut self, bytes: usize) {
        self.total += bytes as u64;
        self.collected += bytes as u64;
    }

    pub(crate) fn batch_started(&mut self) {
        self.batches.push_back(std::mem::take(&mut self.collected));
    }

    pub(crate) fn batch_finished(&mut self) {
        self.total -= self.batches.pop_front().unwrap_or_default();
    }

    /// Records that the protocol has no further batch: it has refused the rest of the entries.
    pub(crate) fn nothing_collected(&mut self) {
        self.total -= std::mem::take(&mut self.collected);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backlog_is_full_from_64_mib_until_the_store_finishes_a_batch() {
        let mut unwritten = UnwrittenBytes::default();
        for _ in 0..16 {
            assert!(!unwritten.is_backlog_full());
            unwritten.add(4 << 20);
            unwritten.batch_started();
        }
        assert!(unwritten.is_backlog_full());
        unwritten.batch_finished();
        assert!(!unwritten.is_backlog_full());
    }
}
