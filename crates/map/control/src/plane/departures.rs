//! Removes drained and evicted nodes from the map once they have been absent for long enough.
//!
//! A node record never expires. So a member publishes an [`EndedRecord`] for a node that was ordered to leave, owns
//! nothing, and has been absent for `forget_after`. Then every member leaves the node out of its map. Maps follow
//! from this record and from who is alive, so equal knowledge still gives equal maps. While the node's process runs
//! again, the node is back in the map. After a newer order it is back for good.

use std::collections::BTreeMap;
use std::time::Duration;

use ringway_gossip::State;
use ringway_topology::{NodeId, Owner};

use super::{Plane, PlaneOptions};
use crate::own::RecordUpdate;
use crate::records::{EndedRecord, NodeRecord, ORDER_KEY_PREFIX, OrderPhase, Record};

/// The pause before a node that still owns something is checked again.
const RETRY_GAP: Duration = Duration::from_secs(10);

/// The nodes that were ordered to leave and are not in the group.
#[derive(Debug)]
pub(super) struct Departures {
    forget_after: Duration,
    /// Since when each of these nodes has been out of the group, as far as this member knows.
    since: BTreeMap<NodeId, Duration>,
    /// Whether an order, a node record or the group has changed.
    pub(super) is_stale: bool,
    due: Option<Duration>,
}

impl Departures {
    pub(super) fn new(options: &PlaneOptions) -> Self {
        let forget_after = options.gossip.forget_after;
        Self { forget_after, since: BTreeMap::new(), is_stale: true, due: None }
    }

    pub(super) fn due(&self) -> Option<Duration> {
        self.due
    }
}

impl Plane {
    /// Whether the map leaves a node out: it was ordered to leave, is absent, and has an [`EndedRecord`].
    pub(super) fn is_ended(&self, record: &NodeRecord) -> bool {
        let Some(store) = self.directory.ended(&record.id) else { return false };
        let version = |key: String| self.gossip.record(&key).map(|record| record.version);
        let ended = version(EndedRecord::key(&record.id));
        let ordered = version(format!("{ORDER_KEY_PREFIX}{}", record.id));
        let is_present = || {
            let member = self.gossip.member(record.id.as_str());
            member.is_some_and(|member| matches!(member.state, State::Alive | State::Suspect))
        };
        store == record.store && self.was_ordered_to_leave(record) && ended >= ordered && !is_present()
    }

    fn was_ordered_to_leave(&self, record: &NodeRecord) -> bool {
        let order = self.directory.order(&record.id);
        order.is_some_and(|order| matches!(order.phase, OrderPhase::Leaving | OrderPhase::Evicted))
    }

    /// Processes a member that joined, left or was forgotten. If it has an [`EndedRecord`], the map may change.
    pub(super) fn note_departure(&mut self, now: Duration, id: &str, is_forgotten: bool) {
        let Some(id) = NodeId::new(id).ok().filter(|id| self.directory.order(id).is_some()) else { return };
        self.departures.is_stale = true;
        if self.directory.ended(&id).is_some() {
            self.rebuild.note_change(now);
        }
        if is_forgotten {
            // Gossip has already waited for the configured time.
            self.departures.since.insert(id, Duration::ZERO);
        }
    }

    /// Publishes an [`EndedRecord`] for each node that has been absent for long enough.
    pub(super) fn publish_ended_records(&mut self, now: Duration) {
        let is_due = self.departures.due.is_some_and(|due| due <= now);
        if !std::mem::take(&mut self.departures.is_stale) && !is_due {
            return;
        }
        let is_gone = |record: &&NodeRecord| {
            self.was_ordered_to_leave(record)
                && self.gossip.member(record.id.as_str()).is_none()
                && !self.is_ended(record)
        };
        let departed: Vec<Owner> = self
            .directory
            .nodes()
            .filter(is_gone)
            .map(|record| Owner { node: record.id.clone(), store: record.store })
            .collect();
        let mut previous = std::mem::take(&mut self.departures.since);
        self.departures.due = None;
        for owner in departed {
            let since = previous.remove(&owner.node).unwrap_or(now);
            let end = since + self.departures.forget_after;
            let still_owns = end <= now && self.is_claimed_by(&owner);
            if end <= now && !still_owns {
                self.publish_ended_record(now, owner);
                continue;
            }
            let due = if still_owns { now + RETRY_GAP } else { end };
            self.departures.due = Some(self.departures.due.map_or(due, |earlier| earlier.min(due)));
            self.departures.since.insert(owner.node, since);
        }
    }

    /// *Cost*: one pass over all claims.
    fn is_claimed_by(&self, owner: &Owner) -> bool {
        self.claimed.as_ref().is_some_and(|claimed| claimed.claims.all().any(|claim| claim.names(owner)))
    }

    fn publish_ended_record(&mut self, now: Duration, owner: Owner) {
        let order = self.gossip.record(&format!("{ORDER_KEY_PREFIX}{}", owner.node));
        let version = order.map_or(0, |order| order.version);
        let key = EndedRecord::key(&owner.node);
        let record = EndedRecord { node: owner.node, store: owner.store };
        // Every member publishes the same bytes. `gossip_record` reports a refusal.
        let _ = self.gossip_record(now, RecordUpdate { key, version, value: record.encode() });
    }
}
