//! A map with thousands of partitions as keys.

use std::collections::BTreeMap;

use ringway_topology::Partition;

/// The number of consecutive partitions that share one array.
const PAGE_LENGTH: usize = 256;

/// Values by partition, in ascending order.
///
/// Every heartbeat and every renewal of a read permit looks its partition up several times. A `BTreeMap` of all
/// partitions would miss the CPU's cache at most of its levels. A single array would have no bound, because a message may
/// name any partition.
#[derive(Debug)]
pub(crate) struct PartitionMap<V> {
    pages: BTreeMap<usize, Box<[Option<V>; PAGE_LENGTH]>>,
}

impl<V> Default for PartitionMap<V> {
    fn default() -> Self {
        Self { pages: BTreeMap::new() }
    }
}

impl<V> PartitionMap<V> {
    pub(crate) fn get(&self, partition: &Partition) -> Option<&V> {
        let index = partition.0 as usize;
        self.pages.get(&(index / PAGE_LENGTH))?[index % PAGE_LENGTH].as_ref()
    }

    pub(crate) fn get_mut(&mut self, partition: &Partition) -> Option<&mut V> {
        let index = partition.0 as usize;
        self.pages.get_mut(&(index / PAGE_LENGTH))?[index % PAGE_LENGTH].as_mut()
    }

    /// The place of a partition's value.
    pub(crate) fn entry(&mut self, partition: Partition) -> &mut Option<V> {
        let index = partition.0 as usize;
        let page =
            self.pages.entry(index / PAGE_LENGTH).or_insert_with(|| Box::new([const { None }; PAGE_LENGTH]));
        &mut page[index % PAGE_LENGTH]
    }

    /// Sets a value, and returns the one before.
    pub(crate) fn insert(&mut self, partition: Partition, value: V) -> Option<V> {
        self.entry(partition).replace(value)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        self.pages.values().flat_map(|page| page.iter().flatten())
    }
}

#[cfg(test)]
mod tests {
    use ringway_base::Rng;

    use super::*;

    #[test]
    fn partition_map_behaves_like_an_ordered_map() {
        let mut rng = Rng::new(1);
        let mut map = PartitionMap::default();
        let mut model = BTreeMap::new();
        for value in 0..2_000 {
            let partition = Partition((rng.below(1_200) as u32).wrapping_sub(300));
            assert_eq!(map.get(&partition), model.get(&partition));
            assert_eq!(map.get_mut(&partition), model.get_mut(&partition));
            assert_eq!(map.insert(partition, value), model.insert(partition, value));
        }
        assert!(map.values().eq(model.values()));
    }
}
