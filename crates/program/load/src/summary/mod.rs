//! The result of a run as one document, which is the JSON file and the input of the report.

mod actions;
mod ramp;
mod seconds;

use std::collections::BTreeMap;

use serde::Serialize;

use crate::audit::AuditReport;
use crate::cost::{Cost, Periods, share};
use crate::engine::{Engine, nanos};
use crate::experiment::Experiment;
use crate::header::{HIDDEN, Secrets};
use crate::histogram::Percentiles;
use crate::moves::KeyMoves;
use crate::observer::{Event, Observations};
use crate::options::{Objectives, Options};
use crate::outcome::Method;
use crate::stats::{Phase, Stats, Tally};
use crate::target::Target;
use crate::workload::Distribution;
pub use actions::ActionResult;
pub use ramp::Ramp;
pub use seconds::SecondOf;

/// Version of the document's format.
pub(crate) const VERSION: u32 = 1;
/// The share of requests that may fail if neither an audit nor `--max-error-rate` is asked for.
const UNASKED_ERROR_RATE_MAX: f64 = 0.25;

/// The result of a run.
#[derive(Debug, Clone, Serialize)]
pub struct Summary {
    /// Version of the document's format: 1. It increases when a field is removed or changes its meaning.
    pub version: u32,
    /// Whether the audit passed and every objective was met.
    pub passed: bool,
    /// Why the run did not pass, one sentence each.
    pub failures: Vec<String>,
    /// The options of the run.
    pub options: AskedFor,
    /// Start of the run, in milliseconds since 1970.
    pub began_unix_ms: u64,
    /// Time of the first request of the warm-up, in milliseconds since 1970. Events and `series` count from here.
    pub load_began_unix_ms: u64,
    /// Time at which the schedule and the last request had ended, in milliseconds since 1970.
    pub load_ended_unix_ms: u64,
    /// Number of requests in the measured phase.
    pub requests: u64,
    /// Number of successful requests.
    pub ok: u64,
    /// Number of failed requests.
    pub errors: u64,
    /// `errors / requests`.
    pub error_rate: f64,
    /// Number of successful requests per second: the rate that the service reached.
    pub ok_per_second: f64,
    /// Number of errors by kind: HTTP status and reason, or what happened instead of a response.
    pub errors_by_kind: BTreeMap<String, u64>,
    /// The p99 of the time until a request failed, in milliseconds; `None` without errors.
    pub error_p99_ms: Option<f64>,
    /// Number of writes and deletes of the whole run with an unknown outcome.
    pub unknown: u64,
    /// Number of reads that found no value.
    pub absent: u64,
    /// Number of successful reads, with or without a value.
    pub reads: u64,
    /// `absent / reads`; `None` without a read, and for a page, whose 404 is an error.
    pub miss_rate: Option<f64>,
    /// Number of conditional writes whose condition did not hold.
    pub conditions_unmet: u64,
    /// Number of keys whose last acknowledged write was missing at the end. Without an audit, this field and the next
    /// three are `null`.
    pub lost: Option<u64>,
    /// Number of reads that returned an older state than allowed.
    pub stale: Option<u64>,
    /// Number of reads of a value that was never written to the key.
    pub phantom: Option<u64>,
    /// Number of conditional writes whose result contradicts the content of the key.
    pub condition: Option<u64>,
    /// Latency in the measured phase, in milliseconds from the scheduled time, of successful requests.
    pub latency_ms: Percentiles,
    /// Counts and latency by method.
    pub by_method: BTreeMap<&'static str, Part>,
    /// Counts and latency by phase. With an admin listener or actions, each measured second is also `moving` if
    /// partitions moved during its requests, `disturbed` if something else happened, or else `quiet`. If the generator
    /// was late, `without_lateness` is the measured phase without that time.
    pub by_phase: BTreeMap<&'static str, Part>,
    /// Number of responses from each backend in the measured phase, if the backends are known.
    pub backends: BTreeMap<String, u64>,
    /// Number of partitions that changed owners, if an admin listener reports it.
    pub partitions_moved: Option<u64>,
    /// The keys that have another server at the end of the load, if an admin listener explains keys.
    pub keys_moved: Option<KeyMoves>,
    /// The counts of the measured phase before the first action; `None` without actions.
    pub baseline: Option<Cost>,
    /// The actions in the order of their times, each with its cost.
    pub actions: Vec<ActionResult>,
    /// How far the ramp got; `None` at a constant rate.
    pub ramp: Option<Ramp>,
    /// Events of the cluster.
    pub events: Vec<Event>,
    /// Values for every second, warm-up included.
    pub series: Vec<SecondOf>,
    /// The result of the audit.
    pub audit: Option<AuditReport>,
    /// Remarks on the run: information that could not be obtained, or an early stop.
    pub notes: Vec<String>,
}

