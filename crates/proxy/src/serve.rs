//! The path of an HTTP request, in order. [`serve_request`] reads the request and responds;
//! [`dispatch`](ringway_dispatch::dispatch()) sends it from node to node in between.

use std::cell::Cell;
use std::future::poll_fn;
use std::ops::ControlFlow;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use crate::exchange::{Exchange, RequestOrigin, is_node_failure};
use crate::former_owner::{self, WriteEnd};
use crate::forward::{AttemptState, ForwardOutcome, forward};
use crate::headers::{self, ScreeningResult};
use crate::router_core::RouterCore;
use crate::{other_server, table};
use http::{Request, Response, StatusCode};
use ringway_dispatch::{
    AttemptFailure, AttemptTarget, Upload, dispatch, record_answer, record_failure, record_open_answer,
    within_limits,
};
use ringway_http::body::Body;
use ringway_http::body::replayable::ReplayableBody;
use ringway_http::clock;
use ringway_http::edge::ConnectionInfo;
use ringway_http::upstream::UpstreamBody;
use ringway_http::{held, interim, out_of_line, task_yield};
use ringway_route::{AttemptOutcome, Reason};
use tokio::time::Instant;

/// Longest wait for the end of a body of unknown length, so that the body can be sent with its length. A small body
/// arrives much sooner. A longer upload is delayed by at most this time.
const READ_AHEAD_TIME: Duration = Duration::from_millis(500);

/// Responds to a request: finds its key, then tries owners until a verdict ends the request.
// Inlined up to the gate, so that only the arguments are written to the future's slot, and not all its kilobytes.
#[inline(always)]
pub(crate) fn serve_request(
    core: Rc<RouterCore>,
    request: Request<Body>,
    connection: ConnectionInfo,
    origin: RequestOrigin,
) -> impl Future<Output = Response<Body>> {
    let (mut parts, body) = request.into_parts();
    // Not an `async fn`: its future would store the arguments twice, as passed and as used.
    async move {
        let core = &*core;
        // Borrowed in place: the exchange is large, and a move is a copy.
        let mut result = Exchange::open(core, &mut parts, body, &connection, clock::now(), origin);
        let exchange = match result {
            Ok(ref mut exchange) => exchange,
            Err(mut rejected) => return core.respond_to_rejected(&mut rejected),
        };
        if exchange.facts.table_key.as_ref().is_some_and(|key| key.is_waiting)
            && let Err(reason) = out_of_line(held::during(table::wait_for_pool(core, exchange))).await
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
        // Waits for the end of a body of unknown length, so that the body can be sent with its length. gRPC is
        // excluded: its streams go both ways, and its servers accept chunks. HTTP/2 needs no length.
        let ScreeningResult { length, grpc, .. } = exchange.facts.screened;
        if exchange.request_body.is_open_ended()
            && !length
            && !grpc
            && exchange.limits.calls.is_none()
            && !exchange.request_body.awaits_continue()
        {
            out_of_line(exchange.request_body.read_ahead(READ_AHEAD_TIME)).await;
        }
        // The callee fills this slot, which avoids a copy.
        let mut response = None;
        let result = loop {
            let mut result =
                dispatch(&core.dispatcher, &mut Forwarding { core, exchange, response: &mut response }).await;
            // The key is gone after the first repeat.
            let mut doubt = None;
            let is_interrupted = exchange.facts.table_key.as_ref().is_some_and(|key| key.is_waiting);
            if exchange.facts.table_key.is_some() && !is_interrupted {
                doubt = table::PoolDoubt::of(result.map(|()| response.as_ref().map(Response::status)));
                doubt.inspect(|doubt| table::doubt_pool(core, exchange, *doubt));
            }
            if is_interrupted {
                if let Err(reason) = out_of_line(held::during(table::wait_for_pool(core, exchange))).await {
                    break Err(reason);
                }
            } else if exchange.facts.other_server.is_some()
                && other_server::goes_on(core, exchange, &mut result, &mut response)
            {
                continue;
            } else {
                let Some(doubt) = doubt else { break result };
                if !out_of_line(held::during(table::find_new_pool(core, exchange, doubt))).await {
                    break result;
                }
            }
            response = None;
            other_server::begin(core, exchange);
            if let Err(reason) = exchange.routed.open(&core.dispatcher) {
                break Err(reason);
            }
        };
        match (result, response) {
            (Ok(()), Some(response)) => core.respond(exchange, response),
            (Ok(()), None) => core.respond_with_failure(exchange, Reason::Internal),
            (Err(reason), _) => core.respond_with_failure(exchange, reason),
        }
    }
}

