//! Requests whose pool is not known yet, or turns out to be another one.

use ringway_dispatch::hold::HeldRequest;
use ringway_route::Reason;
use ringway_table::DirectoryAnswer;
use ringway_topology::Partition;
use tokio::time::{Instant, timeout_at};

use super::worker::{KeyDetails, LimitsByKey, NoPool, PendingPool, pool_of_answer};
use crate::exchange::Exchange;
use crate::router_core::RouterCore;

/// In the room for held requests, rows count under numbers from here on, and questions to directories under the number
/// before. Partitions have lower numbers, and pools higher ones.
const FIRST_ROW_SHARE: u32 = 1 << 30;

/// The key of a request that must be looked up again.
pub(crate) struct TableKey {
    pub(crate) key: Box<[u8]>,
    /// The request has no pool yet. Otherwise a directory has named its pool.
    pub(crate) is_waiting: bool,
}

/// Holds a request until its row is no longer on hold, or the directory has answered. Then gives it its pool.
///
/// *Errors*: the reason for the client.
#[cold]
pub(crate) async fn wait_for_pool<'r>(
    core: &'r RouterCore,
    exchange: &mut Exchange<'r>,
) -> Result<(), Reason> {
    let (Some(route), Some(table_key)) = (exchange.facts.route, exchange.facts.table_key.take()) else {
        return Err(Reason::Internal);
    };
    let by_key = core.limits[route].by_key.as_ref().ok_or(Reason::Internal)?;
    let TableKey { key, .. } = *table_key;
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
            if pending.wait(held.until).await {
                continue;
            }
        }
        return Err(exchange.facts.refuse(&problem, &core.options.routes[route], &key));
    }
}

/// A server has answered 421 although a directory named its pool. Asks the directory again, and gives the request the new
/// pool. `false`: there is no other pool, or the request cannot be repeated.
#[cold]
pub(crate) async fn find_new_pool<'r>(core: &'r RouterCore, exchange: &mut Exchange<'r>) -> bool {
    let Some((by_key, table_key)) = by_key(core, exchange).zip(exchange.facts.table_key.take()) else {
        return false;
    };
    let (Some(directory), Some(old)) = (by_key.directory(&core.tables), &exchange.routed.pool.name) else {
        return false;
    };
    // Later requests need the answer, also if this one cannot be repeated.
    let answer = directory.answer_again(&table_key.key, old).await;
    let position = pool_of_answer(&answer, &core.dispatcher.pools).ok().flatten();
    let limits = position.filter(|position| *position != exchange.limits.pool).map(|at| &by_key.limits[at]);
    let Some(limits) = limits.filter(|_| exchange.request_body.replayable()) else { return false };
    exchange.routed.progress.repeat_cause = Some(Reason::Misdirected);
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
                let changed = timeout_at(until, version.wait_for(|version| version != seen)).await.is_ok();
                changed && Instant::now() < until
            }
            Self::Answer(directory, pending) => {
                pending.clone().wait(directory.timeout()).await != DirectoryAnswer::Failed
            }
        }
    }
}
