//! The state that all steps of a mover share.

use std::collections::BTreeSet;
use std::time::Duration;

use ringway_topology::{Partition, StoreId};

use crate::io::{Io, Output};
use crate::ledger::{Claim, Ledger, Transit};
use crate::message::Problem;
use crate::open_requests::OpenRequests;
use crate::options::Options;

/// What gossip says about a pool. It may be outdated.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PoolView {
    /// The stores that are not gone, also drained and dead ones.
    pub members: BTreeSet<StoreId>,
    /// The stores that were evicted, or have left [empty](crate::StoreMover::is_empty). They never return.
    pub gone: BTreeSet<StoreId>,
    /// The desired owner of each partition.
    pub desired: Vec<StoreId>,
    /// An operator has paused all moves.
    pub is_paused: bool,
}

#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) me: StoreId,
    pub(crate) options: Options,
    pub(crate) view: PoolView,
    pub(crate) ledger: Ledger,
    pub(crate) open: OpenRequests,
    pub(crate) io: Io,
    /// The result of the last periodic check of the marker.
    pub(crate) marker: Result<(), Problem>,
    /// From this time on, the store applies no write of an earlier process.
    pub(crate) quiet_at: Duration,
    /// The partitions that have become [`Transit::Taken`] or [`Transit::Abandoned`], by the time of their cleanup.
    pub(crate) leftovers: BTreeSet<(Duration, Partition)>,
}

impl Context {
    pub(crate) fn owns(&self, partition: Partition) -> bool {
        self.ledger.owns(self.me, partition)
    }

    pub(crate) fn desired_owner(&self, partition: Partition) -> Option<StoreId> {
        self.view.desired.get(partition.0 as usize).copied()
    }

    pub(crate) fn is_gone(&self, store: StoreId) -> bool {
        self.view.gone.contains(&store)
    }

    /// Whether a listing of the store shows all that the store will have, apart from open requests.
    pub(crate) fn may_list(&mut self) -> bool {
        self.io.is_due(self.quiet_at) && self.marker.is_ok()
    }

    pub(crate) fn set_transit(&mut self, partition: Partition, transit: Transit) {
        self.ledger.transits.insert(partition, transit);
        self.io.note_change(partition);
        self.plan_cleanup(partition, transit);
    }

    pub(crate) fn plan_cleanup(&mut self, partition: Partition, transit: Transit) {
        let delay = match transit {
            Transit::Taken { target, .. } if self.is_gone(target) => Duration::ZERO,
            Transit::Taken { .. } => self.options.cleanup_delay,
            Transit::Abandoned => Duration::ZERO,
            Transit::Arriving { .. } | Transit::Given { .. } => return,
        };
        self.leftovers.insert((self.io.now + delay, partition));
    }

    /// No delay helps a gone target, and an heir may wait for the cleanup.
    pub(crate) fn hasten_cleanup_for_gone_targets(&mut self) {
        for (at, partition) in std::mem::take(&mut self.leftovers) {
            let is_orphaned = matches!(self.ledger.transits[&partition], Transit::Taken { target, .. } if self.is_gone(target));
            self.leftovers.insert((if is_orphaned { self.io.now } else { at }, partition));
        }
    }

    pub(crate) fn end_transit(&mut self, partition: Partition) {
        self.ledger.transits.remove(&partition);
        self.io.note_change(partition);
    }

    /// Stores and publishes claims of the own store.
    pub(crate) fn take_partitions(&mut self, claims: Vec<(Partition, Claim)>) {
        for &(partition, claim) in &claims {
            assert_eq!(claim.owner, self.me, "a companion takes only its own claims");
            self.ledger.claims.insert(partition, claim);
            self.end_transit(partition);
        }
        self.io.push(Output::Publish(claims));
    }

    /// Takes the claims that are newer than the known ones. A newer claim of a given partition shows that its target has it.
    pub(crate) fn learn(&mut self, claims: &[(Partition, Claim)]) {
        for &(partition, claim) in claims {
            if self.ledger.claims.get(&partition).is_some_and(|known| known.epoch >= claim.epoch) {
                continue;
            }
            self.ledger.claims.insert(partition, claim);
            if let Some(&Transit::Given { target, move_id, .. }) = self.ledger.transits.get(&partition) {
                self.set_transit(partition, Transit::Taken { target, move_id });
            }
        }
        self.io.push(Output::Wake);
    }
}
