//! `pools:` of a proxy: further services behind it, each with its own servers. A pool has the settings that the file has
//! at its top, with the same names.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringway_backends::{ListedBackend, Source};
use ringway_control::backends::BACKENDS_MAX;
use ringway_proxy::edge::EdgeOptions;
use ringway_proxy::options::ROUTES_MAX;
use ringway_proxy::options::UpstreamProtocol;
use ringway_proxy::{HoldOptions, KeySource, RoutingOptions, Unlisted};
use ringway_topology::ClusterName;

use super::network::Network;
use super::{backends, cluster, redis, routing, zones};
use crate::problem::echo;
use crate::section::{Field, Section};
use crate::settings::{BackendSettings, PoolSettings, TableSettings};
use crate::suggest::nearest;

/// Largest number of pools.
pub(super) const POOLS_MAX: usize = 1_024;

/// Longest time in which a pool wakes up. Its first request must be able to wait as long.
const WAKE_TIME_MAX: Duration = Duration::from_secs(1);

const POOL_LINES: &str = "`NAME: [ADDRESS]` lines, or `NAME: { list: … }`";

/// Reads all pools. `general`: the settings at the top of the file, which a pool has unless it sets its own.
pub(super) fn read(
    root: &Section<'_>,
    general: &RoutingOptions,
    network: &Network,
) -> BTreeMap<String, PoolSettings> {
    let Some(field) = root.field("pools") else { return BTreeMap::new() };
    let mut general =
        RoutingOptions { failover: None, slow_start: Duration::ZERO, queue: None, ..general.clone() };
    if !root.has("outlier", "dead_percent_max") {
        // As at the top of the file: this process checks the servers itself.
        general.outlier.dead_percent_max = 100;
    }
    let entries = field.entries(POOLS_MAX, POOL_LINES);
    let because = "routes, metrics and the web UI name the pool";
    let pools = entries.iter().filter_map(|entry| {
        let name: ClusterName = cluster::name(&entry.name, because)?;
        let mut pool = pool(&entry.value, &general, network)?;
        // Status pages show it.
        pool.cluster.name = name.clone();
        if let Source::Gossip(options) = &mut pool.backends.source {
            options.pool.get_or_insert_with(|| name.clone());
        }
        Some((name.to_string(), pool))
    });
    pools.collect()
}

fn pool(field: &Field<'_>, general: &RoutingOptions, network: &Network) -> Option<PoolSettings> {
    let placement = cluster::PLACEMENT_KEYS;
    let keys =
        [&backends::keys()[..], &placement, &["upstream", "retry_budget", "outlier", "own_zone", "redis"]]
            .concat();
    let source = if field.is_list() { Some(Source::List(addresses(field))) } else { None };
    let section = match &source {
        Some(_) => field.empty_section(&keys),
        None => field.section_with(&keys, foreign_to_pool)?,
    };
    let mut routing = general.clone();
    routing::read_of_pool(&section, &mut routing);
    if general.upstream.tls.is_some() && !section.has("upstream", "tls") {
        field
            .refuse("has no `upstream.tls`, and the top of the file has one")
            .accepted("`upstream.tls` in each pool of such a file: a mapping, or `false`")
            .because("a pool does not inherit that setting, so its requests would leave in clear text")
            .remedy("write `upstream: { tls: { ca: FILE } }` into the pool, or `upstream: { tls: false }`");
    }
    let cluster = cluster::of_servers(&section);
    let backends = match source {
        Some(source) => Some(BackendSettings::new(source)),
        None => {
            let unnamed = section.field("list").filter(Field::is_list).map(|list| addresses(&list));
            backends::of_section(&section, &mut routing, unnamed)
        }
    };
    super::timeouts::raise_defaults(&mut routing);
    let mut redis = redis::read(&section, cluster.as_ref());
    let has_own_zone = zones::has_own_zone(&section, &routing);
    let (mut cluster, mut backends) = (cluster?, backends?);
    if let Some(options) = &mut redis {
        options.hold_time = routing.hold.time;
        zones::fit_redis(options, &routing);
        redis::fit_pool(&section, options, &mut cluster, &mut backends);
    }
    backends::check_servers(&section, ("", ""), &cluster, network, &backends);
    let may_sleep = backends.source.is_fixed() && may_wait(&routing) && redis.is_none();
    Some(PoolSettings {
        cluster,
        backends,
        tls: routing.upstream.tls,
        total_timeout: routing.upstream.total_timeout,
        head_timeout: routing.upstream.head_timeout,
        retries: routing.upstream.retries,
        budget: routing.budget,
        outlier: routing.outlier,
        failover: routing.failover,
        slow_start: routing.slow_start,
        queue: routing.queue,
        failures: routing.failures,
        may_sleep,
        has_own_zone,
        protocol: if redis.is_some() { UpstreamProtocol::Http1 } else { routing.upstream.protocol },
        grpc_timeouts: routing.upstream.grpc_timeouts,
        redis,
    })
}

