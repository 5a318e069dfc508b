//! The limits of a route's requests: its policy, and the settings of its pool for what the policy leaves open.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use ringway_choice::spread::SpreadOptions;
use ringway_dispatch::{BusyOptions, PoolOptions, PublishedPool, RequestLimits, StreamTimeouts};

use crate::KeySource;
use crate::options::{RoutingOptions, UpstreamOptions};
use crate::policy::RoutePolicy;
use crate::routing::reads::ReadConsistency;
use crate::routing::rewrite::PathRewrite;
use crate::routing::sticky::RouteCookie;
use crate::routing::table::LimitsByKey;

pub(crate) use ringway_http::body::idle::UNLIMITED;

/// A route's settings with all defaults filled in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RouteLimits {
    /// The position of the route's pool among those of the worker. Without a meaning if there is `by_key`.
    pub(crate) pool: usize,
    /// The limits in each pool, if the key decides about the pool.
    pub(crate) by_key: Option<Box<LimitsByKey>>,
    /// The route leads to ordinary servers.
    pub(crate) has_plain_servers: bool,
    /// A hash of the settings by which the route reads a key. `None` if the route has no rooms.
    pub(crate) key_rule: Option<u64>,
    pub(crate) time: RequestLimits,
    /// Longest pause of the client inside the request's body. `None`: the listener's limit.
    pub(crate) client_idle: Option<Duration>,
    /// Longest pause of the node inside the response's body. `None`: the listener's limit.
    pub(crate) node_idle: Option<Duration>,
    pub(crate) only_reads: bool,
    /// [`RoutePolicy::writes_need_key`], unless all requests only read.
    pub(crate) writes_need_key: bool,
    /// How fresh responses to reads have to be, unless the request says so itself.
    pub(crate) reads: ReadConsistency,
    pub(crate) session_cookie: Option<String>,
    pub(crate) sticky_cookie: Option<Box<RouteCookie>>,
    /// [`RoutePolicy::errors_expected`].
    pub(crate) errors_expected: bool,
    /// [`RoutePolicy::keeps_streams`].
    pub(crate) keeps_streams: bool,
    pub(crate) other_server: Option<Box<OtherServerRules>>,
    pub(crate) rewrite: Option<Box<PathRewrite>>,
    /// The limits of gRPC calls. `None` if the backends do not speak HTTP/2.
    pub(crate) calls: Option<CallLimits>,
}

/// The limits of a gRPC call: only those that the operator has set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CallLimits {
    pub(crate) time: RequestLimits,
    /// Longest pause of either side.
    pub(crate) idle: Option<Duration>,
}

/// The settings of a route whose requests may leave their key's owner, or that tells its backends about the owners.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct OtherServerRules {
    /// With the name of the route.
    pub(crate) busy: Option<(Arc<str>, BusyOptions)>,
    pub(crate) spread: Option<SpreadOptions>,
    pub(crate) retry_statuses: Vec<StatusCode>,
    /// The route's limits in its backup pool.
    pub(crate) backup: Option<RouteLimits>,
    pub(crate) has_owner_headers: bool,
}

impl OtherServerRules {
    /// `None` if the policy has none of these settings.
    pub(crate) fn of(route: &str, policy: &RoutePolicy, backup: Option<RouteLimits>) -> Option<Box<Self>> {
        let busy = policy.busy.map(|busy| (route.into(), busy));
        let spread = if busy.is_some() { None } else { policy.spread };
        let retry_statuses = policy.retry_statuses.clone();
        let rules = Self { busy, spread, retry_statuses, backup, has_owner_headers: policy.owner_headers };
        (rules != Self::default()).then(|| Box::new(rules))
    }
}

impl CallLimits {
    fn new(policy: &RoutePolicy, StreamTimeouts { total, head, idle }: StreamTimeouts) -> Self {
        let limit = |time: Option<Duration>| time.filter(|time| !time.is_zero());
        let time = RequestLimits {
            total: limit(policy.total_timeout.or(total)).unwrap_or(UNLIMITED),
            attempt: limit(policy.head_timeout.or(policy.total_timeout).or(head)).unwrap_or(UNLIMITED),
        };
        Self { time, idle: limit(policy.idle_timeout.or(idle)) }
    }
}

