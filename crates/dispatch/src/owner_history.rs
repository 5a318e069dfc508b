//! Which servers may have a key's value besides its owner, because they took requests for the key before.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use ringway_topology::{Health, Map, NodeEntry, NodeId, NodeIndex, Partition, SnapshotCell};
use tokio::time::Instant;

use crate::rooms::FORMER_OWNER_TIME;

/// Maximum number of earlier maps that are kept, and of the bytes of their tables. The oldest ones are dropped.
const EARLIER_MAPS_MAX: usize = 64;
const EARLIER_BYTES_MAX: usize = 32 << 20;

/// The maps that the routers of a process used. All workers share the history, because a worker without requests does
/// not see every map.
#[derive(Debug)]
pub struct OwnerHistory {
    /// Maps are recorded because former owners are asked for values.
    is_asked: AtomicBool,
    /// Maps are recorded because the pool has had rooms, or tells its servers of former owners.
    is_kept: AtomicBool,
    origin: Instant,
    /// When a server last began to lack values that another server has, in milliseconds after `origin`.
    changed_ms: AtomicU64,
    /// Next owners may have taken writes under the current map, because an owner was down.
    has_failures: AtomicBool,
    maps: Mutex<Maps>,
}

#[derive(Debug, Default)]
struct Maps {
    /// The current map, and since when maps are recorded.
    current: Option<(Arc<Map>, Instant)>,
    /// The newest one last.
    earlier: Vec<EarlierMap>,
}

#[derive(Debug)]
struct EarlierMap {
    map: Arc<Map>,
    replaced: Instant,
    /// [`OwnerHistory::has_failures`] while the map was in use.
    had_failures: bool,
}

/// Servers that took requests for a partition before.
#[derive(Debug, Default)]
pub struct EarlierServers {
    /// Each server once, the most likely one first.
    pub ids: Vec<NodeId>,
    /// Whether there may be others, because the maps before the start are not known.
    pub is_incomplete: bool,
}

impl OwnerHistory {
    pub(crate) fn new() -> Self {
        Self {
            is_asked: AtomicBool::new(false),
            is_kept: AtomicBool::new(false),
            origin: Instant::now(),
            changed_ms: AtomicU64::new(0),
            has_failures: AtomicBool::new(false),
            maps: Mutex::default(),
        }
    }

    /// Says whether former owners are asked for values. The history begins anew with each change. `current` is the map in use.
    pub(crate) fn set_asked(&self, is_asked: bool, current: &Arc<Map>) {
        if self.is_asked.swap(is_asked, Ordering::Relaxed) != is_asked {
            *self.lock() = Maps::default();
            self.record_change();
            self.record_map(current);
        }
    }

    /// Records maps from now on.
    pub(crate) fn keep(&self, snapshot: &SnapshotCell) {
        if !self.is_kept.load(Ordering::Relaxed) && !self.is_kept.swap(true, Ordering::Relaxed) {
            self.record_map(&snapshot.load());
        }
    }

    /// Whether owners may still lack values: the last change was less than `time` ago.
    ///
    /// *Cost*: no lock, and a load of memory that is rarely written.
    pub fn has_recent_change(&self, time: Duration) -> bool {
        let changed = Duration::from_millis(self.changed_ms.load(Ordering::Relaxed));
        self.origin.elapsed().saturating_sub(changed) < time
    }

    /// Records that a next owner has taken a write, which the owner will lack.
    pub fn record_failure(&self) {
        self.record_change();
        if !self.has_failures.load(Ordering::Relaxed) {
            self.has_failures.store(true, Ordering::Relaxed);
        }
    }

    fn record_change(&self) {
        let now = u64::try_from(self.origin.elapsed().as_millis()).unwrap_or(u64::MAX);
        // A store makes all workers load the value again, and many writes in a row record a change.
        if now.saturating_sub(self.changed_ms.load(Ordering::Relaxed)) > 1_000 {
            self.changed_ms.store(now, Ordering::Relaxed);
        }
    }

    /// Records the map by which a worker routes from now on.
    ///
    /// *Cost*: a lock, which each worker takes once for each map.
    pub(crate) fn record_map(&self, map: &Arc<Map>) {
        let is_asked = self.is_asked.load(Ordering::Relaxed);
        if !is_asked && !self.is_kept.load(Ordering::Relaxed) {
            return;
        }
        let mut maps = self.lock();
        let now = Instant::now();
        let previous = match &mut maps.current {
            Some((current, _)) => std::mem::replace(current, Arc::clone(map)),
            None => return maps.current = Some((Arc::clone(map), now)),
        };
        let has_dead_node = |map: &Map| map.nodes().iter().any(|node| node.health.is_down());
        if has_dead_node(&previous) || has_dead_node(map) {
            self.record_failure();
        }
        if previous.digest() == map.digest() {
            return;
        }
        self.record_change();
        let had_failures = self.has_failures.swap(has_dead_node(map), Ordering::Relaxed);
        if previous.nodes().is_empty() {
            return;
        }
        let same =
            maps.earlier.iter().position(|earlier| is_asked && earlier.map.digest() == previous.digest());
        let had_failures = had_failures | same.is_some_and(|at| maps.earlier.remove(at).had_failures);
        maps.earlier.retain(|earlier| is_asked || now < earlier.replaced + FORMER_OWNER_TIME);
        maps.earlier.push(EarlierMap { map: previous, replaced: now, had_failures });
        let bytes =
            |maps: &Maps| maps.earlier.iter().map(|earlier| earlier.map.claims().bytes()).sum::<usize>();
        while maps.earlier.len() > EARLIER_MAPS_MAX
            || (maps.earlier.len() > 1 && bytes(&maps) > EARLIER_BYTES_MAX)
        {
            maps.earlier.remove(0);
        }
    }

