//! The client's side of a WebSocket's opening handshake (RFC 6455 §4.1).
//!
//! Over HTTP/1.1 the client does the handshake itself. HTTP/2 has no such handshake (RFC 8441 §5), but the node speaks
//! HTTP/1.1 and expects one. So this router does it.

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use http::HeaderMap;
use http::header::{HeaderValue, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY};

/// The protocol's name in `Upgrade` and `:protocol`.
pub const WEBSOCKET: &str = "websocket";

/// Every server hashes this suffix together with the key (RFC 6455 §1.3).
const ACCEPT_SUFFIX: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
const NONCE_BYTES: usize = 16;

/// A handshake that the node has not answered yet.
#[derive(Debug)]
pub struct Handshake {
    /// The only `Sec-WebSocket-Accept` that matches the key.
    accept: String,
}

impl Handshake {
    /// Sets a random key in a request's header, and removes any key that the client sent.
    ///
    /// # Errors
    /// The operating system provided no random bytes.
    pub fn begin(headers: &mut HeaderMap) -> Result<Self, getrandom::Error> {
        let mut nonce = [0; NONCE_BYTES];
        getrandom::fill(&mut nonce)?;
        let key = BASE64_STANDARD.encode(nonce);
        let accept = accept_of(&key);
        headers.remove(SEC_WEBSOCKET_KEY);
        headers.extend(HeaderValue::try_from(key).ok().map(|key| (SEC_WEBSOCKET_KEY, key)));
        Ok(Self { accept })
    }

    /// Whether a response proves that the node has read the key and speaks the protocol.
    #[must_use]
    pub fn is_accepted(&self, response_headers: &HeaderMap) -> bool {
        let mut accepts = response_headers.get_all(SEC_WEBSOCKET_ACCEPT).iter();
        let (accept, None) = (accepts.next(), accepts.next()) else { return false };
        accept.is_some_and(|accept| accept.as_bytes().trim_ascii() == self.accept.as_bytes())
    }
}

/// The `Sec-WebSocket-Accept` that matches a key.
#[must_use]
pub fn accept_of(key: &str) -> String {
    let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, &[key.as_bytes(), ACCEPT_SUFFIX].concat());
    BASE64_STANDARD.encode(hash)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example of RFC 6455 §1.3.
    #[test]
    fn websocket_accept_key_matches_rfc_6455() {
        assert_eq!(accept_of("dGhlIHNhbXBsZSBub25jZQ=="), "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    }

    #[test]
    fn websocket_handshake_uses_a_new_key_and_checks_the_accept_key() {
        let (mut first, mut second) = (HeaderMap::new(), HeaderMap::new());
        first.insert(SEC_WEBSOCKET_KEY, HeaderValue::from_static("the client's"));
        let handshake = Handshake::begin(&mut first).unwrap();
        Handshake::begin(&mut second).unwrap();
        let keys: Vec<_> = first.get_all(SEC_WEBSOCKET_KEY).iter().collect();
        assert!(keys.len() == 1 && keys[0] != second[SEC_WEBSOCKET_KEY], "{keys:?}");
        assert_eq!(BASE64_STANDARD.decode(keys[0]).unwrap().len(), NONCE_BYTES);

        let accept = accept_of(keys[0].to_str().unwrap());
        let other = accept_of(second[SEC_WEBSOCKET_KEY].to_str().unwrap());
        for (said, is_accepted) in [
            (&[accept.as_str()][..], true),
            (&[&format!(" {accept} ")], true),
            (&[], false),
            (&[&other], false),
            (&[&accept.to_lowercase()], false),
            (&[&accept, &accept], false),
        ] {
            let mut response = HeaderMap::new();
            for accept in said {
                response.append(SEC_WEBSOCKET_ACCEPT, accept.parse().unwrap());
            }
            assert_eq!(handshake.is_accepted(&response), is_accepted, "{said:?}");
        }
    }
}
