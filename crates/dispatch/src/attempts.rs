//! The only retry loop. [`next_step()`] decides what follows an attempt, and [`dispatch`] carries it out.

use std::ops::ControlFlow;
use std::time::Duration;

use ringway_net::out_of_line;
use ringway_route::verdict::{follow_pause, retry_pause};
use ringway_route::{AttemptOutcome, PoolChange, Reason, RetryFacts, Step, TriedOwners, Verdict, next_step};
use tokio::time::{Instant, sleep};

use crate::hold::hold_request;
use crate::{AttemptTarget, Dispatcher, Node, RoutedRequest, choose, queue, record, release};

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

    /// Reports a wait. It lasts until the next wait or attempt, or until the request ends.
    fn begin_wait(&mut self, _: Wait<'_>) {}

    /// Puts the last response aside, because a further attempt follows.
    fn withhold_response(&mut self) {}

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
                    exchange.begin_wait(Wait::Release(&target.node));
                    out_of_line(release::wait_for_turn(exchange.request(), target.node.addr)).await;
                    choice = choose_again(dispatcher, exchange.request());
                    continue;
                }
                Ok(target)
                    if exchange.request().pool.has_queue && !queue::try_open(exchange.request(), target) =>
                {
                    let next = out_of_line(queue::wait(dispatcher, exchange, target)).await?;
                    choice = next;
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
pub(crate) fn choose_again(
    dispatcher: &Dispatcher,
    request: &mut RoutedRequest<'_>,
) -> Result<AttemptTarget, Verdict> {
    (request.resends, *request.place.get_mut()) = (0, None);
    choose(dispatcher, request)
}

/// Records an outcome, and takes the next step.
async fn take_step<'r>(
    dispatcher: &Dispatcher,
    exchange: &mut impl Exchange<'r>,
    choice: &Result<AttemptTarget, Verdict>,
    outcome: AttemptOutcome,
) -> Result<Step, Reason> {
    let (target, can_repeat) = (choice.as_ref().ok(), exchange.upload().can_repeat());
    let client_delay_end = exchange.upload().client_delay_until();
    let request = exchange.request();
    request.extend_deadline(client_delay_end);
    request.progress.has_waited = true;
    request.leave_server(target, outcome);
    let mut facts = request.retry_facts(dispatcher, target, can_repeat);
    facts.verdict = choice.as_ref().err().copied();
    exchange.complete_facts(&mut facts);
    let mut step = next_step(outcome, &facts);
    if let Some(target) = target.filter(|_| !matches!(step, Step::Resend(_))) {
        record::record_end_of_resends(dispatcher, exchange.request(), target, outcome, can_repeat);
        // A response keeps its place, because the client may still get it.
        exchange.request().place.get_mut().take_if(|_| outcome != AttemptOutcome::Answered);
    }
    while !carry_out(dispatcher, exchange, (target, outcome), step, &mut facts).await? {
        facts.time_left = exchange.request().time_left();
        step = next_step(outcome, &facts);
    }
    Ok(step)
}

/// Prepares the next attempt. `false`: the budget, the hold or the directory has refused the step, and `facts` say so.
async fn carry_out<'r>(
    dispatcher: &Dispatcher,
    exchange: &mut impl Exchange<'r>,
    (target, outcome): (Option<&AttemptTarget>, AttemptOutcome),
    step: Step,
    facts: &mut RetryFacts,
) -> Result<bool, Reason> {
    let (bytes, random, mut pause) =
        (exchange.upload().held_bytes(), dispatcher.random_word(), Duration::ZERO);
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
            request.failed_servers.pop();
            request.begin_resend(outcome);
            pause = after;
        }
        Step::NextOwner(_) if facts.pool.others_left => {}
        Step::NextOwner(_) => pause = retry_pause(random),
        Step::Retry(_) if !dispatcher.withdraw_retry(request.pool) => {
            facts.has_budget = false;
            return Ok(false);
        }
        Step::Retry(_) => {
            request.retries += 1;
            request.failed_servers.pop_if(|_| facts.is_at_session);
            exchange.withhold_response();
            if facts.is_at_session || !facts.pool.others_left {
                pause = retry_pause(random);
            }
        }
        Step::Follow(_) => {
            request.tried = TriedOwners::default();
            pause = follow_pause(request.misdirected_count, random);
        }
        Step::Hold(cause) => {
            exchange.begin_wait(Wait::Hold(cause));
            let end = hold_request(dispatcher, exchange.request(), bytes, target, cause).await;
            facts.verdict = end.err().map(Verdict::Fail);
            return Ok(end.is_ok());
        }
        Step::AwaitRedial(_) => request.await_redial(),
        Step::ChangePool(change, cause) if !exchange.change_pool(change, cause).await? => {
            facts.has_directory = false;
            return Ok(false);
        }
        Step::ChangePool(..) => exchange.request().open(dispatcher)?,
    }
    if !pause.is_zero() {
        exchange.begin_wait(Wait::Backoff);
        sleep(pause.min(facts.time_left)).await;
    }
    Ok(true)
}
