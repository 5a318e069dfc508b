//! The thread that reads a table's file again when the file changes.
//!
//! A file counts as changed when its size, times or inode differ, so an unchanged file costs one system call per look.
//! File system events would miss a change of a symbolic link's target, as Kubernetes makes it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, Metadata};
use std::io::{self, BufRead, BufReader, Seek};
use std::os::unix::fs::MetadataExt;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use ringway_config::TableFile;
use ringway_member::clock::Clock;
use ringway_node::priority::lower_thread_priority;
use ringway_proxy::{TableSource, Unlisted};
use ringway_table::file::read_rows;
use ringway_table::{LoadCounts, Table, TableProblem, Version};
use ringway_table_source::{DoubtLog, TableStatus, spawn_table_thread};
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;
use xxhash_rust::xxh3::Xxh3Default;

use super::in_place::OpenedFile;

/// Pause between two looks at a file.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);
/// A changed file is read when it has stayed the same for this long, because another program may still write it.
const SETTLE_TIME: Duration = Duration::from_millis(200);
/// The same for a file that has become shorter: a program that writes slowly may pause at the end of any line.
const SHORTER_SETTLE_TIME: Duration = Duration::from_secs(1);
/// A file that changes for this long without a pause is reported as a problem.
const WRITE_TIME_MAX: Duration = Duration::from_secs(30);

/// Why a file is not used that `ringway commit` names.
const FILE_HAS_CHANGED: &str = "the file has changed; see `ringway status`";

/// A table and the thread that follows its file. The thread ends with the last clone.
#[derive(Clone)]
pub(super) struct FileTable {
    pub(super) source: TableSource,
    state: Arc<Mutex<TableStatus>>,
    orders: Sender<Order>,
    /// Its sender is dropped after the first look at the file.
    first_look: watch::Receiver<()>,
}

impl FileTable {
    pub(super) fn start(
        name: String,
        settings: TableFile,
        pools: Arc<BTreeSet<String>>,
        recorded: RecordedTable,
    ) -> io::Result<Self> {
        let (source, state) = (TableSource::new(settings.lookup), Arc::default());
        let mut follower = Follower::new(name, settings, pools, source.clone(), Arc::clone(&state));
        follower.recorded = recorded;
        let ((orders, receiver), (looking, first_look)) = (mpsc::channel(), watch::channel(()));
        let status: Arc<Mutex<TableStatus>> = Arc::clone(&state);
        let report =
            move |problem| status.lock().unwrap_or_else(PoisonError::into_inner).problem = Some(problem);
        spawn_table_thread(move || follower.run(&receiver, looking), report)?;
        Ok(Self { source, state, orders, first_look })
    }

    pub(super) async fn first_reading(&self) {
        let _ = self.first_look.clone().changed().await;
    }

    pub(super) fn configure(&self, settings: TableFile, pools: Arc<BTreeSet<String>>) {
        // The thread ends with the table only.
        let _ = self.orders.send(Order::Configure(settings, pools));
    }

    pub(super) fn status(&self) -> TableStatus {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Uses the file that waits under this digest. The error: the file has changed since then, or is wrong.
    pub(super) async fn commit(&self, digest: &str) -> Result<(), String> {
        if self.status().waiting.as_deref() != Some(digest) {
            return Err(FILE_HAS_CHANGED.to_owned());
        }
        let (reply, problem) = oneshot::channel();
        let _ = self.orders.send(Order::Commit(digest.to_owned(), reply));
        problem.await.map_err(|error| error.to_string())?.map_or(Ok(()), Err)
    }
}

/// The line of each of these rows in a table's file. Blocks the thread.
pub(super) fn lines(
    settings: &TableFile,
    table: &Table,
    rows: &BTreeSet<Vec<u8>>,
) -> BTreeMap<Vec<u8>, usize> {
    let mut lines = BTreeMap::new();
    let Ok((file, _)) = settings.open() else { return lines };
    let pools = table.pools().into_iter().map(str::to_owned).collect();
    // The error ends the search.
    let _ = read_rows(BufReader::new(file), &pools, |line, key, _| {
        if rows.contains(key.as_bytes()) {
            lines.insert(key.as_bytes().to_vec(), line);
        }
        match lines.len() == rows.len() {
            true => Err(TableProblem::Whole(String::new())),
            false => Ok(()),
        }
    });
    lines
}

/// What a follower is told.
enum Order {
    /// The configuration has changed. The file and the lookup are the same.
    Configure(TableFile, Arc<BTreeSet<String>>),
    /// Take the file that waits under this digest. The reply is a problem, or nothing.
    Commit(String, oneshot::Sender<Option<String>>),
}

/// Tells whether a file is the same as before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FileStamp {
    bytes: u64,
    device: u64,
    inode: u64,
    modified: (i64, i64),
    changed: (i64, i64),
}

