//! Values of several chunks while clients read them.
//!
//! A slow client may need minutes for a value. All clients that read a value share one copy of it, and all copies share
//! [`MEMORY_BYTES`]. A value that finds no memory is copied to a temporary file, from which each client gets one chunk
//! after the other.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use bytes::Bytes;
use ringway_node::{Etag, StoreError};
use ringway_topology::Partition;
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore};

use crate::disk::Disk;
use crate::options::CHUNK_BYTES;
use crate::spool::{Spool, SpooledBlock};

/// Memory for all copies together, in bytes.
#[cfg(not(test))]
const MEMORY_BYTES: usize = 64 << 20;
/// Small, so that tests fill it.
#[cfg(test)]
const MEMORY_BYTES: usize = 512 << 10;
/// Memory is counted in units of this size.
const UNIT_BYTES: u64 = 1 << 10;

/// The values that clients are reading.
#[derive(Debug)]
pub(super) struct LargeReads {
    memory: Arc<Semaphore>,
    copies: Mutex<CopiesInUse>,
}

/// The entity tag has the number of the log entry, so it identifies a value in its partition.
type CopiesInUse = BTreeMap<(Partition, Etag), Weak<OnceCell<ValueCopy>>>;

/// A copy of a value, shared by its readers. The cell is empty until the first reader has made the copy.
pub(crate) type SharedCopy = Arc<OnceCell<ValueCopy>>;

/// A copy of a value outside the database.
#[derive(Debug)]
pub(crate) enum ValueCopy {
    /// In memory, which the permit reserves.
    Memory { content: Bytes, _permit: OwnedSemaphorePermit },
    /// In a temporary file, chunk by chunk.
    File(Vec<SpooledBlock>),
}

/// Why there is no copy.
pub(super) enum NoCopy {
    /// The value was replaced or deleted.
    Replaced,
    Failed(StoreError),
}

impl Default for LargeReads {
    fn default() -> Self {
        Self {
            memory: Arc::new(Semaphore::new(MEMORY_BYTES / UNIT_BYTES as usize)),
            copies: Mutex::default(),
        }
    }
}

impl LargeReads {
    /// The copy of a value. Calls `copy` if no other client reads the value.
    pub(super) async fn share(
        &self,
        partition: Partition,
        etag: Etag,
        copy: impl Future<Output = Result<ValueCopy, NoCopy>>,
    ) -> Result<SharedCopy, NoCopy> {
        let shared = self.shared(partition, etag);
        shared.get_or_try_init(|| copy).await?;
        Ok(shared)
    }

    fn shared(&self, partition: Partition, etag: Etag) -> SharedCopy {
        let id = (partition, etag);
        let mut copies = self.copies.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(shared) = copies.get(&id).and_then(Weak::upgrade) {
            return shared;
        }
        copies.retain(|_, copy| copy.strong_count() > 0);
        let shared = SharedCopy::default();
        copies.insert(id, Arc::downgrade(&shared));
        shared
    }

    #[cfg(test)]
    pub(super) fn free_bytes(&self) -> usize {
        self.memory.available_permits() * UNIT_BYTES as usize
    }

    /// Memory for a value of this length, if there is enough.
    pub(super) fn reserve(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        let units = u32::try_from(bytes.div_ceil(UNIT_BYTES)).ok()?;
        Arc::clone(&self.memory).try_acquire_many_owned(units).ok()
    }
}

/// Makes the copy of a value from its chunks.
pub(super) enum CopyWriter {
    Memory(Vec<u8>, OwnedSemaphorePermit),
    File(Spool, Vec<SpooledBlock>),
}

impl CopyWriter {
    /// Begins the copy of a value of this length: in memory if there is enough, else in a temporary file.
    pub(super) fn new(reads: &LargeReads, disk: &Arc<Disk>, bytes: u64) -> Self {
        match reads.reserve(bytes) {
            Some(permit) => Self::Memory(Vec::with_capacity(usize::try_from(bytes).unwrap_or(0)), permit),
            None => Self::File(Spool::new(Arc::clone(disk)), Vec::new()),
        }
    }

    /// Adds a chunk.
    ///
    /// # Errors
    /// The disk has too little space for a temporary file, or fails.
    pub(super) fn add(&mut self, chunk: &[u8]) -> io::Result<()> {
        match self {
            Self::Memory(content, _) => content.extend_from_slice(chunk),
            Self::File(spool, blocks) => blocks.push(spool.write(chunk)?),
        }
        Ok(())
    }

    pub(super) fn finish(self) -> ValueCopy {
        match self {
            Self::Memory(content, _permit) => ValueCopy::Memory { content: content.into(), _permit },
            Self::File(_, blocks) => ValueCopy::File(blocks),
        }
    }
}

/// Copies a value in memory to a temporary file.
pub(super) fn copy_to_file(disk: &Arc<Disk>, content: &[u8]) -> io::Result<ValueCopy> {
    let mut spool = Spool::new(Arc::clone(disk));
    content
        .chunks(CHUNK_BYTES)
        .map(|chunk| spool.write(chunk))
        .collect::<io::Result<_>>()
        .map(ValueCopy::File)
}

/// The error of a read whose value finds neither memory nor space for a temporary file.
pub(super) fn copy_error(error: &io::Error) -> StoreError {
    match error.kind() {
        io::ErrorKind::StorageFull => StoreError::Busy,
        _ => StoreError::Failed(format!("a temporary file cannot be written: {error}")),
    }
}

/// The bytes of a copy in memory. The memory stays reserved until the last client has received them.
pub(crate) struct CopyBytes(pub(crate) SharedCopy);

impl AsRef<[u8]> for CopyBytes {
    fn as_ref(&self) -> &[u8] {
        match self.0.get() {
            Some(ValueCopy::Memory { content, .. }) => content,
            Some(ValueCopy::File(_)) | None => &[],
        }
    }
}
