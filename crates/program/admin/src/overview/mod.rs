//! `/v1/overview` and `/v1/owners`: the state of the whole cluster, for pages and programs that refresh every second.
//!
//! [`watch`] lets the [`recorder`] read the traffic and the maps of the process and its pools once a second, also while no
//! client asks, so that a page shows the minutes before it was opened. [`assessment`] gathers the facts for the diagnosis,
//! and [`view`] renders the result. The response of `/v1/overview` is made at most once between two readings, however many
//! clients ask.

mod assessment;
mod history;
mod owners;
mod rebalance;
mod recorder;
mod view;
pub(super) mod zones;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use hyper::StatusCode;
use ringway_control::{ClusterView, Order, OrderPhase};
use ringway_member::clock::{Clock, wall_generation};
use ringway_topology::{Health, Map, NodeId, NodeIndex, Ownership, Partition, Placement};
use tokio::time::MissedTickBehavior;

use self::assessment::MapCache;
use self::history::{STEP, TrafficHistory};
use self::owners::OwnersTable;
use self::recorder::{Recorder, ReportedFindings};
use super::answer::{AdminResponse, json, json_bytes, problem};
use super::api::AwaitedView;
use super::reports::{NodeReports, fetch_reports};
use super::{AdminState, desired, handlers, orders, views};
use crate::diagnosis::latency::LatencyHistory;
use crate::diagnosis::requests::RequestHistory;
use crate::events::EventLog;
use crate::query::only_parameter;

pub(super) use self::assessment::assess;
pub(super) use self::recorder::observe;
pub(super) use self::view::{members, pool, pools};

/// Number of steps over which the pace of moves is averaged.
const PACE_STEPS: usize = 15;
/// For this many steps after the last request that needs the reports of the nodes, the nodes are still asked for them.
const WATCHED_STEPS: u64 = 10;
/// Smallest number of steps between two rounds of reports.
const REPORT_STEPS_MIN: u64 = 2;
/// Smallest number of steps between two rounds of reports that scrapes of the metrics cause.
const SCRAPE_REPORT_STEPS: u64 = 10;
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
    map: Mutex<Option<MapCache>>,
    /// The last response, with its step.
    response: tokio::sync::Mutex<Option<(u64, Bytes)>>,
}

#[derive(Default)]
struct Past {
    traffic: TrafficHistory,
    requests: RequestHistory,
    latency: LatencyHistory,
    /// All requests of a process with pools. The fields above have those outside pools.
    whole_traffic: TrafficHistory,
    whole_requests: RequestHistory,
    findings: ReportedFindings,
    /// A backend has passed a health check since the pool woke up or got new settings.
    has_passed_check: bool,
    /// The hash of the hottest key, and the row of a table that has it, in words.
    hot_row: Option<(u64, Option<String>)>,
    /// Number of partitions that have got another server, and their share of all keys.
    moved: (u64, f64),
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
/// while partitions have to move, and while [few nodes are alive](is_in_minority).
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
    /// The sum of the last round. Unlike `last`, it stays until the next scrape.
    bytes_to_copy: u64,
}

impl Overview {
    pub(super) fn new(life: u64) -> Self {
        let past = Past { owners: OwnersTable::new(life), ..Past::default() };
        Self {
            life,
            steps: AtomicU64::new(0),
            watched_until: AtomicU64::new(0),
            scrape_reports_due: AtomicU64::new(0),
            past: Mutex::new(past),
            reports: Mutex::new(Reports { next_step: Some(0), ..Reports::default() }),
            map: Mutex::default(),
            response: tokio::sync::Mutex::new(None),
        }
    }

    /// The nodes at which all recent requests failed, at least `failures_min`.
    pub(super) fn failing_nodes(&self, map: &Map, failures_min: u32) -> BTreeSet<NodeIndex> {
        let past = self.past();
        let has_failed =
            |id: &NodeId| past.traffic.has_only_failed(id.as_str(), Clock::now(), failures_min.into());
        let nodes = (0..).map(NodeIndex).zip(map.nodes());
        nodes.filter(|(_, node)| has_failed(&node.id)).map(|(index, _)| index).collect()
    }

    /// Makes the backends count as unchecked, because the pool has new settings.
    pub(super) fn forget_checks(&self) {
        self.past().has_passed_check = false;
    }

    /// The nodes that must be available before some partitions can move. Empty until the nodes have sent their reports,
    /// for which the first call asks.
    pub(super) fn awaited(&self) -> Vec<AwaitedView> {
        self.keep_reports_coming();
        self.reports().last.as_ref().map(NodeReports::awaited).unwrap_or_default()
    }

