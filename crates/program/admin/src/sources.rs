//! The parts of a process that the admin listener shows and changes. The program that wires a process implements the traits.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use ringway_backends::Backends;
use ringway_choice::HealthView;
use ringway_control::ClusterView;
use ringway_dispatch::{PoolProtocol, SharedRamp};
use ringway_kv::{Compacted, DiskSpace, DumpScope, LiveDump};
use ringway_member::{Member, MemberHandle};
use ringway_node::{OwnerHandle, StoreError};
use ringway_proxy::{HostPattern, HttpPool, RoutingOptions};
use ringway_reason::finding::Finding;
use ringway_table::Table;
use ringway_table_source::SharedTable;
use ringway_topology::{Map, Partition, SnapshotCell, StoreId};
use tokio::sync::watch;

use crate::access::TokenFile;
use crate::api::{CpuWaitView, PoolView, ReloadView, TableView};
use crate::control_metrics::UnservedPartitions;
use crate::demo::DemoHandle;
use crate::desired::PlacementCache;
use crate::events::{self, EventLog};
use crate::hot::KeyRates;
use crate::plans::RecentPlans;
use crate::pools::PoolState;
use crate::restart::RestartHandle;

/// Returns the routing options in use.
pub type Routing = Arc<dyn Fn() -> Arc<RoutingOptions> + Send + Sync>;

/// The parts of a process that the admin listener shows and changes.
pub struct AdminSources {
    /// This process's id.
    pub id: String,
    /// The map.
    pub snapshot: SnapshotCell,
    /// The members of the cluster.
    pub views: watch::Receiver<Arc<ClusterView>>,
    /// What the nodes have last reported, for the metrics.
    pub unserved: UnservedPartitions,
    /// The routing options of the data listener, for `/v1/explain`.
    pub routing: Routing,
    /// The addresses of the data listener; only in a proxy.
    pub listeners: Vec<std::net::SocketAddr>,
    /// The path at which the data listener responds to health checks, before any route.
    pub health_path: Option<String>,
    /// Request rates by key, from a sample of the last minute.
    pub key_rates: KeyRates,
    /// The slow starts of the backends; only in a proxy.
    pub ramp: Option<Arc<SharedRamp>>,
    /// Whether the nodes have health checks, so that they count as unchecked until one has passed.
    pub awaits_checks: Arc<dyn Fn() -> bool + Send + Sync>,
    /// The certificates that the data listener shows to clients.
    pub certificates: ReadCertificates,
    /// Warnings about certificate files that cannot be used.
    pub certificate_findings: Arc<dyn Fn() -> Vec<Finding> + Send + Sync>,
    /// The warnings about spans that do not reach their collector, and about the state file.
    pub process_findings: Arc<dyn Fn() -> Vec<Finding> + Send + Sync>,
    /// Host names that browsers may use for this listener, besides IP addresses and `localhost`.
    pub hosts: Vec<HostPattern>,
    /// The tokens of operators. `None`: requests need no token.
    pub tokens: Option<TokenFile>,
    /// Whether the listener speaks TLS. Operators then need a certificate or, if there is a token file, a token.
    pub has_tls: bool,
    /// Reloads the configuration file; only in a proxy that was started with one.
    pub reloader: Option<Arc<dyn ConfigReloader>>,
    /// Replaces the process; only in `ringway proxy`.
    pub restart: Option<RestartHandle>,
    /// The processes that hot restarts have replaced, and that still run.
    pub old_processes: Arc<dyn Fn() -> Vec<crate::api::OldProcessView> + Send + Sync>,
    /// How long the process waits for CPU time.
    pub cpu_wait: Arc<dyn Fn() -> Option<CpuWaitView> + Send + Sync>,
    /// Recent events.
    pub events: EventLog,
    /// Spreads orders to the other members; `None` with listed backends.
    pub member: Option<MemberHandle>,
    /// Spreads orders in the process's group of companions, if it has one.
    pub group: Option<MemberHandle>,
    /// Cache of the desired placement.
    pub desired: PlacementCache,
    /// Recently previewed plans.
    pub plans: RecentPlans,
    /// The sources that only a storage node has.
    pub store: Option<NodeSources>,
    /// Whether this node has the cluster's turn to compact, or asks for it.
    pub is_compacting: AtomicBool,
    /// The demo that this process belongs to, if any.
    pub demo: Option<DemoHandle>,
    /// The pools of a proxy, if it has any.
    pub pools: Option<Arc<dyn PoolSet>>,
    /// The protocol of the nodes.
    pub protocol: Arc<dyn PoolProtocol>,
    /// The tables of a proxy.
    pub tables: Arc<dyn TableSet>,
    /// Whether all servers are in pools, so that this cluster is empty.
    pub has_pools_only: bool,
}

