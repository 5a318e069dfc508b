//! [`Gossip`], the state machine of one member: it dispatches messages, timers and commands.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ringway_base::{Rng, Timers};
use ringway_codec::truncate;
use thiserror::Error;

use crate::anti_entropy::Sums;
use crate::broadcast::{Broadcasts, packets_per_update};
use crate::in_clear::PeerEncryption;
use crate::join::{IdStatus, Joins};
use crate::members::{Members, SELF, Slot};
use crate::merge::{EvidenceSource, MergeOutcome};
use crate::paths::PathState;
use crate::probe::{Probe, RelayedPing};
use crate::records::{RecordMergeOutcome, Records};
use crate::seal::{ENVELOPE_BYTES, OpenError, Sealer, Undecrypted};
use crate::stranger::PinnedRecord;
use crate::timers::Timer;
use crate::tree::Tree;
use crate::wire::{self, Body, Message, News, RecordEntry, WireError};
use crate::{
    Config, DATAGRAM_BYTES_MAX, Event, ID_BYTES_MAX, Identity, KeyMark, Keyring, MEMBERS_MAX, MemberView,
    RECORD_KEY_BYTES_MAX, RECORD_VALUE_BYTES_MAX, RECORDS_BYTES_MAX, RecordView, STREAM_BYTES_MAX, State,
    Stats, TERMS_BYTES_MAX, Transmit, Via,
};

/// Largest number of messages in each of the two queues to the driver.
const TRANSMITS_MAX: usize = 65_536;
/// Largest number of events that wait for the program. The events of one full exchange of state fit.
const EVENTS_MAX: usize = 262_144;
/// Largest number of timers that run in one call. The others run in the next call.
const TIMERS_PER_CALL_MAX: usize = 65_536;

// The whole state must fit into one stream message, even with the longest terms.
const _: () = assert!(
    MEMBERS_MAX * wire::UPDATE_BYTES_MAX + RECORDS_BYTES_MAX + TERMS_BYTES_MAX + 1_024 + ENVELOPE_BYTES
        <= STREAM_BYTES_MAX
);

/// Why a record was not set. In all these cases, nothing changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum RecordError {
    /// The key is empty or too long.
    #[error("a record's key has 1 to {max} bytes, this one has {bytes}", max = crate::RECORD_KEY_BYTES_MAX)]
    Key {
        /// The key's length.
        bytes: usize,
    },
    /// The value is too long to spread.
    #[error("a record's value has at most {max} bytes, this one has {bytes}", max = crate::RECORD_VALUE_BYTES_MAX)]
    TooLarge {
        /// The value's length.
        bytes: usize,
    },
    /// The known version of the record is higher, or is the same with another value.
    #[error("version {known} of the record is known already")]
    Stale {
        /// The known version. The next version must be higher.
        known: u64,
    },
    /// The table is full ([`RECORDS_MAX`](crate::RECORDS_MAX), [`RECORDS_BYTES_MAX`]).
    #[error("the record table is full")]
    Full,
}

/// Whether this member takes part in the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Active,
    /// This member has left the group. It still answers messages and passes on updates.
    Leaving,
    /// An older process uses this member's id. This member stays silent, except that it still answers `WhoIs`.
    Muted,
    /// Another process speaks for this member. This one sends only joins without state.
    Standby,
}

/// How a message arrived: by datagram, or as request or response on a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Arrival {
    Datagram,
    Request,
    Response,
}

/// The key for replies to the sender of the current message. The sender used a key other than this member's key in use,
/// and may have no other key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReplyKey {
    pub(crate) key: KeyMark,
    /// The address that the message came from.
    pub(crate) from: SocketAddr,
    /// The address at which the sender is listed; `None` if it is not listed.
    pub(crate) listed_addr: Option<SocketAddr>,
}

