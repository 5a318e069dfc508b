//! `/v1/overview` and `/v1/owners`: the state of the whole cluster, for pages and programs that refresh every second.
//!
//! [`watch`] reads the traffic and the map once a second, also while nobody asks, so that a page shows the minutes
//! before it was opened. The response of `/v1/overview` is made at most once between two of these readings, however
//! many clients ask.

mod answers;
mod history;
mod owners;
mod unusual;
mod view;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use ringway_control::{ClusterView, Order, OrderPhase};
use ringway_member::clock::{Clock, wall_generation};
use ringway_proxy::metrics::TrafficTotals;
use ringway_topology::{Map, NodeId, NodeIndex, Ownership, Placement};
use tokio::time::MissedTickBehavior;

use self::answers::{AnswerHistory, FaultChange};
use self::history::{STEP, TrafficHistory};
use self::owners::OwnersTable;
pub(super) use self::unusual::UnusualNode;
use super::answer::{AdminResponse, json, json_bytes, problem};
use super::api::{AwaitedView, MembersView};
use super::problems::{Problem, lagging_nodes, unserved_partitions};
use super::reports::{NodeReports, fetch_reports};
use super::warnings::{disk_warnings, own_warnings};
use super::{AdminSources, AdminState, desired, handlers, orders, views};
use crate::events::EventLog;

/// Returns the traffic of this process since its start.
pub(crate) type Traffic = Arc<dyn Fn() -> TrafficTotals + Send + Sync>;

/// Number of steps over which the pace of moves is averaged.
const PACE_STEPS: usize = 15;
/// For this many steps after the last request that needs the reports of the nodes, the nodes are still asked for them.
const WATCHED_STEPS: u64 = 10;
/// Smallest number of steps between two rounds of reports.
const REPORT_STEPS_MIN: u64 = 2;
/// Smallest number of steps between two rounds of reports that scrapes of the metrics cause.
const SCRAPE_REPORT_STEPS: u64 = 10;
/// Number of steps between two looks at the warnings.
const WARNING_STEPS: u64 = 5;
/// A warning that returns within this time has not ended. Otherwise a value near its limit would cause many events.
const WARNING_PAUSE_MAX: Duration = Duration::from_secs(20);
/// Largest number of nodes that are asked for a report in one step, on average.
const REPORTS_PER_STEP: u64 = 50;

/// The recent past of the cluster, as this process saw it.
pub(super) struct Overview {
    /// The start of the process, in milliseconds since 1970.
    life: u64,
    /// Number of readings so far.
    steps: AtomicU64,
    /// The last step in which the nodes are asked for their reports. Each request for the overview postpones it.
    watched_until: AtomicU64,
    /// The first step in which a scrape of the metrics causes a round of reports.
    scrape_reports_due: AtomicU64,
    past: Mutex<Past>,
    reports: Mutex<Reports>,
    /// The last response, with its step.
    response: tokio::sync::Mutex<Option<(u64, Bytes)>>,
}

struct Past {
    traffic: TrafficHistory,
    answers: AnswerHistory,
    /// The present warnings by [`Problem::name`], with the time at which each was last seen.
    warnings: BTreeMap<String, (Duration, Problem)>,
    owners: OwnersTable,
    /// The map, the orders and the replaced nodes from which `owners` was computed.
    seen: Option<(Arc<Map>, Vec<Order>, Vec<NodeId>)>,
    /// Number of partitions that reached their desired owners, for each of the last [`PACE_STEPS`].
    arrived: VecDeque<u64>,
    leaving: BTreeMap<NodeId, Departure>,
}

/// The beginning of a node's drain or eviction, as this process noticed it.
struct Departure {
    since_ms: u64,
    owned_then: u64,
}

/// The nodes' own reports. They are fetched only while a client asks for the overview or the metrics, or for the map
/// while partitions have to move.
#[derive(Default)]
struct Reports {
    last: Option<NodeReports>,
    /// The step in which the next round may begin; `None` during a round.
    next_step: Option<u64>,
    /// Partitions that no node served in the last two rounds. Every move leaves a partition unserved for a moment.
    unserved: Vec<u32>,
    /// The result of the last round alone.
    unserved_once: Vec<u32>,
    /// Nodes with copies that lacked committed writes in the last two rounds.
    lagging: Vec<String>,
}

