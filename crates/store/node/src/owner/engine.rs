//! The engine: the event loop of the thread that owns the protocol's state machine. It changes the state by one
//! input at a time.
//!
//! One turn of the loop carries out the state machine's outputs, waits for an input, handles the inputs that have
//! arrived (leases first), and then runs the timers.
//!
//! - A turn handles inputs for at most [`TURN_DURATION_MAX`]. The same thread also runs the tasks that read from peers
//!   and write to them, and a lease would expire if these tasks had to wait for too long.
//! - The clock is read again for every input. So a process that was suspended finds its leases expired before it
//!   answers anything.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use ringway_control::Impairment;
use ringway_control::flapping::FlapDamper;
use ringway_member::clock::Clock;
use ringway_ownership::{
    Admission, Claim, CopyProgress, Envelope, Event, ForceRefusal, ImportOrder, Load, Message, MovePhase,
    Ownership, Reply, Role, Token, Wishes, WriteOutcome, WriteRequest, Written,
};
use ringway_proxy::edge::CpuUse;
use ringway_topology::{Epoch, Owner, Partition};
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::time::{Instant, Sleep};

use super::compaction::CompactionStage;
use super::disk_watch::DiskWatch;
use super::links::Links;
use super::mailbox::ClaimMailbox;
use super::operator_log::OperatorLog;
use super::permits::ReadPermitWriter;
use super::stats::{Counters, Gauges};
use super::unwritten::UnwrittenBytes;
use crate::peer::import::{CopyUpdate, Imports};
use crate::peer::listener::PeerBatch;
use crate::replica::ReplicaStore;
use crate::store::StoreError;

/// The maximum number of queued requests of data workers and operators. Beyond it, reads and writes are refused with
/// 503; queries and operators' commands wait.
pub(crate) const REQUESTS_WAITING_MAX: usize = 8_192;
/// The maximum number of queued batches of peers. Further ones wait at their connections, and are refused after a
/// timeout.
pub(crate) const INBOUND_WAITING_MAX: usize = 256;
/// The maximum number of batches that the store has not completed. Further changes are collected for the next batch.
const BATCHES_IN_FLIGHT_MAX: usize = 64;
/// Longest time for which a turn handles inputs. It must be a small part of a lease. But it must be long enough that
/// the outputs of many inputs form one batch, even when the thread has to wait for a processor.
const TURN_DURATION_MAX: Duration = Duration::from_millis(50);
/// The maximum number of messages that one queued batch hands to the engine. Longer batches of peers are split.
pub(crate) const INBOUND_MESSAGES_MAX: usize = 256;
/// Interval of the checks for disk space and idle links, and of the update of metrics.
const TICK: Duration = Duration::from_secs(1);
/// The least time between two counts of the partitions, as a multiple of the time that a count takes.
const COUNT_PAUSE: u32 = 500;
/// Longest time between two counts. A count takes long if the process is suspended meanwhile.
const COUNT_PAUSE_MAX: Duration = Duration::from_secs(5);

/// The number of whole ticks in a duration, at least one.
pub(crate) fn ticks(time: Duration) -> u32 {
    u32::try_from(time.as_nanos() / TICK.as_nanos()).unwrap_or(u32::MAX).max(1)
}

/// A read-only query of the state machine at the current time.
pub(crate) type OwnershipQuery = Box<dyn FnOnce(&Ownership, Duration) + Send>;

