//! Reads the response of a watch, which has one message per line.

use bytes::Bytes;
use http_body_util::BodyExt;
use ringway_client::Incoming;

use super::RESPONSE_BYTES_MAX;

/// The lines of a body.
pub(crate) struct Lines {
    body: Incoming,
    /// The beginning of the next line.
    line: Vec<u8>,
    /// The rest of the last frame.
    unread: Bytes,
}

impl Lines {
    pub(crate) fn new(body: Incoming) -> Self {
        Self { body, line: Vec::new(), unread: Bytes::new() }
    }

    /// The next whole line, or `None` at the end of the body. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<u8>>, String> {
        loop {
            let end = self.unread.iter().position(|byte| *byte == b'\n');
            self.line.extend_from_slice(&self.unread.split_to(end.map_or(self.unread.len(), |end| end + 1)));
            if self.line.len() > RESPONSE_BYTES_MAX {
                return Err(format!("a message of the watch is longer than {RESPONSE_BYTES_MAX} bytes"));
            }
            if end.is_some() {
                return Ok(Some(std::mem::take(&mut self.line)));
            }
            let Some(frame) = self.body.frame().await else { return Ok(None) };
            let frame = frame.map_err(|error| format!("the watch broke off: {error}"))?;
            self.unread = frame.into_data().unwrap_or_default();
        }
    }
}
