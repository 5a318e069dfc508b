//! `ringway kv` runs a storage node; `ringway kv dump` prints its data; `ringway kv readmit` lets a refused one return.

use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use memchr::memmem;
use ringway_admin::api::PartitionsView;
use ringway_admin::client::AdminClient;
use ringway_config::Config;
use ringway_kv::dump_format::DumpCluster;
use ringway_kv::{DumpCounts, DumpError, KvStore};
use ringway_node::Readmission;

use crate::cli::{ADMIN_VARIABLE, RunArgs};
use crate::commands::{load, runtime};
use crate::exit::Failure;
use crate::progress_line::{ProgressLine, estimate};
use crate::{log, process};

/// Time between two updates of the progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Runs a storage node until a signal or a drain ends it.
///
/// # Errors
/// Exit code 2 for an invalid file, 1 for other failures.
pub(crate) fn run(args: &RunArgs) -> Result<ExitCode, Failure> {
    let config = match load(&args.file())? {
        Config::Kv(config) => *config,
        Config::Proxy(_) => {
            let file = args.file();
            return Err(Failure::bad_input(format!(
                "{} has no `node:` section, so it is a proxy's; run it with `ringway proxy {}`",
                file.display(),
                file.display()
            )));
        }
    };
    runtime()?.block_on(process::run(process::kv::start(config), args.ready_file.as_deref(), |_| ()))
}

/// Lets a stopped node take part again that a primary has refused.
///
/// # Errors
/// The directory is in use or is not a data directory, or cannot be written.
pub(crate) fn readmit(dir: &Path) -> Result<ExitCode, Failure> {
    Readmission::grant(dir)?;
    writeln!(
        io::stdout(),
        "{} is readmitted on probation. Every write that any owner has is kept; a write is lost if every disk that \
         had it was really set back.\nnext: start this node and all others, then `ringway status --wait`",
        dir.display()
    )?;
    Ok(ExitCode::SUCCESS)
}

/// Prints the data of a stopped node.
///
/// # Errors
/// The directory is in use, is damaged or is not a data directory, or a value is corrupt. The message names the file
/// and the cause.
pub(crate) fn dump(dir: &Path) -> Result<ExitCode, Failure> {
    if DumpCluster::of_directory(dir)?.is_none() {
        log::write_line(format_args!(
            "warning: {} does not record which partitions its node owns, of how many, so a restore cannot check \
             that this dump is part of a complete set. It then needs --incomplete; `ringway kv backup` does not",
            dir.display()
        ));
    }
    let mut out = BufWriter::new(io::stdout().lock());
    let outcome = KvStore::dump(dir, &mut out).and_then(|dumped| {
        out.flush()?;
        Ok(dumped)
    });
    match outcome {
        // It is not an error if the reader has closed the pipe (`| head`).
        Err(DumpError::Write(error)) if error.kind() == io::ErrorKind::BrokenPipe => Ok(ExitCode::SUCCESS),
        Err(error) => Err(error.into()),
        Ok(DumpCounts { corrupt: 0, .. }) => Ok(ExitCode::SUCCESS),
        Ok(DumpCounts { values, corrupt }) => Err(Failure::from(anyhow::anyhow!(
            "{corrupt} of {} values do not match their checksums and are marked so in the dump",
            corrupt + values
        ))),
    }
}

