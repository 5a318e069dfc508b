//! The path of a request from node to node: [`dispatch`] has all branching, whatever the protocol.

use std::future::poll_fn;
use std::ops::ControlFlow;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use ringway_net::random::ordered;
use ringway_net::{held, out_of_line};
use ringway_route::{AttemptOutcome, HealthView, Reason, TriedOwners, Verdict, VerdictContext, verdict};
use ringway_topology::{Health, Map, Partition};
use tokio::time::Instant;

use crate::choose::{AttemptTarget, choose};
use crate::dispatcher::Dispatcher;
use crate::hold::hold_request;
use crate::pool::Pool;
use crate::request::RoutedRequest;
use crate::{detour, release};

/// Maximum number of attempts of one request: a last limit that depends on no setting. Attempts without a pause are
/// bounded by the retries and [`verdict::MISDIRECTED_REPEATS_MAX`], attempts after a hold by the hold's time.
const ATTEMPTS_MAX: u32 = 10_000;
/// The server of a session or room gets this many times `upstream.connect_timeout`. One that pauses completes no handshake.
const SESSION_CONNECTS_MAX: u32 = 5;
/// Longer than the time for which a node's pool fails at once after a failed connection.
const SESSION_CONNECT_PAUSE: Duration = Duration::from_millis(300);

/// How long an attempt waits for a response before it watches the map for a reason to give up. Most responses arrive
/// much earlier, so the map need not be watched for them. A takeover takes much longer.
pub const MAP_WATCH_DELAY: Duration = Duration::from_millis(25);
/// The same without claims, where it takes seconds until a node counts as dead. A timer that is always near costs a
/// worker at low load 3 to 6 % more CPU time.
pub const HEALTH_WATCH_DELAY: Duration = Duration::from_millis(500);

/// A stopped server has this long to finish a read, before the next owner gets it. Health checks need about as long.
const STOPPED_SERVER_PATIENCE: Duration = Duration::from_secs(5);

/// Pause between two checks whether the node of an attempt can still be reached.
const REACH_CHECK_PAUSE: Duration = Duration::from_secs(1);

/// A request that is sent to nodes by its protocol.
pub trait Exchange<'r> {
    /// The state of the request that all protocols share.
    fn request(&mut self) -> &mut RoutedRequest<'r>;

    /// The part of the client's request that a further attempt would send.
    fn upload(&self) -> impl Upload;

    /// Sends the request to a node, and reports how that went ([`record`](crate::record)).
    ///
    /// `Break`: the request has ended, with a response that the protocol keeps, or with an error. `Continue`: the
    /// outcome decides what happens next.
    fn attempt(
        &mut self,
        target: &AttemptTarget,
    ) -> impl Future<Output = ControlFlow<Result<(), Reason>, AttemptOutcome>>;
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

/// Sends a request to one owner after another until a verdict ends it.
///
/// # Errors
/// Why the client gets no response of a node.
#[expect(clippy::manual_async_fn, reason = "an `async fn` stores its arguments twice, as passed and as used")]
pub fn dispatch<'r>(
    dispatcher: &Dispatcher,
    exchange: &mut impl Exchange<'r>,
) -> impl Future<Output = Result<(), Reason>> {
    async move {
        for _ in 0..ATTEMPTS_MAX {
            if exchange.request().progress.attempts > 0 && !exchange.request().is_safe() {
                out_of_line(held::before_retry()).await;
            }
            let (verdict, target) = match choose(dispatcher, exchange.request()) {
                Ok(target) if release::needs_turn(exchange.request()) => {
                    let turn = release::wait_for_turn(exchange.request(), target.node.addr);
                    out_of_line(held::during(turn)).await;
                    continue;
                }
                Ok(mut target) => match exchange.attempt(&target).await {
                    ControlFlow::Break(end) => return end,
                    ControlFlow::Continue(AttemptOutcome::NotSent(Reason::UpstreamConnectTimeout))
                        if exchange.request().is_at_session
                            && exchange.request().progress.attempts < SESSION_CONNECTS_MAX =>
                    {
                        tokio::time::sleep(SESSION_CONNECT_PAUSE).await;
                        continue;
                    }
                    ControlFlow::Continue(outcome) => {
                        let can_repeat = exchange.upload().can_repeat();
                        let request = exchange.request();
                        detour::record_failure(dispatcher, request, &target, outcome, can_repeat);
                        if request.pool.is_plain {
                            target.others_left = request.leave_server(dispatcher);
                        }
                        (judge(request, &target, outcome, can_repeat), Some(target))
                    }
                },
                Err(verdict) => (verdict, None),
            };
            let request = exchange.request();
            match verdict {
                Verdict::Return => return Ok(()),
                Verdict::Follow { cause } => {
                    // The partition has new owners, so the positions of the owners tried so far mean nothing.
                    request.tried = TriedOwners::default();
                    request.progress.repeat_cause = Some(cause);
                    let count = request.misdirected_count;
                    if count > 1 {
                        tokio::time::sleep(verdict::follow_pause(count, dispatcher.random_word())).await;
                    }
                }
                Verdict::TryNext { cause, from_budget: false } => request.progress.repeat_cause = Some(cause),
                Verdict::TryNext { cause, from_budget: true } => {
                    let is_last = target.is_some_and(|target| !target.others_left);
                    if is_last && request.has_other_pool && !request.is_at_session {
                        return Err(cause);
                    }
                    if !dispatcher.withdraw_retry(request.pool) {
                        request.progress.is_retry_denied = true;
                        return Err(cause);
                    }
                    request.retries += 1;
                    request.progress.repeat_cause = Some(cause);
                    if request.is_at_session {
                        request.failed_servers.pop();
                    }
                    if request.is_at_session || is_last {
                        // The retry goes to the same node. If the node's process is dying, it is gone after the pause and
                        // refuses the connection.
                        tokio::time::sleep(verdict::retry_pause(dispatcher.random_word())).await;
                    }
                }
                Verdict::Hold { cause } => {
                    request.progress.repeat_cause = Some(cause);
                    let bytes = exchange.upload().held_bytes();
                    let hold = hold_request(dispatcher, exchange.request(), bytes, target.as_ref(), cause);
                    out_of_line(held::during(hold)).await?;
                }
                Verdict::Fail(reason) => return Err(reason),
            }
        }
        Err(Reason::HoldExpired)
    }
}

