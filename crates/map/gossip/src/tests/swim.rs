//! SWIM and Lifeguard, in the order of the papers' sections, and the additions to them.

use std::collections::BTreeSet;
use std::time::Duration;

use super::harness::*;
use crate::members::Slot;
use crate::merge::EvidenceSource;
use crate::probe::Probe;
use crate::timers::Timer;
use crate::wire::Update;
use crate::{Config, DeadCause, Event, Gossip, State};

#[test]
fn swim_3_1_healthy_pair_has_no_suspicions() {
    let mut pair = Cluster::pair();
    pair.clear_events();
    pair.run(S(60));
    for at in 0..2 {
        let stats = pair.nodes[at].gossip.stats();
        assert!(stats.probes >= 60 && stats.probes_failed == 0 && stats.suspicions == 0, "{stats:?}");
        assert_eq!(pair.events(at).count(), 0, "a healthy pair has no events");
    }
}

#[test]
fn swim_3_1_member_behind_a_broken_link_is_probed_through_a_relay() {
    let mut three = Cluster::joined(3, &Make::default(), 2);
    three.cut(0, 1);
    three.run(S(60));
    assert_eq!((three.state(0, "n001"), three.state(1, "n000")), (Some(State::Alive), Some(State::Alive)));
    let relays = three.nodes[2].gossip.stats().relays;
    assert!(relays > 20, "the third member relays pings for both: {relays}");
    assert_eq!(three.nodes[0].gossip.stats().probes_failed, 0);
}

#[test]
fn lifeguard_4a_nacks_of_relays_keep_the_prober_healthy() {
    let mut four = Cluster::joined(4, &Make::default(), 3);
    four.crash(3);
    four.run(S(3));
    let failed: u64 = (0..3).map(|at| four.nodes[at].gossip.stats().probes_failed).sum();
    assert!(failed > 0);
    for at in 0..3 {
        assert_eq!(four.nodes[at].gossip.health(), 0, "nacks show that we are healthy");
    }
}

#[test]
fn lifeguard_4a_isolated_member_lowers_its_own_health_and_probes_less() {
    let mut four = Cluster::joined(4, &Make::default(), 3);
    for other in 1..4 {
        four.cut(0, other);
    }
    four.run(S(10));
    assert!(four.nodes[0].gossip.health() > 2);
    let slow = four.nodes[0].gossip.stats().probes;
    assert!(four.has_event(0, |e| *e == Event::Isolated(true)));
    four.cuts.clear();
    four.run(S(60));
    assert_eq!(four.nodes[0].gossip.health(), 0);
    assert!(four.has_event(0, |e| *e == Event::Isolated(false)));
    assert!(slow < 15, "fewer probes while we seem slow: {slow}");
    four.check_agreement();
}

#[test]
fn swim_4_2_live_suspect_refutes_with_a_higher_incarnation() {
    let mut pair = Cluster::pair();
    pair.clear_events();
    // Packets from n001 are lost for long enough to suspect it, but not to declare it dead.
    pair.cuts.insert((1, 0));
    pair.run_until(S(5), |c| c.state(0, "n001") == Some(State::Suspect));
    pair.cuts.clear();
    pair.run_until(S(3), |c| c.state(0, "n001") == Some(State::Alive));
    let member = pair.nodes[0].gossip.member("n001").unwrap();
    assert_eq!((member.generation, member.incarnation), (1, 1));
    let events: Vec<_> = pair.events(0).filter(|e| !matches!(e, Event::Health(_))).collect();
    assert!(matches!(events[..], [Event::Suspect { .. }, Event::Up { .. }]), "{events:?}");
    assert_eq!(pair.nodes[1].gossip.stats().refutations, 1);
}

