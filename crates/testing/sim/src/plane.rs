//! The control plane of one member of a simulated cluster, and the state that it stores on disk.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use ringway_choice::{Access, HealthView, NodeLoads, PickContext, PickOutcome, TriedOwners, pick};
use ringway_control::plane::SearchRules;
use ringway_control::records::Binding;
use ringway_control::{MemberKind, NodeRecord, Plane, PlaneOptions};
use ringway_gossip::{Config, Identity, Keyring};
use ringway_topology::settings::CONTRACT_VERSION;
use ringway_topology::{
    ClusterSettings, ClusterUuid, Map, NodeId, NodeIndex, Owner, Partition, Phase, Weight, ZoneName,
};

use crate::network::ProcessIndex;
use crate::node::node_name;
use crate::rng::Rng;
use crate::router::Wanted;

/// Options of a cluster with control planes.
#[derive(Debug, Clone)]
pub struct ClusterOptions {
    /// Settings that all members share.
    pub settings: ClusterSettings,
    /// Nodes with an index below this form the cluster; the others join later.
    pub founders: usize,
    /// How long a node may be away before other nodes replace it as an owner.
    pub replace_after: Duration,
    /// Timers of gossip.
    pub gossip: Config,
    /// Which ways of finding lost members are enabled. A test disables one to show that it is needed.
    pub search: SearchRules,
}

/// The network address of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberAddress {
    /// Index of the process.
    pub index: ProcessIndex,
    /// Number of restarts at another address.
    pub address_changes: u8,
}

impl MemberAddress {
    /// Its gossip address.
    #[must_use]
    pub fn address(self) -> SocketAddr {
        SocketAddr::from(([10, 0, self.address_changes, self.index as u8], 7946))
    }

    /// The member that has, or had, a gossip address.
    #[must_use]
    pub fn of(address: SocketAddr) -> Option<Self> {
        match address.ip() {
            IpAddr::V4(ip) => {
                let [_, _, address_changes, index] = ip.octets();
                Some(Self { index: index.into(), address_changes })
            }
            IpAddr::V6(_) => None,
        }
    }
}

/// A gossip message between two members.
#[derive(Debug, Clone)]
pub enum Packet {
    /// A datagram: it may be lost, duplicated or late.
    Datagram(Vec<u8>),
    /// A request that opens a stream.
    Request(Vec<u8>),
    /// The response on that stream.
    Response(Vec<u8>),
}

/// State that the data directory keeps for the control plane.
#[derive(Debug, Clone, Default)]
pub struct RetainedState {
    /// The accepted bootstrap list, bound to this node.
    pub binding: Option<Binding>,
    /// Id of the cluster that was formed or joined.
    pub cluster: Option<ClusterUuid>,
    /// Gossip records that outlive a restart.
    pub records: Vec<(String, u64, Vec<u8>)>,
}

/// A running control plane.
#[derive(Debug)]
pub struct RunningPlane {
    /// The plane.
    pub plane: Plane,
    /// The map that the plane published last.
    pub map: Arc<Map>,
}

impl RunningPlane {
    /// Starts a plane without any known members.
    ///
    /// # Errors
    /// The options contradict each other.
    pub fn start(options: PlaneOptions, now: Duration) -> Result<Self, String> {
        let plane = Plane::new(options, now).map_err(|error| error.to_string())?;
        let map = Arc::clone(plane.map());
        Ok(Self { plane, map })
    }

    /// Returns the node that the production router would choose.
    #[must_use]
    pub fn pick(&self, now: Duration, rng: &mut Rng, partition: Partition, wanted: Wanted) -> Option<NodeId> {
        let owners = self.map.owners(partition);
        let context = PickContext {
            map: &self.map,
            owners: owners.as_slice(),
            access: match wanted {
                Wanted::Write(_) => Access::Write,
                Wanted::Read(_) => Access::ReadPrimary,
                Wanted::ReadAny(_) => Access::ReadAny,
            },
            health: HealthView::of(&self.map),
            tried: TriedOwners::default(),
            zone: None,
            now,
            coin: rng.next_u64(),
        };
        match pick(&context, &NoLoads) {
            PickOutcome::Owner { node, .. } => Some(self.map.node(node)?.id.clone()),
            PickOutcome::NoOwner | PickOutcome::NoLiveOwner => None,
        }
    }
}

