//! Requests whose pool is not known yet, or turns out to be another one.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use http::StatusCode;
use ringway_choice::{Delivery, Reason};
use ringway_dispatch::hold::HeldRequest;
use ringway_http::random::ordered;
use ringway_http::upstream::LOSS_DELAY;
use ringway_table::DirectoryAnswer;
use ringway_topology::Partition;
use tokio::time::{Instant, Sleep, sleep, timeout_at};

use super::worker::{KeyDetails, LimitsByKey, NoPool, PendingPool, pool_of_answer};
use crate::debug_log::Wait;
use crate::exchange::{Exchange, TableKey, is_node_failure};
use crate::limits::UNLIMITED;
use crate::router_core::RouterCore;
use crate::trace;

/// In the room for held requests, rows count under numbers from here on, and questions to directories under the number
/// before. Partitions have lower numbers, and pools higher ones.
const FIRST_ROW_SHARE: u32 = 1 << 30;

/// How long a move waits for the response to a read. Then the read is held, and sent again.
const READ_GRACE: Duration = Duration::from_millis(250);

/// Holds a request until its row is no longer on hold, or the directory has answered. Then gives it its pool.
///
/// *Errors*: the reason for the client.
#[cold]
pub(crate) async fn wait_for_pool<'r>(
    core: &'r RouterCore,
    exchange: &mut Exchange<'r>,
) -> Result<(), Reason> {
    // A read that a move has interrupted is still open.
    let of_open = exchange.facts.open_request.take().map(|open| open.key());
    let key = of_open.or(exchange.facts.table_key.take().map(|it| it.key));
    let (route, key) = exchange.facts.route.zip(key).ok_or(Reason::Internal)?;
    let by_key = core.limits[route].by_key.as_ref().ok_or(Reason::Internal)?;
    exchange.routed.progress.partition = None;
    let mut held: Option<HeldRequest> = None;
    loop {
        let (mut details, open) = (KeyDetails::default(), &mut exchange.facts.open_request);
        let problem = match by_key.of_key(&key, (&core.tables, &core.dispatcher.pools), open, &mut details) {
            Ok(limits) => {
                exchange.change_pool(core, limits, details.main_name.as_deref().unwrap_or(&key));
                let table_key = TableKey { key, is_waiting: false };
                exchange.facts.table_key = details.is_from_directory.then(|| Box::new(table_key));
                return Ok(());
            }
            Err(problem) => problem,
        };
        // A move does not wait for the requests that it holds.
        *open = None;
        if let NoPool::Pending(pending) = &problem {
            let held = match held.take() {
                Some(entered) => held.insert(entered),
                None => held.insert(HeldRequest::enter(&core.dispatcher, pending.share(), 0)?),
            };
            exchange.routed.progress.held_since = Some(held.since);
            // A lookup is no wait unless it is slow, like a dial.
            exchange.routed.progress.has_waited |= matches!(pending, PendingPool::Row(..));
            let wait = if matches!(pending, PendingPool::Row(..)) { Wait::Move } else { Wait::Lookup };
            trace::begin_wait(exchange, wait);
            // A close behind an unread body wakes no task.
            let writer = exchange.writer.as_ref().filter(|_| matches!(pending, PendingPool::Row(..)));
            let look_at = Instant::now() + writer.map_or(UNLIMITED, |_| LOSS_DELAY);
            let until = exchange.routed.client_deadline.map_or(look_at, |deadline| deadline.min(look_at));
            match timeout_at(until, pending.wait(held.until)).await {
                Err(_) if until < look_at => return Err(Reason::Deadline),
                Err(_) if writer.is_some_and(|it| it.has_closed()) => return Err(Reason::ClientClosed),
                Ok(true) | Err(_) => continue,
                Ok(false) => {}
            }
        }
        return Err(exchange.facts.refuse(&problem, &core.options.routes[route], &key));
    }
}

/// Whether the row of an unsent request is on hold or names another pool. The request then needs [`wait_for_pool`].
pub(crate) fn leave_if_moved(core: &RouterCore, exchange: &mut Exchange<'_>) -> bool {
    let is_unsent = exchange.routed.progress.delivery == Delivery::NotSent;
    let Some(by_key) = by_key(core, exchange).filter(|_| is_unsent) else { return false };
    let kept =
        exchange.facts.other_server.as_ref().map(|state| state.key.clone()).filter(|key| !key.is_empty());
    let Some(key) = kept.or_else(|| exchange.key(&core.options.routes)) else { return false };
    let has_moved = match by_key.of_key(
        &key,
        (&core.tables, &core.dispatcher.pools),
        &mut None,
        &mut KeyDetails::default(),
    ) {
        Ok(limits) => limits.pool != exchange.limits.pool,
        Err(problem) => matches!(problem, NoPool::Pending(PendingPool::Row(..))),
    };
    if has_moved {
        exchange.facts.table_key = Some(Box::new(TableKey { key, is_waiting: true }));
    }
    has_moved
}

