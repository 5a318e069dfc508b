//! The reasons to send a request to another server than its key's owner: its room is there, the key is hot, the owner is
//! busy or answers with a chosen status, or the pool has no server left.
//! [`ringway_route::candidates`](mod@ringway_route::candidates) has the order and the rules.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::{Arc, Weak};

use http::{Method, Response, StatusCode, header};
use ringway_dispatch::rooms::Room;
use ringway_dispatch::{
    AttemptTarget, BusyOptions, Node, OpenAtServer, Pool, PreferredServer, RoutedRequest, Upload,
};
use ringway_http::body::Body;
use ringway_http::http1::unparsed_head::upstream_values;
use ringway_http::upstream::UpstreamBody;
use ringway_route::candidates::{PoolHealth, PoolOrder, Preferred, Side};
use ringway_route::spread::SpreadOptions;
use ringway_route::{Access, PickReason, candidates};
use ringway_topology::Partition;

use crate::RoutePolicy;
use crate::exchange::Exchange;
use crate::follow_body::keep_until_end;
use crate::limits::RouteLimits;
use crate::rooms::is_event_stream;
use crate::router_core::RouterCore;

type NodeResponse = Response<UpstreamBody>;

/// The settings of a route that has one of these reasons, or tells its servers of them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct OtherServerRules {
    /// With the name of the route.
    busy: Option<(Arc<str>, BusyOptions)>,
    spread: Option<SpreadOptions>,
    pub(crate) retry_statuses: Vec<StatusCode>,
    /// The route's limits in its backup pool.
    pub(crate) backup: Option<RouteLimits>,
    has_owner_headers: bool,
}

/// The state of a request of such a route, or of one whose pool has rooms.
#[derive(Default)]
pub(crate) struct OtherServerState {
    /// The hashed part of the key, or the key of the sticky cookie. Empty if the request has none or its route no rules.
    pub(crate) key: Box<[u8]>,
    pub(crate) is_at_backup: bool,
    /// The session stays at its server, although another one may respond.
    pub(crate) keeps_session: bool,
    /// The room by which the request was routed.
    pub(crate) room: Weak<Room>,
    /// The fields for the next attempt.
    pub(crate) owner_headers: Option<OwnerHeaders>,
    open: Option<OpenAtServer>,
    /// `spread` has named the preferred backend.
    is_spread: bool,
    /// The last response after which another server was asked, with its server and its pool.
    withheld: Option<(NodeResponse, Option<Rc<Node>>, usize)>,
}

/// What an ordinary server is told about a request's key.
#[derive(Debug)]
pub(crate) struct OwnerHeaders {
    pub(crate) partition: Partition,
    pub(crate) former_owner: Option<SocketAddr>,
}

impl OtherServerRules {
    /// `None` if the policy has none of the reasons.
    pub(crate) fn of(route: &str, policy: &RoutePolicy, backup: Option<RouteLimits>) -> Option<Box<Self>> {
        let (busy, retry_statuses) =
            (policy.busy.map(|busy| (route.into(), busy)), policy.retry_statuses.clone());
        let spread = policy.spread.filter(|_| busy.is_none());
        let rules = Self { busy, spread, retry_statuses, backup, has_owner_headers: policy.owner_headers };
        (rules != Self::default()).then(|| Box::new(rules))
    }
}

impl OtherServerState {
    #[cold]
    pub(crate) fn new(key: &[u8]) -> Box<Self> {
        Box::new(Self { key: key.into(), ..Self::default() })
    }

    /// Whether the route has `busy`, so that the request's server says nothing about its key's owner.
    pub(crate) fn has_chosen(&self) -> bool {
        self.open.is_some()
    }