/// Prints the data of a running node, each partition as one consistent snapshot. Without `admin`, the node is the one
/// in [`ADMIN_VARIABLE`].
///
/// # Errors
/// Exit code 2 when no node is named, 4 when the listener does not answer, 1 when the dump ends early or a value is
/// corrupt.
pub(crate) async fn dump_live(admin: Option<String>, has_leftovers: bool) -> Result<ExitCode, Failure> {
    let admin = admin.or_else(|| std::env::var(ADMIN_VARIABLE).ok()).ok_or_else(|| {
        Failure::bad_input(format!(
            "kv dump needs a node; write --dir DIR for a stopped node, or --admin URL for a running one \
             ({ADMIN_VARIABLE} is not set)"
        ))
    })?;
    let mut client = AdminClient::connect(&admin).await?;
    let all_lines = count_lines(&mut client).await;
    let mut out = BufWriter::new(io::stdout().lock());
    let mut counter = LineCounter::default();
    let mut progress = ProgressLine::new();
    let mut reported_at = Duration::ZERO;
    let written = client
        .stream(if has_leftovers { "/v1/dump" } else { "/v1/dump/owned" }, |chunk| {
            counter.scan(chunk);
            if progress.elapsed() >= reported_at + PROGRESS_INTERVAL {
                reported_at = progress.elapsed();
                let share = all_lines.map_or(0.0, |all| counter.lines as f64 / all.max(1) as f64);
                let estimate =
                    estimate(reported_at, share).map_or_else(String::new, |text| format!(", {text}"));
                progress.show(format_args!("{} values{estimate}", counter.lines));
            }
            out.write_all(chunk)
        })
        .await
        .and_then(|()| Ok(out.flush()?));
    drop(progress);
    if counter.has_left_out {
        log::write_line(format_args!(
            "warning: the dump lacks this node's old values of partitions that other nodes own now. Clients cannot \
             read these values. To move them to their owners, dump with --all"
        ));
    }
    match written {
        // It is not an error if the reader has closed the pipe (`| head`).
        Err(failure) if failure.is_broken_pipe() => Ok(ExitCode::SUCCESS),
        Err(failure) => Err(failure),
        Ok(()) if counter.corrupt == 0 => Ok(ExitCode::SUCCESS),
        Ok(()) => Err(Failure::from(anyhow::anyhow!(
            "{} values do not match their checksums and are marked so in the dump",
            counter.corrupt
        ))),
    }
}

/// The approximate number of lines in the node's dump, for the progress: one for each value and partition. `None` if
/// the node does not answer.
async fn count_lines(client: &mut AdminClient) -> Option<u64> {
    let (mut lines, mut from) = (0, 0);
    loop {
        let page: PartitionsView = client.get(&format!("/v1/partitions?from={from}")).await.ok()?;
        lines += page.partitions.iter().filter_map(|partition| Some(partition.keys? + 1)).sum::<u64>();
        match page.next {
            Some(next) => from = next,
            None => return Some(lines),
        }
    }
}

/// Counts the lines and the corrupt values in a dump that arrives in pieces of any size.
#[derive(Default)]
struct LineCounter {
    lines: u64,
    corrupt: u64,
    has_left_out: bool,
    line: Vec<u8>,
}

impl LineCounter {
    /// A text that only lines of corrupt values and corrupt partition states contain, because quotes in keys and
    /// values are escaped.
    const CORRUPT_MARK: &[u8] = b"\"corrupt\":";
    /// The same for the line that says that values were left out.
    const LEFT_OUT_MARK: &[u8] = b"\"left_out\":";

    fn scan(&mut self, mut chunk: &[u8]) {
        while let Some(end) = chunk.iter().position(|&byte| byte == b'\n') {
            self.line.extend_from_slice(&chunk[..end]);
            self.lines += 1;
            self.corrupt += u64::from(memmem::find(&self.line, Self::CORRUPT_MARK).is_some());
            self.has_left_out |= memmem::find(&self.line, Self::LEFT_OUT_MARK).is_some();
            self.line.clear();
            chunk = &chunk[end + 1..];
        }
        self.line.extend_from_slice(chunk);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corrupt_values_in_a_dump_are_counted_across_chunk_boundaries() {
        let dump = b"{\"key\":\"a\",\"corrupt\":\"x\"}\n{\"key\":\"\\\"corrupt\\\":\"}\n{\"corrupt\":1}\n";
        for size in 1..dump.len() {
            let mut counter = LineCounter::default();
            dump.chunks(size).for_each(|piece| counter.scan(piece));
            assert_eq!((counter.lines, counter.corrupt), (3, 2), "pieces of {size}");
        }
    }
}
