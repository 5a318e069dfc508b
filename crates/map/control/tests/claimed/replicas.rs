//! Changes the number of copies in a running cluster, and starts members whose files name a different number.

use ringway_control::{FatalReason, ReplicaOrder};

use super::orders::{SETTLED, apply_desired};
use super::*;

/// Options for the same cluster, with another number of copies in the file.
fn with_replicas(replicas: u8, options: PlaneOptions) -> PlaneOptions {
    PlaneOptions { settings: ClusterSettings { replicas, ..claimed(256) }, ..options }
}

fn order(world: &mut World, at: SocketAddr, replicas: u8) {
    world.command(at, Command::Replicas(ReplicaOrder { replicas, by: "test".to_owned() }));
    world.run(SETTLED);
}

/// Whether every partition has this many owners in a member's map.
fn has_copies(world: &World, at: SocketAddr, copies: usize) -> bool {
    (0..256).all(|partition| shown(world, at, partition).1.len() == copies)
}

/// The numbers of copies in the file and in the cluster, as reported to a member when they differ.
fn differing(world: &World, at: SocketAddr) -> Option<(u8, u8)> {
    world.member(at).events.iter().find_map(|(_, event)| match event {
        PlaneEvent::ReplicasDiffer { file, cluster } => Some((*file, *cluster)),
        _ => None,
    })
}

#[test]
fn latest_replication_factor_set_by_an_operator_applies_to_all_partitions() {
    let mut world = World::new();
    let members = cluster_of(&mut world, &claimed(256), 5);
    world.run(SETTLED);
    for copies in [1, 5, 3] {
        order(&mut world, members[1], copies);
        assert!(apply_desired(&mut world, &members) > 0);
        assert_eq!(apply_desired(&mut world, &members), 0, "everything is where it is wanted");
        for at in &members {
            assert!(has_copies(&world, *at, usize::from(copies)), "{copies} copies at {at}");
            assert_eq!(world.member(*at).map().settings().replicas, copies);
            assert_eq!(world.member(*at).map().digest(), world.member(members[0]).map().digest());
        }
    }
    // A restarted member still knows the number, and a new member learns it.
    order(&mut world, members[1], 5);
    apply_desired(&mut world, &members);
    let stopped_plane = world.crash(members[4]).plane;
    let (restored, cluster_uuid) = (stopped_plane.lasting_records(), stopped_plane.formed());
    let n5 = world.start_joining(members[0], PlaneOptions { restored, cluster_uuid, ..again(newcomer(5)) });
    let router = router_of(&mut world, &claimed(256), members[0]);
    world.run(SETTLED);
    for at in [n5, router] {
        assert_eq!(world.member(at).map().settings().replicas, 5);
        assert_eq!(differing(&world, at), Some((3, 5)));
    }
}

#[test]
fn joining_node_uses_the_replication_factor_of_the_cluster_instead_of_its_own() {
    let mut world = World::new();
    let members = three(&mut world);
    world.run(SETTLED);
    let n4 = world.start_joining(members[0], with_replicas(2, newcomer(4)));
    let router = router_of(&mut world, &ClusterSettings { replicas: 7, ..claimed(256) }, members[1]);
    world.run_until("n4 is ready", SOON, |world| world.member(n4).is_ready());
    let stopped_plane = world.crash(members[2]).plane;
    let (restored, cluster_uuid) = (stopped_plane.lasting_records(), stopped_plane.formed());
    let n3 = world
        .start(with_replicas(1, PlaneOptions { restored, cluster_uuid, ..again(founder(3, &[1, 2, 3])) }));
    world.join(n3, members[0]);
    world.run(SETTLED);
    for (at, file) in [(n4, 2), (router, 7), (n3, 1)] {
        assert!(world.member(at).is_ready(), "{}", reason(&world.member(at).plane));
        assert_eq!(world.member(at).map().digest(), world.member(members[0]).map().digest());
        assert_eq!(differing(&world, at), Some((file, 3)));
    }
    assert_eq!(differing(&world, members[0]), None);
}

#[test]
fn bootstrap_nodes_with_different_replication_factors_form_no_cluster() {
    let mut world = World::new();
    let n1 = world.start(founder(1, &[1, 2]));
    let n2 = world.start_joining(n1, with_replicas(1, founder(2, &[1, 2])));
    world.run(SETTLED);
    let refused = |event: &PlaneEvent| matches!(event, PlaneEvent::Fatal(FatalReason::TermsRefused { .. }));
    assert!(emitted(&world, n2, refused));
    assert!(world.member(n1).maps.is_empty());
}
