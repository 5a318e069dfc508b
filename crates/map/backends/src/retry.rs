//! Exponential backoff with jitter, so that many proxies do not retry at the same moment.

use std::time::Duration;

/// Upper limit of the first pause.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// Longest pause.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// Shortest time between two readings of a whole list. Without it, a list that changes with every health check would
/// cause a flood of requests.
pub(crate) const READ_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Counts consecutive failures. After a success, replace this value by a new one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Backoff {
    failures: u32,
}

impl Backoff {
    /// The pause after another failure: a random time between half of a limit and the whole limit. The limit doubles
    /// each time.
    pub(crate) fn pause(&mut self) -> Duration {
        self.pause_up_to(PAUSE_MAX)
    }

    /// [`Self::pause`] with another longest pause.
    pub(crate) fn pause_up_to(&mut self, pause_max: Duration) -> Duration {
        let limit = PAUSE_MIN.saturating_mul(1 << self.failures.min(16)).min(pause_max);
        self.failures = self.failures.saturating_add(1);
        limit / 2 + random_up_to(limit / 2)
    }
}

/// A random duration between zero and `limit`.
pub(crate) fn random_up_to(limit: Duration) -> Duration {
    // If the system has no random numbers, there is no jitter.
    let random = getrandom::u32().unwrap_or(0);
    limit.mul_f64(f64::from(random) / f64::from(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_backoff_grows_to_a_maximum_and_has_jitter() {
        let mut backoff = Backoff::default();
        let pauses: Vec<Duration> = (0..40).map(|_| backoff.pause()).collect();
        assert!(pauses[0] >= PAUSE_MIN / 2 && pauses[0] <= PAUSE_MIN, "{:?}", pauses[0]);
        assert!(pauses[3] >= PAUSE_MIN * 4, "{:?}", pauses[3]);
        assert!(pauses.iter().all(|pause| *pause <= PAUSE_MAX));
        let last = &pauses[30..];
        assert!(last.iter().any(|pause| *pause != last[0]), "{last:?}");
    }
}
