//! The records that members exchange through gossip, and their binary format.
//!
//! Gossip treats the values as opaque bytes:
//!
//! | key | value | read by | lasting |
//! |---|---|---|---|
//! | `node/<id>` | [`NodeRecord`]: address, zone, weight, store, phase | the placement | yes |
//! | `member/<id>` | [`MemberRecord`]: kind, readiness, admin address, software version | people and readiness | no |
//! | `multiplexing/<id>` | [`MultiplexingRecord`]: the data listener speaks HTTP/2 | routers | no |
//! | `binding/<id>` | [`BindingRecord`]: the bootstrap list that a store accepted | the forming of a cluster | yes |
//! | `bootstrap` | [`BootstrapRecord`]: determines the first claims | all members | yes |
//! | `claim/<partition>` | [`Claim`](crate::ownership::Claim), its version is the epoch: see [`claim`] | the map | no |
//! | `order/<id>` | [`Order`]: an operator's order about a node | the placement | yes |
//! | `pause` | [`Pause`]: whether moves may start | the primaries | yes |
//! | `replicas` | [`ReplicaOrder`]: the number of copies of each key | the placement | yes |
//! | `ended/<id>` | [`EndedRecord`]: the end of a drained or evicted node | the map | yes |
//! | `condition/<id>` | [`ConditionRecord`]: whether a node's disk is full, slow or failing | the primaries | no |
//! | `start/<id>` | [`StartRecord`]: the latest start of a store | its node, to detect an older copy | yes |
//! | `server/<id>` | [`ServerRecord`]: an ordinary server that a companion announces | proxies | yes |
//! | `weight/<id>` | [`Order`]: the committed weight of such a server | proxies | yes |
//! | `store/<id>` | [`StoreRecord`]: the store behind such a server | companions and proxies | yes |
//! | `report/<id>` | [`StoreReport`]: the state of that store and of its moves | companions and proxies | no |
//! | `gone/<store>` | [`GoneStore`]: the end of such a store | companions and proxies | yes |
//! | `keyring` | the encryption keys of the cluster: see [`keyring`] | members with a key | no |
//! | `keyring/<id>` | [`KeptKeys`]: the marks of the keys that a member has on disk | orders about the keys | no |
//!
//! Every node stores lasting records on disk for its next process. Claims are not lasting: owners store their own
//! claims with their promises, and announce them again when they start. Keys are not lasting either, because they are
//! in the keyring file.
//!
//! All values start with a format byte. A reader refuses an unknown format, a truncated value, and trailing bytes: see
//! [`RecordProblem`]. Decoding never panics.

pub mod address;
pub mod claim;
mod codec;
mod condition;
mod ended;
mod formation;
pub mod keyring;
mod multiplexing;
mod orders;
mod server;
mod start;
mod store;

use std::net::SocketAddr;

use codec::{RecordReader, put_address, put_text};
use ringway_codec::truncate;
use ringway_gossip::RECORD_VALUE_BYTES_MAX;
use ringway_topology::{NodeId, Phase, StoreId, Weight, ZoneName};
use thiserror::Error;

pub use address::ADDRESS_KEY_PREFIX;
pub use condition::{CAUSE_KEY_PREFIX, CONDITION_KEY_PREFIX, ConditionRecord, Impairment};
pub use ended::{ENDED_KEY_PREFIX, EndedRecord};
pub use formation::{
    BINDING_KEY_PREFIX, BOOTSTRAP_KEY, BOOTSTRAP_NODES_MAX, Binding, BindingRecord, BootstrapRecord, Founder,
};
pub use keyring::{KEPT_KEY_PREFIX, KEYRING_KEY, KeptKeys};
pub use multiplexing::{MULTIPLEXING_KEY_PREFIX, MultiplexingRecord};
pub use orders::{
    BY_TEXT_BYTES_MAX, ORDER_KEY_PREFIX, Order, OrderPhase, PAUSE_KEY, Pause, REPLICAS_KEY, ReplicaOrder,
};
pub use server::{Announcement, SERVER_KEY_PREFIX, ServerRecord, WEIGHT_KEY_PREFIX};
pub use start::{Nonce, START_KEY_PREFIX, StartRecord};
pub use store::{
    Founding, GONE_KEY_PREFIX, GoneStore, REPORT_KEY_PREFIX, STORE_KEY_PREFIX, StoreRecord, StoreReport,
};

/// The prefix of the keys of node records.
pub(crate) const NODE_KEY_PREFIX: &str = "node/";
/// The prefix of the keys of member records.
pub(crate) const MEMBER_KEY_PREFIX: &str = "member/";
/// Longest software version a member may announce, in bytes; a longer one is cut when encoded.
pub(crate) const VERSION_TEXT_BYTES_MAX: usize = 64;
/// Bits of a record version below the generation: a member may change a record 2^20 times in one generation.
pub(crate) const COUNTER_BITS: u32 = 20;

/// The format byte of every kind of record.
const FORMAT: u8 = 1;

/// Whether nodes store the record on disk for their next process.
#[must_use]
pub fn is_lasting(key: &str) -> bool {
    let prefixes = [
        NODE_KEY_PREFIX,
        BINDING_KEY_PREFIX,
        ORDER_KEY_PREFIX,
        ENDED_KEY_PREFIX,
        START_KEY_PREFIX,
        SERVER_KEY_PREFIX,
        WEIGHT_KEY_PREFIX,
        STORE_KEY_PREFIX,
        GONE_KEY_PREFIX,
    ];
    [BOOTSTRAP_KEY, PAUSE_KEY, REPLICAS_KEY].contains(&key)
        || prefixes.iter().any(|prefix| key.starts_with(prefix))
}

