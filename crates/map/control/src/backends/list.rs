//! The backends in use: those in the latest list, and for a while those that have disappeared from it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use ringway_topology::placement::RingNameError;
use ringway_topology::{NodeId, ProxyRing, ZoneName};
use thiserror::Error;

use super::view::OwnZoneView;
use super::{Backend, BackendEvent, POD_IS_GONE, ring};

/// The maximum number of backends in one list. Every proxy checks all of them, and the placement runs on all of them
/// after every change.
pub const BACKENDS_MAX: usize = 4_096;
/// How long a backend that is missing from the list keeps its keys. This is longer than most faults of a source last,
/// such as a truncated answer or a restarting DNS server. The health check takes a dead backend out of service earlier.
pub const HOLD_REMOVED_DEFAULT: Duration = Duration::from_secs(30);

/// The reason why a list is rejected.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ListProblem {
    /// The list is empty, which is more often a fault of the source than intended.
    #[error("the list is empty; the last one stays in use")]
    Empty,
    /// The list has more than [`BACKENDS_MAX`] backends.
    #[error("the list has {0} backends; at most {BACKENDS_MAX} can be used")]
    TooMany(usize),
    /// Two entries have one name.
    #[error("two backends have the name {0}; give each a name of its own, as keys belong to names")]
    SameName(NodeId),
    /// Two entries have one address.
    #[error(
        "{first} and {second} both have the address {address}; list each backend once, with `weight` for a larger share"
    )]
    SameAddress {
        /// The backend that is listed first.
        first: NodeId,
        /// The backend that is listed later.
        second: NodeId,
        /// Their address.
        address: SocketAddr,
    },
    /// The ring of another proxy cannot use a backend's ring name.
    #[error("{id} has the ring name `{name}`, which the placement `{ring}` cannot use: {problem}")]
    RingName {
        /// The backend.
        id: NodeId,
        /// Its ring name.
        name: String,
        /// The placement.
        ring: &'static str,
        /// The rule that the name breaks.
        problem: RingNameError,
    },
    /// Two backends would share their points on the ring of another proxy.
    #[error("{0}; give each a `ring_name` of its own")]
    SameRingName(RingNameError),
}

impl ListProblem {
    /// Checks whether a list can be used.
    ///
    /// # Errors
    /// The first problem found.
    pub fn check(list: &[Backend]) -> Result<(), Self> {
        if list.is_empty() {
            return Err(Self::Empty);
        }
        if list.len() > BACKENDS_MAX {
            return Err(Self::TooMany(list.len()));
        }
        let mut names = BTreeMap::new();
        let mut addresses = BTreeMap::new();
        for backend in list {
            if names.insert(&backend.id, ()).is_some() {
                return Err(Self::SameName(backend.id.clone()));
            }
            if backend.owns_address()
                && let Some(first) = addresses.insert(backend.address, &backend.id)
            {
                return Err(Self::SameAddress {
                    first: first.clone(),
                    second: backend.id.clone(),
                    address: backend.address,
                });
            }
        }
        Ok(())
    }
}

/// A backend in use.
#[derive(Debug)]
pub(super) struct BackendEntry {
    pub(super) backend: Backend,
    /// Since when the list lacks the backend.
    pub(super) missing_since: Option<Duration>,
}

/// What a new list has changed.
#[derive(Debug, Default)]
pub(super) struct ListChanges {
    pub(super) events: Vec<BackendEvent>,
    /// Backends bring other partitions with them. That is no event, because nobody has changed their settings.
    pub(super) has_moved_partitions: bool,
}

/// The backends in use.
#[derive(Debug)]
pub(super) struct BackendList {
    /// The ring of another proxy by which backends are placed, if one is configured.
    ring: Option<ProxyRing>,
    hold_removed: Duration,
    entries: BTreeMap<NodeId, BackendEntry>,
    /// Since when the backend is missing that has been missing for the longest time.
    first_missing: Option<Duration>,
    /// Only the backends of this zone are in use, unless none of them takes keys. Missing ones count, so a list that lacks
    /// the whole zone for a moment moves no key.
    own_zone: Option<ZoneName>,
}

impl BackendList {
    pub(super) fn new(ring: Option<ProxyRing>, hold_removed: Duration) -> Self {
        Self { ring, hold_removed, entries: BTreeMap::new(), first_missing: None, own_zone: None }
    }

    pub(super) fn keep_only_zone(&mut self, zone: ZoneName) {
        self.own_zone = Some(zone);
    }

    pub(super) fn set_ring(&mut self, ring: Option<ProxyRing>) {
        self.ring = ring;
    }

    /// Changes how long missing backends keep their keys, including those that are missing already.
    pub(super) fn set_hold_removed(&mut self, hold_removed: Duration) {
        self.hold_removed = hold_removed;
    }

