//! Timers as data: the set knows which timer is due next, and its owner decides what each timer does.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeBounds;
use std::time::Duration;

/// A set of timers, each with one deadline. Timers with equal deadlines fire in the order of `T`.
///
/// *Cost*: O(log n) per operation.
#[derive(Debug)]
pub struct Timers<T> {
    deadlines: BTreeMap<T, Duration>,
    order: BTreeSet<(Duration, T)>,
}

impl<T> Default for Timers<T> {
    fn default() -> Self {
        Self { deadlines: BTreeMap::new(), order: BTreeSet::new() }
    }
}

impl<T: Ord + Clone> Timers<T> {
    /// Starts a timer, or changes its deadline.
    pub fn set(&mut self, timer: T, at: Duration) {
        if let Some(old) = self.deadlines.insert(timer.clone(), at) {
            if old == at {
                return;
            }
            self.order.remove(&(old, timer.clone()));
        }
        self.order.insert((at, timer));
    }

    /// Starts a timer, or makes it fire earlier. Never postpones it.
    pub fn set_by(&mut self, timer: T, at: Duration) {
        if self.deadline(&timer).is_none_or(|old| at < old) {
            self.set(timer, at);
        }
    }

    /// Stops a timer, if it is set.
    pub fn cancel(&mut self, timer: &T) {
        if let Some((timer, at)) = self.deadlines.remove_entry(timer) {
            self.order.remove(&(at, timer));
        }
    }

    /// The deadline of a timer, if it is set.
    #[must_use]
    pub fn deadline(&self, timer: &T) -> Option<Duration> {
        self.deadlines.get(timer).copied()
    }

    /// The timers in `range` that are set, in the order of `T`.
    pub fn range(&self, range: impl RangeBounds<T>) -> impl Iterator<Item = &T> {
        self.deadlines.range(range).map(|(timer, _)| timer)
    }

    /// The earliest deadline.
    #[must_use]
    pub fn next(&self) -> Option<Duration> {
        self.order.first().map(|(at, _)| *at)
    }

    /// Removes and returns the earliest timer that is due.
    pub fn pop(&mut self, now: Duration) -> Option<T> {
        if self.next()? > now {
            return None;
        }
        let (_, timer) = self.order.pop_first()?;
        self.deadlines.remove(&timer);
        Some(timer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: fn(u64) -> Duration = Duration::from_millis;

    #[test]
    fn due_timers_fire_once_by_deadline_and_then_by_name() {
        let mut timers = Timers::default();
        for (timer, at) in [('c', 1), ('b', 2), ('a', 2), ('d', 3)] {
            timers.set(timer, MS(at));
        }
        assert_eq!(timers.range('b'..'d').collect::<String>(), "bc");
        assert_eq!(std::iter::from_fn(|| timers.pop(MS(2))).collect::<String>(), "cab");
        assert_eq!((timers.next(), timers.deadline(&'a')), (Some(MS(3)), None));
    }

    #[test]
    fn only_set_postpones_a_timer_and_cancel_removes_it() {
        let mut timers = Timers::default();
        for at in [5, 3, 4] {
            timers.set_by('a', MS(at));
        }
        assert_eq!(timers.next(), Some(MS(3)));
        timers.set('a', MS(9));
        assert_eq!(timers.next(), Some(MS(9)));
        timers.cancel(&'a');
        assert_eq!(timers.next(), None);
    }
}
