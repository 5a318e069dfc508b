//! Which route a request takes.

use std::borrow::Cow;

use http::{HeaderName, HeaderValue, Method, Uri, header};
use ringway_choice::Reason;

use crate::options::{KeySource, RouteOptions, RoutingOptions};
use crate::routing::front_door::{FrontDoor, is_preflight};
use crate::routing::head;
use crate::routing::head::RoutingHead;
use crate::routing::match_index::{Candidates, IndexEntry, MatchIndex};
use crate::routing::pattern::{Pattern, SEARCHED_BYTES_MAX};
use crate::routing::percent::{form_decoded, leniently_decoded};
use crate::routing::template::{HostPattern, PathTemplate};

/// What a request must have besides the route's [`RouteMatch`](crate::RouteMatch). An empty list sets no condition.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RouteConditions {
    /// One of these methods.
    pub methods: Vec<Method>,
    /// One of these ports of the listener.
    pub ports: Vec<u16>,
    /// All of these headers.
    pub headers: Vec<(HeaderName, ValueCondition)>,
    /// All of these query parameters. Names and values are decoded like a form.
    pub query: Vec<(String, ValueCondition)>,
}

/// A condition for a header or a query parameter. Of a repeated name, any one value may meet it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ValueCondition {
    /// The name is there, even with an empty value.
    Present,
    /// The name is not there.
    Absent,
    /// The value is this text.
    Equal(String),
    /// The pattern matches the value.
    Matching(Pattern),
}

/// The conditions of a route, with what follows from its other settings.
#[derive(Debug)]
pub(crate) struct Conditions {
    pub(crate) of_policy: RouteConditions,
    /// Whether a CORS preflight meets a condition for a header that it lacks: if it names that header, and if it does not.
    takes_named: bool,
    takes_unnamed: bool,
    /// The route would refuse a preflight.
    refuses_preflights: bool,
    /// The headers of `of_policy` that the front door removes from all requests.
    removed_headers: Vec<HeaderName>,
}

/// The routes among which a search chooses.
#[derive(Clone, Copy)]
pub(crate) struct Routes<'a> {
    /// The routes in their order.
    pub(crate) list: &'a [RouteOptions],
    /// [`Conditions::of_all`].
    pub(crate) conditions: &'a [Conditions],
    /// [`route_index`].
    pub(crate) index: Option<&'a MatchIndex>,
    /// The search skips the routes before this position.
    pub(crate) first: usize,
}

/// The position of a route, and the raw part of the path that is its key, if a part is.
type Match<'r> = (usize, Option<&'r str>);

/// The first route that matches.
#[inline(always)]
pub(crate) fn first_match<'r>(
    routes: Routes<'_>,
    head: RoutingHead<'r>,
    port: u16,
) -> Result<Match<'r>, Reason> {
    if routes.index.is_some() || !routes.conditions.is_empty() {
        return first_matching_candidate(routes, head, port);
    }
    let mut positions = routes.first..routes.list.len();
    positions.find_map(|at| Some((at, matches(&routes.list[at], head)?))).ok_or(Reason::NoRoute)
}

#[inline(never)]
fn first_matching_candidate<'r>(
    routes: Routes<'_>,
    head: RoutingHead<'r>,
    port: u16,
) -> Result<Match<'r>, Reason> {
    let is_long = head.uri.path().len() > SEARCHED_BYTES_MAX;
    for at in routes.candidates(head) {
        let route = &routes.list[at];
        let conditions = routes.conditions.get(at);
        if is_long && has_pattern(route) {
            return Err(Reason::ValueTooLong);
        }
        if let Some(segment) = matches(route, head)
            && conditions.map_or(Ok(true), |conditions| conditions.are_met(head, port))?
        {
            return Ok((at, segment));
        }
    }
    Err(Reason::NoRoute)
}

/// The index of these routes, if they are many.
pub(crate) fn route_index(routes: &[RouteOptions]) -> Option<MatchIndex> {
    let matches = routes.iter().map(|route| &route.matching);
    MatchIndex::new(matches.map(|it| IndexEntry { host: it.host.as_ref(), path: it.path.as_ref() }))
}

