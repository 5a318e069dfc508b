//! The JSON types of the admin API, shared by the listener and by the commands that ask it. New fields must have a
//! default, because the listener and the command may have different versions.

mod brief;
mod disk;
mod explanations;
mod findings;
mod pools;
mod states;
mod stores;

use std::collections::{BTreeMap, VecDeque};

use ringway_control::Impairment;
use ringway_reason::failure::Failure;
use serde::{Deserialize, Serialize};

pub use self::brief::{BriefExplanation, BriefOwner};
pub use self::disk::{CompactedView, CompactionOrder, DiskView};
pub use self::explanations::{Explanation, OwnerView, RequestExplanation, SampleRequest};
pub use self::findings::{CauseView, FindingView, Level, ProtocolView};
pub use self::pools::{
    KeyDecoding, KeyReadingView, LookupView, MissingPoolView, OldProcessView, PlaceView, PoolExplanationView,
    PoolView, PoolsView, RowView, TableRowsView, TableView, UnlistedView,
};
pub use self::states::{MemberRole, NodeHealth, NodePhase, OwnershipMode, PartitionRole, StoreState};
pub use self::stores::{StoreView, StoresView};

/// `/v1/map`: settings, nodes, and the number of partitions that each node owns.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MapView {
    /// The settings that all members share.
    pub cluster: ClusterSettingsView,
    /// Digest of the map. Processes with equal digests route identically.
    pub digest: String,
    /// Every node of the map, ascending by id.
    pub nodes: Vec<NodeView>,
    /// Number of partitions without an owner. In `claimed` ownership: without a claim that the responding process
    /// knows.
    pub unowned: u64,
    /// Number of partitions by service state.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub service: Option<ServiceView>,
    /// The state of the claims, in `claimed` ownership.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub claims: Option<ClaimsView>,
}

impl MapView {
    /// The report of the responding node; `None` from a router.
    pub fn own_report(&self) -> Option<HereView> {
        self.claims.as_ref()?.here.clone()
    }
}

/// The number of partitions in each service state, from their claims and the health of their owners.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ServiceView {
    /// Enough owners are alive: a majority in `claimed` ownership, one in `derived` ownership.
    pub served: u64,
    /// Some owners are alive, but no majority. A majority still has its disks.
    pub no_majority: u64,
    /// A majority of the owners has lost its disks.
    pub majority_lost: u64,
    /// No owner is alive.
    pub no_live_owner: u64,
    /// The partition has no owner.
    pub unowned: u64,
    /// Enough owners count as alive, and by their reports none of them serves. Only the overview takes these out of `served`.
    #[serde(default)]
    pub no_primary: u64,
    /// Partitions with fewer copies than the settings ask for, in `claimed` ownership.
    pub short_of_copies: u64,
    /// Partitions that take no values, because the disks of too many of their owners are full.
    #[serde(default)]
    pub disks_full: u64,
}

/// A node that must be available before some partitions can move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AwaitedView {
    /// The node's id.
    pub node: String,
    /// The reason: `dead`, `left`, `unknown`, `not_ready`, or a value of [`NodeView::impaired`].
    pub why: String,
    /// The number of partitions that wait for the node.
    pub partitions: u64,
}

/// Partitions that should have other owners, and do not start to move.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WaitingView {
    /// The reason: `paused`, `failed`, `new_primary`, `queued` or `no_successor`. With `node`, the same words as in
    /// [`AwaitedView`].
    pub why: String,
    /// The node that must be available before the partitions can move.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub node: Option<String>,
    /// Why the last move failed.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub detail: Option<String>,
    /// The number of partitions.
    pub partitions: u64,
}

impl WaitingView {
    /// [`Self::why`] while an operator has paused the moves.
    pub(crate) const PAUSED: &str = "paused";

    /// Whether the partitions wait only for `ringway resume`.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.why == Self::PAUSED
    }
}

impl From<AwaitedView> for WaitingView {
    fn from(AwaitedView { node, why, partitions }: AwaitedView) -> Self {
        Self { why, node: Some(node), detail: None, partitions }
    }
}

