//! All scenarios of the simulator by name, and one kind of report for all of them. `ringway sim` is built on this
//! module.
//!
//! There are seven kinds of scenarios: membership ([`crate::gossip`]), announced servers ([`crate::companions`]), a
//! whole cluster with fixed faults ([`crate::cluster::scenario`]), with random faults ([`crate::cluster`]) or with broken links
//! ([`crate::cluster::links`]), a random schedule of one partition ([`crate::explorer`]), and proxies in front of Redis
//! ([`crate::redis`]). The report of a violation contains the last events before it. If the run did
//! not record these events, it is repeated with a tape.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use crate::checkers::Rule;
use crate::cluster::scenario as clusters;
use crate::cluster::{ClusterSizes, links, live, stage};
use crate::explorer::{self, ExploreOptions};
use crate::gossip;
use crate::gossip::meters::quantile;
use crate::story::Timeline;
use crate::trace::{Tape, Trace};
use crate::{cluster, companions, redis, sweep};

/// Largest number of members. Larger groups take too long per virtual second for interactive use.
pub const MEMBERS_MAX: usize = 10_000;
/// Largest accepted number of nodes in a random mixture. The smallest accepted number is the smallest that the seed can
/// draw.
const MIXTURE_NODES_MAX: usize = 16;
/// Maximum number of similar names that are suggested for an unknown one.
const NEAREST_MAX: usize = 3;

/// The kind of system that a scenario simulates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ScenarioGroup {
    /// Gossip members only, hundreds of them.
    Membership,
    /// Storage nodes with control planes, routers and their clients.
    Cluster,
    /// One partition without a control plane.
    Partition,
    /// Proxies in front of Redis servers.
    Redis,
}

impl ScenarioGroup {
    /// The name in lists and reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Membership => "membership",
            Self::Cluster => "cluster",
            Self::Partition => "partition",
            Self::Redis => "redis",
        }
    }
}

#[derive(Debug, Clone)]
enum ScenarioKind {
    Membership(Box<gossip::scenario::MembershipScenario>),
    Cluster,
    Mixture(ClusterSizes),
    Drawn(fn(ExploreOptions) -> stage::ClusterScenarioOutcome),
    Schedule,
    Companions(fn(u64, Trace) -> Report),
    Redis(fn(u64, Trace) -> redis::Outcome),
}

/// A scenario of any kind.
#[derive(Debug, Clone)]
pub struct Scenario {
    /// Its name.
    pub name: String,
    /// A short description.
    pub about: &'static str,
    /// The kind of system.
    pub group: ScenarioGroup,
    /// Default number of members or nodes; `None` when the seed determines it.
    pub nodes: Option<usize>,
    /// Accepted numbers of members or nodes; `None` when the number cannot be chosen.
    pub nodes_range: Option<RangeInclusive<usize>>,
    /// Longest time in which everything must settle after the last fault.
    pub converges_within: Duration,
    kind: ScenarioKind,
}

