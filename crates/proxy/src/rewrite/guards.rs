//! A rewrite must not pass a guard: `/api/{rest...}` to `/{rest}` would open the backend's `/admin`.
//!
//! The front door applies [`guards_behind`] a rewrite to each request. [`RoutingOptions::passed_guards`] tells the
//! operator in advance, by an example, so it need not find every case.

use std::cell::LazyCell;

use super::PathRewrite;
use crate::front_door::FrontDoor;
use crate::options::{RouteOptions, RoutingOptions};
use crate::policy::RoutePolicy;
use crate::template::{ANY_SEGMENT, PathTemplate};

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

type Route<'o> = (&'o RouteOptions, &'o RoutePolicy);

/// For each route with a rewrite, the routes whose guards also apply if it leads to one of their backends' paths.
pub(crate) fn guards_behind(options: &RoutingOptions) -> Vec<Vec<usize>> {
    let no_policy = RoutePolicy::default();
    let routes = with_policies(options, &no_policy);
    let guards =
        LazyCell::new(|| (0..routes.len()).filter_map(|at| Guard::of(&routes, at)).collect::<Vec<_>>());
    let behind = |(at, (_, own)): (usize, &Route<'_>)| {
        let rewrite = own.rewrite.as_ref()?;
        Some(guards.iter().filter(|it| it.at != at && it.is_behind(own, rewrite)).map(|it| it.at).collect())
    };
    routes.iter().enumerate().map(|own| behind(own).unwrap_or_default()).collect()
}

impl RoutingOptions {
    /// The rewrites that lead to a path which is refused to some clients, although no earlier route takes these requests.
    #[must_use]
    pub fn passed_guards(&self) -> Vec<PassedGuard> {
        let no_policy = RoutePolicy::default();
        let routes = with_policies(self, &no_policy);
        let of_route = |(route, guards): (usize, Vec<usize>)| {
            let passed = guards.into_iter().filter_map(|guard| passed_guard(&routes, route, guard));
            passed.min_by_key(|passed| passed.example.is_none())
        };
        guards_behind(self).into_iter().enumerate().filter_map(of_route).collect()
    }
}

fn with_policies<'o>(options: &'o RoutingOptions, default: &'o RoutePolicy) -> Vec<Route<'o>> {
    options.routes.iter().map(|route| (route, options.policies.get(&route.name).unwrap_or(default))).collect()
}

/// A route with guards.
struct Guard<'o> {
    at: usize,
    route: Route<'o>,
    door: &'o FrontDoor,
    /// The route whose pool is guarded. For an `answer`, that is the next route for its path. `None`: any pool.
    protects: Option<&'o RoutePolicy>,
    takes_all_paths: bool,
}

impl<'o> Guard<'o> {
    fn of(routes: &[Route<'o>], at: usize) -> Option<Self> {
        let route @ (options, policy) = routes[at];
        let door = policy.front_door.as_ref()?;
        let takes_all_paths = leads_to(route, &format!("/{ANY_SEGMENT}"));
        let protects = match &door.answer {
            None if door.has_guard() => Some(policy),
            // An error for all other paths is the same as no route.
            Some(answer) if answer.status.as_u16() >= 400 && !takes_all_paths => {
                let paths = options.matching.path.as_ref()?.examples(&|_| None);
                let is_next = |it: &&Route<'_>| {
                    !it.1.has_answer() && may_meet(route, **it) && paths.iter().any(|path| takes(it.0, path))
                };
                // A route for some hosts, methods or paths leaves the rest to further pools.
                let takes_all = |it: &&Route<'_>| {
                    (&it.0.matching.host, &it.0.matching.method) == (&None, &None)
                        && it.1.conditions.cover(&policy.conditions)
                        && paths.iter().all(|path| takes(it.0, path))
                };
                routes[at..].iter().find(is_next).filter(takes_all).map(|(_, policy)| *policy)
            }
            _ => return None,
        };
        Some(Self { at, route, door, protects, takes_all_paths })
    }

    fn is_behind(&self, own: &RoutePolicy, rewrite: &PathRewrite) -> bool {
        // A rewrite that leads nowhere else is meant for these paths, and may have other guards.
        let replaces_guards = match self.door.refuses_clients() {
            true if self.takes_all_paths && rewrite.has_fixed_prefix() => true,
            true => own.front_door.as_ref().is_some_and(FrontDoor::has_lists),
            false if self.takes_all_paths || self.route.1.rewrite.is_some() => true,
            false => own.front_door.as_ref().is_some_and(FrontDoor::has_guard),
        };
        self.protects.is_none_or(|other| may_share_pool(own, other))
            && !(replaces_guards && leads_to(self.route, &rewrite.usual_path()))
    }
}