#[test]
fn swim_4_2_crashed_member_is_declared_dead_at_all_members() {
    let mut ten = Cluster::joined(10, &Make::default(), 4);
    ten.crash(7);
    let elapsed = ten.run_until(S(30), |c| c.all_believe("n007", State::Dead));
    assert!(elapsed < S(12), "{elapsed:?}");
    let causes: Vec<_> = (0..10).flat_map(|at| ten.events(at).cloned().collect::<Vec<_>>()).collect();
    let expired = |e: &&Event| matches!(e, Event::Dead { cause: DeadCause::Expired, .. });
    let is_second_hand = |e: &&Event| matches!(e, Event::Dead { cause: DeadCause::Told { .. }, .. });
    assert!(causes.iter().filter(expired).count() >= 1);
    assert_eq!(causes.iter().filter(|e| expired(e) || is_second_hand(e)).count(), 9, "once per member");
}

/// Returns how many members n000 declares dead if it misses a refutation. Several members suspect n009. Shortly before
/// the suspicion runs out, n000 stops receiving packets. All other members receive the refutation.
fn deaf_before_the_refutation(expiry_gate: bool) -> u64 {
    let config = Config { expiry_gate, suspicion_alpha: 4, ..Config::default() };
    let mut ten = Cluster::joined(10, &Make { config, ..Make::default() }, 5);
    ten.cuts.extend((0..9).map(|other| (9, other)));
    ten.run_until(S(10), |c| (0..9).all(|at| c.state(at, "n009") == Some(State::Suspect)));
    ten.run(MS(1_200));
    assert_eq!(ten.state(0, "n009"), Some(State::Suspect));
    ten.cuts = (1..10).map(|other| (other, 0)).collect();
    ten.run(S(10));
    assert!((1..9).all(|at| ten.state(at, "n009") == Some(State::Alive)), "the others have the refutation");
    let passed = ten.nodes[0].gossip.stats().expiries;
    ten.cuts.clear();
    ten.run_until(S(60), |c| c.all_believe("n009", State::Alive));
    passed
}

#[test]
fn member_that_receives_no_packets_delays_declaring_others_dead() {
    assert_eq!(deaf_before_the_refutation(true), 0, "the gate delays the verdict");
    assert_eq!(deaf_before_the_refutation(false), 1, "without the gate a healthy member is declared dead");
}

#[test]
fn last_live_member_declares_its_crashed_peer_dead_within_30_seconds() {
    let mut pair = Cluster::pair();
    pair.crash(1);
    let elapsed = pair.run_until(S(60), |c| c.state(0, "n001") == Some(State::Dead));
    // The longest suspicion between two members lasts 24 s.
    assert!(elapsed > S(20) && elapsed < S(30), "{elapsed:?}");
    assert!(pair.nodes[0].gossip.stats().expiries_gated > 5);
}

#[test]
fn paused_process_declares_no_member_dead_after_it_resumes() {
    let mut ten = Cluster::joined(10, &Make::default(), 6);
    ten.sleep(3, S(16));
    ten.run(S(60));
    assert!(ten.nodes[3].gossip.stats().pauses >= 1);
    assert_eq!(ten.nodes[3].gossip.stats().expiries, 0);
    ten.check_agreement();
}

#[test]
fn member_restarted_with_a_higher_generation_is_alive_again_for_all_members() {
    let mut three = Cluster::joined(3, &Make::default(), 7);
    three.cuts.extend([(2, 0), (2, 1)]);
    three.run_until(S(5), |c| c.state(0, "n002") == Some(State::Suspect));
    three.cuts.clear();
    three.run_until(S(5), |c| c.all_believe("n002", State::Alive));
    assert!(three.nodes[0].gossip.member("n002").unwrap().incarnation > 0, "the earlier life has refuted");
    three.crash(2);
    three.run_until(S(60), |c| c.all_believe("n002", State::Dead));
    three.clear_events();
    let again = three.add("n002", 2, 2, &Make::default());
    three.join(again, 0);
    let elapsed = three.run_until(S(2), |c| c.all_believe("n002", State::Alive));
    assert!(elapsed < S(1), "{elapsed:?}");
    assert!(three.has_event(1, |e| matches!(e, Event::Up { id, generation: 2, .. } if **id == *"n002")));
    three.run(S(30));
    three.check_agreement();
}

