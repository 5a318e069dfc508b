//! A client's request from the edge into the layer, and its response back.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};

use http::{Method, Request, Response, StatusCode, header, request};
use http_body::Body as _;
use ringway_choice::Reason;
use ringway_choice::reason::advice::{LAYER_REFUSAL, LAYER_RESPONSE};
use ringway_http::body::lent::LentRequest;
use ringway_http::body::{self as edge, UnparsedHead, UploadContinues};
use ringway_http::clock;
use ringway_http::edge::ConnectionInfo;

use super::body::{BodyKind, GuardedBody};
use super::call::{CallEnd, CallReport, CallResponse, LayerCall, LayerFault};
use super::heads::{self, ClientHead};
use super::next::CallNumber;
use super::service::ResponseFuture;
use super::worker::{ClientRequest, WorkerLayer};
use super::{Body, ClientFacts, ClientInfo};
use crate::exchange::RequestFacts;
use crate::grpc::Code;
use crate::metrics::StatusClass;
use crate::request::RequestProgress;
use crate::response::access_log::AccessLogLine;
use crate::router_core::RouterCore;
use crate::routing::front_door::Visit;
use crate::routing::head::RoutingHead;
use crate::routing::matching;
use crate::screening::headers::HeaderFindings;
use crate::screening::ids::TraceId;

const NO_TUNNEL: &str =
    "the layer has responded with an interim status, and no backend has switched protocols";

/// Responds to a client's request through the layer.
// The head is borrowed and the future is boxed, so that requests without a layer pay for neither.
#[cold]
#[inline(never)]
pub(crate) fn serve_in_layer(
    core: &Rc<RouterCore>,
    layer: &Rc<WorkerLayer>,
    parts: &mut request::Parts,
    body: edge::Body,
    connection: &ConnectionInfo,
) -> Pin<Box<dyn Future<Output = Response<edge::Body>>>> {
    let (empty, ()) = Request::new(()).into_parts();
    let request = Request::from_parts(std::mem::replace(parts, empty), body);
    let mut request = RequestInLayer::begin(Rc::clone(core), Rc::clone(layer), request, *connection);
    Box::pin(async move {
        let result = poll_fn(|cx| request.poll_layer(cx)).await;
        request.end_layer();
        match result {
            Ok(response) => request.respond(response).await,
            Err(fault) => request.fail(&fault),
        }
    })
}

/// Counts and logs its request once, also if it is dropped.
struct RequestInLayer {
    layer: Rc<WorkerLayer>,
    client: Rc<ClientRequest>,
    /// Begins with the route of the client's request, and takes the facts of a call at the end.
    facts: RequestFacts,
    progress: RequestProgress,
    is_head_request: bool,
    /// `None` when the layer has ended.
    future: Option<ResponseFuture>,
}

impl RequestInLayer {
    fn begin(
        core: Rc<RouterCore>,
        layer: Rc<WorkerLayer>,
        request: Request<edge::Body>,
        connection: ConnectionInfo,
    ) -> Self {
        let (mut parts, body) = request.into_parts();
        let info = ClientInfo(Arc::new(ClientFacts {
            client: core.options.client(&parts.headers, connection.peer.ip()),
            connection,
            certificate: parts.extensions.get().cloned(),
            host: parts.headers.get(header::HOST).cloned(),
        }));
        let facts = facts_of(&core, &parts, &info.0);
        let head = ClientHead::take(&mut parts);
        parts.extensions.insert(info.clone());
        let is_head_request = parts.method == Method::HEAD;

        let is_empty = body.is_end_stream();
        let (sender, body) = LentRequest::new(body);
        let body = if is_empty { Body::empty() } else { Body::lent(body) };
        let progress = RequestProgress::new(sender.arrived());
        let client = Rc::new(ClientRequest { core, info, head, sender, is_empty, calls: RefCell::default() });
        layer.add(&client);
        let future = Rc::clone(&layer.service).respond(Request::from_parts(parts, body));
        Self { layer, client, facts, progress, is_head_request, future: Some(future) }
    }

    fn poll_layer(&mut self, cx: &mut Context<'_>) -> Poll<Result<Response<Body>, LayerFault>> {
        let Some(future) = &mut self.future else { return Poll::Pending };
        self.layer.run_for(&self.client.info, || future.as_mut().poll(cx))?.map_err(LayerFault::Error)
    }

    /// Drops the layer's future. The calls that it has given up report then.
    fn end_layer(&mut self) {
        self.layer.remove(&self.client);
        let future = self.future.take();
        if let Err(fault) = self.layer.run_for(&self.client.info, || drop(future)) {
            self.layer.report_fault(&fault, self.facts.request_id.as_ref());
        }
    }

