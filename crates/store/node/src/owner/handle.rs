//! The handle by which the rest of the process uses the ownership protocol.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ringway_control::Impairment;
use ringway_member::{Keyring, Member, MemberHandle};
use ringway_ownership::{
    Admission, Claim, Event, MoveProgress, Ownership, PartitionStatus, Visible, Wishes, WriteOutcome,
    WriteRequest,
};
use ringway_topology::{Epoch, Partition, SnapshotCell};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::task::AbortHandle;

use super::compaction::CompactionStage;
use super::engine::{EngineRequest, ForceOutcome, ReadCheck};
use super::mailbox::ClaimMailbox;
use super::permits::ReadPermitTable;
use super::stats::{Counters, OwnerStats};
use crate::peer::seal::Sealer;
use crate::replica::PartitionStats;

/// The pauses for which a report waits for the confirmations of entries in flight.
const CONFIRMATION_PAUSES: [Duration; 3] =
    [Duration::from_millis(10), Duration::from_millis(60), Duration::from_millis(330)];
/// Pause between two checks of a hand-over.
const HAND_OVER_PERIOD: Duration = Duration::from_millis(20);
/// A hand-over ends when no other owner could take the remaining partitions for this long. The last running node of a
/// cluster would otherwise wait for ever.
const HAND_OVER_STALL_MAX: Duration = Duration::from_secs(2);

/// Pause before each check whether a probation is over. Before the first check, the claims that gossip has arrive.
const PROBATION_PERIOD: Duration = Duration::from_secs(1);

/// The state of one partition at this node, and the totals of its data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartitionReport {
    /// The protocol's state.
    pub status: PartitionStatus,
    /// The totals of the partition's data.
    pub stats: PartitionStats,
}

/// A handle to the ownership protocol of a running node. All clones refer to the same node. After the node has
/// stopped, calls are harmless and return empty results.
#[derive(Clone)]
pub struct OwnerHandle {
    pub(crate) requests: mpsc::Sender<EngineRequest>,
    pub(crate) read_permits: Arc<ReadPermitTable>,
    pub(crate) claims: Arc<ClaimMailbox>,
    pub(crate) decided: Arc<ClaimMailbox>,
    pub(crate) desired_placement: Arc<watch::Sender<Arc<Wishes>>>,
    pub(crate) events: broadcast::Sender<Event>,
    pub(crate) counters: Arc<Counters>,
    pub(crate) stats_of: Arc<dyn Fn(Partition) -> PartitionStats + Send + Sync>,
    pub(crate) peer_addr: SocketAddr,
    pub(crate) takes_part: Arc<watch::Sender<bool>>,
    pub(crate) impaired: watch::Receiver<Option<Impairment>>,
    pub(crate) sealer: Sealer,
    pub(crate) snapshot: SnapshotCell,
}

impl std::fmt::Debug for OwnerHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OwnerHandle").field("peer_addr", &self.peer_addr).finish_non_exhaustive()
    }
}

/// The protocol did not reply: its queue is full, or it has stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct OwnerUnavailable;

impl OwnerHandle {
    /// The bound address of the peer listener. The node's record in gossip carries it.
    #[must_use]
    pub fn peer_addr(&self) -> SocketAddr {
        self.peer_addr
    }

    /// Ends standby for good. Call it once the data directory is known to be the newest of its store.
    pub fn take_part(&self) {
        self.takes_part.send_replace(true);
    }

    /// Puts a readmitted store on probation ([`Ownership::begin_probation`]). Returns false if standby is over, or the
    /// node has stopped.
    pub async fn begin_probation(&self) -> bool {
        let (reply, response) = oneshot::channel();
        self.requests.send(EngineRequest::BeginProbation(reply)).await.is_ok() && response.await.is_ok()
    }

    /// Waits until the store has caught up in all its partitions, and ends its probation. Call it after
    /// [`Self::take_part`]. Returns false if the node stops first.
    pub async fn finish_probation(&self) -> bool {
        while !self.requests.is_closed() {
            tokio::time::sleep(PROBATION_PERIOD).await;
            if self.request(EngineRequest::TryEndProbation).await == Ok(true) {
                return true;
            }
        }
        false
    }

    /// Whether standby is over.
    #[must_use]
    pub fn takes_part(&self) -> bool {
        *self.takes_part.borrow()
    }

