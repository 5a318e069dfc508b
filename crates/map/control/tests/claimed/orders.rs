//! Orders of operators, the nodes that take part, and the desired placement for the ownership engines.

use std::collections::BTreeSet;

use ringway_control::plane::{DESIRED_STABLE, STAND_IN_AFTER};
use ringway_control::{Impairment, Order, OrderPhase, Pause};
use ringway_topology::{Phase, Weight};

use super::*;

/// Enough time for gossip, the debounce, and a stable desired placement.
pub(super) const SETTLED: Duration = Duration::from_millis(3_000);

fn order(n: u8, phase: OrderPhase) -> Order {
    Order { node: node_id(n), store: StoreId(u128::from(n)), phase, weight: None, by: "test".to_owned() }
}

/// The desired placement for the engine at `at`: partitions and owners.
fn desired_owners(world: &World, at: SocketAddr) -> Vec<(u32, Vec<String>)> {
    let names = |owners: &Arc<[Owner]>| owners.iter().map(|owner| owner.node.to_string()).collect();
    world.member(at).desired().owners.iter().map(|(partition, owners)| (partition.0, names(owners))).collect()
}

fn eligible(world: &World, at: SocketAddr) -> Vec<String> {
    world.member(at).desired().eligible.iter().map(|owner| owner.node.to_string()).collect()
}

/// Acts for all engines: decides every desired claim at once.
pub(super) fn apply_desired(world: &mut World, members: &[SocketAddr]) -> usize {
    let mut moved = 0;
    for at in members {
        for (partition, owners) in &world.member(*at).desired().owners {
            let epoch = Epoch(world.member(*at).map().epoch(*partition).0 + 1);
            let end = Position { epoch: Epoch(epoch.0 - 1), seq: 1 };
            let claim = Claim { partition: *partition, epoch, owners: Arc::clone(owners), end };
            announce(world, *at, &Arc::new(claim));
            moved += 1;
        }
    }
    world.run(SETTLED);
    moved
}

fn owned(world: &World, at: SocketAddr, n: u8) -> usize {
    let name = node_id(n).to_string();
    (0..256).filter(|partition| shown(world, at, *partition).1.contains(&name)).count()
}

#[test]
fn join_changes_desired_partition_owners_only_after_a_stable_period() {
    let mut world = World::new();
    let members = three(&mut world);
    world.run(SETTLED);
    for at in &members {
        assert_eq!(desired_owners(&world, *at), []);
        assert_eq!(eligible(&world, *at), ["n1", "n2", "n3"]);
    }
    let n4 = world.start_joining(members[0], newcomer(4));
    world.run_until("n4 is in the map", SOON, |world| world.member(members[0]).map().nodes().len() == 4);
    let seen = world.now;
    world.run_until("something is wished", SOON, |world| !desired_owners(world, members[0]).is_empty());
    assert!(world.now - seen >= DESIRED_STABLE, "only what stands still counts");
    world.run(SETTLED);

    let all = [members.as_slice(), &[n4]].concat();
    let mut partitions = BTreeSet::new();
    for (n, at) in (1..).zip(&all) {
        assert_eq!(eligible(&world, *at), ["n1", "n2", "n3", "n4"]);
        for (partition, _) in desired_owners(&world, *at) {
            assert_eq!(first_owners(&world, *at, partition)[0], n, "only who leads a partition is asked");
            assert!(partitions.insert(partition));
        }
    }
    let to_n4 = partitions.len();
    // n1 and n4 share a zone, so half of n1's copies should move to n4.
    assert!((100..=200).contains(&to_n4), "{to_n4} of 256 get the fourth node, or another primary");
    let to_move = world.member(members[0]).plane.view(world.now).ownership.partitions_to_move;
    assert_eq!(to_move, desired_owners(&world, members[0]).len());
    assert_eq!(apply_desired(&mut world, &all), to_n4);
    assert!(all.iter().all(|at| desired_owners(&world, *at).is_empty()), "what was wished has come about");
    assert!(owned(&world, n4, 4) >= 100);
}

#[test]
fn owner_order_of_a_partition_is_corrected_only_if_its_primary_is_wrong() {
    let mut world = World::new();
    let members = three(&mut world);
    world.run(SETTLED);
    let first = first_owners(&world, members[0], 7);
    let primary = members[usize::from(first[0]) - 1];
    announce(&mut world, primary, &claim(7, 2, &[first[0], first[2], first[1]]));
    world.run(SETTLED);
    assert!(members.iter().all(|at| desired_owners(&world, *at).is_empty()));
    // After a takeover a planned move returns the partition to its desired primary.
    let successor = members[usize::from(first[1]) - 1];
    announce(&mut world, successor, &claim(7, 3, &[first[1], first[0], first[2]]));
    world.run(SETTLED);
    assert_eq!(desired_owners(&world, successor), [(7, names(&first))]);
}

