//! What each action cost the clients. This module has no clock and no sockets; times are nanoseconds of the run.
//!
//! The starts of the actions divide the measured phase into *periods*. The first period is the baseline.

use serde::{Deserialize, Serialize};

use crate::clock::SECOND;
use crate::moves::KeyMoves;
use crate::outcome::{Method, Outcome};

/// The resolution of a period's history.
const TICK: u64 = SECOND / 10;
/// Number of ticks over which rates are compared.
const TICKS_PER_SAMPLE: usize = 10;
/// Number of ticks before an action whose miss rate is the normal one.
const TICKS_OF_REFERENCE: usize = 20;
/// A single request is never slow below this latency.
pub(crate) const SLOW_MIN: u64 = SECOND / 10;
/// A second is slow if its mean latency exceeds the usual one by this factor, and by at least this time.
const SLOW_MEAN_FACTOR: u64 = 2;
const SLOW_MEAN_RISE_MIN: u64 = SECOND / 200;
/// A miss rate that exceeds the normal one by less than this is normal.
const MISS_RATE_TOLERANCE: f64 = 0.01;
/// A disturbance has ended only if the period continues without it for this long.
const STEADY_TIME_MIN: u64 = SECOND;
/// Errors at random times pause for this many of their mean gaps in less than 1 of 100 cases.
const CALM_GAPS: u64 = 5;
/// Fewer errors or misses say nothing about their rate.
const ERRORS_OF_PATTERN_MIN: u64 = 5;
/// A second of the baseline is an outage if its rate of errors or misses exceeds the usual one by this much.
const OUTAGE_RATE_MIN: f64 = 0.05;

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
    /// Seconds until the last disturbance ended: 0 without one, and `None` if it did not end, or for the baseline.
    pub steady_after_seconds: Option<f64>,
    /// The disturbance that lasted longest: `errors`, `waits`, `misses` or `moves`.
    pub disturbed_by: Option<String>,
    /// The keys that changed their server, if the servers are known.
    pub keys_moved: Option<KeyMoves>,
}

/// The requests of the measured phase, by period.
#[derive(Debug)]
pub(crate) struct Periods {
    /// At least the baseline.
    periods: Vec<Period>,
    /// The latency above which a request is slow. The baseline sets it when the first action starts.
    slow: u64,
}

#[derive(Debug)]
struct Period {
    start: u64,
    ticks: Vec<Tick>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Tick {
    requests: u64,
    errors: u64,
    reads: u64,
    misses: u64,
    /// The sum of the latencies.
    waited: u64,
    longest: u64,
    /// The times at which the longest request, the last error and the last miss ended.
    longest_end: u64,
    error_end: u64,
    miss_end: u64,
}

impl Periods {
    pub(crate) fn new(measured_from: u64) -> Self {
        Self { periods: vec![Period { start: measured_from, ticks: Vec::new() }], slow: SLOW_MIN }
    }

    /// Number of actions that have started.
    pub(crate) fn actions(&self) -> usize {
        self.periods.len() - 1
    }

