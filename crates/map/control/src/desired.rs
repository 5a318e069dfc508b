//! The desired owners of the partitions that this node leads, for its ownership engine.
//!
//! The desired owners follow from the placement of the nodes that take part. A node takes part if its effective phase
//! is active and it has not been away for longer than `replace_after`. Every node computes them by itself. Only the
//! primary of a partition acts on them, so a short disagreement does no harm. A change takes effect after it has been
//! stable for [`DESIRED_STABLE`](crate::plane::DESIRED_STABLE), so a node that comes and goes moves nothing. An order
//! of an operator takes effect sooner.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ringway_topology::{Health, NodeId, NodeIndex, Owner, Partition, Placement, StoreId};

use crate::ownership::{Claim, Wishes};
use crate::plane::STAND_IN_AFTER;
use crate::stand_in::stand_ins;

/// Shortest time between two updates of the desired placement for the ownership engine. Changes in between are merged.
pub(crate) const WISHES_GAP: Duration = Duration::from_millis(20);
/// With thousands of pending moves, the gap is this long for each one. An update copies and compares all of them, and
/// would otherwise take the CPU time that a slow node needs for the moves.
const WISHES_GAP_PER_MOVE: Duration = Duration::from_micros(40);

/// The desired owners of every partition at one moment.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct DesiredOwners {
    owners: Vec<Owner>,
    rows: Vec<NodeIndex>,
    row_len: usize,
}

impl DesiredOwners {
    /// The desired owners by a placement. `store` returns the store of a node.
    pub(crate) fn of(placement: &Placement, store: impl Fn(&NodeId) -> Option<StoreId>) -> Self {
        let nodes = placement.membership().nodes();
        // A node of the placement has a record, and so a store.
        let owner = |id: &NodeId| Owner { node: id.clone(), store: store(id).unwrap_or(StoreId(0)) };
        Self {
            owners: nodes.iter().map(|node| owner(&node.id)).collect(),
            rows: placement.rows().flatten().copied().collect(),
            row_len: placement.owners(Partition(0)).len(),
        }
    }

    fn owners(&self, partition: Partition) -> impl ExactSizeIterator<Item = &Owner> {
        let start = partition.0 as usize * self.row_len;
        let row = self.rows.get(start..start + self.row_len).unwrap_or_default();
        row.iter().map(|node| &self.owners[usize::from(node.0)])
    }

    /// Returns the desired owners if the claim has another primary or another set of owners, else `None`. A different
    /// order of the replicas is ignored, because it is not worth a new epoch. A placement without nodes is ignored too.
    fn owners_for_move(&self, claim: &Claim) -> Option<Arc<[Owner]>> {
        let desired = self.owners(claim.partition);
        let has_desired_owners = desired.len() == claim.owners.len()
            && desired.enumerate().all(|(rank, owner)| match rank {
                0 => claim.primary() == Some(owner),
                _ => claim.names(owner),
            });
        if has_desired_owners || self.row_len == 0 {
            return None;
        }
        Some(self.owners(claim.partition).cloned().collect())
    }
}

impl DesiredOwners {
    /// `desired`, with substitutes for the nodes that are away.
    fn with_stand_ins(&self, claim: &Claim, desired: Arc<[Owner]>, away: &BTreeSet<NodeId>) -> Arc<[Owner]> {
        if away.is_empty() {
            return desired;
        }
        let current_ids: Vec<&NodeId> = claim.owners.iter().map(|owner| &owner.node).collect();
        let desired_ids: Vec<&NodeId> = desired.iter().map(|owner| &owner.node).collect();
        let nodes = self.owners.iter().map(|owner| &owner.node);
        let Some(substituted_ids) =
            stand_ins(claim.partition, &current_ids, &desired_ids, nodes, |id| away.contains(id))
        else {
            return desired;
        };
        let owner = |id: &NodeId| self.owners.iter().find(|owner| owner.node == *id).cloned();
        substituted_ids.into_iter().filter_map(owner).collect()
    }
}

/// The desired placement in preparation, and when to pass it to the ownership engine.
#[derive(Debug)]
pub(crate) struct DesiredPlacementTracker {
    me: Owner,
    /// The desired owners that are in effect.
    desired: Option<DesiredOwners>,
    /// Newer desired owners, and when they take effect unless they change again.
    pending: Option<(Duration, DesiredOwners)>,
    /// The desired owners of each led partition whose owners should change.
    partitions_to_move: BTreeMap<Partition, Arc<[Owner]>>,
    eligible: BTreeSet<Owner>,
    /// Owners with a full, slow or failing disk.
    impaired: BTreeSet<Owner>,
    /// Nodes that have been away for so long that other nodes stand in for them.
    away: BTreeSet<NodeId>,
    /// Whether the set of eligible owners is outdated and has to be computed again.
    pub(crate) is_eligible_stale: bool,
    is_paused: bool,
    is_stopping: bool,
    is_stale: bool,
    next_update_at: Duration,
}

