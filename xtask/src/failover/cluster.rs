//! Three nodes, each with a CPU limit of its own, and a proxy without one.

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::cpu_limit::CpuLimit;
use crate::loopback_cluster::{ADMIN, DATA, host, member_file, name, scrape, settle};
use crate::processes::{LoggedProcess, admin_page, now, sleep, sum_of};

pub(super) const NODES: usize = 3;
pub(super) const KILLED: usize = NODES - 1;
const PROXY: usize = NODES;
/// The period of a CPU limit in Docker and Kubernetes.
const CPU_PERIOD: Duration = Duration::from_millis(100);
/// Time in which a new cluster finishes the work of its start.
const WARM_UP: Duration = Duration::from_secs(5);
/// Pause between two rounds of reports. Each report costs its node a pass over all partitions.
const REPORT_PAUSE: Duration = Duration::from_secs(1);

/// Dropping this kills the processes.
pub(super) struct LimitedCluster<'a> {
    dir: &'a Path,
    program: &'a Path,
    partitions: usize,
    /// The running nodes.
    nodes: Vec<LoggedProcess>,
    _proxy: LoggedProcess,
    // Declared last and so dropped last: only an empty group can be removed.
    limits: Vec<CpuLimit>,
}

impl<'a> LimitedCluster<'a> {
    /// Starts the cluster without CPU limits, and waits until it is whole.
    pub(super) fn start(dir: &'a Path, program: &'a Path) -> Result<Self> {
        let nodes = (0..NODES).map(|node| start_member(dir, program, node)).collect::<Result<_>>()?;
        let proxy = start_member(dir, program, PROXY)?;
        settle(program, NODES + 1)?;
        let partitions = sum_of(&scrape(PROXY)?, "ringway_partitions{") as usize;
        ensure!(partitions > 0, "the metrics of the proxy have no partitions");
        sleep(WARM_UP);
        Ok(Self { dir, program, partitions, nodes, _proxy: proxy, limits: Vec::new() })
    }

    pub(super) fn running(&self) -> Range<usize> {
        0..self.nodes.len()
    }

    pub(super) fn limit_cpu(&mut self, percent: u32) -> Result<()> {
        for (node, process) in self.nodes.iter().enumerate() {
            let limit = CpuLimit::new(&format!("failover-{}", name(node)), percent, CPU_PERIOD)?;
            limit.add(process)?;
            self.limits.push(limit);
        }
        Ok(())
    }

    pub(super) fn lift_cpu_limits(&self) -> Result<()> {
        self.limits.iter().try_for_each(CpuLimit::lift)
    }

    /// Ends the node [`KILLED`] with SIGKILL.
    pub(super) fn kill(&mut self) {
        self.nodes.remove(KILLED).kill();
    }

    /// Starts the killed node under its CPU limit.
    pub(super) fn restart(&mut self) -> Result<()> {
        let process = start_member(self.dir, self.program, KILLED)?;
        self.limits[KILLED].add(&process)?;
        self.nodes.push(process);
        Ok(())
    }

    /// Returns the time by which each partition was served once; `None` after the deadline. No single round of reports
    /// needs to have all partitions, because each move to a restarted node leaves one unserved for a moment.
    pub(super) fn wait_until_served(&mut self, deadline: Instant) -> Result<Option<Instant>> {
        let mut served = BTreeSet::new();
        while now() < deadline {
            sleep(REPORT_PAUSE);
            for (node, process) in self.nodes.iter_mut().enumerate() {
                process.check_running()?;
                // A node that is starting has no report yet.
                let report = admin_page((&host(node), ADMIN), "/v1/report").unwrap_or_default();
                served.extend(served_partitions(&report).unwrap_or_default());
                if served.len() == self.partitions {
                    return Ok(Some(now()));
                }
            }
        }
        Ok(None)
    }
}

pub(super) fn proxy_url() -> String {
    format!("http://{}:{DATA}", host(PROXY))
}

/// The sum of a metric without labels over these nodes.
pub(super) fn sum_at(nodes: Range<usize>, metric: &str) -> Result<f64> {
    let scrapes = nodes.map(scrape).collect::<Result<String>>()?;
    ensure!(scrapes.contains(&format!("\n{metric} ")), "the nodes have no metric {metric}");
    Ok(sum_of(&scrapes, &format!("{metric} ")))
}

fn start_member(dir: &Path, program: &Path, member: usize) -> Result<LoggedProcess> {
    let (name, command) = if member == PROXY { ("proxy".to_owned(), "proxy") } else { (name(member), "kv") };
    let file = format!("{name}.yaml");
    fs::write(dir.join(&file), member_file(member, NODES, None))?;
    LoggedProcess::start(dir, &name, program, &[command, &file])
}

/// Reads `"served": "0-5,9"` in a node's report.
fn served_partitions(report: &str) -> Option<Vec<u32>> {
    let (_, rest) = report.split_once("\"served\":")?;
    let mut partitions = Vec::new();
    for range in rest.split('"').nth(1)?.split_terminator(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        partitions.extend(first.parse::<u32>().ok()?..=last.parse().ok()?);
    }
    Some(partitions)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn served_partitions_are_read_from_a_report() {
        assert_eq!(served_partitions(r#"{"served": "0-2,9","store":"7"}"#), Some(vec![0, 1, 2, 9]));
        assert_eq!(served_partitions(r#"{"served":"","store":"7"}"#), Some(Vec::new()));
        assert_eq!(served_partitions(""), None);
    }
}
