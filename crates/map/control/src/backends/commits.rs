//! The lists of a pool without failover. Its backends keep their own data, so its owners change only by a commit.
//!
//! The source's list gives the *desired* [`Layout`], and maps are made of the *committed* one:
//!
//! | the list | in the map |
//! |---|---|
//! | is the first one | it is committed, if it places every backend |
//! | has a change that moves no key, such as a new address | it is committed |
//! | has only stores whose companions move the values | it is committed |
//! | has any other change | the committed layout stays, with the list's addresses; the change is pending |
//! | lacks a committed backend | that backend is down, and keeps its keys |
//! | has no known name or address, after a start | it is the first list of a new pool |

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;

use ringway_topology::{ClusterSettings, NodeId};

use super::layout::{Layout, Share};
use super::{BACKENDS_MAX, Backend, POD_IS_GONE};

/// The [`Backend::stop_reason`] of a committed backend that the list lacks.
pub const MISSING_FROM_LIST: &str = "it is missing from the list";
/// Largest number of changes that the text of a pending change names.
const CHANGES_NAMED_MAX: usize = 6;

/// When a changed list changes the owners of keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OwnerChanges {
    /// At once: the pool has failover, or its protocol has commits of its own.
    AtOnce,
    /// By a commit.
    ByCommit,
}

/// What a proxy must remember of a pool across a restart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommittedList {
    /// The layout in use.
    pub layout: Layout,
    /// The names that have waited for a commit. A list with only such names is no new pool.
    pub waiting: BTreeSet<NodeId>,
    /// The last known address of each backend in `layout`. A list with such an address is no new pool either.
    pub addresses: BTreeMap<NodeId, SocketAddr>,
}

impl CommittedList {
    /// Whether the list has a known name, or a known address under another name.
    fn knows_any(&self, listed: &BTreeMap<NodeId, Backend>) -> bool {
        let addresses: BTreeSet<_> = self.addresses.values().collect();
        listed.iter().any(|(id, backend)| {
            self.layout.backends.contains_key(id)
                || self.waiting.contains(id)
                || addresses.contains(&backend.address)
        })
    }
}

/// A change that waits for a commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingChange {
    /// Names the desired layout in a commit.
    pub digest: String,
    /// The differences to the committed layout, such as `web-4 joins`.
    pub changes: Vec<String>,
    /// The share of all keys that would get another owner, in parts per million.
    pub moved_ppm: u32,
    /// The backends with keys that the list lacks.
    pub missing: Vec<NodeId>,
}

impl fmt::Display for PendingChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let named = &self.changes[..self.changes.len().min(CHANGES_NAMED_MAX)];
        write!(f, "a change waits for a commit ({}", named.join(", "))?;
        if named.len() < self.changes.len() {
            write!(f, ", and {} more", self.changes.len() - named.len())?;
        }
        let tenths = self.moved_ppm.div_ceil(1_000);
        write!(f, "): {}.{} % of the keys would move, and their data would not", tenths / 10, tenths % 10)
    }
}

/// The committed and the desired layout of one pool.
#[derive(Debug)]
pub(super) struct Commits {
    /// The placement settings of the configuration.
    desired_settings: ClusterSettings,
    committed: Option<CommittedList>,
    /// No list has shown yet that `committed`, which is of an earlier process, belongs to this pool.
    is_unconfirmed: bool,
    pending: Option<(Layout, PendingChange)>,
    /// The last usable list of the source.
    listed: BTreeMap<NodeId, Backend>,
}

impl Commits {
    pub(super) fn new(desired_settings: ClusterSettings) -> Self {
        Self {
            desired_settings,
            committed: None,
            is_unconfirmed: false,
            pending: None,
            listed: BTreeMap::new(),
        }
    }

    pub(super) fn restore(&mut self, list: CommittedList, is_of_earlier_process: bool) {
        self.committed = Some(list);
        self.is_unconfirmed = is_of_earlier_process;
    }

    /// Forgets all layouts, because the pool follows its list from now on.
    pub(super) fn reset(&mut self) {
        *self = Self::new(self.desired_settings.clone());
    }

    /// The settings that maps are made with.
    pub(super) fn settings(&self) -> &ClusterSettings {
        self.committed.as_ref().map_or(&self.desired_settings, |committed| &committed.layout.settings)
    }

    pub(super) fn committed(&self) -> Option<&CommittedList> {
        self.committed.as_ref()
    }

    pub(super) fn pending(&self) -> Option<&PendingChange> {
        self.pending.as_ref().map(|(_, change)| change)
    }