impl RouteLimits {
    /// The limits of each route, in the routes' order. The first one of `pools` is that of routes that name none.
    pub(crate) fn of_all(options: &RoutingOptions, pools: &[PublishedPool]) -> Vec<Self> {
        let limits_of = |route: &crate::RouteOptions| {
            let policy = &route.policy;
            let sticky_cookie = RouteCookie::of(options, route).map(Box::new);
            // A long connection needs its key for the table. These settings change what the key is read from.
            let changes_request =
                options.front_door.iter().chain(&policy.front_door).any(|it| !it.request.is_empty());
            let loses_key = policy.pool_by_key.is_some() && (changes_request || route.key.has_client());
            let calls_in = |pool: &PublishedPool| {
                pool.options.multiplexing.map(|_| CallLimits::new(policy, pool.options.stream_timeouts))
            };
            let limits_in = |pool: usize| {
                let head_timeout = pools[pool].options.head_timeout;
                let total_timeout = total_timeout_in(&pools[pool].options, policy);
                let general = UpstreamOptions { total_timeout, head_timeout, ..options.upstream.clone() };
                let sticky_cookie = sticky_cookie.clone();
                let other_server =
                    OtherServerRules::of(&route.name, policy, None).or_else(|| loses_key.then(Box::default));
                Self {
                    pool,
                    sticky_cookie,
                    other_server,
                    calls: calls_in(&pools[pool]),
                    ..Self::new(policy, &general, route.reads)
                }
            };
            // `RoutingOptions::check` refuses names of other pools.
            let pool = pools.iter().position(|pool| pool.name == policy.pool).unwrap_or(0);
            let by_key = policy.pool_by_key.as_ref().map(|by_key| {
                Box::new(LimitsByKey::new(by_key, &options.tables, (0..pools.len()).map(limits_in)))
            });
            let backup = policy
                .backup_pool
                .as_ref()
                .and_then(|name| pools.iter().position(|pool| pool.name.as_ref() == Some(name)));
            Self {
                key_rule: key_rule(route),
                has_plain_servers: by_key.is_some() || pools[pool].is_plain,
                // A call may have to wait for its pool.
                calls: if by_key.is_some() {
                    pools.iter().find_map(calls_in)
                } else {
                    calls_in(&pools[pool])
                },
                by_key,
                rewrite: policy.rewrite.clone().map(Box::new),
                other_server: OtherServerRules::of(&route.name, policy, backup.map(limits_in))
                    .or_else(|| loses_key.then(Box::default)),
                ..limits_in(pool)
            }
        };
        options.routes.iter().map(limits_of).collect()
    }

    fn new(policy: &RoutePolicy, upstream: &UpstreamOptions, reads: ReadConsistency) -> Self {
        let limit = |time: Duration| if time.is_zero() { UNLIMITED } else { time };
        let idle = policy.idle_timeout.map(limit);
        Self {
            pool: 0,
            by_key: None,
            has_plain_servers: false,
            key_rule: None,
            time: RequestLimits {
                total: policy.total_timeout.map_or(upstream.total_timeout, limit),
                attempt: policy.head_timeout.or(policy.total_timeout).map_or(upstream.head_timeout, limit),
            },
            client_idle: idle,
            node_idle: idle.or(upstream.body_idle_timeout),
            only_reads: policy.only_reads,
            writes_need_key: policy.writes_need_key && !policy.only_reads,
            reads,
            session_cookie: policy.session_cookie.clone(),
            sticky_cookie: None,
            errors_expected: policy.errors_expected,
            keeps_streams: policy.keeps_streams,
            other_server: None,
            rewrite: None,
            calls: None,
        }
    }
}

/// A pool's total timeout for a route. Unless the operator has set it, it leaves room for the route's own `head`.
pub(crate) fn total_timeout_in(pool: &PoolOptions, policy: &RoutePolicy) -> Duration {
    // A program sets the field alone, and no default is shorter than this one.
    let is_shortened = pool.total_timeout < UpstreamOptions::default().total_timeout;
    match policy.head_timeout {
        _ if pool.stream_timeouts.total.is_some() || is_shortened => pool.total_timeout,
        Some(head) if head.is_zero() => UNLIMITED,
        Some(head) if head > pool.head_timeout => {
            let wait = pool.queue.map_or(Duration::ZERO, |queue| queue.time);
            pool.total_timeout.max(wait + head)
        }
        _ => pool.total_timeout,
    }
}

