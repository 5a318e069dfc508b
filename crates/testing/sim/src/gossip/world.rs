//! The processes of a gossip group, their packets in flight, and the event queue.
//!
//! *Cost*: O(log n) for an event. Only faults, starts, ends and the periodic checks look at all members; packets and
//! timers do not.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::time::Duration;

use ringway_gossip::{DATAGRAM_BYTES_MAX, STREAM_BYTES_MAX};

use super::checkers::MembershipCheckers;
use super::history::{LoggedEvent, RunLog};
use super::links::{LinkConditions, Links};
use super::member::{
    Evidence, GossipPacket, Member, MemberIndex, MemberOutput, MemberStart, Note, Settings, Via,
};
use super::meters::{Meters, Metric};
use super::views::Views;
use crate::clock::Clock;
use crate::rng::Rng;

/// Initial world time. It is large, so that no clock starts near zero.
const BEGINNING: Duration = Duration::from_secs(1_000);
/// Time after which a joining member repeats an unanswered request.
const JOIN_RETRY_AFTER: Duration = Duration::from_secs(1);
/// Number of members that a joining member contacts.
const SEEDS: usize = 3;
/// Time between two checks of all views, which some figures need.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// Approximate number of observers whose evidence is checked. For each observer, the evidence about equally many
/// members is checked.
const OBSERVERS_CHECKED: usize = 8;
/// Maximum number of packets that a slow member holds back; further ones are lost.
const OUTBOX_MAX: usize = 4_096;
/// Maximum number of packets that one call into a member may produce: the limit of its output queue.
const CALL_PACKETS_MAX: usize = 65_536;

/// Options of a world.
#[derive(Debug, Clone)]
pub struct MembershipWorldOptions {
    /// The seed of all randomness.
    pub seed: u64,
    /// Largest number of members.
    pub members_max: usize,
    /// The initial network conditions.
    pub conditions: LinkConditions,
    /// Largest drift of a clock, in parts per million.
    pub drift_ppm: u64,
    /// Maximum number of packets that wait for a member that does not receive; further ones are lost.
    pub inbox_max: usize,
    /// Options of all members.
    pub settings: Settings,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Due {
    Packet(u32),
    Timer(MemberIndex),
    Wake(MemberIndex),
    JoinAgain(MemberIndex, u32),
    Look,
}

/// Why a process does not receive, and until when.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Blocked {
    /// The process neither receives nor sends, while its timers run.
    Slow(Duration),
    /// The process is paused.
    Paused(Duration),
}

#[derive(Debug)]
struct Process {
    core: Option<Member>,
    /// The restart count that the disk holds.
    stored_generation: u64,
    /// Number of starts. An event for an earlier start of the process is ignored.
    starts: u32,
    clock: Clock,
    blocked: Option<Blocked>,
    inbox: VecDeque<GossipPacket>,
    outbox: VecDeque<GossipPacket>,
    timer_at: Option<Duration>,
    joining: bool,
    sent_bytes: u64,
}

/// A simulated gossip group.
pub struct MembershipWorld {
    /// The current time.
    pub now: Duration,
    /// The network.
    pub links: Links,
    /// Which members consider which others alive.
    pub views: Views,
    /// Measurements.
    pub meters: Meters,
    /// The checkers of this run.
    pub checkers: MembershipCheckers,
    /// Digest, trace and timeline of the run.
    pub history: RunLog,
    setup: MembershipWorldOptions,
    processes: Vec<Process>,
    queue: BinaryHeap<Reverse<(Duration, u64, Due)>>,
    queued: u64,
    in_flight: Vec<Option<GossipPacket>>,
    free_slots: Vec<u32>,
    rng: Rng,
    records: usize,
    out: MemberOutput,
    inbox_dropped: u64,
    checks: u64,
}

