//! A request from its head to its [`Exchange`]: the screening, the route, the guards, the key and the pool.

use http::{HeaderValue, Response, header, request};
use ringway_choice::{Access, Reason};
use ringway_http::body::replayable::ReplayableBody;
use ringway_http::body::{Body, UnparsedHead};
use ringway_http::client::Client;
use ringway_http::clock;
use ringway_http::edge::ConnectionInfo;
use ringway_http::http1::unparsed_head::{FieldLines, MayTunnel};
use ringway_http::websocket::Handshake;
use ringway_topology::Partition;
use tokio::time::Instant;

use crate::exchange::{
    AppendedFields, Exchange, RequestFacts, TableKey, TunnelRequest, accepts_event_stream,
};
use crate::grpc::Call;
use crate::layer::LayerCall;
use crate::limits::{RouteLimits, UNLIMITED};
use crate::metrics::MethodClass;
use crate::options::RouteOptions;
use crate::request::{RequestProgress, RoutedRequest};
use crate::response::access_log::AccessLogLine;
use crate::router_core::RouterCore;
use crate::routing::front_door::{self, Passage};
use crate::routing::head::RoutingHead;
use crate::routing::key::{self, KeySearch, RoutingKey, Sender};
use crate::routing::key_body::KeyBody;
use crate::routing::other_keys::{self, KeyedRequest};
use crate::routing::other_server::OtherServerState;
use crate::routing::reads::ReadConsistency;
use crate::routing::session::ClientSession;
use crate::routing::sticky::StickySession;
use crate::routing::table::{KeyDetails, NoPool};
use crate::screening::headers::{self, HeaderFindings, RINGWAY_REQUEST_ID, X_REQUEST_ID};
use crate::screening::ids::{TraceId, WriteId};
use crate::trace;

/// The sender of a request to this router.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestOrigin {
    Client,
    /// A router that does not reach the primary. Its write ids are kept, so that the primary recognises a repeat that
    /// arrives another way.
    Router,
    /// The user's layer, in the name of a client. The request's extensions have its [`LayerCall`].
    Layer,
}

/// What becomes of a request once its head is known.
#[expect(clippy::large_enum_variant, reason = "the large variant is the usual one")]
pub(crate) enum Opening<'r> {
    /// The request may be forwarded.
    Routed(Exchange<'r>),
    /// The request has passed the guards that need no key. [`key_body`](crate::routing::key_body) goes on with it.
    KeyInBody(Box<Arrival<'r>>),
    /// The router has refused the request, or its front door has a response for it.
    Ended(Box<Response<Body>>),
}

/// A request that has no pool yet.
pub(crate) struct Arrival<'r> {
    core: &'r RouterCore,
    connection: &'r ConnectionInfo,
    origin: RequestOrigin,
    client: Client,
    pub(crate) parts: &'r mut request::Parts,
    lines: Option<FieldLines>,
    pub(crate) body: Body,
    pub(crate) facts: RequestFacts,
    appended_fields: AppendedFields,
    /// The id that another router has given to a write.
    given_write_id: Option<HeaderValue>,
    /// When the request's time limits began.
    pub(crate) started: Instant,
    /// Set once routing has asked for the body.
    pub(crate) key_body: Option<Box<KeyBody>>,
}

/// The result of routing.
enum Routing<'r> {
    Located(Location<'r>),
    KeyInBody,
    /// The front door responds by itself.
    Respond(Box<Response<Body>>),
}

/// Where a request's key leads.
struct Location<'r> {
    /// The limits of the route in the key's pool.
    limits: &'r RouteLimits,
    partition: Partition,
    hash: u64,
    /// The request has no key, and its route needs none.
    is_keyless: bool,
}

