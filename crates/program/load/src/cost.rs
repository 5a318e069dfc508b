//! What each action cost the clients. This module has no clock and no sockets; times are nanoseconds of the run.
//!
//! The starts of the actions divide the measured phase into *periods*. The first period is the baseline.
//!
//! A second is *bad* if it exceeds one of the [`Limits`]. The baseline sets the limits, and the report prints them. An
//! action is *steady* after its last bad second and its last move of keys, if a good second follows.

use serde::{Deserialize, Serialize};

use crate::clock::SECOND;
use crate::histogram::Histogram;
use crate::moves::KeyMoves;
use crate::outcome::{Method, Outcome};
use crate::stats::{Finished, grown_to};

/// Number of seconds at the end of the baseline that set the limits. Caches may still have been cold before.
const REFERENCE_SECONDS: usize = 5;
/// The limits after a fast and flawless baseline.
const LIMITS_MIN: Limits =
    Limits { error_rate: 0.0, miss_rate: 0.01, mean_wait_ms: 10.0, longest_wait_ms: 100.0 };
/// A single request is never slow below this latency.
pub(crate) const SLOW_MIN: u64 = (LIMITS_MIN.longest_wait_ms * 1e6) as u64;

/// What clients noticed from the start of an action until the next action, or until the end of the load.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Cost {
    /// Number of requests.
    pub requests: u64,
    /// Number of failed requests.
    pub errors: u64,
    /// Number of successful reads, with or without a value.
    pub reads: u64,
    /// Number of reads that found no value.
    pub misses: u64,
    /// The longest time from a request's scheduled time to its response or its failure, in milliseconds.
    pub longest_wait_ms: f64,
    /// The p99 of these times: of all requests, or of those until the action was steady, whichever is higher. So a long
    /// calm time does not hide the disturbance. `None` without a request.
    pub p99_ms: Option<f64>,
    /// Seconds until the last disturbance ended: 0 without one, and `None` if it did not end, or for the baseline.
    pub steady_after_seconds: Option<f64>,
    /// The disturbance that lasted longest: `errors`, `waits`, `misses` or `moves`.
    pub disturbed_by: Option<String>,
    /// The keys that changed their server, if the servers are known.
    pub keys_moved: Option<KeyMoves>,
    /// The limits by which the seconds were judged; `None` for the baseline, and in results of 0.2.0.
    pub limits: Option<Limits>,
}

/// The highest figures of a good second.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Limits {
    /// The share of the requests that fail.
    pub error_rate: f64,
    /// The share of the successful reads that find no value.
    pub miss_rate: f64,
    /// The mean wait in milliseconds.
    pub mean_wait_ms: f64,
    /// The longest wait in milliseconds.
    pub longest_wait_ms: f64,
}

/// The requests of the measured phase, by period.
#[derive(Debug)]
pub(crate) struct Periods {
    /// At least the baseline.
    periods: Vec<Period>,
    /// Set when the first action starts.
    limits: Limits,
}

#[derive(Debug)]
struct Period {
    start: u64,
    seconds: Vec<Counts>,
    /// The waits of the requests of each second.
    waits: Vec<Histogram>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Counts {
    requests: u64,
    errors: u64,
    reads: u64,
    misses: u64,
    longest: u64,
    /// The sum and the maximum of the waits without the generator's lateness.
    net_waited: u64,
    net_longest: u64,
    /// The times at which the last request and the last error ended.
    end: u64,
    error_end: u64,
}

impl Periods {
    pub(crate) fn new(measured_from: u64) -> Self {
        Self { periods: vec![Period::new(measured_from)], limits: LIMITS_MIN }
    }

    /// Number of actions that have started.
    pub(crate) fn actions(&self) -> usize {
        self.periods.len() - 1
    }

    /// Begins the period of the next action.
    pub(crate) fn begin(&mut self, start: u64) {
        if self.actions() == 0 {
            self.limits = Limits::of_baseline(&self.periods[0].whole_seconds()).unwrap_or(LIMITS_MIN);
        }
        self.periods.push(Period::new(start));
    }

    /// Whether the baseline is longer than a second.
    pub(crate) fn has_baseline(&self) -> bool {
        self.periods[0].seconds.len() > 1
    }

    /// The start of a period.
    pub(crate) fn start(&self, period: usize) -> Option<u64> {
        self.periods.get(period).map(|period| period.start)
    }

