//! `ringway kv restore`: writes the output of `ringway kv backup` or `ringway kv dump` to a cluster.
//!
//! Values are written with ordinary requests, so the cluster may have other nodes and partitions than the dumped one.
//! At most [`IN_FLIGHT_BYTES`] bytes of values are in memory, or a single larger value.

mod cluster;
mod coverage;
mod dumps;
mod quorum;
mod reader;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use ringway_admin::text::bytes;
use ringway_backends::ClientTls;
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;

use self::cluster::{Mode, Outcome, RestoreClient};
use self::coverage::{CopyPlace, PartitionsByCluster, SetVerdict};
use self::dumps::{DumpItem, Dumps, Entry, Gaps, ReplicaInStream};
use crate::cli::RestoreArgs;
use crate::commands::{print, print_json};
use crate::exit::{self, Failure};
use crate::log;
use crate::progress_line::{ProgressLine, estimate};

/// Number of values in flight, each on its own connection.
const CONNECTIONS: usize = 16;
/// Largest total size, in bytes, of the values that have been read but not yet stored.
const IN_FLIGHT_BYTES: usize = 64 << 20;
/// Largest number of keys, and of damaged values, that are listed. The counts include all of them.
const KEYS_LISTED_MAX: usize = 100;
/// Pause between two updates of the progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The number of values by result, and the first keys that differ or are missing. `--json` prints this.
#[derive(Debug, Clone, Default, Serialize)]
struct RestoreSummary {
    written: u64,
    written_bytes: u64,
    same: u64,
    replaced: u64,
    /// Keys for which the cluster keeps another value.
    differ: u64,
    /// The first of these keys, percent-encoded.
    differing_keys: Vec<String>,
    /// Keys that the cluster does not have; only with `--compare`.
    missing: u64,
    missing_keys: Vec<String>,
    /// Damaged or missing values in the dumps.
    damaged: u64,
    damages: Vec<String>,
    /// Partitions that no dump has.
    missing_partitions: u64,
    /// Partitions whose dumps are from too few of their owners.
    partitions_without_quorum: u64,
    /// Dumps that do not say what they cover.
    unchecked_dumps: u64,
}

impl RestoreSummary {
    fn count(&mut self, entry: &Entry, outcome: Outcome) {
        let add_name = |keys: &mut Vec<String>| {
            if keys.len() < KEYS_LISTED_MAX {
                keys.push(cluster::name(entry));
            }
        };
        match outcome {
            Outcome::Written => {
                self.written += 1;
                self.written_bytes += entry.value.len() as u64;
            }
            Outcome::Same => self.same += 1,
            Outcome::Replaced => self.replaced += 1,
            Outcome::Differs => {
                self.differ += 1;
                add_name(&mut self.differing_keys);
            }
            Outcome::Missing => {
                self.missing += 1;
                add_name(&mut self.missing_keys);
            }
        }
    }

    fn damage(&mut self, why: String) {
        self.damaged += 1;
        if self.damages.len() < KEYS_LISTED_MAX {
            self.damages.push(why);
        }
    }

    fn count_gaps(&mut self, verdict: &SetVerdict) {
        let count = |found: &PartitionsByCluster| found.values().map(|list| list.len() as u64).sum();
        self.missing_partitions = count(&verdict.missing);
        self.partitions_without_quorum = count(&verdict.without_quorum);
        self.unchecked_dumps = verdict.unchecked.len() as u64;
        for gap in verdict.gaps() {
            self.damage(gap);
        }
    }

    /// Whether the dumps are complete, and all their data is in the cluster.
    fn is_complete(&self) -> bool {
        self.differ + self.missing + self.damaged == 0
    }

    fn render(&self) -> String {
        let Self { written, written_bytes, same, replaced, differ, missing, damaged, .. } = self;
        let mut out = format!(
            "written {written} ({}), there already {same}, replaced {replaced}, different {differ}, missing {missing}\n",
            bytes(*written_bytes)
        );
        let mut list = |label: &str, count: u64, listed: &[String]| {
            listed.iter().for_each(|name| {
                let _ = writeln!(out, "{label}: {name}");
            });
            if count > listed.len() as u64 {
                let _ = writeln!(out, "{label}: … and {} more", count - listed.len() as u64);
            }
        };
        list("different", *differ, &self.differing_keys);
        list("missing", *missing, &self.missing_keys);
        list("damaged in the dump", *damaged, &self.damages);
        if *differ > 0 {
            out.push_str(
                "the cluster keeps its own values; --overwrite replaces them by those of the dump\n",
            );
        }
        if self.missing_partitions > 0 {
            out.push_str(
                "the keys of the missing partitions need the dumps of the other nodes, or another backup\n",
            );
        }
        out
    }
}

