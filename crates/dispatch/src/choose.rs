//! The choice of a node for the next attempt of a request.

use std::rc::Rc;
use std::time::Duration;

use ringway_route::candidates::Candidate;
use ringway_route::{
    Access, HealthView, PickContext, PickOutcome, PickReason, Reason, Verdict, pick, verdict,
};
use ringway_topology::{Epoch, Health, Map, NodeIndex, Ownership};

use crate::detour::{self, Detour};
use crate::dispatcher::Dispatcher;
use crate::nodes::Node;
use crate::pool::Pool;
use crate::request::RoutedRequest;

/// The owner chosen for one attempt.
#[derive(Debug, Clone)]
pub struct AttemptTarget {
    /// The node that gets the request.
    pub node: Rc<Node>,
    /// The position of the owner in the partition's list of owners.
    pub position: u8,
    /// The epoch of the claim that names this owner.
    pub epoch: Epoch,
    /// The epoch in the map that the target was chosen by. Lower than `epoch` if a refusal named a newer claim.
    pub map_epoch: Epoch,
    /// Identifies the map that the target was chosen by.
    pub map_stamp: u64,
    /// The cluster's ownership is `claimed`: the node keeps to the whole node contract.
    pub claimed: bool,
    /// At least one other owner can be tried if this attempt fails. For ordinary servers: the pool has another one.
    pub others_left: bool,
    /// `node` is not the owner at `position`, and has to forward the request to it.
    pub is_detour: bool,
}

/// Loads the snapshot once, copies out the partition's owners and epoch, and picks the owner for the next attempt.
///
/// # Errors
/// The verdict if no owner can be tried.
#[inline]
pub fn choose(dispatcher: &Dispatcher, request: &mut RoutedRequest<'_>) -> Result<AttemptTarget, Verdict> {
    let pool = request.pool;
    if !pool.is_ready() {
        return Err(Verdict::Hold { cause: Reason::NotReady });
    }
    if request.progress.is_keyless {
        request.choose_any_partition(dispatcher);
    }
    pool.with_map_and_health(|map, stamp, health| {
        let row = map.owners(request.partition);
        let map_epoch = map.epoch(request.partition);
        let claimed = map.settings().ownership == Ownership::Claimed;
        let newer_claim = request.newer_owners(map);
        let (owners, epoch) = match &newer_claim {
            Some((owners, epoch)) => (owners.as_slice(), *epoch),
            None => (row.as_slice(), map_epoch),
        };
        // Only `any` reads need a random word. They and requests to ordinary servers need the time.
        let is_any_read = request.access == Access::ReadAny;
        let needs_time = is_any_read || pool.is_plain;
        let mut context = PickContext {
            map,
            owners,
            access: request.access,
            health,
            tried: request.tried,
            zone: dispatcher.zone.as_ref(),
            now: if needs_time { dispatcher.now() } else { Duration::ZERO },
            coin: if is_any_read { dispatcher.random_word() } else { 0 },
        };
        let is_usual = !(pool.is_plain
            && (request.needs_candidates()
                || (pool.ramp.is_running() && follow_ramp(request, &mut context))));
        let mut outcome = if is_usual { pick(&context, &*pool.nodes) } else { PickOutcome::NoLiveOwner };
        let needs_other = match outcome {
            PickOutcome::Owner { why: PickReason::NextOwner, .. } => {
                pool.is_plain && pool.stand_in(map, request.partition).is_some()
            }
            outcome => outcome == PickOutcome::NoLiveOwner,
        };
        let is_held = claimed && request.held.is_some();
        let replica = if is_held { detour::through_replica(request, map, owners) } else { None };
        if needs_other {
            outcome = match claimed {
                true if replica.is_some() => {
                    PickOutcome::Owner { position: 0, node: owners[0], why: PickReason::Detour }
                }
                true => pick_dead_primary(dispatcher, pool, &context),
                false if pool.is_plain => pick_candidate(dispatcher, request, map, health),
                false => outcome,
            };
        }
        let PickOutcome::Owner { position, node, why } = outcome else {
            return Err(
                verdict::verdict_without_owner(outcome, claimed).unwrap_or(Verdict::Fail(Reason::Internal))
            );
        };
        request.tried.insert(position);
        context.tried = request.tried;
        let Some(node) = pool.nodes.at(node) else { return Err(Verdict::Hold { cause: Reason::NotReady }) };
        if pool.is_plain && node.pool.outstanding() >= dispatcher.requests_per_node_max {
            return Err(Verdict::Fail(Reason::Overloaded));
        }
        request.progress.pick_reason = Some(why);
        let others_left = if pool.is_plain { map.nodes().len() > 1 } else { context.others_left() };
        // In `derived` ownership, an owner that is out of reach is dead, unless this router has lost gossip.
        let has_detours = claimed
            || (!pool.is_plain
                && (health == HealthView::Ignored || matches!(request.detour, Detour::ThroughOwner)));
        let detour = match has_detours && detour::may_take_detour(request) {
            true => replica.or_else(|| detour::choose(dispatcher, request, &node, health)),
            false => None,
        };
        let is_detour = detour.is_some();
        if is_detour {
            request.progress.pick_reason = Some(PickReason::Detour);
        }
        let node = detour.unwrap_or(node);
        Ok(AttemptTarget {
            node,
            position,
            epoch,
            map_epoch,
            map_stamp: stamp,
            claimed,
            others_left,
            is_detour,
        })
    })
}

