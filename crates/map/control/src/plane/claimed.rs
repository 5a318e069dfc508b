//! `claimed` ownership: how the cluster forms, claims and hints, and orders of operators.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use ringway_topology::settings::CONTRACT_VERSION;
use ringway_topology::{ClusterUuid, Epoch, Health, NodeEntry, NodeId, Owner, PartitionCount, Placement};

use super::starts::Starts;
use super::{ClaimHint, ORDERED_STABLE, Plane, PlaneOptions, STRANGER_GAP};
use crate::bootstrap::{FIRST_EPOCH, NotFormed, first_claims, form};
use crate::claims::{ClaimReporter, ClaimTracker, HintRefusal, Learned};
use crate::desired::{Absences, DesiredPlacementTracker};
use crate::own::RecordUpdate;
use crate::ownership::{Claim, Wishes};
use crate::records::{
    BOOTSTRAP_KEY, Binding, BindingRecord, BootstrapRecord, Order, OrderPhase, Record, claim,
};
use crate::view::{FatalReason, PlaneEvent};

/// The state that a member has in `claimed` ownership only.
#[derive(Debug)]
pub(super) struct Claimed {
    pub(super) formation: Formation,
    pub(super) claims: ClaimTracker,
    /// The number of held back partitions at the last check.
    held_back: usize,
    pub(super) starts: Starts,
    /// The desired placement in preparation; `None` at a router, which has no ownership engine.
    pub(super) desired_placement: Option<DesiredPlacementTracker>,
    /// The orders from which the desired placement was computed last; `None` before the first time.
    pub(super) orders: Option<Vec<Order>>,
    pub(super) unpolled_desired: Option<Arc<Wishes>>,
    pub(super) absences: Absences,
    pub(super) absence_due: Option<Duration>,
    /// Nodes that the desired placement leaves out, because they have been away for too long.
    pub(super) replaced: BTreeSet<NodeId>,
    /// The earliest time for the next map that changes only claims.
    pub(super) map_not_before: Duration,
}

/// The progress of forming the cluster.
#[derive(Debug)]
pub(super) struct Formation {
    /// The bootstrap list that this node's store has accepted.
    binding: Option<Binding>,
    /// The cluster to which this member's data directory belongs.
    own_cluster: Option<ClusterUuid>,
    /// The bootstrap record that this member follows. It never changes.
    pub(super) record: Option<BootstrapRecord>,
    /// Why the cluster has not formed, as of the last attempt.
    not_formed: Option<NotFormed>,
    /// Whether bindings have changed since the last attempt.
    is_stale: bool,
    /// Whether this node's binding has to be published: for the first time, or again because the cluster has formed.
    is_binding_unpublished: bool,
    /// The other cluster that was reported last, and when.
    last_foreign_cluster: Option<(ClusterUuid, Duration)>,
}

impl Claimed {
    pub(super) fn new(options: &PlaneOptions, partitions: PartitionCount) -> Self {
        let local = options.local.as_ref();
        let me = local.map(|record| Owner { node: record.id.clone(), store: record.store });
        Self {
            formation: Formation {
                binding: options.binding.clone(),
                own_cluster: options.cluster_uuid,
                record: None,
                not_formed: None,
                is_stale: true,
                is_binding_unpublished: options.binding.is_some(),
                last_foreign_cluster: None,
            },
            claims: ClaimTracker::new(partitions.get(), me.clone()),
            held_back: 0,
            starts: Starts::new(me.clone(), &options.starts),
            desired_placement: me.map(DesiredPlacementTracker::new),
            orders: None,
            unpolled_desired: None,
            absences: Absences::new(options.replace_after),
            absence_due: None,
            replaced: BTreeSet::new(),
            map_not_before: Duration::ZERO,
        }
    }

