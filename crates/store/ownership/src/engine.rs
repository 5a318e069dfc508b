//! The state machine of one node: passes each input to the partition that it concerns.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use ringway_topology::{Epoch, Owner, Partition};

use crate::Wishes;
use crate::disk::{DiskBatch, Recovered, Written};
use crate::event::{Event, PartitionStatus};
use crate::following::ReceivedAppend;
use crate::forcing::ForceRefusal;
use crate::lease::Grant;
use crate::message::{CopyProgress, Envelope, Message};
use crate::node::{Node, take_first};
use crate::options::OwnershipOptions;
use crate::pace::Load;
use crate::partition_map::PartitionMap;
use crate::queues::Work;
use crate::replica::{ClaimSource, Replica};
use crate::request::{Admission, ReadPermit, Reply, Token, Visible, WriteOutcome, WriteRequest};
use crate::stats::Stats;
use crate::timers::Timer;
use crate::types::{Claim, CopyTag};

/// The maximum number of timers that run in one call. Thousands may be due together after a node died, while clients
/// wait for replies.
const TIMERS_AT_ONCE_MAX: usize = 256;

/// The ownership state machine of one node for all its partitions. The [module](super) describes its use.
#[derive(Debug)]
pub struct Ownership {
    node: Node,
    /// The number of inputs so far: see [`Self::inputs`].
    inputs: u64,
    /// Boxed, because the map also has places for the partitions of other nodes.
    replicas: PartitionMap<Box<Replica>>,
    /// The last read permit that was returned for each partition.
    permits: PartitionMap<ReadPermit>,
}

impl Ownership {
    /// Starts from the recovered contents of the disk.
    ///
    /// This process is never the primary of a claim that was installed before it started. For the duration of one
    /// lease it promises ballots only to a claim's own primary, because an earlier process may have granted a lease.
    /// Partitions in which it has promised a ballot already are exempt.
    #[must_use]
    pub fn new(options: OwnershipOptions, recovered: Recovered, now: Duration) -> Self {
        let mut node = Node::new(options, now);
        node.note_round(recovered.round);
        let mut replicas = PartitionMap::default();
        for recovered_partition in recovered.partitions {
            let partition = recovered_partition.partition;
            let replica = Replica::recover(&mut node, recovered_partition);
            node.log_bytes += replica.log.bytes();
            replicas.insert(partition, Box::new(replica));
        }
        let mut ownership = Self { node, inputs: 0, replicas, permits: PartitionMap::default() };
        ownership.run_ready_work();
        ownership
    }

    /// Records that the store cannot read the payload of an entry in a partition's log. This node keeps the log, votes
    /// and acknowledges, but applies nothing from this entry on and does not lead the partition. That ends when the
    /// entry is replaced. Must be called before any other input.
    pub fn mark_unreadable(&mut self, partition: Partition, seq: u64) {
        self.update_replica(partition, |replica, _| replica.log.mark_unreadable(seq));
    }

    /// Processes a message. Its content need not be valid. A message for another store is dropped.
    pub fn handle_message(&mut self, now: Duration, envelope: Envelope) {
        self.begin(now);
        if envelope.to == *self.node.me() {
            self.node.peers.record_received(&envelope.from, &envelope.message);
            self.route(envelope);
        }
        self.run_ready_work();
    }

    /// Processes the completion of a disk batch and of all earlier ones. Their changes are durable or, if a batch
    /// needed no fsync, visible to reads.
    pub fn handle_written(&mut self, now: Duration, written: Written) {
        self.begin(now);
        for applied in written.applied {
            self.update_replica(applied.partition, |replica, node| {
                replica.entry_applied(node, written.ticket, applied);
            });
        }
        self.node.note_written(written.ticket);
        self.run_ready_work();
    }

    /// Runs timers that are due, up to a bound. If more are due, [`Self::poll_timeout`] still returns a past time.
    /// Early calls are harmless.
    pub fn handle_timeout(&mut self, now: Duration) {
        self.run_timers(now, Node::pop_timer);
    }

    /// [`Self::handle_timeout`] for a shell that has not handled all received messages yet. The heartbeats of idle
    /// partitions wait, because their replies would lengthen the backlog.
    pub fn handle_timeout_in_backlog(&mut self, now: Duration) {
        self.run_timers(now, Node::pop_urgent_timer);
    }

