//! Replication at the primary: writes and reads, appends, progress of the other owners, commit.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringway_topology::{Epoch, Owner};

use crate::catch_up::{COPY_LOG_BYTES_MAX, OutgoingCopy};
use crate::deciding::Proposal;
use crate::disk::DiskOp;
use crate::event::Event;
use crate::in_flight::InFlight;
use crate::message::{APPEND_BYTES_MAX, APPEND_ENTRIES_MAX, AppendResult, Message};
use crate::moves::PlannedMove;
use crate::node::{DurableAction, Node};
use crate::owner_map::OwnerMap;
use crate::replica::Replica;
use crate::request::{Admission, ReadPermit, Token, WriteOutcome, WriteRequest};
use crate::role::ElectionRole;
use crate::timers::Timer;
use crate::types::{Ballot, Claim, CopyTag, Entry, Op, Position, is_delete};

/// An owner gets further appends only while fewer entries than this are unacknowledged.
const WINDOW_ENTRIES_MAX: u64 = 1_024;

/// When the logs of a node take more than this multiple of `log_memory_max`, each partition may have only its share of
/// that size as uncommitted writes. Without a majority nothing is committed or trimmed, and thousands of partitions that
/// each reach `pending_bytes_max` would use up the memory.
const UNCOMMITTED_LOGS_FACTOR: usize = 4;

/// The commit of so many bytes is sent at once, unless further writes follow. Large entries soon cause a flush, and an
/// owner that has not applied them by then stores them twice: in its log, and as values.
const PROMPT_COMMIT_BYTES: usize = 16 << 10;

/// How many times the pause between two repeats to a silent owner may double.
const REPEAT_DOUBLINGS_MAX: u32 = 6;

/// The heartbeats of idle partitions leave in this many groups, evenly spread over `heartbeat_max`. A single group would
/// fill the queues of a slow node for a second. Single heartbeats would cost a system call each.
const HEARTBEAT_GROUPS: u32 = 25;
/// So many consecutive partitions are in one group, because their states are close to each other in memory. A cluster with
/// few partitions thus has few groups, and its idle nodes rarely wake up.
pub(crate) const HEARTBEAT_NEIGHBOURS: u32 = 256;

/// The state of a primary, from its election to the end of its term.
#[derive(Debug)]
pub(crate) struct LeaderTerm {
    pub(crate) claim: Arc<Claim>,
    /// The seq of the first entry of this epoch. Entries of earlier epochs are committed only together with it.
    pub(crate) first: u64,
    /// The last durable seq of the primary's own log; 0 until the claim is durable.
    pub(crate) durable: u64,
    /// Whether the primary serves: its first entry is committed and applied.
    pub(crate) is_serving: bool,
    /// The progress of the other owners and of joiners, per node *and* store.
    pub(crate) progress: OwnerMap<FollowerProgress>,
    /// Requests in the log whose results are not known yet, with their seq.
    requests: BTreeMap<(u128, u64), u64>,
    /// Bytes of uncommitted entries.
    pending_bytes: usize,
    pub(crate) planned_move: Option<Box<PlannedMove>>,
    /// When the term started.
    pub(crate) since: Duration,
}

/// The replication progress of one owner or joiner.
#[derive(Debug)]
pub(crate) struct FollowerProgress {
    /// The copy that a joiner continues; `None` for an owner.
    pub(crate) copy: Option<CopyTag>,
    pub(crate) state: ReplicationState,
    /// The last seq up to which the receiver's durable log is known to match.
    pub(crate) matched: u64,
    /// The next seq to send.
    pub(crate) next: u64,
    /// The commit position that was sent last.
    commit_sent: u64,
    /// When to send the next message, if nothing triggers one earlier.
    pub(crate) due: Duration,
    /// The number of repeats or idle heartbeats in a row.
    repeats: u32,
    /// When the receiver last confirmed entries.
    confirmed_at: Duration,
    pub(crate) in_flight: InFlight,
    /// The clock stamp of the receiver's last reply.
    last_stamp: Duration,
    /// Whether the receiver reported that it is sealed.
    pub(crate) is_sealed: bool,
    /// Whether the receiver reported a full disk, and has stored nothing since.
    pub(crate) is_disk_full: bool,
    /// Log entries after this seq are retained for the receiver.
    pub(crate) pin: Option<u64>,
}

