//! Removes one rule of `ringway-redis-core` at a time, and checks that a random schedule breaks an invariant then.

use std::sync::atomic::{AtomicU64, Ordering};

use ringway_mutants::RedisMutant;

use super::{Outcome, Violation, run, run_with_moves, run_with_readers, run_with_transfers};
use crate::sweep::for_each_seed;
use crate::trace::Trace;

/// Most mutants must fail with a seed below this one. `tests/redis.rs` runs the same seeds with all rules in force.
const SEEDS: u64 = 400;
const SEEDS_WITH_MOVES: u64 = 200;
const SEEDS_WITH_READERS: u64 = 80;
/// Mutants that fail in only one of some hundred schedules, each with such a seed. If a change of the schedules makes one
/// pass, find another seed by a run with more of them.
const RARE_FAILURES: [(RedisMutant, u64); 5] = [
    (RedisMutant::GreetingIgnoresEdition, 478),
    (RedisMutant::MoveCancelsLostSwitch, 3_735),
    (RedisMutant::MoveCleansUpAfterRollback, 356),
    (RedisMutant::MoveIgnoresReplicas, 957),
    (RedisMutant::MoveIgnoresToken, 354),
];

#[test]
#[ignore = "takes minutes; `cargo xtask long mutants` runs it"]
fn each_disabled_redis_rule_is_detected() {
    assert_each_is_detected(None, run, SEEDS);
}

#[test]
#[ignore = "takes minutes; `cargo xtask long mutants` runs it"]
fn each_disabled_safeguard_of_a_redis_move_is_detected() {
    assert_each_is_detected(Some("Move"), run_with_moves, SEEDS_WITH_MOVES);
}

#[test]
#[ignore = "takes minutes; `cargo xtask long mutants` runs it"]
fn each_disabled_rule_of_caches_and_replica_reads_is_detected() {
    assert_each_is_detected(Some("Read"), run_with_readers, SEEDS_WITH_READERS);
}

#[test]
fn transaction_in_parts_is_detected() {
    assert_each_is_detected(Some("Transfer"), run_with_transfers, 4);
}

fn assert_each_is_detected(prefix: Option<&str>, run: fn(u64, Trace) -> Outcome, seeds: u64) {
    let prefix_of =
        |mutant| ["Move", "Read", "Transfer"].into_iter().find(|it| format!("{mutant:?}").starts_with(it));
    let violation = |mutant: Option<RedisMutant>, seed: u64| {
        RedisMutant::switch_on(mutant);
        run(seed, Trace::Off).violation
    };
    let (jobs, mut missed) = (std::thread::available_parallelism().map_or(1, usize::from), Vec::new());
    for &mutant in RedisMutant::ALL.iter().filter(|it| prefix_of(**it) == prefix) {
        let rare = RARE_FAILURES.iter().find(|(rare, _)| *rare == mutant);
        let seeds = rare.map_or(0..seeds, |(_, seed)| *seed..seed + 1);
        let first = AtomicU64::new(seeds.end);
        for_each_seed(seeds.clone(), jobs, |seed| {
            violation(Some(mutant), seed).inspect(|_| _ = first.fetch_min(seed, Ordering::Relaxed)).is_none()
        });
        let seed = first.into_inner();
        match violation(Some(mutant), seed).filter(|_| seed < seeds.end && violation(None, seed).is_none()) {
            Some(Violation { invariant, what, .. }) => {
                println!("{:<30}seed {seed:<5}{invariant:?}: {what}", format!("{mutant:?}"));
            }
            None => missed.push(mutant),
        }
    }
    assert!(missed.is_empty(), "no invariant notices {missed:?}");
}
