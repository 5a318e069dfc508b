//! When an upload is too slow to keep memory that other uploads wait for.

use std::time::Duration;

/// The lowest rate of an upload that keeps its memory.
pub const BYTES_PER_SECOND_MIN: u32 = 64 << 10;
/// How far an upload may fall behind that rate. This is also its longest pause.
pub const LAG_MAX: Duration = Duration::from_secs(2);

/// A token bucket of time, which the bytes of one upload fill. Times count from the moment when the upload got its memory.
///
/// The bucket holds at most [`LAG_MAX`], so a fast beginning does not pay for a stall at the end.
#[derive(Debug, Clone, Copy)]
pub struct UploadPace {
    slow_at: Duration,
}

impl Default for UploadPace {
    fn default() -> Self {
        Self { slow_at: LAG_MAX }
    }
}

impl UploadPace {
    /// Records that bytes have arrived.
    pub fn record(&mut self, bytes: usize, now: Duration) {
        let earned = Duration::from_secs(bytes as u64) / BYTES_PER_SECOND_MIN;
        self.slow_at = (self.slow_at.max(now) + earned).min(now + LAG_MAX);
    }

    /// How long the next bytes may take before the upload counts as slow.
    #[must_use]
    pub fn time_left(&self, now: Duration) -> Duration {
        self.slow_at.saturating_sub(now)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// When an upload with these pauses becomes slow. Its first `burst` bytes arrive at once.
    fn slow_at(burst: usize, pauses_ms: Vec<u64>, bytes_per_ms: u64) -> Option<Duration> {
        let mut pace = UploadPace::default();
        let mut now = Duration::ZERO;
        pace.record(burst, now);
        for pause_ms in pauses_ms {
            let pause = Duration::from_millis(pause_ms);
            if pause > pace.time_left(now) {
                return Some(now + pace.time_left(now));
            }
            now += pause;
            pace.record((pause_ms * bytes_per_ms) as usize, now);
        }
        None
    }

    proptest! {
        #[test]
        fn upload_at_the_lowest_rate_is_never_slow(pauses in prop::collection::vec(0..2_000_u64, 100)) {
            prop_assert_eq!(slow_at(0, pauses, 66), None);
        }

        #[test]
        fn upload_below_half_the_rate_is_soon_slow_even_after_a_burst(
            burst in 0..4_usize << 20,
            pauses in prop::collection::vec(50..3_000_u64, 100),
            bytes_per_ms in 0..=32_u64,
        ) {
            prop_assert!(slow_at(burst, pauses, bytes_per_ms).is_some_and(|at| at <= 2 * LAG_MAX));
        }
    }
}