    /// Processes a decided claim from gossip or from the bootstrap record. Outdated claims are harmless.
    pub fn handle_claim(&mut self, now: Duration, claim: Arc<Claim>) {
        self.begin(now);
        self.learn(&claim, ClaimSource::Gossip);
        self.run_ready_work();
    }

    /// Processes the progress of a copy that this node was ordered to download. `Done` means that the copy is staged,
    /// complete, checked and durable. The copy is installed only by the [`crate::DiskOp::Adopt`] that follows.
    pub fn handle_copy(
        &mut self,
        now: Duration,
        partition: Partition,
        tag: &CopyTag,
        progress: CopyProgress,
    ) {
        self.begin(now);
        self.update_replica(partition, |replica, node| replica.handle_import(node, tag, progress));
        self.run_ready_work();
    }

    /// Replaces the desired placement.
    pub fn handle_wishes(&mut self, now: Duration, desired: Arc<Wishes>) {
        self.begin(now);
        let previous = std::mem::replace(&mut self.node.desired, desired);
        let changed = self.node.desired.changed_since(&previous);
        self.review_moves(changed);
        self.run_ready_work();
    }

    /// Records whether the disk accepts new data. While it does not, writes and appends are refused, copies fail, and
    /// this node hands the partitions that it leads to owners with free space. Promises and claims continue.
    pub fn handle_disk_full(&mut self, now: Duration, is_full: bool) {
        self.begin(now);
        self.node.is_disk_full = is_full;
        self.review_moves(None);
        self.run_ready_work();
    }

    /// Records whether the disk is so slow or unreliable that other owners should lead this node's partitions. No
    /// request is refused because of it.
    pub fn handle_disk_sick(&mut self, now: Duration, is_impaired: bool) {
        self.begin(now);
        self.node.is_disk_impaired = is_impaired;
        self.review_moves(None);
        self.run_ready_work();
    }

    /// Sets the pace of moves and copies. The shell should call this once a second. Without calls, there is no limit.
    pub fn handle_load(&mut self, now: Duration, load: Load) {
        self.begin(now);
        let partitions = self.node.owned.len();
        self.node.pace.measure(now, load, partitions);
        self.begin_moves();
        self.run_ready_work();
    }

    /// Records that a request waits for the primary of a partition. If this node has to run an election there, it runs
    /// that election before those without requests. [`Self::write`] does this by itself.
    pub fn handle_waiting_request(&mut self, now: Duration, partition: Partition) {
        self.begin(now);
        self.update_replica(partition, |replica, node| replica.record_waiting_request(node));
        self.run_ready_work();
    }

    /// Starts a write. [`Self::poll_reply`] returns its outcome exactly once.
    pub fn write(&mut self, now: Duration, request: WriteRequest, token: Token) {
        self.begin(now);
        if self.replicas.get(&request.partition).is_some() {
            self.update_replica(request.partition, |replica, node| replica.write(node, request, token));
        } else {
            self.node.reply(token, WriteOutcome::NotServed(Admission::Behind));
        }
        self.run_ready_work();
    }

    /// Whether a read that has arrived may be answered from the applied state at this moment, linearizably. A shell
    /// that reads slowly checks again before it answers.
    ///
    /// *Cost*: an ordered lookup, and two more for each other owner.
    #[must_use]
    pub fn admit_read(&self, now: Duration, partition: Partition, epoch: Epoch) -> Admission {
        let replica = self.replicas.get(&partition);
        replica.map_or(Admission::Behind, |replica| replica.admit_read_at(&self.node, now, epoch))
    }

    /// Whether an `any` read may be answered from the applied state of this owner, and how stale that state may be. A
    /// staleness of `s` means: the state contains every write that was acknowledged more than `s` ago.
    ///
    /// The staleness counts from an append reply of this owner: the latest one to which the primary, under its leases,
    /// has responded with its commit position. So the staleness is correct however long the network delays messages.
    ///
    /// # Errors
    /// The reason for the refusal.
    pub fn admit_any_read(
        &self,
        now: Duration,
        partition: Partition,
        epoch: Epoch,
    ) -> Result<Duration, Admission> {
        let replica = self.replicas.get(&partition).ok_or(Admission::Behind)?;
        replica.admit_any_read(&self.node, now, epoch)
    }

    /// The range of the partition's log that reads at this node reflect; `None` when the node knows nothing of the
    /// partition.
    ///
    /// *Cost*: an ordered lookup.
    #[must_use]
    pub fn visible(&self, partition: Partition) -> Option<Visible> {
        self.replicas.get(&partition).map(|replica| replica.visible(&self.node))
    }

