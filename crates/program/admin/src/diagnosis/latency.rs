//! Finds a pool that has become much slower than it was. No fixed limit would fit both a cache and a server of reports.

use std::collections::VecDeque;
use std::time::Duration;

use ringway_proxy::metrics::Durations;
use ringway_reason::finding::{Code, Finding, Subject};

use super::cpu_shortage::CPU_TIME_REMEDY;

/// The responses of at least this time are compared with earlier ones.
const RECENT: Duration = Duration::from_secs(10);
/// Time between two samples that are kept.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// Number of samples in ten minutes.
const SAMPLES_MAX: usize = 120;
/// Fewer recent responses may be chance. Then an earlier sample begins the recent time.
const RECENT_COUNT_MIN: u64 = 5;
/// Fewer earlier responses do not say what is usual.
const USUAL_COUNT_MIN: u64 = 10;
/// After this time, the slow responses count as usual.
const SLOW_TIME_MAX: Duration = Duration::from_secs(3_600);
const OWN_CAUSE: &str = "this process lacks CPU time";

/// A pool is slow if a quantile of the recent responses exceeds `slow_min`, and `times_min` times a quantile of the
/// earlier ones.
struct Rule {
    recent: f64,
    usual: f64,
    times_min: u32,
    slow_min: Duration,
    words: &'static str,
}

/// The second rule compares with the 99th percentile, so that a steady share of long polls is no reason.
const RULES: [Rule; 2] = [
    Rule { recent: 0.5, usual: 0.5, times_min: 10, slow_min: Duration::from_millis(25), words: "half" },
    Rule { recent: 0.9, usual: 0.99, times_min: 5, slow_min: Duration::from_millis(250), words: "a tenth" },
];

/// The response times of the last ten minutes.
#[derive(Debug, Default)]
pub(crate) struct LatencyHistory {
    /// Totals, oldest first.
    samples: VecDeque<(Duration, Durations)>,
    slowdown: Option<Slowdown>,
    /// When this process has last lacked CPU time.
    shortage_at: Option<Duration>,
}

#[derive(Debug)]
struct Slowdown {
    since: Duration,
    /// The responses before the slowdown.
    usual: Durations,
    share: &'static str,
    recent_time: Duration,
    usual_time: Duration,
    /// This process has lacked CPU time while it served the recent responses.
    is_own: bool,
}

impl LatencyHistory {
    /// Judges the totals at the time `now`. `lacks_cpu_time` is about this process, and that time.
    pub(crate) fn add(&mut self, now: Duration, totals: &Durations, lacks_cpu_time: bool) {
        if lacks_cpu_time {
            self.shortage_at = Some(now);
        }
        let known = self.slowdown.take().filter(|slowdown| now < slowdown.since + SLOW_TIME_MAX);
        self.slowdown = self.judge(now, totals, known);
        if self.samples.back().is_none_or(|(last, _)| now >= *last + SAMPLE_INTERVAL) {
            if self.samples.len() == SAMPLES_MAX {
                self.samples.pop_front();
            }
            self.samples.push_back((now, totals.clone()));
        }
    }

    fn judge(&self, now: Duration, totals: &Durations, known: Option<Slowdown>) -> Option<Slowdown> {
        let mut old = self.samples.iter().rev().filter(|(at, _)| *at + RECENT <= now).take(12);
        let (start_at, start) = old.find(|(_, start)| totals.since(start).count() >= RECENT_COUNT_MIN)?;
        let recent = totals.since(start);
        let (since, usual) = match known {
            Some(Slowdown { since, usual, .. }) => (since, usual),
            None => (now, start.since(&self.samples.front()?.1)),
        };
        let (share, recent_time) = RULES.iter().find_map(|rule| {
            let (time, usual_time) = (recent.quantile(rule.recent)?, usual.quantile(rule.usual)?);
            let is_slow = time > rule.slow_min.max(usual_time * rule.times_min);
            (is_slow && usual.count() >= USUAL_COUNT_MIN).then_some((rule.words, time))
        })?;
        let is_own = self.shortage_at >= Some(*start_at);
        Some(Slowdown { since, share, recent_time, usual_time: usual.quantile(0.5)?, usual, is_own })
    }

