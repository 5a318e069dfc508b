//! Reads the commands of a client: arrays of strings, or lines that are typed by hand.

use std::ops::Range;

use thiserror::Error;

use crate::number::{NumberLine, number_line};
use crate::{inline, write};

/// Largest request in bytes. A server's limit for one value is 512 MiB.
pub const REQUEST_BYTES_MAX: usize = 513 << 20;
/// Largest number of words in a request.
pub const WORDS_MAX: usize = 4 << 20;
/// Longest line that is typed by hand, as at a server.
const INLINE_BYTES_MAX: usize = 64 << 10;
/// A parser keeps room for this many words between requests.
const WORDS_KEPT_MAX: usize = 256;

/// Why the input is no request. The connection must end, because the start of the next request is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum ProtocolError {
    /// The number of words is invalid or above [`WORDS_MAX`].
    #[error("invalid multibulk length")]
    WordCount,
    /// The length of a word is invalid, or the request would exceed [`REQUEST_BYTES_MAX`].
    #[error("invalid bulk length")]
    WordLength,
    /// A word begins with another byte than `$`.
    #[error("expected '$', got '{}'", .0.escape_ascii())]
    WordType(u8),
    /// A word is longer than its length says.
    #[error("expected a line end after a bulk string")]
    WordEnd,
    /// A typed line is too long.
    #[error("too big inline request")]
    LineLength,
    /// A typed line has a quote without its partner.
    #[error("unbalanced quotes in request")]
    Quotes,
}

/// A complete command. Word 0 is its name.
#[derive(Debug, Clone, Copy)]
pub struct Request<'a> {
    bytes: &'a [u8],
    words: &'a [Range<u32>],
}

impl<'a> Request<'a> {
    /// The command as it is sent to a server.
    #[inline]
    #[must_use]
    pub fn bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// Number of words. It is 0 for an empty line or array, which gets no reply.
    #[inline]
    #[must_use]
    pub fn word_count(&self) -> usize {
        self.words.len()
    }

    /// The word at a position. Empty if the command is shorter.
    #[inline]
    #[must_use]
    pub fn word(&self, position: usize) -> &'a [u8] {
        let Some(word) = self.words.get(position) else { return &[] };
        &self.bytes[word.start as usize..word.end as usize]
    }

    /// Whether the word at a position is this keyword, in any case.
    #[must_use]
    pub fn has_word(&self, position: usize, keyword: &str) -> bool {
        self.word(position).eq_ignore_ascii_case(keyword.as_bytes())
    }

    /// The words from a position on.
    pub fn words_from(self, first: usize) -> impl ExactSizeIterator<Item = &'a [u8]> + Clone {
        (first..self.word_count()).map(move |position| self.word(position))
    }

    /// A copy that outlives the input.
    #[must_use]
    pub fn to_owned(&self) -> OwnedRequest {
        OwnedRequest { bytes: self.bytes.into(), words: self.words.into() }
    }
}

/// Calls `visit` with each complete request at the start of `bytes`.
pub fn for_each(mut bytes: &[u8], mut visit: impl FnMut(Request<'_>)) {
    let mut parser = RequestParser::default();
    while let Ok(Some(length)) = parser.parse(bytes) {
        visit(parser.request(bytes));
        bytes = &bytes[length..];
        parser.reset();
    }
}

/// A [`Request`] with its own memory.
#[derive(Debug, Clone)]
pub struct OwnedRequest {
    bytes: Box<[u8]>,
    words: Box<[Range<u32>]>,
}

impl OwnedRequest {
    /// The command with these words.
    ///
    /// # Panics
    /// The command exceeds [`REQUEST_BYTES_MAX`] or [`WORDS_MAX`].
    #[must_use]
    pub fn new<W: AsRef<[u8]>>(words: impl IntoIterator<Item = W, IntoIter: ExactSizeIterator>) -> Self {
        let (bytes, mut parser) = (write::command(words), RequestParser::default());
        assert_eq!(parser.parse(&bytes), Ok(Some(bytes.len())), "a written command is complete");
        Self { bytes: bytes.into(), words: parser.words.into() }
    }

    /// The request.
    #[must_use]
    pub fn request(&self) -> Request<'_> {
        Request { bytes: &self.bytes, words: &self.words }
    }
}

/// Reads one request after the other.
///
/// ```
/// use ringway_resp::request::RequestParser;
///
/// let (input, mut parser) = (b"*2\r\n$3\r\nGET\r\n$1\r\na\r\n", RequestParser::default());
/// assert_eq!(parser.parse(&input[..9]), Ok(None));
/// assert_eq!(parser.parse(input), Ok(Some(input.len())));
/// assert_eq!(parser.request(input).word(1), b"a");
/// parser.reset();
/// ```
#[derive(Debug, Default)]
pub struct RequestParser {
    /// Number of bytes that are read.
    position: usize,
    /// Number of words that the request announces. `None` before its first line is complete.
    word_count: Option<usize>,
    words: Vec<Range<u32>>,
    /// A typed line, written as an array.
    typed: Option<Box<[u8]>>,
}

impl RequestParser {
    /// Continues to read the request at the start of `input`. Returns its length when it is complete.
    ///
    /// # Errors
    /// The input is no request.
    #[inline]
    pub fn parse(&mut self, input: &[u8]) -> Result<Option<usize>, ProtocolError> {
        let word_count = match (self.word_count, input.first()) {
            (Some(count), _) => count,
            (None, None) => return Ok(None),
            (None, Some(b'*')) => match number_line(input, 1) {
                NumberLine::Complete(count, end) if count <= WORDS_MAX as i64 => {
                    self.position = end;
                    *self.word_count.insert(count.max(0) as usize)
                }
                NumberLine::Incomplete => return Ok(None),
                _ => return Err(ProtocolError::WordCount),
            },
            (None, Some(_)) => return self.parse_typed(input),
        };
        while self.words.len() < word_count {
            let Some(word) = next_word(input, self.position)? else { return Ok(None) };
            self.position = word.end + 2;
            self.words.push(word.start as u32..word.end as u32);
        }
        Ok(Some(self.position))
    }

