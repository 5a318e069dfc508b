//! `ringway kv backup`: writes every partition of a cluster into one dump, each from its primary.
//!
//! [`plan`] decides what is read next, [`members`] finds the nodes, [`response`] cuts a node's response into
//! partitions, and [`output`] writes them. One node is read at a time, which keeps the load on the cluster low.

mod members;
mod output;
mod plan;
mod response;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::anyhow;
use ringway_admin::BackupRequest;
use ringway_admin::client::AdminClient;
use ringway_admin::text::{bytes, first_ranges, printable, seconds};
use ringway_member::clock::Clock;
use ringway_topology::Ownership;

use self::members::ClusterMembers;
use self::output::BackupOutput;
use self::plan::{BackupPlan, GiveUpReason, NodeRead, Step};
use self::response::ResponseReader;
use crate::cli::BackupArgs;
use crate::exit::Failure;
use crate::log;
use crate::process::StopSignals;
use crate::progress_line::{ProgressLine, estimate};

/// Time between two updates of the progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Largest number of nodes, and of damaged partitions, that a failure lists.
const CAUSES_LISTED_MAX: usize = 5;

/// Writes a backup.
///
/// # Errors
/// Exit code 2 if the file cannot be created, 4 if `--admin` does not respond, 5 if it belongs to no storage cluster,
/// and 1 if a partition is missing or the file cannot be written.
pub(crate) async fn run(args: &BackupArgs) -> Result<ExitCode, Failure> {
    let members = ClusterMembers::discover(&args.admin).await?;
    let output = BackupOutput::create(&args.file).map_err(|error| Failure::from(error).of_input())?;
    let is_replacement = output.is_replacement();
    let backup = Backup::new(members, output, args.timeout).run();
    if !is_replacement {
        // A handler would keep a signal from ending the process while a write to a pipe blocks.
        return backup.await;
    }
    let mut signals = StopSignals::install()?;
    tokio::select! {
        result = backup => result,
        signal = signals.next() => {
            Err(anyhow!("{signal} has stopped the backup; {} is unchanged", args.file.display()).into())
        }
    }
}

/// A backup in progress.
struct Backup {
    members: ClusterMembers,
    plan: BackupPlan,
    output: BackupOutput,
    timeout: Duration,
    progress: Progress,
    /// Why the last request to a node has failed.
    node_problems: BTreeMap<String, String>,
    /// Why the last attempt to fetch a map has failed.
    map_problem: Option<String>,
    /// What is wrong with the last copy of a missing partition.
    damages: BTreeMap<u32, String>,
}

impl Backup {
    fn new(members: ClusterMembers, output: BackupOutput, timeout: Duration) -> Self {
        let partitions = members.cluster.partitions;
        Self {
            plan: BackupPlan::new(partitions, members.ownership, timeout),
            members,
            output,
            timeout,
            progress: Progress { line: ProgressLine::new(), shown_at: Duration::ZERO, partitions },
            node_problems: BTreeMap::new(),
            map_problem: None,
            damages: BTreeMap::new(),
        }
    }

    async fn run(mut self) -> Result<ExitCode, Failure> {
        loop {
            match self.plan.next(Clock::now()) {
                Step::Locate => self.locate().await,
                Step::LocateElsewhere { pause } => {
                    self.progress.show_waiting(&self.plan);
                    tokio::time::sleep(pause).await;
                    self.members.change_map_source();
                    self.locate().await;
                }
                Step::Read(read) => self.read(read).await?,
                Step::Finish => return self.finish(),
                Step::GiveUp(reason) => return Err(anyhow!(self.explain(&reason)).into()),
            }
        }
    }

    async fn locate(&mut self) {
        match self.members.primaries().await {
            Ok(primaries) => self.plan.locate(primaries),
            Err(failure) => {
                tracing::debug!(%failure, "the backup has no map for this round");
                self.map_problem = Some(failure.to_string());
            }
        }
    }

    /// Reads partitions from a node. Fails only if another attempt cannot help.
    async fn read(&mut self, NodeRead { node, partitions }: NodeRead) -> Result<(), Failure> {
        tracing::debug!(node, partitions = partitions.len(), "the backup requests partitions");
        let cluster = self.members.cluster.clone();
        let request =
            BackupRequest { node: node.clone(), cluster: cluster.name, cluster_id: cluster.id, partitions };
        let mut reader = ResponseReader::new(&mut self.plan, &mut self.output, &mut self.damages);
        let mut fatal = None;
        let on_piece = |piece: &[u8]| {
            if let Err(error) = reader.read(piece) {
                fatal = Some(error);
                return Err(io::ErrorKind::Other.into());
            }
            self.progress.show(reader.plan, reader.output);
            Ok(())
        };
        let result = request_partitions(self.members.url_of(&node), &request, on_piece).await;
        drop(reader);
        if let Some(error) = fatal {
            return Err(error.context("the backup has failed").into());
        }
        match result {
            Ok(()) => drop(self.node_problems.remove(&node)),
            Err(failure) => {
                tracing::debug!(node, %failure, "a request of the backup has failed");
                self.plan.record_failure(&node);
                self.node_problems.insert(node, failure.to_string());
            }
        }
        Ok(())
    }

