//! The storage node: HTTP access to a storage engine, and the node's part in deciding who owns a partition.
//!
//! On the path from gossip to the owner (docs/internals/architecture.md): the owner at the end of step 5, and the IO of
//! step 6 between storage nodes.
//!
//! A process becomes a storage node in three steps:
//!
//! 1. [`Identity::open`] locks the data directory and counts the start.
//! 2. A storage engine implements [`PartitionStore`] for derived ownership, or [`replica::ReplicaStore`] for claimed
//!    ownership, where every partition is a replicated log. `crates/store/kv` implements both.
//! 3. [`Node::start`] (derived) or [`Node::start_claimed`] (claimed) opens the listeners. [`Node::shutdown`] drains
//!    them.
//!
//! The ownership protocol is a pure state machine, re-exported here as [`ownership`]. This crate gives it a clock, a
//! disk and connections to the other owners. docs/internals/replication.md explains the protocol; docs/reference/node-contract.md lists the
//! headers and the bytes on the wire.
//!
//! | to learn about | start at |
//! |---|---|
//! | a request in derived ownership | `service.rs`, top-down |
//! | a request in claimed ownership | `claimed.rs`, top-down |
//! | the thread that runs the ownership protocol | `owner/mod.rs` (a picture), then `owner/engine.rs` |
//! | messages and partition copies between nodes | `peer/mod.rs` |
//! | what a storage engine must do | [`store`], [`replica`] |
//!
//! Invariants:
//!
//! - A node serves a request by its own map (derived) or its own protocol state (claimed). Headers of a router are
//!   compared with these and never change them.
//! - A request that a router sent is served or refused. It is forwarded only if the router asks for that, because it
//!   does not reach the primary. A forwarded request is never forwarded again.
//! - One thread changes the protocol state, one input at a time.
//! - Every refusal on the data listener has its status, label and title in one enum, [`NodeRefusal`].

mod answer;
mod claimed;
pub mod contract;
pub mod early_crashes;
mod front;
pub mod identity;
mod log_window;
pub mod node;
pub mod owner;
pub mod partition_count;
mod peer;
pub mod precondition;
pub mod priority;
pub mod private;
pub mod problem;
mod range;
pub mod readmission;
pub mod replica;
mod service;
pub mod store;
mod value_memory;

pub use early_crashes::EarlyCrashes;
pub use identity::{Identity, IdentityError};
pub use node::{KEY_PATH, Node, NodeError, NodeOptions, NodeParts};
pub use owner::{
    CompactionStage, ForceOutcome, OwnerError, OwnerHandle, OwnerOptions, OwnerParts, PartitionReport,
};
pub use peer::{CHANGES_PATH, EXPORT_PATH, MESSAGES_PATH, VALUE_PATH};
pub use precondition::{Etag, EtagList, FailedPrecondition, Precondition};
pub use problem::NodeRefusal;
pub use readmission::Readmission;
pub use ringway_ownership as ownership;
pub use store::{
    ContentType, DeleteOutcome, PartitionStore, PutOutcome, StoreError, StoreStats, Upload, ValueMeta,
};
