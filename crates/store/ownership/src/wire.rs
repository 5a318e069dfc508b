//! The messages between owners as bytes. docs/reference/node-contract.md describes every message.
//!
//! Integers are LEB128 *varints* unless a width is given; fixed widths are big-endian. A *name* is one length byte and
//! ASCII. A batch contains the messages from one owner to another. The [`Head`] names both owners. The head is not
//! encrypted, but it is authenticated together with the messages.
//!
//! Decoding accepts any bytes. It never panics, rejects trailing bytes, and allocates at most in proportion to its
//! input, within the maxima below. Decoded messages are well-formed (logs without gaps, each owner once, possible
//! epochs), so the state machine need not check that.

use std::sync::Arc;
use std::time::Duration;

use ringway_codec::{BigEndianReader, ReadProblem, put_bytes, put_varint, truncate};
use ringway_topology::{ClusterName, Epoch, NodeId, Owner, Partition, REPLICAS_MAX, StoreId};
use thiserror::Error;

use crate::message::{AppendResult, CopyProgress, Message};
use crate::types::{Ballot, Claim, CopyTag, Entry, Op, Position, RequestId};

/// The version of the format: the first byte of every [`Head`].
pub const WIRE_VERSION: u8 = 1;
/// The maximum size of a batch in bytes, encrypted or not. A message with a single entry fits, even if the payload
/// has [`PAYLOAD_BYTES_MAX`].
pub const BATCH_BYTES_MAX: usize = 10 << 20;
/// The maximum number of messages of a batch. This bound limits the memory that many small messages in a batch take.
pub const BATCH_MESSAGES_MAX: usize = 8_192;
/// The maximum number of entries in one message.
pub const ENTRIES_MAX: usize = 4_096;
/// The maximum number of positions a fetch may offer.
pub(crate) const POSITIONS_MAX: usize = 4_096;
/// The maximum size of one entry's payload, in bytes.
pub const PAYLOAD_BYTES_MAX: usize = 8 << 20;
/// The maximum length of the reason why a copy failed, in bytes. A longer reason is cut.
pub(crate) const WHY_BYTES_MAX: usize = 512;
/// The maximum size of a [`Head`], in bytes.
pub const HEAD_BYTES_MAX: usize = 1 + 64 + 2 * (64 + 16);

/// Fewest bytes of a message, an entry and a position. These bounds limit how much memory is allocated before decoding.
const MESSAGE_BYTES_MIN: usize = 3;
const ENTRY_BYTES_MIN: usize = 3;
const POSITION_BYTES_MIN: usize = 2;

/// The reason why bytes cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum WireError {
    /// The bytes end too early.
    #[error("it ends too early")]
    Truncated,
    /// The bytes have another format version.
    #[error("it has format version {0}, and this is version {WIRE_VERSION}")]
    Version(u8),
    /// The kind of message is unknown.
    #[error("unknown message kind {0}")]
    Kind(u8),
    /// The structure is valid, but the content is impossible.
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

/// The start of everything that two owners send each other: cluster, sender and receiver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Head {
    /// The cluster to which the sender belongs.
    pub cluster: ClusterName,
    /// The sender.
    pub from: Owner,
    /// The receiver: this node *and* this store.
    pub to: Owner,
}

impl Head {
    /// Writes the version, the cluster, and both owners.
    pub fn put(&self, out: &mut Vec<u8>) {
        out.push(WIRE_VERSION);
        put_name(out, self.cluster.as_str());
        put_owner(out, &self.from);
        put_owner(out, &self.to);
    }

    /// Reads what [`Self::put`] wrote, and returns the rest of `bytes`.
    pub fn read(bytes: &[u8]) -> Result<(Self, &[u8]), WireError> {
        let mut r = MessageReader::new(bytes);
        let version = r.u8()?;
        if version != WIRE_VERSION {
            return Err(WireError::Version(version));
        }
        let cluster =
            ClusterName::new(name(&mut r)?).map_err(|_| WireError::Malformed("a cluster's name"))?;
        let head = Self { cluster, from: owner(&mut r)?, to: owner(&mut r)? };
        Ok((head, r.rest))
    }
}

