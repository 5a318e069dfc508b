//! A cell that publishes the current map to all readers.

use std::sync::Arc;

use arc_swap::{ArcSwap, Cache};

use crate::map::Map;

/// Holds the current map. There is one writer, `crates/map/member` or `crates/map/backends`, and any number of
/// readers. Clones share the cell.
#[derive(Debug, Clone)]
pub struct SnapshotCell {
    current: Arc<ArcSwap<Map>>,
}

impl SnapshotCell {
    /// Creates a cell with a first map.
    #[must_use]
    pub fn new(map: Map) -> Self {
        Self { current: Arc::new(ArcSwap::from_pointee(map)) }
    }

    /// The current map. For control paths and tests; a worker uses a [`SnapshotReader`].
    #[must_use]
    pub fn load(&self) -> Arc<Map> {
        self.current.load_full()
    }

    /// Replaces the map. Requests in flight continue with the map that they began with.
    pub fn publish(&self, map: Arc<Map>) {
        self.current.store(map);
    }

    /// A reader for one worker.
    #[must_use]
    pub fn reader(&self) -> SnapshotReader {
        SnapshotReader { cache: Cache::new(Arc::clone(&self.current)) }
    }
}

/// One worker's cached view of the cell.
///
/// *Cost*: a load and a comparison while the map is unchanged; one update of a reference count after a change.
#[derive(Debug, Clone)]
pub struct SnapshotReader {
    cache: Cache<Arc<ArcSwap<Map>>, Arc<Map>>,
}

impl SnapshotReader {
    /// The current map.
    #[inline]
    pub fn load(&mut self) -> &Arc<Map> {
        self.cache.load()
    }
}