/// A request to the engine from a data worker or an operator.
pub(crate) enum EngineRequest {
    Write {
        request: WriteRequest,
        reply: oneshot::Sender<WriteOutcome>,
    },
    /// A check of a read at its primary.
    Admit {
        check: ReadCheck,
        partition: Partition,
        epoch: Epoch,
        reply: oneshot::Sender<Admission>,
    },
    AdmitAnyRead {
        partition: Partition,
        epoch: Epoch,
        reply: oneshot::Sender<Result<Duration, Admission>>,
    },
    /// A router gets no service from the primary of this partition, and has sent its request here.
    RequestWaits(Partition),
    /// Any read-only query.
    Query(OwnershipQuery),
    /// Begin the probation of a readmitted store, and reply when it is in force.
    BeginProbation(oneshot::Sender<()>),
    /// End the probation if the store has caught up, and reply whether it is over.
    TryEndProbation(oneshot::Sender<bool>),
    /// Hand over every led partition, regardless of the desired placement.
    HandOver,
    /// Enter a stage of a compaction, and reply when it is in force.
    Compaction {
        stage: CompactionStage,
        reply: oneshot::Sender<()>,
    },
    /// Force claims without a majority: for one partition, or for every stuck one.
    Force {
        partition: Option<Partition>,
        reply: oneshot::Sender<Vec<ForceOutcome>>,
    },
}

/// What is checked before or after the lookup of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadCheck {
    /// Whether a primary read may be served at this moment.
    Serve,
    /// Whether this node is the serving primary as far as it knows. This check precedes the lookup of a read that
    /// [`Self::Confirm`] confirms afterwards.
    Lead,
    /// Waits until a majority of the owners has confirmed that this node was the primary during the lookup. Gives up
    /// after the time of one lease.
    Confirm,
}

/// A partition, and the forced claim or the reason for a refusal.
pub type ForceOutcome = (Partition, Result<Arc<Claim>, ForceRefusal>);

/// The channels from which the engine receives its inputs.
pub(crate) struct InputChannels {
    pub(crate) requests: mpsc::Receiver<EngineRequest>,
    pub(crate) inbound: mpsc::Receiver<PeerBatch>,
    /// Lease messages of peers. They have a queue of their own, so that they never wait behind others.
    pub(crate) leases: mpsc::Receiver<PeerBatch>,
    /// Bounded by the batches in flight: at most [`BATCHES_IN_FLIGHT_MAX`].
    pub(crate) written: mpsc::UnboundedReceiver<Result<Written, StoreError>>,
    /// Unbounded, but each copy in progress sends only a few updates per second.
    pub(crate) copy_updates: mpsc::UnboundedReceiver<CopyUpdate>,
    pub(crate) claims: Arc<ClaimMailbox>,
    pub(crate) desired_placement: watch::Receiver<Arc<Wishes>>,
    /// False in standby.
    pub(crate) takes_part: watch::Receiver<bool>,
    pub(crate) stop: watch::Receiver<bool>,
}

/// The channels and tables to which the engine writes its outputs.
pub(crate) struct OutputChannels {
    pub(crate) permits: ReadPermitWriter,
    pub(crate) written: mpsc::UnboundedSender<Result<Written, StoreError>>,
    pub(crate) decided: Arc<ClaimMailbox>,
    pub(crate) events: broadcast::Sender<Event>,
    /// The fault of the disk, if there is one.
    pub(crate) impaired: watch::Sender<Option<Impairment>>,
    pub(crate) counters: Arc<Counters>,
}

/// The input that ended the wait of a turn.
enum Input {
    Request(EngineRequest),
    Inbound(PeerBatch),
    Written(Result<Written, StoreError>),
    CopyUpdate(CopyUpdate),
    Claims,
    DesiredPlacement,
    Stop,
    Time,
}

/// Whether inputs are left for the next turn.
#[derive(Debug, PartialEq, Eq)]
enum Backlog {
    Nothing,
    More,
}

