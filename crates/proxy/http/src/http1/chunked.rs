//! The chunked transfer coding (RFC 9112 §7.1): a strict decoder, and functions that write chunks.

use bytes::{Buf, Bytes, BytesMut};
use http::{HeaderMap, HeaderName, header};

use crate::fields::{is_ringway_field, is_x_forwarded_field};
use crate::http1::buffers;
use crate::http1::output_buffer::OutputBuffer;

/// Maximum length of a size line, with its extensions and line end.
const SIZE_LINE_BYTES_MAX: usize = 1 << 10;
/// Maximum total size of the chunk extensions in one request body. They are ignored, but cost time to parse.
const EXTENSION_BYTES_MAX: usize = 16 << 10;
/// Maximum size of a trailer section.
const TRAILER_BYTES_MAX: usize = 16 << 10;
/// Maximum number of fields in a trailer section.
const TRAILER_FIELDS_MAX: usize = 64;

/// Chunks are joined if more bytes than this have arrived together. Fewer may be events, which keep their own chunks.
const SEPARATE_BYTES_MAX: usize = buffers::BUFFER_BYTES;

/// The chunk that ends a body without trailers.
pub(crate) const LAST_CHUNK: &[u8] = b"0\r\n\r\n";
/// Follows the data of every chunk.
pub(crate) const CHUNK_END: &[u8] = b"\r\n";

/// Why a chunked body is invalid. Nothing that follows on the connection can be interpreted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ChunkError {
    /// A chunk's size is not a hexadecimal number, or its line is malformed.
    #[error("a chunk's size line is malformed")]
    Size,
    /// A chunk's size is 2^64 or more.
    #[error("a chunk's size is 2^64 bytes or more")]
    SizeOverflow,
    /// A chunk's size line, or all extensions together, are too long.
    #[error(
        "the chunk extensions are over the bound of {EXTENSION_BYTES_MAX} bytes, {SIZE_LINE_BYTES_MAX} a line"
    )]
    Extensions,
    /// A chunk's data is longer than its size says.
    #[error("a chunk's data is not followed by CRLF")]
    DataEnd,
    /// The trailer section is malformed.
    #[error("the trailer section is malformed")]
    Trailers,
    /// The trailer section is too large.
    #[error(
        "the trailer section is over the bound of {TRAILER_BYTES_MAX} bytes or {TRAILER_FIELDS_MAX} fields"
    )]
    TrailersTooLarge,
}

/// The result of decoding the available bytes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum DecodedChunk {
    /// More input is needed.
    More,
    /// Data of the body, never empty.
    Data(Bytes),
    /// The body is complete, with its trailers. The rest of the buffer belongs to the next message.
    End(Option<HeaderMap>),
}

/// Decodes one chunked body, however its bytes are split.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ChunkedDecoder {
    state: ChunkedState,
    extension_bytes: usize,
    /// The body belongs to a response.
    lenient: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ChunkedState {
    Size,
    /// Number of bytes of the chunk that are still to come.
    Data(u64),
    DataEnd,
    /// `line`: start of the current line in the section. `scanned`: bytes that were already searched for the end of the
    /// section.
    Trailers {
        line: usize,
        scanned: usize,
    },
    Ended,
}

impl ChunkedDecoder {
    /// A strict decoder for a request body.
    pub(crate) const fn new() -> Self {
        Self { state: ChunkedState::Size, extension_bytes: 0, lenient: false }
    }

    /// A lenient decoder for a response body. It accepts sizes that are padded with spaces, as some servers write them.
    /// Extensions are limited only per line, because a response may last for days.
    pub(crate) const fn lenient() -> Self {
        Self { lenient: true, ..Self::new() }
    }