impl MembershipWorld {
    /// Creates a world without running members.
    #[must_use]
    pub fn new(setup: MembershipWorldOptions) -> Self {
        let mut rng = Rng::new(setup.seed);
        let drift = setup.drift_ppm;
        let processes = (0..setup.members_max).map(|_| {
            let local_time = BEGINNING + rng.time(Duration::ZERO, Duration::from_secs(1_000));
            let drift_ppm = rng.between(0, 2 * drift) as i32 - drift as i32;
            Process {
                core: None,
                stored_generation: 0,
                starts: 0,
                clock: Clock::new(BEGINNING, local_time, drift_ppm),
                blocked: None,
                inbox: VecDeque::new(),
                outbox: VecDeque::new(),
                timer_at: None,
                joining: false,
                sent_bytes: 0,
            }
        });
        let processes: Vec<_> = processes.collect();
        let mut world = Self {
            now: BEGINNING,
            links: Links::new(setup.members_max, setup.conditions),
            views: Views::new(setup.members_max),
            meters: Meters::default(),
            checkers: MembershipCheckers::new(setup.members_max),
            history: RunLog::default(),
            processes,
            queue: BinaryHeap::new(),
            queued: 0,
            in_flight: Vec::new(),
            free_slots: Vec::new(),
            rng,
            records: 0,
            out: MemberOutput::default(),
            inbox_dropped: 0,
            checks: 0,
            setup,
        };
        world.schedule(BEGINNING + CHECK_INTERVAL, Due::Look);
        world
    }

    /// Starts the founders, which already know each other and this many records.
    pub(crate) fn form_group(&mut self, members: usize, records: usize, record_bytes: usize) {
        let roster = Member::roster(members, records, record_bytes);
        self.records = records;
        let founders = 0..members as MemberIndex;
        founders.clone().for_each(|index| self.create(index));
        for index in founders {
            self.call(index, |core, now, out| core.settle(now, &roster, out));
        }
    }

    /// Starts a process that then joins the group. With `disk`, the process knows its restart count; otherwise it uses
    /// the seconds of its clock.
    pub fn start(&mut self, index: MemberIndex, disk: bool) {
        let process = &mut self.processes[index as usize];
        if !disk {
            process.stored_generation = process.clock.at(self.now).as_secs();
        }
        self.create(index);
        self.processes[index as usize].joining = true;
        self.request_join(index);
    }

    /// Bytes of all packets that a process has sent.
    #[must_use]
    pub fn sent_bytes(&self, index: MemberIndex) -> u64 {
        self.processes[index as usize].sent_bytes
    }

    /// Bytes of all packets that all processes have sent.
    #[must_use]
    pub(crate) fn sent_bytes_of_all(&self) -> u64 {
        self.processes.iter().map(|process| process.sent_bytes).sum()
    }

    /// Number of packets that were lost in full inboxes.
    #[must_use]
    pub(crate) fn inbox_dropped(&self) -> u64 {
        self.inbox_dropped
    }

    /// The current restart count of a process, or the last one if it is down.
    #[must_use]
    pub fn generation(&self, index: MemberIndex) -> u64 {
        let process = &self.processes[index as usize];
        process.core.as_ref().map_or(process.stored_generation, Member::generation)
    }

    /// A member, while its process runs.
    #[must_use]
    pub fn member(&self, index: MemberIndex) -> Option<&Member> {
        self.processes[index as usize].core.as_ref()
    }

    /// What `observer` believes about `subject`.
    #[must_use]
    pub fn evidence(&self, observer: MemberIndex, subject: MemberIndex) -> Option<Evidence> {
        self.member(observer)?.evidence(subject)
    }

    /// All running processes.
    pub fn up(&self) -> impl Iterator<Item = MemberIndex> {
        (0..self.setup.members_max as MemberIndex).filter(|index| self.views.is_up(*index))
    }

    /// By member: whether its process runs without any fault.
    #[must_use]
    pub fn healthy(&self) -> Vec<bool> {
        (0..self.setup.members_max as MemberIndex)
            .map(|index| self.views.is_up(index) && self.checkers.is_healthy(index))
            .collect()
    }

