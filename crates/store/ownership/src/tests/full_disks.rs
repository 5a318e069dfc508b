//! What full disks still take.

use super::*;

#[test]
fn deletes_are_committed_even_if_disks_are_full() {
    let mut world = World::serving(3);
    [2, 3].into_iter().for_each(|n| world.set_disk_full(n, true));
    let write = world.send(1, 1, "a");
    world.run(ms(100));
    assert_eq!(world.outcome(1, write), None, "it is in the log, and waits for free disk space");
    world.set_disk_full(1, true);
    let refused = world.send(1, 2, "b");
    let delete = world.send(1, 3, "\u{1}\u{1}a");
    world.run(ms(3_000));
    assert_eq!(world.outcome(1, refused), Some(WriteOutcome::NotServed(Admission::DiskFull)));
    assert!(matches!(world.outcome(1, delete), Some(WriteOutcome::Applied { .. })));
    assert!(matches!(world.outcome(1, write), Some(WriteOutcome::Applied { .. })), "the delete is behind it");
}

#[test]
fn writes_are_refused_if_a_majority_of_disks_is_full() {
    let mut world = World::serving(3);
    [2, 3].into_iter().for_each(|n| world.set_disk_full(n, true));
    let first = world.send(1, 1, "a");
    world.run(ms(100));
    assert_eq!(world.outcome(1, first), None, "it is in the log, and waits for free disk space");
    let second = world.send(1, 2, "b");
    world.run(ms(10));
    assert_eq!(world.outcome(1, second), Some(WriteOutcome::NotServed(Admission::DiskFull)));
    world.set_disk_full(2, false);
    world.run(ms(3_000));
    assert!(matches!(world.outcome(1, first), Some(WriteOutcome::Applied { .. })));
    world.write(1, 2, "b");
}

#[test]
fn late_replies_of_disks_that_were_full_do_not_block_writes() {
    let mut world = World::serving(3);
    [2, 3].into_iter().for_each(|n| world.set_disk_full(n, true));
    world.send(1, 1, "a");
    let is_full = |it: &Message| matches!(it, Message::AppendReply { result: AppendResult::Full, .. });
    let replies = [2, 3].map(|n| (n, world.duplicate(n, is_full)));
    [2, 3].into_iter().for_each(|n| world.set_disk_full(n, false));
    world.run(ms(60_000));
    replies.into_iter().for_each(|(n, reply)| world.receive(n, 1, reply));
    world.run(ms(60_000));
    world.write(1, 2, "b");
    assert_eq!(world.data(1), ["a", "b"]);
}

#[test]
fn delete_behind_a_large_refused_write_is_committed_on_full_disks() {
    let mut world = World::serving(3);
    [2, 3].into_iter().for_each(|n| world.set_disk_full(n, true));
    world.send(1, 1, &"a".repeat(message::APPEND_BYTES_MAX));
    world.run(ms(100));
    world.send(1, 2, "\u{1}\u{1}a");
    world.run(ms(3_000));
    assert_eq!(world.data(1).last().map(String::as_str), Some("\u{1}\u{1}a"));
}

#[test]
fn restarted_primary_serves_although_full_disks_have_refused_its_last_write() {
    let mut world = World::serving(3);
    [2, 3].into_iter().for_each(|n| world.set_disk_full(n, true));
    world.send(1, 1, "a");
    world.run(ms(100));
    world.start(1);
    world.run(ms(10_000));
    assert_eq!(world.role(1), Role::Primary);
}
