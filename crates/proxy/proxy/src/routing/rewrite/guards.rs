//! A rewrite must not pass a guard: `/api/{rest...}` to `/{rest}` would open the backend's `/admin`.
//!
//! [`RewriteGuards`] says which rules hold behind each rewrite. [`RoutingOptions::passed_guards`] tells the operator in
//! advance, by an example, so it need not find every case.

use std::cell::LazyCell;
use std::collections::BTreeMap;

use ipnet::IpNet;

use super::PathRewrite;
use crate::options::{RouteOptions, RoutingOptions};
use crate::policy::RoutePolicy;
use crate::routing::front_door::{FixedAnswer, FrontDoor, HeaderChange, is_encoded, is_plain};
use crate::routing::template::{ANY_SEGMENT, PathTemplate};

/// A route that takes all of these as the rest of a path counts as taking any.
const ANY_RESTS: [&str; 4] = [ANY_SEGMENT, "z", "0.-_", "a/b/c/"];

/// A rewrite that can lead to the path of a guarded route.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PassedGuard {
    /// The position of the route with the rewrite.
    pub route: usize,
    /// The position of the guarded route.
    pub guard: usize,
    /// A client's path and its rewritten form. `None`: a pattern leaves open whether there is such a path.
    pub example: Option<(String, String)>,
}

/// For each route, the guards that its rewrite can lead to.
///
/// *Cost*: each guarded route is copied once. Most pairs of routes are ruled out by their pools and prefixes.
#[derive(Debug)]
pub(crate) struct RewriteGuards {
    guarded: Vec<GuardedRoute>,
    links: Vec<Vec<Link>>,
}

/// A route with guards, and the paths of backends that it stands for.
#[derive(Debug)]
struct GuardedRoute {
    route: usize,
    door: FrontDoor,
    demands_certificate: bool,
    path: Option<PathTemplate>,
    /// Paths of clients that `path` matches.
    examples: Vec<String>,
    /// Turns the guarded paths of clients into those of the backend.
    rewrite: Option<PathRewrite>,
    /// [`PathRewrite::fixed_segments`] of `rewrite`.
    fixed_segments: Vec<Option<String>>,
    /// The route whose pool the guards protect. `None`: any pool.
    protected_route: Option<usize>,
    takes_all_paths: bool,
}

/// A rewrite can lead to the guarded route at this position of [`RewriteGuards::guarded`].
#[derive(Debug, Clone, Copy)]
struct Link {
    guarded: usize,
    /// All rewritten requests fit the guarded route.
    is_alias: bool,
    /// Fixed segments differ, so only an unusual spelling leads there. Examples have none.
    is_apart: bool,
}

/// The guards of a route, as they apply to the results of another route's rewrite. docs/reference/access-rules.md has
/// the rules.
#[derive(Clone, Copy)]
pub(crate) struct GuardBehind<'a> {
    guarded: &'a GuardedRoute,
    routes: &'a [RouteOptions],
    /// The position of the route with the rewrite.
    own: usize,
    is_alias: bool,
    is_apart: bool,
}

impl RewriteGuards {
    pub(crate) fn new(routes: &[RouteOptions]) -> Self {
        let mut this = Self { guarded: Vec::new(), links: vec![Vec::new(); routes.len()] };
        if routes.iter().all(|route| route.policy.rewrite.is_none()) {
            return this;
        }
        this.guarded = (0..routes.len()).filter_map(|at| GuardedRoute::of(routes, at)).collect();
        // For some results of a rewrite, which guarded routes take all of them. Many rewrites have the same results.
        let mut takers: BTreeMap<Vec<String>, Vec<Option<bool>>> = BTreeMap::new();
        for (own, route) in routes.iter().enumerate() {
            let Some(rewrite) = &route.policy.rewrite else { continue };
            let results = rewrite.some_results();
            let takers = takers.entry(results.clone()).or_insert_with(|| vec![None; this.guarded.len()]);
            let traits = RewriteTraits::of(rewrite);
            for (at, guarded) in this.guarded.iter().enumerate() {
                if guarded.route == own || !guarded.may_hold_for(&traits, route, routes) {
                    continue;
                }
                let is_apart = differ(&traits.fixed_segments, &guarded.fixed_segments);
                let is_alias = !is_apart
                    && covers(&routes[guarded.route], route)
                    && *takers[at].get_or_insert_with(|| results.iter().all(|it| guarded.leads_to(it)));
                if (GuardBehind { guarded, routes, own, is_alias, is_apart }).has_guard() {
                    this.links[own].push(Link { guarded: at, is_alias, is_apart });
                }
            }
        }
        this
    }

