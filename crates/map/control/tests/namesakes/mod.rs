//! Two processes with one id, and a restarted process that looks like a second one.
//!
//! n1 is running. The contested id is n2: the original process has address 2, the other one starts at address 22.

use ringway_control::{FatalReason, NodeRecord, PlaneEvent, PlaneOptions, Record};
use ringway_gossip::Identity;
use ringway_topology::NodeId;

use super::world::{World, address, joiner, ms, node, node_id, record};
use super::{SOON, reason, restored};

/// How long an id can be contested: three questions of half a second each.
const CONTEST: std::time::Duration = ms(1_500);

fn bootstrap() -> Vec<NodeId> {
    [1, 2].map(node_id).to_vec()
}

/// The node record of n2 at address 22.
fn record_elsewhere() -> NodeRecord {
    NodeRecord { data: "10.0.0.22:80".parse().unwrap(), ..record(2) }
}

/// n2 with this `generation` at address 22. It learns the records of its whole bootstrap list from any seed, so only
/// the check of its id prevents it from becoming ready.
fn second_n2(generation: u64) -> PlaneOptions {
    let options = joiner(2);
    PlaneOptions {
        identity: Identity { addr: address(22), generation, ..options.identity.clone() },
        local: Some(record_elsewhere()),
        admin: Some("10.0.0.22:81".parse().unwrap()),
        bootstrap: bootstrap(),
        ..options
    }
}

fn fatal(event: &PlaneEvent) -> bool {
    matches!(event, PlaneEvent::Fatal(_))
}

/// n1, n2 and an uninvolved third node, after they have found each other.
fn three(world: &mut World) -> [std::net::SocketAddr; 3] {
    let n1 = world.start(node(1));
    let n2 = world.start(joiner(2));
    let n3 = world.start(joiner(3));
    world.join(n2, n1);
    world.join(n3, n1);
    world.run(SOON);
    [n1, n2, n3]
}

/// Whether the member at `at` has any address of the second n2.
fn knows_second_n2(world: &World, at: std::net::SocketAddr) -> bool {
    let member = world.member(at);
    let known = member.plane.lasting_records();
    let node =
        known.iter().any(|(key, _, value)| *key == record(2).key() && *value == record_elsewhere().encode());
    let seen = member.plane.view(world.now).members;
    let admin = seen.iter().any(|seen| seen.admin.is_some_and(|admin| admin.ip() == address(22).ip()));
    let gossip = seen.iter().any(|seen| seen.gossip == address(22));
    let map = member.map().nodes().iter().any(|node| node.data == record_elsewhere().data);
    node || admin || gossip || map
}

#[test]
fn second_process_with_the_id_of_a_live_node_stops_and_enters_no_partition_map() {
    // The second process has a lower, the same or a higher generation than the original. It joins through a seed that
    // knows n2, or through n2 itself, with one join request or with repeated ones as in production.
    for generation in [0, 1, 5] {
        for through in [0, 1] {
            for again in [false, true] {
                let mut world = World::new();
                let live_members = three(&mut world);
                let second = world.start(second_n2(generation));
                let case = format!("generation {generation} through {through}, again: {again}");
                let assert_second_unknown = |world: &World| {
                    for at in live_members {
                        assert!(!knows_second_n2(world, at), "{case}: {at} at {:?}", world.now);
                    }
                };
                world.join(second, live_members[through]);
                if again {
                    world.join(second, live_members[2]);
                }
                world.run_until("the newcomer is told", SOON, |world| {
                    assert_second_unknown(world);
                    world.member(second).first(fatal).is_some()
                });
                let ended = world.crash(second);
                assert!(ended.first(|event| *event == PlaneEvent::Ready).is_none(), "{case}");
                assert!(ended.maps.is_empty(), "{case}: it must not publish a map");
                let reasserted = ended.plane.view(world.now).plane.own_records_reasserted;
                assert_eq!(reasserted, 0, "{case}: it must not contradict the one that lives");
                let Some((_, PlaneEvent::Fatal(reason))) =
                    ended.events.iter().find(|(_, event)| fatal(event))
                else {
                    unreachable!("found above")
                };
                let FatalReason::IdConflict { id, here, there } = reason else { panic!("{reason}") };
                assert_eq!((id.as_str(), *here, *there), ("n2", second, live_members[1]));
                let end = world.now + ms(30_000);
                world.run_until("half a minute", ms(60_000), |world| {
                    assert_second_unknown(world);
                    world.now > end
                });
                let conflict = |event: &PlaneEvent| matches!(event, PlaneEvent::Conflict { .. });
                let n2 = world.member(live_members[1]);
                assert!(n2.first(conflict).is_some(), "{case}: the standing process says so too");
                assert!(n2.is_ready(), "{case}");
                let reasserted = n2.plane.view(world.now).plane.own_records_reasserted;
                assert_eq!(reasserted, 0, "{case}: nothing to correct");
            }
        }
    }
}

