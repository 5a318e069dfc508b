//! A running node. Its data listener serves routers (docs/reference/node-contract.md), and clients that use any node as their
//! entry.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use prometheus::core::Collector;
use ringway_proxy::edge::{DrainOutcome, Edge, EdgeError, EdgeOptions, WorkerFailure, WorkerId};
use ringway_proxy::metrics::{Metrics, RegisterError};
use ringway_proxy::{
    ADDED_BYTES_MAX, ADDED_FIELDS_MAX, ClusterFeed, KeyPart, RouteOptions, RouterError, Routers,
    RoutingOptions, TlsRenewer,
};
use ringway_topology::Owner;
use thiserror::Error;
use tokio::sync::watch;

use crate::claimed::{ClaimedService, FirstStamps};
use crate::front::{Readiness, WorkerContext};
use crate::log_window::LogWindow;
use crate::owner::{OwnerError, OwnerHandle, OwnerOptions, OwnerParts, OwnerThreads};
use crate::replica::ReplicaStore;
use crate::service::DerivedService;
use crate::store::PartitionStore;
use crate::value_memory::ValueMemory;

/// The name of a node's route, [`RouteOptions::store`]. As a template, it matches only keys whose slashes are encoded.
pub const KEY_PATH: &str = "/kv/{key}";

/// Settings of a node. The configuration reference documents the [`Default`] values.
#[derive(Debug, Clone)]
pub struct NodeOptions {
    /// The data listener. Its limits on a request head apply to the headers that a client sends. Headers that a router
    /// adds do not count.
    pub edge: EdgeOptions,
    /// How requests for keys of other nodes are forwarded. `routes` is ignored: a node's only route is
    /// [`RouteOptions::store`].
    pub routing: RoutingOptions,
    /// The part of the key that is hashed. It must equal the setting of the routers' route. Default: the whole key.
    pub part: Option<KeyPart>,
    /// How long a request waits for a node that is not ready yet, before it gets 503. Used only in derived ownership.
    /// Range 0 – 1 min; default 5 s (a node is ready within 1 s of a start in a healthy cluster).
    pub ready_wait: Duration,
}

impl Default for NodeOptions {
    fn default() -> Self {
        Self {
            edge: EdgeOptions::default(),
            routing: RoutingOptions::default(),
            part: None,
            ready_wait: Duration::from_secs(5),
        }
    }
}

/// The parts that a node is built from.
#[derive(Debug)]
pub struct NodeParts<S> {
    /// The storage engine.
    pub store: Arc<S>,
    /// This node and its store. The node serves the partitions that the map assigns to this pair.
    pub me: Owner,
    /// The map, and a check whether the map is complete enough to serve requests.
    pub feed: ClusterFeed,
    /// The metrics registry. Its first route label must be that of [`KEY_PATH`].
    pub metrics: Metrics,
}

