//! The state of one request between its attempts, whatever its protocol.

use std::cell::Cell;
use std::fmt::Write as _;
use std::rc::Rc;
use std::time::Duration;

use ringway_choice::candidates::PoolHealth;
use ringway_choice::chooser::RequestTraits;
use ringway_choice::{Access, Affinity, AffinityCause, Delivery, PickReason, Reason, TriedOwners};
use ringway_net::clock;
use ringway_topology::{Epoch, KeyHasher, Map, NodeId, NodeIndex, Partition, REPLICAS_MAX};
use tokio::time::Instant;

use crate::choose::AttemptTarget;
use crate::detour::Detour;
use crate::dispatcher::Dispatcher;
use crate::hints::NodeClaim;
use crate::hold::HeldRequest;
use crate::nodes::Node;
use crate::pool::Pool;
use crate::queue::Place;
use crate::release::Release;
use crate::retry_facts::FailedServer;

/// How long a claim from a refusal outranks the map. Gossip confirms a committed claim within about a second. A claim
/// that gossip does not confirm may be a node's mistake and must not misroute the request for good.
pub const CLAIM_LAPSE: Duration = Duration::from_secs(2);

/// How far a request got: for its response, the log and the metrics. It begins before the request has a pool.
#[derive(Debug, Clone)]
pub struct RequestProgress {
    /// When the request had arrived.
    pub started: Instant,
    /// The hash of the key. 0 until the key is known.
    pub hash: u64,
    /// The partition of the key, once it is known.
    pub partition: Option<Partition>,
    /// The request has no key and needs none: any node may respond.
    pub is_keyless: bool,
    /// Another router sent the request, because it does not reach the primary.
    pub is_forwarded: bool,
    /// Number of attempts.
    pub attempts: u32,
    /// When the last attempt began.
    pub attempt_started: Instant,
    /// The epoch of the last attempt.
    pub epoch: Epoch,
    /// The node of the last attempt.
    pub node: Option<Rc<Node>>,
    /// Why this node was chosen.
    pub pick_reason: Option<PickReason>,
    /// Why the latest repeat was necessary.
    pub repeat_cause: Option<Reason>,
    /// Whether a copy of the request may have taken effect.
    pub delivery: Delivery,
    /// The node of the last attempt keeps to the contract of `claimed` ownership.
    pub is_claimed: bool,
    /// The request has waited for a hold, a queue or a retry, so its client may have left.
    pub has_waited: bool,
    /// The request had to be sent again and was no longer whole in memory.
    pub is_body_unavailable: bool,
    /// The retry budget did not allow a repeat.
    pub is_retry_denied: bool,
    /// When the last hold began.
    pub held_since: Option<Instant>,
    /// The time that the request has waited in the queues of backends, in microseconds.
    pub queued_micros: u32,
}

impl RequestProgress {
    /// A request that has just arrived.
    #[inline]
    #[must_use]
    pub fn new(started: Instant) -> Self {
        Self {
            started,
            hash: 0,
            partition: None,
            is_keyless: false,
            is_forwarded: false,
            attempts: 0,
            attempt_started: started,
            epoch: Epoch::DERIVED,
            node: None,
            pick_reason: None,
            repeat_cause: None,
            delivery: Delivery::NotSent,
            is_claimed: false,
            has_waited: false,
            is_body_unavailable: false,
            is_retry_denied: false,
            held_since: None,
            queued_micros: 0,
        }
    }

    /// Whether a storage node has got a write, and has not reported its outcome.
    #[inline]
    #[must_use]
    pub fn is_outcome_unknown(&self) -> bool {
        self.delivery == Delivery::MaybeApplied && self.is_claimed
    }

    /// The hash of the key, unless the request has none.
    #[must_use]
    pub fn key_hash(&self) -> Option<u64> {
        (!self.is_keyless).then_some(self.hash)
    }

    /// The epoch that was last sent to a node.
    #[must_use]
    pub fn sent_epoch(&self) -> Option<Epoch> {
        (self.attempts > 0).then_some(self.epoch)
    }