impl Overview {
    pub(super) fn new(life: u64) -> Self {
        let past = Past {
            traffic: TrafficHistory::default(),
            answers: AnswerHistory::default(),
            warnings: BTreeMap::new(),
            owners: OwnersTable::new(life),
            seen: None,
            arrived: VecDeque::new(),
            leaving: BTreeMap::new(),
        };
        Self {
            life,
            steps: AtomicU64::new(0),
            watched_until: AtomicU64::new(0),
            scrape_reports_due: AtomicU64::new(0),
            past: Mutex::new(past),
            reports: Mutex::new(Reports { next_step: Some(0), ..Reports::default() }),
            response: tokio::sync::Mutex::new(None),
        }
    }

    /// The nodes that are much slower or busier than the others.
    pub(super) fn unusual_nodes(&self, map: &Map, view: &ClusterView) -> Vec<UnusualNode> {
        let weight = |node| f64::from(desired::weight_of(view, node).get());
        let weights: BTreeMap<&str, f64> =
            map.nodes().iter().map(|node| (node.id.as_str(), weight(node))).collect();
        self.past().traffic.unusual_nodes(|id| weights.get(id).copied().unwrap_or(1.0))
    }

    /// The nodes at which all recent requests failed, at least `failures_min`.
    pub(super) fn failing_nodes(&self, map: &Map, failures_min: u32) -> BTreeSet<NodeIndex> {
        let past = self.past();
        let has_failed =
            |id: &NodeId| past.traffic.has_only_failed(id.as_str(), Clock::now(), failures_min.into());
        let nodes = (0..).map(NodeIndex).zip(map.nodes());
        nodes.filter(|(_, node)| has_failed(&node.id)).map(|(index, _)| index).collect()
    }

    /// Adds the faults that clients of ordinary servers notice.
    pub(super) fn add_answer_problems(&self, sources: &AdminSources, members: &mut MembersView) {
        if let Some(backends) = &mut members.backends {
            backends.answers = self.answer_problems();
            if !sources.protocol.traits().fails_over {
                // The usual advice is to restart a server or to take it out of the list. Both can lose keys.
                let next = "the log of the proxy has the cause of each error that it has answered itself";
                backends.answers.iter_mut().for_each(|problem| problem.next = Some(next.to_owned()));
                backends.answers.splice(..0, super::warnings::protocol_problems(sources, false));
                backends.is_redis = true;
            }
        }
    }

    /// The requests and connections of clients that fail.
    pub(super) fn answer_problems(&self) -> Vec<Problem> {
        let answers = &self.past().answers;
        answers.refused_connections().into_iter().chain(answers.problems()).collect()
    }

    /// Faults in these answers that concern few requests.
    pub(super) fn answer_warnings(&self) -> Vec<Problem> {
        self.past().answers.warnings()
    }

    /// The nodes that must be available before some partitions can move. Empty until the nodes have sent their reports,
    /// for which the first call asks.
    pub(super) fn awaited(&self) -> Vec<AwaitedView> {
        self.keep_reports_coming();
        self.reports().last.as_ref().map(NodeReports::awaited).unwrap_or_default()
    }

    /// Makes [`watch`] ask the nodes for their reports for some more time. Returns the present step.
    fn keep_reports_coming(&self) -> u64 {
        let step = self.steps.load(Ordering::Relaxed);
        self.watched_until.store(step + WATCHED_STEPS, Ordering::Relaxed);
        step
    }

    fn past(&self) -> MutexGuard<'_, Past> {
        self.past.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn reports(&self) -> MutexGuard<'_, Reports> {
        self.reports.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Reads the state once a second, for ever.
pub(super) async fn watch(state: Arc<AdminState>) {
    let mut ticks = tokio::time::interval(STEP);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let (sources, overview) = (&state.sources, &state.overview);
        let (now, traffic) = (Clock::now(), (sources.traffic)());
        // The members of a cluster report what their partitions lack.
        if sources.view().backends.is_some() || sources.has_pools_only {
            let limits = (sources.routing)().failures;
            let changes = overview.past().answers.add(now, &traffic, limits);
            changes.into_iter().for_each(|change| report_answers(&sources.events, change));
        }
        overview.past().traffic.add(now, traffic);
        follow_owners(&state).await;
        let step = overview.steps.fetch_add(1, Ordering::Relaxed) + 1;
        if step.is_multiple_of(WARNING_STEPS) {
            report_warnings(&state);
        }
        if step <= overview.watched_until.load(Ordering::Relaxed) {
            begin_reports(&state, step);
        } else {
            overview.reports().last = None; // The next client would see an old state.
        }
    }
}

