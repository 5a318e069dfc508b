//! How a metric is declared: a name, a help text, and a function that reads its series from a snapshot.
//!
//! The snapshot is taken once per scrape. So this crate does not depend on the parts that have metrics, and they do not
//! depend on the metrics library.

use std::collections::HashMap;

use prometheus::core::{Collector, Desc};
use prometheus::proto::{self, LabelPair, MetricFamily, MetricType};

use super::cells::BUCKET_BOUNDS_NANOS;
use super::{Durations, Metrics, RegisterError};

/// Prefix of all metric names that are ringway's own.
pub(super) const PREFIX: &str = "ringway_";
const NANOS_PER_SECOND: f64 = 1e9;

/// A metric whose series are read from a snapshot of the type `S`.
#[derive(Debug)]
pub struct Metric<S> {
    head: Head,
    read: fn(&S) -> Vec<Series>,
}

/// What a scrape says about a metric before its series.
#[derive(Debug, Clone, Copy)]
pub(super) struct Head {
    pub(super) prefix: &'static str,
    pub(super) name: &'static str,
    pub(super) help: &'static str,
    pub(super) kind: MetricType,
}

impl<S> Metric<S> {
    /// A number that only grows. `name` has no prefix `ringway_`, and ends in `_total`. `help` is one sentence.
    pub const fn counter(name: &'static str, help: &'static str, read: fn(&S) -> Vec<Series>) -> Self {
        Self { head: Head { prefix: PREFIX, name, help, kind: MetricType::COUNTER }, read }
    }

    /// A number that goes up and down. `name` ends in the base unit, if it has one.
    pub const fn gauge(name: &'static str, help: &'static str, read: fn(&S) -> Vec<Series>) -> Self {
        Self { head: Head { prefix: PREFIX, name, help, kind: MetricType::GAUGE }, read }
    }

    /// Durations, from [`Series::of_durations`]. `name` ends in `_seconds`.
    pub const fn histogram(name: &'static str, help: &'static str, read: fn(&S) -> Vec<Series>) -> Self {
        Self { head: Head { prefix: PREFIX, name, help, kind: MetricType::HISTOGRAM }, read }
    }

    /// Leaves the prefix `ringway_` out, for a standard name such as `process_open_fds`.
    #[must_use]
    pub const fn without_prefix(mut self) -> Self {
        self.head.prefix = "";
        self
    }
}

/// One time series of a metric: its labels and its present value.
#[derive(Debug, Clone)]
pub struct Series {
    labels: Vec<(&'static str, String)>,
    value: f64,
    durations: Option<Box<Durations>>,
}

impl Series {
    /// The value of a counter or gauge, without labels.
    #[must_use]
    pub fn new(value: f64) -> Self {
        Self { labels: Vec::new(), value, durations: None }
    }

    /// A count, which is exact up to 2^53.
    #[must_use]
    pub fn of_count(count: u64) -> Self {
        Self::new(number(count))
    }

    /// The value of a histogram, without labels.
    #[must_use]
    pub fn of_durations(durations: Durations) -> Self {
        Self { durations: Some(Box::new(durations)), ..Self::new(0.0) }
    }

    /// The only series of a metric without labels.
    #[must_use]
    pub fn single(count: u64) -> Vec<Self> {
        vec![Self::of_count(count)]
    }

    /// One series for each value of the label `name`, with its count.
    #[must_use]
    pub fn by_label<'v>(name: &'static str, counts: impl IntoIterator<Item = (&'v str, u64)>) -> Vec<Self> {
        counts.into_iter().map(|(value, count)| Self::of_count(count).label(name, value)).collect()
    }

    /// Adds a label. An empty value adds none, because Prometheus treats both alike.
    #[must_use]
    pub fn label(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.labels.extend(Some((name, value.into())).filter(|(_, value)| !value.is_empty()));
        self
    }