pub(crate) struct Engine<S> {
    pub(crate) ownership: Ownership,
    pub(crate) me: Owner,
    pub(crate) store: Arc<S>,
    pub(crate) inputs: InputChannels,
    pub(crate) outputs: OutputChannels,
    pub(crate) links: Links,
    pub(crate) imports: Imports<S>,
    /// Copies to start once every earlier batch has been handed to the store. At most one per partition.
    pub(crate) pending_imports: Vec<ImportOrder>,
    pub(crate) pending_writes: BTreeMap<Token, oneshot::Sender<WriteOutcome>>,
    /// Reads that wait for the confirmation of a majority.
    pub(crate) pending_confirmations: BTreeMap<Token, oneshot::Sender<Admission>>,
    pub(crate) last_token: u64,
    pub(crate) batches_in_flight: usize,
    /// The number of consecutive ticks in which batches were in flight, the disk had space, and the store completed
    /// no batch. Ticks are counted instead of time, because a process that was suspended for long has run only one
    /// tick.
    pub(crate) ticks_without_disk: u32,
    /// The disk counts as hung when `ticks_without_disk` exceeds this number.
    pub(crate) ticks_without_disk_max: u32,
    pub(crate) is_stopping: bool,
    pub(crate) compaction: CompactionStage,
    pub(crate) is_disk_full: bool,
    pub(crate) is_disk_faulty: bool,
    pub(crate) is_cut_off: bool,
    pub(crate) flap_damper: FlapDamper,
    pub(crate) unwritten: UnwrittenBytes,
    pub(crate) disk_watch: DiskWatch,
    pub(crate) next_tick_at: Duration,
    /// The result of the last pass over the partitions, and the protocol's input count at that time.
    pub(crate) cached_gauges: Option<(u64, Gauges)>,
    /// When the next pass over the partitions may start.
    pub(crate) next_count_at: Duration,
    pub(crate) operator_log: OperatorLog,
}

impl<S: ReplicaStore> Engine<S> {
    /// Runs until the node stops.
    ///
    /// *Errors*: the disk failed. Its content is unknown, so the engine sends nothing more, and the process must
    /// end.
    pub(crate) async fn run(mut self) -> Result<(), StoreError> {
        if !self.stand_by().await {
            return Ok(());
        }
        if self.is_stopping {
            self.apply_desired_placement();
        }
        let mut timer = EngineTimer::default();
        let mut is_behind = false;
        loop {
            self.flush();
            if is_behind {
                tokio::task::yield_now().await; // Let the tasks run that read from and write to peers.
            }
            let input = self.wait(&mut timer).await;
            self.disk_watch.timer_fired(timer.take_delay());
            match input {
                Input::Stop => {
                    self.operator_log.write();
                    return Ok(());
                }
                input => self.handle_input(input)?,
            }
            let backlog = self.handle_backlog()?;
            let now = Clock::now();
            if self.ownership.poll_timeout().is_some_and(|due| due <= now) {
                if self.inputs.inbound.is_empty() {
                    self.ownership.handle_timeout(now);
                } else {
                    self.ownership.handle_timeout_in_backlog(now);
                }
            }
            if self.next_tick_at <= now {
                self.next_tick_at = now + TICK;
                self.tick(now)?;
            }
            is_behind =
                backlog == Backlog::More || self.ownership.poll_timeout().is_some_and(|due| due <= now);
        }
    }

    /// Waits until standby ends. Returns false when the node stops instead. Meanwhile operators can query the state
    /// that was read from the disk, and requests of routers get 421. Nothing is written or sent to peers, and no
    /// timer runs.
    async fn stand_by(&mut self) -> bool {
        loop {
            let inputs = &mut self.inputs;
            let request = tokio::select! {
                biased;
                _ = inputs.stop.wait_for(|stop| *stop) => return false,
                parts = inputs.takes_part.wait_for(|parts| *parts) => return parts.is_ok(),
                Some(request) = inputs.requests.recv() => request,
            };
            let wait = |partition| Admission::Wait(self.ownership.claim(partition).cloned());
            // The requester may have given up. Then sending the reply fails, which is harmless.
            match request {
                EngineRequest::Write { request, reply } => {
                    let _ = reply.send(WriteOutcome::NotServed(wait(request.partition)));
                }
                EngineRequest::Admit { partition, reply, .. } => drop(reply.send(wait(partition))),
                EngineRequest::AdmitAnyRead { partition, reply, .. } => {
                    drop(reply.send(Err(wait(partition))))
                }
                EngineRequest::Query(query) => query(&self.ownership, Clock::now()),
                // The data of a node in standby may be outdated, so it must not decide a claim.
                EngineRequest::Force { reply, .. } => drop(reply),
                EngineRequest::BeginProbation(reply) => {
                    self.ownership.begin_probation();
                    let _ = reply.send(());
                }
                EngineRequest::TryEndProbation(reply) => drop(reply),
                // The router repeats its request.
                EngineRequest::RequestWaits(_) => {}
                EngineRequest::HandOver => self.is_stopping = true,
                EngineRequest::Compaction { stage, reply } => {
                    self.compaction = stage;
                    let _ = reply.send(());
                }
            }
        }
    }