    /// The period of a request: 0 before the first action.
    pub(crate) fn of_request(&self, due: u64, answered: u64) -> usize {
        self.periods[1..].partition_point(|period| period.start <= self.attribution_time(due, answered))
    }

    /// Counts a request of the measured phase.
    pub(crate) fn count(&mut self, request: &Finished<'_>) {
        let Finished { due, answered, net_wait, method, outcome, .. } = *request;
        let (index, time) = (self.of_request(due, answered), self.attribution_time(due, answered));
        let Period { start, seconds, waits } = &mut self.periods[index];
        let second = (time.saturating_sub(*start) / SECOND) as usize;
        grown_to(waits, second).record(answered.saturating_sub(due));
        let is_error = matches!(outcome, Outcome::Failed { .. });
        grown_to(seconds, second).add(&Counts {
            requests: 1,
            errors: is_error.into(),
            reads: (method == Method::Read && !is_error).into(),
            misses: (*outcome == Outcome::Absent).into(),
            longest: answered.saturating_sub(due),
            net_waited: net_wait,
            net_longest: net_wait,
            end: answered,
            error_end: if is_error { answered } else { 0 },
        });
    }

    /// The counts of the baseline.
    pub(crate) fn baseline(&self) -> Cost {
        let period = &self.periods[0];
        Cost { p99_ms: p99_ms(&period.waits), ..sum(&period.seconds).cost() }
    }

    /// [`Cost::p99_ms`] of an action that is steady, and whose command has ended, at the time `calm_from`.
    pub(crate) fn p99_ms(&self, period: usize, calm_from: u64) -> Option<f64> {
        let Period { start, waits, .. } = &self.periods[period];
        let disturbed_seconds = (calm_from.saturating_sub(*start) / SECOND + 1) as usize;
        let of_disturbance = p99_ms(&waits[..disturbed_seconds.min(waits.len())]);
        of_disturbance.into_iter().chain(p99_ms(waits)).reduce(f64::max)
    }

    /// The cost of the action whose period this is. `end` is the end of the period. `moves_end` is the time until which
    /// keys or partitions were seen to move in it.
    pub(crate) fn cost(&self, period: usize, end: u64, moves_end: u64) -> Cost {
        let (period, limits) = (&self.periods[period], self.limits);
        let judged = period.whole_seconds();
        let bad = judged.iter().filter_map(|second| Some((second.end, limits.exceeded_by(second)?)));
        let moves = (moves_end > period.start).then_some((moves_end, "moves"));
        let last = bad.chain(moves).max_by_key(|(until, _)| *until);
        let ends_well = judged.last().is_some_and(|second| limits.exceeded_by(second).is_none());
        Cost {
            steady_after_seconds: last.map_or(Some(0.0), |(until, _)| {
                (ends_well && until + SECOND <= end).then(|| seconds(until - period.start))
            }),
            disturbed_by: last.map(|(_, cause)| cause.to_owned()),
            limits: Some(limits),
            ..sum(&judged).cost()
        }
    }

    /// The time until which a period had too many errors; 0 if it never had.
    pub(crate) fn errors_end(&self, period: usize) -> u64 {
        let seconds = self.periods[period].whole_seconds().into_iter();
        let bad = seconds.filter(|it| it.error_rate() > self.limits.error_rate);
        bad.map(|it| it.error_end).max().unwrap_or(0)
    }

    /// A request belongs to the period in which it ended, or in which it became slow. So a request in flight belongs to
    /// the action that breaks or delays it, and not to the action that ends its delay.
    fn attribution_time(&self, due: u64, answered: u64) -> u64 {
        answered.min(due + (self.limits.longest_wait_ms * 1e6) as u64)
    }
}

impl Period {
    fn new(start: u64) -> Self {
        Self { start, seconds: Vec::new(), waits: Vec::new() }
    }