/// How entries are sent to an owner or joiner.
#[derive(Debug)]
pub(crate) enum ReplicationState {
    /// One append at a time, until the logs match.
    Probe,
    /// Entries are sent as they are appended, without waiting for replies.
    Stream,
    /// The log is trimmed beyond what the owner needs, so the owner waits for capacity to download a copy.
    NeedsCopy,
    /// The owner or joiner downloads a copy.
    DownloadsCopy(OutgoingCopy),
}

impl FollowerProgress {
    pub(crate) fn new(next: u64, now: Duration) -> Self {
        Self {
            copy: None,
            state: ReplicationState::Probe,
            matched: 0,
            next,
            commit_sent: 0,
            due: now,
            repeats: 0,
            confirmed_at: now,
            in_flight: InFlight::default(),
            last_stamp: Duration::ZERO,
            is_sealed: false,
            is_disk_full: false,
            pin: None,
        }
    }

    /// Whether the receiver gets the log as a stream, however far behind it is.
    pub(crate) fn follows(&self) -> bool {
        matches!(self.state, ReplicationState::Stream)
    }
}

impl LeaderTerm {
    pub(crate) fn new(
        node: &mut Node,
        claim: &Arc<Claim>,
        first: u64,
        requests: BTreeMap<(u128, u64), u64>,
    ) -> Self {
        let mut progress = OwnerMap::new();
        let me = node.me().clone();
        for owner in claim.owners.iter().filter(|owner| **owner != me) {
            progress.insert(owner.clone(), FollowerProgress::new(first, node.now));
            if node.leases.add_need(owner) {
                node.timers.set_by(Timer::RequestLeases, node.now);
            }
        }
        Self {
            claim: claim.clone(),
            first,
            durable: 0,
            is_serving: false,
            progress,
            requests,
            pending_bytes: 0,
            planned_move: None,
            since: node.now,
        }
    }

    /// When the term ends for lack of a majority: one lease after the leases of a majority expired at `held_until`. A new
    /// primary, and a process that was suspended, first get the time of one more lease to request them.
    fn ends_without_majority_at(&self, node: &Node, held_until: Duration) -> Duration {
        let lease = node.timing().lease;
        held_until.max(self.since.max(node.awake_since) + lease).saturating_add(lease)
    }

    /// Whether a quorum still replies, and follows this primary, however late.
    pub(crate) fn has_replying_quorum(&self, node: &Node) -> bool {
        let follows = |owner: &Owner| match self.proposal() {
            // An owner that accepts the proposal ends its lease, too. Only a refusal shows a rival.
            Some(proposal) => !proposal.refused.contains(owner),
            None => node.leases.may_cover(owner, &self.claim),
        };
        let replying = self.claim.owners.iter().filter(|owner| !node.is_silent(owner) && follows(owner));
        replying.count() >= self.claim.majority()
    }

    /// Whether the primary has proposed a move. By accepting its own proposal it has sealed itself.
    pub(crate) fn is_proposed(&self) -> bool {
        self.proposal().is_some()
    }

    fn proposal(&self) -> Option<&Proposal> {
        self.planned_move.as_ref()?.proposal.as_ref()
    }

    /// The seq after which the log is retained for copies and joiners.
    pub(crate) fn pinned(&self) -> u64 {
        self.progress.values().filter_map(|progress| progress.pin).min().unwrap_or(u64::MAX)
    }

    /// The last seq up to which every owner has stored the log durably.
    pub(crate) fn stored_everywhere(&self) -> u64 {
        let matched =
            self.progress.iter().filter(|(owner, _)| self.claim.names(owner)).map(|(_, p)| p.matched);
        matched.min().unwrap_or(u64::MAX)
    }

    /// The progress of this owner: the same node *and* store.
    pub(crate) fn progress_of(&mut self, owner: &Owner) -> Option<&mut FollowerProgress> {
        self.progress.iter_mut().find(|(known, _)| *known == owner).map(|(_, progress)| progress)
    }

    /// Owners that lack committed entries, apart from entries that are in flight.
    pub(crate) fn behind(&self, commit: u64) -> Vec<Owner> {
        let is_behind = |progress: &FollowerProgress| match progress.state {
            ReplicationState::Stream => false,
            ReplicationState::Probe => progress.matched < commit,
            ReplicationState::NeedsCopy | ReplicationState::DownloadsCopy(_) => true,
        };
        let owners = self.progress.iter().filter(|(owner, _)| self.claim.names(owner));
        owners.filter(|(_, progress)| is_behind(progress)).map(|(owner, _)| owner.clone()).collect()
    }