    /// The guards behind the rewrite of the route `own`.
    pub(crate) fn behind<'a>(
        &'a self,
        own: usize,
        routes: &'a [RouteOptions],
    ) -> impl Iterator<Item = GuardBehind<'a>> {
        self.links[own].iter().map(move |link| GuardBehind {
            guarded: &self.guarded[link.guarded],
            routes,
            own,
            is_alias: link.is_alias,
            is_apart: link.is_apart,
        })
    }
}

impl RoutingOptions {
    /// The rewrites that lead to a path which is refused to some clients, although no earlier route takes these requests.
    #[must_use]
    pub fn passed_guards(&self) -> Vec<PassedGuard> {
        let routes = &self.routes;
        let guards = RewriteGuards::new(routes);
        let aims = LazyCell::new(|| {
            guards
                .guarded
                .iter()
                .map(|it| (it.route, it.paths_at_backend(routes)))
                .collect::<BTreeMap<_, _>>()
        });
        let of_route = |own: usize| {
            let mut undecided = None;
            for guard in guards.behind(own, routes).filter(GuardBehind::refuses_clients) {
                match guard.passed(routes, &aims[&guard.route()]) {
                    Some(passed) if passed.example.is_some() => return Some(passed),
                    passed => undecided = undecided.or(passed),
                }
            }
            undecided
        };
        (0..routes.len()).filter_map(of_route).collect()
    }
}

impl<'a> GuardBehind<'a> {
    /// The position of the guarded route.
    pub(crate) fn route(&self) -> usize {
        self.guarded.route
    }

    /// The paths by which the guarded route leads to this path of its backends.
    pub(crate) fn client_paths(&self, at_backend: &str) -> Vec<String> {
        self.guarded.client_paths(at_backend)
    }

    /// Whether an earlier route can open some of the guarded paths at the same backends.
    pub(crate) fn may_be_exception(&self, route: usize) -> bool {
        let earlier = &self.routes[route].policy;
        // The paths of a route with a rewrite are no paths of a backend.
        (earlier.rewrite.is_none() || self.guarded.rewrite.is_some())
            && !earlier.has_answer()
            && may_share_pool(&self.routes[self.own].policy, earlier)
    }

    /// The guards that hold, except the demand for a certificate.
    pub(crate) fn door(&self) -> FrontDoor {
        let door = &self.guarded.door;
        FrontDoor {
            request: self.header_changes().cloned().collect(),
            allow: self.allow().cloned().collect(),
            deny: self.deny().copied().collect(),
            rate_limits: if self.has_rate_limits() { door.rate_limits.clone() } else { Vec::new() },
            body_bytes_max: self.body_bytes_max(),
            answer: self.answer().cloned(),
            allows_plain: true,
            ..FrontDoor::default()
        }
    }

    pub(crate) fn demands_certificate(&self) -> bool {
        self.guarded.demands_certificate && !self.is_opened()
    }

    fn has_guard(&self) -> bool {
        self.refuses_clients()
            || self.demands_certificate()
            || self.has_rate_limits()
            || self.body_bytes_max().is_some()
            || self.header_changes().any(HeaderChange::is_guard)
    }

