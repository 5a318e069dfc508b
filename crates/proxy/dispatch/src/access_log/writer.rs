//! The thread that formats and writes log lines.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError, mpsc};
use std::time::Duration;

use tokio::time::Instant;

use super::batch::Batch;
use super::{AccessLogError, AccessLogOptions, AccessLogOutput, AccessLogState, WriterCommand};

/// Permissions of a new file. Targets contain keys, so only the operators may read them.
const MODE: u32 = 0o640;
/// Pause before the next write to an output that is full at the moment, such as a non-blocking pipe.
const FULL_PAUSE: Duration = Duration::from_millis(10);

/// The output that lines are written to.
pub(super) type LogSink = Box<dyn Write + Send>;

/// The state of the writer thread.
pub(super) struct AccessLogWriter {
    options: AccessLogOptions,
    sink: LogSink,
    shared: Arc<AccessLogState>,
    out: Vec<u8>,
    /// The last line was written only in part, so the next one must begin with a line feed.
    has_partial_line: bool,
}

/// The result of a write.
struct WriteOutcome {
    bytes: usize,
    error: Option<io::Error>,
}

impl AccessLogWriter {
    pub(super) fn new(options: AccessLogOptions, sink: LogSink, shared: Arc<AccessLogState>) -> Self {
        Self { options, sink, shared, out: Vec::new(), has_partial_line: false }
    }

    /// Executes commands in order until `Close`, or until all senders are dropped.
    pub(super) fn run(mut self, commands: mpsc::Receiver<WriterCommand>) {
        while let Ok(command) = commands.recv() {
            match command {
                WriterCommand::Write(batch) => self.write(batch),
                WriterCommand::Reopen => self.reopen(),
                WriterCommand::Close(done) => {
                    // Workers that send batches from now on get an error and count their lines as dropped.
                    drop(commands);
                    // The caller of `close` may have stopped waiting.
                    let _ = done.send(());
                    return;
                }
            }
        }
    }

    /// Writes a batch and counts its written and lost lines.
    fn write(&mut self, batch: Box<dyn Batch>) {
        self.out.clear();
        if self.has_partial_line {
            self.out.push(b'\n');
        }
        let start = self.out.len();
        batch.write(self.options.format, &mut self.out);
        let WriteOutcome { bytes, error } = write_some(&mut *self.sink, &self.out);
        let written = &self.out[..bytes];
        let lines = match error {
            None => batch.lines(),
            // A line has exactly one line feed, at its end.
            Some(_) => written.iter().skip(start).filter(|byte| **byte == b'\n').count(),
        };
        self.has_partial_line = written.last().map_or(self.has_partial_line, |last| *last != b'\n');
        let counts = batch.counters();
        counts.lines.add(lines as u64);
        if let Some(error) = error {
            *counts.last_error.lock().unwrap_or_else(PoisonError::into_inner) =
                format!("{}: {error}", self.options.to.describe());
            counts.lost.add(batch.lines().saturating_sub(lines) as u64);
            counts.write_errors.increment();
            self.warn_of_lost_lines(&error, counts.lost.value());
        }
        batch.return_to_worker();
    }

    fn warn_of_lost_lines(&self, error: &io::Error, dropped: u64) {
        if self.shared.may_warn(Instant::now()) {
            let to = self.options.to.describe();
            tracing::error!(
                to,
                %error,
                dropped,
                "the access log cannot be written: lines are dropped until it can; see whether its disk is full"
            );
        }
    }

    /// Opens the file by its name again. On an error the old file stays in use.
    fn reopen(&mut self) {
        // A call of `AccessLog::reopen` from now on must queue another command.
        self.shared.is_reopen_queued.store(false, Ordering::Release);
        if self.options.to == AccessLogOutput::Stdout {
            return;
        }
        match open(&self.options.to) {
            Ok(sink) => {
                self.sink = sink;
                self.has_partial_line = false;
                tracing::info!(to = self.options.to.describe(), "the access log was opened anew");
            }
            Err(error) => tracing::error!(%error, "the access log stays in the file opened before"),
        }
    }
}

impl AccessLogOutput {
    fn describe(&self) -> String {
        match self {
            Self::Stdout => "stdout".to_owned(),
            Self::File(path) => path.display().to_string(),
        }
    }
}

/// Opens an output.
///
/// *Errors*: the output cannot be opened, or it is a pipe, where opening could block.
pub(super) fn open(to: &AccessLogOutput) -> Result<LogSink, AccessLogError> {
    match to {
        AccessLogOutput::Stdout => {
            let owned = io::stdout().as_fd().try_clone_to_owned().map_err(AccessLogError::Stdout)?;
            Ok(Box::new(File::from(owned)))
        }
        AccessLogOutput::File(path) => {
            let file = open_file(path);
            let open_error = |cause| AccessLogError::Open { path: path.display().to_string(), cause };
            Ok(Box::new(file.map_err(open_error)?))
        }
    }
}

fn open_file(path: &Path) -> io::Result<File> {
    // Opening a pipe blocks until it has a reader, which may never happen.
    if fs::metadata(path).is_ok_and(|metadata| metadata.file_type().is_fifo()) {
        return Err(io::Error::new(ErrorKind::InvalidInput, "it is a pipe, not a file"));
    }
    OpenOptions::new().append(true).create(true).mode(MODE).open(path)
}

/// Writes until everything is written or an error occurs.
fn write_some(sink: &mut dyn Write, bytes: &[u8]) -> WriteOutcome {
    let mut written = 0;
    while written < bytes.len() {
        match sink.write(&bytes[written..]) {
            Ok(0) => return WriteOutcome { bytes: written, error: Some(ErrorKind::WriteZero.into()) },
            Ok(count) => written += count,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            // This thread may wait, because no request waits for it.
            Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::park_timeout(FULL_PAUSE),
            Err(error) => return WriteOutcome { bytes: written, error: Some(error) },
        }
    }
    WriteOutcome { bytes: written, error: None }
}