    /// Decodes as much as possible from the front of `buffer`.
    ///
    /// *Errors*: [`ChunkError`]. The body and its connection are unusable.
    ///
    /// *Cost*: that of [`buffers::take_front`] for the data, and a move of joined chunks. If nothing was taken, `buffer`
    /// holds an incomplete size line or trailer section, both of limited length.
    pub(crate) fn decode(&mut self, buffer: &mut BytesMut) -> Result<DecodedChunk, ChunkError> {
        loop {
            match self.state {
                ChunkedState::Size => {
                    let Some((size, line)) = self.size_line(buffer)? else { return Ok(DecodedChunk::More) };
                    buffer.advance(line);
                    self.state = if size == 0 {
                        ChunkedState::Trailers { line: 0, scanned: 0 }
                    } else {
                        ChunkedState::Data(size)
                    };
                }
                ChunkedState::Data(_) if buffer.is_empty() => return Ok(DecodedChunk::More),
                ChunkedState::Data(left) => {
                    let count = self.pass_data(left, buffer.len());
                    if buffer.len() > SEPARATE_BYTES_MAX {
                        return Ok(DecodedChunk::Data(self.take_joined(buffer, count)));
                    }
                    return Ok(DecodedChunk::Data(buffers::take_front(buffer, count)));
                }
                ChunkedState::DataEnd => {
                    if buffer.len() < CHUNK_END.len() && CHUNK_END.starts_with(buffer) {
                        return Ok(DecodedChunk::More);
                    }
                    if !buffer.starts_with(CHUNK_END) {
                        return Err(ChunkError::DataEnd);
                    }
                    buffer.advance(CHUNK_END.len());
                    self.state = ChunkedState::Size;
                }
                ChunkedState::Trailers { line, scanned } => {
                    let Some(end) = self.trailers_end(buffer, line, scanned)? else {
                        return Ok(DecodedChunk::More);
                    };
                    let section = buffer.split_to(end);
                    self.state = ChunkedState::Ended;
                    return read_trailers(&section).map(DecodedChunk::End);
                }
                ChunkedState::Ended => return Ok(DecodedChunk::End(None)),
            }
        }
    }

    /// Ends the body if the next bytes are exactly the last chunk without trailers. This saves the reader of the last
    /// data another call. Otherwise does nothing.
    pub(crate) fn try_end(&mut self, buffer: &mut BytesMut) -> bool {
        if self.state == ChunkedState::DataEnd && buffer.starts_with(b"\r\n0\r\n\r\n") {
            buffer.advance(CHUNK_END.len() + LAST_CHUNK.len());
            self.state = ChunkedState::Ended;
        }
        self.state == ChunkedState::Ended
    }

    /// Goes past those of a chunk's `left` bytes that are `available`. Returns their number.
    fn pass_data(&mut self, left: u64, available: usize) -> usize {
        let count = usize::try_from(left).map_or(available, |left| left.min(available));
        let left = left - count as u64;
        self.state = if left == 0 { ChunkedState::DataEnd } else { ChunkedState::Data(left) };
        count
    }

    /// Takes the first `count` bytes together with the data of the chunks that follow them. Each piece of a body costs a
    /// write, which is much more than the move of its bytes. An end or an error is left to [`Self::decode`].
    #[inline(never)]
    fn take_joined(&mut self, buffer: &mut BytesMut, count: usize) -> Bytes {
        let mut joined = count;
        let mut passed = count;
        while let Some(rest) = buffer[passed..].strip_prefix(CHUNK_END) {
            // The copy keeps the extensions of a line that is left from counting twice.
            let mut ahead = *self;
            let Ok(Some((size @ 1.., line))) = ahead.size_line(rest) else { break };
            *self = ahead;
            let start = passed + CHUNK_END.len() + line;
            let count = self.pass_data(size, buffer.len() - start);
            passed = start + count;
            buffer.copy_within(start..passed, joined);
            joined += count;
        }
        let data = buffers::take_front(buffer, joined);
        buffer.advance(passed - joined);
        data
    }

