//! Starts of a store, by which an older copy of a data directory is detected.

use ringway_control::readiness::SEEDS_PATIENCE;
use ringway_control::{FatalReason, Nonce, Record, StartRecord};

use super::super::world::address;
use super::*;

const LIST: [u8; 3] = [1, 2, 3];

/// The contents of a data directory. A clone is a copy of the directory.
#[derive(Clone)]
struct Directory {
    n: u8,
    generation: u64,
    starts: Vec<Nonce>,
    records: Vec<(String, u64, Vec<u8>)>,
    store: StoreId,
}

impl Directory {
    fn new(n: u8) -> Self {
        Self { n, generation: 0, starts: Vec::new(), records: Vec::new(), store: record(n).store }
    }

    /// Starts the node, which joins through `seed`.
    fn start(&mut self, world: &mut World, seed: u8) -> SocketAddr {
        let at = self.start_silently(world);
        world.join(at, address(seed));
        at
    }

    /// Starts the node, whose seeds do not answer yet.
    fn start_silently(&mut self, world: &mut World) -> SocketAddr {
        self.generation += 1;
        let options = founder(self.n, &LIST);
        world.start(PlaneOptions {
            identity: Identity { generation: self.generation, ..options.identity.clone() },
            local: Some(NodeRecord { store: self.store, ..record(self.n) }),
            binding: Some(Binding { store: self.store, ..binding(self.n, &LIST) }),
            restored: self.records.clone(),
            starts: self.starts.clone(),
            ..options
        })
    }

    /// Stores the nonce of this start on disk and publishes it. The node must be ready.
    fn publish_start(&mut self, world: &mut World, nonce: u128) {
        self.starts.push(Nonce(nonce));
        world.command(address(self.n), Command::Started(Nonce(nonce)));
    }

    /// Starts the node, waits until it is ready, and publishes the start.
    fn come_back(&mut self, world: &mut World, nonce: u128) {
        self.start(world, 2);
        world.run_until("it is back", SOON, all_ready);
        self.publish_start(world, nonce);
        world.run(SOON);
    }

    /// Crashes the node. The directory stays.
    fn stop(&mut self, world: &mut World) {
        self.records = world.crash(address(self.n)).plane.lasting_records();
    }

    /// Whether the member at `at` remembers the start with this nonce as the latest start of the node.
    fn is_known_as(&self, world: &World, at: SocketAddr, nonce: u128) -> bool {
        let key = format!("start/n{}", self.n);
        let known = world.member(at).plane.lasting_records();
        let known = known.iter().find(|record| record.0 == key);
        known.is_some_and(|record| StartRecord::decode(&record.2).unwrap().nonce == Nonce(nonce))
    }
}

fn all_ready(world: &World) -> bool {
    LIST.iter().all(|n| world.member(address(*n)).is_ready())
}

/// Three ready nodes that have published their first starts: nonces 11, 21 and 31.
fn three_started(world: &mut World) -> [Directory; 3] {
    let mut directories = LIST.map(Directory::new);
    for directory in &mut directories {
        directory.start(world, 1);
    }
    world.run_until("all are ready", SOON, all_ready);
    for directory in &mut directories {
        directory.publish_start(world, u128::from(directory.n) * 10 + 1);
    }
    world.run(SOON);
    directories
}

fn refusal(world: &World, at: SocketAddr) -> Option<FatalReason> {
    world.member(at).events.iter().find_map(|(_, event)| match event {
        PlaneEvent::Fatal(reason) => Some(reason.clone()),
        _ => None,
    })
}

/// Asserts that the member at `at` is refused as an older copy of n1 that lacks the start `nonce`, and that it never
/// was ready.
#[track_caller]
fn assert_refused(world: &World, at: SocketAddr, nonce: u128) {
    let reason = refusal(world, at).expect("it is refused");
    let FatalReason::OlderCopy { met, .. } = &reason else { panic!("{reason}") };
    assert_eq!((&met.node, met.store, met.nonce), (&node_id(1), record(1).store, Nonce(nonce)));
    let text = reason.to_string();
    for expected in ["node n1", &met.store.to_string(), &met.nonce.to_string(), "new store"] {
        assert!(text.contains(expected), "{expected}: {text}");
    }
    assert!(!emitted(world, at, |event| *event == PlaneEvent::Ready), "it was ready");
    assert!(world.member(at).maps.is_empty(), "it published a map");
}

