//! The choice of a backend. Requests, rooms and `explain` all get theirs from [`Chooser::choose`].
//!
//! | pool | request | backend |
//! |---|---|---|
//! | ordinary backends | without a key | the one with the fewest open requests |
//! | | with a key, if the pool has no failover | the key's first owner, and no other backend |
//! | | an `any` read | an owner: the own zone first, then the less loaded of two |
//! | | all others | the first [candidate](mod@crate::candidates) that has not failed the request |
//! | storage nodes | an `any` read | an owner, as above |
//! | | all others, `derived` ownership | the first owner that is alive and has not failed the request |
//! | | all others, `claimed` ownership | the primary |
//!
//! An [`Affinity`] is the first candidate, and also comes before the choices by load. Its backend is passed if it is dead,
//! or if it keeps failing and has no [state](AffinityCause::has_state) of the client. A read is an `any` read only if its
//! route or its client says so.

use std::time::Duration;

use ringway_topology::{Health, Map, NodeEntry, NodeIndex, Ownership, Partition, Phase, ZoneName};

use crate::candidates::{Candidate, PoolOrder, Preferred, Reach, Side, WithoutLoads, candidates};
use crate::pick::{Access, HealthView, NodeLoads, PickContext, PickOutcome, PickReason, TriedOwners, pick};
use crate::usability::{Usability, usability};

/// Maximum number of backends among which the one with the fewest open requests is found.
const COMPARED_BACKENDS_MAX: usize = 64;

/// Everything that the choice of a backend depends on.
#[derive(Debug)]
pub struct Chooser<'a, S> {
    /// What the pool's backends are.
    pub kind: PoolKind,
    /// The map of the pool.
    pub map: &'a Map,
    /// Whether dead backends are left out.
    pub health: HealthView,
    /// What is known of the backends beyond the map.
    pub backends: &'a S,
    /// The partition of the key. Any partition for a request without a key.
    pub partition: Partition,
    /// The backend that keeps the partition during a slow start, or until its rooms move: see [`crate::ramp`].
    pub interim: Option<NodeIndex>,
    /// What the request does at its backend.
    pub request: RequestTraits,
    /// The backend that the request should get in place of its key's owner. Storage nodes ignore it.
    pub affinity: Option<Affinity>,
    /// What the request's earlier attempts have shown.
    pub failed: FailedAttempts<'a>,
    /// The router's own zone.
    pub zone: Option<&'a ZoneName>,
    /// Monotonic time.
    pub now: Duration,
    /// A random word, if [`RequestTraits::has_random_choice`].
    pub coin: u64,
}

/// What the backends of a pool are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PoolKind {
    /// Ordinary backends, of which only a key's first owner can serve that key.
    BackendsWithoutFailover,
    /// Ordinary backends with failover. Each one can stand in for another.
    Backends,
    /// Storage nodes that copy nothing to each other.
    DerivedNodes,
    /// Storage nodes that replicate their partitions.
    ClaimedNodes,
}

/// What a request does at its backend.
#[derive(Debug, Clone, Copy)]
pub struct RequestTraits {
    /// Whether the request writes, and how fresh a read must be.
    pub access: Access,
    /// The request has no key and needs none.
    pub is_keyless: bool,
    /// The request leaves state although it only reads, as a long connection does.
    pub is_stateful: bool,
}

/// A request's tie to one backend. `B` names that backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Affinity<B = NodeIndex> {
    /// The backend.
    pub backend: B,
    /// Why the request belongs there.
    pub cause: AffinityCause,
}

/// Why a request belongs to one backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AffinityCause {
    /// The client's sticky cookie names the backend.
    StickyCookie,
    /// The same, but the backend has been silent for this page. So the request passes it while it keeps failing.
    StickyCookieOfSilentPage,
    /// The backend has the key's long connections.
    Room,
    /// `busy` has chosen the backend by its load, or remembers it for the key.
    Busy,
    /// `spread` gives the backend a part of a hot key's reads.
    Spread,
}

/// What the failed attempts of a request have shown.
#[derive(Debug, Clone, Copy, Default)]
pub struct FailedAttempts<'a> {
    /// The ordinary backends that have failed, in the order of the attempts.
    pub backends: &'a [FailedBackend],
    /// The storage nodes that have failed, by their positions among the owners.
    pub owners: TriedOwners,
    /// The owners that a refusal has named, if their claim is newer than the map's.
    pub newer_owners: Option<&'a [NodeIndex]>,
    /// The request has been held for so long that a replica forwards this attempt to the primary.
    pub is_replica_forwarding: bool,
}

