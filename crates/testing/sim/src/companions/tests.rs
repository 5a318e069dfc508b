//! Schedules that few random seeds reach.

use ringway_control::Announcement;

use super::group::Machine;
use super::*;

const MINUTE: Duration = Duration::from_secs(60);

/// Plays a schedule in a complete group, and then mends the network. With an odd seed, servers have `--evict-after`.
fn play(seed: u64, schedule: impl Fn(&mut Group)) {
    let mut group = Group::new(seed, Trace::default());
    (0..MEMBERS).for_each(|member| group.start(member));
    group.run(MINUTE);
    schedule(&mut group);
    group.split(0);
    (0..MEMBERS).for_each(|member| group.start(member));
    group.run(CONVERGENCE_MAX);
    assert_eq!(group.finish().violation.map(|violation| violation.what), None, "seed {seed}");
}

#[test]
fn smaller_side_of_a_split_evicts_no_server() {
    play(1, |group| {
        group.split(0b1100);
        group.run(10 * MINUTE);
    });
}

/// Its probes become slower, so it may still count a majority when an absence ends.
#[test]
fn companion_whose_probes_fail_evicts_no_server() {
    for (seed, side) in (1..20).step_by(2).flat_map(|seed| [(seed, 0b01), (seed, 0b11)]) {
        play(seed, |group| {
            group.crash(2);
            group.split(side);
            group.run(MINUTE);
        });
    }
}

#[test]
fn sides_that_have_evicted_each_other_become_one_group_again() {
    play(0, |group| {
        // Each side has one seed.
        let side = 0b1101;
        group.split(side | 1 << COMPANIONS);
        group.run(MINUTE);
        for companion in 0..COMPANIONS {
            order(group, COMPANIONS + (side >> companion & 1), companion, OrderPhase::Evicted);
        }
        group.run(MINUTE);
        // New processes know no dead members that gossip would try again.
        (0..MEMBERS).for_each(|member| group.crash(member));
        (0..MEMBERS).for_each(|member| group.start(member));
        group.run(5 * MINUTE);
    });
}

#[test]
fn late_records_and_orders_of_a_replaced_machine_do_not_affect_its_replacement() {
    play(0, |group| {
        // Only m3 sees how m2 restarts.
        group.split(0b1100);
        for _ in 0..3 {
            group.stop(2);
            group.start(2);
            group.run(MINUTE);
        }
        leave(group, 2);
        group.split(0b1000);
        group.replace_machine(2);
        group.start(2);
        group.run(MINUTE);
        group.crash(2);
        group.split(0);
        group.run(2 * MINUTE);
        let server = &group.servers_at(COMPANIONS)[2];
        assert_eq!((server.record.server.name_turn, server.phase()), (2, OrderPhase::Active));
    });
}

#[test]
fn replacement_that_keeps_failing_out_of_reach_brings_no_former_setting_back() {
    for failures in [1, 4, 40] {
        play(0, |group| {
            let former = group.servers_at(COMPANIONS)[2].record.server.clone();
            let address = ([10, 0, 2, 0], 80).into();
            let server = Some(Announcement { name_turn: 2, address, ..former.clone() });
            let mut other = Machine { server, fails_check: true, ..Machine::default() };
            group.stop(2);
            // Only the seed m1 hears the claims of the replacement.
            group.split(0b110);
            group.swap_machine(2, &mut other);
            for _ in 0..failures {
                group.start(2);
                group.run(MINUTE / 6);
                group.stop(2);
            }
            let claim = &group.servers_at(1)[2].record;
            assert_eq!((claim.server.address, claim.address_turn), (address, 1));
            let changed = Announcement { zone: "new".parse().ok(), ..former };
            other.server = Some(changed.clone());
            group.swap_machine(2, &mut other);
            group.split(0b10);
            group.start(2);
            group.run(MINUTE);
            group.crash(2);
            group.split(0);
            group.run(3 * MINUTE);
            assert_eq!(group.servers_at(COMPANIONS)[2].record.server, changed, "{failures} failures");
        });
    }
}

/// Kills m2, splits the network, and starts m2 with these options.
fn restart(group: &mut Group, server: &Announcement, fails_check: bool, side: usize) {
    let mut machine = Machine::default();
    group.crash(2);
    group.swap_machine(2, &mut machine);
    group.swap_machine(2, &mut Machine { server: Some(server.clone()), fails_check, ..machine });
    group.split(side);
    group.start(2);
    group.run(2 * MINUTE);
}

#[test]
fn older_directory_does_not_bring_former_options_back_while_a_server_starts() {
    play(0, |group| {
        let changed =
            Announcement { zone: "new".parse().ok(), ..group.servers_at(0)[2].record.server.clone() };
        group.crash(0);
        restart(group, &changed, false, 0);
        (0..MEMBERS).for_each(|member| group.crash(member));
        group.start(0);
        restart(group, &changed, true, 0);
        assert_eq!(group.servers_at(0)[2].record.server, changed);
        restart(group, &changed, false, 0);
    });
}

#[test]
fn start_spreads_neither_the_weight_nor_the_address_of_an_unheard_start() {
    play(0, |group| {
        let known = group.servers_at(COMPANIONS)[2].record.server.clone();
        let (address, weight) =
            (([10, 0, 2, 0], 80).into(), ringway_topology::Weight::new(5).expect("a weight"));
        restart(group, &Announcement { address, weight, ..known.clone() }, false, 0b100);
        restart(group, &known, true, 0);
        assert_eq!(group.servers_at(COMPANIONS)[2].record.server, known);
        restart(group, &known, false, 0);
    });
}

