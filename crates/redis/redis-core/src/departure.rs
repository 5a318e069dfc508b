//! When a proxy that stops, or that a hot restart has replaced, closes a client.
//!
//! A library replaces a closed connection before its next command. It cannot repeat a command that crosses the close, or
//! half of a transaction. So a client is closed when it has just fallen quiet, which is far from its next command.

use std::time::Duration;

/// A client that has been quiet for this long after a command has ended its burst.
const QUIET_TIME: Duration = Duration::from_millis(70);
/// A client that sends nothing for this long is closed without a burst. Polling workers show their rhythm sooner.
const IDLE_TIME: Duration = Duration::from_secs(1);
/// A client that is never quiet is closed this long before the end of the drain, so that it gets its last replies.
const LAST_REPLIES_TIME: Duration = Duration::from_secs(1);

/// What a client is doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Activity {
    /// All its commands have their replies.
    Quiet,
    /// A command is arriving, or awaits its reply.
    Busy,
    /// It has sent `WATCH` or `MULTI`, and has not ended that transaction.
    InTransaction,
}

/// The search for the moment to close one client.
#[derive(Debug)]
pub struct Departure {
    /// When the client is closed if it stays quiet. `None`: the client has been told to leave by itself.
    quiet_close_at: Option<Duration>,
    busy_close_at: Duration,
    drain_end: Duration,
    was_active: bool,
}

impl Departure {
    /// For a client that does not know of the stop.
    #[must_use]
    pub fn new(now: Duration, drain_end: Duration) -> Self {
        let busy_close_at = drain_end.saturating_sub(LAST_REPLIES_TIME);
        Self { quiet_close_at: Some(now + IDLE_TIME), busy_close_at, drain_end, was_active: false }
    }

    /// For a client that has been told to connect anew until `leave_by`.
    #[must_use]
    pub fn announced(leave_by: Duration, drain_end: Duration) -> Self {
        Self { quiet_close_at: None, busy_close_at: leave_by.min(drain_end), drain_end, was_active: false }
    }

    /// When the client must be closed if its activity stays. `has_sent`: bytes have arrived since the last call.
    pub fn close_at(&mut self, now: Duration, activity: Activity, has_sent: bool) -> Duration {
        if has_sent || self.was_active {
            self.quiet_close_at = self.quiet_close_at.map(|_| now + QUIET_TIME);
        }
        self.was_active = activity != Activity::Quiet;
        match activity {
            Activity::Quiet => {
                self.quiet_close_at.map_or(self.busy_close_at, |at| at.min(self.busy_close_at))
            }
            Activity::Busy => self.busy_close_at,
            Activity::InTransaction => self.drain_end,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DRAIN_MS: u64 = 15_000;

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    /// The millisecond in which a client with this activity is closed.
    fn closed_in(mut departure: Departure, activity: impl Fn(u64) -> Activity) -> u64 {
        let is_closed = |now: &u64| departure.close_at(ms(*now), activity(*now), false) <= ms(*now);
        (0..=DRAIN_MS).find(is_closed).expect("the drain closes every client")
    }

    #[test]
    fn periodic_client_is_closed_early_in_a_pause_at_every_phase() {
        for burst in [Activity::Busy, Activity::InTransaction] {
            for (work, pause) in [(1, 100), (5, 500), (100, 200), (300, 990), (2_000, 100)] {
                for phase in (0..work + pause).step_by(7) {
                    let position = |now: u64| (now + phase) % (work + pause);
                    let activity = |now| if position(now) < work { burst } else { Activity::Quiet };
                    let closed = closed_in(Departure::new(ms(0), ms(DRAIN_MS)), activity);
                    assert_eq!(
                        ms(position(closed)),
                        ms(work) + QUIET_TIME,
                        "{burst:?} {work} {pause} {phase}"
                    );
                }
            }
        }
    }

    #[test]
    fn client_without_a_pause_is_closed_between_transactions_before_the_drain_ends() {
        for length in [2, 30, 400] {
            let activity = |now| if now % length == 1 { Activity::Busy } else { Activity::InTransaction };
            for departure in
                [Departure::new(ms(0), ms(DRAIN_MS)), Departure::announced(ms(14_000), ms(DRAIN_MS))]
            {
                let closed = closed_in(departure, activity);
                assert_eq!(activity(closed), Activity::Busy);
                assert!((14_000..DRAIN_MS).contains(&closed), "closed in ms {closed}");
            }
        }
    }

    #[test]
    fn idle_client_waits_a_second_and_an_open_transaction_the_whole_drain() {
        assert_eq!(closed_in(Departure::new(ms(0), ms(DRAIN_MS)), |_| Activity::Quiet), 1_000);
        assert_eq!(closed_in(Departure::announced(ms(9_000), ms(DRAIN_MS)), |_| Activity::Quiet), 9_000);
        assert_eq!(closed_in(Departure::new(ms(0), ms(DRAIN_MS)), |_| Activity::InTransaction), DRAIN_MS);
    }
}