    /// Crashes a process.
    pub fn kill(&mut self, index: MemberIndex) {
        let process = &mut self.processes[index as usize];
        let Some(core) = process.core.take() else { return };
        // A member stores its restart count on disk.
        process.stored_generation = process.stored_generation.max(core.generation());
        self.checkers.check_bound(
            self.now,
            index,
            "items dropped at its own limits",
            core.overflowed() as usize,
            0,
        );
        process.inbox.clear();
        process.outbox.clear();
        (process.timer_at, process.joining) = (None, false);
        if process.blocked.take().is_some() {
            self.checkers.fault_ended(self.now, index);
        }
        self.history.log(self.now, LoggedEvent::Ended(index));
        self.checkers.fault_began(self.now, index);
        self.checkers.forget_observer(index);
        self.views.stop(index);
        self.meters.stopped(index);
    }

    /// Makes a member slow: it neither receives nor sends for a while, and its timers run on.
    pub(crate) fn slow_down(&mut self, index: MemberIndex, time: Duration) {
        let until = self.now + time;
        self.history.log(self.now, LoggedEvent::Slow(index, until));
        self.block(index, until, Blocked::Slow(until));
    }

    /// Pauses a process for a while.
    pub fn pause(&mut self, index: MemberIndex, time: Duration) {
        let until = self.now + time;
        self.history.log(self.now, LoggedEvent::Paused(index, until));
        self.block(index, until, Blocked::Paused(until));
    }

    /// Sets a record at one member.
    pub fn set_record(&mut self, index: MemberIndex, key: u32, version: u64, bytes: usize) {
        self.records = self.records.max(key as usize + 1);
        self.call(index, |core, now, out| core.set_record(now, key, version, bytes, out));
    }

    /// Distributes these encryption keys from one member. The keys are given by their numbers, and the first one is the
    /// one that encrypts.
    pub(crate) fn set_keys(&mut self, index: MemberIndex, version: u64, keys: &[u8]) {
        self.history.log(self.now, LoggedEvent::Keys(index, version));
        self.records = self.records.max(1);
        self.call(index, |core, now, out| core.set_keys(now, version, keys, out));
    }

    /// Lets a member leave the group.
    pub fn leave(&mut self, index: MemberIndex) {
        self.call(index, Member::leave);
    }

    /// Runs until `end`.
    pub fn run_until(&mut self, end: Duration) {
        while let Some(Reverse((at, _, due))) = self.queue.peek().copied().filter(|it| it.0.0 <= end) {
            self.queue.pop();
            self.now = at;
            match due {
                Due::Packet(at) => self.arrive(at),
                Due::Timer(index) => self.on_timer(index),
                Due::Wake(index) => self.wake(index),
                Due::JoinAgain(index, starts) => {
                    let process = &self.processes[index as usize];
                    if process.joining && process.starts == starts {
                        self.request_join(index);
                    }
                }
                Due::Look => self.check(),
            }
        }
        self.now = end;
    }

    fn schedule(&mut self, at: Duration, due: Due) {
        self.queued += 1;
        self.queue.push(Reverse((at, self.queued, due)));
    }

    fn create(&mut self, index: MemberIndex) {
        let seed = self.rng.next_u64();
        let process = &mut self.processes[index as usize];
        let generation = process.stored_generation + 1;
        process.starts += 1;
        let now = process.clock.at(self.now);
        let (members, settings) = (self.setup.members_max, &self.setup.settings);
        process.core = Some(Member::new(&MemberStart { index, generation, members, seed, now, settings }));
        self.history.log(self.now, LoggedEvent::Started(index, generation));
        self.checkers.fault_ended(self.now, index);
        self.views.start(index);
        self.arm(index);
    }

    /// Sends a join request to some running members.
    fn request_join(&mut self, index: MemberIndex) {
        let mut up: Vec<MemberIndex> = self.up().filter(|it| *it != index).collect();
        let seeds = SEEDS.min(up.len());
        for at in 0..seeds {
            let other = at + self.rng.below(up.len() - at);
            up.swap(at, other);
        }
        up.truncate(seeds);
        self.call(index, |core, now, out| core.join(now, &up, out));
        let starts = self.processes[index as usize].starts;
        self.schedule(self.now + JOIN_RETRY_AFTER, Due::JoinAgain(index, starts));
    }

