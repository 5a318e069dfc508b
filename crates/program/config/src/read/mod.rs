//! Converts the tree to the configuration, section by section. `checks` then compares settings of different sections.

mod access_log;
mod access_rules;
mod admin;
mod backends;
mod checks;
mod client_auth;
mod client_tls;
mod cluster;
mod edge;
mod failover;
mod front_door;
mod gossip;
mod group;
mod key;
mod key_of_former_proxy;
mod kubernetes;
mod matching;
mod network;
mod otel_variables;
mod other_proxy;
mod other_server;
mod ownership;
mod policy;
mod pools;
mod redis;
mod rewrite;
mod routes;
mod routing;
mod secrets;
mod sources;
mod sticky;
mod store;
mod tables;
mod timeouts;
mod tracing;
mod upstream_tls;
mod zones;

pub use admin::parse_admin_tokens;
pub use group::listen_ip;
pub use redis::read_password_file;
use ringway_proxy::ProxyOptions;
pub use secrets::decode_secret;
pub(crate) use sources::check_server_list;

use crate::problem::Report;
use crate::row::{Described, Role, Row};
use crate::section::{Field, Section};
use crate::settings::{Config, KvConfig, ProxyConfig, RouterSettings};
use crate::spaces;
use crate::tree;
use crate::variables::{self, Environment};

const COMMON_KEYS: [&str; 11] = [
    "cluster",
    "listen",
    "admin",
    "gossip",
    "upstream",
    "retry_budget",
    "hold",
    "headers",
    "trusted",
    "edge",
    "access_log",
];
const PROXY_KEYS: [&str; 10] =
    ["router", "routes", "front_door", "outlier", "tls", "backends", "pools", "tables", "tracing", "confirm"];
const KV_KEYS: [&str; 4] = ["node", "store", "ownership", "tls"];

/// The sections that rows declare, in the order of the reference.
pub(crate) fn describe(role: Role) -> Vec<Described> {
    fn with_defaults<T: Default + 'static>(row: &Row<T>, role: Role) -> Option<Described> {
        row.describe(role, &mut T::default())
    }
    let sections = [
        with_defaults(&cluster::rows(), role),
        with_defaults(&cluster::router_rows(), role),
        with_defaults(&cluster::node_rows(), role),
        with_defaults(&network::rows(), role),
        with_defaults(&admin::rows(), role),
        gossip::rows().describe(role, &mut gossip::defaults()),
        with_defaults(&routing::upstream_rows(), role),
        with_defaults(&routing::retry_budget_rows(), role),
        with_defaults(&routing::hold_rows(), role),
        with_defaults(&routing::outlier_rows(), role),
        with_defaults(&routing::headers_rows(), role),
        with_defaults(&routing::trusted_row(), role),
        with_defaults(&failover::confirm_row(), role),
        with_defaults(&edge::rows(), role),
        with_defaults(&access_log::rows(), role),
        with_defaults(&tracing::rows(), role),
        with_defaults(&edge::tls_row(), role),
        with_defaults(&store::rows(), role),
        with_defaults(&ownership::rows(), role),
    ];
    sections.into_iter().flatten().collect()
}

/// Reads a whole file. The caller must check the report, because the returned configuration may have errors. Returns
/// `None` if the errors leave no configuration at all.
pub(crate) fn file(text: &str, environment: Environment<'_>, report: &Report) -> Option<Config> {
    let config = settings(text, environment, report);
    if report.errors() > 0 {
        spaces::warn_of_unusual_space(text, report);
    }
    config
}

fn settings(text: &str, environment: Environment<'_>, report: &Report) -> Option<Config> {
    if other_proxy::report(text, report) {
        return None;
    }
    let mut tree = tree::parse(text, report)?;
    variables::replace(&mut tree, environment, report);
    if sources::is_server_list(&tree) {
        Field::root(report, &tree)
            .refuse("this is a list of backends, and no configuration of a process")
            .accepted("a file with `routes`, or a storage node's with `node`")
            .because("a proxy also needs routes")
            .remedy("name it in the proxy's file: `backends: { file: … }`");
        return None;
    }
    // The kind of file decides which settings are allowed.
    let is_kv = matches!(&tree.kind, tree::Kind::Mapping(entries) if entries.iter().any(|e| e.key == "node"));
    if report.errors() > 0 && !matches!(tree.kind, tree::Kind::Mapping(_)) {
        return None;
    }
    if is_kv {
        kv(&Section::root(report, &tree, &[&COMMON_KEYS[..], &KV_KEYS].concat(), foreign_to_kv)?)
    } else {
        proxy(
            &Section::root(report, &tree, &[&COMMON_KEYS[..], &PROXY_KEYS].concat(), foreign_to_proxy)?,
            environment,
        )
    }
}

