//! Decides whether this member may serve, and publishes the records about itself.

use std::sync::Arc;
use std::time::Duration;

use ringway_gossip::{Gossip, State};

use super::{MemberAddresses, Plane, RESYNC_GAP};
use crate::directory::Directory;
use crate::own::RecordUpdate;
use crate::readiness::ReadinessInputs;
use crate::records::{
    ADDRESS_KEY_PREFIX, CAUSE_KEY_PREFIX, ConditionRecord, Impairment, MemberRecord, NodeRecord, Record,
    is_lasting,
};
use crate::view::{PlaneEvent, Readiness};

impl Plane {
    /// Acts on everything that is due. Returns whether gossip may have new events.
    pub(super) fn run_due_work(&mut self, now: Duration) -> bool {
        self.check_contest();
        self.refuse_older_copy();
        self.refuse_replaced_server();
        if self.has_failed {
            return false;
        }
        let has_published = self.try_form(now);
        if self.has_failed {
            return has_published;
        }
        let has_updates =
            has_published | self.update_generation(now) | self.reassert(now) | self.check_readiness(now);
        let has_updates = has_updates | self.search_missing(now);
        if !self.readiness.is_ready() {
            return has_updates;
        }
        self.publish_ended_records(now);
        self.publish(now);
        self.withdraw_excess_drain(now);
        self.check_drain(now);
        self.tend_servers(now);
        has_updates
    }

    /// Checks readiness again when another process starts or stops contesting this member's id.
    fn check_contest(&mut self) {
        let contested_at = self.gossip.contested_at();
        if std::mem::replace(&mut self.contested_at, contested_at) != contested_at {
            self.is_gate_stale = true;
        }
    }

    /// Whether this member must publish no records about itself. This is so while another process may have the same id
    /// and this member does not serve yet: its records could override those of the other process. A member that serves
    /// continues to publish, except in standby.
    pub(super) fn must_not_publish(&self) -> bool {
        if self.readiness.is_ready() { self.gossip.is_standby() } else { self.contested_at.is_some() }
    }

    /// Takes over this member's generation from gossip, which raises it if other members remember an equal or higher
    /// one. Then republishes the records that contain the generation, because they are valid only in the current one.
    /// Returns whether the generation has changed.
    fn update_generation(&mut self, now: Duration) -> bool {
        let generation = self.gossip.generation();
        if generation == self.identity.generation || self.must_not_publish() {
            return false;
        }
        self.identity.generation = generation;
        // `gossip_record` reports a refusal.
        let _ = self.publish_member_record(now);
        self.publish_condition(now);
        true
    }

    fn reassert(&mut self, now: Duration) -> bool {
        if self.must_not_publish() {
            return false;
        }
        let has_renewed = self.renew_server(now);
        let updates = self.own_records.reassert(now);
        let has_updates = has_renewed || !updates.is_empty();
        for update in updates {
            self.stats.own_records_reasserted += 1;
            self.emit(PlaneEvent::OwnRecordReasserted { key: update.key.clone(), version: update.version });
            // `gossip_record` reports a refusal. The record is published again when the next contradicting record
            // arrives.
            let _ = self.gossip_record(now, update);
        }
        has_updates
    }

    /// Becomes ready if the readiness rules allow it. Otherwise asks a ready member for its full state when that is
    /// due. Returns whether it did one of the two.
    fn check_readiness(&mut self, now: Duration) -> bool {
        let resync_due = self.resync_at.is_some_and(|at| at <= now);
        self.is_gate_stale |= self.gate_due.take_if(|due| *due <= now).is_some();
        if self.readiness.is_ready() || !(self.is_gate_stale || resync_due) {
            return false;
        }
        self.is_gate_stale = false;
        if self.synced_with.drain(..).any(|id| is_ready_peer(&self.gossip, &self.directory, &id)) {
            self.gate.has_synced_with_ready = true;
        }
        let others: Vec<&str> =
            self.gossip.members().map(|member| member.id).filter(|id| *id != &*self.identity.id).collect();
        let inputs = ReadinessInputs {
            now,
            directory: &self.directory,
            others: &others,
            contest: self.contested_at.map(|address| (&*self.identity.id, address)),
        };
        let result = self.gate.check(&inputs);
        let result = match self.claimed.as_ref().map(|claimed| &claimed.formation) {
            None => result,
            Some(formation) => match formation.difference() {
                Some(difference) => Err(difference),
                None => result.and_then(|()| formation.waits_for().map_or(Ok(()), Err)),
            },
        };
        match result {
            Ok(()) => {
                self.become_ready(now);
                true
            }
            Err(reason) => {
                let readiness = Readiness::NotReady { reason };
                self.view_changed |= self.readiness != readiness;
                self.readiness = readiness;
                self.gate_due = self.gate.due(now);
                self.resync(now)
            }
        }
    }

