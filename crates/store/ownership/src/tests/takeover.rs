//! Takeovers from a primary that is gone or seems to be.

use super::*;

#[test]
fn takeover_keeps_all_acknowledged_writes() {
    let mut world = World::serving(3);
    world.write(1, 1, "a");
    world.crash(1);
    world.run(ms(4_000));
    let primary = if world.role(2) == Role::Primary { 2 } else { 3 };
    assert_eq!(world.role(primary), Role::Primary);
    assert_eq!(world.epoch(primary), Epoch(2));
    world.write(primary, 2, "b");
    assert_eq!(world.data(primary), ["a", "b"]);
    assert_eq!(world.read(primary), Admission::Serve);
    world.start(1);
    world.run(ms(3_000));
    assert_eq!(world.data(1), ["a", "b"], "the former primary follows");
    assert_eq!(world.role(1), Role::Replica);
}

#[test]
fn restarted_primary_resumes_with_the_next_epoch() {
    let mut world = World::serving(3);
    world.write(1, 1, "a");
    world.crash(1);
    world.start(1);
    assert_eq!(world.node(1).led(), 0, "it does not resume its epoch");
    world.run(ms(1_000));
    assert_eq!((world.role(1), world.epoch(1)), (Role::Primary, Epoch(2)));
    assert_eq!(world.write(1, 1, "a").as_ref(), b"2", "the repeat has the first result");
    world.run(ms(100));
    assert_eq!(world.data(2), ["a"]);
}

#[test]
fn paused_primary_refuses_reads_after_its_lease_expired() {
    let mut world = World::serving(3);
    world.write(1, 1, "a");
    world.machine(1).paused = true;
    world.run(ms(5_000));
    assert!(world.role(2) == Role::Primary || world.role(3) == Role::Primary);
    world.machine(1).paused = false;
    assert!(matches!(world.read(1), Admission::Wait(_)), "its leases ran out while it slept");
    world.run(ms(100));
    assert!(matches!(world.read(1), Admission::Misdirected(_)) || world.epoch(1) == Epoch(2));
}

#[test]
fn isolated_primary_never_acknowledges_a_write() {
    let mut world = World::serving(3);
    world.cut.insert(owner(1));
    let token = world.send(1, 1, "a");
    world.run(ms(5_000));
    assert_eq!(world.outcome(1, token), Some(WriteOutcome::Unknown));
    let primary = if world.role(2) == Role::Primary { 2 } else { 3 };
    world.write(primary, 2, "b");
    world.cut.clear();
    world.run(ms(6_000));
    assert_eq!(world.data(1), ["b"]);
}

/// The messages of node 1 arrive, and nothing reaches node 1. So nodes 2 and 3 grant every lease that it requests.
#[test]
fn primary_that_can_only_send_is_replaced_and_cannot_disrupt_its_successor() {
    let mut world = World::serving(3);
    world.write(1, 1, "a");
    world.deaf.insert(owner(1));
    let token = world.send(1, 2, "b");
    world.run(ms(7_000));
    assert_eq!(world.outcome(1, token), Some(WriteOutcome::Unknown));
    let primary = if world.role(2) == Role::Primary { 2 } else { 3 };
    assert_eq!((world.role(primary), world.read(primary)), (Role::Primary, Admission::Serve));
    world.write(primary, 2, "b");
    assert_eq!(world.data(primary), ["a", "b"], "the repeat is recognised");
    // Gossip tells node 1 about the new claim. Its ballots still reach the others.
    let (now, claim) = (world.now, world.node(primary).claim(P).cloned().unwrap());
    world.node(1).handle_claim(now, claim.clone());
    world.run(ms(10_000));
    let round = world.machine(1).disk.round;
    for _ in 0..600 {
        world.run(ms(100));
        assert_eq!((world.epoch(primary), world.read(primary)), (claim.epoch, Admission::Serve));
    }
    assert_eq!(world.machine(1).disk.round, round, "it repeats its ballot");
}

#[test]
fn cluster_resumes_in_the_same_epoch_after_all_nodes_were_suspended() {
    let mut world = World::serving(3);
    world.machines.values_mut().for_each(|machine| machine.paused = true);
    world.run(ms(60_000));
    world.machines.values_mut().for_each(|machine| machine.paused = false);
    world.run(ms(6_000));
    assert_eq!((world.epoch(1), world.read(1)), (Epoch(1), Admission::Serve));
}

