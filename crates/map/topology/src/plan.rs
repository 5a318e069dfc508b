//! The data that a change of membership would move, computed before anything moves.

use std::fmt::{self, Write as _};

use xxhash_rust::xxh3::xxh3_64;

use crate::ids::{NodeId, Partition};
use crate::membership::MembershipDigest;
use crate::placement::{NodeLoad, Placement, fmix64};

/// Fair shares are given in millionths of a partition.
const MILLIONTHS: u64 = 1_000_000;

/// The difference between two placements of the same settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// The membership before the change.
    pub before: MembershipDigest,
    /// The membership after the change.
    pub after: MembershipDigest,
    /// The copies that move.
    pub copies: Movement,
    /// The primaries that move. If the new primary already holds a copy, no data moves.
    pub primaries: Movement,
    /// Partitions whose set of owners or whose primary changes, ascending.
    pub partitions: Vec<PartitionMove>,
    /// Every node of either membership, in ascending order of id.
    pub nodes: Vec<NodeChange>,
}

/// The amount that moves, and the least that any placement must move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Movement {
    /// Number of copies (or primaries) that nodes gain.
    pub moved: u64,
    /// The least that must move if every node gets exactly its fair share, in whole partitions, rounded down. This is
    /// the number of copies (or primaries) that the leaving nodes hold, plus the amount by which the growth of the
    /// other nodes' fair shares exceeds the fair shares of the leaving nodes. A placement may deviate from the fair
    /// shares by a few percent and then move less, so `minimum` is capped at `moved`.
    pub minimum: u64,
}

impl Movement {
    /// `moved / minimum`; 1 if nothing moves.
    #[must_use]
    pub fn ratio(&self) -> f64 {
        match (self.moved, self.minimum) {
            (0, 0) => 1.0,
            (moved, minimum) => moved as f64 / minimum as f64,
        }
    }
}

/// One partition whose owners change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartitionMove {
    /// The partition.
    pub partition: Partition,
    /// The partition's owners before the change, primary first.
    pub from: Vec<NodeId>,
    /// The partition's owners after the change, primary first.
    pub to: Vec<NodeId>,
}

/// The change for one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeChange {
    /// The node.
    pub id: NodeId,
    /// The node's load before the change; `None` if the node was not in the placement.
    pub before: Option<NodeLoad>,
    /// The node's load after the change; `None` if the node is no longer in the placement.
    pub after: Option<NodeLoad>,
    /// Number of copies that the node receives.
    pub copies_gained: u32,
    /// Number of copies that the node gives away.
    pub copies_lost: u32,
    /// Number of partitions whose primary the node becomes.
    pub primaries_gained: u32,
    /// Number of partitions whose primary the node stops being.
    pub primaries_lost: u32,
}

/// Identifies a plan, to make sure that the committed plan is the one that the operator saw.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PlanDigest(pub u64);

impl fmt::Display for PlanDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl Plan {
    /// Compares two placements.
    ///
    /// *Invariant*: both placements have the same number of partitions. Partitions that exist in only one placement are
    /// ignored.
    #[must_use]
    pub fn between(before: &Placement, after: &Placement) -> Self {
        debug_assert_eq!(before.params().partitions, after.params().partitions);
        let mut nodes = NodeTable::new(before, after);
        let mut partitions = Vec::new();
        let mut copies_moved = 0;
        let mut primaries_moved = 0;
        for (partition, (from, to)) in before.rows().zip(after.rows()).enumerate() {
            let from: Vec<usize> =
                from.iter().map(|node| nodes.indexes_before[usize::from(node.0)]).collect();
            let to: Vec<usize> = to.iter().map(|node| nodes.indexes_after[usize::from(node.0)]).collect();
            let gained = to.iter().filter(|node| !from.contains(node)).count() as u64;
            copies_moved += gained;
            primaries_moved += u64::from(from.first() != to.first());
            if nodes.count(&from, &to) {
                partitions.push(PartitionMove {
                    partition: Partition(partition as u32),
                    from: nodes.ids(&from),
                    to: nodes.ids(&to),
                });
            }
        }
        let nodes = nodes.changes;
        let movement = |moved, load_count: fn(&NodeLoad) -> u32, fair: fn(&NodeLoad) -> u64| Movement {
            moved,
            minimum: minimum(&nodes, load_count, fair).min(moved),
        };
        Self {
            before: before.membership().digest(),
            after: after.membership().digest(),
            copies: movement(copies_moved, |load| load.copies, |load| load.copies_fair_millionths),
            primaries: movement(
                primaries_moved,
                |load| load.primaries,
                |load| load.primaries_fair_millionths,
            ),
            partitions,
            nodes,
        }
    }

