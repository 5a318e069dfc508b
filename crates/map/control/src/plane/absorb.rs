//! Processes the events of gossip: updates the directory, the claims and the forming of the cluster.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ringway_gossip::Event;

use super::Plane;
use crate::directory::{AbsorbError, Change};
use crate::records::claim::CLAIM_KEY_PREFIX;
use crate::records::{
    BOOTSTRAP_KEY, KEYRING_KEY, NODE_KEY_PREFIX, RecordProblem, START_KEY_PREFIX, is_lasting,
};
use crate::view::{BrokenPath, FatalReason, PlaneEvent};

impl Plane {
    pub(super) fn absorb(&mut self, now: Duration, event: Event) {
        match event {
            Event::Up { id, addr, generation } => {
                self.report_evicted_return(&id);
                self.remember_address(&id);
                self.note_departure(now, &id, false);
                self.member_changed(PlaneEvent::MemberUp { id, address: addr, generation });
            }
            Event::Suspect { id } => self.member_changed(PlaneEvent::MemberSuspect { id }),
            Event::Dead { id, cause } => {
                self.note_departure(now, &id, false);
                self.member_changed(PlaneEvent::MemberDead { id, cause });
            }
            Event::Left { id } => {
                self.note_departure(now, &id, false);
                self.member_changed(PlaneEvent::MemberLeft { id });
            }
            Event::Forgotten { id } => {
                self.health.note_forgotten(&id);
                self.note_departure(now, &id, true);
                self.member_changed(PlaneEvent::MemberForgotten { id });
            }
            Event::Record { key, version, value } => {
                self.own_records.observe(&key, version, &value);
                self.absorb_record(now, &key, version, &value);
            }
            Event::RecordConflict { key, version } => {
                self.stats.record_conflicts += 1;
                let claim_conflicts = self.stats.claim_conflicts;
                self.emit(PlaneEvent::RecordConflict { key: key.to_string(), version });
                // The value that won the conflict is the record now.
                if let Some(value) = self.gossip.record(&key).map(|record| Arc::clone(record.value)) {
                    self.own_records.observe(&key, version, &value);
                    self.absorb_record(now, &key, version, &value);
                }
                // Count the conflict exactly once. `absorb_record` does not count it if this member already knew the
                // claim that won.
                if key.starts_with(CLAIM_KEY_PREFIX) && self.claimed.is_some() {
                    self.stats.claim_conflicts = claim_conflicts + 1;
                }
            }
            Event::Stranger { value, asked } => self.handle_foreign_cluster(now, &value, asked),
            Event::Synced { with } => {
                self.confirmed_at = Some(now);
                self.synced_with.push(with);
                self.gate.has_synced = true;
                self.is_gate_stale = true;
            }
            Event::Conflict { id, here, there, newcomer } => self.absorb_conflict(id, here, there, newcomer),
            Event::Refused { by, terms } => self.absorb_refusal(now, by, &terms),
            Event::Isolated(isolated) => {
                self.search.is_stale = true;
                self.view_changed = true;
                self.emit(PlaneEvent::Isolated(isolated));
            }
            Event::PathFault { id, addr, fault } => {
                let broken = BrokenPath { id: Arc::clone(&id), address: addr, fault };
                self.broken_paths.insert(id, broken.clone());
                self.view_changed = true;
                self.emit(PlaneEvent::PathBroken(broken));
            }
            Event::PathMended { id } => {
                self.broken_paths.remove(&id);
                self.view_changed = true;
                self.emit(PlaneEvent::PathMended { id });
            }
            Event::Health(_) => self.view_changed = true,
        }
    }

    /// Processes changes of gossip's counters: a peer confirmed that its state equals that of this member, joins were
    /// refused, or events were dropped and all records have to be read again.
    pub(super) fn absorb_counters(&mut self, now: Duration) {
        let stats = self.gossip.stats();
        if stats.hellos_matched != self.hellos_matched {
            self.hellos_matched = stats.hellos_matched;
            self.confirmed_at = Some(now);
        }
        let (refused, dropped) = (stats.joins_refused, stats.events_dropped);
        if std::mem::replace(&mut self.joins_refused, refused) != refused {
            self.emit(PlaneEvent::JoinRefused { total: refused });
        }
        if dropped == self.gossip_events_dropped {
            return;
        }
        self.gossip_events_dropped = dropped;
        self.is_health_stale = true;
        self.is_gate_stale = true;
        self.view_changed = true;
        self.mark_eligible_stale();
        let records: Vec<(String, u64, Arc<[u8]>)> = self
            .gossip
            .records()
            .map(|record| (record.key.to_owned(), record.version, Arc::clone(record.value)))
            .collect();
        for (key, version, value) in records {
            self.own_records.observe(&key, version, &value);
            self.absorb_record(now, &key, version, &value);
        }
    }