#[test]
fn returning_replica_does_not_force_a_new_epoch() {
    let mut world = World::serving(3);
    world.machine(3).paused = true;
    world.run(ms(5_000));
    world.machine(3).paused = false;
    world.run(ms(5_000));
    world.cut.insert(owner(3));
    world.run(ms(15_000));
    assert_eq!(world.role(3), Role::Replica, "it asks before it seals itself");
    world.cut.clear();
    world.run(ms(5_000));
    assert_eq!((1..=3).map(|n| world.epoch(n)).collect::<Vec<_>>(), [Epoch(1); 3]);
    assert_eq!((world.role(1), world.node(3).stats().takeovers), (Role::Primary, 0));
    world.write(1, 1, "a");
    world.run(ms(100));
    assert_eq!(world.data(3), ["a"]);
    world.crash(1);
    world.run(ms(4_000));
    assert_eq!(world.epoch(3), Epoch(2), "it still takes over from a primary that is gone");
}

#[test]
fn takeover_is_not_delayed_by_failed_attempts_during_an_earlier_outage() {
    let mut world = World::serving(3);
    world.cut.extend([owner(2), owner(3)]);
    world.run(ms(60_000));
    world.cut.clear();
    world.run(ms(3_000));
    let primary = (1..=3).find(|n| world.role(*n) == Role::Primary).expect("somebody serves again");
    world.crash(primary);
    world.run(ms(3_000));
    let successor = (1..=3).filter(|n| *n != primary).find(|n| world.role(*n) == Role::Primary);
    let successor = successor.expect("earlier failures do not lengthen its delay");
    assert!(world.machine(successor).events.iter().any(|event| matches!(event, Event::Takeover { .. })));
}

#[test]
fn replica_that_voted_for_a_failed_candidate_follows_again_in_a_new_epoch() {
    let mut world = World::serving(3);
    world.cut.insert(owner(3));
    world.run(ms(4_000));
    // Node 2 becomes a candidate, then falls silent.
    let now = world.now;
    let ballot = Ballot { round: 1, proposer: owner(2) };
    let message = Message::Prepare { partition: P, epoch: Epoch(2), ballot };
    world.node(3).handle_message(now, Envelope { from: owner(2), to: owner(3), message });
    assert_eq!(world.role(3), Role::Sealed);
    world.cut.clear();
    // The primary learns of the seal with its next heartbeat.
    world.run(world.timing.heartbeat_max + ms(100));
    assert_eq!(world.role(3), Role::Replica);
    assert!(world.epoch(1) > Epoch(1));
    let primary = (1..=3).find(|n| world.role(*n) == Role::Primary).unwrap();
    world.write(primary, 1, "a");
    world.run(ms(100));
    assert_eq!(world.data(3), ["a"]);
}

#[test]
fn all_partitions_of_a_dead_node_are_taken_over_concurrently() {
    const COUNT: u32 = 500;
    let mut world = World::new(3);
    let owners: Arc<[Owner]> = [owner(1), owner(2), owner(3)].into();
    let now = world.now;
    for machine in world.machines.values_mut() {
        let node = machine.ownership.as_mut().unwrap();
        for partition in (0..COUNT).map(Partition) {
            let (owners, end) = (owners.clone(), Position::ZERO);
            node.handle_claim(now, Arc::new(Claim { partition, epoch: Epoch(1), owners, end }));
        }
        let batch = node.poll_disk().unwrap();
        assert!(batch.ops.len() >= COUNT as usize, "one batch for all");
        assert!(node.poll_disk().is_none());
        let written = machine.disk.write(batch);
        node.handle_written(now, written);
    }
    world.run(ms(500));
    assert_eq!(world.node(1).led(), COUNT as usize);
    world.crash(1);
    world.run(ms(4_000));
    assert_eq!(world.node(2).led() + world.node(3).led(), COUNT as usize);
}

#[test]
fn late_lease_requests_of_a_failed_primary_do_not_delay_the_takeover() {
    for has_restarted in [false, true] {
        let mut world = World::serving(3);
        let request = world.duplicate(1, |message| matches!(message, Message::LeaseAsk { .. }));
        if has_restarted {
            world.start(1);
        }
        world.run(ms(if has_restarted { 1_000 } else { 10_000 }));
        world.crash(1);
        for _ in 0..5 {
            world.run(ms(1_000));
            [2, 3].into_iter().for_each(|n| world.receive(1, n, request.clone()));
        }
        let is_served = [2, 3].into_iter().any(|n| world.read(n) == Admission::Serve);
        assert!(is_served, "no takeover; has_restarted: {has_restarted}");
    }
}
