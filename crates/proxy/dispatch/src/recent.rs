//! A map that forgets the entries that were not used for the longest time, in bounded memory.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// Values by a hash. The map has two generations, and drops the older one when the newer one is full or old.
#[derive(Debug)]
pub struct RecentMap<V> {
    newer: BTreeMap<u64, V>,
    older: BTreeMap<u64, V>,
    newer_since: Option<Instant>,
}

impl<V> Default for RecentMap<V> {
    fn default() -> Self {
        Self { newer: BTreeMap::new(), older: BTreeMap::new(), newer_since: None }
    }
}

impl<V> RecentMap<V> {
    /// The value of a hash.
    #[must_use]
    pub fn get(&self, hash: u64) -> Option<&V> {
        self.newer.get(&hash).or_else(|| self.older.get(&hash))
    }

    /// Takes the value of a hash out.
    pub fn take(&mut self, hash: u64) -> Option<V> {
        self.newer.remove(&hash).or_else(|| self.older.remove(&hash))
    }

    /// Stores a value. It stays for at least `time`, unless `entries_max` other values are stored after it.
    pub fn put(&mut self, hash: u64, value: V, now: Instant, (time, entries_max): (Duration, usize)) {
        if self.newer.len() >= entries_max || self.newer_since.is_none_or(|since| now > since + time) {
            (self.older, self.newer_since) = (std::mem::take(&mut self.newer), Some(now));
        }
        self.newer.insert(hash, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_map_keeps_two_generations_by_count_and_by_time() {
        let (mut map, now, bounds) = (RecentMap::default(), Instant::now(), (Duration::from_secs(60), 10));
        (0..100).for_each(|hash| map.put(hash, (), now, bounds));
        assert_eq!((map.take(79), map.take(80), map.newer.len() + map.older.len()), (None, Some(()), 19));
        map.put(100, (), now + Duration::from_secs(61), bounds);
        assert_eq!((map.take(81), map.take(90)), (None, Some(())));
        map.put(101, (), now + Duration::from_secs(122), bounds);
        assert_eq!((map.take(91), map.take(100)), (None, Some(())));
    }
}
