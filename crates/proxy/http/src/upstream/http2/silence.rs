//! Judges a connection by the silence of its backend, without a socket or a clock.
//!
//! A cancelled stream leaves its connection open, so one that a balancer has forgotten would get requests for ever. After an
//! outage of the network, a connection also stalls until TCP's next retransmission, while a new one works at once.

use std::time::Duration;

use tokio::time::Instant;

use crate::upstream::LOSS_DELAY;

/// How long a backend may be silent after a write before it is probed.
const PROBE_DELAY: Duration = Duration::from_secs(2);
/// Time for the reply to a probe, and between two later checks.
const CHECK_PAUSE: Duration = Duration::from_secs(1);
/// How long a connection may be silent after a request that was given up. It is closed after as much time again.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// A probe waits behind uploads. They get the time of a link with this rate, up to a limit.
const UPLOAD_BYTES_PER_SECOND: u64 = 8_000;
const UPLOAD_TIME_MAX: Duration = Duration::from_secs(60);

/// The liveness state of a connection to a backend. Each read resets its timers.
#[derive(Debug, Default)]
pub(super) struct Silence {
    /// The start of the first call since the last read.
    called_at: Option<Instant>,
    /// [`Self::doubt`] has turned a call away, which may wait for the next read.
    is_doubted: bool,
    /// [`Self::report`] has told the other connections of this silence.
    is_reported: bool,
    /// Number of silences that all connections to the backend had reported at the last read.
    known_silences: u64,
    /// [`Self::needs_proof`] has held a call back, which waits for the next read.
    is_awaited: bool,
    /// `None` until the first write.
    pub(super) next_check: Option<Instant>,
    /// The time for the bytes before the probe. `None` until the probe.
    upload_time: Option<Duration>,
    /// The probe has no reply, so the connection gets no new stream.
    pub(super) is_stalled: bool,
    /// The start of a stream that was given up.
    pub(super) unanswered_since: Option<Instant>,
    closes_at: Option<Instant>,
}

impl Silence {
    pub(super) fn handle_call(&mut self, now: Instant) {
        self.called_at.get_or_insert(now);
    }

    /// Whether a new call should take another connection, because no byte has followed an earlier call.
    pub(super) fn doubt(&mut self, now: Instant) -> bool {
        self.is_doubted = self.is_reported || self.called_at.is_some_and(|at| now >= at + LOSS_DELAY);
        self.is_doubted
    }

    /// When [`Self::report`] is due, unless a byte arrives.
    pub(super) fn report_at(&self) -> Option<Instant> {
        if self.is_reported {
            return None;
        }
        self.called_at.map(|at| at + LOSS_DELAY)
    }

    /// Whether the backend's other connections must learn of this silence now.
    pub(super) fn report(&mut self, now: Instant) -> bool {
        let is_due = self.report_at().is_some_and(|at| now >= at);
        self.is_reported |= is_due;
        is_due
    }

    /// Whether a call must wait for the reply to a probe, because another connection has been silent since the last read.
    /// Otherwise each worker would lose a call of its own to a dead link. Without a reply, the wait ends in a doubt.
    pub(super) fn needs_proof(&mut self, now: Instant, silences: u64) -> bool {
        if silences == self.known_silences {
            return false;
        }
        self.handle_call(now);
        self.is_awaited = true;
        !self.doubt(now)
    }

    pub(super) fn handle_write(&mut self, now: Instant) {
        self.next_check.get_or_insert(now + PROBE_DELAY);
    }

    /// Each direction recovers from an outage by itself, so other bytes than the reply to the probe end no stall.
    /// Returns whether calls may have waited for this read.
    pub(super) fn handle_read(&mut self, is_probe_unread: bool, silences: u64) -> bool {
        let before = std::mem::take(self);
        self.known_silences = silences;
        self.is_stalled = before.is_stalled && is_probe_unread;
        // No call is written to a stalled connection, so its checks must go on without one.
        self.next_check = before.next_check.filter(|_| self.is_stalled);
        before.is_doubted || before.is_stalled || before.is_awaited
    }

