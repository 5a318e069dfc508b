//! The control plane as status pages, metrics and logs see it: members, readiness, counters and events.

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ringway_gossip::{DeadCause, KeyId, PathFault, State, Stats, TreeLinks, Undecrypted};

use ringway_topology::{ClusterUuid, Epoch, NodeId, Owner, Partition, StoreId, Weight};

use crate::backends::BackendsView;
use crate::keys::KeyringView;
use crate::plane::names;
use crate::records::{Impairment, MemberKind, Order, Pause, RecordProblem, ReplicaOrder, StartRecord};
use crate::servers::AnnouncedServer;

/// Whether a member may serve.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Readiness {
    /// The member has a complete map.
    Ready,
    /// The member may not serve yet, or not any more.
    NotReady {
        /// Why the member may not serve, as a text for people.
        reason: String,
    },
}

impl Readiness {
    /// Whether this is [`Readiness::Ready`].
    #[must_use]
    pub fn is_ready(&self) -> bool {
        matches!(self, Self::Ready)
    }
}

impl fmt::Display for Readiness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ready => f.write_str("ready"),
            Self::NotReady { reason } => write!(f, "not ready: {reason}"),
        }
    }
}

/// The status of one member, as this member sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberStatus {
    /// The member id.
    pub id: String,
    /// Node or router; `None` until its member record has arrived.
    pub kind: Option<MemberKind>,
    /// The gossip address. For a listed backend, which does not gossip, the address where it serves requests.
    pub gossip: SocketAddr,
    /// The address of its admin listener.
    pub admin: Option<SocketAddr>,
    /// Its state in the gossip group.
    pub state: State,
    /// The generation: the restart count of the member.
    pub generation: u64,
    /// The incarnation: the refutation count within the generation.
    pub incarnation: u64,
    /// Whether it reports itself ready in this generation.
    pub ready: bool,
    /// The software version; empty until its member record has arrived.
    pub version: String,
    /// When `state` began, on this process's monotonic clock.
    pub since: Duration,
    /// The disk problem that it reports, if any.
    pub impairment: Option<Impairment>,
}

/// A consistent, immutable snapshot of the group.
#[derive(Debug, Clone)]
pub struct ClusterView {
    /// Every known member, this one included, ascending by id.
    pub members: Vec<MemberStatus>,
    /// Whether this member may serve.
    pub readiness: Readiness,
    /// Gossip's counters.
    pub stats: Stats,
    /// This member's links in the broadcast tree.
    pub tree_links: TreeLinks,
    /// The plane's counters.
    pub plane: PlaneStats,
    /// Orders of operators, and the state of the claims.
    pub ownership: OwnershipView,
    /// The names of the encryption keys, and which members have them on disk; `None` without a keyring.
    pub keyring: Option<KeyringView>,
    /// Nodes that are missing from the group and searched for, ascending.
    pub missing: Vec<NodeId>,
    /// Living members with a partly broken network path, ascending by id.
    pub broken_paths: Vec<BrokenPath>,
    /// The last gossip message that this member's keyring does not decrypt.
    pub last_undecrypted: Option<Undecrypted>,
    /// When a peer last confirmed what this member knows, by a full exchange or by a greeting with the same state
    /// hash. `None` before the first confirmation. Confirmations come once per anti-entropy interval on average;
    /// after several intervals without one the map may be old.
    pub confirmed_at: Option<Duration>,
    /// When the last gossip message arrived, if this member is cut off from all others. `None` while messages arrive,
    /// and for a router that has a list of backends.
    pub isolated_since: Option<Duration>,
    /// When this snapshot was taken, on this process's monotonic clock.
    pub taken_at: Duration,
    /// The list of backends, for a router that has one; `None` in a gossip group.
    pub backends: Option<BackendsView>,
    /// The servers that companions announce: all of a group, or those of one list. `None` without companions.
    pub servers: Option<Vec<AnnouncedServer>>,
}

/// A living member with a partly broken network path. `Display` says how to repair it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BrokenPath {
    /// The member id.
    pub id: Arc<str>,
    /// The gossip address.
    pub address: SocketAddr,
    /// The fault.
    pub fault: PathFault,
}

impl BrokenPath {
    /// What is wrong.
    #[must_use]
    pub fn problem(&self) -> String {
        let Self { id, address, fault } = self;
        match fault {
            PathFault::Datagrams => format!(
                "{id} responds by TCP or through other members only: UDP datagrams between it ({address}) and this \
                 member are lost"
            ),
            PathFault::OneWay => {
                format!(
                    "this member receives messages from {id}, but its own messages to {id} ({address}) are lost"
                )
            }
        }
    }

