//! The settings that members compare when they meet, and the numbers of copies and partitions that the cluster has.
//!
//! In `claimed` ownership, `cluster.replicas` in a file matters only while the cluster is founded. Afterwards the
//! cluster has its own number of copies. At first it is the number from the founding, which is part of the terms that
//! members compare. An operator can order another one ([`ReplicaOrder`](crate::records::ReplicaOrder)). A member
//! whose file differs uses the cluster's number. A member whose file has no `cluster.partitions` also uses the cluster's
//! number of partitions.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ringway_topology::settings::CLAIMED_PARTITIONS_DEFAULT;
use ringway_topology::{ClusterSettings, Ownership};

use super::options::CLAIMED_PARTITIONS_MAX;
use super::{Plane, PlaneOptions};
use crate::records::claim::CLAIM_KEY_PREFIX;
use crate::records::{BOOTSTRAP_KEY, BootstrapRecord, Record};
use crate::view::{FatalReason, PlaneEvent};

/// The settings at the start: those of the file, with the numbers with which this member's cluster was founded.
pub(super) fn initial_settings(options: &PlaneOptions) -> ClusterSettings {
    let settings = &options.settings;
    let record = options.restored.iter().find(|(key, ..)| key == BOOTSTRAP_KEY);
    let record = record.and_then(|(_, _, value)| BootstrapRecord::decode(value).ok());
    let founded =
        record.and_then(|record| adopted(settings, record.terms.as_bytes(), options.adopts_partitions));
    founded.unwrap_or_else(|| settings.clone())
}

/// The settings in other terms, if a member can adopt all that differs.
fn adopted(own: &ClusterSettings, terms: &[u8], adopts_partitions: bool) -> Option<ClusterSettings> {
    if own.ownership != Ownership::Claimed {
        return None;
    }
    let names: &[&str] = if adopts_partitions { &["replicas", "partitions"] } else { &["replicas"] };
    let theirs = own.adopting(terms, names)?;
    (theirs.partitions.get() <= CLAIMED_PARTITIONS_MAX).then_some(theirs)
}

impl Plane {
    /// Processes a refusal by a member with other terms. There are four cases:
    ///
    /// - Only the two numbers differ, and this member [may adopt](Self::may_adopt) them: it does.
    /// - Only the two numbers differ, and this member knows its cluster's bootstrap record: it continues,
    ///   because the other member may be the newcomer.
    /// - This member has already exchanged state under its own settings, so it belongs to the cluster: it continues.
    /// - Otherwise this member stops for good.
    pub(super) fn absorb_refusal(&mut self, now: Duration, by: SocketAddr, terms: &[u8]) {
        self.stats.terms_refused += 1;
        let differences = self.settings.differences(terms);
        if differences.is_empty() {
            // The terms were adapted after the join request was sent.
            return self.gossip.join(now, &[by]);
        }
        match adopted(&self.settings, terms, true) {
            Some(settings) if self.may_adopt(&settings) => {
                self.adopt(now, settings);
                self.gossip.join(now, &[by]);
            }
            // The other member may be the newcomer.
            Some(_) if self.formed().is_some() => self.emit(PlaneEvent::TermsDiffer { by, differences }),
            // The other member may have the default, and adopt this member's number.
            Some(settings) if self.adopts_partitions && settings.replicas == self.settings.replicas => {
                self.emit(PlaneEvent::TermsDiffer { by, differences });
            }
            _ if self.confirmed_at.is_none() => self.fail(FatalReason::TermsRefused { by, differences }),
            _ => self.emit(PlaneEvent::TermsDiffer { by, differences }),
        }
    }

    /// A member adopts numbers only until it has found its cluster. A node of the bootstrap list keeps its number of copies.
    /// It may have a new disk in an old cluster, so it adopts the partitions. It never returns to their default, so that
    /// two such nodes cannot swap their numbers for ever.
    fn may_adopt(&self, theirs: &ClusterSettings) -> bool {
        let Some(claimed) = &self.claimed else { return false };
        let has_same_partitions = theirs.partitions == self.settings.partitions;
        if claimed.formation.record.is_some() || !(has_same_partitions || self.adopts_partitions) {
            return false;
        }
        let has_default = theirs.partitions.get() == CLAIMED_PARTITIONS_DEFAULT;
        !claimed.formation.is_founder() || (theirs.replicas == self.settings.replicas && !has_default)
    }

    /// Adopts the numbers of a bootstrap record. It can arrive before any refusal, from a member that has just adopted them.
    pub(super) fn adopt_from_record(&mut self, now: Duration, record: &BootstrapRecord) {
        let Some(settings) = adopted(&self.settings, record.terms.as_bytes(), true) else { return };
        if settings != *self.settings && self.may_adopt(&settings) {
            self.adopt(now, settings);
        }
    }

    fn adopt(&mut self, now: Duration, settings: ClusterSettings) {
        self.gossip.set_terms(settings.terms().into_bytes());
        if settings.partitions != self.settings.partitions {
            self.set_partitions(settings.partitions.get());
        }
        self.settings = Arc::new(settings);
        self.update_replicas(now);
    }

    /// Reads the claims in gossip again, because some may have been out of range.
    fn set_partitions(&mut self, partitions: u32) {
        let Some(claimed) = &mut self.claimed else { return };
        claimed.claims.set_partitions(partitions);
        claimed.formation.note_change();
        let claims = self.gossip.records().filter(|record| record.key.starts_with(CLAIM_KEY_PREFIX));
        let claims = claims.map(|record| (record.key.to_owned(), record.version, Arc::clone(record.value)));
        for (key, version, value) in Vec::from_iter(claims) {
            self.absorb_claim(&key, version, &value);
        }
    }

    /// Runs the placement with the cluster's numbers, if one has changed.
    pub(super) fn update_replicas(&mut self, now: Duration) {
        let ordered = self.directory.replicas_ordered().filter(|_| self.claimed.is_some());
        let replicas = ordered.unwrap_or(self.settings.replicas);
        let effective = ClusterSettings { replicas, ..(*self.settings).clone() };
        if *self.effective_settings == effective {
            return;
        }
        self.effective_settings = Arc::new(effective);
        self.placement_runner.set_settings(&self.effective_settings);
        self.rebuild.note_change(now);
    }

    /// Reports a file that names another number of copies than the cluster has.
    pub(super) fn compare_replicas(&mut self) {
        let (file, cluster) = (self.configured_replicas, self.effective_settings.replicas);
        if file != cluster {
            self.emit(PlaneEvent::ReplicasDiffer { file, cluster });
        }
    }
}
