//! Anti-entropy: finds and repairs what gossip has lost.
//!
//! Two members, A and B, first compare the sums of their entries' hashes, then digests, and finally send each other the
//! entries that differ. A sends [`Body::Hello`] with its sum. If B's sum is different, B replies with its [`Digest`]. A
//! then sends a *delta*: the entries that B's digest lacks, and a request for the entries that A lacks. B sends the
//! requested entries in a last delta. *Source*: Demers et al. 1987, section 1.3 (anti-entropy with checksums).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ringway_base::Rng;

use crate::core::Gossip;
use crate::event::State;
use crate::members::Slot;
use crate::merge::{EvidenceSource, MergeOutcome};
use crate::records::{RecordMergeOutcome, key_hash};
use crate::timers::Timer;
use crate::wire::{Ask, BUCKETS, Body, DIGEST_ENTRIES_MAX, Digest, Message, News};

/// One entry of the compared state: a member or a record.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Entry {
    Member(Slot),
    Record(Arc<str>),
}

/// Order-independent sums of the hashes of all entries, updated with every change.
///
/// *Cost*: O(1) per change, O(log n) for a new record. The total and the sum of each bucket are always up to date.
#[derive(Debug)]
pub(crate) struct Sums {
    buckets: Box<[u64; BUCKETS]>,
    root: u64,
    /// All records, by the hash of their key. The member table has its own index.
    records: BTreeSet<(u64, Arc<str>)>,
}

impl Default for Sums {
    fn default() -> Self {
        Self { buckets: Box::new([0; BUCKETS]), root: 0, records: BTreeSet::new() }
    }
}

impl Sums {
    pub(crate) fn root(&self) -> u64 {
        self.root
    }

    pub(crate) fn insert_record(&mut self, key: u64, record: Arc<str>, hash: u64) {
        self.records.insert((key, record));
        self.change(key, 0, hash);
    }

    /// Replaces the hash that an entry adds to the sums. For a new entry, `before` is 0.
    pub(crate) fn change(&mut self, key: u64, before: u64, after: u64) {
        let change = after.wrapping_sub(before);
        let sum = &mut self.buckets[bucket_of(key)];
        *sum = sum.wrapping_add(change);
        self.root = self.root.wrapping_add(change);
    }

    pub(crate) fn records_from(&self, key: u64) -> impl Iterator<Item = &(u64, Arc<str>)> {
        self.records.range((key, Arc::default())..)
    }
}

fn bucket_of(key: u64) -> usize {
    (key >> 56) as usize
}

impl Gossip {
    /// Begins a round: sends one Hello to a live member, and one to a dead member, because the latter may only have
    /// been cut off.
    pub(crate) fn on_anti_entropy_due(&mut self, now: Duration) {
        let next = now + jitter(self.config.anti_entropy_interval, &mut self.rng);
        self.timers.set(Timer::AntiEntropy, next);
        if !self.takes_part() {
            return;
        }
        let body = Body::Hello { root: self.sums.root() };
        if let Some(slot) = self.members.sample(1, None, &mut self.rng).first().copied() {
            self.stats.hellos += 1;
            self.send_hello(slot, &body);
        }
        if let Some(slot) = self.members.sample_dead(&mut self.rng) {
            self.stats.hellos_to_dead += 1;
            self.send_to(slot, &body);
        }
    }

    /// Sends Hello to a member. If datagrams to that member are known to be lost, sends it a digest by stream at once
    /// instead.
    fn send_hello(&mut self, slot: Slot, hello: &Body<'_>) {
        let to = self.members.at(slot).map(|member| member.addr);
        match to.filter(|to| self.loses_datagrams(*to)) {
            Some(to) => {
                self.stats.digests_sent += 1;
                let payload = self.payload(&Body::Digest(self.digest()), &News::default());
                self.send_stream(to, &payload);
            }
            None => self.send_to(slot, hello),
        }
    }

    /// Sends Hello to addresses at which missing members of the group may be: members that this member does not know or
    /// believes dead. Both sides then find and exchange their differences. Addresses of live members are skipped.
    ///
    /// *Cost*: one pass over all members, and a small datagram per address.
    pub fn search_members_at(&mut self, at: &[SocketAddr]) {
        if !self.takes_part() {
            return;
        }
        let live_addrs: BTreeSet<SocketAddr> =
            self.members.iter().filter(|member| member.is_live()).map(|member| member.addr).collect();
        let body = Body::Hello { root: self.sums.root() };
        for to in at.iter().copied().filter(|to| !live_addrs.contains(to)) {
            self.stats.hellos_to_missing += 1;
            self.send_bare(to, &body);
        }
    }

    /// Sends Hello to one live member while the expiry gate delays this member's verdict on a suspect. If the
    /// receiver has declared the suspect dead, the states differ, and the exchange brings the receiver's verdict
    /// here. Sends at most one such Hello per probe interval.
    pub(crate) fn request_verdicts(&mut self, now: Duration) {
        if now < self.next_verdict_query {
            return;
        }
        self.next_verdict_query = now + self.config.probe_interval;
        if let Some(slot) = self.members.sample(1, None, &mut self.rng).first().copied() {
            self.stats.hellos += 1;
            self.send_to(slot, &Body::Hello { root: self.sums.root() });
        }
    }

