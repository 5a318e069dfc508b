//! Writes the results as a page.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;

use anyhow::Result;

use super::Options;
use super::load::{Memory, Sample};
use super::measure::Results;
use super::peer::Peer;
use super::ratios::{self, BesideBest};
use super::row::{Load, Row};
use super::stats::{MedianEstimate, median};
use crate::run;
use crate::tools::GIT_TRUSTS_CHECKOUT;

/// The file name of the chart, which lies beside the page.
pub(super) const CHART: &str = "results.svg";

/// When and where the comparison ran, and the versions of the programs.
pub(super) struct Circumstances {
    pub(super) date: String,
    pub(super) commit: String,
    pub(super) machine: String,
    pub(super) versions: BTreeMap<String, String>,
}

impl Circumstances {
    /// Asks the system for the date, the commit and the machine. Fails if the system does not answer.
    pub(super) fn find(versions: &BTreeMap<String, String>) -> Result<Self> {
        let git = |args: &[&str]| run::capture("git", &[&["-c", GIT_TRUSTS_CHECKOUT], args].concat());
        let changed = git(&["status", "--porcelain", "--untracked-files=no"])?;
        let changed = if changed.trim().is_empty() { "" } else { ", with changes that are not committed" };
        let cpus = fs::read_to_string("/proc/cpuinfo")?;
        let model = cpus.lines().find_map(|line| line.strip_prefix("model name")).unwrap_or(": unknown");
        let cores = cpus.lines().filter(|line| line.starts_with("processor")).count();
        let system = run::capture("uname", &["-srm"])?;
        // It decides how much of a long body's kernel time the proxy pays.
        let congestion_control = fs::read_to_string("/proc/sys/net/ipv4/tcp_congestion_control")?;
        let model = model.trim_start_matches([':', ' ', '\t']);
        Ok(Self {
            date: run::capture("date", &["-u", "+%Y-%m-%d %H:%M UTC"])?.trim().to_owned(),
            commit: format!("{}{changed}", git(&["rev-parse", "--short=12", "HEAD"])?.trim()),
            machine: format!("{cores} × {model}, {}, TCP with {}", system.trim(), congestion_control.trim()),
            versions: versions.clone(),
        })
    }
}

/// The rows that have a best peer.
pub(super) fn beside_best_peers(results: &Results, options: &Options) -> Vec<BesideBest> {
    options.rows.iter().filter_map(|row| ratios::beside_best(results, *row)).collect()
}

/// The whole page.
pub(super) fn page(results: &Results, options: &Options, circumstances: &Circumstances) -> String {
    let mut page = format!(
        "# What the proxy costs, beside others\n\n\
         ![A bar for each row: the CPU time of ringway, beside that of the best peer]({CHART})\n\n\
         Written by `cargo xtask peers`; [benches/README.md](README.md) says how it measures and how to read this.\n\n",
    );
    head(&mut page, options, circumstances);
    best_peers(&mut page, &beside_best_peers(results, options));
    other_ratios(&mut page, results);
    earlier_build(&mut page, results, options);
    for row in &options.rows {
        if row.load() != Load::NotInRounds {
            rounds(&mut page, results, options, *row);
        }
    }
    memory(&mut page, results);
    quiet_streams(&mut page, results);
    page
}

fn head(page: &mut String, options: &Options, circumstances: &Circumstances) {
    let Circumstances { date, commit, machine, versions } = circumstances;
    let Options { rounds, seconds, .. } = options;
    let _ = writeln!(page, "- Measured: {date}, commit {commit}");
    let _ = writeln!(page, "- Machine: {machine}; the proxy has one core, loader and backends another");
    let _ = writeln!(
        page,
        "- Rounds: {rounds}, of {seconds} s for each peer and row, in another order each time"
    );
    page.push_str("- Builds: `ringway` is the shipped one, and `release` that of `cargo install`\n");
    // Most version texts contain the program's name.
    let version = |(name, output): (&String, &String)| {
        if output.to_lowercase().contains(name.as_str()) {
            output.clone()
        } else {
            format!("{name} {output}")
        }
    };
    let versions_text: Vec<String> = versions.iter().map(version).collect();
    let _ = writeln!(page, "- Versions: {}\n", versions_text.join("; "));
}

