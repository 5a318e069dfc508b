//! The simulated world: nodes, routers, the network, and the event queue that drives them.
//!
//! ```text
//! queue ──earliest──▶ step ──Input──▶ node: engine.handle_*  ──poll──▶ disk, network, routers, checkers
//!                          └────────▶ router: answer, timeout, next operation ──▶ network
//! ```
//!
//! A world causes no faults by itself. Its owner ([`crate::explorer`], [`crate::cluster`], in tests `crate::script`)
//! applies them.
//!
//! The `Debug` text of every event enters the digest of a run. It contains the names of all structs, fields and
//! variants that an event holds, so renaming one of them changes the digests.

mod copies;
mod faults;
mod limited_cpu;
mod limited_work;
mod looks;
mod narrow;
mod planes;
mod rest;
mod sessions;
mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ringway_control::Command;
use ringway_ownership::{
    Admission, Claim, CopyProgress, Envelope, Event, ImportOrder, MovePhase, Position, Reply, Token, Wishes,
    WriteOutcome, WriteRequest,
};
use ringway_topology::{Epoch, Owner, Partition};

use crate::checkers::{Checkers, EpochSource, Follows, Rule, show, show_claim};
use crate::clock::Clock;
use crate::digest::Digest;
use crate::network::{Network, NetworkConditions, ProcessIndex};
use crate::node::{Input, Node, NodeOptions, Outgoing, place_of};
use crate::plane::{ClusterOptions, Packet};
use crate::rng::Rng;
use crate::router::{Answer, Ask, Router, RouterTimeouts, Wanted};
use crate::show::show_message;
use crate::store::{Breach, Key, Value, Verdict};
use crate::trace::Trace;
use limited_cpu::DISK_CHANGE_STEPS;
use limited_work::LimitedWork;
use narrow::NarrowLinks;
use sessions::Sessions;

pub(crate) use limited_cpu::LimitedCpu;
pub use limited_work::{REFUSED_AS_OVERLOAD, SERVED_IN_TIME};
pub use narrow::{LARGE_VALUE_BYTES, LARGE_VALUE_BYTES_SENT, LARGE_VALUES};

/// Maximum number of events at one moment. More events indicate an endless loop.
const AT_ONCE_MAX: u32 = 20_000;
/// Smallest initial value of a clock: a machine has been up for a while before its node starts.
const CLOCK_MIN: Duration = Duration::from_secs(10);

/// Options of a world.
#[derive(Debug, Clone)]
pub struct WorldOptions {
    /// The seed of all randomness.
    pub seed: u64,
    /// Number of nodes. Routers have the process indexes after them.
    pub nodes: usize,
    /// Number of routers.
    pub routers: usize,
    /// Number of partitions.
    pub partitions: u32,
    /// Number of owners that each partition starts with.
    pub replicas: usize,
    /// How processes are started.
    pub node: NodeOptions,
    /// Largest drift of a clock, in parts per million.
    pub drift_ppm: u32,
    /// The initial network conditions.
    pub conditions: NetworkConditions,
    /// Longest time until the disk finishes a batch.
    pub disk_delay_max: Duration,
    /// Longest time between two operations of one router's clients; zero for no operations.
    pub operation_gap_max: Duration,
    /// Number of keys in each partition.
    pub keys: Key,
    /// Timeouts of the routers and their clients.
    pub timeouts: RouterTimeouts,
    /// Longest time between two exchanges of simulated gossip, in worlds without control planes.
    pub gossip_gap_max: Duration,
    /// Longest time from the order for a copy until the source reads the data. From then until the joining node has
    /// the copy, it takes at most this long again.
    pub import_delay_max: Duration,
    /// Share of copies that fail or stall, in parts per million.
    pub import_failure_ppm: u32,
    /// Largest delay of a timer.
    pub timer_late_max: Duration,
    /// Options of the control planes, which bring real gossip, placement and maps. Without them, a simple model spreads
    /// the claims, and the owner of the world sends the desired placement.
    pub cluster: Option<ClusterOptions>,
    /// Maximum number of inputs that wait for a node that does not receive. Further ones are lost.
    pub inbox_max: usize,
    /// Destination of the trace.
    pub trace: Trace,
    /// Whether to compute a digest of all events.
    pub digest: bool,
}

