//! Kills one node of a cluster with default settings and little CPU time: `cargo xtask long failover [PROGRAM]`.
//!
//! The cluster is that of docs/operations/start.md. Each node has a CPU limit of its own, like a container. Every crash
//! gets a new cluster. `PROGRAM` is another build, which is measured instead of this one.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::audited_load::AuditedLoad;
use crate::builds;
use crate::limited_cluster::{KILLED, LimitedCluster, NODES, proxy_url, sum_at};
use crate::measured::Measured;
use crate::processes::{new_dir, now, sleep};

/// Requests per second, half of them writes.
const RATE: u32 = 50;
/// The CPU limits of a node, in percent of a core.
const CPU_PERCENTS: [u32; 3] = [10, 25, 50];
/// The longest request that is allowed from [`AMPLE_CPU_PERCENT`] on.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(3);
const AMPLE_CPU_PERCENT: u32 = 50;
/// This many elections for each partition of the killed node are a storm.
const STORM_ELECTIONS: f64 = 2.0;

/// Time of the load under the CPU limit before the crash.
const BEFORE_CRASH: Duration = Duration::from_secs(3);
/// The load runs at least this long after the crash, so that it also meets the moves back to a restarted node.
const AFTER_CRASH_MIN: Duration = Duration::from_secs(25);
/// Longest wait until all partitions are served.
const RECOVERY_MAX: Duration = Duration::from_secs(90);
/// Time over which the use of CPU time is averaged.
const USAGE_TIME: Duration = Duration::from_secs(15);

const ELECTIONS: &str = "ringway_takeovers_total";

#[derive(Clone, Copy)]
struct Crash {
    cpu_percent: u32,
    is_restarted: bool,
}

/// What a crash has cost.
struct Recovery {
    load: Measured,
    /// For each partition that the killed node led.
    elections: f64,
    /// `None`: not within [`RECOVERY_MAX`].
    served_after: Option<Duration>,
}

/// Prints what a node needs, and what each crash costs. Fails after the last crash if any had [`problems`].
pub(crate) fn run(other: Option<&str>) -> Result<()> {
    let program = other.map_or_else(builds::this_build, builds::other_build)?;
    println!("logs and data: {}\n", new_dir("failover")?.display());
    print_usage(&program)?;
    println!(
        "\n| CPU limit of each node; the killed node | requests | errors | longest successful request | \
         elections for each partition | all served after |\n|---|---|---|---|---|---|"
    );
    let mut all_problems = Vec::new();
    for cpu_percent in CPU_PERCENTS {
        for is_restarted in [true, false] {
            let crash = Crash { cpu_percent, is_restarted };
            let found = match measure(&program, crash) {
                Ok(recovery) => {
                    println!("| {crash} | {recovery} |");
                    problems(crash, &recovery)
                }
                Err(error) => vec![format!("{error:#}")],
            };
            all_problems.extend(found.iter().map(|problem| format!("{crash}: {problem}")));
        }
    }
    ensure!(all_problems.is_empty(), "{}", all_problems.join("\n"));
    Ok(())
}

/// Prints the mean CPU time and memory of the nodes, without a CPU limit.
fn print_usage(program: &Path) -> Result<()> {
    let dir = new_dir("failover/usage")?;
    let _cluster = LimitedCluster::start(&dir, program, None)?;
    println!("| one node | cores | resident memory |\n|---|---|---|");
    println!("| idle | {} |", usage()?);
    let _load = start_load(&dir, program)?;
    println!("| {RATE} requests/s at the proxy | {} |", usage()?);
    Ok(())
}

fn usage() -> Result<String> {
    let mean = |metric| sum_at(0..NODES, metric).map(|sum| sum / NODES as f64);
    let cpu_before = mean("process_cpu_seconds_total")?;
    let start = now();
    sleep(USAGE_TIME);
    let cores = (mean("process_cpu_seconds_total")? - cpu_before) / (now() - start).as_secs_f64();
    let megabytes = mean("process_resident_memory_bytes")? / 1e6;
    Ok(format!("{cores:.3} | {megabytes:.0} MB"))
}

