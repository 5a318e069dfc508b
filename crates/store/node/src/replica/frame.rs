//! The frames of a partition copy: encoding, decoding and checksum.

use std::sync::Arc;

use bytes::Bytes;
use ringway_topology::{Epoch, KEY_BYTES_MAX};
use xxhash_rust::xxh3::Xxh3;

use super::codec::{DecodeError, FieldReader, put_long, put_short};
use super::{REPLICATED_VALUE_BYTES_MAX, RESULT_BYTES_MAX, WriteResult};
use crate::ownership::Position;
use crate::precondition::Etag;
use crate::store::{CONTENT_TYPE_BYTES_MAX, ContentType};

/// Version of the encoding, the first byte of every frame.
const VERSION: u8 = 1;
/// The maximum number of results that a partition remembers for one router.
pub const ROUTER_RESULTS_MAX: usize = 1_024;
/// Longest encoded frame, in bytes: the frame of the longest value.
pub const FRAME_BYTES_MAX: usize =
    REPLICATED_VALUE_BYTES_MAX as usize + KEY_BYTES_MAX + CONTENT_TYPE_BYTES_MAX + 64;

const _: () = assert!(ROUTER_RESULTS_MAX * (RESULT_BYTES_MAX + 18) + 64 < FRAME_BYTES_MAX);

/// One piece of a copy. The order is: one start, values by ascending key, routers by ascending id, one end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExportFrame {
    /// The first frame.
    Start {
        /// The position of the last log entry that the copy contains.
        base: Position,
        /// The partition's clock: the highest stamp applied so far. The node computes the age of remembered results
        /// with this clock.
        clock: u64,
    },
    /// A stored value.
    Value(ExportedValue),
    /// The remembered requests of a router.
    Router(ExportedRouter),
    /// The last frame.
    End {
        /// The number of values in the copy.
        keys: u64,
        /// Bytes of their keys and values.
        bytes: u64,
        /// The [`ExportChecksum`] of all frames before this one.
        checksum: u64,
    },
}

/// One value of a copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExportedValue {
    /// The key, 1 to [`KEY_BYTES_MAX`] bytes.
    pub key: Bytes,
    /// Its entity tag.
    pub etag: Etag,
    /// Its media type.
    pub content_type: ContentType,
    /// The whole value, at most [`REPLICATED_VALUE_BYTES_MAX`] bytes.
    pub value: Bytes,
}

/// The remembered requests of one router in one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExportedRouter {
    /// The router's id. Each start of a router has a new one.
    pub router: u128,
    /// Requests with a lower counter are refused, unless their result is in `results`.
    pub floor: u64,
    /// The partition's clock at the router's last request.
    pub seen: u64,
    /// The remembered results by ascending counter, at most [`ROUTER_RESULTS_MAX`].
    pub results: Vec<ExportedResult>,
}

/// The result of one request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExportedResult {
    /// The request's counter in its router.
    pub counter: u64,
    /// The partition's clock when the request was applied.
    pub stamp: u64,
    /// An encoded [`WriteResult`].
    pub result: Arc<[u8]>,
}

impl ExportFrame {
    /// The frame as bytes, at most [`FRAME_BYTES_MAX`].
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.encode_to(&mut out);
        out
    }

    /// Appends the frame as bytes.
    pub(crate) fn encode_to(&self, out: &mut Vec<u8>) {
        out.push(VERSION);
        match self {
            Self::Start { base, clock } => {
                out.push(0);
                put_u64s(out, [base.epoch.0, base.seq, *clock]);
            }
            Self::Value(ExportedValue { key, etag, content_type, value }) => {
                out.reserve(key.len() + value.len() + content_type.as_bytes().len() + 32);
                out.push(1);
                put_u64s(out, [etag.version, etag.checksum]);
                put_short(out, key);
                put_short(out, content_type.as_bytes());
                put_long(out, value);
            }
            Self::Router(ExportedRouter { router, floor, seen, results }) => {
                out.push(2);
                out.extend_from_slice(&router.to_le_bytes());
                put_u64s(out, [*floor, *seen]);
                out.extend_from_slice(&(results.len() as u16).to_le_bytes());
                for ExportedResult { counter, stamp, result } in results {
                    put_u64s(out, [*counter, *stamp]);
                    put_short(out, result);
                }
            }
            Self::End { keys, bytes, checksum } => {
                out.push(3);
                put_u64s(out, [*keys, *bytes, *checksum]);
            }
        }
    }

    /// Decodes a frame. Its key and value share the memory of `bytes`.
    ///
    /// # Errors
    /// The bytes are not a frame of this version, or a field exceeds its limit.
    pub fn decode(bytes: &Bytes) -> Result<Self, DecodeError> {
        let mut rest = FieldReader::new(bytes);
        if rest.u8()? != VERSION {
            return Err(DecodeError("it is of another version"));
        }
        let frame = match rest.u8()? {
            0 => Self::Start { base: position(&mut rest)?, clock: rest.u64()? },
            1 => Self::Value(value(bytes, &mut rest)?),
            2 => Self::Router(router(&mut rest)?),
            3 => Self::End { keys: rest.u64()?, bytes: rest.u64()?, checksum: rest.u64()? },
            _ => return Err(DecodeError("a frame of an unknown kind")),
        };
        rest.end()?;
        Ok(frame)
    }
}

