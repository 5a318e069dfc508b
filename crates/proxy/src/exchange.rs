//! What HTTP knows of one request between its attempts. [`RoutedRequest`] has the state that all protocols share.

use std::cell::Cell;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::rc::Rc;

use http::{Method, Request, Response, StatusCode, Version, header, request};
use ringway_dispatch::{AttemptTarget, RequestProgress, RoutedRequest};
use ringway_http::body::replayable::ReplayableBody;
use ringway_http::body::{Body, ClientHandle, UnparsedHead};
use ringway_http::client::Client;
use ringway_http::edge::ConnectionInfo;
use ringway_http::http1::buffers;
use ringway_http::http1::unparsed_head::{self, FieldLines, MayTunnel};
use ringway_http::upstream::{TunnelPermit, UpstreamBody, UpstreamResponseError};
use ringway_http::websocket::Handshake;
use ringway_route::{Access, Reason};
use ringway_topology::Partition;
use tokio::time::Instant;

use crate::access_log::AccessLogLine;
use crate::front_door::{self, Visit};
use crate::grpc::{Call, Code, Deadline};
use crate::headers::{
    self, AttemptHeaders, AttemptRequest, ContractHeaders, HeaderFindings, RINGWAY_REQUEST_ID,
    ScreeningResult, X_REQUEST_ID,
};
use crate::ids::{TraceId, WriteId};
use crate::key::{self, BODY_NEEDED, RoutingHead, Sender};
use crate::key_body::{ResumedRequest, SuspendedRequest};
use crate::limits::{RouteLimits, UNLIMITED};
use crate::metrics::MethodClass;
use crate::options::RouteOptions;
use crate::other_server::OtherServerState;
use crate::reads::ReadConsistency;
use crate::router_core::RouterCore;
use crate::session::ClientSession;
use crate::sticky::StickySession;
use crate::table::{KeyDetails, NoPool, OpenRequest, TableKey};
use crate::trace::{self, Trace};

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
    parts: &'r mut request::Parts,
    /// Header lines that are forwarded unparsed. `None`: all fields are in `parts`.
    lines: Option<FieldLines>,
    appended_fields: AppendedFields,
    write_id: Option<WriteId>,
    /// The former owner's response to a `DELETE` that it carried out ([`crate::former_owner`]).
    pub(crate) former_owner_response: Option<Box<Response<UpstreamBody>>>,
    /// Counts the request if it is dropped. `None` once it has a response.
    pub(crate) unanswered: Option<&'r RouterCore>,
}

/// The fields that each attempt writes behind the client's fields ([`AttemptHeaders`]). Inserting a field into the
/// header map costs several times as much. If a route may take its key from one of these fields, they are in the map
/// instead.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AppendedFields {
    /// `Via` is written with each attempt, and is not in the map.
    via: bool,
    /// The client sent no `X-Request-Id`; the generated one is written with each attempt, and is not in the map.
    request_id: bool,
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

/// A request without a body that the router makes from a client's request, for the same value.
#[derive(Debug)]
pub(crate) struct DerivedRequest {
    pub(crate) parts: request::Parts,
    lines: Option<FieldLines>,
}

/// Whether a field describes the value that is sent or wanted, and not the client.
fn describes_value(name: &[u8]) -> bool {
    let has_prefix =
        |prefix: &[u8]| name.get(..prefix.len()).is_some_and(|begin| begin.eq_ignore_ascii_case(prefix));
    has_prefix(b"if-")
        || has_prefix(b"content-")
        || has_prefix(b"transfer-encoding")
        || has_prefix(b"expect")
        || has_prefix(b"range")
}

/// The sender of a request to this router.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestOrigin {
    Client,
    /// A router that does not reach the primary. Its write ids are kept, so that the primary recognises a repeat that
    /// arrives another way.
    Router,
}

