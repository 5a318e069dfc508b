//! Encoding of the records in the replicated tables. docs/internals/storage.md has the layout.
//!
//! Every record ends in a checksum that is seeded with its table key. This detects a record in a wrong place, and an
//! old record of another generation.

use std::sync::Arc;

use ringway_codec::{put_long, put_short};
use ringway_node::ownership::{Acceptor, Ballot, Claim, Copy, CopyTag, Entry, Op, Position, RequestId};
use ringway_node::replica::PartitionStats;
use ringway_topology::{Epoch, NodeId, Owner, Partition, REPLICAS_MAX, StoreId};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::requests::{RememberedResult, RouterHistory};
use crate::options::CHUNK_BYTES;
use crate::record::{CHECKSUM_BYTES, RecordDecoder};

/// The reason why a record is invalid.
pub(crate) type RecordDefect = &'static str;

/// Identifies one set of a partition's data. A copy replaces all rows of a partition by making another generation the
/// current one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct DataGeneration {
    pub(crate) partition: Partition,
    /// Every number is used only once in a store.
    pub(crate) number: u64,
}

impl DataGeneration {
    /// The table key of a value: partition, generation, key.
    pub(crate) fn head_key(self, key: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(HEAD_PREFIX_BYTES + key.len());
        out.extend_from_slice(&self.partition.0.to_be_bytes());
        out.extend_from_slice(&self.number.to_be_bytes());
        out.extend_from_slice(key);
        out
    }

    /// The first table key behind those of this generation.
    pub(crate) fn head_end(self) -> Vec<u8> {
        Self { number: self.number.saturating_add(1), ..self }.head_key(&[])
    }
}

/// Bytes before the key in [`DataGeneration::head_key`].
pub(super) const HEAD_PREFIX_BYTES: usize = 4 + 8;

/// Splits a [`DataGeneration::head_key`] into generation and key.
pub(crate) fn split_head_key(head_key: &[u8]) -> Option<(DataGeneration, &[u8])> {
    let (partition, rest) = head_key.split_first_chunk::<4>()?;
    let (number, key) = rest.split_first_chunk::<8>()?;
    let partition = Partition(u32::from_be_bytes(*partition));
    Some((DataGeneration { partition, number: u64::from_be_bytes(*number) }, key))
}

/// State of a partition's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PartitionState {
    /// Number of the [`DataGeneration`] that the partition's rows in the other tables have.
    pub(crate) generation: u64,
    pub(crate) applied: Position,
    pub(crate) trimmed: Position,
    /// The seq of the last entry in the log, or of `trimmed` when the log is empty.
    pub(crate) last: u64,
    /// The highest timestamp applied. The age of request results is measured by this clock.
    pub(crate) clock: u64,
    /// The number of routers whose requests are remembered.
    pub(crate) routers: u64,
    pub(crate) stats: PartitionStats,
}

impl PartitionState {
    /// The state of a partition that has no data here yet.
    pub(crate) fn new(generation: u64) -> Self {
        Self {
            generation,
            applied: Position::ZERO,
            trimmed: Position::ZERO,
            last: 0,
            clock: 0,
            routers: 0,
            stats: PartitionStats::default(),
        }
    }

    pub(crate) fn encode(&self, partition: Partition) -> Vec<u8> {
        let mut out = Vec::with_capacity(11 * 8 + CHECKSUM_BYTES);
        put_u64(&mut out, self.generation);
        put_position(&mut out, self.applied);
        put_position(&mut out, self.trimmed);
        let PartitionStats { keys, key_bytes, value_bytes } = self.stats;
        for number in [self.last, self.clock, self.routers, keys, key_bytes, value_bytes] {
            put_u64(&mut out, number);
        }
        with_checksum(out, STATE, &[u64::from(partition.0)])
    }

    pub(crate) fn decode(partition: Partition, record: &[u8]) -> Result<Self, RecordDefect> {
        let mut rest = verify_checksum(record, STATE, &[u64::from(partition.0)])?;
        let state = Self {
            generation: rest.u64()?,
            applied: position(&mut rest)?,
            trimmed: position(&mut rest)?,
            last: rest.u64()?,
            clock: rest.u64()?,
            routers: rest.u64()?,
            stats: PartitionStats { keys: rest.u64()?, key_bytes: rest.u64()?, value_bytes: rest.u64()? },
        };
        rest.end()?;
        if state.trimmed > state.applied || state.applied.seq > state.last {
            return Err("the record contradicts itself");
        }
        Ok(state)
    }
}

