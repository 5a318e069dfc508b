//! Which connection a health check uses. Opening and closing a connection is most of a check's cost.
//!
//! - A kept connection does not show that the backend serves others: it may hold the only thread that does not hang. So it
//!   is renewed regularly, and whenever a request to the backend has had no response.
//! - An idle connection can occupy a thread of the backend. So a connection is kept only if the backend has responded on
//!   it while another one was open. Checks then never occupy the last thread, however many proxies there are.
//! - A missing response counts only on a [single](CheckConnection::Single) connection.

use std::time::Duration;

use ringway_reason::failure::BackendError;

use super::checks::random_part;

/// Longest time for a check that keeps its connection. A backend with one thread is blocked for this long.
pub const KEPT_CHECK_TIMEOUT: Duration = Duration::from_millis(250);
/// Smaller pools keep no connections. Their checks cost little, and find a closed listener sooner.
pub const KEEPING_BACKENDS_MIN: usize = 32;
/// The first check after this time renews a kept connection.
pub(super) const RENEWAL_PERIOD: Duration = Duration::from_secs(60);
/// Pause after a connection could not be kept.
const BACKOFF: Duration = Duration::from_secs(60);

/// The connection of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckConnection {
    /// A new one, for this check alone. The kept one is closed before.
    Single,
    /// A new one, which is [renewed](Self::Renewed) at once.
    First,
    /// The kept one.
    Kept,
    /// A new one, which replaces the kept one after the response.
    Renewed,
}

/// How a check has ended that was to keep its connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeptCheckOutcome {
    /// The backend has passed, and the connection can take another request.
    Kept,
    /// The status has given this result, and the connection is closed.
    Closed(Result<(), BackendError>),
    /// The connection has failed, or [`KEPT_CHECK_TIMEOUT`] has passed.
    NoResponse,
}

/// Chooses the connections for the checks of one backend.
#[derive(Debug, Default)]
pub struct ConnectionReuse {
    /// `None`: no connection is kept.
    renewal_due: Option<Duration>,
    backoff_until: Duration,
    lost_attempts: u64,
}

impl ConnectionReuse {
    /// Takes the number of attempts at the backend that have ended without a response, or `None` while one is open. Call
    /// this before each check.
    pub fn handle_lost_attempts(&mut self, total: Option<u64>) {
        if total != Some(self.lost_attempts) {
            self.renewal_due = self.renewal_due.map(|_| Duration::ZERO);
        }
        self.lost_attempts = total.unwrap_or(self.lost_attempts);
    }

    /// Begins a check. `may_keep` comes from [`BackendPlane::may_keep_connection`](super::BackendPlane::may_keep_connection).
    pub fn begin(&mut self, now: Duration, may_keep: bool, random: u64) -> CheckConnection {
        let (connection, renewal_due) = match self.renewal_due {
            _ if !may_keep || now < self.backoff_until => (CheckConnection::Single, None),
            // A shorter first period spreads the renewals of a pool evenly.
            None => (CheckConnection::First, Some(now + random_part(RENEWAL_PERIOD, random))),
            Some(due) if now < due => (CheckConnection::Kept, Some(due)),
            Some(_) => (CheckConnection::Renewed, Some(now + RENEWAL_PERIOD)),
        };
        self.renewal_due = renewal_due;
        connection
    }

    /// The result of a check that was to keep its connection. `None`: repeat the check on a single connection.
    pub fn end(&mut self, now: Duration, outcome: KeptCheckOutcome) -> Option<Result<(), BackendError>> {
        let result = match outcome {
            KeptCheckOutcome::Kept => return Some(Ok(())),
            KeptCheckOutcome::Closed(result) => Some(result),
            KeptCheckOutcome::NoResponse => None,
        };
        (self.renewal_due, self.backoff_until) = (None, now + BACKOFF);
        result
    }
}