impl DesiredPlacementTracker {
    pub(crate) fn new(me: Owner) -> Self {
        Self {
            me,
            desired: None,
            pending: None,
            partitions_to_move: BTreeMap::new(),
            eligible: BTreeSet::new(),
            impaired: BTreeSet::new(),
            away: BTreeSet::new(),
            is_eligible_stale: true,
            is_paused: false,
            is_stopping: false,
            is_stale: false,
            next_update_at: Duration::ZERO,
        }
    }

    /// Sets the desired owners that follow from the present records. They take effect after they have been stable for
    /// this time.
    pub(crate) fn set_desired(&mut self, now: Duration, desired: DesiredOwners, stable: Duration) {
        if self.desired.as_ref() == Some(&desired) {
            self.pending = None;
        } else if self.pending.as_ref().is_none_or(|(_, pending)| *pending != desired) {
            self.pending = Some((now + stable, desired));
        }
    }

    /// When [`Self::settle`] has something to do.
    pub(crate) fn settle_due(&self) -> Option<Duration> {
        self.pending.as_ref().map(|(due, _)| *due)
    }

    /// Puts desired owners into effect that have been stable for long enough. Returns whether there were any.
    pub(crate) fn settle<'a>(&mut self, now: Duration, claims: impl Iterator<Item = &'a Arc<Claim>>) -> bool {
        if self.settle_due().is_none_or(|due| due > now) {
            return false;
        }
        self.desired = self.pending.take().map(|(_, desired)| desired);
        self.assess_all(claims);
        true
    }

    fn assess_all<'a>(&mut self, claims: impl Iterator<Item = &'a Arc<Claim>>) {
        self.partitions_to_move.clear();
        self.is_stale = true;
        claims.for_each(|claim| self.assess(claim));
    }

    /// Sets the nodes for which other nodes stand in, because they have been away for so long.
    pub(crate) fn set_away<'a>(
        &mut self,
        away: BTreeSet<NodeId>,
        claims: impl Iterator<Item = &'a Arc<Claim>>,
    ) {
        if self.away != away {
            self.away = away;
            self.assess_all(claims);
        }
    }

    /// Compares a partition's latest claim with the desired owners.
    pub(crate) fn assess(&mut self, claim: &Claim) {
        let is_primary = claim.primary() == Some(&self.me);
        let owners = self.desired.as_ref().filter(|_| is_primary).and_then(|desired| {
            let owners = desired.owners_for_move(claim)?;
            Some(desired.with_stand_ins(claim, owners, &self.away))
        });
        self.is_stale |= match owners {
            Some(owners) => {
                let changed = self.partitions_to_move.get(&claim.partition) != Some(&owners);
                self.partitions_to_move.insert(claim.partition, owners);
                changed
            }
            None => self.partitions_to_move.remove(&claim.partition).is_some(),
        };
    }

    /// Sets the owners that may take part in moves, and those that should lead no partition.
    pub(crate) fn set_eligible(&mut self, eligible: BTreeSet<Owner>, impaired: BTreeSet<Owner>) {
        self.is_eligible_stale = false;
        self.is_stale |= self.eligible != eligible || self.impaired != impaired;
        (self.eligible, self.impaired) = (eligible, impaired);
    }

    /// Sets whether an operator has paused moves.
    pub(crate) fn set_paused(&mut self, is_paused: bool) {
        self.is_stale |= std::mem::replace(&mut self.is_paused, is_paused) != is_paused;
    }

    /// Records that this node is stopping.
    pub(crate) fn stop(&mut self) {
        self.is_stale |= !std::mem::replace(&mut self.is_stopping, true);
    }

    /// The number of led partitions whose owners should change.
    pub(crate) fn partitions_to_move(&self) -> usize {
        self.partitions_to_move.len()
    }

    /// When [`Self::poll_update`] may return an update. The eligible owners have to be computed before.
    pub(crate) fn due(&self) -> Option<Duration> {
        (self.is_stale || self.is_eligible_stale).then_some(self.next_update_at)
    }

    /// The desired placement for the ownership engine, if it changed and the minimum interval is over.
    pub(crate) fn poll_update(&mut self, now: Duration) -> Option<Arc<Wishes>> {
        if now < self.next_update_at {
            return None;
        }
        self.next_update_at =
            now + WISHES_GAP.max(WISHES_GAP_PER_MOVE * self.partitions_to_move.len() as u32);
        std::mem::take(&mut self.is_stale).then(|| {
            Arc::new(Wishes {
                owners: self.partitions_to_move.clone(),
                eligible: self.eligible.clone(),
                impaired: self.impaired.clone(),
                paused: self.is_paused,
                stopping: self.is_stopping,
            })
        })
    }
}

/// Since when each absent node has been away.
#[derive(Debug)]
pub(crate) struct Absences {
    replace_after: Duration,
    since: BTreeMap<NodeId, Duration>,
}

