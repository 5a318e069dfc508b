//! Connections of a proxy, whatever protocol they carry.
//!
//! On the path from gossip to the owner (docs/internals/architecture.md): the connections before step 4 and in step 5.
//!
//! # Entry points
//!
//! | item | what it is |
//! |---|---|
//! | [`edge::Workers`] | threads that accept connections, and serve each by the [`edge::Protocol`] of its listener |
//! | [`upstream::UpstreamPools`] | one worker's connections to nodes |
//! | [`tls`] | certificates of listeners, and TLS towards nodes |
//! | [`buffers`] | pooled memory to read into |
//! | [`splice`] | moves long messages between sockets without a copy |
//! | [`counters`] | what workers count; the caller exports the counters as metrics |
//!
//! # Invariants
//!
//! - This crate knows no protocol: no crate and no name of one. `cargo xtask tidy` checks that.
//! - A connection belongs to one worker thread. A request takes no lock and writes no memory that another worker
//!   writes.

pub mod buffers;
pub mod clock;
pub mod counters;
pub mod descriptors;
pub mod edge;
mod out_of_line;
mod quantum;
pub mod random;
#[cfg(feature = "sim")]
pub mod sim;
pub mod socket;
pub mod splice;
mod stream;
pub mod task_yield;
pub mod tls;
pub mod upstream;

pub use out_of_line::out_of_line;
