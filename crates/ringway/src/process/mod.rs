//! The long-running processes, assembled from the library crates.
//!
//! [`proxy::start`] and [`kv::start`] start the parts of a process. [`run`] is the life cycle of both: start, wait
//! until ready, watch for failures and signals, stop.

mod binding;
pub(crate) mod certificates;
mod check_tls;
mod cluster;
mod cpu_wait;
mod key_routing;
pub(crate) mod kv;
pub(crate) mod limits;
mod links;
mod passwords;
pub(crate) mod pools;
mod process_metrics;
pub(crate) mod proxy;
pub(crate) mod ready_file;
pub(crate) mod redis;
pub(crate) mod reload;
mod reload_counts;
mod renewal;
pub(crate) mod restart;
pub(crate) mod service_manager;
mod span_exporter;
pub(crate) mod state;
mod store;
pub(crate) mod tables;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use ringway_admin::AdminAddresses;
use ringway_member::{Member, MemberKind, Readiness};
use ringway_proxy::edge::{EdgeOptions, WorkerFailure, handover};
use ringway_topology::{Health, NodeId};
use serde::Serialize;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{Notify, watch};

use crate::exit::Failure;
use ready_file::ReadyFile;
use restart::Restarts;

pub(crate) use ringway_admin::control_metrics::{self, UnservedPartitions, observe};
pub(crate) use ringway_admin::{ClusterSources, VERSION};

/// Time until the first log line that says why a process is not ready. [`WARNING_INTERVAL`] is the time between later
/// lines.
const FIRST_WARNING_AFTER: Duration = Duration::from_secs(5);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Waits until the member is ready.
///
/// # Errors
/// The member has failed; the error says why.
pub(crate) async fn wait_until_ready(member: &Member) -> anyhow::Result<()> {
    wait_until_ready_or_failed(member.readiness(), failure_of(member)).await
}

/// Waits until a process is ready to serve.
///
/// # Errors
/// The result of `failure`, if the process fails before it is ready.
async fn wait_until_ready_or_failed(
    mut readiness: watch::Receiver<Readiness>,
    failure: impl Future<Output = anyhow::Error>,
) -> anyhow::Result<()> {
    let waiting = readiness.clone();
    tokio::select! {
        Ok(_) = readiness.wait_for(Readiness::is_ready) => Ok(()),
        error = failure => Err(error),
        never = warn_while_not_ready(waiting) => match never {},
    }
}

/// Logs why a process is not ready: after [`FIRST_WARNING_AFTER`], then every [`WARNING_INTERVAL`].
async fn warn_while_not_ready(readiness: watch::Receiver<Readiness>) -> Infallible {
    let mut pause = FIRST_WARNING_AFTER;
    loop {
        tokio::time::sleep(pause).await;
        pause = WARNING_INTERVAL;
        if let Readiness::NotReady { reason } = &*readiness.borrow() {
            tracing::warn!(
                reason,
                "not ready yet; in a gossip group, check that `gossip.seeds` names running members, that no firewall drops \
                 UDP or TCP between them and this process, and that all members have the same keyring"
            );
        }
    }
}

/// Waits until this member fails, and returns the reason.
pub(crate) async fn failure_of(member: &Member) -> anyhow::Error {
    anyhow::Error::new(member.fatal().await)
}

/// Waits until a worker thread of the data listener dies, and returns the reason.
async fn worker_failure(mut failure: watch::Receiver<Option<WorkerFailure>>) -> anyhow::Error {
    match failure.wait_for(Option::is_some).await.map(|failure| failure.clone()) {
        Ok(Some(failure)) => failure.into(),
        // The listener is shutting down.
        Ok(None) | Err(_) => std::future::pending().await,
    }
}