    /// Begins the period of the next action.
    pub(crate) fn begin(&mut self, start: u64) {
        if self.actions() == 0 {
            self.slow = SLOW_MIN.max(2 * self.median_of_baseline(|second| second.longest).longest);
        }
        self.periods.push(Period { start, ticks: Vec::new() });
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
    pub(crate) fn count(&mut self, due: u64, answered: u64, method: Method, outcome: &Outcome) {
        let (index, latency) = (self.of_request(due, answered), answered.saturating_sub(due));
        let time = self.attribution_time(due, answered);
        let Period { start, ticks } = &mut self.periods[index];
        let at = (time.saturating_sub(*start) / TICK) as usize;
        ticks.resize(ticks.len().max(at + 1), Tick::default());
        let (is_error, is_miss) = (matches!(outcome, Outcome::Failed { .. }), *outcome == Outcome::Absent);
        ticks[at].add(&Tick {
            requests: 1,
            errors: is_error.into(),
            reads: (method == Method::Read && !is_error).into(),
            misses: is_miss.into(),
            waited: latency,
            longest: latency,
            longest_end: answered,
            error_end: if is_error { answered } else { 0 },
            miss_end: if is_miss { answered } else { 0 },
        });
    }

    /// The counts of the baseline.
    pub(crate) fn baseline(&self) -> Cost {
        sum(&self.periods[0].ticks).cost()
    }

    /// The cost of the action whose period this is. `end` is the end of the period. `moves_end` is the time until which
    /// keys or partitions were seen to move in it.
    pub(crate) fn cost(&self, period: usize, end: u64, moves_end: u64) -> Cost {
        let Period { start, ticks } = &self.periods[period];
        let (samples, normal) = (ticks.chunks(TICKS_PER_SAMPLE).map(sum), self.normal_miss_rate(period));
        let with_misses = samples.filter(|it| exceeds(it.misses, it.reads, normal, MISS_RATE_TOLERANCE));
        let (baseline, usual) = (sum(&self.periods[0].ticks), self.baseline_without_outages());
        let misses = Rate {
            of: |it| (it.misses, it.reads),
            normal: normal.max(share(baseline.misses, baseline.reads)) + MISS_RATE_TOLERANCE,
            sample_size: baseline.reads,
        };
        let errors = Rate {
            of: |it| (it.errors, it.requests),
            normal: share(usual.errors, usual.requests),
            sample_size: usual.requests,
        };
        let end_of = |rate: Rate, until: u64| {
            let calm_from = (until.saturating_sub(*start).div_ceil(TICK) as usize).min(ticks.len());
            Some(if rate.stays_raised(ticks, calm_from) { end.max(until) } else { until })
        };
        let disturbances = [
            (Some(moves_end), "moves"),
            (ticks.iter().filter(|it| it.longest > self.slow).map(|it| it.longest_end).max(), "waits"),
            (self.slow_seconds_end(ticks), "waits"),
            (end_of(misses, with_misses.map(|it| it.miss_end).max().unwrap_or(0)), "misses"),
            (end_of(errors, self.errors_end(period)), "errors"),
        ];
        let last = disturbances.into_iter().max_by_key(|(until, _)| *until);
        let last = last.and_then(|(until, cause)| Some((until.filter(|until| until > start)?, cause)));
        let has_ended = |(until, cause): (Option<u64>, &str)| {
            let calm = match cause {
                "errors" => calm_after(ticks, |it| (it.errors, it.error_end)),
                "misses" => calm_after(ticks, |it| (it.misses, it.miss_end)),
                _ => 0,
            };
            until.is_none_or(|until| until <= *start || until + calm.max(STEADY_TIME_MIN) <= end)
        };
        let steady_after_seconds = disturbances
            .into_iter()
            .all(has_ended)
            .then(|| last.map_or(0.0, |(until, _)| seconds(until - start)));
        Cost {
            steady_after_seconds,
            disturbed_by: last.map(|(_, cause)| cause.to_owned()),
            ..sum(ticks).cost()
        }
    }

    fn baseline_without_outages(&self) -> Tick {
        let median = self.median_of_baseline(|second| second.errors);
        let is_outage = |second: &Tick| {
            second.errors >= ERRORS_OF_PATTERN_MIN
                && exceeds(
                    second.errors,
                    second.requests,
                    share(median.errors, median.requests),
                    OUTAGE_RATE_MIN,
                )
        };
        let seconds = self.periods[0].ticks.chunks(TICKS_PER_SAMPLE).map(sum);
        sum(&Vec::from_iter(seconds.filter(|second| !is_outage(second))))
    }

    /// The time until which a period had more errors than the baseline explains; 0 if it never had.
    pub(crate) fn errors_end(&self, period: usize) -> u64 {
        let baseline = self.baseline_without_outages();
        let normal = share(baseline.errors, baseline.requests);
        let samples = self.periods[period].ticks.chunks(TICKS_PER_SAMPLE).map(sum);
        samples
            .filter(|it| exceeds(it.errors, it.requests, normal, 0.0))
            .map(|it| it.error_end)
            .max()
            .unwrap_or(0)
    }

    /// The usual mean latency. `None` if the baseline has too few requests.
    pub(crate) fn usual_wait(&self) -> Option<u64> {
        Some(self.median_of_baseline(Tick::mean_wait)).filter(|it| it.requests > 1).map(|it| it.mean_wait())
    }

    /// The time until which the latency stayed far above the baseline's. One slow second among others may be noise.
    fn slow_seconds_end(&self, ticks: &[Tick]) -> Option<u64> {
        let usual = self.usual_wait()?;
        let limit = (SLOW_MEAN_FACTOR * usual).max(usual + SLOW_MEAN_RISE_MIN);
        let seconds = Vec::from_iter(ticks.chunks(TICKS_PER_SAMPLE));
        let mut runs = seconds.windows(seconds.len().clamp(1, 2));
        let last = *runs.rfind(|run| run.iter().all(|it| sum(*it).mean_wait() > limit))?.last()?;
        last.iter().filter(|tick| tick.waited > limit * tick.requests).map(|tick| tick.longest_end).max()
    }

    /// The second of the baseline with the median value. So one bad moment does not become the norm.
    fn median_of_baseline(&self, value: fn(&Tick) -> u64) -> Tick {
        let seconds = self.periods[0].ticks.chunks(TICKS_PER_SAMPLE).map(sum);
        let mut seconds = Vec::from_iter(seconds.filter(|second| second.requests > 0));
        seconds.sort_by_key(value);
        seconds.get(seconds.len().saturating_sub(1) / 2).copied().unwrap_or_default()
    }

    /// A request belongs to the period in which it ended, or in which it became slow. So a request in flight belongs to
    /// the action that breaks or delays it, and not to the action that ends its delay.
    fn attribution_time(&self, due: u64, answered: u64) -> u64 {
        answered.min(due + self.slow)
    }

    /// The miss rate before a period. Misses that an earlier action has left behind are not normal.
    fn normal_miss_rate(&self, period: usize) -> f64 {
        let (last, median) = (self.last_reads(1), self.median_of_baseline(|second| second.misses));
        let usual = share(median.misses, median.reads);
        let is_outage =
            last.misses >= ERRORS_OF_PATTERN_MIN && exceeds(last.misses, last.reads, usual, OUTAGE_RATE_MIN);
        (2..=period).fold(if is_outage { usual } else { self.miss_rate(1) }, |normal, period| {
            let last = self.last_reads(period);
            if exceeds(last.misses, last.reads, normal, MISS_RATE_TOLERANCE) {
                normal
            } else {
                self.miss_rate(period)
            }
        })
    }

    /// The miss rate of the last reads before a period.
    fn miss_rate(&self, period: usize) -> f64 {
        let last = self.last_reads(period);
        share(last.misses, last.reads)
    }

    fn last_reads(&self, period: usize) -> Tick {
        let earlier = self.periods[..period].iter().rev().flat_map(|period| period.ticks.iter().rev());
        sum(earlier.filter(|tick| tick.reads > 0).take(TICKS_OF_REFERENCE))
    }
}

impl Tick {
    fn add(&mut self, other: &Self) {
        self.requests += other.requests;
        self.errors += other.errors;
        self.reads += other.reads;
        self.misses += other.misses;
        self.waited = self.waited.saturating_add(other.waited);
        (self.longest, self.longest_end) =
            (self.longest, self.longest_end).max((other.longest, other.longest_end));
        self.error_end = self.error_end.max(other.error_end);
        self.miss_end = self.miss_end.max(other.miss_end);
    }