    /// The seconds that have requests. The last one is incomplete, so it joins the one before it.
    fn whole_seconds(&self) -> Vec<Counts> {
        let (whole, rest) = self.seconds.split_at(self.seconds.len().saturating_sub(2));
        whole.iter().copied().chain([sum(rest)]).filter(|second| second.requests > 0).collect()
    }
}

impl Limits {
    /// A wait may double, and a rate may rise by four standard deviations. Both start from the median second, so that
    /// one bad moment does not become the norm.
    fn of_baseline(seconds: &[Counts]) -> Option<Self> {
        let reference = seconds.rchunks(REFERENCE_SECONDS).next()?;
        let median = |figure: fn(&Counts) -> f64| {
            let mut values = Vec::from_iter(reference.iter().map(figure));
            values.sort_by(f64::total_cmp);
            values[(values.len() - 1) / 2]
        };
        let raised =
            |rate: f64, total: f64| (rate + 4.0 * (rate * (1.0 - rate) / total.max(1.0)).sqrt()).min(1.0);
        Some(Self {
            error_rate: raised(median(Counts::error_rate), median(|it| it.requests as f64)),
            miss_rate: raised(median(Counts::miss_rate), median(|it| it.reads as f64))
                .max(LIMITS_MIN.miss_rate),
            mean_wait_ms: (2.0 * median(Counts::mean_wait_ms)).ceil().max(LIMITS_MIN.mean_wait_ms),
            longest_wait_ms: (2.0 * median(Counts::longest_wait_ms)).ceil().max(LIMITS_MIN.longest_wait_ms),
        })
    }

    /// What makes a second bad.
    fn exceeded_by(&self, second: &Counts) -> Option<&'static str> {
        let checks = [
            ("errors", second.error_rate() > self.error_rate),
            ("misses", second.miss_rate() > self.miss_rate),
            ("waits", second.mean_wait_ms() > self.mean_wait_ms),
            ("waits", second.longest_wait_ms() > self.longest_wait_ms),
        ];
        checks.into_iter().find_map(|(cause, is_exceeded)| is_exceeded.then_some(cause))
    }
}

impl Counts {
    fn add(&mut self, other: &Self) {
        self.requests += other.requests;
        self.errors += other.errors;
        self.reads += other.reads;
        self.misses += other.misses;
        self.longest = self.longest.max(other.longest);
        self.net_waited = self.net_waited.saturating_add(other.net_waited);
        self.net_longest = self.net_longest.max(other.net_longest);
        self.end = self.end.max(other.end);
        self.error_end = self.error_end.max(other.error_end);
    }

    fn error_rate(&self) -> f64 {
        share(self.errors, self.requests)
    }

    fn miss_rate(&self) -> f64 {
        share(self.misses, self.reads)
    }

    fn mean_wait_ms(&self) -> f64 {
        share(self.net_waited, self.requests) / 1e6
    }

    fn longest_wait_ms(&self) -> f64 {
        self.net_longest as f64 / 1e6
    }

    fn cost(&self) -> Cost {
        let Self { requests, errors, reads, misses, longest, .. } = *self;
        Cost {
            requests,
            errors,
            reads,
            misses,
            longest_wait_ms: (longest / 1_000) as f64 / 1e3,
            ..Cost::default()
        }
    }
}

/// Nanoseconds as seconds, to the millisecond.
pub(crate) fn seconds(nanos: u64) -> f64 {
    (nanos as f64 / 1e6).round() / 1e3
}

/// `part / whole`, and 0 of nothing.
pub(crate) fn share(part: u64, whole: u64) -> f64 {
    part as f64 / whole.max(1) as f64
}

fn p99_ms(seconds: &[Histogram]) -> Option<f64> {
    let mut all = Histogram::default();
    seconds.iter().for_each(|second| all.add(second));
    (all.count() > 0).then(|| all.percentiles().p99)
}

