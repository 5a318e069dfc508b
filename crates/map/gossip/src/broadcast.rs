//! The queue of updates to spread. Each update is sent a bounded number of times, the least sent first.
//!
//! The queue holds keys, not bytes, so that each packet carries the current belief. *Source*: SWIM, section 4.1
//! (dissemination by piggybacking). *Addition*: a part of the space is reserved for records (memberlist#299).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::members::{Members, Slot};
use crate::records::Records;
use crate::wire::{News, UPDATE_BYTES_MAX, record_bytes};

/// Largest record that travels in datagrams. Larger records are sent by stream.
pub(crate) const RECORD_DATAGRAM_BYTES_MAX: usize = 1_000;
/// Total size of the queued records, in bytes, above which they are sent by stream at once.
pub(crate) const BACKLOG_BYTES_MAX: usize = 64 << 10;
/// Largest total size of the records that one stream takes from the backlog. The other records wait for the next round.
pub(crate) const BACKLOG_STREAM_BYTES_MAX: usize = 4 << 20;
/// Number of updates that may be too large for the remaining space before a packet counts as full.
const UNFIT_UPDATES_MAX: usize = 8;
/// The share of a packet that is reserved for records, as a divisor.
const RECORDS_SHARE: usize = 4;

/// The queued updates about members and records.
#[derive(Debug, Default)]
pub(crate) struct Broadcasts {
    members: Queue<Slot>,
    records: Queue<Arc<str>>,
    /// Records too large for a datagram.
    large_records: Queue<Arc<str>>,
}

impl Broadcasts {
    pub(crate) fn push_member(&mut self, slot: Slot, id_bytes: usize) {
        self.members.push(slot, UPDATE_BYTES_MAX / 3 + id_bytes);
    }

    pub(crate) fn forget_member(&mut self, slot: Slot) {
        self.members.remove(&slot);
    }

    pub(crate) fn push_record(&mut self, key: Arc<str>, version: u64, value_bytes: usize) {
        let bytes = record_bytes(&key, version, value_bytes);
        if bytes > RECORD_DATAGRAM_BYTES_MAX {
            self.records.remove(&key);
            self.large_records.push(key, bytes);
        } else {
            self.large_records.remove(&key);
            self.records.push(key, bytes);
        }
    }

    /// Drops all updates because no live member is left. Members that come back receive these updates by anti-entropy.
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.members.is_empty() && !self.has_records()
    }

    pub(crate) fn has_records(&self) -> bool {
        !self.records.is_empty() || !self.large_records.is_empty()
    }

    /// Whether records go by stream: too many bytes wait, or a record is too large for a datagram.
    pub(crate) fn has_backlog(&self) -> bool {
        self.records.bytes > BACKLOG_BYTES_MAX || !self.large_records.is_empty()
    }

    /// Begins the packets for another member, to which every queued update may be sent again.
    pub(crate) fn begin_receiver(&mut self) {
        self.members.sent_to_receiver.clear();
        self.records.sent_to_receiver.clear();
        self.large_records.sent_to_receiver.clear();
    }

    /// Whether the queues for datagrams have an update that was not yet sent to the current receiver.
    pub(crate) fn has_more_for_receiver(&self) -> bool {
        self.members.has_more() || self.records.has_more()
    }

    /// Fills `capacity` bytes of a packet with updates. A quarter of the space is reserved for queued records.
    /// Records also get the space that member updates leave. Each update is dropped from the queue after `sends_max`
    /// packets.
    pub(crate) fn fill(
        &mut self,
        updates: &mut News,
        capacity: usize,
        sends_max: u32,
        members: &Members,
        records: &Records,
    ) {
        let bytes_before = updates.bytes();
        let records_capacity = self
            .records
            .bytes
            .min((capacity / RECORDS_SHARE).max(capacity.saturating_sub(self.members.bytes)));
        let members_bytes_max = bytes_before + capacity - records_capacity;
        self.members.take_fitting(1, sends_max, |slot| match members.at(*slot) {
            Some(member) => updates.push_member(&member.update(), members_bytes_max),
            None => false,
        });
        let remaining = capacity - (updates.bytes() - bytes_before);
        self.records.take_fitting(1, sends_max, |key| match records.find(key) {
            Some(record) => updates.push_record(&record.entry(key), remaining),
            None => false,
        });
    }

    /// Fills a stream with the queued records. A stream delivers reliably, so sending by stream counts as sending in
    /// `cost` packets.
    pub(crate) fn fill_stream(&mut self, updates: &mut News, cost: u32, sends_max: u32, records: &Records) {
        for queue in [&mut self.large_records, &mut self.records] {
            queue.take_fitting(cost, sends_max, |key| match records.find(key) {
                Some(record) => updates.push_record(&record.entry(key), BACKLOG_STREAM_BYTES_MAX),
                None => false,
            });
        }
    }
}

#[derive(Debug)]
struct Waiting {
    sent: u32,
    order: u64,
    bytes: usize,
}

