//! Whole clusters: nodes with control planes and ownership engines, routers with clients, and operators.
//!
//! Nodes join, drain, stop, crash, restart, are paused, are cut off and change their weight, while clients read and
//! write. Then all faults end. Within [`CONVERGENCE_MAX`] all members must have equal maps, every partition must have
//! owners that serve it, no move may be pending, and every acknowledged write must still be there.
//!
//! [`run`] and [`mixture`] draw the faults from the seed. [`scenario`] lists scenarios with fixed faults, and [`stage`]
//! plays them. [`links`] breaks links between nodes.

pub mod links;
mod options;
pub mod scenario;
pub mod stage;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringway_control::Command;
use ringway_control::records::{Impairment, Order, OrderPhase, Pause};
use ringway_ownership::Ownership;
use ringway_topology::Weight;

use self::options::{draw_conditions, draw_options};
use crate::checkers::{Rule, show};
use crate::explorer::{ExploreOptions, Outcome};
use crate::network::{NetworkConditions, ProcessIndex};
use crate::node::Input;
use crate::plane::RunningPlane;
use crate::rng::Rng;
use crate::story::Timeline;
use crate::world::World;

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Longest time in which a cluster must form.
const FORMING_MAX: Duration = Duration::from_secs(60);
/// Longest time in which a cluster must settle after the last fault. It is long because nodes that are away are
/// replaced first.
pub const CONVERGENCE_MAX: Duration = Duration::from_secs(180);
/// Time between two checks of the cluster.
const CHECK_INTERVAL: Duration = ms(200);
/// Longest time for which a stopping node may hand over its partitions; then its process ends.
const STOP_MAX: Duration = Duration::from_secs(30);
/// Number of routers in every cluster.
const ROUTERS: usize = 2;
/// Smallest number of nodes after a drain.
const NODES_MIN: usize = 3;

/// Runs one small cluster with random faults: three to seven nodes, two or three copies.
#[must_use]
pub fn run(options: ExploreOptions) -> Outcome {
    live(options, ClusterSizes::SMALL).0
}

/// Runs one larger cluster with random faults: five to nine nodes, three copies.
/// `cargo xtask long mixture` plays thousands of them.
#[must_use]
pub fn mixture(options: ExploreOptions) -> Outcome {
    live(options, ClusterSizes::MIXTURE).0
}

/// The range of sizes from which a cluster is drawn.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClusterSizes {
    /// Smallest number of founding nodes. Up to two more may be founders, and up to two more may join later.
    pub(crate) founders: usize,
    /// Numbers of copies to draw from.
    pub(crate) replicas: &'static [usize],
    /// The exact number of nodes, if it is fixed. All but at most two of them are founders.
    pub(crate) nodes: Option<usize>,
}

impl ClusterSizes {
    /// The sizes of [`run`].
    pub(crate) const SMALL: Self = Self { founders: 3, replicas: &[2, 3, 3, 3], nodes: None };
    /// The sizes of [`mixture`].
    pub(crate) const MIXTURE: Self = Self { founders: 5, replicas: &[3], nodes: None };
}

/// Runs one cluster with random faults. Returns the outcome and the timeline.
pub(crate) fn live(options: ExploreOptions, sizes: ClusterSizes) -> (Outcome, Timeline) {
    let safety_only = options.safety_only;
    let mut cluster = Cluster::new(options, sizes);
    cluster.form();
    cluster.run_faults();
    if cluster.world.checkers.violation().is_none() && !safety_only {
        cluster.mend();
        cluster.converge();
    }
    (crate::explorer::outcome(cluster.world), cluster.timeline)
}

texts! {
    /// A random event in the life of a cluster.
    enum Change, description {
        Crash = "crashes, unless it is down",
        LoseDisk = "crashes and loses its disk, unless that could lose acknowledged writes",
        Pause = "is paused",
        Cut = "and all others are cut into two groups",
        CutOneWay = "and all others are cut into two groups, in one direction",
        Mend = "and all others reach each other again",
        Join = "and all others get a new node, if one is left",
        Drain = "is drained, if enough other nodes remain and no disk was lost",
        Reweigh = "gets another weight",
        HoldMoves = "and all others pause moves, or resume them",
        Stop = "is told to stop",
        NewWeather = "and all others get other network conditions",
        CrashRouter = "and all others lose a router",
    }
}

