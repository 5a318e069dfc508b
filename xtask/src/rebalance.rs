//! What clients notice of a rebalance among nodes with little CPU time: `cargo xtask long rebalance [PROGRAM]`.
//!
//! Each row has a new cluster, whose highest rate is measured first. So fast and slow machines run at the same shares of
//! their rates. `PROGRAM` is another build, which is measured instead of this one.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::limited_cluster::{LimitedCluster, proxy_url};
use crate::measured::first_number;
use crate::processes::{LoggedProcess, new_dir, now, sleep};
use crate::{builds, run};

/// The CPU limit of a node, in percent of a core.
const CPU_PERCENT: u32 = 30;
const WORKLOAD: &str = "--keys 30000 --value-bytes 1000 --read-ratio 0.9 --max-error-rate 1";
/// Up to this share of the highest rate, the p99 has a limit, and a crash must fail no request.
const MODERATE_PERCENT: u32 = 30;
/// That limit, as a multiple of the p99 without a change.
const P99_FACTOR_MAX: f64 = 2.0;
const QUIET_TIME: Duration = Duration::from_secs(8);
const AFTER_CRASH: Duration = Duration::from_secs(12);

/// A share of the highest rate in percent, and the number of partitions in the files.
const ROWS: [(u32, Option<u32>); 4] = [(10, None), (30, None), (60, None), (60, Some(16_384))];

/// What the load has measured during one action.
struct Cell {
    errors: f64,
    /// The p99 of the median second.
    p99_ms: f64,
    took: Duration,
}

/// Prints a table. Fails after its last row if a request has failed, or a p99 is too high.
pub(crate) fn run(other: Option<&str>) -> Result<()> {
    let program = other.map_or_else(builds::this_build, builds::other_build)?;
    let mut table =
        "| share of the highest rate | partitions | quiet p99 | join | drain | rolling restart | crash |\n\
                     |---|---|---|---|---|---|---|\n"
            .to_owned();
    let mut problems = Vec::new();
    for (percent, partitions) in ROWS {
        let row = measure(&program, percent, partitions, &mut problems)?;
        println!("{row}");
        table += &format!("{row}\n");
    }
    println!("\nCells have the errors, the p99 of the median second, and the duration.\n\n{table}");
    ensure!(problems.is_empty(), "{}", problems.join("\n"));
    Ok(())
}

fn measure(
    program: &Path,
    percent: u32,
    partitions: Option<u32>,
    problems: &mut Vec<String>,
) -> Result<String> {
    let label = partitions.map_or_else(|| "default".to_owned(), |count| count.to_string());
    let dir = new_dir(&format!("rebalance/{percent}-{label}"))?;
    let mut cluster = LimitedCluster::start(&dir, program, partitions)?;
    send(program, "--preload --rate 1 --duration 1s")?;
    cluster.limit_cpu(CPU_PERCENT)?;
    let highest = highest_rate(program)?;
    let rate = highest * f64::from(percent) / 100.0;

    let mut during = |name, action: fn(&mut LimitedCluster<'_>) -> Result<()>| {
        under_load(&dir, program, name, rate, || action(&mut cluster))
            .with_context(|| format!("{name} at {percent} %"))
    };
    let quiet = during("quiet", |_| {
        sleep(QUIET_TIME);
        Ok(())
    })?;
    let planned = [
        ("join", during("join", |cluster| cluster.join(CPU_PERCENT))?),
        ("drain", during("drain", |cluster| cluster.drain())?),
        ("restarts", during("restarts", |cluster| cluster.restart_in_turn())?),
    ];
    let crash = during("crash", |cluster| {
        cluster.kill();
        sleep(AFTER_CRASH);
        Ok(())
    })?;

    let is_moderate = percent <= MODERATE_PERCENT;
    let mut row = format!("| {percent} % of {highest:.0}/s | {label} | {:.1} ms |", quiet.p99_ms);
    for (name, Cell { errors, p99_ms, took }) in &planned {
        row += &format!(" {errors}; {p99_ms:.1} ms; {} s |", took.as_secs());
        if *errors > 0.0 || (is_moderate && *p99_ms > P99_FACTOR_MAX * quiet.p99_ms) {
            problems.push(format!(
                "{name} at {percent} %, {label}: {errors} errors, and a p99 of {p99_ms:.1} ms"
            ));
        }
    }
    if is_moderate && crash.errors > 0.0 {
        problems.push(format!("crash at {percent} %: {} errors", crash.errors));
    }
    Ok(format!("{row} {}; {:.1} ms |", crash.errors, crash.p99_ms))
}

/// The rate at which 128 connections get their responses.
fn highest_rate(program: &Path) -> Result<f64> {
    let began = now();
    let report = send(program, "--rate 15000 --duration 2s --connections 128 --timeout 60s --json -")?;
    let served = first_number(&report, "ok").context("the report has no `ok`")?;
    Ok(served / (now() - began).as_secs_f64())
}

fn send(program: &Path, flags: &str) -> Result<String> {
    let command = format!("load --target {} {WORKLOAD} {flags}", proxy_url());
    run::capture(&program.to_string_lossy(), &Vec::from_iter(command.split(' ')))
}

fn under_load(
    dir: &Path,
    program: &Path,
    name: &str,
    rate: f64,
    action: impl FnOnce() -> Result<()>,
) -> Result<Cell> {
    let command = format!(
        "load --target {} {WORKLOAD} --rate {rate:.0} --duration 1h --connections 9000 --timeout 15s --json {name}.json",
        proxy_url()
    );
    let mut load = LoggedProcess::start(dir, name, program, &Vec::from_iter(command.split(' ')))?;
    sleep(Duration::from_secs(1));
    let began = now();
    action()?;
    let took = now() - began;
    load.end("INT")?;
    let report = fs::read_to_string(dir.join(format!("{name}.json")))?;
    let errors = first_number(&report, "errors").context("the report has no `errors`")?;
    Ok(Cell { errors, p99_ms: p99_of_median_second(&report).context("the report has no seconds")?, took })
}

fn p99_of_median_second(report: &str) -> Option<f64> {
    let seconds = report.split("\"second\":").skip(1);
    // A second without a successful request has no p99.
    let p99 = |second| first_number(second, "p99").unwrap_or(f64::INFINITY);
    let mut p99s = Vec::from_iter(seconds.map(p99));
    p99s.sort_by(f64::total_cmp);
    p99s.get(p99s.len() / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn p99_is_that_of_the_median_second() {
        let report = r#"{"p99": 70, "seconds": [{"second": 0, "p99": null}, {"second": 1, "p99": 2.5}, {"second": 2, "p99": 4}]}"#;
        assert_eq!(p99_of_median_second(report), Some(4.0));
        assert_eq!(p99_of_median_second("{}"), None);
    }
}
