//! Writes request heads and parses response heads: HTTP/1.1 towards a node, without the sockets.

use std::mem::MaybeUninit;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header, request};
use http_body::Body as _;
use ringway_reason::Reason;
use ringway_reason::failure::{Failure, FailureDetail};

use crate::body::replayable::AttemptBody;
use crate::fields::is_control;
use crate::http1::buffers::{self, COPIED_BYTES_MAX};
use crate::http1::chunked::announced_trailers;
use crate::http1::head::{
    self, HEAD_BYTES_MAX, HeadError, HeadFraming, HeadScan, HeadText, HeaderSection, Strictness,
    field_buffer, fields_of, parse_decimal, read_fields,
};
use crate::http1::output_buffer::OutputBuffer;
use crate::http1::unparsed_head::{FieldLines, FieldSorting, RawTarget, ResponseOpening};
use crate::http2::frame::kind;
use crate::interim;

/// Maximum number of interim responses (1xx) to one request.
pub(super) const INTERIM_RESPONSES_MAX: u32 = 16;
/// Up to this length, every new byte triggers a parse, so that a peer that does not speak HTTP is detected at once. A
/// longer head is parsed again only when it has an empty line.
const STATUS_LINE_BYTES: usize = 32;
/// A pooled connection is given up this long before the node's keep-alive timeout ends. This margin is at most half of
/// the timeout. A request sent just as the node closes the connection would be lost.
const KEEP_ALIVE_MARGIN: Duration = Duration::from_secs(1);

/// A request as it is sent to a node. The head is borrowed, so that it can be sent again.
#[derive(Debug)]
pub struct UpstreamRequest<'r, F> {
    /// The head.
    pub parts: &'r request::Parts,
    /// Header lines that are not in `parts`.
    pub lines: Option<&'r FieldLines>,
    /// Fields that are in neither of them.
    pub added_fields: F,
    /// The body.
    pub body: AttemptBody,
    /// The protocol that the client wants to change to.
    pub upgrade: Option<&'r Rc<str>>,
}

/// Header fields that are written behind those of a request's head. Inserting them into its map would cost several
/// times as much.
pub trait AddedFields {
    /// Writes whole field lines, and returns their number.
    fn put(&self, out: &mut OutputBuffer) -> usize;
}

/// No fields.
impl AddedFields for () {
    fn put(&self, _: &mut OutputBuffer) -> usize {
        0
    }
}

#[cfg(test)]
impl<'r> UpstreamRequest<'r, ()> {
    /// A request without further fields.
    pub(super) fn plain(parts: &'r request::Parts, body: AttemptBody) -> Self {
        Self { parts, lines: None, added_fields: (), body, upgrade: None }
    }
}

/// How a request's body is framed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum BodyFraming {
    /// Number of bytes that are still to be sent.
    Length(u64),
    /// Chunked, with the fields that are allowed in the trailer section.
    Chunked(Vec<HeaderName>),
}

/// Why a request is not sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum RequestHeadError {
    /// `Content-Length` differs from the length of the body.
    #[error("the request's body is not of the length that its headers say")]
    BodyLength,
    /// The target has a space, or a value has a control character. The node could read another request than the one
    /// that was routed.
    #[error("the request's head holds a character that could end a line or divide the request line")]
    DividedLine,
}

