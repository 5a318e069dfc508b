//! The choice of a node for the next attempt of a request.

use std::rc::Rc;
use std::time::Duration;

use ringway_route::{
    Access, PickContext, PickOutcome, PickReason, Reason, Verdict, pick, pick_stand_in, verdict,
};
use ringway_topology::{Epoch, Health, Map, NodeIndex, Ownership};

use crate::dispatcher::Dispatcher;
use crate::nodes::Node;
use crate::pool::Pool;
use crate::request::RoutedRequest;

/// The owner chosen for one attempt.
#[derive(Debug)]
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
    /// At least one other owner can be tried if this attempt fails.
    pub others_left: bool,
    /// `node` is not the owner at `position`, and has to forward the request to it.
    pub is_detour: bool,
}

/// Loads the snapshot once, copies out the partition's owners and epoch, and picks the owner for the next attempt.
///
/// # Errors
/// The verdict if no owner can be tried.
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
        let is_free_choice = request.progress.is_keyless
            && pool.is_plain
            && (request.preferred_server.is_none() || request.progress.attempts > 0);
        let chosen_owners = match is_free_choice {
            true => least_loaded(dispatcher, request, map),
            false => request.preferred_owners(map, owners),
        };
        let owners = chosen_owners.as_deref().unwrap_or(owners);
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
        let mut outcome = pick(&context, &*pool.nodes);
        if outcome == PickOutcome::NoLiveOwner {
            outcome = match claimed {
                true => pick_dead_primary(dispatcher, pool, &context),
                false if may_use_stand_in(request) => {
                    pick_stand_in(&context, request.partition, &*pool.nodes)
                }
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
        let Some(node) = pool.nodes.at(node) else { return Err(Verdict::Fail(Reason::Internal)) };
        if pool.is_plain && node.pool.outstanding() >= dispatcher.requests_per_node_max {
            return Err(Verdict::Fail(Reason::Overloaded));
        }
        let is_sticky = chosen_owners.is_some() && !is_free_choice && position == 0;
        request.progress.pick_reason = Some(if is_sticky { PickReason::StickyCookie } else { why });
        let others_left = match request.progress.is_keyless {
            true => may_choose_again(request, map),
            false => context.others_left(),
        };
        let needs_primary = claimed && !is_any_read && !request.progress.is_forwarded;
        let detour = if needs_primary && node.is_out_of_reach(|| dispatcher.now()) {
            pool.nodes.detour_to(&node, dispatcher.random_word())
        } else {
            None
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

/// Whether a request without a key may have a further attempt. It can choose a server twice, so a count must end it.
#[cold]
fn may_choose_again(request: &RoutedRequest<'_>, map: &Map) -> bool {
    const SPARE_ATTEMPTS: usize = 16;
    map.nodes().len() > 1 && (request.progress.attempts as usize) < map.nodes().len() + SPARE_ATTEMPTS
}

/// The server for a request without a key, in place of its partition's owners.
#[cold]
fn least_loaded(dispatcher: &Dispatcher, request: &RoutedRequest<'_>, map: &Map) -> Option<Vec<NodeIndex>> {
    let failed = request.progress.node.as_ref().map(|node| &node.id);
    let server = request.pool.least_loaded(map, failed, dispatcher.now(), dispatcher.random_word());
    server.map(|server| vec![server])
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

/// Whether a server that does not own the key may get the request when all owners are dead. A value that such a server
/// took would not be found again.
#[cold]
fn may_use_stand_in(request: &RoutedRequest<'_>) -> bool {
    request.pool.is_plain && (request.is_safe() || request.pool.ask_former_owner.is_none())
}
