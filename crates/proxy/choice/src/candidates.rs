//! The ordinary servers that may get a request, in their order:
//!
//! 1. the server of its [`Affinity`](crate::Affinity),
//! 2. the key's [interim backend](crate::ramp),
//! 3. the key's owners, with the [stand-in](Map::stand_in) behind the first one,
//! 4. the pool's other servers,
//! 5. the same in the backup pool.
//!
//! Without failover, the key's first owner is the only candidate of its pool.
//!
//! A server that keeps failing is *spared*: it moves to the end of items 1 to 3, or of item 4.
//!
//! Each attempt takes the first candidate that has not had the request. [`repeat`] says whether the request goes on.

use std::time::Duration;

use ringway_topology::{Map, NodeIndex, Partition, Phase, REPLICAS_MAX};

use crate::chooser::AffinityCause;
use crate::pick::{HealthView, NodeLoads, PickReason, stand_in};

/// The servers of a pool that a request may get.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// All servers: the request only reads, or has no key.
    AllServers,
    /// The key's owners, or one other server while all of them are dead: the request leaves state at its server.
    Owners,
}

/// The server that comes before the owners.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Preferred {
    /// The server.
    pub node: NodeIndex,
    /// The server has the client's session or room, and still responds. Its errors do not send the request elsewhere.
    pub has_session: bool,
}

/// What decides about the order of one pool's servers for one request.
#[derive(Debug)]
pub struct PoolOrder<'a, L> {
    /// The map of the pool.
    pub map: &'a Map,
    /// The partition of the key. Any partition for a request without a key.
    pub partition: Partition,
    /// Whether dead servers are left out.
    pub health: HealthView,
    /// The server that comes first.
    pub preferred: Option<Preferred>,
    /// The partition's [`Interim`](crate::ramp::Interim) backend.
    pub interim: Option<NodeIndex>,
    /// The servers that the request may get.
    pub reach: Reach,
    /// The request has a key, and the pool has no failover. This overrules all fields that name other servers.
    pub is_primary_only: bool,
    /// Which servers keep failing.
    pub loads: &'a L,
    /// Monotonic time.
    pub now: Duration,
}

/// The loads of a pool in which no backend keeps failing.
#[derive(Debug)]
pub struct WithoutLoads;

impl NodeLoads for WithoutLoads {
    fn outstanding(&self, _: NodeIndex) -> u32 {
        0
    }

    fn admits(&self, _: NodeIndex, _: Duration) -> bool {
        true
    }
}

/// A server that may get a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Candidate {
    /// The server.
    pub node: NodeIndex,
    /// The position among the key's owners. 0 for the preferred and the interim server; others are behind all owners.
    pub position: u8,
    /// Why the server has this place.
    pub why: PickReason,
}

/// One of the two pools of a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// The pool that the route or its table names.
    Own,
    /// The route's backup pool.
    Backup,
}

/// Why an attempt has no response for the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Setback {
    /// The request has reached no server.
    NotSent,
    /// The server may have executed the request, and its response is lost.
    NoResponse,
    /// The response has a status after which the route asks another server.
    Status,
}

/// What decides whether a request goes on after a [`Setback`].
#[derive(Debug, Clone, Copy)]
pub struct RepeatContext {
    /// The servers that the request may get.
    pub reach: Reach,
    /// A second copy of the request does no harm.
    pub is_idempotent: bool,
    /// The server has the client's session or room.
    pub is_at_session: bool,
    /// The pool has a candidate that has not had the request.
    pub has_untried: bool,
    /// `upstream.retries` and the retry budget allow a further attempt in this pool.
    pub has_retry: bool,
    /// The state of the route's other pool, if that has a candidate and has not had the request.
    pub other_pool: Option<PoolHealth>,
}

/// Whether any server of a pool passes its health checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PoolHealth {
    /// At least one does.
    Up,
    /// None does. The checks may be wrong.
    Down,
}

/// Where a request goes on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Repeat {
    /// In this pool. It takes a retry.
    SamePool,
    /// In the route's other pool.
    OtherPool,
}

/// All candidates of a request. A backup that is up comes first with `prefers_backup`, or if the own pool is down.
pub fn candidates<'o, L: NodeLoads>(
    own: &'o PoolOrder<'o, L>,
    backup: Option<&'o PoolOrder<'o, L>>,
    prefers_backup: bool,
) -> impl Iterator<Item = (Side, Candidate)> {
    let mut pools = [(Side::Own, Some(own)), (Side::Backup, backup)];
    let is_up = |pool: &PoolOrder<'_, L>| pool.pool_health() == PoolHealth::Up;
    // A drained server keeps its sessions.
    let session = own.preferred.filter(|it| it.has_session).and_then(|it| own.map.node(it.node));
    let is_own_up = is_up(own) || session.is_some_and(|node| !node.health.is_down());
    if backup.is_some_and(|backup| is_up(backup) && (prefers_backup || !is_own_up)) {
        pools.reverse();
    }
    pools
        .into_iter()
        .flat_map(|(side, pool)| pool.into_iter().flat_map(PoolOrder::servers).map(move |it| (side, it)))
}