    fn refuses_clients(&self) -> bool {
        self.answer().is_some() || self.allow().next().is_some() || self.deny().next().is_some()
    }

    /// Whether the route with the rewrite has a front door with this property.
    fn has_own(&self, is_wanted: impl FnOnce(&FrontDoor) -> bool) -> bool {
        self.routes[self.own].policy.front_door.as_ref().is_some_and(is_wanted)
    }

    /// Whether an alias says by its own `allow` which clients pass.
    fn is_opened(&self) -> bool {
        self.is_alias && self.has_own(|own| !own.allow.is_empty())
    }

    /// Whether an alias replaces a limit or a header. Of two rewrites to the same paths, neither has the backend's own
    /// name for them.
    fn is_replaced(&self, is_same_kind: impl FnOnce(&FrontDoor) -> bool) -> bool {
        self.is_alias && (self.guarded.rewrite.is_some() || self.has_own(is_same_kind))
    }

    fn answer(&self) -> Option<&'a FixedAnswer> {
        if self.is_opened() { None } else { self.guarded.door.answer.as_ref() }
    }

    fn allow(&self) -> impl Iterator<Item = &'a Vec<IpNet>> {
        let lists = if self.is_opened() { &[][..] } else { &self.guarded.door.allow };
        lists.iter().filter(|list| !admits_all(list) && !self.has_own(|own| own.allow.contains(list)))
    }

    fn deny(&self) -> impl Iterator<Item = &'a IpNet> {
        let is_replaced = self.is_alias && self.has_own(FrontDoor::has_lists);
        let networks = if is_replaced { &[][..] } else { &self.guarded.door.deny };
        networks.iter().filter(|network| !self.has_own(|own| own.deny.contains(network)))
    }

    fn has_rate_limits(&self) -> bool {
        !self.guarded.door.rate_limits.is_empty() && !self.is_replaced(|own| !own.rate_limits.is_empty())
    }

    fn body_bytes_max(&self) -> Option<u64> {
        if self.is_replaced(|own| own.body_bytes_max.is_some()) {
            None
        } else {
            self.guarded.door.body_bytes_max
        }
    }

    fn header_changes(&self) -> impl Iterator<Item = &'a HeaderChange> {
        self.guarded.door.request.iter().filter(|change| {
            !self.is_replaced(|own| own.request.iter().any(|it| it.is_guard() && it.name() == change.name()))
        })
    }

    /// Looks for a client's path that the rewrite turns into a guarded one. `aims` are such paths of the backend.
    fn passed(&self, routes: &[RouteOptions], aims: &[String]) -> Option<PassedGuard> {
        let Self { guarded, own: route, .. } = *self;
        let guard = guarded.route;
        let own = &routes[route];
        if self.is_apart || !may_meet(own, &routes[guard]) {
            return None;
        }
        let rewrite = own.policy.rewrite.as_ref()?;
        let is_taken = |at: usize, path: &str| takes(&routes[at], path) && may_meet(own, &routes[at]);
        let passes = |sent: String| {
            let result = rewrite.of_text(&sent).ok()?;
            let is_freed = |path: &str| (0..guard).any(|at| self.may_be_exception(at) && is_taken(at, path));
            let is_guarded = self.client_paths(&result).iter().any(|path| !is_freed(path));
            (is_guarded && !(0..route).any(|at| is_taken(at, &sent))).then_some((sent, result))
        };
        let aims = aims.iter().map(String::as_str).chain([""]);
        let example = aims.flat_map(|aim| rewrite.paths_towards(aim)).find_map(passes);
        let may_overlap = match &guarded.rewrite {
            Some(other) => {
                other.prefix.starts_with(&rewrite.prefix) || rewrite.prefix.starts_with(&other.prefix)
            }
            None => guarded.path.as_ref().map_or(guard > route, |path| path.may_begin_with(&rewrite.prefix)),
        };
        let paths = guarded.rewrite.iter().chain([rewrite]).map(|it| &it.from);
        let has_pattern = paths.chain(&guarded.path).any(PathTemplate::has_pattern);
        let comes_first = guard < route && guarded.is_inside(rewrite, &guarded.examples);
        let is_undecided = has_pattern && may_overlap && !comes_first;
        (example.is_some() || is_undecided).then_some(PassedGuard { route, guard, example })
    }
}

