//! The order of the owners after the primary.
//!
//! If a node dies, the second owners of its partitions take over. If only a few nodes were second owners of these
//! partitions, the load of those few would double. So the second owners of each primary's partitions are balanced:
//! every other node may be second owner of its weighted share of these partitions, plus ε. Within these limits the
//! owners stay in rank order. Therefore the second owner is usually the node that becomes primary if the old primary is
//! removed.

use super::PlacementParams;
use super::fill::Assignment;
use super::shares::Shares;
use crate::ids::NodeIndex;
use crate::membership::Membership;

/// One million: ε is in millionths.
const MILLION: u128 = 1_000_000;

/// The owners of every partition in their final order: primary, second owner, the others in rank order.
pub(super) fn order(
    assignment: &Assignment,
    params: &PlacementParams,
    shares: &Shares,
    membership: &Membership,
) -> Vec<NodeIndex> {
    let copies = assignment.copies;
    let mut owners = Vec::with_capacity(assignment.rows.len());
    if copies == 0 {
        return owners;
    }
    for (row, &primary) in assignment.rows.chunks_exact(copies).zip(&assignment.primaries) {
        let primary = usize::from(primary);
        owners.push(NodeIndex(row[primary].node));
        owners.extend(
            row.iter().enumerate().filter(|(at, _)| *at != primary).map(|(_, copy)| NodeIndex(copy.node)),
        );
    }
    if copies < 3 {
        return owners;
    }

    let mut partitions_of: Vec<Vec<u32>> = vec![Vec::new(); membership.nodes().len()];
    for (partition, row) in owners.chunks_exact(copies).enumerate() {
        partitions_of[usize::from(row[0].0)].push(partition as u32);
    }
    let mut second_owners = SecondOwnerCounts::new(params, shares, membership);
    for (primary, partitions) in partitions_of.iter().enumerate() {
        second_owners.begin(primary, partitions.len());
        for &partition in partitions {
            let start = partition as usize * copies;
            let others = &mut owners[start + 1..start + copies];
            let second = second_owners.choose(others);
            others[..=second].rotate_right(1);
        }
    }
    owners
}

/// For one primary: how often each other node is the second owner of one of its partitions.
struct SecondOwnerCounts {
    weights: Vec<u64>,
    zone_of: Vec<u16>,
    zone_weights: Vec<u64>,
    total_weight: u64,
    /// Whether all copies of a partition are in different zones. If so, no second owner is in the primary's zone.
    are_zones_apart: bool,
    epsilon_ppm: u32,
    counts: Vec<u32>,
    /// The largest share per unit of weight, as numerator and denominator: the number of the primary's partitions
    /// times (1 + ε), and the total weight of the possible second owners. Both are in millionths.
    share: (u128, u128),
}

impl SecondOwnerCounts {
    fn new(params: &PlacementParams, shares: &Shares, membership: &Membership) -> Self {
        let weights: Vec<u64> = membership.nodes().iter().map(|node| u64::from(node.weight.get())).collect();
        let mut zone_weights = vec![0; shares.quotas.len()];
        for (&zone, weight) in shares.zone_of.iter().zip(&weights) {
            zone_weights[usize::from(zone)] += weight;
        }
        Self {
            total_weight: weights.iter().sum(),
            counts: vec![0; weights.len()],
            weights,
            zone_of: shares.zone_of.clone(),
            zone_weights,
            are_zones_apart: shares.quotas.iter().all(|quota| quota.high <= 1),
            epsilon_ppm: params.epsilon_ppm,
            share: (0, 1),
        }
    }

    fn begin(&mut self, primary: usize, partitions: usize) {
        self.counts.fill(0);
        let excluded_weight = if self.are_zones_apart {
            self.zone_weights[usize::from(self.zone_of[primary])]
        } else {
            self.weights[primary]
        };
        let numerator = partitions as u128 * (MILLION + u128::from(self.epsilon_ppm));
        self.share = (numerator, u128::from(self.total_weight - excluded_weight) * MILLION);
    }

    /// Chooses the second owner among `others` and returns its position: the best-ranked node that is below its share,
    /// or else the node that would exceed its share least.
    fn choose(&mut self, others: &[NodeIndex]) -> usize {
        let (numerator, denominator) = self.share;
        let weight = |node: NodeIndex| self.weights[usize::from(node.0)];
        let count = |node: NodeIndex| u64::from(self.counts[usize::from(node.0)]);
        let is_below_share = |node: NodeIndex| {
            u128::from(count(node)) < (numerator * u128::from(weight(node))).div_ceil(denominator.max(1))
        };
        let chosen = others.iter().position(|&node| is_below_share(node)).unwrap_or_else(|| {
            let least = (0..others.len()).min_by(|&a, &b| {
                let (a, b) = (others[a], others[b]);
                ((count(a) + 1) * weight(b)).cmp(&((count(b) + 1) * weight(a)))
            });
            least.unwrap_or(0)
        });
        self.counts[usize::from(others[chosen].0)] += 1;
        chosen
    }
}
