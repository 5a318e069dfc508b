//! The results of each second, and which seconds are the quiet baseline.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::Serialize;

use super::{ActionResult, Part};
use crate::clock::SECOND;
use crate::cost::SLOW_MIN;
use crate::engine::nanos;
use crate::observer::{Observations, Sample};
use crate::options::Options;
use crate::stats::{DueSecond, Stats, Tally};

/// Values for one second of the schedule.
#[derive(Debug, Clone, Default, Serialize)]
pub struct SecondOf {
    /// Start of the second, in seconds from the first arrival.
    pub second: usize,
    /// Number of requests that were due in this second.
    pub requests: u64,
    /// Number of failed requests among those that were due in this second.
    pub errors: u64,
    /// Median latency in milliseconds. If no request succeeded, this field and the next two are NaN, which is `null` in
    /// JSON.
    pub p50: f64,
    /// 99th percentile of the latency in milliseconds.
    pub p99: f64,
    /// Largest latency in milliseconds.
    pub max: f64,
    /// Number of held requests at the end of the second.
    pub held: Option<f64>,
    /// Number of handoffs in progress at the end of the second.
    pub handoffs: Option<f64>,
    /// Number of partitions that have changed owners since the run began.
    pub moved: Option<f64>,
    /// Number of successful reads among the requests that were due in this second.
    pub reads: u64,
    /// Number of those reads that found no value.
    pub misses: u64,
    /// Number of successful responses that arrived in this second.
    pub responses: u64,
    /// Number of responses from each server in this second, if the servers are known.
    pub servers: BTreeMap<String, u64>,
}

pub(super) fn series(stats: &Stats, samples: &[Sample]) -> Vec<SecondOf> {
    let first_epochs = samples.iter().find_map(|sample| sample.epochs);
    let mut samples = samples.iter().peekable();
    let (mut held, mut handoffs, mut epochs) = (None, None, None);
    let of_second = |(second, due): (usize, &DueSecond)| {
        let (end, mut servers) = (stats.begin + (second as u64 + 1) * SECOND, BTreeMap::new());
        while let Some(sample) = samples.next_if(|sample| sample.at <= end) {
            // If a listener has not responded, its last values are used.
            (held, handoffs, epochs) =
                (sample.held.or(held), sample.handoffs.or(handoffs), sample.epochs.or(epochs));
            servers.clone_from(&sample.responses);
        }
        let responses = stats.responses.get(second).cloned().unwrap_or_default();
        if !stats.servers.is_empty() {
            let count =
                |number: u16| responses.by_server.get(usize::from(number)).copied().filter(|it| *it > 0);
            servers =
                stats.servers.iter().filter_map(|(name, at)| Some((name.clone(), count(*at)?))).collect();
        }
        let percentiles = due.tally.latency.percentiles();
        SecondOf {
            second,
            requests: due.tally.requests,
            errors: due.tally.errors,
            p50: percentiles.p50,
            p99: percentiles.p99,
            max: percentiles.max,
            held,
            handoffs,
            moved: epochs.zip(first_epochs).map(|(now, first)| (now - first).max(0.0)),
            reads: due.reads,
            misses: due.misses,
            responses: responses.count,
            servers,
        }
    };
    stats.seconds.iter().enumerate().map(of_second).collect()
}

/// The phases of the run, and the measured seconds by what happened while their requests waited.
pub(super) fn phases(
    stats: &Stats,
    options: &Options,
    observations: &Observations,
    actions: &[ActionResult],
) -> BTreeMap<&'static str, Part> {
    let mut parts =
        BTreeMap::from_iter(stats.phases.iter().map(|(phase, tally)| (phase.label(), Part::of(tally))));
    if stats.lateness.distorts_latency() {
        parts.insert("without_lateness", Part::of(&stats.without_lateness));
    }
    let samples = &observations.samples;
    if actions.is_empty() && samples.iter().all(|sample| sample.held.is_none() && sample.epochs.is_none()) {
        return parts;
    }
    let moving = Spans::new(moving_spans(samples));
    let holds = samples
        .iter()
        .filter(|sample| sample.held > Some(0.0))
        .map(|sample| sample.at.saturating_sub(1)..sample.at);
    let events = observations.cluster.events.iter().filter_map(|(at, _)| u64::try_from(*at).ok());
    let of_actions = actions.iter().filter_map(|action| action.unsteady.clone());
    let disturbed = Spans::new(holds.chain(events.map(|at| at..at + 1)).chain(of_actions).collect());
    let mut sums = BTreeMap::from([("quiet", Tally::default())]);
    if samples.iter().any(|sample| sample.epochs.is_some()) {
        sums.insert("moving", Tally::default());
    }
    let warmup_seconds = nanos(options.warmup).div_ceil(SECOND) as usize;
    for (second, due) in stats.seconds.iter().enumerate().skip(warmup_seconds) {
        let start = stats.begin + second as u64 * SECOND;
        // The last requests of a second end just after it, even if nothing delays them.
        let span = start..(start + SECOND).max(due.last_end.saturating_sub(SLOW_MIN));
        let kind = match moving.overlap(&span) {
            true => "moving",
            false if due.tally.errors > 0 || disturbed.overlap(&span) => "disturbed",
            false => "quiet",
        };
        sums.entry(kind).or_default().add(&due.tally);
    }
    parts.extend(sums.iter().map(|(kind, tally)| (*kind, Part::of(tally))));
    parts
}

/// The times between two samples in which partitions changed their owners, or at whose end handoffs were in progress.
pub(super) fn moving_spans(samples: &[Sample]) -> Vec<Range<u64>> {
    let (mut spans, mut before) = (Vec::new(), None::<&Sample>);
    for sample in samples.iter().filter(|sample| sample.epochs.is_some()) {
        if let Some(before) =
            before.filter(|before| sample.epochs > before.epochs || sample.handoffs > Some(0.0))
        {
            spans.push(before.at..sample.at);
        }
        before = Some(sample);
    }
    spans
}

/// Times of the run, ordered by their start. Each end is the latest one so far.
struct Spans(Vec<Range<u64>>);

impl Spans {
    fn new(mut spans: Vec<Range<u64>>) -> Self {
        spans.sort_by_key(|span| span.start);
        (1..spans.len()).for_each(|at| spans[at].end = spans[at].end.max(spans[at - 1].end));
        Self(spans)
    }

    fn overlap(&self, other: &Range<u64>) -> bool {
        let started = &self.0[..self.0.partition_point(|span| span.start < other.end)];
        started.last().is_some_and(|span| span.end > other.start)
    }
}
