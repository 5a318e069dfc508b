//! Quotas per zone, and the fair share and caps of every node, in exact integers.
//!
//! The *weighted share* of a node is proportional to its weight, unless one of two stronger rules prevents that: a node
//! holds a partition at most once, and the copies of a partition are spread over the zones as evenly as the zones'
//! nodes allow.

use std::collections::BTreeMap;

use super::PlacementParams;
use crate::ids::ZoneName;
use crate::membership::Membership;

/// One million: ε and fair shares are in millionths.
const MILLION: u128 = 1_000_000;

/// The number of copies of *one* partition that a zone takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Quota {
    /// The least number of copies.
    pub(super) low: usize,
    /// The largest number of copies: `low` or one more.
    pub(super) high: usize,
}

/// Quotas, fair shares and caps of one membership. Nodes and zones are identified by their position in ascending order
/// of name.
#[derive(Debug, Clone)]
pub(super) struct Shares {
    /// Copies per partition: the replication factor, or the number of nodes if that is smaller.
    pub(super) copies: usize,
    /// The zones' names.
    pub(super) zones: Vec<ZoneName>,
    /// The zones' quotas.
    pub(super) quotas: Vec<Quota>,
    /// The zone of every node.
    pub(super) zone_of: Vec<u16>,
    /// Largest number of copies that each node may hold.
    pub(super) copies_cap: Vec<u32>,
    /// Largest number of partitions whose primary each node may be.
    pub(super) primaries_cap: Vec<u32>,
    /// Fair number of copies of each node, in millionths.
    pub(super) copies_fair: Vec<u64>,
    /// Fair number of primaries of each node, in millionths.
    pub(super) primaries_fair: Vec<u64>,
}

impl Shares {
    pub(super) fn new(params: &PlacementParams, membership: &Membership) -> Self {
        let nodes = membership.nodes();
        let weights: Vec<u128> = nodes.iter().map(|n| u128::from(n.weight.get())).collect();
        let mut members_of: BTreeMap<&ZoneName, Vec<usize>> = BTreeMap::new();
        // The ring of another proxy ignores zones and caps.
        let is_ring = params.algorithm.ring().is_some();
        for (index, node) in nodes.iter().enumerate() {
            let zone = if is_ring { &nodes[0].zone } else { &node.zone };
            members_of.entry(zone).or_default().push(index);
        }
        let copies = usize::from(params.replicas).min(nodes.len());
        let quotas = quotas(copies, members_of.values().map(Vec::len));
        let zone_weights: Vec<u128> =
            members_of.values().map(|members| members.iter().map(|&index| weights[index]).sum()).collect();
        let zone_shares = fill_zones(copies, &quotas, &zone_weights);

        let mut shares = Self {
            copies,
            zones: members_of.keys().map(|&name| name.clone()).collect(),
            quotas,
            zone_of: vec![0; nodes.len()],
            copies_cap: vec![0; nodes.len()],
            primaries_cap: vec![0; nodes.len()],
            copies_fair: vec![0; nodes.len()],
            primaries_fair: vec![0; nodes.len()],
        };
        let total = Ratio { numerator: 1, denominator: zone_weights.iter().sum::<u128>().max(1) };
        for (zone, (members, &zone_share)) in members_of.values().zip(&zone_shares).enumerate() {
            let level = fill_nodes(zone_share, members.iter().map(|&index| weights[index]));
            for &index in members {
                shares.zone_of[index] = zone as u16;
                (shares.copies_fair[index], shares.copies_cap[index]) =
                    fair_and_cap(params, level, weights[index]);
                (shares.primaries_fair[index], shares.primaries_cap[index]) =
                    fair_and_cap(params, total, weights[index]);
            }
        }
        if is_ring {
            shares.copies_cap.fill(params.partitions.get());
            shares.primaries_cap.fill(params.partitions.get());
        }
        shares
    }
}

