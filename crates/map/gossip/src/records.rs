//! The record table. It holds the highest known version of every key.

use std::collections::BTreeMap;
use std::sync::Arc;

use xxhash_rust::xxh3::{Xxh3, xxh3_64_with_seed};

use crate::anti_entropy::Sums;
use crate::event::RecordView;
use crate::wire::{RecordEntry, record_bytes};
use crate::{RECORDS_BYTES_MAX, RECORDS_MAX};

/// Hash seed of record keys in a digest. Member ids use another seed.
const RECORD_DOMAIN: u64 = 2;

/// The bits of a [`RecordId`] that come from the key hash.
const ID_KEY_MASK: u64 = u64::MAX << 32;

/// Names one version of a record in the broadcast tree: the upper half of its key hash, by which the table finds it,
/// and the lower half of its content hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RecordId(pub(crate) u64);

impl RecordId {
    pub(crate) fn of(entry: &RecordEntry<'_>) -> Self {
        Self::new(key_hash(entry.key), digest_hash(entry))
    }

    fn new(key_hash: u64, content_hash: u64) -> Self {
        Self(key_hash & ID_KEY_MASK | content_hash & !ID_KEY_MASK)
    }
}

#[derive(Debug)]
pub(crate) struct Record {
    pub(crate) version: u64,
    pub(crate) value: Arc<[u8]>,
    /// The hash that the record adds to the digest.
    hash: u64,
    /// Whether a different value with this version was seen. Such a conflict is reported once.
    has_conflict: bool,
}

/// The outcome of merging a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecordMergeOutcome {
    /// The record is new or has a higher version.
    Newer,
    /// This member had the same record.
    Same,
    /// This member has a higher version.
    Older,
    /// Both have the same version but different bytes. The received bytes are larger and replace the stored ones.
    ConflictLost {
        /// Whether this is the first conflict under this version.
        first: bool,
    },
    /// Both have the same version but different bytes. The stored bytes are larger and stay.
    ConflictWon {
        /// Whether this is the first conflict under this version.
        first: bool,
    },
    /// The table is full.
    Full,
}

/// All records known. *Cost*: O(log n) by key.
#[derive(Debug, Default)]
pub(crate) struct Records {
    by_key: BTreeMap<Arc<str>, Record>,
    /// Total size of all records in the table, in bytes, each counted as encoded in a message.
    bytes: usize,
}

impl Records {
    pub(crate) fn find(&self, key: &str) -> Option<&Record> {
        self.by_key.get(key)
    }

    /// `None` if the table lacks the record, or has another version of it.
    pub(crate) fn with_id(&self, id: RecordId, sums: &Sums) -> Option<(&Arc<str>, &Record)> {
        let prefix = id.0 & ID_KEY_MASK;
        let mut keys = sums.records_from(prefix).take_while(|(hash, _)| hash & ID_KEY_MASK == prefix);
        keys.find_map(|(hash, key)| {
            self.by_key.get_key_value(key).filter(|(_, record)| RecordId::new(*hash, record.hash) == id)
        })
    }

    pub(crate) fn key(&self, key: &str) -> Option<Arc<str>> {
        self.by_key.get_key_value(key).map(|(key, _)| key.clone())
    }

    pub(crate) fn view(&self, key: &str) -> Option<RecordView<'_>> {
        self.by_key.get_key_value(key).map(view)
    }

    pub(crate) fn views(&self) -> impl Iterator<Item = RecordView<'_>> {
        self.by_key.iter().map(view)
    }

    /// Merges one record. The higher version wins. If the versions are equal, the larger bytes win.
    pub(crate) fn merge(&mut self, entry: &RecordEntry<'_>, sums: &mut Sums) -> RecordMergeOutcome {
        let size = record_bytes(entry.key, entry.version, entry.value.len());
        let Some(known) = self.by_key.get_mut(entry.key) else {
            return self.insert(entry, size, sums);
        };
        if entry.version < known.version {
            return RecordMergeOutcome::Older;
        }
        let is_conflict = entry.version == known.version;
        if is_conflict && *entry.value == *known.value {
            return RecordMergeOutcome::Same;
        }
        let first = is_conflict && !known.has_conflict;
        known.has_conflict |= is_conflict;
        if is_conflict && *entry.value < *known.value {
            return RecordMergeOutcome::ConflictWon { first };
        }
        let old_size = record_bytes(entry.key, known.version, known.value.len());
        if self.bytes - old_size + size > RECORDS_BYTES_MAX {
            return RecordMergeOutcome::Full;
        }
        self.bytes = self.bytes - old_size + size;
        let hash = digest_hash(entry);
        sums.change(key_hash(entry.key), known.hash, hash);
        *known =
            Record { version: entry.version, value: entry.value.into(), hash, has_conflict: is_conflict };
        if is_conflict { RecordMergeOutcome::ConflictLost { first } } else { RecordMergeOutcome::Newer }
    }

    fn insert(&mut self, entry: &RecordEntry<'_>, size: usize, sums: &mut Sums) -> RecordMergeOutcome {
        if self.by_key.len() >= RECORDS_MAX || self.bytes + size > RECORDS_BYTES_MAX {
            return RecordMergeOutcome::Full;
        }
        self.bytes += size;
        let (key, hash): (Arc<str>, _) = (entry.key.into(), digest_hash(entry));
        sums.insert_record(key_hash(entry.key), key.clone(), hash);
        let record = Record { version: entry.version, value: entry.value.into(), hash, has_conflict: false };
        self.by_key.insert(key, record);
        RecordMergeOutcome::Newer
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = RecordEntry<'_>> {
        self.by_key.iter().map(|(key, record)| record.entry(key))
    }

    /// Panics if the table contradicts itself. For tests. *Cost*: O(n).
    pub(crate) fn check_invariants(&self) {
        let bytes: usize = self.iter().map(|e| record_bytes(e.key, e.version, e.value.len())).sum();
        assert_eq!(self.bytes, bytes);
        assert!(self.by_key.len() <= RECORDS_MAX && bytes <= RECORDS_BYTES_MAX);
    }
}

