//! The encryption keys of the cluster: how new ones spread, who has them on disk, and the conditions of orders.

use std::net::SocketAddr;
use std::time::Duration;

use ringway_control::records::{KEYRING_KEY, is_lasting, keyring as keyring_record};
use ringway_control::{
    Command, KeyOrder, KeyRefusal, KeyringView, KeysOrdered, Order, OrderPhase, Plane, PlaneEvent,
    PlaneOptions,
};
use ringway_gossip::{Identity, Key, KeyId, Keyring, KeyringFile, State};
use ringway_topology::StoreId;

use super::world::{World, joiner, ms, node, node_id, router};

const SOON: Duration = Duration::from_secs(5);
const LATER: Duration = Duration::from_secs(30);

fn key(byte: u8) -> Key {
    Key::new([byte; 32])
}

fn id(byte: u8) -> KeyId {
    key(byte).id()
}

fn ring(keys: &[u8]) -> Keyring {
    let mut ring = Keyring::none();
    keys.iter().for_each(|byte| ring.install(key(*byte)).unwrap());
    ring
}

/// A member whose keyring file has these keys. The version is 0 if a person wrote the file.
fn with_file(options: PlaneOptions, version: u64, keys: &[u8]) -> PlaneOptions {
    PlaneOptions { keyring: ring(keys), keyring_on_disk: Some(version), ..options }
}

/// Nodes `n1` to `n3` and a router, with one key from files that a person wrote.
fn four() -> (World, [SocketAddr; 4]) {
    let mut world = World::new();
    let options = [node(1), joiner(2), joiner(3), router(9)];
    let members = options.map(|options| world.start(with_file(options, 0, &[1])));
    world.join_all(&members);
    world.run(ms(1_000));
    (world, members)
}

fn order(
    world: &mut World,
    at: SocketAddr,
    order: &KeyOrder,
    force: bool,
) -> Result<KeysOrdered, KeyRefusal> {
    world.with(at, |member, now| member.plane.order_keys(now, order, force))
}

/// Gives an order, and waits until all reachable members have the keys on disk.
fn done(world: &mut World, at: SocketAddr, key_order: &KeyOrder) -> KeysOrdered {
    let ordered = order(world, at, key_order, false).unwrap();
    world.run_until("all who are alive have it", SOON, |w| view(w, at).unconfirmed(true).next().is_none());
    // The next order may go to another member, which needs the confirmations, too.
    world.run(ms(50));
    ordered
}

fn view(world: &World, at: SocketAddr) -> KeyringView {
    world.member(at).plane.view(world.now).keyring.unwrap()
}

fn in_use(world: &World, at: SocketAddr) -> Vec<KeyId> {
    world.member(at).plane.keyring().ids().collect()
}

fn file(world: &World, at: SocketAddr) -> KeyringFile {
    world.member(at).keyring_file.clone().unwrap()
}

fn names(names: &[&str]) -> Vec<String> {
    names.iter().map(ToString::to_string).collect()
}

fn state(world: &World, at: SocketAddr, of: &str) -> Option<State> {
    let view = world.member(at).plane.view(world.now);
    view.members.iter().find(|member| member.id == of).map(|member| member.state)
}

#[test]
fn key_rotation_reaches_every_member_and_keyring_file() {
    let (mut world, members) = four();
    let [n1, n2, _, r9] = members;
    let installed = order(&mut world, n2, &KeyOrder::Install(key(2)), false).unwrap();
    let keys = vec![id(1), id(2)];
    assert_eq!(installed, KeysOrdered { version: 1, keys, left_behind: vec![] });
    // No other member knows the key yet.
    let missing = names(&["n1", "n3", "r9"]);
    let refused = order(&mut world, n2, &KeyOrder::Use(id(2)), false).unwrap_err();
    assert_eq!(refused, KeyRefusal::NotEverywhere { id: id(2), members: missing });
    world.run_until("all have it", SOON, |w| view(w, n2).unconfirmed(false).next().is_none());
    world.run(ms(1_000));
    assert_eq!(done(&mut world, r9, &KeyOrder::Use(id(2))).version, 2);
    assert_eq!(done(&mut world, n1, &KeyOrder::Remove(id(1))).version, 3);
    for at in members {
        assert_eq!(in_use(&world, at), [id(2)]);
        assert_eq!(file(&world, at), KeyringFile { keyring: ring(&[2]), version: 3 });
        let reports = world.member(at).events.iter().filter(|(_, event)| {
            matches!(event, PlaneEvent::KeyringChanged { .. } | PlaneEvent::KeyringNotKept { .. })
        });
        assert_eq!(reports.count(), 3, "each step once");
    }
    world.run(LATER);
    for at in members {
        let view = world.member(at).plane.view(world.now);
        assert!(view.members.iter().all(|member| member.state == State::Alive), "nobody was doubted for it");
        assert_eq!(view.stats.dropped_key, 0);
    }
}