/// A running process, as [`run`] watches it.
pub(crate) trait RunningProcess: Sized {
    /// The addresses for `--ready-file`.
    fn addresses(&self) -> Addresses;
    /// Whether the process is ready to serve.
    fn readiness(&self) -> watch::Receiver<Readiness>;
    /// Waits until a part of the process fails, and returns the reason.
    fn failure(&self) -> impl Future<Output = anyhow::Error>;
    /// Reopens the access log, because the file may have been renamed, and reloads certificates.
    fn reopen_files(&self);
    /// Waits until the process has completed its task, such as a drain, and may stop without an error. Most processes
    /// never complete their task.
    fn ended(&self) -> impl Future<Output = ()> {
        std::future::pending()
    }
    /// The process as a proxy, if it can hand its sockets to a successor.
    fn replaceable(&self) -> Option<&proxy::RunningProxy> {
        None
    }
    /// Makes health checks fail and serves requests as before. Returns how long this should last before
    /// [`Self::stop`]. Storage nodes need no such time: they tell the other members that they stop.
    fn announce_stop(&self) -> Duration {
        Duration::ZERO
    }
    /// Longest time that [`Self::stop`] spends on requests and on partitions.
    fn stop_time_max(&self) -> Duration;
    /// Finishes requests, leaves the gossip group and closes the store.
    fn stop(self) -> impl Future<Output = ()>;
    /// [`Self::stop`] for a process that may have been replaced. Its [`Self::stop_time_max`] then begins with `order`.
    fn stop_after(self, _order: impl Future<Output = ()>) -> impl Future<Output = ()> {
        self.stop()
    }
}

/// The addresses of a process.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Addresses {
    /// The process's id in the cluster.
    pub id: String,
    /// The process id, which a restart changes.
    pub pid: u32,
    /// URL of the data listener: the first one, if it has several addresses.
    pub url: String,
    /// The URLs of all addresses of the data listener.
    pub urls: Vec<String>,
    /// URL of the admin listener.
    pub admin: String,
    /// URL of the listener that has only probes and metrics, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub probes: Option<String>,
    /// The gossip address that other members use; `None` with listed backends.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gossip: Option<SocketAddr>,
    /// The address of the peer listener. Only in `claimed` ownership.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer: Option<SocketAddr>,
    /// The URLs of each pool of Redis servers. The order is `listen`, `cluster_listen`, `read_listen`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub redis: BTreeMap<String, Vec<String>>,
}

impl Addresses {
    fn new(
        id: &str,
        scheme: &str,
        data: &[SocketAddr],
        admin: AdminAddresses,
        member: Option<&Member>,
    ) -> Self {
        let urls: Vec<String> = data.iter().map(|data| format!("{scheme}://{data}")).collect();
        Self {
            id: id.to_owned(),
            pid: std::process::id(),
            url: urls.first().cloned().unwrap_or_default(),
            urls,
            admin: format!("{}://{}", if admin.has_tls { "https" } else { "http" }, admin.admin),
            probes: admin.probes.map(|address| format!("http://{address}")),
            gossip: member.map(Member::advertised_addr),
            peer: None,
            redis: BTreeMap::new(),
        }
    }
}

/// The URL scheme of a data listener.
fn scheme(edge: &EdgeOptions) -> &'static str {
    if edge.tls.is_some() { "https" } else { "http" }
}

