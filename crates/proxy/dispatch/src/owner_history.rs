//! The former owners of partitions, for the header `Ringway-Former-Owner`.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ringway_topology::{Health, Map, NodeEntry, NodeId, Partition, SnapshotCell};
use tokio::time::Instant;

use crate::rooms::FORMER_OWNER_TIME;

/// Maximum number of earlier maps that are kept, and of the bytes of their tables. The oldest ones are dropped.
const EARLIER_MAPS_MAX: usize = 64;
const EARLIER_BYTES_MAX: usize = 32 << 20;

/// The maps that the routers of a process used. All workers share the history, because a worker without requests does
/// not see every map.
#[derive(Debug, Default)]
pub(crate) struct OwnerHistory {
    /// Maps are recorded because the pool has had rooms, or tells its servers of former owners.
    is_kept: AtomicBool,
    maps: Mutex<Maps>,
}

#[derive(Debug, Default)]
struct Maps {
    current: Option<Arc<Map>>,
    /// The newest one last.
    earlier: Vec<EarlierMap>,
}

#[derive(Debug)]
struct EarlierMap {
    map: Arc<Map>,
    replaced: Instant,
}

impl OwnerHistory {
    /// Records maps from now on.
    pub(crate) fn keep(&self, snapshot: &SnapshotCell) {
        if !self.is_kept.load(Ordering::Relaxed) && !self.is_kept.swap(true, Ordering::Relaxed) {
            self.record_map(&snapshot.load());
        }
    }

    /// Records the map by which a worker routes from now on.
    ///
    /// *Cost*: a lock, which each worker takes once for each map.
    pub(crate) fn record_map(&self, map: &Arc<Map>) {
        if !self.is_kept.load(Ordering::Relaxed) {
            return;
        }
        let mut maps = self.lock();
        let Some(previous) = maps.current.replace(Arc::clone(map)) else { return };
        if previous.digest() == map.digest() || previous.nodes().is_empty() {
            return;
        }
        let now = Instant::now();
        maps.earlier.retain(|earlier| now < earlier.replaced + FORMER_OWNER_TIME);
        maps.earlier.push(EarlierMap { map: previous, replaced: now });
        let bytes =
            |maps: &Maps| maps.earlier.iter().map(|earlier| earlier.map.claims().bytes()).sum::<usize>();
        while maps.earlier.len() > EARLIER_MAPS_MAX
            || (maps.earlier.len() > 1 && bytes(&maps) > EARLIER_BYTES_MAX)
        {
            maps.earlier.remove(0);
        }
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
        let mut all = maps.current.iter().chain(maps.earlier.iter().rev().map(|it| &it.map));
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
    use ringway_topology::{ClusterSettings, NodeIndex, PartitionCount, Phase, StoreId, Weight};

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
            multiplexes: false,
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
            let history = OwnerHistory::default();
            record(&history, "a", 1, Health::Alive);
            for (id, port, health) in [("a", port, health), ("b", 2, Health::Alive)] {
                record(&history, id, port, health);
                assert_eq!(history.has_left_address(&"a".parse().unwrap(), address(1)), is_void);
            }
        }
    }
}
