//! What all workers know of a pool's backends. A verdict belongs to the process, and only sockets belong to a worker.
//!
//! Reading takes no lock. A request takes one only if its result changes the [`BackendHealth`] of its backend: a failure,
//! the first success after one, or a probe.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwap;
use ringway_choice::admission::ProcessAdmission;
use ringway_choice::health::BackendHealth;
use ringway_net::upstream::AllWorkers;
use ringway_topology::{Health, Map, NodeEntry, SnapshotCell};

use crate::admission::RequestKind;

/// The backends of one pool, for the whole process. A reload that changes how they are judged or reached makes a new one.
#[derive(Debug, Default)]
pub struct SharedBackends {
    newest: Mutex<Option<BackendsOfMap>>,
}

#[derive(Debug)]
struct BackendsOfMap {
    map: Arc<Map>,
    by_index: BackendList,
}

/// The backends of one map, by their index in it.
pub(crate) type BackendList = Arc<[Arc<SharedBackend>]>;

/// One backend at one address.
#[derive(Debug, Default)]
pub struct SharedBackend {
    /// Whether `health` differs from the default. Requests to a healthy backend read only this flag.
    has_record: AtomicBool,
    health: ArcSwap<BackendHealth>,
    /// Held while the two fields above change.
    changing: Mutex<()>,
    pub(crate) connections: Arc<AllWorkers>,
    pub(crate) admission: OnceLock<[ProcessAdmission; RequestKind::COUNT]>,
}

/// The one request that tries an ejected backend. If it ends without a result, the next request tries.
#[derive(Debug)]
pub struct Probe<'n> {
    backend: &'n SharedBackend,
    began_at: Duration,
}

impl SharedBackends {
    /// The backends of a worker's map. Only the newest map changes records, so a worker with an older one resets none,
    /// and blames no new address.
    ///
    /// *Cost*: a pass over the backends for the first worker with a new map.
    pub(crate) fn of_map(&self, map: &Arc<Map>, snapshot: &SnapshotCell, are_plain: bool) -> BackendList {
        let mut known = self.newest.lock().unwrap_or_else(PoisonError::into_inner);
        let newest_map = snapshot.load();
        let newest = match known.take() {
            Some(known) if Arc::ptr_eq(&known.map, &newest_map) => known,
            Some(known) => known.follow(Arc::clone(&newest_map), are_plain),
            None => {
                let by_index = newest_map.nodes().iter().map(|_| Arc::default()).collect();
                BackendsOfMap { map: Arc::clone(&newest_map), by_index }
            }
        };
        let newest = known.insert(newest);
        if Arc::ptr_eq(map, &newest.map) {
            return Arc::clone(&newest.by_index);
        }
        let shared = |entry| newest.find(map, entry).map(|(_, backend)| Arc::clone(backend));
        map.nodes().iter().map(|entry| shared(entry).unwrap_or_default()).collect()
    }
}

impl BackendsOfMap {
    fn follow(&self, map: Arc<Map>, are_plain: bool) -> Self {
        let keep = |entry: &NodeEntry| {
            let Some((before, backend)) = self.find(&map, entry) else { return Arc::default() };
            // A backend that passes its checks again does not wait for the end of its ejection.
            if are_plain && before.health.is_down() && entry.health == Health::Alive {
                backend.change(|health| *health = BackendHealth::default());
            }
            Arc::clone(backend)
        };
        let by_index = map.nodes().iter().map(keep).collect();
        Self { map, by_index }
    }

    /// The backend that has the name, the address and the host name of an entry of another map.
    fn find(&self, other_map: &Map, entry: &NodeEntry) -> Option<(&NodeEntry, &Arc<SharedBackend>)> {
        let (index, own) = self.map.node_by_id(&entry.id)?;
        let is_same = own.data == entry.data && self.map.host_name(&own.id) == other_map.host_name(&own.id);
        is_same.then(|| (own, &self.by_index[usize::from(index.0)]))
    }
}

impl SharedBackend {
    /// Whether [`Self::health`] may differ from the default.
    #[inline(always)]
    pub(crate) fn has_record(&self) -> bool {
        self.has_record.load(Ordering::Acquire)
    }

    /// Whether the record meets a condition that the default does not meet.
    #[inline(always)]
    pub fn is(&self, condition: impl FnOnce(&BackendHealth) -> bool) -> bool {
        self.has_record() && condition(&self.health())
    }

    #[cold]
    pub(crate) fn health(&self) -> BackendHealth {
        **self.health.load()
    }

    /// Changes the record. `change` may run twice.
    #[cold]
    pub fn change<T>(&self, change: impl Fn(&mut BackendHealth) -> T) -> T {
        let before = self.health();
        let mut after = before;
        let result = change(&mut after);
        if after == before {
            return result;
        }
        let _changing = self.changing.lock().unwrap_or_else(PoisonError::into_inner);
        let mut health = self.health();
        let result = change(&mut health);
        self.health.store(Arc::new(health));
        self.has_record.store(health != BackendHealth::default(), Ordering::Release);
        result
    }

    /// [`Self::change`] for good news, which cannot change the default.
    #[inline(always)]
    pub fn improve(&self, change: impl Fn(&mut BackendHealth)) {
        if self.has_record() {
            self.change(change);
        }
    }

    /// `None` unless an ejection is over, and no other request tries the backend.
    #[cold]
    pub(crate) fn begin_probe(&self, now: Duration) -> Option<Box<Probe<'_>>> {
        self.change(|health| health.begin_attempt(now))
            .then(|| Box::new(Probe { backend: self, began_at: now }))
    }
}

impl Drop for Probe<'_> {
    #[cold]
    fn drop(&mut self) {
        self.backend.change(|health| health.end_probe(self.began_at));
    }
}
