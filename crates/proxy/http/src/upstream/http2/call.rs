//! One request and its response on one stream. Polling for the response also sends the rest of the request.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::{HeaderName, Response, Version};
use http_body::{Body as _, Frame};
use ringway_net::counters::NodeConnectionCounters;
use tokio::time::Instant;

use super::connection::StreamHandle;
use super::head::Http2Head;
use super::pool::StreamLease;
use crate::body::replayable::AttemptBody;
use crate::fields::{is_ringway_field, remove_fields};
use crate::http1::chunked::is_allowed_trailer;
use crate::http1::output_buffer::OutputBuffer;
use crate::http2::frame::error_name;
use crate::http2::hpack;
use crate::interim;
use crate::upstream::UpstreamBody;
use crate::upstream::response_body::FrameAndEnd;

/// Why a stream has no response, or not all of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StreamError {
    /// The backend has not processed the request (RFC 9113 §8.7).
    #[error("the backend refused the stream")]
    Unprocessed,
    /// The backend has reset the stream with this code, or has broken the protocol on it. Other streams go on.
    #[error("the stream was reset with {}", error_name(*.0))]
    Reset(u32),
    /// The connection has ended.
    #[error("the connection to the backend has ended")]
    ConnectionLost {
        /// No other stream of the connection has reported the loss.
        is_first: bool,
        /// The backend was silent, so it may still be working on the request.
        has_timed_out: bool,
    },
    /// The client's body broke off.
    #[error("the request's body broke off")]
    RequestBody,
}

/// A request that waits for its response. Dropping it resets the stream with `CANCEL`.
#[derive(Debug)]
pub struct Http2Call {
    stream: StreamHandle,
    /// `None` when nothing more is sent.
    upload: Option<Upload>,
}

#[derive(Debug)]
struct Upload {
    body: AttemptBody,
    /// The part of the current frame that the backend has not taken yet.
    piece: Bytes,
    /// `piece` is the end of the body.
    is_last: bool,
    /// The fields that are allowed in the trailers.
    announced: Vec<HeaderName>,
}

impl Http2Call {
    /// Opens a stream.
    #[must_use]
    pub fn new(lease: StreamLease, head: Http2Head, body: AttemptBody) -> Self {
        let Http2Head { block, is_head_request, announced } = head;
        let upload =
            (!body.is_end_stream()).then(|| Upload { body, piece: Bytes::new(), is_last: false, announced });
        let stream =
            StreamHandle::new(lease.0, |session| session.open(&block, upload.is_none(), is_head_request));
        Self { stream, upload }
    }

