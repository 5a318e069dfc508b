//! The data plane of ringway: a reverse proxy that sends each request to the owner of its key, and the same router as a
//! library.
//!
//! On the path from gossip to the owner (docs/internals/architecture.md): steps 4 and 5 for HTTP. It finds the key of a
//! request, and sends the request to one chosen backend after another.
//!
//! # Entry points
//!
//! | type | what it is |
//! |---|---|
//! | [`Proxy`] | a listener whose workers route: the whole routing tier |
//! | [`layer`] | a user's `tower` layer around the routers of a proxy |
//! | [`EmbeddedRouter`] | a router inside a client program, without a listener, as a `tower` service |
//! | [`Routers`], [`Router`] | the routing core, one [`Router`] per worker; storage nodes forward requests through it |
//! | [`edge::Edge`] | the listener alone: connections, TLS, HTTP/1.1 and HTTP/2 towards clients |
//!
//! Proxies and routers take the cluster's map from a [`ClusterFeed`]. All of them count in [`metrics`].
//!
//! The crate `ringway-http` speaks HTTP and TLS, to clients and to nodes, and `ringway-dispatch` has the pools. This
//! crate opens no socket: it finds the key of an HTTP request, sends the request from node to node, and knows what a
//! node's response means.
//!
//! # Example
//!
//! A proxy for one server. `ringway-backends` makes such a map from a list of servers, and `ringway-member` makes one
//! from gossip.
//!
//! ```
//! use std::sync::Arc;
//!
//! use ringway_proxy::metrics::Metrics;
//! use ringway_proxy::{ClaimHints, ClusterFeed, Proxy, ProxyOptions, RouteOptions, RoutingOptions};
//! use ringway_topology::map::ClaimTable;
//! use ringway_topology::*;
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
//! let server = NodeEntry {
//!     id: "web-1".parse()?,
//!     zone: "default".parse()?,
//!     weight: Weight::ONE,
//!     store: StoreId(0),
//!     data: "127.0.0.1:8080".parse()?,
//!     peer: None,
//!     phase: Phase::Active,
//!     health: Health::Alive,
//!     multiplexes: false,
//! };
//! let settings = ClusterSettings::new("shop".parse()?, PartitionCount::new(1).unwrap());
//! let claims = ClaimTable::derived(1, [&[NodeIndex(0)][..]]);
//! let map = Map::new(Arc::new(settings), vec![server], Arc::new(claims));
//!
//! // The sender reports each later map: after `snapshot.publish(map)`, call `changes.send_modify(|count| *count += 1)`.
//! let (changes, changed) = tokio::sync::watch::channel(0);
//! let snapshot = SnapshotCell::new(map);
//! let feed = ClusterFeed { snapshot, changed, ready: Arc::new(|| true), hints: ClaimHints::default() };
//! // The key of a request is the second part of its path.
//! let routes = vec![RouteOptions::path("/users/{user}/**", "user")?];
//! let options =
//!     ProxyOptions { routing: RoutingOptions { routes, ..RoutingOptions::default() }, ..ProxyOptions::default() };
//! let proxy = Proxy::start(options, feed, &Metrics::new("1.0", Vec::new())?, Default::default())?;
//! println!("http://{}/users/7/cart", proxy.addr());
//! # drop(changes);
//! # Ok(())
//! # }
//! ```
//!
//! # Invariants
//!
//! - A worker is one thread with its own listening socket, router, connection pools and counters. A request takes no
//!   lock and writes no memory that another worker writes, unless it is held or traced, its node names a newer claim,
//!   it changes a verdict on its backend, its route has `busy`, a rate limit or a key in the body, or its pool has a
//!   `queue` or long connections.
//! - This crate knows no gossip. Owners, addresses and health come from the published map only.
//! - An attempt chooses its owner from one snapshot of the map. A retry uses the newest one.
//! - A request that a node may have processed is sent again only if a second copy does no harm and its whole body is
//!   still buffered.
//! - Every error response that the router makes itself has a [`Reason`], which gives its status, its metric label and
//!   its log line.
//!
//! # Where to start reading
//!
//! `serve_request` in `serve.rs` is the path of a request: find the key, call `attempts::run`, respond.
//! Each phase has a folder: `screening/`, `routing/`, `attempts/` and `response/`.
//! `exchange.rs` and `request/` have a request's state between attempts, and `router_core.rs` a worker's.
//! `docs/internals/request-path.md` describes the same path in prose.