/// Reports no load and no ejected node.
struct NoLoads;

impl NodeLoads for NoLoads {
    fn outstanding(&self, _: NodeIndex) -> u32 {
        0
    }

    fn admits(&self, _: NodeIndex, _: Duration) -> bool {
        true
    }
}

/// Options of a node's plane for its next start. On the first start, the accepted bootstrap list is stored in
/// `retained`.
pub(crate) fn node_plane_options(
    cluster: &ClusterOptions,
    owner: &Owner,
    member_address: MemberAddress,
    generation: u64,
    seed: u64,
    retained: &mut RetainedState,
) -> PlaneOptions {
    let founders: Vec<NodeId> = (0..cluster.founders).map(node_name).collect();
    let record = record(owner, member_address);
    // A founder that has lost its disk joins the existing cluster like any new node.
    let is_founder = member_address.index < cluster.founders && owner.store.0 >> 64 == 0;
    if is_founder && retained.binding.is_none() {
        let binding = Binding {
            node: owner.node.clone(),
            store: owner.store,
            zone: record.zone.clone(),
            weight: record.weight,
            list: founders.clone(),
            contract: CONTRACT_VERSION,
        };
        retained.binding = Some(binding.canonical());
    }
    PlaneOptions {
        kind: MemberKind::Node,
        local: Some(record),
        bootstrap: if is_founder { founders } else { Vec::new() },
        binding: retained.binding.clone(),
        cluster_uuid: retained.cluster,
        restored: retained.records.clone(),
        ..member_plane(cluster, owner.node.as_str(), member_address, generation, seed)
    }
}

/// Options of a router's plane for its next start.
#[must_use]
pub(crate) fn router_plane_options(
    cluster: &ClusterOptions,
    index: ProcessIndex,
    generation: u64,
    seed: u64,
) -> PlaneOptions {
    member_plane(cluster, &format!("r{index}"), MemberAddress { index, address_changes: 0 }, generation, seed)
}

fn member_plane(
    cluster: &ClusterOptions,
    id: &str,
    member_address: MemberAddress,
    generation: u64,
    seed: u64,
) -> PlaneOptions {
    PlaneOptions {
        settings: cluster.settings.clone(),
        gossip: cluster.gossip.clone(),
        identity: Identity { id: id.into(), generation, addr: member_address.address() },
        keyring: Keyring::none(),
        adopts_partitions: false,
        keyring_on_disk: None,
        seed,
        kind: MemberKind::Router,
        local: None,
        admin: None,
        version: "sim".to_owned(),
        bootstrap: Vec::new(),
        seeds_configured: true,
        restored: Vec::new(),
        binding: None,
        cluster_uuid: None,
        starts: Vec::new(),
        replace_after: cluster.replace_after,
        search: cluster.search,
        debounce_min: ringway_control::plane::DEBOUNCE_MIN_DEFAULT,
        debounce_max: ringway_control::plane::DEBOUNCE_MAX_DEFAULT,
        multiplexes: false,
    }
}

fn record(owner: &Owner, member_address: MemberAddress) -> NodeRecord {
    #[expect(clippy::expect_used, reason = "a letter and digits are a name")]
    let zone = ZoneName::new(&format!("z{}", member_address.index % 3)).expect("a name");
    NodeRecord {
        id: owner.node.clone(),
        zone,
        weight: Weight::ONE,
        store: owner.store,
        data: SocketAddr::from((member_address.address().ip(), 8080)),
        peer: Some(SocketAddr::from((member_address.address().ip(), 8082))),
        phase: Phase::Active,
    }
}
