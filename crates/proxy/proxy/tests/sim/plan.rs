//! The input of a run: the settings, the requests, the faults and the operator's changes.

use std::net::{IpAddr, SocketAddr};

use http::Method;
use ringway_proxy::QueueOptions;

use crate::faults::{Change, Fault, Listing};
use crate::layer::Layer;
use crate::processes::ProcessPlan;

/// Milliseconds, as a duration or since the start of the run.
pub(crate) type Millis = u64;
/// A position in [`Plan::requests`]. It is also the value that a `PUT` writes.
pub(crate) type RequestId = usize;
/// The backends of the main pool come first. The last backend is the spare pool.
pub(crate) type BackendId = usize;
/// The workers of all proxies are numbered in a row.
pub(crate) type WorkerId = usize;
/// Each key has a partition of its own. With sticky cookies, a key stands for a user.
pub(crate) type Key = usize;

pub(crate) const KEYS: usize = 4;
pub(crate) const CONNECT_TIMEOUT: Millis = 1_000;
/// After this time a packet counts as lost: a dial opens a further socket, and a request has waited.
pub(crate) const LOSS_DELAY: Millis = 250;
pub(crate) const HOLD_TIME: Millis = 3_000;
/// The default of `hold.time`. A detour needs more than [`HOLD_TIME`].
pub(crate) const STORE_HOLD_TIME: Millis = 10_000;
pub(crate) const EJECTION_MAX: Millis = 4_000;
pub(crate) const REPLAY_BYTES: usize = 8 << 10;
/// A body of this size fits into every socket buffer.
pub(crate) const SMALL_BYTES: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct Plan {
    pub(crate) setup: Setup,
    pub(crate) requests: Vec<Request>,
    /// The faults of one backend are in order, and do not overlap.
    pub(crate) faults: Vec<Fault>,
    pub(crate) changes: Vec<(Millis, Change)>,
    /// Takes the place of `changes` with [`Routing::Owner`].
    pub(crate) processes: Option<ProcessPlan>,
}

/// The network, the backends and the proxies' options.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Setup {
    pub(crate) seed: u64,
    pub(crate) delay_max: Millis,
    pub(crate) buffer_bytes: usize,
    pub(crate) proxies: usize,
    pub(crate) workers_per_proxy: usize,
    /// Number of backends in the main pool.
    pub(crate) backends: usize,
    pub(crate) replicas: usize,
    pub(crate) backend_protocol: Protocol,
    /// Backends of HTTP/1.1 also speak HTTP/2, and the map says so, as for storage nodes and companions.
    pub(crate) multiplexes: bool,
    pub(crate) routing: Routing,
    /// A JSON body has the request's key, and the path names another one.
    pub(crate) has_keys_in_bodies: bool,
    /// Each request occupies a storage node for this time.
    pub(crate) service_time: Millis,
    pub(crate) has_backup: bool,
    pub(crate) slow_start: Millis,
    pub(crate) queue: Option<QueueOptions>,
    pub(crate) spreads: bool,
    pub(crate) keeps_streams: bool,
    pub(crate) retries_on_503: bool,
    pub(crate) aborts_on_close: bool,
    pub(crate) body_max: Option<usize>,
    pub(crate) retries: usize,
    pub(crate) total_timeout: Millis,
    pub(crate) head_timeout: Millis,
    pub(crate) client_idle_timeout: Millis,
    /// `timeouts.idle` of the route.
    pub(crate) route_idle_timeout: Option<Millis>,
    pub(crate) connections_max: usize,
    pub(crate) held_requests_max: usize,
    pub(crate) layer: Option<Layer>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Http1,
    Http2,
}

/// How the route finds a request's backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Routing {
    Key,
    /// A table names the main pool or the spare pool. The backends of a pool share their values.
    Table,
    Busy,
    Sticky,
    Keyless,
    /// The backends are storage nodes with `claimed` ownership.
    Store,
    /// Each backend has the only copy of its values, and each proxy has a control plane.
    Owner,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Request {
    /// A request of the calm phase counts this time from the start of that phase.
    pub(crate) at: Millis,
    pub(crate) is_calm: bool,
    pub(crate) worker: WorkerId,
    pub(crate) protocol: Protocol,
    pub(crate) operation: Operation,
    pub(crate) key: Key,
    /// The size of the request's body if it has one, and of the response's body.
    pub(crate) bytes: usize,
    /// With a pause, the body has no length and comes in two halves.
    pub(crate) upload_pause: Millis,
    /// The time that a healthy backend needs before it applies the request.
    pub(crate) work: Millis,
    pub(crate) conduct: Conduct,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    Get,
    /// A read with `Ringway-Reads: any`.
    GetAny,
    Put,
    Delete,
    Post,
    /// A unary gRPC call that is not idempotent.
    Call {
        deadline: Millis,
    },
    /// A WebSocket, or a gRPC stream if the backends speak HTTP/2. It makes its key a room.
    Stream {
        length: Millis,
    },
    /// A `GET` whose response is an event stream. It makes its key a room, too.
    Events {
        length: Millis,
        /// The request has `Accept: text/event-stream`.
        is_announced: bool,
    },
}