impl FileStamp {
    fn of(metadata: &Metadata) -> Self {
        Self {
            bytes: metadata.len(),
            device: metadata.dev(),
            inode: metadata.ino(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
        }
    }
}

/// Identifies the content of a table's file for `ringway commit`, so that identical copies have the same digest.
fn digest(table: &str, mut file: &File) -> io::Result<String> {
    file.rewind()?;
    let mut hash = Xxh3Default::new();
    let mut text = BufReader::new(file);
    loop {
        let part = text.fill_buf()?;
        if part.is_empty() {
            return Ok(format!("{table}-{:016x}", hash.digest()));
        }
        hash.update(part);
        let bytes = part.len();
        text.consume(bytes);
    }
}

/// What an earlier process has known of a table.
#[derive(Default)]
pub(super) struct RecordedTable {
    pub(super) rows: usize,
    /// The digest of the file that has waited for a commit.
    pub(super) waiting_file: Option<String>,
}

/// A changed file that may still be written.
struct ChangingFile {
    stamp: FileStamp,
    unchanged_since: Duration,
    first_seen: Duration,
}

struct Follower {
    name: String,
    settings: TableFile,
    pools: Arc<BTreeSet<String>>,
    source: TableSource,
    state: Arc<Mutex<TableStatus>>,
    /// The file that was read last, whether it is in use or not.
    read: Option<FileStamp>,
    /// Size of the file in use.
    bytes: u64,
    /// What the first file is compared with. Empty once a file is in use.
    recorded: RecordedTable,
    changing: Option<ChangingFile>,
    opened: Option<OpenedFile>,
    /// The table before the last one. Its memory is freed here, and not by a worker.
    replaced: Option<Arc<Table>>,
    /// Whether the file in use has yet to be searched for doubts.
    is_doubt_check_due: bool,
    doubts: DoubtLog,
}

impl Follower {
    fn new(
        name: String,
        settings: TableFile,
        pools: Arc<BTreeSet<String>>,
        source: TableSource,
        state: Arc<Mutex<TableStatus>>,
    ) -> Self {
        Self {
            name,
            settings,
            pools,
            source,
            state,
            read: None,
            bytes: 0,
            recorded: RecordedTable::default(),
            changing: None,
            opened: None,
            replaced: None,
            is_doubt_check_due: false,
            doubts: DoubtLog::default(),
        }
    }

