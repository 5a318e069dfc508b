//! What HTTP knows of one request between its attempts. [`RoutedRequest`] has its pool, its attempts and its deadline.

use std::cell::Cell;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::rc::Rc;
use std::time::Duration;

use http::{Method, Response, StatusCode, Version, header, request};
use ringway_choice::Reason;
use ringway_http::body::replayable::ReplayableBody;
use ringway_http::body::{Body, ClientHandle};
use ringway_http::http1::buffers;
use ringway_http::http1::unparsed_head::{self, FieldLines};
use ringway_http::upstream::{TunnelPermit, UpstreamBody, UpstreamResponseError};
use ringway_http::websocket::Handshake;
use tokio::time::Instant;

use crate::attempts::choose::AttemptTarget;
use crate::attempts::headers::{AttemptHeaders, AttemptRequest, ContractHeaders};
use crate::grpc::{Call, Code, Deadline};
use crate::layer::{CallEnd, CallReport, LayerCall};
use crate::limits::RouteLimits;
use crate::metrics::worker::RouteCells;
use crate::metrics::{MethodClass, RouteMetrics, StatusClass};
use crate::options::RouteOptions;
use crate::request::{RequestProgress, RoutedRequest};
use crate::response::access_log::AccessLogLine;
use crate::router_core::RouterCore;
use crate::routing::front_door::Visit;
use crate::routing::head;
use crate::routing::head::RoutingHead;
use crate::routing::key::{self, Sender};
use crate::routing::key_body::KeyBody;
use crate::routing::other_server::OtherServerState;
use crate::routing::reads::ReadConsistency;
use crate::routing::session::ClientSession;
use crate::routing::sticky::StickySession;
use crate::routing::table::{NoPool, OpenRequest};
use crate::screening::headers::ScreeningResult;
use crate::screening::ids::{TraceId, WriteId};
use crate::trace::{self, Trace};

/// The default of `upstream.head_timeout`.
const PATIENT_ATTEMPT_MIN: Duration = Duration::from_secs(15);

pub(crate) const EVENT_STREAM: &[u8] = b"text/event-stream";

/// A request that has a route and may be forwarded.
pub(crate) struct Exchange<'r> {
    /// The request's pool, its attempts and its deadline.
    pub(crate) routed: RoutedRequest<'r>,
    pub(crate) facts: RequestFacts,
    /// How fresh the response to a read has to be: what the client asks for, or else what the route says.
    pub(crate) reads: ReadConsistency,
    /// The limits of the request's route.
    pub(crate) limits: &'r RouteLimits,
    pub(crate) request_body: ReplayableBody,
    /// The client of a write over a network.
    pub(crate) writer: Option<ClientHandle>,
    /// The head that all attempts share. [`AttemptHeaders`] has what differs between them.
    pub(crate) parts: &'r mut request::Parts,
    /// Header lines that are forwarded unparsed. `None`: all fields are in `parts`.
    pub(crate) lines: Option<FieldLines>,
    pub(crate) appended_fields: AppendedFields,
    pub(crate) write_id: Option<WriteId>,
    /// Keeps the memory of a body that was read for its key.
    pub(crate) _key_body: Option<Box<KeyBody>>,
    /// Counts the request if it is dropped. `None` once it has a response.
    pub(crate) unanswered: Option<&'r RouterCore>,
}

/// The fields that each attempt writes behind the client's fields ([`AttemptHeaders`]). Inserting a field into the
/// header map costs several times as much. If a route may take its key from one of these fields, they are in the map
/// instead.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct AppendedFields {
    /// `Via` is written with each attempt, and is not in the map.
    pub(crate) via: bool,
    /// The client sent no `X-Request-Id`; the generated one is written with each attempt, and is not in the map.
    pub(crate) request_id: bool,
}

