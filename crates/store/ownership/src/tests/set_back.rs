//! Disks that were set back, and late replies of healthy disks that look the same.

use super::*;

const MINUTE: Duration = Duration::from_secs(60);

impl World {
    /// The nodes whose disks any node has reported as set back.
    pub(super) fn reported(&self) -> Vec<u128> {
        let events = self.machines.values().flat_map(|machine| &machine.events);
        let reported = events.filter_map(|event| match event {
            Event::StoreSetBack { owner, .. } => Some(owner.store.0),
            _ => None,
        });
        reported.collect::<BTreeSet<_>>().into_iter().collect()
    }

    pub(super) fn restart_from(&mut self, n: u128, snapshot: Disk) {
        self.crash(n);
        self.machine(n).disk = snapshot;
        self.start(n);
    }

    /// Runs until node `n` sends a message that matches, and returns a duplicate of the message.
    pub(super) fn duplicate(&mut self, n: u128, is_wanted: impl Fn(&Message) -> bool) -> Message {
        for _ in 0..MINUTE.as_millis() {
            let mut sent = self.wire.iter().map(|(_, envelope)| envelope);
            if let Some(envelope) = sent.find(|it| it.from == owner(n) && is_wanted(&it.message)) {
                return envelope.message.clone();
            }
            self.run(HOP);
        }
        panic!("n{n} sends no such message");
    }

    /// Node `n` misses the write `a`, says so, and catches up. Returns its reply.
    fn gap_reply_before_catching_up(&mut self, n: u128) -> Message {
        self.deaf.insert(owner(n));
        self.write(1, n as u64 * 10, "a");
        self.deaf.clear();
        self.send(1, n as u64 * 10 + 1, "b");
        let reply = self
            .duplicate(n, |it| matches!(it, Message::AppendReply { result: AppendResult::Gap { .. }, .. }));
        self.run(ms(1_000));
        assert_eq!(self.data(n), self.data(1));
        reply
    }
}

/// Nodes 2 and 3 have confirmed `a` and `b`. Returns their disks from between the two writes.
fn with_snapshots() -> (World, [Disk; 2]) {
    let mut world = World::serving(3);
    world.write(1, 1, "a");
    let snapshots = [2, 3].map(|n| world.machine(n).disk.clone());
    world.write(1, 2, "b");
    world.run(ms(100));
    (world, snapshots)
}

#[test]
fn late_gap_reply_of_a_stopped_replica_is_not_reported() {
    let mut world = World::serving(3);
    let reply = world.gap_reply_before_catching_up(3);
    world.crash(3);
    world.run(MINUTE);
    world.receive(3, 1, reply.clone());
    world.run(ms(100));
    world.receive(3, 1, reply);
    world.write(1, 1, "c");
    world.start(3);
    world.run(MINUTE);
    assert_eq!(world.reported(), []);
    assert_eq!(world.data(3), ["a", "b", "c"]);
}

#[test]
fn late_gap_reply_of_an_earlier_process_is_not_reported_while_the_disk_of_the_next_one_hangs() {
    let mut world = World::serving(3);
    let reply = world.gap_reply_before_catching_up(3);
    world.crash(3);
    world.start(3);
    world.machine(3).disk_stands_still = true;
    world.write(1, 1, "c");
    for _ in 0..10 {
        world.run(ms(6_000));
        world.receive(3, 1, reply.clone());
    }
    world.machine(3).disk_stands_still = false;
    world.run(MINUTE);
    assert_eq!(world.reported(), []);
    assert_eq!(world.data(3), ["a", "b", "c"]);
    assert_eq!(world.epoch(1), Epoch(2), "the replies of an epoch cost one election at most");
}

#[test]
fn late_gap_replies_of_both_replicas_do_not_cost_the_quorum() {
    let mut world = World::serving(3);
    let replies = [2, 3].map(|n| (n, world.gap_reply_before_catching_up(n)));
    // The replicas grant leases, and confirm nothing.
    [2, 3].into_iter().for_each(|n| world.machine(n).disk_stands_still = true);
    world.send(1, 1, "c");
    world.run(MINUTE);
    replies.into_iter().for_each(|(n, reply)| world.receive(n, 1, reply));
    [2, 3].into_iter().for_each(|n| world.machine(n).disk_stands_still = false);
    world.run(ms(1_000));
    assert_eq!(world.reported(), []);
    world.write(1, 2, "d");
}

