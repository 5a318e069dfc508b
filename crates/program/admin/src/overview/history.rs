//! The traffic of the last ten minutes: one row a second for the whole process, and the last seconds by node.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use ringway_choice::outlier::SPARED_AFTER;
use ringway_proxy::metrics::{NodeTraffic, TrafficTotals};

use crate::api::{HistoryRow, HistoryView, PoolView};
use crate::diagnosis::unusual::{NodeLoad, NodeLoads, UnusualNode, unusual_nodes};

/// Time between two rows.
pub(super) const STEP: Duration = Duration::from_secs(1);
/// Largest number of rows: ten minutes.
const ROWS_MAX: usize = 600;
/// Number of rows over which a node's rates are averaged. One second has too few requests for a steady rate.
const NODE_ROWS: usize = 5;
/// Length of the periods in which nodes with few requests, or with pauses now and then, are found to be slow.
const LONG_PERIOD: Duration = Duration::from_secs(15);
/// Number of rows without any response after which a node counts as failing. Gossip needs a little longer to notice a
/// crash.
const FAILING_ROWS: usize = 2;

/// The recent traffic between this process and one node.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub(super) struct NodeRates {
    /// Responses per second.
    pub(super) per_second: f64,
    /// The 90th percentile of the durations, in milliseconds.
    pub(super) p90_ms: Option<f64>,
    /// Number of attempts without a response, or with 5xx.
    pub(super) failed: u64,
    /// Whether every recent attempt failed.
    pub(super) is_failing: bool,
    /// Number of open connections.
    pub(super) connections: u64,
}

/// Rows of the last ten minutes, and the totals from which the next row and the nodes' rates follow.
#[derive(Debug, Default)]
pub(super) struct TrafficHistory {
    rows: VecDeque<HistoryRow>,
    /// The refused and the abandoned requests of each row.
    unserved: VecDeque<(u64, u64)>,
    /// The totals at the end of the last rows, with their times, oldest first.
    totals: VecDeque<TimedTotals>,
    /// The nodes' totals at the last three beginnings of a [`LONG_PERIOD`].
    long_totals: VecDeque<TimedTotals>,
    /// The failures of each node since its last success.
    failures: BTreeMap<String, FailureStreak>,
}

/// The failures of a node since its last success.
#[derive(Debug, Clone, Copy, Default)]
struct FailureStreak {
    /// Number of successes since the start of the process.
    successes: u64,
    /// Number of failures since the start of the process, at the last success.
    failures_before: u64,
    /// Number of failures since the start of the process.
    failures: u64,
    /// When the first failure since then was noticed.
    since: Option<Duration>,
}

impl FailureStreak {
    /// The streak after a look at the node's totals.
    fn updated(self, now: Duration, traffic: &NodeTraffic) -> Self {
        let (successes, failures) =
            (traffic.answers.saturating_sub(traffic.errors), traffic.errors + traffic.failures);
        if successes != self.successes {
            return Self { successes, failures_before: failures, failures, since: None };
        }
        let has_failed = failures > self.failures_before;
        Self { failures, since: self.since.or(has_failed.then_some(now)), ..self }
    }
}

/// Totals, and when they were read.
type TimedTotals = (Duration, TrafficTotals);

impl TrafficHistory {
    /// Adds a row: the difference to the last totals.
    pub(super) fn add(&mut self, now: Duration, totals: TrafficTotals) {
        if let Some((_, last)) = self.totals.back() {
            let p99 = totals.durations.since(&last.durations).quantile(0.99);
            let requests = totals.requests.saturating_sub(last.requests);
            let failed = totals.failed.saturating_sub(last.failed);
            if self.rows.len() == ROWS_MAX {
                self.rows.pop_front();
                self.unserved.pop_front();
            }
            let refused = totals.refusals().saturating_sub(last.refusals());
            self.unserved.push_back((refused, totals.abandoned.saturating_sub(last.abandoned)));
            self.rows.push_back((requests, failed, p99.map(milliseconds), totals.held));
        }
        let streak = |(id, traffic): (&String, &NodeTraffic)| {
            (id.clone(), self.failures.get(id).copied().unwrap_or_default().updated(now, traffic))
        };
        self.failures = totals.nodes.iter().map(streak).collect();
        if self.long_totals.back().is_none_or(|(at, _)| now >= *at + LONG_PERIOD) {
            self.long_totals.drain(..self.long_totals.len().saturating_sub(2));
            self.long_totals
                .push_back((now, TrafficTotals { nodes: totals.nodes.clone(), ..TrafficTotals::default() }));
        }
        if self.totals.len() > 2 * NODE_ROWS {
            self.totals.pop_front();
        }
        self.totals.push_back((now, totals));
    }

