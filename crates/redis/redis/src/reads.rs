//! What all workers know of client-side caching and of reads from replicas.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use ringway_net::counters::Counter;
use ringway_redis_core::replicas::Replica;
use ringway_topology::ZoneName;

use crate::service::Shared;

/// The share of the replicas covers this many samples, one of each second.
const SAMPLES_MAX: usize = 60;

/// One worker's counters. Each part of a split command counts as a read.
#[derive(Debug, Default)]
pub(crate) struct ReadCounters {
    pub(crate) from_replicas: CountersByZone,
    pub(crate) from_primaries: CountersByZone,
    pub(crate) keys_invalidated: Counter,
    pub(crate) caches_emptied: Counter,
    pub(crate) missed_while_down: Counter,
}

/// Reads by the zone of their server.
#[derive(Debug, Default)]
pub(crate) struct CountersByZone {
    pub(crate) local: Counter,
    pub(crate) foreign: Counter,
}

impl CountersByZone {
    pub(crate) fn add(&self, is_local: bool, reads: u64) {
        let counter = if is_local { &self.local } else { &self.foreign };
        counter.add(reads);
    }
}

/// The reads of all workers up to one moment.
#[derive(Debug, Clone, Copy, Default)]
struct ReadTotals {
    all: u64,
    from_replicas: u64,
    foreign: u64,
}

/// The counters of all workers.
#[derive(Debug, Default)]
pub(crate) struct PoolReads {
    workers: Mutex<Vec<Arc<ReadCounters>>>,
    /// A second, and the reads until then.
    samples: Mutex<VecDeque<(u64, ReadTotals)>>,
    avoidances: Mutex<BTreeMap<SocketAddr, Weak<Avoidance>>>,
}

/// A replica that has not served a read gets no further one from any worker for a while.
#[derive(Debug, Default)]
pub(crate) struct Avoidance {
    until_ms: AtomicU64,
}

impl Avoidance {
    pub(crate) fn extend_to(&self, until: Duration) {
        self.until_ms.fetch_max(until.as_millis() as u64, Ordering::Relaxed);
    }

    pub(crate) fn is_active(&self, now: Duration) -> bool {
        now < Duration::from_millis(self.until_ms.load(Ordering::Relaxed))
    }
}

impl PoolReads {
    pub(crate) fn avoidance_of(&self, replica: SocketAddr) -> Arc<Avoidance> {
        let mut all = self.avoidances.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = all.get(&replica).and_then(Weak::upgrade) {
            return known;
        }
        let new = Arc::default();
        all.retain(|_, avoidance| avoidance.strong_count() > 0);
        all.insert(replica, Arc::downgrade(&new));
        new
    }

    pub(crate) fn add_worker(&self) -> Arc<ReadCounters> {
        let own = Arc::default();
        self.workers.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::clone(&own));
        own
    }

    pub(crate) fn total(&self, counter: fn(&ReadCounters) -> &Counter) -> u64 {
        self.workers
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .iter()
            .map(|own| counter(own).value())
            .sum()
    }

    /// Call this at least once a second.
    pub(crate) fn sample(&self, now: Duration) {
        let mut samples = self.samples.lock().unwrap_or_else(PoisonError::into_inner);
        if samples.back().is_none_or(|(second, _)| *second < now.as_secs()) {
            samples.push_back((now.as_secs(), self.reads()));
        }
        if samples.len() > SAMPLES_MAX {
            samples.pop_front();
        }
    }

    fn reads(&self) -> ReadTotals {
        let local_replicas = self.total(|it| &it.from_replicas.local);
        let foreign_replicas = self.total(|it| &it.from_replicas.foreign);
        let local_primaries = self.total(|it| &it.from_primaries.local);
        let foreign_primaries = self.total(|it| &it.from_primaries.foreign);
        ReadTotals {
            all: local_replicas + foreign_replicas + local_primaries + foreign_primaries,
            from_replicas: local_replicas + foreign_replicas,
            foreign: foreign_replicas + foreign_primaries,
        }
    }

    fn describe_shares(&self, own_zone: Option<&ZoneName>) -> Vec<String> {
        let first = self.samples.lock().unwrap_or_else(PoisonError::into_inner).front().copied();
        let (_, before) = first.unwrap_or_default();
        let now = self.reads();
        let all = now.all - before.all;
        if all == 0 {
            return vec!["`read_listen` has had no read in the last minute".to_owned()];
        }
        let from_replicas = 100 * (now.from_replicas - before.from_replicas) / all;
        let mut lines = vec![format!(
            "replicas have served {from_replicas} % of {all} reads at `read_listen` in the last minute"
        )];
        if let Some(zone) = own_zone {
            let foreign = 100.0 * (now.foreign - before.foreign) as f64 / all as f64;
            lines.push(format!("{foreign:.1} % of these reads have left the zone {zone}"));
        }
        lines
    }
}

/// The lines of `ringway status` about the replicas.
pub(crate) fn notes(shared: &Shared) -> Vec<String> {
    let options = Arc::clone(&shared.options.borrow());
    if options.read_listen.is_empty() {
        return Vec::new();
    }
    let mut notes = shared.reads.describe_shares(options.own_zone.as_ref());
    for (id, replicas) in shared.replicas.borrow().iter() {
        for Replica { address, zone, lag, lease } in replicas {
            let zone = zone.as_ref().map_or_else(String::new, |zone| format!(" in the zone {zone}"));
            let lag =
                lag.map_or_else(String::new, |lag| format!(" is {:.1} s behind, and", lag.as_secs_f64()));
            let state = lease
                .as_ref()
                .map_or_else(|problem| format!("serves no reads: {problem}"), |_| "serves reads".to_owned());
            notes.push(format!("the replica {address} of {id}{zone}{lag} {state}"));
        }
    }
    notes
}
