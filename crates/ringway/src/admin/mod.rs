//! The admin listener: probes, metrics, and a JSON API that shows and changes the cluster.
//!
//! The admin listener is separate from the data listener. So it still answers when the data listener is saturated, and
//! it can be restricted to loopback.
//!
//! Start with [`page`] for the paths and [`pages`] for their handlers. [`api`] has the JSON types, which the commands
//! of this program share, and [`client`] the HTTP client of the commands.

mod access;
mod answer;
pub(crate) mod api;
mod browser;
pub(crate) mod client;
mod connections;
mod desired;
mod dump;
mod explain;
mod force;
pub(crate) mod hot;
mod keys;
mod listeners;
mod moves;
mod orders;
mod overview;
mod page;
mod pages;
mod plans;
mod pools;
pub(crate) mod problems;
mod ready;
mod redis;
pub(crate) mod reports;
mod tables;
mod tls;
mod views;
pub(crate) mod warnings;

pub(crate) use access::{TokenFile, read_tokens};
pub(crate) use desired::{PlacementCache, draining};
pub(crate) use explain::percent_encode;
pub(crate) use force::{ForceRequest, ForceView, ForcedRow, RefusedRow};
use hot::KeyRates;
#[cfg(test)]
pub(crate) use keys::KeyMemberView;
pub(crate) use keys::{InstallRequest, KeyRequest, KeyVerb, KeyView, KeysOrderView, KeysView};
pub(crate) use moves::{HOLD_MAX_DEFAULT, RowOrderView, is_of_mover_name};
pub(crate) use orders::{OrderView, PauseView};
use overview::{Overview, Traffic};
pub(crate) use page::{DemoVerb, OrderVerb, RowVerb};
pub(crate) use pages::OPERATOR_HEADER;
pub(crate) use plans::CommitView;
pub(crate) use plans::RecentPlans;
pub(crate) use pools::{PoolState, pool_routing};

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hyper::Request;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioTimer;
use prometheus::{IntCounter, Registry};
use ringway_backends::ClientTls;
use ringway_config::{AdminSettings, AdminTls};
use ringway_control::ClusterView;
use ringway_member::MemberHandle;
use ringway_proxy::metrics::TrafficTotals;
use ringway_proxy::{HostPattern, RoutingOptions};
use ringway_route::HealthView;
use ringway_topology::{Map, SnapshotCell};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use self::access::{AdminPeer, Entrance};
use self::answer::AdminResponse;
use self::connections::{AdminConnections, AdminPlace};
use self::explain::RoutingState;
use self::listeners::{AcceptedConnection, AdminSocket, SocketFile};
use self::page::AdminPage;
use self::tls::ListenerTls;
use crate::demo::DemoHandle;
use crate::events::EventLog;
use crate::process::certificates::ReadCertificates;
use crate::process::pools::Pools;
use crate::process::reload::Reloader;
use crate::process::tables::Tables;
use crate::process::{ClusterSources, NodeSources};

/// Longest wait for a TLS handshake, and for a request's head. Slower clients are disconnected.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest time that a request waits for a process that is starting. Probes are answered at once.
const START_WAIT: Duration = Duration::from_secs(3);
/// Pause after a connection could not be accepted, for example because the process has no free file descriptor.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Largest request body, in bytes. The largest bodies are batches of keys to explain.
pub(crate) const BODY_BYTES_MAX: usize = 8 << 20;

/// Returns the routing options in use.
pub(crate) type Routing = Arc<dyn Fn() -> Arc<RoutingOptions> + Send + Sync>;

/// The parts of a process that the admin listener shows and changes.
pub(crate) struct AdminSources {
    /// This process's id.
    pub id: String,
    /// The map.
    pub snapshot: SnapshotCell,
    /// The members of the cluster.
    pub views: watch::Receiver<Arc<ClusterView>>,
    /// The metrics of this process.
    pub registry: Registry,
    /// What the nodes have last reported, for the metrics.
    pub unserved: crate::process::UnservedPartitions,
    /// The routing options of the data listener, for `/v1/explain`.
    pub routing: Routing,
    /// Request rates by key, from a sample of the last minute.
    pub key_rates: KeyRates,
    /// The traffic of this process since its start.
    pub traffic: Traffic,
    /// The certificates that the data listener shows to clients.
    pub certificates: ReadCertificates,
    /// Host names that browsers may use for this listener, besides IP addresses and `localhost`.
    pub hosts: Vec<HostPattern>,
    /// The tokens of operators. `None`: requests need no token.
    pub tokens: Option<TokenFile>,
    /// Whether the listener speaks TLS. Operators then need a certificate or, if there is a token file, a token.
    pub has_tls: bool,
    /// Reloads the configuration file; only in a proxy that was started with one.
    pub reloader: Option<Arc<Reloader>>,
    /// Recent events.
    pub events: EventLog,
    /// Spreads orders to the other members; `None` with listed backends.
    pub member: Option<MemberHandle>,
    /// Cache of the desired placement.
    pub desired: PlacementCache,
    /// Recently previewed plans.
    pub plans: RecentPlans,
    /// The sources that only a storage node has.
    pub store: Option<NodeSources>,
    /// The demo that this process belongs to, if any.
    pub demo: Option<DemoHandle>,
    /// The pools of a proxy, if it has any.
    pub pools: Option<Arc<Pools>>,
    /// In the sources of a pool of Redis servers: that pool.
    pub redis: Option<ringway_redis::Service>,
    /// The tables of a proxy.
    pub tables: Arc<Tables>,
    /// Whether all servers are in pools, so that this cluster is empty.
    pub has_pools_only: bool,
}

