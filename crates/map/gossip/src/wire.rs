//! The message format, inside the envelope of `seal`. `docs/internals/gossip.md` draws every message.
//!
//! Integers are big-endian; a *varint* is LEB128; a *name* is one length byte and UTF-8. A message consists
//! of a kind, the sender's id and generation, the body of that kind, and the piggybacked updates: members,
//! then records. Decoding borrows from the packet, rejects bytes after the end, and allocates at most in
//! proportion to the packet.

use std::net::SocketAddr;

use ringway_codec::{BigEndianReader, ReadProblem, put_address, put_bytes, put_varint, varint_bytes};
use thiserror::Error;

use crate::event::State;
use crate::{ID_BYTES_MAX, RECORD_KEY_BYTES_MAX, RECORD_VALUE_BYTES_MAX, TERMS_BYTES_MAX};

/// Largest generation and incarnation on the wire. A record version must have space for a generation above a counter
/// of 20 bits.
pub const LIFE_MAX: u64 = 1 << 43;
/// Number of buckets in a large digest.
pub const BUCKETS: usize = 256;
/// Largest number of entries in a small digest, so that it fits into a datagram.
pub const DIGEST_ENTRIES_MAX: usize = 64;
/// Smallest size of a member update and of a record, in bytes. It limits how much memory is allocated before decoding.
const UPDATE_BYTES_MIN: usize = 12;
const RECORD_BYTES_MIN: usize = 4;

/// Why bytes were not decoded as a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum WireError {
    /// The bytes end too early.
    #[error("the message ends too early")]
    Truncated,
    /// The kind is unknown.
    #[error("unknown message kind {0}")]
    Kind(u8),
    /// The message has the right form, but impossible content.
    #[error("impossible content: {0}")]
    Malformed(&'static str),
}

impl From<ReadProblem> for WireError {
    fn from(problem: ReadProblem) -> Self {
        match problem {
            ReadProblem::Truncated => Self::Truncated,
            ReadProblem::TrailingBytes => Self::Malformed("bytes after the end"),
            ReadProblem::Malformed(what) => Self::Malformed(what),
        }
    }
}

/// Evidence about one member, as the sender of the message believes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Update<'a> {
    /// The member.
    pub id: &'a str,
    /// The member's restart count.
    pub generation: u64,
    /// The member's refutation count.
    pub incarnation: u64,
    /// The believed state.
    pub state: State,
    /// The member's address.
    pub addr: SocketAddr,
    /// The accuser, for `Suspect` and `Dead`; empty otherwise.
    pub by: &'a str,
}

/// A record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordEntry<'a> {
    /// The record's key.
    pub key: &'a str,
    /// The record's version.
    pub version: u64,
    /// The record's bytes.
    pub value: &'a [u8],
}

/// A summary of a member's state, for anti-entropy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Digest {
    /// For a small state: the key hash and content hash of every entry.
    Entries(Vec<(u64, u64)>),
    /// For a large state: the sum of the entries' content hashes in each bucket. The first byte of the key
    /// hash names the bucket.
    Buckets(Box<[u64; BUCKETS]>),
}

/// The entries that a delta asks for in return.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ask {
    /// Asks for nothing. The exchange ends with this delta.
    Nothing,
    /// Asks for the entries with these key hashes, and for entries that are newer than those in the delta.
    Keys(Vec<u64>),
    /// Asks for the entries in these buckets (one bit per bucket) that are newer than those in the delta, or missing
    /// from the delta. The delta holds all entries of the sender in these buckets.
    Buckets([u8; BUCKETS / 8]),
}

