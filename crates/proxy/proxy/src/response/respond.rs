//! What the client gets: a node's response, or an error of the router.

use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use http::{HeaderValue, Method, Response, StatusCode, header};
use ringway_choice::reason::advice::{FAILOVER_CHOICE, REMOVED_ROW, WRONG_PLACE};
use ringway_choice::{Delivery, Reason};
use ringway_dispatch::{FailedRequest, Node, Pool, PreferredServer};
use ringway_http::body::{Body, UnparsedHead, UploadContinues};
use ringway_http::http1::unparsed_head::upstream_values;
use ringway_http::upstream::{StreamError, TunnelTerms, UploadTerms, UpstreamBody, UpstreamResponseError};
use ringway_http::{clock, fields};
use ringway_topology::{Ownership, Partition};

use crate::attempts::attempt_report::{AttemptReport, BodyWatch};
use crate::exchange::{Exchange, RequestFacts, TunnelRequest};
use crate::grpc::{self, Code};
use crate::metrics::{EXAMPLE_OF_ABANDONED, EXAMPLE_OF_ERROR, StatusClass, UnknownOutcome};
use crate::request::RequestProgress;
use crate::response::error::{Problem, put_request_id, reports_loop};
use crate::response::follow_body::keep_until_end;
use crate::response::rooms::{self, LongConnection, MOVE_SPREAD};
use crate::router_core::RouterCore;
use crate::routing::front_door;
use crate::routing::table::{OpenBody, OpenRequest, follow_response};
use crate::screening::headers::{self, PROXY_STATUS, RINGWAY_EXPLAIN, RINGWAY_OUTCOME, SERVER_TIMING};
use crate::screening::ids::TraceId;
use crate::trace;

/// How long a node that counts as dead may send nothing before its tunnels end.
pub(crate) const DEAD_NODE_SILENCE_MAX: Duration = Duration::from_secs(5);

/// An extension of a response: a backend has got a copy of the write, and has not responded to that copy. It may yet
/// apply it.
#[derive(Debug, Clone, Copy)]
pub struct UnansweredWrite;

/// The detail of [`Reason::Misdirected`]. A router cannot tell the two cases apart.
const NO_PRIMARY: &str = "no node serves the partition: it is moving, or too few of its owners are alive and have disk space for a quorum";

/// The detail of a reason that needs one whatever the request was.
fn general_detail(reason: Reason) -> Option<&'static str> {
    match reason {
        Reason::Misdirected => Some(NO_PRIMARY),
        Reason::OwnerDown => Some(FAILOVER_CHOICE),
        Reason::SeveralOwners => Some("its `Destination` or its dot segments name a key of another backend"),
        _ => None,
    }
}

/// Turns an error into the refusal that another router expects from a node. That router holds the request and sends it
/// again, unless the cause is overload.
#[cold]
fn refuse_forwarded(response: &mut Response<Body>, reason: Reason) {
    if reason == Reason::OutcomeUnknown {
        *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
        response.headers_mut().insert(RINGWAY_OUTCOME, HeaderValue::from_static("unknown"));
    } else if matches!(reason, Reason::NodeOverloaded | Reason::Overloaded) {
        response.headers_mut().insert(RINGWAY_OUTCOME, HeaderValue::from_static("busy"));
    } else {
        *response.status_mut() = StatusCode::MISDIRECTED_REQUEST;
    }
}

/// The `Proxy-Status` (RFC 9209) of a 501 by which a companion refuses a request.
pub const COMPANION_REFUSAL: &str = "ringway-companion; error=http_request_denied";

/// Whether a response says that a key has no value, as nearly all responses of a cold cache do.
fn is_missing_value(method: &Method, status: StatusCode) -> bool {
    matches!(status, StatusCode::NOT_FOUND | StatusCode::GONE)
        && !matches!(*method, Method::POST | Method::PUT | Method::PATCH)
}