/// What [`GuardedRoute::may_hold_for`] asks about a rewrite for each guarded route.
struct RewriteTraits<'r> {
    rewrite: &'r PathRewrite,
    drops_a_part: bool,
    /// Every reading of every result begins with this text. It is empty if the prefix itself has several readings.
    stem: &'r str,
    fixed_segments: Vec<Option<String>>,
}

impl<'r> RewriteTraits<'r> {
    fn of(rewrite: &'r PathRewrite) -> Self {
        let is_unambiguous = is_plain(&rewrite.prefix) && is_encoded(&rewrite.prefix);
        let stem = if is_unambiguous { rewrite.prefix.trim_end_matches('/') } else { "" };
        Self { rewrite, drops_a_part: rewrite.drops_a_part(), stem, fixed_segments: rewrite.fixed_segments() }
    }
}

impl GuardedRoute {
    /// `None` if the route at this position protects no backend.
    fn of(routes: &[RouteOptions], route: usize) -> Option<Self> {
        let own = &routes[route];
        let policy = &own.policy;
        let door = policy.front_door.clone().unwrap_or_default();
        let demands_certificate = own.key.demands_certificate();
        if !door.has_guard() && !demands_certificate {
            return None;
        }
        let path = own.matching.path.clone();
        let mut this = Self {
            route,
            door,
            demands_certificate,
            examples: path.iter().flat_map(|path| path.examples(&|_| None)).collect(),
            path: path.map(PathTemplate::for_guard),
            rewrite: policy.rewrite.clone(),
            fixed_segments: policy.rewrite.as_ref().map(PathRewrite::fixed_segments).unwrap_or_default(),
            protected_route: Some(route),
            takes_all_paths: false,
        };
        this.takes_all_paths = this.leads_to_all_paths();
        match &this.door.answer {
            None => return Some(this),
            // An error for all other paths is the same as no route.
            Some(answer) if answer.status.as_u16() < 400 || this.takes_all_paths => return None,
            Some(_) => {}
        }
        // An error protects the next route for its paths, unless that leaves some requests to further routes.
        let paths = &this.examples;
        let is_next = |at: &usize| {
            let next = &routes[*at];
            !next.policy.has_answer() && paths.iter().any(|path| takes(next, path)) && may_meet(own, next)
        };
        let takes_all =
            |at: &usize| covers(&routes[*at], own) && paths.iter().all(|path| takes(&routes[*at], path));
        this.protected_route = (route..routes.len()).find(is_next).filter(takes_all);
        let next_rewrite = this.protected_route.and_then(|next| routes[next].policy.rewrite.as_ref());
        this.rewrite = next_rewrite.filter(|it| this.is_inside(it, paths)).cloned();
        this.fixed_segments = this.rewrite.as_ref().map(PathRewrite::fixed_segments).unwrap_or_default();
        (!this.leads_to_all_paths()).then_some(this)
    }

    /// `false` if the guards hold for no request of a route with this rewrite.
    fn may_hold_for(
        &self,
        traits: &RewriteTraits<'_>,
        route: &RouteOptions,
        routes: &[RouteOptions],
    ) -> bool {
        let rewrite = traits.rewrite;
        let is_for_one_tenant = || {
            self.rewrite.is_some()
                && traits.drops_a_part
                && self.examples.iter().all(|it| rewrite.from.matches(it))
        };
        self.may_take_result_of(traits)
            && self.protected_route.is_none_or(|at| may_share_pool(&route.policy, &routes[at].policy))
            && may_share_host(route, &routes[self.route])
            && !(self.takes_all_paths && rewrite.has_fixed_prefix())
            && !is_for_one_tenant()
    }