/// One member of a gossip group.
///
/// *Invariant*: evidence about a member and the version of a record only ever grow. Lost, late, repeated and
/// reordered messages are therefore harmless.
#[derive(Debug)]
pub struct Gossip {
    pub(crate) config: Config,
    pub(crate) cluster: Arc<str>,
    pub(crate) terms: Arc<[u8]>,
    pub(crate) id: Arc<str>,
    pub(crate) addr: SocketAddr,
    pub(crate) started_at: Duration,
    pub(crate) mode: Mode,
    sealer: Sealer,
    /// Set only while a message is being handled.
    pub(crate) reply_key: Option<ReplyKey>,
    /// Which members understand encryption. Used only while the keyring accepts plain messages.
    peer_encryption: PeerEncryption,
    /// Earliest time for the next Hello to a member that encrypts with another key than this member.
    hello_under_other_key_not_before: Duration,
    pub(crate) rng: Rng,
    pub(crate) timers: Timers<Timer>,
    pub(crate) members: Members,
    pub(crate) records: Records,
    pub(crate) sums: Sums,
    pub(crate) broadcasts: Broadcasts,
    pub(crate) tree: Tree,
    pub(crate) relink_not_before: Duration,
    /// Probes in flight: at most two of members in turn, and one to confirm a suspicion.
    pub(crate) probes: Vec<Probe>,
    /// Earliest time at which other members may be asked again whether they have declared a suspect dead.
    pub(crate) next_verdict_query: Duration,
    /// Members that others suspect, to be probed out of turn. The member that has waited longest comes first.
    pub(crate) suspects_to_probe: VecDeque<Slot>,
    /// Last time at which so many members were suspect that the network was probably split.
    pub(crate) split_seen_at: Option<Duration>,
    pub(crate) relays: BTreeMap<u32, RelayedPing>,
    /// Members whose network path has shown a fault.
    pub(crate) paths: BTreeMap<Slot, PathState>,
    pub(crate) joins: Joins,
    pub(crate) id_status: IdStatus,
    /// The record that identifies the group. `None` until the program has pinned it.
    pub(crate) pinned_record: Option<PinnedRecord>,
    /// The local health score; 0 is healthy.
    pub(crate) health: u32,
    pub(crate) last_contact: Duration,
    pub(crate) paused_at: Option<Duration>,
    is_isolated: bool,
    last_undecrypted: Option<Undecrypted>,
    transmits: VecDeque<Transmit>,
    /// The datagrams of the tree. They leave after `transmits`, so that a burst delays no probe.
    tree_transmits: VecDeque<Transmit>,
    events: VecDeque<Event>,
    pub(crate) stats: Stats,
}

impl Gossip {
    /// Replaces the terms that later joins are checked against, both this member's joins and those of other members.
    /// Members that are already known stay.
    pub fn set_terms(&mut self, mut terms: Vec<u8>) {
        terms.truncate(TERMS_BYTES_MAX);
        self.terms = terms.into();
    }

    /// Creates a member that knows only itself. `terms` are the settings that all members must share; they
    /// are opaque here. `seed` must come from the random source of the operating system, because nonces and
    /// sequence numbers depend on it.
    ///
    /// `config` should have passed [`Config::validate`]. An id or cluster name longer than [`ID_BYTES_MAX`],
    /// and terms longer than [`TERMS_BYTES_MAX`], are cut. Joins compare terms and cluster names
    /// after the cut.
    #[must_use]
    pub fn new(
        config: Config,
        cluster: &str,
        mut terms: Vec<u8>,
        mut identity: Identity,
        keyring: Keyring,
        seed: u64,
        now: Duration,
    ) -> Self {
        debug_assert!(config.validate().is_ok() && cluster.len() <= ID_BYTES_MAX, "checked by the program");
        terms.truncate(TERMS_BYTES_MAX);
        identity.generation = identity.generation.min(wire::LIFE_MAX);
        identity.id = truncate(&identity.id, ID_BYTES_MAX).into();
        let mut sums = Sums::default();
        let mut rng = Rng::new(seed ^ xxhash_rust::xxh3::xxh3_64(identity.id.as_bytes()));
        let mut timers = Timers::default();
        let phase =
            |interval: Duration, rng: &mut Rng| now + interval.mul_f64(rng.index(1_000) as f64 / 1_000.0);
        timers.set(Timer::ProbePeriod, phase(config.probe_interval, &mut rng));
        timers.set(Timer::AntiEntropy, phase(config.anti_entropy_interval, &mut rng));
        timers.set(Timer::Isolation, now + config.isolation_after);
        Self {
            cluster: truncate(cluster, ID_BYTES_MAX).into(),
            terms: terms.into(),
            id: identity.id.clone(),
            addr: identity.addr,
            started_at: now,
            mode: Mode::Active,
            sealer: Sealer::new(cluster, keyring, &identity, seed),
            reply_key: None,
            peer_encryption: PeerEncryption::default(),
            hello_under_other_key_not_before: now,
            rng,
            timers,
            members: Members::new(&identity, now, &mut sums),
            records: Records::default(),
            sums,
            broadcasts: Broadcasts::default(),
            tree: Tree::new(config.gossip_interval),
            relink_not_before: now,
            probes: Vec::new(),
            next_verdict_query: Duration::ZERO,
            suspects_to_probe: VecDeque::new(),
            split_seen_at: None,
            relays: BTreeMap::new(),
            paths: BTreeMap::new(),
            joins: Joins::new(),
            id_status: IdStatus::default(),
            pinned_record: None,
            health: 0,
            last_contact: now,
            paused_at: None,
            is_isolated: false,
            last_undecrypted: None,
            transmits: VecDeque::new(),
            tree_transmits: VecDeque::new(),
            events: VecDeque::new(),
            stats: Stats::default(),
            config,
        }
    }