/// Whether a request whose body can be sent again goes on, and where. Within a pool, [`verdict`](crate::verdict()) has
/// already made the attempts that follow [`Setback::NotSent`] and [`Setback::NoResponse`].
#[must_use]
pub fn repeat(setback: Setback, context: &RepeatContext) -> Option<Repeat> {
    let may_retry = setback == Setback::Status && context.has_retry;
    match setback {
        Setback::NotSent => context.other_pool.map(|_| Repeat::OtherPool),
        _ if !context.is_idempotent || context.is_at_session => None,
        _ if may_retry && context.has_untried => Some(Repeat::SamePool),
        _ if context.reach == Reach::AllServers && context.other_pool == Some(PoolHealth::Up) => {
            Some(Repeat::OtherPool)
        }
        _ => may_retry.then_some(Repeat::SamePool),
    }
}

impl<'a> PoolOrder<'a, WithoutLoads> {
    /// The order of all backends by the map alone.
    #[must_use]
    pub fn by_health(map: &'a Map, health: HealthView, partition: Partition) -> Self {
        Self {
            map,
            partition,
            health,
            preferred: None,
            interim: None,
            reach: Reach::AllServers,
            is_primary_only: false,
            loads: &WithoutLoads,
            now: Duration::ZERO,
        }
    }
}

impl<L: NodeLoads> PoolOrder<'_, L> {
    /// The candidates in this pool, each once.
    ///
    /// *Cost*: a pass over the owners. Further candidates cost a pass over the servers.
    pub fn servers(&self) -> impl Iterator<Item = Candidate> {
        self.servers_for(None)
    }

    /// [`Self::servers`] with the cause of [`Self::preferred`]. Without one, that server counts as a cookie's.
    pub(crate) fn servers_for(&self, cause: Option<AffinityCause>) -> impl Iterator<Item = Candidate> {
        let is_avoided = |candidate: &Candidate| {
            let has_session = self.preferred.is_some_and(|it| it.has_session && it.node == candidate.node);
            !has_session && self.loads.is_spared(candidate.node, self.now)
        };
        let others = std::iter::once_with(|| self.others().take(self.others_max())).flatten();
        let working = self.near(cause).filter(move |it| !is_avoided(it));
        working.chain(self.near(cause).filter(is_avoided)).chain(others)
    }

    /// Whether any server passes its checks and takes keys.
    #[must_use]
    pub fn pool_health(&self) -> PoolHealth {
        let is_up = self.map.nodes().iter().any(|node| node.phase == Phase::Active && !node.health.is_down());
        if is_up { PoolHealth::Up } else { PoolHealth::Down }
    }

    /// The preferred server, the interim backend, the owners and the stand-in, unless they are dead.
    pub(crate) fn near(&self, cause: Option<AffinityCause>) -> impl Iterator<Item = Candidate> {
        let owners = self.map.owners(self.partition);
        let first = [self.preferred.map(|it| it.node), self.interim, owners.primary(), self.stand_in()];
        (0..first.len() + owners.as_slice().len()).filter_map(move |at| {
            let node = first.get(at).copied().unwrap_or_else(|| Some(owners.as_slice()[at - first.len()]))?;
            let is_repeated = first[..at.min(first.len())].contains(&Some(node));
            let (position, why) = match owners.as_slice().iter().position(|owner| *owner == node) {
                // The primary needs no other reason.
                Some(0) => (0, PickReason::Primary),
                _ if self.preferred.is_some_and(|it| it.node == node) => {
                    (0, cause.map_or(PickReason::StickyCookie, AffinityCause::reason))
                }
                _ if self.interim == Some(node) => (0, PickReason::Interim),
                position => (position.unwrap_or(REPLICAS_MAX) as u8, PickReason::NextOwner),
            };
            let is_allowed = !self.is_primary_only || owners.primary() == Some(node);
            let is_candidate = is_allowed && !is_repeated && self.health.admits(self.map, node);
            is_candidate.then_some(Candidate { node, position, why })
        })
    }

    fn stand_in(&self) -> Option<NodeIndex> {
        self.map.stand_in(self.partition)
    }

    fn others_max(&self) -> usize {
        match self.reach {
            _ if self.is_primary_only => 0,
            Reach::AllServers => usize::MAX,
            Reach::Owners => usize::from(self.near(None).next().is_none()),
        }
    }

    /// The other servers. The first one stays the same as long as the map does, so a key keeps one server.
    fn others(&self) -> impl Iterator<Item = Candidate> {
        let (owners, count) = (self.map.owners(self.partition), self.map.nodes().len());
        let is_other = move |node: NodeIndex| {
            self.health.admits(self.map, node)
                && self.map.node(node).is_some_and(|entry| entry.phase == Phase::Active)
                && !owners.as_slice().contains(&node)
                && ![self.preferred.map(|it| it.node), self.interim, self.stand_in()].contains(&Some(node))
        };
        let nth = move |step| NodeIndex(((self.partition.0 as usize + step) % count) as u16);
        let all = move || (0..count).map(nth).filter(move |node| is_other(*node));
        let is_spared = |node: NodeIndex| self.loads.is_spared(node, self.now);
        let first = all().next().and_then(|_| stand_in(self.map, self.partition, is_other, is_spared));
        let rest = move |spared| all().filter(move |node| Some(*node) != first && is_spared(*node) == spared);
        let nodes = first.into_iter().chain(rest(false)).chain(rest(true));
        nodes.map(|node| Candidate { node, position: REPLICAS_MAX as u8, why: PickReason::StandIn })
    }
}

#[cfg(test)]
mod tests;
