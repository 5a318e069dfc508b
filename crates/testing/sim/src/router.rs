//! A router and its clients. The router sends each operation to the presumed primary, and repeats it with the same
//! request id until there is a reply or the client gives up.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringway_choice::verdict::{
    AttemptOutcome, Verdict as RouteVerdict, VerdictContext, follow_pause, verdict,
};
use ringway_control::{Command, plane::ClaimHint};
use ringway_ownership::{Admission, Claim, RequestId};
use ringway_topology::{Epoch, Health, NodeId, Partition};

use crate::checkers::{Checkers, Rule};
use crate::history::Fate;
use crate::network::ProcessIndex;
use crate::plane::RunningPlane;
use crate::rng::Rng;
use crate::store::{Action, Cell, Key, Value, Verdict};

/// Default of [`Router::open_max`].
const OPEN_MAX: usize = 6;

/// A request from a router to a node.
#[derive(Debug, Clone)]
pub struct Ask {
    /// Index of the router.
    pub router: ProcessIndex,
    /// Number of the operation at that router.
    pub operation: u64,
    /// Number of the attempt. A reply to an earlier attempt is ignored.
    pub attempt: u32,
    /// The partition of the key.
    pub partition: Partition,
    /// The epoch that the router follows.
    pub epoch: Epoch,
    /// When the client started the operation.
    pub began: Duration,
    /// The operation.
    pub wanted: Wanted,
    /// The request id of a write, if it has one.
    pub request: Option<RequestId>,
}

/// The operation that a client requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wanted {
    /// A read at the primary.
    Read(Key),
    /// A read at any owner, which may be stale.
    ReadAny(Key),
    /// A write.
    Write(Action),
}

/// The reply of a node.
#[derive(Debug, Clone)]
pub enum Answer {
    /// The write was applied, with this result.
    Written(Verdict),
    /// The write was acknowledged without a result. This happens only in tests that switch off a rule of the protocol.
    Acknowledged,
    /// The value of a read.
    Found(Option<Cell>),
    /// The node refused the request and did not process it.
    Refused(Admission),
    /// The write may or may not take effect.
    Unknown,
}

/// Timeouts of a router and its clients.
#[derive(Debug, Clone)]
pub struct RouterTimeouts {
    /// Time after which an attempt without a reply ends.
    pub attempt: Duration,
    /// Longest pause before a refused operation is repeated.
    pub pause_max: Duration,
    /// Time after which a client gives up.
    pub client: Duration,
}

#[derive(Debug)]
struct Operation {
    partition: Partition,
    wanted: Wanted,
    began: Duration,
    attempt: u32,
    counter: Option<u64>,
    /// Whether an attempt at the write may have been appended to a log.
    may_have_applied: bool,
    /// The claim that a refusal contained. Only this operation follows it.
    hinted_claim: Option<Arc<Claim>>,
    /// Number of refusals in a row with a newer claim.
    misdirected: u32,
}

/// A router and its clients.
#[derive(Debug)]
pub struct Router {
    /// Index of the process.
    pub index: ProcessIndex,
    /// The control plane, in a whole cluster. The router then follows its maps.
    pub member: Option<RunningPlane>,
    /// Whether the process is down, so that clients cannot reach it.
    pub down: bool,
    /// Number of starts of the process.
    pub generation: u64,
    /// When the control plane's next timeout is due.
    pub timer: Option<Duration>,
    /// The claims that a router without a control plane follows.
    pub claims: BTreeMap<Partition, Arc<Claim>>,
    /// Maximum number of open operations.
    pub open_max: usize,
    router_id: u128,
    counter: u64,
    operations: BTreeMap<u64, Operation>,
    operation_count: u64,
    /// The values that the clients saw last, used for conditional writes.
    seen: BTreeMap<(Partition, Key), Cell>,
    /// Number of acknowledged writes that began after the last [`Self::reset_acknowledged`].
    pub acknowledged: u64,
    counted_from: Duration,
}

/// What happens to an operation after a reply or a timeout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextStep {
    /// The operation has ended, or the reply was late, so nothing happens.
    Nothing,
    /// The operation is repeated after a pause.
    Again(Duration),
}

impl Router {
    /// A router that has just started for the first time.
    #[must_use]
    pub fn new(index: ProcessIndex) -> Self {
        Self {
            index,
            member: None,
            down: false,
            generation: 1,
            timer: None,
            claims: BTreeMap::new(),
            open_max: OPEN_MAX,
            router_id: 0xa0 + index as u128,
            counter: 0,
            operations: BTreeMap::new(),
            operation_count: 0,
            seen: BTreeMap::new(),
            acknowledged: 0,
            counted_from: Duration::ZERO,
        }
    }

