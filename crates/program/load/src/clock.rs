//! The run's clock, and a timer that is more precise than a millisecond.

use std::io;
use std::time::Duration;

use rustix::time::{
    ClockId, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, clock_gettime,
    timerfd_create, timerfd_settime,
};
use tokio::net::unix::pipe::Receiver;

/// A second on a [`Clock`].
pub(crate) const SECOND: u64 = 1_000_000_000;

/// `CLOCK_MONOTONIC` in nanoseconds since shortly before the run began; never 0.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock {
    origin: u64,
    /// Wall-clock time at the origin, in milliseconds since 1970, because the cluster's events carry wall-clock time.
    pub(crate) origin_unix_ms: u64,
}

impl Clock {
    #[expect(
        clippy::disallowed_methods,
        reason = "places the cluster's events on the run's time axis; decides nothing"
    )]
    pub(crate) fn start() -> Self {
        let wall = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        let origin_unix_ms = wall.map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX));
        Self { origin: monotonic() - 1, origin_unix_ms }
    }

    /// Wall-clock time in milliseconds since 1970.
    pub(crate) fn unix_ms(&self) -> u64 {
        self.unix_ms_at(self.now())
    }

    /// The wall-clock time of a time on this clock, in milliseconds since 1970.
    pub(crate) fn unix_ms_at(&self, time: u64) -> u64 {
        self.origin_unix_ms + time / 1_000_000
    }

    /// Sleeps until `deadline`, with the precision of tokio's timers.
    pub(crate) async fn sleep_until(&self, deadline: u64) {
        tokio::time::sleep(Duration::from_nanos(deadline.saturating_sub(self.now()))).await;
    }

    /// Nanoseconds since the origin, at least 1.
    ///
    /// *Cost*: one vDSO call.
    pub(crate) fn now(&self) -> u64 {
        monotonic().saturating_sub(self.origin).max(1)
    }
}

fn monotonic() -> u64 {
    let now = clock_gettime(ClockId::Monotonic);
    // Both parts of this clock are never negative.
    now.tv_sec.unsigned_abs() * 1_000_000_000 + now.tv_nsec.unsigned_abs()
}

/// Sleeps until a time of a [`Clock`].
///
/// The timers of tokio have a resolution of a millisecond and round up. That would add half a millisecond to the median
/// of every latency. A timer descriptor is precise to a few microseconds.
#[derive(Debug)]
pub(crate) struct Pacer {
    clock: Clock,
    /// The timer descriptor, read like a pipe: eight bytes when the timer expires. (tokio's `AsyncFd` needs unsafe
    /// code.)
    timer: Receiver,
}

impl Pacer {
    /// # Errors
    /// The system has no descriptor left.
    pub(crate) fn new(clock: Clock) -> io::Result<Self> {
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let timer = timerfd_create(TimerfdClockId::Monotonic, flags)?;
        Ok(Self { clock, timer: Receiver::from_owned_fd_unchecked(timer)? })
    }

    /// Sleeps until `deadline`. Returns immediately if it has passed. Fails if the timer cannot be set.
    pub(crate) async fn sleep_until(&self, deadline: u64) -> io::Result<()> {
        while self.clock.now() < deadline {
            let at = Duration::from_nanos(self.clock.origin + deadline);
            let it_value = Timespec {
                tv_sec: i64::try_from(at.as_secs()).unwrap_or(i64::MAX),
                tv_nsec: i64::from(at.subsec_nanos()),
            };
            let spec = Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value };
            timerfd_settime(&self.timer, TimerfdTimerFlags::ABSTIME, &spec)?;
            loop {
                self.timer.readable().await?;
                match self.timer.try_read(&mut [0; 8]) {
                    Ok(_) => break,
                    // The descriptor was readable because of an earlier setting.
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn pacer_sleeps_until_a_future_deadline() {
        let clock = Clock::start();
        let pacer = Pacer::new(clock).unwrap();
        for _ in 0..3 {
            let deadline = clock.now() + 2_300_000;
            pacer.sleep_until(deadline).await.unwrap();
            assert!(clock.now() >= deadline);
        }
        pacer.sleep_until(1).await.unwrap();
    }
}