/// The state of the claims, as the responding member knows it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ClaimsView {
    /// The cluster's uuid; `None` before the cluster has formed.
    pub formed: Option<String>,
    /// Number of partitions whose owners are not the desired ones.
    pub to_move: u64,
    /// Nodes that must be available before those partitions can move, by the last reports of the nodes. Empty in the
    /// first seconds in which a client asks for it.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub awaited: Vec<AwaitedView>,
    /// Whether an operator has paused moves.
    pub paused: bool,
    /// The address of that operator.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub paused_by: Option<String>,
    /// Nodes that have been down for longer than `node.replace_after`. Their partitions are copied to other nodes.
    pub replaced: Vec<String>,
    /// Number of partitions for which the map shows an earlier claim, because the responding member does not know the
    /// primary of the latest claim.
    #[serde(default)]
    pub held_back: u64,
    /// The first of these partitions, ascending.
    #[serde(default)]
    pub held_back_first: Vec<HeldBackView>,
    /// The report of the responding node; `None` from a router.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub here: Option<HereView>,
}

/// A partition whose latest claim names an unknown primary.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct HeldBackView {
    /// The partition.
    pub partition: u32,
    /// The epoch of the partition's latest claim.
    pub epoch: u64,
    /// The node id of the primary in the latest claim.
    pub primary: String,
    /// The store id of that primary.
    pub store: String,
    /// The epoch of the claim that the map shows instead; 0 if it shows none.
    pub shown_epoch: u64,
}

/// `/v1/report`: a node's report about its own partitions.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct HereView {
    /// The number of partitions by the node's role: `primary`, `taking_office`, `replica`, `sealed`, `joiner`,
    /// `former`.
    pub roles: BTreeMap<PartitionRole, u64>,
    /// The first moves from this node, ascending by partition.
    pub moves: Vec<MoveRow>,
    /// The number of all moves from this node.
    pub moving: u64,
    /// Why partitions that the node leads do not start to move.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub waiting: Vec<WaitingView>,
    /// The partitions that the node serves at this moment, as `0-5,9`.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub served: Option<String>,
    /// For the partitions that this node leads: the number of copies that lack committed writes, by the node that holds
    /// these copies.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", default)]
    pub behind: BTreeMap<String, u64>,
    /// The partitions in which the node applies nothing more, because it cannot read an entry of their logs, as
    /// `0-5,9`.
    #[serde(skip_serializing_if = "String::is_empty", default)]
    pub unreadable: String,
    /// Bytes of keys and values that still have to be copied from this node.
    #[serde(default)]
    pub bytes_to_copy: u64,
    /// `node.replace_after` of this node.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub replace_after_seconds: Option<f64>,
    /// This node's store id.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub store: Option<String>,
    /// The time on this node's clock, in milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub at_ms: Option<u64>,
    /// How long the node waits for CPU time; `None` if the kernel does not report it.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub cpu_wait: Option<CpuWaitView>,
    /// The node's disk space.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub disk: Option<DiskView>,
}

/// The share of the time in which a node's most delayed thread was runnable and got no CPU.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CpuWaitView {
    /// The share of the last five seconds.
    pub percent: u8,
    /// The highest `percent` of the last five minutes.
    pub peak_percent: u8,
}

/// A move in flight, with its partition.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MoveRow {
    /// The partition.
    pub partition: u32,
    /// The move.
    #[serde(flatten)]
    pub moving: MovingView,
}

/// The settings that all members share.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ClusterSettingsView {
    /// The cluster's name.
    pub name: String,
    /// The number of partitions.
    pub partitions: u32,
    /// Number of owners per partition.
    pub replicas: u8,
    /// Seed of the key hash.
    pub hash_seed: u64,
    /// How far a node may exceed its fair share of partitions, in parts per million.
    pub epsilon_ppm: u32,
    /// The placement, for example `balanced` or `tokens/V`.
    pub placement: String,
    /// How the owners of a partition are decided.
    pub ownership: OwnershipMode,
}

