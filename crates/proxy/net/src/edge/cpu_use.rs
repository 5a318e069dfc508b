//! The latest measurement of this process's CPU time. Only a storage node publishes one.

use std::sync::atomic::{AtomicU64, Ordering};

/// A process lacks CPU time if it waits for a CPU during this share of the time.
const SHORTAGE_PERCENT: u8 = 50;
/// The value of [`LATEST`] before the first measurement.
const UNKNOWN: u64 = u64::MAX;

static LATEST: AtomicU64 = AtomicU64::new(UNKNOWN);

/// What a process has used and lacked in about a second.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CpuUse {
    /// The CPU time of all threads, in thousandths of a core.
    pub millicores: u32,
    /// The share of the time in which the most delayed thread was runnable, and did not run.
    pub wait_percent: u8,
}

impl CpuUse {
    /// The last one that was [published](Self::publish).
    #[must_use]
    pub fn latest() -> Option<Self> {
        let packed = LATEST.load(Ordering::Relaxed);
        (packed != UNKNOWN).then_some(Self { millicores: (packed >> 8) as u32, wait_percent: packed as u8 })
    }

    /// Makes this the measurement of the process.
    pub fn publish(self) {
        LATEST.store(u64::from(self.millicores) << 8 | u64::from(self.wait_percent), Ordering::Relaxed);
    }

    /// Whether the process has lacked CPU time.
    #[must_use]
    pub fn is_short(self) -> bool {
        self.wait_percent >= SHORTAGE_PERCENT
    }
}
