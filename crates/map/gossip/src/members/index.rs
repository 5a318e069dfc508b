//! An index of the members by the hash of their id. It has the same buckets as the digest, so it serves both lookups
//! and anti-entropy.

use super::Slot;
use crate::wire::BUCKETS;

/// The index takes eight bytes per member. *Cost*: O(log n) and about one comparison of names per lookup; an insertion
/// moves n / 256 entries.
#[derive(Debug)]
pub(super) struct Index {
    /// Sorted by the 32 bits of the hash that follow the bucket's 8 bits.
    buckets: Box<[Vec<(u32, Slot)>; BUCKETS]>,
}

impl Default for Index {
    fn default() -> Self {
        Self { buckets: Box::new(std::array::from_fn(|_| Vec::new())) }
    }
}

impl Index {
    pub(super) fn insert(&mut self, key: u64, slot: Slot) {
        let (bucket, part) = split(key);
        let list = &mut self.buckets[bucket];
        let at = list.partition_point(|entry| *entry < (part, slot));
        reserve_one(list);
        list.insert(at, (part, slot));
    }

    pub(super) fn remove(&mut self, key: u64, slot: Slot) {
        let (bucket, part) = split(key);
        if let Ok(at) = self.buckets[bucket].binary_search(&(part, slot)) {
            self.buckets[bucket].remove(at);
        }
    }

    /// The members that may have this hash. The index compares only 40 of the 64 bits, so the caller must compare the
    /// names.
    pub(super) fn with_key(&self, key: u64) -> impl Iterator<Item = Slot> {
        let (bucket, part) = split(key);
        let list = &self.buckets[bucket];
        let first = list.partition_point(|entry| entry.0 < part);
        list[first..].iter().take_while(move |entry| entry.0 == part).map(|entry| entry.1)
    }

    pub(super) fn in_bucket(&self, bucket: usize) -> impl Iterator<Item = Slot> {
        self.buckets[bucket].iter().map(|entry| entry.1)
    }

    #[cfg(test)]
    pub(super) fn heap_bytes(&self) -> usize {
        let lists = self.buckets.iter().map(|list| list.capacity() * size_of::<(u32, Slot)>());
        size_of_val(&*self.buckets) + lists.sum::<usize>()
    }
}

fn split(key: u64) -> (usize, u32) {
    ((key >> 56) as usize, (key >> 24) as u32)
}

/// Reserves space for one more element. Capacity grows by an eighth only, because unused capacity costs
/// memory in every member.
pub(super) fn reserve_one<T>(list: &mut Vec<T>) {
    if list.len() == list.capacity() {
        list.reserve_exact((list.len() / 8).max(4));
    }
}