impl<'r> Arrival<'r> {
    /// Screens and routes a request.
    #[inline]
    pub(crate) fn open(
        core: &'r RouterCore,
        parts: &'r mut request::Parts,
        mut body: Body,
        connection: &'r ConnectionInfo,
        origin: RequestOrigin,
    ) -> Opening<'r> {
        let lines = match body.unparsed_head_mut().take() {
            Some(UnparsedHead::Request(lines)) => Some(lines),
            _ => None,
        };
        let given_write_id = match origin {
            RequestOrigin::Router => parts.headers.remove(RINGWAY_REQUEST_ID),
            RequestOrigin::Client | RequestOrigin::Layer => None,
        };
        let arrival = Self {
            core,
            connection,
            origin,
            started: clock::now(),
            client: core.client(&parts.headers, connection.peer.ip()),
            facts: RequestFacts::new(parts),
            parts,
            lines,
            body,
            appended_fields: AppendedFields::default(),
            given_write_id,
            key_body: None,
        };
        arrival.route()
    }

    /// Routes a request. It is screened first, unless it returns with its body.
    // One copy of this code serves both callers. A separate call for the screening would copy the arrival.
    #[inline(never)]
    pub(crate) fn route(mut self) -> Opening<'r> {
        let screened = if self.key_body.is_none() { self.screen() } else { Ok(()) };
        let response = match screened.and_then(|()| self.locate()) {
            Ok(Routing::Located(location)) => return Opening::Routed(self.into_exchange(location)),
            Ok(Routing::KeyInBody) => return Opening::KeyInBody(Box::new(self)),
            Ok(Routing::Respond(response)) => {
                self.begin_trace();
                let progress = self.progress();
                let class = Some(response.status().into());
                self.core.complete_own_response(&mut self.facts, &progress, *response, class)
            }
            Err(reason) => self.refuse(reason),
        };
        Opening::Ended(Box::new(response))
    }

    /// Makes the error response. Nothing has been forwarded.
    #[cold]
    pub(crate) fn refuse(&mut self, reason: Reason) -> Response<Body> {
        self.begin_trace();
        let progress = self.progress();
        self.core.respond_to_rejected(&mut self.facts, &progress, reason)
    }

    /// Begins the log line, checks the head, and removes what must not be forwarded.
    #[inline(always)]
    fn screen(&mut self) -> Result<(), Reason> {
        if self.origin == RequestOrigin::Layer
            && let Some(call) = LayerCall::take(&mut self.parts.extensions)
        {
            // The layer may have removed the headers by which a trusted proxy names its client.
            self.client = call.client;
            self.facts.layer_call = Some(call);
        }
        let Self { core, connection, started, .. } = *self;
        let Self { parts, facts, client, .. } = self;
        let lines = self.lines.as_ref();
        if let Some(worker_log) = &core.access_log
            && facts.layer_call.is_none()
        {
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
            facts.tunnel = requested_tunnel(core, parts, &mut findings)?;
        }
        let identity = &core.identity;
        let sender = (connection, &*client);
        facts.screened =
            headers::screen_request(parts, &findings, sender, identity, &options.headers, &options.trusted)?;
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
        self.appended_fields = appended_fields;
        Ok(())
    }

    /// Finds the route and the key, applies the guards, and finds the key's pool and partition.
    #[inline(always)]
    fn locate(&mut self) -> Result<Routing<'r>, Reason> {
        let core = self.core;
        let Self { parts, facts, .. } = self;
        let peer = (self.connection, &self.client);
        let head = RoutingHead { method: &parts.method, uri: &parts.uri, headers: &parts.headers };
        let address = &|| Some(self.client.address);
        let sender = &Sender { address, port: self.connection.local.port(), extensions: &parts.extensions };
        let routing_key = match key::search(core.routes(), head, sender) {
            Ok(KeySearch::Found(routing_key)) => routing_key,
            Ok(KeySearch::InBody { route }) => {
                facts.set_route(Some(route), core);
                let passage = front_door::admit(core, head, None, peer, sender, facts)?;
                return Ok(Routing::unless_open(passage).unwrap_or(Routing::KeyInBody));
            }
            Err((reason, route)) => {
                facts.set_route(route, core);
                if reason == Reason::NoRoute {
                    facts.detail = key::slash_advice(&core.options.routes, head.uri.path());
                }
                // The guards come first, so a client that they refuse learns nothing about the routes.
                let passage = front_door::admit(core, head, Some(&[]), peer, sender, facts)?;
                return Routing::unless_open(passage).ok_or(reason);
            }
        };
        facts.set_route(Some(routing_key.route), core);
        let limits = &core.limits[routing_key.route];
        let is_ambiguous = limits.has_plain_servers && front_door::is_ambiguous(head.uri.path());
        if core.has_front_doors() || (is_ambiguous && front_door::has_parent_segment(head.uri.path())) {
            let passage = front_door::admit(core, head, Some(routing_key.hashed()), peer, sender, facts)?;
            if let Some(routing) = Routing::unless_open(passage) {
                return Ok(routing);
            }
        }
        if routing_key.key.is_empty() && limits.writes_need_key && !head.method.is_safe() {
            return Err(Reason::KeyMissing);
        }
        let mut location = find_pool(core, &routing_key, facts)?;
        if is_ambiguous || facts.method == MethodClass::Other {
            let request = KeyedRequest { head, lines: self.lines.as_ref(), sender, key: &routing_key };
            other_keys::note(core, &request, facts)?;
        }
        if let Some(rewrite) = &limits.rewrite {
            rewrite.apply(&parts.uri, &mut parts.extensions)?;
        }
        if facts.pool.is_some() {
            self.read_cookies(&mut location);
        }
        if let Some(key_body) = &self.key_body
            && let Err(reason) =
                key_body.memory.admit(self.facts.pool, (!location.is_keyless).then_some(location.hash))
        {
            self.facts.detail =
                Some("the bodies of this pool or key have their share of `upstream.body_memory_max`".into());
            return Err(reason);
        }
        Ok(Routing::Located(location))
    }

    /// Reads the cookies of sessions. A sticky cookie gives a request without a key its location.
    #[inline(always)]
    fn read_cookies(&mut self, location: &mut Location<'_>) {
        let Self { parts, facts, .. } = self;
        let pool = &self.core.dispatcher.pools[location.limits.pool];
        let is_tls = || self.connection.tls || self.client.reported_tls == Some(true);
        if let Some(cookie) = &location.limits.sticky_cookie {
            let session = cookie.take_session(&mut parts.headers).unwrap_or_else(StickySession::random);
            if location.is_keyless {
                let (partition, hash) = pool.locate(session.key().as_bytes());
                *location = Location { partition, hash, is_keyless: false, ..*location };
                if let Some(state) = &mut facts.other_server {
                    state.key = session.key().into_bytes().into();
                }
                if pool.is_plain {
                    // An `any` read could go to another server.
                    facts.screened.reads = Some(ReadConsistency::Primary);
                }
                facts.sticky_session = Some(Box::new(session.with_tls(is_tls())));
            }
        }
        if pool.is_plain {
            facts.session = None;
        } else if let Some(name) = &location.limits.session_cookie {
            facts.session =
                Some(ClientSession::with_cookie(facts.session.take(), &parts.headers, name, is_tls()));
        }
    }

    /// Applies the route's limits and changes to the request.
    #[inline(always)]
    fn into_exchange(mut self, location: Location<'r>) -> Exchange<'r> {
        let Location { limits, partition, hash, is_keyless } = location;
        let core = self.core;
        let pool = &core.dispatcher.pools[limits.pool];
        let mut time = &limits.time;
        let mut client_idle = limits.client_idle;
        if self.facts.screened.grpc
            && let Some(calls) = &limits.calls
            && let Some(call) = Call::of(self.parts, self.lines.as_ref(), self.arrived())
        {
            time = &calls.time;
            client_idle = calls.idle.or(Some(UNLIMITED));
            self.facts.call = Some(call);
        }
        if let Some(pause_max) = client_idle {
            self.body.set_client_pause_max(pause_max);
        }
        let is_safe = self.parts.method.is_safe() || limits.only_reads;
        let writer = match &mut self.key_body {
            _ if is_safe => None,
            Some(key_body) => key_body.client.take(),
            None => self.body.client(),
        };
        self.change_head();
        let reads = self.read_consistency(&location);
        let access = match (is_safe, reads.is_any()) {
            (false, _) => Access::Write,
            (true, false) => Access::ReadPrimary,
            (true, true) => Access::ReadAny,
        };
        let progress = RequestProgress { hash, partition: Some(partition), is_keyless, ..self.progress() };
        Exchange {
            reads,
            limits,
            request_body: match self.key_body.as_ref().and_then(|key_body| key_body.whole.clone()) {
                Some(whole) => whole,
                None => ReplayableBody::new(self.body, core.options.upstream.replay_bytes),
            },
            writer,
            write_id: match self.given_write_id {
                // Ordinary servers do not get these ids.
                _ if is_safe || pool.is_plain => None,
                Some(id) => Some(WriteId::given(id)),
                None => Some(core.ids.write_id(self.started)),
            },
            _key_body: self.key_body,
            unanswered: Some(core),
            parts: self.parts,
            lines: self.lines,
            appended_fields: self.appended_fields,
            // Made in place, because it is large.
            routed: RoutedRequest::new(progress, pool, partition, access, time, None),
            facts: self.facts,
        }
    }

    /// Writes the fields of the front door, of the trace and of the body's framing.
    #[inline(always)]
    fn change_head(&mut self) {
        if let Some(visit) = &self.facts.visit
            && let Some(route) = self.facts.route
        {
            let fields = (&mut self.parts.headers, &mut self.lines);
            let has_new_host = visit.change_request((self.core, route), fields, &mut self.body);
            self.facts.screened.host_in_target &= !has_new_host;
        }
        if self.core.options.tracing.is_some() {
            self.begin_trace();
        }
        if !self.facts.screened.length {
            headers::frame_body(&mut self.parts.headers, &self.parts.method, self.facts.http2, &self.body);
        }
    }

    /// What the client asks for, or else what the route says. A session adds its position to the head.
    #[inline(always)]
    fn read_consistency(&mut self, location: &Location<'_>) -> ReadConsistency {
        // A client must not open a second room for a key.
        let opens_room = || {
            self.core.dispatcher.pools[location.limits.pool].is_plain
                && (self.facts.tunnel.is_some() || accepts_event_stream(self.parts, self.lines.as_ref()))
        };
        let reads = match self.facts.screened.reads {
            Some(reads) if !(reads.is_any() && opens_room()) => reads,
            _ => location.limits.reads,
        };
        match &self.facts.session {
            Some(session) => {
                session.put_required_position(&mut self.parts.headers, location.partition, reads)
            }
            None => reads,
        }
    }

    /// When the client's own deadline began.
    fn arrived(&self) -> Instant {
        self.facts.layer_call.as_ref().map_or(self.started, |call| call.arrived)
    }

    fn begin_trace(&mut self) {
        let upload_time =
            self.key_body.as_ref().map_or(self.started..self.started, |it| it.upload_time.clone());
        let sender = (self.connection, &self.client);
        trace::begin(self.core, (self.parts, &mut self.lines), &mut self.facts, sender, upload_time);
    }

    #[inline(always)]
    fn progress(&self) -> RequestProgress {
        RequestProgress {
            is_forwarded: self.origin == RequestOrigin::Router,
            ..RequestProgress::new(self.started)
        }
    }
}