/// Appends one message to `out`. A batch is a sequence of messages without separators.
pub fn put_message(out: &mut Vec<u8>, message: &Message) {
    out.push(kind(message));
    match message {
        Message::Append { claim, copy, prev, entries, commit, heard } => {
            put_claim(out, claim);
            put_option(out, copy.as_ref(), put_tag);
            put_position(out, *prev);
            put_entries(out, entries);
            put_position(out, *commit);
            put_varint(out, nanoseconds(*heard));
        }
        Message::AppendReply { partition, epoch, copy, result, at } => {
            put_instance(out, *partition, *epoch);
            put_option(out, copy.as_ref(), put_tag);
            put_append_result(out, result);
            put_varint(out, nanoseconds(*at));
        }
        Message::LeaseAsk { asked_at, generation, grantor_generation, seen } => {
            put_varint(out, nanoseconds(*asked_at));
            [*generation, *grantor_generation, *seen].into_iter().for_each(|n| put_varint(out, n));
        }
        Message::LeaseGrant { asked_at, generation, grantor_generation, base, through, excluded } => {
            put_varint(out, nanoseconds(*asked_at));
            [*generation, *grantor_generation, *base, *through].into_iter().for_each(|n| put_varint(out, n));
            put_varint(out, excluded.len() as u64);
            excluded.iter().for_each(|(partition, epoch)| put_instance(out, *partition, *epoch));
        }
        Message::Prepare { partition, epoch, ballot } | Message::Accepted { partition, epoch, ballot } => {
            put_instance(out, *partition, *epoch);
            put_ballot(out, ballot);
        }
        Message::Promise { partition, epoch, ballot, last, accepted } => {
            put_instance(out, *partition, *epoch);
            put_ballot(out, ballot);
            put_position(out, *last);
            put_option(out, accepted.as_ref(), |out, (ballot, claim)| {
                put_ballot(out, ballot);
                put_claim(out, claim);
            });
        }
        Message::Accept { claim, ballot } => {
            put_claim(out, claim);
            put_ballot(out, ballot);
        }
        Message::Refused { partition, epoch, ballot, promised } => {
            put_instance(out, *partition, *epoch);
            put_ballot(out, ballot);
            put_option(out, promised.as_ref(), put_ballot);
        }
        Message::Decided { claim } => put_claim(out, claim),
        Message::Drop { claim, imports } => {
            put_claim(out, claim);
            put_varint(out, *imports);
        }
        Message::Fetch { partition, epoch, ballot, have } => {
            put_instance(out, *partition, *epoch);
            put_ballot(out, ballot);
            put_varint(out, have.len() as u64);
            have.iter().for_each(|position| put_position(out, *position));
        }
        Message::Fetched { partition, epoch, ballot, entries } => {
            put_instance(out, *partition, *epoch);
            put_ballot(out, ballot);
            put_option(out, entries.as_ref(), |out, (after, entries)| {
                put_position(out, *after);
                put_entries(out, entries);
            });
        }
        Message::Copy { claim, tag } => {
            put_claim(out, claim);
            put_tag(out, tag);
        }
        Message::CopyState { partition, tag, state } => {
            put_varint(out, partition.0.into());
            put_tag(out, tag);
            put_progress(out, state);
        }
        Message::MayDrop { partition, epoch } => put_instance(out, *partition, *epoch),
    }
}

/// Reads a batch: messages until the end. The input may contain any bytes.
///
/// # Errors
/// [`WireError`]: no message of the batch is returned.
pub fn read_messages(bytes: &[u8]) -> Result<Vec<Message>, WireError> {
    if bytes.len() > BATCH_BYTES_MAX {
        return Err(WireError::Malformed("a batch of too many bytes"));
    }
    let mut r = MessageReader::new(bytes);
    let mut messages = Vec::new();
    while !r.rest.is_empty() {
        if messages.len() >= BATCH_MESSAGES_MAX {
            return Err(WireError::Malformed("a batch of too many messages"));
        }
        if r.rest.len() < MESSAGE_BYTES_MIN {
            return Err(WireError::Truncated);
        }
        messages.push(message(&mut r)?);
    }
    Ok(messages)
}

/// Writes the request for a copy: the partition, and the copy's tag.
pub fn put_export(out: &mut Vec<u8>, partition: Partition, tag: &CopyTag) {
    put_varint(out, partition.0.into());
    put_tag(out, tag);
}

