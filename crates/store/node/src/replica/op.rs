//! The payload of a log entry, and the result of applying it.

use std::sync::Arc;

use bytes::Bytes;
use ringway_topology::KEY_BYTES_MAX;

use super::REPLICATED_VALUE_BYTES_MAX;
use super::codec::{DecodeError, FieldReader, put_long, put_short};
use crate::precondition::{
    ETAG_BYTES_MAX, ETAGS_MAX, Etag, EtagList, FailedPrecondition, ListedTag, Precondition,
};
use crate::store::{CONTENT_TYPE_BYTES_MAX, ContentType, PutOutcome};

/// Version of the encodings of [`WriteOp`] and [`WriteResult`]: their first byte.
const VERSION: u8 = 1;
/// Longest encoded [`WriteResult`], in bytes.
pub const RESULT_BYTES_MAX: usize = 32;
/// Longest entity tag in a list, in bytes, with its quotes. [`Precondition::from_headers`] replaces a byte that is
/// not UTF-8 by a character of three bytes.
const QUOTED_BYTES_MAX: usize = 3 * ETAG_BYTES_MAX + 2;

/// A write in the log: the payload of an [`Op::Write`](crate::ownership::Op::Write).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteOp {
    /// Stores a value.
    Put {
        /// The key, 1 to [`KEY_BYTES_MAX`] bytes.
        key: Bytes,
        /// The whole value, at most [`REPLICATED_VALUE_BYTES_MAX`] bytes.
        value: Bytes,
        /// Its media type.
        content_type: ContentType,
        /// The condition, evaluated when the entry is applied.
        condition: Precondition,
        /// The partition's time in milliseconds when the primary appended the entry
        /// ([`ReplicaStore::partition_time`](super::ReplicaStore::partition_time)). It decides only when results may
        /// be forgotten.
        stamp: u64,
    },
    /// Removes a value.
    Delete {
        /// Its key.
        key: Bytes,
        /// The condition, evaluated when the entry is applied.
        condition: Precondition,
        /// As in [`Self::Put`].
        stamp: u64,
    },
}

impl WriteOp {
    /// The `stamp` field; see [`Self::Put`].
    #[must_use]
    pub fn stamp(&self) -> u64 {
        match self {
            Self::Put { stamp, .. } | Self::Delete { stamp, .. } => *stamp,
        }
    }

    /// Encodes the payload. The caller must keep the limits that the fields name; [`Self::decode`] refuses a payload
    /// that exceeds them.
    #[must_use]
    pub fn encode(&self) -> Arc<[u8]> {
        let mut out = Vec::new();
        match self {
            Self::Put { key, value, content_type, condition, stamp } => {
                out.reserve(key.len() + value.len() + content_type.as_bytes().len() + 64);
                out.extend_from_slice(&[VERSION, 0]);
                out.extend_from_slice(&stamp.to_le_bytes());
                put_short(&mut out, key);
                put_condition(&mut out, condition);
                put_short(&mut out, content_type.as_bytes());
                put_long(&mut out, value);
            }
            Self::Delete { key, condition, stamp } => {
                out.extend_from_slice(&[VERSION, 1]);
                out.extend_from_slice(&stamp.to_le_bytes());
                put_short(&mut out, key);
                put_condition(&mut out, condition);
            }
        }
        out.into()
    }

    /// Decodes a payload.
    ///
    /// # Errors
    /// The bytes are not a payload of this version, or a field exceeds its limit.
    pub fn decode(payload: &[u8]) -> Result<Self, DecodeError> {
        let PayloadFields { key, condition, stamp, put } = PayloadFields::read(payload)?;
        let key = Bytes::copy_from_slice(key);
        Ok(match put {
            Some((content_type, value)) => {
                Self::Put { key, value: Bytes::copy_from_slice(value), content_type, condition, stamp }
            }
            None => Self::Delete { key, condition, stamp },
        })
    }

    /// Checks whether [`Self::decode`] can read a payload, without a copy of the value.
    ///
    /// # Errors
    /// As [`Self::decode`].
    pub fn check(payload: &[u8]) -> Result<(), DecodeError> {
        PayloadFields::read(payload).map(drop)
    }
}

/// The fields of a payload.
struct PayloadFields<'a> {
    key: &'a [u8],
    condition: Precondition,
    stamp: u64,
    /// Content type and value; `None` in a delete.
    put: Option<(ContentType, &'a [u8])>,
}

impl<'a> PayloadFields<'a> {
    fn read(payload: &'a [u8]) -> Result<Self, DecodeError> {
        let mut rest = FieldReader::new(payload);
        check_version(&mut rest)?;
        let kind = rest.u8()?;
        let stamp = rest.u64()?;
        let key = rest.short(KEY_BYTES_MAX)?;
        if key.is_empty() {
            return Err(DecodeError("the key is empty"));
        }
        let condition = condition(&mut rest)?;
        let put = match kind {
            0 => {
                let content_type = rest.short(CONTENT_TYPE_BYTES_MAX)?;
                let content_type =
                    ContentType::new(content_type).ok_or(DecodeError("the content type is no text"))?;
                Some((content_type, rest.long(REPLICATED_VALUE_BYTES_MAX as usize)?))
            }
            1 => None,
            _ => return Err(DecodeError("a write of an unknown kind")),
        };
        rest.end()?;
        Ok(Self { key, condition, stamp, put })
    }
}

