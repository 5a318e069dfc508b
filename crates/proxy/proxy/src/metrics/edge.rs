//! The metrics of the listener for HTTP.

use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use ringway_dispatch::metrics::{self as dispatch, Handshakes, Metric, RegisterError, Series, TrafficTotals};
use ringway_http::counters::{
    BodyStall, ConnectionEnd, ConnectionPhase, Counter, EdgeCounters, EdgeMetrics, EdgeRejection, Gauge,
    HandshakeFailure, Label, TunnelEnd, WorkerReservation,
};
use ringway_http::edge::WorkerId;

/// The metrics of one process: those of all protocols, and those of the listener for HTTP. Clones share both.
#[derive(Debug, Clone)]
pub struct Metrics {
    shared: dispatch::Metrics,
    edge: EdgeWorkers,
}

/// What each worker of the listener counts.
#[derive(Clone, Default)]
struct EdgeWorkers(Arc<Mutex<Vec<Arc<EdgeCounters>>>>);

impl Metrics {
    /// Metrics for a process with this version and these route names, in the order of [`RouteLabel`](super::RouteLabel).
    ///
    /// A reload may add more routes. A process without routes passes an empty list. Only the first
    /// [`ROUTES_LABELLED_MAX`](super::ROUTES_LABELLED_MAX) names become labels.
    ///
    /// # Errors
    /// [`RegisterError`] if the registry refuses the families of the data plane. No input causes this.
    pub fn new(version: &str, routes: Vec<String>) -> Result<Self, RegisterError> {
        let shared = dispatch::Metrics::new(version, routes)?;
        let edge = EdgeWorkers::default();
        let workers = edge.clone();
        shared.declare(EDGE_METRICS, move || workers.all())?;
        let help = "gRPC calls that have ended, by route, status code and pool.";
        shared.declare([Metric::counter("grpc_calls_total", help, Vec::clone)], shared.codes())?;
        Ok(Self { shared, edge })
    }

    /// The counters of worker `index`, created on first use. Call this in that worker's thread and use the result only
    /// there. Listeners and embedded routers with the same metrics have workers with different numbers.
    #[must_use]
    pub fn worker(&self, index: usize) -> WorkerMetrics {
        WorkerMetrics { shared: self.shared.worker(index), edge: self.edge.worker(index) }
    }

    /// Reserves the counters of the first worker that no thread has reserved.
    pub(crate) fn reserve_worker(&self) -> (WorkerReservation, WorkerMetrics) {
        let mut index = 0;
        loop {
            let metrics = self.worker(index);
            if let Some(reservation) = WorkerReservation::new(WorkerId(index), &metrics.edge.worker) {
                return (reservation, metrics);
            }
            index += 1;
        }
    }

    /// Returns a function that adds up the traffic of all workers.
    ///
    /// *Cost*: some dozen loads for each route and each node.
    pub fn traffic(&self) -> impl Fn() -> TrafficTotals + Send + Sync + use<> {
        let (routed, edge) = (self.shared.traffic(), self.edge.clone());
        move || {
            let (mut totals, workers) = (routed(), edge.all());
            let rejected =
                |reason: EdgeRejection| workers.count(|cells| &cells.worker.rejections[reason.index()]);
            totals.refused = rejected(EdgeRejection::Concurrency);
            totals.refused_connections =
                rejected(EdgeRejection::Connections) + rejected(EdgeRejection::OpenFiles);
            totals.full_connections = workers.gauge(|cells| &cells.full_connections) as u64;
            totals.handshakes = workers.handshakes();
            totals.saturated = workers.saturated();
            totals.backlog_departures = workers.count(|cells| &cells.worker.backlog_departures);
            totals
        }
    }
}

impl Deref for Metrics {
    type Target = dispatch::Metrics;

    fn deref(&self) -> &dispatch::Metrics {
        &self.shared
    }
}

impl EdgeMetrics for Metrics {
    fn reserve_worker(&self) -> (WorkerReservation, Arc<EdgeCounters>) {
        let (reservation, metrics) = self.reserve_worker();
        (reservation, metrics.edge)
    }
}

