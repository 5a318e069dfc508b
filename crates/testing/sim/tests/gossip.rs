//! Membership on virtual time: every scenario at a size that a test can afford, and worlds in which a guard is missing.
//! `cargo xtask long gossip` measures the promised figures at full size.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::sync::Mutex;
use std::thread::available_parallelism;
use std::time::Duration;

use ringway_sim::gossip::burst::Burst;
use ringway_sim::gossip::checkers::MembershipRule;
use ringway_sim::gossip::meters::{Metric, Samples, quantile};
use ringway_sim::gossip::run::{MembershipOutcome, Options, run};
use ringway_sim::gossip::scenario::{MembershipScenario, table};
use ringway_sim::gossip::targets::{self, rows, show};
use ringway_sim::sweep::for_each_seed;

/// Number of members, unless a scenario needs more.
const NODES: usize = 40;
/// Number of seeds for each scenario of a promised figure.
const SEEDS: u64 = 20;

fn play(name: &str, seed: u64, nodes: usize) -> MembershipOutcome {
    run(&MembershipScenario::named(name).expect("it is in the table"), &Options::new(seed, nodes))
}

#[test]
fn membership_scenarios_have_no_violation() {
    for scenario in table() {
        let nodes = NODES.max(scenario.joiners + 3);
        let outcome = run(&scenario, &Options::new(1, nodes));
        if let Some(violation) = outcome.violation {
            panic!(
                "{violation}\n{}\nsee it: ringway sim --scenario {} --seed 1 --nodes {nodes}",
                outcome.last.join("\n"),
                scenario.name
            );
        }
        for (metric, samples) in &outcome.samples {
            assert!(samples.iter().all(|it| it.is_finite()), "{}: {metric:?} {samples:?}", scenario.name);
        }
    }
}

#[test]
fn gossip_key_removed_too_early_or_not_received_by_a_member_is_a_violation() {
    let rotation = MembershipScenario::named("key-rotation").expect("it is in the table");
    let violation = |scenario: &MembershipScenario| {
        run(scenario, &Options::new(1, NODES)).violation.expect("the checker fires")
    };
    // The old key is removed before the two absent members return, so the others cannot decrypt the packets of these
    // two.
    let mut hasty = rotation.clone();
    let (_, remove) = hasty.timeline.pop().expect("the last act");
    hasty.timeline.insert(4, (Duration::from_secs(20), remove));
    let locked_out = violation(&hasty);
    assert_eq!(locked_out.rule, MembershipRule::FalseDeath, "{locked_out}");
    // The cut never ends.
    let mut endless = rotation;
    endless.timeline.truncate(4);
    let unaware = violation(&endless);
    assert_eq!(unaware.rule, MembershipRule::Keys, "{unaware}");
}

#[test]
fn simulation_detects_false_deaths_if_the_delay_of_death_verdicts_is_disabled() {
    let scenario = MembershipScenario::named("slow-waves").expect("it is in the table");
    let options = Options { expiry_gate: false, ..Options::new(1, 128) };
    let violation = run(&scenario, &options).violation.expect("the checker fires");
    assert!(play("slow-waves", 1, 128).violation.is_none());
    assert_eq!(violation.rule, MembershipRule::FalseDeath, "{violation}");
}

/// The promised figure is the median of many crashes. This test has only five crashes, so its bound is wider.
#[test]
fn crash_detection_time_and_idle_traffic_stay_within_their_limits() {
    let crash = play("crash", 1, 128);
    let is_quick = quantile(&crash.samples[&Metric::Detection], 0.5).is_some_and(|median| median <= 6.5);
    assert!(is_quick, "{crash:?}");
    let idle = play("idle", 1, 128);
    assert!(idle.samples[&Metric::IdleBytes][0] <= 75.0, "{idle:?}");
}

/// Plays a burst with these seeds. Returns the largest seconds, kB and percentage of redundant copies.
fn worst_figures(burst: Burst, members: usize, seeds: u64) -> [f64; 3] {
    let mut samples = Samples::new();
    for seed in 0..seeds {
        let outcome = run(&burst.scenario("burst", ""), &Options::new(seed, members));
        assert_eq!(outcome.violation, None, "{burst:?}, seed {seed}, {members} members");
        targets::merge(&mut samples, outcome.samples);
    }
    [Metric::BurstLast, Metric::BurstKilobytes, Metric::BurstRedundant]
        .map(|metric| quantile(&samples[&metric], 1.0).expect("a sample"))
}

/// Checks that bursts reach all members soon, and prints a row for each.
#[expect(clippy::print_stdout, reason = "the long run shows its figures")]
fn check_bursts(members: usize) {
    for (claims, seeds) in [(1, 3), (512, 1)] {
        for (lost_percent, gone_percent) in [(0, 0), (1, 0), (10, 0), (0, 1), (0, 10)] {
            let burst = Burst { claims, lost_percent, gone_percent };
            let figures = worst_figures(burst, members, seeds);
            let cells = figures.map(|figure| show(Some(figure)));
            println!("| {members} | {claims} | {lost_percent} | {gone_percent} | {} |", cells.join(" | "));
            assert!(figures[0] <= 1.5, "{burst:?}: {} s", cells[0]);
        }
    }
}

#[test]
fn burst_reaches_all_members_soon() {
    check_bursts(128);
}

/// `cargo xtask long gossip` runs this test with [`SEEDS`] seeds of every scenario that a promised figure needs.
#[test]
#[ignore = "takes hours: cargo xtask long gossip"]
fn membership_performance_targets_are_met() {
    let members = full_size();
    // A run of 10,000 members takes more than 8 GB.
    let jobs = if members > 1_024 { 1 } else { available_parallelism().map_or(1, NonZero::get) };
    let rows: Vec<_> = rows().into_iter().filter(|row| row.target(members).is_some()).collect();
    let mut figures = BTreeMap::new();
    for scenario in targets::scenarios(&rows) {
        let samples = Mutex::new(Samples::new());
        for_each_seed(0..SEEDS, jobs, |seed| {
            let outcome = run(&scenario, &Options::new(seed, members));
            assert_eq!(outcome.violation, None, "{}, seed {seed}, {members} members", scenario.name);
            targets::merge(&mut samples.lock().expect("no violation"), outcome.samples);
            true
        });
        println!("{members} members: {}", scenario.name);
        figures.insert(scenario.name, samples.into_inner().expect("no violation"));
    }
    let mut missed = Vec::new();
    for row in &rows {
        let (figure, target) = (row.figure(&figures[&row.scenario]), row.target(members));
        println!("  {:<48}{:>12}   target {:>8}", row.what, show(figure), show(target));
        if !figure.zip(target).is_some_and(|(figure, target)| figure <= target) {
            missed.push(&row.what);
        }
    }
    assert!(missed.is_empty(), "missed: {missed:?}");
}

/// `cargo xtask long gossip` runs this test.
#[test]
#[ignore = "takes minutes: cargo xtask long gossip"]
fn burst_reaches_all_members_soon_at_full_size() {
    // Larger groups have no targets for bursts.
    if full_size() <= 1_024 {
        check_bursts(full_size());
    }
}

fn full_size() -> usize {
    std::env::var("RINGWAY_MEMBERS").expect("RINGWAY_MEMBERS").parse().expect("a number")
}