/// Writes a request's head and returns how its body must be framed.
///
/// *Errors*: [`RequestHeadError`], before anything is sent.
///
/// *Cost* of the check for control characters: one pass over the head, some 300 instructions for a usual one.
pub(super) fn put_head<F: AddedFields>(
    out: &mut OutputBuffer,
    request: &UpstreamRequest<'_, F>,
) -> Result<BodyFraming, RequestHeadError> {
    let parts = request.parts;
    let (framing, omitted) = frame(&parts.headers, &request.body)?;
    let start = out.len();
    out.put(parts.method.as_str().as_bytes());
    out.put(b" ");
    let target_start = out.len();
    if let Some(RawTarget(raw)) = parts.extensions.get() {
        out.put(raw);
    } else {
        out.put(parts.uri.path().as_bytes());
        if let Some(query) = parts.uri.query() {
            out.put(b"?");
            out.put(query.as_bytes());
        }
    }
    let is_target_divided = memchr::memchr(b' ', &out[target_start..]).is_some();
    out.put(b" HTTP/1.1\r\n");
    // The request line and the empty line at the end.
    let mut line_count = 2;
    if let Some(lines) = request.lines {
        out.put(lines.text());
        line_count += lines.count();
    }
    let (mut has_framing_field, mut is_field_omitted) = (false, false);
    for (name, value) in &parts.headers {
        let framing = *name == header::CONTENT_LENGTH || *name == header::TRANSFER_ENCODING;
        if framing && Some(name) == omitted.as_ref() {
            is_field_omitted = true;
            continue;
        }
        has_framing_field |= framing;
        out.put_header(name, value.as_bytes());
        line_count += 1;
    }
    match &framing {
        // A chunked body that turned out to be empty gets `Content-Length: 0`: some nodes treat a `PUT` without a
        // length as a request that lacks its value.
        BodyFraming::Length(length) if !has_framing_field && (*length > 0 || is_field_omitted) => {
            out.put(b"Content-Length: ");
            out.put_decimal(*length);
            out.put(b"\r\n");
            line_count += 1;
        }
        BodyFraming::Chunked(_) if !has_framing_field => {
            out.put(b"Transfer-Encoding: chunked\r\n");
            line_count += 1;
        }
        BodyFraming::Length(_) | BodyFraming::Chunked(_) => {}
    }
    line_count += request.added_fields.put(out);
    out.put(b"\r\n");
    // The only control characters are the CR and the LF that end each line.
    if is_target_divided || count_control_characters(&out[start..]) != 2 * line_count {
        return Err(RequestHeadError::DividedLine);
    }
    Ok(framing)
}

/// Counts in pieces whose result fits a byte, so that the compiler can count 32 bytes at a time.
#[inline]
pub(super) fn count_control_characters(text: &[u8]) -> usize {
    let count = |piece: &[u8]| piece.iter().fold(0u8, |count, byte| count + u8::from(is_control(*byte)));
    text.chunks(7 * 32).map(|piece| usize::from(count(piece))).sum()
}

/// Chooses exactly one framing for the body:
///
/// - the length 0 for an empty body
/// - with `Transfer-Encoding`: the length if the body is buffered completely, otherwise chunks (the router sets this
///   header for every body of unknown length)
/// - without `Transfer-Encoding`: the length from `Content-Length` or from the body's size hint, or chunks if neither
///   gives a length
///
/// Also returns the header that must be left out, if there is one.
#[inline]
fn frame(
    headers: &HeaderMap,
    body: &AttemptBody,
) -> Result<(BodyFraming, Option<HeaderName>), RequestHeadError> {
    let declared_length = match headers.get(header::CONTENT_LENGTH) {
        Some(value) => Some(parse_decimal(value.as_bytes()).ok_or(RequestHeadError::BodyLength)?),
        None => None,
    };
    if body.is_end_stream() {
        let is_empty = declared_length.is_none_or(|length| length == 0);
        let omitted = Some(header::TRANSFER_ENCODING);
        return if is_empty {
            Ok((BodyFraming::Length(0), omitted))
        } else {
            Err(RequestHeadError::BodyLength)
        };
    }
    let chunked = || BodyFraming::Chunked(announced_trailers(headers));
    if headers.contains_key(header::TRANSFER_ENCODING) {
        return Ok(match body.buffered_length() {
            Some(length) => (BodyFraming::Length(length), Some(header::TRANSFER_ENCODING)),
            None => (chunked(), Some(header::CONTENT_LENGTH)),
        });
    }
    let length = declared_length.or_else(|| body.size_hint().exact());
    Ok((length.map_or_else(chunked, BodyFraming::Length), None))
}

