//! The state that all partitions of a node share: clock, disk queue, timers, leases and outputs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use ringway_base::{Rng, Timers, mix};
use ringway_topology::{Owner, Partition};

use crate::Wishes;
use crate::confirming::Confirmations;
use crate::copying::CopySlots;
use crate::disk::{DiskBatch, DiskOp, Ticket};
use crate::election_window::ElectionWindow;
use crate::event::Event;
use crate::in_flight::{InFlight, LinkTimes};
use crate::lease::{LeaseRules, LeaseTable};
use crate::message::{Envelope, Message};
use crate::options::{OwnershipOptions, Timing};
use crate::pace::Pace;
use crate::peers::PeerActivity;
use crate::queues::WorkQueues;
use crate::request::{Reply, Token, WriteOutcome};
use crate::set_back::SetBackDetector;
use crate::stats::Stats;
use crate::timers::Timer;
use crate::types::{Ballot, Claim, CopyTag, Position};

/// An action to take once a disk batch is durable. Each action first checks whether it still applies.
#[derive(Debug)]
pub(crate) enum DurableAction {
    /// Acknowledge an append, unless this owner was sealed meanwhile.
    Ack { to: Owner, claim: Arc<Claim>, copy: Option<CopyTag>, through: Position },
    /// Count the primary's own log entries as durable.
    Logged { claim: Arc<Claim>, through: u64 },
    /// Ask the other owners for promises. The ballot's round is durable, and so is the candidate's own promise, if any.
    Prepare(Ballot),
    /// Send a message that depends on the batch, such as a promise or an acceptance.
    Send(Box<Envelope>),
    /// Send a proposal. The proposer's own acceptance is durable.
    Propose(Ballot),
    /// Follow a forced claim.
    Forced(Arc<Claim>),
    /// Report that a copy is installed.
    ReportInstalled { tag: CopyTag, base: Position, bytes: u64 },
}

/// Batches of disk changes, and the actions that wait for them.
#[derive(Debug, Default)]
pub(crate) struct DiskQueue {
    ops: Vec<DiskOp>,
    sync: bool,
    round: Option<u64>,
    issued: u64,
    completed: u64,
    waiting_actions: BTreeMap<u64, Vec<(Partition, DurableAction)>>,
}

impl DiskQueue {
    /// Adds a change to the batch that is being collected.
    pub(crate) fn push(&mut self, op: DiskOp) -> Ticket {
        self.sync |= !matches!(op, DiskOp::Apply { .. } | DiskOp::Trim { .. });
        self.ops.push(op);
        Ticket(self.issued + 1)
    }

    /// Adds a ballot round to the batch that is being collected.
    fn persist_round(&mut self, round: u64) {
        self.round = Some(round);
        self.sync = true;
    }

    /// The ticket with which all changes pushed so far are durable.
    pub(crate) fn last(&self) -> Ticket {
        let has_changes = !self.ops.is_empty() || self.round.is_some();
        Ticket(self.issued + u64::from(has_changes))
    }

    fn poll(&mut self) -> Option<DiskBatch> {
        let mut ops = std::mem::take(&mut self.ops);
        if let Some(round) = self.round.take() {
            ops.insert(0, DiskOp::Round(round));
        }
        if ops.is_empty() {
            return None;
        }
        self.issued += 1;
        let sync = std::mem::take(&mut self.sync);
        Some(DiskBatch { ticket: Ticket(self.issued), ops, sync })
    }
}

/// The maximum capacity that an empty queue retains. An empty queue that grew beyond this, for example at a start,
/// frees its memory.
const QUEUE_CAPACITY_MAX: usize = 1_024;

/// Removes and returns the first element of a queue.
pub(crate) fn take_first<T>(queue: &mut VecDeque<T>) -> Option<T> {
    let first = queue.pop_front();
    if queue.is_empty() && queue.capacity() > QUEUE_CAPACITY_MAX {
        *queue = VecDeque::new();
    }
    first
}