    /// When the next timer of `claimed` ownership is due; `None` before this member is ready.
    pub(super) fn due(&self, is_ready: bool) -> Option<Duration> {
        let hint_expiry = self.claims.next_hint_expiry();
        let map = self.claims.has_changes().then_some(self.map_not_before);
        let desired_placement = self
            .desired_placement
            .iter()
            .flat_map(|desired_placement| [desired_placement.due(), desired_placement.settle_due()]);
        let placement_due = desired_placement.flatten().min();
        [hint_expiry, map, placement_due, self.absence_due].into_iter().flatten().min().filter(|_| is_ready)
    }
}

impl Formation {
    /// Records that bindings have changed.
    pub(super) fn note_change(&mut self) {
        self.is_stale = true;
    }

    pub(super) fn cluster(&self) -> Option<ClusterUuid> {
        self.record.as_ref().map(|record| record.cluster)
    }

    /// Whether this node is one of the first nodes of a cluster that may not have formed yet.
    pub(super) fn is_founder(&self) -> bool {
        self.binding.is_some() && self.own_cluster.is_none()
    }

    /// What is missing before the cluster has formed; `None` once it has.
    pub(super) fn waits_for(&self) -> Option<String> {
        match (&self.record, &self.not_formed) {
            (Some(_), _) => None,
            (None, Some(reason)) => Some(reason.to_string()),
            (None, None) => Some("waiting for the cluster's bootstrap record".to_owned()),
        }
    }

    /// The difference between bindings that prevents the cluster from forming, if there is one.
    pub(super) fn difference(&self) -> Option<String> {
        let reason = self.not_formed.as_ref().filter(|_| self.record.is_none());
        reason.filter(|reason| matches!(reason, NotFormed::Differs { .. })).map(ToString::to_string)
    }
}

// Forming the cluster.
impl Plane {
    /// Publishes the bootstrap record once every node of the list has accepted the list, and this node's binding if
    /// it is unpublished. Returns whether it published either.
    pub(super) fn try_form(&mut self, now: Duration) -> bool {
        if self.must_not_publish() {
            return false;
        }
        let derived = self.derive_record();
        if let Some(record) = &derived {
            // Every node of the list derives the same bytes. `gossip_record` reports a refusal.
            let key = BOOTSTRAP_KEY.to_owned();
            let _ = self.gossip_record(now, RecordUpdate { key, version: 1, value: record.encode() });
        }
        let is_binding_published = self.publish_binding(now);
        derived.is_some() | is_binding_published
    }

    /// The bootstrap record that follows from the bindings, if they have changed and no record is known yet.
    fn derive_record(&mut self) -> Option<BootstrapRecord> {
        let formation = &mut self.claimed.as_mut()?.formation;
        if !std::mem::take(&mut formation.is_stale) || formation.record.is_some() {
            return None;
        }
        let own_binding = formation.binding.as_ref()?;
        let reason =
            match form(&self.settings, own_binding, formation.own_cluster, |id| self.directory.binding(id)) {
                Ok(record) => return Some(record),
                Err(reason) => reason,
            };
        if formation.not_formed.as_ref() != Some(&reason) {
            formation.not_formed = Some(reason.clone());
            self.is_gate_stale = true;
            if let NotFormed::Differs { node, difference } = reason {
                self.emit(PlaneEvent::BindingDiffers { node, difference });
            }
        }
        None
    }

    fn publish_binding(&mut self, now: Duration) -> bool {
        let Some(Claimed { formation, .. }) = &mut self.claimed else { return false };
        let Some(binding) =
            formation.binding.clone().filter(|_| std::mem::take(&mut formation.is_binding_unpublished))
        else {
            return false;
        };
        let formed = formation.cluster().or(formation.own_cluster);
        let record = BindingRecord { binding, formed };
        // `gossip_record` reports a refusal.
        let _ = self.publish_record(now, record.binding.key(), record.encode());
        true
    }

