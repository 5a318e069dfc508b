//! Runs `ringway load`, and finds the limits of what it loads.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::measured::first_number;
use crate::processes::{LoggedProcess, now};
use crate::run;

/// The core of the processes with a CPU limit, and that of all others.
pub(super) const LIMITED_CORE: &str = "0";
pub(super) const CORE_OF_CLIENTS: &str = "1";
/// The unit of the times in `/proc/PID/stat`.
const TICK: Duration = Duration::from_millis(10);
/// The least share of a core that the kernel can give in a period of 10 ms.
const CPU_PERCENT_MIN: u32 = 10;

/// Figures from the report of a load.
pub(super) struct Report {
    /// Successful requests per second.
    pub(super) served: f64,
    pub(super) errors: f64,
    /// 0 without errors.
    pub(super) error_p99_ms: f64,
}

/// Sends requests at a fixed rate, and prints a line that begins with `what`.
pub(super) fn run(program: &Path, what: &str, target: &str, rate: f64, flags: &[&str]) -> Result<Report> {
    let program = program.to_string_lossy();
    let mut load = format!("load --target {target} --rate {rate:.0} --keys 1000 --max-error-rate 1 --json -");
    if !flags.contains(&"--connections") {
        load += " --connections 9000";
    }
    let args = [&["--cpu-list", CORE_OF_CLIENTS, &program], &load.split(' ').collect::<Vec<_>>()[..], flags];
    let json = run::capture("taskset", &args.concat())?;
    let number = |field| first_number(&json, field).with_context(|| format!("the report has no `{field}`"));
    let served = number("ok_per_second")?;
    let errors = number("errors")?;
    let error_p99_ms = if errors > 0.0 { number("error_p99_ms")? } else { 0.0 };
    println!(
        "  {what:<12} offered {rate:>6.0}/s, served {served:>6.0}/s with p50 {:>4.0} ms, {errors:>6} errors with \
         p99 {error_p99_ms:.0} ms",
        number("p50").unwrap_or(f64::NAN)
    );
    Ok(Report { served, errors, error_p99_ms })
}

/// Raises the rate until a tenth of it is not served. Returns the offered and the served rates.
pub(super) fn rising_rates(first_rate: f64, load: impl Fn(f64) -> Result<Report>) -> Result<Vec<(f64, f64)>> {
    let mut points: Vec<(f64, f64)> = Vec::new();
    let mut rate = first_rate;
    while points.last().is_none_or(|(offered, served)| *served >= 0.9 * offered) {
        points.push((rate, load(rate)?.served));
        rate *= 1.3;
    }
    Ok(points)
}

/// The highest served rate of [`rising_rates`].
pub(super) fn highest_of(points: &[(f64, f64)]) -> f64 {
    points.iter().map(|(_, served)| *served).fold(0.0, f64::max)
}

/// The share of a core that these processes use together during a load.
pub(super) fn cpu_percent_during(
    processes: &[LoggedProcess],
    load: impl FnOnce() -> Result<Report>,
) -> Result<u32> {
    let total = || processes.iter().map(cpu_time).sum::<Result<Duration>>();
    let used_before = total()?;
    let started = now();
    load()?;
    let share = (total()? - used_before).div_duration_f64(now() - started);
    Ok(((share * 100.0).ceil() as u32).clamp(CPU_PERCENT_MIN, 100))
}

fn cpu_time(process: &LoggedProcess) -> Result<Duration> {
    let file = format!("/proc/{}/stat", process.id());
    let text = fs::read_to_string(&file).with_context(|| file.clone())?;
    // User and system time are the fields 14 and 15. The second field is the name, which may have spaces.
    let (_, after_name) = text.rsplit_once(") ").with_context(|| file.clone())?;
    let ticks: Result<u32, _> = after_name.split(' ').skip(11).take(2).map(str::parse::<u32>).sum();
    Ok(TICK * ticks.context(file)?)
}
