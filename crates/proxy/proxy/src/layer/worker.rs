//! The layer of one worker, and the requests that are in it.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::{Rc, Weak};

use http::Request;
use ringway_dispatch::FailedRequest;
use ringway_http::body::lent::LentRequest;
use send_wrapper::SendWrapper;

use super::call::{LayerCall, LayerFault, catch_panic};
use super::heads::ClientHead;
use super::service::AnyService;
use super::{Body, ClientInfo};
use crate::metrics::StatusClass;
use crate::router_core::{RouterCore, RouterWorker};
use crate::screening::ids::TraceId;

/// Maximum number of calls that a request remembers. The response of an earlier call counts as the layer's own.
const CALLS_MAX: usize = 16;

/// The inner service of a layer: it routes a request, applies the access rules, and sends the request to its backend.
///
/// It is always ready and never fails. An error of the proxy is a response, such as 503 with `Proxy-Status`. Clones are
/// cheap. Dropping the future cancels the request.
///
/// A layer may call it never, late or several times, also with a request that it has built itself. Each call is made in
/// the name of the client, and a request without `Host` gets the client's. A request that is built in a spawned task
/// needs a clone of the client's [`ClientInfo`] in its extensions.
///
/// A write that has not been sent when the client gets its response or leaves is refused with 503 `client_closed`. It
/// could otherwise overwrite the client's next write.
#[derive(Clone)]
pub struct Next(pub(super) SendWrapper<Weak<WorkerLayer>>);

pub(crate) struct WorkerLayer {
    worker: Weak<RouterWorker>,
    pub(super) service: Rc<dyn AnyService>,
    /// The requests without a response, by [`ClientInfo::id`].
    requests: RefCell<BTreeMap<usize, Rc<ClientRequest>>>,
    /// The client whose request is being polled.
    polled: RefCell<Option<ClientInfo>>,
    call_count: Cell<u64>,
}

/// What the calls for one request of a client share.
pub(super) struct ClientRequest {
    /// The options with which the request began.
    pub(super) core: Rc<RouterCore>,
    pub(super) info: ClientInfo,
    pub(super) head: ClientHead,
    pub(super) sender: Rc<LentRequest>,
    /// The request has no body.
    pub(super) is_empty: bool,
    /// The newest call is the last one.
    pub(super) calls: RefCell<VecDeque<Rc<LayerCall>>>,
}

impl WorkerLayer {
    pub(super) fn new(worker: Weak<RouterWorker>, make: impl Fn(Next) -> Rc<dyn AnyService>) -> Rc<Self> {
        Rc::new_cyclic(|layer| Self {
            worker,
            service: make(Next(SendWrapper::new(layer.clone()))),
            requests: RefCell::default(),
            polled: RefCell::default(),
            call_count: Cell::new(0),
        })
    }

    pub(super) fn add(&self, request: &Rc<ClientRequest>) {
        self.requests.borrow_mut().insert(request.info.id(), Rc::clone(request));
    }

    pub(super) fn remove(&self, request: &ClientRequest) {
        request.sender.end();
        self.requests.borrow_mut().remove(&request.info.id());
    }

    /// Runs the user's code for a client.
    pub(super) fn run_for<T>(&self, client: &ClientInfo, run: impl FnOnce() -> T) -> Result<T, LayerFault> {
        self.polled.replace(Some(client.clone()));
        let result = catch_panic(run);
        self.polled.take();
        result
    }

    /// The client in whose name the layer sends a request. A request that the layer has built may lack the extension.
    pub(super) fn client_of(&self, request: &Request<Body>) -> Option<ClientInfo> {
        request.extensions().get().cloned().or_else(|| self.polled.borrow().clone())
    }

    /// The request of a client. `None`: the worker has ended.
    pub(super) fn request_of(&self, info: ClientInfo) -> Option<Rc<ClientRequest>> {
        if let Some(request) = self.requests.borrow().get(&info.id()) {
            return Some(Rc::clone(request));
        }
        // The client has its response, or has left.
        let (sender, _) = LentRequest::new(Default::default());
        sender.end();
        Some(Rc::new(ClientRequest {
            core: self.worker.upgrade()?.current_core(),
            info,
            head: ClientHead::default(),
            sender,
            is_empty: true,
            calls: RefCell::default(),
        }))
    }

    pub(super) fn begin_call(&self, request: &ClientRequest) -> Rc<LayerCall> {
        let number = self.call_count.replace(self.call_count.get() + 1);
        let call = LayerCall::new(request.info.0.client, request.sender.arrived(), number);
        let mut calls = request.calls.borrow_mut();
        if calls.len() == CALLS_MAX {
            calls.pop_front();
        }
        calls.push_back(Rc::clone(&call));
        call
    }

    /// Counts and logs a fault outside the layer's future, such as one of a body.
    #[cold]
    pub(super) fn report_fault(&self, fault: &LayerFault, request_id: Option<&TraceId>) {
        let Some(worker) = self.worker.upgrade() else { return };
        let core = worker.current_core();
        core.dispatcher.metrics.layer_failure(fault.label());
        core.dispatcher.log_error(&FailedRequest {
            reason: fault.reason(),
            class: StatusClass::ServerError,
            status: None,
            detail: Some(&fault.text()),
            route: None,
            partition: None,
            node: None,
            attempts: 0,
            request_id: request_id.map(TraceId::as_bytes),
        });
    }
}
