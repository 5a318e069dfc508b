//! The engine's file, and what protects the engine from a full or failing disk.
//!
//! After one failed write, redb refuses everything, reads included. Two measures keep a full disk from causing that.
//! The writer checks the free space before each group and refuses values before the disk is full
//! ([`Disk::check_capacity`]). If a write fails nevertheless, because another program took the space, the ballast is
//! released and the write is repeated ([`DiskFile::write`]). The ballast is a file that reserves space.
//!
//! After a failed write to the disk, the page cache holds content that the disk does not. So a failed fsync ends the
//! process ([`Disk::sync_data`]), and a start reads the disk instead of the cache ([`open_uncached`]).

use std::fs::{File, OpenOptions};
use std::io;
use std::num::NonZeroU64;
use std::ops::{Bound, Range};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use redb::{BackendError, StorageBackend};
pub(crate) use ringway_node::identity::BALLAST_FILE;
use ringway_node::private::private_file;
use rustix::fs::{Advice, FallocateFlags, fadvise, fallocate, statvfs};

use crate::engine::{DATABASE_FILE, OpenReason};

/// Called with the reason when the engine cannot continue, possibly more than once. The hook should end the process.
pub type FatalHook = Arc<dyn Fn(&str) + Send + Sync>;

/// Which writes the disk has space for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskCapacity {
    /// All writes.
    AllWrites,
    /// Only writes that carry no value bytes, such as deletes.
    DeletesOnly,
    /// No writes. Even a delete writes pages, and neither the disk nor a ballast has space for them.
    NoWrites,
}

/// The disk of a store: its free space and the ballast.
pub(crate) struct Disk {
    dir: PathBuf,
    free_bytes_min: u64,
    ballast_bytes: u64,
    /// Whether the ballast reserves space that can be released.
    has_ballast: AtomicBool,
    free_bytes: AtomicU64,
    reusable: ReusableSpace,
    on_fatal: FatalHook,
    #[cfg(test)]
    pub(crate) faults: Faults,
}

/// Faults that tests inject.
#[cfg(test)]
#[derive(Debug, Default)]
pub(crate) struct Faults {
    /// Writes fail with `StorageFull` as long as the ballast exists.
    pub(crate) full_until_ballast_is_gone: AtomicBool,
    /// Number of the next writes that fail with `StorageFull`, with or without ballast.
    pub(crate) full_writes: AtomicU64,
    /// The file cannot grow, as under a limit on file sizes. Releasing the ballast does not help.
    pub(crate) no_growth: AtomicBool,
    /// Number of syncs so far.
    pub(crate) syncs: AtomicU64,
    /// Number of bytes that the engine has read so far.
    pub(crate) read_bytes: AtomicU64,
    /// Every append to the write-ahead log finds the disk full.
    pub(crate) log_full: AtomicBool,
    /// Rows in the memtable count as old enough for a flush.
    pub(crate) rows_are_old: AtomicBool,
    /// Snapshots do not wait for their readers.
    pub(crate) snapshots_are_old: AtomicBool,
    /// Every sync fails.
    pub(crate) sync: AtomicBool,
    /// The free space that the file system reports.
    pub(crate) free_bytes: std::sync::Mutex<Option<u64>>,
}

/// The space inside the database file that deleted values have left. The file does not return this space to the disk, and
/// the engine cannot say how much it is.
///
/// The file has held a certain number of live bytes at once, so it has space for as many again. It needed all of its space
/// when it last had to grow.
#[derive(Debug, Default)]
struct ReusableSpace {
    /// Bytes of the present values.
    live: AtomicU64,
    /// The highest number of live bytes since the file last grew.
    held: AtomicU64,
}

/// Estimated size of a value in the database without its bytes: key, head and its share of the B-tree.
const VALUE_OVERHEAD_BYTES: u64 = 256;
/// Free space with which a disk without a ballast takes deletes, in bytes. Only deletes can end a fault that the store's own
/// values have caused.
const DELETE_BYTES_MIN: u64 = 1 << 20;
/// Size of a database without values, at most, in bytes.
const EMPTY_DATABASE_BYTES: u64 = 16 << 20;

