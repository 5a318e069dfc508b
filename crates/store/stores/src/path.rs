//! The path of a value, a collection or a bucket.

use std::fmt;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

/// All but `/` and the unreserved characters of RFC 3986, as S3's signatures demand.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// A decoded path, which begins with `/`. It is shown percent-encoded.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct StorePath(Vec<u8>);

impl StorePath {
    /// The path with these bytes. A missing first `/` is added.
    #[must_use]
    pub fn new(bytes: &[u8]) -> Self {
        Self([b"/", bytes.strip_prefix(b"/").unwrap_or(bytes)].concat())
    }

    /// The path that a request's target has in this form.
    #[must_use]
    pub fn from_encoded(text: &str) -> Self {
        Self::new(&Vec::from_iter(percent_decode_str(text)))
    }

    /// The path of an `href` or a `Location`, which may be a whole URL.
    pub(crate) fn from_reference(text: &str) -> Self {
        match text.split_once("://") {
            Some((_, rest)) if !text.starts_with('/') => {
                Self::from_encoded(rest.find('/').map_or("/", |at| &rest[at..]))
            }
            _ => Self::from_encoded(text),
        }
    }

    /// `/`.
    #[must_use]
    pub fn root() -> Self {
        Self::new(b"")
    }

    /// The decoded bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Whether the path ends with `/`, as that of a WebDAV collection does.
    #[must_use]
    pub fn has_final_slash(&self) -> bool {
        self.0.ends_with(b"/")
    }

    /// Whether this path is `other`, or lies below it.
    #[must_use]
    pub fn is_within(&self, other: &Self) -> bool {
        self.0.starts_with(&other.with_final_slash().0) || self == other
    }

    pub(crate) fn with_final_slash(&self) -> Self {
        Self([self.0.strip_suffix(b"/").unwrap_or(&self.0), b"/"].concat())
    }

    pub(crate) fn segments(&self) -> impl Iterator<Item = &[u8]> {
        self.0[1..].split(|byte| *byte == b'/')
    }

    /// Each beginning of this path that ends with `/`, the shortest first, without the root.
    pub(crate) fn collections(&self) -> impl Iterator<Item = Self> {
        (1..self.0.len()).filter(|at| self.0[*at] == b'/').map(|at| Self(self.0[..=at].to_vec()))
    }
}

impl fmt::Display for StorePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        percent_encode(&self.0, ENCODED).fmt(f)
    }
}

impl fmt::Debug for StorePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