    /// Forces a claim, from the data of this owner, for a partition that has lost a majority of its owners for good.
    /// The claim takes effect once it is durable, and [`Event::Forced`] reports it. Writes that only the lost owners
    /// had acknowledged are lost then: see docs/internals/replication.md.
    ///
    /// # Errors
    /// The reason for the refusal. Nothing was changed.
    pub fn force_claim(&mut self, now: Duration, partition: Partition) -> Result<Arc<Claim>, ForceRefusal> {
        self.begin(now);
        let mut outcome = Err(ForceRefusal::NotOwner);
        self.update_replica(partition, |replica, node| outcome = replica.force(node));
        self.run_ready_work();
        outcome
    }

    /// Forces a claim for every partition that this node owns and that is not served. Returns the outcomes, ascending
    /// by partition, without the partitions that are served.
    pub fn force_stuck(&mut self, now: Duration) -> Vec<(Partition, Result<Arc<Claim>, ForceRefusal>)> {
        let owned: Vec<Partition> = self.node.owned.iter().copied().collect();
        let forced = owned.into_iter().map(|partition| (partition, self.force_claim(now, partition)));
        forced.filter(|(_, outcome)| *outcome != Err(ForceRefusal::Served)).collect()
    }

    /// The next changed read permit. A shell that relies on permits must take them after each input *before* any other
    /// output: the other outputs (a promise, a proposal, a claim) may end this node's right to serve reads.
    pub fn poll_permit(&mut self) -> Option<ReadPermit> {
        while let Some(partition) = self.node.changed_permits.pop_last() {
            let Some(replica) = self.replicas.get(&partition) else { continue };
            let permit = replica.read_permit(&self.node);
            if permit.until <= self.node.now && replica.open_epoch().is_some() {
                self.node.unleased_permits.insert(partition);
            }
            if self.permits.insert(partition, permit) != Some(permit) {
                return Some(permit);
            }
        }
        None
    }

    /// The next message to send. All changes that it depends on are durable.
    pub fn poll_transmit(&mut self) -> Option<Envelope> {
        take_first(&mut self.node.transmit)
    }

    /// The next batch to write. The shell may hold several batches, and must write them in the order in which it got
    /// them.
    pub fn poll_disk(&mut self) -> Option<DiskBatch> {
        self.node.poll_disk()
    }

    /// The next outcome of a write.
    pub fn poll_reply(&mut self) -> Option<Reply> {
        take_first(&mut self.node.replies)
    }

    /// The next event, oldest first.
    pub fn poll_event(&mut self) -> Option<Event> {
        take_first(&mut self.node.events)
    }

