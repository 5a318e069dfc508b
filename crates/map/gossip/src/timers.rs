//! The timers of one member. `core` decides what each one does.

use ringway_base::Timers;

use crate::members::{SELF, Slot};

/// The kinds of timers. Each timer can be set only once at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// The probe period ends: the results of its probes are evaluated, and the next probes begin.
    ProbePeriod,
    /// A direct ping was not answered in time: other members are asked to ping.
    ProbeTimeout,
    /// The next round of gossip.
    Gossip,
    /// The member list has changed: the neighbours in the broadcast tree are chosen again.
    Relink,
    /// The broadcast tree sends its next packets.
    Flush,
    /// The next round of anti-entropy.
    AntiEntropy,
    /// Checks whether any message has come.
    Isolation,
    /// The other process with this member's id did not answer in time.
    Contest,
    /// A suspicion runs out.
    Suspicion(Slot),
    /// A dead or departed member is to be forgotten.
    Forget(Slot),
    /// A ping on behalf of another member has not been answered yet: the requester gets a nack.
    RelayNack(u32),
    /// A ping on behalf of another member is given up.
    RelayEnd(u32),
    /// A member in standby asks for the group's state.
    Standby,
}

/// The suspects in table order, from `first` on and then from the beginning.
pub(crate) fn suspects_from(timers: &Timers<Timer>, first: Slot) -> impl Iterator<Item = Slot> {
    let from_first = timers.range(Timer::Suspicion(first)..);
    let before_first = timers.range(Timer::Suspicion(SELF)..Timer::Suspicion(first));
    let suspect = |timer: &Timer| match timer {
        Timer::Suspicion(slot) => Some(*slot),
        _ => None,
    };
    from_first.map_while(suspect).chain(before_first.map_while(suspect))
}