    /// Whether the last `failures_min` requests at a node failed, and none succeeded for [`SPARED_AFTER`]. Each worker of
    /// the proxy decides this by its own requests; this is the sum of them.
    pub(super) fn has_only_failed(&self, id: &str, now: Duration, failures_min: u64) -> bool {
        let Some(streak) = self.failures.get(id) else { return false };
        streak.failures - streak.failures_before >= failures_min
            && streak.since.is_some_and(|since| now >= since + SPARED_AFTER)
    }

    /// The rows as JSON.
    pub(super) fn view(&self) -> HistoryView {
        let (refused, abandoned) = self.unserved.iter().copied().unzip();
        HistoryView { step_ms: STEP.as_millis() as u64, rows: self.rows.clone(), refused, abandoned }
    }

    /// Whether no totals were added yet.
    pub(super) fn is_empty(&self) -> bool {
        self.totals.is_empty()
    }

    /// A pool with the rates of the last seconds.
    pub(super) fn rates(&self) -> PoolView {
        let Some(((from, first), (to, last))) = self.period(0).filter(|(first, last)| first.0 < last.0)
        else {
            return PoolView::default();
        };
        let rate = |count: fn(&TrafficTotals) -> u64| {
            tenths(count(last).saturating_sub(count(first)) as f64 / (*to - *from).as_secs_f64())
        };
        PoolView {
            per_second: rate(|totals| totals.requests),
            failed_per_second: rate(|totals| totals.failed),
            refused_per_second: rate(TrafficTotals::refusals),
            abandoned_per_second: rate(|totals| totals.abandoned),
            p99_ms: last.durations.since(&first.durations).quantile(0.99).map(milliseconds),
            ..PoolView::default()
        }
    }

    /// The nodes that have been unusually slow, or unusually busy for their weight, for the last ten seconds, and those that
    /// have been slow for two long periods.
    pub(super) fn unusual_nodes(&self, weight_of: impl Fn(&str) -> f64) -> Vec<UnusualNode> {
        let loads = |period| node_loads(period, &weight_of);
        let mut nodes = unusual_nodes(&loads(self.period(1)), &loads(self.period(0)));
        if self.long_totals.len() == 3 {
            let (first, middle) = (&self.long_totals[0], &self.long_totals[1]);
            let latest = self.totals.back().map(|last| (middle, last));
            let mut slow = unusual_nodes(&loads(Some((first, middle))), &loads(latest));
            slow.retain(|node| node.is_slow() && nodes.iter().all(|known| known.id != node.id));
            nodes.extend(slow);
        }
        nodes
    }

    /// The totals at the beginning and at the end of a period of [`NODE_ROWS`] rows. Period 0 is the latest. Period 0 is
    /// shorter right after the start; the others are whole or `None`.
    fn period(&self, periods_ago: usize) -> Option<(&TimedTotals, &TimedTotals)> {
        let end = self.totals.len().checked_sub(1 + periods_ago * NODE_ROWS)?;
        let begin = match periods_ago {
            0 => end.saturating_sub(NODE_ROWS),
            _ => end.checked_sub(NODE_ROWS)?,
        };
        Some((&self.totals[begin], &self.totals[end]))
    }

    /// The length of the longest recent period with totals by node, and each node's bytes in that period.
    pub(super) fn recent_bytes(&self) -> Option<(Duration, BTreeMap<&str, u64>)> {
        let (from, first) = self.long_totals.front()?;
        let (to, last) = self.totals.back()?;
        let bytes_before = |id: &str| first.nodes.get(id).map_or(0, |node| node.bytes);
        let bytes =
            last.nodes.iter().map(|(id, node)| (id.as_str(), node.bytes.saturating_sub(bytes_before(id))));
        Some((to.saturating_sub(*from), bytes.collect()))
    }

    /// The recent traffic to a node. All zero for a node to which this process sends nothing.
    pub(super) fn node(&self, id: &str) -> NodeRates {
        let Some(((from, first), (to, last))) = self.period(0) else { return NodeRates::default() };
        let Some(now) = last.nodes.get(id) else { return NodeRates::default() };
        let none = NodeTraffic::default();
        let before = first.nodes.get(id).unwrap_or(&none);
        let seconds = to.saturating_sub(*from).as_secs_f64();
        let answers = now.answers.saturating_sub(before.answers);
        let recent = self.totals.iter().rev().nth(FAILING_ROWS).and_then(|(_, totals)| totals.nodes.get(id));
        let recent = recent.unwrap_or(before);
        NodeRates {
            per_second: if seconds > 0.0 { tenths(answers as f64 / seconds) } else { 0.0 },
            p90_ms: match answers {
                0 => None,
                _ => now.durations.since(&before.durations).quantile(0.9).map(milliseconds),
            },
            failed: (now.failures + now.errors).saturating_sub(before.failures + before.errors),
            is_failing: now.answers == recent.answers && now.failures > recent.failures,
            connections: now.connections,
        }
    }
}