/// Reads what [`put_export`] wrote, up to the end.
pub fn read_export(bytes: &[u8]) -> Result<(Partition, CopyTag), WireError> {
    let mut r = MessageReader::new(bytes);
    let order = (partition(&mut r)?, tag(&mut r)?);
    r.end()?;
    Ok(order)
}

/// Writes a position in the format of messages.
pub fn put_position(out: &mut Vec<u8>, position: Position) {
    put_varint(out, position.epoch.0);
    put_varint(out, position.seq);
}

const KINDS: u8 = 16;

fn kind(message: &Message) -> u8 {
    match message {
        Message::Append { .. } => 1,
        Message::AppendReply { .. } => 2,
        Message::LeaseAsk { .. } => 3,
        Message::LeaseGrant { .. } => 4,
        Message::Prepare { .. } => 5,
        Message::Promise { .. } => 6,
        Message::Accept { .. } => 7,
        Message::Accepted { .. } => 8,
        Message::Refused { .. } => 9,
        Message::Decided { .. } => 10,
        Message::Fetch { .. } => 11,
        Message::Fetched { .. } => 12,
        Message::Copy { .. } => 13,
        Message::CopyState { .. } => 14,
        Message::MayDrop { .. } => 15,
        Message::Drop { .. } => KINDS,
    }
}

fn put_claim(out: &mut Vec<u8>, claim: &Claim) {
    put_instance(out, claim.partition, claim.epoch);
    debug_assert!(claim.owners.len() <= REPLICAS_MAX, "a claim names at most that many");
    out.push(claim.owners.len() as u8);
    claim.owners.iter().for_each(|owner| put_owner(out, owner));
    put_position(out, claim.end);
}

fn put_entries(out: &mut Vec<u8>, entries: &[Arc<Entry>]) {
    debug_assert!(entries.len() <= ENTRIES_MAX, "more would not be read");
    put_varint(out, entries.len() as u64);
    for entry in entries {
        put_position(out, entry.position);
        match &entry.op {
            Op::Empty => out.push(0),
            Op::Write { request: None, payload } => {
                out.push(1);
                put_bytes(out, payload);
            }
            Op::Write { request: Some(RequestId { router, counter, open }), payload } => {
                out.push(2);
                out.extend_from_slice(&router.to_be_bytes());
                put_varint(out, *counter);
                put_varint(out, *open);
                put_bytes(out, payload);
            }
        }
    }
}

fn put_append_result(out: &mut Vec<u8>, result: &AppendResult) {
    match result {
        AppendResult::Stored { through } => {
            out.push(0);
            put_position(out, *through);
        }
        AppendResult::Gap { last } => {
            out.push(1);
            put_position(out, *last);
        }
        AppendResult::Sealed { ballot } => {
            out.push(2);
            put_ballot(out, ballot);
        }
        AppendResult::Full => out.push(3),
    }
}

fn put_progress(out: &mut Vec<u8>, state: &CopyProgress) {
    match state {
        CopyProgress::Running { bytes } => {
            out.push(0);
            put_varint(out, *bytes);
        }
        CopyProgress::Done { base, bytes } => {
            out.push(1);
            put_position(out, *base);
            put_varint(out, *bytes);
        }
        CopyProgress::Failed { why } => {
            out.push(2);
            put_bytes(out, truncate(why, WHY_BYTES_MAX).as_bytes());
        }
    }
}

fn put_instance(out: &mut Vec<u8>, partition: Partition, epoch: Epoch) {
    put_varint(out, partition.0.into());
    put_varint(out, epoch.0);
}

fn put_tag(out: &mut Vec<u8>, tag: &CopyTag) {
    put_varint(out, tag.epoch.0);
    put_owner(out, &tag.source);
    put_varint(out, tag.import);
}

fn put_ballot(out: &mut Vec<u8>, ballot: &Ballot) {
    put_varint(out, ballot.round);
    put_owner(out, &ballot.proposer);
}

fn put_owner(out: &mut Vec<u8>, owner: &Owner) {
    put_name(out, owner.node.as_str());
    out.extend_from_slice(&owner.store.0.to_be_bytes());
}

fn put_option<T>(out: &mut Vec<u8>, value: Option<&T>, put: impl FnOnce(&mut Vec<u8>, &T)) {
    out.push(u8::from(value.is_some()));
    if let Some(value) = value {
        put(out, value);
    }
}

