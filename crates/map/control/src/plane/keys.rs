//! The encryption keys of the cluster at this member: where they come from, and when they are used.
//!
//! ```text
//! file at the start ──▶ in use ──▶ published as stored (`keyring/<id>`)
//! newer `keyring` ──▶ pending ──poll_keyring──▶ process writes the file ──KeyringKept──▶ in use, published as stored
//! ```
//!
//! New keys are written to disk first. Otherwise a member could lose the keys in a restart, and could not communicate
//! afterwards. If the file cannot be written, the member uses the new keys all the same, because the other members use
//! them. But it does not report the keys as stored.
//!
//! The keyring file is valid until gossip has a newer version. A file that a member wrote has a version number, and its
//! keys are gossiped again at the start, so that a cluster that was stopped as a whole still has its keyring. A file
//! that a person wrote or changed has no version. It is valid for its own member and does not affect others.

use std::time::Duration;

use ringway_gossip::{KeyringFile, State};

use super::{Plane, PlaneOptions};
use crate::directory::Directory;
use crate::keys::{KeyHolder, KeyOrder, KeyRefusal, KeyringView, KeysOrdered};
use crate::own::RecordUpdate;
use crate::records::{KEYRING_KEY, KeptKeys, OrderPhase, Record, keyring};
use crate::view::PlaneEvent;
use ringway_topology::{NodeId, Phase};

/// The state of the keyring, except for the keys in use, which gossip holds.
#[derive(Debug)]
pub(super) struct KeyringState {
    /// The version in use; 0 when a person wrote the file.
    version: u64,
    /// A newer keyring that is being written to disk.
    pending: Option<KeyringFile>,
    /// Whether [`Plane::poll_keyring`] still has to return the pending keyring.
    is_unpolled: bool,
    /// The keys in the keyring file.
    keys_on_disk: Option<KeptKeys>,
    /// Whether the keyring in use could not be written to disk.
    is_not_on_disk: bool,
}

impl KeyringState {
    pub(super) fn new(options: &PlaneOptions) -> Self {
        let version_on_disk = options.keyring_on_disk.filter(|_| !options.keyring.is_empty());
        Self {
            version: version_on_disk.unwrap_or(0),
            pending: None,
            is_unpolled: false,
            keys_on_disk: version_on_disk
                .map(|version| KeptKeys { version, marks: options.keyring.marks().collect() }),
            is_not_on_disk: false,
        }
    }
}

impl Plane {
    /// Publishes the keyring with which this member started, if it has a version, and the marks of the keys on disk.
    pub(super) fn publish_initial_keys(&mut self, now: Duration) {
        if self.keys.version > 0 {
            let value = keyring::encode(self.gossip.keyring());
            let update = RecordUpdate { key: KEYRING_KEY.to_owned(), version: self.keys.version, value };
            // `gossip_record` reports a refusal.
            let _ = self.gossip_record(now, update);
        }
        self.publish_keys_on_disk(now);
    }

    fn publish_keys_on_disk(&mut self, now: Duration) {
        let Some(keys_on_disk) = &self.keys.keys_on_disk else { return };
        let (key, value) = (KeptKeys::key(&self.identity.id), keys_on_disk.encode());
        // `gossip_record` reports a refusal.
        let _ = self.publish_record(now, key, value);
    }

    /// Processes the cluster's keyring from gossip. A member without keys ignores it, because encryption is switched on
    /// by a restart.
    pub(super) fn absorb_keyring(&mut self, version: u64, value: &[u8]) {
        if self.gossip.keyring().is_empty() || version < self.keys.version {
            return;
        }
        let keyring = match keyring::decode(value) {
            Ok(keyring) => keyring,
            Err(problem) => return self.refuse_record(KEYRING_KEY, problem),
        };
        let is_in_use = version == self.keys.version && keyring == *self.gossip.keyring();
        let received = KeyringFile { keyring, version };
        if is_in_use || self.keys.pending.as_ref() == Some(&received) {
            return;
        }
        self.keys.pending = Some(received);
        self.keys.is_unpolled = true;
        self.view_changed = true;
    }

    /// The latest keyring to write into this member's keyring file, returned once. The process reports the result with
    /// [`Command::KeyringKept`](super::Command).
    pub fn poll_keyring(&mut self) -> Option<KeyringFile> {
        let pending = self.keys.pending.as_ref()?;
        std::mem::take(&mut self.keys.is_unpolled).then(|| pending.clone())
    }