    /// The next step.
    #[must_use]
    pub fn remedy(&self) -> String {
        match self.fault {
            PathFault::Datagrams => {
                "let UDP pass to the ports of listen.gossip in both directions".to_owned()
            }
            PathFault::OneWay => {
                format!("let UDP and TCP pass to that address, or correct listen.advertise of {}", self.id)
            }
        }
    }
}

impl fmt::Display for BrokenPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.problem(), self.remedy())
    }
}

/// The maximum number of claims that [`OwnershipView::held_back`] names.
pub const HELD_BACK_SHOWN_MAX: usize = 16;

/// A partition whose latest claim is held back: the map does not show it, because its primary is an unknown node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeldBack {
    /// The partition.
    pub partition: Partition,
    /// The epoch of its latest claim.
    pub epoch: Epoch,
    /// The primary of that claim. No node record of it is known.
    pub primary: Owner,
    /// The epoch of the claim that the map shows instead; 0 when there is none and the partition is not served.
    pub shown: Epoch,
}

/// A node with an ordered weight, which replaces the weight in the node's own file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OverriddenWeight {
    /// The node.
    pub node: NodeId,
    /// The weight in its node record, which comes from its file.
    pub own: Weight,
    /// The ordered weight.
    pub ordered: Weight,
}

/// What a member knows about ownership, besides the map.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OwnershipView {
    /// The uuid of the cluster; `None` before it has formed, and in `derived` ownership.
    pub formed: Option<ClusterUuid>,
    /// Every order, ascending by node. Void ones are included: an order is void if its store is not the node's present
    /// one.
    pub orders: Vec<Order>,
    /// The latest order to pause or resume moves, if there ever was one.
    pub pause: Option<Pause>,
    /// The valid order about this node and its store.
    pub order_here: Option<Order>,
    /// Nodes with an ordered weight that differs from the one in their file, ascending.
    pub overridden_weights: Vec<OverriddenWeight>,
    /// The stores of companions that were evicted, or have left empty.
    pub gone_stores: BTreeSet<StoreId>,
    /// Whether this node is stopping.
    pub stopping: bool,
    /// Nodes that the desired placement leaves out because they have been away for too long, ascending.
    pub replaced: Vec<NodeId>,
    /// The number of partitions with a known claim.
    pub partitions_claimed: usize,
    /// The number of partitions without a known claim. They are not served.
    pub partitions_unclaimed: usize,
    /// The number of partitions for which the map shows an earlier claim, because the primary of the latest one is
    /// unknown.
    pub partitions_held_back: usize,
    /// The first held back claims, ascending by partition; at most [`HELD_BACK_SHOWN_MAX`].
    pub held_back: Vec<HeldBack>,
    /// The number of partitions for which the map follows a hint.
    pub partitions_hinted: usize,
    /// The number of partitions that this node leads and whose desired owners differ from the committed ones.
    pub partitions_to_move: usize,
}

/// Counters of the plane that only grow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PlaneStats {
    /// The number of maps published.
    pub maps_published: u64,
    /// The number of searches for missing nodes, or for any member at all, at the seeds and at last known addresses.
    pub searches: u64,
    /// The number of runs of the placement.
    pub placements: u64,
    /// The number of records ignored because they could not be decoded.
    pub records_refused: u64,
    /// The number of records ignored because too many were known already.
    pub records_over_limit: u64,
    /// The number of records with two different values of one version.
    pub record_conflicts: u64,
    /// The number of records about this member that were overridden because another process or an earlier generation
    /// wrote them.
    pub own_records_reasserted: u64,
    /// The number of processes seen with the id of another living process.
    pub id_conflicts: u64,
    /// The number of refusals by members with other cluster settings.
    pub terms_refused: u64,
    /// The number of events dropped because they were not collected in time.
    pub events_dropped: u64,
    /// The number of new claims that this node's ownership engine announced.
    pub claims_announced: u64,
    /// The number of new claims received from other members.
    pub claims_heard: u64,
    /// The number of claims ignored because the partition does not exist.
    pub claims_out_of_range: u64,
    /// The number of pairs of claims of one partition and epoch with different owners. Must stay 0.
    pub claim_conflicts: u64,
    /// The number of hints followed.
    pub hints_followed: u64,
    /// The number of hints ignored because they were not newer, or named an unknown partition or owner.
    pub hints_refused: u64,
    /// The number of hints dropped because too many were followed already.
    pub hints_over_limit: u64,
    /// The number of hints that gossip confirmed or overtook.
    pub hints_confirmed: u64,
    /// The number of hints dropped because gossip did not confirm them in time, or because an owner is no longer
    /// known.
    pub hints_lapsed: u64,
    /// The number of changes of the desired placement that were stable long enough to take effect.
    pub desires: u64,
    /// The number of map rows computed from claims: all rows when the node table changes, else the changed ones.
    pub rows_resolved: u64,
}