#[derive(Debug)]
struct Queue<K> {
    waiting: BTreeMap<K, Waiting>,
    /// The queued updates. The least sent come first; among those sent equally often, the newest come first.
    by_priority: BTreeSet<(u32, u64, K)>,
    /// Keys already sent to the current receiver.
    sent_to_receiver: BTreeSet<K>,
    bytes: usize,
    pushed: u64,
}

impl<K> Default for Queue<K> {
    fn default() -> Self {
        Self {
            waiting: BTreeMap::new(),
            by_priority: BTreeSet::new(),
            sent_to_receiver: BTreeSet::new(),
            bytes: 0,
            pushed: 0,
        }
    }
}

impl<K: Ord + Clone> Queue<K> {
    /// Queues an update and counts it as not sent yet. Each key is queued only once, so the queue cannot grow larger
    /// than the tables that its keys come from.
    fn push(&mut self, key: K, bytes: usize) {
        self.remove(&key);
        self.pushed += 1;
        let order = u64::MAX - self.pushed;
        self.by_priority.insert((0, order, key.clone()));
        self.bytes += bytes;
        self.waiting.insert(key, Waiting { sent: 0, order, bytes });
    }

    fn remove(&mut self, key: &K) {
        if let Some(old) = self.waiting.remove(key) {
            self.bytes -= old.bytes;
            self.by_priority.remove(&(old.sent, old.order, key.clone()));
            self.sent_to_receiver.remove(key);
        }
    }

    fn has_more(&self) -> bool {
        self.waiting.len() > self.sent_to_receiver.len()
    }

    fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Offers the updates to `put`, the least sent first. `put` returns whether an update fitted. Ends after
    /// [`UNFIT_UPDATES_MAX`] updates did not fit.
    fn take_fitting(&mut self, cost: u32, sends_max: u32, mut put: impl FnMut(&K) -> bool) {
        let mut unfit_updates = 0;
        let mut taken = Vec::new();
        for rank in self.by_priority.iter().filter(|rank| !self.sent_to_receiver.contains(&rank.2)) {
            if put(&rank.2) {
                taken.push(rank.clone());
            } else {
                unfit_updates += 1;
                if unfit_updates == UNFIT_UPDATES_MAX {
                    break;
                }
            }
        }
        for rank in taken {
            self.by_priority.remove(&rank);
            let (sent, order, key) = (rank.0 + cost, rank.1, rank.2);
            if sent >= sends_max {
                if let Some(removed) = self.waiting.remove(&key) {
                    self.bytes -= removed.bytes;
                }
            } else {
                self.sent_to_receiver.insert(key.clone());
                if let Some(waiting) = self.waiting.get_mut(&key) {
                    waiting.sent = sent;
                }
                self.by_priority.insert((sent, order, key));
            }
        }
    }
}

/// ⌈λ·max(2, (ln n + 5) / 4)⌉: the number of times that each of n members sends an update.
///
/// If every member sends an update k times, one given member misses the update with a probability of e^-k. The
/// probability that at least one of n members misses it is n·e^-k. With the default λ of 4, at most one update in 150
/// is missed by any member, however large the group. Anti-entropy repairs such a loss seconds later. *Source*: SWIM,
/// section 4.1, which gives λ·log n and leaves λ open. For 1,024 members, memberlist's λ·⌈log10(n + 1)⌉ is 16, and this
/// formula gives 12.
pub(crate) fn packets_per_update(retransmit: u32, members: usize) -> u32 {
    let scale = ((members.max(1) as f64).ln() + 5.0) / 4.0;
    (f64::from(retransmit) * scale.max(2.0)).ceil() as u32
}

/// The number of packets that one stream counts as. ⌈log2(n + 1)⌉ streams per member spread an update as well as all
/// the packets that would otherwise carry it.
pub(crate) fn packets_per_stream(packets: u32, members: usize) -> u32 {
    packets.div_ceil(((members as f64 + 1.0).log2().ceil() as u32).max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn swim_4_1_each_update_is_sent_a_limited_number_of_times_least_sent_first() {
        let mut queue = Queue::default();
        queue.push("old", 10);
        queue.push("new", 10);
        let mut sent = Vec::new();
        for _ in 0..10 {
            let mut capacity = 1;
            queue.sent_to_receiver.clear();
            queue.take_fitting(1, 3, |key| {
                let fits = capacity > 0;
                if fits {
                    capacity -= 1;
                    sent.push(*key);
                }
                fits
            });
        }
        assert_eq!(sent, ["new", "old", "new", "old", "new", "old"]);
        assert!(queue.is_empty() && queue.bytes == 0 && queue.by_priority.is_empty());
    }

    #[test]
    fn transmissions_per_update_grow_with_the_logarithm_of_members() {
        let sizes = [1, 9, 20, 21, 128, 1_024, 10_000];
        assert_eq!(sizes.map(|n| packets_per_update(4, n)), [8, 8, 8, 9, 10, 12, 15]);
        assert_eq!(packets_per_stream(12, 128), 2);
        assert_eq!(packets_per_stream(8, 2), 4);
    }
}
