//! The load itself, on one thread: the arrivals, and the connections that take them.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::spawn_local;

use crate::audit::{Content, Recorder};
use crate::clock::{Clock, Pacer};
use crate::cookies::Cookies;
use crate::cost::Periods;
use crate::exchange::{ClientConnection, RequestResult};
use crate::http2::Http2Connections;
use crate::idle::IdleClients;
use crate::keys::Keys;
use crate::observer::Timeline;
use crate::options::Options;
use crate::outcome::{Method, Outcome};
use crate::schedule::Schedule;
use crate::stats::{Finished, Phase, Stats};
use crate::target::Target;
use crate::transport::Dialer;
use crate::value::Values;
use crate::wire::WantedFields;
use crate::workload::{Operation, Workload};

/// Maximum number of requests in flight or waiting for a connection. Further arrivals fail immediately with the error
/// `overflow`.
pub const IN_FLIGHT_MAX: usize = 65_536;
/// Maximum number of keys that are drawn for one arrival while the drawn ones are paused (see `audit::recorder`). If
/// all of them are paused, the arrival fails with the error `keys rest`.
const DRAWS_MAX: usize = 16;
/// Maximum number of arrivals that are dispatched in a row before responses are handled, when the schedule is behind.
const BURST: u64 = 64;
/// Arrivals within this time, in nanoseconds, are dispatched together. At high rates, a timer for each arrival would
/// cost more than its precision is worth.
const TICK_NS: u64 = 200_000;

/// A scheduled request.
#[derive(Debug)]
pub(crate) struct ScheduledRequest {
    /// Scheduled time on the run's clock. The latency counts from here.
    pub(crate) due: u64,
    /// The net time (see `lateness`) at which the generator took up the request.
    pub(crate) net_start: u64,
    pub(crate) phase: Phase,
    /// Index in [`Engine::targets`].
    pub(crate) target_index: usize,
    pub(crate) method: Method,
    pub(crate) key: u32,
    /// Number of the write among all writes of its key.
    pub(crate) number: u32,
    /// For a conditional write, the expected content and its tag; without a tag, the key must not exist.
    pub(crate) condition: Option<(Content, Option<Vec<u8>>)>,
    /// Whether a conditional write follows this read, as in a read-modify-write.
    pub(crate) then_write: bool,
}

impl ScheduledRequest {
    /// Whether this read finds out the content of the key before the run, for the audit.
    pub(crate) fn is_initial_read(&self) -> bool {
        self.phase == Phase::Preparation && self.method == Method::Read
    }

    /// Whether this request belongs to the load, as opposed to the reads and writes before and after it.
    pub(crate) fn is_load(&self) -> bool {
        matches!(self.phase, Phase::Warmup | Phase::Load)
    }
}

/// A connection's task and its next request. The task waits for `wakeup` while it is idle.
#[derive(Debug, Default)]
struct ConnectionSlot {
    job: RefCell<Option<ScheduledRequest>>,
    wakeup: Notify,
}

/// The connections to one address of a target.
#[derive(Debug)]
pub(crate) struct TargetConnections {
    pub(crate) target: Target,
    pub(crate) dialer: Dialer,
    pub(crate) wanted: WantedFields,
    pub(crate) http2: Http2Connections,
    /// With HTTP/2, this and the following fields are about streams.
    open_connections: Cell<usize>,
    connections_max: usize,
    idle: RefCell<IdleClients<Rc<ConnectionSlot>>>,
    queue: RefCell<VecDeque<ScheduledRequest>>,
}

/// How the requests of a run reach their targets and keys.
#[derive(Debug)]
pub(crate) struct Destinations {
    /// For each target, one for each address.
    pub(crate) dialers: Vec<Vec<Dialer>>,
    pub(crate) keys: Arc<Keys>,
    /// The response header that names the server.
    pub(crate) server_header: Option<String>,
}

/// The state that all tasks of a run share.
#[derive(Debug)]
pub(crate) struct Engine {
    pub(crate) options: Options,
    pub(crate) clock: Clock,
    pub(crate) targets: Vec<TargetConnections>,
    /// For each target of the options, the indexes of its addresses in `targets`.
    addresses: Vec<Range<usize>>,
    pub(crate) keys: Arc<Keys>,
    pub(crate) values: Values,
    pub(crate) cookies: RefCell<Cookies>,
    timeline: Arc<Timeline>,
    pub(crate) stats: RefCell<Stats>,
    pub(crate) recorder: RefCell<Option<Recorder>>,
    /// Number of the last write. Used only without an audit; otherwise the recorder numbers the writes.
    numbers: Cell<u32>,
    pub(crate) in_flight: Cell<usize>,
    pub(crate) stopped: Cell<bool>,
    /// Notifies when no request is in flight any longer, and when the run stops.
    idle_or_stopped: Notify,
}

