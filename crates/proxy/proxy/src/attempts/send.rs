//! The only function that sends a request: with its admission, its last checks, its time limits and its reports.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use http::{Response, StatusCode};
use ringway_choice::{AttemptOutcome, Reason, ServiceTimes};
use ringway_dispatch::{AdmittedAttempt, AttemptFacts, Dispatcher, Node, RequestKind};
use ringway_http::body::ClientState;
use ringway_http::upstream::{Fallback, LOSS_DELAY, Resend, UpstreamBody};
use ringway_http::{clock, interim};
use tokio::time::{Instant, Sleep};

use crate::attempts::choose::AttemptTarget;
use crate::attempts::forward::{AttemptState, forward};
use crate::attempts::forward_multiplexed::choose_lane;
use crate::attempts::outcome::AttemptFailure::{self, Blameless, Lost, NotSent, RequestFailed};
use crate::attempts::outcome::{
    ResponseKind, record_answer, record_diversion, record_failure, record_open_answer,
};
use crate::attempts::time_limits::within_limits;
use crate::exchange::{Exchange, is_node_failure};
use crate::request::RoutedRequest;
use crate::router_core::RouterCore;
use crate::routing::{other_server, table};
use crate::screening::headers;
use crate::screening::headers::{RINGWAY_EPOCH, RINGWAY_OUTCOME};
use crate::{ReadConsistency, debug_log};

/// Sends a request to a node, and waits for the head of its response. `response` is filled exactly when the outcome is
/// [`AttemptOutcome::Answered`].
#[expect(clippy::manual_async_fn, reason = "an `async fn` stores its arguments twice, as passed and as used")]
pub(crate) fn send(
    core: &RouterCore,
    exchange: &mut Exchange<'_>,
    target: &AttemptTarget,
    response: &mut Option<Response<UpstreamBody>>,
) -> impl Future<Output = AttemptOutcome> {
    async move {
        let admitted = match admit(&core.dispatcher, exchange, target) {
            Ok(admitted) => admitted,
            Err(reason) => {
                return record_failure(
                    &core.dispatcher,
                    &mut exchange.routed,
                    target,
                    false,
                    RequestFailed(reason),
                );
            }
        };
        let _probe = target.node.begin_probe(|| core.dispatcher.now());
        let (failure, was_sent);
        {
            let mut sending = Sending::new(core, exchange, &target.node);
            let shared = sending.exchange;
            let attempt = AttemptState {
                dispatcher: &core.dispatcher,
                node: &target.node,
                request_body: &shared.request_body,
                claimed: target.claimed,
                is_through_replica: target.is_detour && shared.routed.is_through_replica(),
                pool: shared.routed.pool,
                placed: shared.routed.pool.has_queue.then_some(&shared.routed),
                deadline: shared.deadline(),
                wait_terms: &move || wait_terms(core, shared),
                resend: resend(shared, target),
                lane: choose_lane(shared, target),
                admitted: admitted.as_ref(),
                sent: Cell::new(false),
                response_fault: &shared.facts.response_fault,
                open_write: shared.facts.open_request.as_ref().filter(|_| !shared.routed.is_safe()),
            };
            attempt.response_fault.set(None);
            let outstanding = target.node.pool.begin_request();
            let request = shared.attempt_request(core, target);
            // Pinned in place: one more move would store the future twice.
            let mut forwarding = pin!(forward(outstanding, request, &attempt, response));
            let checked = pin!(poll_fn(|cx| sending.poll(forwarding.as_mut(), &attempt.sent, cx)));
            failure = match within_limits(core, shared, target, checked).await {
                Ok(Err(RequestFailed(Reason::Superseded))) => return AttemptOutcome::Superseded,
                Ok(Err(Blameless(reason @ Reason::Deadline))) | Err(reason) => {
                    Some(sending.judge_timeout(reason, attempt.sent.get()))
                }
                Ok(result) => result.err(),
            };
            was_sent = attempt.sent.get();
        }
        let Some(failure) = failure else {
            return record_response(core, exchange, target, admitted, response);
        };
        exchange.request_body.stop_waiting();
        exchange.routed.page = Some(exchange.page());
        record_failure(&core.dispatcher, &mut exchange.routed, target, was_sent, failure)
    }
}

