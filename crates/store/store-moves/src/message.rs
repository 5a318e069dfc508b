//! What companions send to each other. A message may be lost, late, or overtaken by its own repeat.

use std::collections::BTreeSet;
use std::fmt;

use ringway_topology::{Partition, StoreId};

use crate::ledger::Claim;
use crate::task::Path;

/// Names one move from one source to one target. The source draws it at random.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct MoveId(pub u64);

/// Names one preparation at a target, which draws it at random. A late [`Request::Prepare`] gets another ticket, so it cannot
/// revive the other late messages of its move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(pub u64);

/// A request to another companion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// Reserve these partitions. The response is [`Response::Prepared`] once the store has no value in them.
    Prepare(MoveId, BTreeSet<Partition>),
    /// Read the marker. With a ticket, the move must also still be whole at the target.
    Verify(Option<Ticket>),
    /// Take these partitions. The source has stored that it gives them away.
    Take(Ticket, Vec<(Partition, Claim)>),
    /// Has this move ended? [`Problem::Busy`] says no.
    HasEnded(MoveId),
    /// Send all claims, once no move with these stores is open. The response is [`Response::Claims`].
    Claims(BTreeSet<StoreId>),
}

/// The response to a [`Request`] that is not refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Response {
    /// The request is carried out, or its question has the answer yes.
    Done,
    /// The partitions are reserved and empty.
    Prepared(Ticket),
    /// The newest claims that the companion knows.
    Claims(Vec<(Partition, Claim)>),
}

/// Travels with a copied value or deletion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CopyHeader {
    /// The preparation that the copy belongs to.
    pub ticket: Ticket,
    /// The partition of the path.
    pub partition: Partition,
    /// The number of the partition's copies that have failed so far. The target refuses a lower number than it has seen, so
    /// a failed copy cannot overtake its repeat.
    pub fence: u64,
}

/// Why a step has failed, or a request is refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Problem {
    /// A store or a companion has failed, in the driver's words.
    Failed(String),
    /// The store has no marker, or that of another store.
    WrongMarker,
    /// The store has this value in a partition that it is to get, and no move has put it there.
    StrayValue(Path),
    /// The companion cannot do that yet.
    Busy,
    /// The target has restarted or lost its marker since it was prepared.
    MoveInterrupted,
    /// Clients write more paths than the move copies.
    TooManyWrites,
    /// Open writes keep this partition from being switched.
    OpenWrites(Partition),
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failed(cause) => f.write_str(cause),
            Self::WrongMarker => f.write_str("the store has no marker, or that of another store"),
            Self::StrayValue(path) => {
                write!(f, "the store has {} in a partition that it does not own", path.escape_ascii())
            }
            Self::Busy => f.write_str("the companion is not ready for this step"),
            Self::MoveInterrupted => {
                f.write_str("the target has restarted or lost its marker during the move")
            }
            Self::TooManyWrites => f.write_str("clients write faster than the move copies"),
            Self::OpenWrites(partition) => {
                write!(f, "uploads keep partition {} back, until they pause", partition.0)
            }
        }
    }
}
