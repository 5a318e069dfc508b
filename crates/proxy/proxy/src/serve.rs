//! The path of an HTTP request, in order. [`serve_request`] reads the request and responds;
//! [`attempts::run`] sends it from node to node in between.

use std::rc::Rc;
use std::time::Duration;

use http::{Request, Response};
use ringway_choice::Reason;
use ringway_http::body::Body;
use ringway_http::edge::ConnectionInfo;
use ringway_http::{out_of_line, task_yield};

use crate::attempts::forwarding::Forwarding;
use crate::debug_log::Wait;
use crate::exchange::Exchange;
use crate::layer::serve_in_layer;
use crate::router_core::RouterCore;
use crate::routing::arrival::{Arrival, Opening, RequestOrigin};
use crate::routing::{key_body, large_value, other_server, table};
use crate::screening::headers::ScreeningResult;
use crate::{attempts, trace};

/// Longest wait for the end of a body of unknown length, so that the body can be sent with its length. A small body
/// arrives much sooner. A longer upload is delayed by at most this time.
const READ_AHEAD_TIME: Duration = Duration::from_millis(500);

/// Responds to a request: finds its key, waits for its pool, and has it sent. If the proxy has a layer, a client's
/// request goes there first, and each call of the layer comes here again.
// Inlined up to the gate, so that only the arguments are written to the future's slot, and not all its kilobytes.
#[inline(always)]
pub(crate) fn serve_request(
    shared_core: Rc<RouterCore>,
    request: Request<Body>,
    connection: ConnectionInfo,
    origin: RequestOrigin,
) -> impl Future<Output = Response<Body>> {
    let (mut parts, body) = request.into_parts();
    // Not an `async fn`: its future would store the arguments twice, as passed and as used.
    async move {
        let core = &*shared_core;
        if let Some(layer) = &core.layer
            && origin == RequestOrigin::Client
        {
            return serve_in_layer(&shared_core, layer, &mut parts, body, &connection).await;
        }
        let mut opening = Arrival::open(core, &mut parts, body, &connection, origin);
        if let Opening::KeyInBody(arrival) = opening {
            opening = out_of_line(key_body::read_and_route(&shared_core, arrival)).await;
        }
        let exchange = match opening {
            // Borrowed in place: the exchange is large, and a move is a copy.
            Opening::Routed(ref mut exchange) => exchange,
            Opening::Ended(response) => return *response,
            // Routing asks only for a body that it lacks.
            Opening::KeyInBody(mut arrival) => return arrival.refuse(Reason::Internal),
        };
        exchange.routed.client_deadline = exchange.deadline().map(|deadline| deadline.at);
        if exchange.facts.table_key.as_ref().is_some_and(|key| key.is_waiting)
            && let Err(reason) = out_of_line(table::wait_for_pool(core, exchange)).await
        {
            return core.respond_with_failure(exchange, reason);
        }
        if other_server::may_apply(exchange) {
            other_server::begin(core, exchange);
        }
        if let Err(reason) = exchange.routed.open(&core.dispatcher) {
            return core.respond_with_failure(exchange, reason);
        }
        core.start_sweeping();
        // Yields before a node is chosen. Meanwhile other tasks read responses, which frees connections, and a newer
        // map may be published.
        task_yield::yield_to_others().await;
        if exchange.request_body.may_exceed_buffer() {
            if large_value::must_be_kept(core, exchange) {
                if let Err(reason) = out_of_line(large_value::read(&shared_core, exchange)).await {
                    return core.respond_with_failure(exchange, reason);
                }
            } else if needs_length(exchange) {
                trace::begin_wait(exchange, Wait::Upload);
                out_of_line(exchange.request_body.read_ahead(READ_AHEAD_TIME)).await;
            }
        }
        // The callee fills this slot, which avoids a copy.
        let mut response = None;
        let result =
            attempts::run(&core.dispatcher, &mut Forwarding { core, exchange, response: &mut response })
                .await;
        if exchange.facts.table_key.is_some() {
            table::doubt_failing_pool(
                core,
                exchange,
                result.map(|()| response.as_ref().map(Response::status)),
            );
        }
        if result.is_err() {
            response = other_server::withheld_response(exchange);
        }
        match response {
            Some(response) => core.respond(exchange, response),
            None => core.respond_with_failure(exchange, result.err().unwrap_or(Reason::Internal)),
        }
    }
}

/// Whether to wait for the end of a body of unknown length, so that the body can be sent with its length. gRPC is
/// excluded: its streams go both ways, and its servers accept chunks. HTTP/2 needs no length.
#[inline]
fn needs_length(exchange: &Exchange<'_>) -> bool {
    let ScreeningResult { length, grpc, .. } = exchange.facts.screened;
    !length
        && !grpc
        && exchange.limits.calls.is_none()
        && exchange.request_body.is_open_ended()
        && !exchange.request_body.awaits_continue()
}

#[cfg(test)]
mod tests;
