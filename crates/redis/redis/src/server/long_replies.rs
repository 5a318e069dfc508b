//! The reads whose last reply was long. They take a link of their own, so that other clients do not wait behind the reply.
//! A server closes the connection for a reply above its `client-output-buffer-limit`, so such reads do the same for good.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

/// Largest number of reads of each kind that a worker remembers.
const READS_MAX: usize = 1_024;
/// Long and suspected reads are forgotten this long after the first one.
const MEMORY_TIME: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct LongReplies {
    reads: RefCell<Reads>,
    /// Whether any read takes a link of its own.
    has_any: Cell<bool>,
}

/// The hashes of the commands.
#[derive(Default)]
struct Reads {
    long: BTreeSet<u64>,
    /// A connection has broken once while it awaited their replies. A restart of the server does that to any read.
    suspected: BTreeSet<u64>,
    /// That has happened twice.
    breaking: BTreeSet<u64>,
    since: Option<Instant>,
}

impl LongReplies {
    pub(super) fn add(&self, command: &[u8]) {
        let mut reads = self.reads.borrow_mut();
        if reads.long.len() < READS_MAX {
            reads.long.insert(xxh3_64(command));
            reads.since.get_or_insert_with(Instant::now);
            self.has_any.set(true);
        }
    }

    /// Notes a read whose connection has broken.
    pub(super) fn suspect(&self, command: &[u8]) {
        let (mut reads, hash) = (self.reads.borrow_mut(), xxh3_64(command));
        if reads.suspected.contains(&hash) {
            if reads.breaking.len() == READS_MAX {
                reads.breaking.clear();
            }
            reads.breaking.insert(hash);
            self.has_any.set(true);
        } else if reads.suspected.len() < READS_MAX {
            reads.suspected.insert(hash);
            reads.since.get_or_insert_with(Instant::now);
        }
    }

    #[inline(always)]
    pub(crate) fn has(&self, command: &[u8]) -> bool {
        self.has_any.get() && self.contains(command)
    }

    #[cold]
    fn contains(&self, command: &[u8]) -> bool {
        let (reads, hash) = (self.reads.borrow(), xxh3_64(command));
        reads.long.contains(&hash) || reads.breaking.contains(&hash)
    }

    pub(crate) fn sweep(&self, now: Instant) {
        let mut reads = self.reads.borrow_mut();
        if reads.since.is_some_and(|since| now > since + MEMORY_TIME) {
            *reads = Reads { breaking: std::mem::take(&mut reads.breaking), ..Reads::default() };
            self.has_any.set(!reads.breaking.is_empty());
        }
    }
}