    fn block(&mut self, index: MemberIndex, until: Duration, blocked: Blocked) {
        let process = &mut self.processes[index as usize];
        if process.core.is_none() {
            return;
        }
        if process.blocked.replace(blocked).is_none() {
            self.checkers.fault_began(self.now, index);
        }
        self.schedule(until, Due::Wake(index));
    }

    /// Ends the slowness or the pause of a process. Its queued packets are delivered before its timers fire, as in
    /// the production driver.
    fn wake(&mut self, index: MemberIndex) {
        let process = &mut self.processes[index as usize];
        match process.blocked {
            Some(Blocked::Slow(until) | Blocked::Paused(until)) if until == self.now => {}
            _ => return,
        }
        process.blocked = None;
        let inbox = std::mem::take(&mut process.inbox);
        let outbox = std::mem::take(&mut process.outbox);
        self.checkers.fault_ended(self.now, index);
        outbox.into_iter().for_each(|packet| self.transmit(packet));
        inbox.into_iter().for_each(|packet| self.deliver(packet));
        self.arm(index);
    }

    fn on_timer(&mut self, index: MemberIndex) {
        let process = &mut self.processes[index as usize];
        if process.timer_at != Some(self.now) {
            return;
        }
        process.timer_at = None;
        if matches!(process.blocked, Some(Blocked::Paused(_))) {
            return;
        }
        let now = process.clock.at(self.now);
        if process.core.as_ref().and_then(Member::timeout).is_some_and(|due| due <= now) {
            self.call(index, Member::handle_timeout);
        } else {
            self.arm(index);
        }
    }

    /// Schedules the next timeout. A timeout that was postponed meanwhile fires once without effect.
    fn arm(&mut self, index: MemberIndex) {
        let process = &mut self.processes[index as usize];
        let Some(due) = process.core.as_ref().and_then(Member::timeout) else { return };
        let at = process.clock.when(due).max(self.now);
        if process.timer_at.is_none_or(|timer_at| at < timer_at) {
            process.timer_at = Some(at);
            self.schedule(at, Due::Timer(index));
        }
    }

    fn arrive(&mut self, at: u32) {
        let Some(packet) = self.in_flight[at as usize].take() else { return };
        self.free_slots.push(at);
        let process = &mut self.processes[packet.to as usize];
        if process.blocked.is_some() {
            if process.inbox.len() < self.setup.inbox_max {
                process.inbox.push_back(packet);
            } else {
                self.inbox_dropped += 1;
            }
            let (to, inbox_size) = (process.inbox.back().map_or(0, |it| it.to), process.inbox.len());
            self.checkers.check_bound(self.now, to, "inbox", inbox_size, self.setup.inbox_max);
            return;
        }
        self.deliver(packet);
    }

    fn deliver(&mut self, packet: GossipPacket) {
        if self.processes[packet.to as usize].core.is_some() {
            self.history.delivered(self.now, &packet);
            self.call(packet.to, |core, now, out| core.handle(now, &packet, out));
        }
    }

    /// Calls into a member, and handles the packets and notes that it produces.
    fn call(&mut self, index: MemberIndex, action: impl FnOnce(&mut Member, Duration, &mut MemberOutput)) {
        let process = &mut self.processes[index as usize];
        let Some(core) = process.core.as_mut() else { return };
        let now = process.clock.at(self.now);
        let mut out = std::mem::take(&mut self.out);
        action(core, now, &mut out);
        self.checkers.check_bound(
            self.now,
            index,
            "messages of one call",
            out.packets.len(),
            CALL_PACKETS_MAX,
        );
        out.notes.drain(..).for_each(|note| self.on_note(index, note));
        out.packets
            .drain(..)
            .for_each(|(to, via, bytes)| self.send(GossipPacket { from: index, to, via, bytes }));
        self.out = out;
        self.arm(index);
    }