#[test]
fn drained_node_reports_completion_once_it_owns_no_partition() {
    let mut world = World::new();
    let members = cluster_of(&mut world, &claimed(256), 4);
    world.run(SETTLED);
    let n4 = members[3];
    world.command(members[0], Command::Order(order(4, OrderPhase::Leaving)));
    let ordered = world.now;
    world.run_until("an order takes effect", SOON, |world| !desired_owners(world, n4).is_empty());
    assert!(world.now - ordered < DESIRED_STABLE);
    world.run(SETTLED);
    let order_here = world.member(n4).plane.view(world.now).ownership.order_here.unwrap();
    assert_eq!(order_here.phase, OrderPhase::Leaving);
    for at in &members {
        assert!(emitted(&world, *at, |e| *e == PlaneEvent::Ordered(order(4, OrderPhase::Leaving))));
        let (_, entry) = world.member(*at).map().node_by_id(&node_id(4)).unwrap();
        assert_eq!(entry.phase, Phase::Leaving);
        assert!(desired_owners(&world, *at).iter().all(|(_, owners)| !owners.contains(&"n4".to_owned())));
    }
    assert!(!world.member(n4).plane.is_drained() && owned(&world, n4, 4) > 0);
    apply_desired(&mut world, &members);
    assert_eq!(owned(&world, n4, 4), 0);
    assert!(world.member(n4).plane.is_drained());
    assert!(emitted(&world, n4, |event| *event == PlaneEvent::Drained));
    assert!(members[..3].iter().all(|at| !world.member(*at).plane.is_drained()));

    world.command(members[1], Command::Order(order(4, OrderPhase::Active)));
    world.run(SETTLED);
    assert!(!world.member(n4).plane.is_drained(), "the order was taken back");
    apply_desired(&mut world, &members);
    assert!(owned(&world, n4, 4) > 0);
}

#[test]
fn concurrent_drain_that_would_leave_too_few_nodes_is_cancelled() {
    let mut world = World::new();
    let members = cluster_of(&mut world, &claimed(256), 4);
    world.run(SETTLED);
    world.command(members[0], Command::Order(order(2, OrderPhase::Leaving)));
    world.command(members[2], Command::Order(order(4, OrderPhase::Leaving)));
    world.run(SETTLED);
    for at in &members {
        let map = world.member(*at).map();
        let phases: Vec<_> = map.nodes().iter().map(|node| node.phase).collect();
        assert_eq!(phases, [Phase::Active, Phase::Leaving, Phase::Active, Phase::Active]);
    }
}

#[test]
fn evicted_node_owns_no_partition_until_it_returns_with_a_new_disk() {
    let mut world = World::new();
    let members = cluster_of(&mut world, &claimed(256), 4);
    world.run(SETTLED);
    world.crash(members[3]);
    let remaining = &members[..3];
    let dead = |event: &PlaneEvent| matches!(event, PlaneEvent::MemberDead { .. });
    world.run_until("it is dead", ms(60_000), |world| emitted(world, members[0], dead));
    world.command(members[0], Command::Order(order(4, OrderPhase::Evicted)));
    world.run(SETTLED);
    // The other owners take over the partitions that n4 led.
    for partition in 0..256 {
        let owners = first_owners(&world, members[0], partition);
        if owners[0] == 4 {
            let successor = members[usize::from(owners[1]) - 1];
            announce(&mut world, successor, &claim(partition, 2, &[owners[1], owners[0], owners[2]]));
        }
    }
    world.run(SETTLED);
    apply_desired(&mut world, remaining);
    assert_eq!(owned(&world, members[0], 4), 0, "what it owned is elsewhere");

    let n4 = world.start_joining(members[0], again(newcomer(4)));
    world.run(SETTLED);
    let returned = |e: &PlaneEvent| *e == PlaneEvent::EvictedReturned { id: node_id(4) };
    assert!(emitted(&world, n4, returned) && emitted(&world, members[0], returned));
    assert!(remaining.iter().all(|at| desired_owners(&world, *at).is_empty()), "it stays out");
    assert!(!world.member(n4).plane.is_drained(), "evicted is not drained");

    world.crash(n4);
    world.run(SETTLED);
    let new_disk = NodeRecord { store: StoreId(44), ..record(4) };
    let options = again(again(PlaneOptions { local: Some(new_disk), ..newcomer(4) }));
    world.start_joining(members[0], options);
    world.run(SETTLED + SETTLED);
    let move_count: usize = remaining.iter().map(|at| desired_owners(&world, *at).len()).sum();
    assert!(move_count > 0, "the order was about the disk that is gone");
    let desired = world.member(members[0]).desired();
    let named =
        desired.owners.values().flat_map(|owners| owners.iter()).find(|owner| owner.node == node_id(4));
    assert_eq!(named.unwrap().store, StoreId(44));
}