/// A request on its way from node to node.
struct Forwarding<'a, 'r> {
    core: &'a RouterCore,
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
        BufferedRequest(&self.exchange.request_body)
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
            let mut has_waited = false;
            if !exchange.routed.is_safe() && former_owner::is_relevant(exchange) {
                has_waited = true;
                match out_of_line(former_owner::prepare_write(core, exchange, target)).await {
                    Ok(()) => {}
                    Err(WriteEnd::Answered(answer)) => {
                        **response = Some(*answer);
                        return ControlFlow::Break(Ok(()));
                    }
                    Err(WriteEnd::Unanswered(reason)) => return ControlFlow::Break(Err(reason)),
                }
            }
            exchange.routed.begin_attempt(target);
            if let Some(state) = &mut exchange.facts.other_server {
                state.begin_attempt(exchange.limits, &exchange.routed, target);
            }
            // A handle of its own, so that the deadline can move while the attempt runs.
            let request_body = exchange.request_body.clone();
            let (sent, response_fault) = (Cell::new(false), Cell::new(None));
            let attempt = AttemptState {
                request_body: &request_body,
                claimed: target.claimed,
                pool: exchange.routed.pool,
                deadline: exchange.deadline(),
                sent: &sent,
                response_fault: &response_fault,
                open_write: exchange.facts.open_request.as_ref().filter(|_| !exchange.routed.is_safe()),
            };
            let mut is_repeated = false;
            let result = loop {
                if is_repeated && !exchange.routed.is_safe() {
                    out_of_line(held::before_retry()).await;
                }
                let outstanding = target.node.begin_attempt(|| core.dispatcher.now());
                let attempt_request = exchange.attempt_request(core, target);
                // Pinned in place: one more move would store the future twice.
                let mut forwarding = pin!(forward(
                    &core.dispatcher.connections,
                    &target.node,
                    outstanding,
                    attempt_request,
                    &attempt,
                    response
                ));
                let door = core.front_door(exchange.facts.route);
                let mut grace = None;
                let forwarding = pin!(poll_fn(|cx| {
                    if std::mem::replace(&mut has_waited, true)
                        && !sent.get()
                        && exchange.routed.pool.has_withdrawn(&target.node)
                    {
                        return Poll::Ready(ForwardOutcome::NotSent(Reason::NoLiveOwner));
                    }
                    let outcome = forwarding.as_mut().poll(cx);
                    door.inspect(|door| interim::remove_fields(|name| door.hides(name)));
                    if outcome.is_pending()
                        && table::poll_interruption(core, exchange, &mut grace, cx).is_ready()
                    {
                        return Poll::Ready(ForwardOutcome::Lost(Reason::Superseded));
                    }
                    outcome
                }));
                let upload = BufferedRequest(&request_body);
                match within_limits(&core.dispatcher, &exchange.routed, target, &upload, forwarding).await {
                    // Repeats the request once. The node's idle connections have been closed, so the repeat uses a new
                    // connection.
                    Ok(ForwardOutcome::Stale(_)) if !is_repeated && exchange.may_be_repeated() => {
                        is_repeated = true;
                        sent.set(false);
                    }
                    // The first copy may have been processed, so the client must not read that the request was refused.
                    Ok(ForwardOutcome::NotSent(_)) if is_repeated && !exchange.routed.is_safe() => {
                        break Ok(ForwardOutcome::Lost(Reason::UpstreamReset));
                    }
                    result => break result,
                }
            };
            if matches!(result, Ok(ForwardOutcome::Lost(Reason::Superseded))) {
                table::leave_pool(exchange);
                return ControlFlow::Break(Err(Reason::Superseded));
            }
            // Ordinary backends get no more copies of a request than `upstream.retries` says.
            exchange.routed.retries += u32::from(is_repeated && exchange.routed.pool.is_plain);
            exchange.facts.response_fault = response_fault.get();
            let was_sent = sent.get() || is_repeated;
            let outcome = record_end(core, exchange, target, was_sent, result, response);
            if outcome != AttemptOutcome::Answered {
                exchange.facts.was_sent |= was_sent;
                other_server::note_failure(exchange, outcome);
                return ControlFlow::Continue(outcome);
            }
            if former_owner::has_follow_up(exchange, target) {
                return ControlFlow::Break(
                    out_of_line(former_owner::follow_up(core, exchange, target, response)).await,
                );
            }
            ControlFlow::Break(Ok(()))
        }
    }
}