#[test]
fn node_with_an_old_copy_of_its_data_directory_is_refused() {
    // The copy has been started as often as the original, less often, and more often.
    for (more_starts, attempts) in [(0, 1), (2, 1), (0, 300)] {
        let mut world = World::new();
        let [mut n1, n2, _] = three_started(&mut world);
        n1.stop(&mut world);
        let mut copy = n1.clone();
        let mut latest = 12;
        for _ in 0..=more_starts {
            n1.come_back(&mut world, latest);
            n1.stop(&mut world);
            latest += 1;
        }
        for _ in 0..attempts {
            let at = copy.start(&mut world, 2);
            world.run_until("it is refused", SOON, |world| refusal(world, at).is_some());
            assert_refused(&world, at, latest - 1);
            world.crash(at);
        }
        world.run(SOON);
        assert!(n1.is_known_as(&world, address(n2.n), latest - 1), "what it says of itself hides nothing");

        // The newest directory is accepted.
        n1.generation += 300;
        n1.start(&mut world, 3);
        world.run_until("n1 is back", SOON, all_ready);
    }
}

#[test]
fn restarted_node_with_current_data_is_not_refused_as_outdated() {
    let mut world = World::new();
    let [mut n1, n2, _] = three_started(&mut world);
    for nonce in 12..20 {
        n1.stop(&mut world);
        let at = n1.start(&mut world, 2);
        world.run_until("n1 is back", SOON, all_ready);
        // At every second start the nonce is stored on disk, but the process ends before it publishes the start.
        if nonce % 2 == 0 {
            n1.publish_start(&mut world, nonce);
            world.run(SOON);
            assert!(n1.is_known_as(&world, address(n2.n), nonce));
        } else {
            n1.starts.push(Nonce(nonce));
        }
        assert_eq!(refusal(&world, at), None);
    }
}

#[test]
fn node_that_restarts_with_a_new_store_id_is_accepted() {
    let mut world = World::new();
    let [mut n1, n2, n3] = three_started(&mut world);
    n1.stop(&mut world);
    let mut new = Directory { store: StoreId(71), generation: n1.generation, ..Directory::new(1) };
    new.come_back(&mut world, 12);
    for other in [n2.n, n3.n] {
        assert!(new.is_known_as(&world, address(other), 12), "its start is the one that counts");
    }
}

#[test]
fn old_copy_of_a_data_directory_is_refused_when_the_whole_cluster_restarts() {
    for restored in [false, true] {
        let mut world = World::new();
        let [mut n1, mut n2, mut n3] = three_started(&mut world);
        n1.stop(&mut world);
        let copy = n1.clone();
        n1.come_back(&mut world, 12);
        for directory in [&mut n1, &mut n2, &mut n3] {
            directory.stop(&mut world);
        }
        if restored {
            n1 = copy;
        }
        // No member is ready, and each knows all nodes from its own records.
        let at = n1.start(&mut world, 2);
        n2.start(&mut world, 3);
        n3.start(&mut world, 2);
        if restored {
            world.run_until("n1 is refused", SOON, |world| refusal(world, at).is_some());
            assert_refused(&world, at, 12);
            world.run(SOON);
            assert!([2, 3].iter().all(|n| world.member(address(*n)).is_ready()), "the others go on");
        } else {
            world.run_until("all are back", SOON, all_ready);
            world.run(SOON);
            assert!(LIST.iter().all(|n| refusal(&world, address(*n)).is_none()));
        }
    }
}

#[test]
fn node_with_an_old_data_directory_is_refused_even_if_peers_contact_it_first() {
    let mut world = World::new();
    let [mut n1, ..] = three_started(&mut world);
    n1.stop(&mut world);
    let mut copy = n1.clone();
    n1.come_back(&mut world, 12);
    n1.stop(&mut world);
    // The others still count it as alive and send it updates, so it has found members. But it has not received the
    // records that the others remember.
    let at = copy.start_silently(&mut world);
    world.start_joining(address(2), PlaneOptions { settings: claimed(256), ..router(99) });
    let waits = "asking other members for the latest start of this store";
    world.run_until("it was met", SEEDS_PATIENCE, |world| {
        assert!(!world.member(at).is_ready());
        reason(&world.member(at).plane) == waits
    });
    world.join(at, address(2));
    world.run_until("it is refused", SOON, |world| refusal(world, at).is_some());
    assert_refused(&world, at, 12);
}

#[test]
fn restarted_node_becomes_ready_while_all_other_nodes_are_down() {
    let mut world = World::new();
    let [mut n1, mut n2, mut n3] = three_started(&mut world);
    for directory in [&mut n1, &mut n2, &mut n3] {
        directory.stop(&mut world);
    }
    let at = n1.start(&mut world, 2);
    world.run_until("n1 is ready", SOON, |world| world.member(at).is_ready());
    // A later start that is found afterwards still stops it.
    n2.records.retain(|record| record.0 != "start/n1");
    let later = StartRecord { node: node_id(1), store: n1.store, generation: 9, nonce: Nonce(99) };
    n2.records.push((later.key(), 9 << 20, later.encode()));
    n2.start(&mut world, 1);
    world.run_until("n1 stops", SOON, |world| refusal(world, at).is_some());
}

