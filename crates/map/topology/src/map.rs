//! The partition map: all claims and the node table. It is immutable.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use xxhash_rust::xxh3::Xxh3;

use crate::ids::{Epoch, NodeId, NodeIndex, Partition, StoreId, ZoneName};
use crate::keyhash::KeyHasher;
use crate::membership::{RingNames, Weight};
use crate::placement::{Placement, fmix64};
use crate::settings::ClusterSettings;
use crate::{NODES_MAX, REPLICAS_MAX};

/// Marks an empty slot of an owner row.
const EMPTY_SLOT: u16 = u16::MAX;

/// The health of a node, according to gossip or health checks. Health affects the choice among owners, never the
/// ownership.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Health {
    /// The node answers probes.
    Alive,
    /// The node did not answer a probe. It may refute the suspicion.
    Suspect,
    /// The suspicion ran out without a refutation. The node may still refute it.
    Dead,
    /// The node has left the group in an orderly way, or its companion has announced its stop. Its record stays until
    /// the node is drained or evicted.
    Left,
    /// Only the node's record is known, from a peer or from disk. The node has not been seen in the group
    /// yet.
    Unknown,
}

impl Health {
    /// Whether the node is known not to run.
    #[must_use]
    pub fn is_down(self) -> bool {
        matches!(self, Self::Dead | Self::Left)
    }
}

/// Whether a node should own partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Phase {
    /// The node is part of the placement.
    Active,
    /// The node is no longer part of the placement. Its partitions move to other nodes.
    Leaving,
}

/// One node of the map: its record and its health.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeEntry {
    /// The node's name.
    pub id: NodeId,
    /// The node's failure zone.
    pub zone: ZoneName,
    /// The node's share of the load, relative to the other nodes.
    pub weight: Weight,
    /// The id of the node's data directory.
    pub store: StoreId,
    /// The address at which the node serves requests.
    pub data: SocketAddr,
    /// The address at which the node serves other nodes; `None` if it has no peer listener.
    pub peer: Option<SocketAddr>,
    /// Whether the node is part of the placement.
    pub phase: Phase,
    /// The node's health, which is not part of the digest.
    pub health: Health,
    /// Whether the node has announced that routers may multiplex their requests to it. Not part of the digest.
    pub multiplexes: bool,
}

/// The owners of one partition, primary first, copied out of a map.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct OwnerRow {
    len: u8,
    nodes: [NodeIndex; REPLICAS_MAX],
}

impl OwnerRow {
    /// The row of these slots. The row ends at the first empty slot.
    #[inline(always)]
    fn of(slots: &[u16]) -> Self {
        let mut row = Self { len: 0, nodes: [NodeIndex(EMPTY_SLOT); REPLICAS_MAX] };
        let mut filled = true;
        for (node, &slot) in row.nodes.iter_mut().zip(slots) {
            filled &= slot != EMPTY_SLOT;
            row.len += u8::from(filled);
            *node = NodeIndex(slot);
        }
        row
    }

    /// The owners, primary first. Empty if the partition has no owner.
    #[must_use]
    #[inline]
    pub fn as_slice(&self) -> &[NodeIndex] {
        &self.nodes[..usize::from(self.len)]
    }

    /// The owner that orders writes.
    #[must_use]
    #[inline]
    pub fn primary(&self) -> Option<NodeIndex> {
        self.as_slice().first().copied()
    }
}

/// The location of a key, according to one map.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Location {
    /// The key's hash.
    pub hash: u64,
    /// The key's partition.
    pub partition: Partition,
    /// The epoch of the partition's claim.
    pub epoch: Epoch,
    /// The partition's owners.
    pub owners: OwnerRow,
}

/// The number of owners in a claim that its [`OwnerRow`] omits or shows wrongly.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MissingOwners {
    /// Number of owners whose node came back with another disk: their copies are lost.
    pub lost: u8,
    /// Number of owners whose node is not known yet.
    pub unknown: u8,
    /// Whether the primary is one of the `lost` owners. The row still names that node as primary.
    pub is_primary_lost: bool,
}

/// Digest of everything in a map that affects routing, except health. Maps with equal digests route equally.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MapDigest(pub u64);

