//! The signals of one worker to its connections: the drain, and the order to give up a place.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use super::handover::{self, Role};
use super::places::ClientPlaces;

/// When a worker drains, how long a client that has never sent a byte may still send one. The kernel may already hold
/// bytes for which the runtime has not processed an event yet.
pub const SILENT_GRACE: Duration = Duration::from_millis(100);
/// The same after a restart, for all idle connections. No load balancer has led the clients away, and a request that
/// crosses the close would fail.
const RESTART_GRACE: Duration = Duration::from_secs(10);

/// How long a draining worker waits for the first byte of a request.
#[cold]
#[must_use]
pub fn silent_grace() -> Duration {
    if handover::role() == Role::Replaced { RESTART_GRACE } else { SILENT_GRACE }
}

/// One worker's drain flag. Reading it costs a load. Each connection registers its waker once.
#[derive(Debug, Default)]
pub struct DrainSignal {
    has_begun: Cell<bool>,
    is_announced: Cell<bool>,
    next: Cell<u64>,
    wakers: RefCell<BTreeMap<u64, Waker>>,
    places: Arc<ClientPlaces>,
}

impl DrainSignal {
    pub(super) fn new(places: Arc<ClientPlaces>) -> Self {
        Self { places, ..Self::default() }
    }

    /// Sets the flag and wakes every connection.
    pub fn begin(&self) {
        self.has_begun.set(true);
        for waker in std::mem::take(&mut *self.wakers.borrow_mut()).into_values() {
            waker.wake();
        }
    }

    /// Announces that the drain will begin soon. Wakes no connection: all requests are served as before.
    pub fn announce(&self) {
        self.is_announced.set(true);
    }

    /// Whether the worker drains or will drain soon. Health checks report it, so that load balancers send new requests
    /// elsewhere.
    #[inline]
    #[must_use]
    pub fn is_announced(&self) -> bool {
        self.is_announced.get() || self.has_begun.get()
    }

    /// A connection's view of the flag.
    #[must_use]
    pub fn watch(self: &Rc<Self>) -> DrainWatch {
        let id = self.next.get();
        self.next.set(id + 1);
        DrainWatch { drain: Rc::clone(self), id, is_registered: false, offer: None }
    }
}

/// One connection's view of its worker's [`DrainSignal`].
#[derive(Debug)]
pub struct DrainWatch {
    drain: Rc<DrainSignal>,
    id: u64,
    is_registered: bool,
    /// Set once the client has left.
    offer: Option<u64>,
}

impl DrainWatch {
    /// Whether the worker drains. If not, the calling task is woken when the drain begins. The waker is registered
    /// once, because a task's waker does not change.
    #[inline]
    pub fn is_draining(&mut self, context: &Context<'_>) -> bool {
        if self.drain.has_begun.get() {
            return true;
        }
        if !self.is_registered {
            self.register(context);
        }
        false
    }

    /// For a connection whose client has left: whether a new client has taken its place at the limit of connections. If
    /// not, the calling task is woken when that happens.
    pub fn has_lost_place(&mut self, context: &Context<'_>) -> bool {
        let places = &self.drain.places;
        let offer = *self.offer.get_or_insert_with(|| places.offer(context.waker()));
        !places.is_offered(offer)
    }

    #[cold]
    fn register(&mut self, context: &Context<'_>) {
        self.is_registered = true;
        self.drain.wakers.borrow_mut().insert(self.id, context.waker().clone());
    }
}

impl Drop for DrainWatch {
    fn drop(&mut self) {
        self.drain.wakers.borrow_mut().remove(&self.id);
        if let Some(offer) = self.offer {
            self.drain.places.withdraw_offer(offer);
        }
    }
}