/// An ordinary backend that has failed a request.
#[derive(Debug, Clone, Copy)]
pub struct FailedBackend {
    /// The backend.
    pub node: NodeIndex,
    /// The attempt has had a connection.
    pub was_reached: bool,
}

/// What a request has seen of an ordinary backend, from the best prospect to the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LastAttempt {
    /// The backend has not failed the request.
    Untried,
    /// The backend has taken the request, and failed it.
    Reached,
    /// The request has got no connection.
    Unreached,
}

/// What is known of a pool's backends beyond its map. The defaults describe an idle proxy.
pub trait BackendStates: NodeLoads {
    /// The open requests by which requests without a key are balanced.
    fn open_requests(&self, node: NodeIndex) -> u32 {
        self.outstanding(node)
    }

    /// The weight for requests without a key. A slow start lowers it.
    fn weight(&self, node: &NodeEntry) -> u64 {
        node.weight.get().into()
    }

    /// Whether a backend is in its slow start, and does not take this partition's `any` reads yet. Other requests go to
    /// the interim backend first, and may fail over to this one.
    fn is_awaited(&self, _node: &NodeEntry, _partition: Partition) -> bool {
        false
    }

    /// Whether a backend takes requests and responds to none.
    fn is_hanging(&self, _node: NodeIndex) -> bool {
        false
    }

    /// Whether a primary that looks dead may get a request: it still responds, or has no other request.
    fn may_probe(&self, _node: NodeIndex) -> bool {
        true
    }
}

impl BackendStates for WithoutLoads {}

impl<'a, S: BackendStates> Chooser<'a, S> {
    /// The first attempt of a read of a key in this partition, without an affinity or an interim backend.
    #[inline]
    #[must_use]
    pub fn for_read(
        kind: PoolKind,
        (map, health): (&'a Map, HealthView),
        partition: Partition,
        backends: &'a S,
    ) -> Self {
        Self {
            kind,
            map,
            health,
            backends,
            partition,
            interim: None,
            request: RequestTraits { access: Access::ReadPrimary, is_keyless: false, is_stateful: false },
            affinity: None,
            failed: FailedAttempts::default(),
            zone: None,
            now: Duration::ZERO,
            coin: 0,
        }
    }

    /// Chooses the backend for the next attempt, with the reason.
    ///
    /// *Cost*: a few comparisons for a healthy primary. No allocation for a request with a key.
    #[inline]
    #[must_use]
    pub fn choose(&self) -> PickOutcome {
        match self.undisturbed_primary() {
            Some(node) => PickOutcome::Owner { position: 0, node, why: PickReason::Primary },
            None => self.choose_by_all_rules(),
        }
    }

    /// Which of a route's two pools gets the first attempt. `self` is the route's own pool. With `prefers_backup`, a
    /// backup that is up comes first: it has the key's room, or the request [would hang](Self::would_hang).
    #[must_use]
    pub fn first_pool(&self, backup: &Self, prefers_backup: bool) -> Side {
        if !self.may_leave_pool() {
            return Side::Own;
        }
        let own = self.order();
        let backup = backup.order();
        candidates(&own, Some(&backup), prefers_backup).next().map_or(Side::Own, |(side, _)| side)
    }

    /// Whether the route's other pool may get the request. A backup stands in for a whole pool, and never for one owner
    /// of a pool without failover.
    #[must_use]
    pub fn may_leave_pool(&self) -> bool {
        if !self.is_primary_only() {
            return true;
        }
        let owner = self.map.owners(self.partition).primary();
        let is_up = |node: &NodeEntry| node.phase == Phase::Active && !node.health.is_down();
        let mut backends = (0..).map(NodeIndex).zip(self.map.nodes());
        !backends.any(|(index, node)| Some(index) != owner && is_up(node))
    }

    /// Whether the request may get any backend of the pool, and would only time out at each of them.
    #[must_use]
    pub fn would_hang(&self, is_hanging: impl Fn(NodeIndex) -> bool) -> bool {
        let order = self.order();
        order.reach == Reach::AllServers && order.servers().all(|candidate| is_hanging(candidate.node))
    }

    /// Whether another backend could follow the owner at `position`. For ordinary backends: whether the pool has one.
    #[inline]
    #[must_use]
    pub fn has_alternative(&self, position: u8) -> bool {
        match self.kind {
            PoolKind::BackendsWithoutFailover => self.request.is_keyless && self.map.nodes().len() > 1,
            PoolKind::Backends => self.map.nodes().len() > 1,
            PoolKind::ClaimedNodes if self.request.access != Access::ReadAny => false,
            PoolKind::DerivedNodes | PoolKind::ClaimedNodes => {
                let row = self.map.owners(self.partition);
                let mut context = self.among(row.as_slice());
                context.tried.insert(position);
                context.others_left()
            }
        }
    }

    /// Whether one of the ordinary backends that the request may get is in this state.
    #[must_use]
    pub fn has_candidate(&self, state: LastAttempt) -> bool {
        self.order().servers().any(|candidate| self.last_attempt(candidate.node) == state)
    }

    /// The order of the ordinary backends, whatever attempts have failed.
    #[must_use]
    pub fn order(&self) -> PoolOrder<'a, S> {
        let preferred = self.affinity.map(|Affinity { backend, cause }| Preferred {
            node: backend,
            has_session: cause.has_state() && !self.backends.is_hanging(backend),
        });
        PoolOrder {
            map: self.map,
            partition: self.partition,
            health: self.health,
            preferred,
            interim: if self.request.has_random_choice() { None } else { self.interim },
            reach: self.request.reach(),
            is_primary_only: self.is_primary_only(),
            loads: self.backends,
            now: self.now,
        }
    }

