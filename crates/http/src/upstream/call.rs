//! One request and its response on one connection. No task runs beside it: polling for the response head, and later for
//! the body, also sends the rest of the request.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Response, Version};
use http_body::{Frame, SizeHint};
use tokio::io::AsyncWrite as _;
use tokio::time::Instant;

use crate::body::{BoxError, SplicedBytes, UnparsedHead};
use crate::http1::buffers::{PooledBuffer, take_front};
use crate::http1::chunked::{ChunkedDecoder, DecodedChunk};
use crate::tls::is_refusal_of_client;
use crate::upstream::codec::{
    AddedFields, RequestHeadError, ResponseBodyEnd, UpstreamHeadReader, UpstreamRequest,
    UpstreamResponseError, UpstreamResponseHead,
};
use crate::upstream::http2::{Http2Body, StreamError};
use crate::upstream::upload::{UploadError, UpstreamUpload};
use crate::upstream::{ConnectionLease, OutstandingGuard, Tunnel};

/// A node that sends nothing of a body for this long has stalled. After a shorter silence, the client has left for its own reasons.
const STALL_TIME: Duration = Duration::from_secs(1);

/// A request with its head written, ready for a connection.
#[derive(Debug)]
pub struct PreparedRequest(UpstreamUpload);

/// A request and the connection it is sent on. Dropping it closes the connection.
#[derive(Debug)]
pub struct UpstreamCall {
    lease: ConnectionLease,
    upload: UpstreamUpload,
    input: PooledBuffer,
}

/// Why there is no response. The connection must not be used again.
#[derive(Debug)]
pub enum UpstreamCallError {
    /// The connection took no byte of the request.
    NotSent,
    /// The client's body broke off, or its length differs from `Content-Length`.
    RequestBody,
    /// The node could read the head as another request than the one that was routed, so it was not sent.
    RequestHead,
    /// The node refused this router's certificate, or the lack of one, before it read the request.
    ClientCertificateRefused,
    /// The connection ended before the first byte of the response.
    NoResponse,
    /// The connection broke or ended within the response head.
    IncompleteHead,
    /// The received bytes are not a valid response.
    Protocol(UpstreamResponseError),
}

impl PreparedRequest {
    /// Writes the request's head.
    ///
    /// # Errors
    /// [`UpstreamCallError::RequestBody`] when `Content-Length` differs from the length of the body, and
    /// [`UpstreamCallError::RequestHead`].
    pub fn new<F: AddedFields>(request: UpstreamRequest<'_, F>) -> Result<Self, UpstreamCallError> {
        UpstreamUpload::new(request).map(Self).map_err(|error| match error {
            RequestHeadError::BodyLength => UpstreamCallError::RequestBody,
            RequestHeadError::DividedLine => UpstreamCallError::RequestHead,
        })
    }
}

impl UpstreamCall {
    /// Binds a request to the connection that it is sent on.
    #[must_use]
    pub fn new(lease: ConnectionLease, request: PreparedRequest) -> Self {
        Self { lease, upload: request.0, input: PooledBuffer::none() }
    }

    /// Sends the request and waits for the response head, which [`UpstreamCall::begin_response`] needs. `sent` turns
    /// true when the connection takes the first byte.
    ///
    /// # Errors
    /// [`UpstreamCallError`]. Then drop the call.
    ///
    /// *Cost*: one system call to send and one to receive for messages of usual size. No buffer is held while waiting.
    #[inline]
    pub fn head(
        &mut self,
        sent: &Cell<bool>,
    ) -> impl Future<Output = Result<UpstreamResponseHead, UpstreamCallError>> {
        let mut reader = UpstreamHeadReader::new(
            self.upload.is_head_request,
            self.upload.may_forward_lines,
            self.upload.upgrade.clone(),
        );
        poll_fn(move |cx| self.poll_head(cx, &mut reader, sent))
    }

    /// Waits until the node has answered a request that was given up, or has closed the connection. If the request is
    /// incomplete, the node learns that nothing more comes.
    ///
    /// Lost bytes are not sent again, because they could arrive after a later write. The wait then has no end: the node
    /// may have the request although its acknowledgement is missing.
    pub async fn wait_for_answer(mut self) {
        self.lease.stop_retransmitting();
        let lease = if self.upload.is_done() {
            if self.head(&Cell::new(true)).await.is_ok() {
                return self.lease.settle();
            }
            self.lease
        } else {
            let Self { mut lease, mut input, upload } = self;
            drop(upload);
            let _ = poll_fn(|cx| Pin::new(&mut lease).poll_shutdown(cx)).await;
            // The first bytes could be `100 Continue`. A node closes the connection after its answer.
            while let Ok(1..) = poll_fn(|cx| lease.poll_receive(cx, &mut input)).await {
                input.clear();
            }
            lease
        };
        if lease.has_timed_out() {
            drop(lease);
            std::future::pending().await
        }
    }