/// What the response, the log and the metrics need to know of the request, besides its [`RequestProgress`].
pub(crate) struct RequestFacts {
    pub(crate) method: MethodClass,
    pub(crate) http2: bool,
    /// The version of HTTP by which the request arrived.
    pub(crate) version: Version,
    pub(crate) route: Option<usize>,
    /// The position of the request's pool among those of the worker, once it is known.
    pub(crate) pool: Option<usize>,
    /// Why the key has no pool, or which limit its body has met.
    pub(crate) detail: Option<Box<str>>,
    /// The key has no pool because its row was removed.
    pub(crate) has_removed_row: bool,
    /// The key, if its table must be asked again.
    pub(crate) table_key: Option<Box<TableKey>>,
    /// Counts the request as open, if the row of its key can be moved.
    pub(crate) open_request: Option<OpenRequest>,
    pub(crate) screened: ScreeningResult,
    pub(crate) request_id: Option<TraceId>,
    /// What was wrong with the last node's response.
    pub(crate) response_fault: Cell<Option<UpstreamResponseError>>,
    /// The client asks to turn its connection, or its stream, into a tunnel.
    pub(crate) tunnel: Option<Box<TunnelRequest>>,
    /// Set for a gRPC call whose route leads to backends of HTTP/2.
    pub(crate) call: Option<Box<Call>>,
    /// The session of a client that has one.
    pub(crate) session: Option<Box<ClientSession>>,
    /// The sticky session of a client that is routed by it.
    pub(crate) sticky_session: Option<Box<StickySession>>,
    /// Set if the route has a front door.
    pub(crate) visit: Option<Box<Visit>>,
    /// Set if the route may choose another server than the key's owner.
    pub(crate) other_server: Option<Box<OtherServerState>>,
    /// The line for the access log, if there is one.
    pub(crate) log_line: Option<Box<AccessLogLine>>,
    /// Set if the router writes `traceparent`.
    pub(crate) trace: Option<Trace>,
    /// Set if a layer has sent the request.
    pub(crate) layer_call: Option<Rc<LayerCall>>,
}

/// The key of a request that must be looked up again.
pub(crate) struct TableKey {
    pub(crate) key: Box<[u8]>,
    /// The request has no pool yet. Otherwise a directory has named its pool.
    pub(crate) is_waiting: bool,
}

/// A client's request to turn its connection into a tunnel.
#[derive(Debug)]
pub(crate) struct TunnelRequest {
    /// The protocol, as the client spelled it.
    pub(crate) protocol: Rc<str>,
    pub(crate) permit: TunnelPermit,
    /// The WebSocket handshake that this router makes with the node on behalf of an HTTP/2 client.
    pub(crate) handshake: Option<Handshake>,
}

impl RequestFacts {
    pub(crate) fn new(parts: &request::Parts) -> Self {
        Self {
            method: MethodClass::from(&parts.method),
            http2: parts.version == Version::HTTP_2,
            version: parts.version,
            route: None,
            pool: None,
            detail: None,
            has_removed_row: false,
            table_key: None,
            open_request: None,
            screened: ScreeningResult::default(),
            request_id: None,
            response_fault: Cell::new(None),
            tunnel: None,
            call: None,
            session: None,
            sticky_session: None,
            visit: None,
            other_server: None,
            log_line: None,
            trace: None,
            layer_call: None,
        }
    }

    /// The request's `X-Request-Id`.
    pub(crate) fn id(&self) -> &str {
        self.request_id.as_ref().and_then(|id| str::from_utf8(id.as_bytes()).ok()).unwrap_or_default()
    }

    pub(crate) fn set_route(&mut self, route: Option<usize>, core: &RouterCore) {
        self.route = route;
        if let (Some(line), Some(route)) = (&mut self.log_line, route) {
            line.set_route(core.route_name(route));
        }
    }

