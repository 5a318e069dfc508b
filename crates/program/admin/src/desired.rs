//! The desired placement: the nodes that take part in it, and a cache of the result.

use std::sync::{Arc, Mutex, PoisonError};

use ringway_control::{ClusterView, Order, OrderPhase};
use ringway_topology::{
    Algorithm, Health, Map, Membership, MembershipDigest, NodeEntry, NodeId, Phase, Placement,
    PlacementParams, Weight,
};

/// Cache of the last placement. It stays valid until the membership or the number of copies changes.
#[derive(Debug, Default)]
pub struct PlacementCache(Mutex<Option<(MembershipDigest, Arc<Placement>)>>);

impl PlacementCache {
    /// The placement of a membership under the cluster's settings.
    ///
    /// *Cost*: the first call after a change of the membership computes a placement; other calls clone an `Arc`.
    pub(super) fn placement(&self, params: PlacementParams, membership: &Membership) -> Arc<Placement> {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((digest, placement)) = &*last
            && *digest == membership.digest()
            && placement.params() == params
        {
            return Arc::clone(placement);
        }
        let placement = Arc::new(Placement::whole(params, membership));
        *last = Some((membership.digest(), Arc::clone(&placement)));
        placement
    }
}

/// The order that applies to a node. An order is void if the node's store has been replaced since the order was given.
pub(super) fn order_for<'v>(view: &'v ClusterView, node: &NodeEntry) -> Option<&'v Order> {
    let orders = &view.ownership.orders;
    orders.iter().find(|order| order.node == node.id && order.store == node.store)
}

/// The weight that a new order about a node must repeat. An announced server has a separate order for its weight.
pub(super) fn weight_to_repeat(view: &ClusterView, node: &NodeEntry) -> Option<Weight> {
    order_for(view, node).filter(|_| view.servers.is_none())?.weight
}

/// A node's phase. An order overrides the node's record.
pub(super) fn phase_of(view: &ClusterView, node: &NodeEntry) -> OrderPhase {
    match (order_for(view, node), node.phase) {
        (Some(order), _) => order.phase,
        (None, Phase::Active) => OrderPhase::Active,
        (None, Phase::Leaving) => OrderPhase::Leaving,
    }
}

/// The storage nodes that run and are being drained. A drained node ends by itself.
pub(crate) fn draining<'m>(map: &'m Map, view: &ClusterView) -> impl Iterator<Item = &'m NodeEntry> {
    let is_draining =
        |node: &&NodeEntry| node.health == Health::Alive && phase_of(view, node) == OrderPhase::Leaving;
    map.nodes().iter().filter(is_draining)
}

/// A node's weight. An order overrides the node's record.
pub(super) fn weight_of(view: &ClusterView, node: &NodeEntry) -> Weight {
    order_for(view, node).and_then(|order| order.weight).unwrap_or(node.weight)
}

/// The nodes that should own partitions: active nodes that have not been down for too long.
pub(super) fn membership(map: &Map, view: &ClusterView) -> Membership {
    membership_with_algorithm(map.settings().algorithm, map, view)
}

/// Like [`membership`], for another placement algorithm.
pub(super) fn membership_with_algorithm(algorithm: Algorithm, map: &Map, view: &ClusterView) -> Membership {
    let active = map.nodes().iter().filter(|node| phase_of(view, node) == OrderPhase::Active);
    let present = active.filter(|node| !view.ownership.replaced.contains(&node.id));
    let weighted = present.map(|node| (node, weight_of(view, node)));
    Membership::of_entries(algorithm, map.ring_names(), weighted)
}

/// The cluster's parameters of the placement.
pub(super) fn params(map: &Map) -> PlacementParams {
    let settings = map.settings();
    PlacementParams {
        partitions: settings.partitions,
        replicas: settings.replicas,
        epsilon_ppm: settings.epsilon_ppm,
        algorithm: settings.algorithm,
    }
}

/// The committed owners of every partition, primary first.
pub(super) fn committed_owners(map: &Map) -> Vec<Vec<NodeId>> {
    let ids = |partition| {
        let row = map.owners(partition);
        row.as_slice().iter().filter_map(|&index| map.node(index)).map(|node| node.id.clone()).collect()
    };
    map.partitions().map(ids).collect()
}

/// Whether a node is alive or only suspected.
pub(super) fn is_alive_or_suspect(node: &NodeEntry) -> bool {
    matches!(node.health, Health::Alive | Health::Suspect)
}