impl AdminSources {
    /// Creates the sources that every process has. The caller fills in the others.
    pub(crate) fn new(id: String, cluster: ClusterSources, registry: Registry, routing: Routing) -> Self {
        let ClusterSources { snapshot, views, member, events } = cluster;
        Self {
            id,
            snapshot,
            views,
            registry,
            unserved: Arc::default(),
            routing,
            key_rates: Arc::new(BTreeMap::new),
            traffic: Arc::new(TrafficTotals::default),
            certificates: Arc::new(Vec::new),
            hosts: Vec::new(),
            tokens: None,
            has_tls: false,
            reloader: None,
            events,
            member,
            desired: PlacementCache::default(),
            plans: RecentPlans::default(),
            store: None,
            demo: None,
            pools: None,
            redis: None,
            tables: Arc::default(),
            has_pools_only: false,
        }
    }

    /// Whether the data listener trusts the nodes' health, or ignores it because too many nodes look dead.
    fn health_view(&self, map: &Map) -> HealthView {
        HealthView::judge(map, (self.routing)().outlier.dead_percent_max)
    }

    fn view(&self) -> Arc<ClusterView> {
        Arc::clone(&self.views.borrow())
    }
}

/// A running admin listener. Dropping this value stops it.
pub(crate) struct Admin {
    addresses: AdminAddresses,
    draining: Arc<AtomicBool>,
    _listeners: Listeners,
    _watching: BackgroundTask,
}

/// The addresses for admin requests.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AdminAddresses {
    /// The listener for operators.
    pub(crate) admin: SocketAddr,
    /// Whether the listener for operators speaks TLS.
    pub(crate) has_tls: bool,
    /// The listener that has only probes and metrics.
    pub(crate) probes: Option<SocketAddr>,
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
    pub(crate) async fn bind(listen: SocketAddr, settings: &AdminSettings) -> anyhow::Result<BoundAdmin> {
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
            BackgroundTask(tokio::spawn(accept(socket, connections, state_receiver.clone())))
        };
        let listeners = Listeners { _accepting: sockets.into_iter().map(begin).collect(), _file: file };
        Ok(BoundAdmin { addresses, tokens, state_sender, listeners, closed_connections })
    }

    /// The listeners' addresses.
    pub(crate) fn addresses(&self) -> AdminAddresses {
        self.addresses
    }

    /// Makes `/readyz` fail from now on, so that load balancers send no more requests.
    pub(crate) fn drain(&self) {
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
    _accepting: Vec<BackgroundTask>,
    _file: Option<SocketFile>,
}

/// The admin listener of a process that is starting.
pub(crate) struct BoundAdmin {
    addresses: AdminAddresses,
    tokens: Option<TokenFile>,
    state_sender: watch::Sender<Option<Arc<AdminState>>>,
    listeners: Listeners,
    closed_connections: IntCounter,
}

impl BoundAdmin {
    /// The address of the listener for operators.
    pub(crate) fn addr(&self) -> SocketAddr {
        self.addresses.admin
    }

    /// Serves all pages from now on.
    ///
    /// # Errors
    /// The metrics of the listeners are already registered.
    pub(crate) fn serve(self, mut sources: AdminSources) -> prometheus::Result<Admin> {
        let Self { addresses, tokens, state_sender, listeners, closed_connections } = self;
        sources.registry.register(Box::new(closed_connections))?;
        sources.tokens = tokens;
        sources.has_tls = addresses.has_tls;
        let draining = Arc::new(AtomicBool::new(false));
        let overview = Overview::new(sources.events.life());
        let state = Arc::new(AdminState { sources, overview, draining: Arc::clone(&draining) });
        let watching = BackgroundTask(tokio::spawn(overview::watch(Arc::clone(&state))));
        state_sender.send_replace(Some(state));
        Ok(Admin { addresses, draining, _listeners: listeners, _watching: watching })
    }
}

/// The state that the pages read.
struct AdminState {
    sources: AdminSources,
    overview: Overview,
    draining: Arc<AtomicBool>,
}

impl AdminState {
    /// What decides about a node besides the map.
    fn routing_state(&self, map: &Map) -> RoutingState {
        let are_plain = self.sources.view().backends.is_some();
        let failures_min = (self.sources.routing)().outlier.failures;
        let spared = if are_plain { self.overview.failing_nodes(map, failures_min) } else { BTreeSet::new() };
        RoutingState { health: self.sources.health_view(map), are_plain, spared }
    }
}

/// Accepts and serves connections. `state_receiver` holds `None` while the process starts.
async fn accept(
    socket: AdminSocket,
    connections: Arc<AdminConnections>,
    state_receiver: watch::Receiver<Option<Arc<AdminState>>>,
) {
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
        Ok(Some(state)) => pages::answer(&state, peer, request).await,
        _ => pages::answer_while_starting(&request),
    }
}
