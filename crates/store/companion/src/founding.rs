//! A founder's work before its pool has claims: it *surveys* its store for stray values, whose keys belong to other founders.
//! The first founder makes the claims when no founder has a stray. No client reaches a store until then.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use futures_util::{TryStreamExt as _, stream};
use ringway_control::stores::StorePool;
use ringway_control::{ClusterView, Founding};
use ringway_store_moves::{self as moves, Ledger, Problem};
use ringway_stores::{Listing, StoreError, StorePath};
use ringway_topology::{Partition, StoreId};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::listings::{Selection, select};
use crate::options::StrayAction;
use crate::shared::{Event, Shared, Survey};
use crate::tasks::{self, failed};
use crate::wire::{Message, Reply};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Pause after another founder was not ready for strays.
const BUSY_PAUSE: Duration = Duration::from_secs(1);

/// Returns when the pool is founded, by this companion or by another one.
pub(crate) async fn found(shared: &Shared, views: watch::Receiver<Arc<ClusterView>>, nonce: u64) {
    let options = &shared.options;
    let mut surveyed = None;
    while shared.founding.get().is_none() {
        sleep(POLL_INTERVAL).await;
        let view = Arc::clone(&views.borrow());
        let pool = StorePool::named(view.servers.as_deref().unwrap_or_default(), &options.pool);
        if pool.founding().is_some() {
            continue;
        }
        if let Err(problem) = pool.check_founders(&options.founders, &shared.rules.terms()) {
            shared.state().survey.problem = Some(problem);
            continue;
        }
        let placement = pool.placement();
        if surveyed != Some(placement) {
            surveyed = None;
            if survey(shared, placement, &pool.desired()).await {
                surveyed = Some(placement);
            }
            continue;
        }
        shared.state().survey.problem = None;
        if pool.is_founded_by(&options.name) {
            let seconds = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
            let founding = Founding(u128::from(seconds.max(1)) << 64 | u128::from(nonce));
            let claims = Ledger::founded(&pool.desired()).claims.into_iter().collect();
            return shared.send(Event::Founded(founding, claims));
        }
    }
}

/// Returns whether the store has no stray. Otherwise it returns when the next survey is due.
async fn survey(shared: &Shared, placement: u64, owners: &[StoreId]) -> bool {
    shared.state().survey.placement = Some(placement);
    shared.state().survey.is_complete = false;
    let result = clear_strays(shared, placement, owners).await;
    let times = moves::Options::default();
    let (problem, pause) = match result {
        Ok(()) => (None, Duration::ZERO),
        Err(Problem::Busy) => {
            (Some("the other founders are not ready for stray values".to_owned()), BUSY_PAUSE)
        }
        // A request without a response must not be applied after the founding.
        Err(problem) if shared.options.strays.is_some() => (Some(problem.to_string()), times.late_write_time),
        Err(problem) => (Some(problem.to_string()), times.stray_pause),
    };
    let is_complete = problem.is_none();
    shared.state().survey = Survey { placement: Some(placement), is_complete, problem };
    sleep(pause).await;
    is_complete
}

async fn clear_strays(shared: &Shared, placement: u64, owners: &[StoreId]) -> Result<(), Problem> {
    let mut strays = list_strays(shared, owners).await?;
    if strays.count == 0 {
        return Ok(());
    }
    let Some(action) = shared.options.strays else {
        return Err(failed(format!(
            "the store has stray paths, whose keys belong to other founders: {}, such as {}; start its companion with \
             `--strays move`, or with `--strays delete` if they are outdated",
            strays.count,
            first_of(&mut strays.paths).await?
        )));
    };
    tracing::info!(count = strays.count, ?action, "the store has stray paths");
    shared.state().survey.problem = Some(format!("the store is clearing {} stray paths", strays.count));
    let paths = stream::try_unfold(strays.paths, |mut paths| async {
        Ok(paths.next().await.map_err(failed)?.map(|path| (path, paths)))
    });
    let kept_count = &AtomicU64::new(0);
    let clear = |path: StorePath| async move {
        if action == StrayAction::Move && !adopt(shared, placement, owners, &path).await? {
            kept_count.fetch_add(1, Ordering::Relaxed);
            return Ok(());
        }
        match tasks::delete(shared, path.as_bytes()).await {
            // The next listing decides about a container that still has a value.
            Ok(()) | Err(StoreError::NotEmpty(_)) => Ok(()),
            Err(error) => Err(failed(error)),
        }
    };
    paths.try_for_each_concurrent(moves::Options::default().concurrency_max, clear).await?;
    let mut left = list_strays(shared, owners).await?;
    if left.count == 0 {
        return Ok(());
    }
    let first = first_of(&mut left.paths).await?;
    // A deletion may have revealed values that no owner has seen yet.
    if shared.rules.is_container(first.as_bytes()) || kept_count.load(Ordering::Relaxed) < left.value_count {
        return Err(Problem::Busy);
    }
    Err(failed(format!(
        "the store has stray paths at which their owners have other values: {}, such as {first}; compare them, and start \
         its companion with `--strays delete` to keep the owners' values",
        left.value_count
    )))
}

async fn list_strays(shared: &Shared, owners: &[StoreId]) -> Result<Selection, Problem> {
    let all = shared.store.list(&StorePath::root()).await.map_err(failed)?;
    let is_stray = |partition: Partition, _: &StorePath| owners[partition.0 as usize] != shared.me;
    select(shared, all, is_stray).await.map_err(failed)
}

async fn first_of(paths: &mut Listing) -> Result<StorePath, Problem> {
    Ok(paths.next().await.map_err(failed)?.unwrap_or_else(StorePath::root))
}

/// Sends a stray to its owner. Returns whether the owner has the same bytes then.
async fn adopt(
    shared: &Shared,
    placement: u64,
    owners: &[StoreId],
    path: &StorePath,
) -> Result<bool, Problem> {
    let Some((partition, _)) = shared.rules.locate(path.as_bytes()) else { return Ok(false) };
    let Some(mut value) = shared.store.read(path).await.map_err(failed)? else { return Ok(false) };
    let metadata = std::mem::take(&mut value.headers);
    let message = Message::Adopt { placement, path: path.as_bytes().into(), metadata };
    let (reply, sent) = tasks::send(shared, owners[partition.0 as usize], &message, Some(value)).await?;
    Ok(sent.is_some_and(|sent| reply == Reply::Stored(sent)))
}