    /// Records a change of a member's health. Health only decides which of the owners gets requests. It never changes
    /// the owners, so the placement does not run.
    fn member_changed(&mut self, event: PlaneEvent) {
        self.is_health_stale = true;
        self.is_gate_stale = true;
        self.search.is_stale = true;
        self.companion.is_stale = true;
        self.view_changed = true;
        self.mark_eligible_stale();
        self.emit(event);
    }

    pub(super) fn absorb_record(&mut self, now: Duration, key: &str, version: u64, value: &[u8]) {
        if key.starts_with(CLAIM_KEY_PREFIX) {
            return self.absorb_claim(key, version, value);
        }
        if key == BOOTSTRAP_KEY {
            return self.absorb_bootstrap(now, value);
        }
        if key == KEYRING_KEY {
            return self.absorb_keyring(version, value);
        }
        if key.starts_with(START_KEY_PREFIX) {
            return self.absorb_start(key, value);
        }
        match self.directory.absorb(key, value) {
            Ok(Change::Nothing) => return,
            Ok(Change::Nodes) => {
                self.remember_address(key.strip_prefix(NODE_KEY_PREFIX).unwrap_or_default());
                self.search.is_stale = true;
                self.rebuild.note_change(now);
                self.mark_eligible_stale();
            }
            Ok(Change::Member) => self.mark_eligible_stale(),
            Ok(Change::Multiplexing) => {
                self.is_health_stale = true;
                self.mark_eligible_stale();
            }
            Ok(Change::Condition) => self.mark_eligible_stale(),
            Ok(Change::Server) => {}
            Ok(Change::Keys) => {
                self.view_changed = true;
                return;
            }
            Ok(Change::Binding) => {
                self.claimed.iter_mut().for_each(|claimed| claimed.formation.note_change());
            }
            Ok(Change::Order(order)) => {
                self.departures.is_stale = true;
                self.rebuild.note_change(now);
                self.emit(PlaneEvent::Ordered(order));
            }
            Ok(Change::Pause(pause)) => {
                if let Some(desired_placement) =
                    self.claimed.as_mut().and_then(|claimed| claimed.desired_placement.as_mut())
                {
                    desired_placement.set_paused(pause.paused);
                }
                self.emit(PlaneEvent::Paused(pause));
            }
            Ok(Change::Replicas(order)) => {
                self.update_replicas(now);
                self.emit(PlaneEvent::ReplicasOrdered(order));
            }
            Err(AbsorbError::Unreadable(problem)) => self.refuse_record(key, problem),
            Err(AbsorbError::OverLimit) => self.emit(PlaneEvent::RecordOverLimit { key: key.to_owned() }),
        }
        self.records_changed |= is_lasting(key);
        self.companion.is_stale = true;
        self.is_gate_stale = true;
        self.view_changed = true;
    }

    pub(super) fn refuse_record(&mut self, key: &str, problem: RecordProblem) {
        self.stats.records_refused += 1;
        self.emit(PlaneEvent::RecordRefused { key: key.to_owned(), problem });
    }

    /// Records that the set of eligible owners may have changed.
    pub(super) fn mark_eligible_stale(&mut self) {
        if let Some(desired_placement) =
            self.claimed.as_mut().and_then(|claimed| claimed.desired_placement.as_mut())
        {
            desired_placement.is_eligible_stale = true;
        }
    }

    pub(super) fn absorb_conflict(
        &mut self,
        id: Arc<str>,
        here: SocketAddr,
        there: SocketAddr,
        newcomer: bool,
    ) {
        self.stats.id_conflicts += 1;
        if newcomer {
            self.fail(FatalReason::IdConflict { id: id.to_string(), here, there });
        } else {
            self.emit(PlaneEvent::Conflict { id, here, there });
        }
    }
}