    /// `false` if the fixed beginnings of the paths at the backend differ.
    fn may_take_result_of(&self, RewriteTraits { rewrite, stem, .. }: &RewriteTraits<'_>) -> bool {
        match (&self.rewrite, &self.path) {
            _ if stem.is_empty() => true,
            (Some(own), _) => own.prefix.bytes().zip(stem.bytes()).all(|(a, b)| a.eq_ignore_ascii_case(&b)),
            (None, Some(path)) => rewrite.may_lead_to(path) || path.matches(stem),
            (None, None) => true,
        }
    }

    fn client_paths(&self, at_backend: &str) -> Vec<String> {
        let mut paths = self
            .rewrite
            .as_ref()
            .map_or_else(|| vec![at_backend.to_owned()], |it| it.client_paths(at_backend));
        paths.retain(|path| self.path.as_ref().is_none_or(|own| own.matches(path)));
        paths
    }

    /// The examples as the backend gets them, without those that are paths of another rewrite's clients.
    fn paths_at_backend(&self, routes: &[RouteOptions]) -> Vec<String> {
        let later_rewrites = || routes[self.route..].iter().flat_map(|route| &route.policy.rewrite);
        let at_backend = |path: &String| match &self.rewrite {
            Some(rewrite) => rewrite.of_text(path).ok(),
            None if later_rewrites().any(|it| self.is_inside(it, std::slice::from_ref(path))) => None,
            None => Some(path.clone()),
        };
        self.examples.iter().filter_map(at_backend).collect()
    }

    /// Whether the guard names paths of a rewrite's clients, like `/api/admin` for `/api/{rest...}`, or `/{id}/admin` for
    /// `/{id}/{rest...}`. For the latter, `/admin/users` would be a path of the backend.
    fn is_inside(&self, rewrite: &PathRewrite, examples: &[String]) -> bool {
        let is_inside = |path: &String| {
            if !rewrite.from.matches(path) {
                return false;
            }
            let other = path.replacen('/', "/x", 1);
            !rewrite.from.matches(&other) || self.path.iter().any(|it| it.matches(&other))
        };
        !examples.is_empty() && examples.iter().all(is_inside)
    }

    fn leads_to_all_paths(&self) -> bool {
        ANY_RESTS.iter().all(|rest| self.leads_to(&format!("/{rest}")))
    }

    fn leads_to(&self, at_backend: &str) -> bool {
        !self.client_paths(at_backend).is_empty()
    }
}

impl PathRewrite {
    /// The paths that become this one. Those of a pattern are unknown.
    fn client_paths(&self, at_backend: &str) -> Vec<String> {
        let is_same = |result: String| {
            result.trim_end_matches('/').eq_ignore_ascii_case(at_backend.trim_end_matches('/'))
        };
        let mut paths = self.paths_towards(at_backend);
        paths.retain(|path| self.copies(path).is_some_and(|copies| is_same(self.fill(|at| copies[at]))));
        paths
    }

    /// Results for paths of several shapes. A route that takes all of these counts as taking every result.
    fn some_results(&self) -> Vec<String> {
        let sent = ANY_RESTS.into_iter().flat_map(|rest| self.from.examples(&|_| Some(rest)));
        sent.flat_map(|path| self.of_text(&path)).chain([self.usual_path()]).collect()
    }

    /// The first segments of every result, in lower case, up to a part that may have slashes. `None` is a segment with a
    /// named part.
    fn fixed_segments(&self) -> Vec<Option<String>> {
        if self.from.has_pattern() {
            return Vec::new();
        }
        let mut text = self.prefix.clone();
        for (name, after) in &self.parts {
            let examples = self.from.examples(&|part| (part == name).then_some("a/b"));
            if examples.iter().any(|path| self.from.capture(path, name) == Some("a/b")) {
                break;
            }
            text = text + "{}" + after;
        }
        let whole_segments = text.rsplit_once('/').map_or("", |(before, _)| before).split('/');
        whole_segments.map(|it| (!it.contains("{}")).then(|| it.to_ascii_lowercase())).collect()
    }

