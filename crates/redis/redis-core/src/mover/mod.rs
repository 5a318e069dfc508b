//! Moves keys between servers while clients use them. docs/internals/redis-moves.md has the protocol.
//!
//! A commit puts both layouts into the record. Then one pair of servers after the other moves. Each step is a new edition,
//! which one compare-and-swap at the source decides, and which the keeper brings to the other servers. Any proxy can take
//! the next step. A last commit leaves only the new layout.

mod attempt;
mod copier;
mod functions;
mod key_set;
mod large_keys;
mod pace;
mod plan;
mod preview;
pub mod scripts;
mod state;
mod target;

use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::attempt::{Attempt, Need, Scene};
pub(crate) use self::pace::CpuReading;
pub(crate) use self::plan::{Pair, Plan};
pub use self::preview::Preview;
pub use self::state::MoveOptions;
pub(crate) use self::state::{Kind, Move, Progress, Stage};
use crate::keeper::{Keeper, Standing, Watchers, store};
use crate::probe::{Io, Tick};
use crate::record::{Edition, Phase, Record, Stamp};
use crate::settings::Settings;
use crate::watcher::{Job, Watcher};

/// Any proxy cancels a hold this long after the last moment of its switch.
const CANCEL_DELAY: Duration = Duration::from_millis(800);
/// Any proxy takes a move over whose record has not changed for this long.
const TAKEOVER_TIME: Duration = Duration::from_secs(5);
/// A mover can change no record while its source is busy with a large key. It has this long to do so afterwards.
const RETURN_TIME: Duration = Duration::from_secs(2);
/// Pause after an attempt has failed. It doubles with each failure in a row, up to the second value.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(16)];
/// No keys are switched for this long. Subscribers subscribe at a new server meanwhile, and the leases of replicas end:
/// no fence reaches a replica, which would find a moved key missing.
const FIRST_SWITCH_DELAY: Duration = crate::replicas::LEASE_TIME;
/// Pause between two inspections of the source, so that a proxy notices a hold, and its end.
const SOURCE_INSPECTION_INTERVALS: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(5)];

/// What an operator wants of the move that is under way. It waits for a long hold, whose copy no server can interrupt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wish {
    Paused(bool),
    /// The direction, and the options for the rest of the move.
    Reversed(bool, MoveOptions),
}

pub(crate) struct Mover {
    seed: u64,
    /// The token of the next attempt. A token serves only one.
    token: u64,
    attempt: Option<Attempt>,
    /// The token of the last attempt that has failed, and why.
    failed: Option<(u64, String)>,
    /// The edition in force, and the time and the tick at which it was first seen.
    seen: Option<(Stamp, Duration, Tick)>,
    /// The first tick in which the hold of that edition was overdue.
    overdue_in: Option<Tick>,
    /// Since when this proxy knows of the move.
    known_since: Option<Duration>,
    /// When the source has last missed an inspection.
    source_silent_at: Duration,
    /// The process ends soon, and leaves moves to other proxies.
    pub(crate) is_retired: bool,
}

impl Wish {
    pub(crate) fn is_met_by(self, state: &Move) -> bool {
        match self {
            Self::Paused(is_paused) => state.is_paused == is_paused,
            Self::Reversed(is_reversed, options) => {
                state.is_reversed == is_reversed && state.with(options) == *state && !state.has_given_up()
            }
        }
    }
}

impl Mover {
    pub(crate) fn new(seed: u64) -> Self {
        let token = xxh3_64_with_seed(b"token", seed);
        let source_silent_at = Duration::ZERO;
        Self {
            seed: token,
            token,
            attempt: None,
            failed: None,
            seen: None,
            overdue_in: None,
            known_since: None,
            source_silent_at,
            is_retired: false,
        }
    }

    /// Whether the record names this proxy as the mover.
    pub(crate) fn has_claimed(&self, state: &Move) -> bool {
        state.mover == Some(self.attempt.as_ref().map_or(self.token, |attempt| attempt.token))
    }

    /// When any proxy cancels the hold of this state, which must be the one in force.
    pub(crate) fn cancels_at(&self, state: &Move) -> Duration {
        self.seen.map_or(Duration::ZERO, |(_, since, _)| since + state.hold_time() + CANCEL_DELAY)
    }