/// Whether an error is no fault of its backend. The route may say so, and so does a store's companion that refuses a request.
#[cold]
pub(crate) fn is_expected_error(exchange: &Exchange<'_>, response: &Response<UpstreamBody>) -> bool {
    let is_refusal = response.status() == StatusCode::NOT_IMPLEMENTED
        && upstream_values(response, PROXY_STATUS).any(|value| value == COMPANION_REFUSAL.as_bytes());
    exchange.limits.errors_expected || is_refusal
}

/// Sets the sticky cookie unless the client's cookie is right. Neither an error nor the backup takes a client from its server.
#[cold]
fn put_sticky_cookie(response: &mut Response<Body>, exchange: &Exchange<'_>, keeps_session: bool) {
    let (request, session) = (&exchange.routed, exchange.facts.sticky_session.as_deref());
    let (Some(cookie), Some(session)) = (&exchange.limits.sticky_cookie, session) else { return };
    let own = session.preferred_server().map(|server| server.0);
    let has_failed = response.status().is_server_error();
    let node = request.progress.node.as_ref().filter(|_| !(has_failed || (keeps_session && own.is_some())));
    let server = node.map(|node| request.pool.with_map(|map| PreferredServer::hash_of(map, &node.id)));
    if let Some(server) = server.or(own) {
        cookie.put(response, session, server);
    }
}

/// Lets a request count towards `queue.open_max` until its response has ended. A tunnel counts only until it is open.
#[cold]
fn keep_place(exchange: &mut Exchange<'_>, response: &mut Response<Body>) {
    if !response.status().is_informational() {
        keep_until_end(response, exchange.routed.place.take());
    }
}

/// Lets the backend have the rest of a request that it has responded to. Until then, the request keeps its place in a `queue`,
/// and its row does not move.
#[cold]
fn continue_upload(exchange: &mut Exchange<'_>, response: &mut Response<UpstreamBody>) {
    exchange.request_body.stop_buffering();
    let open_request = exchange.facts.open_request.as_ref().map(OpenRequest::abandon);
    let guard = Box::new((open_request, exchange.routed.place.take()));
    let pause_max = exchange.limits.node_idle.unwrap_or(exchange.limits.time.attempt);
    response.body_mut().continue_upload(UploadTerms { pause_max, guard });
    response.extensions_mut().insert(UploadContinues);
}

/// When a tunnel ends besides by its two sides.
struct TunnelEnds<'a> {
    pool: &'a Pool,
    node: Option<&'a Node>,
    /// `None`: the tunnel stays while its server is listed.
    partition: Option<Partition>,
    connection: Option<Rc<LongConnection>>,
    keeps_streams: bool,
}

/// Why a request whose row can move stays open after the head of its response. `None`: it does not.
fn open_body(exchange: &Exchange<'_>, body: &UpstreamBody) -> Option<OpenBody> {
    if body.has_arrived() {
        return None;
    }
    let may_be_endless = body.size_hint().exact().is_none() && exchange.accepts_event_stream();
    match (exchange.routed.is_safe(), may_be_endless) {
        (true, false) => None,
        (true, true) => Some(OpenBody::ReadEvents),
        (false, true) => Some(OpenBody::WriteEvents),
        (false, false) => Some(OpenBody::Write),
    }
}

