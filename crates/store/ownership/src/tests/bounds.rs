//! Bounds on the writes that wait for their majority.

use super::*;

#[test]
fn write_beyond_the_limit_of_uncommitted_writes_per_partition_is_refused() {
    let mut world = World::serving_with(3, Timing { pending_entries_max: 2, ..Timing::default() });
    world.cut.insert(owner(1));
    let tokens: Vec<Token> = (1..=3).map(|counter| world.send(1, counter, "x")).collect();
    world.run(ms(10));
    assert_eq!(world.outcome(1, tokens[1]), None);
    assert_eq!(world.outcome(1, tokens[2]), Some(WriteOutcome::NotServed(Admission::Busy)));
}

#[test]
fn new_writes_are_refused_while_uncommitted_ones_fill_the_log_memory() {
    const ENTRY: usize = 65;
    let mut world = World::serving_with(3, Timing { log_memory_max: 10 * ENTRY, ..Timing::default() });
    // Without a majority, no write is committed.
    world.cut.insert(owner(1));
    let tokens: Vec<Token> = (1..=60).map(|counter| world.send(1, counter, "x")).collect();
    world.run(ms(10));
    let busy = Some(WriteOutcome::NotServed(Admission::Busy));
    let refused = tokens.iter().filter(|token| world.outcome(1, **token) == busy).count();
    assert!((18..=20).contains(&refused), "four times ten entries fit, and {refused} of 60 were refused");

    world.cut.clear();
    world.run(ms(2_000));
    world.write(1, 61, "x");
}
