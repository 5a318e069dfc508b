//! The memory of bodies that are read whole: for their keys, or as large values of the store.

use std::collections::BTreeMap;

/// Counts the bytes of all such bodies. Complete bodies wait for their responses, so a pool whose backends hang, or one
/// loud key, could take all memory. Each gets at most half of what the others leave.
#[derive(Debug, Default)]
pub struct BodyBudget {
    all: usize,
    /// The bytes of complete bodies: in all, for each pool, and for each key.
    waiting: BTreeMap<Share, usize>,
}

/// Where a complete body goes.
#[derive(Debug, Clone, Copy)]
pub struct Destination {
    /// A hash of the pool's name. `None` for the only pool, which leaves nothing for others.
    pub pool: Option<u64>,
    /// The hash of the key, if there is one.
    pub key: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Share {
    All,
    Pool(u64),
    Key(u64),
}

impl BodyBudget {
    /// Takes more bytes for a body that is arriving. Returns whether all bodies stay within `max`.
    pub fn grow(&mut self, bytes: usize, max: usize) -> bool {
        let fits = self.all + bytes <= max;
        self.all += if fits { bytes } else { 0 };
        fits
    }

    /// Lets a complete body wait for its response, unless its pool or its key has its share already.
    pub fn admit(&mut self, bytes: usize, destination: Destination, max: usize) -> bool {
        let waiting = |share| self.waiting.get(&share).copied().unwrap_or_default();
        let fits = destination.shares().map(waiting).sum::<usize>() <= max;
        for share in destination.shares().filter(|_| fits) {
            *self.waiting.entry(share).or_default() += bytes;
        }
        fits
    }

    /// Frees the bytes of a body, with the destination for which it was admitted.
    pub fn free(&mut self, bytes: usize, admitted: Option<Destination>) {
        self.all -= bytes;
        for share in admitted.into_iter().flat_map(Destination::shares) {
            let left = self.waiting.remove(&share).map(|waiting| waiting - bytes);
            self.waiting.extend(left.filter(|left| *left > 0).map(|left| (share, left)));
        }
    }
}

impl Destination {
    fn shares(self) -> impl Iterator<Item = Share> {
        [Some(Share::All), self.pool.map(Share::Pool), self.key.map(Share::Key)].into_iter().flatten()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MAX: usize = 1_000;

    fn send(budget: &mut BodyBudget, bytes: usize, to: Destination) -> bool {
        assert!(budget.grow(bytes, MAX));
        let is_admitted = budget.admit(bytes, to, MAX);
        budget.free(if is_admitted { 0 } else { bytes }, None);
        is_admitted
    }

    proptest! {
        #[test]
        fn flood_of_one_pool_or_one_key_leaves_memory_for_the_others(
            sizes in prop::collection::vec(0..50_usize, 200),
            (pool, is_one_key) in prop::sample::select(vec![(Some(1), true), (Some(1), false), (None, true)]),
        ) {
            let mut budget = BodyBudget::default();
            let to = |key| Destination { pool, key: Some(if is_one_key { 0 } else { key }) };
            let flood = sizes.into_iter().zip((0..).map(to));
            let mut admitted: Vec<_> = flood.filter(|(bytes, to)| send(&mut budget, *bytes, *to)).collect();
            prop_assert!(budget.all >= MAX / 3);
            let other = Destination { pool: if is_one_key { pool } else { Some(2) }, key: Some(999) };
            prop_assert!(send(&mut budget, 400, other) && !budget.grow(300, MAX));
            admitted.push((400, other));
            admitted.into_iter().for_each(|(bytes, to)| budget.free(bytes, Some(to)));
            prop_assert!(budget.all == 0 && budget.waiting.is_empty());
        }
    }
}