/// The reason why this process must stop for good.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FatalReason {
    /// The cluster has other settings.
    TermsRefused {
        /// The address of the member that refused this one.
        by: SocketAddr,
        /// The settings that differ: name, value here, value there.
        differences: Vec<(String, String, String)>,
    },
    /// Another living process has this member's id.
    IdConflict {
        /// The id.
        id: String,
        /// The gossip address of this process.
        here: SocketAddr,
        /// The other process's gossip address.
        there: SocketAddr,
    },
    /// This data directory belongs to another cluster than the one that was found.
    OtherCluster {
        /// The cluster of this directory.
        ours: ClusterUuid,
        /// The cluster that was found.
        theirs: ClusterUuid,
    },
    /// The cluster formed from another bootstrap list than the one that this store has accepted.
    BoundElsewhere {
        /// The accepted list.
        accepted: Vec<NodeId>,
        /// The nodes that formed the cluster.
        formed: Vec<NodeId>,
        /// The cluster.
        cluster: ClusterUuid,
    },
    /// The data directory is an older copy: the group remembers a start of this node's store that the directory has not
    /// recorded.
    OlderCopy {
        /// The start that the group remembers.
        met: StartRecord,
        /// The number of starts that the directory has recorded.
        known: usize,
    },
    /// This program derives other first claims than those with which the cluster started.
    ClaimsDiffer {
        /// The differences to the bootstrap record: name, value here, value in the record.
        differences: Vec<(String, String, String)>,
    },
}

impl fmt::Display for FatalReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TermsRefused { by, differences } => {
                write!(f, "the cluster at {by} runs under other settings: ")?;
                for (i, (name, ours, theirs)) in differences.iter().enumerate() {
                    let separator = if i == 0 { "" } else { "; " };
                    write!(f, "{separator}{name} is {ours:?} here and {theirs:?} there")?;
                }
                Ok(())
            }
            Self::IdConflict { id, here, there } => {
                write!(
                    f,
                    "another living process has the id {id}: it gossips at {there}, this one at {here}; \
                     stop it or give this one another id"
                )
            }
            Self::OtherCluster { ours, theirs } => write!(
                f,
                "this member belongs to cluster {ours}, and found cluster {theirs}, which is another cluster with \
                 the same name; correct gossip.seeds. To join the other cluster, a proxy needs a restart, and a node \
                 an empty data_dir"
            ),
            Self::BoundElsewhere { accepted, formed, cluster } => write!(
                f,
                "this store accepted the bootstrap list {}, and cluster {cluster} formed of {}; to join that cluster, \
                 take node.bootstrap out of the configuration and start with an empty data_dir",
                names(accepted),
                names(formed)
            ),
            Self::OlderCopy { met: StartRecord { node, store, generation, nonce }, known } => write!(
                f,
                "the data directory of node {node} is an older copy of its store {store}: the cluster remembers a start \
                 of that store (generation {generation}, nonce {nonce}) that is not among the {known} starts recorded \
                 in this directory. The directory may lack promises and acknowledged writes, so it must not be used. \
                 Put the newest copy back; or move the directory away and start this node as a new store, to which \
                 the other owners copy their data. If the directory was never restored or set back, keep it, and see \
                 `ringway kv readmit --help`"
            ),
            Self::ClaimsDiffer { differences } => {
                write!(f, "this program does not derive the owners that the cluster started with: ")?;
                for (i, (name, ours, theirs)) in differences.iter().enumerate() {
                    let separator = if i == 0 { "" } else { "; " };
                    write!(f, "{separator}{name} is {ours} here and {theirs} in the bootstrap record")?;
                }
                write!(f, "; start it with the settings and the version that the cluster was formed with")
            }
        }
    }
}