    /// The owners that have not confirmed the log up to `seq`.
    pub(crate) fn unconfirmed(&self, seq: u64) -> Vec<Owner> {
        let owners = self.progress.iter().filter(|(owner, _)| self.claim.names(owner));
        owners.filter(|(_, progress)| progress.matched < seq).map(|(owner, _)| owner.clone()).collect()
    }

    /// Whether so many owners have a full disk that no write can be committed.
    fn has_too_many_full_disks(&self, node: &Node) -> bool {
        let owners = self.progress.iter().filter(|(owner, _)| self.claim.names(owner));
        let full_count = owners.filter(|(owner, p)| p.is_disk_full || node.is_known_full(owner)).count();
        self.claim.owners.len() - full_count < self.claim.majority()
    }

    /// The last seq up to which a majority of the claim's owners has stored the log durably. Joiners do not count.
    fn replicated(&self) -> u64 {
        let others = self.progress.iter().filter(|(owner, _)| self.claim.names(owner));
        let mut durable: Vec<u64> = others.map(|(_, p)| p.matched).chain([self.durable]).collect();
        durable.sort_unstable_by(|a, b| b.cmp(a));
        durable.get(self.claim.majority() - 1).copied().unwrap_or(0)
    }
}

impl Replica {
    /// Appends a write, or refuses it.
    pub(crate) fn write(&mut self, node: &mut Node, request: WriteRequest, token: Token) {
        match self.admit_write(node, &request) {
            Admission::Serve => self.append(node, request, token),
            refusal => {
                self.record_waiting_request(node);
                node.reply(token, WriteOutcome::NotServed(refusal));
            }
        }
    }

    fn admit_write(&self, node: &mut Node, request: &WriteRequest) -> Admission {
        let admission = self.admit(node, request.epoch);
        if admission != Admission::Serve {
            return admission;
        }
        let is_full = self.role.leader().is_some_and(|term| term.has_too_many_full_disks(node));
        if (node.is_disk_full || is_full) && !is_delete(&request.payload) {
            if !is_full && node.is_impaired() && self.can_hand_over(node) {
                return Admission::Wait(self.claim().cloned()); // An owner with free disk space will lead soon.
            }
            node.stats.writes_disk_full += 1;
            return Admission::DiskFull;
        }
        let pending = self.log.last().seq.saturating_sub(self.commit);
        let bytes = self.role.leader().map_or(0, |term| term.pending_bytes);
        let timing = node.timing();
        let share = node.log_share(timing.log_memory_max.saturating_mul(UNCOMMITTED_LOGS_FACTOR));
        if pending >= timing.pending_entries_max as u64 || bytes >= timing.pending_bytes_max.min(share) {
            node.stats.writes_busy += 1;
            return Admission::Busy;
        }
        Admission::Serve
    }

    /// Whether this node serves the partition at `epoch`: the node must be the serving primary, and neither fenced nor
    /// sealed.
    pub(crate) fn admit(&self, node: &Node, epoch: Epoch) -> Admission {
        if let Some(refusal) = self.compare_epoch(epoch) {
            return refusal;
        }
        let claim = self.claim().cloned();
        match (self.role.leader(), claim) {
            (Some(term), claim) if self.is_closed(term) => Admission::Wait(claim),
            (Some(_), _) => Admission::Serve,
            (None, Some(claim)) if claim.primary() != Some(node.me()) => Admission::Misdirected(claim),
            (None, claim) => Admission::Wait(claim),
        }
    }

    /// Whether the primary admits no requests, because it is fenced, is sealed, or does not serve yet.
    fn is_closed(&self, term: &LeaderTerm) -> bool {
        let is_fenced = term.planned_move.as_deref().is_some_and(PlannedMove::is_fenced);
        !term.is_serving || is_fenced || self.acceptor.is_sealed()
    }

    /// The epoch at which reads are answered if leases are held; `None` while the primary is fenced, is sealed, or
    /// does not serve yet.
    pub(crate) fn open_epoch(&self) -> Option<Epoch> {
        let open_term = self.role.leader().filter(|term| !self.is_closed(term));
        open_term.map(|term| term.claim.epoch)
    }

