//! Phase 4 of a request: the only retry loop.
//!
//! [`next_step()`] decides what follows an attempt, and [`run`] carries it out. `choose.rs` gives each attempt its
//! backend. The attempt then goes down through three files: `forwarding.rs` judges its response, `send.rs` applies
//! admission and time limits, and `forward.rs` writes it to one connection. `outcome.rs` records how it has ended.

pub(crate) mod attempt_report;
pub(crate) mod choose;
pub mod claim;
pub(crate) mod detour;
pub(crate) mod forward;
pub(crate) mod forward_http2;
pub(crate) mod forward_multiplexed;
pub(crate) mod forwarding;
pub(crate) mod given_up;
pub(crate) mod headers;
pub mod hints;
pub(crate) mod hold;
pub(crate) mod outcome;
pub(crate) mod owner_wait;
pub(crate) mod queueing;
pub(crate) mod send;
pub(crate) mod time_limits;
pub(crate) mod timer_pool;

use std::ops::ControlFlow;
use std::rc::Rc;
use std::time::Duration;

use ringway_choice::verdict::{follow_pause, retry_pause};
use ringway_choice::{AttemptOutcome, PoolChange, Reason, RetryFacts, Step, Verdict, next_step};
use ringway_dispatch::Dispatcher;
use ringway_dispatch::queue::{Arrival, Turn, Waiter};
use ringway_http::out_of_line;
use tokio::time::sleep;

use crate::attempts::choose::{AttemptTarget, choose};
use crate::attempts::forwarding::Forwarding;
use crate::attempts::hold::hold_request;
use crate::attempts::outcome::record_end_of_resends;
use crate::attempts::owner_wait::await_owner;
use crate::debug_log::{self, Wait};
use crate::request::RoutedRequest;

/// Maximum number of attempts of one request: a last limit that depends on no setting.
const ATTEMPTS_MAX: u32 = 10_000;

/// The target of the next attempt, or why there is none.
type Choice = Result<AttemptTarget, Verdict>;

/// How the preparation of a step has ended.
#[derive(PartialEq)]
enum Preparation {
    Done,
    /// The budget, the hold or the directory has refused the step. The facts say so now.
    Refused,
}

/// Sends a request to one node after another, until a step ends it.
///
/// # Errors
/// Why the client gets no response of a node.
#[expect(clippy::manual_async_fn, reason = "an `async fn` stores its arguments twice, as passed and as used")]
pub(crate) fn run(
    dispatcher: &Dispatcher,
    forwarding: &mut Forwarding<'_, '_>,
) -> impl Future<Output = Result<(), Reason>> {
    async move {
        let mut choice = choose(dispatcher, forwarding.request());
        // The request's position in the queue of the chosen backend.
        let mut waiter = None;
        let mut attempts = 0;
        while attempts < ATTEMPTS_MAX {
            if debug_log::is_enabled() && waiter.is_none() {
                log_choice(forwarding, &choice);
            }
            let outcome = match &choice {
                Ok(target) => {
                    let request = forwarding.request();
                    if request.pool.has_queue
                        && (waiter.is_some() || !queueing::try_open(request, &target.node))
                    {
                        let next =
                            out_of_line(wait_in_queue(dispatcher, forwarding, target, &mut waiter)).await?;
                        choice = next;
                        continue;
                    }
                    if hold::needs_turn(request) {
                        forwarding.begin_wait(Wait::Release(&target.node));
                        out_of_line(hold::wait_for_turn(forwarding.request(), target.node.addr)).await;
                        choice = choose_again(dispatcher, forwarding.request());
                        continue;
                    }
                    let flow = forwarding.attempt(target).await;
                    match flow {
                        ControlFlow::Break(end) => return log_end(forwarding, end),
                        ControlFlow::Continue(outcome) => outcome,
                    }
                }
                Err(verdict) => AttemptOutcome::NotSent(verdict.cause().unwrap_or(Reason::Internal)),
            };
            attempts += 1;
            match out_of_line(take_step(dispatcher, forwarding, &choice, outcome)).await? {
                Step::Respond => return Ok(()),
                Step::Resend(_) => {}
                _ => choice = choose_again(dispatcher, forwarding.request()),
            }
        }
        log_end(forwarding, Err(Reason::HoldExpired))
    }
}

