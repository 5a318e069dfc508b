//! The interface between claimed ownership and a storage engine: everything that a store does for the protocol in
//! [`crate::ownership`].
//!
//! The protocol produces [`DiskBatch`]es, and [`ReplicaStore::write`] makes them durable in the order of its calls.
//! The payload of a log entry is a [`WriteOp`]; applying it gives a [`WriteResult`]. A copy of a partition leaves one
//! store by [`ReplicaStore::export`] and enters another by [`ReplicaStore::import`], as a sequence of
//! [`ExportFrame`]s.
//!
//! *Invariant*: the state of a partition at a log position (values, entity tags, remembered results) follows from
//! the entries up to that position alone. So replicas agree without comparing their state, and a node that has
//! installed a copy of another replica's state can apply the entries that follow.

mod codec;
mod frame;
mod op;
#[cfg(test)]
mod tests;

use std::future::Future;

use bytes::Bytes;
use ringway_topology::Partition;

use crate::ownership::{CopyTag, DiskBatch, Position, Recovered, Written};
use crate::store::{StoreError, StoreStats, ValueMeta};

pub use codec::DecodeError;
pub use frame::{
    ExportChecksum, ExportFrame, ExportedResult, ExportedRouter, ExportedValue, FRAME_BYTES_MAX,
    ROUTER_RESULTS_MAX,
};
pub use op::{RESULT_BYTES_MAX, WriteOp, WriteResult};

/// Longest replicated value, in bytes. Longer values are refused with 413, because replication keeps whole values in
/// memory.
pub const REPLICATED_VALUE_BYTES_MAX: u64 = 4 << 20;
// Routers must be able to repeat every value.
const _: () = assert!(REPLICATED_VALUE_BYTES_MAX <= ringway_proxy::options::KEPT_VALUE_BYTES_MAX as u64);

/// Receives the outcome of a batch.
pub type WriteCallback = Box<dyn FnOnce(Result<Written, StoreError>) + Send>;

/// Totals of one partition. They are exact: each transaction updates them with the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PartitionStats {
    /// The number of stored keys.
    pub keys: u64,
    /// Bytes of the keys.
    pub key_bytes: u64,
    /// Bytes of the values, without overhead.
    pub value_bytes: u64,
}

impl PartitionStats {
    /// Bytes of keys and values. The progress of a copy counts the same bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.key_bytes.saturating_add(self.value_bytes)
    }
}

