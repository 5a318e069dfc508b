//! The metrics of the data plane, read from the counters of all workers.

use std::collections::BTreeMap;
use std::sync::Arc;

use ringway_choice::Reason;
use ringway_net::counters::{Counter, Gauge, Label};

use super::cells::{MetricsTable, OTHER};
use super::declare::number;
use super::queue::QueueCells;
use super::routes::{NO_ROUTE, RouteCells};
use super::worker::{
    ClaimHint, Diversion, EJECTED_FAILING, LayerFailure, Misdirected, NodeCells, RequestClass, StatusClass,
    UnknownOutcome, WorkerCells,
};
use super::{Durations, Metric, Metrics, MetricsState, RegisterError, Series};

const METRICS: &[Metric<Scrape>] = &[
    Metric::gauge("build_info", "Always 1; the label says which version runs.", |scrape| {
        vec![Series::new(1.0).label("version", &scrape.shared.version)]
    }),
    Metric::counter(
        "requests_total",
        "Responses sent, by route, method class and status class. Requests that belong to a pool have its name.",
        Scrape::requests,
    ),
    Metric::histogram(
        "request_duration_seconds",
        "From the head of a request to the head of its response, by route and method class.",
        Scrape::request_duration,
    ),
    Metric::counter(
        "errors_total",
        "Requests to which this process responded with an error of its own making, by reason. Requests that belong to a pool have its name.",
        Scrape::errors,
    ),
    Metric::counter(
        "requests_abandoned_total",
        "Requests whose client left before the response began, by route and pool.",
        |scrape| scrape.per_route(|cells| &cells.abandoned),
    ),
    Metric::counter(
        "requests_incomplete_total",
        "Requests without 5xx whose response broke off or stalled in its body, by route and pool.",
        |scrape| scrape.per_route(|cells| &cells.incomplete),
    ),
    Metric::counter(
        "requests_expected_errors_total",
        "Responses with 5xx that their route declares as usual, by route and pool. The alert on failed requests ignores them.",
        |scrape| scrape.per_route(|cells| &cells.expected_errors),
    ),
    Metric::counter(
        "requests_spread_total",
        "Reads of hot keys that `spread` sent to another backend than their own, by route and pool.",
        |scrape| scrape.per_route(|cells| &cells.spread),
    ),
    Metric::counter(
        "layer_responses_total",
        "Responses that a program's layer has made itself, by status class.",
        |scrape| scrape.labelled::<StatusClass, _>("status", |cells| &cells.layer_responses),
    ),
    Metric::counter(
        "layer_failures_total",
        "Errors and panics of a program's layer, also those in a body, by kind.",
        |scrape| scrape.labelled::<LayerFailure, _>("kind", |cells| &cells.layer_failures),
    ),
    Metric::counter(
        "retries_total",
        "Repeated attempts that reached a backend, by the reason for the repetition.",
        |scrape| scrape.reasons(|cells| &cells.retries, &Reason::REPEATED.map(Reason::label)),
    ),
    Metric::counter(
        "retry_budget_denied_total",
        "Retries not made because the retry budget was empty.",
        |scrape| scrape.counter(|cells| &cells.retry_budget_denied),
    ),
    Metric::counter(
        "misdirected_total",
        "Refusals of requests for the wrong owner, sent by this process or received from a node.",
        |scrape| scrape.labelled::<Misdirected, _>("direction", |cells| &cells.misdirected),
    ),
    Metric::counter(
        "claim_hints_total",
        "Claims in refusals by nodes that are newer than the map, by what happened to them.",
        |scrape| scrape.labelled::<ClaimHint, _>("became", |cells| &cells.claim_hints),
    ),
    Metric::counter(
        "unknown_outcomes_total",
        "Writes sent to a backend that did not respond: resolved by a retry with the same request id, or reported to the client as unknown.",
        |scrape| scrape.labelled::<UnknownOutcome, _>("ended", |cells| &cells.unknown_outcomes),
    ),
    Metric::counter(
        "epochs_ahead_total",
        "Responses from nodes with a higher epoch than this process knew.",
        |scrape| scrape.counter(|cells| &cells.epochs_ahead),
    ),
    Metric::counter(
        "multiplexed_attempts_total",
        "Attempts that shared a connection to a storage node or a companion.",
        |scrape| scrape.counter(|cells| &cells.multiplexed_attempts),
    ),
    Metric::counter("ejections_total", "Backends ejected as outliers, by reason.", |scrape| {
        scrape.reasons(|cells| &cells.ejections, &[EJECTED_FAILING])
    }),
    Metric::gauge("held_requests", "Requests held until their partition can be served.", |scrape| {
        scrape.gauge(|cells| &cells.held_requests)
    }),
    Metric::gauge("held_bytes", "Buffered body bytes of held requests.", |scrape| {
        scrape.gauge(|cells| &cells.held_bytes)
    }),
    Metric::gauge(
        "body_memory_bytes",
        "Memory of the store's large values, and of bodies with keys.",
        |scrape| scrape.gauge(|cells| &cells.body_memory),
    ),
    Metric::gauge(
        "body_memory_waiting_requests",
        "Uploads that wait for upstream.body_memory_max.",
        |scrape| scrape.gauge(|cells| &cells.waiting_bodies),
    ),
    Metric::histogram("hold_duration_seconds", "How long requests were held.", Scrape::hold_duration),
    Metric::gauge(
        "queue_waiting_requests",
        "Requests that wait in the `queue` of a backend, by backend.",
        |scrape| scrape.per_queue(|all| Series::new(signed(all.iter().map(|it| it.waiting.value()).sum()))),
    ),
    Metric::histogram(
        "queue_wait_seconds",
        "How long requests waited that found their backend at `queue.open_max`, by backend.",
        |scrape| {
            scrape.per_queue(|all| Series::of_durations(Durations::sum_of(all.iter().map(|it| &it.waits))))
        },
    ),
    Metric::counter(
        "queue_refusals_total",
        "Requests that found the `queue` of a backend full, or whose time ran out in it, by backend.",
        |scrape| scrape.per_queue(|all| Series::of_count(all.iter().map(|it| it.refusals.value()).sum())),
    ),
    Metric::histogram(
        "upstream_duration_seconds",
        "From the choice of a backend to the head of its response, or to the failure, by backend.",
        Scrape::upstream_duration,
    ),
    Metric::counter(
        "upstream_answers_total",
        "Responses from backends, by backend and status class.",
        Scrape::upstream_answers,
    ),
    Metric::counter(
        "requests_diverted_total",
        "Responses from another backend than the owner of the key, by that backend and the cause: failover, backup, detour, slow_start, session or load.",
        Scrape::diversions,
    ),
    Metric::counter(
        "upstream_failures_total",
        "Attempts at backends that ended without a response, by backend.",
        |scrape| scrape.per_node(|node| number(node.failures.value())),
    ),
    Metric::counter(
        "upstream_overload_refusals_total",
        "Requests that got 503 because their storage node was overloaded, by node.",
        |scrape| scrape.per_node(|node| number(node.overload_refusals.value())),
    ),
    Metric::counter(
        "upstream_broken_responses_total",
        "Responses that backends broke off in the middle of the body, by backend.",
        |scrape| scrape.per_node(|node| number(node.connections.broken_responses.value())),
    ),
    Metric::counter(
        "upstream_stalled_responses_total",
        "Responses of a known length that were given up after their backend had sent nothing for a second, by backend.",
        |scrape| scrape.per_node(|node| number(node.connections.stalled_responses.value())),
    ),
    Metric::counter(
        "upstream_sent_bytes_total",
        "Bytes of requests, tunnels and commands sent to backends, by backend. Without health checks and the overhead of TLS.",
        |scrape| scrape.per_node(|node| number(node.connections.sent_bytes.value())),
    ),
    Metric::counter(
        "upstream_received_bytes_total",
        "Bytes of responses, tunnels and replies received from backends, by backend. Without health checks and the overhead of TLS.",
        |scrape| scrape.per_node(|node| number(node.connections.received_bytes.value())),
    ),
    Metric::counter(
        "upstream_spliced_bytes_total",
        "Those of the sent and received bytes that the kernel forwarded without a copy, by backend.",
        |scrape| scrape.per_node(|node| number(node.connections.spliced_bytes.value())),
    ),
    Metric::gauge("upstream_connections", "Open connections to backends, by backend.", |scrape| {
        scrape.per_node(|node| signed(node.connections.open.value()))
    }),
    Metric::counter(
        "upstream_connections_opened_total",
        "Connections opened to backends, by backend.",
        |scrape| scrape.per_node(|node| number(node.connections.opened.value())),
    ),
    Metric::counter("access_log_lines_total", "Lines written to the access log.", |scrape| {
        scrape.counter(|cells| &cells.access_log.lines)
    }),
    Metric::counter(
        "access_log_dropped_total",
        "Lines of the access log that were dropped: its output was too slow, or failed.",
        Scrape::access_log_dropped,
    ),
    Metric::counter("access_log_write_errors_total", "Writes to the access log that failed.", |scrape| {
        scrape.counter(|cells| &cells.access_log.write_errors)
    }),
];