impl AdminSources {
    /// Creates the sources that every process has. The caller fills in the others.
    pub fn new(id: String, cluster: ClusterSources, routing: Routing) -> Self {
        let ClusterSources { snapshot, views, member, group, events } = cluster;
        Self {
            id,
            snapshot,
            views,
            unserved: Arc::default(),
            routing,
            listeners: Vec::new(),
            health_path: None,
            key_rates: Arc::new(BTreeMap::new),
            ramp: None,
            awaits_checks: Arc::new(|| false),
            certificates: Arc::new(Vec::new),
            certificate_findings: Arc::new(Vec::new),
            process_findings: Arc::new(Vec::new),
            hosts: Vec::new(),
            tokens: None,
            has_tls: false,
            reloader: None,
            restart: None,
            old_processes: Arc::new(Vec::new),
            cpu_wait: Arc::new(|| None),
            events,
            member,
            group,
            desired: PlacementCache::default(),
            plans: RecentPlans::default(),
            store: None,
            is_compacting: AtomicBool::new(false),
            demo: None,
            pools: None,
            protocol: Arc::new(HttpPool { has_failover: true }),
            tables: Arc::new(NoTables),
            has_pools_only: false,
        }
    }

    /// Whether the data listener trusts the nodes' health, or ignores it because too many nodes look dead.
    pub(super) fn health_view(&self, map: &Map) -> HealthView {
        HealthView::judge(map, (self.routing)().outlier.dead_percent_max)
    }

    pub(super) fn view(&self) -> Arc<ClusterView> {
        Arc::clone(&self.views.borrow())
    }
}

/// The state of a cluster, as the admin listener reads it. The type is the same for a gossip group and for a list.
pub struct ClusterSources {
    /// The map.
    pub snapshot: SnapshotCell,
    /// The members of the cluster.
    pub views: watch::Receiver<Arc<ClusterView>>,
    /// Spreads operators' orders. `None` for listed backends, because operators change the list instead.
    pub member: Option<MemberHandle>,
    /// Spreads orders in the process's group of companions, if it has one.
    pub group: Option<MemberHandle>,
    /// Recent events.
    pub events: EventLog,
}

impl From<&Member> for ClusterSources {
    fn from(member: &Member) -> Self {
        let events = EventLog::default();
        events::follow(member, events.clone());
        Self {
            snapshot: member.snapshot(),
            views: member.views(),
            member: Some(member.handle()),
            group: None,
            events,
        }
    }
}

impl ClusterSources {
    /// The state of a list of servers, whose events are added to `events`.
    pub fn of_backends(backends: &Backends, group: Option<MemberHandle>, events: EventLog) -> Self {
        events::follow_backends(backends, events.clone());
        Self { snapshot: backends.snapshot(), views: backends.views(), member: None, group, events }
    }
}

/// The sources of the admin pages that only a storage node has.
#[derive(Clone)]
pub struct NodeSources {
    /// The ownership engine; `None` in derived ownership.
    pub owner: Option<OwnerHandle>,
    /// Limit for the incoming copies of all partitions together, in bytes per second.
    pub import_bytes_per_second: Option<u64>,
    /// Time after which a node that is not alive is replaced.
    pub replace_after: Duration,
    /// The id of the node's store.
    pub id: StoreId,
    /// The node's store.
    pub store: Arc<dyn NodeStore>,
}

/// The store of a storage node.
pub trait NodeStore: Send + Sync {
    /// The space for further values, in bytes.
    fn spare_bytes(&self) -> u64;

