//! Bounds the writes that are in the logs and not yet applied. Further writes wait in the order of their arrival.
//!
//! In the log, a write can no longer be dropped, and it takes memory at every owner. Its append also delays the commits of
//! earlier writes, so a long backlog there lowers the rate.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

use crate::value_memory::{SMALL_VALUE_BYTES_MAX, capacity, kibibytes};

/// The window of small values. Each takes at least 1 KiB of it.
const SMALL_VALUES_BYTES_MAX: usize = 2 << 20;
/// A small value leaves the window after this time, so that a partition without a quorum does not stop the others.
const SMALL_VALUE_STAY_MAX: Duration = Duration::from_secs(1);

/// One window for small values, and one for uploads. All workers share them.
#[derive(Debug, Clone)]
pub(crate) struct LogWindow {
    small_values: Arc<Semaphore>,
    uploads: Arc<Semaphore>,
}

/// The place of one write.
pub(crate) struct LogPlace<'w> {
    permit: SemaphorePermit<'w>,
    is_upload: bool,
}

impl LogWindow {
    pub(crate) fn new(upload_bytes_max: usize) -> Self {
        Self { small_values: capacity(SMALL_VALUES_BYTES_MAX), uploads: capacity(upload_bytes_max) }
    }

    /// Waits for a place for a value of this size. `None`: there was none within `wait_max`.
    pub(crate) async fn enter(&self, bytes: usize, wait_max: Duration) -> Option<LogPlace<'_>> {
        let is_upload = bytes > SMALL_VALUE_BYTES_MAX;
        let window = if is_upload { &self.uploads } else { &self.small_values };
        let permit = timeout(wait_max, window.acquire_many(kibibytes(bytes))).await.ok()?.ok()?;
        Some(LogPlace { permit, is_upload })
    }
}

impl LogPlace<'_> {
    /// Waits for the outcome of the write, and frees its place.
    pub(crate) async fn keep_until<T>(self, mut outcome: impl Future<Output = T> + Unpin) -> T {
        if !self.is_upload {
            match timeout(SMALL_VALUE_STAY_MAX, &mut outcome).await {
                Ok(outcome) => return outcome,
                Err(_) => drop(self.permit),
            }
        }
        outcome.await
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stuck_small_values_delay_others_for_a_second_and_stuck_uploads_keep_their_places() {
        for (bytes, places, expected) in [(0, 2_048, Some(1)), (64 << 10, 32, Some(1)), (1 << 20, 4, None)] {
            let (window, wait_max) = (LogWindow::new(4 << 20), Duration::from_secs(5));
            for window in std::iter::repeat_n(window.clone(), places) {
                tokio::spawn(async move {
                    window
                        .enter(bytes, wait_max)
                        .await
                        .unwrap()
                        .keep_until(std::future::pending::<()>())
                        .await;
                });
            }
            let began = Instant::now();
            tokio::time::sleep(Duration::from_millis(1)).await;
            let waited = window.enter(bytes, wait_max).await.map(|_| began.elapsed().as_secs());
            assert_eq!(waited, expected, "{bytes} bytes");
        }
    }
}
