//! The broadcast tree: a record is pushed on *eager* links, and announced on all links. A member that lacks an
//! announced record requests it by a *graft*, which makes that link eager until a *prune*.
//!
//! [`Tree`] decides what each neighbour gets. It knows records by id and size; `spread` makes the packets.
//!
//! *Source*: Leitão, Pereira, Rodrigues, "Epidemic Broadcast Trees" (Plumtree), SRDS 2007. *Deviations*: the spanning
//! tree follows from the member list and is never pruned, and announcements and grafts are repeated.
//! `docs/internals/broadcast-tree.md` has the reasons.

pub(crate) mod overlay;
pub(crate) mod signal;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use self::overlay::LINKS_MAX;
use self::signal::{IDS_MAX, Signal};
use crate::broadcast::{BACKLOG_STREAM_BYTES_MAX, RECORD_DATAGRAM_BYTES_MAX};
use crate::members::Slot;
use crate::records::RecordId;
use crate::{RECORDS_MAX, Stats};

/// Delay before a flush, so that records that arrive together share packets.
const FLUSH_DELAY: Duration = Duration::from_millis(1);
/// Shortest time between two flushes. With the next two bounds, it limits the rate on each link.
pub(crate) const FLUSH_GAP: Duration = Duration::from_millis(5);
/// Largest size of the records that one flush pushes on one link, in bytes.
pub(crate) const FLUSH_BYTES_MAX: usize = 8 << 10;
/// Largest number of records that one flush forwards. As many may be announced again, and as many requested.
const FLUSH_IDS_MAX: usize = 2 * IDS_MAX;
/// Largest size of the records that wait for datagrams, in bytes. A larger burst needs the congestion control of streams.
const QUEUE_BYTES_MAX: usize = 128 << 10;
/// Largest number of recent records, and of missing ones.
pub(crate) const TRACKED_MAX: usize = 16_384;
/// Number of times that an announcement is repeated to a neighbour that has not announced the record in return.
const REPEATS_MAX: u8 = 5;
/// Largest number of grafts for one record. Anti-entropy delivers a record that is still missing then.
const GRAFTS_MAX: u8 = 16;
/// The repair timer is the gossip interval divided by this number.
const REPAIRS_PER_INTERVAL: u32 = 4;

/// The numbers of a member's links in the broadcast tree.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TreeLinks {
    /// Links on which records are pushed.
    pub eager: u64,
    /// Links on which records are only announced.
    pub lazy: u64,
    /// Links to neighbours that have not responded: they are unreachable, or run a version without the tree.
    pub unconfirmed: u64,
}

/// The process at the other end of a link. A restart ends the link, because the version may have changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Peer {
    pub(crate) slot: Slot,
    pub(crate) key_hash: u64,
    pub(crate) generation: u64,
    pub(crate) addr: SocketAddr,
}

/// An output of a flush.
#[derive(Debug)]
pub(crate) enum TreeAction {
    Push(SocketAddr, Vec<RecordId>),
    Stream(SocketAddr, Vec<RecordId>),
    Signal(SocketAddr, Signal, Vec<RecordId>),
    /// The tree may not reach every member, so gossip must spread this record, too.
    Gossip(RecordId),
    /// Begin anti-entropy with the member that has this key hash.
    Hello(u64),
}

/// One member's part of the broadcast tree.
#[derive(Debug, Default)]
pub(crate) struct Tree {
    gossip_interval: Duration,
    /// A link keeps its position, which is its index in each [`PerLink`].
    links: PerLink<Option<Link>>,
    /// The records in `queue` and `repeats`.
    recent: BTreeMap<RecordId, RecentRecord>,
    queue: VecDeque<RecordId>,
    queue_bytes: usize,
    /// Set from an overflow of the queue until the next flush, so that the whole burst goes by stream.
    has_overflowed: bool,
    /// Large records and large bursts. They go to every neighbour by stream, and need no announcement.
    bulk: BTreeMap<RecordId, RecentRecord>,
    stream_not_before: Duration,
    /// When to announce each forwarded record again, earliest first.
    repeats: VecDeque<(Duration, RecordId)>,
    /// The records in `repairs`.
    missing: BTreeMap<RecordId, MissingRecord>,
    /// When to request each missing record, earliest first.
    repairs: VecDeque<(Duration, RecordId)>,
    flush_not_before: Duration,
}

