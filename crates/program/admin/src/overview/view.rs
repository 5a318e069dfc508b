//! Renders the diagnosis and the recent traffic as `/v1/members`, `/v1/overview` and `/v1/pools`. All of it may block the
//! thread, as [`assess`] does.

use std::collections::BTreeMap;
use std::time::Duration;

use ringway_control::MemberStatus;
use ringway_member::clock::{Clock, wall_generation};
use ringway_reason::finding::Finding;

use super::Past;
use super::assessment::{Assessment, assess, process_findings};
use crate::api::{
    ClaimsView, FindingView, KeyDecoding, KeyReadingView, LastCheckView, LeavingView, Level, MembersView,
    MovesView, NodeHealth, NodeView, OverviewNode, OverviewView, PoolView, PoolsView, RouteView,
};
use crate::diagnosis::unusual::UnusualNode;
use crate::diagnosis::{causes, node_state};
use crate::reports::NodeReports;
use crate::{AdminState, VERSION, pools};

/// The response of `/v1/members`.
pub(crate) fn members(state: &AdminState) -> MembersView {
    let Assessment { members, diagnosis, .. } = assess(state);
    with_own_findings(members, &diagnosis.own, &process_findings(state))
}

fn with_own_findings(members: MembersView, own: &[Finding], of_process: &[Finding]) -> MembersView {
    MembersView { findings: views(own.iter().chain(of_process)), ..members }
}

/// The response of `/v1/overview`.
pub(super) fn overview(state: &AdminState) -> OverviewView {
    let (overview, assessment) = (&state.overview, assess(state));
    let nodes = nodes(state, &assessment);
    let Assessment { view, members, map, diagnosis, .. } = assessment;
    let members = with_own_findings(members, &diagnosis.own, &[]);
    let mut findings = views(diagnosis.findings.iter().chain(&process_findings(state)));
    findings.extend(
        state.sources.pools.iter().flat_map(|pools| pools.views()).flat_map(|pool| pool_findings(&pool)),
    );
    findings.sort_by_key(|finding| finding.level);
    let (problems, warnings) = findings.iter().cloned().partition(FindingView::is_problem);

    let (reports, past) = (overview.reports(), overview.past());
    let mut service = map.service.clone().unwrap_or_default();
    let unserved = if reports.last.is_some() { reports.unserved.len() as u64 } else { 0 };
    service.no_primary =
        service.served.saturating_sub(u64::from(map.cluster.partitions).saturating_sub(unserved));
    service.served -= service.no_primary;
    let reports = reports.last.as_ref();
    let under_way = reports.map(|reports| reports.by_node.values().map(|node| node.moving).sum());
    let awaited = reports.map(NodeReports::awaited).unwrap_or_default();
    let mut reported = reports.iter().flat_map(|reports| reports.by_node.values());
    let seconds_since = |at: Option<Duration>| at.map(|at| Clock::now().saturating_sub(at).as_secs_f64());
    let routes = if members.backends.is_some() { past.requests.routes() } else { BTreeMap::new() };
    OverviewView {
        at_ms: wall_generation(),
        life: overview.life,
        asked: members.asked,
        version: VERSION.to_owned(),
        ready: members.ready,
        reason: members.reason,
        cluster: map.cluster.clone(),
        owners: past.owners.digest(),
        map_age_seconds: seconds_since(view.confirmed_at),
        isolated_seconds: seconds_since(view.isolated_since),
        replace_after_seconds: reported.find_map(|report| report.replace_after_seconds),
        pool: state.sources.events.pool().map(str::to_owned),
        causes: causes(&findings),
        findings,
        problems,
        warnings,
        unreachable: reports.map(|reports| reports.unreachable.clone()).unwrap_or_default(),
        service,
        nodes,
        moves: map
            .claims
            .clone()
            .map(|claims| moves(ClaimsView { awaited, ..claims }, &map.nodes, &past, under_way)),
        routes: routes
            .into_iter()
            .map(|(name, minute)| RouteView { name, minute, pool: None, table: None })
            .collect(),
        backends: members.backends,
        minute: past.requests.minute(),
        history: past.traffic.view(),
    }
}

/// The response of `/v1/pools`.
pub(crate) fn pools(state: &AdminState) -> PoolsView {
    let sources = &state.sources;
    let (diagnosis, pools) = (assess(state).diagnosis, sources.pools.iter().flat_map(|pools| pools.views()));
    let pools: Vec<PoolView> = pools.collect();
    let mut findings = views(&diagnosis.own);
    // Within a level, the pool that fails most requests comes first.
    let mut ranked: Vec<_> = pools.iter().collect();
    ranked.sort_by_key(|pool| std::cmp::Reverse(pool.minute.failed()));
    findings.extend(ranked.into_iter().flat_map(pool_findings));
    findings.sort_by_key(|finding| finding.level);
    let (tables, routing) = (sources.tables.views(), (sources.routing)());
    let past = state.overview.past();
    let mut minutes = past.whole_requests.routes();
    let routes = routing.routes.iter().filter(|_| !pools.is_empty()).map(|route| {
        let policy = &route.policy;
        RouteView {
            name: route.name.clone(),
            minute: minutes.remove(&route.name).unwrap_or_default(),
            pool: policy.pool.clone(),
            table: policy.pool_by_key.as_ref().and_then(pools::table_of).map(str::to_owned),
        }
    });
    let key_readings = routing.routes.iter().filter_map(|route| {
        let policy = &route.policy;
        Some(KeyReadingView {
            route: route.name.clone(),
            pool: policy.pool.clone(),
            table: policy.pool_by_key.as_ref().and_then(pools::table_of).map(str::to_owned),
            decoding: KeyDecoding::of(&route.key)?,
        })
    });
    PoolsView {
        key_readings: key_readings.collect(),
        only: sources.has_pools_only,
        asked: sources.id.clone(),
        at_ms: wall_generation(),
        life: state.overview.life,
        causes: causes(&findings),
        findings,
        minute: past.whole_requests.minute(),
        history: past.whole_traffic.view(),
        routes: routes.collect(),
        pools,
        tables,
        old_processes: (sources.old_processes)(),
    }
}

