//! The reads whose last reply was long. They take a link of their own, so that other clients do not wait behind the reply.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

/// Largest number of reads that a worker remembers.
const READS_MAX: usize = 1_024;
/// All reads are forgotten this long after the first one.
const MEMORY_TIME: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct LongReplies {
    /// The hashes of the commands.
    reads: RefCell<BTreeSet<u64>>,
    /// `None` while there are no reads.
    since: Cell<Option<Instant>>,
}

impl LongReplies {
    pub(super) fn add(&self, command: &[u8]) {
        let mut reads = self.reads.borrow_mut();
        if reads.len() < READS_MAX {
            reads.insert(xxh3_64(command));
            self.since.set(self.since.get().or_else(|| Some(Instant::now())));
        }
    }

    #[inline]
    pub(crate) fn has(&self, command: &[u8]) -> bool {
        self.since.get().is_some() && self.reads.borrow().contains(&xxh3_64(command))
    }

    pub(crate) fn sweep(&self, now: Instant) {
        if self.since.get().is_some_and(|since| now > since + MEMORY_TIME) {
            self.since.set(None);
            self.reads.take();
        }
    }
}
