//! Keys, partitions, placement, claims, and the immutable partition map. The crate is pure: it uses no socket, no clock
//! and no ambient randomness.
//!
//! On the path from gossip to the owner (docs/internals/architecture.md): the types of steps 2 and 3: the placement,
//! the map, and the snapshot that requests read.
//!
//! # From a key to its owners
//! 1. [`keyhash`] maps a key to a partition.
//! 2. [`placement`] computes the nodes that *should* own each partition, from the [`membership`].
//! 3. [`map`] holds the nodes that *do* own each partition: the committed claims.
//! 4. [`snapshot`] publishes one immutable [`Map`] at a time to all readers.
//!
//! [`plan`] compares two placements before any data moves. [`service`] tells whether a partition can be
//! served, and how many copies of it exist. [`ids`] and [`settings`] define the types that the other modules
//! share. [`claim`] and [`wishes`] define what the control plane and the ownership protocol tell each other.
//!
//! # Example
//! The owners of a key among three nodes, and how many keys a fourth node takes over:
//!
//! ```
//! use std::sync::Arc;
//!
//! use ringway_topology::*;
//!
//! # fn main() -> Result<(), NameError> {
//! let settings = ClusterSettings::new("shop".parse()?, PartitionCount::new(1_024).unwrap());
//! let node = |number: u8| NodeEntry {
//!     id: format!("node-{number}").parse().unwrap(),
//!     zone: "rack-a".parse().unwrap(),
//!     weight: Weight::ONE,
//!     store: StoreId(number.into()),
//!     data: ([10, 0, 0, number], 8080).into(),
//!     peer: None,
//!     phase: Phase::Active,
//!     health: Health::Alive,
//!     multiplexes: false,
//! };
//! let map = |nodes: Vec<NodeEntry>| {
//!     let weights = nodes.iter().map(|node| (node, node.weight));
//!     let membership = Membership::of_entries(settings.algorithm, &RingNames::new(), weights);
//!     let placement = Placement::whole(PlacementParams::from(&settings), &membership);
//!     Map::derived(Arc::new(settings.clone()), nodes, &placement)
//! };
//! let three = map((1..=3).map(node).collect());
//! let owners = three.locate(b"user-17").owners;
//! let primary = three.node(owners.primary().unwrap()).unwrap();
//! assert!(primary.id.as_str().starts_with("node-"));
//!
//! let four = map((1..=4).map(node).collect());
//! let primary_of = |map: &Map, partition| map.node(map.owners(partition).primary()?).map(|node| node.id.clone());
//! let moved = three.partitions().filter(|at| primary_of(&three, *at) != primary_of(&four, *at)).count();
//! assert!(moved < 1_024 / 3, "about a quarter of the keys get another primary: {moved} of 1,024 partitions");
//! # Ok(())
//! # }
//! ```
//!
//! # Invariants
//! - The same membership and settings give the same placement on every platform and in every language.
//!   `docs/internals/placement.md` is the contract.
//! - Health never changes owners. It only changes which owner a request tries first.
//! - A [`Map`] never changes once it is published.
//!
//! # Where to start reading
//! Begin with [`Map::locate`], which every request calls, and with [`Placement::whole`].

pub mod claim;
pub mod ids;
pub mod keyhash;
pub mod map;
pub mod membership;
pub mod placement;
pub mod plan;
pub mod service;
pub mod settings;
pub mod snapshot;
pub mod wishes;

pub use ids::{
    ClusterName, ClusterUuid, Epoch, NameError, NodeId, NodeIndex, Owner, Partition, StoreId, ZoneName,
};
pub use keyhash::KeyHasher;
pub use map::{Health, Map, MapDigest, MissingOwners, NodeEntry, OwnerRow, Phase};
pub use membership::{Membership, MembershipDigest, PlacementNode, RingNames, Weight};
pub use placement::{Placement, PlacementDigest, PlacementParams};
pub use plan::{Plan, PlanDigest};
pub use service::{PartitionService, ServiceCounts, ServiceState};
pub use settings::{Algorithm, ClusterSettings, Ownership, PartitionCount, ProxyRing, TooFewPartitions};
pub use snapshot::{SnapshotCell, SnapshotReader};

/// Most owners a partition can have (replication factor).
pub const REPLICAS_MAX: usize = 7;
/// Most nodes a map can hold; a node index is 16 bits and the last value marks an empty slot.
pub const NODES_MAX: usize = 65_534;
/// Longest key, in bytes, after percent-decoding.
pub const KEY_BYTES_MAX: usize = 4_096;
