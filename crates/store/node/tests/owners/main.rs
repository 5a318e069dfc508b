//! Nodes in claimed ownership over real sockets: one to four nodes in one process, with a store in memory.
#![expect(clippy::unwrap_used, reason = "a test fails by a panic")]

mod catching_up;
mod cluster;
mod contract;
mod copies;
mod data;
mod peers;
mod stand_by;
mod store;
mod takeover;
mod unreadable;
