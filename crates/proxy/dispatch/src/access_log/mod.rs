//! The access log: one line per request, written by a thread of its own.
//!
//! A protocol collects what a line says while it serves the request, and has a [`LogRecord`] that formats it. When the
//! request has ended, the line is copied into a batch of its worker (`batch`). A batch that is full or 100 ms old goes to
//! the `writer` thread, which formats it, writes it and returns the empty batch. [`text`] has what lines consist of.
//!
//! No request ever waits for the disk. If the writer is too slow, a worker runs out of batches. Then lines are dropped
//! and counted.

mod batch;
pub mod text;
mod writer;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use thiserror::Error;
use tokio::sync::oneshot;
use tokio::time::Instant;

use batch::Batch;
pub use batch::{LineTimes, LogRecord, WorkerAccessLog};

/// How long [`AccessLog::close`] waits for the output.
pub const CLOSE_TIME_MAX: Duration = Duration::from_secs(5);
/// Minimum time between two warnings about the access log.
const WARNING_INTERVAL_MIN: Duration = Duration::from_secs(60);

/// Format and destination of the access log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccessLogOptions {
    /// The format of a line. Default: JSON.
    pub format: AccessLogFormat,
    /// Where lines go.
    pub to: AccessLogOutput,
}

/// The format of a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum AccessLogFormat {
    /// One JSON object per line, with all fields.
    #[default]
    Json,
    /// The Common Log Format of web servers: client, time, request line, status, bytes.
    Common,
    /// The Combined Log Format: the fields of the Common Log Format, then referrer and user agent.
    Combined,
}

/// Where lines go.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AccessLogOutput {
    /// The standard output of the process.
    Stdout,
    /// A file. Lines are appended to it. It is created with mode 640 if it does not exist, and [`AccessLog::reopen`]
    /// opens it again.
    File(PathBuf),
}

/// Why the access log could not be started. Nothing is left running.
#[derive(Debug, Error)]
pub enum AccessLogError {
    /// The file cannot be opened.
    #[error(
        "cannot open the access log `{path}` for appending: {cause}; `access_log.to` must name a file in a directory that \
         is there and in which this process may write"
    )]
    Open {
        /// The path from the options.
        path: String,
        /// The error of the operating system.
        cause: io::Error,
    },
    /// The process has no standard output.
    #[error("cannot write the access log to standard output: {0}; name a file in `access_log.to` instead")]
    Stdout(io::Error),
    /// The operating system could not create the thread.
    #[error("cannot start the thread that writes the access log: {0}")]
    Thread(io::Error),
}

/// A running access log. Clones share it. Its thread ends when the last clone and the last router are dropped.
#[derive(Debug, Clone)]
pub struct AccessLog {
    commands: mpsc::Sender<WriterCommand>,
    shared: Arc<AccessLogState>,
}

/// Commands to the writer thread. At most one `Reopen` is queued, and [`batch::BATCHES_MAX`] limits the batches of
/// each worker.
#[derive(Debug)]
enum WriterCommand {
    Write(Box<dyn Batch>),
    Reopen,
    Close(oneshot::Sender<()>),
}

/// State that the writer thread and all workers share. Requests only write to it when there is a problem.
#[derive(Debug)]
struct AccessLogState {
    is_reopen_queued: AtomicBool,
    origin: Instant,
    /// No warning before this time, in milliseconds since `origin`.
    next_warning: AtomicU64,
}

impl AccessLog {
    /// Opens the output and starts the thread that writes.
    ///
    /// # Errors
    /// [`AccessLogError`]; nothing is left running.
    pub fn start(options: &AccessLogOptions) -> Result<Self, AccessLogError> {
        let sink = writer::open(&options.to)?;
        Self::start_with(options, sink)
    }

    fn start_with(
        options: &AccessLogOptions,
        sink: Box<dyn io::Write + Send>,
    ) -> Result<Self, AccessLogError> {
        let shared = Arc::new(AccessLogState {
            is_reopen_queued: AtomicBool::new(false),
            origin: Instant::now(),
            next_warning: AtomicU64::new(0),
        });
        let (commands, receiver) = mpsc::channel();
        let writer = writer::AccessLogWriter::new(options.clone(), sink, Arc::clone(&shared));
        let thread = std::thread::Builder::new().name("access-log".to_owned());
        thread.spawn(move || writer.run(receiver)).map_err(AccessLogError::Thread)?;
        Ok(Self { commands, shared })
    }

    /// Opens the file again after all queued batches are written, for log rotation by renaming. Lines that are up to
    /// 100 ms old may go to the new file.
    ///
    /// Returns at once. If the file cannot be opened, the old one stays in use and the process's log has an error.
    pub fn reopen(&self) {
        if !self.shared.is_reopen_queued.swap(true, Ordering::AcqRel) {
            // If the writer thread is gone, the log is closed and needs no new file.
            let _ = self.commands.send(WriterCommand::Reopen);
        }
    }

    /// Writes the remaining lines and ends the log. Call this after the workers have ended. Waits at most
    /// [`CLOSE_TIME_MAX`]. Lines that are not written by then are lost.
    pub async fn close(&self) {
        let (done, closed) = oneshot::channel();
        if self.commands.send(WriterCommand::Close(done)).is_ok()
            && tokio::time::timeout(CLOSE_TIME_MAX, closed).await.is_err()
        {
            tracing::warn!(
                "the last lines of the access log could not be written within {CLOSE_TIME_MAX:?} and are lost; see whether its disk, or \
                 the program that reads the standard output, hangs"
            );
        }
    }
}

impl AccessLogState {
    /// Whether the caller may log a warning now. If so, further warnings are suppressed for [`WARNING_INTERVAL_MIN`].
    fn may_warn(&self, now: Instant) -> bool {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let now = millis(now.saturating_duration_since(self.origin));
        let next = self.next_warning.load(Ordering::Relaxed);
        let after = now.saturating_add(millis(WARNING_INTERVAL_MIN));
        now >= next
            && self.next_warning.compare_exchange(next, after, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }
}

#[cfg(test)]
mod tests;
