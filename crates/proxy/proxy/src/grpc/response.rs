//! The response to a call on its way to the client. It always ends with a status.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::{Response, StatusCode};
use http_body::{Body as _, Frame, SizeHint};
use ringway_choice::Reason;
use ringway_http::body::idle::BodyIdleTimer;
use ringway_http::body::replayable::ReplayableBody;
use ringway_http::body::{Body, BodyFollower, BoxError, ClientPause};
use ringway_http::clock;
use ringway_http::upstream::{StreamError, UpstreamBody};
use tokio::time::{Sleep, sleep_until};

use super::deadline::Deadline;
use super::status::{CallEnd, Code};
use super::stream::Stream;
use super::tally::Tally;
use crate::exchange::Exchange;
use crate::limits::UNLIMITED;
use crate::router_core::RouterCore;
use crate::routing::table::{OpenRequest, keep_open_until_end};

/// Follows the response to a call until its status, and counts the call then.
#[inline(never)]
pub(crate) fn follow(
    core: &RouterCore,
    exchange: &mut Exchange<'_>,
    mut response: Response<UpstreamBody>,
) -> Response<Body> {
    let tally = Tally::new(core, exchange);
    if response.body().is_end_stream() || response.status() != StatusCode::OK {
        let code = Code::of_head(&response).unwrap_or(Code::UNKNOWN);
        tally.into_iter().for_each(|tally| tally.count(CallEnd::Status(code)));
        return response.map(Body::upstream);
    }
    response.body_mut().count_no_faults();
    // The proxy may end the call early.
    response.headers_mut().remove(http::header::CONTENT_LENGTH);
    exchange.request_body.stop_buffering();
    let only_reads = exchange.routed.is_safe();
    let is_stream = only_reads || !exchange.request_body.has_ended();
    exchange.routed.place.get_mut().take_if(|_| is_stream && !exchange.limits.keeps_streams);
    let idle_max = exchange.limits.calls.as_ref().and_then(|limits| limits.idle);
    response.map(|body| {
        let call = CallResponse {
            body: Body::upstream(body),
            request_body: exchange.request_body.clone(),
            tally,
            deadline: exchange.deadline().copied(),
            deadline_timer: None,
            pause: idle_max.map(BodyIdleTimer::new),
            stream: is_stream.then(|| Stream::new(core, exchange)),
            open: exchange.facts.open_request.take(),
            only_reads,
            has_message: false,
            own_end: None,
        };
        Body::followed(Box::new(call), None)
    })
}

struct CallResponse {
    body: Body,
    request_body: ReplayableBody,
    /// `None` after the end of the call.
    tally: Option<Tally>,
    deadline: Option<Deadline>,
    /// `None` until the call has to wait.
    deadline_timer: Option<Pin<Box<Sleep>>>,
    pause: Option<BodyIdleTimer>,
    stream: Option<Box<Stream>>,
    /// Makes a move of the key's row wait for the call.
    open: Option<OpenRequest>,
    only_reads: bool,
    has_message: bool,
    /// The proxy has ended the call, and the client has not got its status yet.
    own_end: Option<CallEnd>,
}