fn best_peers(page: &mut String, rows: &[BesideBest]) {
    if rows.is_empty() {
        return;
    }
    page.push_str("## CPU time ÷ the best peer's\n\n| row | load | best peer | ringway | release |\n|---|---|---|---|---|\n");
    for BesideBest { row, peer, shipped, release } in rows {
        let [shipped, release] = [*shipped, *release].map(cell);
        let _ = writeln!(
            page,
            "| `{}` | {} | {} | {shipped} | {release} |",
            row.name(),
            row.title(),
            peer.name()
        );
    }
    page.push('\n');
}

fn other_ratios(page: &mut String, results: &Results) {
    let ratios = ratios::others(results);
    if ratios.is_empty() {
        return;
    }
    page.push_str("## Other ratios\n\n| | ratio |\n|---|---|\n");
    for (what, ratio) in ratios {
        let _ = writeln!(page, "| {what} | {ratio} |");
    }
    page.push('\n');
}

fn earlier_build(page: &mut String, results: &Results, options: &Options) {
    if options.before.is_none() {
        return;
    }
    page.push_str("## CPU time ÷ that of `--before`\n\n| row | ringway | release |\n|---|---|---|\n");
    for row in options.rows.iter().filter(|row| row.load() != Load::NotInRounds) {
        let beside = |build| cell(ratios::cpu(results, *row, build, Peer::Before));
        let _ =
            writeln!(page, "| `{}` | {} | {} |", row.name(), beside(Peer::Ringway), beside(Peer::Release));
    }
    page.push('\n');
}

fn cell(ratio: Option<MedianEstimate>) -> String {
    ratio.map_or("–".to_owned(), |ratio| ratio.to_string())
}

/// The medians of a row's rounds.
fn rounds(page: &mut String, results: &Results, options: &Options, row: Row) {
    let _ = writeln!(page, "## {}\n", row.title());
    let latency = if row.has_latency() { " p50 µs | p99 µs |" } else { "" };
    let latency_rule = if row.has_latency() { "---|---|" } else { "" };
    let _ = writeln!(page, "| | CPU µs | user | system | requests/s |{latency}");
    let _ = writeln!(page, "|---|---|---|---|---|{latency_rule}");
    for peer in &options.peers {
        let Some(samples) = results.samples.get(&(row, *peer)) else { continue };
        let median_of = |metric: fn(&Sample) -> f64| median(samples.iter().map(metric)).unwrap_or(f64::NAN);
        let _ = write!(
            page,
            "| {} | {:.2} | {:.2} | {:.2} | {:.0} |",
            peer.name(),
            median_of(Sample::cpu),
            median_of(|sample| sample.user),
            median_of(|sample| sample.system),
            median_of(Sample::rate),
        );
        if row.has_latency() {
            let _ = write!(
                page,
                " {:.0} | {:.0} |",
                median_of(|sample| sample.p50),
                median_of(|sample| sample.p99)
            );
        }
        page.push('\n');
    }
    if row == Row::Latency {
        let median_of =
            |metric: fn(&Sample) -> f64| median(results.direct.iter().map(metric)).unwrap_or(f64::NAN);
        let (rate, p50, p99) =
            (median_of(Sample::rate), median_of(|sample| sample.p50), median_of(|sample| sample.p99));
        let _ = writeln!(page, "| no proxy | – | – | – | {rate:.0} | {p50:.0} | {p99:.0} |");
    }
    page.push('\n');
}

