//! Totals of all requests and of each node, for status pages. They cost less than a scrape, and need no text format.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use ringway_net::counters::HandshakeRefusal;
use ringway_net::counters::Label as _;

use super::routes::NO_ROUTE;
use super::worker::LastFailure;
use super::worker::{AccessLogCells, NodeCells, RequestClass, RouteCells, StatusClass};
use super::{Durations, Metrics, QueueTraffic};

/// Numbers of responses, from 1xx to 5xx.
pub type ClassCounts = [u64; StatusClass::COUNT];

/// The traffic of a process since its start.
#[derive(Debug, Clone, Default)]
pub struct TrafficTotals {
    /// Number of answered requests.
    pub requests: u64,
    /// Number of requests that failed: they were answered with 5xx, or their response broke off. Errors that a route
    /// expects do not count.
    pub failed: u64,
    /// The parts of `requests` by the class of their status.
    pub classes: ClassCounts,
    /// The part of `failed` that was refused because a worker had too many requests in progress.
    pub refused: u64,
    /// Number of connections that were closed at once, because `connections_max` or the limit of open files was reached.
    pub refused_connections: u64,
    /// Number of connections that have as many streams as they may.
    pub full_connections: u64,
    /// The time in which new work kept waiting for a worker, summed over the workers.
    pub saturated: Duration,
    /// Number of requests and connections whose clients left while they waited for a worker.
    pub backlog_departures: u64,
    /// The TLS handshakes of clients.
    pub handshakes: Handshakes,
    /// The lines that the access log lacks.
    pub lost_log_lines: LostLogLines,
    /// Times from the head of a request to the head of its response.
    pub durations: Durations,
    /// Number of requests that are held at this moment, until their partition can be served.
    pub held: u64,
    /// The requests of each route, by name.
    pub routes: BTreeMap<String, RouteTraffic>,
    /// The attempts at each node, by node id.
    pub nodes: BTreeMap<String, NodeTraffic>,
    /// Number of requests whose client left before the response began. They are no part of `requests`.
    pub abandoned: u64,
    /// The errors whose cause is known, by route and cause.
    pub causes: BTreeMap<(String, &'static str), CauseTraffic>,
    /// The backends' redirects and 4xx, by status. Those that are a usual result, such as a missing value, are left out.
    pub rejections: BTreeMap<u16, u64>,
    /// The part of each pool. The empty name has the requests that belong to no pool.
    pub pools: BTreeMap<String, Self>,
}

impl TrafficTotals {
    /// The traffic of a pool, with the figures of these routes.
    ///
    /// *Cost*: grows with the pool, not with the process.
    #[must_use]
    pub fn of_pool<'r>(&self, pool: &str, routes: impl Iterator<Item = &'r str>) -> Self {
        let part = self.pools.get(pool).cloned().unwrap_or_default();
        let routes = routes.filter_map(|name| Some((name.to_owned(), *part.routes.get(name)?)));
        Self { routes: routes.collect(), ..part }
    }

    /// The requests that belong to no pool, and the nodes that are in none. `has_pool`: whether all requests of the route
    /// with this name belong to a pool.
    #[must_use]
    pub fn outside_pools(&self, has_pool: impl Fn(&str) -> bool) -> Self {
        let mut part = self.pools.get("").cloned().unwrap_or_default();
        part.routes.retain(|name, _| !has_pool(name));
        let Self {
            refused, refused_connections, full_connections, saturated, backlog_departures, held, ..
        } = *self;
        Self {
            refused,
            refused_connections,
            full_connections,
            saturated,
            backlog_departures,
            held,
            handshakes: self.handshakes.clone(),
            lost_log_lines: self.lost_log_lines.clone(),
            ..part
        }
    }

    /// Number of requests that were refused for a fault of their own, of which the cause is known.
    #[must_use]
    pub fn refusals(&self) -> u64 {
        self.causes.values().filter(|cause| cause.is_refusal).map(|cause| cause.count).sum()
    }