impl std::fmt::Display for MapDigest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The committed owners and epoch of every partition, as one flat table.
///
/// Clones share the table.
///
/// *Cost*: 2 bytes per owner and, while epochs are below 65,536, 2 bytes per partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClaimTable {
    stride: usize,
    owners: Arc<[u16]>,
    epochs: Epochs,
    /// The sum of the hashes of all rows. A change of one row updates it without reading the others.
    sum: u64,
    /// One entry per partition; `None` if no owner is missing. This field affects neither routing nor the digest.
    missing: Option<Arc<[MissingOwners]>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Epochs {
    /// All claims have this epoch.
    Uniform(Epoch),
    Narrow(Arc<[u16]>),
    Wide(Arc<[u64]>),
}

impl ClaimTable {
    /// The table of `derived` ownership: one row of node indexes per partition, all at [`Epoch::DERIVED`].
    ///
    /// Rows longer than [`REPLICAS_MAX`] are cut.
    #[must_use]
    pub fn derived<'a>(stride: usize, rows: impl IntoIterator<Item = &'a [NodeIndex]>) -> Self {
        let stride = stride.clamp(1, REPLICAS_MAX);
        let mut owners = Vec::new();
        for row in rows {
            owners.extend((0..stride).map(|i| row.get(i).map_or(EMPTY_SLOT, |n| n.0)));
        }
        Self::uniform(stride, owners)
    }

    /// Builds a table whose claims all have [`Epoch::DERIVED`].
    fn uniform(stride: usize, owners: Vec<u16>) -> Self {
        let rows = owners.chunks_exact(stride).zip(0..);
        let sum = rows.fold(0, |sum: u64, (row, partition)| {
            sum.wrapping_add(row_hash(Partition(partition), Epoch::DERIVED, row))
        });
        Self { stride, owners: owners.into(), epochs: Epochs::Uniform(Epoch::DERIVED), sum, missing: None }
    }

    /// A table in which every partition is unowned.
    #[must_use]
    pub fn unowned(settings: &ClusterSettings) -> Self {
        Self::derived(usize::from(settings.replicas), (0..settings.partitions.get()).map(|_| [].as_slice()))
    }

    #[inline(always)]
    fn row(&self, partition: Partition) -> OwnerRow {
        // Unrolled for the usual replication factors.
        match self.stride {
            1 => self.row_of::<1>(partition),
            2 => self.row_of::<2>(partition),
            3 => self.row_of::<3>(partition),
            stride => {
                let start = partition.0 as usize * stride;
                OwnerRow::of(self.owners.get(start..start + stride).unwrap_or_default())
            }
        }
    }

    #[inline(always)]
    fn row_of<const STRIDE: usize>(&self, partition: Partition) -> OwnerRow {
        let start = partition.0 as usize * STRIDE;
        let slots = self.owners.get(start..).and_then(<[u16]>::first_chunk::<STRIDE>);
        OwnerRow::of(slots.map_or(&[], <[u16; STRIDE]>::as_slice))
    }

    /// Sets one partition's claim. Owners beyond the replication factor are cut; a partition out of range changes
    /// nothing.
    ///
    /// *Cost*: one row. A shared table is copied first.
    pub fn set(&mut self, partition: Partition, epoch: Epoch, owners: &[NodeIndex]) {
        let old_epoch = self.epoch(partition);
        let start = partition.0 as usize * self.stride;
        let partitions = self.owners.len() / self.stride;
        let Some(row) = Arc::make_mut(&mut self.owners).get_mut(start..start + self.stride) else { return };
        self.sum = self.sum.wrapping_sub(row_hash(partition, old_epoch, row));
        for (index, slot) in row.iter_mut().enumerate() {
            *slot = owners.get(index).map_or(EMPTY_SLOT, |node| node.0);
        }
        self.sum = self.sum.wrapping_add(row_hash(partition, epoch, row));
        self.epochs.set(partition.0 as usize, epoch, partitions);
        self.set_missing(partition, MissingOwners::default());
    }

    /// Records how many owners the row of a partition omits or shows wrongly. [`Self::set`] resets these numbers to
    /// zero.
    ///
    /// *Cost*: 3 bytes for every partition, as soon as one partition has a missing owner.
    pub fn set_missing(&mut self, partition: Partition, missing: MissingOwners) {
        if self.missing.is_none() && missing == MissingOwners::default() {
            return;
        }
        let partitions = self.owners.len() / self.stride;
        let all = self.missing.get_or_insert_with(|| vec![MissingOwners::default(); partitions].into());
        if let Some(slot) = Arc::make_mut(all).get_mut(partition.0 as usize) {
            *slot = missing;
        }
    }

    /// Size of the owners and epochs, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let epochs = match &self.epochs {
            Epochs::Uniform(_) => 0,
            Epochs::Narrow(epochs) => size_of_val(&**epochs),
            Epochs::Wide(epochs) => size_of_val(&**epochs),
        };
        size_of_val(&*self.owners) + epochs
    }

    #[inline]
    fn epoch(&self, partition: Partition) -> Epoch {
        let index = partition.0 as usize;
        match &self.epochs {
            Epochs::Uniform(epoch) => *epoch,
            Epochs::Narrow(epochs) => Epoch(epochs.get(index).copied().unwrap_or_default().into()),
            Epochs::Wide(epochs) => Epoch(epochs.get(index).copied().unwrap_or_default()),
        }
    }
}

