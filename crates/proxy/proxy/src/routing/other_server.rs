//! The routes whose requests may leave their key's owner: the change to the backup pool, and the response
//! that is kept while another backend is asked. [`affinity`] ties a request to a backend within its pool.

use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

use http::Response;
use ringway_choice::candidates::{PoolHealth, Side, WithoutLoads};
use ringway_choice::{Affinity, AffinityCause, Chooser};
use ringway_dispatch::rooms::Room;
use ringway_dispatch::{Node, OpenAtServer, Pool};
use ringway_http::body::Body;
use ringway_http::upstream::UpstreamBody;
use ringway_topology::{Map, Partition};

use crate::attempts::choose::AttemptTarget;
use crate::attempts::headers::OwnerHeaders;
use crate::exchange::Exchange;
use crate::limits::RouteLimits;
use crate::request::RoutedRequest;
use crate::response::follow_body::keep_until_end;
use crate::router_core::RouterCore;
use crate::routing::affinity::{self, Occasion, RoomSearch, set_affinity};

type NodeResponse = Response<UpstreamBody>;

/// The state of a request of such a route, or of one whose pool has rooms.
#[derive(Default)]
pub(crate) struct OtherServerState {
    /// The hashed part of the key, or the key of the sticky cookie. Empty if the request has none or its route no rules.
    pub(crate) key: Box<[u8]>,
    /// The [further keys](crate::routing::other_keys) that the request names.
    pub(crate) other_keys: Vec<Box<[u8]>>,
    pub(crate) is_at_backup: bool,
    /// The session stays at its server, although another one may respond.
    pub(crate) keeps_session: bool,
    /// The room by which the request was routed.
    pub(crate) room: Weak<Room>,
    /// The fields for the next attempt.
    pub(crate) owner_headers: Option<OwnerHeaders>,
    /// Counts the request for `busy`.
    pub(crate) open: Option<OpenAtServer>,
    /// The last response after which another server was asked, with its server and its pool.
    withheld: Option<(NodeResponse, Option<Rc<Node>>, usize)>,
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
        request: &RoutedRequest<'_>,
        target: &AttemptTarget,
    ) {
        self.open.iter_mut().for_each(|open| open.move_to(&target.node.id));
        let is_wanted = limits.other_server.as_ref().is_some_and(|rules| rules.has_owner_headers);
        self.owner_headers =
            (is_wanted && request.pool.is_plain && !request.progress.is_keyless).then(|| OwnerHeaders {
                partition: request.partition,
                former_owner: request.pool.former_address(
                    (request.progress.hash, request.partition),
                    &target.node,
                    request.progress.pick_reason,
                ),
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

/// Chooses the pool and the affinity before the first attempt.
#[cold]
pub(crate) fn begin<'r>(core: &'r RouterCore, exchange: &mut Exchange<'r>) {
    let rules = exchange.limits.other_server.as_deref();
    // The route's own pool also knows the rooms that are at its backup.
    let room = &affinity::find_room(exchange);
    if let Some(backup) = rules.and_then(|rules| rules.backup.as_ref()) {
        let is_room_at_backup = matches!(room, RoomSearch::Found(room) if room.side == Side::Backup);
        let backup = &core.dispatcher.pools[backup.pool];
        let (first, other_pool) = order_pools(exchange, backup, is_room_at_backup, core.dispatcher.now());
        if first == Side::Backup {
            change_pool(core, exchange);
        }
        exchange.routed.other_pool = other_pool;
    }
    set_affinity(core, exchange, Occasion::Arrival { rules, room });
}

/// Which of its route's pools has the request.
pub(crate) fn side(exchange: &Exchange<'_>) -> Side {
    let is_at_backup = exchange.facts.other_server.as_ref().is_some_and(|state| state.is_at_backup);
    if is_at_backup { Side::Backup } else { Side::Own }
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

/// The pool of the first attempt, and the state of the other pool if that has a candidate.
fn order_pools(
    exchange: &Exchange<'_>,
    backup: &Pool,
    is_room_at_backup: bool,
    now: Duration,
) -> (Side, Option<PoolHealth>) {
    let key = exchange.facts.other_server.as_ref().map_or(&[][..], |state| &state.key);
    let own_map = exchange.routed.pool.map();
    let backup_map = backup.map();
    let own = chooser_in(exchange, (exchange.routed.pool, &own_map), exchange.routed.partition);
    let backup = chooser_in(exchange, (backup, &backup_map), backup.locate(key).0);
    let is_own_hanging = own.would_hang(|node| exchange.routed.pool.is_bypassed_as_hanging(node, now));
    let first = own.first_pool(&backup, is_room_at_backup || is_own_hanging);
    let other = if first == Side::Own { backup.order() } else { own.order() };
    let has_candidate = other.servers().next().is_some();
    (first, has_candidate.then(|| other.pool_health()))
}

/// The request's choice in one pool, by its health checks alone. A pool that responds with errors stays the first one.
fn chooser_in<'m>(
    exchange: &Exchange<'_>,
    (pool, map): (&Pool, &'m Map),
    partition: Partition,
) -> Chooser<'m, WithoutLoads> {
    let health = pool.with_map_and_health(|_, _, health| health);
    let session =
        affinity::cookie_backend(exchange).and_then(|it| it.find(map, map.owners(partition).as_slice()));
    Chooser {
        request: exchange.routed.traits(),
        affinity: session.map(|backend| Affinity { backend, cause: AffinityCause::StickyCookie }),
        ..Chooser::for_read(pool.kind(map), (map, health), partition, &WithoutLoads)
    }
}

/// Sends a request from the route's own pool to its backup, or back.
pub(crate) fn change_pool<'r>(core: &'r RouterCore, exchange: &mut Exchange<'r>) {
    let Some((route, mut state)) = exchange.facts.route.zip(exchange.facts.other_server.take()) else {
        return;
    };
    let own = &core.limits[route];
    let backup = own.other_server.as_ref().and_then(|rules| rules.backup.as_ref());
    state.is_at_backup = !state.is_at_backup;
    state.open = None;
    let limits = if state.is_at_backup { backup.unwrap_or(own) } else { own };
    exchange.change_pool(core, limits, &state.key);
    exchange.facts.other_server = Some(state);
}
