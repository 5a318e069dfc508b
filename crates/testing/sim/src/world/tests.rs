//! Errors that a world detects itself, and the behaviour of slow nodes.

use ringway_ownership::{DiskBatch, DiskOp, Ticket, Token};

use super::*;
use crate::script::{LEASE, P, Script};

fn rule(world: &World) -> Option<Rule> {
    world.checkers.violation().map(|violation| violation.rule)
}

fn ask() -> Ask {
    let wanted = Wanted::Read(0);
    let began = Duration::ZERO;
    Ask { router: 3, operation: 1, attempt: 1, partition: P, epoch: Epoch(1), began, wanted, request: None }
}

#[test]
fn write_answered_twice_or_never_is_a_violation() {
    let mut world = Script::new(3, 3).world;
    assert_eq!(world.open_operation(), None);
    world.nodes[0].open_writes.insert(Token(77), ask());
    assert_eq!(world.open_operation().map(|(rule, _)| rule), Some(Rule::EveryWriteAnswered));
    world.outcome(0, Reply { token: Token(77), outcome: WriteOutcome::Unknown });
    assert_eq!((world.open_operation(), rule(&world)), (None, None));
    world.outcome(0, Reply { token: Token(77), outcome: WriteOutcome::Unknown });
    assert_eq!(rule(&world), Some(Rule::EveryWriteAnswered));
}

#[test]
fn alarm_raised_by_the_ownership_protocol_is_a_violation() {
    let mut world = Script::new(3, 3).world;
    let known = world.bootstrap(P);
    world.event(0, Event::Alarm { other: Arc::clone(&known), known });
    assert_eq!(rule(&world), Some(Rule::Alarm));
}

#[test]
fn disk_batch_with_a_log_gap_is_a_violation() {
    let mut world = Script::new(3, 3).world;
    let hole = DiskOp::Log { partition: P, keep_through: 9_999, entries: Vec::new() };
    world.nodes[1].disk.submit(DiskBatch { ticket: Ticket(9_999), ops: vec![hole], sync: true });
    let waiting = world.nodes[1].disk.pending();
    world.written(1, waiting);
    assert_eq!(rule(&world), Some(Rule::DiskContract));
}

#[test]
fn endless_events_without_progress_of_time_are_a_violation() {
    let mut world = Script::new(3, 3).world;
    let index = world.options.nodes;
    // Clients are disabled, so these events are handled without any effect.
    (0..AT_ONCE_MAX).for_each(|_| world.after(Duration::ZERO, Happening::Begin(index)));
    world.run_until(world.now);
    assert_eq!(rule(&world), None);
    (0..=AT_ONCE_MAX).for_each(|_| world.after(Duration::ZERO, Happening::Begin(index)));
    world.run_until(world.now);
    assert_eq!(rule(&world), Some(Rule::Progress));
}

#[test]
fn node_inbox_above_its_maximum_is_a_violation() {
    let mut world = Script::new(3, 3).world;
    world.options.inbox_max = 1;
    world.slow_down(1);
    world.deliver_input(1, Input::Ask(ask()));
    world.deliver_input(1, Input::Ask(ask()));
    world.check();
    assert_eq!((rule(&world), world.tally.counts["inbox full"]), (None, 1));
    world.nodes[1].backlog.push_back(Input::Ask(ask()));
    world.check();
    assert_eq!(rule(&world), Some(Rule::Overflow));
}

#[test]
fn slow_node_queues_its_messages_while_its_timers_continue() {
    let mut script = Script::new(3, 3);
    script.world.slow_down(1);
    script.world.slow_down(2);
    let timers = script.world.nodes[1].timer;
    script.write(0, 0);
    script.run(Duration::from_millis(300));
    assert_eq!(script.world.checkers.acknowledged, 0, "the primary is alone");
    let slow = &script.world.nodes[1];
    assert!(slow.backlog_size() > 0 && !slow.outbox.is_empty());
    assert_ne!(slow.timer, timers, "its timers go on");
    script.world.speed_up(1);
    script.run(Duration::from_millis(900));
    assert_eq!((script.world.nodes[1].backlog_size(), script.world.checkers.acknowledged), (0, 1));
}

#[test]
fn partition_without_a_node_that_may_serve_reads_counts_as_unserved() {
    let mut script = Script::new(3, 3);
    assert_eq!(script.world.unserved().len(), 0);
    script.cut(&[0], &[1, 2]);
    script.run(Duration::from_millis(2_000));
    assert_eq!((script.world.unserved().len(), script.epoch() > 1), (0, true), "another one serves");
    script.crash(1, 0);
    script.crash(2, 0);
    assert_eq!(script.world.unserved().len(), 1);
}

#[test]
fn read_after_a_clock_freeze_needs_confirmation_by_a_majority() {
    let mut script = Script::new(3, 3);
    let count = |script: &Script, what: &str| script.world.tally.counts.get(what).copied().unwrap_or(0);
    script.write(0, 0);
    assert!(script.await_acknowledged(LEASE * 10));
    script.world.freeze(0);
    script.run(LEASE / 4);
    script.world.resume(0);
    script.read(1, 0);
    script.run(LEASE);
    assert_eq!((count(&script, "confirmed read"), count(&script, "stale read in doubt")), (1, 0));

    // Another node takes over. Neither the frozen node nor the second router learns of that.
    script.cut(&[0], &[1, 2]);
    script.world.freeze(0);
    assert!(script.await_epoch(2, LEASE * 20));
    script.update_router(0);
    script.write(0, 0);
    assert!(script.await_acknowledged(LEASE * 20));
    script.world.resume(0);
    script.read(1, 0);
    script.run(LEASE / 4);
    assert_eq!(count(&script, "stale read in doubt"), 1, "it has the old value, and a lease by its clock");
    script.run(LEASE * 4);
    assert_eq!(count(&script, "confirmed read"), 1, "nobody confirms it");
    script.mend();
    script.run(LEASE * 10);
    assert_eq!(script.end(), None);
}
