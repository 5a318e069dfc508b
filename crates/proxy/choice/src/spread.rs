//! Reads of hot keys leave a backend that has more than its share of the requests. All other keys stay.
//!
//! Bounded load sends away whatever request meets a busy backend. Most of these have cold keys, which miss at the other
//! cache. A hot key misses there only once.
//!
//! Each worker counts for itself, without a clock. All workers and proxies try the backends of a key in the same order, so
//! they make the same few copies.

use std::collections::BTreeMap;

use ringway_topology::NodeIndex;

/// Number of key counters for each backend. With fewer, cold keys would often share the counter of a hot one.
const SLOTS_PER_BACKEND: usize = 512;
/// All counts are halved after this many requests for each backend. A longer window finds a new hot key too late.
const WINDOW_PER_BACKEND: usize = 64;
/// A key is hot from this count, which is about a tenth of a backend's share.
const HOT_COUNT: u16 = 8;
/// Fibonacci hashing.
const MIXER: u64 = 0x9e37_79b9_7f4a_7c15;

/// When the reads of a hot key leave a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SpreadOptions {
    /// The limit of a backend's requests, in percent of its weighted share. Range 102 – 400; default 110.
    pub above_percent: u32,
}

/// What the rule knows of a backend.
#[derive(Debug, Clone, Copy)]
pub struct SpreadBackend {
    /// The hash of the backend's name.
    pub name: u64,
    /// The backend's weight.
    pub weight: u32,
    /// The backend is healthy and warm. Only such backends have a share, and take the keys of others.
    pub is_usable: bool,
}

/// One worker's recent requests to one pool, by key and by backend.
#[derive(Debug, Default)]
pub struct Spread {
    /// Indexed by the key's hash. The length is a power of two.
    key_counts: Vec<u16>,
    /// Each backend with its count, by [`NodeIndex`].
    backends: Vec<(SpreadBackend, u64)>,
    /// Sums over the usable backends.
    total_count: u64,
    total_weight: u64,
    window: usize,
    requests_in_window: usize,
}

/// Orders the backends that do not own a key, by the hashes of the backend's name and of the key. Each key has another
/// order, so an overflow does not cascade from neighbour to neighbour.
#[inline]
#[must_use]
pub(crate) fn overflow_rank(name: u64, key: u64) -> u64 {
    (name ^ key).wrapping_mul(MIXER)
}

impl Default for SpreadOptions {
    fn default() -> Self {
        Self { above_percent: 110 }
    }
}

impl Spread {
    /// Takes the backends of a map, before any other call with its indexes. A backend that becomes usable starts at the
    /// mean, because at zero it would attract every hot key.
    pub fn set_backends(&mut self, backends: impl Iterator<Item = SpreadBackend>) {
        let before: BTreeMap<_, _> =
            self.backends.iter().map(|(it, count)| ((it.name, it.is_usable), *count)).collect();
        let mean = |it: SpreadBackend| self.total_count * u64::from(it.weight) / self.total_weight.max(1);
        let count =
            |it: SpreadBackend| before.get(&(it.name, it.is_usable)).copied().unwrap_or_else(|| mean(it));
        self.backends = backends.map(|it| (it, count(it))).collect();
        self.key_counts.resize((SLOTS_PER_BACKEND * self.backends.len()).next_power_of_two(), 0);
        self.add_up();
    }

    /// Whether the counts have just been halved.
    #[must_use]
    pub fn is_new_window(&self) -> bool {
        self.requests_in_window == 0
    }

    /// Counts a request for the key with this hash. Returns whether the key is hot.
    pub fn count_key(&mut self, key: u64) -> bool {
        // The rings of other proxies fill only one half of the hash.
        let slot = ((key ^ key >> 32).wrapping_mul(MIXER) >> 32) as usize & (self.key_counts.len() - 1);
        self.key_counts[slot] = self.key_counts[slot].saturating_add(1);
        self.key_counts[slot] >= HOT_COUNT
    }

    /// The backend for a read of a hot key: the first one below its limit among `home`, the `owners` and the others.
    /// `has_failed` knows of failures since [`Self::set_backends`].
    ///
    /// *Cost*: a pass over the backends, if all owners are at their limits.
    pub fn choose(
        &self,
        (key, home): (u64, NodeIndex),
        mut owners: impl Iterator<Item = NodeIndex>,
        options: SpreadOptions,
        has_failed: impl Fn(NodeIndex) -> bool,
    ) -> NodeIndex {
        let at = |node: NodeIndex| self.backends[usize::from(node.0)];
        let has_room = |(backend, count): (SpreadBackend, u64)| {
            let limit = self.total_count * u64::from(backend.weight) * u64::from(options.above_percent);
            count * self.total_weight * 100 < limit
        };
        if has_room(at(home)) {
            return home;
        }
        let takes_key = |node: &NodeIndex| at(*node).0.is_usable && has_room(at(*node)) && !has_failed(*node);
        let others = (0..self.backends.len()).map(|index| NodeIndex(index as u16)).filter(takes_key);
        let first_other = || others.min_by_key(|node| overflow_rank(at(*node).0.name, key));
        owners.find(takes_key).or_else(first_other).unwrap_or(home)
    }

    /// Counts a request for the backend that gets it.
    pub fn count_backend(&mut self, node: NodeIndex) {
        let (backend, count) = &mut self.backends[usize::from(node.0)];
        *count += 1;
        self.total_count += u64::from(backend.is_usable);
        self.requests_in_window += 1;
        if self.requests_in_window >= self.window {
            self.requests_in_window = 0;
            self.key_counts.iter_mut().for_each(|count| *count /= 2);
            self.backends.iter_mut().for_each(|(_, count)| *count /= 2);
            self.add_up();
        }
    }

    fn add_up(&mut self) {
        let usable = self.backends.iter().filter(|(backend, _)| backend.is_usable);
        self.total_count = usable.clone().map(|(_, count)| count).sum();
        self.total_weight = usable.clone().map(|(backend, _)| u64::from(backend.weight)).sum();
        self.window = WINDOW_PER_BACKEND * usable.count().max(1);
    }
}

#[cfg(test)]
mod tests;
