//! Gives moves, hand-backs and copies for lagging owners the CPU time that requests leave.
//!
//! Such work is counted in *units*: one for the start of a copy, and one for each [`UNIT_BYTES`] of it. Without requests
//! there is no limit. With requests, the rate of units begins at a floor. It grows while no node waits for a CPU much
//! longer than it does at the floor, and falls otherwise. So the work ends under any load.

use std::time::Duration;

/// Moves that copy nothing, per second at the floor. They are cheap, and relieve a node that leads too many partitions.
/// In a rolling restart, that node must not still have them when it gets those of the next node.
const HANDOVERS_AT_FLOOR: f64 = 128.0;
/// So many bytes of a copy count as much as its start, which makes both stores flush.
const UNIT_BYTES: f64 = 256.0 * 1024.0;
/// The lowest rate, in units per second.
const RATE_MIN: f64 = 8.0;
/// With more partitions the floor is higher, so that a node can begin a move of each one in this many seconds.
const FLOOR_SECONDS: f64 = 512.0;
/// The factors of the rate for one second. The measurements of other nodes are up to three seconds old, so faster growth
/// would overshoot.
const GROWTH: f64 = 1.25;
const DECREASE: f64 = 0.6;
/// The wait for a CPU may rise to this multiple of the wait at the floor, plus the margin, but never above the maximum.
const WAIT_FACTOR: f64 = 1.5;
const WAIT_MARGIN_PERCENT: f64 = 3.0;
const WAIT_PERCENT_MAX: f64 = 25.0;
/// The weight of one second in the mean wait at the floor.
const QUIET_WEIGHT: f64 = 0.25;
/// Work may begin this early, because timers are no more precise.
const EARLY_START: Duration = Duration::from_millis(5);

/// What the shell has measured in the last second.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Load {
    /// Whether this node has got a request of a client.
    pub has_requests: bool,
    /// The highest share of the time in which this node or another one has waited for a CPU.
    pub wait_percent: u8,
}

#[derive(Debug, Default)]
pub(crate) struct Pace {
    /// Units per second; `None` without requests.
    rate: Option<f64>,
    /// The lowest rate for this node's number of partitions.
    floor: f64,
    /// When the work so far is paid for, at that rate.
    free_at: Duration,
    /// The mean wait for a CPU in the seconds at the floor, in percent.
    quiet_wait: f64,
    /// Whether work has been charged, and whether work has had to wait, since the last measurement.
    has_worked: bool,
    has_delayed: bool,
}

impl Pace {
    /// Sets the rate for the next second. `partitions`: the number that this node owns.
    pub(crate) fn measure(&mut self, now: Duration, load: Load, partitions: usize) {
        let has_worked = std::mem::take(&mut self.has_worked);
        let is_limiting = std::mem::take(&mut self.has_delayed) || self.free_at > now;
        if !load.has_requests {
            self.rate = None;
            self.free_at = now;
            return;
        }
        let floor = RATE_MIN.max(partitions as f64 / FLOOR_SECONDS);
        self.floor = floor;
        let wait = f64::from(load.wait_percent);
        let wait_max = WAIT_PERCENT_MAX.min(self.quiet_wait * WAIT_FACTOR + WAIT_MARGIN_PERCENT);
        let rate = self.rate.unwrap_or(floor);
        if rate <= floor {
            self.quiet_wait += (wait - self.quiet_wait) * QUIET_WEIGHT;
        }
        let next_rate = if wait > wait_max || !(has_worked || is_limiting) {
            floor.max(rate * DECREASE)
        } else if is_limiting {
            rate * GROWTH
        } else {
            rate
        };
        self.free_at = now + self.free_at.saturating_sub(now).mul_f64(rate / next_rate);
        self.rate = Some(next_rate);
    }

    /// The time until which further work must wait; `None` if it may begin now.
    pub(crate) fn delay(&mut self, now: Duration) -> Option<Duration> {
        if self.free_at <= now + EARLY_START {
            return None;
        }
        self.has_delayed = true;
        Some(self.free_at)
    }

    /// Counts a move without joiners.
    pub(crate) fn charge_handover(&mut self, now: Duration) {
        self.charge(now, self.floor / HANDOVERS_AT_FLOOR);
    }

