//! Long connections follow their key: a WebSocket or an event stream ends when the key's requests go to another server.
//!
//! [`connection`] says where one connection belongs. [`follower`] asks that for all connections of a worker.
//! [`ringway_dispatch::rooms`] sends the requests of a key to its connections, and [`ringway_choice::room`] has the rules.

mod connection;
mod follower;

use std::cell::Cell;
use std::rc::Rc;

use http::{Method, Response, header};
use http_body::Body as _;
use ringway_choice::PickReason;
use ringway_choice::candidates::Side;
use ringway_dispatch::{Node, Pool};
use ringway_http::body::Body;
use ringway_http::http1::unparsed_head::response_values;

use self::connection::SAMPLE_KEY;
use crate::exchange::{EVENT_STREAM, Exchange};
use crate::response::follow_body::follow_body;
use crate::response::respond::DEAD_NODE_SILENCE_MAX;
use crate::router_core::RouterCore;
use crate::routing::affinity::follows_rooms;

pub(crate) use ringway_choice::ramp::MOVE_SPREAD;

pub(crate) use self::connection::LongConnection;
pub(crate) use self::follower::Follower;

pub(crate) fn is_event_stream(content_type: &[u8]) -> bool {
    content_type.get(..EVENT_STREAM.len()).is_some_and(|it| it.eq_ignore_ascii_case(EVENT_STREAM))
}

/// Follows the key of a request whose response opens a tunnel or an event stream. A response to a `POST` is never cut.
#[cold]
pub(crate) fn follow(
    core: &RouterCore,
    exchange: &Exchange<'_>,
    response: &Response<Body>,
) -> Option<Rc<LongConnection>> {
    let is_long = || {
        response.status().is_informational()
            || (response.status().is_success()
                && response_values(response, header::CONTENT_TYPE).any(is_event_stream))
    };
    if !exchange.routed.pool.is_plain || exchange.method() != Method::GET || !is_long() {
        return None;
    }
    join(core, exchange)
}

/// Makes a request that has its response a member of its key's room. With `follow_key: false`, it only follows its pool.
#[cold]
pub(crate) fn join(core: &RouterCore, exchange: &Exchange<'_>) -> Option<Rc<LongConnection>> {
    let (request, facts) = (&exchange.routed, &exchange.facts);
    let (state, server) = (facts.other_server.as_deref(), request.progress.node.as_deref()?);
    let key = state.map(|state| state.key.clone()).filter(|key| !key.is_empty());
    let key = key.or_else(|| facts.sticky_session.as_ref().map(|session| session.key().into_bytes().into()));
    let key = key.or_else(|| exchange.key(&core.options.routes));
    let limits = &core.limits[facts.route?];
    let (side, pool, hash) = match state.filter(|state| state.is_at_backup) {
        Some(state) => {
            let pool = &core.dispatcher.pools[limits.pool];
            (Side::Backup, pool, pool.locate(&state.key).1)
        }
        None => (Side::Own, request.pool, request.progress.hash),
    };
    let is_spread = request.progress.pick_reason == Some(PickReason::Spread);
    let has_room = (side == Side::Backup && !request.progress.is_keyless)
        || (follows_rooms(exchange) && !is_spread && facts.sticky_session.is_none());
    let room = (has_room && !exchange.limits.keeps_streams)
        .then(|| pool.join_room(hash, (side, server), &state.map(|it| it.room.clone()).unwrap_or_default()));
    let connection = Rc::new(LongConnection {
        method: exchange.method().clone(),
        // A copy, which holds no buffer of the client's connection.
        target: exchange
            .head()
            .uri
            .path_and_query()
            .and_then(|it| it.as_str().parse().ok())
            .unwrap_or_default(),
        host: exchange.host(),
        conditions: core.access.conditions.get(facts.route?).map(|it| Box::new(it.of_policy.clone())),
        is_keyless: request.progress.is_keyless,
        key: key.filter(|key| limits.by_key.is_some() || pool.locate(key).1 == hash).unwrap_or_default(),
        key_rule: Cell::new(limits.key_rule),
        pool: pool.name.clone(),
        hash,
        sample_hash: pool.locate(SAMPLE_KEY).1,
        has_ended: Cell::new(matches!(room, Some(None))),
        room: room.flatten(),
        was_at_owner: Cell::new(false),
        waker: Cell::new(None),
    });
    core.follow(&connection);
    Some(connection)
}

/// Ends an event stream with its connection. The client then connects again. `kept_at`: the backend of a stream with
/// `follow_key: false`, which ends when that backend is dead and silent.
#[cold]
pub(crate) fn end_events_with(
    response: &mut Response<Body>,
    connection: Rc<LongConnection>,
    kept_at: Option<(&Pool, &Node)>,
) {
    let has_received = Rc::default();
    let mut withdrawal = kept_at.map(|(pool, node)| {
        pool.withdrawal(None, Some(node), Rc::clone(&has_received), DEAD_NODE_SILENCE_MAX, true)
    });
    follow_body(response, move |mut body, cx| {
        let is_withdrawn = withdrawal.take_if(|it| it.as_mut().poll(cx).is_ready()).is_some();
        if is_withdrawn || connection.poll_end(cx).is_ready() {
            body.set(Body::empty());
        }
        let frame = body.poll_frame(cx);
        has_received.set(has_received.get() || frame.is_ready());
        frame
    });
}