    /// Sends Hello to the sender of a message if this member knows no live member. A restarted seed may have no address
    /// to join, but members that still know the seed ping it.
    pub(crate) fn send_hello_if_alone(&mut self, from: SocketAddr, received: &Message<'_>) {
        let may_start_exchange = match received.body {
            Body::Ping { .. } | Body::PingReq { .. } => true,
            // Otherwise each push of a burst would begin an exchange of the whole state.
            Body::Gossip => !received.members.is_empty(),
            _ => false,
        };
        if may_start_exchange && self.members.live().is_empty() && self.takes_part() {
            self.stats.hellos += 1;
            self.send_datagram(from, None, &Body::Hello { root: self.sums.root() });
        }
    }

    pub(crate) fn on_hello(&mut self, from: SocketAddr, (sender, generation): (&str, u64), root: u64) {
        if root == self.sums.root() {
            self.stats.hellos_matched += 1;
            return;
        }
        self.stats.digests_sent += 1;
        let body = Body::Digest(self.digest());
        let payload = self.payload(&body, &News::default());
        self.send_by_size(self.stream_addr(sender, generation).unwrap_or(from), &payload);
    }

    /// Replies to a digest with a delta; `None` if both sides have the same entries.
    pub(crate) fn on_digest(&mut self, digest: &Digest) -> Option<Vec<u8>> {
        let (updates, request) = match digest {
            Digest::Entries(theirs) => self.compare_entries(theirs),
            Digest::Buckets(theirs) => self.compare_buckets(theirs),
        };
        if updates.is_empty() && matches!(&request, Ask::Keys(keys) if keys.is_empty()) {
            return None;
        }
        self.stats.deltas_sent += 1;
        Some(self.payload(&Body::Delta(request), &updates))
    }

    /// Merges a delta and replies with the entries that it asks for; `None` if there is nothing to send.
    pub(crate) fn on_delta(
        &mut self,
        now: Duration,
        message: &Message<'_>,
        request: &Ask,
    ) -> Option<Vec<u8>> {
        let mut reply_entries: BTreeSet<Entry> = BTreeSet::new();
        let mut received_keys: BTreeSet<u64> = BTreeSet::new();
        for update in &message.members {
            let outcome = self.merge_update(now, update, EvidenceSource::Exchange { spread: true });
            self.stats.entries_repaired += u64::from(outcome == MergeOutcome::Newer);
            if let Some(slot) = self.members.find(update.id) {
                received_keys.extend(self.members.at(slot).map(|member| member.key_hash()));
                if matches!(outcome, MergeOutcome::Older | MergeOutcome::Refuted) {
                    reply_entries.insert(Entry::Member(slot));
                }
            }
        }
        for record in &message.records {
            let outcome = self.merge_record(now, record, true);
            self.stats.entries_repaired += u64::from(outcome == RecordMergeOutcome::Newer);
            received_keys.insert(key_hash(record.key));
            if matches!(outcome, RecordMergeOutcome::Older | RecordMergeOutcome::ConflictWon { .. })
                && let Some(key) = self.records.key(record.key)
            {
                reply_entries.insert(Entry::Record(key));
            }
        }
        match request {
            Ask::Nothing => return None,
            Ask::Keys(keys) => {
                reply_entries.extend(keys.iter().flat_map(|key| self.with_key(*key)));
            }
            Ask::Buckets(bits) => {
                let requested_buckets = (0..BUCKETS).filter(|b| bits[b / 8] >> (b % 8) & 1 == 1);
                let own_entries = requested_buckets.flat_map(|bucket| self.in_bucket(bucket));
                reply_entries.extend(
                    own_entries.filter(|(key, _)| !received_keys.contains(key)).map(|(_, entry)| entry),
                );
            }
        }
        if reply_entries.is_empty() {
            return None;
        }
        let updates = self.updates_for(reply_entries);
        self.stats.deltas_sent += 1;
        Some(self.payload(&Body::Delta(Ask::Nothing), &updates))
    }

    /// This member's whole state, as updates.
    pub(crate) fn full_state(&self) -> News {
        let mut updates = News::default();
        for member in self.members.iter() {
            updates.push_member(&member.update(), usize::MAX);
        }
        for record in self.records.iter() {
            updates.push_record(&record, usize::MAX);
        }
        updates
    }

    /// All entries that the digest covers, with the hashes of their keys.
    fn entries(&self) -> impl Iterator<Item = (u64, Entry)> {
        let members = self.members.keys().map(|(key, slot)| (key, Entry::Member(slot)));
        members.chain(self.sums.records.iter().map(|(key, record)| (*key, Entry::Record(record.clone()))))
    }

