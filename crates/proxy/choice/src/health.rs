//! What a process has learned about one backend from its own requests.
//!
//! The map's [`Health`](ringway_topology::Health) comes from checks and gossip. This record has the rest: whether the
//! backend keeps failing, and which way leads to it. All workers share one record, so they route a key alike.

use std::time::Duration;

use crate::bypass::Bypass;
use crate::outlier::{OutlierDetector, OutlierOptions};

/// How long after a response a node that looks dead gets all requests for its partitions.
const RESPONDING_TIME: Duration = Duration::from_secs(1);
/// [`Absence::asked_at`] moves in steps of this length, so that most requests change no record.
const ASKED_AT_STEP: Duration = Duration::from_millis(250);

/// The record of one backend. The default describes a healthy one.
///
/// *Invariant*: error responses for one key alone eject no backend, unless another backend serves that key. Their cause
/// may be the key's data or its user, and an ejection would move all other keys. Only a success ends an ejection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct BackendHealth {
    outlier: OutlierDetector,
    /// `None` after a success.
    last_failure: Option<Failure>,
    /// Until when the node gets all its requests although it looks dead.
    responds_until: Option<Duration>,
    /// Set while requests wait for the backend's return. `None` after a success.
    absence: Option<Absence>,
    /// The time in which other nodes forward the requests for this node.
    pub bypass: Bypass,
    /// The last request that the node should have forwarded has failed.
    pub has_failed_detour: bool,
    /// The node has named a primary that this router did not know.
    pub knows_other_nodes: bool,
}

/// The time in which requests have found a backend unavailable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Absence {
    since: Duration,
    asked_at: Duration,
}

/// How an attempt has failed. A `key` is the hash of the request's key, or `None` for a request without one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// The request got no connection, or a stream has lost its connection.
    Connection,
    /// The request has reached the backend, and has got no response.
    Silence(Silence),
    /// The response has an error status.
    ErrorStatus {
        /// The request's key.
        key: Option<u64>,
    },
    /// The response has broken off in its body.
    BrokenBody {
        /// The request's key.
        key: Option<u64>,
    },
}

/// A hash of the only page for which a backend is silent. `None`: several pages.
pub type Silence = Option<u32>;

impl BackendHealth {
    /// Whether the backend is ejected, and since when it fails.
    #[inline]
    #[must_use]
    pub fn outlier(&self) -> &OutlierDetector {
        &self.outlier
    }

    /// `None` unless the last attempt has reached the backend, and has brought no response.
    #[must_use]
    pub fn silence(&self) -> Option<Silence> {
        match self.last_failure {
            Some(Failure::Silence(page)) => Some(page),
            _ => None,
        }
    }

    /// Whether the node has just responded although it looks dead.
    #[must_use]
    pub fn is_responding(&self, now: Duration) -> bool {
        self.responds_until.is_some_and(|until| now < until)
    }

    /// Records that a request goes to the backend. Returns whether that request is the probe after an ejection.
    pub fn begin_attempt(&mut self, now: Duration) -> bool {
        let before = self.outlier;
        self.outlier.chosen(now);
        self.outlier != before
    }

    /// [`OutlierDetector::end_probe`].
    pub fn end_probe(&mut self, began_at: Duration) {
        self.outlier.end_probe(began_at);
    }

    /// Records a response without an error.
    pub fn record_success(&mut self) {
        self.last_failure = None;
        self.absence = None;
        self.outlier.succeeded();
    }

    /// Records that a request finds the backend unavailable. Returns how much longer the request may wait for it.
    ///
    /// All requests of one outage share `wait_max`, so a backend that stays down does not fill the proxy with waiting
    /// requests. After `wait_max` without a request, the backend may have been up meanwhile, and a new outage begins.
    pub fn await_return(&mut self, now: Duration, wait_max: Duration) -> Duration {
        let is_current = |absence: &Absence| now <= absence.asked_at + ASKED_AT_STEP + wait_max;
        let mut absence = self.absence.filter(is_current).unwrap_or(Absence { since: now, asked_at: now });
        if now >= absence.asked_at + ASKED_AT_STEP {
            absence.asked_at = now;
        }
        self.absence = Some(absence);
        (absence.since + wait_max).saturating_sub(now)
    }

    /// Records a good head whose body is still to come. After a broken body, only [`Self::record_whole_body`] is a success.
    pub fn record_good_head(&mut self) {
        if !self.has_broken_body() {
            self.record_success();
        }
    }

    /// Records that a body has ended without a fault of the backend.
    pub fn record_whole_body(&mut self) {
        if self.has_broken_body() {
            self.record_success();
        }
    }

    /// Records a failure. Returns whether it ejects the backend.
    pub fn record_failure(&mut self, failure: Failure, now: Duration, options: &OutlierOptions) -> bool {
        let previous = self.last_failure;
        self.last_failure = Some(match (previous, failure) {
            (Some(Failure::Silence(known)), Failure::Silence(page)) if known != page => {
                Failure::Silence(None)
            }
            _ => failure,
        });
        let Some(key) = failure.key() else { return self.outlier.failed(now, options) };
        if previous.and_then(Failure::key) == Some(key) {
            if !self.outlier.is_counting() {
                // Another key may succeed, so the next probe comes soon.
                let options = OutlierOptions { ejection_max: options.ejection_min, ..*options };
                self.outlier.failed(now, &options);
            }
            return false;
        }
        let options = OutlierOptions { failures: options.failures.max(2), ..*options };
        self.outlier.failed(now, &options)
    }

    /// Records that another backend has served a request that this one has failed. So its key was not the cause.
    pub fn record_success_elsewhere(&mut self, key: Option<u64>) {
        if self.last_failure == Some(Failure::ErrorStatus { key }) {
            self.last_failure = Some(Failure::ErrorStatus { key: None });
        }
    }

    /// Records the result of a request that the node got although it looked dead.
    pub fn record_try_though_dead(&mut self, now: Duration, has_responded: bool) {
        if !has_responded {
            self.responds_until = None;
        } else if !self.is_responding(now + RESPONDING_TIME * 7 / 8) {
            // Most responses change nothing, and so take no lock.
            self.responds_until = Some(now + RESPONDING_TIME);
        }
    }

    fn has_broken_body(&self) -> bool {
        matches!(self.last_failure, Some(Failure::BrokenBody { .. }))
    }
}

impl Failure {
    /// The key that may be the cause.
    fn key(self) -> Option<u64> {
        match self {
            Self::ErrorStatus { key } | Self::BrokenBody { key } => key,
            Self::Connection | Self::Silence(_) => None,
        }
    }
}

#[cfg(test)]
mod tests;
