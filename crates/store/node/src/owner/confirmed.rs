//! Proves for many partitions at once that this node has every acknowledged write, as a `confirmed` read does for one
//! key.

use std::collections::BTreeMap;

use ringway_ownership::{Admission, Ownership, Position};
use ringway_topology::{Epoch, Partition};
use tokio::sync::oneshot;

use super::OwnerHandle;
use super::engine::{EngineRequest, ReadCheck};

/// Largest number of confirmations that wait at a time. They share the engine's bounds with the reads of clients.
const CONFIRMATIONS_MAX: usize = 1_024;

/// A partition that this node leads as far as it knows.
struct LedPartition {
    partition: Partition,
    epoch: Epoch,
    applied: Position,
}

impl OwnerHandle {
    /// Those of `partitions` for which a quorum confirms that this node is the primary, each with a log position. Data
    /// at or after that position has every write that was acknowledged before this call.
    ///
    /// *Cost*: one round trip for each 1,024 partitions, or the time of a lease if no quorum responds.
    pub async fn confirmed_positions(&self, partitions: &[Partition]) -> BTreeMap<Partition, Position> {
        let mut confirmed = BTreeMap::new();
        for batch in partitions.chunks(CONFIRMATIONS_MAX) {
            let batch = batch.to_vec();
            // The positions are read first, so that the confirmations cover that moment.
            let led = self.query(move |ownership, _| {
                batch.into_iter().filter_map(|partition| led(ownership, partition)).collect::<Vec<_>>()
            });
            let mut waiting = Vec::new();
            for LedPartition { partition, epoch, applied } in led.await.unwrap_or_default() {
                let (reply, response) = oneshot::channel();
                let request = EngineRequest::Admit { check: ReadCheck::Confirm, partition, epoch, reply };
                if self.requests.send(request).await.is_ok() {
                    waiting.push((partition, applied, response));
                }
            }
            for (partition, applied, response) in waiting {
                if response.await == Ok(Admission::Serve) {
                    confirmed.insert(partition, applied);
                }
            }
        }
        confirmed
    }
}

fn led(ownership: &Ownership, partition: Partition) -> Option<LedPartition> {
    let epoch = ownership.claim(partition)?.epoch;
    if ownership.admit_confirmed_read(partition, epoch) != Admission::Serve {
        return None;
    }
    Some(LedPartition { partition, epoch, applied: ownership.visible(partition)?.at_least })
}