fn put_u64s<const N: usize>(out: &mut Vec<u8>, numbers: [u64; N]) {
    for number in numbers {
        out.extend_from_slice(&number.to_le_bytes());
    }
}

fn position(rest: &mut FieldReader<'_>) -> Result<Position, DecodeError> {
    Ok(Position { epoch: Epoch(rest.u64()?), seq: rest.u64()? })
}

fn value(bytes: &Bytes, rest: &mut FieldReader<'_>) -> Result<ExportedValue, DecodeError> {
    let etag = Etag { version: rest.u64()?, checksum: rest.u64()? };
    let key = bytes.slice_ref(rest.short(KEY_BYTES_MAX)?);
    if key.is_empty() {
        return Err(DecodeError("the key is empty"));
    }
    let content_type = rest.short(CONTENT_TYPE_BYTES_MAX)?;
    let content_type = ContentType::new(content_type).ok_or(DecodeError("the content type is no text"))?;
    let value = bytes.slice_ref(rest.long(REPLICATED_VALUE_BYTES_MAX as usize)?);
    Ok(ExportedValue { key, etag, content_type, value })
}

fn router(rest: &mut FieldReader<'_>) -> Result<ExportedRouter, DecodeError> {
    let (router, floor, seen) = (rest.u128()?, rest.u64()?, rest.u64()?);
    let count = usize::from(rest.u16()?);
    if count > ROUTER_RESULTS_MAX {
        return Err(DecodeError("a router has too many results"));
    }
    let mut results: Vec<ExportedResult> = Vec::with_capacity(count);
    for _ in 0..count {
        let (counter, stamp) = (rest.u64()?, rest.u64()?);
        if results.last().is_some_and(|last| last.counter >= counter) {
            return Err(DecodeError("a router's results are out of order"));
        }
        let result = rest.short(RESULT_BYTES_MAX)?;
        WriteResult::decode(result)?;
        results.push(ExportedResult { counter, stamp, result: result.into() });
    }
    Ok(ExportedRouter { router, floor, seen, results })
}

/// XXH3-64 over the fields of all frames of a copy before its end frame. The fields are encoded as in [`Self::add`],
/// not as in [`ExportFrame::encode`].
#[derive(Clone, Default)]
pub struct ExportChecksum(Xxh3);

impl std::fmt::Debug for ExportChecksum {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("ExportChecksum").field(&self.digest()).finish()
    }
}

impl ExportChecksum {
    /// The checksum of no frames.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds the fields of a frame. Fields of variable length follow their length. An end frame adds nothing.
    pub fn add(&mut self, frame: &ExportFrame) {
        match frame {
            ExportFrame::Start { base, clock } => self.numbers(0, &[base.epoch.0, base.seq, *clock]),
            ExportFrame::Value(ExportedValue { key, etag, content_type, value }) => {
                self.numbers(1, &[etag.version, etag.checksum]);
                for bytes in [key.as_ref(), content_type.as_bytes(), value.as_ref()] {
                    self.bytes(bytes);
                }
            }
            ExportFrame::Router(ExportedRouter { router, floor, seen, results }) => {
                self.numbers(2, &[*router as u64, (router >> 64) as u64, *floor, *seen]);
                self.0.update(&(results.len() as u64).to_le_bytes());
                for ExportedResult { counter, stamp, result } in results {
                    self.numbers(3, &[*counter, *stamp]);
                    self.bytes(result);
                }
            }
            ExportFrame::End { .. } => {}
        }
    }

    /// The checksum of all frames added so far.
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.0.digest()
    }

    fn numbers(&mut self, kind: u8, numbers: &[u64]) {
        self.0.update(&[kind]);
        for number in numbers {
            self.0.update(&number.to_le_bytes());
        }
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.0.update(&(bytes.len() as u64).to_le_bytes());
        self.0.update(bytes);
    }
}
