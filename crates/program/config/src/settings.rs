//! The configuration types: the result of loading a file.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

pub use ringway_backends::BackendSettings;
use ringway_backends::Probe;
use ringway_control::ownership::Timing;
use ringway_gossip::Keyring;
use ringway_kv::KvOptions;
use ringway_node::OwnerOptions;
use ringway_proxy::edge::EdgeOptions;
use ringway_proxy::options::{StreamTimeouts, UpstreamProtocol};
use ringway_proxy::tls::UpstreamTls;
use ringway_proxy::{
    BudgetOptions, FailureLimits, HostPattern, KeyPart, OutlierOptions, PoolOptions, PoolSource,
    ProxyOptions, QueueOptions, RoutingOptions, Unlisted,
};
use ringway_redis::RedisOptions;
use ringway_table::Lookup;
use ringway_table_source::{DirectoryOptions, SharedSource};
use ringway_topology::{ClusterSettings, NodeId, Weight, ZoneName};

use crate::problem::Problem;

/// The result of loading a valid file.
#[derive(Debug, Clone)]
pub struct LoadedConfig {
    /// The configuration.
    pub config: Config,
    /// Warnings, in the order of the file.
    pub warnings: Vec<Problem>,
}

/// The two kinds of files.
#[derive(Debug, Clone)]
pub enum Config {
    /// The configuration for `ringway proxy`.
    Proxy(Box<ProxyConfig>),
    /// The configuration for `ringway kv`, whose file has a `node:` section.
    Kv(Box<KvConfig>),
}

/// The configuration of a proxy.
#[derive(Debug, Clone)]
pub struct ProxyConfig {
    /// The settings that all members share.
    pub cluster: ClusterSettings,
    /// Whether the file leaves the number of partitions to the cluster. `cluster` then has that of a new one.
    pub adopts_partitions: bool,
    /// The id and zone of this proxy.
    pub router: RouterSettings,
    /// The addresses to listen on.
    pub listen: ListenAddresses,
    /// Host names that browsers may use for the admin listener, besides IP addresses and `localhost`.
    pub admin_hosts: Vec<HostPattern>,
    /// Tokens and certificates for the admin listener, and further addresses for it.
    pub admin: AdminSettings,
    /// How the proxy joins the gossip group.
    pub gossip: GossipSettings,
    /// The IP address or host name that other members use. `None`: the address that the kernel would use towards the
    /// first seed.
    pub advertise: Option<String>,
    /// The data listener and the routing. The listener's address is in `listen.data`.
    pub proxy: ProxyOptions,
    /// The list of ordinary servers behind the proxy. A proxy with such a list does not use gossip. `None`: the proxy
    /// learns its nodes by gossip, or has pools only.
    pub backends: Option<BackendSettings>,
    /// The group of companions that lists with the source `gossip` read. `None`: there is no such list.
    pub group: Option<GroupSettings>,
    /// Further services behind the proxy, by name.
    pub pools: BTreeMap<String, PoolSettings>,
    /// Tables that say in which pool a key lives, by name.
    pub tables: BTreeMap<String, TableSettings>,
    /// Whether all servers are in `pools`: every route names one of them.
    pub has_pools_only: bool,
    /// The export of spans. `None`: off.
    pub tracing: Option<TracingSettings>,
    /// `confirm`: the digest of the settings that may replace those that keys have been stored with.
    pub confirmed_digest: Option<String>,
}

/// Which traces a proxy records, and where it sends their spans.
#[derive(Debug, Clone)]
pub struct TracingSettings {
    /// The whole URL of an export. Its path and query may be secret.
    pub url: http::Uri,
    /// Set exactly for an `https` URL.
    pub tls: Option<UpstreamTls>,
    /// Further headers of an export, such as credentials.
    pub headers: http::HeaderMap,
    /// The attributes of the process, such as `service.name`.
    pub resource: BTreeMap<String, String>,
    /// The share of new traces that are sampled, from 0 to 1.
    pub sample: f64,
    /// Whether the decision of a caller holds. If not, `sample` applies to all traces.
    pub follows_caller: bool,
}

/// How a proxy joins a group of companions.
#[derive(Debug, Clone)]
pub struct GroupSettings {
    /// The seeds and the keys.
    pub gossip: GossipSettings,
    /// The address for gossip. With port 0, the system chooses the port.
    pub listen: SocketAddr,
}

/// A table that says in which pool a key lives.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableSettings {
    /// Where the rows are.
    pub rows: RowSource,
    /// How the row of a key is found.
    pub lookup: Lookup,
    /// Where keys without a row go.
    pub unlisted: Unlisted,
}

