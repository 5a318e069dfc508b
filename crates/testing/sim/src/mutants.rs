//! Removes one rule of the ownership protocol at a time, and checks that the simulator detects it.
//!
//! `cargo xtask long mutants` prints which schedule detects each mutant. The following command tries a single mutant.
//! Its output ends with the events of the schedule that detects the mutant:
//!
//! ```text
//! RINGWAY_MUTANT=NoSeal RINGWAY_SIM_TRACE=1 cargo test -p ringway-sim --lib mutants -- --nocapture
//! ```

use std::time::Duration;

use ringway_mutants::{Mutant, with_mutant};

use crate::checkers::Violation;
use crate::cluster;
use crate::digests::recorded;
use crate::directed;
use crate::explorer::{ExploreOptions, Outcome, explore};
use crate::row_moves;
use crate::sweep::{guarded, sweep};
use crate::trace::Trace;
use crate::world::Tally;

/// Maximum number of random schedules that are tried for each mutant.
const SEEDS_MAX: u64 = 20_000;

/// Looks for a violation: in the schedule that was written for the mutant, or else in random schedules. Returns which
/// schedule found it. The same schedule must be clean with all rules in force.
fn hunt(mutant: Mutant) -> Result<(String, String), String> {
    if mutant.edits().iter().any(|edit| edit.file.contains("row_move/")) {
        let (seed, _) =
            row_moves::first_lost_write(Some(mutant)).ok_or("no schedule of moves loses a write")?;
        return Ok((format!("schedule {seed} of moves"), "a write is lost".to_owned()));
    }
    let directed = directed::of(mutant);
    let run = |seed, mutant, trace| {
        with_mutant(mutant, || match directed {
            Some(schedule) => outcome_of(schedule()),
            None => explore(ExploreOptions { seed, trace, safety_only: true, ..ExploreOptions::default() }),
        })
    };
    let (seeds, tried) = match directed {
        Some(_) => (0..1, "its hand-written schedule".to_owned()),
        None => (0..SEEDS_MAX, format!("{SEEDS_MAX} random schedules")),
    };
    let jobs = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let found = sweep(seeds, jobs, |seed| run(seed, Some(mutant), Trace::Off));
    let Some((seed, violation)) = found else {
        return Err(format!("no check notices it in {tried}"));
    };
    let by = if directed.is_some() { tried } else { format!("random schedule {seed}") };
    if let Some(violation) = guarded(seed, &|seed| run(seed, None, Trace::Off)).violation {
        return Err(format!("{by} fails with all rules in force, too: {violation}"));
    }
    if std::env::var_os("RINGWAY_SIM_TRACE").is_some() {
        guarded(seed, &|seed| run(seed, Some(mutant), Trace::Aloud));
    }
    Ok((by, violation.to_string()))
}

fn outcome_of(violation: Option<Violation>) -> Outcome {
    Outcome { violation, tally: Tally::default(), lasted: Duration::ZERO, digest: None }
}

#[test]
fn each_disabled_protocol_rule_is_detected() {
    let only = std::env::var("RINGWAY_MUTANT").ok();
    let is_wanted = |mutant: &Mutant| only.as_ref().is_none_or(|only| *only == format!("{mutant:?}"));
    let wanted: Vec<Mutant> = Mutant::ALL.iter().copied().filter(is_wanted).collect();
    assert!(!wanted.is_empty(), "RINGWAY_MUTANT must be one of {:?}", Mutant::ALL);
    let mut missed = Vec::new();
    for mutant in wanted {
        match hunt(mutant) {
            Ok((by, violation)) => {
                let violation: String = violation.chars().take(110).collect();
                println!("{:<28}{by:<28}{violation}", format!("{mutant:?}"));
            }
            Err(problem) => missed.push(format!("{mutant:?}: {problem}")),
        }
    }
    assert!(missed.is_empty(), "{}", missed.join("\n"));
}

/// A mutant proves something only if the rest of the copy is the protocol that ships.
#[test]
fn unmutated_protocol_copy_gives_the_same_simulation_digests_as_the_original() {
    let options = || ExploreOptions { seed: 1, digest: true, ..ExploreOptions::default() };
    for (kind, outcome) in [("schedule", explore(options())), ("mixture", cluster::mixture(options()))] {
        let line = format!("{kind} 1 {:016x}", outcome.digest.expect("it was requested"));
        assert!(recorded().lines().any(|written| written == line), "{line}");
    }
}