impl RequestFacts {
    fn new(parts: &request::Parts) -> Self {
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
        }
    }

    /// The request's `X-Request-Id`.
    pub(crate) fn id(&self) -> &str {
        self.request_id.as_ref().and_then(|id| str::from_utf8(id.as_bytes()).ok()).unwrap_or_default()
    }

    fn set_route(&mut self, route: Option<usize>, core: &RouterCore) {
        self.route = route;
        if let (Some(line), Some(route)) = (&mut self.log_line, route) {
            line.set_route(core.route_name(route));
        }
    }

    /// Lets the request wait for its pool, if that may help.
    ///
    /// *Errors*: the reason for the client.
    #[cold]
    fn handle_no_pool(&mut self, problem: &NoPool, route: &RouteOptions, key: &[u8]) -> Result<(), Reason> {
        (self.open_request, self.session) = (None, None);
        if matches!(problem, NoPool::Pending(_)) {
            self.table_key = Some(Box::new(TableKey { key: key.into(), is_waiting: true }));
            return Ok(());
        }
        Err(self.refuse(problem, route, key))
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

/// Where a request's key leads.
struct LocatedKey {
    partition: Partition,
    hash: u64,
    /// The request has no key, and its route needs none.
    is_keyless: bool,
}

/// A request that is not forwarded, and why.
pub(crate) struct RejectedRequest {
    pub(crate) facts: RequestFacts,
    pub(crate) progress: RequestProgress,
    pub(crate) reason: Reason,
    /// Set if the request only lacks its body, which has its key.
    pub(crate) suspended: Option<Box<SuspendedRequest>>,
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

    /// Screens and routes a request.
    ///
    /// *Errors*: what is wrong with the request. Nothing has been forwarded.
    #[inline]
    pub(crate) fn open(
        core: &'r RouterCore,
        parts: &'r mut request::Parts,
        mut body: Body,
        connection: &ConnectionInfo,
        started: Instant,
        origin: RequestOrigin,
        mut resumed: Option<Box<ResumedRequest>>,
    ) -> Result<Self, Box<RejectedRequest>> {
        let mut lines = match body.unparsed_head_mut().take() {
            Some(UnparsedHead::Request(lines)) => Some(lines),
            _ => None,
        };
        let mut facts = RequestFacts::new(parts);
        let is_forwarded = origin == RequestOrigin::Router;
        let given_id = if is_forwarded { parts.headers.remove(RINGWAY_REQUEST_ID) } else { None };
        let (client, screened);
        if let Some(resumed) = &mut resumed {
            std::mem::swap(&mut facts, &mut resumed.facts);
            (client, screened) = (resumed.client, Ok(resumed.appended_fields));
        } else {
            client = core.client(&parts.headers, connection.peer.ip());
            screened =
                Self::screen(core, (parts, lines.as_ref()), (connection, &client), started, &mut facts);
        }
        let upload_time = || resumed.as_ref().map_or(started, |resumed| resumed.arrived)..started;
        let located = screened.and_then(|_| {
            let (key, limits) = Self::locate(core, parts, (connection, &client), &mut facts)?;
            if let Some(resumed) = &resumed {
                resumed.memory.admit(&mut facts, (!key.is_keyless).then_some(key.hash))?;
            }
            Ok((key, limits))
        });
        let (appended_fields, (key, limits)) = match (screened, located) {
            (Ok(appended_fields), Ok(location)) => (appended_fields, location),
            (Err(reason), _) | (_, Err(reason)) => {
                let mut suspended = None;
                if let (Ok(appended_fields), BODY_NEEDED) = (screened, reason) {
                    let parts = std::mem::replace(parts, Request::new(()).into_parts().0);
                    suspended =
                        Some(Box::new(SuspendedRequest { parts, lines, body, client, appended_fields }));
                } else {
                    trace::begin(core, (parts, &mut lines), &mut facts, connection, upload_time());
                }
                let progress = RequestProgress { is_forwarded, ..RequestProgress::new(started) };
                return Err(Box::new(RejectedRequest { facts, progress, reason, suspended }));
            }
        };
        let LocatedKey { partition, hash, is_keyless } = key;
        let pool = &core.dispatcher.pools[limits.pool];
        let (mut time, mut client_idle) = (&limits.time, limits.client_idle);
        if facts.screened.grpc
            && let Some(calls) = &limits.calls
            && let Some(call) = Call::of(parts, lines.as_ref(), started)
        {
            (time, client_idle, facts.call) = (&calls.time, calls.idle.or(Some(UNLIMITED)), Some(call));
        }
        if let Some(pause_max) = client_idle {
            body.set_client_pause_max(pause_max);
        }
        let safe = parts.method.is_safe() || limits.only_reads;
        let writer = if safe { None } else { body.client() };
        if let Some(visit) = &facts.visit
            && let Some(route) = facts.route
        {
            let fields = (&mut parts.headers, &mut lines);
            facts.screened.host_in_target &= !visit.change_request((core, route), fields, &mut body);
        }
        if core.options.tracing.is_some() {
            trace::begin(core, (parts, &mut lines), &mut facts, connection, upload_time());
        }
        if !facts.screened.length {
            headers::frame_body(&mut parts.headers, &parts.method, facts.http2, &body);
        }
        // A client must not open a second room for a key.
        let is_long = || facts.tunnel.is_some() || accepts_event_stream(parts, lines.as_ref());
        let mut reads = facts
            .screened
            .reads
            .filter(|it| !(it.is_any() && pool.is_plain && is_long()))
            .unwrap_or(limits.reads);
        if let Some(session) = &facts.session {
            reads = session.put_required_position(&mut parts.headers, partition, reads);
        }
        let access = match (safe, reads.is_any()) {
            (false, _) => Access::Write,
            (true, false) => Access::ReadPrimary,
            (true, true) => Access::ReadAny,
        };
        let (request_body, writer) = match resumed.and_then(|resumed| resumed.upload) {
            None => (ReplayableBody::new(body, core.options.upstream.replay_bytes), writer),
            Some((body, writer)) => (body, writer.filter(|_| !safe)),
        };
        Ok(Self {
            reads,
            limits,
            request_body,
            writer,
            // Ordinary servers do not get these ids.
            write_id: (!safe && !pool.is_plain).then(|| match given_id {
                Some(id) => WriteId::given(id),
                None => core.ids.write_id(started),
            }),
            former_owner_response: None,
            unanswered: Some(core),
            parts,
            lines,
            appended_fields,
            // Made in place, because it is large.
            routed: RoutedRequest::new(
                RequestProgress {
                    hash,
                    partition: Some(partition),
                    is_keyless,
                    is_forwarded,
                    ..RequestProgress::new(started)
                },
                pool,
                partition,
                access,
                time,
                None,
            ),
            facts,
        })
    }

    /// Begins the log line, checks the head, and removes what must not be forwarded.
    #[inline]
    fn screen(
        core: &RouterCore,
        (parts, lines): (&mut request::Parts, Option<&FieldLines>),
        sender @ (connection, client): (&ConnectionInfo, &Client),
        started: Instant,
        facts: &mut RequestFacts,
    ) -> Result<AppendedFields, Reason> {
        if let Some(worker_log) = &core.access_log {
            let peer = connection.peer;
            let client = Some(client.address).filter(|client| *client != peer.ip().to_canonical());
            facts.log_line = Some(AccessLogLine::open(worker_log, parts, lines, peer, client, started));
        }
        let options = &core.options;
        // The headers are checked before the key is looked up: a malformed request has no key, and the host is
        // unambiguous only after the check.
        let mut findings = HeaderFindings::with_lines(&parts.headers, lines);
        let client_id = findings.valid_request_id(&parts.headers);
        let keeps_client_id = client_id.is_some() && findings.can_keep_request_id();
        let id = client_id.map_or_else(|| core.ids.trace_id(), TraceId::Given);
        facts.request_id = Some(id.clone());
        facts.screened.grpc = findings.speaks_grpc();
        if findings.has_ringway_field() && !options.headers.plain_backends {
            facts.session = ClientSession::of_header(&parts.headers)?;
        }
        if findings.offers_upgrade() {
            facts.tunnel = Self::requested_tunnel(core, parts, &mut findings)?;
        }
        let (identity, trusted) = (&core.identity, &options.trusted);
        facts.screened =
            headers::screen_request(parts, &findings, sender, identity, &options.headers, trusted)?;
        if let Some(tunnel) = &facts.tunnel {
            headers::put_upgrade(&mut parts.headers, &tunnel.protocol);
        }
        let appends_fields = !core.is_keyed_by_added_field;
        let via = options.headers.via;
        let appended_fields = AppendedFields {
            via: appends_fields && via,
            request_id: appends_fields && !findings.has_request_id(),
        };
        if via && !appends_fields {
            parts.headers.append(header::VIA, identity.via(facts.version).clone());
        }
        if !appended_fields.request_id && !keeps_client_id {
            parts.headers.insert(X_REQUEST_ID, id.to_value());
        }
        Ok(appended_fields)
    }

    /// Finds the route and the key, applies the guards, and finds the key's pool and partition.
    #[inline]
    fn locate(
        core: &'r RouterCore,
        parts: &mut request::Parts,
        peer @ (connection, client): (&ConnectionInfo, &Client),
        facts: &mut RequestFacts,
    ) -> Result<(LocatedKey, &'r RouteLimits), Reason> {
        let head = RoutingHead { method: &parts.method, uri: &parts.uri, headers: &parts.headers };
        let (address, port) = (&|| Some(client.address), connection.local.port());
        let sender = &Sender { address, port, extensions: &parts.extensions };
        let routing_key = key::routing_key_from(core.routes(), head, sender).map_err(|(reason, route)| {
            facts.set_route(route, core);
            if reason == Reason::NoRoute {
                facts.detail = key::slash_advice(&core.options.routes, head.uri.path());
            }
            front_door::admit(core, head, Err(reason), peer, sender, facts).err().unwrap_or(reason)
        })?;
        facts.set_route(Some(routing_key.route), core);
        let (mut limits, mut details) = (&core.limits[routing_key.route], KeyDetails::default());
        if core.has_front_doors() || (limits.has_plain_servers && front_door::is_ambiguous(head.uri.path())) {
            front_door::admit(core, head, Ok(routing_key.hashed()), peer, sender, facts)?;
        }
        if let Some(rewrite) = &limits.rewrite {
            rewrite.apply(&parts.uri, &mut parts.extensions)?;
        }
        let mut is_keyless = routing_key.key.is_empty();
        let key = routing_key.hashed();
        if limits.other_server.is_some() {
            facts.other_server = Some(OtherServerState::new(key));
        }
        if let Some(by_key) = &limits.by_key {
            let places = (&core.tables[..], &core.dispatcher.pools[..]);
            match by_key.of_key(key, places, &mut facts.open_request, &mut details) {
                Ok(in_pool) => limits = in_pool,
                Err(problem) => {
                    facts.handle_no_pool(&problem, &core.options.routes[routing_key.route], key)?;
                    return Ok((LocatedKey { partition: Partition(0), hash: 0, is_keyless }, limits));
                }
            }
            if details.is_from_directory {
                facts.table_key = Some(Box::new(TableKey { key: key.into(), is_waiting: false }));
            }
        }
        facts.pool = Some(limits.pool);
        let pool = &core.dispatcher.pools[limits.pool];
        let (mut partition, mut hash) = pool.locate(details.main_name.as_deref().unwrap_or(key));
        if pool.is_plain {
            facts.session = None;
        }
        let is_tls = || connection.tls || client.reported_tls == Some(true);
        if let Some(cookie) = &limits.sticky_cookie {
            let session = cookie.take_session(&mut parts.headers);
            let session = session.unwrap_or_else(StickySession::random);
            if is_keyless {
                (partition, hash) = pool.locate(session.key().as_bytes());
                is_keyless = false;
                facts.other_server.iter_mut().for_each(|state| state.key = session.key().into_bytes().into());
                if pool.is_plain {
                    // An `any` read could go to another server.
                    facts.screened.reads = Some(ReadConsistency::Primary);
                }
                facts.sticky_session = Some(Box::new(session.with_tls(is_tls())));
            }
        }
        if let Some(name) = limits.session_cookie.as_ref().filter(|_| !pool.is_plain) {
            facts.session =
                Some(ClientSession::with_cookie(facts.session.take(), &parts.headers, name, is_tls()));
        }
        Ok((LocatedKey { partition, hash, is_keyless }, limits))
    }

    /// Sends the request to the pool of these limits from now on.
    #[cold]
    pub(crate) fn change_pool(&mut self, core: &'r RouterCore, limits: &'r RouteLimits, key: &[u8]) {
        let pool = &core.dispatcher.pools[limits.pool];
        (self.limits, self.facts.pool, self.write_id) = (limits, Some(limits.pool), None);
        let calls = limits.calls.as_ref().filter(|_| self.facts.call.is_some());
        self.routed.change_pool(pool, key, calls.map_or(&limits.time, |calls| &calls.time));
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
            key::without_port(str::from_utf8(value).ok()?)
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

    /// The tunnel that a request asks for, if its protocol is allowed. `findings` is updated when fields are removed.
    ///
    /// *Errors*: [`Reason::Overloaded`] if `upstream.tunnels_max` is reached. [`Reason::UpgradeUnsupported`] if a
    /// client of HTTP/2 asks for a protocol that is no longer allowed.
    #[cold]
    fn requested_tunnel(
        core: &RouterCore,
        parts: &mut request::Parts,
        findings: &mut HeaderFindings,
    ) -> Result<Option<Box<TunnelRequest>>, Reason> {
        let is_stream = MayTunnel::is_stream(&parts.extensions);
        let protocol = match headers::requested_upgrade(parts, &core.options.upstream.upgrades) {
            Some(protocol) => protocol,
            None if is_stream => return Err(Reason::UpgradeUnsupported),
            None => return Ok(None),
        };
        let permit = core.tunnels.enter().ok_or(Reason::Overloaded)?;
        let mut handshake = None;
        if is_stream {
            // These fields stand for `:protocol` of the extended CONNECT. HTTP/2 does not allow them, and screening
            // would refuse the request.
            parts.headers.remove(header::CONNECTION);
            parts.headers.remove(header::UPGRADE);
            *findings = HeaderFindings::of(&parts.headers);
            handshake = Some(Handshake::begin(&mut parts.headers).map_err(|_| Reason::Internal)?);
        }
        Ok(Some(Box::new(TunnelRequest { protocol, permit, handshake })))
    }

    pub(crate) fn method(&self) -> &Method {
        &self.parts.method
    }

    /// The request for one attempt: the client's, or one that is `derived` from it.
    pub(crate) fn attempt_request<'s>(
        &'s self,
        core: &'s RouterCore,
        target: &AttemptTarget,
        derived: Option<&'s DerivedRequest>,
    ) -> AttemptRequest<'s> {
        let (parts, lines, body) = match derived {
            None => (&*self.parts, &self.lines, self.request_body.start_attempt()),
            Some(it) => (&it.parts, &it.lines, ReplayableBody::new(Body::empty(), 0).start_attempt()),
        };
        let upgrade = self.facts.tunnel.as_ref().filter(|_| derived.is_none()).map(|tunnel| &tunnel.protocol);
        let added_fields = self.attempt_headers(core, target);
        AttemptRequest { parts, lines: lines.as_ref(), added_fields, body, upgrade }
    }

    /// The values that the request must not replace.
    #[cold]
    pub(crate) fn if_none_match(&self) -> Option<&[u8]> {
        unparsed_head::values(&self.parts.headers, self.lines.as_ref(), header::IF_NONE_MATCH)
            .next()
            .map(<[u8]>::trim_ascii)
    }

    /// A `GET` or `DELETE` of the value that the request is about, without the request's conditions.
    #[cold]
    pub(crate) fn derived_request(&self, method: Method) -> DerivedRequest {
        let mut parts = self.parts.clone();
        parts.method = method;
        let removed: Vec<_> =
            parts.headers.keys().filter(|name| describes_value(name.as_str().as_bytes())).cloned().collect();
        removed.iter().for_each(|name| drop(parts.headers.remove(name)));
        DerivedRequest { parts, lines: self.lines.as_ref().map(|lines| lines.without(describes_value)) }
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

fn accepts_event_stream(parts: &request::Parts, lines: Option<&FieldLines>) -> bool {
    let mut values = unparsed_head::values(&parts.headers, lines, header::ACCEPT);
    values.any(|value| value.windows(EVENT_STREAM.len()).any(|part| part.eq_ignore_ascii_case(EVENT_STREAM)))
}