#[derive(Debug, Clone, Copy)]
enum ClusterTask {
    Change,
    Start(ProcessIndex),
    StartRouter(ProcessIndex),
    Resume(ProcessIndex),
    /// A slow node receives and sends again.
    SpeedUp(ProcessIndex),
    /// A full disk has free space again.
    MakeRoom(ProcessIndex),
    Mend,
    /// Check whether a stopping node still leads partitions. The node ends when it leads none, at the latest at the
    /// given time.
    Stopped(ProcessIndex, Duration),
    /// Check whether drained nodes can end.
    Drained,
}

struct Cluster {
    world: World,
    rng: Rng,
    weights: [u32; 13],
    gap_max: Duration,
    duration: Duration,
    tasks: BTreeMap<(Duration, u64), ClusterTask>,
    task_count: u64,
    stopping: BTreeSet<ProcessIndex>,
    leaving: BTreeSet<ProcessIndex>,
    /// The next node that has never been started.
    next_joiner: ProcessIndex,
    moves_held: bool,
    lost_a_disk: bool,
    /// Longest time in which the cluster must settle after the last fault.
    converges_within: Duration,
    timeline: Timeline,
}

impl Cluster {
    fn new(options: ExploreOptions, sizes: ClusterSizes) -> Self {
        let mut rng = Rng::new(options.seed.wrapping_mul(0x517c_c1b7).wrapping_add(options.seed));
        let founders = sizes.founders + rng.below(3);
        let joiners = rng.below(3);
        let nodes = sizes.nodes.unwrap_or(founders + joiners);
        let founders =
            if sizes.nodes.is_some() { nodes.saturating_sub(joiners).max(sizes.founders) } else { founders };
        let mut weights = [0; 13];
        for weight in &mut weights {
            *weight = [0, 1, 2][rng.below(3)];
        }
        weights[Change::Mend as usize] +=
            1 + weights[Change::Cut as usize] + weights[Change::CutOneWay as usize];
        Self {
            world: World::new(draw_options(&mut rng, founders, nodes, sizes, options)),
            weights,
            gap_max: Duration::from_secs([2, 6, 15][rng.below(3)]),
            duration: Duration::from_secs(rng.between(10, 60)),
            rng,
            tasks: BTreeMap::new(),
            task_count: 0,
            stopping: BTreeSet::new(),
            leaving: BTreeSet::new(),
            next_joiner: founders,
            moves_held: false,
            lost_a_disk: false,
            converges_within: CONVERGENCE_MAX,
            timeline: Timeline::default(),
        }
    }

    /// Starts the founders and the routers, and waits until every partition has a claim.
    fn form(&mut self) {
        for index in 0..self.next_joiner {
            self.world.start(index);
        }
        self.world.start_routers();
        let end = self.world.now + FORMING_MAX;
        self.wait_for(end, Self::unformed);
        self.schedule_task(Duration::ZERO, ClusterTask::Change);
        self.schedule_task(Duration::ZERO, ClusterTask::Drained);
        self.duration += self.world.now;
    }

    fn unformed(&self) -> Option<String> {
        self.world.partitions().find_map(|partition| {
            let is_unclaimed = self.world.checkers.claims_of(partition).next().is_none();
            is_unclaimed.then(|| format!("nobody owns partition {partition}"))
        })
    }

    fn run_faults(&mut self) {
        let end = self.duration;
        while self.world.checkers.violation().is_none() {
            let task = self.tasks.first_key_value().map(|((at, _), _)| *at);
            let due = task.unwrap_or(end).min(end);
            self.run_with_checks(due);
            if due == end {
                break;
            }
            if let Some((_, task)) = self.tasks.pop_first() {
                self.run_task(task);
            }
        }
    }

    /// Lets time pass until `end`, and checks the cluster every [`CHECK_INTERVAL`].
    fn run_with_checks(&mut self, end: Duration) {
        loop {
            let next = (self.world.now + CHECK_INTERVAL).min(end);
            self.world.run_until(next);
            self.world.check();
            if next >= end || self.world.checkers.violation().is_some() {
                break;
            }
        }
    }

