//! Breaks one node of a cluster by half, in one way after the other, under an audited load:
//! `cargo xtask long half-broken [FAULT] [--seconds N]`.
//!
//! Three storage nodes and a proxy run as real processes, each in a network namespace of its own. Every fault lasts for
//! a while, ends, and the cluster recovers before the next one begins. docs/internals/replication.md says how long clients may have
//! to wait during each fault, and this run compares.

mod cluster;
mod faults;

use std::time::Duration;

use anyhow::{Result, ensure};

use crate::measured::Measured;
use crate::processes::new_dir;
use crate::{builds, tools};
use cluster::Cluster;
use faults::{FAULTS, Fault};

/// Duration of each fault. It takes ten seconds until a node counts as slow, and 30 s until it counts as healthy again.
pub(crate) const SECONDS_DEFAULT: u32 = 45;

/// Plays every fault whose name contains `part`, for `seconds` each, and prints a table.
///
/// Fails if a write was lost, a read was stale, a request failed, or clients waited for longer than the documentation
/// says.
pub(crate) fn run(part: &str, seconds: u32) -> Result<()> {
    let chosen: Vec<&Fault> = FAULTS.iter().filter(|fault| fault.name.contains(part)).collect();
    let names = || FAULTS.iter().map(|fault| format!("\n  {}", fault.name)).collect::<String>();
    ensure!(!chosen.is_empty(), "no fault has `{part}` in its name; there are:{}", names());
    tools::install_missing(&tools::FAULTS)?;
    let program = builds::this_build()?;
    let dir = new_dir("half-broken")?;
    println!("logs and data: {}", dir.display());

    let mut cluster = Cluster::start(&program, dir)?;
    let mut rows = Vec::new();
    for fault in chosen {
        println!("{}", fault.name);
        let measured = cluster.measure(fault, Duration::from_secs(seconds.into()))?;
        println!("  {measured:?}");
        rows.push((fault, measured));
    }
    println!("{}", table(&rows));
    let problems: Vec<String> = rows.iter().flat_map(|(fault, measured)| problems(fault, measured)).collect();
    ensure!(problems.is_empty(), "{}", problems.join("\n"));
    Ok(())
}

fn table(rows: &[(&Fault, Measured)]) -> String {
    let mut text = "| fault | requests | errors | longest | allowed |\n|---|---|---|---|---|\n".to_owned();
    for (fault, measured) in rows {
        let Measured { requests, errors, longest, .. } = measured;
        let (name, allowed) = (fault.name, fault.wait_max);
        text +=
            &format!("| {name} | {requests} | {errors} | {:.1} s | {allowed:?} |\n", longest.as_secs_f64());
    }
    text
}

/// What the documentation does not allow.
fn problems(fault: &Fault, measured: &Measured) -> Vec<String> {
    let mut problems = measured.violations.clone();
    if measured.errors > 0 {
        problems.push(format!("{} of {} requests failed", measured.errors, measured.requests));
    }
    if measured.longest > fault.wait_max {
        problems.push(format!(
            "a client waited for {:?}, and {:?} are allowed",
            measured.longest, fault.wait_max
        ));
    }
    problems.into_iter().map(|problem| format!("{}: {problem}", fault.name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_requests_failed_requests_and_lost_writes_are_reported_as_problems() {
        let fault = &FAULTS[0];
        let good = Measured { requests: 100, errors: 0, longest: fault.wait_max, violations: Vec::new() };
        assert_eq!(problems(fault, &good), Vec::<String>::new());
        let slow = Measured { longest: fault.wait_max + Duration::from_millis(1), ..good.clone() };
        let failed = Measured { errors: 1, ..good.clone() };
        let lost = Measured { violations: vec!["1 lost".to_owned()], ..good };
        for bad in [slow, failed, lost] {
            assert_eq!(problems(fault, &bad).len(), 1, "{bad:?}");
        }
    }

    #[test]
    fn documentation_lists_every_injected_fault_with_its_time_limit() {
        let page = std::fs::read_to_string(crate::run::root().join("docs/internals/replication.md")).unwrap();
        for fault in &FAULTS {
            let row = page.lines().find(|line| line.starts_with(&format!("| {} |", fault.name)));
            let row = row.unwrap_or_else(|| panic!("no row for `{}`", fault.name));
            let limit = format!("| {} s |", fault.wait_max.as_secs());
            assert!(row.contains(&limit), "`{limit}` is not in `{row}`");
        }
    }
}
