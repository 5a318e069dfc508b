//! Decides which partitions a backup reads from which node next, and when it gives up. No sockets, no clock.
//!
//! A backup runs in rounds. Each round locates the primaries of the missing partitions, and asks each primary once. A
//! node sends only the partitions for which it can prove that it has every acknowledged write. So an outdated map costs
//! another round, and never gives an outdated copy.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use ringway_admin::BACKUP_PARTITIONS_MAX;
use ringway_topology::Ownership;

/// Pause after a round in which no partition has arrived.
const STUCK_PAUSE: Duration = Duration::from_secs(1);

/// What the backup does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    /// Fetch the map, and call [`BackupPlan::locate`] if that succeeds.
    Locate,
    /// Wait, and then do the same with the map of another member. The last map may be outdated for good, because its
    /// member is cut off.
    LocateElsewhere {
        pause: Duration,
    },
    /// Request partitions from a node.
    Read(NodeRead),
    /// The backup has every partition.
    Finish,
    GiveUp(GiveUpReason),
}

/// One request to a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NodeRead {
    pub(super) node: String,
    pub(super) partitions: Vec<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum GiveUpReason {
    /// No partition has arrived for the time of the timeout.
    Stuck,
    /// In derived ownership, a missing partition has another owner than at the beginning. Its data has not moved.
    MovedWithoutData { partition: u32, from: String, to: String },
}

/// The state of a backup.
#[derive(Debug)]
pub(super) struct BackupPlan {
    ownership: Ownership,
    timeout: Duration,
    /// The partitions that have not arrived.
    missing: BTreeSet<u32>,
    /// The last known primary of each missing partition.
    primaries: BTreeMap<u32, String>,
    /// The remaining requests of this round.
    reads: VecDeque<NodeRead>,
    /// Whether a partition has arrived in this round.
    has_progressed: bool,
    /// The end of the first round without progress, unless a later round had progress.
    stuck_since: Option<Duration>,
    moved_without_data: Option<GiveUpReason>,
}

impl BackupPlan {
    pub(super) fn new(partitions: u32, ownership: Ownership, timeout: Duration) -> Self {
        Self {
            ownership,
            timeout,
            missing: (0..partitions).collect(),
            primaries: BTreeMap::new(),
            reads: VecDeque::new(),
            has_progressed: true,
            stuck_since: None,
            moved_without_data: None,
        }
    }

    /// The next step. Call it when the previous step has ended.
    pub(super) fn next(&mut self, now: Duration) -> Step {
        if self.missing.is_empty() {
            return Step::Finish;
        }
        if let Some(reason) = &self.moved_without_data {
            return Step::GiveUp(reason.clone());
        }
        if let Some(read) = self.reads.pop_front() {
            return Step::Read(read);
        }
        if std::mem::take(&mut self.has_progressed) {
            self.stuck_since = None;
            return Step::Locate;
        }
        // The time counts from the end of a round, so that one long read that fails does not use it up.
        let stuck_since = *self.stuck_since.get_or_insert(now);
        if now.saturating_sub(stuck_since) >= self.timeout {
            return Step::GiveUp(GiveUpReason::Stuck);
        }
        Step::LocateElsewhere { pause: STUCK_PAUSE }
    }

    /// Begins a round with the primaries of a map.
    pub(super) fn locate(&mut self, primaries: impl IntoIterator<Item = (u32, String)>) {
        let mut by_node: BTreeMap<String, Vec<u32>> = BTreeMap::new();
        for (partition, node) in primaries {
            if !self.missing.contains(&partition) {
                continue;
            }
            let before = self.primaries.insert(partition, node.clone());
            if let Some(from) = before
                && from != node
                && self.ownership == Ownership::Derived
            {
                self.moved_without_data = Some(GiveUpReason::MovedWithoutData { partition, from, to: node });
                return;
            }
            by_node.entry(node).or_default().push(partition);
        }
        for (node, partitions) in by_node {
            for batch in partitions.chunks(BACKUP_PARTITIONS_MAX) {
                self.reads.push_back(NodeRead { node: node.clone(), partitions: batch.to_vec() });
            }
        }
    }

    /// Records that a missing partition has arrived whole.
    pub(super) fn record_arrival(&mut self, partition: u32) {
        let was_missing = self.missing.remove(&partition);
        debug_assert!(was_missing, "partition {partition} is in the backup twice");
        self.primaries.remove(&partition);
        self.has_progressed = true;
    }

    /// Records that a request has failed. The node gets no further request in this round, because each might take a
    /// whole timeout.
    pub(super) fn record_failure(&mut self, node: &str) {
        self.reads.retain(|read| read.node != node);
    }

    pub(super) fn missing(&self) -> &BTreeSet<u32> {
        &self.missing
    }

    /// The last known primary of a missing partition.
    pub(super) fn primary(&self, partition: u32) -> Option<&str> {
        self.primaries.get(&partition).map(String::as_str)
    }
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
