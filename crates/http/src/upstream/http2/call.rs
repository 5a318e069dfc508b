//! One request and its response on one stream. Polling for the response also sends the rest of the request.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::client::ResponseFuture;
use h2::{RecvStream, SendStream};
use http::{HeaderName, Method, Request, Response, StatusCode, header};
use http_body::{Body as _, Frame};
use ringway_net::counters::NodeConnectionCounters;

use super::connection::StreamGuard;
use super::pool::StreamLease;
use crate::body::replayable::AttemptBody;
use crate::fields::{is_ringway_field, remove_fields};
use crate::http1::chunked::{announced_trailers, is_allowed_trailer};
use crate::http1::head::parse_decimal;
use crate::interim;
use crate::upstream::UpstreamBody;
use crate::upstream::call::FrameAndEnd;
use crate::upstream::codec::INTERIM_RESPONSES_MAX;

/// This many bytes of a request are queued between two looks at the backend's window.
const UNCHECKED_BYTES_MAX: usize = 16 << 10;
/// The memory of a queued frame besides its data.
const FRAME_OVERHEAD_BYTES: usize = 256;

/// Why a stream has no response, or not all of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StreamError {
    /// The backend has not processed the request (RFC 9113 §8.7).
    #[error("the backend refused the stream")]
    Unprocessed,
    /// The backend has reset the stream with this code, or has broken the protocol on it. Other streams go on.
    #[error("the stream was reset with {:?}", h2::Reason::from(*.0))]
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
    stream: RequestStream,
    response: ResponseFuture,
    is_head_request: bool,
    interim_count: u32,
}

/// The sending half of a stream.
#[derive(Debug)]
struct RequestStream {
    /// `None` when nothing more is sent.
    upload: Option<Upload>,
    guard: StreamGuard,
}

#[derive(Debug)]
struct Upload {
    body: AttemptBody,
    stream: SendStream<Bytes>,
    unchecked_bytes: usize,
    /// The fields that are allowed in the trailers.
    announced: Vec<HeaderName>,
}

impl Http2Call {
    /// Opens a stream. `None` if HTTP/2 cannot carry the head.
    #[must_use]
    pub fn new(mut lease: StreamLease, head: Request<()>, body: AttemptBody) -> Option<Self> {
        let (is_head_request, announced) =
            (head.method() == Method::HEAD, announced_trailers(head.headers()));
        let (response, stream) = lease.sender.send_request(head, body.is_end_stream()).ok()?;
        let upload =
            (!body.is_end_stream()).then_some(Upload { body, stream, unchecked_bytes: 0, announced });
        let stream = RequestStream { upload, guard: StreamGuard::new(lease.connection) };
        Some(Self { stream, response, is_head_request, interim_count: 0 })
    }

