//! Plays scenarios by name, as `ringway sim` does. Every scenario of whole clusters runs at a size that a test can
//! afford. `gossip.rs` plays the membership scenarios.

use ringway_sim::play::{Report, Scenario, ScenarioGroup, named, play, scenarios};

fn scenario(name: &str) -> Scenario {
    named(name).expect("it is in the table")
}

fn run_scenario(name: &str, seed: u64, nodes: Option<usize>) -> Report {
    let scenario = scenario(name);
    play(&scenario, seed, scenario.size(nodes).expect("a size in range"), false)
}

fn assert_clean(report: &Report) {
    if let Some(violation) = &report.violation {
        let last = report.last.join("\n");
        panic!(
            "{} at {:?}: {}\n{last}\nsee it: {}",
            violation.rule,
            violation.at,
            violation.what,
            report.replay()
        );
    }
}

#[expect(clippy::print_stdout, reason = "shown when the test fails")]
fn print_report(report: &Report) {
    println!("{} seed {}: {:?} in {} steps", report.scenario, report.seed, report.lasted, report.steps);
    for (at, what) in report.timeline.lines() {
        println!("{:>9.3} s  {what}", at.as_secs_f64());
    }
    report.figures.iter().for_each(|(name, figure)| println!("  {name}: {figure:?}"));
    report.counts.iter().for_each(|(name, count)| println!("  {count:>8} {name}"));
}

#[test]
fn cluster_scenarios_serve_requests_without_violations() {
    for scenario in
        scenarios().into_iter().filter(|it| it.group == ScenarioGroup::Cluster && it.nodes.is_some())
    {
        let nodes = scenario.nodes.map(|nodes| nodes.min(8));
        let report = play(&scenario, 1, nodes, false);
        print_report(&report);
        assert_clean(&report);
        assert!(report.timeline.lines().len() >= 4, "{:?}", report.timeline);
        assert!(report.counts["write acknowledged"] > 100 && report.counts["read answered"] > 100);
        assert!(report.figures.contains_key("at_rest_s"));
    }
}

/// A scenario proves something only if the events that it is named after happen.
#[test]
fn cluster_scenarios_cause_the_events_they_are_named_after() {
    let expected_events = [
        ("router-behind", "misdirected"),
        ("router-behind", "gossip packet unheard"),
        ("router-behind", "handed over"),
        ("router-crash", "router crash"),
        ("rebalance-crash", "move aborted"),
        ("rebalance-crash", "move copies"),
        ("cluster-crash", "takeover"),
        ("cluster-crash-loop", "start after early crashes"),
        ("cluster-crash-no-disk", "disk lost"),
        ("cluster-full-inboxes", "inbox full"),
        ("cluster-rolling-restart", "handed over"),
        ("cluster-slow", "slow"),
        ("cluster-pause", "pause"),
        ("cluster-frozen-machine", "frozen machine"),
        ("cluster-join-storm", "move committed"),
        ("drain", "drained"),
        ("cluster-disk-full", "disk full"),
        ("cluster-disk-full", "move committed"),
    ];
    for (name, what) in expected_events {
        let report = run_scenario(name, 2, None);
        assert_clean(&report);
        assert!(report.counts.get(what).is_some_and(|count| *count > 0), "{name}: {:?}", report.counts);
    }
    let found = |name: &str, figure: &str| run_scenario(name, 3, None).figures.get(figure).map(|it| it.count);
    assert_eq!(found("cluster-crash", "detection_s"), Some(3));
    assert!(found("cluster-split", "unserved_s").is_some());
}

/// The first two crashes interrupt the service, because the node leads some partitions. After that it leads none.
#[test]
fn node_in_a_crash_loop_interrupts_service_only_twice() {
    for seed in 0..8 {
        let report = run_scenario("cluster-crash-loop", seed, None);
        assert_clean(&report);
        let outages = report.timeline.lines().iter().filter(|(_, what)| what.contains("served again"));
        assert_eq!(outages.count(), 2, "seed {seed}: {:#?}", report.timeline.lines());
    }
}

#[test]
fn simulations_with_equal_seeds_give_equal_reports() {
    for (name, nodes) in
        [("cluster-split", Some(5)), ("membership-mixture", Some(24)), ("mixture", None), ("schedule", None)]
    {
        let (one, same, other) =
            (run_scenario(name, 7, nodes), run_scenario(name, 7, nodes), run_scenario(name, 8, nodes));
        assert_eq!(one, same, "{name}");
        assert_ne!(one.digest, other.digest, "{name}");
        assert_ne!(one.digest, 0, "{name}");
    }
}

/// Every accepted size must work.
#[test]
fn every_scenario_runs_without_violation_at_its_smallest_cluster_size() {
    for scenario in scenarios() {
        let Some(range) = scenario.nodes_range.clone() else { continue };
        assert_clean(&play(&scenario, 2, Some(*range.start()), false));
        assert!(scenario.size(Some(range.start() - 1)).is_err(), "{}", scenario.name);
    }
}

/// `seeds.rs` plays further seeds.
#[test]
fn first_seeds_of_random_scenarios_have_no_violation() {
    for scenario in ["schedule", "announce", "autoscaler"].map(scenario) {
        for seed in 0..5 {
            assert_clean(&play(&scenario, seed, scenario.nodes, false));
        }
    }
}
