//! Random schedules of faults for one partition (sometimes two) on four or five nodes.
//!
//! Each seed first draws how frequent each kind of fault is, from absent to frequent (swarm testing, Groce et al.
//! 2012). If all faults happened all the time, the protocol would make no progress; with only moves and late messages
//! the protocol makes much progress. After some seconds of virtual time all faults end. Then the partition must settle
//! with the desired owners, and keep every acknowledged write.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ringway_control::plane::SearchRules;
use ringway_ownership::{Timing, Wishes};
use ringway_topology::{Owner, Partition};

use crate::checkers::{Rule, Violation};
use crate::digest::Digest;
use crate::network::{NetworkConditions, ProcessIndex};
use crate::node::{Input, NodeOptions};
use crate::rng::Rng;
use crate::router::RouterTimeouts;
use crate::story::Timeline;
use crate::trace::Trace;
use crate::world::{Tally, World, WorldOptions};

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Longest time in which everything must settle after the last fault.
pub const CONVERGENCE_MAX: Duration = Duration::from_secs(30);
/// Time between two checks whether everything has settled.
const CHECK_INTERVAL: Duration = ms(20);
/// Longest time for which a stopping node may hand over its partitions; then its process ends.
const STOP_MAX: Duration = ms(400);
/// Shortest time between two lost disks: longer than any message is delayed.
const LOSS_GAP: Duration = ms(600);

/// Options of a run.
#[derive(Debug, Clone, Default)]
pub struct ExploreOptions {
    /// The seed, which determines the schedule.
    pub seed: u64,
    /// Destination of the trace.
    pub trace: Trace,
    /// Whether to compute a digest of all events, which takes time.
    pub digest: bool,
    /// Which ways of finding lost members are enabled. A test disables one to show that it is needed.
    pub search: SearchRules,
    /// Whether to end with the faults, without checking that everything settles afterwards.
    pub safety_only: bool,
}

/// The result of a run.
#[derive(Debug, Clone)]
pub struct Outcome {
    /// The first violation, if any.
    pub violation: Option<Violation>,
    /// Counts of what happened.
    pub tally: Tally,
    /// Virtual time that passed.
    pub lasted: Duration,
    /// Digest of all events, if it was requested.
    pub digest: Option<u64>,
}

/// Runs one schedule.
#[must_use]
pub(crate) fn explore(options: ExploreOptions) -> Outcome {
    explore_with_timeline(options).0
}

/// Runs one schedule. Returns the outcome and the timeline.
pub(crate) fn explore_with_timeline(options: ExploreOptions) -> (Outcome, Timeline) {
    let safety_only = options.safety_only;
    let mut explorer = Explorer::new(options);
    explorer.run_faults();
    if explorer.world.checkers.violation().is_none() && !safety_only {
        explorer.mend();
        explorer.converge();
    }
    (outcome(explorer.world), explorer.timeline)
}

/// Checks the histories and collects the counts.
pub(crate) fn outcome(mut world: World) -> Outcome {
    world.checkers.finish(world.now);
    let (acknowledged, reads) = (world.checkers.acknowledged, world.checkers.reads);
    world.tally.counts.insert("write acknowledged", acknowledged);
    world.tally.counts.insert("read answered", reads);
    let digest = world.digest.as_ref().map(Digest::value);
    Outcome { violation: world.checkers.violation().cloned(), tally: world.tally, lasted: world.now, digest }
}

texts! {
    /// A kind of fault, or a change of the desired placement.
    enum Fault, description {
        Crash = "crashes, unless it is down",
        LoseDisk = "crashes and loses its disk, unless that could lose acknowledged writes",
        PowerCut = "and all others lose power",
        Pause = "is paused",
        Cut = "and all others are cut into two groups",
        CutOneWay = "and all others are cut into two groups, in one direction",
        Mend = "and all others reach each other again",
        NewWeather = "and all others get other network conditions",
        Wish = "and all others get other desired owners",
        HoldMoves = "and all others pause moves, or resume them",
        Stop = "is told to stop",
        FillDisk = "has a full disk",
    }
}

