//! The options of a plane, its commands, and all its bounds.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ringway_gossip::{Config, Identity, Keyring, KeyringFile};
use ringway_topology::settings::CONTRACT_VERSION;
use ringway_topology::{ClusterSettings, ClusterUuid, Epoch, NODES_MAX, NodeId, Owner, Ownership, Partition};
use thiserror::Error;

use super::CompanionCommand;
use crate::ownership::Claim;
use crate::records::{
    BOOTSTRAP_NODES_MAX, Binding, Impairment, MemberKind, NodeRecord, Nonce, Order, Pause, ReplicaOrder,
};

/// How long records must stay unchanged before the placement runs, unless configured.
pub const DEBOUNCE_MIN_DEFAULT: Duration = Duration::from_millis(100);
/// How long continuous changes can delay the placement, unless configured.
pub const DEBOUNCE_MAX_DEFAULT: Duration = Duration::from_millis(250);
/// How long a node may be away before other nodes replace it, unless configured.
pub const REPLACE_AFTER_DEFAULT: Duration = Duration::from_secs(600);
/// Shortest time between two maps that differ in claims only, so that thousands of claims make few maps.
pub const CLAIM_GAP: Duration = Duration::from_millis(5);
/// How long a hint is followed without confirmation by gossip.
pub const HINT_LIFE: Duration = Duration::from_secs(5);
/// The maximum number of hints followed at a time; more are dropped and counted.
pub const HINTS_MAX: usize = 16_384;
/// How long the desired placement must stay unchanged before the primaries act on it. Several nodes that join together
/// then cause one round of moves.
pub const DESIRED_STABLE: Duration = Duration::from_secs(1);
/// [`DESIRED_STABLE`] after an order of an operator. It only has to last until all orders of one plan have arrived.
/// A drained node also ends after it has owned nothing for this long.
pub const ORDERED_STABLE: Duration = Duration::from_millis(250);
/// How long a node must be away before live nodes temporarily take the copies that it should receive from a node that
/// leaves, such as a drained one ([`crate::stand_in`]). Longer than a restart.
pub const STAND_IN_AFTER: Duration = Duration::from_secs(30);
/// The maximum number of partitions in `claimed` ownership: gossip can hold two records for each partition.
pub const CLAIMED_PARTITIONS_MAX: u32 = 65_536;
/// Shortest time between two maps that differ in health only, so that a mass failure makes few maps.
pub const HEALTH_GAP: Duration = Duration::from_millis(10);
/// Shortest time between two corrections of a record about this member that another process wrote.
pub const REASSERT_GAP: Duration = Duration::from_secs(1);
/// Shortest time between two reports of another cluster with the same name, whose members may send often.
pub const STRANGER_GAP: Duration = Duration::from_secs(60);
/// Shortest time between two requests to ready members for their full state, while this member is not ready.
pub const RESYNC_GAP: Duration = Duration::from_millis(500);
/// The maximum number of member records kept: every node and as many routers.
pub const MEMBER_RECORDS_MAX: usize = 2 * NODES_MAX;
/// The maximum number of events waiting to be collected. When there are more, the oldest event is dropped and counted.
pub const EVENTS_MAX: usize = 4_096;

