//! The records that this member writes about itself, and how it overrides foreign versions of them.
//!
//! The higher version of a record wins. The versions of a process start above all versions of earlier processes
//! ([`first_version`]). Nevertheless, the group may have a higher version from another writer: from an earlier
//! process, if this data directory was restored from a backup; from a second process with the same id; or by mistake.
//! This member overrides such values under its own keys, at most once per [`REASSERT_GAP`], so that two processes
//! with one id cannot flood the group.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::plane::REASSERT_GAP;
use crate::records::first_version;

/// The records this member writes.
#[derive(Debug)]
pub(crate) struct OwnRecords {
    first_version: u64,
    published: BTreeMap<String, PublishedRecord>,
    has_overwritten: bool,
    next_reassert_at: Duration,
}

#[derive(Debug)]
struct PublishedRecord {
    value: Vec<u8>,
    version: u64,
    /// The highest version seen under the key, from any writer.
    highest_seen: u64,
    is_overwritten: bool,
}

/// A new version of a record, for gossip.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RecordUpdate {
    pub(crate) key: String,
    pub(crate) version: u64,
    pub(crate) value: Vec<u8>,
}

impl OwnRecords {
    pub(crate) fn new(generation: u64) -> Self {
        Self {
            first_version: first_version(generation),
            published: BTreeMap::new(),
            has_overwritten: false,
            next_reassert_at: Duration::ZERO,
        }
    }

    /// Sets the value of `key`, and returns the new version of the record. `known_version` is the version that was
    /// already known under the key.
    pub(crate) fn publish(
        &mut self,
        key: String,
        value: Vec<u8>,
        known_version: Option<u64>,
    ) -> RecordUpdate {
        self.publish_from(self.first_version, key, value, known_version)
    }

    /// [`Self::publish`] for a record whose versions do not follow the generation.
    pub(crate) fn publish_from(
        &mut self,
        first_version: u64,
        key: String,
        value: Vec<u8>,
        known_version: Option<u64>,
    ) -> RecordUpdate {
        let published = self.published.entry(key.clone()).or_insert(PublishedRecord {
            value: Vec::new(),
            version: 0,
            highest_seen: 0,
            is_overwritten: false,
        });
        published.value = value;
        published.highest_seen = published.highest_seen.max(known_version.unwrap_or(0));
        published.next_update(first_version, key)
    }

    /// Processes a received record. It has to be overridden if its version is higher than that of this member's
    /// record, or if it has another value of the same version.
    pub(crate) fn observe(&mut self, key: &str, version: u64, value: &[u8]) {
        let Some(published) = self.published.get_mut(key) else { return };
        published.highest_seen = published.highest_seen.max(version);
        if version > published.version || (version == published.version && value != published.value) {
            published.is_overwritten = true;
            self.has_overwritten = true;
        }
    }

    /// When [`Self::reassert`] has records to return.
    pub(crate) fn due(&self) -> Option<Duration> {
        self.has_overwritten.then_some(self.next_reassert_at)
    }

    /// The records to publish again, with higher versions.
    pub(crate) fn reassert(&mut self, now: Duration) -> Vec<RecordUpdate> {
        if !self.has_overwritten || now < self.next_reassert_at {
            return Vec::new();
        }
        self.has_overwritten = false;
        self.next_reassert_at = now + REASSERT_GAP;
        let overwritten = self.published.iter_mut().filter(|(_, published)| published.is_overwritten);
        overwritten.map(|(key, published)| published.next_update(0, key.clone())).collect()
    }
}

impl PublishedRecord {
    fn next_update(&mut self, first_version: u64, key: String) -> RecordUpdate {
        self.version = self.version.max(self.highest_seen).saturating_add(1).max(first_version);
        self.highest_seen = self.version;
        self.is_overwritten = false;
        RecordUpdate { key, version: self.version, value: self.value.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gossip_record_gets_a_higher_version_after_each_restart_of_its_publisher() {
        let mut own = OwnRecords::new(7);
        let key = || "node/n1".to_owned();
        assert_eq!(own.publish(key(), vec![1], None).version, 7 << 20);
        assert_eq!(own.publish(key(), vec![2], None).version, (7 << 20) + 1);
        let mut next = OwnRecords::new(8);
        assert_eq!(next.publish(key(), vec![1], Some((7 << 20) + 1)).version, 8 << 20);
        let mut restored_from_backup = OwnRecords::new(3);
        assert_eq!(restored_from_backup.publish(key(), vec![1], Some(8 << 20)).version, (8 << 20) + 1);
    }

    #[test]
    fn member_republishes_its_overwritten_record_at_a_limited_rate() {
        let mut own = OwnRecords::new(1);
        let published = own.publish("node/n1".to_owned(), vec![1], None);
        own.observe("node/n1", published.version, &[1]);
        own.observe("node/n1", published.version - 1, &[9]);
        own.observe("node/n2", u64::MAX, &[9]);
        assert_eq!(own.due(), None, "own values, older versions and other members' keys are ignored");

        own.observe("node/n1", published.version, &[9]);
        let now = Duration::from_secs(5);
        let again = own.reassert(now);
        assert_eq!(
            again,
            vec![RecordUpdate { key: "node/n1".to_owned(), version: published.version + 1, value: vec![1] }]
        );

        own.observe("node/n1", 99 << 20, &[9]);
        assert_eq!(own.due(), Some(now + REASSERT_GAP));
        assert_eq!(own.reassert(now), vec![]);
        assert_eq!(own.reassert(now + REASSERT_GAP)[0].version, (99 << 20) + 1);
        assert_eq!(own.due(), None);
    }
}