    /// The routing decision in words.
    #[cold]
    #[must_use]
    pub fn explain(&self, route: Option<&str>, pool: Option<&str>) -> String {
        let mut text = String::with_capacity(160);
        let _ = write!(text, "route {}; ", route.unwrap_or("none"));
        if let Some(pool) = pool {
            let _ = write!(text, "pool {pool}; ");
        }
        let _ = match self.is_keyless {
            true => write!(text, "no key, so any backend"),
            false => write!(text, "hash {:016x}", self.hash),
        };
        if let Some(partition) = self.partition {
            let _ = write!(text, "; partition {partition} at epoch {}", self.epoch);
        }
        if let (Some(node), Some(reason)) = (&self.node, self.pick_reason) {
            let _ = write!(text, "; sent to {} at {}: {}", node.id, node.addr, reason.words());
        }
        let _ = write!(text, "; attempts {}", self.attempts);
        if let Some(cause) = self.repeat_cause {
            let _ = write!(text, ", the last because of {cause}");
        }
        if let Some(since) = self.held_since {
            let _ = write!(text, "; held for {} ms", since.elapsed().as_millis());
        }
        if self.queued_micros > 0 {
            let _ = write!(text, "; queued for {} ms", self.queued_micros / 1_000);
        }
        if self.is_retry_denied {
            text.push_str("; retry denied by the budget");
        }
        if self.is_outcome_unknown() {
            text.push_str("; the outcome of the write is unknown");
        }
        text
    }

    /// A text for people that is added to an error's reason.
    #[must_use]
    pub fn detail(&self) -> Option<&'static str> {
        match self {
            Self { is_retry_denied: true, .. } => Some("a retry was due and the retry budget denied it"),
            Self { is_body_unavailable: true, .. } => {
                Some("the request could not be repeated: its body was not fully buffered")
            }
            _ if self.is_outcome_unknown() => {
                Some("the write's outcome is unknown: read the key to see whether it took effect")
            }
            _ => None,
        }
    }
}

/// How long a request may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestLimits {
    /// From the arrival of the request to the begin of its response.
    pub total: Duration,
    /// From the begin of an attempt to the begin of the node's response.
    pub attempt: Duration,
}

/// A request that has a pool and may be sent to nodes. Dropping it ends the request ([`Drop`]).
pub struct RoutedRequest<'r> {
    /// How far the request got.
    pub progress: RequestProgress,
    /// The service that the request is for.
    pub pool: &'r Pool,
    /// The partition of the key. Of a request without a key, the partition of the next attempt.
    pub partition: Partition,
    /// Which owners may serve the request.
    pub access: Access,
    /// The ordinary backend that should get the request in place of its key's owner.
    pub(crate) affinity: Option<NamedAffinity>,
    /// The last attempt went to the backend with the client's session or room.
    pub(crate) is_at_session: bool,
    /// The request leaves state at its server although it only reads, as a long connection does.
    pub is_stateful: bool,
    /// After a change of the list, the request waits with the rooms of its partition.
    pub follows_rooms: bool,
    /// A hash of what the request asks for, such as its path. It is set before a failure is recorded, so that one broken page
    /// does not count as a silent server.
    pub page: Option<u32>,
    /// The state of the route's other pool, if that has a candidate and has not had the request.
    pub other_pool: Option<PoolHealth>,
    pub(crate) failed_servers: Vec<FailedServer>,
    /// The request has no other way left, so it waits for a backend that is down.
    pub awaits_redial: Cell<bool>,
    /// The last failure was that of an old connection or of one stream.
    pub(crate) is_connection_fault: bool,
    /// Number of resends within the last attempt.
    pub resends: u8,
    /// The time limits of an attempt and of the request.
    pub limits: &'r RequestLimits,
    deadline: Cell<Instant>,
    /// When the client gives up, if it has said so.
    pub client_deadline: Option<Instant>,
    /// The storage nodes that have failed the request.
    pub(crate) tried: TriedOwners,
    /// The newest claim that a refusal named. Only this request follows it.
    claim: Option<LearnedClaim>,
    pub(crate) detour: Detour,
    pub(crate) held: Option<HeldRequest>,
    /// Set once the request has had its turn after a hold.
    pub(crate) release: Option<Box<Release>>,
    /// The request's place at a backend with a queue. The protocol keeps it until the response has ended.
    pub place: Cell<Option<Place>>,
    /// Number of repeats that count towards the pool's limit.
    pub retries: u32,
    /// In `claimed` ownership: number of attempts that failed because of a newer claim, counted from the last hold.
    /// In `derived` ownership: number of all refusals as misdirected.
    pub misdirected_count: u32,
    /// The request counts as one of its pool's open requests.
    is_open: bool,
}

struct LearnedClaim {
    claim: NodeClaim,
    until: Instant,
}

