//! When an attempt without a response is given up.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

use ringway_choice::{HealthView, Reason};
use ringway_dispatch::Dispatcher;
use ringway_http::out_of_line;
use ringway_http::random::ordered;
use ringway_topology::{Health, Map};

use crate::attempts::choose::AttemptTarget;
use crate::attempts::detour;
use crate::exchange::Exchange;
use crate::request::RoutedRequest;
use crate::router_core::RouterCore;

/// How long an attempt waits for a response before it watches the map for a reason to give up. Most responses arrive
/// much earlier, so the map need not be watched for them. A takeover takes much longer.
pub(crate) const MAP_WATCH_DELAY: Duration = Duration::from_millis(25);
/// The same without claims, where it takes seconds until a node counts as dead. A timer that is always near costs a
/// worker at low load 3 to 6 % more CPU time.
pub(crate) const HEALTH_WATCH_DELAY: Duration = Duration::from_millis(500);

/// A stopped server has this long to finish a read, before the next owner gets it. Health checks need about as long.
const STOPPED_SERVER_PATIENCE: Duration = Duration::from_secs(5);

/// Pause between two checks whether the node of an attempt can still be reached.
const REACH_CHECK_PAUSE: Duration = Duration::from_secs(1);

/// Waits until an attempt ends, its time is over, the request's deadline is over, the map shows that another owner is
/// the better choice, or the node cannot be reached any more.
///
/// # Errors
/// [`Reason::Deadline`]; [`Reason::UpstreamTimeout`] if only the attempt's time is over or the node cannot be reached;
/// [`Reason::Superseded`] if the partition has a newer claim.
#[expect(clippy::manual_async_fn, reason = "an `async fn` stores its arguments twice, as passed and as used")]
pub(crate) fn within_limits<T>(
    core: &RouterCore,
    exchange: &Exchange<'_>,
    target: &AttemptTarget,
    mut attempt: Pin<&mut impl Future<Output = T>>,
) -> impl Future<Output = Result<T, Reason>> {
    async move {
        let request = &exchange.routed;
        let mut attempt_end = request.progress.attempt_started + request.limits.attempt;
        let may_fail_over =
            (target.others_left && request.pool.retries_max > 0) || request.other_pool.is_some();
        let is_watched = target.claimed || (request.is_safe() && may_fail_over);
        let delay = if is_watched { watch_delay(request, target) } else { request.limits.attempt };
        // Most attempts end before this time, and never watch the map.
        let mut until = request.deadline().min(attempt_end).min(request.progress.attempt_started + delay);
        let mut watch: Option<Pin<Box<dyn Future<Output = Reason>>>> = None;
        loop {
            let mut timer = core.timers.set(until);
            let end = poll_fn(|cx| match attempt.as_mut().poll(cx) {
                Poll::Ready(outcome) => Poll::Ready(Some(Ok(outcome))),
                Poll::Pending => match watch.as_mut().map(|watch| watch.as_mut().poll(cx)) {
                    Some(Poll::Ready(reason)) => Poll::Ready(Some(Err(reason))),
                    _ => timer.poll(cx).map(|()| None),
                },
            });
            if let Some(end) = end.await {
                return end;
            }
            // While the client is still sending, the node's time to respond has not begun.
            let client_delay_end = exchange.client_delay_until();
            request.extend_deadline(client_delay_end);
            client_delay_end.inspect(|end| attempt_end = attempt_end.max(*end + request.limits.attempt));
            let deadline = request.deadline();
            if deadline.min(attempt_end) <= until {
                return Err(if deadline <= attempt_end { Reason::Deadline } else { Reason::UpstreamTimeout });
            }
            until = deadline.min(attempt_end);
            let may_give_up = is_watched && !request.has_timed_out_too_often(&core.dispatcher);
            watch = may_give_up.then(|| out_of_line(wait_for_better_way(&core.dispatcher, exchange, target)));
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
    dispatcher: &Dispatcher,
    exchange: &Exchange<'_>,
    target: &AttemptTarget,
) -> Reason {
    let request = &exchange.routed;
    let RoutedRequest { pool, partition, .. } = *request;
    let has_other_pool = request.may_go_on_in_other_pool(dispatcher);
    let reason = if target.claimed { Reason::Superseded } else { Reason::UpstreamTimeout };
    let is_lost = |map: &Map, health| match target.claimed {
        true => map.epoch(partition) > target.epoch,
        false => {
            let node = map.node_by_id(&target.node.id).map(|(_, node)| node.health);
            let has_live_backend = has_other_pool || (target.others_left && health == HealthView::Trusted);
            node == Some(Health::Dead) && has_live_backend
        }
    };
    let has_other_way = has_other_pool || target.others_left;
    let has_stopped = || has_other_way && pool.is_plain && pool.health_of(&target.node) == Some(Health::Left);
    let mut map_changes = pool.map_changes.clone();
    // Must come before the map is read. Otherwise a change in between would be missed.
    map_changes.mark_unchanged();
    while !(pool.with_map_and_health(|map, _, health| is_lost(map, health))
        && exchange.request_body.replayable())
    {
        if has_stopped() {
            tokio::time::sleep(STOPPED_SERVER_PATIENCE).await;
            if has_stopped() && exchange.request_body.replayable() {
                break;
            }
        } else if ordered(map_changes.changed()).await.is_err() {
            // The publisher of maps has ended, so only the timers can end the wait.
            std::future::pending::<()>().await;
        }
    }
    reason
}

/// [`wait_until_superseded`], or until a storage node cannot be reached any more. Its path may be broken: then an open
/// connection stays silent, and new connections fail or lose large packets.
async fn wait_for_better_way(
    dispatcher: &Dispatcher,
    exchange: &Exchange<'_>,
    target: &AttemptTarget,
) -> Reason {
    let mut superseded = pin!(wait_until_superseded(dispatcher, exchange, target));
    if !target.claimed {
        return superseded.await;
    }
    let is_out_of_reach = || {
        target.node.is_out_of_reach(|| dispatcher.now())
            || detour::is_due(dispatcher, &exchange.routed, target, exchange.client_delay_until())
    };
    while !(is_out_of_reach() && exchange.request_body.replayable()) {
        if let Ok(reason) = tokio::time::timeout(REACH_CHECK_PAUSE, &mut superseded).await {
            return reason;
        }
    }
    Reason::UpstreamTimeout
}