    fn schedule_task(&mut self, delay: Duration, task: ClusterTask) {
        self.task_count += 1;
        self.tasks.insert((self.world.now + delay, self.task_count), task);
    }

    fn run_task(&mut self, task: ClusterTask) {
        match task {
            ClusterTask::Change => {
                let gap = self.rng.time(Duration::ZERO, self.gap_max);
                self.schedule_task(gap, ClusterTask::Change);
                let change = self.rng.pick_weighted(&Change::ALL, &self.weights).unwrap_or(Change::Mend);
                self.apply(change);
            }
            ClusterTask::Start(index) => self.start(index),
            ClusterTask::StartRouter(index) => self.world.start_router(index),
            ClusterTask::Resume(index) => self.world.resume(index),
            ClusterTask::SpeedUp(index) => self.world.speed_up(index),
            ClusterTask::MakeRoom(index) => self.fill_disk(index, false),
            ClusterTask::Mend => self.world.network.mend(),
            ClusterTask::Stopped(index, latest) => self.stopped(index, latest),
            ClusterTask::Drained => {
                self.drained();
                self.schedule_task(CHECK_INTERVAL, ClusterTask::Drained);
            }
        }
    }

    fn apply(&mut self, change: Change) {
        let index = self.rng.below(self.next_joiner);
        let down = self.rng.time(Duration::ZERO, Duration::from_secs(20));
        self.timeline.add(self.world.now, format!("n{index} {}", change.description()));
        match change {
            Change::Crash => self.crash(index, down),
            Change::LoseDisk => self.lose_disk(index, down),
            Change::Pause => {
                self.world.pause(index);
                self.schedule_task(down, ClusterTask::Resume(index));
            }
            Change::Cut | Change::CutOneWay => {
                self.world.cut(change == Change::Cut, |_| self.rng.chance(350_000));
                self.schedule_task(down, ClusterTask::Mend);
            }
            Change::Mend => self.world.network.mend(),
            Change::NewWeather => self.world.network.conditions = draw_conditions(&mut self.rng),
            Change::Join => self.join(),
            Change::Drain => self.drain(index),
            Change::Reweigh => self.reweigh(index),
            Change::HoldMoves => {
                self.moves_held = !self.moves_held;
                self.send_order(Command::Pause(Pause {
                    paused: self.moves_held,
                    by: "the simulator".to_owned(),
                }));
            }
            Change::Stop => self.stop(index),
            Change::CrashRouter => {
                let router = self.world.options.nodes + self.rng.below(ROUTERS);
                self.world.crash_router(router);
                self.schedule_task(down, ClusterTask::StartRouter(router));
            }
        }
    }

    // ---- processes

    fn start(&mut self, index: ProcessIndex) {
        if !self.world.nodes[index].has_left {
            self.world.start(index);
        }
    }

    fn crash(&mut self, index: ProcessIndex, down: Duration) {
        if self.world.nodes[index].engine.is_none() {
            return;
        }
        self.stopping.remove(&index);
        self.world.crash(index, None);
        if self.rng.chance(300_000) {
            self.world.reboot_clock(index);
        }
        self.schedule_task(down, ClusterTask::Start(index));
    }

    /// Crashes a node and replaces its disk by an empty one, if a majority of every owner set keeps its data for
    /// certain. That needs three copies, no drained node, and a cluster that has settled since the last lost disk.
    fn lose_disk(&mut self, index: ProcessIndex, down: Duration) {
        let drained = self.world.nodes.iter().any(|node| node.has_left);
        let all_awake = (0..self.next_joiner).all(|index| self.world.nodes[index].is_awake());
        let too_early = self.lost_a_disk && !(all_awake && self.unsettled_reason().is_none());
        if too_early || drained || self.world.options.replicas < 3 || self.leaving.contains(&index) {
            return;
        }
        if self.world.nodes[index].engine.is_some() {
            self.lost_a_disk = true;
            self.world.tally.count("disk lost");
            self.crash(index, down);
            self.world.nodes[index].replace_disk();
        }
    }

