//! Reads header sections: some fields into a [`HeaderMap`], the others as raw lines that are forwarded unparsed.

use std::mem::MaybeUninit;
use std::ops::Range;

use bytes::{Buf as _, Bytes};
use http::{HeaderMap, HeaderName, HeaderValue, header};

use crate::http1::buffers;
use crate::http1::unparsed_head::{FieldPlace, FieldSorting, ForwardedRanges, is_name};

/// Default maximum number of fields in a request head. A response head is limited only by its size.
pub(crate) const FIELDS_MAX: usize = 100;
/// Maximum size of a head: first line, fields and empty line.
pub(crate) const HEAD_BYTES_MAX: usize = 64 << 10;

/// Space for the parser's fields. Left uninitialized, because 100 fields take over 3 KiB.
pub(crate) type FieldBuffer<'a> = [MaybeUninit<httparse::Header<'a>>; FIELDS_MAX];

/// Space for the fields of one head.
pub(crate) const fn field_buffer<'a>() -> FieldBuffer<'a> {
    [const { MaybeUninit::uninit() }; FIELDS_MAX]
}

/// Why a header section is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum HeadError {
    /// A field's name or value is malformed.
    #[error("a header field is malformed")]
    Field,
    /// `Content-Length` is not one decimal number below 2^64.
    #[error("`Content-Length` is not one decimal number")]
    Length,
    /// `Transfer-Encoding` is not exactly one `chunked`.
    #[error("`Transfer-Encoding` is not exactly one `chunked`")]
    Coding,
    /// The end of the body is ambiguous (RFC 9112 §6.3), or an HTTP/1.0 message has a transfer coding (§6.1).
    #[error("`Transfer-Encoding` stands beside `Content-Length`, or in HTTP/1.0")]
    Ambiguous,
}

/// How tolerant the parser is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Strictness {
    /// For requests. Everything that two parsers could interpret differently is refused, because it may be request
    /// smuggling.
    Strict,
    /// For responses to the router's own requests, of which a connection carries one at a time. As in nginx and
    /// HAProxy, a length may be repeated and `identity` means no coding. `chunked` wins over a length (RFC 9112 §6.3),
    /// and then the connection is closed.
    Lenient,
}

/// What a header section says about the connection and about the end of the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct HeadFraming {
    /// `Content-Length`.
    pub(crate) length: Option<u64>,
    /// `Transfer-Encoding: chunked`.
    pub(crate) chunked: bool,
    /// `Connection: close`.
    pub(crate) close: bool,
    /// `Connection: keep-alive`. `close` takes precedence.
    pub(crate) keep_alive: bool,
    /// No line of this head may be forwarded unparsed. Reasons: `Connection` has other options, which may name any
    /// field; there is an `Upgrade`; there is more than one `Cookie`, which must be joined; or there is more than one
    /// `Content-Type`.
    pub(crate) is_indivisible: bool,
    /// How many seconds the sender of a response keeps the idle connection open (`Keep-Alive: timeout=…`).
    pub(crate) idle_seconds: Option<u32>,
    /// There is an `Upgrade` field.
    pub(crate) upgrade: bool,
    /// The received `Content-Length` must not be forwarded as it is: the header map gets `length` in its place, or no
    /// `Content-Length` if `length` is `None`.
    needs_new_length: bool,
    has_cookie: bool,
    has_content_type: bool,
}

