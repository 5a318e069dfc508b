//! One worker: a thread with its runtime, its listening sockets, its service, and the connections that it accepted.

use std::any::Any;
use std::cell::Cell;
use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::{Arc, mpsc as blocking};
use std::thread;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::runtime::{LocalOptions, LocalRuntime};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

use super::acceptor::{Acceptors, ListeningSocket};
use super::connection::{Accepted, ListenerContext};
use super::drain::DrainSignal;
use super::places::ClientPlaces;
use super::tasks::Tasks;
use super::{
    DrainOutcome, ListenerOptions, MakeProtocol, ServeConnection, StartError, WorkerFailure, WorkerHandle,
    WorkerOptions,
};
use crate::counters::{self, ConnectionEnd, EdgeRejection, WorkerCounters, WorkerReservation};
use crate::descriptors::DescriptorLimits;
use crate::socket::has_peer_closed;
use crate::tls::TlsCell;

/// Number of tasks that the runtime polls before it checks for I/O events. The number is low because one of these tasks
/// runs the tasks of all connections ([`super::tasks`]), which is much work per poll.
const POLLS_PER_EVENT_CHECK: u32 = 4;
/// At the start of a drain, a worker waits at most this long for the others to close their listening sockets.
pub(super) const CLOSING_TIME_MAX: Duration = Duration::from_secs(1);

/// An order to the workers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WorkerCommand {
    /// Keep accepting and serving.
    Serve,
    /// Keep accepting and serving, but tell the protocols that the process will stop soon.
    AnnounceStop,
    /// Close the listening sockets and finish the requests in flight until the deadline.
    Drain { deadline: Instant },
    /// Cut all connections off.
    Stop,
}

/// A worker's final report.
#[derive(Debug)]
pub(super) struct WorkerExit {
    pub(super) outcome: DrainOutcome,
}

/// The arguments of a worker thread.
#[derive(Debug)]
pub(super) struct WorkerContext {
    pub(super) reservation: WorkerReservation,
    pub(super) options: WorkerOptions,
    pub(super) places: Arc<ClientPlaces>,
    pub(super) commands: watch::Receiver<WorkerCommand>,
    /// Each worker holds a receiver while it accepts connections.
    pub(super) accepting: watch::Sender<()>,
    pub(super) exit: mpsc::UnboundedSender<WorkerExit>,
    pub(super) failure_sender: Arc<watch::Sender<Option<WorkerFailure>>>,
}

/// A worker's part of a listener.
pub(super) struct OpenListener<W> {
    pub(super) options: Arc<ListenerOptions>,
    pub(super) tls: Option<TlsCell>,
    pub(super) protocol: Arc<MakeProtocol<W>>,
    /// At least one for each address, non-blocking.
    pub(super) sockets: Vec<std::net::TcpListener>,
    /// These speak no TLS.
    pub(super) plain_sockets: Vec<std::net::TcpListener>,
    pub(super) unix: Option<std::os::unix::net::UnixListener>,
}

/// Receives one message: the worker accepts connections, or why it does not.
type StartupReceiver = blocking::Receiver<Result<(), String>>;

/// Starts a worker's thread.
pub(super) fn spawn<W, M>(
    context: WorkerContext,
    listeners: Vec<OpenListener<W>>,
    make: M,
) -> Result<(thread::JoinHandle<()>, StartupReceiver), StartError>
where
    W: 'static,
    M: FnOnce(&WorkerHandle) -> W + Send + 'static,
{
    let (ready, startup) = blocking::sync_channel(1);
    let worker = context.reservation.id().0;
    let purpose = context.options.purpose;
    let name = format!("{purpose}-{worker}");
    let body = move || {
        let result = catch_unwind(AssertUnwindSafe(|| run(&context, listeners, make, &ready)));
        let outcome = match result {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(error)) => {
                let _ = ready.send(Err(error.to_string()));
                DrainOutcome::default()
            }
            Err(panic) => {
                report_death(&context, panic_text(&*panic));
                DrainOutcome::default()
            }
        };
        let WorkerContext { reservation, exit, .. } = context;
        // Before the report, so that new workers may have the counters after it.
        drop(reservation);
        let _ = exit.send(WorkerExit { outcome });
    };
    let thread = thread::Builder::new().name(name).spawn(body);
    thread.map(|thread| (thread, startup)).map_err(|error| StartError::Worker {
        worker,
        purpose,
        cause: error.to_string(),
    })
}

