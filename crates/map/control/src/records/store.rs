//! The records of companions that run with `--store`. docs/internals/store-moves.md has their use.

use ringway_codec::{put_varint, truncate};
use ringway_topology::{NodeId, StoreId};

use super::codec::{RecordReader, put_text};
use super::{Record, RecordProblem};

/// The prefix of the keys of [`StoreRecord`]s.
pub const STORE_KEY_PREFIX: &str = "store/";
/// The prefix of the keys of [`StoreReport`]s.
pub const REPORT_KEY_PREFIX: &str = "report/";
/// The prefix of the keys of [`GoneStore`]s.
pub const GONE_KEY_PREFIX: &str = "gone/";
/// Longest [`StoreReport::problem`], in bytes. A longer one is cut when encoded.
const PROBLEM_BYTES_MAX: usize = 4_096;

/// Names the founding of a pool of stores: the Unix time in the upper half, and a random number in the lower one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Founding(pub u128);

/// The store behind an announced name. The record never expires.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreRecord {
    /// The name of the store and of its companion.
    pub name: NodeId,
    /// The id in the store's marker. [`Self::WITHDRAWN`]: the name is that of an ordinary backend again.
    pub store: StoreId,
    /// The key and the kind of the store, as a text. All stores of a pool agree on it.
    pub terms: String,
    /// The secret that messages to this process need. Only members of the group learn it.
    pub token: u128,
    /// The founding that the companion's claims come from. `None` while it knows no claims.
    pub founding: Option<Founding>,
}

/// What a companion says about its store and its moves.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoreReport {
    /// The [placement](crate::stores::StorePool::placement) that the counts refer to.
    pub placement: u64,
    /// A hash of the claims that other companions can fetch from this one.
    pub claims: u64,
    /// The placement under which this founder has no stray value.
    pub surveyed: Option<u64>,
    /// The partitions that the store owns.
    pub partitions: u64,
    /// Those of them that the placement gives to other stores.
    pub partitions_to_move: u64,
    /// The partitions that the store has values of, and does not own.
    pub partitions_to_clean: u64,
    /// The listed values that are yet to be copied or deleted.
    pub values_left: u64,
    /// The copies to other stores since the companion's start.
    pub values_copied: u64,
    /// The bytes of these copies.
    pub bytes_copied: u64,
    /// The store gets the requests for its partitions.
    pub is_serving: bool,
    /// The store owns nothing, and has no leftovers.
    pub is_empty: bool,
    /// The store has set values of an evicted store aside, which may be their last copies.
    pub has_evicted_values: bool,
    /// Many requests come for other stores' keys, although nothing moves.
    pub is_misrouted: bool,
    /// What keeps the store from serving, or a move from going on.
    pub problem: Option<String>,
}

/// A store that was evicted, or has left empty. No later record takes that back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GoneStore(pub StoreId);

impl StoreRecord {
    /// See [`Self::store`].
    pub const WITHDRAWN: StoreId = StoreId(0);

    /// The record's key: `store/<name>`.
    #[must_use]
    pub(crate) fn record_key(&self) -> String {
        format!("{STORE_KEY_PREFIX}{}", self.name)
    }
}

impl GoneStore {
    /// The record's key: `gone/<store>`.
    #[must_use]
    pub fn key(self) -> String {
        format!("{GONE_KEY_PREFIX}{}", self.0)
    }
}

impl Record for StoreRecord {
    fn put(&self, out: &mut Vec<u8>) {
        put_text(out, self.name.as_str());
        out.extend(self.store.0.to_be_bytes());
        put_text(out, &self.terms);
        out.extend(self.token.to_be_bytes());
        // 0 stands for none.
        out.extend(self.founding.map_or(0, |founding| founding.0).to_be_bytes());
    }

    fn read(reader: &mut RecordReader<'_>) -> Result<Self, RecordProblem> {
        Ok(Self {
            name: reader.node()?,
            store: reader.store()?,
            terms: reader.printable_text("terms", u8::MAX.into())?.to_owned(),
            token: u128::from_be_bytes(reader.array()?),
            founding: match u128::from_be_bytes(reader.array()?) {
                0 => None,
                founding => Some(Founding(founding)),
            },
        })
    }
}

impl Record for StoreReport {
    fn put(&self, out: &mut Vec<u8>) {
        let numbers = [
            self.placement,
            self.claims,
            // 0 stands for none.
            self.surveyed.unwrap_or(0),
            self.partitions,
            self.partitions_to_move,
            self.partitions_to_clean,
            self.values_left,
            self.values_copied,
            self.bytes_copied,
        ];
        for number in numbers {
            put_varint(out, number);
        }
        out.extend(
            [self.is_serving, self.is_empty, self.has_evicted_values, self.is_misrouted].map(u8::from),
        );
        let problem = truncate(self.problem.as_deref().unwrap_or_default(), PROBLEM_BYTES_MAX);
        out.extend((problem.len() as u16).to_be_bytes());
        out.extend(problem.as_bytes());
    }

    fn read(reader: &mut RecordReader<'_>) -> Result<Self, RecordProblem> {
        Ok(Self {
            placement: reader.number("placement")?,
            claims: reader.number("claims")?,
            surveyed: Some(reader.number("survey")?).filter(|placement| *placement != 0),
            partitions: reader.number("partitions")?,
            partitions_to_move: reader.number("partitions")?,
            partitions_to_clean: reader.number("partitions")?,
            values_left: reader.number("values")?,
            values_copied: reader.number("values")?,
            bytes_copied: reader.number("bytes")?,
            is_serving: reader.flag("state")?,
            is_empty: reader.flag("state")?,
            has_evicted_values: reader.flag("state")?,
            is_misrouted: reader.flag("state")?,
            problem: match reader.long_text("problem", PROBLEM_BYTES_MAX)? {
                "" => None,
                problem => Some(problem.to_owned()),
            },
        })
    }
}

impl Record for GoneStore {
    fn put(&self, out: &mut Vec<u8>) {
        out.extend(self.0.0.to_be_bytes());
    }

    fn read(reader: &mut RecordReader<'_>) -> Result<Self, RecordProblem> {
        reader.store().map(Self)
    }
}
