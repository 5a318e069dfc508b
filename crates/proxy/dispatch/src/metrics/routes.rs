//! Where requests are counted when they end: once, by pool, route and reason.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use ringway_net::counters::{Counter, Label as _};
use ringway_reason::advice::INCOMPLETE_RESPONSE;

use super::cells::{Histogram, MetricsTable, Observation};
use super::named::{NamedCells, NamedHandle};
use super::worker::{NamedCounters, REASONS_LABELLED_MAX, RequestClass, StatusClass};
use super::{Metrics, Series};

/// The route label of requests that matched no route.
pub const NO_ROUTE: &str = "none";
/// Maximum number of pairs of a pool and a route in use with their own series. Further ones count under `none`.
pub const POOL_ROUTES_LABELLED_MAX: usize = 16_384;
/// Longest example of a cause, in bytes.
const EXAMPLE_BYTES_MAX: usize = 200;
/// The numbers of redirects and of [`StatusClass::ClientError`].
const REJECTIONS: Range<u16> = 300..500;

/// One worker's counters for one route, in one pool or outside all pools.
pub type RouteMetrics = NamedHandle<RouteCells>;

/// Requests of one route, in one pool or outside all pools.
#[derive(Debug, Default)]
#[repr(align(128))]
pub struct RouteCells {
    pub(crate) requests: [[Counter; StatusClass::COUNT]; RequestClass::COUNT],
    pub(crate) duration: [Histogram; RequestClass::COUNT],
    /// Responses with 5xx that are a usual result on this route.
    pub(crate) expected_errors: Counter,
    pub(crate) abandoned: Counter,
    /// Responses without 5xx whose bodies broke off or stalled.
    pub(crate) incomplete: Counter,
    pub(crate) spread: Counter,
    /// Empty until the first error.
    causes: OnceLock<MetricsTable<CauseCells>>,
    /// Requests by the status code of their own protocol. Empty until the first one.
    codes: OnceLock<MetricsTable<Counter>>,
    /// The backends' responses for each of [`REJECTIONS`]. Empty until the first one.
    rejections: OnceLock<Box<[Counter]>>,
    pool: OnceLock<NamedHandle<PoolCells>>,
}

/// The errors of one route that have one cause.
#[derive(Debug, Default)]
pub(crate) struct CauseCells {
    pub(crate) count: Counter,
    /// The request was at fault, and not a node or this process.
    pub(crate) is_refusal: AtomicBool,
    example: Mutex<Vec<u8>>,
}

/// What one worker counts for a pool. These counts do not shrink when a reload removes a route.
#[derive(Debug, Default)]
pub(crate) struct PoolCells {
    /// Empty until the first error.
    pub(crate) errors: OnceLock<MetricsTable<Counter>>,
    /// The requests of routes that have gone.
    pub(crate) former_routes: RouteCells,
}

impl RouteCells {
    /// Counts a response. `elapsed`: from the head of the request to the head of the response.
    #[inline]
    pub fn response(&self, class: RequestClass, status: StatusClass, elapsed: impl Into<Observation>) {
        self.requests[class.index()][status.index()].increment();
        self.duration[class.index()].observe(elapsed);
    }

    /// Counts the response to a request that was not read. Its duration would make a process under overload look fast.
    pub fn response_to_unread(&self, status: StatusClass) {
        self.requests[RequestClass::Other.index()][status.index()].increment();
    }

    /// Counts a request under the status code of its protocol, for [`Metrics::codes`].
    pub fn code(&self, code: &'static str) {
        self.codes.get_or_init(|| MetricsTable::new(REASONS_LABELLED_MAX)).cells(code).increment();
    }

    /// Notes the number of a backend's redirect or 4xx for the diagnosis, but for no metric.
    pub fn rejection(&self, status: u16) {
        self.add_rejections(status, 1);
    }

    /// Marks a response that was counted as an expected error.
    pub fn expected_error(&self) {
        self.expected_errors.increment();
    }

    /// Counts a read that `spread` sends to another backend than that of its key.
    pub fn spread(&self) {
        self.spread.increment();
    }

    /// Counts requests whose client has left before their responses began.
    pub fn abandoned(&self, count: u64) {
        self.abandoned.add(count);
    }

    /// Marks a response that was counted as one whose body broke off or stalled.
    pub fn incomplete(&self) {
        self.incomplete_by(INCOMPLETE_RESPONSE, b"");
    }

    /// [`Self::incomplete`], with another [cause](Self::cause) than the backend.
    pub fn incomplete_by(&self, cause: &'static str, example: &[u8]) {
        self.incomplete.increment();
        self.cause(cause, StatusClass::ServerError, example);
    }

