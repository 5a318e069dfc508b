//! ringway as a library: a program sends each request to the owner of its key, without a proxy.
//!
//! | the owners are | start with |
//! |---|---|
//! | ordinary HTTP backends, from a list or from service discovery | [`BackendPool::start`] |
//! | the nodes of a storage cluster | [`Cluster::join`] |
//!
//! ```no_run
//! use ringway_embed::{Cluster, JoinOptions, http::Request};
//!
//! # async fn run() -> Result<(), ringway_embed::BoxError> {
//! let cluster = Cluster::join(JoinOptions::new(["10.0.0.1:8301"])).await?;
//! let response = cluster.send(Request::put("/kv/greeting").body("hello")?).await?;
//! assert!(response.status().is_success());
//! cluster.leave().await;
//! # Ok(())
//! # }
//! ```
//!
//! This crate only connects the proxy's sources of maps with an [`EmbeddedRouter`]. docs/guide/library.md is the manual.

mod placement;
mod pool;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

pub use bytes::Bytes;
pub use http;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
pub use ringway_backends as discovery;
pub use ringway_backends::{BackendSettings, ListedBackend, PendingChange, Source};
use ringway_member::clock::{Clock, wall_generation};
use ringway_member::lookup::lookup;
use ringway_member::{ClaimHint, Goodbye, MemberOptions, StartError, advertise_ip};
pub use ringway_member::{Keyring, Member};
pub use ringway_proxy::metrics::Metrics;
pub use ringway_proxy::options::UpstreamProtocol;
pub use ringway_proxy::tls::{UpstreamTls, UpstreamTlsOptions};
pub use ringway_proxy::{
    BoxError, EmbeddedRouter, KeyPart, KeySource, RouteMatch, RouteOptions, RoutingOptions,
};
use ringway_proxy::{Claim, ClaimHints, ClusterFeed, EmbedError};
pub use ringway_topology::{Algorithm, NodeId, ProxyRing, Weight};
use ringway_topology::{ClusterSettings, Map, PartitionCount};
use thiserror::Error;
use tokio::task::JoinSet;
use tower_service::Service as _;

pub use crate::placement::{PlacementError, PlacementOptions};
pub use crate::pool::{BackendPool, BackendPoolOptions, PoolError};

/// How a program joins. [`JoinOptions::new`] fills in the defaults.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct JoinOptions {
    /// The gossip addresses of some members, as `host:port`.
    pub seeds: Vec<String>,
    /// The name that the cluster must have. *Default*: any.
    pub cluster: Option<String>,
    /// The cluster's keys, from [`Keyring::parse`]. *Default*: none.
    pub keyring: Keyring,
    /// The address for gossip, UDP and TCP, which all members must be able to reach. *Default*: the address by which this
    /// machine reaches the seeds, with a port that the system chooses.
    pub listen: Option<SocketAddr>,
    /// The name that other members show. *Default*: `embedded-` and a random number.
    pub id: Option<NodeId>,
    /// The longest time that [`Cluster::join`] takes. *Default*: 10 s.
    pub timeout: Duration,
    /// Routes, timeouts and retries. *Default*: one route, [`RouteOptions::store`].
    pub routing: RoutingOptions,
}

