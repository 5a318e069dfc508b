//! Partitions follow a change one by one, each after its own [`delay`]. Until then, a partition has an [`Interim`] backend.
//!
//! | change | the delays are spread over |
//! |---|---|
//! | a backend begins to serve, and *warms* | the pool's `slow_start` |
//! | the list changes while the pool has rooms | [`MOVE_SPREAD`] |
//!
//! *Invariant.* An interim backend only comes before the other candidates, so a ramp never fails or holds a request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringway_topology::{Map, NodeEntry, NodeId, NodeIndex, Partition, Phase};

use crate::candidates::PoolOrder;
use crate::pick::HealthView;
use crate::room::delay;

/// The time over which the rooms of a changed list move.
pub const MOVE_SPREAD: Duration = Duration::from_secs(10);
/// For requests without a key, a warming backend has at least this share of its weight.
const WEIGHT_PERCENT_MIN: u32 = 10;
/// Maximum number of earlier maps for each kind of change, and of the bytes of their owners.
const EARLIER_MAPS_MAX: usize = 256;
const EARLIER_BYTES_MAX: usize = 32 << 20;

/// The changes of one pool that some partitions have not followed yet.
#[derive(Debug, Clone, Default)]
pub struct Ramp {
    slow_start: Duration,
    map: Option<Arc<Map>>,
    warming: BTreeMap<NodeId, Warming>,
    /// One warming for each map that has begun some. The oldest comes first.
    starts: Vec<Warming>,
    /// Counts maps and refusals.
    changes: u64,
    /// The maps before the last changes of the list, and when each was replaced. The newest one comes last.
    room_moves: Vec<(Arc<Map>, Duration)>,
    /// When a map was last replaced in which no backend served.
    outage_ended_at: Option<Duration>,
    ends_at: Duration,
}

#[derive(Debug, Clone)]
struct Warming {
    since: Duration,
    length: Duration,
    /// [`Ramp::changes`] at the start. Orders warmings whose times are equal.
    change: u64,
    /// The map before the start, which says where the keys are. `None`: at their next candidates.
    before: Option<Arc<Map>>,
    has_refused: bool,
}

/// The backend that keeps a partition until the partition's delay is over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Interim {
    /// The backend.
    pub node: NodeIndex,
    /// The rest of the delay.
    pub moves_in: Duration,
    /// The awaited backend has refused a connection, and may still be down.
    pub is_after_refusal: bool,
}

impl Ramp {
    /// Sets the length of warmings. A running warming never gets longer, because its keys would move back.
    pub fn set_slow_start(&mut self, now: Duration, slow_start: Duration) {
        self.slow_start = slow_start;
        self.warming.values_mut().for_each(|it| it.length = it.length.min(slow_start));
        self.settle(now);
    }

    /// Takes the pool's newest map. The backends of a first list are warm.
    pub fn follow(&mut self, now: Duration, map: &Arc<Map>, has_rooms: bool) {
        let is_comparable = |it: &Arc<Map>| !it.nodes().is_empty() && it.settings() == map.settings();
        let Some(before) = self.map.replace(Arc::clone(map)).filter(is_comparable) else {
            return *self = Self { slow_start: self.slow_start, map: self.map.take(), ..Self::default() };
        };
        let maps_max = (EARLIER_BYTES_MAX / before.claims().bytes().max(1)).clamp(1, EARLIER_MAPS_MAX);
        if before.digest() != map.digest() {
            self.room_moves.push((Arc::clone(&before), now));
            let kept = if has_rooms { maps_max } else { 0 };
            self.room_moves.drain(..self.room_moves.len().saturating_sub(kept));
        }
        self.changes += 1;
        let has_space = self.starts.len() < maps_max;
        if !before.nodes().iter().any(serves) {
            self.outage_ended_at = Some(now);
        }
        // If all checks have failed together, no key has moved, and no backend is warmer than another.
        let follows_outage = self.outage_ended_at.is_some_and(|at| now < at + self.slow_start);
        let was_warm = |it: &NodeEntry| serves(it) || (follows_outage && it.phase == Phase::Active);
        for node in map.nodes().iter().filter(|node| serves(node)) {
            if !before.node_by_id(&node.id).is_some_and(|(_, it)| was_warm(it) && it.data == node.data) {
                let warming = self.new_warming(now, has_space.then(|| Arc::clone(&before)));
                self.warming.insert(node.id.clone(), warming);
            }
        }
        self.settle(now);
    }

