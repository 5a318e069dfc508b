//! The ownership protocol: one node's part in replicating partitions and in agreeing on their owners.
//!
//! On the path from gossip to the owner (docs/internals/architecture.md): step 6, the move, between storage nodes.
//! `ringway-node` drives this crate.
//!
//! # What it is for
//!
//! Every partition has a replicated log, as in Raft. A *claim* (partition, epoch, owners) names the replicas of the
//! log; the first owner is the primary. The claim of epoch e+1 is decided by a majority of the owners of e, with
//! single-decree Paxos, in which ballot round 0 belongs to the current primary. docs/internals/replication.md describes the
//! protocol, argues why no acknowledged write is lost, and defines the terms.
//!
//! # Entry points
//!
//! [`Ownership`] is the state machine of one node for all its partitions, without sockets, disk or clock. `handle_*`,
//! [`Ownership::write`] and [`Ownership::confirm_read`] take inputs; `poll_*` return outputs. `ringway-node` and the
//! simulator drive it. The comments here call such a driver the *shell*.
//!
//! # Invariants
//!
//! - A message, reply or event is sent only after every change that it depends on is durable: see [`disk`].
//! - Two different claims of one epoch are never decided.
//! - An owner that has promised or accepted anything for the next epoch is *sealed*: it does nothing more at its own
//!   epoch.
//! - A process is never the primary of a claim that was installed before the process started.
//!
//! # Where to start reading
//!
//! Start with [`Claim`], `types` (ballots, log entries) and [`message`]. `engine` passes each input to the `replica` of
//! its partition. The code of a replica is split by task:
//!
//! | file | task |
//! |---|---|
//! | `role` | the role of a store in the partition: follower, candidate or leader, with its data |
//! | `replication` | the primary: writes, reads, appends, commit |
//! | `in_flight` | when the primary repeats entries, on links of any speed |
//! | `following` | the other owners: receiving appends |
//! | `confirming` | reads that need no valid lease, because a majority confirms each one |
//! | `takeover_start` | when an owner becomes a candidate |
//! | `takeover` | candidates: replacing a primary that is gone |
//! | `reach` | whether this node is cut off from a quorum, so that it should not get a partition |
//! | `deciding` | Paxos acceptors and proposers |
//! | `moves` | planned moves to other owners |
//! | `catch_up`, `copying` | full copies for new owners and for owners that are far behind |
//! | `queues`, `pace` | when moves and copies begin, so that they leave CPU time to requests |
//! | `cleanup` | dropping the data of a partition that moved away |
//! | `set_back` | detecting an owner whose disk has lost confirmed entries |
//! | `probation` | the votes of a store that was refused as set back, and is readmitted |
//! | `forcing` | an operator's last resort after a majority was lost for good |
//!
//! All partitions of a node share what is in `node`: the disk queue, the `timers`, the `lease` table, the
//! `election_window`, and the activity of the `peers`.

mod catch_up;
mod cleanup;
mod confirming;
mod copying;
mod deciding;
pub mod disk;
mod election_window;
mod engine;
mod event;
mod following;
mod forcing;
mod in_flight;
mod lease;
mod log;
pub mod message;
mod moves;
mod node;
mod options;
mod owner_map;
mod pace;
mod partition_map;
mod peers;
mod probation;
mod queues;
mod reach;
mod replica;
mod replication;
mod request;
mod role;
mod set_back;
mod stats;
mod takeover;
mod takeover_start;
#[cfg(test)]
mod tests;
mod timers;
mod types;
pub mod wire;

pub use disk::{Applied, DiskBatch, DiskOp, Recovered, RecoveredPartition, Ticket, Written};
pub use election_window::ELECTIONS_MAX;
pub use engine::Ownership;
pub use event::{Event, ImportOrder, MoveObstacle, MovePhase, MoveProgress, PartitionStatus, Role};
pub use forcing::{FORCE_AFTER_LEASES, FORCED_EPOCH_GAP, ForceRefusal};
pub use message::{AppendResult, CopyProgress, Envelope, Message};
pub use options::{OwnershipOptions, Timing};
pub use pace::Load;
pub use request::{Admission, ReadPermit, Reply, Token, Visible, WriteOutcome, WriteRequest};
pub use ringway_topology::wishes::Wishes;
pub use stats::Stats;
pub use types::{Acceptor, Ballot, Claim, Copy, CopyTag, Entry, Op, Position, RequestId};
