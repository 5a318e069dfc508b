//! Lets the mover pause while clients keep a server busy.

use std::time::Duration;

/// The load is measured over at least this time.
const WINDOW: Duration = Duration::from_millis(250);
/// Clients that use less of a server's time do not slow the mover down.
const LOAD_MIN: f64 = 0.5;
/// At this load, the mover pauses four times as long as it has worked. It never stops.
const LOAD_MAX: f64 = 0.8;
/// The source buffers its reports during a pause.
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// The clock of a server, and the CPU time of its main thread.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct CpuReading {
    pub(crate) at: Duration,
    pub(crate) used: Duration,
}

/// The load that clients put on one server.
#[derive(Debug, Default)]
pub(super) struct Pace {
    start: Option<CpuReading>,
    /// How long the mover has waited for the server since `start`.
    own: Duration,
    /// The share of the remaining time in which the server was busy.
    load: f64,
}

impl Pace {
    /// Counts the time from a command of the mover to its reply.
    pub(super) fn add_own(&mut self, time: Duration) {
        self.own += time;
    }

    pub(super) fn observe(&mut self, reading: CpuReading) {
        let start = *self.start.get_or_insert(reading);
        if reading.at.abs_diff(start.at) < WINDOW {
            return;
        }
        let [busy, all] = [reading.used.saturating_sub(start.used), reading.at.saturating_sub(start.at)]
            .map(|time| time.saturating_sub(self.own));
        let load = if all.is_zero() { 0.0 } else { busy.div_duration_f64(all) };
        *self = Self { start: Some(reading), own: Duration::ZERO, load };
    }

    /// The pause after work of this length.
    pub(super) fn pause_after(&self, work: Duration) -> Duration {
        let load = if self.load < LOAD_MIN { 0.0 } else { self.load.min(LOAD_MAX) };
        work.mul_f64(load / (1.0 - load)).min(PAUSE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The pause after 10 ms of work, in milliseconds. In the last second, the server has worked for `used` and the mover has
    /// waited for `own`.
    fn pause(used: u64, own: u64) -> f64 {
        let mut pace = Pace::default();
        pace.observe(CpuReading::default());
        pace.add_own(Duration::from_millis(own));
        pace.observe(CpuReading { at: Duration::from_secs(1), used: Duration::from_millis(used) });
        (pace.pause_after(Duration::from_millis(10)).as_secs_f64() * 1e3).round()
    }

    #[test]
    fn mover_pauses_for_the_load_of_clients_and_not_for_its_own() {
        assert_eq!([pause(0, 0), pause(850, 900), pause(600, 400), pause(1_000, 1_200)], [0.0; 4]);
        assert_eq!([pause(800, 500), pause(1_000, 500), pause(3_000, 0)], [15.0, 40.0, 40.0]);
    }
}
