//! Imports a partition as a staged copy, under a generation of its own.
//!
//! Frames are checked before they are written: their order, their bounds, each value against its entity tag, and at the
//! end counts and checksum. Rows go to the flusher in batches and not into the write-ahead log. Only the last batch
//! is synced. The next rows arrive while the flusher writes the previous ones.

use std::sync::Arc;

use bytes::Bytes;
use ringway_node::StoreError;
use ringway_node::ownership::{CopyTag, Position};
use ringway_node::replica::{
    ExportChecksum, ExportFrame, ExportedRouter, ExportedValue, Import, PartitionStats,
    REPLICATED_VALUE_BYTES_MAX, RESULT_BYTES_MAX, ROUTER_RESULTS_MAX,
};
use ringway_topology::{KEY_BYTES_MAX, Partition};
use tokio::sync::oneshot;

use super::copy_rows::{self, CopyRow};
use super::flusher::{CopyStep, FlusherCommand};
use super::metrics::ImportEnd;
use super::record::{DataGeneration, PartitionState};
use super::requests::ROUTERS_MAX;
use super::store::ReplicaShared;
use crate::record::content_checksum;

/// Size of a batch of rows for the flusher, in bytes. The size bounds how long the commands queued after the batch
/// wait.
const ROWS_BYTES: usize = 512 << 10;
/// Approximate size of a row without key and value, in bytes.
const ROW_OVERHEAD_BYTES: usize = 64;

/// The import of a partition. If it is dropped before it is finished, its rows are removed.
#[derive(Debug)]
pub struct KvImport {
    shared: Arc<ReplicaShared>,
    generation: DataGeneration,
    tag: CopyTag,
    /// [`Engine::reopen_count`](crate::engine::Engine::reopen_count) when the import started. Reopening the engine
    /// loses the rows of the import.
    reopen_count: u64,
    checker: ImportChecker,
    rows: Vec<CopyRow>,
    rows_bytes: usize,
    /// The result of the rows that the flusher is writing.
    pending_write: Option<oneshot::Receiver<Result<(), StoreError>>>,
    /// How the import ended. `None` while it is in progress.
    outcome: Option<ImportEnd>,
}

impl KvImport {
    pub(super) fn new(shared: Arc<ReplicaShared>, partition: Partition, tag: CopyTag) -> Self {
        let generation = DataGeneration { partition, number: shared.next_id() };
        let reopen_count = shared.engine.reopen_count();
        let (checker, rows) = (ImportChecker::default(), Vec::new());
        Self {
            shared,
            generation,
            tag,
            reopen_count,
            checker,
            rows,
            rows_bytes: 0,
            pending_write: None,
            outcome: None,
        }
    }

    /// Sends the rows to the flusher, after the flusher has written the previous ones.
    async fn write_rows(&mut self, completion: Option<(CopyTag, PartitionState)>) -> Result<(), StoreError> {
        self.wait_for_rows().await?;
        self.rows_bytes = 0;
        let rows = std::mem::take(&mut self.rows);
        let (generation, reopen_count) = (self.generation, self.reopen_count);
        let (done, response) = oneshot::channel();
        self.shared.submit_copy(CopyStep { generation, reopen_count, rows, completion, done });
        self.pending_write = Some(response);
        Ok(())
    }

    async fn wait_for_rows(&mut self) -> Result<(), StoreError> {
        let Some(pending_write) = self.pending_write.take() else { return Ok(()) };
        let written =
            pending_write.await.unwrap_or_else(|_| Err(StoreError::Failed("the flusher ended".to_owned())));
        written.inspect_err(|error| {
            self.shared.metrics.store.reject(error);
            self.outcome = Some(ImportEnd::Abandoned);
        })
    }

    fn refuse(&mut self, why: &str) -> StoreError {
        self.outcome = Some(ImportEnd::Refused);
        StoreError::Corrupt(format!("the copy of partition {}: {why}", self.generation.partition))
    }
}

impl Import for KvImport {
    async fn write(&mut self, frame: ExportFrame) -> Result<(), StoreError> {
        if self.outcome.is_some() {
            return Err(StoreError::Failed("the copy was given up".to_owned()));
        }
        if let Err(why) = self.checker.check(&frame) {
            return Err(self.refuse(why));
        }
        match frame {
            ExportFrame::Value(value) => {
                self.rows_bytes += value.key.len() + value.value.len() + ROW_OVERHEAD_BYTES;
                copy_rows::add_value(&mut self.rows, self.generation, &value, || self.shared.next_id());
            }
            ExportFrame::Router(router) => {
                self.rows_bytes += (router.results.len() + 1) * ROW_OVERHEAD_BYTES;
                copy_rows::add_router(&mut self.rows, self.generation, router);
            }
            ExportFrame::Start { .. } | ExportFrame::End { .. } => {}
        }
        if self.rows_bytes >= ROWS_BYTES {
            self.write_rows(None).await?;
        }
        Ok(())
    }

