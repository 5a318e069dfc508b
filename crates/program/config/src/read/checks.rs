//! Checks that compare settings of different sections.

use std::net::{IpAddr, SocketAddr};

use ringway_proxy::RoutingOptions;
use ringway_proxy::edge::EdgeOptions;
use ringway_topology::{ClusterSettings, NodeId, Ownership};

use super::network::Network;
use crate::section::Section;
use crate::settings::{AdminSettings, NodeSettings};
use crate::units::show_duration;

/// Number of partitions per node from which on the load is even, and the minimum for an acceptable load.
const PARTITIONS_PER_NODE_GOOD: usize = 256;
const PARTITIONS_PER_NODE_MIN: usize = 64;

/// Checks that apply to both kinds of file.
pub(super) fn check_common(
    root: &Section<'_>,
    network: &Network,
    admin: &AdminSettings,
    edge: &EdgeOptions,
    routing: &RoutingOptions,
) {
    ports(root, network, admin);
    exposure(root, network, admin);
    check_timeouts(root, edge, routing);
    super::client_auth::check_listeners(root, edge, routing);
}

/// Refuses two listeners on one port. Gossip uses UDP *and* TCP, so its port must also differ from those of TCP
/// listeners.
fn ports(root: &Section<'_>, network: &Network, admin: &AdminSettings) {
    let listen = &network.listen;
    let mut for_clients = network.for_clients().map(|(name, address)| ("listen", name, address));
    let others = [
        ("listen", "admin", Some(listen.admin)),
        ("listen", "peer", listen.peer),
        ("listen", "gossip", Some(listen.gossip)),
        ("admin", "probes", admin.probes),
    ];
    let others = others.into_iter().filter_map(|(section, name, address)| Some((section, name, address?)));
    // The last one of two listeners with the same port is refused. `listen.admin` is often left out.
    let addresses: Vec<(&str, &str, SocketAddr)> =
        for_clients.next().into_iter().chain(others).chain(for_clients).collect();
    for (index, (section, name, address)) in addresses.iter().enumerate() {
        let conflict = addresses[..index].iter().find(|(of, other, earlier)| {
            // Within one list, `[::]` stands for the IPv6 addresses only.
            let is_other_family = earlier.is_ipv4() != address.is_ipv4();
            use_same_port(*earlier, *address) && !(is_other_family && (of, other) == (section, name))
        });
        if let Some((of, other, _)) = conflict {
            root.refuse_in(section, name, format!("`{address}` is the port of `{of}.{other}` too"))
                .accepted("a port of its own for each listener; port 0 takes any free one")
                .because("the second bind would fail at the start")
                .remedy("write another port");
        }
    }
    for (index, (pool, address)) in network.of_pools.iter().enumerate() {
        let own = addresses.iter().map(|(section, name, other)| (format!("`{section}.{name}`"), *other));
        let earlier = network.of_pools[..index].iter();
        let earlier = earlier.filter(|(of, other)| of != pool || other.is_ipv4() == address.is_ipv4());
        let mut others = own.chain(earlier.map(|(pool, other)| (format!("the pool `{pool}`"), *other)));
        if let Some((name, _)) = others.find(|(_, other)| use_same_port(*other, *address)) {
            root.refuse_in("pools", pool, format!("`{address}` is the port of {name} too"))
                .accepted("a port of its own for each listener; port 0 takes any free one")
                .because("the second bind would fail at the start")
                .remedy("write another port into `redis.listen`");
        }
    }
}

fn use_same_port(a: SocketAddr, b: SocketAddr) -> bool {
    let same_ip = a.ip() == b.ip() || a.ip().is_unspecified() || b.ip().is_unspecified();
    a.port() != 0 && a.port() == b.port() && same_ip
}