/// Why a node's bytes are not a valid response. The connection is closed, because its next bytes cannot be interpreted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UpstreamResponseError {
    /// The response is not HTTP/1.0 or HTTP/1.1, or its head is malformed.
    #[error("the response head is malformed: {0}")]
    Head(httparse::Error),
    /// There are bytes before the status line.
    #[error("the response does not begin with `HTTP/`")]
    Beginning,
    /// The reply to HTTP/1.1 is a frame of HTTP/2.
    #[error("the backend speaks only HTTP/2; set `upstream.protocol: http2`")]
    OnlyHttp2,
    /// The reply to the preface of HTTP/2 is no frame.
    #[error("the backend does not speak HTTP/2; check `upstream.protocol` and `upstream.tls`")]
    NotHttp2,
    /// A stream of HTTP/2 has ended without a response.
    #[error(transparent)]
    Stream(super::StreamError),
    /// The head is larger than `HEAD_BYTES_MAX`.
    #[error("the response head is over the bound of {HEAD_BYTES_MAX} bytes")]
    HeadTooLarge,
    /// The status is below 100.
    #[error("the response status is not between 100 and 999")]
    Status,
    /// The node sent 101, but the request offered no upgrade, or one to another protocol.
    #[error(
        "the backend switched protocols (101), but the request offered no upgrade, or one to another protocol"
    )]
    UnexpectedUpgrade,
    /// `Sec-WebSocket-Accept` does not match the key: the node answered another handshake, or does not speak WebSocket.
    #[error(
        "the backend switched protocols (101) without the `Sec-WebSocket-Accept` that matches the key in the request"
    )]
    Handshake,
    /// An HTTP/2 client treats any successful response to its extended `CONNECT` as the start of the tunnel, and this
    /// response does not start one.
    #[error(
        "the backend responded to the request for a WebSocket with success instead of switching protocols (101)"
    )]
    NotSwitched,
    /// More interim responses than `INTERIM_RESPONSES_MAX`.
    #[error("more than {INTERIM_RESPONSES_MAX} interim responses (1xx) to one request")]
    Interim,
    /// The header section is invalid.
    #[error("the response head is malformed: {0}")]
    Fields(#[from] HeadError),
    /// The chunked body is malformed.
    #[error("the response body is malformed: {0}")]
    Chunks(#[from] crate::http1::chunked::ChunkError),
}

impl UpstreamResponseError {
    /// The kind of this failure, for the diagnosis.
    #[must_use]
    pub fn failure_detail(self) -> FailureDetail {
        let failure = match self {
            Self::HeadTooLarge => Failure::HeadTooLarge,
            Self::Stream(super::StreamError::Reset(_)) => Failure::Resets,
            _ => Failure::Invalid,
        };
        FailureDetail { reason: Reason::UpstreamProtocol, failure: Some(failure), words: None }
    }
}

/// Where a response body ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ResponseBodyEnd {
    /// After this number of bytes.
    Length(u64),
    /// At the last chunk.
    Chunks,
    /// At the end of the connection.
    Close,
    /// It does not end: the connection becomes a tunnel.
    Tunnel,
}

/// The head of a final response.
#[derive(Debug)]
pub struct UpstreamResponseHead {
    pub(super) status: StatusCode,
    /// The node speaks HTTP/1.0.
    pub(super) is_http10: bool,
    pub(super) headers: Option<HeaderMap>,
    /// The status line and the header lines that are forwarded unparsed.
    pub(super) opening: Option<ResponseOpening>,
    pub(super) end: ResponseBodyEnd,
    /// How long the connection may stay idle in its pool. Zero: the node closes it.
    pub(super) idle_max: Duration,
    /// The whole body, if its length is known and all of it came with the head. A small body shares one allocation
    /// with the head.
    pub(super) body: Option<Bytes>,
}

/// Reads the head of the response to one request, however its bytes are split.
#[derive(Debug)]
pub(super) struct UpstreamHeadReader {
    /// The request is a `HEAD`, so the response has no body.
    is_head_request: bool,
    /// Header lines may be forwarded unparsed.
    may_forward_lines: bool,
    /// The protocol that the node may switch to.
    upgrade: Option<Rc<str>>,
    interim: u32,
    /// The node sent `100 Continue`.
    has_continue: bool,
    /// The received bytes were parsed and are an incomplete head.
    is_partial: bool,
    /// The head has more than [`head::FIELDS_MAX`] fields.
    has_many_fields: bool,
    scan: HeadScan,
}