    /// Replaces the list, and returns the changes. The source gave no list for `unread_for` before. Backends that were
    /// missing at that time keep their keys for as much longer.
    ///
    /// # Errors
    /// [`ListProblem`]: the list is rejected and nothing changed.
    pub(super) fn replace(
        &mut self,
        now: Duration,
        list: Vec<Backend>,
        unread_for: Duration,
    ) -> Result<ListChanges, ListProblem> {
        ListProblem::check(&list)?;
        self.ring.map_or(Ok(()), |ring| ring::check_ring_names(ring, &list))?;
        let (mut events, mut has_moved_partitions) = (Vec::new(), false);
        let mut previous = std::mem::take(&mut self.entries);
        for backend in list {
            let entry = previous.remove(&backend.id);
            events.extend(change_event(entry.as_ref(), &backend));
            has_moved_partitions |= entry.is_some_and(|entry| {
                entry.backend.metadata != backend.metadata || entry.backend.facts != backend.facts
            });
            self.entries.insert(backend.id.clone(), BackendEntry { backend, missing_since: None });
        }
        let addresses: BTreeSet<SocketAddr> =
            self.entries.values().map(|listed| listed.backend.address).collect();
        let hashed_name = |backend: &Backend| self.ring.map(|ring| ring::hashed_name(ring, backend));
        let active = self.entries.values().filter(|listed| !listed.backend.drain);
        let ring_names: BTreeSet<String> = active.filter_map(|listed| hashed_name(&listed.backend)).collect();
        for (id, mut entry) in previous {
            if entry.backend.is_ephemeral() {
                entry.backend = entry.backend.stopped(POD_IS_GONE);
            }
            // Remove a missing backend at once if a listed backend has its address or its ring name. Otherwise
            // requests for the missing backend would reach the wrong server, or both would have the same points on
            // the ring.
            let is_replaced = (entry.backend.owns_address() && addresses.contains(&entry.backend.address))
                || hashed_name(&entry.backend).is_some_and(|name| ring_names.contains(&name));
            if is_replaced {
                events.push(BackendEvent::Removed { id });
                continue;
            }
            if let Some(missing_since) = &mut entry.missing_since {
                *missing_since += unread_for;
            } else {
                entry.missing_since = Some(now);
                events.push(BackendEvent::Missing { id: id.clone(), keeps_keys_for: self.hold_removed });
            }
            self.entries.insert(id, entry);
        }
        events.extend(self.expire(now));
        Ok(ListChanges { events, has_moved_partitions })
    }

    /// Removes all other backends at once, whatever `hold_removed` says.
    pub(super) fn retain(&mut self, is_kept: impl Fn(&Backend) -> bool) -> Vec<BackendEvent> {
        let removed = self.entries.iter().filter(|(_, entry)| !is_kept(&entry.backend));
        let events = removed.map(|(id, _)| BackendEvent::Removed { id: id.clone() }).collect();
        self.entries.retain(|_, entry| is_kept(&entry.backend));
        events
    }

    pub(super) fn get(&self, id: &NodeId) -> Option<&Backend> {
        self.entries.get(id).map(|entry| &entry.backend)
    }

    /// Removes the backends that have been missing for too long.
    pub(super) fn expire(&mut self, now: Duration) -> Vec<BackendEvent> {
        let mut removed = Vec::new();
        self.entries.retain(|id, entry| {
            let is_expired = entry.missing_since.is_some_and(|since| since + self.hold_removed <= now);
            if is_expired {
                removed.push(BackendEvent::Removed { id: id.clone() });
            }
            !is_expired
        });
        self.first_missing = self.entries.values().filter_map(|entry| entry.missing_since).min();
        removed
    }

    /// When the next missing backend is removed.
    pub(super) fn due(&self) -> Option<Duration> {
        self.first_missing.map(|since| since + self.hold_removed)
    }

    /// The backends in use, ascending by name.
    pub(super) fn entries(&self) -> impl Iterator<Item = &BackendEntry> {
        let kept_zone = self.kept_zone();
        self.entries.values().filter(move |entry| is_in_use(entry, kept_zone))
    }

    fn kept_zone(&self) -> Option<&ZoneName> {
        let own_zone = self.own_zone.as_ref()?;
        self.active_backends().filter_map(|backend| backend.zone.as_ref()).find(|zone| *zone == own_zone)
    }

    pub(super) fn own_zone_view(&self) -> Option<OwnZoneView> {
        let zone = self.own_zone.clone()?;
        let mut weights = BTreeMap::new();
        for backend in self.active_backends() {
            if let Some(zone) = &backend.zone {
                *weights.entry(zone.clone()).or_default() += u64::from(backend.weight.get());
            }
        }
        let kept_zone = self.kept_zone();
        let unused = self.entries.values().filter(|entry| !is_in_use(entry, kept_zone));
        let left_out = unused.map(|entry| entry.backend.id.clone()).collect();
        Some(OwnZoneView { zone, weights, left_out })
    }

    /// The backends of all zones that are not drained.
    fn active_backends(&self) -> impl Iterator<Item = &Backend> {
        self.entries.values().map(|entry| &entry.backend).filter(|backend| !backend.drain)
    }
}

fn is_in_use(entry: &BackendEntry, kept_zone: Option<&ZoneName>) -> bool {
    kept_zone.is_none() || entry.backend.zone.as_ref() == kept_zone
}

/// The change between the previous and the present entry of a backend.
fn change_event(previous: Option<&BackendEntry>, backend: &Backend) -> Option<BackendEvent> {
    let id = backend.id.clone();
    let settings_of = |backend: &Backend| backend.clone().with_partitions(&[]);
    match previous {
        None => Some(BackendEvent::Added { id, address: backend.address }),
        Some(entry) if entry.missing_since.is_some() => {
            Some(BackendEvent::Returned { id, address: backend.address })
        }
        Some(entry) if entry.backend.stop_reason() != backend.stop_reason() => {
            Some(match backend.stop_reason() {
                Some(reason) => BackendEvent::Stopped { id, reason: reason.to_owned() },
                None => BackendEvent::Returned { id, address: backend.address },
            })
        }
        Some(entry) if entry.backend != *backend && settings_of(&entry.backend) != settings_of(backend) => {
            Some(BackendEvent::Changed { id, address: backend.address })
        }
        Some(_) => None,
    }
}