/// Asks the admission of a storage node. On a detour, the node that forwards the request decides.
#[inline]
fn admit<'t>(
    dispatcher: &Dispatcher,
    exchange: &Exchange<'_>,
    target: &'t AttemptTarget,
) -> Result<Option<AdmittedAttempt<'t>>, Reason> {
    let RoutedRequest { pool, partition, ref progress, .. } = exchange.routed;
    if pool.is_plain || target.is_detour {
        return Ok(None);
    }
    let attempt = AttemptFacts {
        kind: kind_of(exchange),
        partition,
        is_first: progress.attempts == 1,
        has_waited: progress.has_waited,
        delivery: progress.delivery,
    };
    ringway_dispatch::admit(dispatcher, (pool, &target.node), attempt)
}

#[inline]
fn kind_of(exchange: &Exchange<'_>) -> RequestKind {
    match exchange.routed.is_safe() {
        true if exchange.reads == ReadConsistency::Confirmed => RequestKind::Quorum,
        true => RequestKind::Read,
        false => RequestKind::of_write(exchange.request_body.length_min()),
    }
}

/// [`AttemptState::wait_terms`].
#[cold]
fn wait_terms(core: &RouterCore, exchange: &Exchange<'_>) -> (Fallback, Duration) {
    if debug_log::is_enabled() {
        debug_log::wait_for(exchange.facts.id(), "connection");
    }
    let request = &exchange.routed;
    let fallback = request.fallback(&core.dispatcher, exchange.facts.table_key.is_some());
    (fallback, request.time_left().min(request.limits.attempt))
}

/// [`AttemptState::resend`].
#[inline]
fn resend(exchange: &Exchange<'_>, target: &AttemptTarget) -> Resend {
    let is_repeatable = exchange.is_idempotent() && exchange.routed.resends == 0;
    // A storage node announces each close.
    if target.claimed || (is_repeatable && !exchange.request_body.may_exceed_buffer()) {
        Resend::Possible
    } else {
        Resend::Impossible
    }
}

/// What [`send`] watches while it waits.
struct Sending<'a> {
    core: &'a RouterCore,
    exchange: &'a Exchange<'a>,
    node: &'a Node,
    /// The request has waited for a redial, or at the limit of connections.
    is_queued: bool,
    /// When the request was last seen unsent. `None`: it was sent at the moment of its choice.
    unsent_at: Option<Instant>,
    /// For [`table::poll_interruption`].
    grace: Option<Pin<Box<Sleep>>>,
}

impl<'a> Sending<'a> {
    fn new(core: &'a RouterCore, exchange: &'a Exchange<'a>, node: &'a Node) -> Self {
        let unsent_at = exchange.routed.progress.has_waited.then(clock::now);
        Self { core, exchange, node, is_queued: false, unsent_at, grace: None }
    }

    /// Any poll of an unsent request may send it, so the checks come before each one.
    #[inline(always)]
    fn poll(
        &mut self,
        forwarding: Pin<&mut impl Future<Output = Result<(), AttemptFailure>>>,
        sent: &Cell<bool>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), AttemptFailure>> {
        let Self { core, exchange, node, .. } = *self;
        if !sent.get() {
            exchange.writer.as_ref().map_or(Ok(()), |writer| self.check_client(writer.state()))?;
            self.unsent_at.map_or(Ok(()), |_| self.check_backend_and_time())?;
        }
        let result = forwarding.poll(cx);
        core.front_door(exchange.facts.route).inspect(|door| interim::remove_fields(|it| door.hides(it)));
        if result.is_pending() && !sent.get() {
            self.unsent_at = Some(clock::now());
            self.is_queued |= node.pool.has_queue() || node.pool.outage().is_some();
        }
        if result.is_ready() {
            return result;
        }
        let interruption = table::poll_interruption(core, exchange, &mut self.grace, cx);
        interruption.map(|()| Err(RequestFailed(Reason::Superseded)))
    }

    /// The write of a client that has left could overwrite the client's next write. A client like `nc -N` looks the same,
    /// so its write is sent if it has not waited. A dial without a lost packet is no wait.
    fn check_client(&self, client: ClientState) -> Result<(), AttemptFailure> {
        let progress = &self.exchange.routed.progress;
        let age = || self.exchange.request_body.client_delay_until().unwrap_or(progress.started).elapsed();
        let has_waited = progress.has_waited || self.is_queued;
        match client {
            ClientState::Open => {
                if has_waited {
                    self.exchange.request_body.refuse_end_after_close();
                }
                Ok(())
            }
            ClientState::HalfClosed if !has_waited && age() < LOSS_DELAY => Ok(()),
            _ => Err(RequestFailed(Reason::ClientClosed)),
        }
    }