    /// Fills a node's disk, or frees space on it. The node's engine learns of the change at once, and other members
    /// learn of it by gossip.
    fn fill_disk(&mut self, index: ProcessIndex, full: bool) {
        if full {
            self.world.tally.count("disk full");
        }
        self.world.send_input(index, Input::DiskFull(full));
        self.world.order(index, Command::Impaired(full.then_some(Impairment::DiskFull)));
    }

    fn stop(&mut self, index: ProcessIndex) {
        if self.world.nodes[index].is_awake() && self.stopping.insert(index) {
            self.world.tally.count("stop");
            self.world.order(index, Command::Stopping);
            self.schedule_task(CHECK_INTERVAL, ClusterTask::Stopped(index, self.world.now + STOP_MAX));
        }
    }

    fn stopped(&mut self, index: ProcessIndex, deadline: Duration) {
        let node = &self.world.nodes[index];
        let Some(engine) = node.engine.as_ref().filter(|_| self.stopping.contains(&index)) else { return };
        if engine.led() > 0 && self.world.now < deadline {
            return self.schedule_task(CHECK_INTERVAL, ClusterTask::Stopped(index, deadline));
        }
        if engine.led() == 0 {
            self.world.tally.count("handed over");
        }
        self.stopping.remove(&index);
        self.world.order(index, Command::Leave);
        self.world.stop(index);
        let down = self.rng.time(Duration::ZERO, Duration::from_secs(5));
        self.schedule_task(down, ClusterTask::Start(index));
    }

    fn join(&mut self) {
        if self.next_joiner < self.world.nodes.len() {
            self.world.tally.count("join");
            self.world.start(self.next_joiner);
            self.next_joiner += 1;
        }
    }

    // ---- operators

    /// Gives an operator's command to a random node that is ready.
    fn send_order(&mut self, command: Command) {
        let ready =
            |index: &ProcessIndex| self.member_of(*index).is_some_and(|it| it.plane.readiness().is_ready());
        let ready: Vec<ProcessIndex> = (0..self.world.nodes.len()).filter(ready).collect();
        if let Some(index) = self.rng.pick(&ready) {
            self.world.order(*index, command);
        }
    }

    /// The control plane of a node that is not paused.
    fn member_of(&self, index: ProcessIndex) -> Option<&RunningPlane> {
        self.world.nodes.get(index).filter(|node| node.is_awake())?.member.as_ref()
    }

    /// Resumes moves if a member still considers them paused. Repeats a drain command if some members do not know of
    /// it. This happens if the node that received the command was cut off or crashed.
    fn repeat_orders(&mut self) {
        let views: Vec<_> = (0..self.world.nodes.len())
            .filter_map(|index| Some(self.member_of(index)?.plane.view(self.world.now).ownership))
            .collect();
        let is_paused = |pause: &Option<Pause>| pause.as_ref().is_some_and(|pause| pause.paused);
        if views.iter().any(|view| is_paused(&view.pause)) {
            self.send_order(Command::Pause(Pause { paused: false, by: "the simulator".to_owned() }));
        }
        for index in self.leaving.clone() {
            let owner = self.world.nodes[index].owner.clone();
            let leaves = |order: &Order| order.node == owner.node && order.phase == OrderPhase::Leaving;
            if !self.world.nodes[index].has_left && !views.iter().all(|view| view.orders.iter().any(leaves)) {
                self.give_order(index, OrderPhase::Leaving, None);
            }
        }
    }

    fn give_order(&mut self, index: ProcessIndex, phase: OrderPhase, weight: Option<Weight>) {
        let owner = self.world.nodes[index].owner.clone();
        let by = "the simulator".to_owned();
        self.send_order(Command::Order(Order { node: owner.node, store: owner.store, phase, weight, by }));
    }

    fn drain(&mut self, index: ProcessIndex) {
        let members = self.next_joiner - self.leaving.len();
        if members > NODES_MIN.max(self.world.options.replicas)
            && !self.lost_a_disk
            && self.leaving.insert(index)
        {
            self.world.tally.count("drain");
            self.give_order(index, OrderPhase::Leaving, None);
        }
    }