/// All scenarios, ordered by kind.
#[must_use]
pub fn scenarios() -> Vec<Scenario> {
    let membership = gossip::scenario::table().into_iter().map(|scenario| Scenario {
        name: scenario.name.clone(),
        about: scenario.about,
        group: ScenarioGroup::Membership,
        nodes: Some(scenario.nodes),
        nodes_range: Some(scenario.nodes_min.max(scenario.joiners + 2)..=MEMBERS_MAX),
        converges_within: scenario.agrees_within,
        kind: ScenarioKind::Membership(Box::new(scenario)),
    });
    let clusters = clusters::table(clusters::NODES_MIN).into_iter().map(|scenario| Scenario {
        name: scenario.name.to_owned(),
        about: scenario.about,
        group: ScenarioGroup::Cluster,
        nodes: Some(scenario.nodes),
        nodes_range: Some(scenario.nodes_min..=clusters::NODES_MAX),
        converges_within: scenario.converges_within,
        kind: ScenarioKind::Cluster,
    });
    let mixture = |name: &str, about, sizes: ClusterSizes| Scenario {
        name: name.to_owned(),
        about,
        group: ScenarioGroup::Cluster,
        nodes: None,
        nodes_range: Some(sizes.founders..=MIXTURE_NODES_MAX),
        converges_within: cluster::CONVERGENCE_MAX,
        kind: ScenarioKind::Mixture(sizes),
    };
    let drawn = |name: &str, about, run| Scenario {
        name: name.to_owned(),
        about,
        group: ScenarioGroup::Cluster,
        nodes: None,
        nodes_range: None,
        converges_within: clusters::CONVERGES_WITHIN,
        kind: ScenarioKind::Drawn(run),
    };
    let random = [
        drawn(
            "broken-links",
            "links between five nodes are broken for 30 s; seeds 0 to 19,215 are all sets of links, with three and five copies",
            links::broken_links,
        ),
        drawn(
            "mixed-links",
            "links between five nodes break and work again, while nodes are slow, suspended or down",
            links::mixed_links,
        ),
        drawn(
            "narrow-links",
            "large values cross links of 20 to 100 Mbit/s between five nodes, while the links of one node flap",
            links::narrow_links,
        ),
        drawn(
            "overload",
            "three nodes get two to four times the requests that they can serve, while one may crash",
            stage::overload,
        ),
        drawn(
            "little-cpu",
            "nodes with little CPU time and up to 16,384 partitions recover from crashes, pauses and cuts",
            stage::little_cpu,
        ),
        mixture(
            "mixture",
            "everything at once, as the seed draws it: five to nine nodes, three copies, two routers",
            ClusterSizes::MIXTURE,
        ),
        mixture(
            "mixture-small",
            "everything at once, as the seed draws it: three to seven nodes, two or three copies",
            ClusterSizes::SMALL,
        ),
        Scenario {
            name: "schedule".to_owned(),
            about: "one partition on four or five nodes through a random schedule of everything that goes wrong",
            group: ScenarioGroup::Partition,
            nodes: None,
            nodes_range: None,
            converges_within: explorer::CONVERGENCE_MAX,
            kind: ScenarioKind::Schedule,
        },
        Scenario {
            name: "redis".to_owned(),
            about: "two proxies in front of Redis servers, through random faults, failovers and commits",
            group: ScenarioGroup::Redis,
            nodes: None,
            nodes_range: None,
            converges_within: redis::CONVERGENCE_MAX,
            kind: ScenarioKind::Redis(redis::run),
        },
        Scenario {
            name: "redis-moves".to_owned(),
            about: "the same, and each commit moves keys between the Redis servers",
            group: ScenarioGroup::Redis,
            nodes: None,
            nodes_range: None,
            converges_within: redis::CONVERGENCE_MAX,
            kind: ScenarioKind::Redis(redis::run_with_moves),
        },
        Scenario {
            name: "redis-reads".to_owned(),
            about: "the same with client-side caches, and with reads from replicas that lag",
            group: ScenarioGroup::Redis,
            nodes: None,
            nodes_range: None,
            converges_within: redis::CONVERGENCE_MAX,
            kind: ScenarioKind::Redis(redis::run_with_readers),
        },
        Scenario {
            name: "redis-transactions".to_owned(),
            about: "the same with transactions that write and read two keys",
            group: ScenarioGroup::Redis,
            nodes: None,
            nodes_range: None,
            converges_within: redis::CONVERGENCE_MAX,
            kind: ScenarioKind::Redis(redis::run_with_transfers),
        },
    ];
    let announced = Scenario {
        name: "announce".to_owned(),
        about: "seven companions and two proxies keep their lists through random splits, restarts and orders",
        group: ScenarioGroup::Membership,
        nodes: None,
        nodes_range: None,
        converges_within: companions::CONVERGENCE_MAX,
        kind: ScenarioKind::Companions(companions::run),
    };
    let autoscaled = Scenario {
        name: "autoscaler".to_owned(),
        about: "announced pools grow, halve, go to zero and return under new names, beside drains and splits",
        converges_within: companions::autoscaler::SETTLING_MAX,
        kind: ScenarioKind::Companions(companions::autoscaler::run),
        ..announced.clone()
    };
    membership.chain([announced, autoscaled]).chain(clusters).chain(random).collect()
}