/// Checks the listeners that other machines can reach without a key.
fn exposure(root: &Section<'_>, network: &Network, admin: &AdminSettings) {
    let listen = &network.listen;
    let is_encrypted = !network.gossip.keyring.accepts_plain();
    let unencrypted_reason = match network.gossip.keyring.is_empty() {
        true => "there is no `gossip.keyring_file`",
        false => "`gossip.accept_plain` accepts members without a key",
    };
    let is_off_loopback = |address: SocketAddr| !address.ip().is_loopback();
    // The address is then that of a group of companions, whose keyring has its own check.
    let has_lists_only = root.has("", "backends") || super::pools::are_all(root);
    // `accept_plain` has a warning of its own. A running cluster needs it to get its first keyring.
    if is_off_loopback(listen.gossip)
        && network.gossip.keyring.is_empty()
        && !has_lists_only
        && !root.has("gossip", "keyring_file")
    {
        root.refuse_in("listen", "gossip", format!("`{}` is not loopback, and {unencrypted_reason}", listen.gossip))
            .accepted("a keyring, or a loopback address")
            .because("any host that can send packets there can join the cluster, and take its keys")
            .remedy("make a key with `openssl rand -hex 32`, put it into a file on every member and name the file in `gossip.keyring_file`");
    }
    if let Some(peer) = listen.peer.filter(|peer| is_off_loopback(*peer) && !is_encrypted) {
        root.refuse_in("listen", "peer", format!("`{peer}` is not loopback, and {unencrypted_reason}"))
            .accepted("a keyring, or a loopback address")
            .because("any client that can connect there could read and replace the node's data")
            .remedy("make a key with `openssl rand -hex 32`, put it into a file on every member and name the file in `gossip.keyring_file`");
    }
    if is_off_loopback(listen.admin) && admin.token_file.is_none() && admin.tls.is_none() {
        root.warn_in("listen", "admin", format!("`{}` is not loopback, and there is no `admin.token_file`", listen.admin))
            .accepted("a file with a token, or a loopback address")
            .because("other machines get only metrics, probes and health; backups and commands from there get 403")
            .remedy("make a token with `openssl rand -hex 32`, put it into a file on every member and name the file in `admin.token_file`");
    }
    loopback_with_foreign_seeds(root, network);
}

fn loopback_with_foreign_seeds(root: &Section<'_>, network: &Network) {
    let remote_seed = network.gossip.seeds.iter().find(|seed| {
        let ip = seed.parse::<SocketAddr>().map(|address| address.ip());
        ip.is_ok_and(|ip: IpAddr| !ip.is_loopback())
    });
    if let (true, Some(seed)) = (network.listen.gossip.ip().is_loopback(), remote_seed) {
        root.warn_in(
            "listen",
            "gossip",
            format!("`{}` is loopback, and the seed {seed} is not", network.listen.gossip),
        )
        .accepted("an address that the seeds can respond to")
        .because("packets that leave from a loopback address reach no other machine")
        .remedy("listen on 0.0.0.0, or on this machine's address");
    }
}

/// Warns of timeouts that contradict each other.
fn check_timeouts(root: &Section<'_>, edge: &EdgeOptions, routing: &RoutingOptions) {
    let upstream = &routing.upstream;
    let total = show_duration(upstream.total_timeout);
    if upstream.connect_timeout > upstream.total_timeout {
        root
            .warn_in("upstream", "connect_timeout", format!("is longer than `total_timeout`, {total}"))
            .accepted("less than `total_timeout`")
            .because("a request's time is over before an attempt to connect is given up, and no other backend is tried")
            .remedy("make it shorter");
    }
    if routing.hold.time > upstream.total_timeout {
        root.warn_in(
            "upstream",
            "total_timeout",
            format!("{total} is shorter than `hold.time`, {}", show_duration(routing.hold.time)),
        )
        .accepted("more than `hold.time`")
        .because("a held request gets 504 before its hold ends")
        .remedy("make `hold.time` shorter or `total_timeout` longer");
    }
    if upstream.idle_timeout >= edge.idle_timeout {
        root.warn_in(
            "upstream",
            "idle_timeout",
            format!("is not below `edge.idle_timeout`, {}", show_duration(edge.idle_timeout)),
        )
        .accepted("less than the backends' `edge.idle_timeout`")
        .because("a backend with the same settings may close an idle connection just when it is used again")
        .remedy("make it shorter");
    }
}

/// Checks for the file of a proxy that learns its nodes by gossip.
pub(super) fn proxy(root: &Section<'_>, network: &Network, routing: &RoutingOptions) {
    if routing.upstream.protocol.multiplexing().is_some() && !root.has("", "pools") {
        root.warn_in("upstream", "protocol", "has no effect")
            .accepted("`http2` with `backends` or `pools`")
            .because("storage nodes always get HTTP/1.1")
            .remedy("take the line out");
    }
    if network.gossip.seeds.is_empty() {
        root.warn("gossip", "there are no seeds")
            .accepted("`gossip.seeds` with at least one node")
            .because("the proxy routes nothing until a node joins *it*")
            .remedy("name one or more nodes' gossip addresses in `gossip.seeds`");
    }
}

