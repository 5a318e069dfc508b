//! Logging: `tracing` to stderr, as text for people or JSON for machines.
//!
//! All text for stderr goes through this module. `eprintln!` would panic when the reader has closed the pipe, and block
//! when the reader is slow.

mod journal;
mod lines;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::fmt::Display;
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::panic::PanicHookInfo;
use std::sync::OnceLock;
use std::time::Duration;

use clap::ValueEnum;
use ringway_proxy::metrics::{Metric, Metrics, RegisterError, Series};
use tracing_subscriber::EnvFilter;

use self::journal::JournalFormat;
use self::lines::{LineQueue, LineWriter};
use crate::exit::Failure;
use crate::terminal;

/// Environment variable that holds the log filter, for example `info,ringway_gossip=debug`.
pub(crate) const FILTER_VARIABLE: &str = "RINGWAY_LOG";
/// The log filter, unless the variable is set.
const FILTER_DEFAULT: &str = "info";
/// Longest time that [`flush`] waits for a blocked stderr.
const FLUSH_MAX: Duration = Duration::from_secs(1);

/// The crates that forward requests together with `ringway_proxy`.
const DATA_PLANE: [&str; 2] = ["ringway_http", "ringway_dispatch"];

static LINES: LineQueue = LineQueue::new();

/// The file that gets the log in place of stderr.
static FILE: OnceLock<File> = OnceLock::new();

/// Whether stderr is the systemd journal, which needs a severity on every line.
static IS_JOURNAL: OnceLock<bool> = OnceLock::new();

/// How log lines are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    /// For people.
    Text,
    /// One JSON object a line.
    Json,
}

/// Installs the process's logger. `is_for_file`: the log soon continues in a file, so it has no colours.
///
/// # Errors
/// The filter variable contains an invalid filter, or the system cannot provide a thread or a file descriptor.
pub(crate) fn init(format: LogFormat, is_for_file: bool) -> Result<(), Failure> {
    let stderr = File::from(io::stderr().as_fd().try_clone_to_owned()?);
    let is_journal = *IS_JOURNAL.get_or_init(|| journal::is_journal(&stderr));
    let report_lost = |lines| {
        tracing::warn!(lines, "log lines were lost: stderr could not be written, or was read too slowly");
    };
    std::thread::Builder::new().name("log".to_owned()).spawn(move || LINES.write_to(stderr, report_lost))?;
    std::panic::set_hook(Box::new(report_panic));

    let filter = std::env::var(FILTER_VARIABLE).unwrap_or_else(|_| FILTER_DEFAULT.to_owned());
    let parsed = EnvFilter::builder().parse(with_data_plane(&filter)).map_err(|error| {
        Failure::bad_input(format!(
            "{FILTER_VARIABLE}={filter}: {error}; write a level (error, warn, info, debug, trace) or a list like \
             info,ringway_gossip=debug"
        ))
    })?;
    let builder = tracing_subscriber::fmt()
        .with_env_filter(parsed)
        .with_writer(|| LogWriter)
        .with_ansi(io::stderr().is_terminal() && !is_for_file);
    match (format, is_journal && !is_for_file) {
        (LogFormat::Text, false) => builder.init(),
        (LogFormat::Json, false) => builder.json().flatten_event(true).init(),
        // The journal adds the time.
        (LogFormat::Text, true) => builder.without_time().map_event_format(JournalFormat).init(),
        (LogFormat::Json, true) => {
            builder.json().flatten_event(true).map_event_format(JournalFormat).init();
        }
    }
    Ok(())
}

/// Applies the directives for `ringway_proxy` to the other crates of the data plane as well. A directive that names such a
/// crate itself takes precedence.
fn with_data_plane(filter: &str) -> String {
    let directives = filter.split(',').filter_map(|directive| directive.trim().strip_prefix("ringway_proxy"));
    let of_crates = |rest: &str| DATA_PLANE.map(|name| format!("{name}{rest},")).concat();
    directives.map(of_crates).chain([filter.to_owned()]).collect()
}

/// Writes all later log lines to a file. Messages for people still go to stderr.
pub(crate) fn continue_in_file(file: File) {
    // Only the first file counts, and there is only one caller.
    let _ = FILE.set(file);
}

/// Writes log lines to the file if there is one, otherwise to stderr.
struct LogWriter;

impl Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        match FILE.get() {
            Some(mut file) => file.write(line),
            None => LineWriter(&LINES).write(line),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes a line for people to stderr. Waits until the line is written, so that it appears before later output on
/// stdout.
pub(crate) fn write_line(line: impl Display) {
    write_text(format_args!("{line}\n"));
    flush();
}

/// Like [`write_line`], for the error that ends the process or a thread.
pub(crate) fn write_error(text: impl Display) {
    if IS_JOURNAL.get() == Some(&true) {
        write_text(journal::error(&text.to_string()));
        flush();
    } else {
        write_line(text);
    }
}

/// Queues text for stderr without adding a line feed.
pub(crate) fn write_text(text: impl Display) {
    LINES.push(text.to_string().as_bytes());
}

/// Waits until all lines are written, but for a second at most. Call this before the process ends, because lines that
/// are still queued then are lost.
pub(crate) fn flush() {
    LINES.flush(FLUSH_MAX);
}

/// Registers the metric for lost log lines.
///
/// # Errors
/// The registry has a metric of this name.
pub(crate) fn register_metrics(metrics: &Metrics) -> Result<(), RegisterError> {
    let help = "Log lines lost because stderr could not be written or was read too slowly.";
    metrics.declare([Metric::counter("log_lines_lost_total", help, |lost| Series::single(*lost))], || {
        LINES.lost()
    })
}

/// Reports a panic like the standard library, but does not block on stderr for long.
fn report_panic(panic: &PanicHookInfo<'_>) {
    terminal::restore();
    let thread = std::thread::current();
    let backtrace = Backtrace::capture();
    let trace = match backtrace.status() {
        BacktraceStatus::Captured => format!("stack backtrace:\n{backtrace}"),
        _ => "note: run with `RUST_BACKTRACE=1` in the environment to see a backtrace".to_owned(),
    };
    write_error(format_args!("thread '{}' {panic}\n{trace}", thread.name().unwrap_or("<unnamed>")));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_filter_for_the_proxy_crate_applies_to_all_data_plane_crates() {
        for (filter, expected) in [
            ("info", "info"),
            (
                "warn,ringway_proxy=debug",
                "ringway_http=debug,ringway_dispatch=debug,warn,ringway_proxy=debug",
            ),
            (
                "ringway_proxy::edge=trace, info",
                "ringway_http::edge=trace,ringway_dispatch::edge=trace,ringway_proxy::edge=trace, info",
            ),
        ] {
            assert_eq!(with_data_plane(filter), expected);
        }
    }
}
