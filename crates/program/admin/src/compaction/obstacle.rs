//! Decides whether a compaction may take its next step without failing requests. No clock and no IO.
//!
//! A compacting node stores nothing. So the other owners of each partition must be a quorum that is alive and up to
//! date, and one of them must be the primary.

use std::fmt;

use ringway_control::Impairment;

use crate::api::{HereView, MapView, NodeHealth, NodeView, PartitionRole};
use crate::reports::NodeReports;

/// The least number of copies with which a partition has a quorum without one of its owners.
const REPLICAS_MIN: u8 = 3;

/// The next step of a compaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// Take the cluster's turn, and hand the partitions over.
    HandOver,
    /// Occupy the store.
    Compact,
    /// Give the turn to the next node.
    End,
}

/// Why a step must not begin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// Partitions have too few copies to do without one.
    TooFewCopies,
    /// A node takes no entries, for this reason.
    Unavailable { node: String, why: String },
    /// The disk of another node is full.
    Full(String),
    /// A node has sent no report.
    NoReport(String),
    /// A node compacts, or is about to.
    Compacting(String),
    /// A node lacks committed writes.
    Lagging(String),
    /// Partitions move, or are about to.
    Moving,
    /// This node is still the primary of so many partitions.
    Leading(u64),
}

/// The first obstacle to a step at the node `me`.
pub(super) fn find_obstacle(step: Step, me: &str, map: &MapView, reports: &NodeReports) -> Option<Obstacle> {
    // Forced compactions take turns, too, if another owner can serve the reads. After the first step this node has the
    // turn, and any other claim is withdrawn in a moment.
    let has_other_owners = map.claims.is_some() && map.cluster.replicas > 1;
    let mut other_reports = reports.by_node.iter().filter(|(node, _)| *node != me);
    if step == Step::HandOver
        && has_other_owners
        && let Some((node, _)) = other_reports.find(|(_, report)| is_compacting(report))
    {
        return Some(Obstacle::Compacting(node.clone()));
    }
    let is_short_of_copies = map.service.as_ref().is_some_and(|service| service.short_of_copies > 0);
    if map.claims.is_none() || map.cluster.replicas < REPLICAS_MIN || is_short_of_copies {
        return Some(Obstacle::TooFewCopies);
    }
    let others = || map.nodes.iter().filter(|node| node.id != me && node.owned > 0);
    if let Some(obstacle) = others().find_map(unavailable) {
        return Some(obstacle);
    }
    let owners = others().map(|node| node.id.as_str()).chain([me]);
    if let Some(node) = owners.into_iter().find(|node| !reports.by_node.contains_key(*node)) {
        return Some(Obstacle::NoReport(node.to_owned()));
    }
    // A node with a full disk lags until it is compacted.
    let lagging = reports.lagging_copies().into_keys().find(|node| *node != me || step == Step::End);
    if let Some(node) = lagging {
        return Some(Obstacle::Lagging(node.to_owned()));
    }
    if reports.by_node.values().any(may_move) {
        return Some(Obstacle::Moving);
    }
    let led = led_partitions(&reports.by_node[me]);
    (step == Step::Compact && led > 0).then_some(Obstacle::Leading(led))
}

fn unavailable(node: &NodeView) -> Option<Obstacle> {
    let why = match node.impaired {
        _ if node.health != NodeHealth::Alive => format!("it is {}", node.health),
        Some(Impairment::DiskFull) => return Some(Obstacle::Full(node.id.clone())),
        Some(fault @ Impairment::StoreFails) => fault.words().0.to_owned(),
        _ => return None,
    };
    Some(Obstacle::Unavailable { node: node.id.clone(), why })
}

fn is_compacting(report: &HereView) -> bool {
    report.disk.is_some_and(|disk| disk.compacting)
}

/// Whether a node moves partitions, or will without further news. A primary that has not heard of the compaction would
/// give its partition back.
fn may_move(report: &HereView) -> bool {
    report.moving > 0 || report.waiting.iter().any(|row| row.node.is_none() && !row.is_paused())
}

fn led_partitions(report: &HereView) -> u64 {
    [PartitionRole::Primary, PartitionRole::TakingOffice]
        .iter()
        .filter_map(|role| report.roles.get(role))
        .sum()
}

impl Obstacle {
    /// Whether the obstacle usually ends by itself.
    pub(super) fn may_pass(&self) -> bool {
        !matches!(self, Self::TooFewCopies | Self::Unavailable { .. } | Self::Full(_))
    }

    /// What the operator can do.
    pub(super) fn next_step(&self) -> &'static str {
        match self {
            Self::TooFewCopies => {
                "compact with --force at a quiet time; requests then wait, and may time out"
            }
            Self::Full(_) => {
                "make space at that node first; with --force, writes wait instead, and may time out"
            }
            Self::Compacting(_) => "wait for the end of that compaction",
            Self::Unavailable { .. }
            | Self::NoReport(_)
            | Self::Lagging(_)
            | Self::Moving
            | Self::Leading(_) => {
                "follow `ringway status`, and compact again; with --force, requests wait instead, and may time out"
            }
        }
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TooFewCopies => {
                write!(
                    f,
                    "with fewer than {REPLICAS_MIN} copies, a partition cannot be served without this node"
                )
            }
            Self::Unavailable { node, why } => write!(f, "{node} cannot complete a quorum, because {why}"),
            Self::Full(node) => write!(f, "{node} cannot complete a quorum, because its disk is full"),
            Self::NoReport(node) => write!(f, "the admin listener of {node} does not respond"),
            Self::Compacting(node) => write!(f, "{node} compacts its database already"),
            Self::Lagging(node) => write!(f, "{node} lacks the latest writes"),
            Self::Moving => write!(f, "partitions are moving"),
            Self::Leading(count) => write!(f, "no other owner has taken {count} partitions of this node"),
        }
    }
}

#[cfg(test)]
#[path = "obstacle_tests.rs"]
mod tests;