/// Counts of what happened. A run without faults and moves proves nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tally {
    /// Number of events.
    pub steps: u64,
    /// Counts by name.
    pub counts: BTreeMap<&'static str, u64>,
}

impl Tally {
    /// Counts one occurrence.
    pub fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    /// Adds another tally to this one.
    pub fn add(&mut self, other: &Self) {
        self.steps += other.steps;
        for (what, count) in &other.counts {
            *self.counts.entry(what).or_default() += count;
        }
    }
}

/// An event in the queue.
#[derive(Debug)]
enum Happening {
    /// An input for a node. With a number, only the process of that start receives the input. With `None`, any process
    /// that runs by then receives it.
    Node(ProcessIndex, Option<u64>, Input),
    Answer(ProcessIndex, (u64, u32), Answer),
    AttemptTimeout(ProcessIndex, (u64, u32)),
    Attempt(ProcessIndex, u64),
    Begin(ProcessIndex),
    Learn(ProcessIndex, Arc<Claim>),
    Gossip,
    /// The addresses of the seeds are resolved for a member. A node that is paused or has restarted since does not
    /// receive them. The number is the generation of the node's process; it is 0 for a router.
    Seeds(ProcessIndex, u64),
    /// A gossip packet for a router. A packet for a node is an [`Input`].
    Packet {
        from: ProcessIndex,
        to: ProcessIndex,
        packet: Packet,
    },
    /// A joining node downloads a copy from its source, unless the node has restarted since. The number is the
    /// generation of the node's process.
    Pull(ProcessIndex, u64, ImportOrder),
    /// A node with a limited CPU is free for its next turn. The number is the generation of the node's process.
    Turn(ProcessIndex, u64),
}

/// The whole simulation.
#[derive(Debug)]
pub struct World {
    /// Its options.
    pub options: WorldOptions,
    /// The current time.
    pub now: Duration,
    /// All randomness except that of the faults.
    pub rng: Rng,
    /// The nodes, by process index.
    pub nodes: Vec<Node>,
    /// The routers.
    pub routers: Vec<Router>,
    /// The network between all processes.
    pub network: Network,
    /// The checkers of this run.
    pub checkers: Checkers,
    /// Counts of what happened.
    pub tally: Tally,
    /// Links on which messages are held back, for hand-written schedules.
    pub held_links: BTreeSet<(ProcessIndex, ProcessIndex)>,
    /// Messages that are held back, oldest first.
    pub held: Vec<Envelope>,
    /// Digest of all events, if it was requested.
    pub digest: Option<Digest>,
    /// Processes that gossip cannot reach or leave, while requests and replies work.
    pub gossip_isolated: BTreeSet<ProcessIndex>,
    /// The nodes in the seed list of every member.
    pub seeds: Vec<ProcessIndex>,
    queue: BTreeMap<(Duration, u64), Happening>,
    queued: u64,
    values: Value,
    desired_version: u64,
    same_time_events: u32,
    sessions: Sessions,
    narrow_links: NarrowLinks,
    limited_work: Option<LimitedWork>,
}

impl World {
    /// Creates the nodes, which are not started yet, and the routers, which know no claims.
    #[must_use]
    pub fn new(options: WorldOptions) -> Self {
        let mut rng = Rng::new(options.seed);
        let nodes = (0..options.nodes)
            .map(|index| Node::new(index, random_clock(&mut rng, Duration::ZERO, &options)));
        let nodes = nodes.collect();
        let routers = (options.nodes..options.nodes + options.routers).map(Router::new).collect();
        let mut world = Self {
            now: Duration::from_millis(1),
            network: Network::new(options.conditions.clone()),
            rng,
            nodes,
            routers,
            checkers: Checkers::default(),
            tally: Tally::default(),
            held_links: BTreeSet::new(),
            held: Vec::new(),
            digest: options.digest.then(Digest::default),
            gossip_isolated: BTreeSet::new(),
            seeds: (0..options.nodes).collect(),
            queue: BTreeMap::new(),
            queued: 0,
            values: 0,
            desired_version: 0,
            same_time_events: 0,
            sessions: Sessions::default(),
            narrow_links: NarrowLinks::default(),
            limited_work: None,
            options,
        };
        world.schedule_workload();
        world
    }

