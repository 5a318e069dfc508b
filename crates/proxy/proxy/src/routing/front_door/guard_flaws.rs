//! Finds the earlier routes beside which the guard of a route may not do what its author has meant.

use super::FrontDoor;
use super::match_set::MatchSet;
use super::rules::has_own_guards;
use crate::options::{RouteMatch, RouteOptions, RoutingOptions};
use crate::policy::RoutePolicy;
use crate::routing::pattern::PathSearch;
use crate::routing::template::PathTemplate;

/// A doubt about a route and the guard of a later route. Both are positions in `routes`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuardFlaw {
    /// The earlier route.
    pub route: usize,
    /// The route with the guard.
    pub guard: usize,
    /// What the two routes do to each other.
    pub kind: GuardFlawKind,
}

/// See [`GuardFlaw`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GuardFlawKind {
    /// The earlier route is an exception for all guarded paths, which any client can choose.
    OpenedForAll,
    /// The earlier route names its own paths, hosts, methods or ports, and the guard holds for some of its requests.
    Reached {
        /// The path of such a request.
        path: String,
    },
}

struct ComparedRoute<'r> {
    route: &'r RouteOptions,
    policy: &'r RoutePolicy,
    requests: MatchSet<'r>,
}

impl RoutingOptions {
    /// The first flaw of each kind for each route.
    #[must_use]
    pub fn guard_flaws(&self) -> Vec<GuardFlaw> {
        let routes = Vec::from_iter(self.routes.iter().map(ComparedRoute::new));
        let mut flaws: Vec<GuardFlaw> = Vec::new();
        let mut is_reached = vec![false; routes.len()];
        for (guard, own) in routes.iter().enumerate().filter(|(_, it)| it.has_guard()) {
            let path = own.route.matching.path.clone().map(PathTemplate::for_guard);
            let matching = RouteMatch { path, ..own.route.matching.clone() };
            let guarded = MatchSet::of_guard(&matching, &own.policy.conditions);
            let is_exception = Vec::from_iter(
                routes[..guard].iter().map(|it| guarded.is_opened_by(&it.requests, &own.requests)),
            );
            for (route, earlier) in
                routes[..guard].iter().enumerate().filter(|(_, it)| !it.policy.has_answer())
            {
                if is_exception[route] {
                    if earlier.opens_for_all(own) {
                        flaws.push(GuardFlaw { route, guard, kind: GuardFlawKind::OpenedForAll });
                    }
                    continue;
                }
                if is_reached[route] {
                    continue;
                }
                let PathSearch::Found(path) = earlier.requests.common_path(&guarded) else { continue };
                let is_kept_open = (0..route).any(|at| {
                    is_exception[at]
                        && earlier.requests.covers(&routes[at].requests)
                        && routes[at].has_common_paths(earlier, own)
                });
                if !is_kept_open && !earlier.takes_place_of(own) && !earlier.repeats(own) {
                    is_reached[route] = true;
                    flaws.push(GuardFlaw { route, guard, kind: GuardFlawKind::Reached { path } });
                }
            }
        }
        flaws
    }
}

impl<'r> ComparedRoute<'r> {
    fn new(route: &'r RouteOptions) -> Self {
        let policy = &route.policy;
        Self { route, policy, requests: MatchSet::new(&route.matching, &policy.conditions) }
    }

    fn has_guard(&self) -> bool {
        has_own_guards(self.route)
            && !self.policy.front_door.as_ref().is_some_and(FrontDoor::has_page_or_redirect)
    }

    fn door(&self) -> FrontDoor {
        self.policy.front_door.clone().unwrap_or_default()
    }

    /// Whether this route writes all guards of `guarded`, too.
    fn repeats(&self, guarded: &Self) -> bool {
        let own = self.door();
        let other = guarded.door();
        (own.allow == other.allow || other.allow.is_empty())
            && other.deny.iter().all(|network| own.deny.contains(network))
            && other.request.iter().all(|change| own.request.iter().any(|it| it.name() == change.name()))
            && (other.body_bytes_max.is_none() || own.body_bytes_max == other.body_bytes_max)
            && (other.rate_limits.is_empty() || own.rate_limits == other.rate_limits)
            && other.answer.is_none()
            && (self.route.key.demands_certificate() || !guarded.route.key.demands_certificate())
    }

    /// An own `allow` says which clients pass, so it stands in for every demand.
    fn opens_for_all(&self, guarded: &Self) -> bool {
        let own = self.door();
        let other = guarded.door();
        let drops_demand = !other.allow.is_empty()
            || (!other.deny.is_empty() && own.deny.is_empty())
            || (guarded.route.key.demands_certificate() && !self.route.key.demands_certificate());
        // A pattern has no entries that could be compared.
        let is_in_doubt = guarded.route.matching.path.as_ref().is_some_and(PathTemplate::has_pattern)
            && self.has_conditions_beyond(guarded);
        own.allow.is_empty() && drops_demand && (is_in_doubt || self.takes_place_of(guarded))
    }

    fn has_conditions_beyond(&self, other: &Self) -> bool {
        let [own, other] = [self, other].map(|it| &it.policy.conditions);
        own.headers != other.headers || own.query != other.query
    }

    /// Whether only headers and parameters, which clients choose, keep a whole path and host of `other` from this route.
    fn takes_place_of(&self, other: &Self) -> bool {
        let has_path = match (&self.route.matching.path, &other.route.matching.path) {
            (None, _) => true,
            (Some(own), None) => own.matches("/") && own.matches("/a/b"),
            (Some(own), Some(paths)) => paths.examples(&|_| None).iter().any(|path| {
                let below = format!("{}/x", path.trim_end_matches('/'));
                if paths.matches(&below) { own.matches(&below) } else { own.matches(path) }
            }),
        };
        let has_host = match (&self.route.matching.host, &other.route.matching.host) {
            (Some(own), Some(hosts)) => {
                own.covers(hosts) || hosts.to_string().split(' ').any(|it| own.matches(it))
            }
            (own, _) => own.is_none(),
        };
        has_path && has_host && self.requests.covers_methods_and_ports(&other.requests)
    }

    /// Whether this route takes all paths that two others have in common, as far as that is easy to see.
    fn has_common_paths(&self, one: &Self, other: &Self) -> bool {
        match (&one.route.matching.path, &other.route.matching.path) {
            (Some(_), Some(_)) => true,
            (Some(_), None) => self.requests.paths.covers(&one.requests.paths),
            (None, _) => self.requests.paths.covers(&other.requests.paths),
        }
    }
}