    /// Adds the labels of a node. A node of a named pool is called `POOL/NODE`.
    #[must_use]
    pub fn node(self, name: &str) -> Self {
        let (pool, node) = name.split_once('/').unwrap_or(("", name));
        self.label("node", node).label("pool", pool)
    }
}

impl Metrics {
    /// Adds metrics. `snapshot` is called once per scrape. A metric without series is left out.
    ///
    /// # Errors
    /// [`RegisterError`] if a name is already in use or invalid.
    pub fn declare<S>(
        &self,
        metrics: impl AsRef<[Metric<S>]> + Send + Sync + 'static,
        snapshot: impl Fn() -> S + Send + Sync + 'static,
    ) -> Result<(), RegisterError> {
        self.register(metrics.as_ref().iter().map(|metric| metric.head).collect(), move || {
            let snapshot = snapshot();
            metrics.as_ref().iter().map(|metric| (metric.read)(&snapshot)).collect()
        })
    }

    /// `read` returns the series of each of the `heads`.
    pub(super) fn register(
        &self,
        heads: Vec<Head>,
        read: impl Fn() -> Vec<Vec<Series>> + Send + Sync + 'static,
    ) -> Result<(), RegisterError> {
        let describe = |head: &Head| {
            let name = format!("{}{}", head.prefix, head.name);
            Desc::new(name.clone(), head.help.to_owned(), Vec::new(), HashMap::new())
                .map_err(|source| RegisterError { name, source })
        };
        let descs = heads.iter().map(describe).collect::<Result<_, _>>()?;
        let name = heads.first().map_or(PREFIX, |head| head.name).to_owned();
        let collector = DeclaredMetrics { heads, descs, read: Box::new(read) };
        self.registry().register(Box::new(collector)).map_err(|source| RegisterError { name, source })
    }
}

/// Converts a count to a Prometheus number, which is exact up to 2^53.
#[expect(clippy::cast_precision_loss, reason = "Prometheus numbers are f64")]
pub(super) fn number(count: u64) -> f64 {
    count as f64
}

struct DeclaredMetrics {
    heads: Vec<Head>,
    descs: Vec<Desc>,
    read: Box<dyn Fn() -> Vec<Vec<Series>> + Send + Sync>,
}

impl Collector for DeclaredMetrics {
    fn desc(&self) -> Vec<&Desc> {
        self.descs.iter().collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let series = (self.read)();
        debug_assert_eq!(series.len(), self.heads.len(), "one list of series per metric");
        let with_series = self.heads.iter().zip(series).filter(|(_, series)| !series.is_empty());
        with_series.map(|(head, series)| family(head, series)).collect()
    }
}

fn family(head: &Head, series: Vec<Series>) -> MetricFamily {
    let mut family = MetricFamily::default();
    family.set_name(format!("{}{}", head.prefix, head.name));
    family.set_help(head.help.to_owned());
    family.set_field_type(head.kind);
    family.set_metric(series.into_iter().map(|series| encode(head.kind, series)).collect());
    family
}

fn encode(kind: MetricType, Series { labels, value, durations }: Series) -> proto::Metric {
    let pair = |(name, value): (&str, String)| {
        let mut pair = LabelPair::default();
        pair.set_name(name.to_owned());
        pair.set_value(value);
        pair
    };
    let mut metric = proto::Metric::from_label(labels.into_iter().map(pair).collect());
    match kind {
        MetricType::HISTOGRAM => metric.set_histogram(histogram(&durations.unwrap_or_default())),
        MetricType::COUNTER => {
            let mut counter = proto::Counter::default();
            counter.set_value(value);
            metric.set_counter(counter);
        }
        _ => {
            let mut gauge = proto::Gauge::default();
            gauge.set_value(value);
            metric.set_gauge(gauge);
        }
    }
    metric
}

fn histogram(durations: &Durations) -> proto::Histogram {
    let mut cumulative = 0;
    let bucket = |(bound, count): (&u64, u64)| {
        cumulative += count;
        let mut bucket = proto::Bucket::default();
        bucket.set_upper_bound(number(*bound) / NANOS_PER_SECOND);
        bucket.set_cumulative_count(cumulative);
        bucket
    };
    let mut histogram = proto::Histogram::default();
    histogram.set_bucket(BUCKET_BOUNDS_NANOS.iter().zip(durations.counts).map(bucket).collect());
    histogram.set_sample_count(durations.count());
    histogram
        .set_sample_sum(durations.nanos.iter().map(|nanos| number(*nanos)).sum::<f64>() / NANOS_PER_SECOND);
    histogram
}
