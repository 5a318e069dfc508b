//! One connection's byte stream, shared by the task that serves the connection and the body of the current request.
//!
//! While a request's body is unfinished and the service holds it, only the body reads from the stream, in whichever
//! task polls the body. Otherwise the connection's task reads. No `RefCell` borrow lasts across an await. The input
//! borrows a buffer from the thread's pool when there is something to read, and returns it when all bytes have been
//! taken.

use std::cell::{Cell, RefCell};
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Buf as _;
use ringway_net::edge::handover::{self, Role};
use ringway_net::edge::is_proxy_header;
use ringway_net::edge::tasks::register_waker;
use ringway_net::edge::{Transport, silent_grace};
use tokio::io::AsyncReadExt as _;
use tokio::time::{Instant, Sleep, sleep_until};

use super::body::Http1Upload;
use super::half_closed::{HalfClosedClient, NextOutput};
use super::interim_queue::InterimQueue;
use super::request::{self, BodyExtent, HeadBounds, Http1RequestHead, RequestRefusal};
use crate::body::SplicedBytes;
use crate::body::client::{BodySource, ClientBody};
use crate::counters::{ConnectionEnd, EdgeCounters};
use crate::edge::EdgeOptions;
use crate::edge::timing::ConnectionClock;
use crate::http1::buffers::PooledBuffer;
use crate::http1::head::HeadScan;
use crate::http1::unparsed_head::InspectedHeaders;

/// When a worker drains, a connection stays open for this long after its last response. A busy client may have sent its
/// next request already, and could not tell whether a connection that just closes has carried it out.
const BUSY_CLIENT_GRACE: Duration = Duration::from_millis(500);

/// The options that concern a client's behaviour.
#[derive(Debug, Clone, Copy)]
pub(in crate::edge) struct ClientPolicy {
    /// [`EdgeOptions::body_idle_timeout`].
    pub(in crate::edge) pause_max: Duration,
    /// [`EdgeOptions::abort_on_close`].
    pub(in crate::edge) abort_on_close: bool,
}

impl ClientPolicy {
    pub(in crate::edge) fn of(options: &EdgeOptions) -> Self {
        Self { pause_max: options.body_idle_timeout, abort_on_close: options.abort_on_close }
    }
}

/// One connection's byte stream and its state.
pub(in crate::edge) struct Http1Wire<T> {
    pub(super) state: RefCell<Http1WireState<T>>,
    pub(super) clock: Rc<ConnectionClock>,
    pub(super) counters: Arc<EdgeCounters>,
    pub(super) policy: ClientPolicy,
    is_finishing: Cell<bool>,
    /// The worker stops, which also ends a tunnel. An idle timeout that a request has crossed does not.
    pub(super) is_draining: Cell<bool>,
    /// The server closes its side right after the current response.
    pub(super) is_last_response: Cell<bool>,
}

/// The part that is borrowed for the length of one poll.
pub(super) struct Http1WireState<T> {
    /// `None` once the connection has ended. A request's body may outlive the connection and still refer to this.
    pub(super) stream: Option<T>,
    /// Bytes that were read and not yet taken.
    pub(super) input: PooledBuffer,
    /// The client has closed its sending side.
    pub(super) read_closed: bool,
    /// Set when a response waits for its service after that. Boxed, because few clients close their side first.
    pub(super) half_closed: Option<Box<HalfClosedClient>>,
    /// The last wait for a request found nothing to read.
    is_waiting_for_request: bool,
    pub(super) upload: Http1Upload,
    /// Number of the current request. A body with another number reads nothing.
    pub(super) request: u64,
    /// The service holds the body of the current request.
    pub(super) is_body_held: bool,
    pub(super) interim: InterimQueue,
    /// The end of the current response is marked by the end of the connection.
    ends_with_connection: bool,
    /// The connection's task. Woken when it may read again.
    pub(super) connection_waker: Option<Waker>,
    /// The task that waits for the body. Woken when the body is cut off.
    pub(super) reader_waker: Option<Waker>,
    scan: HeadProgress,
}

/// The progress of the search for the end of an unfinished head.
#[derive(Default)]
struct HeadProgress {
    /// The one empty line that is allowed before a request was skipped.
    has_skipped_empty_line: bool,
    /// Length of the input at the last attempt to parse it.
    parsed_length: usize,
    lines: HeadScan,
    grace: Option<Pin<Box<Sleep>>>,
}