/// The result of applying a [`WriteOp`]. It is the same on every replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteResult {
    /// The value is stored. The tag's version is the entry's seq.
    Put(PutOutcome),
    /// The value is gone.
    Deleted,
    /// There was no value to delete.
    Absent,
    /// The condition did not hold. Nothing was changed.
    Unmet {
        /// The header whose condition failed.
        unmet: FailedPrecondition,
        /// The stored value's tag, if there was a value.
        current: Option<Etag>,
    },
    /// The partition no longer remembers requests as old as this request id. This entry changed nothing. An earlier
    /// entry with the same id may have taken effect.
    Forgotten,
}

impl WriteResult {
    /// Encodes the result for [`Applied::result`](crate::ownership::Applied::result).
    #[must_use]
    pub fn encode(&self) -> Arc<[u8]> {
        let mut out = Vec::with_capacity(RESULT_BYTES_MAX);
        out.push(VERSION);
        match self {
            Self::Put(PutOutcome { etag, created }) => {
                out.extend_from_slice(&[0, u8::from(*created)]);
                put_etag(&mut out, etag);
            }
            Self::Deleted => out.push(1),
            Self::Absent => out.push(2),
            Self::Unmet { unmet, current } => {
                let unmet = match unmet {
                    FailedPrecondition::IfMatch => 0,
                    FailedPrecondition::IfNoneMatch => 1,
                };
                out.extend_from_slice(&[3, unmet, u8::from(current.is_some())]);
                if let Some(current) = current {
                    put_etag(&mut out, current);
                }
            }
            Self::Forgotten => out.push(4),
        }
        out.into()
    }

    /// Decodes the output of [`Self::encode`].
    ///
    /// # Errors
    /// The bytes are not a result of this version.
    pub fn decode(result: &[u8]) -> Result<Self, DecodeError> {
        let mut rest = FieldReader::new(result);
        check_version(&mut rest)?;
        let result = match rest.u8()? {
            0 => {
                let created = flag(&mut rest)?;
                Self::Put(PutOutcome { etag: etag(&mut rest)?, created })
            }
            1 => Self::Deleted,
            2 => Self::Absent,
            3 => {
                let unmet = if flag(&mut rest)? {
                    FailedPrecondition::IfNoneMatch
                } else {
                    FailedPrecondition::IfMatch
                };
                let current = if flag(&mut rest)? { Some(etag(&mut rest)?) } else { None };
                Self::Unmet { unmet, current }
            }
            4 => Self::Forgotten,
            _ => return Err(DecodeError("a result of an unknown kind")),
        };
        rest.end()?;
        Ok(result)
    }
}

fn check_version(rest: &mut FieldReader<'_>) -> Result<(), DecodeError> {
    if rest.u8()? == VERSION { Ok(()) } else { Err(DecodeError("it is of another version")) }
}

fn flag(rest: &mut FieldReader<'_>) -> Result<bool, DecodeError> {
    match rest.u8()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(DecodeError("a flag is neither 0 nor 1")),
    }
}

fn put_etag(out: &mut Vec<u8>, etag: &Etag) {
    out.extend_from_slice(&etag.version.to_le_bytes());
    out.extend_from_slice(&etag.checksum.to_le_bytes());
}

fn etag(rest: &mut FieldReader<'_>) -> Result<Etag, DecodeError> {
    Ok(Etag { version: rest.u64()?, checksum: rest.u64()? })
}

fn put_condition(out: &mut Vec<u8>, condition: &Precondition) {
    for list in [&condition.if_match, &condition.if_none_match] {
        match list {
            None => out.push(0),
            Some(EtagList::Any) => out.push(1),
            Some(EtagList::Tags(tags)) => {
                out.push(2);
                out.extend_from_slice(&(tags.len() as u16).to_le_bytes());
                for tag in tags {
                    out.push(u8::from(tag.weak));
                    put_short(out, tag.quoted.as_bytes());
                }
            }
        }
    }
}

fn condition(rest: &mut FieldReader<'_>) -> Result<Precondition, DecodeError> {
    Ok(Precondition { if_match: etag_list(rest)?, if_none_match: etag_list(rest)? })
}

fn etag_list(rest: &mut FieldReader<'_>) -> Result<Option<EtagList>, DecodeError> {
    match rest.u8()? {
        0 => Ok(None),
        1 => Ok(Some(EtagList::Any)),
        2 => {
            let count = usize::from(rest.u16()?);
            if count > ETAGS_MAX {
                return Err(DecodeError("a condition lists too many tags"));
            }
            let mut tags = Vec::with_capacity(count);
            for _ in 0..count {
                let weak = flag(rest)?;
                let quoted = std::str::from_utf8(rest.short(QUOTED_BYTES_MAX)?)
                    .map_err(|_| DecodeError("a tag is not UTF-8"))?;
                tags.push(ListedTag { weak, quoted: quoted.to_owned() });
            }
            Ok(Some(EtagList::Tags(tags)))
        }
        _ => Err(DecodeError("a condition of an unknown kind")),
    }
}
