//! A response between its frames and its reader, and the rules that make it well-formed (RFC 9113 §8.1).

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};

use crate::http1::buffers;
use crate::http1::head::{HEAD_BYTES_MAX, parse_decimal};
use crate::http2::frame::Http2ErrorCode;
use crate::http2::hpack::{HpackDecoder, HpackError};
use crate::upstream::codec::INTERIM_RESPONSES_MAX;

/// A field counts this much more than its text (§6.5.2).
const FIELD_BYTES: usize = 32;

/// A decoded field block.
#[derive(Debug, Default)]
pub(super) struct Fields {
    status: Option<StatusCode>,
    headers: HeaderMap,
    length: Option<u64>,
    bytes: usize,
}

impl Fields {
    /// `None` if the fields are malformed or too large.
    pub(super) fn decode(
        decoder: &mut HpackDecoder,
        block: &[u8],
        scratch: &mut Vec<u8>,
    ) -> Result<Option<Self>, HpackError> {
        let (mut fields, mut is_valid) = (Self { headers: buffers::take_headers(), ..Self::default() }, true);
        decoder
            .decode(block, scratch, |name, value| is_valid = is_valid && fields.add(name, value).is_some())?;
        Ok(is_valid.then_some(fields))
    }

    fn add(&mut self, name: &[u8], value: &[u8]) -> Option<()> {
        let is_first = self.bytes == 0;
        self.bytes += name.len() + value.len() + FIELD_BYTES;
        // Servers leave spaces at the end of error messages, and strict clients refuse those.
        let value = value.trim_ascii();
        match name {
            _ if self.bytes > HEAD_BYTES_MAX => return None,
            b":status" if is_first => {
                return StatusCode::from_bytes(value).ok().map(|status| self.status = Some(status));
            }
            b"content-length" => {
                let length = parse_decimal(value)?;
                if let Some(former) = self.length.replace(length) {
                    return (former == length).then_some(());
                }
            }
            _ if is_of_http1(name) => return Some(()),
            _ => {}
        }
        let name = HeaderName::from_bytes(name).ok().filter(|lower| lower.as_str().as_bytes() == name)?;
        self.headers
            .try_append(name, HeaderValue::from_maybe_shared(buffers::copy(value)).ok()?)
            .ok()
            .map(drop)
    }
}

/// Whether only HTTP/1.1 has a field of this lower-case name (§8.2.2).
fn is_of_http1(name: &[u8]) -> bool {
    matches!(
        name,
        b"connection" | b"keep-alive" | b"proxy-connection" | b"te" | b"transfer-encoding" | b"upgrade"
    )
}

/// The parts of a response that have arrived, and were not read yet.
#[derive(Debug, Default)]
pub(super) struct IncomingResponse {
    is_for_head_request: bool,
    pub(super) interim: Vec<(StatusCode, HeaderMap)>,
    interim_count: u32,
    /// `None` until the final head has arrived.
    pub(super) status: Option<StatusCode>,
    pub(super) headers: HeaderMap,
    /// Data or trailers can follow the head.
    pub(super) has_body: bool,
    data: Bytes,
    /// What has arrived behind `data`. It is a copy, because each slice would keep a whole buffer alive.
    backlog: BytesMut,
    /// Number of bytes that are still to arrive, if the head has said so.
    missing: Option<u64>,
    pub(super) trailers: Option<HeaderMap>,
    pub(super) is_complete: bool,
}

impl IncomingResponse {
    pub(super) fn new(is_for_head_request: bool) -> Self {
        Self { is_for_head_request, ..Self::default() }
    }

    /// Whether the backend has shown that it works on the request.
    pub(super) fn has_begun(&self) -> bool {
        self.status.is_some() || self.interim_count > 0
    }

    /// Number of bytes that the reader will get, if the head has said so.
    pub(super) fn length(&self) -> Option<u64> {
        Some(self.missing? + (self.data.len() + self.backlog.len()) as u64)
    }

    /// Takes a head or trailers. *Errors*: the code of the stream's reset.
    pub(super) fn add_fields(
        &mut self,
        fields: Option<Fields>,
        ends_stream: bool,
    ) -> Result<(), Http2ErrorCode> {
        let Fields { status, headers, length, .. } = fields.ok_or(Http2ErrorCode::Protocol)?;
        match (self.status, status) {
            (None, Some(status)) if status.is_informational() => {
                self.interim_count += 1;
                require(self.interim_count <= INTERIM_RESPONSES_MAX && !ends_stream)?;
                require(status != StatusCode::SWITCHING_PROTOCOLS)?;
                self.interim.extend((status != StatusCode::CONTINUE).then_some((status, headers)));
            }
            (None, Some(status)) => {
                let is_bodiless = self.is_for_head_request
                    || matches!(status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
                self.missing = length.filter(|_| !is_bodiless);
                self.advance(0, ends_stream)?;
                (self.status, self.headers, self.has_body) =
                    (Some(status), headers, !is_bodiless && !ends_stream);
            }
            (Some(_), None) if ends_stream => {
                self.advance(0, true)?;
                self.trailers = Some(headers);
            }
            _ => return Err(Http2ErrorCode::Protocol),
        }
        Ok(())
    }

    /// Takes the data of a frame. *Errors*: the code of the stream's reset.
    pub(super) fn add_data(&mut self, data: Bytes, ends_stream: bool) -> Result<(), Http2ErrorCode> {
        require(self.status.is_some())?;
        self.advance(data.len(), ends_stream)?;
        if self.data.is_empty() {
            self.data = data
        } else {
            self.backlog.extend_from_slice(&data)
        }
        Ok(())
    }

    /// The next piece of the body. It is empty if none has arrived.
    pub(super) fn take_data(&mut self) -> Bytes {
        let next =
            if self.backlog.is_empty() { Bytes::new() } else { std::mem::take(&mut self.backlog).freeze() };
        std::mem::replace(&mut self.data, next)
    }

    /// The whole body, if it has arrived in one piece and without trailers.
    pub(super) fn take_whole(&mut self) -> Option<Bytes> {
        let is_whole = self.is_complete && self.trailers.is_none() && self.backlog.is_empty();
        is_whole.then(|| std::mem::take(&mut self.data))
    }

    /// Checks the body against its announced length.
    fn advance(&mut self, bytes: usize, ends_stream: bool) -> Result<(), Http2ErrorCode> {
        if let Some(missing) = &mut self.missing {
            require(if ends_stream { bytes as u64 == *missing } else { bytes as u64 <= *missing })?;
            *missing -= bytes as u64;
        }
        self.is_complete = ends_stream;
        Ok(())
    }
}

fn require(is_well_formed: bool) -> Result<(), Http2ErrorCode> {
    if is_well_formed { Ok(()) } else { Err(Http2ErrorCode::Protocol) }
}
