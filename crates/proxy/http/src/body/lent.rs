//! Bodies that are lent to code which knows only [`http_body::Body`], and may wrap them.
//!
//! A [`Body`] has more than frames: its client, its time limits, and the calls by which the edge drives it. A wrapper
//! hides all of that. So the borrower gets a [`LentBody`], and the lender keeps a [`Loan`] that reaches past any wrapper.

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body as _, Frame, SizeHint};
use ringway_net::upstream::LOSS_DELAY;
use ringway_reason::Reason;
use tokio::time::Instant;

use super::client::{BodySource, ClientBody};
use super::{Body, BodyFailure, BodyFollower, BoxError, ClientPause, ClientState, SplicedBytes};
use crate::clock;
use crate::edge::EdgeOptions;

type NextFrame = Poll<Option<Result<Frame<Bytes>, BoxError>>>;

/// The borrower's handle of a body. Dropping it drops the body.
pub struct LentBody(Rc<Loan>);

/// The lender's handle of a body.
pub struct Loan {
    /// Empty once the borrower has dropped the body.
    body: RefCell<Body>,
    /// The task that waits for the next frame.
    reader: RefCell<Option<Waker>>,
    /// When the last frame came. `None` until the reader has had to wait, because earlier frames may have arrived long ago.
    moved_at: Cell<Option<Instant>>,
    failure: Cell<Option<Reason>>,
}

impl LentBody {
    /// Lends a body.
    #[must_use]
    pub fn new(body: Body) -> Self {
        let loan = Loan {
            body: RefCell::new(body),
            reader: RefCell::default(),
            moved_at: Cell::default(),
            failure: Cell::default(),
        };
        Self(Rc::new(loan))
    }

    /// The lender's handle.
    #[must_use]
    pub fn loan(&self) -> Rc<Loan> {
        Rc::clone(&self.0)
    }

    /// Takes back a body that nothing has wrapped.
    #[must_use]
    pub fn into_inner(self) -> Body {
        self.0.body.take()
    }
}

impl http_body::Body for LentBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> NextFrame {
        let loan = &self.0;
        let polled = Pin::new(&mut *loan.body.borrow_mut()).poll_frame(cx);
        let Poll::Ready(frame) = polled else {
            loan.reader.replace(Some(cx.waker().clone()));
            return Poll::Pending;
        };
        let has_waited = loan.reader.take().is_some();
        if has_waited || loan.moved_at.get().is_some() {
            loan.moved_at.set(Some(clock::now()));
        }
        if let Some(Err(error)) = &frame {
            loan.failure.set(Some(BodyFailure::reason_of(error)));
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.0.body.borrow().is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.body.borrow().size_hint()
    }
}

impl Drop for LentBody {
    fn drop(&mut self) {
        self.0.reader.take();
        self.0.body.take();
    }
}

impl Loan {
    /// Whether the lent body itself has failed. An error of its wrapper is then no fault of the borrower.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.failure.get().is_some()
    }

    /// Gives the wrapper of a lent response body the time limits of that body, and passes the edge's calls on.
    #[must_use]
    pub fn wrapped_response(self: Rc<Self>, wrapper: Body) -> Body {
        Body::followed(Box::new(WrappedResponse { wrapper, loan: self }), None)
    }
}

struct WrappedResponse {
    wrapper: Body,
    loan: Rc<Loan>,
}

impl BodyFollower for WrappedResponse {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> NextFrame {
        Pin::new(&mut self.wrapper).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.wrapper.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.wrapper.size_hint()
    }

    fn idle_max(&self) -> Option<Duration> {
        self.loan.body.borrow().idle_max()
    }

    fn client_pause(&self) -> Option<ClientPause> {
        self.loan.body.borrow().client_pause()
    }

    fn begin_drain(&mut self) {
        self.loan.body.borrow_mut().begin_drain();
    }

    fn poll_while_unread(&mut self, cx: &mut Context<'_>) {
        // The borrower may read in a task of its own, which must keep its wakeups.
        let reader = self.loan.reader.borrow();
        let waker = reader.as_ref().unwrap_or(cx.waker());
        self.loan.body.borrow_mut().poll_while_unread(&mut Context::from_waker(waker));
    }
}

/// The client of a request whose body is lent. Each body that is sent in the client's name gets this client.
pub struct LentRequest {
    loan: Rc<Loan>,
    /// The connection, and the request's number on it. `None` if the edge has given the request no client.
    source: Option<(Rc<dyn BodySource>, u64)>,
    pause_max: Duration,
    arrived: Instant,
    is_over: Cell<bool>,
}

