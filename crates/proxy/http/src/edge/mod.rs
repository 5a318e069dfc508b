//! The edge: HTTP on the connections of clients, and its bounds.
//!
//! The workers of `ringway_net` accept the connections. `connection` tells HTTP/1.1 from HTTP/2, and serves requests
//! until the client leaves, a timeout of `timing` expires or the worker drains. `http1` and `http2` speak the two
//! versions, and `respond` handles one request of HTTP/2. Each request that the concurrency limit in `gate` admits
//! reaches the [`WorkerService`].

mod admission;
mod connection;
mod gate;
mod health;
mod http1;
mod http2;
mod memory;
mod options;
mod request;
mod respond;
mod timing;
mod tunnel;

use std::future::Future;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, Request, Response, StatusCode, header};
use ringway_net::edge::{StartError, WorkerHandle, Workers};
use ringway_reason::Reason;
use thiserror::Error;
use tokio::sync::watch;

use crate::body::Body;
use crate::counters::{EdgeCounters, EdgeMetrics};
use crate::problem::ProblemDocument;
use crate::tls::{TlsCell, TlsError};
use connection::{ConnectionContext, Http};
use gate::gate;

pub use crate::body::idle::BodyIdle;
pub use crate::http1::unparsed_head::InspectedHeaders;
pub use crate::tls::{CertificateFiles, TlsOptions};
pub use health::ReadinessCheck;
#[doc(hidden)]
pub use memory::{serve_in_memory, serve_worker_in_memory};
pub use options::{
    ADDRESSES_MAX, EdgeOptions, HEADER_BYTES_MAX_FLOOR, OptionError, STREAMS_MAX_CEILING, WORKERS_MAX,
};
pub use ringway_net::edge::{
    Accepted, BindError, CpuUse, DrainOutcome, Listener, ListenerOptions, Protocol, WorkerFailure, WorkerId,
    check_addresses, handover, panic_text, silent_grace,
};

/// The request handler. Each worker makes one in its own thread, so a service need be neither `Send` nor `Sync`.
pub trait WorkerService: Sized + 'static {
    /// Answers one request. The code that runs before the future is returned runs in the connection's task: a panic
    /// there ends the connection. A panic in the future ends an HTTP/1.1 connection too, but only the stream of an
    /// HTTP/2 request.
    ///
    /// The future is dropped before its end when an HTTP/2 client resets the stream or the connection breaks. An
    /// HTTP/1.1 client that only closes its sending side still gets its response, unless
    /// [`EdgeOptions::abort_on_close`] is set.
    fn call(
        self: Rc<Self>,
        request: Request<Body>,
        connection: ConnectionInfo,
    ) -> impl Future<Output = Response<Body>> + 'static;

    /// The header fields that the service inspects. The header map of a request may lack all other fields: they are
    /// in the body's `UnparsedHead`, which only the router reads. So every other service needs all fields in the map.
    fn wants(&self) -> InspectedHeaders {
        InspectedHeaders::ALL
    }

    /// Whether HTTP/2 clients may open WebSockets (RFC 8441). Only the router can do that. Such a request comes to
    /// [`WorkerService::call`] as the equivalent HTTP/1.1 request: a `GET` with `Connection: Upgrade` and
    /// `Upgrade: websocket`.
    ///
    /// *Invariant*: such a request gets the router's response or an error, because its client treats any successful
    /// response as an open WebSocket.
    fn opens_websockets(&self) -> bool {
        false
    }

    /// Whether unread request bodies must not stall the other streams of their HTTP/2 connection. A connection can then take
    /// 256 KiB for each stream. Asked once for each connection.
    fn isolates_streams(&self) -> bool {
        false
    }

    /// Whether a request is a part of work that another process has admitted. It then does not wait behind new work at a
    /// worker that lacks CPU time.
    fn continues_work(&self, request: &Request<Body>) -> bool {
        let _ = request;
        false
    }

    /// Whether the service can take requests. Health checks at [`EdgeOptions::health_path`] report it.
    fn is_ready(&self) -> bool {
        true
    }

    /// The response to a request beyond [`EdgeOptions::concurrency_max`]: 503, immediately.
    ///
    /// The edge counts the rejection under `edge_rejections_total`. A service that counts its own errors does so here.
    fn overloaded(&self, connection: ConnectionInfo) -> Response<Body> {
        let _ = connection;
        problem(Reason::Overloaded, None)
    }

    /// [`Self::overloaded`], for a service whose response depends on the request.
    fn overloaded_by(&self, request: &Request<Body>, connection: ConnectionInfo) -> Response<Body> {
        let _ = request;
        self.overloaded(connection)
    }

    /// The response to a request without the certificate that [`EdgeOptions::client_tls`] requires.
    fn unauthenticated(&self, request: &Request<Body>, connection: ConnectionInfo) -> Response<Body> {
        let _ = request;
        self.refused(Reason::CertificateRequired, "a proxy presents the one in `upstream.tls`", connection)
    }

    /// The response to a malformed HTTP/1.1 request, after which the connection closes, and to an HTTP/2 request
    /// whose head is malformed or too large. `detail` names the mistake. A service that counts its own errors does so
    /// here.
    fn refused(&self, reason: Reason, detail: &'static str, connection: ConnectionInfo) -> Response<Body> {
        let _ = connection;
        problem(reason, Some(detail))
    }
}

