//! Converts maps, members and partitions to the JSON types of [`super::api`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ringway_control::backends::BackendsView as Listed;
use ringway_control::ownership::{MoveObstacle, MovePhase, MoveProgress, PartitionStatus, Position, Role};
use ringway_control::{ClusterView, HeldBack, Impairment, MemberStatus, Readiness};
use ringway_dispatch::PoolProtocol;
use ringway_node::PartitionReport;
use ringway_topology::{Map, NodeEntry, NodeId, NodeIndex, OwnerRow, Partition, Placement, ServiceState};

use super::api::{
    BackendsView, ClaimsView, ClusterSettingsView as SettingsView, HeldBackView, HereView, LogView, MapView,
    MemberView, MembersView, MoveRow, MovingView, NodeView, PartitionView, PartitionsView, ServiceView,
    WaitingView,
};
use super::desired;
use super::reports::add_up_waiting;
use crate::plan::has_desired_owners;
use crate::query::parameters;
use crate::text;

/// Largest number of moves in one response.
const MOVES_SHOWN_MAX: usize = 256;
/// Largest number of partitions in one response.
const PAGE_MAX: u32 = 65_536;

/// The query of `/v1/partitions`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PartitionsQuery {
    from: u32,
    limit: u32,
    node: Option<NodeId>,
}

impl PartitionsQuery {
    /// Parses `from=`, `limit=` and `node=`.
    ///
    /// # Errors
    /// A parameter is unknown or invalid. The message names it.
    pub(super) fn parse(query: Option<&str>) -> Result<Self, String> {
        let mut page = Self { from: 0, limit: PAGE_MAX, node: None };
        for (name, value) in parameters(query) {
            let number = || value.parse::<u32>().map_err(|_| format!("{name}={value}: not a number"));
            match name {
                "from" => page.from = number()?,
                "limit" => match number()? {
                    limit @ 1..=PAGE_MAX => page.limit = limit,
                    other => return Err(format!("limit={other}: takes 1 to {PAGE_MAX}")),
                },
                "node" => page.node = Some(value.parse().map_err(|error| format!("node: {error}"))?),
                _ => return Err(format!("no such parameter: {name}; this path takes from, limit and node")),
            }
        }
        Ok(page)
    }
}

/// The response of `/v1/map`. `placement` is the desired placement; `None` in `derived` ownership.
pub(super) fn map(
    map: &Map,
    view: &ClusterView,
    placement: Option<&Placement>,
    here: Option<HereView>,
) -> MapView {
    let mut primaries = vec![0_u64; map.nodes().len()];
    let mut owned = vec![0_u64; map.nodes().len()];
    for partition in map.partitions() {
        let row = map.owners(partition);
        if let Some(NodeIndex(primary)) = row.primary() {
            primaries[usize::from(primary)] += 1;
        }
        for NodeIndex(owner) in row.as_slice() {
            owned[usize::from(*owner)] += 1;
        }
    }
    let settings = map.settings();
    let service = service(map, view);
    let nodes = map.nodes().iter().zip(primaries.into_iter().zip(owned));
    MapView {
        cluster: SettingsView {
            name: settings.name.to_string(),
            partitions: settings.partitions.get(),
            replicas: settings.replicas,
            hash_seed: settings.hash_seed,
            epsilon_ppm: settings.epsilon_ppm,
            placement: settings.algorithm.to_string(),
            ownership: settings.ownership.into(),
        },
        digest: map.digest().to_string(),
        nodes: nodes
            .map(|(node, (primaries, owned))| NodeView {
                id: node.id.to_string(),
                zone: node.zone.to_string(),
                weight: desired::weight_of(view, node).get(),
                file_weight: file_weight(view, &node.id),
                store: node.store.to_string(),
                impaired: impairment(view, &node.id),
                data: node.data.to_string(),
                phase: desired::phase_of(view, node).into(),
                health: node.health.into(),
                primaries,
                owned,
            })
            .collect(),
        unowned: service.unowned,
        service: Some(service),
        claims: placement.map(|placement| ClaimsView { here, ..claims(map, view, placement) }),
    }
}

