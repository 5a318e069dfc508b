//! One partition at one node: its acceptor's record, its log, and its role under the present claim.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringway_topology::{Epoch, Owner, Partition};

use crate::catch_up::IncomingCopy;
use crate::disk::{Applied, DiskOp, RecoveredPartition, Ticket};
use crate::event::{Event, PartitionStatus, Role};
use crate::forcing::ForceState;
use crate::log::Log;
use crate::message::Message;
use crate::moves::MoveFailure;
use crate::node::{DurableAction, Node};
use crate::replication::LeaderTerm;
use crate::request::{Admission, Token, Visible, WriteOutcome};
use crate::role::ElectionRole;
use crate::timers::Timer;
use crate::types::{Acceptor, Ballot, Claim, Copy, CopyTag, Entry, Op, Position};

/// From where this node learned a decided claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClaimSource {
    /// Gossip or the bootstrap record. Every member learns the claim there.
    Gossip,
    /// Another owner. Gossip has to spread the claim.
    Owner,
    /// A decision of this process. Gossip has to spread the claim.
    Decision,
}

/// One partition at one node. A node has thousands, so rarely used fields are boxed.
#[derive(Debug)]
pub(crate) struct Replica {
    pub(crate) partition: Partition,
    /// The acceptor's record as it will be once all issued batches are durable. Messages that depend on it wait until
    /// then.
    pub(crate) acceptor: Acceptor,
    pub(crate) log: Log,
    /// The batch with the last change of the log.
    pub(crate) log_ticket: Ticket,
    /// The seq of the last entry known to be committed.
    pub(crate) commit: u64,
    /// The seq of the last entry that was handed to the disk to be applied.
    pub(crate) applying: u64,
    /// The position of the last applied entry.
    pub(crate) applied: Position,
    /// The batch that last replaced the data. Results of earlier batches are obsolete.
    pub(crate) data_replaced_by: Ticket,
    pub(crate) role: ElectionRole,
    /// Since when this process has served as the primary of the present claim, unless it has proposed a move.
    pub(crate) serving_since: Option<Duration>,
    /// The copy that this node is downloading.
    pub(crate) incoming_copy: Option<Box<IncomingCopy>>,
    /// The last copy that was started here, and whether it is installed.
    pub(crate) last_started_copy: Option<Box<(CopyTag, bool)>>,
    /// Writes that wait for their log entry to be applied, by seq.
    pub(crate) waiting: BTreeMap<u64, Vec<Token>>,
    /// Every write that was acknowledged before this time, by this node's clock, is applied.
    pub(crate) fresh_as_of: Option<Duration>,
    /// The next value of `fresh_as_of`, and the seq that must be applied first.
    pub(crate) next_fresh_as_of: Option<(Duration, u64)>,
    /// The number of failed candidacies in a row.
    pub(crate) attempts: u32,
    /// The number of failed moves in a row.
    pub(crate) moves_failed: u32,
    /// The failure of the last move, after which the next one waits.
    pub(crate) move_failure: Option<Box<MoveFailure>>,
    /// When the data may be deleted, because the new primary serves.
    pub(crate) drop_at: Option<Duration>,
    /// The number of times that the claim was sent to its primary again.
    pub(crate) claim_repeats: u32,
    /// Whether a second claim of this epoch was reported.
    pub(crate) has_alarmed: bool,
    /// The state of forcing a claim.
    pub(crate) forcing: ForceState,
    /// The primary under which [`Node::followed`] lists this partition.
    followed_primary: Option<Owner>,
}

impl Replica {
    /// A partition that is new at this node.
    pub(crate) fn new(partition: Partition) -> Self {
        Self {
            partition,
            acceptor: Acceptor::default(),
            log: Log::starting_after(Position::ZERO),
            log_ticket: Ticket(0),
            commit: 0,
            applying: 0,
            applied: Position::ZERO,
            data_replaced_by: Ticket(0),
            role: ElectionRole::Follower,
            serving_since: None,
            incoming_copy: None,
            last_started_copy: None,
            waiting: BTreeMap::new(),
            fresh_as_of: None,
            next_fresh_as_of: None,
            attempts: 0,
            moves_failed: 0,
            move_failure: None,
            drop_at: None,
            claim_repeats: 0,
            has_alarmed: false,
            forcing: ForceState::default(),
            followed_primary: None,
        }
    }