impl<'r> RoutedRequest<'r> {
    /// A request for a partition of this pool. `preferred_server`: the server with the client's session, which need
    /// not own the key. Only for ordinary servers.
    #[inline]
    #[must_use]
    pub fn new(
        progress: RequestProgress,
        pool: &'r Pool,
        partition: Partition,
        access: Access,
        limits: &'r RequestLimits,
        preferred_server: Option<PreferredServer>,
    ) -> Self {
        Self {
            deadline: Cell::new(progress.started + limits.total),
            progress,
            pool,
            partition,
            access,
            affinity: preferred_server
                .map(|backend| Affinity { backend, cause: AffinityCause::StickyCookie }),
            is_at_session: false,
            is_stateful: false,
            follows_rooms: false,
            page: None,
            other_pool: None,
            awaits_redial: Cell::new(false),
            is_connection_fault: false,
            resends: 0,
            client_deadline: None,
            failed_servers: Vec::new(),
            limits,
            tried: TriedOwners::default(),
            claim: None,
            detour: Detour::NotNeeded,
            held: None,
            release: None,
            place: Cell::new(None),
            retries: 0,
            misdirected_count: 0,
            is_open: false,
        }
    }

    /// Makes this a request for a key in another pool, which is not [open](Self::open) yet. After a table's hold, its
    /// time begins anew.
    #[cold]
    pub fn change_pool(&mut self, pool: &'r Pool, key: &[u8], limits: &'r RequestLimits) {
        let mut progress = std::mem::replace(&mut self.progress, RequestProgress::new(clock::now()));
        let partition;
        (partition, progress.hash) = pool.locate(key);
        progress.partition = Some(partition);
        let kept = (self.is_stateful, self.retries, self.client_deadline);
        // A route with a backup has one time for both pools: the longer one.
        let shared_end =
            self.other_pool.map(|_| self.deadline.get() + limits.total.saturating_sub(self.limits.total));
        *self = Self::new(progress, pool, partition, self.access, limits, None);
        (self.is_stateful, self.retries, self.client_deadline) = kept;
        self.deadline.set(shared_end.into_iter().fold(clock::now() + limits.total, Instant::min));
    }

    /// Counts the request as open until it is dropped, and its key as requested.
    ///
    /// # Errors
    /// [`Reason::Overloaded`]: the pool has too many open requests.
    #[inline]
    pub fn open(&mut self, dispatcher: &Dispatcher) -> Result<(), Reason> {
        self.is_open = dispatcher.begin_request(self.pool, self.progress.started);
        if !self.is_open {
            return Err(Reason::Overloaded);
        }
        if !self.progress.is_keyless {
            self.pool.count_key(self.progress.hash, &dispatcher.metrics);
        }
        Ok(())
    }

    /// The ordinary backend that should get the request in place of its key's owner.
    #[must_use]
    pub fn affinity(&self) -> Option<NamedAffinity> {
        self.affinity
    }

    /// Replaces the [affinity](Self::affinity) for the next choice.
    pub fn set_affinity(&mut self, affinity: Option<NamedAffinity>) {
        self.affinity = affinity;
        self.is_at_session = false;
    }

    /// What the request does at its backend.
    #[inline]
    #[must_use]
    pub fn traits(&self) -> RequestTraits {
        RequestTraits {
            access: self.access,
            is_keyless: self.progress.is_keyless,
            is_stateful: self.is_stateful,
        }
    }

    /// Whether only the key's first owner can serve the request in its pool.
    pub(crate) fn needs_primary(&self) -> bool {
        !self.pool.has_failover && !self.progress.is_keyless
    }

    /// Whether a backend has the client's session or room.
    pub(crate) fn has_session(&self) -> bool {
        self.affinity.is_some_and(|affinity| affinity.cause.has_state())
    }

    /// Records that a node may have processed the request.
    pub fn record_delivery(&mut self) {
        if !self.is_safe() {
            self.progress.delivery = Delivery::MaybeApplied;
        }
    }

    /// Whether the request changes nothing.
    #[inline]
    #[must_use]
    pub fn is_safe(&self) -> bool {
        self.access != Access::Write
    }

    /// When the request must have a response. The time that the client takes to send the request does not count.
    #[inline]
    #[must_use]
    pub fn deadline(&self) -> Instant {
        self.client_deadline.map_or(self.deadline.get(), |own| own.min(self.deadline.get()))
    }

    /// The time until [`Self::deadline`].
    #[must_use]
    pub fn time_left(&self) -> Duration {
        self.deadline().saturating_duration_since(clock::now())
    }

    /// Lets the request end after this time at the latest.
    pub fn limit_time_left(&self, time: Duration) {
        self.deadline.update(|at| at.min(clock::now() + time));
    }

    /// Moves the deadline if the client was still sending the request at this time.
    pub fn extend_deadline(&self, client_delay_end: Option<Instant>) {
        client_delay_end.inspect(|end| self.deadline.update(|at| at.max(*end + self.limits.total)));
    }