/// Replaces the map's zone of a backend by the one that its protocol knows.
pub(super) fn correct_zone(protocol: &dyn PoolProtocol, backend: &str, zone: &mut String) {
    if let Some(known) = backend.parse().ok().and_then(|id| protocol.zone(&id)) {
        *zone = known.to_string();
    }
}

fn service(map: &Map, view: &ClusterView) -> ServiceView {
    let counts = map.service_counts();
    let is_full = |node: &&NodeEntry| impairment(view, &node.id) == Some(Impairment::DiskFull);
    let full_nodes: BTreeSet<&NodeId> = map.nodes().iter().filter(is_full).map(|node| &node.id).collect();
    let takes_no_values = |partition: &Partition| {
        let owners = map.owners(*partition);
        let owners = owners.as_slice();
        let full =
            owners.iter().filter_map(|&index| map.node(index)).filter(|node| full_nodes.contains(&node.id));
        full.count() > owners.len().saturating_sub(1) / 2
    };
    let disks_full = match full_nodes.is_empty() {
        true => 0,
        false => map.partitions().filter(takes_no_values).count() as u64,
    };
    ServiceView {
        served: counts.of(ServiceState::Served),
        no_majority: counts.of(ServiceState::NoMajority),
        majority_lost: counts.of(ServiceState::MajorityLost),
        no_live_owner: counts.of(ServiceState::NoLiveOwner),
        unowned: counts.of(ServiceState::Unowned),
        no_primary: 0,
        short_of_copies: counts.short_of_copies,
        disks_full,
    }
}

fn file_weight(view: &ClusterView, id: &NodeId) -> Option<u32> {
    let mut overridden = view.ownership.overridden_weights.iter();
    overridden.find(|weight| weight.node == *id).map(|weight| weight.own.get())
}

fn impairment(view: &ClusterView, id: &NodeId) -> Option<Impairment> {
    view.members.iter().find(|member| member.id == id.as_str())?.impairment
}

/// Why nodes cannot take over partitions. Nodes that can are left out.
pub(super) fn unavailable_reasons(map: &Map, view: &ClusterView) -> BTreeMap<NodeId, &'static str> {
    let reason = |node: &NodeEntry| {
        if !desired::is_alive_or_suspect(node) {
            return Some(text::health(node.health));
        }
        let is_ready = view.members.iter().any(|member| member.id == node.id.as_str() && member.ready);
        if is_ready { impairment(view, &node.id).map(Impairment::as_str) } else { Some("not_ready") }
    };
    map.nodes().iter().filter_map(|node| Some((node.id.clone(), reason(node)?))).collect()
}

/// Why a partition does not start to move: one row for each node that it needs, or a single row.
fn waiting(
    status: &PartitionStatus,
    unavailable_reasons: &BTreeMap<NodeId, &'static str>,
) -> Vec<WaitingView> {
    let row = |why: &str, node: Option<&NodeId>, detail: Option<&str>| WaitingView {
        why: why.to_owned(),
        node: node.map(ToString::to_string),
        detail: detail.map(str::to_owned),
        partitions: 1,
    };
    match &status.move_obstacle {
        None => Vec::new(),
        Some(MoveObstacle::Unavailable(owners)) => {
            // A node that is not in the map, or has become available since, is about to be ready.
            let why = |id: &NodeId| unavailable_reasons.get(id).copied().unwrap_or("not_ready");
            owners.iter().map(|owner| row(why(&owner.node), Some(&owner.node), None)).collect()
        }
        Some(MoveObstacle::Failed(why)) => vec![row("failed", None, Some(why))],
        Some(MoveObstacle::Paused) => vec![row(WaitingView::PAUSED, None, None)],
        Some(MoveObstacle::NewPrimary) => vec![row("new_primary", None, None)],
        Some(MoveObstacle::Queued) => vec![row("queued", None, None)],
        Some(MoveObstacle::NoSuccessor) => vec![row("no_successor", None, None)],
    }
}

