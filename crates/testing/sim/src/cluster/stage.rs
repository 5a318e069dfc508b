//! Plays a scenario of a whole cluster.

mod little_cpu;
mod overload;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringway_control::Command;
use ringway_ownership::Timing;
use ringway_topology::{Health, NodeId, Partition, Weight};

use super::options::world_options;
use super::scenario::{ClusterAction, ClusterScenario, ClusterTarget};
use super::{CHECK_INTERVAL, Cluster, ClusterTask, FORMING_MAX, ROUTERS, ms};
use crate::checkers::Rule;
use crate::clock::Clock;
use crate::explorer::{ExploreOptions, Outcome};
use crate::network::ProcessIndex;
use crate::node::{NodeOptions, node_name};
use crate::rng::Rng;
use crate::story::{Timeline, names};
use crate::world::{World, WorldOptions};

pub use little_cpu::little_cpu;
pub use overload::overload;

/// Usual time between two checks: the resolution of every figure.
const TICK: Duration = ms(100);
/// Outages of a partition that are shorter than this are missing in the timeline, because every planned move causes
/// such an outage.
const UNSERVED_REPORTED_AFTER: Duration = ms(300);
/// How long a cluster must stay settled. It is longer than the time a member waits until the records, and then the
/// desired owners, are stable.
const REST_DURATION: Duration = Duration::from_secs(3);
/// After a cut ends, each side still spreads its old suspicions of the other. All of them are refuted within this time,
/// which is the target for healed halves in [`crate::gossip::targets`].
const HEALED_WITHIN: Duration = Duration::from_secs(10);
/// Smallest number of partitions in a cluster.
const PARTITIONS_MIN: u32 = 32;
/// Smallest number of partitions for each node.
const PARTITIONS_PER_NODE: u32 = 4;
/// Longest time for which a partition may be unserved while one of its owners reaches a majority of them.
pub const UNSERVED_MAX: Duration = Duration::from_secs(10);
/// Time that nodes have to hand over partitions when all stop together.
const STOP_ALL_TIME: Duration = ms(500);
/// How long a router waits for a response on narrow links. Each repeat of a large write is one more large value.
const NARROW_ATTEMPT_TIME: Duration = Duration::from_secs(3);
/// Weight of a node after an operator has raised it.
const HEAVIER: u32 = 2;

/// The result of a run.
#[derive(Debug)]
pub struct ClusterScenarioOutcome {
    /// The result that all kinds of runs have.
    pub outcome: Outcome,
    /// Durations in seconds, by name of the figure.
    pub figures: BTreeMap<&'static str, Vec<f64>>,
    /// The timeline of the run.
    pub timeline: Timeline,
}

/// Plays a scenario.
#[must_use]
pub fn play(scenario: &ClusterScenario, options: ExploreOptions, nodes: usize) -> ClusterScenarioOutcome {
    let mut stage = ClusterScenarioRun::new(scenario, options, nodes);
    stage.form();
    let start = stage.cluster.world.now;
    for (at, action) in &scenario.timeline {
        stage.run_until(start + *at);
        stage.apply(action);
    }
    stage.finish()
}

/// A crashed node, and the members that have not detected the crash yet.
struct Death {
    since: Duration,
    is_detected: bool,
    /// Members that have not yet marked the node dead.
    awaited: BTreeSet<ProcessIndex>,
}

struct ClusterScenarioRun<'a> {
    scenario: &'a ClusterScenario,
    cluster: Cluster,
    /// Randomness that chooses the affected nodes.
    rng: Rng,
    last_targets: Vec<ProcessIndex>,
    /// The next node for events that affect each node in turn.
    next: ProcessIndex,
    /// Nodes that are cut off, and therefore not healthy.
    cut_off: Vec<ProcessIndex>,
    deaths: BTreeMap<ProcessIndex, Death>,
    /// For each healthy member, the time since which it has been healthy.
    healthy_since: BTreeMap<ProcessIndex, Duration>,
    /// The end of the time in which a repaired cut may still have effects.
    healing_until: Duration,
    /// The current outage, if there is one: its start, and the largest number of partitions that were not served at the
    /// same time.
    unserved: Option<(Duration, usize)>,
    /// The partitions that are not served although one of their owners reaches a majority, and since when.
    needlessly_unserved: BTreeMap<Partition, Duration>,
    figures: BTreeMap<&'static str, Vec<f64>>,
    /// Time between two checks.
    tick: Duration,
    /// [`UNSERVED_MAX`], or more for nodes with little CPU time.
    unserved_max: Duration,
}

