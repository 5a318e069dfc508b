//! Recoveries of many partitions at once, and replies that are late.

use super::*;
use crate::replication::HEARTBEAT_NEIGHBOURS;

const MANY: u32 = 2_000;

impl World {
    /// A cluster that serves [`MANY`] partitions.
    fn with_many_partitions(nodes: u128, owners_of: impl Fn(u32) -> [u128; 3]) -> Self {
        let mut world = Self::new(nodes);
        let now = world.now;
        for partition in (0..MANY).map(Partition) {
            let owners = owners_of(partition.0).map(owner).into();
            let claim = Arc::new(Claim { partition, epoch: Epoch(1), owners, end: Position::ZERO });
            (1..=nodes).for_each(|n| world.node(n).handle_claim(now, claim.clone()));
        }
        world.run(ms(500));
        world
    }

    /// Runs for a while. Each message takes the time that `delay_of` returns, in addition.
    fn run_with_delays(&mut self, time: Duration, delay_of: impl Fn(&Envelope) -> Duration) {
        let end = self.now + time;
        while self.now < end {
            self.run(HOP);
            // Half a hop tells a delayed message from a new one.
            for (at, envelope) in self.wire.iter_mut().filter(|(at, _)| *at == self.now + HOP) {
                *at += delay_of(envelope) + HOP / 2;
            }
        }
    }
}

#[test]
fn elections_are_bounded_and_a_requested_partition_comes_first() {
    let mut world = World::with_many_partitions(3, |_| [1, 2, 3]);
    world.start(1);
    world.run_with_delays(ms(150), |_| ms(50));
    let node = world.node(1);
    assert_eq!(node.elections_running(), ELECTIONS_MAX / 2);
    assert_eq!(node.elections_waiting(), MANY as usize - ELECTIONS_MAX / 2);

    let now = world.now;
    let requested = (0..MANY).step_by(100).map(Partition);
    requested.clone().for_each(|partition| world.node(1).handle_waiting_request(now, partition));
    world.run_with_delays(ms(400), |_| ms(50));
    for partition in requested {
        assert_eq!(world.node(1).partition(partition).unwrap().role, Role::Primary, "{partition}");
    }
    assert!(world.node(1).elections_waiting() > MANY as usize / 2);

    let now = world.now;
    (0..MANY).for_each(|partition| world.node(1).handle_waiting_request(now, Partition(partition)));
    assert_eq!(world.node(1).elections_running(), ELECTIONS_MAX);
    world.run(ms(1_000));
    assert_eq!(world.node(1).led(), MANY as usize);
    assert_eq!(world.node(1).stats().takeovers, u64::from(MANY));
}

#[test]
fn partitions_without_a_quorum_do_not_hold_up_the_other_elections() {
    let owners_of = |partition| if partition % 2 == 0 { [1, 2, 3] } else { [1, 2, 4] };
    let mut world = World::with_many_partitions(4, owners_of);
    // Node 3 only votes.
    let now = world.now;
    world.node(3).handle_wishes(now, Arc::new(Wishes { stopping: true, ..Wishes::default() }));
    world.crash(1);
    world.crash(4);
    world.run(ms(6_000));
    assert_eq!(world.node(2).led(), MANY as usize / 2);
}

#[test]
fn late_messages_of_a_live_candidate_start_no_rival() {
    for delay in [1_200, 1_800, 2_500, 3_500].map(ms) {
        // Each node leads a partition, so that all of them exchange leases.
        let owners_of = |partition| *[[2, 3, 1], [3, 1, 2]].get(partition as usize).unwrap_or(&[1, 2, 3]);
        let mut world = World::with_many_partitions(3, owners_of);
        world.start(1);
        world.run_with_delays(ms(300), |_| ms(30));
        world.run_with_delays(ms(8_000), |envelope| {
            if envelope.from == owner(1) && !envelope.message.is_lease() { delay } else { Duration::ZERO }
        });
        let rivals = world.node(2).stats().takeovers + world.node(3).stats().takeovers;
        assert_eq!(rivals, 0, "messages wait for {delay:?}");
    }
}

#[test]
fn late_grants_end_no_term_but_count_as_flapping() {
    let mut world = World::serving(3);
    for delay in (1..=25).map(|step| ms(400) * step) {
        world.run_with_delays(
            ms(1_000),
            |envelope| if envelope.to == owner(1) { delay } else { Duration::ZERO },
        );
    }
    let ballot = Ballot { round: 9, proposer: owner(2) };
    world.receive(2, 1, Message::Prepare { partition: P, epoch: Epoch(2), ballot });
    assert_eq!((world.role(1), world.epoch(1)), (Role::Primary, Epoch(1)));
    assert!(matches!(world.read(1), Admission::Wait(_)), "a late grant is no lease");
    assert!(world.node(1).lead_losses() >= 2);
    world.run(ms(600));
    assert_eq!(world.read(1), Admission::Serve);
}

#[test]
fn lease_requests_overtake_other_timers() {
    let mut world = World::with_many_partitions(3, |_| [1, 2, 3]);
    let now = world.now;
    let node = world.node(1);
    for number in 0..MANY {
        let payload = Arc::from(*b"a");
        let request = WriteRequest { partition: Partition(number), epoch: Epoch(1), request: None, payload };
        node.write(now, request, Token(number.into()));
    }
    node.handle_timeout(now + ms(600));
    assert!(node.poll_transmit().unwrap().message.is_lease());
}