    /// Restores a partition from disk. The node does not resume leadership: a process is never the primary of a claim
    /// that was installed before it started.
    pub(crate) fn recover(node: &mut Node, recovered: RecoveredPartition) -> Self {
        let mut replica = Self::new(recovered.partition);
        replica.acceptor = recovered.acceptor;
        replica.forcing = ForceState::new(node.now);
        replica.log = Log::starting_after(recovered.trimmed);
        for entry in recovered.log {
            if entry.position.seq == replica.log.last().seq + 1 {
                replica.log.push(entry);
            }
        }
        replica.applied = recovered.applied;
        replica.applying = recovered.applied.seq;
        replica.commit = recovered.applied.seq;
        if let Some(ballot) = replica.sealed_at() {
            node.note_round(ballot.round);
        }
        replica.update_node_sets(node);
        replica.resume(node);
        replica
    }

    fn resume(&mut self, node: &mut Node) {
        let Some(claim) = self.acceptor.claim.clone() else { return };
        if claim.epoch > Epoch(1) {
            node.event(Event::Decided(claim.clone()));
        }
        self.arm_takeover(node);
        self.arm_cleanup(node);
    }

    pub(crate) fn claim(&self) -> Option<&Arc<Claim>> {
        self.acceptor.claim.as_ref()
    }

    /// The epoch of the claim; 0 without a claim.
    pub(crate) fn epoch(&self) -> Epoch {
        self.claim().map_or(Epoch(0), |claim| claim.epoch)
    }

    /// The epoch that is decided next.
    pub(crate) fn next_epoch(&self) -> Epoch {
        Epoch(self.epoch().0.saturating_add(1))
    }

    /// Whether the claim names this node with its store.
    pub(crate) fn is_owner(&self, node: &Node) -> bool {
        self.claim().is_some_and(|claim| node.is_named(claim))
    }

    /// Processes a decided claim. Returns whether this node now follows the claim.
    pub(crate) fn learn(&mut self, node: &mut Node, claim: &Arc<Claim>, source: ClaimSource) -> bool {
        match self.claim().map_or(Ordering::Less, |known| known.epoch.cmp(&claim.epoch)) {
            Ordering::Greater => false,
            Ordering::Less => {
                self.install(node, claim, source);
                true
            }
            Ordering::Equal => self.is_known(node, claim),
        }
    }

    /// Whether a claim of the present epoch equals the known claim. Different claims of one epoch must never exist and
    /// are reported once.
    fn is_known(&mut self, node: &mut Node, claim: &Arc<Claim>) -> bool {
        let Some(known) = self.claim().filter(|known| **known != *claim).cloned() else { return true };
        if !std::mem::replace(&mut self.has_alarmed, true) {
            node.stats.alarms += 1;
            node.event(Event::Alarm { known, other: claim.clone() });
        }
        false
    }

    /// Installs a higher claim. Roles and leases of the old epoch end; the data stays.
    fn install(&mut self, node: &mut Node, claim: &Arc<Claim>, source: ClaimSource) {
        if let Some(since) = self.serving_since.take().filter(|_| claim.primary() != Some(node.me())) {
            node.note_lead_loss(since);
        }
        let is_own_move = self.role.leader().is_some_and(LeaderTerm::is_proposed);
        self.end_leader_term(node, Some(claim));
        if is_own_move && node.is_named(claim) && claim.primary() != Some(node.me()) {
            node.fenced.insert(self.partition);
        } else {
            node.release_fence(self.partition);
        }
        self.forget_outdated_confirmations(node, claim);
        self.end_candidacy(node);
        if let Some((ballot, _)) = self.acceptor.accepted.as_ref().filter(|(_, accepted)| accepted == claim) {
            node.record_election_step(ballot);
        }
        node.voted_at.remove(&self.partition);
        node.requested_at.remove(&self.partition);
        self.attempts = 0;
        self.forcing = ForceState::new(node.now);
        self.cancel_outdated_import(node, claim);
        let is_owner = node.is_named(claim);
        let copy = if is_owner { Copy::Owned } else { self.acceptor.copy.clone() };
        self.acceptor = Acceptor { claim: Some(claim.clone()), promised: None, accepted: None, copy };
        (self.drop_at, self.has_alarmed, self.claim_repeats) = (None, false, 0);
        // A store on probation may have forgotten that it has led under this claim before.
        let may_lead = source == ClaimSource::Decision || !self.is_on_probation(node);
        if claim.primary() == Some(node.me()) && may_lead && self.can_lead_from(claim.end) {
            self.start_leader_term(node, claim, claim.end);
        } else {
            self.persist_acceptor(node);
        }
        self.update_node_sets(node);
        self.arm_takeover(node);
        self.arm_cleanup(node);
        self.schedule_claim_repeat(node);
        if source != ClaimSource::Gossip && claim.epoch > Epoch(1) {
            node.event(Event::Decided(claim.clone()));
        }
    }

