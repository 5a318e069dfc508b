//! Frames (RFC 9113 §4 and §6).

/// The first bytes that a client sends (§3.4). No HTTP/1.1 request begins with them.
pub(crate) const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Size of a frame header.
pub(crate) const HEAD_BYTES: usize = 9;
/// The largest payload that every peer accepts (§4.2). This side neither accepts nor sends larger ones.
pub(crate) const PAYLOAD_BYTES_MAX: usize = 16 << 10;
/// Initial window of both sides (§6.9.2).
pub(crate) const WINDOW_BYTES: u32 = 65_535;
/// The largest flow-control window (§6.9.1).
pub(crate) const WINDOW_BYTES_MAX: i64 = (1 << 31) - 1;

/// Frame types.
pub(crate) mod kind {
    pub(crate) const DATA: u8 = 0;
    pub(crate) const HEADERS: u8 = 1;
    pub(crate) const PRIORITY: u8 = 2;
    pub(crate) const RST_STREAM: u8 = 3;
    pub(crate) const SETTINGS: u8 = 4;
    pub(crate) const PUSH_PROMISE: u8 = 5;
    pub(crate) const PING: u8 = 6;
    pub(crate) const GOAWAY: u8 = 7;
    pub(crate) const WINDOW_UPDATE: u8 = 8;
    pub(crate) const CONTINUATION: u8 = 9;
}

/// Frame flags.
pub(crate) mod flag {
    /// For DATA and HEADERS.
    pub(crate) const END_STREAM: u8 = 1;
    /// For SETTINGS and PING.
    pub(crate) const ACK: u8 = 1;
    pub(crate) const END_HEADERS: u8 = 4;
    pub(crate) const PADDED: u8 = 8;
    pub(crate) const PRIORITY: u8 = 0x20;
}

/// The settings that this side sends or reads (§6.5.2).
pub(crate) mod setting {
    pub(crate) const ENABLE_PUSH: u16 = 2;
    pub(crate) const MAX_CONCURRENT_STREAMS: u16 = 3;
    pub(crate) const INITIAL_WINDOW_SIZE: u16 = 4;
    pub(crate) const MAX_FRAME_SIZE: u16 = 5;
    pub(crate) const MAX_HEADER_LIST_SIZE: u16 = 6;
    /// RFC 8441 §3.
    pub(crate) const ENABLE_CONNECT_PROTOCOL: u16 = 8;
}

/// Error codes for streams and connections (§7).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Http2ErrorCode {
    NoError = 0,
    Protocol = 1,
    Internal = 2,
    FlowControl = 3,
    StreamClosed = 5,
    FrameSize = 6,
    RefusedStream = 7,
    Cancel = 8,
    Compression = 9,
    EnhanceYourCalm = 11,
}

/// The name of an error code that a peer has sent.
pub(crate) fn error_name(code: u32) -> &'static str {
    const NAMES: &str = "NO_ERROR PROTOCOL_ERROR INTERNAL_ERROR FLOW_CONTROL_ERROR SETTINGS_TIMEOUT STREAM_CLOSED \
        FRAME_SIZE_ERROR REFUSED_STREAM CANCEL COMPRESSION_ERROR CONNECT_ERROR ENHANCE_YOUR_CALM INADEQUATE_SECURITY \
        HTTP_1_1_REQUIRED";
    NAMES.split(' ').nth(code as usize).unwrap_or("an unknown code")
}

/// A frame header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FrameHeader {
    /// Size of the payload.
    pub(crate) length: usize,
    pub(crate) kind: u8,
    pub(crate) flags: u8,
    /// 0: the frame is for the connection.
    pub(crate) stream: u32,
}

impl FrameHeader {
    pub(crate) fn read(bytes: &[u8; HEAD_BYTES]) -> Self {
        let [a, b, c, kind, flags, stream @ ..] = *bytes;
        // The first bit is reserved.
        let stream = u32::from_be_bytes(stream) & !(1 << 31);
        Self { length: u32::from_be_bytes([0, a, b, c]) as usize, kind, flags, stream }
    }

    /// *Invariant*: `length` is at most [`PAYLOAD_BYTES_MAX`].
    pub(crate) fn bytes(self) -> [u8; HEAD_BYTES] {
        let [_, a, b, c] = (self.length as u32).to_be_bytes();
        let [d, e, f, g] = self.stream.to_be_bytes();
        [a, b, c, self.kind, self.flags, d, e, f, g]
    }

    pub(crate) fn has(self, flag: u8) -> bool {
        self.flags & flag != 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_http2_frame_header_decodes_to_the_same_header() {
        let head = FrameHeader { length: 0x1234, kind: kind::DATA, flags: flag::PADDED, stream: 0x7fff_fffd };
        let mut bytes = head.bytes();
        assert_eq!(bytes, [0, 0x12, 0x34, 0, 8, 0x7f, 0xff, 0xff, 0xfd]);
        bytes[5] |= 0x80;
        assert_eq!(FrameHeader::read(&bytes), head, "the reserved bit is ignored");
    }
}
