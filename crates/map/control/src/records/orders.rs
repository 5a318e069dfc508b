//! Orders of operators: which nodes take part and with which weight, the number of copies, and whether moves may start.

use std::fmt;

use ringway_codec::truncate;
use ringway_topology::{NodeId, REPLICAS_MAX, StoreId, Weight};

use super::codec::{RecordReader, put_text};
use super::{Record, RecordProblem};

/// The prefix of the keys of orders.
pub const ORDER_KEY_PREFIX: &str = "order/";
/// The key of the pause record.
pub const PAUSE_KEY: &str = "pause";
/// The key of the record with the number of copies.
pub const REPLICAS_KEY: &str = "replicas";
/// Longest name of the operator who gave an order, in bytes. A longer one is cut when encoded.
pub const BY_TEXT_BYTES_MAX: usize = 128;

/// The ordered phase of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum OrderPhase {
    /// The node is in the placement. Revokes an earlier order.
    Active,
    /// The node is drained: it leaves the placement, its partitions move away, then it exits.
    Leaving,
    /// The node is dead and leaves the placement. Its partitions are copied from the other owners.
    Evicted,
}

impl OrderPhase {
    /// `active`, `leaving` or `evicted`, for people and JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Leaving => "leaving",
            Self::Evicted => "evicted",
        }
    }
}

impl fmt::Display for OrderPhase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// An operator's order about a node. It overrides the node's own record. The order is valid only for the store that it
/// names, because a node that returns with an empty disk is a new node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Order {
    /// The node.
    pub node: NodeId,
    /// The store id at the time of the order.
    pub store: StoreId,
    /// The ordered phase.
    pub phase: OrderPhase,
    /// The ordered weight in place of the one in the node's record; `None` leaves the weight unchanged.
    pub weight: Option<Weight>,
    /// The operator who gave the order, as events and `status` show it.
    pub by: String,
}

/// The ordered number of copies of each key, in `claimed` ownership. It replaces the number with which the cluster was
/// founded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaOrder {
    /// Owners per partition, 1 to [`REPLICAS_MAX`].
    pub replicas: u8,
    /// The operator who gave the order, as events and `status` show it.
    pub by: String,
}

/// An operator's order to pause or resume planned moves. Takeovers and moves in progress continue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pause {
    /// Whether moves are paused.
    pub paused: bool,
    /// The operator who gave the order, for people.
    pub by: String,
}

impl Order {
    /// The record's key: `order/<id>`.
    #[must_use]
    pub fn key(&self) -> String {
        format!("{ORDER_KEY_PREFIX}{}", self.node)
    }
}

impl Record for Order {
    const BYTES_MAX: usize = 215;

    fn put(&self, out: &mut Vec<u8>) {
        put_text(out, self.node.as_str());
        out.extend(self.store.0.to_be_bytes());
        out.push(match self.phase {
            OrderPhase::Active => 0,
            OrderPhase::Leaving => 1,
            OrderPhase::Evicted => 2,
        });
        // 0 stands for no weight, because a weight is at least 1.
        out.extend(self.weight.map_or(0, Weight::get).to_be_bytes());
        put_text(out, truncate(&self.by, BY_TEXT_BYTES_MAX));
    }

    fn read(reader: &mut RecordReader<'_>) -> Result<Self, RecordProblem> {
        Ok(Self {
            node: reader.node()?,
            store: reader.store()?,
            phase: match reader.byte()? {
                0 => OrderPhase::Active,
                1 => OrderPhase::Leaving,
                2 => OrderPhase::Evicted,
                _ => return Err(RecordProblem::Field("phase")),
            },
            weight: match u32::from_be_bytes(reader.array()?) {
                0 => None,
                weight => Some(Weight::new(weight).ok_or(RecordProblem::Field("weight"))?),
            },
            by: reader.printable_text("by", BY_TEXT_BYTES_MAX)?.to_owned(),
        })
    }
}

impl Record for ReplicaOrder {
    const BYTES_MAX: usize = 131;

    fn put(&self, out: &mut Vec<u8>) {
        out.push(self.replicas);
        put_text(out, truncate(&self.by, BY_TEXT_BYTES_MAX));
    }

    fn read(reader: &mut RecordReader<'_>) -> Result<Self, RecordProblem> {
        let replicas = reader.byte()?;
        if !(1..=REPLICAS_MAX as u8).contains(&replicas) {
            return Err(RecordProblem::Field("replicas"));
        }
        Ok(Self { replicas, by: reader.printable_text("by", BY_TEXT_BYTES_MAX)?.to_owned() })
    }
}

impl Record for Pause {
    const BYTES_MAX: usize = 131;

    fn put(&self, out: &mut Vec<u8>) {
        out.push(u8::from(self.paused));
        put_text(out, truncate(&self.by, BY_TEXT_BYTES_MAX));
    }

    fn read(reader: &mut RecordReader<'_>) -> Result<Self, RecordProblem> {
        Ok(Self {
            paused: reader.flag("pause")?,
            by: reader.printable_text("by", BY_TEXT_BYTES_MAX)?.to_owned(),
        })
    }
}
