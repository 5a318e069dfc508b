//! The report: one HTML page without external resources, in light and dark colours.
//!
//! The markup is also well-formed XML. The only script shows the values under the pointer. A table has the same values,
//! so the page is complete without the script.

mod compare;
mod page;
mod plot;
mod servers;
mod shares;
mod table;

use std::collections::BTreeMap;
use std::fmt::Write;

use crate::audit::AuditReport;
use crate::observer::Event;
use crate::summary::{ActionResult, SecondOf, Summary};
pub use compare::{COMPARED_MAX, CompareError, Comparison};
use page::{escape, list};
use plot::{Axis, Combine, Curve, Mark, Plot, clock};
pub use shares::backends_table;
pub use table::{Table, actions_table, limits_text, moves_text, parts_table, times_text};
use table::{clock_time, milliseconds, percent};

/// Maximum number of marks in a plot. Events without a mark are only in the list.
const MARKS_MAX: usize = 60;
/// Maximum number of marks for partition events. If there are more, none is drawn, because the plots of moves show
/// these events better.
const PARTITION_MARKS_MAX: usize = 8;
/// Maximum number of events in the list.
const EVENTS_LISTED: usize = 500;
/// Maximum number of violations that are shown in full.
const VIOLATIONS_LISTED: usize = 20;

const THROUGHPUT_UNIT: &str = "successful responses per second, by the time of the response";
const ERRORS_UNIT: &str = "per second, by the scheduled time";
const HIT_RATE_UNIT: &str = "percent of the successful reads that found a value";

/// The HTML page.
#[must_use]
pub fn html(summary: &Summary) -> String {
    let verdict = if summary.passed { ("good", "passed") } else { ("bad", "failed") };
    let mut out = page::open(verdict.1, "run");
    let _ = writeln!(
        out,
        "<header><h1>ringway load <span class=\"verdict {}\">{}</span></h1><p class=\"asked\">{}<br/>{}</p></header>",
        verdict.0,
        verdict.1,
        escape(&asked_for(summary)),
        times_text(summary)
    );
    list(&mut out, "bad", &summary.failures);
    list(&mut out, "note", &summary.notes);
    tiles(&mut out, summary);
    list(&mut out, "note", summary.ramp.map(|ramp| format!("The ramp {ramp}")).as_slice());
    if let Some(table) = actions_table(summary) {
        page::table(&mut out, "What each action cost", &table);
        list(&mut out, "note", limits_text(&summary.actions).as_slice());
    }
    let axis = Axis { end: summary.series.len().max(1) as f64, warmup: summary.options.warmup_seconds };
    let plots = plots(summary);
    let marks = action_marks(&summary.actions, 0.0).chain(marks(&summary.events, axis.end));
    page::figures(&mut out, &plots, &axis, &Vec::from_iter(marks));
    page::table(&mut out, "Latency by part", &parts_table(summary));
    if let Some(table) = backends_table(summary) {
        page::table(&mut out, "Responses by backend", &table);
    }
    errors(&mut out, summary);
    if let Some(audit) = &summary.audit {
        audit_section(&mut out, audit);
    }
    outputs(&mut out, &summary.actions, summary.load_began_unix_ms);
    events(&mut out, &summary.events, summary.load_began_unix_ms, axis.warmup);
    page::close(out, &plots, &axis, Some(summary.load_began_unix_ms))
}

fn asked_for(summary: &Summary) -> String {
    let options = &summary.options;
    let shares: Vec<String> = options
        .shares
        .iter()
        .filter(|(_, share)| **share > 0.0)
        .map(|(name, share)| format!("{:.0} % {}", share * 100.0, name.replace('_', "-")))
        .collect();
    format!(
        "{} at {}{}/s for {} ({} warm-up), {} keys ({}), values of {} bytes, {}; seed {}",
        options.targets.join(", "),
        options.rate,
        options.rate_end.map(|end| format!(" to {end}")).unwrap_or_default(),
        clock(options.duration_seconds),
        clock(options.warmup_seconds),
        options.keys,
        options.distribution,
        options.value_bytes,
        if shares.is_empty() { "only writes".to_owned() } else { shares.join(", ") },
        options.seed,
    )
}

