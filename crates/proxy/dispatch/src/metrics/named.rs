//! Counters by a name that comes and goes, such as that of a node or a route.
//!
//! The counters of a name that is no longer used stay for [`UNUSED_TIME`], so that Prometheus can fetch their last
//! values. Then the counters of all workers are dropped together. If the name is used again later, its counters begin at
//! 0, which Prometheus treats like a restart.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// How long the counters of a name stay after its last use.
pub(crate) const UNUSED_TIME: Duration = Duration::from_secs(30);

/// The counters that one worker keeps for one name.
pub(crate) trait NamedCells: Default {
    /// Adds these counters, which are about to be dropped, to the total of all dropped ones. Only totals that a process
    /// shows without names need this.
    fn add_to(&self, _dropped: &Self) {}
}

/// The counters of all workers by name.
#[derive(Debug)]
pub(crate) struct NamedMetrics<T> {
    names_max: usize,
    series: Mutex<BTreeMap<String, Series<T>>>,
    dropped: T,
}

/// The counters of all workers for one name.
#[derive(Debug)]
struct Series<T> {
    /// The cells of each worker that has used the name, by the worker's index.
    workers: BTreeMap<usize, Arc<T>>,
    /// Each [`NamedHandle`] holds a reference.
    users: Arc<()>,
    /// When a look found that no worker uses the name any more.
    unused_since: Option<Instant>,
}

/// One worker's counters for one name, which counts as used while this value exists.
#[derive(Debug)]
pub struct NamedHandle<T> {
    cells: Arc<T>,
    user: Arc<()>,
}

impl<T> Clone for NamedHandle<T> {
    fn clone(&self) -> Self {
        Self { cells: Arc::clone(&self.cells), user: Arc::clone(&self.user) }
    }
}

impl<T> Deref for NamedHandle<T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        &self.cells
    }
}

impl<T> NamedHandle<T> {
    /// Counters without a name of their own.
    pub(crate) fn unnamed(cells: Arc<T>) -> Self {
        Self { cells, user: Arc::default() }
    }
}

impl<T: NamedCells> NamedMetrics<T> {
    /// Counters for at most `names_max` names.
    pub(crate) fn new(names_max: usize) -> Self {
        Self { names_max, series: Mutex::default(), dropped: T::default() }
    }

    /// The counters of `name` at one worker. `None` if as many other names as allowed are in use.
    ///
    /// *Cost*: a lock, and at the limit a pass over all names. Keep the result in hot code.
    pub(crate) fn handle(&self, name: &str, worker: usize) -> Option<NamedHandle<T>> {
        let mut all = self.series.lock().unwrap_or_else(PoisonError::into_inner);
        if !all.contains_key(name) && all.len() >= self.names_max {
            self.forget_unused(&mut all);
        }
        if !all.contains_key(name) && all.len() >= self.names_max {
            let unused = all.iter().filter_map(|(name, series)| Some((series.unused_since?, name.clone())));
            let (_, longest_unused) = unused.min()?;
            self.retire(&all.remove(&longest_unused)?);
        }
        let series = all.entry(name.to_owned()).or_insert_with(|| Series {
            workers: BTreeMap::new(),
            users: Arc::default(),
            unused_since: None,
        });
        series.unused_since = None;
        let cells = Arc::clone(series.workers.entry(worker).or_default());
        Some(NamedHandle { cells, user: Arc::clone(&series.users) })
    }

    /// The counters of all workers, by name.
    pub(crate) fn all(&self) -> BTreeMap<String, Vec<Arc<T>>> {
        let mut all = self.series.lock().unwrap_or_else(PoisonError::into_inner);
        self.forget_unused(&mut all);
        all.iter().map(|(name, series)| (name.clone(), series.workers.values().cloned().collect())).collect()
    }

    /// The counters of all workers for one name. `None` if the name may have found no room.
    pub(crate) fn of(&self, name: &str) -> Option<Vec<Arc<T>>> {
        let all = self.series.lock().unwrap_or_else(PoisonError::into_inner);
        let known = all.get(name).map(|series| series.workers.values().cloned().collect());
        known.or_else(|| (all.len() < self.names_max).then(Vec::new))
    }

    /// The sum of all counters that were dropped.
    pub(crate) fn dropped(&self) -> &T {
        &self.dropped
    }

    /// Drops the names that have been unused for too long.
    fn forget_unused(&self, all: &mut BTreeMap<String, Series<T>>) {
        let now = Instant::now();
        all.retain(|_, series| {
            if Arc::strong_count(&series.users) > 1 {
                series.unused_since = None;
                return true;
            }
            let is_retained = now - *series.unused_since.get_or_insert(now) < UNUSED_TIME;
            if !is_retained {
                self.retire(series);
            }
            is_retained
        });
    }

    fn retire(&self, series: &Series<T>) {
        series.workers.values().for_each(|cells| cells.add_to(&self.dropped));
    }
}

#[cfg(test)]
mod tests {
    use ringway_net::counters::Counter;

    use super::*;

    impl NamedCells for Counter {
        fn add_to(&self, dropped: &Self) {
            dropped.add(self.value());
        }
    }

    fn values(metrics: &NamedMetrics<Counter>) -> Vec<(String, u64)> {
        let sum = |cells: Vec<Arc<Counter>>| cells.iter().map(|counter| counter.value()).sum();
        metrics.all().into_iter().map(|(name, cells)| (name, sum(cells))).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn named_counter_is_removed_only_after_all_workers_stopped_using_it() {
        let metrics = NamedMetrics::<Counter>::new(9);
        let (first, second) = (metrics.handle("a", 0).unwrap(), metrics.handle("a", 1).unwrap());
        first.increment();
        second.increment();
        drop(first);
        assert_eq!(values(&metrics), [("a".to_owned(), 2)]);
        tokio::time::advance(UNUSED_TIME * 2).await;
        assert_eq!(values(&metrics), [("a".to_owned(), 2)], "one worker still uses the name");
        drop(second);
        assert_eq!(values(&metrics), [("a".to_owned(), 2)]);
        tokio::time::advance(UNUSED_TIME / 2).await;
        metrics.handle("a", 0).unwrap().increment();
        assert_eq!(values(&metrics), [("a".to_owned(), 3)], "a name that returns continues");
        tokio::time::advance(UNUSED_TIME).await;
        assert_eq!(values(&metrics), []);
        assert_eq!(metrics.dropped().value(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn new_counter_name_at_the_limit_replaces_the_least_recently_used_one() {
        let metrics = NamedMetrics::<Counter>::new(2);
        let used = metrics.handle("used", 0).unwrap();
        for name in ["a", "b", "c"] {
            metrics.handle(name, 0).unwrap().increment();
        }
        let names: Vec<_> = metrics.all().into_keys().collect();
        assert_eq!((names, metrics.dropped().value()), (vec!["c".to_owned(), "used".to_owned()], 2));
        let _c = metrics.handle("c", 0).unwrap();
        assert!(metrics.handle("d", 0).is_none(), "all names are in use");
        drop(used);
        assert!(metrics.handle("d", 0).is_some());
    }
}