/// Registers the metrics of the data plane.
pub(crate) fn register(metrics: &Metrics) -> Result<(), RegisterError> {
    let shared = Arc::clone(&metrics.shared);
    metrics.declare(METRICS, move || Scrape::new(&shared))
}

/// The counters of all workers during one scrape.
struct Scrape {
    shared: Arc<MetricsState>,
    workers: Vec<Arc<WorkerCells>>,
    /// The counters by pool and route. The pool is empty for requests outside pools.
    routes: BTreeMap<(String, String), Vec<Arc<RouteCells>>>,
    /// The counters of every node, and of `other` if a worker had no place for a node.
    nodes: BTreeMap<String, Vec<Arc<NodeCells>>>,
}

impl Scrape {
    fn new(shared: &Arc<MetricsState>) -> Self {
        let (mut routes, mut nodes) = (shared.named.routes_by_pool(), shared.named.nodes.all());
        let workers = shared.workers();
        for cells in &workers {
            routes.entry((String::new(), NO_ROUTE.to_owned())).or_default().push(Arc::clone(&cells.no_route));
            if let Some(other) = cells.other_node.get() {
                nodes.entry(OTHER.to_owned()).or_default().push(Arc::clone(other));
            }
        }
        for name in shared.shown_nodes() {
            nodes.entry(name).or_default();
        }
        Self { shared: Arc::clone(shared), workers, routes, nodes }
    }

