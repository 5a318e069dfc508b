//! The step that runs once a second for the process and all its pools. It keeps their traffic, and turns changes of the
//! diagnosis into events, log lines and metrics.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use ringway_member::clock::Clock;
use ringway_proxy::RoutingOptions;
use ringway_proxy::metrics::{Metric, Metrics, RegisterError, Series, TrafficTotals};
use ringway_reason::finding::{Code, Finding, Subject};

use super::{assess, follow_owners};
use crate::api::{FindingView, TableView};
use crate::diagnosis::Diagnosis;
use crate::diagnosis::cpu_shortage::WAIT_PERCENT_MIN;
use crate::diagnosis::requests::{FailureChange, Role, Standards};
use crate::events::EventLog;
use crate::hot::{self, HotView};
use crate::{AdminState, pools};

/// Number of steps between two diagnoses for events and metrics.
const DIAGNOSIS_STEPS: u64 = 2;
/// A finding that returns within this time has not ended. Otherwise a value near its limit would cause many events.
const FINDING_PAUSE_MAX: Duration = Duration::from_secs(20);
/// Smallest share of the requests for which the row of a key is looked up, which takes a pass over all rows.
const HOT_ROW_SHARE_MIN: f64 = 0.2;

/// What one step leaves to the next.
#[derive(Default)]
pub(super) struct Recorder {
    /// The totals of the last step. A pool that has woken up since then begins with them.
    last: Option<(Duration, TrafficTotals)>,
    /// The numbers of changed and removed rows of each table that has been read.
    tables: BTreeMap<String, (u64, u64)>,
}

/// What a step knows of the whole process.
#[derive(Clone, Copy)]
struct Step {
    now: Duration,
    lacks_cpu_time: bool,
}

/// The findings of the last diagnosis, and those that have events.
#[derive(Default)]
pub(super) struct ReportedFindings {
    present: Vec<Finding>,
    /// With the time at which each was last seen.
    announced: BTreeMap<(Code, Subject), (Duration, Finding)>,
}

impl Recorder {
    /// Blocks the thread.
    pub(super) fn record(&mut self, process: &Arc<AdminState>) {
        let Some(metrics) = &process.metrics else { return };
        let (now, totals) = (Clock::now(), metrics.traffic()());
        let step = Step { now, lacks_cpu_time: self.lacks_cpu_time(process, now, &totals) };
        let routing = (process.sources.routing)();
        if !routing.pools.is_empty() {
            let TrafficTotals { requests, failed, classes, abandoned, held, .. } = totals;
            let (durations, routes, causes) =
                (totals.durations.clone(), totals.routes.clone(), totals.causes.clone());
            let whole = TrafficTotals {
                requests,
                failed,
                classes,
                abandoned,
                held,
                durations,
                routes,
                causes,
                ..Default::default()
            };
            let mut past = process.overview.past();
            past.whole_requests.add_unjudged(now, &whole);
            past.whole_traffic.add(now, whole);
        }
        let outside = totals.outside_pools(|route| {
            routing.routes.iter().any(|it| it.name == route && it.policy.pool.is_some())
        });
        add_traffic(
            process,
            step,
            &with_pooled_successes(&outside, &totals, process.sources.has_pools_only),
            outside,
        );
        finish_step(process, now);
        for (name, pool) in pools::awake(process) {
            let own = (pool.sources.routing)();
            let part =
                |all: &TrafficTotals| all.of_pool(&name, own.routes.iter().map(|route| route.name.as_str()));
            let is_new = pool.overview.past().traffic.is_empty();
            let before = self.last.as_ref().filter(|_| is_new).map(|(at, last)| (*at, part(last)));
            for (at, traffic) in before.into_iter().chain([(now, part(&totals))]) {
                add_traffic(&pool, Step { now: at, ..step }, &traffic.clone(), traffic);
            }
            find_hot_row(process, &pool, &own);
            finish_step(&pool, now);
        }
        self.report_tables(&process.sources.events, &process.sources.tables.views());
        self.last = Some((now, totals));
    }

