//! Sends a request on a connection: the head together with the body bytes that are available, then the rest as it
//! arrives.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use http::{HeaderMap, Method};
use http_body::{Body as _, Frame};
use tokio::io::AsyncWrite;
use tokio::time::{Sleep, sleep};

use crate::body::SplicedBytes;
use crate::body::replayable::AttemptBody;
use crate::http1::chunked::{self, CHUNK_END, LAST_CHUNK};
use crate::http1::output_buffer::OutputBuffer;
use crate::upstream::ConnectionLease;
use crate::upstream::codec::{self, AddedFields, BodyFraming, RequestHeadError, UpstreamRequest};

/// The head and small frames are collected up to this size before they are sent. A frame of 16 KiB does not fit and
/// is sent without a copy.
const COLLECTED_BYTES_MAX: usize = 16 << 10;
/// How long to wait for `100 Continue` from the node before the body is sent anyway. Some nodes never send it and wait
/// for the body (RFC 9110 §10.1.1).
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(1);
/// Bytes that a chunk needs besides its data: the longest size line and the line end.
const CHUNK_OVERHEAD_BYTES: usize = 20;

/// One request while it is sent.
///
/// Small frames that are available at once are collected behind the head and sent with it.
///
/// *Invariant*: the last byte of a request is sent only after its body has ended without an error.
#[derive(Debug)]
pub(super) struct UpstreamUpload {
    body: AttemptBody,
    framing: BodyFraming,
    /// Bytes to send next.
    out: OutputBuffer,
    /// A frame that is too large to copy. Sent after `out`.
    frame: Bytes,
    /// Bytes of the body that are sent after `out`, in place of `frame`.
    spliced: SplicedBytes,
    stage: UploadStage,
    /// Limits the wait for the node's `100 Continue`.
    continue_timer: Option<Pin<Box<Sleep>>>,
    has_sent_bytes: bool,
    pub(super) is_head_request: bool,
    /// Response header lines may be forwarded unparsed ([`crate::http1::unparsed_head`]), as the request's were.
    pub(super) may_forward_lines: bool,
    /// The protocol that the client wants to switch to.
    pub(super) upgrade: Option<Rc<str>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum UploadStage {
    /// The client waits for `100 Continue`, and the node has not sent it.
    AwaitsContinue,
    /// More of the body may arrive.
    Flowing,
    /// The body is complete, but not everything is sent.
    Flushing,
    Done,
    /// The connection has broken after it took some bytes.
    Failed,
    /// [`UploadError::Body`]. Each further poll reports it again.
    BodyFailed,
}

/// Why a request was not sent whole.
#[derive(Debug)]
pub(super) enum UploadError {
    /// The client's body broke off, or its length differs from `Content-Length`.
    Body,
    /// The connection takes no more bytes.
    Connection,
}

/// What a request is written to.
pub(super) trait UploadTarget: AsyncWrite + Unpin {
    /// The connection, if it takes spliced bytes.
    fn for_splice(&self) -> Option<&ConnectionLease> {
        None
    }

    /// [`ConnectionLease::limit_unsent_bytes`].
    fn prepare_long_body(&mut self) {}
}

impl UploadTarget for ConnectionLease {
    fn prepare_long_body(&mut self) {
        self.limit_unsent_bytes();
    }

    fn for_splice(&self) -> Option<&Self> {
        self.takes_spliced().then_some(self)
    }
}

impl UpstreamUpload {
    /// Writes the request's head.
    ///
    /// *Errors*: [`RequestHeadError`].
    pub(super) fn new<F: AddedFields>(request: UpstreamRequest<'_, F>) -> Result<Self, RequestHeadError> {
        let mut out = OutputBuffer::take();
        let framing = codec::put_head(&mut out, &request)?;
        let is_head_request = request.parts.method == Method::HEAD;
        let may_forward_lines = request.lines.is_some();
        let upgrade = request.upgrade.cloned();
        let body = request.body;
        // Checked first, as most requests have no body.
        let stage = match &body {
            body if body.is_end_stream() => UploadStage::Flushing,
            body if body.awaits_continue() && !is_at_length(&framing) => UploadStage::AwaitsContinue,
            _ => UploadStage::Flowing,
        };
        let frame = Bytes::new();
        Ok(Self {
            body,
            framing,
            out,
            frame,
            spliced: SplicedBytes::default(),
            stage,
            continue_timer: None,
            has_sent_bytes: false,
            is_head_request,
            may_forward_lines,
            upgrade,
        })
    }

    /// Whether a connection took any byte of the request.
    pub(super) fn has_sent_bytes(&self) -> bool {
        self.has_sent_bytes
    }

