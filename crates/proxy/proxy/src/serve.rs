//! The path of an HTTP request, in order. [`serve_request`] reads the request and responds;
//! [`dispatch`](ringway_dispatch::dispatch()) sends it from node to node in between.

use std::ops::ControlFlow;
use std::rc::Rc;
use std::time::Duration;

use http::{Method, Request, Response, StatusCode, header};
use ringway_choice::{AttemptOutcome, PickReason, PoolChange, Reason, RetryFacts, StatusRule};
use ringway_dispatch::{AttemptTarget, Upload, Wait, dispatch};
use ringway_http::body::Body;
use ringway_http::edge::ConnectionInfo;
use ringway_http::http1::unparsed_head::upstream_values;
use ringway_http::upstream::UpstreamBody;
use ringway_http::{out_of_line, task_yield};

use crate::affinity::{Occasion, set_affinity};
use crate::arrival::{Arrival, Opening, RequestOrigin};
use crate::exchange::Exchange;
use crate::headers::ScreeningResult;
use crate::layer::serve_in_layer;
use crate::rooms::is_event_stream;
use crate::router_core::RouterCore;
use crate::send::send;
use crate::{key_body, large_value, other_keys, other_server, table, trace};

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
            dispatch(&core.dispatcher, &mut Forwarding { core, exchange, response: &mut response }).await;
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

/// A request on its way from node to node.
struct Forwarding<'a, 'r> {
    core: &'r RouterCore,
    exchange: &'a mut Exchange<'r>,
    /// The response for the client, once there is one.
    response: &'a mut Option<Response<UpstreamBody>>,
}

impl<'r> ringway_dispatch::Exchange<'r> for Forwarding<'_, 'r> {
    #[inline]
    fn request(&mut self) -> &mut ringway_dispatch::RoutedRequest<'r> {
        &mut self.exchange.routed
    }

    fn upload(&self) -> impl Upload {
        &*self.exchange
    }

    #[expect(
        clippy::manual_async_fn,
        reason = "an `async fn` stores its arguments twice, as passed and as used"
    )]
    fn attempt(
        &mut self,
        target: &AttemptTarget,
    ) -> impl Future<Output = ControlFlow<Result<(), Reason>, AttemptOutcome>> {
        async move {
            let Self { core, exchange, response } = self;
            if exchange.routed.resends == 0 {
                if let Some(state) = &exchange.facts.other_server
                    && !other_keys::are_owned_by(&state.other_keys, exchange.routed.pool, &target.node)
                {
                    return ControlFlow::Break(Err(Reason::SeveralOwners));
                }
                exchange.routed.begin_attempt(target);
                if let Some(state) = &mut exchange.facts.other_server {
                    state.begin_attempt(exchange.limits, &exchange.routed, target);
                }
            }
            trace::begin_attempt(exchange, &target.node);
            let outcome = send(core, exchange, target, response).await;
            trace::end_attempt(&mut exchange.facts, outcome, response);
            if outcome == AttemptOutcome::Answered && self.status_rule() == StatusRule::Final {
                return ControlFlow::Break(Ok(()));
            }
            self.exchange.routed.is_stateful |= self.exchange.is_long_connection();
            ControlFlow::Continue(outcome)
        }
    }

    fn request_id(&self) -> &str {
        self.exchange.facts.id()
    }

    fn complete_facts(&self, facts: &mut RetryFacts) {
        facts.status = self.status_rule();
        facts.is_idempotent = self.exchange.is_idempotent();
        facts.has_directory = self.exchange.facts.table_key.is_some();
        facts.has_writer_closed = self.exchange.writer.as_ref().is_some_and(|it| it.has_closed());
    }

    fn begin_wait(&mut self, wait: Wait<'_>) {
        trace::begin_wait(self.exchange, wait);
    }

    fn withhold_response(&mut self) {
        other_server::withhold(self.exchange, self.response.take());
    }

    fn undo_spread(&mut self) {
        *self.response = None;
        set_affinity(self.core, self.exchange, Occasion::SpreadUndone);
    }

    fn has_new_key(&self) -> bool {
        self.exchange
            .facts
            .sticky_session
            .as_ref()
            .is_some_and(|session| session.preferred_server().is_none())
    }

    fn confirm_pool(&mut self) -> Result<bool, Reason> {
        if self.exchange.writer.as_ref().is_some_and(|it| it.has_closed()) {
            return Err(Reason::ClientClosed);
        }
        set_affinity(self.core, self.exchange, Occasion::Queued);
        Ok(!table::leave_if_moved(self.core, self.exchange))
    }

    async fn change_pool(&mut self, change: PoolChange, cause: Reason) -> Result<bool, Reason> {
        match change {
            PoolChange::OtherPool => {
                self.withhold_response();
                other_server::change_pool(self.core, self.exchange);
                set_affinity(self.core, self.exchange, Occasion::OtherPool);
                return Ok(true);
            }
            PoolChange::AskDirectory => {
                if !table::find_new_pool(self.core, self.exchange, cause).await {
                    return Ok(false);
                }
                *self.response = None;
            }
            PoolChange::AwaitMove => table::wait_for_pool(self.core, self.exchange).await?,
        }
        other_server::begin(self.core, self.exchange);
        Ok(true)
    }
}

impl Forwarding<'_, '_> {
    #[inline]
    fn status_rule(&self) -> StatusRule {
        let Exchange { facts, limits, .. } = &*self.exchange;
        match (self.response.as_ref().map(Response::status), &limits.other_server) {
            (Some(StatusCode::MISDIRECTED_REQUEST), _) if facts.table_key.is_some() => StatusRule::WrongPool,
            (Some(status), Some(rules)) if rules.retry_statuses.contains(&status) => StatusRule::Retried,
            (Some(_), Some(_)) if self.is_spread_stream() => StatusRule::SpreadStream,
            _ => StatusRule::Final,
        }
    }

    #[inline(never)]
    fn is_spread_stream(&self) -> bool {
        let is_stream = |response| upstream_values(response, header::CONTENT_TYPE).any(is_event_stream);
        self.exchange.routed.progress.pick_reason == Some(PickReason::Spread)
            && self.exchange.method() == Method::GET
            && self.response.as_ref().is_some_and(is_stream)
    }
}

#[cfg(test)]
mod tests;
