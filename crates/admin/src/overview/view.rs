//! Makes the response of `/v1/overview`.

use std::collections::BTreeMap;
use std::time::Duration;

use ringway_control::MemberStatus;
use ringway_member::clock::{Clock, wall_generation};
use ringway_route::HealthView;

use super::unusual::UnusualNode;
use crate::VERSION;
use crate::api::{
    ClaimsView, LastCheckView, LeavingView, MapView, MembersView, MovesView, NodeView, OverviewNode,
    OverviewView, RouteView,
};
use crate::problems::problems;
use crate::reports::NodeReports;
use crate::warnings::{own_warnings, warnings};
use crate::{AdminState, handlers, views};

/// Makes the response.
///
/// *Cost*: grows with the number of nodes and partitions, so call this on a blocking thread.
pub(super) fn overview(state: &AdminState) -> OverviewView {
    let (sources, overview) = (&state.sources, &state.overview);
    let (map, view) = (sources.snapshot.load(), sources.view());
    let (at_ms, now) = (wall_generation(), Clock::now());
    let placement = handlers::desired_placement(sources, &map);
    let map_view = views::map(&map, &view, placement.as_deref(), None);
    let unusual_nodes = overview.unusual_nodes(&map, &view);
    let mut members = MembersView {
        health_ignored: sources.health_view(&map) == HealthView::Ignored,
        warnings: own_warnings(state, &map, &view, &unusual_nodes),
        ..views::members(&sources.id, &map, &view)
    };
    overview.add_answer_problems(sources, &mut members);
    let reports = overview.reports();
    let mut problems = problems(&members, &map_view);
    problems.extend(reports.problems(&map_view));
    let no_reports = NodeReports::default();
    let last_reports = reports.last.as_ref().unwrap_or(&no_reports);
    let warnings = warnings(&members.asked, &members, &map_view, last_reports);
    let under_way =
        reports.last.as_ref().map(|reports| reports.by_node.values().map(|node| node.moving).sum());
    let unreachable = reports.last.as_ref().map(|reports| reports.unreachable.clone()).unwrap_or_default();
    let awaited = reports.last.as_ref().map(NodeReports::awaited).unwrap_or_default();
    let mut reported = reports.last.iter().flat_map(|reports| reports.by_node.values());
    let replace_after_seconds = reported.find_map(|report| report.replace_after_seconds);
    drop(reports);

    let past = overview.past();
    let statuses: BTreeMap<&str, &MemberStatus> =
        view.members.iter().map(|member| (member.id.as_str(), member)).collect();
    let seconds_since = |at: Option<Duration>| at.map(|at| now.saturating_sub(at).as_secs_f64());
    let since_ms = |id: &str| {
        let status = statuses.get(id)?;
        Some(at_ms.saturating_sub(now.saturating_sub(status.since).as_millis() as u64))
    };
    let MapView { cluster, nodes, service, claims, .. } = map_view;
    let moves = claims.map(|claims| moves(ClaimsView { awaited, ..claims }, &nodes, &past, under_way));
    let (mut minutes, routes) = match &members.backends {
        Some(_) => (past.answers.servers(), past.answers.routes()),
        None => Default::default(),
    };
    let failed_checks = members.backends.as_ref().map(|backends| &backends.failing);
    let last_check = |id: &str| {
        let servers = &view.backends.as_ref()?.backends;
        let at = servers.binary_search_by(|server| server.id.as_str().cmp(id)).ok()?;
        let check = servers[at].last_check?;
        let ago = now.saturating_sub(check.ended_at);
        let at_ms = at_ms.saturating_sub(ago.as_millis() as u64);
        Some(LastCheckView { at_ms, took_ms: check.duration.as_secs_f64() * 1e3 })
    };
    let nodes = nodes.into_iter().map(|node| {
        let unusual = unusual_nodes.iter().find(|unusual| unusual.id == node.id);
        let rates = past.traffic.node(&node.id);
        OverviewNode {
            since_ms: since_ms(&node.id),
            failing: rates.is_failing && node.health == "alive",
            per_second: rates.per_second,
            p90_ms: rates.p90_ms,
            failed: rates.failed,
            connections: rates.connections,
            minute: minutes.remove(&node.id),
            last_check: last_check(&node.id),
            check_problem: failed_checks.and_then(|failing| failing.get(&node.id)).cloned(),
            slow: unusual.is_some_and(UnusualNode::is_slow),
            hot: unusual.is_some_and(UnusualNode::is_hot),
            node,
        }
    });
    OverviewView {
        at_ms,
        life: overview.life,
        asked: members.asked,
        version: VERSION.to_owned(),
        ready: members.ready,
        reason: members.reason,
        cluster,
        owners: past.owners.digest(),
        map_age_seconds: seconds_since(view.confirmed_at),
        isolated_seconds: seconds_since(view.isolated_since),
        replace_after_seconds,
        problems,
        warnings,
        unreachable,
        service: service.unwrap_or_default(),
        nodes: nodes.collect(),
        moves,
        routes: routes.into_iter().map(|(name, minute)| RouteView { name, minute }).collect(),
        backends: members.backends,
        history: past.traffic.view(),
    }
}

fn moves(claims: ClaimsView, nodes: &[NodeView], past: &super::Past, under_way: Option<u64>) -> MovesView {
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
