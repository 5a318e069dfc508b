//! The only retry loop. [`next_step()`] decides what follows an attempt, and [`dispatch`] carries it out.

use std::ops::ControlFlow;
use std::time::Duration;

use ringway_net::out_of_line;
use ringway_route::verdict::{follow_pause, retry_pause};
use ringway_route::{AttemptOutcome, PoolChange, Reason, RetryFacts, Step, TriedOwners, Verdict, next_step};
use tokio::time::{Instant, sleep};

use crate::hold::hold_request;
use crate::{AttemptTarget, Dispatcher, RoutedRequest, choose, detour, record, release};

/// Maximum number of attempts of one request: a last limit that depends on no setting.
const ATTEMPTS_MAX: u32 = 10_000;

/// A request that is sent to nodes by its protocol.
pub trait Exchange<'r> {
    /// The state of the request that all protocols share.
    fn request(&mut self) -> &mut RoutedRequest<'r>;

    /// The part of the client's request that a further attempt would send.
    fn upload(&self) -> impl Upload;

    /// Sends the request to a node, and reports how that went ([`record`]).
    ///
    /// `Break`: the request has ended, with a response that the protocol keeps, or with an error. `Continue`: the
    /// outcome decides what happens next.
    fn attempt(
        &mut self,
        target: &AttemptTarget,
    ) -> impl Future<Output = ControlFlow<Result<(), Reason>, AttemptOutcome>>;

    /// Fills in the facts that only the protocol knows.
    fn complete_facts(&self, _: &mut RetryFacts) {}

    /// Puts the last response aside, because a further attempt follows.
    fn withhold_response(&mut self) {}

    /// Carries out [`Step::ChangePool`]. `false`: the directory knows no other pool.
    fn change_pool(&mut self, _: PoolChange, cause: Reason) -> impl Future<Output = Result<bool, Reason>> {
        std::future::ready(Err(cause))
    }
}

/// A request that may still be arriving while it is sent to a node.
pub trait Upload {
    /// Whether the request can be sent again from its start.
    fn can_repeat(&self) -> bool;

    /// Number of bytes that the request takes in memory.
    fn held_bytes(&self) -> usize;

    /// If the client was still sending the request lately, the time until which this delayed the node.
    fn client_delay_until(&self) -> Option<Instant>;
}

/// Sends a request to one node after another, until a step ends it.
///
/// # Errors
/// Why the client gets no response of a node.
#[expect(clippy::manual_async_fn, reason = "an `async fn` stores its arguments twice, as passed and as used")]
pub fn dispatch<'r>(
    dispatcher: &Dispatcher,
    exchange: &mut impl Exchange<'r>,
) -> impl Future<Output = Result<(), Reason>> {
    async move {
        let mut choice = choose(dispatcher, exchange.request());
        for _ in 0..ATTEMPTS_MAX {
            let outcome = match &choice {
                Ok(target) if release::needs_turn(exchange.request()) => {
                    out_of_line(release::wait_for_turn(exchange.request(), target.node.addr)).await;
                    choice = choose_again(dispatcher, exchange.request());
                    continue;
                }
                Ok(target) => match exchange.attempt(target).await {
                    ControlFlow::Break(end) => return end,
                    ControlFlow::Continue(outcome) => outcome,
                },
                Err(_) => AttemptOutcome::NotSent(Reason::NoLiveOwner),
            };
            match out_of_line(take_step(dispatcher, exchange, &choice, outcome)).await? {
                Step::Respond => return Ok(()),
                Step::Resend(_) => {}
                _ => choice = choose_again(dispatcher, exchange.request()),
            }
        }
        Err(Reason::HoldExpired)
    }
}

#[cold]
fn choose_again(dispatcher: &Dispatcher, request: &mut RoutedRequest<'_>) -> Result<AttemptTarget, Verdict> {
    request.resends = 0;
    choose(dispatcher, request)
}

/// Decides on the next step, and does what the step needs before the next attempt.
async fn take_step<'r>(
    dispatcher: &Dispatcher,
    exchange: &mut impl Exchange<'r>,
    choice: &Result<AttemptTarget, Verdict>,
    outcome: AttemptOutcome,
) -> Result<Step, Reason> {
    let (target, mut verdict, mut has_budget) = (choice.as_ref().ok(), choice.as_ref().err().copied(), true);
    let (can_repeat, bytes) = (exchange.upload().can_repeat(), exchange.upload().held_bytes());
    let client_delay_end = exchange.upload().client_delay_until();
    let request = exchange.request();
    client_delay_end.inspect(|end| request.extend_deadline(*end));
    request.progress.has_waited = true;
    request.leave_server(target, outcome);
    let mut unrecorded = target.filter(|_| outcome != AttemptOutcome::Answered);
    // The budget, a hold and the directory can each refuse their step once. That is a new fact for the decision.
    loop {
        let facts = exchange.request().retry_facts(dispatcher, target, can_repeat);
        let mut facts = RetryFacts { verdict, has_budget, ..facts };
        exchange.complete_facts(&mut facts);
        let (step, request) = (next_step(outcome, &facts), exchange.request());
        if let Some(target) = unrecorded.take().filter(|_| !matches!(step, Step::Resend(_))) {
            record::blame_for_connection_fault(dispatcher, request, target, outcome);
            detour::record_failure(dispatcher, request, target, outcome, can_repeat);
        }
        // At the same node, a dying process is gone after this pause, and refuses the connection.
        let pause_if = |is_same_node| retry_pause(dispatcher.random_word()) * u32::from(is_same_node);
        let (cause, pause) = match step {
            Step::Respond => return Ok(step),
            Step::Fail(reason) => {
                facts.pool.replayable = true;
                request.progress.is_body_unavailable = !matches!(next_step(outcome, &facts), Step::Fail(_));
                request.progress.is_retry_denied = !has_budget;
                return Err(reason);
            }
            Step::Resend(pause) => {
                request.failed_servers.pop();
                request.begin_resend(outcome);
                (request.progress.repeat_cause, pause)
            }
            Step::NextOwner(cause) => (Some(cause), pause_if(!facts.pool.others_left)),
            Step::Retry(_) if !dispatcher.withdraw_retry(request.pool) => {
                has_budget = false;
                continue;
            }
            Step::Retry(cause) => {
                request.retries += 1;
                request.failed_servers.pop_if(|_| facts.is_at_session);
                exchange.withhold_response();
                (Some(cause), pause_if(facts.is_at_session || !facts.pool.others_left))
            }
            Step::Follow(cause) => {
                request.tried = TriedOwners::default();
                (Some(cause), follow_pause(request.misdirected_count, dispatcher.random_word()))
            }
            Step::Hold(cause) => {
                request.progress.repeat_cause = Some(cause);
                let Err(reason) = hold_request(dispatcher, request, bytes, target, cause).await else {
                    return Ok(step);
                };
                verdict = Some(Verdict::Fail(reason));
                continue;
            }
            Step::AwaitRedial(cause) => {
                request.await_redial();
                (Some(cause), Duration::ZERO)
            }
            Step::ChangePool(change, cause) if !exchange.change_pool(change, cause).await? => continue,
            Step::ChangePool(_, cause) => {
                exchange.request().open(dispatcher)?;
                (Some(cause), Duration::ZERO)
            }
        };
        exchange.request().progress.repeat_cause = cause;
        if !pause.is_zero() {
            sleep(pause.min(facts.time_left)).await;
        }
        return Ok(step);
    }
}