/// A pool that is awake, for the table of all pools.
pub(crate) fn pool(state: &AdminState, name: String) -> PoolView {
    let assessment = assess(state);
    let (nodes, diagnosis) = (nodes(state, &assessment), assessment.diagnosis);
    let down =
        nodes.iter().filter(|node| !matches!(node.node.health, NodeHealth::Alive | NodeHealth::Unknown));
    let past = state.overview.past();
    PoolView {
        name,
        servers: Some(nodes.len()),
        down: down.map(|node| node.node.id.clone()).collect(),
        level: diagnosis.findings.first().map_or(Level::Ok, |worst| FindingView::from(worst).level),
        protocol: state.sources.protocol.traits().into(),
        notes: state.sources.protocol.notes(),
        zone_traffic: assessment.members.zone_traffic,
        minute: past.requests.minute(),
        nodes,
        findings: views(&diagnosis.findings),
        ..past.traffic.rates()
    }
}

fn pool_findings(pool: &PoolView) -> Vec<FindingView> {
    pool.findings.iter().map(|finding| finding.clone().in_pool(&pool.name)).collect()
}

fn views<'f>(findings: impl IntoIterator<Item = &'f Finding>) -> Vec<FindingView> {
    findings.into_iter().map(FindingView::from).collect()
}

fn nodes(state: &AdminState, assessment: &Assessment) -> Vec<OverviewNode> {
    let Assessment { view, members, map, unusual_nodes, diagnosis } = assessment;
    let (at_ms, now, past) = (wall_generation(), Clock::now(), state.overview.past());
    let wall_time = |at: Duration| at_ms.saturating_sub(now.saturating_sub(at).as_millis() as u64);
    let statuses: BTreeMap<&str, &MemberStatus> =
        view.members.iter().map(|member| (member.id.as_str(), member)).collect();
    let mut minutes = if members.backends.is_some() { past.requests.servers() } else { BTreeMap::new() };
    let last_check = |id: &str| {
        let servers = &view.backends.as_ref()?.backends;
        let check = servers[servers.binary_search_by(|server| server.id.as_str().cmp(id)).ok()?].last_check?;
        Some(LastCheckView { at_ms: wall_time(check.ended_at), took_ms: check.duration.as_secs_f64() * 1e3 })
    };
    let nodes = map.nodes.iter().map(|node| {
        let unusual = unusual_nodes.iter().find(|unusual| unusual.id == node.id);
        let rates = past.traffic.node(&node.id);
        let failing = rates.is_failing && node.health == NodeHealth::Alive;
        let (word, level) = node_state(node, failing, &diagnosis.findings);
        let memory = node.id.parse().ok().and_then(|id| state.sources.protocol.memory(&id));
        let mut shown = node.clone();
        crate::views::correct_zone(&*state.sources.protocol, &node.id, &mut shown.zone);
        OverviewNode {
            memory_bytes: memory.map(|it| it.used_bytes),
            memory_max_bytes: memory.and_then(|it| it.max_bytes),
            since_ms: statuses.get(node.id.as_str()).map(|status| wall_time(status.since)),
            failing,
            state: word.to_owned(),
            warming: members.backends.as_ref().and_then(|list| list.warming.get(&node.id).copied()),
            level,
            per_second: rates.per_second,
            p90_ms: rates.p90_ms,
            failed: rates.failed,
            connections: rates.connections,
            minute: minutes.remove(&node.id),
            last_check: last_check(&node.id),
            check_problem: members
                .backends
                .as_ref()
                .and_then(|backends| backends.failing.get(&node.id))
                .cloned(),
            slow: unusual.is_some_and(UnusualNode::is_slow),
            hot: unusual.is_some_and(UnusualNode::is_hot),
            node: shown,
        }
    });
    nodes.collect()
}

fn moves(claims: ClaimsView, nodes: &[NodeView], past: &Past, under_way: Option<u64>) -> MovesView {
    let leaving = past.leaving.iter().filter_map(|(id, departure)| {
        let node = nodes.iter().find(|node| node.id == id.as_str()).filter(|node| node.owned > 0)?;
        Some(LeavingView {
            node: node.id.clone(),
            since_ms: departure.since_ms,
            owned_then: departure.owned_then,
            owned: node.owned,
        })
    });
    MovesView {
        to_move: claims.to_move,
        under_way,
        per_second: past.moves_per_second(),
        paused_by: claims.paused.then(|| claims.paused_by.unwrap_or_else(|| "an operator".to_owned())),
        awaited: claims.awaited,
        leaving: leaving.collect(),
    }
}
