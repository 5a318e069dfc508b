//! The input of the placement: the nodes that may own partitions.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use crate::ids::{NodeId, ZoneName};
use crate::map::NodeEntry;
use crate::placement::fmix64;
use crate::settings::Algorithm;

/// The share of the load that a node takes relative to the others, 1 to 1,000.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Weight(u32);

impl Weight {
    /// The weight of a node without a configured one.
    pub const ONE: Self = Self(1);
    /// Largest weight.
    pub const MAX: u32 = 1_000;
    /// `None` unless 1 ≤ `weight` ≤ 1,000. Zero is not a weight. To take all partitions from a node, drain it.
    #[must_use]
    pub fn new(weight: u32) -> Option<Self> {
        (1..=Self::MAX).contains(&weight).then_some(Self(weight))
    }

    /// The weight as a number.
    #[must_use]
    pub fn get(self) -> u32 {
        self.0
    }
}

/// One node, as the placement reads it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PlacementNode {
    /// The node's name.
    pub id: NodeId,
    /// The node's failure zone.
    pub zone: ZoneName,
    /// The node's weight.
    pub weight: Weight,
}

/// The set of nodes that may own partitions, in ascending order of id, each id once.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct Membership {
    nodes: Vec<PlacementNode>,
    /// Empty unless the placement uses [another proxy's ring](crate::ProxyRing).
    ring_names: RingNames,
}

/// Ring names by node id: the text that another proxy's ring hashes for a node, such as `10.0.0.1:8080`, a
/// name or a number.
pub type RingNames = BTreeMap<NodeId, Arc<str>>;

impl Membership {
    /// Builds the canonical set. If two entries have the same id, the one with the greater (zone, weight) is used, so
    /// that the order of the entries does not matter.
    #[must_use]
    pub fn new(nodes: impl IntoIterator<Item = PlacementNode>) -> Self {
        let mut nodes: Vec<_> = nodes.into_iter().collect();
        nodes.sort();
        nodes.reverse();
        nodes.dedup_by(|later, kept| later.id == kept.id);
        nodes.reverse();
        Self { nodes, ring_names: RingNames::new() }
    }

    /// The same set with ring names, the texts that another proxy's ring hashes. For a node without a ring name, the
    /// ring hashes its id. Names of nodes outside the set are dropped.
    #[must_use]
    pub fn with_ring_names(mut self, names: impl IntoIterator<Item = (NodeId, Arc<str>)>) -> Self {
        let known = names.into_iter().filter(|(id, _)| self.position(id).is_ok()).collect();
        self.ring_names = known;
        self
    }

    /// The set of nodes of a map, each with the given weight.
    ///
    /// For another proxy's ring, a node that is not in `names` is hashed by its address; see
    /// [`ProxyRing::default_name`](crate::ProxyRing::default_name).
    #[must_use]
    pub fn of_entries<'a>(
        algorithm: Algorithm,
        names: &RingNames,
        nodes: impl IntoIterator<Item = (&'a NodeEntry, Weight)>,
    ) -> Self {
        let mut ring_names = RingNames::new();
        let mut add = |(node, weight): (&NodeEntry, Weight)| {
            if let Some(ring) = algorithm.ring() {
                let default = || ring.default_name(node.data).map(Arc::from);
                let name = names.get(&node.id).cloned().or_else(default);
                ring_names.extend(name.map(|name| (node.id.clone(), name)));
            }
            PlacementNode { id: node.id.clone(), zone: node.zone.clone(), weight }
        };
        let nodes: Vec<PlacementNode> = nodes.into_iter().map(&mut add).collect();
        Self::new(nodes).with_ring_names(ring_names)
    }

    /// The ring names given to [`with_ring_names`](Self::with_ring_names).
    #[must_use]
    pub fn ring_names(&self) -> &RingNames {
        &self.ring_names
    }

    /// The text that another proxy's ring hashes for a node.
    #[must_use]
    pub fn ring_name<'a>(&'a self, node: &'a PlacementNode) -> &'a str {
        self.ring_names.get(&node.id).map_or(node.id.as_str(), |name| name)
    }

    /// The nodes in ascending order of id.
    #[must_use]
    pub fn nodes(&self) -> &[PlacementNode] {
        &self.nodes
    }

    /// The first `count` nodes.
    #[must_use]
    pub fn first(&self, count: usize) -> Self {
        let nodes = self.nodes[..count.min(self.nodes.len())].to_vec();
        Self { nodes, ring_names: self.ring_names.clone() }
    }

    /// The position of the node with this id.
    pub fn position(&self, id: &NodeId) -> Result<usize, usize> {
        self.nodes.binary_search_by(|node| node.id.cmp(id))
    }

    /// The set with `node` added, or replaced if the id exists.
    #[must_use]
    pub fn with(&self, node: PlacementNode) -> Self {
        let mut nodes = self.nodes.clone();
        match self.position(&node.id) {
            Ok(index) => nodes[index] = node,
            Err(index) => nodes.insert(index, node),
        }
        Self { nodes, ring_names: self.ring_names.clone() }
    }

    /// The set without the node of this id.
    #[must_use]
    pub fn without(&self, id: &NodeId) -> Self {
        let nodes = self.nodes.iter().filter(|node| node.id != *id).cloned().collect();
        let mut ring_names = self.ring_names.clone();
        ring_names.remove(id);
        Self { nodes, ring_names }
    }

    /// Digest of the canonical set. Sets with equal digests give equal placements under equal settings.
    ///
    /// Starting from 0, for each node in ascending order of id, `d = fmix64(d ^ xxh3_64("id zone weight"))`. If a node
    /// has a ring name, a space and that name follow its weight in the hashed text.
    #[must_use]
    pub fn digest(&self) -> MembershipDigest {
        MembershipDigest(self.nodes.iter().fold(0, |digest, node| {
            let mut line = format!("{} {} {}", node.id, node.zone, node.weight.get());
            if let Some(name) = self.ring_names.get(&node.id) {
                line.extend([" ", name]);
            }
            fmix64(digest ^ xxh3_64(line.as_bytes()))
        }))
    }
}

/// Digest of a [`Membership`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MembershipDigest(pub u64);

impl fmt::Display for MembershipDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}
