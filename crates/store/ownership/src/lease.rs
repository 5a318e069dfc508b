//! The lease table of a node: the leases it has granted, and the leases it holds.
//!
//! One request and one grant cover all partitions that a pair of nodes shares. A grant covers a partition at an epoch
//! unless the same grantor has excluded it, in this grant or any other. A grantor excludes every epoch below its own
//! claim's, and its own epoch once it is sealed.

use std::collections::BTreeMap;
use std::time::Duration;

use ringway_topology::{Epoch, Owner, Partition, REPLICAS_MAX};

use crate::partition_map::PartitionMap;
use crate::types::Claim;

/// The maximum number of exclusions in one grant. A longer list is sent in several messages, of which only the last one
/// is a lease.
pub(crate) const EXCLUSIONS_MAX: usize = 8_192;

/// A generation that no node has. A message with it carries exclusions and grants no lease.
const NO_GENERATION: u64 = 0;

/// The duration of leases, and the clock drift that they must tolerate.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LeaseRules {
    /// How long a grant binds the grantor, by the grantor's clock.
    pub(crate) lease: Duration,
    /// The bound on clock drift, in parts per million.
    pub(crate) drift_ppm: u32,
}

impl LeaseRules {
    /// How long a lease is valid for its holder, counted from the request: L(1−ρ)/(1+ρ), rounded down.
    fn holder_duration(&self) -> Duration {
        let million = 1_000_000_u128;
        let drift = u128::from(self.drift_ppm).min(million);
        let nanos = self.lease.as_nanos() * (million - drift) / (million + drift);
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }
}

/// What this node knows of one grantor.
#[derive(Debug, Default)]
struct Grantor {
    generation: u64,
    /// The number of the last change of the grantor's exclusions that this node knows.
    seen: u64,
    /// When the last lease from the grantor expires, by this node's clock.
    expires_at: Duration,
    /// The send time of the latest request that the grantor answered with a complete grant.
    last_answered: Duration,
    /// The grantor's exclusions. They are permanent, so that an old grant that arrives late cannot undo them.
    excluded: PartitionMap<Epoch>,
}

impl Grantor {
    /// Whether the grantor's leases cover the partition at this epoch.
    fn covers(&self, partition: Partition, epoch: Epoch) -> bool {
        self.excluded.get(&partition).is_none_or(|excluded_epoch| *excluded_epoch < epoch)
    }
}

/// The contents of a grant message.
#[derive(Debug)]
pub(crate) struct Grant {
    pub(crate) generation: u64,
    pub(crate) base: u64,
    pub(crate) through: u64,
    pub(crate) excluded: Vec<(Partition, Epoch)>,
}

/// The leases that this node has granted, and those that it holds.
#[derive(Debug)]
pub(crate) struct LeaseTable {
    rules: LeaseRules,
    generation: u64,
    /// For each lease holder: until when this node promises no ballot to other candidates, by its own clock.
    granted: BTreeMap<Owner, Duration>,
    /// For each lease holder: the generation and the time of its latest request.
    latest_requests: BTreeMap<Owner, (u64, Duration)>,
    /// The number of changes of this node's exclusions since its start.
    version: u64,
    excluded: BTreeMap<Partition, (Epoch, u64)>,
    by_version: BTreeMap<u64, Partition>,
    grantors: BTreeMap<Owner, Grantor>,
    /// The owners whose leases are needed, each with the number of partitions that need them.
    needed_from: BTreeMap<Owner, usize>,
}

impl LeaseTable {
    pub(crate) fn new(rules: LeaseRules, generation: u64) -> Self {
        Self {
            rules,
            generation,
            granted: BTreeMap::new(),
            latest_requests: BTreeMap::new(),
            version: 0,
            excluded: BTreeMap::new(),
            by_version: BTreeMap::new(),
            grantors: BTreeMap::new(),
            needed_from: BTreeMap::new(),
        }
    }

    /// Excludes the partition up to this epoch from all further grants of this node.
    pub(crate) fn exclude(&mut self, partition: Partition, epoch: Epoch) {
        if epoch == Epoch(0) {
            return;
        }
        if let Some((known, version)) = self.excluded.get(&partition) {
            if *known >= epoch {
                return;
            }
            self.by_version.remove(version);
        }
        self.version += 1;
        self.excluded.insert(partition, (epoch, self.version));
        self.by_version.insert(self.version, partition);
    }

    /// Registers one more partition that needs leases of this owner. Returns true for the first one.
    pub(crate) fn add_need(&mut self, owner: &Owner) -> bool {
        let count = self.needed_from.entry(owner.clone()).or_default();
        *count += 1;
        *count == 1
    }

    /// Unregisters one partition that needed leases of this owner.
    pub(crate) fn remove_need(&mut self, owner: &Owner) {
        if let Some(count) = self.needed_from.get_mut(owner) {
            *count -= 1;
            if *count == 0 {
                self.needed_from.remove(owner);
            }
        }
    }

