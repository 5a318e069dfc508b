//! The schedules of the scenario `redis` that the mutants must fail in, with all rules in force.

use std::collections::BTreeMap;
use std::sync::Mutex;

use ringway_sim::redis::run;
use ringway_sim::sweep::for_each_seed;
use ringway_sim::trace::Trace;

const SEEDS: u64 = 400;

#[test]
fn redis_schedules_keep_every_invariant_and_cause_every_kind_of_result() {
    let (jobs, totals) =
        (std::thread::available_parallelism().map_or(1, usize::from), Mutex::new(BTreeMap::new()));
    for_each_seed(0..SEEDS, jobs, |seed| {
        let outcome = run(seed, Trace::Off);
        assert_eq!(outcome.violation, None, "ringway sim --scenario redis --seed {seed} --trace");
        let mut totals = totals.lock().expect("no panic");
        outcome.counts.into_iter().for_each(|(what, count)| *totals.entry(what).or_insert(0) += count);
        true
    });
    let totals = totals.into_inner().expect("no panic");
    let results = [
        "commit done",
        "commit refused",
        "commit incomplete",
        "command unknown",
        "wait confirmed",
        "wait refused",
    ];
    for what in
        results.into_iter().chain(["write of the old proxy", "hands over", "is deposed while it runs"])
    {
        assert!(totals.get(what).is_some_and(|count| *count >= 5), "too few of `{what}`: {totals:?}");
    }
}

#[test]
fn redis_schedule_is_determined_by_its_seed() {
    let digest = |seed| run(seed, Trace::Off).digest;
    assert!(digest(1) == digest(1) && digest(1) != digest(2));
}
