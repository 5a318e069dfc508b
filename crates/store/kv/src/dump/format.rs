//! The lines of a dump other than its values, and the checksums of lines. docs/internals/storage.md describes the whole format.
//!
//! Programs of earlier versions must restore these dumps. They ignore unknown fields, and take each line without a key
//! for the beginning of a partition. So the last lines name `NO_PARTITION` with no keys.

use std::path::Path;

use ringway_node::identity::read_cluster;
use ringway_node::{IdentityError, partition_count};
use ringway_topology::StoreId;
use serde::{Deserialize, Serialize};
use serde_json::json;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::record::content_checksum;

/// Replaces the opening brace of a dump's first line. It says that the dump has an end line.
pub const FIRST_LINE_BEGIN: &[u8] = br#"{"has_end":true,"#;

/// Begins the line that follows each partition in the response to a backup. No other line begins like this, and a file
/// never has such a line.
pub const PARTITION_END_BEGIN: &[u8] = br#"{"finished":"#;

/// The number of the partition in the last lines. No partition has this number.
const NO_PARTITION: u32 = u32::MAX;

/// The cluster from which a dump comes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DumpCluster {
    /// `cluster.name`.
    pub name: String,
    /// The uuid. Only a cluster in claimed ownership has one.
    pub id: Option<String>,
    /// The number of the cluster's partitions.
    pub partitions: u32,
}

/// The command or the node that has written a dump.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DumpSource {
    /// `ringway kv backup`: each partition has every acknowledged write.
    Backup,
    /// One node, which may lag.
    Node {
        /// The node's store.
        store: StoreId,
        /// In derived ownership, the number of other nodes' partitions whose values the dump leaves out.
        left_out: u64,
    },
}

/// The line before the values of a partition, in claimed ownership.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct PartitionHead {
    /// The partition.
    pub partition: u32,
    /// The epoch of the last log entry that the values include.
    pub epoch: u64,
    /// The number of that entry.
    pub seq: u64,
    /// The number of values that follow.
    pub keys: u64,
    /// Their total size.
    pub value_bytes: u64,
    /// Only in the dump of a node, and only if the values include the node's whole log.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub claim: Option<DumpClaim>,
}

/// The newest claim of a partition that a node knows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DumpClaim {
    /// The epoch of the claim.
    pub epoch: u64,
    /// Epoch and number of the last log entry before the claim.
    pub end: (u64, u64),
    /// The stores of the owners.
    pub owners: Vec<String>,
    /// The stores of a later claim for which the node has voted. That claim may have been decided.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_owners: Option<Vec<String>>,
}

impl PartitionHead {
    /// The line, with its field `check`.
    #[must_use]
    pub fn line(&self) -> Vec<u8> {
        let mut line = json!(self);
        line["check"] = json!(self.check());
        format!("{line}\n").into_bytes()
    }

    /// The checksum of all fields.
    #[must_use]
    pub fn check(&self) -> String {
        let Self { partition, epoch, seq, keys, value_bytes, claim } = self;
        let claim = claim.as_ref().map(|it| (it.epoch, it.end, &it.owners, &it.next_owners));
        value_check(json!([partition, epoch, seq, keys, value_bytes, claim]).to_string().as_bytes())
    }
}

/// The checksum of a value, as the second half of its entity tag has it.
#[must_use]
pub fn value_check(value: &[u8]) -> String {
    format!("{:016x}", content_checksum(value))
}

/// The field `check` of a value's line: the checksum of key and content type.
#[must_use]
pub fn key_check(key: &[u8], content_type: &str) -> String {
    format!("{:016x}", xxh3_64_with_seed(key, content_checksum(content_type.as_bytes())))
}

impl DumpCluster {
    /// The cluster of a stopped node. `None` if the directory does not record it: in derived ownership, before the
    /// cluster has formed, and if only earlier versions have used the directory.
    ///
    /// # Errors
    /// The directory is no data directory, or its identity is damaged.
    pub fn of_directory(dir: &Path) -> Result<Option<Self>, IdentityError> {
        let (name, Some(id)) = read_cluster(dir)? else { return Ok(None) };
        let Some(partitions) = partition_count::read(dir) else { return Ok(None) };
        Ok(Some(Self { name, id: Some(id.to_string()), partitions: partitions.get() }))
    }

    /// The line before the end line. `covered` are the partitions that the dump has whole, ascending.
    #[must_use]
    pub fn coverage_line(&self, source: DumpSource, covered: impl IntoIterator<Item = u32>) -> Vec<u8> {
        let mut ranges: Vec<[u32; 2]> = Vec::new();
        for partition in covered {
            match ranges.last_mut() {
                Some([_, last]) if *last + 1 == partition => *last = partition,
                _ => ranges.push([partition, partition]),
            }
        }
        let mut line = json!({
            "cluster": self.name,
            "cluster_id": self.id,
            "covers": ranges,
            "partitions": self.partitions,
            "partition": NO_PARTITION,
            "keys": 0,
        });
        match source {
            DumpSource::Backup => line["backup"] = json!(true),
            DumpSource::Node { store, left_out } => {
                line["store"] = json!(store.to_string());
                if left_out > 0 {
                    line["left_out"] = json!(left_out);
                }
            }
        }
        format!("{line}\n").into_bytes()
    }
}

/// The last line of a dump that has `values` lines with a key. Without it, the dump was cut short.
///
/// Earlier versions look for this line in the last 256 bytes of a file, so the coverage has a line of its own.
#[must_use]
pub fn end_line(values: u64) -> Vec<u8> {
    let line = json!({ "end": true, "partition": NO_PARTITION, "keys": 0, "values": values });
    format!("{line}\n").into_bytes()
}

/// The line that follows a partition in the response to a backup.
pub(super) fn partition_end_line(partition: u32, values: u64, damage: Option<&str>) -> Vec<u8> {
    let fields = format!(r#"{partition},"values":{values},"damage":{}}}"#, json!(damage));
    [PARTITION_END_BEGIN, fields.as_bytes(), b"\n"].concat()
}

pub(super) fn mark_first_line(lines: &mut Vec<u8>) {
    lines.splice(..1, FIRST_LINE_BEGIN.iter().copied());
}