    fn schedule_workload(&mut self) {
        if self.options.cluster.is_none() {
            self.after(Duration::ZERO, Happening::Gossip);
        }
        if !self.options.operation_gap_max.is_zero() {
            for router in 0..self.routers.len() {
                let index = self.options.nodes + router;
                self.after(Duration::ZERO, Happening::Begin(index));
            }
        }
    }

    /// The claim of epoch 1, with which every partition starts: partition `p` belongs to the nodes from index `p` on.
    #[must_use]
    pub fn bootstrap(&self, partition: Partition) -> Arc<Claim> {
        let owner = |rank: usize| {
            let index = (partition.0 as usize + rank) % self.nodes.len();
            // The owner is the node's first disk, even if the node has lost it since.
            Node::new(index, self.nodes[index].clock.clone()).owner
        };
        let owners: Vec<Owner> = (0..self.options.replicas).map(owner).collect();
        Arc::new(Claim { partition, epoch: Epoch(1), owners: owners.into(), end: Position::ZERO })
    }

    /// All partitions.
    pub fn partitions(&self) -> impl Iterator<Item = Partition> + use<> {
        (0..self.options.partitions).map(Partition)
    }

    /// Starts a node's process unless it is running.
    pub fn start(&mut self, index: ProcessIndex) {
        if self.nodes[index].engine.is_some() {
            return;
        }
        let seed = self.rng.next_u64();
        self.nodes[index].start(self.now, seed, &self.options.node);
        self.trace(|world| {
            let node = &world.nodes[index];
            format!("{} starts, generation {}", show(&node.owner), node.generation)
        });
        if self.options.cluster.is_some() {
            self.start_plane(index);
            self.restrain_crashing_node(index);
        }
        self.drive(index);
        if self.options.cluster.is_none() {
            for partition in self.partitions() {
                let claim = self.bootstrap(partition);
                self.deliver_input(index, Input::Claim(claim));
            }
        }
    }

    /// Delivers an input to a node immediately.
    pub(crate) fn send_input(&mut self, index: ProcessIndex, input: Input) {
        self.deliver_input(index, input);
    }

    /// Sends a node a desired placement. The node ignores it if it has received a newer one by then.
    pub(crate) fn send_desired_after(
        &mut self,
        delay: Duration,
        index: ProcessIndex,
        desired_placement: Arc<Wishes>,
    ) {
        self.desired_version += 1;
        self.after(
            delay,
            Happening::Node(index, None, Input::Wishes(self.desired_version, desired_placement)),
        );
    }

    /// Time of the next event.
    #[must_use]
    pub fn next(&self) -> Option<Duration> {
        let queued = self.queue.first_key_value().map(|((at, _), _)| *at);
        let timer = self.next_timer().map(|(at, _)| at);
        [queued, timer].into_iter().flatten().min()
    }

    fn next_timer(&self) -> Option<(Duration, ProcessIndex)> {
        let awake = self.nodes.iter().filter(|node| node.is_awake());
        let nodes = awake.filter_map(|node| Some((node.timer?.1, node.index)));
        nodes.chain(self.routers.iter().filter_map(|router| Some((router.timer?, router.index)))).min()
    }

    /// Runs until `end`, or until the first violation.
    pub fn run_until(&mut self, end: Duration) {
        while self.checkers.violation().is_none() && self.next().is_some_and(|next| next <= end) {
            self.step();
        }
        self.now = self.now.max(end);
    }

    /// Handles the next event.
    pub fn step(&mut self) {
        self.tally.steps += 1;
        self.options.trace.step();
        let timer = self.next_timer();
        let queued = self.queue.first_key_value().map(|((at, _), _)| *at);
        let timer_first = timer.filter(|(due, _)| queued.is_none_or(|at| *due < at));
        if let Some((due, index)) = timer_first {
            self.advance(due);
            self.note(format_args!("timer of {index}"));
            if index < self.nodes.len() {
                self.deliver_input(index, Input::Timer);
            } else {
                self.router_timer(index);
            }
        } else if let Some(((at, _), happening)) = self.queue.pop_first() {
            self.advance(at);
            match &happening {
                // The text of a large value would take most of the time.
                Happening::Node(_, _, Input::Message(envelope))
                    if self.digest.is_some() && self.network.bytes_per_second.is_some() =>
                {
                    self.note(format_args!("{}", show_message(envelope)));
                }
                // The same holds for the messages of thousands of partitions.
                Happening::Node(index, ..) if self.nodes[*index].cpu.is_some() => {
                    self.note(format_args!("input of {index}"));
                }
                _ => self.note(format_args!("{happening:?}")),
            }
            self.handle_event(happening);
        }
    }