#[test]
fn gossip_keys_are_not_exposed_in_record_files_events_or_status() {
    let (mut world, [n1, ..]) = four();
    done(&mut world, n1, &KeyOrder::Install(key(0xab)));
    assert!(!is_lasting(KEYRING_KEY) && !is_lasting("keyring/n1"));
    let stored_records = world.member(n1).plane.lasting_records();
    assert!(!stored_records.is_empty(), "{stored_records:?}");
    assert!(stored_records.iter().all(|(key, ..)| !key.starts_with(KEYRING_KEY)), "{stored_records:?}");
    let shown = format!("{:?} {:?}", world.member(n1).events, world.member(n1).plane.view(world.now));
    assert!(!shown.contains("171, 171") && !shown.contains("abab"), "{shown}");
}

#[test]
fn new_gossip_key_is_not_used_while_an_isolated_member_counts_as_alive() {
    let (mut world, [n1, n2, n3, r9]) = four();
    world.cut_off.insert(n3);
    let installed = order(&mut world, n1, &KeyOrder::Install(key(2)), false);
    assert!(installed.is_ok());
    world.run(ms(2_000));
    let refused = order(&mut world, n1, &KeyOrder::Use(id(2)), false).unwrap_err();
    assert_eq!(refused, KeyRefusal::NotEverywhere { id: id(2), members: names(&["n3"]) }, "it is alive yet");
    world.run_until("it is dead", LATER, |w| state(w, n1, "n3") == Some(State::Dead));
    done(&mut world, n1, &KeyOrder::Use(id(2)));
    assert_eq!([n1, n2, n3, r9].map(|at| in_use(&world, at)[0]), [id(2), id(2), id(1), id(2)]);
    let refused = order(&mut world, n2, &KeyOrder::Remove(id(1)), false).unwrap_err();
    assert_eq!(refused, KeyRefusal::StillNeeded { id: id(1), members: names(&["n3"]) });
    world.cut_off.clear();
    world.run_until("it has caught up", LATER, |w| view(w, n2).unconfirmed(false).next().is_none());
    assert_eq!(file(&world, n3), KeyringFile { keyring: ring(&[2, 1]), version: 2 });
    done(&mut world, n2, &KeyOrder::Remove(id(1)));
    world.run_until("all are alive", LATER, |w| state(w, n1, "n3") == Some(State::Alive));
    assert_eq!(in_use(&world, n3), [id(2)]);
}

#[test]
fn removal_of_a_gossip_key_is_refused_while_an_absent_node_may_return() {
    for says_goodbye in [true, false] {
        let (mut world, [n1, n2, n3, r9]) = four();
        // A router that leaves the group is not expected to return with this id. A node is expected to return with its
        // id, whether it leaves or crashes.
        for at in [n3, r9] {
            if at == r9 || says_goodbye {
                world.command(at, Command::Leave);
                world.run(ms(2_000));
            }
            world.crash(at);
        }
        let expected = if says_goodbye { State::Left } else { State::Dead };
        world.run_until("both are away", LATER, |w| state(w, n1, "n3") == Some(expected));
        assert_eq!(state(&world, n1, "r9"), Some(State::Left));
        done(&mut world, n1, &KeyOrder::Install(key(2)));
        done(&mut world, n1, &KeyOrder::Use(id(2)));
        let refused = order(&mut world, n2, &KeyOrder::Remove(id(1)), false).unwrap_err();
        assert_eq!(refused, KeyRefusal::StillNeeded { id: id(1), members: names(&["n3"]) });
        // An evicted node will not return.
        let evicted = Order {
            node: node_id(3),
            store: StoreId(3),
            phase: OrderPhase::Evicted,
            weight: None,
            by: "me".to_owned(),
        };
        world.command(n2, Command::Order(evicted));
        done(&mut world, n2, &KeyOrder::Remove(id(1)));
        assert_eq!([n1, n2].map(|at| in_use(&world, at)), [vec![id(2)], vec![id(2)]]);
    }
}