#[test]
fn replacement_that_only_claims_makes_no_majority() {
    play(1, |group| {
        let server =
            Some(Announcement { name_turn: 2, ..group.servers_at(COMPANIONS)[3].record.server.clone() });
        let mut other = Machine { server, fails_check: true, ..Machine::default() };
        group.crash(3);
        group.swap_machine(3, &mut other);
        group.split(0b1111);
        group.start(3);
        group.run(5 * MINUTE);
        assert!(group.servers_at(0).iter().all(|server| server.is_listed()));
        group.crash(3);
        group.swap_machine(3, &mut other);
    });
}

#[test]
fn running_server_takes_its_address_back_from_one_that_is_gone() {
    play(0, |group| {
        group.exchange_addresses([4, 2]);
        group.run(MINUTE);
        // m2 returns to its address, and has not heard that m4 was there.
        group.split(0b100);
        group.exchange_addresses([2, 4]);
        group.run(MINUTE);
        group.split(0);
        group.run(3 * MINUTE);
        assert_eq!(group.servers_at(COMPANIONS)[4].displaced_by, Some(group::name(2)));
    });
}

#[test]
fn displaced_server_stays_stopped_when_the_other_one_moves_on() {
    play(0, |group| {
        for _ in 0..2 {
            group.exchange_addresses([2, 4]);
            group.run(MINUTE);
            assert!(group.servers_at(COMPANIONS)[4].backend().stop_reason().is_some());
        }
    });
}

#[test]
fn restart_after_a_leave_revives_no_order_that_has_ended() {
    for phase in [OrderPhase::Leaving, OrderPhase::Evicted] {
        play(0, |group| {
            order(group, COMPANIONS, 2, phase);
            group.run(MINUTE);
            group.split(0b100 | 1 << COMPANIONS);
            order(group, COMPANIONS, 2, OrderPhase::Active);
            group.run(MINUTE);
            leave(group, 2);
            group.crash(COMPANIONS);
            group.split(0);
            group.start(2);
            group.run(2 * MINUTE);
            assert_eq!(group.servers_at(COMPANIONS + 1)[2].phase(), OrderPhase::Active);
        });
    }
}

#[test]
fn weight_neither_ends_an_automatic_order_nor_makes_it_last() {
    let absences: [fn(&mut Group, usize); 2] = [leave, Group::crash];
    for (absence, phase) in absences.into_iter().zip([OrderPhase::Leaving, OrderPhase::Evicted]) {
        play(u64::from(phase == OrderPhase::Evicted), |group| {
            absence(group, 2);
            for weight in [3, 3, 1] {
                group.run(2 * MINUTE);
                order_weight(group, COMPANIONS, 2, weight);
            }
            group.run(MINUTE);
            assert_eq!(group.servers_at(COMPANIONS)[2].phase(), phase);
            group.start(2);
            group.run(MINUTE);
            assert_eq!(group.servers_at(COMPANIONS)[2].phase(), OrderPhase::Active);
        });
    }
}

#[test]
fn leave_of_the_last_active_server_lasts_until_its_return_and_ends_no_drain() {
    let pool = [1, 3, 5];
    for last in pool {
        play(0, |group| {
            let active = |group: &mut Group| {
                group.run(MINUTE);
                pool.map(|at| group.servers_at(COMPANIONS)[at].phase() == OrderPhase::Active)
            };
            for other in pool.into_iter().filter(|at| *at != last) {
                order(group, COMPANIONS, other, OrderPhase::Leaving);
            }
            group.run(MINUTE);
            leave(group, last);
            assert_eq!(active(group), [false; 3]);
            group.start(last);
            assert_eq!(active(group), pool.map(|at| at == last));
        });
    }
}

#[test]
fn servers_that_return_after_all_have_left_are_found_without_a_seed() {
    for first in 2..COMPANIONS {
        play(0, |group| {
            (0..COMPANIONS).for_each(|at| leave(group, at));
            group.run(MINUTE);
            for at in (first..COMPANIONS).chain(2..first) {
                group.start(at);
                group.run(MINUTE);
                assert_eq!(
                    group.servers_at(COMPANIONS)[at].phase(),
                    OrderPhase::Active,
                    "{at} after {first}"
                );
            }
        });
    }
}

#[test]
fn store_that_stays_ends_its_own_leave_and_no_drain() {
    for is_drained in [false, true] {
        play(0, |group| {
            if is_drained {
                order(group, COMPANIONS, 1, OrderPhase::Leaving);
            }
            group.audit.has_left[1] = true;
            for command in [CompanionCommand::Leave, CompanionCommand::Stay] {
                group.command(1, "hand-over", Command::Companion(command));
                group.run(MINUTE);
            }
            assert_eq!(group.servers_at(COMPANIONS)[1].phase() == OrderPhase::Active, !is_drained);
        });
    }
}

#[test]
fn eviction_of_vanished_servers_spares_running_ones_and_those_without_evict_after() {
    play(1, |group| {
        (1..5).for_each(|at| group.crash(at));
        group.run(3 * MINUTE);
        assert!(group.servers_at(0).iter().all(|server| server.is_listed()));
        let command = CompanionCommand::EvictVanished((0..COMPANIONS).map(name).collect());
        group.command(COMPANIONS, "evict --vanished", Command::Companion(command));
        let listed: Vec<_> = group.servers_at(COMPANIONS).iter().map(|server| server.is_listed()).collect();
        assert_eq!(listed, [true, true, false, false, false, true, true]);
        // The rest is a quorum for the next loss.
        group.start(1);
        group.crash(6);
        group.run(3 * MINUTE);
        assert!(!group.servers_at(COMPANIONS)[6].is_listed());
    });
}
