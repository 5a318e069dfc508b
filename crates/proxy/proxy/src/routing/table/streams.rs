//! Requests of a movable table that stay open after the router has responded, or has given up.

use std::io;
use std::mem::ManuallyDrop;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::Response;
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt as _;
use ringway_http::body::{Body, BodyFollower, BoxError, ClientPause};
use ringway_http::upstream::{StreamError, is_connection_timeout};
use tokio::runtime::Handle;

use super::open_requests::OpenRequest;

/// Longest wait for the answer to a write that was given up. It frees the connection of a server that never answers.
const ABANDONED_TIME_MAX: Duration = Duration::from_secs(600);

/// Keeps a write open that the router has given up, until its server has answered.
pub(crate) fn keep_open(open: &OpenRequest, answer: impl Future<Output = ()> + 'static) {
    // If the worker ends first, the request stays open, and the proxy stays registered.
    let open = ManuallyDrop::new(open.abandon());
    if Handle::try_current().is_err() {
        return;
    }
    tokio::task::spawn_local(async move {
        if tokio::time::timeout(ABANDONED_TIME_MAX, answer).await.is_err() {
            tracing::warn!(
                "a backend has not responded to a write for {} s; moves of its key no longer wait for it",
                ABANDONED_TIME_MAX.as_secs()
            );
        }
        drop(ManuallyDrop::into_inner(open));
    });
}

/// [`keep_open`] until the end of a response. A connection that has timed out is no end: its server may only be frozen.
pub(crate) fn keep_open_until_end(
    open: &OpenRequest,
    response: impl Future<Output = Result<Body, StreamError>> + 'static,
) {
    let read = async move {
        let mut body = response.await?;
        while body.frame().await.transpose()?.is_some() {}
        Ok::<_, BoxError>(())
    };
    keep_open(open, async move {
        if read.await.is_err_and(|error| has_timed_out(&error)) {
            std::future::pending().await
        }
    });
}

/// Whether a body has broken off because its connection has timed out.
fn has_timed_out(error: &BoxError) -> bool {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<io::Error>());
    cause.is_some_and(is_connection_timeout)
        || matches!(error.downcast_ref(), Some(StreamError::ConnectionLost { has_timed_out: true, .. }))
}

/// Why a request stays open while the body of its response arrives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OpenBody {
    /// The server may still be writing. The body is read to its end, also if the client leaves.
    Write,
    /// The same, but the body is an event stream, which ends with its client. It would occupy a connection for minutes.
    WriteEvents,
    /// An event stream of a read. It ends when the row is put on hold, so that the client connects again.
    ReadEvents,
}

/// Keeps a request open until the body of its response has ended.
#[cold]
pub(crate) fn follow_response(response: &mut Response<Body>, open: OpenRequest, kind: OpenBody) {
    let mut body = std::mem::take(response.body_mut());
    let unparsed_head = body.unparsed_head_mut().take();
    let follower = OpenResponse { body, open: Some(open), kind };
    *response.body_mut() = Body::followed(Box::new(follower), unparsed_head);
}

struct OpenResponse {
    body: Body,
    /// `None` after the end of the body.
    open: Option<OpenRequest>,
    kind: OpenBody,
}

impl Drop for OpenResponse {
    fn drop(&mut self) {
        if let Some(open) = self.open.as_ref().filter(|_| self.kind == OpenBody::Write) {
            keep_open_until_end(open, std::future::ready(Ok(std::mem::take(&mut self.body))));
        }
    }
}

impl BodyFollower for OpenResponse {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.kind == OpenBody::ReadEvents
            && self.open.as_ref().is_some_and(|open| open.poll_held(cx).is_ready())
        {
            self.body = Body::empty();
        }
        let frame = Pin::new(&mut self.body).poll_frame(cx);
        if self.kind != OpenBody::ReadEvents
            && matches!(&frame, Poll::Ready(Some(Err(error))) if has_timed_out(error))
        {
            self.open.take().inspect(|open| keep_open(open, std::future::pending()));
        }
        if self.body.is_end_stream() {
            self.open = None;
        }
        frame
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
        self.body.client_pause()
    }

    fn poll_while_unread(&mut self, cx: &mut Context<'_>) {
        self.body.poll_while_unread(cx);
    }
}