fn report_death(context: &WorkerContext, cause: String) {
    let worker = context.reservation.id().0;
    let failure = WorkerFailure { worker, purpose: context.options.purpose, cause };
    // Reported before the log line, because the logger of an embedding program may panic when it cannot write.
    context.failure_sender.send_replace(Some(failure.clone()));
    tracing::error!(worker = failure.worker, purpose = failure.purpose, cause = failure.cause, "worker died");
}

/// A worker's whole life. Nothing of it leaves this thread.
fn run<W: 'static>(
    context: &WorkerContext,
    listeners: Vec<OpenListener<W>>,
    make: impl FnOnce(&WorkerHandle) -> W,
    ready: &blocking::SyncSender<Result<(), String>>,
) -> io::Result<DrainOutcome> {
    let runtime = runtime()?;
    let counters = context.reservation.counters();
    let _running = RunningWorkerGuard::new(counters);
    runtime.block_on(async {
        let tasks = Tasks::counted(counters);
        let drain = Rc::new(DrainSignal::new(Arc::clone(&context.places)));
        let worker = WorkerHandle { id: context.reservation.id(), tasks, drain };
        let service = Rc::new(make(&worker));
        let mut sockets = Vec::new();
        for listener in listeners {
            let serve = (listener.protocol)(&worker, &service);
            let with_tls =
                |tls| ListenerContext::new(Arc::clone(&listener.options), tls, counters, &worker.drain);
            let with_context =
                |context| WorkerListener { context: Rc::new(context), serve: Rc::clone(&serve) };
            let (usual, plain) = (with_tls(listener.tls), with_tls(None));
            for (tcp, context) in [(listener.sockets, &usual), (listener.plain_sockets, &plain)] {
                for socket in tcp {
                    let listener = with_context(context.for_tcp(&socket));
                    sockets.push((ListeningSocket::new(socket)?, listener));
                }
            }
            if let Some(socket) = listener.unix {
                sockets.push((ListeningSocket::new(socket)?, with_context(plain)));
            }
        }
        let _ = ready.send(Ok(()));
        Ok(serve(context, worker, Acceptors::new(sockets)).await)
    })
}

/// A worker's runtime: one thread, whose tasks never leave it.
///
/// # Errors
/// The operating system gave no event queue.
pub fn runtime() -> io::Result<LocalRuntime> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().event_interval(POLLS_PER_EVENT_CHECK).build_local(LocalOptions::default())
}

/// What a worker has for the connections of one listener.
#[derive(Clone)]
struct WorkerListener {
    context: Rc<ListenerContext>,
    serve: ServeConnection,
}

