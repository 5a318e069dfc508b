//! One HTTP/2 connection to a backend. A task drives it, because a backend also pings connections without requests.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use h2::client::SendRequest;
use ringway_net::counters::NodeConnectionCounters;
use ringway_reason::Reason;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::call::StreamError;
use super::pool::ConnectError;
use crate::clock;
use crate::http1::head::HEAD_BYTES_MAX;
use crate::http2::frame::WINDOW_BYTES_MAX;
use crate::tls::is_refusal_of_client;
use crate::upstream::{ConnectionLease, NodePool};

/// Maximum number of streams on one connection. The backend may allow fewer.
const STREAMS_MAX: usize = 1_000;
/// Maximum number of bytes of a response that its client has not read.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
// Unread streams must not use up the window of their connection.
const _: () = assert!(STREAMS_MAX as i64 * (STREAM_WINDOW_BYTES as i64) < WINDOW_BYTES_MAX / 2);
/// Maximum number of bytes of a request that wait for the socket.
const SEND_BUFFER_BYTES: usize = 64 << 10;
/// How long a connection may be silent after a request that was given up, and then after a ping. There are no other pings:
/// gRPC servers close connections that ping more often than every 5 minutes.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// What a connection's task shares with its streams.
#[derive(Debug)]
pub(super) struct Connection {
    /// `None` once the connection takes no new streams. It then ends with its last one.
    sender: RefCell<Option<SendRequest<Bytes>>>,
    streams: Cell<usize>,
    streams_max: Cell<usize>,
    last_stream_ended_at: Cell<Instant>,
    /// Number of reads that have brought bytes.
    reads: Cell<u64>,
    writes: Cell<u64>,
    /// The start of a stream that was given up before anything had arrived.
    unanswered: Cell<Option<Mark>>,
    has_unanswered: Notify,
    /// The backend's first bytes have shown that the connection is of no use.
    refusal: Cell<Option<Refusal>>,
    is_loss_reported: Cell<bool>,
    /// This side has ended the connection, because the backend was silent.
    has_timed_out: Cell<bool>,
    room_freed: Rc<Notify>,
    counters: Arc<NodeConnectionCounters>,
}

#[derive(Debug, Clone, Copy)]
enum Refusal {
    OtherProtocol,
    ClientCertificate,
}

/// A moment in the life of a connection.
#[derive(Debug, Clone, Copy)]
struct Mark {
    time: Instant,
    reads: u64,
    writes: u64,
}

/// Starts HTTP/2 on a new connection. Waits for the backend's SETTINGS, which have its limit of streams.
pub(super) async fn open(
    lease: ConnectionLease,
    node: &NodePool,
    room_freed: Rc<Notify>,
) -> Result<Rc<Connection>, ConnectError> {
    let connection = Rc::new(Connection {
        sender: RefCell::default(),
        streams: Cell::default(),
        streams_max: Cell::default(),
        last_stream_ended_at: Cell::new(Instant::now()),
        reads: Cell::default(),
        writes: Cell::default(),
        unanswered: Cell::default(),
        has_unanswered: Notify::new(),
        refusal: Cell::default(),
        is_loss_reported: Cell::default(),
        has_timed_out: Cell::default(),
        room_freed,
        counters: Arc::clone(node.counters()),
    });
    lease.watch_peer();
    let handshake = timeout(node.limits().connect_timeout, connection.handshake(lease)).await;
    let reason = match (handshake, connection.refusal.get()) {
        (Ok(Some(driver)), _) => {
            tokio::task::spawn_local(Rc::clone(&connection).drive(driver, node.limits().idle_timeout));
            return Ok(connection);
        }
        (_, Some(Refusal::OtherProtocol)) => return Err(ConnectError::NotHttp2),
        (_, Some(Refusal::ClientCertificate)) => node.refused_client(),
        (Ok(None), None) => Reason::UpstreamReset,
        (Err(_), None) => Reason::UpstreamConnectTimeout,
    };
    Err(ConnectError::Other(reason))
}

type Driver = h2::client::Connection<Socket, Bytes>;

