//! Cluster membership and replicated records, spread by gossip. The crate implements SWIM, Lifeguard and Plumtree,
//! and adds an expiry gate and anti-entropy. The crate is pure: it uses no socket, no clock and no ambient randomness.
//!
//! On the path from gossip to the owner (docs/internals/architecture.md): step 1, gossip. `ringway-member` drives this
//! crate, and `ringway-control` reads its records.
//!
//! # Entry points
//! [`Gossip`] is the state machine of one member, in the shape of quinn-proto: inputs are the `handle_*` functions and
//! commands such as [`Gossip::join`] and [`Gossip::set_record`], outputs are the `poll_*` functions. Every call takes
//! the time as `now`; the random seed is given once. A driver owns the sockets and repeats these steps in this order:
//!
//! 1. Read everything that has arrived at the sockets, and pass each message to its `handle_*` function.
//! 2. Call [`Gossip::handle_timeout`] when the time that [`Gossip::poll_timeout`] names has come.
//! 3. Send every message that [`Gossip::poll_transmit`] returns.
//! 4. Process every event that [`Gossip::poll_event`] returns.
//!
//! `crates/map/member` is that driver.
//!
//! # Invariants
//! - Evidence about a member and the version of a record only ever grow. Lost, late, repeated and reordered messages
//!   are therefore harmless.
//! - Received bytes may be arbitrary. [`Stats`] counts each dropped message.
//! - Every table and queue has a maximum.
//! - Records are opaque: the crate knows no partitions and no placement.
//!
//! # Where to start reading
//! Begin with `core`, which dispatches messages, timers and commands. It calls:
//!
//! | module | what it does |
//! |---|---|
//! | `join` | join, leave, and the check whether another process uses this member's id |
//! | `standby` | follows the group while another process speaks for this member |
//! | `probe` | the failure detector: pings, indirect pings, local health |
//! | `merge` | merges evidence about members, and records; declares members dead when a suspicion runs out |
//! | `spread`, `tree` | sends changes: records along the broadcast tree, and the rest to random members |
//! | `anti_entropy` | finds and repairs what gossip has lost |
//! | `paths` | finds network paths that work in part only |
//! | `members`, `records`, `suspicion`, `broadcast`, `timers` | the data structures that the modules above use |
//! | [`wire`], `seal` | the message format, and its encryption under a [`Keyring`] |
//!
//! `docs/internals/gossip.md` has the rules, every message byte by byte, and the deviations from the papers.

mod anti_entropy;
mod broadcast;
mod config;
mod core;
mod event;
mod in_clear;
mod join;
mod keyring;
mod keyring_file;
mod members;
mod merge;
mod paths;
mod probe;
mod records;
mod seal;
mod spread;
mod standby;
mod stats;
mod stranger;
mod suspicion;
mod timers;
mod tree;
pub mod wire;

#[cfg(test)]
mod tests;

pub use config::{Config, ConfigError};
pub use core::{Gossip, RecordError};
pub use event::{DeadCause, Event, Identity, MemberView, PathFault, RecordView, State, Transmit, Via};
pub use keyring::{
    KEY_BYTES, KEYS_MAX, Key, KeyId, KeyMark, Keyring, KeyringError, NONCE_BYTES, PURPOSE_BYTES, SEAL_BYTES,
    Unopened,
};
pub use keyring_file::KeyringFile;
pub use seal::Undecrypted;
pub use stats::Stats;
pub use tree::TreeLinks;

/// Largest datagram, including header and tag. It fits every common path MTU.
pub const DATAGRAM_BYTES_MAX: usize = 1_400;
/// Largest stream message, including header and tag, without the 4-byte length that the driver adds.
///
/// The whole state of a member fits: [`MEMBERS_MAX`] members and [`RECORDS_BYTES_MAX`] of records.
pub const STREAM_BYTES_MAX: usize = 16 << 20;
/// Largest number of members in the table, including dead ones that are not yet forgotten.
pub const MEMBERS_MAX: usize = 16_384;
/// Largest number of records in the table.
pub const RECORDS_MAX: usize = 131_072;
/// Largest total size of the records in the table, in bytes, including keys and the overhead of each record in a
/// message.
pub const RECORDS_BYTES_MAX: usize = 12 << 20;
/// Longest key of a record, in bytes.
pub const RECORD_KEY_BYTES_MAX: usize = 128;
/// Longest value of a record, in bytes. Gossip spreads a record of more than about 1,000 bytes by stream.
pub const RECORD_VALUE_BYTES_MAX: usize = 64 << 10;
/// Longest member id and cluster name, in bytes.
pub const ID_BYTES_MAX: usize = 63;
/// Longest terms, in bytes. Terms are the settings that all members must share.
pub const TERMS_BYTES_MAX: usize = 4_096;