    /// Processes a received bootstrap record. This member follows the first valid one for good.
    pub(super) fn absorb_bootstrap(&mut self, now: Duration, value: &[u8]) {
        let Some(Claimed { formation, .. }) = &self.claimed else { return };
        let record = match BootstrapRecord::decode(value) {
            Ok(record) => record,
            Err(problem) => return self.refuse_record(BOOTSTRAP_KEY, problem),
        };
        if let Some(own_cluster) = formation.cluster() {
            if formation.record.as_ref() != Some(&record) {
                self.report_other_cluster(now, own_cluster, record.cluster, false);
            }
            return;
        }
        if let Some(ours) = formation.own_cluster.filter(|ours| *ours != record.cluster) {
            return self.fail(FatalReason::OtherCluster { ours, theirs: record.cluster });
        }
        let formed: Vec<NodeId> = record.nodes.iter().map(|founder| founder.node.clone()).collect();
        if let Some(Binding { list, .. }) = &formation.binding
            && formation.own_cluster.is_none()
            && *list != formed
        {
            let (accepted, cluster) = (list.clone(), record.cluster);
            return self.fail(FatalReason::BoundElsewhere { accepted, formed, cluster });
        }
        self.adopt_from_record(now, &record);
        match first_claims(&self.settings, CONTRACT_VERSION, &record) {
            Ok(claims) => self.follow_bootstrap_record(record, &claims),
            Err(reason) => self.fail(reason),
        }
    }

    fn follow_bootstrap_record(&mut self, record: BootstrapRecord, claims: &[Arc<Claim>]) {
        for claim in claims {
            self.learn(claim, ClaimReporter::Gossip);
        }
        let Some(Claimed { formation, .. }) = &mut self.claimed else { return };
        let cluster = record.cluster;
        self.gossip.pin_record(BOOTSTRAP_KEY, record.encode());
        formation.is_binding_unpublished = formation.binding.is_some();
        formation.record = Some(record);
        let was_known = formation.own_cluster == Some(cluster);
        self.is_gate_stale = true;
        self.view_changed = true;
        self.records_changed = true;
        if !was_known {
            self.emit(PlaneEvent::Formed(cluster));
        }
    }

    /// Processes the bootstrap record of a member of another cluster. Gossip has ignored the rest of the message that
    /// contained it.
    pub(super) fn handle_foreign_cluster(&mut self, now: Duration, value: &[u8], is_joining: bool) {
        let Some(own_cluster) = self.formed() else { return };
        match BootstrapRecord::decode(value) {
            Ok(record) => self.report_other_cluster(now, own_cluster, record.cluster, is_joining),
            Err(problem) => self.refuse_record(BOOTSTRAP_KEY, problem),
        }
    }

    /// Reports another cluster of the same name. This member stops for good if it is joining the other cluster
    /// (`is_joining`) or does not serve yet, because then it is about to join the wrong cluster. Otherwise it
    /// continues.
    fn report_other_cluster(
        &mut self,
        now: Duration,
        ours: ClusterUuid,
        theirs: ClusterUuid,
        is_joining: bool,
    ) {
        if ours != theirs && (is_joining || !self.readiness.is_ready()) {
            return self.fail(FatalReason::OtherCluster { ours, theirs });
        }
        let Some(Claimed { formation, .. }) = &mut self.claimed else { return };
        let is_reported = formation
            .last_foreign_cluster
            .is_some_and(|(last, at)| last == theirs && now < at + STRANGER_GAP);
        if !is_reported {
            formation.last_foreign_cluster = Some((theirs, now));
            self.emit(PlaneEvent::OtherCluster { theirs });
        }
    }
}

// Claims and hints.
impl Plane {
    pub(super) fn absorb_claim(&mut self, key: &str, version: u64, value: &[u8]) {
        let Some(partition) = claim::partition_of(key).filter(|_| self.claimed.is_some()) else { return };
        match claim::decode(partition, Epoch(version), value) {
            Ok(claim) => {
                let is_new = self.learn(&Arc::new(claim), ClaimReporter::Gossip);
                self.stats.claims_heard += u64::from(is_new);
            }
            Err(problem) => self.refuse_record(key, problem),
        }
    }

