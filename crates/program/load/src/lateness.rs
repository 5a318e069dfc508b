//! How late the generator itself is, for example on a paused or throttled machine. This module has no clock; times are
//! nanoseconds of the run.

use crate::clock::SECOND;
use crate::cost::{SLOW_MIN, seconds};
use crate::histogram::Histogram;

/// The generator is late while an arrival is overdue by more than this.
const TOLERANCE: u64 = SECOND / 100;

/// The generator's delays behind its schedule.
#[derive(Debug, Default)]
pub(crate) struct Lateness {
    /// The scheduled time of the next arrival.
    pub(crate) next_due: Option<u64>,
    /// The time for which the generator has been late, up to `counted_until`.
    total: u64,
    counted_until: u64,
    /// The delays of the measured arrivals.
    delays: Histogram,
    /// The longest delay, and the scheduled time of its arrival.
    longest: (u64, u64),
}

impl Lateness {
    /// The time on a clock that stands still while the generator is late. A late generator also reads responses late,
    /// so only a wait on this clock is certainly the service's.
    pub(crate) fn net_time(&mut self, now: u64) -> u64 {
        if let Some(due) = self.next_due {
            self.total += now.saturating_sub(self.counted_until.max(due + TOLERANCE));
        }
        self.counted_until = self.counted_until.max(now);
        self.counted_until - self.total
    }

    /// Counts an arrival of the measured phase.
    pub(crate) fn count(&mut self, due: u64, now: u64) {
        let delay = now.saturating_sub(due);
        self.delays.record(delay);
        self.longest = self.longest.max((delay, due));
    }

    /// Whether the delays suffice to raise the p99, or to make a request slow.
    pub(crate) fn distorts_latency(&self) -> bool {
        100 * self.delays.count_above(TOLERANCE) > self.delays.count() || self.longest.0 > SLOW_MIN
    }

    /// The remark for the report. `begin` is the time of the first arrival.
    pub(crate) fn note(&self, begin: u64) -> String {
        format!(
            "the load generator itself was late for {} of {} requests, by up to {} ms at {:.1} s. Latencies and \
             timeouts include that time, and the row `without_lateness` does not. The burst after it may delay \
             `steady after`. Give `ringway load` more CPU time, or lower --rate",
            self.delays.count_above(TOLERANCE),
            self.delays.count(),
            self.longest.0 / 1_000_000,
            seconds(self.longest.1.saturating_sub(begin)),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_base::Rng;

    const MS: u64 = SECOND / 1_000;

    #[test]
    fn pause_and_throttling_are_reported_and_are_no_part_of_the_net_time() {
        for seed in 0..60 {
            let mut random = Rng::new(seed);
            // The generator stands still for the last `pause` of each `cycle`.
            let kinds =
                [(60_000, 150 + random.below(400)), (100, 20 + random.below(70)), (100, random.below(10))];
            let (cycle, pause) = kinds[seed as usize % 3];
            let mut lateness = Lateness::default();
            for due in 0..60_000 {
                let now = if due % cycle < cycle - pause { due } else { due.next_multiple_of(cycle) };
                lateness.next_due = Some(due * MS);
                lateness.net_time(now * MS);
                lateness.count(due * MS, now * MS);
            }
            let late = 60_000 / cycle * (pause * MS).saturating_sub(TOLERANCE);
            assert_eq!(lateness.net_time(60 * SECOND), 60 * SECOND - late, "seed {seed}");
            assert_eq!(lateness.distorts_latency(), late > 0, "seed {seed}");
        }
    }
}