    /// Counts the start of a copy.
    pub(crate) fn charge_start(&mut self, now: Duration) {
        self.charge(now, 1.0);
    }

    /// Counts a complete copy. Its size is not known earlier.
    pub(crate) fn charge_copy(&mut self, now: Duration, bytes: u64) {
        self.charge(now, bytes as f64 / UNIT_BYTES);
    }

    fn charge(&mut self, now: Duration, units: f64) {
        let Some(rate) = self.rate else { return };
        self.has_worked = true;
        self.free_at = self.free_at.max(now).saturating_add(Duration::from_secs_f64(units / rate));
    }
}

#[cfg(test)]
mod tests {
    use ringway_base::Rng;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// A node that can do `spare` units a second beside its requests.
    struct Machine {
        spare: f64,
        quiet_wait: u8,
        partitions: usize,
        copy_bytes: u64,
    }

    impl Machine {
        /// The units of each second, with endless work and with measurements that are two seconds old.
        fn run(&self, seconds: u32) -> Vec<f64> {
            let mut pace = Pace::default();
            let mut units = Vec::new();
            for second in 0..seconds {
                let earlier = units.iter().rev().nth(1).copied().unwrap_or(0.0);
                let excess = (earlier / self.spare - 1.0).clamp(0.0, 0.5);
                let load =
                    Load { has_requests: true, wait_percent: self.quiet_wait + (100.0 * excess) as u8 };
                let mut now = SECOND * second;
                pace.measure(now, load, self.partitions);
                let mut done = 0.0;
                loop {
                    now = pace.delay(now).unwrap_or(now);
                    if now >= SECOND * (second + 1) {
                        break;
                    }
                    pace.charge_start(now);
                    pace.charge_copy(now, self.copy_bytes);
                    done += 1.0 + self.copy_bytes as f64 / UNIT_BYTES;
                }
                units.push(done);
            }
            units
        }
    }

    #[test]
    fn background_work_takes_much_of_the_spare_cpu_time_and_rarely_more() {
        for seed in 0..50 {
            let mut rng = Rng::new(seed);
            let machine = Machine {
                spare: 150.0 + rng.below(1_000) as f64,
                quiet_wait: rng.below(10) as u8,
                partitions: 256 << rng.below(7),
                copy_bytes: rng.below(2 << 20),
            };
            let units = &machine.run(150)[50..];
            let mean = units.iter().sum::<f64>() / units.len() as f64;
            let excessive = units.iter().filter(|units| **units > machine.spare).count();
            assert!(mean > machine.spare / 2.0, "seed {seed}: {mean} of {}", machine.spare);
            assert!(excessive < units.len() * 2 / 5, "seed {seed}: {excessive} seconds above the spare time");
        }
    }

    #[test]
    fn background_work_goes_on_at_the_floor_in_an_overload() {
        for (partitions, floor) in [(256, 8.0), (16_384, 32.0)] {
            let units = Machine { spare: 1.0, quiet_wait: 40, partitions, copy_bytes: 0 }.run(60);
            assert!(units.iter().all(|units| (units - floor).abs() <= 1.0), "{units:?}");
        }
    }

    #[test]
    fn handovers_have_the_same_floor_with_any_number_of_partitions() {
        for partitions in [256, 1_024, 16_384] {
            let mut pace = Pace::default();
            pace.measure(Duration::ZERO, Load { has_requests: true, wait_percent: 90 }, partitions);
            (0..128).for_each(|_| pace.charge_handover(Duration::ZERO));
            assert_eq!(pace.delay(Duration::ZERO), Some(SECOND), "{partitions} partitions");
        }
    }

    #[test]
    fn background_work_has_no_limit_without_requests() {
        let mut pace = Pace::default();
        pace.measure(SECOND, Load { has_requests: true, wait_percent: 0 }, 256);
        pace.charge_copy(SECOND, 1 << 30);
        assert!(pace.delay(SECOND).is_some());
        pace.measure(2 * SECOND, Load { has_requests: false, wait_percent: 90 }, 256);
        pace.charge_copy(2 * SECOND, 1 << 30);
        assert_eq!(pace.delay(2 * SECOND), None);
    }
}
