//! Moves the values of unchanged HTTP stores between their companions, without sockets, disks or a clock.
//! docs/internals/store-moves.md has the rules.
//!
//! On the path from gossip to the owner (docs/internals/architecture.md): step 6, the move, between unchanged stores.
//! `ringway-companion` drives this crate.
//!
//! Each companion has one [`StoreMover`]. Its driver
//! - asks it about every request before the store gets that request ([`StoreMover::admit`], [`StoreMover::end`]),
//! - gives it each [`Input`], and
//! - carries out each [`Output`].
//!
//! | module | job |
//! |---|---|
//! | `mover` | takes the inputs, and admits requests |
//! | `departure` | the source's side of a move: copy, catch up, hold, switch |
//! | `handover` | tells the target of a switch, until the target has stored it |
//! | `arrival` | the target's side: prepare, admit copies, take the partitions |
//! | `cleanup` | deletes what a move has left |
//! | `pace` | lets copies and deletions yield to clients |
//! | `recovery` | finds the owners after a lost directory or an eviction |
//! | `ledger` | what a companion stores |
//!
//! # Invariants
//! - At most one stored [`Ledger`] owns a partition.
//! - No output and no admitted request depends on a change of the ledger before that change is stored.
//! - A write without a response stays open for [`Options::late_write_time`]. A partition with an open write is not switched,
//!   prepared or cleaned up.

mod arrival;
mod cleanup;
mod context;
mod departure;
mod handover;
mod io;
mod ledger;
mod message;
mod mover;
mod open_requests;
mod options;
mod pace;
mod recovery;
mod task;

pub use context::PoolView;
pub use io::Output;
pub use ledger::{Claim, Ledger, Transit};
pub use message::{CopyHeader, MoveId, Problem, Request, Response, Ticket};
pub use mover::{Admission, Census, Input, Progress, Start, StoreMover};
pub use open_requests::{Access, Outcome, RequestId};
pub use options::Options;
pub use task::{CallId, Key, Listing, Page, Path, Scope, Task, TaskId, TaskResult};