    /// Sends the request, and waits for the head of the response. Takes the call out of `call` when it ends.
    ///
    /// # Errors
    /// [`StreamError`].
    pub fn poll_response(
        call: &mut Option<Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Response<UpstreamBody>, StreamError>> {
        let mut response = Response::new(UpstreamBody::empty());
        let body = ready!(call.as_mut().map_or(Poll::Pending, |call| call.poll_head(cx, &mut response)));
        let Some(call) = call.take() else { return Poll::Pending };
        *response.version_mut() = Version::HTTP_2;
        *response.body_mut() = match body? {
            Some(length) => match call.take_whole_body(length) {
                Some(whole) => UpstreamBody::whole(whole),
                None => UpstreamBody::of_http2(Http2Body { call, length }, false),
            },
            None => UpstreamBody::of_http2(Http2Body { call, length: Some(0) }, true),
        };
        Poll::Ready(Ok(response))
    }

    /// Whether all of the request is on its way.
    #[must_use]
    pub fn is_request_sent(&self) -> bool {
        self.upload.is_none()
    }

    /// Sends the request. Ready when nothing more is sent.
    pub(in crate::upstream) fn poll_request_end(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.send(cx).is_err() || self.is_request_sent() {
            return Poll::Ready(());
        }
        // The client may be silent when the backend resets the stream.
        let has_failed = self.stream.with(|session, id| session.watch(id, cx).error.is_some());
        if has_failed { Poll::Ready(()) } else { Poll::Pending }
    }

    pub(in crate::upstream) fn client_delay_until(&self) -> Option<Instant> {
        self.upload.as_ref()?.body.client_delay_until()
    }

    /// Fills in the head. Returns [`Http2Body::length`] if a body follows.
    fn poll_head(
        &mut self,
        cx: &mut Context<'_>,
        head: &mut Response<UpstreamBody>,
    ) -> Poll<Result<Option<Option<u64>>, StreamError>> {
        self.send(cx)?;
        self.stream.with(|session, id| {
            let stream = session.watch(id, cx);
            for (status, headers) in stream.response.interim.drain(..) {
                interim::forward_parsed(status, headers);
            }
            let Some(status) = stream.response.status else {
                return stream
                    .error
                    .map_or(Poll::Pending, |error| Poll::Ready(Err(self.stream.report(error))));
            };
            let response = &mut stream.response;
            (*head.status_mut(), *head.headers_mut()) = (status, std::mem::take(&mut response.headers));
            Poll::Ready(Ok(response.has_body.then(|| response.length())))
        })
    }

    /// The response's body of this announced length, if the stream has nothing more to do.
    fn take_whole_body(&self, length: Option<u64>) -> Option<Bytes> {
        if length.is_none() || !self.is_request_sent() {
            return None;
        }
        self.stream.with(|session, id| session.take_whole_body(id))
    }

    /// Sends as much of the request as the client has sent and the backend takes.
    fn send(&mut self, cx: &mut Context<'_>) -> Result<(), StreamError> {
        if let Some(upload) = &mut self.upload
            && upload.poll_end(&self.stream, cx)?.is_ready()
        {
            self.upload = None;
        }
        Ok(())
    }
}

impl Upload {
    /// Errors of the stream only end the upload. The receiving half reports them, unless the response is complete.
    fn poll_end(&mut self, stream: &StreamHandle, cx: &mut Context<'_>) -> Poll<Result<(), StreamError>> {
        loop {
            if !self.piece.is_empty() || self.is_last {
                let length = self.piece.len();
                let is_taken = stream.with(|session, id| session.put_data(id, &mut self.piece, self.is_last));
                if self.piece.len() < length {
                    self.body.record_progress();
                }
                if !is_taken {
                    let has_failed = stream.with(|session, id| session.watch(id, cx).error.is_some());
                    return if has_failed { Poll::Ready(Ok(())) } else { Poll::Pending };
                }
                if self.is_last {
                    return Poll::Ready(Ok(()));
                }
                // An empty slice would keep its buffer alive.
                self.piece = Bytes::new();
            }
            let frame = ready!(Pin::new(&mut self.body).poll_frame(cx)).transpose();
            match frame.map_err(|_| StreamError::RequestBody)?.map(Frame::into_data) {
                Some(Ok(data)) => (self.piece, self.is_last) = (data, self.body.is_end_stream()),
                Some(Err(trailers)) if self.put_trailers(stream, &trailers) => return Poll::Ready(Ok(())),
                Some(Err(_)) | None => self.is_last = true,
            }
        }
    }

    /// Returns whether there was a field to send.
    #[cold]
    fn put_trailers(&self, stream: &StreamHandle, trailers: &Frame<Bytes>) -> bool {
        let mut block = OutputBuffer::take();
        for (name, value) in trailers.trailers_ref().into_iter().flatten() {
            if self.announced.contains(name) && is_allowed_trailer(name) {
                hpack::put_field(&mut block, name.as_ref(), value.as_bytes());
            }
        }
        if !block.is_empty() {
            stream.with(|session, id| session.put_trailers(id, &block));
        }
        !block.is_empty()
    }
}

/// The body of a response. Dropping it before its end resets the stream with `CANCEL`.
#[derive(Debug)]
pub(in crate::upstream) struct Http2Body {
    call: Http2Call,
    /// Number of bytes that are left, if the head has said so.
    pub(in crate::upstream) length: Option<u64>,
}

impl Http2Body {
    pub(in crate::upstream) fn poll_piece(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<FrameAndEnd, StreamError>> {
        let call = &mut self.call;
        call.send(cx)?;
        let piece = ready!(call.stream.with(|session, id| session.poll_body(id, cx)));
        let (mut frame, is_last) = piece.map_err(|error| call.stream.report(error))?;
        if let Some(data) = frame.as_ref().and_then(Frame::data_ref) {
            self.length = self.length.map(|left| left.saturating_sub(data.len() as u64));
        } else if let Some(trailers) = frame.as_mut().and_then(Frame::trailers_mut) {
            remove_fields(trailers, |name| is_ringway_field(name.as_bytes()));
        }
        Poll::Ready(Ok((frame, is_last)))
    }

    /// The next [`Self::poll_piece`] meets an error again, and reports it.
    pub(in crate::upstream) fn send_request(&mut self, cx: &mut Context<'_>) {
        let _ = self.call.send(cx);
    }

    pub(in crate::upstream) fn is_request_sent(&self) -> bool {
        self.call.is_request_sent()
    }

    pub(in crate::upstream) fn into_call(self) -> Http2Call {
        self.call
    }

    pub(in crate::upstream) fn counters(&self) -> &NodeConnectionCounters {
        self.call.stream.counters()
    }
}