fn node_loads<'t>(
    period: Option<(&TimedTotals, &'t TimedTotals)>,
    weight_of: impl Fn(&str) -> f64,
) -> NodeLoads<'t> {
    let Some(((from, first), (to, last))) = period else { return NodeLoads::new() };
    let (seconds, none) = (to.saturating_sub(*from).as_secs_f64(), NodeTraffic::default());
    let load = |id: &String, now: &NodeTraffic| {
        let before = first.nodes.get(id).unwrap_or(&none);
        let rate = now.answers.saturating_sub(before.answers) as f64 / seconds;
        let p90 = now.durations.since(&before.durations).quantile(0.9);
        NodeLoad { rate, seconds, p90_ms: p90.map_or(0.0, milliseconds), weight: weight_of(id) }
    };
    last.nodes.iter().map(|(id, now)| (id.as_str(), load(id, now))).collect()
}

/// Milliseconds with two digits after the point.
fn milliseconds(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 1e5).round() / 1e2
}

/// Rounds to one digit after the point.
pub(super) fn tenths(value: f64) -> f64 {
    (value * 10.0).round() / 10.0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn totals(requests: u64, failed: u64, answers: u64, failures: u64) -> TrafficTotals {
        let node = NodeTraffic { answers, failures, ..NodeTraffic::default() };
        let nodes = [("n1".to_owned(), node)].into();
        TrafficTotals { requests, failed, held: 3, nodes, ..TrafficTotals::default() }
    }

    #[test]
    fn traffic_history_has_per_second_counts_of_the_last_ten_minutes() {
        let mut history = TrafficHistory::default();
        for second in 0..ROWS_MAX as u64 + 5 {
            history.add(Duration::from_secs(second), totals(second * 10, second, 0, 0));
        }
        let view = history.view();
        assert_eq!((view.rows.len(), view.step_ms), (ROWS_MAX, 1_000));
        assert!(view.rows.iter().all(|row| *row == (10, 1, None, 3)), "{view:?}");
    }

    #[test]
    fn node_with_only_failed_requests_recovers_at_its_next_successful_response() {
        let mut history = TrafficHistory::default();
        let s = Duration::from_secs;
        let mut add = |second, errors| {
            let node = NodeTraffic { answers: 10 + errors, errors, ..NodeTraffic::default() };
            let nodes = [("n1".to_owned(), node)].into();
            history.add(s(second), TrafficTotals { nodes, ..TrafficTotals::default() });
            history.has_only_failed("n1", s(second), 5)
        };
        assert_eq!([add(0, 0), add(1, 9), add(2, 9), add(3, 9)], [false, false, false, true]);
        assert!(!history.has_only_failed("n1", s(3), 10) && !history.has_only_failed("n2", s(3), 5));
        history.add(s(4), totals(0, 0, 20, 0));
        assert!(!history.has_only_failed("n1", s(9), 5), "it answers again");
    }

    #[test]
    fn node_with_few_requests_and_recurring_pauses_stays_slow() {
        let mut history = TrafficHistory::default();
        let times = ["n1", "n2"].map(|id| (id, ringway_dispatch::metrics::Histogram::default()));
        for second in 0..120 {
            let mut totals = TrafficTotals::default();
            for (id, times) in &times {
                let has_paused = *id == "n2" && second % 7 < 2 && second < 60;
                (0..3).for_each(|_| times.observe(Duration::from_millis(if has_paused { 900 } else { 2 })));
                let durations = ringway_dispatch::metrics::Durations::sum_of([times]);
                let node = NodeTraffic { answers: durations.count(), durations, ..NodeTraffic::default() };
                totals.nodes.insert((*id).to_owned(), node);
            }
            history.add(Duration::from_secs(second), totals);
            let slow: Vec<_> = history.unusual_nodes(|_| 1.0).into_iter().map(|node| node.id).collect();
            match second {
                30..60 => assert_eq!(slow, ["n2"], "{second}"),
                90.. => assert!(slow.is_empty(), "{second}"),
                _ => {}
            }
        }
    }

    #[test]
    fn node_counts_as_failing_if_no_recent_request_got_a_response() {
        let mut history = TrafficHistory::default();
        assert_eq!(history.node("n1"), NodeRates::default());
        for second in 0..5 {
            history.add(Duration::from_secs(second), totals(0, 0, second * 100, 0));
        }
        let rates = history.node("n1");
        assert_eq!((rates.per_second, rates.failed, rates.is_failing), (100.0, 0, false));
        history.add(Duration::from_secs(5), totals(0, 0, 400, 7));
        assert!(!history.node("n1").is_failing, "it answered within the last two seconds");
        history.add(Duration::from_secs(6), totals(0, 0, 400, 9));
        let rates = history.node("n1");
        assert_eq!((rates.failed, rates.is_failing), (9, true));
        history.add(Duration::from_secs(7), totals(0, 0, 401, 9));
        assert!(!history.node("n1").is_failing);
        assert_eq!(history.node("n2"), NodeRates::default(), "no request goes there");
    }
}