/// The options of a run that its results depend on.
#[derive(Debug, Clone, Serialize)]
pub struct AskedFor {
    /// URLs of the targets.
    pub targets: Vec<String>,
    /// Arrivals per second.
    pub rate: f64,
    /// Arrivals per second at the end of the measured phase, if the rate changes.
    pub rate_end: Option<f64>,
    /// Length of the measured phase in seconds.
    pub duration_seconds: f64,
    /// Length of the warm-up in seconds.
    pub warmup_seconds: f64,
    /// Number of keys.
    pub keys: u32,
    /// `uniform`, `zipf:THETA`, `latest:THETA`, or `in order` for the lines of a file.
    pub distribution: String,
    /// Share of reads, deletes, inserts, scans and read-modify-writes; the rest is writes.
    pub shares: BTreeMap<&'static str, f64>,
    /// Size of a value, or of the user's body without its keys, in bytes.
    pub value_bytes: usize,
    /// Seed of the operations.
    pub seed: u64,
    /// Maximum number of connections.
    pub connections: usize,
    /// Timeout of a request in seconds.
    pub timeout_seconds: f64,
    /// Whether every key was written before the load.
    pub preload: bool,
    /// The file of the keys.
    pub keys_file: Option<String>,
    /// The names of the added headers. Their values may be secrets.
    pub headers: Vec<String>,
    /// Whether clients sent back their cookies.
    pub cookies: bool,
    /// Whether the requests used HTTP/2.
    pub http2: bool,
    /// The requested consistency of reads.
    pub reads: Option<String>,
    /// Whether each connection was a session.
    pub sessions: bool,
    /// Whether the run was audited.
    pub audit: bool,
    /// Those of `max_error_rate`, `max_miss_rate` and `p99_ms` that were set.
    pub thresholds: BTreeMap<&'static str, f64>,
}

/// Counts and latency of a part of the requests.
#[derive(Debug, Clone, Serialize)]
pub struct Part {
    /// Number of requests.
    pub requests: u64,
    /// Number of failed requests.
    pub errors: u64,
    /// Latency in milliseconds.
    pub latency_ms: Percentiles,
}