/// The body of a message: everything but the sender and the piggybacked updates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Body<'a> {
    /// Asks whether `target` is alive.
    Ping {
        /// A random number that the ack repeats.
        seq: u32,
        /// The member that the ping is meant for. Another member may have taken over its address.
        target: &'a str,
    },
    /// Answers a ping, or reports that the target of a [`Body::PingReq`] has answered.
    Ack {
        /// The number from the ping.
        seq: u32,
    },
    /// Asks the receiver to ping `target`.
    PingReq {
        /// The number of the probe.
        seq: u32,
        /// The member to ping.
        target: &'a str,
        /// The target's address.
        addr: SocketAddr,
        /// The time that the sender waits for the answer, in milliseconds.
        timeout_ms: u16,
    },
    /// Reports that the target of a [`Body::PingReq`] has not answered yet. So the relay itself is healthy.
    Nack {
        /// The number of the probe.
        seq: u32,
    },
    /// Carries updates only.
    Gossip,
    /// Asks whether the receiver has the same state.
    Hello {
        /// The sum of the hashes of all entries.
        root: u64,
    },
    /// Summarises the sender's state, so that the receiver can find the differences.
    Digest(Digest),
    /// Carries the entries that the receiver lacks, as updates.
    Delta(Ask),
    /// Carries updates only. A member that leaves the group sends this message to spread its departure.
    Leave,
    /// Asks to join. The updates are the sender's whole state.
    Join {
        /// A random number that the reply repeats.
        nonce: u64,
        /// The full name of the cluster.
        cluster: &'a str,
        /// The settings that all members must share.
        terms: &'a [u8],
    },
    /// Accepts a join. The updates are the sender's whole state.
    Welcome {
        /// The number from the join.
        nonce: u64,
        /// The sender's terms, which the joiner compares as well.
        terms: &'a [u8],
    },
    /// Refuses a join because terms or cluster differ.
    Refuse {
        /// The number from the join.
        nonce: u64,
        /// The sender's terms.
        terms: &'a [u8],
    },
    /// Asks another process that uses the sender's id whether it is alive.
    WhoIs {
        /// A random number that the answer repeats.
        seq: u64,
        /// The sender's uptime, in milliseconds.
        uptime_ms: u64,
        /// The sender's address.
        addr: SocketAddr,
    },
    /// Answers [`Body::WhoIs`].
    IAm {
        /// The number from the question.
        seq: u64,
        /// The sender's uptime, in milliseconds.
        uptime_ms: u64,
    },
}

/// A decoded message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message<'a> {
    /// The id of the sender.
    pub sender: &'a str,
    /// The generation of the sender.
    pub generation: u64,
    /// The body.
    pub body: Body<'a>,
    /// The piggybacked member updates.
    pub members: Vec<Update<'a>>,
    /// The piggybacked records.
    pub records: Vec<RecordEntry<'a>>,
}

/// Encoded member updates and records, collected for one message.
#[derive(Debug, Default, Clone)]
pub struct News {
    members: Vec<u8>,
    member_count: u64,
    records: Vec<u8>,
    record_count: u64,
}

impl News {
    /// Largest size of the two counts in a datagram, in bytes.
    pub(crate) const COUNT_BYTES: usize = 4;

    /// Adds a member update if all member updates then fit into `bytes_max` bytes. Returns whether it was added.
    pub fn push_member(&mut self, update: &Update<'_>, bytes_max: usize) -> bool {
        let bytes_before = self.members.len();
        put_update(&mut self.members, update);
        let fits = self.members.len() <= bytes_max;
        if fits {
            self.member_count += 1;
        } else {
            self.members.truncate(bytes_before);
        }
        fits
    }

    /// Adds a record if all records then fit into `bytes_max` bytes. Returns whether it was added.
    pub fn push_record(&mut self, record: &RecordEntry<'_>, bytes_max: usize) -> bool {
        let fits =
            self.records.len() + record_bytes(record.key, record.version, record.value.len()) <= bytes_max;
        if fits {
            put_name(&mut self.records, record.key);
            put_varint(&mut self.records, record.version);
            put_bytes(&mut self.records, record.value);
            self.record_count += 1;
        }
        fits
    }

    /// Total size of the updates and records added so far, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.members.len() + self.records.len()
    }

    /// Whether nothing was added.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.member_count + self.record_count == 0
    }
}

/// The number of bytes of a record on the wire.
#[must_use]
pub fn record_bytes(key: &str, version: u64, value_bytes: usize) -> usize {
    1 + key.len() + varint_bytes(version) + varint_bytes(value_bytes as u64) + value_bytes
}

/// Largest size of a member update in a message, in bytes.
pub(crate) const UPDATE_BYTES_MAX: usize = 1 + 2 * (1 + ID_BYTES_MAX) + 2 * 10 + 19;

/// Encodes a message without its updates. [`finish`] appends the updates.
#[must_use]
pub fn encode(sender: &str, generation: u64, body: &Body<'_>) -> Vec<u8> {
    let mut out = Vec::with_capacity(64);
    out.push(kind(body));
    put_name(&mut out, sender);
    put_varint(&mut out, generation);
    put_body(&mut out, body);
    out
}

/// Appends the updates, the last part of every message.
pub fn finish(out: &mut Vec<u8>, updates: &News) {
    put_varint(out, updates.member_count);
    out.extend_from_slice(&updates.members);
    put_varint(out, updates.record_count);
    out.extend_from_slice(&updates.records);
}