/// The space that values take in the database, in bytes.
pub(crate) fn live_bytes(keys: u64, value_bytes: u64) -> u64 {
    value_bytes.saturating_add(keys.saturating_mul(VALUE_OVERHEAD_BYTES))
}

impl std::fmt::Debug for Disk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Disk")
            .field("dir", &self.dir)
            .field("ballast", &self.has_ballast)
            .finish_non_exhaustive()
    }
}

impl Disk {
    pub(crate) fn new(dir: &Path, free_bytes_min: u64, ballast_bytes: u64, on_fatal: FatalHook) -> Self {
        Self {
            dir: dir.to_owned(),
            free_bytes_min,
            ballast_bytes,
            has_ballast: AtomicBool::new(is_ballast_reserved(dir, ballast_bytes)),
            free_bytes: AtomicU64::new(0),
            reusable: ReusableSpace::default(),
            on_fatal,
            #[cfg(test)]
            faults: Faults::default(),
        }
    }

    /// Measures the free space before a group of writes, and returns which writes the disk can take.
    ///
    /// Reserves the ballast again if there is space for it. Without a ballast no values are allowed: the engine would
    /// have to be reopened after the next write that fails. Deleted values that have left as much space in the database file stand in for
    /// the ballast, because that file may never give the space back.
    pub(crate) fn check_capacity(&self) -> DiskCapacity {
        let free = self.measure_free();
        self.free_bytes.store(free, Ordering::Relaxed);
        if !self.has_ballast.load(Ordering::Acquire) {
            let needed = self.free_bytes_min.saturating_add(self.ballast_bytes);
            if free < needed {
                return match self.reusable_bytes() < needed {
                    false => DiskCapacity::AllWrites,
                    true if self.takes_deletes() => DiskCapacity::DeletesOnly,
                    true => DiskCapacity::NoWrites,
                };
            }
            self.reserve_ballast();
        }
        match self.has_ballast.load(Ordering::Acquire) {
            false => DiskCapacity::NoWrites,
            true if free < self.free_bytes_min && self.reusable_bytes() < self.free_bytes_min => {
                DiskCapacity::DeletesOnly
            }
            true => DiskCapacity::AllWrites,
        }
    }

    /// The space for further values, in bytes: on the disk, and in the database file.
    pub(crate) fn spare_bytes(&self) -> u64 {
        let free = self.free_bytes().saturating_sub(self.free_bytes_min);
        free + self.reusable_bytes().saturating_sub(self.free_bytes_min)
    }

    /// Records the live bytes when a process starts. Assumes that half of the file was lost to fragmentation.
    pub(crate) fn set_live_at_start(&self, live: u64) {
        let held = self.allocated_bytes().saturating_sub(EMPTY_DATABASE_BYTES) / 2;
        self.reusable.live.store(live, Ordering::Relaxed);
        self.reusable.held.store(held.max(live), Ordering::Relaxed);
    }

    /// Records the live bytes after a commit. Fewer bytes than before count only if `is_clean`: the engine has freed
    /// everything else.
    pub(crate) fn set_live(&self, live: u64, is_clean: bool) {
        if is_clean {
            self.reusable.live.store(live, Ordering::Relaxed);
        } else {
            self.reusable.live.fetch_max(live, Ordering::Relaxed);
        }
        self.reusable.held.fetch_max(live, Ordering::Relaxed);
    }

    /// Records that the database file has no space left and grows.
    fn file_grows(&self) {
        self.reusable.held.store(self.reusable.live.load(Ordering::Relaxed), Ordering::Relaxed);
    }

    /// Space in the database file that values can use again, in bytes.
    fn reusable_bytes(&self) -> u64 {
        let (live, held) =
            (self.reusable.live.load(Ordering::Relaxed), self.reusable.held.load(Ordering::Relaxed));
        // The file may have become shorter. Most of the time nothing was deleted, and the length is not needed.
        if held > live { held.min(self.allocated_bytes()).saturating_sub(live) } else { 0 }
    }

