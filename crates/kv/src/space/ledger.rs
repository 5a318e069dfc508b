//! Decides how much space the store has, and when its database must be measured again. No clock and no IO.
//!
//! The database file keeps the pages of deleted values, and the engine reuses them. Only a measurement tells how many
//! there are. Until the next measurement, every byte written to the file counts as one byte less. So the reusable space
//! is a lower bound.

use std::time::Duration;

use super::DiskSpace;

/// The pause before the next measurement as a multiple of the last one's duration, while values are refused.
const PAUSE_FACTOR_FULL: u32 = 1;
/// The same while space is [short](SpaceLedger::is_short).
const PAUSE_FACTOR_SHORT: u32 = 10;
/// The same while there is ample space. The result is then only shown.
const PAUSE_FACTOR_AMPLE: u32 = 100;
/// The least pause while there is ample space, also after a start.
const AMPLE_PAUSE_MIN: Duration = Duration::from_secs(10);
/// Space is low if the data can grow by less than one part in this many. On a disk of its own, a store is then 80 % full.
const LOW_GROWTH_PARTS: u64 = 4;
/// A trimmed file may take one in this many parts of `free_bytes_min` although it has free pages. The engine's own tables
/// need large pages.
const GROWTH_PARTS: u64 = 8;

/// The state of the disk at one moment.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DiskSample {
    /// Free bytes of the file system.
    pub(crate) free_bytes: u64,
    /// The disk space that the database file occupies.
    pub(crate) database_bytes: u64,
    /// All bytes that this process has written to the database file.
    pub(crate) written_bytes: u64,
}

/// The result of reading all pages of one snapshot.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Measurement {
    /// The disk when the snapshot was taken.
    pub(crate) sample: DiskSample,
    /// The size of the pages in use.
    pub(crate) used_bytes: u64,
    pub(crate) began_at: Duration,
    pub(crate) ended_at: Duration,
}

impl Measurement {
    fn unused_bytes(&self) -> u64 {
        self.sample.database_bytes.saturating_sub(self.used_bytes)
    }
}

/// What a store knows of its space. Times count from the start of the store.
#[derive(Debug)]
pub(crate) struct SpaceLedger {
    free_bytes_min: u64,
    sample: DiskSample,
    measurement: Option<Measurement>,
    /// Free pages that the engine has passed over, because they are too small for the values that came.
    fragment_bytes: u64,
    /// The least disk space of the file since it was trimmed. `None` if the file has grown since.
    trimmed_to_bytes: Option<u64>,
}

impl SpaceLedger {
    pub(crate) fn new(free_bytes_min: u64) -> Self {
        Self {
            free_bytes_min,
            sample: DiskSample::default(),
            measurement: None,
            fragment_bytes: 0,
            trimmed_to_bytes: None,
        }
    }

    /// Records the present state of the disk.
    pub(crate) fn observe(&mut self, sample: DiskSample) {
        self.sample = sample;
        let Some(trimmed_to_bytes) = self.trimmed_to_bytes else { return };
        if sample.database_bytes > trimmed_to_bytes + self.free_bytes_min / GROWTH_PARTS {
            self.fragment_bytes = self.free_page_bytes();
            self.trimmed_to_bytes = None;
        } else {
            self.trimmed_to_bytes = Some(trimmed_to_bytes.min(sample.database_bytes));
        }
    }

    /// Records a finished measurement.
    pub(crate) fn record(&mut self, measurement: Measurement) {
        self.fragment_bytes = self.fragment_bytes.min(measurement.unused_bytes());
        self.measurement = Some(measurement);
    }

    /// Records that the file was trimmed, after the sample that shows it.
    pub(crate) fn record_trim(&mut self) {
        self.trimmed_to_bytes = Some(self.sample.database_bytes);
    }

    /// Forgets what is known of the file's pages, which a compaction has moved.
    pub(crate) fn record_compaction(&mut self) {
        *self = Self { sample: self.sample, ..Self::new(self.free_bytes_min) };
    }