/// A store that takes part in claimed ownership.
pub trait ReplicaStore: Send + Sync + 'static {
    /// The body of a stored value. It never yields bytes that fail their checksum.
    type Value: http_body::Body<Data = Bytes, Error = StoreError> + Send + Unpin + 'static;
    /// The source's side of a partition copy.
    type Export: Export;
    /// The receiver's side of a partition copy.
    type Import: Import;

    /// Reads the state that the protocol starts with. Called once, before any other method. Blocks. A log may be trimmed
    /// further than the protocol has asked, up to its last applied entry.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] names a partition whose acceptor, state or log is damaged or incomplete. One damaged
    /// partition fails the whole start: a store that has forgotten a promise must not vote. This disk's copy of the
    /// partition is then lost. Move the data directory away, and the node returns as a new store, to which the
    /// other owners copy their data.
    fn recover(&self) -> Result<Recovered, StoreError>;

    /// Queues a batch. The store calls `done` once, on its own thread, in the order of the batches: when the batch
    /// is durable or, for a batch without `sync`, visible to reads.
    ///
    /// A full disk fails no batch. Batches wait for space, and [`Self::has_room`] tells the caller to add as little
    /// as possible.
    ///
    /// *Cost*: batches that wait together share one fsync.
    ///
    /// # Errors
    /// `done` receives an error if the store is closed or the engine failed. After a failure of the engine, the batch
    /// may still be on disk, and the process must end.
    fn write(&self, batch: DiskBatch, done: WriteCallback);

    /// Longest value, in bytes: at most [`REPLICATED_VALUE_BYTES_MAX`].
    fn value_bytes_max(&self) -> u64;

    /// Reads the metadata of a value in the applied state.
    fn head(
        &self,
        partition: Partition,
        key: &[u8],
    ) -> impl Future<Output = Result<Option<ValueMeta>, StoreError>> + Send;

    /// Reads a value in the applied state. The whole value has been verified when this returns.
    fn get(
        &self,
        partition: Partition,
        key: &[u8],
    ) -> impl Future<Output = Result<Option<(ValueMeta, Self::Value)>, StoreError>> + Send;

    /// The values that reads and copies have found damaged since the last call. The node replaces them by copies of other
    /// owners.
    fn take_damaged(&self) -> Vec<(Partition, Bytes)> {
        Vec::new()
    }

    /// Durably replaces a damaged value by a copy of another owner. Does nothing if another value is stored under the
    /// key.
    ///
    /// # Errors
    /// The copy does not match its entity tag, the disk is full, the engine failed, or the store cannot do this.
    fn mend(
        &self,
        _partition: Partition,
        _value: ExportedValue,
    ) -> impl Future<Output = Result<(), StoreError>> + Send {
        async { Err(StoreError::Failed("this store cannot replace a damaged value".to_owned())) }
    }

    /// Whether there is disk space for new values, as of at most a second ago. Does not block.
    fn has_room(&self) -> bool;

    /// [`Self::has_room`] once entries of so many bytes are written, which are on their way to the store. Is called for each
    /// write, and does not block.
    fn has_room_after(&self, _unwritten_bytes: u64) -> bool {
        self.has_room()
    }

    /// Starts a copy of a partition: a consistent snapshot of the applied state at the log position that the first
    /// frame names. The copy does not contain the log.
    ///
    /// *Cost*: the export occupies space in the store. The caller must drop it if the receiver stalls.
    ///
    /// # Errors
    /// The store has no data of the partition ([`StoreError::Failed`]), is closed, or the engine failed.
    fn export(&self, partition: Partition) -> impl Future<Output = Result<Self::Export, StoreError>> + Send;

    /// Starts to build a staged copy. The present data of the partition stays until
    /// [`DiskOp::Adopt`](crate::ownership::DiskOp::Adopt) installs the copy of the same partition and tag. When
    /// this copy is finished, it replaces an earlier staged copy of the same partition and tag.
    fn import(&self, partition: Partition, tag: CopyTag) -> Self::Import;

    /// Deletes the staged copy with this tag, if there is one. An installed copy stays.
    fn discard(&self, partition: Partition, tag: CopyTag);

    /// Totals of a partition as of the last commit; zeros for a partition that is not in this store.
    fn partition_stats(&self, partition: Partition) -> PartitionStats;

    /// The present time of a partition, in milliseconds: the highest stamp of its applied entries, plus the time that
    /// has passed since then by a steady clock. The stamp of the partition's next entry. `None` if no applied entry has
    /// a stamp, or if the store does not know.
    fn partition_time(&self, _partition: Partition) -> Option<u64> {
        None
    }

    /// Totals of the store, without staged copies.
    fn stats(&self) -> StoreStats;

    /// The store's metrics. The node registers them once.
    fn collectors(&self) -> Vec<Box<dyn prometheus::core::Collector>>;
}

/// The source's side of a partition copy.
pub trait Export: Send {
    /// The next frame, in the order that [`ExportFrame`] defines; `None` after the last one.
    ///
    /// # Errors
    /// A stored value is corrupt, or the engine failed. The export can then only be dropped.
    fn next(&mut self) -> impl Future<Output = Result<Option<ExportFrame>, StoreError>> + Send;
}

/// The receiver's side of a partition copy. Dropping it before [`Self::finish`] has returned leaves nothing in the
/// store.
pub trait Import: Send {
    /// Adds the next frame. Waits while the store is behind.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] when the frame is out of order or exceeds a limit, [`StoreError::DiskFull`], or a
    /// failure of the engine. After an error the import can only be dropped.
    fn write(&mut self, frame: ExportFrame) -> impl Future<Output = Result<(), StoreError>> + Send;

    /// Bytes of keys and values received so far.
    fn bytes(&self) -> u64;

    /// Checks that the copy is complete and makes it durable as a staged copy. Returns the copy's log position, and
    /// the bytes of its keys and values.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] when the last frame is missing, or its counts or checksum do not match the received
    /// frames; otherwise as [`Self::write`]. The copy is discarded.
    fn finish(self) -> impl Future<Output = Result<(Position, u64), StoreError>> + Send;
}