    /// Handles one datagram. The bytes may be arbitrary: an invalid message is counted and dropped.
    pub fn handle_datagram(&mut self, now: Duration, from: SocketAddr, bytes: &[u8]) {
        self.stats.datagrams_received += 1;
        self.stats.datagram_bytes_received += bytes.len() as u64;
        // `handle` returns no reply to a datagram, because each such reply is queued as a message of its own.
        let reply = self.handle(now, from, bytes, Arrival::Datagram);
        debug_assert!(reply.is_none());
        self.reply_key = None;
    }

    /// Handles one message on a stream that a peer opened. Returns the reply to write back, if any. The bytes may be
    /// arbitrary.
    pub fn handle_stream_request(
        &mut self,
        now: Duration,
        from: SocketAddr,
        bytes: &[u8],
    ) -> Option<Vec<u8>> {
        self.stats.streams_received += 1;
        self.stats.stream_bytes_received += bytes.len() as u64;
        let reply = self.handle(now, from, bytes, Arrival::Request);
        let bytes = reply.map(|reply| self.seal_for(from, &reply));
        self.reply_key = None;
        let bytes = bytes?;
        self.stats.streams_sent += 1;
        self.stats.stream_bytes_sent += bytes.len() as u64;
        Some(bytes)
    }

    /// Handles the reply on a stream that a [`Transmit`] with [`Via::Stream`] opened; `from` is the `to` of that
    /// [`Transmit`]. The bytes may be arbitrary. The driver need not report a failed stream, because everything
    /// important is sent again.
    pub fn handle_stream_response(&mut self, now: Duration, from: SocketAddr, bytes: &[u8]) {
        self.stats.streams_received += 1;
        self.stats.stream_bytes_received += bytes.len() as u64;
        if let Some(reply) = self.handle(now, from, bytes, Arrival::Response) {
            self.send_by_size(from, &reply);
        }
        self.reply_key = None;
    }

    /// Runs every timer that is due. Before this call, the driver must read everything that has arrived at the sockets:
    /// a reply that still waits in a socket counts as missing.
    pub fn handle_timeout(&mut self, now: Duration) {
        if let Some(due) = self.timers.next()
            && now.saturating_sub(due) > self.config.probe_timeout
        {
            self.on_pause_noticed(now);
        }
        for _ in 0..TIMERS_PER_CALL_MAX {
            let Some(timer) = self.timers.pop(now) else { break };
            match timer {
                Timer::ProbePeriod => self.on_probe_period(now),
                Timer::ProbeTimeout => self.on_probe_timeout(now),
                Timer::Gossip => self.on_gossip_due(now),
                Timer::Relink => self.on_relink_due(now),
                Timer::Flush => self.on_flush_due(now),
                Timer::AntiEntropy => self.on_anti_entropy_due(now),
                Timer::Isolation => self.on_isolation_due(now),
                Timer::Standby => self.on_standby_due(now),
                Timer::Contest => self.on_contest_due(now),
                Timer::Suspicion(slot) => self.on_suspicion_expired(now, slot),
                Timer::Forget(slot) => self.on_forget_due(slot),
                Timer::RelayNack(seq) => self.on_relay_nack(seq),
                Timer::RelayEnd(seq) => {
                    self.relays.remove(&seq);
                }
            }
        }
    }

