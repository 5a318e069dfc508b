//! The requests that a partition remembers, so that a repeated request has no effect (RIFL, Lee et al. 2015).
//!
//! What a partition remembers depends only on its applied entries, so all replicas remember the same. Time is the
//! partition's clock: the highest timestamp of the applied entries. [`RunningClock`] makes the next timestamp.

use std::sync::Arc;
use std::time::Instant;

use ringway_node::ownership::RequestId;
use ringway_node::replica::{ExportedResult, ExportedRouter, ROUTER_RESULTS_MAX};

/// Age above which a result is forgotten although its router may still repeat the request, in milliseconds of the
/// partition's clock. 10 minutes is far longer than any router retries.
pub(super) const RESULT_AGE_MAX: u64 = 10 * 60 * 1_000;
/// Idle time after which a router is forgotten, in milliseconds of the partition's clock: 24 hours.
pub(super) const ROUTER_IDLE_MAX: u64 = 24 * 60 * 60 * 1_000;
/// The maximum number of routers remembered per partition. When it is reached, at least [`ROUTERS_CHECK`] routers are
/// forgotten: those that were idle longest.
pub(super) const ROUTERS_MAX: u64 = 4_096;
/// Idle routers are forgotten each time the number of routers reaches a multiple of this.
pub(super) const ROUTERS_CHECK: u64 = 64;

const _: () = assert!(ROUTERS_MAX.is_multiple_of(ROUTERS_CHECK));

/// A partition's clock, which runs on between two entries.
///
/// Time passes as this process's steady clock counts it. So the time between two entries is never longer than the time
/// that has really passed, and a wall clock that jumps makes no result old.
#[derive(Debug, Clone, Copy)]
pub(super) struct RunningClock {
    /// A timestamp of an applied entry, and when this process saw it.
    stamp: u64,
    seen_at: Instant,
}

impl RunningClock {
    pub(super) fn new(stamp: u64, now: Instant) -> Self {
        Self { stamp, seen_at: now }
    }

    /// Continues from the partition's clock after further entries, if that is ahead.
    pub(super) fn advance(&mut self, clock: u64, now: Instant) {
        if clock > self.time(now) {
            *self = Self::new(clock, now);
        }
    }

    /// The present time of the partition, in milliseconds.
    pub(super) fn time(&self, now: Instant) -> u64 {
        let passed = now.saturating_duration_since(self.seen_at).as_millis();
        self.stamp.saturating_add(u64::try_from(passed).unwrap_or(u64::MAX))
    }

    /// Whether the partition has no timestamp yet.
    pub(super) fn is_unset(&self) -> bool {
        self.stamp == 0
    }
}

/// The requests of one router in one partition.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct RouterHistory {
    /// A request with a lower counter and without a result is refused, because it may have been applied.
    pub(super) floor: u64,
    /// The partition's clock at the router's last request.
    pub(super) seen: u64,
    /// By ascending counter.
    pub(super) results: Vec<RememberedResult>,
}

/// The result of one request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RememberedResult {
    pub(super) counter: u64,
    /// The partition's clock when the request was applied.
    pub(super) stamp: u64,
    pub(super) result: Arc<[u8]>,
}

/// What a partition knows of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RequestStatus {
    /// The request is new, and is to be applied.
    New,
    /// The request was applied, with this result.
    Repeat(Arc<[u8]>),
    /// The request has no result, but may have been applied and forgotten.
    TooOld,
}

impl RouterHistory {
    /// Looks a request up.
    pub(super) fn status_of(&self, request: &RequestId) -> RequestStatus {
        match self.results.binary_search_by_key(&request.counter, |remembered| remembered.counter) {
            Ok(at) => RequestStatus::Repeat(Arc::clone(&self.results[at].result)),
            Err(_) if request.counter < self.floor => RequestStatus::TooOld,
            Err(_) => RequestStatus::New,
        }
    }