    /// Stores a claim unless a newer one is known.
    pub fn learn(&mut self, claim: &Arc<Claim>) {
        let known = self.claims.entry(claim.partition).or_insert_with(|| claim.clone());
        if known.epoch < claim.epoch {
            *known = claim.clone();
        }
    }

    /// Resets the count of acknowledged writes. From now on only writes that begin later are counted.
    pub fn reset_acknowledged(&mut self, now: Duration) {
        self.acknowledged = 0;
        self.counted_from = now;
    }

    /// Ends the process. Its clients never learn the outcome of open operations, and its claims are lost. After a
    /// restart, request ids differ from all earlier ones.
    pub fn crash(&mut self, checkers: &mut Checkers) {
        let open: Vec<u64> = self.operations.keys().copied().collect();
        for number in open {
            if let Some(operation) = self.operations.get_mut(&number) {
                operation.may_have_applied |= operation.attempt > 0;
            }
            self.give_up(checkers, number);
        }
        self.down = true;
        self.member = None;
        self.timer = None;
        self.claims.clear();
        self.generation += 1;
        self.router_id = (u128::from(self.generation) << 64) | (0xa0 + self.index as u128);
        self.counter = 0;
    }

    /// Whether no operation is open.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.operations.is_empty()
    }

    /// A client starts a random operation. Returns its number, or `None` when too many are open.
    pub fn begin(
        &mut self,
        now: Duration,
        rng: &mut Rng,
        checkers: &mut Checkers,
        partition: Partition,
        keys: Key,
        value: Value,
    ) -> Option<u64> {
        let key = rng.below(keys.into()) as Key;
        let wanted = match rng.below(100) {
            0..50 => {
                let condition = rng.chance(200_000);
                let version = self.seen.get(&(partition, key)).map_or(0, |cell| cell.version);
                Wanted::Write(Action { key, value, expected: condition.then_some(version) })
            }
            50..95 => Wanted::Read(key),
            _ => Wanted::ReadAny(key),
        };
        let has_request_id = rng.chance(900_000);
        self.begin_with(now, checkers, partition, wanted, has_request_id)
    }

    /// A client starts this operation. `has_request_id`: a write gets a request id, so that it can be repeated safely.
    pub(crate) fn begin_with(
        &mut self,
        now: Duration,
        checkers: &mut Checkers,
        partition: Partition,
        wanted: Wanted,
        has_request_id: bool,
    ) -> Option<u64> {
        if self.operations.len() >= self.open_max {
            return None;
        }
        self.operation_count += 1;
        let mut counter = None;
        if let Wanted::Write(action) = wanted {
            checkers.history(partition, action.key).write_began(action.value, now);
            if has_request_id {
                self.counter += 1;
                counter = Some(self.counter);
            }
        }
        let operation = Operation {
            partition,
            wanted,
            began: now,
            attempt: 0,
            counter,
            may_have_applied: false,
            hinted_claim: None,
            misdirected: 0,
        };
        self.operations.insert(self.operation_count, operation);
        Some(self.operation_count)
    }

    /// The next attempt at an operation, and the node to send it to. `None` when the operation has ended or no owner is
    /// known.
    pub fn attempt(&mut self, now: Duration, rng: &mut Rng, number: u64) -> Option<(NodeId, Ask)> {
        let first_open = self.operations.values().find_map(|it| it.counter);
        let operation = self.operations.get_mut(&number)?;
        operation.attempt += 1;
        let (to, epoch) = match &self.member {
            None => {
                let claim = self.claims.get(&operation.partition)?;
                let is_any_read = matches!(operation.wanted, Wanted::ReadAny(_));
                let rank = if is_any_read { rng.below(claim.owners.len()) } else { 0 };
                (claim.owners.get(rank)?.node.clone(), claim.epoch)
            }
            Some(member) => {
                let hinted_claim = operation.hinted_claim.take();
                let known = member.map.epoch(operation.partition);
                match hinted_claim.filter(|claim| claim.epoch > known) {
                    Some(claim) => (claim.primary()?.node.clone(), claim.epoch),
                    None => (member.pick(now, rng, operation.partition, operation.wanted)?, known),
                }
            }
        };
        let request = operation.counter.map(|counter| RequestId {
            router: self.router_id,
            counter,
            open: first_open.unwrap_or(counter),
        });
        let ask = Ask {
            router: self.index,
            operation: number,
            attempt: operation.attempt,
            partition: operation.partition,
            epoch,
            began: operation.began,
            wanted: operation.wanted,
            request,
        };
        Some((to, ask))
    }

    /// Handles an attempt for which no owner is known.
    pub(crate) fn retry_without_owner(
        &mut self,
        now: Duration,
        timeouts: &RouterTimeouts,
        checkers: &mut Checkers,
        number: u64,
    ) -> NextStep {
        let Some(operation) = self.operations.get(&number) else { return NextStep::Nothing };
        if now < operation.began + timeouts.client {
            return NextStep::Again(timeouts.pause_max);
        }
        self.give_up(checkers, number);
        NextStep::Nothing
    }

    /// Handles an attempt without a reply in time.
    pub fn timed_out(
        &mut self,
        now: Duration,
        timeouts: &RouterTimeouts,
        checkers: &mut Checkers,
        number: u64,
        attempt: u32,
    ) -> NextStep {
        let Some(operation) = self.operations.get_mut(&number).filter(|it| it.attempt == attempt) else {
            return NextStep::Nothing;
        };
        operation.may_have_applied = true;
        // A repeated write without a request id would be a second write.
        let repeatable = operation.counter.is_some() || !matches!(operation.wanted, Wanted::Write(_));
        if repeatable && now < operation.began + timeouts.client {
            return NextStep::Again(Duration::ZERO);
        }
        self.give_up(checkers, number);
        NextStep::Nothing
    }

    /// Handles the reply of a node.
    pub fn answered(
        &mut self,
        now: Duration,
        rng: &mut Rng,
        timeouts: &RouterTimeouts,
        checkers: &mut Checkers,
        (number, attempt): (u64, u32),
        answer: &Answer,
    ) -> NextStep {
        if let Answer::Refused(Admission::Misdirected(claim)) = answer {
            self.learn(claim);
            self.hint(now, claim);
        }
        if self.member.is_some() && matches!(answer, Answer::Refused(_) | Answer::Unknown) {
            return self.handle_refusal(now, rng, timeouts, checkers, (number, attempt), answer);
        }
        let Some(operation) = self.operations.get_mut(&number).filter(|it| it.attempt == attempt) else {
            return NextStep::Nothing;
        };
        match answer {
            Answer::Written(verdict) => self.written(now, checkers, number, *verdict),
            Answer::Acknowledged => self.acknowledged(now, checkers, number),
            Answer::Found(cell) => self.found(now, checkers, number, *cell),
            Answer::Unknown => {
                operation.may_have_applied = true;
                if operation.counter.is_some() && now < operation.began + timeouts.client {
                    return NextStep::Again(rng.time(Duration::ZERO, timeouts.pause_max));
                }
                self.give_up(checkers, number);
            }
            Answer::Refused(_) if now >= operation.began + timeouts.client => self.give_up(checkers, number),
            Answer::Refused(Admission::Misdirected(_)) => return NextStep::Again(Duration::ZERO),
            Answer::Refused(Admission::DiskFull) => self.give_up(checkers, number),
            Answer::Refused(_) => return NextStep::Again(rng.time(Duration::ZERO, timeouts.pause_max)),
        }
        NextStep::Nothing
    }

    /// Handles a refusal by the rules of the production router.
    fn handle_refusal(
        &mut self,
        now: Duration,
        rng: &mut Rng,
        timeouts: &RouterTimeouts,
        checkers: &mut Checkers,
        (number, attempt): (u64, u32),
        answer: &Answer,
    ) -> NextStep {
        let known = self.member.as_ref().map(|member| Arc::clone(&member.map));
        let Some(operation) = self.operations.get_mut(&number).filter(|it| it.attempt == attempt) else {
            return NextStep::Nothing;
        };
        let known = known.map_or(Epoch(0), |map| map.epoch(operation.partition));
        let outcome = match answer {
            Answer::Refused(Admission::Misdirected(claim)) => {
                let newer = claim.epoch > known;
                operation.hinted_claim = newer.then(|| claim.clone());
                operation.misdirected = if newer { operation.misdirected + 1 } else { 0 };
                AttemptOutcome::Misdirected { newer }
            }
            Answer::Refused(Admission::Wait(_)) => AttemptOutcome::Misdirected { newer: false },
            Answer::Refused(Admission::Behind) => AttemptOutcome::Behind,
            Answer::Unknown => AttemptOutcome::Unknown,
            _ => AttemptOutcome::Answered,
        };
        operation.may_have_applied |= outcome == AttemptOutcome::Unknown;
        let context = VerdictContext {
            safe: !matches!(operation.wanted, Wanted::Write(_)),
            replayable: true,
            request_id: operation.counter.is_some(),
            claimed: true,
            plain: false,
            owner: Health::Alive,
            others_left: false,
            map_changed: false,
            retries: 0,
            retries_max: 1,
            misdirected: operation.misdirected,
        };
        let may_retry = now < operation.began + timeouts.client;
        match verdict(outcome, &context) {
            RouteVerdict::Follow { .. } if may_retry => {
                NextStep::Again(follow_pause(operation.misdirected, rng.next_u64()))
            }
            RouteVerdict::TryNext { .. } if may_retry => NextStep::Again(Duration::ZERO),
            RouteVerdict::Hold { .. } if may_retry => {
                operation.misdirected = 0;
                NextStep::Again(rng.time(Duration::ZERO, timeouts.pause_max))
            }
            _ => {
                self.give_up(checkers, number);
                NextStep::Nothing
            }
        }
    }

    /// Passes the claim of a refusal to the control plane.
    fn hint(&mut self, now: Duration, claim: &Claim) {
        if let Some(member) = &mut self.member {
            let hint =
                ClaimHint { partition: claim.partition, epoch: claim.epoch, owners: claim.owners.clone() };
            member.plane.handle_command(now, Command::Hint(hint));
        }
    }

    fn written(&mut self, now: Duration, checkers: &mut Checkers, number: u64, verdict: Verdict) {
        let Some(operation) = self.operations.remove(&number) else { return };
        let Wanted::Write(action) = operation.wanted else { return };
        let Operation { partition, began, .. } = operation;
        let Action { key, value, expected } = action;
        match verdict {
            Verdict::Put { version } => {
                checkers.write_ended(partition, key, value, Fate::Acknowledged(now));
                checkers.acknowledged(now, partition, version);
                if began >= self.counted_from {
                    self.acknowledged += 1;
                }
                // A successful conditional write proves that the key had the expected version, so it also counts as a
                // read of that version.
                let before = self.seen.insert((partition, key), Cell { value, version });
                match (expected, before) {
                    (Some(0), _) => checkers.history(partition, key).read(began, now, None),
                    (Some(expected), Some(cell)) if cell.version == expected => {
                        checkers.history(partition, key).read(began, now, Some(cell.value));
                    }
                    _ => {}
                }
            }
            Verdict::Unmet { found } => {
                checkers.write_ended(partition, key, value, Fate::Refused);
                checkers.history(partition, key).read(began, now, found.map(|cell| cell.value));
                self.remember(partition, key, found);
            }
            Verdict::Forgotten => {
                checkers.violated(
                    now,
                    Rule::OnceOnly,
                    format!("the open request {:?} is forgotten", operation.counter),
                );
            }
        }
    }

    fn acknowledged(&mut self, now: Duration, checkers: &mut Checkers, number: u64) {
        let Some(operation) = self.operations.remove(&number) else { return };
        if let Wanted::Write(action) = operation.wanted {
            checkers.write_ended(operation.partition, action.key, action.value, Fate::Acknowledged(now));
        }
    }

    fn found(&mut self, now: Duration, checkers: &mut Checkers, number: u64, cell: Option<Cell>) {
        let Some(operation) = self.operations.remove(&number) else { return };
        if let Wanted::Read(key) = operation.wanted {
            checkers.history(operation.partition, key).read(
                operation.began,
                now,
                cell.map(|cell| cell.value),
            );
            self.remember(operation.partition, key, cell);
        }
    }

    fn remember(&mut self, partition: Partition, key: Key, cell: Option<Cell>) {
        if let Some(cell) = cell {
            self.seen.insert((partition, key), cell);
        }
    }

    /// Whether an operation is a write that may have been appended to a log.
    pub(crate) fn may_have_applied(&self, number: u64) -> bool {
        self.operations
            .get(&number)
            .is_some_and(|it| it.may_have_applied && matches!(it.wanted, Wanted::Write(_)))
    }

    pub(crate) fn give_up(&mut self, checkers: &mut Checkers, number: u64) {
        let Some(operation) = self.operations.remove(&number) else { return };
        if let Wanted::Write(action) = operation.wanted {
            let fate = if operation.may_have_applied { Fate::Unknown } else { Fate::Refused };
            checkers.write_ended(operation.partition, action.key, action.value, fate);
        }
    }
}