impl Engine {
    pub(crate) fn new(
        options: Options,
        clock: Clock,
        timeline: Arc<Timeline>,
        Destinations { dialers, keys, server_header }: Destinations,
        values: Values,
        recorder: Option<Recorder>,
    ) -> Self {
        let connections_to = |target: &Target, dialer, connections_max| TargetConnections {
            target: target.clone(),
            dialer,
            wanted: WantedFields { server: server_header.clone(), cookies: target.keeps_cookies },
            http2: Http2Connections::new(target.uses_tls()),
            open_connections: Cell::new(0),
            connections_max,
            idle: RefCell::new(IdleClients::new()),
            queue: RefCell::default(),
        };
        let (mut targets, mut addresses) = (Vec::new(), Vec::new());
        for (target, dialers) in options.targets.iter().zip(dialers) {
            let connections_max = options.connections / options.targets.len() / dialers.len();
            addresses.push(targets.len()..targets.len() + dialers.len());
            targets.extend(dialers.into_iter().map(|dialer| connections_to(target, dialer, connections_max)));
        }
        Self {
            targets,
            addresses,
            options,
            clock,
            keys,
            values,
            cookies: RefCell::default(),
            timeline,
            stats: RefCell::default(),
            recorder: RefCell::new(recorder),
            numbers: Cell::new(0),
            in_flight: Cell::new(0),
            stopped: Cell::new(false),
            idle_or_stopped: Notify::new(),
        }
    }

    pub(crate) fn target_count(&self) -> usize {
        self.addresses.len()
    }

    /// The targets take turns, and so do the addresses of each target.
    fn target_index(&self, turn: usize) -> usize {
        let addresses = &self.addresses[turn % self.target_count()];
        addresses.start + turn / self.target_count() % addresses.len()
    }

    fn net_time(&self, now: u64) -> u64 {
        self.stats.borrow_mut().lateness.net_time(now)
    }

    /// Stops the schedule.
    pub(crate) fn stop(&self) {
        self.stopped.set(true);
        self.timeline.stop();
        self.idle_or_stopped.notify_waiters();
    }

    /// Sends every arrival at its scheduled time, without waiting for earlier ones. Returns when all requests have
    /// ended. Fails if the timer failed.
    pub(crate) async fn drive(
        self: &Rc<Self>,
        schedule: Schedule,
        workload: &mut Workload,
    ) -> io::Result<()> {
        let pacer = Pacer::new(self.clock)?;
        let begin = self.clock.now() + 5_000_000;
        self.stats.borrow_mut().begin = begin;
        let measured_from = begin + nanos(self.options.warmup);
        self.stats.borrow_mut().periods = self.timeline.has_actions().then(|| Periods::new(measured_from));
        self.timeline.begin(begin);
        for arrival in 0..schedule.arrivals() {
            let (offset, interval) = schedule.time_of(arrival);
            let due = begin + offset;
            self.stats.borrow_mut().lateness.next_due = Some(due);
            if due > self.clock.now() {
                let wake_at = if interval < TICK_NS { due + TICK_NS } else { due };
                tokio::select! {
                    biased;
                    () = self.wait_for_stop() => break,
                    slept = pacer.sleep_until(wake_at) => slept?,
                }
            } else if arrival % BURST == 0 {
                tokio::task::yield_now().await;
            }
            if self.stopped.get() {
                break;
            }
            let phase = if due < measured_from { Phase::Warmup } else { Phase::Load };
            self.arrive(workload, phase, due, self.target_index(arrival as usize));
        }
        self.stats.borrow_mut().lateness.next_due = None;
        // The last request is due one interval before the end of the schedule.
        let scheduled_end = if self.stopped.get() { 0 } else { measured_from + nanos(self.options.duration) };
        while self.in_flight.get() > 0 {
            self.idle_or_stopped.notified().await;
        }
        let ended = self.clock.now().max(scheduled_end);
        self.stats.borrow_mut().ended = ended;
        self.stats.borrow_mut().measured_ns = ended.saturating_sub(measured_from);
        self.timeline.end();
        Ok(())
    }

    /// Counts a request that has ended.
    pub(crate) fn count(
        &self,
        job: &ScheduledRequest,
        answered: u64,
        outcome: &Outcome,
        server: Option<&str>,
    ) {
        self.notice_actions();
        let ScheduledRequest { phase, due, method, key, .. } = *job;
        let net_wait = self.net_time(answered).saturating_sub(job.net_start);
        let request = Finished { phase, due, answered, net_wait, method, key, outcome, server };
        self.stats.borrow_mut().count(&request);
    }

    /// Begins a period for each action that has started since the last call.
    pub(crate) fn notice_actions(&self) {
        if let Some(periods) = &mut self.stats.borrow_mut().periods {
            while let Some(start) = self.timeline.action_start(periods.actions()) {
                periods.begin(start);
            }
        }
    }

    /// Waits until the run is stopped.
    async fn wait_for_stop(&self) {
        while !self.stopped.get() {
            self.idle_or_stopped.notified().await;
        }
    }

