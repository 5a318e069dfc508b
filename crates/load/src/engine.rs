//! The load itself, on one thread: the schedule of arrivals, the connections, and a single request.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::spawn_local;

use crate::audit::{Action, Content, Op, ReadResponse, Recorder, Session, UNANSWERED};
use crate::clock::{Clock, Pacer};
use crate::options::{Options, Reads, Target};
use crate::outcome::{self, Method, Outcome};
use crate::redis;
use crate::stats::{Phase, Stats};
use crate::value::Values;
use crate::wire::{Connection, ExchangeError, Reply};
use crate::workload::{Operation, Workload, key_name};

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
    pub(crate) phase: Phase,
    /// Index of the target.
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
    fn is_initial_read(&self) -> bool {
        self.phase == Phase::Preparation && self.method == Method::Read
    }

    /// Whether this request belongs to the load, as opposed to the reads and writes before and after it.
    fn is_load(&self) -> bool {
        matches!(self.phase, Phase::Warmup | Phase::Load)
    }
}

/// The result of a request.
#[derive(Debug)]
pub(crate) struct RequestResult {
    pub(crate) outcome: Outcome,
    answered: u64,
    /// What a read returned, if the audit could identify it.
    content: Option<Content>,
    /// What a conditional write compares: the entity tag, or with Redis the value itself.
    tag: Option<Vec<u8>>,
}

/// A connection's task and its next request. The task waits for `wakeup` while it is idle.
#[derive(Debug, Default)]
struct ConnectionSlot {
    job: RefCell<Option<ScheduledRequest>>,
    wakeup: Notify,
}

/// The connections to one target.
#[derive(Debug)]
struct TargetConnections {
    address: SocketAddr,
    target: Target,
    open_connections: Cell<usize>,
    connections_max: usize,
    /// Idle connections. The most recently used one is taken first, so that few connections stay busy.
    idle: RefCell<Vec<Rc<ConnectionSlot>>>,
    queue: RefCell<VecDeque<ScheduledRequest>>,
}

/// A connection with its buffer, and the client session that it represents.
#[derive(Debug, Default)]
pub(crate) struct ClientConnection {
    connection: Option<Connection>,
    request: Vec<u8>,
    /// The last session token.
    token: Option<String>,
    session: Session,
}

