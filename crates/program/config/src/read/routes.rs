//! `routes:`: the requests that a proxy accepts, and where in a request the key is.

use std::collections::BTreeMap;
use std::time::Duration;

use http::Method;
use ringway_proxy::edge::EdgeOptions;
use ringway_proxy::options::ROUTES_MAX;
use ringway_proxy::{
    FrontDoor, HostPattern, KeySource, PathTemplate, ReadConsistency, RouteConditions, RouteMatch,
    RouteOptions, RoutePolicy, RoutingOptions,
};
use ringway_topology::{ClusterSettings, Ownership, ProxyRing};

use super::matching::{MatchReader, MatchUse};
use super::{front_door, key, key_of_former_proxy, other_server, policy, pools, rewrite, tables};
use crate::problem::{Severity, echo};
use crate::section::{Field, Section};
use crate::settings::PoolSettings;

/// Longest name of a route, because it becomes a label of metrics.
const ROUTE_NAME_BYTES_MAX: usize = 64;

/// Largest allowed `max_lag`.
const LAG_MAX: Duration = Duration::from_secs(3_600);

/// The ring of another proxy that places the keys of a pool, or of the nodes that are in no pool.
pub(super) type FormerProxy<'p> = &'p dyn Fn(Option<&str>) -> Option<ProxyRing>;

/// Reads the routes. A proxy needs at least one. Returns their places in the file, unless one of them is invalid.
pub(super) fn routes<'t>(
    root: &Section<'t>,
    options: &mut RoutingOptions,
    pools: &BTreeMap<String, PoolSettings>,
    edge: &EdgeOptions,
    former_proxy: FormerProxy<'_>,
) -> Vec<Field<'t>> {
    let because = "without a route every request gets 404";
    let Some(field) = root.required("routes", "a list of at least one route", because) else {
        return Vec::new();
    };
    let items = field.non_empty_items(ROUTES_MAX, because);
    let mut matches = MatchReader::new(edge);
    let mut routes: Vec<Option<RouteOptions>> = Vec::new();
    for item in &items {
        routes.push(route(root, item, options, (&mut matches, &routes), edge, former_proxy));
    }
    for (index, item) in items.iter().enumerate() {
        if let Some(route) = &routes[index] {
            check_against_earlier(item, route, &routes[..index]);
            key::check_body(item, route, options);
            other_server::check_spread(item, route);
            super::timeouts::check_route(item, route, options, pools);
        }
    }
    for (index, item) in items.iter().enumerate() {
        warn_of_single_path(item, index, &routes);
    }
    options.routes = routes.into_iter().flatten().collect();
    if options.routes.len() != items.len() {
        return Vec::new();
    }
    rewrite::check_guards(&items, options);
    items
}

/// Warns if a route has a path like `/api/`, and no other route takes the paths below it. In most other proxies, such a
/// path matches everything below it.
fn warn_of_single_path(item: &Field<'_>, index: usize, routes: &[Option<RouteOptions>]) {
    let paths = routes[index].as_ref().and_then(|route| route.matching.path.as_ref());
    let paths = paths.filter(|paths| !paths.has_pattern()).map(ToString::to_string).unwrap_or_default();
    let Some(path) = paths.split(' ').find(|path| path.ends_with('/')) else { return };
    let below = format!("{path}x");
    let takes_below =
        |route: &RouteOptions| route.matching.path.as_ref().is_none_or(|path| path.matches(&below));
    if !routes.iter().flatten().any(takes_below) {
        let path = echo(path);
        item.warn(format!("`{path}` matches only this path, and nothing below it"))
            .accepted("a path, with `/**` at the end if it stands for everything below it")
            .because(format!("no route takes requests for paths like `{path}x`: they get 404"))
            .remedy(format!("write `{path}**` to match them, too"));
    }
}