/// Why a program has not joined. Nothing is left running.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum JoinError {
    /// [`JoinOptions::seeds`] is empty.
    #[error("no seed is given; name the gossip address of a member")]
    NoSeeds,
    /// The seeds belong to another cluster than [`JoinOptions::cluster`].
    #[error("the seeds belong to the cluster `{found}`, not to `{expected}`")]
    OtherCluster {
        /// The name in the options.
        expected: String,
        /// The name that the seeds have.
        found: String,
    },
    /// The cluster did not respond in time or has refused the program, or the gossip port is in use.
    #[error(transparent)]
    Member(#[from] ringway_member::JoinError),
    /// The routing options cannot be served.
    #[error(transparent)]
    Router(#[from] EmbedError),
}

/// A program's connection to a cluster. The map follows the cluster in the background, on the runtime of
/// [`Cluster::join`].
#[derive(Debug)]
pub struct Cluster {
    member: Member,
    router: EmbeddedRouter,
    metrics: Metrics,
    /// Dropping the set ends its task.
    _hint_task: JoinSet<()>,
}

impl JoinOptions {
    /// The defaults, with these gossip addresses.
    pub fn new(seeds: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self {
            seeds: seeds.into_iter().map(Into::into).collect(),
            cluster: None,
            keyring: Keyring::none(),
            listen: None,
            id: None,
            timeout: Duration::from_secs(10),
            routing: RoutingOptions { routes: vec![RouteOptions::store()], ..RoutingOptions::default() },
        }
    }

    /// The options of a router whose settings are only a guess.
    async fn of_member(&self) -> Result<MemberOptions, ringway_member::JoinError> {
        let number = getrandom::u32().map_err(|error| StartError::Random(error.to_string()))?;
        let name = format!("embedded-{number:08x}");
        let id = self.id.clone().unwrap_or_else(|| name.parse().expect("a valid id"));
        let partitions = PartitionCount::new(1).expect("a power of two");
        let guess = ClusterSettings::new(name.parse().expect("a valid name"), partitions);
        let gossip_listen = match self.listen {
            Some(address) => address,
            None => (ip_towards(&self.seeds, self.timeout / 2).await, 0).into(),
        };
        let defaults = MemberOptions::router(guess, id, wall_generation());
        Ok(MemberOptions {
            seeds: self.seeds.clone(),
            keyring: self.keyring.clone(),
            gossip_listen,
            ..defaults
        })
    }
}

impl Cluster {
    /// Joins the cluster of the seeds as a router, which owns no data. The settings are taken from that cluster.
    ///
    /// # Errors
    /// [`JoinError`], at the latest after [`JoinOptions::timeout`].
    pub async fn join(options: JoinOptions) -> Result<Self, JoinError> {
        if options.seeds.is_empty() {
            return Err(JoinError::NoSeeds);
        }
        let started = Clock::now();
        let time_left = || options.timeout.saturating_sub(Clock::now().saturating_sub(started));
        let guess = options.of_member().await?;
        let settings = Member::ask_settings(guess.clone(), time_left()).await?;
        if let Some(expected) = options.cluster.clone().filter(|name| name != settings.name.as_str()) {
            return Err(JoinError::OtherCluster { expected, found: settings.name.to_string() });
        }
        let member = Member::join(MemberOptions { settings, ..guess }, time_left()).await?;
        Self::with_router(member, options.routing)
    }

    fn with_router(member: Member, routing: RoutingOptions) -> Result<Self, JoinError> {
        let (hints, readiness) = (ClaimHints::default(), member.readiness());
        let feed = ClusterFeed {
            snapshot: member.snapshot(),
            changed: member.map_changed(),
            ready: Arc::new(move || readiness.borrow().is_ready()),
            hints: hints.clone(),
        };
        let metrics = metrics_for(&routing);
        let router = EmbeddedRouter::start(routing, feed, &metrics)?;
        // A node's refusal names the new owners of a partition, often before gossip does.
        let (mut hint_task, handle) = (JoinSet::new(), member.handle());
        hint_task.spawn(async move {
            loop {
                let Claim { partition, epoch, owners } = hints.next().await;
                handle.hint(ClaimHint { partition, epoch, owners: owners.into() });
            }
        });
        Ok(Self { member, router, metrics, _hint_task: hint_task })
    }

    /// Sends a request to the owner of its key, and reads the whole response. An error of the cluster is a response, as
    /// from a proxy. [`Self::router`] streams bodies.
    ///
    /// # Errors
    /// The response broke off.
    pub async fn send(&self, request: Request<impl Into<Bytes>>) -> Result<Response<Bytes>, BoxError> {
        send(self.router(), request).await
    }

    /// The router as a tower service. It routes correctly only while this value exists.
    #[must_use]
    pub fn router(&self) -> EmbeddedRouter {
        self.router.clone()
    }

    /// The primary of a key by the current map.
    #[must_use]
    pub fn primary_of(&self, key: &[u8]) -> Option<NodeId> {
        primary_of(&self.member.snapshot().load(), key)
    }

    /// The membership: the map, events, and [`Member::fatal`].
    #[must_use]
    pub fn member(&self) -> &Member {
        &self.member
    }

    /// The metrics of the router.
    #[must_use]
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Tells the other members that this program ends. Without this call they find out by probing.
    pub async fn leave(self) {
        self.member.shutdown(Goodbye::Leave).await;
    }
}

fn metrics_for(routing: &RoutingOptions) -> Metrics {
    let routes = routing.routes.iter().map(|route| route.name.clone()).collect();
    Metrics::new(env!("CARGO_PKG_VERSION"), routes).expect("no input is refused")
}

async fn send(
    mut router: EmbeddedRouter,
    request: Request<impl Into<Bytes>>,
) -> Result<Response<Bytes>, BoxError> {
    let response = router.call(request.map(|body| Full::new(body.into()))).await?;
    let (head, body) = response.into_parts();
    Ok(Response::from_parts(head, body.collect().await?.to_bytes()))
}

fn primary_of(map: &Map, key: &[u8]) -> Option<NodeId> {
    Some(map.node(map.locate(key).owners.primary()?)?.id.clone())
}

/// The address by which this machine reaches the seeds. Unspecified if no seed resolves yet: the member keeps trying.
async fn ip_towards(seeds: &[String], timeout: Duration) -> IpAddr {
    let first_resolved = async {
        for seed in seeds {
            if let Ok(addresses) = lookup(seed).await {
                return addresses;
            }
        }
        Vec::new()
    };
    let addresses = tokio::time::timeout(timeout, first_resolved).await.unwrap_or_default();
    match addresses.iter().any(SocketAddr::is_ipv4) {
        _ if addresses.is_empty() => Ipv4Addr::UNSPECIFIED.into(),
        true => advertise_ip(Ipv4Addr::UNSPECIFIED.into(), &addresses),
        false => advertise_ip(Ipv6Addr::UNSPECIFIED.into(), &addresses),
    }
}
