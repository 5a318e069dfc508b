//! The latest start of a store, by which an older copy of its data directory is detected.

use std::fmt;
use std::str::FromStr;

use ringway_topology::{NodeId, StoreId};

use super::codec::{RecordReader, put_text};
use super::{Record, RecordProblem};

/// The prefix of the keys of start records.
pub const START_KEY_PREFIX: &str = "start/";

/// 128 random bits that identify one start of a store or of a copy of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Nonce(pub u128);

/// The latest start of a node's store. It is published once the nonce is on the store's disk. A directory without the
/// nonce was copied before that start, and lacks later promises and acknowledged writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StartRecord {
    /// The node; also the key's second half.
    pub node: NodeId,
    /// The store id.
    pub store: StoreId,
    /// The generation of the process that started, for people.
    pub generation: u64,
    /// The nonce of the start.
    pub nonce: Nonce,
}

/// The maximum number of refusals of one start that a readmitted store overrides. Each primary refuses a start once.
const REFUSALS_MAX: usize = 1_024;

impl Nonce {
    /// The nonce by which a primary refuses this start, because the disk was set back. No directory has recorded it.
    #[must_use]
    pub fn refusal(self) -> Self {
        Self(self.0.wrapping_add(1))
    }

    /// The nonces that the group may remember after primaries have refused this start. A primary may refuse the nonce
    /// of another primary's refusal. The nonce of a real start is random, and so not among them.
    pub fn refusals(self) -> impl Iterator<Item = Self> {
        std::iter::successors(Some(self.refusal()), |nonce| Some(nonce.refusal())).take(REFUSALS_MAX)
    }
}

impl fmt::Display for Nonce {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl FromStr for Nonce {
    type Err = &'static str;

    /// Reads what `Display` wrote, and nothing else.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let digit = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
        let bits = u128::from_str_radix(text, 16).ok();
        let bits = bits.filter(|_| text.len() == 32 && text.bytes().all(digit));
        bits.map(Self).ok_or("not 32 lower-case hex digits")
    }
}

impl StartRecord {
    /// The record's key: `start/<id>`.
    #[must_use]
    pub fn key(&self) -> String {
        format!("{START_KEY_PREFIX}{}", self.node)
    }
}

impl Record for StartRecord {
    const BYTES_MAX: usize = 105;

    fn put(&self, out: &mut Vec<u8>) {
        put_text(out, self.node.as_str());
        out.extend(self.store.0.to_be_bytes());
        out.extend(self.generation.to_be_bytes());
        out.extend(self.nonce.0.to_be_bytes());
    }

    fn read(reader: &mut RecordReader<'_>) -> Result<Self, RecordProblem> {
        let (node, store) = (reader.node()?, reader.store()?);
        let generation = u64::from_be_bytes(reader.array()?);
        let nonce = Nonce(u128::from_be_bytes(reader.array()?));
        Ok(Self { node, store, generation, nonce })
    }
}
