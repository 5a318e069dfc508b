//! The settings in which one route differs from the others: its pool, its timeouts, its front door and others.

use std::time::Duration;

use http::StatusCode;
use ringway_choice::spread::SpreadOptions;
use ringway_dispatch::BusyOptions;

use crate::routing::front_door::FrontDoor;
use crate::routing::matching::RouteConditions;
use crate::routing::rewrite::PathRewrite;
use crate::routing::table::PoolByKey;

/// The settings in which one route differs from the others.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RoutePolicy {
    /// Replaces [`UpstreamOptions::total_timeout`](crate::UpstreamOptions::total_timeout). Zero: no limit.
    pub total_timeout: Option<Duration>,
    /// Replaces [`UpstreamOptions::head_timeout`](crate::UpstreamOptions::head_timeout). Zero: no limit. `None`: the
    /// policy's `total_timeout` if there is one, so that a single attempt can use all of the route's time.
    pub head_timeout: Option<Duration>,
    /// Longest pause inside a body, for the client and for the node. Zero: no limit. `None`: the listener's limit for
    /// the client, and [`UpstreamOptions::body_idle_timeout`](crate::UpstreamOptions::body_idle_timeout) for the node.
    pub idle_timeout: Option<Duration>,
    /// Whether all requests only read, whatever their method. Like a `GET` they may then go to any owner that `reads`
    /// allows, and are repeated if a response is lost.
    pub only_reads: bool,
    /// Whether a write without a key is refused, although [`KeySource::Unkeyed`](crate::KeySource::Unkeyed) lets such reads
    /// go to any backend.
    pub writes_need_key: bool,
    /// The cookie that keeps a client's session token. The client then reads its own writes and never an older state
    /// than before, even from replicas. `None`: only clients that send `Ringway-Session` have sessions.
    pub session_cookie: Option<String>,
    /// Whether responses with 5xx are a usual result on this route. They then count as failures neither of the request
    /// nor of the node.
    pub errors_expected: bool,
    /// The pool of [`RoutingOptions::pools`](crate::RoutingOptions::pools) that gets the requests. `None`: the nodes of
    /// the [`ClusterFeed`](crate::ClusterFeed).
    pub pool: Option<String>,
    /// How the key decides about the pool. `None`: all requests go to `pool`.
    pub pool_by_key: Option<PoolByKey>,
    /// What the proxy does itself, behind [`RoutingOptions::front_door`](crate::RoutingOptions::front_door).
    pub front_door: Option<FrontDoor>,
    /// Lets new keys avoid a busy server. Only for ordinary servers, and without `pool_by_key`.
    pub busy: Option<BusyOptions>,
    /// Lets the reads of hot keys leave a busy backend. Ignored with `busy`, sticky cookies and storage nodes.
    pub spread: Option<SpreadOptions>,
    /// A request that may be repeated goes to its key's next owner after a response with one of these statuses.
    pub retry_statuses: Vec<StatusCode>,
    /// The pool that gets a request if all of the route's servers are down or have failed it. Only without `pool_by_key`.
    pub backup_pool: Option<String>,
    /// Whether ordinary servers get `Ringway-Partition`, and after a move `Ringway-Former-Owner`.
    pub owner_headers: bool,
    /// Whether streams and WebSockets stay at their backend when their key moves (`follow_key: false`). They form no rooms.
    pub keeps_streams: bool,
    /// What a request must have besides [`RouteOptions::matching`](crate::RouteOptions::matching).
    pub conditions: RouteConditions,
    /// The path that backends get. Routes, keys and logs see the client's path.
    pub rewrite: Option<PathRewrite>,
}

impl RoutePolicy {
    /// Whether the requests go to named pools, and not to the nodes of the [`ClusterFeed`](crate::ClusterFeed).
    #[must_use]
    pub fn has_pool(&self) -> bool {
        self.pool.is_some() || self.pool_by_key.is_some()
    }

    /// Whether requests of the route can get to this pool, also as their backup.
    #[must_use]
    pub fn reaches(&self, pool: &str) -> bool {
        self.pool_by_key.as_ref().is_some_and(|by_key| by_key.may_choose(pool))
            || [&self.pool, &self.backup_pool].iter().any(|named| named.as_deref() == Some(pool))
    }

    /// Whether the proxy answers all requests itself.
    #[must_use]
    pub fn has_answer(&self) -> bool {
        self.front_door.as_ref().is_some_and(|door| door.answer.is_some())
    }
}