    /// Waits for the next input. Every branch is cancel safe: dropping it loses nothing.
    async fn wait(&mut self, timer: &mut EngineTimer) -> Input {
        let due = [self.ownership.poll_timeout(), self.links.due()].into_iter().flatten().min();
        timer.set(due.map_or(self.next_tick_at, |due| due.min(self.next_tick_at)));
        let inputs = &mut self.inputs;
        tokio::select! {
            _ = inputs.stop.wait_for(|stop| *stop) => Input::Stop,
            Some(leases) = inputs.leases.recv() => Input::Inbound(leases),
            Some(written) = inputs.written.recv() => Input::Written(written),
            Some(inbound) = inputs.inbound.recv() => Input::Inbound(inbound),
            Some(request) = inputs.requests.recv() => Input::Request(request),
            Some(update) = inputs.copy_updates.recv() => Input::CopyUpdate(update),
            () = inputs.claims.notified() => Input::Claims,
            Ok(()) = inputs.desired_placement.changed() => Input::DesiredPlacement,
            () = timer.expired() => Input::Time,
        }
    }

    fn handle_input(&mut self, input: Input) -> Result<(), StoreError> {
        match input {
            Input::Request(request) => self.take_request(request),
            Input::Inbound(inbound) => self.take_inbound(inbound),
            Input::Written(written) => self.take_written(written)?,
            Input::CopyUpdate(update) => self.handle_copy_update(update),
            Input::Claims => {
                for claim in self.inputs.claims.take() {
                    self.ownership.handle_claim(Clock::now(), claim);
                }
            }
            Input::DesiredPlacement => self.apply_desired_placement(),
            Input::Stop | Input::Time => {}
        }
        Ok(())
    }

    /// Handles the messages, completed batches and requests that have arrived. Leases and completed batches come
    /// first, because everything else depends on them. After that, a batch of messages and as many requests take turns.
    /// Other inputs are left to [`Self::wait`].
    fn handle_backlog(&mut self) -> Result<Backlog, StoreError> {
        let end = Clock::now() + TURN_DURATION_MAX;
        loop {
            while let Ok(leases) = self.inputs.leases.try_recv() {
                self.take_inbound(leases);
            }
            while let Ok(written) = self.inputs.written.try_recv() {
                self.take_written(written)?;
            }
            if self.inputs.inbound.is_empty() && self.inputs.requests.is_empty() {
                return Ok(Backlog::Nothing);
            }
            let mut requests_max = 1;
            if let Ok(inbound) = self.inputs.inbound.try_recv() {
                requests_max = inbound.messages.len();
                self.take_inbound(inbound);
            }
            for _ in 0..requests_max {
                let Ok(request) = self.inputs.requests.try_recv() else { break };
                self.take_request(request);
            }
            if Clock::now() >= end {
                return Ok(Backlog::More);
            }
        }
    }

