//! A connection's socket, shared by the connection's task, which reads and writes it, and by one task per stream.
//!
//! A stream's task appends its frames to the connection's output and wakes the connection's task. That task runs last
//! in a turn ([`crate::task_yield`]), so all responses of a turn leave in one send.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use ringway_net::edge::Transport;
use ringway_net::edge::linger::Linger;
use ringway_net::edge::tasks::register_waker;
use tokio::io::AsyncReadExt as _;
use tokio::time::{Instant, Sleep, sleep_until};

use super::session::{DataOutcome, DataPayload, Http2Limits, Http2Session, RequestEvent};
use super::streams::{Http2Stream, StreamId};
use crate::body::BoxError;
use crate::body::client::{BodySource, RequestEnded};
use crate::clock;
use crate::counters::{self, BodyStall, ConnectionEnd, EdgeCounters};
use crate::edge::request::LEFTOVER_TIME;
use crate::edge::timing::{ConnectionClock, READING_TIME_MAX};
use crate::http1::buffers::PooledBuffer;
use crate::http1::unparsed_head::InspectedHeaders;
use crate::http2::frame::Http2ErrorCode;
use crate::http2::input::ConnectionFault;

/// Minimum buffer space for a read.
const READ_BYTES_MIN: usize = 4 << 10;

/// One connection's socket and protocol state.
pub(super) struct Http2Wire<T> {
    state: RefCell<Http2WireState<T>>,
    pub(super) counters: Arc<EdgeCounters>,
}

struct Http2WireState<T> {
    /// `None` once the connection has ended.
    stream: Option<T>,
    input: PooledBuffer,
    session: Http2Session,
    clock: Rc<ConnectionClock>,
    /// Bytes of DATA for which the client has not got its time yet.
    new_data_bytes: usize,
    is_draining: bool,
    /// Why the connection ends, once that is decided. The client is told before the socket closes.
    end_reason: Option<ConnectionEnd>,
    /// Set when all output has been sent and the server's side is closed.
    linger: Option<Linger>,
    /// Streams whose response is complete while the client still sends the request's body, and when each stream is
    /// reset.
    unfinished_uploads: VecDeque<(StreamId, Instant)>,
    upload_timer: Option<Pin<Box<Sleep>>>,
    /// The waker of the connection's task.
    connection_waker: Option<Waker>,
}

impl<T: Transport> Http2Wire<T> {
    /// The state of a connection whose first bytes have already been read.
    pub(super) fn new(
        stream: T,
        first_bytes: &[u8],
        limits: Http2Limits,
        clock: Rc<ConnectionClock>,
        counters: Arc<EdgeCounters>,
    ) -> Rc<Self> {
        let mut input = PooledBuffer::none();
        if !first_bytes.is_empty() {
            input.ensure(first_bytes.len());
            input.extend_from_slice(first_bytes);
        }
        clock.limit_unsent_bytes(&stream);
        let session = Http2Session::new(limits);
        let (stream, end_reason, linger, connection_waker) = (Some(stream), None, None, None);
        let (unfinished_uploads, upload_timer) = (VecDeque::new(), None);
        let state = Http2WireState {
            stream,
            input,
            session,
            clock,
            new_data_bytes: 0,
            is_draining: false,
            end_reason,
            linger,
            unfinished_uploads,
            upload_timer,
            connection_waker,
        };
        Rc::new(Self { state: RefCell::new(state), counters })
    }