/// The state that all tasks of a run share.
#[derive(Debug)]
pub(crate) struct Engine {
    pub(crate) options: Options,
    pub(crate) clock: Clock,
    targets: Vec<TargetConnections>,
    values: Values,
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
        addresses: Vec<SocketAddr>,
        values: Values,
        recorder: Option<Recorder>,
    ) -> Self {
        let connections_max = (options.connections / addresses.len()).max(1);
        let connections_to = |(target, address): (&Target, SocketAddr)| TargetConnections {
            address,
            target: target.clone(),
            open_connections: Cell::new(0),
            connections_max,
            idle: RefCell::default(),
            queue: RefCell::default(),
        };
        Self {
            targets: options.targets.iter().zip(addresses).map(connections_to).collect(),
            options,
            clock,
            values,
            stats: RefCell::default(),
            recorder: RefCell::new(recorder),
            numbers: Cell::new(0),
            in_flight: Cell::new(0),
            stopped: Cell::new(false),
            idle_or_stopped: Notify::new(),
        }
    }

    pub(crate) fn target_count(&self) -> usize {
        self.targets.len()
    }

    /// Stops the schedule.
    pub(crate) fn stop(&self) {
        self.stopped.set(true);
        self.idle_or_stopped.notify_waiters();
    }

    /// Sends every arrival at its scheduled time, without waiting for earlier ones. Returns when all requests have
    /// ended. Fails if the timer failed.
    pub(crate) async fn drive(self: &Rc<Self>, workload: &mut Workload) -> io::Result<()> {
        let pacer = Pacer::new(self.clock)?;
        let arrivals = self.options.arrivals();
        let begin = self.clock.now() + 5_000_000;
        self.stats.borrow_mut().begin = begin;
        let measured_from = begin + nanos(self.options.warmup);
        let interval = 1e9 / self.options.rate;
        for arrival in 0..arrivals {
            let due = begin + (arrival as f64 * interval) as u64;
            if due > self.clock.now() {
                let wake_at = if interval < TICK_NS as f64 { due + TICK_NS } else { due };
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
            self.arrive(workload, phase, due, arrival as usize % self.targets.len());
        }
        while self.in_flight.get() > 0 {
            self.idle_or_stopped.notified().await;
        }
        self.stats.borrow_mut().measured_ns = self.clock.now().saturating_sub(measured_from);
        Ok(())
    }

    /// Waits until the run is stopped.
    async fn wait_for_stop(&self) {
        while !self.stopped.get() {
            self.idle_or_stopped.notified().await;
        }
    }

    fn arrive(self: &Rc<Self>, workload: &mut Workload, phase: Phase, due: u64, target_index: usize) {
        let job = |method, key, number| ScheduledRequest {
            due,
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
        self.stats.borrow_mut().count(job.phase, job.due, job.due, job.method, &outcome);
    }

    /// Passes a request to an idle connection, opens a new one, or queues the request.
    fn dispatch(self: &Rc<Self>, job: ScheduledRequest) {
        if self.in_flight.get() >= IN_FLIGHT_MAX {
            return self.refuse(&job, "overflow");
        }
        self.in_flight.set(self.in_flight.get() + 1);
        let connections = &self.targets[job.target_index];
        if let Some(slot) = connections.idle.borrow_mut().pop() {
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
            self.targets[target_index].idle.borrow_mut().push(slot.clone());
            slot.wakeup.notified().await;
            next = slot.job.take();
        }
    }

    /// The write of a read-modify-write. Its scheduled time is the end of the read.
    fn follow_up(&self, job: &ScheduledRequest, result: RequestResult) -> Option<ScheduledRequest> {
        let expected = match result.outcome {
            Outcome::Done if job.then_write => result.content?,
            Outcome::Absent if job.then_write => Content::Absent,
            _ => return None,
        };
        if expected != Content::Absent && result.tag.is_none() {
            return None;
        }
        Some(ScheduledRequest {
            due: result.answered,
            method: Method::ConditionalWrite,
            number: self.number(job.key),
            condition: Some((expected, result.tag)),
            then_write: false,
            ..*job
        })
    }

    /// Sends a request, reads the response, and counts and records the result.
    pub(crate) async fn perform(
        &self,
        client: &mut ClientConnection,
        job: &ScheduledRequest,
    ) -> RequestResult {
        let invoked = Cell::new(0);
        let sent = Cell::new(false);
        let time_left = (job.due + nanos(self.options.timeout)).saturating_sub(self.clock.now());
        let result = if time_left == 0 {
            Err(())
        } else {
            let exchange = self.exchange(client, job, &invoked, &sent);
            tokio::time::timeout(Duration::from_nanos(time_left), exchange).await.map_err(drop)
        };
        let answered = self.clock.now();
        let (outcome, reply) = match result {
            Ok(Ok(answered)) => answered,
            Ok(Err(fault)) => (outcome::of_fault(&fault), Reply::default()),
            Err(()) => (outcome::timeout(sent.get()), Reply::default()),
        };
        if reply.session.is_some() {
            client.token.clone_from(&reply.session);
        }
        if matches!(outcome, Outcome::Failed { .. })
            && !client.connection.as_ref().is_some_and(Connection::is_open)
        {
            client.connection = None;
        }
        self.stats.borrow_mut().count(job.phase, job.due, answered, job.method, &outcome);
        let content = self.record(client, job, invoked.get(), answered, &outcome, reply.staleness_ms);
        let tag = match &self.targets[job.target_index].target.redis {
            Some(_) if job.then_write && outcome == Outcome::Done => {
                client.connection.as_ref().map(|connection| connection.body().to_vec())
            }
            _ => reply.etag.map(String::into_bytes),
        };
        RequestResult { outcome, answered, content, tag }
    }

    async fn exchange(
        &self,
        client: &mut ClientConnection,
        job: &ScheduledRequest,
        invoked: &Cell<u64>,
        sent: &Cell<bool>,
    ) -> Result<(Outcome, Reply), ExchangeError> {
        let TargetConnections { address, target, .. } = &self.targets[job.target_index];
        let connection = match client.connection.take().filter(Connection::is_usable) {
            Some(connection) => client.connection.insert(connection),
            None => {
                let mut connection = Connection::connect(*address).await?;
                for (name, command) in target.redis.iter().flat_map(redis::greeting) {
                    let reply = connection.call(&command, &Cell::new(false)).await?;
                    if reply.is_error() {
                        let kind = format!("{name}: {}", redis::error_code(reply));
                        return Ok((Outcome::Failed { kind, unknown: false }, Reply::default()));
                    }
                }
                client.connection.insert(connection)
            }
        };
        client.request.clear();
        match target.redis {
            Some(_) => self.compose_command(job, &mut client.request),
            None => self.compose(job, target, client.token.as_deref(), &mut client.request),
        }
        if let Some(recorder) = self.recorder.borrow_mut().as_mut()
            && !job.is_initial_read()
        {
            match job.method {
                Method::Delete => recorder.invoke_delete(job.key),
                _ => recorder.invoke(job.key),
            }
        }
        invoked.set(self.clock.now());
        if target.redis.is_some() {
            let reply = connection.call(&client.request, sent).await?;
            return Ok((redis::outcome(job.method, reply), Reply::default()));
        }
        let reply = connection.exchange(&client.request, sent).await?;
        let outcome = match target.has_key() {
            true => outcome::of_reply(job.method, &reply, connection.body()),
            false => outcome::of_page(&reply, connection.body()),
        };
        Ok((outcome, reply))
    }

    fn compose_command(&self, job: &ScheduledRequest, out: &mut Vec<u8>) {
        if matches!(job.method, Method::Write | Method::ConditionalWrite) {
            self.values.write(job.key, job.number, out);
        }
        let expected = job.condition.as_ref().and_then(|(_, tag)| tag.as_deref());
        *out = redis::command(job.method, key_name(job.key).as_bytes(), out, expected);
    }

    fn compose(&self, job: &ScheduledRequest, target: &Target, token: Option<&str>, out: &mut Vec<u8>) {
        let verb = match job.method {
            Method::Read => "GET",
            Method::Write | Method::ConditionalWrite => "PUT",
            Method::Delete => "DELETE",
        };
        let path = target.path(&key_name(job.key));
        let host = &target.authority;
        let mut text = |text: &[&str]| text.iter().for_each(|part| out.extend_from_slice(part.as_bytes()));
        text(&[verb, " ", &path, " HTTP/1.1\r\nHost: ", host, "\r\nUser-Agent: ringway-load\r\n"]);
        if let Some(reads) = target.reads.filter(|_| job.method == Method::Read) {
            // Before and after the load, the audit needs the current content of a key.
            let reads = if job.is_load() { reads } else { Reads::Primary };
            text(&["Ringway-Reads: ", &reads.to_string(), "\r\n"]);
        }
        if target.keeps_sessions {
            text(&["Ringway-Session: ", token.unwrap_or("new"), "\r\n"]);
        }
        match &job.condition {
            Some((_, Some(etag))) => text(&["If-Match: ", &String::from_utf8_lossy(etag), "\r\n"]),
            Some((_, None)) => text(&["If-None-Match: *\r\n"]),
            None => {}
        }
        if verb == "PUT" {
            text(&["Content-Length: ", &self.options.value_bytes.to_string(), "\r\n\r\n"]);
            self.values.write(job.key, job.number, out);
        } else {
            text(&["\r\n"]);
        }
    }

    /// Records a request for the audit. Returns what a read saw.
    fn record(
        &self,
        client: &mut ClientConnection,
        job: &ScheduledRequest,
        invoked: u64,
        answered: u64,
        outcome: &Outcome,
        staleness_ms: Option<u64>,
    ) -> Option<Content> {
        let body = client.connection.as_ref().map_or(&[][..], Connection::body);
        let mut recorder = self.recorder.borrow_mut();
        let Some(recorder) = recorder.as_mut() else {
            // Without an audit, the exact content does not matter.
            return Some(Content::Value(0));
        };
        if invoked == 0 {
            return None;
        }
        let key = job.key;
        if job.is_initial_read() {
            match outcome {
                Outcome::Done => recorder.begin(key, &ReadResponse::Body(body)),
                Outcome::Absent => recorder.begin(key, &ReadResponse::Absent),
                _ => {}
            }
            return None;
        }
        let op = |action| Op { action, invoked, answered };
        let unanswered = |action| Op { action, invoked, answered: UNANSWERED };
        let write =
            Action::Write { value: job.number, expects: job.condition.as_ref().map(|(content, _)| *content) };
        let is_last = job.phase == Phase::FinalReads;
        let target = &self.targets[job.target_index].target;
        let mut content = None;
        let completed: &[Op] = match (job.method, outcome) {
            (Method::Read, Outcome::Done | Outcome::Absent) => {
                let response =
                    if *outcome == Outcome::Done { ReadResponse::Body(body) } else { ReadResponse::Absent };
                content = recorder.identify(key, &response, answered);
                match content {
                    Some(content) if job.is_load() && target.reads_any() => {
                        let session = target.keeps_sessions.then_some(&mut client.session);
                        let fresh_until =
                            staleness_ms.map(|ms| invoked.saturating_sub(ms.saturating_mul(1_000_000)));
                        recorder.any_read(session, key, op(Action::Read(content)), fresh_until);
                        &[]
                    }
                    Some(content) => &[op(Action::Read(content))],
                    None => &[],
                }
            }
            (Method::Read, _) => &[],
            (Method::Write | Method::ConditionalWrite, Outcome::Done | Outcome::Absent) => &[op(write)],
            (Method::Write | Method::ConditionalWrite, Outcome::Unmet) => match &job.condition {
                Some((expected, _)) => &[op(Action::Unmet(*expected)), op(Action::Refused(job.number))],
                None => &[op(Action::Refused(job.number))],
            },
            (Method::Write | Method::ConditionalWrite, Outcome::Failed { unknown: false, .. }) => {
                &[op(Action::Refused(job.number))]
            }
            (Method::Write | Method::ConditionalWrite, Outcome::Failed { unknown: true, .. }) => {
                &[unanswered(write)]
            }
            (Method::Delete, Outcome::Failed { unknown: false, .. }) => &[],
            (Method::Delete, Outcome::Failed { unknown: true, .. }) => &[unanswered(Action::Delete)],
            (Method::Delete, _) => &[op(Action::Delete)],
        };
        recorder.finish(key, completed, is_last);
        let wrote =
            matches!(job.method, Method::Write | Method::ConditionalWrite) && *outcome == Outcome::Done;
        if wrote && target.keeps_sessions {
            client.session.record(key, job.number, invoked);
        }
        content
    }

    /// A request outside the schedule, due immediately.
    pub(crate) fn job(
        &self,
        phase: Phase,
        target_index: usize,
        method: Method,
        key: u32,
    ) -> ScheduledRequest {
        let number = if method == Method::Write { self.number(key) } else { 0 };
        let due = self.clock.now();
        ScheduledRequest { due, phase, target_index, method, key, number, condition: None, then_write: false }
    }
}

pub(crate) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