#[test]
fn member_restarted_with_an_old_generation_adopts_one_above_the_last_known() {
    let mut three = Cluster::joined(3, &Make::default(), 7);
    three.crash(2);
    let again = three.add("n002", 0, 2, &Make::default());
    three.join(again, 0);
    three.run(S(2));
    assert_eq!(three.nodes[again].gossip.generation(), 2, "the others knew generation 1");
    three.check_agreement();
}

#[test]
fn live_member_considered_dead_is_notified_and_refutes() {
    let mut replies = 0;
    for seed in 8..16 {
        let mut ten = Cluster::joined(10, &Make::default(), seed);
        // n009 receives packets, but its own packets are lost, including its refutations.
        ten.cuts.extend((0..9).map(|other| (9, other)));
        ten.run_until(S(60), |c| (0..9).all(|at| c.state(at, "n009") == Some(State::Dead)));
        ten.run(S(20));
        ten.cuts.clear();
        let elapsed = ten.run_until(S(30), |c| c.all_believe("n009", State::Alive));
        assert!(elapsed < S(10), "at its next probe, not at the next anti-entropy: {elapsed:?}");
        replies += (0..9).map(|at| ten.nodes[at].gossip.stats().dead_answered).sum::<u64>();
        assert!(ten.nodes[9].gossip.stats().refutations > 0);
        assert_eq!(ten.nodes[9].gossip.generation(), 1, "refuting needs no restart");
    }
    assert!(replies > 0, "some members received its messages before anti-entropy ran");
}

#[test]
fn dead_members_are_forgotten_and_old_updates_do_not_revive_them() {
    let config = Config { forget_after: S(100), ..Config::default() };
    let mut three = Cluster::joined(3, &Make { config, ..Make::default() }, 9);
    three.set_record(2, "node/n002", 1, b"stays");
    three.run(S(1));
    let old = three.packet_with_state(2, &crate::wire::Body::Gossip);
    three.crash(2);
    three.run_until(S(60), |c| c.all_believe("n002", State::Dead));
    assert!(three.agrees());
    three.run(S(110));
    assert!(three.has_event(0, |e| matches!(e, Event::Forgotten { id } if **id == *"n002")));
    assert_eq!(three.state(0, "n002"), None);
    assert_eq!(three.value(0, "node/n002"), Some(b"stays".to_vec()), "only drain or evict end a record");
    assert!(three.agrees());
    three.with(0, |g, now| g.handle_datagram(now, addr(2), &old));
    three.run(S(5));
    assert_eq!(three.state(0, "n002"), None);
    let again = three.add("n002", 2, 2, &Make::default());
    three.join(again, 0);
    three.run(S(2));
    three.check_agreement();
}

#[test]
fn member_that_leaves_is_not_reported_as_crashed() {
    let mut ten = Cluster::joined(10, &Make::default(), 10);
    ten.clear_events();
    ten.with(4, |gossip, now| gossip.leave(now));
    ten.run(MS(300));
    ten.crash(4);
    ten.run_until(S(2), |c| c.all_believe("n004", State::Left));
    ten.run(S(60));
    for at in (0..10).filter(|at| *at != 4) {
        let events: Vec<_> = ten.events(at).collect();
        assert!(matches!(events[..], [Event::Left { .. }]), "{events:?}");
    }
}

#[test]
fn anti_entropy_heals_a_network_split_without_a_join() {
    let mut ten = Cluster::joined(10, &Make::default(), 11);
    ten.set_record(0, "k", 1, b"before");
    for a in 0..5 {
        for b in 5..10 {
            ten.cut(a, b);
        }
    }
    ten.run(S(90));
    assert!((0..5).all(|at| (5..10).all(|of| ten.state(at, &name(of)) == Some(State::Dead))));
    ten.set_record(0, "k", 2, b"left side");
    ten.set_record(9, "j", 1, b"right side");
    ten.run(S(1));
    ten.cuts.clear();
    let elapsed = ten.run_until(S(60), |c| {
        c.agrees() && c.nodes.iter().all(|n| n.gossip.members().all(|m| m.state == State::Alive))
    });
    assert!(elapsed < S(20), "{elapsed:?}");
    assert!((0..10).all(|at| ten.value(at, "k").as_deref() == Some(b"left side")));
    assert!((0..10).all(|at| ten.value(at, "j").as_deref() == Some(b"right side")));
}