type SharedSummary = Arc<Mutex<RestoreSummary>>;

fn lock_summary(summary: &SharedSummary) -> std::sync::MutexGuard<'_, RestoreSummary> {
    summary.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Restores the dumps. Exit code 0 when they are complete and all their data is in the cluster, 1 when a value differs,
/// is missing or is damaged.
///
/// # Errors
/// Exit code 2 for an incomplete set of files, unless `--incomplete` allows it. Exit code 1 if a dump cannot be read,
/// or the cluster refuses a value or stops answering. Values that were already written stay, and running the same
/// command again continues the restore.
pub(crate) async fn run(args: &RestoreArgs) -> Result<ExitCode, Failure> {
    let mode = match (args.compare, args.overwrite) {
        (true, _) => Mode::Compare,
        (_, true) => Mode::Overwrite,
        _ => Mode::Keep,
    };
    if args.target.uses_tls() != args.ca.is_some() {
        return Err(Failure::bad_input("--ca FILE and a target with https:// need each other"));
    }
    client_tls(args).iter().try_for_each(ClientTls::check).map_err(Failure::bad_input)?;
    let dumps = Arc::new(Dumps::open(&args.files).map_err(|error| Failure::from(error).of_input())?);
    let superseded = check(&dumps, args).await?;
    let summary = SharedSummary::default();
    let restored = tokio::select! {
        restored = restore(args, mode, Arc::clone(&dumps), superseded, &summary) => restored,
        never = report_progress(&dumps, &summary) => match never {},
    };
    let summary = lock_summary(&summary).clone();
    if let Err(error) = restored {
        if error.is::<ReplicaInStream>() && summary.written + summary.replaced == 0 {
            return Err(Failure::from(error).of_input());
        }
        log::write_text(summary.render());
        return Err(error
            .context("the restore is incomplete; written values stay, and the same command continues")
            .into());
    }
    if args.json {
        print_json(&summary)?;
    } else {
        print(&summary.render())?;
    }
    Ok(if summary.is_complete() { ExitCode::SUCCESS } else { ExitCode::from(exit::FAILED) })
}

/// Checks the files before anything is written. Returns the copies that the restore leaves out.
async fn check(dumps: &Arc<Dumps>, args: &RestoreArgs) -> Result<BTreeSet<CopyPlace>, Failure> {
    let checking = tokio::task::spawn_blocking({
        let dumps = Arc::clone(dumps);
        move || dumps.check()
    });
    let verdict = tokio::select! {
        checked = checking => checked??,
        never = report_check(dumps) => match never {},
    };
    dumps.read.store(0, Ordering::Relaxed);
    let Some(verdict) = verdict else { return Ok(BTreeSet::new()) };
    let gaps = verdict.gaps();
    if !gaps.is_empty() && !args.incomplete {
        if args.json {
            let mut summary = RestoreSummary::default();
            summary.count_gaps(&verdict);
            print_json(&summary)?;
        }
        return Err(Failure::bad_input(format!(
            "the dumps are incomplete, so nothing was restored or compared:\n  {}\n  next: add whole dumps of the \
             other nodes, or use a file of `ringway kv backup`; --incomplete restores what these dumps have",
            gaps.join("\n  ")
        )));
    }
    warn(&verdict);
    Ok(verdict.superseded)
}

/// Reports the progress of the check on standard error until this future is dropped.
async fn report_check(dumps: &Dumps) -> Infallible {
    let mut line = ProgressLine::new();
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        let read = bytes(dumps.read.load(Ordering::Relaxed));
        line.show(format_args!("checking the dumps: {read} of {}", bytes(dumps.bytes.unwrap_or(0))));
    }
}

