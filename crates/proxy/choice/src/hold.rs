//! Bounds on the requests that wait until their partition can be served.

use std::collections::BTreeMap;
use std::time::Duration;

use ringway_topology::{Health, Partition};

use crate::reason::Reason;

/// First pause of a held request before it is tried again, before jitter.
pub const BACKOFF_MIN: Duration = Duration::from_millis(2);
/// Longest pause of a held request before it is tried again, before jitter.
pub const BACKOFF_MAX: Duration = Duration::from_millis(250);
/// Longest [`failover_pause`].
pub const FAILOVER_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Largest number of requests and bytes that one process may hold at the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HoldLimits {
    /// Number of requests. Range 0 – 1,000,000; default 10,000, several times the usual peak: 2,000 requests/s × a
    /// takeover of four seconds × one primary in five = 1,600.
    pub requests: usize,
    /// Size of the requests' buffered bodies, in bytes. Range 0 – 16 GiB; default 64 MiB.
    pub bytes: usize,
}

impl Default for HoldLimits {
    fn default() -> Self {
        Self { requests: 10_000, bytes: 64 << 20 }
    }
}

impl HoldLimits {
    /// Largest number of held requests for one partition: half of the total, so that one stuck partition leaves
    /// capacity for the others.
    #[must_use]
    pub(crate) fn requests_per_partition(&self) -> usize {
        self.requests.div_ceil(2)
    }
}

/// The number of held requests and bytes, and the limits on them.
///
/// *Invariant*: `requests` is the sum over all partitions. `requests` and `bytes` are never above their limits.
#[derive(Debug, Default)]
pub struct HoldCapacity {
    limits: HoldLimits,
    requests: usize,
    bytes: usize,
    partitions: BTreeMap<Partition, usize>,
}

impl HoldCapacity {
    /// Capacity without any held requests.
    #[must_use]
    pub fn new(limits: HoldLimits) -> Self {
        Self { limits, ..Self::default() }
    }

    /// Admits a request with `bytes` of buffered body.
    ///
    /// # Errors
    /// [`Reason::HoldFull`] if the total capacity or the partition's share is used up. The counts then stay unchanged.
    pub fn enter(&mut self, partition: Partition, bytes: usize) -> Result<(), Reason> {
        let share = self.partitions.get(&partition).copied().unwrap_or_default();
        let full = self.requests >= self.limits.requests
            || bytes > self.limits.bytes - self.bytes
            || share >= self.limits.requests_per_partition();
        if full {
            return Err(Reason::HoldFull);
        }
        self.requests += 1;
        self.bytes += bytes;
        self.partitions.insert(partition, share + 1);
        self.check_invariants();
        Ok(())
    }

    /// Frees the capacity of a request that entered with `bytes`.
    pub fn leave(&mut self, partition: Partition, bytes: usize) {
        self.requests = self.requests.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(bytes);
        if let Some(share) = self.partitions.get_mut(&partition) {
            *share -= 1;
            if *share == 0 {
                self.partitions.remove(&partition);
            }
        }
        self.check_invariants();
    }

    /// Number of held requests.
    #[must_use]
    pub fn requests(&self) -> usize {
        self.requests
    }

    /// Number of held bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The partitions for which requests are held, each with the number of these requests.
    pub fn partitions(&self) -> impl Iterator<Item = (Partition, usize)> + '_ {
        self.partitions.iter().map(|(p, n)| (*p, *n))
    }

    fn check_invariants(&self) {
        debug_assert!(self.requests <= self.limits.requests && self.bytes <= self.limits.bytes);
        debug_assert_eq!(self.requests, self.partitions.values().sum::<usize>());
    }
}

/// The pause before a held request is tried for the `attempt`-th time, counted from 0. The pause doubles each time;
/// then a random part of it, at most half, is subtracted.
///
/// `coin` is a random word.
#[must_use]
pub fn backoff(attempt: u32, coin: u64) -> Duration {
    let pause_max = BACKOFF_MIN.saturating_mul(1 << attempt.min(16)).min(BACKOFF_MAX);
    let half = pause_max.as_micros() as u64 / 2;
    Duration::from_micros(half + coin % (half + 1))
}

/// The pause of a request whose primary takes no connections, after a replica has failed to forward it. Only a new claim
/// or a reconnect helps, and both end the pause. Further attempts remind the replicas of the request, and bring a claim
/// to a router without gossip.
#[must_use]
pub fn failover_pause(coin: u64) -> Duration {
    let half = FAILOVER_PAUSE_MAX.as_micros() as u64 / 2;
    Duration::from_micros(half + coin % (half + 1))
}

/// After this many pauses a request has been held for 0.4 to 0.75 s: longer than a planned move takes, and shorter than
/// a lease.
const PAUSES_BEFORE_REPLICAS: u32 = 9;

/// Which of a partition's `replicas` forwards the attempt that follows so many `pauses` of a hold. `None`: the attempt
/// goes to the primary.
///
/// The replicas elect a new primary, first for the partitions that have waiting requests. They learn of a request only
/// by getting it, so every second attempt of a long hold goes through one of them.
#[must_use]
pub fn forwarding_replica(pauses: u32, replicas: usize) -> Option<usize> {
    let turn = pauses.checked_sub(PAUSES_BEFORE_REPLICAS)? as usize;
    if turn.is_multiple_of(2) { (turn / 2).checked_rem(replicas) } else { None }
}

/// Number of requests from the end of a hold that one server gets at the same time.
pub const RELEASE_SLOTS: usize = 16;

