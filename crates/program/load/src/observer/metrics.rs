//! Samples the metrics of the admin listeners at the end of each second of the load.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::admin::AdminConnection;
use crate::clock::SECOND;
use crate::stats::{OTHER_SERVERS, SERVERS_MAX};

/// The metrics at one moment.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Sample {
    /// Time on the run's clock.
    pub(crate) at: u64,
    /// Number of held requests, summed over all admin listeners.
    pub(crate) held: Option<f64>,
    /// Number of handoffs in progress, summed over all admin listeners.
    pub(crate) handoffs: Option<f64>,
    /// The sum of all partitions' epochs, as the largest value of any admin listener. It grows by one with every claim.
    pub(crate) epochs: Option<f64>,
    /// A number that grows when keys of a list, a table or a Redis pool move, and whether such a move is under way. Both are
    /// from the first listener.
    pub(crate) key_moves: Option<(f64, bool)>,
    /// Whether a move has partitions left.
    pub(crate) move_state: MoveState,
    /// The responses that the first listener's process got from each server in the second before `at`.
    pub(crate) responses: BTreeMap<String, u64>,
}

/// What the admin listeners say about the move.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum MoveState {
    /// The run has no admin listener.
    #[default]
    NotAsked,
    /// No listener has responded.
    Unknown,
    /// Partitions have yet to move. The move may be paused or stalled.
    Unfinished,
    /// No partition has yet to move.
    Ended,
}

impl MoveState {
    fn of(texts: &[Option<String>], only_pool: Option<&str>) -> Self {
        let has_partitions_left = |(name, labels, value): (&str, &str, f64)| {
            name == "ringway_move_remaining_partitions" && value > 0.0 && is_of_pool(labels, only_pool)
        };
        if texts.is_empty() {
            Self::NotAsked
        } else if texts.iter().all(Option::is_none) {
            Self::Unknown
        } else if texts.iter().flatten().flat_map(|text| series(text)).any(has_partitions_left) {
            Self::Unfinished
        } else {
            Self::Ended
        }
    }

    /// The last word of the listeners in this time.
    pub(crate) fn at_end_of(time: &Range<u64>, samples: &[Sample]) -> Self {
        let states =
            || samples.iter().filter(|sample| time.contains(&sample.at)).map(|sample| sample.move_state);
        let known = states().rfind(|state| *state != Self::Unknown);
        known.or_else(|| states().next()).unwrap_or_default()
    }
}

/// The samples of a run.
#[derive(Debug, Default)]
pub(super) struct Sampler {
    pub(super) samples: Vec<Sample>,
    /// The time and the counters of responses of the first listener's last sample.
    counters: Option<(u64, BTreeMap<String, u64>)>,
    /// The start of the measured phase, once it is known.
    pub(super) measured_from: Option<u64>,
    /// The responses from each server since the first sample of the measured phase. Late samples count, too.
    pub(super) measured_responses: BTreeMap<String, u64>,
    /// The counters up to which `measured_responses` has counted.
    counted: Option<BTreeMap<String, u64>>,
}

/// The metrics of each listener; `None` if it has not responded.
pub(super) async fn scrape(admins: &[AdminConnection]) -> Vec<Option<String>> {
    let mut texts = Vec::new();
    for admin in admins {
        let response = admin.get("/metrics").await.ok().filter(|(status, _)| *status == 200);
        texts.push(response.map(|(_, body)| String::from_utf8_lossy(&body).into_owned()));
    }
    if let (Some(admin), Some(Some(text))) = (admins.first(), texts.first()) {
        admin.failing.borrow_mut().update(text);
    }
    texts
}

/// The servers that have failed a request, and have not had a scrape interval with only responses since.
#[derive(Debug, Default)]
pub(super) struct FailingServers {
    /// `POOL/SERVER`; the pool's name may be empty.
    pub(super) names: BTreeSet<String>,
    /// The responses and the failures of each server at the last scrape.
    counts: Option<BTreeMap<String, [u64; 2]>>,
}