#[test]
fn node_with_a_copied_identity_does_not_become_ready() {
    let mut world = World::new();
    let live_members = three(&mut world);
    let copy = PlaneOptions { restored: vec![restored(1, 1), restored(2, 1)], ..second_n2(2) };
    let copy = world.start(copy);
    assert!(!world.member(copy).is_ready(), "its records name all bootstrap nodes, but it has asked nobody");
    // The copy does not become ready either if its first join request is delayed.
    world.run(ms(500));
    assert!(!world.member(copy).is_ready());
    world.join(copy, live_members[0]);
    world.run_until("the newcomer is told", SOON, |world| {
        assert!(live_members.iter().all(|at| !knows_second_n2(world, *at)));
        world.member(copy).first(fatal).is_some()
    });
    let ended = world.crash(copy);
    assert!(ended.maps.is_empty() && ended.first(|event| *event == PlaneEvent::Ready).is_none());
}

#[test]
fn restarted_node_at_a_new_address_is_ready_once_its_old_address_has_timed_out() {
    for generation in [1, 2] {
        for records in [vec![], vec![restored(1, 1), restored(2, 1)]] {
            let mut world = World::new();
            let [n1, n2, n3] = three(&mut world);
            world.crash(n2);
            let moved = world.start_joining(n1, PlaneOptions { restored: records, ..second_n2(generation) });
            world.run(CONTEST - ms(100));
            assert!(!world.member(moved).is_ready());
            let waiting = reason(&world.member(moved).plane);
            assert_eq!(waiting, "asking at 10.0.0.2:7946 whether another process has the id n2");
            assert!([n1, n3].iter().all(|at| !knows_second_n2(&world, *at)), "it might still live");
            world.run_until("it is ready", ms(150), |world| world.member(moved).is_ready());
            world.run_until("the others follow", ms(1_000), |world| {
                [n1, n3].iter().all(|at| {
                    let map = world.member(*at).map();
                    map.node_by_id(&node_id(2)).is_some_and(|(_, node)| node.data == record_elsewhere().data)
                })
            });
            assert_eq!(world.member(n1).map().digest(), world.member(moved).map().digest());
            world.run(ms(60_000));
            assert!([n1, n3].iter().all(|at| knows_second_n2(&world, *at)), "and stay with it");
        }
    }
}

#[test]
fn process_with_the_id_of_a_disconnected_node_stops_when_that_node_reconnects() {
    let mut world = World::new();
    let [n1, n2, n3] = three(&mut world);
    world.cut_off.insert(n2);
    let dead = |event: &PlaneEvent| matches!(event, PlaneEvent::MemberDead { .. });
    world.run_until("n2 is given up", ms(60_000), |world| {
        [n1, n3].iter().all(|at| world.member(*at).first(dead).is_some())
    });
    let second = world.start_joining(n1, second_n2(5));
    world.run_until("its namesake is taken in", SOON, |world| {
        world.member(second).is_ready() && [n1, n3].iter().all(|at| knows_second_n2(world, *at))
    });
    world.run(SOON);

    world.cut_off.clear();
    world.run_until("the namesake is told", ms(60_000), |world| world.member(second).first(fatal).is_some());
    world.crash(second);
    world.run_until("everybody is pointed at n2 again", ms(60_000), |world| {
        [n1, n2, n3].iter().all(|at| !knows_second_n2(world, *at))
    });
    assert!(world.member(n2).plane.view(world.now).plane.own_records_reasserted > 0);
    world.run(ms(60_000));
    for at in [n1, n2, n3] {
        assert!(!knows_second_n2(&world, at), "{at}");
        assert_eq!(world.member(at).map().digest(), world.member(n2).map().digest());
    }
}
