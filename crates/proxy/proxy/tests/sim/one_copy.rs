//! The tests of invariant 14. The default rules keep the invariant, and the lack of any one rule breaks it.

use ringway_control::backends::OwnerChanges;

use crate::invariants::{self, Invariant};
use crate::plan::Plan;
use crate::processes::Rules;
use crate::{check_seeds, chosen_seeds, seeds, world};

/// A missing rule must show within this number of seeds.
const BREAKING_SEEDS_MAX: u64 = 40;

#[test]
fn pool_without_failover_keeps_every_value() {
    check_seeds(chosen_seeds(0..60), "pool_without_failover", plan_with_defaults);
}

/// In this seed, an HTTP/2 backend sends bytes during an outage, and has not read a write that is then given up.
#[test]
fn connection_with_an_unread_abandoned_write_ends_in_a_reset() {
    check_seeds(6_707..6_708, "pool_without_failover", plan_with_defaults);
}

fn plan_with_defaults(seed: u64) -> Plan {
    let failover = [None, Some(false)][seed as usize % 2];
    seeds::owners::plan(seed, Rules { failover, ..Rules::DEFAULT })
}

#[test]
fn failover_with_uncommitted_lists_loses_values() {
    expect_loss(Rules { failover: Some(true), owner_changes: OwnerChanges::AtOnce, has_state_file: false });
}

#[test]
fn failover_alone_loses_values() {
    expect_loss(Rules { failover: Some(true), ..Rules::DEFAULT });
}

#[test]
fn uncommitted_list_alone_loses_values() {
    expect_loss(Rules { owner_changes: OwnerChanges::AtOnce, ..Rules::DEFAULT });
}

#[test]
fn start_without_state_file_alone_loses_values() {
    expect_loss(Rules { has_state_file: false, ..Rules::DEFAULT });
}

fn expect_loss(rules: Rules) {
    for seed in 0..BREAKING_SEEDS_MAX {
        let history = world::run(seeds::owners::plan(seed, rules));
        let violations = invariants::check(&history).violations;
        if let Some(violation) = violations.iter().find(|it| it.invariant == Invariant::OneCopy) {
            println!("{rules:?}: seed {seed} breaks {violation}");
            return;
        }
    }
    panic!("{BREAKING_SEEDS_MAX} seeds keep invariant 14 with {rules:?}; expected a violation");
}