    /// Notes the cause of an error for the diagnosis, but for no metric. `example` describes the request for operators.
    #[cold]
    pub fn cause(&self, cause: &'static str, status: StatusClass, example: &[u8]) {
        let cells = self.causes.get_or_init(|| MetricsTable::new(REASONS_LABELLED_MAX)).cells(cause);
        cells.is_refusal.store(status != StatusClass::ServerError, Ordering::Relaxed);
        // A request does not wait for the reader of the example.
        if let Ok(mut last) = cells.example.try_lock() {
            last.clear();
            last.extend_from_slice(&example[..example.len().min(EXAMPLE_BYTES_MAX)]);
            last.extend_from_slice(if example.len() > EXAMPLE_BYTES_MAX { b"..." } else { b"" });
        }
        cells.count.increment();
    }

    pub(crate) fn causes(&self) -> impl Iterator<Item = (&'static str, &CauseCells)> {
        self.causes.get().into_iter().flat_map(MetricsTable::in_use)
    }

    /// The counts of [`Self::rejection`] that are not 0, by status.
    pub(crate) fn rejections(&self) -> impl Iterator<Item = (u16, u64)> {
        let counts = self.rejections.get().into_iter().flatten().map(Counter::value);
        REJECTIONS.zip(counts).filter(|(_, count)| *count > 0)
    }

    fn add_rejections(&self, status: u16, count: u64) {
        if REJECTIONS.contains(&status) {
            let counters = self.rejections.get_or_init(|| REJECTIONS.map(|_| Counter::default()).collect());
            counters[usize::from(status - REJECTIONS.start)].add(count);
        }
    }

    pub(crate) fn pool(&self) -> Option<&PoolCells> {
        self.pool.get().map(|pool| &**pool)
    }
}

impl CauseCells {
    pub(crate) fn example(&self) -> String {
        String::from_utf8_lossy(&self.example.lock().unwrap_or_else(PoisonError::into_inner)).into_owned()
    }
}

impl PoolCells {
    pub(crate) fn error(&self, reason: &'static str) {
        self.errors.get_or_init(|| MetricsTable::new(REASONS_LABELLED_MAX)).cells(reason).increment();
    }
}

impl NamedCells for RouteCells {
    fn add_to(&self, dropped: &Self) {
        for total in std::iter::once(dropped).chain(self.pool().map(|pool| &pool.former_routes)) {
            for (sums, counts) in total.requests.iter().zip(&self.requests) {
                sums.iter().zip(counts).for_each(|(sum, count)| sum.add(count.value()));
            }
            total.duration.iter().zip(&self.duration).for_each(|(sum, times)| sum.add(times));
            total.expected_errors.add(self.expected_errors.value());
            total.abandoned.add(self.abandoned.value());
            total.incomplete.add(self.incomplete.value());
            self.rejections().for_each(|(status, count)| total.add_rejections(status, count));
        }
    }
}

impl NamedCells for PoolCells {}

impl NamedCounters {
    /// A worker's counters for a route in a pool. `None` if too many are in use.
    pub(crate) fn pool_route(&self, pool: &str, route: Option<&str>, worker: usize) -> Option<RouteMetrics> {
        let of_pool = self.pools.handle(pool, worker)?;
        let cells = self.pool_routes.handle(&format!("{pool}/{}", route.unwrap_or(NO_ROUTE)), worker)?;
        cells.pool.get_or_init(|| of_pool);
        Some(cells)
    }

    /// The counters of all workers by pool and route. The pool is empty for requests outside pools.
    pub(crate) fn routes_by_pool(&self) -> BTreeMap<(String, String), Vec<Arc<RouteCells>>> {
        let outside = self.routes.all().into_iter().map(|(route, cells)| ((String::new(), route), cells));
        let inside = self.pool_routes.all().into_iter().filter_map(|(name, cells)| {
            let (pool, route) = name.split_once('/')?;
            Some(((pool.to_owned(), route.to_owned()), cells))
        });
        outside.chain(inside).collect()
    }
}

impl Metrics {
    /// Returns a function that reads the counts of [`RouteCells::code`], with the labels `route`, `code` and `pool`.
    pub fn codes(&self) -> impl Fn() -> Vec<Series> + Send + Sync + use<> {
        let shared = Arc::clone(&self.shared);
        move || {
            let (mut routes, mut sums) = (shared.named.routes_by_pool(), BTreeMap::<_, u64>::new());
            let without_route = routes.entry((String::new(), NO_ROUTE.to_owned())).or_default();
            without_route.extend(shared.workers().iter().map(|cells| Arc::clone(&cells.no_route)));
            for (name, workers) in &routes {
                for (code, count) in
                    workers.iter().filter_map(|it| it.codes.get()).flat_map(MetricsTable::in_use)
                {
                    *sums.entry((name, code)).or_default() += count.value();
                }
            }
            let series = sums.into_iter().map(|(((pool, route), code), sum)| {
                Series::of_count(sum).label("route", route).label("code", code).label("pool", pool)
            });
            series.collect()
        }
    }
}
