//! `ringway load`: an open-loop load generator that checks consistency. See docs/guide/load-testing.md.

use std::ffi::OsString;
use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, ValueEnum};
use ringway_admin::text::parse_duration;
use ringway_admin::text::table;
use ringway_load::workload::{Distribution, Mix, Preset, THETA};
use ringway_load::{LoadError, Objectives, Options, Reads, RunProgress, Summary, Target};

use crate::commands::print;
use crate::exit::{self, Failure};
use crate::log;

/// Seconds between progress lines if stderr is not a terminal.
const QUIET_LINE_EVERY: u64 = 10;
/// Largest number of violations that are printed. The JSON file and the report list more.
const VIOLATIONS_SHOWN: usize = 5;

/// Arguments of `load`.
#[derive(Debug, Args)]
pub(crate) struct LoadArgs {
    /// A URL that gets requests: `http://host:port`, or with `{key}` in its path (default `/kv/{key}`). Any other path
    /// gets `GET`s alone. Or `redis://[USER@]HOST[:PORT][/DATABASE]`, with a password in `REDISCLI_AUTH`. Repeatable.
    #[arg(long = "target", value_name = "URL", required = true)]
    targets: Vec<Target>,
    /// Requests per second, sent at even intervals even when responses are slow.
    #[arg(long, value_name = "PER_SECOND", default_value_t = 1_000.0)]
    rate: f64,
    /// Length of the measurement, for example 30s, 500ms or 5m.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = parse_duration)]
    duration: Duration,
    /// Length of the load before the measurement.
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = parse_duration)]
    warmup: Duration,
    /// Number of keys.
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    keys: u32,
    /// Share of reads, 0 to 1. Requests that are neither reads nor deletes are writes. Default: 0.5, and 1 for a path
    /// without `{key}`.
    #[arg(long, value_name = "SHARE")]
    read_ratio: Option<f64>,
    /// Share of deletes, 0 to 1.
    #[arg(long, value_name = "SHARE", default_value_t = 0.0)]
    delete_ratio: f64,
    /// Size of every value in bytes.
    #[arg(long, value_name = "BYTES", default_value_t = 100)]
    value_bytes: usize,
    /// Seed of the sequence of requests. The same seed repeats the sequence.
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Popularity of the keys: `uniform`, `zipf` (theta 0.99) or `zipf:THETA`.
    #[arg(long, value_name = "NAME")]
    distribution: Option<Distribution>,
    /// A YCSB core workload instead of the ratios. In E, 1 to 100 reads replace each scan.
    #[arg(long, value_enum, value_name = "A-F", ignore_case = true, conflicts_with_all = ["read_ratio", "delete_ratio"])]
    workload: Option<Ycsb>,
    /// Write every key once before the load.
    #[arg(long)]
    preload: bool,
    /// Maximum number of connections, over all targets. Further requests wait for a free one.
    #[arg(long, value_name = "N", default_value_t = 4_096)]
    connections: usize,
    /// Timeout of a request, counted from its scheduled time. Keep it longer than the proxy's, which is 15 s by
    /// default.
    #[arg(long, value_name = "TIME", default_value = "20s", value_parser = parse_duration)]
    timeout: Duration,
    /// Check that the history of every key is linearizable: no write is lost, and no read is stale or made up.
    #[arg(long)]
    audit: bool,
    /// Freshness of reads: `primary`, `confirmed`, `any` or `any;max_lag=MILLISECONDS`. --audit checks it.
    #[arg(long, value_name = "HOW")]
    reads: Option<Reads>,
    /// Make each connection a session: it reads its own writes, and never goes back in time. --audit checks it.
    #[arg(long)]
    sessions: bool,
    /// Exit with code 1 when a greater share of the requests fails, 0 to 1. Without this and --audit: 0.25.
    #[arg(long, value_name = "SHARE")]
    max_error_rate: Option<f64>,
    /// Exit with code 1 when the 99th percentile of the latency is above this.
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    p99: Option<Duration>,
    /// An admin listener whose metrics go into the report. Repeatable; the events come from the first one.
    #[arg(long = "admin", value_name = "URL", value_parser = Target::admin)]
    admins: Vec<Target>,
    /// Write the result to this file as JSON (`-`: standard output; the summary then goes to standard error).
    #[arg(long, value_name = "FILE")]
    json: Option<OutputTarget>,
    /// Write a report to this file: one self-contained HTML page with plots (`-`: standard output).
    #[arg(long, value_name = "FILE")]
    report: Option<OutputTarget>,
}