/// The hash that one claim adds to the digest of a table.
fn row_hash(partition: Partition, epoch: Epoch, owners: &[u16]) -> u64 {
    let claim = fmix64(fmix64(u64::from(partition.0) + 1) ^ epoch.0);
    owners.iter().fold(claim, |hash, &owner| fmix64(hash ^ (u64::from(owner) + 1)))
}

impl Epochs {
    /// Sets one epoch. If the epoch does not fit, the table changes to a wider form. It never changes back.
    fn set(&mut self, index: usize, epoch: Epoch, partitions: usize) {
        let narrow = u16::try_from(epoch.0);
        if let Self::Uniform(all) = *self {
            if all == epoch {
                return;
            }
            *self = match u16::try_from(all.0) {
                Ok(all) if narrow.is_ok() => Self::Narrow(vec![all; partitions].into()),
                _ => Self::Wide(vec![all.0; partitions].into()),
            };
        }
        if let (Self::Narrow(epochs), Err(_)) = (&*self, narrow) {
            *self = Self::Wide(epochs.iter().map(|&epoch| epoch.into()).collect());
        }
        match (self, narrow) {
            (Self::Narrow(epochs), Ok(narrow)) => Arc::make_mut(epochs)[index] = narrow,
            (Self::Wide(epochs), _) => Arc::make_mut(epochs)[index] = epoch.0,
            (Self::Uniform(_) | Self::Narrow(_), _) => {}
        }
    }
}

/// All claims and the node table. Immutable; published whole through [`crate::SnapshotCell`].
#[derive(Debug, Clone)]
pub struct Map {
    settings: Arc<ClusterSettings>,
    hasher: KeyHasher,
    claims: ClaimTable,
    nodes: Arc<[NodeEntry]>,
    ring_names: Arc<RingNames>,
    host_names: Arc<BTreeMap<NodeId, String>>,
    /// By partition. Empty if no partition has one.
    stand_ins: Arc<[u16]>,
    /// Digest of the settings and the node table.
    nodes_digest: u64,
    digest: MapDigest,
}

impl Map {
    /// Builds a map of `nodes`, in ascending order of id, and of `claims` whose indexes point into them.
    ///
    /// *Invariant*: at most [`NODES_MAX`] nodes; node indexes in `claims` are below `nodes.len()`.
    #[must_use]
    pub fn new(settings: Arc<ClusterSettings>, nodes: Vec<NodeEntry>, claims: Arc<ClaimTable>) -> Self {
        debug_assert!(nodes.len() <= NODES_MAX);
        debug_assert!(nodes.is_sorted_by(|a, b| a.id < b.id), "nodes ascend by id, each once");
        debug_assert!(claims.owners.iter().all(|&n| n == EMPTY_SLOT || usize::from(n) < nodes.len()));
        let nodes_digest = nodes_digest(&settings, &nodes);
        Self {
            hasher: KeyHasher::new(&settings),
            settings,
            digest: digest(nodes_digest, &claims),
            claims: (*claims).clone(),
            nodes: nodes.into(),
            ring_names: Arc::default(),
            host_names: Arc::default(),
            stand_ins: Arc::default(),
            nodes_digest,
        }
    }