/// Writes a name. Its type guarantees 1 to 63 bytes.
fn put_name(out: &mut Vec<u8>, name: &str) {
    out.push(name.len() as u8);
    out.extend_from_slice(name.as_bytes());
}

/// A clock reading as 64-bit nanoseconds: enough for 584 years of uptime.
fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

type MessageReader<'a> = BigEndianReader<'a, WireError>;

fn message(r: &mut MessageReader<'_>) -> Result<Message, WireError> {
    Ok(match r.u8()? {
        1 => append(r)?,
        2 => {
            let (partition, epoch) = instance(r)?;
            let copy = option(r, tag)?;
            let (result, at) = (append_result(r)?, Duration::from_nanos(r.varint()?));
            Message::AppendReply { partition, epoch, copy, result, at }
        }
        3 => Message::LeaseAsk {
            asked_at: Duration::from_nanos(r.varint()?),
            generation: r.varint()?,
            grantor_generation: r.varint()?,
            seen: r.varint()?,
        },
        4 => Message::LeaseGrant {
            asked_at: Duration::from_nanos(r.varint()?),
            generation: r.varint()?,
            grantor_generation: r.varint()?,
            base: r.varint()?,
            through: r.varint()?,
            excluded: r.list(POSITION_BYTES_MIN, usize::MAX, instance)?,
        },
        5 => {
            let ((partition, epoch), ballot) = (instance(r)?, ballot(r)?);
            Message::Prepare { partition, epoch, ballot }
        }
        6 => {
            let (partition, epoch) = instance(r)?;
            Message::Promise {
                partition,
                epoch,
                ballot: ballot(r)?,
                last: position(r)?,
                accepted: option(r, |r| Ok((ballot(r)?, claim(r)?)))?,
            }
        }
        7 => Message::Accept { claim: claim(r)?, ballot: ballot(r)? },
        8 => {
            let ((partition, epoch), ballot) = (instance(r)?, ballot(r)?);
            Message::Accepted { partition, epoch, ballot }
        }
        9 => {
            let (partition, epoch) = instance(r)?;
            Message::Refused { partition, epoch, ballot: ballot(r)?, promised: option(r, ballot)? }
        }
        10 => Message::Decided { claim: claim(r)? },
        11 => {
            let ((partition, epoch), ballot) = (instance(r)?, ballot(r)?);
            let have = r.list(POSITION_BYTES_MIN, POSITIONS_MAX, position)?;
            Message::Fetch { partition, epoch, ballot, have }
        }
        12 => {
            let ((partition, epoch), ballot) = (instance(r)?, ballot(r)?);
            let entries = option(r, |r| {
                let after = position(r)?;
                Ok((after, entries(r, after)?))
            })?;
            Message::Fetched { partition, epoch, ballot, entries }
        }
        13 => Message::Copy { claim: claim(r)?, tag: tag(r)? },
        14 => {
            let (partition, tag) = (partition(r)?, tag(r)?);
            Message::CopyState { partition, tag, state: progress(r)? }
        }
        15 => {
            let (partition, epoch) = instance(r)?;
            Message::MayDrop { partition, epoch }
        }
        KINDS => Message::Drop { claim: claim(r)?, imports: r.varint()? },
        other => return Err(WireError::Kind(other)),
    })
}

fn append(r: &mut MessageReader<'_>) -> Result<Message, WireError> {
    let claim = claim(r)?;
    let copy = option(r, tag)?;
    let prev = position(r)?;
    let entries = entries(r, prev)?;
    let commit = position(r)?;
    let last = entries.last().map_or(prev, |entry| entry.position);
    if last.epoch > claim.epoch || commit.epoch > claim.epoch {
        return Err(WireError::Malformed("an append beyond its own epoch"));
    }
    let heard = Duration::from_nanos(r.varint()?);
    Ok(Message::Append { claim, copy, prev, entries, commit, heard })
}

fn claim(r: &mut MessageReader<'_>) -> Result<Arc<Claim>, WireError> {
    let (partition, epoch) = instance(r)?;
    let count = usize::from(r.u8()?);
    if count == 0 || count > REPLICAS_MAX {
        return Err(WireError::Malformed("a claim of no owners, or too many"));
    }
    let mut owners: Vec<Owner> = Vec::with_capacity(count);
    for _ in 0..count {
        let owner = owner(r)?;
        if owners.contains(&owner) {
            return Err(WireError::Malformed("a claim that names an owner twice"));
        }
        owners.push(owner);
    }
    let end = position(r)?;
    if epoch.0 == 0 || end.epoch >= epoch {
        return Err(WireError::Malformed("a claim at an impossible epoch"));
    }
    Ok(Arc::new(Claim { partition, epoch, owners: owners.into(), end }))
}

