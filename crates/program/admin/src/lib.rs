//! The admin listener: probes, metrics, and a JSON API that shows and changes the cluster.
//!
//! On the path from gossip to the owner (docs/internals/architecture.md): beside all steps. It shows them to operators,
//! and starts moves.
//!
//! The admin listener is separate from the data listener. So it still answers when the data listener is saturated, and
//! it can be restricted to loopback.
//!
//! Start with [`routes`] for the paths and [`handlers`] for their handlers. [`api`] has the JSON types, which the commands
//! of this program share, and [`client`] the HTTP client of the commands. [`diagnosis`] decides what is wrong.
//!
//! # Invariants
//!
//! - This crate names no protocol that a pool speaks. It asks [`ringway_dispatch::PoolProtocol`], and `cargo xtask tidy`
//!   checks that.

#![allow(rustdoc::private_intra_doc_links, reason = "these docs are for people who change the program")]

mod access;
mod announced;
mod answer;
pub mod api;
mod backup;
mod browser;
pub mod client;
mod compaction;
mod connections;
pub mod control_metrics;
pub mod demo;
mod desired;
pub mod diagnosis;
mod dump;
pub mod events;
mod explain;
mod explain_keys;
pub mod failure;
mod force;
mod handlers;
pub mod hot;
mod keys;
mod listeners;
mod lists;
mod moves;
mod orders;
mod overview;
pub mod plan;
mod plans;
mod pools;
mod protocols;
mod query;
mod ready;
pub mod reports;
mod restart;
mod routes;
mod sources;
mod stores;
mod tables;
pub mod text;
mod tls;
mod ui;
mod views;

pub use access::{TokenFile, read_tokens};
pub use announced::EvictedView;
pub use backup::{BACKUP_PARTITIONS_MAX, BackupRequest};
pub use explain::percent_encode;
pub use force::{ForceRequest, ForceView, ForcedRow, RefusedRow};
pub use keys::{InstallRequest, KeyMemberView, KeyRequest, KeyVerb, KeyView, KeysOrderView, KeysView};
pub use lists::ListProtocol;
pub use moves::{HOLD_MAX_DEFAULT, RowOrderView, is_of_mover_name};
pub use orders::{OrderView, PauseView};
pub use plans::CommitView;
pub use pools::{PoolSettingsView, PoolState};
pub use restart::{RestartHandle, RestartState, RestartView};
pub use routes::{DemoVerb, OrderVerb, RowVerb};
pub use sources::{
    AdminSources, CertificateDates, ClusterSources, ConfigReloader, NodeSources, NodeStore, PoolSet,
    ReadCertificates, Routing, TableSet,
};

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use hyper::Request;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioTimer;
use prometheus::IntCounter;
use ringway_backends::ClientTls;
use ringway_choice::{Access, PoolKind};
use ringway_config::{AdminSettings, AdminTls};
use ringway_proxy::edge::{ReadinessCheck, handover};
use ringway_proxy::metrics::Metrics;
use ringway_topology::Map;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use self::access::{AdminPeer, Entrance};
use self::answer::AdminResponse;
use self::connections::{AdminConnections, AdminPlace};
use self::explain::RoutingState;
use self::listeners::{AcceptedConnection, AdminSocket, SocketFile};
use self::overview::Overview;
use self::routes::AdminPage;
use self::tls::ListenerTls;

/// This program's version. The other members and the metric `ringway_build_info` show it.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Longest wait for a TLS handshake, and for a request's head. Slower clients are disconnected.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest time that a request waits for a process that is starting. Probes are answered at once.
const START_WAIT: Duration = Duration::from_secs(3);
/// Pause after a connection could not be accepted, for example because the process has no free file descriptor.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Largest request body, in bytes. The largest bodies are batches of keys to explain.
pub const BODY_BYTES_MAX: usize = 8 << 20;

/// A running admin listener. Dropping this value stops it.
pub struct Admin {
    addresses: AdminAddresses,
    draining: Arc<AtomicBool>,
    listeners: Listeners,
    _watching: BackgroundTask,
    _probing: BackgroundTask,
    _compacting: BackgroundTask,
}

/// The addresses for admin requests.
#[derive(Debug, Clone, Copy)]
pub struct AdminAddresses {
    /// The listener for operators.
    pub admin: SocketAddr,
    /// Whether the listener for operators speaks TLS.
    pub has_tls: bool,
    /// The listener that has only probes and metrics.
    pub probes: Option<SocketAddr>,
}

