//! Plays many seeds of scenarios, on every core. `cargo test` plays a few. Two variables choose others, such as the
//! thousands of `cargo xtask sweep` and `cargo xtask long`:
//!
//! ```text
//! RINGWAY_SCENARIO=mixture RINGWAY_SEEDS=0..1000 cargo test -p ringway-sim --test seeds -- --nocapture
//! ```
//!
//! `RINGWAY_SCENARIO=all` stands for every scenario that has a size.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Mutex, PoisonError};
use std::thread::available_parallelism;

use ringway_sim::play::{Scenario, named, play, scenarios};
use ringway_sim::sweep::for_each_seed;
use ringway_sim::world::{LARGE_VALUE_BYTES, LARGE_VALUE_BYTES_SENT, LARGE_VALUES, REFUSED_AS_OVERLOAD};

/// Number of runs between two lines of progress.
const PROGRESS: u64 = 100;

/// What `cargo test` plays: a scenario, its number of seeds, and the events without which its runs prove nothing.
const SHORT: [(&str, u64, &[&str]); 10] = [
    (
        "schedule",
        300,
        &["takeover", "move committed", "move aborted", "import done", "crash", "disk lost", "handed over"],
    ),
    ("mixture-small", 24, &["takeover", "move committed", "join", "drained", "crash", "handed over"]),
    ("mixture", 6, &["takeover", "move committed"]),
    ("mixed-links", 12, &["takeover", "crash", "slow"]),
    ("narrow-links", 6, &["takeover", "node flaps", LARGE_VALUES]),
    ("overload", 8, &["takeover", REFUSED_AS_OVERLOAD]),
    ("little-cpu", 8, &["takeover", "crash"]),
    ("membership-mixture", 6, &[]),
    ("autoscaler", 40, &["halve", "return from zero", "leave", "order", "eviction seen", "suspension shown"]),
    (
        "announce",
        100,
        &[
            "split",
            "restart of everything",
            "lost directory",
            "other address",
            "pause",
            "weight",
            "eviction seen",
        ],
    ),
];

/// Plays a scenario with these seeds, up to the first violation. Returns how often each event happened.
///
/// # Errors
/// The violation, with the command that repeats its run.
#[expect(clippy::print_stdout, reason = "shows the progress of long runs")]
fn play_seeds(scenario: &Scenario, seeds: Range<u64>) -> Result<BTreeMap<String, u64>, String> {
    let jobs = available_parallelism().map_or(1, std::num::NonZero::get);
    let state = Mutex::new((0, BTreeMap::<String, u64>::new(), BTreeMap::new()));
    println!("{}: seeds {seeds:?}", scenario.name);
    for_each_seed(seeds, jobs, |seed| {
        let report = play(scenario, seed, scenario.nodes, false);
        let (runs, counts, violations) = &mut *state.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(violation) = &report.violation {
            let (rule, at, what) = (&violation.rule, violation.at, &violation.what);
            violations.insert(seed, format!("{rule} at {at:?}: {what}\n  see it: {}", report.replay()));
        }
        *runs += 1;
        if *runs % PROGRESS == 0 {
            println!("{runs:>9} runs");
        }
        for (what, count) in report.counts {
            *counts.entry(what).or_default() += count;
        }
        violations.is_empty()
    });
    let (_, counts, violations) = state.into_inner().unwrap_or_else(PoisonError::into_inner);
    if let Some((values, bytes)) = counts.get(LARGE_VALUES).zip(counts.get(LARGE_VALUE_BYTES_SENT)) {
        println!(
            "{values} large values of {LARGE_VALUE_BYTES} bytes: {} bytes sent for each",
            bytes / values
        );
    }
    violations.into_values().next().map_or(Ok(counts), Err)
}

fn scenario(name: &str) -> Scenario {
    named(name).unwrap_or_else(|near| panic!("there is no scenario {name}; the nearest are {near:?}"))
}

#[test]
fn simulated_scenarios_have_no_violation_with_any_tested_random_seed() {
    let Ok(name) = std::env::var("RINGWAY_SCENARIO") else {
        for (name, seeds, events) in SHORT {
            let counts =
                play_seeds(&scenario(name), 0..seeds).unwrap_or_else(|violation| panic!("{violation}"));
            for event in events {
                let is_seen = counts.get(*event).is_some_and(|count| *count > seeds / 15);
                assert!(is_seen, "{name}: {event}: {counts:?}");
            }
        }
        return;
    };
    let seeds = std::env::var("RINGWAY_SEEDS").expect("RINGWAY_SEEDS is needed, too");
    let range = seeds.split_once("..").and_then(|(from, to)| Some(from.parse().ok()?..to.parse().ok()?));
    let range: Range<u64> = range.filter(|range| !range.is_empty()).expect("RINGWAY_SEEDS is FROM..TO");
    let chosen = match name.as_str() {
        "all" => scenarios().into_iter().filter(|scenario| scenario.nodes.is_some()).collect(),
        name => vec![scenario(name)],
    };
    let violations: Vec<String> =
        chosen.iter().filter_map(|scenario| play_seeds(scenario, range.clone()).err()).collect();
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}
