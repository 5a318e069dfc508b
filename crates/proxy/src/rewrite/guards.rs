//! A rewrite must not pass a guard: `/api/{rest...}` to `/{rest}` would open the backend's `/admin`.
//!
//! The front door applies [`guards_behind`] a rewrite to each request. [`RoutingOptions::passed_guards`] tells the
//! operator in advance, by an example, so it need not find every case.

use std::cell::LazyCell;
use std::sync::Arc;

use super::PathRewrite;
use crate::front_door::FrontDoor;
use crate::options::{RouteOptions, RoutingOptions};
use crate::policy::RoutePolicy;
use crate::template::{ANY_SEGMENT, PathTemplate};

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

/// The guards of a route, as they apply to the results of another route's rewrite.
#[derive(Debug, Clone)]
pub(crate) struct GuardBehind {
    pub(crate) route: usize,
    pub(crate) door: Arc<FrontDoor>,
    path: Option<PathTemplate>,
    /// Turns the guarded paths of clients into those of the backend.
    rewrite: Option<PathRewrite>,
    /// The routes to the pool of the rewriting route, and whether each has a rewrite.
    same_pool: Arc<[(usize, bool)]>,
}

type Route<'o> = (&'o RouteOptions, &'o RoutePolicy);

/// For each route, the guards that its rewrite can lead to.
pub(crate) fn guards_behind(options: &RoutingOptions) -> Vec<Vec<GuardBehind>> {
    let no_policy = RoutePolicy::default();
    let routes = with_policies(options, &no_policy);
    let guards =
        LazyCell::new(|| (0..routes.len()).filter_map(|at| GuardBehind::of(&routes, at)).collect::<Vec<_>>());
    let behind = |(at, route @ (_, own)): (usize, &Route<'_>)| {
        let rewrite = own.rewrite.as_ref()?;
        let others = guards
            .iter()
            .filter(|(it, pool)| it.route != at && pool.is_none_or(|it| may_share_pool(own, it)));
        let same_pool =
            routes.iter().enumerate().filter(|(_, (_, it))| !it.has_answer() && may_share_pool(own, it));
        let same_pool: Arc<[_]> = same_pool.map(|(at, (_, it))| (at, it.rewrite.is_some())).collect();
        let guards = others.filter_map(|(guard, _)| guard.for_rewrite(rewrite, *route, routes[guard.route]));
        Some(guards.map(|guard| GuardBehind { same_pool: Arc::clone(&same_pool), ..guard }).collect())
    };
    routes.iter().enumerate().map(|own| behind(own).unwrap_or_default()).collect()
}

impl RoutingOptions {
    /// The rewrites that lead to a path which is refused to some clients, although no earlier route takes these requests.
    #[must_use]
    pub fn passed_guards(&self) -> Vec<PassedGuard> {
        let no_policy = RoutePolicy::default();
        let routes = with_policies(self, &no_policy);
        let of_route = |(route, guards): (usize, Vec<GuardBehind>)| {
            let passed = guards.iter().filter_map(|guard| guard.passed_by(&routes, route));
            passed.min_by_key(|passed| passed.example.is_none())
        };
        guards_behind(self).into_iter().enumerate().filter_map(of_route).collect()
    }
}

fn with_policies<'o>(options: &'o RoutingOptions, default: &'o RoutePolicy) -> Vec<Route<'o>> {
    options.routes.iter().map(|route| (route, options.policies.get(&route.name).unwrap_or(default))).collect()
}

impl GuardBehind {
    /// The paths by which the route leads to this path of its backends.
    pub(crate) fn client_paths(&self, at_backend: &str) -> Vec<String> {
        let mut paths = self
            .rewrite
            .as_ref()
            .map_or_else(|| vec![at_backend.to_owned()], |it| it.client_paths(at_backend));
        paths.retain(|path| self.path.as_ref().is_none_or(|own| own.matches(path)));
        paths
    }

    /// The earlier routes that open some of the guarded paths at the same backends.
    pub(crate) fn exceptions(&self) -> impl Iterator<Item = usize> {
        let earlier = self.same_pool.iter().take_while(|(at, _)| *at < self.route);
        // The paths of a route with a rewrite are no paths of a backend.
        earlier.filter(|(_, rewrites)| !rewrites || self.rewrite.is_some()).map(|(at, _)| *at)
    }