#[test]
fn higher_weight_set_by_an_operator_gives_a_node_more_partitions() {
    let mut world = World::new();
    let members = cluster_of(&mut world, &claimed(256), 4);
    world.run(SETTLED);
    let heavier = Order { weight: Weight::new(3), ..order(4, OrderPhase::Active) };
    world.command(members[3], Command::Order(heavier));
    world.run(SETTLED);
    let (_, entry) = world.member(members[0]).map().node_by_id(&node_id(4)).unwrap();
    assert_eq!((entry.weight.get(), entry.phase), (3, Phase::Active));
    let before = owned(&world, members[0], 4);
    assert!(apply_desired(&mut world, &members) > 0);
    assert!(owned(&world, members[0], 4) > before, "at the cost of its zone's other node");
}

#[test]
fn pause_of_partition_moves_reaches_every_member() {
    let mut world = World::new();
    let members = three(&mut world);
    world.run(SETTLED);
    let pause = Pause { paused: true, by: "op".to_owned() };
    world.command(members[1], Command::Pause(pause.clone()));
    world.run(SETTLED);
    for at in &members {
        assert!(world.member(*at).desired().paused);
        assert_eq!(world.member(*at).plane.view(world.now).ownership.pause, Some(pause.clone()));
    }
    world.command(members[0], Command::Pause(Pause { paused: false, ..pause }));
    world.run(SETTLED);
    assert!(members.iter().all(|at| !world.member(*at).desired().paused));
}

#[test]
fn stopping_node_is_ineligible_as_partition_owner_at_every_member() {
    let mut world = World::new();
    let members = three(&mut world);
    world.run(SETTLED);
    world.command(members[2], Command::Stopping);
    world.run(ms(1_000));
    assert!(world.member(members[2]).desired().stopping);
    assert!(world.member(members[2]).is_ready(), "it serves until it has handed over");
    for at in &members {
        assert_eq!(eligible(&world, *at), ["n1", "n2"]);
        assert_eq!(desired_owners(&world, *at), [], "a stop moves no data");
    }
}

#[test]
fn full_or_slow_disk_of_a_node_is_reported_to_every_member_until_it_recovers() {
    let mut world = World::new();
    let members = three(&mut world);
    world.run(SETTLED);
    let impaired = |world: &World, at: SocketAddr| {
        let reported =
            world.member(at).desired().impaired.iter().map(|owner| owner.node.to_string()).collect();
        let view = world.member(at).plane.view(world.now).members;
        let shown = view.iter().find(|member| member.id == "n3").and_then(|member| member.impairment);
        (reported, shown)
    };
    for impairment in [Some(Impairment::DiskFull), Some(Impairment::DiskSlow), None] {
        world.command(members[2], Command::Impaired(impairment));
        world.run(ms(1_000));
        let named = if impairment.is_some() { vec!["n3".to_owned()] } else { Vec::new() };
        for at in &members {
            assert_eq!(impaired(&world, *at), (named.clone(), impairment));
            assert_eq!(eligible(&world, *at), ["n1", "n2", "n3"], "it takes part all the same");
            assert_eq!(desired_owners(&world, *at), [], "it moves no data");
        }
    }

    // Reports of an earlier generation are void.
    world.command(members[2], Command::Impaired(Some(Impairment::DiskFull)));
    world.run(ms(1_000));
    world.crash(members[2]);
    world.start_joining(members[0], again(founder(3, &[1, 2, 3])));
    world.run(SETTLED);
    assert_eq!(impaired(&world, members[0]), (Vec::new(), None));
}

