//! Runs many seeds in parallel, one per core.

use std::any::Any;
use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use crate::checkers::{Rule, Violation};
use crate::explorer::Outcome;
use crate::world::Tally;

/// Runs every seed of a range on `jobs` threads, up to the first violation. Returns the lowest seed with a violation,
/// which does not depend on the timing of the threads.
pub fn sweep(
    seeds: Range<u64>,
    jobs: usize,
    run: impl Fn(u64) -> Outcome + Sync,
) -> Option<(u64, Violation)> {
    let violations = Mutex::new(BTreeMap::new());
    for_each_seed(seeds, jobs, |seed| {
        let violation = guarded(seed, &run).violation;
        let is_clean = violation.is_none();
        violations.lock().unwrap_or_else(PoisonError::into_inner).extend(violation.map(|it| (seed, it)));
        is_clean
    });
    violations.into_inner().unwrap_or_else(PoisonError::into_inner).pop_first()
}

/// Calls `run` with every seed of a range, on `jobs` threads, until a call returns `false`. Seeds are started in
/// order, so all seeds below the one that returned `false` have been run, too.
pub fn for_each_seed(seeds: Range<u64>, jobs: usize, run: impl Fn(u64) -> bool + Sync) {
    let (next, is_over) = (AtomicU64::new(seeds.start), AtomicBool::new(false));
    thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                while !is_over.load(Ordering::Acquire) {
                    let seed = next.fetch_add(1, Ordering::AcqRel);
                    if seed >= seeds.end {
                        return;
                    }
                    is_over.fetch_or(!run(seed), Ordering::AcqRel);
                }
            });
        }
    });
}

/// Runs a seed, and turns a failed assertion into a violation.
pub fn guarded(seed: u64, run: &impl Fn(u64) -> Outcome) -> Outcome {
    catch_unwind(AssertUnwindSafe(|| run(seed))).unwrap_or_else(|panic| {
        let what = panic_message(panic.as_ref());
        let violation = Violation { rule: Rule::Assertion, at: Duration::ZERO, what };
        Outcome { violation: Some(violation), tally: Tally::default(), lasted: Duration::ZERO, digest: None }
    })
}

/// The message of a panic.
#[must_use]
pub fn panic_message(panic: &(dyn Any + Send)) -> String {
    let message = panic.downcast_ref::<String>().cloned();
    let message = message.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
    message.unwrap_or_else(|| "a panic without a message".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_seed_with_a_violation_is_returned_for_any_number_of_threads() {
        let fails_from_20 = |seed: u64| {
            assert!(seed < 20, "{seed}");
            Outcome { violation: None, tally: Tally::default(), lasted: Duration::ZERO, digest: None }
        };
        for jobs in [1, 2, 7] {
            assert_eq!(sweep(0..1_000, jobs, fails_from_20).map(|(seed, _)| seed), Some(20));
            assert_eq!(sweep(0..20, jobs, fails_from_20), None);
        }
    }

    #[test]
    fn panic_during_a_simulation_is_a_violation() {
        let outcome = guarded(3, &|seed| panic!("seed {seed} is bad"));
        let violation = outcome.violation.unwrap();
        assert_eq!((violation.rule, violation.what.as_str()), (Rule::Assertion, "seed 3 is bad"));
    }
}
