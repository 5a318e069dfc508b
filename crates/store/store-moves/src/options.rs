//! The times and limits of moves.

use std::time::Duration;

/// The times and limits of a [`StoreMover`](crate::StoreMover).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Options {
    /// A store applies a write within this time after its connection has closed, or never. Safety depends on that.
    pub late_write_time: Duration,
    /// Time from a switch to the deletion at the source. A target that does not sync has written its copies by then.
    pub cleanup_delay: Duration,
    /// Longest wait for the open writes and the last copies of a held range, and then for the markers.
    pub hold_step_time: Duration,
    /// Mean pause before a failed step is repeated.
    pub retry_pause: Duration,
    /// Pause after a listing has found a stray value. Each further look costs a listing of the whole store.
    pub stray_pause: Duration,
    /// Pause between two checks of the marker.
    pub marker_interval: Duration,
    /// Largest number of copies or deletions that one move has open. Each open or recent request of a client takes one away.
    pub concurrency_max: usize,
    /// A client's request is recent for this time after its end.
    pub recent_request_time: Duration,
    /// Pause between two copies or deletions of a move, if clients leave it no concurrency.
    pub yield_pause: Duration,
    /// Largest number of partitions in one hold.
    pub range_max: usize,
    /// Largest number of paths and keys that wait for their copy. The move is aborted above it.
    pub backlog_max: usize,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            late_write_time: Duration::from_secs(60),
            cleanup_delay: Duration::from_secs(60),
            hold_step_time: Duration::from_millis(500),
            retry_pause: Duration::from_secs(1),
            stray_pause: Duration::from_secs(30),
            marker_interval: Duration::from_secs(1),
            concurrency_max: 16,
            recent_request_time: Duration::from_millis(20),
            yield_pause: Duration::from_millis(2),
            range_max: 256,
            backlog_max: 32_768,
        }
    }
}