impl UpstreamHeadReader {
    pub(super) fn new(is_head_request: bool, may_forward_lines: bool, upgrade: Option<Rc<str>>) -> Self {
        let scan = HeadScan::default();
        Self {
            is_head_request,
            may_forward_lines,
            upgrade,
            interim: 0,
            has_continue: false,
            is_partial: false,
            has_many_fields: false,
            scan,
        }
    }

    /// Whether no interim response came yet.
    pub(super) fn is_at_start(&self) -> bool {
        self.interim == 0
    }

    /// Whether the node sent `100 Continue`.
    pub(super) fn has_continue(&self) -> bool {
        self.has_continue
    }

    /// Removes complete heads of interim responses and of the final one from the front of `input`, and a body of
    /// known length if all of it came with the head. Interim responses are forwarded to the client
    /// ([`interim::forward`]).
    ///
    /// *Errors*: [`UpstreamResponseError`].
    ///
    /// *Cost*: one copy of the head and of a small body, so that `input` can be reused at once. The header map is a
    /// pooled one.
    pub(super) fn read(
        &mut self,
        input: &mut BytesMut,
    ) -> Result<Option<UpstreamResponseHead>, UpstreamResponseError> {
        while !input.is_empty() {
            if input[0] != b'H' {
                return Err(match input[..] {
                    [0, 0, _, kind::SETTINGS | kind::GOAWAY, ..] => UpstreamResponseError::OnlyHttp2,
                    _ => UpstreamResponseError::Beginning,
                });
            }
            if self.is_partial && input.len() > STATUS_LINE_BYTES && !self.scan.has_new_empty_line(input) {
                return check_head_size(input.len());
            }
            let (mut field_buffer, mut large_buffer) = (field_buffer(), Vec::new());
            let field_buffer = if self.has_many_fields {
                large_field_buffer(&mut large_buffer, input)
            } else {
                &mut field_buffer[..]
            };
            let mut response = httparse::Response::new(&mut []);
            let config = httparse::ParserConfig::default();
            let length = match config.parse_response_with_uninit_headers(&mut response, input, field_buffer) {
                Ok(httparse::Status::Complete(length)) => length,
                Err(httparse::Error::TooManyHeaders) if self.has_many_fields => {
                    return Err(UpstreamResponseError::HeadTooLarge);
                }
                Err(httparse::Error::TooManyHeaders) => {
                    self.has_many_fields = true;
                    continue;
                }
                Err(error) => return Err(UpstreamResponseError::Head(error)),
                Ok(httparse::Status::Partial) => {
                    if !self.is_partial {
                        self.is_partial = true;
                        self.scan.has_new_empty_line(input);
                    }
                    return check_head_size(input.len());
                }
            };
            if length > HEAD_BYTES_MAX {
                return Err(UpstreamResponseError::HeadTooLarge);
            }
            let status = StatusCode::from_u16(response.code.unwrap_or(0))
                .map_err(|_| UpstreamResponseError::Status)?;
            let is_switch = status == StatusCode::SWITCHING_PROTOCOLS;
            if is_switch && self.upgrade.is_none() {
                return Err(UpstreamResponseError::UnexpectedUpgrade);
            }
            if !status.is_informational() || is_switch {
                let minor = response.version.unwrap_or(0);
                let (mut head, consumed) = self.finish(status, minor, length, input, response.headers)?;
                ringway_net::buffers::discard_front(input, consumed);
                if let (None, ResponseBodyEnd::Length(length)) = (&head.body, head.end)
                    && let Ok(length) = usize::try_from(length)
                    && length <= input.len()
                {
                    head.body = Some(buffers::take_front(input, length));
                }
                return Ok(Some(head));
            }
            self.interim += 1;
            if self.interim > INTERIM_RESPONSES_MAX {
                return Err(UpstreamResponseError::Interim);
            }
            if status == StatusCode::CONTINUE {
                self.has_continue = true;
            } else {
                interim::forward(status, response.headers);
            }
            input.advance(length);
            (self.is_partial, self.scan) = (false, HeadScan::default());
        }
        Ok(None)
    }

