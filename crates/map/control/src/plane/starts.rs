//! Detects a data directory that is an older copy of its store.
//!
//! In `claimed` ownership a directory that was restored from an older copy lacks promises and acknowledged writes, so
//! its replies could undo a decision. Therefore the group remembers the latest start of every store
//! ([`StartRecord`]), and the directory keeps the nonces of its own starts. A member stops for good when it learns of
//! a start of its store that its directory does not have. It publishes its own start only once it is ready. An
//! earlier publication could replace the record of a later start that this member has not received yet. The ownership
//! engine waits for the publication.
//!
//! A different store with the same node id is a new disk, and is accepted. Two cases are not noticed: a copy that is
//! restored before the original store was started again, and a start that no reachable member remembers.

use std::collections::BTreeSet;
use std::time::Duration;

use ringway_topology::Owner;

use super::Plane;
use crate::own::RecordUpdate;
use crate::records::{Nonce, Record, RecordProblem, START_KEY_PREFIX, StartRecord};
use crate::view::{FatalReason, PlaneEvent};

/// The known starts of this member's store.
#[derive(Debug)]
pub(super) struct Starts {
    /// This node and its store; `None` at a router.
    me: Option<Owner>,
    /// The starts that the data directory has recorded, and their refusals if the store is readmitted.
    recorded: BTreeSet<Nonce>,
    /// A start that the group remembers and the directory lacks.
    unrecorded: Option<StartRecord>,
    /// The stores that this member has made the group refuse, each with the generation of the refused start. A store
    /// that is readmitted starts again, and can be refused again.
    refused: BTreeSet<(Owner, u64)>,
}

impl Starts {
    pub(super) fn new(me: Option<Owner>, recorded: &[Nonce]) -> Self {
        Self { me, recorded: recorded.iter().copied().collect(), unrecorded: None, refused: BTreeSet::new() }
    }

    /// Processes a start that another member remembers.
    fn check_start(&mut self, start: StartRecord) {
        let is_own_store =
            self.me.as_ref().is_some_and(|me| (&me.node, me.store) == (&start.node, start.store));
        if is_own_store && !self.recorded.contains(&start.nonce) {
            self.unrecorded = Some(start);
        }
    }
}

impl Plane {
    pub(super) fn absorb_start(&mut self, key: &str, value: &[u8]) {
        let Some(claimed) = &mut self.claimed else { return };
        match StartRecord::decode(value) {
            Ok(start) if start.key() == key => {
                claimed.starts.check_start(start);
                self.records_changed = true;
            }
            Ok(_) => self.refuse_record(key, RecordProblem::WrongKey),
            Err(problem) => self.refuse_record(key, problem),
        }
    }

    /// Stops this member for good if its directory is an older copy. Does nothing while another process may have the
    /// same id. If it has, this member stops with [`FatalReason::IdConflict`], which names the other process.
    pub(super) fn refuse_older_copy(&mut self) {
        if self.contested_at.is_some() {
            return;
        }
        let Some(starts) = self.claimed.as_mut().map(|claimed| &mut claimed.starts) else { return };
        if let Some(met) = starts.unrecorded.take() {
            // A start and its refusals count once.
            let known =
                starts.recorded.iter().filter(|nonce| !starts.recorded.contains(&nonce.refusal())).count();
            self.fail(FatalReason::OlderCopy { met, known });
        }
    }

    /// Makes the group refuse a store whose disk was set back while it was in use, and so with no start in between. The
    /// group gets to remember a start that the store's directory cannot have.
    pub(super) fn refuse_store(&mut self, now: Duration, owner: &Owner) {
        let key = format!("{START_KEY_PREFIX}{}", owner.node);
        let Some(known) = self.gossip.record(&key) else { return };
        let (version, start) = (known.version, StartRecord::decode(known.value));
        let Some(start) = start.ok().filter(|start| start.store == owner.store) else { return };
        let Some(starts) = self.claimed.as_mut().map(|claimed| &mut claimed.starts) else { return };
        if self.readiness.is_ready() && starts.refused.insert((owner.clone(), start.generation)) {
            let start = StartRecord { nonce: start.nonce.refusal(), ..start };
            // `gossip_record` reports a refusal.
            let _ =
                self.gossip_record(now, RecordUpdate { key, version: version + 1, value: start.encode() });
        }
    }

    /// Publishes the start of this process, whose nonce is on disk. From now on an older copy of the directory is
    /// noticed.
    pub(super) fn publish_start(&mut self, now: Duration, nonce: Nonce) {
        let generation = self.identity.generation;
        let Some(starts) = self.claimed.as_mut().map(|claimed| &mut claimed.starts) else { return };
        let Some(Owner { node, store }) = starts.me.clone() else { return };
        let start = StartRecord { node, store, generation, nonce };
        if !self.readiness.is_ready() {
            let error = "this member is not ready, and may not know the latest start of its store";
            return self.emit(PlaneEvent::RecordNotSpread { key: start.key(), error: error.to_owned() });
        }
        starts.recorded.insert(nonce);
        // `gossip_record` reports a refusal.
        let _ = self.publish_record(now, start.key(), start.encode());
    }
}