impl<'a> ClusterScenarioRun<'a> {
    fn new(scenario: &'a ClusterScenario, options: ExploreOptions, nodes: usize) -> Self {
        let partitions = PARTITIONS_MIN.max(nodes as u32 * PARTITIONS_PER_NODE).next_power_of_two();
        Self::with_partitions(scenario, options, nodes, partitions)
    }

    fn with_partitions(
        scenario: &'a ClusterScenario,
        options: ExploreOptions,
        nodes: usize,
        partitions: u32,
    ) -> Self {
        let founders = scenario.founders_of(nodes);
        let seed = options.seed;
        let replace_after = Duration::from_secs(40);
        let mut world = World::new(WorldOptions {
            conditions: scenario.conditions.clone(),
            import_delay_max: scenario.import_delay_max,
            operation_gap_max: scenario.operation_gap_max,
            inbox_max: scenario.inbox_max,
            node: NodeOptions {
                timing: Timing { log_entries_max: scenario.log_entries_max, ..Timing::default() },
            },
            ..world_options(options, (founders, nodes), partitions, scenario.replicas, replace_after)
        });
        world.network.bytes_per_second = scenario.bytes_per_second;
        if scenario.bytes_per_second.is_some() {
            world.options.timeouts.attempt = NARROW_ATTEMPT_TIME;
        }
        if scenario.clocks_apart {
            let drift = Timing::default().drift_ppm as i32;
            for node in &mut world.nodes {
                let drift = if node.index % 2 == 0 { drift } else { -drift };
                node.clock = Clock::new(Duration::ZERO, node.clock.at(Duration::ZERO), drift);
            }
        }
        let cluster = Cluster {
            world,
            rng: Rng::new(seed ^ 0xc1a5_7e12),
            weights: [0; 13],
            gap_max: Duration::ZERO,
            duration: Duration::ZERO,
            tasks: BTreeMap::new(),
            task_count: 0,
            stopping: BTreeSet::new(),
            leaving: BTreeSet::new(),
            next_joiner: founders,
            moves_held: false,
            lost_a_disk: false,
            converges_within: scenario.converges_within,
            timeline: Timeline::default(),
        };
        Self {
            scenario,
            cluster,
            rng: Rng::new(seed ^ 0x57a6_e5e7),
            last_targets: Vec::new(),
            next: 0,
            cut_off: Vec::new(),
            deaths: BTreeMap::new(),
            healthy_since: BTreeMap::new(),
            healing_until: Duration::ZERO,
            unserved: None,
            needlessly_unserved: BTreeMap::new(),
            figures: BTreeMap::new(),
            tick: TICK,
            unserved_max: UNSERVED_MAX,
        }
    }

    fn finish(mut self) -> ClusterScenarioOutcome {
        // Events with a duration end by themselves.
        while self.is_clean()
            && let Some(((at, _), _)) = self.cluster.tasks.first_key_value()
        {
            self.run_until(*at);
        }
        self.wait_for_rest();
        let Self { cluster, figures, .. } = self;
        ClusterScenarioOutcome {
            outcome: crate::explorer::outcome(cluster.world),
            figures,
            timeline: cluster.timeline,
        }
    }

    fn is_clean(&self) -> bool {
        self.cluster.world.checkers.violation().is_none()
    }

    fn log(&mut self, what: impl Into<String>) {
        self.cluster.timeline.add(self.cluster.world.now, what);
    }

    fn figure(&mut self, name: &'static str, since: Duration) {
        let elapsed = self.cluster.world.now.saturating_sub(since);
        self.figures.entry(name).or_default().push(elapsed.as_secs_f64());
    }

    // ---- time

    /// Starts the founders and the routers, and waits until the cluster has settled.
    fn form(&mut self) {
        let founders = self.cluster.next_joiner;
        self.log(format!("{founders} nodes and {ROUTERS} routers start"));
        let started_at = self.cluster.world.now;
        (0..founders).for_each(|index| self.cluster.world.start(index));
        self.cluster.world.start_routers();
        let end = started_at + FORMING_MAX;
        self.wait(end, Rule::Convergence, |stage| stage.cluster.unformed());
        self.settle(end, "formed_s", started_at);
        self.log(format!("the cluster has formed, and has been at rest for {REST_DURATION:?}"));
        self.unserved = None;
    }

