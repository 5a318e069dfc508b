//! The rules for received frames that hold for both sides of a connection.

use std::borrow::Cow;
use std::ops::Range;

use bytes::{Buf as _, BytesMut};

use super::frame::Http2ErrorCode::{self, EnhanceYourCalm, FlowControl, FrameSize, Protocol};
use super::frame::{FrameHeader, HEAD_BYTES, PAYLOAD_BYTES_MAX, WINDOW_BYTES_MAX, flag, kind, setting};
use super::hpack::HpackError;

/// Maximum number of CONTINUATION frames of a field block. The largest accepted block fits into a few frames.
const CONTINUATIONS_MAX: u32 = 64;

/// An error that ends the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{detail}")]
pub(crate) struct ConnectionFault {
    pub(crate) code: Http2ErrorCode,
    pub(crate) detail: &'static str,
}

pub(crate) const fn fault(code: Http2ErrorCode, detail: &'static str) -> ConnectionFault {
    ConnectionFault { code, detail }
}

impl From<HpackError> for ConnectionFault {
    fn from(error: HpackError) -> Self {
        match error {
            HpackError::Bomb => {
                fault(EnhanceYourCalm, "a field block decodes to far more than a head may have")
            }
            _ => fault(Http2ErrorCode::Compression, "a field block cannot be decoded"),
        }
    }
}

/// Checks the order and the shapes of a connection's frames, and joins its field blocks.
#[derive(Debug)]
pub(crate) struct FrameReader {
    has_settings: bool,
    /// A block that waits for its last frame, and the number of its CONTINUATION frames.
    partial: Option<(FieldBlock<'static>, u32)>,
    block_bytes_max: usize,
}

/// The encoded fields of a head, or of trailers.
#[derive(Debug)]
pub(crate) struct FieldBlock<'p> {
    pub(crate) stream: u32,
    pub(crate) ends_stream: bool,
    pub(crate) bytes: Cow<'p, [u8]>,
}

impl FrameReader {
    pub(crate) fn new(block_bytes_max: usize) -> Self {
        Self { has_settings: false, partial: None, block_bytes_max }
    }

    /// Whether the peer's first frame has arrived.
    pub(crate) fn has_settings(&self) -> bool {
        self.has_settings
    }

    /// Takes a frame's header off once the whole frame has arrived.
    #[inline]
    pub(crate) fn begin_frame(
        &mut self,
        input: &mut BytesMut,
    ) -> Result<Option<FrameHeader>, ConnectionFault> {
        let Some(head) = input.first_chunk().map(FrameHeader::read) else { return Ok(None) };
        if head.length > PAYLOAD_BYTES_MAX {
            return Err(fault(FrameSize, "a frame is larger than the maximum"));
        }
        if !self.has_settings && (head.kind != kind::SETTINGS || head.has(flag::ACK)) {
            return Err(fault(Protocol, "the first frame is not SETTINGS"));
        }
        let expected = self.partial.as_ref().map(|(block, _)| (kind::CONTINUATION, block.stream));
        if expected.is_some_and(|expected| expected != (head.kind, head.stream)) {
            return Err(fault(Protocol, "a field block is incomplete"));
        }
        if input.len() < HEAD_BYTES + head.length {
            return Ok(None);
        }
        check_shape(head)?;
        self.has_settings = true;
        input.advance(HEAD_BYTES);
        Ok(Some(head))
    }

    /// Takes HEADERS or a CONTINUATION. Returns the block at its last frame.
    #[inline]
    pub(crate) fn add_fragment<'p>(
        &mut self,
        head: FrameHeader,
        payload: &'p [u8],
    ) -> Result<Option<FieldBlock<'p>>, ConnectionFault> {
        let (block, frames) = if head.kind == kind::HEADERS {
            let priority_bytes = if head.has(flag::PRIORITY) { 5 } else { 0 };
            let fragment = payload[unpadded(head, payload)?].get(priority_bytes..);
            let bytes = fragment.ok_or(fault(FrameSize, "a HEADERS is too short"))?.into();
            (FieldBlock { stream: head.stream, ends_stream: head.has(flag::END_STREAM), bytes }, 0)
        } else {
            let (mut block, frames) =
                self.partial.take().ok_or(fault(Protocol, "a CONTINUATION without a field block"))?;
            block.bytes.to_mut().extend_from_slice(payload);
            // A field block cannot be skipped, because the next one could then not be decoded.
            if frames >= CONTINUATIONS_MAX || block.bytes.len() > self.block_bytes_max {
                return Err(fault(EnhanceYourCalm, "a field block has too many bytes or too many frames"));
            }
            (block, frames + 1)
        };
        if head.has(flag::END_HEADERS) {
            return Ok(Some(block));
        }
        let FieldBlock { stream, ends_stream, bytes } = block;
        self.partial = Some((FieldBlock { stream, ends_stream, bytes: bytes.into_owned().into() }, frames));
        Ok(None)
    }
}

