//! The lines that begin and end a dump. docs/internals/storage.md describes the whole format.
//!
//! Programs of earlier versions must restore these dumps. They ignore unknown fields, and take each line without a key
//! for the beginning of a partition. So the last lines name `NO_PARTITION` with no keys.

use std::path::Path;

use ringway_node::identity::read_cluster;
use ringway_node::{IdentityError, partition_count};
use serde_json::json;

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
    pub fn coverage_line(&self, covered: impl IntoIterator<Item = u32>) -> Vec<u8> {
        let mut ranges: Vec<[u32; 2]> = Vec::new();
        for partition in covered {
            match ranges.last_mut() {
                Some([_, last]) if *last + 1 == partition => *last = partition,
                _ => ranges.push([partition, partition]),
            }
        }
        let line = json!({
            "cluster": self.name,
            "cluster_id": self.id,
            "covers": ranges,
            "partitions": self.partitions,
            "partition": NO_PARTITION,
            "keys": 0,
        });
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