/// How long a request may wait for one of the [`RELEASE_SLOTS`] after it was `held`. Slow requests can occupy all slots.
/// Then the others follow in the order of their arrival, at half the rate at which they arrived.
///
/// `held_max`: the longest hold among the requests for the server. `remaining`: the time until the request's deadline.
#[must_use]
pub fn release_wait_max(held: Duration, held_max: Duration, remaining: Duration) -> Duration {
    (held_max.saturating_sub(held) * 2).min(remaining / 2)
}

/// The error for a request whose hold has expired: the last failure if it describes the state of the partition, or if
/// the owner is alive in `derived` ownership. Otherwise it is [`Reason::NoLiveOwner`] if a dead primary was not replaced,
/// and else [`Reason::HoldExpired`].
///
/// In `claimed` ownership, another owner should have taken over from a dead one, but did not. So the partition is
/// unavailable, and the client is told when to retry.
#[must_use]
pub fn expired_hold_reason(last: Reason, owner: Health, claimed: bool) -> Reason {
    match (last, owner) {
        (
            Reason::NotReady | Reason::NoOwner | Reason::NoLiveOwner | Reason::Misdirected | Reason::Behind,
            _,
        ) => last,
        (_, Health::Alive) if !claimed => last,
        (_, Health::Dead) if claimed => Reason::NoLiveOwner,
        (_, Health::Alive | Health::Suspect | Health::Dead | Health::Left | Health::Unknown) => {
            Reason::HoldExpired
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn long_hold_alternates_between_the_primary_and_each_replica() {
        assert!((0..PAUSES_BEFORE_REPLICAS).all(|pauses| forwarding_replica(pauses, 2).is_none()));
        let turns: Vec<_> = (0..5).map(|turn| forwarding_replica(PAUSES_BEFORE_REPLICAS + turn, 2)).collect();
        assert_eq!(turns, [Some(0), None, Some(1), None, Some(0)]);
        assert_eq!(forwarding_replica(PAUSES_BEFORE_REPLICAS, 0), None);
    }

    #[test]
    fn held_requests_are_limited_in_number_and_bytes() {
        let mut capacity = HoldCapacity::new(HoldLimits { requests: 4, bytes: 100 });
        assert_eq!(capacity.enter(Partition(1), 60), Ok(()));
        assert_eq!(capacity.enter(Partition(2), 41), Err(Reason::HoldFull), "bytes");
        assert_eq!(capacity.enter(Partition(1), 40), Ok(()));
        assert_eq!(capacity.enter(Partition(1), 0), Err(Reason::HoldFull), "the partition's half");
        assert_eq!(capacity.enter(Partition(2), 0), Ok(()));
        assert_eq!(capacity.enter(Partition(3), 0), Ok(()));
        assert_eq!(capacity.enter(Partition(4), 0), Err(Reason::HoldFull), "requests");
        capacity.leave(Partition(1), 60);
        assert_eq!(capacity.enter(Partition(4), 60), Ok(()));
        assert_eq!((capacity.requests(), capacity.bytes()), (4, 100));
    }

    #[test]
    fn retry_backoff_of_a_held_request_grows_up_to_its_maximum() {
        for attempt in 0..40 {
            let pause_max = BACKOFF_MIN.saturating_mul(1 << attempt.min(16)).min(BACKOFF_MAX);
            for coin in [0, 1, 12_345, u64::MAX] {
                let pause = backoff(attempt, coin);
                assert!(pause >= pause_max / 2 && pause <= pause_max, "{attempt} {coin} {pause:?}");
            }
        }
    }

    #[test]
    fn held_request_that_times_out_gets_its_last_error_if_its_owner_is_alive() {
        let reason = expired_hold_reason(Reason::UpstreamRefused, Health::Alive, false);
        assert_eq!(reason, Reason::UpstreamRefused);
        assert_eq!(expired_hold_reason(Reason::UpstreamRefused, Health::Suspect, false), Reason::HoldExpired);
        assert_eq!(expired_hold_reason(Reason::NoOwner, Health::Unknown, false), Reason::NoOwner);
    }

    #[test]
    fn timeout_of_a_request_held_for_a_replicated_partition_gives_503() {
        for last in
            Reason::REPEATED.into_iter().chain([Reason::NoOwner, Reason::NoLiveOwner, Reason::NotReady])
        {
            assert_eq!(expired_hold_reason(last, Health::Alive, true).status(), 503, "{last}");
        }
    }

    proptest! {
        #[test]
        fn count_of_held_requests_is_exact_and_never_exceeds_its_limit(
            steps in prop::collection::vec((0u32..4, 0usize..50, prop::bool::ANY), 0..300),
        ) {
            let limits = HoldLimits { requests: 20, bytes: 300 };
            let (mut capacity, mut held) = (HoldCapacity::new(limits), Vec::new());
            for (partition, bytes, is_entering) in steps {
                if is_entering {
                    if capacity.enter(Partition(partition), bytes).is_ok() {
                        held.push((Partition(partition), bytes));
                    }
                } else if let Some((partition, bytes)) = held.pop() {
                    capacity.leave(partition, bytes);
                }
                prop_assert!(capacity.requests() <= limits.requests && capacity.bytes() <= limits.bytes);
                prop_assert_eq!(capacity.requests(), held.len());
                prop_assert_eq!(capacity.bytes(), held.iter().map(|(_, b)| b).sum::<usize>());
                prop_assert_eq!(capacity.partitions().map(|(_, n)| n).sum::<usize>(), held.len());
            }
            for (partition, bytes) in held {
                capacity.leave(partition, bytes);
            }
            prop_assert_eq!((capacity.requests(), capacity.bytes(), capacity.partitions().count()), (0, 0, 0));
        }
    }
}
