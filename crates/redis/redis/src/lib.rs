//! Serves clients of Redis and Valkey in front of several plain servers, or of a Redis Cluster. docs/guide/redis.md is the manual for users.
//!
//! On the path from gossip to the owner (docs/internals/architecture.md): steps 4 and 5 for Redis, and the IO of its
//! step 6.
//!
//! ```text
//!             each worker                                                    once for each pool
//!  client ─▶ client::connection ─▶ session ─▶ plan ─▶ server::link ─▶ server ◀─ supervisor ◀─ list of servers
//!         ◀─ client (replies in order) ◀───────────────────┘                      │
//!                                             view ◀── map, facts ────────────────┘
//! ```
//!
//! [`Service`] is the entry point. Start reading in `session/mod.rs`, which follows a command. The decisions about
//! primaries, the record and repeats are in `ringway-redis-core`. This crate carries their bytes and timers.
//!
//! # Invariants
//!
//! - A connection that clients share has no state but its database, its version of the protocol, and tracking.
//! - The commands of one client reach one server in their order. Before a command takes another connection to that
//!   server, all earlier commands have their replies.
//! - Health never chooses a server. A key whose server is down gets an error.
//! - A view's map and facts belong to the same edition of the record. When that changes, unsent commands are routed again.

mod client;
mod counters;
mod log_line;
mod metrics;
mod options;
mod plan;
mod protocol;
mod reads;
mod server;
mod service;
mod session;
mod supervisor;
mod view;
mod worker;

pub use metrics::observe;
pub use options::{PasswordSetting, RedisOptions};
pub use ringway_reason::finding::Finding;
pub use ringway_redis_core::link::WhenDown;
pub use ringway_redis_core::{CommitError, Login, MoveOptions, Password, Transactions};
pub use ringway_resp::keys::{DATABASES, KeyHash, KeyRules, SLOTS};
pub use service::Service;
pub use supervisor::{StrayKeys, Survey, survey};
pub use worker::{SharedDispatcher, WorkerParts};