    /// Derives the keys of peer traffic from a new gossip keyring. Copies in flight continue under their old keys.
    /// A change from no keys to some, or back, requires a restart of every node.
    pub fn set_keyring(&self, keyring: &Keyring) {
        self.sealer.set_keyring(keyring);
    }

    /// Hands decided claims to the protocol, from gossip or from the bootstrap record. Never blocks. Outdated
    /// claims are ignored.
    pub fn learn(&self, claims: impl IntoIterator<Item = Arc<Claim>>) {
        self.claims.put(claims);
    }

    /// Replaces the desired placement. Never blocks.
    pub fn wish(&self, desired_placement: Arc<Wishes>) {
        self.desired_placement.send_replace(desired_placement);
    }

    /// Waits for claims that gossip should spread: claims decided here or learned from other owners and, after a
    /// start, claims read from the disk. Cancel safe: dropping the future loses no claim. Only one task may wait at a
    /// time.
    pub async fn decided(&self) -> Vec<Arc<Claim>> {
        self.decided.next().await
    }

    /// Connects the protocol to the gossip member: claims and the desired placement come in, decided claims and
    /// disk faults go out. The connection ends when the result is dropped or the member stops. `None` when another
    /// caller has taken the member's claims. Must be called inside a tokio runtime.
    #[must_use]
    pub fn connect(&self, member: &Member) -> Option<MemberBridge> {
        let mut feed = member.claims()?;
        let (handle, mut desired_placement): (MemberHandle, _) = (member.handle(), member.wishes());
        let owner = self.clone();
        let claims_task = tokio::spawn(async move {
            while let Some(claim) = feed.next().await {
                let more = std::iter::from_fn(|| feed.try_next());
                owner.learn(std::iter::once(claim).chain(more));
            }
        });
        let owner = self.clone();
        let placement_task = tokio::spawn(async move {
            loop {
                owner.wish(Arc::clone(&desired_placement.borrow_and_update()));
                if desired_placement.changed().await.is_err() {
                    return;
                }
            }
        });
        let owner = self.clone();
        let decided_task = tokio::spawn(async move {
            loop {
                owner.decided().await.into_iter().for_each(|claim| handle.announce(claim));
            }
        });
        let (handle, mut impaired) = (member.handle(), self.impaired());
        let impairment_task = tokio::spawn(async move {
            loop {
                let impairment = *impaired.borrow_and_update();
                handle.impaired(impairment).await;
                if impaired.changed().await.is_err() {
                    return;
                }
            }
        });
        let (handle, mut events) = (member.handle(), self.events());
        let refusal_task = tokio::spawn(async move {
            loop {
                match events.recv().await {
                    Ok(Event::StoreSetBack { owner, .. }) => handle.refuse_store(owner).await,
                    // The event repeats, so a missed one does no harm.
                    Ok(_) | Err(RecvError::Lagged(_)) => {}
                    Err(RecvError::Closed) => return,
                }
            }
        });
        Some(MemberBridge([
            claims_task.abort_handle(),
            placement_task.abort_handle(),
            decided_task.abort_handle(),
            impairment_task.abort_handle(),
            refusal_task.abort_handle(),
        ]))
    }

    /// Subscribes to the protocol's events from now on: primaries gained and lost, moves, takeovers, alarms. A
    /// subscriber that is more than [`EVENTS_BEHIND_MAX`](super::EVENTS_BEHIND_MAX) events behind misses some.
    #[must_use]
    pub fn events(&self) -> broadcast::Receiver<Event> {
        self.events.subscribe()
    }

    /// Notes that a request for a key has arrived, so that moves and copies yield.
    pub(crate) fn note_request(&self) {
        self.read_permits.note_request();
    }

    /// The fault of this node, if there is one. Other owners then lead this node's partitions.
    #[must_use]
    pub fn impaired(&self) -> watch::Receiver<Option<Impairment>> {
        self.impaired.clone()
    }

    /// Every partition in which this node has a role, ascending. Empty after the node has stopped. An owner is `behind`
    /// unless it has confirmed all that was committed before this call.
    pub async fn partitions(&self) -> Vec<PartitionReport> {
        let statuses = self.query(|ownership, _| ownership.partitions().collect::<Vec<_>>()).await;
        let mut statuses = statuses.unwrap_or_default();
        self.await_confirmations(&mut statuses).await;
        let report = |mut status: PartitionStatus| {
            status.behind.extend(status.unconfirmed.iter().cloned());
            status.behind.sort_unstable();
            status.behind.dedup();
            PartitionReport { stats: (self.stats_of)(status.partition), status }
        };
        statuses.into_iter().map(report).collect()
    }

