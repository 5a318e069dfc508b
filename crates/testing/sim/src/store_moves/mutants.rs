//! Removes one rule of `ringway-store-moves` at a time, and checks that a random schedule breaks an invariant then.

use std::sync::atomic::{AtomicU64, Ordering};

use ringway_mutants::StoreMutant;

use super::{jobs, run};
use crate::sweep::for_each_seed;

/// Each mutant must fail with a seed below this one. Most fail within a hundred.
const SEEDS: u64 = 20_000;

#[test]
#[ignore = "takes a minute; `cargo xtask long mutants` runs it"]
fn each_disabled_rule_of_store_moves_is_detected() {
    let violation = |mutant: Option<StoreMutant>, seed: u64| {
        StoreMutant::switch_on(mutant);
        run(seed).violation
    };
    let mut missed = Vec::new();
    for &mutant in StoreMutant::ALL {
        let first = AtomicU64::new(SEEDS);
        for_each_seed(0..SEEDS, jobs(), |seed| {
            let is_detected = violation(Some(mutant), seed).is_some();
            if is_detected {
                first.fetch_min(seed, Ordering::Relaxed);
            }
            !is_detected
        });
        let seed = first.into_inner();
        match (violation(Some(mutant), seed), violation(None, seed)) {
            (Some(found), None) => {
                println!("{:<30}seed {seed:<6}{:?} {}", format!("{mutant:?}"), found.invariant, found.what);
            }
            _ => missed.push(mutant),
        }
    }
    assert!(missed.is_empty(), "no invariant notices {missed:?}");
}