mod attempts;
/// The body type of requests and responses.
pub mod body {
    pub use ringway_http::body::{Body, BoxError, ClientHandle};

    pub use crate::response::follow_body::{ROUTER_PATIENCE, follow_body, keep_until_end, wait_for_router};
}
pub mod debug_log;
pub mod embed;
mod exchange;
mod failover;
mod grpc;
pub mod layer;
mod limits;
pub mod metrics;
pub mod options;
mod policy;
mod protocol;
mod proxy;
mod request;
mod response;
pub mod router;
mod router_core;
mod routing;
mod screening;
mod serve;
#[cfg(test)]
mod test_tls;
mod tls_renewer;
pub mod trace;

pub use attempts::claim::Claim;
pub use attempts::hints::ClaimHints;
pub use attempts::{claim, hints};
pub use embed::{EmbedError, EmbeddedBody, EmbeddedRouter, Stopped};
pub use failover::FailoverNeed;
pub use options::{
    FailureLimits, HeaderOptions, HoldOptions, KeyPart, KeySource, ProxyOptions, RouteError, RouteMatch,
    RouteOptions, RoutingOptions, UpstreamOptions,
};
pub use policy::RoutePolicy;
pub use protocol::HttpPool;
pub use proxy::{LoadAtBackend, Proxy, ProxyAdditions, ProxyReloader, ReloadError, StartError};
pub use response::access_log::{
    AccessLog, AccessLogError, AccessLogFormat, AccessLogOptions, AccessLogOutput,
};
pub use response::error::Problem;
pub use response::respond::{COMPANION_REFUSAL, UnansweredWrite};
pub use response::{access_log, error};
pub use ringway_choice::queue::QueueOptions;
pub use ringway_choice::spread::SpreadOptions;
pub use ringway_choice::{BudgetOptions, OutlierOptions, Reason};
pub use ringway_dispatch::BusyOptions;
pub use ringway_dispatch::{PoolHold, PoolOptions, PoolSource};
pub use ringway_http::body::{Body, BoxError};
pub use ringway_http::client::Client;
pub use ringway_http::fields::ADDED_FIELDS_MAX;
pub use ringway_http::{edge, tls};
pub use router::{ClusterFeed, Router, RouterError, Routers};
pub use routing::front_door::{
    AccessRule, Cors, Exemption, FixedAnswer, FrontDoor, GuardFlaw, GuardFlawKind, HeaderChange,
    HeaderTemplate, HeaderTemplateError, RULES_MAX, RateLimit, RateLimitSubject, RequestMatch, RuleFlaw,
    is_protected_header,
};
pub use routing::key::{JsonPointer, KeyPattern, KeyPatternError};
pub use routing::matching::{RouteConditions, ValueCondition};
pub use routing::pattern::{Pattern, PatternError};
pub use routing::reads::ReadConsistency;
pub use routing::rewrite::{PassedGuard, PathRewrite};
pub use routing::session::{LogPosition, LogPositionError};
pub use routing::sticky::{SameSite, StickyCookie, StickySession};
pub use routing::table::{
    Directory, DirectoryQuestion, DirectoryRow, HeldRow, PoolByKey, PoolExplanation, PoolPattern,
    PoolPatternError, TableOptions, TableSource, Unlisted,
};
pub use routing::template::{HostPattern, PathTemplate, TemplateError};
pub use routing::{key, template};
pub use screening::headers::{ADDED_BYTES_MAX, check_head};
pub use tls_renewer::TlsRenewer;
