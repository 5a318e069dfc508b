//! One request and its response on one connection. No task runs beside it: polling for the response head, and later for
//! the body, also sends the rest of the request.

use std::cell::Cell;
use std::future::poll_fn;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use http::{Response, StatusCode, Version};

use crate::body::UnparsedHead;
use crate::http1::buffers::PooledBuffer;
use crate::http1::chunked::{ChunkedDecoder, DecodedChunk};
use crate::tls::is_refusal_of_client;
use crate::upstream::codec::{
    AddedFields, RequestHeadError, ResponseBodyEnd, UpstreamHeadReader, UpstreamRequest,
    UpstreamResponseError, UpstreamResponseHead,
};
use crate::upstream::response_body::{RemainingBody, UpstreamBody, UpstreamBodyStream};
use crate::upstream::upload::{UploadError, UpstreamUpload};
use crate::upstream::{ConnectionLease, OutstandingGuard, Tunnel};

/// gunicorn with threads discards a shorter body that the application has not read. With this much left, it closes the
/// connection. uvicorn discards any body.
const UNDISCARDED_BODY_BYTES_MIN: u64 = 64 << 10;

/// A request with its head written, ready for a connection.
#[derive(Debug)]
pub struct PreparedRequest(UpstreamUpload);

/// A request and the connection it is sent on. Dropping it closes the connection.
#[derive(Debug)]
pub struct UpstreamCall {
    pub(super) lease: ConnectionLease,
    pub(super) upload: UpstreamUpload,
    pub(super) input: PooledBuffer,
}

/// What a response says about the further use of its connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReuseTerms {
    /// [`UpstreamResponseHead::idle_max`].
    idle_max: Duration,
    status: StatusCode,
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

    /// Waits until the backend has responded to a request that was given up, or has closed the connection. The request
    /// must be [sent](Self::is_sent).
    ///
    /// Lost bytes are not sent again, because they could arrive after a later write. The wait then has no end: the backend
    /// may have the request although its acknowledgement is missing.
    pub async fn wait_for_answer(mut self) {
        debug_assert!(self.is_sent());
        self.lease.stop_retransmitting();
        if self.head(&Cell::new(true)).await.is_ok() {
            return self.lease.settle();
        }
        if self.lease.has_timed_out() {
            drop(self);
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
                    // The client must get a `100 Continue` that has arrived together with the response.
                    if reader.has_continue() && self.upload.continue_body() {
                        self.send(cx, sent)?;
                    }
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
        let reuse = ReuseTerms { idle_max, status };
        let stream = match rest {
            Some(rest) => Some(UpstreamBodyStream::of_http1(self, Some(rest), reuse)),
            None if end == ResponseBodyEnd::Tunnel => {
                unparsed_head = Some(UnparsedHead::Tunnel(Box::new(Tunnel::new(self.lease, self.input))));
                None
            }
            None if self.upload.is_under_way() => Some(UpstreamBodyStream::of_http1(self, None, reuse)),
            None => {
                self.complete(reuse);
                None
            }
        };
        let frame = frame.filter(|frame| !frame.is_empty());
        let body = UpstreamBody::of_http1(unparsed_head, frame, stream, outstanding);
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
    pub(super) fn complete(mut self, ReuseTerms { idle_max, status }: ReuseTerms) {
        if !self.upload.is_done() {
            return;
        }
        if !self.input.is_empty() || idle_max.is_zero() {
            self.lease.settle();
        } else if self.may_close_without_notice(status) {
            self.lease.release_after_error(idle_max);
        } else {
            self.lease.release(idle_max);
        }
    }

    /// Whether the backend may have raised an exception, or may have left more of the body unread than it discards. No
    /// status shows whether a body was read.
    #[inline(always)]
    fn may_close_without_notice(&self, status: StatusCode) -> bool {
        status.as_u16() >= 400 || self.upload.body().taken_bytes() >= UNDISCARDED_BODY_BYTES_MIN
    }
}