    /// Whether the connection has taken the whole request.
    #[must_use]
    pub fn is_sent(&self) -> bool {
        self.upload.is_done()
    }

    #[inline(never)]
    fn poll_head(
        &mut self,
        cx: &mut Context<'_>,
        reader: &mut UpstreamHeadReader,
        sent: &Cell<bool>,
    ) -> Poll<Result<UpstreamResponseHead, UpstreamCallError>> {
        self.send(cx, sent)?;
        loop {
            match ready!(self.lease.poll_receive(cx, &mut self.input)) {
                Err(error) if is_refusal_of_client(&error) => {
                    return Poll::Ready(Err(UpstreamCallError::ClientCertificateRefused));
                }
                Ok(0) | Err(_) => {
                    let is_silent = self.input.is_empty() && reader.is_at_start();
                    let error = if is_silent {
                        UpstreamCallError::NoResponse
                    } else {
                        UpstreamCallError::IncompleteHead
                    };
                    return Poll::Ready(Err(self.classify_error(error)));
                }
                Ok(_) => {}
            }
            match reader.read(&mut self.input) {
                Ok(None) if reader.has_continue() && self.upload.continue_body() => self.send(cx, sent)?,
                Ok(None) => {}
                Ok(Some(head)) => {
                    self.upload.handle_response();
                    return Poll::Ready(Ok(head));
                }
                Err(error) => {
                    return Poll::Ready(Err(self.classify_error(UpstreamCallError::Protocol(error))));
                }
            }
        }
    }

    /// Sends as much of the request as is available.
    #[inline(always)]
    fn send(&mut self, cx: &mut Context<'_>, sent: &Cell<bool>) -> Result<(), UpstreamCallError> {
        let result = self.upload.poll_send(cx, &mut self.lease);
        sent.set(self.upload.has_sent_bytes());
        match result {
            Poll::Ready(Err(UploadError::Body)) => Err(UpstreamCallError::RequestBody),
            Poll::Ready(Err(UploadError::Connection)) if !self.upload.has_sent_bytes() => {
                Err(if self.lease.has_refused_client() {
                    UpstreamCallError::ClientCertificateRefused
                } else {
                    UpstreamCallError::NotSent
                })
            }
            // A node may refuse a request before it has read all of it. Then its response is already here.
            Poll::Ready(Err(UploadError::Connection) | Ok(())) | Poll::Pending => Ok(()),
        }
    }

    /// The error of a failed connection: `NotSent` if it took no byte of the request, otherwise `error`.
    fn classify_error(&self, error: UpstreamCallError) -> UpstreamCallError {
        if self.upload.has_sent_bytes() { error } else { UpstreamCallError::NotSent }
    }

