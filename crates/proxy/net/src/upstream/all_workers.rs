//! What the workers' pools for one backend tell each other.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

/// The part of a [`NodePool`](super::NodePool) that belongs to the process.
#[derive(Debug, Default)]
pub struct AllWorkers {
    /// Set by the first call of [`Self::outstanding`]. Until then, no request writes the count.
    is_counted: AtomicBool,
    silences: AtomicU64,
    counts: Counts,
}

/// On a cache line of its own, so that its writes do not slow the readers of the flag.
#[derive(Debug, Default)]
#[repr(align(64))]
struct Counts {
    outstanding: AtomicU32,
    successful_dials: AtomicU64,
}

impl AllWorkers {
    /// Number of requests of all workers whose response is not complete. A worker's requests count from its first request
    /// after the first call.
    #[must_use]
    pub fn outstanding(&self) -> u32 {
        if !self.is_counted() {
            self.is_counted.store(true, Ordering::Relaxed);
        }
        self.counts.outstanding.load(Ordering::Relaxed)
    }

    /// How often a shared connection of any worker has been silent after a call. The link may then be dead for all of them.
    #[inline]
    #[must_use]
    pub fn silences(&self) -> u64 {
        self.silences.load(Ordering::Relaxed)
    }

    /// Adds one to [`Self::silences`].
    pub fn count_silence(&self) {
        self.silences.fetch_add(1, Ordering::Relaxed);
    }

    #[inline]
    pub(super) fn is_counted(&self) -> bool {
        self.is_counted.load(Ordering::Relaxed)
    }

    pub(super) fn begin_requests(&self, count: u32) {
        self.counts.outstanding.fetch_add(count, Ordering::Relaxed);
    }

    pub(super) fn end_request(&self) {
        self.counts.outstanding.fetch_sub(1, Ordering::Relaxed);
    }

    pub(super) fn successful_dials(&self) -> u64 {
        self.counts.successful_dials.load(Ordering::Relaxed)
    }

    /// Returns the new number of successful dials.
    pub(super) fn count_successful_dial(&self) -> u64 {
        self.counts.successful_dials.fetch_add(1, Ordering::Relaxed) + 1
    }
}
