//! A member of a simulated group: the production code of `ringway-gossip`, and what the group knows of it.

use std::net::SocketAddr;
use std::time::Duration;

use ringway_control::records::{self, KEYRING_KEY};
use ringway_gossip::wire::{self, Body, News, RecordEntry, Update};
use ringway_gossip::{Config, DeadCause, Event, Gossip, Identity, Key, KeyId, Keyring, State, Stats};

/// Index of a member's process. It also determines the address, which never changes.
pub type MemberIndex = u32;

/// How a packet travels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Via {
    /// As a datagram: it may be lost, duplicated or reordered.
    Datagram,
    /// As a request on a new connection, which retransmits lost packets.
    Request,
    /// As the response on the connection of a request.
    Response,
}

/// A packet in flight.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GossipPacket {
    /// The sender.
    pub from: MemberIndex,
    /// The receiver.
    pub to: MemberIndex,
    /// How it travels.
    pub via: Via,
    /// The contents.
    pub bytes: Vec<u8>,
}

/// A change of what a member knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Note {
    /// Another member is alive: it is new, has restarted or has recovered.
    Up {
        /// The member.
        index: MemberIndex,
        /// Its restart count.
        generation: u64,
    },
    /// Another member is suspected.
    Suspect(MemberIndex),
    /// Another member is considered dead.
    Dead(MemberIndex),
    /// The reporting member itself declared another member dead, after a suspicion. [`Note::Dead`] follows.
    Expired(MemberIndex),
    /// Another member has left the group.
    Left(MemberIndex),
    /// A record has a new version.
    Record {
        /// Number of the record.
        key: u32,
        /// The new version.
        version: u64,
    },
    /// A join request was answered.
    Synced,
}

/// What one member believes about another. Evidence that compares greater replaces smaller evidence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Evidence {
    /// Restart count.
    pub generation: u64,
    /// Number of refutations since the last restart.
    pub incarnation: u64,
    /// The believed state.
    pub state: State,
}

impl Evidence {
    /// Whether the member is believed to be alive, perhaps under suspicion.
    #[must_use]
    pub fn is_live(&self) -> bool {
        matches!(self.state, State::Alive | State::Suspect)
    }
}

/// The output of a call into a member.
#[derive(Debug, Default)]
pub struct MemberOutput {
    /// Packets to send.
    pub packets: Vec<(MemberIndex, Via, Vec<u8>)>,
    /// Changes to report.
    pub notes: Vec<Note>,
}

/// Options of a member.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Whether packets are encrypted.
    pub sealed: bool,
    /// Whether the expiry gate is on. A test turns it off to show that it is needed.
    pub expiry_gate: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self { sealed: false, expiry_gate: true }
    }
}

/// Parameters for starting a member.
#[derive(Debug)]
pub struct MemberStart<'a> {
    /// Index of the process.
    pub index: MemberIndex,
    /// Restart count.
    pub generation: u64,
    /// Approximate number of members in the group.
    pub members: usize,
    /// Seed of the member's randomness.
    pub seed: u64,
    /// Time on the member's clock.
    pub now: Duration,
    /// Options of the member.
    pub settings: &'a Settings,
}

/// A member that runs the production code.
#[derive(Debug)]
pub struct Member {
    gossip: Gossip,
    index: MemberIndex,
    keyring: Keyring,
}

/// Number of the key with which encrypted groups start.
pub const FIRST_KEY: u8 = 7;

/// The keyring with these keys, given by number.
#[must_use]
pub(crate) fn keyring_of(keys: &[u8]) -> Keyring {
    let mut keyring = Keyring::none();
    for key in keys {
        // Installing fails only for a duplicate key or a full keyring.
        let installed = keyring.install(Key::new([*key; 32]));
        debug_assert!(installed.is_ok(), "{installed:?}");
    }
    keyring
}

const CLUSTER: &str = "sim";
const PORT: u16 = 7_946;
/// Port from which stream requests come.
const CLIENT_PORT: u16 = 50_000;
/// Bytes before the payload of an unencrypted packet.
const ENVELOPE_BYTES: usize = 6;

fn name(index: MemberIndex) -> String {
    format!("n{index:05}")
}

fn place_of_name(id: &str) -> Option<MemberIndex> {
    id.strip_prefix('n')?.parse().ok()
}

fn addr(index: MemberIndex) -> SocketAddr {
    let [_, a, b, c] = index.to_be_bytes();
    SocketAddr::from(([10, a, b, c], PORT))
}

