//! Sends a response to the client: its head, then its body in the framing that suits the response and the client.

use std::cell::RefCell;
use std::io::IoSlice;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, SystemTime};

use bytes::{Buf as _, Bytes};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use http_body::{Body as _, Frame};
use ringway_net::edge::Transport;
use ringway_net::splice::{SPLICED_BYTES_MIN, SplicedBytes};
use thiserror::Error;
use tokio::time::Instant;

use super::half_closed::NextOutput;
use super::request::Http1RequestFacts;
use super::wire::Http1Wire;
use crate::body::idle::BodyIdleTimer;
use crate::body::{Body, BoxError, UnparsedHead};
use crate::counters::{self, BodyStall};
use crate::http1::buffers::{self, BUFFER_BYTES};
use crate::http1::output_buffer::OutputBuffer;
use crate::http1::unparsed_head::ResponseOpening;
use crate::http1::{chunked, head};

/// Body pieces of at most this size are copied behind the head or the previous piece, and leave in one write with it.
/// Larger pieces are written without a copy.
const COPIED_BYTES_MAX: usize = buffers::COPIED_BYTES_MAX;
/// Small pieces are gathered up to this size before they are written.
const GATHERED_BYTES_MAX: usize = BUFFER_BYTES - COPIED_BYTES_MAX;
/// [`chunked::CHUNK_END`] and [`chunked::LAST_CHUNK`].
const PIECE_AND_BODY_END: &[u8] = b"\r\n0\r\n\r\n";

/// Why a response was not sent completely. The connection cannot be used afterwards.
#[derive(Debug, Error)]
pub(super) enum ResponseSendError {
    #[error("the connection broke: {0}")]
    Io(#[from] std::io::Error),
    #[error("the connection broke before the response's body was complete")]
    Gone,
    #[error("the response's body failed: {0}")]
    Body(BoxError),
    #[error("the response's body is not as long as its `Content-Length`")]
    Length,
    #[error("the response's body sent nothing for too long")]
    Stalled,
}

/// How the client finds the end of the body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ResponseFraming {
    /// The response has no body.
    Nothing,
    /// Number of bytes still to be sent.
    Length(u64),
    Chunked,
    /// The body ends with the connection: HTTP/1.0 and an unknown length.
    UntilClose,
}

/// A response that is being sent.
pub(super) struct ResponseWriter {
    /// Bytes that were gathered for the next write.
    out: OutputBuffer,
    /// A large piece of the body that follows `out`.
    piece: Bytes,
    /// The bytes that follow `piece`.
    piece_end: &'static [u8],
    /// Bytes of the body that follow all of the above.
    spliced: SplicedBytes,
    body: Body,
    framing: ResponseFraming,
    accepts_trailers: bool,
    persists: bool,
    /// The whole response is in `out`, `piece` and `spliced`.
    has_ended: bool,
    /// The response was not sent within one poll.
    has_paused: bool,
    pause: BodyIdleTimer,
}

impl ResponseWriter {
    /// Writes the head and takes the body. `persists`: the server wants to keep the connection open.
    #[inline]
    pub(super) fn new(
        response: &mut Response<Body>,
        facts: &Http1RequestFacts,
        persists: bool,
        date: &DateCache,
        now: Instant,
        pause_max: Duration,
    ) -> Self {
        let status = response.status();
        let opening = match response.body_mut().unparsed_head_mut().take() {
            Some(UnparsedHead::Answer(opening)) => opening,
            _ => ResponseOpening::new(status),
        };
        let (mut out, has_date) = opening.into_parts();
        let fields = put_fields(&mut out, response.headers());
        let body = response.body();
        let framing = framing(&status, facts, fields.length, body);
        put_framing(&mut out, framing, &status, facts, fields.length, body);
        let persists = persists && !fields.close && framing != ResponseFraming::UntilClose;
        if !persists {
            out.put(b"Connection: close\r\n");
        } else if facts.minor == 0 {
            out.put(b"Connection: keep-alive\r\n");
        }
        if !fields.date && !has_date {
            date.put(&mut out, now);
        }
        out.put(b"\r\n");
        buffers::recycle_headers(response.headers_mut());
        Self {
            out,
            piece: Bytes::new(),
            piece_end: b"",
            spliced: SplicedBytes::default(),
            body: std::mem::take(response.body_mut()),
            framing,
            accepts_trailers: facts.accepts_trailers,
            persists,
            has_ended: framing == ResponseFraming::Nothing,
            has_paused: false,
            pause: BodyIdleTimer::new(pause_max),
        }
    }