/// How frequent each kind of fault is in a schedule, and how long faults last.
#[derive(Debug, Clone)]
struct FaultProfile {
    /// Weights of [`Fault::ALL`].
    weights: [u32; 12],
    gap_max: Duration,
    duration: Duration,
    down_max: Duration,
    replicas: usize,
}

/// An action that is scheduled for later.
#[derive(Debug, Clone, Copy)]
enum ExplorerTask {
    Trouble,
    Start(ProcessIndex),
    Resume(ProcessIndex),
    EmptyDisk(ProcessIndex),
    /// Check whether a stopping node still leads partitions. At the given time it ends in any case.
    Stopped(ProcessIndex, Duration),
}

struct Explorer {
    world: World,
    /// Random stream of the faults. The world has a stream of its own.
    rng: Rng,
    profile: FaultProfile,
    tasks: BTreeMap<(Duration, u64), ExplorerTask>,
    task_count: u64,
    desired: BTreeMap<Partition, Arc<[Owner]>>,
    moves_held: bool,
    stopping: BTreeSet<ProcessIndex>,
    /// No further disk is lost before this time.
    no_disk_loss_before: Duration,
    timeline: Timeline,
}

impl Explorer {
    fn new(options: ExploreOptions) -> Self {
        let mut rng = Rng::new(options.seed.wrapping_mul(0x9e37_79b9).wrapping_add(options.seed));
        let profile = FaultProfile::draw(&mut rng);
        let world = World::new(world_options(&mut rng, &profile, options));
        let mut explorer = Self {
            world,
            rng,
            profile,
            tasks: BTreeMap::new(),
            task_count: 0,
            desired: BTreeMap::new(),
            moves_held: false,
            stopping: BTreeSet::new(),
            no_disk_loss_before: Duration::ZERO,
            timeline: Timeline::default(),
        };
        for index in 0..explorer.world.nodes.len() {
            explorer.world.start(index);
        }
        for partition in explorer.world.partitions() {
            let claim = explorer.world.bootstrap(partition);
            explorer.world.checkers.decided(Duration::ZERO, &claim);
            explorer.world.routers.iter_mut().for_each(|router| router.learn(&claim));
        }
        explorer.send_desired_placement();
        explorer.schedule_task(Duration::ZERO, ExplorerTask::Trouble);
        explorer
    }

    // ---- faults

    fn run_faults(&mut self) {
        let end = self.profile.duration;
        while self.world.checkers.violation().is_none() {
            let task = self.tasks.first_key_value().map(|((at, _), _)| *at);
            let due = task.unwrap_or(end).min(end);
            self.world.run_until(due);
            if due == end {
                break;
            }
            if let Some((_, task)) = self.tasks.pop_first() {
                self.run_task(task);
            }
        }
    }

    fn schedule_task(&mut self, delay: Duration, task: ExplorerTask) {
        self.task_count += 1;
        self.tasks.insert((self.world.now + delay, self.task_count), task);
    }

    fn run_task(&mut self, task: ExplorerTask) {
        match task {
            ExplorerTask::Trouble => {
                let gap = self.rng.time(Duration::ZERO, self.profile.gap_max);
                self.schedule_task(gap, ExplorerTask::Trouble);
                self.apply_random_fault();
            }
            ExplorerTask::Start(index) => {
                self.world.start(index);
                self.send_desired_placement();
            }
            ExplorerTask::Resume(index) => {
                self.world.resume(index);
                self.send_desired_placement();
            }
            ExplorerTask::EmptyDisk(index) => self.world.send_input(index, Input::DiskFull(false)),
            ExplorerTask::Stopped(index, latest) => self.stopped(index, latest),
        }
    }

    fn apply_random_fault(&mut self) {
        if let Some(fault) = self.rng.pick_weighted(&Fault::ALL, &self.profile.weights) {
            self.apply(fault);
        }
    }