impl HeadFraming {
    fn read(&mut self, name: &[u8], value: &[u8], strictness: Strictness) -> Result<(), HeadError> {
        match name.len() {
            14 if is_name(name, b"content-length") => {
                // A request must not have a second length, even an equal one: the next server may read it differently.
                // RFC 9112 §6.3 allows to refuse it.
                match parse_decimal(value).filter(|_| self.length.is_none()) {
                    None if strictness == Strictness::Lenient => self.read_lengths(value)?,
                    length => self.length = Some(length.ok_or(HeadError::Length)?),
                }
            }
            17 if is_name(name, b"transfer-encoding") => {
                if !self.chunked && value.trim_ascii().eq_ignore_ascii_case(b"chunked") {
                    self.chunked = true;
                } else if strictness == Strictness::Strict {
                    return Err(HeadError::Coding);
                } else {
                    self.read_codings(value)?;
                }
            }
            10 if is_name(name, b"connection") => {
                for token in value.split(|byte| *byte == b',') {
                    match token.trim_ascii() {
                        token if token.eq_ignore_ascii_case(b"close") => self.close = true,
                        token if token.eq_ignore_ascii_case(b"keep-alive") => self.keep_alive = true,
                        token => self.is_indivisible |= !token.is_empty(),
                    }
                }
            }
            10 if strictness == Strictness::Lenient && is_name(name, b"keep-alive") => {
                self.idle_seconds = keep_alive_seconds(value);
            }
            7 if is_name(name, b"upgrade") => (self.upgrade, self.is_indivisible) = (true, true),
            6 if is_name(name, b"cookie") => {
                self.is_indivisible |= std::mem::replace(&mut self.has_cookie, true)
            }
            12 if is_name(name, b"content-type") => {
                self.is_indivisible |= std::mem::replace(&mut self.has_content_type, true);
            }
            _ => {}
        }
        Ok(())
    }

    /// Reads a length that is repeated in one field or in several.
    #[cold]
    fn read_lengths(&mut self, value: &[u8]) -> Result<(), HeadError> {
        for member in value.split(|byte| *byte == b',') {
            let length = parse_decimal(member.trim_ascii()).ok_or(HeadError::Length)?;
            if self.length.is_some_and(|known| known != length) {
                return Err(HeadError::Length);
            }
            self.length = Some(length);
        }
        self.needs_new_length = true;
        Ok(())
    }

    /// Accepts `identity`, which is from RFC 2616, and at most one `chunked`.
    #[cold]
    fn read_codings(&mut self, value: &[u8]) -> Result<(), HeadError> {
        for member in value.split(|byte| *byte == b',') {
            let member = member.trim_ascii();
            if member.eq_ignore_ascii_case(b"chunked") && !self.chunked {
                self.chunked = true;
            } else if !member.eq_ignore_ascii_case(b"identity") {
                return Err(HeadError::Coding);
            }
        }
        Ok(())
    }

    /// Handles `chunked` beside a length, or in HTTP/1.0, which has no transfer codings.
    #[cold]
    fn prefer_chunked(&mut self, strictness: Strictness) -> Result<(), HeadError> {
        if strictness == Strictness::Strict {
            return Err(HeadError::Ambiguous);
        }
        self.needs_new_length |= self.length.take().is_some();
        self.close = true;
        Ok(())
    }

    /// Replaces `Content-Length` with the value that was understood.
    #[cold]
    fn replace_length(&self, headers: &mut Option<HeaderMap>) {
        let Some(headers) = headers.as_mut().filter(|headers| headers.contains_key(header::CONTENT_LENGTH))
        else {
            return;
        };
        headers.remove(header::CONTENT_LENGTH);
        headers.extend(self.length.map(|length| (header::CONTENT_LENGTH, HeaderValue::from(length))));
    }

    /// Whether the sender allows another message on this connection. `minor` is the minor HTTP/1 version.
    pub(crate) fn persists(&self, minor: u8) -> bool {
        !self.close && (minor >= 1 || self.keep_alive)
    }
}

/// The `timeout` of a `Keep-Alive` field. Its other parameters are not needed: the node enforces them itself.
#[cold]
fn keep_alive_seconds(value: &[u8]) -> Option<u32> {
    let seconds = value.split(|byte| *byte == b',').find_map(|parameter| {
        let (name, seconds) = parameter.split_at(parameter.iter().position(|byte| *byte == b'=')?);
        name.trim_ascii().eq_ignore_ascii_case(b"timeout").then(|| seconds[1..].trim_ascii())
    });
    parse_decimal(seconds?).map(|seconds| u32::try_from(seconds).unwrap_or(u32::MAX))
}

/// A parsed header section.
#[derive(Debug, PartialEq)]
pub(crate) struct HeaderSection {
    /// A pooled map. `None` if it would be empty.
    pub(crate) headers: Option<HeaderMap>,
    /// The positions of the lines that are forwarded unparsed. `None`: all fields are in the map.
    pub(crate) forwarded: Option<ForwardedRanges>,
    pub(crate) framing: HeadFraming,
}

