//! The body of a response on its way to the client.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body as _, Frame, SizeHint};
use tokio::time::Instant;

use super::connection::InFlightCount;
use super::timing::RequestTicket;
use crate::body::idle::BodyIdleTimer;
use crate::body::{Body, BoxError, ClientPause, UnparsedHead};
use crate::counters::{self, BodyStall};

/// Maximum number of bytes of an unwanted request body that are read and dropped to keep its connection usable.
pub(super) const LEFTOVER_BYTES_MAX: u64 = 64 << 10;
/// Maximum time for the rest of an unwanted request body. An HTTP/1.1 response waits for it. An HTTP/2 stream is
/// reset this long after its response.
pub(super) const LEFTOVER_TIME: Duration = Duration::from_secs(1);
/// The longest pause of a stream with [`ClientPause::Buffering`].
const BUFFERING_TIME_MAX: Duration = Duration::from_secs(3_600);

/// The body of a response on its way to the client. The request counts as in flight until this is dropped.
pub(crate) struct ResponseBody {
    body: Body,
    pause: BodyIdleTimer,
    /// Longest time that the client may leave the response unread.
    client_pause_max: Duration,
    in_flight: InFlightCount,
    ticket: RequestTicket,
}

impl ResponseBody {
    /// `limit` is the longest pause of the client. It also limits pauses of the body, unless the body sets its own
    /// limit.
    pub(super) fn new(body: Body, limit: Duration, ticket: RequestTicket, in_flight: InFlightCount) -> Self {
        let pause = BodyIdleTimer::new(body.idle_max().unwrap_or(limit));
        Self { body, pause, client_pause_max: limit, in_flight, ticket }
    }

    /// Takes the part of the response head that is not in the header map.
    pub(super) fn take_unparsed_head(&mut self) -> Option<UnparsedHead> {
        self.body.unparsed_head_mut().take()
    }

    /// Turns the body of a tunnel's response into a guard. The request then no longer counts as in flight.
    pub(super) fn into_answered(self) -> AnsweredRequest {
        AnsweredRequest { _body: self.body, _ticket: self.ticket }
    }

    pub(super) fn inner(&mut self) -> &mut Body {
        &mut self.body
    }

    /// Lets the connection wait for the client as long as this response does. Returns that time.
    pub(super) fn allow_client_pause(&self) -> Duration {
        let Some(pause) = self.body.client_pause() else { return self.client_pause_max };
        self.ticket.clock().allow_client_pause(pause, self.client_pause_max);
        match pause {
            ClientPause::Limit(limit) => limit,
            ClientPause::Buffering => BUFFERING_TIME_MAX,
        }
    }

    /// Keeps the connection from counting as idle after the end of this response.
    pub(super) fn keep_connection_busy(&self) -> RequestTicket {
        self.ticket.clock().begin_request()
    }

    /// The next frame. `active_at`: when the request's body last moved.
    pub(super) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
        active_at: impl Fn() -> Option<Instant>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) {
            self.pause.end();
            return Poll::Ready(frame);
        }
        let idle = ready!(self.pause.poll_expired_after(cx, active_at));
        counters::count(&self.in_flight.counters.body_stalls, BodyStall::Response);
        Poll::Ready(Some(Err(idle.into())))
    }

    pub(super) fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    pub(super) fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// What a request holds after its stream has become a tunnel, until the tunnel ends.
pub(super) struct AnsweredRequest {
    /// The access log writes the request's line when the body is dropped.
    _body: Body,
    /// Keeps the connection from counting as idle.
    _ticket: RequestTicket,
}