/// Whether a request can wait until a sleeping pool has a map.
fn may_wait(routing: &RoutingOptions) -> bool {
    let HoldOptions { time, limits } = &routing.hold;
    let has_room = limits.requests > 0 && limits.bytes > 0;
    has_room && WAKE_TIME_MAX <= (*time).min(routing.upstream.total_timeout)
}

/// The remedy for a setting of a gossip cluster, or of an earlier version.
fn foreign_to_pool(key: &str) -> Option<&'static str> {
    match key {
        "ownership" | "cluster" => Some(
            "a pool has backends; a proxy can follow one gossip cluster, with `cluster` and `gossip` at the top of the \
             file and routes without `pool`",
        ),
        _ => backends::upgrade_step(key),
    }
}

/// Reads `["10.0.0.11:8080", "10.0.0.12:8080"]`. Each server is named after its address.
fn addresses(field: &Field<'_>) -> Vec<ListedBackend> {
    let because = "without a backend every request gets 503";
    let items = field.non_empty_items(BACKENDS_MAX, because);
    let mut list = Vec::new();
    let mut seen = BTreeSet::new();
    for item in &items {
        let Some(address) = backends::address(item) else { continue };
        if !seen.insert(address.clone()) {
            item.refuse(format!("`{address}` is in the list twice"))
                .accepted("each backend once")
                .because("a repeated address is often the misspelt address of another backend")
                .remedy("take one of them out; for a larger share write `NAME: { address: …, weight: 2 }`");
            continue;
        }
        list.extend(ListedBackend::named_by_address(address));
    }
    list
}

/// Whether all servers of the file are in pools, so that every route has to name one.
pub(super) fn are_all(root: &Section<'_>) -> bool {
    root.has("", "pools") && !root.has("", "backends") && !root.has("", "gossip")
}

/// Whether each pool has `redis`, valid or not.
pub(super) fn are_all_redis(root: &Section<'_>) -> bool {
    let pools =
        root.field("pools").filter(Field::is_mapping).map(|pools| pools.entries(POOLS_MAX, POOL_LINES));
    pools.is_some_and(|pools| !pools.is_empty() && pools.iter().all(|pool| pool.value.has_key("redis")))
}

/// Checks that every route has a pool and every pool a route.
pub(super) fn check_routes(
    root: &Section<'_>,
    pools: &BTreeMap<String, PoolSettings>,
    routing: &RoutingOptions,
) {
    let Some(section) = root.field("pools").filter(|_| !pools.is_empty()) else { return };
    let names = pools.keys().map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ");
    let without = routing.routes.iter().find(|route| !route.policy.has_pool() && !route.policy.has_answer());
    if let Some(route) = without.filter(|_| are_all(root)) {
        root.refuse("routes", format!("the route `{}` names no pool", echo(&route.name)))
            .accepted(format!("`pool: NAME` in each route, with one of {names}"))
            .because("the file has backends in `pools` only, so the route's requests would reach none")
            .remedy("add `pool:` to the route");
    }
    if are_all(root) && root.has("upstream", "tls") {
        root.refuse_in("upstream", "tls", "has no effect, because all backends are in `pools`")
            .accepted("`upstream: { tls: … }` in a pool")
            .because(
                "each pool says itself how its backends are reached: requests would go to them in the clear",
            )
            .remedy("move it into each pool whose backends speak TLS");
    }
    if are_all(root) && root.field("cluster").is_some() {
        root.refuse("cluster", "has no effect, because all backends are in `pools`")
            .accepted("the settings of the placement in each pool, for example `placement: nginx`")
            .because("each pool has its own placement")
            .remedy("move the settings into the pools");
    }
    let all_are_valid = root
        .field("routes")
        .is_some_and(|routes| !routes.is_list() || routes.items(ROUTES_MAX).len() == routing.routes.len());
    if !all_are_valid {
        // A refused route may have meant any pool.
        return;
    }
    let is_used = |name: &str| {
        pools[name].redis.is_some() || routing.routes.iter().any(|route| route.policy.reaches(name))
    };
    for entry in section.entries(POOLS_MAX, POOL_LINES) {
        let Some(name) = entry.name.text().filter(|name| pools.contains_key(*name) && !is_used(name)) else {
            continue;
        };
        entry
            .name
            .refuse(format!("no route names the pool `{name}`"))
            .accepted("a route for each pool")
            .because("the pool would get no request")
            .remedy(format!("write `pool: {name}` into a route, or take the pool out"));
    }
}