/// The state of one node except for its partitions.
#[derive(Debug)]
pub(crate) struct Node {
    options: OwnershipOptions,
    pub(crate) now: Duration,
    started_at: Duration,
    /// The offset of this process's stamps: see [`Self::stamp`].
    stamp_base: Duration,
    pub(crate) leases: LeaseTable,
    pub(crate) timers: Timers<Timer>,
    /// [`Timer::PrimaryDuties`] of the partitions without uncommitted writes. These timers run after all others, so
    /// that thousands of heartbeats delay no request and no election.
    pub(crate) idle_duties: Timers<Partition>,
    pub(crate) elections: ElectionWindow,
    /// When this process last voted on the next claim of a partition, unless that candidate has yielded.
    pub(crate) voted_at: BTreeMap<Partition, Duration>,
    /// When a request last waited for the primary of a partition's present claim.
    pub(crate) requested_at: BTreeMap<Partition, Duration>,
    /// The owners that were silent at the last lease request. No partition moves to them, whatever gossip says.
    pub(crate) silent_grantors: BTreeSet<Owner>,
    pub(crate) peers: PeerActivity,
    pub(crate) disk: DiskQueue,
    pub(crate) transmit: VecDeque<Envelope>,
    /// Messages of this node to itself.
    pub(crate) loopback: VecDeque<Envelope>,
    /// Actions whose batch is durable.
    pub(crate) ready: VecDeque<(Partition, DurableAction)>,
    pub(crate) replies: VecDeque<Reply>,
    pub(crate) confirmations: Confirmations,
    pub(crate) events: VecDeque<Event>,
    /// Bytes of the entries in the logs of all partitions.
    pub(crate) log_bytes: usize,
    /// Partitions whose read permit may have changed.
    pub(crate) changed_permits: BTreeSet<Partition>,
    /// Partitions that this node could serve if it held their leases.
    pub(crate) unleased_permits: BTreeSet<Partition>,
    /// When all read permits were last renewed.
    permits_renewed_at: Duration,
    /// Since when this process has run without an interruption of more than one lease.
    pub(crate) awake_since: Duration,
    /// The highest ballot round that is known, from this node or others.
    round: u64,
    rng: Rng,
    pub(crate) stats: Stats,
    pub(crate) desired: Arc<Wishes>,
    pub(crate) queues: WorkQueues,
    pub(crate) pace: Pace,
    /// Led partitions that are being copied.
    pub(crate) copy_slots: CopySlots,
    /// Partitions that are fenced, or have reserved capacity for a fence. A partition that was handed over stays here
    /// until its new primary sends an append. Otherwise two fast owners could hand thousands of partitions to a slow one.
    pub(crate) fenced: BTreeSet<Partition>,
    pub(crate) led: BTreeSet<Partition>,
    pub(crate) owned: BTreeSet<Partition>,
    /// The partitions that this node owns and another node leads, by their primary.
    pub(crate) followed: BTreeMap<Owner, BTreeSet<Partition>>,
    last_copy_number: u64,
    pub(crate) set_back: SetBackDetector,
    pub(crate) links: BTreeMap<Owner, LinkTimes>,
    /// When each owner last refused entries, in any partition, because its disk is full.
    pub(crate) full_replies: BTreeMap<Owner, Duration>,
    /// How often other owners have taken partitions over from this process, and when they last did.
    pub(crate) lead_losses: (u64, Duration),
    /// Whether this store was readmitted after a refusal, and has not caught up in all its partitions.
    pub(crate) is_on_probation: bool,
    pub(crate) is_disk_full: bool,
    pub(crate) is_disk_impaired: bool,
}

