//! Publishes maps, and the desired placement for this node's ownership engine.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ringway_gossip::{Gossip, MemberView, State};
use ringway_topology::map::ClaimTable;
use ringway_topology::{Health, Map, NodeEntry, NodeId, Owner, Phase, RingNames};

use super::{CLAIM_GAP, Claimed, DESIRED_STABLE, HEALTH_GAP, ORDERED_STABLE, Plane};
use crate::desired::DesiredOwners;
use crate::directory::Directory;
use crate::view::PlaneEvent;

impl Plane {
    /// Publishes what is due: a complete map after the records have been stable, else a map with only the changed
    /// claims or health. After the map, publishes the desired placement.
    pub(super) fn publish(&mut self, now: Duration) {
        if let Some(claimed) = &mut self.claimed {
            claimed.claims.expire_hints(now);
            if claimed.absence_due.take_if(|due| *due <= now).is_some() {
                self.review_absences(now);
            }
        }
        if self.rebuild.take_due(now) {
            self.build_map(now);
        } else {
            self.patch_claims(now);
            if self.health_due().is_some_and(|due| due <= now) {
                self.refresh_health(now);
            }
        }
        self.update_desired_placement(now);
    }

    /// Runs the placement on the node records, and makes a complete map. The map shows the placement in `derived`
    /// ownership, and the claims in `claimed` ownership.
    pub(super) fn build_map(&mut self, now: Duration) {
        let health =
            self.health.node_health(now, &self.gossip, self.directory.nodes().map(|record| &record.id));
        let nodes: Vec<NodeEntry> = self
            .directory
            .nodes()
            .filter(|record| !self.is_ended(record))
            .map(|record| {
                let (phase, weight) = self.directory.effective_phase_and_weight(record);
                NodeEntry {
                    id: record.id.clone(),
                    zone: record.zone.clone(),
                    weight,
                    store: record.store,
                    data: record.data,
                    peer: record.peer,
                    phase,
                    health: health.get(&record.id).copied().unwrap_or(Health::Unknown),
                    multiplexes: self.directory.multiplexes(record.id.as_str()),
                }
            })
            .collect();
        self.note_absences(now, &health);
        let claims = if self.claimed.is_some() {
            self.update_desired_owners(now, &nodes);
            self.assess_changes();
            self.claim_table(&nodes)
        } else {
            // Gossip carries addresses and no ring names.
            self.placement_runner.derived(&nodes, &RingNames::new())
        };
        self.report_held_back();
        let map = Map::new(Arc::clone(&self.effective_settings), nodes, claims);
        self.stats.placements = self.placement_runner.placements();
        self.health_refreshed(now);
        self.publish_if_changed(map);
    }

    fn claim_table(&mut self, nodes: &[NodeEntry]) -> Arc<ClaimTable> {
        let table = match &mut self.claimed {
            Some(claimed) => claimed.claims.table(&self.effective_settings, nodes),
            None => ClaimTable::unowned(&self.effective_settings),
        };
        Arc::new(table)
    }

    /// Publishes a map with the changed claims, at most every [`CLAIM_GAP`].
    fn patch_claims(&mut self, now: Duration) {
        let Some(claimed) = &mut self.claimed else { return };
        if !claimed.claims.has_changes() || now < claimed.map_not_before {
            return;
        }
        claimed.map_not_before = now + CLAIM_GAP;
        self.assess_changes();
        let Some(claimed) = &mut self.claimed else { return };
        let rows = claimed.claims.take_changes(self.map.nodes());
        self.report_held_back();
        let map = self
            .map
            .with_claims(rows.iter().map(|row| (row.partition, row.epoch, row.owners.as_slice())))
            .with_missing_owners(rows.iter().map(|row| (row.partition, row.missing)));
        self.publish_if_changed(map);
    }

    /// Publishes a map with the present health and protocols of the nodes.
    fn refresh_health(&mut self, now: Duration) {
        // Include the nodes of the directory that were removed from the map. Otherwise the start of their absence
        // would be lost, which matters if they are ordered back.
        let health =
            self.health.node_health(now, &self.gossip, self.directory.nodes().map(|record| &record.id));
        let map = self.map.with_health(|node| health.get(&node.id).copied().unwrap_or(node.health));
        let map = map.with_multiplexing(|id| self.directory.multiplexes(id.as_str()));
        self.note_absences(now, &health);
        self.review_absences(now);
        self.health_refreshed(now);
        self.publish_if_changed(map);
    }

    /// When the health in the map has to be refreshed: after a change, or when a node has been unseen for too long.
    pub(super) fn health_due(&self) -> Option<Duration> {
        let changed = self.is_health_stale.then_some(self.health_not_before);
        [changed, self.health.due()].into_iter().flatten().min()
    }

    fn health_refreshed(&mut self, now: Duration) {
        self.is_health_stale = false;
        self.health_not_before = now + HEALTH_GAP;
    }