    /// Whether the request was sent whole.
    pub(super) fn is_done(&self) -> bool {
        self.stage == UploadStage::Done
    }

    /// Whether more of the request is to be sent.
    pub(super) fn is_under_way(&self) -> bool {
        matches!(self.stage, UploadStage::AwaitsContinue | UploadStage::Flowing | UploadStage::Flushing)
    }

    pub(super) fn body(&self) -> &AttemptBody {
        &self.body
    }

    /// Handles the node's `100 Continue`. Returns whether the body waited for it.
    #[cold]
    pub(super) fn continue_body(&mut self) -> bool {
        let waited = self.stage == UploadStage::AwaitsContinue;
        if waited {
            self.stage = UploadStage::Flowing;
        }
        waited
    }

    /// Handles the response head. The client gets no `100 Continue` after it, but may send its body all the same.
    pub(super) fn handle_response(&mut self) {
        if self.stage == UploadStage::AwaitsContinue {
            self.stage = UploadStage::Flowing;
        }
    }

    /// Sends as much of the request as is available ([`UpstreamUpload::poll`]).
    #[inline]
    pub(super) fn poll_send(
        &mut self,
        cx: &mut Context<'_>,
        connection: &mut ConnectionLease,
    ) -> Poll<Result<(), UploadError>> {
        self.send_at_once(connection);
        if self.stage == UploadStage::Done { Poll::Ready(Ok(())) } else { self.poll(cx, connection) }
    }

    /// Sends the whole request with one system call, if all of it is available and the socket takes it. Otherwise
    /// [`UpstreamUpload::poll`] continues and handles errors.
    #[inline(always)]
    fn send_at_once(&mut self, connection: &ConnectionLease) {
        if self.stage == UploadStage::Flushing
            && self.frame.is_empty()
            && !self.out.is_empty()
            && let Some(Ok(count @ 1..)) = connection.write_last(&self.out)
        {
            self.has_sent_bytes = true;
            self.out.advance(count);
            // Such a connection has no TLS, and so nothing to flush.
            if self.out.is_empty() {
                (self.out, self.stage) = (OutputBuffer::none(), UploadStage::Done);
            }
        }
    }

    /// Sends what is available and polls the body for more. Ready when there is nothing left to do.
    ///
    /// *Errors*: [`UploadError`]. If the connection fails after it took some bytes, there is nothing left to do, but
    /// the response may still arrive. If it took none, the request counts as unsent.
    pub(super) fn poll<W: UploadTarget>(
        &mut self,
        cx: &mut Context<'_>,
        connection: &mut W,
    ) -> Poll<Result<(), UploadError>> {
        loop {
            match self.stage {
                UploadStage::Done | UploadStage::Failed => return Poll::Ready(Ok(())),
                UploadStage::BodyFailed => return Poll::Ready(Err(UploadError::Body)),
                UploadStage::Flowing => {
                    if self.fill(cx, connection.for_splice()).is_err() {
                        self.stage = UploadStage::BodyFailed;
                        continue;
                    }
                    if self.stage == UploadStage::Flowing && is_at_length(&self.framing) {
                        return Poll::Pending;
                    }
                }
                UploadStage::AwaitsContinue | UploadStage::Flushing => {}
            }
            let is_empty = self.out.is_empty() && self.frame.is_empty() && self.spliced.is_empty();
            let sent = if is_empty {
                self.out.release_if_empty();
                // A TLS connection may still buffer bytes that the socket did not take.
                Pin::new(&mut *connection).poll_flush(cx)
            } else {
                self.poll_write(cx, connection)
            };
            match ready!(sent) {
                Ok(()) if !is_empty => self.has_sent_bytes = true,
                Ok(()) => match self.stage {
                    UploadStage::Flowing => {
                        // An empty frame still owns its memory.
                        self.frame = Bytes::new();
                        return Poll::Pending;
                    }
                    UploadStage::AwaitsContinue => {
                        ready!(self.poll_continue_timeout(cx));
                        self.stage = UploadStage::Flowing;
                    }
                    _ => (self.stage, self.frame) = (UploadStage::Done, Bytes::new()),
                },
                Err(_) => {
                    if self.has_sent_bytes {
                        self.stage = UploadStage::Failed;
                        (self.out, self.frame, self.spliced) = Default::default();
                    }
                    return Poll::Ready(Err(UploadError::Connection));
                }
            }
        }
    }

    #[cold]
    fn poll_continue_timeout(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.continue_timer.get_or_insert_with(|| Box::pin(sleep(CONTINUE_TIMEOUT))).as_mut().poll(cx)
    }