/// The offset of this process's stamps: positive, and at most a quarter of the range of 64-bit nanoseconds.
fn stamp_base(options: &OwnershipOptions) -> Duration {
    let mixed = mix(options.seed ^ options.generation.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    Duration::from_nanos((mixed >> 2) | 1)
}

impl Node {
    /// The present time as a stamp that other nodes send back. Each process counts stamps from its own seeded random
    /// offset. Otherwise a late stamp of an earlier process could pass for a recent one, because the clock restarts
    /// with the machine.
    pub(crate) fn stamp(&self) -> Duration {
        self.stamp_base + self.now
    }

    /// The time of a stamp that another node has sent back; `None` if the stamp is not from this process.
    pub(crate) fn unstamp(&self, stamp: Duration) -> Option<Duration> {
        stamp.checked_sub(self.stamp_base).filter(|at| (self.started_at..=self.now).contains(at))
    }

    pub(crate) fn new(options: OwnershipOptions, now: Duration) -> Self {
        let rules = LeaseRules { lease: options.timing.lease, drift_ppm: options.timing.drift_ppm };
        Self {
            now,
            started_at: now,
            stamp_base: stamp_base(&options),
            leases: LeaseTable::new(rules, options.generation),
            timers: Timers::default(),
            idle_duties: Timers::default(),
            elections: ElectionWindow::default(),
            voted_at: BTreeMap::new(),
            requested_at: BTreeMap::new(),
            silent_grantors: BTreeSet::new(),
            peers: PeerActivity::new(options.timing.lease),
            disk: DiskQueue::default(),
            transmit: VecDeque::new(),
            loopback: VecDeque::new(),
            ready: VecDeque::new(),
            replies: VecDeque::new(),
            confirmations: Confirmations::default(),
            events: VecDeque::new(),
            log_bytes: 0,
            changed_permits: BTreeSet::new(),
            unleased_permits: BTreeSet::new(),
            permits_renewed_at: Duration::ZERO,
            awake_since: now,
            round: 0,
            rng: Rng::new(options.seed ^ options.generation.rotate_left(32)),
            stats: Stats::default(),
            desired: Arc::default(),
            queues: WorkQueues::default(),
            pace: Pace::default(),
            copy_slots: CopySlots::new(options.timing.copies_max),
            fenced: BTreeSet::new(),
            led: BTreeSet::new(),
            owned: BTreeSet::new(),
            followed: BTreeMap::new(),
            last_copy_number: 0,
            set_back: SetBackDetector::default(),
            links: BTreeMap::new(),
            full_replies: BTreeMap::new(),
            lead_losses: (0, Duration::ZERO),
            is_on_probation: false,
            is_disk_full: false,
            is_disk_impaired: options.is_impaired,
            options,
        }
    }

    pub(crate) fn me(&self) -> &Owner {
        &self.options.me
    }

    pub(crate) fn timing(&self) -> &Timing {
        &self.options.timing
    }

    /// The number of bytes that each partition may retain in its log when all of them together have more than `total`.
    pub(crate) fn log_share(&self, total: usize) -> usize {
        if self.log_bytes <= total { usize::MAX } else { total / self.owned.len().max(1) }
    }

    /// Selects the read permits to renew after a lease grant. Valid permits are renewed once per third of a lease. A pass
    /// over thousands of partitions takes milliseconds.
    pub(crate) fn renew_permits(&mut self) {
        self.changed_permits.append(&mut self.unleased_permits);
        if self.now.saturating_sub(self.permits_renewed_at) >= self.timing().lease / 3 {
            self.permits_renewed_at = self.now;
            // Merging two sets is several times as fast as inserting each element.
            self.changed_permits.append(&mut self.led.clone());
        }
    }

    pub(crate) fn generation(&self) -> u64 {
        self.options.generation
    }

    /// Whether this node should lead no partition that another owner can lead.
    pub(crate) fn is_impaired(&self) -> bool {
        self.is_disk_full || self.is_disk_impaired
    }

    /// Whether an owner is impaired, and has just refused entries for lack of space. Refused entries are sent again after
    /// each `move_retry`, so the result holds while the disk is full.
    pub(crate) fn is_known_full(&self, owner: &Owner) -> bool {
        let is_recent = |at: &Duration| self.now < *at + self.timing().move_retry * 3;
        self.full_replies.get(owner).is_some_and(is_recent) && self.desired.impaired.contains(owner)
    }

    /// Records that another owner has taken over a partition that this node has served since this time. The partitions that
    /// one fault costs count once.
    pub(crate) fn note_lead_loss(&mut self, serving_since: Duration) {
        let (count, last) = self.lead_losses;
        if serving_since >= last {
            self.lead_losses = (count + 1, self.now);
        }
    }

    /// Whether a peer has replied to nothing for a whole lease, during which this process was running.
    pub(crate) fn is_silent(&self, peer: &Owner) -> bool {
        self.awake_since + self.timing().lease <= self.now && self.peers.is_silent(self.now, peer)
    }

    /// Whether the owners that are not silent are a quorum.
    pub(crate) fn may_reach_quorum(&self, claim: &Claim) -> bool {
        claim.owners.iter().filter(|owner| !self.is_silent(owner)).count() >= claim.majority()
    }

    /// The first pause before an unanswered message to this peer is repeated: twice the time of its last append, within
    /// bounds. Earlier repeats would only lengthen the queue in which the message waits.
    pub(crate) fn repeat_pause(&self, peer: &Owner) -> Duration {
        self.reply_time_max(peer).min(self.timing().lease / 2).max(self.timing().retry_period)
    }

    /// Until when the reply to entries in flight may still wait in the peer's queue; zero if none are in flight.
    pub(crate) fn reply_expected_by(&self, peer: &Owner, in_flight: &InFlight) -> Duration {
        let Some(sent_at) = in_flight.sent_at() else { return Duration::ZERO };
        sent_at + self.reply_time_max(peer).min(self.timing().heartbeat_max)
    }

    fn reply_time_max(&self, peer: &Owner) -> Duration {
        self.links.get(peer).map_or(Duration::ZERO, |link| link.append * 2)
    }

    /// [`Self::repeat_pause`] for a message to all owners of a claim.
    pub(crate) fn repeat_pause_of_owners(&self, claim: &Claim) -> Duration {
        let replying = claim.owners.iter().filter(|owner| !self.is_silent(owner));
        replying.map(|owner| self.repeat_pause(owner)).max().unwrap_or(self.timing().retry_period)
    }

    /// Whether an owner can take part in a move.
    pub(crate) fn is_eligible(&self, owner: &Owner) -> bool {
        self.desired.eligible.contains(owner) && !self.silent_grantors.contains(owner)
    }

    /// Frees a partition's place in [`Self::fenced`], if it has one.
    pub(crate) fn release_fence(&mut self, partition: Partition) {
        if self.fenced.remove(&partition) {
            self.timers.set_by(Timer::Moves, self.now);
        }
    }

    /// Records that a ballot has led to a proposal or a decision, if it is that of another node's election.
    pub(crate) fn record_election_step(&mut self, ballot: &Ballot) {
        if ballot.round > 0 && ballot.proposer != *self.me() {
            self.peers.record_election_step(self.now, &ballot.proposer);
        }
    }

    /// Removes and returns the most urgent timer that is due.
    pub(crate) fn pop_timer(&mut self) -> Option<Timer> {
        self.pop_urgent_timer().or_else(|| self.idle_duties.pop(self.now).map(Timer::PrimaryDuties))
    }

    /// The same without [`Self::idle_duties`]. Lease requests come first: if they waited behind thousands of other
    /// timers, the other owners would take over.
    pub(crate) fn pop_urgent_timer(&mut self) -> Option<Timer> {
        if self.timers.deadline(&Timer::RequestLeases).is_some_and(|at| at <= self.now) {
            self.timers.cancel(&Timer::RequestLeases);
            return Some(Timer::RequestLeases);
        }
        self.timers.pop(self.now)
    }

    /// Whether the claim names this node with its store.
    pub(crate) fn is_named(&self, claim: &Claim) -> bool {
        claim.names(self.me())
    }

    /// When all leases that an earlier process of this node may have granted have expired.
    pub(crate) fn earlier_grants_end(&self) -> Duration {
        self.started_at + self.timing().lease
    }

    /// A random delay of at most `max`.
    pub(crate) fn random(&mut self, max: Duration) -> Duration {
        let nanos = u64::try_from(max.as_nanos()).unwrap_or(u64::MAX);
        Duration::from_nanos(self.rng.below(nanos.saturating_add(1)))
    }

    /// Sends a message immediately. The message must not depend on changes that are not durable yet.
    pub(crate) fn send(&mut self, to: &Owner, message: Message) {
        let envelope = Envelope { from: self.me().clone(), to: to.clone(), message };
        if to == self.me() {
            self.loopback.push_back(envelope);
        } else {
            self.peers.record_sent(self.now, to, &envelope.message);
            self.transmit.push_back(envelope);
        }
    }

    /// Runs the action once all changes up to `ticket` are durable.
    pub(crate) fn when_durable(&mut self, ticket: Ticket, partition: Partition, action: DurableAction) {
        if self.is_complete(ticket) {
            self.ready.push_back((partition, action));
        } else {
            self.disk.waiting_actions.entry(ticket.0).or_default().push((partition, action));
        }
    }

    /// Whether this batch and all earlier ones are complete: visible to reads and, if they needed an fsync, durable.
    pub(crate) fn is_complete(&self, ticket: Ticket) -> bool {
        ticket.0 <= self.disk.completed
    }

    /// Records that all batches up to `ticket` are complete.
    pub(crate) fn note_written(&mut self, ticket: Ticket) {
        self.disk.completed = self.disk.completed.max(ticket.0);
        while let Some(first) = self.disk.waiting_actions.first_entry() {
            if *first.key() > ticket.0 {
                break;
            }
            self.ready.extend(first.remove());
        }
    }

    pub(crate) fn poll_disk(&mut self) -> Option<DiskBatch> {
        self.disk.poll()
    }

    pub(crate) fn event(&mut self, event: Event) {
        self.events.push_back(event);
    }

    pub(crate) fn reply(&mut self, token: Token, outcome: WriteOutcome) {
        self.replies.push_back(Reply { token, outcome });
    }

    /// A ballot that this store has never used. The ballot's round becomes durable with the batch that is being
    /// collected.
    pub(crate) fn next_ballot(&mut self) -> Ballot {
        self.round = self.round.saturating_add(1);
        self.disk.persist_round(self.round);
        Ballot { round: self.round, proposer: self.me().clone() }
    }

    /// Records a round that is in use, so that the next own round is above it.
    pub(crate) fn note_round(&mut self, round: u64) {
        self.round = self.round.max(round);
    }

    /// The number of the last copy that started from this node.
    pub(crate) fn last_copy_number(&self) -> u64 {
        self.last_copy_number
    }

    /// The number for the next copy that starts from this node.
    pub(crate) fn next_copy_number(&mut self) -> u64 {
        self.last_copy_number += 1;
        self.last_copy_number
    }
}
