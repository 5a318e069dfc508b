//! Hand-written schedules for bugs that random schedules rarely find. Each schedule is clean while a certain protocol
//! rule is in force. Without that rule, a checker reports a violation.
//!
//! Node 0 is the primary of epoch 1; nodes 1 and 2 are the other owners. A router follows epoch 1 until a node sends
//! it a newer claim, or until the schedule calls [`Script::update_router`].

use std::time::Duration;

use ringway_mutants::Mutant;
use ringway_ownership::{Envelope, Message};

use crate::checkers::Violation;
use crate::cluster::scenario::ClusterScenario;
use crate::cluster::stage::play;
use crate::explorer::ExploreOptions;
use crate::network::ProcessIndex;
use crate::node::place_of;
use crate::script::{LEASE, Script};

/// A hand-written schedule. Returns the violation.
pub type Directed = fn() -> Option<Violation>;

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// The schedule that was written to detect a mutant, if there is one.
#[must_use]
pub fn of(mutant: Mutant) -> Option<Directed> {
    let directed: Directed = match mutant {
        Mutant::NoLeaseWait => promise_while_a_lease_runs,
        Mutant::NoWaitAfterRestart => promise_after_a_restart,
        Mutant::AskWhileLeading => ballot_of_a_primary_that_still_leads,
        Mutant::LeaseFromReceipt => grant_that_arrives_late,
        Mutant::ForgetExclusion => older_grant_behind_an_exclusion,
        Mutant::VolatilePromise => promise_lost_in_a_crash,
        Mutant::CleanupForgets => former_owner_asked_again,
        Mutant::LeaveAsJoiner => drained_joiner_of_an_undecided_claim,
        Mutant::ProgressPerNode => new_disk_at_an_old_node,
        Mutant::BallotReuse => ballot_used_twice,
        Mutant::UntaggedCopies => copies_of_a_deposed_primary,
        Mutant::LeadWithFullDisk => full_disk_under_a_primary,
        Mutant::DiscardInPlace => entries_thrown_away_before_others_came,
        Mutant::SetBackByArrival => late_replies_of_healthy_disks,
        Mutant::NoProbation => || crate::set_back::readmitted_after_a_set_back(0),
        _ => return None,
    };
    Some(directed)
}

/// Uses a whole cluster, because members learn of a full disk by gossip.
fn full_disk_under_a_primary() -> Option<Violation> {
    let scenario = ClusterScenario::named("cluster-disk-full", 5)?;
    let options = ExploreOptions { seed: 1, ..ExploreOptions::default() };
    play(&scenario, options, 5).outcome.violation
}

/// Uses a whole cluster, because its timers have their real lengths.
fn late_replies_of_healthy_disks() -> Option<Violation> {
    let scenario = ClusterScenario::named("cluster-late-messages", 3)?;
    let options = ExploreOptions { seed: 1, ..ExploreOptions::default() };
    play(&scenario, options, 3).outcome.violation
}

// ---- building blocks of schedules

fn is_prepare(envelope: &Envelope) -> bool {
    matches!(envelope.message, Message::Prepare { .. })
}

fn is_accept(envelope: &Envelope) -> bool {
    matches!(envelope.message, Message::Accept { .. })
}

fn is_promise(envelope: &Envelope) -> bool {
    matches!(envelope.message, Message::Promise { .. })
}

fn is_copy(envelope: &Envelope) -> bool {
    matches!(envelope.message, Message::Copy { .. })
}

fn is_decided(envelope: &Envelope) -> bool {
    matches!(envelope.message, Message::Decided { .. })
}

fn is_append(envelope: &Envelope) -> bool {
    matches!(envelope.message, Message::Append { .. })
}

fn carries_entries(envelope: &Envelope) -> bool {
    matches!(&envelope.message, Message::Append { entries, .. } if !entries.is_empty())
}

/// A reply of an owner to a candidate, as opposed to the candidate's own messages.
fn is_vote(envelope: &Envelope) -> bool {
    is_promise(envelope) || is_accepted(envelope) || matches!(envelope.message, Message::Fetched { .. })
}

fn is_accepted(envelope: &Envelope) -> bool {
    matches!(envelope.message, Message::Accepted { .. })
}

fn is_grant(envelope: &Envelope) -> bool {
    matches!(envelope.message, Message::LeaseGrant { .. })
}

fn is_excluding(envelope: &Envelope) -> bool {
    matches!(&envelope.message, Message::LeaseGrant { excluded, .. } if !excluded.is_empty())
}

fn is_on(envelope: &Envelope, from: ProcessIndex, to: ProcessIndex) -> bool {
    place_of(&envelope.from.node) == Some(from) && place_of(&envelope.to.node) == Some(to)
}