/// How a connection's wait for a request ended.
#[expect(
    clippy::large_enum_variant,
    reason = "nearly all are heads, and a box would cost each an allocation"
)]
pub(super) enum NextHead {
    Head(Http1RequestHead),
    Refused(RequestRefusal, HeadOnly),
    Over(ConnectionEnd),
}

/// Whether a refused head began like that of a `HEAD` request.
pub(super) type HeadOnly = bool;

impl<T: Transport> Http1Wire<T> {
    /// The state of a connection whose first bytes have already been read.
    pub(in crate::edge) fn new(
        stream: T,
        first_bytes: &[u8],
        clock: Rc<ConnectionClock>,
        counters: Arc<EdgeCounters>,
        policy: ClientPolicy,
    ) -> Self {
        let mut input = PooledBuffer::none();
        if !first_bytes.is_empty() {
            input.ensure(first_bytes.len());
            input.extend_from_slice(first_bytes);
        }
        let state = Http1WireState {
            stream: Some(stream),
            input,
            read_closed: false,
            half_closed: None,
            is_waiting_for_request: false,
            upload: Http1Upload::Over,
            request: 0,
            is_body_held: false,
            interim: InterimQueue::default(),
            ends_with_connection: false,
            connection_waker: None,
            reader_waker: None,
            scan: HeadProgress::default(),
        };
        let (is_finishing, is_draining, is_last_response) = Default::default();
        Self {
            state: RefCell::new(state),
            clock,
            counters,
            policy,
            is_finishing,
            is_draining,
            is_last_response,
        }
    }

    /// For a connection that waits for a request: whether a new state for the same stream would behave like this one.
    pub(super) fn can_park(self: &Rc<Self>) -> bool {
        let state = self.state.borrow();
        let has_head_begun = !state.input.is_empty() || state.scan.has_skipped_empty_line;
        // The connection and its future have one reference each. Any other belongs to a request that watches its client.
        !has_head_begun && !self.is_finishing.get() && Rc::strong_count(self) == 2
    }

    /// Asks the connection to end after the current request. Poll the connection afterwards.
    pub(in crate::edge) fn finish(&self) {
        self.is_finishing.set(true);
    }

    /// Closes the socket at the end of the connection, even if a body is still held, and wakes the task that waits for
    /// the body.
    pub(super) fn hang_up(&self) {
        // The state can be borrowed already only if a panic is unwinding.
        let Ok(mut state) = self.state.try_borrow_mut() else { return };
        let stream = state.stream.take();
        if let Some(mut stream) = stream.filter(|_| state.ends_with_connection) {
            // After an orderly end, the client would mistake the incomplete response for a complete one.
            stream.reset();
        }
        let reader_waker = state.revoke_body();
        drop(state);
        reader_waker.inspect(Waker::wake_by_ref);
    }

    /// Cuts off the current request's body and wakes the task that waits for it.
    pub(super) fn revoke_body(&self) {
        let reader_waker = self.state.borrow_mut().revoke_body();
        reader_waker.inspect(Waker::wake_by_ref);
    }

    /// The body of the request whose head was read last.
    pub(super) fn hand_out_body(self: &Rc<Self>) -> ClientBody {
        let request = {
            let mut state = self.state.borrow_mut();
            state.is_body_held = true;
            state.request
        };
        ClientBody::new(Rc::clone(self) as Rc<dyn BodySource>, request, self.policy.pause_max)
    }

    /// Waits for a whole request head.
    #[inline(always)]
    pub(super) fn poll_head(
        &self,
        cx: &mut Context<'_>,
        bounds: HeadBounds,
        inspected: impl Fn() -> InspectedHeaders,
    ) -> Poll<NextHead> {
        let state = &mut *self.state.borrow_mut();
        loop {
            match if state.input.is_empty() { Ok(None) } else { state.take_head(bounds, &inspected()) } {
                Ok(Some(head)) => return Poll::Ready(NextHead::Head(head)),
                Ok(None) => {}
                Err(refusal) => {
                    let head_only = state.input.starts_with(b"HEAD ");
                    return Poll::Ready(NextHead::Refused(refusal, head_only));
                }
            }
            if state.read_closed {
                let is_complete = state.input.is_empty();
                let end = if is_complete { ConnectionEnd::Finished } else { ConnectionEnd::Broken };
                return Poll::Ready(NextHead::Over(end));
            }
            match state.poll_request(cx) {
                Poll::Ready(Ok(_)) => {}
                Poll::Ready(Err(_)) => return Poll::Ready(NextHead::Over(ConnectionEnd::Broken)),
                Poll::Pending if state.input.is_empty() => {
                    return match self.is_finishing.get() {
                        true => state.poll_drain_end(self.clock.idle_since(), cx),
                        false => Poll::Pending,
                    };
                }
                Poll::Pending => {
                    self.clock.bytes_read();
                    return Poll::Pending;
                }
            }
        }
    }