/// The most important numbers, in large print.
fn tiles(out: &mut String, summary: &Summary) {
    out.push_str("<section class=\"tiles\">");
    let mut tile = |name: &str, value: String, bad: bool| {
        let class = if bad { " bad" } else { "" };
        let _ = write!(
            out,
            "<div class=\"tile{class}\"><b>{}</b><span>{}</span></div>",
            escape(&value),
            escape(name)
        );
    };
    let ms = &summary.latency_ms;
    tile("requests", summary.requests.to_string(), false);
    tile("errors", summary.errors.to_string(), summary.errors > 0);
    if let Some(rate) = summary.miss_rate {
        tile(&format!("misses: {} of the reads", percent(rate)), summary.absent.to_string(), false);
    }
    tile("p50", milliseconds(ms.p50), false);
    tile("p99", milliseconds(ms.p99), false);
    tile("slowest success", milliseconds(ms.max), false);
    tile("unknown outcomes", summary.unknown.to_string(), false);
    let audited = [
        ("lost", summary.lost),
        ("stale", summary.stale),
        ("phantom", summary.phantom),
        ("against a condition", summary.condition),
    ];
    for (name, count) in audited {
        if let Some(count) = count {
            tile(name, count.to_string(), count > 0);
        }
    }
    if let Some(moved) = summary.partitions_moved {
        tile("partitions moved", moved.to_string(), false);
    }
    if let Some(moves) = summary.keys_moved.filter(|_| summary.actions.is_empty()) {
        tile(
            &format!("keys moved; least possible: {}", percent(moves.least_share)),
            percent(moves.share),
            false,
        );
    }
    out.push_str("</section>\n");
}

fn plots(summary: &Summary) -> Vec<Plot> {
    let scheduled = summary.options.warmup_seconds + summary.options.duration_seconds;
    let series = &summary.series[..whole_seconds(summary.series.len(), scheduled)];
    let curve = |name, colour, combine, value: fn(&SecondOf) -> Option<f64>| {
        Curve::new(name, colour, series.len(), combine, |second| value(&series[second]))
    };
    let latencies = vec![
        curve("slowest", 3, Combine::Max, |second| Some(second.max)),
        curve("p99", 2, Combine::Max, |second| Some(second.p99)),
        curve("p50", 1, Combine::Max, |second| Some(second.p50)),
    ];
    let title = "Latency of successful requests, from their scheduled time";
    let responses = curve("responses", 1, Combine::Mean, |second| Some(second.responses as f64));
    let errors = curve("errors", 4, Combine::Mean, |second| Some(second.errors as f64));
    let mut plots = vec![
        Plot { logarithmic: true, ..Plot::new(title, "milliseconds, logarithmic", "ms", latencies) },
        Plot::new("Throughput", THROUGHPUT_UNIT, "", vec![responses]),
        Plot::new("Errors", ERRORS_UNIT, "", vec![errors]),
    ];
    if summary.miss_rate.is_some() {
        let hits = curve("hit rate", 1, Combine::Mean, |second| hit_percent(second.reads, second.misses));
        plots.push(Plot::new("Hit rate", HIT_RATE_UNIT, "%", vec![hits]));
    }
    plots.extend(servers::plot("", series.len(), |second| series.get(second).map(|it| &it.servers)));
    let gauges = [
        ("Requests held", "at the end of each second", curve("held", 1, Combine::Max, |second| second.held)),
        ("Partitions moved", "since the start", curve("moved", 1, Combine::Max, |second| second.moved)),
        ("Handoffs under way", "partitions", curve("handoffs", 2, Combine::Max, |second| second.handoffs)),
    ];
    let known =
        gauges.into_iter().filter(|(.., curve)| curve.points.iter().any(|(_, value)| value.is_some()));
    plots.extend(known.map(|(title, unit, curve)| Plot::new(title, unit, "", vec![curve])));
    plots
}

/// The seconds of a series that are plotted. A last second that the schedule fills only in part would look like a fall.
fn whole_seconds(length: usize, scheduled_seconds: f64) -> usize {
    let is_stopped_early = (length as f64) < scheduled_seconds;
    let is_last_partial = is_stopped_early || length as f64 > scheduled_seconds;
    if is_last_partial && length > 1 { length - 1 } else { length }
}

fn hit_percent(reads: u64, misses: u64) -> Option<f64> {
    (reads > 0).then(|| 100.0 * reads.saturating_sub(misses) as f64 / reads as f64)
}

/// The marks for the actions that have started, on an axis that begins `offset` seconds after the first arrival.
fn action_marks(actions: &[ActionResult], offset: f64) -> impl Iterator<Item = Mark> {
    actions.iter().filter_map(move |action| {
        Some(Mark {
            at: action.at_seconds? - offset,
            label: table::one_line(action.name.as_ref().unwrap_or(&action.command)),
            is_action: true,
        })
    })
}

