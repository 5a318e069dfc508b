//! One attempt of one proxy to move one pair. It ends with any doubt, and the next one copies again what has not moved.

use std::ops::Range;
use std::time::Duration;

use ringway_resp::write;

use super::copier::{BATCH_KEYS_MAX, Context, Copier, Counts, Side, Sizes};
use super::large_keys::describe;
use super::plan::Plan;
use super::state::{Kind, Move, Progress, Stage};
use crate::keeper::{Keeper, Standing, Watchers, store};
use crate::probe::Io;
use crate::record::{Edition, Stamp};
use crate::settings::Settings;
use crate::watcher::{Job, Watcher};

/// A range is held only if its changed keys were last copied within this time. A slower partition gets a long hold.
const ROUND_TIME_MAX: Duration = Duration::from_millis(500);
/// The same for their number, unless the range is one partition.
const ROUND_KEYS_MAX: u64 = 2 * BATCH_KEYS_MAX as u64;
/// A long round is repeated up to this often, as long as that halves its work. Then the range is cut at its middle key.
const ROUNDS_MAX: u32 = 2;
/// The mover shows by a new edition this often that it is at work.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Attempt {
    pub(super) token: u64,
    /// The term and the `master_replid` of the source and of the target.
    terms: [(u64, String); 2],
    copier: Copier,
    step: Step,
    /// The partitions that are held next.
    range: Range<u32>,
    /// The largest number of partitions in a range.
    width: usize,
    /// When the last hold was proposed.
    held_at: Option<Duration>,
    /// What makes that hold long, in words.
    long_hold_of: Option<String>,
    /// The source serves for as long as it was held, so that the waits of several holds do not add up.
    next_round_at: Duration,
    /// The progress of earlier attempts.
    before: Progress,
    longest_hold: Duration,
}

enum Step {
    /// The target gets the record with the token.
    Claiming,
    /// Keys that move in must not be at the target already, because nobody knows which value is the right one. In other
    /// moves, the target must have no hidden key that it would delete.
    Comparing,
    Copying,
    /// Changed keys are copied, which measures how long a hold would take.
    CatchingUp {
        since: Duration,
        copied_keys: u64,
        rounds: u32,
    },
    /// The last keys will take about this long.
    Holding(Duration),
    Fencing(Stamp),
    CopyingLastKeys(Stamp),
    /// The target gets the record with the hold, behind its keys.
    Preparing(Stamp),
    Switching(Stamp),
    /// The target gets the record of the switch.
    HandingOver,
    /// The replicas of the target confirm that record.
    Securing,
    Cleaning,
    /// The move pauses itself, because these keys would make commands wait for this long.
    GivingUp(String, Duration),
}

/// What an attempt works with in one tick.
pub(super) struct Scene<'a> {
    pub(super) plan: &'a Plan,
    pub(super) settings: &'a Settings,
    pub(super) keeper: &'a Keeper,
    pub(super) edition: &'a Edition,
    pub(super) state: &'a Move,
    /// When this proxy has first seen the edition.
    pub(super) since: Duration,
    /// No keys are switched before this time.
    pub(super) first_switch_at: Duration,
}

/// What an attempt needs next.
pub(super) enum Need {
    Nothing,
    /// The source must decide this state.
    Decision(Box<Move>),
    Job(Side, Job),
    /// The step is done, and the next one can begin at once.
    NextStep,
}

impl Attempt {
    pub(super) fn new(token: u64, state: &Move, servers: [&Watcher; 2]) -> Self {
        let terms = servers.map(term_of);
        Self {
            token,
            copier: Copier::new(token, terms.clone().map(|(_, history)| history)),
            terms,
            step: Step::Claiming,
            range: 0..0,
            width: usize::MAX,
            held_at: None,
            long_hold_of: None,
            next_round_at: Duration::ZERO,
            before: state.progress.clone(),
            longest_hold: Duration::ZERO,
        }
    }

    pub(super) fn end(mut self, io: &mut Io) {
        self.copier.close(io);
    }

    /// Adds the large key to a problem that has ended its hold.
    pub(super) fn describe(&self, problem: &str) -> String {
        self.long_hold_of
            .as_ref()
            .map_or_else(|| problem.to_owned(), |keys| format!("the hold for {keys} has ended: {problem}"))
    }

