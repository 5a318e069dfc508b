//! The body of a backend's response, over either version of HTTP. Polling it also sends the rest of the request.

use std::io;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use http_body::{Frame, SizeHint};
use tokio::time::Instant;

use crate::body::{BoxError, ClientPause, SplicedBytes, UnparsedHead};
use crate::http1::buffers::take_front;
use crate::http1::chunked::{ChunkedDecoder, DecodedChunk};
use crate::upstream::OutstandingGuard;
use crate::upstream::call::{ReuseTerms, UpstreamCall};
use crate::upstream::codec::UpstreamResponseError;
use crate::upstream::early_response::{RemainingUpload, UploadTerms};
use crate::upstream::http2::{Http2Body, StreamError};
use crate::upstream::upload::UploadError;

/// A node that sends nothing of a body for this long has stalled. After a shorter silence, the client has left for its own reasons.
const STALL_TIME: Duration = Duration::from_secs(1);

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
pub(super) struct UpstreamBodyStream {
    source: BodySource,
    /// The whole response came with its head. Only the rest of the request still needs the connection.
    has_ended: bool,
    /// `silence_max` also limits the pauses of the client.
    limits_client: bool,
    /// [`UpstreamBody::continue_upload`].
    upload_terms: Option<Box<UploadTerms>>,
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
    reuse: ReuseTerms,
}

/// Counts a response whose body broke off or stalled, beside the counters of its node.
pub trait IncompleteCounter: std::fmt::Debug {
    /// Called at most once for a response.
    fn count(&self);

    /// Follows [`Self::count`] if the body has broken off, and has not only stalled.
    fn note_break(&self) {}
}

#[derive(Debug)]
pub(super) enum RemainingBody {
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
    /// `rest` is `None` if the response has ended.
    pub(super) fn of_http1(call: UpstreamCall, rest: Option<RemainingBody>, reuse: ReuseTerms) -> Box<Self> {
        let has_ended = rest.is_none();
        let rest = rest.unwrap_or(RemainingBody::Length(0));
        Self::new(BodySource::Http1(Box::new(Http1Body { call, rest, reuse })), has_ended)
    }

    fn new(source: BodySource, has_ended: bool) -> Box<Self> {
        Box::new(Self {
            source,
            has_ended,
            limits_client: false,
            upload_terms: None,
            counts_faults: true,
            silence_max: None,
            silent_since: None,
            on_incomplete: None,
        })
    }

    fn is_uploading(&self) -> bool {
        match &self.source {
            BodySource::Http1(body) => body.call.upload.is_under_way(),
            BodySource::Http2(body) => !body.is_request_sent(),
        }
    }

    /// Ends a response that was read to its end. The rest of its request is sent if there are terms for that.
    fn complete(mut self: Box<Self>) {
        let terms = if self.is_uploading() { self.upload_terms.take() } else { None };
        match (self.source, terms) {
            (BodySource::Http1(body), Some(terms)) => RemainingUpload::Http1(body.call).spawn(*terms),
            (BodySource::Http2(body), Some(terms)) => RemainingUpload::Http2(body.into_call()).spawn(*terms),
            (BodySource::Http1(body), None) => body.call.complete(body.reuse),
            (BodySource::Http2(_), None) => {}
        }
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
    /// A body without bytes.
    #[must_use]
    pub fn empty() -> Self {
        Self { unparsed_head: None, frame: None, stream: None, _outstanding: None }
    }

    /// A body that has arrived with its head.
    pub(super) fn whole(bytes: Bytes) -> Self {
        let frame = (!bytes.is_empty()).then_some(bytes);
        Self { unparsed_head: None, frame, stream: None, _outstanding: None }
    }

    #[inline(always)]
    pub(super) fn of_http1(
        unparsed_head: Option<UnparsedHead>,
        frame: Option<Bytes>,
        stream: Option<Box<UpstreamBodyStream>>,
        outstanding: OutstandingGuard,
    ) -> Self {
        Self { unparsed_head, frame, stream, _outstanding: Some(outstanding) }
    }

    /// `has_ended`: the response has ended with its head.
    pub(super) fn of_http2(body: Http2Body, has_ended: bool) -> Self {
        if has_ended && body.is_request_sent() {
            return Self::empty();
        }
        let stream = UpstreamBodyStream::new(BodySource::Http2(body), has_ended);
        Self { unparsed_head: None, frame: None, stream: Some(stream), _outstanding: None }
    }

    /// Sends more of the request without reading the response. The next [`Self::poll_frame`] reports an error.
    pub(crate) fn send_request(&mut self, cx: &mut Context<'_>) {
        match self.stream.as_mut().map(|stream| &mut stream.source) {
            Some(BodySource::Http1(body)) => _ = body.call.upload.poll_send(cx, &mut body.call.lease),
            Some(BodySource::Http2(body)) => body.send_request(cx),
            None => {}
        }
    }

    /// Whether the backend has responded before it had the whole request.
    #[must_use]
    #[inline]
    pub fn is_uploading(&self) -> bool {
        self.stream.as_ref().is_some_and(|stream| stream.is_uploading())
    }

    /// Lets the request outlast the response. Without this, the end of the response resets an incomplete request.
    #[cold]
    pub fn continue_upload(&mut self, terms: UploadTerms) {
        if let Some(stream) = &mut self.stream {
            stream.upload_terms = Some(Box::new(terms));
        }
        if let Some(stream) = self.stream.take_if(|stream| stream.has_ended) {
            stream.complete();
        }
    }

    /// Whether the whole body has been read from its connection.
    #[must_use]
    #[inline]
    pub fn has_arrived(&self) -> bool {
        self.stream.as_ref().is_none_or(|stream| stream.has_ended)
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

    /// Sets how long either side may pause inside the body.
    #[cold]
    pub fn set_pause_max_of_both(&mut self, pause_max: Duration) {
        if let Some(stream) = &mut self.stream {
            stream.silence_max = Some(pause_max);
            stream.limits_client = true;
        }
    }

    /// [`crate::body::Body::client_pause`].
    #[inline]
    pub(crate) fn client_pause(&self) -> Option<ClientPause> {
        let stream = self.stream.as_ref()?;
        if stream.limits_client { stream.silence_max.map(ClientPause::Limit) } else { None }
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
            _ if stream.has_ended => Poll::Ready(Ok((None, true))),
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
                if let Some(stream) = self.stream.take() {
                    stream.complete();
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
        self.frame.is_none() && self.has_arrived()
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
