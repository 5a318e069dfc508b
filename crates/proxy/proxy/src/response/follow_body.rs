//! A response body that a function passes on.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::Response;
use http_body::{Body as _, Frame, SizeHint};
use ringway_http::body::{Body, BodyFollower, BoxError, ClientPause, SplicedBytes};

/// How long a node or a companion waits for the router in front of it. The router judges the pace of its client, and
/// closes its connection or stream when it gives up.
pub const ROUTER_PATIENCE: Duration = Duration::from_secs(3_600);
/// A router's kernel, or the window of its stream, takes a smaller body at once.
const BUFFERED_BYTES: u64 = 64 << 10;

type NextFrame = Poll<Option<Result<Frame<Bytes>, BoxError>>>;

/// Lets `poll` make each frame of a response out of its body. `poll` is dropped with the response.
#[cold]
pub fn follow_body(
    response: &mut Response<Body>,
    poll: impl FnMut(Pin<&mut Body>, &mut Context<'_>) -> NextFrame + 'static,
) {
    follow(response, |body| FollowedBody { body, poll, sees_all_data: true, client_pause: None });
}

/// Drops `guard` when the body of a response has ended, in whatever way.
#[cold]
pub fn keep_until_end(response: &mut Response<Body>, guard: impl Sized + 'static) {
    let mut guard = Some(guard).filter(|_| !response.body().is_end_stream());
    if guard.is_some() {
        let poll = move |mut body: Pin<&mut Body>, cx: &mut Context<'_>| {
            let frame = body.as_mut().poll_frame(cx);
            guard.take_if(|_| body.is_end_stream() || matches!(frame, Poll::Ready(None | Some(Err(_)))));
            frame
        };
        follow(response, |body| FollowedBody { body, poll, sees_all_data: false, client_pause: None });
    }
}

/// Lets the router that gets this response leave it unread for [`ROUTER_PATIENCE`], in place of the listener's limit.
#[inline]
pub fn wait_for_router(response: &mut Response<Body>) {
    if response.body().size_hint().upper().is_some_and(|bytes| bytes <= BUFFERED_BYTES) {
        return;
    }
    let poll = |body: Pin<&mut Body>, cx: &mut Context<'_>| body.poll_frame(cx);
    let client_pause = Some(ClientPause::Limit(ROUTER_PATIENCE));
    follow(response, |body| FollowedBody { body, poll, sees_all_data: false, client_pause });
}

fn follow<B: BodyFollower + 'static>(response: &mut Response<Body>, follower: impl FnOnce(Body) -> B) {
    let mut body = std::mem::take(response.body_mut());
    let unparsed_head = body.unparsed_head_mut().take();
    *response.body_mut() = Body::followed(Box::new(follower(body)), unparsed_head);
}

struct FollowedBody<F> {
    body: Body,
    poll: F,
    /// No bytes are spliced past `poll`.
    sees_all_data: bool,
    /// Replaces that of `body`.
    client_pause: Option<ClientPause>,
}

impl<F: FnMut(Pin<&mut Body>, &mut Context<'_>) -> NextFrame> BodyFollower for FollowedBody<F> {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> NextFrame {
        (self.poll)(Pin::new(&mut self.body), cx)
    }

    fn splice_response(&mut self) -> Option<SplicedBytes> {
        if self.sees_all_data { None } else { self.body.splice_response() }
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

    fn client_pause(&self) -> Option<ClientPause> {
        self.client_pause.or_else(|| self.body.client_pause())
    }

    fn poll_while_unread(&mut self, cx: &mut Context<'_>) {
        self.body.poll_while_unread(cx);
    }

    fn begin_drain(&mut self) {
        self.body.begin_drain();
    }
}