    fn take_request(&mut self, request: EngineRequest) {
        let now = Clock::now();
        // The requester may have given up. Then sending the reply fails, which is harmless.
        match request {
            // A write that was given up in the queue costs no log entry.
            EngineRequest::Write { reply, .. } if reply.is_closed() => {}
            EngineRequest::Write { request, reply } => {
                self.last_token += 1;
                let token = Token(self.last_token);
                self.pending_writes.insert(token, reply);
                self.reserve_space(request.payload.len());
                self.ownership.write(now, request, token);
            }
            EngineRequest::Admit { check, partition, epoch, reply } => match check {
                ReadCheck::Serve => {
                    self.ownership.handle_waiting_request(now, partition);
                    let _ = reply.send(self.ownership.admit_read(now, partition, epoch));
                }
                ReadCheck::Lead => {
                    self.ownership.handle_waiting_request(now, partition);
                    let _ = reply.send(self.ownership.admit_confirmed_read(partition, epoch));
                }
                ReadCheck::Confirm => {
                    self.last_token += 1;
                    let token = Token(self.last_token);
                    self.pending_confirmations.insert(token, reply);
                    self.ownership.confirm_read(now, partition, epoch, token);
                }
            },
            EngineRequest::AdmitAnyRead { partition, epoch, reply } => {
                // The caller may find the state too stale, and only a primary renews it.
                if self.ownership.elections_waiting() > 0 {
                    self.ownership.handle_waiting_request(now, partition);
                }
                let _ = reply.send(self.admit_any_read(now, partition, epoch));
            }
            EngineRequest::RequestWaits(partition) => self.ownership.handle_waiting_request(now, partition),
            EngineRequest::Query(query) => query(&self.ownership, now),
            EngineRequest::Force { partition: Some(partition), reply } => {
                let _ = reply.send(vec![(partition, self.ownership.force_claim(now, partition))]);
            }
            EngineRequest::Force { partition: None, reply } => {
                let _ = reply.send(self.ownership.force_stuck(now));
            }
            // After standby the store may have voted already.
            EngineRequest::BeginProbation(reply) => drop(reply),
            EngineRequest::TryEndProbation(reply) => {
                let _ = reply.send(self.ownership.try_end_probation());
            }
            EngineRequest::HandOver => {
                self.is_stopping = true;
                self.apply_desired_placement();
            }
            EngineRequest::Compaction { stage, reply } => {
                self.compaction = stage;
                self.update_health(now);
                self.apply_desired_placement();
                let _ = reply.send(());
            }
        }
    }

    /// Around a compaction, only a primary serves `any` reads. After a refusal the router tries the other owners.
    fn admit_any_read(
        &self,
        now: Duration,
        partition: Partition,
        epoch: Epoch,
    ) -> Result<Duration, Admission> {
        let staleness = self.ownership.admit_any_read(now, partition, epoch)?;
        if self.compaction == CompactionStage::Idle
            || self.ownership.admit_read(now, partition, epoch) == Admission::Serve
        {
            return Ok(staleness);
        }
        Err(Admission::Wait(self.ownership.claim(partition).cloned()))
    }

    fn take_inbound(&mut self, inbound: PeerBatch) {
        let PeerBatch { from, messages } = inbound;
        for message in messages {
            self.outputs.counters.received(&message);
            if let Message::Append { entries, .. } = &message {
                if !entries.is_empty() && self.unwritten.is_backlog_full() {
                    // Like a lost message: the primary sends the entries again.
                    self.outputs.counters.dropped_appends.add(1);
                    continue;
                }
                self.reserve_space(entries.iter().map(|entry| entry.bytes()).sum());
            }
            let envelope = Envelope { from: from.clone(), to: self.me.clone(), message };
            self.ownership.handle_message(Clock::now(), envelope);
        }
    }

    /// Counts entries that the protocol is about to get, and tells it first if the disk has become full. A second of writes
    /// can be more than the disk's reserve, so this cannot wait for the tick.
    fn reserve_space(&mut self, bytes: usize) {
        if !self.is_disk_full && !self.store.has_room_after(self.unwritten.total()) {
            self.is_disk_full = true;
            self.ownership.handle_disk_full(Clock::now(), true);
        }
        self.unwritten.add(bytes);
    }