/// Lets a fault in the answers be found after it has ended: in the events and in the log.
fn report_answers(events: &EventLog, change: FaultChange) {
    match change {
        FaultChange::Began(subject, problem) => {
            tracing::warn!(pool = events.pool(), "{problem}");
            events.add("requests_fail", subject.to_string(), problem.fault);
        }
        FaultChange::Ended(subject) => {
            let text = format!("{subject}: few requests fail now");
            tracing::info!(pool = events.pool(), "{text}");
            events.add("requests_succeed", subject.to_string(), text);
        }
    }
}

/// As [`report_answers`], for the warnings that this process finds by itself.
fn report_warnings(state: &AdminState) {
    let (events, overview, now) = (&state.sources.events, &state.overview, Clock::now());
    let (map, view) = (state.sources.snapshot.load(), state.sources.view());
    let unusual_nodes = overview.unusual_nodes(&map, &view);
    // `report_answers` reports these.
    let reported = overview.answer_warnings();
    let own = own_warnings(state, &map, &view, &unusual_nodes).into_iter();
    let refused_connections = overview.past().answers.refused_connections();
    let found = own.filter(|warning| !reported.contains(warning)).chain(disk_warnings(&view));
    let found = found.chain(refused_connections);
    let subject = |warning: &Problem| warning.node.clone().unwrap_or_default();
    let mut past = overview.past();
    for warning in found {
        let text = warning.to_string();
        if past.warnings.insert(warning.name(), (now, warning.clone())).is_none() {
            tracing::warn!(pool = events.pool(), "{text}");
            events.add("warning", subject(&warning), text);
        }
    }
    past.warnings.retain(|_, (last_seen, warning)| {
        let is_present = now < *last_seen + WARNING_PAUSE_MAX;
        if !is_present {
            let text = format!("over: {}", warning.fault);
            tracing::info!(pool = events.pool(), "{text}");
            events.add("warning_over", subject(warning), text);
        }
        is_present
    });
}

/// Updates the table of owners if the map or the orders have changed.
async fn follow_owners(state: &Arc<AdminState>) {
    let (map, view) = (state.sources.snapshot.load(), state.sources.view());
    let is_known = state.overview.past().seen.as_ref().is_some_and(|(seen, orders, replaced)| {
        let ClusterView { ownership, .. } = &*view;
        Arc::ptr_eq(seen, &map) && *orders == ownership.orders && *replaced == ownership.replaced
    });
    if is_known {
        state.overview.past().count_arrivals(0);
        return;
    }
    let state = Arc::clone(state);
    // Computing a placement may take seconds, which would block gossip on this runtime.
    let updated = tokio::task::spawn_blocking(move || {
        let placement = handlers::desired_placement(&state.sources, &map);
        state.overview.past().update(&state.sources.events, map, &view, placement.as_ref());
    });
    if let Err(error) = updated.await {
        tracing::warn!(%error, "the table of owners could not be updated");
    }
}

impl Past {
    /// Updates the table of owners, and records what has changed. `placement` is the desired placement; `None` in
    /// `derived` ownership.
    fn update(
        &mut self,
        events: &EventLog,
        map: Arc<Map>,
        view: &ClusterView,
        placement: Option<&Arc<Placement>>,
    ) {
        let to_ms = wall_generation();
        let changes = self.owners.update(&map, placement);
        for (kind, counts) in [("takeover", changes.takeovers), ("moved", changes.moves)] {
            if !counts.is_empty() {
                let counts = counts.into_iter().map(|(id, count)| (id.to_string(), count));
                let from_ms = to_ms.saturating_sub(STEP.as_millis() as u64);
                events.add_group(kind, (from_ms, to_ms), counts);
            }
        }
        self.count_arrivals(changes.arrived);
        let is_leaving = |id: &NodeId| {
            map.node_by_id(id).is_some_and(|(_, node)| desired::phase_of(view, node) != OrderPhase::Active)
        };
        self.leaving.retain(|id, _| is_leaving(id));
        for node in map.nodes().iter().filter(|node| is_leaving(&node.id)) {
            self.leaving
                .entry(node.id.clone())
                .or_insert_with(|| Departure { since_ms: to_ms, owned_then: orders::owned(&map, &node.id) });
        }
        self.seen = Some((map, view.ownership.orders.clone(), view.ownership.replaced.clone()));
    }

    fn count_arrivals(&mut self, arrived: u64) {
        if self.arrived.len() == PACE_STEPS {
            self.arrived.pop_front();
        }
        self.arrived.push_back(arrived);
    }

    /// Partitions that reached their desired owners, per second.
    fn moves_per_second(&self) -> f64 {
        let seconds = self.arrived.len().max(1) as f64 * STEP.as_secs_f64();
        history::tenths(self.arrived.iter().sum::<u64>() as f64 / seconds)
    }
}

