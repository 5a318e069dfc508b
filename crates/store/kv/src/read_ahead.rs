//! Reads a snapshot faster than a slow reader takes its content, so that the snapshot ends soon.
//!
//! The engine does not reuse pages that were freed after the oldest snapshot. If a snapshot
//! lasted as long as a backup over a slow network, the file would grow with every write during that time.
//!
//! For [`SNAPSHOT_AGE_MAX`], a task stays one block ahead of the reader. After that, it puts the rest of the snapshot
//! into a temporary file, and drops the snapshot. If the disk has no space for that, the snapshot stays while it costs
//! little: see [`WAITING_GROWTH_BYTES_MAX`].

use std::sync::Arc;
use std::time::Duration;

use redb::ReadTransaction;
use ringway_node::StoreError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, timeout, timeout_at};

use crate::disk::Disk;
use crate::engine::{Engine, EngineError};
use crate::snapshot::Snapshot;
use crate::spool::{Spool, SpooledBlock};

/// Age at which a snapshot no longer waits for its reader.
#[cfg(not(test))]
const SNAPSHOT_AGE_MAX: Duration = Duration::from_secs(1);
/// In tests, snapshots are old only if the test says so. The results then do not depend on the duration of the test.
#[cfg(test)]
const SNAPSHOT_AGE_MAX: Duration = Duration::from_secs(1 << 30);

/// An old snapshot that waits for its reader fails once the database file has grown by this many bytes. A full disk takes
/// only deletes, so its partitions can still move away.
#[cfg(not(test))]
const WAITING_GROWTH_BYTES_MAX: u64 = 8 << 20;
#[cfg(test)]
const WAITING_GROWTH_BYTES_MAX: u64 = 1 << 20;
/// How often such a snapshot checks the file.
const GROWTH_CHECK_PERIOD: Duration = Duration::from_millis(100);

/// Reads the content of a snapshot in blocks.
pub(crate) trait SnapshotReader: Send + 'static {
    /// The unit in which the content is read.
    type Block: Block;

    /// Reads the next block. `None` when the reader needs nothing more from this snapshot. The snapshot `is_old` if
    /// the reader should end at the next opportunity. The inner `Err` says why the content cannot be read.
    fn read(&mut self, txn: &ReadTransaction, is_old: bool) -> ReadBlock<Self::Block>;

    /// Whether there is no further block. This saves a read that would return `None`.
    fn is_finished(&self) -> bool;
}

pub(crate) type ReadBlock<B> = Result<Result<Option<B>, StoreError>, EngineError>;

/// A block that can wait in a file.
pub(crate) trait Block: Sized + Send + 'static {
    /// The block as bytes.
    fn encode(&self) -> Vec<u8>;
    /// The inverse of [`Self::encode`]. `None` if the bytes are no block.
    fn decode(bytes: Vec<u8>) -> Option<Self>;
}

/// The content of one snapshot.
pub(crate) struct ReadAhead<R: SnapshotReader> {
    items: mpsc::UnboundedReceiver<Result<Item<R>, StoreError>>,
    /// The reader, after its last block.
    finished: Option<R>,
}

/// What the task sends.
enum Item<R: SnapshotReader> {
    /// A block in memory. The next one waits for the permit, or goes to a file.
    Waiting(R::Block, Option<OwnedSemaphorePermit>),
    Spooled(SpooledBlock),
    /// The end of the snapshot.
    Finished(R),
}

impl<R: SnapshotReader> std::fmt::Debug for ReadAhead<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReadAhead").field("is_finished", &self.finished.is_some()).finish_non_exhaustive()
    }
}

impl<R: SnapshotReader> ReadAhead<R> {
    /// Takes a snapshot and reads its first block. `guard` is dropped together with the snapshot.
    ///
    /// # Errors
    /// The store is closed or failed, or the reader refuses the content.
    pub(crate) async fn start(
        engine: Arc<Engine>,
        mut reader: R,
        guard: impl Send + 'static,
    ) -> Result<Self, StoreError> {
        let deadline = Instant::now() + SNAPSHOT_AGE_MAX;
        #[cfg(test)]
        let is_old = engine.disk().faults.snapshots_are_old.load(std::sync::atomic::Ordering::Relaxed);
        #[cfg(test)]
        let deadline = if is_old { Instant::now() } else { deadline };
        let disk = Arc::clone(engine.disk());
        let (snapshot, (reader, first)) = Snapshot::take_and_read(engine, move |txn| {
            let first = reader.read(txn, false)?;
            Ok((reader, first))
        })
        .await?;
        let (sender, items) = mpsc::unbounded_channel();
        // The receiver exists, so sending cannot fail.
        let block = first?;
        let has_more = block.is_some() && !reader.is_finished();
        if let Some(block) = block {
            drop(sender.send(Ok(Item::Waiting(block, None))));
        }
        match has_more {
            true => {
                let task = Task { snapshot, reader, disk, deadline, sender };
                tokio::spawn(async move {
                    task.run().await;
                    drop(guard);
                });
            }
            false => drop(sender.send(Ok(Item::Finished(reader)))),
        }
        Ok(Self { items, finished: None })
    }