    /// The counters of the request: those of its route in its pool, or those of requests without a route.
    #[inline]
    pub(crate) fn counters<'c>(&self, core: &'c RouterCore) -> &'c RouteCells {
        match self.route_metrics(core) {
            Some(cells) => cells,
            None => core.dispatcher.metrics.no_route(),
        }
    }

    #[inline]
    pub(crate) fn route_metrics<'c>(&self, core: &'c RouterCore) -> Option<&'c RouteMetrics> {
        core.route_metrics(self.route?, self.pool)
    }

    /// Records the end of a layer's call. `class` and `reason` are as in [`CallEnd`].
    #[cold]
    pub(crate) fn report_to(
        &self,
        call: &LayerCall,
        progress: &RequestProgress,
        class: Option<StatusClass>,
        reason: Option<Reason>,
    ) {
        let is_fixed_response = self.visit.as_ref().is_some_and(|visit| visit.has_fixed_response);
        call.report.replace(Some(CallReport {
            route: self.route,
            pool: self.pool,
            progress: progress.clone(),
            request_id: self.request_id.clone(),
            trace_id: self.trace.as_ref().map(Trace::id_digits),
            end: CallEnd { class, reason, is_fixed_response },
        }));
    }

    /// Notes why the key has no pool, and returns the reason for the client.
    #[cold]
    pub(crate) fn refuse(&mut self, problem: &NoPool, route: &RouteOptions, key: &[u8]) -> Reason {
        let reason;
        (reason, self.detail) = problem.describe(route, key);
        self.has_removed_row = matches!(problem, NoPool::Removed);
        reason
    }

    /// Hands the access log's line, if there is one, to the response: the line ends with the response's body. `reason`:
    /// why the router made the response itself.
    pub(crate) fn attach_log_line(
        &mut self,
        progress: &RequestProgress,
        response: &mut Response<Body>,
        reason: Option<Reason>,
    ) {
        if let Some(mut line) = self.log_line.take() {
            line.record_progress(progress, self.request_id.as_ref());
            if self.screened.grpc {
                line.set_grpc_status(Code::of_head(response));
            }
            line.follow(response, reason);
        }
    }
}

impl Drop for Exchange<'_> {
    /// Counts a request that was dropped before it had a response, and completes its log line.
    #[inline]
    fn drop(&mut self) {
        if let Some(core) = self.unanswered {
            core.count_abandoned(self);
            trace::abandon(core, self);
        }
        if let Some(mut line) = self.facts.log_line.take() {
            line.record_progress(&self.routed.progress, self.facts.request_id.as_ref());
        }
    }
}

impl<'r> Exchange<'r> {
    /// The request for operators. The query is left out, because it may have secrets.
    pub(crate) fn method_and_path(&self) -> String {
        format!("{} {}", self.parts.method, self.parts.uri.path())
    }

    /// Sends the request to the pool of these limits from now on.
    #[cold]
    pub(crate) fn change_pool(&mut self, core: &'r RouterCore, limits: &'r RouteLimits, key: &[u8]) {
        let pool = &core.dispatcher.pools[limits.pool];
        (self.limits, self.facts.pool, self.write_id) = (limits, Some(limits.pool), None);
        let calls = limits.calls.as_ref().filter(|_| self.facts.call.is_some());
        self.routed.change_pool(pool, key, calls.map_or(&limits.time, |calls| &calls.time));
    }

    /// If the client was still sending the request lately, the time until which this delayed the backend.
    pub(crate) fn client_delay_until(&self) -> Option<Instant> {
        let moved_at = self.request_body.client_delay_until()?;
        // A storage node reads at once. A limit below the default says that the operator wants quick failures.
        if !self.routed.pool.is_plain || self.routed.limits.attempt < PATIENT_ATTEMPT_MIN {
            return Some(moved_at);
        }
        Some(moved_at + backend_reading_time(self.request_body.taken_bytes()))
    }

    /// The deadline that the client of a gRPC call has set.
    pub(crate) fn deadline(&self) -> Option<&Deadline> {
        self.facts.call.as_ref()?.deadline.as_ref()
    }

    /// Whether a response has a gRPC status, which counts in place of its HTTP status. Some HTTP statuses say more
    /// about the backend than the gRPC status that clients make of them.
    #[inline]
    pub(crate) fn ends_with_status(&self, response: &Response<UpstreamBody>) -> bool {
        self.facts.call.is_some()
            && !matches!(response.status().as_u16(), 421 | 429 | 500..)
            && response.version() == Version::HTTP_2
    }