impl Summary {
    pub(crate) fn new(
        engine: &Engine,
        experiment: &Experiment,
        observations: &Observations,
        audit: Option<AuditReport>,
        mut notes: Vec<String>,
    ) -> Self {
        let stats = engine.stats.borrow();
        let options = &engine.options;
        let load = stats.phases.get(&Phase::Load).cloned().unwrap_or_default();
        let series = seconds::series(&stats, &observations.samples);
        let actions = actions::results(&stats, options, experiment, observations);
        let reads = stats.methods.get(&Method::Read).map_or(0, |reads| reads.ok);
        let is_store = options.targets.iter().any(|target| target.is_store);
        let partitions_moved = series.iter().rev().find_map(|second| second.moved).map(|moved| moved as u64);
        let censuses = observations.censuses.first().zip(observations.censuses.last());
        notes.extend(observations.cluster.notes.iter().cloned());
        notes.extend(actions::notes(&stats, experiment, observations, &actions, partitions_moved.is_some()));
        if !actions.is_empty() && stats.periods.as_ref().is_some_and(|it| !it.has_baseline()) {
            notes
                .push("`steady after` lacks a baseline: start the first action after 3 s or more".to_owned());
        }
        if let Some(max) = options.objectives.p99_max {
            notes.extend(actions::notes_on_p99(&actions, max));
        }
        notes.extend(stats.lateness.distorts_latency().then(|| stats.lateness.note(stats.begin)));
        if stats.unwritten > 0 {
            notes.push(format!(
                "{} read-modify-writes sent no write: that needs an ETag, and a value that `ringway load` wrote",
                stats.unwritten
            ));
        }
        if options.targets.iter().any(Target::has_mistyped_key) {
            notes.push(
                "all requests were the same: only `{key}` is replaced, in exactly this spelling".to_owned(),
            );
        }
        if engine.stopped.get() {
            notes.push("stopped before the end of the schedule".to_owned());
        }
        let refuses_writes = ["404", "405", "501"].iter().any(|status| stats.kinds.contains_key(*status));
        if refuses_writes && stats.methods.get(&Method::Write).is_some_and(|writes| writes.errors > 0) {
            notes.push(
                "a target refuses writes; to send only GETs to a web server, name a page: `--target http://HOST/`"
                    .to_owned(),
            );
        }
        let mut summary = Self {
            version: VERSION,
            passed: false,
            failures: Vec::new(),
            options: AskedFor::new(options, experiment),
            began_unix_ms: engine.clock.origin_unix_ms,
            load_began_unix_ms: engine.clock.unix_ms_at(stats.begin),
            load_ended_unix_ms: engine.clock.unix_ms_at(stats.ended),
            requests: load.requests,
            ok: load.ok,
            errors: load.errors,
            error_rate: load.errors as f64 / load.requests.max(1) as f64,
            ok_per_second: load.ok as f64 * 1e9 / stats.measured_ns.max(1) as f64,
            errors_by_kind: stats.kinds.clone(),
            error_p99_ms: (load.errors > 0)
                .then(|| stats.failed_waits.percentiles().p99.min(options.timeout.as_secs_f64() * 1e3)),
            unknown: stats.unknown,
            absent: stats.absent,
            reads,
            miss_rate: (is_store && reads > 0).then(|| share(stats.absent, reads)),
            conditions_unmet: stats.unmet,
            lost: audit.as_ref().map(|audit| audit.lost),
            stale: audit.as_ref().map(|audit| audit.stale),
            phantom: audit.as_ref().map(|audit| audit.phantom),
            condition: audit.as_ref().map(|audit| audit.condition),
            latency_ms: load.latency.percentiles(),
            by_method: stats
                .methods
                .iter()
                .map(|(method, tally)| (method.label(), Part::of(tally)))
                .collect(),
            by_phase: seconds::phases(&stats, options, observations, &actions),
            backends: backends(&stats, observations),
            partitions_moved,
            keys_moved: censuses.and_then(|(first, last)| first.moves_until(last)),
            baseline: stats.periods.as_ref().map(Periods::baseline),
            actions,
            ramp: experiment.rate_end.and_then(|end| Ramp::new(&series, options, end)),
            events: events(&stats, observations),
            series,
            audit,
            notes,
        };
        summary.failures = summary.failures(&stats, options.objectives, experiment.miss_rate_max);
        if summary.requests == 0 && !options.duration.is_zero() {
            summary
                .failures
                .push("no request was measured: the run was stopped, or --rate is too low".to_owned());
        }
        summary.passed = summary.failures.is_empty();
        summary
    }

    /// Hides the secrets in the texts that come from commands or from an admin listener.
    pub(crate) fn without(mut self, secrets: &Secrets) -> Self {
        let commands = self.actions.iter_mut().map(|action| &mut action.command);
        commands
            .chain(&mut self.failures)
            .chain(&mut self.notes)
            .for_each(|text| *text = secrets.shown(text));
        let violations = self.audit.iter_mut().filter(|_| secrets.has_keys).flat_map(|it| &mut it.violations);
        violations.for_each(|violation| HIDDEN.clone_into(&mut violation.key));
        self
    }