fn place_of(addr: SocketAddr) -> Option<MemberIndex> {
    match addr.ip() {
        std::net::IpAddr::V4(ip) => {
            let [ten, a, b, c] = ip.octets();
            (ten == 10).then(|| u32::from_be_bytes([0, a, b, c]))
        }
        std::net::IpAddr::V6(_) => None,
    }
}

fn key_name(key: u32) -> String {
    format!("r{key:05}")
}

/// A record value that is different for each version.
fn value(key: u32, version: u64, bytes: usize) -> Vec<u8> {
    let mut value = vec![key as u8; bytes];
    value.iter_mut().zip(version.to_be_bytes()).for_each(|(byte, of_version)| *byte = of_version);
    value
}

impl Member {
    /// Collects the output of the member.
    fn collect_output(&mut self, out: &mut MemberOutput) {
        while let Some(transmit) = self.gossip.poll_transmit() {
            let via = match transmit.via {
                ringway_gossip::Via::Datagram => Via::Datagram,
                ringway_gossip::Via::Stream => Via::Request,
            };
            if let Some(to) = place_of(transmit.to) {
                out.packets.push((to, via, transmit.bytes));
            }
        }
        while let Some(event) = self.gossip.poll_event() {
            // Installs the new keyring like the production driver, but immediately, because there is no keyring file to
            // write.
            if let Event::Record { key, value, .. } = &event
                && **key == *KEYRING_KEY
                && let Ok(keyring) = records::keyring::decode(value)
            {
                self.gossip.set_keyring(keyring);
            }
            if let Event::Dead { id, cause: DeadCause::Expired } = &event {
                out.notes.extend(place_of_name(id).map(Note::Expired));
            }
            out.notes.extend(Self::note(&event));
        }
    }

    fn note(event: &Event) -> Option<Note> {
        Some(match event {
            Event::Up { id, generation, .. } => {
                Note::Up { index: place_of_name(id)?, generation: *generation }
            }
            Event::Suspect { id } => Note::Suspect(place_of_name(id)?),
            Event::Dead { id, .. } => Note::Dead(place_of_name(id)?),
            Event::Left { id } => Note::Left(place_of_name(id)?),
            Event::Record { key, version, .. } => {
                let key = key.strip_prefix('r')?.parse().ok()?;
                Note::Record { key, version: *version }
            }
            Event::Synced { .. } => Note::Synced,
            _ => return None,
        })
    }

    /// Creates a member that knows only itself.
    pub(crate) fn new(start: &MemberStart<'_>) -> Self {
        let config = Config { expiry_gate: start.settings.expiry_gate, ..Config::default() };
        let identity =
            Identity { id: name(start.index).into(), generation: start.generation, addr: addr(start.index) };
        let keyring = if start.settings.sealed { keyring_of(&[FIRST_KEY]) } else { Keyring::none() };
        let gossip =
            Gossip::new(config, CLUSTER, Vec::new(), identity, keyring.clone(), start.seed, start.now);
        Self { gossip, index: start.index, keyring }
    }

    /// The state of a settled group with this many members, none of which has restarted, and this many records
    /// (numbered from 0, at version 1).
    pub(crate) fn roster(members: usize, records: usize, record_bytes: usize) -> News {
        let mut news = News::default();
        for index in 0..members as MemberIndex {
            let (id, addr) = (name(index), addr(index));
            let update = Update { id: &id, generation: 1, incarnation: 0, state: State::Alive, addr, by: "" };
            news.push_member(&update, usize::MAX);
        }
        for key in 0..records as u32 {
            let (key, value) = (key_name(key), value(key, 1, record_bytes));
            news.push_record(&RecordEntry { key: &key, version: 1, value: &value }, usize::MAX);
        }
        news
    }

    /// Installs the state of a settled group, as if this member had long been part of it.
    /// Simulates the answer of a neighbour to a join request, without involving the neighbour.
    pub(crate) fn settle(&mut self, now: Duration, roster: &News, out: &mut MemberOutput) {
        let neighbour = if self.index == 0 { 1 } else { self.index - 1 };
        self.gossip.set_keyring(Keyring::none());
        self.gossip.join(now, &[addr(neighbour)]);
        let Some(join) = self.gossip.poll_transmit() else { return };
        let (envelope, payload) = join.bytes.split_at(ENVELOPE_BYTES);
        let Ok(message) = wire::decode(payload) else { return };
        let Body::Join { nonce, terms, .. } = message.body else { return };
        let sender = name(neighbour);
        let mut welcome = envelope.to_vec();
        welcome.extend(wire::encode(&sender, 1, &Body::Welcome { nonce, terms }));
        wire::finish(&mut welcome, roster);
        self.gossip.handle_stream_response(now, addr(neighbour), &welcome);
        self.gossip.set_keyring(self.keyring.clone());
        self.collect_output(out);
    }

