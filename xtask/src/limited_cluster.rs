//! Three nodes, each with a CPU limit of its own, and a proxy without one.

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::cpu_limit::CpuLimit;
use crate::loopback_cluster::{ADMIN, DATA, host, joiner_file, member_file, name, scrape, settle};
use crate::processes::{LoggedProcess, admin_page, now, sleep, sum_of};
use crate::run;

pub(crate) const NODES: usize = 3;
pub(crate) const KILLED: usize = NODES - 1;
const PROXY: usize = NODES;
/// The member that joins and is drained.
const JOINER: usize = PROXY + 1;
/// The period of a CPU limit in Docker and Kubernetes.
const CPU_PERIOD: Duration = Duration::from_millis(100);
/// Time in which a new cluster finishes the work of its start.
const WARM_UP: Duration = Duration::from_secs(5);
/// Pause between two rounds of reports. Each report costs its node a pass over all partitions.
const REPORT_PAUSE: Duration = Duration::from_secs(1);
/// Longest wait for the end of a rebalance.
const MOVES_MAX: Duration = Duration::from_secs(600);

/// Dropping this kills the processes.
pub(crate) struct LimitedCluster<'a> {
    dir: &'a Path,
    program: &'a Path,
    /// The number in the files, if they have one.
    written_partitions: Option<u32>,
    partitions: usize,
    /// The running nodes.
    nodes: Vec<LoggedProcess>,
    joiner: Option<LoggedProcess>,
    _proxy: LoggedProcess,
    // Declared last and so dropped last: only an empty group can be removed.
    limits: Vec<CpuLimit>,
}

impl<'a> LimitedCluster<'a> {
    /// Starts the cluster without CPU limits, and waits until it is whole.
    pub(crate) fn start(dir: &'a Path, program: &'a Path, written_partitions: Option<u32>) -> Result<Self> {
        let start = |member| start_member(dir, program, member, written_partitions);
        let nodes = (0..NODES).map(start).collect::<Result<_>>()?;
        let proxy = start(PROXY)?;
        settle(program, NODES + 1)?;
        let partitions = sum_of(&scrape(PROXY)?, "ringway_partitions{") as usize;
        ensure!(partitions > 0, "the metrics of the proxy have no partitions");
        sleep(WARM_UP);
        Ok(Self {
            dir,
            program,
            written_partitions,
            partitions,
            nodes,
            joiner: None,
            _proxy: proxy,
            limits: Vec::new(),
        })
    }

    pub(crate) fn running(&self) -> Range<usize> {
        0..self.nodes.len()
    }

    pub(crate) fn limit_cpu(&mut self, percent: u32) -> Result<()> {
        for (node, process) in self.nodes.iter().enumerate() {
            let limit = CpuLimit::new(&format!("failover-{}", name(node)), percent, CPU_PERIOD)?;
            limit.add(process)?;
            self.limits.push(limit);
        }
        Ok(())
    }

    pub(crate) fn lift_cpu_limits(&self) -> Result<()> {
        self.limits.iter().try_for_each(CpuLimit::lift)
    }

    /// Ends the node [`KILLED`] with SIGKILL.
    pub(crate) fn kill(&mut self) {
        self.nodes.remove(KILLED).kill();
    }

    /// Starts the killed node under its CPU limit.
    pub(crate) fn restart(&mut self) -> Result<()> {
        let process = self.start_member(KILLED)?;
        self.limits[KILLED].add(&process)?;
        self.nodes.push(process);
        Ok(())
    }

    /// Lets a fourth node with a CPU limit join, and waits until it has its partitions.
    pub(crate) fn join(&mut self, percent: u32) -> Result<()> {
        let process = self.start_member(JOINER)?;
        let limit = CpuLimit::new(&format!("failover-{}", name(JOINER)), percent, CPU_PERIOD)?;
        limit.add(&process)?;
        self.limits.push(limit);
        self.joiner = Some(process);
        self.wait_for_map("the node has joined", |map| map.contains(&format!("\"{}\"", name(JOINER))))?;
        self.wait_until_at_rest()
    }

    /// Drains the fourth node, and waits until it owns nothing.
    pub(crate) fn drain(&mut self) -> Result<()> {
        self.operate(&["drain", &name(JOINER), "--wait"])?;
        self.wait_until_at_rest()
    }

    /// Restarts the first three nodes in turn, as the manual says. The last one has its partitions back at the end.
    pub(crate) fn restart_in_turn(&mut self) -> Result<()> {
        for node in 0..NODES {
            self.nodes[node].end("TERM")?;
            self.nodes[node] = self.start_member(node)?;
            self.limits[node].add(&self.nodes[node])?;
            self.operate(&["status", "--wait", "--timeout", "5m"])?;
        }
        self.wait_until_at_rest()
    }

    fn start_member(&self, member: usize) -> Result<LoggedProcess> {
        start_member(self.dir, self.program, member, self.written_partitions)
    }

    fn operate(&self, command: &[&str]) -> Result<String> {
        let admin = format!("http://{}:{ADMIN}", host(PROXY));
        run::capture(&self.program.to_string_lossy(), &[command, &["--admin", &admin]].concat())
    }

    /// Asks only the proxy, because reports cost the nodes CPU time.
    fn wait_until_at_rest(&self) -> Result<()> {
        self.wait_for_map("no partition has to move", |map| map.contains("\"to_move\":0,"))
    }

    fn wait_for_map(&self, what: &str, holds: impl Fn(&str) -> bool) -> Result<()> {
        let deadline = now() + MOVES_MAX;
        loop {
            sleep(REPORT_PAUSE);
            if holds(&admin_page((&host(PROXY), ADMIN), "/v1/map")?.replace(": ", ":")) {
                return Ok(());
            }
            ensure!(now() < deadline, "not within {MOVES_MAX:?}: {what}");
        }
    }

    /// Returns the time by which each partition was served once; `None` after the deadline. No single round of reports
    /// needs to have all partitions, because each move to a restarted node leaves one unserved for a moment.
    pub(crate) fn wait_until_served(&mut self, deadline: Instant) -> Result<Option<Instant>> {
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

pub(crate) fn proxy_url() -> String {
    format!("http://{}:{DATA}", host(PROXY))
}

/// The sum of a metric without labels over these nodes.
pub(crate) fn sum_at(nodes: Range<usize>, metric: &str) -> Result<f64> {
    let scrapes = nodes.map(scrape).collect::<Result<String>>()?;
    ensure!(scrapes.contains(&format!("\n{metric} ")), "the nodes have no metric {metric}");
    Ok(sum_of(&scrapes, &format!("{metric} ")))
}

fn start_member(dir: &Path, program: &Path, member: usize, partitions: Option<u32>) -> Result<LoggedProcess> {
    let (name, command) = if member == PROXY { ("proxy".to_owned(), "proxy") } else { (name(member), "kv") };
    let file = format!("{name}.yaml");
    let write = if member == JOINER { joiner_file } else { member_file };
    fs::write(dir.join(&file), write(member, NODES, partitions))?;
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