/// The text of a head. It is copied once, when the first slice must outlive the text.
#[derive(Debug)]
pub(crate) struct HeadText<'t> {
    text: &'t [u8],
    copy: Option<Bytes>,
}

impl<'t> HeadText<'t> {
    pub(crate) fn new(text: &'t [u8]) -> Self {
        Self { text, copy: None }
    }

    pub(crate) fn text(&self) -> &'t [u8] {
        self.text
    }

    /// A slice that outlives the text. `None`: `piece` is not part of this text.
    #[inline(always)]
    pub(crate) fn piece(&mut self, piece: &[u8]) -> Option<Bytes> {
        if piece.is_empty() {
            // An empty slice may point anywhere.
            return Some(Bytes::new());
        }
        let start = offset(piece, self.text);
        let end = start.checked_add(piece.len()).filter(|end| *end <= self.text.len())?;
        Some(self.copy.get_or_insert_with(|| buffers::copy(self.text)).slice(start..end))
    }

    /// Like [`HeadText::piece`], for the last slice. Copies only `piece` if there was no earlier slice.
    #[inline(always)]
    pub(crate) fn into_piece(self, piece: Range<usize>) -> Bytes {
        let Some(mut copy) = self.copy else { return buffers::copy(&self.text[piece]) };
        copy.truncate(piece.end);
        copy.advance(piece.start);
        copy
    }
}

/// Name and value of a field, as slices of the head.
pub(crate) type Field<'t> = (&'t [u8], &'t [u8]);

/// The fields that the parser found.
pub(crate) fn fields_of<'t>(
    parsed: &[httparse::Header<'t>],
) -> impl ExactSizeIterator<Item = Field<'t>> + Clone {
    parsed.iter().map(|field| (field.name.as_bytes(), field.value))
}

/// Reads parsed fields: what they say about framing, and which lines are forwarded unparsed. The other fields go
/// into a map or are dropped, as [`FieldSorting::classify`] decides.
///
/// `text` is the head that contains the fields, and the text of `head_text` begins with it. `minor` is the minor HTTP/1
/// version.
///
/// *Errors*: [`HeadError`]. What follows on the connection cannot be interpreted: respond, then close it.
///
/// *Cost*: a field in the map takes one reference count and some 400 instructions, any other field a tenth of that.
#[inline(always)]
pub(crate) fn read_fields<'t>(
    head_text: &mut HeadText<'_>,
    text: &[u8],
    fields: impl ExactSizeIterator<Item = Field<'t>> + Clone,
    minor: u8,
    sorting: FieldSorting<'_>,
    strictness: Strictness,
) -> Result<HeaderSection, HeadError> {
    let mut framing = HeadFraming::default();
    for (name, value) in fields.clone() {
        framing.read(name, value, strictness)?;
    }
    if framing.chunked && (framing.length.is_some() || minor == 0) {
        framing.prefer_chunked(strictness)?;
    }
    let is_undivided = match sorting {
        FieldSorting::Map => true,
        // The line ends of a request were checked before.
        FieldSorting::Request { .. } => framing.is_indivisible,
        FieldSorting::Answer { .. } => framing.is_indivisible || !lines_end_in_crlf(text, fields.clone()),
    };
    let sorting = if is_undivided { FieldSorting::Map } else { sorting };
    let mut headers = None;
    let mut forwarded = ForwardedRanges::default();
    let mut fields = fields.peekable();
    while let Some((name, value)) = fields.next() {
        match sorting.classify(name, value) {
            FieldPlace::Map => {
                let headers = headers.get_or_insert_with(|| {
                    let mut headers = buffers::take_headers();
                    headers.reserve(1 + fields.len());
                    headers
                });
                let name = HeaderName::from_bytes(name).map_err(|_| HeadError::Field)?;
                let value = head_text.piece(value).ok_or(HeadError::Field)?;
                headers.append(name, HeaderValue::from_maybe_shared(value).map_err(|_| HeadError::Field)?);
            }
            FieldPlace::Passed { is_host_or_date } => {
                let next = fields.peek().map(|(next, _)| offset(next, text));
                let end = next.unwrap_or(text.len() - "\r\n".len());
                forwarded.add(offset(name, text)..end, is_host_or_date);
            }
            FieldPlace::Dropped => {}
        }
    }
    if framing.needs_new_length {
        framing.replace_length(&mut headers);
    }
    Ok(HeaderSection { headers, forwarded: (!is_undivided).then_some(forwarded), framing })
}

