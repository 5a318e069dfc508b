//! The worker's side of the access log: the batches that finished lines are copied to.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::rc::{Rc, Weak};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use ringway_net::clock;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::{AccessLog, AccessLogFormat, AccessLogState, WriterCommand};
use crate::metrics::WorkerMetrics;
use crate::metrics::worker::{AccessLogCells, WorkerCells};

/// Maximum number of batches of one worker. Together they take at most [`WAITING_BYTES_MAX`] of memory. Beyond that,
/// lines are dropped.
pub(super) const BATCHES_MAX: usize = 32;
/// Maximum number of lines in a batch.
pub(super) const BATCH_LINES_MAX: usize = 1_024;
/// A batch with this much text counts as full.
const BATCH_TEXT_BYTES: usize = 64 << 10;
/// Maximum memory of one worker's batches. Batches are allocated when needed and then reused.
const WAITING_BYTES_MAX: usize = 8 << 20;
/// A batch that is not full goes to the writer after this time.
const BATCH_AGE_MAX: Duration = Duration::from_millis(100);
/// Maximum number of unused text buffers that a worker keeps for new lines.
const SPARE_BUFFERS_MAX: usize = 256;

/// A finished line, as a protocol keeps it until the writer's thread formats it. The texts of the line are beside it in
/// the batch, because a record has a fixed size.
pub trait LogRecord: Copy + fmt::Debug + Send + 'static {
    /// Appends the line with its line feed, which must be the only one. `texts` begins with the texts of this record,
    /// which the call takes off.
    fn write(&self, texts: &mut &[u8], format: AccessLogFormat, out: &mut Vec<u8>);
}

/// When a request began and how long it took.
#[derive(Debug, Clone, Copy)]
pub struct LineTimes {
    /// In milliseconds since 1970 (UTC).
    pub started_ms: u64,
    /// From the begin of the request to the end of its line.
    pub duration: Duration,
}

/// Lines on their way to the writer. The empty batch returns to its worker.
#[derive(Debug)]
struct LineBatch<R> {
    records: Vec<R>,
    text: Vec<u8>,
    /// Returns the batch to its worker.
    return_sender: mpsc::Sender<Box<Self>>,
    cells: Arc<WorkerCells>,
}

impl<R> LineBatch<R> {
    fn is_full(&self) -> bool {
        self.records.len() >= BATCH_LINES_MAX || self.text.len() >= BATCH_TEXT_BYTES
    }
}

/// A batch of any protocol.
pub(super) trait Batch: fmt::Debug + Send {
    /// Number of lines.
    fn lines(&self) -> usize;
    /// Appends all lines.
    fn write(&self, format: AccessLogFormat, out: &mut Vec<u8>);
    /// The counters of the batch's worker.
    fn counters(&self) -> &AccessLogCells;
    /// Empties the batch and returns it to its worker, if the worker still exists.
    fn return_to_worker(self: Box<Self>);
}

impl<R: LogRecord> Batch for LineBatch<R> {
    fn lines(&self) -> usize {
        self.records.len()
    }

    fn write(&self, format: AccessLogFormat, out: &mut Vec<u8>) {
        let mut texts = self.text.as_slice();
        self.records.iter().for_each(|record| record.write(&mut texts, format, out));
    }

    fn counters(&self) -> &AccessLogCells {
        &self.cells.access_log
    }

    fn return_to_worker(mut self: Box<Self>) {
        self.records.clear();
        self.text.clear();
        let return_sender = self.return_sender.clone();
        let _ = return_sender.send(self);
    }
}

/// One worker's handle on the access log, for the requests of one protocol.
///
/// *Bound*: `BATCHES_MAX` batches in use. When all are at the writer, lines are dropped and counted.
pub struct WorkerAccessLog<R: LogRecord> {
    commands: mpsc::Sender<WriterCommand>,
    shared: Arc<AccessLogState>,
    cells: Arc<WorkerCells>,
    batch: RefCell<Option<Box<LineBatch<R>>>>,
    return_sender: mpsc::Sender<Box<LineBatch<R>>>,
    returned: mpsc::Receiver<Box<LineBatch<R>>>,
    batches: Cell<usize>,
    /// The same moment on the monotonic clock and on the wall clock, read once per batch.
    clocks: Cell<(Instant, Duration)>,
    spare_buffers: RefCell<Vec<Vec<u8>>>,
    filled: Rc<Notify>,
    has_flush_task: Cell<bool>,
}

impl<R: LogRecord> WorkerAccessLog<R> {
    /// A text buffer may double its capacity just before the batch is full.
    const FITS: () = assert!(
        BATCHES_MAX * (BATCH_LINES_MAX * size_of::<R>() + 2 * BATCH_TEXT_BYTES) <= WAITING_BYTES_MAX,
        "the records of this protocol are too large"
    );

    /// Call this in the worker's thread.
    #[must_use]
    pub fn new(log: &AccessLog, metrics: &WorkerMetrics) -> Self {
        let () = Self::FITS;
        let (return_sender, returned) = mpsc::channel();
        Self {
            commands: log.commands.clone(),
            shared: Arc::clone(&log.shared),
            cells: Arc::clone(&metrics.cells),
            batch: RefCell::default(),
            return_sender,
            returned,
            batches: Cell::new(0),
            clocks: Cell::new(both_clocks()),
            spare_buffers: RefCell::default(),
            filled: Rc::default(),
            has_flush_task: Cell::new(false),
        }
    }