    /// Reads and writes until there is an event to answer or the connection has ended.
    pub(super) fn poll_event(
        &self,
        cx: &mut Context<'_>,
        inspected: &InspectedHeaders,
    ) -> Poll<Result<RequestEvent, ConnectionEnd>> {
        let state = &mut *self.state.borrow_mut();
        register_waker(&mut state.connection_waker, cx);
        state.reset_slow_uploads(cx);
        loop {
            let accepts_input = state.end_reason.is_none() && state.session.accepts_input();
            if accepts_input {
                match state.session.next_event(&mut state.input, inspected) {
                    Ok(Some(event)) => return Poll::Ready(Ok(event)),
                    Ok(None) => {}
                    Err(fault) => state.fail(fault),
                }
                state.input.release_if_empty();
            }
            if state.session.take_window_grown() {
                state.session.streams.wake_waiting();
            }
            if accepts_input && state.end_reason.is_none() && !state.session.is_over() {
                match state.poll_read(cx) {
                    Poll::Ready(Ok(0)) => {
                        let is_idle = state.session.streams.is_empty() && state.input.is_empty();
                        let end = if is_idle { ConnectionEnd::Finished } else { ConnectionEnd::Broken };
                        return Poll::Ready(Err(end));
                    }
                    Poll::Ready(Ok(_)) => {
                        state.clock.bytes_read();
                        continue;
                    }
                    Poll::Ready(Err(_)) => return Poll::Ready(Err(ConnectionEnd::Broken)),
                    Poll::Pending => {}
                }
            }
            let written = state.poll_write(cx);
            state.clock.record_write(&written);
            if ready!(written).is_err() {
                return Poll::Ready(Err(ConnectionEnd::Broken));
            }
            if state.end_reason.is_some() || state.session.is_over() {
                ready!(state.poll_close(cx));
                return Poll::Ready(Err(state.end_reason.unwrap_or(ConnectionEnd::Finished)));
            }
            if accepts_input {
                return Poll::Pending;
            }
        }
    }

    /// Begins a new turn: the session counts rapid resets from 0 again.
    pub(super) fn begin_turn(&self, is_late: bool) {
        self.state.borrow_mut().session.begin_turn(is_late);
    }

    /// [`Http2Session::has_too_many_resets`].
    #[inline]
    pub(super) fn has_too_many_resets(&self) -> bool {
        self.state.borrow().session.has_too_many_resets()
    }

    /// Sends frames from the connection's own task.
    pub(super) fn send_frames<R>(&self, put: impl FnOnce(&mut Http2Session) -> R) -> R {
        put(&mut self.state.borrow_mut().session)
    }

    /// Sends frames from a stream's task, and wakes the connection's task to write them.
    pub(super) fn send_frames_and_wake<R>(&self, put: impl FnOnce(&mut Http2Session) -> R) -> R {
        let state = &mut *self.state.borrow_mut();
        let outcome = put(&mut state.session);
        state.wake_connection();
        outcome
    }

    /// Resets a stream whose client does not read the response.
    pub(super) fn cancel_unread(&self, id: StreamId) {
        counters::count(&self.counters.body_stalls, BodyStall::Unread);
        self.send_frames_and_wake(|session| session.put_reset(id, Http2ErrorCode::Cancel));
    }

    /// Resets a stream whose tunnel broke, unless the stream has already ended.
    pub(super) fn cancel(&self, id: StreamId) {
        self.send_frames_and_wake(|session| session.cancel(id));
    }

    /// Tells the tasks of all streams that the worker stops.
    pub(super) fn begin_drain(&self) {
        let state = &mut *self.state.borrow_mut();
        state.is_draining = true;
        state.session.streams.wake_all();
    }

    pub(super) fn is_draining(&self) -> bool {
        self.state.borrow().is_draining
    }

    /// Whether this side is closed, and only waits for the client to close its own.
    pub(super) fn is_lingering(&self) -> bool {
        self.state.borrow().linger.is_some()
    }

    /// When a stream with a request body last moved, in either direction.
    pub(super) fn moved_at(&self, id: StreamId) -> Option<Instant> {
        self.state.borrow().session.streams.get(id)?.upload.as_ref()?.moved_at
    }

    /// From when the pause of a stream that cannot send counts, if that may be later than its beginning.
    pub(super) fn served_at(&self, id: StreamId, limit: Duration) -> Option<Instant> {
        let state = self.state.borrow();
        if state.session.streams.get(id)?.send_window <= 0 {
            return self.moved_at(id);
        }
        // A stream with an open window only waits for its turn.
        Some(state.clock.after_burst(state.clock.active_at()?, limit))
    }

