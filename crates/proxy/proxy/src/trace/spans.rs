//! The spans of a sampled request, by OpenTelemetry's semantic conventions (docs/reference/spans.md).
//!
//! A request is in one *step* at a time: an attempt or a wait. A step ends when the next one begins, and the last one
//! ends with the request. So no wait is missing, and a dropped future or body leaves no span open.

use std::ops::Range;
use std::task::{Poll, ready};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use http::{HeaderMap, Method, Response, StatusCode, Version, request};
use http_body::Body as _;
use ringway_choice::{AttemptOutcome, Reason};
use ringway_dispatch::Node;
use ringway_http::body::{Body, UnparsedHead};
use ringway_http::clock;
use ringway_http::upstream::UpstreamBody;
use tokio::time::Instant;

use super::context::SpanContext;
use super::otlp::{Span, SpanKind};
use super::{SpanQueue, Trace};
use crate::debug_log;
use crate::debug_log::Wait;
use crate::exchange::{Exchange, RequestFacts};
use crate::grpc::{Call, Code, Deadline, ENDED_BY_PROXY, MESSAGE, MOVED};
use crate::request::{RequestProgress, RoutedRequest};
use crate::response::follow_body::follow_body;
use crate::router_core::RouterCore;

const KNOWN_METHODS: [&str; 10] =
    ["GET", "POST", "PUT", "DELETE", "HEAD", "PATCH", "OPTIONS", "QUERY", "CONNECT", "TRACE"];
/// Stands for a method that is unknown, or must not be shown.
const OTHER: &str = "_OTHER";
/// The values of `ringway.end`, as in the access log.
const COMPLETE: &str = "complete";
const BROKEN: &str = "broken";
const CLIENT_GONE: &str = "client_gone";

/// What the spans say about the sender of a request.
pub(super) struct Sender {
    /// `None`: the request begins a trace.
    pub(super) caller: Option<SpanContext>,
    pub(super) trace_state: String,
    /// A trusted proxy reports this for its client. Otherwise the connection decides.
    pub(super) uses_tls: bool,
}

/// The open spans of a request. Dropping this value ends them.
#[derive(Debug)]
pub(crate) struct RequestSpans {
    queue: SpanQueue,
    /// The arrival of the request on the monotonic clock, and since 1970.
    arrival: (Instant, Duration),
    context: SpanContext,
    trace_state: String,
    /// `None` unless the request is a gRPC call.
    rpc_method: Option<String>,
    deadline: Option<Deadline>,
    /// When the edge cuts the response, if its backend stays silent. The edge then only drops the body.
    stalls_at: Option<Instant>,
    is_head: bool,
    span: Span,
    outcome: Outcome,
    end: &'static str,
    step: Option<Step>,
    sent_copies: u32,
    /// Why the last attempt has failed.
    last_failure: Option<Reason>,
}

#[derive(Debug)]
struct Step {
    span: Span,
    context: SpanContext,
    kind: SpanKind,
    /// The name and the reason of a wait that continues if it is reported again.
    wait: Option<(&'static str, Option<&'static str>)>,
    outcome: Outcome,
}

#[derive(Debug, Default, Clone, Copy)]
struct Outcome {
    status: Option<StatusCode>,
    code: Option<Code>,
    /// The code only asks the client to connect again.
    is_planned: bool,
    error: Option<&'static str>,
}

/// Begins the span of one copy of the request.
#[inline]
pub(crate) fn begin_attempt(exchange: &mut Exchange<'_>, node: &Node) {
    if let Some(Trace::Sampled(spans)) = &mut exchange.facts.trace {
        spans.begin_attempt(&exchange.routed, node, known_method(&exchange.parts.method));
    }
}

/// Ends the span of a failed attempt. The span of a response stays open for the body.
#[inline]
pub(crate) fn end_attempt(
    facts: &mut RequestFacts,
    outcome: AttemptOutcome,
    response: &Option<Response<UpstreamBody>>,
) {
    if let Some(Trace::Sampled(spans)) = &mut facts.trace {
        spans.end_attempt(outcome, response.as_ref());
    }
}