/// The options of a [`Plane`](super::Plane).
#[derive(Debug)]
pub struct PlaneOptions {
    /// The settings on which all members must agree.
    pub settings: ClusterSettings,
    /// Whether the number of partitions in `settings` is a default, which yields to the cluster's (`claimed` only).
    pub adopts_partitions: bool,
    /// The timers and limits of gossip.
    pub gossip: Config,
    /// This member's id, generation and gossip address.
    pub identity: Identity,
    /// The encryption keys of the gossip group.
    pub keyring: Keyring,
    /// The version of the cluster's keyring in this member's keyring file ([`KeyringFile`]). `None` when the keys do
    /// not come from a file. Then no other member may assume that this member has the keys after a restart.
    pub keyring_on_disk: Option<u64>,
    /// The seed of all randomness.
    pub seed: u64,
    /// Whether this member can own partitions.
    pub kind: MemberKind,
    /// The node record of this member, which the placement reads; `None` for routers.
    pub local: Option<NodeRecord>,
    /// Whether this member's data listener speaks HTTP/2, so that routers may multiplex their requests.
    pub multiplexes: bool,
    /// The address of this member's admin listener.
    pub admin: Option<SocketAddr>,
    /// This member's software version, for people.
    pub version: String,
    /// The bootstrap list: the nodes that form the cluster. Empty for a router, a node alone, and a node that joins a
    /// formed cluster.
    pub bootstrap: Vec<NodeId>,
    /// Whether seeds are configured. A node without seeds and without a bootstrap list is a cluster of one.
    pub seeds_configured: bool,
    /// The records that an earlier process got from [`Plane::lasting_records`](super::Plane::lasting_records): key,
    /// version, value.
    pub restored: Vec<(String, u64, Vec<u8>)>,
    /// The bootstrap list that this node's store has accepted, durable before the plane starts. `None` for a router, in
    /// `derived` ownership, and for a node that joins a formed cluster.
    pub binding: Option<Binding>,
    /// The cluster to which this member's data directory belongs. Any other cluster is refused.
    pub cluster_uuid: Option<ClusterUuid>,
    /// The starts that this node's data directory has recorded (`claimed` only). If the group remembers another start
    /// of the store, the directory is an older copy and is refused: [`FatalReason::OlderCopy`](crate::FatalReason).
    /// A readmitted store adds the [`Nonce::refusals`] of its refused starts.
    pub starts: Vec<Nonce>,
    /// How long a node may be away before the desired placement leaves it out, and its partitions are copied to other
    /// nodes (`claimed` only). Range 10 s – 24 h, default [`REPLACE_AFTER_DEFAULT`].
    pub replace_after: Duration,
    /// The rules by which this member searches for others.
    pub search: SearchRules,
    /// How long records must stay unchanged before the placement runs. Range 0–10 s, default [`DEBOUNCE_MIN_DEFAULT`].
    pub debounce_min: Duration,
    /// How long continuous changes can delay the placement. At least `debounce_min`, default [`DEBOUNCE_MAX_DEFAULT`].
    pub debounce_max: Duration,
}

/// The rules by which a member searches for others; all are on by default. Tests switch one off to show its effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SearchRules {
    /// Whether missing nodes are searched for while other members are present.
    pub in_company: bool,
    /// Whether missing nodes are searched for at their last known addresses, and not only at the seeds.
    pub remembered: bool,
    /// Whether a node that remembers its cluster may serve without having found a ready member.
    pub cold_start: bool,
}

impl Default for SearchRules {
    fn default() -> Self {
        Self { in_company: true, remembered: true, cold_start: true }
    }
}

/// The reason why a plane cannot be created. Nothing has happened yet.
#[derive(Debug, Error)]
pub enum PlaneError {
    /// The binding on disk does not fit the options: it is missing, or its node, store, list or contract version
    /// differs.
    #[error("{0}")]
    Binding(String),
    /// The claims of so many partitions do not fit gossip.
    #[error(
        "cluster.partitions is {partitions}, and in claimed ownership it can be at most {CLAIMED_PARTITIONS_MAX}; \
         set it to {CLAIMED_PARTITIONS_MAX} or less"
    )]
    TooManyPartitions {
        /// The configured number.
        partitions: u32,
    },
    /// The node record does not match the member: a node must have one with its own id, a router must have none.
    #[error("the node record and the identity of this member do not belong together: {0}")]
    Identity(String),
    /// The node record is too large for gossip.
    #[error("this member's own record cannot be gossiped: {0}")]
    OwnRecord(String),
    /// A gossip setting is out of range.
    #[error("gossip settings: {0}")]
    Config(String),
}

/// A command of the process to its plane.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    /// Exchange full state with the members at these addresses.
    Join(Vec<SocketAddr>),
    /// Search for members at these addresses, to which the seeds resolve.
    /// [`Plane::poll_seeds`](super::Plane::poll_seeds) asks for this command.
    Seeds(Vec<SocketAddr>),
    /// This member has new addresses.
    Moved(Box<MemberAddresses>),
    /// Leave the gossip group. The node record stays.
    Leave,
    /// Spread a claim that this node's ownership engine decided, or learned from another owner.
    Announce(Arc<Claim>),
    /// Follow a claim that a node attached to its refusal, until gossip confirms it or [`HINT_LIFE`] is over.
    Hint(ClaimHint),
    /// Spread an operator's order about a node. The caller has checked that the order makes sense.
    Order(Order),
    /// Spread whether moves may start.
    Pause(Pause),
    /// Spread the ordered number of copies of each key, in `claimed` ownership. The caller has checked that there are
    /// enough nodes.
    Replicas(ReplicaOrder),
    /// Report whether a keyring from [`Plane::poll_keyring`](super::Plane::poll_keyring) was written to this member's
    /// keyring file. Repeat the command when a later attempt succeeds.
    KeyringKept {
        /// The keyring.
        file: KeyringFile,
        /// Success, or the reason of the failure.
        kept: Result<(), String>,
    },
    /// Publish the start of this process. The nonce must be on disk. A member that is not ready publishes
    /// nothing.
    Started(Nonce),
    /// Make the group refuse the store of this node as an older copy, because its disk was set back.
    RefuseStore(Owner),
    /// Publish the problem of this node's disk, or that there is none any more. During a problem, other owners lead
    /// the node's partitions where they can.
    Impaired(Option<Impairment>),
    /// Publish that this node is stopping, and hand over the partitions that it leads.
    Stopping,
    /// A step in the life of an announced server.
    Companion(CompanionCommand),
}

