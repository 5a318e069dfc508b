//! The times of the arrivals: a constant rate in the warm-up, and a constant or linearly changing one afterwards.

use crate::options::Options;

/// The times of a run's arrivals. Rates are per second, and times are in seconds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Schedule {
    rate: f64,
    /// Change of the rate in each second of the measured phase.
    slope: f64,
    warmup: f64,
    duration: f64,
}

impl Schedule {
    /// `rate_end` is the rate at the end of the measured phase, if it differs from the first one.
    pub(crate) fn new(options: &Options, rate_end: Option<f64>) -> Self {
        let (rate, duration) = (options.rate, options.duration.as_secs_f64());
        let slope = rate_end.map_or(0.0, |end| (end - rate) / duration);
        Self { rate, slope, warmup: options.warmup.as_secs_f64(), duration }
    }

    /// Number of arrivals in the whole run.
    pub(crate) fn arrivals(&self) -> u64 {
        let of_slope = self.slope * self.duration * self.duration / 2.0;
        ((self.warmup + self.duration) * self.rate + of_slope).round().max(1.0) as u64
    }

    /// The time of an arrival after the first one, and the time between two arrivals then, in nanoseconds.
    pub(crate) fn time_of(&self, arrival: u64) -> (u64, u64) {
        let measured = arrival as f64 - self.warmup * self.rate;
        if self.slope == 0.0 || measured <= 0.0 {
            let interval = 1e9 / self.rate;
            return ((arrival as f64 * interval).round() as u64, interval as u64);
        }
        // The arrivals so far are the time multiplied by the mean of the first and the current rate.
        let rate = (self.rate * self.rate + 2.0 * self.slope * measured).max(0.0).sqrt();
        let seconds = self.warmup + 2.0 * measured / (self.rate + rate);
        ((seconds * 1e9).round() as u64, (1e9 / rate) as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ramp_gives_each_second_the_mean_of_its_rates() {
        for (rate, slope, expected) in [
            (100.0, 0.0, [100, 100, 100, 100, 100]),
            (100.0, 200.0, [100, 200, 400, 600, 800]),
            (900.0, -200.0, [900, 800, 600, 400, 200]),
        ] {
            let schedule = Schedule { rate, slope, warmup: 1.0, duration: 4.0 };
            let mut seconds = [0_u32; 5];
            for arrival in 0..schedule.arrivals() {
                seconds[(schedule.time_of(arrival).0 / 1_000_000_000) as usize] += 1;
            }
            assert_eq!(seconds, expected);
        }
    }

    #[test]
    fn first_measured_arrival_is_not_rounded_into_the_warmup() {
        for rate in 1..2_000 {
            let schedule = Schedule { rate: rate as f64, slope: 0.0, warmup: 3.0, duration: 1.0 };
            assert_eq!(schedule.time_of(3 * rate).0, 3_000_000_000, "{rate} a second");
        }
    }
}
