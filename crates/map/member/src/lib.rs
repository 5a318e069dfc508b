//! Cluster membership for a process: the gossip sockets, the clock, and the writer of its cluster's snapshot.
//!
//! On the path from gossip to the owner (docs/internals/architecture.md): the IO of steps 1 to 3. It drives
//! `ringway-gossip` and `ringway-control`, and publishes each map in the snapshot.
//!
//! # Entry points
//! [`Member::start`] binds one port for UDP and TCP, creates a [`ringway_control::Plane`] and drives it on the current
//! tokio runtime. The driver passes received messages and due timers to the plane, sends what the plane queues, and
//! publishes every new map through the [`SnapshotCell`](ringway_topology::SnapshotCell). [`MemberHandle`] carries
//! claims, hints and orders to the member; [`ClaimFeed`] carries claims to the ownership engine. [`Member::join`] also
//! waits for the first map. A program that wants to send requests starts with the crate `ringway-embed`.
//!
//! # Example
//! A router, which owns no data, joins a cluster and reads its map:
//!
//! ```no_run
//! use ringway_member::{Member, MemberOptions, clock};
//! use ringway_topology::{ClusterSettings, PartitionCount};
//!
//! # async fn join() -> Result<(), Box<dyn std::error::Error>> {
//! // The settings must be those of the cluster. It refuses other ones, and names both values.
//! let settings = ClusterSettings::new("shop".parse()?, PartitionCount::new(4_096).unwrap());
//! let mut options = MemberOptions::router(settings, "reader-1".parse()?, clock::wall_generation());
//! options.seeds = vec!["10.0.0.1:8301".to_owned()];
//! let member = Member::join(options, std::time::Duration::from_secs(10)).await?;
//! println!("{} nodes", member.snapshot().load().nodes().len());
//! # Ok(())
//! # }
//! ```
//!
//! # Invariants
//! - Only the driver touches the plane. While it runs it never blocks on a file, a DNS lookup or a slow peer.
//! - A map is published before the member reports itself ready.
//! - Every queue has a maximum. [`MemberStats`] counts everything that is dropped because a queue is full.
//!
//! # Where to start reading
//! Begin with `driver`, whose `run` is one readable loop.
//!
//! | module | what it does |
//! |---|---|
//! | [`clock`] | the monotonic clock, which also advances while the machine sleeps |
//! | [`lookup`](mod@lookup) | host names, as the system's resolver knows them |
//! | `bind` | one port for datagrams and streams |
//! | `advertise` | the addresses that this member advertises |
//! | `join` | waits for the first map, within a time limit |
//! | `driver` | the loop between sockets, timers and the plane |
//! | `streams` | framed exchanges over TCP, bounded in number, size and time |
//! | `seeds` | resolves the seeds' names whenever the plane asks for it |
//! | `ownership` | the channels between the member, the ownership engine and the request path |
//! | `keyring_file` | the keyring file, replaced when the cluster's keys change |
//! | `record_file` | the records on disk with which a whole cluster can restart while a node is down |
//! | `report` | log lines for the events of the plane |

mod advertise;
mod bind;
pub mod clock;
mod driver;
mod error;
mod join;
mod keyring_file;
pub mod lookup;
mod member;
mod ownership;
mod record_file;
mod report;
mod seeds;
mod stats;
mod streams;

pub use bind::{GossipSockets, advertise_ip};
pub use error::{Fatal, StartError};
pub use join::JoinError;
pub use member::{Goodbye, Member, MemberOptions};
pub use ownership::{ClaimFeed, MemberHandle};
pub use record_file::RecordFileError;
pub use ringway_control::{
    Binding, ClaimHint, ClusterView, FatalReason, KeyHolder, KeyOrder, KeyRefusal, KeyringView, KeysOrdered,
    MemberKind, MemberStatus, NodeRecord, Nonce, Order, OrderPhase, OwnershipView, Pause, PlaneEvent,
    PlaneStats, Readiness,
};
pub use ringway_gossip::{
    KEYS_MAX, Key, KeyId, KeyMark, Keyring, NONCE_BYTES, PURPOSE_BYTES, SEAL_BYTES, Unopened,
};
pub use stats::MemberStats;