/// The addresses of a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberAddresses {
    /// The gossip address.
    pub gossip: SocketAddr,
    /// The node record with the listener addresses; `None` for a router.
    pub record: Option<NodeRecord>,
    /// The address of the admin listener.
    pub admin: Option<SocketAddr>,
}

/// A claim that came with a node's refusal (`Ringway-Claim`). It is unverified, so it is only a hint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClaimHint {
    /// The partition.
    pub partition: Partition,
    /// The epoch of the claim.
    pub epoch: Epoch,
    /// The owners, primary first.
    pub owners: Arc<[Owner]>,
}

/// Checks that the options are consistent.
pub(super) fn check(options: &PlaneOptions) -> Result<(), PlaneError> {
    let id = &*options.identity.id;
    NodeId::new(id).map_err(|error| PlaneError::Identity(error.to_string()))?;
    match (options.kind, &options.local) {
        (MemberKind::Node, Some(record)) if record.id.as_str() == id => {}
        (MemberKind::Node, Some(record)) => {
            return Err(PlaneError::Identity(format!("the record is of {}, the member is {id}", record.id)));
        }
        (MemberKind::Node, None) => {
            return Err(PlaneError::Identity(format!("node {id} has no node record")));
        }
        (MemberKind::Router, None) => {}
        (MemberKind::Router, Some(_)) => {
            return Err(PlaneError::Identity(format!("router {id} has a node record")));
        }
    }
    if options.settings.ownership == Ownership::Claimed {
        check_claimed(options)?;
    }
    options.gossip.validate().map_err(|errors| {
        PlaneError::Config(errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))
    })
}

fn check_claimed(options: &PlaneOptions) -> Result<(), PlaneError> {
    let partitions = options.settings.partitions.get();
    if partitions > CLAIMED_PARTITIONS_MAX {
        return Err(PlaneError::TooManyPartitions { partitions });
    }
    let refuse = |text: String| Err(PlaneError::Binding(text));
    let is_founder = !options.bootstrap.is_empty() || !options.seeds_configured;
    match (&options.local, &options.binding) {
        (None, Some(_)) => refuse("a router cannot be bound to a bootstrap list".to_owned()),
        (None, None) => Ok(()),
        (Some(local), None) if is_founder && options.cluster_uuid.is_none() => refuse(format!(
            "node {} has not accepted its bootstrap list: nothing is bound on its disk",
            local.id
        )),
        (Some(_), None) => Ok(()),
        (Some(local), Some(binding)) if (&binding.node, binding.store) != (&local.id, local.store) => {
            refuse(format!(
                "the binding on this disk is of {}:{}, and this node is {}:{}",
                binding.node, binding.store, local.id, local.store
            ))
        }
        (Some(_), Some(binding)) if binding.contract != CONTRACT_VERSION => refuse(format!(
            "this store is bound under version {} of the node contract, and this program speaks version \
             {CONTRACT_VERSION}; use the version that bound it",
            binding.contract
        )),
        (Some(_), Some(binding)) if binding.list.len() > BOOTSTRAP_NODES_MAX => refuse(format!(
            "node.bootstrap names {} nodes, and a cluster forms of at most {BOOTSTRAP_NODES_MAX}; let the others join",
            binding.list.len()
        )),
        // Once the cluster has formed, the list has no effect.
        (Some(_), Some(_)) if !is_founder || options.cluster_uuid.is_some() => Ok(()),
        (Some(local), Some(binding)) => {
            let mut configured = options.bootstrap.clone();
            if configured.is_empty() {
                configured.push(local.id.clone());
            }
            configured.sort();
            configured.dedup();
            if configured == binding.list {
                return Ok(());
            }
            refuse(format!(
                "this store accepted the bootstrap list {}, and it is started with {}: a store accepts one list, \
                 once. Correct node.bootstrap, or start with an empty data_dir (nothing was stored yet)",
                names(&binding.list),
                names(&configured)
            ))
        }
    }
}

/// The ids as text for people.
pub(crate) fn names(ids: &[NodeId]) -> String {
    ids.iter().map(NodeId::as_str).collect::<Vec<_>>().join(", ")
}
