//! Histograms, and tables of metrics. Both consist of [`Counter`]s, which only one worker writes.

use std::sync::OnceLock;
use std::time::Duration;

use ringway_net::counters::Counter;

/// Upper bounds of the duration buckets, in nanoseconds. The last bucket, `+Inf`, is not listed.
///
/// The range is 100 µs, which a routed request on loopback takes, to 15 s, the default total timeout.
pub(crate) const BUCKET_BOUNDS_NANOS: [u64; BUCKETS - 1] = [
    100_000,
    250_000,
    500_000,
    1_000_000,
    2_500_000,
    5_000_000,
    10_000_000,
    25_000_000,
    50_000_000,
    100_000_000,
    250_000_000,
    500_000_000,
    1_000_000_000,
    2_500_000_000,
    5_000_000_000,
    10_000_000_000,
    15_000_000_000,
];
/// Number of buckets in a histogram, including `+Inf`.
pub(crate) const BUCKETS: usize = 18;

/// One worker's histogram of durations.
#[derive(Debug, Default)]
pub struct Histogram {
    buckets: [Bucket; BUCKETS],
}

#[derive(Debug, Default)]
struct Bucket {
    count: Counter,
    /// The sum of the bucket's durations.
    nanos: Counter,
}

/// A duration with its bucket. One search for the bucket serves several histograms, and all commands of a pipeline.
#[derive(Debug, Clone, Copy, Default)]
pub struct Observation {
    nanos: u64,
    bucket: usize,
}

impl Observation {
    /// Whether the duration is at least this long.
    #[inline]
    #[must_use]
    pub fn reaches(self, limit: Duration) -> bool {
        u128::from(self.nanos) >= limit.as_nanos()
    }
}

impl From<Duration> for Observation {
    #[inline]
    fn from(elapsed: Duration) -> Self {
        let nanos = u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX);
        // Most durations are in the first buckets, so a binary search takes longer.
        let bucket = BUCKET_BOUNDS_NANOS.iter().position(|bound| nanos <= *bound).unwrap_or(BUCKETS - 1);
        Self { nanos, bucket }
    }
}

impl Histogram {
    /// Counts a duration.
    #[inline]
    pub fn observe(&self, elapsed: impl Into<Observation>) {
        let Observation { nanos, bucket } = elapsed.into();
        self.buckets[bucket].count.increment();
        self.buckets[bucket].nanos.add(nanos);
    }

    /// Adds another histogram to this one.
    pub(crate) fn add(&self, other: &Self) {
        for (sum, bucket) in self.buckets.iter().zip(&other.buckets) {
            sum.count.add(bucket.count.value());
            sum.nanos.add(bucket.nanos.value());
        }
    }
}

/// How many requests took how long.
#[derive(Debug, Clone, Default)]
pub struct Durations {
    /// The number of durations in each bucket.
    pub(crate) counts: [u64; BUCKETS],
    /// Their sum.
    pub(crate) nanos: [u64; BUCKETS],
}

impl Durations {
    /// The sum of several workers' histograms.
    pub fn sum_of<'h>(histograms: impl IntoIterator<Item = &'h Histogram>) -> Self {
        let mut sum = Self::default();
        histograms.into_iter().for_each(|histogram| sum.add(histogram));
        sum
    }

    pub(crate) fn add(&mut self, histogram: &Histogram) {
        for (at, bucket) in histogram.buckets.iter().enumerate() {
            self.counts[at] += bucket.count.value();
            self.nanos[at] = self.nanos[at].wrapping_add(bucket.nanos.value());
        }
    }

    /// The number of durations.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// The number of durations in the buckets that end at or below `limit`.
    #[must_use]
    pub fn count_within(&self, limit: Duration) -> u64 {
        let buckets = BUCKET_BOUNDS_NANOS.partition_point(|bound| Duration::from_nanos(*bound) <= limit);
        self.counts[..buckets].iter().sum()
    }

    /// The durations that were added after `earlier`.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        Self {
            counts: std::array::from_fn(|at| self.counts[at].saturating_sub(earlier.counts[at])),
            nanos: std::array::from_fn(|at| self.nanos[at].wrapping_sub(earlier.nanos[at])),
        }
    }

    /// The duration that this share of the requests did not exceed; `None` without requests. The value is the mean of the
    /// bucket that has the quantile, so requests that all take the same time yield that time.
    #[must_use]
    pub fn quantile(&self, share: f64) -> Option<Duration> {
        let (wanted, mut below) = (share * self.count() as f64, 0);
        let at = self.counts.iter().position(|count| {
            below += count;
            *count > 0 && below as f64 >= wanted
        })?;
        // A worker may have written the count and not yet the sum.
        let lower = at.checked_sub(1).map_or(0, |before| BUCKET_BOUNDS_NANOS[before]);
        let upper = BUCKET_BOUNDS_NANOS.get(at).copied().unwrap_or(u64::MAX);
        Some(Duration::from_nanos((self.nanos[at] / self.counts[at]).clamp(lower, upper)))
    }
}

/// One worker's metrics by a label with few values that are not known in one place, such as reasons.
///
/// *Invariant*: slots are used from the front and never released. Names that find no free slot share `other`.
#[derive(Debug)]
pub(crate) struct MetricsTable<T> {
    slots: Box<[OnceLock<(&'static str, T)>]>,
    other: T,
}

/// The label value for names that found no place.
pub(crate) const OTHER: &str = "other";

impl<T: Default> MetricsTable<T> {
    pub(crate) fn new(capacity: usize) -> Self {
        Self { slots: (0..capacity).map(|_| OnceLock::new()).collect(), other: T::default() }
    }

    /// The metrics of `name`, created on first use. *Cost*: a linear search in all names.
    pub(crate) fn cells(&self, name: &'static str) -> &T {
        let mut slots = self.slots.iter().map(|slot| slot.get_or_init(|| (name, T::default())));
        slots.find(|(found, _)| *found == name).map_or(&self.other, |(_, cells)| cells)
    }

    /// The shared metrics of all names that found the table full.
    pub(crate) fn other(&self) -> &T {
        &self.other
    }

    /// All names in use with their metrics.
    pub(crate) fn in_use(&self) -> impl Iterator<Item = (&'static str, &T)> {
        self.slots.iter().map_while(|slot| slot.get().map(|(name, cells)| (*name, cells)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histogram_bounds_ascend_and_cover_every_duration() {
        assert!(BUCKET_BOUNDS_NANOS.is_sorted_by(|a, b| a < b));
        let histogram = Histogram::default();
        for elapsed in [Duration::ZERO, Duration::from_micros(100), Duration::from_secs(15), Duration::MAX] {
            histogram.observe(elapsed);
        }
        let total = Durations::sum_of([&histogram]);
        assert_eq!(total.counts[0], 2, "a value on a bound belongs below it");
        assert_eq!(total.counts[BUCKETS - 2], 1);
        assert_eq!(total.counts[BUCKETS - 1], 1);
    }

    #[test]
    fn metric_labels_over_the_limit_are_counted_as_other() {
        let table: MetricsTable<Counter> = MetricsTable::new(2);
        for name in ["a", "b", "a", "c", "d"] {
            table.cells(name).increment();
        }
        let seen: Vec<_> = table.in_use().map(|(name, cell)| (name.to_owned(), cell.value())).collect();
        assert_eq!(seen, [("a".to_owned(), 2), ("b".to_owned(), 1)]);
        assert_eq!(table.other().value(), 2);
    }
}
