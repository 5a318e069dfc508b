//! The keys of a backend that does not serve go to the owners that they would have without it. For a new backend, those
//! are the former owners. The next owners can be others, because of zones and of the balance among second owners.

use ringway_topology::{Map, NodeEntry, NodeIndex, Phase};

use crate::owners::PlacementRunner;

/// A larger pool has no stand-ins, because each change of health would cost a long placement.
const BACKENDS_MAX: usize = 1_024;

/// The placement of the backends that serve. It is kept only while a backend does not serve.
#[derive(Debug, Default)]
pub(super) struct StandIns(Option<PlacementRunner>);

impl StandIns {
    /// The map with its [stand-ins](Map::stand_in). `owners` has placed the map.
    pub(super) fn add_to(
        &mut self,
        map: &Map,
        owners: &PlacementRunner,
        serves: impl Fn(&NodeEntry) -> bool,
    ) -> Map {
        let phase = |node: &NodeEntry| if serves(node) { node.phase } else { Phase::Leaving };
        let nodes: Vec<_> =
            map.nodes().iter().map(|it| NodeEntry { phase: phase(it), ..it.clone() }).collect();
        let has_failover = map.settings().replicas > 1 && owners.placement().is_some();
        if !has_failover || nodes == map.nodes() || nodes.len() > BACKENDS_MAX {
            self.0 = None;
            return map.clone();
        }
        let claims = self.0.get_or_insert_with(|| owners.clone()).derived(&nodes, map.ring_names());
        map.with_stand_ins(&claims, |owner: NodeIndex| nodes[usize::from(owner.0)].phase == Phase::Leaving)
    }
}