/// Accepts and serves connections until an order to stop or drain arrives, and then carries out this order.
async fn serve(
    context: &WorkerContext,
    worker: WorkerHandle,
    mut acceptors: Acceptors<WorkerListener>,
) -> DrainOutcome {
    let WorkerHandle { tasks, drain, .. } = worker;
    let mut runner = TaskRunner(tokio::task::spawn_local(tasks.run()));
    let connections = WorkerConnections {
        tasks,
        open: Rc::new(OpenConnections { places: Arc::clone(&context.places), ..OpenConnections::default() }),
        connections_max: context.options.connections_max,
        counters: Arc::clone(context.reservation.counters()),
    };
    let admit = |(listener, tcp, peer): (WorkerListener, TcpStream, SocketAddr)| {
        connections.admit(tcp, |tcp, guard| {
            (listener.serve)(Accepted::new(tcp, peer, listener.context), guard);
        });
    };
    let intake = connections.tasks.intake();
    let counters = &connections.counters;
    let mut commands = context.commands.clone();
    let accepting = context.accepting.subscribe();

    let command = loop {
        tokio::select! {
            command = next_command(&mut commands) => match command {
                WorkerCommand::AnnounceStop => drain.announce(),
                _ => break command,
            },
            accepted = poll_fn(|cx| acceptors.poll_accept_in_round(cx, intake, counters)) => admit(accepted),
            never = runner.wait_for_panic() => match never {},
        }
    };
    let WorkerCommand::Drain { deadline } = command else { return connections.stop(0) };

    // The kernel has completed the handshakes of clients in the accept queue. Closing the socket would reset their
    // connections.
    acceptors.close().into_iter().for_each(admit);
    drop(accepting);
    // A client that is told to connect anew must not reach another worker of this process.
    let _ = timeout_at(deadline.min(Instant::now() + CLOSING_TIME_MAX), context.accepting.closed()).await;
    drain.begin();
    tokio::select! {
        drained = connections.drain(deadline, &mut commands) => drained,
        never = runner.wait_for_panic() => match never {},
    }
}

/// The runtime's task that runs all tasks of a worker.
struct TaskRunner(JoinHandle<Infallible>);

impl TaskRunner {
    /// Waits for the task to panic, and passes the panic on: a worker without this task cannot serve.
    async fn wait_for_panic(&mut self) -> Infallible {
        match (&mut self.0).await {
            Ok(never) => never,
            Err(error) => std::panic::resume_unwind(error.into_panic()),
        }
    }
}

impl Tasks {
    /// A worker's tasks. A panic of one is counted, and logged with its text.
    #[must_use]
    pub fn counted(counters: &Arc<WorkerCounters>) -> Self {
        let own = Arc::clone(counters);
        let on_panic = move |panic: &(dyn Any + Send)| {
            own.panics.increment();
            tracing::error!(cause = panic_text(panic), "a connection's or a request's task panicked");
        };
        Self::with_counters(Arc::clone(counters), Box::new(on_panic))
    }
}

/// Waits for the next command. If the owner of the workers was dropped, the command is to stop.
async fn next_command(commands: &mut watch::Receiver<WorkerCommand>) -> WorkerCommand {
    match commands.changed().await {
        Ok(()) => *commands.borrow_and_update(),
        Err(_) => WorkerCommand::Stop,
    }
}

/// A worker's open connections, with one task each.
struct WorkerConnections {
    tasks: Tasks,
    open: Rc<OpenConnections>,
    connections_max: usize,
    counters: Arc<WorkerCounters>,
}

/// Counts the open connections.
#[derive(Default)]
struct OpenConnections {
    count: Cell<usize>,
    places: Arc<ClientPlaces>,
    /// The connections are being cut off.
    is_stopping: Cell<bool>,
    /// Notified when the last connection has ended.
    all_ended: Notify,
}

/// Guard of one open connection. Dropping it counts how the connection ended.
pub(super) struct ConnectionGuard {
    open: Rc<OpenConnections>,
    counters: Arc<WorkerCounters>,
    end: Option<ConnectionEnd>,
}

impl ConnectionGuard {
    pub(super) fn end_with(mut self, end: ConnectionEnd) {
        self.end = Some(end);
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        let default_end =
            if self.open.is_stopping.get() { ConnectionEnd::DrainExpired } else { ConnectionEnd::Panicked };
        counters::count(&self.counters.connections_ended, self.end.unwrap_or(default_end));
        self.open.places.give_back();
        self.open.count.set(self.open.count.get() - 1);
        if self.open.count.get() == 0 {
            self.open.all_ended.notify_one();
        }
    }
}

