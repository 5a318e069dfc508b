//! A request body on its way to a node: streamed, and buffered up to a limit for a retry.

use std::any::Any;
use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body as _, Frame, SizeHint};
use ringway_net::splice::{SPLICED_BYTES_MIN, SplicedBytes};
use ringway_reason::Reason;
use tokio::time::{Instant, timeout};

use crate::body::{Body, BodyFailure, BoxError};

/// Maximum number of buffered frames; then they are merged. A body that arrives byte by byte would otherwise take many
/// times its size in memory.
const BUFFERED_FRAMES_MAX: usize = 1_024;

/// A buffered frame up to this size is copied, unless it is the first. An uncopied frame may keep 16 KiB alive, and a
/// body may consist of a thousand such frames.
const COPIED_FRAME_BYTES_MAX: usize = 4 << 10;

/// A body above this size may not fit into a socket's buffer, so its writes follow the backend's reads.
pub(crate) const LONG_BODY_BYTES: u64 = 64 << 10;

/// The body of one request, for all its attempts.
///
/// Each attempt sends an [`AttemptBody`] from [`ReplayableBody::start_attempt`]. It first sends the buffered frames and
/// then reads more from the client. Only the newest attempt may read from the client. An older attempt, whose
/// connection may still be closing, ends with an error.
#[derive(Debug, Clone)]
pub struct ReplayableBody {
    /// `None` for a request without a body, which needs no allocation.
    shared: Option<Rc<RefCell<ReplayableBodyState>>>,
}

#[derive(Debug)]
struct ReplayableBodyState {
    source: Body,
    /// Data frames that were already read from the client, while they are within the limits.
    buffered: Vec<Bytes>,
    buffered_bytes: usize,
    buffered_bytes_max: usize,
    /// [`ReplayableBody::set_reservation`].
    reservation: Option<Box<dyn Any>>,
    trailers: Option<Box<HeaderMap>>,
    size: SizeHint,
    stage: ClientBodyStage,
    /// The body cannot be sent again: it exceeded `buffered_bytes_max`, so the buffer was emptied, or the client's
    /// body failed.
    is_start_dropped: bool,
    /// Number of the attempt that may read from the client.
    attempt: u32,
    /// That attempt has taken the last buffered frame.
    is_buffer_sent: bool,
    /// When the client's data last moved. Each time, the request's deadline is extended.
    progress: Option<Instant>,
    /// The last read from the client found no data, and the body is not complete.
    awaits_client: bool,
    /// Number of bytes that were taken from the client.
    taken_bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClientBodyStage {
    Flowing,
    Ended,
    /// With the reason that the client gets.
    Broken(Reason),
}

/// The request body as one attempt sends it.
#[derive(Debug)]
pub struct AttemptBody {
    shared: Option<Rc<RefCell<ReplayableBodyState>>>,
    attempt: u32,
    /// Index of the next buffered frame to send.
    next: usize,
    done: bool,
}

/// The client's body failed, or a newer attempt has replaced this one.
#[derive(Debug, thiserror::Error)]
#[error("the request's body is not available any more")]
struct BodyUnavailable;

impl ReplayableBody {
    /// Buffers up to `buffered_bytes_max` bytes of `source`.
    #[must_use]
    #[inline]
    pub fn new(source: Body, buffered_bytes_max: usize) -> Self {
        if source.is_end_stream() {
            return Self { shared: None };
        }
        let size = source.size_hint();
        let shared = ReplayableBodyState {
            source,
            buffered: Vec::new(),
            buffered_bytes: 0,
            buffered_bytes_max,
            reservation: None,
            trailers: None,
            size,
            stage: ClientBodyStage::Flowing,
            is_start_dropped: false,
            attempt: 0,
            is_buffer_sent: false,
            progress: None,
            awaits_client: false,
            taken_bytes: 0,
        };
        Self { shared: Some(Rc::new(RefCell::new(shared))) }
    }

