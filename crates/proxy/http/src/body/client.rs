//! A request's body as its reader sees it, independent of the connection's HTTP version.

use std::fmt;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use ringway_reason::Reason;
use thiserror::Error;
use tokio::time::{Instant, Sleep, sleep};

use crate::body::idle::BodyIdleTimer;
use crate::body::{BodyFailure, BoxError, SplicedBytes};

/// Time in which the runtime reports a close that directly follows a body.
const CLOSE_DELAY: Duration = Duration::from_millis(2);

/// The connection has ended or continued with other requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("the request of this body is over")]
pub(crate) struct RequestEnded;

/// A connection as the source of its requests' bodies.
pub(crate) trait BodySource {
    /// The next frame of a request's body. [`RequestEnded`] when the request is over.
    fn poll_body(&self, request: u64, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>>;
    /// Takes the next bytes of the body without a copy, if at least `bytes_min` have arrived. `None`: poll for a frame.
    fn splice(&self, _request: u64, _bytes_min: u64, _: &Context<'_>) -> Option<SplicedBytes> {
        None
    }
    /// Lets the next [`BodySource::poll_body`] read much at once.
    fn prepare_long_read(&self, _request: u64) {}
    /// Size of the unread part; `None` when the body has been read to its end.
    fn remaining_size(&self, request: u64) -> Option<SizeHint>;
    /// Whether the client still waits for `100 Continue` before it sends the body. The first
    /// [`BodySource::poll_body`] sends `100 Continue`.
    fn awaits_continue(&self, request: u64) -> bool;
    /// The reader was dropped: the rest of the body is unwanted.
    fn abandon(&self, request: u64);
    /// When the request's body or its response last moved.
    fn active_at(&self, _request: u64) -> Option<Instant> {
        None
    }
    /// Records that the backend has taken a part of a long piece of the body.
    fn record_progress(&self) {}
    /// Passes [`ClientBody::set_pause_max`] on, if the source reads another body with a timer.
    fn set_pause_max(&self, _: Duration) {}
    /// Counts a body whose client sent nothing for too long.
    fn count_stall(&self);
    /// Whether the close of a client arrives only behind its body, as with HTTP/1.1.
    fn closes_behind_body(&self) -> bool {
        false
    }
    /// The state of the connection. With HTTP/2, the request of a client that has left is dropped instead.
    fn client_state(&self) -> ClientState {
        ClientState::Open
    }
}

/// What a connection shows of its client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientState {
    /// No close has arrived.
    Open,
    /// The client has closed its sending side. It has left, or waits for the response like `nc -N`.
    HalfClosed,
    /// The client has reset the connection, or `edge.abort_on_close` takes its close for that.
    Gone,
}

/// Lets a request look at its client.
pub struct ClientHandle(Rc<dyn BodySource>);

impl ClientHandle {
    /// The present state. *Cost*: no system call.
    #[must_use]
    pub fn state(&self) -> ClientState {
        self.0.client_state()
    }

    /// Whether a close or a reset has arrived.
    #[must_use]
    pub fn has_closed(&self) -> bool {
        self.state() != ClientState::Open
    }
}

/// The body of a request. Fails with [`crate::edge::BodyIdle`] when the client stops sending.
pub(crate) struct ClientBody {
    source: Rc<dyn BodySource>,
    request: u64,
    /// The body has ended or failed. Further bytes of the connection belong to other requests.
    has_ended: bool,
    pause: BodyIdleTimer,
    /// Set by [`Self::refuse_end_after_close`].
    end_check: Option<Box<EndCheck>>,
}

type PolledFrame = Option<Result<Frame<Bytes>, BoxError>>;

/// The end of a body, while it is held back, and the timer for that.
#[derive(Default)]
struct EndCheck(Option<(PolledFrame, Pin<Box<Sleep>>)>);