    fn failures(&self, stats: &Stats, objectives: Objectives, miss_rate_max: Option<f64>) -> Vec<String> {
        let late =
            if stats.lateness.distorts_latency() { "; the load generator itself was late" } else { "" };
        let mut failures = Vec::new();
        for action in &self.actions {
            let subject = action.subject();
            failures.extend(action.failure.iter().map(|clause| format!("{subject} {clause}")));
            failures.extend(action.exceeded_limits.iter().map(|clause| format!("{subject} {clause}{late}")));
        }
        if let Some((rate, max)) = self.miss_rate.zip(miss_rate_max).filter(|(rate, max)| rate > max) {
            let (absent, reads) = (self.absent, self.reads);
            failures.push(format!(
                "a miss rate of {rate:.6}, above {max}: {absent} of {reads} reads found no value"
            ));
        }
        // Such a run looks the same as one with a wrong path or wrong keys.
        let has_stored = stats.methods.iter().any(|(method, tally)| method.has_value() && tally.ok > 0);
        if self.absent > 0 && self.absent == self.reads && !has_stored && miss_rate_max.is_none() {
            failures.push(format!(
                "none of {} reads found a value: check --target and the keys, or allow that with `--max-miss-rate 1`",
                self.reads
            ));
        }
        if let Some(audit) = &self.audit {
            if audit.violated() > 0 {
                failures.push(format!(
                    "the audit found {} lost, {} stale, {} phantom, {} against a condition",
                    audit.lost, audit.stale, audit.phantom, audit.condition
                ));
            }
            if audit.violated() == 0 && !audit.passed() {
                failures.push(format!(
                    "the audit is incomplete: {} windows undecided, {} keys unreadable at the end, {} operations unchecked",
                    audit.undecided, audit.unread, audit.unchecked
                ));
            }
        }
        let may_all_fail = objectives.error_rate_max.is_some_and(|max| max >= 1.0);
        if self.requests > 0 && self.ok == 0 && !may_all_fail {
            let most_frequent = self.errors_by_kind.iter().max_by_key(|(_, count)| **count);
            let why = most_frequent.map(|(kind, _)| format!(" (mostly: {kind})")).unwrap_or_default();
            failures.push(format!("none of {} requests succeeded{why}: check --target", self.requests));
            return failures;
        }
        match objectives.error_rate_max {
            Some(max) if self.error_rate > max => {
                failures.push(format!("an error rate of {:.6}, above {max}", self.error_rate));
            }
            // An audit may be run for its own sake, while nodes are stopped.
            None if self.audit.is_none() && self.error_rate > UNASKED_ERROR_RATE_MAX => {
                failures.push(format!(
                    "{} of {} requests failed; `--max-error-rate` sets the share that may fail",
                    self.errors, self.requests
                ));
            }
            _ => {}
        }
        let max = objectives.p99_max.map(|max| max.as_secs_f64() * 1e3);
        if let Some(max) = max
            && self.ok == 0
        {
            failures.push(format!("no request succeeded, so the p99 is not within {max} ms"));
        } else if let Some(max) = max.filter(|max| self.latency_ms.p99 > *max) {
            failures.push(format!(
                "a p99 of {} ms over {} successful requests, above {max} ms{late}",
                self.latency_ms.p99, self.ok
            ));
        } else if let Some(max) = objectives.p99_max
            && let Some(slow) = stats.slow_beyond_p99(nanos(max))
        {
            failures.push(format!(
                "a p99 above {max:?} with the failed requests: {slow} of {} took longer or timed out{late}",
                self.requests
            ));
        }
        failures
    }