/// Ready when a move has waited long enough for this read, which may be a long poll. `grace` is kept between the calls.
#[inline]
pub(crate) fn poll_interruption(
    core: &RouterCore,
    exchange: &Exchange<'_>,
    grace: &mut Option<Pin<Box<Sleep>>>,
    cx: &mut Context<'_>,
) -> Poll<()> {
    match &exchange.facts.open_request {
        Some(open) if exchange.routed.is_safe() && open.poll_held(cx).is_ready() => {
            poll_grace(core, exchange, &open.key(), grace, cx)
        }
        _ => Poll::Pending,
    }
}

#[cold]
fn poll_grace(
    core: &RouterCore,
    exchange: &Exchange<'_>,
    key: &[u8],
    grace: &mut Option<Pin<Box<Sleep>>>,
    cx: &mut Context<'_>,
) -> Poll<()> {
    let grace = grace.get_or_insert_with(|| Box::pin(sleep(READ_GRACE)));
    while grace.as_mut().poll(cx).is_ready() {
        // The move may have been cancelled, and a table that closes waits for its requests, too.
        let found = by_key(core, exchange).map(|by_key| {
            by_key.of_key(key, (&core.tables, &core.dispatcher.pools), &mut None, &mut KeyDetails::default())
        });
        if matches!(found, Some(Err(NoPool::Pending(PendingPool::Row(..)))))
            && exchange.request_body.replayable()
        {
            return Poll::Ready(());
        }
        grace.as_mut().reset(Instant::now() + READ_GRACE);
    }
    Poll::Pending
}

/// Makes the directory look the key up again if its pool fails, because a dead pool cannot respond with 421. `result`: the
/// status of the response, or why there is none.
#[inline(never)]
pub(crate) fn doubt_failing_pool(
    core: &RouterCore,
    exchange: &Exchange<'_>,
    result: Result<Option<StatusCode>, Reason>,
) {
    if result.map_or_else(|reason| reason.status() >= 500, |status| status.is_some_and(is_node_failure))
        && let Some((by_key, table_key)) = by_key(core, exchange).zip(exchange.facts.table_key.as_ref())
        && let Some(directory) = by_key.directory(&core.tables, &table_key.key)
    {
        directory.doubt(&table_key.key);
    }
}

/// Waits for the directory's new answer, and gives the request the new pool. `false`: there is no other pool, or the request
/// cannot be repeated.
#[cold]
pub(crate) async fn find_new_pool<'r>(
    core: &'r RouterCore,
    exchange: &mut Exchange<'r>,
    cause: Reason,
) -> bool {
    let Some((by_key, table_key)) = by_key(core, exchange).zip(exchange.facts.table_key.take()) else {
        return false;
    };
    let (Some(directory), Some(old)) =
        (by_key.directory(&core.tables, &table_key.key), &exchange.routed.pool.name)
    else {
        return false;
    };
    trace::begin_wait(exchange, Wait::Lookup);
    let answer = if cause == Reason::Misdirected {
        directory.answer_again(&table_key.key, old).await
    } else {
        directory.doubt(&table_key.key);
        directory.newest_answer(&table_key.key).await
    };
    let position = pool_of_answer(&answer, &core.dispatcher.pools).ok().flatten();
    let limits = position.filter(|position| *position != exchange.limits.pool).map(|at| &by_key.limits[at]);
    let Some(limits) = limits.filter(|_| exchange.request_body.replayable()) else { return false };
    exchange.change_pool(core, limits, &table_key.key);
    true
}

fn by_key<'r>(core: &'r RouterCore, exchange: &Exchange<'_>) -> Option<&'r LimitsByKey> {
    core.limits.get(exchange.facts.route?)?.by_key.as_deref()
}

impl PendingPool {
    fn share(&self) -> Partition {
        match self {
            Self::Row(.., row_hash) => Partition(FIRST_ROW_SHARE + *row_hash as u32 % FIRST_ROW_SHARE),
            Self::Answer(..) => Partition(FIRST_ROW_SHARE - 1),
        }
    }

    /// Waits until another lookup is worthwhile. `false`: the time is over, or the directory has failed.
    async fn wait(&self, until: Instant) -> bool {
        match self {
            Self::Row(source, seen, _) => {
                let mut version = source.0.version.subscribe();
                let changed =
                    timeout_at(until, ordered(version.wait_for(|version| version != seen))).await.is_ok();
                changed && Instant::now() < until
            }
            Self::Answer(directory, pending) => {
                pending.clone().wait(directory.timeout()).await != DirectoryAnswer::Failed
            }
        }
    }
}