/// Runs a process until a signal arrives, a part fails or the process has completed its task. Then stops the process.
/// `greet` is called when the process is ready.
///
/// # Errors
/// The process does not start, or one of its parts fails.
pub(crate) async fn run<R: RunningProcess>(
    start: impl Future<Output = anyhow::Result<R>>,
    ready_file: Option<&Path>,
    greet: impl FnOnce(&Addresses),
) -> Result<ExitCode, Failure> {
    let mut signals = StopSignals::install()?;
    let mut file_signals = FileSignals::install()?;
    let mut restarts = Restarts::install()?;
    let ready_file = ready_file.map(ReadyFile::claim).transpose()?;
    if !handover::has_other_owner() {
        service_manager::starting();
    }
    let running = tokio::select! {
        running = start => running?,
        signal = signals.next() => {
            tracing::info!(%signal, "stopped while starting");
            return Ok(ExitCode::SUCCESS);
        }
    };
    let mut is_signalled = false;
    let outcome = tokio::select! {
        // In this order, so that the ready file is written before a predecessor reports the restart.
        biased;
        outcome = serve(&running, ready_file.as_ref(), greet) => outcome,
        signal = signals.next() => {
            tracing::info!(%signal, "stopping; another signal skips the wait that is under way");
            is_signalled = true;
            Ok(())
        }
        never = reopen_on_signal(&running, &mut file_signals) => match never {},
        () = be_main_process(&running, &mut restarts, ready_file.as_ref()) => Ok(()),
    };
    if let Some(proxy) = running.replaceable() {
        restarts.cancel(proxy).await;
    }
    drop(ready_file);
    if !handover::has_other_owner() {
        let accept_grace = running.announce_stop();
        service_manager::stopping(accept_grace + running.stop_time_max());
        if outcome.is_ok() && !accept_grace.is_zero() {
            keep_accepting(accept_grace, &running, &mut signals).await;
        }
    }
    let has_signal = Notify::new();
    let second_signal = async {
        // A service manager's stop also reaches a replaced process, whose requests may finish, too.
        if handover::has_other_owner() && !is_signalled {
            let signal = signals.next().await;
            tracing::info!(%signal, "this process is replaced, and drains; another signal skips the wait");
        }
        has_signal.notify_one();
        signals.next().await
    };
    let order_to_stop = async {
        tokio::select! {
            () = has_signal.notified() => {}
            () = restarts.until_told_to_stop() => {
                tracing::info!("this process is replaced, and must stop: its requests have `edge.drain_time` left");
            }
        }
    };
    tokio::select! {
        () = running.stop_after(order_to_stop) => tracing::info!("stopped"),
        signal = second_signal => tracing::warn!(%signal, "stopped without waiting for requests in flight"),
    }
    outcome.map(|()| ExitCode::SUCCESS).map_err(Failure::from)
}

/// Speaks for the service from the end of a predecessor's turn. Returns when a successor has taken over.
async fn be_main_process<R: RunningProcess>(running: &R, restarts: &mut Restarts, file: Option<&ReadyFile>) {
    if let Some(proxy) = running.replaceable() {
        restart::predecessor::take_over(proxy).await;
    }
    tokio::select! {
        () = restarts.until_replaced(running.replaceable(), file) => {}
        never = service_manager::report_readiness(running.readiness()) => match never {},
    }
}

/// Lets a process serve for `edge.accept_grace` although it was told to stop. Load balancers notice meanwhile that the
/// process is not ready, and send new requests elsewhere. A signal or a failure ends the wait.
async fn keep_accepting<R: RunningProcess>(accept_grace: Duration, running: &R, signals: &mut StopSignals) {
    tracing::info!(
        ?accept_grace,
        "/readyz fails from now on; requests are served until load balancers have noticed"
    );
    tokio::select! {
        () = tokio::time::sleep(accept_grace) => {}
        signal = signals.next() => tracing::info!(%signal, "closing the listener without a further wait"),
        error = running.failure() => tracing::error!("{error:#}"),
    }
}

/// Logs when the process is ready, and writes the ready file. Returns when the process has completed its task.
///
/// # Errors
/// A part of the process fails, or the ready file cannot be written.
async fn serve<R: RunningProcess>(
    running: &R,
    ready_file: Option<&ReadyFile>,
    greet: impl FnOnce(&Addresses),
) -> anyhow::Result<()> {
    let Addresses { id, url, urls, admin, gossip, peer, .. } = running.addresses();
    let also = (urls.len() > 1).then(|| urls[1..].join(", "));
    let (gossip, peer) = (gossip.map(tracing::field::display), peer.map(tracing::field::display));
    tracing::info!(%id, %url, also, %admin, gossip, peer, "listening");
    wait_until_ready_or_failed(running.readiness(), running.failure()).await?;
    tracing::info!(%id, %url, also, %admin, gossip, peer, "ready");
    greet(&running.addresses());
    if let Some(file) = ready_file {
        file.write(&running.addresses())?;
    }
    tokio::select! {
        error = running.failure() => Err(error),
        () = running.ended() => {
            tracing::info!(%id, "drained: this node owns nothing, and ends");
            Ok(())
        }
    }
}