    /// Whether the log contains the last entry of the previous epoch and can be truncated to it, and the store can read
    /// every entry up to there.
    fn can_lead_from(&self, end: Position) -> bool {
        self.log.contains(end)
            && end.seq >= self.applying
            && self.log.unreadable().is_none_or(|unreadable| end.seq < unreadable)
    }

    /// Starts a term as primary: truncates the log to the end of the previous epoch, and appends the first entry of the
    /// new one.
    fn start_leader_term(&mut self, node: &mut Node, claim: &Arc<Claim>, end: Position) {
        self.log.truncate_after(end.seq);
        let first = Position { epoch: claim.epoch, seq: end.seq + 1 };
        let entry = Arc::new(Entry { position: first, op: Op::Empty });
        self.log.push(entry.clone());
        self.persist_acceptor(node);
        let op = DiskOp::Log { partition: self.partition, keep_through: end.seq, entries: vec![entry] };
        self.log_ticket = node.disk.push(op);
        self.commit = self.commit.min(end.seq);
        let requests = self.open_requests();
        self.role = ElectionRole::Leader(Box::new(LeaderTerm::new(node, claim, first.seq, requests)));
        let action = DurableAction::Logged { claim: claim.clone(), through: first.seq };
        node.when_durable(self.log_ticket, self.partition, action);
        node.led.insert(self.partition);
        node.timers.cancel(&Timer::Takeover(self.partition));
    }

    /// Requests in the log whose results are not known yet, with their seq.
    fn open_requests(&self) -> BTreeMap<(u128, u64), u64> {
        let unapplied = self.log.range(self.applied.seq + 1, self.log.last().seq);
        let requests = unapplied.iter().filter_map(|entry| match &entry.op {
            Op::Write { request: Some(id), .. } => Some(((id.router, id.counter), entry.position.seq)),
            Op::Write { request: None, .. } | Op::Empty => None,
        });
        requests.collect()
    }

    /// Ends the term as primary, if there is one, because of the claim `next` or a seal. Committed writes are still
    /// answered.
    pub(crate) fn end_leader_term(&mut self, node: &mut Node, next: Option<&Arc<Claim>>) {
        let Some(mut term) = self.role.take_leader() else { return };
        self.remember_confirmations(node, &term);
        self.end_move(node, &mut term, next);
        self.report_unknown_outcomes(node, self.commit);
        let me = node.me().clone();
        for owner in term.claim.owners.iter().filter(|owner| **owner != me) {
            node.leases.remove_need(owner);
        }
        node.led.remove(&self.partition);
        node.copy_slots.end(self.partition);
        node.fenced.remove(&self.partition);
        node.queues.copy_moves.remove(&self.partition);
        node.queues.reorder_moves.remove(&self.partition);
        node.timers.cancel(&Timer::PrimaryDuties(self.partition));
        node.idle_duties.cancel(&self.partition);
        node.timers.cancel(&Timer::ReviewMove(self.partition));
        node.timers.set_by(Timer::Moves, node.now);
        node.event(Event::Deposed { partition: self.partition, epoch: term.claim.epoch });
    }

    /// Reports an unknown outcome for the writes after `seq`.
    pub(crate) fn report_unknown_outcomes(&mut self, node: &mut Node, seq: u64) {
        for token in self.waiting.split_off(&(seq + 1)).into_values().flatten() {
            node.stats.writes_unknown += 1;
            node.reply(token, WriteOutcome::Unknown);
        }
    }

    /// Writes the acceptor's record, and updates the lease exclusions that follow from it.
    pub(crate) fn persist_acceptor(&mut self, node: &mut Node) -> Ticket {
        self.exclude(node);
        node.disk.push(DiskOp::Acceptor { partition: self.partition, state: self.acceptor.clone() })
    }

    /// Excludes ended epochs from leases: every epoch below the claim's, and the claim's own once it is sealed.
    pub(crate) fn exclude(&self, node: &mut Node) {
        let epoch = self.epoch();
        let ended_epoch = if self.acceptor.is_sealed() { epoch } else { Epoch(epoch.0.saturating_sub(1)) };
        node.leases.exclude(self.partition, ended_epoch);
    }