/// The verdict on an attempt that brought no response for the client.
#[cold]
fn judge(
    request: &mut RoutedRequest<'_>,
    target: &AttemptTarget,
    outcome: AttemptOutcome,
    can_repeat: bool,
) -> Verdict {
    let pool = request.pool;
    let owner =
        pool.with_map(|map| map.node_by_id(&target.node.id).map_or(Health::Left, |(_, node)| node.health));
    let context = VerdictContext {
        safe: request.is_safe(),
        replayable: can_repeat,
        // Every write carries an id, and nodes that keep to the node contract remember it.
        request_id: target.claimed && !request.is_safe(),
        claimed: target.claimed,
        plain: pool.is_plain,
        owner,
        others_left: target.others_left,
        map_changed: is_target_outdated(request, target),
        retries: request.retries,
        retries_max: pool.retries_max,
        misdirected: request.misdirected_count,
    };
    let verdict = verdict::verdict(outcome, &context);
    if matches!(verdict, Verdict::Fail(_)) && !can_repeat {
        // Whether the request would have continued if its body were still buffered.
        let repeatable_verdict = verdict::verdict(outcome, &VerdictContext { replayable: true, ..context });
        request.progress.is_body_unavailable = !matches!(repeatable_verdict, Verdict::Fail(_));
    }
    verdict
}

/// Whether the partition has got a newer claim, or the owner a new address, since the target was chosen.
#[cold]
#[must_use]
pub fn is_target_outdated(request: &RoutedRequest<'_>, target: &AttemptTarget) -> bool {
    request.pool.with_map_and_health(|map, stamp, _| {
        if stamp == target.map_stamp {
            return false;
        }
        let epoch = map.epoch(request.partition);
        if epoch != target.epoch {
            // If the map's epoch is lower, the target's claim came with a refusal, and the map does not have that claim
            // yet.
            return epoch > target.epoch;
        }
        if target.is_detour {
            return false;
        }
        let row = map.owners(request.partition);
        let owner = row.as_slice().get(usize::from(target.position)).and_then(|index| map.node(*index));
        owner.is_none_or(|owner| owner.id != target.node.id || owner.data != target.node.addr)
    })
}

