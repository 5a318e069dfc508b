//! Reads on blocking threads: of the latest commit, and of a consistent snapshot in several steps.

use std::future::Future;
use std::sync::Arc;

use redb::ReadTransaction;
use ringway_node::StoreError;

use crate::engine::{Engine, EngineError};
use crate::metrics::StoreMetrics;

/// The maximum number of attempts of a read. An attempt fails if the engine has to be reopened, or if a write
/// replaces the value during the read.
pub(crate) const READ_ATTEMPTS_MAX: usize = 8;

/// A consistent view of what was committed when the snapshot was taken.
///
/// *Cost*: space freed in the store is not reused until the snapshot is dropped.
#[derive(Debug, Clone)]
pub(crate) struct Snapshot {
    engine: Arc<Engine>,
    /// [`Engine::reopen_count`] when the snapshot was taken. After a reopen the snapshot's pages may hold other data.
    reopen_count: u64,
    txn: Arc<ReadTransaction>,
}

impl Snapshot {
    /// Takes a snapshot and runs `read` on it, in one task on a blocking thread.
    pub(crate) async fn take_and_read<T: Send + 'static>(
        engine: Arc<Engine>,
        read: impl FnOnce(&ReadTransaction) -> Result<T, EngineError> + Send + 'static,
    ) -> Result<(Self, T), StoreError> {
        blocking(move || {
            let (reopen_count, txn) = engine.snapshot()?;
            let result = engine.if_not_reopened(reopen_count, || read(&txn))?;
            Ok((Self { engine, reopen_count, txn: Arc::new(txn) }, result))
        })
        .await
    }

    /// Runs `read` on the snapshot, on a blocking thread.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&ReadTransaction) -> Result<T, EngineError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let snapshot = self.clone();
        blocking(move || snapshot.engine.if_not_reopened(snapshot.reopen_count, || read(&snapshot.txn))).await
    }
}

/// Runs `read` on what is committed. If the engine has to be reopened, calls `reopen` with the [`Engine::reopen_count`]
/// from before the failure, and runs `read` again.
pub(crate) async fn read_latest<T: Send + 'static, Reopened: Future<Output = Result<(), StoreError>>>(
    engine: &Arc<Engine>,
    metrics: &StoreMetrics,
    read: impl Fn(&ReadTransaction) -> Result<Result<T, StoreError>, EngineError> + Send + Sync + 'static,
    reopen: impl Fn(u64) -> Reopened,
) -> Result<T, StoreError> {
    let read = Arc::new(read);
    for _ in 0..READ_ATTEMPTS_MAX {
        let life = engine.reopen_count();
        let (engine, read) = (Arc::clone(engine), Arc::clone(&read));
        match catch_panic(move || engine.read(|txn| read(txn))).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => {
                if let StoreError::Corrupt(why) = &error {
                    metrics.corrupt.inc();
                    tracing::error!(why, "a stored value is corrupt and was not served");
                }
                return Err(error);
            }
            Err(EngineError::Stopped | EngineError::Full) => reopen(life).await?,
            Err(EngineError::Closed) => return Err(StoreError::Closed),
            Err(EngineError::Failed(why)) => return Err(StoreError::Failed(why)),
        }
    }
    Err(StoreError::Failed("it stopped again after each reopening".to_owned()))
}

/// Runs `read` on a blocking thread. The engine may panic on damaged pages.
async fn catch_panic<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, EngineError> + Send + 'static,
) -> Result<T, EngineError> {
    let panicked = |_| Err(EngineError::Failed("it panicked on a damaged page".to_owned()));
    tokio::task::spawn_blocking(read).await.unwrap_or_else(panicked)
}

async fn blocking<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, EngineError> + Send + 'static,
) -> Result<T, StoreError> {
    catch_panic(read).await.map_err(|error| match error {
        EngineError::Closed => StoreError::Closed,
        EngineError::Full | EngineError::Stopped => {
            StoreError::Failed("it was reopened while a snapshot was read".to_owned())
        }
        EngineError::Failed(why) => StoreError::Failed(why),
    })
}