    /// Returns whether the connection is dead. `probe` sends a probe, and returns the number of bytes before it.
    pub(super) fn check(&mut self, now: Instant, probe: impl FnOnce() -> u64) -> bool {
        if self.next_check.is_none_or(|due| now < due) {
            return false;
        }
        self.next_check = Some(now + CHECK_PAUSE);
        let Some(upload_time) = self.upload_time else {
            self.upload_time =
                Some(Duration::from_secs(probe() / UPLOAD_BYTES_PER_SECOND).min(UPLOAD_TIME_MAX));
            return false;
        };
        self.is_stalled = true;
        self.unanswered_since.is_some_and(|since| now >= since + SILENCE_MAX)
            && now >= *self.closes_at.get_or_insert(now + SILENCE_MAX + upload_time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds of the probe, the stall and the close, with a write in each second.
    fn course(given_up_at: Option<u64>, bytes: u64) -> [Option<u64>; 3] {
        let (start, mut silence) = (Instant::now(), Silence::default());
        let [mut probed, mut stalled] = [None; 2];
        let closed = (0..1_000).find(|second| {
            let now = start + Duration::from_secs(*second);
            silence.handle_write(now);
            if given_up_at == Some(*second) {
                silence.unanswered_since = Some(start);
            }
            let is_dead = silence.check(now, || {
                assert_eq!(probed.replace(*second), None, "one probe");
                bytes
            });
            stalled = stalled.or(silence.is_stalled.then_some(*second));
            is_dead
        });
        [probed, stalled, closed]
    }

    #[test]
    fn connection_is_doubted_from_a_while_after_its_first_call_until_any_byte() {
        let (start, mut silence) = (Instant::now(), Silence::default());
        silence.handle_write(start);
        assert!(!silence.doubt(start + SILENCE_MAX), "no call waits");
        silence.handle_call(start);
        silence.handle_call(start + LOSS_DELAY / 2);
        assert_eq!([LOSS_DELAY / 2, LOSS_DELAY].map(|time| silence.doubt(start + time)), [false, true]);
        silence.handle_read(true, 0);
        assert!(!silence.doubt(start + SILENCE_MAX));
    }

    #[test]
    fn silence_is_reported_once_until_the_next_byte() {
        let start = Instant::now();
        let mut silence = Silence::default();
        for round in [start, start + SILENCE_MAX] {
            assert_eq!(silence.report_at(), None);
            silence.handle_call(round);
            let reports = [1, 2, 3].map(|halves| silence.report(round + LOSS_DELAY * halves / 2));
            assert_eq!(reports, [false, true, false]);
            silence.handle_read(false, 0);
        }
    }

    #[test]
    fn silence_of_another_connection_holds_calls_until_a_byte_or_a_doubt() {
        let start = Instant::now();
        let mut silence = Silence::default();
        assert!(!silence.needs_proof(start, 0));
        assert!(silence.needs_proof(start, 1));
        assert!(silence.handle_read(false, 1), "the call is woken");
        assert!(!silence.needs_proof(start, 1));

        assert!(silence.needs_proof(start, 2));
        assert_eq!(silence.report_at(), Some(start + LOSS_DELAY), "the call is woken then");
        assert!(!silence.needs_proof(start + LOSS_DELAY, 2));
        assert!(silence.doubt(start + LOSS_DELAY));
    }

    #[test]
    fn stall_ends_only_with_the_reply_to_the_probe() {
        let mut silence = Silence { is_stalled: true, ..Silence::default() };
        silence.handle_read(true, 0);
        assert!(silence.is_stalled);
        silence.handle_read(false, 0);
        assert!(!silence.is_stalled);
    }

    #[test]
    fn silent_connection_is_closed_only_after_a_request_was_given_up_and_uploads_have_had_their_time() {
        for (bytes, upload_seconds) in [(100, 0), (80_000, 10), (400_000, 50), (u64::MAX, 60)] {
            assert_eq!(course(None, bytes), [Some(2), Some(3), None]);
            for given_up_at in 0..100 {
                let closed = given_up_at.max(5) + 5 + upload_seconds;
                assert_eq!(course(Some(given_up_at), bytes), [2, 3, closed].map(Some));
            }
        }
    }
}