    /// Disk space that the database file occupies, in bytes.
    fn allocated_bytes(&self) -> u64 {
        let found = std::fs::metadata(self.dir.join(DATABASE_FILE));
        found.map_or(0, |found| found.blocks().saturating_mul(BLOCK_BYTES))
    }

    /// Free bytes of the file system, as of the last [`Self::check_capacity`].
    pub(crate) fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Relaxed)
    }

    /// The data directory.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Whether the disk has space for `bytes` that are not values, so that values can still be written afterwards.
    pub(crate) fn has_spare(&self, bytes: u64) -> bool {
        self.measure_free() >= self.free_bytes_min.saturating_add(bytes)
    }

    /// Whether deletes and the garbage collection may write, as of the last [`Self::check_capacity`].
    pub(crate) fn takes_deletes(&self) -> bool {
        // The write that released the ballast has used a part of it.
        self.has_ballast() || self.free_bytes() >= DELETE_BYTES_MIN.min(self.ballast_bytes / 2)
    }

    /// Whether the ballast reserves space.
    pub(crate) fn has_ballast(&self) -> bool {
        self.has_ballast.load(Ordering::Acquire)
    }

    /// Reports that the engine cannot continue.
    pub(crate) fn fatal(&self, reason: &str) {
        let log_failure =
            || tracing::error!(dir = %self.dir.display(), reason, "the storage engine cannot continue");
        // A logger that cannot write may panic. The process must end all the same.
        let _ = catch_unwind(AssertUnwindSafe(log_failure));
        (self.on_fatal)(reason);
    }

    /// Makes a file's content durable. A failure is fatal: the kernel may have dropped the pages that it could not
    /// write, and a second fsync would succeed without writing them (Rebello et al. 2020, "Can Applications Recover
    /// from fsync Failures?").
    pub(crate) fn sync_data(&self, file: &File) -> io::Result<()> {
        #[cfg(test)]
        let _ = self.faults.syncs.fetch_add(1, Ordering::Relaxed);
        #[cfg(test)]
        let synced = match self.faults.sync.load(Ordering::Relaxed) {
            true => Err(io::Error::other("injected")),
            false => file.sync_data(),
        };
        #[cfg(not(test))]
        let synced = file.sync_data();
        synced.inspect_err(|error| self.fatal(&format!("fsync failed: {error}")))
    }

    fn measure_free(&self) -> u64 {
        #[cfg(test)]
        if let Some(free) = *self.faults.free_bytes.lock().unwrap() {
            return free;
        }
        match statvfs(&self.dir) {
            Ok(stat) => stat.f_bavail.saturating_mul(stat.f_frsize),
            Err(error) => {
                tracing::warn!(dir = %self.dir.display(), %error, "free disk space is unknown; values are refused");
                0
            }
        }
    }

    fn reserve_ballast(&self) {
        let path = self.dir.join(BALLAST_FILE);
        let reserved = private_file().create(true).truncate(false).write(true).open(&path).and_then(|file| {
            file.set_len(self.ballast_bytes)?;
            match fallocate(&file, FallocateFlags::empty(), 0, self.ballast_bytes) {
                // The file system cannot reserve space. The check of the free space has to suffice.
                Err(rustix::io::Errno::OPNOTSUPP) => Ok(()),
                other => Ok(other?),
            }
        });
        match reserved {
            Ok(()) => self.has_ballast.store(true, Ordering::Release),
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "the ballast cannot reserve disk space");
                self.release_ballast();
            }
        }
    }

    fn release_ballast(&self) -> bool {
        let had_ballast = self.has_ballast.swap(false, Ordering::AcqRel);
        let path = self.dir.join(BALLAST_FILE);
        let freed = OpenOptions::new().write(true).open(&path).and_then(|file| file.set_len(0));
        if had_ballast {
            tracing::error!(
                dir = %self.dir.display(), bytes = self.ballast_bytes,
                "the disk is full: the ballast is released so that writes in flight can finish; free some space"
            );
        }
        had_ballast && freed.is_ok()
    }
}