    /// Ready when the client has left while the service works on its request, which makes the response pointless. A
    /// client that only closes its sending side may still wait for the response, unless
    /// [`ClientPolicy::abort_on_close`] is set. `next`: what the connection sends next.
    ///
    /// *Cost*: no system call, unless the client sent something.
    #[inline]
    pub(super) fn poll_broken(&self, next: NextOutput, cx: &mut Context<'_>) -> Poll<()> {
        let state = &mut *self.state.borrow_mut();
        state.poll_interim(cx);
        if state.is_body_held && !state.upload.is_over() {
            // The task that ends the upload wakes this one.
            register_waker(&mut state.connection_waker, cx);
            return Poll::Pending;
        }
        // Later requests of the client wait in the buffer, as far as they fit.
        while !state.read_closed
            && (state.input.capacity() == 0 || state.input.len() < state.input.capacity())
        {
            if ready!(state.poll_fill(cx)).is_err() {
                return Poll::Ready(());
            }
        }
        match state.read_closed {
            false => Poll::Pending,
            true if self.policy.abort_on_close => Poll::Ready(()),
            true => state.poll_left(next, cx),
        }
    }

    /// Writes a part of the slices, at least one byte. They belong to a response that is long, or not complete yet.
    pub(super) fn poll_write(&self, cx: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        self.adapt_unsent_limit();
        let outcome = self.state.borrow_mut().poll_write(cx, slices);
        self.record_long_write(&outcome, 0);
        outcome
    }

    /// [`ConnectionClock::limit_unsent_bytes`].
    pub(super) fn limit_unsent_bytes(&self) {
        if let Some(stream) = &self.state.borrow().stream {
            self.clock.limit_unsent_bytes(stream);
        }
    }

    fn adapt_unsent_limit(&self) {
        if let Some(stream) = &self.state.borrow().stream {
            self.clock.adapt_unsent_limit(stream, self.policy.pause_max);
        }
    }

    fn record_long_write(&self, outcome: &Poll<io::Result<usize>>, spliced_bytes: u64) {
        self.clock.record_write(outcome);
        if let Poll::Ready(Ok(copied_bytes)) = outcome {
            self.clock.allow_reading(copied_bytes + spliced_bytes as usize);
        }
    }

    /// Whether [`Self::poll_send_spliced`] works on this connection.
    pub(super) fn takes_spliced(&self) -> bool {
        self.state.borrow().stream.as_ref().is_some_and(|stream| stream.plain_socket().is_some())
    }

    /// [`SplicedBytes::poll_send`].
    pub(super) fn poll_send_spliced(
        &self,
        cx: &mut Context<'_>,
        before: [&[u8]; 2],
        spliced: &mut SplicedBytes,
    ) -> Poll<io::Result<usize>> {
        self.adapt_unsent_limit();
        let state = &mut *self.state.borrow_mut();
        if let Some(sent_ahead @ 1..) = state.half_closed.as_deref_mut().map(HalfClosedClient::begin_output) {
            return Poll::Ready(Ok(sent_ahead));
        }
        let socket = state.stream.as_ref().and_then(T::plain_socket).ok_or(io::ErrorKind::NotConnected)?;
        let length = spliced.len();
        let outcome = spliced.poll_send(cx, socket, before);
        self.record_long_write(&outcome, length - spliced.len());
        outcome
    }

    /// Writes a part of a response's last piece.
    pub(super) fn poll_write_last(&self, cx: &mut Context<'_>, piece: &[u8]) -> Poll<io::Result<usize>> {
        let state = &mut *self.state.borrow_mut();
        // The responses to pipelined requests add up.
        if !state.input.is_empty()
            && let Some(stream) = &state.stream
        {
            self.clock.limit_unsent_bytes(stream);
        }
        let stream = state.stream.as_mut().filter(|_| state.half_closed.is_none());
        let written = stream.and_then(|stream| match self.is_last_response.get() {
            true => stream.write_before_close(piece),
            false => stream.write_last(piece),
        });
        let written = written.map_or_else(|| state.poll_write(cx, &[IoSlice::new(piece)]), Poll::Ready);
        self.clock.record_write(&written);
        written
    }

    #[inline(always)]
    pub(super) fn poll_flush(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let outcome = self.state.borrow_mut().poll_flush(cx);
        self.clock.record_write(&outcome);
        outcome
    }

