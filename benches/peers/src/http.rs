//! The part of HTTP/1.1 that these programs need: message heads, and the end of a chunked body.

use anyhow::{Context, Result, ensure};

/// The answers of a backend. The first letter of the requested key selects one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// [`SMALL`] bytes, at once.
    Small,
    /// [`LARGE`] bytes, at once.
    Large,
    /// [`OBJECT`] bytes, at once.
    Object,
    /// [`BLOB`] bytes, at once.
    Blob,
    /// [`BLOB`] bytes, in chunks of [`LARGE`] bytes.
    Chunked,
    /// [`SMALL`] bytes. Then the backend closes the connection.
    Closing,
    /// [`SMALL`] bytes, after a request body of [`BLOB`] bytes.
    Upload,
    /// [`SMALL`] bytes, after a delay.
    Waits,
    /// [`SMALL`] bytes: how many requests and messages the backend has answered, after spaces.
    Count,
}

/// Bytes of a small answer's body.
pub(crate) const SMALL: usize = 128;
/// Bytes of a large answer's body.
pub(crate) const LARGE: usize = 16 << 10;
/// Bytes of a body that stands for a cache's object.
pub(crate) const OBJECT: usize = 128 << 10;
/// Bytes of a body that stands for a blob.
pub(crate) const BLOB: usize = 1 << 20;

impl Kind {
    /// The letter that keys of this kind begin with.
    pub(crate) fn letter(self) -> char {
        match self {
            Self::Small => 'a',
            Self::Large => 'b',
            Self::Object => 'c',
            Self::Blob => 'd',
            Self::Chunked => 'e',
            Self::Closing => 'f',
            Self::Upload => 'u',
            Self::Waits => 'w',
            Self::Count => 'n',
        }
    }

    /// Bytes of the answer's body.
    pub(crate) fn body_bytes(self) -> usize {
        match self {
            Self::Small | Self::Closing | Self::Upload | Self::Waits | Self::Count => SMALL,
            Self::Large => LARGE,
            Self::Object => OBJECT,
            Self::Blob | Self::Chunked => BLOB,
        }
    }

    /// The answer that a request selects; `None` if there is no such answer.
    pub(crate) fn of_request(head: &[u8]) -> Option<Self> {
        if head.starts_with(b"PUT /kv/u") {
            return (content_length(head) == Some(BLOB)).then_some(Self::Upload);
        }
        match head.strip_prefix(b"GET /kv/")?.first()? {
            b'a' => Some(Self::Small),
            b'b' => Some(Self::Large),
            b'c' => Some(Self::Object),
            b'd' => Some(Self::Blob),
            b'e' => Some(Self::Chunked),
            b'f' => Some(Self::Closing),
            b'w' => Some(Self::Waits),
            b'n' => Some(Self::Count),
            _ => None,
        }
    }
}

/// The length of a head including its empty line, if the head is complete.
pub(crate) fn head_length(bytes: &[u8]) -> Option<usize> {
    // Goes from line end to line end, because a head has few lines.
    let mut from = 0;
    while let Some(at) = bytes.get(from..)?.iter().position(|byte| *byte == b'\n') {
        let end = from + at + 1;
        if bytes[..end].ends_with(b"\r\n\r\n") {
            return Some(end);
        }
        from = end;
    }
    None
}

/// The path of a request, from its first line.
pub(crate) fn path(head: &[u8]) -> &[u8] {
    head.split(|byte| *byte == b' ').nth(1).unwrap_or_default()
}

/// Whether an answer's first line says 200.
pub(crate) fn is_ok(head: &[u8]) -> bool {
    head.get(8..13).is_some_and(|status| status == b" 200 ")
}

/// `Content-Length` of a head.
pub(crate) fn content_length(head: &[u8]) -> Option<usize> {
    const NAME: &[u8] = b"content-length:";
    head.split(|byte| *byte == b'\n').find_map(|line| {
        let (name, value) = line.split_at_checked(NAME.len())?;
        let digits = if name.eq_ignore_ascii_case(NAME) { value.trim_ascii() } else { return None };
        std::str::from_utf8(digits).ok()?.parse().ok()
    })
}