    /// `route` is `None` for requests without a route, and for those of routes that have gone.
    fn add_requests(&mut self, route: Option<&str>, cells: &RouteCells) {
        let mut sum = RouteTraffic { abandoned: cells.abandoned.value(), ..RouteTraffic::default() };
        for method in RequestClass::ALL {
            let answered = &cells.requests[method.index()];
            sum.requests += answered.iter().map(|count| count.value()).sum::<u64>();
            sum.failed += answered[StatusClass::ServerError.index()].value();
            self.classes.iter_mut().zip(answered).for_each(|(sum, count)| *sum += count.value());
            self.durations.add(&cells.duration[method.index()]);
        }
        sum.failed = sum.failed.saturating_sub(cells.expected_errors.value());
        self.requests += sum.requests;
        self.failed += sum.failed;
        self.abandoned += sum.abandoned;
        if let Some(route) = route {
            let total = self.routes.entry(route.to_owned()).or_default();
            total.requests += sum.requests;
            // The total has the incomplete responses from the counters of the nodes.
            total.failed += sum.failed + cells.incomplete.value();
            total.abandoned += sum.abandoned;
        }
        for (status, count) in cells.rejections() {
            *self.rejections.entry(status).or_default() += count;
        }
        for (name, cause) in cells.causes() {
            let total = self.causes.entry((route.unwrap_or(NO_ROUTE).to_owned(), name)).or_default();
            total.count += cause.count.value();
            (total.is_refusal, total.example) = (cause.is_refusal.load(Ordering::Relaxed), cause.example());
        }
    }

    fn add_attempts(&mut self, id: &str, node: &NodeCells) {
        let total = self.nodes.entry(id.to_owned()).or_default();
        let turned_away = node.turned_away.value();
        total.answers +=
            node.answers.iter().map(|count| count.value()).sum::<u64>().saturating_sub(turned_away);
        let mut classes = node.answers.each_ref().map(|count| count.value());
        let rejections = &mut classes[StatusClass::ClientError.index()];
        *rejections = rejections.saturating_sub(turned_away);
        total.rejections += *rejections;
        total.classes.iter_mut().zip(classes).for_each(|(sum, count)| *sum += count);
        let errors = node.answers[StatusClass::ServerError.index()].value();
        let broken = node.connections.broken_responses.value() + node.connections.stalled_responses.value();
        total.incomplete += broken + node.broken_errors.value();
        total.errors += errors.saturating_sub(node.expected_errors.value()) + broken;
        total.loops += node.loops.value();
        total.failures += node.failures.value();
        total.overload_refusals += node.overload_refusals.value();
        node.queue.get().inspect(|queue| queue.add_to(&mut total.queue));
        total.ejections += node.ejections.value();
        let last_failure = *node.last_failure.lock().unwrap_or_else(PoisonError::into_inner);
        total.last_failure = total.last_failure.into_iter().chain(last_failure).max_by_key(|last| last.at);
        total.abandoned += node.abandoned.value();
        total.connections += u64::try_from(node.connections.open.value()).unwrap_or(0);
        total.bytes += node.connections.sent_bytes.value() + node.connections.received_bytes.value();
        total.durations.add(&node.duration);
        self.failed += broken;
    }

    fn part(&mut self, pool: &str) -> &mut Self {
        self.pools.entry(pool.to_owned()).or_default()
    }
}

/// The TLS handshakes of clients.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Handshakes {
    /// Number of accepted connections.
    pub connections: u64,
    /// Number of handshakes that one side refused. Clients that just leave do not count.
    pub failed: u64,
    /// Why one of the last handshakes failed.
    pub example: Option<HandshakeRefusal>,
}

/// The lines that the access log lacks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LostLogLines {
    /// Number of lines whose write has failed.
    pub failed: u64,
    /// Number of lines that were dropped, because too many waited for the output.
    pub dropped: u64,
    /// The output and the error of one of the last writes that failed.
    pub error: String,
}