/// Decodes a message. The bytes may be arbitrary.
///
/// # Errors
/// [`WireError`], if the bytes are not a valid message.
pub fn decode(bytes: &[u8]) -> Result<Message<'_>, WireError> {
    let mut r = MessageReader::new(bytes);
    let kind = r.u8()?;
    if !(1..=KINDS).contains(&kind) {
        return Err(WireError::Kind(kind));
    }
    let sender = id(&mut r)?;
    let generation = life(&mut r)?;
    let body = body(&mut r, kind)?;
    let members = r.list(UPDATE_BYTES_MIN, usize::MAX, update)?;
    let records = r.list(RECORD_BYTES_MIN, usize::MAX, record)?;
    r.end()?;
    Ok(Message { sender, generation, body, members, records })
}

const KINDS: u8 = 14;

fn kind(body: &Body<'_>) -> u8 {
    match body {
        Body::Ping { .. } => 1,
        Body::Ack { .. } => 2,
        Body::PingReq { .. } => 3,
        Body::Nack { .. } => 4,
        Body::Gossip => 5,
        Body::Hello { .. } => 6,
        Body::Digest(_) => 7,
        Body::Delta(_) => 8,
        Body::Leave => 9,
        Body::Join { .. } => 10,
        Body::Welcome { .. } => 11,
        Body::Refuse { .. } => 12,
        Body::WhoIs { .. } => 13,
        Body::IAm { .. } => KINDS,
    }
}

fn put_body(out: &mut Vec<u8>, body: &Body<'_>) {
    match body {
        Body::Gossip | Body::Leave => {}
        Body::Ping { seq, target } => {
            out.extend_from_slice(&seq.to_be_bytes());
            put_name(out, target);
        }
        Body::Ack { seq } | Body::Nack { seq } => out.extend_from_slice(&seq.to_be_bytes()),
        Body::PingReq { seq, target, addr, timeout_ms } => {
            out.extend_from_slice(&seq.to_be_bytes());
            put_name(out, target);
            put_address(out, *addr);
            out.extend_from_slice(&timeout_ms.to_be_bytes());
        }
        Body::Hello { root } => out.extend_from_slice(&root.to_be_bytes()),
        Body::Digest(Digest::Entries(entries)) => {
            out.push(0);
            put_varint(out, entries.len() as u64);
            for (key, hash) in entries {
                out.extend_from_slice(&key.to_be_bytes());
                out.extend_from_slice(&hash.to_be_bytes());
            }
        }
        Body::Digest(Digest::Buckets(sums)) => {
            out.push(1);
            sums.iter().for_each(|sum| out.extend_from_slice(&sum.to_be_bytes()));
        }
        Body::Delta(Ask::Nothing) => out.push(0),
        Body::Delta(Ask::Keys(keys)) => {
            out.push(1);
            put_varint(out, keys.len() as u64);
            keys.iter().for_each(|key| out.extend_from_slice(&key.to_be_bytes()));
        }
        Body::Delta(Ask::Buckets(bits)) => {
            out.push(2);
            out.extend_from_slice(bits);
        }
        Body::Join { nonce, cluster, terms } => {
            out.extend_from_slice(&nonce.to_be_bytes());
            put_name(out, cluster);
            put_bytes(out, terms);
        }
        Body::Welcome { nonce, terms } | Body::Refuse { nonce, terms } => {
            out.extend_from_slice(&nonce.to_be_bytes());
            put_bytes(out, terms);
        }
        Body::WhoIs { seq, uptime_ms, addr } => {
            out.extend_from_slice(&seq.to_be_bytes());
            put_varint(out, *uptime_ms);
            put_address(out, *addr);
        }
        Body::IAm { seq, uptime_ms } => {
            out.extend_from_slice(&seq.to_be_bytes());
            put_varint(out, *uptime_ms);
        }
    }
}

fn put_update(out: &mut Vec<u8>, update: &Update<'_>) {
    out.push(match update.state {
        State::Alive => 0,
        State::Suspect => 1,
        State::Dead => 2,
        State::Left => 3,
    });
    put_name(out, update.id);
    put_varint(out, update.generation);
    put_varint(out, update.incarnation);
    put_address(out, update.addr);
    if matches!(update.state, State::Suspect | State::Dead) {
        put_name(out, update.by);
    }
}

fn put_name(out: &mut Vec<u8>, name: &str) {
    debug_assert!(name.len() <= RECORD_KEY_BYTES_MAX, "names are checked when they come in");
    out.push(name.len() as u8);
    out.extend_from_slice(name.as_bytes());
}

type MessageReader<'a> = BigEndianReader<'a, WireError>;

