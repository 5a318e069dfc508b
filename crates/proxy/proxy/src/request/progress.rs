//! How far a request got.

use std::fmt::Write as _;
use std::rc::Rc;

use ringway_choice::{Delivery, PickReason, Reason};
use ringway_dispatch::Node;
use ringway_topology::{Epoch, Partition};
use tokio::time::Instant;

/// How far a request got: for its response, the log and the metrics. It begins before the request has a pool.
#[derive(Debug, Clone)]
pub(crate) struct RequestProgress {
    /// When the request had arrived.
    pub(crate) started: Instant,
    /// The hash of the key. 0 until the key is known.
    pub(crate) hash: u64,
    /// The partition of the key, once it is known.
    pub(crate) partition: Option<Partition>,
    /// The request has no key and needs none: any node may respond.
    pub(crate) is_keyless: bool,
    /// Another router sent the request, because it does not reach the primary.
    pub(crate) is_forwarded: bool,
    /// Number of attempts.
    pub(crate) attempts: u32,
    /// When the last attempt began.
    pub(crate) attempt_started: Instant,
    /// The epoch of the last attempt.
    pub(crate) epoch: Epoch,
    /// The node of the last attempt.
    pub(crate) node: Option<Rc<Node>>,
    /// Why this node was chosen.
    pub(crate) pick_reason: Option<PickReason>,
    /// Why the latest repeat was necessary.
    pub(crate) repeat_cause: Option<Reason>,
    /// Whether a copy of the request may have taken effect.
    pub(crate) delivery: Delivery,
    /// The node of the last attempt keeps to the contract of `claimed` ownership.
    pub(crate) is_claimed: bool,
    /// The request has waited for a hold, a queue or a retry, so its client may have left.
    pub(crate) has_waited: bool,
    /// The request had to be sent again and was no longer whole in memory.
    pub(crate) is_body_unavailable: bool,
    /// The retry budget did not allow a repeat.
    pub(crate) is_retry_denied: bool,
    /// When the last hold began.
    pub(crate) held_since: Option<Instant>,
    /// The time that the request has waited in the queues of backends, in microseconds.
    pub(crate) queued_micros: u32,
}

impl RequestProgress {
    /// A request that has just arrived.
    #[inline]
    pub(crate) fn new(started: Instant) -> Self {
        Self {
            started,
            hash: 0,
            partition: None,
            is_keyless: false,
            is_forwarded: false,
            attempts: 0,
            attempt_started: started,
            epoch: Epoch::DERIVED,
            node: None,
            pick_reason: None,
            repeat_cause: None,
            delivery: Delivery::NotSent,
            is_claimed: false,
            has_waited: false,
            is_body_unavailable: false,
            is_retry_denied: false,
            held_since: None,
            queued_micros: 0,
        }
    }

    /// Whether a storage node has got a write, and has not reported its outcome.
    #[inline]
    pub(crate) fn is_outcome_unknown(&self) -> bool {
        self.delivery == Delivery::MaybeApplied && self.is_claimed
    }

    /// The hash of the key, unless the request has none.
    pub(crate) fn key_hash(&self) -> Option<u64> {
        (!self.is_keyless).then_some(self.hash)
    }

    /// The epoch that was last sent to a node.
    pub(crate) fn sent_epoch(&self) -> Option<Epoch> {
        (self.attempts > 0).then_some(self.epoch)
    }

    /// The routing decision in words.
    #[cold]
    pub(crate) fn explain(&self, route: Option<&str>, pool: Option<&str>) -> String {
        let mut text = String::with_capacity(160);
        let _ = write!(text, "route {}; ", route.unwrap_or("none"));
        if let Some(pool) = pool {
            let _ = write!(text, "pool {pool}; ");
        }
        let _ = match self.is_keyless {
            true => write!(text, "no key, so any backend"),
            false => write!(text, "hash {:016x}", self.hash),
        };
        if let Some(partition) = self.partition {
            let _ = write!(text, "; partition {partition} at epoch {}", self.epoch);
        }
        if let (Some(node), Some(reason)) = (&self.node, self.pick_reason) {
            let _ = write!(text, "; sent to {} at {}: {}", node.id, node.addr, reason.words());
        }
        let _ = write!(text, "; attempts {}", self.attempts);
        if let Some(cause) = self.repeat_cause {
            let _ = write!(text, ", the last because of {cause}");
        }
        if let Some(since) = self.held_since {
            let _ = write!(text, "; held for {} ms", since.elapsed().as_millis());
        }
        if self.queued_micros > 0 {
            let _ = write!(text, "; queued for {} ms", self.queued_micros / 1_000);
        }
        if self.is_retry_denied {
            text.push_str("; retry denied by the budget");
        }
        if self.is_outcome_unknown() {
            text.push_str("; the outcome of the write is unknown");
        }
        text
    }

    /// A text for people that is added to an error's reason.
    pub(crate) fn detail(&self) -> Option<&'static str> {
        match self {
            Self { is_retry_denied: true, .. } => Some("a retry was due and the retry budget denied it"),
            Self { is_body_unavailable: true, .. } => {
                Some("the request could not be repeated: its body was not fully buffered")
            }
            _ if self.is_outcome_unknown() => {
                Some("the write's outcome is unknown: read the key to see whether it took effect")
            }
            _ => None,
        }
    }
}
