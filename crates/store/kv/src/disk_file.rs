//! The file that the engine reads and writes.
//!
//! If a write meets a full disk, the ballast is released and the write is repeated ([`DiskFile::write`]). After a failed
//! write to the disk, the page cache holds content that the disk does not. So a start reads the disk instead of the cache
//! ([`open_uncached`]).

use std::fs::{File, OpenOptions};
use std::io;
use std::num::NonZeroU64;
use std::ops::{Bound, Range};
use std::os::unix::fs::FileExt;
use std::path::Path;
#[cfg(test)]
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};

use redb::{BackendError, StorageBackend};
use ringway_node::private::private_file;
use rustix::fs::{Advice, IFlags, fadvise, ioctl_getflags, ioctl_setflags};

use crate::disk::Disk;
use crate::engine::OpenReason;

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

/// Turns copy-on-write off for an empty file on btrfs, where overwriting a page would otherwise need new disk space.
pub(crate) fn overwrite_in_place(file: &File) {
    // Other file systems refuse the flag, and btrfs ignores it for a file with data.
    let _ = ioctl_getflags(file).and_then(|flags| ioctl_setflags(file, flags | IFlags::NOCOW));
}

/// Extends a closed database file by a hole, so that the engine fills the file from the front.
///
/// The engine takes the smallest free block first. Unless the number of pages is a power of two, small blocks lie at
/// the file's end, behind a hole. A compaction would need disk space to move their pages into that hole.
pub(crate) fn align_length(path: &Path, disk: &Disk) {
    let extend = || {
        let file = OpenOptions::new().write(true).open(path)?;
        let page_bytes = file.metadata()?.len().saturating_sub(ENGINE_HEADER_BYTES);
        if page_bytes >= ENGINE_REGION_BYTES {
            return Ok(());
        }
        file.set_len(ENGINE_HEADER_BYTES + page_bytes.next_power_of_two())?;
        // The engine records the length when it opens the file.
        disk.sync_data(&file)
    };
    if let Err(error) = extend() {
        tracing::debug!(%error, "the database file keeps its length");
    }
}

/// Whether an IO error means that there is no space, and not that the disk or the file is broken.
pub(crate) fn is_full(error: &io::Error) -> bool {
    use io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded | FileTooLarge)
}

/// The bytes of the database file before its first page.
const ENGINE_HEADER_BYTES: u64 = 4 << 10;
/// The engine doubles its file up to this size, and then adds whole regions of this size.
const ENGINE_REGION_BYTES: u64 = 4 << 30;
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
        overwrite_in_place(&file);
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
            *range = joined;
            *bytes += len;
        } else {
            *range = offset..offset + len;
            *bytes = len;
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
                faults.full_writes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1));
            let ballast_fault =
                faults.full_until_ballast_is_gone.load(Ordering::Relaxed) && self.disk.has_ballast();
            if counted_fault.is_ok() || ballast_fault || !self.fits_simulated_disk(offset, data.len() as u64)
            {
                return Err(io::ErrorKind::StorageFull.into());
            }
            if faults.copies_on_write.load(Ordering::Relaxed)
                && let Some(disk_bytes) = &mut *faults.disk_bytes.lock().unwrap()
            {
                *disk_bytes = disk_bytes.saturating_sub(data.len() as u64);
            }
        }
        self.file.write_all_at(data, offset)
    }

    /// Whether a write needs no more blocks than [`Faults::disk_bytes`](crate::disk::Faults) leaves.
    #[cfg(test)]
    fn fits_simulated_disk(&self, offset: u64, len: u64) -> bool {
        let Some(free_bytes) = self.disk.simulated_free_bytes() else { return true };
        let next_hole = rustix::fs::seek(&self.file, rustix::fs::SeekFrom::Hole(offset)).unwrap_or(offset);
        next_hole >= offset + len || free_bytes >= len
    }
}

impl StorageBackend for DiskFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.file.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        #[cfg(test)]
        self.disk.faults.read_bytes.fetch_add(out.len() as u64, Ordering::Relaxed);
        Ok(self.disk.waits.read_exact_at(&self.file, out, offset)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        #[cfg(test)]
        if self.disk.faults.no_growth.load(Ordering::Relaxed) && len > self.len()? {
            return Err(io::Error::from(io::ErrorKind::FileTooLarge).into());
        }
        Ok(self.with_ballast(|| self.file.set_len(len))?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.disk.sync_data(&self.file)?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.disk.admit_write(data.len() as u64)?;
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