/// Reopens log files and reloads certificates at every SIGHUP and SIGUSR1.
async fn reopen_on_signal<R: RunningProcess>(running: &R, signals: &mut FileSignals) -> Infallible {
    loop {
        let signal = signals.next().await;
        tracing::info!(
            "{signal}: log files are opened anew, and certificates read; for other changes of the configuration, use \
             `ringway reload` at a proxy, and restart a storage node"
        );
        service_manager::report_reload(|| running.reopen_files());
    }
}

/// The signals after which a process opens its files anew. Scripts that rotate logs send SIGHUP, or SIGUSR1 as nginx
/// expects it.
struct FileSignals {
    hangup: Signal,
    user1: Signal,
}

impl FileSignals {
    /// Installs the signal handlers. Call this before the process starts: without a handler, each of these signals ends
    /// the process.
    fn install() -> io::Result<Self> {
        Ok(Self { hangup: signal(SignalKind::hangup())?, user1: signal(SignalKind::user_defined1())? })
    }

    /// Waits for the next signal and returns its name.
    async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.hangup.recv() => "SIGHUP",
            _ = self.user1.recv() => "SIGUSR1",
        }
    }
}

/// The signals that stop a process: SIGINT, SIGTERM, and SIGQUIT, which containers made for nginx send.
pub(crate) struct StopSignals {
    interrupt: Signal,
    terminate: Signal,
    quit: Signal,
}

impl StopSignals {
    /// Installs the signal handlers. Call this before anything else is started, so that no signal is missed.
    ///
    /// # Errors
    /// The system does not accept a signal handler.
    pub(crate) fn install() -> io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            quit: signal(SignalKind::quit())?,
        })
    }

    /// Waits for the next signal and returns its name.
    pub(crate) async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.interrupt.recv() => "SIGINT",
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.quit.recv() => "SIGQUIT",
        }
    }
}

/// An id for a proxy whose file does not set one: `proxy-` and 8 random hex digits.
///
/// # Errors
/// The system provided no random bytes.
pub(crate) fn random_router_id() -> anyhow::Result<NodeId> {
    let mut bytes = [0; 4];
    getrandom::fill(&mut bytes).map_err(|error| anyhow::anyhow!("no randomness for a router id: {error}"))?;
    Ok(NodeId::new(&format!("proxy-{:08x}", u32::from_be_bytes(bytes)))?)
}

/// The name of this machine without its domain, for people.
pub(crate) fn host_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let name: String =
        name.chars().take_while(|character| character.is_ascii_alphanumeric() || *character == '-').collect();
    if name.is_empty() { "localhost".to_owned() } else { name }
}

/// Waits until a member sees this many nodes alive and ready.
///
/// # Errors
/// The member has failed; the error says why.
pub(crate) async fn wait_until_all_alive(member: &Member, nodes: usize) -> anyhow::Result<()> {
    const POLL_INTERVAL: Duration = Duration::from_millis(10);
    loop {
        let map = member.snapshot().load();
        let alive = map.nodes().iter().filter(|node| node.health == Health::Alive).count();
        let view = member.view();
        let ready = view.members.iter().filter(|m| m.kind == Some(MemberKind::Node) && m.ready).count();
        if alive >= nodes && ready >= nodes {
            return Ok(());
        }
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            error = failure_of(member) => return Err(error),
        }
    }
}
