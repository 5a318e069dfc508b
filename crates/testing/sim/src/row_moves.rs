//! Random schedules of moves of one key between two pools. The movers and followers are those that ship; the source, the
//! routers and the servers are models.
//!
//! Any step may be delayed for any time. Movers die, their copies arrive late, proxies start late and are cut off, watches
//! report older rows, writes to the source lose their answers, and the registry is deleted.
//!
//! Every write that a server has applied must be in the key's pool at the end.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringway_mutants::row_move::{
    FollowerStep, HoldEnd, HoldEndStep, HoldStart, HoldStartStep, KnownProxies, OpenRequestCount, PoolAnswer,
    ProxyRecord, Registry, RowFollower, StoredRow, WriteOutcome,
};
use ringway_mutants::{Mutant, with_mutant};
use ringway_table::{Move, Target, Version};

use crate::rng::Rng;

const POOLS: [&str; 2] = ["north", "south"];
const PROXIES: usize = 3;
/// Each proxy has one mover.
const MOVERS: usize = PROXIES;
const STEPS: usize = 1_500;
const LIMIT: Duration = Duration::from_secs(5);
/// Number of schedules that must be clean with all rules in force, and in which each mutant must fail.
const SEEDS: u64 = 10_000;

struct World {
    rng: Rng,
    now: Duration,
    /// Every value that the row has had. The version is the position plus 1.
    history: Vec<Target>,
    /// Conditional writes that got no answer, and may still arrive.
    late_writes: Vec<(Version, Target)>,
    /// Copies that are still on their way to a pool, although their movers have given up.
    late_copies: Vec<(String, ModelPool)>,
    registry: Registry,
    proxies: Vec<ModelProxy>,
    movers: Vec<ModelMover>,
    pools: BTreeMap<String, ModelPool>,
    /// Each applied write, and whether its client got the answer.
    applied: BTreeMap<usize, bool>,
    next_id: usize,
    switches: usize,
}

#[derive(Default)]
struct ModelProxy {
    follower: RowFollower,
    known: KnownProxies,
    has_registered: bool,
    row: Option<Target>,
    /// The writes that are on their way to a pool.
    requests: Vec<ModelRequest>,
    expiry: Option<HoldEnd>,
}

struct ModelRequest {
    id: usize,
    pool: String,
    is_abandoned: bool,
}

enum ModelMover {
    Idle,
    Starting(String, HoldStart),
    /// The command has the hold's version. It has read these writes at the old pool.
    Copying(Move, Version, Option<BTreeSet<usize>>),
    Ending(HoldEnd),
}

#[derive(Default)]
struct ModelPool {
    writes: BTreeSet<usize>,
    /// The highest version of a copy that the pool has taken.
    copy_version: Version,
}

#[derive(Clone, Copy)]
enum Action {
    Follow(usize),
    Interrupt(usize),
    WriteRecord(usize),
    WatchRegistry(usize),
    DeleteRegistry,
    Expire(usize),
    Send(usize),
    Abandon(usize),
    Answer(usize),
    Move(usize),
    EndMover(usize),
    LateWrite,
    LateCopy,
    Wait,
}

impl World {
    fn new(seed: u64) -> Self {
        Self {
            rng: Rng::new(seed),
            now: Duration::ZERO,
            history: vec![Target::Pool(POOLS[0].to_owned())],
            late_writes: Vec::new(),
            late_copies: Vec::new(),
            registry: Registry::new(),
            proxies: (0..PROXIES)
                .map(|at| ModelProxy { known: KnownProxies::new(at.to_string()), ..ModelProxy::default() })
                .collect(),
            movers: (0..MOVERS).map(|_| ModelMover::Idle).collect(),
            pools: POOLS.iter().map(|name| ((*name).to_owned(), ModelPool::default())).collect(),
            applied: BTreeMap::new(),
            next_id: 0,
            switches: 0,
        }
    }

    /// Plays a schedule. Returns whether the first lost write was acknowledged, or `None` if no write is lost.
    fn play(&mut self) -> Option<bool> {
        let mut actions = vec![
            (Action::LateWrite, 4),
            (Action::LateCopy, 1),
            (Action::Wait, 1),
            (Action::DeleteRegistry, 1),
        ];
        for at in 0..PROXIES {
            let usual = [Action::Follow, Action::WriteRecord, Action::Answer];
            actions.extend(usual.map(|action| (action(at), 32)));
            actions.extend([(Action::Send(at), 12), (Action::Expire(at), 12)]);
            actions.extend([
                (Action::Abandon(at), 4),
                (Action::Interrupt(at), 1),
                (Action::WatchRegistry(at), 4),
            ]);
        }
        actions.extend((0..MOVERS).flat_map(|at| [(Action::Move(at), 32), (Action::EndMover(at), 1)]));
        let (actions, usual): (Vec<_>, Vec<u32>) = actions.into_iter().unzip();
        let mut weights = usual.clone();
        for step in 0..STEPS {
            if step % 100 == 0 {
                // Some actions do not happen for a while, as if their processes slept or were cut off.
                weights =
                    usual.iter().map(|weight| if self.rng.chance(200_000) { 0 } else { *weight }).collect();
            }
            let action = self.rng.pick_weighted(&actions, &weights)?;
            self.act(action);
            if let Some(is_acknowledged) = self.lost_write() {
                return Some(is_acknowledged);
            }
        }
        None
    }