impl Admin {
    /// Binds the listeners. Call this before the process joins the gossip group, because the member's record contains
    /// the port of the admin listener.
    ///
    /// Until [`BoundAdmin::serve`] is called, only the probes and the page for people are served. Probes must be
    /// answered early, because a store may take minutes to open, and an orchestrator restarts a process that does not
    /// answer its probes.
    ///
    /// # Errors
    /// An address or the Unix socket cannot be used, or the token file has no valid token. The message names them.
    pub async fn bind(listen: SocketAddr, settings: &AdminSettings) -> anyhow::Result<BoundAdmin> {
        let tokens = settings.token_file.as_deref().map(TokenFile::open).transpose()?;
        // Members ask each other for reports, with the same token.
        settings.token_file.clone().into_iter().for_each(client::use_token_file);
        if let Some(AdminTls { ca, certificate, key }) = settings.tls.clone() {
            client::use_certificates(ClientTls {
                ca: Some(ca),
                identity: Some((certificate, key)),
                name: None,
            });
        }
        let tls = settings.tls.as_ref().map(ListenerTls::open).transpose()?;
        let has_tls = tls.is_some();
        let (socket, admin) = AdminSocket::tcp(listen, Entrance::Network).await?;
        let mut sockets = vec![match tls {
            Some(tls) => socket.with_tls(tls),
            None => socket,
        }];
        let mut addresses = AdminAddresses { admin, has_tls, probes: None };
        if let Some(probes) = settings.probes {
            let (socket, address) = AdminSocket::tcp(probes, Entrance::Probes).await?;
            sockets.push(socket);
            addresses.probes = Some(address);
        }
        let file = settings.socket.as_deref().map(SocketFile::bind).transpose()?;
        let file = file.map(|(socket, file)| {
            sockets.push(socket);
            file
        });
        let (state_sender, state_receiver) = watch::channel(None);
        let closed_connections = IntCounter::new(
            "ringway_admin_connections_closed_total",
            "Connections of the admin listeners that were closed, after a response or while idle, because of their limit.",
        )?;
        let begin = |socket| {
            let connections = AdminConnections::new(closed_connections.clone());
            let task = tokio::spawn(accept(socket, Arc::clone(&connections), state_receiver.clone()));
            (BackgroundTask(task), connections)
        };
        let listeners = Listeners { accepting: sockets.into_iter().map(begin).collect(), _file: file };
        Ok(BoundAdmin { addresses, tokens, state_sender, listeners, closed_connections })
    }

    /// The listeners' addresses.
    pub fn addresses(&self) -> AdminAddresses {
        self.addresses
    }

    /// Leaves new connections to a successor.
    pub fn stop_accepting(&self) {
        self.listeners.accepting.iter().for_each(|(task, _)| task.0.abort());
    }

    /// After [`Self::stop_accepting`], waits until all connections have ended.
    pub async fn finish_requests(&self) {
        futures_util::future::join_all(self.listeners.accepting.iter().map(|(_, open)| open.drain())).await;
    }

    /// Makes `/readyz` fail from now on, so that load balancers send no more requests.
    pub fn drain(&self) {
        self.draining.store(true, Ordering::Relaxed);
    }
}

/// A task of the listener. Dropping this value aborts the task.
struct BackgroundTask(JoinHandle<()>);

impl Drop for BackgroundTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The tasks that accept connections, and the file of the Unix socket.
struct Listeners {
    accepting: Vec<(BackgroundTask, Arc<AdminConnections>)>,
    _file: Option<SocketFile>,
}

/// The admin listener of a process that is starting.
pub struct BoundAdmin {
    addresses: AdminAddresses,
    tokens: Option<TokenFile>,
    state_sender: watch::Sender<Option<Arc<AdminState>>>,
    listeners: Listeners,
    closed_connections: IntCounter,
}

impl BoundAdmin {
    /// The address of the listener for operators.
    pub fn addr(&self) -> SocketAddr {
        self.addresses.admin
    }

    /// The verdict of `/readyz`, for the data listener. Until [`Self::serve`], it is `is_ready_now`.
    pub fn readiness(&self, is_ready_now: bool) -> ReadinessCheck {
        let state = self.state_sender.subscribe();
        let is_ready = |state: &AdminState| ready::why_not_ready(state).is_none();
        ReadinessCheck(Arc::new(move || state.borrow().as_deref().map_or(is_ready_now, is_ready)))
    }

    /// Serves all pages from now on.
    ///
    /// # Errors
    /// The metrics of the listeners are already registered.
    pub fn serve(self, mut sources: AdminSources, metrics: &Metrics) -> anyhow::Result<Admin> {
        let Self { addresses, tokens, state_sender, listeners, closed_connections } = self;
        metrics.registry().register(Box::new(closed_connections))?;
        sources.key_rates = Arc::new(metrics.key_rates());
        sources.tokens = tokens;
        sources.has_tls = addresses.has_tls;
        let state = Arc::new(AdminState { metrics: Some(metrics.clone()), ..AdminState::new(sources) });
        overview::observe(metrics, Arc::downgrade(&state))?;
        overview::zones::observe(metrics, Arc::downgrade(&state))?;
        let draining = Arc::clone(&state.draining);
        let watching = BackgroundTask(tokio::spawn(overview::watch(Arc::clone(&state))));
        let probing = BackgroundTask(tokio::spawn(ready::keep_probing(Arc::clone(&state))));
        let compacting = BackgroundTask(tokio::spawn(compaction::compact_when_due(Arc::clone(&state))));
        state_sender.send_replace(Some(state));
        Ok(Admin {
            addresses,
            draining,
            listeners,
            _watching: watching,
            _probing: probing,
            _compacting: compacting,
        })
    }
}

