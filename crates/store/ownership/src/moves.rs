//! Planned moves: copy, fence, replicate the rest, propose. Also the hand-over of a node that stops.

use std::sync::Arc;
use std::time::Duration;

use ringway_topology::claim::FIRST_EPOCH;
use ringway_topology::{Owner, Partition};

use crate::deciding::Proposal;
use crate::event::{Event, MoveObstacle, MovePhase, MoveProgress};
use crate::node::Node;
use crate::replica::Replica;
use crate::replication::{FollowerProgress, LeaderTerm, ReplicationState};
use crate::role::ElectionRole;
use crate::timers::Timer;
use crate::types::{Ballot, Claim};

/// The maximum number of entries that the target may lack when the fence starts. These entries are replicated while
/// requests wait.
const FENCE_LAG_MAX: u64 = 64;

/// How many times the longest fence time may double. It doubles with each failed attempt, so that a move also succeeds
/// on a slow disk.
const FENCE_DOUBLINGS_MAX: u32 = 2;

/// How many times the pause after a failed move may double.
const RETRY_DOUBLINGS_MAX: u32 = 4;

/// The reason that is reported when a joiner's copy was given up without an error report.
const SILENT_COPY: &str = "a copy made no progress for too long, or too much was written meanwhile";

/// The planned move in progress.
#[derive(Debug)]
pub(crate) struct PlannedMove {
    pub(crate) to: Arc<[Owner]>,
    phase: MovePhase,
    since: Duration,
    /// When the move last made progress. The move is given up when it makes no progress for too long.
    last_progress_at: Duration,
    bytes: u64,
    /// Why a copy was given up, for people.
    pub(crate) failure: Option<String>,
    pub(crate) proposal: Option<Proposal>,
}

impl PlannedMove {
    /// Whether the move fences the partition, so that no request is admitted.
    pub(crate) fn is_fenced(&self) -> bool {
        matches!(self.phase, MovePhase::Fenced | MovePhase::Proposed)
    }
}

impl LeaderTerm {
    /// The progress of the planned move, for status and events.
    pub(crate) fn move_progress(&self, partition: Partition) -> Option<MoveProgress> {
        let planned_move = self.planned_move.as_ref()?;
        Some(MoveProgress {
            partition,
            epoch: self.claim.epoch,
            to: planned_move.to.clone(),
            phase: planned_move.phase,
            bytes: planned_move.bytes,
            since: planned_move.since,
            why: None,
        })
    }

    /// The number of `owners` that have stored the log durably up to `seq`, by their replies of this epoch.
    fn stored_count(&self, me: &Owner, owners: &[Owner], seq: u64) -> usize {
        owners.iter().filter(|owner| self.has_stored(me, owner, seq)).count()
    }

    fn has_stored(&self, me: &Owner, owner: &Owner, seq: u64) -> bool {
        if owner == me {
            return self.durable >= seq;
        }
        self.progress.get(owner).is_some_and(|progress| progress.follows() && progress.matched >= seq)
    }

    /// Whether the target's primary and a majority of the target have the log up to `seq`. With `joiners_too`, every
    /// joiner must have it as well; that is required until the fence starts.
    fn target_has_log(&self, me: &Owner, to: &[Owner], seq: u64, joiners_too: bool) -> bool {
        let primary_has_log = to.first().is_some_and(|first| self.has_stored(me, first, seq));
        let joiners = to.iter().filter(|owner| !self.claim.names(owner));
        let joiners_have_log =
            !joiners_too || joiners.into_iter().all(|joiner| self.has_stored(me, joiner, seq));
        primary_has_log && joiners_have_log && self.stored_count(me, to, seq) > to.len() / 2
    }
}

/// The last move of a partition, which failed.
#[derive(Debug)]
pub(crate) struct MoveFailure {
    why: Arc<str>,
    /// The earliest time for the next move.
    retry_at: Duration,
}