impl RouterCore {
    /// Passes a node's response on to the client.
    #[inline]
    pub(crate) fn respond(
        &self,
        exchange: &mut Exchange<'_>,
        mut node_response: Response<UpstreamBody>,
    ) -> Response<Body> {
        exchange.unanswered = None;
        let open_body = match exchange.facts.open_request {
            Some(_) => open_body(exchange, node_response.body()),
            None => None,
        };
        let ends_with_status = exchange.ends_with_status(&node_response);
        // A gRPC call ends with its status.
        if node_response.body().is_uploading() && exchange.facts.call.is_none() {
            continue_upload(exchange, &mut node_response);
        }
        // The backend has finished, however slowly the client reads.
        exchange.routed.place.get_mut().take_if(|_| node_response.body().has_arrived());
        let may_be_long =
            exchange.facts.tunnel.is_some() || node_response.body().size_hint().exact().is_none();
        if exchange.routed.progress.is_outcome_unknown() {
            self.dispatcher.metrics.unknown_outcome(UnknownOutcome::Resolved);
        }
        match exchange.limits.client_idle {
            Some(pause_max) => node_response.body_mut().set_pause_max_of_both(pause_max),
            None => node_response.body_mut().set_silence_max(exchange.limits.node_idle),
        }
        let is_failure = node_response.status().is_server_error();
        let is_expected = is_failure && is_expected_error(exchange, &node_response);
        if node_response.status() >= StatusCode::MULTIPLE_CHOICES {
            self.note_error(exchange, &node_response);
        }
        node_response.body_mut().set_incomplete_counter(|| {
            let route = exchange.facts.route_metrics(self)?;
            if is_failure || ends_with_status {
                return None;
            }
            Some(Box::new(BodyWatch::new(route.clone(), AttemptReport::new(exchange)?)))
        });
        let session = exchange.facts.session.take();
        let session_fields = session
            .map(|session| session.response_fields(node_response.headers(), exchange.routed.partition));
        let mut response = if ends_with_status {
            grpc::follow(self, exchange, node_response)
        } else {
            node_response.map(Body::upstream)
        };
        let mut connection = if may_be_long { rooms::follow(self, exchange, &response) } else { None };
        if exchange.routed.place.get_mut().is_some() && connection.is_none() {
            keep_place(exchange, &mut response);
        }
        exchange.recycle_headers();
        let (facts, routed) = (&mut exchange.facts, &exchange.routed);
        let (progress, pool) = (&routed.progress, routed.pool);
        let (identity, options) = (&self.identity, &self.options.headers);
        headers::screen_response(&mut response, identity, options, facts.request_id.as_ref());
        if let Some(fields) = session_fields {
            for (name, value) in fields {
                response.headers_mut().append(name, value);
            }
        }
        // A tunnel that no key brought to its server stays until the server is no longer listed.
        let has_no_key = progress.is_keyless
            || exchange.limits.keeps_streams
            || facts.sticky_session.is_some()
            || facts.other_server.as_ref().is_some_and(|state| state.has_chosen());
        let partition = (!(has_no_key && pool.is_plain)).then_some(routed.partition);
        let is_switched = response.status().is_informational();
        if let Some(request) = facts.tunnel.take()
            && let Err(error) = self.open_tunnel(
                &mut response,
                *request,
                &mut facts.open_request,
                TunnelEnds {
                    pool,
                    node: progress.node.as_deref(),
                    partition,
                    connection: connection.take_if(|_| is_switched),
                    keeps_streams: exchange.limits.keeps_streams && pool.is_plain,
                },
            )
        {
            facts.response_fault.set(Some(error));
            // A node that does not speak WebSocket is not broken.
            let is_not_switched = error == UpstreamResponseError::NotSwitched;
            let reason = if is_not_switched { Reason::UpgradeUnsupported } else { Reason::UpstreamProtocol };
            return self.respond_with_error(facts, progress, reason, false);
        }
        if let Some(kind) = open_body
            && let Some(open) = facts.open_request.take()
        {
            follow_response(&mut response, open, kind);
        }
        if let Some(connection) = connection {
            let kept_at =
                progress.node.as_deref().filter(|_| exchange.limits.keeps_streams).map(|node| (pool, node));
            rooms::end_events_with(&mut response, connection, kept_at);
        }
        let mut keeps_session = false;
        if let Some(state) = facts.other_server.take() {
            keeps_session = state.is_at_backup || state.keeps_session;
            state.follow(&mut response, progress.node.as_deref());
        }
        let class = (!ends_with_status).then(|| response.status().into());
        self.finish(&mut response, class, None, facts, progress);
        if is_expected {
            facts.counters(self).expected_error();
        }
        if facts.sticky_session.is_some() {
            put_sticky_cookie(&mut response, exchange, keeps_session);
        }
        trace::follow(self, &mut exchange.facts, &exchange.routed.progress, &mut response, None);
        exchange.facts.attach_log_line(&exchange.routed.progress, &mut response, None);
        response
    }

