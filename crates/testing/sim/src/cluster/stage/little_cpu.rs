//! A cluster with many partitions and little CPU time, in which a recovery could feed itself.

use std::collections::BTreeSet;
use std::time::Duration;

use ringway_ownership::Timing;
use ringway_topology::Partition;

use super::{ClusterScenarioOutcome, ClusterScenarioRun, UNSERVED_MAX};
use crate::checkers::Rule;
use crate::cluster::scenario::{ClusterAction, ClusterScenario, ClusterTarget};
use crate::explorer::ExploreOptions;
use crate::node::Node;
use crate::rng::Rng;

const SECOND: Duration = Duration::from_secs(1);
/// The number of a large cluster, and of one that an earlier release has founded.
const MANY_PARTITIONS: u32 = 16_384;
/// One seed in this many has [`MANY_PARTITIONS`]. The others have fewer partitions, and slower nodes in return.
const MANY_EVERY: u64 = 50;
const FEWER_PARTITIONS: u32 = 1_024;
/// A real node needs a few microseconds of CPU time for a step, so this is about a hundredth of a core.
const STEP_TIME_MAX: Duration = Duration::from_micros(300);
/// The steps of one heartbeat at all three owners: a timer, and four messages that are sent and received.
const HEARTBEAT_STEPS: u32 = 9;
/// The steps of the slowest node that a recovery may take for each partition that this node should lead.
const RECOVERY_STEPS_MAX: u32 = 300;

/// Plays one to three faults, each during the recovery from the one before.
#[must_use]
pub fn little_cpu(options: ExploreOptions) -> ClusterScenarioOutcome {
    let mut rng = Rng::new(options.seed ^ 0x5107_c0de);
    let nodes = [3, 3, 4, 5][rng.below(4)];
    let has_many = options.seed % MANY_EVERY == MANY_EVERY - 1;
    let partitions = if has_many { MANY_PARTITIONS } else { FEWER_PARTITIONS };
    let led = partitions / nodes as u32;
    let step_times = draw_step_times(&mut rng, nodes, led);
    let recovery_max = step_times.iter().copied().max().unwrap_or_default() * RECOVERY_STEPS_MAX * led;

    let mut scenario = ClusterScenario::new("little-cpu", "nodes with little CPU time recover from faults");
    scenario.operation_gap_max = SECOND / 4;
    scenario.converges_within += recovery_max;
    let mut stage = ClusterScenarioRun::with_partitions(&scenario, options, nodes, partitions);
    stage.tick = SECOND;
    stage.unserved_max = UNSERVED_MAX + recovery_max;
    stage.cluster.world.options.timeouts.pause_max = SECOND / 2;
    stage.form();
    stage.log(format!("{partitions} partitions; a message or a timer takes {step_times:?}"));
    for (index, time) in step_times.into_iter().enumerate() {
        stage.cluster.world.limit_cpu(index, time);
    }
    for _ in 0..rng.below(3) {
        stage.play_fault(&mut rng);
        stage.run_until(stage.cluster.world.now + rng.time(SECOND, 5 * SECOND));
    }
    let elections_before = stage.elections();
    let lacking = stage.play_fault(&mut rng);
    stage.expect_recovery(elections_before, lacking.len() as u64);
    stage.finish()
}

/// The time of a step at each node, so that its heartbeats take up to half of its time. In half of the runs all nodes
/// are alike.
fn draw_step_times(rng: &mut Rng, nodes: usize, led: u32) -> Vec<Duration> {
    let saturating = Timing::default().heartbeat_max / (HEARTBEAT_STEPS * led);
    let slowest = STEP_TIME_MAX.min(saturating / 2);
    let times: Vec<Duration> = (0..nodes).map(|_| rng.time(slowest / 5, slowest)).collect();
    if rng.chance(500_000) { vec![times[0]; nodes] } else { times }
}

impl ClusterScenarioRun<'_> {
    /// Plays a fault to its end. Returns the partitions that lacked a primary because of it.
    fn play_fault(&mut self, rng: &mut Rng) -> BTreeSet<Partition> {
        let who = ClusterTarget::Some(1);
        let moment = rng.time(SECOND / 10, SECOND);
        let outage = rng.time(2 * SECOND, 10 * SECOND);
        let (fault, duration) = match rng.below(7) {
            0 => (ClusterAction::Crash { who, down: moment, disk: true }, moment),
            1 => (ClusterAction::Crash { who, down: outage, disk: true }, outage),
            2 => (ClusterAction::Crash { who: ClusterTarget::Some(2), down: outage, disk: true }, outage),
            3 => (ClusterAction::Crash { who: ClusterTarget::All, down: moment, disk: true }, moment),
            4 => (ClusterAction::Pause(who, outage), outage),
            5 => (ClusterAction::Cut { who, one_way: false }, outage),
            _ => (ClusterAction::Cut { who, one_way: true }, outage),
        };
        self.apply(&fault);
        let mut lacking = self.cluster.world.unserved();
        lacking.extend(self.partitions_with_faulty_primary());
        let end = self.cluster.world.now + duration;
        while self.is_clean() && self.cluster.world.now < end {
            self.run_until(end.min(self.cluster.world.now + self.tick));
            // Planned moves give further partitions to the node until its fault is noticed.
            lacking.extend(self.partitions_with_faulty_primary());
        }
        lacking.extend(self.cluster.world.unserved());
        if matches!(fault, ClusterAction::Cut { .. }) {
            self.apply(&ClusterAction::Mend);
        }
        lacking
    }

    /// The partitions whose primary has the last fault.
    fn partitions_with_faulty_primary(&self) -> BTreeSet<Partition> {
        let world = &self.cluster.world;
        let has_faulty_primary = |partition: &Partition| {
            let primary = world.checkers.claims_of(*partition).next_back().and_then(|claim| claim.primary());
            self.last_targets.iter().any(|index| Some(&world.nodes[*index].owner) == primary)
        };
        world.partitions().filter(has_faulty_primary).collect()
    }

    fn elections(&self) -> u64 {
        self.cluster.world.nodes.iter().map(Node::elections).sum()
    }

    /// Waits until the cluster is whole, and checks the number of elections on the way.
    fn expect_recovery(&mut self, elections_before: u64, lacking: u64) {
        let started_at = self.cluster.world.now;
        let elections = |stage: &Self| stage.elections() - elections_before;
        let is_storm = |stage: &Self| elections(stage) >= 2 * lacking.max(1);
        let end = started_at + self.scenario.converges_within;
        self.wait(
            end,
            Rule::Convergence,
            |stage| if is_storm(stage) { None } else { stage.unsettled_reason() },
        );
        if !is_storm(self) {
            self.settle(end, "recovered_s", started_at);
        }
        let summary = format!("{} elections for {lacking} partitions that lacked a primary", elections(self));
        if is_storm(self) {
            self.cluster.world.checkers.violated(self.cluster.world.now, Rule::ElectionStorm, &summary);
        }
        self.log(summary);
        let share = elections(self) as f64 / lacking.max(1) as f64;
        self.figures.insert("elections_per_partition", vec![share]);
    }
}
