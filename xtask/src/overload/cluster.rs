//! The slowed nodes, their proxies and the load.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};

use super::Workload;
use crate::audited_load::AuditedLoad;
use crate::cpu_limit::CpuLimit;
use crate::loopback_cluster::{DATA, host, member_file, scrape, settle};
use crate::processes::{LoggedProcess, new_dir, sum_of};
use crate::run;

const NODES: usize = 3;
const CPU_PERIOD: Duration = Duration::from_millis(10);
/// Requests per second for large values. Each step of a measurement meets a value of 4 MiB.
const LARGE_RATE: f64 = 2.0;
const CORE_OF_NODES: &str = "0";
const CORE_OF_CLIENTS: &str = "1";

#[derive(Clone, Copy)]
pub(super) enum Proxy {
    Default,
    WithoutAdmission,
}

/// Figures from the report of a load.
pub(super) struct Report {
    /// Successful requests per second.
    pub(super) served: f64,
    pub(super) errors: f64,
    /// 0 without errors.
    pub(super) error_p99_ms: f64,
}

/// Dropping this kills the processes.
pub(super) struct Cluster<'a> {
    /// The nodes, and then each [`Proxy`].
    members: Vec<LoggedProcess>,
    cpu_limit: CpuLimit,
    dir: PathBuf,
    program: &'a Path,
    workload: &'a Workload,
}

impl<'a> Cluster<'a> {
    /// Starts the cluster in this folder of `target`, and writes every key.
    pub(super) fn start(folder: &str, program: &'a Path, workload: &'a Workload) -> Result<Self> {
        let (dir, mut members) = (new_dir(folder)?, Vec::new());
        let node = ("kv", CORE_OF_NODES, "");
        let proxies = ["", "upstream: { overload_wait: 0s }\n"].map(|more| ("proxy", CORE_OF_CLIENTS, more));
        for (member, (command, core, more)) in [node; NODES].into_iter().chain(proxies).enumerate() {
            let name = format!("{command}-{}", member + 1);
            let file = format!("{name}.yaml");
            fs::write(dir.join(&file), member_file(member, NODES, None) + more)?;
            let args = ["--cpu-list", core, &program.to_string_lossy(), command, &file];
            members.push(LoggedProcess::start(&dir, &name, Path::new("taskset"), &args)?);
        }
        settle(program, members.len())?;
        let cpu_limit = CpuLimit::new("overload", workload.cpu_percent, CPU_PERIOD)?;
        let cluster = Self { members, cpu_limit, dir, program, workload };
        cluster.members[..NODES].iter().try_for_each(|node| cluster.cpu_limit.add(node))?;
        cluster.run_load("preload", Proxy::Default, 100.0, &["--preload", "--duration", "1s"])?;
        Ok(cluster)
    }

    /// Starts a load of large values, to run beside the other loads.
    pub(super) fn start_large_values(&self, name: &str, proxy: Proxy) -> Result<AuditedLoad> {
        let url = format!("http://{}:{DATA}", host(NODES + proxy as usize));
        let mut load = AuditedLoad::new(&self.dir, self.program, url);
        // The load begins with a burst of writes, which is no part of the measurement.
        self.cpu_limit.lift()?;
        load.add_large_values(name, LARGE_RATE, self.workload.large_read_ratio)?;
        self.cpu_limit.enforce()?;
        Ok(load)
    }

    /// A sum that grows with each change of a primary.
    pub(super) fn epochs(&self) -> Result<f64> {
        let sum = sum_of(&scrape(NODES)?, "ringway_map_epochs");
        (sum > 0.0)
            .then_some(sum)
            .with_context(|| format!("{}: no epochs in the metrics", self.workload.name))
    }

    /// Sends a load whose clients wait for 2 s. Fails if its audit does.
    pub(super) fn load(&self, what: &str, proxy: Proxy, rate: f64, flags: &str) -> Result<Report> {
        self.run_load(what, proxy, rate, &flags.split(' ').chain(["--timeout", "2s"]).collect::<Vec<_>>())
    }

    /// Kills a node under an audited load whose clients wait for the failover.
    pub(super) fn load_with_crash(&self, rate: f64) -> Result<Report> {
        let crash = format!("3s=kill -KILL {}", self.members[0].id());
        self.run_load("failover", Proxy::Default, rate, &["--duration", "15s", "--audit", "--at", &crash])
    }

    fn run_load(&self, what: &str, proxy: Proxy, rate: f64, flags: &[&str]) -> Result<Report> {
        let (program, host) = (self.program.to_string_lossy(), host(NODES + proxy as usize));
        let load = format!(
            "load --target http://{host}:{DATA} --rate {rate:.0} --keys 1000 --connections 9000 --max-error-rate 1 \
             --json - {}",
            self.workload.flags
        );
        let args =
            [&["--cpu-list", CORE_OF_CLIENTS, &program], &load.split(' ').collect::<Vec<_>>()[..], flags];
        let json = run::capture("taskset", &args.concat())?;
        let number =
            |field| first_number(&json, field).with_context(|| format!("the report has no `{field}`"));
        let (served, errors) = (number("ok_per_second")?, number("errors")?);
        let error_p99_ms = if errors > 0.0 { number("error_p99_ms")? } else { 0.0 };
        println!(
            "  {what:<12} offered {rate:>6.0}/s, served {served:>6.0}/s with p50 {:>4.0} ms, {errors:>6} errors with \
             p99 {error_p99_ms:.0} ms",
            number("p50").unwrap_or(f64::NAN)
        );
        Ok(Report { served, errors, error_p99_ms })
    }
}

/// The first field with this name. A report has its totals before its details.
fn first_number(json: &str, field: &str) -> Option<f64> {
    let (_, rest) = json.split_once(&format!("\"{field}\":"))?;
    rest.split([',', '}']).next()?.trim().parse().ok()
}