fn claims(map: &Map, view: &ClusterView, placement: &Placement) -> ClaimsView {
    let ownership = &view.ownership;
    let pause = ownership.pause.as_ref().filter(|pause| pause.paused);
    let has_moved = |partition: &Partition| {
        let row = map.owners(*partition);
        let owners = row.as_slice().iter().filter_map(|&index| map.node(index));
        let owners: Vec<&NodeId> = owners.map(|node| &node.id).collect();
        has_desired_owners(&owners, &desired_owners(placement, *partition))
    };
    ClaimsView {
        formed: ownership.formed.map(|uuid| uuid.to_string()),
        to_move: map.partitions().filter(|partition| !has_moved(partition)).count() as u64,
        awaited: Vec::new(),
        paused: pause.is_some(),
        paused_by: pause.map(|pause| pause.by.clone()),
        replaced: ownership.replaced.iter().map(ToString::to_string).collect(),
        held_back: ownership.partitions_held_back as u64,
        held_back_first: ownership.held_back.iter().map(held_back).collect(),
        here: None,
    }
}

fn held_back(held: &HeldBack) -> HeldBackView {
    HeldBackView {
        partition: held.partition.0,
        epoch: held.epoch.0,
        primary: held.primary.node.to_string(),
        store: held.primary.store.to_string(),
        shown_epoch: held.shown.0,
    }
}

fn desired_owners(placement: &Placement, partition: Partition) -> Vec<&NodeId> {
    placement.owners(partition).iter().filter_map(|&index| placement.node_id(index)).collect()
}

/// This node's report about its partitions. `placement` is the desired placement.
pub(super) fn here_view(
    reports: &[PartitionReport],
    placement: &Placement,
    unavailable_reasons: &BTreeMap<NodeId, &'static str>,
    now: Duration,
) -> HereView {
    let served = reports.iter().filter(|report| report.status.is_served_here);
    let served = text::ranges(served.map(|report| report.status.partition.0));
    let unreadable = reports.iter().filter(|report| report.status.unreadable.is_some());
    let unreadable = text::ranges(unreadable.map(|report| report.status.partition.0));
    let waiting = reports.iter().flat_map(|report| waiting(&report.status, unavailable_reasons));
    let waiting = add_up_waiting(waiting);
    let mut view = HereView { served: Some(served), unreadable, waiting, ..HereView::default() };
    for report in reports {
        for owner in &report.status.behind {
            *view.behind.entry(owner.node.to_string()).or_default() += 1;
        }
        view.bytes_to_copy += bytes_to_copy(report, placement);
        *view.roles.entry(report.status.role.into()).or_default() += 1;
        let active_move = moving(report, now).filter(|moving| moving.why.is_none());
        if let Some(moving) = active_move {
            view.moving += 1;
            if view.moves.len() < MOVES_SHOWN_MAX {
                view.moves.push(MoveRow { partition: report.status.partition.0, moving });
            }
        }
    }
    view
}

/// Number of bytes of a partition that still have to be copied; 0 unless this node leads the partition.
fn bytes_to_copy(report: &PartitionReport, placement: &Placement) -> u64 {
    let PartitionStatus { partition, role, claim, moving, .. } = &report.status;
    let Some(claim) = claim.as_ref().filter(|_| *role == Role::Primary) else { return 0 };
    let is_owner = |id: &&NodeId| claim.owners.iter().any(|owner| owner.node == **id);
    let joiners = desired_owners(placement, *partition).into_iter().filter(|id| !is_owner(id)).count() as u64;
    let copied = moving.as_ref().map_or(0, |moving| moving.bytes);
    (report.stats.bytes() * joiners).saturating_sub(copied)
}

