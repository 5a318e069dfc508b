//! Metrics of the store.

use prometheus::core::Collector;
use prometheus::{Histogram, HistogramOpts, IntCounter, IntCounterVec, IntGauge, Opts};
use ringway_node::StoreError;

use crate::disk::DiskCapacity;
use crate::space::DiskSpace;

/// Metrics of both stores. docs/reference/metrics.md lists the names. No metric is per key or partition.
#[derive(Debug, Clone)]
pub(crate) struct StoreMetrics {
    pub(crate) keys: IntGauge,
    pub(crate) value_bytes: IntGauge,
    pub(crate) commit_duration: Histogram,
    pub(crate) group_writes: Histogram,
    pub(crate) queue: IntGauge,
    pub(crate) corrupt: IntCounter,
    pub(crate) reopened: IntCounter,
    pub(crate) full: IntGauge,
    low: IntGauge,
    free_bytes: IntGauge,
    spare_bytes: IntGauge,
    database_bytes: IntGauge,
    unused_bytes: IntGauge,
    pub(crate) swept_chunks: IntCounter,
    rejected: IntCounterVec,
}

/// 0.1 ms to 3.3 s: an NVMe disk's fsync to a stalled network disk's.
const COMMIT_SECONDS: (f64, f64, usize) = (0.000_1, 2.0, 16);
/// 1 to 1,024 writes.
const GROUP_WRITES: (f64, f64, usize) = (1.0, 2.0, 11);

impl StoreMetrics {
    pub(crate) fn new() -> Result<Self, prometheus::Error> {
        let gauge = |name, help| IntGauge::new(name, help);
        let counter = |name, help| IntCounter::new(name, help);
        let histogram = |name, help, (start, factor, count)| {
            let buckets = prometheus::exponential_buckets(start, factor, count)?;
            Histogram::with_opts(HistogramOpts::new(name, help).buckets(buckets))
        };
        let metrics = Self {
            keys: gauge("ringway_store_keys", "Stored keys.")?,
            value_bytes: gauge("ringway_store_value_bytes", "Bytes of stored values.")?,
            commit_duration: histogram(
                "ringway_store_commit_duration_seconds",
                "Time to apply and commit a group of writes, its fsync included.",
                COMMIT_SECONDS,
            )?,
            group_writes: histogram("ringway_store_group_writes", "Writes per commit.", GROUP_WRITES)?,
            queue: gauge(
                "ringway_store_queued_writes",
                "Writes that wait for the writer or are being committed.",
            )?,
            corrupt: counter(
                "ringway_store_corrupt_reads_total",
                "Reads of values that failed their checksum and were not served.",
            )?,
            reopened: counter(
                "ringway_store_reopened_total",
                "Times the engine was reopened after an IO error, such as a full disk.",
            )?,
            full: gauge("ringway_store_full", "1 while values are refused because the disk is full.")?,
            free_bytes: gauge("ringway_store_free_bytes", "Free bytes of the store's file system.")?,
            low: gauge(
                "ringway_store_space_low",
                "1 while the disk has room for less than a quarter of the database.",
            )?,
            spare_bytes: gauge(
                "ringway_store_spare_bytes",
                "Space for further values: the free bytes without the reserve.",
            )?,
            database_bytes: gauge("ringway_store_database_bytes", "Disk space of the database file.")?,
            unused_bytes: gauge(
                "ringway_store_unused_bytes",
                "The part of the database file that a compaction may return.",
            )?,
            swept_chunks: counter(
                "ringway_store_swept_chunks_total",
                "Chunks of aborted uploads and of overwritten or deleted values that were removed.",
            )?,
            rejected: IntCounterVec::new(
                Opts::new("ringway_store_rejected_total", "Writes the store refused, by reason."),
                &["reason"],
            )?,
        };
        for reason in REASONS {
            metrics.rejected.with_label_values(&[reason]);
        }
        Ok(metrics)
    }

    pub(crate) fn reject(&self, error: &StoreError) {
        self.rejected.with_label_values(&[reason(error)]).inc();
    }

    /// Records which writes the disk has space for. Logs when the store begins to refuse values, and when it accepts
    /// them again.
    pub(crate) fn set_disk_capacity(&self, capacity: DiskCapacity, space: DiskSpace) {
        let DiskSpace { free_bytes, spare_bytes, .. } = space;
        if space.is_low && self.low.get() == 0 {
            tracing::warn!(free_bytes, "the disk is nearly full; `ringway status` says how to make space");
        }
        let full = i64::from(capacity != DiskCapacity::AllWrites);
        if full != self.full.get() {
            match capacity {
                DiskCapacity::AllWrites => {
                    tracing::info!(free_bytes, "there is disk space again: values are accepted")
                }
                DiskCapacity::DeletesOnly => {
                    tracing::error!(
                        free_bytes,
                        "the disk is full: values are refused, reads and deletes go on; free some space"
                    )
                }
                DiskCapacity::NoWrites => {
                    tracing::error!(
                        free_bytes,
                        "the disk is full: writes are refused, reads go on; free some space"
                    )
                }
            }
        }
        self.full.set(full);
        self.low.set(i64::from(space.is_low));
        let gauge = |bytes| i64::try_from(bytes).unwrap_or(i64::MAX);
        self.free_bytes.set(gauge(free_bytes));
        self.spare_bytes.set(gauge(spare_bytes));
        self.database_bytes.set(gauge(space.database_bytes));
        self.unused_bytes.set(gauge(space.unused_bytes));
    }

    #[cfg(test)]
    pub(crate) fn rejected(&self, reason: &str) -> u64 {
        self.rejected.with_label_values(&[reason]).get()
    }

    pub(crate) fn collectors(&self) -> Vec<Box<dyn Collector>> {
        vec![
            Box::new(self.keys.clone()),
            Box::new(self.value_bytes.clone()),
            Box::new(self.commit_duration.clone()),
            Box::new(self.group_writes.clone()),
            Box::new(self.queue.clone()),
            Box::new(self.corrupt.clone()),
            Box::new(self.reopened.clone()),
            Box::new(self.full.clone()),
            Box::new(self.low.clone()),
            Box::new(self.free_bytes.clone()),
            Box::new(self.spare_bytes.clone()),
            Box::new(self.database_bytes.clone()),
            Box::new(self.unused_bytes.clone()),
            Box::new(self.swept_chunks.clone()),
            Box::new(self.rejected.clone()),
        ]
    }
}

const REASONS: [&str; 7] =
    ["precondition", "too_large", "queue_full", "disk_full", "corrupt", "failed", "closed"];

fn reason(error: &StoreError) -> &'static str {
    match error {
        StoreError::Unmet { .. } => REASONS[0],
        StoreError::TooLarge { .. } => REASONS[1],
        StoreError::Busy => REASONS[2],
        StoreError::DiskFull => REASONS[3],
        StoreError::Corrupt(_) => REASONS[4],
        StoreError::Failed(_) => REASONS[5],
        StoreError::Closed => REASONS[6],
    }
}
