//! Writes frames, for both sides of a connection.

use super::frame::{FrameHeader, Http2ErrorCode, PAYLOAD_BYTES_MAX, WINDOW_BYTES, flag, kind};
use super::hpack;
use crate::http1::output_buffer::OutputBuffer;

impl OutputBuffer {
    pub(crate) fn put_frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        self.ensure();
        self.put(&FrameHeader { length: payload.len(), kind, flags, stream }.bytes());
        self.put(payload);
    }

    /// Writes the first frames of a side: its settings, and the receive window of the connection.
    pub(crate) fn put_settings(&mut self, settings: &[(u16, u32)], connection_window: u32) {
        let encode = |(id, value): &(u16, u32)| id.to_be_bytes().into_iter().chain(value.to_be_bytes());
        self.put_frame(kind::SETTINGS, 0, 0, &Vec::from_iter(settings.iter().flat_map(encode)));
        self.put_frame(kind::WINDOW_UPDATE, 0, 0, &(connection_window - WINDOW_BYTES).to_be_bytes());
    }

    /// Writes a field block in as many frames as it needs. `is_first`: this side has sent no block yet.
    pub(crate) fn put_block(&mut self, stream: u32, block: &[u8], ends_stream: bool, is_first: bool) {
        if is_first {
            let mut first = Self::take();
            hpack::put_no_table(&mut first);
            first.put(block);
            return self.put_block(stream, &first, ends_stream, false);
        }
        let (mut kind, mut flags, mut rest) =
            (kind::HEADERS, if ends_stream { flag::END_STREAM } else { 0 }, block);
        while rest.len() > PAYLOAD_BYTES_MAX {
            self.put_frame(kind, flags, stream, &rest[..PAYLOAD_BYTES_MAX]);
            (kind, flags, rest) = (kind::CONTINUATION, 0, &rest[PAYLOAD_BYTES_MAX..]);
        }
        self.put_frame(kind, flags | flag::END_HEADERS, stream, rest);
    }

    pub(crate) fn put_goaway(&mut self, last_stream: u32, code: Http2ErrorCode, detail: &str) {
        let payload =
            [&last_stream.to_be_bytes(), &(code as u32).to_be_bytes()[..], detail.as_bytes()].concat();
        self.put_frame(kind::GOAWAY, 0, 0, &payload);
    }
}