impl FailingServers {
    fn update(&mut self, text: &str) {
        let mut counts = BTreeMap::<String, [u64; 2]>::new();
        for (name, labels, value) in series(text) {
            let counters = ["ringway_upstream_answers_total", "ringway_upstream_failures_total"];
            if let Some(at) = counters.iter().position(|counter| *counter == name) {
                counts.entry(format!("{}/{}", label(labels, "pool"), label(labels, "node"))).or_default()
                    [at] += value as u64;
            }
        }
        for (name, [responses, failures]) in &counts {
            let before = self.counts.as_ref().unwrap_or(&counts).get(name).unwrap_or(&[0; 2]);
            if *failures > before[1] {
                self.names.insert(name.clone());
            } else if *responses > before[0] {
                self.names.remove(name);
            }
        }
        self.counts = Some(counts);
    }
}

impl Sampler {
    /// Adds the result of [`scrape`]. With `pool`, only its servers count.
    pub(super) fn add(&mut self, at: u64, texts: &[Option<String>], pool: Option<&str>) {
        let mut sample = Sample { at, move_state: MoveState::of(texts, pool), ..Sample::default() };
        texts.iter().flatten().for_each(|text| sample.add(text));
        if let Some(Some(text)) = texts.first() {
            sample.key_moves = sample.epochs.is_none().then(|| key_moves(text, pool));
            let counters = response_counters(text, pool);
            if let Some((_, before)) = self.counters.take().filter(|(last, _)| last + SECOND == at) {
                sample.responses = increases(&before, &counters);
            }
            if self.measured_from.is_some_and(|start| at >= start) {
                self.count_measured(counters.clone());
            }
            self.counters = Some((at, counters));
        }
        self.samples.push(sample);
    }

    fn count_measured(&mut self, counters: BTreeMap<String, u64>) {
        let totals = &mut self.measured_responses;
        for (name, increase) in increases(self.counted.as_ref().unwrap_or(&counters), &counters) {
            let is_listed = totals.len() < SERVERS_MAX || totals.contains_key(&name);
            *totals.entry(if is_listed { name } else { OTHER_SERVERS.to_owned() }).or_default() += increase;
        }
        self.counted = Some(counters);
    }

    /// Leaves the servers of the seconds before and after the last sample unknown.
    pub(super) fn discard_responses(&mut self) {
        self.counters = None;
        self.samples.last_mut().into_iter().for_each(|sample| sample.responses.clear());
    }
}

impl Sample {
    /// Adds the gauges of one listener.
    fn add(&mut self, text: &str) {
        let mut epochs = 0.0;
        for (name, labels, value) in series(text) {
            match name {
                "ringway_held_requests" => *self.held.get_or_insert_default() += value,
                // A committed handoff has moved its partition and is no longer in progress.
                "ringway_handoffs" if !matches!(label(labels, "phase"), "committed" | "cleanup") => {
                    *self.handoffs.get_or_insert_default() += value;
                }
                "ringway_map_epochs" => epochs += value,
                _ => {}
            }
        }
        // Only `claimed` ownership has epochs. Elsewhere the sum stays 0, even if keys move.
        self.epochs = self.epochs.into_iter().chain((epochs > 0.0).then_some(epochs)).reduce(f64::max);
    }
}

/// [`Sample::key_moves`].
fn key_moves(text: &str, only_pool: Option<&str>) -> (f64, bool) {
    let (mut count, mut is_under_way) = (0.0, false);
    for (name, labels, value) in series(text) {
        match name {
            _ if !is_of_pool(labels, only_pool) => {}
            "ringway_partitions_moved_total" | "ringway_table_rows_changed_total" => count += value,
            "ringway_redis_moving" => is_under_way |= value > 0.0,
            _ => {}
        }
    }
    (count, is_under_way)
}

/// Whether a series is of this pool, or of the whole process.
fn is_of_pool(labels: &str, only_pool: Option<&str>) -> bool {
    only_pool.is_none_or(|only| ["", only].contains(&label(labels, "pool")))
}

