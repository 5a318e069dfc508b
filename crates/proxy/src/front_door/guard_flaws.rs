//! Finds the earlier routes beside which the guard of a route may not do what its author has meant.

use super::FrontDoor;
use super::match_set::MatchSet;
use super::rules::has_own_guards;
use crate::options::{RouteMatch, RouteOptions, RoutingOptions};
use crate::pattern::PathSearch;
use crate::policy::RoutePolicy;
use crate::template::PathTemplate;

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
        let policies = self.policies_in_order();
        let compared = |(route, policy)| ComparedRoute::new(route, policy);
        let routes = Vec::from_iter(self.routes.iter().zip(&policies).map(compared));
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
                if is_reached[route]
                    || earlier.takes_place_of(own)
                    || earlier.policy.front_door == own.policy.front_door
                {
                    continue;
                }
                let PathSearch::Found(path) = earlier.requests.common_path(&guarded) else { continue };
                let is_kept_open =
                    (0..route).any(|at| is_exception[at] && earlier.requests.covers(&routes[at].requests));
                if !is_kept_open {
                    is_reached[route] = true;
                    flaws.push(GuardFlaw { route, guard, kind: GuardFlawKind::Reached { path } });
                }
            }
        }
        flaws
    }
}

impl<'r> ComparedRoute<'r> {
    fn new(route: &'r RouteOptions, policy: &'r RoutePolicy) -> Self {
        Self { route, policy, requests: MatchSet::new(&route.matching, &policy.conditions) }
    }

    fn has_guard(&self) -> bool {
        has_own_guards(self.route, self.policy)
            && !self.policy.front_door.as_ref().is_some_and(FrontDoor::has_page_or_redirect)
    }

    fn judges_clients(&self) -> bool {
        self.route.key.demands_certificate()
            || self.policy.front_door.as_ref().is_some_and(FrontDoor::has_lists)
    }

    fn opens_for_all(&self, guarded: &Self) -> bool {
        guarded.judges_clients() && !self.judges_clients() && self.takes_place_of(guarded)
    }

    /// Whether only headers and parameters, which clients choose, keep the requests of `other` from this route.
    fn takes_place_of(&self, other: &Self) -> bool {
        let has_paths = match (&self.route.matching.path, &other.route.matching.path) {
            (None, _) => true,
            (Some(own), None) => own.matches("/") && own.matches("/a/b"),
            (Some(own), Some(paths)) => paths.examples(&|_| None).iter().all(|path| own.matches(path)),
        };
        has_paths && self.requests.covers_listeners_and_methods(&other.requests)
    }
}