    /// The next block. `None` after the last one.
    ///
    /// # Errors
    /// The store is closed or failed, or the reader refuses the content.
    pub(crate) async fn next(&mut self) -> Result<Option<R::Block>, StoreError> {
        if self.finished.is_some() {
            return Ok(None);
        }
        let ended = || Err(StoreError::Failed("the task that reads the snapshot has ended".to_owned()));
        match self.items.recv().await.unwrap_or_else(ended)? {
            Item::Waiting(block, _permit) => Ok(Some(block)),
            Item::Spooled(block) => read_spooled(block).await.map(Some),
            Item::Finished(reader) => {
                self.finished = Some(reader);
                Ok(None)
            }
        }
    }

    /// The reader, once [`Self::next`] has returned `None`. It may continue with another snapshot.
    pub(crate) fn finished(&mut self) -> Option<R> {
        self.finished.take()
    }
}

/// Reads the rest of a snapshot and sends its blocks. Ends early when the receiver is dropped.
struct Task<R: SnapshotReader> {
    snapshot: Snapshot,
    reader: R,
    disk: Arc<Disk>,
    deadline: Instant,
    sender: mpsc::UnboundedSender<Result<Item<R>, StoreError>>,
}

impl<R: SnapshotReader> Task<R> {
    async fn run(self) {
        let Self { snapshot, mut reader, disk, deadline, sender } = self;
        let mut spool = Spool::new(Arc::clone(&disk));
        let mut database_bytes_max = None;
        let window = Arc::new(Semaphore::new(1));
        let end = loop {
            let is_old = Instant::now() >= deadline;
            let step = snapshot.read(move |txn| {
                let block = reader.read(txn, is_old)?;
                let spooled = match &block {
                    Ok(Some(block)) if is_old => spool.write(&block.encode()).ok(),
                    _ => None,
                };
                Ok((reader, spool, block, spooled))
            });
            let block;
            let spooled;
            (reader, spool, block, spooled) = match step.await {
                Ok(step) => step,
                Err(error) => break Err(error),
            };
            let item = match (block, spooled) {
                (Ok(Some(_)), Some(spooled)) => Item::Spooled(spooled),
                // The disk has no space for the block.
                (Ok(Some(block)), None) if is_old => {
                    let bytes_max = *database_bytes_max
                        .get_or_insert_with(|| disk.database_bytes() + WAITING_GROWTH_BYTES_MAX);
                    match wait_for_receiver(&window, &disk, bytes_max).await {
                        Ok(permit) => Item::Waiting(block, permit),
                        Err(error) => break Err(error),
                    }
                }
                (Ok(Some(block)), None) => {
                    // The permit is free once the receiver has taken the block before.
                    let permit = timeout_at(deadline, Arc::clone(&window).acquire_owned()).await;
                    Item::Waiting(block, permit.ok().and_then(Result::ok))
                }
                (Ok(None), _) => break Ok(Item::Finished(reader)),
                (Err(error), _) => break Err(error),
            };
            if sender.send(Ok(item)).is_err() {
                return;
            }
        };
        drop(snapshot);
        // Without a receiver, the result is not needed.
        drop(sender.send(end));
    }
}

/// Waits until the receiver has taken the last block. Fails if the database file exceeds `database_bytes_max` first.
async fn wait_for_receiver(
    window: &Arc<Semaphore>,
    disk: &Disk,
    database_bytes_max: u64,
) -> Result<Option<OwnedSemaphorePermit>, StoreError> {
    while disk.database_bytes() <= database_bytes_max {
        if let Ok(permit) = timeout(GROWTH_CHECK_PERIOD, Arc::clone(window).acquire_owned()).await {
            return Ok(permit.ok());
        }
    }
    Err(StoreError::DiskFull)
}

/// Reads a block from the temporary file on a blocking thread.
async fn read_spooled<B: Block>(block: SpooledBlock) -> Result<B, StoreError> {
    let failed = |why: String| StoreError::Failed(format!("a temporary file cannot be read: {why}"));
    let bytes = tokio::task::spawn_blocking(move || block.read()).await;
    let bytes =
        bytes.map_err(|error| failed(error.to_string()))?.map_err(|error| failed(error.to_string()))?;
    B::decode(bytes).ok_or_else(|| failed("it is malformed".to_owned()))
}