    /// Remembers the result of a request that was [`RequestStatus::New`].
    pub(super) fn remember(&mut self, request: &RequestId, clock: u64, result: Arc<[u8]>) {
        if let Err(at) = self.results.binary_search_by_key(&request.counter, |remembered| remembered.counter)
        {
            self.results.insert(at, RememberedResult { counter: request.counter, stamp: clock, result });
        }
    }

    /// Records a request of the router. Then forgets the results of requests that the router will not repeat, and
    /// results that are too old. If there are too many results, forgets those with the lowest counters. The floor
    /// rises above the forgotten results.
    pub(super) fn forget_old_results(&mut self, request: &RequestId, clock: u64) {
        self.seen = clock;
        // A router may claim that its lowest open request is above the request that it sends. The sent request counts
        // as open all the same.
        let open = request.open.min(request.counter);
        let mut excess = self.results.len().saturating_sub(ROUTER_RESULTS_MAX);
        let mut floor = self.floor.max(open);
        self.results.retain(|remembered| {
            let too_many = excess > 0;
            excess = excess.saturating_sub(1);
            let is_old = remembered.stamp.saturating_add(RESULT_AGE_MAX) < clock;
            let keep = !too_many && !is_old && remembered.counter >= open;
            if !keep {
                floor = floor.max(remembered.counter.saturating_add(1));
            }
            keep
        });
        self.floor = floor;
    }

    pub(super) fn export(&self, router: u128) -> ExportedRouter {
        let export = |remembered: &RememberedResult| ExportedResult {
            counter: remembered.counter,
            stamp: remembered.stamp,
            result: Arc::clone(&remembered.result),
        };
        let results = self.results.iter().map(export).collect();
        ExportedRouter { router, floor: self.floor, seen: self.seen, results }
    }

    pub(super) fn import(router: ExportedRouter) -> (u128, Self) {
        let import = |ExportedResult { counter, stamp, result }| RememberedResult { counter, stamp, result };
        let results = router.results.into_iter().map(import).collect();
        (router.router, Self { floor: router.floor, seen: router.seen, results })
    }
}

