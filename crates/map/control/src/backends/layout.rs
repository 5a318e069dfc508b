//! The layout of a list: everything that decides which backend owns a key. Addresses and health are no part of it.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;

use ringway_topology::{ClusterSettings, Health, Map, NodeId, Weight, ZoneName};
use xxhash_rust::xxh3::xxh3_64;

use super::{Backend, RING_NAME_LABEL, ring};
use crate::owners::PlacementRunner;

/// Number of keys that are compared if two layouts hash keys differently.
const SAMPLE_KEYS: u32 = 16_384;
/// All keys, in parts per million.
const ALL_PPM: u64 = 1_000_000;

/// The placement settings and the backends of a pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    /// The settings of the placement.
    pub settings: ClusterSettings,
    /// The backends, by name.
    pub backends: BTreeMap<NodeId, Share>,
}

/// What the placement knows of one backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Share {
    /// [`Backend::weight`].
    pub weight: Weight,
    /// [`Backend::zone`].
    pub zone: Option<ZoneName>,
    /// [`Backend::drain`].
    pub is_drained: bool,
    /// The text that another proxy's ring hashes. It is kept also if it is an address, so a new address moves no key.
    pub ring_name: Option<String>,
}

impl Share {
    /// `None` if the list does not say where the backend stands: its entry is unusable, or a ring needs its address.
    pub(super) fn of(backend: &Backend, settings: &ClusterSettings) -> Option<Self> {
        if backend.is_unusable() {
            return None;
        }
        let mut ring_name = None;
        if let Some(ring) = settings.algorithm.ring() {
            let given = backend.metadata.get(RING_NAME_LABEL).cloned();
            let of_address = ring.default_name(backend.address);
            if given.is_none() && of_address.is_some() && backend.is_absent() {
                return None;
            }
            ring_name = given.or(of_address);
        }
        Some(Self {
            weight: backend.weight,
            zone: backend.zone.clone(),
            is_drained: backend.drain,
            ring_name,
        })
    }

    /// The backend with this share in place of its own.
    pub(super) fn apply_to(&self, mut backend: Backend) -> Backend {
        backend.weight = self.weight;
        backend.zone.clone_from(&self.zone);
        backend.drain = self.is_drained;
        if let Some(name) = &self.ring_name {
            backend.metadata.insert(RING_NAME_LABEL.to_owned(), name.clone());
        }
        backend
    }

    fn changes_to(&self, other: &Self) -> Vec<String> {
        let mut changes = Vec::new();
        if self.is_drained != other.is_drained {
            changes.push(if other.is_drained { "is drained" } else { "ends its drain" }.to_owned());
        }
        if self.weight != other.weight {
            changes.push(format!("gets the weight {}", other.weight.get()));
        }
        if self.zone != other.zone {
            changes.push("changes its zone".to_owned());
        }
        if self.ring_name.is_some() && other.ring_name.is_some() && self.ring_name != other.ring_name {
            changes.push("changes its place on the ring".to_owned());
        }
        changes
    }
}

impl Layout {
    /// Identifies the layout in `ringway commit`. Equal layouts have the same digest in all proxies.
    #[must_use]
    pub fn digest(&self) -> String {
        let mut text = self.settings.terms();
        for (id, Share { weight, zone, is_drained, ring_name }) in &self.backends {
            let zone = zone.as_ref().map_or("", ZoneName::as_str);
            let ring_name = ring_name.as_deref().unwrap_or_default();
            let _ = writeln!(text, "{id} {} {zone} {is_drained} {ring_name}", weight.get());
        }
        format!("{}-{:016x}", self.settings.name, xxh3_64(text.as_bytes()))
    }

    /// The differences to another layout, each as a clause.
    pub(super) fn changes_to(&self, other: &Self) -> Vec<String> {
        let settings = self.settings.differences(other.settings.terms().as_bytes());
        let mut changes: Vec<_> = settings
            .iter()
            .map(|(name, own, others)| format!("`{name}` changes from {own} to {others}"))
            .collect();
        for (id, share) in &self.backends {
            match other.backends.get(id) {
                Some(new) => {
                    changes.extend(share.changes_to(new).iter().map(|change| format!("{id} {change}")))
                }
                None => changes.push(format!("{id} leaves")),
            }
        }
        let joining = other.backends.keys().filter(|id| !self.backends.contains_key(id));
        changes.extend(joining.map(|id| format!("{id} joins")));
        changes
    }

    /// The share of all keys that another layout takes from their first owners, in parts per million. It is 0 only if no key
    /// moves.
    ///
    /// *Cost*: two placements.
    pub(super) fn moved_ppm(&self, other: &Self) -> u32 {
        let [before, after] = [self, other].map(Self::map);
        let is_moved = |own, others| {
            let owner = before.owners(own).primary().and_then(|owner| before.node(owner));
            let next_owner = after.owners(others).primary().and_then(|owner| after.node(owner));
            owner.is_some_and(|owner| next_owner.is_none_or(|next| next.id != owner.id))
        };
        let ppm = |moved: usize, all: u32| (moved as u64 * ALL_PPM).div_ceil(all.into()) as u32;
        let hashing =
            |settings: &ClusterSettings| (settings.partitions, settings.hash_seed, settings.algorithm.ring());
        if hashing(&self.settings) == hashing(&other.settings) {
            let moved = before.partitions().filter(|partition| is_moved(*partition, *partition)).count();
            return ppm(moved, self.settings.partitions.get());
        }
        let keys = (0..SAMPLE_KEYS).map(|number| format!("key-{number}").into_bytes());
        let moved = keys.filter(|key| is_moved(before.locate(key).partition, after.locate(key).partition));
        // A sample does not prove that no key moves.
        ppm(moved.count(), SAMPLE_KEYS).max(1)
    }

    fn map(&self) -> Map {
        let backends: Vec<_> =
            self.backends.iter().map(|(id, share)| share.apply_to(Backend::named(id.clone()))).collect();
        let nodes: Vec<_> = backends.iter().map(|backend| backend.node(Health::Alive)).collect();
        let settings = Arc::new(self.settings.clone());
        let claims = PlacementRunner::new(&settings).derived(&nodes, &ring::ring_names(backends.iter()));
        Map::new(settings, nodes, claims)
    }
}