/// The part of a request that is in memory, to be sent again.
struct BufferedRequest<'a>(&'a ReplayableBody);

impl Upload for BufferedRequest<'_> {
    fn can_repeat(&self) -> bool {
        self.0.replayable()
    }

    fn held_bytes(&self) -> usize {
        self.0.held_bytes()
    }

    fn client_delay_until(&self) -> Option<Instant> {
        self.0.client_delay_until()
    }
}

/// Records the end of an attempt. `response_slot` is filled exactly when the outcome is [`AttemptOutcome::Answered`].
#[inline]
fn record_end(
    core: &RouterCore,
    exchange: &mut Exchange<'_>,
    target: &AttemptTarget,
    was_sent: bool,
    result: Result<ForwardOutcome, Reason>,
    response_slot: &mut Option<Response<UpstreamBody>>,
) -> AttemptOutcome {
    if response_slot.as_ref().is_some_and(|response| exchange.ends_with_status(response)) {
        record_open_answer(&core.dispatcher, &exchange.routed, target);
        return AttemptOutcome::Answered;
    }
    let (dispatcher, routed) = (&core.dispatcher, &mut exchange.routed);
    let failure = match (result, response_slot.as_ref()) {
        (Ok(ForwardOutcome::Answered), Some(response)) => {
            let status = response.status();
            let is_node_failure = is_node_failure(status)
                || (routed.pool.is_plain && status == StatusCode::INTERNAL_SERVER_ERROR);
            let is_expected = status.is_server_error() && exchange.limits.errors_expected;
            record_answer(dispatcher, routed, target, status.into(), is_node_failure, is_expected);
            if routed.progress.is_outcome_unknown && is_inconclusive(response) {
                *response_slot = None;
                return AttemptOutcome::Unknown;
            }
            if target.claimed && headers::served_epoch(response.headers()) > Some(target.map_epoch) {
                dispatcher.metrics.epoch_ahead();
            }
            return AttemptOutcome::Answered;
        }
        (Ok(ForwardOutcome::Answered), None) => AttemptFailure::Lost(Reason::Internal),
        (Ok(ForwardOutcome::Refused(status, refusal)), _) => {
            AttemptFailure::Refused { status: status.into(), refusal }
        }
        (Ok(ForwardOutcome::NotSent(reason)), _) => AttemptFailure::NotSent(reason),
        (Ok(ForwardOutcome::Lost(reason) | ForwardOutcome::Stale(reason)), _) => AttemptFailure::Lost(reason),
        (Ok(ForwardOutcome::Blameless(Reason::Deadline)), _)
            if exchange.limits.errors_expected || (was_sent && !exchange.request_body.has_ended()) =>
        {
            AttemptFailure::RequestFailed(Reason::Deadline)
        }
        (Ok(ForwardOutcome::Blameless(reason)), _) => AttemptFailure::Blameless(reason),
        (Ok(ForwardOutcome::RequestBody(reason)), _) => AttemptFailure::RequestFailed(reason),
        (Err(reason), _) => AttemptFailure::GivenUp(reason),
    };
    exchange.routed.page = Some(exchange.page());
    record_failure(dispatcher, &mut exchange.routed, target, was_sent, failure)
}

/// Whether the response to a repeated write says nothing about the earlier copies of the write, because the node did
/// not look at the value.
///
/// A server error says nothing. A client error shows that the node looked at the value if it is 404 or 412, or names
/// the epoch at which the node served the request. Other client errors follow from the request alone, and the node
/// that got an earlier copy may have had wider limits.
fn is_inconclusive(response: &Response<UpstreamBody>) -> bool {
    let status = response.status();
    let is_conclusive = matches!(status, StatusCode::NOT_FOUND | StatusCode::PRECONDITION_FAILED)
        || headers::served_epoch(response.headers()).is_some();
    status.is_server_error() || (status.is_client_error() && !is_conclusive)
}

#[cfg(test)]
mod tests;