impl Absences {
    pub(crate) fn new(replace_after: Duration) -> Self {
        Self { replace_after, since: BTreeMap::new() }
    }

    /// Records which nodes are away. A suspected node counts as present; one that left or was never seen counts as
    /// away.
    pub(crate) fn update(&mut self, now: Duration, health: &BTreeMap<NodeId, Health>) {
        self.since.retain(|id, _| health.contains_key(id));
        for (id, health) in health {
            match health {
                Health::Alive | Health::Suspect => {
                    self.since.remove(id);
                }
                Health::Dead | Health::Left | Health::Unknown => {
                    self.since.entry(id.clone()).or_insert(now);
                }
            }
        }
    }

    /// When the next absent node will have been away for so long that other nodes must stand in for it or replace it.
    pub(crate) fn due(&self, now: Duration) -> Option<Duration> {
        let deadlines =
            self.since.values().flat_map(|since| [*since + STAND_IN_AFTER, *since + self.replace_after]);
        deadlines.filter(|due| *due > now).min()
    }

    /// The nodes for which others stand in.
    pub(crate) fn away(&self, now: Duration) -> BTreeSet<NodeId> {
        let away = self.since.iter().filter(|(_, since)| **since + STAND_IN_AFTER <= now);
        away.map(|(id, _)| id.clone()).collect()
    }

    /// The nodes to replace, among those that take part.
    ///
    /// Empty in two cases: more than half of the nodes would have to be replaced, so this node is probably cut off
    /// itself; or too few nodes would remain to hold every replica, so copies could not be made.
    pub(crate) fn nodes_to_replace<'a>(
        &self,
        now: Duration,
        participants: impl Iterator<Item = &'a NodeId>,
        replicas: usize,
    ) -> BTreeSet<NodeId> {
        let mut count = 0;
        let must_be_replaced =
            |id: &NodeId| self.since.get(id).is_some_and(|since| *since + self.replace_after <= now);
        let nodes_to_replace: BTreeSet<NodeId> =
            participants.inspect(|_| count += 1).filter(|id| must_be_replaced(id)).cloned().collect();
        let remaining = count - nodes_to_replace.len();
        if nodes_to_replace.len() > count / 2 || remaining < replicas {
            BTreeSet::new()
        } else {
            nodes_to_replace
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(n: u32) -> NodeId {
        NodeId::new(&format!("n{n}")).unwrap()
    }

    fn health(states: &[Health]) -> BTreeMap<NodeId, Health> {
        (1..).map(id).zip(states.iter().copied()).collect()
    }

    #[test]
    fn absent_node_is_replaced_after_a_timeout_if_enough_nodes_remain() {
        use Health::{Alive, Dead, Left, Suspect, Unknown};
        let at = Duration::from_secs;
        let mut absences = Absences::new(at(600));
        absences.update(at(0), &health(&[Alive, Suspect, Dead, Alive, Alive]));
        absences.update(at(10), &health(&[Alive, Suspect, Dead, Left, Alive]));
        let nodes_to_replace = |absences: &Absences, now, nodes: u32, replicas| {
            let nodes: Vec<NodeId> = (1..=nodes).map(id).collect();
            absences.nodes_to_replace(now, nodes.iter(), replicas).into_iter().collect::<Vec<_>>()
        };
        assert_eq!(nodes_to_replace(&absences, at(599), 5, 3), vec![]);
        assert_eq!((absences.due(at(20)), absences.due(at(35))), (Some(at(30)), Some(at(40))));
        assert_eq!((absences.away(at(29)), absences.away(at(30))), (BTreeSet::new(), [id(3)].into()));
        assert_eq!(absences.due(at(599)), Some(at(600)));
        assert_eq!(nodes_to_replace(&absences, at(600), 5, 3), vec![id(3)]);
        assert_eq!(absences.due(at(600)), Some(at(610)));
        assert_eq!(nodes_to_replace(&absences, at(610), 5, 3), vec![id(3), id(4)]);
        assert_eq!(nodes_to_replace(&absences, at(610), 5, 4), vec![], "too few would stay");
        assert_eq!(absences.due(at(610)), None);

        absences.update(at(620), &health(&[Unknown, Suspect, Dead, Left, Alive]));
        assert_eq!(nodes_to_replace(&absences, at(2_000), 5, 1), vec![], "more than half are away");
        absences.update(at(2_000), &health(&[Alive, Alive, Alive, Left, Alive]));
        assert_eq!(nodes_to_replace(&absences, at(2_000), 5, 3), vec![id(4)], "n3 is back");
        absences.update(at(2_000), &health(&[Alive, Alive, Alive]));
        let replaced = nodes_to_replace(&absences, at(9_000), 3, 1);
        assert_eq!(replaced, vec![], "a node that has no record any more is not replaced");
    }
}
