//! Chooses which of a partition's owners gets the next attempt.

use std::time::Duration;

use ringway_topology::{Health, Map, NodeEntry, NodeIndex, Ownership, Partition, Phase, ZoneName};

/// Default of [`crate::OutlierOptions::dead_percent_max`].
pub const DEAD_PERCENT_MAX: u32 = 30;

/// Maximum number of partitions that are examined to find a stand-in.
const STAND_IN_TRIES_MAX: u64 = 1_024;

/// How a request accesses its partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// A write. Only the primary orders writes.
    Write,
    /// A read that must return what the primary would return.
    ReadPrimary,
    /// A read from any owner, preferably a near one with little load.
    ReadAny,
}

/// Whether the membership's view of health is used to choose among owners.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HealthView {
    /// Dead nodes are not tried.
    Trusted,
    /// Too many nodes look dead at once, see [`HealthView::judge`]: dead nodes are tried, too.
    Ignored,
}

impl HealthView {
    /// [`Self::judge`] with [`DEAD_PERCENT_MAX`].
    #[must_use]
    pub fn of(map: &Map) -> Self {
        Self::judge(map, DEAD_PERCENT_MAX)
    }

    /// Whether a node may be tried, by its health. A node that left the cluster is never tried, even if health is
    /// ignored.
    #[inline]
    #[must_use]
    pub fn admits(self, map: &Map, node: NodeIndex) -> bool {
        match map.node(node).map(|n| n.health) {
            Some(Health::Alive | Health::Suspect | Health::Unknown) => true,
            Some(Health::Dead) => self == Self::Ignored,
            Some(Health::Left) | None => false,
        }
    }

    /// Decides whether a map's health can be trusted. If all nodes look dead at once, or more than `dead_percent_max`
    /// of them, this process is probably cut off, or its checks are wrong. A single dead node among others never counts
    /// as too many, although one of three is 33 %. Nodes that left the cluster are not counted. A drained or evicted node
    /// counts only while it can still serve partitions: if it is not dead, in `claimed` ownership.
    ///
    /// *Cost*: one pass over the nodes; once per map, not per request.
    #[must_use]
    pub fn judge(map: &Map, dead_percent_max: u32) -> Self {
        let (mut nodes, mut dead) = (0, 0);
        let is_derived = map.settings().ownership == Ownership::Derived;
        let is_gone =
            |node: &NodeEntry| node.phase == Phase::Leaving && (is_derived || node.health == Health::Dead);
        for node in map.nodes().iter().filter(|node| !is_gone(node)) {
            nodes += u32::from(node.health != Health::Left);
            dead += u32::from(node.health == Health::Dead);
        }
        let is_above_limit = dead > 1 && dead * 100 > nodes * dead_percent_max;
        if is_above_limit || (dead > 0 && dead == nodes) { Self::Ignored } else { Self::Trusted }
    }
}

/// What a worker knows of its nodes beyond the map.
pub trait NodeLoads {
    /// Number of this worker's requests that are in flight at the node.
    fn outstanding(&self, node: NodeIndex) -> u32;
    /// Whether an `any` read may go to the node: it is not ejected as an outlier ([`crate::OutlierDetector::admits`]).
    fn admits(&self, node: NodeIndex, now: Duration) -> bool;
    /// Whether the node gets no request while another owner answers: it is an ordinary server that only fails
    /// ([`crate::OutlierDetector::is_spared`]).
    fn is_spared(&self, _node: NodeIndex, _now: Duration) -> bool {
        false
    }
}

/// The positions in a list of owners that were already tried, one bit each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TriedOwners(u8);

impl TriedOwners {
    /// Marks a position.
    pub fn insert(&mut self, position: u8) {
        self.0 |= 1 << (position & 7);
    }

    /// Whether the position was tried.
    #[must_use]
    pub fn contains(self, position: u8) -> bool {
        self.0 & (1 << (position & 7)) != 0
    }
}

/// Everything that the choice of an owner depends on.
#[derive(Debug, Clone, Copy)]
pub struct PickContext<'a> {
    /// The map that the attempt uses.
    pub map: &'a Map,
    /// The partition's owners, primary first.
    pub owners: &'a [NodeIndex],
    /// How the request accesses the partition.
    pub access: Access,
    /// Whether dead nodes are left out.
    pub health: HealthView,
    /// Owners that already failed this request. They are tried again only if no other owner is left.
    pub tried: TriedOwners,
    /// The router's own zone.
    pub zone: Option<&'a ZoneName>,
    /// Monotonic time.
    pub now: Duration,
    /// A random word.
    pub coin: u64,
}

