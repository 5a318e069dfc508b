//! The side towards clients: workers, which accept connections and serve them by the protocols of their listeners.
//!
//! A connection passes the modules in this order: `listen` opens the sockets, a `worker` accepts through an `acceptor`,
//! and `connection` reads the PROXY header and does the TLS handshake. Then the listener's [`Protocol`] serves the
//! connection until the client leaves or the worker drains. The [`intake`] limits how much new work a busy worker takes.
//!
//! A worker serves several listeners. They share its service and its counters. All workers share one limit of connections.

mod acceptor;
mod connection;
mod cpu_use;
mod drain;
pub mod handover;
pub mod intake;
pub mod linger;
mod listen;
mod places;
mod proxy_protocol;
mod stream;
pub mod tasks;
mod unix;
mod worker;

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use futures_util::FutureExt as _;
use ipnet::IpNet;
use thiserror::Error;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout_at};

use crate::counters::{ConnectionEnd, WorkerReservation};
use crate::tls::{Alpn, ClientAuthOptions, TlsCell, TlsError, TlsOptions};
use places::ClientPlaces;
use tasks::Tasks;
use worker::{ConnectionGuard, OpenListener, WorkerCommand, WorkerContext, WorkerExit};

pub use connection::{Accepted, Connection};
pub use cpu_use::CpuUse;
pub use drain::{DrainSignal, DrainWatch, SILENT_GRACE, silent_grace};
pub use listen::{BindError, check_addresses};
pub use proxy_protocol::{is_proxy_header, is_trusted};
pub use stream::{ClientStream, Transport};
pub use worker::{panic_text, runtime};

/// How long a worker may take to cut its connections off after the end of a drain.
const STOP_GRACE: Duration = Duration::from_secs(5);

/// A protocol that clients speak.
///
/// ```
/// use std::rc::Rc;
///
/// use ringway_net::counters::ConnectionEnd;
/// use ringway_net::edge::{Accepted, Protocol};
/// use ringway_net::tls::Alpn;
/// use tokio::io::AsyncWriteExt as _;
///
/// /// Sends a greeting and closes the connection.
/// struct Greeting;
///
/// impl Protocol for Greeting {
///     const ALPN: Alpn = &[];
///
///     async fn serve(self: Rc<Self>, connection: Accepted) -> ConnectionEnd {
///         let mut connection = match connection.open(|_| false).await {
///             Ok(connection) => connection,
///             Err(end) => return end,
///         };
///         match connection.stream.write_all(b"hello\n").await {
///             Ok(()) => ConnectionEnd::Finished,
///             Err(_) => ConnectionEnd::Broken,
///         }
///     }
/// }
/// ```
pub trait Protocol: 'static {
    /// The names of this protocol's versions in a TLS handshake, in order of preference.
    const ALPN: Alpn;

    /// Serves one connection until its end. Returns why it ended.
    ///
    /// The connection has a drain signal ([`Connection::drain`]): finish the request in progress and end. The future is
    /// dropped at the deadline of the drain.
    fn serve(self: Rc<Self>, connection: Accepted) -> impl Future<Output = ConnectionEnd> + 'static;
}

/// A worker's number. No two running workers with the same metrics have the same number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WorkerId(pub usize);

/// What a worker lends to its service and its protocols.
#[derive(Clone)]
pub struct WorkerHandle {
    /// The worker's number.
    pub id: WorkerId,
    /// The worker's tasks. A protocol may spawn further ones besides that of each connection.
    pub tasks: Tasks,
    /// Says whether the worker drains or will drain soon.
    pub drain: Rc<DrainSignal>,
}

/// The options of workers that do not depend on a listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WorkerOptions {
    /// The purpose of the listeners, as errors, logs and the names of threads have it.
    pub purpose: &'static str,
    /// Maximum number of open connections of all workers. Further connections are accepted and closed immediately.
    pub connections_max: usize,
}

/// Where a listener listens, and how its connections begin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenerOptions {
    /// The addresses to listen on. Port 0 takes a free port, the same for all workers.
    pub addresses: Vec<SocketAddr>,
    /// Certificates, when the listener speaks TLS.
    pub tls: Option<TlsOptions>,
    /// Address ranges of the load balancers in front. Their connections must begin with a PROXY header, and connections
    /// from all other addresses are refused. Empty: PROXY headers are not understood.
    pub proxy_protocol: Vec<IpNet>,
    /// Longest time from accept to the end of the PROXY header.
    pub proxy_header_timeout: Duration,
}

/// Serves a connection in a task of its own.
type ServeConnection = Rc<dyn Fn(Accepted, ConnectionGuard)>;
/// Makes a worker's protocol object for one listener.
type MakeProtocol<W> = dyn Fn(&WorkerHandle, &Rc<W>) -> ServeConnection + Send + Sync;