/// Reads entries without gaps after `after`.
fn entries(r: &mut MessageReader<'_>, after: Position) -> Result<Vec<Arc<Entry>>, WireError> {
    let mut last = after;
    r.list(ENTRY_BYTES_MIN, ENTRIES_MAX, |r| {
        let position = position(r)?;
        if last.seq.checked_add(1) != Some(position.seq) || position.epoch < last.epoch {
            return Err(WireError::Malformed("a log with a gap"));
        }
        last = position;
        Ok(Arc::new(Entry { position, op: op(r)? }))
    })
}

fn op(r: &mut MessageReader<'_>) -> Result<Op, WireError> {
    let request = match r.u8()? {
        0 => return Ok(Op::Empty),
        1 => None,
        2 => Some(RequestId { router: r.u128()?, counter: r.varint()?, open: r.varint()? }),
        _ => return Err(WireError::Malformed("an entry of unknown kind")),
    };
    Ok(Op::Write { request, payload: Arc::from(r.bytes(PAYLOAD_BYTES_MAX)?) })
}

fn append_result(r: &mut MessageReader<'_>) -> Result<AppendResult, WireError> {
    Ok(match r.u8()? {
        0 => AppendResult::Stored { through: position(r)? },
        1 => AppendResult::Gap { last: position(r)? },
        2 => AppendResult::Sealed { ballot: ballot(r)? },
        3 => AppendResult::Full,
        _ => return Err(WireError::Malformed("an append's unknown result")),
    })
}

fn progress(r: &mut MessageReader<'_>) -> Result<CopyProgress, WireError> {
    Ok(match r.u8()? {
        0 => CopyProgress::Running { bytes: r.varint()? },
        1 => CopyProgress::Done { base: position(r)?, bytes: r.varint()? },
        2 => {
            let why = std::str::from_utf8(r.bytes(WHY_BYTES_MAX)?);
            let why = why.map_err(|_| WireError::Malformed("a reason that is not UTF-8"))?;
            CopyProgress::Failed { why: why.to_owned() }
        }
        _ => return Err(WireError::Malformed("a copy's unknown state")),
    })
}

fn instance(r: &mut MessageReader<'_>) -> Result<(Partition, Epoch), WireError> {
    Ok((partition(r)?, Epoch(r.varint()?)))
}

fn partition(r: &mut MessageReader<'_>) -> Result<Partition, WireError> {
    let number = u32::try_from(r.varint()?);
    number.map(Partition).map_err(|_| WireError::Malformed("an impossible partition"))
}

fn position(r: &mut MessageReader<'_>) -> Result<Position, WireError> {
    Ok(Position { epoch: Epoch(r.varint()?), seq: r.varint()? })
}

fn tag(r: &mut MessageReader<'_>) -> Result<CopyTag, WireError> {
    Ok(CopyTag { epoch: Epoch(r.varint()?), source: owner(r)?, import: r.varint()? })
}

fn ballot(r: &mut MessageReader<'_>) -> Result<Ballot, WireError> {
    Ok(Ballot { round: r.varint()?, proposer: owner(r)? })
}

fn owner(r: &mut MessageReader<'_>) -> Result<Owner, WireError> {
    let node = NodeId::new(name(r)?).map_err(|_| WireError::Malformed("a node's name"))?;
    Ok(Owner { node, store: StoreId(r.u128()?) })
}

fn option<'a, T>(
    r: &mut MessageReader<'a>,
    read: impl FnOnce(&mut MessageReader<'a>) -> Result<T, WireError>,
) -> Result<Option<T>, WireError> {
    match r.u8()? {
        0 => Ok(None),
        1 => read(r).map(Some),
        _ => Err(WireError::Malformed("neither absent nor present")),
    }
}

fn name<'a>(r: &mut MessageReader<'a>) -> Result<&'a str, WireError> {
    let len = usize::from(r.u8()?);
    std::str::from_utf8(r.take(len)?).map_err(|_| WireError::Malformed("a name that is not UTF-8"))
}

#[cfg(test)]
mod tests;