/// The first version of a record in this generation of its member: above every version of earlier generations.
#[must_use]
pub fn first_version(generation: u64) -> u64 {
    generation.saturating_mul(1 << COUNTER_BITS)
}

/// A node's place in the placement, and its addresses. The record never expires. An [`EndedRecord`] removes a drained
/// or evicted node from the map.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeRecord {
    /// The node id; also the second part of the key.
    pub id: NodeId,
    /// The failure zone.
    pub zone: ZoneName,
    /// The share of the load.
    pub weight: Weight,
    /// The store id.
    pub store: StoreId,
    /// The address where it serves requests.
    pub data: SocketAddr,
    /// The address where it serves other nodes; `None` without a peer listener.
    pub peer: Option<SocketAddr>,
    /// Whether the node is in the placement or leaving it.
    pub phase: Phase,
}

/// Whether a member can own partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MemberKind {
    /// A storage process.
    Node,
    /// A process that routes and owns nothing.
    Router,
}

impl MemberKind {
    /// `node` or `router`, for people and metrics.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Router => "router",
        }
    }
}

/// A member's record about its running process. It is valid only while its generation is the current one, so a `ready`
/// of an earlier process is not mistaken for a present one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberRecord {
    /// Node or router.
    pub kind: MemberKind,
    /// The generation of the process that wrote the record.
    pub generation: u64,
    /// Whether it may serve: see [`crate::Readiness`].
    pub ready: bool,
    /// The address of its admin listener; `None` if it does not publish one.
    pub admin: Option<SocketAddr>,
    /// The software version, for people.
    pub version: String,
}

/// The reason why a record could not be decoded. The record is ignored, counted and reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum RecordProblem {
    /// The format is unknown to this version.
    #[error("format {0} is not known here")]
    UnknownFormat(u8),
    /// The value ends before its last field.
    #[error("it is cut short")]
    Truncated,
    /// The value continues after its last field.
    #[error("it has bytes after its last field")]
    TrailingBytes,
    /// The named field has no valid value.
    #[error("its {0} is not valid")]
    Field(&'static str),
    /// The id in the value differs from the id in the key.
    #[error("it names another member than its key")]
    WrongKey,
}

/// A type with the binary format of a record: a format byte, then the fields.
pub trait Record: Sized {
    /// The maximum number of bytes that [`Self::encode`] returns.
    const BYTES_MAX: usize = RECORD_VALUE_BYTES_MAX;

    /// Appends the fields that follow the format byte.
    fn put(&self, out: &mut Vec<u8>);

    /// Reads what [`Self::put`] wrote.
    ///
    /// # Errors
    /// [`RecordProblem`], if the input is invalid. No input causes a panic.
    fn read(reader: &mut RecordReader<'_>) -> Result<Self, RecordProblem>;

    /// The record's bytes.
    fn encode(&self) -> Vec<u8> {
        let mut out = vec![FORMAT];
        self.put(&mut out);
        out
    }

    /// Reads what [`Self::encode`] wrote.
    ///
    /// # Errors
    /// [`RecordProblem`], if the input is invalid. No input causes a panic.
    fn decode(bytes: &[u8]) -> Result<Self, RecordProblem> {
        let mut reader = RecordReader::open(bytes)?;
        let record = Self::read(&mut reader)?;
        reader.close(record)
    }
}

impl NodeRecord {
    /// The record's key: `node/<id>`.
    #[must_use]
    pub fn key(&self) -> String {
        format!("{NODE_KEY_PREFIX}{}", self.id)
    }
}

impl Record for NodeRecord {
    const BYTES_MAX: usize = 188;

    /// Scope ids and flow labels of IPv6 addresses are omitted, as they are local.
    fn put(&self, out: &mut Vec<u8>) {
        put_text(out, self.id.as_str());
        put_text(out, self.zone.as_str());
        out.extend(self.weight.get().to_be_bytes());
        out.extend(self.store.0.to_be_bytes());
        put_address(out, Some(self.data));
        put_address(out, self.peer);
        out.push(match self.phase {
            Phase::Active => 0,
            Phase::Leaving => 1,
        });
    }

    fn read(reader: &mut RecordReader<'_>) -> Result<Self, RecordProblem> {
        Ok(Self {
            id: reader.node()?,
            zone: reader.zone()?,
            weight: reader.weight()?,
            store: reader.store()?,
            data: reader.address("data address")?.ok_or(RecordProblem::Field("data address"))?,
            peer: reader.address("peer address")?,
            phase: match reader.byte()? {
                0 => Phase::Active,
                1 => Phase::Leaving,
                _ => return Err(RecordProblem::Field("phase")),
            },
        })
    }
}

impl MemberRecord {
    /// The key of a member's record: `member/<id>`.
    #[must_use]
    pub fn key(id: &str) -> String {
        format!("{MEMBER_KEY_PREFIX}{id}")
    }
}

impl Record for MemberRecord {
    const BYTES_MAX: usize = 95;

    fn put(&self, out: &mut Vec<u8>) {
        out.push(match self.kind {
            MemberKind::Node => 0,
            MemberKind::Router => 1,
        });
        out.extend(self.generation.to_be_bytes());
        out.push(u8::from(self.ready));
        put_address(out, self.admin);
        put_text(out, truncate(&self.version, VERSION_TEXT_BYTES_MAX));
    }

    fn read(reader: &mut RecordReader<'_>) -> Result<Self, RecordProblem> {
        Ok(Self {
            kind: match reader.byte()? {
                0 => MemberKind::Node,
                1 => MemberKind::Router,
                _ => return Err(RecordProblem::Field("kind")),
            },
            generation: u64::from_be_bytes(reader.array()?),
            ready: reader.flag("readiness")?,
            admin: reader.address("admin address")?,
            version: reader.version()?.to_owned(),
        })
    }
}