    /// Spreads a claim that this node's ownership engine decided or learned.
    pub(super) fn announce(&mut self, now: Duration, claim: &Arc<Claim>) {
        let is_new = self.learn(claim, ClaimReporter::Engine);
        self.stats.claims_announced += u64::from(is_new);
        let is_latest = self.claimed.as_ref().is_some_and(|claimed| {
            claimed.claims.known(claim.partition).is_some_and(|known| **known == **claim)
        });
        // Claims of the first epoch follow from the bootstrap record and are not gossiped.
        if !is_latest || claim.epoch <= FIRST_EPOCH || claim.owners.is_empty() {
            return;
        }
        let key = claim::key(claim.partition);
        if let Err(error) = self.gossip.set_record(now, &key, claim.epoch.0, claim::encode(claim)) {
            self.stats.records_refused += 1;
            self.emit(PlaneEvent::RecordNotSpread { key, error: error.to_string() });
        }
    }

    /// Processes a decided claim. Returns whether it is new.
    fn learn(&mut self, claim: &Arc<Claim>, source: ClaimReporter) -> bool {
        let Some(claimed) = &mut self.claimed else { return false };
        match claimed.claims.learn(claim, source) {
            Learned::New => {
                self.view_changed = true;
                return true;
            }
            Learned::Outdated => {}
            Learned::OutOfRange => self.stats.claims_out_of_range += 1,
            Learned::Conflict(known) => {
                self.stats.claim_conflicts += 1;
                self.emit(PlaneEvent::ClaimConflict {
                    known: describe_claim(&known),
                    other: describe_claim(claim),
                });
            }
        }
        false
    }

    /// Reports when the first claim is held back, and when no claim is held back any more. Must be called after map
    /// rows were computed.
    pub(super) fn report_held_back(&mut self) {
        let Some(Claimed { claims, held_back, .. }) = &mut self.claimed else { return };
        let count = claims.held_back_count();
        let previous = std::mem::replace(held_back, count);
        let event = match (previous, count) {
            (0, 1..) => claims.held_back().next().map(PlaneEvent::ClaimHeldBack),
            (1.., 0) => Some(PlaneEvent::NoClaimHeldBack),
            _ => None,
        };
        // Even if the map is unchanged, the view has changed.
        self.view_changed |= previous != count;
        if let Some(event) = event {
            self.emit(event);
        }
    }

    /// Processes a claim that came with a refusal.
    pub(super) fn follow_hint(&mut self, now: Duration, hint: &ClaimHint) {
        let Some(claimed) = &mut self.claimed else {
            self.stats.hints_refused += 1;
            return;
        };
        match claimed.claims.follow_hint(now, hint, self.map.nodes()) {
            Ok(()) => {
                self.stats.hints_followed += 1;
                self.view_changed = true;
            }
            Err(HintRefusal::Outdated | HintRefusal::Unknown) => self.stats.hints_refused += 1,
            Err(HintRefusal::OverLimit) => self.stats.hints_over_limit += 1,
        }
    }
}

// Orders of operators.
impl Plane {
    /// Spreads an operator's order, which replaces the previous record of its key.
    pub(super) fn spread_order(&mut self, now: Duration, key: String, value: Vec<u8>) {
        self.spread_order_in_steps(now, key, value, 1);
    }

    /// Like [`Self::spread_order`], but the version is the next multiple of `step`.
    pub(super) fn spread_order_in_steps(&mut self, now: Duration, key: String, value: Vec<u8>, step: u64) {
        if !self.readiness.is_ready() {
            let error = "this member is not ready, and may not know earlier admin commands".to_owned();
            return self.emit(PlaneEvent::RecordNotSpread { key, error });
        }
        let known = self.gossip.record(&key).map_or(0, |record| record.version);
        let version = (known / step).saturating_add(1).saturating_mul(step);
        // `gossip_record` reports a refusal.
        let _ = self.gossip_record(now, RecordUpdate { key, version, value });
    }

    pub(super) fn stop(&mut self, now: Duration) {
        self.is_stopping = true;
        if let Some(desired_placement) =
            self.claimed.as_mut().and_then(|claimed| claimed.desired_placement.as_mut())
        {
            desired_placement.stop();
        }
        self.view_changed = true;
        // `gossip_record` reports a refusal.
        let _ = self.publish_member_record(now);
    }