#[test]
fn suspicion_message_lost_by_the_network_is_resent_until_refuted() {
    let mut six = Cluster::joined(6, &Make::default(), 5);
    // Packets from n000 are lost. n000 receives packets of other members, but no answer to its own.
    for other in 1..6 {
        six.cuts.insert((0, other));
    }
    six.run(S(16));
    let suspect_count = (1..6).filter(|at| six.state(0, &name(*at)) == Some(State::Suspect)).count();
    assert!(suspect_count > 1, "{suspect_count}");
    six.cuts.clear();
    six.clear_events();
    let alive = |c: &Cluster| (1..6).all(|at| c.state(0, &name(at)) == Some(State::Alive));
    let elapsed = six.run_until(S(20), alive);
    assert!(six.nodes[0].gossip.stats().warnings > 0, "{elapsed:?}");
    six.run(S(60));
    let is_quiet = (0..6).all(|at| !six.has_event(at, |e| matches!(e, Event::Dead { .. })));
    assert!(is_quiet, "no member is declared dead");
    six.check_agreement();
}

/// An update in which `by` suspects `id` or declares it dead.
fn update<'a>(id: &'a str, state: State, by: &'a str, host: usize) -> Update<'a> {
    Update { id, generation: 1, incarnation: 0, state, addr: addr(host), by }
}

#[test]
fn suspects_with_few_accusers_get_additional_probes() {
    let mut twenty = Cluster::joined(20, &Make::default(), 8);
    let names: Vec<String> = (1..=6).map(name).collect();
    twenty.with(0, |gossip, now| {
        for (host, id) in names.iter().enumerate() {
            gossip.merge_update(now, &update(id, State::Suspect, "n019", host + 1), EvidenceSource::Gossip);
            let slot = gossip.members.find(id).unwrap();
            gossip.queue_probe(slot);
            gossip.queue_probe(slot);
        }
        // Four more members accuse the first suspect, and this member itself accuses the second.
        for by in ["n015", "n016", "n017", "n018"] {
            gossip.merge_update(now, &update(&names[0], State::Suspect, by, 1), EvidenceSource::Gossip);
        }
        gossip.merge_update(now, &update(&names[1], State::Suspect, "n000", 2), EvidenceSource::Gossip);
        let expected: Vec<_> = names[2..].iter().map(|id| gossip.members.find(id).unwrap()).collect();
        let probed: Vec<_> = std::iter::from_fn(|| gossip.next_suspect_to_probe()).collect();
        assert_eq!(probed, expected);
        gossip.members.live().to_vec().into_iter().for_each(|slot| gossip.queue_probe(slot));
        assert_eq!(gossip.suspects_to_probe.len(), 16, "bounded");
    });
}

