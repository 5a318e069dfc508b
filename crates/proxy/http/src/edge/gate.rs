//! The concurrency limit between a worker's connections and its service.
//!
//! A request's future takes some kilobytes. If each connection reserved memory for a future of its own, idle
//! connections would take more memory than all requests in flight. So the futures live in slots that requests share.
//! The slot that was used last is reused first, because it is most likely still in the processor's cache.

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use http::{Request, Response};

use super::{ConnectionInfo, WorkerService};
use crate::body::Body;

/// Maximum number of free slots that one worker keeps allocated.
const SLOTS_MAX: usize = 256;

/// A service as a function. [`gate()`] makes it from [`WorkerService::call`].
pub(super) trait RequestHandler: 'static {
    /// The future of one response.
    type ResponseFuture: Future<Output = Response<Body>> + 'static;

    /// Answers one request.
    fn serve(&self, request: Request<Body>, info: ConnectionInfo) -> Self::ResponseFuture;
}

impl<C, F> RequestHandler for C
where
    C: Fn(Request<Body>, ConnectionInfo) -> F + 'static,
    F: Future<Output = Response<Body>> + 'static,
{
    type ResponseFuture = F;

    #[inline(always)]
    fn serve(&self, request: Request<Body>, info: ConnectionInfo) -> F {
        self(request, info)
    }
}

/// One worker's service with its concurrency limit. A request counts from its head until its response head is ready.
/// Requests beyond the limit are rejected immediately. Clones share the limit.
pub(super) struct RequestGate<C: RequestHandler> {
    inner: Rc<RequestGateState<C>>,
}

struct RequestGateState<C: RequestHandler> {
    service: C,
    requests_max: usize,
    /// The gate is open below this number of requests. So one comparison covers the limit and client certificates.
    open_below: Cell<usize>,
    requests: Cell<usize>,
    free_slots: RefCell<Vec<FutureSlot<C::ResponseFuture>>>,
}

type FutureSlot<F> = Pin<Box<Option<F>>>;

/// The gate in front of a service.
pub(super) fn gate<S: WorkerService>(
    service: Rc<S>,
    requests_max: usize,
) -> RequestGate<impl RequestHandler> {
    RequestGate::new(
        #[inline(always)]
        move |request, info| Rc::clone(&service).call(request, info),
        requests_max,
    )
}

impl<C: RequestHandler> RequestGate<C> {
    fn new(service: C, requests_max: usize) -> Self {
        let (requests, free_slots) = (Cell::new(0), RefCell::default());
        let open_below = Cell::new(requests_max);
        Self { inner: Rc::new(RequestGateState { service, requests_max, open_below, requests, free_slots }) }
    }

    /// Starts a request. The gate must not be [full](Self::is_full).
    ///
    /// *Cost*: a move of the future, and an allocation when no slot is free.
    // The service then has a single caller, and the compiler can make the future in its slot.
    #[inline(never)]
    pub(super) fn enter(&self, request: Request<Body>, info: ConnectionInfo) -> AdmittedRequest<C> {
        let inner = &self.inner;
        inner.requests.set(inner.requests.get() + 1);
        // Made before the service is called, so that a service that panics also gives its permit back.
        let mut admitted = AdmittedRequest { slot: None, inner: Rc::clone(inner) };
        let slot = inner.free_slots.borrow_mut().pop().unwrap_or_else(|| Box::pin(None));
        let slot = admitted.slot.insert(slot);
        // Without a future to drop first, the new one needs no copy.
        assert!(slot.is_none(), "a free slot is empty");
        slot.set(Some(inner.service.serve(request, info)));
        admitted
    }

    /// Keeps a place for a request that waits for its worker, until the result is dropped.
    pub(super) fn reserve(&self) -> AdmittedRequest<C> {
        self.inner.requests.set(self.inner.requests.get() + 1);
        AdmittedRequest { slot: None, inner: Rc::clone(&self.inner) }
    }

    /// Whether a request may enter without further checks.
    pub(super) fn is_open(&self) -> bool {
        self.inner.requests.get() < self.inner.open_below.get()
    }