    /// Builds the final head. Also returns how many bytes of `input` the head and the body with it take.
    fn finish(
        &self,
        status: StatusCode,
        minor: u8,
        length: usize,
        input: &[u8],
        fields: &[httparse::Header<'_>],
    ) -> Result<(UpstreamResponseHead, usize), UpstreamResponseError> {
        let text = &input[..length];
        let is_small = input.len() - length <= COPIED_BYTES_MAX;
        let mut head_text = HeadText::new(if is_small { input } else { text });
        let sorting = if self.may_forward_lines {
            FieldSorting::Answer { keeps_length: self.is_head_request || status == StatusCode::NOT_MODIFIED }
        } else {
            FieldSorting::Map
        };
        let HeaderSection { headers, forwarded, framing } =
            read_fields(&mut head_text, text, fields_of(fields), minor, sorting, Strictness::Lenient)?;
        let opening = forwarded.map(|ranges| {
            let mut opening = ResponseOpening::new(status);
            opening.append_fields(&ranges, text);
            opening
        });
        let end = match &self.upgrade {
            Some(protocol) if status == StatusCode::SWITCHING_PROTOCOLS => {
                switched_to(protocol, headers.as_ref())?
            }
            _ => self.body_end(status, framing),
        };
        let ends_connection = matches!(end, ResponseBodyEnd::Close | ResponseBodyEnd::Tunnel);
        let persists = minor == 1 && framing.persists(minor) && !ends_connection;
        let idle_max = match framing.idle_seconds {
            _ if !persists => Duration::ZERO,
            None => Duration::MAX,
            Some(seconds) => idle_limit(seconds),
        };
        let mut consumed = length;
        let mut body = None;
        if let ResponseBodyEnd::Length(bytes) = end
            && let Some(after) = usize::try_from(bytes).ok().and_then(|bytes| length.checked_add(bytes))
            && after <= head_text.text().len()
        {
            body = Some(head_text.into_piece(length..after));
            consumed = after;
        }
        let is_http10 = minor == 0;
        Ok((UpstreamResponseHead { status, is_http10, headers, opening, end, idle_max, body }, consumed))
    }

    /// Where the body ends (RFC 9112 §6.3).
    fn body_end(&self, status: StatusCode, framing: HeadFraming) -> ResponseBodyEnd {
        if self.is_head_request || matches!(status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED) {
            return ResponseBodyEnd::Length(0);
        }
        match framing {
            HeadFraming { chunked: true, .. } => ResponseBodyEnd::Chunks,
            HeadFraming { length: Some(length), .. } => ResponseBodyEnd::Length(length),
            _ => ResponseBodyEnd::Close,
        }
    }
}

/// Accepts a 101 only if it names exactly the offered protocol. Otherwise client and node could exchange HTTP that the
/// router does not see.
#[cold]
fn switched_to(
    protocol: &str,
    headers: Option<&HeaderMap>,
) -> Result<ResponseBodyEnd, UpstreamResponseError> {
    let mut upgrades = headers.into_iter().flat_map(|headers| headers.get_all(header::UPGRADE));
    let is_agreed =
        |value: &HeaderValue| value.as_bytes().trim_ascii().eq_ignore_ascii_case(protocol.as_bytes());
    match (upgrades.next(), upgrades.next()) {
        (Some(value), None) if is_agreed(value) => Ok(ResponseBodyEnd::Tunnel),
        _ => Err(UpstreamResponseError::UnexpectedUpgrade),
    }
}

/// Allocates space for as many fields as the received bytes can contain.
#[cold]
fn large_field_buffer<'m, 't>(
    buffer: &'m mut Vec<MaybeUninit<httparse::Header<'t>>>,
    input: &[u8],
) -> &'m mut [MaybeUninit<httparse::Header<'t>>] {
    let head = &input[..input.len().min(HEAD_BYTES_MAX)];
    buffer.resize_with(memchr::memchr_iter(b'\n', head).count(), MaybeUninit::uninit);
    buffer
}

#[cold]
fn idle_limit(seconds: u32) -> Duration {
    let timeout = Duration::from_secs(seconds.into());
    timeout - KEEP_ALIVE_MARGIN.min(timeout / 2)
}

fn check_head_size<T>(bytes: usize) -> Result<Option<T>, UpstreamResponseError> {
    if bytes >= head::HEAD_BYTES_MAX { Err(UpstreamResponseError::HeadTooLarge) } else { Ok(None) }
}

#[cfg(test)]
mod tests;
