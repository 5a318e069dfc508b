//! `CLUSTER` for clients of a Redis Cluster. Each address in `cluster_listen` poses as a node with the slots of a server, so
//! that a slow server holds up only its own connections. Every address takes every key.

use std::net::SocketAddr;

use ringway_backends::BackendAddress;
use ringway_resp::keys::{SLOTS, slot};
use ringway_resp::request::Request;
use ringway_resp::write;

use crate::options::RedisOptions;
use crate::plan::Planner;
use crate::service::Shared;

/// A node as a client sees it.
struct ClusterNode {
    id: String,
    port: u16,
    /// The first and the last slot of each range.
    ranges: Vec<(u32, u32)>,
}

/// The ports for clients of a Redis Cluster.
pub(super) fn ports(shared: &Shared, options: &RedisOptions) -> Vec<u16> {
    let addresses = shared.bound_addresses();
    addresses
        .iter()
        .skip(options.listen.len())
        .take(options.cluster_listen.len())
        .map(SocketAddr::port)
        .collect()
}

/// The address with IPv4 in its own form.
pub(super) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// The reply to `CLUSTER` for a client that has connected to `local`.
pub(super) fn reply(
    planner: Planner<'_>,
    shared: &Shared,
    local: SocketAddr,
    request: Request<'_>,
) -> Vec<u8> {
    let host = match &planner.view.options.advertise {
        Some(BackendAddress::Host(host, _)) => host.clone(),
        Some(BackendAddress::Ip(address)) => address.ip().to_string(),
        None => canonical(local).ip().to_string(),
    };
    let ports = ports(shared, &planner.view.options);
    match (write::echo(request.word(1)).to_ascii_lowercase().as_str(), request.word_count()) {
        ("keyslot", 3) => write::integer(slot(request.word(2))),
        ("myid", 2) => write::string(node_id(local.port())),
        ("slots", 2) => slots(&nodes(planner, &ports), &host),
        ("shards", 2) => write::array(
            &nodes(planner, &ports).iter().map(|node| shard(planner, node, &host)).collect::<Vec<_>>(),
        ),
        ("nodes", 2) => {
            let lines: String =
                nodes(planner, &ports).iter().map(|node| node_line(node, &host, local)).collect();
            write::verbatim(planner.version, &lines)
        }
        ("info", 2) => {
            let count = ports.len();
            let text = format!(
                "cluster_state:ok\r\ncluster_slots_assigned:{SLOTS}\r\ncluster_slots_ok:{SLOTS}\r\ncluster_slots_pfail:0\r\n\
                 cluster_slots_fail:0\r\ncluster_known_nodes:{count}\r\ncluster_size:{count}\r\ncluster_current_epoch:1\r\n\
                 cluster_my_epoch:1\r\n"
            );
            write::verbatim(planner.version, &text)
        }
        ("links", 2) | ("replicas" | "slaves", 3) => b"*0\r\n".to_vec(),
        _ => write::unknown_subcommand("CLUSTER", request.word(1)),
    }
}

fn node_id(port: u16) -> String {
    format!("{port:040x}")
}

/// The nodes that have slots. With fewer ports than servers, a port stands for several servers.
fn nodes(planner: Planner<'_>, ports: &[u16]) -> Vec<ClusterNode> {
    let node = |port: &u16| ClusterNode { id: node_id(*port), port: *port, ranges: Vec::new() };
    let mut nodes: Vec<ClusterNode> = ports.iter().map(node).collect();
    for slot in 0..SLOTS {
        let partition = planner.view.partition_of(u64::from(slot) << (u64::BITS - SLOTS.ilog2()));
        let ranges = &mut nodes[planner.view.owner(partition) % ports.len()].ranges;
        match ranges.last_mut() {
            Some((_, last)) if *last + 1 == slot => *last = slot,
            _ => ranges.push((slot, slot)),
        }
    }
    nodes.retain(|node| !node.ranges.is_empty());
    nodes
}

fn slots(nodes: &[ClusterNode], host: &str) -> Vec<u8> {
    let ranges = nodes.iter().flat_map(|node| {
        let address =
            write::array(&[write::string(host), write::integer(node.port), write::string(&node.id)]);
        node.ranges.iter().map(move |(first, last)| {
            write::array(&[&write::integer(*first), &write::integer(*last), &address])
        })
    });
    write::array(&ranges.collect::<Vec<_>>())
}

fn shard(planner: Planner<'_>, node: &ClusterNode, host: &str) -> Vec<u8> {
    let bounds: Vec<_> =
        node.ranges.iter().flat_map(|(first, last)| [*first, *last]).map(write::integer).collect();
    let fields = [
        ("id", write::string(&node.id)),
        (if planner.view.options.has_tls { "tls-port" } else { "port" }, write::integer(node.port)),
        ("ip", write::string(host)),
        ("endpoint", write::string(host)),
        ("role", write::string("master")),
        ("replication-offset", write::integer(0)),
        ("health", write::string("online")),
    ];
    let nodes = write::array(&[write::map(planner.version, &fields)]);
    write::map(planner.version, &[("slots", write::array(&bounds)), ("nodes", nodes)])
}

fn node_line(ClusterNode { id, port, ranges }: &ClusterNode, host: &str, local: SocketAddr) -> String {
    let flags = if *port == local.port() { "myself,master" } else { "master" };
    let range = |(first, last): &(u32, u32)| {
        if first == last { format!(" {first}") } else { format!(" {first}-{last}") }
    };
    format!(
        "{id} {host}:{port}@0 {flags} - 0 0 1 connected{}\n",
        ranges.iter().map(range).collect::<String>()
    )
}