    /// Takes the next steps. The error says why the attempt must end.
    pub(super) fn advance(
        &mut self,
        io: &mut Io,
        scene: &Scene<'_>,
        watchers: &Watchers,
    ) -> Result<Need, String> {
        let servers = super::servers_of(scene.state, watchers).ok_or("a server has left the list")?;
        self.check(io, scene, servers)?;
        let context = Context {
            plan: scene.plan,
            state: scene.state,
            is_target_new: scene.plan.is_target_new(scene.state),
            pair: scene.plan.pair_of(scene.state),
            settings: scene.settings,
            servers,
        };
        while self.copier.advance(io, &context)? {
            match self.take_step(io, scene, servers)? {
                Need::NextStep => {}
                Need::Nothing => break,
                need => return Ok(need),
            }
        }
        let is_due = self.held_at.is_none() && io.is_due(scene.since + HEARTBEAT_INTERVAL);
        Ok(if is_due { self.decide(scene.state.clone(), servers) } else { Need::Nothing })
    }

    /// The servers must be those that the attempt has begun with, and a hold must last without a gap.
    fn check(&self, io: &mut Io, scene: &Scene<'_>, servers: [&Watcher; 2]) -> Result<(), String> {
        for (server, term) in servers.into_iter().zip(&self.terms) {
            // A server that is busy with a large key misses inspections.
            let is_same =
                server.term.number == term.0 && (server.report.is_err() || term_of(server) == *term);
            let standing = scene.keeper.standing(server, scene.edition);
            if !is_same
                || !matches!(
                    standing,
                    Standing::Current | Standing::Behind | Standing::Incomplete | Standing::Unknown
                )
            {
                return Err(format!("{} has another process, primary or record", server.name()));
            }
        }
        let is_switched = matches!(self.step, Step::Switching(hold) if scene.state.copied_in == hold.version);
        if let Step::Fencing(hold)
        | Step::CopyingLastKeys(hold)
        | Step::Preparing(hold)
        | Step::Switching(hold) = self.step
            && !is_switched
            && servers[0].report.is_ok()
            && !has(servers[0], hold)
        {
            return Err(format!("{} has not kept the hold", servers[0].name()));
        }
        match self.held_at {
            Some(since) if !is_switched && io.is_due(since + scene.state.hold_time()) => {
                Err(format!("the last keys could not be copied within {:?}", scene.state.hold_time()))
            }
            _ => Ok(()),
        }
    }

