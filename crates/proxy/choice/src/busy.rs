//! The rule of `busy`: a new key avoids a backend that has more than its share of the open requests.
//!
//! *Source*: consistent hashing with bounded loads (Mirrokni, Thorup and Zadimoghaddam 2018). There a key returns to
//! its owner when the load falls. Here it stays, because its state is at the other backend by then.

use ringway_topology::{KeyHasher, NodeEntry, NodeIndex};

use crate::chooser::{BackendStates, Chooser};
use crate::spread::overflow_rank;
use crate::usability::Usability;

/// A backend that takes new keys.
struct Load<'m> {
    node: NodeIndex,
    entry: &'m NodeEntry,
    open: u64,
}

impl<S: BackendStates> Chooser<'_, S> {
    /// The backend for a new key with this hash, or for a request without a key. `None` if no backend takes new keys.
    ///
    /// `open_at` gives a backend's open requests. `above_percent` is their limit, in percent of the backend's share.
    ///
    /// *Cost*: a pass over the backends.
    #[must_use]
    pub fn unless_busy(
        &self,
        key: Option<u64>,
        above_percent: u32,
        open_at: impl Fn(&NodeEntry) -> u64,
    ) -> Option<NodeIndex> {
        let backends = (0..).map(NodeIndex).zip(self.map.nodes());
        let usable = backends.filter(|(node, _)| self.usability(*node) >= Usability::NewKeys);
        let mut loads: Vec<_> =
            usable.map(|(node, entry)| Load { node, entry, open: open_at(entry) }).collect();
        let Some(hash) = key else { return self.least_loaded(&loads, self.coin) };
        loads.retain(|load| !self.backends.is_awaited(load.entry, self.partition));
        self.first_with_room(&loads, hash, above_percent).or_else(|| self.least_loaded(&loads, hash))
    }

    /// The first backend with room in the order of a key: its candidates, then the others by a hash. All proxies have
    /// this order.
    fn first_with_room(&self, loads: &[Load<'_>], hash: u64, above_percent: u32) -> Option<NodeIndex> {
        let weights: u64 = loads.iter().map(|load| u64::from(load.entry.weight.get())).sum();
        let all_open: u64 = loads.iter().map(|load| load.open).sum();
        let with_room = loads.iter().filter(|load| {
            let limit = (all_open + 1) * u64::from(load.entry.weight.get()) * u64::from(above_percent);
            load.open == 0 || (load.open + 1) * weights * 100 <= limit
        });
        let order = self.order();
        let mut candidates = order.near(None).map(|candidate| candidate.node);
        let candidate = candidates.find(|node| with_room.clone().any(|load| load.node == *node));
        candidate.or_else(|| {
            let hasher = KeyHasher::new(self.map.settings());
            let other = with_room.min_by_key(|load| overflow_rank(hasher.hash_name(&load.entry.id), hash));
            other.map(|load| load.node)
        })
    }

    /// The backend with the fewest open requests for its weight. `start` decides among equal ones, by their weights.
    fn least_loaded(&self, loads: &[Load<'_>], start: u64) -> Option<NodeIndex> {
        let mut sums = loads.iter().scan(0, |sum, load| {
            *sum += self.backends.weight(load.entry);
            Some(*sum)
        });
        let turn = start % sums.clone().last()?;
        let (before, after) = loads.split_at(sums.position(|sum| turn < sum).unwrap_or(0));
        let per_weight = |load: &&Load<'_>| (load.open << 30) / self.backends.weight(load.entry);
        after.iter().chain(before).min_by_key(per_weight).map(|load| load.node)
    }
}
