//! Settings of the store.

use std::time::Duration;

/// Size of a chunk, in bytes. Values are stored, read and verified in chunks.
///
/// Just under 64 KiB, so that a chunk with its key and checksum fits one 64 KiB page of the engine. A chunk that does
/// not fit would take 128 KiB.
pub const CHUNK_BYTES: usize = 64 * 1024 - 512;

/// When a write is acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// After the fsync of its group: an acknowledged write survives a crash of the process and of the machine.
    Commit,
    /// Before its fsync, which follows periodically. A crash of the process or the machine loses at most the writes
    /// of the last `every` and of the groups in flight. Reopening the engine after a failed write on a full disk can
    /// lose these writes, too. If a write is lost, all later writes are lost, too.
    Relaxed {
        /// Time between fsyncs. Range 1 ms to 60 s.
        every: Duration,
    },
}

/// Settings of the store. [`Default`] has the values that the configuration reference documents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KvOptions {
    /// When a write is acknowledged. Default [`Durability::Commit`].
    pub durability: Durability,
    /// Longest value, in bytes; longer ones are answered 413. Range 1 B to 1 GiB, default 16 MiB. In claimed
    /// ownership the limit is never more than 4 MiB.
    pub value_bytes_max: u64,
    /// Memory for the engine's page cache, in bytes. Range 1 MiB up, default 64 MiB.
    pub cache_bytes: u64,
    /// Capacity of the writer's queue in derived ownership, in writes. Further writes get 503. Range 1 to 65,536,
    /// default 1,024.
    pub queue_max: usize,
    /// The maximum number of writes committed by one fsync. In claimed ownership, this limits the batches of the
    /// protocol, each of which can have several writes. Range 1 to `queue_max`, default 256.
    pub group_max: usize,
    /// Free disk space below which values are refused with 507, in bytes. Reads and deletes continue.
    /// Default 64 MiB.
    pub free_bytes_min: u64,
    /// Size of the ballast, in bytes: a file that reserves disk space. The ballast is emptied when the disk is full in
    /// spite of `free_bytes_min`, so that the writes in flight can finish. Range 1 MiB up, default 32 MiB.
    pub ballast_bytes: u64,
}

impl Default for KvOptions {
    fn default() -> Self {
        Self {
            durability: Durability::Commit,
            value_bytes_max: 16 << 20,
            cache_bytes: 64 << 20,
            queue_max: 1_024,
            group_max: 256,
            free_bytes_min: 64 << 20,
            ballast_bytes: 32 << 20,
        }
    }
}
