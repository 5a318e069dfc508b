//! One worker's HTTP/2 connections to one backend.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{Either, select};
use ringway_net::held;
use ringway_reason::Reason;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::connection::{self, Connection};
use crate::upstream::{NodePool, UpstreamPools};

/// For this long, a timeout of an opening fails the requests that could not wait for the next timeout. They wait for
/// a tenth of their time, and have the rest for another backend.
const TIMEOUT_MEMORY: Duration = Duration::from_secs(10);
/// Pause between two attempts to replace a stalled connection.
const OPENING_PAUSE: Duration = Duration::from_millis(100);
const TIMED_OUT: ConnectError = ConnectError::Other(Reason::UpstreamConnectTimeout);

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
            None => {
                Box::pin(timeout(wait_max, held::during(shared.lease_new(pools, node, wait_max, deadline))))
                    .await
                    .unwrap_or_else(|_| {
                        shared.lease_stalled(TIMED_OUT).ok_or(ConnectError::Other(Reason::Overloaded))
                    })
            }
        }
    }
}

impl SharedConnections {
    fn lease(&self) -> Option<StreamLease> {
        let mut open = self.open.borrow_mut();
        open.retain(|connection| !connection.is_retired());
        open.iter().find(|connection| connection.has_room()).cloned().map(StreamLease)
    }

    /// A lease on a stalled connection, but only after a connect timeout, which a paused backend causes, too.
    fn lease_stalled(&self, failure: ConnectError) -> Option<StreamLease> {
        let stalled = self.open.borrow().iter().find(|connection| connection.is_last_resort()).cloned();
        stalled.filter(|_| failure == TIMED_OUT).map(StreamLease)
    }

    #[cold]
    async fn lease_new(
        &self,
        pools: &Rc<UpstreamPools>,
        node: &Rc<NodePool>,
        wait_max: Duration,
        deadline: Option<Instant>,
    ) -> Result<StreamLease, ConnectError> {
        let (began, limits) = (Instant::now(), node.limits());
        let short_time = deadline.map(|at| at - began).filter(|time| *time <= limits.connect_timeout);
        // The node's pool repeats its last failure for a while, although the network may work again.
        let patience = (2 * limits.connect_timeout + limits.refusal_pause_max)
            .min(deadline.map_or(wait_max, |at| wait_max.min(at - began)) / 2);
        loop {
            if !self.is_opening.replace(true) {
                tokio::task::spawn_local(Self::open(Rc::clone(pools), Rc::clone(node)));
            }
            let has_timed_out = self
                .failure
                .get()
                .is_some_and(|(error, at)| error == TIMED_OUT && at.elapsed() < TIMEOUT_MEMORY);
            let opening = async {
                match short_time.filter(|_| has_timed_out) {
                    Some(time) => _ = timeout(time / 10, self.opening_ended.notified()).await,
                    None => self.opening_ended.notified().await,
                }
            };
            let failure = match select(pin!(opening), pin!(self.room_freed.notified())).await {
                Either::Left(_) => self.failure.get(),
                Either::Right(_) => None,
            };
            match (self.lease(), failure) {
                (Some(lease), _) => return Ok(lease),
                (None, Some((failure, _))) => match self.lease_stalled(failure) {
                    Some(_) if node.is_unreachable() && began.elapsed() < patience => {
                        sleep(OPENING_PAUSE).await
                    }
                    stalled => return stalled.ok_or(failure),
                },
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

#[cfg(test)]
mod tests {
    use ringway_net::upstream::PoolLimits;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpSocket, TcpStream};

    use super::*;
    use crate::http2::frame::PREFACE;
    use crate::tls::HTTP2;

    const LONG: Duration = Duration::from_secs(120);
    const ACK: &[u8] = b"\0\0\0\x04\x01\0\0\0\0";

    async fn greet(listener: &TcpListener) -> TcpStream {
        loop {
            let mut socket = listener.accept().await.unwrap().0;
            if socket.read_exact(&mut [0; PREFACE.len()]).await.is_ok()
                && socket.write_all(&[b"\0\0\0\x04\0\0\0\0\0", ACK].concat()).await.is_ok()
            {
                return socket;
            }
        }
    }

    #[tokio::test]
    async fn after_an_outage_a_stalled_connection_is_the_last_choice_until_its_probe_is_acknowledged() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listener = socket.listen(1).unwrap();
        let limits = PoolLimits {
            connect_timeout: Duration::from_secs(5),
            idle_timeout: LONG,
            idle_per_node_max: 9,
            connections_per_node_max: 9,
            connections_max: 9,
            refusal_pause: |_, _| Duration::from_secs(1),
            refusal_pause_max: LONG,
        };
        let pools = Rc::new(UpstreamPools::new(limits, HTTP2));
        let node = pools.add("a", listener.local_addr().unwrap(), None, Default::default());
        let lease = async || StreamLease::new(&pools, &node, LONG, None).await.unwrap();
        let outage = async {
            let (old, mut socket) = tokio::join!(lease(), greet(&listener));
            while old.0.has_room() {
                sleep(OPENING_PAUSE).await;
            }
            socket.write_all(b"\0\0\x08\x06\0\0\0\0\0any ping").await.unwrap();
            let mut received = Vec::new();
            while !received.ends_with(b"any ping") {
                received.push(socket.read_u8().await.unwrap());
            }
            assert!(!old.0.has_room());
            let impatient = StreamLease::new(&pools, &node, OPENING_PAUSE, None).await.unwrap();
            assert!(Rc::ptr_eq(&old.0, &impatient.0), "the server may only pause");
            // A full backlog drops packets, like an outage.
            while pools.lease(&node).await.is_ok() {}
            let is_opening = &node.shared_connections::<SharedConnections>().is_opening;
            while is_opening.get() {
                sleep(OPENING_PAUSE).await;
            }
            let (new, _socket) = tokio::join!(lease(), greet(&listener));
            assert!(!Rc::ptr_eq(&old.0, &new.0));
            new.0.retire();
            // An opening that never ends.
            is_opening.set(true);
            let (last, written) = tokio::join!(lease(), socket.write_all(ACK));
            assert!(written.is_ok() && Rc::ptr_eq(&old.0, &last.0) && last.0.has_room());
        };
        tokio::task::LocalSet::new().run_until(timeout(LONG, outage)).await.unwrap();
    }
}
