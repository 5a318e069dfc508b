//! The progress of a command that takes longer than a second: one line on stderr, and an estimate of the time left.

use std::fmt::Display;
use std::io::IsTerminal;
use std::time::Duration;

use ringway_admin::text;
use ringway_member::clock::Clock;

use crate::log;

/// Time between two lines if stderr is not a terminal.
const QUIET_INTERVAL: Duration = Duration::from_secs(10);

/// A line that is updated in place on a terminal. Elsewhere, a new line is printed every [`QUIET_INTERVAL`]. Dropping
/// this value removes the line from the terminal.
pub(crate) struct ProgressLine {
    is_terminal: bool,
    started_at: Duration,
    shown_at: Option<Duration>,
}

impl ProgressLine {
    pub(crate) fn new() -> Self {
        Self { is_terminal: std::io::stderr().is_terminal(), started_at: Clock::now(), shown_at: None }
    }

    /// Time since the start.
    pub(crate) fn elapsed(&self) -> Duration {
        Clock::now().saturating_sub(self.started_at)
    }

    /// Shows this text in place of the last one.
    pub(crate) fn show(&mut self, text: impl Display) {
        let now = Clock::now();
        if self.is_terminal {
            log::write_text(format_args!("\r\x1b[K{text}"));
        } else if now.saturating_sub(self.shown_at.unwrap_or(self.started_at)) >= QUIET_INTERVAL {
            log::write_line(text);
        } else {
            return;
        }
        self.shown_at = Some(now);
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        if self.is_terminal && self.shown_at.is_some() {
            log::write_text("\r\x1b[K");
            log::flush();
        }
    }
}

/// `25 % done, about 30 s more`: an estimate from the pace so far. `None` before the first progress.
pub(crate) fn estimate(elapsed: Duration, share_done: f64) -> Option<String> {
    let share_done = share_done.min(1.0);
    let seconds_left = elapsed.as_secs_f64() * (1.0 - share_done) / share_done;
    (share_done > 0.0)
        .then(|| format!("{:.0} % done, about {} more", 100.0 * share_done, text::seconds(seconds_left)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remaining_time_is_estimated_from_the_share_already_done() {
        let ten = Duration::from_secs(10);
        assert_eq!(estimate(ten, 0.25).as_deref(), Some("25 % done, about 30 s more"));
        assert_eq!(estimate(ten, 0.0), None);
        assert_eq!(estimate(ten, 1.2).as_deref(), Some("100 % done, about 1 s more"));
    }
}
