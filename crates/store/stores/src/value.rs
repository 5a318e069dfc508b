//! A value on its way from one store to another. No step holds more than one chunk of it.

use std::{fmt, io};

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::HeaderMap;
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, HeaderName};
use xxhash_rust::xxh3::Xxh3Default;

use crate::client::Response;
use crate::error::StoreError;
use crate::path::StorePath;

/// The bytes of a value.
pub type Chunks = BoxStream<'static, io::Result<Bytes>>;

/// A value, or an empty one for a collection or a bucket.
pub struct Value {
    /// The metadata that a copy keeps.
    pub headers: HeaderMap,
    /// The number of bytes.
    pub length: u64,
    /// The bytes.
    pub chunks: Chunks,
}

/// XXH3 of a value's bytes, with 128 bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fingerprint(pub u128);

/// A value that is being sent, perhaps in several requests.
pub(crate) struct Upload {
    chunks: Chunks,
    /// The part of the last chunk that belongs to the next request.
    rest: Bytes,
    hash: Xxh3Default,
}

impl Value {
    /// A value without metadata.
    pub fn of_bytes(bytes: impl Into<Bytes>) -> Self {
        let bytes = bytes.into();
        Self {
            headers: HeaderMap::new(),
            length: bytes.len() as u64,
            chunks: stream::iter([Ok(bytes)]).boxed(),
        }
    }

    /// `is_kept` names further metadata than the type, the encoding and the user's own.
    pub(crate) fn of_response(
        path: &StorePath,
        response: Response,
        is_kept: impl Fn(&HeaderName) -> bool,
    ) -> Result<Self, StoreError> {
        let length = response.headers.get(CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse().ok());
        let length = length.ok_or_else(|| StoreError::Uncopyable(path.clone(), "unknown length"))?;
        let mut headers = HeaderMap::new();
        for (name, value) in &response.headers {
            let is_of_user = name.as_str().starts_with("x-") && name.as_str().contains("-meta-");
            if [CONTENT_TYPE, CONTENT_ENCODING].contains(name) || is_of_user || is_kept(name) {
                headers.append(name, value.clone());
            }
        }
        Ok(Self { headers, length, chunks: response.body })
    }

    /// Reads the value to its end.
    ///
    /// # Errors
    /// The value has broken off.
    pub async fn fingerprint(mut self) -> io::Result<Fingerprint> {
        let mut hash = Xxh3Default::new();
        while let Some(chunk) = self.chunks.try_next().await? {
            hash.update(&chunk);
        }
        Ok(Fingerprint(hash.digest128()))
    }
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Value")
            .field("headers", &self.headers)
            .field("length", &self.length)
            .finish_non_exhaustive()
    }
}

impl Upload {
    pub(crate) fn new(chunks: Chunks) -> Self {
        Self { chunks, rest: Bytes::new(), hash: Xxh3Default::new() }
    }

    pub(crate) async fn next_chunk(&mut self, bytes_max: u64) -> io::Result<Bytes> {
        while self.rest.is_empty() {
            self.rest = self.chunks.try_next().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
        }
        let chunk = self.rest.split_to(bytes_max.min(self.rest.len() as u64) as usize);
        self.hash.update(&chunk);
        Ok(chunk)
    }

    /// The fingerprint of all that was sent. The value must have ended there.
    pub(crate) async fn finish(mut self) -> io::Result<Fingerprint> {
        let fingerprint = Fingerprint(self.hash.digest128());
        while self.rest.is_empty() {
            let Some(chunk) = self.chunks.try_next().await? else { return Ok(fingerprint) };
            self.rest = chunk;
        }
        Err(io::Error::other("it is longer than its length"))
    }
}