type PerLink<T> = [T; LINKS_MAX];

#[derive(Debug)]
struct Link {
    peer: Peer,
    /// Whether a signal has come from the peer.
    is_confirmed: bool,
    is_in_tree: bool,
    is_grafted: bool,
    /// Before this time, the peer does not count as silent: it has acknowledged a record, or a relay was asked.
    relay_not_before: Duration,
    /// The key hash of the member for which the peer has asked this one to be the relay.
    relay_target: Option<u64>,
    /// Recent records to push.
    pushes: BTreeSet<RecordId>,
    /// The signals of the next flush.
    signals: BTreeMap<Signal, Vec<RecordId>>,
}

#[derive(Debug, Default)]
struct RecentRecord {
    bytes: usize,
    /// Which neighbours have sent or announced the record. An unconfirmed neighbour counts after a push.
    holders: PerLink<bool>,
    repeats: u8,
    is_gossiped: bool,
}

#[derive(Debug, Default)]
struct MissingRecord {
    /// Which neighbours have announced the record.
    holders: PerLink<bool>,
    /// The position from which the next holder is chosen. Holders are asked in turn, the first announcer first.
    next_link: usize,
    grafts: u8,
    has_arrived: bool,
}

impl Tree {
    pub(crate) fn new(gossip_interval: Duration) -> Self {
        Self { gossip_interval, ..Self::default() }
    }

    /// Replaces the neighbours. Each comes with whether its link is an edge of the spanning tree.
    pub(crate) fn set_neighbours(&mut self, neighbours: &[(Peer, bool)]) {
        for (at, link) in self.links.iter_mut().enumerate() {
            if link.take_if(|link| neighbours.iter().all(|(peer, _)| *peer != link.peer)).is_some() {
                self.recent
                    .values_mut()
                    .chain(self.bulk.values_mut())
                    .for_each(|record| record.holders[at] = false);
                self.missing.values_mut().for_each(|record| record.holders[at] = false);
            }
        }
        for (peer, is_in_tree) in neighbours {
            let known = find_link(&mut self.links, *peer).map(|(at, _)| at);
            if let Some(at) = known.or_else(|| self.links.iter().position(Option::is_none)) {
                self.links[at].get_or_insert_with(|| Link::new(*peer)).is_in_tree = *is_in_tree;
            }
        }
    }

    /// Queues a record that is new at this member. Returns `false` if gossip must spread it instead.
    pub(crate) fn broadcast(&mut self, id: RecordId, bytes: usize) -> bool {
        if self.peers().next().is_none() || self.recent.contains_key(&id) || self.bulk.len() >= RECORDS_MAX {
            return false;
        }
        let holders = self.missing.get(&id).map(|record| record.holders).unwrap_or_default();
        let record = RecentRecord { bytes, holders, ..RecentRecord::default() };
        if self.queue_bytes + bytes > QUEUE_BYTES_MAX || self.recent.len() >= TRACKED_MAX {
            (self.has_overflowed, self.queue_bytes) = (true, 0);
            self.bulk.extend(self.queue.drain(..).filter_map(|id| self.recent.remove_entry(&id)));
        }
        if self.has_overflowed || bytes > RECORD_DATAGRAM_BYTES_MAX {
            self.bulk.insert(id, record);
        } else {
            self.recent.insert(id, record);
            self.queue.push_back(id);
            self.queue_bytes += bytes;
        }
        true
    }

    /// Notes the records of a message, after they were merged. `is_redundant`: none of them was new.
    pub(crate) fn on_records(&mut self, from: Peer, ids: impl Iterator<Item = RecordId>, is_redundant: bool) {
        let Some((at, link)) = find_link(&mut self.links, from) else { return };
        for id in ids {
            self.recent.entry(id).and_modify(|record| record.holders[at] = true);
            self.bulk.entry(id).and_modify(|record| record.holders[at] = true);
            // The table does not show this arrival if it has a newer version.
            self.missing.entry(id).and_modify(|record| record.has_arrived = true);
        }
        if is_redundant && link.is_confirmed && !link.is_in_tree {
            link.send(Signal::Prune, None);
        }
    }