#[cold]
fn choose_again(dispatcher: &Dispatcher, request: &mut RoutedRequest<'_>) -> Choice {
    request.leave_backend();
    choose(dispatcher, request)
}

/// Waits for one [`Turn`] at a full backend, and chooses again. If the choice is the same, the request then has a place,
/// or keeps its position in `slot`.
#[cold]
async fn wait_in_queue(
    dispatcher: &Dispatcher,
    forwarding: &mut Forwarding<'_, '_>,
    target: &AttemptTarget,
    slot: &mut Option<Box<Waiter>>,
) -> Result<Choice, Reason> {
    let mut waiter =
        match slot.take().map_or_else(|| join_queue(dispatcher, forwarding, target), Arrival::Waiting) {
            Arrival::Waiting(waiter) => waiter,
            Arrival::Place(place) => {
                forwarding.request().place.set(Some(place));
                return Ok(Ok(target.clone()));
            }
        };
    let waited = queueing::wait(&mut waiter, &mut forwarding.request().progress).await;
    let turn = waited.map_err(|reason| fail_in_queue(forwarding, target, reason))?;
    let stays_in_pool =
        forwarding.confirm_pool().map_err(|reason| fail_in_queue(forwarding, target, reason))?;
    if !stays_in_pool {
        drop(turn);
        drop(waiter);
        follow_move(dispatcher, forwarding).await.inspect_err(|reason| log_failure(forwarding, *reason))?;
        return Ok(choose_again(dispatcher, forwarding.request()));
    }

    let request = forwarding.request();
    let pool = request.pool;
    // Each choice for such a request may differ, so it follows only one with a better prospect.
    let needs_cause = request.traits().has_random_choice() && !waiter.has_backend_changed(dispatcher, pool);
    let choice = match turn {
        _ if !needs_cause => choose_again(dispatcher, request),
        Turn::Place(_) => Ok(target.clone()),
        Turn::ChooseAgain => match choose_again(dispatcher, request) {
            Ok(other) if waiter.is_better_off_at(pool, &other.node) => Ok(other),
            _ => Ok(target.clone()),
        },
    };
    if choice.as_ref().is_ok_and(|next| next.node.addr == target.node.addr) {
        match turn {
            Turn::Place(place) => request.place.set(Some(place)),
            Turn::ChooseAgain => *slot = Some(waiter),
        }
    }
    Ok(choice)
}

fn join_queue(
    dispatcher: &Dispatcher,
    forwarding: &mut Forwarding<'_, '_>,
    target: &AttemptTarget,
) -> Arrival {
    forwarding.begin_wait(Wait::Queue(&target.node));
    let client_delay_end = forwarding.exchange.client_delay_until();
    forwarding.request().extend_deadline(client_delay_end);
    let has_new_key = forwarding.has_new_key();
    queueing::arrive(dispatcher, forwarding.request(), &target.node, has_new_key)
}

/// The error names the backend, although that has had no attempt.
fn fail_in_queue(forwarding: &mut Forwarding<'_, '_>, target: &AttemptTarget, reason: Reason) -> Reason {
    forwarding.request().progress.node = Some(Rc::clone(&target.node));
    log_failure(forwarding, reason);
    reason
}

/// Follows a key that has left its pool during a wait. The request keeps the time that it has left.
async fn follow_move(dispatcher: &Dispatcher, forwarding: &mut Forwarding<'_, '_>) -> Result<(), Reason> {
    let time_left = forwarding.request().time_left();
    forwarding.change_pool(PoolChange::AwaitMove, Reason::Superseded).await?;
    forwarding.request().limit_time_left(time_left);
    forwarding.request().open(dispatcher)
}

/// Records an outcome, and takes the next step.
async fn take_step(
    dispatcher: &Dispatcher,
    forwarding: &mut Forwarding<'_, '_>,
    choice: &Choice,
    outcome: AttemptOutcome,
) -> Result<Step, Reason> {
    let target = choice.as_ref().ok();
    let can_repeat = forwarding.exchange.request_body.replayable();
    let client_delay_end = forwarding.exchange.client_delay_until();
    let request = forwarding.request();
    request.extend_deadline(client_delay_end);
    request.progress.has_waited = true;
    if let Some(target) = target {
        request.mark_tried(target, outcome);
    }
    let mut facts = request.retry_facts(dispatcher, target, can_repeat);
    facts.verdict = choice.as_ref().err().copied();
    forwarding.complete_facts(&mut facts);
    let mut step = next_step(outcome, &facts);
    if let Some(target) = target
        && !matches!(step, Step::Resend(_))
    {
        record_end_of_resends(dispatcher, forwarding.request(), target, outcome, can_repeat);
        // A response keeps its place, because the client may still get it.
        if outcome != AttemptOutcome::Answered {
            forwarding.request().place.set(None);
        }
    }
    while prepare(dispatcher, forwarding, (target, outcome), step, &mut facts).await? == Preparation::Refused
    {
        facts.time_left = forwarding.request().time_left();
        step = next_step(outcome, &facts);
    }
    forwarding.request().reset_tried(step);
    Ok(step)
}