    /// Whether the connection can be used again once the response is sent.
    pub(super) fn persists(&self) -> bool {
        self.persists
    }

    /// Puts these bytes before the response.
    #[inline]
    pub(super) fn prepend(&mut self, bytes: &[u8]) {
        if !bytes.is_empty() {
            self.out.put_first(bytes);
        }
    }

    /// Whether the client recognizes the end of the response by the end of the connection.
    pub(super) fn ends_with_connection(&self) -> bool {
        self.framing == ResponseFraming::UntilClose
    }

    pub(super) fn has_paused(&self) -> bool {
        self.has_paused
    }

    /// What is sent next, after [`ResponseWriter::poll_send`] was pending.
    pub(super) fn next_output(&self) -> NextOutput {
        match self.framing {
            _ if self.has_ended || !self.out.is_empty() || !self.piece.is_empty() => NextOutput::Blocked,
            _ if !self.spliced.is_empty() => NextOutput::Blocked,
            ResponseFraming::Chunked => NextOutput::Chunk,
            _ => NextOutput::Data,
        }
    }

    /// Sends as much of the response as is available and the client accepts.
    pub(super) fn poll_send<T: Transport>(
        &mut self,
        wire: &Http1Wire<T>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), ResponseSendError>> {
        loop {
            let gathered = self.gather(wire, cx);
            if let Err(error) = gathered {
                // The bytes so far are valid and may help the client to understand the failure.
                let _ = self.poll_written(wire, cx);
                return Poll::Ready(Err(error));
            }
            if self.poll_written(wire, cx)?.is_pending() {
                self.has_paused = true;
                // The client may send its whole body before it reads.
                self.body.poll_while_unread(cx);
                return Poll::Pending;
            }
            if self.has_ended {
                let flushed = wire.poll_flush(cx);
                self.has_paused |= flushed.is_pending();
                return flushed.map_err(Into::into);
            }
            if matches!(gathered, Ok(Poll::Pending)) {
                self.has_paused = true;
                let _ = wire.poll_flush(cx)?;
                ready!(self.pause.poll_expired_after(cx, || wire.clock.active_at()));
                counters::count(&wire.counters.body_stalls, BodyStall::Response);
                return Poll::Ready(Err(ResponseSendError::Stalled));
            }
        }
    }