    /// [`usability`] of one of the pool's backends. A dead backend has no load, and would attract all requests. So it
    /// is unusable even in panic mode.
    #[inline]
    #[must_use]
    pub fn usability(&self, node: NodeIndex) -> Usability {
        usability((self.map, HealthView::Trusted), node, self.backends, self.now)
    }

    fn is_primary_only(&self) -> bool {
        self.kind == PoolKind::BackendsWithoutFailover && !self.request.is_keyless
    }

    /// The fast path: the primary, if no rule can choose another backend.
    #[inline]
    fn undisturbed_primary(&self) -> Option<NodeIndex> {
        let primary = self.map.owners(self.partition).primary()?;
        let is_undisturbed = !self.request.has_random_choice()
            && self.affinity.is_none()
            && self.interim.is_none()
            && self.failed.is_empty()
            && self.health.admits(self.map, primary)
            && !self.backends.is_spared(primary, self.now);
        is_undisturbed.then_some(primary)
    }

    #[inline(never)]
    fn choose_by_all_rules(&self) -> PickOutcome {
        match self.kind {
            PoolKind::BackendsWithoutFailover | PoolKind::Backends => self.choose_backend(),
            PoolKind::DerivedNodes | PoolKind::ClaimedNodes => self.choose_node(),
        }
    }

    fn choose_backend(&self) -> PickOutcome {
        let has_failed = !self.failed.backends.is_empty();
        let by_load = if self.is_primary_only() {
            None
        } else if self.request.is_keyless && (self.affinity.is_none() || has_failed) {
            self.least_loaded_backend()
        } else if self.request.access == Access::ReadAny && self.affinity.is_none() && !has_failed {
            self.least_loaded_owner()
        } else {
            None
        };
        match by_load.or_else(|| self.best_candidate()) {
            Some(Candidate { node, position, why }) => PickOutcome::Owner { position, node, why },
            None if self.map.owners(self.partition).primary().is_none() => PickOutcome::NoOwner,
            None => PickOutcome::NoLiveOwner,
        }
    }

    /// The first candidate that has not failed the request. If all have, the first one that the request has reached.
    fn best_candidate(&self) -> Option<Candidate> {
        let order = self.order();
        let cause = self.affinity.map(|affinity| affinity.cause);
        let first_with = |state| order.servers_for(cause).find(|it| self.last_attempt(it.node) == state);
        [LastAttempt::Untried, LastAttempt::Reached, LastAttempt::Unreached].into_iter().find_map(first_with)
    }

    fn last_attempt(&self, node: NodeIndex) -> LastAttempt {
        match self.failed.backends.iter().rfind(|failed| failed.node == node) {
            None => LastAttempt::Untried,
            Some(FailedBackend { was_reached: true, .. }) => LastAttempt::Reached,
            Some(FailedBackend { was_reached: false, .. }) => LastAttempt::Unreached,
        }
    }

    /// The healthy, untried backend with the fewest open requests for its weight. Equal ones take turns at random.
    fn least_loaded_backend(&self) -> Option<Candidate> {
        struct Load {
            node: NodeIndex,
            weight: u64,
            open: u64,
        }
        let entries = self.map.nodes();
        let start = self.coin as usize % entries.len().max(1);
        let healthy = (start..entries.len()).chain(0..start).filter_map(|at| {
            let node = NodeIndex(at as u16);
            let is_healthy = self.usability(node) == Usability::AllRequests
                && self.last_attempt(node) == LastAttempt::Untried;
            is_healthy.then(|| Load {
                node,
                weight: self.backends.weight(&entries[at]),
                open: self.backends.open_requests(node).into(),
            })
        });
        let loads: Vec<Load> = healthy.take(COMPARED_BACKENDS_MAX).collect();
        // a/b < c/d is a*d < c*b.
        let compare = |a: &&Load, b: &&Load| (a.open * b.weight).cmp(&(b.open * a.weight));
        let least = loads.iter().min_by(compare)?;
        let equal = loads.iter().filter(|other| compare(other, &least).is_eq());
        let total_weight: u64 = equal.clone().map(|load| load.weight).sum();
        let mut turn = (self.coin >> 32) % total_weight.max(1);
        for load in equal {
            if turn < load.weight {
                return Some(Candidate { node: load.node, position: 0, why: PickReason::LeastConnections });
            }
            turn -= load.weight;
        }
        None
    }

