//! A map with a few owners as keys.

use ringway_topology::Owner;

/// Values by owner, in ascending order of the owners.
///
/// A node has one such map for each partition that it leads. A `BTreeMap` would reserve space for eleven values.
#[derive(Debug)]
pub(crate) struct OwnerMap<V>(Vec<(Owner, V)>);

impl<V> OwnerMap<V> {
    pub(crate) fn new() -> Self {
        Self(Vec::new())
    }

    fn find(&self, owner: &Owner) -> Result<usize, usize> {
        self.0.binary_search_by(|(known, _)| known.cmp(owner))
    }

    pub(crate) fn get(&self, owner: &Owner) -> Option<&V> {
        self.find(owner).ok().map(|at| &self.0[at].1)
    }

    /// Adds a value, or replaces the owner's value.
    pub(crate) fn insert(&mut self, owner: Owner, value: V) {
        match self.find(&owner) {
            Ok(at) => self.0[at].1 = value,
            Err(at) => {
                self.0.reserve_exact(1);
                self.0.insert(at, (owner, value));
            }
        }
    }

    pub(crate) fn retain(&mut self, keeps: impl Fn(&Owner) -> bool) {
        self.0.retain(|(owner, _)| keeps(owner));
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Owner, &V)> {
        self.0.iter().map(|(owner, value)| (owner, value))
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (&Owner, &mut V)> {
        self.0.iter_mut().map(|(owner, value)| (&*owner, value))
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        self.0.iter().map(|(_, value)| value)
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.0.iter_mut().map(|(_, value)| value)
    }
}

#[cfg(test)]
mod tests {
    use ringway_topology::StoreId;

    use super::*;

    #[test]
    fn owner_map_has_one_value_per_owner_sorted_by_node_id_and_store_id() {
        let owner = |node: &str, store| Owner { node: node.parse().unwrap(), store: StoreId(store) };
        let mut map = OwnerMap::new();
        for (node, store, value) in [("b", 1, 1), ("a", 2, 2), ("a", 1, 3), ("b", 1, 4), ("c", 1, 6)] {
            map.insert(owner(node, store), value);
        }
        map.values_mut().for_each(|value| *value *= 10);
        map.iter_mut().for_each(|(owner, value)| *value += owner.store.0);
        assert_eq!(map.get(&owner("b", 1)), Some(&41));
        assert_eq!(map.get(&owner("b", 2)), None);
        map.retain(|owner| owner.node.as_str() != "b");
        let owners: Vec<_> = map.iter().map(|(owner, value)| (owner.to_string(), *value)).collect();
        assert_eq!(
            owners,
            [
                (owner("a", 1).to_string(), 31),
                (owner("a", 2).to_string(), 22),
                (owner("c", 1).to_string(), 61)
            ]
        );
        assert_eq!(map.values().sum::<u128>(), 114);
    }
}