/// What a primary should do with its partition, by the desired placement and the present faults.
#[derive(Debug)]
enum MoveDecision {
    /// The owners are the desired ones, or this node does not serve as the primary.
    Stay,
    /// The partition should have other owners, but cannot get them now.
    Wait(MoveObstacle),
    /// The partition should move to these owners.
    Move(Arc<[Owner]>),
}

impl MoveDecision {
    fn target(self) -> Option<Arc<[Owner]>> {
        if let Self::Move(to) = self { Some(to) } else { None }
    }
}

/// The desired owners, reordered if the first one has an unhealthy disk. Then this node leads if it is one of the
/// desired owners, else the first one with a healthy disk. `None` when there is no such owner.
fn led_by_healthy_disk(node: &Node, desired: &Arc<[Owner]>) -> Option<Arc<[Owner]>> {
    let is_healthy = |owner: &&Owner| !node.desired.impaired.contains(*owner);
    if desired.first().is_none_or(|first| is_healthy(&first)) {
        return Some(desired.clone());
    }
    let me = desired.iter().find(|owner| *owner == node.me());
    let first = me.or_else(|| desired.iter().find(is_healthy))?;
    let others = desired.iter().filter(|owner| *owner != first);
    Some([first].into_iter().chain(others).cloned().collect())
}

/// The owners whose absence prevents a move to `to`. The new primary, every joiner and a majority of the target must be
/// alive and ready. An owner that stays a replica may be down.
fn missing_owners(node: &Node, claim: &Claim, to: &[Owner]) -> Vec<Owner> {
    let is_eligible = |owner: &Owner| node.is_eligible(owner);
    let has_majority = to.iter().filter(|owner| is_eligible(owner)).count() > to.len() / 2;
    let is_required = |rank: usize, owner: &Owner| rank == 0 || !claim.names(owner) || !has_majority;
    let missing =
        to.iter().enumerate().filter(|(rank, owner)| is_required(*rank, owner) && !is_eligible(owner));
    missing.map(|(_, owner)| owner.clone()).collect()
}

/// Whether two owner lists have the same primary and the same set of owners.
fn is_same_but_for_order(one: &[Owner], other: &[Owner]) -> bool {
    one.first() == other.first() && one.len() == other.len() && one.iter().all(|owner| other.contains(owner))
}

impl Replica {
    /// Decides whether this primary should move the partition now, and to which owners.
    fn decide_move(&self, node: &Node) -> MoveDecision {
        let Some(term) = self.role.leader().filter(|term| term.is_serving) else { return MoveDecision::Stay };
        if node.desired.stopping {
            let successor = self.successor(node, term);
            return successor.map_or(MoveDecision::Wait(MoveObstacle::NoSuccessor), MoveDecision::Move);
        }
        if node.is_impaired()
            && let Some(to) = self.successor(node, term)
        {
            return MoveDecision::Move(to);
        }
        if term.progress.iter().any(|(owner, p)| p.is_sealed && term.claim.names(owner)) {
            // An owner that sealed itself for a failed candidacy can follow again only at the next epoch. So decide a
            // new claim with the same owners first. The desired placement can wait for that.
            return MoveDecision::Move(term.claim.owners.clone());
        }
        let Some(desired) = node.desired.owners.get(&self.partition) else { return MoveDecision::Stay };
        let Some(first) = desired.first().filter(|_| *desired != term.claim.owners) else {
            return MoveDecision::Stay;
        };
        if node.desired.paused {
            return MoveDecision::Wait(MoveObstacle::Paused);
        }
        let missing = match led_by_healthy_disk(node, desired) {
            None => desired.to_vec(),
            Some(target) if target != *desired && is_same_but_for_order(&target, &term.claim.owners) => {
                vec![first.clone()]
            }
            Some(target) => match missing_owners(node, &term.claim, &target) {
                missing if missing.is_empty() => return MoveDecision::Move(target),
                missing => missing,
            },
        };
        MoveDecision::Wait(MoveObstacle::Unavailable(missing))
    }

