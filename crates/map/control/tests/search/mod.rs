//! The search for missing nodes, which sends nothing while no node is missing.

use std::net::SocketAddr;

use ringway_control::plane::{SEARCH_GAP, SearchRules};
use ringway_control::{Command, PlaneOptions};
use ringway_gossip::{Identity, State};
use ringway_topology::Health;

use super::SOON;
use super::world::{World, address, joiner, ms, node_id, router};

const LIST: [u8; 3] = [1, 2, 3];
const ROUTERS: [u8; 2] = [8, 9];

/// A member with these search rules and this generation.
fn with(options: PlaneOptions, generation: u64, search: SearchRules) -> PlaneOptions {
    let identity = Identity { generation, ..options.identity.clone() };
    PlaneOptions { identity, search, ..options }
}

fn founder(n: u8) -> PlaneOptions {
    PlaneOptions { bootstrap: LIST.iter().map(|n| node_id(*n)).collect(), ..joiner(n) }
}

/// Three nodes and two routers that know each other; their seeds are the nodes.
fn cluster(search: SearchRules) -> World {
    let mut world = World::new();
    world.seeds = LIST.map(address).to_vec();
    for n in LIST {
        world.start(with(founder(n), 1, search));
    }
    for n in ROUTERS {
        world.start(with(router(n), 1, search));
    }
    let all_members = || LIST.into_iter().chain(ROUTERS).map(address);
    world.run_until("all are ready", SOON, |world| all_members().all(|at| world.member(at).is_ready()));
    world.run(ms(1_000));
    world
}

fn alive(world: &World, at: SocketAddr) -> usize {
    world.member(at).map().nodes().iter().filter(|node| node.health == Health::Alive).count()
}

/// All nodes leave the group at once, exit, and start again later.
fn stop_and_start(world: &mut World, search: SearchRules) {
    for n in LIST {
        world.command(address(n), Command::Leave);
    }
    world.run(ms(300));
    LIST.iter().for_each(|n| drop(world.crash(address(*n))));
    world.run(ms(5_000));
    assert_eq!(alive(world, address(8)), 0);
    for n in LIST {
        world.start(with(founder(n), 2, search));
    }
}

#[test]
fn routers_rediscover_the_nodes_after_all_nodes_restarted() {
    let mut world = cluster(SearchRules::default());
    stop_and_start(&mut world, SearchRules::default());
    world.run_until("the routers know", ms(5_000), |world| {
        ROUTERS.iter().all(|n| alive(world, address(*n)) == LIST.len())
    });

    // If members in a group do not search for missing nodes, the routers do not find the nodes.
    let no_search = SearchRules { in_company: false, ..SearchRules::default() };
    let mut world = cluster(no_search);
    stop_and_start(&mut world, no_search);
    world.run(ms(60_000));
    assert_eq!(alive(&world, address(8)), 0, "the two routers have each other, and ask nobody");
}

#[test]
fn missing_members_are_searched_for_at_a_limited_rate() {
    let mut world = cluster(SearchRules::default());
    let search_counts = |world: &World| -> (u64, u64) {
        let views = LIST[1..].iter().chain(&ROUTERS).map(|n| world.member(address(*n)).plane.view(world.now));
        views.fold((0, 0), |sum, view| (sum.0 + view.plane.searches, sum.1 + view.stats.hellos_to_missing))
    };
    let before = search_counts(&world);
    world.run(ms(120_000));
    assert_eq!(search_counts(&world), before, "nobody is missing");

    world.crash(address(1));
    world.run(ms(60_000));
    let view = world.member(address(9)).plane.view(world.now);
    assert_eq!(view.missing, [node_id(1)]);
    let before = search_counts(&world);
    let seconds = 600;
    world.run(ms(seconds * 1_000));
    let after = search_counts(&world);
    let searches = (after.0 - before.0) as f64 * SEARCH_GAP.as_secs_f64() / seconds as f64;
    assert!((0.8..1.2).contains(&searches), "{searches} of a group in each gap");
    // Each search contacts the missing node twice: as a seed and at its remembered address.
    assert_eq!(after.1 - before.1, 2 * (after.0 - before.0), "members that are there are not asked");

    world.start(with(founder(1), 2, SearchRules::default()));
    world.run_until("it is back", ms(5_000), |world| alive(world, address(9)) == LIST.len());
    world.run(ms(5_000));
    let before = search_counts(&world);
    world.run(ms(60_000));
    assert_eq!(search_counts(&world), before);
}