/// The owner for an attempt, or why there is none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PickOutcome {
    /// Send the request to this owner.
    Owner {
        /// Position in the list of owners; 0 is the primary.
        position: u8,
        /// The node.
        node: NodeIndex,
        /// Why this owner was chosen, for `explain`.
        why: PickReason,
    },
    /// The partition has no owner.
    NoOwner,
    /// Every owner that is allowed for this access is dead or has left the cluster.
    NoLiveOwner,
}

/// Why an owner was chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PickReason {
    /// It is the primary.
    Primary,
    /// The owners before this one are dead, keep failing, or failed this request.
    NextOwner,
    /// It ranks best for an `any` read, by health first and by zone second. If several owners rank equally, two of
    /// them are picked at random, and the one with fewer requests in flight is chosen.
    LeastOutstanding,
    /// No other owner could be tried.
    OnlyOwner,
    /// All owners are dead or have failed this request, so another server gets it.
    StandIn,
    /// The client's sticky cookie names it.
    StickyCookie,
    /// It looks dead, but it is still the primary of the partition.
    LooksDead,
    /// The primary cannot be reached from here, so this node forwards the request to it.
    Detour,
    /// It keeps the partition during a slow start, or until the partition's rooms move.
    Interim,
    /// The key is hot, and its own backend has more than its share of the requests.
    Spread,
    /// It has the key's long connections.
    Room,
    /// `busy` has chosen it by its load, or remembers it for the key.
    Busy,
    /// The request has no key, and this backend has the fewest open requests for its weight.
    LeastConnections,
}

impl PickOutcome {
    /// The chosen node.
    #[must_use]
    pub fn node(self) -> Option<NodeIndex> {
        match self {
            Self::Owner { node, .. } => Some(node),
            Self::NoOwner | Self::NoLiveOwner => None,
        }
    }
}

impl PickReason {
    /// The reason in words, for `explain`.
    #[must_use]
    pub const fn words(self) -> &'static str {
        match self {
            Self::Primary => "primary",
            Self::NextOwner => "next owner",
            Self::LeastOutstanding => "own zone first, then the less loaded of two",
            Self::OnlyOwner => "only owner that can be tried",
            Self::StandIn => "all owners are down",
            Self::StickyCookie => "named by the sticky cookie",
            Self::Room => "has the key's open connections",
            Self::Busy => "chosen or remembered by `busy`",
            Self::LeastConnections => "fewest open requests",
            Self::LooksDead => "still the primary, although it looks dead",
            Self::Interim => "keeps the key until its turn to move",
            Self::Spread => "takes a part of this hot key, by `spread`",
            Self::Detour => "forwards to the primary, which cannot be reached from here",
        }
    }
}

impl PickContext<'_> {
    /// The owners allowed for the access. In `claimed` ownership only the primary takes writes and primary reads. In
    /// `derived` ownership no node orders writes, and the next owner replaces a dead one.
    fn owners_for_access(&self) -> &[NodeIndex] {
        let is_any_allowed =
            self.access == Access::ReadAny || self.map.settings().ownership == Ownership::Derived;
        let count = if is_any_allowed { self.owners.len() } else { self.owners.len().min(1) };
        &self.owners[..count]
    }

    fn is_eligible(&self, node: NodeIndex) -> bool {
        self.health.admits(self.map, node)
    }

    /// Whether an owner is left that has not failed this request.
    #[must_use]
    pub fn others_left(&self) -> bool {
        self.candidates().any(|(position, _)| !self.tried.contains(position))
    }

    fn candidates(&self) -> impl Iterator<Item = (u8, NodeIndex)> + '_ {
        let numbered =
            self.owners_for_access().iter().enumerate().map(|(position, node)| (position as u8, *node));
        numbered.filter(|(_, node)| self.is_eligible(*node))
    }
}