    /// All parts with their names, in the order of a report: the measured phase with its kinds of seconds, its
    /// methods, and the other phases.
    pub fn parts(&self) -> impl Iterator<Item = (&'static str, &Part)> {
        let of_load = ["load", "without_lateness", "quiet", "moving", "disturbed"];
        let other_phases = ["preparation", "warmup", "final_reads"];
        of_load
            .into_iter()
            .filter_map(|name| self.by_phase.get_key_value(name))
            .chain(&self.by_method)
            .chain(other_phases.into_iter().filter_map(|name| self.by_phase.get_key_value(name)))
            .map(|(name, part)| (*name, part))
    }

    /// The JSON document.
    #[must_use]
    pub fn to_json(&self) -> String {
        let mut json = serde_json::to_string_pretty(self).unwrap_or_default();
        json.push('\n');
        json
    }
}

impl AskedFor {
    fn new(options: &Options, experiment: &Experiment) -> Self {
        let (mix, target) = (options.mix, &options.targets[0]);
        let thresholds = [
            ("max_error_rate", options.objectives.error_rate_max),
            ("max_miss_rate", experiment.miss_rate_max),
            ("p99_ms", options.objectives.p99_max.map(|max| max.as_secs_f64() * 1e3)),
        ];
        Self {
            targets: options.targets.iter().map(ToString::to_string).collect(),
            rate: options.rate,
            rate_end: experiment.rate_end,
            duration_seconds: options.duration.as_secs_f64(),
            warmup_seconds: options.warmup.as_secs_f64(),
            keys: options.keys,
            distribution: match options.distribution {
                _ if experiment.keys_in_order => "in order".to_owned(),
                Distribution::Uniform => "uniform".to_owned(),
                Distribution::Zipf(theta) => format!("zipf:{theta}"),
                Distribution::Latest(theta) => format!("latest:{theta}"),
            },
            shares: BTreeMap::from([
                ("reads", mix.reads),
                ("deletes", mix.deletes),
                ("inserts", mix.inserts),
                ("scans", mix.scans),
                ("read_modify_writes", mix.updates),
            ]),
            value_bytes: target.body.as_ref().map_or(options.value_bytes, |body| body.bytes()),
            seed: options.seed,
            connections: options.connections,
            timeout_seconds: options.timeout.as_secs_f64(),
            preload: options.preload,
            keys_file: experiment.keys_file.as_ref().map(|file| file.display().to_string()),
            headers: target.headers.iter().map(|header| header.name.clone()).collect(),
            cookies: target.keeps_cookies,
            http2: target.speaks_http2,
            reads: target.reads.map(|reads| reads.to_string()),
            sessions: target.keeps_sessions,
            audit: options.audit,
            thresholds: thresholds.into_iter().filter_map(|(name, value)| Some((name, value?))).collect(),
        }
    }
}

impl Part {
    fn of(tally: &Tally) -> Self {
        Self { requests: tally.requests, errors: tally.errors, latency_ms: tally.latency.percentiles() }
    }
}

/// A header counts each response of the load. The metrics are second best, because they include other clients.
fn backends(stats: &Stats, observations: &Observations) -> BTreeMap<String, u64> {
    if stats.servers.is_empty() {
        return observations.measured_responses.clone();
    }
    let count = |number: u16| stats.measured_by_server.get(usize::from(number)).copied().unwrap_or(0);
    let counts = stats.servers.iter().map(|(name, number)| (name.clone(), count(*number)));
    counts.filter(|(_, count)| *count > 0).collect()
}

fn events(stats: &Stats, observations: &Observations) -> Vec<Event> {
    let begin = i64::try_from(stats.begin).unwrap_or(i64::MAX);
    let mut events: Vec<Event> = observations
        .cluster
        .events
        .iter()
        .map(|(at, event)| Event {
            at_seconds: ((at - begin) as f64 / 1e6).round() / 1e3,
            kind: event.kind.clone(),
            subject: event.subject.clone(),
            text: event.text.clone(),
        })
        .collect();
    events.sort_by(|a, b| a.at_seconds.total_cmp(&b.at_seconds));
    events
}
