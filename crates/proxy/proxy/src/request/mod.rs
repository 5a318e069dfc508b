//! The pool, the attempts and the deadline of one request.

mod progress;
pub(crate) mod retry_facts;

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ringway_choice::candidates::PoolHealth;
use ringway_choice::chooser::RequestTraits;
use ringway_choice::{Access, Affinity, AffinityCause, Delivery, Reason, TriedOwners};
use ringway_dispatch::hold::HeldRequest;
use ringway_dispatch::release::Release;
use ringway_dispatch::{Dispatcher, NodeClaim, Place, Pool, PreferredServer, RequestLimits};
use ringway_http::clock;
use ringway_topology::{Epoch, Map, NodeIndex, Partition};
use tokio::time::Instant;

use crate::attempts::choose::AttemptTarget;
use crate::attempts::detour::Detour;
use crate::request::retry_facts::FailedServer;

pub(crate) use self::progress::RequestProgress;

/// How long a claim from a refusal outranks the map. Gossip confirms a committed claim within about a second. A claim
/// that gossip does not confirm may be a node's mistake and must not misroute the request for good.
pub(crate) const CLAIM_LAPSE: Duration = Duration::from_secs(2);

/// A request that has a pool and may be sent to nodes. Dropping it ends the request ([`Drop`]).
pub(crate) struct RoutedRequest<'r> {
    /// How far the request got.
    pub(crate) progress: RequestProgress,
    /// The service that the request is for.
    pub(crate) pool: &'r Pool,
    /// The partition of the key. Of a request without a key, the partition of the next attempt.
    pub(crate) partition: Partition,
    /// Which owners may serve the request.
    pub(crate) access: Access,
    /// The ordinary backend that should get the request in place of its key's owner.
    pub(crate) affinity: Option<NamedAffinity>,
    /// The last attempt went to the backend with the client's session or room.
    pub(crate) is_at_session: bool,
    /// The request leaves state at its server although it only reads, as a long connection does.
    pub(crate) is_stateful: bool,
    /// After a change of the list, the request waits with the rooms of its partition.
    pub(crate) follows_rooms: bool,
    /// A hash of what the request asks for, such as its path. It is set before a failure is recorded, so that one broken page
    /// does not count as a silent server.
    pub(crate) page: Option<u32>,
    /// The state of the route's other pool, if that has a candidate and has not had the request.
    pub(crate) other_pool: Option<PoolHealth>,
    pub(crate) failed_servers: Vec<FailedServer>,
    /// The request has no other way left, so it waits for a backend that is down.
    pub(crate) awaits_redial: Cell<bool>,
    /// The last failure was that of an old connection or of one stream.
    pub(crate) is_connection_fault: bool,
    /// Number of resends within the last attempt.
    pub(crate) resends: u8,
    /// The time limits of an attempt and of the request.
    pub(crate) limits: &'r RequestLimits,
    deadline: Cell<Instant>,
    /// When the client gives up, if it has said so.
    pub(crate) client_deadline: Option<Instant>,
    /// The storage nodes that have failed the request.
    pub(crate) tried: TriedOwners,
    /// The newest claim that a refusal named. Only this request follows it.
    claim: Option<LearnedClaim>,
    pub(crate) detour: Detour,
    pub(crate) held: Option<HeldRequest>,
    /// Set once the request has had its turn after a hold.
    pub(crate) release: Option<Box<Release>>,
    /// The request's place at a backend with a queue. It is kept until the response has ended.
    pub(crate) place: Cell<Option<Place>>,
    /// Number of repeats that count towards the pool's limit.
    pub(crate) retries: u32,
    /// In `claimed` ownership: number of attempts that failed because of a newer claim, counted from the last hold.
    /// In `derived` ownership: number of all refusals as misdirected.
    pub(crate) misdirected_count: u32,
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
    pub(crate) fn new(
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
    pub(crate) fn change_pool(&mut self, pool: &'r Pool, key: &[u8], limits: &'r RequestLimits) {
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
    pub(crate) fn open(&mut self, dispatcher: &Dispatcher) -> Result<(), Reason> {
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
    pub(crate) fn affinity(&self) -> Option<NamedAffinity> {
        self.affinity
    }

    /// Replaces the [affinity](Self::affinity) for the next choice.
    pub(crate) fn set_affinity(&mut self, affinity: Option<NamedAffinity>) {
        self.affinity = affinity;
        self.is_at_session = false;
    }

    /// What the request does at its backend.
    #[inline]
    pub(crate) fn traits(&self) -> RequestTraits {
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

    /// Records that a node may have processed the request.
    pub(crate) fn record_delivery(&mut self) {
        if !self.is_safe() {
            self.progress.delivery = Delivery::MaybeApplied;
        }
    }

    /// Whether the request changes nothing.
    #[inline]
    pub(crate) fn is_safe(&self) -> bool {
        self.access != Access::Write
    }

    /// When the request must have a response. The time that the client takes to send the request does not count.
    #[inline]
    pub(crate) fn deadline(&self) -> Instant {
        self.client_deadline.map_or(self.deadline.get(), |own| own.min(self.deadline.get()))
    }

    /// The time until [`Self::deadline`].
    pub(crate) fn time_left(&self) -> Duration {
        self.deadline().saturating_duration_since(clock::now())
    }

    /// Lets the request end after this time at the latest.
    pub(crate) fn limit_time_left(&self, time: Duration) {
        self.deadline.update(|at| at.min(clock::now() + time));
    }

    /// Moves the deadline if the client was still sending the request at this time.
    pub(crate) fn extend_deadline(&self, client_delay_end: Option<Instant>) {
        client_delay_end.inspect(|end| self.deadline.update(|at| at.max(*end + self.limits.total)));
    }

    /// Records the start of an attempt at this target.
    #[inline]
    pub(crate) fn begin_attempt(&mut self, target: &AttemptTarget) {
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
    pub(crate) fn is_through_replica(&self) -> bool {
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

/// The end of each request, whatever ended it: a response, an error, or a client that left.
impl Drop for RoutedRequest<'_> {
    #[inline]
    fn drop(&mut self) {
        if self.is_open {
            self.pool.end_request();
        }
    }
}

/// An affinity that holds from map to map.
pub(crate) type NamedAffinity = Affinity<PreferredServer>;