#[test]
fn reordered_gap_reply_costs_no_election() {
    let mut world = World::serving(3);
    let reply = world.gap_reply_before_catching_up(3);
    world.receive(3, 1, reply);
    world.run(ms(100));
    assert_eq!(world.epoch(1), Epoch(1));
}

#[test]
fn late_gap_replies_of_one_owner_cause_one_election_per_pause() {
    let mut world = World::serving(3);
    world.write(1, 1, "a");
    let (now, other) = (world.now, Partition(8));
    let claim = Arc::new(Claim { partition: other, ..Claim::clone(world.node(1).claim(P).unwrap()) });
    (1..=3).for_each(|n| world.node(n).handle_claim(now, claim.clone()));
    world.run(ms(1_000));
    world.crash(3);
    world.run(MINUTE);
    for partition in [P, other] {
        let result = AppendResult::Gap { last: Position::ZERO };
        world.receive(3, 1, Message::AppendReply { partition, epoch: Epoch(1), copy: None, result, at: HOP });
    }
    world.run(ms(100));
    assert_eq!((world.epoch(1), world.node(1).claim(other)), (Epoch(2), Some(&claim)));
}

#[test]
fn replica_that_lost_acknowledged_log_entries_is_reported_again_and_again() {
    let (mut world, [_, snapshot]) = with_snapshots();
    world.restart_from(3, snapshot);
    for _ in 0..2 {
        world.run(ms(11_000));
        assert_eq!(world.reported(), [3]);
        assert_eq!(world.status(1).behind, [owner(3)]);
        world.machine(1).events.clear();
    }
}

#[test]
fn set_back_replica_is_reported_and_its_promise_does_not_count() {
    let (mut world, [_, snapshot]) = with_snapshots();
    world.crash(2);
    world.restart_from(3, snapshot);
    world.duplicate(3, |message| matches!(message, Message::Promise { .. }));
    world.run(ms(100));
    assert_eq!((world.reported(), world.epoch(1)), (vec![3], Epoch(1)));
}

#[test]
fn two_set_back_replicas_are_both_reported() {
    let (mut world, snapshots) = with_snapshots();
    [2, 3].into_iter().zip(snapshots).for_each(|(n, snapshot)| world.restart_from(n, snapshot));
    world.run(ms(11_000));
    assert_eq!(world.reported(), [2, 3]);
}

#[test]
fn set_back_replica_is_reported_after_several_terms_of_one_primary() {
    let (mut world, [_, snapshot]) = with_snapshots();
    world.crash(3);
    for order in [[1, 3, 2], [1, 2, 3]] {
        world.set_desired(&order);
        world.run(ms(2_000));
    }
    assert_eq!(world.epoch(1), Epoch(3));
    world.restart_from(3, snapshot);
    world.run(ms(11_000));
    assert_eq!(world.reported(), [3]);
}

#[test]
fn replica_that_lost_only_unacknowledged_log_entries_is_not_reported() {
    let mut world = World::serving(3);
    world.write(1, 1, "a");
    world.run(ms(100));
    world.machine(3).disk_stands_still = true;
    world.write(1, 2, "b");
    world.crash(3);
    world.write(1, 3, "c");
    world.run(ms(30_000));
    world.machine(3).disk_stands_still = false;
    world.start(3);
    world.run(ms(20_000));
    assert_eq!(world.data(3), ["a", "b", "c"]);
    assert_eq!(world.reported(), []);
}

/// A forced claim may cut committed entries off.
#[test]
fn confirmations_from_before_a_forced_claim_prove_nothing() {
    let (mut world, [_, snapshot]) = with_snapshots();
    let (now, end) = (world.now, world.status(1).last);
    let forced = Claim { epoch: Epoch(1_002), end, ..Claim::clone(world.node(1).claim(P).unwrap()) };
    world.restart_from(3, snapshot);
    world.node(1).handle_claim(now, Arc::new(forced));
    world.run(ms(11_000));
    assert_eq!(world.reported(), []);
    assert_eq!(world.data(3), ["a", "b"]);
}

/// An election may replace entries that are not committed, so a healthy owner can lose them.
#[test]
fn replica_that_lost_only_uncommitted_log_entries_is_not_reported() {
    let mut world = World::new(5);
    world.bootstrap(&[1, 2, 3, 4, 5]);
    world.run(ms(100));
    let snapshot = world.machine(2).disk.clone();
    (3..=5).for_each(|n| world.crash(n));
    world.send(1, 1, "a");
    world.run(ms(100));
    world.restart_from(2, snapshot);
    world.run(MINUTE);
    assert_eq!(world.reported(), []);
}