    /// All guards of a route, and the route whose pool they protect. `None` for that route means any pool.
    fn of<'o>(routes: &[Route<'o>], route: usize) -> Option<(Self, Option<&'o RoutePolicy>)> {
        let own @ (options, policy) = routes[route];
        let (door, path) = (Arc::new(policy.front_door.clone()?), options.matching.path.clone());
        let mut guard =
            Self { route, door, path, rewrite: policy.rewrite.clone(), same_pool: Arc::default() };
        match &guard.door.answer {
            None => return Some((guard, Some(policy))),
            // An error for all other paths is the same as no route.
            Some(answer) if answer.status.as_u16() < 400 || guard.takes_all_paths() => return None,
            Some(_) => {}
        }
        // An error protects the next route for its paths, unless that leaves some requests to further routes.
        let paths = guard.examples();
        let is_next = |it: &&Route<'_>| {
            !it.1.has_answer() && may_meet(own, **it) && paths.iter().any(|path| takes(it.0, path))
        };
        let takes_all =
            |next: &&Route<'_>| covers(**next, own) && paths.iter().all(|path| takes(next.0, path));
        let next = routes[route..].iter().find(is_next).filter(takes_all).map(|(_, policy)| *policy);
        guard.rewrite = next.and_then(|next| next.rewrite.clone()).filter(|it| guard.is_inside(it, &paths));
        (!guard.takes_all_paths()).then_some((guard, next))
    }

    /// The guards that hold for a route with this rewrite. docs/reference/routes.md has the rules.
    fn for_rewrite(&self, rewrite: &PathRewrite, route: Route<'_>, guarded: Route<'_>) -> Option<Self> {
        let is_for_one_tenant = self.rewrite.is_some()
            && rewrite.drops_a_part()
            && self.examples().iter().all(|it| rewrite.from.matches(it));
        if is_for_one_tenant || (self.takes_all_paths() && rewrite.has_fixed_prefix()) {
            return None;
        }
        let no_door = FrontDoor::default();
        let own = route.1.front_door.as_ref().unwrap_or(&no_door);
        let sent = ANY_RESTS.into_iter().flat_map(|rest| rewrite.from.examples(&|_| Some(rest)));
        let results = sent.flat_map(|path| rewrite.of_text(&path));
        let is_alias =
            covers(guarded, route) && results.chain([rewrite.usual_path()]).all(|it| self.leads_to(&it));
        let mut door = FrontDoor { allows_plain: true, ..FrontDoor::clone(&self.door) };
        door.answer.take_if(|_| is_alias && !own.allow.is_empty());
        door.allow.retain(|list| !own.allow.contains(list) && (!is_alias || own.allow.is_empty()));
        door.deny.retain(|network| !own.deny.contains(network) && (!is_alias || !own.has_lists()));
        // Of two rewrites to the same paths, neither has the backend's own name for them.
        let is_replaced = |has_own: bool| is_alias && (has_own || self.rewrite.is_some());
        door.rate_limits.retain(|_| !is_replaced(!own.rate_limits.is_empty()));
        door.body_bytes_max.take_if(|_| is_replaced(own.body_bytes_max.is_some()));
        door.request.retain(|change| {
            !is_replaced(own.request.iter().any(|it| it.is_guard() && it.name() == change.name()))
        });
        door.has_guard().then(|| Self { door: door.into(), ..self.clone() })
    }

    fn passed_by(&self, routes: &[Route<'_>], route: usize) -> Option<PassedGuard> {
        let (own, guard) = (routes[route], self.route);
        let rewrite =
            own.1.rewrite.as_ref().filter(|_| self.door.refuses_clients() && may_meet(own, routes[guard]))?;
        let is_taken = |at: usize, path: &str| takes(routes[at].0, path) && may_meet(own, routes[at]);
        let passes = |sent: String| {
            let result = rewrite.of_text(&sent).ok()?;
            let is_guarded =
                self.client_paths(&result).iter().any(|path| !self.exceptions().any(|at| is_taken(at, path)));
            (is_guarded && !(0..route).any(|at| is_taken(at, &sent))).then_some((sent, result))
        };
        let later_rewrites = || routes[guard..].iter().flat_map(|(_, policy)| &policy.rewrite);
        let at_backend = |path: String| match &self.rewrite {
            Some(rewrite) => rewrite.of_text(&path).ok(),
            None => {
                (!later_rewrites().any(|it| self.is_inside(it, std::slice::from_ref(&path)))).then_some(path)
            }
        };
        let aims = self.examples().into_iter().filter_map(at_backend).chain([String::new()]);
        let example = aims.flat_map(|aim| rewrite.paths_towards(&aim)).find_map(passes);
        let may_overlap = match &self.rewrite {
            Some(other) => {
                other.prefix.starts_with(&rewrite.prefix) || rewrite.prefix.starts_with(&other.prefix)
            }
            None => self.path.as_ref().map_or(guard > route, |path| path.may_begin_with(&rewrite.prefix)),
        };
        let paths = self.rewrite.iter().chain([rewrite]).map(|it| &it.from);
        let has_pattern = paths.chain(&self.path).any(PathTemplate::has_pattern);
        let comes_first = guard < route && self.is_inside(rewrite, &self.examples());
        (example.is_some() || (has_pattern && may_overlap && !comes_first)).then_some(PassedGuard {
            route,
            guard,
            example,
        })
    }

    /// Whether the guard names paths of a rewrite's clients, like `/api/admin` for `/api/{rest...}`, or `/{id}/admin` for
    /// `/{id}/{rest...}`. For the latter, `/admin/users` would be a path of the backend.
    fn is_inside(&self, rewrite: &PathRewrite, examples: &[String]) -> bool {
        let is_inside = |path: &String| {
            let other = path.replacen('/', "/x", 1);
            rewrite.from.matches(path)
                && (!rewrite.from.matches(&other) || self.path.iter().any(|it| it.matches(&other)))
        };
        !examples.is_empty() && examples.iter().all(is_inside)
    }

    fn examples(&self) -> Vec<String> {
        self.path.iter().flat_map(|path| path.examples(&|_| None)).collect()
    }

    fn takes_all_paths(&self) -> bool {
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

fn takes(route: &RouteOptions, path: &str) -> bool {
    route.matching.path.as_ref().is_none_or(|own| own.matches(path))
}

/// A table can name any pool. But a pool that is mounted under a prefix is a service of its own.
fn may_share_pool(own: &RoutePolicy, other: &RoutePolicy) -> bool {
    let is_mounted = own.pool_by_key.is_some() && other.rewrite.is_some();
    (&own.pool, own.pool_by_key.is_some()) == (&other.pool, other.pool_by_key.is_some())
        || (!is_mounted && other.pool.iter().chain(&other.backup_pool).any(|pool| own.reaches(pool)))
}

/// Whether `wide` takes every request of `narrow`, apart from its path.
fn covers((wide, wide_policy): Route<'_>, (narrow, policy): Route<'_>) -> bool {
    [&None, &narrow.matching.host].contains(&&wide.matching.host)
        && [&None, &narrow.matching.method].contains(&&wide.matching.method)
        && wide_policy.conditions.cover(&policy.conditions)
}

/// Whether `other` can take a request of `own`, apart from its path. A header is no guard.
fn may_meet(own: Route<'_>, other: Route<'_>) -> bool {
    fn overlap<T: PartialEq>(one: &[T], other: &[T]) -> bool {
        one.is_empty() || other.is_empty() || one.iter().any(|it| other.contains(it))
    }
    let methods =
        |(route, policy): Route<'_>| [route.matching.method.as_slice(), &policy.conditions.methods].concat();
    let hosts = own.0.matching.host.as_ref().zip(other.0.matching.host.as_ref());
    hosts.is_none_or(|(own, other)| own.overlaps(other))
        && overlap(&methods(own), &methods(other))
        && overlap(&own.1.conditions.ports, &other.1.conditions.ports)
        && other.1.conditions.headers.iter().all(|it| own.1.conditions.headers.contains(it))
}