/// The scenario with this name. Otherwise the most similar names, best first.
///
/// # Errors
/// No scenario has this name.
pub fn named(name: &str) -> Result<Scenario, Vec<String>> {
    let mut all = scenarios();
    if let Some(at) = all.iter().position(|scenario| scenario.name == name) {
        return Ok(all.swap_remove(at));
    }
    let mut near: Vec<(usize, String)> =
        all.into_iter().map(|scenario| (strsim::levenshtein(name, &scenario.name), scenario.name)).collect();
    near.sort();
    near.truncate(NEAREST_MAX);
    Err(near.into_iter().map(|(_, name)| name).collect())
}

impl Scenario {
    /// The number of members or nodes of a run; `None` when the seed determines it.
    ///
    /// # Errors
    /// The requested number is not accepted. The text says which numbers are.
    pub fn size(&self, requested: Option<usize>) -> Result<Option<usize>, String> {
        match (requested, &self.nodes_range) {
            (None, _) => Ok(self.nodes),
            (Some(nodes), Some(range)) if range.contains(&nodes) => Ok(Some(nodes)),
            (Some(nodes), Some(range)) => {
                Err(format!("{nodes}: {} takes {} to {}", self.name, range.start(), range.end()))
            }
            (Some(nodes), None) => {
                Err(format!("{nodes}: {} draws its nodes from the seed; leave the number out", self.name))
            }
        }
    }
}

/// The distribution of one figure over a run.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Figure {
    /// Number of samples.
    pub count: usize,
    /// Number of samples that did not complete within the run. They count as infinite.
    pub never: usize,
    /// The median. Like `p99` and `max`, it is infinite if its sample did not complete.
    pub median: f64,
    /// The 99th percentile.
    pub p99: f64,
    /// The maximum.
    pub max: f64,
}

impl Figure {
    fn of(samples: &[f64]) -> Option<Self> {
        Some(Self {
            count: samples.len(),
            never: samples.iter().filter(|sample| !sample.is_finite()).count(),
            median: quantile(samples, 0.5)?,
            p99: quantile(samples, 0.99)?,
            max: quantile(samples, 1.0)?,
        })
    }
}

/// A violated rule, as reported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReportedViolation {
    /// Name of the rule.
    pub rule: String,
    /// World time; zero for a failed assertion, where it is unknown.
    pub at: Duration,
    /// What happened.
    pub what: String,
}

/// The result of a run.
#[derive(Debug, Clone, PartialEq)]
pub struct Report {
    /// Name of the scenario.
    pub scenario: String,
    /// The seed.
    pub seed: u64,
    /// Number of members or nodes; `None` when the seed determined it.
    pub nodes: Option<usize>,
    /// Digest of all events. It is equal for two runs exactly when they had the same events.
    pub digest: u64,
    /// Number of events, up to the violation if there was one.
    pub steps: u64,
    /// Virtual time that passed.
    pub lasted: Duration,
    /// The timeline: faults and their effects.
    pub timeline: Timeline,
    /// Durations, sizes and counts by name. If a figure has a unit, its name ends with the unit.
    pub figures: BTreeMap<String, Figure>,
    /// Counts of events by name.
    pub counts: BTreeMap<String, u64>,
    /// The first violation.
    pub violation: Option<ReportedViolation>,
    /// The last events before the violation.
    pub last: Vec<String>,
}

impl Report {
    /// The command that repeats the run.
    #[must_use]
    pub fn replay(&self) -> String {
        let nodes = self.nodes.map_or(String::new(), |nodes| format!(" --nodes {nodes}"));
        format!("ringway sim --scenario {} --seed {}{nodes} --trace", self.scenario, self.seed)
    }
}

/// Runs a scenario. `nodes` must come from [`Scenario::size`]. With `with_trace`, all events are traced on stderr.
///
/// A failed assertion is reported as a violation. The caller decides whether the panic message is printed, too.
#[must_use]
pub fn play(scenario: &Scenario, seed: u64, nodes: Option<usize>, with_trace: bool) -> Report {
    let mut report = run_once(scenario, seed, nodes, Trace::aloud(with_trace));
    if report.violation.is_some() && report.last.is_empty() {
        let tape = Tape::default();
        // The same run again, with a trace that records its last events.
        let _ = run_once(scenario, seed, nodes, Trace::Kept(tape.clone()));
        report.last = tape.lines();
        report.steps = tape.steps();
    }
    report
}