#[test]
fn copied_node_with_old_data_is_refused_because_of_its_duplicate_id() {
    let mut world = World::new();
    let [mut n1, ..] = three_started(&mut world);
    n1.stop(&mut world);
    let copy = n1.clone();
    n1.come_back(&mut world, 12);
    let options = again(founder(1, &LIST));
    let copied_node = world.start_joining(
        address(2),
        PlaneOptions {
            identity: Identity { addr: address(21), ..options.identity.clone() },
            starts: copy.starts,
            ..options
        },
    );
    world.run_until("it is refused", SOON, |world| refusal(world, copied_node).is_some());
    let reason = refusal(&world, copied_node).unwrap();
    assert!(matches!(reason, FatalReason::IdConflict { .. }), "{reason}");
    assert!(n1.is_known_as(&world, address(2), 12));
}

/// No start lies between the copy and its return, so the nonces alone do not show that the disk was set back.
#[test]
fn node_stops_if_primaries_report_its_data_as_outdated() {
    let mut world = World::new();
    let [mut n1, n2, n3] = three_started(&mut world);
    let owner = Owner { node: node_id(1), store: n1.store };
    let at = address(1);
    for refusing in [n2.n, n3.n] {
        world.command(address(refusing), Command::RefuseStore(owner.clone()));
    }
    world.run_until("n1 ends", SOON, |world| refusal(world, at).is_some());
    assert!(matches!(refusal(&world, at), Some(FatalReason::OlderCopy { .. })));
    assert!([n2.n, n3.n].iter().all(|n| refusal(&world, address(*n)).is_none()));
    n1.stop(&mut world);
    let at = n1.start(&mut world, 2);
    world.run_until("it is refused again", SOON, |world| refusal(world, at).is_some());
    assert!(!emitted(&world, at, |event| *event == PlaneEvent::Ready), "it was ready");
}

#[test]
fn readmitted_node_overrides_its_refusals_and_can_be_refused_again() {
    let mut world = World::new();
    let [mut n1, n2, n3] = three_started(&mut world);
    let owner = Owner { node: node_id(1), store: n1.store };
    n1.stop(&mut world);
    for refusing in [n2.n, n3.n] {
        world.command(address(refusing), Command::RefuseStore(owner.clone()));
        world.run(SOON);
    }
    assert!(n1.is_known_as(&world, address(n2.n), 13), "the second primary refuses the first refusal");
    n1.starts.extend(Nonce(11).refusals());
    n1.come_back(&mut world, 5_000);
    assert!(n1.is_known_as(&world, address(n2.n), 5_000));

    world.command(address(n2.n), Command::RefuseStore(owner));
    world.run_until("n1 ends", SOON, |world| refusal(world, address(1)).is_some());
    let reason = refusal(&world, address(1));
    assert!(matches!(reason, Some(FatalReason::OlderCopy { known: 2, .. })), "{reason:?}");
}

#[test]
fn readmitted_copy_that_lacks_a_start_is_refused() {
    let mut world = World::new();
    let [mut n1, ..] = three_started(&mut world);
    n1.stop(&mut world);
    let mut copy = n1.clone();
    n1.come_back(&mut world, 5_000);
    n1.stop(&mut world);
    copy.starts.extend(Nonce(11).refusals());
    let at = copy.start(&mut world, 2);
    world.run_until("it is refused", SOON, |world| refusal(world, at).is_some());
    assert_refused(&world, at, 5_000);
}

#[test]
fn unready_node_does_not_gossip_the_record_of_its_start() {
    let mut world = World::new();
    let at = world.start(founder(1, &LIST));
    world.command(at, Command::Started(Nonce(1)));
    assert!(emitted(&world, at, |event| matches!(event, PlaneEvent::RecordNotSpread { .. })));
}

#[test]
fn start_record_of_a_node_is_refused_if_malformed_or_under_the_key_of_another_node() {
    let mut world = World::new();
    let members = three(&mut world);
    let start = StartRecord { node: node_id(1), store: record(1).store, generation: 9, nonce: Nonce(9) };
    let settings = claimed(256);
    world.meet_record(members[0], &settings, "start/n1", 1, vec![1, 2]);
    world.meet_record(members[0], &settings, "start/n2", 1, start.encode());
    let refused = |event: &PlaneEvent| matches!(event, PlaneEvent::RecordRefused { .. });
    let count = world.member(members[0]).events.iter().filter(|(_, event)| refused(event)).count();
    assert_eq!(count, 2);
    assert_eq!(refusal(&world, members[0]), None);
}