/// Runs a probe period with one member in turn and one member that others suspect. `is_answered(false)` tells whether
/// the member in turn answers, and `is_answered(true)` whether the suspect answers. Returns the numbers of failed
/// probes and of new suspicions.
fn period_with_two_probes(is_answered: impl Fn(bool) -> bool) -> (u64, u64) {
    let mut twenty = Cluster::joined(20, &Make::default(), 12);
    twenty.with(0, |gossip, now| {
        gossip.probes.clear();
        gossip.suspects_to_probe.clear();
        gossip.merge_update(now, &update("n007", State::Suspect, "n019", 7), EvidenceSource::Gossip);
        let suspect = gossip.members.find("n007").unwrap();
        // The suspect itself may be the next in turn: repeat until another member is.
        for _ in 0..20 {
            if gossip.probes.len() == 2 {
                break;
            }
            gossip.probes.clear();
            gossip.suspects_to_probe.clear();
            gossip.queue_probe(suspect);
            gossip.on_probe_period(now);
        }
        assert_eq!(gossip.probes.len(), 2);
        assert!(gossip.probes[1].slot() == suspect && gossip.probes[0].slot() != suspect);
        let is_waiting = |gossip: &Gossip| gossip.timers.deadline(&Timer::ProbeTimeout).is_some();
        let seqs: Vec<u32> = gossip.probes.iter().map(Probe::seq).collect();
        for (seq, beside) in seqs.into_iter().zip([false, true]).filter(|(_, beside)| is_answered(*beside)) {
            assert!(is_waiting(gossip), "{beside}: the timer runs until both have answered");
            gossip.on_ack(Some(&name(1)), seq);
        }
        assert_eq!(is_waiting(gossip), !(is_answered(false) && is_answered(true)));
        let before = (gossip.stats().probes_failed, gossip.stats().suspicions);
        gossip.on_probe_timeout(now);
        gossip.on_probe_period(now);
        let after = (gossip.stats().probes_failed, gossip.stats().suspicions);
        (after.0 - before.0, after.1 - before.1)
    })
}

#[test]
fn two_probes_of_a_period_have_independent_results() {
    assert_eq!(period_with_two_probes(|_| true), (0, 0));
    let accusers = period_with_two_probes(|beside| !beside);
    assert_eq!(accusers, (1, 0), "a failed probe of the suspect adds an accuser");
    assert_eq!(period_with_two_probes(|beside| beside), (1, 1), "a failed probe in turn begins a suspicion");
    assert_eq!(period_with_two_probes(|_| false), (2, 1));
}

#[test]
fn two_members_are_probed_per_period_while_many_are_suspect() {
    for (members, suspects, probes) in [(300, 9, 1), (300, 10, 2), (300, 290, 2), (100, 7, 1), (100, 8, 2)] {
        crowd(members, suspects).with(0, |gossip, now| {
            gossip.probes.clear();
            gossip.suspects_to_probe.clear();
            gossip.on_probe_period(now);
            assert_eq!(gossip.probes.len(), probes, "{suspects} of {members}");
        });
    }
    // The suspect must be probed in addition to the members in turn, and no member may be probed twice.
    crowd(300, 20).with(0, |gossip, now| {
        let suspect = gossip.members.find("n250").unwrap();
        gossip.merge_update(now, &update("n250", State::Suspect, "n251", 250), EvidenceSource::Gossip);
        let mut three = 0;
        for _ in 0..300 {
            gossip.probes.clear();
            gossip.suspects_to_probe = [suspect].into();
            gossip.on_probe_period(now);
            let probed: BTreeSet<Slot> = gossip.probes.iter().map(Probe::slot).collect();
            assert!(probed.len() == gossip.probes.len() && probed.contains(&suspect));
            three += usize::from(probed.len() == 3);
        }
        assert!((290..300).contains(&three), "{three}: fewer only when the suspect itself is in turn");
    });
}

#[test]
fn suspects_are_chosen_as_gossip_peers_only_if_others_are_too_few() {
    let mut ten = Cluster::joined(10, &Make::default(), 13);
    ten.with(0, |gossip, now| {
        for host in 1..=6 {
            gossip.merge_update(
                now,
                &update(&name(host), State::Suspect, "n009", host),
                EvidenceSource::Gossip,
            );
        }
        let slot = |gossip: &Gossip, host: usize| gossip.members.find(&name(host)).unwrap();
        let target = slot(gossip, 9);
        let sound = [slot(gossip, 7), slot(gossip, 8)];
        let (mut found, mut suspect_draws) = (0, 0);
        for _ in 0..100 {
            let one = gossip.members.sample_unsuspected_first(1, Some(target), &mut gossip.rng);
            found += usize::from(one.iter().all(|slot| sound.contains(slot)));
            let three = gossip.members.sample_unsuspected_first(3, Some(target), &mut gossip.rng);
            assert!(three.len() > 1 && !three.contains(&target));
            suspect_draws += three.iter().filter(|slot| !sound.contains(slot)).count();
            assert!(three.iter().is_sorted_by_key(|slot| !sound.contains(slot)), "suspects come last");
        }
        assert!(found > 70, "{found}: chance alone would give 25");
        assert!(suspect_draws >= 100, "{suspect_draws}: suspects fill the remaining places");
    });
}