    /// The body for another attempt. The previous attempt can read no more from the client.
    #[must_use]
    pub fn start_attempt(&self) -> AttemptBody {
        let attempt = self.shared.as_ref().map_or(0, |shared| {
            let mut shared = shared.borrow_mut();
            shared.attempt += 1;
            (shared.awaits_client, shared.is_buffer_sent) = (false, false);
            shared.attempt
        });
        AttemptBody { shared: self.shared.clone(), attempt, next: 0, done: false }
    }

    /// Records that no attempt is sending the body, so the request does not wait for the client.
    #[cold]
    pub fn stop_waiting(&self) {
        if let Some(shared) = &self.shared {
            shared.borrow_mut().awaits_client = false;
        }
    }

    /// Keeps a backend from completing a write that has waited, if its client has left meanwhile. The client's close is
    /// behind the body, so it shows in time only if the socket's buffer has taken the whole body.
    #[cold]
    pub fn refuse_end_after_close(&self) {
        let Some(mut shared) = self.shared.as_ref().map(|shared| shared.borrow_mut()) else { return };
        if shared.size.upper().is_none_or(|length| length > LONG_BODY_BYTES)
            && let Some(client) = shared.source.as_client_mut()
        {
            client.refuse_end_after_close();
        }
    }

    /// Frees the buffer: now if all of it was sent, otherwise when the next frame arrives. Call this when no further
    /// attempt can follow.
    pub fn stop_buffering(&self) {
        let Some(mut shared) = self.shared.as_ref().map(|shared| shared.borrow_mut()) else { return };
        shared.buffered_bytes_max = 0;
        if shared.is_buffer_sent {
            (shared.buffered, shared.is_start_dropped) = (Vec::new(), true);
        }
    }

    /// Whether the whole body can be sent again.
    #[must_use]
    pub fn replayable(&self) -> bool {
        self.shared.as_ref().is_none_or(|shared| !shared.borrow().is_start_dropped)
    }

    /// Whether the length of the body is unknown and the body is not complete.
    #[must_use]
    pub fn is_open_ended(&self) -> bool {
        self.shared.as_ref().is_some_and(|shared| {
            let shared = shared.borrow();
            shared.stage == ClientBodyStage::Flowing && shared.size.exact().is_none()
        })
    }

    /// The length of a body that can be sent again, whenever an attempt fails. `None` for any other body.
    #[must_use]
    #[inline]
    pub fn repeatable_length(&self) -> Option<u64> {
        (self.replayable() && !self.may_exceed_buffer()).then(|| self.length_min())
    }

    /// Whether the body is not complete, and its length is unknown or above the limit for a retry.
    #[must_use]
    #[inline]
    pub fn may_exceed_buffer(&self) -> bool {
        self.shared.as_ref().is_some_and(|shared| {
            let shared = shared.borrow();
            shared.stage == ClientBodyStage::Flowing
                && shared.size.exact().is_none_or(|length| length > shared.buffered_bytes_max as u64)
        })
    }

    /// Whether the client waits for `100 Continue` and the body was not read yet.
    #[must_use]
    pub fn awaits_continue(&self) -> bool {
        self.shared.as_ref().is_some_and(|shared| shared.borrow().awaits_continue())
    }

    /// Buffers a small body completely before it is sent, so that it can be sent with its length: many backends (WSGI,
    /// CGI) do not accept chunks. Returns when the body is complete, when it exceeds the limits for a retry, or after
    /// `time`.
    #[cold]
    pub async fn read_ahead(&self, time: Duration) {
        let Some(shared) = self.shared.as_ref().filter(|shared| shared.borrow().buffered_bytes_max > 0)
        else {
            return;
        };
        let read = poll_fn(|cx| {
            let shared = &mut *shared.borrow_mut();
            while shared.stage == ClientBodyStage::Flowing
                && shared.buffered_bytes <= shared.buffered_bytes_max
                && shared.has_capacity()
            {
                ready!(shared.poll_source(cx, FrameBuffering::Always));
            }
            Poll::Ready(())
        });
        // After the timeout, the body is sent in chunks.
        let _ = timeout(time, read).await;
        self.stop_waiting();
    }

