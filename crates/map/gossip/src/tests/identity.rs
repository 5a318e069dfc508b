//! Terms, clusters, keys, and conflicts over a member's id.

use super::harness::*;
use crate::{Event, Key, Keyring, State};

fn refused(cluster: &Cluster, at: usize) -> Option<Vec<u8>> {
    cluster.events(at).find_map(|event| match event {
        Event::Refused { terms, .. } => Some(terms.clone()),
        _ => None,
    })
}

#[test]
fn join_with_conflicting_cluster_settings_is_refused_without_state_exchange() {
    let mut cluster = Cluster::joined(2, &Make::default(), 30);
    cluster.set_record(0, "k", 1, b"theirs");
    let foreign_member = cluster.add("n002", 1, 2, &Make { terms: "q=1024", ..Make::default() });
    cluster.set_record(foreign_member, "j", 1, b"its own");
    cluster.join(foreign_member, 0);
    cluster.run(S(30));
    let terms = refused(&cluster, foreign_member);
    assert_eq!(terms.as_deref(), Some(b"q=16384".as_slice()), "with the other's terms");
    assert_eq!(cluster.nodes[0].gossip.stats().joins_refused, 1);
    for at in 0..2 {
        assert_eq!(cluster.state(at, "n002"), None);
        assert_eq!(cluster.value(at, "j"), None);
    }
    assert_eq!(cluster.nodes[foreign_member].gossip.members().count(), 1);
    assert_eq!(cluster.value(foreign_member, "k"), None);
    assert!(!cluster.has_event(foreign_member, |e| matches!(e, Event::Synced { .. })));
}

#[test]
fn joining_member_rejects_a_reply_with_conflicting_cluster_settings() {
    let mut cluster = Cluster::empty(31);
    cluster.add("n000", 1, 0, &Make::default());
    cluster.add("n001", 1, 1, &Make { terms: "q=1024", ..Make::default() });
    // The other member accepts every join and answers with its own, different terms.
    cluster.with(1, |g, now| g.join(now, &[addr(7)]));
    let join = cluster.nodes[1].gossip.joins.keys().next().copied().unwrap();
    let body = crate::wire::Body::Welcome { nonce: join, terms: b"q=16384" };
    let welcome = cluster.packet_with_state(0, &body);
    cluster.with(1, |g, now| g.handle_stream_response(now, addr(7), &welcome));
    assert_eq!(refused(&cluster, 1).as_deref(), Some(b"q=16384".as_slice()));
    assert_eq!(cluster.nodes[1].gossip.members().count(), 1);
}

#[test]
fn join_from_another_cluster_is_refused_and_its_packets_are_dropped() {
    let mut cluster = Cluster::joined(2, &Make::default(), 32);
    let foreign = cluster.add("f", 1, 2, &Make { cluster: "bank", ..Make::default() });
    cluster.join(foreign, 0);
    cluster.run(S(1));
    assert_eq!(refused(&cluster, foreign).as_deref(), Some(b"q=16384".as_slice()));
    let packet = cluster.packet_with_state(foreign, &crate::wire::Body::Gossip);
    let before = cluster.nodes[0].gossip.stats().dropped_cluster;
    cluster.with(0, |g, now| g.handle_datagram(now, addr(2), &packet));
    assert_eq!(cluster.nodes[0].gossip.stats().dropped_cluster, before + 1);
    assert_eq!(cluster.state(0, "f"), None);
}

#[test]
fn duplicate_member_id_is_reported_by_both_processes() {
    // The second process has a lower, an equal or a higher generation, and joins through the living process
    // or another member.
    for generation in [0, 1, 5] {
        for through in [0, 1] {
            let mut three = Cluster::joined(3, &Make::default(), 33);
            let clone = three.add("n001", generation, 7, &Make::default());
            three.clear_events();
            three.join(clone, through);
            three.run(S(10));
            let case = format!("generation {generation} through {through}");
            let conflict = |at: usize, is_younger: bool| {
                three.has_event(
                    at,
                    |e| matches!(e, Event::Conflict { newcomer, .. } if *newcomer == is_younger),
                )
            };
            assert!(conflict(clone, true), "{case}: {:?}", three.nodes[clone].events);
            assert!(conflict(1, false), "{case}: {:?}", three.nodes[1].events);
            assert!(!three.has_event(clone, |e| matches!(e, Event::Synced { .. })), "{case}");
            for at in [0, 2] {
                let member = three.nodes[at].gossip.member("n001").unwrap();
                assert_eq!((member.addr, member.state), (addr(1), State::Alive), "{case}");
            }
            assert_eq!(three.nodes[1].gossip.stats().conflicts, 1, "{case}");
        }
    }
}