/// Reports a wait in the debug log, and begins its span.
#[cold]
pub(crate) fn begin_wait(exchange: &mut Exchange<'_>, wait: Wait<'_>) {
    if debug_log::is_enabled() {
        debug_log::wait(exchange.facts.id(), wait);
    }
    let Some(Trace::Sampled(spans)) = &mut exchange.facts.trace else { return };
    let (name, reason, node) = match wait {
        Wait::Hold(cause) => ("hold", Some(cause.label()), None),
        Wait::Move => ("hold", Some("row_moving"), None),
        Wait::Release(node) => ("hold", Some("release"), Some(node)),
        Wait::Queue(node) => ("queue", None, Some(node)),
        Wait::Lookup => ("lookup", None, None),
        Wait::Backoff => ("backoff", None, None),
        Wait::Upload => ("upload", None, None),
    };
    let wait = node.is_none().then_some((name, reason));
    if wait.is_none() || spans.step.as_ref().is_none_or(|step| step.wait != wait) {
        let mut step = spans.next_step(name, SpanKind::Internal, &exchange.routed, node);
        step.span.text("ringway.hold.reason", reason);
        spans.step = Some(Step { wait, ..step });
    }
}

/// Hands the spans to the response: they end with its body. `reason`: why the router made the response itself.
#[inline]
pub(crate) fn follow(
    core: &RouterCore,
    facts: &mut RequestFacts,
    progress: &RequestProgress,
    response: &mut Response<Body>,
    reason: Option<Reason>,
) {
    if matches!(facts.trace, Some(Trace::Sampled(_)))
        && let Some(spans) = take_spans(core, facts, progress)
    {
        spans.follow(response, reason);
    }
}

/// Ends the spans of a request whose client has left before the response began.
#[cold]
pub(crate) fn abandon(core: &RouterCore, exchange: &mut Exchange<'_>) {
    let Some(mut spans) = take_spans(core, &mut exchange.facts, &exchange.routed.progress) else { return };
    if spans.rpc_method.is_none() {
        spans.fail(CLIENT_GONE);
    }
}

#[cold]
fn take_spans(
    core: &RouterCore,
    facts: &mut RequestFacts,
    progress: &RequestProgress,
) -> Option<Box<RequestSpans>> {
    let Trace::Sampled(mut spans) = facts.trace.take()? else { return None };
    let pool = facts.pool.and_then(|at| core.dispatcher.pools[at].name.as_deref());
    put_place(&mut spans.span, pool, progress, progress.node.as_deref());
    spans.span.number("ringway.attempts", Some(progress.attempts));
    Some(spans)
}

impl RequestSpans {
    #[cold]
    #[expect(clippy::disallowed_methods, reason = "people read spans by the wall clock; it decides nothing")]
    pub(super) fn begin(
        core: &RouterCore,
        queue: SpanQueue,
        Sender { caller, trace_state, uses_tls }: Sender,
        (parts, facts): (&request::Parts, &RequestFacts),
        Range { start: started, end: uploaded }: Range<Instant>,
    ) -> Box<Self> {
        let start = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .saturating_sub(started.elapsed());
        let route = facts.route.map(|at| &core.options.routes[at]);
        let template = route.and_then(|route| route.matching.path.as_ref()?.entry_for(parts.uri.path()));
        let method = known_method(&parts.method);
        let is_call = facts.screened.grpc && Call::of(parts, None, started).is_some();
        let rpc_method = is_call.then(|| {
            let is_public = route.is_some_and(|it| !it.key.has_path() && !it.key.has_target());
            rpc_method(parts.uri.path()).filter(|_| is_public && facts.call.is_some()).unwrap_or(OTHER)
        });
        let mut name = operation(method, rpc_method).to_owned();
        name.extend(template.iter().filter(|_| !is_call).flat_map(|template| [" ", template]));
        let context = caller.map_or_else(SpanContext::root, SpanContext::child);
        let mut span = Span::new(&name, SpanKind::Server, context, caller.map(|it| it.span_id), start);
        span.trace_state(&trace_state);
        put_method(&mut span, method, rpc_method);
        if !is_call {
            span.text("http.route", template.as_deref());
            span.text("url.path", template.as_deref());
            span.text("url.scheme", if uses_tls { "https" } else { "http" });
        }
        put_version(&mut span, facts.version);
        span.text("ringway.route", route.map(|route| route.name.as_str()));
        if uploaded > started {
            let mut upload =
                Span::new("upload", SpanKind::Internal, context.child(), Some(context.span_id), start);
            upload.trace_state(&trace_state);
            queue.push(upload.end(start + (uploaded - started), None));
        }
        Box::new(Self {
            queue,
            arrival: (started, start),
            context,
            trace_state,
            rpc_method: rpc_method.map(str::to_owned),
            deadline: facts.call.as_ref().and_then(|call| call.deadline),
            stalls_at: None,
            is_head: parts.method == Method::HEAD,
            span,
            outcome: Outcome::default(),
            end: CLIENT_GONE,
            step: None,
            sent_copies: 0,
            last_failure: None,
        })
    }