    /// Digest of the two memberships and of every partition that moves.
    #[must_use]
    pub fn digest(&self) -> PlanDigest {
        let start = fmix64(fmix64(self.before.0) ^ self.after.0);
        let mut line = String::new();
        PlanDigest(self.partitions.iter().fold(start, |digest, moved| {
            line.clear();
            // Writing to a `String` never fails.
            let _ = write!(line, "{}:", moved.partition);
            moved.from.iter().for_each(|id| line.extend([" ", id.as_str()]));
            line.push_str(" ->");
            moved.to.iter().for_each(|id| line.extend([" ", id.as_str()]));
            fmix64(digest ^ xxh3_64(line.as_bytes()))
        }))
    }
}

/// See [`Movement::minimum`].
fn minimum(nodes: &[NodeChange], load_count: fn(&NodeLoad) -> u32, fair: fn(&NodeLoad) -> u64) -> u64 {
    let mut released = 0;
    let mut released_fair = 0;
    let mut growth = 0;
    for node in nodes {
        match (&node.before, &node.after) {
            (Some(before), None) => {
                released += u64::from(load_count(before));
                released_fair += fair(before);
            }
            (before, Some(after)) => growth += fair(after).saturating_sub(before.as_ref().map_or(0, fair)),
            (None, None) => {}
        }
    }
    // Part of the other nodes' growth replaces the leaving nodes. For that part, count the copies that the leaving
    // nodes actually hold instead of their fair shares.
    released + growth.saturating_sub(released_fair) / MILLIONTHS
}

/// The nodes of two placements under a common numbering.
struct NodeTable {
    indexes_before: Vec<usize>,
    indexes_after: Vec<usize>,
    changes: Vec<NodeChange>,
}

impl NodeTable {
    fn new(before: &Placement, after: &Placement) -> Self {
        let ids = |placement: &Placement| -> Vec<NodeId> {
            placement.membership().nodes().iter().map(|node| node.id.clone()).collect()
        };
        let (ids_before, ids_after) = (ids(before), ids(after));
        let mut all = [ids_before.as_slice(), ids_after.as_slice()].concat();
        all.sort();
        all.dedup();
        let positions = |ids: &[NodeId]| ids.iter().filter_map(|id| all.binary_search(id).ok()).collect();
        let (indexes_before, indexes_after): (Vec<usize>, Vec<usize>) =
            (positions(&ids_before), positions(&ids_after));
        let mut changes: Vec<NodeChange> = all
            .iter()
            .map(|id| NodeChange {
                id: id.clone(),
                before: None,
                after: None,
                copies_gained: 0,
                copies_lost: 0,
                primaries_gained: 0,
                primaries_lost: 0,
            })
            .collect();
        for (&index, load) in indexes_before.iter().zip(before.loads()) {
            changes[index].before = Some(load);
        }
        for (&index, load) in indexes_after.iter().zip(after.loads()) {
            changes[index].after = Some(load);
        }
        Self { indexes_before, indexes_after, changes }
    }

    /// Counts the gains and losses of one partition. Returns whether its set of owners or its primary
    /// changes.
    fn count(&mut self, from: &[usize], to: &[usize]) -> bool {
        let mut has_changed = false;
        for &node in to.iter().filter(|node| !from.contains(node)) {
            self.changes[node].copies_gained += 1;
            has_changed = true;
        }
        for &node in from.iter().filter(|node| !to.contains(node)) {
            self.changes[node].copies_lost += 1;
            has_changed = true;
        }
        if from.first() != to.first() {
            to.first().into_iter().for_each(|&node| self.changes[node].primaries_gained += 1);
            from.first().into_iter().for_each(|&node| self.changes[node].primaries_lost += 1);
            has_changed = true;
        }
        has_changed
    }