    /// Takes the next data from the client, before the first attempt. [`Self::restore`] must follow.
    ///
    /// # Errors
    /// [`Self::failure`].
    pub async fn take_data(&self) -> Result<Option<Bytes>, Reason> {
        let Some(shared) = &self.shared else { return Ok(None) };
        let frame = poll_fn(|cx| shared.borrow_mut().poll_source(cx, FrameBuffering::Never)).await;
        self.failure().map_or_else(|| Ok(frame.and_then(|frame| frame.ok()?.into_data().ok())), Err)
    }

    /// Buffers all data that [`Self::take_data`] has returned, whatever its size.
    pub fn restore(&self, data: Bytes) {
        if let Some(shared) = self.shared.as_ref().filter(|_| !data.is_empty()) {
            shared.borrow_mut().buffer(&data, FrameBuffering::Always);
        }
    }

    /// Stores a guard that accounts for the memory of the [restored](Self::restore) data. It is dropped with that data.
    pub fn set_reservation(&self, reservation: Box<dyn Any>) {
        if let Some(shared) = &self.shared {
            shared.borrow_mut().reservation = Some(reservation);
        }
    }

    /// Frees the buffer if the last attempt has taken all of it. No further attempt may follow.
    pub fn free_sent_frames(&self) {
        if let Some(mut shared) =
            self.shared.as_ref().map(|it| it.borrow_mut()).filter(|it| it.is_buffer_sent)
        {
            shared.buffered.fill(Bytes::new());
        }
    }

    /// Why the client's body failed, if it did.
    #[must_use]
    pub fn failure(&self) -> Option<Reason> {
        match self.shared.as_ref()?.borrow().stage {
            ClientBodyStage::Broken(reason) => Some(reason),
            ClientBodyStage::Flowing | ClientBodyStage::Ended => None,
        }
    }

    /// Whether the whole body was read from the client.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.shared.as_ref().is_none_or(|shared| shared.borrow().stage == ClientBodyStage::Ended)
    }

    /// Until when the client delayed the request: now, if an attempt is waiting for more of the body, otherwise the
    /// time when its data last moved.
    ///
    /// While a node accepts no data, the request does not wait for the client.
    #[must_use]
    pub fn client_delay_until(&self) -> Option<Instant> {
        self.shared.as_ref()?.borrow().client_delay_until()
    }

    /// Number of bytes that were taken from the client.
    #[must_use]
    pub fn taken_bytes(&self) -> u64 {
        self.shared.as_ref().map_or(0, |shared| shared.borrow().taken_bytes)
    }

    /// When the body last moved. `None` for a small body that was complete at its first read.
    #[must_use]
    pub fn moved_at(&self) -> Option<Instant> {
        self.shared.as_ref()?.borrow().progress
    }

    /// The length of the body, as far as it is known.
    #[must_use]
    pub fn length_min(&self) -> u64 {
        self.shared.as_ref().map_or(0, |shared| {
            let shared = shared.borrow();
            shared.size.lower().max(shared.buffered_bytes as u64)
        })
    }

    /// The most memory that the body takes while the request is held. Reserved memory is not counted again.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        self.shared.as_ref().map_or(0, |shared| {
            let shared = shared.borrow();
            if shared.reservation.is_some() {
                return 0;
            }
            let size = shared.size.upper().unwrap_or(u64::MAX);
            usize::try_from(size)
                .unwrap_or(usize::MAX)
                .min(shared.buffered_bytes_max)
                .max(shared.buffered_bytes)
        })
    }
}

/// Whether a frame from the client must be buffered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FrameBuffering {
    /// The frame must be buffered, because no attempt has sent it yet.
    Always,
    /// The frame is buffered only for a possible retry, and only while the whole body is within the limits.
    WithinBound,
    /// The caller keeps the frame.
    Never,
}

impl ReplayableBodyState {
    fn awaits_continue(&self) -> bool {
        self.stage == ClientBodyStage::Flowing && self.buffered.is_empty() && self.source.awaits_continue()
    }

    fn client_delay_until(&self) -> Option<Instant> {
        if self.awaits_client { Some(Instant::now()) } else { self.progress }
    }

