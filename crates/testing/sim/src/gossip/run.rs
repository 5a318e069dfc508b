//! Plays one membership scenario.

use std::collections::BTreeMap;
use std::time::Duration;

use super::burst::{self, BurstMeter};
use super::checkers::{MembershipRule, MembershipViolation};
use super::history::LoggedEvent;
use super::member::{Member, MemberIndex, Settings, keyring_of};
use super::meters::{Metric, Samples};
use super::mixture;
use super::scenario::{MembershipAction, MembershipScenario, MembershipTarget};
use super::world::{MembershipWorld, MembershipWorldOptions};
use crate::rng::Rng;
use crate::story::Timeline;
use crate::trace::Trace;

/// Time before the first action. Every member has probed others and exchanged its state once by then.
const WARM_UP: Duration = Duration::from_secs(12);
/// Time from when a member leaves the group to the end of its process.
const GOODBYE: Duration = Duration::from_secs(2);

/// Options of a run.
#[derive(Debug, Clone)]
pub struct Options {
    /// The seed of all randomness.
    pub seed: u64,
    /// Number of members.
    pub nodes: usize,
    /// Whether the expiry gate is on. A test turns it off to show that it is needed.
    pub expiry_gate: bool,
    /// Destination of the trace.
    pub trace: Trace,
}

impl Options {
    /// Default options with this seed and number of members.
    #[must_use]
    pub fn new(seed: u64, nodes: usize) -> Self {
        Self { seed, nodes, expiry_gate: true, trace: Trace::Off }
    }
}

/// The result of a run.
#[derive(Debug, Clone, PartialEq)]
pub struct MembershipOutcome {
    /// Digest of all events. It is equal for two runs exactly when they had the same events.
    pub digest: u64,
    /// Number of events.
    pub events: u64,
    /// All measured samples.
    pub samples: Samples,
    /// The first violation.
    pub violation: Option<MembershipViolation>,
    /// The last events.
    pub last: Vec<String>,
    /// The timeline.
    pub timeline: Timeline,
    /// Virtual time that passed.
    pub lasted: Duration,
    /// Counts by name.
    pub counts: BTreeMap<&'static str, u64>,
}

/// Plays a scenario.
///
/// # Panics
/// There are fewer than 8 members, or fewer than two besides the scenario's late joiners.
#[must_use]
pub fn run(scenario: &MembershipScenario, options: &Options) -> MembershipOutcome {
    let nodes = options.nodes;
    assert!(nodes >= 8 && nodes > scenario.joiners + 1, "{}: {nodes} members are too few", scenario.name);
    let settings = Settings { sealed: scenario.sealed, expiry_gate: options.expiry_gate };
    let setup = MembershipWorldOptions {
        seed: options.seed,
        members_max: nodes,
        conditions: super::links::FAIR,
        drift_ppm: scenario.drift_ppm,
        inbox_max: scenario.inbox_max,
        settings,
    };
    let mut world: MembershipWorld = MembershipWorld::new(setup);
    world.history.trace = options.trace.clone();
    world.checkers.allow_recovery_delay(scenario.recovery_delay);
    let founders = nodes - scenario.joiners;
    world.history.timeline.add(world.now, format!("{founders} members have known each other for long"));
    let records = scenario.record_bytes.map_or(0, |_| founders);
    world.form_group(founders, records, scenario.record_bytes.unwrap_or(0));
    world.run_until(world.now + WARM_UP);
    world.links.conditions = scenario.conditions;
    let start = world.now;
    let mut stage = MembershipScenarioRun {
        start,
        // A separate stream of randomness, so that the faults do not depend on the number of packets sent before.
        rng: Rng::new(options.seed ^ 0x5ce0_a210),
        steps: BTreeMap::new(),
        planned: 0,
        last_targets: Vec::new(),
        cut_off: Vec::new(),
        next_place: founders as MemberIndex,
        next_key: records as u32,
        keys: None,
        crash_known_within: scenario.crash_known_within,
        forbids_deaths: scenario.deaths_forbidden_from.is_some_and(|among| nodes >= among),
        crash_checks_from: Duration::ZERO,
        world,
    };
    for (at, action) in &scenario.timeline {
        stage.plan(start + *at, Step::Act(*action));
    }
    let last = stage.play();
    stage.finish(last + scenario.agrees_within)
}

/// A scheduled step of the scenario.
#[derive(Debug, Clone, Copy)]
enum Step {
    Act(MembershipAction),
    Start(MemberIndex, bool),
    End(MemberIndex),
    /// Check that all healthy members know that this member died after this number of restarts.
    CheckTold(MemberIndex, u64),
    /// Check whether a burst of claims has ended.
    CheckBurst(BurstMeter),
}