    /// Takes the drain of this node back if too few nodes would remain. A member checks a drain only against the orders
    /// that it knows. So two drains at the same moment, or on both sides of a cut network, are both accepted.
    ///
    /// If several nodes leave, the one with the greatest name stays. A companion takes no drain back, because its
    /// server may be under repair: see [`crate::servers::fall_back`].
    pub(super) fn withdraw_excess_drain(&mut self, now: Duration) {
        if crate::servers::is_group(&self.settings) {
            return;
        }
        let Some(order) = self.order_here().filter(|order| order.phase == OrderPhase::Leaving) else {
            return;
        };
        let phase_of = |id: &NodeId| self.directory.order(id).map_or(OrderPhase::Active, |order| order.phase);
        let remaining =
            self.directory.nodes().filter(|node| phase_of(&node.id) == OrderPhase::Active).count();
        // In `derived` ownership, further owners are only stand-ins.
        let needed = if self.claimed.is_some() { usize::from(self.map.settings().replicas) } else { 1 };
        if remaining >= needed {
            return;
        }
        let is_leaving = |node: &&NodeEntry| {
            matches!(node.health, Health::Alive | Health::Suspect)
                && phase_of(&node.id) == OrderPhase::Leaving
        };
        if self.map.nodes().iter().filter(is_leaving).map(|node| &node.id).max() == Some(&order.node) {
            let by = format!("{}: too few nodes would remain", order.node);
            let order = Order { phase: OrderPhase::Active, by, ..order.clone() };
            self.spread_order(now, order.key(), order.encode());
        }
    }

    /// Checks whether this node was ordered to leave and has owned nothing for [`ORDERED_STABLE`]. The delay allows for
    /// claims in flight.
    pub(super) fn check_drain(&mut self, now: Duration) {
        let is_leaving = self.order_here().is_some_and(|order| order.phase == OrderPhase::Leaving);
        let owns_nothing = is_leaving && self.readiness.is_ready() && !self.owns_partitions();
        let since = owns_nothing.then(|| self.owns_nothing_since.unwrap_or(now));
        self.owns_nothing_since = since;
        let is_drained = since.is_some_and(|since| since + ORDERED_STABLE <= now);
        // A companion runs on after a drain.
        if is_drained && !self.is_drained && !crate::servers::is_group(&self.settings) {
            self.emit(PlaneEvent::Drained);
        }
        self.view_changed |= std::mem::replace(&mut self.is_drained, is_drained) != is_drained;
    }

    /// When [`Self::check_drain`] has to check again.
    pub(super) fn drain_due(&self) -> Option<Duration> {
        self.owns_nothing_since.filter(|_| !self.is_drained).map(|since| since + ORDERED_STABLE)
    }

    fn owns_partitions(&self) -> bool {
        match &self.claimed {
            Some(claimed) => claimed.claims.owned() > 0,
            None => {
                let membership = self.placement_runner.placement().map(Placement::membership);
                membership.zip(self.node.as_ref()).is_some_and(|(nodes, id)| nodes.position(id).is_ok())
            }
        }
    }

    /// The valid order about this node and its store.
    pub(super) fn order_here(&self) -> Option<&Order> {
        self.directory.order(self.node.as_ref()?)
    }

    /// Reports an evicted member that is present.
    pub(super) fn report_evicted_return(&mut self, id: &str) {
        let Ok(id) = NodeId::new(id) else { return };
        if self.directory.order(&id).is_some_and(|order| order.phase == OrderPhase::Evicted) {
            self.emit(PlaneEvent::EvictedReturned { id });
        }
    }
}

fn describe_claim(claim: &Claim) -> String {
    let owners: Vec<String> =
        claim.owners.iter().map(|owner| format!("{}:{}", owner.node, owner.store.short())).collect();
    format!("partition {} epoch {} owners {}", claim.partition, claim.epoch, owners.join(" "))
}