/// The position of `piece` in `text`.
fn offset(piece: &[u8], text: &[u8]) -> usize {
    (piece.as_ptr() as usize).wrapping_sub(text.as_ptr() as usize)
}

/// Whether every line ends in CRLF. The parser also accepts a bare LF (RFC 9112 §2.2 allows it), but the next server
/// may not.
pub(crate) fn lines_end_in_crlf<'t>(head: &[u8], mut fields: impl Iterator<Item = Field<'t>>) -> bool {
    let begins_after_crlf = |(name, _): Field<'_>| {
        let before = offset(name, head).checked_sub(2);
        before.and_then(|from| head.get(from..from + 2)) == Some(b"\r\n".as_slice())
    };
    head.ends_with(b"\r\n\r\n") && fields.all(begins_after_crlf)
}

/// Parses a number of decimal digits only: no sign, no space, no list. `None` also from 2^64 on.
pub(crate) fn parse_decimal(text: &[u8]) -> Option<u64> {
    if text.is_empty() {
        return None;
    }
    text.iter().try_fold(0u64, |number, byte| {
        let digit = byte.is_ascii_digit().then(|| u64::from(byte - b'0'))?;
        number.checked_mul(10)?.checked_add(digit)
    })
}

/// Tells when a head that arrives in pieces is worth parsing again, so that a head that arrives byte by byte costs
/// little more than one that arrives at once.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct HeadScan {
    scanned: usize,
}

