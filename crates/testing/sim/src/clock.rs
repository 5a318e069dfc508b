//! The clock of a simulated node, with an offset and a drift.

use std::time::Duration;

/// A clock with an arbitrary start value that runs slightly fast or slow. It runs on while its process is paused or
/// down, but not while its machine is frozen.
#[derive(Debug, Clone)]
pub struct Clock {
    /// World time at which this clock showed `local_time`.
    since: Duration,
    local_time: Duration,
    /// Drift against world time in parts per million; positive is fast.
    drift_ppm: i32,
}

const MILLION: u128 = 1_000_000;

impl Clock {
    /// A clock that shows `local_time` at `since` and gains `drift_ppm` microseconds per second.
    #[must_use]
    pub fn new(since: Duration, local_time: Duration, drift_ppm: i32) -> Self {
        Self { since, local_time, drift_ppm }
    }

    /// The time that this clock shows at a world time.
    #[must_use]
    pub fn at(&self, world: Duration) -> Duration {
        let elapsed = world.saturating_sub(self.since).as_nanos();
        self.local_time + nanos(elapsed * self.rate() / MILLION)
    }

    /// The first world time at which this clock shows `local_time` or later.
    #[must_use]
    pub fn when(&self, local_time: Duration) -> Duration {
        let ahead = local_time.saturating_sub(self.local_time).as_nanos();
        self.since + nanos((ahead * MILLION).div_ceil(self.rate()))
    }

    /// Records that the machine was frozen for this long. The clock continues from where it stopped.
    pub(crate) fn freeze_for(&mut self, time: Duration) {
        self.since += time;
    }

    fn rate(&self) -> u128 {
        (1_000_000 + i64::from(self.drift_ppm)).unsigned_abs().into()
    }
}

fn nanos(count: u128) -> Duration {
    // Runs last for minutes, so the nanoseconds fit.
    Duration::from_nanos(count as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timer_is_never_early_by_the_drifting_clock_of_its_own_node() {
        for drift in [-20_000, -1, 0, 3, 20_000] {
            let clock = Clock::new(Duration::from_secs(3), Duration::from_secs(100), drift);
            for ms in [0, 1, 777, 123_456] {
                let due = Duration::from_millis(100_000 + ms);
                let world = clock.when(due);
                assert!(clock.at(world) >= due, "{drift} {ms}");
                assert!(clock.at(world) - due <= Duration::from_nanos(2), "{drift} {ms}");
            }
        }
    }

    #[test]
    fn a_frozen_clock_continues_where_it_stopped() {
        let mut clock = Clock::new(Duration::from_secs(1), Duration::from_secs(50), 10_000);
        let local_time = clock.at(Duration::from_secs(101));
        clock.freeze_for(Duration::from_secs(8));
        assert_eq!(clock.at(Duration::from_secs(109)), local_time);
        assert_eq!(clock.when(local_time), Duration::from_secs(109));
    }

    #[test]
    fn fast_clock_runs_ahead_by_its_drift() {
        let clock = Clock::new(Duration::ZERO, Duration::ZERO, 10_000);
        assert_eq!(clock.at(Duration::from_secs(100)), Duration::from_secs(101));
    }
}
