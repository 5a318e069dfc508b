//! The only retry loop. [`next_step()`] decides what follows an attempt, and [`dispatch`] carries it out.

use std::ops::ControlFlow;
use std::rc::Rc;
use std::time::Duration;

use ringway_choice::verdict::{follow_pause, retry_pause};
use ringway_choice::{AttemptOutcome, PoolChange, Reason, RetryFacts, Step, Verdict, next_step};
use ringway_net::out_of_line;
use tokio::time::{Instant, sleep};

use crate::hold::hold_request;
use crate::owner_wait::await_owner;
use crate::queue::{Arrival, Turn, Waiter};
use crate::{AttemptTarget, Dispatcher, Node, RoutedRequest, choose, debug_log, queue, record, release};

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

    /// The id by which the [debug log](debug_log) names the request.
    fn request_id(&self) -> &str {
        ""
    }

    /// Fills in the facts that only the protocol knows.
    fn complete_facts(&self, _: &mut RetryFacts) {}

    /// Reports a wait. It lasts until the next wait or attempt, or until the request ends.
    fn begin_wait(&mut self, _: Wait<'_>) {}

    /// Puts the last response aside, because a further attempt follows.
    fn withhold_response(&mut self) {}

    /// Carries out [`Step::UndoSpread`]: drops the last response, and the affinity that `spread` has given.
    fn undo_spread(&mut self) {}

    /// Whether the proxy has made up the request's key. In a queue, such a request waits with those that have none.
    fn has_new_key(&self) -> bool {
        false
    }

    /// Looks at a request that waits in a queue, before its backend is chosen again. `false`: its key is leaving the
    /// pool, and [`PoolChange::AwaitMove`] follows.
    ///
    /// # Errors
    /// Why the request must not be sent any more.
    fn confirm_pool(&mut self) -> Result<bool, Reason> {
        Ok(true)
    }

    /// Carries out [`Step::ChangePool`]. `false`: the directory knows no other pool.
    fn change_pool(&mut self, _: PoolChange, cause: Reason) -> impl Future<Output = Result<bool, Reason>> {
        std::future::ready(Err(cause))
    }
}

/// Why a request is not being sent.
#[derive(Debug, Clone, Copy)]
pub enum Wait<'n> {
    /// No node serves the partition.
    Hold(Reason),
    /// The key is moving to another pool.
    Move,
    /// A directory is asked for the key's pool.
    Lookup,
    /// A hold has ended, and its requests go to this node one after another.
    Release(&'n Node),
    /// This node has as many open requests as its queue allows.
    Queue(&'n Node),
    /// The pause before a retry.
    Backoff,
    /// The client is still sending the request.
    Upload,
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
pub fn dispatch<'r>(
    dispatcher: &Dispatcher,
    exchange: &mut impl Exchange<'r>,
) -> impl Future<Output = Result<(), Reason>> {
    async move {
        let mut choice = choose(dispatcher, exchange.request());
        // The request's position in the queue of the chosen backend.
        let mut waiter = None;
        let mut attempts = 0;
        while attempts < ATTEMPTS_MAX {
            if debug_log::is_enabled() && waiter.is_none() {
                log_choice(exchange, &choice);
            }
            let outcome = match &choice {
                Ok(target) => {
                    let request = exchange.request();
                    if request.pool.has_queue && (waiter.is_some() || !queue::try_open(request, target)) {
                        let next =
                            out_of_line(wait_in_queue(dispatcher, exchange, target, &mut waiter)).await?;
                        choice = next;
                        continue;
                    }
                    if release::needs_turn(request) {
                        exchange.begin_wait(Wait::Release(&target.node));
                        out_of_line(release::wait_for_turn(exchange.request(), target.node.addr)).await;
                        choice = choose_again(dispatcher, exchange.request());
                        continue;
                    }
                    let flow = exchange.attempt(target).await;
                    match flow {
                        ControlFlow::Break(end) => return log_end(exchange, end),
                        ControlFlow::Continue(outcome) => outcome,
                    }
                }
                Err(verdict) => AttemptOutcome::NotSent(verdict.cause().unwrap_or(Reason::Internal)),
            };
            attempts += 1;
            match out_of_line(take_step(dispatcher, exchange, &choice, outcome)).await? {
                Step::Respond => return Ok(()),
                Step::Resend(_) => {}
                _ => choice = choose_again(dispatcher, exchange.request()),
            }
        }
        log_end(exchange, Err(Reason::HoldExpired))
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
async fn wait_in_queue<'r>(
    dispatcher: &Dispatcher,
    exchange: &mut impl Exchange<'r>,
    target: &AttemptTarget,
    slot: &mut Option<Box<Waiter>>,
) -> Result<Choice, Reason> {
    let mut waiter =
        match slot.take().map_or_else(|| join_queue(dispatcher, exchange, target), Arrival::Waiting) {
            Arrival::Waiting(waiter) => waiter,
            Arrival::Place(place) => {
                exchange.request().place.set(Some(place));
                return Ok(Ok(target.clone()));
            }
        };
    let waited = waiter.wait(&mut exchange.request().progress).await;
    let turn = waited.map_err(|reason| fail_in_queue(exchange, target, reason))?;
    let stays_in_pool = exchange.confirm_pool().map_err(|reason| fail_in_queue(exchange, target, reason))?;
    if !stays_in_pool {
        drop(turn);
        drop(waiter);
        follow_move(dispatcher, exchange).await.inspect_err(|reason| log_failure(exchange, *reason))?;
        return Ok(choose_again(dispatcher, exchange.request()));
    }

    let request = exchange.request();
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

fn join_queue<'r>(
    dispatcher: &Dispatcher,
    exchange: &mut impl Exchange<'r>,
    target: &AttemptTarget,
) -> Arrival {
    exchange.begin_wait(Wait::Queue(&target.node));
    let client_delay_end = exchange.upload().client_delay_until();
    exchange.request().extend_deadline(client_delay_end);
    let has_new_key = exchange.has_new_key();
    queue::arrive(dispatcher, exchange.request(), &target.node, has_new_key)
}

/// The error names the backend, although that has had no attempt.
fn fail_in_queue<'r>(exchange: &mut impl Exchange<'r>, target: &AttemptTarget, reason: Reason) -> Reason {
    exchange.request().progress.node = Some(Rc::clone(&target.node));
    log_failure(exchange, reason);
    reason
}

/// Follows a key that has left its pool during a wait. The request keeps the time that it has left.
async fn follow_move<'r>(dispatcher: &Dispatcher, exchange: &mut impl Exchange<'r>) -> Result<(), Reason> {
    let time_left = exchange.request().time_left();
    exchange.change_pool(PoolChange::AwaitMove, Reason::Superseded).await?;
    exchange.request().limit_time_left(time_left);
    exchange.request().open(dispatcher)
}