    /// The lease requests to send: owner, its last known generation, and the last known change of its exclusions.
    pub(crate) fn requests(&self) -> impl Iterator<Item = (Owner, u64, u64)> + '_ {
        self.needed_from.keys().map(|owner| {
            let (generation, seen) = self.grantors.get(owner).map_or((0, 0), |g| (g.generation, g.seen));
            (owner.clone(), generation, seen)
        })
    }

    /// Records a request. Returns false if a later request shows that the lease would be of no use: the requester's
    /// process or the lease has ended. A grant would only delay the takeover from a primary that has failed since.
    pub(crate) fn admit_request(&mut self, from: &Owner, generation: u64, asked_at: Duration) -> bool {
        let latest = self.latest_requests.entry(from.clone()).or_default();
        *latest = (generation, asked_at).max(*latest);
        (generation, asked_at.saturating_add(self.rules.lease)) > *latest
    }

    /// Grants a lease for all partitions that are not excluded. Returns the grant to send, and when it expires.
    pub(crate) fn grant(
        &mut self,
        now: Duration,
        to: &Owner,
        generation: u64,
        grantor_generation: u64,
        seen: u64,
    ) -> (Grant, Duration) {
        let base = if grantor_generation == self.generation { seen.min(self.version) } else { 0 };
        let mut changes = self.by_version.range(base + 1..);
        let mut excluded = Vec::new();
        let mut through = self.version;
        for (version, partition) in changes.by_ref().take(EXCLUSIONS_MAX) {
            if let Some((epoch, _)) = self.excluded.get(partition) {
                excluded.push((*partition, *epoch));
            }
            through = *version;
        }
        let is_complete = changes.next().is_none();
        if is_complete {
            through = self.version;
        }
        let expires_at = now + self.rules.lease;
        let last_expiry = self.granted.entry(to.clone()).or_default();
        *last_expiry = expires_at.max(*last_expiry);
        let generation = if is_complete { generation } else { NO_GENERATION };
        (Grant { generation, base, through, excluded }, *last_expiry)
    }

    /// Whether a lease granted to `owner` is still valid.
    pub(crate) fn is_granted(&self, now: Duration, owner: &Owner) -> bool {
        self.granted.get(owner).is_some_and(|expires_at| now < *expires_at)
    }

    /// The expiry of the last lease granted to `owner`, which may be past.
    pub(crate) fn granted_lease_end(&self, owner: &Owner) -> Option<Duration> {
        self.granted.get(owner).copied()
    }

    /// The expiry of the last lease that `owner` granted, which may be past.
    pub(crate) fn held_lease_end(&self, owner: &Owner) -> Option<Duration> {
        self.grantors.get(owner).map(|grantor| grantor.expires_at)
    }

    /// Records a received grant.
    pub(crate) fn record_grant(
        &mut self,
        now: Duration,
        from: &Owner,
        asked_at: Duration,
        grantor_generation: u64,
        grant: Grant,
    ) {
        let grantor = self.grantors.entry(from.clone()).or_default();
        if grantor_generation < grantor.generation {
            return;
        }
        if grantor_generation > grantor.generation {
            grantor.generation = grantor_generation;
            grantor.seen = 0;
        }
        for (partition, epoch) in grant.excluded {
            let known = grantor.excluded.entry(partition).get_or_insert(epoch);
            *known = epoch.max(*known);
        }
        if grant.base > grantor.seen {
            return; // Changes in between are unknown, so the grant may cover less than it seems.
        }
        grantor.seen = grant.through.max(grantor.seen);
        if grant.generation == self.generation && asked_at <= now {
            grantor.expires_at = grantor.expires_at.max(asked_at + self.rules.holder_duration());
            grantor.last_answered = grantor.last_answered.max(asked_at);
        }
    }

    /// Whether a majority of the claim's owners, `me` included, has answered a request that was sent at `since` or
    /// later, without excluding the claim's epoch. The result does not depend on clocks.
    pub(crate) fn is_confirmed(&self, me: &Owner, claim: &Claim, since: Duration) -> bool {
        let has_confirmed = |owner: &&Owner| {
            let grantor = self.grantors.get(owner).filter(|grantor| grantor.last_answered >= since);
            *owner == me || grantor.is_some_and(|grantor| grantor.covers(claim.partition, claim.epoch))
        };
        claim.owners.iter().filter(has_confirmed).count() >= claim.majority()
    }

    /// Whether the owner's grants cover the claim's epoch, as far as this node knows.
    pub(crate) fn may_cover(&self, owner: &Owner, claim: &Claim) -> bool {
        self.grantors.get(owner).is_none_or(|grantor| grantor.covers(claim.partition, claim.epoch))
    }

    /// Until when a lease of `grantor` covers the partition at this epoch; zero when none does.
    fn covered_until(&self, grantor: &Owner, partition: Partition, epoch: Epoch) -> Duration {
        let known = self.grantors.get(grantor);
        known.filter(|known| known.covers(partition, epoch)).map_or(Duration::ZERO, |known| known.expires_at)
    }

    /// Until when the primary `me` may serve reads, under the leases that are known now: those of a majority of the
    /// claim's owners.
    ///
    /// *Cost*: one pass over the owners.
    pub(crate) fn held_until(&self, me: &Owner, claim: &Claim) -> Duration {
        let mut expiries = [Duration::ZERO; REPLICAS_MAX];
        for (expiry, owner) in expiries.iter_mut().zip(claim.owners.iter()) {
            *expiry = match owner == me {
                true => Duration::MAX,
                false => self.covered_until(owner, claim.partition, claim.epoch),
            };
        }
        expiries.sort_unstable_by(|a, b| b.cmp(a));
        expiries.get(claim.majority() - 1).copied().unwrap_or(Duration::ZERO)
    }

    /// Whether the primary `me` may serve reads now.
    pub(crate) fn is_held(&self, now: Duration, me: &Owner, claim: &Claim) -> bool {
        now < self.held_until(me, claim)
    }
}