    /// The epoch at which, and the time until which, [`Self::admit_read_at`] admits reads.
    pub(crate) fn read_permit(&self, node: &Node) -> ReadPermit {
        let (partition, epoch) = (self.partition, self.epoch());
        let open_term = self.role.leader().filter(|term| !self.is_closed(term));
        let until = open_term.map_or(Duration::ZERO, |term| node.leases.held_until(node.me(), &term.claim));
        ReadPermit { partition, epoch, until }
    }

    /// Whether this node serves clients: it can respond now, or is interrupted only by a move that fences the
    /// partition.
    pub(crate) fn is_served_here(&self, node: &Node) -> bool {
        let Some(term) = self.role.leader().filter(|term| term.is_serving) else { return false };
        let is_fenced = term.planned_move.as_deref().is_some_and(PlannedMove::is_fenced);
        is_fenced || self.admit_read(node, node.now) == Admission::Serve
    }

    /// Whether a read at `epoch` may be answered from the applied state now.
    pub(crate) fn admit_read_at(&self, node: &Node, now: Duration, epoch: Epoch) -> Admission {
        match self.admit(node, epoch) {
            Admission::Serve => self.admit_read(node, now),
            refusal => refusal,
        }
    }

    /// Whether a read may be answered from the applied state now, whatever its epoch.
    pub(crate) fn admit_read(&self, node: &Node, now: Duration) -> Admission {
        let Some(term) = self.role.leader() else { return Admission::Wait(self.claim().cloned()) };
        if !self.is_closed(term) && node.leases.is_held(now, node.me(), &term.claim) {
            Admission::Serve
        } else {
            Admission::Wait(Some(term.claim.clone()))
        }
    }

    /// Appends a write. If the log already contains an unapplied entry for the same request, the write waits for that
    /// entry instead.
    fn append(&mut self, node: &mut Node, request: WriteRequest, token: Token) {
        let Some(term) = self.role.leader_mut() else {
            return node.reply(token, WriteOutcome::Unknown);
        };
        let id = request.request.map(|id| (id.router, id.counter));
        if let Some(seq) = id.and_then(|id| term.requests.get(&id).copied()) {
            node.stats.writes_joined += 1;
            self.waiting.entry(seq).or_default().push(token);
            return;
        }
        let position = Position { epoch: term.claim.epoch, seq: self.log.last().seq + 1 };
        let op = Op::Write { request: request.request, payload: request.payload };
        let entry = Arc::new(Entry { position, op });
        if let Some(id) = id {
            term.requests.insert(id, position.seq);
        }
        term.pending_bytes += entry.bytes();
        let keep_through = position.seq - 1;
        self.log.push(entry.clone());
        let op = DiskOp::Log { partition: self.partition, keep_through, entries: vec![entry] };
        self.log_ticket = node.disk.push(op);
        let action = DurableAction::Logged { claim: term.claim.clone(), through: position.seq };
        self.waiting.entry(position.seq).or_default().push(token);
        node.when_durable(self.log_ticket, self.partition, action);
        // Send the append only when timers run, so that further writes go into the same append.
        node.timers.set_by(Timer::PrimaryDuties(self.partition), node.now);
    }

    /// Counts the primary's own entries as durable. The first entry of the term is in the same batch as the claim, so
    /// the claim is durable too.
    pub(crate) fn own_entries_durable(&mut self, node: &mut Node, claim: &Arc<Claim>, through: u64) {
        let Some(term) = self.role.leader_mut().filter(|term| term.claim == *claim) else { return };
        term.durable = term.durable.max(through);
        self.advance_commit(node);
        if through == self.role.leader().map_or(0, |term| term.first) {
            self.run_primary_duties(node);
        }
    }

    /// Commits the entries that a majority has stored, and advances the planned move. Called when the progress of an
    /// owner has changed.
    pub(crate) fn advance_commit(&mut self, node: &mut Node) {
        let Some(term) = self.role.leader_mut() else { return };
        let replicated = term.replicated().min(self.log.last().seq);
        if replicated > self.commit && replicated >= term.first {
            let freed = self.log.range(self.commit + 1, replicated);
            let freed: usize = freed.iter().map(|entry| entry.bytes()).sum();
            term.pending_bytes = term.pending_bytes.saturating_sub(freed);
            self.commit = replicated;
            self.apply_committed(node);
            let is_last = self.commit == self.log.last().seq;
            let send_commit_at = if is_last && freed >= PROMPT_COMMIT_BYTES {
                node.now
            } else {
                node.now + node.timing().commit_tell_delay
            };
            for progress in term_progress(&mut self.role) {
                progress.due = progress.due.min(send_commit_at);
            }
            node.timers.set_by(Timer::PrimaryDuties(self.partition), send_commit_at);
        }
        self.advance_move(node);
    }