    /// Updates the node's sets of owned and followed partitions.
    pub(crate) fn update_node_sets(&mut self, node: &mut Node) {
        self.exclude(node);
        let is_owner = self.is_owner(node);
        let primary = self.claim().and_then(|claim| claim.primary()).filter(|primary| *primary != node.me());
        let new_primary = primary.filter(|_| is_owner).cloned();
        let old = std::mem::replace(&mut self.followed_primary, new_primary.clone());
        if let Some((old, partitions)) = old.and_then(|old| node.followed.get_mut(&old).map(|p| (old, p))) {
            partitions.remove(&self.partition);
            if partitions.is_empty() {
                node.followed.remove(&old);
            }
        }
        if let Some(primary) = new_primary {
            node.followed.entry(primary).or_default().insert(self.partition);
        }
        if is_owner {
            node.owned.insert(self.partition);
        } else {
            node.owned.remove(&self.partition);
        }
    }

    /// Sends the present claim, usually in reply to a message of a lower epoch.
    pub(crate) fn send_claim(&self, node: &mut Node, to: &Owner) {
        if let Some(claim) = self.claim() {
            node.send(to, Message::Decided { claim: claim.clone() });
        }
    }

    /// Runs an action whose batch is durable.
    pub(crate) fn run_durable_action(&mut self, node: &mut Node, action: DurableAction) {
        match action {
            DurableAction::Ack { to, claim, copy, through } => {
                self.acknowledge(node, &to, &claim, copy, through)
            }
            DurableAction::Logged { claim, through } => self.own_entries_durable(node, &claim, through),
            DurableAction::Prepare(ballot) => self.send_prepares(node, &ballot),
            DurableAction::Propose(ballot) => self.send_proposal(node, &ballot),
            DurableAction::Forced(claim) => self.install_forced(node, &claim),
            DurableAction::ReportInstalled { tag, base, bytes } => {
                self.report_installed(node, tag, base, bytes)
            }
            DurableAction::Send(envelope) => {
                let envelope = *envelope;
                node.send(&envelope.to, envelope.message);
            }
        }
    }

    /// Hands newly committed entries to the disk to be applied, up to the first one that the store cannot read.
    pub(crate) fn apply_committed(&mut self, node: &mut Node) {
        let through = self.commit;
        let through = self.log.unreadable().map_or(through, |unreadable| through.min(unreadable - 1));
        if through <= self.applying {
            return;
        }
        let entries = self.log.range(self.applying + 1, through);
        self.applying = through;
        node.disk.push(DiskOp::Apply { partition: self.partition, entries });
    }

    /// Records an applied entry and answers its write.
    pub(crate) fn entry_applied(&mut self, node: &mut Node, ticket: Ticket, applied: Applied) {
        let Some(position) = self.log.position(applied.seq) else { return };
        if ticket < self.data_replaced_by || applied.seq <= self.applied.seq {
            return;
        }
        self.applied = position;
        for token in self.waiting.remove(&applied.seq).into_iter().flatten() {
            let result = applied.result.clone();
            node.reply(token, WriteOutcome::Applied { epoch: position.epoch, result });
        }
        if let Some((at, _)) = self.next_fresh_as_of.filter(|(_, commit)| *commit <= applied.seq) {
            self.fresh_as_of = self.fresh_as_of.max(Some(at));
            self.next_fresh_as_of = None;
        }
        self.forget_request(applied.seq);
        self.begin_serving(node);
        self.trim(node);
    }

    /// Trims applied entries that lagging owners are unlikely to need.
    fn trim(&mut self, node: &mut Node) {
        let (timing, term) = (node.timing(), self.role.leader());
        let for_laggards = self
            .log
            .excess(timing.log_entries_max, timing.log_bytes_max.min(node.log_share(timing.log_memory_max)));
        let stored_everywhere = term.map_or(u64::MAX, LeaderTerm::stored_everywhere);
        // While an owner is away, there is nothing to find, and the search would cost every write some time.
        let for_nobody = if stored_everywhere > self.log.trimmed().seq {
            self.log.excess(usize::MAX, node.log_share(timing.log_memory_max / 8)).min(stored_everywhere)
        } else {
            0
        };
        let pinned = term.map_or(u64::MAX, LeaderTerm::pinned);
        let through = for_laggards.max(for_nobody).min(self.applied.seq).min(pinned);
        if through > self.log.trimmed().seq {
            let through = self.log.trim(through);
            node.disk.push(DiskOp::Trim { partition: self.partition, through });
        }
    }

    /// The reply to a request whose epoch differs from this node's; `None` when the epochs agree.
    pub(crate) fn compare_epoch(&self, epoch: Epoch) -> Option<Admission> {
        let Some(claim) = self.claim() else { return Some(Admission::Behind) };
        match claim.epoch.cmp(&epoch) {
            Ordering::Less => Some(Admission::Behind),
            Ordering::Greater => Some(Admission::Misdirected(claim.clone())),
            Ordering::Equal => None,
        }
    }