/// Reads a route, and adds its policy to `options`.
fn route(
    root: &Section<'_>,
    field: &Field<'_>,
    options: &mut RoutingOptions,
    (matches, earlier): (&mut MatchReader, &[Option<RouteOptions>]),
    edge: &EdgeOptions,
    former_proxy: FormerProxy<'_>,
) -> Option<RouteOptions> {
    let own_keys = [
        "name",
        "match",
        "rewrite",
        "key",
        "without_key",
        "reads",
        "max_lag",
        "session_cookie",
        "timeouts",
        "access",
        "errors_expected",
        "pool",
        "table",
        "answer",
        "allow_plain",
        "exempt",
    ];
    let section = field.section(&[&own_keys[..], &front_door::KEYS, &other_server::KEYS].concat())?;
    let mut policy = policy::read(&section, &options.upstream);
    if let Some(by_key) = tables::of_route(&section, root)? {
        policy.get_or_insert_default().pool_by_key = Some(by_key);
    } else if let Some(pool) = section.field("pool") {
        policy.get_or_insert_default().pool = Some(pools::named(&pool, root)?);
    }
    let usage = if front_door::has_guard(&section) { MatchUse::GuardedRoute } else { MatchUse::Route };
    let (matching, conditions) = matches.read(&section, usage).unzip();
    let path = matching.as_ref().and_then(|matching| matching.path.as_ref());
    if let Some(door) = front_door::of_route(&section, path, options.front_door.as_ref()) {
        policy.get_or_insert_default().front_door = Some(door);
    }
    let has_answer = section.has("", "answer");
    if let Some(setting) = ["pool", "table", "backup", "rewrite"]
        .into_iter()
        .find(|setting| has_answer && section.has("", setting))
    {
        section
            .refuse(setting, "has no effect beside `answer`")
            .accepted("one of the two")
            .because("the proxy responds to all requests of the route itself")
            .remedy("take it out");
    }
    let pool = policy.as_ref().and_then(|policy| policy.pool.as_deref());
    let is_by_key = policy.as_ref().is_some_and(|policy| policy.pool_by_key.is_some());
    let has_pool = pool.is_some() || is_by_key;
    let former_proxy = if is_by_key { None } else { former_proxy(pool) };
    // A pool of ordinary servers that keep nothing needs no key. `pools::check_routes` refuses a route that lacks a pool.
    let key = match !is_by_key
        && (has_pool || has_answer || pools::are_all(root))
        && section.field("key").is_none()
    {
        true => Some((KeySource::Unkeyed, None)),
        false => key::read(&section, policy.get_or_insert_default(), matching.as_ref(), former_proxy),
    };
    let reads = reads(&section, has_pool || options.headers.plain_backends);
    let name = route_name(&section, matching.as_ref().zip(conditions.as_ref()), earlier);
    let (mut whole, is_plain) = (policy.unwrap_or_default(), has_pool || options.headers.plain_backends);
    whole.conditions = conditions.unwrap_or_default();
    whole.rewrite = matching.as_ref().and_then(|it| rewrite::read(&section, it, edge.header_bytes_max));
    warn_of_missing_preflight(&section, &whole);
    other_server::read(root, &section, &mut whole, is_plain);
    let (key, part) = key?;
    if is_by_key && key.sticky_cookie().is_some() {
        tables::refuse_sticky_cookie(&section);
    }
    if let Some(ring) = former_proxy.filter(|_| !has_answer) {
        key_of_former_proxy::warn_of_missing_key(&section, ring, &key);
    }
    let matching = matching?;
    Some(RouteOptions { name, matching, key, part, reads, policy: whole })
}

fn warn_of_missing_preflight(route: &Section<'_>, policy: &RoutePolicy) {
    let has_cors = policy.front_door.as_ref().is_some_and(|door| door.cors.is_some());
    if has_cors && route.has("match", "method") && !policy.conditions.methods.contains(&Method::OPTIONS) {
        route
            .warn("cors", "the route has a `method`, so it does not get the browser's `OPTIONS`")
            .accepted("`cors` in a route for all methods, or in `front_door`")
            .because("a browser asks with `OPTIONS` before it sends most requests")
            .remedy("add `OPTIONS` to `method`, or move `cors`");
    }
}

/// Reads `reads` and `max_lag`: the required freshness of reads. Ordinary servers (`has_backends`) have no copies.
fn reads(route: &Section<'_>, has_backends: bool) -> ReadConsistency {
    let choices = [
        ("primary", ReadConsistency::Primary),
        ("confirmed", ReadConsistency::Confirmed),
        ("any", ReadConsistency::Any),
    ];
    let because = "reads of `any` owner may be stale; writes always go to the primary";
    let reads = route.choice("reads", &choices, because).unwrap_or_default();
    if has_backends && reads.is_any() {
        route
            .warn(
                "reads",
                "`any` sends the reads of one key to several backends, and has no effect without `failover`",
            )
            .accepted("`reads: primary`")
            .because("the backends in `backends` do not copy their values to each other")
            .remedy("take the line out, unless every backend can serve every read");
    }
    if route.field("max_lag").is_none() {
        return reads;
    }
    let mut lag = Duration::ZERO;
    route.time(
        "max_lag",
        &mut lag,
        Duration::ZERO..=LAG_MAX,
        "owners that are further behind do not serve reads",
    );
    if !reads.is_any() {
        route
            .refuse("max_lag", "goes with `reads: any` only")
            .accepted("`max_lag` beside `reads: any`")
            .because("the primary is never behind")
            .remedy("write `reads: any`, or take `max_lag` out");
        return reads;
    }
    ReadConsistency::AnyWithin(lag)
}

