//! What `ringway load` prints.

use std::fmt::Write;
use std::io::IsTerminal;

use ringway_admin::text::{printable, table_of};
use ringway_load::report::{
    Comparison, Table, actions_table, backends_table, limits_text, moves_text, parts_table, times_text,
};
use ringway_load::{RunProgress, Summary};

use crate::log;

/// Seconds between progress lines if stderr is not a terminal.
const QUIET_LINE_EVERY: u64 = 10;
/// Largest number of violations that are printed. The JSON file and the report list more.
const VIOLATIONS_SHOWN: usize = 5;

/// Shows the progress. On a terminal, one line is updated; otherwise, a new line is printed every [`QUIET_LINE_EVERY`]
/// seconds.
pub(super) struct Progress {
    terminal: bool,
    ticks: u64,
    /// Whether the end of the preparation was reported.
    is_start_reported: bool,
}

impl Progress {
    pub(super) fn new() -> Self {
        Self { terminal: std::io::stderr().is_terminal(), ticks: 0, is_start_reported: false }
    }

    pub(super) fn show(&mut self, tick: &RunProgress) {
        if self.terminal {
            log::write_text(format_args!("\r\x1b[K{tick}"));
        } else if !self.is_start_reported && !tick.elapsed.is_zero() {
            self.is_start_reported = true;
            log::write_line("prepared: the load has started");
        } else if self.ticks > 0 && self.ticks.is_multiple_of(QUIET_LINE_EVERY) {
            log::write_line(tick);
        }
        self.ticks += 1;
    }

    pub(super) fn end(&self) {
        if self.terminal {
            log::write_line("");
        }
    }
}

pub(super) fn summary(summary: &Summary) -> String {
    let Summary { requests, errors, unknown, absent, reads, .. } = summary;
    let error_percent = 100.0 * summary.error_rate;
    let mut out =
        format!("requests {requests}, errors {errors} ({error_percent:.4} %), unknown outcomes {unknown}\n");
    let _ = writeln!(out, "time: {}", times_text(summary));
    if let Some(rate) = summary.miss_rate {
        let _ = writeln!(out, "misses: {absent} of {reads} reads found no value ({:.2} %)", 100.0 * rate);
    }
    if let Some(moves) = summary.keys_moved.filter(|_| summary.actions.is_empty()) {
        let _ = writeln!(out, "keys moved: {}", moves_text(moves));
    }
    let _ = write!(out, "\n{}", table(&parts_table(summary)));
    for (kind, count) in &summary.errors_by_kind {
        let _ = writeln!(out, "error: {kind}: {count}");
    }
    out.extend(backends_table(summary).map(|backends| format!("\n{}", table(&backends))));
    out.extend(actions_table(summary).map(|actions| format!("\n{}", table(&actions))));
    out.extend(limits_text(&summary.actions).map(|limits| limits + "\n"));
    for action in
        summary.actions.iter().filter(|action| action.failure.is_some() && !action.output.is_empty())
    {
        let _ = writeln!(out, "\noutput of the action at {} s:", action.planned_seconds);
        action.output.lines().for_each(|line| _ = writeln!(out, "  | {line}"));
    }
    out.push('\n');
    if let Some(audit) = &summary.audit {
        let _ = writeln!(
            out,
            "audit: {} operations in {} windows: {} lost, {} stale, {} phantom, {} against a condition, {} undecided",
            audit.operations,
            audit.windows,
            audit.lost,
            audit.stale,
            audit.phantom,
            audit.condition,
            audit.undecided
        );
        for violation in audit.violations.iter().take(VIOLATIONS_SHOWN) {
            let (kind, key, at, text) =
                (violation.kind, &violation.key, violation.at_seconds, &violation.text);
            let _ = writeln!(out, "  {kind} {} at {at:.3} s: {}", printable(key), printable(text));
        }
    }
    summary.notes.iter().for_each(|note| _ = writeln!(out, "note: {}", printable(note)));
    let ramp = summary.options.rate_end.map(|end| format!(" --ramp-to {end}")).unwrap_or_default();
    let (reached, asked) = (summary.ok_per_second, summary.options.rate);
    let _ = writeln!(out, "rate: {reached:.1} successful requests/s (--rate {asked}{ramp})");
    out.extend(summary.ramp.map(|ramp| format!("ramp: {ramp}\n")));
    match summary.failures.as_slice() {
        [] => out.push_str("ok\n"),
        failures => failures.iter().for_each(|failure| _ = writeln!(out, "NOT OK: {}", printable(failure))),
    }
    out
}

pub(super) fn comparison(comparison: &Comparison) -> String {
    let mut figures = comparison.table();
    for heading in figures.rows.iter_mut().filter(|row| row.len() == 1) {
        heading[0].insert(0, '\n');
    }
    let notes = comparison.notes().into_iter().map(|note| format!("note: {}\n", printable(&note)));
    let regressions = comparison.regressions().iter().map(|it| format!("NOT OK: {}\n", printable(it)));
    table(&figures) + &String::from_iter(notes.chain(regressions))
}

fn table(Table { head, rows }: &Table) -> String {
    table_of(head, rows)
}