/// Where the rows of a table are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RowSource {
    /// In this file.
    File(PathBuf),
    /// In etcd, or in ringway's store.
    Shared(SharedSource),
    /// At a directory, which is asked for each key.
    Directory(DirectoryOptions),
}

impl std::fmt::Display for RowSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::File(path) => path.display().fmt(f),
            Self::Shared(source) => source.fmt(f),
            // The query may have a secret.
            Self::Directory(directory) => write!(f, "directory {}", directory.url.endpoint),
        }
    }
}

/// One of several services behind a proxy: ordinary servers, and how requests to them are routed.
#[derive(Debug, Clone, PartialEq)]
pub struct PoolSettings {
    /// The settings of the placement.
    pub cluster: ClusterSettings,
    /// The servers and their health checks.
    pub backends: BackendSettings,
    /// [`PoolOptions::tls`](ringway_proxy::PoolOptions::tls)
    pub tls: Option<UpstreamTls>,
    /// [`PoolOptions::total_timeout`](ringway_proxy::PoolOptions::total_timeout)
    pub total_timeout: Duration,
    /// [`PoolOptions::head_timeout`](ringway_proxy::PoolOptions::head_timeout)
    pub head_timeout: Duration,
    /// [`PoolOptions::retries`](ringway_proxy::PoolOptions::retries)
    pub retries: u32,
    /// [`PoolOptions::budget`](ringway_proxy::PoolOptions::budget)
    pub budget: BudgetOptions,
    /// [`PoolOptions::outlier`](ringway_proxy::PoolOptions::outlier)
    pub outlier: OutlierOptions,
    /// Whether the pool has failover, by its own setting or by what needs it. `None` for a pool of Redis servers.
    pub failover: Option<bool>,
    /// [`PoolOptions::slow_start`](ringway_proxy::PoolOptions::slow_start)
    pub slow_start: Duration,
    /// [`PoolOptions::queue`](ringway_proxy::PoolOptions::queue)
    pub queue: Option<QueueOptions>,
    /// The shares of failed requests from which on the pool's state counts as faulty.
    pub failures: FailureLimits,
    /// Whether the pool may have no map and no health checks while it gets no requests. The first request then waits for
    /// the map.
    pub may_sleep: bool,
    /// Whether the pool uses only the backends of the proxy's zone.
    pub has_own_zone: bool,
    /// The version of HTTP that the servers speak.
    pub protocol: UpstreamProtocol,
    /// The time limits of gRPC calls.
    pub grpc_timeouts: StreamTimeouts,
    /// The servers are Redis or Valkey. `None`: they speak HTTP.
    pub redis: Option<RedisOptions>,
}

impl PoolSettings {
    /// The pool's routing options.
    #[must_use]
    pub fn routing(&self, source: PoolSource) -> PoolOptions {
        PoolOptions {
            source,
            tls: self.tls.clone(),
            total_timeout: self.total_timeout,
            head_timeout: self.head_timeout,
            retries: self.retries,
            budget: self.budget,
            outlier: self.outlier,
            failover: self.failover,
            slow_start: self.slow_start,
            queue: self.queue,
            multiplexing: self.protocol.multiplexing(),
            stream_timeouts: self.grpc_timeouts,
            checks_responses: self
                .backends
                .health
                .as_ref()
                .is_some_and(|health| health.probe != Probe::Connect),
        }
    }
}

/// The configuration of a reference storage node.
#[derive(Debug, Clone)]
pub struct KvConfig {
    /// The settings that all members share.
    pub cluster: ClusterSettings,
    /// Whether the file leaves the number of partitions to the cluster. `cluster` then has that of a new one.
    pub adopts_partitions: bool,
    /// The id, data directory and other settings of this node.
    pub node: NodeSettings,
    /// The addresses to listen on.
    pub listen: ListenAddresses,
    /// Host names that browsers may use for the admin listener, besides IP addresses and `localhost`.
    pub admin_hosts: Vec<HostPattern>,
    /// Tokens and certificates for the admin listener, and further addresses for it.
    pub admin: AdminSettings,
    /// How the node joins the gossip group.
    pub gossip: GossipSettings,
    /// The IP address or host name that other members use. `None`: the address that the kernel would use towards the
    /// first seed.
    pub advertise: Option<String>,
    /// The data listener. The listener's address is in `listen.data`.
    pub edge: EdgeOptions,
    /// How requests for keys of other nodes are forwarded. These options have no routes, because a node uses only its
    /// built-in route.
    pub routing: RoutingOptions,
    /// The options of the store.
    pub store: KvOptions,
    /// Timers and limits of the ownership protocol. Used only in `claimed` ownership.
    pub ownership: Timing,
    /// Limits for incoming copies of partitions. Used only in `claimed` ownership.
    pub imports: ImportSettings,
}