    /// Lets time pass until `end`, runs the tasks that become due, and checks the cluster after every tick.
    fn run_until(&mut self, end: Duration) {
        while self.is_clean() {
            let task = self.cluster.tasks.first_key_value().map(|((at, _), _)| *at);
            let next = task.unwrap_or(end).min(self.cluster.world.now + self.tick).min(end);
            self.cluster.world.run_until(next);
            self.check();
            while let Some(task) = self.take_due_task(next) {
                self.end_fault(task);
            }
            if next >= end {
                break;
            }
        }
    }

    fn take_due_task(&mut self, now: Duration) -> Option<ClusterTask> {
        let entry = self.cluster.tasks.first_entry().filter(|entry| entry.key().0 <= now)?;
        Some(entry.remove())
    }

    fn end_fault(&mut self, task: ClusterTask) {
        match task {
            ClusterTask::Start(index) => {
                if let Some(death) = self.deaths.remove(&index) {
                    let healthy =
                        death.awaited.into_iter().filter(|member| self.healthy_since.contains_key(member));
                    let (now, unaware) = (self.cluster.world.now, healthy.collect::<Vec<_>>());
                    self.cluster.world.checkers.check_death_known(now, index, death.since, &unaware);
                }
                let now = self.cluster.world.now;
                self.cluster.timeline.add_grouped(now, "starts again", index);
            }
            ClusterTask::Resume(index) => self.log(format!("n{index} goes on")),
            ClusterTask::MakeRoom(index) => self.log(format!("the disk of n{index} has free space again")),
            ClusterTask::SpeedUp(index) => self.log(format!("n{index} is slow no more")),
            ClusterTask::StartRouter(index) => self.log(format!("router {index} starts again")),
            _ => {}
        }
        self.cluster.run_task(task);
    }

    /// Ends every fault, and waits until the cluster has settled and no request is open.
    fn wait_for_rest(&mut self) {
        if !self.is_clean() {
            return;
        }
        self.reconnected();
        self.cluster.mend();
        let started_at = self.cluster.world.now;
        let end = started_at + self.scenario.converges_within;
        self.settle(end, "at_rest_s", started_at);
        self.log(format!(
            "everything has been at rest for {REST_DURATION:?}: one map, every partition where it should be"
        ));
        self.cluster.world.stop_workload();
        let end = self.cluster.world.now + self.scenario.converges_within;
        self.wait(end, Rule::EveryWriteAnswered, |stage| {
            stage.cluster.world.open_operation().map(|(_, what)| what)
        });
    }

    /// Waits until the cluster has settled and stays settled. Records how long it took to get there.
    fn settle(&mut self, end: Duration, figure: &'static str, started_at: Duration) {
        loop {
            self.wait(end, Rule::Convergence, Self::unsettled_reason);
            let (since, elapsed) = (self.cluster.world.now, self.cluster.world.now - started_at);
            while self.is_clean()
                && self.unsettled_reason().is_none()
                && self.cluster.world.now < since + REST_DURATION
            {
                self.run_until(self.cluster.world.now + self.tick);
            }
            if !self.is_clean() {
                return;
            }
            if self.unsettled_reason().is_none() {
                self.figures.entry(figure).or_default().push(elapsed.as_secs_f64());
                return;
            }
        }
    }

    /// What is not settled yet, including nodes that are missing from a member's map.
    fn unsettled_reason(&self) -> Option<String> {
        let world = &self.cluster.world;
        let unknown = || {
            let members = world.nodes.iter().filter(|node| node.is_awake() && !node.has_left);
            members
                .flat_map(|node| world.members().map(move |(index, _, member)| (node, index, member)))
                .find_map(|(node, index, member)| {
                    let unknown = member.map.node_by_id(&node.owner.node).is_none();
                    unknown.then(|| format!("the map of member {index} has no {}", node.owner.node))
                })
        };
        self.cluster.unsettled_reason().or_else(unknown)
    }

    fn wait(&mut self, end: Duration, rule: Rule, pending: impl Fn(&Self) -> Option<String>) {
        while self.is_clean() {
            self.cluster.repeat_orders();
            let Some(what) = pending(self) else { return };
            let now = self.cluster.world.now;
            if now >= end {
                return self.cluster.world.checkers.violated(now, rule, what);
            }
            self.run_until(now + CHECK_INTERVAL.max(self.tick));
        }
    }

    // ---- checks