    fn take_written(&mut self, written: Result<Written, StoreError>) -> Result<(), StoreError> {
        self.batches_in_flight = self.batches_in_flight.saturating_sub(1);
        self.ticks_without_disk = 0;
        self.disk_watch.batch_finished(Clock::now());
        self.unwritten.batch_finished();
        self.ownership.handle_written(Clock::now(), written?);
        Ok(())
    }

    fn handle_copy_update(&mut self, update: CopyUpdate) {
        let CopyUpdate { partition, tag, progress } = update;
        if !self.imports.is_current(partition, &tag) {
            return;
        }
        if !matches!(progress, CopyProgress::Running { .. }) {
            self.imports.active.remove(&partition);
        }
        self.ownership.handle_copy(Clock::now(), partition, &tag, progress);
    }

    fn apply_desired_placement(&mut self) {
        let mut desired_placement = Arc::clone(&self.inputs.desired_placement.borrow_and_update());
        // A compacting node serves no reads, so even an owner with a full disk is the better primary.
        let must_hand_over = self.is_stopping || self.compaction != CompactionStage::Idle;
        if must_hand_over && !desired_placement.stopping {
            desired_placement = Arc::new(Wishes { stopping: true, ..(*desired_placement).clone() });
        }
        self.ownership.handle_wishes(Clock::now(), desired_placement);
    }

    /// Carries out all outputs of the state machine.
    fn flush(&mut self) {
        // Read permits come first: after the messages and writes below, other nodes may act on the end of this
        // node's right to serve reads.
        while let Some(permit) = self.ownership.poll_permit() {
            self.outputs.permits.set(permit);
        }
        while self.batches_in_flight < BATCHES_IN_FLIGHT_MAX
            && let Some(batch) = self.ownership.poll_disk()
        {
            self.batches_in_flight += 1;
            self.disk_watch.batch_started(Clock::now());
            self.unwritten.batch_started();
            self.outputs.counters.disk_batches.add(1);
            let written = self.outputs.written.clone();
            // Sending fails only when the engine has stopped, which is harmless.
            self.store.write(batch, Box::new(move |outcome| drop(written.send(outcome))));
        }
        while let Some(Reply { token, outcome }) = self.ownership.poll_reply() {
            if let Some(reply) = self.pending_writes.remove(&token) {
                let _ = reply.send(outcome);
            }
        }
        while let Some((token, admission)) = self.ownership.poll_confirmed() {
            if let Some(reply) = self.pending_confirmations.remove(&token) {
                let _ = reply.send(admission);
            }
        }
        while let Some(envelope) = self.ownership.poll_transmit() {
            self.links.send(envelope);
        }
        self.links.release();
        while let Some(event) = self.ownership.poll_event() {
            self.take_event(event);
        }
        // A copy starts only after the store has all earlier batches: one of them may drop the partition's old data.
        if self.batches_in_flight < BATCHES_IN_FLIGHT_MAX {
            self.unwritten.nothing_collected();
            for order in self.pending_imports.drain(..) {
                let applied = self.ownership.visible(order.partition).map(|visible| visible.at_least.seq);
                self.imports.start(order, applied.filter(|seq| *seq > 0));
            }
        }
    }

    fn take_event(&mut self, event: Event) {
        self.outputs.counters.event(&event);
        self.operator_log.record(&event);
        match event {
            Event::Decided(claim) => {
                self.disk_watch.claim_decided();
                self.outputs.decided.put([claim]);
            }
            Event::Import(order) => self.pending_imports.push(order),
            Event::CancelImport(order) => {
                self.pending_imports.retain(|waiting| *waiting != order);
                self.imports.cancel(order);
            }
            // Without subscribers sending fails, which is harmless.
            event => drop(self.outputs.events.send(event)),
        }
    }