    #[cold]
    fn check_backend_and_time(&mut self) -> Result<(), AttemptFailure> {
        let request = &self.exchange.routed;
        self.unsent_at = Some(clock::now());
        request.extend_deadline(self.exchange.request_body.client_delay_until());
        match request.pool.has_withdrawn(self.node) {
            true => Err(NotSent(Reason::NoLiveOwner)),
            false if request.time_left().is_zero() => Err(Blameless(Reason::Deadline)),
            false => Ok(()),
        }
    }

    /// Whose fault it is that the attempt was given up. A backend is blamed only if it has had half of its time, and
    /// has lost none to its `queue`. Otherwise a flood would eject it, and move on.
    #[cold]
    fn judge_timeout(&self, reason: Reason, was_sent: bool) -> AttemptFailure {
        let (exchange, request, now) = (self.exchange, &self.exchange.routed, Instant::now());
        if reason == Reason::Deadline && exchange.deadline().is_some_and(|own| own.is_due(now)) {
            let is_expected =
                exchange.limits.errors_expected || (was_sent && !exchange.request_body.has_ended());
            return if is_expected { RequestFailed(reason) } else { Blameless(reason) };
        }
        let fair_time = request.limits.attempt.min(request.limits.total) / 2;
        let started = request.progress.attempt_started;
        let has_expired = reason == Reason::Deadline || now >= started + request.limits.attempt;
        match was_sent {
            true if reason == Reason::Deadline && request.progress.queued_micros > 0 => Blameless(reason),
            true if has_expired && now < self.unsent_at.unwrap_or(started) + fair_time => Blameless(reason),
            false if has_expired && now < started + fair_time => RequestFailed(reason),
            false if request.pool.is_plain && !self.node.pool.is_full() => {
                NotSent(self.node.pool.outage().unwrap_or(Reason::UpstreamConnectTimeout))
            }
            _ => Lost(reason),
        }
    }
}

#[inline]
fn record_response(
    core: &RouterCore,
    exchange: &Exchange<'_>,
    target: &AttemptTarget,
    admitted: Option<AdmittedAttempt<'_>>,
    slot: &mut Option<Response<UpstreamBody>>,
) -> AttemptOutcome {
    let (dispatcher, routed) = (&core.dispatcher, &exchange.routed);
    record_diversion(target, other_server::side(exchange));
    let Some(response) = slot.as_ref().filter(|response| !exchange.ends_with_status(response)) else {
        record_open_answer(dispatcher, routed, target);
        return AttemptOutcome::Answered;
    };
    if target.node.lanes.are_offered() && routed.is_safe() {
        target.node.lanes.record_response(response.body().size_hint().exact());
    }
    let status = response.status();
    let is_busy = !routed.pool.is_plain && is_busy(response);
    match admitted {
        Some(admitted) if is_busy => admitted.record_busy(&target.node),
        // Announced backends name no epoch. They may take long for reasons of their own.
        Some(admitted) if !status.is_server_error() && response.headers().contains_key(RINGWAY_EPOCH) => {
            let started = routed.progress.attempt_started;
            let upload = exchange.client_delay_until().map_or(Duration::ZERO, |end| end - started);
            let wait = (clock::now() - started).saturating_sub(upload);
            admitted.record_service(
                dispatcher,
                routed.pool,
                ServiceTimes { upload, wait },
                routed.limits.total,
            );
        }
        _ => {}
    }
    let is_failure = (is_node_failure(status) && !is_busy)
        || (routed.pool.is_plain && status == StatusCode::INTERNAL_SERVER_ERROR);
    let kind = if status.is_server_error() && crate::response::respond::is_expected_error(exchange, response)
    {
        ResponseKind::ExpectedError
    } else if is_failure {
        ResponseKind::Error
    } else if response.body().has_arrived() || exchange.is_long_connection() {
        ResponseKind::Good
    } else {
        ResponseKind::GoodSoFar
    };
    record_answer(dispatcher, routed, target, status.into(), kind);
    if routed.progress.is_outcome_unknown() && is_inconclusive(response) {
        *slot = None;
        return AttemptOutcome::Unknown;
    }
    if target.claimed && headers::served_epoch(response.headers()) > Some(target.map_epoch) {
        dispatcher.metrics.epoch_ahead();
    }
    AttemptOutcome::Answered
}

/// Whether a storage node has refused the request because it has too many. The node is healthy.
#[inline]
fn is_busy(response: &Response<UpstreamBody>) -> bool {
    response.status() == StatusCode::SERVICE_UNAVAILABLE
        && response.headers().get(RINGWAY_OUTCOME).is_some_and(|outcome| outcome == "busy")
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