    pub(super) fn poll_shutdown(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let outcome = self.state.borrow_mut().poll_shutdown(cx);
        self.clock.record_write(&outcome);
        outcome
    }

    /// Whether the current request is the last one: the connection was asked to end, or the client has closed its
    /// sending side.
    pub(super) fn is_closing(&self) -> bool {
        let state = self.state.borrow();
        self.is_finishing.get() || (state.read_closed && state.input.is_empty())
    }

    /// Set this while a response is sent whose end is the end of the connection.
    pub(super) fn set_open_ended(&self, ends_with_connection: bool) {
        self.state.borrow_mut().ends_with_connection = ends_with_connection;
    }

    /// Whether the whole request body was read.
    pub(super) fn upload_is_over(&self) -> bool {
        self.state.borrow().upload.is_over()
    }

    /// Whether the rest of the request's body is known to have at most this many bytes.
    pub(super) fn upload_is_small(&self, bytes_max: u64) -> bool {
        match self.state.borrow().upload {
            Http1Upload::Over => true,
            Http1Upload::Length(left) => left <= bytes_max,
            Http1Upload::Chunked(_) | Http1Upload::Broken(_) => false,
        }
    }

    pub(super) fn is_body_held(&self) -> bool {
        self.state.borrow().is_body_held
    }

    /// Ready when the service has dropped the body of the current request.
    pub(super) fn poll_body_released(&self, cx: &Context<'_>) -> Poll<()> {
        let state = &mut *self.state.borrow_mut();
        if !state.is_body_held {
            return Poll::Ready(());
        }
        register_waker(&mut state.connection_waker, cx);
        Poll::Pending
    }

    /// Reads and drops the rest of the request's body. `false` when the body fails.
    pub(super) fn poll_drop_upload(&self, cx: &mut Context<'_>) -> Poll<bool> {
        let state = &mut *self.state.borrow_mut();
        loop {
            match ready!(state.poll_frame(cx)) {
                Some(Ok(_)) if !state.upload.is_over() => self.clock.record_activity(),
                Some(Err(_)) => return Poll::Ready(false),
                Some(Ok(_)) | None => return Poll::Ready(true),
            }
        }
    }

    /// Ends the interim responses of the current request. Returns their bytes that must still precede the final
    /// response.
    pub(super) fn end_interim(&self) -> Vec<u8> {
        self.state.borrow_mut().interim.end()
    }

    /// Whether the client has sent, or may still send, bytes that were not read.
    pub(super) fn has_unread(&self) -> bool {
        let state = self.state.borrow();
        !state.read_closed && (!state.input.is_empty() || !state.upload.is_over())
    }

    /// Drops the input and reads on. 0 when the client has closed its sending side.
    pub(super) fn poll_drop_input(&self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let state = &mut *self.state.borrow_mut();
        state.input.clear();
        state.input.release_if_empty();
        state.poll_fill(cx)
    }
}

impl<T: Transport> Http1WireState<T> {
    /// Cuts off the current request's body by advancing the request number. Returns the waker of the task that waits
    /// for the body.
    fn revoke_body(&mut self) -> Option<Waker> {
        self.request += 1;
        self.reader_waker.take()
    }

    /// Takes a whole head off the front of the input, once all of it has arrived.
    #[inline(always)]
    fn take_head(
        &mut self,
        bounds: HeadBounds,
        inspected: &InspectedHeaders,
    ) -> Result<Option<Http1RequestHead>, RequestRefusal> {
        if !self.skip_empty_line()? || !self.scan.should_parse(&self.input, bounds) {
            return Ok(None);
        }
        let parsed = request::parse(&self.input, bounds, inspected);
        if let Ok(Some(head)) = &parsed {
            self.input.consume(head.length);
            self.input.release_if_empty();
            self.scan = HeadProgress::default();
            self.request += 1;
            self.upload = match head.extent {
                BodyExtent::Nothing => Http1Upload::Over,
                BodyExtent::Length(length) => Http1Upload::Length(length),
                BodyExtent::Chunked => Http1Upload::chunked(),
            };
            self.interim = InterimQueue::new(head.facts.awaits_continue, head.facts.minor > 0);
            // No reader will ask for an empty body, but the AWS libraries wait for `100 Continue` all the same.
            if head.facts.awaits_continue && self.upload.is_over() {
                self.interim.put_continue();
            }
        }
        parsed
    }

