//! Removes one rule of `ringway-redis-core` at a time, and checks that a random schedule breaks an invariant then.

use std::sync::atomic::{AtomicU64, Ordering};

use ringway_mutants::RedisMutant;

use super::{Violation, run};
use crate::sweep::for_each_seed;
use crate::trace::Trace;

/// Each mutant must fail with a seed below this one. `tests/redis.rs` runs the same seeds with all rules in force.
const SEEDS: u64 = 400;

fn violation(mutant: Option<RedisMutant>, seed: u64) -> Option<Violation> {
    RedisMutant::switch_on(mutant);
    run(seed, Trace::Off).violation
}

#[test]
fn each_disabled_redis_rule_is_detected() {
    let (jobs, mut missed) = (std::thread::available_parallelism().map_or(1, usize::from), Vec::new());
    for &mutant in RedisMutant::ALL {
        let first = AtomicU64::new(SEEDS);
        for_each_seed(0..SEEDS, jobs, |seed| {
            violation(Some(mutant), seed).inspect(|_| _ = first.fetch_min(seed, Ordering::Relaxed)).is_none()
        });
        let seed = first.into_inner();
        match violation(Some(mutant), seed).filter(|_| seed < SEEDS && violation(None, seed).is_none()) {
            Some(Violation { invariant, what, .. }) => {
                println!("{:<30}seed {seed:<5}{invariant:?}: {what}", format!("{mutant:?}"));
            }
            None => missed.push(mutant),
        }
    }
    assert!(missed.is_empty(), "no invariant notices {missed:?}");
}
