//! The record by which a member invites routers to multiplex their requests.

use super::codec::RecordReader;
use super::{Record, RecordProblem};

/// The prefix of the keys of these records.
pub const MULTIPLEXING_KEY_PREFIX: &str = "multiplexing/";

/// Says that a member's data listener speaks HTTP/2. A later process of the member must say so again, because it may be
/// another program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MultiplexingRecord {
    /// The generation of the process that wrote the record.
    pub generation: u64,
}

impl MultiplexingRecord {
    /// The key of a member's record: `multiplexing/<id>`.
    #[must_use]
    pub fn key(id: &str) -> String {
        format!("{MULTIPLEXING_KEY_PREFIX}{id}")
    }
}

impl Record for MultiplexingRecord {
    const BYTES_MAX: usize = 9;

    fn put(&self, out: &mut Vec<u8>) {
        out.extend(self.generation.to_be_bytes());
    }

    fn read(reader: &mut RecordReader<'_>) -> Result<Self, RecordProblem> {
        Ok(Self { generation: u64::from_be_bytes(reader.array()?) })
    }
}
