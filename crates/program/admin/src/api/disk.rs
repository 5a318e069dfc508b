//! The disk space of a storage node, and its compaction.

use serde::{Deserialize, Serialize};

/// The disk space of a storage node, in its report.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskView {
    /// Free bytes of the file system.
    pub free_bytes: u64,
    /// The disk space of the database file.
    pub database_bytes: u64,
    /// The part of `database_bytes` that a compaction may return. A node of 0.4.0 may not know it.
    pub unused_bytes: Option<u64>,
    /// The space for further values: `free_bytes` without the reserve.
    pub spare_bytes: u64,
    /// Whether the file system has room for less than a quarter of the database.
    pub low: bool,
    /// Whether the node compacts its database, or is about to.
    pub compacting: bool,
}

/// The body of `POST /v1/compact`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CompactionOrder {
    /// Compact even if requests must wait for it.
    pub force: bool,
}

/// The response of `POST /v1/compact`.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct CompactedView {
    /// The disk space of the database file before the compaction.
    pub bytes_before: u64,
    /// The same afterwards.
    pub bytes_after: u64,
    /// Whether half-empty pages were merged, too. This needs free disk space for a copy of the data.
    pub packed: bool,
    /// How long the store was occupied.
    pub seconds: f64,
}
