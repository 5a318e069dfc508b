//! Clusters in which links between nodes are broken, in one direction or in both.
//!
//! [`broken_links`] breaks one set of links for a while. Its seeds count through every set of broken links between five
//! nodes. [`mixed_links`] draws changing sets of broken links from its seed, with slow, suspended and crashed nodes, lost
//! messages and clocks that differ. In both, [`Rule::Unserved`](crate::checkers::Rule::Unserved) demands that a partition
//! is served as long as one of its owners reaches a majority of them. [`narrow_links`] sends large values over links with
//! little bandwidth, while the links of one node flap.

use std::sync::LazyLock;
use std::time::Duration;

use ringway_control::flapping::PAUSE_MAX;

use super::scenario::{CONVERGES_WITHIN, ClusterAction, ClusterScenario, ClusterTarget};
use super::stage::{ClusterScenarioOutcome, play};
use crate::explorer::ExploreOptions;
use crate::network::{NetworkConditions, ProcessIndex};
use crate::rng::Rng;

/// Number of nodes in all kinds of runs.
pub const NODES: usize = 5;
/// How long the links of [`broken_links`] stay broken.
const BROKEN_FOR: Duration = Duration::from_secs(30);
/// Number of times that [`mixed_links`] breaks other links, and the time between them.
const CHANGES: u32 = 5;
const CHANGE_GAP: Duration = Duration::from_secs(12);

/// Number of times that [`narrow_links`] cuts a node off.
const FLAPS: u32 = 4;

/// Longest time between two operations of one router's clients. It is long, because there are thousands of runs.
const OPERATION_GAP_MAX: Duration = Duration::from_millis(200);

/// A link, from one node to another. The opposite direction is a link of its own.
pub type Link = (ProcessIndex, ProcessIndex);

static LINK_SETS: LazyLock<Vec<Vec<Link>>> = LazyLock::new(|| link_sets(NODES));

/// Number of sets of broken links that [`broken_links`] knows.
#[must_use]
pub fn link_set_count() -> u64 {
    LINK_SETS.len() as u64
}

/// Breaks the set of links with the number `options.seed`, counted modulo [`link_set_count`]. The first round through the
/// sets has three copies, and the second one five.
#[must_use]
pub fn broken_links(options: ExploreOptions) -> ClusterScenarioOutcome {
    let set = (options.seed % link_set_count()) as usize;
    let round = options.seed / link_set_count();
    let replicas = if round.is_multiple_of(2) { 3 } else { NODES };
    play_broken(options, NODES, replicas, &LINK_SETS[set])
}

/// Breaks these links for a while, in a healthy cluster of `nodes` nodes.
#[must_use]
pub fn play_broken(
    options: ExploreOptions,
    nodes: usize,
    replicas: usize,
    links: &[Link],
) -> ClusterScenarioOutcome {
    let scenario = ClusterScenario::new("broken-links", "some links between nodes are broken for 30 s");
    let scenario =
        ClusterScenario { replicas, reports_cuts: true, operation_gap_max: OPERATION_GAP_MAX, ..scenario }
            .at(Duration::from_secs(1), ClusterAction::Break(links.to_vec()))
            .at(Duration::from_secs(1) + BROKEN_FOR, ClusterAction::Mend);
    play(&scenario, options, nodes)
}

/// Breaks other links every few seconds, while nodes are slow, suspended or down.
#[must_use]
pub fn mixed_links(options: ExploreOptions) -> ClusterScenarioOutcome {
    let mut rng = Rng::new(options.seed ^ 0x11b7_0c45);
    let conditions = NetworkConditions {
        loss_ppm: [0, 0, 10_000][rng.below(3)],
        late_ppm: [0, 20_000][rng.below(2)],
        late_max: Duration::from_millis(500),
        ..NetworkConditions::fair(Duration::from_millis([2, 20][rng.below(2)]))
    };
    let mut scenario = ClusterScenario {
        clocks_apart: rng.chance(500_000),
        conditions,
        operation_gap_max: OPERATION_GAP_MAX,
        ..ClusterScenario::new("mixed-links", "links break and work again, while nodes are slow or down")
    };
    for change in 0..CHANGES {
        let at = Duration::from_secs(1) + CHANGE_GAP * change;
        let broken_ppm = [50_000, 200_000, 500_000][rng.below(3)];
        let links = links(NODES).filter(|_| rng.chance(broken_ppm)).collect();
        scenario = scenario.at(at, ClusterAction::Break(links));
        let time = rng.time(Duration::from_millis(500), Duration::from_secs(6));
        let who = ClusterTarget::Some(1);
        let fault = match rng.below(6) {
            0 => ClusterAction::Slow(who, time),
            1 => ClusterAction::Pause(who, time),
            2 => ClusterAction::Freeze(who, time),
            3 => ClusterAction::Crash { who, down: time, disk: true },
            _ => continue,
        };
        scenario = scenario.at(at + rng.time(Duration::ZERO, CHANGE_GAP / 2), fault);
    }
    play(&scenario.at(Duration::from_secs(1) + CHANGE_GAP * CHANGES, ClusterAction::Mend), options, NODES)
}

