//! The output of a run: its events, and the same events sorted by request, socket and hold.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use ringway_control::backends::BackendEvent;
use ringway_proxy::Reason;

use crate::faults::{Change, Fault, Listing};
use crate::plan::{BackendId, Key, Millis, Operation, Plan, Request, RequestId, SMALL_BYTES, WorkerId};
use crate::processes::Input;

/// A time after the end of every run.
pub(crate) const NEVER: Millis = 1 << 40;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Event {
    // At a client.
    Began { id: RequestId, session: Option<BackendId> },
    Reconnected { id: RequestId },
    UsesPort { id: RequestId, port: u16 },
    Responded { id: RequestId, head: Head },
    Ended { id: RequestId, outcome: Outcome },
    // In a proxy's debug log. No invariant reads these lines.
    Logged(String),
    // At a proxy's sockets.
    CloseArrived { port: u16 },
    Dialed(Link),
    Connected(Link),
    Dropped(Link),
    Sent { id: RequestId, link: Link, queued_at: Millis },
    Retransmitted { id: RequestId, link: Link },
    // At a backend.
    Received { id: RequestId, backend: BackendId, is_intact: bool },
    Applied { id: RequestId, backend: BackendId, has_effect: bool },
    NodeResponded { id: RequestId, backend: BackendId, status: u16 },
    FaultBegan(Fault),
    FaultEnded { backend: BackendId },
    // At a proxy with a control plane.
    AtProxy { proxy: usize, input: Input },
    InControlPlane { proxy: usize, event: BackendEvent },
    // At the operator.
    Changed(Change),
    MapArrived { proxy: usize, key: Key, epoch: u64 },
    Quiet { key: Key },
    Released { key: Key, is_at_spare: bool },
    Calm,
}

/// A socket from a worker to a backend.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Link {
    pub(crate) worker: WorkerId,
    pub(crate) backend: BackendId,
    pub(crate) port: u16,
}

/// The head of a response, by its author.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Head {
    Backend { backend: BackendId, status: u16, made_for: RequestId, value: Option<RequestId> },
    Proxy(Reason),
}

/// How a request has ended for its client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Outcome {
    Complete,
    Broken(String),
    /// The response looks complete, but has other bytes than its backend has sent.
    Corrupt,
    Left,
    Hung,
}

pub(crate) struct History {
    pub(crate) plan: Plan,
    pub(crate) events: Vec<(Millis, Event)>,
    pub(crate) socket_digest: u64,
    pub(crate) metrics: BTreeMap<String, f64>,
    pub(crate) panics: Vec<String>,
    pub(crate) records: Vec<Record>,
    /// By port.
    pub(crate) sockets: BTreeMap<u16, SocketLife>,
    pub(crate) holds: Vec<Hold>,
    pub(crate) changes: Vec<(Millis, Change)>,
    /// An upper bound of the time that a request spends on healthy links. Zero if links have no delay.
    pub(crate) slack: Millis,
}

/// The life of one request.
#[derive(Debug)]
pub(crate) struct Record {
    pub(crate) id: RequestId,
    pub(crate) request: Request,
    /// The backend of the client's sticky cookie.
    pub(crate) session: Option<BackendId>,
    pub(crate) began: Millis,
    pub(crate) sends: Vec<Sending>,
    pub(crate) applied: Vec<Millis>,
    /// A `DELETE` of an absent value has no effect.
    pub(crate) has_effect: bool,
    /// When the FIN or the reset of an HTTP/1.1 client reached the proxy.
    pub(crate) close_arrived: Millis,
    pub(crate) responded: Millis,
    pub(crate) head: Option<Head>,
    pub(crate) ended: Millis,
    pub(crate) outcome: Outcome,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Sending {
    pub(crate) at: Millis,
    /// Earlier than `at` if the socket was full.
    pub(crate) queued_at: Millis,
    pub(crate) link: Link,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct SocketLife {
    pub(crate) link: Link,
    pub(crate) dialed: Millis,
    pub(crate) connected: Millis,
    pub(crate) dropped: Millis,
}

/// The time in which a move has held a key's row.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Hold {
    pub(crate) key: Key,
    pub(crate) began: Millis,
    pub(crate) ended: Millis,
    pub(crate) ends_at_spare: bool,
}

impl History {
    pub(crate) fn new(
        plan: Plan,
        events: Vec<(Millis, Event)>,
        socket_digest: u64,
        metrics: BTreeMap<String, f64>,
        panics: Vec<String>,
    ) -> Self {
        let mut records: Vec<_> = plan.requests.iter().copied().enumerate().map(Record::new).collect();
        let (mut sockets, mut holds, mut changes) = (BTreeMap::new(), Vec::new(), Vec::new());
        let mut last_user_of_port = BTreeMap::new();
        for &(at, ref event) in &events {
            match *event {
                Event::Began { id, session } => (records[id].began, records[id].session) = (at, session),
                Event::Reconnected { id } => {
                    (records[id].began, records[id].close_arrived) = (at, NEVER);
                    last_user_of_port.retain(|_, user| *user != id);
                }
                Event::UsesPort { id, port } => drop(last_user_of_port.insert(port, id)),
                Event::CloseArrived { port } => {
                    if let Some(id) = last_user_of_port.remove(&port) {
                        records[id].close_arrived = at;
                    }
                }
                Event::Responded { id, head } => (records[id].responded, records[id].head) = (at, Some(head)),
                Event::Ended { id, ref outcome } => {
                    (records[id].ended, records[id].outcome) = (at, outcome.clone())
                }
                Event::Sent { id, link, queued_at } => {
                    records[id].sends.push(Sending { at, queued_at, link })
                }
                Event::Applied { id, has_effect, .. } => {
                    records[id].applied.push(at);
                    records[id].has_effect |= has_effect;
                }
                Event::Dialed(link) => {
                    sockets
                        .insert(link.port, SocketLife { link, dialed: at, connected: NEVER, dropped: NEVER });
                }
                Event::Connected(link) => sockets.get_mut(&link.port).unwrap().connected = at,
                Event::Dropped(link) => sockets.get_mut(&link.port).unwrap().dropped = at,
                Event::Changed(change) => changes.push((at, change)),
                Event::Released { key, is_at_spare } => {
                    holds.push(Hold {
                        key,
                        began: changes.last().unwrap().0,
                        ended: at,
                        ends_at_spare: is_at_spare,
                    });
                }
                _ => {}
            }
        }
        let slack = slack(&plan);
        Self { plan, events, socket_digest, metrics, panics, records, sockets, holds, changes, slack }
    }