    /// Processes the result of writing a keyring to the file. The keyring is used in either case if it is still the
    /// latest one.
    pub(super) fn handle_keyring_saved(
        &mut self,
        now: Duration,
        file: &KeyringFile,
        result: Result<(), String>,
    ) {
        let is_pending = self.keys.pending.as_ref() == Some(file);
        if is_pending {
            self.keys.pending = None;
            self.keys.version = file.version;
            self.gossip.set_keyring(file.keyring.clone());
            let (version, keys) = (file.version, file.keyring.ids().collect());
            self.emit(PlaneEvent::KeyringChanged { version, keys });
        }
        let is_latest = file.version == self.keys.version && file.keyring == *self.gossip.keyring();
        match result {
            Ok(()) => {
                let marks = file.keyring.marks().collect();
                self.keys.keys_on_disk = Some(KeptKeys { version: file.version, marks });
                self.publish_keys_on_disk(now);
                if is_latest && std::mem::take(&mut self.keys.is_not_on_disk) {
                    self.emit(PlaneEvent::KeyringKept { version: file.version });
                }
            }
            Err(error) if is_latest => {
                self.keys.is_not_on_disk = true;
                if is_pending {
                    self.emit(PlaneEvent::KeyringNotKept { version: file.version, error });
                }
            }
            Err(_) => {}
        }
        self.view_changed = true;
    }

    /// Executes an operator's order about the keys, on the keyring that is in use here.
    ///
    /// # Errors
    /// [`KeyRefusal`]: nothing was changed or gossiped.
    pub fn order_keys(
        &mut self,
        now: Duration,
        order: &KeyOrder,
        force: bool,
    ) -> Result<KeysOrdered, KeyRefusal> {
        let view = self.keyring_view().ok_or(KeyRefusal::NoKeyring)?;
        if self.gossip.keyring().accepts_plain() {
            return Err(KeyRefusal::AcceptsPlain);
        }
        if !self.readiness.is_ready() || self.has_failed {
            return Err(KeyRefusal::NotReady);
        }
        let known = self.gossip.record(KEYRING_KEY).map_or(0, |record| record.version);
        if self.keys.pending.is_some() || known > self.keys.version {
            return Err(KeyRefusal::Newer { version: known });
        }
        let (next, left_behind) = view.after(self.gossip.keyring(), order, force)?;
        let version = self.keys.version.saturating_add(1);
        let value = keyring::encode(&next);
        self.gossip_record(now, RecordUpdate { key: KEYRING_KEY.to_owned(), version, value })
            .map_err(KeyRefusal::NotSpread)?;
        self.process_events(now);
        Ok(KeysOrdered { version, keys: next.ids().collect(), left_behind })
    }

    /// The keys in use, and which members have them on disk. `None` without a key.
    pub(super) fn keyring_view(&self) -> Option<KeyringView> {
        let keyring = self.gossip.keyring();
        if keyring.is_empty() {
            return None;
        }
        let mut holders: Vec<KeyHolder> = Vec::new();
        let mut add = |id: &str, living| {
            let keys_on_disk = self.directory.keys_on_disk(id).cloned();
            holders.push(KeyHolder { id: id.to_owned(), living, kept: keys_on_disk });
        };
        for member in self.gossip.members() {
            match member.state {
                State::Alive | State::Suspect => add(member.id, true),
                State::Dead if !is_evicted(&self.directory, member.id) => add(member.id, false),
                State::Dead | State::Left => {}
            }
        }
        let active = self.directory.nodes().filter(|node| {
            let will_return = self.directory.order(&node.id).is_some_and(crate::servers::ends_with_return);
            will_return || self.directory.effective_phase_and_weight(node).0 == Phase::Active
        });
        for node in active {
            let state = self.gossip.member(node.id.as_str()).map(|member| member.state);
            // Nodes in any other state are listed already.
            if matches!(state, None | Some(State::Left)) {
                add(node.id.as_str(), false);
            }
        }
        holders.sort_unstable_by(|one, other| one.id.cmp(&other.id));
        let marks: Vec<_> = keyring.marks().collect();
        Some(KeyringView {
            version: self.keys.version,
            coming: self.keys.pending.as_ref().map(|coming| coming.version),
            kept_here: self
                .keys
                .keys_on_disk
                .as_ref()
                .is_some_and(|keys_on_disk| keys_on_disk.marks == marks),
            marks,
            holders,
        })
    }

    /// The keys in use. Messages to other nodes are sealed with keys derived from them.
    #[must_use]
    pub fn keyring(&self) -> &ringway_gossip::Keyring {
        self.gossip.keyring()
    }
}

fn is_evicted(directory: &Directory, id: &str) -> bool {
    let order = NodeId::new(id).ok().and_then(|id| directory.order(&id).map(|order| order.phase));
    order == Some(OrderPhase::Evicted)
}
