//! Serves clients of Redis and Valkey in front of several plain servers, or of a Redis Cluster. docs/REDIS.md is the manual for users.
//!
//! ```text
//!             each worker                                                    once for each pool
//!  client ─▶ client::connection ─▶ session ─▶ plan ─▶ server::link ─▶ server ◀─ supervisor ◀─ list of servers
//!         ◀─ client (replies in order) ◀───────────────────┘                      │
//!                                             view ◀── map, facts ────────────────┘
//! ```
//!
//! [`Service`] is the entry point. Start reading in `session/mod.rs`, which follows a command.
//!
//! # Invariants
//!
//! - A connection that clients share has no state but its database and its version of the protocol.
//! - The commands of one client reach one server in their order. Before a command takes another connection to that
//!   server, all earlier commands have their replies.
//! - A command that a server may have executed is sent again only if it changes nothing.
//! - A write that the proxy has given up does not take effect after a later command: see `server::abandoned`.
//! - Health never chooses a server. A key whose server is down gets an error.
//! - Unless the pool is a cache or a Redis Cluster, a connection carries commands only after its server has shown the pool's record.

mod client;
mod log_line;
mod options;
mod plan;
mod scripts;
mod server;
mod service;
mod session;
mod supervisor;
mod view;
mod worker;

pub use options::{Login, Password, RedisOptions};
pub use ringway_resp::keys::{DATABASES, KeyHash, KeyRules, SLOTS};
pub use service::{Service, ServiceProblem};
pub use supervisor::{Survey, survey};
pub use worker::{SharedDispatcher, WorkerParts};