impl Connection {
    async fn handshake(self: &Rc<Self>, lease: ConnectionLease) -> Option<Driver> {
        let (sender, mut driver) = h2::client::Builder::new()
            .enable_push(false)
            .initial_max_send_streams(0)
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES_MAX as u32)
            .max_header_list_size(HEAD_BYTES_MAX as u32)
            .max_send_buffer_size(SEND_BUFFER_BYTES)
            // Late frames of cancelled streams count as such errors, so impatient clients could end the streams of others.
            .max_local_error_reset_streams(None)
            .max_concurrent_reset_streams(STREAMS_MAX)
            .handshake(Socket { lease, connection: Rc::clone(self) })
            .await
            .ok()?;
        self.sender.replace(Some(sender));
        let has_settings = poll_fn(|cx| match self.poll_end(&mut driver, cx) {
            Poll::Pending if self.streams_max.get() > 0 => Poll::Ready(true),
            end => end.map(|()| false),
        });
        has_settings.await.then_some(driver)
    }

    async fn drive(self: Rc<Self>, mut driver: Driver, idle_timeout: Duration) {
        let pings = driver.ping_pong();
        tokio::select! {
            biased;
            () = poll_fn(|cx| self.poll_end(&mut driver, cx)) => {}
            () = self.wait_until_dead(pings) => self.has_timed_out.set(true),
            () = self.close_when_idle(idle_timeout) => {}
        }
        self.retire();
    }

    fn poll_end(&self, driver: &mut Driver, cx: &mut Context<'_>) -> Poll<()> {
        let end = Pin::new(&mut *driver).poll(cx);
        self.streams_max.set(driver.max_concurrent_send_streams().min(STREAMS_MAX));
        if let Err(error) = ready!(end) {
            tracing::debug!(%error, "an HTTP/2 connection to a backend has ended");
        }
        Poll::Ready(())
    }

    /// A cancelled stream leaves its connection open. So a connection that a balancer has forgotten would get requests for ever.
    async fn wait_until_dead(&self, mut pings: Option<h2::PingPong>) {
        loop {
            let Some(mark) = self.unanswered.get().filter(|mark| self.is_silent_since(*mark)) else {
                self.has_unanswered.notified().await;
                continue;
            };
            sleep_until(mark.time + SILENCE_MAX).await;
            if self.is_silent_since(mark) {
                self.retire();
                if pings.take().as_mut().is_none_or(|pings| pings.send_ping(h2::Ping::opaque()).is_err()) {
                    return std::future::pending().await;
                }
                sleep(SILENCE_MAX).await;
                if self.is_silent_since(mark) {
                    return;
                }
            }
        }
    }

    async fn close_when_idle(&self, idle_timeout: Duration) {
        loop {
            let idle_for = if self.streams.get() == 0 {
                self.last_stream_ended_at.get().elapsed()
            } else {
                Duration::ZERO
            };
            if idle_for >= idle_timeout {
                self.retire();
                // The driver ends sooner, unless the backend does not read its GOAWAY.
                return sleep(SILENCE_MAX).await;
            }
            sleep(idle_timeout - idle_for).await;
        }
    }

    fn is_silent_since(&self, mark: Mark) -> bool {
        self.reads.get() == mark.reads
    }

    /// A handle for one more stream, if there is room.
    pub(super) fn sender(&self) -> Option<SendRequest<Bytes>> {
        let mut sender =
            self.sender.borrow().as_ref().filter(|_| self.streams.get() < self.streams_max.get())?.clone();
        // This fails after GOAWAY, and when the stream ids are used up. A new handle never waits.
        if matches!(sender.poll_ready(&mut Context::from_waker(Waker::noop())), Poll::Ready(Ok(()))) {
            return Some(sender);
        }
        self.retire();
        None
    }

    /// Takes no new streams from now on.
    pub(super) fn retire(&self) {
        self.sender.take();
    }

    pub(super) fn is_retired(&self) -> bool {
        self.sender.borrow().is_none()
    }
}

/// Counts a stream until it is dropped.
#[derive(Debug)]
pub(super) struct StreamGuard {
    connection: Rc<Connection>,
    start: Mark,
}

impl StreamGuard {
    pub(super) fn new(connection: Rc<Connection>) -> Self {
        connection.streams.update(|count| count + 1);
        let start =
            Mark { time: clock::now(), reads: connection.reads.get(), writes: connection.writes.get() };
        Self { connection, start }
    }

    /// Whether the socket may have taken a byte of the stream.
    pub(super) fn may_be_sent(&self) -> bool {
        self.connection.writes.get() != self.start.writes
    }

    /// The error of a stream whose connection has ended.
    pub(super) fn report_loss(&self) -> StreamError {
        let Connection { is_loss_reported, has_timed_out, .. } = &*self.connection;
        StreamError::ConnectionLost {
            is_first: !is_loss_reported.replace(true),
            has_timed_out: has_timed_out.get(),
        }
    }

    pub(super) fn counters(&self) -> &NodeConnectionCounters {
        &self.connection.counters
    }
}

impl Drop for StreamGuard {
    fn drop(&mut self) {
        let connection = &*self.connection;
        if connection.streams.replace(connection.streams.get() - 1) >= connection.streams_max.get() {
            connection.room_freed.notify_waiters();
        }
        connection.last_stream_ended_at.set(clock::now());
        let is_silent = |mark| connection.is_silent_since(mark);
        if is_silent(self.start) && !connection.unanswered.get().is_some_and(is_silent) {
            connection.unanswered.set(Some(self.start));
            connection.has_unanswered.notify_one();
        }
    }
}

/// The socket of a connection, which counts its reads and writes.
struct Socket {
    lease: ConnectionLease,
    connection: Rc<Connection>,
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        let result = ready!(Pin::new(&mut self.lease).poll_read(cx, buffer));
        let Connection { reads, refusal, .. } = &*self.connection;
        if let Some(first) = buffer.filled().get(start) {
            // The first frame is shorter than 64 KiB, so it begins with a zero.
            if reads.replace(reads.get() + 1) == 0 && *first != 0 {
                refusal.set(Some(Refusal::OtherProtocol));
            }
        } else if result.as_ref().is_err_and(is_refusal_of_client) {
            refusal.set(Some(Refusal::ClientCertificate));
        } else if result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::TimedOut) {
            self.connection.has_timed_out.set(true);
        }
        Poll::Ready(result)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.connection.writes.update(|count| count + 1);
        Pin::new(&mut self.lease).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.connection.writes.update(|count| count + 1);
        Pin::new(&mut self.lease).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.lease.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.lease).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Otherwise the connection ends in a reset, so that no request arrives after it was given up.
        let Connection { streams, unanswered, .. } = &*self.connection;
        if streams.get() == 0 && !unanswered.get().is_some_and(|mark| self.connection.is_silent_since(mark)) {
            self.lease.settle();
        }
        Pin::new(&mut self.lease).poll_shutdown(cx)
    }
}
