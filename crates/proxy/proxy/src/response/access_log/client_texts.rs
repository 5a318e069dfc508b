//! Texts that a client sent, copied for the access log. All of them are untrusted.

use std::net::IpAddr;

use http::{header, request};
use ringway_codec::truncate;
use ringway_dispatch::access_log::text::push_ip;
use ringway_http::http1::unparsed_head::{FieldLines, values};

use super::{FIELD_BYTES_MAX, TARGET_BYTES_MAX};

/// The client's texts for one line, concatenated in the order of `lengths`.
#[derive(Debug)]
pub(super) struct ClientTexts {
    text: Vec<u8>,
    pub(super) lengths: ClientTextLengths,
    /// Length of the target before it was cut.
    pub(super) target_bytes: u32,
}

/// Length of each text.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ClientTextLengths {
    pub(super) target: u16,
    /// `Referer`.
    pub(super) referrer: u16,
    pub(super) user_agent: u16,
    /// The client that a trusted proxy named. Empty if the peer itself is the client.
    pub(super) client: u8,
}

impl ClientTexts {
    /// No texts yet, in a buffer that is reused.
    pub(super) fn with_buffer(text: Vec<u8>) -> Self {
        Self { text, lengths: ClientTextLengths::default(), target_bytes: 0 }
    }

    /// Takes the buffer with the texts out.
    pub(super) fn take_buffer(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.text)
    }

    /// Copies the texts from a request.
    pub(super) fn read(
        &mut self,
        parts: &request::Parts,
        lines: Option<&FieldLines>,
        client: Option<IpAddr>,
    ) {
        let uri = &parts.uri;
        let authority = || uri.authority().map_or("", |authority| authority.as_str());
        let target = uri.path_and_query().map_or_else(authority, |target| target.as_str());
        self.target_bytes = u32::try_from(target.len()).unwrap_or(u32::MAX);
        self.lengths.target = self.put(truncate(target, TARGET_BYTES_MAX).as_bytes());
        let mut field = |name| {
            let value = values(&parts.headers, lines, name).next().unwrap_or_default();
            self.put(&value[..value.len().min(FIELD_BYTES_MAX)])
        };
        (self.lengths.referrer, self.lengths.user_agent) =
            (field(header::REFERER), field(header::USER_AGENT));
        if let Some(client) = client {
            let start = self.text.len();
            push_ip(&mut self.text, client);
            self.lengths.client = (self.text.len() - start) as u8;
        }
    }

    fn put(&mut self, text: &[u8]) -> u16 {
        self.text.extend_from_slice(text);
        text.len() as u16
    }
}