/// The start of the part of the write-ahead log that the engine does not hold. Stored in the engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct WalCheckpoint {
    /// The first generation of the log whose records are not in the engine. Records of earlier generations must be
    /// ignored.
    pub(super) generation: u64,
    /// Sequence of the last record before that generation.
    pub(super) base: u64,
}

impl WalCheckpoint {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(2 * 8 + CHECKSUM_BYTES);
        put_u64(&mut out, self.generation);
        put_u64(&mut out, self.base);
        with_checksum(out, CHECKPOINT, &[])
    }

    pub(super) fn decode(record: &[u8]) -> Result<Self, RecordDefect> {
        let mut rest = verify_checksum(record, CHECKPOINT, &[])?;
        let checkpoint = Self { generation: rest.u64()?, base: rest.u64()? };
        rest.end()?;
        Ok(checkpoint)
    }
}

/// Encodes the highest ballot round ever used.
pub(super) fn encode_round(round: u64) -> Vec<u8> {
    with_checksum(round.to_le_bytes().to_vec(), ROUND, &[])
}

pub(super) fn decode_round(record: &[u8]) -> Result<u64, RecordDefect> {
    let mut rest = verify_checksum(record, ROUND, &[])?;
    let round = rest.u64()?;
    rest.end()?;
    Ok(round)
}

pub(super) fn encode_acceptor(partition: Partition, acceptor: &Acceptor) -> Vec<u8> {
    let Acceptor { claim, promised, accepted, copy } = acceptor;
    let mut out = Vec::with_capacity(256);
    put_option(&mut out, claim.as_deref(), put_claim);
    put_option(&mut out, promised.as_ref(), put_ballot);
    put_option(&mut out, accepted.as_ref(), |out, (ballot, claim)| {
        put_ballot(out, ballot);
        put_claim(out, claim);
    });
    match copy {
        Copy::None => out.push(0),
        Copy::Owned => out.push(1),
        Copy::Joining(CopyTag { epoch, source, import }) => {
            out.push(2);
            put_u64(&mut out, epoch.0);
            put_owner(&mut out, source);
            put_u64(&mut out, *import);
        }
    }
    with_checksum(out, ACCEPTOR, &[u64::from(partition.0)])
}

pub(super) fn decode_acceptor(partition: Partition, record: &[u8]) -> Result<Acceptor, RecordDefect> {
    let mut rest = verify_checksum(record, ACCEPTOR, &[u64::from(partition.0)])?;
    let acceptor = Acceptor {
        claim: option(&mut rest, |rest| claim(partition, rest).map(Arc::new))?,
        promised: option(&mut rest, ballot)?,
        accepted: option(&mut rest, |rest| Ok((ballot(rest)?, Arc::new(claim(partition, rest)?))))?,
        copy: match rest.u8()? {
            0 => Copy::None,
            1 => Copy::Owned,
            2 => Copy::Joining(CopyTag {
                epoch: Epoch(rest.u64()?),
                source: owner(&mut rest)?,
                import: rest.u64()?,
            }),
            _ => return Err("a copy of an unknown kind"),
        },
    };
    rest.end()?;
    Ok(acceptor)
}

/// Encodes a log entry. [`pieces`] cuts the bytes into records.
pub(super) fn encode_entry(entry: &Entry) -> Vec<u8> {
    let mut out = Vec::with_capacity(entry.bytes() + 16);
    put_position(&mut out, entry.position);
    match &entry.op {
        Op::Empty => out.push(0),
        Op::Write { request, payload } => {
            out.push(1 + u8::from(request.is_some()));
            if let Some(RequestId { router, counter, open }) = request {
                out.extend_from_slice(&router.to_le_bytes());
                put_u64(&mut out, *counter);
                put_u64(&mut out, *open);
            }
            put_long(&mut out, payload);
        }
    }
    out
}

pub(super) fn decode_entry(bytes: &[u8]) -> Result<Entry, RecordDefect> {
    let mut rest = RecordDecoder::new(bytes);
    let position = position(&mut rest)?;
    let kind = rest.u8()?;
    let op = match kind {
        0 => Op::Empty,
        1 | 2 => {
            let request = match kind {
                2 => Some(RequestId { router: rest.u128()?, counter: rest.u64()?, open: rest.u64()? }),
                _ => None,
            };
            Op::Write { request, payload: rest.long(usize::MAX)?.into() }
        }
        _ => return Err("an entry of an unknown kind"),
    };
    rest.end()?;
    Ok(Entry { position, op })
}

/// Cuts an entry's bytes into records of at most one chunk, each with its number.
pub(super) fn pieces(
    generation: DataGeneration,
    seq: u64,
    bytes: &[u8],
) -> impl Iterator<Item = (u32, Vec<u8>)> + '_ {
    (0u32..).zip(bytes.chunks(CHUNK_BYTES)).map(move |(number, piece)| {
        (number, with_checksum(piece.to_vec(), PIECE, &piece_key(generation, seq, number)))
    })
}