    /// If the response opens a tunnel, sets when the tunnel ends, and adapts the response's head to the client's
    /// version of HTTP.
    ///
    /// *Errors*: the response must not reach a client of HTTP/2, which would mistake it for the start of its tunnel.
    #[cold]
    fn open_tunnel(
        &self,
        response: &mut Response<Body>,
        request: TunnelRequest,
        open: &mut Option<OpenRequest>,
        TunnelEnds { pool, node, partition, connection, keeps_streams }: TunnelEnds<'_>,
    ) -> Result<(), UpstreamResponseError> {
        let TunnelRequest { protocol, permit, handshake } = request;
        let succeeded = response.status().is_success();
        let Some(UnparsedHead::Tunnel(tunnel)) = response.body_mut().unparsed_head_mut() else {
            return if handshake.is_some() && succeeded {
                Err(UpstreamResponseError::NotSwitched)
            } else {
                Ok(())
            };
        };
        let idle_timeout = self.options.upstream.tunnel_idle_timeout;
        let has_received = Rc::default();
        let node = node.filter(|_| !connection.as_ref().is_some_and(|connection| connection.has_room()));
        let open = open.take();
        let interruption = poll_fn(move |cx| match &open {
            Some(open) if open.poll_held(cx).is_ready() => Poll::Ready(()),
            _ => connection.as_ref().map_or(Poll::Pending, |connection| connection.poll_end(cx)),
        });
        tunnel.set_terms(TunnelTerms {
            idle_timeout,
            withdrawal: pool.withdrawal(
                partition,
                node,
                Rc::clone(&has_received),
                DEAD_NODE_SILENCE_MAX,
                keeps_streams,
            ),
            interruption: Some(Box::pin(interruption)),
            has_received,
            closing_spread: MOVE_SPREAD,
            outlasts_restart: keeps_streams,
            permit,
        });
        let Some(handshake) = handshake else {
            headers::put_upgrade(response.headers_mut(), &protocol);
            return Ok(());
        };
        if !handshake.is_accepted(response.headers()) {
            return Err(UpstreamResponseError::Handshake);
        }
        // The response to an extended CONNECT has no `Sec-WebSocket-Accept` (RFC 8441 §5). A tunnel has no length
        // (RFC 9110 §9.3.6).
        response.headers_mut().remove(header::SEC_WEBSOCKET_ACCEPT);
        response.headers_mut().remove(header::CONTENT_LENGTH);
        *response.status_mut() = StatusCode::OK;
        Ok(())
    }

    /// Makes the error response to a request that has a route.
    ///
    /// A write that may have taken effect gets [`Reason::OutcomeUnknown`], whatever kept it from being repeated, unless
    /// the client's own body failed.
    #[cold]
    pub(crate) fn respond_with_failure(&self, exchange: &mut Exchange<'_>, reason: Reason) -> Response<Body> {
        exchange.unanswered = None;
        exchange.recycle_headers();
        let (facts, progress) = (&mut exchange.facts, &exchange.routed.progress);
        let is_client_fault =
            matches!(reason, Reason::RequestBody | Reason::RequestTimeout | Reason::BodyTooLarge);
        let is_unknown = progress.is_outcome_unknown() && !is_client_fault;
        let reason = if is_unknown { Reason::OutcomeUnknown } else { progress.delivery.error(reason) };
        if reason == Reason::OutcomeUnknown {
            self.dispatcher.metrics.unknown_outcome(UnknownOutcome::Told);
        }
        if reason == Reason::Deadline && facts.call.is_some() && exchange.limits.errors_expected {
            facts.counters(self).expected_error();
        }
        // In `derived` ownership a write has no id, so a refusal must not make the other router repeat it.
        let is_claimed =
            || exchange.routed.pool.with_map(|map| map.settings().ownership == Ownership::Claimed);
        let is_refusal = progress.is_forwarded && !is_client_fault && is_claimed();
        self.respond_with_error(facts, progress, reason, is_refusal)
    }