    /// Skips the one empty line that a client may send before a request (RFC 9112 §2.2). `false` when more input is
    /// needed.
    #[inline(always)]
    fn skip_empty_line(&mut self) -> Result<bool, RequestRefusal> {
        match self.input.first() {
            None => return Ok(false),
            Some(b'\r' | b'\n') => {}
            Some(_) => return Ok(true),
        }
        if is_proxy_header(&self.input) {
            return Err(request::PROXY_HEADER);
        }
        if self.scan.has_skipped_empty_line || !b"\r\n".starts_with(&self.input[..self.input.len().min(2)]) {
            return Err(request::EXTRA_EMPTY_LINE);
        }
        if self.input.len() == 1 {
            return Ok(false);
        }
        self.scan.has_skipped_empty_line = true;
        self.input.advance(2);
        self.input.release_if_empty();
        self.skip_empty_line()
    }

    /// [`Http1WireState::poll_fill`] for an idle connection. After a wakeup, data is usually ready, so the readiness
    /// check before the read is skipped.
    fn poll_request(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if std::mem::take(&mut self.is_waiting_for_request) {
            return self.poll_read(cx);
        }
        let outcome = self.poll_fill(cx);
        self.is_waiting_for_request = outcome.is_pending();
        outcome
    }

    /// Reads into a borrowed buffer. 0 when the client has closed its sending side.
    #[inline]
    pub(super) fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if self.input.capacity() == 0
            && let Some(stream) = &mut self.stream
        {
            ready!(stream.poll_readable(cx))?;
        }
        self.poll_read(cx)
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let Some(stream) = &mut self.stream else {
            return Poll::Ready(Err(io::ErrorKind::NotConnected.into()));
        };
        self.input.ensure(1);
        let outcome = pin!(stream.read_buf(&mut *self.input)).poll(cx);
        self.input.release_if_empty();
        self.read_closed |= matches!(outcome, Poll::Ready(Ok(0)));
        outcome
    }

    /// Writes a part of the slices, at least one byte.
    pub(super) fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let Some(client) = &mut self.half_closed
            && let sent_ahead @ 1.. = client.begin_output()
        {
            return Poll::Ready(Ok(sent_ahead));
        }
        let Some(stream) = &mut self.stream else {
            return Poll::Ready(Err(io::ErrorKind::NotConnected.into()));
        };
        let written = match slices {
            [one] => ready!(Pin::new(stream).poll_write(cx, one)),
            several => ready!(Pin::new(stream).poll_write_vectored(cx, several)),
        };
        Poll::Ready(if matches!(written, Ok(0)) { Err(io::ErrorKind::WriteZero.into()) } else { written })
    }

    #[inline(always)]
    pub(super) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().map_or(Poll::Ready(Ok(())), |stream| Pin::new(stream).poll_flush(cx))
    }

    pub(super) fn poll_shutdown(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().map_or(Poll::Ready(Ok(())), |stream| Pin::new(stream).poll_shutdown(cx))
    }

    /// Ends a draining connection without input: [`BUSY_CLIENT_GRACE`] after its last response, or after [`silent_grace`]
    /// if it has had none or the process is replaced.
    #[cold]
    fn poll_drain_end(&mut self, idle_since: Option<Instant>, cx: &mut Context<'_>) -> Poll<NextHead> {
        let idle_since = idle_since.filter(|_| handover::role() != Role::Replaced);
        let end =
            idle_since.map_or_else(|| Instant::now() + silent_grace(), |since| since + BUSY_CLIENT_GRACE);
        ready!(self.scan.grace.get_or_insert_with(|| Box::pin(sleep_until(end))).as_mut().poll(cx));
        Poll::Ready(NextHead::Over(ConnectionEnd::Finished))
    }
}

impl HeadProgress {
    /// Whether the input is worth another attempt to parse it: the head may have become complete or invalid. The input
    /// is parsed when it begins, when an empty line has arrived, and each time its length has doubled. So a head that
    /// arrives byte by byte costs little more than one that arrives at once.
    fn should_parse(&mut self, input: &[u8], bounds: HeadBounds) -> bool {
        let is_first = self.parsed_length == 0;
        if is_first && input.len() < bounds.bytes_max {
            // Most heads arrive whole. Only the few others are scanned for line ends.
            self.parsed_length = input.len();
            return true;
        }
        let has_empty_line = self.lines.has_new_empty_line(input);
        let should_parse =
            has_empty_line || input.len() >= self.parsed_length * 2 || input.len() >= bounds.bytes_max;
        if should_parse {
            self.parsed_length = input.len();
        }
        should_parse
    }
}