    /// Gives entries in flight some time to arrive, and updates `unconfirmed`.
    async fn await_confirmations(&self, statuses: &mut [PartitionStatus]) {
        let has_entries_in_flight =
            |status: &PartitionStatus| status.unconfirmed.iter().any(|owner| !status.behind.contains(owner));
        let mut open = Vec::from_iter(statuses.iter_mut());
        for pause in CONFIRMATION_PAUSES {
            open.retain(|status| has_entries_in_flight(status));
            if open.is_empty() {
                return;
            }
            tokio::time::sleep(pause).await;
            let commits = Vec::from_iter(open.iter().map(|status| (status.partition, status.commit.seq)));
            let ask = move |ownership: &Ownership, _| {
                Vec::from_iter(
                    commits.into_iter().map(|(partition, seq)| ownership.unconfirmed(partition, seq)),
                )
            };
            let Ok(results) = self.query(ask).await else { return };
            for (status, unconfirmed) in open.iter_mut().zip(results) {
                if let Some(unconfirmed) = unconfirmed {
                    status.unconfirmed = unconfirmed;
                }
            }
        }
    }

    /// One partition; `None` when this node has no role in it.
    pub async fn partition(&self, partition: Partition) -> Option<PartitionReport> {
        let find = move |ownership: &Ownership, _| ownership.partition(partition);
        let status = self.query(find).await.ok().flatten()?;
        Some(PartitionReport { stats: (self.stats_of)(partition), status })
    }

    /// The moves in progress with this node as their source, by partition.
    pub async fn moves(&self) -> Vec<MoveProgress> {
        let moves = |ownership: &Ownership, _| {
            ownership.partitions().filter_map(|status| status.moving).collect::<Vec<_>>()
        };
        self.query(moves).await.unwrap_or_default()
    }

    /// The newest claim of a partition that this node knows.
    pub async fn claim(&self, partition: Partition) -> Option<Arc<Claim>> {
        self.query(move |ownership, _| ownership.claim(partition).cloned()).await.ok().flatten()
    }

    /// The number of partitions whose primary is this node.
    pub async fn led(&self) -> usize {
        self.query(|ownership, _| ownership.led()).await.unwrap_or(0)
    }

    /// The number of partitions whose claim names this node.
    pub async fn owned(&self) -> usize {
        self.query(|ownership, _| ownership.owned()).await.unwrap_or(0)
    }

    /// Whether a drained node may end for good: no claim names it, and no undecided one can
    /// ([`Ownership::may_leave`]).
    pub async fn may_leave(&self) -> bool {
        self.query(|ownership, _| ownership.may_leave()).await.unwrap_or(false)
    }

    /// Hands every partition that this node leads to another owner. No data moves. From then on this node never
    /// becomes a primary again.
    ///
    /// Waits for `within` at most, or until no other owner can take the remaining partitions. Returns the number of
    /// partitions that this node still leads.
    pub async fn hand_over(&self, within: Duration) -> usize {
        let deadline = tokio::time::Instant::now() + within;
        if self.requests.send(EngineRequest::HandOver).await.is_err() {
            return 0;
        }
        let mut stalled_for = Duration::ZERO;
        loop {
            let (led, can_hand_over) = self
                .query(|ownership, _| (ownership.led(), ownership.can_hand_over()))
                .await
                .unwrap_or_default();
            stalled_for = if can_hand_over { Duration::ZERO } else { stalled_for + HAND_OVER_PERIOD };
            if led == 0 || stalled_for > HAND_OVER_STALL_MAX || tokio::time::Instant::now() >= deadline {
                return led;
            }
            tokio::time::sleep(HAND_OVER_PERIOD).await;
        }
    }

    /// Tells the protocol how far a compaction of the store is, and waits until that is in force. The caller must end
    /// with [`CompactionStage::Idle`].
    pub async fn set_compaction(&self, stage: CompactionStage) {
        let (reply, response) = oneshot::channel();
        // Both fail only if the node has stopped.
        let _ = self.requests.send(EngineRequest::Compaction { stage, reply }).await;
        let _ = response.await;
    }

