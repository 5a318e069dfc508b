//! The configuration of the demo's nodes and proxy.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::Context;
use ringway_config::{
    AdminSettings, GossipSettings, ImportSettings, KvConfig, ListenAddresses, NodeSettings, ProxyConfig,
    RouterSettings,
};
use ringway_control::ownership::Timing;
use ringway_gossip::Keyring;
use ringway_kv::KvOptions;
use ringway_proxy::edge::EdgeOptions;
use ringway_proxy::{ProxyOptions, RouteOptions, RoutingOptions};
use ringway_topology::settings::EPSILON_PPM_DEFAULT;
use ringway_topology::{Algorithm, ClusterSettings, Ownership, PartitionCount, Weight};

use super::directory::DemoDirectory;
use crate::process::kv::RunningNode;

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
/// Default address of the proxy.
pub(super) const PROXY_DATA: SocketAddr = SocketAddr::new(LOOPBACK, 8080);
/// Default address of the proxy's admin listener. It is also the default of every `--admin` option.
pub(super) const PROXY_ADMIN: SocketAddr = SocketAddr::new(LOOPBACK, 8081);
const ANY_PORT: SocketAddr = SocketAddr::new(LOOPBACK, 0);
/// Number of partitions, which gives at least 256 to each of up to eight nodes.
const PARTITIONS: u32 = 2_048;
/// Number of copies of every key. With fewer nodes, there is one copy per node.
const REPLICAS: u16 = 3;
/// Longest wait for requests in flight when the demo stops. It is short, because a user waits at the terminal.
const DRAIN_TIME: Duration = Duration::from_secs(5);
/// Longest time that a stopping node spends on handing over partitions.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// The value of `node.ready_wait`, which is the same as its default.
const READY_WAIT: Duration = Duration::from_secs(5);

/// The addresses of a node of the demo.
#[derive(Debug, Clone, Copy)]
pub(super) struct NodeAddresses {
    data: SocketAddr,
    admin: SocketAddr,
    peer: SocketAddr,
    gossip: SocketAddr,
}

impl NodeAddresses {
    /// Free ports, which the system chooses.
    pub(super) fn any() -> Self {
        Self { data: ANY_PORT, admin: ANY_PORT, peer: ANY_PORT, gossip: ANY_PORT }
    }

    /// The addresses of a running node.
    pub(super) fn of(node: &RunningNode) -> Self {
        Self {
            data: node.data(),
            admin: node.admin(),
            peer: node.peer().unwrap_or(ANY_PORT),
            gossip: node.gossip(),
        }
    }
}

/// A node's settings. `seeds` is empty for the first node.
///
/// # Errors
/// The id is no valid name.
pub(super) fn node(
    id: &str,
    directory: &DemoDirectory,
    addresses: NodeAddresses,
    seeds: &[String],
) -> anyhow::Result<KvConfig> {
    let bootstrap = directory.ids().map(|id| id.parse()).collect::<Result<_, _>>()?;
    let NodeAddresses { data, admin, peer, gossip: gossip_listen } = addresses;
    Ok(KvConfig {
        adopts_partitions: false,
        cluster: cluster(directory)?,
        node: NodeSettings {
            id: id.parse()?,
            zone: "a".parse()?,
            weight: Weight::ONE,
            bootstrap,
            data_dir: directory.data_dir(id),
            part: None,
            ready_wait: READY_WAIT,
            replace_after: NodeSettings::REPLACE_AFTER_DEFAULT,
            stop_timeout: STOP_TIMEOUT,
        },
        listen: ListenAddresses { data, admin, peer: Some(peer), gossip: gossip_listen },
        admin_hosts: Vec::new(),
        admin: AdminSettings::default(),
        gossip: gossip(seeds),
        advertise: None,
        edge: EdgeOptions { workers: 1, drain_time: DRAIN_TIME, ..EdgeOptions::default() },
        routing: RoutingOptions::default(),
        store: KvOptions::default(),
        ownership: Timing::default(),
        imports: ImportSettings::default(),
    })
}

/// The proxy's settings.
///
/// # Errors
/// A constant in this file is invalid.
pub(super) fn proxy(
    directory: &DemoDirectory,
    data: SocketAddr,
    admin: SocketAddr,
    seeds: &[String],
) -> anyhow::Result<ProxyConfig> {
    let route = RouteOptions::store();
    Ok(ProxyConfig {
        adopts_partitions: false,
        cluster: cluster(directory)?,
        router: RouterSettings::default(),
        listen: ListenAddresses { data, admin, peer: None, gossip: ANY_PORT },
        admin_hosts: Vec::new(),
        admin: AdminSettings::default(),
        gossip: gossip(seeds),
        advertise: None,
        proxy: ProxyOptions {
            edge: EdgeOptions { drain_time: DRAIN_TIME, ..EdgeOptions::default() },
            routing: RoutingOptions { routes: vec![route], ..RoutingOptions::default() },
        },
        backends: None,
        group: None,
        pools: BTreeMap::new(),
        tables: BTreeMap::new(),
        has_pools_only: false,
        tracing: None,
        confirmed_digest: None,
    })
}

fn cluster(directory: &DemoDirectory) -> anyhow::Result<ClusterSettings> {
    Ok(ClusterSettings {
        name: "demo".parse()?,
        partitions: PartitionCount::new(PARTITIONS).context("Q of the demo")?,
        replicas: directory.nodes().min(REPLICAS) as u8,
        hash_seed: 0,
        epsilon_ppm: EPSILON_PPM_DEFAULT,
        algorithm: Algorithm::Balanced,
        ownership: Ownership::Claimed,
    })
}

fn gossip(seeds: &[String]) -> GossipSettings {
    GossipSettings {
        seeds: seeds.to_vec(),
        keyring: Keyring::none(),
        keyring_file: None,
        keyring_version: 0,
        config: ringway_gossip::Config::default(),
    }
}