    fn apply(&mut self, fault: Fault) {
        let index = self.rng.below(self.world.nodes.len());
        let down = self.rng.time(Duration::ZERO, self.profile.down_max);
        self.timeline.add(self.world.now, format!("n{index} {}", fault.description()));
        match fault {
            Fault::Crash => self.crash(index, false, down),
            Fault::LoseDisk => {
                if self.may_lose_disk(index) {
                    self.crash(index, true, down);
                }
            }
            Fault::PowerCut => {
                for index in 0..self.world.nodes.len() {
                    let down = self.rng.time(Duration::ZERO, self.profile.down_max);
                    self.crash(index, false, down);
                }
            }
            Fault::Pause => {
                self.world.pause(index);
                self.schedule_task(down, ExplorerTask::Resume(index));
            }
            Fault::Cut | Fault::CutOneWay => {
                self.world.cut(fault == Fault::Cut, |_| self.rng.chance(400_000));
            }
            Fault::Mend => self.world.network.mend(),
            Fault::NewWeather => self.world.network.conditions = draw_conditions(&mut self.rng),
            Fault::Wish => {
                self.draw_desired_owners();
                self.send_desired_placement();
            }
            Fault::HoldMoves => {
                self.moves_held = !self.moves_held;
                self.send_desired_placement();
            }
            Fault::Stop => {
                if self.world.nodes[index].is_awake() && self.stopping.insert(index) {
                    self.world.tally.count("stop");
                    self.send_desired_placement();
                    let latest = self.world.now + STOP_MAX;
                    self.schedule_task(CHECK_INTERVAL, ExplorerTask::Stopped(index, latest));
                }
            }
            Fault::FillDisk => {
                self.world.tally.count("disk full");
                self.world.send_input(index, Input::DiskFull(true));
                self.schedule_task(down, ExplorerTask::EmptyDisk(index));
            }
        }
    }

    fn crash(&mut self, index: ProcessIndex, with_disk: bool, down: Duration) {
        if self.world.nodes[index].engine.is_none() {
            return;
        }
        self.stopping.remove(&index);
        self.world.crash(index, None);
        if with_disk {
            self.world.tally.count("disk lost");
            self.world.nodes[index].replace_disk();
            self.no_disk_loss_before = self.world.now + LOSS_GAP;
        }
        if self.rng.chance(300_000) {
            self.world.reboot_clock(index);
        }
        self.schedule_task(down, ExplorerTask::Start(index));
        self.send_desired_placement();
    }

    fn stopped(&mut self, index: ProcessIndex, deadline: Duration) {
        let node = &self.world.nodes[index];
        let Some(engine) = node.engine.as_ref().filter(|_| self.stopping.contains(&index)) else { return };
        if engine.led() > 0 && self.world.now < deadline {
            return self.schedule_task(CHECK_INTERVAL, ExplorerTask::Stopped(index, deadline));
        }
        if engine.led() == 0 {
            self.world.tally.count("handed over");
        }
        self.stopping.remove(&index);
        self.world.crash(index, Some(usize::MAX));
        let down = self.rng.time(Duration::ZERO, self.profile.down_max);
        self.schedule_task(down, ExplorerTask::Start(index));
        self.send_desired_placement();
    }

    /// Whether the guarantees survive the loss of this disk: every owner set that may still matter must keep a majority
    /// of its disks. These are the owner sets of the newest two claims and of accepted proposals, the desired owners,
    /// and the targets of moves in flight. The previous loss must be at least [`LOSS_GAP`] ago.
    fn may_lose_disk(&self, index: ProcessIndex) -> bool {
        if self.world.now < self.no_disk_loss_before {
            return false;
        }
        let survivors: BTreeSet<&Owner> =
            self.world.nodes.iter().filter(|node| node.index != index).map(|node| &node.owner).collect();
        let survives = |owners: &[Owner]| {
            let surviving = owners.iter().filter(|owner| survivors.contains(owner)).count();
            surviving > owners.len() / 2
        };
        self.world.partitions().all(|partition| {
            let replicas = self.world.nodes.iter().filter_map(|node| node.disk.durable(partition));
            let accepted = replicas.filter_map(|replica| replica.acceptor.accepted.as_ref());
            let proposed_survive = accepted.into_iter().all(|(_, claim)| survives(&claim.owners));
            let mut claims = self.world.checkers.claims_of(partition).rev();
            // The newest claim and the one before it, because some nodes may not know the newest yet.
            let newest_survive = claims.by_ref().take(2).all(|claim| survives(&claim.owners));
            let statuses = self
                .world
                .nodes
                .iter()
                .filter_map(|node| node.engine.as_ref())
                .flat_map(|engine| engine.partitions().filter(|status| status.partition == partition));
            let mut targets = statuses.filter_map(|status| status.moving);
            let desired_survive = self.desired.get(&partition).is_none_or(|owners| survives(owners));
            let targets_survive = desired_survive && targets.all(|moving| survives(&moving.to));
            proposed_survive && newest_survive && targets_survive
        })
    }

