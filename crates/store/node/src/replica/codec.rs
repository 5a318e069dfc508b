//! Encoding of fields: little-endian integers, and byte strings with their length in front.

use ringway_codec::{LittleEndianReader, ReadProblem};
use thiserror::Error;

pub(super) use ringway_codec::{put_long, put_short};

/// The bytes cannot be decoded: they are cut short, too long, of another version, or exceed a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("unreadable: {0}")]
pub struct DecodeError(pub &'static str);

impl From<ReadProblem> for DecodeError {
    fn from(problem: ReadProblem) -> Self {
        Self(match problem {
            ReadProblem::Truncated => "it is cut short",
            ReadProblem::TrailingBytes => "bytes are left over",
            ReadProblem::Malformed(what) => what,
        })
    }
}

/// Reads fields from the front of a buffer.
pub(super) type FieldReader<'a> = LittleEndianReader<'a, DecodeError>;