    #[cold]
    pub(crate) fn begin_attempt(
        &mut self,
        limits: &RouteLimits,
        request: &mut RoutedRequest<'_>,
        target: &AttemptTarget,
    ) {
        if self.is_spread && request.progress.pick_reason == Some(PickReason::StickyCookie) {
            request.progress.pick_reason = Some(PickReason::Spread);
        }
        self.open.iter_mut().for_each(|open| open.move_to(&target.node.id));
        let is_wanted = limits.other_server.as_ref().is_some_and(|rules| rules.has_owner_headers);
        self.owner_headers =
            (is_wanted && request.pool.is_plain && !request.progress.is_keyless).then(|| OwnerHeaders {
                partition: request.partition,
                former_owner: request.pool.former_address(request, &target.node),
            });
    }

    /// Ends the request's room if another `server` has responded. Lets the request count as open until the body of its
    /// response has ended.
    #[cold]
    pub(crate) fn follow(self, response: &mut Response<Body>, server: Option<&Node>) {
        let has_left = |room: &Arc<Room>| server.is_some_and(|server| server.addr != room.address);
        self.room.upgrade().filter(has_left).inspect(|room| room.end());
        self.open.into_iter().for_each(|open| keep_until_end(response, open));
    }
}

/// Whether a request needs [`begin`].
#[inline]
pub(crate) fn may_apply(Exchange { facts, routed, .. }: &Exchange<'_>) -> bool {
    facts.other_server.is_some() || facts.sticky_session.is_some() || routed.pool.has_rooms()
}

/// Chooses the pool and the preferred server before the first attempt.
#[cold]
pub(crate) fn begin<'r>(core: &'r RouterCore, exchange: &mut Exchange<'r>) {
    let (limits, pool) = (exchange.limits, exchange.routed.pool);
    let rules = limits.other_server.as_deref();
    let room =
        (follows_rooms(exchange) && pool.has_rooms()).then(|| pool.room(exchange.routed.progress.hash));
    let state = exchange.facts.other_server.get_or_insert_default();
    state.room = room.iter().flatten().next().map(Arc::downgrade).unwrap_or_default();
    if let Some(backup) = rules.and_then(|rules| rules.backup.as_ref()) {
        let of_backup = &core.dispatcher.pools[backup.pool];
        let is_room_at_backup = room.iter().flatten().any(|room| room.side == Side::Backup);
        let request = &exchange.routed;
        let places = [(pool, request.partition), (of_backup, of_backup.locate(&state.key).0)];
        let session = exchange.facts.sticky_session.as_ref().and_then(|session| session.preferred_server());
        let (first, other_pool) = order_pools(core, request, places, session, is_room_at_backup);
        if first == Side::Backup {
            change_pool(core, exchange);
        }
        exchange.routed.other_pool = other_pool;
    }
    let is_at_backup = exchange.facts.other_server.as_ref().is_some_and(|state| state.is_at_backup);
    match (rules.and_then(|rules| rules.busy.as_ref()), room) {
        (Some((route, busy)), _) if pool.is_plain && !is_at_backup => {
            avoid_busy_servers(core, exchange, route, *busy)
        }
        (_, Some(room)) => prefer_room(exchange, room.as_deref(), is_at_backup),
        _ => {}
    }
    if let Some(options) = rules.and_then(|rules| rules.spread).filter(|_| !is_at_backup) {
        spread(core, exchange, options);
    }
    avoid_silent_page(exchange);
}

/// Lets a request that waits in a queue follow a room that has begun, moved or ended meanwhile.
pub(crate) fn follow_room_again(exchange: &mut Exchange<'_>) {
    let is_at_backup = exchange.facts.other_server.as_ref().is_some_and(|state| state.is_at_backup);
    if may_apply(exchange)
        && follows_rooms(exchange)
        && !is_at_backup
        && exchange.facts.sticky_session.is_none()
    {
        let room = exchange.routed.pool.room(exchange.routed.progress.hash);
        let state = exchange.facts.other_server.get_or_insert_default();
        state.room = room.as_ref().map(Arc::downgrade).unwrap_or_default();
        state.is_spread &= room.is_none();
        exchange.routed.forget_session();
        prefer_room(exchange, room.as_deref(), false);
    }
}

