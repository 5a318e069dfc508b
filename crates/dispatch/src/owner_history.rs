//! Which servers may have a key's value besides its owner, because they took requests for the key before.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use ringway_topology::{Map, NodeId, NodeIndex, Partition, SnapshotCell};
use tokio::time::Instant;

use crate::rooms::{FORMER_OWNER_TIME, Rooms};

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
    rooms: Arc<Rooms>,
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
    /// The pool had rooms when the map was replaced.
    had_rooms: bool,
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
    pub(crate) fn new(rooms: Arc<Rooms>) -> Self {
        Self {
            is_asked: AtomicBool::new(false),
            is_kept: AtomicBool::new(false),
            rooms,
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
        maps.earlier.push(EarlierMap {
            map: previous,
            replaced: now,
            had_failures,
            had_rooms: !self.rooms.is_empty(),
        });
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

    /// The map that was in use `delay` ago, if it was replaced while the pool had rooms.
    pub(crate) fn delayed_map(&self, delay: Duration) -> Option<Arc<Map>> {
        let maps = self.lock();
        let is_delayed = |earlier: &&EarlierMap| earlier.had_rooms && earlier.replaced.elapsed() < delay;
        maps.earlier.iter().rev().take_while(is_delayed).last().map(|earlier| Arc::clone(&earlier.map))
    }

    /// The address of the last other first owner of a partition within [`FORMER_OWNER_TIME`].
    pub(crate) fn former_address(&self, partition: Partition, owner: &NodeId) -> Option<SocketAddr> {
        let maps = self.lock();
        let recent =
            maps.earlier.iter().rev().take_while(|earlier| earlier.replaced.elapsed() < FORMER_OWNER_TIME);
        let mut owners =
            recent.filter_map(|EarlierMap { map, .. }| map.node(map.owners(partition).primary()?));
        owners.find(|former| former.id != *owner).map(|former| former.data)
    }

    fn lock(&self) -> MutexGuard<'_, Maps> {
        self.maps.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
