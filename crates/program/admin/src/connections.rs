//! The limit on the connections of an admin listener.
//!
//! Pages and monitoring keep their connections open between two requests. At the limit, a new connection takes the
//! place of the one that has waited longest for a request. So probes get an answer, however many pages are open.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hyper::header::{CONNECTION, HeaderValue};
use prometheus::IntCounter;
use tokio::sync::Notify;

use super::answer::AdminResponse;

/// Largest number of connections of each listener at the same time. Further connections wait in the listen queue while
/// every connection has a request in progress.
const CONNECTIONS_MAX: usize = 64;
/// How long a connection may take to close for a new one. After that, another idle one is closed, too. If there was no
/// idle one, the next search is this much later.
const CLOSING_TIME: Duration = Duration::from_millis(100);
/// After a restart, connections stay alive for this long, because a command sends several requests on one.
const KEEP_ALIVE_AFTER_RESTART: Duration = Duration::from_secs(1);

/// The open connections of one listener.
pub(super) struct AdminConnections {
    places: Mutex<Places>,
    /// Notified when a connection has ended.
    ended: Notify,
    /// Counts the connections that were closed because of the limit.
    closed: IntCounter,
}

#[derive(Default)]
struct Places {
    open: usize,
    /// The connections without a request, in the order in which they became idle. A notification closes one.
    idle: BTreeMap<u64, Arc<Notify>>,
    next_turn: u64,
    /// Each response closes its connection.
    is_draining: bool,
}

/// One open connection. Dropping this value frees its place.
pub(super) struct AdminPlace {
    connections: Arc<AdminConnections>,
    /// The connection's position in [`Places::idle`].
    turn: AtomicU64,
    closing: Arc<Notify>,
}

impl AdminConnections {
    /// Creates the count of a listener without connections.
    pub(super) fn new(closed: IntCounter) -> Arc<Self> {
        Arc::new(Self { places: Mutex::default(), ended: Notify::new(), closed })
    }

    /// Takes a place for a new connection. At the limit, closes the connection that has been idle for longest.
    pub(super) async fn enter(self: &Arc<Self>) -> AdminPlace {
        loop {
            let ended = self.ended.notified();
            {
                let mut places = self.places();
                if places.open < CONNECTIONS_MAX {
                    places.open += 1;
                    let (turn, closing) = (AtomicU64::default(), Arc::default());
                    let place = AdminPlace { connections: Arc::clone(self), turn, closing };
                    place.wait_for_request(&mut places);
                    return place;
                }
                if let Some((_, closing)) = places.idle.pop_first() {
                    closing.notify_one();
                    self.closed.inc();
                }
            }
            // After a timeout, the loop looks for another idle connection.
            let _ = tokio::time::timeout(CLOSING_TIME, ended).await;
        }
    }

    /// Waits until all connections have ended, after a response or by their idle timeout.
    pub(super) async fn drain(&self) {
        loop {
            let ended = self.ended.notified();
            if self.places().open == 0 {
                return;
            }
            if tokio::time::timeout(KEEP_ALIVE_AFTER_RESTART, ended).await.is_err() {
                self.places().is_draining = true;
            }
        }
    }

    fn places(&self) -> MutexGuard<'_, Places> {
        self.places.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl AdminPlace {
    /// Completes when this connection must make room for a new one.
    pub(super) async fn closing(&self) {
        self.closing.notified().await;
    }

    /// Waits for the response to a request. At the limit, the response also closes the connection.
    pub(super) async fn answer(&self, response: impl Future<Output = AdminResponse>) -> AdminResponse {
        self.connections.places().idle.remove(&self.turn.load(Ordering::Relaxed));
        let mut response = response.await;
        let mut places = self.connections.places();
        if places.open >= CONNECTIONS_MAX || places.is_draining {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            self.connections.closed.inc();
        }
        self.wait_for_request(&mut places);
        response
    }

    fn wait_for_request(&self, places: &mut Places) {
        self.turn.store(places.next_turn, Ordering::Relaxed);
        places.idle.insert(places.next_turn, Arc::clone(&self.closing));
        places.next_turn += 1;
    }
}

impl Drop for AdminPlace {
    fn drop(&mut self) {
        let mut places = self.connections.places();
        places.idle.remove(&self.turn.load(Ordering::Relaxed));
        places.open -= 1;
        self.connections.ended.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn new_admin_connection_beyond_the_limit_replaces_the_longest_idle_one() {
        let closed = IntCounter::new("closed", "Closed connections.").unwrap();
        let connections = AdminConnections::new(closed.clone());
        let busy = connections.enter().await;
        let mut idle = Vec::new();
        for _ in 1..CONNECTIONS_MAX {
            idle.push(connections.enter().await);
        }
        assert_eq!(closed.get(), 0);
        let mut request = std::pin::pin!(busy.answer(std::future::pending()));
        assert!(tokio::time::timeout(Duration::ZERO, request.as_mut()).await.is_err());
        // This connection is now the one that became idle last.
        let response = idle[0].answer(async { super::super::answer::text(hyper::StatusCode::OK, "") }).await;
        assert_eq!((&response.headers()[CONNECTION], closed.get()), (&HeaderValue::from_static("close"), 1));

        let entering = tokio::spawn({
            let connections = Arc::clone(&connections);
            async move { connections.enter().await }
        });
        idle[1].closing().await;
        assert!(!entering.is_finished(), "the old connection still has its place");
        drop(idle.remove(1));
        entering.await.unwrap();
        assert!(closed.get() >= 2);
    }
}