    /// From now on, the gate is never [open](Self::is_open).
    pub(super) fn check_every_request(&self) {
        self.inner.open_below.set(0);
    }

    pub(super) fn requests_max(&self) -> usize {
        self.inner.requests_max
    }

    /// Whether the worker has as many requests as it may have.
    pub(super) fn is_full(&self) -> bool {
        self.inner.requests.get() >= self.inner.requests_max
    }
}

impl<C: RequestHandler> Clone for RequestGate<C> {
    fn clone(&self) -> Self {
        Self { inner: Rc::clone(&self.inner) }
    }
}

/// A request that the service is working on. Dropping it gives its permit and its slot back.
pub(super) struct AdmittedRequest<C: RequestHandler> {
    slot: Option<FutureSlot<C::ResponseFuture>>,
    inner: Rc<RequestGateState<C>>,
}

impl<C: RequestHandler> Future for AdmittedRequest<C> {
    type Output = Response<Body>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Response<Body>> {
        match self.slot.as_mut().and_then(|slot| slot.as_mut().as_pin_mut()) {
            Some(future) => future.poll(cx),
            None => Poll::Pending,
        }
    }
}

impl<C: RequestHandler> Drop for AdmittedRequest<C> {
    fn drop(&mut self) {
        self.inner.requests.set(self.inner.requests.get() - 1);
        let Some(mut slot) = self.slot.take() else { return };
        slot.set(None);
        let mut free_slots = self.inner.free_slots.borrow_mut();
        if free_slots.len() < SLOTS_MAX {
            free_slots.push(slot);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, poll_fn};

    use super::*;

    #[tokio::test]
    async fn concurrency_slot_of_a_finished_or_cancelled_request_is_reused() {
        let dropped = Rc::new(Cell::new(0));
        let service = {
            let dropped = Rc::clone(&dropped);
            move |request: Request<Body>, _| {
                let guard = Dropped(Rc::clone(&dropped));
                async move {
                    let _guard = guard;
                    if request.uri().path() == "/never" {
                        pending::<()>().await;
                    }
                    Response::new(Body::from("done"))
                }
            }
        };
        let gate = RequestGate::new(service, 2);
        let enter = |path: &str| {
            gate.clone()
                .enter(Request::get(path).body(Body::empty()).unwrap(), ConnectionInfo::without_network())
        };
        let first_slot =
            || gate.inner.free_slots.borrow().first().map(|slot| std::ptr::from_ref(&**slot).addr());

        assert_eq!(enter("/").await.status(), 200);
        assert_eq!((gate.inner.free_slots.borrow().len(), dropped.get()), (1, 1));
        let freed_slot = first_slot();
        let mut given_up = enter("/never");
        let waits = poll_fn(|cx| Poll::Ready(Pin::new(&mut given_up).poll(cx).is_pending()));
        assert!(waits.await);
        assert!(gate.inner.free_slots.borrow().is_empty());

        let other = enter("/");
        assert!(gate.is_full(), "two are under way");
        drop(other);
        assert!(!gate.is_full());
        drop(given_up);
        assert_eq!((gate.inner.requests.get(), dropped.get()), (0, 3));
        assert!(
            gate.inner
                .free_slots
                .borrow()
                .iter()
                .any(|slot| Some(std::ptr::from_ref(&**slot).addr()) == freed_slot)
        );
    }

    #[test]
    fn service_panic_releases_its_concurrency_slot() {
        let service = |request: Request<Body>, _| {
            assert_ne!(request.uri().path(), "/panic", "as it was asked to");
            async { Response::new(Body::empty()) }
        };
        let gate = RequestGate::new(service, 1);
        let enter = |path: &str| {
            gate.enter(Request::get(path).body(Body::empty()).unwrap(), ConnectionInfo::without_network())
        };
        let panicked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| drop(enter("/panic"))));
        assert!(panicked.is_err());
        assert!(!gate.is_full());
    }

    struct Dropped(Rc<Cell<u32>>);

    impl Drop for Dropped {
        fn drop(&mut self) {
            self.0.set(self.0.get() + 1);
        }
    }
}