    // ---- desired placement

    /// Draws new desired owners for every partition from the current nodes.
    fn draw_desired_owners(&mut self) {
        let mut nodes: Vec<Owner> = self.world.nodes.iter().map(|node| node.owner.clone()).collect();
        for partition in self.world.partitions() {
            self.rng.shuffle(&mut nodes);
            // Sometimes the number of copies changes.
            let replicas =
                if self.rng.chance(100_000) { 1 + self.rng.below(4) } else { self.profile.replicas };
            let owners: Arc<[Owner]> = nodes.iter().take(replicas).cloned().collect();
            self.desired.insert(partition, owners);
        }
    }

    /// Sends the desired placement to every node, with random delays, so that nodes may receive it out of order.
    fn send_desired_placement(&mut self) {
        let awake =
            self.world.nodes.iter().filter(|node| node.is_awake() && !self.stopping.contains(&node.index));
        let eligible: BTreeSet<Owner> = awake.map(|node| node.owner.clone()).collect();
        let full = self.world.nodes.iter().filter(|node| node.disk_full);
        let impaired: BTreeSet<Owner> = full.map(|node| node.owner.clone()).collect();
        for index in 0..self.world.nodes.len() {
            let desired_placement = Wishes {
                owners: self.desired.clone(),
                eligible: eligible.clone(),
                impaired: impaired.clone(),
                paused: self.moves_held,
                stopping: self.stopping.contains(&index),
            };
            let delay = self.rng.time(Duration::ZERO, ms(30));
            self.world.send_desired_after(delay, index, Arc::new(desired_placement));
        }
    }

    // ---- settling

    /// Ends every fault.
    fn mend(&mut self) {
        self.world.trace(|_| "---- everything is mended".to_owned());
        self.timeline.add(self.world.now, "everything is mended");
        self.tasks.clear();
        self.stopping.clear();
        self.moves_held = false;
        self.world.network.mend();
        self.world.network.conditions = NetworkConditions::fair(ms(2));
        self.world.options.import_failure_ppm = 0;
        self.world.options.disk_delay_max = self.world.options.disk_delay_max.min(ms(5));
        for index in 0..self.world.nodes.len() {
            self.world.resume(index);
            self.world.start(index);
        }
        // A resumed node first handles the inputs that arrived while it was paused.
        self.world.run_until(self.world.now + ms(1));
        for index in 0..self.world.nodes.len() {
            self.world.send_input(index, Input::DiskFull(false));
        }
        let now = self.world.now;
        self.draw_desired_owners();
        self.send_desired_placement();
        self.world.routers.iter_mut().for_each(|router| router.reset_acknowledged(now));
    }

    /// Waits until everything has settled and every router has written, and then until no request is open.
    fn converge(&mut self) {
        let end = self.world.now + CONVERGENCE_MAX;
        self.wait_for(end, Self::unsettled_reason);
        self.timeline.add(self.world.now, "everything is at rest");
        self.world.stop_workload();
        let end = self.world.now + CONVERGENCE_MAX;
        self.wait_for(end, |explorer| explorer.world.open_operation());
    }

    fn wait_for(&mut self, end: Duration, pending: impl Fn(&Self) -> Option<(Rule, String)>) {
        while self.world.checkers.violation().is_none() {
            let Some((rule, what)) = pending(self) else { return };
            if self.world.now >= end {
                self.world.checkers.violated(self.world.now, rule, what);
            }
            self.world.run_until(self.world.now + CHECK_INTERVAL);
        }
    }

