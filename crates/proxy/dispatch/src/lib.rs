//! The pools of a worker and what each attempt does with them, whatever the protocol of the requests.
//!
//! On the path from gossip to the owner (docs/internals/architecture.md): the state of steps 4 and 5. It reads the
//! snapshot, asks `ringway-choice`, and records how each attempt ends.
//!
//! All protocols share the pools, connections, metrics and the access log. The loop that sends a request is in
//! `ringway-proxy`. It makes these calls:
//!
//! 1. It makes a [`RoutedRequest`] for a partition of a [`Pool`], and opens it.
//! 2. For each attempt, it calls [`choose()`], sends the request [`within_limits`], and tells [`record_answer`] or
//!    [`record_failure`] how that ended.
//! 3. It drops the [`RoutedRequest`] when the client has the response.
//!
//! # Invariants
//!
//! - This crate knows no protocol. `cargo xtask tidy` refuses a dependency on the crates that do.
//! - A [`Dispatcher`] belongs to one worker. A request takes no lock and writes no memory that another worker writes,
//!   unless it is held, dials, or changes a verdict; its node is slow or names a newer claim; its route has `busy`; or its
//!   pool has rooms, `queue` or requests without a key.
//! - A verdict on a backend belongs to the process (`health.rs`).
//! - An attempt chooses its owner from one snapshot of the map. A retry uses the newest one.
//! - A request that a node may have processed is sent again only if a second copy does no harm and the whole request is
//!   still in memory.
//!
//! # Where to start reading
//!
//! `choose.rs` and `outcome.rs` have the two ends of an attempt. `ringway-choice` has the pure rules behind both.

pub mod access_log;
mod admission;
pub mod busy;
mod choose;
pub mod debug_log;
mod detour;
pub mod dispatcher;
pub mod feed;
mod health;
pub mod hints;
pub mod hold;
pub mod lanes;
pub mod log_gate;
pub mod metrics;
pub mod nodes;
pub mod outcome;
mod own_address;
mod owner_history;
pub mod owner_wait;
pub mod pool;
pub mod protocol;
pub mod queue;
mod ramp;
mod recent;
pub mod release;
pub mod request;
pub mod retry_facts;
pub mod rooms;
mod spread;
pub mod time_limits;
mod timer_pool;
mod withdrawal;

pub use admission::{AdmittedAttempt, RequestKind, admit};
pub use busy::{BusyOptions, KNOWN_KEYS_MIN, OpenAtServer};
pub use choose::{AttemptTarget, choose};
pub use debug_log::Wait;
pub use dispatcher::{Dispatcher, PublishedDispatch};
pub use feed::MapFeed;
pub use health::{Probe, SharedBackends};
pub use hints::{ClaimQueue, NodeClaim};
pub use log_gate::FailedRequest;
pub use nodes::{Node, Nodes};
pub use outcome::{
    AttemptFailure, NodeRefusal, ResponseKind, record_answer, record_diversion, record_end_of_resends,
    record_failure, record_open_answer,
};
pub use own_address::is_own_address;
pub use pool::{Pool, PoolHold, PoolOptions, PoolSource, PublishedPool, StreamTimeouts};
pub use protocol::{CommitFailure, KeyLocation, PoolProtocol, PoolTraits};
pub use queue::Place;
pub use ramp::SharedRamp;
pub use recent::RecentMap;
pub use request::{NamedAffinity, PreferredServer, RequestLimits, RequestProgress, RoutedRequest};
pub use time_limits::{Upload, within_limits};