    /// The parts of the request that routing reads.
    pub(crate) fn head(&self) -> RoutingHead<'_> {
        RoutingHead { method: &self.parts.method, uri: &self.parts.uri, headers: &self.parts.headers }
    }

    /// The hashed part of the key, read again. The client's address is not known any more.
    pub(crate) fn key(&self, routes: &[RouteOptions]) -> Option<Box<[u8]>> {
        let sender = Sender { address: &|| None, port: 0, extensions: &self.parts.extensions };
        let key = key::key_in_route(routes, (self.facts.route?, None), self.head(), &sender);
        Some(key.ok()?.hashed().into())
    }

    /// The host that the client has named, without its port.
    pub(crate) fn host(&self) -> Option<String> {
        let in_field = || {
            let value =
                unparsed_head::values(&self.parts.headers, self.lines.as_ref(), header::HOST).next()?;
            head::without_port(str::from_utf8(value).ok()?)
        };
        self.facts
            .visit
            .as_deref()
            .map(Visit::host)
            .or(self.parts.uri.host())
            .or_else(in_field)
            .map(str::to_owned)
    }

    /// [`RoutedRequest::page`].
    #[cold]
    pub(crate) fn page(&self) -> u32 {
        BuildHasherDefault::<DefaultHasher>::new().hash_one(self.parts.uri.path()) as u32
    }

    /// Whether the client asks for a tunnel, or for an event stream that only reads.
    pub(crate) fn is_long_connection(&self) -> bool {
        self.facts.tunnel.is_some() || (self.parts.method == Method::GET && self.accepts_event_stream())
    }

    /// Whether an ordinary server may get the request twice (RFC 9110 §9.2.2).
    pub(crate) fn is_idempotent(&self) -> bool {
        self.routed.is_safe() || self.parts.method.is_idempotent()
    }

    /// Whether the client asks for server-sent events.
    pub(crate) fn accepts_event_stream(&self) -> bool {
        accepts_event_stream(self.parts, self.lines.as_ref())
    }

    pub(crate) fn method(&self) -> &Method {
        &self.parts.method
    }

    /// The request for one attempt.
    pub(crate) fn attempt_request<'s>(
        &'s self,
        core: &'s RouterCore,
        target: &AttemptTarget,
    ) -> AttemptRequest<'s> {
        let body = self.request_body.start_attempt();
        let upgrade = self.facts.tunnel.as_ref().map(|tunnel| &tunnel.protocol);
        let added_fields = self.attempt_headers(core, target);
        AttemptRequest { parts: self.parts, lines: self.lines.as_ref(), added_fields, body, upgrade }
    }

    fn attempt_headers<'s>(&'s self, core: &'s RouterCore, target: &AttemptTarget) -> AttemptHeaders<'s> {
        let via = self.appended_fields.via.then(|| core.identity.via(self.facts.version));
        let generated_id =
            if self.appended_fields.request_id { self.facts.request_id.as_ref() } else { None };
        let request_id = self.write_id.as_ref().map(|id| &id.header);
        let reads =
            if self.routed.is_safe() && target.claimed { self.reads } else { ReadConsistency::Primary };
        let authority = self.parts.uri.authority().filter(|_| self.facts.screened.host_in_target);
        let host = authority.map(|authority| authority.as_str());
        let contract = (!self.routed.pool.is_plain).then_some(ContractHeaders {
            partition: self.routed.partition,
            epoch: target.epoch,
            request_id,
            reads,
            is_detour: target.is_detour,
        });
        let owner = self.facts.other_server.as_ref().and_then(|state| state.owner_headers.as_ref());
        AttemptHeaders { host, via, generated_id, contract, owner, trace: self.facts.trace.as_ref() }
    }

    /// Returns the header map's memory to the thread's pool. Nothing may be sent afterwards.
    pub(crate) fn recycle_headers(&mut self) {
        buffers::recycle_headers(&mut self.parts.headers);
    }
}

/// Whether a status counts as a failure of the node, and not of the request.
pub(crate) fn is_node_failure(status: StatusCode) -> bool {
    matches!(status, StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT)
}

pub(crate) fn accepts_event_stream(parts: &request::Parts, lines: Option<&FieldLines>) -> bool {
    let mut values = unparsed_head::values(&parts.headers, lines, header::ACCEPT);
    values.any(|value| value.windows(EVENT_STREAM.len()).any(|part| part.eq_ignore_ascii_case(EVENT_STREAM)))
}

/// The time that a backend gets to read an upload from its kernel, before its time to respond begins. The kernel may
/// hold megabytes, and nothing shows how fast they are read.
fn backend_reading_time(sent_bytes: u64) -> Duration {
    /// Both kernels may take this much although the backend reads nothing.
    const UNREAD_BYTES: u64 = 512 << 10;
    const BYTES_PER_MILLISECOND: u64 = 100;
    /// With the default timeout, a request then has the 60 s of nginx.
    const TIME_MAX: Duration = Duration::from_secs(45);
    Duration::from_millis(sent_bytes.saturating_sub(UNREAD_BYTES) / BYTES_PER_MILLISECOND).min(TIME_MAX)
}