    /// Takes a list with distinct names.
    ///
    /// # Errors
    /// The list would be the first one, and does not place every backend.
    pub(super) fn follow(&mut self, list: Vec<Backend>) -> Result<(), String> {
        let listed: BTreeMap<_, _> = list.into_iter().map(|backend| (backend.id.clone(), backend)).collect();
        let is_new_pool = |committed: &CommittedList| self.is_unconfirmed && !committed.knows_any(&listed);
        let known = self.committed.as_ref().filter(|committed| !is_new_pool(committed));
        let desired = desired_layout(&self.desired_settings, &listed, known.map(|it| &it.layout))?;
        let change = match known {
            Some(_) if listed.values().all(Backend::is_forwarding) => None,
            Some(committed) => self.change_to(&committed.layout, &desired),
            None => None,
        };
        self.is_unconfirmed = false;
        self.listed = listed;
        match (change, &mut self.committed) {
            (Some(change), Some(CommittedList { layout, waiting, addresses })) => {
                *addresses = addresses_of(layout, &self.listed, addresses);
                let joining = desired.backends.keys().filter(|id| !layout.backends.contains_key(id));
                let room = BACKENDS_MAX.saturating_sub(waiting.len());
                waiting.extend(joining.take(room).cloned());
                self.pending = Some((desired, change));
            }
            _ => self.commit(desired),
        }
        Ok(())
    }

    /// The pending layout, if it has this digest.
    pub(super) fn pending_layout(&self, digest: &str) -> Option<&Layout> {
        let (layout, change) = self.pending.as_ref()?;
        (change.digest == digest).then_some(layout)
    }

    pub(super) fn commit(&mut self, layout: Layout) {
        self.committed = Some(self.committed_with(layout));
        self.pending = None;
    }

    /// What [`Self::committed`] would be after a commit of this layout.
    pub(super) fn committed_with(&self, layout: Layout) -> CommittedList {
        let waiting = self.committed.iter().flat_map(|committed| &committed.waiting);
        let waiting = waiting.filter(|id| !layout.backends.contains_key(id)).cloned().collect();
        let no_addresses = BTreeMap::new();
        let former = self.committed.as_ref().map_or(&no_addresses, |committed| &committed.addresses);
        let addresses = addresses_of(&layout, &self.listed, former);
        CommittedList { layout, waiting, addresses }
    }

    /// The committed backends, with the addresses of the last list. `in_use` finds a backend of the present map.
    pub(super) fn backends<'b>(&self, in_use: impl Fn(&NodeId) -> Option<&'b Backend>) -> Vec<Backend> {
        let backend = |(id, share): (&NodeId, &Share)| {
            let backend = match (self.listed.get(id), in_use(id)) {
                (Some(listed), _) => listed.clone(),
                (None, Some(last)) if last.is_ephemeral() => last.clone().absent(POD_IS_GONE),
                (None, Some(last)) => last.clone().absent(MISSING_FROM_LIST),
                (None, None) => Backend::named(id.clone()).absent(MISSING_FROM_LIST),
            };
            share.apply_to(backend)
        };
        self.committed.iter().flat_map(|committed| &committed.layout.backends).map(backend).collect()
    }

    /// `None` if the desired layout needs no commit.
    fn change_to(&self, committed: &Layout, desired: &Layout) -> Option<PendingChange> {
        if committed == desired {
            return None;
        }
        let is_missing =
            |(id, share): &(&NodeId, &Share)| !share.is_drained && !desired.backends.contains_key(id);
        let missing: Vec<_> =
            committed.backends.iter().filter(is_missing).map(|(id, _)| id.clone()).collect();
        // Sources repeat their lists, and a placement may take long.
        if let Some((_, change)) = self.pending.as_ref().filter(|(layout, _)| layout == desired) {
            return Some(change.clone());
        }
        let moved_ppm = committed.moved_ppm(desired);
        let changes = committed.changes_to(desired);
        (moved_ppm > 0).then(|| PendingChange { digest: desired.digest(), changes, moved_ppm, missing })
    }
}

/// The address of each backend of a layout: the listed one, or else the former one.
fn addresses_of(
    layout: &Layout,
    listed: &BTreeMap<NodeId, Backend>,
    former: &BTreeMap<NodeId, SocketAddr>,
) -> BTreeMap<NodeId, SocketAddr> {
    let address = |id: &NodeId| match listed.get(id) {
        Some(backend) if backend.address != Backend::NO_ADDRESS => Some(backend.address),
        _ => former.get(id).copied(),
    };
    layout.backends.keys().filter_map(|id| Some((id.clone(), address(id)?))).collect()
}

/// The layout of a list. A backend that the list does not place keeps its committed share, if it has one.
///
/// *Errors*: nothing is committed, so the keys of such a backend would go to the others.
fn desired_layout(
    settings: &ClusterSettings,
    listed: &BTreeMap<NodeId, Backend>,
    committed: Option<&Layout>,
) -> Result<Layout, String> {
    let mut backends = BTreeMap::new();
    for (id, backend) in listed {
        let share = match (Share::of(backend, settings), committed) {
            (Some(share), _) => Some(share),
            (None, Some(committed)) => committed.backends.get(id).cloned(),
            (None, None) => {
                let cause = backend.stop_reason().unwrap_or_default();
                return Err(format!(
                    "without failover, the first list must place the keys of {id}, but {cause}"
                ));
            }
        };
        backends.extend(share.map(|share| (id.clone(), share)));
    }
    Ok(Layout { settings: settings.clone(), backends })
}
