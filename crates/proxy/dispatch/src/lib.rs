//! The pools of a worker and their backends, for all protocols.
//!
//! On the path from gossip to the owner (docs/internals/architecture.md): the state of steps 3 to 5. A [`Pool`] reads
//! the snapshot, and a [`WorkerView`] tells `ringway-choice` what the worker knows beyond the map.
//!
//! All protocols share the pools, connections, metrics and the access log. This crate knows no request: the state of a
//! request and the loop that sends it are in `ringway-proxy`.
//!
//! # Invariants
//!
//! - This crate knows no protocol. `cargo xtask tidy` refuses a dependency on the crates that do.
//! - A [`Dispatcher`] belongs to one worker. A request takes no lock and writes no memory that another worker writes,
//!   unless it is held, dials, or changes a verdict; its node is slow or names a newer claim; its route has `busy`; or its
//!   pool has rooms, `queue` or requests without a key.
//! - A verdict on a backend belongs to the process (`health.rs`).
//!
//! # Where to start reading
//!
//! `dispatcher.rs` has the state of a worker, `pool.rs` that of a pool, and `nodes.rs` that of a backend.

pub mod access_log;
mod admission;
pub mod busy;
pub mod dispatcher;
pub mod feed;
mod health;
pub mod hints;
pub mod hold;
pub mod lanes;
pub mod log_gate;
pub mod metrics;
pub mod nodes;
mod own_address;
mod owner_history;
pub mod pool;
mod preferred_server;
pub mod protocol;
pub mod queue;
mod ramp;
mod recent;
pub mod release;
pub mod rooms;
mod spread;
mod withdrawal;
mod worker_view;

pub use admission::{AdmittedAttempt, AttemptFacts, RequestKind, admit};
pub use busy::{BusyOptions, KNOWN_KEYS_MIN, OpenAtServer};
pub use dispatcher::{Dispatcher, PublishedDispatch};
pub use feed::MapFeed;
pub use health::{Probe, SharedBackend, SharedBackends};
pub use hints::{ClaimQueue, NodeClaim};
pub use log_gate::FailedRequest;
pub use nodes::{Node, Nodes};
pub use own_address::is_own_address;
pub use pool::{Pool, PoolHold, PoolOptions, PoolSource, PublishedPool, RequestLimits, StreamTimeouts};
pub use preferred_server::PreferredServer;
pub use protocol::{CommitFailure, KeyLocation, PoolProtocol, PoolTraits};
pub use queue::Place;
pub use ramp::SharedRamp;
pub use recent::RecentMap;
pub use worker_view::WorkerView;