    fn note(&mut self, what: std::fmt::Arguments<'_>) {
        if let Some(digest) = &mut self.digest {
            digest.mix(self.now.as_nanos() as u64);
            digest.mix_text(what);
        }
    }

    fn advance(&mut self, to: Duration) {
        self.same_time_events = if to > self.now { 0 } else { self.same_time_events + 1 };
        self.now = self.now.max(to);
        if self.same_time_events > AT_ONCE_MAX {
            self.checkers.violated(self.now, Rule::Progress, "time stands still");
        }
    }

    fn handle_event(&mut self, happening: Happening) {
        match happening {
            Happening::Node(index, generation, input) => {
                if generation.is_none_or(|generation| generation == self.nodes[index].generation) {
                    self.deliver_input(index, input);
                }
            }
            Happening::Answer(index, attempt, answer) => self.answered(index, attempt, &answer),
            Happening::AttemptTimeout(index, (number, attempt)) => {
                self.end_attempt(index, (number, attempt), None);
                let router = &mut self.routers[index - self.options.nodes];
                let timeouts = &self.options.timeouts;
                let next = router.timed_out(self.now, timeouts, &mut self.checkers, number, attempt);
                self.schedule_retry(index, number, next);
            }
            Happening::Attempt(index, number) => self.attempt(index, number),
            Happening::Begin(index) => self.begin(index),
            Happening::Learn(index, claim) => self.routers[index - self.options.nodes].learn(&claim),
            Happening::Gossip => self.gossip(),
            Happening::Seeds(index, generation) => self.resolve_seeds(index, generation),
            Happening::Packet { from, to, packet } => self.router_packet(from, to, packet),
            Happening::Pull(joiner, generation, order) => self.pull(joiner, generation, order),
            Happening::Turn(index, generation) => {
                if generation == self.nodes[index].generation {
                    self.run_turn(index);
                }
            }
        }
    }

    fn after(&mut self, delay: Duration, happening: Happening) {
        self.queued += 1;
        self.queue.insert((self.now + delay, self.queued), happening);
    }

    // ---- nodes

    fn deliver_input(&mut self, index: ProcessIndex, input: Input) {
        let node = &mut self.nodes[index];
        if node.engine.is_none() {
            return;
        }
        if node.must_defer(&input) {
            if !node.defer(input, self.options.inbox_max) {
                self.tally.count("inbox full");
            }
            return;
        }
        if node.cpu.is_some() {
            return self.queue_for_turn(index, input);
        }
        self.handle(index, input);
        self.drive(index);
    }

    fn handle(&mut self, index: ProcessIndex, input: Input) {
        self.trace_input(index, &input);
        let world_now = self.now;
        let node = &mut self.nodes[index];
        let now = node.clock.at(world_now);
        let Some(engine) = &mut node.engine else { return };
        match input {
            Input::Message(envelope) => engine.handle_message(now, envelope),
            Input::Timer => {
                engine.handle_timeout(now);
                if let Some(member) = &mut node.member {
                    member.plane.handle_timeout(now);
                }
            }
            Input::Packet { from, packet } => self.take_packet(index, from, packet),
            Input::Claim(claim) => {
                let known = node.known_claims.entry(claim.partition).or_insert_with(|| claim.clone());
                if known.epoch < claim.epoch {
                    *known = claim.clone();
                }
                engine.handle_claim(now, claim);
            }
            Input::Wishes(number, _) if number < node.desired_version => {}
            Input::Wishes(number, desired_placement) => {
                node.desired_version = number;
                engine.handle_wishes(now, desired_placement);
            }
            Input::DiskFull(full) => {
                if full && !node.disk_full {
                    node.full_since = world_now;
                }
                node.disk_full = full;
                engine.handle_disk_full(now, full);
            }
            Input::Copy { order, progress, aside } => {
                let wanted = (order.partition, order.tag);
                if !node.imports.contains(&wanted) {
                    return;
                }
                if !matches!(progress, CopyProgress::Running { .. }) {
                    node.imports.remove(&wanted);
                }
                if let Some(aside) = aside {
                    node.disk.build_aside(wanted.0, wanted.1.clone(), aside);
                }
                engine.handle_copy(now, wanted.0, &wanted.1, progress);
            }
            Input::Steady => {
                engine.handle_disk_sick(now, false);
                self.command(index, Command::Impaired(None));
            }
            Input::Written(batches) => self.written(index, batches),
            Input::Ask(ask) => self.handle_request(index, ask),
            Input::SlowRead { .. } if world_now < node.lease_in_doubt_until => {}
            Input::SlowRead { ask, found } => {
                let answer = match node.admit_read(now, ask.partition, ask.epoch) {
                    Some(Admission::Serve) => Answer::Found(found),
                    Some(refused) => Answer::Refused(refused),
                    None => return,
                };
                self.reply(index, &ask, answer);
            }
        }
    }