/// Whether a head announces a chunked body.
pub(crate) fn is_chunked(head: &[u8]) -> bool {
    let mut lines = head.split(|byte| *byte == b'\n');
    lines.any(|line| line.trim_ascii().eq_ignore_ascii_case(b"transfer-encoding: chunked"))
}

/// Finds the end of a chunked body without extensions and trailers.
#[derive(Default)]
pub(crate) struct Chunks {
    /// The beginning of the line with the next chunk's size.
    size_line: Vec<u8>,
    /// Missing bytes of the current chunk, with its line end.
    left: usize,
    is_last: bool,
    body_bytes: usize,
}

impl Chunks {
    /// Takes the next bytes. Returns the body's length if the body ends with them.
    pub(crate) fn take(&mut self, mut bytes: &[u8]) -> Result<Option<usize>> {
        loop {
            let skipped = self.left.min(bytes.len());
            self.left -= skipped;
            bytes = &bytes[skipped..];
            if self.is_last && self.left == 0 {
                ensure!(bytes.is_empty(), "bytes follow the last chunk");
                return Ok(Some(self.body_bytes));
            }
            let Some(end) = bytes.iter().position(|byte| *byte == b'\n') else {
                self.size_line.extend_from_slice(bytes);
                return Ok(None);
            };
            self.size_line.extend_from_slice(&bytes[..end]);
            bytes = &bytes[end + 1..];
            let digits = std::str::from_utf8(self.size_line.trim_ascii())?;
            let size = usize::from_str_radix(digits, 16).context("the size of a chunk")?;
            self.size_line.clear();
            self.body_bytes += size;
            self.is_last = size == 0;
            self.left = size + "\r\n".len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunked_body_ends_at_its_last_byte_however_it_is_split() {
        let body = b"3\r\na\nc\r\n10\r\n0123456789abcdef\r\n0\r\n\r\n";
        for split in 0..body.len() {
            let mut chunks = Chunks::default();
            assert_eq!(chunks.take(&body[..split]).unwrap(), None, "after {split} bytes");
            assert_eq!(chunks.take(&body[split..]).unwrap(), Some(19), "split at {split}");
        }
        assert!(Chunks::default().take(b"0\r\n\r\nx").is_err());
        assert!(Chunks::default().take(b"size\r\n").is_err());
    }

    #[test]
    fn http_head_length_includes_the_empty_line_at_its_end() {
        assert_eq!(head_length(b"GET / HTTP/1.1\r\nHost: a\r\n\r\nbody"), Some(27));
        assert_eq!(head_length(b"GET / HTTP/1.1\r\nHost: a\r\n\r"), None);
        assert_eq!(head_length(b""), None);
    }

    #[test]
    fn content_length_header_is_parsed_regardless_of_letter_case_and_spaces() {
        assert_eq!(content_length(b"HTTP/1.1 200 OK\r\ncontent-LENGTH:128\r\n\r\n"), Some(128));
        let answer = content_length(b"HTTP/1.1 200 OK\r\nX: 1\r\nContent-Length: 16384 \r\n\r\n");
        assert_eq!(answer, Some(16_384));
        assert_eq!(content_length(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"), None);
    }

    #[test]
    fn response_status_and_request_path_are_read_from_the_first_line() {
        assert!(is_ok(b"HTTP/1.1 200 OK\r\n\r\n"));
        assert!(!is_ok(b"HTTP/1.1 503 Service Unavailable\r\n\r\n"));
        assert!(!is_ok(b""));
        assert_eq!(path(b"GET /kv/a1 HTTP/1.1\r\n\r\n"), b"/kv/a1");
    }

    #[test]
    fn first_letter_of_the_key_selects_the_size_or_delay_of_the_benchmark_response() {
        let sizes = [Kind::Small, Kind::Large, Kind::Object, Kind::Blob];
        for kind in sizes.into_iter().chain([Kind::Chunked, Kind::Closing, Kind::Waits, Kind::Count]) {
            let request = format!("GET /kv/{}-1 HTTP/1.1\r\n\r\n", kind.letter());
            assert_eq!(Kind::of_request(request.as_bytes()), Some(kind));
        }
        assert_eq!(Kind::of_request(b"GET /other HTTP/1.1\r\n\r\n"), None);
    }
}