    pub(crate) fn sample(&self) -> DiskSample {
        self.sample
    }

    #[cfg(test)]
    pub(crate) fn fragment_bytes(&self) -> u64 {
        self.fragment_bytes
    }

    /// Space in the database file that further values can use, at least.
    pub(crate) fn reusable_bytes(&self) -> u64 {
        self.free_page_bytes().saturating_sub(self.fragment_bytes)
    }

    /// The space for further values: on the disk, and in the database file.
    pub(crate) fn spare_bytes(&self) -> u64 {
        self.spare_bytes_on_disk() + self.reusable_bytes().saturating_sub(self.free_bytes_min)
    }

    /// Whether values may soon be refused, even if they fit the file's free pages.
    pub(crate) fn is_low(&self) -> bool {
        self.spare_bytes() < self.low_bytes()
    }

    /// Whether the operator should make space. Free pages do not count: they may be too small for the next values.
    fn is_disk_low(&self) -> bool {
        self.spare_bytes_on_disk() < self.low_bytes()
    }

    /// Whether space is low, or may soon be.
    pub(crate) fn is_short(&self) -> bool {
        self.spare_bytes() / 2 < self.low_bytes()
    }

    pub(crate) fn space(&self) -> DiskSpace {
        let unused_bytes = self.measurement.map(|measurement| measurement.unused_bytes());
        DiskSpace {
            free_bytes: self.sample.free_bytes,
            database_bytes: self.sample.database_bytes,
            unused_bytes: unused_bytes.map(|bytes| bytes.min(self.sample.database_bytes)),
            spare_bytes: self.spare_bytes(),
            is_low: self.is_disk_low(),
        }
    }

    /// Whether values rely on the file's free pages while the file may end in a hole.
    ///
    /// The engine doubles the length of its file, and so leaves a hole that takes no disk space yet. It prefers small
    /// parts of this hole to a large run of free pages. Closing the database trims the hole.
    pub(crate) fn is_trim_due(&self) -> bool {
        let needs_free_pages = self.sample.free_bytes / 2 < self.free_bytes_min;
        let has_free_pages = self.reusable_bytes() >= self.free_bytes_min;
        self.trimmed_to_bytes.is_none() && needs_free_pages && has_free_pages
    }

    /// Whether a measurement should begin, unless one is running.
    pub(crate) fn is_measurement_due(&self, now: Duration) -> bool {
        let Some(last) = self.measurement else { return self.is_short() || now >= AMPLE_PAUSE_MIN };
        let written_bytes = self.written_bytes_since(&last);
        if written_bytes == 0 {
            return false;
        }
        let took = last.ended_at.saturating_sub(last.began_at);
        let pause = now.saturating_sub(last.ended_at);
        if !self.is_short() {
            return pause >= AMPLE_PAUSE_MIN.max(took * PAUSE_FACTOR_AMPLE);
        }
        let spare_bytes = self.spare_bytes();
        let is_half_used_up = written_bytes >= spare_bytes.max(self.free_bytes_min / 4);
        let factor = if spare_bytes == 0 { PAUSE_FACTOR_FULL } else { PAUSE_FACTOR_SHORT };
        is_half_used_up || pause >= took * factor
    }

    fn spare_bytes_on_disk(&self) -> u64 {
        self.sample.free_bytes.saturating_sub(self.free_bytes_min)
    }

    /// A lower bound of the file's free pages that have disk space.
    fn free_page_bytes(&self) -> u64 {
        let Some(measurement) = &self.measurement else { return 0 };
        let used_bytes_max = measurement.used_bytes + self.written_bytes_since(measurement);
        self.sample.database_bytes.saturating_sub(used_bytes_max)
    }

    fn written_bytes_since(&self, measurement: &Measurement) -> u64 {
        self.sample.written_bytes.saturating_sub(measurement.sample.written_bytes)
    }

