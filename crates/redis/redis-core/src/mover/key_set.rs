//! Names of keys that a copier must read again, with the memory that they take.

use std::collections::BTreeSet;
use std::ops::Range;

use super::large_keys::KeyId;

/// Memory of a noted key besides its name, roughly.
const NAME_OVERHEAD_BYTES: usize = 64;

#[derive(Default)]
pub(super) struct KeySet {
    keys: BTreeSet<KeyId>,
    pub(super) bytes: usize,
}

impl KeySet {
    pub(super) fn insert(&mut self, key: KeyId) {
        let bytes = key.2.len() + NAME_OVERHEAD_BYTES;
        if self.keys.insert(key) {
            self.bytes += bytes;
        }
    }

    pub(super) fn contains(&self, key: &KeyId) -> bool {
        self.keys.contains(key)
    }

    pub(super) fn within(&self, range: &Range<u32>) -> impl Iterator<Item = &KeyId> + use<'_> {
        self.keys.range((range.start, 0, Vec::new())..(range.end, 0, Vec::new()))
    }

    /// Removes the keys of some partitions.
    pub(super) fn take(&mut self, range: &Range<u32>) -> BTreeSet<KeyId> {
        let mut taken = self.keys.split_off(&(range.start, 0, Vec::new()));
        self.keys.append(&mut taken.split_off(&(range.end, 0, Vec::new())));
        self.bytes -= taken.iter().map(|(.., key)| key.len() + NAME_OVERHEAD_BYTES).sum::<usize>();
        taken
    }
}