    /// Forces a claim without a majority, from this node's own data: for one partition, or for every stuck
    /// partition that this node owns. The operator has accepted the loss of everything that only the lost owners
    /// had.
    ///
    /// A forced claim takes effect once it is durable, within milliseconds; then [`Event::Forced`] follows. `None`
    /// when the node is in standby or has stopped.
    pub async fn force(&self, partition: Option<Partition>) -> Option<Vec<ForceOutcome>> {
        let (reply, response) = oneshot::channel();
        self.requests.send(EngineRequest::Force { partition, reply }).await.ok()?;
        response.await.ok()
    }

    /// Counters and gauges.
    #[must_use]
    pub fn stats(&self) -> OwnerStats {
        self.counters.stats()
    }

    /// Checks a read. If the permit table does not allow the read, the engine decides and gives the reason. A
    /// confirmation always asks the engine.
    pub(crate) async fn admit(
        &self,
        check: ReadCheck,
        partition: Partition,
        epoch: Epoch,
    ) -> Result<Admission, OwnerUnavailable> {
        if check != ReadCheck::Confirm && self.read_permits.allows(partition, epoch) {
            return Ok(Admission::Serve);
        }
        self.request(|reply| EngineRequest::Admit { check, partition, epoch, reply }).await
    }

    /// Tells the protocol that a request waits for the primary of a partition, so that its election comes first.
    pub(crate) fn record_waiting_request(&self, partition: Partition) {
        // A full queue loses nothing for good, because the router repeats the request.
        let _ = self.requests.try_send(EngineRequest::RequestWaits(partition));
    }

    /// Whether an `any` read may be served at this moment, and how stale its response may be.
    pub(crate) async fn admit_any_read(
        &self,
        partition: Partition,
        epoch: Epoch,
    ) -> Result<Result<Duration, Admission>, OwnerUnavailable> {
        self.request(|reply| EngineRequest::AdmitAnyRead { partition, epoch, reply }).await
    }

    /// The range of a partition's log that reads at this node reflect; `None` when the node knows nothing of the
    /// partition.
    pub(crate) async fn visible(&self, partition: Partition) -> Result<Option<Visible>, OwnerUnavailable> {
        self.query(move |ownership, _| ownership.visible(partition)).await
    }

    /// Submits a write. The receiver yields the outcome; if it closes without one, the outcome is
    /// [`WriteOutcome::Unknown`].
    ///
    /// *Errors*: the queue is full or the protocol has stopped. The write was not submitted.
    pub(crate) fn write(
        &self,
        request: WriteRequest,
    ) -> Result<oneshot::Receiver<WriteOutcome>, OwnerUnavailable> {
        let (reply, response) = oneshot::channel();
        self.send(EngineRequest::Write { request, reply })?;
        Ok(response)
    }

    pub(super) async fn query<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Ownership, Duration) -> T + Send + 'static,
    ) -> Result<T, OwnerUnavailable> {
        let (reply, response) = oneshot::channel();
        let run_query = move |ownership: &Ownership, now| drop(reply.send(query(ownership, now)));
        // Queries wait until the queue has space. Other requests of data workers are refused instead.
        self.requests.send(EngineRequest::Query(Box::new(run_query))).await.map_err(|_| OwnerUnavailable)?;
        response.await.map_err(|_| OwnerUnavailable)
    }

    async fn request<T>(
        &self,
        build_request: impl FnOnce(oneshot::Sender<T>) -> EngineRequest,
    ) -> Result<T, OwnerUnavailable> {
        let (reply, response) = oneshot::channel();
        self.send(build_request(reply))?;
        response.await.map_err(|_| OwnerUnavailable)
    }

    fn send(&self, request: EngineRequest) -> Result<(), OwnerUnavailable> {
        self.requests.try_send(request).map_err(|_| {
            self.counters.requests_refused.add(1);
            OwnerUnavailable
        })
    }
}

/// The running connection between the ownership protocol and its gossip member; see [`OwnerHandle::connect`].
/// Dropping it ends the connection.
#[derive(Debug)]
pub struct MemberBridge([AbortHandle; 5]);

impl Drop for MemberBridge {
    fn drop(&mut self) {
        self.0.iter().for_each(AbortHandle::abort);
    }
}
