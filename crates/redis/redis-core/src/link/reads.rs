//! What links do for clients that cache, and for reads from replicas.

use std::time::Duration;

use ringway_reason::Reason;
use ringway_resp::cluster::Redirect;
use ringway_resp::reply::Reply;
use ringway_resp::write;

use super::greeting::Tracking;
use super::{Conditions, Link, Output, Purpose, Recipient};
use crate::probe::is_forbidden;
use crate::replicas::LEASE_TIME;

/// A connection that tracks keys gets a command at least this often, so that its silence means something.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// Invalidations may be stuck on a connection that has owed a reply for this long.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// A connection whose server tracks no keys ends after this time, so that the next one asks again.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

impl<R: Recipient> Link<R> {
    /// Whether the driver must call [`Self::follow`] between reading bytes and passing their replies on. A reply counts only
    /// within its replica's lease, and must not stay in a cache if its server tracks no keys.
    #[inline]
    #[must_use]
    pub fn checks_replies(&self) -> bool {
        self.purpose == Purpose::ReplicaReads
            || self.connection().is_some_and(|it| it.tracking == Tracking::Missing)
    }

    /// Whether a replica has replied with an error that its primary may not have. The driver must end the connection.
    #[must_use]
    pub fn is_fault_of_replica(&self, reply: Reply<'_>) -> bool {
        let is_fault = || {
            reply.is_server_error()
                || reply.is_refusal_of_replica()
                || is_forbidden(reply)
                || Redirect::of(reply).is_some()
        };
        self.purpose == Purpose::ReplicaReads && is_fault()
    }

    /// Whether the driver must show each reply to [`Self::needs_primary`].
    #[must_use]
    pub fn doubts_missing_keys(&self) -> bool {
        self.connection().is_some_and(|it| it.hides_moved_keys)
    }

    /// Whether the primary must repeat the first read, because the replica may lack a key that has moved to another
    /// server. A move can begin and end between two looks at the primary, so no lease rules that out.
    #[must_use]
    pub fn needs_primary(&self, reply: Reply<'_>) -> bool {
        let is_transaction = self.waiters().next().is_some_and(|first| first.sending.dropped_replies > 0);
        let may_lack_key = reply.may_mean_missing_key()
            || (is_transaction && reply.items().any(Reply::may_mean_missing_key));
        self.doubts_missing_keys() && may_lack_key
    }

    /// Empties the caches if invalidations may be missing. `has_progressed`: bytes have come or gone since the last call.
    pub(super) fn guard_caches(&mut self, now: Duration, has_progressed: bool) {
        let Some(connection) = &mut self.connection else { return };
        match connection.greeted.tracking {
            Tracking::Off => {}
            Tracking::Missing => {
                self.outputs.extend(has_progressed.then_some(Output::InvalidateAll));
                if now >= connection.pinged_at + RETRY_INTERVAL {
                    self.queue.close_after_queued();
                }
            }
            Tracking::On => {
                let is_silent = now >= connection.silent_since + SILENCE_MAX;
                if !std::mem::replace(&mut connection.is_silent, is_silent) && is_silent {
                    self.outputs.push_back(Output::InvalidateAll);
                }
                if now >= connection.pinged_at + PING_INTERVAL && self.queue.waiters().next().is_none() {
                    connection.pinged_at = now;
                    // Unlike `PING`, no user can be forbidden to send this.
                    self.queue.push_for_connection(&write::command(["HELLO"]));
                }
            }
        }
    }

    /// Gives a replica up when its lease has ended, or when it is silent. No read waits for it to return.
    pub(super) fn follow_lease(&mut self, conditions: &Conditions<'_>) {
        let has_lease = conditions.server.is_some_and(|replica| replica.has_lease(conditions.now));
        let conditions = Conditions { reply_time_max: LEASE_TIME, ..*conditions };
        if !has_lease || self.check_connection(&conditions).is_some() || self.queue.is_closing() {
            self.end(Reason::Superseded);
        }
    }

    /// Ends the connection to a replica, and gives all its reads to the primary.
    pub(super) fn fall_back(&mut self) {
        self.connection = None;
        for (waiter, command) in self.queue.take_all() {
            self.outputs.extend(waiter.recipient.map(|it| Output::FallBack(it, waiter.sending, command)));
        }
    }
}
