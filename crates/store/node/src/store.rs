//! The interface between the HTTP side of a node and a storage engine, in derived ownership.

use std::future::Future;

use bytes::Bytes;
use ringway_topology::{KEY_BYTES_MAX, Partition};
use thiserror::Error;

use crate::precondition::{Etag, FailedPrecondition, Precondition};

/// Longest `Content-Type` that is stored with a value, in bytes.
pub const CONTENT_TYPE_BYTES_MAX: usize = 256;

/// The media type of a stored value: at most [`CONTENT_TYPE_BYTES_MAX`] bytes of visible ASCII and spaces; empty
/// when the request named none.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ContentType(Bytes);

impl ContentType {
    /// `None` when the text is too long or holds anything but visible ASCII and spaces.
    #[must_use]
    pub fn new(text: &[u8]) -> Option<Self> {
        let fits = text.len() <= CONTENT_TYPE_BYTES_MAX;
        (fits && text.iter().all(|b| (b' '..=b'~').contains(b))).then(|| Self(Bytes::copy_from_slice(text)))
    }

    /// The text.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The text, shared.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        self.0.clone()
    }

    /// Whether the request named no media type.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// The metadata of a stored value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ValueMeta {
    /// Its entity tag.
    pub etag: Etag,
    /// The length of the value in bytes.
    pub bytes: u64,
    /// Its media type.
    pub content_type: ContentType,
}

/// The result of a committed upload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PutOutcome {
    /// Tag of the value now stored.
    pub etag: Etag,
    /// Whether the key was new.
    pub created: bool,
}

/// The result of a delete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeleteOutcome {
    /// The key is gone.
    Deleted,
    /// The key did not exist. This is not a [`StoreError`], but the client gets 404.
    Absent,
}

/// Why an operation of a store failed.
///
/// Unless a variant says otherwise, nothing was changed and the operation may be retried.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum StoreError {
    /// The stored value does not meet the request's condition. A retry makes sense only with another condition.
    #[error("the stored value does not meet the condition")]
    Unmet {
        /// The header whose condition failed.
        unmet: FailedPrecondition,
        /// The stored value's tag, if there is a value.
        current: Option<Etag>,
    },
    /// The value is longer than the store accepts.
    #[error("the value is longer than {bytes_max} bytes")]
    TooLarge {
        /// The bound.
        bytes_max: u64,
    },
    /// The queue of writes is full, and the write was not queued. Retry later.
    #[error("the queue of writes is full")]
    Busy,
    /// Too little disk space is left for the write. Reads still work. Deletes work until even they lack space. Writes
    /// work again when there is space.
    #[error("the disk is full")]
    DiskFull,
    /// The stored bytes do not match their checksum and are not served. Writing the key again repairs it.
    #[error("the stored value is corrupt: {0}")]
    Corrupt(String),
    /// The engine failed. A write may or may not have happened. Only a restart finds out what is on disk.
    #[error("the storage engine failed: {0}")]
    Failed(String),
    /// The store is shutting down.
    #[error("the store is closed")]
    Closed,
}

/// Totals of a store. They are exact: each transaction updates them with the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StoreStats {
    /// The number of stored keys.
    pub keys: u64,
    /// Bytes of the stored values, without keys and overhead.
    pub value_bytes: u64,
}

/// A store that maps partition and key to a value.
///
/// *Invariant*: after a success of [`Upload::commit`] or [`Self::delete`] the change is as durable as the store's
/// durability level promises, and every read that starts later sees it. The store uses the partition that the
/// caller names, and never hashes a key.
///
/// Keys are 1 to [`KEY_BYTES_MAX`] bytes long; the caller checks that.
pub trait PartitionStore: Send + Sync + 'static {
    /// An upload in progress.
    type Upload: Upload;
    /// The body of a stored value. It never yields bytes that fail their checksum.
    type Value: http_body::Body<Data = Bytes, Error = StoreError> + Send + Unpin + 'static;

    /// Longest value, in bytes.
    fn value_bytes_max(&self) -> u64;

    /// Reads the metadata of a value.
    fn head(
        &self,
        partition: Partition,
        key: &[u8],
    ) -> impl Future<Output = Result<Option<ValueMeta>, StoreError>> + Send;

    /// Opens a value for reading. When this returns, the first chunk has been read and verified.
    fn get(
        &self,
        partition: Partition,
        key: &[u8],
    ) -> impl Future<Output = Result<Option<(ValueMeta, Self::Value)>, StoreError>> + Send;

    /// Starts an upload. Readers see nothing of it before [`Upload::commit`].
    fn put(&self, partition: Partition, key: &[u8], content_type: ContentType) -> Self::Upload;

    /// Removes a value if `condition` holds. Check and removal are one atomic step.
    fn delete(
        &self,
        partition: Partition,
        key: &[u8],
        condition: Precondition,
    ) -> impl Future<Output = Result<DeleteOutcome, StoreError>> + Send;

    /// The totals of the store.
    fn stats(&self) -> StoreStats;

    /// The store's metrics. The node registers them once.
    fn collectors(&self) -> Vec<Box<dyn prometheus::core::Collector>>;
}

/// An upload in progress. Dropping it before [`Self::commit`] leaves nothing in the store.
pub trait Upload: Send {
    /// Adds bytes.
    ///
    /// *Cost*: buffers at most one chunk, and waits while the store is behind.
    ///
    /// # Errors
    /// As [`StoreError`] says. After an error the upload can only be dropped.
    fn write(&mut self, bytes: Bytes) -> impl Future<Output = Result<(), StoreError>> + Send;

    /// Stores the value under its key if `condition` holds. Check and change are one atomic step.
    ///
    /// # Errors
    /// As [`StoreError`] says. The upload is discarded after any error.
    fn commit(self, condition: Precondition) -> impl Future<Output = Result<PutOutcome, StoreError>> + Send;
}

const _: () = assert!(KEY_BYTES_MAX == 4_096, "documented in docs/reference/node-contract.md");