impl LostLogLines {
    fn add(&mut self, cells: &AccessLogCells) {
        self.failed += cells.lost.value();
        self.dropped += cells.refused.value();
        if self.error.is_empty() {
            self.error.clone_from(&cells.last_error.lock().unwrap_or_else(PoisonError::into_inner));
        }
    }
}

/// The requests of one route.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RouteTraffic {
    /// Number of answered requests.
    pub requests: u64,
    /// The part of `requests` that got an unexpected 5xx, or an incomplete response.
    pub failed: u64,
    /// Number of requests whose client left before the response began.
    pub abandoned: u64,
}

/// The errors of one route that have one cause.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CauseTraffic {
    /// Number of errors.
    pub count: u64,
    /// The requests were at fault, so they are no part of `failed`.
    pub is_refusal: bool,
    /// One of the last errors, for people. It may contain text of a client.
    pub example: String,
}

/// The attempts of a process at one node.
#[derive(Debug, Clone, Default)]
pub struct NodeTraffic {
    /// Number of responses, without those that told the router to ask again: a held request causes many of them.
    pub answers: u64,
    /// The parts of `answers` by the class of their status.
    pub classes: ClassCounts,
    /// Number of responses with an unexpected 5xx, or that were incomplete.
    pub errors: u64,
    /// The part of `errors` whose bodies broke off or stalled.
    pub incomplete: u64,
    /// Number of responses with 4xx.
    pub rejections: u64,
    /// Number of responses which say that the request has returned to this process.
    pub loops: u64,
    /// Number of attempts without a response.
    pub failures: u64,
    /// Why one of the last attempts got no response. Empty if none has failed.
    pub last_failure: Option<LastFailure>,
    /// How often outlier detection has begun to bypass the node.
    pub ejections: u64,
    /// Number of requests that were refused because the node was overloaded.
    pub overload_refusals: u64,
    /// The waits in the backend's queue.
    pub queue: QueueTraffic,
    /// Number of attempts whose client left before the response began.
    pub abandoned: u64,
    /// Number of open connections.
    pub connections: u64,
    /// Number of bytes to the node and from it.
    pub bytes: u64,
    /// Times from the choice of the node to the head of its response, or to the failure.
    pub durations: Durations,
}

