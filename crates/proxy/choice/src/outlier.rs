//! Outlier detection: nodes that keep failing get no `any` reads and no requests without a key for a while. An ordinary
//! server that only fails gets no other requests either.

use std::time::Duration;

use crate::pick::DEAD_PERCENT_MAX;

/// When a node is ejected (see [`OutlierDetector`]), and for how long.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OutlierOptions {
    /// Number of consecutive failures after which a node is ejected. Range 1 – 1,000; default 5 (Envoy's).
    pub failures: u32,
    /// Length of the first ejection; every further one lasts twice as long. Range 10 ms – 1 h; default 1 s (linkerd's).
    pub ejection_min: Duration,
    /// Length of the longest ejection. Range `ejection_min` – 24 h; default 60 s.
    pub ejection_max: Duration,
    /// If more than this percentage of the nodes look dead at once, their health is ignored and dead owners are
    /// tried, too: see [`crate::HealthView::judge`]. Range 0 – 100, where 100 means that health is ignored only if
    /// all nodes look dead; default 30.
    pub dead_percent_max: u32,
}

impl Default for OutlierOptions {
    fn default() -> Self {
        Self {
            failures: 5,
            ejection_min: Duration::from_secs(1),
            ejection_max: Duration::from_secs(60),
            dead_percent_max: DEAD_PERCENT_MAX,
        }
    }
}

/// The failures of one node, as one process sees them.
///
/// The node's failures are counted until it is ejected. When the ejection is over, one request is the probe: its
/// success resets the count, and its failure ejects the node for twice as long. An ejection affects `any` reads and
/// requests without a key. Other requests go to the partition's owners in their order, unless an ordinary server
/// [is spared](Self::is_spared).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct OutlierDetector {
    state: EjectionState,
    /// Number of ejections since the last successful probe.
    ejections: u32,
    /// The time of the first failure since the last success.
    failing_since: Option<Duration>,
}

/// How long an ejected server must have answered nothing before it is spared. The next owner of a key may lack the
/// client's session, so a few failures must not move clients.
pub const SPARED_AFTER: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EjectionState {
    Counting {
        failures: u32,
    },
    Ejected {
        until: Duration,
    },
    Probing {
        since: Duration,
    },
    /// The ejection is over, and the last probe has brought no result.
    AwaitingProbe,
}

impl Default for EjectionState {
    fn default() -> Self {
        Self::Counting { failures: 0 }
    }
}

/// Time after which a further probe may begin although the last one still waits for its response.
const PROBE_TIME_MAX: Duration = Duration::from_secs(15);

impl OutlierDetector {
    /// Whether an `any` read may be sent to the node at the time `now`.
    #[must_use]
    pub fn admits(&self, now: Duration) -> bool {
        match self.state {
            EjectionState::Counting { .. } | EjectionState::AwaitingProbe => true,
            EjectionState::Ejected { until } => now >= until,
            EjectionState::Probing { since } => now >= since + PROBE_TIME_MAX,
        }
    }

    /// Whether no request may go to the node while another owner answers: it is ejected, and has had no success for
    /// [`SPARED_AFTER`].
    #[must_use]
    #[inline]
    pub fn is_spared(&self, now: Duration) -> bool {
        self.has_failed_for(SPARED_AFTER, now)
    }

    /// Whether the node is ejected, and has had no success for `time`.
    #[inline(always)]
    #[must_use]
    pub fn has_failed_for(&self, time: Duration, now: Duration) -> bool {
        !self.admits(now) && self.failing_since.is_some_and(|since| now >= since + time)
    }

    /// Whether the node is neither ejected nor being probed. [`Self::chosen`] then has no effect.
    #[must_use]
    pub(crate) fn is_counting(&self) -> bool {
        matches!(self.state, EjectionState::Counting { .. })
    }

    /// Records that a request goes to the node. The first request after an ejection is the probe.
    pub fn chosen(&mut self, now: Duration) {
        if !self.is_counting() && self.admits(now) {
            self.state = EjectionState::Probing { since: now };
        }
    }

    /// Records the end of the probe that began at this time. If the probe has brought no result, the next request probes.
    pub fn end_probe(&mut self, began_at: Duration) {
        if self.state == (EjectionState::Probing { since: began_at }) {
            self.state = EjectionState::AwaitingProbe;
        }
    }

    /// Records a response of the node.
    pub fn succeeded(&mut self) {
        self.failing_since = None;
        match self.state {
            EjectionState::Probing { .. } | EjectionState::AwaitingProbe => *self = Self::default(),
            EjectionState::Counting { .. } => self.state = EjectionState::default(),
            // The request was sent before the ejection, so its success proves nothing.
            EjectionState::Ejected { .. } => {}
        }
    }