    /// When [`Self::handle_timeout`] is due; `None` while no timer is set.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Duration> {
        [self.node.timers.next(), self.node.idle_duties.next()].into_iter().flatten().min()
    }

    /// The number of partitions that this node leads. At zero a hand-over is complete.
    #[must_use]
    pub fn led(&self) -> usize {
        self.node.led.len()
    }

    /// The number of led partitions that another owner can lead or is about to lead. At zero, waiting for the hand-over
    /// is useless.
    ///
    /// *Cost*: one pass over the led partitions.
    #[must_use]
    pub fn handable(&self) -> usize {
        let led = self.node.led.iter().filter_map(|partition| self.replicas.get(partition));
        led.filter(|replica| replica.can_hand_over(&self.node)).count()
    }

    /// Whether [`Self::handable`] is above zero. The search ends at the first such partition.
    #[must_use]
    pub fn can_hand_over(&self) -> bool {
        let mut led = self.node.led.iter().filter_map(|partition| self.replicas.get(partition));
        led.any(|replica| replica.can_hand_over(&self.node))
    }

    /// The number of elections that this node runs: at most [`crate::ELECTIONS_MAX`].
    #[must_use]
    pub fn elections_running(&self) -> usize {
        self.node.elections.running()
    }

    /// The number of elections that wait until others have ended.
    #[must_use]
    pub fn elections_waiting(&self) -> usize {
        self.node.elections.waiting()
    }

    /// The number of partitions whose claims name this node.
    #[must_use]
    pub fn owned(&self) -> usize {
        self.node.owned.len()
    }

    /// Whether a drained node may end for good: no decided claim names it, and no undecided one can.
    ///
    /// A primary that crashes after it has proposed a move leaves an undecided claim, which the other owners may still
    /// decide. That claim names only owners and joiners. A joiner is free once a serving primary has told it to delete
    /// its copy.
    ///
    /// *Cost*: one pass over the partitions.
    #[must_use]
    pub fn may_leave(&self) -> bool {
        let is_joiner = |replica: &Replica| replica.is_joiner(&self.node);
        self.node.owned.is_empty() && !self.replicas.values().map(AsRef::as_ref).any(is_joiner)
    }

    /// The claim of a partition, as this node knows it.
    #[must_use]
    pub fn claim(&self, partition: Partition) -> Option<&Arc<Claim>> {
        self.replicas.get(&partition)?.claim()
    }

    /// The number of inputs and timers so far. While it stays the same, so does the result of [`Self::partitions`]. The
    /// result of [`Self::admit_read`] can then change only because a lease expires. While this node needs leases, the next
    /// input follows within [`crate::Timing::ask_period`], because a timer renews them.
    #[must_use]
    pub fn inputs(&self) -> u64 {
        self.inputs
    }

    /// The status of every partition that concerns this node, ascending.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionStatus> + '_ {
        let known_here = self.replicas.values().filter(|replica| replica.concerns(&self.node));
        known_here.map(|replica| replica.status(&self.node))
    }

    /// The status of one partition; `None` if it does not concern this node.
    #[must_use]
    pub fn partition(&self, partition: Partition) -> Option<PartitionStatus> {
        let replica = self.replicas.get(&partition).filter(|replica| replica.concerns(&self.node))?;
        Some(replica.status(&self.node))
    }

    /// The owners that have not confirmed a partition's log up to `seq`; `None` unless this node leads the partition.
    #[must_use]
    pub fn unconfirmed(&self, partition: Partition, seq: u64) -> Option<Vec<Owner>> {
        Some(self.replicas.get(&partition)?.role.leader()?.unconfirmed(seq))
    }

    /// How long the quickest other owner took to confirm an append of this primary; `None` before the first append.
    #[must_use]
    pub fn quickest_append(&self) -> Option<Duration> {
        self.node.links.values().map(|link| link.append).min()
    }

    /// How often other owners have taken partitions over from this process, because it was cut off or suspended.
    /// A period of two leases in which all grants arrived too late counts, too.
    #[must_use]
    pub fn lead_losses(&self) -> u64 {
        self.node.lead_losses.0
    }

    /// Counters since the start.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.node.stats
    }

    /// Checks whether led partitions should move: the given ones, or all.
    fn review_moves(&mut self, partitions: Option<BTreeSet<Partition>>) {
        for partition in partitions.unwrap_or_else(|| self.node.led.clone()) {
            self.update_replica(partition, |replica, node| replica.review_move(node));
        }
    }

    pub(crate) fn node(&self) -> &Node {
        &self.node
    }

    pub(crate) fn node_mut(&mut self) -> &mut Node {
        &mut self.node
    }

    pub(crate) fn replica(&self, partition: Partition) -> Option<&Replica> {
        self.replicas.get(&partition).map(AsRef::as_ref)
    }

    pub(crate) fn begin(&mut self, now: Duration) {
        self.inputs += 1;
        if now > self.node.now + self.node.timing().lease {
            self.node.awake_since = now;
        }
        self.node.now = self.node.now.max(now);
    }

    /// Runs all work that the input made ready: actions whose batch is durable, messages of this node to itself, and
    /// elections that get a slot.
    fn run_ready_work(&mut self) {
        loop {
            if let Some((partition, action)) = take_first(&mut self.node.ready) {
                self.update_replica(partition, |replica, node| replica.run_durable_action(node, action));
            } else if let Some(envelope) = take_first(&mut self.node.loopback) {
                self.route(envelope);
            } else if let Some(partition) = self.node.elections.admit_next() {
                self.update_replica(partition, |replica, node| replica.use_election_slot(node));
            } else {
                return;
            }
        }
    }

    /// Runs `update` on a replica. All changes of replicas go through here, so that no change of a read permit is
    /// missed.
    fn update_replica(&mut self, partition: Partition, update: impl FnOnce(&mut Replica, &mut Node)) {
        if let Some(replica) = self.replicas.get_mut(&partition) {
            let (epoch_before, log_bytes_before) = (replica.open_epoch(), replica.log.bytes());
            update(replica, &mut self.node);
            self.node.log_bytes = self.node.log_bytes + replica.log.bytes() - log_bytes_before;
            replica.check_invariants(&self.node);
            if replica.open_epoch() != epoch_before {
                self.node.changed_permits.insert(partition);
            }
        }
    }

    /// Like [`Self::update_replica`], but first creates the replica if the node does not have the partition yet.
    fn update_or_create_replica(
        &mut self,
        partition: Partition,
        update: impl FnOnce(&mut Replica, &mut Node),
    ) {
        self.replicas.entry(partition).get_or_insert_with(|| Box::new(Replica::new(partition)));
        self.update_replica(partition, update);
    }

    /// Passes a decided claim to its replica. A claim of an unknown partition is ignored unless it names this node.
    fn learn(&mut self, claim: &Arc<Claim>, source: ClaimSource) {
        let partition = claim.partition;
        let learn = |replica: &mut Replica, node: &mut Node| {
            replica.learn(node, claim, source);
        };
        if self.node.is_named(claim) {
            self.update_or_create_replica(partition, learn);
        } else {
            self.update_replica(partition, learn);
        }
    }

    fn route(&mut self, envelope: Envelope) {
        let Envelope { from, message, .. } = envelope;
        match message {
            Message::Append { claim, copy, prev, entries, commit, heard } => {
                let append = ReceivedAppend { claim, copy, prev, entries, commit, reply_stamp: heard };
                let partition = append.partition();
                if self.node.is_named(&append.claim) && append.copy.is_none() {
                    self.update_or_create_replica(partition, |replica, node| {
                        replica.handle_append(node, &from, append)
                    });
                } else {
                    self.update_replica(partition, |replica, node| {
                        replica.handle_append(node, &from, append)
                    });
                }
            }
            Message::Copy { claim, tag } => {
                self.update_or_create_replica(claim.partition, |replica, node| {
                    replica.handle_copy_order(node, &from, &claim, tag);
                });
            }
            Message::Decided { claim } => self.learn(&claim, ClaimSource::Owner),
            Message::LeaseAsk { asked_at, generation, grantor_generation, seen } => {
                self.grant(&from, asked_at, generation, grantor_generation, seen);
            }
            Message::LeaseGrant { asked_at, generation, grantor_generation, base, through, excluded } => {
                let grant = Grant { generation, base, through, excluded };
                let now = self.node.now;
                self.node.leases.record_grant(now, &from, asked_at, grantor_generation, grant);
                self.node.renew_permits();
                self.review_reads();
            }
            message => self.route_vote(&from, message),
        }
    }

    /// Routes messages that concern only partitions that this node has.
    fn route_vote(&mut self, from: &Owner, message: Message) {
        match message {
            Message::AppendReply { partition, epoch, copy, result, at } => {
                self.update_replica(partition, |replica, node| {
                    if replica.epoch() == epoch {
                        replica.record_stamp(from, at);
                        replica.handle_append_reply(node, from, copy.as_ref(), result);
                    }
                });
            }
            Message::Prepare { partition, epoch, ballot } => {
                self.update_replica(partition, |replica, node| {
                    replica.handle_prepare(node, from, epoch, ballot)
                });
            }
            Message::Promise { partition, epoch, ballot, last, accepted } => {
                let promise = (last, accepted);
                self.update_replica(partition, |r, node| {
                    r.handle_promise(node, from, epoch, &ballot, promise)
                });
            }
            Message::Accept { claim, ballot } => {
                self.update_replica(claim.partition, |replica, node| {
                    replica.handle_accept(node, from, &claim, ballot)
                });
            }
            Message::Accepted { partition, epoch, ballot } => {
                self.update_replica(partition, |replica, node| {
                    replica.handle_accepted(node, from, epoch, &ballot)
                });
            }
            Message::Refused { partition, epoch, ballot, promised } => {
                self.update_replica(partition, |r, node| {
                    r.handle_refused(node, from, epoch, &ballot, promised)
                });
            }
            Message::Fetch { partition, epoch, ballot, have } => {
                self.update_replica(partition, |r, node| r.handle_fetch(node, from, epoch, ballot, &have));
            }
            Message::Fetched { partition, ballot, entries, .. } => {
                self.update_replica(partition, |replica, node| {
                    replica.handle_fetched(node, from, &ballot, entries)
                });
            }
            Message::CopyState { partition, tag, state } => {
                self.update_replica(partition, |replica, node| {
                    replica.handle_copy_state(node, from, &tag, state)
                });
            }
            Message::MayDrop { partition, epoch } => {
                self.update_replica(partition, |replica, node| replica.handle_may_drop(node, from, epoch));
            }
            Message::Drop { claim, imports } => {
                self.update_replica(claim.partition, |replica, node| {
                    replica.handle_drop(node, from, &claim, imports)
                });
            }
            Message::Append { .. }
            | Message::Copy { .. }
            | Message::Decided { .. }
            | Message::LeaseAsk { .. }
            | Message::LeaseGrant { .. } => {}
        }
    }

    fn run_timers(&mut self, now: Duration, pop_due: impl Fn(&mut Node) -> Option<Timer>) {
        self.begin(now);
        for _ in 0..TIMERS_AT_ONCE_MAX {
            let Some(timer) = pop_due(&mut self.node) else { break };
            self.inputs += 1;
            self.run_timer(timer);
        }
        self.run_ready_work();
    }

    fn run_timer(&mut self, timer: Timer) {
        match timer {
            Timer::RequestLeases => {
                self.request_leases();
                self.review_silent_grantors();
                self.review_reads();
            }
            Timer::GrantEnds(owner) => self.handle_lease_expiry(&owner),
            Timer::Moves => self.begin_moves(),
            Timer::PrimaryDuties(partition) => {
                self.update_replica(partition, |replica, node| replica.run_primary_duties(node))
            }
            Timer::ReviewMove(partition) => {
                self.update_replica(partition, |replica, node| replica.review_move(node))
            }
            Timer::Takeover(partition) => {
                self.update_replica(partition, |replica, node| replica.consider_takeover(node));
            }
            Timer::Candidacy(partition) => {
                self.update_replica(partition, |replica, node| replica.review_candidacy(node));
            }
            Timer::RepeatClaim(partition) => {
                self.update_replica(partition, |replica, node| replica.repeat_claim(node))
            }
            Timer::Cleanup(partition) => {
                self.update_replica(partition, |replica, node| replica.clean_up(node))
            }
        }
    }

    /// Requests leases from every owner of a led partition.
    fn request_leases(&mut self) {
        let (asked_at, generation) =
            (self.node.confirmations.next_request_time(self.node.now), self.node.generation());
        self.node.confirmations.asked_at = asked_at;
        let requests: Vec<_> = self.node.leases.requests().collect();
        for (owner, grantor_generation, seen) in &requests {
            let (grantor_generation, seen) = (*grantor_generation, *seen);
            self.node.send(owner, Message::LeaseAsk { asked_at, generation, grantor_generation, seen });
        }
        if !requests.is_empty() {
            let next = asked_at + self.node.timing().ask_period;
            self.node.timers.set_by(Timer::RequestLeases, next);
        }
    }

    /// Reviews all moves if an owner has become silent, or replies again.
    fn review_silent_grantors(&mut self) {
        let grantors = self.node.leases.requests().map(|(owner, ..)| owner);
        let silent: BTreeSet<Owner> = grantors.filter(|owner| self.node.is_silent(owner)).collect();
        if silent != self.node.silent_grantors {
            self.node.silent_grantors = silent;
            self.review_moves(None);
        }
    }

    fn grant(
        &mut self,
        from: &Owner,
        asked_at: Duration,
        generation: u64,
        grantor_generation: u64,
        seen: u64,
    ) {
        if !self.node.leases.admit_request(from, generation, asked_at) {
            return;
        }
        let now = self.node.now;
        let (grant, expires_at) = self.node.leases.grant(now, from, generation, grantor_generation, seen);
        self.node.timers.set(Timer::GrantEnds(from.clone()), expires_at);
        let grantor_generation = self.node.generation();
        let Grant { generation, base, through, excluded } = grant;
        self.node.send(
            from,
            Message::LeaseGrant { asked_at, generation, grantor_generation, base, through, excluded },
        );
    }

    /// Processes the expiry of this node's lease to `owner`. The partitions that `owner` leads are taken over unless
    /// `owner` requests a lease again soon.
    fn handle_lease_expiry(&mut self, owner: &Owner) {
        let followed = self.node.followed.get(owner).cloned().unwrap_or_default();
        for partition in followed {
            self.update_replica(partition, |replica, node| replica.handle_lease_expiry(node));
        }
    }

    /// Starts queued moves and copies while there is capacity.
    fn begin_moves(&mut self) {
        for partition in self.node.next_fences() {
            self.update_replica(partition, |replica, node| replica.fence_after_copy(node));
        }
        while let Some((work, partition)) = self.node.next_work() {
            self.update_replica(partition, |replica, node| match work {
                Work::CatchUp => replica.begin_catch_up(node),
                Work::Move => replica.begin_move(node),
            });
        }
    }
}