/// Unit of [`MetadataExt::blocks`], whatever the block size of the file system.
const BLOCK_BYTES: u64 = 512;

/// Whether an earlier process left the ballast complete. A start on a full disk may need it before the first
/// [`Disk::check_capacity`].
fn is_ballast_reserved(dir: &Path, bytes: u64) -> bool {
    let found = std::fs::metadata(dir.join(BALLAST_FILE));
    // A sparse file reserves no space.
    found.is_ok_and(|found| found.len() == bytes && found.blocks().saturating_mul(BLOCK_BYTES) >= bytes)
}

/// Opens a file of the store when a process starts, so that reads come from the disk and not from the page cache.
///
/// Linux keeps pages that it could not write, and marks them clean. After a failed fsync, a new process would read
/// those pages, treat them as durable, and write on top of them. The next power cut would then lose both the pages and
/// the later writes. Fails if the file cannot be opened, or the disk still fails to write.
pub(crate) fn open_uncached(path: &Path, options: &OpenOptions) -> io::Result<File> {
    let file = options.open(path)?;
    // Only clean pages can be dropped, hence the sync. The first sync may report a failure from before this process. No
    // client got an acknowledgement for the writes that failed then, so only a second failure counts.
    if let Err(error) = file.sync_data() {
        let path = path.display();
        tracing::warn!(%path, %error, "an earlier write did not reach the disk; the store uses what the disk holds");
        file.sync_data()?;
    }
    drop_from_page_cache(&file);
    Ok(file)
}

/// Drops a file's clean pages from the page cache.
pub(crate) fn drop_from_page_cache(file: &File) {
    if let Err(error) = fadvise(file, 0, None, Advice::DontNeed) {
        tracing::warn!(%error, "the page cache cannot be dropped; after a failed fsync, restart the whole machine");
    }
}

/// Whether an IO error means that there is no space, and not that the disk or the file is broken.
pub(crate) fn is_full(error: &io::Error) -> bool {
    use io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded | FileTooLarge)
}

/// Least size of a write that [`DiskFile::start_writeback`] considers, in bytes.
const EARLY_WRITE_BYTES_MIN: u64 = 32 << 10;
/// Number of written bytes after which the disk gets them.
const EARLY_WRITEBACK_BYTES: u64 = 1 << 20;
/// Longest range of the file that is written at once, in bytes. A longer one could drop many pages from the page cache.
const WRITEBACK_RANGE_MAX: u64 = 4 << 20;

/// The file that the engine reads and writes.
#[derive(Debug)]
pub(crate) struct DiskFile {
    file: File,
    disk: Arc<Disk>,
    /// The range of the large writes that the disk does not have yet, and the number of their bytes.
    unwritten: Mutex<(Range<u64>, u64)>,
}

impl DiskFile {
    /// Opens the file, and creates it if it does not exist.
    pub(crate) fn open(path: &Path, disk: Arc<Disk>, reason: OpenReason) -> io::Result<Self> {
        let mut options = private_file();
        options.read(true).write(true).create(true).truncate(false);
        let file = match reason {
            OpenReason::Start => open_uncached(path, &options)?,
            OpenReason::Again => options.open(path)?,
        };
        Ok(Self { file, disk, unwritten: Mutex::default() })
    }

    /// Starts to write large values to the disk, without waiting for the end. The next fsync then has less to wait for.
    ///
    /// Linux does this when a program says that it no longer needs a range of a file. Pages that are being written stay
    /// in the page cache.
    fn start_writeback(&self, offset: u64, len: u64) {
        if len < EARLY_WRITE_BYTES_MIN {
            return;
        }
        let mut unwritten = self.unwritten.lock().unwrap_or_else(PoisonError::into_inner);
        let (range, bytes) = &mut *unwritten;
        let joined = range.start.min(offset)..range.end.max(offset + len);
        if *bytes > 0 && joined.end - joined.start <= WRITEBACK_RANGE_MAX {
            (*range, *bytes) = (joined, *bytes + len);
        } else {
            (*range, *bytes) = (offset..offset + len, len);
        }
        if *bytes < EARLY_WRITEBACK_BYTES {
            return;
        }
        let (range, _) = std::mem::take(&mut *unwritten);
        // A failure only means that the fsync takes longer.
        let _ = fadvise(&self.file, range.start, NonZeroU64::new(range.end - range.start), Advice::DontNeed);
    }

