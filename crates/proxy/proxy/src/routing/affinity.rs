//! Ties a request to one ordinary backend, which the [chooser](ringway_choice::chooser) then puts before the key's owners.
//!
//! A request has at most one affinity. The first row that applies gives it, and retries in the same pool keep it:
//!
//! | cause | applies if |
//! |---|---|
//! | a sticky cookie, unless its backend keeps failing | that backend has left requests for this path without a response |
//! | `busy` | the route has it, the request is not at the backup, and no cookie names a live backend |
//! | a room | the key has long connections at a live backend of this pool, and the request [follows rooms](follows_rooms) |
//! | a sticky cookie | the cookie names a backend |
//! | `spread` | the request reads a hot key whose backend has more than its share, and is not at the backup |
//!
//! In a pool without failover, the chooser ignores every affinity.

use std::sync::Arc;
use std::time::Duration;

use http::Method;
use ringway_choice::candidates::Side;
use ringway_choice::{Affinity, AffinityCause};
use ringway_dispatch::PreferredServer;
use ringway_dispatch::rooms::Room;

use crate::exchange::Exchange;
use crate::limits::OtherServerRules;
use crate::request::{NamedAffinity, RoutedRequest};
use crate::router_core::RouterCore;
use crate::routing::other_server::{self};

/// When an affinity is set.
#[derive(Clone, Copy)]
pub(crate) enum Occasion<'a> {
    /// Before the first choice. `busy` and `spread` count the request, so they decide only here.
    Arrival { rules: Option<&'a OtherServerRules>, room: &'a RoomSearch },
    /// The request has failed in one pool of its route, and goes on in the other one.
    OtherPool,
    /// The request waits in a queue. A room may have begun, moved or ended meanwhile.
    Queued,
    /// A spread read has turned out to be an event stream.
    SpreadUndone,
}

/// What a request has to do with the rooms of its pool.
pub(crate) enum RoomSearch {
    /// The pool has no rooms, or the request does not follow them.
    Unconcerned,
    /// The key has no room. After a change of the list, the request still moves with the rooms of its partition.
    NoRoom,
    Found(Arc<Room>),
}

/// Sets the affinity of a request. No other function does.
#[cold]
pub(crate) fn set_affinity(core: &RouterCore, exchange: &mut Exchange<'_>, occasion: Occasion<'_>) {
    let affinity = match occasion {
        Occasion::Arrival { rules, room } => {
            let busy = rules.and_then(|rules| of_busy(core, exchange, rules));
            let room = of_room(exchange, room);
            of_silent_page(exchange).or(busy).or(room).or_else(|| of_cookie(exchange))
        }
        Occasion::OtherPool => of_cookie(exchange),
        Occasion::Queued if may_change_room(exchange) => {
            let spread = exchange.routed.affinity().filter(|it| it.cause == AffinityCause::Spread);
            of_present_room(exchange).or(spread)
        }
        Occasion::Queued => return,
        Occasion::SpreadUndone => of_present_room(exchange),
    };
    exchange.routed.set_affinity(affinity);
    // `spread` counts each request for the backend that it has so far, so it comes last.
    if let Occasion::Arrival { rules: Some(rules), .. } = occasion
        && let Some(spread) = of_spread(core, exchange, rules)
    {
        exchange.routed.set_affinity(Some(spread));
    }
}

/// Looks for the room of the request's key, and remembers it for the response.
pub(crate) fn find_room(exchange: &mut Exchange<'_>) -> RoomSearch {
    let pool = exchange.routed.pool;
    let is_concerned = pool.has_rooms() && follows_rooms(exchange);
    let room = if is_concerned { pool.room(exchange.routed.progress.hash) } else { None };
    let state = exchange.facts.other_server.get_or_insert_default();
    state.room = room.as_ref().map(Arc::downgrade).unwrap_or_default();
    match room {
        Some(room) => RoomSearch::Found(room),
        None if is_concerned => RoomSearch::NoRoom,
        None => RoomSearch::Unconcerned,
    }
}

/// Whether a request goes to the backend of its key's room. Requests without a key and `any` reads do not, nor do those
/// of a route with `busy`.
pub(crate) fn follows_rooms(exchange: &Exchange<'_>) -> bool {
    exchange.routed.pool.is_plain
        && !exchange.routed.traits().has_random_choice()
        && exchange.limits.other_server.as_ref().is_none_or(|rules| rules.busy.is_none())
}

/// The backend that the client's sticky cookie names.
pub(crate) fn cookie_backend(exchange: &Exchange<'_>) -> Option<PreferredServer> {
    exchange.facts.sticky_session.as_ref()?.preferred_server()
}