/// Decodes one of the records made by [`pieces`].
pub(super) fn piece(
    generation: DataGeneration,
    seq: u64,
    number: u32,
    record: &[u8],
) -> Result<&[u8], RecordDefect> {
    verify_checksum(record, PIECE, &piece_key(generation, seq, number)).map(|fields| fields.rest)
}

fn piece_key(generation: DataGeneration, seq: u64, number: u32) -> [u64; 3] {
    [u64::from(generation.partition.0) << 32 | u64::from(number), generation.number, seq]
}

pub(super) fn encode_router(generation: DataGeneration, id: u128, router: &RouterHistory) -> Vec<u8> {
    let mut out = Vec::with_capacity(32 + router.results.len() * 48);
    put_u64(&mut out, router.floor);
    put_u64(&mut out, router.seen);
    out.extend_from_slice(&(router.results.len() as u16).to_le_bytes());
    for RememberedResult { counter, stamp, result } in &router.results {
        put_u64(&mut out, *counter);
        put_u64(&mut out, *stamp);
        put_short(&mut out, result);
    }
    with_checksum(out, ROUTER, &router_key(generation, id))
}

pub(super) fn decode_router(
    generation: DataGeneration,
    id: u128,
    record: &[u8],
) -> Result<RouterHistory, RecordDefect> {
    let mut rest = verify_checksum(record, ROUTER, &router_key(generation, id))?;
    let (floor, seen) = (rest.u64()?, rest.u64()?);
    let count = rest.u16()?;
    let mut results = Vec::with_capacity(usize::from(count));
    for _ in 0..count {
        results.push(RememberedResult {
            counter: rest.u64()?,
            stamp: rest.u64()?,
            result: rest.short(usize::MAX)?.into(),
        });
    }
    rest.end()?;
    Ok(RouterHistory { floor, seen, results })
}

fn router_key(generation: DataGeneration, id: u128) -> [u64; 4] {
    [u64::from(generation.partition.0), generation.number, (id >> 64) as u64, id as u64]
}

/// Kinds of records. The checksum is seeded with the kind, which detects a record in a wrong table.
const STATE: u64 = 1;
const ROUND: u64 = 2;
const ACCEPTOR: u64 = 3;
const PIECE: u64 = 4;
const ROUTER: u64 = 5;
const CHECKPOINT: u64 = 6;

fn with_checksum(mut body: Vec<u8>, kind: u64, key: &[u64]) -> Vec<u8> {
    let checksum = checksum(&body, kind, key);
    body.extend_from_slice(&checksum.to_le_bytes());
    body
}

fn verify_checksum<'a>(record: &'a [u8], kind: u64, key: &[u64]) -> Result<RecordDecoder<'a>, RecordDefect> {
    let (body, stored_checksum) =
        record.split_last_chunk::<CHECKSUM_BYTES>().ok_or("the record is cut short")?;
    if u64::from_le_bytes(*stored_checksum) != checksum(body, kind, key) {
        return Err("the record does not match its checksum");
    }
    Ok(RecordDecoder::new(body))
}

fn checksum(body: &[u8], kind: u64, key: &[u64]) -> u64 {
    let seed = key.iter().fold(kind, |seed, part| xxh3_64_with_seed(&part.to_le_bytes(), seed));
    xxh3_64_with_seed(body, seed)
}

pub(super) fn put_u64(out: &mut Vec<u8>, number: u64) {
    out.extend_from_slice(&number.to_le_bytes());
}

fn put_option<T>(out: &mut Vec<u8>, value: Option<T>, put: impl FnOnce(&mut Vec<u8>, T)) {
    out.push(u8::from(value.is_some()));
    if let Some(value) = value {
        put(out, value);
    }
}

fn option<'a, T>(
    rest: &mut RecordDecoder<'a>,
    read: impl FnOnce(&mut RecordDecoder<'a>) -> Result<T, RecordDefect>,
) -> Result<Option<T>, RecordDefect> {
    match rest.u8()? {
        0 => Ok(None),
        1 => read(rest).map(Some),
        _ => Err("a flag is neither 0 nor 1"),
    }
}

pub(super) fn put_position(out: &mut Vec<u8>, position: Position) {
    put_u64(out, position.epoch.0);
    put_u64(out, position.seq);
}

pub(super) fn position(rest: &mut RecordDecoder<'_>) -> Result<Position, RecordDefect> {
    Ok(Position { epoch: Epoch(rest.u64()?), seq: rest.u64()? })
}