    /// Records the start of an attempt at this target.
    #[inline]
    pub fn begin_attempt(&mut self, target: &AttemptTarget) {
        let progress = &mut self.progress;
        if progress.attempts > 0 || progress.held_since.is_some() {
            progress.attempt_started = clock::now();
        }
        progress.attempts += 1;
        (progress.epoch, progress.is_claimed) = (target.epoch, target.claimed);
        progress.node = Some(Rc::clone(&target.node));
    }

    /// Whether the present attempt only tells a replica that the request waits for a primary.
    #[inline]
    #[must_use]
    pub fn is_through_replica(&self) -> bool {
        matches!(self.detour, Detour::ThroughReplica)
    }

    /// Finds the key's partition again. The request may be older than this router's first map of a cluster, which has the
    /// cluster's number of partitions.
    #[inline]
    pub(crate) fn relocate(&mut self, map: &Map) {
        if let Some(hash) = self.progress.key_hash() {
            self.partition = map.settings().partitions.partition_of(hash);
            self.progress.partition = Some(self.partition);
        }
    }

    /// For the next attempt of a request without a key: chooses a partition whose primary is not the node tried last.
    #[cold]
    pub(crate) fn choose_any_partition(&mut self, dispatcher: &Dispatcher) {
        let failed = self.progress.node.as_ref().map(|node| &node.id);
        self.partition = self.pool.any_partition(failed, dispatcher.now(), dispatcher.random_word());
        self.progress.partition = Some(self.partition);
    }

    /// Remembers a claim from a refusal if it is about this request's partition and newer than the one remembered.
    #[cold]
    pub(crate) fn remember_claim(&mut self, claim: NodeClaim) {
        let known_epoch = self.claim.as_ref().map(|learned| learned.claim.epoch);
        if claim.partition == self.partition && known_epoch.is_none_or(|known| known < claim.epoch) {
            self.claim = Some(LearnedClaim { claim, until: Instant::now() + CLAIM_LAPSE });
        }
    }

    /// The owners and the epoch of a remembered claim that is newer than the map's, as node indexes of this map. `None`
    /// if the map does not know the claim's primary, or the claim has lapsed.
    #[inline]
    pub(crate) fn newer_owners(&self, map: &Map) -> Option<(Vec<NodeIndex>, Epoch)> {
        let learned =
            self.claim.as_ref().filter(|learned| learned.claim.epoch > map.epoch(self.partition))?;
        let claim = (Instant::now() < learned.until).then_some(&learned.claim)?;
        let indexes = claim.owners.iter().map(|owner| {
            map.node_by_id(&owner.node).filter(|(_, node)| node.store == owner.store).map(|(index, _)| index)
        });
        let indexes: Vec<_> = indexes.collect();
        indexes.first().copied().flatten()?;
        Some((indexes.into_iter().flatten().collect(), claim.epoch))
    }
}

/// The end of each request, whatever its protocol and whatever ended it: a response, an error, or a client that left.
impl Drop for RoutedRequest<'_> {
    #[inline]
    fn drop(&mut self) {
        if self.is_open {
            self.pool.end_request();
        }
    }
}

/// An affinity that holds from map to map.
pub type NamedAffinity = Affinity<PreferredServer>;

/// A server that may have state of the client in memory, by the hash of its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PreferredServer(pub u64);

impl PreferredServer {
    /// The hash that stands for a server's name, which clients should not learn.
    #[must_use]
    pub fn hash_of(map: &Map, server: &NodeId) -> u64 {
        KeyHasher::new(map.settings()).hash_name(server)
    }

    /// The server at this index of a map.
    #[must_use]
    pub fn at(map: &Map, index: NodeIndex) -> Option<Self> {
        map.node(index).map(|node| Self(Self::hash_of(map, &node.id)))
    }

    /// This server and then the `owners`. `None` if the server is not listed, or is the first owner.
    #[cold]
    #[must_use]
    pub fn before(self, map: &Map, owners: &[NodeIndex]) -> Option<Vec<NodeIndex>> {
        let server = self.find(map, owners)?;
        let others = owners.iter().copied().filter(|owner| *owner != server);
        (owners.first() != Some(&server))
            .then(|| std::iter::once(server).chain(others).take(REPLICAS_MAX).collect())
    }

    /// This server, if it is listed.
    ///
    /// *Cost*: a hash of each server's name until the server is found, which is usually the first of the `owners`.
    #[must_use]
    pub fn find(self, map: &Map, owners: &[NodeIndex]) -> Option<NodeIndex> {
        let all_nodes = (0..map.nodes().len()).map(|index| NodeIndex(index as u16));
        let is_server =
            |index: &NodeIndex| map.node(*index).is_some_and(|node| Self::hash_of(map, &node.id) == self.0);
        owners.iter().copied().chain(all_nodes).find(is_server)
    }
}