/// One node of the map.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeView {
    /// The node's id.
    pub id: String,
    /// The node's failure zone.
    pub zone: String,
    /// The node's weight, which sets the node's share of the partitions.
    pub weight: u32,
    /// The weight in the node's own file, if an operator's order overrides it.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub file_weight: Option<u32>,
    /// The node's store id.
    pub store: String,
    /// A fault of the node: `disk_full`, `disk_slow`, `store_fails`, `cpu_starved`, `data_port_blocked`, `link_flaps`,
    /// `crash_loop`, `compacting` or `cut_off`. During the fault, other owners lead the node's partitions.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    #[serde(serialize_with = "states::write_impairment", deserialize_with = "states::read_impairment")]
    pub impaired: Option<Impairment>,
    /// The address of the node's data listener.
    pub data: String,
    /// Whether the node is meant to own partitions.
    pub phase: NodePhase,
    /// Whether the node runs.
    pub health: NodeHealth,
    /// The number of partitions that the node leads.
    pub primaries: u64,
    /// The number of partitions that the node owns as primary or replica.
    pub owned: u64,
}

/// `/v1/overview`: the state of the cluster, and its last ten minutes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct OverviewView {
    /// The time at which this response was made, in milliseconds since 1970.
    pub at_ms: u64,
    /// The start of the responding process, in milliseconds since 1970. When it changes, event numbers start at 1
    /// again, and earlier digests in `owners` are invalid.
    pub life: u64,
    /// The id of the responding process.
    pub asked: String,
    /// The responding process's version of ringway.
    pub version: String,
    /// Whether the responding process is ready.
    pub ready: bool,
    /// Why the responding process is not ready.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub reason: Option<String>,
    /// The settings that all members share.
    pub cluster: ClusterSettingsView,
    /// The `digest` of `/v1/owners`.
    pub owners: String,
    /// Seconds since another member, or the list of backends, last confirmed the map.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub map_age_seconds: Option<f64>,
    /// Seconds since the last message from another member, if the responding process is cut off from all others.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub isolated_seconds: Option<f64>,
    /// `node.replace_after` of the nodes. `None` in `derived` ownership, and until a node has reported it.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub replace_after_seconds: Option<f64>,
    /// The pool that this overview is about; `None` for the nodes outside pools.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub pool: Option<String>,
    /// All findings, problems first. Those of the process and of its pools are among them.
    #[serde(default)]
    pub findings: Vec<FindingView>,
    /// The findings, grouped by cause.
    #[serde(default)]
    pub causes: Vec<CauseView>,
    /// The problems among `findings`. Empty if all is well.
    pub problems: Vec<FindingView>,
    /// The warnings among `findings`.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub warnings: Vec<FindingView>,
    /// Nodes whose admin listener the responding process does not reach. Their part of `problems` and `under_way` is
    /// unknown.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub unreachable: Vec<String>,
    /// The number of partitions by service state.
    pub service: ServiceView,
    /// Every node, ascending by id.
    pub nodes: Vec<OverviewNode>,
    /// The moves of partitions; `None` in `derived` ownership.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub moves: Option<MovesView>,
    /// The list of ordinary servers; `None` in a cluster.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub backends: Option<BackendsView>,
    /// The routes in front of ordinary servers.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub routes: Vec<RouteView>,
    /// The requests of the last minute.
    #[serde(default)]
    pub minute: MinuteView,
    /// The traffic of the last ten minutes.
    pub history: HistoryView,
}

/// A node, and the traffic that the responding process sends to it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct OverviewNode {
    /// The node as in `/v1/map`.
    #[serde(flatten)]
    pub node: NodeView,
    /// Time of the last change of health, in milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub since_ms: Option<u64>,
    /// Whether the node counts as alive, but no attempt of the last seconds got a response.
    pub failing: bool,
    /// The node's health, or `failing`, or `errors` if it fails many requests.
    #[serde(default)]
    pub state: String,
    /// The elapsed time of the backend's slow start, in percent.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub warming: Option<u32>,
    /// How much attention the node needs.
    #[serde(default)]
    pub level: Level,
    /// Responses per second.
    pub per_second: f64,
    /// The 90th percentile of the response times.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub p90_ms: Option<f64>,
    /// Number of attempts without a response, or with 5xx.
    pub failed: u64,
    /// Why the last health check of a listed backend failed.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub check_problem: Option<String>,
    /// The last health check of a listed backend.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub last_check: Option<LastCheckView>,
    /// The number of open connections to the node.
    #[serde(default)]
    pub connections: u64,
    /// The requests of the last minute. Only for ordinary servers.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub minute: Option<MinuteView>,
    /// The memory in use, if the backend reports it.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub memory_bytes: Option<u64>,
    /// The backend's own limit on that memory.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub memory_max_bytes: Option<u64>,
    /// Whether the node is much slower than the others.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub slow: bool,
    /// Whether the node gets many more requests than the others.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub hot: bool,
}

