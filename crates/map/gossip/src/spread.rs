//! How changes leave this member: records by the broadcast tree, and everything else by rounds of gossip.

use std::sync::Arc;
use std::time::Duration;

use crate::broadcast::{packets_per_stream, packets_per_update};
use crate::core::{Gossip, Mode};
use crate::members::{SELF, Slot};
use crate::records::{RecordId, RecordMergeOutcome};
use crate::seal::ENVELOPE_BYTES;
use crate::timers::Timer;
use crate::tree::signal::Signal;
use crate::tree::{Peer, TreeAction, TreeLinks, overlay};
use crate::wire::{Body, Message, News, record_bytes};
use crate::{DATAGRAM_BYTES_MAX, STREAM_BYTES_MAX, State};

/// Delay before the first packet with new updates, so that several updates share a packet.
const GOSSIP_DELAY: Duration = Duration::from_millis(10);
/// Largest number of datagrams with updates that one member gets in one round of gossip.
const UPDATE_PACKETS_MAX: usize = 8;
/// Shortest time between two choices of the neighbours, for each member of the group. A choice sorts all members, so
/// this bounds its share of the CPU time.
const RELINK_GAP_PER_MEMBER: Duration = Duration::from_micros(200);

impl Gossip {
    /// The numbers of this member's links in the broadcast tree.
    #[must_use]
    pub fn tree_links(&self) -> TreeLinks {
        self.tree.link_counts()
    }

    /// Whether this member may still send or request a changed record.
    #[must_use]
    pub fn is_spreading_records(&self) -> bool {
        self.tree.is_spreading() || self.broadcasts.has_records()
    }

    pub(crate) fn spread_member(&mut self, now: Duration, slot: Slot) {
        if let Some(member) = self.members.at(slot) {
            self.broadcasts.push_member(slot, member.id.len());
            self.schedule_gossip(now);
        }
    }

    pub(crate) fn spread_record(&mut self, now: Duration, key: Arc<str>) {
        let Some(record) = self.records.find(&key) else { return };
        let (id, bytes) = (record.id(&key), record_bytes(&key, record.version, record.value.len()));
        if self.takes_part() && self.tree.broadcast(id, bytes) {
            self.schedule_flush(now);
        } else {
            self.gossip_record(now, id);
        }
    }

    /// Merges the records that the tree or gossip has delivered.
    pub(crate) fn merge_spread_records(&mut self, now: Duration, message: &Message<'_>) {
        if message.records.is_empty() {
            return;
        }
        let mut redundant = 0;
        for record in &message.records {
            let outcome = self.merge_record(now, record, true);
            redundant += usize::from(matches!(outcome, RecordMergeOutcome::Same | RecordMergeOutcome::Older));
        }
        self.stats.records_received += message.records.len() as u64;
        self.stats.records_redundant += redundant as u64;
        if let Some(peer) = self.sending_peer(message) {
            let ids = message.records.iter().map(RecordId::of);
            self.tree.on_records(peer, ids, redundant == message.records.len());
            self.schedule_flush(now);
        }
    }

    /// Handles a message if it is a signal of the tree. Returns whether it is one.
    pub(crate) fn handle_signal(&mut self, now: Duration, message: &Message<'_>) -> bool {
        let Some((signal, ids)) = Signal::decode(&message.body) else {
            return false;
        };
        if let Some(peer) = self.sending_peer(message) {
            self.tree.on_signal(now, peer, signal, &ids, &mut self.stats);
            self.schedule_flush(now);
        }
        true
    }

    pub(crate) fn schedule_relink(&mut self, now: Duration) {
        self.timers.set_by(Timer::Relink, now.max(self.relink_not_before));
    }

    /// Chooses the neighbours among the members that are alive. Suspects are left out: after the loss of a zone, some
    /// members would have no other neighbour until the verdicts.
    pub(crate) fn on_relink_due(&mut self, now: Duration) {
        if !self.takes_part() {
            return self.leave_tree(now);
        }
        self.relink_not_before = now + RELINK_GAP_PER_MEMBER * self.members.live_count() as u32;
        let alive = [SELF].iter().chain(self.members.live()).filter_map(|slot| {
            let member = self.members.at(*slot).filter(|member| member.state() == State::Alive)?;
            let key_hash = member.key_hash();
            Some((
                key_hash,
                Peer { slot: *slot, key_hash, generation: member.evidence.generation, addr: member.addr },
            ))
        });
        let (hashes, peers): (Vec<u64>, Vec<Peer>) = alive.unzip();
        let neighbours: Vec<_> =
            overlay::neighbours(&hashes, 0).iter().map(|it| (peers[it.index], it.is_in_tree)).collect();
        self.tree.set_neighbours(&neighbours);
        self.schedule_flush(now);
    }

    /// Ends all links. Gossip takes over the records that are still on their way.
    pub(crate) fn leave_tree(&mut self, now: Duration) {
        for id in self.tree.dissolve() {
            self.gossip_record(now, id);
        }
    }