    /// Gathers available pieces of the body, up to the size of one write. Pending when the body has none at the moment.
    #[inline]
    fn gather<T: Transport>(
        &mut self,
        wire: &Http1Wire<T>,
        cx: &mut Context<'_>,
    ) -> Result<Poll<()>, ResponseSendError> {
        while !self.has_ended && self.spliced.is_empty() {
            if matches!(self.framing, ResponseFraming::Length(SPLICED_BYTES_MIN..))
                && wire.takes_spliced()
                && self.splice()?
            {
                // After the last bytes, a poll ends the body and frees the backend's connection.
                if self.framing != ResponseFraming::Length(0) {
                    break;
                }
            } else if !self.piece.is_empty() || self.out.len() >= GATHERED_BYTES_MAX {
                break;
            }
            let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) else {
                return Ok(Poll::Pending);
            };
            self.pause.end();
            match frame {
                Some(frame) => self.put_frame(frame.map_err(ResponseSendError::Body)?)?,
                None => self.end(None)?,
            }
            if !self.has_ended && self.body.is_end_stream() {
                self.end(None)?;
            }
        }
        Ok(Poll::Ready(()))
    }

    /// Takes the next bytes of the body without a copy. Returns whether there were any.
    #[inline(never)]
    fn splice(&mut self) -> Result<bool, ResponseSendError> {
        let ResponseFraming::Length(left) = &mut self.framing else { return Ok(false) };
        let Some(spliced) = self.body.splice_response() else { return Ok(false) };
        *left = left.checked_sub(spliced.len()).ok_or(ResponseSendError::Length)?;
        self.spliced = spliced;
        self.pause.end();
        Ok(true)
    }

    #[inline(always)]
    fn put_frame(&mut self, frame: Frame<Bytes>) -> Result<(), ResponseSendError> {
        let data = match frame.into_data() {
            Ok(data) => data,
            Err(frame) => return self.end(frame.into_trailers().ok()),
        };
        if data.is_empty() {
            return Ok(());
        }
        self.out.ensure();
        match &mut self.framing {
            ResponseFraming::Nothing | ResponseFraming::UntilClose => {}
            ResponseFraming::Chunked => {
                chunked::put_size(&mut self.out, data.len());
                self.piece_end = chunked::CHUNK_END;
            }
            // A surplus byte would be read as the beginning of the next response.
            ResponseFraming::Length(left) => {
                *left = left.checked_sub(data.len() as u64).ok_or(ResponseSendError::Length)?
            }
        }
        if data.len() > COPIED_BYTES_MAX {
            self.piece = data;
        } else {
            self.out.put(&data);
            self.out.put(std::mem::take(&mut self.piece_end));
        }
        Ok(())
    }

    #[inline]
    fn end(&mut self, trailers: Option<HeaderMap>) -> Result<(), ResponseSendError> {
        match (self.framing, trailers) {
            (ResponseFraming::Length(1..), _) => return Err(ResponseSendError::Length),
            (ResponseFraming::Chunked, Some(trailers)) if self.accepts_trailers => {
                // The client asked for trailers, so all permitted fields are sent, even if not announced in `Trailer`.
                let names: Vec<_> = trailers.keys().cloned().collect();
                chunked::put_trailers(&mut self.out, &trailers, &names);
            }
            (ResponseFraming::Chunked, _) if !self.piece.is_empty() => self.piece_end = PIECE_AND_BODY_END,
            (ResponseFraming::Chunked, _) => self.out.put(chunked::LAST_CHUNK),
            _ => {}
        }
        self.has_ended = true;
        Ok(())
    }

    /// Writes until all gathered bytes are written.
    #[inline]
    fn poll_written<T: Transport>(
        &mut self,
        wire: &Http1Wire<T>,
        cx: &mut Context<'_>,
    ) -> Result<Poll<()>, std::io::Error> {
        loop {
            let written = if !self.spliced.is_empty() {
                wire.poll_send_spliced(cx, [&self.out, &self.piece], &mut self.spliced)
            } else if !self.piece.is_empty() {
                let slices = [&self.out[..], &self.piece, self.piece_end].map(IoSlice::new);
                wire.poll_write(cx, &slices)
            } else if !self.out.is_empty() && self.has_ended {
                wire.poll_write_last(cx, &self.out)
            } else if !self.out.is_empty() {
                wire.poll_write(cx, &[IoSlice::new(&self.out)])
            } else {
                return Ok(Poll::Ready(()));
            };
            match written {
                Poll::Pending => return Ok(Poll::Pending),
                Poll::Ready(written) => self.advance(written?),
            }
        }
    }

    #[inline]
    fn advance(&mut self, written: usize) {
        let out_written = written.min(self.out.len());
        self.out.advance(out_written);
        let piece_written = (written - out_written).min(self.piece.len());
        match self.piece.len() - piece_written {
            // An empty piece still owns its memory.
            0 if piece_written > 0 => self.piece = Bytes::new(),
            _ => self.piece.advance(piece_written),
        }
        if self.piece.is_empty() && !self.piece_end.is_empty() {
            let end = std::mem::take(&mut self.piece_end);
            self.out.put(&end[written - out_written - piece_written..]);
        }
        self.out.release_if_empty();
    }
}

/// What [`put_fields`] has read in a response's fields.
#[derive(Default)]
struct ResponseFields {
    length: Option<u64>,
    lengths: u32,
    close: bool,
    date: bool,
}