/// Selects the routers to forget. `routers` has all routers of a partition, each with the time of its last request.
pub(super) fn idle_routers(mut routers: Vec<(u64, u128)>, clock: u64) -> Vec<u128> {
    routers.sort_unstable();
    let idle = routers.partition_point(|(seen, _)| seen.saturating_add(ROUTER_IDLE_MAX) < clock);
    let too_many = routers.len() >= ROUTERS_MAX as usize;
    let excess = if too_many { routers.len() - (ROUTERS_MAX - ROUTERS_CHECK) as usize } else { 0 };
    routers.truncate(idle.max(excess));
    routers.into_iter().map(|(_, router)| router).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_clock_continues_from_the_latest_timestamp_and_never_decreases() {
        let start = crate::replica::writer::now();
        let after = |seconds: u64| start + std::time::Duration::from_secs(seconds);
        let mut clock = RunningClock::new(0, start);
        assert!(clock.is_unset());
        clock.advance(1_000_000, start);
        assert!(!clock.is_unset());
        assert_eq!(clock.time(after(3)), 1_003_000);
        clock.advance(1_002_999, after(3));
        assert_eq!(clock.time(after(3)), 1_003_000, "an entry takes some time to be applied");
        clock.advance(9_000_000, after(4));
        assert_eq!((clock.time(after(4)), clock.time(after(5))), (9_000_000, 9_001_000));
    }

    fn request(counter: u64, open: u64) -> RequestId {
        RequestId { router: 1, counter, open }
    }

    /// Applies a request as the store does. Returns what the partition knew of the request before.
    fn apply(router: &mut RouterHistory, request: RequestId, clock: u64) -> RequestStatus {
        let status = router.status_of(&request);
        if status == RequestStatus::New {
            router.remember(&request, clock, [request.counter as u8].as_slice().into());
        }
        router.forget_old_results(&request, clock);
        status
    }

    fn repeat(counter: u64) -> RequestStatus {
        RequestStatus::Repeat([counter as u8].as_slice().into())
    }

    #[test]
    fn repeated_write_is_recognised_by_its_request_id_unless_the_id_is_too_old() {
        let mut router = RouterHistory::default();
        assert_eq!(apply(&mut router, request(5, 5), 0), RequestStatus::New);
        assert_eq!(apply(&mut router, request(5, 5), 1), repeat(5));
        assert_eq!(apply(&mut router, request(6, 5), 1), RequestStatus::New);
        let status = apply(&mut router, request(4, 4), 2);
        assert_eq!(status, RequestStatus::TooOld, "5 was the lowest open request");
        assert_eq!(apply(&mut router, request(5, 5), 2), repeat(5));
        assert_eq!(apply(&mut router, request(7, 7), 3), RequestStatus::New);
        assert_eq!(apply(&mut router, request(6, 6), 4), RequestStatus::TooOld, "7 is the lowest open now");
        assert_eq!(router.seen, 4);
    }

    #[test]
    fn write_result_that_its_router_may_request_again_is_kept_for_ten_minutes() {
        let mut router = RouterHistory::default();
        apply(&mut router, request(9, 5), 1_000);
        apply(&mut router, request(8, 5), 2_000);
        let after_expiry = 1_000 + RESULT_AGE_MAX;
        assert_eq!(apply(&mut router, request(9, 5), after_expiry), repeat(9));
        assert_eq!(apply(&mut router, request(10, 5), after_expiry + 1), RequestStatus::New);
        assert_eq!(apply(&mut router, request(9, 5), after_expiry + 1), RequestStatus::TooOld);
        let status = apply(&mut router, request(8, 5), after_expiry + 1);
        assert_eq!(status, repeat(8), "a younger result stays, although its counter is lower");
        let status = apply(&mut router, request(7, 5), after_expiry + 1);
        assert_eq!(status, RequestStatus::TooOld, "it may have been applied and forgotten");
    }

    #[test]
    fn oldest_write_results_of_a_router_are_dropped_beyond_a_limit() {
        let mut router = RouterHistory::default();
        let count = ROUTER_RESULTS_MAX as u64 + 10;
        for counter in 1..=count {
            assert_eq!(apply(&mut router, request(counter, 1), 0), RequestStatus::New);
        }
        assert_eq!(router.results.len(), ROUTER_RESULTS_MAX);
        assert_eq!(apply(&mut router, request(10, 1), 0), RequestStatus::TooOld);
        assert_eq!(apply(&mut router, request(11, 1), 0), repeat(11));
        let (id, imported) = RouterHistory::import(router.export(3));
        assert_eq!((id, imported), (3, router));
    }

    #[test]
    fn write_whose_request_id_marks_the_write_as_completed_is_applied_once() {
        let mut router = RouterHistory::default();
        assert_eq!(apply(&mut router, request(5, u64::MAX), 0), RequestStatus::New);
        assert_eq!(apply(&mut router, request(5, u64::MAX), 0), repeat(5));
    }

    #[test]
    fn write_results_of_idle_routers_expire_after_a_day_or_if_routers_are_too_many() {
        let clock = 2 * ROUTER_IDLE_MAX;
        let day_ago = clock - ROUTER_IDLE_MAX;
        assert_eq!(idle_routers(vec![(day_ago - 1, 4), (day_ago, 3), (clock, 2)], clock), [4]);
        let many: Vec<_> = (0..ROUTERS_MAX).map(|n| (clock - n, u128::from(n))).collect();
        assert_eq!(idle_routers(many[1..].to_vec(), clock), []);
        let forgotten = idle_routers(many, clock);
        assert_eq!(forgotten.len() as u64, ROUTERS_CHECK);
        assert!(forgotten.contains(&u128::from(ROUTERS_MAX - 1)) && !forgotten.contains(&0));
    }
}