    /// Why the partition does not start to move, although it should have other owners. `None` at nodes other than the
    /// primary.
    pub(crate) fn move_obstacle(&self, node: &Node) -> Option<MoveObstacle> {
        let term = self.role.leader().filter(|term| term.planned_move.is_none())?;
        match self.decide_move(node) {
            MoveDecision::Stay => None,
            MoveDecision::Wait(obstacle) => Some(obstacle),
            // The move only unseals an owner.
            MoveDecision::Move(to) if to == term.claim.owners => None,
            MoveDecision::Move(_) => {
                let failure = self.move_failure.as_ref().filter(|failure| failure.retry_at > node.now);
                Some(match failure {
                    Some(failure) => MoveObstacle::Failed(failure.why.clone()),
                    None if self.may_move_at(node) > node.now => MoveObstacle::NewPrimary,
                    None => MoveObstacle::Queued,
                })
            }
        }
    }

    /// The present owners in another order: led by the best owner other than this node. Owners with a healthy disk
    /// come first, then those with the longest log. If this node is stopping, the new leader's disk may be unhealthy.
    fn successor(&self, node: &Node, term: &LeaderTerm) -> Option<Arc<[Owner]>> {
        let can_lead = |owner: &&Owner| {
            let progress = term.progress.get(owner);
            node.is_eligible(owner) && progress.is_some_and(|p| p.follows() && !p.is_sealed)
        };
        let is_healthy = |owner: &Owner| {
            let is_full = term.progress.get(owner).is_some_and(|progress| progress.is_disk_full);
            !is_full && !node.desired.impaired.contains(owner)
        };
        let matched = |owner: &&Owner| term.progress.get(owner).map_or(0, |progress| progress.matched);
        let owners = &term.claim.owners;
        let others = owners.iter().rev().filter(|owner| *owner != node.me()).filter(can_lead);
        let others = others.filter(|owner| node.desired.stopping || is_healthy(owner));
        // Reversed, because `max_by_key` returns the last maximum and the first one is wanted.
        let best = others.max_by_key(|owner| (is_healthy(owner), matched(owner)))?;
        let others = owners.iter().filter(|owner| *owner != best && *owner != node.me());
        Some([best].into_iter().chain(others).chain([node.me()]).cloned().collect())
    }

    /// Whether another owner can lead this partition, or is about to.
    pub(crate) fn can_hand_over(&self, node: &Node) -> bool {
        let Some(term) = self.role.leader() else { return false };
        term.planned_move.is_some() || self.successor(node, term).is_some()
    }

    /// Checks whether the partition should move. If so, queues the move until there is capacity.
    pub(crate) fn review_move(&mut self, node: &mut Node) {
        node.queues.copy_moves.remove(&self.partition);
        node.queues.reorder_moves.remove(&self.partition);
        let desired = self.decide_move(node).target();
        self.drop_outdated_move(node, desired.as_ref());
        let Some(term) = self.role.leader() else { return };
        let timer = Timer::ReviewMove(self.partition);
        let Some(to) = desired.filter(|_| term.planned_move.is_none()) else {
            if node.desired.stopping && term.planned_move.is_none() {
                node.timers.set_by(timer, node.now + node.timing().retry_period);
            }
            return;
        };
        let not_before = self.may_move_at(node);
        if not_before > node.now {
            return node.timers.set_by(timer, not_before);
        }
        let has_joiners = to.iter().any(|owner| !term.claim.names(owner));
        let queue = if has_joiners { &mut node.queues.copy_moves } else { &mut node.queues.reorder_moves };
        queue.insert(self.partition);
        node.timers.set_by(Timer::Moves, node.now);
    }

    /// The earliest time for the next move. There is a pause after a failed move, and after a change of the primary.
    ///
    /// The second pause has this reason: a node that stops hands its partitions over before the other nodes know that
    /// it stops. Without the pause they would hand the partitions back.
    fn may_move_at(&self, node: &Node) -> Duration {
        let retry_at = self.move_failure.as_ref().map_or(Duration::ZERO, |failure| failure.retry_at);
        let elected_term = self.role.leader().filter(|term| term.claim.epoch > FIRST_EPOCH);
        match elected_term {
            Some(term) if !node.desired.stopping => retry_at.max(term.since + node.timing().move_retry),
            _ => retry_at,
        }
    }