/// Checks the stream and the length of a frame against its type (§6).
#[inline]
fn check_shape(head: FrameHeader) -> Result<(), ConnectionFault> {
    let FrameHeader { stream, length, .. } = head;
    let (is_stream_valid, is_length_valid) = match head.kind {
        kind::DATA => (stream != 0, true),
        kind::HEADERS => (!stream.is_multiple_of(2), true),
        kind::PRIORITY => (stream != 0, length == 5),
        kind::RST_STREAM => (stream != 0, length == 4),
        kind::SETTINGS if head.has(flag::ACK) => (stream == 0, length == 0),
        kind::SETTINGS => (stream == 0, length.is_multiple_of(6)),
        kind::PUSH_PROMISE => return Err(fault(Protocol, "PUSH_PROMISE is not allowed")),
        kind::PING => (stream == 0, length == 8),
        kind::GOAWAY => (stream == 0, length >= 8),
        kind::WINDOW_UPDATE => (true, length == 4),
        _ => (true, true),
    };
    match (is_stream_valid, is_length_valid) {
        (true, true) => Ok(()),
        (false, _) => Err(fault(Protocol, "a frame's stream is wrong for its type")),
        (true, false) => Err(fault(FrameSize, "a frame's length is wrong for its type")),
    }
}

/// The range of a frame's payload without its padding (§6.1).
pub(crate) fn unpadded(head: FrameHeader, payload: &[u8]) -> Result<Range<usize>, ConnectionFault> {
    if !head.has(flag::PADDED) {
        return Ok(0..payload.len());
    }
    let end = payload.first().and_then(|padding| payload.len().checked_sub(usize::from(*padding)));
    let range = end.filter(|end| *end > 0).map(|end| 1..end);
    range.ok_or(fault(Protocol, "a frame has more padding than payload"))
}

/// The 31 bits with which a WINDOW_UPDATE, a GOAWAY or a RST_STREAM begins.
pub(crate) fn first_number(payload: &[u8]) -> u32 {
    payload.first_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes) & !(1 << 31))
}

/// The last values in a SETTINGS frame. The other settings change nothing: this side uses no HPACK table, sends no frame
/// above the default size, and never pushes.
#[derive(Debug, Default)]
pub(crate) struct PeerSettings {
    pub(crate) initial_window: Option<i64>,
    pub(crate) streams_max: Option<usize>,
}

impl PeerSettings {
    pub(crate) fn read(payload: &[u8]) -> Result<Self, ConnectionFault> {
        let mut settings = Self::default();
        for [a, b, value @ ..] in payload.as_chunks::<6>().0 {
            let value = i64::from(u32::from_be_bytes(*value));
            match u16::from_be_bytes([*a, *b]) {
                setting::ENABLE_PUSH if value > 1 => {
                    return Err(fault(Protocol, "ENABLE_PUSH is neither 0 nor 1"));
                }
                setting::MAX_FRAME_SIZE if !(PAYLOAD_BYTES_MAX as i64..1 << 24).contains(&value) => {
                    return Err(fault(Protocol, "MAX_FRAME_SIZE is out of its range"));
                }
                setting::INITIAL_WINDOW_SIZE if value > WINDOW_BYTES_MAX => {
                    return Err(fault(FlowControl, "INITIAL_WINDOW_SIZE is out of its range"));
                }
                setting::INITIAL_WINDOW_SIZE => settings.initial_window = Some(value),
                setting::MAX_CONCURRENT_STREAMS => settings.streams_max = Some(value as usize),
                _ => {}
            }
        }
        Ok(settings)
    }
}
