//! A response body that a function passes on.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::Response;
use http_body::{Body as _, Frame, SizeHint};
use ringway_http::body::{Body, BodyFollower, BoxError};

type NextFrame = Poll<Option<Result<Frame<Bytes>, BoxError>>>;

/// Lets `poll` make each frame of a response out of its body. `poll` is dropped with the response.
#[cold]
pub(crate) fn follow_body(
    response: &mut Response<Body>,
    poll: impl FnMut(Pin<&mut Body>, &mut Context<'_>) -> NextFrame + 'static,
) {
    let mut body = std::mem::take(response.body_mut());
    let unparsed_head = body.unparsed_head_mut().take();
    *response.body_mut() = Body::followed(Box::new(FollowedBody { body, poll }), unparsed_head);
}

/// Drops `guard` when the body of a response has ended, in whatever way.
#[cold]
pub(crate) fn keep_until_end(response: &mut Response<Body>, guard: impl Sized + 'static) {
    let mut guard = Some(guard).filter(|_| !response.body().is_end_stream());
    if guard.is_some() {
        follow_body(response, move |mut body, cx| {
            let frame = body.as_mut().poll_frame(cx);
            guard.take_if(|_| body.is_end_stream() || matches!(frame, Poll::Ready(None | Some(Err(_)))));
            frame
        });
    }
}

struct FollowedBody<F> {
    body: Body,
    poll: F,
}

impl<F: FnMut(Pin<&mut Body>, &mut Context<'_>) -> NextFrame> BodyFollower for FollowedBody<F> {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> NextFrame {
        (self.poll)(Pin::new(&mut self.body), cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }

    fn idle_max(&self) -> Option<Duration> {
        self.body.idle_max()
    }

    fn unread_max(&self) -> Option<Duration> {
        self.body.unread_max()
    }

    fn poll_while_unread(&mut self, cx: &mut Context<'_>) {
        self.body.poll_while_unread(cx);
    }

    fn begin_drain(&mut self) {
        self.body.begin_drain();
    }
}