    fn counter(&self, pick: fn(&WorkerCells) -> &Counter) -> Vec<Series> {
        vec![Series::of_count(self.sum(|cells| pick(cells).value()))]
    }

    fn gauge(&self, pick: fn(&WorkerCells) -> &Gauge) -> Vec<Series> {
        vec![Series::new(signed(self.workers.iter().map(|cells| pick(cells).value()).sum()))]
    }

    fn labelled<L: Label, const N: usize>(
        &self,
        name: &'static str,
        pick: fn(&WorkerCells) -> &[Counter; N],
    ) -> Vec<Series> {
        let series = |label: &L| {
            Series::of_count(self.sum(|cells| pick(cells)[label.index()].value())).label(name, label.text())
        };
        L::ALL.iter().map(series).collect()
    }

    fn reasons(
        &self,
        pick: fn(&WorkerCells) -> &MetricsTable<Counter>,
        known: &[&'static str],
    ) -> Vec<Series> {
        by_reason(self.workers.iter().map(|cells| pick(cells)), known)
    }

    /// The series of a pool begin with its first error, because hundreds of pools would have tens of thousands.
    fn errors(&self) -> Vec<Series> {
        let mut all = self.reasons(|cells| &cells.errors, &Reason::ALL.map(Reason::label));
        for (pool, workers) in self.shared.named.pools.all() {
            let series = by_reason(workers.iter().filter_map(|cells| cells.errors.get()), &[]);
            all.extend(series.into_iter().map(|series| series.label("pool", &pool)));
        }
        all
    }

    fn requests(&self) -> Vec<Series> {
        let mut all = Vec::new();
        for ((pool, route), cells) in &self.routes {
            for method in RequestClass::ALL {
                for status in StatusClass::ALL {
                    let sum = cells
                        .iter()
                        .map(|cells| cells.requests[method.index()][status.index()].value())
                        .sum();
                    // A route has 15 combinations and uses few of them. Only those of failures exist from the start.
                    if sum > 0 || *status == StatusClass::ServerError {
                        let series =
                            Series::of_count(sum).label("route", route).label("method", method.text());
                        all.push(series.label("status", status.text()).label("pool", pool));
                    }
                }
            }
        }
        all
    }

    fn per_route(&self, pick: fn(&RouteCells) -> &Counter) -> Vec<Series> {
        let series = self.routes.iter().map(|((pool, route), cells)| {
            let sum = cells.iter().map(|cells| pick(cells).value()).sum();
            Series::of_count(sum).label("route", route).label("pool", pool)
        });
        series.collect()
    }

    fn request_duration(&self) -> Vec<Series> {
        let mut all = Vec::new();
        for ((pool, route), cells) in &self.routes {
            for method in RequestClass::ALL {
                let total = Durations::sum_of(cells.iter().map(|cells| &cells.duration[method.index()]));
                if total.count() > 0 {
                    let series = Series::of_durations(total).label("route", route);
                    all.push(series.label("method", method.text()).label("pool", pool));
                }
            }
        }
        all
    }

    fn hold_duration(&self) -> Vec<Series> {
        vec![Series::of_durations(Durations::sum_of(self.workers.iter().map(|cells| &cells.hold_duration)))]
    }

    fn upstream_duration(&self) -> Vec<Series> {
        let series = self.nodes.iter().filter(|(_, cells)| !cells.is_empty()).map(|(node, cells)| {
            Series::of_durations(Durations::sum_of(cells.iter().map(|cells| &cells.duration))).node(node)
        });
        series.collect()
    }

    /// The series of failover exists from the start, so that a rate shows its first requests.
    fn diversions(&self) -> Vec<Series> {
        let mut all = Vec::new();
        for (node, cells) in &self.nodes {
            for cause in Diversion::ALL {
                let sum: u64 = cells.iter().map(|cells| cells.diversions[cause.index()].value()).sum();
                if sum > 0 || *cause == Diversion::Failover {
                    all.push(Series::of_count(sum).node(node).label("cause", cause.text()));
                }
            }
        }
        all
    }

    fn upstream_answers(&self) -> Vec<Series> {
        let mut all = Vec::new();
        for (node, cells) in &self.nodes {
            for status in StatusClass::ALL {
                let sum: u64 = cells.iter().map(|cells| cells.answers[status.index()].value()).sum();
                if sum > 0 || *status == StatusClass::ServerError {
                    all.push(Series::of_count(sum).node(node).label("status", status.text()));
                }
            }
        }
        all
    }

    fn per_node(&self, value: fn(&NodeCells) -> f64) -> Vec<Series> {
        let series = self.nodes.iter().map(|(node, cells)| {
            Series::new(cells.iter().fold(0.0, |sum, cells| sum + value(cells))).node(node)
        });
        series.collect()
    }

    /// The series of a backend begin with the first wait in its queue.
    fn per_queue(&self, series: fn(&[&QueueCells]) -> Series) -> Vec<Series> {
        let all = self.nodes.iter().filter_map(|(node, cells)| {
            let queues: Vec<_> =
                cells.iter().filter_map(|cells| cells.queue.get().map(Box::as_ref)).collect();
            (!queues.is_empty()).then(|| series(&queues).node(node))
        });
        all.collect()
    }

    fn access_log_dropped(&self) -> Vec<Series> {
        let dropped = |cells: &WorkerCells| cells.access_log.refused.value() + cells.access_log.lost.value();
        vec![Series::of_count(self.sum(dropped))]
    }

    fn sum(&self, value: impl Fn(&WorkerCells) -> u64) -> u64 {
        self.workers.iter().map(|cells| value(cells)).sum()
    }
}

/// The `known` reasons are exported as 0 before they first occur. Otherwise `rate()` would miss the first event.
fn by_reason<'t>(
    tables: impl Iterator<Item = &'t MetricsTable<Counter>>,
    known: &[&'static str],
) -> Vec<Series> {
    let mut sums: BTreeMap<&str, u64> = known.iter().map(|reason| (*reason, 0)).collect();
    for table in tables {
        for (reason, cell) in table.in_use() {
            *sums.entry(reason).or_default() += cell.value();
        }
        if table.other().value() > 0 {
            *sums.entry(OTHER).or_default() += table.other().value();
        }
    }
    sums.into_iter().map(|(reason, sum)| Series::of_count(sum).label("reason", reason)).collect()
}

#[expect(clippy::cast_precision_loss, reason = "Prometheus numbers are f64")]
fn signed(value: i64) -> f64 {
    value as f64
}