    fn written(&mut self, index: ProcessIndex, batches: usize) {
        for _ in 0..batches {
            let node = &mut self.nodes[index];
            let done = match node.disk.finish() {
                Ok(Some(done)) => done,
                Ok(None) => break,
                Err(breach) => return self.report_breach(index, breach),
            };
            let now = node.clock.at(self.now);
            for application in &done.applications {
                self.checkers.applied(self.now, &node.owner, application);
            }
            let Some(engine) = &mut node.engine else { return };
            engine.handle_written(now, done.written);
        }
        self.nodes[index].disk_busy = false;
    }

    fn report_breach(&mut self, index: ProcessIndex, breach: Breach) {
        let what = format!("{}: {}", show(&self.nodes[index].owner), breach.0);
        self.checkers.violated(self.now, Rule::DiskContract, what);
    }

    fn handle_request(&mut self, index: ProcessIndex, ask: Ask) {
        let is_slow = self.rng.chance(150_000) && self.limited_work.is_none();
        let slow = is_slow.then(|| self.rng.time(Duration::ZERO, self.options.timeouts.attempt));
        let node = &mut self.nodes[index];
        let now = node.clock.at(self.now);
        let Some(engine) = &mut node.engine else { return };
        let answer = match ask.wanted {
            Wanted::Write(action) => {
                let payload = self.payload(action);
                let node = &mut self.nodes[index];
                let Ask { partition, epoch, request, .. } = ask;
                let token = node.token();
                node.open_writes.insert(token, ask);
                let Some(engine) = &mut node.engine else { return };
                return engine.write(now, WriteRequest { partition, epoch, request, payload }, token);
            }
            Wanted::Read(key) => match node.admit_read(now, ask.partition, ask.epoch) {
                None => return,
                Some(Admission::Serve) => {
                    let (found, seen) = node.disk.store().read(ask.partition, key);
                    if self.now < node.lease_in_doubt_until {
                        // A plain read at the primary may return a stale state here, but a read that a majority
                        // confirms may not (docs/internals/replication.md).
                        let is_stale = seen.seq < self.checkers.acknowledged_by(ask.partition, ask.began);
                        self.tally.count(if is_stale { "stale read in doubt" } else { "read in doubt" });
                        let (partition, epoch, token) = (ask.partition, ask.epoch, node.token());
                        node.unconfirmed_reads.insert(token, (ask, found, seen));
                        let Some(engine) = &mut node.engine else { return };
                        return engine.confirm_read(now, partition, epoch, token);
                    }
                    self.checkers.read(self.now, ask.partition, ask.began, &node.owner, seen);
                    if let Some(delay) = slow {
                        let generation = node.generation;
                        self.after(
                            delay,
                            Happening::Node(index, Some(generation), Input::SlowRead { ask, found }),
                        );
                        return;
                    }
                    Answer::Found(found)
                }
                Some(refused) => {
                    if let Some(engine) = &mut node.engine {
                        engine.handle_waiting_request(now, ask.partition);
                    }
                    Answer::Refused(refused)
                }
            },
            Wanted::ReadAny(key) => match engine.admit_any_read(now, ask.partition, ask.epoch) {
                // Every second operation of a router belongs to the router's client with a session.
                Ok(_)
                    if ask.operation.is_multiple_of(2)
                        && engine.visible(ask.partition).is_some_and(|visible| {
                            !self.sessions.admit(ask.router, ask.partition, visible)
                        }) =>
                {
                    self.tally.count("owner behind a session");
                    Answer::Refused(Admission::Wait(None))
                }
                Ok(staleness) => {
                    let visible = engine.visible(ask.partition);
                    let (found, seen) = node.disk.store().read(ask.partition, key);
                    if let Some(visible) = visible.filter(|_| ask.operation.is_multiple_of(2)) {
                        let newer = self.sessions.read(ask.router, ask.partition, visible, seen);
                        self.checkers.session_read(self.now, &node.owner, seen, newer);
                    }
                    // The staleness is converted to world time for the slowest clock that the node may have.
                    let stretched = staleness * 1_000_000 / (1_000_000 - self.options.drift_ppm);
                    let bound = self.now.saturating_sub(stretched + node.time_missed);
                    self.checkers.any_read(self.now, ask.partition, bound, &node.owner, seen);
                    Answer::Found(found)
                }
                Err(refused) => Answer::Refused(refused),
            },
        };
        self.reply(index, &ask, answer);
    }