    fn on_note(&mut self, index: MemberIndex, note: Note) {
        self.history.log(self.now, LoggedEvent::Said(index, note));
        self.checkers.on_note(self.now, index, note);
        self.meters.on_note(self.now, index, note);
        match note {
            Note::Up { index: subject, .. } => self.views.set(index, subject, true),
            Note::Suspect(subject) | Note::Left(subject) => self.views.set(index, subject, false),
            Note::Dead(subject) => {
                self.views.set(index, subject, false);
                if self.views.is_up(subject) {
                    self.meters.add(Metric::LivingDeclared, 1.0);
                }
            }
            Note::Synced => self.processes[index as usize].joining = false,
            Note::Expired(_) | Note::Record { .. } => {}
        }
    }

    fn send(&mut self, packet: GossipPacket) {
        let max = if packet.via == Via::Datagram { DATAGRAM_BYTES_MAX } else { STREAM_BYTES_MAX };
        self.checkers.check_bound(self.now, packet.from, "bytes of a message", packet.bytes.len(), max);
        let process = &mut self.processes[packet.from as usize];
        if process.blocked.is_some() {
            if process.outbox.len() < OUTBOX_MAX {
                process.outbox.push_back(packet);
            }
            return;
        }
        self.transmit(packet);
    }

    fn transmit(&mut self, packet: GossipPacket) {
        self.processes[packet.from as usize].sent_bytes += packet.bytes.len() as u64;
        let [first, second] = self.links.send(&mut self.rng, packet.from, packet.to, packet.via);
        if let Some(delay) = second {
            self.schedule_packet(delay, packet.clone());
        }
        if let Some(delay) = first {
            self.schedule_packet(delay, packet);
        }
    }

    fn schedule_packet(&mut self, delay: Duration, packet: GossipPacket) {
        let at = match self.free_slots.pop() {
            Some(at) => {
                self.in_flight[at as usize] = Some(packet);
                at
            }
            None => {
                self.in_flight.push(Some(packet));
                self.in_flight.len() as u32 - 1
            }
        };
        self.schedule(self.now + delay, Due::Packet(at));
    }

    /// Periodic checks: figures that need all views, joining members, and once a second a sample of the evidence.
    fn check(&mut self) {
        self.schedule(self.now + CHECK_INTERVAL, Due::Look);
        let processes = &self.processes;
        let settling = self.meters.is_settling();
        self.meters.sample(self.now, &self.views, |index| processes[index as usize].sent_bytes);
        if settling && !self.meters.is_settling() {
            self.history.timeline.add(self.now, "every member considers exactly the running members alive");
        }
        for index in self.meters.joining() {
            let has_records = |core: &Member| core.records() >= self.records;
            if self.views.is_complete(index) && self.member(index).is_some_and(has_records) {
                self.meters.caught_up(self.now, index);
            }
        }
        self.checks += 1;
        if self.checks.is_multiple_of(50) {
            self.check_evidence();
        }
    }

    fn check_evidence(&mut self) {
        let step = (self.setup.members_max / OBSERVERS_CHECKED).max(1);
        let observers: Vec<MemberIndex> = (0..self.setup.members_max as MemberIndex).step_by(step).collect();
        for observer in observers.iter().copied() {
            for subject in observers.iter().map(|it| (it + 1) % self.setup.members_max as MemberIndex) {
                if let Some(evidence) = self.evidence(observer, subject).filter(|_| observer != subject) {
                    self.checkers.check_evidence(self.now, observer, subject, evidence);
                }
            }
        }
    }

    /// Number of different states among running members; 1 when all agree or the protocol has no state hash.
    #[must_use]
    pub fn states(&self) -> usize {
        let mut states: Vec<u64> = self.up().filter_map(|it| Some(self.member(it)?.state_hash())).collect();
        states.sort_unstable();
        states.dedup();
        states.len().max(1)
    }

    /// Checks that no running member has dropped anything at one of its bounds.
    pub(crate) fn check_bounds(&mut self) {
        for index in self.up().collect::<Vec<_>>() {
            let dropped = self.member(index).map_or(0, Member::overflowed);
            self.checkers.check_bound(self.now, index, "items dropped at its limits", dropped as usize, 0);
        }
    }
}
