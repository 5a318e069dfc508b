//! Finds the figures in which a run is worse than its baseline.

use super::SavedRun;
use crate::cost::{Cost, share};
use crate::report::table::{milliseconds, percent};

/// A figure in which lower is better.
struct Figure {
    name: &'static str,
    /// A smaller difference is chance, whatever its share of the baseline.
    noise: f64,
    show: fn(f64) -> String,
}

const ERROR_RATE: Figure = Figure { name: "error rate", noise: 0.0, show: percent };
const MISS_RATE: Figure = Figure { name: "miss rate", noise: 0.01, show: percent };
const P99: Figure = Figure { name: "p99", noise: 2.0, show: milliseconds };
/// Steadiness is judged by the second.
const STEADY_TIME: Figure = Figure { name: "steady time", noise: 1.0, show: steady_time };

/// A clause for each figure that exceeds the baseline's by more than this share. Actions are paired in their order. A
/// figure that one of the runs lacks is not compared.
pub(super) fn find(baseline: &SavedRun, run: &SavedRun, share_max: f64) -> Vec<String> {
    let mut clauses = Vec::new();
    let mut compare = |subject: &str, figure: Figure, values: [Option<f64>; 2]| {
        if let [Some(before), Some(after)] = values
            && after > before + figure.noise.max(before * share_max)
        {
            let [before, after] = [before, after].map(figure.show);
            clauses.push(format!("the {} of {subject} is {after}, and was {before}", figure.name));
        }
    };
    let runs = [baseline, run];
    compare("the run", ERROR_RATE, runs.map(|it| Some(share(it.errors, it.requests))));
    compare("the run", MISS_RATE, runs.map(|it| it.miss_rate));
    compare("the run", P99, runs.map(|it| it.latency_ms.get("p99").copied().flatten()));
    for (before, action) in baseline.actions.iter().zip(&run.actions) {
        let Some(costs) = before.cost.as_ref().zip(action.cost.as_ref()).map(<[&Cost; 2]>::from) else {
            continue;
        };
        let subject = &action.subject();
        compare(subject, ERROR_RATE, costs.map(|it| Some(share(it.errors, it.requests))));
        compare(subject, MISS_RATE, costs.map(|it| Some(share(it.misses, it.reads))));
        compare(subject, P99, costs.map(|it| it.p99_ms));
        compare(subject, STEADY_TIME, costs.map(|it| Some(it.steady_after_seconds.unwrap_or(f64::INFINITY))));
    }
    if run.ok_per_second * (1.0 + share_max) < baseline.ok_per_second {
        let [before, after] = runs.map(|it| it.ok_per_second);
        clauses.push(format!("{after:.1} requests a second succeed, and {before:.1} did"));
    }
    if run.actions.len() != baseline.actions.len() {
        let [before, after] = runs.map(|it| it.actions.len());
        clauses.push(format!("its {after} actions cannot be paired with {before}"));
    }
    clauses
}

fn steady_time(seconds: f64) -> String {
    if seconds.is_finite() { format!("{seconds:.1} s") } else { "beyond the action's row".to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::summary::ActionResult;

    fn run_with(change: fn(&mut Cost)) -> SavedRun {
        let mut cost = Cost {
            requests: 100,
            reads: 100,
            p99_ms: Some(40.0),
            steady_after_seconds: Some(2.0),
            ..Cost::default()
        };
        change(&mut cost);
        let name = Some("join".to_owned());
        let action = ActionResult { name, planned_seconds: 4.0, cost: Some(cost), ..ActionResult::default() };
        SavedRun { requests: 1_000, ok_per_second: 100.0, actions: vec![action], ..SavedRun::default() }
    }

    fn found(run: &SavedRun) -> String {
        find(&run_with(|_| ()), run, 0.25).join("; ")
    }

    #[test]
    fn figure_of_an_action_regresses_beyond_its_share_and_its_noise() {
        assert_eq!(found(&run_with(|it| it.p99_ms = Some(50.0))), "");
        assert_eq!(found(&run_with(|it| it.p99_ms = None)), "");
        assert_eq!(found(&run_with(|it| it.steady_after_seconds = Some(3.0))), "");
        assert_eq!(
            found(&run_with(|it| it.p99_ms = Some(51.0))),
            "the p99 of the action join at 4 s is 51.0 ms, and was 40.0 ms"
        );
        assert!(found(&run_with(|it| it.errors = 1)).starts_with("the error rate of the action join"));
        assert!(found(&run_with(|it| it.misses = 2)).starts_with("the miss rate of the action join"));
        assert!(found(&run_with(|it| it.steady_after_seconds = None)).starts_with("the steady time"));
    }

    #[test]
    fn run_regresses_by_errors_throughput_or_a_missing_action() {
        let same = || run_with(|_| ());
        assert!(found(&SavedRun { errors: 1, ..same() }).starts_with("the error rate of the run"));
        assert!(found(&SavedRun { ok_per_second: 79.0, ..same() }).starts_with("79.0 requests a second"));
        assert_eq!(
            found(&SavedRun { actions: Vec::new(), ..same() }),
            "its 0 actions cannot be paired with 1"
        );
    }
}
