//! The rule for the start of an overload: a long backlog keeps growing by new clients.
//!
//! A backlog is long with half of `wait_max` of work. It grows by a *step* when the router has gained
//! [clients](super::clients) for a share of it. One step is a burst, or the start of clients that wait for each response.
//! Overload begins with a further step, some time after the first one, that finds this node's backlog at a new peak. If
//! the load has not risen, the node has only become slower, as after a pause or a failover. That time is then long enough
//! to catch up. The count begins anew when steps have stayed away for that time, and for `wait_max`.

use std::time::Duration;

use super::OPEN_MIN;

/// A step is this part of the open requests.
const STEPS_PER_BACKLOG: u32 = 32;
/// A smaller step may be chance.
const STEP_MIN: u32 = 8;
/// The time from the first step until a step begins an overload, as a part of `wait_max`, if the load has risen.
const RISE_TIMES_PER_WAIT: u32 = 8;
/// That time if the load has not risen, as a multiple of `wait_max`.
const CATCH_UP_WAITS: u32 = 4;

/// A round in which all responses were slow.
#[derive(Debug, Clone, Copy)]
pub(super) struct Observation {
    pub(super) now: Duration,
    pub(super) open: u32,
    pub(super) is_long: bool,
    pub(super) responses: u32,
    /// New requests less responses, at this node.
    pub(super) surplus: i64,
    /// At all nodes.
    pub(super) new_clients: i64,
    pub(super) has_load_risen: bool,
}

/// The steps of a backlog.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Growth {
    first_step_at: Option<Duration>,
    step_began: Duration,
    /// Since `step_began`.
    new_clients: i64,
    /// The sum since the first step, and its highest value.
    surplus: i64,
    peak: i64,
}

impl Growth {
    /// Adds a round. Returns whether the backlog has grown for so long that the node is overloaded.
    pub(super) fn goes_on(&mut self, round: &Observation, wait_max: Duration) -> bool {
        let now = round.now;
        let time =
            if round.has_load_risen { wait_max / RISE_TIMES_PER_WAIT } else { wait_max * CATCH_UP_WAITS };
        if !round.is_long || now > self.step_began + time.max(wait_max) {
            *self = Self { step_began: now, ..Self::default() };
        }
        if self.first_step_at.is_some() {
            self.surplus += round.surplus;
            self.peak = self.peak.max(self.surplus);
        }
        self.new_clients += round.new_clients;
        let step = (round.open / STEPS_PER_BACKLOG).max(STEP_MIN);
        if !round.is_long || self.new_clients < i64::from(step) {
            return false;
        }
        self.step_began = now;
        self.new_clients = 0;
        let first_step_at = *self.first_step_at.get_or_insert(now);
        // The backlog of a disk that commits in groups varies by the responses of a round.
        let has_grown = self.surplus == self.peak && self.surplus > i64::from(round.responses.max(OPEN_MIN));
        has_grown && now >= first_step_at + time
    }
}