fn passed_guard(routes: &[Route<'_>], route: usize, guard: usize) -> Option<PassedGuard> {
    let (own, guarded @ (options, policy)) = (routes[route], routes[guard]);
    let rewrite = own.1.rewrite.as_ref().filter(|_| may_meet(own, guarded))?;
    let door = policy.front_door.as_ref().filter(|door| door.refuses_clients())?;
    if door.answer.is_none()
        && own.1.front_door.iter().any(|it| (&it.allow, &it.deny) == (&door.allow, &door.deny))
    {
        return None;
    }
    let path = options.matching.path.as_ref();
    let examples = path.map(|path| path.examples(&|_| None)).unwrap_or_default();
    // `/api/admin/**` before `/api/{rest...}` guards a path of the clients.
    let is_inside = |path: &String| takes(own.0, path) && !takes(own.0, &path.replacen('/', "/x", 1));
    if guard < route && !examples.is_empty() && examples.iter().all(is_inside) {
        return None;
    }
    let is_taken_before =
        |end: usize, path: &str| routes[..end].iter().any(|it| takes(it.0, path) && may_meet(own, *it));
    let passes = |sent: String| {
        let result = rewrite.of_text(&sent).ok()?;
        let is_guarded = client_paths(guarded, &result).iter().any(|path| !is_taken_before(guard, path));
        (is_guarded && !is_taken_before(route, &sent)).then_some((sent, result))
    };
    let at_backend =
        |path: String| policy.rewrite.as_ref().and_then(|it| it.of_text(&path).ok()).unwrap_or(path);
    let aims = examples.into_iter().map(at_backend).chain([String::new()]);
    let example = aims.flat_map(|aim| rewrite.paths_towards(&aim)).find_map(passes);
    let may_overlap = match &policy.rewrite {
        Some(other) => other.prefix.starts_with(&rewrite.prefix) || rewrite.prefix.starts_with(&other.prefix),
        None => path.map_or(guard > route, |path| path.may_begin_with(&rewrite.prefix)),
    };
    let has_pattern = rewrite.from.has_pattern() || path.is_some_and(PathTemplate::has_pattern);
    (example.is_some() || (has_pattern && may_overlap)).then_some(PassedGuard { route, guard, example })
}

/// The paths by which a route leads to this path of its backends.
fn client_paths((options, policy): Route<'_>, at_backend: &str) -> Vec<String> {
    match &policy.rewrite {
        Some(rewrite) => rewrite.client_paths(at_backend),
        None => takes(options, at_backend).then(|| at_backend.to_owned()).into_iter().collect(),
    }
}

fn leads_to(route: Route<'_>, at_backend: &str) -> bool {
    !client_paths(route, at_backend).is_empty()
}

impl PathRewrite {
    /// The paths that become this one. Those of a pattern are unknown.
    pub(crate) fn client_paths(&self, at_backend: &str) -> Vec<String> {
        let is_same = |result: String| {
            result.trim_end_matches('/').eq_ignore_ascii_case(at_backend.trim_end_matches('/'))
        };
        let mut paths = self.paths_towards(at_backend);
        paths.retain(|path| self.copies(path).is_some_and(|copies| is_same(self.fill(|at| copies[at]))));
        paths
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

fn may_share_pool(one: &RoutePolicy, other: &RoutePolicy) -> bool {
    let reaches =
        |a: &RoutePolicy, b: &RoutePolicy| b.pool.iter().chain(&b.backup_pool).any(|it| a.reaches(it));
    (&one.pool, one.pool_by_key.is_some()) == (&other.pool, other.pool_by_key.is_some())
        || reaches(one, other)
        || reaches(other, one)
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