    /// Builds the map of `derived` ownership, in which every partition is owned by the nodes of its
    /// placement.
    ///
    /// `nodes` may be in any order, and may contain leaving nodes, which the placement does not know.
    ///
    /// *Invariant*: every node of the placement is among `nodes`. A node that is missing there owns nothing in the map.
    #[must_use]
    pub fn derived(settings: Arc<ClusterSettings>, mut nodes: Vec<NodeEntry>, placement: &Placement) -> Self {
        nodes.sort_by(|a, b| a.id.cmp(&b.id));
        let position = |id: &NodeId| nodes.binary_search_by(|node| node.id.cmp(id)).ok();
        let index_of: Vec<u16> = placement
            .membership()
            .nodes()
            .iter()
            .map(|node| position(&node.id).map_or(EMPTY_SLOT, |at| at as u16))
            .collect();
        debug_assert!(!index_of.contains(&EMPTY_SLOT), "the node table holds every node of the placement");
        let stride = usize::from(settings.replicas).clamp(1, REPLICAS_MAX);
        let mut owners = vec![EMPTY_SLOT; settings.partitions.get() as usize * stride];
        for (row, desired) in owners.chunks_exact_mut(stride).zip(placement.rows()) {
            let known =
                desired.iter().map(|node| index_of[usize::from(node.0)]).filter(|&node| node != EMPTY_SLOT);
            for (slot, node) in row.iter_mut().zip(known) {
                *slot = node;
            }
        }
        Self::new(settings, nodes, Arc::new(ClaimTable::uniform(stride, owners)))
            .with_ring_names(placement.membership().ring_names().clone())
    }

    /// The same map with ring names: the texts that another proxy's ring hashes for the nodes. The claims stay
    /// unchanged, because they were already computed from these names.
    #[must_use]
    pub fn with_ring_names(mut self, names: RingNames) -> Self {
        self.ring_names = Arc::new(names);
        self
    }

    /// The same map with another claim for one partition; see [`Self::with_claims`].
    #[must_use]
    pub fn with_claim(&self, partition: Partition, epoch: Epoch, owners: &[NodeIndex]) -> Self {
        self.with_claims([(partition, epoch, owners)])
    }

    /// The same map with other claims for these partitions.
    ///
    /// Owners beyond the replication factor are cut. A partition out of range changes nothing.
    ///
    /// *Invariant*: node indexes are below `nodes.len()`.
    ///
    /// *Cost*: one copy of the claim table, and the change of one row per claim. The digest is updated from
    /// the changed rows.
    #[must_use]
    pub fn with_claims<'a>(
        &self,
        changed: impl IntoIterator<Item = (Partition, Epoch, &'a [NodeIndex])>,
    ) -> Self {
        let mut claims = self.claims.clone();
        for (partition, epoch, owners) in changed {
            debug_assert!(owners.iter().all(|owner| usize::from(owner.0) < self.nodes.len()));
            claims.set(partition, epoch, owners);
        }
        Self { digest: digest(self.nodes_digest, &claims), claims, ..self.clone() }
    }

    /// The same map with the missing owners of these partitions.
    #[must_use]
    pub fn with_missing_owners(
        mut self,
        missing: impl IntoIterator<Item = (Partition, MissingOwners)>,
    ) -> Self {
        missing.into_iter().for_each(|(partition, missing)| self.claims.set_missing(partition, missing));
        self
    }

    /// The map of a member that knows no node yet.
    #[must_use]
    pub fn empty(settings: Arc<ClusterSettings>) -> Self {
        let claims = Arc::new(ClaimTable::unowned(&settings));
        Self::new(settings, Vec::new(), claims)
    }