/// A health check that has ended.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct LastCheckView {
    /// When the check ended, in milliseconds since 1970.
    pub at_ms: u64,
    /// How long the check took.
    pub took_ms: f64,
}

/// The requests of the last minute: of a process or a pool, at a server, or on a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MinuteView {
    /// Number of requests.
    pub requests: u64,
    /// Number of requests that were answered with 5xx.
    pub errors: u64,
    /// Number of requests without an answer.
    #[serde(default)]
    pub unanswered: u64,
    /// Number of requests that were refused for a fault of their own. Only for a whole pool or process.
    #[serde(default)]
    pub refused: u64,
    /// Number of requests whose client left before the response began. They are no part of `requests`.
    #[serde(default)]
    pub abandoned: u64,
    /// The numbers of responses with 1xx, 2xx, 3xx, 4xx and 5xx. `None` for a route.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub classes: Option<[u64; 5]>,
}

impl MinuteView {
    /// Number of requests that failed.
    pub fn failed(self) -> u64 {
        self.errors + self.unanswered
    }
}

/// A route and its requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteView {
    /// The route's name.
    pub name: String,
    /// The requests of the last minute.
    pub minute: MinuteView,
    /// The pool that the route names. Only in `/v1/pools`.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub pool: Option<String>,
    /// The table that names the pool of each key. Only in `/v1/pools`.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub table: Option<String>,
}

/// The moves of partitions in the whole cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MovesView {
    /// Number of partitions whose owners are not the desired ones.
    pub to_move: u64,
    /// Number of moves that are running; `None` until the nodes have reported them.
    pub under_way: Option<u64>,
    /// Number of partitions per second that reached their desired owners lately.
    pub per_second: f64,
    /// The operator who has paused the moves.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub paused_by: Option<String>,
    /// Nodes that must be available before some partitions can move.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub awaited: Vec<AwaitedView>,
    /// Drained and evicted nodes that still own partitions.
    pub leaving: Vec<LeavingView>,
}

/// The progress of a drain or an eviction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeavingView {
    /// The node's id.
    pub node: String,
    /// When the responding process learnt of the order, in milliseconds since 1970.
    pub since_ms: u64,
    /// The number of partitions that the node owned then.
    pub owned_then: u64,
    /// The number of partitions that the node still owns.
    pub owned: u64,
}

/// The traffic of one second: the number of answered requests, the number of responses with status 5xx, the 99th
/// percentile of all response times in milliseconds, and the number of requests held at the end of the second.
pub type HistoryRow = (u64, u64, Option<f64>, u64);

/// `history` of `/v1/overview`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct HistoryView {
    /// Milliseconds between two rows.
    pub step_ms: u64,
    /// The rows, oldest first.
    pub rows: VecDeque<HistoryRow>,
    /// For each row, the answered requests that were refused for a fault of their own, such as a key without a row.
    #[serde(default)]
    pub refused: VecDeque<u64>,
    /// For each row, the requests whose client left before the response began.
    #[serde(default)]
    pub abandoned: VecDeque<u64>,
}

/// `/v1/owners`: the whole table, or its changes since an earlier digest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnersView {
    /// Names this state of the table at the responding process.
    pub digest: String,
    /// The number of partitions.
    pub partitions: usize,
    /// The number of entries for each partition in `owners`, and in `wanted`. Unused entries are 65535.
    pub copies: usize,
    /// The node ids. Owners in the other fields are positions in this list. Only with the whole table.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub nodes: Option<Vec<String>>,
    /// The owners of each partition, primary first, as base64 of little-endian u16; 65535 for none.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub owners: Option<String>,
    /// The desired owners, like `owners`.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub wanted: Option<String>,
    /// Each changed partition with its owners and its desired owners. Only without the whole table.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub changes: Option<Vec<Vec<u32>>>,
}

