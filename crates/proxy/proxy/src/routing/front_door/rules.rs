//! Compiles `front_door.rules` and the guards of routes into rules. [`judge`](super::judge) applies them.
//!
//! | written as | the rule is for | its exceptions are |
//! |---|---|---|
//! | an entry of `front_door.rules` | its `match` | its `except` |
//! | a guard of a route | the route's `match`, in any case and with any final `/` | the earlier routes inside that `match` |
//! | a route's page or redirect, or its share of `front_door` | the route's `match` | all earlier routes |
//!
//! So no order of routes opens a guard. The last kind applies only to another reading of a request.

use std::sync::Arc;

use http::{HeaderName, Method};
use ipnet::IpNet;

use super::FrontDoor;
use super::fit::RequestMatch;
use super::match_set::MatchSet;
use crate::options::{RouteOptions, RoutingOptions};
use crate::policy::RoutePolicy;
use crate::routing::match_index::{IndexEntry, MatchIndex};
use crate::routing::matching::ValueCondition;
use crate::routing::template::{PathTemplate, yaml_texts};

/// Maximum number of access rules of one proxy.
pub const RULES_MAX: usize = 1_024;

/// A printed rule has at most this many entries in a list.
const PRINTED_ENTRIES_MAX: usize = 16;

/// What the clients of some requests must have.
///
/// The rule applies if it fits any reading of a request, or of its rewritten path, that no exception fits.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AccessRule {
    /// The requests that the rule is for. Default: all.
    pub requests: RequestMatch,
    /// The requests among these that it leaves alone.
    pub exceptions: Vec<RequestMatch>,
    /// If this is set, the client must be in one of these networks.
    pub allow: Option<Vec<IpNet>>,
    /// A client in one of these networks is refused.
    pub deny: Vec<IpNet>,
    /// The client must have a certificate that [`EdgeOptions::client_tls`](crate::edge::EdgeOptions::client_tls) has
    /// verified.
    pub requires_certificate: bool,
}

impl AccessRule {
    /// The names in its conditions for headers.
    pub(crate) fn header_names(&self) -> impl Iterator<Item = &HeaderName> {
        self.all_matches().flat_map(|it| &it.conditions.headers).map(|(name, _)| name)
    }

    /// Its own requests, and then its exceptions.
    pub fn all_matches(&self) -> impl Iterator<Item = &RequestMatch> {
        std::iter::once(&self.requests).chain(&self.exceptions)
    }
}

/// All rules of one set of options.
#[derive(Debug)]
pub(crate) struct Rules {
    pub(crate) of_file: RuleList,
    pub(crate) of_guards: RuleList,
    pub(crate) of_routing: RuleList,
    /// The requests that each route frees as an exception.
    pub(super) route_matches: Vec<RequestMatch>,
}

/// Rules in the order of their sources, with an index if they are many.
#[derive(Debug)]
pub(crate) struct RuleList {
    pub(super) rules: Vec<Rule>,
    pub(crate) index: Option<MatchIndex>,
}

#[derive(Debug)]
pub(super) struct Rule {
    pub(super) source: RuleSource,
    pub(super) requests: RequestMatch,
    pub(super) exceptions: Exceptions,
    /// What holds for the requests.
    pub(super) door: Arc<FrontDoor>,
    pub(super) requires_certificate: bool,
    /// The rule does nothing to a client that it admits.
    pub(super) judges_only_clients: bool,
}

/// A position in `front_door.rules`, or in `routes`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RuleSource {
    File(usize),
    Route(usize),
}

#[derive(Debug)]
pub(super) enum Exceptions {
    Written(Vec<RequestMatch>),
    /// Positions of routes, which ascend.
    Routes(Vec<usize>),
    /// All routes before this position.
    RoutesBefore(usize),
}

