//! One attempt of an HTTP request, and what the steps between two attempts change. `mod.rs` has the loop.

use std::ops::ControlFlow;

use http::{Method, Response, StatusCode, header};
use ringway_choice::{AttemptOutcome, PickReason, PoolChange, Reason, RetryFacts, StatusRule};
use ringway_http::http1::unparsed_head::upstream_values;
use ringway_http::upstream::UpstreamBody;

use crate::attempts::choose::AttemptTarget;
use crate::attempts::send::send;
use crate::debug_log::Wait;
use crate::exchange::Exchange;
use crate::request::RoutedRequest;
use crate::response::rooms::is_event_stream;
use crate::router_core::RouterCore;
use crate::routing::affinity::{Occasion, set_affinity};
use crate::routing::{other_keys, other_server, table};
use crate::trace;

/// A request on its way from node to node.
pub(crate) struct Forwarding<'a, 'r> {
    pub(crate) core: &'r RouterCore,
    pub(crate) exchange: &'a mut Exchange<'r>,
    /// The response for the client, once there is one.
    pub(crate) response: &'a mut Option<Response<UpstreamBody>>,
}

impl<'r> Forwarding<'_, 'r> {
    #[inline]
    pub(crate) fn request(&mut self) -> &mut RoutedRequest<'r> {
        &mut self.exchange.routed
    }

    /// Sends the request to a node, and records how that went.
    ///
    /// `Break`: the request has ended, with a response or an error. `Continue`: the outcome decides what happens next.
    #[expect(
        clippy::manual_async_fn,
        reason = "an `async fn` stores its arguments twice, as passed and as used"
    )]
    pub(crate) fn attempt(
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

    pub(crate) fn request_id(&self) -> &str {
        self.exchange.facts.id()
    }

    /// Fills in the facts that only HTTP knows.
    pub(crate) fn complete_facts(&self, facts: &mut RetryFacts) {
        facts.status = self.status_rule();
        facts.is_idempotent = self.exchange.is_idempotent();
        facts.has_directory = self.exchange.facts.table_key.is_some();
        facts.has_writer_closed = self.exchange.writer.as_ref().is_some_and(|it| it.has_closed());
    }

    /// Reports a wait. It lasts until the next wait or attempt, or until the request ends.
    pub(crate) fn begin_wait(&mut self, wait: Wait<'_>) {
        trace::begin_wait(self.exchange, wait);
    }

    /// Puts the last response aside, because a further attempt follows.
    pub(crate) fn withhold_response(&mut self) {
        other_server::withhold(self.exchange, self.response.take());
    }

    /// Drops the last response, and the affinity that `spread` has given.
    pub(crate) fn undo_spread(&mut self) {
        *self.response = None;
        set_affinity(self.core, self.exchange, Occasion::SpreadUndone);
    }

    /// Whether the proxy has made up the request's key. In a queue, such a request waits with those that have none.
    pub(crate) fn has_new_key(&self) -> bool {
        self.exchange
            .facts
            .sticky_session
            .as_ref()
            .is_some_and(|session| session.preferred_server().is_none())
    }

    /// Looks at a request that waits in a queue, before its backend is chosen again. `false`: its key is leaving the
    /// pool. An error says why the request must not be sent any more.
    pub(crate) fn confirm_pool(&mut self) -> Result<bool, Reason> {
        if self.exchange.writer.as_ref().is_some_and(|it| it.has_closed()) {
            return Err(Reason::ClientClosed);
        }
        set_affinity(self.core, self.exchange, Occasion::Queued);
        Ok(!table::leave_if_moved(self.core, self.exchange))
    }

    /// Leads the request to another pool. `false`: the directory knows no other pool.
    pub(crate) async fn change_pool(&mut self, change: PoolChange, cause: Reason) -> Result<bool, Reason> {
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