    fn is_long(&self) -> bool {
        self.is_start_dropped || self.size.lower().max(self.buffered_bytes as u64) > LONG_BODY_BYTES
    }

    fn has_capacity(&self) -> bool {
        self.buffered.len() < BUFFERED_FRAMES_MAX
    }

    fn poll_source(
        &mut self,
        cx: &mut Context<'_>,
        buffering: FrameBuffering,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match self.stage {
            ClientBodyStage::Ended => return Poll::Ready(None),
            ClientBodyStage::Broken(_) => return Poll::Ready(Some(Err(BodyUnavailable.into()))),
            ClientBodyStage::Flowing => {}
        }
        // An earlier long read could exceed the limit for a retry before a dead connection is noticed.
        if self.is_start_dropped
            && let Some(client) = self.source.as_client_mut()
        {
            client.prepare_long_read();
        }
        let polled = Pin::new(&mut self.source).poll_frame(cx);
        let has_waited = std::mem::replace(&mut self.awaits_client, polled.is_pending());
        let polled = ready!(polled);
        // A small body that is here at its first read may have arrived long ago.
        if has_waited || self.progress.is_some() || self.is_start_dropped {
            self.progress = Some(Instant::now());
        }
        match &polled {
            Some(Ok(frame)) => {
                self.taken_bytes += frame.data_ref().map_or(0, |data| data.len() as u64);
                if let Some(data) = frame.data_ref().filter(|_| buffering != FrameBuffering::Never) {
                    self.buffer(data, buffering);
                } else if let Some(trailers) = frame.trailers_ref() {
                    // Always copied: trailers are rare, and no larger than a header section.
                    self.trailers = Some(Box::new(trailers.clone()));
                }
                // Nothing follows the trailers, even if the source does not report its end yet.
                if frame.is_trailers() || self.source.is_end_stream() {
                    self.stage = ClientBodyStage::Ended;
                }
            }
            None => self.stage = ClientBodyStage::Ended,
            Some(Err(error)) => {
                self.stage = ClientBodyStage::Broken(BodyFailure::reason_of(error));
                self.is_start_dropped = true;
            }
        }
        Poll::Ready(polled)
    }

    /// *Invariant*: with [`FrameBuffering::WithinBound`], the newest attempt has already sent all buffered frames. So
    /// the buffer may be emptied, or its frames merged.
    fn buffer(&mut self, data: &Bytes, buffering: FrameBuffering) {
        self.buffered_bytes += data.len();
        if buffering == FrameBuffering::WithinBound {
            if self.buffered_bytes > self.buffered_bytes_max {
                self.is_start_dropped = true;
            } else if !self.has_capacity() {
                self.buffered = vec![self.buffered.concat().into()];
            }
        }
        if self.is_start_dropped {
            self.buffered = Vec::new();
            self.buffered_bytes = 0;
            self.reservation = None;
        } else {
            let is_small = data.len() <= COPIED_FRAME_BYTES_MAX && !self.buffered.is_empty();
            self.buffered.push(if is_small { Bytes::copy_from_slice(data) } else { data.clone() });
        }
    }
}

impl http_body::Body for AttemptBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = self.get_mut();
        let Some(shared) = &this.shared else { return Poll::Ready(None) };
        let mut shared = shared.borrow_mut();
        if this.done {
            return Poll::Ready(None);
        }
        if shared.attempt != this.attempt {
            return Poll::Ready(Some(Err(BodyUnavailable.into())));
        }
        if let Some(data) = shared.buffered.get(this.next).cloned() {
            this.next += 1;
            shared.is_buffer_sent = this.next == shared.buffered.len();
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        if shared.stage == ClientBodyStage::Ended
            && let Some(trailers) = shared.trailers.clone()
        {
            this.done = true;
            return Poll::Ready(Some(Ok(Frame::trailers(*trailers))));
        }
        let polled = ready!(shared.poll_source(cx, FrameBuffering::WithinBound));
        match &polled {
            Some(Ok(frame)) if frame.is_trailers() => this.done = true,
            Some(Ok(_)) => (this.next, shared.is_buffer_sent) = (shared.buffered.len(), true),
            _ => {}
        }
        Poll::Ready(polled)
    }

    #[inline]
    fn is_end_stream(&self) -> bool {
        let Some(shared) = &self.shared else { return true };
        let shared = shared.borrow();
        let sent = self.next >= shared.buffered.len() && (shared.trailers.is_none() || self.done);
        shared.attempt == self.attempt && shared.stage == ClientBodyStage::Ended && sent
    }

    fn size_hint(&self) -> SizeHint {
        let Some(shared) = &self.shared else { return SizeHint::with_exact(0) };
        let shared = shared.borrow();
        // The size is asked for before the first frame is sent. Later the hint would have to cover only the rest of the
        // body.
        if self.next == 0 { shared.size } else { SizeHint::default() }
    }
}