    /// Starts to serve once the first entry of this epoch is committed and applied.
    pub(crate) fn begin_serving(&mut self, node: &mut Node) {
        let Some(term) = self.role.leader_mut() else { return };
        if term.is_serving || self.applied.seq < term.first {
            return;
        }
        term.is_serving = true;
        self.serving_since = Some(node.now);
        let epoch = term.claim.epoch;
        node.event(Event::Serving { partition: self.partition, epoch });
        self.review_move(node);
    }

    /// Forgets an open request once its entry is applied. From then on the store answers repeats.
    pub(crate) fn forget_request(&mut self, seq: u64) {
        let Some(term) = self.role.leader_mut() else { return };
        let Some(entry) = self.log.get(seq) else { return };
        if let Op::Write { request: Some(id), .. } = &entry.op {
            let key = (id.router, id.counter);
            if term.requests.get(&key) == Some(&seq) {
                term.requests.remove(&key);
            }
        }
    }

    /// Does a primary's periodic work: sends new entries, repeats unanswered messages, supervises copies and the
    /// planned move.
    ///
    /// A primary that has had no majority for two leases ends its term and asks for the next epoch. Its lease requests
    /// may still reach owners whose answers do not reach the primary. Without the new ballot, these owners could never
    /// take over, because their leases to the primary are renewed again and again.
    ///
    /// Grants that are only late end no term, because thousands of elections would delay them further. If they stay
    /// late, the node counts as flapping, and hands its partitions over.
    pub(crate) fn run_primary_duties(&mut self, node: &mut Node) {
        let Some(term) = self.role.leader() else { return };
        let held_until = node.leases.held_until(node.me(), &term.claim);
        let mut term_ends_at = term.ends_without_majority_at(node, held_until);
        if term_ends_at <= node.now {
            if !term.has_replying_quorum(node) {
                return self.start_takeover(node);
            }
            let lease = node.timing().lease;
            if !term.is_proposed() {
                node.note_lead_loss(node.now.saturating_sub(lease * 2));
            }
            term_ends_at = node.now + lease;
        }
        let can_serve_reads = node.now < held_until && !self.is_closed(term);
        let Some(mut term) = self.role.take_leader() else { return };
        if term.durable == 0 {
            self.role = ElectionRole::Leader(term); // No message of this epoch is sent before its claim is durable.
            return;
        }
        let claim = term.claim.clone();
        for (owner, progress) in term.progress.iter_mut() {
            match progress.state {
                ReplicationState::Probe | ReplicationState::Stream => {
                    self.send_due_entries(node, &claim, owner, progress, can_serve_reads)
                }
                ReplicationState::NeedsCopy | ReplicationState::DownloadsCopy(_) => {
                    self.supervise_copy(node, &claim, owner, progress)
                }
            }
        }
        self.role = ElectionRole::Leader(term);
        self.release_copy_slot(node);
        self.advance_move(node);
        self.supervise_move(node);
        let due = term_progress(&mut self.role).map(|progress| progress.due).min();
        if let Some(due) = due {
            let due = due.min(term_ends_at).max(node.now + Duration::from_millis(1));
            if self.commit == self.log.last().seq {
                node.idle_duties.set(self.partition, due);
            } else {
                node.timers.set_by(Timer::PrimaryDuties(self.partition), due);
            }
        }
    }