    fn lost_write(&self) -> Option<bool> {
        let pool = match self.history.last()? {
            Target::Hold(Some(change)) => &change.from,
            target => target.pool()?,
        };
        let writes = &self.pools[pool].writes;
        if writes.len() == self.applied.len() {
            return None;
        }
        self.applied.iter().find(|(id, _)| !writes.contains(id)).map(|(_, is_acknowledged)| *is_acknowledged)
    }

    fn act(&mut self, action: Action) {
        match action {
            Action::Follow(at) => self.follow(at),
            Action::Interrupt(at) => self.proxies[at].follower.handle_interruption(),
            Action::WriteRecord(at) if self.proxies[at].has_registered => self.write_record(at),
            Action::WriteRecord(_) => {}
            Action::WatchRegistry(at) => {
                self.proxies[at].known.handle_registry(Version::default(), &self.registry)
            }
            Action::DeleteRegistry => {
                // No rule lets a mover wait for a proxy that it has never seen.
                if self.proxies.iter().all(|proxy| proxy.known.complete(Registry::new()).len() == PROXIES) {
                    self.registry.clear();
                }
            }
            Action::Expire(at) => self.expire(at),
            Action::Send(at) => self.send(at),
            Action::Abandon(at) => {
                self.proxies[at].requests.iter_mut().for_each(|request| request.is_abandoned = true);
            }
            Action::Answer(at) => self.answer(at),
            Action::Move(at) => self.advance_mover(at),
            Action::EndMover(at) => self.movers[at] = ModelMover::Idle,
            Action::LateWrite => {
                if let Some((version, target)) = self.late_writes.pop() {
                    self.write_now(version, target);
                }
            }
            Action::LateCopy => {
                if let Some((pool, copy)) = self.late_copies.pop() {
                    self.deliver_copy(pool, copy);
                }
            }
            Action::Wait => self.now += LIMIT / 2,
        }
    }

    fn follow(&mut self, at: usize) {
        let newest = self.history.len();
        let version = match self.proxies[at].follower.step() {
            FollowerStep::Register => {
                self.write_record(at);
                return self.proxies[at].follower.handle_registered();
            }
            FollowerStep::Watch if self.rng.chance(200_000) => 1 + self.rng.below(newest),
            FollowerStep::ReadNewest | FollowerStep::Watch => newest,
        };
        let proxy = &mut self.proxies[at];
        if proxy.follower.handle_rows(Version(version as u64, 0)) {
            let row = self.history[version - 1].clone();
            let hold = row.clone().into_move().map(|change| (b"key".as_slice().into(), change));
            proxy.follower.handle_holds(&hold.into_iter().collect(), self.now);
            proxy.row = Some(row);
        }
    }

    fn write_record(&mut self, at: usize) {
        let proxy = &mut self.proxies[at];
        proxy.has_registered = true;
        if !self.registry.contains_key(&at.to_string()) {
            proxy.known.handle_loss();
        }
        let abandoned = proxy.requests.iter().filter(|request| request.is_abandoned).count();
        let open = OpenRequestCount { waiting: proxy.requests.len() - abandoned, abandoned };
        let hold = proxy.row.clone().and_then(Target::into_move);
        let questions = self.movers.iter().filter_map(|mover| match mover {
            ModelMover::Starting(id, _) => Some((id.clone(), PoolAnswer::Ready)),
            _ => None,
        });
        let holds = hold.map(|change| (change.mover, open)).into_iter().collect();
        let record = ProxyRecord { answers: questions.collect(), holds, ..ProxyRecord::default() };
        self.registry.insert(at.to_string(), record);
    }

    fn expire(&mut self, at: usize) {
        let proxy = &mut self.proxies[at];
        let expired = proxy.follower.expired_holds(self.now).next();
        let expiry =
            proxy.expiry.take().or_else(|| expired.map(|(_, hold)| HoldEnd::cancel(hold.mover.clone())));
        self.proxies[at].expiry = expiry.and_then(|end| self.advance_end(end));
    }

    fn send(&mut self, at: usize) {
        let proxy = &mut self.proxies[at];
        let pool = match &proxy.row {
            Some(Target::Pool(pool)) => pool,
            Some(Target::Hold(Some(change))) if proxy.follower.releases_by_own_clock(self.now) => {
                &change.from
            }
            _ => return,
        };
        self.next_id += 1;
        proxy.requests.push(ModelRequest { id: self.next_id, pool: pool.clone(), is_abandoned: false });
    }