impl Rules {
    /// `doors`: the whole front door of each route, if there are doors.
    pub(super) fn new(options: &RoutingOptions, doors: &[Option<Arc<FrontDoor>>]) -> Self {
        let routes = &options.routes;
        let sets = Vec::from_iter(
            routes.iter().map(|route| MatchSet::new(&route.matching, &route.policy.conditions)),
        );
        let has_unequal_routes = routes.iter().any(|route| has_own_guards(route) || is_exempt(&route.policy));
        let of_all = options.front_door.as_ref();
        let shares_differ = of_all.is_some_and(FrontDoor::counts_by_key)
            || (has_unequal_routes
                && (of_all.is_some_and(FrontDoor::has_guard) || options.https_port.is_some()));
        let mut of_guards = Vec::new();
        let mut of_routing = Vec::new();
        for (position, route) in routes.iter().enumerate() {
            let is_page = route.policy.front_door.as_ref().is_some_and(FrontDoor::has_page_or_redirect);
            if has_own_guards(route) && !is_page {
                of_guards.push(Rule::of_guard(route, &sets[..=position]));
            }
            if (is_page || shares_differ)
                && let Some(Some(door)) = doors.get(position)
            {
                of_routing.push(Rule::of_routing(position, request_match(route), Arc::clone(door)));
            }
        }
        Self {
            of_file: RuleList::new(options.access_rules.iter().enumerate().map(Rule::of_file).collect()),
            of_guards: RuleList::new(of_guards),
            of_routing: RuleList::new(of_routing),
            route_matches: routes.iter().map(as_exception).collect(),
        }
    }

    /// The rule of an entry of `front_door.rules`, or of a route's own guards.
    pub(super) fn of_source(&self, source: RuleSource) -> Option<&Rule> {
        let rules = match source {
            RuleSource::File(_) => &self.of_file.rules,
            RuleSource::Route(_) => &self.of_guards.rules,
        };
        rules.binary_search_by_key(&source, |rule| rule.source).ok().map(|position| &rules[position])
    }

    /// A rule's requests and what it demands of their clients, in the form of `front_door.rules`.
    pub(super) fn in_yaml(&self, rule: &Rule) -> String {
        let shown = |it: &RequestMatch| MatchSet::new(&it.matching, &it.conditions).to_string();
        let exceptions: Vec<_> = match &rule.exceptions {
            Exceptions::Written(all) => all.iter().collect(),
            Exceptions::Routes(routes) => routes.iter().map(|route| &self.route_matches[*route]).collect(),
            Exceptions::RoutesBefore(end) => self.route_matches[..*end].iter().collect(),
        };
        let networks = |list: &[IpNet]| abridged(list.iter().map(|network| yaml_texts([network])));
        let mut settings = vec![format!("match: {}", shown(&rule.requests))];
        if !exceptions.is_empty() {
            settings.push(format!("except: {}", abridged(exceptions.into_iter().map(shown))));
        }
        settings.extend(rule.door.allow.iter().map(|list| format!("allow: {}", networks(list))));
        if !rule.door.deny.is_empty() {
            settings.push(format!("deny: {}", networks(&rule.door.deny)));
        }
        if rule.requires_certificate {
            settings.push("certificate: required".to_owned());
        }
        settings.extend(rule.door.body_bytes_max.map(|bytes| format!("body_max: {bytes}B")));
        if let Some(answer) = &rule.door.answer {
            settings.push(format!("answer: {{ status: {} }}", answer.status.as_u16()));
        }
        format!("{{ {} }}", settings.join(", "))
    }
}

impl RuleList {
    fn new(rules: Vec<Rule>) -> Self {
        let index = MatchIndex::new(rules.iter().map(|rule| {
            let RequestMatch { matching, conditions } = &rule.requests;
            let of_headers = conditions.headers.iter().map(|(_, it)| it);
            let mut values = of_headers.chain(conditions.query.iter().map(|(_, it)| it));
            // A pattern refuses a value that is too long, whatever the host is.
            let has_pattern = values.any(|it| matches!(it, ValueCondition::Matching(_)));
            let host = if has_pattern { None } else { matching.host.as_ref() };
            IndexEntry { host, path: matching.path.as_ref() }
        }));
        Self { rules, index }
    }
}