/// Compares the pools of Redis servers with the rest of the file, and adds their addresses to `network`.
pub(super) fn check_redis(
    root: &Section<'_>,
    pools: &mut BTreeMap<String, PoolSettings>,
    network: &mut Network,
    edge: &EdgeOptions,
    (routing, tables): (&RoutingOptions, &BTreeMap<String, TableSettings>),
) {
    let entries = root.field("pools").filter(Field::is_mapping).map(|it| it.entries(POOLS_MAX, POOL_LINES));
    let entries = entries.unwrap_or_default();
    for (name, pool) in pools {
        let Some(options) = &mut pool.redis else { continue };
        options.drain_time = edge.drain_time;
        network.of_pools.extend(options.addresses().into_iter().map(|address| (name.clone(), address)));
        let is_in_route = routing.policies().any(|policy| policy.pool.as_ref() == Some(name));
        let is_in_table = tables.values().any(|table| match &table.unlisted {
            Unlisted::Pool(pool) => pool == name,
            Unlisted::Hash(pools) => pools.contains(name),
            _ => false,
        });
        if is_in_route || is_in_table {
            root.refuse(
                if is_in_route { "routes" } else { "tables" },
                format!("`{name}` is a pool of Redis servers"),
            )
            .accepted("pools without `redis`")
            .because("routes and tables are for HTTP, and clients of Redis come to `redis.listen`")
            .remedy("name another pool");
        }
        if let Some(entry) = entries.iter().find(|entry| entry.name.text() == Some(name)) {
            redis::guard(&entry.value, options, edge, routing);
        }
        if options.has_tls && !root.has("", "tls") {
            root.refuse_in("pools", name, "`redis.tls` is set, and the file has no certificates")
                .accepted("`tls: [{ certificate: …, key: … }]` at the top of the file")
                .because("clients that speak TLS need a certificate")
                .remedy("add `tls`; for TLS to the servers, write `upstream: { tls: {} }` in the pool");
        }
        let Source::List(list) = &pool.backends.source else { continue };
        let is_own = |server: &&ListedBackend| {
            options.addresses().iter().any(|own| backends::is_reached_at(*own, &server.address))
        };
        if let Some(ListedBackend { id, address, .. }) = list.iter().find(is_own) {
            root.refuse_in("pools", name, format!("`{id}` is this proxy: `{address}` is its `redis.listen`"))
                .accepted("addresses of other processes")
                .because("the proxy and a server cannot listen on the same port")
                .remedy("let the proxy listen on another port, such as 6380");
        }
    }
}

/// Lets a server go at once when it is taken out of a list in the file, if no route of its pool has a key. Other removed
/// servers keep their keys for a while, because they are often missing by mistake.
pub(super) fn drop_removed_at_once(pools: &mut BTreeMap<String, PoolSettings>, routing: &RoutingOptions) {
    for (name, pool) in pools {
        let mut routes = routing.routes.iter().filter(|route| route.policy.reaches(name));
        if pool.redis.is_none()
            && pool.backends.source.is_fixed()
            && routes.all(|route| route.key == KeySource::Unkeyed)
        {
            pool.backends.hold_removed = Duration::ZERO;
        }
    }
}

/// Reads the name of a pool. `None` if there is no such pool.
pub(super) fn named(field: &Field<'_>, root: &Section<'_>) -> Option<String> {
    known_name(field, root, "pool", "its backends would get the requests of the route")
}