    fn check(&mut self) {
        self.cluster.drained();
        self.cluster.world.damp_flapping();
        if self.scenario.reports_cuts {
            self.cluster.world.report_cuts();
        }
        self.cluster.world.check();
        self.check_service();
        self.check_deaths();
        self.check_false_deaths();
    }

    /// Checks that no healthy member considers a healthy node dead.
    fn check_false_deaths(&mut self) {
        let world = &self.cluster.world;
        let now = world.now;
        let is_reachable = |index: &ProcessIndex| {
            let slow = world.nodes.get(*index).is_some_and(|node| node.slow);
            !slow && !world.gossip_isolated.contains(index) && !self.cut_off.contains(index)
        };
        let healthy: Vec<ProcessIndex> =
            world.members().map(|(index, _, _)| index).filter(is_reachable).collect();
        self.healthy_since.retain(|index, _| healthy.contains(index));
        for index in healthy {
            self.healthy_since.entry(index).or_insert(now);
        }
        if now < self.healing_until {
            return;
        }
        let mut false_deaths = Vec::new();
        for (observer, _, member) in world.members() {
            let Some(observer_since) = self.healthy_since.get(&observer) else { continue };
            for (subject, since) in self.healthy_since.range(..world.nodes.len()) {
                if shows_dead(&member.map, &node_name(*subject)) {
                    false_deaths.push((observer, *subject, *observer_since.max(since)));
                }
            }
        }
        for (observer, subject, since) in false_deaths {
            self.cluster.world.checkers.check_false_death(now, observer, subject, since);
        }
    }

    fn check_service(&mut self) {
        let now = self.cluster.world.now;
        let unserved = self.cluster.world.unserved();
        self.check_needlessly_unserved(&unserved);
        match (unserved.len(), self.unserved) {
            (0, Some((since, maximum))) => {
                self.unserved = None;
                self.figure("unserved_s", since);
                if now - since >= UNSERVED_REPORTED_AFTER {
                    let elapsed = (now - since).as_secs_f64();
                    self.log(format!(
                        "everything is served again; up to {maximum} partitions were not, for {elapsed:.1} s"
                    ));
                }
            }
            (0, None) => {}
            (count, before) => {
                let (since, maximum) = before.unwrap_or((now, 0));
                self.unserved = Some((since, maximum.max(count)));
            }
        }
    }

    /// Checks that a partition is served if one of its owners reaches a majority of them.
    fn check_needlessly_unserved(&mut self, unserved: &BTreeSet<Partition>) {
        let world = &mut self.cluster.world;
        let now = world.now;
        let mut needlessly_unserved = BTreeMap::new();
        for partition in unserved.iter().filter(|partition| world.can_be_served(**partition)) {
            let since = self.needlessly_unserved.remove(partition).unwrap_or(now);
            needlessly_unserved.insert(*partition, since);
        }
        for (partition, since) in &needlessly_unserved {
            world.checkers.check_unserved(now, *partition, *since, self.unserved_max);
        }
        let ended = std::mem::replace(&mut self.needlessly_unserved, needlessly_unserved);
        if let Some(since) = ended.into_values().min() {
            self.figure("needless_s", since);
        }
    }

    fn check_deaths(&mut self) {
        let mut measured = Vec::new();
        for (subject, death) in &mut self.deaths {
            let name = node_name(*subject);
            let opinions: Vec<(ProcessIndex, bool)> = self
                .cluster
                .world
                .members()
                .map(|(index, _, member)| (index, shows_dead(&member.map, &name)))
                .collect();
            // Members that have gone away need not detect the death.
            death.awaited.retain(|index| opinions.iter().any(|(other, dead)| other == index && !dead));
            if !death.is_detected && opinions.iter().any(|(_, dead)| *dead) {
                death.is_detected = true;
                measured.push(("detection_s", *subject, death.since));
            }
            if death.awaited.is_empty() {
                measured.push(("told_s", *subject, death.since));
            }
        }
        for (figure, subject, since) in measured {
            self.figure(figure, since);
            if figure == "told_s" {
                self.deaths.remove(&subject);
                self.log(format!("every member knows that n{subject} is dead"));
            } else {
                self.log(format!("n{subject} is called dead for the first time"));
            }
        }
    }

    // ---- actions