    /// Takes the next steps of the move in force, if there is one.
    pub(crate) fn advance(
        &mut self,
        io: &mut Io,
        (plan, settings): (Option<&Plan>, &Settings),
        (keeper, watchers): (&Keeper, &mut Watchers),
        wish: Option<Wish>,
    ) {
        watchers.values_mut().for_each(|watcher| watcher.interval_max = Duration::MAX);
        let (Some((edition, state)), Some(plan)) = (keeper.moving(), plan) else {
            self.known_since = None;
            return self.end_attempt(io);
        };
        let first_switch_at = *self.known_since.get_or_insert(io.now) + FIRST_SWITCH_DELAY;
        if self.seen.is_some_and(|(stamp, ..)| stamp != edition.stamp()) {
            self.seen = None;
        }
        if self.seen.is_none() {
            self.overdue_in = None;
        }
        let (_, since, seen_in) = *self.seen.get_or_insert((edition.stamp(), io.now, io.tick));
        if self.attempt.as_ref().is_some_and(|attempt| Some(attempt.token) != state.mover) {
            self.end_attempt(io);
        }
        let Some([source, target]) = servers_of(state, watchers) else { return self.end_attempt(io) };
        if source.report.is_err() {
            self.source_silent_at = io.now;
        }
        let scene = Scene { plan, settings, keeper, edition, state, since, first_switch_at };
        let is_incomplete = keeper.standing(target, edition) == Standing::Incomplete;
        let need = if is_incomplete && target.has_reported_since(seen_in + 1) {
            self.end_attempt(io);
            self.revert(&scene, [source, target])
        } else if let Some(wish) = wish.filter(|wish| !wish.is_met_by(state) && !state.is_held_long()) {
            self.end_attempt(io);
            obey(wish, &scene, target)
        } else {
            self.drive(io, &scene, watchers, [source, target])
        };
        let is_undecidable =
            state.stage == Stage::Held && self.may_have_switched(io, state, [source, target]);
        let job = match need {
            Need::Decision(_) if is_undecidable => None,
            Need::Decision(next) => {
                self.decide(&scene, source, *next, Phase::Settled).map(|job| (state.source(), job))
            }
            Need::Job(side, job) => Some(([state.source(), state.target()][side as usize], job)),
            Need::Nothing | Need::NextStep => None,
        };
        for watcher in watchers.values_mut() {
            if watcher.name() == state.source() && !state.is_paused
                || watcher.name() == state.target() && is_incomplete
            {
                let is_urgent = state.stage == Stage::Held || is_incomplete;
                watcher.interval_max = SOURCE_INSPECTION_INTERVALS[usize::from(is_urgent)];
            } else if !state.is_paused {
                watcher.hurry();
            }
        }
        if let Some((name, job)) = job
            && let Some(watcher) = watchers.values_mut().find(|watcher| watcher.name() == name)
            && keeper.may_begin(io, watcher)
        {
            watcher.begin(io.now, job);
        }
    }

    /// Goes on with this proxy's attempt, or else ends or follows that of another proxy.
    fn drive(&mut self, io: &mut Io, scene: &Scene<'_>, watchers: &Watchers, servers: [&Watcher; 2]) -> Need {
        let Scene { state, since, .. } = *scene;
        if self.is_retired {
            // As for a pause, so another proxy continues at once. The token starts no further attempt.
            self.token = self.attempt.as_ref().map_or(self.token, |attempt| attempt.token);
            self.end_attempt(io);
            return if self.has_claimed(state) {
                Need::Decision(state.released().into())
            } else {
                Need::Nothing
            };
        }
        if state.mover == Some(self.token) {
            self.attempt = Some(Attempt::new(self.token, state, servers));
            self.token = self.random();
        }
        if let Some(attempt) = &mut self.attempt {
            match attempt.advance(io, scene, watchers) {
                Ok(need) => return need,
                Err(problem) => self.failed = Some((attempt.token, attempt.describe(&problem))),
            }
            self.end_attempt(io);
        }
        let own_failure = self.failed.as_ref().filter(|(token, _)| state.mover == Some(*token));
        let held_ms = if state.stage == Stage::Held { (io.now - since).as_millis() as u64 } else { 0 };
        let longest_hold_ms = state.progress.longest_hold_ms.max(held_ms);
        if let Some((_, problem)) = own_failure {
            let (problem, failures) = (
                Some(problem.clone()),
                state.progress.failures.saturating_add((!state.is_held_long()).into()),
            );
            let progress = Progress { problem, failures, longest_hold_ms, ..state.progress };
            return Need::Decision(Move { progress, ..state.released() }.into());
        }
        let pause = match (state.stage, state.mover, state.progress.failures) {
            (Stage::Held, ..) if io.is_due(self.cancels_at(state)) => {
                let progress = Progress { longest_hold_ms, ..state.progress.clone() };
                return Need::Decision(Move { progress, ..state.released() }.into());
            }
            (Stage::Held | Stage::Done, ..) => return Need::Nothing,
            (_, Some(_), _) => TAKEOVER_TIME.max((self.source_silent_at + RETURN_TIME).saturating_sub(since)),
            (_, None, 0) => Duration::ZERO,
            (_, None, failures) => (RETRY_PAUSES[0] * (1 << (failures - 1).min(16))).min(RETRY_PAUSES[1]),
        };
        let is_ready = |server: &&Watcher| scene.keeper.standing(server, scene.edition) == Standing::Current;
        match !state.is_paused && io.is_due(since + pause) && servers.iter().all(is_ready) {
            true => Need::Decision(Move { mover: Some(self.token), ..state.clone() }.into()),
            false => Need::Nothing,
        }
    }

