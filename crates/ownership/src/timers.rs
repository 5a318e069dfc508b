//! The timers of one node: which one is due next. `engine` decides what each one does.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringway_topology::{Owner, Partition};

/// A timer. Each exists at most once.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// When to request leases from the owners of all led partitions.
    RequestLeases,
    /// When the last lease granted to this owner expires.
    GrantEnds(Owner),
    /// When to start queued moves.
    Moves,
    /// When a primary has to send appends, heartbeats or copy orders, or to advance its move.
    PrimaryDuties(Partition),
    /// When a primary has to check again whether its partition should move.
    ReviewMove(Partition),
    /// When an owner has to check whether the primary is gone.
    Takeover(Partition),
    /// When a candidate repeats its last message.
    Candidacy(Partition),
    /// When to send a decided claim to its primary again.
    RepeatClaim(Partition),
    /// When to check whether the data of a partition that moved away may be dropped.
    Cleanup(Partition),
}

/// A set of timers, ordered by time. *Cost*: O(log n) per operation.
#[derive(Debug, Default)]
pub(crate) struct Timers {
    deadlines: BTreeMap<Timer, Duration>,
    order: BTreeSet<(Duration, Timer)>,
}

impl Timers {
    /// Starts a timer, or changes its time.
    pub(crate) fn set(&mut self, timer: Timer, at: Duration) {
        if let Some(old) = self.deadlines.insert(timer.clone(), at) {
            if old == at {
                return;
            }
            self.order.remove(&(old, timer.clone()));
        }
        self.order.insert((at, timer));
    }

    /// Starts a timer, or makes it fire earlier. Never postpones it.
    pub(crate) fn set_by(&mut self, timer: Timer, at: Duration) {
        if self.deadlines.get(&timer).is_none_or(|old| at < *old) {
            self.set(timer, at);
        }
    }

    pub(crate) fn cancel(&mut self, timer: &Timer) {
        if let Some(at) = self.deadlines.remove(timer) {
            self.order.remove(&(at, timer.clone()));
        }
    }

    pub(crate) fn next(&self) -> Option<Duration> {
        self.order.first().map(|(at, _)| *at)
    }

    /// Removes and returns the earliest timer that is due.
    pub(crate) fn pop(&mut self, now: Duration) -> Option<Timer> {
        if self.next()? > now {
            return None;
        }
        let (_, timer) = self.order.pop_first()?;
        self.deadlines.remove(&timer);
        Some(timer)
    }
}