impl RoutedRequest<'_> {
    /// Whether the first owner that is up may not be the first candidate among ordinary servers.
    #[inline]
    fn needs_candidates(&self) -> bool {
        self.progress.is_keyless || self.preferred_server.is_some() || !self.failed_servers.is_empty()
    }
}

/// Returns whether a request needs its candidates during a ramp. An `any` read only avoids the owners that are awaited.
#[cold]
fn follow_ramp(request: &RoutedRequest<'_>, context: &mut PickContext<'_>) -> bool {
    if request.access != Access::ReadAny {
        return true;
    }
    for (position, owner) in (0..).zip(context.owners) {
        if context.map.node(*owner).is_some_and(|it| request.pool.ramp.is_awaited(it, request.partition)) {
            context.tried.insert(position);
        }
    }
    false
}

/// The first candidate that has not failed the request, or else the first one that it has reached.
#[cold]
fn pick_candidate(
    dispatcher: &Dispatcher,
    request: &mut RoutedRequest<'_>,
    map: &Map,
    health: HealthView,
) -> PickOutcome {
    let is_untried = |node| request.has_reached(map, node).is_none();
    if request.progress.is_keyless
        && (request.preferred_server.is_none() || !request.failed_servers.is_empty())
        && let Some(node) =
            request.pool.least_loaded(map, is_untried, dispatcher.now(), dispatcher.random_word())
    {
        return PickOutcome::Owner { position: 0, node, why: PickReason::Primary };
    }
    let order = request.order(dispatcher, map, health);
    let first = |is_reached| order.servers().find(|it| request.has_reached(map, it.node) == is_reached);
    match [None, Some(true), Some(false)].into_iter().find_map(first) {
        Some(Candidate { node, position, why }) => {
            request.is_at_session = request.has_session && order.preferred.is_some_and(|it| it.node == node);
            PickOutcome::Owner { position, node, why }
        }
        None if map.owners(request.partition).primary().is_none() => PickOutcome::NoOwner,
        None => PickOutcome::NoLiveOwner,
    }
}

/// The primary of a partition in `claimed` ownership although it looks dead. Perhaps only gossip does not reach it: as
/// long as it answers the other owners, no other owner takes over. Until it answers a request, it gets one at a time.
#[cold]
fn pick_dead_primary(dispatcher: &Dispatcher, pool: &Pool, context: &PickContext<'_>) -> PickOutcome {
    let primary = context.owners.first().copied();
    let is_dead = |node: &NodeIndex| context.map.node(*node).is_some_and(|node| node.health == Health::Dead);
    let Some(node) = primary.filter(is_dead) else { return PickOutcome::NoLiveOwner };
    match pool.nodes.at(node).is_some_and(|node| node.may_be_tried_though_dead(dispatcher.now())) {
        true => PickOutcome::Owner { position: 0, node, why: PickReason::LooksDead },
        false => PickOutcome::NoLiveOwner,
    }
}