fn of_cookie(exchange: &Exchange<'_>) -> Option<NamedAffinity> {
    // A storage node serves only its own keys.
    if !exchange.routed.pool.is_plain {
        return None;
    }
    Some(Affinity { backend: cookie_backend(exchange)?, cause: AffinityCause::StickyCookie })
}

/// A backend that is silent for one page may hang, or have one broken page. So the request may pass it, and the cookie
/// stays.
fn of_silent_page(exchange: &mut Exchange<'_>) -> Option<NamedAffinity> {
    let backend = cookie_backend(exchange)?;
    let RoutedRequest { pool, partition, .. } = exchange.routed;
    let index = pool.with_map(|map| backend.find(map, map.owners(partition).as_slice()))?;
    if !pool.is_silent(index, Some(exchange.page())) {
        return None;
    }
    exchange.facts.other_server.get_or_insert_default().keeps_session = true;
    Some(Affinity { backend, cause: AffinityCause::StickyCookieOfSilentPage })
}

/// Also counts the request as open for `busy`, whichever backend gets it.
fn of_busy(
    core: &RouterCore,
    exchange: &mut Exchange<'_>,
    rules: &OtherServerRules,
) -> Option<NamedAffinity> {
    let (route, options) = rules.busy.as_ref()?;
    let RoutedRequest { pool, partition, ref progress, .. } = exchange.routed;
    if !pool.is_plain || other_server::side(exchange) == Side::Backup {
        return None;
    }
    let has_live_session = cookie_backend(exchange).is_some_and(|backend| {
        pool.with_map_and_health(|map, _, health| {
            backend.find(map, &[]).is_some_and(|it| health.admits(map, it))
        })
    });
    let mut options = *options;
    if exchange.facts.sticky_session.is_some() {
        // The cookie remembers the backend.
        options.remember = Duration::ZERO;
    }
    let key = (!progress.is_keyless).then_some((progress.hash, partition));
    let chosen = if has_live_session {
        None
    } else {
        pool.choose_unless_busy(&core.dispatcher, key, (route, options))
    };
    let (backend, open) = chosen.unzip();
    exchange.facts.other_server.get_or_insert_default().open =
        Some(open.unwrap_or_else(|| pool.count_open()));
    backend.map(|backend| Affinity { backend, cause: AffinityCause::Busy })
}

fn of_room(exchange: &mut Exchange<'_>, search: &RoomSearch) -> Option<NamedAffinity> {
    let side = other_server::side(exchange);
    exchange.routed.follows_rooms = !matches!(search, RoomSearch::Unconcerned)
        && side == Side::Own
        && exchange.facts.sticky_session.is_none();
    let room = match search {
        RoomSearch::Found(room) if room.side == side => room,
        _ => return None,
    };
    let pool = exchange.routed.pool;
    let backend =
        pool.with_map_and_health(|map, _, health| PreferredServer::at(map, room.server_in(map, health)?))?;
    Some(Affinity { backend, cause: AffinityCause::Room })
}

fn of_present_room(exchange: &mut Exchange<'_>) -> Option<NamedAffinity> {
    let search = find_room(exchange);
    of_room(exchange, &search)
}

fn may_change_room(exchange: &Exchange<'_>) -> bool {
    other_server::may_apply(exchange)
        && follows_rooms(exchange)
        && other_server::side(exchange) == Side::Own
        && exchange.facts.sticky_session.is_none()
}

/// Also counts the writes, and the requests of rooms, although these stay.
fn of_spread(core: &RouterCore, exchange: &Exchange<'_>, rules: &OtherServerRules) -> Option<NamedAffinity> {
    let options = rules.spread?;
    let Exchange { routed, facts, limits, .. } = exchange;
    let has_owner = !routed.traits().has_random_choice() && facts.sticky_session.is_none();
    let has_caches = routed.pool.is_plain && routed.pool.has_failover;
    if !has_owner || !has_caches || other_server::side(exchange) == Side::Backup {
        return None;
    }
    let is_read = limits.only_reads || matches!(*exchange.method(), Method::GET | Method::HEAD);
    // The head of a gRPC call does not say whether the call is a stream.
    let may_be_stream = exchange.is_long_connection() || (facts.call.is_some() && !limits.keeps_streams);
    let may_leave = is_read && !may_be_stream && routed.affinity().is_none();
    let backend = routed.with_chooser(&core.dispatcher, |chooser, stamp| {
        routed.pool.count_for_spread((chooser, stamp), routed.progress.hash, may_leave.then_some(options))
    })?;
    facts.counters(core).spread();
    Some(Affinity { backend, cause: AffinityCause::Spread })
}