/// The longest time that a route gives an attempt in the pool with this name. A route without a limit does not count.
pub(crate) fn longest_attempt(options: &RoutingOptions, name: Option<&str>, pool: &PoolOptions) -> Duration {
    let may_use_pool = |policy: &&RoutePolicy| {
        policy.pool_by_key.is_some()
            || policy.pool.as_deref() == name
            || policy.backup_pool.as_deref().is_some_and(|backup| Some(backup) == name)
    };
    let policies = options.policies().filter(may_use_pool);
    let of_routes = policies.filter_map(|policy| policy.head_timeout.or(policy.total_timeout));
    of_routes.fold(pool.head_timeout, Duration::max)
}

/// [`RouteLimits::key_rule`].
fn key_rule(route: &crate::RouteOptions) -> Option<u64> {
    let policy = &route.policy;
    let has_key =
        route.key.places().iter().any(|place| !matches!(place, KeySource::Unkeyed | KeySource::Sticky(_)));
    let path = route.key.has_path().then_some(&route.matching.path);
    (has_key && policy.busy.is_none() && !route.reads.is_any()).then(|| {
        BuildHasherDefault::<DefaultHasher>::new()
            .hash_one(format!("{:?}", (&route.key, &route.part, path, policy.pool_by_key.is_some())))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: Duration = Duration::from_secs(1);

    #[test]
    fn route_without_policy_uses_the_global_timeouts() {
        let upstream = UpstreamOptions { body_idle_timeout: Some(S * 300), ..UpstreamOptions::default() };
        let limits = RouteLimits::new(&RoutePolicy::default(), &upstream, ReadConsistency::Any);
        assert_eq!((limits.time.total, limits.time.attempt), (upstream.total_timeout, upstream.head_timeout));
        assert_eq!((limits.client_idle, limits.node_idle), (None, Some(S * 300)));
        assert!(limits.reads.is_any() && !limits.only_reads);
    }

    #[test]
    fn grpc_call_has_only_the_limits_that_are_set_and_those_of_its_route_come_first() {
        let of = |policy: &RoutePolicy, timeouts| {
            let CallLimits { time, idle } = CallLimits::new(policy, timeouts);
            (time.total, time.attempt, idle)
        };
        let (none, set) =
            (RoutePolicy::default(), StreamTimeouts { total: Some(S * 3), head: Some(S), idle: Some(S * 2) });
        assert_eq!(of(&none, StreamTimeouts::default()), (UNLIMITED, UNLIMITED, None));
        assert_eq!(of(&none, set), (S * 3, S, Some(S * 2)));
        let route = RoutePolicy { total_timeout: Some(S * 9), idle_timeout: Some(Duration::ZERO), ..none };
        assert_eq!(of(&route, set), (S * 9, S * 9, None));
    }

    #[test]
    fn timeout_of_a_route_overrides_the_global_one_and_zero_disables_it() {
        let upstream = UpstreamOptions::default();
        let of = |policy| RouteLimits::new(&policy, &upstream, ReadConsistency::Primary);
        let longer = of(RoutePolicy { total_timeout: Some(S * 60), ..RoutePolicy::default() });
        assert_eq!(
            (longer.time.total, longer.time.attempt),
            (S * 60, S * 60),
            "one attempt may use all of the time"
        );
        let policy = RoutePolicy {
            total_timeout: Some(Duration::ZERO),
            head_timeout: Some(S * 5),
            idle_timeout: Some(Duration::ZERO),
            only_reads: true,
            ..RoutePolicy::default()
        };
        let limits = of(policy);
        assert_eq!((limits.time.total, limits.time.attempt), (UNLIMITED, S * 5));
        assert_eq!((limits.client_idle, limits.node_idle), (Some(UNLIMITED), Some(UNLIMITED)));
        assert!(limits.only_reads);
    }
}