fn run_once(scenario: &Scenario, seed: u64, nodes: Option<usize>, trace: Trace) -> Report {
    let run = || match &scenario.kind {
        ScenarioKind::Membership(membership) => membership_report(membership, seed, nodes, trace),
        ScenarioKind::Cluster => cluster_report(scenario, seed, nodes, trace),
        ScenarioKind::Mixture(sizes) => {
            let (outcome, timeline) = live(options(seed, trace), ClusterSizes { nodes, ..*sizes });
            ownership_report(outcome, timeline)
        }
        ScenarioKind::Drawn(run) => stage_report(run(options(seed, trace))),
        ScenarioKind::Schedule => {
            let (outcome, timeline) = explorer::explore_with_timeline(options(seed, trace));
            ownership_report(outcome, timeline)
        }
        ScenarioKind::Companions(run) => run(seed, trace),
        ScenarioKind::Redis(run) => redis_report(run(seed, trace)),
    };
    let report = catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        let what = sweep::panic_message(panic.as_ref());
        let violation =
            ReportedViolation { rule: format!("{:?}", Rule::Assertion), at: Duration::ZERO, what };
        Report { violation: Some(violation), ..Report::empty() }
    });
    Report { scenario: scenario.name.clone(), seed, nodes, ..report }
}

fn options(seed: u64, trace: Trace) -> ExploreOptions {
    ExploreOptions { seed, trace, digest: true, ..ExploreOptions::default() }
}

fn membership_report(
    scenario: &gossip::scenario::MembershipScenario,
    seed: u64,
    nodes: Option<usize>,
    trace: Trace,
) -> Report {
    let nodes = nodes.unwrap_or(scenario.nodes);
    let options = gossip::run::Options { trace, ..gossip::run::Options::new(seed, nodes) };
    let outcome = gossip::run::run(scenario, &options);
    let figures = outcome.samples.iter();
    let figures =
        figures.filter_map(|(metric, samples)| Some((metric.name().to_owned(), Figure::of(samples)?)));
    let violation = outcome.violation.map(|violation| ReportedViolation {
        rule: format!("{:?}", violation.rule),
        at: violation.at,
        what: violation.what,
    });
    Report {
        digest: outcome.digest,
        steps: outcome.events,
        lasted: outcome.lasted,
        timeline: outcome.timeline,
        figures: figures.collect(),
        counts: outcome.counts.into_iter().map(|(what, count)| (what.to_owned(), count)).collect(),
        last: if violation.is_some() { outcome.last } else { Vec::new() },
        violation,
        ..Report::empty()
    }
}

fn cluster_report(scenario: &Scenario, seed: u64, nodes: Option<usize>, trace: Trace) -> Report {
    let nodes = nodes.or(scenario.nodes).unwrap_or(clusters::NODES_MIN);
    #[expect(clippy::expect_used, reason = "the table has the same names whatever the number of nodes")]
    let data = clusters::ClusterScenario::named(&scenario.name, nodes).expect("a scenario of the table");
    let data = clusters::ClusterScenario { converges_within: scenario.converges_within, ..data };
    stage_report(stage::play(&data, options(seed, trace), nodes))
}

fn stage_report(result: stage::ClusterScenarioOutcome) -> Report {
    let figures = result.figures.iter();
    let figures = figures.filter_map(|(name, samples)| Some(((*name).to_owned(), Figure::of(samples)?)));
    let figures = figures.collect();
    Report { figures, ..ownership_report(result.outcome, result.timeline) }
}

fn ownership_report(outcome: explorer::Outcome, timeline: Timeline) -> Report {
    let violation = outcome.violation.map(|violation| ReportedViolation {
        rule: format!("{:?}", violation.rule),
        at: violation.at,
        what: violation.what,
    });
    Report {
        digest: outcome.digest.unwrap_or_default(),
        steps: outcome.tally.steps,
        lasted: outcome.lasted,
        timeline,
        counts: outcome.tally.counts.into_iter().map(|(what, count)| (what.to_owned(), count)).collect(),
        violation,
        ..Report::empty()
    }
}

fn redis_report(outcome: redis::Outcome) -> Report {
    let violation = outcome.violation.map(|redis::Violation { invariant, at, what }| ReportedViolation {
        rule: format!("{invariant:?}"),
        at,
        what,
    });
    Report {
        digest: outcome.digest,
        steps: outcome.steps,
        lasted: outcome.lasted,
        timeline: outcome.timeline,
        counts: outcome.counts.into_iter().map(|(what, count)| (what.to_owned(), count)).collect(),
        violation,
        ..Report::empty()
    }
}