    /// Makes the response to a request without a route, or one that must not be forwarded.
    #[cold]
    pub(crate) fn respond_to_rejected(
        &self,
        facts: &mut RequestFacts,
        progress: &RequestProgress,
        reason: Reason,
    ) -> Response<Body> {
        // The router of a node can choose that node for a detour. A node has one route.
        let is_refusal = progress.is_forwarded && reason == Reason::Loop;
        if is_refusal && self.options.routes.len() == 1 {
            facts.route = Some(0);
        }
        self.respond_with_error(facts, progress, reason, is_refusal)
    }

    /// Completes a response that the front door or a layer has made, such as a redirect. It counts under `class`.
    #[cold]
    pub(crate) fn complete_own_response(
        &self,
        facts: &mut RequestFacts,
        progress: &RequestProgress,
        mut response: Response<Body>,
        class: Option<StatusClass>,
    ) -> Response<Body> {
        put_request_id(&mut response, facts.request_id.as_ref());
        self.finish(&mut response, class, None, facts, progress);
        trace::follow(self, facts, progress, &mut response, None);
        facts.attach_log_line(progress, &mut response, None);
        response
    }

    /// Makes an error response. Its status, its count and its log line all come from the reason. `is_refusal`: the
    /// response goes to another router; see [`refuse_forwarded`].
    #[cold]
    fn respond_with_error(
        &self,
        facts: &mut RequestFacts,
        progress: &RequestProgress,
        reason: Reason,
        is_refusal: bool,
    ) -> Response<Body> {
        let route = facts.route.and_then(|at| self.options.routes.get(at));
        let node = progress.node.as_ref().map(|node| node.id.as_str());
        let key_problem = route.and_then(|route| route.key_problem(reason));
        let shows_fault = matches!(reason, Reason::UpstreamProtocol | Reason::UpgradeUnsupported);
        let response_fault = facts.response_fault.get().filter(|_| shows_fault);
        let response_fault = response_fault.map(|error| error.to_string());
        let connect_problem = progress.node.as_ref().and_then(|node| node.pool.detail(reason).words);
        let problem = Problem {
            reason,
            detail: progress
                .detail()
                .or(facts.detail.as_deref())
                .or(key_problem.as_deref())
                .or(response_fault.as_deref())
                .or(connect_problem)
                .or(general_detail(reason)),
            route: route.map(|route| route.name.as_str()),
            partition: progress.partition,
            node,
        };
        let pseudonym = &self.identity.pseudonym;
        // The text of a layer's error may have secrets.
        let is_of_layer = matches!(reason, Reason::LayerFailed | Reason::LayerPanicked);
        let shown = if is_of_layer { Problem { detail: None, ..problem } } else { problem };
        let mut response =
            if facts.screened.grpc { shown.grpc_response(pseudonym) } else { shown.response(pseudonym) };
        if facts.screened.grpc
            && shows_fault
            && let Some(UpstreamResponseError::Stream(StreamError::Reset(error))) = facts.response_fault.get()
        {
            Code::of_reset(error).put(response.headers_mut());
        }
        put_request_id(&mut response, facts.request_id.as_ref());
        let is_end_uncertain = matches!(
            reason,
            Reason::MalformedRequest | Reason::RequestBody | Reason::RequestTimeout | Reason::BodyTooLarge
        );
        if is_end_uncertain && !facts.http2 {
            // The end of the message is uncertain, so no later byte may be read as a request.
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        if is_refusal {
            refuse_forwarded(&mut response, reason);
        }
        // After a 421 the other router tries again, so no request has failed yet.
        let class = if response.status() == StatusCode::MISDIRECTED_REQUEST {
            StatusClass::ClientError
        } else {
            self.count_cause(facts, &problem);
            self.log_error(&problem, progress.attempts, facts.request_id.as_ref());
            reason.status().into()
        };
        self.finish(&mut response, Some(class), Some(reason), facts, progress);
        trace::follow(self, facts, progress, &mut response, Some(reason));
        facts.attach_log_line(progress, &mut response, Some(reason));
        response
    }

    /// Responds to bytes that could not be parsed as a request.
    #[cold]
    pub(crate) fn respond_to_unparsed(&self, reason: Reason, detail: &str) -> Response<Body> {
        let problem = Problem { detail: Some(detail), ..Problem::new(reason) };
        self.count_unread(reason, detail);
        self.log_error(&problem, 0, None);
        let mut response = problem.response(&self.identity.pseudonym);
        front_door::finish(self.front_door(None), None, &mut response);
        response
    }

    /// Counts the error response to a request that was not read.
    #[cold]
    pub(crate) fn count_unread(&self, reason: Reason, detail: &str) {
        let (metrics, status) = (&self.dispatcher.metrics, reason.status().into());
        metrics.no_route().response_to_unread(status);
        metrics.route_error(metrics.no_route(), reason.label(), status, detail.as_bytes());
    }

    fn count_cause(&self, facts: &RequestFacts, problem: &Problem<'_>) {
        let metrics = &self.dispatcher.metrics;
        let route = facts.counters(self);
        let (reason, status) = (problem.reason.label(), problem.reason.status().into());
        let is_expired_call = facts.screened.grpc && problem.reason == Reason::Deadline;
        let example = problem
            .detail
            .or(is_expired_call.then(|| Code::DEADLINE_EXCEEDED.name()))
            .unwrap_or_default()
            .as_bytes();
        if facts.has_removed_row {
            // Only the operator learns that the key had a row.
            metrics.error(reason);
            route.cause(REMOVED_ROW, status, example);
        } else {
            metrics.route_error(route, reason, status, example);
        }
    }

    /// Keeps what the diagnosis needs of a backend's redirect, 4xx or 5xx.
    #[cold]
    fn note_error(&self, exchange: &Exchange<'_>, response: &Response<UpstreamBody>) {
        let status = response.status();
        if status == StatusCode::NOT_MODIFIED || is_missing_value(exchange.method(), status) {
            return;
        }
        let route = exchange.facts.counters(self);
        if status == StatusCode::MISDIRECTED_REQUEST {
            return route.cause(WRONG_PLACE, StatusClass::ClientError, exchange.method_and_path().as_bytes());
        }
        if status.as_u16() == Reason::Loop.status()
            && upstream_values(response, PROXY_STATUS).any(|it| reports_loop(it, &self.identity.pseudonym))
        {
            exchange.routed.progress.node.iter().for_each(|node| node.metrics.request_loop());
        }
        if is_expected_error(exchange, response) {
            return;
        }
        if status.is_server_error() {
            let example = format!("{} for {}", status.as_u16(), exchange.method_and_path());
            route.cause(EXAMPLE_OF_ERROR, StatusClass::ServerError, example.as_bytes());
        } else {
            route.rejection(status.as_u16());
        }
    }

    /// Counts a request whose client has left before the response began.
    #[cold]
    pub(crate) fn count_abandoned(&self, exchange: &Exchange<'_>) {
        if let Some(call) = &exchange.facts.layer_call {
            exchange.facts.report_to(call, &exchange.routed.progress, None, None);
            if !call.is_abandoned() {
                return;
            }
        }
        if exchange.facts.call.is_some() {
            return self.count_cancelled_call(exchange);
        }
        // On such a route, clients may end long polls themselves.
        if !exchange.limits.errors_expected {
            let route = exchange.facts.counters(self);
            route.abandoned(1);
            route.cause(
                EXAMPLE_OF_ABANDONED,
                StatusClass::ServerError,
                exchange.method_and_path().as_bytes(),
            );
            exchange.routed.progress.node.iter().for_each(|node| node.metrics.abandoned());
        }
    }

    /// Counts a gRPC call whose client has left before the response began. Only an expired call has failed.
    fn count_cancelled_call(&self, exchange: &Exchange<'_>) {
        let now = clock::now();
        let route = exchange.facts.counters(self);
        let progress = &exchange.routed.progress;
        let has_expired = exchange.deadline().is_some_and(|deadline| deadline.is_due(now));
        route.code(if has_expired { Code::DEADLINE_EXCEEDED } else { Code::CANCELLED }.name());
        if !has_expired {
            return;
        }
        route.response(exchange.facts.method.into(), StatusClass::ServerError, now - progress.started);
        if exchange.limits.errors_expected {
            return route.expected_error();
        }
        let example = format!("{} for {}", Code::DEADLINE_EXCEEDED.name(), exchange.head().uri.path());
        route.cause(Reason::Deadline.label(), StatusClass::ServerError, example.as_bytes());
        // Otherwise the backend may have waited for the client.
        if exchange.request_body.has_ended() {
            progress.node.iter().for_each(|node| node.count_expired(now - progress.attempt_started));
        }
    }

    fn log_error(&self, problem: &Problem<'_>, attempts: u32, request_id: Option<&TraceId>) {
        let Problem { reason, detail, route, partition, node } = *problem;
        let request_id = request_id.map(TraceId::as_bytes);
        let status = reason.status();
        let failed = FailedRequest {
            reason,
            class: status.into(),
            status: Some(status),
            detail,
            route,
            partition,
            node,
            attempts,
            request_id,
        };
        self.dispatcher.log_error(&failed);
    }

    /// Counts the response that a client gets.
    #[inline(always)]
    pub(crate) fn count_response(
        &self,
        facts: &RequestFacts,
        response: &Response<Body>,
        class: StatusClass,
        elapsed: Duration,
    ) {
        let route = facts.counters(self);
        route.response(facts.method.into(), class, elapsed);
        if facts.screened.grpc {
            Code::of_head(response).inspect(|code| route.code(code.name()));
        }
    }

    /// Counts a response under `class`, if that is known already. Adds `Ringway-Explain` and `Server-Timing` on request.
    /// `reason`: why the router has made the response itself.
    #[inline]
    fn finish(
        &self,
        response: &mut Response<Body>,
        class: Option<StatusClass>,
        reason: Option<Reason>,
        facts: &RequestFacts,
        progress: &RequestProgress,
    ) {
        let now = clock::now();
        let elapsed = now.saturating_duration_since(progress.started);
        if let Some(call) = &facts.layer_call {
            facts.report_to(call, progress, class, reason);
        } else if let Some(class) = class {
            self.count_response(facts, response, class, elapsed);
        }
        if self.has_front_doors() {
            front_door::finish(self.front_door(facts.route), facts.visit.as_deref(), response);
        }
        if progress.delivery == Delivery::MaybeApplied {
            response.extensions_mut().insert(UnansweredWrite);
        }
        if facts.screened.explain {
            let route = facts.route.and_then(|at| self.options.routes.get(at));
            let pool = facts.pool.and_then(|at| self.dispatcher.pools[at].name.as_deref());
            let words = progress.explain(route.map(|route| route.name.as_str()), pool);
            response.headers_mut().extend(HeaderValue::try_from(words).ok().map(|v| (RINGWAY_EXPLAIN, v)));
        }
        if self.options.headers.server_timing {
            let upstream = now.saturating_duration_since(progress.attempt_started).as_secs_f64() * 1e3;
            let text = format!("ringway;dur={:.3}, upstream;dur={upstream:.3}", elapsed.as_secs_f64() * 1e3);
            response.headers_mut().extend(HeaderValue::try_from(text).ok().map(|mut timing| {
                fields::mark_never_indexed(&mut timing);
                (SERVER_TIMING, timing)
            }));
        }
    }
}