    /// Sets a record and spreads it. Setting the same version with the same value again does nothing.
    ///
    /// # Errors
    /// [`RecordError`]. In that case, nothing changed.
    pub fn set_record(
        &mut self,
        now: Duration,
        key: &str,
        version: u64,
        value: Vec<u8>,
    ) -> Result<(), RecordError> {
        if key.is_empty() || key.len() > RECORD_KEY_BYTES_MAX {
            return Err(RecordError::Key { bytes: key.len() });
        }
        if value.len() > RECORD_VALUE_BYTES_MAX {
            return Err(RecordError::TooLarge { bytes: value.len() });
        }
        if let Some(known) = self.records.find(key)
            && (known.version > version || known.version == version && *known.value != *value)
        {
            return Err(RecordError::Stale { known: known.version });
        }
        match self.records.merge(&RecordEntry { key, version, value: &value }, &mut self.sums) {
            RecordMergeOutcome::Full => Err(RecordError::Full),
            RecordMergeOutcome::Newer => {
                let key = self.records.key(key).unwrap_or_else(|| key.into());
                self.spread_record(now, key);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// The current keyring.
    #[must_use]
    pub fn keyring(&self) -> &Keyring {
        &self.sealer.keyring
    }

    /// Replaces the keyring, which rotates keys without a restart. If a member still encrypts with another key of the
    /// ring, replies to it are encrypted with that key, so that the member can learn of the rotation.
    pub fn set_keyring(&mut self, keyring: Keyring) {
        self.sealer.keyring = keyring;
    }

    /// Names the record that holds the keys. That record is always encrypted, even while the keyring accepts plain
    /// messages.
    pub fn always_seal(&mut self, record: &str) {
        self.peer_encryption.always_seal(record);
    }

    /// The next message to send.
    pub fn poll_transmit(&mut self) -> Option<Transmit> {
        self.transmits.pop_front().or_else(|| self.tree_transmits.pop_front())
    }

    /// The time at which to call [`handle_timeout`](Self::handle_timeout).
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Duration> {
        self.timers.next()
    }

    /// The next event.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// All known members, including this one, in no particular order. *Cost*: O(n).
    pub fn members(&self) -> impl Iterator<Item = MemberView<'_>> {
        self.members.views()
    }

    /// The member with this id.
    #[must_use]
    pub fn member(&self, id: &str) -> Option<MemberView<'_>> {
        self.members.view(id)
    }

    /// The record with this key.
    #[must_use]
    pub fn record(&self, key: &str) -> Option<RecordView<'_>> {
        self.records.view(key)
    }

