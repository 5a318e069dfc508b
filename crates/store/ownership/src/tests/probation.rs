//! Stores that are readmitted after a refusal.

use super::*;

/// Longer than any election, and than the time after which a claim can be forced.
const LONG: Duration = Duration::from_secs(30);

impl World {
    fn readmit(&mut self, n: u128) {
        self.start(n);
        self.node(n).begin_probation();
    }

    fn serving_primary(&mut self, among: &[u128]) -> Option<u128> {
        among.iter().copied().find(|n| self.read(*n) == Admission::Serve)
    }
}

/// All nodes are down. Only nodes 1 and 3 have the acknowledged write `b`. Returns the disk of node 3 from before `b`.
fn with_a_write_that_node_2_lacks() -> (World, Disk) {
    let mut world = World::serving(3);
    world.write(1, 1, "a");
    let snapshot = world.machine(3).disk.clone();
    world.crash(2);
    world.write(1, 2, "b");
    [1, 3].into_iter().for_each(|n| world.crash(n));
    world.run(ms(10));
    (world, snapshot)
}

#[test]
fn readmitted_majority_restores_the_quorum_with_every_write() {
    let (mut world, _) = with_a_write_that_node_2_lacks();
    world.start(2);
    [1, 3].into_iter().for_each(|n| world.readmit(n));
    assert!(!world.node(1).try_end_probation());
    world.run(LONG);
    for n in 1..=3 {
        assert_eq!(world.data(n), ["a", "b"], "at n{n}");
        assert!(world.node(n).try_end_probation(), "n{n} has caught up");
    }
    world.crash(2);
    world.run(LONG);
    assert!(world.serving_primary(&[1, 3]).is_some(), "a majority is enough again");
}

#[test]
fn readmitted_set_back_disk_elects_no_primary_until_every_owner_is_back() {
    let (mut world, snapshot) = with_a_write_that_node_2_lacks();
    world.machine(3).disk = snapshot;
    world.start(2);
    world.readmit(3);
    world.run(LONG);
    assert_eq!((world.epoch(2), world.epoch(3)), (Epoch(1), Epoch(1)));
    assert!(!world.node(3).try_end_probation());
    world.readmit(1);
    world.run(LONG);
    (1..=3).for_each(|n| assert_eq!(world.data(n), ["a", "b"], "at n{n}"));
}

#[test]
fn readmitted_replica_catches_up_from_a_serving_primary_without_an_election() {
    let mut world = World::serving(3);
    world.crash(3);
    world.write(1, 1, "a");
    world.readmit(3);
    world.run(LONG);
    assert!(world.node(3).try_end_probation());
    assert_eq!((world.data(3), world.epoch(3)), (vec!["a".to_owned()], Epoch(1)));
}

#[test]
fn readmitted_set_back_disk_is_reported_again_by_the_primary_that_knows_its_confirmations() {
    let mut world = World::serving(3);
    let snapshot = world.machine(3).disk.clone();
    world.write(1, 1, "a");
    world.restart_from(3, snapshot);
    world.run(ms(11_000));
    world.machine(1).events.clear();
    world.readmit(3);
    world.run(LONG);
    assert_eq!(world.reported(), [3]);
    assert!(!world.node(3).try_end_probation());
}

/// Released versions and other stores count a promise only for a ballot of their own.
#[test]
fn conditional_promise_does_not_name_the_ballot_of_the_candidate() {
    let (mut world, _) = with_a_write_that_node_2_lacks();
    world.readmit(3);
    let ballot = Ballot { round: 7, proposer: owner(1) };
    world.receive(1, 3, Message::Prepare { partition: P, epoch: Epoch(2), ballot });
    let promise = world.duplicate(3, |message| matches!(message, Message::Promise { .. }));
    let expected = Ballot { round: 7, proposer: owner(3) };
    assert!(matches!(&promise, Message::Promise { ballot, .. } if *ballot == expected), "{promise:?}");
}

#[test]
fn store_on_probation_accepts_only_a_ballot_that_it_has_promised() {
    let (mut world, _) = with_a_write_that_node_2_lacks();
    world.readmit(3);
    let claim = Arc::new(Claim { epoch: Epoch(2), ..Claim::clone(world.node(3).claim(P).unwrap()) });
    world.receive(1, 3, Message::Accept { claim, ballot: Ballot { round: 0, proposer: owner(1) } });
    assert_eq!(world.role(3), Role::Replica, "an acceptance would have sealed it");
}

#[test]
fn forced_claim_keeps_the_writes_of_a_readmitted_store_if_another_owner_is_lost() {
    let (mut world, _) = with_a_write_that_node_2_lacks();
    world.alive(&[2, 3]);
    world.start(2);
    world.readmit(3);
    world.run(LONG);
    assert!(matches!(world.force(2), Err(ForceRefusal::LongerLog { .. })), "{:?}", world.force(2));
    world.force(3).unwrap();
    world.run(LONG);
    [2, 3].into_iter().for_each(|n| assert_eq!(world.data(n), ["a", "b"], "at n{n}"));
    assert!(world.node(3).try_end_probation());
}

#[test]
fn readmitted_set_back_disk_does_not_lead_the_same_epoch_twice() {
    let mut world = World::serving(3);
    world.write(1, 1, "a");
    let snapshot = world.machine(3).disk.clone();
    world.set_desired(&[3, 1, 2]);
    world.run(ms(100));
    world.write(3, 2, "b");
    let (now, claim) = (world.now, world.node(3).claim(P).cloned().unwrap());
    world.machine(3).disk = snapshot;
    world.readmit(3);
    world.node(3).handle_claim(now, claim);
    assert_eq!(world.node(3).led(), 0);
    world.run(LONG);
    (1..=3).for_each(|n| assert_eq!(world.data(n), ["a", "b"], "at n{n}"));
}
