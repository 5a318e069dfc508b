//! The waits in the queue of one backend.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use ringway_choice::queue::LongestLine;
use ringway_net::counters::{Counter, Gauge};
use tokio::time::Instant;

use super::cells::Histogram;

/// A shorter wait only smooths a burst, and needs no operator.
pub const LONG_QUEUE_WAIT: Duration = Duration::from_millis(100);

/// One worker's counters.
#[derive(Debug, Default)]
pub(crate) struct QueueCells {
    pub(crate) waiting: Gauge,
    pub(crate) waits: Histogram,
    pub(crate) refusals: Counter,
    long_waits: Counter,
    longest_line: Mutex<Option<(Instant, LongestLine)>>,
}

/// The totals of all workers.
#[derive(Debug, Clone, Copy, Default)]
pub struct QueueTraffic {
    /// Number of requests that found the queue full, or whose time ran out in it.
    pub refusals: u64,
    /// Number of other requests that waited for at least [`LONG_QUEUE_WAIT`].
    pub long_waits: u64,
    /// When the last of all these requests left the queue, and the longest line at its arrival.
    pub longest_line: Option<(Instant, LongestLine)>,
}

impl QueueCells {
    pub(crate) fn end_wait(&self, time: Duration, is_refused: bool, longest_line: LongestLine) {
        self.waiting.add(-1);
        self.waits.observe(time);
        match is_refused {
            true => self.refusals.increment(),
            false if time >= LONG_QUEUE_WAIT => self.long_waits.increment(),
            false => return,
        }
        if let Ok(mut last) = self.longest_line.try_lock() {
            *last = Some((Instant::now(), longest_line));
        }
    }

    pub(crate) fn add_to(&self, total: &mut QueueTraffic) {
        total.refusals += self.refusals.value();
        total.long_waits += self.long_waits.value();
        let own = *self.longest_line.lock().unwrap_or_else(PoisonError::into_inner);
        total.longest_line = total.longest_line.max(own);
    }
}