/// Asks the nodes for their reports, so that later scrapes have the partitions that no node serves.
pub(super) fn ask_nodes_after_scrape(state: &Arc<AdminState>) {
    let step = state.overview.steps.load(Ordering::Relaxed);
    let next = |due| (step >= due).then_some(step + SCRAPE_REPORT_STEPS);
    if state.overview.scrape_reports_due.fetch_update(Ordering::Relaxed, Ordering::Relaxed, next).is_ok() {
        begin_reports(state, step);
    }
}

/// Begins to ask all nodes for their reports, unless a round is running or the last one was a moment ago.
fn begin_reports(state: &Arc<AdminState>, step: u64) {
    let map = state.sources.snapshot.load();
    let is_due = state.overview.reports().next_step.is_some_and(|next| step >= next);
    if map.settings().ownership == Ownership::Derived || !is_due {
        return;
    }
    state.overview.reports().next_step = None;
    let state = Arc::clone(state);
    tokio::spawn(async move {
        let sources = &state.sources;
        let members = views::members(&sources.id, &map, &sources.view());
        let own_report = handlers::report(sources, &map).await;
        let reports = fetch_reports(&members, own_report).await;
        let pause = REPORT_STEPS_MIN.max(map.nodes().len() as u64 / REPORTS_PER_STEP);
        let next_step = state.overview.steps.load(Ordering::Relaxed) + pause;
        let mut known = state.overview.reports();
        known.finish(reports, map.settings().partitions.get(), next_step);
        sources.unserved.store(known.unserved.len() as u64, Ordering::Relaxed);
    });
}

impl Reports {
    fn finish(&mut self, reports: NodeReports, partitions: u32, next_step: u64) {
        let unserved = reports.unserved(partitions);
        let is_repeated = |partition: &u32| self.unserved_once.binary_search(partition).is_ok();
        self.unserved = unserved.iter().copied().filter(is_repeated).collect();
        self.unserved_once = unserved;
        let lagged_before = self.last.as_ref().map(NodeReports::lagging_copies).unwrap_or_default();
        let lagging = reports.lagging_copies().into_keys().filter(|id| lagged_before.contains_key(id));
        self.lagging = lagging.map(str::to_owned).collect();
        self.last = Some(reports);
        self.next_step = Some(next_step);
    }

    /// The problems that only the nodes themselves know.
    fn problems(&self, map: &super::api::MapView) -> Vec<Problem> {
        let lagging = self.last.iter().flat_map(|reports| lagging_nodes(reports, map));
        let lagging =
            lagging.filter(|problem| problem.node.as_ref().is_some_and(|id| self.lagging.contains(id)));
        unserved_partitions(&self.unserved, map).into_iter().chain(lagging).collect()
    }
}

/// The overview of a pool, for the table of all pools.
pub(super) fn view(state: &AdminState) -> super::api::OverviewView {
    view::overview(state)
}

/// The response of `/v1/overview`.
pub(super) async fn overview(state: &Arc<AdminState>) -> AdminResponse {
    let overview = &state.overview;
    // Other clients wait here while the response is made for the first one.
    let mut response = overview.response.lock().await;
    let step = overview.keep_reports_coming();
    if let Some((_, body)) = response.as_ref().filter(|(made_in, _)| *made_in == step) {
        return json_bytes(body.clone());
    }
    let shared = Arc::clone(state);
    let made = tokio::task::spawn_blocking(move || serde_json::to_vec(&view::overview(&shared)));
    match made.await {
        Ok(Ok(mut body)) => {
            body.push(b'\n');
            let body = Bytes::from(body);
            *response = Some((step, body.clone()));
            json_bytes(body)
        }
        Ok(Err(error)) => problem(StatusCode::INTERNAL_SERVER_ERROR, "encoding", error.to_string()),
        Err(error) => problem(StatusCode::INTERNAL_SERVER_ERROR, "overview", error.to_string()),
    }
}

/// The response of `/v1/owners`.
pub(super) fn owners(state: &AdminState, query: Option<&str>) -> AdminResponse {
    let mut since = None;
    for pair in query.unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
        let Some(digest) = pair.strip_prefix("since=") else {
            let detail = format!("{pair}: this page takes since=DIGEST, and nothing else");
            return problem(StatusCode::BAD_REQUEST, "bad_query", detail);
        };
        since = Some(digest);
    }
    let view = state.overview.past().owners.view(since);
    json(&view)
}