    fn reply(&mut self, index: ProcessIndex, ask: &Ask, answer: Answer) {
        if self.nodes[index].slow {
            return self.queue_outgoing(index, Outgoing::Answer(Box::new(ask.clone()), answer));
        }
        // Replies use connections, like requests: they may be lost or late, but are not duplicated.
        if let Some(delay) = self.network.send(&mut self.rng, index, ask.router)[0] {
            self.after(delay, Happening::Answer(ask.router, (ask.operation, ask.attempt), answer));
        }
    }

    /// Handles all output of a node's process.
    fn drive(&mut self, index: ProcessIndex) {
        loop {
            self.drive_engine(index);
            // Output of the control plane may be input for the engine, so the loop continues until there is none.
            if !self.drive_plane(index) {
                break;
            }
        }
        self.schedule_disk(index);
        self.set_timer(index);
    }

    fn drive_engine(&mut self, index: ProcessIndex) {
        self.nodes[index].take_permits();
        if self.nodes[index].cpu.as_ref().is_some_and(LimitedCpu::is_in_turn) {
            return;
        }
        loop {
            let Some(engine) = &mut self.nodes[index].engine else { return };
            if let Some(batch) = engine.poll_disk() {
                self.spend_steps(index, batch.ops.len() * DISK_CHANGE_STEPS);
                self.nodes[index].disk.submit(batch);
            } else if let Some(envelope) = engine.poll_transmit() {
                self.spend_steps(index, 1);
                self.transmit(index, envelope);
            } else if let Some(reply) = engine.poll_reply() {
                self.outcome(index, reply);
            } else if let Some((token, admission)) = engine.poll_confirmed() {
                self.confirmed(index, token, admission);
            } else if let Some(event) = engine.poll_event() {
                self.event(index, event);
            } else {
                break;
            }
        }
    }

    /// Handles the result of a confirmed read.
    fn confirmed(&mut self, index: ProcessIndex, token: Token, admission: Admission) {
        let node = &mut self.nodes[index];
        let Some((ask, found, seen)) = node.unconfirmed_reads.remove(&token) else { return };
        let answer = if admission == Admission::Serve {
            self.tally.count("confirmed read");
            self.checkers.read(self.now, ask.partition, ask.began, &node.owner, seen);
            Answer::Found(found)
        } else {
            Answer::Refused(admission)
        };
        self.reply(index, &ask, answer);
    }

    pub(crate) fn schedule_disk(&mut self, index: ProcessIndex) {
        let node = &mut self.nodes[index];
        let pending = node.disk.pending();
        if pending == 0 || node.disk_busy {
            return;
        }
        node.disk_busy = true;
        let generation = node.generation;
        let batches = 1 + self.rng.below(pending);
        let delay = self.rng.time(Duration::ZERO, self.options.disk_delay_max);
        self.after(delay, Happening::Node(index, Some(generation), Input::Written(batches)));
    }