    /// The size of the next chunk and the length of its size line. `None` until the line is complete.
    fn size_line(&mut self, buffer: &[u8]) -> Result<Option<(u64, usize)>, ChunkError> {
        let window = &buffer[..buffer.len().min(SIZE_LINE_BYTES_MAX)];
        let digits = window.iter().take_while(|byte| byte.is_ascii_hexdigit()).count();
        let size = window[..digits].iter().try_fold(0u64, |size, byte| {
            // The digit is at most 15, because the byte is a hexadecimal digit.
            let digit = u64::from((*byte as char).to_digit(16).unwrap_or_default());
            if size >> 60 == 0 { Ok(size << 4 | digit) } else { Err(ChunkError::SizeOverflow) }
        })?;
        let rest = &window[digits..];
        if digits == 0 && !rest.is_empty() {
            return Err(ChunkError::Size);
        }
        let extension = extension_length(rest, self.lenient)?;
        let line = digits + extension + CHUNK_END.len();
        match rest.get(extension..) {
            Some([b'\r', b'\n', ..]) => {}
            Some([b'\r', _, ..]) => return Err(ChunkError::Size),
            // The line is not complete yet.
            _ if buffer.len() >= SIZE_LINE_BYTES_MAX => return Err(ChunkError::Extensions),
            _ => return Ok(None),
        }
        self.extension_bytes += extension;
        if self.extension_bytes > EXTENSION_BYTES_MAX && !self.lenient {
            return Err(ChunkError::Extensions);
        }
        Ok(Some((size, line)))
    }

    /// The length of the trailer section, including its final empty line. `None` until the section is complete.
    fn trailers_end(
        &mut self,
        buffer: &[u8],
        mut line: usize,
        mut scanned: usize,
    ) -> Result<Option<usize>, ChunkError> {
        let window = &buffer[..buffer.len().min(TRAILER_BYTES_MAX)];
        while let Some(at) = window[scanned..].iter().position(|byte| *byte == b'\n') {
            let feed = scanned + at;
            if feed == line || window[feed - 1] != b'\r' {
                return Err(ChunkError::Trailers);
            }
            if feed == line + 1 {
                return Ok(Some(feed + 1));
            }
            (line, scanned) = (feed + 1, feed + 1);
        }
        if buffer.len() >= TRAILER_BYTES_MAX {
            return Err(ChunkError::TrailersTooLarge);
        }
        self.state = ChunkedState::Trailers { line, scanned: window.len() };
        Ok(None)
    }
}

/// The number of bytes between a chunk's size and the end of its line: `*( BWS ";" … )`, or only blanks if padding is
/// allowed. If the line is incomplete, counts the available bytes.
///
/// The content of extensions is ignored, but they must not hide a line end.
fn extension_length(rest: &[u8], accepts_padding: bool) -> Result<usize, ChunkError> {
    let blank = rest.iter().take_while(|byte| matches!(byte, b' ' | b'\t')).count();
    match rest.get(blank) {
        None => return Ok(blank),
        Some(b';') => {}
        Some(b'\r') if blank == 0 || accepts_padding => return Ok(blank),
        Some(_) => return Err(ChunkError::Size),
    }
    for (at, byte) in rest.iter().enumerate() {
        match byte {
            b'\r' => return Ok(at),
            b'\t' | b' '..=b'~' | 0x80.. => {}
            _ => return Err(ChunkError::Size),
        }
    }
    Ok(rest.len())
}

/// Parses a complete trailer section.
fn read_trailers(section: &[u8]) -> Result<Option<HeaderMap>, ChunkError> {
    if section == b"\r\n" {
        return Ok(None);
    }
    let mut field_buffer = [httparse::EMPTY_HEADER; TRAILER_FIELDS_MAX];
    let parsed = match httparse::parse_headers(section, &mut field_buffer) {
        Ok(httparse::Status::Complete((end, parsed))) if end == section.len() => parsed,
        Err(httparse::Error::TooManyHeaders) => return Err(ChunkError::TrailersTooLarge),
        _ => return Err(ChunkError::Trailers),
    };
    let mut trailers = HeaderMap::with_capacity(parsed.len());
    let text = Bytes::copy_from_slice(section);
    for field in parsed {
        let name = HeaderName::from_bytes(field.name.as_bytes()).map_err(|_| ChunkError::Trailers)?;
        // Forbidden fields are dropped, because it is too late to apply them (RFC 9110 §6.5.1).
        if is_allowed_trailer(&name) {
            let value = if field.value.is_empty() {
                Bytes::new()
            } else {
                section_slice(&text, section, field.value)
            };
            let value = http::HeaderValue::from_maybe_shared(value).map_err(|_| ChunkError::Trailers)?;
            trailers.append(name, value);
        }
    }
    Ok(Some(trailers))
}