    /// [`Http2Stream::awaits_upload`].
    pub(super) fn awaits_upload(&self, id: StreamId) -> bool {
        self.state.borrow().session.streams.get(id).is_some_and(Http2Stream::awaits_upload)
    }

    /// After [`Self::hang_up`]: ready when the last stream has delivered its request's body.
    pub(super) fn poll_uploads_read(&self, cx: &Context<'_>) -> Poll<()> {
        let state = &mut *self.state.borrow_mut();
        if state.session.streams.is_empty() {
            return Poll::Ready(());
        }
        register_waker(&mut state.connection_waker, cx);
        Poll::Pending
    }

    /// Call this when the response has been sent or its task was dropped.
    pub(super) fn finish(&self, id: StreamId) {
        // The state can be borrowed already only if a panic is unwinding.
        if let Ok(mut state) = self.state.try_borrow_mut() {
            if state.session.finish(id) {
                state.unfinished_uploads.push_back((id, Instant::now() + LEFTOVER_TIME));
                state.wake_connection();
            }
            if !state.session.out.is_empty() || state.session.is_over() || state.stream.is_none() {
                state.wake_connection();
            }
        }
    }

    /// Whether the stream still exists. Registers the calling task, which is woken when the stream ends.
    pub(super) fn is_open(&self, id: StreamId, cx: &Context<'_>) -> bool {
        let stream = &mut self.state.borrow_mut().session.streams;
        stream.get_mut(id).map(|stream| register_waker(&mut stream.task, cx)).is_some()
    }

    /// Sends DATA, at most 64 KiB per call. Ready when all of `data` has been queued and there is space for more.
    /// Otherwise the task that [`Http2Wire::is_open`] registered is woken when the client accepts more.
    ///
    /// *Errors*: the stream has ended.
    pub(super) fn poll_data(
        &self,
        id: StreamId,
        data: &mut impl DataPayload,
        is_last: bool,
    ) -> Poll<Result<(), RequestEnded>> {
        let state = &mut *self.state.borrow_mut();
        let before = data.len();
        let sent = state.session.put_data(id, data, is_last);
        state.new_data_bytes += before - data.len();
        if sent != DataOutcome::Nothing {
            if !is_last {
                state.record_movement(id);
            }
            state.wake_connection();
        }
        match sent {
            DataOutcome::Whole if is_last || state.session.accepts_input() => return Poll::Ready(Ok(())),
            DataOutcome::Gone => return Poll::Ready(Err(RequestEnded)),
            // Other streams may send first. All waiting tasks are woken when the output has been written.
            DataOutcome::Whole | DataOutcome::Part => state.session.streams.wait(id, true),
            DataOutcome::Nothing => state.session.streams.wait(id, false),
        }
        Poll::Pending
    }

    /// Closes the socket at the end of the connection, and ends the streams that need it.
    pub(super) fn hang_up(&self) {
        // The state can be borrowed already only if a panic is unwinding.
        let Ok(mut state) = self.state.try_borrow_mut() else { return };
        state.stream = None;
        state.session.streams.clear_incomplete();
    }
}