/// `/v1/members`: the gossip group, or the listed backends, as this process sees them.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MembersView {
    /// The id of the responding process.
    pub asked: String,
    /// Whether this process is ready.
    pub ready: bool,
    /// Why this process is not ready.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub reason: Option<String>,
    /// The digest of the process's map.
    pub digest: String,
    /// Every known member, this process included, ascending by id.
    pub members: Vec<MemberView>,
    /// Whether this process ignores health and tries every owner, because too many nodes look dead.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub health_ignored: bool,
    /// What this process alone can find.
    #[serde(default)]
    pub findings: Vec<FindingView>,
    /// The list of backends; `None` in a gossip group.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub backends: Option<BackendsView>,
    /// `None` without `router.zone`, without zones at the backends, and without recent traffic.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub zone_traffic: Option<ZoneTrafficView>,
}

/// The recent bytes between a proxy and its backends, by the zone of the backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZoneTrafficView {
    /// The zone of the proxy.
    pub zone: String,
    /// The length of the period.
    pub seconds: u64,
    /// The bytes to and from the backends in that zone.
    pub own_bytes: u64,
    /// The bytes to and from all other backends.
    pub other_bytes: u64,
}

/// The sources of a list that have their own remedies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SourceKind {
    /// The configuration file.
    List,
    /// Backends that announce themselves.
    Gossip,
    /// The pods of a service.
    Kubernetes,
    /// Any other source.
    Other,
}

impl SourceKind {
    /// The kind of a [`BackendsView::source`].
    #[must_use]
    pub fn of(setting: &str) -> Self {
        match setting.rsplit('.').next() {
            Some("list") => Self::List,
            Some("gossip") => Self::Gossip,
            Some("kubernetes") => Self::Kubernetes,
            _ => Self::Other,
        }
    }
}

/// The state of a list of ordinary servers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BackendsView {
    /// The setting that names the source, for example `backends.consul`.
    pub source: String,
    /// Whether the list in use comes from the source before the last reload, because the new source has not provided a
    /// list yet.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub is_former_list: bool,
    /// Why the last read failed. The list of an earlier read stays in use.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub problem: Option<String>,
    /// Seconds since the last successful read; 0 for a list in the configuration file.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub age_seconds: Option<f64>,
    /// Backends that are missing from the list but keep their keys for a while.
    pub missing: Vec<String>,
    /// The problem of each backend whose last health check failed.
    pub failing: BTreeMap<String, String>,
    /// The kind of each of these problems, such as `connection_refused`, if it has a known one.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", default)]
    pub failures: BTreeMap<String, String>,
    /// For each backend in its slow start, the elapsed time in percent.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", default)]
    pub warming: BTreeMap<String, u32>,
    /// The companion of each server, if the source is `gossip`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", default)]
    pub companions: BTreeMap<String, CompanionView>,
    /// The stores, if the companions run with `--store`.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub stores: Option<StoresView>,
    /// The protocol of the servers. `None` stands for HTTP with failover.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub protocol: Option<ProtocolView>,
    /// What the protocol says about the state of the pool, besides its findings.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub notes: Vec<String>,
}

/// The process that announces a server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompanionView {
    /// `alive`, `suspect`, `dead`, `left` or `unknown`.
    pub state: String,
    /// The announced address of the server.
    pub address: String,
    /// The server's phase.
    pub phase: NodePhase,
    /// The server is out by `--leave` or `--evict-after`, and takes its keys back at its next start.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub will_return: bool,
}

impl BackendsView {
    /// How a backend in [`Self::failing`] fails its health check.
    pub(crate) fn failure_of(&self, id: &str) -> Failure {
        self.failures.get(id).and_then(|label| Failure::of_label(label)).unwrap_or(Failure::Unhealthy)
    }

    /// The protocol of the servers.
    pub fn protocol(&self) -> ProtocolView {
        self.protocol.clone().unwrap_or_default()
    }
}

impl MembersView {
    /// The protocol of the nodes.
    pub fn protocol(&self) -> ProtocolView {
        self.backends.as_ref().map(BackendsView::protocol).unwrap_or_default()
    }
}