    fn in_bucket(&self, bucket: usize) -> impl Iterator<Item = (u64, Entry)> {
        let members = self.members.in_bucket(bucket).map(|(key, slot)| (key, Entry::Member(slot)));
        let records = self.sums.records_from((bucket as u64) << 56);
        let records = records.take_while(move |(key, _)| bucket_of(*key) == bucket);
        members.chain(records.map(|(key, record)| (*key, Entry::Record(record.clone()))))
    }

    fn with_key(&self, key: u64) -> impl Iterator<Item = Entry> {
        let records = self.sums.records_from(key).take_while(move |(entry_key, _)| *entry_key == key);
        let records = records.map(|(_, record)| Entry::Record(record.clone()));
        self.members.with_key(key).map(Entry::Member).chain(records)
    }

    fn digest(&self) -> Digest {
        if self.members.count() + self.sums.records.len() > DIGEST_ENTRIES_MAX {
            return Digest::Buckets(self.sums.buckets.clone());
        }
        let hashes = self.entries().map(|(key, entry)| (key, self.hash_of(&entry)));
        Digest::Entries(hashes.filter(|(_, hash)| *hash != 0).collect())
    }

    /// Compares a small digest. Returns this member's entries that the digest lacks or has with other content, and the
    /// keys of the entries that only the other member has.
    fn compare_entries(&self, theirs: &[(u64, u64)]) -> (News, Ask) {
        let theirs: BTreeMap<u64, u64> = theirs.iter().copied().collect();
        // A dead or departed member hashes to 0. It is sent only if the digest counts it as live.
        let differs = |key: u64, entry: &Entry| {
            let own_hash = self.hash_of(entry);
            theirs.get(&key).map_or(own_hash != 0, |hash| *hash != own_hash)
        };
        let differing = self.entries().filter(|(key, entry)| differs(*key, entry));
        let updates = self.updates_for(differing.map(|(_, entry)| entry));
        let missing = theirs.keys().filter(|key| self.with_key(**key).next().is_none());
        (updates, Ask::Keys(missing.copied().collect()))
    }

    /// Compares a large digest: returns all entries of this member in the buckets whose sums differ.
    fn compare_buckets(&self, theirs: &[u64; BUCKETS]) -> (News, Ask) {
        let mut bits = [0; BUCKETS / 8];
        let differing_buckets = (0..BUCKETS).filter(|b| theirs[*b] != self.sums.buckets[*b]);
        differing_buckets.for_each(|b| bits[b / 8] |= 1 << (b % 8));
        let requested_buckets = (0..BUCKETS).filter(|b| bits[b / 8] >> (b % 8) & 1 == 1);
        let updates =
            self.updates_for(requested_buckets.flat_map(|b| self.in_bucket(b)).map(|(_, entry)| entry));
        (updates, Ask::Buckets(bits))
    }

    fn updates_for(&self, entries: impl IntoIterator<Item = Entry>) -> News {
        let mut updates = News::default();
        for entry in entries {
            match entry {
                Entry::Member(slot) => {
                    if let Some(member) = self.members.at(slot) {
                        updates.push_member(&member.update(), usize::MAX);
                    }
                }
                Entry::Record(key) => {
                    if let Some(record) = self.records.find(&key) {
                        updates.push_record(&record.entry(&key), usize::MAX);
                    }
                }
            }
        }
        updates
    }

    fn hash_of(&self, entry: &Entry) -> u64 {
        match entry {
            Entry::Member(slot) => self.members.at(*slot).map_or(0, |member| member.digest_hash()),
            Entry::Record(key) => self.records.find(key).map_or(0, |record| record.digest_hash()),
        }
    }

    /// The address at which the sender of a message accepts streams. `None` if the sender is unknown or has left, or
    /// if only an older generation of it is known: that generation may have had another address.
    pub(crate) fn stream_addr(&self, sender: &str, generation: u64) -> Option<SocketAddr> {
        let member = self.members.at(self.members.find(sender)?)?;
        (member.state() != State::Left && member.evidence.generation >= generation).then_some(member.addr)
    }

    /// Panics if the sums do not match the tables. For tests. *Cost*: O(n).
    pub(crate) fn check_sums(&self) {
        let (mut buckets, mut root) = ([0_u64; BUCKETS], 0_u64);
        for (key, entry) in self.entries() {
            let hash = self.hash_of(&entry);
            buckets[bucket_of(key)] = buckets[bucket_of(key)].wrapping_add(hash);
            root = root.wrapping_add(hash);
        }
        assert_eq!((root, &buckets), (self.sums.root, &*self.sums.buckets));
        assert_eq!(self.sums.records.len(), self.records.iter().count());
        assert!(self.sums.records.iter().all(|(key, record)| *key == key_hash(record)));
    }
}

/// Returns `interval`, made longer or shorter by up to a tenth, so that members do not all act at the same time.
fn jitter(interval: Duration, rng: &mut Rng) -> Duration {
    let tenth = interval.as_nanos() as u64 / 10;
    interval + Duration::from_nanos(rng.below(2 * tenth + 1)) - Duration::from_nanos(tenth)
}