fn sum(seconds: &[Counts]) -> Counts {
    let mut sum = Counts::default();
    seconds.iter().for_each(|second| sum.add(second));
    sum
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_base::Rng;

    const MS: u64 = 1_000_000;

    /// The costs of 1,000 reads a second for 20 s. `respond` gives the latency and outcome of a millisecond's read.
    fn costs(starts_ms: &[u64], mut respond: impl FnMut(u64) -> (u64, Outcome)) -> (Cost, Vec<Cost>) {
        let mut periods = Periods::new(0);
        let mut requests = Vec::from_iter((0..20_000).map(|due| (due, respond(due))));
        requests.sort_by_key(|(due, (latency, _))| due + latency);
        for (due, (latency, outcome)) in requests {
            while let Some(start) = starts_ms.get(periods.actions()).filter(|start| **start <= due + latency)
            {
                periods.begin(start * MS);
            }
            periods.count(&Finished::read(due * MS, (due + latency) * MS, &outcome));
        }
        let cost = |period| periods.cost(period, periods.start(period + 1).unwrap_or(20 * SECOND), 0);
        (periods.baseline(), (1..=starts_ms.len()).map(cost).collect())
    }

    fn failed() -> Outcome {
        Outcome::Failed { kind: "503".to_owned(), unknown: false }
    }

    #[test]
    fn action_is_steady_after_its_last_bad_second() {
        for seed in 0..60 {
            let mut random = Rng::new(seed);
            let (start, length) = (3_000 + random.below(3_000), 500 + random.below(8_000));
            let cause = ["errors", "waits", "misses"][seed as usize % 3];
            let (baseline, costs) = costs(&[start], |due| match (start - 1..start + length).contains(&due) {
                true if cause == "errors" => (1, failed()),
                true if cause == "waits" => (start + length - due, Outcome::Done),
                true => (1, Outcome::Absent),
                false => (1, Outcome::Done),
            });
            assert_eq!(
                (baseline.errors, baseline.misses, baseline.longest_wait_ms),
                (0, 0, 1.0),
                "seed {seed}"
            );
            let Cost { errors, misses, longest_wait_ms, steady_after_seconds, .. } = costs[0];
            assert_eq!(errors + misses + longest_wait_ms as u64, length + 1 + u64::from(cause != "waits"));
            assert_eq!(baseline.requests + costs[0].requests, 20_000);
            assert_eq!(costs[0].disturbed_by.as_deref(), Some(cause), "seed {seed}");
            // Up to 10 misses in the last second are within the tolerance.
            let late = steady_after_seconds.unwrap() - seconds(length * MS);
            assert!((-0.011..=1.0).contains(&late), "seed {seed}: {costs:?}, {length}");
        }
    }

    #[test]
    fn long_calm_time_does_not_hide_the_p99_of_an_action() {
        let periods_with = |slow: std::ops::Range<u64>| {
            let mut periods = Periods::new(0);
            periods.begin(0);
            for due in 0..60_000 {
                let latency = if slow.contains(&due) { 80 } else { 1 };
                periods.count(&Finished::read(due * MS, (due + latency) * MS, &Outcome::Done));
            }
            periods
        };
        let is_slow = |p99: Option<f64>| p99.unwrap() >= 80.0;
        let short_disturbance = periods_with(1_000..1_300);
        assert!(is_slow(short_disturbance.p99_ms(1, 1_400 * MS)));
        assert!(!is_slow(short_disturbance.p99_ms(1, 59 * SECOND)), "these requests are 0.5 % of the row");
        assert!(
            is_slow(periods_with(30_000..32_000).p99_ms(1, 0)),
            "slow requests after the steady time count"
        );
    }

    #[test]
    fn crash_of_a_slow_server_gets_the_errors_of_the_requests_in_flight() {
        let (baseline, costs) = costs(&[5_000], |due| match due {
            4_001..5_000 => (5_001 - due, failed()),
            _ => (999, Outcome::Done),
        });
        assert_eq!(
            (baseline.errors, costs[0].errors, costs[0].disturbed_by.as_deref()),
            (0, 999, Some("errors"))
        );
    }

    #[test]
    fn usual_errors_misses_and_latency_are_no_disturbance() {
        for seed in 0..20 {
            let mut random = Rng::new(seed);
            let (_, costs) = costs(&[8_000], |_| match random.below(100) {
                0..3 => (1, failed()),
                3..30 => (1, Outcome::Absent),
                _ => (random.below(400), Outcome::Done),
            });
            assert_eq!(
                (costs[0].steady_after_seconds, &costs[0].disturbed_by),
                (Some(0.0), &None),
                "seed {seed}"
            );
        }
    }

    #[test]
    fn lasting_damage_is_never_steady_also_if_it_is_rare_or_the_baseline_had_a_bad_moment() {
        let steady = |respond: fn(u64) -> (u64, Outcome)| costs(&[5_000], respond).1[0].steady_after_seconds;
        assert_eq!(
            steady(|due| (if due / 100 == 20 || due >= 5_000 { 1_000 } else { 1 }, Outcome::Done)),
            None
        );
        assert_eq!(
            steady(|due| (
                1,
                if due / 900 == 2 || (due >= 5_000 && due % 5 == 0) { failed() } else { Outcome::Done }
            )),
            None
        );
        assert_eq!(
            steady(|due| (1, if due >= 5_000 && due % 500 == 0 { failed() } else { Outcome::Done })),
            None
        );
        assert_eq!(
            steady(|due| (
                1,
                if due / 500 == 8 || (due >= 5_000 && due % 5 == 0) {
                    Outcome::Absent
                } else {
                    Outcome::Done
                }
            )),
            None
        );
    }

    #[test]
    fn wait_belongs_to_the_action_that_freezes_and_not_to_the_one_that_thaws() {
        let frozen = |due: u64| if (4_999..9_000).contains(&due) { 9_001 - due } else { 2 };
        let (baseline, costs) = costs(&[5_000, 9_000], |due| (frozen(due), Outcome::Done));
        assert_eq!(baseline.longest_wait_ms, 2.0);
        assert_eq!((costs[0].longest_wait_ms, costs[0].steady_after_seconds), (4_002.0, None));
        assert!(
            costs[1].longest_wait_ms <= 101.0 && costs[1].steady_after_seconds == Some(0.999),
            "{costs:?}"
        );
    }

    #[test]
    fn misses_that_stay_are_never_steady_also_after_the_next_action() {
        let outcome =
            |due: u64| if due >= 5_000 && due.is_multiple_of(4) { Outcome::Absent } else { Outcome::Done };
        let (_, costs) = costs(&[5_000, 12_000], |due| (1, outcome(due)));
        assert_eq!((costs[0].steady_after_seconds, costs[0].disturbed_by.as_deref()), (None, Some("misses")));
        assert_eq!((costs[1].steady_after_seconds, costs[1].misses), (None, 2_000));
    }

    #[test]
    fn lasting_latency_far_above_the_baseline_is_a_disturbance_also_below_100_ms() {
        let steady = |start, latency: fn(u64) -> u64| {
            let respond = |due| (if due < 5_000 { 1 } else { latency(due) }, Outcome::Done);
            costs(&[start], respond).1[0].steady_after_seconds
        };
        assert_eq!(steady(5_000, |_| 80), None);
        let respond = |due| (if (5_000..5_800).contains(&due) { 80 } else { 1 }, Outcome::Done);
        assert_eq!(costs(&[5_000, 5_800], respond).1[0].steady_after_seconds, None, "a short period");
        assert_eq!(steady(5_000, |due| if due % 3 == 0 { 30 } else { 1 }), None, "one slow server of three");
        assert_eq!(steady(5_000, |due| if due < 9_500 { 40 } else { 1 }), Some(4.999));
        assert_eq!(steady(5_000, |_| 4), Some(0.0), "a small rise");
    }

    #[test]
    fn stall_in_the_baseline_does_not_make_rare_long_waits_normal() {
        let is_slow = |due: u64| due / 100 == 20 || (due >= 5_000 && due.is_multiple_of(400));
        let (_, costs) = costs(&[5_000], |due| (if is_slow(due) { 500 } else { 1 }, Outcome::Done));
        assert_eq!((costs[0].steady_after_seconds, costs[0].disturbed_by.as_deref()), (None, Some("waits")));
    }

    #[test]
    fn limits_follow_the_end_of_the_baseline() {
        let respond = |due: u64| {
            (70, if due < 9_000 || due.is_multiple_of(10) { Outcome::Absent } else { Outcome::Done })
        };
        let Limits { error_rate, miss_rate, mean_wait_ms, longest_wait_ms } =
            costs(&[14_000], respond).1[0].limits.unwrap();
        assert_eq!(
            (error_rate, (1e3 * miss_rate).round(), mean_wait_ms, longest_wait_ms),
            (0.0, 138.0, 140.0, 140.0)
        );
        assert_eq!(costs(&[0], respond).1[0].limits, Some(LIMITS_MIN));
    }

    #[test]
    fn lateness_of_the_generator_makes_no_second_bad() {
        for (net_wait, steady) in [(MS, Some(0.0)), (3 * SECOND, None)] {
            let mut periods = Periods::new(0);
            periods.begin(0);
            periods.count(&Finished { net_wait, ..Finished::read(0, 3 * SECOND, &Outcome::Done) });
            let cost = periods.cost(1, 9 * SECOND, 0);
            assert_eq!((cost.longest_wait_ms, cost.steady_after_seconds), (3_000.0, steady));
        }
    }
}