impl HeadScan {
    /// Whether an empty line arrived since the last call. `text` is the whole head so far.
    ///
    /// A bare LF also counts as a line end, because the parser may accept it.
    pub(crate) fn has_new_empty_line(&mut self, text: &[u8]) -> bool {
        let from = self.scanned.saturating_sub(3).min(text.len());
        self.scanned = text.len();
        let new = &text[from..];
        new.windows(2).any(|pair| pair == b"\n\n") || new.windows(3).any(|three| three == b"\n\r\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http1::output_buffer::OutputBuffer;

    fn read(text: &str, minor: u8) -> Result<(HeaderMap, HeadFraming), HeadError> {
        let text = text.as_bytes();
        let mut field_buffer = [httparse::EMPTY_HEADER; FIELDS_MAX];
        let parsed = match httparse::parse_headers(text, &mut field_buffer) {
            Ok(httparse::Status::Complete((_, parsed))) => parsed,
            other => panic!("{other:?}"),
        };
        let fields = fields_of(parsed);
        let fields = read_fields(
            &mut HeadText::new(text),
            text,
            fields,
            minor,
            FieldSorting::Map,
            Strictness::Strict,
        )?;
        assert_eq!(fields.forwarded, None);
        Ok((fields.headers.unwrap_or_default(), fields.framing))
    }

    #[test]
    fn header_fields_are_written_as_parsed() {
        let text = "host: h\r\nx-a: 1\r\nx-empty: \r\nx-a:  two words\t\r\nX-B: caf\u{e9}\r\n\r\n";
        let (mut headers, framing) = read(text, 1).unwrap();
        assert_eq!(framing, HeadFraming::default());
        let all: Vec<_> = headers.get_all("x-a").iter().collect();
        assert_eq!(all, ["1", "two words"]);
        assert_eq!(
            (&headers["x-empty"], headers["x-b"].as_bytes()),
            (&"".parse().unwrap(), "caf\u{e9}".as_bytes())
        );
        let mut out = OutputBuffer::none();
        for (name, value) in &headers {
            out.put_field(name.as_str().as_bytes(), value.as_bytes());
        }
        let written = String::from_utf8(out.to_vec()).unwrap();
        assert_eq!(written, "host: h\r\nx-a: 1\r\nx-a: two words\r\nx-empty: \r\nx-b: caf\u{e9}\r\n");
        buffers::recycle_headers(&mut headers);
        assert_eq!(read("a: b\r\n\r\n", 1).unwrap().0.len(), 1, "a pooled map begins empty");
    }

    #[test]
    fn content_length_must_be_one_decimal_number() {
        let max = u64::MAX.to_string();
        for (value, length) in [("0", 0), ("5", 5), (" 005 ", 5), (max.as_str(), u64::MAX)] {
            assert_eq!(read(&format!("content-length: {value}\r\n\r\n"), 1).unwrap().1.length, Some(length));
        }
        for bad in [
            "",
            "+5",
            "-5",
            "5 5",
            "5,5",
            "5, 5",
            "0x5",
            "5.0",
            "18446744073709551616",
            "99999999999999999999",
        ] {
            assert_eq!(read(&format!("content-length: {bad}\r\n\r\n"), 1), Err(HeadError::Length), "{bad:?}");
        }
        for second in ["5", "6"] {
            let text = format!("content-length: 5\r\nContent-Length: {second}\r\n\r\n");
            assert_eq!(read(&text, 1), Err(HeadError::Length), "{second}");
        }
    }

    #[test]
    fn transfer_encoding_other_than_chunked_is_refused() {
        let coding = |value: &str| read(&format!("transfer-encoding: {value}\r\n\r\n"), 1);
        assert!(coding("chunked").unwrap().1.chunked && coding("Chunked ").unwrap().1.chunked);
        for bad in [
            "",
            "gzip",
            "gzip, chunked",
            "chunked, chunked",
            "chunked,",
            "identity",
            "xchunked",
            "chunked;a=b",
        ] {
            assert_eq!(coding(bad), Err(HeadError::Coding), "{bad:?}");
        }
        let twice = "transfer-encoding: chunked\r\ntransfer-encoding: chunked\r\n\r\n";
        assert_eq!(read(twice, 1), Err(HeadError::Coding));
        for both in [
            "transfer-encoding: chunked\r\ncontent-length: 5\r\n\r\n",
            "content-length: 5\r\ntransfer-encoding: chunked\r\n\r\n",
        ] {
            assert_eq!(read(both, 1), Err(HeadError::Ambiguous));
        }
        assert_eq!(read("transfer-encoding: chunked\r\n\r\n", 0), Err(HeadError::Ambiguous));
    }

    #[test]
    fn connection_close_overrides_keep_alive() {
        let of = |value: &str| read(&format!("connection: {value}\r\n\r\n"), 1).unwrap().1;
        assert!(of("x, Close ,y").close && of("CLOSE").close && !of("closed").close);
        assert!(of("Keep-Alive").keep_alive);
        let both = read("connection: close\r\nconnection: keep-alive\r\n\r\n", 1).unwrap().1;
        assert!(!both.persists(1) && !both.persists(0));
        assert!(HeadFraming::default().persists(1) && !HeadFraming::default().persists(0));
        assert!(of("keep-alive").persists(0));
    }

    #[test]
    fn end_of_head_is_found_when_bytes_arrive_one_by_one() {
        for (text, ends_at) in [
            ("GET / HTTP/1.1\r\na: b\r\n\r\nrest", 24),
            ("GET / HTTP/1.1\na: b\n\nrest", 21),
            ("GET / HTTP/1.1\r\na: b\n\r\nrest", 23),
        ] {
            let bytes = text.as_bytes();
            let mut scan = HeadScan::default();
            let at = (1..=bytes.len()).find(|end| scan.has_new_empty_line(&bytes[..*end]));
            assert_eq!(at, Some(ends_at), "{text:?}");
            for split in 1..ends_at {
                let mut scan = HeadScan::default();
                assert!(!scan.has_new_empty_line(&bytes[..split]));
                assert!(scan.has_new_empty_line(bytes));
            }
        }
        assert!(!HeadScan::default().has_new_empty_line(b"a: b\r\n"));
        assert!(!HeadScan::default().has_new_empty_line(b""));
    }
}