/// What a client does after it has begun its request. An HTTP/2 client leaves by resetting its stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Conduct {
    Waits,
    /// Closes its sending side behind the request, like `nc -N`.
    HalfCloses,
    ClosesAfter(Millis),
    ResetsAfter(Millis),
    /// Reads the head of the response, and the body only after this time.
    StopsReading(Millis),
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            seed: 0,
            delay_max: 0,
            buffer_bytes: 64 << 10,
            proxies: 1,
            workers_per_proxy: 1,
            backends: 2,
            replicas: 2,
            backend_protocol: Protocol::Http1,
            multiplexes: false,
            routing: Routing::Key,
            has_keys_in_bodies: false,
            service_time: 0,
            has_backup: false,
            slow_start: 0,
            queue: None,
            spreads: false,
            keeps_streams: false,
            retries_on_503: false,
            aborts_on_close: false,
            body_max: None,
            retries: 1,
            total_timeout: 15_000,
            head_timeout: 15_000,
            client_idle_timeout: 75_000,
            route_idle_timeout: None,
            connections_max: 1_024,
            held_requests_max: 10_000,
            layer: None,
        }
    }
}

impl Setup {
    /// Three storage nodes behind a proxy with the default timeouts.
    pub(crate) fn store() -> Self {
        Self { routing: Routing::Store, backends: 3, replicas: 3, ..Self::default() }
    }

    pub(crate) fn workers(&self) -> usize {
        self.proxies * self.workers_per_proxy
    }

    pub(crate) fn proxy_of(&self, worker: WorkerId) -> usize {
        worker / self.workers_per_proxy
    }

    /// The backup, or the pool to which a table moves keys.
    pub(crate) fn spare(&self) -> BackendId {
        self.backends
    }

    /// The owners of a key in the main pool. Key 0 begins at backend 0, key 1 at backend 1, and so on.
    pub(crate) fn owners(&self, key: Key, list: &[Listing]) -> Vec<BackendId> {
        let ring = (0..self.backends).map(|step| (key + step) % self.backends);
        ring.filter(|backend| list[*backend].has_keys()).take(self.replicas).collect()
    }
}

impl Request {
    /// A small request for key 0 from a patient client.
    pub(crate) fn new(at: Millis, operation: Operation) -> Self {
        Self {
            at,
            is_calm: false,
            worker: 0,
            protocol: if matches!(operation, Operation::Call { .. }) {
                Protocol::Http2
            } else {
                Protocol::Http1
            },
            operation,
            key: 0,
            bytes: SMALL_BYTES,
            upload_pause: 0,
            work: 0,
            conduct: Conduct::Waits,
        }
    }

    pub(crate) fn method(&self, setup: &Setup) -> Method {
        match self.operation {
            Operation::Put => Method::PUT,
            Operation::Delete => Method::DELETE,
            Operation::Post => Method::POST,
            _ if self.is_grpc(setup) => Method::POST,
            _ => Method::GET,
        }
    }

    pub(crate) fn is_grpc(&self, setup: &Setup) -> bool {
        matches!(self.operation, Operation::Call { .. })
            || (self.is_duplex() && setup.backend_protocol == Protocol::Http2)
    }

    pub(crate) fn has_key_in_body(&self, setup: &Setup) -> bool {
        setup.has_keys_in_bodies && matches!(self.operation, Operation::Put | Operation::Post)
    }

    /// Whether the proxy takes the request for an ordinary read until it has the response.
    pub(crate) fn looks_like_get(&self) -> bool {
        matches!(self.operation, Operation::Get | Operation::Events { is_announced: false, .. })
    }

    pub(crate) fn is_stream(&self) -> bool {
        matches!(self.operation, Operation::Stream { .. } | Operation::Events { .. })
    }

    pub(crate) fn is_duplex(&self) -> bool {
        matches!(self.operation, Operation::Stream { .. })
    }

    pub(crate) fn is_write(&self) -> bool {
        self.has_body() || self.operation == Operation::Delete
    }

    pub(crate) fn has_body(&self) -> bool {
        matches!(self.operation, Operation::Put | Operation::Post | Operation::Call { .. })
    }
}

pub(crate) fn backend_name(backend: BackendId) -> String {
    format!("backend-{backend}")
}

/// Each worker has a host of its own, so that a connection shows which worker has opened it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Host {
    Clients,
    Worker(WorkerId),
    Backend(BackendId),
}

impl Host {
    pub(crate) fn of(address: SocketAddr) -> Self {
        let IpAddr::V4(ip) = address.ip() else { return Self::Clients };
        match ip.octets() {
            [127, 0, 1, worker] => Self::Worker(worker.into()),
            [127, 0, 2, backend] => Self::Backend(backend.into()),
            _ => Self::Clients,
        }
    }

    pub(crate) fn ip(self) -> IpAddr {
        IpAddr::from(match self {
            Self::Clients => [127, 0, 0, 1],
            Self::Worker(worker) => [127, 0, 1, worker as u8],
            Self::Backend(backend) => [127, 0, 2, backend as u8],
        })
    }

    /// The address at which the host serves this protocol.
    pub(crate) fn address(self, protocol: Protocol) -> SocketAddr {
        SocketAddr::new(self.ip(), 60_001 + protocol as u16)
    }
}