/// The destination of a result.
#[derive(Debug, Clone, PartialEq, Eq)]
enum OutputTarget {
    /// Written as `-`.
    Stdout,
    File(PathBuf),
}

impl From<OsString> for OutputTarget {
    fn from(name: OsString) -> Self {
        if name == "-" { Self::Stdout } else { Self::File(name.into()) }
    }
}

/// The YCSB core workloads.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum Ycsb {
    /// Half reads, half updates.
    A,
    /// 95 % reads, 5 % updates.
    B,
    /// Only reads.
    C,
    /// 95 % reads of the latest keys, 5 % inserts.
    D,
    /// 95 % scans, 5 % inserts.
    E,
    /// Half reads, half conditional read-modify-writes.
    F,
}

/// Runs the load. Exit code 0 when the audit and the objectives pass, else 1.
///
/// # Errors
/// An option is invalid, the keys cannot be prepared, or a file cannot be written.
pub(crate) fn run(args: LoadArgs) -> Result<ExitCode, Failure> {
    let (json, report) = (args.json.clone(), args.report.clone());
    let outputs = [json.as_ref(), report.as_ref()];
    // Check the outputs before the load, which may take hours.
    if outputs == [Some(&OutputTarget::Stdout); 2] {
        return Err(Failure::bad_input(
            "--json and --report cannot both go to standard output; name a file for one",
        ));
    }
    for output in outputs.into_iter().flatten() {
        check_writable(output)?;
    }
    let is_stdout_taken = outputs.contains(&Some(&OutputTarget::Stdout));
    let mut progress =
        Progress { terminal: std::io::stderr().is_terminal(), ticks: 0, is_start_reported: false };
    let interrupted = async {
        // If the signal handler cannot be installed, the load runs until its scheduled end.
        if tokio::signal::ctrl_c().await.is_err() {
            std::future::pending::<()>().await;
        }
    };
    let summary = ringway_load::run(args.options(), |tick| progress.show(tick), interrupted);
    progress.end();
    let summary = summary.map_err(|error| match error {
        LoadError::Options(_) | LoadError::Resolve { .. } => Failure::bad_input(error),
        error => Failure::from(anyhow::Error::from(error)),
    })?;
    if let Some(output) = &json {
        write(output, &summary.to_json())?;
    }
    if let Some(output) = &report {
        write(output, &ringway_load::report::html(&summary))?;
    }
    let text = render(&summary);
    if is_stdout_taken {
        log::write_text(&text);
    } else {
        print(&text)?;
    }
    Ok(if summary.passed { ExitCode::SUCCESS } else { ExitCode::from(exit::FAILED) })
}

impl LoadArgs {
    fn options(self) -> Options {
        let preset = self.workload.map(|workload| match workload {
            Ycsb::A => Preset::A,
            Ycsb::B => Preset::B,
            Ycsb::C => Preset::C,
            Ycsb::D => Preset::D,
            Ycsb::E => Preset::E,
            Ycsb::F => Preset::F,
        });
        let read_ratio_default = if self.targets.iter().all(Target::has_key) { 0.5 } else { 1.0 };
        let read_ratio = self.read_ratio.unwrap_or(read_ratio_default);
        // The distributions that YCSB defines: Zipf, and for workload D the latest inserts.
        let default_distribution = match preset {
            None => Distribution::Uniform,
            Some(Preset::D) => Distribution::Latest(THETA),
            Some(_) => Distribution::Zipf(THETA),
        };
        let password = std::env::var("REDISCLI_AUTH").ok().filter(|password| !password.is_empty());
        let configure = |target: Target| {
            let target = target.with_redis_password(password.clone());
            let target = self.reads.map_or(target.clone(), |reads| target.with_reads(reads));
            if self.sessions { target.with_sessions() } else { target }
        };
        Options {
            targets: self.targets.into_iter().map(configure).collect(),
            admins: self.admins,
            rate: self.rate,
            duration: self.duration,
            warmup: self.warmup,
            keys: self.keys,
            mix: preset.map_or(Mix::of(read_ratio, self.delete_ratio), Mix::preset),
            distribution: self.distribution.unwrap_or(default_distribution),
            value_bytes: self.value_bytes,
            seed: self.seed,
            preload: self.preload,
            connections: self.connections,
            timeout: self.timeout,
            audit: self.audit,
            objectives: Objectives { error_rate_max: self.max_error_rate, p99_max: self.p99 },
        }
    }
}