fn memory(page: &mut String, results: &Results) {
    if results.memory.is_empty() {
        return;
    }
    let _ = writeln!(page, "## {}\n", Row::Memory.title());
    page.push_str("| | KiB, never used | KiB, idle after a request | KiB, in flight | connections |\n|---|---|---|---|---|\n");
    for (peer, memory) in &results.memory {
        let Memory { connections, open, idle, in_flight } = memory;
        let _ =
            writeln!(page, "| {} | {open:.1} | {idle:.1} | {in_flight:.1} | {connections} |", peer.name());
    }
    page.push('\n');
}

fn quiet_streams(page: &mut String, results: &Results) {
    if results.quiet_streams.is_empty() {
        return;
    }
    let _ = writeln!(page, "## {}\n\n| | MiB | streams |\n|---|---|---|", Row::QuietStreams.title());
    for (peer, (count, mib)) in &results.quiet_streams {
        let _ = writeln!(page, "| {} | {mib:.0} | {count} |", peer.name());
    }
    page.push('\n');
}

#[cfg(test)]
mod tests {
    use super::*;

    fn results() -> Results {
        let sample = |cpu: f64| Sample {
            requests: 30_000.0,
            seconds: 3.0,
            user: cpu / 4.0,
            system: cpu * 0.75,
            p50: 70.0,
            p99: 90.0,
        };
        let mut results = Results { direct: vec![sample(0.0)], ..Results::default() };
        for (peer, cpu) in [(Peer::Floor, 10.0), (Peer::HaProxy, 20.0), (Peer::Ringway, 16.0)] {
            results
                .samples
                .insert((Row::Small, peer), vec![sample(cpu), sample(2.0 * cpu), sample(3.0 * cpu)]);
        }
        results.samples.insert((Row::Http2, Peer::Ringway), vec![sample(16.0)]);
        results
            .memory
            .insert(Peer::Ringway, Memory { connections: 5_000, open: 2.0, idle: 13.5, in_flight: 28.04 });
        results
    }

    fn example_page() -> String {
        let options = Options {
            peers: vec![Peer::Floor, Peer::HaProxy, Peer::Ringway],
            rows: vec![Row::Small, Row::Http2, Row::Memory],
            rounds: 3,
            seconds: 3.0,
            before: None,
        };
        let circumstances = Circumstances {
            date: "2026-01-02".to_owned(),
            commit: "abc".to_owned(),
            machine: "2 × cores".to_owned(),
            versions: BTreeMap::from([("haproxy".to_owned(), "HAProxy 2".to_owned())]),
        };
        page(&results(), &options, &circumstances)
    }

    #[test]
    fn benchmark_page_has_medians_and_paired_ratios() {
        let page = example_page();
        for line in [
            "| ringway | 32.00 | 8.00 | 24.00 | 10000 |",
            "| haproxy | 40.00 | 10.00 | 30.00 | 10000 |",
            "| `h1-128` | HTTP/1.1, 128 B, 64 connections, saturated | haproxy | 0.80 | – |",
            "| `h1-128` ÷ the floor | 1.60 |",
            "| ringway | 2.0 | 13.5 | 28.0 | 5000 |",
            "- Measured: 2026-01-02, commit abc",
        ] {
            assert!(page.lines().any(|found| found == line), "{line} is not in\n{page}");
        }
    }

    #[test]
    fn benchmark_page_opens_with_the_chart_and_has_each_ratio_once() {
        let page = example_page();
        assert!(page.lines().nth(2).is_some_and(|line| line.ends_with("(results.svg)")), "{page}");
        assert_eq!([page.matches("0.80").count(), page.matches("1.60").count()], [1, 1], "{page}");
    }

    #[test]
    fn benchmark_tables_have_equally_many_columns_in_each_row() {
        let mut columns = None;
        for line in example_page().lines() {
            let bars = line.matches('|').count();
            match (line.starts_with('|'), columns) {
                (false, _) => columns = None,
                (true, None) => columns = Some(bars),
                (true, Some(columns)) => assert_eq!(bars, columns, "{line}"),
            }
        }
    }
}