/// Three of these nodes own the partition, and have stored a write.
fn with_a_write(nodes: usize) -> Script {
    let mut script = Script::new(nodes, 3);
    script.write(0, 0);
    script.run(ms(50));
    script
}

/// Node 2 is cut off from node 0 and wants to take over. Its prepare message to node 1 is held back.
fn cut_off_candidate() -> Script {
    let mut script = with_a_write(3);
    script.hold(2, 1);
    script.cut(&[0], &[2]);
    script.await_held(ms(2_000), is_prepare);
    script
}

/// A client writes under the newest claim. Then a client that does not know that claim reads under epoch 1.
fn write_anew_and_read_of_old(script: &mut Script) {
    script.update_router(1);
    script.write(1, 0);
    script.await_acknowledged(ms(40));
    script.read(0, 0);
    script.run(ms(8));
}

// ---- leases

/// Rule 8: Node 1 sends a promise to node 2 although its lease grant to node 0 is still valid.
fn promise_while_a_lease_runs() -> Option<Violation> {
    let mut script = cut_off_candidate();
    script.hold(1, 0);
    script.release(2, 1);
    script.await_epoch(2, ms(60));
    write_anew_and_read_of_old(&mut script);
    script.end()
}

/// Rule 8: node 1 restarts and does not remember its lease grant to node 0. It sends a promise to node 2 although the
/// grant is still valid.
fn promise_after_a_restart() -> Option<Violation> {
    let mut script = cut_off_candidate();
    script.hold(1, 0);
    script.hold(0, 1);
    script.crash(1, usize::MAX);
    script.start(1);
    script.run(ms(2));
    script.release(2, 1);
    script.await_epoch(2, ms(60));
    write_anew_and_read_of_old(&mut script);
    script.end()
}

/// Rule 8: node 0 receives nothing for two leases, and asks for the next epoch. Its ballot reaches node 1, while node 2
/// grants further leases. When node 1 is a candidate, the ballot reaches node 2, which may then vote in spite of its lease.
fn ballot_of_a_primary_that_still_leads() -> Option<Violation> {
    let mut script = with_a_write(3);
    for other in [1, 2] {
        script.hold(0, other);
        script.hold(other, 0);
    }
    let is_from_primary =
        |envelope: &Envelope| place_of(&envelope.from.node) == Some(0) && !is_prepare(envelope);
    script.deliver_until(5 * LEASE, is_from_primary, is_prepare);
    script.drop_held(is_grant);
    let link = |envelope: &Envelope| [&envelope.from, &envelope.to].map(|owner| place_of(&owner.node));
    let is_prepare_on = |from, to| move |it: &Envelope| is_prepare(it) && link(it) == [Some(from), Some(to)];
    script.hold(1, 2);
    script.deliver(is_prepare_on(0, 1));
    script.deliver_until(5 * LEASE, |envelope| envelope.message.is_lease(), is_prepare_on(1, 2));
    script.deliver(is_prepare_on(0, 2));
    script.run(ms(2));
    script.deliver(is_prepare_on(1, 2));
    script.release(1, 2);
    script.await_epoch(2, ms(90));
    write_anew_and_read_of_old(&mut script);
    script.end()
}

/// Rule 7: the last grant of node 1 reaches node 0 shortly before the grant expires.
fn grant_that_arrives_late() -> Option<Violation> {
    let mut script = with_a_write(3);
    script.hold(1, 0);
    script.await_held(ms(100), is_grant);
    script.hold(0, 1);
    script.cut(&[0], &[2]);
    script.run(LEASE - ms(10));
    script.deliver(is_grant);
    script.await_epoch(2, ms(80));
    write_anew_and_read_of_old(&mut script);
    script.end()
}

/// Rule 7: node 0 learns that node 1 is sealed, and then receives a grant that node 1 sent before it was sealed.
fn older_grant_behind_an_exclusion() -> Option<Violation> {
    let mut script = with_a_write(3);
    script.hold(1, 0);
    script.await_held(ms(100), is_grant);
    script.hold(0, 1);
    script.cut(&[0], &[2]);
    script.await_epoch(2, ms(1_000));
    script.update_router(1);
    script.write(1, 0);
    script.run(ms(20));
    // Only the newest lease request is useful.
    let is_lease_request =
        |envelope: &Envelope| matches!(envelope.message, Message::LeaseAsk { .. }) && is_on(envelope, 0, 1);
    script.deliver_last(is_lease_request);
    script.await_held(ms(10), is_excluding);
    script.deliver(is_excluding);
    script.run(ms(2));
    script.deliver(is_grant);
    script.run(ms(2));
    script.read(0, 0);
    script.run(ms(10));
    script.end()
}