    /// Whether the process waits for a CPU, or work has waited for its workers during most of this step.
    fn lacks_cpu_time(&self, process: &AdminState, now: Duration, totals: &TrafficTotals) -> bool {
        let is_saturated = |(at, last): &(Duration, TrafficTotals)| {
            totals.saturated.saturating_sub(last.saturated) > now.saturating_sub(*at) / 2
        };
        let wait = (process.sources.cpu_wait)().unwrap_or_default();
        wait.percent >= WAIT_PERCENT_MIN || self.last.as_ref().is_some_and(is_saturated)
    }

    fn report_tables(&mut self, events: &EventLog, tables: &[TableView]) {
        let read = tables.iter().filter(|table| table.seconds.is_some() || table.is_directory);
        let counts = read.clone().map(|table| (table.name.clone(), (table.rows_changed, table.rows_removed)));
        let before = std::mem::replace(&mut self.tables, counts.collect());
        for TableView { name, rows, rows_changed, rows_removed, is_directory, .. } in read {
            // The first rows of a file are no change. A directory has none.
            let Some((changed, removed)) = before.get(name).or(is_directory.then_some(&(0, 0))) else {
                continue;
            };
            let (changed, removed) =
                (rows_changed.saturating_sub(*changed), rows_removed.saturating_sub(*removed));
            let change = match is_directory {
                true if removed > 0 => {
                    format!("known keys for which the directory now returns 404: {removed}")
                }
                false if changed > 0 => format!("rows changed: {changed}, of which removed: {removed}"),
                _ => continue,
            };
            events.add("table_changed", name, format!("table {name}: {change}; it has {rows}"));
        }
    }
}

/// The requests outside pools as they are judged. A request that has reached a pool has passed its route and its table, so
/// here it is a success. Its pool judges the rest.
fn with_pooled_successes(
    outside: &TrafficTotals,
    all: &TrafficTotals,
    has_pools_only: bool,
) -> TrafficTotals {
    let mut judged = outside.clone();
    for (name, route) in &mut judged.routes {
        let in_pools = all.routes.get(name).map_or(0, |whole| whole.requests.saturating_sub(route.requests));
        route.requests += in_pools;
        judged.requests += in_pools;
    }
    if has_pools_only {
        judged.requests = all.requests;
    }
    judged
}

fn add_traffic(state: &AdminState, step: Step, judged: &TrafficTotals, traffic: TrafficTotals) {
    let Step { now, lacks_cpu_time } = step;
    let sources = &state.sources;
    let role = match &sources.store {
        Some(_) => Role::Node,
        None if sources.member.is_some() => Role::ClusterProxy,
        None => Role::ListProxy,
    };
    let routing = (sources.routing)();
    // In a pool, the requests of such a route are judged like all others.
    let by_key =
        routing.routes.iter().filter(|it| it.policy.pool_by_key.is_some() && sources.events.pool().is_none());
    let table_routes: Vec<_> = by_key.map(|route| route.name.as_str()).collect();
    let standards = Standards {
        limits: routing.failures,
        protocol: &*sources.protocol,
        role,
        table_routes: &table_routes,
    };
    let map = sources.snapshot.load();
    let down = map.nodes().iter().filter(|node| node.health.is_down());
    let mut past = state.overview.past();
    past.requests.note_down(now, down.map(|node| node.id.as_str()));
    let changes = past.requests.add(now, judged, standards);
    if !sources.has_pools_only {
        past.latency.add(now, &traffic.durations, lacks_cpu_time);
    }
    past.traffic.add(now, traffic);
    drop(past);
    changes.into_iter().for_each(|change| report_failures(&sources.events, change));
}

fn finish_step(state: &AdminState, now: Duration) {
    follow_owners(state);
    if state.overview.steps.fetch_add(1, Ordering::Relaxed).is_multiple_of(DIAGNOSIS_STEPS) {
        let diagnosis = assess(state).diagnosis;
        state.overview.past().findings.update(&state.sources.events, now, diagnosis);
    }
}

