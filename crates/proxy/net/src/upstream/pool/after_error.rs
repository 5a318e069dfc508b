//! Connections whose last exchange may have been an error for the backend: an exception, or a large body left unread.
//!
//! uvicorn closes its connection after the first, and gunicorn after the second. Neither says so in the response.
//! A request that crosses such a close is lost, so these connections go to requests that can be sent again. Those requests
//! take them first, and so many errors cost few dials.

use std::time::Duration;

use super::{NodePool, UpstreamPools};
use crate::upstream::connection::{ConnectionLease, IdleConnection};

/// A connection that is still open this long after an error is as good as any other.
const CLOSING_TIME: Duration = Duration::from_secs(1);
/// With this many open connections after errors, the backend evidently keeps them. Any request takes the oldest one.
const DOUBTED_CONNECTIONS_MAX: usize = 32;

/// Whether a request can be sent again, if its connection closes without a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resend {
    /// The request is idempotent, and its whole body is kept.
    Possible,
    /// The request would fail.
    Impossible,
}

impl UpstreamPools {
    /// [`Self::pooled`] for a node that has such connections.
    #[inline(never)]
    pub(super) fn pooled_among_errors(&self, node: &NodePool, resend: Resend) -> Option<ConnectionLease> {
        let now = self.last_request.get();
        let mut doubted = node.idle_after_error.borrow_mut();
        loop {
            let is_proven = doubted.front().is_some_and(|oldest| oldest.is_older_than(CLOSING_TIME, now));
            let next = match resend {
                Resend::Possible => doubted.pop_back(),
                Resend::Impossible if is_proven || doubted.len() >= DOUBTED_CONNECTIONS_MAX => {
                    doubted.pop_front()
                }
                Resend::Impossible => None,
            };
            let Some(mut idle) = next else { break };
            if idle.is_fresh(now, self.limits.idle_timeout) && idle.is_quiet() {
                return Some(idle.into_lease(true));
            }
        }
        let lease = self.pooled_after_success(node);
        if lease.is_none() && node.lacks_room_for_dial() {
            drop(doubted.pop_front());
        }
        lease
    }
}

impl NodePool {
    /// [`Self::put_back`] for such a connection.
    pub(in crate::upstream) fn put_back_after_error(&self, connection: IdleConnection) {
        let mut doubted = self.idle_after_error.borrow_mut();
        if self.idle.borrow().len() + doubted.len() >= self.limits.idle_per_node_max {
            return;
        }
        doubted.push_back(connection);
        // The woken request takes the connection, or closes it to make room for its dial.
        if self.requests_without_dial() > 0 {
            self.changed.notify_one();
        }
    }

    fn lacks_room_for_dial(&self) -> bool {
        self.connections.get() + self.connecting() >= self.limits.connections_per_node_max
    }
}