    fn answer(&mut self, at: usize) {
        if let Some(ModelRequest { id, pool, is_abandoned }) = self.proxies[at].requests.pop() {
            self.pools.entry(pool).or_default().writes.insert(id);
            self.applied.insert(id, !is_abandoned);
        }
    }

    fn advance_mover(&mut self, at: usize) {
        self.movers[at] = match std::mem::replace(&mut self.movers[at], ModelMover::Idle) {
            ModelMover::Idle => {
                self.next_id += 1;
                let (id, to) = (format!("mover.{}", self.next_id), POOLS[self.rng.below(POOLS.len())]);
                ModelMover::Starting(id.clone(), HoldStart::new(id, to.to_owned(), LIMIT))
            }
            ModelMover::Starting(id, start) => self.advance_start(at, id, start),
            ModelMover::Copying(change, version, None) => {
                let read = self.pools[&change.from].writes.clone();
                ModelMover::Copying(change, version, Some(read))
            }
            ModelMover::Copying(change, version, Some(writes)) => {
                let copy = ModelPool { writes, copy_version: version };
                let is_taken = if self.rng.chance(200_000) {
                    self.late_copies.push((change.to, copy));
                    false
                } else {
                    self.deliver_copy(change.to, copy)
                };
                ModelMover::Ending(if is_taken { HoldEnd::switch } else { HoldEnd::cancel }(change.mover))
            }
            ModelMover::Ending(end) => self.advance_end(end).map_or(ModelMover::Idle, ModelMover::Ending),
        };
    }

    /// Returns whether the pool has taken the copy.
    fn deliver_copy(&mut self, pool: String, copy: ModelPool) -> bool {
        let pool = self.pools.entry(pool).or_default();
        let is_taken = copy.copy_version >= pool.copy_version;
        if is_taken {
            *pool = copy;
        }
        is_taken
    }

    fn advance_start(&mut self, at: usize, id: String, mut start: HoldStart) -> ModelMover {
        if self.rng.chance(20_000) {
            start.handle_timeout();
        }
        match start.step() {
            HoldStartStep::ReadRow => start.handle_row(self.stored_row()),
            HoldStartStep::ReadRegistry => {
                start.handle_registry(&self.proxies[at].known.complete(self.registry.clone()));
            }
            HoldStartStep::WriteRow(version, target) => start.handle_write(self.write(version, target)),
            HoldStartStep::Quiet(change, version) => return ModelMover::Copying(change, version, None),
            HoldStartStep::Failed(_) if start.may_hold() => return ModelMover::Ending(HoldEnd::cancel(id)),
            HoldStartStep::Failed(_) | HoldStartStep::Checked(_) => return ModelMover::Idle,
        }
        ModelMover::Starting(id, start)
    }

    fn advance_end(&mut self, mut end: HoldEnd) -> Option<HoldEnd> {
        match end.step() {
            HoldEndStep::ReadRow => end.handle_row(self.stored_row()),
            HoldEndStep::WriteRow(version, target) => end.handle_write(self.write(version, target)),
            HoldEndStep::Ended(_) | HoldEndStep::Failed(_) => return None,
        }
        Some(end)
    }

    fn stored_row(&self) -> StoredRow {
        StoredRow { target: self.history.last().cloned(), version: Version(self.history.len() as u64, 0) }
    }

    fn write(&mut self, version: Version, target: Target) -> WriteOutcome {
        if self.rng.chance(100_000) {
            self.late_writes.push((version, target));
            return WriteOutcome::Unknown;
        }
        self.write_now(version, target)
    }

    fn write_now(&mut self, version: Version, target: Target) -> WriteOutcome {
        let before = self.stored_row();
        if version != before.version {
            return WriteOutcome::Conflict;
        }
        let hold = before.target.and_then(Target::into_move);
        self.switches += usize::from(hold.is_some_and(|hold| target.pool() == Some(&hold.to)));
        self.history.push(target);
        WriteOutcome::Written(self.stored_row().version)
    }
}

/// The first seed whose schedule loses a write, and whether that write was acknowledged.
pub(crate) fn first_lost_write(mutant: Option<Mutant>) -> Option<(u64, bool)> {
    with_mutant(mutant, || (0..SEEDS).find_map(|seed| Some((seed, World::new(seed).play()?))))
}

#[test]
fn row_moves_with_all_rules_lose_no_write() {
    assert_eq!(first_lost_write(None), None);
}

#[test]
fn first_seeds_move_rows_and_lose_no_write() {
    let switches = |seed| {
        let mut world = World::new(seed);
        assert_eq!(world.play(), None, "seed {seed}");
        world.switches
    };
    assert!((0..100).map(switches).sum::<usize>() > 100, "schedules without moves prove nothing");
}

#[test]
fn row_move_that_ignores_timed_out_requests_loses_an_unacknowledged_write() {
    let lost = first_lost_write(Some(Mutant::MoveIgnoresAbandonedWrites));
    assert!(matches!(lost, Some((_, false))), "{lost:?}");
}