/// A listener with its protocol. `W` is the service that each worker makes once, for all of its listeners.
pub struct Listener<W> {
    options: ListenerOptions,
    alpn: Alpn,
    clients: Option<ClientAuthOptions>,
    protocol: Arc<MakeProtocol<W>>,
    plain_addresses: Vec<SocketAddr>,
    socket: Option<PathBuf>,
    name: String,
}

impl<W: 'static> Listener<W> {
    /// A listener whose connections `P` serves. Each worker calls `protocol` once, with its service.
    pub fn new<P: Protocol>(
        options: ListenerOptions,
        protocol: impl Fn(&WorkerHandle, &Rc<W>) -> P + Send + Sync + 'static,
    ) -> Self {
        let protocol = move |worker: &WorkerHandle, service: &Rc<W>| -> ServeConnection {
            let (tasks, protocol) = (worker.tasks.clone(), Rc::new(protocol(worker, service)));
            Rc::new(move |connection, guard| {
                tasks.spawn(Rc::clone(&protocol).serve(connection).map(|end| guard.end_with(end)));
            })
        };
        Self {
            options,
            alpn: P::ALPN,
            clients: None,
            protocol: Arc::new(protocol),
            plain_addresses: Vec::new(),
            socket: None,
            name: "data".to_owned(),
        }
    }

    /// Sets the name by which a successor finds the sockets of addresses with port 0.
    #[must_use]
    pub fn named(self, name: String) -> Self {
        Self { name, ..self }
    }

    /// Asks the clients of TLS for a certificate. The protocol must refuse a client with [`Connection::lacks_certificate`].
    #[must_use]
    pub fn verifying(self, clients: Option<ClientAuthOptions>) -> Self {
        Self { clients, ..self }
    }

    /// Adds addresses and a Unix socket that speak no TLS. Both ends of a connection to the socket are 127.0.0.1:0.
    #[must_use]
    pub fn also_without_tls(self, plain_addresses: Vec<SocketAddr>, socket: Option<PathBuf>) -> Self {
        Self { plain_addresses, socket, ..self }
    }
}

impl<W> fmt::Debug for Listener<W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Listener").field("options", &self.options).finish_non_exhaustive()
    }
}

/// Why workers did not start. No part of them is left running.
#[derive(Debug, Error)]
pub enum StartError {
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
        /// [`WorkerOptions::purpose`].
        purpose: &'static str,
        /// The operating system's error, or how the worker ended.
        cause: String,
    },
}

/// A worker thread ended without an order to stop.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("worker {worker} of the {purpose} listener died: {cause}")]
pub struct WorkerFailure {
    /// The worker's number.
    pub worker: usize,
    /// [`WorkerOptions::purpose`].
    pub purpose: &'static str,
    /// The text of the panic.
    pub cause: String,
}

/// The result of a shutdown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DrainOutcome {
    /// Connections that ended in order after the drain began.
    pub finished: usize,
    /// Connections cut off at the deadline of the drain.
    pub aborted: usize,
}

/// A listener that [`Workers`] have opened.
#[derive(Debug)]
pub struct RunningListener {
    /// The bound addresses, in the order of [`ListenerOptions::addresses`]. For port 0 they have the port that the
    /// kernel chose.
    pub addresses: Vec<SocketAddr>,
    /// The certificates that connections use, if the listener speaks TLS.
    pub tls: Option<TlsCell>,
}

/// Running workers and their listeners.
///
/// Dropping them stops the workers immediately and cuts their connections off. [`Workers::shutdown`] lets requests
/// finish.
#[derive(Debug)]
pub struct Workers {
    purpose: &'static str,
    listeners: Vec<RunningListener>,
    command: watch::Sender<WorkerCommand>,
    exits: mpsc::UnboundedReceiver<WorkerExit>,
    threads: Vec<JoinHandle<()>>,
    failure: watch::Receiver<Option<WorkerFailure>>,
}