    /// Becomes ready. The map is published first, so that a member that is seen as ready has a complete map.
    fn become_ready(&mut self, now: Duration) {
        self.rebuild.clear();
        self.build_map(now);
        self.readiness = Readiness::Ready;
        self.view_changed = true;
        self.emit(PlaneEvent::Ready);
        self.compare_replicas();
        self.report_evicted_return(&Arc::clone(&self.identity.id));
        // `gossip_record` reports a refusal. Readiness does not depend on it.
        let _ = self.publish_member_record(now);
        self.publish_condition(now);
    }

    /// Publishes the condition of this node's disk, if it ever had a problem. Nothing is published before this member
    /// is ready, because its id may belong to another process until then.
    pub(super) fn publish_condition(&mut self, now: Duration) {
        let record = self.node.as_ref().and_then(|id| self.directory.node(id));
        let Some(NodeRecord { id, store, .. }) = record.filter(|_| self.readiness.is_ready()) else { return };
        let (generation, impairment) = (self.identity.generation, self.impairment);
        let cause = ConditionRecord { node: id.clone(), store: *store, generation, impairment };
        let condition = ConditionRecord { impairment: impairment.map(Impairment::coarse), ..cause.clone() };
        let (cause_key, key) = (format!("{CAUSE_KEY_PREFIX}{id}"), condition.key());
        // `gossip_record` reports a refusal.
        if cause != condition || (impairment.is_some() && self.gossip.record(&cause_key).is_some()) {
            let _ = self.publish_record(now, cause_key, cause.encode());
        }
        if impairment.is_some() || self.gossip.record(&key).is_some() {
            let _ = self.publish_record(now, key, condition.encode());
        }
    }

    /// Asks a ready member for its full state again, because it may have become ready after the last exchange.
    fn resync(&mut self, now: Duration) -> bool {
        if self.resync_at.is_some_and(|at| at > now) {
            return false;
        }
        let ready_members = self.gossip.members().filter(|member| {
            *member.id != *self.identity.id && is_ready_peer(&self.gossip, &self.directory, member.id)
        });
        let Some(address) = ready_members.map(|member| member.addr).next() else {
            self.resync_at = None;
            return false;
        };
        self.resync_at = Some(now + RESYNC_GAP);
        self.gossip.join(now, &[address]);
        true
    }

    pub(super) fn restore(&mut self, now: Duration, records: Vec<(String, u64, Vec<u8>)>) {
        for (key, version, value) in records {
            if key.starts_with(ADDRESS_KEY_PREFIX) {
                self.restore_address(&key, &value);
                continue;
            }
            if !is_lasting(&key) {
                continue;
            }
            let (version, value) = match self.order_before_own_leave(&key, &value) {
                Some(_) if version <= 1 => continue,
                Some(order) => (version - 1, order),
                None => (self.restored_version(&key, version, &value), value),
            };
            self.own_records.observe(&key, version, &value);
            match self.gossip.set_record(now, &key, version, value.clone()) {
                Ok(()) => self.absorb_record(now, &key, version, &value),
                Err(error) => {
                    self.stats.records_refused += 1;
                    self.emit(PlaneEvent::RecordNotSpread { key, error: error.to_string() });
                }
            }
        }
    }

    /// Publishes new addresses of this member.
    pub(super) fn change_addresses(&mut self, now: Duration, addresses: MemberAddresses) {
        let MemberAddresses { gossip, record, admin } = addresses;
        self.identity.addr = gossip;
        self.admin = admin;
        self.view_changed = true;
        self.gossip.set_address(now, gossip);
        // `gossip_record` reports refusals.
        if let Some(record) = record {
            let _ = self.publish_record(now, record.key(), record.encode());
        }
        let _ = self.publish_member_record(now);
    }

    pub(super) fn publish_member_record(&mut self, now: Duration) -> Result<(), String> {
        let record = MemberRecord {
            kind: self.kind,
            generation: self.identity.generation,
            ready: self.readiness.is_ready() && !self.is_stopping,
            admin: self.admin,
            version: self.version.clone(),
        };
        self.publish_record(now, MemberRecord::key(&self.identity.id), record.encode())
    }

    pub(super) fn publish_record(
        &mut self,
        now: Duration,
        key: String,
        value: Vec<u8>,
    ) -> Result<(), String> {
        let known_version = self.gossip.record(&key).map(|record| record.version);
        let update = self.own_records.publish(key, value, known_version);
        self.gossip_record(now, update)
    }

    /// Passes a record of this member to gossip, and processes it like a received one.
    pub(super) fn gossip_record(&mut self, now: Duration, update: RecordUpdate) -> Result<(), String> {
        let RecordUpdate { key, version, value } = update;
        match self.gossip.set_record(now, &key, version, value.clone()) {
            Ok(()) => {
                self.absorb_record(now, &key, version, &value);
                Ok(())
            }
            Err(error) => {
                let error = error.to_string();
                self.emit(PlaneEvent::RecordNotSpread { key, error: error.clone() });
                Err(error)
            }
        }
    }
}

/// Whether a member is alive and ready in its current generation.
fn is_ready_peer(gossip: &Gossip, directory: &Directory, id: &str) -> bool {
    gossip.members().any(|member| {
        member.id == id
            && member.state == State::Alive
            && directory.member(id, member.generation).is_some_and(|record| record.ready)
    })
}