fn section_slice(text: &Bytes, section: &[u8], value: &[u8]) -> Bytes {
    let start = (value.as_ptr() as usize).wrapping_sub(section.as_ptr() as usize);
    text.slice(start..start + value.len())
}

/// Whether a field is allowed in a trailer section. Fields for framing, routing, authentication and content format are
/// not (RFC 9110 §6.5.1). Nor are `Ringway-*`, `Forwarded` and `X-Forwarded-*`: a recipient that merges trailers into the
/// head would mistake them for the router's own headers.
pub(crate) fn is_allowed_trailer(name: &HeaderName) -> bool {
    let forbidden = matches!(
        *name,
        header::AUTHORIZATION
            | header::CACHE_CONTROL
            | header::CONNECTION
            | header::CONTENT_ENCODING
            | header::CONTENT_LENGTH
            | header::CONTENT_RANGE
            | header::CONTENT_TYPE
            | header::FORWARDED
            | header::HOST
            | header::MAX_FORWARDS
            | header::SET_COOKIE
            | header::TE
            | header::TRAILER
            | header::TRANSFER_ENCODING
            | header::UPGRADE
    );
    let is_hop_by_hop = matches!(name.as_str(), "keep-alive" | "proxy-connection");
    let name = name.as_str().as_bytes();
    !forbidden && !is_hop_by_hop && !is_ringway_field(name) && !is_x_forwarded_field(name)
}

/// Writes a chunk's size line. The data and [`CHUNK_END`] must follow.
///
/// *Invariant*: `length` is not 0, which would end the body.
pub(crate) fn put_size(out: &mut OutputBuffer, length: usize) {
    debug_assert!(length > 0, "an empty chunk ends the body");
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let mut line = [0; 18];
    let mut at = line.len() - CHUNK_END.len();
    line[at..].copy_from_slice(CHUNK_END);
    let mut rest = length;
    loop {
        at -= 1;
        line[at] = DIGITS[rest & 15];
        rest >>= 4;
        if rest == 0 {
            break;
        }
    }
    out.put(&line[at..]);
}

/// Ends a body with trailers. Writes only fields that are in `announced` and allowed in a trailer section.
pub(crate) fn put_trailers(out: &mut OutputBuffer, trailers: &HeaderMap, announced: &[HeaderName]) {
    out.put(b"0\r\n");
    for (name, value) in trailers {
        if announced.contains(name) && is_allowed_trailer(name) {
            out.put_header(name, value.as_bytes());
        }
    }
    out.put(CHUNK_END);
}