#[test]
fn forced_gossip_key_removal_lists_members_without_the_new_key() {
    let (mut world, [n1, _, n3, _]) = four();
    world.crash(n3);
    world.run_until("it is dead", LATER, |w| state(w, n1, "n3") == Some(State::Dead));
    done(&mut world, n1, &KeyOrder::Install(key(2)));
    done(&mut world, n1, &KeyOrder::Use(id(2)));
    let forced = order(&mut world, n1, &KeyOrder::Remove(id(1)), true).unwrap();
    assert_eq!((forced.version, forced.left_behind), (3, names(&["n3"])));
    world.run(ms(1_000));
    // n3 cannot communicate until it is given the keyring file of another member.
    let again = |generation, version, keys: &[u8]| {
        let identity = Identity { generation, ..node(3).identity };
        with_file(PlaneOptions { identity, ..joiner(3) }, version, keys)
    };
    world.start(again(2, 0, &[1]));
    world.join(n3, n1);
    world.run(LATER);
    assert!(!world.member(n3).is_ready());
    let given = file(&world, n1);
    assert_eq!(given, KeyringFile { keyring: ring(&[2]), version: 3 });
    world.crash(n3);
    world.start(again(3, given.version, &[2]));
    world.join(n3, n1);
    world.run_until("it is back", SOON, |w| w.member(n3).is_ready());
    world.run_until("and confirmed", SOON, |w| view(w, n1).unconfirmed(false).next().is_none());
}

#[test]
fn new_gossip_key_is_not_used_until_every_member_has_written_it_to_disk() {
    let (mut world, [n1, n2, ..]) = four();
    world.with(n2, |member, _| member.disk_is_full = true);
    order(&mut world, n1, &KeyOrder::Install(key(2)), false).unwrap();
    world.run(ms(2_000));
    assert_eq!(in_use(&world, n2), [id(1), id(2)], "as by everybody");
    assert!(!view(&world, n2).kept_here);
    let is_write_failure =
        |event: &PlaneEvent| matches!(event, PlaneEvent::KeyringNotKept { version: 1, .. });
    assert!(world.member(n2).first(is_write_failure).is_some());
    let refused = order(&mut world, n1, &KeyOrder::Use(id(2)), false).unwrap_err();
    assert_eq!(refused, KeyRefusal::NotEverywhere { id: id(2), members: names(&["n2"]) });
    // A later attempt succeeds.
    let written = KeyringFile { keyring: ring(&[1, 2]), version: 1 };
    for _ in 0..2 {
        world.command(n2, Command::KeyringKept { file: written.clone(), kept: Err("it is full".to_owned()) });
    }
    world.command(n2, Command::KeyringKept { file: written, kept: Ok(()) });
    let count = |is_match: fn(&PlaneEvent) -> bool| {
        world.member(n2).events.iter().filter(|(_, event)| is_match(event)).count()
    };
    assert_eq!(count(|event| matches!(event, PlaneEvent::KeyringNotKept { .. })), 1, "it is said once");
    assert_eq!(count(|event| matches!(event, PlaneEvent::KeyringKept { version: 1 })), 1);
    world.with(n2, |member, _| member.disk_is_full = false);
    world.run(ms(1_000));
    done(&mut world, n1, &KeyOrder::Use(id(2)));
}