    /// A map without nodes and without a table of owners, which takes next to no memory. Keys can be located in it. Only for
    /// `derived` ownership, where a later map replaces it whole.
    #[must_use]
    pub fn without_table(settings: Arc<ClusterSettings>) -> Self {
        let stride = usize::from(settings.replicas).clamp(1, REPLICAS_MAX);
        Self::new(settings, Vec::new(), Arc::new(ClaimTable::uniform(stride, Vec::new())))
    }

    /// The same map with the host names of its nodes, which TLS verifies. Host names do not affect routing, so the
    /// digest stays the same.
    #[must_use]
    pub fn with_host_names(self, names: BTreeMap<NodeId, String>) -> Self {
        Self { host_names: Arc::new(names), ..self }
    }

    /// The same claims and nodes with new health. The claim table is shared.
    #[must_use]
    pub fn with_health(&self, mut health: impl FnMut(&NodeEntry) -> Health) -> Self {
        let nodes = self.nodes.iter().map(|n| NodeEntry { health: health(n), ..n.clone() }).collect();
        Self { nodes, ..self.clone() }
    }

    /// The same map with a new [`NodeEntry::multiplexes`] for each node.
    #[must_use]
    pub fn with_multiplexing(mut self, multiplexes: impl Fn(&NodeId) -> bool) -> Self {
        let entry = |node: &NodeEntry| NodeEntry { multiplexes: multiplexes(&node.id), ..node.clone() };
        self.nodes = self.nodes.iter().map(entry).collect();
        self
    }

    /// The same map, in which the primaries of `others` stand in for each primary that `is_absent`. Like health,
    /// stand-ins are no part of the digest.
    #[must_use]
    pub fn with_stand_ins(&self, others: &ClaimTable, is_absent: impl Fn(NodeIndex) -> bool) -> Self {
        let stand_in = |partition| {
            let absent = self.owners(partition).primary().filter(|owner| is_absent(*owner));
            absent.and_then(|_| others.row(partition).primary()).map_or(EMPTY_SLOT, |node| node.0)
        };
        Self { stand_ins: self.partitions().map(stand_in).collect(), ..self.clone() }
    }

    /// For a partition whose primary does not serve: its primary among the backends that serve.
    #[must_use]
    pub fn stand_in(&self, partition: Partition) -> Option<NodeIndex> {
        self.stand_ins.get(partition.0 as usize).copied().filter(|node| *node != EMPTY_SLOT).map(NodeIndex)
    }

    /// The location of a key.
    ///
    /// *Cost*: one hash and two dependent loads; no allocation.
    #[must_use]
    #[inline(always)]
    pub fn locate(&self, key: &[u8]) -> Location {
        let hash = self.hasher.hash(key);
        let partition = self.hasher.partition_of(hash);
        Location { hash, partition, epoch: self.claims.epoch(partition), owners: self.claims.row(partition) }
    }

    /// The owners of a partition, primary first. Empty for a partition out of range.
    #[must_use]
    #[inline]
    pub fn owners(&self, partition: Partition) -> OwnerRow {
        self.claims.row(partition)
    }

    /// The epoch of a partition's claim.
    #[must_use]
    #[inline]
    pub fn epoch(&self, partition: Partition) -> Epoch {
        self.claims.epoch(partition)
    }

    /// The number of owners in a partition's claim that its [`OwnerRow`] omits or shows wrongly.
    #[must_use]
    pub fn missing_owners(&self, partition: Partition) -> MissingOwners {
        let all = self.claims.missing.as_ref();
        all.and_then(|all| all.get(partition.0 as usize)).copied().unwrap_or_default()
    }

    /// A node by its index in *this* map.
    #[must_use]
    #[inline]
    pub fn node(&self, index: NodeIndex) -> Option<&NodeEntry> {
        self.nodes.get(usize::from(index.0))
    }

    /// A node and its index by id.
    #[must_use]
    pub fn node_by_id(&self, id: &NodeId) -> Option<(NodeIndex, &NodeEntry)> {
        let at = self.nodes.binary_search_by(|n| n.id.cmp(id)).ok()?;
        Some((NodeIndex(at as u16), &self.nodes[at]))
    }

    /// The node table, in ascending order of id. The positions are the node indexes.
    #[must_use]
    pub fn nodes(&self) -> &[NodeEntry] {
        &self.nodes
    }