/// Refuses guarantees of freshness in `derived` ownership, where owners do not replicate to each other.
pub(super) fn check_reads(root: &Section<'_>, cluster: Option<&ClusterSettings>, routing: &RoutingOptions) {
    if cluster.is_none_or(|cluster| cluster.ownership == Ownership::Claimed) {
        return;
    }
    let claimed_only_setting = |route: &RouteOptions| match route.reads {
        ReadConsistency::Confirmed => Some("reads: confirmed"),
        ReadConsistency::AnyWithin(_) => Some("max_lag"),
        _ => route.policy.session_cookie.as_ref().map(|_| "session_cookie"),
    };
    let Some((setting, route)) =
        routing.routes.iter().find_map(|route| Some((claimed_only_setting(route)?, route)))
    else {
        return;
    };
    let name = echo(&route.name);
    root.refuse("routes", format!("`{setting}` of route `{name}` needs `ownership: claimed`"))
        .accepted("`reads: primary` or `reads: any`")
        .because("in derived ownership owners do not know of each other's writes")
        .remedy("take the line out of the route");
}

/// The route's name. The default name is derived from `match`.
fn route_name(
    section: &Section<'_>,
    matching: Option<(&RouteMatch, &RouteConditions)>,
    earlier: &[Option<RouteOptions>],
) -> String {
    if let Some((name, _)) = section.text("name") {
        if name.is_empty() || name.len() > ROUTE_NAME_BYTES_MAX {
            section
                .refuse("name", format!("the name is {} bytes long", name.len()))
                .accepted(format!("1 to {ROUTE_NAME_BYTES_MAX} bytes"))
                .because("it is a label of every metric of the route")
                .remedy("write a short word");
        }
        return name.to_owned();
    }
    let Some((matching, conditions)) = matching else { return String::new() };
    let first =
        |list: String| list.split_once(' ').map_or_else(|| list.clone(), |(first, _)| format!("{first},..."));
    let methods: Vec<&str> = matching.method.iter().chain(&conditions.methods).map(Method::as_str).collect();
    let mut name = if methods.is_empty() { String::new() } else { methods.join(",") + " " };
    name.extend(matching.host.iter().map(|host| first(host.to_string())));
    name.extend(conditions.ports.iter().map(|port| format!(":{port}")));
    name.extend(matching.path.iter().map(|path| first(path.to_string())));
    // Values are left out, because they may be secrets.
    name.extend(conditions.query.iter().map(|(parameter, _)| format!("?{parameter}")));
    name.extend(conditions.headers.iter().map(|(header, _)| format!("[{header}]")));
    let is_abridged = name.contains(",...")
        || matching.path.as_ref().is_some_and(PathTemplate::has_pattern)
        || !conditions.query.is_empty()
        || !conditions.headers.is_empty();
    let is_namesake = |it: &&RouteOptions| {
        it.name.strip_prefix(&name).is_some_and(|rest| rest.is_empty() || rest.starts_with(" #"))
    };
    match earlier.iter().flatten().filter(is_namesake).count() {
        _ if name.is_empty() => "default".to_owned(),
        count @ 1.. if is_abridged => format!("{name} #{}", count + 1),
        _ => name,
    }
}

fn check_against_earlier(item: &Field<'_>, route: &RouteOptions, earlier: &[Option<RouteOptions>]) {
    let conditions = |route: &RouteOptions| {
        let mut all = route.policy.conditions.clone();
        all.methods.extend(route.matching.method.clone());
        all
    };
    for (index, other) in earlier.iter().enumerate().filter_map(|(i, r)| r.as_ref().map(|r| (i, r))) {
        let other_name = || echo(&other.name);
        if other.name == route.name {
            item.refuse(format!("routes[{index}] has the name `{}` too", other_name()))
                .accepted("a name of its own for each route; without one it is named after what it matches")
                .because("their metrics and problems could not be told apart")
                .remedy("add a `name:`, or take one of the routes out");
            return;
        }
        if covers(&other.matching, &route.matching) && conditions(other).cover(&conditions(route)) {
            let door = route.policy.front_door.as_ref();
            // A guard holds for a wider route, too. With the same `match`, only one of the two routes can be meant.
            let is_in_doubt = door.is_some_and(FrontDoor::has_guard)
                && covers(&route.matching, &other.matching)
                && conditions(route).cover(&conditions(other));
            let severity = if is_in_doubt { Severity::Error } else { Severity::Warning };
            item.report(
                severity,
                format!("no request gets here: routes[{index}], `{}`, takes them all", other_name()),
            )
            .accepted("narrower routes before wider ones")
            .because("the first route that matches wins")
            .remedy(format!("move it before routes[{index}]"));
            return;
        }
    }
}

/// Whether `wide` matches every path and host that `narrow` matches.
fn covers(wide: &RouteMatch, narrow: &RouteMatch) -> bool {
    fn no_wider<T>(wide: Option<&T>, narrow: Option<&T>, covers: fn(&T, &T) -> bool) -> bool {
        wide.is_none_or(|wide| narrow.is_some_and(|narrow| covers(wide, narrow)))
    }
    no_wider(wide.path.as_ref(), narrow.path.as_ref(), PathTemplate::covers)
        && no_wider(wide.host.as_ref(), narrow.host.as_ref(), HostPattern::covers)
}
