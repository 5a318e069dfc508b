//! Full copies of a partition: for joiners, and for owners whose missing entries the log no longer holds.

use std::sync::Arc;
use std::time::Duration;

use ringway_topology::Owner;

use crate::disk::{DiskOp, Ticket};
use crate::event::{Event, ImportOrder};
use crate::log::Log;
use crate::message::{AppendResult, CopyProgress, Message};
use crate::node::{DurableAction, Node};
use crate::replica::{ClaimSource, Replica};
use crate::replication::{FollowerProgress, ReplicationState};
use crate::role::ElectionRole;
use crate::timers::Timer;
use crate::types::{Claim, Copy, CopyTag, Position};

/// The maximum size of the log that is retained while a copy is downloaded, in bytes. A copy that needs more is given
/// up.
pub(crate) const COPY_LOG_BYTES_MAX: usize = 64 << 20;

/// A copy that another node downloads from this node.
#[derive(Debug)]
pub(crate) struct OutgoingCopy {
    pub(crate) tag: CopyTag,
    /// When its last progress was reported.
    last_progress_at: Duration,
    /// Whether the receiver has answered the copy order.
    has_answered: bool,
    bytes: u64,
}

/// A copy that this node downloads. Until the copy is installed, this node continues to use its present data and
/// reports the state of that data in replies.
#[derive(Debug)]
pub(crate) struct IncomingCopy {
    pub(crate) tag: CopyTag,
    bytes: u64,
    /// When the shell last reported progress.
    last_progress_at: Duration,
    /// Whether a disk batch that installs the copy was issued and is not durable yet.
    is_installing: bool,
}

impl IncomingCopy {
    /// Whether the shell has reported nothing for too long. A shell whose copy waits for its turn must report zero
    /// bytes.
    fn is_stuck(&self, node: &Node) -> bool {
        !self.is_installing && node.now >= self.last_progress_at + node.timing().copy_timeout
    }
}

impl Replica {
    /// Marks an owner that needs more than the log holds.
    pub(crate) fn mark_needs_copy(&self, node: &Node, progress: &mut FollowerProgress) {
        progress.state = ReplicationState::NeedsCopy;
        progress.due = node.now;
    }

    /// Supervises the copy of one owner or joiner: queues it, repeats the order, and gives the
    /// copy up when it makes no progress.
    pub(crate) fn supervise_copy(
        &self,
        node: &mut Node,
        claim: &Arc<Claim>,
        to: &Owner,
        progress: &mut FollowerProgress,
    ) {
        let retry = node.timing().retry_period;
        if progress.due > node.now {
            return;
        }
        progress.due = node.now + retry;
        if let ReplicationState::NeedsCopy = progress.state {
            // A joiner that has completed a copy gets no second one in the same move.
            if progress.copy.is_none() && node.queues.catch_ups.insert(self.partition) {
                node.timers.set_by(Timer::Moves, node.now);
            }
            progress.due = node.now + node.timing().move_retry;
            return;
        }
        let ReplicationState::DownloadsCopy(outgoing) = &progress.state else { return };
        let is_silent = node.now >= outgoing.last_progress_at + node.timing().copy_timeout;
        if is_silent || self.log.bytes() > COPY_LOG_BYTES_MAX {
            return self.give_up_copy(node, claim.names(to), progress);
        }
        if outgoing.has_answered {
            progress.due = node.now + retry * 10;
        }
        node.send(to, Message::Copy { claim: claim.clone(), tag: outgoing.tag.clone() });
    }

    /// Starts the copies to the owners that need one. Their turn has come.
    pub(crate) fn begin_catch_up(&mut self, node: &mut Node) {
        let Some(mut term) = self.role.take_leader() else { return };
        let claim = term.claim.clone();
        for (owner, progress) in term.progress.iter_mut() {
            if claim.names(owner) && matches!(progress.state, ReplicationState::NeedsCopy) {
                self.begin_copy(node, &claim, progress);
                progress.due = node.now;
            }
        }
        self.role = ElectionRole::Leader(term);
        self.run_primary_duties(node);
    }

    /// Starts a copy: numbers it, and retains the log after the applied position for it.
    pub(crate) fn begin_copy(&self, node: &mut Node, claim: &Claim, progress: &mut FollowerProgress) {
        let tag = CopyTag { epoch: claim.epoch, source: node.me().clone(), import: node.next_copy_number() };
        node.stats.copies_begun += 1;
        node.pace.charge_start(node.now);
        node.copy_slots.begin(self.partition);
        progress.pin = Some(self.applied.seq);
        progress.state = ReplicationState::DownloadsCopy(OutgoingCopy {
            tag,
            last_progress_at: node.now,
            has_answered: false,
            bytes: 0,
        });
    }

    /// Gives up a copy. If the receiver is an owner, the next message only probes its log, so that a dead owner
    /// occupies no capacity. If the receiver is a joiner, its move ends.
    fn give_up_copy(&self, node: &mut Node, is_owner: bool, progress: &mut FollowerProgress) {
        node.stats.copies_aborted += 1;
        progress.state = ReplicationState::NeedsCopy;
        if is_owner {
            self.probe_end(progress);
        }
        progress.pin = None;
        progress.due = node.now + node.timing().move_retry;
    }