    /// The request after [`Self::parse`] has returned its length for this input.
    #[inline]
    #[must_use]
    pub fn request<'a>(&'a self, input: &'a [u8]) -> Request<'a> {
        let bytes = self.typed.as_deref().unwrap_or(&input[..self.position]);
        Request { bytes, words: &self.words }
    }

    /// Whether a part of a request has been read.
    #[inline]
    #[must_use]
    pub fn has_begun(&self) -> bool {
        self.position > 0
    }

    /// Prepares for the next request.
    #[inline]
    pub fn reset(&mut self) {
        (self.position, self.word_count, self.typed) = (0, None, None);
        self.words.clear();
        self.words.shrink_to(WORDS_KEPT_MAX);
    }

    #[cold]
    fn parse_typed(&mut self, input: &[u8]) -> Result<Option<usize>, ProtocolError> {
        let input = &input[..input.len().min(INLINE_BYTES_MAX)];
        let Some(found) = input[self.position..].iter().position(|byte| *byte == b'\n') else {
            self.position = input.len();
            return if input.len() < INLINE_BYTES_MAX { Ok(None) } else { Err(ProtocolError::LineLength) };
        };
        self.position += found + 1;
        let typed = OwnedRequest::new(inline::words(&input[..self.position]).ok_or(ProtocolError::Quotes)?);
        (self.word_count, self.typed) = (Some(typed.words.len()), Some(typed.bytes));
        self.words = typed.words.into();
        Ok(Some(self.position))
    }
}

/// The text of the word that begins at `start`, if the word is complete.
#[inline]
fn next_word(input: &[u8], start: usize) -> Result<Option<Range<usize>>, ProtocolError> {
    match input.get(start) {
        Some(b'$') => {}
        Some(other) => return Err(ProtocolError::WordType(*other)),
        None => return Ok(None),
    }
    let text = match number_line(input, start + 1) {
        NumberLine::Complete(length, at) if (0..=REQUEST_BYTES_MAX as i64 - at as i64).contains(&length) => {
            at..at + length as usize
        }
        NumberLine::Incomplete => return Ok(None),
        _ => return Err(ProtocolError::WordLength),
    };
    match input.get(text.end..text.end + 2) {
        Some(b"\r\n") => Ok(Some(text)),
        Some(_) => Err(ProtocolError::WordEnd),
        None => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn broken_requests_are_refused_without_waiting_for_more_input() {
        let long_line = "a".repeat(INLINE_BYTES_MAX);
        for (input, error) in [
            ("*abc\r\n", ProtocolError::WordCount),
            ("*01\r\n", ProtocolError::WordCount),
            ("*2147483648\r\n", ProtocolError::WordCount),
            ("*111111111111111111111111", ProtocolError::WordCount),
            ("*1\r\n:4\r\n", ProtocolError::WordType(b':')),
            ("*1\r\n$-1\r\n", ProtocolError::WordLength),
            ("*1\r\n$04\r\n", ProtocolError::WordLength),
            ("*1\r\n$4\rxPING\r\n", ProtocolError::WordLength),
            ("*1\r\n$99999999999\r\n", ProtocolError::WordLength),
            ("*1\r\n$2\r\nPING\r\n", ProtocolError::WordEnd),
            ("GET 'a\r\n", ProtocolError::Quotes),
            (&long_line, ProtocolError::LineLength),
        ] {
            assert_eq!(RequestParser::default().parse(input.as_bytes()), Err(error), "{input:.30?}");
        }
    }

    #[test]
    fn typed_line_is_forwarded_as_an_array() {
        let (input, mut parser) = (b"set a 'b c'\r\nPING", RequestParser::default());
        assert_eq!(parser.parse(&input[..5]), Ok(None));
        for _ in 0..2 {
            assert_eq!(parser.parse(input), Ok(Some(13)));
            assert_eq!(parser.request(input).bytes(), write::command(["set", "a", "b c"]));
        }
    }

    #[test]
    fn empty_lines_and_arrays_have_no_words() {
        for input in ["\r\n", "\n", "*0\r\n", "*-1\r\n"].map(str::as_bytes) {
            let mut parser = RequestParser::default();
            assert_eq!(parser.parse(input), Ok(Some(input.len())));
            assert_eq!(parser.request(input).word_count(), 0);
        }
    }

    proptest! {
        #[test]
        fn command_that_arrives_byte_by_byte_keeps_its_words(words in vec(vec(any::<u8>(), 0..120), 1..12)) {
            let (input, mut parser) = (write::command(&words), RequestParser::default());
            for end in 0..input.len() {
                prop_assert_eq!(parser.parse(&input[..end]), Ok(None));
            }
            prop_assert_eq!(parser.parse(&input), Ok(Some(input.len())));
            prop_assert_eq!(parser.request(&input).words_from(0).collect::<Vec<_>>(), words);
        }

        #[test]
        fn accepted_request_has_the_only_valid_form(input in r#"(\*[0-2]\r\n)?([$*'a -]|[0-2]|\r\n|\$1\r\na\r\n){0,9}"#) {
            let (input, mut parser) = (input.as_bytes(), RequestParser::default());
            if let Ok(Some(_)) = parser.parse(input) {
                let request = parser.request(input);
                prop_assert!(request.word_count() == 0 || request.bytes() == write::command(request.words_from(0)));
            }
        }
    }
}
