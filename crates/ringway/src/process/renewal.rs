//! Decides when changed files are used, and when unusable files are reported. It reads no file and no clock.

use std::time::Duration;

/// Time between two rounds of readings.
pub(super) const READ_INTERVAL: Duration = Duration::from_secs(10);
/// Files are a warning when they have been unusable for more rounds than this, which is a minute.
const PATIENCE_ROUNDS: u32 = 6;

/// The readings of files that are renewed together. `T` is their content.
pub(super) struct Renewal<T> {
    pub(super) in_use: T,
    last: Option<Result<T, String>>,
    /// The number of the reading that has begun and not ended.
    pending: Option<u64>,
    /// The error in `last` has been logged.
    is_logged: bool,
    /// An operator has asked for a reading since the last usable one.
    is_urgent: bool,
    rounds_since_usable: u32,
}

impl<T: Clone + PartialEq> Renewal<T> {
    pub(super) fn new(in_use: T) -> Self {
        Self { in_use, last: None, pending: None, is_logged: false, is_urgent: false, rounds_since_usable: 0 }
    }

    /// Returns whether a reading with this number should begin. Only an operator replaces a reading that hangs.
    pub(super) fn begin(&mut self, round: u64, is_forced: bool) -> bool {
        self.rounds_since_usable += u32::from(!is_forced);
        self.is_urgent |= is_forced;
        let begins = is_forced || self.pending.is_none();
        self.pending = if begins { Some(round) } else { self.pending };
        begins
    }

    /// Returns the content to use or the error to log, if there is one. Two readings in a row must agree, because a file
    /// that is half written can be valid: a chain without its end, or a list without some authorities.
    pub(super) fn end(
        &mut self,
        round: u64,
        is_forced: bool,
        read: Result<T, String>,
    ) -> Option<Result<T, String>> {
        self.pending.take_if(|pending| *pending == round)?;
        let is_stable = self.last.replace(read.clone()).as_ref() == Some(&read);
        let is_new = read.as_ref().map_or(!self.is_logged, |content| *content != self.in_use);
        self.is_logged = is_stable || is_forced;
        if read.is_ok() {
            (self.rounds_since_usable, self.is_urgent) = (0, false);
        }
        (is_forced || (is_stable && is_new)).then_some(read)
    }

    /// The error that [`Self::end`] has returned, while it lasts.
    pub(super) fn logged_problem(&self) -> Option<&str> {
        match &self.last {
            Some(Err(error)) if self.is_logged => Some(error),
            _ => None,
        }
    }

    /// Why the files cannot be used, once that is worth a warning.
    pub(super) fn problem(&self) -> Option<&str> {
        let is_lasting = self.rounds_since_usable > PATIENCE_ROUNDS;
        match &self.last {
            Some(Err(error)) => (is_lasting || self.is_urgent).then_some(error),
            _ => is_lasting.then_some("the file system has not responded for a minute"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_sequence_of_readings_uses_or_logs_a_content_at_its_second_reading_only() {
        const ROUNDS: u32 = 8;
        let contents = [Ok(0), Ok(1), Err("no key".to_owned()), Err("cut off".to_owned())];
        for sequence in 0..4_usize.pow(ROUNDS) {
            let (mut renewal, mut history) = (Renewal::new(0), Vec::new());
            for round in 0..ROUNDS {
                let read = &contents[sequence / 4_usize.pow(round) % 4];
                history.insert(0, read);
                let is_second = history.iter().take_while(|it| **it == read).count() == 2;
                let expected = (is_second && *read != Ok(renewal.in_use)).then(|| read.clone());
                assert!(renewal.begin(round.into(), false));
                assert_eq!(renewal.end(round.into(), false, read.clone()), expected, "{history:?}");
                renewal.in_use = expected.and_then(Result::ok).unwrap_or(renewal.in_use);
                let failures = history.iter().take_while(|it| it.is_err()).count();
                assert_eq!(renewal.problem().is_some(), failures >= 7, "{history:?}");
            }
        }
    }

    #[test]
    fn hanging_reading_is_a_warning_and_cannot_undo_a_later_one() {
        let mut renewal = Renewal::new(0);
        assert!(renewal.begin(0, true));
        assert!((1..8).all(|round| !renewal.begin(round, false)), "no further thread");
        assert!(renewal.problem().is_some_and(|problem| problem.contains("not responded")));
        assert!(renewal.begin(8, true));
        assert_eq!(renewal.end(8, true, Ok(2)), Some(Ok(2)));
        assert_eq!((renewal.end(0, true, Ok(1)), renewal.problem()), (None, None));
    }
}
