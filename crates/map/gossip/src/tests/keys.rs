//! Key rotation among running members, and members that are down or cut off during it (serf#579).

use std::time::Duration;

use super::harness::*;
use crate::wire::Body;
use crate::{DeadCause, Event, Key, KeyId, Keyring};

/// The record with which these tests spread a keyring. The real program uses a record of its own.
const RING: &str = "ring";

fn read(bytes: &[u8]) -> Keyring {
    let mut ring = Keyring::none();
    bytes[1..].as_chunks().0.iter().for_each(|secret| ring.install(Key::new(*secret)).unwrap());
    ring
}

/// Each running member adopts the keyring in its record.
fn follow(cluster: &mut Cluster) {
    let running: Vec<usize> = cluster.running().map(|(at, _)| at).collect();
    for at in running {
        let received = cluster.value(at, RING).map(|bytes| read(&bytes));
        if let Some(received) = received.filter(|received| received != cluster.nodes[at].gossip.keyring()) {
            cluster.with(at, |gossip, _| gossip.set_keyring(received));
        }
    }
}

fn run(cluster: &mut Cluster, time: Duration) {
    let end = cluster.now + time;
    while cluster.now < end {
        cluster.run(MS(10));
        follow(cluster);
    }
}

fn set_ring(cluster: &mut Cluster, version: u64, keys: &[u8]) {
    cluster.set_record(0, RING, version, &keyring(keys).to_bytes());
    run(cluster, S(5));
}

fn ring_of(cluster: &Cluster, at: usize) -> Vec<KeyId> {
    cluster.nodes[at].gossip.keyring().ids().collect()
}

fn ids(keys: &[u8]) -> Vec<KeyId> {
    keyring(keys).ids().collect()
}

#[test]
fn member_isolated_during_key_rotation_gets_the_new_key_after_reconnecting() {
    let mut three = Cluster::joined(3, &Make::default(), 60);
    (0..2).for_each(|at| three.cut(at, 2));
    set_ring(&mut three, 1, &[1, 2]);
    set_ring(&mut three, 2, &[2, 1]);
    run(&mut three, S(20));
    assert_eq!([0, 1, 2].map(|at| ring_of(&three, at)), [ids(&[2, 1]), ids(&[2, 1]), ids(&[1])]);
    three.cuts.clear();
    three.clear_events();
    let healed = three.now;
    while ring_of(&three, 2) != ids(&[2, 1]) {
        assert!(three.now < healed + S(15), "the member does not learn of the new keys");
        run(&mut three, MS(10));
    }
    let [one, other, lagging] = [0, 1, 2].map(|at| three.nodes[at].gossip.stats());
    assert!(lagging.dropped_key > 0, "some messages came under the new key");
    assert!(one.opened_by_other_key + other.opened_by_other_key > 0);
    assert_eq!(one.dropped_key + other.dropped_key, 0);
    run(&mut three, S(20));
    three.check_agreement();
    let is_own_verdict = |event: &Event| matches!(event, Event::Dead { cause: DeadCause::Expired, .. });
    assert!((0..3).all(|at| !three.has_event(at, is_own_verdict)), "no member is declared dead");
    // All members have the new key, so the old one can be removed.
    set_ring(&mut three, 3, &[2]);
    set_ring(&mut three, 4, &[2]);
    let dropped = [0, 1, 2].map(|at| three.nodes[at].gossip.stats().dropped_key);
    run(&mut three, S(20));
    assert_eq!(dropped, [0, 1, 2].map(|at| three.nodes[at].gossip.stats().dropped_key));
    three.check_agreement();
}

#[test]
fn packet_encrypted_with_an_old_key_triggers_sending_the_new_keyring() {
    // Anti-entropy is so rare here that only the other key can cause a Hello.
    let config = crate::Config { anti_entropy_interval: S(3_000), ..crate::Config::default() };
    let mut pair = Cluster::joined(2, &Make { config, keyring: keyring(&[1, 2]), ..Make::default() }, 61);
    run(&mut pair, S(10));
    pair.cut(0, 1);
    set_ring(&mut pair, 2, &[2, 1]);
    // Long enough for the update to leave the gossip queue.
    run(&mut pair, S(20));
    pair.cuts.clear();
    let healed = pair.now;
    while ring_of(&pair, 1) != ids(&[2, 1]) {
        assert!(pair.now < healed + S(10), "the member does not learn of the new key");
        run(&mut pair, MS(10));
    }
    let hellos = pair.nodes[0].gossip.stats().hellos;
    run(&mut pair, S(60));
    assert_eq!(pair.nodes[0].gossip.stats().hellos, hellos, "no Hello follows once the keys agree");
}