fn spread(core: &RouterCore, exchange: &mut Exchange<'_>, options: SpreadOptions) {
    let Exchange { routed: RoutedRequest { pool, progress, access, .. }, facts, limits, .. } = &*exchange;
    let has_owner = !progress.is_keyless && *access != Access::ReadAny && facts.sticky_session.is_none();
    if !has_owner || !pool.is_plain || pool.ask_former_owner.is_some() {
        return;
    }
    let is_read = limits.only_reads || matches!(*exchange.method(), Method::GET | Method::HEAD);
    // The head of a gRPC call does not say whether the call is a stream.
    let may_be_stream = exchange.is_long_connection() || (facts.call.is_some() && !limits.keeps_streams);
    let is_spread = exchange.routed.spread(&core.dispatcher, (is_read && !may_be_stream).then_some(options));
    exchange.facts.other_server.get_or_insert_default().is_spread = is_spread;
    if is_spread {
        core.route_metrics(&exchange.facts).spread();
    }
}

/// Drops the response to a spread read if it opens an event stream, which would miss the writes of its key. Returns
/// whether the read must be sent again, to the backend of its key.
#[cold]
pub(crate) fn undo_spread(exchange: &mut Exchange<'_>, response: &mut Option<NodeResponse>) -> bool {
    let may_join_room = exchange.method() == Method::GET && Upload::can_repeat(&&*exchange);
    let is_stream = |it: &mut NodeResponse| upstream_values(it, header::CONTENT_TYPE).any(is_event_stream);
    if !may_join_room || response.take_if(is_stream).is_none() {
        return false;
    }
    exchange.facts.other_server.get_or_insert_default().is_spread = false;
    exchange.routed.undo_spread();
    follow_room_again(exchange);
    true
}

/// Lets a session's request pass its server while that keeps failing, if the server has been silent only for this page. It
/// may hang, or have one broken page, so the session stays.
fn avoid_silent_page(exchange: &mut Exchange<'_>) {
    let session = exchange.facts.sticky_session.as_deref();
    let Some(server) = session.and_then(|session| session.preferred_server()) else { return };
    let RoutedRequest { pool, partition, .. } = exchange.routed;
    let node = pool.with_map(|map| server.find(map, map.owners(partition).as_slice()));
    if node.is_some_and(|node| pool.is_silent(node, Some(exchange.page()))) {
        exchange.routed.prefer(server);
        exchange.facts.other_server.get_or_insert_default().keeps_session = true;
    }
}

/// Keeps a response for the case that no further attempt brings one.
#[cold]
pub(crate) fn withhold(exchange: &mut Exchange<'_>, response: Option<NodeResponse>) {
    let (Some(response), Some(state)) = (response, &mut exchange.facts.other_server) else { return };
    if exchange.routed.pool.is_plain {
        exchange.routed.record_delivery();
    }
    // A response whose request is still being sent cannot wait.
    if exchange.request_body.has_ended() {
        state.withheld = Some((response, exchange.routed.progress.node.clone(), exchange.limits.pool));
    }
}

/// The response of [`withhold`]. The request then counts as one of that backend.
#[cold]
pub(crate) fn withheld_response(exchange: &mut Exchange<'_>) -> Option<NodeResponse> {
    let (response, node, pool) = exchange.facts.other_server.as_mut()?.withheld.take()?;
    (exchange.routed.progress.node, exchange.facts.pool) = (node, Some(pool));
    exchange.facts.sticky_session = None;
    Some(response)
}

/// Whether a request goes to the server of its key's room. With `misses`, a value must be written at its owner.
/// `misses` does not apply to gRPC calls.
pub(crate) fn follows_rooms(exchange: &Exchange<'_>) -> bool {
    let RoutedRequest { pool, access, progress, .. } = &exchange.routed;
    pool.is_plain
        && !progress.is_keyless
        && *access != Access::ReadAny
        && progress.pick_reason != Some(PickReason::Spread)
        && exchange.limits.other_server.as_ref().is_none_or(|rules| rules.busy.is_none())
        && (pool.ask_former_owner.is_none() || exchange.is_long_connection() || exchange.facts.call.is_some())
}

