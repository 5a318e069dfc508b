//! What follows from the options for the choice of a route and for all guards. It has no socket and no clock, so
//! workers, `ringway explain` and tests get the same decisions from it.

use std::borrow::Cow;
use std::sync::Arc;

use http::{HeaderName, StatusCode, Uri};
use ringway_choice::Reason;

use super::client_address::ClientAddress;
use super::cors::is_preflight;
use super::rules::{Rule, RuleSource, Rules, has_own_guards, is_exempt};
use super::{AccessRule, FrontDoor, HeaderChange, fit};
use crate::options::{ROUTES_MAX, RouteMatch, RouteOptions, RoutingOptions};
use crate::policy::RoutePolicy;
use crate::routing::front_door::RULES_MAX;
use crate::routing::head::RoutingHead;
use crate::routing::key::Sender;
use crate::routing::match_index::{MatchIndex, Positions};
use crate::routing::matching::{self, Conditions, RouteConditions, Routes};
use crate::routing::rewrite::RewriteGuards;

const _: () = assert!(ROUTES_MAX <= Positions::CAPACITY && RULES_MAX <= Positions::CAPACITY);

/// The guards of one set of options. All workers share it.
#[derive(Debug)]
pub(crate) struct AccessControl {
    pub(crate) options: Arc<RoutingOptions>,
    /// [`Conditions::of_all`].
    pub(crate) conditions: Vec<Conditions>,
    /// [`matching::route_index`].
    pub(crate) route_index: Option<MatchIndex>,
    pub(crate) rules: Rules,
    /// [`front_doors`].
    doors: Vec<Option<Arc<FrontDoor>>>,
    pub(super) rewrite_guards: RewriteGuards,
    /// [`RoutingOptions::removed_headers`].
    pub(super) removed_headers: Vec<HeaderName>,
    /// The headers that rules depend on. Backends must not get them under another spelling.
    pub(super) headers_of_rules: Vec<HeaderName>,
    /// The choice of a route depends on a parameter of the query.
    has_routes_by_query: bool,
    /// A route to ordinary servers writes request headers of its own.
    pub(super) has_routes_with_values: bool,
}

/// A request before the guards.
#[derive(Clone, Copy)]
pub(crate) struct Applicant<'a> {
    pub(crate) head: RoutingHead<'a>,
    pub(crate) sender: &'a Sender<'a>,
    pub(crate) address: ClientAddress<'a>,
    /// The client has a verified certificate.
    pub(crate) has_certificate: bool,
    pub(crate) route: Option<usize>,
    /// The hashed part of the key. `None` if it is in the unread body, and empty if the request has none.
    pub(crate) key: Option<&'a [u8]>,
}

/// Why a request gets an error.
#[derive(Debug)]
pub(crate) struct Refusal {
    pub(crate) reason: Reason,
    /// For the operator. It may name routes and rules.
    pub(crate) cause: Cow<'static, str>,
    /// The client may read `cause`, too.
    pub(crate) is_public: bool,
    /// Where the rule that refuses the client is written.
    pub(super) source: Option<RuleSource>,
}

impl From<Reason> for Refusal {
    fn from(reason: Reason) -> Self {
        Self { reason, cause: reason.title().into(), is_public: false, source: None }
    }
}

impl Refusal {
    pub(super) fn public(reason: Reason, cause: impl Into<Cow<'static, str>>) -> Self {
        Self { reason, cause: cause.into(), is_public: true, source: None }
    }

    /// `guard` refuses the client's address or demands a certificate, for this reading of the path.
    pub(super) fn of_client(reason: Reason, guard: &str, path: &str, source: Option<RuleSource>) -> Self {
        let verb =
            if reason == Reason::AddressDenied { "refuses the client" } else { "demands a certificate" };
        Self { reason, cause: format!("{guard} {verb} for the path {path}").into(), is_public: false, source }
    }
}

impl AccessControl {
    pub(crate) fn new(options: Arc<RoutingOptions>) -> Self {
        let has_routes_with_values = options.policies().any(|policy| {
            let mut changes = policy.front_door.iter().flat_map(|door| &door.request);
            (policy.has_pool() || options.headers.plain_backends) && changes.any(HeaderChange::writes)
        });
        let has_routes_by_query = options.policies().any(|policy| !policy.conditions.query.is_empty());
        let mut headers_of_rules: Vec<_> =
            options.access_rules.iter().flat_map(AccessRule::header_names).cloned().collect();
        headers_of_rules.sort_unstable_by(|a, b| a.as_str().cmp(b.as_str()));
        headers_of_rules.dedup();
        let doors = Vec::from_iter(front_doors(&options).into_iter().map(|door| door.map(Arc::new)));
        Self {
            conditions: Conditions::of_all(&options),
            route_index: matching::route_index(&options.routes),
            rules: Rules::new(&options, &doors),
            doors,
            rewrite_guards: RewriteGuards::new(&options.routes),
            removed_headers: options.removed_headers(),
            headers_of_rules,
            has_routes_by_query,
            has_routes_with_values,
            options,
        }
    }