#[test]
fn suspects_with_enough_accusers_are_skipped_by_round_robin_probes() {
    let mut twenty = Cluster::joined(20, &Make::default(), 10);
    twenty.with(0, |gossip, now| {
        for (id, host, accusers) in [("n001", 1, 4), ("n002", 2, 5)] {
            for by in (10..10 + accusers).map(name) {
                gossip.merge_update(now, &update(id, State::Suspect, &by, host), EvidenceSource::Gossip);
            }
        }
        let slot = |gossip: &Gossip, id: &str| gossip.members.find(id).unwrap();
        // Enough turns for at least two rounds.
        let turns: Vec<_> = (0..40).map(|_| gossip.next_in_turn().unwrap()).collect();
        assert!(turns.contains(&slot(gossip, "n001")) && turns.contains(&slot(gossip, "n003")));
        assert!(!turns.contains(&slot(gossip, "n002")), "five accusers are enough");
    });
    let mut three = Cluster::joined(3, &Make::default(), 10);
    three.with(0, |gossip, now| {
        gossip.merge_update(now, &update("n001", State::Suspect, "n002", 1), EvidenceSource::Gossip);
        let slot = gossip.members.find("n001").unwrap();
        assert!((0..4).any(|_| gossip.next_in_turn() == Some(slot)));
    });
}

#[test]
fn member_with_low_health_needs_confirmation_to_declare_another_dead() {
    let mut ten = Cluster::joined(10, &Make::default(), 9);
    ten.with(0, |gossip, now| {
        for by in ["n001", "n002", "n003", "n004", "n005"] {
            gossip.merge_update(now, &update("n009", State::Suspect, by, 9), EvidenceSource::Gossip);
        }
        let slot = gossip.members.find("n009").unwrap();
        let state = |gossip: &Gossip| gossip.member("n009").unwrap().state;
        let verdict = update("n009", State::Dead, "n001", 9);
        // The verdict must not take effect before this member's own suspicion has run out.
        gossip.merge_update(now, &verdict, EvidenceSource::Exchange { spread: true });
        assert!(gossip.timers.deadline(&Timer::Suspicion(slot)) > Some(now));

        let (expires, hellos) = (now + S(2), gossip.stats().hellos);
        gossip.health = 3;
        // Without recent contact a verdict by another member does not count: this member may have missed the
        // refutation.
        gossip.last_contact = now;
        gossip.on_suspicion_expired(expires, slot);
        assert_eq!((gossip.stats().expiries_gated, gossip.stats().hellos), (1, hellos + 1));
        gossip.last_contact = expires;
        gossip.on_suspicion_expired(expires, slot);
        assert_eq!(
            (state(gossip), gossip.stats().warnings),
            (State::Suspect, 1),
            "the suspect gets one more chance to refute"
        );
        gossip.on_suspicion_expired(expires + MS(500), slot);
        assert_eq!((state(gossip), gossip.stats().expiries), (State::Dead, 1));
    });
    // Without a verdict by another member, the suspicion waits and others are asked once per period. It ends
    // when a verdict arrives.
    ten.with(1, |gossip, now| {
        for by in ["n002", "n003", "n004", "n005", "n006"] {
            gossip.merge_update(now, &update("n009", State::Suspect, by, 9), EvidenceSource::Gossip);
        }
        let slot = gossip.members.find("n009").unwrap();
        let (expires, hellos) = (now + S(2), gossip.stats().hellos);
        gossip.health = 3;
        gossip.last_contact = expires;
        for _ in 0..3 {
            gossip.on_suspicion_expired(expires, slot);
        }
        assert_eq!((gossip.stats().expiries_gated, gossip.stats().hellos), (3, hellos + 1));
        assert!(gossip.timers.deadline(&Timer::Suspicion(slot)) > Some(expires));
        let verdict = update("n009", State::Dead, "n002", 9);
        gossip.merge_update(expires, &verdict, EvidenceSource::Exchange { spread: true });
        assert_eq!(gossip.timers.deadline(&Timer::Suspicion(slot)), Some(expires));
    });
}

