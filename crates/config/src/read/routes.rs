//! `routes:`: the requests that a proxy accepts, and where in a request the key is.

use std::collections::BTreeMap;
use std::time::Duration;

use http::Method;
use ringway_proxy::options::ROUTES_MAX;
use ringway_proxy::{
    HostPattern, KeySource, PathTemplate, ReadConsistency, RouteMatch, RouteOptions, RoutePolicy,
    RoutingOptions,
};
use ringway_topology::{ClusterSettings, Ownership, ProxyRing};

use super::{front_door, key, key_of_former_proxy, other_server, policy, pools, tables};
use crate::problem::echo;
use crate::section::{Field, Section};
use crate::settings::PoolSettings;
use crate::short_forms::scalar;

/// Longest name of a route, because it becomes a label of metrics.
const ROUTE_NAME_BYTES_MAX: usize = 64;

/// Largest allowed `max_lag`.
const LAG_MAX: Duration = Duration::from_secs(3_600);

/// The ring of another proxy that places the keys of a pool, or of the nodes that are in no pool.
pub(super) type FormerProxy<'p> = &'p dyn Fn(Option<&str>) -> Option<ProxyRing>;

/// Reads the routes. A proxy needs at least one.
pub(super) fn routes(
    root: &Section<'_>,
    options: &mut RoutingOptions,
    pools: &BTreeMap<String, PoolSettings>,
    former_proxy: FormerProxy<'_>,
) {
    let because = "without a route every request gets 404";
    let Some(field) = root.required("routes", "a list of at least one route", because) else { return };
    let items = field.non_empty_items(ROUTES_MAX, because);
    let routes: Vec<Option<RouteOptions>> =
        items.iter().map(|item| route(root, item, options, former_proxy)).collect();
    for (index, item) in items.iter().enumerate() {
        if let Some(route) = &routes[index] {
            check_against_earlier(item, route, &routes[..index]);
            other_server::check_spread(item, route, options, pools);
        }
    }
    for (index, item) in items.iter().enumerate() {
        warn_of_single_path(item, index, &routes);
    }
    options.routes = routes.into_iter().flatten().collect();
}

