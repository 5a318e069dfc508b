//! One attempt on a shared connection to a storage node or a companion.
//!
//! A request never waits for such a connection: it takes HTTP/1.1 instead. So outages, detours and holds are all decided by
//! the backend's ordinary pool. [`ringway_choice::multiplexing`] has the rule for which requests are multiplexed.

use std::future::poll_fn;

use http::{Response, Version};
use ringway_choice::Reason;
use ringway_choice::multiplexing::{Lane, LaneFacts};
use ringway_http::tls::HTTP2;
use ringway_http::upstream::{Http2Call, StreamError, StreamLease, UpstreamBody};

use crate::attempts::choose::AttemptTarget;
use crate::attempts::forward::AttemptState;
use crate::attempts::headers::AttemptRequest;
use crate::attempts::outcome::AttemptFailure;
use crate::exchange::Exchange;

/// A lower `upstream.connections_per_node_max` is meant to limit the open requests, too.
const UNLIMITED_CONNECTIONS: usize = 1_024;

/// The lane of an attempt that is about to begin. `None`: it takes HTTP/1.1.
#[inline]
pub(crate) fn choose_lane(exchange: &Exchange<'_>, target: &AttemptTarget) -> Option<Lane> {
    let node = &target.node;
    let request = &exchange.routed;
    if !node.lanes.are_offered() {
        return None;
    }
    node.lanes.choose(LaneFacts {
        is_read: request.is_safe(),
        has_request_id: target.claimed && exchange.write_id.is_some(),
        body_bytes: exchange.request_body.repeatable_length(),
        needs_own_connection: exchange.facts.tunnel.is_some()
            || target.is_detour
            || request.resends > 0
            || request.pool.has_queue
            || node.pool.limits().connections_per_node_max < UNLIMITED_CONNECTIONS
            || exchange.request_body.awaits_continue(),
        other_requests: node.pool.outstanding(),
    })
}

/// Room for a stream in a lane, if there is some at once.
pub(crate) fn lease_stream(attempt: &AttemptState<'_>, lane: Lane) -> Option<StreamLease> {
    let node = attempt.node;
    if node.pool.outage().is_some() {
        return None;
    }
    let pool = node.lanes.pool(lane, || attempt.dispatcher.connections.add_multiplexed(&node.pool, HTTP2));
    let lease = StreamLease::without_wait(pool)?;
    if lane == Lane::Writes {
        lease.forbid_late_delivery();
    }
    Some(lease)
}

/// [`forward`](crate::attempts::forward::forward) on a stream. Dropping the future resets the stream.
pub(crate) async fn forward_multiplexed(
    lease: StreamLease,
    request: AttemptRequest<'_>,
    attempt: &AttemptState<'_>,
) -> Result<Response<UpstreamBody>, AttemptFailure> {
    let head = request.http2_head(&attempt.node.pool, None);
    let head = head.ok_or(AttemptFailure::RequestFailed(Reason::Internal))?;
    let mut call = Some(Http2Call::new(lease, head, request.body));
    attempt.sent.set(true);
    attempt.dispatcher.metrics.multiplexed_attempt();
    let response = poll_fn(|cx| Http2Call::poll_response(&mut call, cx)).await;
    let mut response = response.map_err(|error| no_response(attempt, error))?;
    // A client's `Via` must not depend on the load.
    *response.version_mut() = Version::HTTP_11;
    Ok(response)
}

/// A lost connection counts like an old one of HTTP/1.1. The next copy takes a new one, and finds the cause.
#[cold]
fn no_response(attempt: &AttemptState<'_>, error: StreamError) -> AttemptFailure {
    attempt.sent.set(error != StreamError::Unprocessed);
    match error {
        StreamError::RequestBody => {
            AttemptFailure::RequestFailed(attempt.request_body.failure().unwrap_or(Reason::RequestBody))
        }
        StreamError::ConnectionLost { is_first, .. } => {
            if is_first {
                attempt.node.pool.close_idle();
            }
            AttemptFailure::ConnectionFault(Reason::UpstreamReset)
        }
        StreamError::Unprocessed => AttemptFailure::ConnectionFault(Reason::UpstreamReset),
        StreamError::Reset(_) => AttemptFailure::Lost(Reason::UpstreamReset),
    }
}
