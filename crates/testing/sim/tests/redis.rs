//! The schedules of the Redis scenarios that the mutants must fail in, with all rules in force.

use std::collections::BTreeMap;
use std::sync::Mutex;

use ringway_sim::redis::{
    Outcome, run, run_with_moves, run_with_readers, run_with_total_loss, run_with_transfers,
};
use ringway_sim::sweep::for_each_seed;
use ringway_sim::trace::Trace;

const SEEDS: u64 = 400;
const SEEDS_WITH_MOVES: u64 = 200;
const SEEDS_WITH_READERS: u64 = 80;
/// Too few to meet every kind of event, and quick enough for `cargo xtask test`.
const FIRST_SEEDS: u64 = 10;

#[test]
fn first_seeds_of_each_redis_scenario_keep_every_invariant() {
    assert_all_hold(("redis", run), FIRST_SEEDS, &[]);
    assert_all_hold(("redis-moves", run_with_moves), FIRST_SEEDS, &[]);
    assert_all_hold(("redis-reads", run_with_readers), FIRST_SEEDS, &[]);
    let results = ["transaction read", "transaction refused"];
    assert_all_hold(("redis-transactions", run_with_transfers), FIRST_SEEDS, &results);
}

#[test]
fn redis_schedules_keep_every_invariant_and_cause_every_kind_of_result() {
    let results = [
        "commit done",
        "commit refused",
        "commit incomplete",
        "command unknown",
        "wait confirmed",
        "wait refused",
        "read missed",
    ];
    let faults = ["hands over", "is deposed while it runs"];
    assert_all_hold(("redis", run), SEEDS, &[&results[..], &faults].concat());
}

#[test]
fn redis_moves_keep_every_invariant_and_meet_every_kind_of_event() {
    let events = [
        "move done",
        "move paused",
        "large key copied",
        "record evicted in a move",
        "transaction got nil",
        "blocking read sent again",
        "move turned",
        "rules changed",
        "hidden keys deleted",
        "hidden keys given up",
        "switch reverted",
        "proxy crashed",
        "is deposed while it runs",
    ];
    assert_all_hold(("redis-moves", run_with_moves), SEEDS_WITH_MOVES, &events);
}

#[test]
fn caches_and_replica_reads_keep_their_bounds_through_faults_and_moves() {
    let events = [
        "read from a cache",
        "read from a replica",
        "read left to the primary",
        "has a replica that lags",
        "move done",
    ];
    assert_all_hold(("redis-reads", run_with_readers), SEEDS_WITH_READERS, &events);
}

/// A script invents a refusal just before a demotion; servers lose their data while a move is paused; a take-back meets a
/// busy target; a switch takes a script to a server that has lost it.
#[test]
fn rare_redis_moves_keep_every_invariant() {
    for seed in [2377, 4051, 5144, 8664, 8788, 9376] {
        assert_eq!(run_with_moves(seed, Trace::Off).violation, None, "seed {seed}");
    }
}

#[test]
fn pool_recovers_after_all_servers_restart_empty_during_a_commit() {
    let Outcome { counts, violation, .. } = run_with_total_loss(9, Trace::Off);
    assert!(counts.contains_key("total loss"), "{counts:?}");
    assert_eq!(violation, None);
}

/// About one schedule in a hundred has this fault.
#[test]
fn target_that_loses_its_copies_in_the_clean_up_breaks_no_invariant() {
    for seed in [25, 74, 299, 531, 896] {
        let Outcome { counts, violation, .. } = run_with_moves(seed, Trace::Off);
        assert!(counts.contains_key("loses its copies in the clean-up"), "seed {seed}");
        assert_eq!(violation, None, "seed {seed}");
    }
}

fn assert_all_hold((scenario, run): (&str, fn(u64, Trace) -> Outcome), seeds: u64, expected: &[&str]) {
    let (jobs, totals) =
        (std::thread::available_parallelism().map_or(1, usize::from), Mutex::new(BTreeMap::new()));
    for_each_seed(0..seeds, jobs, |seed| {
        let outcome = run(seed, Trace::Off);
        assert_eq!(outcome.violation, None, "ringway sim --scenario {scenario} --seed {seed} --trace");
        let mut totals = totals.lock().expect("no panic");
        outcome.counts.into_iter().for_each(|(what, count)| *totals.entry(what).or_insert(0) += count);
        true
    });
    let totals = totals.into_inner().expect("no panic");
    for what in expected {
        assert!(totals.get(what).is_some_and(|count| *count >= 5), "too few of `{what}`: {totals:?}");
    }
}

#[test]
fn redis_schedule_is_determined_by_its_seed() {
    for run in [run, run_with_moves, run_with_readers, run_with_transfers] {
        let digest = |seed| run(seed, Trace::Off).digest;
        assert!(digest(1) == digest(1) && digest(1) != digest(2));
    }
}
