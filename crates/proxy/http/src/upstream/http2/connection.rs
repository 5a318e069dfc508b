//! One HTTP/2 connection to a backend. A task drives it, because a backend also pings connections without requests.
//!
//! Streams only append their frames to the session's output. The task runs after the worker's turn, so all requests of a turn
//! leave in one send.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use ringway_net::counters::NodeConnectionCounters;
use ringway_net::upstream::AllWorkers;
use ringway_reason::Reason;
use tokio::io::{AsyncWrite as _, AsyncWriteExt as _};
use tokio::sync::Notify;
use tokio::task::coop::has_budget_remaining;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::call::StreamError;
use super::session::ClientSession;
use super::silence::Silence;
use crate::clock;
use crate::http1::buffers::PooledBuffer;
use crate::http2::frame::Http2ErrorCode;
use crate::http2::input::ConnectionFault;
use crate::tls::is_refusal_of_client;
use crate::upstream::{ConnectionLease, LOSS_DELAY, NodePool};

/// Longest time for the GOAWAY of an unused connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long sent bytes may wait for the backend's machine. Unlike HTTP/1.1, a backend that is well always reads its socket.
/// On a fast link, Linux retransmits after some 13 s and 27 s. A shorter limit would make an outage of 14 s fatal.
const UNACKNOWLEDGED_TIME_MAX: Duration = Duration::from_secs(30);
/// After this many reads in a row, the other tasks run.
const READS_PER_POLL_MAX: u32 = 8;

/// What a connection's task shares with its streams.
#[derive(Debug)]
pub(super) struct Connection {
    session: RefCell<ClientSession>,
    /// `None` while the task is due to run.
    task: RefCell<Option<Waker>>,
    last_stream_ended_at: Cell<Instant>,
    /// Number of reads that have brought bytes.
    reads: Cell<u64>,
    silence: RefCell<Silence>,
    has_written: Notify,
    has_called: Notify,
    has_cancelled: Notify,
    /// [`StreamLease::forbid_late_delivery`](super::StreamLease::forbid_late_delivery).
    pub(super) forbids_late_delivery: Cell<bool>,
    all_workers: Arc<AllWorkers>,
    /// The socket has not taken all output, so new streams take another connection.
    is_congested: Cell<bool>,
    is_loss_reported: Cell<bool>,
    room_freed: Rc<Notify>,
    counters: Arc<NodeConnectionCounters>,
}

/// Why a connection ends.
#[derive(Debug)]
enum End {
    /// It is retired, and has no stream left.
    Unused,
    /// The backend's first byte is that of another protocol.
    NotHttp2,
    Protocol(ConnectionFault),
    Socket(io::Error),
}

/// Starts HTTP/2 on a new connection. Waits for the backend's SETTINGS, which have its limit of streams.
pub(super) async fn open(mut lease: ConnectionLease, node: &NodePool) -> Result<Rc<Connection>, Reason> {
    let connection = Rc::new(Connection {
        session: RefCell::new(ClientSession::new()),
        task: RefCell::default(),
        last_stream_ended_at: Cell::new(Instant::now()),
        reads: Cell::default(),
        silence: RefCell::default(),
        has_written: Notify::new(),
        has_called: Notify::new(),
        has_cancelled: Notify::new(),
        forbids_late_delivery: Cell::default(),
        all_workers: Arc::clone(node.all_workers()),
        is_congested: Cell::default(),
        is_loss_reported: Cell::default(),
        room_freed: Rc::clone(node.changed()),
        counters: Arc::clone(node.counters()),
    });
    lease.watch_peer();
    lease.limit_unsent_bytes();
    lease.limit_unacknowledged_time(UNACKNOWLEDGED_TIME_MAX);
    let mut driver = Driver { lease, input: PooledBuffer::none(), connection: Rc::clone(&connection) };
    let handshake = poll_fn(|cx| match driver.poll_end(cx) {
        Poll::Pending if connection.has_room() => Poll::Ready(None),
        end => end.map(Some),
    });
    Err(match handshake.await {
        None => {
            tokio::task::spawn_local(driver.run(node.limits().idle_timeout));
            return Ok(connection);
        }
        Some(End::NotHttp2) => Reason::UpstreamProtocol,
        Some(End::Socket(error)) if is_refusal_of_client(&error) => node.refused_client(),
        // A backend that stops may greet with GOAWAY.
        Some(End::Unused) => Reason::UpstreamRefused,
        Some(_) => Reason::UpstreamReset,
    })
}

/// Moves bytes between the socket and the session.
struct Driver {
    lease: ConnectionLease,
    input: PooledBuffer,
    connection: Rc<Connection>,
}

