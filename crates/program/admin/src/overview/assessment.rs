//! Gathers the facts of a process or of one of its pools, and calls [`diagnose`].

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, SystemTime};

use ringway_choice::HealthView;
use ringway_control::{ClusterView, Impairment, OwnershipView};
use ringway_member::MemberHandle;
use ringway_member::clock::wall_generation;
use ringway_reason::advice::SLOW;
use ringway_reason::finding::{Finding, Subject};
use ringway_topology::Map;

use super::zones;
use crate::api::{MapView, MembersView, ProtocolView};
use crate::diagnosis::one_key::KeyOrigin;
use crate::diagnosis::unusual::UnusualNode;
use crate::diagnosis::{Diagnosis, Facts, NodeFacts, OwnFacts, diagnose};
use crate::{AdminState, desired, handlers, hot, views};

/// The state of the nodes outside pools, or of one pool, with its diagnosis.
pub(crate) struct Assessment {
    pub(super) view: Arc<ClusterView>,
    pub(super) members: MembersView,
    pub(super) map: Arc<MapView>,
    pub(super) unusual_nodes: Vec<UnusualNode>,
    pub(crate) diagnosis: Diagnosis,
}

/// The last [`MapView`], which costs a pass over all partitions, and all that it depends on.
pub(super) struct MapCache {
    map: Arc<Map>,
    ownership: OwnershipView,
    impairments: Vec<(String, Impairment)>,
    view: Arc<MapView>,
}

/// *Cost*: grows with the number of nodes. After a change of the map it grows with the partitions, and may include a
/// placement. So call this on a blocking thread.
pub(crate) fn assess(state: &AdminState) -> Assessment {
    let (sources, overview) = (&state.sources, &state.overview);
    let (map, view) = (sources.snapshot.load(), sources.view());
    let map_view = map_view(state, &map, &view);
    let mut members = views::members(&sources.id, &map, &view);
    members.health_ignored = sources.health_view(&map) == HealthView::Ignored;
    if let Some(backends) = &mut members.backends {
        backends.protocol = Some(ProtocolView::from(sources.protocol.traits()));
        backends.notes = sources.protocol.notes();
        backends.warming.extend(sources.ramp.iter().flat_map(|ramp| ramp.warming(&map)));
    }
    let mut reported = sources.protocol.findings();
    reported.extend(sources.reloader.iter().flat_map(|reloader| reloader.findings()));
    reported.extend(sources.restart.as_ref().and_then(crate::RestartHandle::finding));
    reported.extend((sources.certificate_findings)());
    reported.extend((sources.process_findings)());
    let key_rates = (sources.key_rates)();
    let hot = hot::view(&key_rates, &map);
    let origin_of_only_key = hot::has_one_key(&key_rates).then(|| KeyOrigin::of(&(sources.routing)()));
    let tables = sources.tables.views();
    let weight = |node| f64::from(desired::weight_of(&view, node).get());
    let weights: BTreeMap<&str, f64> =
        map.nodes().iter().map(|node| (node.id.as_str(), weight(node))).collect();

    let (reports, mut past) = (overview.reports(), overview.past());
    let mut servers = view.backends.iter().flat_map(|list| &list.backends);
    past.has_passed_check |=
        servers.any(|server| server.last_check.is_some() && server.check_problem.is_none());
    let unusual_nodes = past.traffic.unusual_nodes(|id| weights.get(id).copied().unwrap_or(1.0));
    let hottest = hot.keys.iter().find(|key| !key.spread).map(|key| key.hash.clone());
    let hot_row = past.hot_row.as_ref().filter(|(hash, _)| Some(format!("{hash:016x}")) == hottest);
    let group = sources.group.as_ref().map(MemberHandle::view);
    let zone = zones::proxy_zone(state);
    members.zone_traffic = zone.as_ref().and_then(|zone| zones::traffic(&zone.name, &map, &past.traffic));
    let process = state.process.get().and_then(std::sync::Weak::upgrade);
    let own = OwnFacts {
        now: SystemTime::UNIX_EPOCH + Duration::from_millis(wall_generation()),
        view: &view,
        zone,
        group: group.as_deref(),
        requests: &past.requests,
        latency: &past.latency,
        unusual_nodes: &unusual_nodes,
        slow_remedy: sources.protocol.advice(SLOW).map(|advice| advice.remedy),
        hot,
        hot_row: hot_row.and_then(|(_, row)| row.as_deref()),
        origin_of_only_key,
        is_unchecked: !past.has_passed_check && (sources.awaits_checks)(),
        listeners: &process.as_deref().unwrap_or(state).sources.listeners,
        certificates: (sources.certificates)(),
        tables,
        reported,
    };
    let nodes = reports.last.as_ref().map(|last| NodeFacts {
        reports: last,
        fetched_by: &sources.id,
        unserved: &reports.unserved,
        lagging: Some(&reports.lagging),
    });
    let mut diagnosis = diagnose(Facts { members: &members, map: &map_view, own: Some(&own), nodes });
    if sources.has_pools_only {
        // The empty map outside the pools is no fault.
        diagnosis.findings.retain(|finding| diagnosis.own.contains(finding));
    }
    Assessment { view: Arc::clone(&view), members, map: map_view, unusual_nodes, diagnosis }
}

/// The findings of the process that concern a pool. A single pool stands for the whole process.
pub(super) fn process_findings(pool: &AdminState) -> Vec<Finding> {
    let Some(process) = pool.process.get().and_then(std::sync::Weak::upgrade) else { return Vec::new() };
    let is_only = process.sources.has_pools_only
        && process.sources.pools.as_ref().is_some_and(|all| all.names().len() == 1);
    let has_tables = (pool.sources.routing)().policies().any(|policy| policy.pool_by_key.is_some());
    let concerns_pool = |finding: &Finding| match finding.subject {
        Subject::Process => true,
        Subject::Table(_) => has_tables,
        _ => is_only,
    };
    assess(&process).diagnosis.own.into_iter().filter(concerns_pool).collect()
}

pub(super) fn map_view(state: &AdminState, map: &Arc<Map>, view: &ClusterView) -> Arc<MapView> {
    let impaired = view.members.iter().filter_map(|member| Some((member.id.clone(), member.impairment?)));
    let impairments: Vec<_> = impaired.collect();
    let mut cache = state.overview.map.lock().unwrap_or_else(PoisonError::into_inner);
    let is_current = |cache: &&MapCache| {
        Arc::ptr_eq(&cache.map, map) && cache.ownership == view.ownership && cache.impairments == impairments
    };
    if let Some(cache) = cache.as_ref().filter(is_current) {
        return Arc::clone(&cache.view);
    }
    let placement = handlers::desired_placement(&state.sources, map);
    let made = Arc::new(views::map(map, view, placement.as_deref(), None));
    let (map, ownership) = (Arc::clone(map), view.ownership.clone());
    Arc::clone(&cache.insert(MapCache { map, ownership, impairments, view: made }).view)
}