/// The counters of one worker. Cheap to clone. Use them only in that worker's thread.
#[derive(Debug, Clone)]
pub struct WorkerMetrics {
    pub(crate) shared: dispatch::WorkerMetrics,
    edge: Arc<EdgeCounters>,
}

impl Deref for WorkerMetrics {
    type Target = dispatch::WorkerMetrics;

    fn deref(&self) -> &dispatch::WorkerMetrics {
        &self.shared
    }
}

/// The part that the listener writes.
impl From<WorkerMetrics> for Arc<EdgeCounters> {
    fn from(metrics: WorkerMetrics) -> Self {
        metrics.edge
    }
}

impl EdgeWorkers {
    /// The counters of this worker, created on first use.
    fn worker(&self, index: usize) -> Arc<EdgeCounters> {
        let mut workers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        while workers.len() <= index {
            workers.push(Arc::default());
        }
        Arc::clone(&workers[index])
    }

    /// The counters of all workers, for one scrape.
    fn all(&self) -> EdgeScrape {
        EdgeScrape(self.0.lock().unwrap_or_else(PoisonError::into_inner).clone())
    }
}

impl fmt::Debug for EdgeWorkers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EdgeWorkers").finish_non_exhaustive()
    }
}

/// The counters of all workers during one scrape.
struct EdgeScrape(Vec<Arc<EdgeCounters>>);

#[expect(clippy::cast_precision_loss, reason = "Prometheus numbers are f64")]
impl EdgeScrape {
    fn count(&self, pick: impl Fn(&EdgeCounters) -> &Counter) -> u64 {
        self.0.iter().map(|worker| pick(worker).value()).sum()
    }

    fn saturated(&self) -> Duration {
        Duration::from_micros(self.count(|cells| &cells.worker.saturated_micros))
    }

    fn handshakes(&self) -> Handshakes {
        Handshakes {
            connections: self.count(|cells| &cells.worker.connections_accepted),
            failed: self.count(|cells| &cells.worker.handshake_failures[HandshakeFailure::Protocol.index()]),
            example: self.0.iter().find_map(|cells| cells.worker.handshake_refusal.lock().ok()?.clone()),
        }
    }

    fn counter(&self, pick: impl Fn(&EdgeCounters) -> &Counter) -> f64 {
        self.count(pick) as f64
    }

    fn gauge(&self, pick: impl Fn(&EdgeCounters) -> &Gauge) -> f64 {
        self.0.iter().map(|worker| pick(worker).value()).sum::<i64>() as f64
    }
}

