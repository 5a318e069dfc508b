use std::collections::BTreeSet;

use proptest::prelude::*;

use super::points::of as points_of;
use super::*;
use crate::ids::{NodeId, Partition, ZoneName};
use crate::keyhash::KeyHasher;
use crate::membership::{PlacementNode, Weight};
use crate::placement::{Placement, PlacementParams, fmix64};
use crate::settings::{Algorithm, ClusterSettings};

/// Servers n0, n1, … with these ring names and weights.
fn servers(servers: &[(&str, u32)]) -> Membership {
    let id = |at: usize| NodeId::new(&format!("n{at}")).unwrap();
    let node = |(at, &(_, weight)): (usize, &(&str, u32))| PlacementNode {
        id: id(at),
        // Zones have no effect on these rings.
        zone: ZoneName::new(&format!("z{}", at % 2)).unwrap(),
        weight: Weight::new(weight).unwrap(),
    };
    let names = servers.iter().enumerate().map(|(at, &(name, _))| (id(at), name.into()));
    Membership::new(servers.iter().enumerate().map(node)).with_ring_names(names)
}

fn alike(count: usize, weight: impl Fn(usize) -> u32) -> Membership {
    let names: Vec<String> = (0..count).map(|at| format!("10.0.0.1:{}", 8_080 + at)).collect();
    let list: Vec<(&str, u32)> =
        names.iter().enumerate().map(|(at, name)| (name.as_str(), weight(at))).collect();
    servers(&list)
}

fn params(ring: ProxyRing, partitions: u32, replicas: u8) -> PlacementParams {
    let partitions = PartitionCount::new(partitions).unwrap();
    PlacementParams { partitions, replicas, epsilon_ppm: 50_000, algorithm: Algorithm::Ring(ring) }
}

fn hasher(ring: ProxyRing) -> KeyHasher {
    let partitions = PartitionCount::new(ProxyRing::PARTITIONS_DEFAULT).unwrap();
    let settings = ClusterSettings::new("shop".parse().unwrap(), partitions);
    KeyHasher::new(&ClusterSettings { epsilon_ppm: 0, algorithm: Algorithm::Ring(ring), ..settings })
}

