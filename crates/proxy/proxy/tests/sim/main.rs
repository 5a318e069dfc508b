//! A deterministic simulator of the data plane. It runs the shipped proxy on one thread, on paused time and on sockets
//! in memory. docs/internals/data-plane-simulator.md says how to use it.
//!
//! ```text
//! seeds, scenarios ─▶ plan ─▶ world: clients ═▶ proxies ═▶ backends, nodes ─▶ history ─▶ invariants
//! ```
#![cfg(test)]

mod backends;
mod clients;
mod coverage;
mod debug_log;
mod differential;
mod faults;
mod history;
mod invariants;
mod layer;
mod nodes;
mod one_copy;
mod plan;
mod processes;
mod proxies;
mod scenarios;
mod seeds;
mod wire;
mod world;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Mutex;

/// Number of failed seeds that a run lists.
const LISTED_FAILURES_MAX: usize = 100;

#[test]
fn seeds_keep_every_invariant() {
    check_seeds(chosen_seeds(0..300), "seeds_keep", seeds::plan);
}

#[test]
fn layer_that_wraps_both_bodies_keeps_every_invariant() {
    check_seeds(chosen_seeds(0..60), "layer_that_wraps", |seed| {
        let mut plan = seeds::plan(seed);
        plan.setup.layer = Some(layer::Layer::of_seed(seed));
        plan
    });
}

/// `test` is the filter that replays a seed.
fn check_seeds(seeds: Range<u64>, test: &str, plan: fn(u64) -> plan::Plan) {
    let (failures, exceptions) = (Mutex::new(BTreeMap::new()), Mutex::new(BTreeMap::new()));
    on_all_cores(seeds.clone(), |seed| {
        let history = world::run(plan(seed));
        if seeds.end - seeds.start == 1 {
            println!("{:?}\n{}", history.plan.setup, history.show(0..history.events.len()));
        }
        let findings = invariants::check(&history);
        for exception in findings.exceptions {
            *exceptions.lock().unwrap().entry(exception).or_insert(0) += 1;
        }
        if let Some(violation) = findings.violations.first() {
            failures.lock().unwrap().insert(seed, (violation.to_string(), violation.context(&history)));
        }
    });
    let failures = failures.into_inner().unwrap();
    println!(
        "seeds {seeds:?}: {} failed; seeds with exceptions: {:?}",
        failures.len(),
        exceptions.lock().unwrap()
    );
    for (seed, (violation, _)) in failures.iter().take(LISTED_FAILURES_MAX) {
        println!("seed {seed}: {violation}");
    }
    if let Some((seed, (violation, context))) = failures.first_key_value() {
        panic!(
            "{context}\nSeed {seed} breaks {violation}\nReplay it with: \
             RINGWAY_SEEDS={seed} cargo test --package ringway-proxy --test sim {test}"
        );
    }
}

#[test]
fn seed_gives_the_same_trace_twice() {
    check_determinism(chosen_seeds(0..100), seeds::plan);
    check_determinism(chosen_seeds(0..20), |seed| seeds::owners::plan(seed, processes::Rules::DEFAULT));
}

fn check_determinism(seeds: Range<u64>, plan: fn(u64) -> plan::Plan) {
    on_all_cores(seeds, |seed| {
        let [first, second] = [(); 2].map(|()| world::run(plan(seed)));
        let same = first.events.iter().zip(&second.events).take_while(|(a, b)| a == b).count();
        let around = same.saturating_sub(10)..same + 3;
        assert!(
            first.events == second.events && first.socket_digest == second.socket_digest,
            "seed {seed} has two traces; look for a `select!` without `biased`, or a `watch` without \
             `random::ordered`:\n{}\n{}",
            first.show(around.clone()),
            second.show(around)
        );
    });
}

/// The seeds of `RINGWAY_SEEDS`, such as `17` or `0..1000`.
fn chosen_seeds(default: Range<u64>) -> Range<u64> {
    let Ok(text) = std::env::var("RINGWAY_SEEDS") else { return default };
    let number = |text: &str| text.parse::<u64>().expect("RINGWAY_SEEDS is like `17` or `0..1000`");
    match text.split_once("..") {
        Some((start, end)) => number(start)..number(end),
        None => number(&text)..number(&text) + 1,
    }
}

fn on_all_cores(seeds: Range<u64>, run: impl Fn(u64) + Sync) {
    let seeds = Mutex::new(seeds);
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| std::iter::from_fn(|| seeds.lock().unwrap().next()).for_each(&run));
        }
    });
}