/// The remedy for a setting in a node's file that belongs in a proxy's file.
fn foreign_to_kv(key: &str) -> Option<&'static str> {
    Some(match key {
        "routes" => {
            "a file with `node:` is a storage node's, and its one route is /kv/{key}; routes go into the proxy's file"
        }
        "router" => "a file with `node:` is a storage node's; `router:` goes into the proxy's file",
        "front_door" => "a file with `node:` is a storage node's; `front_door:` goes into the proxy's file",
        "outlier" => "a file with `node:` is a storage node's; `outlier:` goes into the proxy's file",
        "backends" => {
            "a storage node finds the others by gossip; `backends:` goes into the file of a proxy in front of other backends"
        }
        "pools" => "a storage node has no other backends behind it; `pools:` goes into a proxy's file",
        "tables" => "a storage node has no pools behind it; `tables:` goes into a proxy's file",
        "tracing" => "a storage node exports no spans; `tracing:` goes into a proxy's file",
        _ => return None,
    })
}

/// The remedy for a setting in a proxy's file that belongs in a node's file.
fn foreign_to_proxy(key: &str) -> Option<&'static str> {
    Some(match key {
        "store" => {
            "a file without `node:` is a proxy's, and it stores nothing; add `node:` if it is a node's"
        }
        "ownership" => {
            "a file without `node:` is a proxy's, and it owns nothing; `cluster.ownership` says which mode it routes by"
        }
        _ => return None,
    })
}

fn proxy(root: &Section<'_>, environment: Environment<'_>) -> Option<Config> {
    let has_pools_only = pools::are_all(root);
    let has_backends = root.has("", "backends") || root.is_misspelt("backends") || has_pools_only;
    let cluster = cluster::settings(root, has_backends);
    let mut router = RouterSettings::default();
    cluster::router_rows().read(root, &mut router);
    let mut network = network::read(root);
    let admin = admin::read(root);
    let group = group::read(root, &network, has_backends);
    if has_backends && !(group.is_some() && root.has("listen", "gossip")) {
        // The proxy needs no fixed port for gossip. Port 0 does not conflict with any other listener.
        network.listen.gossip.set_port(0);
    }
    let mut edge = edge::read(root, &network);
    let mut routing = routing::read(root);
    routing.zone.clone_from(&router.zone);
    let mut rule_items = Vec::new();
    if let Some(section) = front_door::section(root) {
        routing.front_door = Some(front_door::of_all(&section));
        rule_items = access_rules::read(&section, &edge, &mut routing);
    }
    routing.https_port = network::https_port(root, &network, &edge);
    let mut backends = backends::read(root, &mut routing);
    timeouts::raise_defaults(&mut routing);
    routing.headers.plain_backends = has_backends;
    if has_backends && !root.has("outlier", "dead_percent_max") {
        // This process checks the servers itself. So it must use the results even if many servers look dead.
        routing.outlier.dead_percent_max = 100;
    }
    routing.upstream.body_idle_timeout = Some(policy::node_idle_timeout(root, &edge));
    routing.upstream.grpc_timeouts.idle =
        root.has("edge", "body_idle_timeout").then_some(edge.body_idle_timeout);
    let mut pools = pools::read(root, &routing, &network);
    let former_proxy = |pool: Option<&str>| match pool {
        Some(name) => pools.get(name)?.cluster.algorithm.ring(),
        None => cluster.as_ref()?.algorithm.ring(),
    };
    let tables = tables::read(root);
    let tracing = tracing::read(root, environment);
    let confirmed_digest = root.text("confirm").map(|(digest, _)| digest.to_owned());
    let has_only_redis = has_pools_only && pools::are_all_redis(root);
    let mut route_items = Vec::new();
    if !has_only_redis || root.has("", "routes") {
        route_items = routes::routes(root, &mut routing, &pools, &edge, &former_proxy);
    } else if !root.has("listen", "data") {
        // No client speaks HTTP, so this listener must not take a port that something else needs.
        network.listen.data.set_port(0);
    }
    pools::check_redis(root, &mut pools, &mut network, &edge, (&routing, &tables));
    pools::check_routes(root, &pools, &routing);
    tables::check(root, &tables, &routing);
    // A refused route may have said that its pool needs failover.
    if !route_items.is_empty() {
        if let Some(backends) = &mut backends {
            failover::settle_backends(root, &mut routing, backends);
        }
        failover::settle_pools(root, &routing, &mut pools);
        failover::settle_routes(&route_items, &mut routing, &pools);
    }
    pools::drop_removed_at_once(&mut pools, &routing);
    other_server::keep_pools_awake(&mut pools, &routing);
    routes::check_reads(root, cluster.as_ref(), &routing);
    client_auth::guard_routes(root, &mut routing);
    access_rules::check_rules(&rule_items, &routing);
    access_rules::check_routes(&route_items, &routing);
    edge::default_health_path(&mut edge, &routing.routes);
    checks::check_common(root, &network, &admin, &edge, &routing);
    match &backends {
        Some(backends) => backends::check(root, cluster.as_ref(), &network, backends, group.is_some()),
        None if has_pools_only => {}
        None if has_backends => return None,
        None => checks::proxy(root, &network, &routing),
    }
    let network::Network { listen, admin_hosts, advertise, gossip, .. } = network;
    Some(Config::Proxy(Box::new(ProxyConfig {
        adopts_partitions: cluster::adopts_partitions(root, cluster.as_ref()?),
        cluster: cluster?,
        router,
        listen,
        admin_hosts,
        admin,
        gossip,
        advertise,
        proxy: ProxyOptions { edge, routing },
        backends,
        group,
        pools,
        tables,
        has_pools_only,
        tracing,
        confirmed_digest,
    })))
}

