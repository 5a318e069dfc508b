//! Decides which requests to a storage node or a companion share a connection.
//!
//! Requests that share a connection also share their system calls. The others keep a connection of HTTP/1.1 to themselves.
//!
//! *Invariant.* A multiplexed request can be sent again, so a lost connection fails none that has no response yet.

/// Above this size, a body costs less on a connection of its own, where it also delays no other request.
pub(crate) const SMALL_BODY_BYTES: u64 = 32 << 10;
/// A response counts at most this much, so that one huge value ends multiplexing only for a few requests.
const COUNTED_BYTES_MAX: u64 = 32 * SMALL_BODY_BYTES;
/// The mean follows about this many responses.
const MEAN_RESPONSES: u64 = 32;

/// A shared connection to a backend. Writes have their own, which can be reset without breaking off a long response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lane {
    /// For reads without a body.
    Reads,
    /// For small writes with a request id.
    Writes,
}

/// What the rule needs to know about one attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LaneFacts {
    /// The method is safe.
    pub is_read: bool,
    /// The backend recognises a second copy of the request.
    pub has_request_id: bool,
    /// The length of the request's body. `None`: it is unknown, or the body cannot be sent again.
    pub body_bytes: Option<u64>,
    /// The attempt opens a tunnel, takes a detour, follows a broken connection, or counts against an operator's limit.
    pub needs_own_connection: bool,
    /// Number of this worker's other open requests at the backend.
    pub other_requests: u32,
}

/// The mean size of a backend's recent responses to reads. The size of the next one is unknown until it arrives.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ResponseSizes {
    /// [`MEAN_RESPONSES`] times the mean.
    sum: u64,
}

impl ResponseSizes {
    /// The sizes after one more response. A response of unknown length may be long.
    #[must_use]
    pub fn with(self, bytes: Option<u64>) -> Self {
        let bytes = bytes.map_or(2 * SMALL_BODY_BYTES, |bytes| bytes.min(COUNTED_BYTES_MAX));
        Self { sum: self.sum - self.sum / MEAN_RESPONSES + bytes }
    }

    fn are_small(self) -> bool {
        self.sum < MEAN_RESPONSES * SMALL_BODY_BYTES
    }
}

/// The lane of an attempt. `None`: it takes HTTP/1.1.
#[must_use]
#[inline]
pub fn lane(facts: LaneFacts, responses: ResponseSizes) -> Option<Lane> {
    // A request that is alone has no system call to share.
    if facts.needs_own_connection || facts.other_requests == 0 {
        return None;
    }
    let body_bytes = facts.body_bytes?;
    if facts.is_read {
        return (body_bytes == 0 && responses.are_small()).then_some(Lane::Reads);
    }
    (facts.has_request_id && body_bytes <= SMALL_BODY_BYTES).then_some(Lane::Writes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const READ: LaneFacts = LaneFacts {
        is_read: true,
        has_request_id: false,
        body_bytes: Some(0),
        needs_own_connection: false,
        other_requests: 1,
    };
    const WRITE: LaneFacts =
        LaneFacts { is_read: false, has_request_id: true, body_bytes: Some(1_024), ..READ };

    #[test]
    fn only_small_repeatable_requests_among_others_are_multiplexed() {
        let lane = |facts| lane(facts, ResponseSizes::default());
        assert_eq!(lane(READ), Some(Lane::Reads));
        assert_eq!(lane(WRITE), Some(Lane::Writes));
        assert_eq!(lane(LaneFacts { body_bytes: Some(1), ..READ }), None);
        assert_eq!(lane(LaneFacts { has_request_id: false, ..WRITE }), None);
        assert_eq!(lane(LaneFacts { body_bytes: Some(SMALL_BODY_BYTES + 1), ..WRITE }), None);
        for facts in [READ, WRITE] {
            assert_eq!(lane(LaneFacts { body_bytes: None, ..facts }), None);
            assert_eq!(lane(LaneFacts { other_requests: 0, ..facts }), None);
            assert_eq!(lane(LaneFacts { needs_own_connection: true, ..facts }), None);
        }
    }

    #[test]
    fn reads_take_http1_while_responses_are_large() {
        let after = |sizes: ResponseSizes, count, bytes| (0..count).fold(sizes, |sizes, _| sizes.with(bytes));
        for bytes in [Some(100_000), Some(u64::MAX), None] {
            let large = after(ResponseSizes::default(), 1_000, bytes);
            assert_eq!(lane(READ, large), None, "{bytes:?}");
            assert_eq!(lane(WRITE, large), Some(Lane::Writes));
            assert_eq!(lane(READ, after(large, 128, Some(1_024))), Some(Lane::Reads), "{bytes:?}");
        }
        let after_one_huge = ResponseSizes::default().with(Some(u64::MAX));
        assert_eq!(lane(READ, after_one_huge), None);
        assert_eq!(lane(READ, after(after_one_huge, 2, Some(1_024))), Some(Lane::Reads));
    }
}