    /// Sends new entries or a due message to one owner.
    fn send_due_entries(
        &self,
        node: &mut Node,
        claim: &Arc<Claim>,
        to: &Owner,
        progress: &mut FollowerProgress,
        can_serve_reads: bool,
    ) {
        let last = self.log.last().seq;
        if progress.pin.is_some() && self.log.bytes() > COPY_LOG_BYTES_MAX {
            node.stats.copies_aborted += 1;
            progress.pin = None;
            return self.mark_needs_copy(node, progress);
        }
        if self.commit == last {
            // No write waits for this owner, so a repeat can only lengthen its backlog.
            progress.due = progress.due.max(node.reply_expected_by(to, &progress.in_flight));
        }
        let is_due = progress.due <= node.now;
        let large_in_flight = progress.in_flight.large_through().and_then(|seq| self.log.position(seq));
        if let Some(sent) = large_in_flight.filter(|_| is_due) {
            if progress.in_flight.age(node.now) >= node.timing().heartbeat_max {
                progress.state = ReplicationState::Probe;
            }
            self.send_entries(node, claim, to, progress, (sent, Vec::new()), can_serve_reads);
            self.schedule_repeat(node, to, progress);
        } else if is_due && progress.repeats > 0 && progress.matched < last {
            progress.in_flight.forget_entries();
            // The entries or their reply were lost: continue with one append at a time from the last match.
            if progress.matched > 0 && progress.next > progress.matched + 1 {
                progress.next = (progress.matched + 1).max(self.log.trimmed().seq + 1);
            }
            node.stats.appends_repeated += 1;
            progress.state = ReplicationState::Probe;
        }
        if progress.next == progress.matched + 1 && progress.next <= last && !is_due {
            progress.repeats = 0; // No entry was unacknowledged until now.
        }
        let is_probing = matches!(progress.state, ReplicationState::Probe);
        let mut has_sent = false;
        while !is_probing && progress.next <= last && progress.next <= progress.matched + WINDOW_ENTRIES_MAX {
            if !self.send_append(node, claim, to, progress, can_serve_reads) {
                return;
            }
            has_sent = true;
        }
        if is_due && !has_sent && large_in_flight.is_none() {
            has_sent = self.send_append(node, claim, to, progress, can_serve_reads);
        }
        if has_sent {
            if can_serve_reads && self.needs_only_heartbeats(node, to, progress) {
                progress.repeats = REPEAT_DOUBLINGS_MAX;
            }
            self.schedule_repeat(node, to, progress);
        }
    }

    /// Whether the owner has the last entry and was told of its commit, or is silent in a term without a write. The short
    /// first pauses would then cost more than the write or the election itself.
    fn needs_only_heartbeats(&self, node: &Node, owner: &Owner, progress: &FollowerProgress) -> bool {
        let last = self.log.last().seq;
        let is_unwritten = self.log.get(last).is_some_and(|entry| entry.op == Op::Empty);
        if progress.matched == last {
            return is_unwritten || progress.commit_sent == last;
        }
        is_unwritten && node.is_silent(owner)
    }

    /// Schedules the next message. The first pause is short while entries are unacknowledged, and four times as long
    /// while none are. In both cases, each further pause without progress is twice as long, up to a maximum.
    fn schedule_repeat(&self, node: &Node, to: &Owner, progress: &mut FollowerProgress) {
        let has_unacked = progress.matched < self.log.last().seq;
        let timing = node.timing();
        let first = if has_unacked { timing.retry_period } else { timing.retry_period * 4 };
        let pause = first * 2_u32.pow(progress.repeats.min(REPEAT_DOUBLINGS_MAX));
        let pause = pause.max(node.repeat_pause(to));
        progress.repeats = progress.repeats.saturating_add(1);
        progress.due =
            if pause < timing.heartbeat_max { node.now + pause } else { self.next_group_heartbeat(node) };
    }

    /// The next time at which this partition's group sends its heartbeats: within `heartbeat_max` from now.
    fn next_group_heartbeat(&self, node: &Node) -> Duration {
        let period = node.timing().heartbeat_max;
        let offset = period / HEARTBEAT_GROUPS * (self.partition.0 / HEARTBEAT_NEIGHBOURS % HEARTBEAT_GROUPS);
        let since_last = (node.now + offset).as_nanos() % period.as_nanos().max(1);
        node.now + period - Duration::from_nanos(since_last as u64)
    }

    /// Sends one append. Returns false when there is nothing to send.
    fn send_append(
        &self,
        node: &mut Node,
        claim: &Arc<Claim>,
        to: &Owner,
        progress: &mut FollowerProgress,
        can_serve_reads: bool,
    ) -> bool {
        // Trimmed entries cannot be sent. A probe at the end of the log shows whether the owner is alive and needs a
        // copy.
        let prev = self.log.position(progress.next - 1).unwrap_or_else(|| {
            self.probe_end(progress);
            self.log.last()
        });
        let entries = self.log.after(prev.seq, APPEND_ENTRIES_MAX, APPEND_BYTES_MAX);
        self.send_entries(node, claim, to, progress, (prev, entries), can_serve_reads)
    }