fn kv(root: &Section<'_>) -> Option<Config> {
    let cluster = cluster::settings(root, false);
    let node = cluster::node(root);
    let network = network::read(root);
    let admin = admin::read(root);
    let mut edge = edge::read(root, &network);
    edge::default_health_path(&mut edge, &[]);
    let mut routing = routing::read(root);
    timeouts::raise_defaults(&mut routing);
    // A node forwards no gRPC calls.
    routing.upstream.grpc_timeouts = Default::default();
    routing.upstream.body_idle_timeout = Some(policy::node_idle_timeout(root, &edge));
    routing.zone = node.as_ref().map(|node| node.zone.clone());
    let store = store::read(root);
    let (ownership, imports) = ownership::read(root);
    checks::check_common(root, &network, &admin, &edge, &routing);
    client_auth::check_node(root, &edge, &routing);
    checks::kv(root, cluster.as_ref(), node.as_ref(), &network);
    if let Some(cluster) = &cluster {
        ownership::check(root, cluster, node.as_ref(), &network, &routing, &store, &ownership);
    }
    let network::Network { listen, admin_hosts, advertise, gossip, .. } = network;
    Some(Config::Kv(Box::new(KvConfig {
        adopts_partitions: cluster::adopts_partitions(root, cluster.as_ref()?),
        cluster: cluster?,
        node: node?,
        listen,
        admin_hosts,
        admin,
        gossip,
        advertise,
        edge,
        routing,
        store,
        ownership,
        imports,
    })))
}

#[cfg(test)]
mod tests {
    #[test]
    fn boolean_may_have_the_capitals_of_yaml() {
        let via = |word| {
            let text = format!(
                "pools: {{ a: ['127.0.0.1:1'] }}\nroutes: [{{ pool: a }}]\nheaders: {{ via: {word} }}"
            );
            match crate::load_str("a.yaml", &text).ok()?.config {
                crate::Config::Proxy(proxy) => Some(proxy.proxy.routing.headers.via),
                crate::Config::Kv(_) => None,
            }
        };
        assert_eq!(
            ["True", "TRUE", "False", "FALSE", "tRUE"].map(via),
            [Some(true), Some(true), Some(false), Some(false), None]
        );
    }
}