/// Reads the name of an entry in the section for this `kind`: `pools` for `pool`. `None` if there is no such entry.
pub(super) fn known_name(field: &Field<'_>, root: &Section<'_>, kind: &str, because: &str) -> Option<String> {
    let name = field.text()?;
    let section = format!("{kind}s");
    let entries = root.field(&section).filter(Field::is_mapping);
    let known = entries.map(|entries| entries.entries(POOLS_MAX, "")).unwrap_or_default();
    let known: Vec<&str> = known.iter().filter_map(|entry| entry.name.text()).collect();
    if known.contains(&name) {
        return Some(name.to_owned());
    }
    let names = known.iter().map(|name| format!("`{}`", echo(name))).collect::<Vec<_>>().join(", ");
    field
        .refuse(format!("there is no {kind} `{}`", echo(name)))
        .accepted(if known.is_empty() {
            format!("the name of a {kind} in `{section}: {{ NAME: … }}`")
        } else {
            names
        })
        .because(because)
        .remedy(match nearest(name, &known) {
            Some(meant) => format!("did you mean `{meant}`?"),
            None => format!("write the name of a {kind}, or add the {kind} to `{section}`"),
        });
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, load_str};

    fn pool(general: &str, settings: &str) -> PoolSettings {
        let pools = format!("pools: {{ web: {{ list: {{ a: '10.0.0.1:80' }}, {settings} }} }}");
        let text = format!("{general}\n{pools}\nroutes: [{{ pool: web }}]\n");
        let Config::Proxy(mut config) = load_str("f.yaml", &text).unwrap().config else { panic!("{text}") };
        config.pools.remove("web").unwrap()
    }

    fn load_pool(value: &str) -> Result<PoolSettings, String> {
        let text = format!("pools: {{ api: {value} }}\nroutes: [{{ pool: api, key: {{ host: true }} }}]\n");
        let loaded = load_str("f.yaml", &text).map_err(|error| error.to_string())?;
        let Config::Proxy(mut config) = loaded.config else { panic!("{text}") };
        Ok(config.pools.remove("api").unwrap())
    }

    #[test]
    fn addresses_under_list_give_the_same_pool_as_the_short_form() {
        let short = load_pool("['10.0.0.1:80', 'api.example:80']").unwrap();
        let long = load_pool("{ list: ['10.0.0.1:80', 'api.example:80'] }").unwrap();
        assert_eq!(format!("{long:?}"), format!("{short:?}"));
    }

    #[test]
    fn short_form_takes_as_many_backends_as_a_list_with_names() {
        let addresses =
            |count| format!("{:?}", Vec::from_iter((1..=count).map(|port| format!("10.0.0.1:{port}"))));
        let Source::List(list) = load_pool(&addresses(BACKENDS_MAX)).unwrap().backends.source else {
            panic!("the source is no list")
        };
        assert_eq!(list.len(), BACKENDS_MAX);
        let refusal = load_pool(&addresses(BACKENDS_MAX + 1)).unwrap_err();
        assert!(refusal.contains("at most 4096"), "{refusal}");
    }

    #[test]
    fn addresses_under_list_take_further_settings() {
        let pool = load_pool("{ list: ['10.0.0.1:80'], hold_removed: 7s }").unwrap();
        assert_eq!(pool.backends.hold_removed, Duration::from_secs(7));
    }

    #[test]
    fn invalid_addresses_under_list_are_rejected() {
        for (value, expected) in [
            ("{ list: [] }", "every request gets 503"),
            ("{ list: ['10.0.0.1:80', '10.0.0.1:80'] }", "is in the list twice"),
            ("{ list: ['10.0.0.1:80'], dns: { a: 'api.example:80' } }", "names 2 lists"),
        ] {
            let error = load_pool(value).unwrap_err();
            assert!(error.contains(expected), "{value}: expected {expected:?}, got {error}");
        }
    }

    #[test]
    fn pool_inherits_the_top_level_dead_percent_max_unless_it_sets_its_own() {
        let dead_percent_max =
            |general: &str, settings: &str| pool(general, settings).outlier.dead_percent_max;
        assert_eq!(dead_percent_max("", ""), 100);
        assert_eq!(dead_percent_max("outlier: { failures: 9 }", "outlier: { failures: 8 }"), 100);
        assert_eq!(dead_percent_max("outlier: { dead_percent_max: 40 }", "outlier: { failures: 8 }"), 40);
        assert_eq!(
            dead_percent_max("outlier: { dead_percent_max: 40 }", "outlier: { dead_percent_max: 5 }"),
            5
        );
    }

    #[test]
    fn idle_pool_stops_health_checks_only_if_requests_may_wait_at_least_1_second() {
        let may_sleep = |general: &str| pool(general, "").may_sleep;
        assert!(may_sleep("") && may_sleep("hold: { time: 1s }"));
        for general in
            ["hold: { time: 900ms }", "hold: { requests: 0 }", "upstream: { total_timeout: 500ms }"]
        {
            assert!(!may_sleep(general), "{general}");
        }
    }
}