    /// The owner for an `any` read. An owner whose slow start has not reached the partition comes last.
    fn least_loaded_owner(&self) -> Option<Candidate> {
        let row = self.map.owners(self.partition);
        let mut context = self.among(row.as_slice());
        for (position, owner) in (0..).zip(context.owners) {
            if self.map.node(*owner).is_some_and(|entry| self.backends.is_awaited(entry, self.partition)) {
                context.tried.insert(position);
            }
        }
        match pick(&context, self.backends) {
            PickOutcome::Owner { position, node, why } => Some(Candidate { node, position, why }),
            PickOutcome::NoOwner | PickOutcome::NoLiveOwner => None,
        }
    }

    fn choose_node(&self) -> PickOutcome {
        let row = self.map.owners(self.partition);
        let context = self.among(row.as_slice());
        let outcome = pick(&context, self.backends);
        if self.kind != PoolKind::ClaimedNodes {
            return outcome;
        }
        let Some(&primary) = context.owners.first() else { return outcome };
        let looks_dead = self.map.node(primary).is_some_and(|entry| entry.health == Health::Dead);
        if self.failed.is_replica_forwarding {
            PickOutcome::Owner { position: 0, node: primary, why: PickReason::Detour }
        } else if outcome == PickOutcome::NoLiveOwner && looks_dead && self.backends.may_probe(primary) {
            // Perhaps only gossip does not reach the primary. While its replicas do, none of them takes over.
            PickOutcome::Owner { position: 0, node: primary, why: PickReason::LooksDead }
        } else {
            outcome
        }
    }

    /// The choice among the owners of a newer claim, or else among those of the map.
    #[inline]
    fn among<'o>(&'o self, map_owners: &'o [NodeIndex]) -> PickContext<'o> {
        PickContext {
            map: self.map,
            owners: self.failed.newer_owners.unwrap_or(map_owners),
            access: self.request.access,
            health: self.health,
            tried: self.failed.owners,
            zone: self.zone,
            now: self.now,
            coin: self.coin,
        }
    }
}

impl PoolKind {
    /// The kind of a pool with this map. `is_plain`: its backends know nothing of ringway.
    #[inline]
    #[must_use]
    pub fn of(map: &Map, is_plain: bool, has_failover: bool) -> Self {
        match map.settings().ownership {
            _ if is_plain && !has_failover => Self::BackendsWithoutFailover,
            _ if is_plain => Self::Backends,
            Ownership::Derived => Self::DerivedNodes,
            Ownership::Claimed => Self::ClaimedNodes,
        }
    }
}

impl RequestTraits {
    /// Whether the load decides about the backend, so that two choices may differ.
    #[inline]
    #[must_use]
    pub fn has_random_choice(self) -> bool {
        self.is_keyless || self.access == Access::ReadAny
    }

    /// The ordinary backends that the request may get.
    #[must_use]
    pub fn reach(self) -> Reach {
        match self.access {
            _ if self.is_keyless => Reach::AllServers,
            Access::Write => Reach::Owners,
            _ if self.is_stateful => Reach::Owners,
            _ => Reach::AllServers,
        }
    }
}

impl AffinityCause {
    /// Whether the backend has the client's session or room. Its error responses then send no request elsewhere.
    #[inline]
    #[must_use]
    pub fn has_state(self) -> bool {
        matches!(self, Self::StickyCookie | Self::Room)
    }

    pub(crate) fn reason(self) -> PickReason {
        match self {
            Self::StickyCookie | Self::StickyCookieOfSilentPage => PickReason::StickyCookie,
            Self::Room => PickReason::Room,
            Self::Busy => PickReason::Busy,
            Self::Spread => PickReason::Spread,
        }
    }
}

impl FailedAttempts<'_> {
    #[inline]
    fn is_empty(&self) -> bool {
        self.backends.is_empty()
            && self.owners == TriedOwners::default()
            && self.newer_owners.is_none()
            && !self.is_replica_forwarding
    }
}

#[cfg(test)]
mod tests;
