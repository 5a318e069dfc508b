//! Lets a proxy route to ordinary servers ("backends"), which know nothing of ringway. This crate reads their list,
//! checks their health, and publishes the map that the proxy routes by.
//!
//! On the path from gossip to the owner (docs/internals/architecture.md): the IO of steps 2 and 3 for a list of
//! backends. It drives `ringway-control`, and publishes each map in the snapshot.
//!
//! ```text
//! a Source ──Observation──▶ driver ──▶ BackendPlane (pure) ──▶ Map ──▶ SnapshotCell
//!                             │ ▲
//!                             ▼ │ result
//!                            check
//! ```
//!
//! [`Backends::start`] is the entry point, and [`BackendsReloader::reload`] changes the settings of running backends.
//! Start reading in `driver.rs`, which has the main loop.
//!
//! - A [`Source`] runs as a task, which ends when its receiver is dropped. It sends the list, or the reason why the
//!   list cannot be read, as an [`Observation`].
//! - Sources and health checks decide nothing. The pure code in [`ringway_control::backends`] decides what an empty
//!   list, an unusable entry, a missing backend or a failed check means.
//! - Only the driver publishes maps. Without failover, it first writes the committed list to the [`StateFile`].
//!
//! | source | reads |
//! |---|---|
//! | [`Source::List`] | a list in the configuration, whose host names are looked up again and again |
//! | [`file`](mod@file) | a file, every second |
//! | [`dns`] | SRV, A and AAAA records, whenever their time to live ends |
//! | [`etcd`] | the keys with a prefix, and every change |
//! | [`consul`] | the instances of a service, and every change |
//! | [`zookeeper`] | the children of a node, and every change |
//! | [`kubernetes`] | the EndpointSlices of a Service, and every change |
//! | [`gossip`] | the records of companions, at every change |
//!
//! # Example
//! ```
//! use ringway_backends::{BackendSettings, Backends, BackendsOptions, CheckConnector, ListedBackend, Source};
//! use ringway_topology::{ClusterSettings, PartitionCount};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let list = vec![
//!     ListedBackend::new("web-1".parse()?, "127.0.0.1:8080".parse()?),
//!     ListedBackend::new("web-2".parse()?, "127.0.0.1:8081".parse()?),
//! ];
//! let backends = Backends::start("backends".to_owned(), BackendsOptions {
//!     settings: ClusterSettings::new("shop".parse()?, PartitionCount::new(1_024).unwrap()),
//!     id: "proxy-1".parse()?,
//!     admin: None,
//!     version: "1.0".to_owned(),
//!     backends: BackendSettings::new(Source::List(list)),
//!     connector: CheckConnector::plain(),
//!     seed: 1,
//! }, Default::default());
//! backends.map_changed().changed().await?;
//! assert_eq!(backends.snapshot().load().nodes().len(), 2);
//! # Ok(())
//! # }
//! ```

mod check;
pub mod consul;
pub mod dns;
mod driver;
mod endpoint;
pub mod etcd;
pub mod file;
pub mod gossip;
pub mod kubernetes;
mod list;
mod listing;
mod members;
mod reachable;
mod registered;
mod report;
mod resolve;
mod resolver;
mod retry;
mod ring_name;
mod source;
mod state_file;
pub mod zookeeper;

pub use check::{CheckConnector, CheckStream, ConnectFuture, HealthOptions, HttpProbe, Probe, ReuseTerms};
pub use consul::ConsulOptions;
pub use dns::{DnsOptions, DnsRecords};
pub use driver::{BackendSettings, Backends, BackendsOptions, BackendsReloader, ListContext, ListFilter};
pub use endpoint::{ClientTls, Endpoint, HttpConnection};
pub use etcd::EtcdOptions;
pub use file::{FileEntry, FileOptions, ParseEntries};
pub use gossip::{GossipOptions, GroupViews};
pub use kubernetes::{ApiAccess, KubernetesOptions, ServicePort};
pub use list::{BackendAddress, ListedBackend, ipv4_twins};
pub use reachable::connect;
pub use resolve::DoubtedHosts;
pub use resolver::ResolverOptions;
pub use ring_name::{RingNamePattern, check_ring, placed_by_lookup};
pub use ringway_control::backends::{
    Backend, BackendError, BackendEvent, BackendLoad, BackendStatus, BackendsView, CheckOrder, CheckRules,
    HOLD_REMOVED_DEFAULT, Observation, OwnerChanges, PendingChange, PodRules, RING_NAME_LABEL,
    RenamedBackend, UnusableEntry,
};
pub use source::Source;
pub use state_file::{DamagedStateFile, KeyRouting, StateFile};
pub use zookeeper::{Ensemble, ZooKeeperOptions};
