//! How the lines of a file differ from keys, if they come from a log or an export.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;

/// What the lines of a file are. All forms but the first may have a heading and comments.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyLines {
    /// Each line is a key.
    Literal,
    /// Keys that a route does not decode, such as those of a header.
    Plain,
    /// Keys of a path, which may be percent-encoded.
    OfPath,
    /// Keys of a query. If they are percent-encoded, a plus is a space.
    OfQuery,
}

impl KeyLines {
    pub(crate) fn is_of_url(self) -> bool {
        matches!(self, Self::OfPath | Self::OfQuery)
    }

    /// The key in a line of an encoded file; `None` if it is not UTF-8.
    pub(crate) fn decode(self, line: &str) -> Option<Cow<'_, str>> {
        if self == Self::OfQuery && line.contains('+') {
            let spaced = line.replace('+', " ");
            return Some(percent_decode_str(&spaced).decode_utf8().ok()?.into_owned().into());
        }
        percent_decode_str(line).decode_utf8().ok()
    }
}

pub(crate) fn has_escape(line: &str) -> bool {
    line.contains('%') && percent_decode_str(line).count() < line.len()
}

/// `# text`, or a directive of the W3C log format such as `#Fields: uri`. `#general` is a key.
pub(crate) fn is_comment(line: &str) -> bool {
    let first_word = line.strip_prefix('#').and_then(|rest| rest.split(' ').next());
    first_word.is_some_and(|word| word.is_empty() || word.ends_with(':'))
}

/// Whether a line reads like the name of a column: `key`, `ID`, `"user_id"`.
pub(crate) fn is_heading(line: &str) -> bool {
    let last_word = line.trim_matches('"').rsplit(['_', ' ']).next().unwrap_or_default();
    ["key", "keys", "id"].iter().any(|name| last_word.eq_ignore_ascii_case(name))
}