/// The response of `/v1/members`.
pub(super) fn members(responder_id: &str, map: &Map, view: &ClusterView) -> MembersView {
    let (ready, reason) = match &view.readiness {
        Readiness::Ready => (true, None),
        Readiness::NotReady { reason } => (false, Some(reason.clone())),
    };
    MembersView {
        asked: responder_id.to_owned(),
        ready,
        reason,
        digest: map.digest().to_string(),
        members: view.members.iter().map(|status| member(status, view)).collect(),
        health_ignored: false,
        findings: Vec::new(),
        backends: view.backends.as_ref().map(|listed| backends(listed, view)),
        zone_traffic: None,
    }
}

fn backends(listed: &Listed, view: &ClusterView) -> BackendsView {
    let missing = listed.backends.iter().filter(|backend| backend.missing_since.is_some());
    let failing = listed.backends.iter().filter_map(|backend| {
        backend.check_problem.as_ref().map(|problem| (backend.id.to_string(), problem.clone()))
    });
    let failures = listed
        .backends
        .iter()
        .filter_map(|backend| Some((backend.id.to_string(), backend.check_failure?.label().to_owned())));
    BackendsView {
        protocol: None,
        notes: Vec::new(),
        source: listed.source.clone(),
        is_former_list: listed.is_former_list,
        problem: listed.problem.clone(),
        age_seconds: view.confirmed_at.map(|at| view.taken_at.saturating_sub(at).as_secs_f64()),
        missing: missing.map(|backend| backend.id.to_string()).collect(),
        failing: failing.collect(),
        failures: failures.collect(),
        warming: BTreeMap::new(),
        companions: crate::announced::companions(view),
        stores: crate::stores::view(view),
    }
}

fn member(status: &MemberStatus, view: &ClusterView) -> MemberView {
    MemberView {
        id: status.id.to_string(),
        kind: status.kind.into(),
        state: status.state.into(),
        generation: status.generation,
        incarnation: status.incarnation,
        gossip: if view.backends.is_some() { String::new() } else { status.gossip.to_string() },
        admin: status.admin.map(|addr| addr.to_string()),
        ready: status.ready,
        version: status.version.clone(),
        since_seconds: view.taken_at.saturating_sub(status.since).as_secs_f64(),
    }
}

/// Data about partitions that the map does not contain.
#[derive(Default)]
pub(super) struct PartitionContext {
    /// The desired placement; `None` in `derived` ownership.
    pub(super) desired: Option<Arc<Placement>>,
    /// The reports of this node's ownership engine, by partition.
    pub(super) reports: BTreeMap<Partition, PartitionReport>,
    /// Why nodes cannot take over partitions.
    pub(super) unavailable_reasons: BTreeMap<NodeId, &'static str>,
    /// The time at which the reports were made, on the engine's clock.
    pub(super) now: Duration,
    /// Limit for incoming copies at this node, in bytes per second.
    pub(super) import_bytes_per_second: Option<u64>,
    /// The space for further values at this node, in bytes.
    pub(super) spare_bytes: Option<u64>,
}

/// The response of `/v1/partitions`.
pub(super) fn partitions(map: &Map, page: &PartitionsQuery, context: &PartitionContext) -> PartitionsView {
    let node = page.node.as_ref().map(|id| map.node_by_id(id).map(|(index, _)| index));
    let is_wanted_row = |row: &OwnerRow| match node {
        None => true,
        Some(None) => false,
        Some(Some(index)) => row.as_slice().contains(&index),
    };
    let mut rows = (page.from..map.settings().partitions.get())
        .map(|p| (Partition(p), map.owners(Partition(p))))
        .filter(|(_, row)| is_wanted_row(row));
    let partitions =
        rows.by_ref().take(page.limit as usize).map(|(p, _)| partition(map, p, context)).collect();
    PartitionsView {
        digest: map.digest().to_string(),
        partitions,
        import_bytes_per_second: context.import_bytes_per_second,
        spare_bytes: context.spare_bytes,
        next: rows.next().map(|(p, _)| p.0),
    }
}