struct MembershipScenarioRun {
    start: Duration,
    rng: Rng,
    steps: BTreeMap<(Duration, usize), Step>,
    planned: usize,
    last_targets: Vec<MemberIndex>,
    cut_off: Vec<MemberIndex>,
    next_place: MemberIndex,
    next_key: u32,
    /// Number of the last key change, and the keys that it distributed.
    keys: Option<(u64, &'static [u8])>,
    crash_known_within: Duration,
    /// Whether no running member may be declared dead, even while it has a fault.
    forbids_deaths: bool,
    /// Before this time, the run does not check whether members know of a crash.
    crash_checks_from: Duration,
    world: MembershipWorld,
}

impl MembershipScenarioRun {
    fn plan(&mut self, at: Duration, step: Step) {
        self.planned += 1;
        self.steps.insert((at, self.planned), step);
    }

    /// Runs all scheduled steps. Returns the time at which the last step ended. Checks do not count.
    fn play(&mut self) -> Duration {
        let mut last = self.start;
        while let Some(((at, _), step)) = self.steps.pop_first() {
            self.world.run_until(at);
            match step {
                Step::Act(action) => last = self.apply(action).max(last),
                Step::Start(index, disk) => {
                    self.world.start(index, disk);
                    last = at;
                }
                Step::End(index) => {
                    self.world.kill(index);
                    last = at;
                }
                Step::CheckTold(subject, generation) => self.check_crash_known(subject, generation),
                Step::CheckBurst(meter) => {
                    if !meter.try_finish(&mut self.world) {
                        self.plan(at + burst::CHECK_INTERVAL, step);
                    }
                }
            }
        }
        last
    }

    /// Performs an action. Returns the time at which it ends.
    fn apply(&mut self, action: MembershipAction) -> Duration {
        let now = self.world.now;
        let mut until = now;
        match action {
            MembershipAction::Crash(who) => self.choose(who).into_iter().for_each(|index| self.crash(index)),
            MembershipAction::Restart { who, down, disk } => {
                for index in self.choose(who) {
                    let generation = self.world.generation(index);
                    self.world.kill(index);
                    self.plan(now + down, Step::Start(index, disk));
                    // The time counts from the restart, because the restarted member itself announces its new restart
                    // count.
                    self.world.meters.returned(now + down, index, generation + 1, Vec::new());
                }
                let (awaiting, same) = (self.world.healthy(), self.last_targets.clone());
                self.world.meters.await_returned(&same, &awaiting);
            }
            MembershipAction::Slow(who, time) => {
                self.choose(who).into_iter().for_each(|index| self.world.slow_down(index, time));
                until += time;
            }
            MembershipAction::Pause(who, time) => {
                self.choose(who).into_iter().for_each(|index| self.world.pause(index, time));
                until += time;
            }
            MembershipAction::Cut { who, one_way } => self.cut(who, one_way),
            MembershipAction::CutLink => {
                if let [a, b] = self.choose(MembershipTarget::Some(2))[..] {
                    self.world.links.cut_link(a, b);
                    self.world.links.cut_link(b, a);
                }
            }
            MembershipAction::Mend => self.mend(),
            MembershipAction::Join(count) => (0..count).for_each(|_| self.join()),
            MembershipAction::Leave(who) => {
                for index in self.choose(who) {
                    self.world.leave(index);
                    self.plan(now + GOODBYE, Step::End(index));
                }
            }
            MembershipAction::Record(bytes) => self.set_records(1, 1, bytes),
            MembershipAction::Claims(count) => {
                self.plan(now, Step::CheckBurst(BurstMeter::start(&self.world)));
                self.set_records(count, burst::SOURCES, burst::CLAIM_VALUE_BYTES);
            }
            MembershipAction::Keys(keys) => self.set_keys(keys),
            MembershipAction::Weather(conditions) => self.world.links.conditions = conditions,
            MembershipAction::Idle(begins) => self.idle(begins),
            MembershipAction::Mixture(duration) => {
                for (at, action) in mixture::timeline(&mut self.rng, duration) {
                    self.plan(now + at, Step::Act(action));
                }
                until += duration;
                self.crash_checks_from = until;
            }
        }
        if let Some(text) = mixture::describe(&action, &self.last_targets) {
            self.world.history.timeline.add(now, text);
        }
        self.world.meters.disturbed(until);
        until
    }

    fn choose(&mut self, who: MembershipTarget) -> Vec<MemberIndex> {
        let healthy = self.world.healthy();
        let mut up: Vec<MemberIndex> = self.world.up().filter(|index| healthy[*index as usize]).collect();
        let count = match who {
            MembershipTarget::Same => return self.last_targets.clone(),
            MembershipTarget::Some(count) => count,
            MembershipTarget::Percent(percent) => (up.len() * percent).div_ceil(100),
        };
        self.rng.shuffle(&mut up);
        // At least one member stays unaffected.
        up.truncate(count.min(up.len().saturating_sub(1)));
        self.last_targets.clone_from(&up);
        up
    }