    /// An empty buffer for the texts of a request that has begun. [`Self::put`] takes it back. Needs a context in which
    /// local tasks can be spawned.
    #[must_use]
    pub fn text_buffer(self: &Rc<Self>) -> Vec<u8> {
        if !self.has_flush_task.replace(true) {
            tokio::task::spawn_local(flush_periodically(Rc::downgrade(self), Rc::clone(&self.filled)));
        }
        self.spare_buffers.borrow_mut().pop().unwrap_or_default()
    }

    /// Copies the line of a finished request into the current batch. `record` appends the texts of the line to those of
    /// the batch.
    pub fn put(
        &self,
        started: Instant,
        mut text_buffer: Vec<u8>,
        record: impl FnOnce(LineTimes, &[u8], &mut Vec<u8>) -> R,
    ) {
        self.put_record(started, |times, text| record(times, &text_buffer, text));
        let mut spare_buffers = self.spare_buffers.borrow_mut();
        if spare_buffers.len() < SPARE_BUFFERS_MAX {
            text_buffer.clear();
            spare_buffers.push(text_buffer);
        }
    }

    fn put_record(&self, started: Instant, record: impl FnOnce(LineTimes, &mut Vec<u8>) -> R) {
        let mut slot = self.batch.borrow_mut();
        if slot.is_none() {
            *slot = self.empty_batch();
        }
        let now = clock::now();
        let Some(batch) = &mut *slot else { return self.count_dropped_line(now) };
        if batch.records.is_empty() {
            self.clocks.set(both_clocks());
            self.filled.notify_one();
        }
        let times =
            LineTimes { started_ms: self.wall_ms(started), duration: now.saturating_duration_since(started) };
        batch.records.push(record(times, &mut batch.text));
        if batch.is_full()
            && let Some(full) = slot.take()
        {
            self.send(full);
        }
    }

    /// A time in milliseconds since 1970.
    fn wall_ms(&self, at: Instant) -> u64 {
        let (clocks_read_at, wall) = self.clocks.get();
        // The time is before or after the reading of the clocks, so one of the two differences is zero.
        let wall = (wall + at.saturating_duration_since(clocks_read_at))
            .saturating_sub(clocks_read_at.saturating_duration_since(at));
        u64::try_from(wall.as_millis()).unwrap_or(u64::MAX)
    }

    /// A returned batch, or a new one if the limit allows it.
    fn empty_batch(&self) -> Option<Box<LineBatch<R>>> {
        self.returned.try_recv().ok().or_else(|| {
            let count = self.batches.get();
            (count < BATCHES_MAX).then(|| {
                self.batches.set(count + 1);
                let (return_sender, cells) = (self.return_sender.clone(), Arc::clone(&self.cells));
                Box::new(LineBatch { records: Vec::new(), text: Vec::new(), return_sender, cells })
            })
        })
    }

    fn count_dropped_line(&self, now: Instant) {
        self.cells.access_log.refused.increment();
        if self.shared.may_warn(now) {
            tracing::warn!(
                dropped = self.cells.access_log.refused.value(),
                "the access log is too slow, so this worker drops lines; see whether its disk, or the program that \
                 reads the standard output, is slow"
            );
        }
    }

    /// Sends the current batch to the writer, unless it is empty.
    fn flush(&self) {
        let batch = self.batch.borrow_mut().take_if(|batch| !batch.records.is_empty());
        if let Some(batch) = batch {
            self.send(batch);
        }
    }

    fn send(&self, batch: Box<LineBatch<R>>) {
        if let Err(mpsc::SendError(WriterCommand::Write(batch))) =
            self.commands.send(WriterCommand::Write(batch))
        {
            // The log is closed.
            self.cells.access_log.refused.add(batch.lines() as u64);
            batch.return_to_worker();
        }
    }
}

impl<R: LogRecord> Drop for WorkerAccessLog<R> {
    fn drop(&mut self) {
        self.flush();
        self.filled.notify_one();
    }
}

impl<R: LogRecord> fmt::Debug for WorkerAccessLog<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WorkerAccessLog").field("batches", &self.batches).finish_non_exhaustive()
    }
}

/// Flushes batches that do not fill up in time. Ends with the worker's handle, and sleeps while nothing is logged.
async fn flush_periodically<R: LogRecord>(worker_log: Weak<WorkerAccessLog<R>>, filled: Rc<Notify>) {
    loop {
        filled.notified().await;
        if worker_log.strong_count() == 0 {
            return;
        }
        tokio::time::sleep(BATCH_AGE_MAX).await;
        let Some(worker_log) = worker_log.upgrade() else { return };
        worker_log.flush();
    }
}

/// The current time on the monotonic clock, and since 1970.
#[expect(clippy::disallowed_methods, reason = "people read the log by the wall clock; it decides nothing")]
fn both_clocks() -> (Instant, Duration) {
    let since_epoch = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    (Instant::now(), since_epoch.unwrap_or_default())
}