impl<T: Transport> Http2WireState<T> {
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let Some(stream) = &mut self.stream else { return Poll::Ready(Ok(0)) };
        if self.input.capacity() == 0 {
            ready!(stream.poll_readable(cx))?;
        }
        self.input.ensure(READ_BYTES_MIN);
        let outcome = pin!(stream.read_buf(&mut *self.input)).poll(cx);
        self.input.release_if_empty();
        outcome
    }

    /// Writes all queued output.
    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(stream) = &mut self.stream else {
            return Poll::Ready(Err(io::ErrorKind::NotConnected.into()));
        };
        if self.session.out.is_empty() {
            return Pin::new(stream).poll_flush(cx);
        }
        while !self.session.out.is_empty() {
            let written = ready!(Pin::new(&mut *stream).poll_write(cx, &self.session.out))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            // Any progress counts, however few bytes the client accepts at a time.
            self.clock.record_write(&Poll::Ready(()));
            self.session.out.advance(written);
            if self.new_data_bytes > 0 {
                let data_bytes = self.new_data_bytes.min(written);
                self.new_data_bytes -= data_bytes;
                self.clock.allow_reading(data_bytes);
            }
        }
        self.session.out.release_if_empty();
        let flushed = Pin::new(stream).poll_flush(cx);
        self.session.streams.wake_waiting();
        flushed
    }

    /// Resets the streams whose client has sent an unwanted body for too long.
    fn reset_slow_uploads(&mut self, cx: &mut Context<'_>) {
        while let Some((id, deadline)) = self.unfinished_uploads.front().copied() {
            let timer = self.upload_timer.get_or_insert_with(|| Box::pin(sleep_until(deadline)));
            if timer.deadline() != deadline {
                timer.as_mut().reset(deadline);
            }
            if timer.as_mut().poll(cx).is_pending() {
                return;
            }
            self.unfinished_uploads.pop_front();
            self.session.reset_upload(id);
        }
        self.upload_timer = None;
    }

    /// Closes the server's side, then lingers until the client has closed its own.
    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(stream) = &mut self.stream else { return Poll::Ready(()) };
        let mut linger = match self.linger.take() {
            Some(linger) => linger,
            None if ready!(Pin::new(stream).poll_shutdown(cx)).is_err() => return Poll::Ready(()),
            None if self.end_reason.is_some() => Linger::new(),
            None => Linger::starting_at(self.clock.after_reading(Instant::now())),
        };
        let end = linger.poll_end(cx, |cx| {
            self.input.clear();
            self.poll_read(cx)
        });
        self.linger = Some(linger);
        end
    }

    /// Records that a stream has moved in one direction, for the timers of the other one.
    fn record_movement(&mut self, id: StreamId) {
        if let Some(upload) = self.session.streams.get_mut(id).and_then(|stream| stream.upload.as_mut()) {
            upload.moved_at = Some(clock::now());
        }
    }

    fn fail(&mut self, fault: ConnectionFault) {
        tracing::debug!(error = %fault, "a client sent malformed HTTP/2");
        self.session.fail(fault);
        self.end_reason = Some(ConnectionEnd::Protocol);
    }

    fn wake_connection(&mut self) {
        if let Some(connection_waker) = &self.connection_waker {
            connection_waker.wake_by_ref();
        }
    }
}

impl<T: Transport> BodySource for Http2Wire<T> {
    fn poll_body(&self, request: u64, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let state = &mut *self.state.borrow_mut();
        let polled = state.session.poll_upload(request as StreamId, cx);
        if polled.is_ready() {
            state.record_movement(request as StreamId);
        }
        if !state.session.out.is_empty() {
            // The output holds a WINDOW_UPDATE or `100 Continue` for the client.
            state.wake_connection();
        }
        polled.map(|frame| frame.map(|frame| frame.map_err(Into::into)))
    }

    fn prepare_long_read(&self, request: u64) {
        self.state.borrow_mut().session.join_upload(request as StreamId);
    }

    fn remaining_size(&self, request: u64) -> Option<SizeHint> {
        self.state.borrow().session.upload_size(request as StreamId)
    }

    fn awaits_continue(&self, request: u64) -> bool {
        self.state.borrow().session.upload_awaits_continue(request as StreamId)
    }

    fn abandon(&self, request: u64) {
        if let Ok(mut state) = self.state.try_borrow_mut() {
            state.session.abandon_upload(request as StreamId);
            state.wake_connection();
        }
    }

    fn active_at(&self, request: u64) -> Option<Instant> {
        let moved_at = self.moved_at(request as StreamId)?;
        let state = self.state.borrow();
        // The upload may need a WINDOW_UPDATE that waits behind the response, in the client's kernel.
        let has_response = state.session.streams.get(request as StreamId)?.has_response_head;
        let read_by = state.clock.after_reading(moved_at).min(moved_at + READING_TIME_MAX);
        Some(if has_response { read_by } else { moved_at })
    }

    fn count_stall(&self) {
        counters::count(&self.counters.body_stalls, BodyStall::Request);
    }
}