const EDGE_METRICS: &[Metric<EdgeScrape>] = &[
    Metric::gauge("workers", "Worker threads that accept connections.", |edge| {
        vec![Series::new(edge.gauge(|cells| &cells.worker.running))]
    }),
    Metric::counter(
        "workers_saturated_seconds_total",
        "Time in which work kept waiting for a worker's CPU time, summed over the workers.",
        |edge| vec![Series::new(edge.saturated().as_secs_f64())],
    ),
    Metric::counter(
        "backlog_departures_total",
        "Requests and connections whose clients left while they waited for a worker.",
        |edge| vec![Series::new(edge.counter(|cells| &cells.worker.backlog_departures))],
    ),
    Metric::gauge("requests_in_flight", "Requests whose response is not yet sent whole.", |edge| {
        vec![Series::new(edge.gauge(|cells| &cells.requests_in_flight))]
    }),
    Metric::gauge("connections", "Open client connections, by phase.", |edge| {
        by_label("phase", ConnectionPhase::ALL, |at| edge.gauge(|cells| &cells.connections[at]))
    }),
    Metric::gauge(
        "connections_at_stream_limit",
        "Client connections with as many streams as `edge.streams_max` allows; checked every 20 s.",
        |edge| vec![Series::new(edge.gauge(|cells| &cells.full_connections))],
    ),
    Metric::counter("connections_accepted_total", "Client connections accepted.", |edge| {
        vec![Series::new(edge.counter(|cells| &cells.worker.connections_accepted))]
    }),
    Metric::counter("connections_ended_total", "Client connections that ended, by cause.", |edge| {
        by_label("cause", ConnectionEnd::ALL, |at| edge.counter(|cells| &cells.worker.connections_ended[at]))
    }),
    Metric::counter(
        "edge_rejections_total",
        "Connections closed at once and requests rejected with 503 because a bound of the edge was reached.",
        |edge| {
            by_label("reason", EdgeRejection::ALL, |at| edge.counter(|cells| &cells.worker.rejections[at]))
        },
    ),
    Metric::counter(
        "body_stalls_total",
        "Bodies aborted because no data moved for the body idle timeout.",
        |edge| by_label("body", BodyStall::ALL, |at| edge.counter(|cells| &cells.body_stalls[at])),
    ),
    Metric::gauge(
        "tunnels",
        "Open tunnels: connections that changed to another protocol, as WebSockets do.",
        |edge| vec![Series::new(edge.gauge(|cells| &cells.tunnels))],
    ),
    Metric::counter("tunnels_ended_total", "Tunnels that ended, by cause.", |edge| {
        by_label("cause", TunnelEnd::ALL, |at| edge.counter(|cells| &cells.tunnels_ended[at]))
    }),
    Metric::counter("tls_handshake_failures_total", "TLS handshakes that failed, by reason.", |edge| {
        by_label("reason", HandshakeFailure::ALL, |at| {
            edge.counter(|cells| &cells.worker.handshake_failures[at])
        })
    }),
    Metric::counter(
        "accept_errors_total",
        "Failed accept calls; usually the process is out of file descriptors.",
        |edge| vec![Series::new(edge.counter(|cells| &cells.worker.accept_errors))],
    ),
    Metric::counter(
        "panics_total",
        "Panics caught in connection and request tasks. Each one is a bug.",
        |edge| vec![Series::new(edge.counter(|cells| &cells.worker.panics))],
    ),
];

fn by_label<L: Label>(name: &'static str, labels: &[L], value: impl Fn(usize) -> f64) -> Vec<Series> {
    labels.iter().map(|label| Series::new(value(label.index())).label(name, label.text())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listener_metrics_are_summed_over_all_workers_and_start_at_zero() {
        let metrics = Metrics::new("1.2.3", Vec::new()).unwrap();
        let is_shown = |line: &str| {
            let text = metrics.encode().unwrap();
            assert!(text.lines().any(|shown| shown == line), "{line} in {text}");
        };
        is_shown("ringway_edge_rejections_total{reason=\"connections_max\"} 0");
        for worker in 0..2 {
            let counters = metrics.edge.worker(worker);
            counters.worker.running.add(1);
            counters.worker.rejections[EdgeRejection::Concurrency.index()].increment();
            counters.connections[ConnectionPhase::Http2.index()].add(3);
        }
        is_shown("ringway_workers 2");
        is_shown("ringway_edge_rejections_total{reason=\"overloaded\"} 2");
        is_shown("ringway_connections{phase=\"http2\"} 6");
        assert_eq!(metrics.traffic()().refused, 2);
    }

    /// Two threads that write the same counter lose counts.
    #[test]
    fn running_workers_have_metric_counters_of_their_own() {
        let metrics = Metrics::new("test", Vec::new()).unwrap();
        let ((first, first_counters), (second, second_counters)) =
            (EdgeMetrics::reserve_worker(&metrics), EdgeMetrics::reserve_worker(&metrics));
        assert_eq!((first.id(), second.id()), (WorkerId(0), WorkerId(1)));
        assert!(!Arc::ptr_eq(&first_counters, &second_counters));

        let counters = Arc::<EdgeCounters>::from(metrics.worker(first.id().0));
        assert!(Arc::ptr_eq(&first_counters, &counters), "the service of a worker counts with its listener");
        drop(first);
        assert_eq!(
            metrics.reserve_worker().0.id(),
            WorkerId(0),
            "a worker that has ended leaves its counters"
        );
    }
}