impl<'a> Routes<'a> {
    /// A search that knows only the [`RouteMatch`](crate::RouteMatch) of each route.
    pub(crate) fn without_conditions(list: &'a [RouteOptions]) -> Self {
        Self { list, conditions: &[], index: None, first: 0 }
    }

    /// A search for this route alone.
    pub(crate) fn only(self, route: usize) -> Self {
        Self { list: &self.list[..=route], index: None, first: route, ..self }
    }

    /// The routes that may match.
    #[inline(always)]
    pub(crate) fn candidates(self, head: RoutingHead<'_>) -> Candidates {
        let lookup = |index: &MatchIndex| {
            let host = if index.has_hosts() { head::host(head) } else { None };
            index.lookup(host, head.uri.path())
        };
        Candidates { range: self.first..self.list.len(), found: self.index.map(lookup) }
    }
}

/// `None` if the route does not match. Otherwise the raw path segment that holds the key, if a segment does.
#[inline(never)]
fn matches<'r>(route: &RouteOptions, head: RoutingHead<'r>) -> Option<Option<&'r str>> {
    let matching = &route.matching;
    if matching.method.as_ref().is_some_and(|method| method != head.method) {
        return None;
    }
    let segment = match (&matching.path, &route.key) {
        (Some(path), KeySource::Path(name)) => path.match_capture(head.uri.path(), name)?,
        (Some(path), _) if !path.matches(head.uri.path()) => return None,
        _ => None,
    };
    let host_matches = |pattern: &HostPattern| head::host(head).is_some_and(|host| pattern.matches(host));
    matching.host.as_ref().is_none_or(host_matches).then_some(segment)
}

/// Whether the [`RouteMatch`](crate::RouteMatch) of a route holds. Unlike in [`matches()`], the host need not be that of
/// `uri`.
pub(crate) fn is_match(route: &RouteOptions, method: &Method, uri: &Uri, host: Option<&str>) -> bool {
    let matching = &route.matching;
    matching.method.as_ref().is_none_or(|own| own == method)
        && matching.path.as_ref().is_none_or(|path| path.matches(uri.path()))
        && matching.host.as_ref().is_none_or(|pattern| host.is_some_and(|host| pattern.matches(host)))
}

fn has_pattern(route: &RouteOptions) -> bool {
    route.matching.path.as_ref().is_some_and(PathTemplate::has_pattern)
}

fn allows<T: PartialEq>(list: &[T], value: &T) -> bool {
    list.is_empty() || list.contains(value)
}

impl Conditions {
    /// The conditions in the routes' order. Empty if no route has a condition or a pattern.
    pub(crate) fn of_all(options: &RoutingOptions) -> Vec<Self> {
        let has_cors =
            |route: &RouteOptions| route.policy.front_door.as_ref().is_some_and(|door| door.cors.is_some());
        let last_with_cors = options.routes.iter().rposition(has_cors);
        let removed = options.removed_headers();
        let of_route = |(at, route): (usize, &RouteOptions)| {
            let (has_cors, refuses) =
                (has_cors(route), route.policy.front_door.as_ref().is_some_and(FrontDoor::refuses_clients));
            // The later request may belong to a later route, so a route in doubt must not spoil that route's preflight.
            let is_harmless = !refuses && last_with_cors <= Some(at);
            let of_policy = route.policy.conditions.clone();
            let names = of_policy.headers.iter().map(|(name, _)| name);
            Self {
                removed_headers: names.filter(|name| removed.contains(name)).cloned().collect(),
                of_policy,
                takes_named: has_cors || is_harmless,
                takes_unnamed: has_cors && is_harmless,
                refuses_preflights: refuses && !has_cors,
            }
        };
        let all: Vec<Self> = options.routes.iter().enumerate().map(of_route).collect();
        let is_needed = all.iter().any(|it| it.of_policy != RouteConditions::default());
        if is_needed || options.routes.iter().any(has_pattern) { all } else { Vec::new() }
    }

    fn are_met(&self, head: RoutingHead<'_>, port: u16) -> Result<bool, Reason> {
        Ok(allows(&self.of_policy.ports, &port)
            && self.of_policy.fit_request_line(head.method, head.uri)?
            && self.fit_headers(head)?)
    }