    /// The list after all changes before `at`.
    pub(crate) fn list_before(&self, at: Millis) -> Vec<Listing> {
        let mut list = vec![Listing::Active; self.plan.setup.backends + 1];
        for (_, change) in self.changes.iter().filter(|(changed, _)| *changed < at) {
            if let Change::List(backend, listing) = *change {
                list[backend] = listing;
            }
        }
        list
    }

    /// The times at which the list has changed.
    pub(crate) fn list_changes(&self) -> impl Iterator<Item = Millis> {
        self.changes.iter().filter(|(_, change)| matches!(change, Change::List(..))).map(|(at, _)| *at)
    }

    /// The faults that can have an effect between these times.
    pub(crate) fn faults_between(&self, start: Millis, end: Millis) -> impl Iterator<Item = &Fault> {
        self.plan
            .faults
            .iter()
            .filter(move |fault| fault.at <= end && start <= fault.forgotten_at() + self.slack)
    }

    /// The holds of the request's key during the request.
    pub(crate) fn holds_of(&self, record: &Record) -> impl Iterator<Item = &Hold> {
        let end = record.sends.iter().map(|send| send.at).fold(record.ended, Millis::max);
        self.holds.iter().filter(move |hold| {
            hold.key == record.request.key && hold.began <= end && record.began <= hold.ended
        })
    }

    pub(crate) fn held_time(&self, record: &Record) -> Millis {
        self.holds_of(record).map(|hold| hold.ended - hold.began.max(record.began)).sum()
    }

    /// The time that the proxy gives the request. A gRPC stream has no limit.
    pub(crate) fn time_limit(&self, request: &Request) -> Millis {
        match request.operation {
            Operation::Call { deadline } => deadline,
            _ if request.is_grpc(&self.plan.setup) => NEVER,
            _ => self.plan.setup.total_timeout,
        }
    }

    pub(crate) fn debug_lines(&self) -> impl Iterator<Item = &str> {
        self.events.iter().filter_map(|(_, event)| match event {
            Event::Logged(line) => Some(line.as_str()),
            _ => None,
        })
    }

    /// These events, one on each line.
    pub(crate) fn show(&self, positions: Range<usize>) -> String {
        let line = |(at, event): &(Millis, Event)| match event {
            Event::Began { id, .. } => format!("{at:>7} {event:?}: {}\n", self.plan.requests[*id]),
            _ => format!("{at:>7} {event:?}\n"),
        };
        self.events.iter().take(positions.end).skip(positions.start).map(line).collect()
    }
}

/// A request needs a few round trips for connects and handshakes, and one for each buffer of data. On a shared connection
/// it can wait behind all other bodies.
fn slack(plan: &Plan) -> Millis {
    let large_bytes: usize = plan.requests.iter().map(|request| request.bytes - SMALL_BYTES).sum();
    let round_trips = 8 + 2 * large_bytes.div_ceil(plan.setup.buffer_bytes.min(8 << 10));
    2 * plan.setup.delay_max * round_trips as u64
}

impl Record {
    fn new((id, request): (RequestId, Request)) -> Self {
        Self {
            id,
            request,
            session: None,
            began: NEVER,
            sends: Vec::new(),
            applied: Vec::new(),
            has_effect: false,
            close_arrived: NEVER,
            responded: NEVER,
            head: None,
            ended: NEVER,
            outcome: Outcome::Hung,
        }
    }

    /// The backend that has begun a successful response.
    pub(crate) fn served_by(&self) -> Option<BackendId> {
        match self.head {
            Some(head @ Head::Backend { backend, .. }) if head.is_success() => Some(backend),
            _ => None,
        }
    }

    pub(crate) fn has_succeeded(&self) -> bool {
        self.served_by().is_some() && self.outcome == Outcome::Complete
    }
}

impl Head {
    /// A backend's 404 is a success, too.
    pub(crate) fn is_success(self) -> bool {
        matches!(self, Self::Backend { status: ..400 | 404, .. })
    }
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "worker {}:{} to backend {}", self.worker, self.port, self.backend)
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { operation, key, protocol, worker, bytes, upload_pause, work, conduct, .. } = self;
        write!(f, "{operation:?} key {key}, {protocol:?} to worker {worker}, {bytes} bytes, ")?;
        write!(f, "pause {upload_pause}, work {work}, {conduct:?}")
    }
}