// ---- acceptors

/// Rule 11: node 1 sends a promise that is counted, and loses it in a crash. Then it acknowledges a write that the new
/// claim cuts off.
fn promise_lost_in_a_crash() -> Option<Violation> {
    let mut script = with_a_write(3);
    script.hold(0, 1);
    script.hold(1, 0);
    script.hold(1, 2);
    script.hold(2, 1);
    script.cut(&[0], &[2]);
    let promising = |envelope: &Envelope| {
        is_prepare(envelope) && is_on(envelope, 2, 1) || is_promise(envelope) && is_on(envelope, 1, 2)
    };
    script.deliver_until(ms(1_000), promising, is_accept);
    script.crash(1, 0);
    script.drop_held(|envelope| !is_accept(envelope));
    script.start(1);
    script.release(0, 1);
    script.release(1, 0);
    script.write(0, 0);
    script.await_acknowledged(ms(30));
    script.hold(0, 1);
    script.hold(1, 0);
    script.release(1, 2);
    script.release(2, 1);
    script.await_epoch(2, ms(100));
    script.run(ms(20));
    script.end()
}

/// Rule 10: node 2 proposes two claims with one ballot, and the acceptance of the first is counted for the second.
fn ballot_used_twice() -> Option<Violation> {
    let mut script = with_a_write(3);
    // An entry that only node 0 has.
    let others = [1, 2];
    script.cut(&[0], &others);
    script.write(0, 0);
    // Node 1 accepts the proposal of node 2, and its reply is held back.
    script.hold(1, 2);
    script.deliver_until(ms(1_000), |envelope| is_promise(envelope) && is_on(envelope, 1, 2), is_accepted);
    script.crash(2, usize::MAX);
    script.drop_held(|envelope| !is_accepted(envelope));
    // Node 2 restarts and reaches only node 0, whose log is longer. The new proposal of node 2 is held back.
    script.mend();
    script.cut(&[1], &[0, 2]);
    script.hold(2, 0);
    script.start(2);
    script.deliver_until(
        ms(2_000),
        |envelope| is_on(envelope, 2, 0) && !is_accept(envelope),
        |envelope| is_accept(envelope) && is_on(envelope, 2, 0),
    );
    // The old acceptance arrives. Later, nodes 0 and 1 decide without node 2.
    script.mend();
    script.hold(2, 1);
    script.hold(0, 2);
    script.deliver(|envelope| is_accepted(envelope) && is_on(envelope, 1, 2));
    script.run(ms(5));
    script.crash(2, 0);
    script.drop_held(|_| true);
    script.run(ms(1_500));
    script.end()
}

/// Rule 19: node 2 was an owner at epoch 1, decided epoch 2 with node 0, and dropped its data. Node 1 knows nothing of
/// epoch 2.
fn former_owner_asked_again() -> Option<Violation> {
    let mut script = with_a_write(5);
    script.cut(&[1], &[0, 2, 3, 4]);
    script.set_desired_owners(&[0, 3, 4]);
    script.await_epoch(2, ms(2_000));
    script.run(ms(3_000));
    script.crash(2, usize::MAX);
    script.mend();
    script.cut(&[1, 2], &[0, 3, 4]);
    script.start(2);
    script.run(ms(2_000));
    script.end()
}

/// Node 0 proposes to move the partition to nodes 2 and 1, and crashes before node 1 has voted. Node 2, which
/// no decided claim names, is drained. Then nodes 0 and 1 restart, and have to decide the proposed claim.
fn drained_joiner_of_an_undecided_claim() -> Option<Violation> {
    let mut script = Script::new(3, 2);
    script.write(0, 0);
    script.run(ms(50));
    script.hold(0, 1);
    script.set_desired_owners(&[2, 1]);
    script.deliver_until(ms(1_000), |envelope| !is_accept(envelope), is_accept);
    script.crash(0, usize::MAX);
    script.crash(1, usize::MAX);
    script.clear_held();
    script.leave(2);
    script.start(0);
    script.start(1);
    script.run(ms(2_000));
    script.end_at_rest(&[2, 1])
}

// ---- data

/// Rule 4: a node has lost its disk. Progress that was recorded for the old disk does not count for the new one: the
/// node gets a new copy, and then the partition moves there.
fn new_disk_at_an_old_node() -> Option<Violation> {
    let mut script = with_a_write(4);
    script.lose_disk(2);
    script.start(2);
    script.run(ms(5));
    script.set_desired_owners(&[2, 0, 1]);
    script.run(ms(3_000));
    script.update_router(0);
    script.write(0, 0);
    script.run(ms(500));
    script.end_at_rest(&[2, 0, 1])
}

