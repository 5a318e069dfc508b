//! The rule for disk space. No clock and no IO.
//!
//! Only the free space of the file system counts: a store takes values while its reserve is free. The database file keeps
//! the pages of deleted values, and a compaction returns them. A compaction is due when space is low, and the file's unused
//! part is larger than the spare space. The unused part is the file, less the live data and the overhead that the last
//! compaction left. It is at most twice what has been removed since. Until a due compaction has run, values may use a
//! third of the reserve: most of them reuse free pages.

use crate::record::Totals;

/// Space is low if the file can grow by less than one part in this many. On a disk of its own, a store is then 80 % full.
const LOW_GROWTH_PARTS: u64 = 4;
/// A compaction must return one in this many parts of the file. This bounds its cost for each deleted byte.
const UNUSED_PARTS_MAX: u64 = 32;
/// The least that a compaction must return, in bytes. A few flushes leave as much.
const UNUSED_BYTES_MIN: u64 = 4 << 20;
/// While a compaction is due, values may use one in this many parts of `free_bytes_min`.
const BORROWED_PARTS: u64 = 3;
/// Approximate size of a key and the head of its value, in bytes.
pub(crate) const ROW_BYTES: u64 = 64;

/// The disk space of a store, as of at most a few seconds ago.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskSpace {
    /// Free bytes of the file system.
    pub free_bytes: u64,
    /// The disk space that the database file occupies.
    pub database_bytes: u64,
    /// The part of `database_bytes` that a compaction may return.
    pub unused_bytes: u64,
    /// The space for further values: `free_bytes` without the reserve.
    pub spare_bytes: u64,
    /// Whether `spare_bytes` is less than a quarter of the database, or less than `free_bytes_min`.
    pub is_low: bool,
    /// Whether values are refused.
    pub is_full: bool,
    /// Whether the store should be compacted. The store does not begin that itself, because its readers would wait.
    pub is_compaction_due: bool,
}

/// The size of a database file, and of the data in it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Footprint {
    pub(crate) database_bytes: u64,
    pub(crate) live_bytes: u64,
}

/// What the rule needs to know.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SpaceFacts {
    pub(crate) free_bytes_min: u64,
    /// The space that a released ballast needs back. 0 while the ballast is reserved.
    pub(crate) missing_ballast_bytes: u64,
    /// Free bytes of the file system.
    pub(crate) free_bytes: u64,
    pub(crate) present: Footprint,
    /// The footprint at the end of the last compaction. Zero before the first one.
    pub(crate) compacted: Footprint,
    /// The most live data since that compaction, or since the start.
    pub(crate) peak_live_bytes: u64,
    /// At least the size of the data that was deleted or replaced since that compaction.
    pub(crate) removed_bytes: u64,
}

impl SpaceFacts {
    pub(crate) fn judge(&self) -> DiskSpace {
        let Footprint { database_bytes, live_bytes } = self.present;
        let reserve_bytes = self.free_bytes_min.saturating_add(self.missing_ballast_bytes);
        let spare_bytes = self.free_bytes.saturating_sub(reserve_bytes);
        let unused_bytes = database_bytes.saturating_sub(live_bytes).saturating_sub(self.overhead_bytes());
        // A value takes at most twice its size in pages.
        let unused_bytes = unused_bytes.min(self.removed_bytes.saturating_mul(2));
        let is_low = spare_bytes < self.free_bytes_min.max(database_bytes / LOW_GROWTH_PARTS);
        let worthwhile_bytes = UNUSED_BYTES_MIN.max(database_bytes / UNUSED_PARTS_MAX);
        let is_compaction_due = is_low && unused_bytes >= worthwhile_bytes.max(spare_bytes);
        let borrowed_bytes = if is_compaction_due { self.free_bytes_min / BORROWED_PARTS } else { 0 };
        let is_full =
            self.missing_ballast_bytes > 0 || self.free_bytes < self.free_bytes_min - borrowed_bytes;
        DiskSpace {
            free_bytes: self.free_bytes,
            database_bytes,
            unused_bytes,
            spare_bytes,
            is_low,
            is_full,
            is_compaction_due,
        }
    }

    /// The part of the file that no compaction returns, such as the rest of a value's last page.
    ///
    /// It is what the last compaction has left, or less if more data has fitted the file since. It shrinks with the data,
    /// and never grows: new values may fit their pages better. So deleted values always count as unused.
    fn overhead_bytes(&self) -> u64 {
        let Footprint { database_bytes, live_bytes } = self.present;
        let left_bytes = self.compacted.database_bytes.saturating_sub(self.compacted.live_bytes);
        let peak_bytes = self.peak_live_bytes.max(self.compacted.live_bytes).max(live_bytes);
        let overhead_bytes = left_bytes.min(database_bytes.saturating_sub(peak_bytes));
        if live_bytes == peak_bytes {
            return overhead_bytes;
        }
        let kept_share = live_bytes as f64 / peak_bytes as f64;
        (overhead_bytes as f64 * kept_share) as u64
    }
}