#[test]
fn restart_at_a_new_address_is_accepted_if_the_old_address_is_silent() {
    for generation in [0, 2] {
        let mut three = Cluster::joined(3, &Make::default(), 34);
        three.crash(1);
        let moved = three.add("n001", generation, 7, &Make::default());
        three.join(moved, 0);
        let elapsed = three.run_until(S(10), |c| {
            [0, 2].iter().all(|at| c.nodes[*at].gossip.member("n001").is_some_and(|m| m.addr == addr(7)))
        });
        assert!(elapsed > S(1) && elapsed < S(3), "{elapsed:?}");
        assert!(three.has_event(moved, |e| matches!(e, Event::Synced { .. })));
        assert!(!three.has_event(moved, |e| matches!(e, Event::Conflict { .. })));
        three.run(S(30));
        three.check_agreement();
    }
}

#[test]
fn records_of_a_member_are_not_gossiped_before_its_id_is_known_to_be_unique() {
    for is_alive in [true, false] {
        let mut three = Cluster::joined(3, &Make::default(), 38);
        three.set_record(1, "about/n001", 1, b"home");
        three.run(S(2));
        if !is_alive {
            three.crash(1);
        }
        let newcomer = three.add("n001", 5, 7, &Make::default());
        three.set_record(newcomer, "about/n001", 9, b"elsewhere");
        // Long enough for its updates to leave the gossip queue.
        three.run(MS(50));
        three.join(newcomer, 0);
        three.run(MS(50));
        assert_eq!(three.nodes[newcomer].gossip.contested_at(), (!is_alive).then_some(addr(1)));
        // A member that knows neither process repeatedly asks the newcomer for its state.
        let fresh = three.add("n009", 1, 9, &Make::default());
        for _ in 0..10 {
            three.join(fresh, newcomer);
            three.run(MS(100));
            for at in [0, 2, fresh] {
                let value = three.value(at, "about/n001");
                assert_ne!(value.as_deref(), Some(b"elsewhere".as_slice()), "{at}, lives: {is_alive}");
            }
            assert!(three.nodes[fresh].gossip.member("n001").is_none(), "lives: {is_alive}");
        }
        three.run(MS(700));
        for at in [0, 2] {
            let expected: &[u8] = if is_alive { b"home" } else { b"elsewhere" };
            assert_eq!(three.value(at, "about/n001").as_deref(), Some(expected), "{at}");
        }
    }
}

#[test]
fn duplicate_id_of_a_new_member_is_detected_even_if_others_join_through_it() {
    let mut pair = Cluster::pair();
    let clone = pair.add("n001", 5, 7, &Make::default());
    // n000 joins through the clone. The join lists n001, which is also the clone's id, at the address of the living
    // process.
    pair.join(0, clone);
    for _ in 0..10_000 {
        pair.run(MS(1));
        assert_eq!(pair.nodes[0].gossip.member("n001").map(|member| member.addr), Some(addr(1)));
    }
    assert!(pair.has_event(clone, |e| matches!(e, Event::Conflict { newcomer: true, .. })));
}

#[test]
fn seed_address_of_the_member_itself_is_ignored() {
    let mut pair = Cluster::pair();
    pair.clear_events();
    pair.join(0, 0);
    // n000 also joins through `addr(40)`, which is another address of n000 itself.
    pair.with(0, |g, now| g.join(now, &[addr(40)]));
    pair.by_another_name(addr(40), 0);
    pair.run(S(20));
    assert_eq!(pair.events(0).count(), 0, "{:?}", pair.nodes[0].events);
}

#[test]
fn join_attempts_beyond_the_limit_are_dropped_and_unanswered_ones_time_out() {
    let mut pair = Cluster::pair();
    let nobody: Vec<_> = (50..150).map(addr).collect();
    pair.with(0, |g, now| g.join(now, &nobody));
    assert_eq!(pair.nodes[0].gossip.joins.len(), crate::join::JOINS_MAX);
    assert_eq!(pair.nodes[0].gossip.stats().joins_dropped, 36);
    pair.run(S(11));
    pair.with(0, |g, now| g.join(now, &nobody[..1]));
    assert_eq!(pair.nodes[0].gossip.joins.len(), 1);
}

#[test]
fn key_rotation_drops_no_packet() {
    let mut three = Cluster::joined(3, &Make::default(), 35);
    let new = Key::new([2; 32]);
    let old = Key::new([1; 32]);
    three.clear_events();
    let mut change = |f: &dyn Fn(&mut Keyring)| {
        for at in 0..3 {
            three.with(at, |g, _| {
                let mut ring = g.keyring().clone();
                f(&mut ring);
                g.set_keyring(ring);
            });
            // The members change their keys one after the other, and exchange messages throughout.
            three.run(S(5));
        }
    };
    change(&|ring| ring.install(new.clone()).unwrap());
    change(&|ring| ring.use_key(new.id()).unwrap());
    change(&|ring| ring.remove(old.id()).unwrap());
    three.set_record(0, "k", 1, b"under the new key");
    three.run(S(2));
    for at in 0..3 {
        let stats = three.nodes[at].gossip.stats();
        assert_eq!((stats.dropped_key, stats.dropped_tag, stats.suspicions), (0, 0, 0));
        assert_eq!(three.value(at, "k").as_deref(), Some(b"under the new key".as_slice()));
    }
}