    /// Aborts a move that has not fenced its partition yet, if its target is no longer desired.
    fn drop_outdated_move(&mut self, node: &mut Node, desired: Option<&Arc<[Owner]>>) {
        let Some(planned_move) = self.role.leader().and_then(|term| term.planned_move.as_ref()) else {
            return;
        };
        let is_before_fence = matches!(planned_move.phase, MovePhase::Preparing | MovePhase::Copying);
        if is_before_fence && !node.desired.paused && desired != Some(&planned_move.to) {
            self.abort_move(node, "its target is no longer desired, or cannot take part");
            self.move_failure = None;
        }
    }

    /// Starts the desired move, for which there is capacity.
    pub(crate) fn begin_move(&mut self, node: &mut Node) {
        let Some(to) = self.decide_move(node).target() else { return };
        if self.may_move_at(node) > node.now
            || self.role.leader().is_none_or(|term| term.planned_move.is_some())
        {
            return;
        }
        let Some(mut term) = self.role.take_leader() else { return };
        node.stats.moves_begun += 1;
        let claim = term.claim.clone();
        if to == claim.owners {
            node.stats.moves_healing += 1;
        }
        // An owner that has just returned must not wait for its next heartbeat.
        for progress in term.progress.values_mut().filter(|it| matches!(it.state, ReplicationState::Probe)) {
            progress.due = node.now;
        }
        let joiners: Vec<&Owner> = to.iter().filter(|owner| !claim.names(owner)).collect();
        for joiner in &joiners {
            let mut progress = FollowerProgress::new(term.first, node.now);
            self.begin_copy(node, &claim, &mut progress);
            term.progress.insert((*joiner).clone(), progress);
        }
        let phase = if joiners.is_empty() { MovePhase::Preparing } else { MovePhase::Copying };
        if joiners.is_empty() {
            node.fenced.insert(self.partition);
            node.pace.charge_handover(node.now);
        }
        let (since, last_progress_at) = (node.now, node.now);
        term.planned_move = Some(Box::new(PlannedMove {
            to,
            phase,
            since,
            last_progress_at,
            bytes: 0,
            failure: None,
            proposal: None,
        }));
        self.role = ElectionRole::Leader(term);
        self.report_move(node, None);
        self.run_primary_duties(node);
    }

    fn report_move(&self, node: &mut Node, why: Option<String>) {
        let progress = self.role.leader().and_then(|term| term.move_progress(self.partition));
        if let Some(progress) = progress {
            node.event(Event::Move(MoveProgress { why, ..progress }));
        }
    }

    fn enter_phase(&mut self, node: &mut Node, phase: MovePhase) {
        let Some(planned_move) = self.role.leader_mut().and_then(|term| term.planned_move.as_mut()) else {
            return;
        };
        (planned_move.phase, planned_move.since, planned_move.last_progress_at) = (phase, node.now, node.now);
        self.report_move(node, None);
    }

    /// Records that a joiner has downloaded more.
    pub(crate) fn note_copied(&mut self, node: &Node, from: &Owner) {
        let Some(term) = self.role.leader_mut() else { return };
        let bytes = term.progress.values().filter_map(Self::downloaded_bytes).fold(0, u64::saturating_add);
        let Some(planned_move) =
            term.planned_move.as_mut().filter(|planned_move| planned_move.to.contains(from))
        else {
            return;
        };
        planned_move.bytes = planned_move.bytes.max(bytes);
        planned_move.last_progress_at = node.now;
    }

