//! Requests that the access log lacks. No client notices that, because requests never wait for the log.

use ringway_reason::finding::{Code, Finding, Subject};

use super::Judge;
use crate::text;

impl Judge<'_> {
    pub(super) fn lost_log_lines(&self) -> Option<Finding> {
        let before = &self.history.minute_ago(self.latest.at)?.lost_log_lines;
        let latest = &self.latest.lost_log_lines;
        let failed = latest.failed.saturating_sub(before.failed);
        let lost = failed + latest.dropped.saturating_sub(before.dropped);
        if lost == 0 {
            return None;
        }
        let (cause, remedy) = if failed > 0 {
            (
                format!("cannot be written ({})", text::printable(&latest.error)),
                "free space on its disk, or repair the disk or the program that reads it",
            )
        } else {
            (
                "is written too slowly".to_owned(),
                "see whether its disk, or the program that reads the standard output, hangs or is slow",
            )
        };
        let fault = format!("the access log {cause}, so it lacks {lost} of the last minute's lines");
        Some(Finding::warning(Code::AccessLogFails, Subject::Process, fault, remedy))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use ringway_dispatch::metrics::{LostLogLines, TrafficTotals};

    use super::super::RequestHistory;
    use super::super::tests::list_proxy;

    #[test]
    fn lost_lines_of_the_access_log_are_named_with_their_cause_for_a_minute() {
        let failed = LostLogLines { failed: 3, dropped: 1, error: "a.log: full".to_owned() };
        let dropped = LostLogLines { dropped: 4, ..LostLogLines::default() };
        for (lost_log_lines, cause) in [(failed, "cannot be written (a.log: full)"), (dropped, "too slowly")]
        {
            let mut history = RequestHistory::default();
            history.add(Duration::ZERO, &TrafficTotals::default(), list_proxy());
            let totals = TrafficTotals { lost_log_lines, ..TrafficTotals::default() };
            for at in 1..100 {
                history.add(Duration::from_secs(at), &totals, list_proxy());
                let text: String = history.findings().iter().map(ToString::to_string).collect();
                assert_eq!(text.contains(&format!("{cause}, so it lacks 4 ")), at < 70, "{at}: {text}");
                assert_eq!(text.is_empty(), at >= 70, "{at}: {text}");
            }
        }
    }
}
