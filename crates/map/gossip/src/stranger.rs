//! The pinned record, which identifies the group. A message with another value of that record comes from another group.
//!
//! Two groups can have the same cluster name, terms and keys, and still be different. They differ in one record that
//! each group creates once. The program pins that record as soon as it relies on it. From then on, a message with
//! another value of this record is not merged at all, even if the record's version is higher. Versions from different
//! groups cannot be compared. And if the other group's record won here, neither group could notice that the other one
//! exists.

use std::sync::Arc;

use crate::core::Gossip;
use crate::event::Event;
use crate::wire::Message;

/// The record that identifies the group.
#[derive(Debug)]
pub(crate) struct PinnedRecord {
    key: Arc<str>,
    value: Arc<[u8]>,
}

impl Gossip {
    /// Pins the record that identifies the group. If a message has this record with a value other than the pinned one,
    /// the message causes [`Event::Stranger`] and is not merged. The record's version does not matter. A join from
    /// another group is still answered with this member's state, so that the joiner learns that the groups differ. Only
    /// one record is pinned: another call replaces it.
    pub fn pin_record(&mut self, key: &str, value: Vec<u8>) {
        self.pinned_record = Some(PinnedRecord { key: key.into(), value: value.into() });
    }

    /// Whether a message comes from another group. If so, the message is counted and reported as an event.
    /// `is_join_reply` tells whether the message answers a join of this member.
    pub(crate) fn is_from_other_group(&mut self, message: &Message<'_>, is_join_reply: bool) -> bool {
        let Some(pinned) = &self.pinned_record else { return false };
        let other_record = message.records.iter().find(|record| *record.key == *pinned.key);
        let Some(other_record) = other_record.filter(|record| *record.value != *pinned.value) else {
            return false;
        };
        let value = Arc::from(other_record.value);
        self.stats.strangers += 1;
        self.emit(Event::Stranger { value, asked: is_join_reply });
        true
    }
}