    fn drops_a_part(&self) -> bool {
        self.from.part_names().any(|name| self.parts.iter().all(|(copied, _)| copied != name))
    }

    fn has_fixed_prefix(&self) -> bool {
        self.parts.is_empty() || self.prefix.len() > 1
    }

    /// Paths of clients whose named parts are the segments that `aim` has in their places.
    fn paths_towards(&self, aim: &str) -> Vec<String> {
        let mut before = self.prefix.clone();
        let mut values = Vec::new();
        for (name, after) in &self.parts {
            let depth = before.matches('/').count();
            let in_segment = before.rsplit('/').next().unwrap_or_default();
            let value = aim.splitn(depth + 1, '/').nth(depth).and_then(|rest| rest.get(in_segment.len()..));
            // `/admin/{rest}` also stands for `/admin`.
            let value = value.or((!aim.is_empty()).then_some(""));
            values.extend(value.map(|value| (name, value.strip_suffix(after).unwrap_or(value))));
            before += after;
        }
        self.from.examples(&|name| values.iter().find(|(own, _)| *own == name).map(|(_, value)| *value))
    }
}

/// Whether two lists of [`PathRewrite::fixed_segments`] have different texts at some position.
fn differ(one: &[Option<String>], other: &[Option<String>]) -> bool {
    one.iter().zip(other).any(|pair| matches!(pair, (Some(one), Some(other)) if one != other))
}

/// Such a list only says that an alias is meant to be open.
fn admits_all(list: &[IpNet]) -> bool {
    let has_all = |is_ipv4| list.iter().any(|it| it.prefix_len() == 0 && it.addr().is_ipv4() == is_ipv4);
    has_all(true) && has_all(false)
}

fn takes(route: &RouteOptions, path: &str) -> bool {
    route.matching.path.as_ref().is_none_or(|own| own.matches(path))
}

/// A table can name any pool. But a pool that is mounted under a prefix is a service of its own.
fn may_share_pool(own: &RoutePolicy, other: &RoutePolicy) -> bool {
    let is_mounted = own.pool_by_key.is_some() && other.rewrite.is_some();
    (&own.pool, own.pool_by_key.is_some()) == (&other.pool, other.pool_by_key.is_some())
        || (!is_mounted && other.pool.iter().chain(&other.backup_pool).any(|pool| own.reaches(pool)))
}

fn may_share_host(own: &RouteOptions, other: &RouteOptions) -> bool {
    let hosts = own.matching.host.as_ref().zip(other.matching.host.as_ref());
    hosts.is_none_or(|(own, other)| own.overlaps(other))
}

/// Whether `wide` takes every request of `narrow`, apart from its path.
fn covers(wide: &RouteOptions, narrow: &RouteOptions) -> bool {
    [&None, &narrow.matching.host].contains(&&wide.matching.host)
        && [&None, &narrow.matching.method].contains(&&wide.matching.method)
        && wide.policy.conditions.cover(&narrow.policy.conditions)
}

/// Whether `other` can take a request of `own`, apart from its path. A header is no guard.
fn may_meet(own: &RouteOptions, other: &RouteOptions) -> bool {
    fn overlap<T: PartialEq>(one: &[T], other: &[T]) -> bool {
        one.is_empty() || other.is_empty() || one.iter().any(|it| other.contains(it))
    }
    let methods =
        |route: &RouteOptions| [route.matching.method.as_slice(), &route.policy.conditions.methods].concat();
    may_share_host(own, other)
        && overlap(&methods(own), &methods(other))
        && overlap(&own.policy.conditions.ports, &other.policy.conditions.ports)
        && other.policy.conditions.headers.iter().all(|it| own.policy.conditions.headers.contains(it))
}