impl Record {
    pub(crate) fn entry<'a>(&'a self, key: &'a str) -> RecordEntry<'a> {
        RecordEntry { key, version: self.version, value: &self.value }
    }

    pub(crate) fn id(&self, key: &str) -> RecordId {
        RecordId::new(key_hash(key), self.hash)
    }

    pub(crate) fn digest_hash(&self) -> u64 {
        self.hash
    }
}

fn view<'a>((key, record): (&'a Arc<str>, &'a Record)) -> RecordView<'a> {
    RecordView { key, version: record.version, value: &record.value }
}

pub(crate) fn key_hash(key: &str) -> u64 {
    xxh3_64_with_seed(key.as_bytes(), RECORD_DOMAIN)
}

fn digest_hash(entry: &RecordEntry<'_>) -> u64 {
    let mut hasher = Xxh3::with_seed(entry.version);
    hasher.update(&(entry.key.len() as u64).to_be_bytes());
    hasher.update(entry.key.as_bytes());
    hasher.update(entry.value);
    hasher.digest()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry<'a>(key: &'a str, version: u64, value: &'a [u8]) -> RecordEntry<'a> {
        RecordEntry { key, version, value }
    }

    #[test]
    fn higher_record_version_wins_and_larger_value_breaks_ties_in_any_order() {
        let inputs = [entry("k", 1, b"x"), entry("k", 2, b"a"), entry("k", 2, b"b"), entry("k", 1, b"z")];
        let mut roots = Vec::new();
        for rotation in 0..inputs.len() {
            let (mut records, mut sums) = (Records::default(), Sums::default());
            for i in 0..inputs.len() {
                records.merge(&inputs[(i + rotation) % inputs.len()], &mut sums);
            }
            let known = records.find("k").unwrap();
            assert_eq!((known.version, &*known.value), (2, b"b".as_slice()));
            records.check_invariants();
            roots.push(sums.root());
        }
        roots.dedup();
        assert_eq!(roots.len(), 1, "the digest does not depend on the order of arrival");
    }

    #[test]
    fn conflicting_values_of_one_record_version_are_reported_once() {
        let (mut records, mut sums) = (Records::default(), Sums::default());
        assert_eq!(records.merge(&entry("k", 7, b"b"), &mut sums), RecordMergeOutcome::Newer);
        assert_eq!(records.merge(&entry("k", 7, b"b"), &mut sums), RecordMergeOutcome::Same);
        let merged = records.merge(&entry("k", 7, b"a"), &mut sums);
        assert_eq!(merged, RecordMergeOutcome::ConflictWon { first: true });
        let merged = records.merge(&entry("k", 7, b"a"), &mut sums);
        assert_eq!(merged, RecordMergeOutcome::ConflictWon { first: false });
        let merged = records.merge(&entry("k", 7, b"c"), &mut sums);
        assert_eq!(merged, RecordMergeOutcome::ConflictLost { first: false });
        assert_eq!(records.merge(&entry("k", 6, b"z"), &mut sums), RecordMergeOutcome::Older);
        assert_eq!(records.merge(&entry("k", 8, b"a"), &mut sums), RecordMergeOutcome::Newer);
    }

    #[test]
    fn gossip_record_beyond_the_size_limit_of_the_record_table_is_refused() {
        let (mut records, mut sums) = (Records::default(), Sums::default());
        let value = vec![0; 60_000];
        let fits = RECORDS_BYTES_MAX / 60_020;
        for i in 0..fits {
            let merged = records.merge(&entry(&format!("key-{i:08}"), 1, &value), &mut sums);
            assert_eq!(merged, RecordMergeOutcome::Newer, "{i}");
        }
        for i in 0..5 {
            records.merge(&entry(&format!("more-{i}"), 1, &value), &mut sums);
        }
        assert_eq!(records.merge(&entry("last", 1, &value), &mut sums), RecordMergeOutcome::Full);
        records.check_invariants();
    }
}