/// Shows the progress. On a terminal, one line is updated; otherwise, a new line is printed every [`QUIET_LINE_EVERY`]
/// seconds.
struct Progress {
    terminal: bool,
    ticks: u64,
    /// Whether the end of the preparation was reported.
    is_start_reported: bool,
}

impl Progress {
    fn show(&mut self, tick: &RunProgress) {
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

    fn end(&self) {
        if self.terminal {
            log::write_line("");
        }
    }
}

fn render(summary: &Summary) -> String {
    let mut out = format!(
        "requests {}, errors {} ({:.4} %), unknown outcomes {}\n\n",
        summary.requests,
        summary.errors,
        100.0 * summary.error_rate,
        summary.unknown,
    );
    let rows: Vec<_> = summary
        .parts()
        .map(|(name, part)| {
            let ms = &part.latency_ms;
            let ms = [ms.p50, ms.p90, ms.p99, ms.p999, ms.max]
                .map(|ms| if ms.is_nan() { "-".to_owned() } else { format!("{ms:.2}") });
            let [p50, p90, p99, p999, max] = ms;
            [name.to_owned(), part.requests.to_string(), part.errors.to_string(), p50, p90, p99, p999, max]
        })
        .collect();
    out.push_str(&table(["latency in ms", "requests", "errors", "p50", "p90", "p99", "p99.9", "max"], &rows));
    for (kind, count) in &summary.errors_by_kind {
        out.push_str(&format!("error: {kind}: {count}\n"));
    }
    if let Some(audit) = &summary.audit {
        out.push_str(&format!(
            "\naudit: {} operations in {} windows: {} lost, {} stale, {} phantom, {} against a condition, {} undecided\n",
            audit.operations, audit.windows, audit.lost, audit.stale, audit.phantom, audit.condition, audit.undecided
        ));
        for violation in audit.violations.iter().take(VIOLATIONS_SHOWN) {
            out.push_str(&format!(
                "  {} {} at {:.3} s: {}\n",
                violation.kind, violation.key, violation.at_seconds, violation.text
            ));
        }
    }
    summary.notes.iter().for_each(|note| out.push_str(&format!("note: {note}\n")));
    let asked_rate = summary.options.rate;
    out.push_str(&format!(
        "rate: {:.1} successful requests/s (--rate {asked_rate})\n",
        summary.ok_per_second
    ));
    match summary.failures.as_slice() {
        [] => out.push_str("ok\n"),
        failures => failures.iter().for_each(|failure| out.push_str(&format!("NOT OK: {failure}\n"))),
    }
    out
}

fn check_writable(output: &OutputTarget) -> Result<(), Failure> {
    let OutputTarget::File(file) = output else { return Ok(()) };
    let opened = std::fs::OpenOptions::new().create(true).append(true).open(file);
    opened.map(drop).map_err(|error| {
        Failure::from(anyhow::Error::new(error).context(file.display().to_string())).of_input()
    })
}

fn write(output: &OutputTarget, text: &str) -> Result<(), Failure> {
    match output {
        OutputTarget::Stdout => Ok(print(text)?),
        OutputTarget::File(file) => {
            std::fs::write(file, text).map_err(|error| anyhow::anyhow!("{}: {error}", file.display()).into())
        }
    }
}
