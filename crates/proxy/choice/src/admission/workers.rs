//! One [`AdmissionControl`] for all workers of a process, without a lock while the node is fast.
//!
//! A control needs some surplus requests before it believes in an overload. With a control for each worker, the wait
//! would grow with the number of workers. So a worker *joins* the process's control at its first slow response, or
//! when that control has found an overload. The worker leaves when the node is fast again. Its own control only counts.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use ringway_topology::Partition;

use super::{AdmissionControl, Backlog, ServiceTimes, WorkerClients};

/// The requests of one kind at one node, from the workers that have joined. Clones are handles of the same control.
#[derive(Debug, Clone, Default)]
pub struct ProcessAdmission(Arc<SharedControl>);

#[derive(Debug, Default)]
struct SharedControl {
    workers: Mutex<JoinedWorkers>,
    /// Whether the control was in overload after the last response, for the workers that have not joined.
    is_overloaded: AtomicBool,
}

#[derive(Debug, Default)]
struct JoinedWorkers {
    count: usize,
    control: AdmissionControl,
}

/// One worker's part. The methods are those of [`AdmissionControl`].
#[derive(Debug)]
pub struct WorkerAdmission {
    own: AdmissionControl,
    process: ProcessAdmission,
    has_joined: bool,
}

impl WorkerAdmission {
    /// A worker that has not joined. `own` has the settings.
    #[must_use]
    pub fn new(own: AdmissionControl, process: ProcessAdmission) -> Self {
        Self { own, process, has_joined: false }
    }

    /// [`AdmissionControl::set_wait_max`].
    #[inline]
    pub fn set_wait_max(&mut self, wait_max: Duration) {
        self.own.set_wait_max(wait_max);
    }

    /// Changes the value of [`AdmissionControl::with_floor`].
    #[inline]
    pub fn set_floor(&mut self, floor: u32) {
        self.own.floor = floor;
    }

    /// [`AdmissionControl::admits`].
    #[inline]
    pub fn admits(&mut self, partition: Partition, now: impl FnOnce() -> Duration) -> bool {
        if !self.has_joined && !self.process.0.is_overloaded.load(Ordering::Relaxed) {
            return true;
        }
        self.join();
        let control = &mut self.process.lock().control;
        control.set_wait_max(self.own.wait_max);
        control.floor = self.own.floor;
        control.admits(partition, now)
    }

    /// Whether an admitted request is still sent after it has waited this long in the router. In overload, the oldest
    /// requests are those whose clients leave next.
    #[must_use]
    pub fn admits_after(&self, wait: Duration) -> bool {
        wait <= self.own.wait_max / 2 || !self.process.0.is_overloaded.load(Ordering::Relaxed)
    }

    /// [`AdmissionControl::begin`].
    #[inline]
    pub fn begin(&mut self, partition: Partition, is_new: bool) {
        self.record(|control| control.begin(partition, is_new));
    }

    /// [`AdmissionControl::end`].
    #[inline]
    pub fn end(&mut self, partition: Partition) {
        self.record(|control| control.end(partition));
    }

    /// [`Self::record_service`], which also tells a joined control of the router's clients.
    #[inline]
    pub fn record_service_of(&mut self, clients: &mut WorkerClients, now: Duration, times: ServiceTimes) {
        clients.record_response(now);
        if self.has_joined || times.wait >= self.own.slow {
            self.record_service_for_process(now, times, Some(clients.of_router()));
        } else {
            self.own.record_service(now, times);
        }
    }

    /// [`AdmissionControl::record_service`].
    #[inline]
    pub fn record_service(&mut self, now: Duration, times: ServiceTimes) {
        if self.has_joined || times.wait >= self.own.slow {
            self.record_service_for_process(now, times, None);
        } else {
            self.own.record_service(now, times);
        }
    }

    /// [`AdmissionControl::record_full`].
    #[inline]
    pub fn record_full(&mut self) {
        self.record(AdmissionControl::record_full);
    }

    /// [`AdmissionControl::record_delayed_client`].
    #[cold]
    pub fn record_delayed_client(&mut self) {
        self.record(AdmissionControl::record_delayed_client);
    }

    /// [`AdmissionControl::fastest`], as this worker has seen it.
    #[inline]
    #[must_use]
    pub fn fastest(&self) -> Duration {
        self.own.fastest()
    }

    #[inline]
    fn record(&mut self, change: impl Fn(&mut AdmissionControl)) {
        change(&mut self.own);
        if self.has_joined {
            change(&mut self.process.lock().control);
        }
    }

    #[cold]
    fn join(&mut self) {
        if !self.has_joined {
            self.process.lock().join(&self.own);
            self.has_joined = true;
        }
    }

    #[cold]
    fn record_service_for_process(&mut self, now: Duration, times: ServiceTimes, clients: Option<u64>) {
        self.join();
        self.own.record_service(now, times);
        let mut workers = self.process.lock();
        workers.control.clients = clients;
        workers.control.record_service(now, times);
        let is_overloaded = workers.control.overload.is_some();
        self.process.0.is_overloaded.store(is_overloaded, Ordering::Relaxed);
        if times.wait < self.own.slow && !is_overloaded {
            workers.leave(&mut self.own);
            self.has_joined = false;
        }
    }
}

impl Drop for WorkerAdmission {
    fn drop(&mut self) {
        if self.has_joined {
            self.process.lock().leave(&mut self.own);
        }
    }
}

impl ProcessAdmission {
    /// [`AdmissionControl::is_backlogged`].
    #[must_use]
    pub fn is_backlogged(&self, since: Duration) -> bool {
        let workers = self.lock();
        workers.count > 0 && workers.control.is_backlogged(since)
    }

    fn lock(&self) -> MutexGuard<'_, JoinedWorkers> {
        self.0.workers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl JoinedWorkers {
    /// Adds a worker's open requests and its usual load.
    fn join(&mut self, own: &AdmissionControl) {
        self.count += 1;
        let all = &mut self.control;
        if self.count == 1 {
            return all.clone_from(own);
        }
        all.open += own.open;
        for (sum, open) in all.open_by_partition.iter_mut().zip(&own.open_by_partition) {
            *sum += open;
        }
        all.fastest = all.fastest.min(own.fastest);
        all.usual_rate += own.usual_rate;
        all.backlog.rate_before += own.backlog.rate_before;
    }

    /// Takes a worker's open requests and its usual load out again.
    fn leave(&mut self, own: &mut AdmissionControl) {
        self.count -= 1;
        let all = &mut self.control;
        all.open -= own.open;
        for (sum, open) in all.open_by_partition.iter_mut().zip(&own.open_by_partition) {
            *sum -= open;
        }
        // After an overload, the process has no usual load.
        own.usual_rate = own.usual_rate.min(all.usual_rate);
        all.usual_rate -= own.usual_rate;
        own.overload = None;
        own.backlog = Backlog { rate_before: own.usual_rate, ..Backlog::default() };
    }
}
