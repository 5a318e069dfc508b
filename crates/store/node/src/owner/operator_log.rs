//! Log lines for operators about a node's partitions.
//!
//! An event that threatens data is logged at once, in a line of its own. Events that concern thousands of
//! partitions together, as when a node dies, are summed up in one line per second. `GET /v1/events` has each of the
//! latest events.

use std::collections::BTreeMap;

use ringway_ownership::{Claim, Event, MovePhase};
use ringway_topology::Partition;

/// The maximum number of different reasons counted separately between two log lines. Further reasons are counted
/// together, under [`OTHER_REASONS`].
const REASONS_MAX: usize = 16;
const OTHER_REASONS: &str = "other reasons: see /v1/events";

/// Collects events until [`Self::write`] logs their sums.
#[derive(Debug, Default)]
pub(crate) struct OperatorLog {
    taken_over: Option<PartitionTally>,
    aborted_moves: BTreeMap<String, PartitionTally>,
}

/// A number of partitions with the same event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PartitionTally {
    count: u64,
    /// The partition of the first event.
    partition: Partition,
}

impl PartitionTally {
    const fn new(partition: Partition) -> Self {
        Self { count: 0, partition }
    }
}

impl OperatorLog {
    pub(crate) fn record(&mut self, event: &Event) {
        match event {
            Event::Alarm { known, other } => {
                tracing::error!(
                    ?known,
                    ?other,
                    "two decided claims of one epoch differ: this partition's data is in danger"
                );
            }
            Event::Forced(claim) => {
                let Claim { partition, epoch, owners, end } = &**claim;
                tracing::error!(
                    %partition,
                    %epoch,
                    ?owners,
                    ?end,
                    "an operator forced this claim without a quorum: writes that only the lost owners had are gone"
                );
            }
            Event::StoreSetBack { owner, .. } => tracing::error!(
                %owner,
                "the disk of this owner was set back: it lacks writes that it has confirmed, and is refused"
            ),
            Event::Takeover { partition, .. } => {
                self.taken_over.get_or_insert(PartitionTally::new(*partition)).count += 1;
            }
            Event::Move(progress) if progress.phase == MovePhase::Aborted => {
                self.count_aborted_move(
                    progress.partition,
                    progress.why.as_deref().unwrap_or("no reason given"),
                );
            }
            Event::Serving { partition, epoch } => tracing::debug!(%partition, %epoch, "serving"),
            Event::Deposed { partition, epoch } => tracing::debug!(%partition, %epoch, "stopped serving"),
            _ => {}
        }
    }

    fn count_aborted_move(&mut self, partition: Partition, why: &str) {
        let has_slot = self.aborted_moves.len() < REASONS_MAX || self.aborted_moves.contains_key(why);
        let reason = if has_slot { why } else { OTHER_REASONS };
        let tally = self.aborted_moves.entry(reason.to_owned()).or_insert(PartitionTally::new(partition));
        tally.count += 1;
    }

    /// Logs the sums since the last call.
    pub(crate) fn write(&mut self) {
        if let Some(PartitionTally { count, partition }) = self.taken_over.take() {
            tracing::info!(count, %partition, "taking over partitions whose primary does not respond");
        }
        for (why, PartitionTally { count, partition }) in std::mem::take(&mut self.aborted_moves) {
            tracing::warn!(count, %partition, why, "partition moves were aborted and will be retried");
        }
    }
}

#[cfg(test)]
mod tests {
    use ringway_topology::Epoch;

    use super::*;

    #[test]
    fn operator_log_counts_events_of_many_partitions_in_one_line() {
        let mut log = OperatorLog::default();
        for partition in [7, 3, 9].map(Partition) {
            log.record(&Event::Takeover { partition, epoch: Epoch(2) });
        }
        assert_eq!(log.taken_over, Some(PartitionTally { count: 3, partition: Partition(7) }));
        for reason in 0..100 {
            log.count_aborted_move(Partition(reason), &format!("reason {reason:02}"));
        }
        log.count_aborted_move(Partition(1), "reason 03");
        assert_eq!(log.aborted_moves.len(), REASONS_MAX + 1);
        assert_eq!(log.aborted_moves[OTHER_REASONS].count, 84);
        assert_eq!(log.aborted_moves["reason 03"], PartitionTally { count: 2, partition: Partition(3) });
        assert_eq!(log.aborted_moves.values().map(|many| many.count).sum::<u64>(), 101);
        log.write();
        assert!(log.taken_over.is_none() && log.aborted_moves.is_empty());
    }
}