/// Records an outcome, and takes the next step.
async fn take_step<'r>(
    dispatcher: &Dispatcher,
    exchange: &mut impl Exchange<'r>,
    choice: &Choice,
    outcome: AttemptOutcome,
) -> Result<Step, Reason> {
    let target = choice.as_ref().ok();
    let can_repeat = exchange.upload().can_repeat();
    let client_delay_end = exchange.upload().client_delay_until();
    let request = exchange.request();
    request.extend_deadline(client_delay_end);
    request.progress.has_waited = true;
    if let Some(target) = target {
        request.mark_tried(target, outcome);
    }
    let mut facts = request.retry_facts(dispatcher, target, can_repeat);
    facts.verdict = choice.as_ref().err().copied();
    exchange.complete_facts(&mut facts);
    let mut step = next_step(outcome, &facts);
    if let Some(target) = target
        && !matches!(step, Step::Resend(_))
    {
        record::record_end_of_resends(dispatcher, exchange.request(), target, outcome, can_repeat);
        // A response keeps its place, because the client may still get it.
        if outcome != AttemptOutcome::Answered {
            exchange.request().place.set(None);
        }
    }
    while prepare(dispatcher, exchange, (target, outcome), step, &mut facts).await? == Preparation::Refused {
        facts.time_left = exchange.request().time_left();
        step = next_step(outcome, &facts);
    }
    exchange.request().reset_tried(step);
    Ok(step)
}

/// Does what a step needs before the next attempt.
async fn prepare<'r>(
    dispatcher: &Dispatcher,
    exchange: &mut impl Exchange<'r>,
    (target, outcome): (Option<&AttemptTarget>, AttemptOutcome),
    step: Step,
    facts: &mut RetryFacts,
) -> Result<Preparation, Reason> {
    debug_log::step(exchange.request_id(), Some(outcome), step);
    let random = dispatcher.random_word();
    let mut pause = Duration::ZERO;
    let request = exchange.request();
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
            exchange.withhold_response();
            if facts.is_at_session || !facts.pool.others_left {
                pause = retry_pause(random);
            }
        }
        Step::Follow(_) => pause = follow_pause(request.misdirected_count, random),
        Step::Hold(cause) => {
            exchange.begin_wait(Wait::Hold(cause));
            let bytes = exchange.upload().held_bytes();
            if let Err(reason) = hold_request(dispatcher, exchange.request(), bytes, target, cause).await {
                facts.verdict = Some(Verdict::Fail(reason));
                return Ok(Preparation::Refused);
            }
        }
        Step::AwaitRedial(_) => request.awaits_redial.set(true),
        Step::AwaitOwner(cause) => {
            exchange.begin_wait(Wait::Hold(cause));
            let bytes = exchange.upload().held_bytes();
            if let Err(reason) = await_owner(dispatcher, exchange.request(), bytes).await {
                facts.verdict = Some(Verdict::Fail(reason));
                facts.may_await_owner = false;
                return Ok(Preparation::Refused);
            }
        }
        Step::ChangePool(change, cause) => {
            let has_new_pool = exchange.change_pool(change, cause).await?;
            if !has_new_pool {
                facts.has_directory = false;
                return Ok(Preparation::Refused);
            }
            exchange.request().open(dispatcher)?;
        }
        Step::UndoSpread => exchange.undo_spread(),
    }
    if !pause.is_zero() {
        exchange.begin_wait(Wait::Backoff);
        sleep(pause.min(facts.time_left)).await;
    }
    Ok(Preparation::Done)
}

#[cold]
fn log_choice<'r>(exchange: &mut impl Exchange<'r>, choice: &Choice) {
    let request_id = exchange.request_id().to_owned();
    debug_log::choice(&request_id, &exchange.request().progress, choice);
}

/// Logs an end that has needed no [`next_step()`].
#[inline(always)]
fn log_end<'r>(exchange: &impl Exchange<'r>, end: Result<(), Reason>) -> Result<(), Reason> {
    if debug_log::is_enabled() {
        debug_log::step(exchange.request_id(), None, end.map_or_else(Step::Fail, |()| Step::Respond));
    }
    end
}

fn log_failure<'r>(exchange: &impl Exchange<'r>, reason: Reason) {
    debug_log::step(exchange.request_id(), None, Step::Fail(reason));
}