/// The response of `/v1/partitions/{partition}`.
pub(super) fn partition(map: &Map, partition: Partition, context: &PartitionContext) -> PartitionView {
    let row = map.owners(partition);
    let owners: Vec<_> = row.as_slice().iter().filter_map(|&index| map.node(index)).collect();
    let service = map.service(partition);
    let placement = context.desired.as_ref();
    let desired = placement.map(|placement| {
        let owner_ids: Vec<&NodeId> = owners.iter().map(|node| &node.id).collect();
        let target = desired_owners(placement, partition);
        // If the owners need no move, show them in their current order, so that `desired` equals `owners`.
        let shown = if has_desired_owners(&owner_ids, &target) { owner_ids } else { target };
        shown.into_iter().map(ToString::to_string).collect()
    });
    let report = context.reports.get(&partition);
    // The map knows only that enough owners are alive.
    let is_only_elected = service.state == ServiceState::Served
        && report.is_some_and(|report| report.status.role == Role::TakingOffice);
    PartitionView {
        partition: partition.0,
        epoch: map.epoch(partition).0,
        owners: owners.iter().map(|node| node.id.to_string()).collect(),
        state: if is_only_elected { "no_primary" } else { service.state.as_str() }.to_owned(),
        copies: service.copies,
        desired,
        role: report.map(|report| report.status.role.into()),
        keys: report.map(|report| report.stats.keys),
        bytes: report.map(|report| report.stats.bytes()),
        log: report.map(|report| log(&report.status)),
        moving: report.and_then(|report| moving(report, context.now)),
        waiting: report.map_or_else(Vec::new, |report| waiting(&report.status, &context.unavailable_reasons)),
    }
}

fn log(status: &PartitionStatus) -> LogView {
    let pair = |position: Position| (position.epoch.0, position.seq);
    LogView {
        epoch: status.claim.as_ref().map_or(0, |claim| claim.epoch.0),
        last: pair(status.last),
        commit: pair(status.commit),
        applied: pair(status.applied),
    }
}

fn moving(report: &PartitionReport, now: Duration) -> Option<MovingView> {
    let MoveProgress { to, phase, bytes, since, why, .. } = report.status.moving.as_ref()?;
    let owners = report.status.claim.as_ref().map_or(&[][..], |claim| &claim.owners);
    let joiners = to.iter().filter(|owner| !owners.contains(owner)).count() as u64;
    let total_bytes = report.stats.bytes().saturating_mul(joiners);
    let progress = match phase {
        MovePhase::Preparing | MovePhase::Aborted => 0.0,
        MovePhase::Copying if total_bytes > 0 => (*bytes as f64 / total_bytes as f64).min(1.0),
        MovePhase::Copying => 0.0,
        MovePhase::Fenced | MovePhase::Proposed | MovePhase::Committed => 1.0,
    };
    Some(MovingView {
        phase: text::move_phase(*phase).to_owned(),
        to: to.iter().map(|owner| owner.node.to_string()).collect(),
        bytes: *bytes,
        progress,
        seconds: now.saturating_sub(*since).as_secs_f64(),
        why: why.clone(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_query_with_unknown_or_invalid_parameters_is_refused() {
        assert_eq!(
            PartitionsQuery::parse(None),
            Ok(PartitionsQuery { from: 0, limit: PAGE_MAX, node: None })
        );
        assert_eq!(
            PartitionsQuery::parse(Some("from=5&limit=2&node=n1")),
            Ok(PartitionsQuery { from: 5, limit: 2, node: Some("n1".parse().unwrap()) })
        );
        for bad in ["from=x", "limit=0", "limit=65537", "node=N", "to=1", "from"] {
            assert!(PartitionsQuery::parse(Some(bad)).is_err(), "{bad}");
        }
    }
}