/// Sends large values at 20 to 100 Mbit/s, while one node is cut off again and again.
#[must_use]
pub fn narrow_links(options: ExploreOptions) -> ClusterScenarioOutcome {
    let mut rng = Rng::new(options.seed ^ 0x4a22_0c11);
    let mut scenario = narrow_scenario([20, 50, 100][rng.below(3)]);
    scenario.conditions = NetworkConditions::fair(Duration::from_millis([2, 20][rng.below(2)]));
    let (mut at, one_way) = (Duration::from_secs(5), rng.chance(250_000));
    for flap in 0..FLAPS {
        let who = if flap == 0 { ClusterTarget::Some(1) } else { ClusterTarget::Same };
        let mended_at = at + rng.time(Duration::from_secs(1), Duration::from_secs(8));
        scenario = scenario.at(at, ClusterAction::Cut { who, one_way }).at(mended_at, ClusterAction::Mend);
        at = mended_at + rng.time(Duration::from_secs(2), Duration::from_secs(15));
    }
    play(&scenario, options, NODES)
}

fn narrow_scenario(megabits_per_second: u64) -> ClusterScenario {
    ClusterScenario {
        converges_within: CONVERGES_WITHIN + PAUSE_MAX,
        bytes_per_second: Some(megabits_per_second * 1_000_000 / 8),
        operation_gap_max: OPERATION_GAP_MAX,
        ..ClusterScenario::new(
            "narrow-links",
            "large values cross narrow links, and the links of one node flap",
        )
    }
}

/// Every link between this many nodes.
fn links(nodes: usize) -> impl Iterator<Item = Link> {
    let pairs = (0..nodes).flat_map(move |from| (0..nodes).map(move |to| (from, to)));
    pairs.filter(|(from, to)| from != to)
}

/// Every set of links between this many nodes. Of the sets that differ only in the names of the nodes, one stands for
/// all.
#[must_use]
pub fn link_sets(nodes: usize) -> Vec<Vec<Link>> {
    let links: Vec<Link> = links(nodes).collect();
    let place = |link: Link| links.iter().position(|known| *known == link).unwrap_or_default();
    let renamed_links: Vec<Vec<usize>> = permutations(nodes)
        .iter()
        .map(|names| links.iter().map(|(from, to)| place((names[*from], names[*to]))).collect())
        .collect();
    let chosen = |set: usize| (0..links.len()).filter(move |link| set >> link & 1 == 1);
    let mut is_known = vec![false; 1 << links.len()];
    let mut sets = Vec::new();
    for set in 0..is_known.len() {
        if is_known[set] {
            continue;
        }
        for renamed in &renamed_links {
            is_known[chosen(set).fold(0, |other, link| other | 1 << renamed[link])] = true;
        }
        sets.push(chosen(set).map(|link| links[link]).collect());
    }
    sets
}

/// Every order of the numbers below `count`.
fn permutations(count: usize) -> Vec<Vec<usize>> {
    (0..count).fold(vec![Vec::new()], |shorter, next| {
        let longer = shorter.iter().flat_map(|order| {
            (0..=order.len()).map(move |place| {
                let mut longer = order.clone();
                longer.insert(place, next);
                longer
            })
        });
        longer.collect()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::world::{LARGE_VALUE_BYTES, LARGE_VALUE_BYTES_SENT, LARGE_VALUES};

    #[test]
    fn large_value_crosses_a_narrow_link_once_for_each_other_copy() {
        for (seed, megabits_per_second) in [(1, 20), (2, 100)] {
            let scenario =
                narrow_scenario(megabits_per_second).at(Duration::from_secs(40), ClusterAction::Mend);
            let outcome =
                play(&scenario, ExploreOptions { seed, ..ExploreOptions::default() }, NODES).outcome;
            let [values, bytes] =
                [LARGE_VALUES, LARGE_VALUE_BYTES_SENT].map(|name| outcome.tally.counts[name]);
            assert_eq!(outcome.violation, None);
            assert!(
                values > 10 && bytes / LARGE_VALUE_BYTES as u64 <= 2 * values,
                "{values} values, {bytes} bytes"
            );
        }
    }

    #[test]
    fn only_node_that_reaches_a_quorum_takes_each_partition_over_once() {
        for reached in [2, NODES - 1] {
            let is_intact = |(from, to): &Link| from.min(to) == &0 && from.max(to) <= &reached;
            let broken = Vec::from_iter(links(NODES).filter(|link| !is_intact(link)));
            for seed in 0..3 {
                let options = ExploreOptions { seed, ..ExploreOptions::default() };
                let outcome = play_broken(options, NODES, NODES, &broken).outcome;
                assert_eq!(outcome.violation, None);
                let takeovers = outcome.tally.counts["takeover"];
                assert!(takeovers <= 32, "{takeovers} takeovers of 32 partitions, {reached} nodes reached");
            }
        }
    }

    /// The numbers of directed graphs without names: <https://oeis.org/A000273>.
    #[test]
    fn sets_of_broken_links_that_differ_only_in_node_names_are_counted_once() {
        assert_eq!([1, 2, 3, 4].map(|nodes| link_sets(nodes).len()), [1, 3, 16, 218]);
        assert_eq!(link_set_count(), 9_608);
    }
}