/// The state that the pages read: that of the process, or that of one of its pools.
struct AdminState {
    sources: AdminSources,
    overview: Overview,
    draining: Arc<AtomicBool>,
    /// All storage nodes look dead, and none has accepted the last probe.
    reaches_no_node: AtomicBool,
    /// `None` in the state of a pool.
    metrics: Option<Metrics>,
    /// In the state of a pool: that of its process.
    process: OnceLock<Weak<Self>>,
}

impl AdminState {
    fn new(sources: AdminSources) -> Self {
        let overview = Overview::new(sources.events.life());
        let (draining, reaches_no_node) = Default::default();
        Self { sources, overview, draining, reaches_no_node, metrics: None, process: OnceLock::new() }
    }

    /// What decides about a node besides the map.
    fn routing_state(&self, map: &Map) -> RoutingState {
        let are_plain = self.sources.view().backends.is_some();
        let routing = (self.sources.routing)();
        let failures_min = routing.outlier.failures;
        let has_failover = self.sources.protocol.traits().fails_over;
        let kind = PoolKind::of(map, are_plain, has_failover);
        let spared = if are_plain { self.overview.failing_nodes(map, failures_min) } else { BTreeSet::new() };
        let ramp = if are_plain { self.sources.ramp.clone() } else { None };
        RoutingState {
            health: self.sources.health_view(map),
            kind,
            access: Access::ReadPrimary,
            spared,
            ramp,
        }
    }
}

/// Accepts and serves connections. `state_receiver` holds `None` while the process starts.
async fn accept(
    socket: AdminSocket,
    connections: Arc<AdminConnections>,
    mut state_receiver: watch::Receiver<Option<Arc<AdminState>>>,
) {
    // During a restart, the old process responds until this one has started.
    if handover::has_other_owner() && state_receiver.wait_for(Option::is_some).await.is_err() {
        return;
    }
    loop {
        match socket.accept().await {
            Ok(connection) => {
                let place = connections.enter().await;
                tokio::spawn(serve_connection(connection, place, state_receiver.clone()));
            }
            Err(error) => {
                tracing::warn!(%error, "an admin connection could not be accepted");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Serves a connection until it ends or must make room for a new one.
async fn serve_connection(
    connection: AcceptedConnection,
    place: AdminPlace,
    state_receiver: watch::Receiver<Option<Arc<AdminState>>>,
) {
    let opened = tokio::select! {
        opened = tokio::time::timeout(HEADER_TIMEOUT, connection.open()) => opened,
        () = place.closing() => return,
    };
    let (stream, peer) = match opened.unwrap_or_else(|late| Err(late.into())) {
        Ok(opened) => opened,
        Err(error) => {
            tracing::debug!(%error, "the TLS handshake of an admin connection failed");
            return;
        }
    };
    let place = &place;
    let service = service_fn(|request| {
        let (state_receiver, peer) = (state_receiver.clone(), peer.clone());
        async move { Ok::<_, io::Error>(place.answer(answer(state_receiver, &peer, request)).await) }
    });
    let mut http = hyper::server::conn::http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    let mut serving = pin!(http.serve_connection(stream, service));
    let ended = tokio::select! {
        ended = &mut serving => ended,
        () = place.closing() => {
            // A request that has just arrived still gets its response.
            serving.as_mut().graceful_shutdown();
            serving.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "an admin connection ended early");
    }
}

/// Handles a request. While the process starts, probes and the page for people get their response at once, and other
/// requests wait for up to [`START_WAIT`].
async fn answer(
    mut state_receiver: watch::Receiver<Option<Arc<AdminState>>>,
    peer: &AdminPeer,
    request: Request<Incoming>,
) -> AdminResponse {
    let wait = match AdminPage::of(request.uri().path()) {
        Some(AdminPage::Livez | AdminPage::Readyz | AdminPage::Operators) => Duration::ZERO,
        _ => START_WAIT,
    };
    let started = async { state_receiver.wait_for(Option::is_some).await.ok()?.clone() };
    match tokio::time::timeout(wait, started).await {
        Ok(Some(state)) => handlers::answer(&state, peer, request).await,
        _ => handlers::answer_while_starting(&request),
    }
}