/// The marks for events. Events of the same kind in the same second share one mark.
fn marks(events: &[Event], end: f64) -> Vec<Mark> {
    let mut groups: BTreeMap<(bool, i64, &str), Vec<&Event>> = BTreeMap::new();
    for event in events.iter().filter(|event| (0.0..=end).contains(&event.at_seconds)) {
        let is_partition = event.subject.starts_with("partition");
        groups.entry((is_partition, event.at_seconds.floor() as i64, &event.kind)).or_default().push(event);
    }
    let mark = |((_, _, kind), events): ((bool, i64, &str), Vec<&Event>)| {
        let kind = kind.replace('_', " ");
        let label = match events.as_slice() {
            [event] => format!("{kind} {}", event.subject),
            [first, ..] if events.iter().all(|event| event.subject == first.subject) => {
                format!("{kind} {} ×{}", first.subject, events.len())
            }
            _ => format!("{kind} ×{}", events.len()),
        };
        Mark { at: events[0].at_seconds, label, is_action: false }
    };
    let partition_marks = groups.keys().filter(|(of_partition, _, _)| *of_partition).count();
    let drawn = groups.into_iter().filter(|(key, _)| !key.0 || partition_marks <= PARTITION_MARKS_MAX);
    let mut marks: Vec<Mark> = drawn.take(MARKS_MAX).map(mark).collect();
    marks.sort_by(|a, b| a.at.total_cmp(&b.at));
    marks
}

fn errors(out: &mut String, summary: &Summary) {
    if summary.errors_by_kind.is_empty() {
        return;
    }
    out.push_str("<h2>Errors by kind</h2><table><tbody>");
    for (kind, count) in &summary.errors_by_kind {
        let _ = write!(out, "<tr><th>{}</th><td>{count}</td></tr>", escape(kind));
    }
    out.push_str("</tbody></table>\n");
}

fn audit_section(out: &mut String, audit: &AuditReport) {
    let verdict = match (audit.violated(), audit.passed()) {
        (0, true) => {
            "Every key's history is linearizable, and every acknowledged write was there at the end."
        }
        (0, false) => "No violation was found, but not everything could be checked.",
        _ => "The service broke its promise.",
    };
    let _ = writeln!(
        out,
        "<h2>Audit</h2><p>{verdict} {} operations in {} windows checked; {} windows undecided, {} keys unreadable at the end, \
         {} operations unchecked.</p>",
        audit.operations, audit.windows, audit.undecided, audit.unread, audit.unchecked
    );
    for violation in audit.violations.iter().take(VIOLATIONS_LISTED) {
        let history: String = violation
            .history
            .iter()
            .map(|line| {
                let class =
                    if violation.text.starts_with(line.as_str()) { " class=\"offender\"" } else { "" };
                format!("<li{class}>{}</li>", escape(line))
            })
            .collect();
        let _ = writeln!(
            out,
            "<details open=\"open\"><summary><b>{}</b> {} at {:.3} s of the run's clock: {}</summary><ol>{history}</ol></details>",
            escape(violation.kind),
            escape(&violation.key),
            violation.at_seconds,
            escape(&violation.text)
        );
    }
}

/// The commands in full, with their output.
fn outputs(out: &mut String, actions: &[ActionResult], load_began_unix_ms: u64) {
    if !actions.is_empty() {
        out.push_str("<h2>Output of the actions</h2>");
    }
    for ActionResult { planned_seconds, at_seconds, command, took_seconds, failure, output, .. } in actions {
        let result =
            failure.clone().unwrap_or_else(|| format!("took {} s", took_seconds.unwrap_or_default()));
        let time =
            at_seconds.map(|at| format!(" ({})", clock_time(load_began_unix_ms, at))).unwrap_or_default();
        let _ = writeln!(
            out,
            "<details{}><summary>{planned_seconds} s{time}: <code>{}</code> {}</summary><pre>{}</pre></details>",
            if failure.is_some() { " open=\"open\"" } else { "" },
            escape(command),
            escape(&result),
            if output.is_empty() { "(no output)".to_owned() } else { escape(output) },
        );
    }
}

fn events(out: &mut String, events: &[Event], load_began_unix_ms: u64, warmup_seconds: f64) {
    if events.is_empty() {
        return;
    }
    out.push_str("<h2>Events</h2><table><tbody>");
    for event in events.iter().take(EVENTS_LISTED) {
        let _ = write!(
            out,
            "<tr><td>{:.1} s</td><td>{}</td><th>{}</th><td class=\"text\">{}</td></tr>",
            event.at_seconds - warmup_seconds,
            clock_time(load_began_unix_ms, event.at_seconds),
            escape(&event.kind.replace('_', " ")),
            escape(if event.text.is_empty() { &event.subject } else { &event.text })
        );
    }
    out.push_str("</tbody></table>\n");
    if events.len() > EVENTS_LISTED {
        let _ = writeln!(
            out,
            "<p class=\"note\">{} more are in the JSON file.</p>",
            events.len() - EVENTS_LISTED
        );
    }
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