/// Recorded from nginx 1.22.1, HAProxy 2.6.12, twemproxy 0.5.0 and Envoy 1.40.0: the server of each of the keys
/// `0/profile` to `63/profile`. docs/internals/placement.md lists the first ten choices.
#[test]
fn keys_get_the_same_server_as_in_nginx_haproxy_twemproxy_and_envoy() {
    let addresses = [("10.0.0.1:8080", 1), ("10.0.0.2:8080", 2), ("10.0.0.3:8080", 4)];
    for (ring, names, golden) in [
        (ProxyRing::Nginx, addresses, "2222222211012111102211212112122220122221202222211122222120202222"),
        (
            ProxyRing::HaProxy,
            [("1", 1), ("2", 2), ("3", 4)],
            "2222012222111222222020012201101022022122200222222112220002210222",
        ),
        (ProxyRing::Ketama, addresses, "2221222122012102122002202112202012122110112222222012002120222122"),
        (ProxyRing::Envoy, addresses, "2222211110110111121111120021211222210112002222222201012222122112"),
    ] {
        let membership = servers(&names);
        let (hasher, ring_of_servers) = (hasher(ring), ServerRing::new(ring, &membership));
        let placement = Placement::whole(params(ring, ProxyRing::PARTITIONS_DEFAULT, 1), &membership);
        let hashes = (0..64).map(|n| hasher.hash(format!("{n}/profile").as_bytes()));
        let (chosen, owners): (String, String) = hashes
            .map(|hash| {
                let owner = placement.owners(hasher.partition_of(hash))[0];
                (ring_of_servers.choose(hash).unwrap().0.to_string(), owner.0.to_string())
            })
            .unzip();
        assert_eq!(chosen, golden, "{ring:?}");
        assert_eq!(owners, golden, "{ring:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn owners_are_the_next_distinct_servers_on_the_hash_ring(
        weights in prop::collection::vec(prop_oneof![Just(1), 1..=60_u32], 1..8),
        ring in prop::sample::select(&ProxyRing::ALL[..]),
        replicas in 1..=7_u8,
        log2_partitions in 0..=8_u32,
    ) {
        let membership = alike(weights.len(), |at| weights[at]);
        let placement = Placement::whole(params(ring, 1 << log2_partitions, replicas), &membership);
        let copies = usize::from(replicas).min(weights.len());
        let server_ring = ServerRing::new(ring, &membership);
        for partition in 0..1 << log2_partitions {
            let owners = placement.owners(Partition(partition));
            prop_assert_eq!(owners.iter().collect::<BTreeSet<_>>().len(), copies);
            let middle = placement.params().partitions.middle_of(partition);
            prop_assert_eq!(Some(owners[0]), server_ring.choose(middle));
            // Walk along the ring from the chosen point; servers without a point come last.
            let next = server_ring.points.partition_point(|&(place, _)| place < middle);
            let start = server_ring.point_index(next, middle);
            let around = server_ring.points[start..].iter().chain(&server_ring.points[..start]);
            let pointless = (0..weights.len()).map(|at| NodeIndex(at as u16));
            let mut walk: Vec<NodeIndex> = Vec::new();
            for node in around.map(|&(_, node)| node).chain(pointless) {
                if walk.len() < copies && !walk.contains(&node) {
                    walk.push(node);
                }
            }
            prop_assert_eq!(owners, walk);
        }
    }
}

/// Checks the figures for Q = 2^20 in the module's documentation and benches/placement.md.
#[test]
fn division_of_a_hash_ring_into_partitions_changes_the_server_of_few_keys() {
    const SAMPLES: u64 = 500_000;
    for ring in ProxyRing::ALL {
        for (count, percent_max) in [(3, 0.025), (10, 0.045), (50, 0.22)] {
            let membership = alike(count, |_| 1);
            let server_ring = ServerRing::new(ring, &membership);
            let placement = Placement::whole(params(ring, ProxyRing::PARTITIONS_DEFAULT, 1), &membership);
            let moved = (1..=SAMPLES).map(fmix64).filter(|&hash| {
                let partition = placement.params().partitions.partition_of(hash);
                server_ring.choose(hash) != placement.owners(partition).first().copied()
            });
            let percent = moved.count() as f64 * 100.0 / SAMPLES as f64;
            println!("{ring:?}, {count} servers: {percent:.3} %");
            assert!(percent <= percent_max, "{ring:?}, {count} servers: {percent} %");
        }
    }
}

#[test]
fn incremental_ring_update_equals_a_full_rebuild() {
    for ring in ProxyRing::ALL {
        let params = params(ring, 4_096, 2);
        let before = alike(5, |_| 1);
        let mut placement = Placement::whole(params, &before);
        let last = before.nodes()[4].id.clone();
        let renamed = before.ring_names().clone().into_iter().chain([(last.clone(), "elsewhere-77".into())]);
        for after in [before.without(&last), before.clone(), before.clone().with_ring_names(renamed)] {
            placement.update(&after);
            assert_eq!(placement.digest(), Placement::whole(params, &after).digest(), "{ring:?}");
        }
        let digest = placement.digest();
        assert_ne!(digest, Placement::whole(params, &before).digest(), "{ring:?}: the name counts");
        assert!(placement.lists.is_none());
    }
}

#[test]
fn total_number_of_ring_points_is_limited_and_shared_in_proportion_to_weights() {
    let heavy = alike(400, |at| if at == 0 { 1 } else { Weight::MAX });
    for ring in ProxyRing::ALL {
        let points = points_of(ring, &heavy);
        assert!(points.len() <= RING_POINTS_MAX + heavy.nodes().len(), "{ring:?}: {}", points.len());
    }
    let share = points_of(ProxyRing::Nginx, &heavy).iter().filter(|(_, node)| node.0 == 7).count();
    assert_eq!(share, RING_POINTS_MAX * 1_000 / 399_001);
}

#[test]
fn hash_ring_placement_does_not_limit_the_load_of_a_server() {
    let placement = Placement::whole(params(ProxyRing::Nginx, 1_024, 1), &alike(3, |at| [1, 1, 2][at]));
    let loads = placement.loads();
    assert_eq!(loads.iter().map(|load| load.primaries).sum::<u32>(), 1_024);
    assert_eq!(loads[2].primaries_fair_millionths, 512_000_000);
    assert!(loads.iter().all(|load| (load.primaries_cap, load.copies_cap) == (1_024, 1_024)));
    assert_eq!(placement.overflows(), 0);
    let empty = Placement::whole(params(ProxyRing::Envoy, 1_024, 3), &Membership::default());
    assert_eq!(empty.owners(Partition(0)), []);
}

#[test]
fn default_ring_name_is_the_text_that_the_emulated_proxy_hashes() {
    let address = |text: &str| text.parse().unwrap();
    for (ring, at, name) in [
        (ProxyRing::Nginx, "10.0.0.1:80", Some("10.0.0.1:80")),
        (ProxyRing::Envoy, "[::1]:80", Some("[::1]:80")),
        (ProxyRing::Ketama, "10.0.0.1:11211", Some("10.0.0.1")),
        (ProxyRing::Ketama, "10.0.0.1:11212", Some("10.0.0.1:11212")),
        (ProxyRing::HaProxy, "10.0.0.1:80", None),
    ] {
        assert_eq!(ring.default_name(address(at)).as_deref(), name, "{ring:?}");
    }
    assert_eq!(ProxyRing::HaProxy.check_name("12"), Ok(()));
    for bad in ["0", "web-1", "+1", "2147483648"] {
        assert_eq!(ProxyRing::HaProxy.check_name(bad), Err(RingNameError::NotANumber), "{bad}");
    }
    assert_eq!(ProxyRing::Nginx.check_name("Cache_A:8080"), Ok(()));
    for bad in ["", "a b", "a\n", &"x".repeat(RING_NAME_BYTES_MAX + 1)] {
        assert_eq!(ProxyRing::Nginx.check_name(bad), Err(RingNameError::NotAName), "{bad}");
    }
}

#[test]
fn servers_with_the_same_ring_name_are_rejected() {
    let same = servers(&[("a:1", 1), ("b:1", 1), ("a:1", 1)]);
    let error = ProxyRing::Nginx.check_distinct(&same).unwrap_err();
    assert_eq!(error.to_string(), "n0 and n2 have the same ring name `a:1`: n2 would be primary of nothing");
    assert_eq!(ProxyRing::Nginx.check_distinct(&servers(&[("a:1", 1), ("b:1", 1)])), Ok(()));
    // HAProxy hashes only the number. If a node has no ring name, that is the number at the end of its id.
    assert!(ProxyRing::HaProxy.check_distinct(&servers(&[("a:1", 1), ("b:1", 1)])).is_err());
    let by_id = alike(3, |_| 1).with_ring_names([]);
    assert_eq!(ProxyRing::HaProxy.check_distinct(&by_id), Ok(()));
}