    fn ids(&self, row: &[usize]) -> Vec<NodeId> {
        row.iter().map(|&node| self.changes[node].id.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::{Membership, PlacementNode, Weight};
    use crate::placement::PlacementParams;
    use crate::settings::{Algorithm, PartitionCount};

    fn node(n: usize, weight: u32) -> PlacementNode {
        PlacementNode {
            id: format!("n{n}").parse().unwrap(),
            zone: format!("z{}", n % 3).parse().unwrap(),
            weight: Weight::new(weight).unwrap(),
        }
    }

    fn placed(membership: &Membership) -> Placement {
        let params = PlacementParams {
            partitions: PartitionCount::new(1_024).unwrap(),
            replicas: 2,
            epsilon_ppm: 50_000,
            algorithm: Algorithm::Balanced,
        };
        Placement::whole(params, membership)
    }

    fn nine() -> Membership {
        Membership::new((0..9).map(|n| node(n, 1)))
    }

    #[test]
    fn plan_between_equal_memberships_is_empty() {
        let plan = Plan::between(&placed(&nine()), &placed(&nine()));
        assert_eq!(plan.copies, Movement { moved: 0, minimum: 0 });
        assert_eq!(plan.partitions, []);
        assert!((plan.copies.ratio() - 1.0).abs() < f64::EPSILON);
    }

    #[test]
    fn join_plan_totals_equal_the_sums_over_its_nodes() {
        let (before, after) = (placed(&nine()), placed(&nine().with(node(9, 1))));
        let plan = Plan::between(&before, &after);
        // Two copies of each of 1,024 partitions, divided among ten nodes and rounded down; or `moved`, if that is
        // less.
        assert_eq!(plan.copies.minimum, plan.copies.moved.min(204));
        assert_eq!(plan.primaries.minimum, plan.primaries.moved.min(102));
        let sum = |field: fn(&NodeChange) -> u32| plan.nodes.iter().map(|n| u64::from(field(n))).sum::<u64>();
        assert_eq!(sum(|n| n.copies_gained), plan.copies.moved);
        assert_eq!(sum(|n| n.copies_lost), plan.copies.moved);
        assert_eq!(sum(|n| n.primaries_gained), plan.primaries.moved);
        for change in &plan.nodes {
            let load_count = |load: Option<NodeLoad>| load.map_or(0, |load| load.copies);
            let after = load_count(change.after) + change.copies_lost;
            assert_eq!(load_count(change.before) + change.copies_gained, after);
        }
        let joined = plan.nodes.iter().find(|n| n.id.as_str() == "n9").unwrap();
        assert_eq!((joined.before, joined.copies_lost), (None, 0));
        assert_eq!(u64::from(joined.copies_gained), u64::from(joined.after.unwrap().copies));
        // The listed moves must equal the counted ones.
        let listed = plan.partitions.iter();
        let moved: usize = listed.map(|p| p.to.iter().filter(|id| !p.from.contains(id)).count()).sum();
        assert_eq!(moved as u64, plan.copies.moved);
    }

    #[test]
    fn plan_for_a_leaving_node_moves_at_least_its_copies() {
        let before = placed(&nine());
        let plan = Plan::between(&before, &placed(&nine().without(&node(4, 1).id)));
        assert_eq!(plan.copies.minimum, u64::from(before.loads()[4].copies));
        assert!(plan.copies.moved >= plan.copies.minimum);
        assert_eq!(plan.nodes[4].after, None);
    }

    #[test]
    fn stated_minimum_of_partition_moves_never_exceeds_the_planned_number() {
        // Four nodes in two zones with three copies: the heavier node belongs in every partition.
        let nodes =
            (1..=4).map(|n| PlacementNode { zone: format!("z{}", n % 2).parse().unwrap(), ..node(n, 1) });
        let before = Membership::new(nodes);
        for weight in [2, 3, 10] {
            let heavier = PlacementNode { zone: "z1".parse().unwrap(), ..node(1, weight) };
            let params = PlacementParams { replicas: 3, ..placed(&before).params() };
            let [from, to] =
                [before.clone(), before.with(heavier)].map(|nodes| Placement::whole(params, &nodes));
            let plan = Plan::between(&from, &to);
            assert!(plan.copies.moved > 0 && plan.copies.minimum <= plan.copies.moved, "{:?}", plan.copies);
            assert!(plan.primaries.minimum <= plan.primaries.moved, "{:?}", plan.primaries);
        }
    }

    #[test]
    fn plan_digest_differs_for_different_changes() {
        let start = placed(&nine());
        let join = |n| Plan::between(&start, &placed(&nine().with(node(n, 1)))).digest();
        assert_eq!(join(9), join(9));
        assert_ne!(join(9), join(10));
        let back = Plan::between(&placed(&nine().with(node(9, 1))), &start).digest();
        assert_ne!(join(9), back, "the reverse change is another plan");
    }
}