    /// The mean latency without the longest request, which would decide it at a low rate.
    fn mean_wait(&self) -> u64 {
        (self.waited - self.longest) / self.requests.saturating_sub(1).max(1)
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

/// The rate of errors or of misses.
#[derive(Clone, Copy)]
struct Rate {
    /// Their number in a tick, and that of the requests that could have been one.
    of: fn(&Tick) -> (u64, u64),
    normal: f64,
    /// Number of requests from which `normal` is known.
    sample_size: u64,
}

impl Rate {
    /// Whether the rate is still raised at the end of a period, by too little for any second from the tick `calm_from`
    /// on to show it.
    fn stays_raised(self, period: &[Tick], calm_from: usize) -> bool {
        let lasts = |span: &[Tick], its_end: &[Tick]| {
            let [(count, total), (end_count, end_total)] =
                [span, its_end].map(|ticks| (self.of)(&sum(ticks)));
            let middle = share(count, total).midpoint(self.normal);
            let deviation = (middle * (1.0 - middle) * (share(1, total) + share(1, self.sample_size))).sqrt();
            share(count, total) > self.normal + 3.0 * deviation && share(end_count, end_total) > middle
        };
        let calm = &period[calm_from..];
        (calm_from > 0 && lasts(&period[..calm_from], calm)) || lasts(calm, &calm[calm.len() / 2..])
    }
}

/// The time without an error or a miss after which rare ones have ended, and do not only pause. `of_tick` gives their number
/// and the time of the last one.
fn calm_after(ticks: &[Tick], of_tick: fn(&Tick) -> (u64, u64)) -> u64 {
    let ((count, last), first) =
        (of_tick(&sum(ticks)), ticks.iter().map(of_tick).find(|(count, _)| *count > 0));
    first
        .filter(|_| count >= ERRORS_OF_PATTERN_MIN)
        .map_or(0, |(_, first)| CALM_GAPS * (last - first) / count)
}

/// Nanoseconds as seconds, to the millisecond.
pub(crate) fn seconds(nanos: u64) -> f64 {
    (nanos as f64 / 1e6).round() / 1e3
}

/// `part / whole`, and 0 of nothing.
pub(crate) fn share(part: u64, whole: u64) -> f64 {
    part as f64 / whole.max(1) as f64
}

fn sum<'t>(ticks: impl IntoIterator<Item = &'t Tick>) -> Tick {
    let mut sum = Tick::default();
    ticks.into_iter().for_each(|tick| sum.add(tick));
    sum
}

/// Whether `count` of `total` exceeds the normal rate by more than the tolerance and four standard deviations.
fn exceeds(count: u64, total: u64, normal: f64, tolerance: f64) -> bool {
    let total = total as f64;
    count as f64 > total * (normal + tolerance) + 4.0 * (total * normal * (1.0 - normal)).sqrt()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Random;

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
            periods.count(due * MS, (due + latency) * MS, Method::Read, &outcome);
        }
        let cost = |period| periods.cost(period, periods.start(period + 1).unwrap_or(20 * SECOND), 0);
        (periods.baseline(), (1..=starts_ms.len()).map(cost).collect())
    }