impl CallResponse {
    /// The backend's next frame. *Errors*: why the proxy ends the call.
    fn poll_backend(&mut self, cx: &mut Context<'_>) -> Poll<Result<Frame<Bytes>, CallEnd>> {
        if self.poll_moved(cx).is_ready() {
            return Poll::Ready(Err(CallEnd::Moved));
        }
        let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) else {
            return self.poll_expired(cx).map(|()| Err(CallEnd::Expired));
        };
        self.pause.iter_mut().for_each(BodyIdleTimer::end);
        Poll::Ready(frame.ok_or(CallEnd::Status(Code::UNKNOWN))?.map_err(
            |error| match error.downcast_ref() {
                Some(StreamError::Reset(_)) if self.is_due() => CallEnd::Expired,
                Some(StreamError::RequestBody) | None => {
                    CallEnd::RequestFailed(self.request_body.failure().unwrap_or(Reason::RequestBody))
                }
                Some(error) => CallEnd::Broken(*error),
            },
        ))
    }

    fn poll_moved(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // The response to a complete write is never cut.
        self.stream.take_if(|_| !self.only_reads && self.request_body.has_ended());
        self.stream.as_mut().map_or(Poll::Pending, |stream| stream.poll_end(self.open.as_ref(), cx))
    }

    fn poll_expired(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(pause) = &mut self.pause
            && pause.poll_expired_after(cx, || self.request_body.moved_at()).is_ready()
        {
            return Poll::Ready(());
        }
        self.poll_deadline(cx)
    }

    fn poll_deadline(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(deadline) = self.deadline else { return Poll::Pending };
        self.deadline_timer.get_or_insert_with(|| Box::pin(sleep_until(deadline.at))).as_mut().poll(cx)
    }

    fn is_due(&self) -> bool {
        self.deadline.is_some_and(|deadline| deadline.is_due(clock::now()))
    }

    /// Ends the call in place of its backend.
    fn cut(&mut self, end: CallEnd) {
        self.end(end);
        self.own_end = Some(end);
    }

    fn end(&mut self, end: CallEnd) {
        let Some(tally) = self.tally.take() else { return };
        tally.count(end);
        self.stream = None;
        let rest = match (end, std::mem::take(&mut self.body)) {
            (CallEnd::Broken(error), _) => Some(Err(error)),
            (_, body) => (!body.is_end_stream()).then_some(Ok(body)),
        };
        if let Some((open, rest)) = self.open.take().zip(rest)
            && !self.only_reads
            && self.request_body.has_ended()
        {
            keep_open_until_end(&open, std::future::ready(rest));
        }
    }
}

impl BodyFollower for CallResponse {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.tally.is_none() {
            return Poll::Ready(self.own_end.take().map(|end| Ok(Frame::trailers(end.trailers()))));
        }
        let mut frame = ready!(self.poll_backend(cx)).unwrap_or_else(|end| {
            self.end(end);
            Frame::trailers(end.trailers())
        });
        if let Some(data) = frame.data_mut() {
            if self.stream.as_mut().is_some_and(|stream| stream.pass(data)) {
                self.cut(CallEnd::Moved);
            }
            if !std::mem::replace(&mut self.has_message, true) {
                self.tally.iter().for_each(|tally| tally.report.node.record_success());
            }
        } else {
            self.end(CallEnd::Status(
                frame.trailers_ref().and_then(Code::in_fields).unwrap_or(Code::UNKNOWN),
            ));
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        self.tally.is_none() && self.own_end.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::default()
    }

    /// The edge would end a pause by a reset, and not by a status.
    fn idle_max(&self) -> Option<Duration> {
        Some(UNLIMITED)
    }

    fn client_pause(&self) -> Option<ClientPause> {
        Some(self.pause.as_ref().map_or(ClientPause::Buffering, |pause| ClientPause::Limit(pause.limit())))
    }

    fn poll_while_unread(&mut self, cx: &mut Context<'_>) {
        self.body.poll_while_unread(cx);
        if self.poll_moved(cx).is_ready() {
            self.cut(CallEnd::Moved);
        } else if self.tally.is_some() && self.poll_deadline(cx).is_ready() {
            self.cut(CallEnd::Expired);
        }
    }

    fn begin_drain(&mut self) {
        self.stream.iter_mut().for_each(|stream| stream.begin_drain());
    }
}

impl Drop for CallResponse {
    fn drop(&mut self) {
        self.end(if self.is_due() { CallEnd::Expired } else { CallEnd::Cancelled });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The allocator's next larger blocks have 448 bytes.
    #[test]
    fn response_of_a_quiet_stream_stays_within_its_memory_limit() {
        assert!(size_of::<CallResponse>() <= 384, "{}", size_of::<CallResponse>());
    }
}