    fn bytes(&self) -> u64 {
        self.checker.stats.bytes()
    }

    async fn finish(mut self) -> Result<(Position, u64), StoreError> {
        if self.outcome.is_some() {
            return Err(StoreError::Failed("the copy was given up".to_owned()));
        }
        let state = match self.checker.partition_state(self.generation.number) {
            Ok(state) => state,
            Err(why) => return Err(self.refuse(why)),
        };
        self.write_rows(Some((self.tag.clone(), state))).await?;
        self.wait_for_rows().await?;
        self.outcome = Some(ImportEnd::Sealed);
        Ok((state.applied, state.stats.bytes()))
    }
}

impl Drop for KvImport {
    fn drop(&mut self) {
        let outcome = self.outcome.unwrap_or(ImportEnd::Abandoned);
        self.shared.metrics.import(outcome);
        if !matches!(outcome, ImportEnd::Sealed) {
            self.shared.send_to_flusher(FlusherCommand::Abandon(self.generation));
        }
    }
}

/// Checks the frames of an import, and sums them up.
#[derive(Debug, Default)]
struct ImportChecker {
    start: Option<(Position, u64)>,
    last_key: Option<Bytes>,
    last_router: Option<u128>,
    routers: u64,
    stats: PartitionStats,
    checksum: ExportChecksum,
    /// Keys, bytes and checksum from the last frame.
    end_frame: Option<(u64, u64, u64)>,
}

impl ImportChecker {
    /// Checks the next frame.
    fn check(&mut self, frame: &ExportFrame) -> Result<(), &'static str> {
        if self.end_frame.is_some() {
            return Err("it has frames after its end");
        }
        match (frame, self.start) {
            (ExportFrame::Start { base, clock }, None) => self.start = Some((*base, *clock)),
            (ExportFrame::Start { .. }, Some(_)) => return Err("it starts twice"),
            (_, None) => return Err("it has no start"),
            (ExportFrame::Value(value), Some((base, _))) => self.value(value, &base)?,
            (ExportFrame::Router(router), Some((_, clock))) => self.router(router, clock)?,
            (ExportFrame::End { keys, bytes, checksum }, _) => {
                self.end_frame = Some((*keys, *bytes, *checksum))
            }
        }
        self.checksum.add(frame);
        Ok(())
    }

    fn value(&mut self, value: &ExportedValue, base: &Position) -> Result<(), &'static str> {
        let ExportedValue { key, etag, value, .. } = value;
        if key.is_empty() || key.len() > KEY_BYTES_MAX || value.len() as u64 > REPLICATED_VALUE_BYTES_MAX {
            return Err("a key is empty, or a key or value is too long");
        }
        if self.last_router.is_some() || self.last_key.as_ref().is_some_and(|last| last >= key) {
            return Err("its values are out of order");
        }
        if etag.version > base.seq {
            return Err("a value is newer than the copy");
        }
        if etag.checksum != content_checksum(value) {
            return Err("a value does not match its tag");
        }
        self.last_key = Some(key.clone());
        self.stats.keys += 1;
        self.stats.key_bytes += key.len() as u64;
        self.stats.value_bytes += value.len() as u64;
        Ok(())
    }

    fn router(&mut self, router: &ExportedRouter, clock: u64) -> Result<(), &'static str> {
        let ExportedRouter { router, seen, results, .. } = router;
        if self.last_router.is_some_and(|last| last >= *router) {
            return Err("its routers are out of order");
        }
        let is_ascending = results.windows(2).all(|pair| pair[0].counter < pair[1].counter);
        if !is_ascending || *seen > clock || results.iter().any(|result| result.stamp > clock) {
            return Err("the requests of a router contradict each other");
        }
        let too_long = results.iter().any(|result| result.result.len() > RESULT_BYTES_MAX);
        if too_long || results.len() > ROUTER_RESULTS_MAX || self.routers == ROUTERS_MAX {
            return Err("it has more routers or results than a partition can have");
        }
        self.last_router = Some(*router);
        self.routers += 1;
        Ok(())
    }

    /// The state that the partition gets when the copy is installed. Fails if the copy is incomplete.
    fn partition_state(&self, generation: u64) -> Result<PartitionState, &'static str> {
        let (Some((base, clock)), Some((keys, bytes, checksum))) = (self.start, self.end_frame) else {
            return Err("it is cut short");
        };
        if (keys, bytes) != (self.stats.keys, self.stats.bytes()) {
            return Err("its number of keys or bytes does not match its end");
        }
        if checksum != self.checksum.digest() {
            return Err("it does not match its checksum");
        }
        Ok(PartitionState {
            applied: base,
            trimmed: base,
            last: base.seq,
            clock,
            routers: self.routers,
            stats: self.stats,
            ..PartitionState::new(generation)
        })
    }
}
