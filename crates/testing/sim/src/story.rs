//! The timeline of a run: a few dozen lines about its faults and their effects.

use std::fmt::Display;
use std::time::Duration;

/// Maximum number of lines of a timeline; further ones are only counted.
pub const TIMELINE_LINES_MAX: usize = 120;
/// Maximum number of members that a line names; further ones are only counted.
const NAMES_SHOWN_MAX: usize = 8;

/// Events in order of time.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Timeline {
    lines: Vec<(Duration, String)>,
    left_out: u64,
    /// The text and the members of the last line, while further members may be added to it.
    grouped: Option<(&'static str, Vec<usize>)>,
    grouped_since: Duration,
}

impl Timeline {
    /// Adds a line.
    pub fn add(&mut self, at: Duration, what: impl Into<String>) {
        self.grouped = None;
        if self.lines.len() < TIMELINE_LINES_MAX {
            self.lines.push((at, what.into()));
        } else {
            self.left_out += 1;
        }
    }

    /// Adds an event of one member. If the previous line has the same text, the member is added to that line, which
    /// keeps its time.
    pub(crate) fn add_grouped(&mut self, at: Duration, what: &'static str, index: usize) {
        let mut members = match self.grouped.take().filter(|(before, _)| *before == what) {
            Some((_, members)) => {
                self.lines.pop();
                members
            }
            None => Vec::new(),
        };
        let since = if members.is_empty() { at } else { self.grouped_since };
        members.push(index);
        self.add(since, format!("{what}: {}", names(&members)));
        self.grouped_since = since;
        // Beyond the maximum the line was not stored, so no members can be added to it.
        self.grouped = (self.left_out == 0).then_some((what, members));
    }

    /// All lines, with world time.
    #[must_use]
    pub fn lines(&self) -> &[(Duration, String)] {
        &self.lines
    }

    /// Number of lines that were left out beyond [`TIMELINE_LINES_MAX`].
    #[must_use]
    pub fn left_out(&self) -> u64 {
        self.left_out
    }
}

/// Names of members: `n3`, `n1 n4 n7`, or the first names and the number of the others.
#[must_use]
pub fn names<T: Display>(members: &[T]) -> String {
    let mut named: Vec<String> =
        members.iter().take(NAMES_SHOWN_MAX).map(|index| format!("n{index}")).collect();
    let more = members.len() - named.len();
    if more > 0 {
        named.push(format!("and {more} more"));
    }
    if named.is_empty() { "nobody".to_owned() } else { named.join(" ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeline_has_a_maximum_length_and_counts_omitted_lines() {
        let mut timeline = Timeline::default();
        (0..TIMELINE_LINES_MAX + 5).for_each(|line| timeline.add(Duration::ZERO, line.to_string()));
        assert_eq!((timeline.lines().len(), timeline.left_out()), (TIMELINE_LINES_MAX, 5));
    }

    #[test]
    fn equal_events_of_several_members_share_one_timeline_line() {
        let second = Duration::from_secs(1);
        let mut timeline = Timeline::default();
        timeline.add(second, "start");
        (3..6).for_each(|index| timeline.add_grouped(index as u32 * second, "joins", index));
        timeline.add(7 * second, "a fault");
        timeline.add_grouped(8 * second, "joins", 6);
        timeline.add_grouped(9 * second, "ends", 6);
        let lines: Vec<(u64, &str)> =
            timeline.lines().iter().map(|(at, what)| (at.as_secs(), what.as_str())).collect();
        let expected =
            [(1, "start"), (3, "joins: n3 n4 n5"), (7, "a fault"), (8, "joins: n6"), (9, "ends: n6")];
        assert_eq!(lines, expected);
    }

    #[test]
    fn simulator_output_lists_at_most_eight_node_names() {
        assert_eq!(names::<u32>(&[]), "nobody");
        assert_eq!(names(&[3]), "n3");
        let ten: Vec<u32> = (0..10).collect();
        assert_eq!(names(&ten), "n0 n1 n2 n3 n4 n5 n6 n7 and 2 more");
    }
}