    fn set_timer(&mut self, index: ProcessIndex) {
        let delay = self.rng.time(Duration::ZERO, self.options.timer_late_max);
        let node = &mut self.nodes[index];
        let engine = match &node.cpu {
            Some(cpu) if cpu.is_in_turn() => None,
            _ => node.engine.as_ref().and_then(|engine| engine.poll_timeout()),
        };
        let plane = node.member.as_ref().and_then(|member| member.plane.poll_timeout());
        let due = [engine, plane].into_iter().flatten().min();
        if node.timer.map(|(due, _)| due) != due || node.timer.is_some_and(|(_, at)| at <= self.now) {
            node.timer = due.map(|due| (due, (node.clock.when(due) + delay).max(self.now)));
        }
    }

    fn transmit(&mut self, from: ProcessIndex, envelope: Envelope) {
        self.trace(|_| format!("      {}", show_message(&envelope)));
        let Some(to) = place_of(&envelope.to.node).filter(|to| *to < self.nodes.len()) else { return };
        self.tally.count("message");
        if self.held_links.contains(&(from, to)) {
            return self.held.push(envelope);
        }
        if self.nodes[from].slow {
            return self.queue_outgoing(from, Outgoing::Message(to, envelope));
        }
        self.send(from, to, envelope);
    }

    /// Sends a message.
    pub fn send(&mut self, from: ProcessIndex, to: ProcessIndex, envelope: Envelope) {
        let [first, second] = self.network.send(&mut self.rng, from, to);
        if let Some(delay) = second {
            self.after(delay, Happening::Node(to, None, Input::Message(envelope.clone())));
        }
        if let Some(delay) = first {
            let delay = self.link_delay((from, to), &envelope.message, delay);
            self.after(delay, Happening::Node(to, None, Input::Message(envelope)));
        }
    }

    fn outcome(&mut self, index: ProcessIndex, reply: Reply) {
        let Some(ask) = self.nodes[index].open_writes.remove(&reply.token) else {
            let what = format!("{:?} of {} is answered twice", reply.token, show(&self.nodes[index].owner));
            return self.checkers.violated(self.now, Rule::EveryWriteAnswered, what);
        };
        self.trace(|_| {
            format!("      answers write {} of router {}: {:?}", ask.operation, ask.router, reply.outcome)
        });
        let answer = match reply.outcome {
            WriteOutcome::Applied { result, .. } if result.is_empty() => Answer::Acknowledged,
            WriteOutcome::Applied { result, .. } => {
                let Some(verdict) = Verdict::decode(&result) else {
                    return self.checkers.violated(
                        self.now,
                        Rule::OneLog,
                        "the result of a write cannot be decoded",
                    );
                };
                if let Wanted::Write(action) = ask.wanted {
                    self.checkers.answered(self.now, ask.partition, verdict, action.value);
                }
                self.checkers.acknowledges(self.now, ask.partition, ask.epoch, &self.nodes[index].owner);
                let engine = self.nodes[index].engine.as_ref();
                if let Some(visible) = engine.and_then(|engine| engine.visible(ask.partition)) {
                    self.sessions.record_write(ask.router, ask.partition, visible);
                }
                Answer::Written(verdict)
            }
            WriteOutcome::NotServed(admission) => {
                if admission == Admission::DiskFull {
                    self.refused_for_space(index, ask.partition);
                }
                Answer::Refused(admission)
            }
            WriteOutcome::Unknown => Answer::Unknown,
        };
        self.reply(index, &ask, answer);
    }

    /// Handles a write that was refused because of a full disk. If a majority of the owners has free space, such a
    /// refusal is correct only for a short time after the disk became full.
    fn refused_for_space(&mut self, index: ProcessIndex, partition: Partition) {
        self.tally.count("write refused because of a full disk");
        let node = &self.nodes[index];
        let Some(claim) = node.engine.as_ref().and_then(|engine| engine.claim(partition)) else { return };
        let with_space = claim.owners.iter().filter(|owner| {
            let other = place_of(&owner.node).and_then(|at| self.nodes.get(at));
            other.is_some_and(|other| {
                other.owner == **owner && other.is_awake() && !other.slow && !other.disk_full
            })
        });
        let (with_space, majority) = (with_space.count(), claim.majority());
        let owners = show_claim(claim);
        if self.options.cluster.is_some() && with_space >= majority {
            let full_for = self.now.saturating_sub(node.full_since);
            self.checkers.refused_for_space(self.now, full_for, &owners);
        }
    }

