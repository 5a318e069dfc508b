//! Sends the rest of a request whose response has ended.
//!
//! A backend may respond first and read the body afterwards, as with `202 Accepted`. So a response does not end its request.
//! A backend that wants no more closes its connection, or resets its stream (RFC 9112 §9.5, RFC 9113 §8.1).

use std::any::Any;
use std::future::poll_fn;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::Instant;

use crate::body::idle::BodyIdleTimer;
use crate::upstream::{Http2Call, UpstreamCall};

/// The terms under which a request outlasts its response.
#[derive(Debug)]
pub struct UploadTerms {
    /// How long the backend may take nothing of the body.
    pub pause_max: Duration,
    /// Dropped when both the response and the request have ended.
    pub guard: Box<dyn Any>,
}

/// A request that is incomplete at the end of its response.
pub(super) enum RemainingUpload {
    Http1(UpstreamCall),
    Http2(Http2Call),
}

impl RemainingUpload {
    /// Sends the rest in a task of its own. The request is reset unless it becomes complete.
    #[cold]
    pub(super) fn spawn(mut self, terms: UploadTerms) {
        tokio::task::spawn_local(async move {
            let mut pause = BodyIdleTimer::new(terms.pause_max);
            let end = poll_fn(|cx| match self.poll_end(cx) {
                Poll::Pending => pause.poll_expired_after(cx, || self.client_delay_until()).map(drop),
                Poll::Ready(()) => Poll::Ready(()),
            });
            end.await;
            self.close();
            drop(terms.guard);
        });
    }

    /// Ready when the request is sent, or either side has ended it.
    fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match self {
            Self::Http1(call) => call.upload.poll_send(cx, &mut call.lease).map(drop),
            Self::Http2(call) => call.poll_request_end(cx),
        }
    }

    fn client_delay_until(&self) -> Option<Instant> {
        match self {
            Self::Http1(call) => call.upload.body().client_delay_until(),
            Self::Http2(call) => call.client_delay_until(),
        }
    }

    /// The connection is not reused, because a further request would wait until the backend has read this one.
    fn close(self) {
        match self {
            Self::Http1(mut call) if call.is_sent() => call.lease.settle(),
            Self::Http2(call) if call.is_request_sent() => {}
            _ => tracing::debug!("an upload has broken off after the end of its response"),
        }
    }
}
