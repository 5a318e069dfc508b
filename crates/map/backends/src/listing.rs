//! What a source has read: the valid entries of its list, and the invalid ones beside them. No I/O.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ringway_control::backends::{RenamedBackend, UnusableEntry};
use ringway_topology::NodeId;

use crate::list::ListedBackend;

/// Longest part of an entry's name that a message quotes, so that the cause still fits.
const NAME_CHARS_MAX: usize = 120;

/// The result of reading a source: a list, or the reason why there is none.
pub(crate) type Reading = Result<Listing, String>;

/// A list of backends that may contain host names.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Listing {
    pub(crate) backends: Vec<ListedBackend>,
    /// Addresses that the source itself has given, by host. These hosts are not looked up.
    pub(crate) addresses: BTreeMap<String, Vec<IpAddr>>,
    /// The invalid entries, each after its place in the source, such as the path of a ZooKeeper node.
    pub(crate) invalid: Vec<(String, UnusableEntry)>,
    /// The ids of entries by their places. An id may be made of the entry's value, so an invalid value hides it.
    ids: BTreeMap<String, NodeId>,
    /// The backends that the source has lately given other names.
    pub(crate) renamed: Vec<RenamedBackend>,
}

impl From<Vec<ListedBackend>> for Listing {
    fn from(backends: Vec<ListedBackend>) -> Self {
        Self { backends, ..Self::default() }
    }
}

impl Listing {
    /// Adds the entry at `place`, which messages name. `id` is what an invalid entry's name suggests.
    pub(crate) fn add(&mut self, place: String, id: Option<NodeId>, entry: Result<ListedBackend, String>) {
        match entry {
            Ok(backend) => {
                self.ids.insert(place, backend.id.clone());
                self.backends.push(backend);
            }
            Err(problem) => {
                let shown: String = place.chars().take(NAME_CHARS_MAX).collect();
                let cut = if shown.len() < place.len() { "…" } else { "" };
                self.invalid.push((place, UnusableEntry::new(id, &format!("{shown}{cut}: {problem}"))));
            }
        }
    }

    /// The list, if it has a valid entry. Otherwise the first problem, or `if_empty` if there is no entry at all.
    pub(crate) fn into_reading(self, if_empty: impl FnOnce() -> String) -> Reading {
        if !self.backends.is_empty() {
            return Ok(self);
        }
        Err(self.invalid.into_iter().next().map_or_else(if_empty, |(_, entry)| entry.problem))
    }

    /// Gives invalid entries the ids that they had when they were valid.
    pub(crate) fn inherit_ids(&mut self, previous: &Self) {
        for (place, entry) in &mut self.invalid {
            if let Some(id) = previous.ids.get(place) {
                entry.id = Some(id.clone());
                self.ids.insert(place.clone(), id.clone());
            }
        }
    }
}