impl Drop for WorkerConnections {
    /// The tasks hold references to their worker and the worker to its tasks: aborting the tasks breaks the cycle.
    fn drop(&mut self) {
        self.tasks.abort();
    }
}

impl WorkerConnections {
    /// Serves a connection. Closes it immediately when all workers have `connections_max` already or the process is short
    /// of file descriptors, unless a connection whose client has left gives up its place. Also closes it if its own client
    /// has left during a long wait in the kernel.
    fn admit(&self, tcp: TcpStream, serve: impl FnOnce(TcpStream, ConnectionGuard)) {
        self.counters.connections_accepted.increment();
        if self.tasks.intake().has_client_left(|| has_peer_closed(&tcp)) {
            counters::count(&self.counters.connections_ended, ConnectionEnd::Broken);
            return;
        }
        let places = &self.open.places;
        let rejection = if places.take() >= self.connections_max {
            Some(EdgeRejection::Connections)
        } else {
            DescriptorLimits::recent().is_exhausted_for_client(&tcp).then_some(EdgeRejection::OpenFiles)
        };
        if let Some(rejection) = rejection
            && !places.accept_offer()
        {
            places.give_back();
            counters::count(&self.counters.rejections, rejection);
            return;
        }
        self.open.count.set(self.open.count.get() + 1);
        let (open, counters) = (Rc::clone(&self.open), Arc::clone(&self.counters));
        serve(tcp, ConnectionGuard { open, counters, end: None });
    }

    /// Waits until all connections have ended, the deadline passes or an order to stop arrives.
    async fn drain(self, deadline: Instant, commands: &mut watch::Receiver<WorkerCommand>) -> DrainOutcome {
        let open = self.open.count.get();
        while self.open.count.get() > 0 {
            tokio::select! {
                () = self.open.all_ended.notified() => {}
                () = tokio::time::sleep_until(deadline) => break,
                WorkerCommand::Stop = next_command(commands) => break,
            }
        }
        let finished = open - self.open.count.get();
        self.stop(finished)
    }

    /// Cuts off the connections that are still open.
    fn stop(self, finished: usize) -> DrainOutcome {
        let aborted = self.open.count.get();
        self.open.is_stopping.set(true);
        self.tasks.abort();
        DrainOutcome { finished, aborted }
    }
}

/// Counts a worker as running until dropped.
struct RunningWorkerGuard<'a> {
    counters: &'a WorkerCounters,
}

impl<'a> RunningWorkerGuard<'a> {
    fn new(counters: &'a WorkerCounters) -> Self {
        counters.running.add(1);
        Self { counters }
    }
}

impl Drop for RunningWorkerGuard<'_> {
    fn drop(&mut self) {
        self.counters.running.add(-1);
    }
}

/// The message of a panic, from its payload.
#[must_use]
pub fn panic_text(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|&text| text.to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "a panic without text".to_owned())
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::time::Duration;

    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;
    use tokio::time::timeout;

    use super::*;
    use crate::counters::Label as _;

    /// The tasks hold references to their worker, and yet its death closes their connections.
    #[tokio::test]
    async fn connections_are_closed_when_their_worker_is_dropped() {
        let counters = Arc::<WorkerCounters>::default();
        let connections = WorkerConnections {
            tasks: Tasks::counted(&counters),
            open: Rc::default(),
            connections_max: 1,
            counters: Arc::clone(&counters),
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        let known = connections.tasks.clone();
        connections.admit(stream, |stream, guard| {
            connections.tasks.spawn(async move {
                let _held = (stream, known, guard);
                pending().await
            });
        });
        drop(connections);
        let end = timeout(Duration::from_secs(60), client.read_u8()).await.unwrap();
        assert_eq!(end.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        assert_eq!(counters.connections_ended[ConnectionEnd::Panicked.index()].value(), 1);
    }
}