    fn apply(&mut self, action: &ClusterAction) {
        if !self.is_clean() {
            return;
        }
        match action {
            ClusterAction::Crash { who, down, disk } => self.crash(*who, *down, *disk),
            ClusterAction::Stop(who) => {
                let targets = self.choose_for(*who, "told to stop, and hands over first");
                targets.into_iter().for_each(|index| self.cluster.stop(index));
            }
            ClusterAction::StopAll(down) => self.stop_all(*down),
            ClusterAction::Move(down) => {
                let targets = self.choose(ClusterTarget::All);
                for index in targets {
                    self.cluster.world.nodes[index].address_changes += 1;
                }
                self.log("every node gets another address");
                self.crash(ClusterTarget::All, *down, true);
            }
            ClusterAction::Seeds(count) => {
                self.cluster.world.seeds.truncate(*count);
                let seeds = names(&self.cluster.world.seeds);
                self.log(format!("the seeds of every member are {seeds}"));
            }
            ClusterAction::Slow(who, time) => {
                for index in self.choose_for(*who, format!("neither receives nor sends for {time:?}")) {
                    self.cluster.world.slow_down(index);
                    self.cluster.schedule_task(*time, ClusterTask::SpeedUp(index));
                }
            }
            ClusterAction::Pause(who, time) => {
                for index in self.choose_for(*who, format!("stands still for {time:?}")) {
                    self.cluster.world.pause(index);
                    self.cluster.schedule_task(*time, ClusterTask::Resume(index));
                }
            }
            ClusterAction::Freeze(who, time) => {
                for index in self.choose_for(*who, format!("their machines stand still for {time:?}")) {
                    self.cluster.world.freeze(index);
                    self.cluster.schedule_task(*time, ClusterTask::Resume(index));
                }
            }
            ClusterAction::FillDisk(who, time) => {
                for index in self.choose_for(*who, format!("the disk is full for {time:?}")) {
                    self.cluster.fill_disk(index, true);
                    self.cluster.schedule_task(*time, ClusterTask::MakeRoom(index));
                }
            }
            ClusterAction::Cut { who, one_way } => self.cut(*who, *one_way),
            ClusterAction::Break(links) => self.break_links(links),
            ClusterAction::Mend => {
                self.reconnected();
                self.cluster.world.network.mend();
                self.log("every link is whole again");
            }
            ClusterAction::Weather(conditions) => {
                let loss = f64::from(conditions.loss_ppm) / 10_000.0;
                let (late, late_max) = (f64::from(conditions.late_ppm) / 10_000.0, conditions.late_max);
                let late = if late > 0.0 {
                    format!(", and {late} % is up to {late_max:?} late")
                } else {
                    String::new()
                };
                self.log(format!("{loss} % of everything is lost from here on{late}"));
                self.cluster.world.network.conditions = conditions.clone();
            }
            ClusterAction::Join(count) => {
                for _ in 0..*count {
                    let (now, index) = (self.cluster.world.now, self.cluster.next_joiner);
                    self.cluster.timeline.add_grouped(now, "comes to the cluster", index);
                    self.cluster.join();
                }
            }
            ClusterAction::Drain(who) => {
                let targets = self.choose_for(*who, "told to leave");
                targets.into_iter().for_each(|index| self.cluster.drain(index));
            }
            ClusterAction::Reweigh(who) => {
                for index in self.choose_for(*who, format!("given {HEAVIER} times the weight")) {
                    self.cluster.world.tally.count("new weight");
                    let weight = Weight::new(HEAVIER);
                    self.cluster.give_order(index, ringway_control::records::OrderPhase::Active, weight);
                }
            }
            ClusterAction::Deafen(is_isolated) => self.isolate_router(*is_isolated),
            ClusterAction::CrashRouter(down) => {
                let index = self.cluster.world.options.nodes;
                self.log(format!("router {index} crashes, for {down:?}"));
                self.cluster.world.crash_router(index);
                self.cluster.schedule_task(*down, ClusterTask::StartRouter(index));
            }
        }
    }