    /// The ring names of the nodes for which one was given: the texts that another proxy's ring hashes.
    #[must_use]
    pub fn ring_names(&self) -> &RingNames {
        &self.ring_names
    }

    /// The host name under which a node is listed; `None` if only its address is known.
    #[must_use]
    pub fn host_name(&self, id: &NodeId) -> Option<&str> {
        self.host_names.get(id).map(String::as_str)
    }

    /// The host names of all nodes that have one.
    #[must_use]
    pub fn host_names(&self) -> &BTreeMap<NodeId, String> {
        &self.host_names
    }

    /// All claims.
    #[must_use]
    pub fn claims(&self) -> &ClaimTable {
        &self.claims
    }

    /// The settings of this map.
    #[must_use]
    pub fn settings(&self) -> &ClusterSettings {
        &self.settings
    }

    /// All partitions, ascending.
    pub fn partitions(&self) -> impl Iterator<Item = Partition> + use<> {
        (0..self.settings.partitions.get()).map(Partition)
    }

    /// Digest of everything that affects routing, except health.
    #[must_use]
    pub fn digest(&self) -> MapDigest {
        self.digest
    }
}

fn nodes_digest(settings: &ClusterSettings, nodes: &[NodeEntry]) -> u64 {
    let mut hash = Xxh3::new();
    hash.update(settings.terms().as_bytes());
    for node in nodes {
        let NodeEntry { id, zone, weight, store, data, peer, phase, health: _, multiplexes: _ } = node;
        hash.update(format!("{id} {zone} {} {store} {data} {peer:?} {phase:?}\n", weight.get()).as_bytes());
    }
    hash.digest()
}

