//! Metrics of the store for claimed ownership, in addition to those of every store.

use prometheus::core::Collector;
use prometheus::{Histogram, HistogramOpts, IntCounter, IntCounterVec, Opts};

use super::batch::Counts;
use crate::metrics::StoreMetrics;

/// Metrics of the store. docs/reference/metrics.md lists the names. No metric is per partition.
#[derive(Debug, Clone)]
pub(super) struct ReplicaMetrics {
    pub(super) store: StoreMetrics,
    pub(super) swept_rows: IntCounter,
    pub(super) log_bytes: IntCounter,
    pub(super) flushes: IntCounter,
    pub(super) flush_duration: Histogram,
    imports: IntCounterVec,
    applied: IntCounter,
    repeats: IntCounter,
    too_old: IntCounter,
    routers_forgotten: IntCounter,
}

/// How an import ended.
#[derive(Debug, Clone, Copy)]
pub(super) enum ImportEnd {
    /// Complete, verified and durable.
    Sealed,
    /// Refused: the frames contradict each other, or the last ones are missing.
    Refused,
    /// Given up by the caller, or because the disk was full or failed.
    Abandoned,
}

impl ImportEnd {
    const ALL: [Self; 3] = [Self::Sealed, Self::Refused, Self::Abandoned];

    fn label(self) -> &'static str {
        match self {
            Self::Sealed => "sealed",
            Self::Refused => "refused",
            Self::Abandoned => "abandoned",
        }
    }
}

impl ReplicaMetrics {
    pub(super) fn new() -> Result<Self, prometheus::Error> {
        let counter = |name, help| IntCounter::new(name, help);
        let metrics = Self {
            store: StoreMetrics::new()?,
            swept_rows: counter(
                "ringway_store_swept_rows_total",
                "Rows of replaced, dropped and abandoned partition data that were removed.",
            )?,
            log_bytes: counter("ringway_store_log_bytes_total", "Bytes appended to the write-ahead log.")?,
            flushes: counter(
                "ringway_store_flushes_total",
                "Times the memtable was written to the engine, durably.",
            )?,
            flush_duration: Histogram::with_opts(
                HistogramOpts::new(
                    "ringway_store_flush_duration_seconds",
                    "Time to write the memtable to the engine, its fsync included.",
                )
                .buckets(prometheus::exponential_buckets(0.001, 2.0, 14)?),
            )?,
            imports: IntCounterVec::new(
                Opts::new("ringway_store_imports_total", "Imports of partition copies, by how they ended."),
                &["end"],
            )?,
            applied: counter("ringway_store_applied_total", "Log entries applied.")?,
            repeats: counter(
                "ringway_store_repeated_requests_total",
                "Applied entries that repeat a request: they get the first result, and have no effect.",
            )?,
            too_old: counter(
                "ringway_store_forgotten_requests_total",
                "Log entries refused because their request is so old that it may have been applied before.",
            )?,
            routers_forgotten: counter(
                "ringway_store_forgotten_routers_total",
                "Routers that were forgotten because they were idle for a day, or too many.",
            )?,
        };
        for end in ImportEnd::ALL {
            metrics.imports.with_label_values(&[end.label()]);
        }
        Ok(metrics)
    }

    pub(super) fn count(&self, counts: Counts) {
        self.applied.inc_by(counts.applied);
        self.repeats.inc_by(counts.repeats);
        self.too_old.inc_by(counts.too_old);
        self.routers_forgotten.inc_by(counts.routers_forgotten);
    }

    pub(super) fn import(&self, end: ImportEnd) {
        self.imports.with_label_values(&[end.label()]).inc();
    }

    pub(super) fn collectors(&self) -> Vec<Box<dyn Collector>> {
        let mut collectors = self.store.collectors();
        collectors.push(Box::new(self.swept_rows.clone()));
        collectors.push(Box::new(self.imports.clone()));
        collectors.push(Box::new(self.flush_duration.clone()));
        for counter in [
            &self.log_bytes,
            &self.flushes,
            &self.applied,
            &self.repeats,
            &self.too_old,
            &self.routers_forgotten,
        ] {
            collectors.push(Box::new(counter.clone()));
        }
        collectors
    }
}
