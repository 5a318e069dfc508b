//! Ordinary servers as backends: turns a list of servers into a partition map.
//!
//! A source is a list in the configuration, a watched file, DNS or a registry. `ringway-backends` reads it and
//! reports every reading as one [`Observation`]. [`BackendPlane`] turns observations into maps, as [`crate::Plane`]
//! does with gossip, and is driven the same way.
//!
//! | file | what it does |
//! |---|---|
//! | `conflicts` | which entries of a reading are used if some are invalid or contradict each other |
//! | `list` | which backends are in use: identity by name, delayed removal, the own zone, unusable lists |
//! | `commits` | without failover: which list is in use, and which change waits for a commit |
//! | `layout` | the part of a list that decides about owners, and how many keys a change of it moves |
//! | `absent` | backends that keep their keys without an address |
//! | [`names`] | the ids and zones that names from other systems become |
//! | `pods` | the list for the endpoints of a Kubernetes Service |
//! | `ring` | the names that another proxy's ring hashes for backends |
//! | `checks` | health checks: their schedule, and what results mean |
//! | `reuse` | which connection a health check uses |
//! | `stand_ins` | which backend gets the keys of one that does not serve |
//! | `plane` | the state machine: placement, maps, events |
//! | `view` | the status of listed backends |
//!
//! *Invariants.* Health never changes who owns a key. An empty or failed reading changes nothing. Equal lists without
//! unusable entries give equal maps in every proxy of a zone, whatever the earlier lists were, once missing backends have
//! been removed. Without failover, equal commits give equal owners.

mod absent;
mod checks;
mod commits;
mod conflicts;
mod fixed_partitions;
mod layout;
mod list;
pub mod names;
mod patience;
mod plane;
mod pods;
mod reuse;
mod ring;
mod stand_ins;
mod view;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use ringway_topology::{Health, NodeEntry, NodeId, Phase, StoreId, Weight, ZoneName};

pub use checks::{CheckOrder, CheckRules};
pub use commits::{CommittedList, MISSING_FROM_LIST, OwnerChanges, PendingChange};
pub use conflicts::{UnusableEntry, UsableList, resolve_conflicts};
pub use layout::{Layout, Share};
pub use list::{BACKENDS_MAX, HOLD_REMOVED_DEFAULT, ListProblem};
pub use patience::{BackendLoad, CheckPatience};
pub use plane::{BackendEvent, BackendPlane, BackendPlaneOptions, ZONE_OF_BACKENDS};
pub use pods::{POD_IS_GONE, PodEndpoint, PodList, PodRules, PodsProblem, follow_refused_list};
pub use reuse::{
    CheckConnection, ConnectionReuse, KEEPING_BACKENDS_MIN, KEPT_CHECK_TIMEOUT, KeptCheckOutcome,
};
pub use ring::{RING_NAME_LABEL, check_ring_names};
pub use ringway_reason::failure::BackendError;
pub use view::{BackendStatus, BackendsView, LastCheck, OwnZoneView};

/// A backend as its source lists it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backend {
    /// The name of the backend. Keys belong to the name: a backend that returns with another address keeps its keys.
    pub id: NodeId,
    /// The address where it serves requests.
    pub address: SocketAddr,
    /// The host name in the list, if the list has one.
    pub host: Option<String>,
    /// The share of the keys, relative to the other backends.
    pub weight: Weight,
    /// The failure zone; `None` puts it into a zone that all such backends share.
    pub zone: Option<ZoneName>,
    /// Whether the backend is drained: it gives its keys to the others and stays in the list.
    pub drain: bool,
    /// Labels for people. Only [`RING_NAME_LABEL`] has a meaning.
    pub metadata: BTreeMap<String, String>,
    /// What the source knows about the backend.
    pub facts: SourceFacts,
}

/// What a source knows about a backend beyond its entry. No entry of a list can set these facts.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SourceFacts {
    /// See [`Backend::stopped`].
    stop_reason: Option<String>,
    /// See [`Backend::absent`].
    is_absent: bool,
    /// See [`Backend::unusable`].
    is_unusable: bool,
    /// See [`Backend::ephemeral`].
    is_ephemeral: bool,
    /// The backend is the companion of a store.
    is_forwarding: bool,
    /// See [`NodeEntry::multiplexes`].
    multiplexes: bool,
    /// The first and the last partition of each range of [`Backend::with_partitions`].
    partitions: Option<Vec<(u32, u32)>>,
}

impl Backend {
    /// The same backend, as the companion of a store. It forwards each request to the owner of its key, so no map of such
    /// backends can lose a write.
    pub(crate) fn forwarding(mut self) -> Self {
        self.facts.is_forwarding = true;
        self
    }

    /// The same backend, to which routers may multiplex their requests.
    pub(crate) fn multiplexing(mut self) -> Self {
        self.facts.multiplexes = true;
        self
    }

    fn is_forwarding(&self) -> bool {
        self.facts.is_forwarding
    }

    /// The backend's entry in a map.
    pub(crate) fn node(&self, health: Health) -> NodeEntry {
        NodeEntry {
            id: self.id.clone(),
            zone: self.zone.clone().unwrap_or_else(|| ZoneName::new(ZONE_OF_BACKENDS).expect("a valid name")),
            weight: self.weight,
            store: StoreId(0),
            data: self.address,
            peer: None,
            phase: if self.drain { Phase::Leaving } else { Phase::Active },
            health,
            multiplexes: self.facts.multiplexes,
        }
    }
}

/// The result of reading a source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Observation {
    /// The complete list. An empty one is treated like a failure: it changes nothing.
    Backends(Vec<Backend>),
    /// The source could not be read, with the reason for people. The last list stays in use. The source reports its
    /// list again as soon as it can be read, even if the list is unchanged.
    Failed(String),
}

/// A server whose name has changed because of other entries, so that its keys have moved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RenamedBackend {
    /// The name before the change.
    pub from: NodeId,
    /// The present name.
    pub to: NodeId,
}

/// A listed backend whose host name does not resolve.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnresolvedBackend {
    /// The name of the backend.
    pub id: NodeId,
    /// Why the last lookup of the host name failed.
    pub problem: String,
    /// The last known address, which stays in use. `None`: the backend is left out, or down in a pool without
    /// failover.
    pub last_address: Option<IpAddr>,
}
