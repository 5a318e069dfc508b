//! Texts and small tables for people.

use std::time::Duration;

use crate::api::NodeHealth;
use ringway_control::ownership::MovePhase;
use ringway_topology::{Health, Phase};

/// A node's health.
pub fn health(health: Health) -> &'static str {
    NodeHealth::from(health).as_str()
}

/// A node's health, as it is in JSON, as the end of a sentence about the node.
pub(crate) fn state_of(health: NodeHealth) -> String {
    match health {
        NodeHealth::Left => "has stopped".to_owned(),
        NodeHealth::Unknown => "has not been seen yet".to_owned(),
        health => format!("is {health}"),
    }
}

/// A backend's state, or the progress of its slow start if the backend is well.
pub fn with_warming(state: &str, percent: Option<&u32>) -> String {
    percent
        .filter(|_| state == "alive")
        .map_or_else(|| state.to_owned(), |percent| format!("warming, {percent} %"))
}

/// A node's phase.
pub fn phase(phase: Phase) -> &'static str {
    match phase {
        Phase::Active => "active",
        Phase::Leaving => "leaving",
    }
}

/// The phase of a move.
pub(crate) fn move_phase(phase: MovePhase) -> &'static str {
    match phase {
        MovePhase::Preparing => "preparing",
        MovePhase::Copying => "copying",
        MovePhase::Fenced => "fenced",
        MovePhase::Proposed => "proposed",
        MovePhase::Committed => "committed",
        MovePhase::Aborted => "aborted",
    }
}

/// `1 copy`, `3 copies`.
pub fn copies(count: u8) -> String {
    if count == 1 { "1 copy".to_owned() } else { format!("{count} copies") }
}

/// A number of bytes for people: `1.5 MiB`.
pub fn bytes(count: u64) -> String {
    const UNITS: [&str; 5] = ["KiB", "MiB", "GiB", "TiB", "PiB"];
    let mut value = count as f64 / 1024.0;
    if count < 1024 {
        return format!("{count} B");
    }
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    format!("{value:.1} {}", UNITS[unit])
}

/// A rough duration for people: `42 s`, `4 min`, `2.5 h`, `3 days`.
pub fn seconds(seconds: f64) -> String {
    match seconds {
        ..90.0 => format!("{:.0} s", seconds.max(1.0)),
        90.0..5_400.0 => format!("{:.0} min", seconds / 60.0),
        5_400.0..172_800.0 => format!("{:.1} h", seconds / 3_600.0),
        _ => format!("{:.0} days", seconds / 86_400.0),
    }
}

/// Parses the duration of a flag or a query. It is written as in a file, but a number without a unit is seconds.
///
/// # Errors
/// The text is no duration. The message shows valid ones.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let unit = if text.parse::<f64>().is_ok() { "s" } else { "" };
    ringway_config::parse_duration(&format!("{text}{unit}"))
        .map_err(|_| format!("`{text}` is no time; write it like 500ms, 30s, 5m or 1h30m"))
}

/// The text with its control characters escaped, so that text from elsewhere cannot control the terminal.
pub fn printable(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        if c.is_control() { out.extend(c.escape_default()) } else { out.push(c) }
    }
    out
}

/// Ascending numbers with consecutive ones as a range: `0-5,9`.
pub fn ranges(numbers: impl IntoIterator<Item = u32>) -> String {
    let mut ranges: Vec<(u32, u32)> = Vec::new();
    for number in numbers {
        match ranges.last_mut() {
            Some((_, last)) if last.checked_add(1) == Some(number) => *last = number,
            _ => ranges.push((number, number)),
        }
    }
    let words = ranges.into_iter().map(|(first, last)| match first == last {
        true => first.to_string(),
        false => format!("{first}-{last}"),
    });
    words.collect::<Vec<_>>().join(",")
}

/// Like [`ranges()`], for messages: after eight ranges, an ellipsis stands for the rest.
pub fn first_ranges(numbers: impl IntoIterator<Item = u32>) -> String {
    const RANGES_MAX: usize = 8;
    let all = ranges(numbers);
    match all.match_indices(',').nth(RANGES_MAX - 1) {
        Some((end, _)) => format!("{},…", &all[..end]),
        None => all,
    }
}

/// Parses the output of [`ranges()`]. Parts that are not a valid range are skipped.
pub(crate) fn parse_ranges(ranges: &str) -> impl Iterator<Item = u32> {
    let range = |text: &str| {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        Some(first.parse().ok()?..=last.parse().ok()?)
    };
    ranges.split(',').filter_map(range).flatten()
}

/// Left-aligned columns, two spaces apart, no trailing space.
pub fn table<const N: usize>(header: [&str; N], rows: &[[String; N]]) -> String {
    table_of(&header.map(str::to_owned), rows)
}

/// Like [`table`], for any number of columns. A row with fewer cells than the header does not widen the columns.
pub fn table_of(header: &[String], rows: &[impl AsRef<[String]>]) -> String {
    let all = || [header].into_iter().chain(rows.iter().map(AsRef::as_ref));
    let full = || all().filter(|row| row.len() == header.len());
    let width = |column: usize| full().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..header.len()).map(width).collect();
    let line = |cells: &[String]| {
        let padded: Vec<String> =
            cells.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        format!("{}\n", padded.join("  ").trim_end())
    };
    all().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_names_at_most_eight_ranges() {
        assert_eq!(first_ranges([0, 1, 2, 5]), "0-2,5");
        assert_eq!(first_ranges((0..16).step_by(2)), "0,2,4,6,8,10,12,14");
        assert_eq!(first_ranges((0..1_000).step_by(2)), "0,2,4,6,8,10,12,14,…");
    }

    #[test]
    fn byte_counts_are_shown_in_units_from_bytes_to_pebibytes() {
        for (count, expected) in [(0, "0 B"), (1_023, "1023 B"), (1_536, "1.5 KiB"), (3 << 30, "3.0 GiB")] {
            assert_eq!(bytes(count), expected);
        }
        assert!(bytes(u64::MAX).ends_with("PiB"));
    }

    #[test]
    fn durations_are_shown_in_units_from_seconds_to_days() {
        for (time, expected) in
            [(0.2, "1 s"), (42.4, "42 s"), (240.0, "4 min"), (9_000.0, "2.5 h"), (180_000.0, "2 days")]
        {
            assert_eq!(seconds(time), expected);
        }
    }

    #[test]
    fn formatted_partition_ranges_can_be_parsed_back() {
        for (written, expected) in [(&[][..], ""), (&[7], "7"), (&[0, 1, 2, 3, 9, 11, 12], "0-3,9,11-12")] {
            assert_eq!(ranges(written.iter().copied()), expected);
            assert_eq!(parse_ranges(expected).collect::<Vec<_>>(), written);
        }
        assert_eq!(parse_ranges("x,3-,5").collect::<Vec<_>>(), [5]);
    }

    #[test]
    fn columns_of_a_printed_table_are_aligned() {
        let rows = [["a".to_owned(), "1".to_owned()], ["long".to_owned(), String::new()]];
        assert_eq!(table(["id", "n"], &rows), "id    n\na     1\nlong\n");
    }

    #[test]
    fn durations_with_units_from_milliseconds_to_hours_are_parsed() {
        for (text, ms) in [("500ms", 500), ("30s", 30_000), ("2", 2_000), ("1.5m", 90_000), ("1h", 3_600_000)]
        {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for wrong in ["", "s", "5M", "-1s", "1.2.3s", "99999999999999999999h"] {
            assert!(parse_duration(wrong).is_err(), "{wrong}");
        }
    }
}