    /// Sends these entries, which follow `prev`. Returns false when the commit position is unknown.
    fn send_entries(
        &self,
        node: &mut Node,
        claim: &Arc<Claim>,
        to: &Owner,
        progress: &mut FollowerProgress,
        (prev, entries): (Position, Vec<Arc<Entry>>),
        can_serve_reads: bool,
    ) -> bool {
        let Some(commit) = self.log.position(self.commit) else { return false };
        if matches!(progress.state, ReplicationState::Stream) {
            progress.next += entries.len() as u64;
        }
        progress.commit_sent = commit.seq;
        if let Some(last) = entries.last() {
            progress.in_flight.add(
                node.now,
                last.position.seq,
                entries.iter().map(|entry| entry.bytes()).sum(),
            );
        }
        let (claim, copy) = (claim.clone(), progress.copy.clone());
        let reply_stamp = if can_serve_reads { progress.last_stamp } else { Duration::ZERO };
        node.send(to, Message::Append { claim, copy, prev, entries, commit, heard: reply_stamp });
        true
    }

    /// Makes the next append a probe at the end of the log, which asks for the owner's last position.
    pub(crate) fn probe_end(&self, progress: &mut FollowerProgress) {
        progress.state = ReplicationState::Probe;
        progress.in_flight.forget_entries();
        progress.next = self.log.last().seq + 1;
    }

    /// Records an owner's clock stamp, which is sent back with the commit position. The latest stamp counts and not the
    /// highest, because the owner's clock restarts with its machine. A stamp that arrives out of order only makes reads
    /// look staler than they are.
    pub(crate) fn record_stamp(&mut self, from: &Owner, at: Duration) {
        let progress = self.role.leader_mut().and_then(|term| term.progress_of(from));
        if let Some(progress) = progress {
            progress.last_stamp = at;
        }
    }

    /// Processes the reply to an append.
    pub(crate) fn handle_append_reply(
        &mut self,
        node: &mut Node,
        from: &Owner,
        copy: Option<&CopyTag>,
        result: AppendResult,
    ) {
        let Some(term) = self.role.leader_mut() else { return };
        let Some(progress) = term.progress_of(from) else { return };
        if progress.copy.as_ref() != copy {
            return;
        }
        match result {
            AppendResult::Stored { through } => self.handle_stored(node, from, through),
            AppendResult::Gap { last } => self.handle_gap(node, from, last),
            AppendResult::Sealed { ballot } => self.handle_sealed(node, from, &ballot),
            // The reply is late: the owner has stored everything since. Only a further entry would clear the flag, and
            // the flag may prevent further entries.
            AppendResult::Full if progress.matched == self.log.last().seq => {}
            AppendResult::Full => {
                progress.is_disk_full = true;
                progress.in_flight = InFlight::default();
                progress.state = ReplicationState::Probe;
                progress.next = (progress.matched + 1).max(self.log.trimmed().seq + 1);
                progress.due = node.now + node.timing().move_retry;
                node.timers.set_by(Timer::PrimaryDuties(self.partition), progress.due);
                node.full_replies.insert(from.clone(), node.now);
                let refused_after = progress.next - 1;
                // A full disk takes all entries until a new primary serves, so an election clears the way for the delete.
                if term.is_serving
                    && term.has_too_many_full_disks(node)
                    && self.is_delete_blocked(refused_after)
                {
                    self.start_takeover(node);
                }
            }
        }
    }

    /// Whether an uncommitted delete waits behind the append after `seq`, which a full disk refuses.
    fn is_delete_blocked(&self, seq: u64) -> bool {
        let refused = self.log.after(seq, APPEND_ENTRIES_MAX, APPEND_BYTES_MAX);
        let behind = (seq + refused.len() as u64).max(self.commit) + 1..=self.log.last().seq;
        !refused.iter().any(|entry| entry.op.is_delete())
            && behind.filter_map(|seq| self.log.get(seq)).any(|entry| entry.op.is_delete())
    }