    /// Goes on after the copier has done its work.
    fn take_step(&mut self, io: &mut Io, scene: &Scene<'_>, servers: [&Watcher; 2]) -> Result<Need, String> {
        let (Scene { plan, edition, state, .. }, [source, target]) = (scene, servers);
        let of_target = target.edition().and_then(|edition| edition.record.moving.as_deref());
        let needs_comparison = (state.kind == Kind::MovingIn && !state.is_compared) || state.awaits_search();
        self.step = match self.step {
            Step::Claiming if of_target.is_none_or(|own| own.mover != Some(self.token)) => {
                return Ok(Need::Nothing);
            }
            Step::Claiming => {
                self.copier.greet();
                if state.awaits_search() {
                    self.copier.search_target(plan.pending(state));
                } else if needs_comparison {
                    self.copier.compare(plan.pending(state));
                }
                Step::Comparing
            }
            Step::Comparing if needs_comparison => {
                if let Some((database, key)) = &self.copier.hidden_key {
                    let problem = format!(
                        "{} has hidden keys that the move would delete, such as `{}` in database {database}",
                        target.name(),
                        write::echo(key).escape_debug()
                    );
                    return Ok(Need::Decision(state.given_up(problem).into()));
                }
                return Ok(self.decide(Move { is_compared: true, ..Move::clone(state) }, servers));
            }
            Step::Comparing => {
                let pending = plan.pending(state);
                if !pending.is_empty() {
                    self.copier.copy(pending, state.kind == Kind::Layouts && state.accepted_loss.is_none());
                }
                Step::Copying
            }
            Step::Copying if !io.is_due(scene.first_switch_at.max(self.copier.large.watched_until)) => {
                return Ok(Need::Nothing);
            }
            Step::HandingOver if !io.is_due(self.next_round_at) => return Ok(Need::Nothing),
            Step::HandingOver if of_target.is_none_or(|own| own.boundary != state.boundary) => {
                return Ok(Need::Nothing);
            }
            Step::Copying | Step::HandingOver => self.begin_round(io.now, scene, 0),
            Step::CatchingUp { since, copied_keys, rounds } => self.end_round(
                io.now,
                scene,
                (io.now - since, self.copier.counts.copied_keys - copied_keys),
                rounds,
            ),
            Step::GivingUp(ref keys, time) => {
                let limit = state.hold_max();
                let problem = format!(
                    "{keys} would make commands wait for about {time:.1?}, and `--hold-max` is {limit:?}"
                );
                return Ok(Need::Decision(
                    self.with_progress(Move::clone(state), source).given_up(problem).into(),
                ));
            }
            Step::Holding(time) if state.stage != Stage::Held => {
                let mut held = self.with_progress(Move { stage: Stage::Held, ..Move::clone(state) }, source);
                held.held_in_history = Some(self.terms[0].1.clone());
                // A long hold counts as failed until its switch, because a proxy that cancels it does not know its key.
                if self.long_hold_of.is_some() {
                    (held.long_holds, held.copy_ms) = (held.long_holds + 1, time.as_millis() as u64);
                    held.progress.failures = held.progress.failures.saturating_add(1);
                    held.progress.problem = Some(self.describe("its proxy has stopped"));
                }
                return Ok(Need::Decision(held.into()));
            }
            Step::Holding(_) => {
                if state.allows_eviction {
                    self.copier.guard_record();
                }
                Step::Fencing(edition.stamp())
            }
            Step::Fencing(stamp) => match scene.keeper.fence_of(source, stamp) {
                None => return Ok(Need::Job(Side::Source, Job::Fence { stamp, is_repeat: false })),
                Some(Err(command)) => return Err(format!("{} refuses `{command}`", source.name())),
                Some(Ok(())) => {
                    self.copier.catch_up(self.range.clone(), Sizes::All);
                    Step::CopyingLastKeys(stamp)
                }
            },
            Step::CopyingLastKeys(hold) if !has(target, hold) => {
                return Ok(Need::Job(Side::Target, store(target, Edition::clone(edition))));
            }
            Step::CopyingLastKeys(hold) => {
                self.copier.confirm(Side::Target);
                self.copier.confirm(Side::Source);
                Step::Preparing(hold)
            }
            Step::Preparing(hold) => Step::Switching(hold),
            Step::Switching(hold) if state.copied_in != hold.version => {
                let boundary = if state.is_reversed { self.range.start } else { self.range.end };
                let next = Move {
                    boundary,
                    copied_in: hold.version,
                    stage: Stage::Copying,
                    long_holds: 0,
                    ..Move::clone(state)
                };
                let length = io.now - self.held_at.unwrap_or(io.now);
                (self.longest_hold, self.next_round_at) = (self.longest_hold.max(length), io.now + length);
                (self.before.problem, self.before.failures) = (None, 0);
                return Ok(self.decide(next, servers));
            }
            Step::Switching(_) => {
                self.copier.forget(&self.range, state);
                // One busy partition must not keep all later ranges small.
                (self.held_at, self.long_hold_of, self.width) = (None, None, self.width.saturating_mul(2));
                Step::HandingOver
            }
            Step::Securing if state.stage != Stage::Cleaning => {
                return Ok(self.decide(Move { stage: Stage::Cleaning, ..Move::clone(state) }, servers));
            }
            Step::Securing => {
                self.copier.clean(plan.partitions(state));
                Step::Cleaning
            }
            Step::Cleaning => {
                return Ok(Need::Decision(
                    plan.after(&self.with_progress(Move::clone(state), source)).into(),
                ));
            }
        };
        Ok(Need::NextStep)
    }

    /// Copies the changed keys of the next range. Without one, the pair has moved.
    fn begin_round(&mut self, now: Duration, scene: &Scene<'_>, rounds: u32) -> Step {
        let range = scene.plan.next_range(scene.state, self.width);
        if let Some(range) = &range {
            if let Some((key, time)) =
                self.copier.large_keys_left(range).find(|(_, time)| *time > scene.state.hold_max())
            {
                return Step::GivingUp(describe(key), time);
            }
            self.copier.catch_up(range.clone(), Sizes::SmallAndQuiet);
            self.copier.take_reports();
        }
        self.copier.confirm(Side::Target);
        let Some(range) = range else { return Step::Securing };
        self.range = range;
        Step::CatchingUp { since: now, copied_keys: self.copier.counts.copied_keys, rounds }
    }

