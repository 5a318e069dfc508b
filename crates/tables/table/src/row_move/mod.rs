//! Moves the key of a table's row to another pool while clients use it.
//!
//! The row is in a *source* with compare-and-set, such as etcd. Beside the rows, the source has a *registry* with one
//! [`ProxyRecord`] for each proxy. Proxies and movers talk only through the source.
//!
//! | step | driven by | the row afterwards |
//! |---|---|---|
//! | ask: every proxy answers, and can use the new pool | [`HoldStart`] | `north` |
//! | hold: requests wait in all proxies | [`HoldStart`] | `hold north south 5000 ID` |
//! | quiet: no proxy has an open request at the old pool | [`HoldStart`], [`RowFollower`] | the same |
//! | copy: the operator's command copies the last changes | the operator | the same |
//! | switch, or cancel | [`HoldEnd`] | `south`, or `north` |
//!
//! # Rules
//! Without any one of these rules, a write can be lost. The simulator has a mutant for each.
//!
//! 1. The mover waits for every registered proxy, also for one that does not answer.
//! 2. A request that timed out is open until its server has answered.
//! 3. A hold that lasts too long is ended in the source. A proxy never returns to the old pool by its own clock.
//! 4. A hold is ended by compare-and-set.
//! 5. A proxy never goes back to an older version of the table.
//! 6. A proxy registers before it reads the table, and the mover lists the proxies after it has written the hold.
//! 7. A proxy begins with the newest rows, and not with those of a replica that lags.
//! 8. A second mover never continues the hold of another one. A mover is known by its name.
//! 9. The command gets the version of the hold, so that the new pool can refuse the copy of an earlier mover.
//! 10. The mover also waits for the proxies whose records the source has lost: see [`KnownProxies`].

mod ended;
mod follower;
mod known;
mod mover;
mod record;

pub use ended::EndedMoves;
pub use follower::{FollowerStep, RowFollower};
pub use known::KnownProxies;
pub use mover::{HoldEnd, HoldEndStep, HoldStart, HoldStartStep, MoveError, StoredRow, WriteOutcome};
pub use record::{MOVES_MAX, OpenRequestCount, PoolAnswer, ProxyRecord, Registry};
