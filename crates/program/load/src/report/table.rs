//! The tables that the terminal and the HTML page both show.

use ringway_dispatch::access_log::text::rfc3339;

use crate::cost::{Cost, share};
use crate::histogram::Percentiles;
use crate::moves::KeyMoves;
use crate::summary::{ActionResult, Summary};

/// The names of the figures of a [`Cost`].
pub(super) const COST_NAMES: [&str; 6] =
    ["steady after", "p99", "longest wait", "errors", "misses", "keys moved"];
/// The text of a missing value.
pub(super) const UNKNOWN: &str = "-";
/// Longest command in a table, in characters.
const COMMAND_CHARS_MAX: usize = 60;

/// Rows of text. The first cell of a row names the row. A row with only that cell is a heading.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table {
    /// The names of the columns.
    pub head: Vec<String>,
    /// The rows.
    pub rows: Vec<Vec<String>>,
}

/// The counts and latencies of the parts of a run.
#[must_use]
pub fn parts_table(summary: &Summary) -> Table {
    let head = ["latency in ms", "requests", "errors", "p50", "p90", "p99", "p99.9", "max"];
    let rows = summary.parts().map(|(name, part)| {
        let Percentiles { p50, p90, p99, p999, max, .. } = part.latency_ms;
        let ms = [p50, p90, p99, p999, max]
            .map(|ms| if ms.is_nan() { UNKNOWN.to_owned() } else { format!("{ms:.2}") });
        [name.to_owned(), part.requests.to_string(), part.errors.to_string()].into_iter().chain(ms).collect()
    });
    Table { head: head.map(String::from).into(), rows: rows.collect() }
}

/// The baseline and the cost of each action. `None` without actions.
#[must_use]
pub fn actions_table(summary: &Summary) -> Option<Table> {
    let has_misses = summary.miss_rate.is_some();
    let row = |name: String, cost| [name].into_iter().chain(cost_cells(cost, has_misses)).collect();
    let mut rows = vec![row("before the first action".to_owned(), Some(summary.baseline.as_ref()?))];
    let of_action = |it| row(action_name(it, summary.options.warmup_seconds), it.cost.as_ref());
    rows.extend(summary.actions.iter().map(of_action));
    Some(Table { head: ["action"].into_iter().chain(COST_NAMES).map(String::from).collect(), rows })
}

/// The limits behind the steady times of these actions.
#[must_use]
pub fn limits_text(actions: &[ActionResult]) -> Option<String> {
    let Some(limits) = actions.first()?.cost.as_ref()?.limits else {
        return Some("`steady after` follows the rule of an earlier release".to_owned());
    };
    Some(format!(
        "steady after the last second with over {} errors, {} misses, {} ms mean wait or {} ms longest wait",
        percent(limits.error_rate),
        percent(limits.miss_rate),
        limits.mean_wait_ms,
        limits.longest_wait_ms
    ))
}

/// The share of the compared keys that have moved, beside the least possible one.
#[must_use]
pub fn moves_text(moves: KeyMoves) -> String {
    format!("{} of {} (least {})", percent(moves.share), moves.compared, percent(moves.least_share))
}

/// The clock times of the load, warm-up included, in the format of the access log.
#[must_use]
pub fn times_text(summary: &Summary) -> String {
    format!("{} to {}", rfc3339(summary.load_began_unix_ms), rfc3339(summary.load_ended_unix_ms))
}

/// The clock time at some seconds after the first arrival, or before it.
pub(super) fn clock_time(load_began_unix_ms: u64, seconds: f64) -> String {
    rfc3339(load_began_unix_ms.saturating_add_signed((seconds * 1e3).round() as i64))
}

/// The start of an action in the measured phase, and its name or command.
pub(super) fn action_name(action: &ActionResult, warmup_seconds: f64) -> String {
    let at = action.at_seconds.map_or(action.planned_seconds, |at| at - warmup_seconds);
    format!(
        "{at:.1} s: {}",
        one_line(&action.name.as_ref().unwrap_or(&action.command).trim().replace('\n', "; "))
    )
}

/// The figures of [`COST_NAMES`].
pub(super) fn cost_cells(cost: Option<&Cost>, has_misses: bool) -> [String; 6] {
    let Some(cost) = cost.filter(|cost| cost.requests > 0) else { return [UNKNOWN; 6].map(String::from) };
    let steady = match (cost.steady_after_seconds, cost.disturbed_by.as_deref().map(one_line)) {
        (Some(seconds), Some(cause)) => format!("{seconds:.1} s ({cause})"),
        (None, Some(cause)) => format!("not yet ({cause})"),
        (Some(_), None) => "at once".to_owned(),
        (None, None) => UNKNOWN.to_owned(),
    };
    [
        steady,
        cost.p99_ms.map_or_else(|| UNKNOWN.to_owned(), milliseconds),
        milliseconds(cost.longest_wait_ms),
        count_of(cost.errors, cost.requests),
        if has_misses { count_of(cost.misses, cost.reads) } else { UNKNOWN.to_owned() },
        cost.keys_moved.map_or_else(|| UNKNOWN.to_owned(), moves_text),
    ]
}

/// A count with its share of a total.
pub(super) fn count_of(count: u64, total: u64) -> String {
    if count == 0 { "0".to_owned() } else { format!("{count} ({})", percent(share(count, total))) }
}

pub(super) fn percent(share: f64) -> String {
    if share > 0.0 && share < 0.000_5 { "<0.1 %".to_owned() } else { format!("{:.1} %", 100.0 * share) }
}

/// A time with at least three digits, or [`UNKNOWN`] for NaN.
pub(super) fn milliseconds(ms: f64) -> String {
    match ms {
        ..10.0 => format!("{ms:.2} ms"),
        ..100.0 => format!("{ms:.1} ms"),
        100.0.. => format!("{ms:.0} ms"),
        _ => UNKNOWN.to_owned(),
    }
}

/// A text on one short line.
pub(super) fn one_line(text: &str) -> String {
    let words = text.split(|c: char| c.is_whitespace() || c.is_control()).filter(|word| !word.is_empty());
    let line = Vec::from_iter(words).join(" ");
    match line.char_indices().nth(COMMAND_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &line[..end]),
        None => line,
    }
}