    /// Judges a round that has taken this time for this many keys.
    fn end_round(
        &mut self,
        now: Duration,
        scene: &Scene<'_>,
        (time, keys): (Duration, u64),
        rounds: u32,
    ) -> Step {
        let Scene { plan, state, .. } = scene;
        let is_indivisible =
            plan.replaces_only_server() || plan.next_range(state, 1).as_ref() == Some(&self.range);
        let is_short = time <= ROUND_TIME_MAX && (is_indivisible || keys <= ROUND_KEYS_MAX);
        let (backlog, middle) = self.copier.backlog(&self.range);
        let may_get_faster = backlog <= keys / 2 || self.copier.large.within(&self.range).next().is_some();
        if !is_short && rounds < ROUNDS_MAX && may_get_faster {
            self.begin_round(now, scene, rounds + 1)
        } else if !is_short && !is_indivisible {
            let pending = plan.pending(state);
            let before_middle =
                middle.and_then(|(own, ..)| pending.iter().position(|partition| partition == own));
            self.width = before_middle.unwrap_or(self.width.min(pending.len()) / 2).max(1);
            self.begin_round(now, scene, ROUNDS_MAX - 1)
        } else {
            self.begin_hold(now, scene, if is_short { Duration::ZERO } else { time })
        }
    }

    /// Holds the range up to the first partition with large keys to copy, or that partition alone. `slow_round`: the
    /// time for the other keys, if that is long, too.
    fn begin_hold(
        &mut self,
        now: Duration,
        Scene { plan, state, .. }: &Scene<'_>,
        slow_round: Duration,
    ) -> Step {
        let (pending, copier) = (plan.pending(state), &self.copier);
        let has_large_keys =
            |partition: &u32| copier.large_keys_left(&(*partition..partition + 1)).next().is_some();
        let first =
            pending.iter().take(self.width).position(has_large_keys).filter(|_| !plan.replaces_only_server());
        if let Some(range) = first.and_then(|position| plan.next_range(state, position.max(1))) {
            self.range = range;
        }
        let left = || copier.large_keys_left(&self.range);
        let time = left().fold(slow_round, |sum, (_, time)| sum + time);
        // A large key that the target has may still change before the fence.
        let largest = left().max_by_key(|it| it.1).or_else(|| copier.large.within(&self.range).next());
        self.long_hold_of = match largest {
            Some((key, own)) if own >= time => Some(describe(key)),
            Some((key, _)) => Some(format!("{} and the keys that must move with it", describe(key))),
            None if slow_round.is_zero() => None,
            None => copier
                .backlog(&self.range)
                .1
                .map(|key| format!("{} and the many keys that must move with it", describe(key))),
        };
        if let Some(keys) = self.long_hold_of.take_if(|_| time > state.hold_max()) {
            return Step::GivingUp(keys, time);
        }
        self.held_at = Some(now);
        Step::Holding(time)
    }

    fn decide(&self, state: Move, [source, _]: [&Watcher; 2]) -> Need {
        Need::Decision(self.with_progress(state, source).into())
    }

    fn with_progress(&self, state: Move, source: &Watcher) -> Move {
        let Counts { copied_keys, copied_bytes, scanned_keys } = self.copier.counts;
        let stored_keys = source.report.as_ref().map_or(0, |report| report.keys.values().sum());
        let is_scanning = matches!(self.step, Step::Claiming | Step::Comparing | Step::Copying);
        let percent =
            if is_scanning { (100 * scanned_keys).checked_div(stored_keys).unwrap_or(0) } else { 100 };
        let progress = Progress {
            copied_keys: self.before.copied_keys + copied_keys,
            copied_bytes: self.before.copied_bytes + copied_bytes,
            scanned_percent: percent.min(100) as u8,
            longest_hold_ms: self.before.longest_hold_ms.max(self.longest_hold.as_millis() as u64),
            ..self.before.clone()
        };
        Move { progress, ..state }
    }
}

fn term_of(server: &Watcher) -> (u64, String) {
    (server.term.number, server.report.as_ref().map(|report| report.history.clone()).unwrap_or_default())
}

fn has(server: &Watcher, stamp: Stamp) -> bool {
    server.edition().is_some_and(|edition| edition.stamp() == stamp)
}