/// Writes all fields except `Content-Length`, `Connection` and `Transfer-Encoding`, which the caller writes anew.
#[inline(always)]
fn put_fields(out: &mut OutputBuffer, headers: &HeaderMap) -> ResponseFields {
    let mut fields = ResponseFields::default();
    for (name, value) in headers {
        let value = value.as_bytes();
        match name.as_str() {
            "content-length" => {
                fields.lengths += 1;
                fields.length = head::parse_decimal(value).filter(|_| fields.lengths == 1);
                continue;
            }
            "connection" => {
                let mut tokens = value.split(|byte| *byte == b',');
                fields.close |= tokens.any(|token| token.trim_ascii().eq_ignore_ascii_case(b"close"));
                continue;
            }
            "transfer-encoding" => continue,
            "date" => fields.date = true,
            _ => {}
        }
        out.put_header(name, value);
    }
    fields
}

/// Determines how the body ends (RFC 9112 §6.3).
fn framing(
    status: &StatusCode,
    facts: &Http1RequestFacts,
    length: Option<u64>,
    body: &Body,
) -> ResponseFraming {
    if facts.head_only || is_bodiless(status) || (facts.connect && status.is_success()) {
        return ResponseFraming::Nothing;
    }
    match length.or_else(|| body.size_hint().exact()) {
        Some(length) => ResponseFraming::Length(length),
        None if facts.minor == 0 => ResponseFraming::UntilClose,
        None => ResponseFraming::Chunked,
    }
}

/// Whether responses with this status never have a body.
pub(in crate::edge) fn is_bodiless(status: &StatusCode) -> bool {
    status.is_informational() || matches!(*status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED)
}

#[inline(always)]
fn put_framing(
    out: &mut OutputBuffer,
    framing: ResponseFraming,
    status: &StatusCode,
    facts: &Http1RequestFacts,
    length: Option<u64>,
    body: &Body,
) {
    let content_length = match framing {
        ResponseFraming::Length(length) => Some(length),
        ResponseFraming::Chunked => {
            out.put(b"Transfer-Encoding: chunked\r\n");
            None
        }
        ResponseFraming::UntilClose => None,
        // The length that the response to a GET would have. A body size of 0 does not tell it, because the service
        // may omit the body of a response to `HEAD`.
        ResponseFraming::Nothing if facts.head_only && !is_bodiless(status) => {
            length.or_else(|| body.size_hint().exact().filter(|exact| *exact > 0))
        }
        ResponseFraming::Nothing if *status == StatusCode::NOT_MODIFIED => length,
        ResponseFraming::Nothing => None,
    };
    if let Some(length) = content_length {
        out.put(b"Content-Length: ");
        out.put_decimal(length);
        out.put(b"\r\n");
    }
}

/// The `Date` header of responses, formatted once per second.
#[derive(Debug, Default)]
pub(in crate::edge) struct DateCache {
    cached: RefCell<Option<CachedDate>>,
}

#[derive(Debug)]
struct CachedDate {
    value: HeaderValue,
    valid_until: Instant,
}

impl DateCache {
    fn put(&self, out: &mut OutputBuffer, now: Instant) {
        self.with(now, |date| out.put_field(b"Date", date.as_bytes()));
    }

    /// Passes the current value to `read`.
    pub(in crate::edge) fn with<T>(&self, now: Instant, read: impl FnOnce(&HeaderValue) -> T) -> T {
        let mut cached = self.cached.borrow_mut();
        let cached = match &mut *cached {
            Some(cached) if now < cached.valid_until => cached,
            other => other.insert(CachedDate::at(now)),
        };
        read(&cached.value)
    }
}

impl CachedDate {
    #[expect(clippy::disallowed_methods, reason = "the `Date` of an answer is the wall clock's")]
    fn at(now: Instant) -> Self {
        // A clock before 1970 gives 1970, because the crate `httpdate` supports no earlier dates.
        let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let time = SystemTime::UNIX_EPOCH + since_epoch;
        let until_next_second =
            Duration::from_secs(1) - Duration::from_nanos(u64::from(since_epoch.subsec_nanos()));
        let text = httpdate::HttpDate::from(time).to_string();
        let value = HeaderValue::try_from(text).unwrap_or_else(|_| HeaderValue::from_static(""));
        Self { value, valid_until: now + until_next_second }
    }
}