    /// The first owners of a partition in the current map and in those that were replaced less than `time` ago, then the
    /// other owners in maps under which a server was down: one of these owners took its writes. Older maps are dropped.
    pub fn earlier_servers(&self, partition: Partition, time: Duration) -> EarlierServers {
        let mut maps = self.lock();
        maps.earlier.retain(|earlier| earlier.replaced.elapsed() < time);
        let Some((current, since)) = &maps.current else { return EarlierServers::default() };
        let has_failures = self.has_failures.load(Ordering::Relaxed);
        let earlier = maps.earlier.iter().rev().map(|earlier| (&earlier.map, earlier.had_failures));
        let all = || [(current, has_failures)].into_iter().chain(earlier.clone());
        let mut ids = Vec::new();
        let mut add = |map: &Map, owners: &[NodeIndex]| {
            for id in owners.iter().filter_map(|index| Some(&map.node(*index)?.id)) {
                if !ids.contains(id) {
                    ids.push(id.clone());
                }
            }
        };
        for (map, _) in all() {
            add(map, map.owners(partition).primary().as_slice());
        }
        for (map, _) in all().filter(|(_, had_failures)| *had_failures) {
            add(map, map.owners(partition).as_slice());
        }
        EarlierServers { ids, is_incomplete: since.elapsed() < time }
    }

    /// The last other first owner of a partition within [`FORMER_OWNER_TIME`], and its address.
    pub(crate) fn former_owner(&self, partition: Partition, owner: &NodeId) -> Option<(NodeId, SocketAddr)> {
        let maps = self.lock();
        let recent =
            maps.earlier.iter().rev().take_while(|earlier| earlier.replaced.elapsed() < FORMER_OWNER_TIME);
        let mut owners = recent.filter_map(|earlier| primary(&earlier.map, partition));
        owners.find(|former| former.id != *owner).map(|former| (former.id.clone(), former.data))
    }

    /// Whether a server was last listed as stopped, or at another address. A foreign server may have this one now.
    pub(crate) fn has_left_address(&self, id: &NodeId, address: SocketAddr) -> bool {
        let maps = self.lock();
        let mut all =
            maps.current.iter().map(|(map, _)| map).chain(maps.earlier.iter().rev().map(|it| &it.map));
        all.find_map(|map| map.node_by_id(id))
            .is_some_and(|(_, it)| it.data != address || it.health == Health::Left)
    }

    fn lock(&self) -> MutexGuard<'_, Maps> {
        self.maps.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn primary(map: &Map, partition: Partition) -> Option<&NodeEntry> {
    map.node(map.owners(partition).primary()?)
}

#[cfg(test)]
mod tests {
    use ringway_topology::map::ClaimTable;
    use ringway_topology::{ClusterSettings, PartitionCount, Phase, StoreId, Weight};

    use super::*;

    fn address(port: u16) -> SocketAddr {
        ([127, 0, 0, 1], port).into()
    }

    /// Records a map in which one server has the only partition.
    fn record(history: &OwnerHistory, id: &str, port: u16, health: Health) {
        let node = NodeEntry {
            id: id.parse().unwrap(),
            zone: "z".parse().unwrap(),
            weight: Weight::ONE,
            store: StoreId(0),
            data: address(port),
            peer: None,
            phase: Phase::Active,
            health,
        };
        let settings = ClusterSettings::new("c".parse().unwrap(), PartitionCount::new(1).unwrap());
        let claims = ClaimTable::derived(1, [&[NodeIndex(0)][..]]);
        let map = Arc::new(Map::new(Arc::new(settings), vec![node], Arc::new(claims)));
        history.is_kept.store(true, Ordering::Relaxed);
        history.record_map(&map);
    }

    #[test]
    fn address_of_a_stopped_or_moved_server_stays_void_after_it_has_left_the_list() {
        for (port, health, is_void) in
            [(1, Health::Left, true), (3, Health::Alive, true), (1, Health::Dead, false)]
        {
            let history = OwnerHistory::new();
            record(&history, "a", 1, Health::Alive);
            for (id, port, health) in [("a", port, health), ("b", 2, Health::Alive)] {
                record(&history, id, port, health);
                assert_eq!(history.has_left_address(&"a".parse().unwrap(), address(1)), is_void);
            }
        }
    }
}