    fn reweigh(&mut self, index: ProcessIndex) {
        if self.leaving.contains(&index) {
            return;
        }
        self.world.tally.count("new weight");
        let weight = Weight::new([1, 2, 3][self.rng.below(3)]);
        self.give_order(index, OrderPhase::Active, weight);
    }

    fn drained(&mut self) {
        for index in self.leaving.clone() {
            let node = &mut self.world.nodes[index];
            let is_drained = node.member.as_ref().is_some_and(|member| member.plane.is_drained());
            let may_leave = node.engine.as_ref().is_some_and(Ownership::may_leave);
            if is_drained && may_leave && node.is_awake() {
                node.has_left = true;
                self.world.tally.count("drained");
                self.world.order(index, Command::Leave);
                self.world.stop(index);
            }
        }
    }

    // ---- settling

    fn mend(&mut self) {
        self.world.trace(|_| "---- everything is mended".to_owned());
        self.timeline.add(self.world.now, "everything is mended");
        self.tasks.clear();
        self.world.network.mend();
        self.world.gossip_isolated.clear();
        self.world.network.conditions = NetworkConditions::fair(ms(5));
        self.world.options.import_failure_ppm = 0;
        for index in 0..self.next_joiner {
            self.world.resume(index);
            self.world.speed_up(index);
            // Like a completed stop, a stop in progress ends with a restart.
            if self.stopping.remove(&index) && self.world.nodes[index].engine.is_some() {
                self.world.stop(index);
            }
            self.start(index);
        }
        for router in 0..ROUTERS {
            self.world.start_router(self.world.options.nodes + router);
        }
        self.moves_held = false;
        let now = self.world.now;
        self.world.routers.iter_mut().for_each(|router| router.reset_acknowledged(now));
    }

    fn converge(&mut self) {
        let end = self.world.now + self.converges_within;
        self.wait_for(end, Self::unsettled_reason);
        self.timeline.add(self.world.now, "everything is at rest");
        self.world.stop_workload();
        let end = self.world.now + self.converges_within;
        self.wait_for(end, |cluster| cluster.world.open_operation().map(|(_, what)| what));
    }

    fn wait_for(&mut self, end: Duration, pending: impl Fn(&Self) -> Option<String>) {
        while self.world.checkers.violation().is_none() {
            self.drained();
            self.repeat_orders();
            let Some(what) = pending(self) else { return };
            if self.world.now >= end {
                self.world.checkers.violated(self.world.now, Rule::Convergence, what);
            }
            self.run_with_checks(self.world.now + CHECK_INTERVAL);
        }
    }

    fn unsettled_reason(&self) -> Option<String> {
        let leaving = self.leaving.iter().find(|index| !self.world.nodes[**index].has_left);
        let leaving = leaving.map(|index| format!("node {index} is not drained yet"));
        let unsettled = || self.world.partitions().find_map(|partition| self.world.unsettled(partition));
        leaving
            .or_else(unsettled)
            .or_else(|| self.world.router_without_write())
            .or_else(|| self.map_difference())
    }

    /// Differences between maps, or between a map and the desired or committed owners.
    fn map_difference(&self) -> Option<String> {
        let nodes =
            self.world.nodes.iter().filter_map(|node| Some((show(&node.owner), node.member.as_ref()?)));
        let routers = self.world.routers.iter();
        let routers =
            routers.filter_map(|router| Some((format!("r{}", router.index), router.member.as_ref()?)));
        let members: Vec<_> = nodes.chain(routers).collect();
        let (first, one) = members.first()?;
        for (name, other) in &members {
            if one.map.digest() != other.map.digest() {
                return Some(format!("the maps of {first} and {name} differ"));
            }
            let to_move = other.plane.view(self.world.now).ownership.partitions_to_move;
            if to_move > 0 {
                return Some(format!("{name} sees {to_move} partitions to move"));
            }
        }
        self.world.partitions().find_map(|partition| {
            let newest = self.world.checkers.claims_of(partition).next_back()?;
            let map_epoch = one.map.epoch(partition);
            let differs = map_epoch != newest.epoch;
            differs.then(|| {
                format!("the maps show partition {partition} at epoch {map_epoch}, not {}", newest.epoch)
            })
        })
    }
}