fn client_tls(args: &RestoreArgs) -> Option<ClientTls> {
    let identity = args.certificate.clone().map(|file| (file.clone(), file));
    args.target.uses_tls().then(|| ClientTls { ca: args.ca.clone(), identity, name: None })
}

/// Writes every JSON value whose key does not exist yet, through a proxy or a node. The other keys stay as they are.
///
/// # Errors
/// The cluster refuses a value or stops answering.
pub(crate) async fn write_missing(
    server: SocketAddr,
    values: impl Iterator<Item = (String, String)>,
) -> anyhow::Result<()> {
    let mut cluster = RestoreClient::new(format!("http://{server}").parse()?, None, Mode::Keep);
    for (key, value) in values {
        let content_type = "application/json".to_owned();
        // Only a value from a dump has a checksum to compare.
        let entry = Entry { key: key.into(), value: value.into(), content_type, checksum: String::new() };
        cluster.write_missing(&entry).await?;
    }
    Ok(())
}

/// One thread reads, and [`CONNECTIONS`] tasks write.
async fn restore(
    args: &RestoreArgs,
    mode: Mode,
    dumps: Arc<Dumps>,
    superseded: BTreeSet<CopyPlace>,
    summary: &SharedSummary,
) -> anyhow::Result<()> {
    let (entry_sender, entry_receiver) = mpsc::channel::<(Entry, OwnedSemaphorePermit)>(CONNECTIONS);
    let entry_receiver = Arc::new(tokio::sync::Mutex::new(entry_receiver));
    let mut tasks: JoinSet<anyhow::Result<()>> = JoinSet::new();
    for _ in 0..CONNECTIONS {
        let (entry_receiver, summary) = (Arc::clone(&entry_receiver), Arc::clone(summary));
        let mut cluster = RestoreClient::new(args.target.clone(), client_tls(args), mode);
        tasks.spawn(async move {
            loop {
                let next = entry_receiver.lock().await.recv().await;
                let Some((entry, _permit)) = next else { return Ok(()) };
                let outcome = cluster.restore(&entry).await?;
                lock_summary(&summary).count(&entry, outcome);
            }
        });
    }
    drop(entry_receiver);
    let (summary, runtime) = (Arc::clone(summary), tokio::runtime::Handle::current());
    let memory_permits = Arc::new(Semaphore::new(IN_FLIGHT_BYTES));
    let gaps = if args.incomplete { Gaps::Allowed } else { Gaps::Refused };
    tasks.spawn_blocking(move || {
        let verdict = dumps.read(&superseded, gaps, |item| {
            match item {
                DumpItem::Damaged(why) => lock_summary(&summary).damage(why),
                DumpItem::Value(entry) => {
                    let size = entry.value.len().clamp(1, IN_FLIGHT_BYTES) as u32;
                    let permit = runtime.block_on(Arc::clone(&memory_permits).acquire_many_owned(size))?;
                    // Sending fails only after a writer has failed. That writer's error is reported instead.
                    entry_sender
                        .blocking_send((entry, permit))
                        .map_err(|_| anyhow::anyhow!("the writers have stopped"))?;
                }
            }
            Ok(())
        })?;
        lock_summary(&summary).count_gaps(&verdict);
        if dumps.bytes.is_none() {
            warn(&verdict);
        }
        Ok(())
    });
    while let Some(result) = tasks.join_next().await {
        result??;
    }
    Ok(())
}

fn warn(verdict: &SetVerdict) {
    for warning in verdict.warnings() {
        log::write_line(format_args!("warning: {warning}"));
    }
}

/// Reports the progress on standard error until this future is dropped.
async fn report_progress(dumps: &Dumps, summary: &SharedSummary) -> Infallible {
    let mut line = ProgressLine::new();
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        let read = dumps.read.load(Ordering::Relaxed);
        let share = dumps.bytes.filter(|total| *total > 0).map(|total| read as f64 / total as f64);
        let progress = share.and_then(|share| estimate(line.elapsed(), share));
        let progress = progress.unwrap_or_else(|| format!("{} read", bytes(read)));
        let RestoreSummary { written, same, replaced, differ, .. } = *lock_summary(summary);
        line.show(format_args!(
            "{progress}: written {written}, there already {same}, replaced {replaced}, different {differ}"
        ));
    }
}