impl Workers {
    /// Opens the listeners and starts a worker for each item of `workers`. The item has the worker's counters, and the
    /// function that makes the worker's service in its own thread.
    ///
    /// Blocks until every worker accepts connections (milliseconds).
    ///
    /// # Errors
    /// [`StartError`]. Nothing is left running.
    pub fn start<W, M>(
        options: WorkerOptions,
        listeners: Vec<Listener<W>>,
        workers: Vec<(WorkerReservation, M)>,
    ) -> Result<Self, StartError>
    where
        W: 'static,
        M: FnOnce(&WorkerHandle) -> W + Send + 'static,
    {
        let purpose = options.purpose;
        let (command, commands) = watch::channel(WorkerCommand::Serve);
        let (exit, exits) = mpsc::unbounded_channel();
        let (failure_sender, failure) = watch::channel(None);
        let failure_sender = Arc::new(failure_sender);
        let mut running =
            Self { purpose, listeners: Vec::new(), command, exits, threads: Vec::new(), failure };
        let mut listeners_of_workers: Vec<Vec<OpenListener<W>>> =
            workers.iter().map(|_| Vec::new()).collect();
        for Listener { options: listener, alpn, clients, protocol, plain_addresses, socket, name } in
            listeners
        {
            let tls = listener
                .tls
                .as_ref()
                .map(|tls| TlsCell::load_with(tls, clients.as_ref(), alpn))
                .transpose()?;
            let bound = listen::bind(&listener.addresses, workers.len(), purpose, Some(&name))?;
            let listener = Arc::new(listener);
            let plain =
                listen::bind(&plain_addresses, workers.len(), purpose, Some(&format!("{name} plain")))?;
            let socket_error = |error: std::io::Error| {
                let cause = format!(
                    "cannot listen on the Unix socket {}: {error}",
                    socket.clone().unwrap_or_default().display()
                );
                StartError::Worker { worker: 0, purpose, cause }
            };
            let unix = socket.as_deref().map(|path| handover::unix_listener(path, unix::listen));
            let unix = unix.transpose().map_err(socket_error)?;
            for ((open, sockets), plain_sockets) in
                listeners_of_workers.iter_mut().zip(bound.sockets).zip(plain.sockets)
            {
                let (options, protocol) = (Arc::clone(&listener), Arc::clone(&protocol));
                let unix = unix.as_ref().map(|unix| unix.try_clone()).transpose().map_err(socket_error)?;
                open.push(OpenListener { options, tls: tls.clone(), protocol, sockets, plain_sockets, unix });
            }
            running.listeners.push(RunningListener { addresses: bound.addresses, tls });
        }

        let (mut start_results, accepting) = (Vec::new(), watch::Sender::new(()));
        let places = Arc::<ClientPlaces>::default();
        for ((reservation, make), listeners) in workers.into_iter().zip(listeners_of_workers) {
            let worker = reservation.id().0;
            let context = WorkerContext {
                reservation,
                options,
                places: Arc::clone(&places),
                commands: commands.clone(),
                accepting: accepting.clone(),
                exit: exit.clone(),
                failure_sender: Arc::clone(&failure_sender),
            };
            let (thread, ready) = worker::spawn(context, listeners, make)?;
            running.threads.push(thread);
            start_results.push((worker, ready));
        }
        for (worker, ready) in start_results {
            let start_error = |cause| StartError::Worker { worker, purpose, cause };
            ready.recv().map_err(|_| start_error("it died at its start".to_owned()))?.map_err(start_error)?;
        }
        Ok(running)
    }

    /// The listeners, in the order in which [`Workers::start`] got them.
    #[must_use]
    pub fn listeners(&self) -> &[RunningListener] {
        &self.listeners
    }

    /// Becomes `Some` when a worker dies. The other workers continue; the process decides what to do about the failure.
    #[must_use]
    pub fn failure(&self) -> watch::Receiver<Option<WorkerFailure>> {
        self.failure.clone()
    }

    /// Tells the protocols that the process will stop soon ([`DrainSignal::is_announced`]). Connections are accepted as
    /// before.
    pub fn announce_stop(&self) {
        self.command.send_replace(WorkerCommand::AnnounceStop);
    }

    /// Stops accepting, lets requests in flight finish for at most `drain`, then cuts the remaining connections off.
    ///
    /// The listening sockets are closed first. A worker that does not react to the order to stop is abandoned, with an
    /// error in the log.
    pub async fn shutdown(self, drain: Duration) -> DrainOutcome {
        self.shutdown_or(drain, std::future::pending()).await
    }

    /// [`Self::shutdown`] that cuts the connections off earlier if `cut_off` completes.
    pub async fn shutdown_or(mut self, drain: Duration, cut_off: impl Future<Output = ()>) -> DrainOutcome {
        let deadline = Instant::now() + drain;
        let _ = self.command.send(WorkerCommand::Drain { deadline });
        let mut workers_are_stuck = std::pin::pin!(async {
            if timeout_at(deadline, cut_off).await.is_ok() {
                let _ = self.command.send(WorkerCommand::Stop);
            }
            tokio::time::sleep(STOP_GRACE).await;
        });
        let mut total = DrainOutcome::default();
        for exited in 0..self.threads.len() {
            let exit = tokio::select! {
                biased;
                exit = self.exits.recv() => exit,
                () = &mut workers_are_stuck => None,
            };
            let Some(exit) = exit else {
                tracing::error!(
                    purpose = self.purpose,
                    stuck = self.threads.len() - exited,
                    "workers did not stop in time"
                );
                self.threads.clear();
                break;
            };
            total.finished += exit.outcome.finished;
            total.aborted += exit.outcome.aborted;
        }
        let DrainOutcome { finished, aborted } = total;
        let addresses = self.listeners.iter().flat_map(|listener| &listener.addresses);
        let addr = addresses.map(SocketAddr::to_string).collect::<Vec<_>>().join(", ");
        tracing::info!(purpose = self.purpose, addr, finished, aborted, "listener closed");
        total
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        let _ = self.command.send(WorkerCommand::Stop);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests;
