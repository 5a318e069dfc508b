//! Tells whether a lookup is likely to find its pages in memory, so that it needs no blocking thread.
//!
//! The engine cannot give up a read that would wait: it stops after any error of its file. So the recent reads of all threads
//! predict the next one.

use std::fs::File;
use std::io::{self, IoSliceMut};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use rustix::io::{ReadWriteFlags, preadv2};

use crate::replica::now;

/// After a wait for the disk, lookups take a blocking thread for this many times as long. So a worker loses at most
/// this part of its time to the disk.
const PAUSE_PER_WAIT: u32 = 10;
/// The longest pause, which a cold start or a backup leaves behind.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The reads of one file that have missed the page cache.
#[derive(Debug)]
pub(crate) struct DiskWaits {
    origin: std::time::Instant,
    /// Number of threads that wait now.
    waiting: AtomicU32,
    /// The end of the pause, in microseconds after `origin`.
    pause_end: AtomicU64,
}

impl DiskWaits {
    pub(crate) fn new() -> Self {
        Self { origin: now(), waiting: AtomicU32::new(0), pause_end: AtomicU64::new(0) }
    }

    /// Whether a worker may read the file itself.
    pub(crate) fn are_rare(&self) -> bool {
        self.are_rare_at(self.elapsed())
    }

    /// [`FileExt::read_exact_at`]. A file system that cannot tell whether it has the bytes counts with its whole time.
    pub(crate) fn read_exact_at(&self, file: &File, out: &mut [u8], offset: u64) -> io::Result<()> {
        let cached = preadv2(file, &mut [IoSliceMut::new(out)], offset, ReadWriteFlags::NOWAIT).unwrap_or(0);
        if cached == out.len() {
            return Ok(());
        }
        self.waiting.fetch_add(1, Ordering::Relaxed);
        let began = self.elapsed();
        let result = file.read_exact_at(&mut out[cached..], offset + cached as u64);
        self.record_wait(began, self.elapsed());
        self.waiting.fetch_sub(1, Ordering::Relaxed);
        result
    }

    fn elapsed(&self) -> Duration {
        now().saturating_duration_since(self.origin)
    }

    fn are_rare_at(&self, now: Duration) -> bool {
        self.waiting.load(Ordering::Relaxed) == 0 && micros(now) >= self.pause_end.load(Ordering::Relaxed)
    }

    fn record_wait(&self, began: Duration, ended: Duration) {
        let pause = micros((ended - began) * PAUSE_PER_WAIT);
        let extend = |end: u64| Some((end.max(micros(ended)) + pause).min(micros(ended + PAUSE_MAX)));
        let _ = self.pause_end.fetch_update(Ordering::Relaxed, Ordering::Relaxed, extend);
    }
}

fn micros(time: Duration) -> u64 {
    time.as_micros() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_for_the_disk_keep_lookups_off_the_workers_for_ten_times_as_long() {
        let waits = DiskWaits::new();
        let ms = Duration::from_millis;
        assert!(waits.are_rare_at(ms(0)));
        waits.record_wait(ms(100), ms(102));
        waits.record_wait(ms(101), ms(104));
        assert!(!waits.are_rare_at(ms(151)) && waits.are_rare_at(ms(152)));
        waits.record_wait(ms(200), ms(60_000));
        assert!(!waits.are_rare_at(ms(64_999)) && waits.are_rare_at(ms(65_000)));
        waits.waiting.store(1, Ordering::Relaxed);
        assert!(!waits.are_rare_at(ms(99_000)), "a disk that hangs must stop no further worker");
    }

    #[test]
    fn read_beyond_the_page_cache_counts_as_a_wait_and_keeps_its_error() {
        let waits = DiskWaits::new();
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(b"abc", 0).unwrap();
        let mut read = [0; 2];
        waits.read_exact_at(&file, &mut read, 1).unwrap();
        assert_eq!(&read, b"bc");
        assert_eq!(
            waits.read_exact_at(&file, &mut read, 2).unwrap_err().kind(),
            io::ErrorKind::UnexpectedEof
        );
        assert_ne!(waits.pause_end.load(Ordering::Relaxed), 0);
    }
}