    /// Publishes a map unless it equals the previous one.
    fn publish_if_changed(&mut self, map: Map) {
        if map.digest() == self.map.digest() && map.nodes() == self.map.nodes() {
            return;
        }
        self.map = Arc::new(map);
        self.unpublished = Some(Arc::clone(&self.map));
        self.view_changed = true;
    }
}

// The desired placement.
impl Plane {
    /// Records which nodes are away, and when the next one will have been away for too long.
    fn note_absences(&mut self, now: Duration, health: &BTreeMap<NodeId, Health>) {
        if let Some(Claimed { absences, absence_due, .. }) = &mut self.claimed {
            absences.update(now, health);
            *absence_due = absences.due(now);
        }
    }

    /// Updates the nodes for which others stand in. Schedules the placement when the set of nodes to replace has
    /// changed: a node is back, or has been away for too long.
    fn review_absences(&mut self, now: Duration) {
        let Some(Claimed { absences, absence_due, replaced, desired_placement, claims, .. }) =
            &mut self.claimed
        else {
            return;
        };
        *absence_due = absences.due(now);
        if let Some(desired_placement) = desired_placement {
            desired_placement.set_away(absences.away(now), claims.all());
        }
        let to_replace = absences.nodes_to_replace(
            now,
            participants(self.map.nodes()),
            usize::from(self.effective_settings.replicas),
        );
        if to_replace != *replaced {
            self.rebuild.note_change(now);
        }
    }

    /// Updates the desired owners from the nodes that take part.
    fn update_desired_owners(&mut self, now: Duration, nodes: &[NodeEntry]) {
        let Some(Claimed { absences, replaced, desired_placement, orders, .. }) = &mut self.claimed else {
            return;
        };
        let to_replace = absences.nodes_to_replace(
            now,
            participants(nodes),
            usize::from(self.effective_settings.replicas),
        );
        self.placement_runner.update(nodes, &RingNames::new(), |id| to_replace.contains(id));
        if let (Some(desired_placement), Some(placement)) =
            (desired_placement, self.placement_runner.placement())
        {
            let store = |id: &NodeId| self.directory.node(id).map(|record| record.store);
            let is_ordered = orders.as_ref().is_some_and(|orders| !self.directory.orders().eq(orders));
            if is_ordered || orders.is_none() {
                *orders = Some(self.directory.orders().cloned().collect());
            }
            let stable = if is_ordered { ORDERED_STABLE } else { DESIRED_STABLE };
            desired_placement.set_desired(now, DesiredOwners::of(placement, store), stable);
        }
        let previous = std::mem::replace(replaced, to_replace);
        let newly_replaced: Vec<NodeId> = replaced.difference(&previous).cloned().collect();
        for id in newly_replaced {
            self.emit(PlaneEvent::Replaced { id });
        }
    }

    /// Compares the changed claims with the desired placement.
    fn assess_changes(&mut self) {
        if let Some(Claimed { claims, desired_placement: Some(desired_placement), .. }) = &mut self.claimed {
            claims.changed().for_each(|claim| desired_placement.assess(claim));
        }
    }

    /// Prepares the desired placement for the ownership engine, if it changed.
    fn update_desired_placement(&mut self, now: Duration) {
        let Some(Claimed { claims, desired_placement: Some(desired_placement), unpolled_desired, .. }) =
            &mut self.claimed
        else {
            return;
        };
        self.stats.desires += u64::from(desired_placement.settle(now, claims.all()));
        if desired_placement.due().is_none_or(|due| due > now) {
            return;
        }
        if desired_placement.is_eligible_stale {
            desired_placement.set_eligible(
                eligible(&self.gossip, &self.directory),
                impaired(&self.gossip, &self.directory),
            );
        }
        if let Some(desired) = desired_placement.poll_update(now) {
            *unpolled_desired = Some(desired);
            self.view_changed = true;
        }
    }
}

fn participants(nodes: &[NodeEntry]) -> impl Iterator<Item = &NodeId> {
    nodes.iter().filter(|node| node.phase == Phase::Active).map(|node| &node.id)
}

/// The owners that have reported a full, slow or failing disk.
fn impaired(gossip: &Gossip, directory: &Directory) -> BTreeSet<Owner> {
    let owner = |member: MemberView<'_>| {
        let record = directory.node(&NodeId::new(member.id).ok()?)?;
        directory.impairment(&record.id, member.generation)?;
        Some(Owner { node: record.id.clone(), store: record.store })
    };
    gossip.members().filter_map(owner).collect()
}

/// The owners that can take part in moves: alive, ready in their current generation, and with a known store.
fn eligible(gossip: &Gossip, directory: &Directory) -> BTreeSet<Owner> {
    let ready_members = gossip.members().filter(|member| {
        member.state == State::Alive
            && directory.member(member.id, member.generation).is_some_and(|record| record.ready)
    });
    let owners = ready_members.filter_map(|member| {
        let record = directory.node(&NodeId::new(member.id).ok()?)?;
        Some(Owner { node: record.id.clone(), store: record.store })
    });
    owners.collect()
}