    /// `unit`: what clients send.
    pub(super) fn finding(&self, unit: &str) -> Option<Finding> {
        let Slowdown { share, recent_time, usual_time, is_own, .. } = self.slowdown.as_ref()?;
        let [recent, usual] = [recent_time, usual_time].map(|time| time.as_secs_f64() * 1e3);
        let fault = format!(
            "{unit} have become slow: {share} of them take {recent:.0} ms or more, and {usual:.1} ms was usual"
        );
        if *is_own {
            let fault = format!("{fault}, because {OWN_CAUSE}");
            let mut finding = Finding::warning(Code::Slow, Subject::Pool, fault, CPU_TIME_REMEDY);
            finding.clues.because = Some(OWN_CAUSE.to_owned());
            return Some(finding);
        }
        let remedy = "`ringway top` shows which backends are slow; if all are, look at what they share, such as a database";
        Some(Finding::warning(Code::Slow, Subject::Pool, fault, remedy))
    }
}

#[cfg(test)]
mod tests {
    use ringway_proxy::metrics::Histogram;

    use super::*;

    /// The seconds in which the pool is called slow. `milliseconds`: the response times in each second.
    fn slow_seconds(seconds: u64, milliseconds: impl Fn(u64) -> Vec<u64>) -> Vec<u64> {
        let (mut history, histogram) = (LatencyHistory::default(), Histogram::default());
        let is_slow = |at: &u64| {
            milliseconds(*at).into_iter().for_each(|time| histogram.observe(Duration::from_millis(time)));
            history.add(Duration::from_secs(*at), &Durations::sum_of([&histogram]), false);
            history.finding("requests").is_some()
        };
        (0..seconds).filter(is_slow).collect()
    }

    #[test]
    fn pool_is_slow_from_soon_after_its_slowdown_until_soon_after_its_recovery() {
        let is_slow = |at| (60..1_800).contains(&at);
        let slow = slow_seconds(2_000, |at| if is_slow(at) { vec![1_500] } else { vec![2; 50] });
        let (first, last) = (slow[0], slow[slow.len() - 1]);
        assert!((60..=75).contains(&first) && (1_799..1_815).contains(&last), "{first} to {last}");
        assert_eq!(
            slow.len() as u64,
            last - first + 1,
            "the warning does not end because slowness becomes usual"
        );
    }

    #[test]
    fn slowdown_names_the_backends_only_if_this_process_had_enough_cpu_time() {
        for (rate, length) in [(1, 30), (5, 12), (50, 8), (50, 600), (2_000, 3)] {
            let (mut history, histogram) = (LatencyHistory::default(), Histogram::default());
            let own = 60..60 + length;
            let of_backends = own.end + 700..own.end + 760;
            let mut findings = Vec::new();
            for at in 0..of_backends.end {
                let time = if own.contains(&at) || of_backends.contains(&at) { 1_500 } else { 2 };
                (0..rate).for_each(|_| histogram.observe(Duration::from_millis(time)));
                history.add(Duration::from_secs(at), &Durations::sum_of([&histogram]), own.contains(&at));
                findings.extend(history.finding("requests").map(|finding| (at, finding)));
            }
            let causes = Vec::from_iter(findings.iter().map(|(_, finding)| finding.clues.because.is_some()));
            assert!(causes.contains(&true) && causes.contains(&false), "{rate}/s for {length} s");
            for (at, finding) in findings {
                let is_of_backends = of_backends.contains(&at);
                assert_eq!(finding.to_string().contains("backends"), is_of_backends, "{at} s: {finding}");
                assert_eq!(finding.to_string().contains(OWN_CAUSE), !is_of_backends, "{at} s: {finding}");
            }
        }
    }

    #[test]
    fn steady_long_polls_and_small_changes_are_no_slowdown() {
        let polls = |at: u64| [vec![2; 90], vec![20_000; 5 + (at / 30 % 2 * 10) as usize]].concat();
        assert_eq!(slow_seconds(600, polls), [0; 0]);
        assert_eq!(slow_seconds(120, |at| vec![if at < 60 { 1 } else { 20 }; 50]), [0; 0]);
        assert_eq!(slow_seconds(120, |_| vec![3_000; 50]), [0; 0]);
    }

    #[test]
    fn slow_responses_count_as_usual_after_an_hour() {
        let slow = slow_seconds(4_000, |at| vec![if at < 60 { 2 } else { 900 }; 5]);
        assert!(slow.last().is_some_and(|last| (3_600..3_700).contains(last)), "{:?}", slow.last());
    }
}