/// A member that knows `members` members, itself included. Each of the first `suspects` other members is suspected by
/// five accusers.
fn crowd(members: usize, suspects: usize) -> Cluster {
    let mut crowd = Cluster::empty(1);
    crowd.add(&name(0), 1, 0, &Make::default());
    crowd.with(0, |gossip, now| {
        for host in 1..members {
            gossip.merge_update(now, &update(&name(host), State::Alive, "", host), EvidenceSource::Gossip);
        }
        for host in 1..=suspects {
            for by in (members - 5..members).map(name) {
                gossip.merge_update(
                    now,
                    &update(&name(host), State::Suspect, &by, host),
                    EvidenceSource::Gossip,
                );
            }
        }
    });
    crowd
}

/// Whether the member from [`crowd`] declares the first suspect dead at `after`. The member has just had contact with
/// others, so only the large number of suspects can still delay the verdict.
fn passes_verdict(crowd: &mut Cluster, after: Duration) -> bool {
    crowd.with(0, |gossip, now| {
        let slot = gossip.members.find("n001").unwrap();
        let now = now + after;
        gossip.last_contact = now;
        let hellos = gossip.stats().hellos;
        // The first call warns the suspect, the second passes the verdict.
        gossip.on_suspicion_expired(now, slot);
        gossip.on_suspicion_expired(now, slot);
        gossip.check_invariants();
        let passed = gossip.member("n001").unwrap().state == State::Dead;
        assert_eq!(gossip.stats().expiries_held, if passed { 0 } else { 2 });
        assert_eq!((gossip.stats().expiries_gated, gossip.stats().hellos), (0, hellos), "no member is asked");
        passed
    })
}

#[test]
fn suspicion_lasts_the_longest_timeout_if_half_of_the_members_are_suspect() {
    // Among 300 members, a suspicion lasts 2.5 s with five accusers, 5 s with three and 59.5 s with one.
    for (after, passed) in [(S(3), false), (S(10), false), (S(59), false), (S(60), true)] {
        assert_eq!(passes_verdict(&mut crowd(300, 150), after), passed, "{after:?}");
    }
}

#[test]
fn suspicion_is_extended_briefly_if_a_third_of_the_members_are_suspect() {
    // When the first verdicts are due, about 72 of 300 are suspect. If no verdict is passed, the whole zone of 100
    // members becomes suspect.
    assert!(passes_verdict(&mut crowd(300, 72), S(3)), "at once");
    for (after, passed) in [(S(3), false), (S(7), false), (S(8), true)] {
        assert_eq!(passes_verdict(&mut crowd(300, 100), after), passed, "{after:?}");
    }
}

#[test]
fn fewer_than_64_suspects_are_declared_dead_without_extra_delay() {
    for (members, suspects) in [(8, 2), (64, 58), (127, 63)] {
        assert!(passes_verdict(&mut crowd(members, suspects), S(3)), "{suspects} of {members}");
    }
    assert!(!passes_verdict(&mut crowd(128, 64), S(3)));
}

#[test]
fn refuted_suspicions_no_longer_delay_declaring_a_member_dead() {
    let mut half = crowd(300, 150);
    half.with(0, |gossip, now| {
        gossip.merge_update(
            now,
            &update("n001", State::Dead, "n299", 1),
            EvidenceSource::Exchange { spread: true },
        );
    });
    assert!(!passes_verdict(&mut half, S(10)), "a verdict by anti-entropy is only a suspicion");
    let mut refuted = crowd(300, 150);
    refuted.with(0, |gossip, now| {
        for host in 2..=60 {
            let id = name(host);
            let alive = Update { incarnation: 1, ..update(&id, State::Alive, "", host) };
            gossip.merge_update(now, &alive, EvidenceSource::Gossip);
        }
    });
    assert!(passes_verdict(&mut refuted, S(10)), "91 suspects are left");
    half.with(0, |gossip, now| {
        gossip.merge_update(now, &update("n001", State::Dead, "n299", 1), EvidenceSource::Gossip);
        assert_eq!(gossip.member("n001").unwrap().state, State::Dead, "a verdict by gossip is adopted");
    });
}