fn put_owner(out: &mut Vec<u8>, owner: &Owner) {
    put_short(out, owner.node.as_str().as_bytes());
    out.extend_from_slice(&owner.store.0.to_le_bytes());
}

fn owner(rest: &mut RecordDecoder<'_>) -> Result<Owner, RecordDefect> {
    let name = std::str::from_utf8(rest.short(usize::MAX)?).map_err(|_| "a node's name is not UTF-8")?;
    let node = NodeId::new(name).map_err(|_| "a node's name is not valid")?;
    Ok(Owner { node, store: StoreId(rest.u128()?) })
}

fn put_ballot(out: &mut Vec<u8>, ballot: &Ballot) {
    put_u64(out, ballot.round);
    put_owner(out, &ballot.proposer);
}

fn ballot(rest: &mut RecordDecoder<'_>) -> Result<Ballot, RecordDefect> {
    Ok(Ballot { round: rest.u64()?, proposer: owner(rest)? })
}

fn put_claim(out: &mut Vec<u8>, claim: &Claim) {
    put_u64(out, claim.epoch.0);
    out.push(claim.owners.len() as u8);
    for owner in claim.owners.iter() {
        put_owner(out, owner);
    }
    put_position(out, claim.end);
}

fn claim(partition: Partition, rest: &mut RecordDecoder<'_>) -> Result<Claim, RecordDefect> {
    let epoch = Epoch(rest.u64()?);
    let count = usize::from(rest.u8()?);
    if count > REPLICAS_MAX {
        return Err("a claim names too many owners");
    }
    let owners = (0..count).map(|_| owner(rest)).collect::<Result<Arc<[Owner]>, _>>()?;
    Ok(Claim { partition, epoch, owners, end: position(rest)? })
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::collection::vec;
    use proptest::option;
    use proptest::prelude::*;

    use super::*;

    const G: DataGeneration = DataGeneration { partition: Partition(7), number: 12 };

    pub(in crate::replica) fn position() -> impl Strategy<Value = Position> {
        (any::<u64>(), any::<u64>()).prop_map(|(epoch, seq)| Position { epoch: Epoch(epoch), seq })
    }

    fn owner() -> impl Strategy<Value = Owner> {
        ("[a-z][a-z0-9.-]{0,20}[a-z0-9]", any::<u128>())
            .prop_map(|(node, store)| Owner { node: NodeId::new(&node).unwrap(), store: StoreId(store) })
    }

    fn ballot() -> impl Strategy<Value = Ballot> {
        (any::<u64>(), owner()).prop_map(|(round, proposer)| Ballot { round, proposer })
    }

    fn claim() -> impl Strategy<Value = Arc<Claim>> {
        (any::<u64>(), vec(owner(), 0..=REPLICAS_MAX), position()).prop_map(|(epoch, owners, end)| {
            Arc::new(Claim { partition: G.partition, epoch: Epoch(epoch), owners: owners.into(), end })
        })
    }

    pub(in crate::replica) fn acceptor() -> impl Strategy<Value = Acceptor> {
        let joining = (any::<u64>(), owner(), any::<u64>()).prop_map(|(epoch, source, import)| {
            Copy::Joining(CopyTag { epoch: Epoch(epoch), source, import })
        });
        let copy = prop_oneof![Just(Copy::None), Just(Copy::Owned), joining];
        (option::of(claim()), option::of(ballot()), option::of((ballot(), claim())), copy)
            .prop_map(|(claim, promised, accepted, copy)| Acceptor { claim, promised, accepted, copy })
    }

    pub(in crate::replica) fn entry() -> impl Strategy<Value = Entry> {
        let request = (any::<u128>(), any::<u64>(), any::<u64>())
            .prop_map(|(router, counter, open)| RequestId { router, counter, open });
        let write = (option::of(request), vec(any::<u8>(), 0..200))
            .prop_map(|(request, payload)| Op::Write { request, payload: payload.into() });
        (position(), prop_oneof![Just(Op::Empty), write]).prop_map(|(position, op)| Entry { position, op })
    }

    fn router() -> impl Strategy<Value = RouterHistory> {
        let result = (any::<u64>(), any::<u64>(), vec(any::<u8>(), 0..32))
            .prop_map(|(counter, stamp, result)| RememberedResult { counter, stamp, result: result.into() });
        (any::<u64>(), any::<u64>(), vec(result, 0..20)).prop_map(|(floor, seen, results)| RouterHistory {
            floor,
            seen,
            results,
        })
    }

    fn state() -> impl Strategy<Value = PartitionState> {
        let numbers = [any::<u64>(); 6];
        (numbers, position(), position(), any::<u64>()).prop_map(|(numbers, one, other, last)| {
            let [generation, clock, routers, keys, key_bytes, value_bytes] = numbers;
            let (trimmed, applied) = (one.min(other), one.max(other));
            let stats = PartitionStats { keys, key_bytes, value_bytes };
            PartitionState {
                generation,
                applied,
                trimmed,
                last: last.max(applied.seq),
                clock,
                routers,
                stats,
            }
        })
    }

    /// Checks that `read` returns the value of the record, and an error for a changed or cut record.
    fn check<T: PartialEq + std::fmt::Debug>(
        value: &T,
        record: &[u8],
        at: usize,
        read: impl Fn(&[u8]) -> Result<T, RecordDefect>,
    ) {
        assert_eq!(read(record).as_ref(), Ok(value));
        let mut changed = record.to_vec();
        let at = at % record.len();
        changed[at] ^= 1;
        assert!(read(&changed).is_err(), "byte {at}");
        assert!(read(&record[..at]).is_err(), "cut at {at}");
    }

    proptest! {
        #[test]
        fn replica_records_survive_an_encoding_round_trip(
            acceptor in acceptor(), state in state(), router in router(), round: u64, at: usize
        ) {
            let other = Partition(8);
            let record = encode_acceptor(G.partition, &acceptor);
            check(&acceptor, &record, at, |record| decode_acceptor(G.partition, record));
            prop_assert!(decode_acceptor(other, &record).is_err());
            let record = state.encode(G.partition);
            check(&state, &record, at, |record| PartitionState::decode(G.partition, record));
            prop_assert!(PartitionState::decode(other, &record).is_err());
            prop_assert!(decode_acceptor(G.partition, &record).is_err(), "a record of another kind");
            let record = encode_router(G, 9, &router);
            check(&router, &record, at, |record| decode_router(G, 9, record));
            prop_assert!(decode_router(G, 8, &record).is_err());
            let newer = DataGeneration { number: 13, ..G };
            prop_assert!(decode_router(newer, 9, &record).is_err());
            check(&round, &encode_round(round), at, decode_round);
            let mark = WalCheckpoint { generation: round, base: round / 3 };
            check(&mark, &mark.encode(), at, WalCheckpoint::decode);
        }

        #[test]
        fn log_entries_survive_an_encoding_round_trip(entry in entry()) {
            let bytes = encode_entry(&entry);
            for cut in 0..bytes.len() {
                prop_assert!(decode_entry(&bytes[..cut]).is_err(), "cut at {}", cut);
            }
            prop_assert_eq!(decode_entry(&bytes), Ok(entry));
        }

        #[test]
        fn arbitrary_record_bytes_do_not_panic(bytes in vec(any::<u8>(), 0..300)) {
            let _ = decode_entry(&bytes);
            let sealed = |kind, key: &[u64]| with_checksum(bytes.clone(), kind, key);
            let _ = decode_acceptor(G.partition, &sealed(ACCEPTOR, &[7]));
            let _ = PartitionState::decode(G.partition, &sealed(STATE, &[7]));
            let _ = decode_router(G, 9, &sealed(ROUTER, &router_key(G, 9)));
            let _ = split_head_key(&bytes);
        }
    }

    #[test]
    fn log_entry_chunk_with_a_wrong_partition_log_position_or_index_is_refused() {
        let bytes = vec![3; 2 * CHUNK_BYTES + 1];
        let cut: Vec<_> = pieces(G, 5, &bytes).collect();
        assert_eq!(cut.iter().map(|(number, _)| *number).collect::<Vec<_>>(), [0, 1, 2]);
        let joined: Vec<u8> =
            cut.iter().flat_map(|(number, record)| piece(G, 5, *number, record).unwrap().to_vec()).collect();
        assert_eq!(joined, bytes);
        assert!(piece(G, 6, 0, &cut[0].1).is_err());
        assert!(piece(G, 5, 1, &cut[0].1).is_err());
        assert!(piece(DataGeneration { number: 13, ..G }, 5, 0, &cut[0].1).is_err());
        assert!(piece(DataGeneration { partition: Partition(8), ..G }, 5, 0, &cut[0].1).is_err());
    }

    #[test]
    fn database_keys_of_a_partition_lie_within_its_key_range() {
        let key = G.head_key(b"k");
        assert_eq!(split_head_key(&key), Some((G, b"k".as_slice())));
        assert!(G.head_key(&[]) < key && G.head_key(&[0xff; 9]) < G.head_end());
        assert_eq!(split_head_key(&key[..11]), None);
    }
}