/// Looks for the hottest key of a pool in the tables that lead to it. Their keys are no secret to operators.
fn find_hot_row(process: &AdminState, pool: &AdminState, routing: &RoutingOptions) {
    let by_key = routing.policies().filter_map(|policy| policy.pool_by_key.as_ref());
    let mut tables = by_key.filter_map(pools::table_of).peekable();
    let Some(hash) =
        tables.peek().and_then(|_| hot::hottest_key(&(pool.sources.key_rates)(), HOT_ROW_SHARE_MIN))
    else {
        return;
    };
    if pool.overview.past().hot_row.as_ref().is_none_or(|(known, _)| *known != hash) {
        let map = pool.sources.snapshot.load();
        let row = tables.find_map(|name| {
            let key = process.sources.tables.table(name)?.find_row(|key| map.locate(key).hash == hash)?;
            Some(format!("the row `{key}` of the table {name}"))
        });
        pool.overview.past().hot_row = Some((hash, row));
    }
}

/// Lets failures be found after they have ended: in the events and in the log.
fn report_failures(events: &EventLog, change: FailureChange) {
    let name = |subject: &Subject| match subject {
        Subject::Backend(id) => id.clone(),
        Subject::Route(name) => format!("route {name}"),
        _ => "all requests".to_owned(),
    };
    match change {
        FailureChange::Began(finding) => {
            tracing::warn!(pool = events.pool(), "{}", for_log(&finding));
            events.add("requests_fail", name(&finding.subject), finding.fault);
        }
        FailureChange::Ended(subject) => {
            let text = format!("{}: the share of failed requests is below its limit again", name(&subject));
            tracing::info!(pool = events.pool(), "{text}");
            events.add("requests_succeed", name(&subject), text);
        }
    }
}

/// A finding about requests has an example, which may show a key. The log has no keys of requests.
fn for_log(finding: &Finding) -> String {
    if !finding.code.is_of_past_requests() {
        return finding.to_string();
    }
    let fault =
        format!("{} ({}; `ringway events` has the details)", finding.headline(), finding.code.label());
    Finding { fault, ..finding.clone() }.to_string()
}

/// Whether keys move between other servers than before, or a slowdown has another cause.
fn is_next_stage(before: &Finding, finding: &Finding) -> bool {
    match finding.code {
        // The figures follow the colon.
        Code::KeysMoving => before.fault.split(':').next() != finding.fault.split(':').next(),
        Code::Slow => before.clues.because != finding.clues.because,
        _ => false,
    }
}

impl ReportedFindings {
    /// Adds an event for each finding that begins or ends, unless its cause has events of its own.
    fn update(&mut self, events: &EventLog, now: Duration, Diagnosis { findings, own }: Diagnosis) {
        use Code::{
            BackendFails, BrokenPath, DiskFull, NodeImpaired, NotChecked, RequestsFail, RouteFails, RowMoving,
        };
        let needs_event = |finding: &&Finding| match finding.code {
            // Failures have events of their own, but a server that is only bypassed has none.
            BackendFails => finding.is_warning() && own.contains(finding),
            RequestsFail | RouteFails | BrokenPath | NotChecked | RowMoving => false,
            DiskFull | NodeImpaired => true,
            _ => own.contains(finding),
        };
        let subject = |finding: &Finding| {
            let FindingView { node, table, .. } = finding.into();
            node.or(table).unwrap_or_default()
        };
        // The released kind of the event for refused connections is `warning`.
        let kinds = |finding: &Finding| match finding.is_warning() || finding.code == Code::ClientsRefused {
            true => ("warning", "warning_over"),
            false => ("problem", "problem_over"),
        };
        for finding in findings.iter().filter(needs_event) {
            let before =
                self.announced.insert((finding.code, finding.subject.clone()), (now, finding.clone()));
            if before.is_none_or(|(_, before)| is_next_stage(&before, finding)) {
                tracing::warn!(pool = events.pool(), "{}", for_log(finding));
                events.add(kinds(finding).0, subject(finding), finding.to_string());
            }
        }
        self.announced.retain(|_, (last_seen, finding)| {
            let is_present = now < *last_seen + FINDING_PAUSE_MAX;
            if !is_present {
                tracing::info!(pool = events.pool(), "over: {}", finding.headline());
                events.add(kinds(finding).1, subject(finding), format!("over: {}", finding.fault));
            }
            is_present
        });
        self.present = findings;
    }
}