impl AttemptBody {
    /// Takes the next bytes from the client without a copy. `None`: poll for a frame.
    ///
    /// Spliced bytes cannot be sent again. So a body that still allows a retry is spliced only when more has arrived than
    /// its buffer takes, and `is_connection_alive` confirms that no retry is due.
    pub(crate) fn splice(
        &mut self,
        cx: &Context<'_>,
        is_connection_alive: impl FnOnce() -> bool,
    ) -> Option<SplicedBytes> {
        let shared = &mut *self.shared.as_ref()?.borrow_mut();
        let reads_client = shared.attempt == self.attempt
            && shared.stage == ClientBodyStage::Flowing
            && self.next >= shared.buffered.len();
        let client = shared.source.as_client_mut().filter(|_| reads_client)?;
        let mut bytes_min = SPLICED_BYTES_MIN;
        if !shared.is_start_dropped {
            let room = shared.buffered_bytes_max.saturating_sub(shared.buffered_bytes) as u64;
            bytes_min = bytes_min.max(room.saturating_add(1));
            if client.size_hint().lower() < bytes_min || !is_connection_alive() {
                return None;
            }
        }
        let spliced = client.splice(bytes_min, cx)?;
        shared.taken_bytes += spliced.len();
        if client.is_end_stream() {
            shared.stage = ClientBodyStage::Ended;
        }
        (shared.is_start_dropped, shared.buffered, shared.buffered_bytes) = (true, Vec::new(), 0);
        (shared.awaits_client, shared.progress) = (false, Some(Instant::now()));
        Some(spliced)
    }

    /// Records that the backend has taken a part of a long body. A slow backend would otherwise look like a stalled one.
    pub(crate) fn record_progress(&self) {
        let Some(shared) = &self.shared else { return };
        let shared = &mut *shared.borrow_mut();
        if shared.is_long() {
            shared.progress = Some(Instant::now());
            if let Some(client) = shared.source.as_client_mut() {
                client.record_progress();
            }
        }
    }

    /// [`ReplayableBody::taken_bytes`].
    #[inline]
    pub(crate) fn taken_bytes(&self) -> u64 {
        self.shared.as_ref().map_or(0, |shared| shared.borrow().taken_bytes)
    }

    /// Whether the body is known to exceed [`LONG_BODY_BYTES`], or cannot be sent again.
    pub(crate) fn is_long(&self) -> bool {
        self.shared.as_ref().is_some_and(|shared| shared.borrow().is_long())
    }

    /// [`ReplayableBody::client_delay_until`].
    pub(crate) fn client_delay_until(&self) -> Option<Instant> {
        self.shared.as_ref()?.borrow().client_delay_until()
    }

    /// Whether the client waits for `100 Continue` and the body was not read yet.
    pub(crate) fn awaits_continue(&self) -> bool {
        self.shared.as_ref().is_some_and(|shared| shared.borrow().awaits_continue())
    }

    /// The length of the body, if it is buffered completely, has no trailers, and none of it was sent.
    pub(crate) fn buffered_length(&self) -> Option<u64> {
        let shared = self.shared.as_ref()?.borrow();
        let is_complete =
            shared.stage == ClientBodyStage::Ended && !shared.is_start_dropped && shared.trailers.is_none();
        (is_complete && self.next == 0).then_some(shared.buffered_bytes as u64)
    }
}

#[cfg(test)]
mod tests;