/// Warns if a route has a path like `/api/`, and no other route takes the paths below it. In most other proxies, such a
/// path matches everything below it.
fn warn_of_single_path(item: &Field<'_>, index: usize, routes: &[Option<RouteOptions>]) {
    let path_of =
        |route: &Option<RouteOptions>| route.as_ref()?.matching.path.as_ref().map(ToString::to_string);
    let Some(path) = path_of(&routes[index]).filter(|path| path.ends_with('/')) else { return };
    let below = format!("{path}x");
    let takes_below =
        |route: &RouteOptions| route.matching.path.as_ref().is_none_or(|path| path.matches(&below));
    if !routes.iter().flatten().any(takes_below) {
        let path = echo(&path);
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
    former_proxy: FormerProxy<'_>,
) -> Option<RouteOptions> {
    let own_keys = [
        "name",
        "match",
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
    let matching = matching(&section);
    let path = matching.as_ref().and_then(|matching| matching.path.as_ref());
    if let Some(door) = front_door::of_route(&section, path, options.front_door.as_ref()) {
        policy.get_or_insert_default().front_door = Some(door);
    }
    let has_answer = section.has("", "answer");
    if let Some(setting) =
        ["pool", "table", "backup"].into_iter().find(|setting| has_answer && section.has("", setting))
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
        false => key::read(&section, matching.as_ref(), former_proxy),
    };
    let reads = reads(&section, has_pool || options.headers.plain_backends);
    let name = route_name(&section, matching.as_ref());
    let (mut whole, is_plain) = (policy.unwrap_or_default(), has_pool || options.headers.plain_backends);
    other_server::read(root, &section, &mut whole, is_plain);
    let policy = Some(whole).filter(|policy| *policy != RoutePolicy::default());
    let (key, part) = key?;
    if is_by_key && key.sticky_cookie().is_some() {
        tables::refuse_sticky_cookie(&section);
    }
    if let Some(ring) = former_proxy.filter(|_| !has_answer) {
        key_of_former_proxy::warn_of_missing_key(&section, ring, &key);
    }
    let matching = matching?;
    options.policies.extend(policy.map(|policy| (name.clone(), policy)));
    Some(RouteOptions { name, matching, key, part, reads })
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
            .warn("reads", "`any` sends the reads of one key to several backends")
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
    let claimed_only_setting = |route: &RouteOptions| {
        let policy = routing.policies.get(&route.name);
        match route.reads {
            ReadConsistency::Confirmed => Some("reads: confirmed"),
            ReadConsistency::AnyWithin(_) => Some("max_lag"),
            _ => policy.and_then(|policy| policy.session_cookie.as_ref()).map(|_| "session_cookie"),
        }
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

/// Reads `match`. `None` if a condition is invalid, because without that condition the route would match too many
/// requests.
fn matching(route: &Section<'_>) -> Option<RouteMatch> {
    let Some(field) = route.field("match") else { return Some(RouteMatch::default()) };
    let section =
        field.section(&["path", "host", "method", "ignore_case", "ignore_final_slash", "ignore_suffix"])?;
    let because = "it says which requests take the route";
    section.has_pattern("path", "^/");
    section.has_pattern("host", "^[^:/ ]+$");
    let accepted = "a path like `/kv/{key}`, `/blobs/{object...}` or `/tenants/{tenant}/**`";
    if ["path", "host", "method"].into_iter().filter(|key| refuse_list(&section, key)).count() > 0 {
        return None;
    }
    let (mut ignores_case, mut ignores_final_slash, mut ignores_suffix) = (false, false, false);
    section.flag("ignore_case", &mut ignores_case, "Express and other servers read `/Admin` as `/admin`");
    section.flag(
        "ignore_final_slash",
        &mut ignores_final_slash,
        "Express and other servers read `/login/` as `/login`",
    );
    section.flag("ignore_suffix", &mut ignores_suffix, "Rails reads `/login.json` as `/login`");
    let path = section.parsed::<PathTemplate>("path", accepted, because).map(|path| {
        let path = if ignores_case { path.ignoring_case() } else { path };
        let path = if ignores_suffix { path.ignoring_suffix() } else { path };
        if ignores_final_slash { path.ignoring_final_slash() } else { path }
    });
    let host = section.parsed("host", "a host like `shop.example` or `*.example`, without a port", because);
    let is_like =
        |key, is_foreign: fn(&str) -> bool| section.text(key).is_some_and(|(text, _)| is_foreign(text));
    for (key, is_foreign, remedy) in [
        (
            "host",
            host.is_some() && is_like("host", |text| text.starts_with('.')),
            "write `*.example` for `.example`, and a second route for `example`",
        ),
        (
            "path",
            path.is_some()
                && is_like("path", |text| text.split('/').any(|it| it.starts_with(':') && it.contains('('))),
            "write `{id}` for `:id(…)`",
        ),
    ] {
        if is_foreign {
            section
                .warn(key, "is a pattern of another program, and is taken as plain text")
                .accepted("`*.` before a host, and `{name}` or `/**` in a path")
                .because("no usual request takes the route, or meets its guards")
                .remedy(remedy);
        }
    }
    let method =
        section.parsed("method", "a method like `GET`", because).and_then(|value| method(&section, value));
    let is_valid = |key: &str, is_read: bool| is_read || section.field(key).is_none();
    (is_valid("path", path.is_some())
        && is_valid("host", host.is_some())
        && is_valid("method", method.is_some()))
    .then_some(RouteMatch { path, host, method })
}

/// Refuses `host: [a, b]`. Returns whether the value is a list.
fn refuse_list(matching: &Section<'_>, key: &str) -> bool {
    let Some(field) = matching.field(key).filter(Field::is_list) else { return false };
    let items = field.items(ROUTES_MAX);
    let texts = items.iter().filter(|item| !item.is_list() && !item.is_mapping()).filter_map(Field::text);
    let matches: Vec<_> =
        texts.take(2).map(|text| format!("`match: {{ {key}: {} }}`", scalar(text))).collect();
    field
        .refuse("a list stands here")
        .accepted(format!("one {key}"))
        .because(format!("a route matches one {key}, or all if it names none"))
        .remedy(format!("write a route for each: {}", matches.join(" and ")));
    true
}

/// Checks a method. Methods are case-sensitive (RFC 9110 §9.1). Standard methods in lower case are accepted and
/// converted.
fn method(matching: &Section<'_>, method: Method) -> Option<Method> {
    if method == Method::CONNECT {
        matching
            .refuse("method", "the proxy responds to every `CONNECT` with 501")
            .accepted("any other method")
            .because("no request would take the route")
            .remedy("take the route out");
        return None;
    }
    let upper_case = method.as_str().to_ascii_uppercase();
    if upper_case.contains(['|', '*']) || ["ANY", "ALL"].contains(&upper_case.as_str()) {
        matching
            .warn("method", format!("`{}` is taken as the name of one method", echo(method.as_str())))
            .accepted("one method, like `POST`")
            .because("no usual request takes the route, or meets its guards")
            .remedy("write a route for each method, or take `method` out for all");
        return Some(method);
    }
    if method.as_str() == upper_case {
        return Some(method);
    }
    let known = upper_case.parse().unwrap_or_else(|_| method.clone());
    let standard = [
        Method::GET,
        Method::HEAD,
        Method::POST,
        Method::PUT,
        Method::DELETE,
        Method::PATCH,
        Method::OPTIONS,
        Method::TRACE,
    ];
    if standard.contains(&known) {
        return Some(known);
    }
    matching
        .warn("method", format!("`{}` is not in capitals", echo(method.as_str())))
        .accepted(format!("`{}`, if clients send that", echo(&upper_case)))
        .because("methods are told apart by their case, and usual ones are in capitals")
        .remedy(format!("write `{}`", echo(&upper_case)));
    Some(method)
}

/// The route's name. The default name is derived from `match`.
fn route_name(section: &Section<'_>, matching: Option<&RouteMatch>) -> String {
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
    let Some(matching) = matching else { return String::new() };
    let host = matching.host.as_ref().map(ToString::to_string);
    let path = matching.path.as_ref().map(ToString::to_string);
    let method = matching.method.as_ref().map(|method| format!("{method} "));
    let name = [method, host, path].into_iter().flatten().collect::<String>();
    if name.is_empty() { "default".to_owned() } else { name }
}

fn check_against_earlier(item: &Field<'_>, route: &RouteOptions, earlier: &[Option<RouteOptions>]) {
    for (index, other) in earlier.iter().enumerate().filter_map(|(i, r)| r.as_ref().map(|r| (i, r))) {
        let other_name = echo(&other.name);
        if other.name == route.name {
            item.refuse(format!("routes[{index}] has the name `{other_name}` too"))
                .accepted("a name of its own for each route; without one it is named after what it matches")
                .because("their metrics and problems could not be told apart")
                .remedy("add a `name:`, or take one of the routes out");
            return;
        }
        if covers(&other.matching, &route.matching) {
            item.warn(format!("no request gets here: routes[{index}], `{other_name}`, takes them all"))
                .accepted("narrower routes before wider ones")
                .because("the first route that matches wins")
                .remedy(format!("move it before routes[{index}]"));
            return;
        }
    }
}

/// Whether `wide` matches every request that `narrow` matches.
fn covers(wide: &RouteMatch, narrow: &RouteMatch) -> bool {
    fn no_wider<T>(wide: Option<&T>, narrow: Option<&T>, covers: fn(&T, &T) -> bool) -> bool {
        wide.is_none_or(|wide| narrow.is_some_and(|narrow| covers(wide, narrow)))
    }
    no_wider(wide.path.as_ref(), narrow.path.as_ref(), PathTemplate::covers)
        && no_wider(wide.host.as_ref(), narrow.host.as_ref(), HostPattern::covers)
        && no_wider(wide.method.as_ref(), narrow.method.as_ref(), Method::eq)
}
