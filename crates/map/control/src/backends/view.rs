//! The status of listed backends, for status pages.

use std::collections::BTreeMap;
use std::time::Duration;

use ringway_reason::failure::Failure;
use ringway_topology::{NodeId, ZoneName};

use super::{OwnerChanges, PendingChange, RenamedBackend, UnresolvedBackend, UnusableEntry};

/// The source of the list, and the status of each backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackendsView {
    /// The setting that configures the source, such as `backends.list`.
    pub source: String,
    /// Whether the list in use comes from the previous source, because the new source has not returned a list since the
    /// reload.
    pub is_former_list: bool,
    /// Why the last reading was rejected, if it was. The last good list stays in use.
    pub problem: Option<String>,
    /// The listed backends whose host names do not resolve. The process that looks the names up adds them.
    pub unresolved: Vec<UnresolvedBackend>,
    /// The entries that are not used as they are listed. The process that reads the source adds them.
    pub unusable: Vec<UnusableEntry>,
    /// The SRV targets whose names have changed lately. The process that reads the source adds them.
    pub renamed: Vec<RenamedBackend>,
    /// When the list was last read; `None` before the first time.
    pub read_at: Option<Duration>,
    /// The backends in use, ascending by name.
    pub backends: Vec<BackendStatus>,
    /// `None` if the backends of all zones are meant to be in use.
    pub own_zone: Option<OwnZoneView>,
    /// When a changed list changes the owners of keys.
    pub owner_changes: OwnerChanges,
    /// The change that waits for a commit.
    pub pending: Option<PendingChange>,
}

/// The zones of a list from which a router uses only the backends of its own zone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnZoneView {
    /// The router's zone.
    pub zone: ZoneName,
    /// The weight of each zone's backends, without drained ones. If the router's zone is missing, all backends are in use.
    pub weights: BTreeMap<ZoneName, u64>,
    /// The listed backends that are not in use, because they are in other zones.
    pub left_out: Vec<NodeId>,
}

/// One backend in use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackendStatus {
    /// The name of the backend.
    pub id: NodeId,
    /// Since when the list lacks the backend. It keeps its keys for `hold_removed`.
    pub missing_since: Option<Duration>,
    /// Why its last health check failed, if it did.
    pub check_problem: Option<String>,
    /// The kind of that problem, if it has a known one.
    pub check_failure: Option<Failure>,
    /// Its last health check; `None` before the first one has ended.
    pub last_check: Option<LastCheck>,
}

/// When a health check ended, and how long it took.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LastCheck {
    /// When the check ended.
    pub ended_at: Duration,
    /// From the attempt to connect until the result.
    pub duration: Duration,
}