    /// Enters the next phase of the move if the progress of the owners allows it.
    pub(crate) fn advance_move(&mut self, node: &mut Node) {
        let last = self.log.last().seq;
        let Some(term) = self.role.leader() else { return };
        let Some(planned_move) = &term.planned_move else { return };
        match planned_move.phase {
            MovePhase::Preparing if self.is_ready_for_fence(node) => self.fence(node),
            MovePhase::Copying if self.is_ready_for_fence(node) => node.queue_fence(self.partition),
            MovePhase::Fenced => {
                // Whether the whole log is committed and durable here. The next epoch starts after it.
                let is_fully_committed = self.commit == last && term.durable >= last;
                if is_fully_committed && term.target_has_log(node.me(), &planned_move.to, last, false) {
                    self.propose_move(node);
                }
            }
            _ => {}
        }
    }

    /// Whether a move has not fenced the partition yet, and its target has nearly the whole log.
    fn is_ready_for_fence(&self, node: &Node) -> bool {
        let Some(term) = self.role.leader() else { return false };
        let Some(planned_move) = &term.planned_move else { return false };
        let seq = self.log.last().seq.saturating_sub(FENCE_LAG_MAX).max(term.first);
        !planned_move.is_fenced() && term.target_has_log(node.me(), &planned_move.to, seq, true)
    }

    /// Fences the partition in its turn. A target that has fallen behind meanwhile queues it again later.
    pub(crate) fn fence_after_copy(&mut self, node: &mut Node) {
        if self.is_ready_for_fence(node) {
            self.fence(node);
        }
    }

    fn fence(&mut self, node: &mut Node) {
        node.fenced.insert(self.partition);
        self.enter_phase(node, MovePhase::Fenced);
        self.advance_move(node);
    }

    /// Proposes the claim of the move. After this the move cannot be aborted: it succeeds, or another claim is decided
    /// first.
    fn propose_move(&mut self, node: &mut Node) {
        let end = self.log.last();
        let Some(term) = self.role.leader_mut() else { return };
        let Some(planned_move) = &mut term.planned_move else { return };
        let epoch = term.claim.next_epoch();
        let claim =
            Arc::new(Claim { partition: self.partition, epoch, owners: planned_move.to.clone(), end });
        let ballot = Ballot { round: 0, proposer: node.me().clone() };
        planned_move.proposal = Some(Proposal::new(ballot.clone(), claim.clone()));
        self.serving_since = None;
        self.enter_phase(node, MovePhase::Proposed);
        self.propose(node, &claim, &ballot);
    }

    /// Repeats the proposal, or aborts a move that makes no progress.
    pub(crate) fn supervise_move(&mut self, node: &mut Node) {
        let now = node.now;
        let Some(term) = self.role.leader() else { return };
        let Some(planned_move) = &term.planned_move else { return };
        let (fence_timeout, copy_timeout) = (node.timing().fence_timeout, node.timing().copy_timeout);
        let fence_timeout = fence_timeout * 2_u32.pow(self.moves_failed.min(FENCE_DOUBLINGS_MAX));
        // A proposal cannot be given up, so its repeats become rarer with its age.
        let pause = match planned_move.phase {
            MovePhase::Proposed => {
                let age = planned_move.last_progress_at.saturating_sub(planned_move.since);
                age.min(node.timing().lease / 2).max(node.repeat_pause_of_owners(&term.claim))
            }
            _ => node.timing().retry_period,
        };
        let retry = now + pause;
        let ballot =
            planned_move.proposal.as_ref().filter(|proposal| proposal.is_sent).map(|p| p.ballot.clone());
        let is_copy_lost = planned_move.to.iter().any(|owner| {
            let joiner = term.progress.get(owner).filter(|_| !term.claim.names(owner));
            joiner.is_some_and(|joiner| matches!(joiner.state, ReplicationState::NeedsCopy))
        });
        match planned_move.phase {
            MovePhase::Preparing | MovePhase::Copying if is_copy_lost => {
                let why = planned_move.failure.clone().unwrap_or_else(|| SILENT_COPY.to_owned());
                self.abort_move(node, &why);
            }
            MovePhase::Preparing if now >= planned_move.since + fence_timeout => {
                self.abort_move(node, "the target lags behind");
            }
            MovePhase::Copying if now >= Self::last_progress(now, planned_move, term) + copy_timeout => {
                self.abort_move(node, "the target does not respond");
            }
            MovePhase::Fenced if now >= planned_move.since + fence_timeout => {
                self.abort_move(node, "the target did not catch up while the partition was fenced");
            }
            MovePhase::Proposed if ballot.is_some() && now >= planned_move.last_progress_at + pause => {
                if let Some(planned_move) = self.role.leader_mut().and_then(|term| term.planned_move.as_mut())
                {
                    planned_move.last_progress_at = now;
                }
                if let Some(ballot) = ballot {
                    self.send_proposal(node, &ballot);
                }
            }
            _ => {}
        }
        if self.role.leader().is_some_and(|term| term.planned_move.is_some()) {
            node.timers.set_by(Timer::PrimaryDuties(self.partition), retry);
        }
    }