impl LentRequest {
    /// Lends the body of a request that has just arrived.
    #[must_use]
    pub fn new(mut body: Body) -> (Rc<Self>, LentBody) {
        let client = body.as_client_mut();
        let source = client.as_deref().map(ClientBody::source);
        let pause_max = client.map_or(EdgeOptions::BODY_IDLE_TIMEOUT_DEFAULT, |client| client.pause_max());
        let lent = LentBody::new(body);
        let request =
            Self { loan: lent.loan(), source, pause_max, arrived: clock::now(), is_over: Cell::new(false) };
        (Rc::new(request), lent)
    }

    /// When the request arrived.
    #[must_use]
    pub fn arrived(&self) -> Instant {
        self.arrived
    }

    /// Why the client's body has failed, if it has.
    #[must_use]
    pub fn failure(&self) -> Option<Reason> {
        self.loan.failure.get()
    }

    /// Records that the client has its response, or has left. It counts as [gone](ClientState::Gone) from now on, because
    /// it may send its next write.
    pub fn end(&self) {
        self.is_over.set(true);
    }

    /// Makes a body of this client out of a body that has come back without a wrapper.
    #[must_use]
    pub fn unwrapped_body(self: Rc<Self>, body: LentBody, expects_continue: bool) -> Body {
        let is_unchanged = Rc::ptr_eq(&body.0, &self.loan);
        self.client_body(Body::boxed(body), is_unchanged, expects_continue)
    }

    /// Makes a body of this client out of any other body. `expects_continue`: its head has `Expect`.
    #[must_use]
    pub fn wrapped_body(self: Rc<Self>, body: Body, expects_continue: bool) -> Body {
        self.client_body(body, false, expects_continue)
    }

    fn client_body(self: Rc<Self>, body: Body, is_unchanged: bool, expects_continue: bool) -> Body {
        let pause_max = self.pause_max;
        let source = ReturnedBody { request: self, body: RefCell::new(body), is_unchanged, expects_continue };
        ClientBody::new(Rc::new(source), 0, pause_max).into()
    }

    fn client_state(&self) -> ClientState {
        if self.is_over.get() {
            return ClientState::Gone;
        }
        match self.source.as_ref().map_or(ClientState::Open, |(source, _)| source.client_state()) {
            // The router does not know how long the borrower has kept the request.
            ClientState::HalfClosed if self.time_since_client_moved() >= LOSS_DELAY => ClientState::Gone,
            state => state,
        }
    }

    fn time_since_client_moved(&self) -> Duration {
        self.loan.moved_at.get().unwrap_or(self.arrived).elapsed()
    }
}

/// The body that a borrower has passed on, with the connection of the client.
struct ReturnedBody {
    request: Rc<LentRequest>,
    body: RefCell<Body>,
    /// `body` has exactly the client's bytes, so they may bypass it.
    is_unchanged: bool,
    expects_continue: bool,
}

impl BodySource for ReturnedBody {
    fn poll_body(&self, _: u64, cx: &mut Context<'_>) -> NextFrame {
        let frame = ready!(Pin::new(&mut *self.body.borrow_mut()).poll_frame(cx));
        // A wrapper may have changed the type of the client's error.
        if matches!(frame, Some(Err(_)))
            && let Some(reason) = self.request.failure()
        {
            return Poll::Ready(Some(Err(BodyFailure(reason).into())));
        }
        Poll::Ready(frame)
    }

    fn splice(&self, _: u64, bytes_min: u64, cx: &Context<'_>) -> Option<SplicedBytes> {
        if !self.is_unchanged {
            return None;
        }
        self.request.loan.body.borrow_mut().as_client_mut()?.splice(bytes_min, cx)
    }

    fn prepare_long_read(&self, _: u64) {
        if let Some(client) = self.request.loan.body.borrow_mut().as_client_mut() {
            client.prepare_long_read();
        }
    }

    fn remaining_size(&self, _: u64) -> Option<SizeHint> {
        let body = self.body.borrow();
        (!body.is_end_stream()).then(|| body.size_hint())
    }

    fn awaits_continue(&self, _: u64) -> bool {
        self.expects_continue && self.request.loan.body.borrow().awaits_continue()
    }

    fn abandon(&self, _: u64) {
        self.body.take();
    }

    fn active_at(&self, _: u64) -> Option<Instant> {
        let (source, number) = self.request.source.as_ref()?;
        source.active_at(*number)
    }

    fn record_progress(&self) {
        if let Some((source, _)) = &self.request.source {
            source.record_progress();
        }
    }

    fn set_pause_max(&self, pause_max: Duration) {
        self.request.loan.body.borrow_mut().set_client_pause_max(pause_max);
    }

    fn count_stall(&self) {
        if let Some((source, _)) = &self.request.source {
            source.count_stall();
        }
    }

    fn client_state(&self) -> ClientState {
        self.request.client_state()
    }
}
