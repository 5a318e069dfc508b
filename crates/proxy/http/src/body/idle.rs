//! The limit on pauses inside a body.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use thiserror::Error;
use tokio::time::{Instant, Sleep};

/// Stands for "no limit" where a duration is added to a time: a year, which no request outlives.
pub const UNLIMITED: Duration = Duration::from_secs(365 * 24 * 3_600);

/// A body in which nothing moved for longer than its limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("nothing moved in the body for {limit:?}")]
pub struct BodyIdle {
    /// The configured limit.
    pub limit: Duration,
}

/// Measures how long no byte of a body has moved.
///
/// *Cost*: nothing until a body has to wait. Then one timer per body, which is reset only when it fires. An
/// [`UNLIMITED`] pause needs no timer.
#[derive(Debug)]
pub struct BodyIdleTimer {
    limit: Duration,
    since: Option<Instant>,
    timer: Option<Pin<Box<Sleep>>>,
}

impl BodyIdleTimer {
    /// A timer for pauses of at most `limit`.
    #[must_use]
    pub fn new(limit: Duration) -> Self {
        Self { limit, since: None, timer: None }
    }

    /// The longest pause.
    #[must_use]
    pub fn limit(&self) -> Duration {
        self.limit
    }

    /// Changes the limit. Call this before the first pause, because a timer that is already set is not moved to an
    /// earlier time.
    pub(crate) fn set_limit(&mut self, limit: Duration) {
        self.limit = limit;
    }

    /// Ends the current pause: bytes have moved.
    pub fn end(&mut self) {
        self.since = None;
    }

    /// Call this while no byte moves. Ready when the pause has reached the limit.
    pub fn poll_expired(&mut self, cx: &mut Context<'_>) -> Poll<BodyIdle> {
        self.poll_expired_after(cx, || None)
    }

    /// [`Self::poll_expired`] for one direction of an exchange. A peer may finish the other direction first, so the pause
    /// begins no earlier than `active_at`, the last movement there. It is called only when the timer fires.
    pub fn poll_expired_after(
        &mut self,
        cx: &mut Context<'_>,
        active_at: impl Fn() -> Option<Instant>,
    ) -> Poll<BodyIdle> {
        if self.limit >= UNLIMITED {
            return Poll::Pending;
        }
        let since = *self.since.get_or_insert_with(Instant::now);
        let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(since + self.limit)));
        loop {
            ready!(timer.as_mut().poll(cx));
            let due = active_at().map_or(since, |active_at| active_at.max(since)) + self.limit;
            if timer.deadline() >= due {
                return Poll::Ready(BodyIdle { limit: self.limit });
            }
            // The timer was set for an earlier pause, which ended in time.
            timer.as_mut().reset(due);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn body_idle_timeout_restarts_with_each_frame() {
        let start = Instant::now();
        let mut pause = BodyIdleTimer::new(Duration::from_secs(30));
        let mut wait = tokio::time::interval(Duration::from_secs(20));
        wait.tick().await;
        // Movement every 20 s: the 30 s timer fires in between and is reset.
        for _ in 0..3 {
            tokio::select! {
                _ = wait.tick() => pause.end(),
                _ = poll_fn(|cx| pause.poll_expired(cx)) => panic!("there was movement"),
            }
        }
        let idle = poll_fn(|cx| pause.poll_expired(cx)).await;
        assert_eq!(idle, BodyIdle { limit: Duration::from_secs(30) });
        assert_eq!(start.elapsed().as_secs(), 90, "30 s after the last movement at 60 s");
    }

    #[tokio::test]
    async fn unlimited_pause_allocates_no_timer() {
        let mut pause = BodyIdleTimer::new(UNLIMITED);
        assert!(pause.poll_expired(&mut Context::from_waker(std::task::Waker::noop())).is_pending());
        assert!(pause.timer.is_none());
    }
}