#[test]
fn heartbeats_of_idle_partitions_are_spread_and_wait_for_a_backlog() {
    let mut world = World::with_many_partitions(3, |_| [1, 2, 3]);
    let mut heartbeats = Vec::new();
    for _ in 0..5_000 {
        world.run(HOP);
        let is_append = |(_, envelope): &&(_, Envelope)| matches!(envelope.message, Message::Append { .. });
        heartbeats.push(world.wire.iter().filter(is_append).count() as u32);
    }
    assert_eq!(heartbeats.iter().sum::<u32>(), 2 * MANY);
    assert!(heartbeats.chunks(100).all(|period| period.iter().sum::<u32>() <= 2 * HEARTBEAT_NEIGHBOURS));

    let later = world.now + ms(1_000);
    let node = world.node(1);
    node.handle_timeout_in_backlog(later);
    assert!(std::iter::from_fn(|| node.poll_transmit()).all(|envelope| envelope.message.is_lease()));
}

#[test]
fn impaired_node_leaves_a_slow_recovery_to_a_healthy_owner() {
    let mut world = World::with_many_partitions(3, |_| [1, 2, 3]);
    let now = world.now;
    world.node(3).handle_disk_sick(now, true);
    world.crash(1);
    world.run_with_delays(ms(10_000), |_| ms(100));
    assert_eq!(world.node(2).led(), MANY as usize);
    assert_eq!(world.node(3).stats().takeovers, 0);
}

#[test]
fn handovers_wait_for_a_slow_new_primary() {
    let mut world = World::with_many_partitions(3, |_| [1, 2, 3]);
    let target: Arc<[Owner]> = [3, 1, 2].map(owner).into();
    let owners = (0..MANY).map(|partition| (Partition(partition), target.clone())).collect();
    let eligible = target.iter().cloned().collect();
    world.desired = Arc::new(Wishes { owners, eligible, ..Wishes::default() });
    world.send_desired();
    world.machine(3).disk_stands_still = true;
    world.run(ms(1_500));
    assert_eq!(world.node(1).led(), MANY as usize - Timing::default().fences_max);
    world.machine(3).disk_stands_still = false;
    world.run(ms(1_000));
    assert_eq!(world.node(3).led(), MANY as usize);
}

#[test]
fn no_partition_moves_to_a_silent_owner_until_it_replies() {
    let faults: [fn(&mut World) -> bool; 2] = [|it| it.deaf.insert(owner(3)), |it| it.cut.insert(owner(3))];
    for fault in faults {
        let mut world = World::serving(3);
        fault(&mut world);
        world.run(ms(4_000));
        world.set_desired(&[3, 1, 2]);
        world.run(ms(10_000));
        assert_eq!(world.node(1).stats().moves_begun, 0);
        world.deaf.clear();
        world.cut.clear();
        world.run(ms(2_000));
        assert_eq!(world.role(3), Role::Primary);
    }
}

#[test]
fn node_without_a_quorum_repeats_few_elections_and_resumes_at_full_speed() {
    let mut world = World::with_many_partitions(3, |_| [1, 2, 3]);
    world.deaf.insert(owner(3));
    world.run(ms(8_000));
    let before = world.node(2).stats().promises_busy;
    world.run(ms(2_000));
    let repeats = world.node(2).stats().promises_busy - before;
    assert!((1..200).contains(&repeats), "{repeats} repeats");

    // Node 2 only votes.
    let now = world.now;
    world.node(2).handle_wishes(now, Arc::new(Wishes { stopping: true, ..Wishes::default() }));
    world.crash(1);
    world.deaf.clear();
    world.run_with_delays(ms(5_000), |_| ms(10));
    assert_eq!(world.node(3).led(), MANY as usize);
}

#[test]
fn deaf_candidate_seals_no_owner_while_the_primary_stalls() {
    let owners_of = |partition| if partition == 0 { [2, 1, 3] } else { [1, 2, 3] };
    let mut world = World::with_many_partitions(3, owners_of);
    world.deaf.insert(owner(3));
    world.run(ms(5_000));
    world.machine(1).paused = true;
    world.run(ms(3_000));
    assert_eq!(world.node(2).partitions().filter(|status| status.role == Role::Sealed).count(), 0);
}

/// An owner that has accepted a move is sealed. Its reply to a heartbeat, or its next grant, can overtake its vote.
#[test]
fn late_votes_for_a_handover_start_no_election() {
    for start in (0..40).map(|step| ms(5_000) + ms(130) * step) {
        let mut world = World::serving(3);
        world.run(start);
        world.set_desired(&[3, 1, 2]);
        world.run_with_delays(ms(1_900), |envelope| match envelope.message {
            Message::Accepted { .. } => ms(1_500),
            _ => Duration::ZERO,
        });
        assert_eq!(world.role(3), Role::Primary, "after {start:?}");
        assert_eq!(world.node(1).stats().takeovers, 0, "after {start:?}");
        assert_eq!(world.node(1).lead_losses(), 0, "after {start:?}");
    }
}

#[test]
fn committed_entry_is_not_repeated_while_it_waits_in_the_backlog_of_an_owner() {
    for backlog in [1_500, 2_500, 4_000].map(ms) {
        let delay_of = |envelope: &Envelope| {
            if envelope.to == owner(3) && !envelope.message.is_lease() { backlog } else { Duration::ZERO }
        };
        let mut world = World::serving(3);
        // The first write measures the backlog.
        world.send(1, 1, "a");
        world.run_with_delays(backlog * 3, delay_of);
        let before = world.node(1).stats().appends_repeated;
        world.send(1, 2, "b");
        world.run_with_delays(backlog * 2, delay_of);
        assert_eq!(world.node(1).stats().appends_repeated, before, "a backlog of {backlog:?}");
        assert_eq!(world.status(3).last, world.status(1).last);
    }
}