impl Routing<'_> {
    /// The result for a request that does not pass the front door yet.
    fn unless_open(passage: Passage) -> Option<Self> {
        match passage {
            Passage::Open => None,
            Passage::AfterBody => Some(Self::KeyInBody),
            Passage::Respond(response) => Some(Self::Respond(response)),
        }
    }
}

/// Finds the pool and the partition of a key. `facts` gets no pool if the request must wait for one.
#[inline(always)]
fn find_pool<'r>(
    core: &'r RouterCore,
    routing_key: &RoutingKey<'_>,
    facts: &mut RequestFacts,
) -> Result<Location<'r>, Reason> {
    let key = routing_key.hashed();
    let is_keyless = routing_key.key.is_empty();
    let mut limits = &core.limits[routing_key.route];
    if limits.other_server.is_some() {
        facts.other_server = Some(OtherServerState::new(key));
    }
    let mut details = KeyDetails::default();
    if let Some(by_key) = &limits.by_key {
        let places = (&core.tables[..], &core.dispatcher.pools[..]);
        match by_key.of_key(key, places, &mut facts.open_request, &mut details) {
            Ok(in_pool) => limits = in_pool,
            Err(problem) => {
                handle_no_pool(facts, &problem, &core.options.routes[routing_key.route], key)?;
                return Ok(Location { limits, partition: Partition(0), hash: 0, is_keyless });
            }
        }
        if details.is_from_directory {
            facts.table_key = Some(Box::new(TableKey { key: key.into(), is_waiting: false }));
        }
    }
    facts.pool = Some(limits.pool);
    let (partition, hash) =
        core.dispatcher.pools[limits.pool].locate(details.main_name.as_deref().unwrap_or(key));
    Ok(Location { limits, partition, hash, is_keyless })
}

/// Lets the request wait for its pool, if that may help.
///
/// *Errors*: the reason for the client.
#[cold]
fn handle_no_pool(
    facts: &mut RequestFacts,
    problem: &NoPool,
    route: &RouteOptions,
    key: &[u8],
) -> Result<(), Reason> {
    facts.open_request = None;
    facts.session = None;
    if matches!(problem, NoPool::Pending(_)) {
        facts.table_key = Some(Box::new(TableKey { key: key.into(), is_waiting: true }));
        return Ok(());
    }
    Err(facts.refuse(problem, route, key))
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
