//! Members whose files leave the number of partitions to the cluster.

use ringway_control::FatalReason;
use ringway_control::records::claim as wire;
use ringway_topology::settings::CLAIMED_PARTITIONS_DEFAULT;

use super::orders::SETTLED;
use super::*;

fn without_number(options: PlaneOptions) -> PlaneOptions {
    PlaneOptions { settings: claimed(CLAIMED_PARTITIONS_DEFAULT), adopts_partitions: true, ..options }
}

#[test]
fn member_without_a_number_of_partitions_adopts_that_of_its_cluster() {
    for partitions in [256, CLAIMED_PARTITIONS_DEFAULT, 4_096] {
        let mut world = World::new();
        let members = cluster_of(&mut world, &claimed(partitions), 3);
        world.run(SETTLED);
        let joined = world.start_joining(members[0], without_number(newcomer(4)));
        let router = world.start_joining(members[0], without_number(router(9)));

        let stopped = world.crash(members[1]).plane;
        let (restored, cluster_uuid) = (stopped.lasting_records(), stopped.formed());
        let options = PlaneOptions { restored, cluster_uuid, ..again(founder(2, &[1, 2, 3])) };
        let restarted = world.start_joining(members[0], without_number(options));

        world.crash(members[2]);
        let without_records = world.start_joining(members[0], without_number(again(founder(3, &[1, 2, 3]))));
        world.run(SETTLED);
        for at in [joined, router, restarted, without_records] {
            assert!(world.member(at).is_ready(), "{partitions}: {}", reason(&world.member(at).plane));
            assert_eq!(world.member(at).map().digest(), world.member(members[0]).map().digest());
        }
    }
}

#[test]
fn member_adopts_the_number_from_records_that_arrive_before_a_refusal() {
    for (partitions, moved) in [(256, 7), (4_096, 4_000)] {
        let mut world = World::new();
        let members = cluster_of(&mut world, &claimed(partitions), 3);
        world.run(SETTLED);
        let records = world.member(members[0]).plane.lasting_records();
        let (key, version, value) = records.iter().find(|(key, ..)| key == "bootstrap").unwrap();
        let moved_claim = wire::encode(&claim(moved, 2, &[2, 3, 1]));
        let default = claimed(CLAIMED_PARTITIONS_DEFAULT);

        world.crash(members[2]);
        for options in [again(founder(3, &[1, 2, 3])), newcomer(4), router(9)] {
            let at = world.start(without_number(options));
            world.meet_record(at, &default, &wire::key(Partition(moved)), 2, moved_claim.clone());
            world.meet_record(at, &default, key, *version, value.clone());
            world.join(at, members[0]);
            world.run(SETTLED);
            assert!(world.member(at).is_ready(), "{partitions}: {}", reason(&world.member(at).plane));
            assert_eq!(shown(&world, at, moved), (2, names(&[2, 3, 1])));
        }
    }
}

#[test]
fn member_whose_file_has_another_number_of_partitions_is_refused() {
    let mut world = World::new();
    let members = three(&mut world);
    let joined = world.start_joining(members[0], PlaneOptions { settings: claimed(512), ..newcomer(4) });
    world.run(SETTLED);
    let is_refusal =
        |event: &PlaneEvent| matches!(event, PlaneEvent::Fatal(FatalReason::TermsRefused { .. }));
    assert!(world.member(joined).events.iter().any(|(_, event)| is_refusal(event)));
}
