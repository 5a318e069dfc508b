//! Standby: two processes have one id and one address during a restart, and only one of them may speak for the member.
//!
//! The other process follows the group by joins that carry no state. Such a join changes nothing at its receiver, and
//! the response comes on the same stream, so the process needs no port.

use std::time::Duration;

use crate::core::{Gossip, Mode};
use crate::members::SELF;
use crate::timers::Timer;

/// Pause between two requests for the group's state.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Gossip {
    /// Begins or ends the standby. In standby, this member only reads the group's state, unnoticed by the group. The
    /// caller must leave datagrams and stream requests to the other process.
    pub fn set_standby(&mut self, now: Duration, is_standby: bool) {
        if is_standby {
            self.mode = Mode::Standby;
            // The other process would get their acks.
            self.probes.clear();
            self.timers.set(Timer::Standby, now + POLL_INTERVAL);
        } else if self.is_standby() {
            self.mode = Mode::Active;
            self.timers.cancel(&Timer::Standby);
            self.spread_member(now, SELF);
            self.schedule_relink(now);
            self.join_random_member(now);
        }
    }

    /// See [`Self::set_standby`].
    #[must_use]
    pub fn is_standby(&self) -> bool {
        self.mode == Mode::Standby
    }

    pub(crate) fn on_standby_due(&mut self, now: Duration) {
        self.timers.set(Timer::Standby, now + POLL_INTERVAL);
        self.join_random_member(now);
    }

    fn join_random_member(&mut self, now: Duration) {
        let slot = self.members.sample(1, None, &mut self.rng).first().copied();
        let addr = slot.and_then(|slot| self.members.at(slot)).map(|member| member.addr);
        self.join(now, addr.as_slice());
    }
}