/// A non-negative rational number.
#[derive(Debug, Clone, Copy)]
struct Ratio {
    numerator: u128,
    denominator: u128,
}

/// Spreads the copies of one partition: with h the smallest number for which `Σ min(nodes, h) ≥ copies`, a zone takes
/// between `min(nodes, h − 1)` and `min(nodes, h)` copies, where `nodes` is the number of nodes in the zone.
fn quotas(copies: usize, zone_sizes: impl Iterator<Item = usize> + Clone) -> Vec<Quota> {
    let capacity = |height: usize| zone_sizes.clone().map(|size| size.min(height)).sum::<usize>();
    let height = (1..=copies).find(|&height| capacity(height) >= copies).unwrap_or(1);
    zone_sizes.clone().map(|size| Quota { low: size.min(height - 1), high: size.min(height) }).collect()
}

/// The copies of one partition that each zone takes on average: `clamp(λ · weight, low, high)`, where λ is chosen so
/// that the numbers add up to `copies`.
fn fill_zones(copies: usize, quotas: &[Quota], weights: &[u128]) -> Vec<Ratio> {
    let clamped = |zone: usize, level: Ratio| {
        let Quota { low, high } = quotas[zone];
        (weights[zone] * level.numerator)
            .clamp(low as u128 * level.denominator, high as u128 * level.denominator)
    };
    // The sum is piecewise linear in λ. Its slope changes where a zone reaches a bound. Find the first such λ
    // at which the sum reaches `copies`.
    let mut breakpoints: Vec<Ratio> = quotas
        .iter()
        .zip(weights)
        .flat_map(|(quota, &denominator)| {
            [quota.low, quota.high].map(|bound| Ratio { numerator: bound as u128, denominator })
        })
        .collect();
    breakpoints.sort_by(|a, b| (a.numerator * b.denominator).cmp(&(b.numerator * a.denominator)));
    let reaches = |level: &Ratio| {
        (0..quotas.len()).map(|zone| clamped(zone, *level)).sum::<u128>()
            >= copies as u128 * level.denominator
    };
    let Some(&breakpoint) = breakpoints.get(breakpoints.partition_point(|level| !reaches(level))) else {
        return quotas.iter().map(|quota| Ratio { numerator: quota.high as u128, denominator: 1 }).collect();
    };

    // Just below that λ, a zone is at its lower bound, at its upper bound, or in proportion to its weight.
    let at_low = |zone: usize| {
        quotas[zone].low as u128 * breakpoint.denominator >= weights[zone] * breakpoint.numerator
    };
    let at_high = |zone: usize| {
        (quotas[zone].high as u128 * breakpoint.denominator) < weights[zone] * breakpoint.numerator
    };
    let mut remaining = copies as u128;
    let mut remaining_weight = 0;
    for (zone, quota) in quotas.iter().enumerate() {
        match (at_low(zone), at_high(zone)) {
            (true, _) => remaining -= quota.low as u128,
            (_, true) => remaining -= quota.high as u128,
            _ => remaining_weight += weights[zone],
        }
    }
    quotas
        .iter()
        .enumerate()
        .map(|(zone, quota)| match (at_low(zone), at_high(zone)) {
            (true, _) => Ratio { numerator: quota.low as u128, denominator: 1 },
            (_, true) => Ratio { numerator: quota.high as u128, denominator: 1 },
            _ => Ratio { numerator: weights[zone] * remaining, denominator: remaining_weight },
        })
        .collect()
}

/// The level μ for which `Σ min(1, μ · weight)` over the nodes of a zone equals the zone's share.
fn fill_nodes(zone_share: Ratio, weights: impl Iterator<Item = u128>) -> Ratio {
    let mut weights: Vec<u128> = weights.collect();
    weights.sort_unstable_by(|a, b| b.cmp(a));
    let mut level = Ratio {
        numerator: zone_share.numerator,
        denominator: zone_share.denominator * weights.iter().sum::<u128>().max(1),
    };
    let mut remaining_weight: u128 = weights.iter().sum();
    for (full_nodes, &weight) in weights.iter().enumerate() {
        let remaining = zone_share.numerator.saturating_sub(full_nodes as u128 * zone_share.denominator);
        level = Ratio { numerator: remaining, denominator: zone_share.denominator * remaining_weight };
        if level.numerator * weight <= level.denominator {
            break;
        }
        remaining_weight -= weight;
    }
    level
}