impl Metrics {
    /// Returns a function that adds up the traffic of all workers.
    ///
    /// *Cost*: some hundred loads for each route in each pool, and for each node.
    pub fn traffic(&self) -> impl Fn() -> TrafficTotals + Send + Sync + use<> {
        let shared = Arc::clone(&self.shared);
        move || {
            let mut totals = TrafficTotals::default();
            let (workers, named) = (shared.workers(), &shared.named);
            let mut add = |pool: &str, route: Option<&str>, cells: &RouteCells| {
                totals.add_requests(route, cells);
                totals.part(pool).add_requests(route, cells);
            };
            for ((pool, route), workers) in named.routes_by_pool() {
                workers
                    .iter()
                    .for_each(|cells| add(&pool, Some(&*route).filter(|route| *route != NO_ROUTE), cells));
            }
            workers.iter().for_each(|cells| add("", None, &cells.no_route));
            add("", None, named.routes.dropped());
            totals.add_requests(None, named.pool_routes.dropped());
            for (pool, workers) in named.pools.all() {
                workers.iter().for_each(|cells| totals.part(&pool).add_requests(None, &cells.former_routes));
            }
            for (name, workers) in named.nodes.all() {
                let (pool, id) = name.split_once('/').unwrap_or(("", &name));
                for node in workers {
                    totals.add_attempts(&name, &node);
                    totals.part(pool).add_attempts(id, &node);
                }
            }
            workers.iter().for_each(|cells| totals.lost_log_lines.add(&cells.access_log));
            let held: i64 = workers.iter().map(|cells| cells.held_requests.value()).sum();
            totals.held = u64::try_from(held).unwrap_or(0);
            totals
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::metrics::RouteLabel;

    #[test]
    fn traffic_totals_and_latency_percentiles_cover_all_workers() {
        let metrics = Metrics::new("1.0.0", vec!["kv".to_owned()]).unwrap();
        let traffic = metrics.traffic();
        let ms = Duration::from_millis;
        for worker in [metrics.worker(0), metrics.worker(1)] {
            worker.request(RouteLabel(0), RequestClass::Read, StatusClass::Success, ms(1));
            worker.request(RouteLabel::NONE, RequestClass::Write, StatusClass::ServerError, ms(40));
            let node = worker.node("n1");
            node.answer(StatusClass::Success, ms(1));
            node.failure(ms(9));
        }
        let first = traffic();
        assert_eq!((first.requests, first.failed, first.held), (4, 2, 0));
        let node = &first.nodes["n1"];
        assert_eq!((first.classes, node.classes), ([0, 2, 0, 0, 2], [0, 2, 0, 0, 0]));
        assert_eq!((node.answers, node.failures), (2, 2));
        assert_eq!(node.durations.quantile(0.5), Some(ms(1)));
        assert_eq!(first.durations.quantile(0.99), Some(ms(40)));

        let second = traffic();
        assert_eq!(second.durations.since(&first.durations).quantile(0.99), None, "nothing was added");
        let hour = Duration::from_secs(3_600);
        metrics.worker(0).request(RouteLabel(0), RequestClass::Read, StatusClass::Success, hour);
        let added = traffic().durations.since(&first.durations);
        assert_eq!(added.quantile(0.5), Some(hour), "beyond the highest bound");
    }

    #[test]
    fn responses_that_turn_the_router_away_are_neither_load_nor_rejections() {
        let metrics = Metrics::new("1.0.0", Vec::new()).unwrap();
        let node = metrics.worker(0).node("n1");
        (0..3).for_each(|_| node.answer(StatusClass::ClientError, Duration::ZERO));
        (0..2).for_each(|_| node.turned_away());
        let totals = metrics.traffic()();
        assert_eq!((totals.nodes["n1"].answers, totals.nodes["n1"].rejections), (1, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn each_request_counts_in_one_pool_and_stays_there_after_its_route_is_removed() {
        let metrics = Metrics::new("1.0.0", Vec::new()).unwrap();
        let (traffic, worker) = (metrics.traffic(), metrics.worker(0));
        let (gone, kept) = (worker.pool_metrics("north", Some("old")), worker.pool_metrics("north", None));
        let (south, outside) = (worker.pool_metrics("south", Some("old")), worker.route_metrics("old"));
        for (route, count) in [(&gone, 1), (&kept, 2), (&south, 4), (&outside, 8)] {
            for _ in 0..count {
                route.response(RequestClass::Read, StatusClass::ServerError, Duration::ZERO);
                worker.route_error(route, "deadline", StatusClass::ServerError, b"an example");
            }
        }
        let failed = |totals: &TrafficTotals| {
            let of_pool = |pool| totals.of_pool(pool, std::iter::empty()).failed;
            [of_pool("north"), of_pool("south"), totals.outside_pools(|_| false).failed, totals.failed]
        };
        let before = traffic();
        assert_eq!((failed(&before), before.routes["old"].failed), ([3, 4, 8, 15], 13));
        let cause = &before.pools["south"].causes[&("old".to_owned(), "deadline")];
        assert_eq!((cause.count, cause.example.as_str()), (4, "an example"));

        drop(gone);
        traffic();
        tokio::time::advance(crate::metrics::named::UNUSED_TIME).await;
        let after = traffic();
        assert_eq!((failed(&after), after.pools["north"].routes.len()), ([3, 4, 8, 15], 0));
        let text = metrics.encode().unwrap();
        assert!(text.contains("ringway_errors_total{reason=\"deadline\",pool=\"north\"} 3\n"), "{text}");
        assert!(text.contains("ringway_errors_total{reason=\"deadline\"} 8\n"), "{text}");
    }
}
