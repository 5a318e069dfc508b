//! Checks that ringway's copies of other proxies' rings send every key to the same server as those proxies do.
//!
//! Each proxy runs with its defaults, with servers of unequal weight, and listens on a socket in a temporary
//! directory. The servers answer with their position. A proxy that is not installed fails the test; `cargo
//! xtask test` installs it.

#![expect(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod proxies;
mod servers;

use std::net::SocketAddr;
use std::path::Path;

use proxies::Running;
use ringway_topology::placement::{Placement, PlacementParams, ServerRing};
use ringway_topology::{
    Algorithm, ClusterSettings, KeyHasher, Membership, NodeId, PartitionCount, PlacementNode, ProxyRing,
    Weight, ZoneName,
};
use servers::Protocol;

/// The weights are unequal, so that the servers' shares of Envoy's ring are not whole numbers of points.
const WEIGHTS: [u32; 5] = [3, 2, 7, 4, 4];
const KEYS: usize = 10_000;
/// Largest number of keys in a thousand that may change their server because a partition has only one owner.
const MOVED_PER_THOUSAND_MAX: usize = 2;

/// Keys of many lengths, some of them not ASCII, because signed and unsigned characters hash differently.
fn keys() -> Vec<Vec<u8>> {
    let key = |n: usize| match n % 4 {
        0 => format!("/users/{n}"),
        1 => format!("{n}"),
        2 => format!("session:{:x}:{}", n * 7_919, "long".repeat(n % 40)),
        _ => format!("Größe-{n}-ключ"),
    };
    (0..KEYS).map(|n| key(n).into_bytes()).collect()
}

/// Sends all keys through a proxy and compares its choices with those of the ring. `start` returns the proxy
/// and the names that its configuration gives the servers.
fn compare(
    ring: ProxyRing,
    protocol: Protocol,
    start: impl Fn(&Path, &[SocketAddr]) -> (Running, Vec<String>),
) {
    let dir = tempfile::tempdir().unwrap();
    let addresses = servers::start(WEIGHTS.len(), protocol);
    let (proxy, names) = start(dir.path(), &addresses);
    let keys = keys();
    let chosen = servers::choose_servers(&proxy, protocol, &keys);

    let ids: Vec<NodeId> = (0..WEIGHTS.len()).map(|n| NodeId::new(&format!("s{n}")).unwrap()).collect();
    let nodes = ids.iter().zip(WEIGHTS).map(|(id, weight)| PlacementNode {
        id: id.clone(),
        zone: ZoneName::new("z").unwrap(),
        weight: Weight::new(weight).unwrap(),
    });
    let membership = Membership::new(nodes)
        .with_ring_names(ids.iter().cloned().zip(names.iter().map(|name| name.as_str().into())));
    let partitions = PartitionCount::new(ProxyRing::PARTITIONS_DEFAULT).unwrap();
    let settings = ClusterSettings::new("shop".parse().unwrap(), partitions);
    let settings = ClusterSettings { epsilon_ppm: 0, algorithm: Algorithm::Ring(ring), ..settings };
    let hasher = KeyHasher::new(&settings);
    let server_ring = ServerRing::new(ring, &membership);
    let placement = Placement::whole(PlacementParams::from(&settings), &membership);

    let mut differing = Vec::new();
    let mut moved = 0;
    for (key, &theirs) in keys.iter().zip(&chosen) {
        let hash = hasher.hash(key);
        let ours = server_ring.choose(hash).map(|node| usize::from(node.0));
        if ours != Some(theirs) {
            differing.push((String::from_utf8_lossy(key), theirs, ours));
        }
        let owner = placement.owners(hasher.partition_of(hash)).first();
        moved += usize::from(owner.map(|node| usize::from(node.0)) != Some(theirs));
    }
    let first = &differing[..differing.len().min(5)];
    assert!(differing.is_empty(), "{ring:?}: {} of {KEYS} keys differ: {first:?}", differing.len());
    assert!(
        moved * 1_000 <= KEYS * MOVED_PER_THOUSAND_MAX,
        "{ring:?}: {moved} of {KEYS} keys changed servers"
    );
    let used = (0..WEIGHTS.len()).all(|server| chosen.contains(&server));
    assert!(used, "{ring:?}: a server got nothing, so that its points were not compared");
}

#[test]
#[ignore = "needs nginx"]
fn keys_get_the_same_server_as_with_nginx() {
    compare(ProxyRing::Nginx, Protocol::Http, proxies::nginx);
}

#[test]
#[ignore = "needs HAProxy"]
fn keys_get_the_same_server_as_with_haproxy() {
    compare(ProxyRing::HaProxy, Protocol::Http, proxies::haproxy);
}

#[test]
#[ignore = "needs twemproxy"]
fn keys_get_the_same_server_as_with_twemproxy() {
    compare(ProxyRing::Ketama, Protocol::Redis, proxies::twemproxy);
}

#[test]
#[ignore = "needs Envoy"]
fn keys_get_the_same_server_as_with_envoy() {
    compare(ProxyRing::Envoy, Protocol::Http, proxies::envoy);
}
