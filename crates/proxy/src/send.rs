//! The only function that sends a request: with its last checks, its time limits, its metrics and its outlier report.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use http::{Response, StatusCode};
use ringway_dispatch::{
    AttemptFailure, AttemptTarget, Upload, record_answer, record_failure, record_open_answer, within_limits,
};
use ringway_http::body::{ClientHandle, ClientState};
use ringway_http::upstream::{Fallback, LOSS_DELAY, UpstreamBody};
use ringway_http::{clock, interim};
use ringway_route::{AttemptOutcome, Reason};
use tokio::time::Instant;

use crate::exchange::{DerivedRequest, Exchange, is_node_failure};
use crate::forward::{AttemptState, forward};
use crate::router_core::RouterCore;
use crate::{former_owner, headers, table};

/// Why a request is sent.
#[derive(Clone, Copy)]
pub(crate) enum Purpose<'a> {
    /// The retry loop has chosen the backend.
    Attempt,
    /// `misses` sends the client's request to a further backend.
    Copy,
    /// `misses` sends a request of its own, which does not depend on the client.
    Derived(&'a DerivedRequest),
}

/// Sends a request to a node, and waits for the head of its response. `response` is filled exactly when the outcome is
/// [`AttemptOutcome::Answered`].
#[expect(clippy::manual_async_fn, reason = "an `async fn` stores its arguments twice, as passed and as used")]
pub(crate) fn send(
    core: &RouterCore,
    exchange: &mut Exchange<'_>,
    target: &AttemptTarget,
    purpose: Purpose<'_>,
    response: &mut Option<Response<UpstreamBody>>,
) -> impl Future<Output = AttemptOutcome> {
    async move {
        // The time at which the request got its connection, if that was not at once.
        let mut connected_at = None;
        let (sent, response_fault) = (Cell::new(false), Cell::new(None));
        let result = {
            let (exchange, is_attempt) = (&*exchange, matches!(purpose, Purpose::Attempt));
            let attempt = AttemptState {
                request_body: &exchange.request_body,
                claimed: target.claimed,
                pool: exchange.routed.pool,
                deadline: exchange.deadline(),
                fallback: &move || match is_attempt {
                    true => exchange.routed.fallback(&core.dispatcher, exchange.facts.table_key.is_some()),
                    false => Fallback::OwnRule,
                },
                sent: &sent,
                response_fault: &response_fault,
                open_write: exchange.facts.open_request.as_ref().filter(|_| !exchange.routed.is_safe()),
            };
            let derived = if let Purpose::Derived(request) = purpose { Some(request) } else { None };
            let outstanding = target.node.begin_attempt(|| core.dispatcher.now());
            let request = exchange.attempt_request(core, target, derived);
            // Pinned in place: one more move would store the future twice.
            let mut forwarding = pin!(forward(
                &core.dispatcher.connections,
                &target.node,
                outstanding,
                request,
                &attempt,
                response
            ));
            let writer = exchange.writer.as_ref().filter(|_| derived.is_none());
            let (mut has_waited, mut grace) = (exchange.routed.progress.has_waited, None);
            let (sent, connected_at) = (&sent, &mut connected_at);
            let checked = pin!(poll_fn(move |cx| {
                if !sent.get() {
                    writer.map_or(Ok(()), |writer| check_client(exchange, writer, has_waited))?;
                    if has_waited || connected_at.is_some() || exchange.routed.pool.ask_former_owner.is_some()
                    {
                        *connected_at = Some(clock::now());
                        check_backend_and_time(exchange, target)?;
                    }
                }
                let result = forwarding.as_mut().poll(cx);
                core.front_door(exchange.facts.route)
                    .inspect(|door| interim::remove_fields(|it| door.hides(it)));
                if result.is_pending() && !sent.get() {
                    *connected_at = Some(clock::now());
                    has_waited |= target.node.pool.is_full() || target.node.pool.outage().is_some();
                }
                if result.is_pending()
                    && is_attempt
                    && table::poll_interruption(core, exchange, &mut grace, cx).is_ready()
                {
                    return Poll::Ready(Err(AttemptFailure::RequestFailed(Reason::Superseded)));
                }
                result
            }));
            within_limits(&core.dispatcher, &exchange.routed, target, &exchange, checked).await
        };
        exchange.facts.response_fault = response_fault.get();
        let failure = match result {
            Ok(Ok(())) => return record_response(core, exchange, target, response),
            Ok(Err(AttemptFailure::RequestFailed(Reason::Superseded))) => return AttemptOutcome::Superseded,
            Ok(Err(AttemptFailure::Blameless(reason @ Reason::Deadline))) | Err(reason) => {
                let sent_at =
                    sent.get().then(|| connected_at.unwrap_or(exchange.routed.progress.attempt_started));
                judge_timeout(exchange, target, purpose, reason, sent_at)
            }
            Ok(Err(failure)) => failure,
        };
        exchange.request_body.stop_waiting();
        exchange.routed.page = Some(exchange.page());
        record_failure(&core.dispatcher, &mut exchange.routed, target, sent.get(), failure)
    }
}