    /// When a copying move last made progress. A move whose joiners all follow the log only waits for fence capacity,
    /// so it counts as progressing.
    fn last_progress(now: Duration, planned_move: &PlannedMove, term: &LeaderTerm) -> Duration {
        let mut joiners = planned_move.to.iter().filter(|owner| !term.claim.names(owner));
        let all_follow =
            joiners.all(|joiner| term.progress.get(joiner).is_some_and(FollowerProgress::follows));
        if all_follow { now } else { planned_move.last_progress_at }
    }

    /// Aborts the move before its proposal. The owners stay the same.
    pub(crate) fn abort_move(&mut self, node: &mut Node, why: &str) {
        let Some(term) = self.role.leader_mut() else { return };
        if term.is_proposed() {
            return;
        }
        let Some(planned_move) = &mut term.planned_move else { return };
        planned_move.phase = MovePhase::Aborted;
        planned_move.since = node.now;
        node.stats.moves_aborted += 1;
        self.report_move(node, Some(why.to_owned()));
        self.clear_move(node);
        let backoff_factor = 2_u32.pow(self.moves_failed.min(RETRY_DOUBLINGS_MAX));
        self.moves_failed = self.moves_failed.saturating_add(1);
        let retry_at = node.now + node.timing().move_retry * backoff_factor;
        self.move_failure = Some(Box::new(MoveFailure { why: why.into(), retry_at }));
        node.timers.set_by(Timer::ReviewMove(self.partition), retry_at);
    }

    fn clear_move(&mut self, node: &mut Node) {
        let Some(term) = self.role.leader_mut() else { return };
        term.planned_move = None;
        let claim = term.claim.clone();
        term.progress.retain(|owner| claim.names(owner));
        node.fenced.remove(&self.partition);
        self.release_copy_slot(node);
        node.timers.set_by(Timer::Moves, node.now);
    }

    /// Ends the move together with the primary's term. The move is committed if `next` is the claim that it proposed.
    pub(crate) fn end_move(&mut self, node: &mut Node, term: &mut LeaderTerm, next: Option<&Arc<Claim>>) {
        let Some(mut planned_move) = term.planned_move.take() else { return };
        let proposed = planned_move.proposal.take().map(|proposal| proposal.claim);
        let is_committed = proposed.is_some() && proposed.as_ref() == next;
        planned_move.phase = if is_committed { MovePhase::Committed } else { MovePhase::Aborted };
        planned_move.since = node.now;
        let counter =
            if is_committed { &mut node.stats.moves_committed } else { &mut node.stats.moves_aborted };
        *counter += 1;
        self.moves_failed = 0;
        term.planned_move = Some(planned_move);
        let progress = term.move_progress(self.partition);
        term.planned_move = None;
        if let Some(progress) = progress {
            let why = (!is_committed).then(|| "this node lost its role as primary first".to_owned());
            node.event(Event::Move(MoveProgress { why, ..progress }));
        }
    }
}
