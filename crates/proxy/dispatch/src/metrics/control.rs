//! The metrics of the control plane, and [`Metrics::observe`], with which programs that embed ringway add metrics that
//! have at most one label.

use std::collections::BTreeMap;
use std::time::Duration;

use prometheus::proto::MetricType;

use super::declare::{Head, PREFIX};
use super::{Metric, Metrics, RegisterError, Series};

/// The type of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Only grows; its name ends in `_total`.
    Counter,
    /// Goes up and down.
    Gauge,
}

/// Name and type of a metric whose values come from a closure.
#[derive(Debug, Clone, Copy)]
pub struct Family {
    /// The name without the prefix `ringway_`: `[a-z_]+`, with the base unit last. Counters end in `_total`.
    pub name: &'static str,
    /// One sentence that describes the metric.
    pub help: &'static str,
    /// Counter or gauge.
    pub kind: Kind,
    /// The name of the label that distinguishes the points. `None`: there is only one point.
    pub label: Option<&'static str>,
}

/// One value of a metric.
#[derive(Debug, Clone, PartialEq)]
pub struct Point {
    /// The value of the metric's label. Empty if the point has none.
    pub label: String,
    /// The number.
    pub value: f64,
}

/// The state of the control plane at the time of a scrape.
///
/// The keys of the maps become label values, so they must come from a small fixed set.
#[derive(Debug, Clone, Default)]
pub struct ControlSample {
    /// Sum of the epochs of all partitions' claims.
    pub map_epochs: u64,
    /// Time since the map was last confirmed with a peer. `None` if it never was.
    pub map_age: Option<Duration>,
    /// Partitions by state, e.g. `owned`, `unowned`.
    pub partitions: BTreeMap<&'static str, u64>,
    /// Members by state: `alive`, `suspect`, `dead`, `left`.
    pub members: BTreeMap<&'static str, u64>,
    /// Gossip packets by what happened to them.
    pub gossip_packets: BTreeMap<&'static str, u64>,
}

const CONTROL_METRICS: &[Metric<ControlSample>] = &[
    Metric::gauge("map_epochs", "Sum of the epochs of all partitions' claims.", |sample| {
        vec![Series::of_count(sample.map_epochs)]
    }),
    Metric::gauge("map_age_seconds", "Time since the map was last confirmed with a peer.", |sample| {
        sample.map_age.iter().map(|age| Series::new(age.as_secs_f64())).collect()
    }),
    Metric::gauge("partitions", "Partitions by state.", |sample| by_label("state", &sample.partitions)),
    Metric::gauge("members", "Members of the gossip group by state.", |sample| {
        by_label("state", &sample.members)
    }),
    Metric::counter("gossip_packets_total", "Gossip packets by what happened to them.", |sample| {
        by_label("event", &sample.gossip_packets)
    }),
];

fn by_label(name: &'static str, counts: &BTreeMap<&'static str, u64>) -> Vec<Series> {
    Series::by_label(name, counts.iter().map(|(label, count)| (*label, *count)))
}

impl Metrics {
    /// Adds the metrics of the control plane. `sample` is called once per scrape.
    ///
    /// # Errors
    /// [`RegisterError`] on the second call, because a process has only one control plane.
    pub fn observe_control(
        &self,
        sample: impl Fn() -> ControlSample + Send + Sync + 'static,
    ) -> Result<(), RegisterError> {
        self.declare(CONTROL_METRICS, sample)
    }

    /// Adds metrics. `sample` is called once per scrape and returns the points of each family, in the order of
    /// `families`.
    ///
    /// # Errors
    /// [`RegisterError`] if a name is already in use or invalid.
    pub fn observe(
        &self,
        families: Vec<Family>,
        sample: impl Fn() -> Vec<Vec<Point>> + Send + Sync + 'static,
    ) -> Result<(), RegisterError> {
        self.register(families.iter().map(Family::head).collect(), move || {
            let series = |(family, points): (&Family, Vec<Point>)| {
                points.into_iter().map(|point| family.series(point)).collect()
            };
            families.iter().zip(sample()).map(series).collect()
        })
    }
}

impl Family {
    fn head(&self) -> Head {
        let kind = match self.kind {
            Kind::Counter => MetricType::COUNTER,
            Kind::Gauge => MetricType::GAUGE,
        };
        Head { prefix: PREFIX, name: self.name, help: self.help, kind }
    }

    fn series(&self, Point { label, value }: Point) -> Series {
        match self.label {
            Some("node") => Series::new(value).node(&label),
            Some(name) => Series::new(value).label(name, label),
            None => Series::new(value),
        }
    }
}