    /// Starts a backend's warming anew, because it has refused a connection. A quick restart fails no health check.
    pub fn record_refusal(&mut self, now: Duration, id: &NodeId) {
        self.changes += 1;
        let running = self.warming.remove(id).filter(|it| now < it.end());
        let warming = self.new_warming(now, running.and_then(|it| it.before));
        self.warming.insert(id.clone(), Warming { has_refused: true, ..warming });
        self.settle(now);
    }

    /// Whether a partition may still wait.
    #[must_use]
    pub fn is_running(&self, now: Duration) -> bool {
        now < self.ends_at
    }

    /// The elapsed share of a backend's warming. `None`: the backend is warm.
    #[must_use]
    pub fn percent(&self, now: Duration, id: &NodeId) -> Option<u32> {
        let warming = self.warming.get(id).filter(|it| now < it.end())?;
        Some((now.saturating_sub(warming.since).as_nanos() * 100 / warming.length.as_nanos()) as u32)
    }

    /// A backend's weight for requests without a key, in hundredths.
    #[must_use]
    pub fn weight(&self, now: Duration, node: &NodeEntry) -> u64 {
        u64::from(node.weight.get() * self.percent(now, &node.id).unwrap_or(100).max(WEIGHT_PERCENT_MIN))
    }

    /// Whether a backend warms, and does not take this partition yet.
    #[must_use]
    pub fn is_awaited(&self, now: Duration, id: &NodeId, partition: Partition) -> bool {
        self.warming.get(id).is_some_and(|it| now < it.moment(partition))
    }

    /// The backend of a partition that waits. `follows_rooms`: the partition also waits after a change of the list.
    #[must_use]
    pub fn interim(
        &self,
        now: Duration,
        (map, health): (&Map, HealthView),
        partition: Partition,
        follows_rooms: bool,
    ) -> Option<Interim> {
        let usable = |earlier: &Map, node: NodeIndex| {
            map.node_by_id(&earlier.node(node)?.id).filter(|(index, _)| health.admits(map, *index))
        };
        let awaited =
            |node: NodeIndex| self.warming.get(&map.node(node)?.id).filter(|it| now < it.moment(partition));
        let of_rooms = follows_rooms.then(|| self.room_move(now, map, partition)).flatten();
        // The bound of the load also moves keys between other backends. These keys wait, too.
        let start = self.starts.iter().find(|it| now < it.moment(partition));
        let start = start.filter(|it| of_rooms.is_none_or(|(_, replaced)| it.since < *replaced));
        let unmoved = start.and_then(|start| {
            let earlier = start.before.as_deref()?;
            let (node, entry) =
                usable(earlier, PoolOrder::by_health(earlier, health, partition).servers().next()?.node)?;
            let moves_in = start.moment(partition) - now;
            serves(entry).then_some(Interim { node, moves_in, is_after_refusal: false })
        });
        let mut interim = unmoved.or_else(|| {
            let (earlier, replaced) = of_rooms?;
            let moves_in = *replaced + delay(partition, MOVE_SPREAD) - now;
            let owners = earlier.owners(partition);
            let first = [owners.primary(), earlier.stand_in(partition)];
            let (node, _) =
                first.iter().flatten().chain(owners.as_slice()).find_map(|it| usable(earlier, *it))?;
            Some(Interim { node, moves_in, is_after_refusal: false })
        });
        let order = PoolOrder::by_health(map, health, partition);
        let home = order.servers().next().map(|it| it.node);
        interim.take_if(|it| of_rooms.is_none() && Some(it.node) == home);
        let mut node = interim.map(|it| it.node).or(home)?;
        // The former backend may be warming itself. Each round goes back to an earlier change.
        while let Some(warming) = awaited(node) {
            let earlier = PoolOrder::by_health(warming.before.as_deref().unwrap_or(map), health, partition);
            let orders = [&earlier, &order].into_iter();
            let mut all =
                orders.flat_map(|order| order.servers().filter_map(|it| usable(order.map, it.node)));
            (node, _) = all.find(|(index, entry)| {
                serves(entry) && awaited(*index).is_none_or(|other| other.change < warming.change)
            })?;
            let moves_in = warming.moment(partition) - now;
            interim = Some(Interim { node, moves_in, is_after_refusal: warming.has_refused });
        }
        interim
    }

