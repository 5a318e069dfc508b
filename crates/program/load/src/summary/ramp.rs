//! The highest rate of a ramp that the service has held.

use std::fmt;

use serde::Serialize;

use super::SecondOf;
use crate::cost::{SLOW_MIN, share};
use crate::options::Options;

/// Fewer bad seconds in a row are a pause, from which the service has recovered.
const BAD_SECONDS_MIN: usize = 3;
/// The share of a good second's requests that may fail without `--max-error-rate`.
const ERROR_RATE_DEFAULT: f64 = 0.01;
/// Without `--p99`, this many seconds with the lowest rates set the limit.
const REFERENCE_SECONDS: usize = 5;

/// How far a ramp got. Rates are the numbers of requests that were due in one second.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Ramp {
    /// The highest rate of a good second below `broke_at_rate`; `None` if there is none.
    pub held_rate: Option<u64>,
    /// The rate from which on the seconds were bad; `None` if the service held to the end.
    pub broke_at_rate: Option<u64>,
    /// The largest p99 of a good second, in milliseconds.
    pub p99_max_ms: f64,
    /// The largest share of a good second's requests that fail.
    pub error_rate_max: f64,
}

impl Ramp {
    /// `None` if the measured phase has no whole second.
    pub(super) fn new(series: &[SecondOf], options: &Options, rate_end: f64) -> Option<Self> {
        let first = options.warmup.as_secs_f64().ceil() as usize;
        let end = (options.warmup + options.duration).as_secs() as usize;
        let mut rising = Vec::from_iter(series.iter().take(end).skip(first).filter(|it| it.requests > 0));
        if rate_end < options.rate {
            rising.reverse();
        }
        let mut reference = Vec::from_iter(rising.iter().take(REFERENCE_SECONDS).map(|second| second.p99));
        reference.sort_by(f64::total_cmp);
        let usual_p99 = reference.get(reference.len().checked_sub(1)? / 2)?;
        let p99_max_ms = match options.objectives.p99_max {
            Some(max) => max.as_secs_f64() * 1e3,
            None => (2.0 * usual_p99).ceil().max(SLOW_MIN as f64 / 1e6),
        };
        let error_rate_max = options.objectives.error_rate_max.unwrap_or(ERROR_RATE_DEFAULT);
        let is_good = |it: &SecondOf| it.p99 <= p99_max_ms && share(it.errors, it.requests) <= error_rate_max;
        let stays_bad = |from: &usize| !rising[*from..].iter().take(BAD_SECONDS_MIN).any(|it| is_good(it));
        let broke_at = (0..rising.len()).find(stays_bad);
        let before = &rising[..broke_at.unwrap_or(rising.len())];
        Some(Self {
            held_rate: before.iter().filter(|it| is_good(it)).map(|it| it.requests).max(),
            broke_at_rate: broke_at.map(|at| rising[at].requests),
            p99_max_ms,
            error_rate_max,
        })
    }
}

impl fmt::Display for Ramp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.held_rate, self.broke_at_rate) {
            (Some(held), Some(broke)) => write!(f, "held {held} requests/s, and broke at {broke}")?,
            (Some(held), None) => write!(f, "held to its end, at {held} requests/s")?,
            (None, _) => write!(f, "held no rate")?,
        }
        let percent = 100.0 * self.error_rate_max;
        write!(f, "; a good second has a p99 of at most {} ms, and {percent:.2} % errors", self.p99_max_ms)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// A ramp from 100 requests/s, with 100 more in each second: `.` is good, `s` is slow, and `e` has errors.
    fn ramp(seconds: &str, change: impl Fn(&mut Options)) -> (Option<u64>, Option<u64>) {
        let second = |(second, kind): (usize, char)| SecondOf {
            second,
            requests: 100 * (second as u64 + 1),
            errors: if kind == 'e' { 50 } else { 0 },
            p99: if kind == 's' { 400.0 } else { 2.0 },
            ..SecondOf::default()
        };
        let series = Vec::from_iter(seconds.chars().enumerate().map(second));
        let mut options =
            Options { duration: Duration::from_secs(series.len() as u64), ..Options::example() };
        change(&mut options);
        let ramp = Ramp::new(&series, &options, 1e4).unwrap();
        (ramp.held_rate, ramp.broke_at_rate)
    }

    #[test]
    fn ramp_breaks_where_its_seconds_stay_bad() {
        assert_eq!(ramp("......", |_| ()), (Some(600), None));
        assert_eq!(ramp(".....ss.ses.", |_| ()), (Some(800), Some(900)), "a pause is no break");
        assert_eq!(ramp(".....e", |_| ()), (Some(500), Some(600)));
        assert_eq!(ramp("eeeeee", |_| ()), (None, Some(100)));
    }

    #[test]
    fn ramp_uses_the_thresholds_of_the_run_and_leaves_out_the_warm_up() {
        let patient = |options: &mut Options| options.objectives.p99_max = Some(Duration::from_secs(1));
        assert_eq!(ramp(".....sss", patient), (Some(800), None));
        assert_eq!(ramp("eee.....", |it| it.warmup = Duration::from_secs(3)), (Some(800), None));
    }
}