    /// Runs the periodic checks.
    ///
    /// *Errors*: the disk hangs. Leases do not depend on the disk, so a primary that cannot write would keep its
    /// partitions for ever. When the process ends, other owners take over.
    fn tick(&mut self, now: Duration) -> Result<(), StoreError> {
        let is_idle =
            self.batches_in_flight == 0 || !self.store.has_room() || self.compaction.occupies_store();
        self.ticks_without_disk = if is_idle { 0 } else { self.ticks_without_disk + 1 };
        if self.ticks_without_disk > self.ticks_without_disk_max {
            let hang_duration = TICK * self.ticks_without_disk_max;
            return Err(StoreError::Failed(format!(
                "nothing was written for {hang_duration:?} although there is room: the disk hangs"
            )));
        }
        self.is_cut_off = self.ownership.check_cut_off(now);
        self.update_health(now);
        self.update_pace(now);
        self.links.close_idle();
        self.operator_log.write();
        let gauges = self.gauges(now);
        self.outputs.counters.set_gauges(gauges);
        Ok(())
    }

    /// Tells the protocol how much CPU time the requests leave. A move costs time at all its nodes.
    fn update_pace(&mut self, now: Duration) {
        let nodes = self.links.cpu_reports.recent(now).into_iter().chain(CpuUse::latest());
        let wait_percent = nodes.map(|cpu_use| cpu_use.wait_percent).max().unwrap_or(0);
        let has_requests = self.outputs.permits.take_requests();
        self.ownership.handle_load(now, Load { has_requests, wait_percent });
    }

    /// Tells the protocol and gossip about a fault of this node. Other owners then lead its partitions.
    fn update_health(&mut self, now: Duration) {
        let is_disk_full = self.compaction == CompactionStage::Replaced
            || !self.store.has_room_after(self.unwritten.total());
        let is_compacting = self.compaction != CompactionStage::Idle;
        let fault = if is_compacting { Some(Impairment::Compacting) } else { self.find_fault(now) };
        if std::mem::replace(&mut self.is_disk_full, is_disk_full) != is_disk_full {
            self.ownership.handle_disk_full(now, is_disk_full);
        }
        if std::mem::replace(&mut self.is_disk_faulty, fault.is_some()) != fault.is_some() {
            self.ownership.handle_disk_sick(now, fault.is_some());
        }
        let fault = if is_disk_full && !is_compacting { Some(Impairment::DiskFull) } else { fault };
        // A node that is cut off keeps the partitions that it can serve. The others only hand none to it.
        let impairment = fault.or(self.is_cut_off.then_some(Impairment::CutOff));
        let publish_if_changed =
            |published: &mut Option<Impairment>| std::mem::replace(published, impairment) != impairment;
        if !self.outputs.impaired.send_if_modified(publish_if_changed) {
            return;
        }
        match impairment {
            None => tracing::info!("this node is healthy again, and may lead its partitions"),
            Some(Impairment::DiskFull) => tracing::warn!(
                "the disk is full: other owners lead this node's partitions; free disk space, or \
                 lower `store.free_bytes_min`"
            ),
            Some(impairment) => {
                let (fault, remedy) = impairment.words();
                tracing::warn!("other owners lead this node's partitions, because {fault}: {remedy}");
            }
        }
    }

    /// A fault of this node other than a full disk.
    fn find_fault(&mut self, now: Duration) -> Option<Impairment> {
        let failures = self.outputs.counters.store_failures.get();
        // A stopping node closes its data port before the last requests have ended.
        let is_stopping = self.is_stopping || self.inputs.desired_placement.borrow().stopping;
        // A flood fills the accept queue of a node that lacks CPU time.
        let is_flooded = CpuUse::latest().is_some_and(CpuUse::is_short);
        let is_blocked = !is_stopping && !is_flooded && self.links.data_port.is_blocked(now);
        self.disk_watch.data_port_checked(is_blocked);
        let others = self.links.cpu_reports.recent(now);
        if let Some(own) = CpuUse::latest() {
            self.disk_watch.cpu_measured(own, &others);
        }
        let is_flapping = self.flap_damper.is_flapping(now, self.ownership.lead_losses());
        let fault = self.disk_watch.check(now, failures, self.ownership.quickest_append());
        fault.or(is_flapping.then_some(Impairment::LinkFlaps))
    }