/// The pool of the first candidate, and the state of the other pool if that has one. `places`: the own pool and the backup.
fn order_pools(
    core: &RouterCore,
    request: &RoutedRequest<'_>,
    places: [(&Pool, Partition); 2],
    session: Option<PreferredServer>,
    is_room_at_backup: bool,
) -> (Side, Option<PoolHealth>) {
    let maps = places.map(|(pool, _)| (pool.map(), pool.with_map_and_health(|_, _, health| health)));
    let [own, backup] = [0, 1].map(|at| {
        let ((pool, partition), (map, health)) = (places[at], &maps[at]);
        let (reach, loads, now) = (request.reach_in(pool), &*pool.nodes, core.dispatcher.now());
        let server = session.and_then(|server| server.find(map, map.owners(partition).as_slice()));
        let preferred = server.map(|node| Preferred { node, has_session: true });
        let stand_in = pool.stand_in(map, partition);
        PoolOrder { map, partition, health: *health, preferred, interim: None, stand_in, reach, loads, now }
    });
    let first = candidates(&own, Some(&backup), is_room_at_backup).next().map_or(Side::Own, |(side, _)| side);
    let other = if first == Side::Own { &backup } else { &own };
    (first, other.servers().next().map(|_| other.pool_health()))
}

/// Sends a request from the route's own pool to its backup, or back.
pub(crate) fn change_pool<'r>(core: &'r RouterCore, exchange: &mut Exchange<'r>) {
    let Some((route, mut state)) = exchange.facts.route.zip(exchange.facts.other_server.take()) else {
        return;
    };
    let own = &core.limits[route];
    let backup = own.other_server.as_ref().and_then(|rules| rules.backup.as_ref());
    (state.is_at_backup, state.open) = (!state.is_at_backup, None);
    let limits = backup.filter(|_| state.is_at_backup).unwrap_or(own);
    exchange.change_pool(core, limits, &state.key);
    if let Some(server) =
        exchange.facts.sticky_session.as_ref().and_then(|session| session.preferred_server())
    {
        exchange.routed.prefer_session(server);
    }
    exchange.facts.other_server = Some(state);
}

fn avoid_busy_servers(
    core: &RouterCore,
    exchange: &mut Exchange<'_>,
    route: &Arc<str>,
    mut busy: BusyOptions,
) {
    let (request, session) = (&mut exchange.routed, exchange.facts.sticky_session.as_deref());
    let has_server = session.and_then(|session| session.preferred_server()).is_some_and(|server| {
        request.pool.with_map_and_health(|map, _, health| {
            server.find(map, &[]).is_some_and(|it| health.admits(map, it))
        })
    });
    if session.is_some() {
        // The cookie remembers the server.
        busy.remember = std::time::Duration::ZERO;
    }
    let key = (!request.progress.is_keyless).then_some((request.progress.hash, request.partition));
    let chosen = (!has_server)
        .then(|| request.pool.choose_unless_busy(&core.dispatcher, key, (route, busy)))
        .flatten();
    let open = match chosen {
        Some((server, open)) => {
            request.prefer(server);
            open
        }
        None => request.pool.count_open(),
    };
    exchange.facts.other_server.get_or_insert_default().open = Some(open);
}

/// Sends a request to the server of its key's room, or else lets it wait with the rooms of its partition.
fn prefer_room(exchange: &mut Exchange<'_>, room: Option<&Room>, is_at_backup: bool) {
    let request = &mut exchange.routed;
    let room = room.filter(|room| (room.side == Side::Backup) == is_at_backup);
    request.follows_rooms = !is_at_backup && exchange.facts.sticky_session.is_none();
    request.pool.with_map_and_health(|map, _, health| {
        let server =
            |node| map.node(node).map(|node| PreferredServer(PreferredServer::hash_of(map, &node.id)));
        if let Some(server) = room.and_then(|room| room.server_in(map, health)).and_then(server) {
            request.prefer_session(server);
        }
    });
}