    /// Follows the file until all senders of `orders` are gone. `first_look` is dropped after the first look.
    fn run(mut self, orders: &Receiver<Order>, first_look: watch::Sender<()>) {
        // The workers that serve requests go first.
        lower_thread_priority();
        self.look(Clock::now());
        drop(first_look);
        loop {
            match orders.recv_timeout(LOOK_INTERVAL) {
                Ok(Order::Configure(settings, pools)) => {
                    (self.settings, self.pools) = (settings, pools);
                    // The missing pool of a refused file may be there now.
                    if self.state(|state| state.problem.is_some()) {
                        self.read = None;
                    }
                }
                Ok(Order::Commit(digest, reply)) => {
                    let _ = reply.send(self.commit(&digest));
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            self.look(Clock::now());
        }
    }

    /// Looks at the file, and reads it if it has changed. `now`: any clock that does not go back.
    fn look(&mut self, now: Duration) {
        self.replaced = None;
        match std::fs::metadata(&self.settings.file) {
            Err(problem) => {
                self.read = None;
                self.refuse(&problem.to_string(), None);
            }
            Ok(metadata) => {
                let stamp = FileStamp::of(&metadata);
                if self.read == Some(stamp) {
                    // The search takes two further passes, for which a start or a commit must not wait.
                    if std::mem::take(&mut self.is_doubt_check_due) {
                        self.doubts.report(&self.name, self.settings.first_doubts(&self.pools));
                    }
                } else if !self.is_being_written(stamp, now) {
                    self.read_file(stamp, false);
                }
            }
        }
    }

    fn is_being_written(&mut self, stamp: FileStamp, now: Duration) -> bool {
        // There is nothing to lose before the first table.
        if self.source.table().version() == Version::default() {
            return false;
        }
        let first_seen = self.changing.as_ref().map_or(now, |changing| changing.first_seen);
        let is_same = self.changing.as_ref().is_some_and(|changing| changing.stamp == stamp);
        if !is_same {
            self.changing = Some(ChangingFile { stamp, unchanged_since: now, first_seen });
            if now - first_seen > WRITE_TIME_MAX {
                let problem = "changes all the time; write a new file beside it, and rename that one";
                self.refuse(problem, None);
            }
            return true;
        }
        let settle_time = if stamp.bytes < self.bytes { SHORTER_SETTLE_TIME } else { SETTLE_TIME };
        self.changing.as_ref().is_some_and(|changing| now - changing.unchanged_since < settle_time)
    }

    /// Reads the file, and uses its rows unless it is wrong or changes meanwhile. `is_confirmed`: also if less than half
    /// of the rows are left, or the file may be incomplete.
    fn read_file(&mut self, stamp: FileStamp, is_confirmed: bool) {
        let is_unchanged = |metadata: &Metadata| FileStamp::of(metadata) == stamp;
        let (file, metadata) = match self.settings.open() {
            Ok(opened) => opened,
            Err(problem) => {
                self.read = Some(stamp);
                return self.refuse(&problem, None);
            }
        };
        if !is_unchanged(&metadata) {
            return;
        }
        let opened = OpenedFile::new(file, metadata, self.opened.as_ref());
        let previous = self.source.table();
        let mut result = self.settings.read(&opened.file, stamp.bytes, &previous, &self.pools);
        if let Ok((_, counts)) = &mut result {
            counts.before = counts.before.max(self.recorded.rows);
        }
        let may_be_incomplete =
            result.as_ref().is_ok_and(|(table, counts)| opened.may_be_incomplete(table, &previous, counts));
        let has_lost_most = result.as_ref().is_ok_and(|(_, counts)| counts.has_lost_most());
        let has_waited = self.recorded.waiting_file.is_some()
            && self.recorded.waiting_file == digest(&self.name, &opened.file).ok();
        let must_wait = !is_confirmed && (has_lost_most || may_be_incomplete || has_waited);
        let digest = must_wait.then(|| digest(&self.name, &opened.file));
        self.opened = Some(opened);
        if !std::fs::metadata(&self.settings.file).is_ok_and(|metadata| is_unchanged(&metadata)) {
            return;
        }
        (self.read, self.changing) = (Some(stamp), None);
        match (result, digest) {
            (Err(problem), _) => self.refuse(&problem.to_string(), None),
            (Ok((table, _)), _) if table.is_empty() && self.settings.unlisted == Unlisted::Refuse => {
                self.refuse("has no rows, so all keys would be refused; write one line per key", None);
            }
            (Ok(_), Some(Err(problem))) => self.refuse(&problem.to_string(), None),
            (Ok(_), Some(Ok(digest))) if !has_lost_most => {
                let problem = format!(
                    "was written in place, and may be incomplete; write a new file beside it and rename that one, or run \
                     `ringway commit {digest}` to use it"
                );
                self.refuse(&problem, Some(digest));
            }
            (Ok((_, LoadCounts { before, after, .. })), Some(Ok(digest))) => {
                let problem = format!(
                    "has {after} rows in place of {before}; correct it, or run `ringway commit {digest}` to use it"
                );
                self.refuse(&problem, Some(digest));
            }
            (Ok((table, counts)), None) => self.publish(table, counts, stamp),
        }
    }

    fn publish(&mut self, table: Table, counts: LoadCounts, stamp: FileStamp) {
        let LoadCounts { after: rows, changed, .. } = counts;
        let table_name = &self.name;
        tracing::info!(table = table_name, rows, changed, "the table was read");
        self.replaced = Some(self.source.publish(table));
        self.recorded = RecordedTable::default();
        (self.bytes, self.is_doubt_check_due) = (stamp.bytes, true);
        self.state(|state| {
            let rows_changed = state.rows_changed + changed as u64;
            *state = TableStatus {
                read_at: Some(Instant::now().into_std()),
                rows_changed,
                ..TableStatus::default()
            };
        });
    }

    /// Keeps the table in use, and reports why.
    fn refuse(&self, problem: &str, waiting: Option<String>) {
        let problem = format!("{} {problem}", self.settings.file.display());
        let is_new = self.state(|state| {
            let is_new = state.problem.as_ref() != Some(&problem);
            (state.problem, state.waiting) = (Some(problem.clone()), waiting);
            is_new
        });
        if is_new {
            let table = &self.name;
            let consequence = match self.state(|state| state.read_at) {
                Some(_) => "the last one stays in use",
                None => "requests that need it get 503",
            };
            tracing::error!(table, "the table cannot be read, and {consequence}: {problem}");
        }
    }

    /// Uses the file that waits for a confirmation. Returns the problem, if there is one.
    fn commit(&mut self, digest: &str) -> Option<String> {
        let is_waiting = self.state(|state| state.waiting.as_deref() == Some(digest));
        if let Some(stamp) = self.read.filter(|_| is_waiting) {
            self.read_file(stamp, true);
        }
        // The file still waits if it has changed since it was read.
        self.state(|state| match state.waiting {
            Some(_) => Some(FILE_HAS_CHANGED.to_owned()),
            None => state.problem.clone(),
        })
    }

    fn state<T>(&self, read: impl FnOnce(&mut TableStatus) -> T) -> T {
        read(&mut self.state.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

#[cfg(test)]
#[path = "file_tests.rs"]
mod tests;