    /// The bytes that the nodes had yet to copy at the last round of reports that any client has caused.
    fn bytes_to_copy(&self) -> u64 {
        self.reports().bytes_to_copy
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
    let mut recorder = Recorder::default();
    loop {
        ticks.tick().await;
        let process = Arc::clone(&state);
        // Computing a placement may take seconds, which would block gossip on this runtime.
        let recorded = tokio::task::spawn_blocking(move || {
            recorder.record(&process);
            recorder
        });
        recorder = recorded.await.unwrap_or_else(|error| {
            tracing::warn!(%error, "the state could not be recorded");
            Recorder::default()
        });
        let step = state.overview.steps.load(Ordering::Relaxed);
        if step <= state.overview.watched_until.load(Ordering::Relaxed) || is_in_minority(&state) {
            begin_reports(&state, step);
        } else {
            state.overview.reports().last = None; // The next client would see an old state.
        }
    }
}

/// Whether at most half of the nodes are alive, and so few that asking them costs little. Gossip may never declare the others
/// dead, so only the reports tell that nothing is served.
fn is_in_minority(state: &AdminState) -> bool {
    let map = state.sources.snapshot.load();
    let alive = map.nodes().iter().filter(|node| node.health == Health::Alive).count();
    alive * 2 <= map.nodes().len() && alive as u64 <= REPORTS_PER_STEP && !map.nodes().is_empty()
}

/// Updates the table of owners if the map or the orders have changed. Blocks the thread.
pub(super) fn follow_owners(state: &AdminState) {
    let (map, view) = (state.sources.snapshot.load(), state.sources.view());
    let is_known = state.overview.past().seen.as_ref().is_some_and(|(seen, orders, replaced)| {
        let ClusterView { ownership, .. } = &*view;
        Arc::ptr_eq(seen, &map) && *orders == ownership.orders && *replaced == ownership.replaced
    });
    if is_known {
        return state.overview.past().count_arrivals(0);
    }
    let placement = handlers::desired_placement(&state.sources, &map);
    let fails_over = view.backends.is_some() && state.sources.protocol.traits().fails_over;
    let mut past = state.overview.past();
    let moved = past.seen.as_ref().map_or(0, |(before, ..)| moved_partitions(before, &map, fails_over));
    past.moved =
        (past.moved.0 + moved, past.moved.1 + moved as f64 / f64::from(map.settings().partitions.get()));
    // A proxy may have hundreds of pools. The table of each is made when keys move, or when a client asks for it.
    if moved == 0 && past.owners.is_empty() && state.sources.events.pool().is_some() {
        past.seen = Some((map, view.ownership.orders.clone(), view.ownership.replaced.clone()));
        return;
    }
    if state.sources.events.pool().is_some() {
        past.fill_owners();
    }
    past.update(&state.sources.events, map, &view, placement.as_ref());
}

/// Number of partitions whose requests go to another server. `fails_over`: the next owner stands in for a dead one.
fn moved_partitions(before: &Map, after: &Map, fails_over: bool) -> u64 {
    fn server(map: &Map, partition: Partition, fails_over: bool) -> Option<&NodeId> {
        let row = map.owners(partition);
        let owners = || row.as_slice().iter().filter_map(|owner| map.node(*owner));
        let stand_in = owners().find(|node| fails_over && node.health != Health::Dead);
        Some(&stand_in.or_else(|| owners().next())?.id)
    }
    let has_moved = |partition: &Partition| {
        let [old, new] = [before, after].map(|map| server(map, *partition, fails_over));
        old.zip(new).is_some_and(|(old, new)| old != new)
    };
    let is_comparable = before.settings().partitions == after.settings().partitions;
    after.partitions().filter(|partition| is_comparable && has_moved(partition)).count() as u64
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

    /// Makes the table of a pool from the last map, unless it exists.
    fn fill_owners(&mut self) {
        if let Some((map, ..)) = self.seen.as_ref().filter(|_| self.owners.is_empty()) {
            self.owners.update(map, None);
        }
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
    let has_storage_nodes = state.sources.member.is_some();
    if !has_storage_nodes || !is_due {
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
        // In `derived` ownership, a report has only the disk.
        let is_claimed = map.settings().ownership == Ownership::Claimed;
        let reported_partitions = if is_claimed { map.settings().partitions.get() } else { 0 };
        known.finish(reports, reported_partitions, next_step);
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
        self.bytes_to_copy = reports.by_node.values().map(|report| report.bytes_to_copy).sum();
        self.last = Some(reports);
        self.next_step = Some(next_step);
    }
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
pub(super) async fn owners(state: &Arc<AdminState>, query: Option<&str>) -> AdminResponse {
    let since = match only_parameter(query, "since", "DIGEST") {
        Ok(since) => since,
        Err(detail) => return problem(StatusCode::BAD_REQUEST, "bad_query", detail),
    };
    if state.overview.past().owners.is_empty() {
        let state = Arc::clone(state);
        let make_table = move || {
            follow_owners(&state);
            state.overview.past().fill_owners();
        };
        let _ = tokio::task::spawn_blocking(make_table).await;
    }
    let view = state.overview.past().owners.view(since);
    json(&view)
}