impl Driver {
    async fn run(mut self, idle_timeout: Duration) {
        let connection = Rc::clone(&self.connection);
        let end = tokio::select! {
            biased;
            end = poll_fn(|cx| self.poll_end(cx)) => end,
            () = connection.wait_until_dead() => End::Socket(io::ErrorKind::TimedOut.into()),
            () = connection.wait_until_cancellation_is_stuck() => End::Socket(io::ErrorKind::TimedOut.into()),
            never = connection.report_silences() => match never {},
            () = connection.wait_until_idle(idle_timeout) => End::Unused,
        };
        tracing::debug!(?end, "an HTTP/2 connection to a backend ends");
        connection.retire();
        connection.room_freed.notify_waiters();
        match end {
            // Any other connection ends in a reset, so that no request arrives after it was given up.
            End::Unused if !connection.may_hold_abandoned_request() => {
                connection.session.borrow_mut().put_goaway(Http2ErrorCode::NoError, "");
                let close =
                    async { poll_fn(|cx| self.poll_write(cx)).await.and(self.lease.shutdown().await) };
                if let Ok(Ok(())) = timeout(CLOSE_TIMEOUT, close).await {
                    self.lease.settle();
                }
            }
            End::Protocol(fault) => {
                connection.session.borrow_mut().put_goaway(fault.code, fault.detail);
                let _ = self.poll_write(&mut Context::from_waker(Waker::noop()));
            }
            End::Socket(error) => {
                connection.session.borrow_mut().lose(crate::upstream::is_connection_timeout(&error))
            }
            End::Unused | End::NotHttp2 => {}
        }
    }

    /// Reads first, so that new requests stay unsent if the connection has ended.
    fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<End> {
        let had_room = self.connection.has_room();
        if let Err(end) = self.read(cx) {
            return Poll::Ready(end);
        }
        let written = self.poll_write(cx);
        // A task that has used up its budget is polled again at once.
        if written.is_ready() || has_budget_remaining() {
            self.connection.is_congested.set(written.is_pending());
        }
        if let Poll::Ready(Err(error)) = written {
            // A GOAWAY or responses may have arrived before the error.
            let _ = self.read(cx);
            return Poll::Ready(End::Socket(error));
        }
        if !had_room && self.connection.has_room() {
            self.connection.room_freed.notify_waiters();
        }
        self.connection.task.replace(Some(cx.waker().clone()));
        if self.connection.session.borrow().is_over() { Poll::Ready(End::Unused) } else { Poll::Pending }
    }

    fn read(&mut self, cx: &mut Context<'_>) -> Result<(), End> {
        let connection = &*self.connection;
        for _ in 0..READS_PER_POLL_MAX {
            match self.lease.poll_receive(cx, &mut self.input).map_err(End::Socket)? {
                Poll::Pending => return Ok(()),
                Poll::Ready(0) => return Err(End::Socket(io::ErrorKind::UnexpectedEof.into())),
                Poll::Ready(_) => {}
            }
            // The first frame is shorter than 64 KiB, so it begins with a zero.
            if connection.reads.replace(connection.reads.get() + 1) == 0 && self.input[0] != 0 {
                return Err(End::NotHttp2);
            }
            let mut session = connection.session.borrow_mut();
            session.receive(&mut self.input).map_err(End::Protocol)?;
            let silences = connection.all_workers.silences();
            if connection.silence.borrow_mut().handle_read(session.is_probe_unread(), silences) {
                connection.room_freed.notify_waiters();
            }
        }
        cx.waker().wake_by_ref();
        Ok(())
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut session = self.connection.session.borrow_mut();
        while session.has_output() {
            self.connection.silence.borrow_mut().handle_write(clock::now());
            self.connection.has_written.notify_one();
            match ready!(Pin::new(&mut self.lease).poll_write(cx, session.offer_output()))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => session.advance_output(written),
            }
        }
        Pin::new(&mut self.lease).poll_flush(cx)
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.connection.session.borrow_mut().lose(false);
    }
}

impl Connection {
    async fn wait_until_dead(&self) {
        while !self.silence.borrow_mut().check(Instant::now(), || self.change(ClientSession::put_probe)) {
            let next_check = self.silence.borrow().next_check;
            match next_check {
                Some(time) => sleep_until(time).await,
                None => self.has_written.notified().await,
            }
        }
    }

    /// Ready when the backend does not confirm in time that it has read a cancelled request.
    async fn wait_until_cancellation_is_stuck(&self) {
        loop {
            self.has_cancelled.notified().await;
            let position = self.session.borrow().abandoned;
            if !self.silence.borrow_mut().doubt(Instant::now()) {
                self.change(ClientSession::put_probe);
                sleep(LOSS_DELAY).await;
            }
            if self.session.borrow().confirmed < position {
                return;
            }
        }
    }

    async fn report_silences(&self) -> Infallible {
        loop {
            let report_at = self.silence.borrow().report_at();
            match report_at {
                Some(time) => sleep_until(time).await,
                None => self.has_called.notified().await,
            }
            if self.silence.borrow_mut().report(Instant::now()) {
                self.all_workers.count_silence();
                // Calls that wait for the reply to a probe take another connection now.
                self.room_freed.notify_waiters();
            }
        }
    }

