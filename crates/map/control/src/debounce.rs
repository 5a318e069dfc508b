//! Delays work until changes stop, with a limit.

use std::time::Duration;

/// A trailing debounce with a cap: due `quiet_period` after the last change, and at the latest `delay_max` after the
/// first.
#[derive(Debug)]
pub(crate) struct Debounce {
    quiet_period: Duration,
    delay_max: Duration,
    pending: Option<Pending>,
}

#[derive(Debug, Clone, Copy)]
struct Pending {
    first: Duration,
    due: Duration,
}

impl Debounce {
    pub(crate) fn new(quiet_period: Duration, delay_max: Duration) -> Self {
        Self { quiet_period, delay_max: delay_max.max(quiet_period), pending: None }
    }

    /// A change happened.
    pub(crate) fn note_change(&mut self, now: Duration) {
        let first = self.pending.map_or(now, |pending| pending.first);
        self.pending = Some(Pending { first, due: (now + self.quiet_period).min(first + self.delay_max) });
    }

    /// When [`Self::take_due`] returns true; `None` without pending changes.
    pub(crate) fn due(&self) -> Option<Duration> {
        self.pending.map(|pending| pending.due)
    }

    /// Whether it is time to act on the changes. If so, they are cleared.
    pub(crate) fn take_due(&mut self, now: Duration) -> bool {
        let is_due = self.pending.is_some_and(|pending| pending.due <= now);
        if is_due {
            self.pending = None;
        }
        is_due
    }

    /// Clears the changes, because they were processed early.
    pub(crate) fn clear(&mut self) {
        self.pending = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn debounced_change_fires_after_a_quiet_period_or_at_the_maximum_delay() {
        let mut debounce = Debounce::new(ms(100), ms(250));
        assert_eq!(debounce.due(), None);
        debounce.note_change(ms(0));
        assert_eq!(debounce.due(), Some(ms(100)));
        debounce.note_change(ms(90));
        assert_eq!(debounce.due(), Some(ms(190)), "a later change puts it off");
        debounce.note_change(ms(180));
        assert_eq!(debounce.due(), Some(ms(250)), "but not beyond the cap");
        assert!(!debounce.take_due(ms(249)));
        assert!(debounce.take_due(ms(250)));
        assert!(!debounce.take_due(ms(1_000)), "a change is acted on once");
        debounce.note_change(ms(2_000));
        assert_eq!(debounce.due(), Some(ms(2_100)), "the cap counts from the first change of a new burst");
    }
}