/// Rule 16: nodes 3 and 4 have copies of node 0's log with entries that no other owner has. Node 1 takes over, and
/// appends to the copies as if they were of its own log. Then node 1 fails, and the copies decide what the log is.
fn copies_of_a_deposed_primary() -> Option<Violation> {
    let mut script = with_a_write(5);
    script.cut(&[0], &[1, 2]);
    script.set_desired_owners(&[0, 3, 4]);
    // The move has not fenced the log yet, so node 0 still appends entries. They reach only the joining nodes,
    // because nodes 1 and 2 are cut off.
    script.write(0, 0);
    script.write(0, 0);
    script.run(ms(25));
    script.crash(0, usize::MAX);
    script.hold(1, 3);
    script.hold(1, 4);
    script.await_epoch(2, ms(1_000));
    script.run(ms(20));
    script.update_router(1);
    script.write(1, 0);
    script.await_acknowledged(ms(50));
    script.set_desired_owners(&[1, 3, 4]);
    for _ in 0..300 {
        script.deliver(|envelope| is_copy(envelope) || is_decided(envelope));
        script.run(ms(1));
    }
    script.crash(1, usize::MAX);
    script.drop_held(|_| true);
    script.release(1, 3);
    script.release(1, 4);
    script.run(ms(1_000));
    script.start(1);
    script.run(ms(1_000));
    script.end()
}

/// Rule 2, with seven owners. Nodes 0, 1, 2 and 3 have stored an entry, so it is committed, but only node 0 knows
/// that. Nodes 1 and 2 hold further entries that node 3 lacks. Node 4 gets the committed entry from node 3, and
/// becomes primary twice. Then it sends its newest entry to nodes 1 and 2, which lack the entry before that one. If
/// they now discard the committed entry, it is lost when nodes 0, 3 and 4 fail.
fn entries_thrown_away_before_others_came() -> Option<Violation> {
    let mut script = Script::new(7, 7);
    script.write(0, 0);
    script.run(ms(300));
    script.cut(&[4, 5, 6], &[0, 1, 2, 3]);
    for follower in [1, 2, 3] {
        script.hold(0, follower);
        script.hold(follower, 0);
    }
    script.write(0, 0);
    script.await_held(ms(20), carries_entries);
    script.deliver(carries_entries);
    script.run(ms(3));
    script.write(0, 1);
    script.write(0, 1);
    script.write(0, 1);
    script.run(ms(12));
    script.deliver(|envelope| carries_entries(envelope) && !is_on(envelope, 0, 3));
    script.run(ms(3));
    for follower in [1, 2, 3] {
        script.release(follower, 0);
    }
    script.await_acknowledged(ms(30));
    script.crash(0, usize::MAX);
    script.drop_held(|_| true);
    // Among nodes 3 to 6, only node 4 can win the election, and no follower receives its log.
    script.mend();
    script.cut(&[1, 2], &[3, 4, 5, 6]);
    for voter in [3, 5, 6] {
        script.hold(4, voter);
        for other in [3, 4, 5, 6] {
            script.hold(voter, other);
        }
    }
    let voting = |envelope: &Envelope| {
        is_vote(envelope) || (place_of(&envelope.from.node) == Some(4) && !is_append(envelope))
    };
    script.deliver_until(ms(2_000), voting, |envelope| {
        is_decided(envelope) && decided_epoch(envelope) == Some(2)
    });
    script.deliver(voting);
    script.run(ms(10));
    script.crash(4, usize::MAX);
    script.start(4);
    script.deliver_until(ms(3_000), voting, |envelope| {
        is_decided(envelope) && decided_epoch(envelope) == Some(3)
    });
    script.deliver(voting);
    script.run(ms(10));
    // Nodes 1 and 2 receive messages of node 4, but their replies are held back.
    script.hold(1, 4);
    script.hold(2, 4);
    script.mend();
    script.cut(&[1, 2], &[3, 5, 6]);
    script.run(ms(100));
    script.crash(4, usize::MAX);
    script.crash(3, usize::MAX);
    script.mend();
    script.clear_held();
    script.run(ms(3_000));
    script.start(0);
    script.start(3);
    script.start(4);
    script.run(ms(2_000));
    script.end()
}

/// The epoch of a decided claim.
fn decided_epoch(envelope: &Envelope) -> Option<u64> {
    match &envelope.message {
        Message::Decided { claim } => Some(claim.epoch.0),
        _ => None,
    }
}