    /// Runs `write`. If the disk is full, releases the ballast and runs `write` again.
    fn with_ballast(&self, write: impl Fn() -> io::Result<()>) -> io::Result<()> {
        match write() {
            // Releasing the ballast does not help against a limit on this file's size.
            Err(error) if error.kind() == io::ErrorKind::FileTooLarge => Err(error),
            Err(error) if is_full(&error) && self.disk.release_ballast() => write(),
            other => other,
        }
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        #[cfg(test)]
        {
            let faults = &self.disk.faults;
            let counted_fault =
                faults.full_writes.try_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1));
            let ballast_fault =
                faults.full_until_ballast_is_gone.load(Ordering::Relaxed) && self.disk.has_ballast();
            if counted_fault.is_ok() || ballast_fault {
                return Err(io::ErrorKind::StorageFull.into());
            }
        }
        self.file.write_all_at(data, offset)
    }
}

impl StorageBackend for DiskFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        #[cfg(test)]
        self.disk.faults.read_bytes.fetch_add(out.len() as u64, Ordering::Relaxed);
        self.file.read_exact_at(out, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        #[cfg(test)]
        if self.disk.faults.no_growth.load(Ordering::Relaxed) && len > self.len()? {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        if len > self.len()? {
            self.disk.file_grows();
        }
        self.with_ballast(|| self.file.set_len(len))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.disk.sync_data(&self.file)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.with_ballast(|| self.write_at(offset, data))?;
        self.start_writeback(offset, data.len() as u64);
        Ok(())
    }

    // Only one process uses this file: the data directory is locked before the store opens.
    fn try_lock_range(&self, _start: Bound<u64>, _end: Bound<u64>) -> Result<bool, BackendError> {
        Ok(true)
    }

    fn unlock_range(&self, _start: Bound<u64>, _end: Bound<u64>) -> Result<(), BackendError> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    /// A directory on the disk that holds the test binary. In a file system in memory, files never leave the page
    /// cache.
    fn directory() -> TempDir {
        tempfile::tempdir_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap()
    }

    /// Whether the page cache holds the byte at `offset`. The function reads the byte, and checks whether this thread
    /// caused a read from the disk. `RWF_NOWAIT` cannot answer this question, because a fast disk also serves such a
    /// read.
    fn is_cached(path: &Path, offset: u64) -> bool {
        let bytes_read_from_disk = || {
            let counts = std::fs::read_to_string("/proc/thread-self/io").unwrap();
            let bytes = counts.lines().find_map(|line| line.strip_prefix("read_bytes: ")).unwrap();
            bytes.parse::<u64>().unwrap()
        };
        let before = bytes_read_from_disk();
        File::open(path).unwrap().read_exact_at(&mut [0], offset).unwrap();
        bytes_read_from_disk() == before
    }

    #[test]
    fn free_space_in_the_database_file_is_taken_as_used_up_when_the_file_grows() {
        let dir = directory();
        let path = dir.path().join(DATABASE_FILE);
        std::fs::write(&path, vec![1; 8_000_000]).unwrap();
        let disk = Arc::new(Disk::new(dir.path(), 0, 0, Arc::new(|_: &str| {})));
        disk.set_live(4_000_000, true);
        assert_eq!(disk.reusable_bytes(), 0);
        disk.set_live(1_000_000, true);
        assert_eq!(disk.reusable_bytes(), 3_000_000);
        disk.set_live(500_000, false);
        assert_eq!(disk.reusable_bytes(), 3_000_000, "the engine has not freed these bytes yet");
        let file = DiskFile::open(&path, Arc::clone(&disk), OpenReason::Again).unwrap();
        file.set_len(9_000_000).unwrap();
        assert_eq!(disk.reusable_bytes(), 0);
    }

    #[test]
    fn store_without_a_ballast_takes_writes_after_enough_values_are_deleted() {
        let dir = directory();
        std::fs::write(dir.path().join(DATABASE_FILE), vec![1; 8_000_000]).unwrap();
        let disk = Disk::new(dir.path(), 2_000_000, 1_000_000, Arc::new(|_: &str| {}));
        *disk.faults.free_bytes.lock().unwrap() = Some(400_000);
        let capacity_with = |live| {
            disk.set_live(live, true);
            disk.check_capacity()
        };
        let (none, all) = (DiskCapacity::NoWrites, DiskCapacity::AllWrites);
        assert_eq!([7_000_000, 4_500_000, 4_000_000, 4_500_000].map(capacity_with), [none, none, all, none]);
        *disk.faults.free_bytes.lock().unwrap() = Some(980_000);
        assert_eq!(
            capacity_with(7_000_000),
            DiskCapacity::DeletesOnly,
            "the released ballast is for deletes"
        );
    }

    /// A logger whose output is gone.
    struct PanickingLogger;

    impl tracing::Subscriber for PanickingLogger {
        fn enabled(&self, _: &tracing::Metadata<'_>) -> bool {
            true
        }

        fn new_span(&self, _: &tracing::span::Attributes<'_>) -> tracing::span::Id {
            tracing::span::Id::from_u64(1)
        }

        fn record(&self, _: &tracing::span::Id, _: &tracing::span::Record<'_>) {}

        fn record_follows_from(&self, _: &tracing::span::Id, _: &tracing::span::Id) {}

        fn event(&self, _: &tracing::Event<'_>) {
            panic!("failed printing to stderr");
        }

        fn enter(&self, _: &tracing::span::Id) {}

        fn exit(&self, _: &tracing::span::Id) {}
    }

    #[test]
    fn panicking_logger_does_not_prevent_the_fatal_error_callback() {
        let fatal_errors = Arc::new(std::sync::Mutex::new(Vec::new()));
        let error_sink = Arc::clone(&fatal_errors);
        let on_fatal = Arc::new(move |why: &str| error_sink.lock().unwrap().push(why.to_owned()));
        let disk = Disk::new(Path::new("/nowhere"), 0, 0, on_fatal);
        tracing::subscriber::with_default(PanickingLogger, || disk.fatal("fsync failed"));
        assert_eq!(*fatal_errors.lock().unwrap(), ["fsync failed"]);
    }

    /// A failed fsync leaves clean pages that differ from the disk.
    #[test]
    fn opening_a_file_drops_its_page_cache() {
        let dir = directory();
        let path = dir.path().join("file");
        let is_cached_after_write = || {
            std::fs::write(&path, vec![7; 1 << 20]).unwrap();
            is_cached(&path, 0) && is_cached(&path, 500_000)
        };
        assert!(
            (0..20).any(|_| is_cached_after_write()),
            "the system may drop a page at any time, but not each time"
        );
        let file = open_uncached(&path, OpenOptions::new().read(true).write(true)).unwrap();
        assert!(!is_cached(&path, 0) && !is_cached(&path, 500_000), "dirty pages must be dropped, too");
        let mut read = [0; 2];
        file.read_exact_at(&mut read, 500_000).unwrap();
        assert_eq!(read, [7; 2]);
    }

    #[test]
    fn page_cache_of_the_database_is_dropped_at_process_start_but_not_on_reopening() {
        let dir = directory();
        let path = dir.path().join("kv.redb");
        let disk = || Arc::new(Disk::new(dir.path(), 0, 0, Arc::new(|why| panic!("{why}"))));
        let stays_cached = || {
            std::fs::write(&path, vec![7; 1 << 20]).unwrap();
            let reopened = DiskFile::open(&path, disk(), OpenReason::Again).unwrap();
            reopened.len().unwrap() == 1 << 20 && is_cached(&path, 500_000)
        };
        assert!((0..20).any(|_| stays_cached()), "the system may drop a page at any time, but not each time");
        DiskFile::open(&path, disk(), OpenReason::Start).unwrap();
        assert!(!is_cached(&path, 500_000));
    }
}