    /// Every record, ordered by key.
    pub fn records(&self) -> impl Iterator<Item = RecordView<'_>> {
        self.records.views()
    }

    /// This member's generation. It is the generation of its [`Identity`], or a higher one if other members remembered
    /// an equal or higher generation from an earlier start.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.members.at(SELF).map_or(0, |me| me.evidence.generation)
    }

    /// The local health score; 0 is healthy.
    #[must_use]
    pub fn health(&self) -> u32 {
        self.health
    }

    /// A hash of all live members and all records, independent of their order. The hash is equal on members whose
    /// states are equal.
    #[must_use]
    pub fn state_hash(&self) -> u64 {
        self.sums.root()
    }

    /// Whether updates are waiting to be sent. After [`leave`](Self::leave) the departure of this member is one of
    /// these updates.
    #[must_use]
    pub fn has_news(&self) -> bool {
        !self.broadcasts.is_empty() || self.tree.has_queued_records()
    }

    /// The last message that the keyring of this member does not decrypt.
    #[must_use]
    pub fn last_undecrypted(&self) -> Option<Undecrypted> {
        self.last_undecrypted
    }

    /// When the last message arrived, if this member is isolated: see [`Event::Isolated`].
    #[must_use]
    pub fn isolated_since(&self) -> Option<Duration> {
        self.is_isolated.then_some(self.last_contact)
    }

    /// The counters.
    #[must_use]
    pub fn stats(&self) -> &Stats {
        &self.stats
    }

    /// Panics if the tables contradict each other. For tests. *Cost*: O(n).
    #[doc(hidden)]
    pub fn check_invariants(&self) {
        self.members.check_invariants();
        self.records.check_invariants();
        self.tree.check_invariants();
        self.check_sums();
        assert!(self.health <= self.config.health_max);
        assert!(self.relays.len() <= crate::probe::RELAYS_MAX && self.joins.len() <= crate::join::JOINS_MAX);
    }

    /// Opens, decodes and dispatches one message. Returns the payload of the reply, if any.
    fn handle(&mut self, now: Duration, from: SocketAddr, bytes: &[u8], arrival: Arrival) -> Option<Vec<u8>> {
        let bytes_max = if arrival == Arrival::Datagram { DATAGRAM_BYTES_MAX } else { STREAM_BYTES_MAX };
        if bytes.len() > bytes_max {
            self.stats.dropped_oversized += 1;
            return None;
        }
        let opened = match self.sealer.open(bytes) {
            Ok(opened) => opened,
            Err(error) => {
                self.count_unopened(error);
                if error.is_of_keys() {
                    self.last_undecrypted = Some(Undecrypted { from: from.ip(), at: now });
                }
                return None;
            }
        };
        let message = match wire::decode(&opened.payload) {
            Ok(message) => message,
            Err(error) => {
                self.count_undecoded(error, opened.is_foreign);
                return None;
            }
        };
        let may_be_foreign = matches!(
            (&message.body, arrival),
            (Body::Join { .. }, Arrival::Request) | (Body::Refuse { .. }, Arrival::Response)
        );
        if opened.is_foreign && !may_be_foreign {
            self.stats.dropped_cluster += 1;
            return None;
        }
        if self.mode == Mode::Muted && !matches!(message.body, Body::WhoIs { .. }) {
            self.stats.dropped_retired += 1;
            return None;
        }
        let is_own_name = *message.sender == *self.id;
        let is_about_name = matches!(
            message.body,
            Body::Join { .. }
                | Body::Welcome { .. }
                | Body::Refuse { .. }
                | Body::WhoIs { .. }
                | Body::IAm { .. }
        );
        if is_own_name && !is_about_name {
            self.stats.dropped_own_name += 1;
            return None;
        }
        self.note_encryption(opened.key.is_some(), from, message.sender);
        self.note_other_key(opened.key, from, message.sender);
        if !is_own_name && !opened.is_foreign {
            self.note_contact(now);
        }
        let reply = self.dispatch(now, from, &message, arrival);
        if !is_own_name && !is_about_name {
            self.correct_sender(now, from, message.sender, message.generation);
            self.send_hello_if_alone(from, &message);
            self.send_hello_under_other_key(now, &message.body);
        }
        reply
    }

    /// Notes whether a sender encrypts, while the group has members with and without a keyring.
    fn note_encryption(&mut self, is_sealed: bool, from: SocketAddr, sender: &str) {
        if self.sealer.keyring.is_empty() || !self.sealer.keyring.accepts_plain() {
            return;
        }
        self.stats.accepted_unsealed += u64::from(!is_sealed);
        self.peer_encryption.record_mode(from, is_sealed);
        // A stream comes from an ephemeral port, so also note the address at which the sender is listed.
        let slot = self.members.find(sender).filter(|slot| *slot != SELF);
        if let Some(member) = slot.and_then(|slot| self.members.at(slot)) {
            self.peer_encryption.record_mode(member.addr, is_sealed);
        }
    }

    /// Notes the sender's key, if it is not this member's key in use. Replies to the current message then use the
    /// sender's key.
    fn note_other_key(&mut self, key: Option<KeyMark>, from: SocketAddr, sender: &str) {
        let in_use = self.sealer.keyring.in_use();
        self.reply_key = key.filter(|key| Some(*key) != in_use).map(|key| {
            let slot = self.members.find(sender).filter(|slot| *slot != SELF);
            let listed_addr = slot.and_then(|slot| self.members.at(slot)).map(|member| member.addr);
            ReplyKey { key, from, listed_addr }
        });
        self.stats.opened_by_other_key += u64::from(self.reply_key.is_some());
    }

    /// Sends Hello under the sender's key at once. One side has missed a key rotation, and the sender may be unable to
    /// read this member's other messages. At most one Hello per probe interval: while a rotation spreads, many members
    /// encrypt with another key.
    fn send_hello_under_other_key(&mut self, now: Duration, received: &Body<'_>) {
        let Some(to) = self.reply_key.and_then(|reply_key| reply_key.listed_addr) else { return };
        let may_start_exchange = matches!(received, Body::Ping { .. } | Body::PingReq { .. } | Body::Gossip);
        if !may_start_exchange || now < self.hello_under_other_key_not_before || !self.takes_part() {
            return;
        }
        self.hello_under_other_key_not_before = now + self.config.probe_interval;
        self.stats.hellos += 1;
        self.send_datagram(to, None, &Body::Hello { root: self.sums.root() });
    }

    fn dispatch(
        &mut self,
        now: Duration,
        from: SocketAddr,
        message: &Message<'_>,
        arrival: Arrival,
    ) -> Option<Vec<u8>> {
        use Arrival::{Datagram, Request, Response};
        // `on_join` and `on_welcome` compare the terms first, and then check the group themselves.
        let is_join_message =
            matches!(message.body, Body::Join { .. } | Body::Welcome { .. } | Body::Refuse { .. });
        if !is_join_message && self.is_from_other_group(message, false) {
            return None;
        }
        if arrival == Datagram && self.handle_signal(now, message) {
            return None;
        }
        match (&message.body, arrival) {
            (Body::Join { .. }, Request) => return self.on_join(now, message),
            (Body::Welcome { .. }, Response) => self.on_welcome(now, from, message),
            (Body::Refuse { nonce, terms }, Response) => self.on_refuse(now, from, *nonce, terms),
            (Body::Digest(digest), _) => {
                let reply = self.on_digest(digest);
                return self.route_reply(arrival, from, message, reply);
            }
            (Body::Delta(request), _) => {
                let reply = self.on_delta(now, message, request);
                return self.route_reply(arrival, from, message, reply);
            }
            (Body::Ping { seq, target }, Request) => return self.on_stream_ping(now, message, *seq, target),
            (Body::Ack { seq }, Response) => {
                self.merge_updates(now, message);
                self.on_ack(None, *seq);
            }
            (Body::Gossip, Request) => {
                self.merge_updates(now, message);
            }
            (body, Datagram) => self.dispatch_datagram(now, from, message, body),
            _ => self.stats.dropped_transport += 1,
        }
        None
    }

    fn dispatch_datagram(&mut self, now: Duration, from: SocketAddr, message: &Message<'_>, body: &Body<'_>) {
        if matches!(body, Body::Join { .. } | Body::Welcome { .. } | Body::Refuse { .. }) {
            self.stats.dropped_transport += 1;
            return;
        }
        let has_refuted = self.merge_updates(now, message);
        let sender = message.sender;
        match body {
            Body::Ping { seq, target } => self.on_ping(from, sender, *seq, target),
            Body::Ack { seq } => self.on_ack(Some(sender), *seq),
            Body::PingReq { seq, target, addr, timeout_ms } => {
                self.on_ping_req(now, from, *seq, (target, *addr), *timeout_ms);
            }
            Body::Nack { seq } => self.on_nack(*seq),
            Body::Hello { root } => self.on_hello(from, (sender, message.generation), *root),
            Body::WhoIs { .. } => self.on_who_is(now, message, from),
            Body::IAm { seq, uptime_ms } => self.on_i_am(now, message, *seq, *uptime_ms),
            _ => {}
        }
        if has_refuted {
            self.send_belief_about(SELF, from);
        }
    }

    /// Merges the updates that a message carries. Returns whether this member had to refute one of them.
    pub(crate) fn merge_updates(&mut self, now: Duration, message: &Message<'_>) -> bool {
        // A sender that this member believes dead was cut off, so its verdicts may be old. They are merged only as
        // suspicions.
        let was_cut_off = self.members.view(message.sender).is_some_and(|sender| sender.state == State::Dead);
        let source =
            if was_cut_off { EvidenceSource::Exchange { spread: true } } else { EvidenceSource::Gossip };
        let mut has_refuted = false;
        for update in &message.members {
            has_refuted |= self.merge_update(now, update, source) == MergeOutcome::Refuted;
        }
        self.merge_spread_records(now, message);
        has_refuted
    }

    fn note_contact(&mut self, now: Duration) {
        self.last_contact = now;
        if self.is_isolated {
            self.is_isolated = false;
            self.emit(Event::Isolated(false));
        }
    }

    fn on_isolation_due(&mut self, now: Duration) {
        let isolation_due = self.last_contact + self.config.isolation_after;
        if isolation_due > now {
            self.timers.set(Timer::Isolation, isolation_due);
            return;
        }
        self.timers.set(Timer::Isolation, now + self.config.isolation_after);
        if !self.is_isolated && !self.members.live().is_empty() {
            self.is_isolated = true;
            self.emit(Event::Isolated(true));
        }
    }

    pub(crate) fn send_to(&mut self, slot: Slot, body: &Body<'_>) {
        if let Some(to) = self.members.at(slot).map(|member| member.addr) {
            self.send_datagram(to, Some(slot), body);
        }
    }

    /// Sends a datagram and fills it with updates. If the receiver is suspect or believed dead, the first update tells
    /// it so.
    pub(crate) fn send_datagram(&mut self, to: SocketAddr, peer: Option<Slot>, body: &Body<'_>) {
        let suspect = peer.filter(|slot| {
            self.members.at(*slot).is_some_and(|peer| matches!(peer.state(), State::Suspect | State::Dead))
        });
        self.broadcasts.begin_receiver();
        self.send_with_updates(to, suspect, body);
    }

    /// Tells an address what this member believes about a member. For the slot [`SELF`], the message says that this
    /// member is alive.
    pub(crate) fn send_belief_about(&mut self, slot: Slot, to: SocketAddr) {
        self.broadcasts.begin_receiver();
        self.send_with_updates(to, Some(slot), &Body::Gossip);
    }

    /// Sends a datagram filled with updates. The update about the member `first` goes in front, even if it is
    /// not queued.
    pub(crate) fn send_with_updates(&mut self, to: SocketAddr, first: Option<Slot>, body: &Body<'_>) {
        let mut payload = wire::encode(&self.id, self.generation(), body);
        let capacity = DATAGRAM_BYTES_MAX - ENVELOPE_BYTES - News::COUNT_BYTES - payload.len();
        let mut updates = News::default();
        if let Some(member) = first.and_then(|slot| self.members.at(slot)) {
            updates.push_member(&member.update(), capacity);
        }
        if !self.is_contested_newcomer() {
            let sends_max = packets_per_update(self.config.retransmit, self.members.live_count());
            let remaining = capacity - updates.bytes();
            self.broadcasts.fill(&mut updates, remaining, sends_max, &self.members, &self.records);
        }
        wire::finish(&mut payload, &updates);
        let bytes = self.seal_for(to, &payload);
        self.transmit(Transmit { to, via: Via::Datagram, bytes });
    }

    pub(crate) fn send_stream(&mut self, to: SocketAddr, payload: &[u8]) {
        let bytes = self.seal_for(to, payload);
        self.transmit(Transmit { to, via: Via::Stream, bytes });
    }

    /// Sends a message by datagram, if it fits and datagrams to the address are not known to be lost. Otherwise sends
    /// it by stream.
    pub(crate) fn send_by_size(&mut self, to: SocketAddr, payload: &[u8]) {
        let bytes = self.seal_for(to, payload);
        let is_small = bytes.len() <= DATAGRAM_BYTES_MAX && !self.loses_datagrams(to);
        let via = if is_small { Via::Datagram } else { Via::Stream };
        self.transmit(Transmit { to, via, bytes });
    }

    /// Sends the reply to a datagram as a separate message. Returns the reply to a stream message, which the caller
    /// sends: on the same stream after a request, as a separate message after a response.
    fn route_reply(
        &mut self,
        arrival: Arrival,
        from: SocketAddr,
        request: &Message<'_>,
        reply: Option<Vec<u8>>,
    ) -> Option<Vec<u8>> {
        let reply = reply?;
        if arrival != Arrival::Datagram {
            return Some(reply);
        }
        self.send_by_size(self.stream_addr(request.sender, request.generation).unwrap_or(from), &reply);
        None
    }

    pub(crate) fn payload(&self, body: &Body<'_>, updates: &News) -> Vec<u8> {
        let mut payload = wire::encode(&self.id, self.generation(), body);
        wire::finish(&mut payload, updates);
        payload
    }

    /// Encrypts with the key in use, or with the sender's key if this is a reply to the current message. Members
    /// without a key get a plain message while the keyring accepts plain messages.
    pub(crate) fn seal_for(&mut self, to: SocketAddr, payload: &[u8]) -> Vec<u8> {
        let keyring = &self.sealer.keyring;
        if !keyring.is_empty() && keyring.accepts_plain() && !self.peer_encryption.should_seal(to, payload) {
            return self.sealer.wrap_plain(payload);
        }
        let reply_key = self.reply_key.filter(|key| key.from == to || key.listed_addr == Some(to));
        self.sealer.seal(reply_key.map(|key| key.key), payload)
    }

    #[cfg(test)]
    pub(crate) fn seal(&mut self, payload: &[u8]) -> Vec<u8> {
        self.sealer.seal(None, payload)
    }

    /// Sends a datagram of the tree.
    pub(crate) fn send_on_link(&mut self, to: SocketAddr, body: &Body<'_>, records: &News) {
        let bytes = self.seal_for(to, &self.payload(body, records));
        let transmit = self.admit(Transmit { to, via: Via::Datagram, bytes }, self.tree_transmits.len());
        self.tree_transmits.extend(transmit);
    }

    pub(crate) fn transmit(&mut self, transmit: Transmit) {
        if !self.is_standby() {
            self.transmit_in_any_mode(transmit);
        }
    }

    pub(crate) fn transmit_in_any_mode(&mut self, transmit: Transmit) {
        let transmit = self.admit(transmit, self.transmits.len());
        self.transmits.extend(transmit);
    }

    /// Counts a message for a queue of this length. `None` if the queue is full.
    fn admit(&mut self, transmit: Transmit, queued: usize) -> Option<Transmit> {
        if queued >= TRANSMITS_MAX {
            self.stats.transmits_dropped += 1;
            return None;
        }
        let (count, bytes) = match transmit.via {
            Via::Datagram => (&mut self.stats.datagrams_sent, &mut self.stats.datagram_bytes_sent),
            Via::Stream => (&mut self.stats.streams_sent, &mut self.stats.stream_bytes_sent),
        };
        *count += 1;
        *bytes += transmit.bytes.len() as u64;
        Some(transmit)
    }

    pub(crate) fn emit(&mut self, event: Event) {
        if self.events.len() >= EVENTS_MAX {
            self.stats.events_dropped += 1;
            return;
        }
        self.events.push_back(event);
    }

    fn count_unopened(&mut self, error: OpenError) {
        let counter = match error {
            OpenError::Truncated => &mut self.stats.dropped_truncated,
            OpenError::Version => &mut self.stats.dropped_version,
            OpenError::Cluster => &mut self.stats.dropped_cluster,
            OpenError::Unsealed => &mut self.stats.dropped_unsealed,
            OpenError::Key => &mut self.stats.dropped_key,
            OpenError::Tag => &mut self.stats.dropped_tag,
            OpenError::Malformed => &mut self.stats.dropped_malformed,
        };
        *counter += 1;
    }

    fn count_undecoded(&mut self, error: WireError, is_foreign: bool) {
        let counter = match error {
            _ if is_foreign => &mut self.stats.dropped_cluster,
            WireError::Truncated => &mut self.stats.dropped_truncated,
            WireError::Kind(_) => &mut self.stats.dropped_kind,
            WireError::Malformed(_) => &mut self.stats.dropped_malformed,
        };
        *counter += 1;
    }
}