/// The times from each sample with an unfinished move to the next sample.
pub(crate) fn unfinished_spans(samples: &[Sample]) -> impl Iterator<Item = Range<u64>> {
    let pairs = samples.windows(2).filter(|pair| pair[0].move_state == MoveState::Unfinished);
    pairs.map(|pair| pair[0].at..pair[1].at)
}

/// The times between two samples in which keys of a list, a table or a Redis pool have moved.
pub(crate) fn key_moving_spans(samples: &[Sample]) -> Vec<Range<u64>> {
    let known = samples.iter().filter_map(|sample| Some((sample.at, sample.key_moves?)));
    let pairs = known.clone().zip(known.skip(1));
    let moving = pairs.filter(|((_, before), (_, after))| after.0 > before.0 || before.1 || after.1);
    moving.map(|((start, _), (end, _))| start..end).collect()
}

/// The final responses from each server since the process started. A server of a pool is named `POOL/SERVER`.
fn response_counters(text: &str, only_pool: Option<&str>) -> BTreeMap<String, u64> {
    let mut counters = BTreeMap::new();
    // A node refuses a request for a partition that it does not lead with 421, which the metric cannot tell from 404.
    let has_refusals = series(text).any(|(name, _, value)| name == "ringway_map_epochs" && value > 0.0);
    for (_, labels, value) in series(text).filter(|(name, ..)| *name == "ringway_upstream_answers_total") {
        let name = match (label(labels, "pool"), label(labels, "node"), only_pool) {
            // The proxy may have repeated the request at another server.
            _ if label(labels, "status") == "5xx" => continue,
            _ if label(labels, "status") == "4xx" && has_refusals => continue,
            (pool, _, Some(only)) if pool != only => continue,
            ("", node, _) | (_, node, Some(_)) => node.to_owned(),
            (pool, node, None) => format!("{pool}/{node}"),
        };
        *counters.entry(name).or_default() += value as u64;
    }
    counters
}

/// The increases that are not 0. A counter that has fallen has begun again.
fn increases(before: &BTreeMap<String, u64>, after: &BTreeMap<String, u64>) -> BTreeMap<String, u64> {
    let mut increases = BTreeMap::new();
    for (name, count) in after {
        let increase = count.checked_sub(*before.get(name).unwrap_or(&0)).unwrap_or(*count);
        if increase > 0 {
            let name = if increases.len() < SERVERS_MAX { name } else { OTHER_SERVERS };
            *increases.entry(name.to_owned()).or_default() += increase;
        }
    }
    increases
}

/// The name, the labels and the value of each of ringway's series, in the text format of Prometheus.
fn series(text: &str) -> impl Iterator<Item = (&str, &str, f64)> {
    text.lines().filter(|line| line.starts_with("ringway_")).filter_map(|line| {
        let (series, value) = line.rsplit_once(' ')?;
        let (name, labels) = series.split_once('{').unwrap_or((series, ""));
        Some((name, labels, value.parse().ok()?))
    })
}

