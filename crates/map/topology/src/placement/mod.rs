//! The placement: a pure function from the membership to the desired owners of every partition, in integers only.
//!
//! The same set of nodes gives the same owners on every platform, in whatever order the nodes became known, and whether
//! the placement was built [whole](Placement::whole) or [updated](Placement::update) node by node. `docs/internals/placement.md`
//! has the rules in full, for implementations in other languages. `tests/reference/placement.py` is such an
//! implementation, and a test compares its results with those of this module.
//!
//! The modules in the order of their work:
//!
//! | module | what it does |
//! |---|---|
//! | `shares` | computes the fair share and the caps of every node |
//! | `score`, `tokens` | rank the nodes for a partition |
//! | `shortlist` | stores the best few nodes of every partition |
//! | `fill` | assigns copies and primaries within the caps |
//! | `backups` | chooses the second owner of every partition |
//! | `rings` | places partitions as another proxy's ring does, without the modules above |
//!
//! *Source*: weighted rendezvous (Thaler and Ravishankar 1998; Schindelhauer and Schomaker 2005) or the ring of Karger
//! et al. 1997, each with bounded loads (Mirrokni, Thorup and Zadimoghaddam 2018). *Deviations*: equal arcs of the ring
//! are assigned instead of keys, so that the result is a table, and primaries have caps of their own.

mod backups;
mod fill;
mod log2_table;
mod rings;
mod score;
mod shares;
mod shortlist;
mod tokens;

use std::fmt;

use crate::ids::{NodeId, NodeIndex, Partition};
use crate::membership::Membership;
use crate::settings::{Algorithm, ClusterSettings, PartitionCount};
use crate::{NODES_MAX, REPLICAS_MAX};

pub use rings::{RING_NAME_BYTES_MAX, RING_POINTS_MAX, RingNameError, ServerRing};
pub(crate) use score::fmix64;
use shares::Shares;
use shortlist::Shortlists;
pub use tokens::TokenRing;

/// Largest number of changed nodes for which [`Placement::update`] reuses the stored rankings. If more nodes change, it
/// computes the whole placement again.
const CHANGES_MAX: usize = 16;

/// The settings that the placement depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct PlacementParams {
    /// Q, the number of partitions.
    pub partitions: PartitionCount,
    /// Owners per partition, 1 to [`REPLICAS_MAX`]. A value outside this range is clamped.
    pub replicas: u8,
    /// ε of the caps, in parts per million.
    pub epsilon_ppm: u32,
    /// How partitions rank the nodes.
    pub algorithm: Algorithm,
}

impl From<&ClusterSettings> for PlacementParams {
    fn from(settings: &ClusterSettings) -> Self {
        Self {
            partitions: settings.partitions,
            replicas: settings.replicas,
            epsilon_ppm: settings.epsilon_ppm,
            algorithm: settings.algorithm,
        }
    }
}

/// The desired owners of every partition.
///
/// *Invariant*: the owners of a partition are distinct nodes. Their number is the replication factor, or the number of
/// nodes if that is smaller. The owners are spread over as many zones, and as evenly, as the nodes allow, and no node
/// exceeds its caps unless [`overflows`](Self::overflows) counts it. The [ring of another proxy](Algorithm::Ring)
/// ignores zones and caps.
#[derive(Debug, Clone)]
pub struct Placement {
    params: PlacementParams,
    membership: Membership,
    shares: Shares,
    /// `None` for the ring of another proxy, which has no rankings, and after [`Placement::drop_shortlists`].
    lists: Option<Shortlists>,
    /// `shares.copies` owners per partition, primary first; positions in `membership`.
    owners: Vec<NodeIndex>,
    overflows: u32,
}

impl Placement {
    /// Builds the placement of a membership.
    ///
    /// Nodes beyond [`NODES_MAX`] own nothing.
    ///
    /// *Cost*: one score per pair of partition and node, then the assignment of Q partitions; 100 ms for 200 nodes and
    /// 65,536 partitions. About 200 bytes per partition are stored for the next update. The ring of another proxy costs
    /// one hash per point and one copied row per partition.
    #[must_use]
    pub fn whole(params: PlacementParams, membership: &Membership) -> Self {
        let params = PlacementParams { replicas: params.replicas.clamp(1, REPLICAS_MAX as u8), ..params };
        let membership = membership.first(NODES_MAX);
        let shares = Shares::new(&params, &membership);
        let ranks = params.algorithm.ring().is_none();
        let lists = ranks.then(|| Shortlists::new(&params, &membership, &shares));
        let mut placement = Self { params, membership, shares, lists, owners: Vec::new(), overflows: 0 };
        placement.fill();
        placement
    }

    /// Changes the placement to another membership. The result is identical to that of [`Placement::whole`], but takes
    /// less time.
    ///
    /// *Cost*: for a few changed nodes, one score per pair of partition and changed node, then the assignment of Q
    /// partitions; 10 ms if one of 1,000 nodes changes, with 65,536 partitions. A change of the zones or quotas costs
    /// as much as [`Placement::whole`].
    pub fn update(&mut self, membership: &Membership) {
        let membership = membership.first(NODES_MAX);
        let shares = Shares::new(&self.params, &membership);
        if self.membership == membership {
            return;
        }
        let changes = Changes::between(&self.membership, &membership);
        let Some(lists) =
            self.lists.as_mut().filter(|lists| changes.count() <= CHANGES_MAX && lists.fits(&shares))
        else {
            *self = Self::whole(self.params, &membership);
            return;
        };
        for &index in changes.removed.iter().rev() {
            lists.remove(index as u16);
        }
        for &index in &changes.added {
            lists.insert(index as u16, &membership.nodes()[index], shares.zone_of[index]);
        }
        self.membership = membership;
        self.shares = shares;
        self.fill();
    }

