//! Gives the pure [`Chooser`] a worker's facts, and makes an [`AttemptTarget`] of its choice.

use std::rc::Rc;

use ringway_choice::chooser::{FailedAttempts, FailedBackend};
use ringway_choice::verdict::verdict_without_owner;
use ringway_choice::{Affinity, Chooser, HealthView, PickOutcome, PickReason, PoolKind, Reason, Verdict};
use ringway_dispatch::metrics::Diversion;
use ringway_dispatch::{Dispatcher, Node, WorkerView};
use ringway_topology::{Epoch, Map, Ownership};

use crate::attempts::detour;
use crate::request::RoutedRequest;

/// The owner chosen for one attempt.
#[derive(Debug, Clone)]
pub(crate) struct AttemptTarget {
    /// The node that gets the request.
    pub(crate) node: Rc<Node>,
    /// The position of the owner in the partition's list of owners.
    pub(crate) position: u8,
    /// The epoch of the claim that names this owner.
    pub(crate) epoch: Epoch,
    /// The epoch in the map that the target was chosen by. Lower than `epoch` if a refusal named a newer claim.
    pub(crate) map_epoch: Epoch,
    /// Identifies the map that the target was chosen by.
    pub(crate) map_stamp: u64,
    /// The cluster's ownership is `claimed`: the node keeps to the whole node contract.
    pub(crate) claimed: bool,
    /// At least one other owner can be tried if this attempt fails. For ordinary servers: the pool has another one.
    pub(crate) others_left: bool,
    /// `node` is not the owner at `position`, and has to forward the request to it.
    pub(crate) is_detour: bool,
    /// Why `node` is not the backend that owns the key. `None` if it is, and for a read that any owner may serve.
    pub(crate) diversion: Option<Diversion>,
}

/// Chooses the backend for the next attempt, and the way to it. The snapshot of the map is loaded once.
///
/// # Errors
/// The verdict if no backend can be tried.
#[inline]
pub(crate) fn choose(
    dispatcher: &Dispatcher,
    request: &mut RoutedRequest<'_>,
) -> Result<AttemptTarget, Verdict> {
    let pool = request.pool;
    if !pool.is_ready() {
        return Err(Verdict::Hold { cause: Reason::NotReady });
    }
    if request.progress.is_keyless {
        request.choose_any_partition(dispatcher);
    }
    pool.with_map_and_health(|map, map_stamp, health| {
        if map.settings().ownership == Ownership::Claimed {
            request.relocate(map);
        }
        let view = WorkerView { dispatcher, pool };
        let failed_backends = request.failed_backends(map);
        let newer_claim = request.newer_owners(map);
        let newer_owners = newer_claim.as_ref().map(|(owners, _)| owners.as_slice());
        let mut chooser = request.chooser(&view, (map, health), &failed_backends);
        let claimed = chooser.kind == PoolKind::ClaimedNodes;
        let is_held = claimed && request.held.is_some();
        let replica = if is_held { detour::through_replica(request, map, newer_owners) } else { None };
        chooser.failed.newer_owners = newer_owners;
        chooser.failed.is_replica_forwarding = replica.is_some();
        if chooser.request.has_random_choice() {
            chooser.coin = dispatcher.random_word();
        }

        let outcome = chooser.choose();
        let PickOutcome::Owner { position, node: index, why } = outcome else {
            return Err(verdict_without_owner(outcome, claimed).unwrap_or(Verdict::Fail(Reason::Internal)));
        };
        request.is_at_session =
            chooser.affinity.is_some_and(|it| it.cause.has_state() && it.backend == index);
        let Some(node) = pool.nodes.at(index) else { return Err(Verdict::Hold { cause: Reason::NotReady }) };
        if pool.is_plain && node.pool.outstanding() >= dispatcher.requests_per_node_max {
            return Err(Verdict::Fail(Reason::Overloaded));
        }

        let forwarder =
            replica.or_else(|| detour::forwarder(dispatcher, request, chooser.kind, &node, health));
        let is_detour = forwarder.is_some();
        request.progress.pick_reason = Some(if is_detour { PickReason::Detour } else { why });
        let diversion = match why {
            _ if is_detour => Some(Diversion::Detour),
            PickReason::Primary => None,
            _ if request.progress.is_keyless || map.owners(request.partition).primary() == Some(index) => {
                None
            }
            _ => diversion_of(why),
        };
        let map_epoch = map.epoch(request.partition);
        Ok(AttemptTarget {
            node: forwarder.unwrap_or(node),
            position,
            epoch: newer_claim.as_ref().map_or(map_epoch, |(_, epoch)| *epoch),
            map_epoch,
            map_stamp,
            claimed,
            others_left: chooser.has_alternative(position),
            is_detour,
            diversion,
        })
    })
}

/// What the choice of another backend than the primary counts as.
fn diversion_of(why: PickReason) -> Option<Diversion> {
    match why {
        PickReason::NextOwner | PickReason::StandIn => Some(Diversion::Failover),
        PickReason::Detour => Some(Diversion::Detour),
        PickReason::Interim => Some(Diversion::SlowStart),
        PickReason::StickyCookie | PickReason::Room => Some(Diversion::Session),
        PickReason::Spread | PickReason::Busy => Some(Diversion::Load),
        PickReason::Primary
        | PickReason::LooksDead
        | PickReason::LeastOutstanding
        | PickReason::OnlyOwner
        | PickReason::LeastConnections => None,
    }
}

impl RoutedRequest<'_> {
    /// Asks the chooser about the request's ordinary backends. `ask` also gets the stamp of the map.
    pub(crate) fn with_chooser<T>(
        &self,
        dispatcher: &Dispatcher,
        ask: impl FnOnce(&Chooser<'_, WorkerView<'_>>, u64) -> T,
    ) -> T {
        self.pool.with_map_and_health(|map, map_stamp, health| {
            let view = WorkerView { dispatcher, pool: self.pool };
            ask(&self.chooser(&view, (map, health), &self.failed_backends(map)), map_stamp)
        })
    }

    #[inline(always)]
    fn chooser<'a>(
        &self,
        view: &'a WorkerView<'a>,
        (map, health): (&'a Map, HealthView),
        failed_backends: &'a [FailedBackend],
    ) -> Chooser<'a, WorkerView<'a>> {
        let WorkerView { dispatcher, pool } = *view;
        let mut chooser = Chooser::for_read(pool.kind(map), (map, health), self.partition, view);
        chooser.request = self.traits();
        chooser.failed =
            FailedAttempts { backends: failed_backends, owners: self.tried, ..FailedAttempts::default() };
        chooser.zone = dispatcher.zone.as_ref();
        // The way to a storage node's primary does not depend on the time.
        if pool.is_plain || chooser.request.has_random_choice() {
            chooser.now = dispatcher.now();
        }
        if pool.ramp.is_running() {
            let interim = pool.ramp.interim((map, health), self.partition, self.follows_rooms);
            chooser.interim = interim.map(|interim| interim.node);
        }
        if let Some(Affinity { backend, cause }) = self.affinity {
            let listed = backend.find(map, map.owners(self.partition).as_slice());
            chooser.affinity = listed.map(|backend| Affinity { backend, cause });
        }
        chooser
    }
}
