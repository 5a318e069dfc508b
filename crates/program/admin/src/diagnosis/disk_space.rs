//! Disks that are nearly full.

use ringway_control::Impairment;
use ringway_reason::finding::{Code, Finding, Subject};

use crate::api::{MapView, NodeView};
use crate::reports::NodeReports;
use crate::text;

pub(super) const MAKE_SPACE: &str = "free space on it, delete values, or start more nodes";

/// One warning for each node whose disk is nearly full. A full disk has a finding of its own.
pub(super) fn low_disks(reports: &NodeReports, map: &MapView) -> Vec<Finding> {
    let warning = |node: &NodeView| {
        let disk = reports.by_node.get(&node.id)?.disk?;
        if !disk.low || is_full(node) {
            return None;
        }
        let fault = format!(
            "the disk of {} is nearly full: {} is free beside its database of {}",
            node.id,
            text::bytes(disk.free_bytes),
            text::bytes(disk.database_bytes)
        );
        Some(Finding::warning(Code::DiskLow, Subject::Backend(node.id.clone()), fault, MAKE_SPACE))
    };
    map.nodes.iter().filter_map(warning).collect()
}

fn is_full(node: &NodeView) -> bool {
    node.impaired == Some(Impairment::DiskFull)
}
