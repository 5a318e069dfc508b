//! Owners whose log has an entry that their store cannot read.

use super::*;

/// The seq of the unreadable entry: after the first entry of the epoch and one write.
const UNREADABLE: u64 = 3;

/// A cluster in which node 2 has restarted with the unreadable entry in its log. All owners have stored the entry, and
/// nodes 1 and 3 have applied it.
fn restarted_with_unreadable_entry() -> World {
    let mut world = World::serving(3);
    world.write(1, 1, "a");
    world.run(ms(100));
    let state = world.machine(2).disk.states[&P].clone();
    world.write(1, 2, "unreadable");
    world.run(ms(100));
    world.crash(2);
    world.machine(2).disk.states.insert(P, state);
    world.start(2);
    world.node(2).mark_unreadable(P, UNREADABLE);
    world
}

#[test]
fn replica_with_an_unreadable_log_entry_still_stores_later_entries_but_applies_none() {
    let mut world = restarted_with_unreadable_entry();
    world.crash(3);
    world.write(1, 3, "b");
    world.run(ms(1_000));
    let status = world.status(2);
    assert_eq!(status.unreadable, Some(UNREADABLE));
    assert_eq!(status.applied.seq, UNREADABLE - 1, "the entries before it are applied");
    assert_eq!(
        status.last.seq,
        UNREADABLE + 1,
        "node 2 is needed for the majority that commits the later write"
    );
    assert_eq!(
        (world.data(1), world.data(2)),
        (vec!["a".into(), "unreadable".into(), "b".into()], vec!["a".into()])
    );
    assert!(world.any_read(2).is_err(), "its data is too old for every read");
}

#[test]
fn owner_with_an_unreadable_log_entry_never_becomes_primary() {
    let mut world = restarted_with_unreadable_entry();
    world.set_desired(&[2, 1, 3]);
    world.run(ms(10_000));
    assert!(world.epoch(1) > Epoch(1), "the partition was moved to node 2");
    assert_ne!(world.role(2), Role::Primary);
    world.set_desired(&[3, 1, 2]);
    world.run(ms(10_000));
    assert_eq!(world.role(3), Role::Primary);
    world.crash(3);
    world.run(ms(20_000));
    assert_eq!((world.role(1), world.role(2)), (Role::Primary, Role::Replica));
}

#[test]
fn log_is_readable_again_after_truncation_of_its_unreadable_entry() {
    let mut log = log::Log::starting_after(Position::ZERO);
    for seq in 1..=3 {
        log.push(Arc::new(Entry { position: Position { epoch: Epoch(1), seq }, op: Op::Empty }));
    }
    log.mark_unreadable(2);
    log.truncate_after(2);
    assert_eq!(log.unreadable(), Some(2), "only later entries were replaced");
    log.truncate_after(1);
    assert_eq!(log.unreadable(), None);
}

#[test]
fn replica_with_an_unreadable_log_entry_gets_a_full_copy_once_its_log_has_64_mib() {
    const BYTES_MAX: usize = 64 << 20;
    let mut world = restarted_with_unreadable_entry();
    let payload = "x".repeat(1 << 20);
    let mut longest = 0;
    for counter in 3..100 {
        world.write(1, counter, &payload);
        let (_, entries) = &world.machine(2).disk.logs[&P];
        longest = longest.max(entries.iter().map(|entry| entry.bytes()).sum());
    }
    world.run(ms(5_000));
    assert!((BYTES_MAX..BYTES_MAX + (2 << 20)).contains(&longest), "{longest} bytes");
    assert_eq!(world.status(2).unreadable, None);
    assert_eq!(world.data(2).len(), 99, "the copy has every write");
}