    /// Builds the response in `slot`: it is large, and returning it would copy it. The request counts as outstanding
    /// until the response body is dropped.
    ///
    /// # Errors
    /// [`UpstreamCallError::Protocol`] if body bytes that came with the head are malformed. The connection is
    /// closed.
    #[inline]
    pub fn begin_response(
        mut self,
        head: UpstreamResponseHead,
        outstanding: OutstandingGuard,
        slot: &mut Option<Response<UpstreamBody>>,
    ) -> Result<&Response<UpstreamBody>, UpstreamCallError> {
        let UpstreamResponseHead { status, is_http10, headers, opening, end, idle_max, body } = head;
        let mut frame = body;
        let rest = match end {
            ResponseBodyEnd::Length(_) if frame.is_some() => None,
            ResponseBodyEnd::Length(length) => Some(RemainingBody::Length(length)),
            ResponseBodyEnd::Close => Some(RemainingBody::Close),
            ResponseBodyEnd::Tunnel => None,
            ResponseBodyEnd::Chunks => {
                let mut decoder = ChunkedDecoder::lenient();
                let chunk = decoder.decode(&mut self.input);
                match chunk.map_err(|error| UpstreamCallError::Protocol(error.into()))? {
                    DecodedChunk::More => Some(RemainingBody::Chunks(decoder)),
                    DecodedChunk::Data(data) => {
                        frame = Some(data);
                        (!decoder.try_end(&mut self.input)).then_some(RemainingBody::Chunks(decoder))
                    }
                    DecodedChunk::End(None) => None,
                    DecodedChunk::End(Some(trailers)) => Some(RemainingBody::Trailers(trailers)),
                }
            }
        };
        let mut unparsed_head = opening.map(UnparsedHead::Answer);
        let stream = match rest {
            Some(rest) => {
                let body = Box::new(Http1Body { call: self, rest, idle_max });
                Some(UpstreamBodyStream::new(BodySource::Http1(body)))
            }
            None if end == ResponseBodyEnd::Tunnel => {
                unparsed_head = Some(UnparsedHead::Tunnel(Box::new(Tunnel::new(self.lease, self.input))));
                None
            }
            None => {
                self.complete(idle_max);
                None
            }
        };
        let frame = frame.filter(|frame| !frame.is_empty());
        let body = UpstreamBody { unparsed_head, frame, stream, _outstanding: Some(outstanding) };
        let response = slot.insert(Response::new(body));
        *response.status_mut() = status;
        if is_http10 {
            *response.version_mut() = Version::HTTP_10;
        }
        if let Some(headers) = headers {
            *response.headers_mut() = headers;
        }
        Ok(response)
    }

    /// Ends a response that was read to its end. The connection goes back to its pool if the request was also sent
    /// whole.
    ///
    /// Extra bytes after a response belong to no request. The response stays valid and the connection is closed, as it
    /// is when such bytes arrive later.
    #[inline(always)]
    fn complete(mut self, idle_max: Duration) {
        match self.upload.is_done() {
            true if self.input.is_empty() && !idle_max.is_zero() => self.lease.release(idle_max),
            true => self.lease.settle(),
            false => {}
        }
    }
}

/// A response body on its way from a node to the client. It holds the connection until the last frame, unless the whole
/// body came with the head.
#[derive(Debug)]
pub struct UpstreamBody {
    /// Response header lines that are forwarded unparsed, or the tunnel that follows the response.
    pub(crate) unparsed_head: Option<UnparsedHead>,
    /// The first frame.
    frame: Option<Bytes>,
    /// `None` when the connection has no more data for this body.
    stream: Option<Box<UpstreamBodyStream>>,
    /// `None` over HTTP/2, where a body occupies no connection.
    _outstanding: Option<OutstandingGuard>,
}

/// A body that is still being received.
#[derive(Debug)]
struct UpstreamBodyStream {
    source: BodySource,
    /// A body that breaks off or stalls counts as a fault of its node.
    counts_faults: bool,
    /// [`UpstreamBody::silence_max`].
    silence_max: Option<Duration>,
    /// Since when the client waits for the node's next frame.
    silent_since: Option<Instant>,
    on_incomplete: Option<Box<dyn IncompleteCounter>>,
}

#[derive(Debug)]
enum BodySource {
    /// Boxed, because it would double the size for each stream of HTTP/2.
    Http1(Box<Http1Body>),
    Http2(Http2Body),
}

#[derive(Debug)]
struct Http1Body {
    call: UpstreamCall,
    rest: RemainingBody,
    /// [`UpstreamResponseHead::idle_max`].
    idle_max: Duration,
}

/// Counts a response whose body broke off or stalled, beside the counters of its node.
pub trait IncompleteCounter: std::fmt::Debug {
    /// Called at most once for a response.
    fn count(&self);

    /// Follows [`Self::count`] if the body has broken off, and has not only stalled.
    fn note_break(&self) {}
}

#[derive(Debug)]
enum RemainingBody {
    /// Number of bytes left.
    Length(u64),
    Chunks(ChunkedDecoder),
    /// Only these trailers. They came with the head.
    Trailers(HeaderMap),
    /// Everything until the connection ends.
    Close,
}