    /// Handles a signal. Only neighbours count, which bounds what other members can make this member send.
    pub(crate) fn on_signal(
        &mut self,
        now: Duration,
        from: Peer,
        signal: Signal,
        ids: &[RecordId],
        stats: &mut Stats,
    ) {
        let Some((at, link)) = find_link(&mut self.links, from) else { return };
        link.is_confirmed = true;
        match signal {
            Signal::Link => link.send(Signal::IHave, None),
            Signal::IHave => {
                if ids.iter().any(|id| self.recent.get(id).is_some_and(|record| !record.holders[at])) {
                    link.relay_not_before = now + self.gossip_interval;
                }
                ids.iter().for_each(|id| self.on_announced(now, at, *id, stats));
            }
            Signal::Relay => link.relay_target = ids.first().map(|id| id.0),
            Signal::Graft => {
                link.is_grafted = true;
                link.pushes.extend(ids.iter().filter(|id| self.recent.contains_key(id)));
            }
            Signal::Prune => stats.tree_prunes += u64::from(std::mem::take(&mut link.is_grafted)),
        }
    }

    /// When to call [`flush`](Self::flush). An idle tree needs no timer.
    pub(crate) fn next_flush(&self, now: Duration) -> Option<Duration> {
        let has_output =
            |link: &Link| !link.pushes.is_empty() || !link.signals.is_empty() || link.relay_target.is_some();
        let is_busy =
            self.has_overflowed || !self.queue.is_empty() || self.links.iter().flatten().any(has_output);
        let timers = [self.repeats.front(), self.repairs.front()].into_iter().flatten().map(|(due, _)| *due);
        let soon = now + FLUSH_DELAY;
        let streams = (!self.bulk.is_empty()).then_some(soon.max(self.stream_not_before));
        let due = timers.chain(is_busy.then_some(soon)).chain(streams).min()?;
        Some(due.max(self.flush_not_before))
    }

    /// Does a bounded part of the work that is due. `is_stored` tells whether the table has exactly this record.
    pub(crate) fn flush(
        &mut self,
        now: Duration,
        is_stored: impl Fn(RecordId) -> bool,
        stats: &mut Stats,
    ) -> Vec<TreeAction> {
        (self.flush_not_before, self.has_overflowed) = (now + FLUSH_GAP, false);
        let mut actions = Vec::new();
        for id in self.take_batch().into_iter().chain(take_due(&mut self.repeats, now)) {
            if !is_stored(id) {
                self.recent.remove(&id);
            } else if self.forward(now, id) {
                actions.push(TreeAction::Gossip(id));
            }
        }
        for id in take_due(&mut self.repairs, now) {
            self.repair(now, id, is_stored(id), stats);
        }
        for link in self.links.iter_mut().flatten() {
            link.flush(&self.recent, &mut actions);
        }
        if !self.bulk.is_empty() && now >= self.stream_not_before {
            self.stream_not_before = now + self.gossip_interval;
            self.stream_bulk(&mut actions);
        }
        actions
    }

    /// Ends all links and all work. Returns the recent records that some neighbour may lack.
    pub(crate) fn dissolve(&mut self) -> Vec<RecordId> {
        let former = std::mem::replace(self, Self::new(self.gossip_interval));
        let links = former.peers().count().max(1);
        former
            .recent
            .into_iter()
            .chain(former.bulk)
            .filter(|(_, record)| record.holder_count() < links)
            .map(|(id, _)| id)
            .collect()
    }

    pub(crate) fn has_queued_records(&self) -> bool {
        !self.queue.is_empty() || !self.bulk.is_empty()
    }

    /// Whether any record may still be sent or requested.
    pub(crate) fn is_spreading(&self) -> bool {
        !self.recent.is_empty() || !self.missing.is_empty() || !self.bulk.is_empty()
    }

    pub(crate) fn peers(&self) -> impl Iterator<Item = Peer> {
        self.links.iter().flatten().map(|link| link.peer)
    }

    pub(crate) fn link_counts(&self) -> TreeLinks {
        let mut counts = TreeLinks::default();
        for link in self.links.iter().flatten() {
            match (link.is_confirmed, link.is_eager()) {
                (true, true) => counts.eager += 1,
                (true, false) => counts.lazy += 1,
                (false, _) => counts.unconfirmed += 1,
            }
        }
        counts
    }