    fn low_bytes(&self) -> u64 {
        let data_bytes = self.sample.database_bytes - self.free_page_bytes();
        self.free_bytes_min.max(data_bytes / LOW_GROWTH_PARTS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;
    const SECOND: Duration = Duration::from_secs(1);

    fn sample(free_mb: u64, database_mb: u64, written_mb: u64) -> DiskSample {
        DiskSample {
            free_bytes: free_mb * MB,
            database_bytes: database_mb * MB,
            written_bytes: written_mb * MB,
        }
    }

    /// A ledger whose measurement of a file of 1,000 MB took the first second.
    fn measured(free_mb: u64, used_mb: u64) -> SpaceLedger {
        let mut ledger = SpaceLedger::new(64 * MB);
        ledger.observe(sample(free_mb, 1_000, 0));
        measure(&mut ledger, used_mb);
        ledger
    }

    fn measure(ledger: &mut SpaceLedger, used_mb: u64) {
        let sample = ledger.sample();
        ledger.record(Measurement {
            sample,
            used_bytes: used_mb * MB,
            began_at: Duration::ZERO,
            ended_at: SECOND,
        });
    }

    /// The first whole second after the measurement at which the next one is due.
    fn pause_seconds(ledger: &SpaceLedger) -> Option<u32> {
        (0..1_000).find(|seconds| ledger.is_measurement_due(SECOND * (1 + seconds)))
    }

    #[test]
    fn only_measured_pages_count_as_reusable() {
        let mut ledger = SpaceLedger::new(64 * MB);
        ledger.observe(sample(10, 1_000, 0));
        assert_eq!(ledger.reusable_bytes(), 0);
        assert!(ledger.is_measurement_due(Duration::ZERO), "a start on a full disk measures at once");
        measure(&mut ledger, 600);
        assert_eq!(ledger.reusable_bytes(), 400 * MB);
        ledger.observe(sample(10, 1_000, 150));
        assert_eq!(ledger.reusable_bytes(), 250 * MB, "every written byte may have taken a free page");
        ledger.record_compaction();
        assert_eq!(ledger.reusable_bytes(), 0);
    }

    #[test]
    fn measurements_are_the_more_frequent_the_less_space_is_left() {
        let pause_after_write = |free_mb, used_mb, written_mb| {
            let mut ledger = measured(free_mb, used_mb);
            ledger.observe(sample(free_mb, 1_000, written_mb));
            pause_seconds(&ledger)
        };
        assert_eq!(pause_after_write(10, 1_000, 0), None, "nothing has changed");
        assert_eq!(pause_after_write(5_000, 1_000, 1), Some(100));
        assert_eq!(pause_after_write(10, 700, 1), Some(10));
        assert_eq!(pause_after_write(10, 1_000, 1), Some(1));
        assert_eq!(pause_after_write(10, 700, 120), Some(0), "half of the spare space may be gone");
    }

    #[test]
    fn space_is_low_from_four_fifths_of_a_disk_on() {
        assert!(!measured(64 + 251, 1_000).space().is_low);
        assert!(measured(64 + 249, 1_000).space().is_low);
    }

    #[test]
    fn free_pages_end_no_warning() {
        let ledger = measured(10, 500);
        assert!(!ledger.is_low(), "half of the file is reusable");
        assert!(ledger.space().is_low, "large values may find no page");
    }

    #[test]
    fn free_pages_that_a_growing_file_passes_over_do_not_count() {
        let mut ledger = measured(60, 700);
        assert!(ledger.is_trim_due());
        ledger.record_trim();
        assert!(!ledger.is_trim_due());
        ledger.observe(sample(50, 1_010, 10));
        measure(&mut ledger, 710);
        assert_eq!(ledger.reusable_bytes(), 0, "the engine has found no page that is large enough");
        assert!(!ledger.is_trim_due());
        measure(&mut ledger, 510);
        assert_eq!(ledger.reusable_bytes(), 200 * MB, "further deletes count");
        assert!(ledger.is_trim_due());
    }
}