/// One member of the gossip group.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MemberView {
    /// The member's id.
    pub id: String,
    /// What the member is.
    pub kind: MemberRole,
    /// Whether the member runs.
    pub state: NodeHealth,
    /// The member's restart count.
    pub generation: u64,
    /// The member's refutation count within this generation.
    pub incarnation: u64,
    /// The member's gossip address; empty for listed backends.
    pub gossip: String,
    /// The address of the member's admin listener.
    pub admin: Option<String>,
    /// Whether the member reports that it is ready.
    pub ready: bool,
    /// The member's version of ringway.
    pub version: String,
    /// Seconds since the responding process noticed the member's last change of state.
    pub since_seconds: f64,
}

impl MemberView {
    /// Whether the member is a node that responds.
    #[must_use]
    pub fn is_live_node(&self) -> bool {
        self.kind == MemberRole::Node && self.state == NodeHealth::Alive
    }
}

/// `/v1/partitions`: one page of claims.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PartitionsView {
    /// Digest of the map.
    pub digest: String,
    /// The partitions of this page, ascending.
    pub partitions: Vec<PartitionView>,
    /// Limit for incoming copies at the responding node, in bytes per second, if the node's file sets one.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub import_bytes_per_second: Option<u64>,
    /// The space for further values at the responding node, in bytes.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub spare_bytes: Option<u64>,
    /// The value of `from` that requests the next page.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub next: Option<u32>,
}

/// The claim of a partition, and the partition's state at the responding node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PartitionView {
    /// The partition.
    pub partition: u32,
    /// The epoch of the partition's claim; 0 in `derived` ownership.
    pub epoch: u64,
    /// Owner ids, primary first.
    pub owners: Vec<String>,
    /// `served`, `no_majority`, `majority_lost`, `no_live_owner` or `unowned`; `no_primary` at a node that is elected and
    /// does not serve yet.
    pub state: String,
    /// The number of copies: owners that still have their disks. Some copies may lag behind.
    #[serde(default)]
    pub copies: u8,
    /// The desired owners, primary first. Only in `claimed` ownership.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub desired: Option<Vec<String>>,
    /// The role of the responding node.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub role: Option<PartitionRole>,
    /// The number of this partition's keys in the store of the responding node.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub keys: Option<u64>,
    /// Bytes of these keys and their values.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub bytes: Option<u64>,
    /// The partition's log at the responding node.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub log: Option<LogView>,
    /// The move in flight. Only the primary reports it.
    #[serde(rename = "move", skip_serializing_if = "Option::is_none", default)]
    pub moving: Option<MovingView>,
    /// Why the partition does not start to move to its desired owners. Only the primary reports it.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub waiting: Vec<WaitingView>,
}

/// A partition's log at one node. A position is the epoch and the number of an entry.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LogView {
    /// The epoch of the claim that this node follows. It may be higher than the epoch in the map.
    pub epoch: u64,
    /// Position of the last entry.
    pub last: (u64, u64),
    /// Position of the last committed entry.
    pub commit: (u64, u64),
    /// Position of the last applied entry.
    pub applied: (u64, u64),
}

/// The progress of a move.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MovingView {
    /// `preparing`, `copying`, `fenced`, `proposed`, `committed` or `aborted`.
    pub phase: String,
    /// The new owners, primary first.
    pub to: Vec<String>,
    /// Number of copied bytes of keys and values.
    pub bytes: u64,
    /// The share of all bytes that has been copied, 0 to 1.
    pub progress: f64,
    /// Number of seconds that the move has been in this phase.
    pub seconds: f64,
    /// Why the move was aborted.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub why: Option<String>,
}

/// `/v1/reload`: the result of a reload of the configuration file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReloadView {
    /// Changed settings that the reload has applied.
    pub changed: Vec<String>,
    /// Changed settings that take effect only after a restart.
    pub needs_restart: Vec<String>,
    /// Warnings about the file, as `ringway check` prints them, and about changes that are not in use yet.
    pub warnings: Vec<String>,
    /// A list waits for `ringway commit`. Its settings in `changed` are read, and may not be in use.
    #[serde(default)]
    pub needs_commit: bool,
}