#[test]
fn nodes_rejoin_through_stored_member_addresses_if_all_seeds_are_gone() {
    let restart = |search: SearchRules| {
        let mut world = cluster(search);
        let stored_records = LIST.map(|n| (n, world.crash(address(n)).plane.lasting_records()));
        ROUTERS.iter().for_each(|n| drop(world.crash(address(*n))));
        world.seeds = vec![address(77)];
        for (n, restored) in stored_records {
            world.start(PlaneOptions { restored, ..with(founder(n), 2, search) });
        }
        world.run(ms(20_000));
        let together = |n: &u8| world.member(address(*n)).plane.view(world.now).members.len() == LIST.len();
        LIST.iter().all(together)
    };
    assert!(restart(SearchRules::default()));
    assert!(!restart(SearchRules { remembered: false, ..SearchRules::default() }));
}

#[test]
fn cluster_without_its_bootstrap_nodes_can_restart() {
    let restart = |search: SearchRules| {
        let mut world = cluster(search);
        // The data directory of a node that joined later holds no bootstrap list, only the records it knew.
        let later = world.start(with(joiner(4), 1, search));
        world.run_until("it is ready", SOON, |world| world.member(later).is_ready());
        world.run(ms(1_000));
        let restored = world.crash(later).plane.lasting_records();
        let mut alone = World::new();
        alone.seeds = vec![address(1)];
        let at = alone.start(PlaneOptions { restored, ..with(joiner(4), 2, search) });
        alone.run(ms(500));
        assert!(!alone.member(at).is_ready(), "its seeds have time to answer");
        alone.run(ms(5_000));
        alone.member(at).is_ready() && alone.member(at).map().nodes().len() == 4
    };
    assert!(restart(SearchRules::default()));
    assert!(!restart(SearchRules { cold_start: false, ..SearchRules::default() }));
}

#[test]
fn member_that_was_never_ready_does_not_become_ready_from_its_stored_records() {
    let mut world = World::new();
    let n4 = world.start(joiner(4));
    let n5 = world.start_joining(n4, joiner(5));
    world.run(ms(2_000));
    assert!(!world.member(n5).is_ready());
    let restored = world.crash(n5).plane.lasting_records();
    let again = with(joiner(5), 2, SearchRules::default());
    let n5 = world.start(PlaneOptions { restored, ..again });
    world.run(ms(20_000));
    assert!(!world.member(n5).is_ready(), "it has never seen the whole cluster");
}

#[test]
fn member_that_changes_its_address_is_known_and_alive_at_the_new_one() {
    let mut world = cluster(SearchRules::default());
    let public_address: SocketAddr = "203.0.113.7:7946".parse().unwrap();
    let record =
        ringway_control::NodeRecord { data: "203.0.113.7:80".parse().unwrap(), ..super::world::record(2) };
    let admin = Some("203.0.113.7:8081".parse().unwrap());
    let addresses = ringway_control::MemberAddresses { gossip: public_address, record: Some(record), admin };
    world.alias(public_address, address(2));
    world.command(address(2), Command::Moved(Box::new(addresses)));
    world.run(ms(2_000));
    for n in [1, 3, 8] {
        let member = world.member(address(n));
        let (_, entry) = member.map().node_by_id(&node_id(2)).unwrap();
        assert_eq!((entry.data.to_string().as_str(), entry.health), ("203.0.113.7:80", Health::Alive));
        let view = member.plane.view(world.now);
        let n2 = view.members.iter().find(|member| member.id == "n2").unwrap();
        assert_eq!((n2.gossip, n2.admin, n2.state), (public_address, admin, State::Alive));
    }
    world.run(ms(60_000));
    assert_eq!(alive(&world, address(8)), LIST.len(), "it is probed there");
}