    /// Records a failure of the node. Returns whether this failure ejects the node.
    pub fn failed(&mut self, now: Duration, options: &OutlierOptions) -> bool {
        self.failing_since.get_or_insert(now);
        let failures = match self.state {
            EjectionState::Counting { failures } => failures + 1,
            EjectionState::Probing { .. } | EjectionState::AwaitingProbe => options.failures,
            EjectionState::Ejected { .. } => return false,
        };
        if failures < options.failures {
            self.state = EjectionState::Counting { failures };
            return false;
        }
        let ejection_time = options.ejection_min.saturating_mul(1 << self.ejections.min(20));
        self.state = EjectionState::Ejected { until: now + ejection_time.min(options.ejection_max) };
        self.ejections = self.ejections.saturating_add(1);
        true
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const OPTIONS: OutlierOptions = OutlierOptions {
        failures: 5,
        ejection_min: Duration::from_secs(1),
        ejection_max: Duration::from_secs(60),
        dead_percent_max: DEAD_PERCENT_MAX,
    };

    fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn ejected_at(now: Duration) -> OutlierDetector {
        let mut node = OutlierDetector::default();
        let ejections = (0..5).filter(|_| node.failed(now, &OPTIONS)).count();
        assert_eq!(ejections, 1, "the fifth failure in a row, and only that");
        node
    }

    #[test]
    fn ejected_node_without_success_for_two_seconds_gets_only_probes() {
        let mut node = ejected_at(s(0));
        assert!(!node.is_spared(s(0)), "it may have answered a moment ago");
        // The first ejection is over after a second. A failed probe begins the next one.
        node.chosen(s(1));
        assert!(!node.is_spared(s(1)) && node.failed(s(2), &OPTIONS));
        assert!(node.is_spared(s(2)) && node.is_spared(s(3)));
        assert!(!node.is_spared(s(4)), "one request tries it again");
        node.chosen(s(4));
        assert!(node.is_spared(s(4)), "and the others do not wait for it");
        node.succeeded();
        assert!(!node.is_spared(s(4)));

        let mut node = ejected_at(s(0));
        node.succeeded();
        assert!(!node.is_spared(s(2)) && !node.failed(s(2), &OPTIONS), "some requests succeed");
        assert!(!node.is_spared(s(3)));
    }

    #[test]
    fn node_is_ejected_after_five_failures_in_a_row() {
        let mut node = OutlierDetector::default();
        for _ in 0..4 {
            assert!(!node.failed(s(0), &OPTIONS));
        }
        node.succeeded();
        assert!(!node.failed(s(0), &OPTIONS));
        assert!(node.admits(s(0)));
        assert!(!ejected_at(s(0)).admits(s(0)));
    }

    #[test]
    fn ejected_node_gets_one_probe_at_a_time_until_a_probe_succeeds() {
        let mut node = ejected_at(s(0));
        assert!(node.admits(s(1)));
        node.chosen(s(1));
        assert!(!node.admits(s(1)), "the probe is under way");
        node.succeeded();
        assert!(node.admits(s(1)));
        assert_eq!(node, OutlierDetector::default());
    }

    #[test]
    fn failed_probe_doubles_the_ejection_time_up_to_the_maximum() {
        let mut node = ejected_at(s(0));
        let mut now = s(1);
        for expected in [2, 4, 8, 16, 32, 60, 60] {
            node.chosen(now);
            assert!(node.failed(now, &OPTIONS));
            assert!(!node.admits(now + s(expected) - Duration::from_millis(1)), "{expected}");
            now += s(expected);
            assert!(node.admits(now), "{expected}");
        }
    }

    #[test]
    fn ejected_node_gets_a_new_probe_if_the_last_one_stays_unanswered() {
        let mut node = ejected_at(s(0));
        node.chosen(s(1));
        assert!(!node.admits(s(2)));
        assert!(node.admits(s(1) + PROBE_TIME_MAX));
    }

    proptest! {
        #[test]
        fn ejected_node_is_admitted_again_after_the_maximum_ejection_time(
            steps in prop::collection::vec((0u64..5_000, 0u8..3), 0..200)
        ) {
            let (mut node, mut now) = (OutlierDetector::default(), Duration::ZERO);
            for (wait, what) in steps {
                now += Duration::from_millis(wait);
                match what {
                    0 => node.chosen(now),
                    1 => node.succeeded(),
                    _ => { let _ = node.failed(now, &OPTIONS); }
                }
                prop_assert!(node.admits(now + OPTIONS.ejection_max));
            }
        }
    }
}