    /// Frees the capacity of this partition's copies once all of them have ended.
    pub(crate) fn release_copy_slot(&mut self, node: &mut Node) {
        let is_downloading =
            |progress: &FollowerProgress| matches!(progress.state, ReplicationState::DownloadsCopy(_));
        let is_copying = self.role.leader().is_some_and(|term| term.progress.values().any(is_downloading));
        if !is_copying && node.copy_slots.end(self.partition) {
            node.timers.set_by(Timer::Moves, node.now);
        }
    }

    /// Processes the progress of a copy that another node downloads from here.
    pub(crate) fn handle_copy_state(
        &mut self,
        node: &mut Node,
        from: &Owner,
        tag: &CopyTag,
        report: CopyProgress,
    ) {
        let now = node.now;
        let Some(term) = self.role.leader_mut() else { return };
        let is_joiner = !term.claim.names(from);
        let Some(progress) = term.progress_of(from) else { return };
        let ReplicationState::DownloadsCopy(outgoing) = &mut progress.state else { return };
        if outgoing.tag != *tag {
            return;
        }
        outgoing.has_answered = true;
        match report {
            CopyProgress::Running { bytes } => {
                outgoing.last_progress_at = now;
                outgoing.bytes = bytes;
                node.copy_slots.note_running(bytes);
            }
            CopyProgress::Done { base, bytes } if self.log.contains(base) => {
                outgoing.bytes = bytes;
                node.copy_slots.note_complete(bytes);
                node.pace.charge_copy(now, bytes);
                progress.copy = is_joiner.then(|| tag.clone());
                progress.state = ReplicationState::Probe;
                progress.in_flight.forget_entries();
                progress.next = base.seq + 1;
                progress.pin = Some(base.seq);
                progress.due = now;
            }
            CopyProgress::Done { .. } => self.copy_failed(node, from, "it does not match the log"),
            CopyProgress::Failed { why } => self.copy_failed(node, from, &why),
        }
        self.note_copied(node, from);
        self.run_primary_duties(node);
    }

    fn copy_failed(&mut self, node: &mut Node, from: &Owner, why: &str) {
        let retry = node.now + node.timing().move_retry;
        let Some(term) = self.role.leader_mut() else { return };
        let Some(progress) = term.progress_of(from) else { return };
        node.stats.copies_aborted += 1;
        progress.state = ReplicationState::NeedsCopy;
        progress.pin = None;
        progress.due = retry;
        if let Some(planned_move) = &mut term.planned_move {
            planned_move.failure = Some(format!("the copy to {} failed: {why}", from.node));
        }
    }

    /// Bytes that a joiner or owner has downloaded; `None` when it downloads nothing.
    pub(crate) fn downloaded_bytes(progress: &FollowerProgress) -> Option<u64> {
        match &progress.state {
            ReplicationState::DownloadsCopy(outgoing) => Some(outgoing.bytes),
            ReplicationState::Probe | ReplicationState::Stream | ReplicationState::NeedsCopy => None,
        }
    }

    /// Processes the primary's order to download a copy from it.
    pub(crate) fn handle_copy_order(
        &mut self,
        node: &mut Node,
        from: &Owner,
        claim: &Arc<Claim>,
        tag: CopyTag,
    ) {
        if claim.primary() != Some(from) || tag.source != *from || tag.epoch != claim.epoch {
            node.stats.malformed += 1;
            return;
        }
        if !self.learn(node, claim, ClaimSource::Owner) {
            return self.send_claim(node, from);
        }
        if self.role.is_leader() {
            return;
        }
        if let Some(ballot) = self.sealed_at().filter(|_| self.is_owner(node)) {
            return self.send_append_reply(node, from, claim, None, AppendResult::Sealed { ballot });
        }
        match &self.incoming_copy {
            Some(import) if import.is_stuck(node) => {
                let tag = import.tag.clone();
                self.cancel_import(node);
                return self.refuse_copy(node, tag, "it made no progress");
            }
            Some(import) if import.tag == tag => {
                let state = CopyProgress::Running { bytes: import.bytes };
                return self.send_copy_state(node, tag, state);
            }
            Some(import) if is_later(&import.tag, &tag) => return,
            Some(_) => self.cancel_import(node),
            None => {}
        }
        match self.acceptor.copy.clone() {
            Copy::Joining(own_tag) if own_tag == tag => {
                return self.report_installed(node, tag, self.applied, 0);
            }
            Copy::Joining(own_tag) if is_later(&own_tag, &tag) => return,
            Copy::Joining(_) | Copy::Owned | Copy::None => {}
        }
        // Start each copy only once. Otherwise progress reports of the first attempt that are still in flight would be
        // mistaken for reports of the second attempt.
        match self.last_started_copy.as_deref() {
            Some((started_tag, true)) if *started_tag == tag => {
                self.report_installed(node, tag, self.applied, 0)
            }
            Some((started_tag, false)) if *started_tag == tag => {
                self.refuse_copy(node, tag, "it was given up before");
            }
            _ => self.begin_import(node, tag),
        }
    }