/// The `admin:` section.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AdminSettings {
    /// A file with the tokens of the operators, one per line. `None`: the admin listener answers everybody.
    pub token_file: Option<PathBuf>,
    /// Certificates for `listen.admin`. `None`: the listener speaks plain HTTP.
    pub tls: Option<AdminTls>,
    /// The path of a Unix socket for admin requests. The rights of this file decide who may use it.
    pub socket: Option<PathBuf>,
    /// The address of a listener that serves only the probes and the metrics, and requires no token.
    pub probes: Option<SocketAddr>,
}

/// The `admin.tls:` section. All members have certificates of one authority, and so have operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdminTls {
    /// The authority's certificate. Clients with a certificate of this authority need no token.
    pub ca: PathBuf,
    /// This member's certificate and its chain.
    pub certificate: PathBuf,
    /// The private key of the certificate.
    pub key: PathBuf,
}

/// The id and zone of a proxy.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RouterSettings {
    /// The proxy's id in the gossip group. `None`: a random id at each start.
    pub id: Option<NodeId>,
    /// The proxy's zone, which reads prefer.
    pub zone: Option<ZoneName>,
}

/// The `node:` section.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeSettings {
    /// The node's id, which determines the node's place in the placement. A machine that replaces a dead one must use
    /// the same id.
    pub id: NodeId,
    /// The failure zone.
    pub zone: ZoneName,
    /// The weight, which sets the node's share of the partitions.
    pub weight: Weight,
    /// The nodes that form the cluster. Each of these nodes must have the same list in its file.
    pub bootstrap: Vec<NodeId>,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The part of a key that is hashed. It must be the same as in the routers' routes. `None`: the whole key.
    pub part: Option<KeyPart>,
    /// Longest time that a request waits for the node to become ready.
    pub ready_wait: Duration,
    /// Time after which a node that is not alive is replaced: its partitions are copied to other nodes. Used only in
    /// `claimed` ownership.
    pub replace_after: Duration,
    /// Longest time that a stopping node spends on handing over the partitions whose primary it is.
    pub stop_timeout: Duration,
}

impl NodeSettings {
    /// Default of [`Self::replace_after`]. It is longer than a reboot, and so short that a second failure during this
    /// time is unlikely.
    pub const REPLACE_AFTER_DEFAULT: Duration = Duration::from_secs(600);
    /// Default of [`Self::stop_timeout`].
    pub const STOP_TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);
}

/// Limits for incoming copies of partitions. The receiving node applies them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImportSettings {
    /// Largest number of copies that arrive at the same time, 1 to 64. Further copies wait.
    pub max: usize,
    /// Limit on the bytes per second of all copies together, 64 KiB to 64 GiB. `None`: no limit.
    pub bytes_per_second: Option<u64>,
}

impl Default for ImportSettings {
    fn default() -> Self {
        let OwnerOptions { imports_max: max, import_bytes_per_second: bytes_per_second, .. } =
            OwnerOptions::default();
        Self { max, bytes_per_second }
    }
}

/// The addresses that a process listens on. Port 0 takes any free port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ListenAddresses {
    /// The address for requests of clients. Further ones are in [`EdgeOptions::listen_also`].
    pub data: SocketAddr,
    /// The address for operators: health, metrics and the admin API.
    pub admin: SocketAddr,
    /// The address for other nodes, in `claimed` ownership. A proxy has none.
    pub peer: Option<SocketAddr>,
    /// The address for gossip, over UDP and TCP on the same port.
    pub gossip: SocketAddr,
}

/// How a process joins the gossip group.
#[derive(Debug, Clone)]
pub struct GossipSettings {
    /// `host:port` of members to join. Host names are looked up again at every attempt.
    pub seeds: Vec<String>,
    /// The keys that encrypt the traffic between members. [`Keyring::none`] turns encryption off.
    pub keyring: Keyring,
    /// The file with the keys. The process rewrites it when the cluster's keys change.
    pub keyring_file: Option<PathBuf>,
    /// The version of the cluster's keyring in the file; 0 for a file that was written by hand.
    pub keyring_version: u64,
    /// The protocol's timers.
    pub config: ringway_gossip::Config,
}
