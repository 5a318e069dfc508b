//! What protects the engine from a full or failing disk.
//!
//! After one failed write, redb refuses everything, reads included. Two measures keep a full disk from causing that.
//! The writer checks the free space before each group and refuses values before the disk is full
//! ([`Disk::check_capacity`]). If a write fails nevertheless, because another program took the space, the ballast is
//! released and the write is repeated. The ballast is a file that reserves space.
//!
//! A failed fsync ends the process ([`Disk::sync_data`]).

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

pub(crate) use ringway_node::identity::BALLAST_FILE;
use ringway_node::private::private_file;
use rustix::fs::{FallocateFlags, fallocate, statvfs};

use crate::engine::DATABASE_FILE;
use crate::page_cache::DiskWaits;
use crate::record::Totals;
use crate::space::{DiskSpace, Footprint, SpaceFacts, live_bytes};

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
    /// All bytes that this process has written to the database file.
    written_bytes: AtomicU64,
    /// During a compaction, the free space below which writes to the database file fail. Otherwise 0.
    compaction_floor_bytes: AtomicU64,
    facts: Mutex<SpaceFacts>,
    /// The reads of the database file that have waited for the disk.
    pub(crate) waits: DiskWaits,
    on_fatal: FatalHook,
    #[cfg(test)]
    pub(crate) faults: Faults,
}

/// Faults that tests inject.
#[cfg(test)]
#[derive(Default)]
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
    /// Runs before every sync.
    pub(crate) before_sync: SyncHook,
    /// Every sync fails.
    pub(crate) sync: AtomicBool,
    /// The free space that the file system reports.
    pub(crate) free_bytes: std::sync::Mutex<Option<u64>>,
    /// The size of a simulated disk that holds the database and the ballast.
    pub(crate) disk_bytes: std::sync::Mutex<Option<u64>>,
    /// The simulated disk copies on write, and never frees the old blocks.
    pub(crate) copies_on_write: AtomicBool,
}

#[cfg(test)]
#[derive(Default)]
pub(crate) struct SyncHook(std::sync::OnceLock<Box<dyn Fn() + Send + Sync>>);

#[cfg(test)]
impl SyncHook {
    pub(crate) fn set(&self, hook: Box<dyn Fn() + Send + Sync>) {
        assert!(self.0.set(hook).is_ok(), "there is a hook already");
    }
}