    fn handle_stored(&mut self, node: &mut Node, from: &Owner, through: Position) {
        let is_in_log = through.seq <= self.applying || self.log.contains(through);
        if !is_in_log {
            node.stats.malformed += 1;
            return;
        }
        let (last, commit) = (self.log.last().seq, self.commit);
        let Some(term) = self.role.leader_mut() else { return };
        let Some(progress) = term.progress_of(from) else { return };
        if matches!(progress.state, ReplicationState::DownloadsCopy(_) | ReplicationState::NeedsCopy)
            && through.seq < self.log.trimmed().seq
        {
            return; // Sent before the copy started.
        }
        progress.confirmed_at = node.now;
        if let Some((elapsed, bytes)) = progress.in_flight.confirm(node.now, through.seq) {
            node.links.entry(from.clone()).or_default().record(elapsed, bytes);
        }
        let is_back = !progress.follows();
        let has_progressed = through.seq > progress.matched;
        progress.is_disk_full &= !has_progressed;
        progress.matched = progress.matched.max(through.seq);
        let sent = progress.in_flight.large_through().unwrap_or_default();
        progress.next = progress.next.max(progress.matched.max(sent) + 1);
        progress.state = ReplicationState::Stream;
        progress.is_sealed = false;
        progress.pin = progress.copy.as_ref().map(|_| progress.matched);
        if has_progressed {
            progress.repeats = 0;
        }
        let has_more = progress.next <= last;
        if has_progressed && progress.matched == last && progress.commit_sent >= commit {
            self.schedule_heartbeat(node, from);
        }
        if has_progressed {
            self.advance_commit(node);
        }
        if has_more {
            self.run_primary_duties(node);
        }
        // The owner may be the successor that an impaired primary has lacked.
        if is_back && node.is_impaired() {
            self.review_move(node);
        }
    }

    /// Schedules the next heartbeat for an owner that is up to date.
    fn schedule_heartbeat(&mut self, node: &mut Node, owner: &Owner) {
        let due = node.now + node.timing().retry_period * 4;
        let Some(term) = self.role.leader_mut() else { return };
        if let Some(progress) = term.progress_of(owner) {
            progress.due = due;
        }
    }

    /// Steps back to the last position at which the owner's log may match.
    fn handle_gap(&mut self, node: &mut Node, from: &Owner, last: Position) {
        node.stats.appends_nacked += 1;
        if self.report_if_set_back(node, from, last) {
            return;
        }
        let candidate = self.log.last_up_to(last);
        let Some(term) = self.role.leader_mut() else { return };
        let is_owner = term.claim.names(from);
        let Some(progress) = term.progress_of(from) else { return };
        if matches!(progress.state, ReplicationState::DownloadsCopy(_) | ReplicationState::NeedsCopy) {
            return; // Outdated reply.
        }
        if last.seq < progress.matched {
            let confirmed_at = progress.confirmed_at;
            if is_owner {
                self.suspect_set_back(node, from, confirmed_at);
            }
            return;
        }
        let link = node.links.get(from).copied().unwrap_or_default();
        if progress.in_flight.is_answered(node.now, last, link, node.timing().heartbeat_max) {
            return;
        }
        progress.in_flight = InFlight::after_gap(last);
        progress.state = ReplicationState::Probe;
        progress.due = node.now;
        match candidate {
            Some(prev) => progress.next = (prev.seq + 1).max(progress.matched + 1),
            None => {
                progress.state = ReplicationState::NeedsCopy;
            }
        }
        self.run_primary_duties(node);
    }

    /// Processes the report of a sealed owner. When the unsealed owners are no majority, this epoch cannot commit any
    /// more, and the primary starts a takeover. Otherwise a planned move to the same owners starts the next epoch,
    /// which unseals the sealed ones.
    fn handle_sealed(&mut self, node: &mut Node, from: &Owner, ballot: &Ballot) {
        node.note_round(ballot.round);
        let Some(term) = self.role.leader_mut() else { return };
        if term.proposal().is_some_and(|proposal| proposal.ballot == *ballot) {
            return; // The owner has accepted this primary's move. Its vote waits for its disk.
        }
        let Some(progress) = term.progress_of(from) else { return };
        progress.is_sealed = true;
        progress.due = progress.due.max(node.now + node.timing().retry_period);
        let sealed_count = term.progress.iter().filter(|(o, p)| p.is_sealed && term.claim.names(o)).count();
        if term.claim.owners.len() - sealed_count < term.claim.majority() {
            self.start_takeover(node);
        } else {
            self.review_move(node);
        }
    }
}

/// The progress of all owners and joiners, if this node is the primary.
fn term_progress(role: &mut ElectionRole) -> impl Iterator<Item = &mut FollowerProgress> {
    role.leader_mut().into_iter().flat_map(|term| term.progress.values_mut())
}