    fn gauges(&mut self, now: Duration) -> Gauges {
        Gauges {
            led: self.ownership.led() as u64,
            is_disk_impaired: self.is_disk_full || self.is_disk_faulty,
            elections_running: self.ownership.elections_running() as u64,
            elections_waiting: self.ownership.elections_waiting() as u64,
            writes_waiting: self.pending_writes.len() as u64,
            messages_queued: self.links.queued() as u64,
            batches_under_way: self.batches_in_flight as u64,
            protocol: self.ownership.stats(),
            ..self.count_partitions(now)
        }
    }

    /// Counts roles, moves, copies and leases. The pass takes milliseconds with thousands of partitions. So it is skipped
    /// when the protocol had no input since the last one, and takes at most one part in [`COUNT_PAUSE`] of the time.
    fn count_partitions(&mut self, now: Duration) -> Gauges {
        let inputs = self.ownership.inputs();
        let is_current = |counted_at: u64| counted_at == inputs || now < self.next_count_at;
        if let Some((_, gauges)) =
            self.cached_gauges.as_ref().filter(|(counted_at, _)| is_current(*counted_at))
        {
            return gauges.clone();
        }
        let started = Instant::now();
        let mut gauges = Gauges::default();
        for status in self.ownership.partitions() {
            gauges.count_role(status.role);
            if let Some(moving) = &status.moving {
                gauges.count_move(moving.phase);
            }
            gauges.copies_behind += status.behind.len() as u64;
            if let (Role::Primary, Some(claim)) = (status.role, &status.claim) {
                let is_fenced =
                    status.moving.as_ref().is_some_and(|moving| moving.phase >= MovePhase::Fenced);
                let admitted = self.ownership.admit_read(now, status.partition, claim.epoch);
                gauges.led_without_lease += u64::from(!is_fenced && matches!(admitted, Admission::Wait(_)));
            }
        }
        self.cached_gauges = Some((inputs, gauges.clone()));
        self.next_count_at = now + started.elapsed().saturating_mul(COUNT_PAUSE).min(COUNT_PAUSE_MAX);
        gauges
    }
}

/// The engine's only timer. Most deadlines are postponed before they arrive. The timer is not reset for that, because
/// waking too early is harmless. It is reset only to an earlier time.
#[derive(Default)]
struct EngineTimer {
    sleep: Option<Pin<Box<Sleep>>>,
    at: Option<Duration>,
    /// How late the timer last expired.
    delay: Duration,
}

impl EngineTimer {
    fn set(&mut self, due: Duration) {
        if self.at.is_some_and(|at| at <= due) {
            return;
        }
        let now = Clock::now();
        // A deadline that has passed already says nothing about the timer.
        self.at = Some(due.max(now));
        let remaining = due.saturating_sub(now);
        match &mut self.sleep {
            Some(sleep) => sleep.as_mut().reset(Instant::now() + remaining),
            None => self.sleep = Some(Box::pin(tokio::time::sleep(remaining))),
        }
    }

    /// Waits until the timer expires. Cancel safe.
    async fn expired(&mut self) {
        match &mut self.sleep {
            Some(sleep) => sleep.as_mut().await,
            None => std::future::pending().await,
        }
        self.delay = self.at.take().map_or(Duration::ZERO, |at| Clock::now().saturating_sub(at));
    }

    /// How late the timer expired, if it has expired since the last call.
    fn take_delay(&mut self) -> Duration {
        std::mem::take(&mut self.delay)
    }
}