    fn arrive(self: &Rc<Self>, workload: &mut Workload, phase: Phase, due: u64, target_index: usize) {
        let now = self.clock.now();
        let net_start = self.net_time(now);
        if phase == Phase::Load {
            self.stats.borrow_mut().lateness.count(due, now);
        }
        let job = |method, key, number| ScheduledRequest {
            due,
            net_start,
            phase,
            target_index,
            method,
            key,
            number,
            condition: None,
            then_write: false,
        };
        match workload.next_operation() {
            Operation::Scan { first, count } => (first..first + count).for_each(|key| {
                self.dispatch(job(Method::Read, key, 0));
            }),
            operation => {
                let (method, key, then_write) = match operation {
                    Operation::Write(key) => (Method::Write, key, false),
                    Operation::Delete(key) => (Method::Delete, key, false),
                    Operation::Update(key) => (Method::Read, key, true),
                    Operation::Read(key) | Operation::Scan { first: key, .. } => (Method::Read, key, false),
                };
                let Some(key) = self.available_key(workload, key) else {
                    return self.refuse(&job(method, key, 0), "keys rest");
                };
                let number = if method == Method::Write { self.number(key) } else { 0 };
                self.dispatch(ScheduledRequest { then_write, ..job(method, key, number) });
            }
        }
    }

    /// Returns this key, or another key if this one is paused.
    fn available_key(&self, workload: &mut Workload, key: u32) -> Option<u32> {
        let recorder = self.recorder.borrow();
        let Some(recorder) = recorder.as_ref() else { return Some(key) };
        let mut key = key;
        for _ in 0..DRAWS_MAX {
            if !recorder.is_paused(key) {
                return Some(key);
            }
            self.stats.borrow_mut().redrawn += 1;
            key = workload.key();
        }
        None
    }

    fn number(&self, key: u32) -> u32 {
        match self.recorder.borrow_mut().as_mut() {
            Some(recorder) => recorder.number(key),
            None => {
                self.numbers.set(self.numbers.get().wrapping_add(1));
                self.numbers.get()
            }
        }
    }

    fn refuse(&self, job: &ScheduledRequest, kind: &str) {
        let outcome = Outcome::Failed { kind: kind.to_owned(), unknown: false };
        self.count(job, job.due, &outcome, None);
    }

    /// Passes a request to an idle connection, opens a new one, or queues the request.
    fn dispatch(self: &Rc<Self>, job: ScheduledRequest) {
        if self.in_flight.get() >= IN_FLIGHT_MAX {
            return self.refuse(&job, "overflow");
        }
        self.in_flight.set(self.in_flight.get() + 1);
        let connections = &self.targets[job.target_index];
        if let Some(slot) = connections.idle.borrow_mut().take() {
            slot.job.replace(Some(job));
            slot.wakeup.notify_one();
        } else if connections.open_connections.get() < connections.connections_max {
            connections.open_connections.set(connections.open_connections.get() + 1);
            drop(spawn_local(self.clone().run_connection(job)));
        } else {
            connections.queue.borrow_mut().push_back(job);
        }
    }

    /// The task of a connection: performs requests, and waits when there are none.
    async fn run_connection(self: Rc<Self>, first: ScheduledRequest) {
        let target_index = first.target_index;
        let slot = Rc::new(ConnectionSlot::default());
        let mut client = ClientConnection::default();
        let mut next = Some(first);
        loop {
            while let Some(job) = next {
                let result = self.perform(&mut client, &job).await;
                next = self.follow_up(&job, result);
                if next.is_none() {
                    self.in_flight.set(self.in_flight.get() - 1);
                    if self.in_flight.get() == 0 {
                        self.idle_or_stopped.notify_waiters();
                    }
                    next = self.targets[target_index].queue.borrow_mut().pop_front();
                }
            }
            self.targets[target_index].idle.borrow_mut().add(slot.clone(), client.is_connected());
            slot.wakeup.notified().await;
            next = slot.job.take();
        }
    }

    /// The write of a read-modify-write. Its scheduled time is the end of the read.
    fn follow_up(&self, job: &ScheduledRequest, result: RequestResult) -> Option<ScheduledRequest> {
        let expected = match result.outcome {
            Outcome::Done if job.then_write => result.content,
            Outcome::Absent if job.then_write => Some(Content::Absent),
            _ => return None,
        };
        let Some(expected) = expected.filter(|it| *it == Content::Absent || result.tag.is_some()) else {
            self.stats.borrow_mut().unwritten += 1;
            return None;
        };
        Some(ScheduledRequest {
            due: result.answered,
            net_start: self.net_time(result.answered),
            method: Method::ConditionalWrite,
            number: self.number(job.key),
            condition: Some((expected, result.tag)),
            then_write: false,
            ..*job
        })
    }

    /// A request outside the schedule, due immediately.
    pub(crate) fn job(&self, phase: Phase, turn: usize, method: Method, key: u32) -> ScheduledRequest {
        let number = if method == Method::Write { self.number(key) } else { 0 };
        let due = self.clock.now();
        let (net_start, target_index) = (self.net_time(due), self.target_index(turn));
        ScheduledRequest {
            due,
            net_start,
            phase,
            target_index,
            method,
            key,
            number,
            condition: None,
            then_write: false,
        }
    }
}

pub(crate) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