    /// Sends the request, and waits for the head of the response. Takes the call out of `call` when it ends.
    ///
    /// # Errors
    /// [`StreamError`].
    pub fn poll_response(
        call: &mut Option<Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Response<UpstreamBody>, StreamError>> {
        let head = ready!(call.as_mut().map_or(Poll::Pending, |call| call.poll_head(cx)));
        call.take().map_or(Poll::Pending, |call| Poll::Ready(head.map(|head| call.into_response(head))))
    }

    /// Whether all of the request is on its way.
    #[must_use]
    pub fn is_request_sent(&self) -> bool {
        self.stream.upload.is_none()
    }

    fn poll_head(&mut self, cx: &mut Context<'_>) -> Poll<Result<Response<RecvStream>, StreamError>> {
        self.stream.send(cx)?;
        while let Some(Ok(response)) = ready!(self.response.poll_informational(cx)) {
            self.interim_count += 1;
            if self.interim_count > INTERIM_RESPONSES_MAX
                || response.status() == StatusCode::SWITCHING_PROTOCOLS
            {
                return Poll::Ready(Err(StreamError::Reset(h2::Reason::PROTOCOL_ERROR.into())));
            }
            if response.status() != StatusCode::CONTINUE {
                interim::forward_parsed(response.status(), response.into_parts().0.headers);
            }
        }
        Pin::new(&mut self.response).poll(cx).map_err(|error| {
            // Only the streams above its last id get a GOAWAY as their error.
            let is_refused = error.is_remote()
                && (error.is_go_away() || error.reason() == Some(h2::Reason::REFUSED_STREAM));
            if is_refused || !self.stream.guard.may_be_sent() {
                StreamError::Unprocessed
            } else {
                self.stream.classify(&error)
            }
        })
    }

    fn into_response(self, head: Response<RecvStream>) -> Response<UpstreamBody> {
        let is_bodiless = self.is_head_request
            || matches!(head.status(), StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
        let length =
            head.headers().get(header::CONTENT_LENGTH).and_then(|value| parse_decimal(value.as_bytes()));
        head.map(|frames| {
            let has_body = !is_bodiless && !frames.is_end_stream();
            UpstreamBody::of_http2(has_body.then_some(Http2Body { stream: self.stream, frames, length }))
        })
    }
}

impl RequestStream {
    /// Sends as much of the request as the client has sent and the backend takes.
    fn send(&mut self, cx: &mut Context<'_>) -> Result<(), StreamError> {
        if let Some(upload) = &mut self.upload
            && upload.poll_end(cx)?.is_ready()
        {
            self.upload = None;
        }
        Ok(())
    }

    #[cold]
    fn classify(&self, error: &h2::Error) -> StreamError {
        match error.reason().filter(|_| error.is_reset()) {
            Some(code) => StreamError::Reset(code.into()),
            None => self.guard.report_loss(),
        }
    }
}

impl Upload {
    /// Errors of the stream only end the upload. The receiving half reports them, unless the response is complete.
    fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), StreamError>> {
        loop {
            if self.unchecked_bytes >= UNCHECKED_BYTES_MAX {
                // There is room for one more byte when the window covers all queued bytes.
                self.stream.reserve_capacity(1);
                while self.stream.capacity() == 0 {
                    let Some(Ok(_)) = ready!(self.stream.poll_capacity(cx)) else {
                        return Poll::Ready(Ok(()));
                    };
                }
                self.unchecked_bytes = 0;
            }
            let frame = ready!(Pin::new(&mut self.body).poll_frame(cx))
                .transpose()
                .map_err(|_| StreamError::RequestBody)?;
            let mut trailers = match frame.map(Frame::into_data) {
                Some(Ok(data)) => {
                    self.unchecked_bytes += data.len() + FRAME_OVERHEAD_BYTES;
                    let is_last = self.body.is_end_stream();
                    if self.stream.send_data(data, is_last).is_err() || is_last {
                        return Poll::Ready(Ok(()));
                    }
                    continue;
                }
                Some(Err(frame)) => frame.into_trailers().unwrap_or_default(),
                None => http::HeaderMap::new(),
            };
            remove_fields(&mut trailers, |name| {
                !self.announced.iter().any(|it| it == name && is_allowed_trailer(it))
            });
            if trailers.is_empty() || self.stream.send_trailers(trailers).is_err() {
                let _ = self.stream.send_data(Bytes::new(), true);
            }
            return Poll::Ready(Ok(()));
        }
    }
}

/// The body of a response. Dropping it before its end resets the stream with `CANCEL`.
#[derive(Debug)]
pub(in crate::upstream) struct Http2Body {
    stream: RequestStream,
    frames: RecvStream,
    /// Number of bytes that are left, if the head has said so.
    pub(in crate::upstream) length: Option<u64>,
}

impl Http2Body {
    pub(in crate::upstream) fn poll_piece(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<FrameAndEnd, StreamError>> {
        self.stream.send(cx)?;
        while let Some(data) = ready!(self.frames.poll_data(cx)) {
            let data = data.map_err(|error| self.stream.classify(&error))?;
            if !data.is_empty() {
                let _ = self.frames.flow_control().release_capacity(data.len());
                self.length = self.length.map(|left| left.saturating_sub(data.len() as u64));
                return Poll::Ready(Ok((
                    Some(Frame::data(data)),
                    self.length == Some(0) && self.frames.is_end_stream(),
                )));
            }
        }
        let mut trailers =
            ready!(self.frames.poll_trailers(cx)).map_err(|error| self.stream.classify(&error))?;
        trailers
            .iter_mut()
            .for_each(|trailers| remove_fields(trailers, |name| is_ringway_field(name.as_bytes())));
        Poll::Ready(Ok((trailers.map(Frame::trailers), true)))
    }

    /// The next [`Self::poll_piece`] meets an error again, and reports it.
    pub(in crate::upstream) fn send_request(&mut self, cx: &mut Context<'_>) {
        let _ = self.stream.send(cx);
    }

    pub(in crate::upstream) fn is_request_sent(&self) -> bool {
        self.stream.upload.is_none()
    }

    pub(in crate::upstream) fn counters(&self) -> &NodeConnectionCounters {
        self.stream.guard.counters()
    }
}