    fn crash(&mut self, index: MemberIndex) {
        let (now, generation) = (self.world.now, self.world.generation(index));
        self.world.kill(index);
        self.world.meters.died(now, index, self.world.healthy());
        self.plan(
            now.max(self.crash_checks_from) + self.crash_known_within,
            Step::CheckTold(index, generation),
        );
    }

    fn check_crash_known(&mut self, subject: MemberIndex, generation: u64) {
        for observer in self.world.up().collect::<Vec<_>>() {
            let believed = self.world.evidence(observer, subject);
            self.world.checkers.check_crash_known(self.world.now, observer, subject, generation, believed);
        }
    }

    fn cut(&mut self, who: MembershipTarget, one_way: bool) {
        let targets = self.choose(who);
        self.world.history.log(self.world.now, LoggedEvent::Cut(targets.len()));
        targets.iter().for_each(|index| self.world.links.set_side(*index, 1));
        self.world.links.cut_side(1, 0);
        if !one_way {
            self.world.links.cut_side(0, 1);
        }
        // If the group is cut in half, both halves count as cut off.
        let is_half = targets.len() * 2 >= self.world.views.running();
        self.cut_off = if is_half { self.world.up().collect() } else { targets };
        let now = self.world.now;
        self.cut_off.iter().for_each(|index| self.world.checkers.cut_off(now, *index));
    }

    fn mend(&mut self) {
        let now = self.world.now;
        self.world.history.log(now, LoggedEvent::Mended);
        self.world.links.mend();
        for index in std::mem::take(&mut self.cut_off) {
            self.world.checkers.reconnected(now, index);
        }
        let sent = (0..self.next_place).map(|index| self.world.sent_bytes(index)).collect();
        self.world.meters.mended(now, sent);
    }

    fn join(&mut self) {
        let index = self.next_place;
        self.next_place += 1;
        self.world.meters.joined(self.world.now, index);
        self.world.history.timeline.add_grouped(self.world.now, "a newcomer starts", index as usize);
        self.world.start(index, true);
    }

    /// Lets at most `sources` members set `count` new records in turn.
    fn set_records(&mut self, count: usize, sources: usize, bytes: usize) {
        for index in self.choose(MembershipTarget::Some(sources.min(count))).into_iter().cycle().take(count) {
            let key = self.next_key;
            self.next_key += 1;
            let mut awaiting = self.world.healthy();
            awaiting[index as usize] = false;
            self.world.meters.record_set(self.world.now, key, 1, awaiting);
            self.world.set_record(index, key, 1, bytes);
        }
    }

    fn set_keys(&mut self, keys: &'static [u8]) {
        let version = self.keys.map_or(1, |(version, _)| version + 1);
        self.keys = Some((version, keys));
        // A healthy member distributes the keys. The selection for [`MembershipTarget::Same`] does not change.
        let same = std::mem::take(&mut self.last_targets);
        if let Some(index) = self.choose(MembershipTarget::Some(1)).first().copied() {
            self.world.set_keys(index, version, keys);
        }
        self.last_targets = same;
    }

    fn check_keys(&mut self) {
        let Some((_, keys)) = self.keys else { return };
        let given: Vec<_> = keyring_of(keys).ids().collect();
        for index in self.world.up().collect::<Vec<_>>() {
            let has = self.world.member(index).map(Member::keys).unwrap_or_default();
            self.world.checkers.keys(self.world.now, index, &has, &given);
        }
    }

    fn idle(&mut self, begins: bool) {
        let (now, sent) = (self.world.now, self.world.sent_bytes_of_all());
        if begins {
            self.world.meters.idle_begins(now, sent);
        } else {
            let members = self.world.views.running();
            self.world.meters.idle_ends(now, sent, members);
        }
    }

    fn finish(mut self, end: Duration) -> MembershipOutcome {
        self.world.run_until(end.max(self.world.now));
        self.check_keys();
        let world = &mut self.world;
        world.check_bounds();
        let (wrong, states) = (world.views.wrong_pairs(), world.states());
        world.checkers.agreement(world.now, wrong, states);
        world.meters.add(Metric::FalseDeaths, world.checkers.count(MembershipRule::FalseDeath) as f64);
        let mut world = self.world;
        let mut samples = std::mem::take(&mut world.meters).finish();
        let declared = samples.entry(Metric::LivingDeclared).or_default();
        *declared = vec![declared.iter().fold(0.0, |sum, it| sum + it)];
        if self.forbids_deaths {
            world.checkers.check_spared(world.now, declared[0]);
        }
        let counts = BTreeMap::from([
            ("bytes sent", world.sent_bytes_of_all()),
            ("message delivered", world.history.messages()),
            ("message lost in a full inbox", world.inbox_dropped()),
            ("change reported by a member", world.history.notes()),
        ]);
        MembershipOutcome {
            digest: world.history.digest(),
            events: world.history.events(),
            samples,
            violation: world.checkers.first().cloned(),
            last: world.history.last(),
            timeline: world.history.timeline,
            lasted: world.now,
            counts,
        }
    }
}