    async fn respond(&mut self, response: Response<Body>) -> Response<edge::Body> {
        let (mut parts, body) = response.into_parts();
        let source = parts.extensions.remove().and_then(|CallNumber(number)| self.call(number));
        let end = source.as_deref().and_then(|call| self.take_report(call));
        let last_end = if source.is_none() { self.take_last_report() } else { None };
        // A layer that has built a new head may still pass on the tunnel or the body of its last call.
        let call = source.clone().or_else(|| self.last_call());
        let mut routed = call.and_then(|call| call.response.take());
        let is_status_kept = routed.as_ref().is_some_and(|routed| routed.status == parts.status);
        // A gRPC call counts itself, also if its response comes under a new head.
        let is_counted = is_status_kept
            && last_end.is_some_and(|end| end.class.is_none())
            && routed.as_ref().is_some_and(|routed| routed.grpc_code == Code::in_fields(&parts.headers));

        // Over HTTP/2 a tunnel begins with 200, which is also the status of many responses of the layer.
        let keeps_tunnel = is_status_kept && (source.is_some() || parts.status.is_informational());
        let tunnel = match &mut routed {
            Some(routed) if keeps_tunnel => routed.tunnel.take(),
            _ => None,
        };
        if tunnel.is_none() && parts.status.is_informational() {
            return self.fail(&LayerFault::Error(NO_TUNNEL.into()));
        }
        if tunnel.is_none() && parts.status.is_success() && self.client.head.is_extended_connect() {
            return self.refuse(Reason::UpgradeUnsupported);
        }
        if routed.as_ref().is_some_and(|routed| routed.continues_upload) {
            parts.extensions.insert(UploadContinues);
        }
        let body = self.response_body(body, routed).await;
        let mut response =
            Response::from_parts(parts, body.with_unparsed_head(tunnel.map(UnparsedHead::Tunnel)));
        heads::frame_response(&mut response, self.is_head_request);

        match end {
            Some(end) => self.finish_routed(response, &end, is_status_kept),
            None => self.finish_own(response, is_counted),
        }
    }

    async fn response_body(&self, body: Body, routed: Option<CallResponse>) -> edge::Body {
        let body = match body.0 {
            BodyKind::Whole(bytes) => return bytes.into(),
            BodyKind::Lent(body) => return body.take().into_inner(),
            BodyKind::Foreign(body) => body.take(),
        };
        let was_empty = routed.as_ref().is_some_and(|routed| routed.is_empty);
        let loan = routed.map(|routed| routed.body);
        let wrapped = loan.clone();
        let layer = Rc::clone(&self.layer);
        let route = self.facts.route_metrics(&self.client.core).cloned();
        let request_id = self.facts.request_id.clone();
        let on_fault = move |fault| {
            // The router has counted the failure of a backend.
            if let LayerFault::Error(_) = &fault
                && wrapped.as_ref().is_some_and(|wrapped| wrapped.has_failed())
            {
                return fault.text().into();
            }
            layer.report_fault(&fault, request_id.as_ref());
            if let Some(route) = &route {
                route.incomplete_by(fault.reason().label(), fault.text().as_bytes());
            }
            fault.text().into()
        };
        let guarded = edge::Body::boxed(GuardedBody::new(body, was_empty, on_fault).await);
        match loan {
            Some(loan) => loan.wrapped_response(guarded),
            None => guarded,
        }
    }

    /// Counts and logs a response of the router, which the layer may have changed.
    fn finish_routed(
        &mut self,
        mut response: Response<edge::Body>,
        end: &CallEnd,
        is_status_kept: bool,
    ) -> Response<edge::Body> {
        let class = if is_status_kept { end.class } else { Some(response.status().into()) };
        if let Some(class) = class {
            let elapsed = clock::now().saturating_duration_since(self.progress.started);
            self.client.core.count_response(&self.facts, &response, class, elapsed);
        }
        if !is_status_kept {
            self.note_cause(response.status());
        }
        if end.is_fixed_response
            && let Some(line) = self.facts.log_line.take()
        {
            line.discard();
        }
        let reason = if is_status_kept { end.reason } else { None };
        self.facts.attach_log_line(&self.progress, &mut response, reason);
        response
    }

    /// Completes and logs a response that the layer has made, and counts it unless it `is_counted`.
    fn finish_own(&mut self, response: Response<edge::Body>, is_counted: bool) -> Response<edge::Body> {
        let core = &self.client.core;
        if let Some(id) = HeaderFindings::of(response.headers()).valid_request_id(response.headers()) {
            self.facts.request_id = Some(TraceId::Given(id));
        }
        self.facts.request_id.get_or_insert_with(|| core.ids.trace_id());
        let status = response.status();
        tracing::debug!(
            status = status.as_u16(),
            request_id = self.facts.id(),
            "the layer has responded itself"
        );
        core.dispatcher.metrics.layer_response(status.into());
        self.note_cause(status);
        let class = if is_counted { None } else { Some(status.into()) };
        core.complete_own_response(&mut self.facts, &self.progress, response, class)
    }

