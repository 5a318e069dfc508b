//! Whether a pool of ordinary backends has failover: by its own setting, or else by what its routes need.

use crate::options::{KeySource, RouteError, RouteOptions, RoutingOptions};
use crate::policy::RoutePolicy;

/// What the routes of a pool say about its failover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailoverNeed<'r> {
    /// No request for the pool has a key, so every backend can serve every request.
    NoKeys,
    /// Requests have keys, and no route says that other backends can serve them.
    Undecided,
    /// A setting of a route sends keys to other backends than their owners.
    Needed {
        /// The name of the route.
        route: &'r str,
        /// The name of the setting in a file.
        setting: &'static str,
        /// Another route sends keys to the pool, and has no such setting.
        is_shared: bool,
    },
}

impl FailoverNeed<'_> {
    /// Whether the pool has failover. `setting`: what the pool itself says.
    #[must_use]
    pub fn decide(self, setting: Option<bool>, has_slow_start: bool) -> bool {
        setting.unwrap_or(has_slow_start || self != Self::Undecided)
    }
}

impl RoutingOptions {
    /// What the routes need of a pool. `None` is the pool of the routes that name none.
    #[must_use]
    pub fn failover_need(&self, pool: Option<&str>) -> FailoverNeed<'_> {
        let mut needed_by = None;
        let mut has_undecided_route = false;
        for route in &self.routes {
            let policy = &route.policy;
            let is_reached = match pool {
                Some(name) => policy.reaches(name),
                None => !policy.has_pool() && !policy.has_answer(),
            };
            if !is_reached || route.key == KeySource::Unkeyed {
                continue;
            }
            match setting_that_needs_failover(route, policy, pool) {
                Some(setting) => needed_by = needed_by.or(Some((&route.name, setting))),
                None => has_undecided_route = true,
            }
        }
        match needed_by {
            Some((route, setting)) => FailoverNeed::Needed { route, setting, is_shared: has_undecided_route },
            None if has_undecided_route => FailoverNeed::Undecided,
            None => FailoverNeed::NoKeys,
        }
    }

    /// Whether the pool of the routes that name none has failover.
    #[must_use]
    pub fn has_failover(&self) -> bool {
        self.failover_need(None).decide(self.failover, !self.slow_start.is_zero())
    }

    pub(crate) fn check_failover(&self) -> Result<(), RouteError> {
        let named = self.pools.iter().map(|(name, pool)| (Some(name.as_str()), pool.failover));
        for (pool, failover) in named.chain([(None, self.failover)]) {
            if failover == Some(false)
                && let FailoverNeed::Needed { route, setting, .. } = self.failover_need(pool)
            {
                return Err(RouteError::NeedsFailover { route: route.to_owned(), setting });
            }
        }
        Ok(())
    }
}

/// `busy` and `spread` say nothing about a backup, where they do not act. Nor do they speak for every pool that a table may
/// name.
fn setting_that_needs_failover(
    route: &RouteOptions,
    policy: &RoutePolicy,
    pool: Option<&str>,
) -> Option<&'static str> {
    let is_own_pool = policy.pool_by_key.is_none() && policy.pool.as_deref() == pool;
    if route.key.sticky_cookie().is_some() {
        Some("sticky_cookie")
    } else if is_own_pool && policy.busy.is_some() {
        Some("busy")
    } else if is_own_pool && policy.spread.is_some() {
        Some("spread")
    } else {
        None
    }
}