    /// All routes, with their conditions and their index.
    #[inline]
    pub(crate) fn routes(&self) -> Routes<'_> {
        Routes {
            list: &self.options.routes,
            conditions: &self.conditions,
            index: self.route_index.as_ref(),
            first: 0,
        }
    }

    #[inline]
    pub(crate) fn has_doors(&self) -> bool {
        !self.doors.is_empty()
    }

    /// The front door of a route, or of requests without a route.
    #[inline]
    pub(crate) fn door(&self, route: Option<usize>) -> Option<&FrontDoor> {
        if !self.has_doors() {
            return None;
        }
        self.doors.get(route.unwrap_or(self.options.routes.len()))?.as_deref()
    }

    pub(super) fn policy(&self, route: usize) -> &RoutePolicy {
        &self.options.routes[route].policy
    }

    /// Whether the proxy answers all requests of a route itself.
    pub(crate) fn has_answer(&self, route: usize) -> bool {
        self.policy(route).has_answer()
    }

    /// The route of a request that a backend may get. The guards of routes do not hold for any other request.
    pub(super) fn forwarding_route(&self, applicant: &Applicant<'_>) -> Option<usize> {
        let route = applicant.route?;
        let has_cors = self.door(Some(route)).is_some_and(|door| door.cors.is_some());
        let is_answered = self.has_answer(route) || (has_cors && is_preflight(applicant.head));
        (!is_answered).then_some(route)
    }

    /// The rule that a route's own guards have become.
    pub(super) fn rule_of_route(&self, route: usize) -> Option<&Rule> {
        self.rules.of_source(RuleSource::Route(route))
    }

    /// Whether a request may have another route at a server that also ends a parameter at `;`.
    pub(super) fn has_ambiguous_query(&self, head: RoutingHead<'_>) -> bool {
        self.has_routes_by_query && head.uri.query().is_some_and(|query| query.contains(';'))
    }

    /// Whether a route responds with 404 to all requests that are left, as the proxy would without it.
    pub(super) fn stands_for_no_route(&self, route: usize) -> bool {
        stands_for_no_route(&self.options.routes[route])
    }

    /// Whether a route leads to ordinary servers, and not to storage nodes.
    pub(super) fn has_plain_servers(&self, route: usize) -> bool {
        self.policy(route).has_pool() || self.options.headers.plain_backends
    }

    /// Whether two routes lead to the same servers.
    pub(super) fn have_same_pool(&self, one: usize, other: usize) -> bool {
        let [one, other] = [one, other].map(|route| self.policy(route));
        one.pool == other.pool && one.pool_by_key == other.pool_by_key
    }

    /// [`fit::is_certain`] for a request that has taken this route.
    pub(super) fn is_certain(&self, route: usize, head: RoutingHead<'_>) -> bool {
        fit::is_certain(&self.policy(route).conditions, head, &self.removed_headers)
    }

    /// The client's path, and the one for which its route's rewrite has the same result without merging slashes.
    pub(super) fn client_paths<'p>(&self, route: usize, sent: &'p str) -> Vec<Cow<'p, str>> {
        let merged = self.policy(route).rewrite.as_ref().and_then(|it| it.without_merged_slashes(sent));
        std::iter::once(sent.into()).chain(merged.map(Cow::Owned)).collect()
    }

    /// The target that the backend gets, if the route has a rewrite.
    ///
    /// *Errors*: the path cannot be rewritten, or guards could not tell which path it becomes.
    pub(crate) fn rewritten(&self, route: usize, sent: &Uri) -> Result<Option<Uri>, Reason> {
        let Some(rewrite) = &self.policy(route).rewrite else { return Ok(None) };
        if rewrite.misleads_guards(sent.path()) && self.may_guard_a_part_of(route) {
            return Err(Reason::RewriteRefused);
        }
        rewrite.target(sent).map(Some)
    }

    /// Whether a rule or another route may guard some paths of this route more strictly.
    #[cold]
    fn may_guard_a_part_of(&self, own: usize) -> bool {
        let guards_paths = |other: usize| {
            let route = &self.options.routes[other];
            other != own && route.matching.path.is_some() && has_own_guards(route)
        };
        let mut of_rules = self.options.access_rules.iter().flat_map(AccessRule::all_matches);
        of_rules.any(|it| it.matching.path.is_some())
            || is_exempt(self.policy(own))
            || (0..self.options.routes.len()).any(guards_paths)
    }
}

impl RoutingOptions {
    /// The headers that the front door of all routes removes from requests. No condition sees them.
    #[must_use]
    pub fn removed_headers(&self) -> Vec<HeaderName> {
        let changes = self.front_door.iter().flat_map(|door| &door.request);
        changes.filter(|it| matches!(it, HeaderChange::Remove(_))).map(|it| it.name().clone()).collect()
    }
}

fn stands_for_no_route(route: &RouteOptions) -> bool {
    let policy = &route.policy;
    let answer = policy.front_door.as_ref().and_then(|door| door.answer.as_ref());
    let RouteMatch { path, host, method } = &route.matching;
    answer.is_some_and(|answer| answer.status == StatusCode::NOT_FOUND)
        && path.as_ref().is_none_or(|path| path.to_string() == "/**")
        && host.is_none()
        && method.is_none()
        && policy.conditions == RouteConditions::default()
}

/// The front door of each route, and then that of requests without a route. Empty if there is none.
pub(crate) fn front_doors(options: &RoutingOptions) -> Vec<Option<FrontDoor>> {
    // These are applied at the door, too.
    let needs_door = options.https_port.is_some()
        || !options.access_rules.is_empty()
        || options.routes.iter().any(|route| route.key.demands_certificate());
    let of_all = options.front_door.clone().or_else(|| needs_door.then(FrontDoor::default));
    let no_door = FrontDoor::default();
    let mut doors = Vec::new();
    for route in &options.routes {
        doors.push(match route.policy.front_door.as_ref() {
            Some(own) => Some(own.behind(of_all.as_ref().unwrap_or(&no_door))),
            None => of_all.clone(),
        });
    }
    doors.push(of_all);
    if doors.iter().any(Option::is_some) { doors } else { Vec::new() }
}