    /// The first partition or router that has not settled yet.
    fn unsettled_reason(&self) -> Option<(Rule, String)> {
        let unsettled = self.desired.iter().find_map(|(partition, owners)| {
            self.world.ownership_mismatch(*partition, owners).or_else(|| self.world.unsettled(*partition))
        });
        Some((Rule::Convergence, unsettled.or_else(|| self.world.router_without_write())?))
    }
}

impl FaultProfile {
    fn draw(rng: &mut Rng) -> Self {
        let mut weights = [0; 12];
        for weight in &mut weights {
            // Each kind of fault is absent in a third of the schedules.
            *weight = [0, 1, 3][rng.below(3)];
        }
        // Without moves, crashes or pauses, little happens.
        let disruptive = [Fault::Crash, Fault::Wish, Fault::Pause];
        if let Some(disruptive) = rng.pick(&disruptive) {
            weights[*disruptive as usize] += 3;
        }
        // If cuts did not end, no majority could act, and a run could not reveal mistakes.
        weights[Fault::Mend as usize] += weights[Fault::Cut as usize] + weights[Fault::CutOneWay as usize];
        let power_cut = &mut weights[Fault::PowerCut as usize];
        *power_cut = (*power_cut).min(1);
        Self {
            weights,
            gap_max: ms([20, 60, 150, 400][rng.below(4)]),
            duration: ms(rng.between(300, 2_500)),
            down_max: ms([5, 100, 400][rng.below(3)]),
            replicas: [1, 2, 3, 3, 3, 3, 3, 3][rng.below(8)],
        }
    }
}

fn world_options(rng: &mut Rng, profile: &FaultProfile, options: ExploreOptions) -> WorldOptions {
    let lease = ms([60, 100, 200][rng.below(3)]);
    let drift_ppm = [0, 10_000, 100_000][rng.below(3)];
    let timing = Timing {
        lease,
        drift_ppm,
        ask_period: lease / 4,
        retry_period: ms(rng.between(5, 20)),
        heartbeat_max: ms([50, 400][rng.below(2)]),
        commit_tell_delay: ms([1, 20][rng.below(2)]),
        takeover_rank_delay: ms([0, 20][rng.below(2)]),
        takeover_jitter: ms(rng.between(5, 40)),
        fence_timeout: ms([20, 100, 400][rng.below(3)]),
        copy_timeout: ms(200),
        move_retry: ms([5, 50][rng.below(2)]),
        drop_grace: ms([0, 30][rng.below(2)]),
        log_entries_max: [2, 8, 1_024][rng.below(3)],
        pending_entries_max: [4, 64][rng.below(2)],
        ..Timing::default()
    };
    WorldOptions {
        seed: options.seed,
        nodes: 4 + rng.below(2),
        routers: 2,
        partitions: if rng.chance(150_000) { 2 } else { 1 },
        replicas: profile.replicas,
        node: NodeOptions { timing },
        drift_ppm,
        conditions: draw_conditions(rng),
        disk_delay_max: ms([0, 2, 10, 60][rng.below(4)]),
        operation_gap_max: ms([4, 15, 60][rng.below(3)]),
        keys: [1, 3][rng.below(2)],
        timeouts: RouterTimeouts { attempt: ms([20, 100][rng.below(2)]), pause_max: ms(20), client: ms(600) },
        gossip_gap_max: ms([10, 60][rng.below(2)]),
        import_delay_max: ms([5, 60][rng.below(2)]),
        import_failure_ppm: [0, 200_000][rng.below(2)],
        timer_late_max: ms([0, 3][rng.below(2)]),
        cluster: None,
        inbox_max: usize::MAX,
        trace: options.trace,
        digest: options.digest,
    }
}

fn draw_conditions(rng: &mut Rng) -> NetworkConditions {
    NetworkConditions {
        loss_ppm: [0, 0, 20_000, 200_000][rng.below(4)],
        double_ppm: [0, 50_000, 300_000][rng.below(3)],
        late_ppm: [0, 30_000, 200_000][rng.below(3)],
        delay_max: ms([1, 3, 10][rng.below(3)]),
        late_max: ms([50, 400][rng.below(2)]),
    }
}