/// Approximate size of the keys and values that `totals` counts.
pub(crate) fn live_bytes(totals: &Totals) -> u64 {
    totals.value_bytes.saturating_add(totals.keys.saturating_mul(ROW_BYTES))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MB: u64 = 1_000_000;

    /// The facts of a store from which any amount may have been removed.
    fn churned() -> SpaceFacts {
        SpaceFacts { removed_bytes: u64::MAX, ..SpaceFacts::default() }
    }

    #[test]
    fn store_that_has_only_grown_is_not_compacted() {
        let facts = SpaceFacts { free_bytes_min: 64 * MB, present: footprint(1_000, 500), ..churned() };
        assert!(facts.judge().is_compaction_due);
        assert!(!SpaceFacts { removed_bytes: 15 * MB, ..facts }.judge().is_compaction_due);
    }

    fn footprint(database_mb: u64, live_mb: u64) -> Footprint {
        Footprint { database_bytes: database_mb * MB, live_bytes: live_mb * MB }
    }

    fn judge(spare_mb: u64, present: Footprint, compacted: Footprint) -> DiskSpace {
        let free_bytes = (64 + spare_mb) * MB;
        SpaceFacts { free_bytes_min: 64 * MB, free_bytes, present, compacted, ..churned() }.judge()
    }

    #[test]
    fn space_is_low_from_four_fifths_of_a_disk_on() {
        assert!(!judge(251, footprint(1_000, 900), Footprint::default()).is_low);
        assert!(judge(249, footprint(1_000, 900), Footprint::default()).is_low);
    }

    #[test]
    fn compaction_is_due_if_space_is_low_and_the_compaction_doubles_it() {
        let is_due = |spare_mb, live_mb| {
            judge(spare_mb, footprint(1_000, live_mb), Footprint::default()).is_compaction_due
        };
        assert!(!is_due(300, 0), "the file can still grow");
        assert!(!is_due(200, 801));
        assert!(is_due(200, 800));
        assert!(is_due(0, 968));
        assert!(!is_due(0, 970), "the compaction would return too little");
    }

    #[test]
    fn overhead_that_a_compaction_has_left_is_not_unused() {
        let unused_mb = |present| judge(0, present, footprint(1_000, 500)).unused_bytes / MB;
        assert_eq!(unused_mb(footprint(1_000, 500)), 0);
        assert_eq!(unused_mb(footprint(1_000, 250)), 500, "deleted values give their overhead back");
        assert_eq!(unused_mb(footprint(1_200, 600)), 100, "new values may have no overhead");
    }

    #[test]
    fn released_ballast_is_part_of_the_reserve() {
        let facts = SpaceFacts { free_bytes_min: 64 * MB, free_bytes: 80 * MB, ..churned() };
        assert!(!facts.judge().is_full);
        assert!(SpaceFacts { missing_ballast_bytes: 32 * MB, ..facts }.judge().is_full);
    }

    #[test]
    fn values_use_a_third_of_the_reserve_only_while_a_compaction_is_due() {
        let is_full = |free_mb, live_mb| {
            let present = footprint(1_000, live_mb);
            let facts = SpaceFacts { free_bytes_min: 60 * MB, present, ..churned() };
            SpaceFacts { free_bytes: free_mb * MB, ..facts }.judge().is_full
        };
        assert!(!is_full(60, 1_000) && is_full(59, 1_000));
        assert!(!is_full(40, 500) && is_full(39, 500));
    }

    proptest! {
        #[test]
        fn deletes_count_as_unused_whatever_the_last_compaction_has_left(
            compacted_live_mb in 0..=1_000u64,
            peak_mb in 100..=1_000u64,
            deleted_mb in 32..100u64,
        ) {
            let facts = SpaceFacts {
                free_bytes_min: 64 * MB,
                present: footprint(1_000, peak_mb - deleted_mb),
                compacted: footprint(1_000, compacted_live_mb),
                peak_live_bytes: peak_mb * MB,
                ..churned()
            };
            prop_assert!(facts.judge().is_compaction_due);
        }

        /// A value takes at most twice its size in pages.
        #[test]
        fn full_store_is_compacted_if_its_file_is_more_than_twice_its_data(
            live_mb in 0..10_000u64,
            compacted_live_mb in 0..10_000u64,
            overhead_percent in 0..=100u64,
        ) {
            let compacted = footprint(compacted_live_mb * (100 + overhead_percent) / 100, compacted_live_mb);
            let present = footprint(live_mb * 207 / 100 + 6, live_mb);
            prop_assert!(judge(0, present, compacted).is_compaction_due);
            prop_assert!(!judge(0, compacted, compacted).is_compaction_due, "compactions end");
        }
    }
}
