//! The tasks that open a pool's connections. A request that ends cancels no dial, so the pool learns every result.

use std::cell::Cell;
use std::io::ErrorKind;
use std::rc::Rc;

use futures_util::future::{OptionFuture, select_all};
use ringway_reason::Reason;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::NodePool;
use crate::random;
use crate::tls::HandshakeError;
use crate::upstream::connection::{
    ConnectionLease, IdleConnection, UpstreamConnection, UpstreamConnectionCount,
};
use crate::upstream::dial::{Dial, LOSS_DELAY};
use crate::upstream::stream::NodeStream;

/// Maximum number of sockets of one dial at a time.
const SOCKETS_MAX: usize = 4;
/// An accepted connection has this many further connect timeouts for its handshake.
const HANDSHAKE_TIMEOUTS_MAX: u32 = 10;

impl NodePool {
    /// Whether a new connection can be made. The pool does not keep it.
    pub async fn accepts_connections(&self) -> bool {
        let open = async { self.encrypt(self.connect().await?).await };
        matches!(timeout(self.limits.connect_timeout, open).await, Ok(Ok(_)))
    }

    /// Opens a connection for later requests, unless a dial is open already.
    pub fn dial_ahead(self: &Rc<Self>) {
        self.start_dials(1);
    }

    /// Starts the dials for this many `wanted` connections, or the redial of a backend that is down.
    pub(super) fn start_dials(self: &Rc<Self>, wanted: usize) {
        let room = self.limits.connections_per_node_max.saturating_sub(self.connections.get());
        while let Some(dial) = self.current_dials().begin(Instant::now(), wanted, room, random::word()) {
            // The pause holds no reference to the pool, so the redials end when the backend leaves the map.
            let pool = Rc::downgrade(self);
            tokio::task::spawn_local(async move {
                if dial.starts_at > Instant::now() {
                    sleep_until(dial.starts_at).await;
                }
                OptionFuture::from(pool.upgrade().map(|pool| pool.dial(dial))).await
            });
        }
    }

    /// Closes the new connections for which no request waits. Each would block a thread of a backend like gunicorn.
    pub(super) fn close_surplus(&self) {
        let mut waiting = 0..self.waiting_requests.get();
        self.idle.borrow_mut().retain(|idle| !idle.is_unused || waiting.next().is_some());
    }

    async fn dial(self: Rc<Self>, dial: Dial) {
        let time = self.limits.connect_timeout;
        let (is_accepted, is_encrypted) = (Cell::new(false), Cell::new(false));
        let mut open = Box::pin(async {
            let socket = self.connect().await?;
            is_accepted.set(true);
            self.dials.borrow_mut().accept(dial);
            let count = UpstreamConnectionCount::new(&self);
            let connection = UpstreamConnection::new(self.encrypt(socket).await?, count);
            is_encrypted.set(true);
            match self.shared.get() {
                Some(shared) => shared.adopt(&self, ConnectionLease::new(connection, false)).await?,
                None => self.idle.borrow_mut().push(IdleConnection::unused(connection)),
            }
            self.succeed(dial);
            Ok(())
        });
        match timeout(time, self.watch_lateness(dial, &mut open)).await {
            Ok(Ok(())) => {}
            Ok(Err(reason)) => self.fail(dial, reason, false),
            Err(_) if !is_accepted.get() => self.fail(dial, self.connect_failed(ErrorKind::TimedOut), false),
            Err(_) => {
                let of_tls =
                    (!is_encrypted.get()).then(|| self.handshake_failed(&HandshakeError::timed_out(time)));
                self.fail(dial, of_tls.unwrap_or(Reason::UpstreamConnectTimeout), true);
                let _ = timeout(time * HANDSHAKE_TIMEOUTS_MAX, open).await;
                // This connection may have taken the room of the redial.
                self.start_dials(0);
            }
        }
    }

    /// Runs a dial's future. If the dial is late, its request may take a returned connection.
    async fn watch_lateness<T>(&self, dial: Dial, mut open: impl Future<Output = T> + Unpin) -> T {
        if let Some(time) = dial.awaited_for {
            if let Ok(result) = timeout_at(dial.starts_at + time, &mut open).await {
                return result;
            }
            self.dials.borrow_mut().mark_late(dial);
            if self.idle_count() > 0 {
                self.wake(Notify::notify_one);
            }
        }
        open.await
    }

    /// Opens further sockets until one has a result. TCP itself repeats a lost SYN only after a second.
    async fn connect(&self) -> Result<NodeStream, Reason> {
        let (delay, mut sockets) = (LOSS_DELAY.min(self.limits.connect_timeout / 2), Vec::new());
        loop {
            if sockets.len() == SOCKETS_MAX {
                // The first socket stays, in case the link is only slow.
                drop(sockets.remove(1));
            }
            sockets.push(Box::pin(NodeStream::connect(self.addr)));
            if let Ok((result, ..)) = timeout(delay, select_all(&mut sockets)).await {
                return result.map_err(|error| self.connect_failed(error.kind()));
            }
        }
    }

    fn connect_failed(&self, error: ErrorKind) -> Reason {
        self.last_failure.set(None);
        match error {
            ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset => Reason::UpstreamRefused,
            ErrorKind::TimedOut => Reason::UpstreamConnectTimeout,
            _ => Reason::UpstreamUnreachable,
        }
    }

    async fn encrypt(&self, stream: NodeStream) -> Result<NodeStream, Reason> {
        match (&self.tls, stream) {
            (Some(tls), NodeStream::Plain(socket)) => {
                let stream = tls.handshake(socket).await.map_err(|error| self.handshake_failed(&error))?;
                Ok(NodeStream::Tls(Box::new(stream)))
            }
            (_, stream) => Ok(stream),
        }
    }

    /// Records why the TLS handshake failed, and logs it with names and dates. The same kind of failure is logged
    /// again only after another kind, a refused connection or a successful one.
    fn handshake_failed(&self, error: &HandshakeError) -> Reason {
        let detail = Some(error.fault.detail());
        if self.last_failure.replace(detail) != detail {
            tracing::warn!(node = %self.name, address = %self.addr, %error, "the TLS handshake with the backend failed");
        }
        error.fault.reason()
    }

    fn succeed(&self, dial: Dial) {
        self.last_failure.set(None);
        self.close_surplus();
        self.known_successes.set(self.all_workers.count_successful_dial());
        let has_recovered = self.dials.borrow_mut().succeed(dial, Instant::now());
        if has_recovered {
            self.recovered.notify_waiters();
        }
        if has_recovered || self.is_multiplexed {
            return self.changed.notify_waiters();
        }
        self.wake(Notify::notify_one);
        self.wake(Notify::notify_last);
    }

    fn fail(self: &Rc<Self>, dial: Dial, reason: Reason, is_paused: bool) {
        self.current_dials().fail(dial, Instant::now(), reason, is_paused);
        self.changed.notify_waiters();
        self.start_dials(0);
    }
}
