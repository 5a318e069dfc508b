//! Memory for values that clients send in claimed ownership. A value takes memory for the bytes that have arrived, not
//! for those that its request announces.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::replica::REPLICATED_VALUE_BYTES_MAX;

/// Values above this size, in bytes, count as uploads: [`crate::OwnerOptions::upload_bytes_max`] bounds them.
pub(crate) const SMALL_VALUE_BYTES_MAX: usize = 64 << 10;

/// Memory for all values that are being received or written.
///
/// A part of the memory is reserved for the first [`SMALL_VALUE_BYTES_MAX`] bytes of each value. So small values find
/// memory while slow clients fill the rest with uploads.
#[derive(Debug, Clone)]
pub(crate) struct ValueMemory {
    /// For the first bytes of each value, in KiB.
    first_bytes: Arc<Semaphore>,
    /// For all other bytes, in KiB.
    further_bytes: Arc<Semaphore>,
}

/// The memory that one value takes.
#[derive(Debug, Default)]
pub(crate) struct ValuePermit {
    first_bytes: Option<OwnedSemaphorePermit>,
    further_bytes: Option<OwnedSemaphorePermit>,
}

impl ValueMemory {
    /// `bytes` for all values together, a quarter of it for their first bytes.
    pub(crate) fn new(bytes: usize) -> Self {
        let first = bytes / 4;
        let further = (bytes - first).max(REPLICATED_VALUE_BYTES_MAX as usize);
        Self { first_bytes: capacity(first), further_bytes: capacity(further) }
    }

    /// Reserves memory for a value that has grown to `length` bytes. Returns false if there is none.
    ///
    /// An upload waits for memory, at most for `wait_max`. Clients that hold much of the memory and send more of it
    /// slowly wait as well, and give it back when they are refused.
    pub(crate) async fn reserve(&self, permit: &mut ValuePermit, length: usize, wait_max: Duration) -> bool {
        let first = kibibytes(length.min(SMALL_VALUE_BYTES_MAX));
        let missing = first.saturating_sub(permits(permit.first_bytes.as_ref()));
        if missing > 0 {
            let Ok(more) = Arc::clone(&self.first_bytes).try_acquire_many_owned(missing) else {
                return false;
            };
            join(&mut permit.first_bytes, more);
        }
        if length <= SMALL_VALUE_BYTES_MAX {
            return true;
        }
        let further = kibibytes(length - SMALL_VALUE_BYTES_MAX);
        let missing = further.saturating_sub(permits(permit.further_bytes.as_ref()));
        let more = Arc::clone(&self.further_bytes).acquire_many_owned(missing);
        let Ok(Ok(more)) = tokio::time::timeout(wait_max, more).await else { return false };
        join(&mut permit.further_bytes, more);
        true
    }
}

/// A semaphore for this number of bytes, with one permit per KiB.
pub(crate) fn capacity(bytes: usize) -> Arc<Semaphore> {
    Arc::new(Semaphore::new((bytes >> 10).min(Semaphore::MAX_PERMITS)))
}

/// Semaphore permits for a number of bytes: one per KiB, and at least one.
pub(crate) fn kibibytes(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(1 << 10).max(1)).unwrap_or(u32::MAX)
}

fn permits(permit: Option<&OwnedSemaphorePermit>) -> u32 {
    permit.map_or(0, |permit| permit.num_permits() as u32)
}

fn join(permit: &mut Option<OwnedSemaphorePermit>, more: OwnedSemaphorePermit) {
    match permit {
        Some(permit) => permit.merge(more),
        None => *permit = Some(more),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAIT: Duration = Duration::from_secs(5);

    #[tokio::test(start_paused = true)]
    async fn uploads_reserve_memory_only_for_received_bytes() {
        let memory = ValueMemory::new(32 << 20);
        let mut uploads: Vec<_> = (0..100).map(|_| ValuePermit::default()).collect();
        for upload in &mut uploads {
            assert!(memory.reserve(upload, 100_000, WAIT).await, "100 uploads of 100 kB take 10 MB");
        }
        let mut large = ValuePermit::default();
        assert!(memory.reserve(&mut large, 4 << 20, WAIT).await);
        let used = |memory: &ValueMemory| {
            (8 << 10) - memory.first_bytes.available_permits() + (24 << 10)
                - memory.further_bytes.available_permits()
        };
        assert_eq!(used(&memory), 100 * 98 + (4 << 10));
        drop((uploads, large));
        assert_eq!(used(&memory), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn small_values_get_memory_while_large_uploads_wait() {
        let memory = ValueMemory::new(16 << 20);
        let mut uploads = [ValuePermit::default(), ValuePermit::default(), ValuePermit::default()];
        for upload in &mut uploads {
            assert!(memory.reserve(upload, (4 << 20) + SMALL_VALUE_BYTES_MAX, WAIT).await);
        }
        assert!(!memory.reserve(&mut ValuePermit::default(), 4 << 20, WAIT).await);
        assert!(memory.reserve(&mut ValuePermit::default(), SMALL_VALUE_BYTES_MAX, WAIT).await);
        let free = async {
            tokio::time::sleep(WAIT / 2).await;
            drop(uploads);
        };
        let mut upload = ValuePermit::default();
        let (is_reserved, ()) = tokio::join!(memory.reserve(&mut upload, 4 << 20, WAIT), free);
        assert!(is_reserved, "the upload got the memory of another one");
    }

    #[tokio::test(start_paused = true)]
    async fn largest_value_always_fits_into_the_upload_memory() {
        let memory = ValueMemory::new(REPLICATED_VALUE_BYTES_MAX as usize);
        let length = REPLICATED_VALUE_BYTES_MAX as usize;
        assert!(memory.reserve(&mut ValuePermit::default(), length, WAIT).await);
    }
}