/// The fair share `Q · min(1, level · weight)` in millionths, rounded down, and the cap: the fair share times
/// (1 + ε), rounded up to whole partitions.
fn fair_and_cap(params: &PlacementParams, level: Ratio, weight: u128) -> (u64, u32) {
    let partitions = u128::from(params.partitions.get());
    let numerator = (partitions * weight * level.numerator).min(partitions * level.denominator);
    let fair = numerator * MILLION / level.denominator;
    let cap = (numerator * (MILLION + u128::from(params.epsilon_ppm))).div_ceil(level.denominator * MILLION);
    (fair as u64, cap.min(partitions) as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn low_high(copies: usize, sizes: &[usize]) -> Vec<(usize, usize)> {
        quotas(copies, sizes.iter().copied()).iter().map(|q| (q.low, q.high)).collect()
    }

    #[test]
    fn zone_quotas_spread_the_copies_of_a_partition_over_the_zones() {
        assert_eq!(low_high(3, &[4, 4, 4]), [(0, 1), (0, 1), (0, 1)]);
        assert_eq!(low_high(3, &[4, 4, 4, 4, 4]), [(0, 1); 5]);
        assert_eq!(low_high(3, &[4, 4]), [(1, 2), (1, 2)]);
        assert_eq!(low_high(3, &[9]), [(2, 3)]);
        assert_eq!(low_high(5, &[1, 9, 9]), [(1, 1), (1, 2), (1, 2)]);
        assert_eq!(low_high(7, &[1, 1, 9]), [(1, 1), (1, 1), (4, 5)]);
        assert_eq!(low_high(0, &[]), []);
    }

    fn zone_shares(copies: usize, sizes: &[usize], weights: &[u128]) -> Vec<f64> {
        let quotas = quotas(copies, sizes.iter().copied());
        fill_zones(copies, &quotas, weights)
            .iter()
            .map(|r| r.numerator as f64 / r.denominator as f64)
            .collect()
    }

    #[test]
    fn average_copies_per_zone_are_proportional_to_weight_within_quotas() {
        assert_eq!(zone_shares(1, &[5, 5], &[30, 10]), [0.75, 0.25]);
        assert_eq!(zone_shares(3, &[5, 5, 5], &[30, 10, 2]), [1.0, 1.0, 1.0]);
        assert_eq!(zone_shares(3, &[5, 5], &[20, 10]), [2.0, 1.0]);
        assert_eq!(zone_shares(3, &[5, 5], &[50, 10]), [2.0, 1.0]);
        assert_eq!(zone_shares(2, &[5, 5, 5], &[80, 10, 10]), [1.0, 0.5, 0.5]);
        assert_eq!(zone_shares(3, &[5, 5], &[15, 15]), [1.5, 1.5]);
    }

    #[test]
    fn average_copies_per_node_are_proportional_to_weight_up_to_one_per_partition() {
        let share = |numerator, weights: &[u128]| -> Vec<f64> {
            let level = fill_nodes(Ratio { numerator, denominator: 1 }, weights.iter().copied());
            weights
                .iter()
                .map(|&w| ((w * level.numerator) as f64 / level.denominator as f64).min(1.0))
                .collect()
        };
        assert_eq!(share(1, &[1, 3]), [0.25, 0.75]);
        assert_eq!(share(2, &[1, 3]), [1.0, 1.0]);
        assert_eq!(share(2, &[10, 1, 1]), [1.0, 0.5, 0.5]);
    }
}