    /// Sends join requests to these members. The world calls this every second until [`Note::Synced`].
    pub(crate) fn join(&mut self, now: Duration, through: &[MemberIndex], out: &mut MemberOutput) {
        let seeds: Vec<SocketAddr> = through.iter().map(|index| addr(*index)).collect();
        self.gossip.join(now, &seeds);
        self.collect_output(out);
    }

    /// Announces that this member leaves.
    pub(crate) fn leave(&mut self, now: Duration, out: &mut MemberOutput) {
        self.gossip.leave(now);
        self.collect_output(out);
    }

    /// Sets a record and spreads it.
    pub(crate) fn set_record(
        &mut self,
        now: Duration,
        key: u32,
        version: u64,
        bytes: usize,
        out: &mut MemberOutput,
    ) {
        let result = self.gossip.set_record(now, &key_name(key), version, value(key, version, bytes));
        debug_assert!(result.is_ok(), "{result:?}");
        self.collect_output(out);
    }

    /// Distributes these encryption keys, which are given by their numbers. Does nothing in a protocol without
    /// encryption.
    pub(crate) fn set_keys(&mut self, now: Duration, version: u64, keys: &[u8], out: &mut MemberOutput) {
        let keyring = keyring_of(keys);
        let result = self.gossip.set_record(now, KEYRING_KEY, version, records::keyring::encode(&keyring));
        debug_assert!(result.is_ok(), "{result:?}");
        self.gossip.set_keyring(keyring);
        self.collect_output(out);
    }

    /// Ids of this member's keys. The first key is the one that encrypts.
    pub(crate) fn keys(&self) -> Vec<KeyId> {
        self.gossip.keyring().ids().collect()
    }

    /// Handles a packet.
    pub(crate) fn handle(&mut self, now: Duration, packet: &GossipPacket, out: &mut MemberOutput) {
        let from = addr(packet.from);
        match packet.via {
            Via::Datagram => self.gossip.handle_datagram(now, from, &packet.bytes),
            Via::Response => self.gossip.handle_stream_response(now, from, &packet.bytes),
            Via::Request => {
                let client = SocketAddr::new(from.ip(), CLIENT_PORT);
                if let Some(answer) = self.gossip.handle_stream_request(now, client, &packet.bytes) {
                    out.packets.push((packet.from, Via::Response, answer));
                }
            }
        }
        self.collect_output(out);
    }

    /// Handles a timeout.
    pub(crate) fn handle_timeout(&mut self, now: Duration, out: &mut MemberOutput) {
        self.gossip.handle_timeout(now);
        self.collect_output(out);
    }

    /// When the next timeout is due.
    pub(crate) fn timeout(&self) -> Option<Duration> {
        self.gossip.poll_timeout()
    }

    /// What this member believes about another one.
    pub(crate) fn evidence(&self, subject: MemberIndex) -> Option<Evidence> {
        let member = self.gossip.member(&name(subject))?;
        let (generation, incarnation, state) = (member.generation, member.incarnation, member.state);
        Some(Evidence { generation, incarnation, state })
    }

    /// This member's own restart count.
    pub(crate) fn generation(&self) -> u64 {
        self.gossip.generation()
    }

    /// Number of records that this member has.
    pub(crate) fn records(&self) -> usize {
        self.gossip.records().count()
    }

    /// Whether this member may still send or request a changed record.
    pub(crate) fn is_spreading_records(&self) -> bool {
        self.gossip.is_spreading_records()
    }

    /// This member's counters.
    pub(crate) fn stats(&self) -> &Stats {
        self.gossip.stats()
    }

    /// A hash of all that this member knows, which is equal on members that agree. `None` if the protocol has none.
    pub(crate) fn state_hash(&self) -> u64 {
        self.gossip.state_hash()
    }

    /// Number of items that this member has dropped because of its own limits.
    pub(crate) fn overflowed(&self) -> u64 {
        let stats = self.gossip.stats();
        stats.transmits_dropped
            + stats.events_dropped
            + stats.members_refused
            + stats.records_refused
            + stats.dropped_oversized
    }
}
