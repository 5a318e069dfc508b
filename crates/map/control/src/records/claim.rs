//! The binary format of gossiped claims: the key names the partition, the version is the epoch, and the value has the
//! rest.
//!
//! ```text
//! format 1 · end: epoch, seq (LEB128 numbers)
//! count: u8, 1 to 7 · count × (node: u8 length, bytes · store: 16 bytes, big-endian)     primary first
//! ```
//!
//! The end is the last log position of the previous epoch. Claims of the first epoch are not gossiped, because all
//! members derive them from the bootstrap record.
//!
//! A claim of three owners with short names takes about 80 bytes with its key ([`bytes_of`]). Gossip holds
//! [`RECORDS_BYTES_MAX`](ringway_gossip::RECORDS_BYTES_MAX) of records, which is enough for 65,536 claims of 192 bytes.
//! The configuration check verifies that the claims of a cluster fit.

use std::sync::Arc;

use ringway_codec::put_varint;
use ringway_topology::{Epoch, Owner, Partition, REPLICAS_MAX};

use super::codec::{RecordReader, put_text};
use super::{FORMAT, RecordProblem};
use crate::bootstrap::FIRST_EPOCH;
use crate::ownership::{Claim, Position};

/// Bytes of a claim's record without its owners: the key with five digits and its length, two bytes each for the
/// version and the value's length, the format, the end and the count. Epochs and seqs above 127 add a byte or two.
pub(crate) const CLAIM_BYTES: usize = 20;
/// Bytes of an owner in a claim without the node id.
pub(crate) const OWNER_BYTES: usize = 17;

/// The approximate size of a claim in gossip, for a number of owners whose node ids have `name_bytes` bytes.
#[must_use]
pub const fn bytes_of(owners: usize, name_bytes: usize) -> usize {
    CLAIM_BYTES + owners * (OWNER_BYTES + name_bytes)
}

/// The prefix of the keys of claims.
pub(crate) const CLAIM_KEY_PREFIX: &str = "claim/";

/// The key of a partition's claim: `claim/<partition>`.
#[must_use]
pub fn key(partition: Partition) -> String {
    format!("{CLAIM_KEY_PREFIX}{partition}")
}

/// The partition in a key that [`key`] has written; `None` for any other key and for a non-canonical number.
#[must_use]
pub fn partition_of(key: &str) -> Option<Partition> {
    let digits = key.strip_prefix(CLAIM_KEY_PREFIX)?;
    let canonical = digits.bytes().all(|b| b.is_ascii_digit()) && (digits == "0" || !digits.starts_with('0'));
    digits.parse().ok().filter(|_| canonical).map(Partition)
}

/// The value of a claim's record: at most 582 bytes.
#[must_use]
pub fn encode(claim: &Claim) -> Vec<u8> {
    let mut out = vec![FORMAT];
    put_varint(&mut out, claim.end.epoch.0);
    put_varint(&mut out, claim.end.seq);
    let owners = &claim.owners[..claim.owners.len().min(REPLICAS_MAX)];
    out.push(owners.len() as u8);
    for Owner { node, store } in owners {
        put_text(&mut out, node.as_str());
        out.extend(store.0.to_be_bytes());
    }
    out
}

/// Reads what [`encode`] wrote. The partition comes from the key, the epoch from the version.
///
/// # Errors
/// [`RecordProblem`], if the input is invalid. No input causes a panic.
pub fn decode(partition: Partition, epoch: Epoch, bytes: &[u8]) -> Result<Claim, RecordProblem> {
    let mut reader = RecordReader::open(bytes)?;
    let end = Position { epoch: Epoch(reader.number("end")?), seq: reader.number("end")? };
    let count = usize::from(reader.byte()?);
    if epoch <= FIRST_EPOCH {
        return Err(RecordProblem::Field("epoch"));
    }
    if end.epoch >= epoch {
        return Err(RecordProblem::Field("end"));
    }
    if !(1..=REPLICAS_MAX).contains(&count) {
        return Err(RecordProblem::Field("owners"));
    }
    let mut owners: Vec<Owner> = Vec::with_capacity(count);
    for _ in 0..count {
        let owner = Owner { node: reader.node()?, store: reader.store()? };
        if owners.iter().any(|known| known.node == owner.node) {
            return Err(RecordProblem::Field("owners"));
        }
        owners.push(owner);
    }
    reader.close(Claim { partition, epoch, owners: Arc::from(owners), end })
}
