//! The control plane: members and records in, partition map out. Pure: no sockets, no clock.
//!
//! On the path from gossip to the owner (docs/internals/architecture.md): step 2, the map. It reads the records of
//! gossip or a list of backends, and `ringway-topology` places the partitions.
//!
//! # What it is for
//!
//! Routers need one immutable map that says which node owns each partition, and whether that node is alive. This crate
//! computes the map from gossip. In `claimed` ownership the owners of a partition replicate its writes and agree on
//! the next owners. That protocol is the crate `ringway-ownership`, re-exported as [`ownership`].
//!
//! # Entry points
//!
//! | type | runs in | input → output |
//! |---|---|---|
//! | [`Plane`] | every gossip member | datagrams, streams, timers, commands → packets, maps, events |
//! | [`backends::BackendPlane`] | routers without gossip | lists of servers, health checks → maps |
//!
//! Both are state machines of one style: `handle_*` takes an input, `poll_*` returns an output, and `now` is an
//! argument. `ringway-member` and `ringway-backends` drive them with real sockets and clocks. A simulator drives the
//! same code with virtual ones.
//!
//! # Invariants
//!
//! - Health never moves data. The desired placement follows from node records, orders and, after `replace_after`, a
//!   long absence.
//! - The placement says who *should* own a partition. A claim says who *does*. Maps show claims only.
//! - Equal records give equal maps, whatever the order in which the records arrived.
//! - A member publishes no map before it is ready.
//!
//! # Where to start reading
//!
//! 1. [`plane`]: the path from a datagram to a map, top-down. docs/internals/control-plane.md describes the same path.
//! 2. [`records`]: what members tell each other. [`readiness`]: when a member may serve. [`health`]: what membership
//!    believes of each node. `owners`: the placement. [`view`]: what status pages, metrics and logs see.
//! 3. For `claimed` ownership: [`bootstrap`] (how a cluster forms), `claims` (the latest claim of every partition),
//!    [`desired`] (which owners each primary should move its partitions to), then [`ownership`] (the protocol).
//! 4. [`keys`]: how the encryption keys of the cluster are rotated.
//! 5. [`servers`]: ordinary servers that companions announce. [`stores`]: those whose companions move their values.

pub mod backends;
pub mod bootstrap;
mod claims;
mod debounce;
pub mod desired;
mod directory;
pub mod early_crashes;
pub mod flapping;
pub mod health;
pub mod keys;
mod own;
mod owners;
pub mod plane;
pub mod readiness;
pub mod records;
pub mod servers;
pub mod stand_in;
pub mod stores;
pub mod view;

pub use keys::{KeyHolder, KeyOrder, KeyRefusal, KeyringView, KeysOrdered};
pub use plane::{ClaimHint, Command, CompanionCommand, MemberAddresses, Plane, PlaneError, PlaneOptions};
pub use records::{
    Announcement, Binding, BindingRecord, BootstrapRecord, ConditionRecord, Founding, Impairment, KeptKeys,
    MemberKind, MemberRecord, NodeRecord, Nonce, Order, OrderPhase, Pause, Record, RecordProblem,
    ReplicaOrder, START_KEY_PREFIX, StartRecord, StoreRecord, StoreReport,
};
pub use ringway_ownership as ownership;
pub use ringway_table::row_move;
pub use view::{
    BrokenPath, ClusterView, FatalReason, HELD_BACK_SHOWN_MAX, HeldBack, MemberStatus, OverriddenWeight,
    OwnershipView, PlaneEvent, PlaneStats, Readiness,
};