/// The process, or one of its pools, during a scrape.
#[derive(Default)]
struct Scraped {
    /// Empty for the process.
    pool: String,
    findings: Vec<Finding>,
    moved: (u64, f64),
    hot: Option<HotView>,
}

const METRICS: &[Metric<Vec<Scraped>>] = &[
    Metric::gauge(
        "problems",
        "Problems that `ringway status` names: of each pool, and without `pool` of the rest of the process.",
        |all| each(all, |it| vec![count(it, |finding| !finding.is_warning())]),
    ),
    Metric::gauge(
        "warnings",
        "Warnings that `ringway status` names: of each pool, and without `pool` of the rest of the process.",
        |all| each(all, |it| vec![count(it, Finding::is_warning)]),
    ),
    Metric::gauge("findings", "The present problems and warnings, by code and severity.", |all| {
        each(all, by_code)
    }),
    Metric::counter(
        "partitions_moved_total",
        "Partitions whose requests began to go to another backend.",
        |all| each(all, |it| vec![Series::of_count(it.moved.0)]),
    ),
    Metric::counter(
        "keyspace_moved_ratio_total",
        "Share of all keys that changed their backend; it grows by 0.25 when a quarter of the keys moves.",
        |all| each(all, |it| vec![Series::new(it.moved.1)]),
    ),
    Metric::gauge(
        "hot_partition_requests_ratio",
        "Share of this process's requests in the last minute for each hot partition; at most 10 partitions in each pool.",
        |all| {
            each(all, |it| {
                let hot = it.hot.iter().flat_map(|hot| &hot.partitions);
                hot.map(|hot| Series::new(hot.share).label("partition", hot.partition.to_string())).collect()
            })
        },
    ),
    Metric::gauge(
        "hot_key_requests_ratio",
        "Share of this process's requests in the last minute for each hot key that is not spread, by the key's hash; at most 10 keys in each pool.",
        |all| {
            each(all, |it| {
                let hot = it.hot.iter().flat_map(|hot| &hot.keys).filter(|key| !key.spread);
                hot.map(|hot| Series::new(hot.share).label("hash", &hot.hash)).collect()
            })
        },
    ),
];

/// Registers the metrics of the diagnosis, and those of the rebalance.
///
/// # Errors
/// They are already registered.
pub(crate) fn observe(metrics: &Metrics, process: Weak<AdminState>) -> Result<(), RegisterError> {
    super::rebalance::observe(metrics, Weak::clone(&process))?;
    let scrape = |pool: &str, state: &AdminState| {
        let hot = Some(hot::view(&(state.sources.key_rates)(), &state.sources.snapshot.load()));
        let past = state.overview.past();
        Scraped { pool: pool.to_owned(), findings: past.findings.present.clone(), moved: past.moved, hot }
    };
    metrics.declare(METRICS, move || {
        let Some(process) = process.upgrade() else { return Vec::new() };
        let awake: BTreeMap<_, _> = pools::awake(&process).into_iter().collect();
        let names = process.sources.pools.iter().flat_map(|pools| pools.names());
        let pools = names.map(|pool| match awake.get(&pool) {
            Some(state) => scrape(&pool, state),
            None => Scraped { pool, ..Scraped::default() },
        });
        std::iter::once(scrape("", &process)).chain(pools).collect()
    })
}

fn each(all: &[Scraped], series_of: impl Fn(&Scraped) -> Vec<Series>) -> Vec<Series> {
    all.iter().flat_map(|it| series_of(it).into_iter().map(|series| series.label("pool", &it.pool))).collect()
}

fn count(scraped: &Scraped, is_counted: impl Fn(&Finding) -> bool) -> Series {
    Series::of_count(scraped.findings.iter().filter(|finding| is_counted(finding)).count() as u64)
}

fn by_code(scraped: &Scraped) -> Vec<Series> {
    let mut counts = BTreeMap::new();
    for finding in &scraped.findings {
        let severity = if finding.is_warning() { "warning" } else { "problem" };
        *counts.entry((finding.code.label(), severity)).or_default() += 1;
    }
    let series =
        |((code, severity), count)| Series::of_count(count).label("code", code).label("severity", severity);
    counts.into_iter().map(series).collect()
}
