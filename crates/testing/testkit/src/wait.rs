//! Waits for events. A test that waits for a fixed time instead fails on a busy machine.

#![expect(clippy::disallowed_methods, reason = "real processes and sockets run on the real clock")]

use std::time::{Duration, Instant};

/// Longest wait for anything. Generous, because test machines are often busy: slowness alone must not fail a test.
pub const TIMEOUT: Duration = Duration::from_secs(180);

/// Polls `check` until it returns a value. Returns the value and how long that took.
#[track_caller]
pub fn eventually<T>(what: &str, mut check: impl FnMut() -> Option<T>) -> (T, Duration) {
    let start = now();
    loop {
        if let Some(value) = check() {
            return (value, start.elapsed());
        }
        assert!(start.elapsed() < TIMEOUT, "not within {TIMEOUT:?}: {what}");
        pause();
    }
}

/// [`eventually`] for a task. The limit is real time also where tokio's clock is paused, because that clock jumps while a
/// socket or a thread is still at work.
#[cfg(feature = "tokio")]
pub async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let start = now();
    while !holds().await {
        assert!(start.elapsed() < TIMEOUT, "not within {TIMEOUT:?}: {what}");
        // Short while the event is likely to be near, and then cheap.
        tokio::time::sleep((start.elapsed() / 10).clamp(Duration::from_millis(1), POLL_INTERVAL)).await;
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Reads the clock, to bound a wait for real processes.
#[must_use]
pub fn now() -> Instant {
    Instant::now()
}

/// Sleeps between two polls.
pub fn pause() {
    std::thread::sleep(POLL_INTERVAL);
}

/// Sleeps while processes run: to pace a load, or to let a fault last. Never use this to wait for an event.
pub fn wait_for(time: Duration) {
    std::thread::sleep(time);
}

/// Runs a closure. Returns its result and how long it took.
pub fn timed<T>(action: impl FnOnce() -> T) -> (T, Duration) {
    let start = now();
    let result = action();
    (result, start.elapsed())
}