/// Chooses an owner for the next attempt.
///
/// *Invariants*: the chosen node is one of `owners` and is allowed for the access. The last live owner is chosen even
/// if it is ejected or spared. An ejection alone never changes the owner that gets a write.
///
/// *Cost*: one pass over at most seven owners; a few passes for `any` reads. No allocation.
#[must_use]
pub fn pick(context: &PickContext<'_>, loads: &impl NodeLoads) -> PickOutcome {
    if context.owners.is_empty() {
        return PickOutcome::NoOwner;
    }
    match context.access {
        Access::Write | Access::ReadPrimary => pick_in_order(context, loads),
        Access::ReadAny => pick_least_loaded(context, loads),
    }
}

/// The first eligible owner of another partition.
pub(crate) fn stand_in(
    map: &Map,
    partition: Partition,
    is_eligible: impl Fn(NodeIndex) -> bool,
    is_spared: impl Fn(NodeIndex) -> bool,
) -> Option<NodeIndex> {
    // Neighbours may have the same owners, so the steps are wide (Fibonacci hashing).
    let count = u64::from(map.settings().partitions.get());
    let nth = |step: u64| Partition(((u64::from(partition.0) + step * 0x9e37_79b1) % count) as u32);
    (1..STAND_IN_TRIES_MAX).map(|step| map.owners(nth(step))).find_map(|owners| {
        owners
            .as_slice()
            .iter()
            .copied()
            .filter(|node| is_eligible(*node))
            .min_by_key(|node| is_spared(*node))
    })
}

fn pick_in_order(context: &PickContext<'_>, loads: &impl NodeLoads) -> PickOutcome {
    let mut untried = context.candidates().filter(|(position, _)| !context.tried.contains(*position));
    let first = untried.next();
    let chosen = match first {
        Some((_, node)) if loads.is_spared(node, context.now) => {
            untried.find(|(_, node)| !loads.is_spared(*node, context.now)).or(first)
        }
        first => first.or_else(|| context.candidates().next()),
    };
    match chosen {
        Some((0, node)) => PickOutcome::Owner { position: 0, node, why: PickReason::Primary },
        Some((position, node)) => PickOutcome::Owner { position, node, why: PickReason::NextOwner },
        None => PickOutcome::NoLiveOwner,
    }
}

/// The rank of an owner for an `any` read. The lowest rank wins; among owners of equal rank, the less loaded of two
/// random ones wins.
fn rank(context: &PickContext<'_>, loads: &impl NodeLoads, position: u8, node: NodeIndex) -> u8 {
    let entry = context.map.node(node);
    let is_other_zone = match (context.zone, entry) {
        (Some(zone), Some(entry)) => *zone != entry.zone,
        _ => false,
    };
    let is_unhealthy = entry.is_some_and(|n| matches!(n.health, Health::Suspect | Health::Dead));
    let is_ejected = !loads.admits(node, context.now);
    // From the worst criterion to the mildest: the owner failed this request, is ejected, is suspect or dead, is in
    // another zone.
    u8::from(context.tried.contains(position)) << 3
        | u8::from(is_ejected) << 2
        | u8::from(is_unhealthy) << 1
        | u8::from(is_other_zone)
}

fn pick_least_loaded(context: &PickContext<'_>, loads: &impl NodeLoads) -> PickOutcome {
    let ranked = || {
        context.candidates().map(|(position, node)| (rank(context, loads, position, node), position, node))
    };
    let Some(best) = ranked().map(|(rank, ..)| rank).min() else { return PickOutcome::NoLiveOwner };
    let equal_count = ranked().filter(|(rank, ..)| *rank == best).count();
    let choose = |nth: usize| ranked().filter(|(rank, ..)| *rank == best).nth(nth);
    let first = (context.coin % equal_count as u64) as usize;
    let Some((_, position, node)) = choose(first) else { return PickOutcome::NoLiveOwner };
    if equal_count == 1 {
        let is_only_candidate = context.candidates().count() == 1;
        let why = if is_only_candidate { PickReason::OnlyOwner } else { PickReason::LeastOutstanding };
        return PickOutcome::Owner { position, node, why };
    }
    // The second random owner must differ from the first.
    let step = 1 + ((context.coin >> 32) % (equal_count as u64 - 1)) as usize;
    let less_loaded = choose((first + step) % equal_count)
        .filter(|(_, _, other)| loads.outstanding(*other) < loads.outstanding(node));
    let (position, node) = less_loaded.map_or((position, node), |(_, position, node)| (position, node));
    PickOutcome::Owner { position, node, why: PickReason::LeastOutstanding }
}

#[cfg(test)]
mod tests;