/// An event of the control plane, for logs and for the process around it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PlaneEvent {
    /// The process must stop serving and exit. Events that follow need no action.
    Fatal(FatalReason),
    /// [`crate::Plane::view`] has changed. Repeats are merged.
    Changed,
    /// The records to keep for the next process have changed: see [`crate::Plane::lasting_records`]. Repeats are
    /// merged.
    RecordsChanged,
    /// This member may serve from now on. Its map was published before.
    Ready,
    /// A member is alive, or alive again.
    MemberUp {
        /// The member id.
        id: Arc<str>,
        /// The gossip address.
        address: SocketAddr,
        /// The generation: the restart count of the member.
        generation: u64,
    },
    /// A member did not answer probes.
    MemberSuspect {
        /// The member id.
        id: Arc<str>,
    },
    /// A member did not refute a suspicion in time.
    MemberDead {
        /// The member id.
        id: Arc<str>,
        /// How the death was detected.
        cause: DeadCause,
    },
    /// A member left the group.
    MemberLeft {
        /// The member id.
        id: Arc<str>,
    },
    /// Gossip forgot a member that died or left a long time ago. Its node record stays.
    MemberForgotten {
        /// The member id.
        id: Arc<str>,
    },
    /// The network path to a living member is partly broken. Reported once, until it is repaired.
    PathBroken(BrokenPath),
    /// The network path to a member is whole again, or the member has gone.
    PathMended {
        /// The member id.
        id: Arc<str>,
    },
    /// Whether this member has stopped receiving anything from other members (true), or receives again (false).
    Isolated(bool),
    /// A second process with the id of a living member was seen. If this process is the newcomer, it gets a
    /// [`PlaneEvent::Fatal`] instead.
    Conflict {
        /// The id.
        id: Arc<str>,
        /// The address that keeps the id.
        here: SocketAddr,
        /// The newcomer's address.
        there: SocketAddr,
    },
    /// A process with other settings refused this member. This member belongs to a cluster and continues. The other
    /// process is misconfigured, or is joining and has not yet taken over the cluster's number of copies.
    TermsDiffer {
        /// The address of the process.
        by: SocketAddr,
        /// The settings that differ: name, value here, value there.
        differences: Vec<(String, String, String)>,
    },
    /// A joining process was refused because of its settings or its cluster. The refusal contains the settings of this
    /// cluster.
    JoinRefused {
        /// The number of refusals so far.
        total: u64,
    },
    /// A record was ignored.
    RecordRefused {
        /// The key of the record.
        key: String,
        /// The reason.
        problem: RecordProblem,
    },
    /// Too many records of one kind; this one was ignored.
    RecordOverLimit {
        /// The key of the record.
        key: String,
    },
    /// A record has two values of one version. The greater bytes win.
    RecordConflict {
        /// The key of the record.
        key: String,
        /// The version of both values.
        version: u64,
    },
    /// A record was not gossiped: gossip refused it, or this member is not ready and may not know a newer version of
    /// it.
    RecordNotSpread {
        /// The key of the record.
        key: String,
        /// The reason.
        error: String,
    },
    /// The cluster has formed, or this member learned to which cluster it belongs. Store the uuid in the data
    /// directory.
    Formed(ClusterUuid),
    /// A node of the bootstrap list has a different binding, so the cluster cannot form.
    BindingDiffers {
        /// The node.
        node: NodeId,
        /// How the bindings differ, for people.
        difference: String,
    },
    /// Another cluster of the same name was found. Its record is ignored.
    OtherCluster {
        /// The uuid of the other cluster.
        theirs: ClusterUuid,
    },
    /// Two claims of one partition and epoch name different owners. This must never happen.
    ClaimConflict {
        /// The claim that was known first, for people.
        known: String,
        /// The claim that contradicts it.
        other: String,
    },
    /// A claim is held back because its primary is an unknown node; the map shows the previous claim. Only the first
    /// held back claim is reported. [`OwnershipView::held_back`] lists them.
    ClaimHeldBack(HeldBack),
    /// No claim is held back any more.
    NoClaimHeldBack,
    /// An operator gave an order about a node.
    Ordered(Order),
    /// An operator paused or resumed moves.
    Paused(Pause),
    /// An operator ordered a number of copies.
    ReplicasOrdered(ReplicaOrder),
    /// The file of this member names another number of copies than the cluster has. The cluster's number is used.
    ReplicasDiffer {
        /// `cluster.replicas` in the file.
        file: u8,
        /// The cluster's number of copies.
        cluster: u8,
    },
    /// This member uses these encryption keys from now on.
    KeyringChanged {
        /// The version of the cluster's keyring.
        version: u64,
        /// The names of its keys. The first one seals.
        keys: Vec<KeyId>,
    },
    /// The keys in use could not be written to the keyring file. A restart would return to the keys in the file.
    KeyringNotKept {
        /// The version of the cluster's keyring that is in use.
        version: u64,
        /// The error of the operating system.
        error: String,
    },
    /// The keys in use are in the keyring file, after an earlier failure.
    KeyringKept {
        /// The version of the cluster's keyring that is in use.
        version: u64,
    },
    /// An evicted node is alive again with the same store. It stays out of the placement until an operator orders it
    /// back.
    EvictedReturned {
        /// The member id.
        id: NodeId,
    },
    /// This node was ordered to leave and owns nothing any more. The process may exit.
    Drained,
    /// A node was away for too long, and the desired placement leaves it out from now on.
    Replaced {
        /// The member id.
        id: NodeId,
    },
    /// A record about this member that another process wrote was overridden.
    OwnRecordReasserted {
        /// The key of the record.
        key: String,
        /// The version of the new record.
        version: u64,
    },
}