    fn fill(&mut self) {
        let partitions = self.params.partitions;
        if let Some(lists) = &mut self.lists {
            let assignment = fill::fill(partitions.get() as usize, &self.shares, lists);
            self.overflows = assignment.overflows;
            self.owners = backups::order(&assignment, &self.params, &self.shares, &self.membership);
        } else if let Some(ring) = self.params.algorithm.ring() {
            self.owners = ServerRing::new(ring, &self.membership).owners(partitions, self.shares.copies);
        }
        self.check_invariants();
    }

    /// The desired owners of a partition, primary first, as positions in [`Placement::membership`]. Empty for
    /// a partition out of range.
    #[must_use]
    pub fn owners(&self, partition: Partition) -> &[NodeIndex] {
        let start = partition.0 as usize * self.shares.copies;
        self.owners.get(start..start + self.shares.copies).unwrap_or_default()
    }

    /// The owners of every partition, in ascending order of partition.
    pub fn rows(&self) -> impl Iterator<Item = &[NodeIndex]> {
        (0..self.params.partitions.get()).map(|partition| self.owners(Partition(partition)))
    }

    /// The settings of this placement.
    #[must_use]
    pub fn params(&self) -> PlacementParams {
        self.params
    }

    /// The nodes of this placement.
    #[must_use]
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// The id of the node with this index in the placement.
    #[must_use]
    pub fn node_id(&self, index: NodeIndex) -> Option<&NodeId> {
        self.membership.nodes().get(usize::from(index.0)).map(|node| &node.id)
    }

    /// The load, fair share and caps of every node, in ascending order of id.
    #[must_use]
    pub fn loads(&self) -> Vec<NodeLoad> {
        let shares = &self.shares;
        let mut loads: Vec<NodeLoad> = (0..self.membership.nodes().len())
            .map(|index| NodeLoad {
                copies: 0,
                primaries: 0,
                copies_fair_millionths: shares.copies_fair[index],
                primaries_fair_millionths: shares.primaries_fair[index],
                copies_cap: shares.copies_cap[index],
                primaries_cap: shares.primaries_cap[index],
            })
            .collect();
        for row in self.rows() {
            for (rank, node) in row.iter().enumerate() {
                let load = &mut loads[usize::from(node.0)];
                load.copies += 1;
                load.primaries += u32::from(rank == 0);
            }
        }
        loads
    }

    /// The number of caps that were exceeded because no exchange of copies could keep them.
    ///
    /// It is zero except with extreme settings, such as ε = 0 with very different weights, or very few partitions.
    #[must_use]
    pub fn overflows(&self) -> u32 {
        self.overflows
    }

    /// Digest of every partition's owners, by position in the membership.
    ///
    /// Starting from 0, for each owner of each partition in order, `d = fmix64(d ^ (position + 1))`, and after each
    /// partition `d = fmix64(d)`.
    #[must_use]
    pub fn digest(&self) -> PlacementDigest {
        PlacementDigest(self.rows().fold(0, |digest, row| {
            fmix64(row.iter().fold(digest, |digest, node| fmix64(digest ^ (u64::from(node.0) + 1))))
        }))
    }

    /// Frees the bytes that speed up the next update. That update then costs as much as [`Placement::whole`].
    pub fn drop_shortlists(&mut self) {
        self.lists = None;
    }

    fn check_invariants(&self) {
        debug_assert_eq!(self.owners.len(), self.params.partitions.get() as usize * self.shares.copies);
        debug_assert!(
            self.rows().all(|row| row.iter().enumerate().all(|(i, node)| !row[..i].contains(node)))
        );
    }
}

/// The load, fair share and caps of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeLoad {
    /// Number of partitions that the node owns, as primary or replica.
    pub copies: u32,
    /// Number of partitions whose primary is this node.
    pub primaries: u32,
    /// The node's weighted share of the copies, in millionths of a partition.
    pub copies_fair_millionths: u64,
    /// The node's weighted share of the primaries, in millionths of a partition.
    pub primaries_fair_millionths: u64,
    /// Largest number of copies that the node may hold.
    pub copies_cap: u32,
    /// Largest number of partitions whose primary the node may be.
    pub primaries_cap: u32,
}

/// Digest of a [`Placement`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PlacementDigest(pub u64);

impl fmt::Display for PlacementDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The positions at which two memberships differ. A node that changed is in both lists.
struct Changes {
    /// Positions in the old membership, ascending.
    removed: Vec<usize>,
    /// Positions in the new membership, ascending.
    added: Vec<usize>,
}

impl Changes {
    fn between(old: &Membership, new: &Membership) -> Self {
        let missing_positions = |from: &Membership, to: &Membership| {
            let is_unchanged = |node| to.nodes().binary_search(node).is_ok();
            from.nodes()
                .iter()
                .enumerate()
                .filter(|(_, node)| !is_unchanged(*node))
                .map(|(index, _)| index)
                .collect()
        };
        Self { removed: missing_positions(old, new), added: missing_positions(new, old) }
    }

    fn count(&self) -> usize {
        self.removed.len().max(self.added.len())
    }
}

#[cfg(test)]
mod tests;