/// The write of a client that has left could overwrite the client's next write. A client like `nc -N` looks the same,
/// so its write is sent if it has not waited. A dial without a lost packet is no wait.
fn check_client(
    exchange: &Exchange<'_>,
    writer: &ClientHandle,
    has_waited: bool,
) -> Result<(), AttemptFailure> {
    let arrived_at = || exchange.client_delay_until().unwrap_or(exchange.routed.progress.started);
    match writer.state() {
        ClientState::Open => Ok(()),
        ClientState::HalfClosed if !has_waited && arrived_at().elapsed() < LOSS_DELAY => Ok(()),
        ClientState::HalfClosed | ClientState::Gone => {
            Err(AttemptFailure::RequestFailed(Reason::ClientClosed))
        }
    }
}

/// For a request that is not sent at the moment of its choice.
#[cold]
fn check_backend_and_time(exchange: &Exchange<'_>, target: &AttemptTarget) -> Result<(), AttemptFailure> {
    exchange.client_delay_until().inspect(|end| exchange.routed.extend_deadline(*end));
    match exchange.routed.pool.has_withdrawn(&target.node) {
        true => Err(AttemptFailure::NotSent(Reason::NoLiveOwner)),
        false if exchange.routed.time_left().is_zero() => Err(AttemptFailure::Blameless(Reason::Deadline)),
        false => Ok(()),
    }
}

/// Whose fault it is that an attempt was given up. A backend is blamed only if it has had half of its time.
#[cold]
fn judge_timeout(
    exchange: &Exchange<'_>,
    target: &AttemptTarget,
    purpose: Purpose<'_>,
    reason: Reason,
    sent_at: Option<Instant>,
) -> AttemptFailure {
    let (request, connections, now) = (&exchange.routed, &target.node.pool, Instant::now());
    if reason == Reason::Deadline && exchange.deadline().is_some_and(|own| own.is_due(now)) {
        let is_expected =
            exchange.limits.errors_expected || (sent_at.is_some() && !exchange.request_body.has_ended());
        return if is_expected {
            AttemptFailure::RequestFailed(reason)
        } else {
            AttemptFailure::Blameless(reason)
        };
    }
    let time_max = if matches!(purpose, Purpose::Attempt) { Duration::MAX } else { former_owner::WAIT_MAX };
    let fair_time = time_max.min(request.limits.attempt).min(request.limits.total) / 2;
    let started = request.progress.attempt_started;
    let has_expired = reason == Reason::Deadline || now >= started + request.attempt_limit;
    let is_cut_short = has_expired && now < sent_at.unwrap_or(started) + fair_time;
    match sent_at {
        Some(_) if is_cut_short => AttemptFailure::Blameless(reason),
        None if is_cut_short => AttemptFailure::RequestFailed(reason),
        None if request.pool.is_plain && !connections.is_full() => {
            AttemptFailure::NotSent(connections.outage().unwrap_or(Reason::UpstreamConnectTimeout))
        }
        _ => AttemptFailure::Lost(reason),
    }
}

#[inline]
fn record_response(
    core: &RouterCore,
    exchange: &Exchange<'_>,
    target: &AttemptTarget,
    slot: &mut Option<Response<UpstreamBody>>,
) -> AttemptOutcome {
    let (dispatcher, routed) = (&core.dispatcher, &exchange.routed);
    let Some(response) = slot.as_ref().filter(|response| !exchange.ends_with_status(response)) else {
        record_open_answer(dispatcher, routed, target);
        return AttemptOutcome::Answered;
    };
    let status = response.status();
    let is_failure =
        is_node_failure(status) || (routed.pool.is_plain && status == StatusCode::INTERNAL_SERVER_ERROR);
    let is_expected = status.is_server_error() && exchange.limits.errors_expected;
    record_answer(dispatcher, routed, target, status.into(), is_failure, is_expected);
    if routed.progress.is_outcome_unknown() && is_inconclusive(response) {
        *slot = None;
        return AttemptOutcome::Unknown;
    }
    if target.claimed && headers::served_epoch(response.headers()) > Some(target.map_epoch) {
        dispatcher.metrics.epoch_ahead();
    }
    AttemptOutcome::Answered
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

impl Upload for &Exchange<'_> {
    fn can_repeat(&self) -> bool {
        self.request_body.replayable()
    }

    fn held_bytes(&self) -> usize {
        self.request_body.held_bytes()
    }

    fn client_delay_until(&self) -> Option<Instant> {
        self.request_body.client_delay_until()
    }
}