/// Does what a step needs before the next attempt.
async fn prepare(
    dispatcher: &Dispatcher,
    forwarding: &mut Forwarding<'_, '_>,
    (target, outcome): (Option<&AttemptTarget>, AttemptOutcome),
    step: Step,
    facts: &mut RetryFacts,
) -> Result<Preparation, Reason> {
    debug_log::step(forwarding.request_id(), Some(outcome), step);
    let random = dispatcher.random_word();
    let mut pause = Duration::ZERO;
    let request = forwarding.request();
    request.progress.repeat_cause = step.cause().or(request.progress.repeat_cause);
    match step {
        Step::Respond => {}
        Step::Fail(reason) => {
            request.progress.is_body_unavailable = facts.lacks_only_body(outcome);
            request.progress.is_retry_denied = !facts.has_budget;
            return Err(reason);
        }
        Step::Resend(after) => {
            request.begin_resend(outcome);
            pause = after;
        }
        Step::NextOwner(_) if facts.pool.others_left => {}
        Step::NextOwner(_) => pause = retry_pause(random),
        Step::Retry(_) => {
            if !dispatcher.withdraw_retry(request.pool) {
                facts.has_budget = false;
                return Ok(Preparation::Refused);
            }
            request.retries += 1;
            forwarding.withhold_response();
            if facts.is_at_session || !facts.pool.others_left {
                pause = retry_pause(random);
            }
        }
        Step::Follow(_) => pause = follow_pause(request.misdirected_count, random),
        Step::Hold(cause) => {
            forwarding.begin_wait(Wait::Hold(cause));
            let bytes = forwarding.exchange.request_body.held_bytes();
            if let Err(reason) = hold_request(dispatcher, forwarding.request(), bytes, target, cause).await {
                facts.verdict = Some(Verdict::Fail(reason));
                return Ok(Preparation::Refused);
            }
        }
        Step::AwaitRedial(_) => request.awaits_redial.set(true),
        Step::AwaitOwner(cause) => {
            forwarding.begin_wait(Wait::Hold(cause));
            let bytes = forwarding.exchange.request_body.held_bytes();
            if let Err(reason) = await_owner(dispatcher, forwarding.request(), bytes).await {
                facts.verdict = Some(Verdict::Fail(reason));
                facts.may_await_owner = false;
                return Ok(Preparation::Refused);
            }
        }
        Step::ChangePool(change, cause) => {
            let has_new_pool = forwarding.change_pool(change, cause).await?;
            if !has_new_pool {
                facts.has_directory = false;
                return Ok(Preparation::Refused);
            }
            forwarding.request().open(dispatcher)?;
        }
        Step::UndoSpread => forwarding.undo_spread(),
    }
    if !pause.is_zero() {
        forwarding.begin_wait(Wait::Backoff);
        sleep(pause.min(facts.time_left)).await;
    }
    Ok(Preparation::Done)
}

#[cold]
fn log_choice(forwarding: &mut Forwarding<'_, '_>, choice: &Choice) {
    let request_id = forwarding.request_id().to_owned();
    debug_log::choice(&request_id, &forwarding.request().progress, choice);
}

/// Logs an end that has needed no [`next_step()`].
#[inline(always)]
fn log_end(forwarding: &Forwarding<'_, '_>, end: Result<(), Reason>) -> Result<(), Reason> {
    if debug_log::is_enabled() {
        debug_log::step(forwarding.request_id(), None, end.map_or_else(Step::Fail, |()| Step::Respond));
    }
    end
}

fn log_failure(forwarding: &Forwarding<'_, '_>, reason: Reason) {
    debug_log::step(forwarding.request_id(), None, Step::Fail(reason));
}