    /// Panics if the queues contradict each other or exceed their bounds. For tests.
    pub(crate) fn check_invariants(&self) {
        assert_eq!(self.recent.len(), self.queue.len() + self.repeats.len());
        assert_eq!(self.missing.len(), self.repairs.len());
        assert_eq!(self.queue_bytes, self.queue.iter().map(|id| self.recent[id].bytes).sum::<usize>());
        assert!(
            self.recent.len().max(self.missing.len()) <= TRACKED_MAX && self.queue_bytes <= QUEUE_BYTES_MAX
        );
    }

    fn on_announced(&mut self, now: Duration, at: usize, id: RecordId, stats: &mut Stats) {
        if let Some(record) = self.recent.get_mut(&id) {
            record.holders[at] = true;
        } else if let Some(record) = self.missing.get_mut(&id) {
            record.holders[at] = true;
        } else if self.missing.len() < TRACKED_MAX {
            let holders = std::array::from_fn(|position| position == at);
            self.missing.insert(id, MissingRecord { holders, next_link: at, ..MissingRecord::default() });
            self.repairs.push_back((now + self.gossip_interval / REPAIRS_PER_INTERVAL, id));
        } else {
            stats.tree_announcements_refused += 1;
        }
    }

    /// Takes the queued records of one flush. One queue serves all links: if announcements overtook the pushes of a
    /// long burst, members would request records that are on their way.
    fn take_batch(&mut self) -> Vec<RecordId> {
        let (count, bytes) = fitting(self.queue.iter().take(FLUSH_IDS_MAX), &self.recent, FLUSH_BYTES_MAX);
        self.queue_bytes -= bytes;
        self.queue.drain(..count).collect()
    }

    /// Pushes or announces a record on each link. Returns whether gossip must begin to spread the record.
    fn forward(&mut self, now: Duration, id: RecordId) -> bool {
        let Some(record) = self.recent.get_mut(&id).filter(|record| record.repeats <= REPEATS_MAX) else {
            self.recent.remove(&id);
            return false;
        };
        let is_first = record.repeats == 0;
        let needs_gossip = if is_first {
            needs_gossip(&self.links)
        } else {
            2 * record.holder_count() < self.links.iter().flatten().count().max(1)
        };
        for (link, is_holder) in self.links.iter_mut().zip(&mut record.holders) {
            // The first announcement also goes to holders, as their acknowledgement.
            let Some(link) = link.as_mut().filter(|_| is_first || !*is_holder) else { continue };
            if !*is_holder && (!link.is_confirmed || is_first && link.is_eager()) {
                link.pushes.insert(id);
            }
            if link.is_confirmed {
                link.send(Signal::IHave, Some(id));
            } else {
                link.send(Signal::Link, None);
                *is_holder = true;
            }
        }
        if !is_first {
            ask_relays(&mut self.links, record.holders, now, self.gossip_interval * u32::from(REPEATS_MAX));
        }
        record.repeats += 1;
        self.repeats.push_back((now + self.gossip_interval, id));
        needs_gossip && !std::mem::replace(&mut record.is_gossiped, true)
    }

    fn stream_bulk(&mut self, actions: &mut Vec<TreeAction>) {
        let (count, _) = fitting(self.bulk.keys(), &self.bulk, BACKLOG_STREAM_BYTES_MAX);
        let batch: Vec<_> = (0..count).filter_map(|_| self.bulk.pop_first()).collect();
        for (at, link) in self.links.iter().enumerate() {
            let ids: Vec<_> =
                batch.iter().filter(|(_, record)| !record.holders[at]).map(|(id, _)| *id).collect();
            actions.extend(
                link.as_ref().filter(|_| !ids.is_empty()).map(|it| TreeAction::Stream(it.peer.addr, ids)),
            );
        }
        if needs_gossip(&self.links) {
            actions.extend(batch.iter().map(|(id, _)| TreeAction::Gossip(*id)));
        }
    }

    /// Requests a record from its next holder, unless the record has arrived.
    fn repair(&mut self, now: Duration, id: RecordId, is_stored: bool, stats: &mut Stats) {
        let Some(mut record) = self.missing.remove(&id) else { return };
        if is_stored || record.has_arrived {
            stats.tree_repairs += u64::from(record.grafts > 0);
            return;
        }
        let mut in_turn = (0..LINKS_MAX).map(|step| (record.next_link + step) % LINKS_MAX);
        let holder = in_turn.find(|at| record.holders[*at]).filter(|_| record.grafts < GRAFTS_MAX);
        let Some((at, link)) = holder.and_then(|at| Some((at, self.links[at].as_mut()?))) else {
            stats.tree_repairs_abandoned += 1;
            return;
        };
        link.send(Signal::Graft, Some(id));
        stats.tree_grafts += 1;
        (record.next_link, record.grafts) = (at + 1, record.grafts + 1);
        self.missing.insert(id, record);
        self.repairs.push_back((now + self.gossip_interval / REPAIRS_PER_INTERVAL, id));
    }
}