    fn begin_import(&mut self, node: &mut Node, tag: CopyTag) {
        if node.is_disk_full {
            return self.refuse_copy(node, tag, "the disk is full");
        }
        self.drop_at = None;
        self.last_started_copy = Some(Box::new((tag.clone(), false)));
        self.incoming_copy = Some(Box::new(IncomingCopy {
            tag: tag.clone(),
            bytes: 0,
            last_progress_at: node.now,
            is_installing: false,
        }));
        self.arm_cleanup(node);
        node.event(Event::Import(ImportOrder { partition: self.partition, tag: tag.clone() }));
        self.send_copy_state(node, tag, CopyProgress::Running { bytes: 0 });
    }

    /// Processes the shell's report about the copy that it downloads.
    pub(crate) fn handle_import(&mut self, node: &mut Node, tag: &CopyTag, progress: CopyProgress) {
        let Some(import) =
            self.incoming_copy.as_mut().filter(|import| import.tag == *tag && !import.is_installing)
        else {
            return;
        };
        match progress {
            CopyProgress::Running { bytes } => {
                import.bytes = bytes;
                import.last_progress_at = node.now;
                self.send_copy_state(node, tag.clone(), CopyProgress::Running { bytes });
            }
            CopyProgress::Done { base, bytes } => self.install_copy(node, tag.clone(), base, bytes),
            CopyProgress::Failed { why } => {
                self.incoming_copy = None;
                self.send_copy_state(node, tag.clone(), CopyProgress::Failed { why });
            }
        }
    }

    /// Installs a downloaded copy. An owner installs the copy only if the owner is not sealed and still at the copy's
    /// epoch, and if its log lacks the copy's last entry. Then the copy may replace the log: every log entry that the
    /// copy does not contain conflicts with a committed entry, or follows an entry that does.
    fn install_copy(&mut self, node: &mut Node, tag: CopyTag, base: Position, bytes: u64) {
        let is_owner = self.is_owner(node);
        if is_owner && (self.acceptor.is_sealed() || self.epoch() != tag.epoch) {
            self.cancel_import(node);
            return self.refuse_copy(node, tag, "the owner was sealed meanwhile");
        }
        if is_owner && (base.seq <= self.applying || self.log.contains(base)) {
            self.cancel_import(node);
            return self.report_installed(node, tag, base, bytes);
        }
        self.drop_at = None;
        let copy = if is_owner { Copy::Owned } else { Copy::Joining(tag.clone()) };
        node.stats.copies_adopted += 1;
        self.report_unknown_outcomes(node, 0);
        self.log = Log::starting_after(base);
        (self.commit, self.applying, self.applied) = (base.seq, base.seq, base);
        (self.fresh_as_of, self.next_fresh_as_of) = (None, None);
        self.acceptor.copy = copy;
        self.log_ticket = node.disk.push(DiskOp::Adopt { partition: self.partition, tag: tag.clone(), base });
        self.data_replaced_by = self.log_ticket;
        let ticket: Ticket = self.persist_acceptor(node);
        self.arm_cleanup(node);
        if let Some(import) = &mut self.incoming_copy {
            import.is_installing = true;
        }
        node.when_durable(ticket, self.partition, DurableAction::ReportInstalled { tag, base, bytes });
    }

    /// Reports that the copy is installed and durable.
    pub(crate) fn report_installed(&mut self, node: &mut Node, tag: CopyTag, base: Position, bytes: u64) {
        if self.incoming_copy.as_ref().is_some_and(|import| import.tag == tag) {
            self.incoming_copy = None;
        }
        if let Some((_, is_installed)) =
            self.last_started_copy.as_deref_mut().filter(|(started_tag, _)| *started_tag == tag)
        {
            *is_installed = true;
        }
        self.send_copy_state(node, tag, CopyProgress::Done { base, bytes });
    }

    fn refuse_copy(&self, node: &mut Node, tag: CopyTag, why: &str) {
        self.send_copy_state(node, tag, CopyProgress::Failed { why: why.to_owned() });
    }

    fn send_copy_state(&self, node: &mut Node, tag: CopyTag, state: CopyProgress) {
        let to = tag.source.clone();
        node.send(&to, Message::CopyState { partition: self.partition, tag, state });
    }

    pub(crate) fn cancel_import(&mut self, node: &mut Node) {
        let Some(import) = self.incoming_copy.take() else { return };
        if !import.is_installing {
            node.event(Event::CancelImport(ImportOrder { partition: self.partition, tag: import.tag }));
        }
    }

    /// Cancels a download whose epoch is lower than the claim's, because such a download is obsolete.
    pub(crate) fn cancel_outdated_import(&mut self, node: &mut Node, claim: &Claim) {
        if self.incoming_copy.as_ref().is_some_and(|import| import.tag.epoch < claim.epoch) {
            self.cancel_import(node);
        }
    }
}

/// Whether `known` was started after `other`.
fn is_later(known: &CopyTag, other: &CopyTag) -> bool {
    (known.epoch, known.import) > (other.epoch, other.import)
}
