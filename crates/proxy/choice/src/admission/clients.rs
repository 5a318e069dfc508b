//! Counts the clients that a router gains.
//!
//! A client that waits for each response sends its next request after one. So a request counts as a *new client* only if
//! no recent response is left for it. Clients that wait are counted once, however their requests move between the nodes. A
//! flood brings new clients all the time.
//!
//! A router that lacks CPU time takes a burst of clients little by little, which looks like a flood. So it does not count
//! them, and the nodes' controls [wait for clients to leave](super::AdmissionControl::record_delayed_client).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A response that no request has followed for this long belongs to a client that has gone.
const RETURN_TIME: Duration = Duration::from_millis(250);

/// The new clients of all workers. Clones are handles of the same count.
#[derive(Debug, Clone, Default)]
pub struct RouterClients(Arc<AtomicU64>);

/// One worker's part. It writes the shared count only at a new peak of its open requests.
#[derive(Debug)]
pub struct WorkerClients {
    router: RouterClients,
    /// The responses that no request has followed yet, and their least number since `period_began`.
    spare: u32,
    spare_min: u32,
    period_began: Duration,
}

impl WorkerClients {
    /// A worker without requests.
    #[must_use]
    pub fn new(router: RouterClients) -> Self {
        Self { router, spare: 0, spare_min: 0, period_began: Duration::ZERO }
    }

    /// Records a request before its first attempt, whether it is admitted or not. `is_delayed` says whether the request
    /// may have waited for this router. Returns whether it is a new client that was not counted for that reason.
    #[inline]
    pub fn record_request(&mut self, is_delayed: impl FnOnce() -> bool) -> bool {
        if self.spare == 0 {
            let is_delayed = is_delayed();
            if !is_delayed {
                self.router.0.fetch_add(1, Ordering::Relaxed);
            }
            return is_delayed;
        }
        self.spare -= 1;
        self.spare_min = self.spare_min.min(self.spare);
        false
    }

    /// Records that a node has served a request.
    #[inline]
    pub fn record_response(&mut self, now: Duration) {
        if now >= self.period_began + RETURN_TIME {
            self.spare -= self.spare_min;
            self.spare_min = self.spare;
            self.period_began = now;
        }
        self.spare += 1;
    }

    /// The new clients of all workers so far.
    #[must_use]
    pub fn of_router(&self) -> u64 {
        self.router.0.load(Ordering::Relaxed)
    }
}