impl RecentRecord {
    fn holder_count(&self) -> usize {
        self.holders.iter().filter(|is_holder| **is_holder).count()
    }
}

impl Link {
    fn new(peer: Peer) -> Self {
        Self {
            peer,
            is_confirmed: false,
            is_in_tree: false,
            is_grafted: false,
            relay_not_before: Duration::ZERO,
            relay_target: None,
            pushes: BTreeSet::new(),
            signals: BTreeMap::from([(Signal::Link, Vec::new())]),
        }
    }

    fn is_eager(&self) -> bool {
        self.is_in_tree || self.is_grafted
    }

    fn send(&mut self, signal: Signal, id: Option<RecordId>) {
        self.signals.entry(signal).or_default().extend(id);
    }

    fn flush(&mut self, recent: &BTreeMap<RecordId, RecentRecord>, actions: &mut Vec<TreeAction>) {
        let to = self.peer.addr;
        actions.extend(self.relay_target.take().map(TreeAction::Hello));
        self.pushes.retain(|id| recent.contains_key(id));
        let (count, _) = fitting(self.pushes.iter(), recent, FLUSH_BYTES_MAX);
        if count > 0 {
            actions.push(TreeAction::Push(to, (0..count).filter_map(|_| self.pushes.pop_first()).collect()));
        }
        for (signal, ids) in std::mem::take(&mut self.signals) {
            let chunks = ids.chunks(IDS_MAX).map(<[_]>::to_vec).chain(ids.is_empty().then(Vec::new));
            actions.extend(chunks.map(|ids| TreeAction::Signal(to, signal, ids)));
        }
    }
}

/// Whether the links alone may not reach every member. An unconfirmed neighbour may get none of their packets.
fn needs_gossip(links: &PerLink<Option<Link>>) -> bool {
    links.iter().all(Option::is_none) || links.iter().flatten().any(|link| !link.is_confirmed)
}

/// Asks a holder of a record to reach each silent neighbour that lacks it. Only the link may be at fault.
fn ask_relays(links: &mut PerLink<Option<Link>>, holders: PerLink<bool>, now: Duration, pause: Duration) {
    for at in (0..LINKS_MAX).filter(|at| !holders[*at]) {
        let Some(silent) = links[at].as_mut().filter(|link| link.relay_not_before <= now) else { continue };
        silent.relay_not_before = now + pause;
        let target = RecordId(silent.peer.key_hash);
        let relay = (1..LINKS_MAX).map(|step| (at + step) % LINKS_MAX).find(|other| holders[*other]);
        if let Some(relay) = relay.and_then(|other| links[other].as_mut()) {
            relay.send(Signal::Relay, Some(target));
        }
    }
}

fn find_link(links: &mut PerLink<Option<Link>>, peer: Peer) -> Option<(usize, &mut Link)> {
    links
        .iter_mut()
        .enumerate()
        .find_map(|(at, link)| Some((at, link.as_mut().filter(|it| it.peer == peer)?)))
}

/// Number and total size of the first records that fit into `bytes_max`.
fn fitting<'a>(
    ids: impl Iterator<Item = &'a RecordId>,
    recent: &BTreeMap<RecordId, RecentRecord>,
    bytes_max: usize,
) -> (usize, usize) {
    let (mut count, mut total) = (0, 0);
    for bytes in ids.map(|id| recent.get(id).map_or(0, |record| record.bytes)) {
        if total + bytes > bytes_max {
            break;
        }
        (count, total) = (count + 1, total + bytes);
    }
    (count, total)
}

fn take_due(timers: &mut VecDeque<(Duration, RecordId)>, now: Duration) -> Vec<RecordId> {
    let count = timers.iter().take(FLUSH_IDS_MAX).take_while(|(due, _)| *due <= now).count();
    timers.drain(..count).map(|(_, id)| id).collect()
}