    /// The parent of a backend's span.
    pub(super) fn step_context(&self) -> SpanContext {
        self.step.as_ref().map_or(self.context, |step| step.context)
    }

    #[cold]
    fn begin_attempt(&mut self, request: &RoutedRequest<'_>, node: &Node, method: &'static str) {
        let rpc_method = self.rpc_method.clone();
        let mut step =
            self.next_step(operation(method, rpc_method.as_deref()), SpanKind::Client, request, Some(node));
        put_method(&mut step.span, method, rpc_method.as_deref());
        step.span.text("server.address", node.addr.ip().to_string().as_str());
        step.span.number("server.port", Some(node.addr.port()));
        if self.sent_copies > 0 {
            let reason = self.last_failure.or(request.progress.repeat_cause);
            step.span.number("http.request.resend_count", Some(self.sent_copies));
            step.span.text("ringway.retry.reason", reason.map(Reason::label));
        }
        self.sent_copies += 1;
        self.step = Some(step);
    }

    #[cold]
    fn end_attempt(&mut self, outcome: AttemptOutcome, response: Option<&Response<UpstreamBody>>) {
        use AttemptOutcome::*;
        let Some(step) = &mut self.step else { return };
        self.last_failure = match outcome {
            Answered => None,
            NotSent(reason) | Lost(reason) | RequestBody(reason) => Some(reason),
            Misdirected { .. } => Some(Reason::Misdirected),
            Behind => Some(Reason::Behind),
            Superseded => Some(Reason::Superseded),
            Unknown | Forgotten => Some(Reason::OutcomeUnknown),
            Deadline => Some(Reason::Deadline),
        };
        if let Some(reason) = self.last_failure {
            step.outcome.error = Some(reason.label());
            step.outcome.code = self.rpc_method.as_ref().map(|_| Code::of_reason(reason));
            self.end_step(self.now());
        } else if let Some(response) = response {
            step.outcome = Outcome::of_head(response, self.rpc_method.is_some());
        }
    }

    #[cold]
    fn follow(mut self: Box<Self>, response: &mut Response<Body>, reason: Option<Reason>) {
        self.outcome = Outcome::of_head(response, self.rpc_method.is_some());
        self.span.text("ringway.reason", reason.map(Reason::label));
        reason.filter(|reason| reason.status() >= 500).inspect(|reason| self.fail(reason.label()));
        // A tunnel's spans end with its handshake. The edge polls none of these bodies.
        if matches!(response.body_mut().unparsed_head_mut(), Some(UnparsedHead::Tunnel(_)))
            || matches!(response.status(), StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED)
            || self.is_head
            || response.body().is_end_stream()
        {
            self.end = COMPLETE;
            return;
        }
        let mut open = Some(self);
        follow_body(response, move |mut body, cx| {
            let frame = body.as_mut().poll_frame(cx);
            if let Some(spans) = &mut open {
                let from_now = || Some(clock::now() + body.idle_max()?);
                spans.stalls_at = spans.stalls_at.or_else(from_now).filter(|_| frame.is_pending());
            }
            let frame = ready!(frame);
            let goes_on = matches!(&frame, Some(Ok(frame)) if frame.is_data()) && !body.is_end_stream();
            if let Some(mut spans) = open.take_if(|_| !goes_on) {
                let trailers = frame.iter().flatten().find_map(|frame| frame.trailers_ref());
                spans.end_body(trailers, matches!(frame, Some(Err(_))));
            }
            Poll::Ready(frame)
        });
    }

    fn end_body(&mut self, trailers: Option<&HeaderMap>, has_error: bool) {
        let own = trailers.filter(|trailers| trailers.contains_key(ENDED_BY_PROXY));
        let reason = own.and_then(|trailers| trailers.get(MESSAGE)?.to_str().ok());
        self.span.text("ringway.reason", reason);
        self.end = match reason {
            Some(MOVED) => MOVED,
            None if !has_error => COMPLETE,
            _ => BROKEN,
        };
        if has_error {
            self.fail(BROKEN);
        }
        if let Some(code) = trailers.filter(|_| self.rpc_method.is_some()).and_then(Code::in_fields) {
            self.set_code(code);
        }
    }

    fn set_code(&mut self, code: Code) {
        for outcome in self.step.iter_mut().map(|step| &mut step.outcome).chain([&mut self.outcome]) {
            (outcome.code, outcome.is_planned) = (Some(code), self.end == MOVED);
        }
    }

