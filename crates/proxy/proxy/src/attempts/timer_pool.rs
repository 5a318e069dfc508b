//! A pool of timers, for timeouts that are set for every request and almost never expire.
//!
//! Creating and dropping a timer changes the runtime's timer wheel twice. Moving an existing timer to a later time only
//! changes a number in the timer; the wheel notices when it reaches the old time. So every request reuses a timer of an
//! earlier request.

use std::cell::RefCell;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::time::{Instant, Sleep, sleep_until};

/// Maximum number of unused timers: as many as a worker has requests in flight at the default limit.
const IDLE_TIMERS_MAX: usize = 4_096;

/// One worker's timers. An unused timer may still expire once, which wakes a task in vain.
#[derive(Debug, Default)]
pub(crate) struct TimerPool {
    idle: RefCell<Vec<Pin<Box<Sleep>>>>,
}

/// A timer lent to one request.
#[derive(Debug)]
pub(crate) struct PooledTimer<'a> {
    /// `None` only while the timer is being dropped.
    timer: Option<Pin<Box<Sleep>>>,
    pool: &'a TimerPool,
}

impl TimerPool {
    /// A timer that expires at `at`.
    ///
    /// *Cost*: an atomic exchange if the new time is later than the timer's last one, otherwise the lock of the timer
    /// wheel.
    #[inline]
    pub(crate) fn set(&self, at: Instant) -> PooledTimer<'_> {
        let idle_timer = self.idle.borrow_mut().pop();
        let timer = match idle_timer {
            Some(mut timer) => {
                timer.as_mut().reset(at);
                timer
            }
            None => Box::pin(sleep_until(at)),
        };
        PooledTimer { timer: Some(timer), pool: self }
    }
}

impl PooledTimer<'_> {
    /// Ready once the timer has expired.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.timer.as_mut().map_or(Poll::Ready(()), |timer| timer.as_mut().poll(cx))
    }
}

impl Drop for PooledTimer<'_> {
    #[inline]
    fn drop(&mut self) {
        let mut idle = self.pool.idle.borrow_mut();
        if idle.len() < IDLE_TIMERS_MAX {
            idle.extend(self.timer.take());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn reused_timer_expires_only_at_its_new_time() {
        const S: Duration = Duration::from_secs(1);
        let timers = TimerPool::default();
        let start = Instant::now();
        // Each timer is returned before it expires and then reused: for a later time, for an earlier time, and after
        // its old time has passed.
        for (timeout, wait) in [(15, 3), (15, 3), (1, 0), (40, 20), (2, 2), (5, 5)] {
            let started = Instant::now();
            let mut timer = timers.set(started + S * timeout);
            let has_expired = tokio::time::timeout(S * wait, poll_fn(|cx| timer.poll(cx))).await.is_ok();
            assert_eq!(has_expired, wait >= timeout, "set to {timeout} s, waited {wait} s");
        }
        assert_eq!(start.elapsed(), S * 33);
        assert_eq!(timers.idle.borrow().len(), 1, "one timer served them all");
    }
}
