//! The key that a layer chooses.

use std::fmt;

use bytes::Bytes;

/// A request's extension that sets its routing key, in place of the `key` of its route.
///
/// The route's `part` applies to this key, too. An empty key counts as missing. A route that takes its key from a
/// client certificate still refuses clients without one.
///
/// ```
/// # use ringway_proxy::layer::{Body, RoutingKey};
/// # let mut request = http::Request::new(Body::empty());
/// request.extensions_mut().insert(RoutingKey::new("tenant-7"));
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct RoutingKey(Bytes);

impl RoutingKey {
    /// A key of these bytes, such as a `String` or a `Vec<u8>`. They are not percent-decoded.
    pub fn new(key: impl AsRef<[u8]>) -> Self {
        Self(Bytes::copy_from_slice(key.as_ref()))
    }

    /// The key.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

/// A key may be a secret.
impl fmt::Debug for RoutingKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RoutingKey").finish_non_exhaustive()
    }
}