    fn failed() -> Outcome {
        Outcome::Failed { kind: "503".to_owned(), unknown: false }
    }

    #[test]
    fn action_is_steady_when_its_last_error_wait_or_miss_has_ended() {
        for seed in 0..60 {
            let mut random = Random::new(seed);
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
            let early = seconds(length * MS) - steady_after_seconds.unwrap();
            assert!((0.0..=0.011).contains(&early), "seed {seed}: {costs:?}, {length}");
        }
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
            let mut random = Random::new(seed);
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
            steady(|due| (
                1,
                if (5_000..18_600).contains(&due) && due % 500 == 0 { failed() } else { Outcome::Done }
            )),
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
        assert!(costs[1].longest_wait_ms <= 101.0 && costs[1].steady_after_seconds < Some(0.01), "{costs:?}");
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
        let recovered = steady(5_000, |due| if due < 9_500 { 40 } else { 1 }).unwrap();
        assert!((4.4..4.6).contains(&recovered), "{recovered}");
        assert_eq!(steady(5_000, |_| 4), Some(0.0), "a small rise");
        assert_eq!(steady(5_000, |due| if due / 200 == 41 { 60 } else { 1 }), Some(0.0), "one bad moment");
        assert_eq!(steady(0, |_| 80), Some(0.0), "no baseline");
    }

    #[test]
    fn stall_in_the_baseline_does_not_make_rare_long_waits_normal() {
        let is_slow = |due: u64| due / 100 == 20 || (due >= 5_000 && due.is_multiple_of(400));
        let (_, costs) = costs(&[5_000], |due| (if is_slow(due) { 500 } else { 1 }, Outcome::Done));
        assert_eq!((costs[0].steady_after_seconds, costs[0].disturbed_by.as_deref()), (None, Some("waits")));
    }

    #[test]
    fn rare_misses_of_a_slow_load_have_ended_only_after_several_of_their_gaps() {
        let mut periods = Periods::new(0);
        for due in (0..20_000).step_by(200) {
            if due == 5_000 {
                periods.begin(due * MS);
            }
            let outcome = if due > 5_000 && due % 2_000 == 0 { Outcome::Absent } else { Outcome::Done };
            periods.count(due * MS, (due + 1) * MS, Method::Read, &outcome);
        }
        assert_eq!(
            [20, 30].map(|end| periods.cost(1, end * SECOND, 0).steady_after_seconds),
            [None, Some(13.001)]
        );
        assert_eq!(
            periods.cost(1, 20 * SECOND, 18_500 * MS).steady_after_seconds,
            None,
            "a later move ends no misses"
        );
    }

    #[test]
    fn small_rise_of_a_usual_rate_is_steady_only_if_it_ends() {
        for seed in 0..20 {
            let steady = |end| {
                let (mut random, bad) =
                    (Random::new(seed), if seed % 2 == 0 { failed() } else { Outcome::Absent });
                let percent = |due| if (8_000..end).contains(&due) { 36 } else { 30 };
                let respond =
                    |due| (1, if random.below(100) < percent(due) { bad.clone() } else { Outcome::Done });
                costs(&[8_000], respond).1[0].steady_after_seconds
            };
            assert_eq!([20_000, 13_000].map(|end| steady(end).is_some()), [false, true], "seed {seed}");
        }
    }
}