/// The value of a label; empty if there is none. Names of nodes and pools have no quotes.
fn label<'l>(labels: &'l str, wanted: &str) -> &'l str {
    let mut pairs = labels.trim_end_matches("\"}").split("\",").filter_map(|pair| pair.split_once("=\""));
    pairs.find(|(name, _)| *name == wanted).map_or("", |(_, value)| value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_sample_sums_the_partition_moves_of_all_nodes() {
        let mut sample = Sample::default();
        sample.add("ringway_map_epochs 0\n");
        assert_eq!(sample.epochs, None);
        sample.add(
            "# HELP ringway_held_requests x\nringway_held_requests 3\nringway_map_epochs 70\n\
             ringway_handoffs{phase=\"copying\"} 2\nringway_handoffs{phase=\"fenced\"} 1\nringway_handoffs{phase=\"cleanup\"} 9\n",
        );
        sample.add("ringway_map_epochs 72\nringway_handoffs{phase=\"copying\"} 1\nringway_held_requests_other 9\nnonsense\nringway_x y\n");
        assert_eq!((sample.held, sample.handoffs, sample.epochs), (Some(3.0), Some(4.0), Some(72.0)));
    }

    #[test]
    fn responses_of_a_second_are_the_increase_since_the_sample_a_second_earlier() {
        let line = |node: &str, pool: &str, status: &str, count: u64| {
            format!(
                "ringway_upstream_answers_total{{node=\"{node}\",pool=\"{pool}\",status=\"{status}\"}} {count}\n"
            )
        };
        let mut sampler = Sampler::default();
        for (second, a, b) in [(1, 10, 0), (2, 15, 2), (3, 3, 2), (5, 9, 9)] {
            let text = line("a", "", "2xx", a)
                + &line("a", "", "4xx", a)
                + &line("b", "p", "2xx", b)
                + &line("b", "p", "5xx", a);
            sampler.add(second * SECOND, &[Some(text)], None);
        }
        let found = sampler.samples.iter().map(|sample| format!("{:?}", sample.responses));
        assert_eq!(Vec::from_iter(found), ["{}", r#"{"a": 10, "p/b": 2}"#, r#"{"a": 6}"#, "{}"]);
        let of_cluster = line("a", "", "2xx", 3) + &line("a", "", "4xx", 95) + "ringway_map_epochs 70\n";
        assert_eq!(response_counters(&of_cluster, None), [("a".to_owned(), 3)].into());
    }

    #[test]
    fn responses_of_the_measured_phase_include_those_of_skipped_and_late_samples() {
        let mut sampler = Sampler { measured_from: Some(2 * SECOND), ..Sampler::default() };
        for (second, count) in [(1, Some(10)), (2, Some(30)), (3, None), (5, Some(34)), (6, Some(37))] {
            let text = count.map(|count| format!("ringway_upstream_answers_total{{node=\"a\"}} {count}\n"));
            sampler.add(second * SECOND, &[text], None);
            sampler.discard_responses();
        }
        assert_eq!(sampler.measured_responses, [("a".to_owned(), 7)].into());
    }

    #[test]
    fn server_counts_as_failing_until_it_has_only_responded() {
        let mut servers = FailingServers::default();
        for (responses, failures, is_failing) in [(5, 5, false), (6, 6, true), (6, 6, true), (7, 6, false)] {
            servers.update(&format!(
                "ringway_upstream_answers_total{{node=\"a\"}} {responses}\n\
                 ringway_upstream_failures_total{{node=\"a\"}} {failures}\n"
            ));
            assert_eq!(servers.names.contains("/a"), is_failing);
        }
    }

    #[test]
    fn move_is_unfinished_until_a_listener_says_that_nothing_is_left() {
        let mut sampler = Sampler::default();
        for (at, left) in (0..).zip([Some(0), Some(7), Some(7), None, Some(0), None]) {
            let text = left.map(|left| {
                format!("ringway_move_remaining_partitions{{pool=\"p\"}} {left}\nringway_move_remaining_partitions{{pool=\"q\"}} 9\n")
            });
            sampler.add(at, &[text], Some("p"));
        }
        assert_eq!(Vec::from_iter(unfinished_spans(&sampler.samples)), [1..2, 2..3]);
        for (time, state) in
            [(0..4, MoveState::Unfinished), (0..6, MoveState::Ended), (5..6, MoveState::Unknown)]
        {
            assert_eq!(MoveState::at_end_of(&time, &sampler.samples), state, "{time:?}");
        }
    }

    #[test]
    fn keys_move_while_a_map_changes_or_a_redis_move_of_the_pool_runs() {
        let mut sampler = Sampler::default();
        for (at, (moved, moving)) in (0..).zip([(5, 0), (5, 0), (9, 0), (9, 0), (9, 1), (9, 0), (9, 0)]) {
            let text = format!(
                "ringway_partitions_moved_total{{pool=\"p\"}} {moved}\nringway_redis_moving{{pool=\"p\"}} {moving}\n\
                 ringway_redis_moving{{pool=\"other\"}} 1\n"
            );
            sampler.add(at, &[Some(text)], Some("p"));
        }
        assert_eq!(key_moving_spans(&sampler.samples), [1..2, 3..4, 4..5]);
    }
}
