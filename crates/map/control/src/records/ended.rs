//! The end of a node: it was ordered to leave, is absent, and gossip has forgotten it.

use ringway_topology::{NodeId, StoreId};

use super::codec::{RecordReader, put_text};
use super::{Record, RecordProblem};

/// The prefix of the keys of these records.
pub const ENDED_KEY_PREFIX: &str = "ended/";

/// A node that was drained or evicted, owns nothing, and has been absent for `gossip.forget_after`. The record has the
/// version of the order, so a newer order brings the node back. The record is void for any other store of the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndedRecord {
    /// The node; also the key's second half.
    pub node: NodeId,
    /// The store id.
    pub store: StoreId,
}

impl EndedRecord {
    /// The key of a node's record: `ended/<id>`.
    #[must_use]
    pub fn key(node: &NodeId) -> String {
        format!("{ENDED_KEY_PREFIX}{node}")
    }
}

impl Record for EndedRecord {
    const BYTES_MAX: usize = 81;

    fn put(&self, out: &mut Vec<u8>) {
        put_text(out, self.node.as_str());
        out.extend(self.store.0.to_be_bytes());
    }

    fn read(reader: &mut RecordReader<'_>) -> Result<Self, RecordProblem> {
        Ok(Self { node: reader.node()?, store: reader.store()? })
    }
}