    /// How stale an `any` read of this owner may be.
    pub(crate) fn admit_any_read(
        &self,
        node: &Node,
        now: Duration,
        epoch: Epoch,
    ) -> Result<Duration, Admission> {
        if let Some(refusal) = self.compare_epoch(epoch) {
            return Err(refusal);
        }
        if self.admit_read(node, now) == Admission::Serve {
            return Ok(Duration::ZERO);
        }
        let claim = self.claim().cloned();
        match (self.is_owner(node), claim, self.fresh_as_of) {
            (false, Some(claim), _) => Err(Admission::Misdirected(claim)),
            (true, _, Some(fresh_as_of)) => Ok(now.saturating_sub(fresh_as_of)),
            (_, claim, _) => Err(Admission::Wait(claim)),
        }
    }

    /// The range of the log that reads reflect.
    pub(crate) fn visible(&self, node: &Node) -> Visible {
        // A copy counts as applied before it is installed, but reads do not see it until then.
        let at_least = if node.is_complete(self.data_replaced_by) { self.applied } else { Position::ZERO };
        // Entries that were handed to the disk may be applied already.
        Visible { at_least, at_most: self.log.position(self.applying).unwrap_or(self.applied) }
    }

    /// The role of this node in the partition.
    pub(crate) fn reported_role(&self, node: &Node) -> Role {
        match self.role.leader() {
            Some(term) if term.is_serving => return Role::Primary,
            Some(_) => return Role::TakingOffice,
            None => {}
        }
        if self.is_owner(node) {
            return if self.acceptor.is_sealed() { Role::Sealed } else { Role::Replica };
        }
        if self.is_joiner(node) { Role::Joiner } else { Role::Former }
    }

    /// Whether this node downloads or has a copy for a planned move, and is not an owner yet.
    pub(crate) fn is_joiner(&self, node: &Node) -> bool {
        let has_copy = self.incoming_copy.is_some() || matches!(self.acceptor.copy, Copy::Joining(_));
        has_copy && !self.is_owner(node)
    }

    /// Whether this node owns, joins or still stores the partition. Otherwise only the acceptor's record is left.
    pub(crate) fn concerns(&self, node: &Node) -> bool {
        self.is_owner(node) || self.incoming_copy.is_some() || self.acceptor.copy != Copy::None
    }

    pub(crate) fn status(&self, node: &Node) -> PartitionStatus {
        PartitionStatus {
            partition: self.partition,
            claim: self.claim().cloned(),
            role: self.reported_role(node),
            last: self.log.last(),
            commit: self.log.position(self.commit).unwrap_or(self.applied),
            applied: self.applied,
            unreadable: self.log.unreadable(),
            moving: self.role.leader().and_then(|term| term.move_progress(self.partition)),
            move_obstacle: self.move_obstacle(node),
            is_served_here: self.is_served_here(node),
            behind: self.role.leader().map_or_else(Vec::new, |term| term.behind(self.commit)),
            unconfirmed: self.role.leader().map_or_else(Vec::new, |term| term.unconfirmed(self.commit)),
        }
    }

    /// Checks what must hold after every input.
    pub(crate) fn check_invariants(&self, node: &Node) {
        if !cfg!(debug_assertions) {
            return;
        }
        let p = self.partition;
        debug_assert!(self.log.trimmed().seq <= self.applied.seq, "{p}: only applied entries are trimmed");
        debug_assert!(self.applied.seq <= self.applying, "{p}: applied what was not handed out");
        debug_assert!(self.applying <= self.commit, "{p}: applies only what is committed");
        debug_assert!(self.log.is_sound(), "{p}: positions only grow");
        debug_assert!(self.commit <= self.log.last().seq, "{p}: committed what is not in the log");
        if let Some(term) = self.role.leader() {
            debug_assert_eq!(Some(&term.claim), self.claim(), "{p}: a term under another claim");
            debug_assert_eq!(term.claim.primary(), Some(node.me()), "{p}: the term of another primary");
            debug_assert!(
                !self.acceptor.is_sealed() || term.is_proposed(),
                "{p}: a sealed primary without a proposal of its own"
            );
        }
        debug_assert!(
            self.role.candidate().is_some() || !node.elections.has_slot(p),
            "{p}: an election slot without a candidate"
        );
        if let Some(candidacy) = self.role.candidate() {
            let sealed = self.acceptor.sealed_at();
            debug_assert!(sealed <= Some(&candidacy.ballot), "{p}: a candidate that is overtaken");
        }
    }

    /// The highest ballot that this store has promised or accepted at its epoch.
    pub(crate) fn sealed_at(&self) -> Option<Ballot> {
        self.acceptor.sealed_at().cloned()
    }
}