    fn poll_write<W: UploadTarget>(
        &mut self,
        cx: &mut Context<'_>,
        connection: &mut W,
    ) -> Poll<io::Result<()>> {
        if self.body.is_long() {
            connection.prepare_long_body();
        }
        if !self.spliced.is_empty()
            && let Some(connection) = connection.for_splice()
        {
            let count = ready!(connection.poll_send_spliced(cx, [&self.out, &[]], &mut self.spliced))?;
            self.out.advance(count);
            self.body.record_progress();
            return Poll::Ready(Ok(()));
        }
        let connection = Pin::new(connection);
        let count = if self.frame.is_empty() {
            ready!(connection.poll_write(cx, &self.out))?
        } else if self.out.is_empty() {
            ready!(connection.poll_write(cx, &self.frame))?
        } else {
            let both = [IoSlice::new(&self.out), IoSlice::new(&self.frame)];
            ready!(connection.poll_write_vectored(cx, &both))?
        };
        if count == 0 {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }
        let head = count.min(self.out.len());
        self.out.advance(head);
        self.body.record_progress();
        if !self.frame.is_empty() {
            self.frame.advance(count - head);
            if self.frame.is_empty() && matches!(self.framing, BodyFraming::Chunked(_)) {
                self.out.ensure();
                self.out.put(CHUNK_END);
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Reads frames of the body until none is available or enough bytes are collected.
    fn fill(
        &mut self,
        cx: &mut Context<'_>,
        for_splice: Option<&ConnectionLease>,
    ) -> Result<(), UploadError> {
        while self.has_room() || is_at_length(&self.framing) {
            if self.body.is_end_stream() {
                return self.end(None);
            }
            // A dead connection shows itself after the first write. Until then, the request must allow a retry.
            if let (true, Some(connection), BodyFraming::Length(left @ 1..)) =
                (self.has_sent_bytes, for_splice, &mut self.framing)
                && let Some(spliced) = self.body.splice(cx, || connection.is_silent())
            {
                *left = left.checked_sub(spliced.len()).ok_or(UploadError::Body)?;
                self.spliced = spliced;
                continue;
            }
            match Pin::new(&mut self.body).poll_frame(cx) {
                Poll::Pending => return Ok(()),
                Poll::Ready(None) => return self.end(None),
                Poll::Ready(Some(Err(_))) => return Err(UploadError::Body),
                Poll::Ready(Some(Ok(frame))) => match frame.into_data().map_err(Frame::into_trailers) {
                    Ok(data) => self.put(data)?,
                    Err(trailers) => return self.end(trailers.ok()),
                },
            }
        }
        Ok(())
    }

    fn has_room(&self) -> bool {
        self.frame.is_empty() && self.spliced.is_empty() && self.out.len() < COLLECTED_BYTES_MAX
    }

    fn put(&mut self, data: Bytes) -> Result<(), UploadError> {
        if data.is_empty() {
            // An empty chunk would end the body.
            return Ok(());
        }
        let is_copied = self.out.len() + data.len() + CHUNK_OVERHEAD_BYTES <= COLLECTED_BYTES_MAX;
        self.out.ensure();
        match &mut self.framing {
            BodyFraming::Length(left) => {
                *left = left.checked_sub(data.len() as u64).ok_or(UploadError::Body)?;
            }
            BodyFraming::Chunked(_) => chunked::put_size(&mut self.out, data.len()),
        }
        if !is_copied {
            self.frame = data;
            return Ok(());
        }
        self.out.put(&data);
        if matches!(self.framing, BodyFraming::Chunked(_)) {
            self.out.put(CHUNK_END);
        }
        Ok(())
    }

    fn end(&mut self, trailers: Option<HeaderMap>) -> Result<(), UploadError> {
        self.stage = UploadStage::Flushing;
        match (&self.framing, trailers) {
            (BodyFraming::Length(0), _) => Ok(()),
            (BodyFraming::Length(_), _) => Err(UploadError::Body),
            (BodyFraming::Chunked(announced), Some(trailers)) if !announced.is_empty() => {
                self.out.ensure();
                chunked::put_trailers(&mut self.out, &trailers, announced);
                Ok(())
            }
            (BodyFraming::Chunked(_), _) => {
                self.out.ensure();
                self.out.put(LAST_CHUNK);
                Ok(())
            }
        }
    }
}

/// Whether the collected bytes would complete the request. Its body may still fail, or be longer than it has said.
fn is_at_length(framing: &BodyFraming) -> bool {
    matches!(framing, BodyFraming::Length(0))
}

#[cfg(test)]
mod tests;