/// Why a response body breaks off.
#[derive(Debug, thiserror::Error)]
enum UpstreamBodyError {
    #[error("the backend closed the connection in the middle of its response")]
    Truncated,
    #[error("the connection to the backend broke in the middle of its response: {0}")]
    Connection(#[from] io::Error),
    #[error("the backend's response broke off: {0}")]
    Protocol(#[from] UpstreamResponseError),
    #[error("the request's body broke off while the backend was responding")]
    RequestBody,
}

/// A frame, if there is one, and whether it is the last one.
pub(super) type FrameAndEnd = (Option<Frame<Bytes>>, bool);

impl UpstreamBodyStream {
    fn new(source: BodySource) -> Box<Self> {
        Box::new(Self {
            source,
            counts_faults: true,
            silence_max: None,
            silent_since: None,
            on_incomplete: None,
        })
    }

    /// Number of bytes that are left, if it is known.
    fn length(&self) -> Option<u64> {
        match &self.source {
            BodySource::Http1(body) => match body.rest {
                RemainingBody::Length(left) => Some(left),
                _ => None,
            },
            BodySource::Http2(body) => body.length,
        }
    }

    /// Counts a body that is dropped before its end, if the node has stalled. A body without a length may be a stream of
    /// events, whose pauses are no fault.
    #[cold]
    fn count_stall(&self) {
        let has_stalled = self.silent_since.is_some_and(|since| since.elapsed() >= STALL_TIME);
        if has_stalled && self.counts_faults && self.length().is_some() {
            match &self.source {
                BodySource::Http1(body) if body.call.upload.is_done() => {
                    body.call.lease.count_stalled_response()
                }
                BodySource::Http2(body) if body.is_request_sent() => {
                    body.counters().stalled_responses.increment()
                }
                _ => return,
            }
            self.on_incomplete.iter().for_each(|counter| counter.count());
        }
    }

    /// Counts a body that has broken off, unless the client's own body was the cause.
    #[cold]
    fn count_error(&self, error: &BoxError) {
        let is_of_client = matches!(error.downcast_ref(), Some(UpstreamBodyError::RequestBody))
            || matches!(error.downcast_ref(), Some(StreamError::RequestBody));
        if self.counts_faults && !is_of_client {
            match &self.source {
                BodySource::Http1(body) => body.call.lease.count_broken_response(),
                BodySource::Http2(body) => body.counters().broken_responses.increment(),
            }
            if let Some(counter) = &self.on_incomplete {
                counter.count();
                counter.note_break();
            }
        }
    }
}

impl Http1Body {
    fn poll_piece(&mut self, cx: &mut Context<'_>) -> Poll<Result<FrameAndEnd, UpstreamBodyError>> {
        if let Poll::Ready(Err(UploadError::Body)) = self.call.upload.poll_send(cx, &mut self.call.lease) {
            return Poll::Ready(Err(UpstreamBodyError::RequestBody));
        }
        loop {
            if let Some(piece) = self.take_piece()? {
                return Poll::Ready(Ok(piece));
            }
            match (ready!(self.call.lease.poll_receive(cx, &mut self.call.input))?, &self.rest) {
                (0, RemainingBody::Close) => return Poll::Ready(Ok((None, true))),
                (0, _) => return Poll::Ready(Err(UpstreamBodyError::Truncated)),
                _ => {}
            }
        }
    }

    fn splice(&mut self) -> Option<SplicedBytes> {
        let RemainingBody::Length(left) = &mut self.rest else { return None };
        // Only `poll_piece` sends the rest of the request.
        if !self.call.input.is_empty() || !self.call.upload.is_done() {
            return None;
        }
        self.call.lease.splice(*left).inspect(|spliced| *left -= spliced.len())
    }

    /// The next frame from the bytes that are already received.
    fn take_piece(&mut self) -> Result<Option<FrameAndEnd>, UpstreamResponseError> {
        let input = &mut self.call.input;
        let length = match &mut self.rest {
            // The last bytes were spliced.
            RemainingBody::Length(0) => return Ok(Some((None, true))),
            RemainingBody::Length(left) => {
                let count = usize::try_from(*left).unwrap_or(usize::MAX).min(input.len());
                *left -= count as u64;
                count
            }
            RemainingBody::Close => input.len(),
            RemainingBody::Chunks(decoder) => {
                return Ok(match decoder.decode(input)? {
                    DecodedChunk::More => None,
                    DecodedChunk::Data(data) => Some((Some(Frame::data(data)), decoder.try_end(input))),
                    DecodedChunk::End(trailers) => Some((trailers.map(Frame::trailers), true)),
                });
            }
            RemainingBody::Trailers(trailers) => {
                return Ok(Some((Some(Frame::trailers(std::mem::take(trailers))), true)));
            }
        };
        let piece = (length > 0).then(|| Frame::data(take_front(input, length)));
        Ok(piece.map(|frame| (Some(frame), matches!(self.rest, RemainingBody::Length(0)))))
    }
}

impl Drop for UpstreamBody {
    #[inline]
    fn drop(&mut self) {
        if let Some(stream) = &self.stream {
            stream.count_stall();
        }
    }
}

impl UpstreamBody {
    /// The body of a response that the router makes in the place of a node.
    #[must_use]
    pub fn empty() -> Self {
        Self::of_http2(None)
    }

    /// `body` is `None` if the response has ended with its head.
    pub(super) fn of_http2(body: Option<Http2Body>) -> Self {
        let stream = body.map(|body| UpstreamBodyStream::new(BodySource::Http2(body)));
        Self { unparsed_head: None, frame: None, stream, _outstanding: None }
    }

    /// Sends more of a request over HTTP/2, whose two directions are independent.
    pub(crate) fn send_request(&mut self, cx: &mut Context<'_>) {
        if let Some(BodySource::Http2(body)) = self.stream.as_mut().map(|stream| &mut stream.source) {
            body.send_request(cx);
        }
    }

    /// Whether the whole body has been read from its connection.
    #[must_use]
    pub fn has_arrived(&self) -> bool {
        self.stream.is_none()
    }

    /// Leaves it to the caller to count a body that does not arrive whole.
    pub fn count_no_faults(&mut self) {
        self.stream.iter_mut().for_each(|stream| stream.counts_faults = false);
    }

    /// How long the node may be silent inside the body. `None`: the listener's limit holds, or the body is complete.
    pub(crate) fn silence_max(&self) -> Option<Duration> {
        self.stream.as_ref().and_then(|stream| stream.silence_max)
    }

    /// Sets how long the node may be silent inside the body.
    pub fn set_silence_max(&mut self, silence_max: Option<Duration>) {
        if let Some(stream) = &mut self.stream {
            stream.silence_max = silence_max;
        }
    }

    /// Sets a further counter for a body that does not arrive whole. `counter` is not called if the body is here already.
    #[inline]
    pub fn set_incomplete_counter(&mut self, counter: impl FnOnce() -> Option<Box<dyn IncompleteCounter>>) {
        if let Some(stream) = &mut self.stream {
            stream.on_incomplete = counter();
        }
    }

    /// [`crate::body::Body::splice_response`].
    pub(crate) fn splice(&mut self) -> Option<SplicedBytes> {
        let stream = self.stream.as_mut().filter(|_| self.frame.is_none())?;
        let BodySource::Http1(body) = &mut stream.source else { return None };
        body.splice().inspect(|_| stream.silent_since = None)
    }

    /// The next frame.
    #[inline]
    pub fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if let Some(data) = self.frame.take() {
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        let Some(stream) = &mut self.stream else { return Poll::Ready(None) };
        let piece = match &mut stream.source {
            BodySource::Http1(body) => body.poll_piece(cx).map_err(BoxError::from),
            BodySource::Http2(body) => body.poll_piece(cx).map_err(BoxError::from),
        };
        let Poll::Ready(piece) = piece else {
            stream.silent_since.get_or_insert_with(ringway_net::clock::now);
            return Poll::Pending;
        };
        stream.silent_since = None;
        let polled = match piece {
            Ok((frame, false)) => return Poll::Ready(frame.map(Ok)),
            Ok((frame, true)) => {
                if let Some(stream) = self.stream.take()
                    && let BodySource::Http1(body) = stream.source
                {
                    body.call.complete(body.idle_max);
                }
                Ok(frame)
            }
            Err(error) => {
                stream.count_error(&error);
                Err(error)
            }
        };
        self.stream = None;
        Poll::Ready(polled.transpose())
    }

    /// Whether no frame is left.
    #[must_use]
    pub fn is_end_stream(&self) -> bool {
        self.frame.is_none() && self.stream.is_none()
    }

    /// The size of the frames that are left.
    #[must_use]
    pub fn size_hint(&self) -> SizeHint {
        let first = self.frame.as_ref().map_or(0, |frame| frame.len() as u64);
        match self.stream.as_ref().map(|stream| stream.length()) {
            None => SizeHint::with_exact(first),
            Some(Some(left)) => SizeHint::with_exact(first.saturating_add(left)),
            Some(None) => SizeHint::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn body_of_a_quiet_stream_stays_within_its_memory_limit() {
        assert!(size_of::<UpstreamBodyStream>() <= 224, "{}", size_of::<UpstreamBodyStream>());
    }
}