/// A problem document without `Proxy-Status`: the edge has no name of its own.
fn problem(reason: Reason, detail: Option<&str>) -> Response<Body> {
    let document = ProblemDocument::new(reason).with_text("detail", detail).finish();
    let mut response = Response::new(Body::from(document));
    *response.status_mut() =
        StatusCode::from_u16(reason.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
    if let Some(seconds) = reason.retry_after_seconds() {
        headers.insert(header::RETRY_AFTER, seconds.into());
    }
    response
}

/// The connection that a request came by.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(align(8))]
pub struct ConnectionInfo {
    /// The client's address. Where the listener requires a PROXY header, it is the address in the header, or that of
    /// the load balancer if the header has none.
    pub peer: SocketAddr,
    /// The address the client connected to.
    pub local: SocketAddr,
    /// Whether the connection is encrypted.
    pub tls: bool,
    /// Whether the connection speaks HTTP/2.
    pub http2: bool,
}

impl ConnectionInfo {
    /// For requests that do not come over a network, such as those of an embedded router.
    #[must_use]
    pub fn without_network() -> Self {
        let placeholder = SocketAddr::from(([127, 0, 0, 1], 0));
        Self { peer: placeholder, local: placeholder, tls: false, http2: false }
    }
}

/// Why a listener did not start. No part of it is left running.
#[derive(Debug, Error)]
pub enum EdgeError {
    /// An option is out of range.
    #[error(transparent)]
    Option(#[from] OptionError),
    /// The address cannot be listened on.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// A certificate or key cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The operating system gave no thread or no event queue.
    #[error("cannot start worker {worker} of the {purpose} listener: {cause}")]
    Worker {
        /// The worker's number.
        worker: usize,
        /// [`EdgeOptions::purpose`].
        purpose: &'static str,
        /// The operating system's error, or how the worker ended.
        cause: String,
    },
}

impl From<StartError> for EdgeError {
    fn from(error: StartError) -> Self {
        match error {
            StartError::Bind(error) => Self::Bind(error),
            StartError::Tls(error) => Self::Tls(error),
            StartError::Worker { worker, purpose, cause } => Self::Worker { worker, purpose, cause },
        }
    }
}

/// What the listeners of a worker share.
#[derive(Debug)]
pub struct EdgeWorker<S> {
    /// The request handler.
    pub service: Rc<S>,
    /// The worker's counters.
    pub counters: Arc<EdgeCounters>,
}

/// A running listener.
///
/// Dropping the listener stops the workers immediately and cuts their connections off. [`Edge::shutdown`] lets requests
/// finish.
#[derive(Debug)]
pub struct Edge {
    workers: Workers,
}

impl Edge {
    /// Opens the listener and starts its workers. Each worker makes its service with `make`, in its own thread.
    ///
    /// Blocks until every worker accepts connections (milliseconds).
    ///
    /// # Errors
    /// [`EdgeError`]. No part of the listener is left running.
    pub fn start<S, M>(options: EdgeOptions, metrics: &impl EdgeMetrics, make: M) -> Result<Self, EdgeError>
    where
        S: WorkerService,
        M: Fn(WorkerId) -> S + Send + Sync + Clone + 'static,
    {
        Self::start_with(options, metrics, make, Vec::new())
    }

    /// Like [`Edge::start`], with further listeners, which may speak other protocols. They share the workers, the
    /// services, the counters and [`EdgeOptions::connections_max`] with this listener.
    ///
    /// # Errors
    /// [`EdgeError`]. Nothing is left running.
    pub fn start_with<S, M>(
        options: EdgeOptions,
        metrics: &impl EdgeMetrics,
        make: M,
        others: Vec<Listener<EdgeWorker<S>>>,
    ) -> Result<Self, EdgeError>
    where
        S: WorkerService,
        M: Fn(WorkerId) -> S + Send + Sync + Clone + 'static,
    {
        options.validate()?;
        let (worker_options, listener_options) = (options.of_workers(), options.of_listener());
        let workers = (0..options.worker_count()).map(|_| {
            let ((reservation, counters), make) = (metrics.reserve_worker(), make.clone());
            let make =
                move |worker: &WorkerHandle| EdgeWorker { service: Rc::new(make(worker.id)), counters };
            (reservation, make)
        });
        let workers = workers.collect();
        let (plain, socket) = (options.listen_plain.clone(), options.listen_socket.clone());
        let clients = options.client_tls.clone();
        let options = Arc::new(options);
        let listener = Listener::new(listener_options, move |handle, worker: &Rc<EdgeWorker<S>>| {
            let (options, counters) = (Arc::clone(&options), Arc::clone(&worker.counters));
            let (service, gate) =
                (&worker.service, gate(Rc::clone(&worker.service), options.concurrency_max));
            Http::new(ConnectionContext::new(options, counters, handle, Rc::clone(service)), gate)
        });
        let listeners = std::iter::once(listener.also_without_tls(plain, socket)).chain(others);
        let listeners = listeners.map(|listener| listener.verifying(clients.clone())).collect();
        Ok(Self { workers: Workers::start(worker_options, listeners, workers)? })
    }

    /// The bound address: the first one, if there are several. For port 0 it has the port that the kernel chose.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        self.addrs()[0]
    }

    /// All bound addresses: [`EdgeOptions::listen`], then [`EdgeOptions::listen_also`].
    #[must_use]
    pub fn addrs(&self) -> &[SocketAddr] {
        &self.workers.listeners()[0].addresses
    }

    /// The workers, with all of their listeners. The HTTP listener is the first one.
    #[must_use]
    pub fn workers(&self) -> &Workers {
        &self.workers
    }

    /// Becomes `Some` when a worker dies. The other workers continue; the process decides what to do about the failure.
    #[must_use]
    pub fn failure(&self) -> watch::Receiver<Option<WorkerFailure>> {
        self.workers.failure()
    }

    /// The certificates that connections use, if the listener speaks TLS.
    #[must_use]
    pub fn tls(&self) -> Option<&TlsCell> {
        self.workers.listeners()[0].tls.as_ref()
    }

    /// Reads certificates and keys again. Connections accepted from then on use them.
    ///
    /// # Errors
    /// [`TlsError`]; the current certificates stay in use.
    pub fn reload_tls(&self, options: &TlsOptions) -> Result<(), TlsError> {
        self.tls().ok_or(TlsError::NotTls)?;
        self.tls_of_listeners().try_for_each(|tls| tls.reload(options))
    }

    /// The certificates of each listener that speaks TLS. All listeners use the same files.
    pub fn tls_of_listeners(&self) -> impl Iterator<Item = &TlsCell> {
        self.workers.listeners().iter().filter_map(|listener| listener.tls.as_ref())
    }

    /// Makes health checks at [`EdgeOptions::health_path`] fail, so that load balancers send new requests elsewhere
    /// before [`Edge::shutdown`]. Until then, requests are served as before, and each HTTP/1.1 connection closes after
    /// its next response.
    pub fn announce_stop(&self) {
        self.workers.announce_stop();
    }

    /// Stops accepting, lets requests in flight finish for at most `drain`, then cuts the remaining connections off.
    ///
    /// The listening sockets are closed first. HTTP/1.1 connections finish their request and send `Connection: close`.
    /// HTTP/2 connections send a GOAWAY and finish their streams. A worker that does not react to the order to stop is
    /// abandoned, with an error in the log.
    pub async fn shutdown(self, drain: Duration) -> DrainOutcome {
        self.workers.shutdown(drain).await
    }

    /// [`Self::shutdown`] that cuts the connections off earlier if `cut_off` completes.
    pub async fn shutdown_or(self, drain: Duration, cut_off: impl Future<Output = ()>) -> DrainOutcome {
        self.workers.shutdown_or(drain, cut_off).await
    }
}

#[cfg(test)]
mod tests;