#[test]
fn member_restarted_with_the_old_key_joins_and_gets_the_new_key() {
    let mut three = Cluster::joined(3, &Make::default(), 62);
    three.crash(2);
    set_ring(&mut three, 1, &[1, 2]);
    set_ring(&mut three, 2, &[2, 1]);
    let again = three.add("n002", 2, 2, &Make::default());
    three.join(again, 0);
    run(&mut three, S(1));
    assert!(three.has_event(again, |event| matches!(event, Event::Synced { .. })));
    assert_eq!(ring_of(&three, again), ids(&[2, 1]));
    // After the old key is removed, a member that has only that key cannot join.
    set_ring(&mut three, 3, &[2]);
    let late_member = three.add("n009", 1, 9, &Make::default());
    three.join(late_member, 0);
    run(&mut three, S(20));
    assert_eq!(three.nodes[late_member].gossip.members().count(), 1);
    assert_eq!(three.state(0, "n009"), None);
    assert!(three.nodes[0].gossip.stats().dropped_key > 0);
    assert_eq!(three.nodes[0].gossip.stats().joins_accepted, 3, "two first joins and one after the restart");
}

#[test]
fn relay_encrypts_replies_with_the_key_of_the_requester_and_pings_with_its_own() {
    let both = Make { keyring: keyring(&[1, 2]), ..Make::default() };
    let mut three = Cluster::joined(3, &both, 63);
    for (at, keys) in [(0, &[2, 1][..]), (1, &[2]), (2, &[1])] {
        three.with(at, |gossip, _| gossip.set_keyring(keyring(keys)));
    }
    three.run(S(2));
    three.capture = Some(Vec::new());
    // Two pings through a relay. The first target answers; the second does not, which causes a nack.
    for (target, host) in [("n001", 1), ("nobody", 77)] {
        let body = Body::PingReq { seq: 7, target, addr: addr(host), timeout_ms: 500 };
        let packet = three.packet(2, &body);
        three.with(0, |gossip, now| gossip.handle_datagram(now, addr(2), &packet));
    }
    let before = three.nodes[2].gossip.stats().answers_unexpected;
    three.run(MS(600));
    let key_of = |bytes: &[u8]| KeyId(u16::from_be_bytes([bytes[6], bytes[7]]));
    let (old, new) = (Key::new([1; 32]).id(), Key::new([2; 32]).id());
    let captured = three.capture.take().unwrap();
    let from_first = |to: usize| captured.iter().filter(move |p| p.from == addr(0) && p.to == addr(to));
    assert!(from_first(1).count() > 0 && from_first(1).all(|packet| key_of(&packet.bytes) == new));
    assert!(from_first(2).any(|packet| key_of(&packet.bytes) == old));
    let heard = three.nodes[2].gossip.stats().answers_unexpected - before;
    assert!(heard >= 2, "the requester can read the ack and the nack: {heard}");
}

#[test]
fn gossip_encryption_can_be_enabled_by_rolling_restarts() {
    let with = |keyring| Make { keyring, ..Make::default() };
    let mut group = Cluster::joined(3, &with(Keyring::none()), 64);
    let mut at = [0, 1, 2];
    let rounds = [with(keyring(&[1]).accept_plain()), with(keyring(&[1]))];
    for (round, make) in rounds.iter().enumerate() {
        for host in 0..3 {
            group.crash(at[host]);
            at[host] = group.add(&format!("n{host:03}"), round as u64 + 2, host, make);
            group.join(at[host], at[(host + 1) % 3]);
            run(&mut group, S(30));
            group.check_agreement();
            assert_eq!(at.map(|at| group.nodes[at].gossip.members().count()), [3; 3], "{round} {host}");
        }
    }
    group.capture = Some(Vec::new());
    run(&mut group, S(5));
    let captured = group.capture.take().unwrap();
    assert!(!captured.is_empty() && captured.iter().all(|packet| packet.bytes[1] == 1), "all is sealed");
}