impl Report {
    pub(crate) fn empty() -> Self {
        Self {
            scenario: String::new(),
            seed: 0,
            nodes: None,
            digest: 0,
            steps: 0,
            lasted: Duration::ZERO,
            timeline: Timeline::default(),
            figures: BTreeMap::new(),
            counts: BTreeMap::new(),
            violation: None,
            last: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scenario_names_are_unique_and_can_be_looked_up() {
        let all = scenarios();
        for (at, scenario) in all.iter().enumerate() {
            assert!(all[..at].iter().all(|other| other.name != scenario.name), "{}", scenario.name);
            let found = named(&scenario.name).expect("it is there");
            assert_eq!(found.about, scenario.about);
            let default = scenario.nodes.zip(scenario.nodes_range.clone());
            assert!(default.is_none_or(|(nodes, range)| range.contains(&nodes)), "{}", scenario.name);
        }
    }

    #[test]
    fn misspelt_scenario_name_is_answered_with_the_nearest_names() {
        let near = named("clutser-split").unwrap_err();
        assert_eq!(near.first().map(String::as_str), Some("cluster-split"));
        assert_eq!(near.len(), NEAREST_MAX);
        assert_eq!(named("rollin-restart").unwrap_err()[0], "rolling-restart");
    }

    #[test]
    fn node_count_out_of_range_is_refused_naming_the_valid_range() {
        let crash = named("cluster-crash").expect("a scenario");
        assert_eq!((crash.size(None), crash.size(Some(7))), (Ok(Some(5)), Ok(Some(7))));
        for nodes in [0, 2, 65] {
            let refusal = crash.size(Some(nodes)).unwrap_err();
            assert!(refusal.contains("3 to 64"), "{refusal}");
        }
        assert!(named("schedule").expect("a scenario").size(Some(5)).unwrap_err().contains("the seed"));
        let storm = named("join-storm").expect("a scenario");
        assert!(storm.size(Some(58)).is_err() && storm.size(Some(59)).is_ok());
    }

    /// The bound for settling is zero here, which no cluster can meet.
    #[test]
    fn violation_report_has_the_last_events_and_a_replay_command() {
        for name in ["cluster-crash", "restart"] {
            let scenario = named(name).expect("a scenario");
            let converges_within = Duration::ZERO;
            let kind = match scenario.kind {
                ScenarioKind::Membership(data) => {
                    ScenarioKind::Membership(Box::new(gossip::scenario::MembershipScenario {
                        agrees_within: converges_within,
                        ..*data
                    }))
                }
                other => other,
            };
            let impatient = Scenario { converges_within, kind, ..scenario };
            let report = play(&impatient, 3, Some(9), false);
            let violation = report.violation.clone().expect("nothing comes to rest at once");
            assert!(["Convergence", "Disagreement"].contains(&violation.rule.as_str()), "{violation:?}");
            assert!(report.steps > 100 && violation.at > Duration::ZERO, "{report:?}");
            assert!((10..=crate::trace::TAPE_LINES_MAX).contains(&report.last.len()), "{:?}", report.last);
            assert_eq!(report.replay(), format!("ringway sim --scenario {name} --seed 3 --nodes 9 --trace"));
            assert_eq!(report, play(&impatient, 3, Some(9), false), "a repeated run has the same report");
        }
    }

    #[test]
    fn failed_assertion_in_a_simulation_is_reported_as_a_violation() {
        let scenario = named("restart").expect("a scenario");
        let report = play(&scenario, 3, Some(2), false);
        let violation = report.violation.expect("the run refuses so few");
        assert_eq!(violation.rule, "Assertion");
        assert!(violation.what.contains("too few"), "{}", violation.what);
    }

    #[test]
    fn statistics_of_a_run_count_incomplete_measurements_separately() {
        assert_eq!(Figure::of(&[]), None);
        let figure = Figure::of(&[1.0, f64::INFINITY, 2.0]).expect("samples");
        assert_eq!((figure.count, figure.never, figure.median), (3, 1, 2.0));
    }
}