    /// Whether the source may have lost the switch that has ended its hold, by a failover or a restart. Only the target
    /// can rule that out, after the last moment of the switch.
    fn may_have_switched(&mut self, io: &mut Io, state: &Move, [source, target]: [&Watcher; 2]) -> bool {
        let history = source.report.as_ref().ok().map(|report| &report.history);
        if history.is_some() && history == state.held_in_history.as_ref() {
            return false;
        }
        if !io.is_due(self.cancels_at(state)) {
            return true;
        }
        let overdue_in = *self.overdue_in.get_or_insert(io.tick);
        target.report.is_err() || !target.has_reported_since(overdue_in + 1)
    }

    /// Gives the source the partitions back whose copies the target has lost. The target is fenced as in a commit.
    fn revert(&mut self, scene: &Scene<'_>, [source, target]: [&Watcher; 2]) -> Need {
        let next =
            scene.state.reverted(target.edition().and_then(|edition| edition.record.moving.as_deref()));
        let sources =
            [source, target].map(|server| (server.name().to_owned(), server.endpoint.address)).into();
        let job = self.decide(scene, source, next, Phase::Accepted { sources });
        job.map_or(Need::Nothing, |job| Need::Job(copier::Side::Source, job))
    }

    /// The write that decides the next state. `None` while the source has another record than the one in force.
    fn decide(&mut self, scene: &Scene<'_>, source: &Watcher, mut next: Move, phase: Phase) -> Option<Job> {
        let Scene { edition, state, .. } = scene;
        let is_current = scene.keeper.standing(source, edition) == Standing::Current;
        if !is_current || source.stored()?.offer.is_some() {
            return None;
        }
        let stamp = Stamp { version: edition.record.version + 1, change: self.random() };
        if phase == Phase::Settled {
            let has_lost_keys = |name: &str| {
                name == state.source() && next.pair == state.pair && next.boundary != state.boundary
            };
            let stamp_of = |name: &String| if has_lost_keys(name) { stamp } else { edition.stamp_of(name) };
            next.stamps =
                edition.record.addresses.keys().map(|name| (name.clone(), stamp_of(name))).collect();
        }
        let record = Record { version: stamp.version, moving: Some(next.into()), ..edition.record.clone() };
        Some(store(source, Edition { record, change: stamp.change, phase }))
    }

    fn end_attempt(&mut self, io: &mut Io) {
        if let Some(attempt) = self.attempt.take() {
            attempt.end(io);
        }
    }

    fn random(&mut self) -> u64 {
        self.seed = xxh3_64_with_seed(b"next", self.seed);
        self.seed
    }
}

fn obey(wish: Wish, scene: &Scene<'_>, target: &Watcher) -> Need {
    let standing = scene.keeper.standing(target, scene.edition);
    match wish {
        _ if scene.state.stage == Stage::Done => Need::Nothing,
        Wish::Paused(true) => Need::Decision(Move { is_paused: true, ..scene.state.released() }.into()),
        Wish::Paused(false) => Need::Decision(scene.state.resumed().into()),
        Wish::Reversed(_, options) if scene.state.has_given_up() => {
            Need::Decision(scene.state.resumed().with(options).into())
        }
        Wish::Reversed(_, options) if scene.state.with(options) != *scene.state => {
            Need::Decision(scene.state.released().with(options).into())
        }
        // The target becomes the source, whose keys replace the copies of the former one.
        Wish::Reversed(..) if scene.state.stage == Stage::Held => {
            Need::Decision(scene.state.released().into())
        }
        // The clean-up of this pair would delete the hidden keys of its target.
        Wish::Reversed(..) if scene.state.awaits_search() => {
            Need::Decision(scene.plan.after(&scene.state.reversed()).into())
        }
        Wish::Reversed(..) if standing == Standing::Current => Need::Decision(scene.state.reversed().into()),
        Wish::Reversed(..) if standing.needs_repair() => Need::Nothing,
        // A target that has got no key of this pair is not needed.
        Wish::Reversed(..) if scene.plan.pending(scene.state) == scene.plan.partitions(scene.state) => {
            Need::Decision(scene.plan.after(&scene.state.reversed()).into())
        }
        Wish::Reversed(..) => Need::Nothing,
    }
}

/// The source and the target.
fn servers_of<'w>(state: &Move, watchers: &'w Watchers) -> Option<[&'w Watcher; 2]> {
    let find = |name| watchers.values().find(|watcher| watcher.name() == name);
    Some([find(state.source())?, find(state.target())?])
}