/// Waits until an attempt ends, its time is over, the request's deadline is over, the map shows that another owner is
/// the better choice, or the node cannot be reached any more.
///
/// # Errors
/// [`Reason::Deadline`]; [`Reason::UpstreamTimeout`] if only the attempt's time is over or the node cannot be reached;
/// [`Reason::Superseded`] if the partition has a newer claim.
#[expect(clippy::manual_async_fn, reason = "an `async fn` stores its arguments twice, as passed and as used")]
pub fn within_limits<T>(
    dispatcher: &Dispatcher,
    request: &RoutedRequest<'_>,
    target: &AttemptTarget,
    upload: &impl Upload,
    mut attempt: Pin<&mut impl Future<Output = T>>,
) -> impl Future<Output = Result<T, Reason>> {
    async move {
        let attempt_started = request.progress.attempt_started;
        let mut attempt_end = attempt_started + request.limits.attempt;
        // Most attempts end before the delay and never watch the map.
        let is_watched = target.claimed || (request.is_safe() && target.others_left);
        let mut watch_map_at = is_watched.then(|| attempt_started + watch_delay(request, target));
        loop {
            let limit = request.deadline().min(attempt_end);
            if !is_watched || watch_map_at.is_some() {
                let until = watch_map_at.map_or(limit, |watch_map_at| watch_map_at.min(limit));
                let mut timer = dispatcher.timers.set(until);
                let outcome = poll_fn(|cx| match attempt.as_mut().poll(cx) {
                    Poll::Ready(outcome) => Poll::Ready(Some(outcome)),
                    Poll::Pending => timer.poll(cx).map(|()| None),
                });
                if let Some(outcome) = outcome.await {
                    return Ok(outcome);
                }
                if watch_map_at.take().is_some() {
                    continue;
                }
            } else {
                let mut give_up = out_of_line(async {
                    tokio::select! {
                        biased;
                        reason = wait_until_superseded(request.pool, request.partition, target, upload) => Err(reason),
                        () = wait_until_out_of_reach(dispatcher, request, target, upload), if target.claimed => {
                            Err(Reason::UpstreamTimeout)
                        }
                        () = tokio::time::sleep_until(limit) => Ok(None),
                    }
                });
                let result = poll_fn(|cx| match attempt.as_mut().poll(cx) {
                    Poll::Ready(outcome) => Poll::Ready(Ok(Some(outcome))),
                    Poll::Pending => give_up.as_mut().poll(cx),
                });
                if let Some(outcome) = result.await? {
                    return Ok(outcome);
                }
            }
            // While the client is still sending, the node's time to respond has not begun.
            if let Some(client_delay_end) = upload.client_delay_until() {
                request.extend_deadline(client_delay_end);
                attempt_end = attempt_end.max(client_delay_end + request.limits.attempt);
            }
            let deadline = request.deadline();
            if deadline.min(attempt_end) <= limit {
                let is_request_deadline = deadline <= attempt_end;
                return Err(if is_request_deadline { Reason::Deadline } else { Reason::UpstreamTimeout });
            }
        }
    }
}

/// How long an attempt waits before it watches the map. Calls on shared connections often have short deadlines of their own.
#[inline]
fn watch_delay(request: &RoutedRequest<'_>, target: &AttemptTarget) -> Duration {
    let has_time = request.limits.total >= 10 * HEALTH_WATCH_DELAY && !target.node.pool.is_multiplexed();
    if has_time && !target.claimed { HEALTH_WATCH_DELAY } else { MAP_WATCH_DELAY }
}

/// Waits until another owner is the better choice and the request can be sent again. The target may be stopped or cut
/// off: then it neither responds nor closes the connection.
///
/// Returns [`Reason::Superseded`] if the partition has a newer claim. In `derived` ownership it returns
/// [`Reason::UpstreamTimeout`] if the target is dead, or has stopped a while ago.
async fn wait_until_superseded(
    pool: &Pool,
    partition: Partition,
    target: &AttemptTarget,
    upload: &impl Upload,
) -> Reason {
    let reason = if target.claimed { Reason::Superseded } else { Reason::UpstreamTimeout };
    let is_lost = |map: &Map, health| match target.claimed {
        true => map.epoch(partition) > target.epoch,
        false => {
            let node = map.node_by_id(&target.node.id).map(|(_, node)| node.health);
            node == Some(Health::Dead) && health == HealthView::Trusted
        }
    };
    let has_stopped = || {
        let health = pool.with_map(|map| map.node_by_id(&target.node.id).map(|(_, node)| node.health));
        pool.is_plain && health == Some(Health::Left)
    };
    let mut map_changes = pool.map_changes.clone();
    // Must come before the map is read. Otherwise a change in between would be missed.
    map_changes.mark_unchanged();
    while !(pool.with_map_and_health(|map, _, health| is_lost(map, health)) && upload.can_repeat()) {
        if has_stopped() {
            tokio::time::sleep(STOPPED_SERVER_PATIENCE).await;
            if has_stopped() && upload.can_repeat() {
                break;
            }
        } else if ordered(map_changes.changed()).await.is_err() {
            // The publisher of maps has ended, so only the timers can end the wait.
            std::future::pending::<()>().await;
        }
    }
    reason
}

/// Waits until the target cannot be reached any more, and the request can be sent again. The path to the target may be
/// broken: then a connection that was open before stays silent, and new connections fail or lose large packets.
async fn wait_until_out_of_reach(
    dispatcher: &Dispatcher,
    request: &RoutedRequest<'_>,
    target: &AttemptTarget,
    upload: &impl Upload,
) {
    let is_out_of_reach =
        || target.node.is_out_of_reach(|| dispatcher.now()) || detour::is_due(request, target, upload);
    while !(is_out_of_reach() && upload.can_repeat()) {
        tokio::time::sleep(REACH_CHECK_PAUSE).await;
    }
}
