//! One worker's HTTP/2 connections to one backend.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{Either, select};
use ringway_reason::Reason;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::connection::{self, Connection};
use crate::upstream::{NodePool, UpstreamPools};

/// For this long, a timeout of an opening fails the requests that could not wait for the next timeout. They wait for
/// a tenth of their time, and have the rest for another backend.
const TIMEOUT_MEMORY: Duration = Duration::from_secs(10);

/// Why there is no connection. Nothing of the request was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectError {
    /// The backend has replied in another protocol.
    NotHttp2,
    /// Any other cause.
    Other(Reason),
}

/// Room for one stream. Use it without waiting, because its connection may end.
#[derive(Debug)]
pub struct StreamLease(pub(super) Rc<Connection>);

#[derive(Default)]
struct SharedConnections {
    /// The connections that may take new streams, oldest first.
    open: RefCell<Vec<Rc<Connection>>>,
    /// A task opens a connection for all requests that wait. It outlives those with short deadlines.
    is_opening: Cell<bool>,
    opening_ended: Notify,
    /// The result of the last opening, if it has failed, and its time.
    failure: Cell<Option<(ConnectError, Instant)>>,
    /// Notified when a connection has room again.
    room_freed: Rc<Notify>,
}

impl StreamLease {
    /// Finds room on a connection to the backend, and opens another connection if all are full. `deadline`: when the
    /// request's client gives up.
    ///
    /// # Errors
    /// [`ConnectError`]. The reason is [`Reason::Overloaded`] if no room has become free within `wait_max`.
    pub async fn new(
        pools: &Rc<UpstreamPools>,
        node: &Rc<NodePool>,
        wait_max: Duration,
        deadline: Option<Instant>,
    ) -> Result<Self, ConnectError> {
        let shared = node.shared_connections::<SharedConnections>();
        match shared.lease() {
            Some(lease) => Ok(lease),
            // Boxed: few requests need this future.
            None => Box::pin(timeout(wait_max, shared.lease_new(pools, node, deadline)))
                .await
                .unwrap_or(Err(ConnectError::Other(Reason::Overloaded))),
        }
    }
}

impl SharedConnections {
    fn lease(&self) -> Option<StreamLease> {
        let mut open = self.open.borrow_mut();
        open.retain(|connection| !connection.is_retired());
        open.iter().find(|connection| connection.has_room()).cloned().map(StreamLease)
    }

    #[cold]
    async fn lease_new(
        &self,
        pools: &Rc<UpstreamPools>,
        node: &Rc<NodePool>,
        deadline: Option<Instant>,
    ) -> Result<StreamLease, ConnectError> {
        let short_time =
            deadline.map(|at| at - Instant::now()).filter(|time| *time <= node.limits().connect_timeout);
        loop {
            if !self.is_opening.replace(true) {
                tokio::task::spawn_local(Self::open(Rc::clone(pools), Rc::clone(node)));
            }
            let has_timed_out = self.failure.get().is_some_and(|(error, at)| {
                error == ConnectError::Other(Reason::UpstreamConnectTimeout) && at.elapsed() < TIMEOUT_MEMORY
            });
            match short_time.filter(|_| has_timed_out) {
                Some(time) => _ = timeout(time / 10, self.opening_ended.notified()).await,
                None => self.opening_ended.notified().await,
            }
            match (self.lease(), self.failure.get()) {
                (Some(lease), _) => return Ok(lease),
                (None, Some((failure, _))) => return Err(failure),
                (None, None) => {}
            }
        }
    }

    async fn open(pools: Rc<UpstreamPools>, node: Rc<NodePool>) {
        let shared = node.shared_connections::<Self>();
        // A stream may have ended since this task was spawned.
        let result = if shared.lease().is_some() { Ok(()) } else { shared.make_room(&pools, &node).await };
        shared.failure.set(result.err().map(|error| (error, Instant::now())));
        shared.is_opening.set(false);
        shared.opening_ended.notify_waiters();
    }

    /// Opens a connection. At the backend's limit of connections, the end of a stream will also do.
    async fn make_room(&self, pools: &UpstreamPools, node: &Rc<NodePool>) -> Result<(), ConnectError> {
        let lease = if node.is_full() {
            match select(pin!(pools.lease(node)), pin!(self.room_freed.notified())).await {
                Either::Left((lease, _)) => lease,
                Either::Right(_) => return Ok(()),
            }
        } else {
            pools.lease(node).await
        };
        let connection =
            connection::open(lease.map_err(ConnectError::Other)?, node, Rc::clone(&self.room_freed)).await?;
        self.open.borrow_mut().push(connection);
        Ok(())
    }
}

impl Drop for SharedConnections {
    fn drop(&mut self) {
        self.open.get_mut().iter().for_each(|connection| connection.retire());
    }
}
