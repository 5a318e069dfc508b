//! The retry budget: how many retries are allowed in proportion to the requests.

use std::time::Duration;

/// Number of slots in the window.
const SLOTS: usize = 10;

/// Settings of the retry budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BudgetOptions {
    /// Retries allowed per hundred requests in the window. Range 0 – 1,000; default 20.
    pub percent: u32,
    /// Retries per second that are always allowed, so that a router with few requests can retry, too. Range 0 – 10,000;
    /// default 10.
    pub per_second: u32,
    /// Length of the sliding window. Range 1 – 60 s; default 10 s.
    pub window: Duration,
}

impl Default for BudgetOptions {
    fn default() -> Self {
        Self { percent: 20, per_second: 10, window: Duration::from_secs(10) }
    }
}

/// Counts the requests and retries within the sliding window, and decides whether one more retry is within the budget.
///
/// *Invariant*: when a retry is granted, the retries in the window, including this one, are at most `percent` % of
/// the requests in the window plus `per_second` × window.
///
/// *Source*: linkerd2's and Finagle's retry budget (20 %, 10/s, 10 s), as a sliding window of ten slots instead of a
/// token bucket, so that the requests and retries in the window can be counted exactly.
#[derive(Debug, Clone)]
pub struct RetryBudget {
    options: BudgetOptions,
    slot: Duration,
    /// Number of the current slot, counted from time 0. Its requests are in `requests[current % SLOTS]`.
    current: u64,
    requests: [u64; SLOTS],
    retries: [u64; SLOTS],
}

impl RetryBudget {
    /// A budget with no requests and no retries.
    #[must_use]
    pub fn new(options: BudgetOptions) -> Self {
        let slot = (options.window / SLOTS as u32).max(Duration::from_millis(1));
        Self { options, slot, current: 0, requests: [0; SLOTS], retries: [0; SLOTS] }
    }

    /// Counts a request (not its retries).
    ///
    /// *Cost*: a division and an addition.
    #[inline]
    pub fn request(&mut self, now: Duration) {
        let at = self.advance_window(now);
        self.requests[at] += 1;
    }

    /// Takes one retry out of the budget. Returns whether the budget allows the retry.
    #[must_use]
    pub fn withdraw(&mut self, now: Duration) -> bool {
        let at = self.advance_window(now);
        let requests: u64 = self.requests.iter().sum();
        let retries: u64 = self.retries.iter().sum();
        let floor = u64::from(self.options.per_second) * self.options.window.as_millis() as u64 / 1_000;
        let granted = retries < requests * u64::from(self.options.percent) / 100 + floor;
        self.retries[at] += u64::from(granted);
        granted
    }

    /// Moves the window forward to `now` and clears the slots that left it. Returns the index of the current slot.
    fn advance_window(&mut self, now: Duration) -> usize {
        let slot = now.as_micros() as u64 / self.slot.as_micros() as u64;
        // If the clock steps back, which it should not, the counts stay as they are.
        for new_slot in self.current + 1..=slot.min(self.current + SLOTS as u64) {
            let at = (new_slot % SLOTS as u64) as usize;
            self.requests[at] = 0;
            self.retries[at] = 0;
        }
        if slot > self.current + SLOTS as u64 {
            self.requests = [0; SLOTS];
            self.retries = [0; SLOTS];
        }
        self.current = self.current.max(slot);
        (self.current % SLOTS as u64) as usize
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const S: Duration = Duration::from_secs(1);

    #[test]
    fn retry_budget_allows_10_retries_a_second_even_without_recent_requests() {
        let mut budget = RetryBudget::new(BudgetOptions::default());
        let granted = (0..1_000).filter(|_| budget.withdraw(S)).count();
        assert_eq!(granted, 100, "10/s over 10 s");
        assert!(!budget.withdraw(10 * S));
        assert!(budget.withdraw(11 * S), "the window has passed on");
    }

    #[test]
    fn retry_budget_allows_retries_for_a_fifth_of_recent_requests() {
        let options = BudgetOptions { per_second: 0, ..BudgetOptions::default() };
        let mut budget = RetryBudget::new(options);
        assert!(!budget.withdraw(S));
        for _ in 0..1_000 {
            budget.request(S);
        }
        assert_eq!((0..1_000).filter(|_| budget.withdraw(2 * S)).count(), 200);
        assert!(!budget.withdraw(20 * S), "requests of long ago give nothing");
    }

    proptest! {
        #[test]
        fn retries_stay_within_the_budget_in_every_time_window(
            steps in prop::collection::vec((0u64..400, prop::bool::ANY), 1..400),
        ) {
            let options = BudgetOptions { percent: 20, per_second: 1, window: 2 * S };
            let mut budget = RetryBudget::new(options);
            let (mut now, mut seen, mut granted) = (Duration::ZERO, Vec::new(), Vec::new());
            for (wait, is_request) in steps {
                now += Duration::from_millis(wait);
                if is_request {
                    budget.request(now);
                    seen.push(now);
                } else if budget.withdraw(now) {
                    granted.push(now);
                    // Allow one slot of slack, because the window's edge falls inside a slot.
                    let recent = |times: &[Duration], window| times.iter().filter(|t| **t + window > now).count();
                    let requests = recent(&seen, 2 * S);
                    let retries = recent(&granted, 2 * S - Duration::from_millis(200));
                    prop_assert!(retries <= requests / 5 + 2, "{retries} retries, {requests} requests");
                }
            }
        }
    }
}