    /// The space on the disk and in the database; `None` if the store does not know it.
    fn disk_space(&self) -> Option<DiskSpace> {
        None
    }

    /// Gives the database's free space back to the file system. Reads and writes wait meanwhile.
    fn compact(&self) -> BoxFuture<'_, Result<Compacted, StoreError>> {
        Box::pin(async { Err(StoreError::Failed("this store cannot be compacted".to_owned())) })
    }

    /// Starts a dump of a consistent snapshot, as JSON lines. Fails if the store is closed or has failed.
    /// A store of derived ownership leaves the `foreign` partitions out.
    fn dump_live<'s>(&'s self, foreign: &'s [Partition]) -> BoxFuture<'s, Result<LiveDump, StoreError>>;

    /// Starts a dump that says what it covers, or a dump for a backup. By default, a dump does not say what it covers,
    /// and a backup fails.
    fn dump_scope(&self, scope: DumpScope) -> BoxFuture<'_, Result<LiveDump, StoreError>> {
        Box::pin(async move {
            match scope {
                DumpScope::Node(node) => self.dump_live(&Vec::from_iter(node.left_out)).await,
                DumpScope::Backup(_) => {
                    Err(StoreError::Failed("it cannot read single partitions".to_owned()))
                }
            }
        })
    }
}

/// Returns the certificates that the data listener shows to clients.
pub type ReadCertificates = Arc<dyn Fn() -> Vec<CertificateDates> + Send + Sync>;

/// The time during which a certificate is valid.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateDates {
    /// The file that has the certificate.
    pub file: PathBuf,
    /// The beginning of the time.
    pub not_before: SystemTime,
    /// The end of the time.
    pub not_after: SystemTime,
}

/// The configuration file of a proxy.
pub trait ConfigReloader: Send + Sync {
    /// Reads the file and applies it. An invalid file changes nothing. Blocks the thread, for seconds if a new source of
    /// backends does not answer.
    ///
    /// # Errors
    /// The problems of the file, as `ringway check` prints them.
    fn reload(&self, by: &str) -> Result<ReloadView, String>;

    /// What the next start would do otherwise than this process, according to the last reloads of the file and of the
    /// certificates.
    fn findings(&self) -> Vec<Finding>;
}

/// The pools of a proxy.
pub trait PoolSet: Send + Sync {
    /// The names of all pools, ascending.
    fn names(&self) -> Vec<String>;

    /// The protocol of a pool. `None`: there is no such pool.
    fn protocol(&self, name: &str) -> Option<Arc<dyn PoolProtocol>>;

    /// Wakes a pool, because an operator wants to see it. `None` if there is no such pool, or it does not wake.
    fn state<'s>(&'s self, name: &'s str) -> BoxFuture<'s, Option<Arc<PoolState>>>;

    /// Whether a pool has not had a list from its source yet.
    fn awaits_servers(&self, name: &str) -> bool;

    /// The pools that are awake, by name.
    fn awake(&self) -> Vec<(String, Arc<PoolState>)>;

    /// All pools for status pages. Blocks the thread.
    fn views(&self) -> Vec<PoolView>;
}

/// The tables of a proxy. The default methods are those of a process without tables.
pub trait TableSet: Send + Sync {
    /// The rows that a table has in use. `None`: there is no such table.
    fn table(&self, _name: &str) -> Option<Arc<Table>> {
        None
    }

    /// The table with this name, if it is in etcd or in ringway's store.
    fn shared(&self, _name: &str) -> Option<SharedTable> {
        None
    }

    /// All tables for status pages.
    fn views(&self) -> Vec<TableView> {
        Vec::new()
    }

    /// Uses a source that has less than half of the rows. `None`: the digest names no table. The error: the source has
    /// changed since then, or is wrong.
    fn commit<'c>(&'c self, _digest: &'c str) -> BoxFuture<'c, Option<Result<(), String>>> {
        Box::pin(async { None })
    }

    /// The line of each of these rows in the table's file. `None`: it has no file. Blocks the thread.
    fn lines(&self, _table: &str, _rows: &BTreeSet<Vec<u8>>) -> Option<BTreeMap<Vec<u8>, usize>> {
        None
    }
}

struct NoTables;

impl TableSet for NoTables {}