/// Why a node did not start. Everything that was started before the error is stopped again.
#[derive(Debug, Error)]
pub enum NodeError {
    /// The listener did not start.
    #[error(transparent)]
    Edge(#[from] EdgeError),
    /// The router for keys of other nodes cannot be made.
    #[error(transparent)]
    Router(#[from] RouterError),
    /// A metric of the store has the name of another metric.
    #[error(transparent)]
    Metrics(#[from] RegisterError),
    /// The node cannot take part in claimed ownership.
    #[error(transparent)]
    Owner(#[from] OwnerError),
}

/// A running node. Dropping it closes connections at once; [`Node::shutdown`] lets requests finish.
#[derive(Debug)]
pub struct Node {
    edge: Edge,
    owner: Option<OwnerThreads>,
    routers: Routers,
}

impl Node {
    /// Opens the data listener and serves in derived ownership.
    ///
    /// # Errors
    /// As [`NodeError`] says. No listener and no thread is left running.
    pub fn start<S: PartitionStore>(options: NodeOptions, parts: NodeParts<S>) -> Result<Self, NodeError> {
        let NodeParts { store, me, feed, metrics } = parts;
        register(&metrics, store.collectors())?;
        let (edge, contexts) = WorkerContextFactory::new(options, me, feed, &metrics)?;
        let routers = contexts.routers.clone();
        let edge = Edge::start(edge, &metrics, move |worker| DerivedService {
            store: Arc::clone(&store),
            context: contexts.make(worker),
        })?;
        Ok(Self { edge, owner: None, routers })
    }

    /// Reads the store, opens the data listener and the peer listener, and serves in claimed ownership. The node
    /// needs claims and the desired placement from a gossip member; [`OwnerHandle::connect`] supplies them. Blocks
    /// while the store is read.
    ///
    /// # Errors
    /// As [`NodeError`] says. No listener and no thread is left running.
    pub fn start_claimed<S: ReplicaStore>(
        options: NodeOptions,
        owner: OwnerOptions,
        parts: NodeParts<S>,
        owner_parts: OwnerParts,
    ) -> Result<Self, NodeError> {
        let NodeParts { store, me, feed, metrics } = parts;
        register(&metrics, store.collectors())?;
        let snapshot = feed.snapshot.clone();
        let (edge, contexts) = WorkerContextFactory::new(options, me.clone(), feed, &metrics)?;
        let routers = contexts.routers.clone();
        let threads = OwnerThreads::start(&owner, owner_parts, Arc::clone(&store), me, snapshot, &metrics)?;
        let handle = threads.handle.clone();
        let value_memory = ValueMemory::new(owner.write_bytes_max);
        let log_window = LogWindow::new(owner.upload_bytes_max);
        let first_stamps = FirstStamps::new();
        let edge = Edge::start(edge, &metrics, move |worker| ClaimedService {
            store: Arc::clone(&store),
            context: contexts.make(worker),
            owner: handle.clone(),
            write_timeout: owner.write_timeout,
            value_memory: value_memory.clone(),
            log_window: log_window.clone(),
            first_stamps,
        })?;
        threads.watch(edge.failure());
        Ok(Self { edge, owner: Some(threads), routers })
    }

    /// The bound address of the data listener.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        self.edge.addr()
    }

    /// All bound addresses of the data listener ([`Edge::addrs`]). Other members learn the first one.
    #[must_use]
    pub fn addrs(&self) -> &[SocketAddr] {
        self.edge.addrs()
    }

    /// The ownership protocol of this node; `None` in derived ownership.
    #[must_use]
    pub fn owner(&self) -> Option<&OwnerHandle> {
        self.owner.as_ref().map(|owner| &owner.handle)
    }

    /// Becomes `Some` when a worker has died or the ownership protocol has failed. The process must then end.
    #[must_use]
    pub fn failure(&self) -> watch::Receiver<Option<WorkerFailure>> {
        self.owner.as_ref().map_or_else(|| self.edge.failure(), |owner| owner.failure.subscribe())
    }

    /// A handle that replaces single certificates.
    #[must_use]
    pub fn tls_renewer(&self) -> TlsRenewer {
        TlsRenewer::new(&self.edge, self.routers.clone())
    }

    /// Reopens the file of the access log, if there is one, after log rotation has renamed the file.
    pub fn reopen_access_log(&self) {
        if let Some(log) = self.routers.access_log() {
            log.reopen();
        }
    }

    /// Stops accepting connections and lets requests in flight finish for at most `drain`. Then the peer listener
    /// and the ownership protocol stop. The store stays open: close it afterwards.
    pub async fn shutdown(self, drain: Duration) -> DrainOutcome {
        let drained = self.edge.shutdown(drain).await;
        if let Some(owner) = self.owner {
            owner.shutdown().await;
        }
        if let Some(log) = self.routers.access_log() {
            log.close().await;
        }
        drained
    }
}

/// Builds one [`WorkerContext`] per worker.
#[derive(Clone)]
struct WorkerContextFactory {
    me: Owner,
    feed: ClusterFeed,
    routes: Vec<RouteOptions>,
    routers: Routers,
    ready_wait: Duration,
    fields_max: usize,
    metrics: Metrics,
}

impl WorkerContextFactory {
    fn new(
        options: NodeOptions,
        me: Owner,
        feed: ClusterFeed,
        metrics: &Metrics,
    ) -> Result<(EdgeOptions, Self), NodeError> {
        let NodeOptions { mut edge, mut routing, part, ready_wait } = options;
        let fields_max = edge.headers_max;
        edge.make_room(ADDED_FIELDS_MAX, ADDED_BYTES_MAX);
        routing.routes = vec![RouteOptions { part, ..RouteOptions::store() }];
        let routes = routing.routes.clone();
        let routers = Routers::new(routing, feed.clone())?;
        Ok((edge, Self { me, feed, routes, routers, ready_wait, fields_max, metrics: metrics.clone() }))
    }

    fn make(&self, worker: WorkerId) -> WorkerContext {
        let metrics = self.metrics.worker(worker.0);
        let check = Arc::clone(&self.feed.ready);
        WorkerContext {
            me: self.me.clone(),
            map: RefCell::new(self.feed.snapshot.reader()),
            routes: self.routes.clone(),
            router: self.routers.make(metrics.clone()),
            ready: Readiness { check, was_ready: Cell::new(false), timeout: self.ready_wait },
            fields_max: self.fields_max,
            metrics,
        }
    }
}

fn register(metrics: &Metrics, collectors: Vec<Box<dyn Collector>>) -> Result<(), RegisterError> {
    for collector in collectors {
        let name = collector.desc().first().map_or_else(String::new, |desc| desc.fq_name.clone());
        metrics.registry().register(collector).map_err(|source| RegisterError { name, source })?;
    }
    Ok(())
}