/// Returns how many suspects are warned again in the probe period at `after`. Before that, `suspects` of 300 members
/// were suspect, and all but `left` of them have refuted.
fn warnings_sent(suspects: usize, left: usize, after: Duration) -> u64 {
    let mut crowd = crowd(300, suspects);
    crowd.with(0, |gossip, now| {
        gossip.on_probe_period(now);
        for host in left + 1..=suspects {
            let id = name(host);
            let alive = Update { incarnation: 1, ..update(&id, State::Alive, "", host) };
            gossip.merge_update(now, &alive, EvidenceSource::Gossip);
        }
        // Without probes in flight, no probe can fail and begin another suspicion.
        gossip.probes.clear();
        let before = gossip.stats().warnings;
        gossip.on_probe_period(now + after);
        gossip.stats().warnings - before
    })
}

#[test]
fn remaining_suspects_are_notified_again_after_a_network_split_heals() {
    assert_eq!(warnings_sent(150, 3, S(1)), 3, "all three, although others suspect them too");
    assert_eq!(warnings_sent(150, 70, S(1)), 16, "at most 16 per period");
    assert_eq!(warnings_sent(150, 76, S(1)), 0, "not while a quarter of the members is still suspect");
    assert_eq!(warnings_sent(111, 3, S(1)), 0, "37 % suspects are no split");
    assert_eq!(warnings_sent(112, 3, S(1)), 3);
    for (after, warnings) in [(MS(9_999), 3), (S(10), 0)] {
        assert_eq!(warnings_sent(150, 3, after), warnings, "{after:?}: for one anti-entropy interval");
    }
}

#[test]
fn final_grace_period_of_a_warned_suspect_is_not_shortened_by_new_accusers() {
    let mut crowd = crowd(300, 0);
    crowd.with(0, |gossip, now| {
        let accuse = |gossip: &mut Gossip, by: usize, now: Duration| {
            gossip.merge_update(now, &update("n001", State::Suspect, &name(by), 1), EvidenceSource::Gossip);
        };
        (2..=4).for_each(|by| accuse(gossip, by, now));
        let slot = gossip.members.find("n001").unwrap();
        let expires = gossip.timers.deadline(&Timer::Suspicion(slot)).unwrap();
        gossip.last_contact = expires;
        gossip.on_suspicion_expired(expires, slot);
        assert_eq!(gossip.stats().warnings, 1, "the suspect is told");
        accuse(gossip, 5, expires + MS(1));
        assert_eq!(gossip.timers.deadline(&Timer::Suspicion(slot)), Some(expires + MS(500)));
    });
}

#[test]
fn suspect_is_notified_again_before_a_delayed_death_declaration() {
    let mut crowd = crowd(300, 20);
    crowd.with(0, |gossip, now| {
        let slot = gossip.members.find("n001").unwrap();
        let look = |gossip: &mut Gossip, after: Duration, health: u32| {
            (gossip.last_contact, gossip.health) = (now + after, health);
            gossip.on_suspicion_expired(now + after, slot);
            (gossip.member("n001").unwrap().state, gossip.stats().warnings)
        };
        assert_eq!(look(gossip, S(4), 0), (State::Suspect, 1));
        assert_eq!(look(gossip, MS(4_500), 1), (State::Suspect, 1), "the verdict is delayed");
        let seen = look(gossip, MS(5_500), 0);
        assert_eq!(seen, (State::Suspect, 2), "after a delay the suspect is told again");
        assert_eq!(look(gossip, S(6), 0), (State::Dead, 2));
    });
}