fn body<'a>(r: &mut MessageReader<'a>, kind: u8) -> Result<Body<'a>, WireError> {
    Ok(match kind {
        1 => Body::Ping { seq: r.u32()?, target: id(r)? },
        2 => Body::Ack { seq: r.u32()? },
        3 => Body::PingReq { seq: r.u32()?, target: id(r)?, addr: addr(r)?, timeout_ms: r.u16()? },
        4 => Body::Nack { seq: r.u32()? },
        5 => Body::Gossip,
        6 => Body::Hello { root: r.u64()? },
        7 => Body::Digest(digest(r)?),
        8 => Body::Delta(ask(r)?),
        9 => Body::Leave,
        10 => Body::Join { nonce: r.u64()?, cluster: id(r)?, terms: terms(r)? },
        11 => Body::Welcome { nonce: r.u64()?, terms: terms(r)? },
        12 => Body::Refuse { nonce: r.u64()?, terms: terms(r)? },
        13 => Body::WhoIs { seq: r.u64()?, uptime_ms: r.varint()?, addr: addr(r)? },
        KINDS => Body::IAm { seq: r.u64()?, uptime_ms: r.varint()? },
        other => return Err(WireError::Kind(other)),
    })
}

fn digest(r: &mut MessageReader<'_>) -> Result<Digest, WireError> {
    match r.u8()? {
        0 => Ok(Digest::Entries(digest_list(r, 16, |r| Ok((r.u64()?, r.u64()?)))?)),
        1 => {
            let mut sums = Box::new([0; BUCKETS]);
            for sum in sums.iter_mut() {
                *sum = r.u64()?;
            }
            Ok(Digest::Buckets(sums))
        }
        _ => Err(WireError::Malformed("unknown form of a digest")),
    }
}

fn ask(r: &mut MessageReader<'_>) -> Result<Ask, WireError> {
    match r.u8()? {
        0 => Ok(Ask::Nothing),
        1 => Ok(Ask::Keys(digest_list(r, 8, MessageReader::u64)?)),
        2 => Ok(Ask::Buckets(r.array()?)),
        _ => Err(WireError::Malformed("unknown form of a delta")),
    }
}

fn update<'a>(r: &mut MessageReader<'a>) -> Result<Update<'a>, WireError> {
    let state = match r.u8()? {
        0 => State::Alive,
        1 => State::Suspect,
        2 => State::Dead,
        3 => State::Left,
        _ => return Err(WireError::Malformed("unknown state")),
    };
    let is_accused = matches!(state, State::Suspect | State::Dead);
    Ok(Update {
        id: id(r)?,
        generation: life(r)?,
        incarnation: life(r)?,
        state,
        addr: addr(r)?,
        by: if is_accused { id(r)? } else { "" },
    })
}

fn record<'a>(r: &mut MessageReader<'a>) -> Result<RecordEntry<'a>, WireError> {
    let (key, version) = (name(r, RECORD_KEY_BYTES_MAX)?, r.varint()?);
    let value = r.bytes(RECORD_VALUE_BYTES_MAX)?;
    Ok(RecordEntry { key, version, value })
}

/// Reads a list of at most [`DIGEST_ENTRIES_MAX`] items.
fn digest_list<'a, T>(
    r: &mut MessageReader<'a>,
    bytes_min: usize,
    item: impl FnMut(&mut MessageReader<'a>) -> Result<T, WireError>,
) -> Result<Vec<T>, WireError> {
    let list = r.list(bytes_min, usize::MAX, item)?;
    if list.len() > DIGEST_ENTRIES_MAX { Err(WireError::Malformed("a digest too long")) } else { Ok(list) }
}

fn terms<'a>(r: &mut MessageReader<'a>) -> Result<&'a [u8], WireError> {
    r.bytes(TERMS_BYTES_MAX)
}

fn id<'a>(r: &mut MessageReader<'a>) -> Result<&'a str, WireError> {
    name(r, ID_BYTES_MAX)
}

fn name<'a>(r: &mut MessageReader<'a>, bytes_max: usize) -> Result<&'a str, WireError> {
    let len = usize::from(r.u8()?);
    if len == 0 || len > bytes_max {
        return Err(WireError::Malformed("a name of impossible length"));
    }
    std::str::from_utf8(r.take(len)?).map_err(|_| WireError::Malformed("a name that is not UTF-8"))
}

fn addr(r: &mut MessageReader<'_>) -> Result<SocketAddr, WireError> {
    let addr = r.address()?.ok_or(WireError::Malformed("unknown address family"))?;
    if addr.ip().is_unspecified() || addr.ip().is_multicast() || addr.port() == 0 {
        return Err(WireError::Malformed("an unreachable address"));
    }
    Ok(addr)
}

fn life(r: &mut MessageReader<'_>) -> Result<u64, WireError> {
    let value = r.varint()?;
    if value > LIFE_MAX { Err(WireError::Malformed("an impossible generation")) } else { Ok(value) }
}

#[cfg(test)]
mod tests;