    /// The map that was in use one delay ago, and when it was replaced. `None` also if the partition has returned to its
    /// owner before it was due to leave.
    fn room_move(&self, now: Duration, map: &Map, partition: Partition) -> Option<&(Arc<Map>, Duration)> {
        let delay = delay(partition, MOVE_SPREAD);
        let is_at_owner = |it: &&(Arc<Map>, Duration)| owner(&it.0, partition) == owner(map, partition);
        let mut away = self.room_moves.iter().rev().skip_while(is_at_owner);
        if let (Some((_, returned)), Some((_, left))) = (away.next(), away.find(is_at_owner))
            && *returned < *left + delay
        {
            return None;
        }
        self.room_moves.iter().find(|(_, replaced)| now < *replaced + delay)
    }

    fn new_warming(&self, since: Duration, before: Option<Arc<Map>>) -> Warming {
        Warming { since, length: self.slow_start, change: self.changes, before, has_refused: false }
    }

    /// Forgets what is over. Ends the oldest warmings while more than half of the weight warms, because a fast rollout
    /// would leave all keys at the last old backend.
    fn settle(&mut self, now: Duration) {
        let serving = || self.map.iter().flat_map(|map| map.nodes()).filter(|node| serves(node));
        let mut weight_left = serving().map(|node| i64::from(node.weight.get())).sum::<i64>() / 2;
        let all = serving().filter_map(|node| Some((node, self.warming.remove(&node.id)?)));
        let mut running: Vec<_> = all.filter(|(_, it)| now < it.end()).collect();
        running.sort_by_key(|(_, it)| it.change);
        let youngest = running.into_iter().rev().take_while(|(node, _)| {
            weight_left -= i64::from(node.weight.get());
            weight_left >= 0
        });
        self.warming = youngest.map(|(node, it)| (node.id.clone(), it)).collect();
        self.starts = self.warming.values().filter(|it| !it.has_refused).cloned().collect();
        self.starts.sort_by_key(|it| it.change);
        self.starts.dedup_by_key(|it| it.change);
        // A return to the owner is recognised by the change before it.
        self.room_moves.retain(|(_, replaced)| now < *replaced + 2 * MOVE_SPREAD);
        let of_rooms = self.room_moves.last().map(|(_, replaced)| *replaced + MOVE_SPREAD);
        self.ends_at = self.warming.values().map(Warming::end).chain(of_rooms).max().unwrap_or_default();
    }
}

impl Warming {
    fn moment(&self, partition: Partition) -> Duration {
        self.since + delay(partition, self.length)
    }

    fn end(&self) -> Duration {
        self.since + self.length
    }
}

fn serves(node: &NodeEntry) -> bool {
    node.phase == Phase::Active && !node.health.is_down()
}

fn owner(map: &Map, partition: Partition) -> Option<&NodeId> {
    Some(&map.node(map.owners(partition).primary()?)?.id)
}