    async fn wait_until_idle(&self, idle_timeout: Duration) {
        loop {
            let is_idle = self.session.borrow().is_idle();
            let idle_for = if is_idle { self.last_stream_ended_at.get().elapsed() } else { Duration::ZERO };
            if is_idle && idle_for >= idle_timeout {
                return;
            }
            sleep(idle_timeout - idle_for).await;
        }
    }

    /// Uses the session, and wakes the connection's task if that has left work for it.
    #[inline]
    fn change<R>(&self, change: impl FnOnce(&mut ClientSession) -> R) -> R {
        let mut session = self.session.borrow_mut();
        let result = change(&mut session);
        if (session.has_output() || session.is_over())
            && let Some(task) = self.task.take()
        {
            task.wake();
        }
        result
    }

    /// Whether a request that was given up may still be in the socket.
    fn may_hold_abandoned_request(&self) -> bool {
        self.silence.borrow().unanswered_since.is_some() || self.session.borrow().has_abandoned_unread()
    }

    /// Whether another stream may be opened.
    pub(super) fn has_room(&self) -> bool {
        !self.silence.borrow().is_stalled && !self.is_congested.get() && self.session.borrow().has_room()
    }

    /// [`Self::has_room`], unless the link may be dead.
    pub(super) fn takes_call(&self) -> bool {
        self.has_room() && !self.silence.borrow_mut().doubt(clock::now())
    }

    /// [`Silence::needs_proof`]. Sends the probe.
    pub(super) fn needs_proof(&self) -> bool {
        let is_needed = self.silence.borrow_mut().needs_proof(clock::now(), self.all_workers.silences());
        if is_needed {
            self.change(ClientSession::put_probe);
            self.has_called.notify_one();
        }
        is_needed
    }

    /// Whether new calls must wait, because TCP may still deliver an abandoned call that would overwrite them. A
    /// connection without streams is reset instead. Any other one is probed at once.
    pub(super) fn holds_back_calls(&self) -> bool {
        let mut silence = self.silence.borrow_mut();
        if !self.session.borrow().has_abandoned_unread()
            || !(silence.doubt(clock::now()) || silence.is_stalled)
        {
            return false;
        }
        // This ends the wait at a dead connection.
        silence.unanswered_since.get_or_insert_with(clock::now);
        self.change(|session| {
            session.is_retired |= session.is_idle();
            session.put_probe();
            !session.is_idle()
        })
    }

    /// Takes no new streams from now on. The connection ends with its last one.
    pub(super) fn retire(&self) {
        self.change(|session| session.is_retired = true);
    }

    pub(super) fn is_retired(&self) -> bool {
        self.session.borrow().is_retired
    }
}

/// Owns a stream. Dropping it before the stream's end resets the stream with `CANCEL`.
#[derive(Debug)]
pub(super) struct StreamHandle {
    connection: Rc<Connection>,
    id: u32,
    opened_at: Instant,
    /// [`Connection::reads`] at that time.
    reads: u64,
}

impl StreamHandle {
    /// `open` calls [`ClientSession::open`].
    pub(super) fn new(connection: Rc<Connection>, open: impl FnOnce(&mut ClientSession) -> u32) -> Self {
        let opened_at = clock::now();
        connection.silence.borrow_mut().handle_call(opened_at);
        connection.has_called.notify_one();
        Self { id: connection.change(open), opened_at, reads: connection.reads.get(), connection }
    }

    /// Calls `act` with the session and the stream's id.
    #[inline]
    pub(super) fn with<R>(&self, act: impl FnOnce(&mut ClientSession, u32) -> R) -> R {
        self.connection.change(|session| act(session, self.id))
    }

    /// Marks the first report of a connection's loss.
    #[cold]
    pub(super) fn report(&self, mut error: StreamError) -> StreamError {
        if let StreamError::ConnectionLost { is_first, .. } = &mut error {
            *is_first = !self.connection.is_loss_reported.replace(true);
        }
        error
    }

    pub(super) fn counters(&self) -> &NodeConnectionCounters {
        &self.connection.counters
    }
}

impl Drop for StreamHandle {
    fn drop(&mut self) {
        let connection = &*self.connection;
        let had_room = connection.has_room();
        self.with(ClientSession::close);
        if connection.forbids_late_delivery.get() && connection.session.borrow().has_abandoned_unread() {
            connection.has_cancelled.notify_one();
        }
        if (!had_room && connection.has_room()) || connection.silence.borrow().unanswered_since.is_some() {
            connection.room_freed.notify_waiters();
        }
        connection.last_stream_ended_at.set(clock::now());
        if connection.reads.get() == self.reads {
            connection.silence.borrow_mut().unanswered_since.get_or_insert(self.opened_at);
        }
    }
}
