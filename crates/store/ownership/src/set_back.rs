//! Detects an owner whose disk was set back: its log lacks entries that it has confirmed.
//!
//! A reply that reports a short log proves nothing by itself. The owner may have sent the reply before the confirmation,
//! and a message may be late by any time. Only the reply to a request that was sent after the confirmation is proof.
//! A reply does not name its request, but it names the epoch. So a primary that suspects an owner ends its term,
//! remembers what each owner has confirmed, and runs for the next epoch. A promise for that epoch and a reply at that
//! epoch are later than these confirmations.

use std::collections::BTreeMap;
use std::time::Duration;

use ringway_topology::{Owner, Partition};

use crate::event::Event;
use crate::node::Node;
use crate::owner_map::OwnerMap;
use crate::replica::Replica;
use crate::replication::LeaderTerm;
use crate::types::{Claim, Position};

/// How long an owner must have confirmed nothing before a short log makes it a suspect. The time only saves elections
/// after replies that were reordered. It never decides whether a disk was set back.
const SUSPECT_AFTER: Duration = Duration::from_secs(5);

/// Pause between two elections, and between two reports, because of one owner. Thousands of partitions notice a short
/// log together, and one proof is enough.
const SET_BACK_PAUSE: Duration = Duration::from_secs(5);

/// What a node keeps to detect disks that were set back.
#[derive(Debug, Default)]
pub(crate) struct SetBackDetector {
    /// The last committed seq that each owner has confirmed in the ended terms of this node.
    confirmed: BTreeMap<Partition, OwnerMap<u64>>,
    elections: OwnerThrottle,
    reports: OwnerThrottle,
}

/// Lets an action happen once per [`SET_BACK_PAUSE`] and owner.
#[derive(Debug, Default)]
struct OwnerThrottle(BTreeMap<Owner, Duration>);

impl OwnerThrottle {
    fn admits(&mut self, now: Duration, owner: &Owner) -> bool {
        let is_due = self.0.get(owner).is_none_or(|last| now >= *last + SET_BACK_PAUSE);
        if is_due {
            self.0.insert(owner.clone(), now);
        }
        is_due
    }
}

impl Replica {
    /// Processes a reply that contradicts a confirmation of the present term. Either the reply is late, or the owner
    /// has lost entries. An election tells which.
    pub(crate) fn suspect_set_back(&mut self, node: &mut Node, owner: &Owner, confirmed_at: Duration) {
        let is_suspect = node.now >= confirmed_at.max(node.awake_since) + SUSPECT_AFTER;
        if is_suspect && node.set_back.elections.admits(node.now, owner) {
            self.start_takeover(node);
        }
    }

    /// Reports the owner if its log, which ends at `last`, lacks entries that it confirmed in an earlier term. Returns
    /// whether it does. `last` must come from a reply at the present epoch, or a promise for the next one.
    pub(crate) fn report_if_set_back(&self, node: &mut Node, owner: &Owner, last: Position) -> bool {
        let confirmed = node.set_back.confirmed.get(&self.partition).and_then(|owners| owners.get(owner));
        let is_set_back = confirmed.is_some_and(|confirmed| last.seq < *confirmed);
        if is_set_back && node.set_back.reports.admits(node.now, owner) {
            node.event(Event::StoreSetBack { partition: self.partition, owner: owner.clone() });
        }
        is_set_back
    }

    /// Remembers what the owners have confirmed in a term that ends. Only committed entries count, because an election
    /// may replace the others.
    pub(crate) fn remember_confirmations(&self, node: &mut Node, term: &LeaderTerm) {
        let confirmed = node.set_back.confirmed.entry(self.partition).or_insert_with(OwnerMap::new);
        for (owner, progress) in term.progress.iter().filter(|(owner, _)| term.claim.names(owner)) {
            let earlier = confirmed.get(owner).copied().unwrap_or(0);
            confirmed.insert(owner.clone(), progress.matched.min(self.commit).max(earlier));
        }
    }

    /// Forgets the confirmations that need not hold under the claim that is about to be installed. A former owner
    /// deletes its data, and a forced claim may cut committed entries off. This node can rule both out only while it
    /// leads one epoch after the other.
    pub(crate) fn forget_outdated_confirmations(&self, node: &mut Node, next: &Claim) {
        if next.primary() != Some(node.me()) || next.epoch != self.next_epoch() {
            node.set_back.confirmed.remove(&self.partition);
        } else if let Some(confirmed) = node.set_back.confirmed.get_mut(&self.partition) {
            confirmed.retain(|owner| next.names(owner));
        }
    }
}