    pub(crate) fn fit_headers(&self, head: RoutingHead<'_>) -> Result<bool, Reason> {
        self.of_policy.headers.iter().try_fold(true, |is_met, (name, condition)| {
            let mut values = header_values(head, name, &self.removed_headers).peekable();
            if values.peek().is_none() && is_preflight(head) && !self.removed_headers.contains(name) {
                return Ok(is_met && self.may_fit_after_preflight(head, name, condition));
            }
            Ok(is_met && condition.is_met(values)?)
        })
    }

    /// A CORS preflight only names the headers of the later request, and does not name `Cookie`.
    fn may_fit_after_preflight(
        &self,
        head: RoutingHead<'_>,
        name: &HeaderName,
        condition: &ValueCondition,
    ) -> bool {
        let lists = head.headers.get_all(header::ACCESS_CONTROL_REQUEST_HEADERS).iter();
        let mut names = lists.flat_map(|list| list.as_bytes().split(|byte| *byte == b','));
        let is_named = names.any(|named| named.trim_ascii().eq_ignore_ascii_case(name.as_ref()));
        match (condition, is_named) {
            (ValueCondition::Absent, _) => !is_named && !self.refuses_preflights,
            (_, true) => self.takes_named,
            (_, false) => self.takes_unnamed,
        }
    }
}

impl RouteConditions {
    /// Whether these conditions hold for every request that meets `other`, as far as their texts show.
    #[must_use]
    pub fn cover(&self, other: &Self) -> bool {
        self.cover_port_and_headers(other)
            && covers(&self.methods, &other.methods)
            && self.query.iter().all(|it| other.query.contains(it))
    }

    pub(crate) fn cover_port_and_headers(&self, other: &Self) -> bool {
        covers(&self.ports, &other.ports) && self.headers.iter().all(|it| other.headers.contains(it))
    }

    pub(crate) fn fit_request_line(&self, method: &Method, uri: &Uri) -> Result<bool, Reason> {
        self.query.iter().try_fold(allows(&self.methods, method), |is_met, (name, condition)| {
            Ok(is_met && condition.is_met(parameter_values(uri.query().unwrap_or_default(), name))?)
        })
    }
}

/// The values of a header, as conditions see them.
pub(crate) fn header_values<'r>(
    head: RoutingHead<'r>,
    name: &HeaderName,
    removed: &[HeaderName],
) -> impl Iterator<Item = &'r [u8]> + use<'r> {
    let fields = (!removed.contains(name)).then(|| head.headers.get_all(name));
    let values = fields.into_iter().flatten().map(HeaderValue::as_bytes).map(<[u8]>::trim_ascii);
    let authority = if name == header::HOST { head.uri.authority() } else { None };
    values.chain(authority.map(|it| it.as_str().as_bytes()))
}

/// The decoded values of a query parameter.
pub(crate) fn parameter_values<'q>(query: &'q str, name: &str) -> impl Iterator<Item = Cow<'q, [u8]>> {
    head::raw_parameters(query, name)
        .map(|raw| form_decoded(raw).unwrap_or_else(|_| leniently_decoded(raw).into()))
}

fn covers<T: PartialEq>(wide: &[T], narrow: &[T]) -> bool {
    wide.is_empty() || (!narrow.is_empty() && narrow.iter().all(|it| wide.contains(it)))
}

impl ValueCondition {
    pub(crate) fn is_met(&self, mut values: impl Iterator<Item = impl AsRef<[u8]>>) -> Result<bool, Reason> {
        match self {
            Self::Present => Ok(values.next().is_some()),
            Self::Absent => Ok(values.next().is_none()),
            Self::Equal(text) => Ok(values.any(|value| value.as_ref() == text.as_bytes())),
            Self::Matching(pattern) => values.try_fold(false, |is_met, value| match value.as_ref() {
                long if long.len() > SEARCHED_BYTES_MAX => Err(Reason::ValueTooLong),
                value => Ok(is_met || pattern.matches(value)),
            }),
        }
    }
}
