//! Where the map of a service comes from.

use std::fmt;
use std::sync::Arc;

use ringway_topology::SnapshotCell;
use tokio::sync::watch;

use crate::hints::ClaimQueue;

/// A service as a router sees it: the map, and the queue for claims that nodes name.
#[derive(Clone)]
pub struct MapFeed {
    /// The map.
    pub snapshot: SnapshotCell,
    /// Changes its value after every publication of a map (`Member::map_changed`).
    pub changed: watch::Receiver<u64>,
    /// Whether the first map is complete. Each worker calls this until it returns `true`, and again after a reload. A
    /// later map may be outdated, but not incomplete.
    pub ready: Arc<dyn Fn() -> bool + Send + Sync>,
    /// Claims that nodes name in a refusal are queued here. The program that runs the control plane takes them out
    /// ([`ClaimQueue::next`]).
    pub claims: ClaimQueue,
}

impl fmt::Debug for MapFeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MapFeed").finish_non_exhaustive()
    }
}
