//! Whether a late health check fails, or waits behind the requests of a busy backend.
//!
//! A backend with few workers serves a check when a worker is free. If that check failed, the backend's keys would move,
//! and the flood that has filled the backend would move with them. So a check at a busy backend gets the time that a
//! request gets. A frozen backend can look full, too. So only one check in a row of failures gets that time.

use std::time::Duration;

/// What a proxy's requests show about a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackendLoad {
    /// Number of responses so far, without server errors.
    pub responses: u64,
    /// Number of requests so far that have ended within half of a check's timeout.
    pub fast_responses: u64,
    /// Whether a request is open.
    pub has_open_requests: bool,
    /// Whether the backend has a `queue`, and all its places are taken.
    pub is_full: bool,
    /// The longest time that a request may wait for its response.
    pub request_timeout: Duration,
}

/// The late checks of one backend since its last passed check.
#[derive(Debug, Default)]
pub struct CheckPatience {
    /// [`BackendLoad::responses`] when the first of these checks was slow.
    responses_before: Option<u64>,
    /// [`BackendLoad::fast_responses`] when the present check became slow.
    fast_responses_before: u64,
    extra_time: ExtraTime,
}

#[derive(Debug, Default, PartialEq, Eq)]
enum ExtraTime {
    #[default]
    Unused,
    /// The present check has it.
    Granted,
    /// A check has failed in spite of it.
    Spent,
}

impl CheckPatience {
    /// Whether a check goes on that has a connection and no response. Ask at half of `timeout`, and after each further half.
    pub fn may_wait(&mut self, waited: Duration, timeout: Duration, load: Option<BackendLoad>) -> bool {
        let Some(load) = load else { return waited < timeout };
        let responses_before = *self.responses_before.get_or_insert(load.responses);
        if waited < timeout {
            self.fast_responses_before = load.fast_responses;
            return true;
        }
        let is_working = load.has_open_requests && load.responses > responses_before;
        // A request that came after the check has found a free worker. So the check hangs for another reason.
        let is_overtaken = load.fast_responses > self.fast_responses_before;
        let is_busy = load.is_full || (is_working && !is_overtaken);
        if !is_busy || waited >= load.request_timeout || self.extra_time == ExtraTime::Spent {
            return false;
        }
        self.extra_time = ExtraTime::Granted;
        true
    }

    /// Records the result of a check.
    pub fn end_check(&mut self, has_passed: bool) {
        if has_passed {
            *self = Self::default();
        } else if self.extra_time == ExtraTime::Granted {
            self.extra_time = ExtraTime::Spent;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backends::CheckRules;

    const TIMEOUT: Duration = Duration::from_secs(1);
    const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

    /// When a backend counts as dead within a minute. Each check needs `check_time`.
    fn time_of_death(check_time: Duration, load_at: impl Fn(Duration) -> BackendLoad) -> Option<Duration> {
        let rules = CheckRules::default();
        let mut patience = CheckPatience::default();
        let mut now = Duration::ZERO;
        let mut failures = 0;
        while now < Duration::from_secs(60) {
            let mut waited = TIMEOUT / 2;
            while waited < check_time && patience.may_wait(waited, TIMEOUT, Some(load_at(now + waited))) {
                waited += TIMEOUT / 2;
            }
            let has_passed = waited >= check_time;
            patience.end_check(has_passed);
            now += waited.min(check_time);
            failures = if has_passed { 0 } else { failures + 1 };
            if failures == rules.fall {
                return Some(now);
            }
            now += if has_passed { rules.interval } else { rules.fast_interval };
        }
        None
    }

    fn load(responses: u128, has_open_requests: bool, is_full: bool) -> BackendLoad {
        BackendLoad {
            responses: responses as u64,
            fast_responses: 0,
            has_open_requests,
            is_full,
            request_timeout: REQUEST_TIMEOUT,
        }
    }

    #[test]
    fn busy_backend_passes_checks_that_take_as_long_as_a_request_may() {
        for check_time in (1..=60).map(|step| REQUEST_TIMEOUT / 60 * step) {
            assert_eq!(time_of_death(check_time, |_| load(0, true, true)), None, "full, {check_time:?}");
            for pause in [10, 900, 2_000, 3_400] {
                let death = time_of_death(check_time, |now| load(now.as_millis() / pause, true, false));
                assert_eq!(death, None, "a response each {pause} ms, {check_time:?}");
            }
        }
    }

    #[test]
    fn frozen_backend_gets_extra_time_only_if_it_is_full_and_only_once() {
        let death = |load| time_of_death(Duration::MAX, |_| load).map(|time| time.as_secs());
        assert_eq!(death(load(7, false, false)), Some(4), "idle");
        assert_eq!(death(load(7, true, false)), Some(4), "open requests");
        assert_eq!(death(load(7, true, true)), Some(18), "full");
    }

    #[test]
    fn check_that_requests_overtake_waits_no_longer() {
        for pause in [10, 500, 2_000] {
            let half_hung = |now: Duration| {
                let load = load(now.as_millis() / pause, true, false);
                BackendLoad { fast_responses: load.responses, ..load }
            };
            let death = time_of_death(Duration::MAX, half_hung).map(|time| time.as_secs());
            assert!(matches!(death, Some(4 | 5)), "{death:?} with a fast response each {pause} ms");
        }
    }

    #[test]
    fn check_that_waits_behind_no_request_fails_in_its_usual_time() {
        let death = time_of_death(Duration::MAX, |now| load(now.as_millis(), false, false));
        assert_eq!(death, Some(Duration::from_secs(4)));
    }
}
