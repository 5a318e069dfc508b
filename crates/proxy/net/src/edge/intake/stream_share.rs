//! How many streams of one connection may wait for the worker. This decision reads no clock.
//!
//! Without streams, a flood needs new connections, and waits in the kernel. With them, the worker decrypts, parses and
//! refuses each request. So in a flood, each connection gets a *share* of the backlog. Its further requests wait at the
//! client, or for a new connection.
//!
//! A long backlog alone is no flood. Clients that wait for each response would only spread over more connections.

use std::time::Duration;

use tokio::time::Instant;

/// The time between two changes of the share, and between two looks at the backlog's growth.
const WINDOW: Duration = Duration::from_millis(250);
/// The share halves while the streams in the backlog are more work than this.
const LONG_BACKLOG: Duration = Duration::from_millis(250);
/// The share doubles while they are less work than this. A CPU limit stops a worker for up to 100 ms.
const SHORT_BACKLOG: Duration = Duration::from_millis(125);
/// A growing backlog is a flood from this much work on.
const GROWN_BACKLOG: Duration = Duration::from_millis(500);
/// A window counts as growth if it adds a stream for this many waiting ones.
const STREAMS_PER_NEW_STREAM: u32 = 8;
/// A burst has fewer windows of growth.
const GROWING_WINDOWS_MIN: u32 = 4;
/// The flood is over when the backlog has been short for this long.
const CALM_TIME: Duration = Duration::from_secs(2);
/// The first share, and the smallest one.
const STREAMS_MIN: u32 = 2;
/// The default of `edge.streams_max`.
const STREAMS_MAX: u32 = 1_024;

/// One worker's share for each connection.
#[derive(Debug, Default)]
pub(super) struct StreamShare {
    growth: Option<Growth>,
    flood: Option<Flood>,
}

/// The streams in the backlog at the beginning of a round.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct WaitingStreams {
    pub(super) count: u32,
    /// Their part of the backlog's wait.
    pub(super) work: Duration,
    /// They have left no room in the worker for a further request.
    pub(super) have_overflowed: bool,
    pub(super) do_clients_leave: bool,
}

/// A backlog that has not been short since its first window.
#[derive(Debug, Clone, Copy)]
struct Growth {
    /// The number of waiting streams at the end of the last window.
    count: u32,
    window_ends_at: Instant,
    /// The windows with growth, less those without.
    windows: u32,
}

#[derive(Debug, Clone, Copy)]
struct Flood {
    streams: u32,
    changes_at: Instant,
    ends_at: Instant,
}

impl StreamShare {
    pub(super) fn record_round(&mut self, waiting: WaitingStreams, now: Instant) {
        self.flood.take_if(|flood| now >= flood.ends_at);
        if let Some(flood) = &mut self.flood {
            return flood.adapt(waiting, now);
        }
        self.record_growth(waiting, now);
        if self.is_flood(waiting) {
            tracing::debug!(?waiting, "a flood of streams begins, so connections get fewer streams");
            self.growth = None;
            self.flood =
                Some(Flood { streams: STREAMS_MIN, changes_at: now + WINDOW, ends_at: now + CALM_TIME });
        }
    }

    /// The number of streams of each connection that may wait. `None`: there is no flood.
    pub(super) fn streams(&self, now: Instant) -> Option<u32> {
        self.flood.filter(|flood| now < flood.ends_at).map(|flood| flood.streams)
    }

    fn record_growth(&mut self, waiting: WaitingStreams, now: Instant) {
        if waiting.work < SHORT_BACKLOG {
            self.growth = None;
            return;
        }
        let growth = self.growth.get_or_insert(Growth { count: 0, window_ends_at: now, windows: 0 });
        if now < growth.window_ends_at {
            return;
        }
        let has_grown = waiting.count > growth.count + growth.count / STREAMS_PER_NEW_STREAM;
        growth.windows = if has_grown { growth.windows + 1 } else { growth.windows.saturating_sub(1) };
        growth.count = waiting.count;
        growth.window_ends_at = now + WINDOW;
    }

    fn is_flood(&self, waiting: WaitingStreams) -> bool {
        let keeps_growing = self.growth.is_some_and(|growth| growth.windows >= GROWING_WINDOWS_MIN);
        waiting.have_overflowed
            || (waiting.do_clients_leave && waiting.work > LONG_BACKLOG)
            || (keeps_growing && waiting.work > GROWN_BACKLOG)
    }
}

impl Flood {
    fn adapt(&mut self, waiting: WaitingStreams, now: Instant) {
        let is_long = waiting.have_overflowed || waiting.work > LONG_BACKLOG;
        let is_short = !waiting.have_overflowed && waiting.work < SHORT_BACKLOG;
        if !is_short {
            self.ends_at = now + CALM_TIME;
        }
        if now < self.changes_at {
            return;
        }
        self.changes_at = now + WINDOW;
        if is_long {
            self.streams = (self.streams / 2).max(STREAMS_MIN);
        } else if is_short {
            self.streams = (self.streams * 2).min(STREAMS_MAX);
        }
    }
}

#[cfg(test)]
mod tests;