fn digest(nodes_digest: u64, claims: &ClaimTable) -> MapDigest {
    MapDigest(fmix64(nodes_digest ^ fmix64(claims.sum)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::{Membership, PlacementNode};
    use crate::placement::PlacementParams;
    use crate::settings::PartitionCount;

    fn settings(replicas: u8) -> Arc<ClusterSettings> {
        let settings = ClusterSettings::new("shop".parse().unwrap(), PartitionCount::new(64).unwrap());
        Arc::new(ClusterSettings { replicas, ..settings })
    }

    fn entry(name: &str, phase: Phase) -> NodeEntry {
        NodeEntry {
            id: name.parse().unwrap(),
            zone: "z".parse().unwrap(),
            weight: Weight::ONE,
            store: StoreId(7),
            data: "127.0.0.1:80".parse().unwrap(),
            peer: None,
            phase,
            health: Health::Alive,
            multiplexes: false,
        }
    }

    fn placement(settings: &ClusterSettings, nodes: &[NodeEntry]) -> Placement {
        let active = nodes.iter().filter(|node| node.phase == Phase::Active);
        let members =
            active.map(|n| PlacementNode { id: n.id.clone(), zone: n.zone.clone(), weight: n.weight });
        Placement::whole(PlacementParams::from(settings), &Membership::new(members))
    }

    #[test]
    fn partition_map_owners_match_a_placement_without_the_leaving_nodes() {
        for replicas in 1..=5 {
            let settings = settings(replicas);
            // The list is not in order, and has leaving nodes between the others.
            let nodes: Vec<NodeEntry> = ["d", "b", "e", "a", "c"]
                .iter()
                .map(|&name| entry(name, if "bd".contains(name) { Phase::Leaving } else { Phase::Active }))
                .collect();
            let placement = placement(&settings, &nodes);
            let map = Map::derived(Arc::clone(&settings), nodes, &placement);
            for partition in map.partitions() {
                let owners = map.owners(partition);
                let ids: Vec<&NodeId> =
                    owners.as_slice().iter().map(|&at| &map.node(at).unwrap().id).collect();
                let desired: Vec<&NodeId> =
                    placement.owners(partition).iter().map(|&at| placement.node_id(at).unwrap()).collect();
                assert_eq!(ids, desired);
                assert_eq!(map.epoch(partition), Epoch::DERIVED);
            }
            assert_eq!(map.owners(Partition(64)).as_slice(), [], "out of range");
        }
    }

    #[test]
    fn ownership_claim_changes_only_its_partition_and_the_map_digest() {
        let settings = settings(3);
        let nodes: Vec<NodeEntry> =
            ["a", "b", "c", "d"].iter().map(|name| entry(name, Phase::Active)).collect();
        let before = Map::derived(Arc::clone(&settings), nodes.clone(), &placement(&settings, &nodes));
        let mut map = before.clone();
        // The table changes from one epoch for all to 16 bits each, then to 64 bits each.
        for (epoch, owners) in [(5, vec![2, 0]), (70_000, vec![3, 1, 0]), (6, vec![]), (u64::MAX, vec![1])] {
            let owners: Vec<NodeIndex> = owners.into_iter().map(NodeIndex).collect();
            let changed = map.with_claim(Partition(9), Epoch(epoch), &owners);
            assert_ne!(changed.digest(), map.digest());
            assert_eq!(changed.owners(Partition(9)).as_slice(), owners);
            assert_eq!(changed.epoch(Partition(9)), Epoch(epoch));
            for partition in changed.partitions().filter(|partition| partition.0 != 9) {
                assert_eq!(changed.owners(partition), before.owners(partition));
                assert_eq!(changed.epoch(partition), Epoch::DERIVED);
            }
            map = changed;
        }
        let out_of_range = map.with_claim(Partition(64), Epoch(1), &[NodeIndex(0)]);
        assert_eq!(out_of_range.digest(), map.digest());
        assert_ne!(before.owners(Partition(9)), map.owners(Partition(9)), "the first map is unchanged");
    }

    #[test]
    fn map_digest_depends_on_claims_and_not_on_their_order() {
        let settings = settings(2);
        let nodes: Vec<NodeEntry> = ["a", "b", "c"].iter().map(|name| entry(name, Phase::Active)).collect();
        let base = Map::new(Arc::clone(&settings), nodes.clone(), Arc::new(ClaimTable::unowned(&settings)));
        let [a, b, c] = [0, 1, 2].map(NodeIndex);
        let claims = [
            (Partition(3), Epoch(2), [a, b]),
            (Partition(4), Epoch(2), [b, a]),
            (Partition(63), Epoch(70_000), [c, a]),
        ];
        let rows = |claims: &[(Partition, Epoch, [NodeIndex; 2])]| {
            base.with_claims(claims.iter().map(|(p, e, row)| (*p, *e, row.as_slice()))).digest()
        };
        let digest_at_once = rows(&claims);
        let one_by_one = claims.iter().rev().fold(base.clone(), |map, (partition, epoch, row)| {
            // Sets another claim first, which must leave no trace in the digest.
            map.with_claim(*partition, Epoch(1), &[c]).with_claim(*partition, *epoch, row)
        });
        assert_eq!(one_by_one.digest(), digest_at_once);

        let mut seen = vec![digest_at_once, base.digest()];
        let mut swapped = claims;
        (swapped[0].2, swapped[1].2) = (claims[1].2, claims[0].2);
        seen.push(rows(&swapped));
        for (at, change) in [(0, (Partition(5), Epoch(2), [a, b])), (1, (Partition(4), Epoch(3), [b, a]))] {
            let mut changed = claims;
            changed[at] = change;
            seen.push(rows(&changed));
        }
        let distinct: std::collections::BTreeSet<_> = seen.iter().collect();
        assert_eq!(distinct.len(), seen.len(), "{seen:?}");
    }

    #[test]
    fn map_digest_covers_node_addresses_but_not_health() {
        let settings = settings(1);
        let nodes = vec![entry("a", Phase::Active)];
        let placement = placement(&settings, &nodes);
        let map = Map::derived(Arc::clone(&settings), nodes.clone(), &placement);
        let unhealthy = map.with_health(|_| Health::Dead);
        assert_eq!(unhealthy.nodes()[0].health, Health::Dead);
        assert_eq!(unhealthy.digest(), map.digest());
        let moved = NodeEntry { data: "127.0.0.1:81".parse().unwrap(), ..nodes[0].clone() };
        assert_ne!(Map::derived(settings, vec![moved], &placement).digest(), map.digest());
    }
}