    fn finish(self) -> Result<ExitCode, Failure> {
        let Self { members, output, progress, .. } = self;
        let cluster = members.cluster;
        let summary = format!(
            "backed up all {} partitions of cluster {} to {}: {} values, {}",
            cluster.partitions,
            cluster.name,
            output.name(),
            output.values,
            bytes(output.bytes)
        );
        output.finish(&cluster)?;
        drop(progress);
        log::write_line(summary);
        Ok(ExitCode::SUCCESS)
    }

    /// The message of a backup that gives up.
    fn explain(&self, reason: &GiveUpReason) -> String {
        let missing = self.plan.missing();
        let outcome = if self.output.is_replacement() { "is unchanged" } else { "has no usable backup" };
        let mut text = format!(
            "the backup lacks {} of {} partitions ({}), and {} {outcome}",
            missing.len(),
            self.members.cluster.partitions,
            first_ranges(missing.iter().copied()),
            self.output.name()
        );
        if let GiveUpReason::MovedWithoutData { partition, from, to } = reason {
            let _ = write!(
                text,
                "\n  partition {partition} has moved from {from} to {to}, in derived ownership without its data\n  \
                 next: save the moved values with `ringway kv dump` of every node, or repeat the backup without them"
            );
            return text;
        }
        for cause in self.causes() {
            let _ = write!(text, "\n  {cause}");
        }
        let remedy = match self.members.ownership {
            _ if !self.damages.is_empty() => "write or delete the damaged keys",
            Ownership::Claimed => "mend what `ringway status` names",
            Ownership::Derived => "start the nodes that are down",
        };
        let _ = write!(
            text,
            "\n  nothing has arrived for {} (--timeout)\n  next: {remedy}, and repeat the command. `ringway kv dump` \
             saves what a single node has",
            seconds(self.timeout.as_secs_f64())
        );
        text
    }

    /// Why the missing partitions have not arrived.
    fn causes(&self) -> Vec<String> {
        let mut by_primary: BTreeMap<Option<&str>, u32> = BTreeMap::new();
        for partition in self.plan.missing().iter().filter(|it| !self.damages.contains_key(it)) {
            *by_primary.entry(self.plan.primary(*partition)).or_default() += 1;
        }
        let mut causes = Vec::new();
        for (primary, count) in by_primary.into_iter().take(CAUSES_LISTED_MAX) {
            causes.push(match primary {
                Some(node) => {
                    let problem =
                        self.node_problems.get(node).map_or("the node does not serve them", String::as_str);
                    format!("{count} at node {node}: {}", problem.replace("\n  next:", ";"))
                }
                None => format!(
                    "{count} without a known primary: {}",
                    self.map_problem.as_deref().unwrap_or("no owner")
                ),
            });
        }
        for (partition, damage) in self.damages.iter().take(CAUSES_LISTED_MAX) {
            causes.push(format!("partition {partition} is damaged: {}", printable(damage)));
        }
        causes
    }
}

async fn request_partitions(
    url: Option<&str>,
    request: &BackupRequest,
    on_piece: impl FnMut(&[u8]) -> io::Result<()>,
) -> Result<(), Failure> {
    let url = url.ok_or_else(|| anyhow!("the address of its admin listener is unknown"))?;
    let mut client = match AdminClient::connect(url).await {
        // The usual message advises another `--admin`, which does not help here.
        Err(failure) if failure.is_unreachable() => {
            return Err(
                anyhow!("its admin listener at {url} cannot be reached: {}", failure.root_cause()).into()
            );
        }
        connected => connected?,
    };
    client.post_streaming("/v1/backup", serde_json::to_string(request)?, on_piece).await
}

/// The progress on standard error.
struct Progress {
    line: ProgressLine,
    shown_at: Duration,
    partitions: u32,
}

impl Progress {
    fn show(&mut self, plan: &BackupPlan, output: &BackupOutput) {
        let elapsed = self.line.elapsed();
        if elapsed < self.shown_at + PROGRESS_INTERVAL {
            return;
        }
        self.shown_at = elapsed;
        let done = self.partitions - plan.missing().len() as u32;
        let estimate = estimate(elapsed, f64::from(done) / f64::from(self.partitions));
        self.line.show(format_args!(
            "{done} of {} partitions, {} values, {}{}",
            self.partitions,
            output.values,
            bytes(output.bytes),
            estimate.map_or_else(String::new, |text| format!(", {text}"))
        ));
    }

    fn show_waiting(&mut self, plan: &BackupPlan) {
        let missing = plan.missing().len();
        self.line
            .show(format_args!("waiting for {missing} of {} partitions that no node sends", self.partitions));
    }
}