    /// Chooses the affected nodes among those that are up and healthy.
    fn choose(&mut self, who: ClusterTarget) -> Vec<ProcessIndex> {
        let (cluster, cut) = (&self.cluster, &self.cut_off);
        let is_eligible = |index: &ProcessIndex| {
            let node = &cluster.world.nodes[*index];
            let is_leaving = cluster.stopping.contains(index) || cluster.leaving.contains(index);
            node.is_awake() && !node.slow && !is_leaving && !cut.contains(index)
        };
        let mut eligible: Vec<ProcessIndex> = (0..cluster.next_joiner).filter(is_eligible).collect();
        let count = match who {
            ClusterTarget::Same => return self.last_targets.clone(),
            ClusterTarget::All => eligible.len(),
            ClusterTarget::Some(count) => count.min(eligible.len().saturating_sub(1)),
            ClusterTarget::Half => eligible.len() / 2,
            ClusterTarget::Newest => {
                eligible.reverse();
                1
            }
            ClusterTarget::Next => {
                let turn = eligible.iter().position(|index| *index >= self.next).unwrap_or(0);
                eligible.rotate_left(turn);
                self.next = eligible.first().map_or(0, |index| index + 1);
                1
            }
        };
        if matches!(who, ClusterTarget::Some(_) | ClusterTarget::Half) {
            self.rng.shuffle(&mut eligible);
        }
        eligible.truncate(count);
        self.last_targets.clone_from(&eligible);
        eligible
    }

    /// [`Self::choose`], with an entry in the timeline that says what happens to the nodes.
    fn choose_for(&mut self, who: ClusterTarget, what: impl std::fmt::Display) -> Vec<ProcessIndex> {
        let targets = self.choose(who);
        self.log(format!("{what}: {}", names(&targets)));
        targets
    }

    /// Stops all nodes at once. No node is left to take over partitions.
    fn stop_all(&mut self, down: Duration) {
        let targets =
            self.choose_for(ClusterTarget::All, format!("told to stop at once, back after {down:?}"));
        for index in &targets {
            self.cluster.world.order(*index, Command::Stopping);
        }
        self.run_until(self.cluster.world.now + STOP_ALL_TIME);
        for index in targets {
            self.cluster.world.order(index, Command::Leave);
            self.cluster.world.stop(index);
            self.cluster.schedule_task(down, ClusterTask::Start(index));
        }
    }

    fn crash(&mut self, who: ClusterTarget, down: Duration, disk: bool) {
        let disk_note = if disk { "" } else { " with an empty disk" };
        let targets = self.choose_for(who, format!("crash, back after {down:?}{disk_note}"));
        let now = self.cluster.world.now;
        for index in &targets {
            if disk {
                self.cluster.crash(*index, down);
            } else {
                self.cluster.lose_disk(*index, down);
            }
        }
        let awaited: BTreeSet<ProcessIndex> =
            self.cluster.world.members().map(|(index, _, _)| index).collect();
        for index in targets.into_iter().filter(|_| !awaited.is_empty()) {
            self.deaths.insert(index, Death { since: now, is_detected: false, awaited: awaited.clone() });
        }
    }

    fn cut(&mut self, who: ClusterTarget, one_way: bool) {
        let effect = if one_way { "not heard by anybody else" } else { "cut off from everybody else" };
        let one_side = self.choose_for(who, effect);
        self.cluster.world.cut(!one_way, |index| one_side.contains(index));
        self.cut_off = one_side;
    }

    /// Breaks these links. Their ends do not count as healthy, because other members may call them dead.
    fn break_links(&mut self, links: &[(ProcessIndex, ProcessIndex)]) {
        self.reconnected();
        self.cluster.world.network.mend();
        for (from, to) in links {
            self.cluster.world.network.cut_one_way(&[*from], &[*to]);
        }
        let ends: BTreeSet<ProcessIndex> = links.iter().flat_map(|(from, to)| [*from, *to]).collect();
        self.cut_off = ends.into_iter().collect();
        let broken: Vec<String> = links.iter().map(|(from, to)| format!("n{from} to n{to}")).collect();
        self.log(format!("broken links: {}", broken.join(", ")));
    }

    fn reconnected(&mut self) {
        if !std::mem::take(&mut self.cut_off).is_empty() {
            self.healing_until = self.cluster.world.now + HEALED_WITHIN;
        }
    }

    fn isolate_router(&mut self, is_isolated: bool) {
        let index = self.cluster.world.options.nodes;
        if is_isolated {
            self.cluster.world.gossip_isolated.insert(index);
            self.log(format!("gossip does not reach router {index} any more"));
        } else {
            self.cluster.world.gossip_isolated.remove(&index);
            self.log(format!("gossip reaches router {index} again"));
        }
    }
}

fn shows_dead(map: &ringway_topology::Map, name: &NodeId) -> bool {
    map.node_by_id(name).is_some_and(|(_, entry)| entry.health == Health::Dead)
}
