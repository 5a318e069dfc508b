//! `upstream.body_memory_max`: the memory of all request bodies that a process reads whole.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use ringway_choice::Reason;
use ringway_choice::body_budget::{BodyBudget, Destination};
use tokio::sync::{Notify, Semaphore};
use xxhash_rust::xxh3::xxh3_64;

use crate::router_core::RouterCore;

/// Maximum number of HTTP/2 uploads that wait for memory. Their unread bytes must stay below the 34 MiB that a connection
/// takes outside its window. Otherwise they would block the uploads that have the memory.
pub(crate) const WAITING_STREAMS_MAX: usize = 100;

/// What all workers share.
#[derive(Debug)]
pub(crate) struct SharedBodyMemory {
    budget: Mutex<BodyBudget>,
    /// Number of bodies that wait for memory.
    waiting: AtomicUsize,
    /// One permit for each of [`WAITING_STREAMS_MAX`].
    pub(crate) stream_places: Semaphore,
    /// The first waiting body holds this lock, which is fair.
    turn: tokio::sync::Mutex<()>,
    /// Wakes the first waiting body.
    freed: Notify,
}

/// One body's share of the memory.
pub(crate) struct BodyMemory {
    core: Rc<RouterCore>,
    bytes: usize,
    admitted: Cell<Option<Destination>>,
}

impl Default for SharedBodyMemory {
    fn default() -> Self {
        Self {
            budget: Mutex::default(),
            waiting: AtomicUsize::new(0),
            stream_places: Semaphore::new(WAITING_STREAMS_MAX),
            turn: tokio::sync::Mutex::default(),
            freed: Notify::new(),
        }
    }
}

impl SharedBodyMemory {
    /// Whether a body waits for memory.
    pub(crate) fn is_contended(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }
}

impl BodyMemory {
    pub(crate) fn new(core: &Rc<RouterCore>) -> Self {
        Self { core: Rc::clone(core), bytes: 0, admitted: Cell::new(None) }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The limit for all bodies.
    pub(crate) fn max(&self) -> usize {
        self.core.options.upstream.body_memory_max
    }

    /// Grows the share if all bodies then stay within `max`. Returns whether it has grown.
    pub(crate) fn try_grow_to(&mut self, bytes: usize, max: usize) -> bool {
        if !self.budget().grow(bytes - self.bytes, max) {
            return false;
        }
        self.core.dispatcher.metrics.add_body_memory((bytes - self.bytes) as i64);
        self.bytes = bytes;
        true
    }

    /// Waits until the share has grown, in the order of arrival. All waiting bodies together must leave room for that.
    pub(crate) async fn wait_for(&mut self, bytes: usize, max: usize) {
        let core = Rc::clone(&self.core);
        let _waiting = WaitingBody::new(&core);
        let _turn = core.body_memory.turn.lock().await;
        while !self.try_grow_to(bytes, max) {
            core.body_memory.freed.notified().await;
        }
    }

    /// Frees what the share has above `bytes`.
    pub(crate) fn shrink_to(&mut self, bytes: usize) {
        let freed = self.bytes.saturating_sub(bytes);
        self.budget().free(freed, self.admitted.get());
        self.bytes -= freed;
        self.core.dispatcher.metrics.add_body_memory(-(freed as i64));
        self.core.body_memory.freed.notify_one();
    }

    /// Lets the complete body wait for the response of its pool. `key` is the hash of its key.
    ///
    /// *Errors*: the bodies of that pool or key have their share of the memory.
    #[cold]
    pub(crate) fn admit(&self, pool: Option<usize>, key: Option<u64>) -> Result<(), Reason> {
        let pool = pool.map(|at| &self.core.dispatcher.pools[at]);
        let name = pool.and_then(|pool| pool.name.as_deref()).unwrap_or_default();
        let destination =
            Destination { pool: pool.is_none_or(|it| !it.is_only).then(|| xxh3_64(name.as_bytes())), key };
        if self.bytes > 0 && !self.budget().admit(self.bytes, destination, self.max()) {
            return Err(Reason::BodyMemoryFull);
        }
        self.admitted.set(Some(destination));
        Ok(())
    }

    fn budget(&self) -> MutexGuard<'_, BodyBudget> {
        self.core.body_memory.budget.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for BodyMemory {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

/// Counts a body as waiting until it is dropped.
struct WaitingBody<'c>(&'c RouterCore);

impl<'c> WaitingBody<'c> {
    fn new(core: &'c RouterCore) -> Self {
        core.body_memory.waiting.fetch_add(1, Ordering::Relaxed);
        core.dispatcher.metrics.add_waiting_bodies(1);
        Self(core)
    }
}

impl Drop for WaitingBody<'_> {
    fn drop(&mut self) {
        self.0.body_memory.waiting.fetch_sub(1, Ordering::Relaxed);
        self.0.dispatcher.metrics.add_waiting_bodies(-1);
    }
}