impl Rule {
    fn of_file((position, written): (usize, &AccessRule)) -> Self {
        let mut requests = written.requests.clone();
        requests.matching.path = requests.matching.path.map(PathTemplate::with_decoded_slashes);
        Self {
            source: RuleSource::File(position),
            requests,
            exceptions: Exceptions::Written(written.exceptions.clone()),
            door: Arc::new(FrontDoor { allows_plain: true, ..written.address_lists() }),
            requires_certificate: written.requires_certificate,
            judges_only_clients: true,
        }
    }

    /// `sets`: the requests of the earlier routes, and then those of this one.
    fn of_guard(route: &RouteOptions, sets: &[MatchSet<'_>]) -> Self {
        let (own, earlier) = sets.split_last().expect("the route has a set");
        let mut requests = request_match(route);
        requests.matching.path = requests.matching.path.map(PathTemplate::for_guard);
        let guarded = MatchSet::of_guard(&requests.matching, &requests.conditions);
        let is_inside = |at: &usize| guarded.is_opened_by(&earlier[*at], own);
        let exceptions = Exceptions::Routes((0..earlier.len()).filter(is_inside).collect());
        let door = FrontDoor { allows_plain: true, ..route.policy.front_door.clone().unwrap_or_default() };
        Self {
            source: RuleSource::Route(earlier.len()),
            requests,
            exceptions,
            requires_certificate: route.key.demands_certificate(),
            judges_only_clients: door.answer.is_none() && !door.limits_requests(),
            door: Arc::new(door),
        }
    }

    fn of_routing(route: usize, requests: RequestMatch, door: Arc<FrontDoor>) -> Self {
        Self {
            source: RuleSource::Route(route),
            requests,
            exceptions: Exceptions::RoutesBefore(route),
            door,
            requires_certificate: false,
            judges_only_clients: false,
        }
    }

    /// The position of the route that the rule comes from.
    pub(super) fn route(&self) -> Option<usize> {
        match self.source {
            RuleSource::File(_) => None,
            RuleSource::Route(route) => Some(route),
        }
    }
}

impl Exceptions {
    pub(super) fn has_route(&self, route: usize) -> bool {
        match self {
            Self::Written(_) => false,
            Self::Routes(routes) => routes.binary_search(&route).is_ok(),
            Self::RoutesBefore(end) => route < *end,
        }
    }
}

pub(super) fn has_own_guards(route: &RouteOptions) -> bool {
    route.key.demands_certificate() || route.policy.front_door.as_ref().is_some_and(FrontDoor::has_guard)
}

/// Whether a route is free of something that holds for the other routes.
pub(super) fn is_exempt(policy: &RoutePolicy) -> bool {
    policy.front_door.as_ref().is_some_and(|door| door.allows_plain || !door.exemptions.is_empty())
}

fn request_match(route: &RouteOptions) -> RequestMatch {
    RequestMatch { matching: route.matching.clone(), conditions: route.policy.conditions.clone() }
}

/// Servers run the handler of `GET` for `HEAD`. So a list of methods frees `HEAD` only together with `GET`.
fn as_exception(route: &RouteOptions) -> RequestMatch {
    let mut freed = request_match(route);
    let methods = &mut freed.conditions.methods;
    if !methods.contains(&Method::GET) && methods.iter().any(|method| method != Method::HEAD) {
        methods.retain(|method| method != Method::HEAD);
    }
    freed
}

/// A list in YAML, which counts the entries that it leaves out.
fn abridged(entries: impl ExactSizeIterator<Item = String>) -> String {
    let more = entries.len().saturating_sub(PRINTED_ENTRIES_MAX);
    let mut shown = Vec::from_iter(entries.take(PRINTED_ENTRIES_MAX));
    if more > 0 {
        shown.push(format!("and {more} more"));
    }
    format!("[{}]", shown.join(", "))
}
