//! The placement of this member: which nodes should own each partition, by the node records.
//!
//! In `derived` ownership the desired owners are the committed ones: the claims of a map are the placement of the
//! active nodes, at [`Epoch::DERIVED`](ringway_topology::Epoch::DERIVED). In `claimed` ownership the placement is only
//! desired, and the claims of the map come from [`crate::claims`].

use std::sync::Arc;

use ringway_topology::map::ClaimTable;
use ringway_topology::{
    ClusterSettings, Membership, NodeEntry, NodeId, NodeIndex, Partition, Phase, Placement, PlacementParams,
    RingNames, Weight,
};

/// Up to this number of nodes, a whole placement costs little more than an update. Its shortlists are not worth their memory
/// then: a proxy may have hundreds of such pools.
const FEW_NODES: usize = 8;

/// Computes desired owners from the nodes of a map. The runner retains the last placement, and the next run only
/// updates it.
#[derive(Debug, Clone)]
pub(crate) struct PlacementRunner {
    settings: Arc<ClusterSettings>,
    placement: Option<Placement>,
    /// For each node of the placement, its index in the map's node table. The two indexes differ, because nodes that
    /// are leaving are in the table but not in the placement.
    table_indexes: Vec<NodeIndex>,
    claims: Arc<ClaimTable>,
    placements: u64,
}

impl PlacementRunner {
    pub(crate) fn new(settings: &Arc<ClusterSettings>) -> Self {
        Self {
            settings: Arc::clone(settings),
            placement: None,
            table_indexes: Vec::new(),
            claims: Arc::new(ClaimTable::unowned(settings)),
            placements: 0,
        }
    }

    /// Changes the settings, and discards the previous placement.
    pub(crate) fn set_settings(&mut self, settings: &Arc<ClusterSettings>) {
        *self = Self { placements: self.placements, ..Self::new(settings) };
    }

    /// How often the placement ran.
    pub(crate) fn placements(&self) -> u64 {
        self.placements
    }

    /// The latest placement.
    pub(crate) fn placement(&self) -> Option<&Placement> {
        self.placement.as_ref()
    }

    /// Updates the placement to the active nodes of a table, except for those that `is_excluded` selects. Returns
    /// whether the owners may have changed. `ring_names` contains the names that another proxy's ring hashes, for the
    /// nodes that have such a name.
    ///
    /// *Cost*: that of [`Placement::update`]; a comparison when nothing the placement reads has changed.
    pub(crate) fn update(
        &mut self,
        nodes: &[NodeEntry],
        ring_names: &RingNames,
        is_excluded: impl Fn(&NodeId) -> bool,
    ) -> bool {
        let (table_indexes, nodes): (Vec<NodeIndex>, Vec<(&NodeEntry, Weight)>) = nodes
            .iter()
            .enumerate()
            .filter(|(_, node)| node.phase == Phase::Active && !is_excluded(&node.id))
            // The table holds at most NODES_MAX nodes.
            .map(|(index, node)| (NodeIndex(index as u16), (node, node.weight)))
            .unzip();
        let has_run =
            self.update_placement(&Membership::of_entries(self.settings.algorithm, ring_names, nodes));
        let changed = has_run || table_indexes != self.table_indexes;
        self.table_indexes = table_indexes;
        changed
    }

    /// The claims of `derived` ownership for a node table: the desired owners.
    pub(crate) fn derived(&mut self, nodes: &[NodeEntry], ring_names: &RingNames) -> Arc<ClaimTable> {
        if self.update(nodes, ring_names, |_| false) {
            self.claims = Arc::new(self.derive());
        }
        Arc::clone(&self.claims)
    }

    /// Updates the placement to this membership. Returns whether the placement ran.
    fn update_placement(&mut self, membership: &Membership) -> bool {
        match &mut self.placement {
            Some(placement) if placement.membership() == membership => return false,
            Some(placement) => placement.update(membership),
            None => {
                self.placement = Some(Placement::whole(PlacementParams::from(&*self.settings), membership))
            }
        }
        if let Some(placement) = self.placement.as_mut().filter(|_| membership.nodes().len() <= FEW_NODES) {
            placement.drop_shortlists();
        }
        self.placements += 1;
        true
    }

    /// The placement's owners as claims on the node table.
    fn derive(&self) -> ClaimTable {
        let Some(placement) = &self.placement else { return ClaimTable::unowned(&self.settings) };
        let owners_per_partition = placement.owners(Partition(0)).len();
        if owners_per_partition == 0 {
            return ClaimTable::unowned(&self.settings);
        }
        let owners: Vec<NodeIndex> =
            placement.rows().flatten().map(|owner| self.table_indexes[usize::from(owner.0)]).collect();
        ClaimTable::derived(usize::from(self.settings.replicas), owners.chunks_exact(owners_per_partition))
    }
}