/// The fields that a message announces for its trailer section (RFC 9110 §6.6.2). Does not allocate if there are none.
pub(crate) fn announced_trailers(headers: &HeaderMap) -> Vec<HeaderName> {
    let values = headers.get_all(header::TRAILER);
    let names = values.iter().flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    names.filter_map(|name| HeaderName::from_bytes(name.trim_ascii()).ok()).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    type Decoded = Result<(Vec<u8>, Option<HeaderMap>, Vec<u8>), ChunkError>;

    /// Feeds the input in pieces of these lengths, repeated as needed. `None`: the input ended too early.
    fn decode(input: &[u8], pieces: &[usize]) -> Option<Decoded> {
        let mut decoder = ChunkedDecoder::new();
        let (mut buffer, mut body) = (BytesMut::new(), Vec::new());
        let (mut fed, mut turn) = (0, 0);
        loop {
            match decoder.decode(&mut buffer) {
                Err(error) => return Some(Err(error)),
                Ok(DecodedChunk::Data(data)) => {
                    assert!(!data.is_empty());
                    body.extend_from_slice(&data);
                }
                Ok(DecodedChunk::End(trailers)) => {
                    buffer.extend_from_slice(&input[fed..]);
                    return Some(Ok((body, trailers, buffer.to_vec())));
                }
                Ok(DecodedChunk::More) => {
                    if fed == input.len() {
                        return None;
                    }
                    let end = (fed + pieces[turn % pieces.len()].max(1)).min(input.len());
                    buffer.extend_from_slice(&input[fed..end]);
                    (fed, turn) = (end, turn + 1);
                }
            }
        }
    }

    fn whole(input: &[u8]) -> Option<Decoded> {
        let at_once = decode(input, &[usize::MAX >> 1]);
        assert_eq!(at_once, decode(input, &[1]), "byte by byte: {:?}", String::from_utf8_lossy(input));
        at_once
    }

    fn fails(input: &[u8], error: ChunkError) {
        assert_eq!(whole(input), Some(Err(error)), "{:?}", String::from_utf8_lossy(input));
    }

    #[test]
    fn chunked_body_is_decoded_without_consuming_following_bytes() {
        for (input, body, rest) in [
            (&b"0\r\n\r\n"[..], &b""[..], &b""[..]),
            (b"5\r\nhello\r\n0\r\n\r\n", b"hello", b""),
            (b"5\r\nhello\r\n6\r\n world\r\n0\r\n\r\nHTTP/1.1", b"hello world", b"HTTP/1.1"),
            (b"0000000000000000000005\r\nhello\r\n000\r\n\r\n", b"hello", b""),
            (b"A;name=value;other=\"quo ted\"\r\n0123456789\r\n0;x\r\n\r\n", b"0123456789", b""),
            (b"1 \t; a = b\r\nx\r\n0\r\n\r\n", b"x", b""),
            (b"2\r\n\r\n\r\n0\r\n\r\n", b"\r\n", b""),
        ] {
            assert_eq!(whole(input), Some(Ok((body.to_vec(), None, rest.to_vec()))));
            let needed = input.len() - rest.len();
            for cut in 0..needed {
                assert_eq!(decode(&input[..cut], &[1]), None, "cut after {cut} bytes it is not over");
            }
        }
    }

    #[test]
    fn malformed_chunk_sizes_are_refused() {
        use ChunkError::{DataEnd, Extensions, Size, SizeOverflow};
        for bad in [
            &b"\r\n"[..],
            b" 5\r\n",
            b"+5\r\n",
            b"-1\r\n",
            b"0x5\r\n",
            b"g\r\n",
            b"5 \r\n",
            b"5 5\r\n",
            b"5\n",
            b"5\r5",
            b";a\r\n",
            b"5;a\n\r\n",
            b"5;a\rb\r\n",
            b"5;\0\r\n",
            b"5;\x7f\r\n",
            b"\n",
            b"5\0\r\n",
            b"5,\r\n",
        ] {
            fails(bad, Size);
        }
        fails(b"10000000000000000\r\n", SizeOverflow);
        fails(b"fffffffffffffffff\r\n", SizeOverflow);
        assert_eq!(whole(b"ffffffffffffffff\r\n"), None, "2^64 - 1 is a size");
        for bad in [&b"5\r\nhello0\r\n\r\n"[..], b"5\r\nhello\n0\r\n\r\n", b"5\r\nhello\rx", b"1\r\nab\r\n"] {
            fails(bad, DataEnd);
        }
        fails(&[b'0'; SIZE_LINE_BYTES_MAX], Extensions);
        let long = [b"1;".as_slice(), &[b'x'; SIZE_LINE_BYTES_MAX]].concat();
        fails(&long, Extensions);
    }

    #[test]
    fn chunked_body_is_refused_if_its_chunk_extensions_exceed_a_size_limit() {
        let chunk = [b"1;".as_slice(), &[b'x'; 999], b"\r\na\r\n"].concat();
        let within = EXTENSION_BYTES_MAX / 1_000;
        let mut body = chunk.repeat(within);
        body.extend_from_slice(LAST_CHUNK);
        assert!(matches!(whole(&body), Some(Ok((data, None, _))) if data.len() == within));
        fails(&chunk.repeat(within + 1), ChunkError::Extensions);
    }

    #[test]
    fn response_chunk_sizes_may_have_trailing_spaces_and_long_extensions() {
        let read = |text: &[u8]| {
            let (mut decoder, mut buffer, mut body) =
                (ChunkedDecoder::lenient(), BytesMut::from(text), Vec::new());
            loop {
                match decoder.decode(&mut buffer) {
                    Ok(DecodedChunk::Data(data)) => body.extend_from_slice(&data),
                    Ok(DecodedChunk::End(None)) => return Ok(body),
                    Ok(other) => panic!("{other:?}"),
                    Err(error) => return Err(error),
                }
            }
        };
        assert_eq!(read(b"2   \r\nab\r\n1 \t\r\nc\r\n0   \r\n\r\n"), Ok(b"abc".to_vec()));
        for bad in [&b" 2\r\nab\r\n"[..], b"2 2\r\nab\r\n", b"2 \nab\r\n", b"2 \rab"] {
            assert_eq!(read(bad), Err(ChunkError::Size), "{}", String::from_utf8_lossy(bad));
        }
        let chunk = [b"1;".as_slice(), &[b'x'; 999], b"\r\na\r\n"].concat();
        let endless = [chunk.repeat(100), LAST_CHUNK.to_vec()].concat();
        assert_eq!(read(&endless), Ok(vec![b'a'; 100]));
    }

    #[test]
    fn repeated_and_empty_trailers_of_a_chunked_body_are_kept() {
        let Some(Ok((_, Some(trailers), rest))) =
            whole(b"0\r\nX-Sum: 7\r\ncontent-length: 5\r\nx-sum: 8\r\nx-empty:\r\n\r\nrest")
        else {
            panic!("refused")
        };
        assert_eq!(trailers.get_all("x-sum").iter().collect::<Vec<_>>(), ["7", "8"]);
        assert_eq!(
            (trailers.len(), &trailers["x-empty"], &rest[..]),
            (3, &"".parse().unwrap(), &b"rest"[..])
        );
    }

    #[test]
    fn malformed_or_oversized_trailers_of_a_chunked_body_are_refused() {
        use ChunkError::{Trailers, TrailersTooLarge};
        for bad in [
            &b"0\r\nx: 1\n\r\n"[..],
            b"0\r\n\n",
            b"0\r\nx: 1\r\n\n",
            b"0\r\nx\r\n\r\n",
            b"0\r\nx : 1\r\n\r\n",
            b"0\r\nx: 1\r\n folded\r\n\r\n",
            b"0\r\nx: a\rb\r\n\r\n",
            b"0\r\nx: \0\r\n\r\n",
            b"0\r\n: 1\r\n\r\n",
        ] {
            fails(bad, Trailers);
        }
        let many = |count: usize| [b"0\r\n".to_vec(), b"x: 1\r\n".repeat(count), b"\r\n".to_vec()].concat();
        assert!(matches!(whole(&many(TRAILER_FIELDS_MAX)), Some(Ok(_))));
        fails(&many(TRAILER_FIELDS_MAX + 1), TrailersTooLarge);
        let endless = [b"0\r\nx: ".as_slice(), &[b'a'; TRAILER_BYTES_MAX]].concat();
        fails(&endless, TrailersTooLarge);
    }

    #[test]
    fn end_of_a_chunked_body_is_consumed_together_with_its_last_data() {
        for (input, at_once) in [
            (&b"2\r\nab\r\n0\r\n\r\n"[..], true),
            (b"2\r\nab\r\n0\r\n\r\nrest", true),
            (b"2\r\nab\r\n0\r\nx: 1\r\n\r\n", false),
            (b"2\r\nab\r\n1\r\nc\r\n0\r\n\r\n", false),
            (b"2\r\nab\r\n0\r\n\r", false),
            (b"4\r\nab\r\n0\r\n\r\n", false),
        ] {
            let mut buffer = BytesMut::from(input);
            let mut decoder = ChunkedDecoder::new();
            assert!(!decoder.try_end(&mut buffer));
            assert!(matches!(decoder.decode(&mut buffer), Ok(DecodedChunk::Data(_))));
            assert_eq!(decoder.try_end(&mut buffer), at_once, "{:?}", String::from_utf8_lossy(input));
        }
    }

    #[test]
    fn chunked_body_round_trip_keeps_only_announced_trailers() {
        let mut headers = HeaderMap::new();
        headers.insert(
            "trailer",
            "X-Sum, , not a name , set-cookie, Ringway-Epoch, X_Forwarded_For".parse().unwrap(),
        );
        headers.append("trailer", "x-more".parse().unwrap());
        let announced = announced_trailers(&headers);
        let mut trailers = HeaderMap::new();
        for name in ["x-sum", "x-more", "x-silent", "set-cookie", "ringway-epoch", "x_forwarded_for"] {
            trailers.insert(name, "7".parse().unwrap());
        }
        let mut out = OutputBuffer::none();
        for length in [1, 15, 16, 255, 4_096, 70_000] {
            put_size(&mut out, length);
            out.put(&vec![b'x'; length]);
            out.put(CHUNK_END);
        }
        put_trailers(&mut out, &trailers, &announced);
        let Some(Ok((body, Some(read), rest))) = decode(&out, &[usize::MAX >> 1]) else { panic!("refused") };
        assert_eq!((body.len(), rest.len()), (74_383, 0));
        let names: Vec<_> = read.keys().map(HeaderName::as_str).collect();
        assert_eq!(names, ["x-sum", "x-more"], "only what was announced and may stand there");
        assert!(announced_trailers(&HeaderMap::new()).is_empty());
        let mut largest = OutputBuffer::none();
        put_size(&mut largest, usize::MAX);
        assert_eq!(&largest[..], b"ffffffffffffffff\r\n");
    }

    #[test]
    fn chunks_are_joined_only_if_many_bytes_arrive_together() {
        let chunk = [b"400\r\n".as_slice(), &[b'x'; 0x400], CHUNK_END].concat();
        for (chunks, expected) in [(4, 0x400), (64, 64 * 0x400)] {
            let mut buffer = BytesMut::from(&chunk.repeat(chunks)[..]);
            let first = ChunkedDecoder::new().decode(&mut buffer);
            assert_eq!(first, Ok(DecodedChunk::Data(vec![b'x'; expected].into())), "{chunks} chunks");
        }
    }

    #[test]
    fn extension_of_the_last_chunk_counts_once_behind_joined_chunks() {
        let line = |size: &str| format!("{size};{}\r\n", "x".repeat(999));
        let chunk = format!("{}{}\r\n", line("400"), "a".repeat(0x400));
        let body = chunk.repeat(EXTENSION_BYTES_MAX / 1_000 - 1) + &line("0") + "\r\n";
        assert!(matches!(whole(body.as_bytes()), Some(Ok(_))));
    }

    /// A chunk whose bytes differ, so that a wrong move shows.
    fn long_chunk((size, seed): (usize, u8)) -> Vec<u8> {
        let data = (0..size).map(|at| (at % 251) as u8 ^ seed);
        format!("{size:x}\r\n").bytes().chain(data).chain(*b"\r\n").collect()
    }

    proptest! {
        /// Pieces of 1,000 bytes are never joined.
        #[test]
        fn joined_chunks_decode_like_separate_ones(
            parts in prop::collection::vec(prop_oneof![
                20 => (1usize..20_000, any::<u8>()).prop_map(long_chunk),
                4 => Just(b"3;a=b\r\nabc\r\n".to_vec()),
                1 => Just(b"0\r\nx: y\r\n\r\n".to_vec()),
                1 => prop::collection::vec(any::<u8>(), 0..4),
            ], 0..12),
            pieces in prop::collection::vec(1usize..70_000, 1..5),
        ) {
            let input = [parts.concat().as_slice(), LAST_CHUNK].concat();
            prop_assert!(decode(&input, &pieces) == decode(&input, &[1_000]));
        }

        /// The result is the same for every way to split the input, valid or not.
        #[test]
        fn chunked_decoding_does_not_depend_on_how_input_is_split(
            parts in prop::collection::vec(prop_oneof![
                Just(b"5\r\nhello\r\n".to_vec()), Just(b"0\r\n".to_vec()), Just(b"\r\n".to_vec()),
                Just(b"3;a=b\r\nabc\r\n".to_vec()), Just(b"x: y\r\n".to_vec()),
                prop::collection::vec(any::<u8>(), 0..4),
            ], 0..8),
            pieces in prop::collection::vec(1usize..7, 1..5),
        ) {
            let input = parts.concat();
            prop_assert_eq!(decode(&input, &pieces), decode(&input, &[usize::MAX >> 1]));
        }
    }
}
