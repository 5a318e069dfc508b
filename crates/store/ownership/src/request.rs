//! Client requests to the protocol, and their outcomes.

use std::sync::Arc;
use std::time::Duration;

use ringway_topology::{Epoch, Partition};

use crate::types::{Claim, Position, RequestId};

/// The shell's handle for a pending write or read. [`Reply`] returns the handle with the outcome of a write,
/// [`crate::Ownership::poll_confirmed`] with that of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(pub u64);

/// A write as a router sent it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteRequest {
    /// The partition of its key.
    pub partition: Partition,
    /// The epoch of the claim by which the router chose this node.
    pub epoch: Epoch,
    /// The id of the write. `None` when the request had none. The store cannot recognise a repeat of such a write.
    pub request: Option<RequestId>,
    /// The write in the store's own encoding.
    pub payload: Arc<[u8]>,
}

/// The outcome of a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The write is committed and applied. A repeat of a known request returns the result of the first one.
    Applied {
        /// The epoch of its log entry.
        epoch: Epoch,
        /// The store's result: [`crate::Applied::result`].
        result: Arc<[u8]>,
    },
    /// The write was not appended and never will be. The reason is any [`Admission`] but [`Admission::Serve`].
    NotServed(Admission),
    /// The write was appended, then this node lost its leadership. The write may take effect or not; repeat it with the
    /// same id.
    Unknown,
}

/// Whether a request may be served. If not, nothing was processed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Admission {
    /// The request may be served now, at the requested epoch.
    Serve,
    /// Another node leads the partition, or the present epoch is higher than the requested one. Contains the present
    /// claim. HTTP 421.
    Misdirected(Arc<Claim>),
    /// The requester knows a later epoch than this node. HTTP 425.
    Behind,
    /// The partition will be served soon, by this node or another: an election or a move is not finished, or leases
    /// are missing. HTTP 421 with the claim, which the requester already knows.
    Wait(Option<Arc<Claim>>),
    /// Too many writes are pending in this partition, or too many confirmed reads at this node. HTTP 503.
    Busy,
    /// The disk is full. HTTP 507; reads continue.
    DiskFull,
}

/// Permits reads of one partition at one epoch, until a given time: [`crate::Ownership::admit_read`] would return
/// [`Admission::Serve`] for them. A new permit replaces the earlier one of the same partition, even before that time.
/// With permits a shell can check reads without a call to the state machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadPermit {
    /// The partition.
    pub partition: Partition,
    /// The epoch at which reads may be answered.
    pub epoch: Epoch,
    /// The end of the permit, by this node's clock. [`Duration::ZERO`] means that no read may be answered.
    pub until: Duration,
}

/// The range of the log that reads at one owner reflect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Visible {
    /// Reads that start after this query see at least the entries up to this one.
    pub at_least: Position,
    /// Reads that ended before this query saw at most the entries up to this one.
    pub at_most: Position,
}

/// The outcome of a write that was passed to [`crate::Ownership::write`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reply {
    /// The handle of the write.
    pub token: Token,
    /// The outcome.
    pub outcome: WriteOutcome,
}