    /// Keeps the diagnosis from blaming a backend for a status that the layer has chosen.
    fn note_cause(&self, status: StatusCode) {
        let class = StatusClass::from(status);
        let cause = match class {
            StatusClass::ClientError => LAYER_REFUSAL,
            StatusClass::ServerError => LAYER_RESPONSE,
            _ => return,
        };
        let route = self.facts.counters(&self.client.core);
        route.cause(cause, class, status.to_string().as_bytes());
    }

    #[cold]
    fn fail(&mut self, fault: &LayerFault) -> Response<edge::Body> {
        self.take_last_report();
        // A layer that reads the client's body passes its error on.
        if let LayerFault::Error(_) = fault
            && let Some(reason) = self.client.sender.failure()
        {
            return self.refuse(reason);
        }
        self.client.core.dispatcher.metrics.layer_failure(fault.label());
        self.facts.detail = Some(fault.text().into());
        self.refuse(fault.reason())
    }

    fn refuse(&mut self, reason: Reason) -> Response<edge::Body> {
        let core = &self.client.core;
        self.facts.request_id.get_or_insert_with(|| core.ids.trace_id());
        core.respond_to_rejected(&mut self.facts, &self.progress, reason)
    }

    fn call(&self, number: u64) -> Option<Rc<LayerCall>> {
        self.client.calls.borrow().iter().find(|call| call.number == number).cloned()
    }

    fn last_call(&self) -> Option<Rc<LayerCall>> {
        self.client.calls.borrow().back().cloned()
    }

    /// [`Self::take_report`] for a request without the response of a call. A call on another route has probably asked
    /// some service about the request.
    fn take_last_report(&mut self) -> Option<CallEnd> {
        let call = self.last_call()?;
        let route = call.report.borrow().as_ref().and_then(|report| report.route);
        if self.facts.route.is_some() && route != self.facts.route {
            return None;
        }
        self.take_report(&call)
    }

    /// Makes the route and the backend of a call those of the client's request.
    fn take_report(&mut self, call: &LayerCall) -> Option<CallEnd> {
        let CallReport { route, pool, progress, request_id, trace_id, end } = call.report.take()?;
        self.facts.set_route(route, &self.client.core);
        self.facts.pool = pool;
        self.facts.request_id = request_id;
        self.progress = RequestProgress { started: self.progress.started, ..progress };
        if let Some(line) = &mut self.facts.log_line
            && let Some(trace_id) = trace_id
        {
            line.set_trace_id(trace_id);
        }
        Some(end)
    }
}

impl Drop for RequestInLayer {
    /// Counts a request whose client has left before the layer's response, and completes its log line.
    fn drop(&mut self) {
        if self.future.is_none() {
            return;
        }
        let last_call = self.last_call();
        let open_call = last_call.as_ref().filter(|call| call.report.borrow().is_none());
        match open_call {
            Some(call) => call.is_abandoned.set(true),
            None => self.facts.counters(&self.client.core).abandoned(1),
        }
        self.end_layer();
        self.take_last_report();
        if let Some(mut line) = self.facts.log_line.take() {
            line.record_progress(&self.progress, self.facts.request_id.as_ref());
        }
    }
}

/// What the count, the log line and the headers of a response need if the layer makes no call.
fn facts_of(core: &RouterCore, parts: &request::Parts, sender: &ClientFacts) -> RequestFacts {
    let ClientFacts { client, connection, .. } = sender;
    let mut facts = RequestFacts::new(parts);
    if let Some(worker_log) = &core.access_log {
        let peer = connection.peer;
        let named = Some(client.address).filter(|address| *address != peer.ip().to_canonical());
        facts.log_line = Some(AccessLogLine::open(worker_log, parts, None, peer, named, clock::now()));
    }
    let findings = HeaderFindings::of(&parts.headers);
    facts.request_id = findings.valid_request_id(&parts.headers).map(TraceId::Given);
    facts.screened.grpc = findings.speaks_grpc();
    let head = RoutingHead { method: &parts.method, uri: &parts.uri, headers: &parts.headers };
    let found = matching::first_match(core.routes(), head, connection.local.port());
    facts.set_route(found.ok().map(|(route, _)| route), core);
    if core.has_front_doors() {
        facts.visit = Some(Box::new(Visit::new(core, head, (connection, client))));
    }
    facts
}