    fn event(&mut self, index: ProcessIndex, event: Event) {
        self.trace(|_| format!("      {event:?}"));
        match event {
            Event::Decided(claim) => {
                self.checkers.decided(self.now, &claim);
                if self.options.cluster.is_some() {
                    return self.command(index, Command::Announce(claim));
                }
                let known =
                    self.nodes[index].known_claims.entry(claim.partition).or_insert_with(|| claim.clone());
                if known.epoch < claim.epoch {
                    *known = claim;
                }
            }
            Event::Import(order) => self.import(index, order),
            Event::CancelImport(order) => {
                self.tally.count("import cancelled");
                let node = &mut self.nodes[index];
                node.imports.remove(&(order.partition, order.tag.clone()));
                node.disk.discard_aside(order.partition, &order.tag);
            }
            Event::Serving { partition, epoch } => {
                self.tally.count("primary starts to serve");
                let node = &self.nodes[index];
                let engine = node.engine.as_ref();
                let status = engine.and_then(|it| it.partition(partition));
                let last = status.map_or(Position::ZERO, |status| status.last);
                self.checkers.serves(self.now, partition, epoch, &node.owner, last);
                let source = EpochSource { index, generation: node.generation, what: Follows::Claim };
                // With a limited CPU, the engine may have installed a later claim before the event is taken.
                let followed = engine.and_then(|it| it.claim(partition)).map_or(epoch, |claim| claim.epoch);
                self.checkers.follows(self.now, source, partition, followed);
            }
            Event::Deposed { .. } => self.tally.count("deposed"),
            Event::Takeover { .. } => self.tally.count("takeover"),
            Event::Move(progress) => self.tally.count(match progress.phase {
                MovePhase::Preparing => "move prepared",
                MovePhase::Copying => "move copies",
                MovePhase::Fenced => "move fenced",
                MovePhase::Proposed => "move proposed",
                MovePhase::Committed => "move committed",
                MovePhase::Aborted => "move aborted",
            }),
            // No scenario forces a claim. The checkers do not cover forced claims, because they are made without a
            // majority.
            Event::Forced(_) => self.tally.count("forced"),
            Event::StoreSetBack { owner, .. } => {
                let what = format!("{} is said to have lost entries, and no disk was set back", show(&owner));
                self.checkers.violated(self.now, Rule::Alarm, what);
            }
            Event::Alarm { known, other } => {
                let what = format!("{} and {}", show_claim(&known), show_claim(&other));
                self.checkers.violated(self.now, Rule::Alarm, what);
            }
        }
    }

    // ---- trace

    /// Writes a line to the trace, if there is one.
    pub fn trace(&self, what: impl FnOnce(&Self) -> String) {
        let now = self.now.as_secs_f64() * 1_000.0;
        self.options.trace.write(|| format!("{now:>12.3} ms  {}", what(self)));
    }

    fn trace_input(&self, index: ProcessIndex, input: &Input) {
        self.trace(|world| {
            let what = match input {
                Input::Message(envelope) => format!("gets {}", show_message(envelope)),
                Input::Claim(claim) => format!("receives {}", show_claim(claim)),
                Input::Ask(ask) => format!(
                    "receives the request {:?} at e{} (operation {} of router {}, attempt {})",
                    ask.wanted, ask.epoch, ask.operation, ask.router, ask.attempt
                ),
                Input::Wishes(_, desired_placement) => {
                    let owners = desired_placement.owners.values();
                    let owners: Vec<Vec<String>> =
                        owners.map(|owners| owners.iter().map(show).collect()).collect();
                    format!(
                        "receives the desired owners {owners:?}, paused {}, stopping {}",
                        desired_placement.paused, desired_placement.stopping
                    )
                }
                other => format!("{other:?}"),
            };
            format!("{} {what}", show(&world.nodes[index].owner))
        });
    }
}

fn random_clock(rng: &mut Rng, now: Duration, options: &WorldOptions) -> Clock {
    let drift = i64::from(options.drift_ppm);
    let off = rng.between(0, 2 * drift as u64) as i64 - drift;
    // Clocks with the largest drift cause the most errors, so half of the clocks have it.
    let off = if rng.chance(500_000) { off.signum() * drift } else { off };
    let local_time = rng.time(CLOCK_MIN, 2 * CLOCK_MIN);
    Clock::new(now, local_time, off as i32)
}

#[cfg(test)]
mod tests;