/// Checks for a node's file.
pub(super) fn kv(
    root: &Section<'_>,
    cluster: Option<&ClusterSettings>,
    node: Option<&NodeSettings>,
    network: &Network,
) {
    if let Some(cluster) = cluster.filter(|cluster| cluster.ownership == Ownership::Derived) {
        check_derived_ownership(root, cluster);
    }
    if let Some(node) = node {
        bootstrap(root, node, network);
        data_dir(root, node);
    }
    if let (Some(cluster), Some(node)) = (cluster, node) {
        check_partitions_per_node(root, cluster, node.bootstrap.len());
    }
}

/// Checks for a storage node in `derived` ownership, which allows only one owner per key. [`super::ownership`] has the
/// checks for `claimed` ownership.
fn check_derived_ownership(root: &Section<'_>, cluster: &ClusterSettings) {
    if cluster.replicas != 1 {
        root
            .refuse_in("cluster", "replicas", format!("`{}` does not work with the kv store in `derived` ownership", cluster.replicas))
            .accepted("1")
            .because("nothing copies data to replicas in derived ownership: after a failover they would respond with 404 for keys that are stored")
            .remedy("write `ownership: claimed`, which copies data, or `replicas: 1`");
        return;
    }
    root
        .warn_in("cluster", "ownership", "`derived` moves keys without their data")
        .accepted("claimed, in which the data moves first")
        .because("when a node joins or leaves, the keys of some partitions get a new owner, which responds with 404 for them until they are written again")
        .remedy("write `ownership: claimed`, `replicas: 3` and `listen.peer`; or preview each change with `ringway plan`, and write the moved keys again after it");
}

fn bootstrap(root: &Section<'_>, node: &NodeSettings, network: &Network) {
    if node.bootstrap.is_empty() || node.bootstrap.contains(&node.id) {
        return;
    }
    if !network.gossip.seeds.is_empty() {
        let names: Vec<&str> = node.bootstrap.iter().map(NodeId::as_str).collect();
        let message = format!("names {}, and not this node, `{}`", names.join(", "), node.id);
        root.warn_in("node", "bootstrap", message)
            .accepted("the list of the first nodes, with this one in it; none for a node that joins later")
            .because("if a name in the list is misspelt, the listed nodes wait for a node that does not exist, and the cluster never forms")
            .remedy("correct the name that is misspelt, or take the line out if the cluster has formed already");
        return;
    }
    root.refuse_in(
        "node",
        "bootstrap",
        format!("does not name this node, `{}`, and there are no seeds", node.id),
    )
    .accepted("a list with this node in it, or `gossip.seeds`")
    .because("a node that is not one of the first can only join through a seed")
    .remedy("add this node to the list in every first node's file, or add `gossip.seeds`");
}

fn data_dir(root: &Section<'_>, node: &NodeSettings) {
    if node.data_dir.exists() && !node.data_dir.is_dir() {
        root.refuse_in("node", "data_dir", format!("`{}` is not a directory", node.data_dir.display()))
            .accepted("a directory, or a name where one can be made")
            .because("a store needs a place for its data")
            .remedy("name another place, or move the file away");
    }
}

fn check_partitions_per_node(root: &Section<'_>, cluster: &ClusterSettings, nodes: usize) {
    let partitions = cluster.partitions.get() as usize;
    // In `claimed` ownership, each further partition costs CPU time.
    let enough = if cluster.ownership == Ownership::Claimed {
        PARTITIONS_PER_NODE_MIN
    } else {
        PARTITIONS_PER_NODE_GOOD
    };
    if partitions >= nodes * enough {
        return;
    }
    let (minimum, consequence) = match partitions < nodes * PARTITIONS_PER_NODE_MIN {
        true => (PARTITIONS_PER_NODE_MIN, "the load of nodes will differ widely"),
        false => (PARTITIONS_PER_NODE_GOOD, "nodes will differ in load by more than 6 %"),
    };
    root.warn_in(
        "cluster",
        "partitions",
        format!("{partitions} partitions are fewer than {minimum} for each of {nodes} nodes"),
    )
    .accepted(format!("at least {}", (nodes * PARTITIONS_PER_NODE_GOOD).next_power_of_two()))
    .because(format!("{consequence}, and the number is fixed for the life of the cluster"))
    .remedy("choose a larger number before the first start");
}