/// Free space with which a disk without a ballast takes deletes, in bytes. Only deletes can end a fault that the store's own
/// values have caused.
const DELETE_BYTES_MIN: u64 = 1 << 20;
/// A compaction checks the free space whenever it has written this many bytes.
const COMPACTION_CHECK_BYTES: u64 = 256 << 10;
/// A compaction that begins with less than half of the reserve may take one in this many parts of the free space.
const COMPACTION_SHARE_PARTS: u64 = 16;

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
            written_bytes: AtomicU64::new(0),
            compaction_floor_bytes: AtomicU64::new(0),
            facts: Mutex::new(SpaceFacts { free_bytes_min, ..SpaceFacts::default() }),
            waits: DiskWaits::new(),
            on_fatal,
            #[cfg(test)]
            faults: Faults::default(),
        }
    }

    /// Measures the disk, and returns which writes it can take. Only the thread that writes may call this.
    ///
    /// Reserves the ballast again if there is space for it. Without a ballast no values are allowed: the engine would
    /// have to be reopened after the next write that fails.
    pub(crate) fn check_capacity(&self) -> DiskCapacity {
        if !self.has_ballast() && self.has_spare(self.ballast_bytes) {
            self.reserve_ballast();
        }
        let free_bytes = self.measure_free();
        let database_bytes = self.database_bytes();
        let mut facts = self.facts();
        facts.free_bytes = free_bytes;
        facts.present.database_bytes = database_bytes;
        facts.missing_ballast_bytes = if self.has_ballast() { 0 } else { self.ballast_bytes };
        let is_full = facts.judge().is_full;
        drop(facts);
        if !is_full {
            DiskCapacity::AllWrites
        } else if self.takes_deletes() {
            DiskCapacity::DeletesOnly
        } else {
            DiskCapacity::NoWrites
        }
    }

    /// The space as of the last [`Self::check_capacity`].
    pub(crate) fn space(&self) -> DiskSpace {
        self.facts().judge()
    }

    /// Records the store's keys and values.
    pub(crate) fn set_totals(&self, totals: &Totals) {
        let mut facts = self.facts();
        facts.present.live_bytes = live_bytes(totals);
        facts.peak_live_bytes = facts.peak_live_bytes.max(facts.present.live_bytes);
    }

    /// Records at least the size of data that was deleted or replaced.
    pub(crate) fn count_removed(&self, bytes: u64) {
        let mut facts = self.facts();
        facts.removed_bytes = facts.removed_bytes.saturating_add(bytes);
    }

    /// Records the footprint after the last compaction.
    pub(crate) fn set_compacted(&self, footprint: Footprint) {
        let mut facts = self.facts();
        facts.compacted = footprint;
        // Deletes that the database had not received are still to be returned.
        facts.removed_bytes = footprint.live_bytes.saturating_sub(facts.present.live_bytes);
        facts.peak_live_bytes = facts.present.live_bytes;
    }

    /// Runs a compaction whose writes fail before they take the second half of the reserve. On a file system that copies on
    /// write, even a free page of the file needs new space.
    pub(crate) fn keeping_reserve<T>(&self, compaction: impl FnOnce() -> T) -> T {
        let free_bytes = self.measure_free();
        let floor_bytes = (free_bytes - free_bytes / COMPACTION_SHARE_PARTS).min(self.free_bytes_min / 2);
        self.compaction_floor_bytes.store(floor_bytes, Ordering::Relaxed);
        let outcome = catch_unwind(AssertUnwindSafe(compaction));
        self.compaction_floor_bytes.store(0, Ordering::Relaxed);
        outcome.unwrap_or_else(|panic| resume_unwind(panic))
    }

    /// Counts a write to the database file. Fails if a compaction has reached the floor of [`Self::keeping_reserve`].
    pub(crate) fn admit_write(&self, bytes: u64) -> io::Result<()> {
        let earlier_bytes = self.written_bytes.fetch_add(bytes, Ordering::Relaxed);
        let is_check_due = earlier_bytes % COMPACTION_CHECK_BYTES + bytes >= COMPACTION_CHECK_BYTES;
        let floor_bytes = self.compaction_floor_bytes.load(Ordering::Relaxed);
        if is_check_due && floor_bytes > 0 && self.measure_free() < floor_bytes {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    /// Disk space that the database file occupies at this moment, in bytes.
    pub(crate) fn database_bytes(&self) -> u64 {
        let found = std::fs::metadata(self.dir.join(DATABASE_FILE));
        found.map_or(0, |found| found.blocks().saturating_mul(BLOCK_BYTES))
    }

    /// Free bytes of the file system, as of the last [`Self::check_capacity`].
    fn free_bytes(&self) -> u64 {
        self.facts().free_bytes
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
        if let Some(hook) = self.faults.before_sync.0.get() {
            hook();
        }
        #[cfg(test)]
        let synced = match self.faults.sync.load(Ordering::Relaxed) {
            true => Err(io::Error::other("injected")),
            false => file.sync_data(),
        };
        #[cfg(not(test))]
        let synced = file.sync_data();
        synced.inspect_err(|error| self.fatal(&format!("fsync failed: {error}")))
    }

    fn facts(&self) -> MutexGuard<'_, SpaceFacts> {
        self.facts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn measure_free(&self) -> u64 {
        #[cfg(test)]
        if let Some(free) = self.simulated_free_bytes().or(*self.faults.free_bytes.lock().unwrap()) {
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

    /// Simulates a disk that the database and the ballast fill.
    #[cfg(test)]
    pub(crate) fn simulate_full_disk(&self) {
        *self.faults.disk_bytes.lock().unwrap() = Some(self.database_bytes() + self.ballast_bytes);
    }

    #[cfg(test)]
    pub(crate) fn simulated_free_bytes(&self) -> Option<u64> {
        let disk_bytes = (*self.faults.disk_bytes.lock().unwrap())?;
        let ballast_bytes = if self.has_ballast() { self.ballast_bytes } else { 0 };
        Some(disk_bytes.saturating_sub(self.database_bytes() + ballast_bytes))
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

    /// Gives the ballast's space to the file system. Returns whether there was any.
    pub(crate) fn release_ballast(&self) -> bool {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_without_a_ballast_takes_values_only_after_it_has_reserved_one() {
        let dir = tempfile::tempdir().unwrap();
        let disk = Disk::new(dir.path(), 2_000_000, 1_000_000, Arc::new(|_: &str| {}));
        let capacity_with = |free_bytes| {
            *disk.faults.free_bytes.lock().unwrap() = Some(free_bytes);
            disk.check_capacity()
        };
        assert_eq!(capacity_with(400_000), DiskCapacity::NoWrites);
        assert_eq!(
            capacity_with(2_900_000),
            DiskCapacity::DeletesOnly,
            "the released ballast is for deletes"
        );
        assert_eq!(capacity_with(3_000_000), DiskCapacity::AllWrites);
        assert!(disk.has_ballast());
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
}
