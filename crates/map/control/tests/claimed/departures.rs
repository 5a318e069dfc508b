//! Nodes that were ordered to leave are forgotten. Nodes that are absent without such an order are not forgotten.

use ringway_control::{Order, OrderPhase};
use ringway_gossip::Config;
use ringway_topology::{Map, MapDigest};

use super::*;

const FORGET_AFTER: Duration = Duration::from_secs(20);

fn forgetful(options: PlaneOptions) -> PlaneOptions {
    PlaneOptions { gossip: Config { forget_after: FORGET_AFTER, ..Config::default() }, ..options }
}

fn order(n: u8, phase: OrderPhase) -> Command {
    let (node, store) = (node_id(n), StoreId(u128::from(n)));
    Command::Order(Order { node, store, phase, weight: None, by: "test".to_owned() })
}

/// Five nodes, of which the last two own nothing, because no engine has moved partitions to them.
fn cluster(world: &mut World) -> Vec<SocketAddr> {
    let list = [1, 2, 3];
    let mut members: Vec<SocketAddr> =
        list.iter().map(|n| world.start(forgetful(founder(*n, &list)))).collect();
    members.extend([4, 5].map(|n| world.start(forgetful(newcomer(n)))));
    world.join_all(&members);
    world.run(ms(1_000));
    members
}

fn listed(map: &Map) -> Vec<String> {
    map.nodes().iter().map(|node| node.id.to_string()).collect()
}

fn digests(world: &World, members: &[SocketAddr]) -> Vec<MapDigest> {
    let mut digests: Vec<_> = members.iter().map(|at| world.member(*at).map().digest()).collect();
    digests.dedup();
    digests
}

#[test]
fn departed_node_is_removed_from_partition_maps_only_if_it_was_drained() {
    let mut world = World::new();
    let members = cluster(&mut world);
    let remaining = &members[..3];
    world.command(members[0], order(4, OrderPhase::Leaving));
    world.run(ms(1_000));
    for at in &members[3..] {
        world.command(*at, Command::Leave);
        world.run(ms(500));
        world.crash(*at);
    }
    world.run(FORGET_AFTER / 2);
    assert_eq!(listed(world.member(members[0]).map()).len(), 5, "not yet");
    world.run(FORGET_AFTER);
    for at in remaining {
        assert_eq!(listed(world.member(*at).map()), ["n1", "n2", "n3", "n5"]);
    }
    let late_router =
        world.start_joining(members[0], PlaneOptions { settings: claimed(256), ..forgetful(router(99)) });
    world.run(ms(2_000));
    let all_members = [remaining, &[late_router]].concat();
    assert_eq!(digests(&world, &all_members).len(), 1, "also by a member that never saw it");

    // The process of n4 runs again: the node is in the map, and the order is still valid.
    let n4 = world.start_joining(members[0], again(forgetful(newcomer(4))));
    world.run(ms(3_000));
    let (_, entry) = world.member(members[1]).map().node_by_id(&node_id(4)).unwrap();
    assert_eq!(entry.phase, ringway_topology::Phase::Leaving);
    world.command(members[1], order(4, OrderPhase::Active));
    world.run(ms(1_000));
    world.crash(n4);
    world.run(2 * FORGET_AFTER + ms(30_000));
    assert_eq!(listed(world.member(members[0]).map()).len(), 5, "a newer order brought it back for good");
    assert_eq!(digests(&world, &all_members).len(), 1);
}

#[test]
fn departed_node_that_still_owns_partitions_stays_in_the_partition_map() {
    let mut world = World::new();
    let members = cluster(&mut world);
    world.command(members[0], order(3, OrderPhase::Leaving));
    world.run(ms(1_000));
    world.command(members[2], Command::Leave);
    world.run(ms(500));
    world.crash(members[2]);
    world.run(3 * FORGET_AFTER);
    assert!(listed(world.member(members[0]).map()).contains(&"n3".to_owned()), "its partitions name it");
}