    pub(crate) fn on_flush_due(&mut self, now: Duration) {
        if !self.takes_part() {
            return self.leave_tree(now);
        }
        let is_stored = |id| self.records.with_id(id, &self.sums).is_some();
        for action in self.tree.flush(now, is_stored, &mut self.stats) {
            match action {
                TreeAction::Push(to, ids) => {
                    self.stats.tree_pushes += ids.len() as u64;
                    for records in self.pack_records(&ids, DATAGRAM_BYTES_MAX) {
                        self.send_on_link(to, &Body::Gossip, &records);
                    }
                }
                TreeAction::Stream(to, ids) => {
                    for records in self.pack_records(&ids, STREAM_BYTES_MAX) {
                        self.stats.backlogs_streamed += 1;
                        self.send_stream(to, &self.payload(&Body::Gossip, &records));
                    }
                }
                TreeAction::Signal(to, signal, ids) => {
                    self.send_on_link(to, &signal.encode(&ids), &News::default())
                }
                TreeAction::Hello(key_hash) => {
                    let target = self.members.with_key(key_hash).find(|slot| *slot != SELF);
                    if let Some(slot) = target {
                        self.stats.tree_relays += 1;
                        self.send_to(slot, &Body::Hello { root: self.sums.root() });
                    }
                }
                TreeAction::Gossip(id) => {
                    self.stats.tree_fallbacks += 1;
                    self.gossip_record(now, id);
                }
            }
        }
        self.schedule_flush(now);
    }

    /// Begins anti-entropy with a member that has just responded, if the paths to most neighbours are faulty. The tree
    /// may not reach this member then, for example if a firewall separates the proxies from each other.
    pub(crate) fn pull_if_neighbours_are_unreachable(&mut self, responder: Slot) {
        let faulty = self.tree.peers().filter(|peer| self.paths.contains_key(&peer.slot)).count();
        if 2 * faulty > self.tree.peers().count() {
            self.stats.hellos += 1;
            self.send_to(responder, &Body::Hello { root: self.sums.root() });
        }
    }

    /// One round of gossip: sends the queued updates to a few random members. Further rounds follow while updates are
    /// queued.
    pub(crate) fn on_gossip_due(&mut self, now: Duration) {
        if self.broadcasts.is_empty() || self.mode == Mode::Muted {
            return;
        }
        if self.members.live().is_empty() {
            self.broadcasts.clear();
            return;
        }
        self.timers.set(Timer::Gossip, now + self.config.gossip_interval);
        if self.is_contested_newcomer() {
            return;
        }
        for slot in self.members.sample_unsuspected_first(self.config.gossip_fanout, None, &mut self.rng) {
            self.broadcasts.begin_receiver();
            if self.broadcasts.has_backlog() {
                self.stream_backlog(slot);
            }
            for _ in 0..UPDATE_PACKETS_MAX {
                if !self.broadcasts.has_more_for_receiver() {
                    break;
                }
                self.send_updates(slot);
            }
        }
    }

    fn stream_backlog(&mut self, slot: Slot) {
        let Some(to) = self.members.at(slot).map(|member| member.addr) else { return };
        let members = self.members.live_count();
        let sends_max = packets_per_update(self.config.retransmit, members);
        let mut updates = News::default();
        self.broadcasts.fill_stream(
            &mut updates,
            packets_per_stream(sends_max, members),
            sends_max,
            &self.records,
        );
        self.stats.backlogs_streamed += 1;
        let payload = self.payload(&Body::Gossip, &updates);
        self.send_stream(to, &payload);
    }

    /// Sends one of several datagrams of updates to the same member.
    fn send_updates(&mut self, slot: Slot) {
        if let Some(to) = self.members.at(slot).map(|member| member.addr) {
            self.send_with_updates(to, None, &Body::Gossip);
        }
    }

    fn gossip_record(&mut self, now: Duration, id: RecordId) {
        if let Some((key, record)) = self.records.with_id(id, &self.sums) {
            self.broadcasts.push_record(key.clone(), record.version, record.value.len());
            self.schedule_gossip(now);
        }
    }

    /// Packs records into messages of at most `message_bytes_max`. Replaced versions are left out.
    fn pack_records(&self, ids: &[RecordId], message_bytes_max: usize) -> Vec<News> {
        let head_bytes = self.payload(&Body::Gossip, &News::default()).len();
        let capacity = message_bytes_max - ENVELOPE_BYTES - News::COUNT_BYTES - head_bytes;
        let mut packets: Vec<News> = Vec::new();
        for (key, record) in ids.iter().filter_map(|id| self.records.with_id(*id, &self.sums)) {
            let entry = record.entry(key);
            if !packets.last_mut().is_some_and(|packet| packet.push_record(&entry, capacity)) {
                let mut packet = News::default();
                packet.push_record(&entry, capacity);
                packets.push(packet);
            }
        }
        packets
    }

    fn sending_peer(&self, message: &Message<'_>) -> Option<Peer> {
        let slot = self.members.find(message.sender)?;
        self.tree.peers().find(|peer| (peer.slot, peer.generation) == (slot, message.generation))
    }

    fn schedule_flush(&mut self, now: Duration) {
        if let Some(due) = self.tree.next_flush(now) {
            self.timers.set_by(Timer::Flush, due);
        }
    }

    fn schedule_gossip(&mut self, now: Duration) {
        let earliest = now + GOSSIP_DELAY;
        let due = self.timers.deadline(&Timer::Gossip);
        // Send a backlog at once, not in the next round.
        if due.is_none_or(|due| due > earliest && self.broadcasts.has_backlog()) {
            self.timers.set(Timer::Gossip, earliest);
        }
    }
}
