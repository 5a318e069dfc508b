//! What one action may cost the clients.

use std::time::Duration;

use crate::cost::Cost;

/// The thresholds of one action. The default has none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ActionLimits {
    /// Largest [`Cost::p99_ms`].
    pub p99_max: Option<Duration>,
    /// Largest number of failed requests.
    pub errors_max: Option<u64>,
    /// Longest time until the action is steady.
    pub steady_within: Option<Duration>,
}

impl ActionLimits {
    /// The stricter limit of each kind, for commands that share a time and so a cost.
    pub(crate) fn and(self, other: Self) -> Self {
        fn stricter<T: Ord>(one: Option<T>, other: Option<T>) -> Option<T> {
            one.into_iter().chain(other).min()
        }
        Self {
            p99_max: stricter(self.p99_max, other.p99_max),
            errors_max: stricter(self.errors_max, other.errors_max),
            steady_within: stricter(self.steady_within, other.steady_within),
        }
    }

    /// A clause for each limit that a cost exceeds. The action is their subject.
    pub(crate) fn exceeded_by(self, cost: &Cost) -> Vec<String> {
        let mut clauses = Vec::new();
        if cost.requests == 0 && self != Self::default() {
            return vec!["had no request by which to judge its limits; raise --rate".to_owned()];
        }
        if let Some(max) = self.errors_max.filter(|max| cost.errors > *max) {
            clauses.push(format!("had {} errors in {} requests, above {max}", cost.errors, cost.requests));
        }
        if let Some((p99, max)) = cost.p99_ms.zip(self.p99_max)
            && p99 > max.as_secs_f64() * 1e3
        {
            clauses.push(format!("had a p99 of {p99} ms, above {max:?}"));
        }
        if let Some(max) = self.steady_within {
            let cause = cost.disturbed_by.as_deref().unwrap_or("its command");
            match cost.steady_after_seconds {
                Some(seconds) if seconds <= max.as_secs_f64() => {}
                Some(seconds) => {
                    clauses.push(format!("was steady after {seconds} s ({cause}), not within {max:?}"))
                }
                None => clauses.push(format!("was not steady before the next action or the end ({cause})")),
            }
        }
        clauses
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: ActionLimits = ActionLimits {
        p99_max: Some(Duration::from_millis(50)),
        errors_max: Some(2),
        steady_within: Some(Duration::from_secs(5)),
    };

    fn at_the_limits() -> Cost {
        let disturbed_by = Some("waits".to_owned());
        let steady_after_seconds = Some(5.0);
        Cost {
            requests: 90,
            errors: 2,
            p99_ms: Some(50.0),
            steady_after_seconds,
            disturbed_by,
            ..Cost::default()
        }
    }

    #[test]
    fn each_limit_is_exceeded_only_by_its_own_figure() {
        assert_eq!(LIMITS.exceeded_by(&at_the_limits()), [""; 0]);
        for (cost, clause) in [
            (Cost { errors: 3, ..at_the_limits() }, "had 3 errors in 90 requests, above 2"),
            (Cost { p99_ms: Some(50.5), ..at_the_limits() }, "had a p99 of 50.5 ms, above 50ms"),
            (
                Cost { steady_after_seconds: Some(5.1), ..at_the_limits() },
                "was steady after 5.1 s (waits), not within 5s",
            ),
            (
                Cost { steady_after_seconds: None, ..at_the_limits() },
                "was not steady before the next action or the end (waits)",
            ),
            (Cost::default(), "had no request by which to judge its limits; raise --rate"),
        ] {
            assert_eq!(LIMITS.exceeded_by(&cost), [clause]);
            assert_eq!(ActionLimits::default().exceeded_by(&cost), [""; 0]);
        }
    }

    #[test]
    fn commands_of_one_time_have_the_strictest_limits() {
        let other = ActionLimits { errors_max: Some(0), p99_max: Some(Duration::MAX), steady_within: None };
        assert_eq!(LIMITS.and(other), ActionLimits { errors_max: Some(0), ..LIMITS });
    }
}