#[test]
fn members_restarted_with_differing_keyring_files_adopt_the_latest_version() {
    // One member missed a change, and the file of another one was changed by hand.
    let mut world = World::new();
    let files: [(u64, &[u8]); 3] = [(2, &[2, 1]), (1, &[1, 2]), (0, &[1, 2, 7])];
    let options = [node(1), joiner(2), joiner(3)];
    let mut members = Vec::new();
    for (options, (version, keys)) in options.into_iter().zip(files) {
        members.push(world.start(with_file(options, version, keys)));
    }
    members[1..].iter().for_each(|at| world.join(*at, members[0]));
    world.run(SOON);
    for at in &members {
        assert_eq!(in_use(&world, *at), [id(2), id(1)], "the latest version that a member wrote");
        assert_eq!(view(&world, *at).unconfirmed(false).count(), 0);
    }
    assert_eq!(file(&world, members[2]), KeyringFile { keyring: ring(&[2, 1]), version: 2 });
    assert_eq!(world.member(members[0]).keyring_file, None, "its file was right");
}

#[test]
fn hand_edited_keyring_files_are_neither_spread_nor_overwritten() {
    let mut world = World::new();
    let n1 = world.start(with_file(node(1), 0, &[1]));
    let n2 = world.start_joining(n1, with_file(joiner(2), 0, &[1, 7]));
    world.run(SOON);
    assert_eq!([n1, n2].map(|at| in_use(&world, at).len()), [1, 2]);
    let install = KeyOrder::Install(key(2));
    let refused = order(&mut world, n1, &install, false).unwrap_err();
    assert_eq!(refused, KeyRefusal::KeysDiffer { members: names(&["n2"]) });
    done(&mut world, n2, &install);
    assert_eq!(in_use(&world, n1), [id(1), id(7), id(2)]);
}

#[test]
fn concurrent_key_rotation_commands_converge_to_one_keyring() {
    let (mut world, members) = four();
    let [n1, n2, ..] = members;
    // Neither member knows the other's order.
    order(&mut world, n1, &KeyOrder::Install(key(2)), false).unwrap();
    order(&mut world, n2, &KeyOrder::Install(key(3)), false).unwrap();
    world.run(SOON);
    let winner = in_use(&world, n1);
    assert!(winner == [id(1), id(2)] || winner == [id(1), id(3)], "{winner:?}");
    for at in members {
        assert_eq!(in_use(&world, at), winner);
        assert_eq!(view(&world, at).unconfirmed(false).count(), 0, "and on every disk");
        let is_conflict = |event: &PlaneEvent| matches!(event, PlaneEvent::RecordConflict { key, .. } if key == KEYRING_KEY);
        assert!(
            world.member(n1).first(is_conflict).is_some() || world.member(n2).first(is_conflict).is_some()
        );
    }
}

#[test]
fn key_rotation_commands_are_refused_without_a_keyring_file() {
    let mut world = World::new();
    let plain = world.start(node(1));
    let install = KeyOrder::Install(key(2));
    assert_eq!(order(&mut world, plain, &install, true), Err(KeyRefusal::NoKeyring));
    assert_eq!(world.member(plain).plane.view(world.now).keyring, None);
    let mut not_ready = Plane::new(with_file(joiner(2), 0, &[1]), ms(0)).unwrap();
    assert_eq!(not_ready.order_keys(ms(0), &install, true), Err(KeyRefusal::NotReady));

    // A newer keyring is not in use here yet, because its file is being written.
    let mut slow = Plane::new(with_file(node(3), 0, &[1]), ms(0)).unwrap();
    slow.order_keys(ms(0), &install, false).unwrap();
    let use_order = KeyOrder::Use(id(2));
    assert_eq!(slow.order_keys(ms(0), &use_order, true), Err(KeyRefusal::Newer { version: 1 }));
    assert_eq!(slow.keyring(), &ring(&[1]), "to disk first");
    let file = slow.poll_keyring().unwrap();
    assert_eq!(slow.poll_keyring(), None, "it is told once");
    slow.handle_command(ms(1), Command::KeyringKept { file, kept: Ok(()) });
    assert_eq!(slow.keyring(), &ring(&[1, 2]));
    assert_eq!(slow.order_keys(ms(1), &use_order, false).unwrap().version, 2);
}

#[test]
fn keyring_record_is_ignored_by_members_without_encryption() {
    let mut world = World::new();
    let plain = world.start(node(1));
    world.meet_record(plain, &super::world::settings(), KEYRING_KEY, 9, keyring_record::encode(&ring(&[5])));
    assert!(world.member(plain).plane.keyring().is_empty());
    assert_eq!(world.member(plain).keyring_file, None);
}