impl ClientBody {
    /// The body of the request with this number on its connection. The longest pause inside the body is `pause_max`.
    pub(crate) fn new(source: Rc<dyn BodySource>, request: u64, pause_max: Duration) -> Self {
        Self { source, request, has_ended: false, pause: BodyIdleTimer::new(pause_max), end_check: None }
    }

    /// Makes the body fail instead of end if its client has closed.
    pub(crate) fn refuse_end_after_close(&mut self) {
        if self.source.closes_behind_body() {
            self.end_check.get_or_insert_default();
        }
    }

    fn holds_end(&self) -> bool {
        self.end_check.as_ref().is_some_and(|check| check.0.is_some())
    }

    #[cold]
    fn poll_held_end(&mut self, cx: &mut Context<'_>) -> Poll<PolledFrame> {
        let Some((end, timer)) = self.end_check.as_mut().and_then(|check| check.0.as_mut()) else {
            return Poll::Ready(None);
        };
        ready!(timer.as_mut().poll(cx));
        let end = end.take();
        self.end_check = None;
        match self.source.client_state() {
            ClientState::Open => Poll::Ready(end),
            _ => Poll::Ready(Some(Err(BodyFailure(Reason::ClientClosed).into()))),
        }
    }

    pub(crate) fn client(&self) -> ClientHandle {
        ClientHandle(Rc::clone(&self.source))
    }

    pub(crate) fn set_pause_max(&mut self, pause_max: Duration) {
        self.pause.set_limit(pause_max);
        self.source.set_pause_max(pause_max);
    }

    pub(crate) fn pause_max(&self) -> Duration {
        self.pause.limit()
    }

    /// The connection, and the number of the request on it.
    pub(crate) fn source(&self) -> (Rc<dyn BodySource>, u64) {
        (Rc::clone(&self.source), self.request)
    }

    pub(crate) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.has_ended {
            return self.poll_held_end(cx);
        }
        if let Poll::Ready(frame) = self.source.poll_body(self.request, cx) {
            self.pause.end();
            self.has_ended =
                !matches!(frame, Some(Ok(_))) || self.source.remaining_size(self.request).is_none();
            if self.has_ended
                && let Some(check) = &mut self.end_check
            {
                check.0 = Some((frame, Box::pin(sleep(CLOSE_DELAY))));
                return self.poll_held_end(cx);
            }
            return Poll::Ready(frame);
        }
        let idle = ready!(self.pause.poll_expired_after(cx, || self.source.active_at(self.request)));
        self.source.count_stall();
        Poll::Ready(Some(Err(idle.into())))
    }

    /// [`BodySource::splice`].
    pub(crate) fn splice(&mut self, bytes_min: u64, cx: &Context<'_>) -> Option<SplicedBytes> {
        if self.end_check.is_some() {
            return None;
        }
        let spliced = self.source.splice(self.request, bytes_min, cx)?;
        self.pause.end();
        self.has_ended = self.source.remaining_size(self.request).is_none();
        Some(spliced)
    }

    /// [`BodySource::record_progress`].
    pub(crate) fn record_progress(&self) {
        self.source.record_progress();
    }

    /// [`BodySource::prepare_long_read`].
    pub(crate) fn prepare_long_read(&self) {
        self.source.prepare_long_read(self.request);
    }

    /// Whether the client waits for `100 Continue` before it sends the body.
    pub(crate) fn awaits_continue(&self) -> bool {
        !self.has_ended && self.source.awaits_continue(self.request)
    }

    pub(crate) fn is_end_stream(&self) -> bool {
        !self.holds_end() && (self.has_ended || self.source.remaining_size(self.request).is_none())
    }

    pub(crate) fn size_hint(&self) -> SizeHint {
        let size = if self.has_ended { None } else { self.source.remaining_size(self.request) };
        size.unwrap_or_else(|| SizeHint::with_exact(0))
    }
}

impl Drop for ClientBody {
    fn drop(&mut self) {
        self.source.abandon(self.request);
    }
}

impl fmt::Debug for ClientBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClientBody({:?})", self.size_hint())
    }
}
