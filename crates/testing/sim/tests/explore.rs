//! Broken links: every set of them between the owners of a partition, and samples of the sets between five nodes, which
//! `cargo xtask long links` plays all.

use ringway_sim::cluster::links;
use ringway_sim::explorer::{ExploreOptions, Outcome};
use ringway_sim::sweep::sweep;

const JOBS: usize = 2;

fn options(seed: u64) -> ExploreOptions {
    ExploreOptions { seed, ..ExploreOptions::default() }
}

fn assert_clean(runs: u64, run: impl Fn(u64) -> Outcome + Sync) {
    if let Some((seed, violation)) = sweep(0..runs, JOBS, run) {
        panic!("run {seed} of `broken-links`: {violation}");
    }
}

/// Three nodes own every partition, so these are all sets of broken links between the owners of a partition.
#[test]
fn partition_is_served_despite_broken_links_if_an_owner_reaches_a_majority() {
    let sets = links::link_sets(3);
    assert_clean(sets.len() as u64, |seed| {
        links::play_broken(options(seed), 3, 3, &sets[seed as usize]).outcome
    });
}

#[test]
fn simulated_five_node_cluster_has_no_violation_despite_broken_links() {
    let step = links::link_set_count() / 12;
    assert_clean(24, |run| links::broken_links(options(run * step)).outcome);
}
