//! The clock for everything that a process measures or schedules.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// `CLOCK_BOOTTIME`: monotonic, and advances while the machine sleeps, so that a lease also expires during a sleep.
/// `std::time::Instant` stops while the machine sleeps. The values of `CLOCK_BOOTTIME` mean nothing after a reboot.
#[derive(Debug, Clone, Copy)]
pub struct Clock;

impl Clock {
    /// The time since the machine started.
    ///
    /// *Cost*: one vDSO call, no system call.
    #[must_use]
    pub fn now() -> Duration {
        let now = clock_gettime(ClockId::Boottime);
        // The kernel keeps both parts non-negative on this clock.
        Duration::new(now.tv_sec.unsigned_abs(), now.tv_nsec.unsigned_abs() as u32)
    }
}

/// A generation for a member without a disk: milliseconds of the wall clock.
///
/// A generation must only be greater than that of every earlier start of the same member. The wire format has 43 bits
/// for a generation, which is enough for milliseconds until the year 2248. If the wall clock was set back, gossip
/// raises the generation above that of the earlier start.
#[must_use]
#[expect(clippy::disallowed_methods, reason = "orders two lives of one process; decides nothing within one")]
pub fn wall_generation() -> u64 {
    let since_epoch = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since_epoch.map_or(1, |elapsed| u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_time_does_not_decrease_between_two_readings() {
        let (a, b) = (Clock::now(), Clock::now());
        assert!(a <= b && b - a < Duration::from_secs(60), "{a:?} then {b:?}");
    }

    #[test]
    fn member_generation_taken_from_the_wall_clock_fits_into_43_bits() {
        let generation = wall_generation();
        assert!(generation > 1_700_000_000_000 && generation < 1 << 43, "{generation}");
    }
}
