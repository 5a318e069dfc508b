//! A cached clock for one turn of a worker's event loop.
//!
//! A request needs the time half a dozen times, mostly within microseconds. So all tasks that run in one turn see the
//! same time, except in long turns.

use std::cell::Cell;

use tokio::time::Instant;

/// Maximum number of uses of one clock reading. A turn with more uses takes so long that the cached time would be too
/// inaccurate.
const CACHED_USES_MAX: u32 = 64;

thread_local! {
    static TURN: CachedClock = const { CachedClock { cached: Cell::new(None), uses_left: Cell::new(0), is_in_turn: Cell::new(false) } };
}

/// The cached reading of one thread.
struct CachedClock {
    cached: Cell<Option<Instant>>,
    /// How often the reading may still be used.
    uses_left: Cell<u32>,
    is_in_turn: Cell<bool>,
}

/// The current time. Within a turn of the worker's event loop it may be as old as the turn; outside a turn it is exact.
///
/// Use it for durations and deadlines of requests, but not where two readings in one turn must differ.
///
/// *Cost*: one system clock reading per turn, and one more per `CACHED_USES_MAX` calls.
#[inline]
#[must_use]
pub fn now() -> Instant {
    TURN.with(|turn| match turn.cached.get() {
        Some(cached) if turn.uses_left.get() > 0 => {
            turn.uses_left.set(turn.uses_left.get() - 1);
            cached
        }
        _ => {
            let now = Instant::now();
            if turn.is_in_turn.get() {
                turn.cached.set(Some(now));
                turn.uses_left.set(CACHED_USES_MAX);
            }
            now
        }
    })
}

/// Begins a turn: the next reading is cached until [`end_turn`].
pub fn begin_turn() {
    TURN.with(|turn| turn.is_in_turn.set(true));
}

/// Ends the turn.
pub fn end_turn() {
    TURN.with(|turn| {
        turn.is_in_turn.set(false);
        turn.cached.set(None);
    });
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn clock_reading_is_cached_within_one_executor_turn() {
        let pass = Duration::from_millis(3);
        let exact = now();
        tokio::time::advance(pass).await;
        assert_eq!(now(), exact + pass, "outside a turn, every reading is new");

        begin_turn();
        let cached = now();
        tokio::time::advance(pass).await;
        assert_eq!(now(), cached);
        end_turn();
        assert_eq!(now(), cached + pass);
        begin_turn();
        assert_eq!(now(), cached + pass);
        tokio::time::advance(pass).await;
        for _ in 1..=CACHED_USES_MAX {
            assert_eq!(now(), cached + pass);
        }
        assert_eq!(now(), cached + pass * 2, "the clock is read again after `CACHED_USES_MAX` uses");
    }
}
