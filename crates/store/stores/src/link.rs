//! Streams values to another companion, on connections like those to a store.

use std::net::SocketAddr;
use std::time::Duration;

use http::Method;

use crate::client::{Client, Head};
use crate::error::StoreError;
use crate::path::StorePath;
use crate::store::MARKER_DIRECTORY;
use crate::value::{Fingerprint, Upload, Value};

/// The receiver reads a value back before it responds, at least this fast.
const VERIFIED_BYTES_PER_SECOND: u64 = 5 << 20;

/// The connections to one companion. Clones share them.
#[derive(Debug, Clone)]
pub struct Link(Client);

impl Link {
    /// Opens no connection yet. `timeout` is the longest time without progress.
    #[must_use]
    pub fn new(address: SocketAddr, timeout: Duration) -> Self {
        Self(Client::new(address, None, timeout))
    }

    /// The companion's address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.0.address()
    }

    /// Posts a value with its headers. Returns the body of the response, and the value's fingerprint if all of it was sent.
    ///
    /// # Errors
    /// The response is no success. The companion may have got the value.
    pub async fn post(&self, value: Value) -> Result<(Vec<u8>, Option<Fingerprint>), StoreError> {
        let Value { headers, length, chunks } = value;
        let extra_time = Duration::from_secs(length / VERIFIED_BYTES_PER_SECOND);
        let path = StorePath::new(MARKER_DIRECTORY.as_bytes());
        let head = Head { headers, extra_time, ..Head::new(Method::POST, &path) };
        let mut upload = Upload::new(chunks);
        let body = self.0.upload(head, &mut upload, length).await?.success()?.bytes().await?;
        Ok((body, upload.finish().await.ok()))
    }
}