    /// Marks the request and its open step as failed.
    fn fail(&mut self, error: &'static str) {
        self.outcome.error = Some(error);
        self.step.iter_mut().for_each(|step| step.outcome.error = Some(error));
    }

    fn next_step(
        &mut self,
        name: &str,
        kind: SpanKind,
        request: &RoutedRequest<'_>,
        node: Option<&Node>,
    ) -> Step {
        let (now, context) = (self.now(), self.context.child());
        self.end_step(now);
        let mut span = Span::new(name, kind, context, Some(self.context.span_id), now);
        span.trace_state(&self.trace_state);
        put_place(&mut span, request.pool.name.as_deref(), &request.progress, node);
        Step { span, context, kind, wait: None, outcome: Outcome::default() }
    }

    fn end_step(&mut self, now: Duration) {
        if let Some(step) = self.step.take() {
            self.queue.push(step.outcome.end(step.span, step.kind, now));
        }
    }

    fn now(&self) -> Duration {
        self.arrival.1 + self.arrival.0.elapsed()
    }
}

impl Drop for RequestSpans {
    fn drop(&mut self) {
        let now = self.now();
        if self.stalls_at.is_some_and(|at| at <= Instant::now()) {
            self.end_body(None, true);
        }
        if self.end == CLIENT_GONE && self.rpc_method.is_some() && self.outcome.code.is_none() {
            let has_expired = self.deadline.is_some_and(|deadline| deadline.is_due(Instant::now()));
            self.set_code(if has_expired { Code::DEADLINE_EXCEEDED } else { Code::CANCELLED });
        }
        self.end_step(now);
        self.span.text("ringway.end", self.end);
        self.queue.push(self.outcome.end(std::mem::take(&mut self.span), SpanKind::Server, now));
    }
}

impl Outcome {
    fn of_head<B>(response: &Response<B>, is_call: bool) -> Self {
        match is_call {
            true => Self { code: Code::of_head(response), ..Self::default() },
            false => Self { status: Some(response.status()), ..Self::default() },
        }
    }

    /// By the conventions, a client's mistake is an error only in a span of the kind `Client`.
    fn end(self, mut span: Span, kind: SpanKind, now: Duration) -> Span {
        span.number("http.response.status_code", self.status.map(u16::from));
        span.text("rpc.status_code", self.code.map(Code::name));
        let is_client = kind == SpanKind::Client;
        let status = self.status.filter(|it| it.as_u16() >= if is_client { 400 } else { 500 });
        let code = self
            .code
            .filter(|_| !self.is_planned)
            .filter(|it| if is_client { *it != Code::OK } else { it.is_server_error() });
        span.end(now, self.error.or(code.map(Code::name)).or(status.as_ref().map(StatusCode::as_str)))
    }
}

fn known_method(method: &Method) -> &'static str {
    KNOWN_METHODS.into_iter().find(|known| method == *known).unwrap_or(OTHER)
}

/// `package.Service/Method`, if the path has that form.
fn rpc_method(path: &str) -> Option<&str> {
    let is_name = |text: &str| text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._".contains(&byte));
    path.strip_prefix('/')
        .filter(|it| it.split_once('/').is_some_and(|(service, method)| is_name(service) && is_name(method)))
}

/// The name of a span, without a route.
fn operation<'m>(method: &'m str, rpc_method: Option<&'m str>) -> &'m str {
    match (rpc_method, method) {
        (Some(OTHER), _) => "grpc",
        (None, OTHER) => "HTTP",
        (Some(name), _) | (None, name) => name,
    }
}

fn put_method(span: &mut Span, method: &str, rpc_method: Option<&str>) {
    span.text("http.request.method", rpc_method.is_none().then_some(method));
    span.text("rpc.system.name", rpc_method.and(Some("grpc")));
    span.text("rpc.method", rpc_method);
}

fn put_version(span: &mut Span, version: Version) {
    let number = match version {
        Version::HTTP_10 => "1.0",
        Version::HTTP_2 => "2",
        _ => "1.1",
    };
    span.text("network.protocol.version", number);
}

fn put_place(span: &mut Span, pool: Option<&str>, progress: &RequestProgress, node: Option<&Node>) {
    span.text("ringway.pool", pool);
    span.number("ringway.partition", progress.partition.filter(|_| !progress.is_keyless).map(|it| it.0));
    span.text("ringway.backend", node.map(|node| node.id.as_str()));
}