#[test]
fn partitions_of_a_drained_node_move_to_live_nodes_instead_of_a_dead_one() {
    let mut world = World::new();
    let members = cluster_of(&mut world, &claimed(256), 5);
    world.run(SETTLED);
    // n2 and n5 share a zone, so copies of n5 should move to n2 when n5 is drained.
    world.crash(members[1]);
    world.run(Duration::from_secs(15));
    world.command(members[0], Command::Order(order(5, OrderPhase::Leaving)));
    world.run(SETTLED);
    let present = [members[0], members[2], members[3], members[4]];
    let joins_n2 = |world: &World| {
        let desired = present.iter().flat_map(|at| desired_owners(world, *at));
        let joins = |(partition, owners): &(u32, Vec<String>)| {
            let current = shown(world, members[0], *partition).1;
            owners.contains(&"n2".to_owned()) && !current.contains(&"n2".to_owned())
        };
        desired.filter(joins).count()
    };
    assert!(joins_n2(&world) > 0, "it may be back in a moment");
    world.run(STAND_IN_AFTER);
    assert_eq!(joins_n2(&world), 0, "it receives nothing");
    apply_desired(&mut world, &present);
    assert_eq!(owned(&world, members[0], 5), 0, "the drain ends without it");
}

#[test]
fn node_weight_and_pause_of_partition_moves_survive_a_restart_of_all_nodes() {
    let mut world = World::new();
    let list = [1, 2, 3];
    let members = three(&mut world);
    let heavier = Order { weight: Weight::new(2), ..order(3, OrderPhase::Active) };
    world.command(members[0], Command::Order(heavier.clone()));
    world.command(members[0], Command::Pause(Pause { paused: true, by: "op".to_owned() }));
    world.run(SETTLED);
    let stored_records: Vec<_> = members.iter().map(|at| world.crash(*at).plane.lasting_records()).collect();
    for (n, restored) in list.into_iter().zip(stored_records) {
        world.start(PlaneOptions { restored, ..again(founder(n, &list)) });
    }
    for at in &members[1..] {
        world.join(*at, members[0]);
    }
    world.run(SETTLED);
    for at in &members {
        let ownership = world.member(*at).plane.view(world.now).ownership;
        assert_eq!(ownership.orders, std::slice::from_ref(&heavier));
        assert!(ownership.pause.unwrap().paused && world.member(*at).desired().paused);
    }
    // The next order has a higher version than the restored one.
    world.command(members[1], Command::Order(order(3, OrderPhase::Active)));
    world.run(SETTLED);
    let orders = |at: &SocketAddr| world.member(*at).plane.view(world.now).ownership.orders;
    assert!(members.iter().all(|at| orders(at) == [order(3, OrderPhase::Active)]));
}

#[test]
fn operator_order_is_refused_by_a_member_that_is_not_ready() {
    let mut world = World::new();
    let n2 = world.start(founder(2, &[1, 2]));
    world.command(n2, Command::Order(order(1, OrderPhase::Evicted)));
    let refused = |e: &PlaneEvent| matches!(e, PlaneEvent::RecordNotSpread { key, .. } if key == "order/n1");
    assert!(emitted(&world, n2, refused));
    assert_eq!(world.member(n2).plane.view(world.now).ownership.orders, []);
}

#[test]
fn node_absent_beyond_the_timeout_is_replaced_until_it_returns() {
    let mut world = World::new();
    let list = [1, 2, 3, 4];
    let settings = claimed(256);
    let replace_after = Duration::from_secs(60);
    let with_replace_after = |n| PlaneOptions { replace_after, ..founder(n, &list) };
    let members = list.map(|n| world.start(with_replace_after(n)));
    for at in &members[1..] {
        world.join(*at, members[0]);
    }
    world.run(SETTLED);
    assert_eq!(settings.replicas, 3);
    world.crash(members[3]);
    world.run(Duration::from_secs(55));
    let remaining = &members[..3];
    assert!(remaining.iter().all(|at| desired_owners(&world, *at).is_empty()), "a crash moves nothing");
    world.run(Duration::from_secs(30));
    for at in remaining {
        assert!(emitted(&world, *at, |e| *e == PlaneEvent::Replaced { id: node_id(4) }));
        let view = world.member(*at).plane.view(world.now).ownership;
        assert_eq!(view.replaced, [node_id(4)]);
        assert!(desired_owners(&world, *at).iter().all(|(_, owners)| !owners.contains(&"n4".to_owned())));
    }
    assert!(remaining.iter().any(|at| !desired_owners(&world, *at).is_empty()));
    let (_, entry) = world.member(members[0]).map().node_by_id(&node_id(4)).unwrap();
    assert_eq!(entry.phase, Phase::Active, "nobody ordered it away");
    // If too many nodes are away at once, this member is probably cut off itself.
    world.crash(members[2]);
    world.run(Duration::from_secs(100));
    assert_eq!(world.member(members[0]).plane.view(world.now).ownership.replaced, []);

    world.start_joining(members[0], again(with_replace_after(4)));
    world.run(SETTLED);
    assert_eq!(world.member(members[0]).plane.view(world.now).ownership.replaced, [node_id(3)]);
}