fn measure(program: &Path, crash: Crash) -> Result<Recovery> {
    let outcome = if crash.is_restarted { "restart" } else { "down" };
    let dir = new_dir(&format!("failover/{}-{outcome}", crash.cpu_percent))?;
    let mut cluster = LimitedCluster::start(&dir, program, None)?;
    let load = start_load(&dir, program)?;
    let led = sum_at(KILLED..NODES, "ringway_owner_led")?;
    ensure!(led > 0.0, "the node leads no partition before its crash");
    // The counter of the killed node ends with its process.
    let elections_before = sum_at(0..KILLED, ELECTIONS)?;
    cluster.limit_cpu(crash.cpu_percent)?;
    sleep(BEFORE_CRASH);

    let killed_at = now();
    cluster.kill();
    if crash.is_restarted {
        cluster.restart()?;
    }
    let served_at = cluster.wait_until_served(killed_at + RECOVERY_MAX)?;
    sleep(AFTER_CRASH_MIN.saturating_sub(now() - killed_at));

    // The audit ends with a burst of reads, which is no part of the measurement.
    cluster.lift_cpu_limits()?;
    let elections = (sum_at(cluster.running(), ELECTIONS)? - elections_before) / led;
    Ok(Recovery { load: load.stop()?, elections, served_after: served_at.map(|at| at - killed_at) })
}

fn start_load(dir: &Path, program: &Path) -> Result<AuditedLoad> {
    let mut load = AuditedLoad::new(dir, program, proxy_url());
    load.add("load", &format!("--rate {RATE}"))?;
    Ok(load)
}

fn problems(crash: Crash, recovery: &Recovery) -> Vec<String> {
    let Recovery { load, elections, served_after } = recovery;
    let mut problems = load.violations.clone();
    if load.errors > 0 {
        problems.push(format!("{} requests failed", load.errors));
    }
    if *elections >= STORM_ELECTIONS {
        problems.push(format!("{elections:.2} elections for each partition of the killed node"));
    }
    if crash.cpu_percent >= AMPLE_CPU_PERCENT && load.longest > REQUEST_TIME_MAX {
        problems.push(format!("a request took {:.2?}, and {REQUEST_TIME_MAX:?} are allowed", load.longest));
    }
    if served_after.is_none() {
        problems.push(format!("some partitions were not served within {RECOVERY_MAX:?}"));
    }
    problems
}

impl fmt::Display for Crash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let outcome = if self.is_restarted { "restarts at once" } else { "stays down" };
        write!(f, "{} cores; {outcome}", f64::from(self.cpu_percent) / 100.0)
    }
}

/// The cells of a row.
impl fmt::Display for Recovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Measured { requests, errors, longest, .. } = self.load;
        write!(f, "{requests} | {errors} | {:.2} s | {:.2} | ", longest.as_secs_f64(), self.elections)?;
        match self.served_after {
            Some(time) => write!(f, "{:.0} s", time.as_secs_f64()),
            None => write!(f, "over {} s", RECOVERY_MAX.as_secs()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of problems after a change to a recovery that is just good enough.
    fn count(cpu_percent: u32, change: fn(&mut Recovery)) -> usize {
        let load = Measured { longest: REQUEST_TIME_MAX, ..Measured::default() };
        let mut recovery = Recovery { load, elections: 1.99, served_after: Some(RECOVERY_MAX) };
        change(&mut recovery);
        problems(Crash { cpu_percent, is_restarted: true }, &recovery).len()
    }

    #[test]
    fn failover_with_an_error_a_lost_write_or_an_election_storm_is_a_problem() {
        assert_eq!(count(50, |_| {}), 0);
        assert_eq!(count(10, |it| it.load.errors = 1), 1);
        assert_eq!(count(10, |it| it.load.violations.push("1 lost".to_owned())), 1);
        assert_eq!(count(10, |it| it.elections = 2.0), 1);
        assert_eq!(count(10, |it| it.served_after = None), 1);
    }

    #[test]
    fn slow_failover_is_a_problem_only_with_half_a_core() {
        let counts =
            CPU_PERCENTS.map(|percent| count(percent, |it| it.load.longest += Duration::from_millis(1)));
        assert_eq!(counts, [0, 0, 1]);
    }
}