#[test]
fn packets_of_a_member_without_a_common_key_are_dropped() {
    let mut pair = Cluster::joined(2, &Make { keyring: keyring(&[2]), ..Make::default() }, 36);
    let late_member = pair.add("n002", 1, 2, &Make::default());
    pair.join(late_member, 0);
    pair.run(S(5));
    assert_eq!(pair.state(0, "n002"), None);
    assert_eq!(pair.nodes[0].gossip.stats().dropped_key, 1);
    let undecrypted = pair.nodes[0].gossip.last_undecrypted().unwrap();
    assert_eq!(undecrypted.from, pair.nodes[late_member].addr.ip());
    let plain = pair.add("n003", 1, 3, &Make { keyring: Keyring::none(), ..Make::default() });
    pair.join(plain, 0);
    pair.run(S(5));
    assert_eq!(pair.nodes[0].gossip.stats().dropped_unsealed, 1);
    assert_eq!(pair.nodes[0].gossip.members().count(), 2);
}

#[test]
fn gossip_state_of_another_cluster_with_the_same_name_is_ignored() {
    // The other group's record has larger or smaller bytes and an older or newer version. So it would win in some cases
    // and lose in others.
    for (theirs, version) in [("zzz", 1), ("zzz", 9), ("aaa", 1), ("aaa", 9)] {
        let mut cluster = Cluster::joined(2, &Make::default(), 38);
        cluster.set_record(0, "group", 5, b"mmm");
        cluster.run(S(2));
        for at in 0..2 {
            cluster.with(at, |g, _| g.pin_record("group", b"mmm".to_vec()));
        }
        let foreign_member = cluster.add("n002", 1, 2, &Make::default());
        cluster.set_record(foreign_member, "group", version, theirs.as_bytes());
        cluster.set_record(foreign_member, "claim/7", 99, b"its own");
        cluster.with(foreign_member, |g, _| g.pin_record("group", theirs.as_bytes().to_vec()));
        cluster.join(foreign_member, 0);
        cluster.run(S(5));
        let reports_other_group = |cluster: &Cluster, at, expected: &[u8], is_join_reply| {
            let is_report = |e: &Event| matches!(e, Event::Stranger { value, asked } if **value == *expected && *asked == is_join_reply);
            cluster.has_event(at, is_report)
        };
        let learns = reports_other_group(&cluster, foreign_member, b"mmm", true);
        assert!(learns, "{theirs} {version}: the joiner learns that the group is another one");
        assert!(reports_other_group(&cluster, 0, theirs.as_bytes(), false), "{theirs} {version}");
        assert!(!cluster.has_event(foreign_member, |e| matches!(e, Event::Synced { .. })));
        // Other messages of that group are not merged either.
        for body in [crate::wire::Body::Gossip, crate::wire::Body::Delta(crate::wire::Ask::Nothing)] {
            let packet = cluster.packet_with_state(foreign_member, &body);
            let before = cluster.nodes[1].gossip.stats().strangers;
            cluster.with(1, |g, now| g.handle_datagram(now, addr(2), &packet));
            assert_eq!(cluster.nodes[1].gossip.stats().strangers, before + 1);
        }
        cluster.run(S(30));
        for at in 0..2 {
            assert_eq!(cluster.value(at, "group").as_deref(), Some(b"mmm".as_slice()));
            assert_eq!((cluster.value(at, "claim/7"), cluster.state(at, "n002")), (None, None));
        }
        assert_eq!(cluster.value(foreign_member, "group").as_deref(), Some(theirs.as_bytes()));
        assert_eq!(cluster.nodes[foreign_member].gossip.members().count(), 1);
    }
}

#[test]
fn replacement_with_a_higher_rank_keeps_the_id_when_the_older_process_returns() {
    let mut three = Cluster::joined(3, &Make::default(), 70);
    three.sleep(2, S(40));
    three.run(S(30));
    let replacement = three.add("n002", 2, 8, &Make::default());
    three.with(replacement, |gossip, _| gossip.set_rank(1));
    three.join(replacement, 0);
    three.run(S(30));
    let has_lost = |at| three.has_event(at, |event| matches!(event, Event::Conflict { newcomer: true, .. }));
    assert_eq!((has_lost(2), has_lost(replacement)), (true, false));
}
