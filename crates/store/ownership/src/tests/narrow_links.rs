//! Large entries on links that are slow, or lose them.

use super::*;

/// Runs while every append of node 1 takes `delay`, and the first `lost` appends with entries are lost. Returns how many
/// entries node 1 has sent.
fn sent_entries(world: &mut World, delay: Duration, mut lost: usize) -> usize {
    let (mut sent, mut on_link) = (0, VecDeque::new());
    for _ in 0..8_000 {
        for (at, envelope) in std::mem::take(&mut world.wire) {
            let Message::Append { entries, .. } = &envelope.message else {
                world.wire.push_back((at, envelope));
                continue;
            };
            sent += entries.len();
            match lost > 0 && !entries.is_empty() {
                true => lost -= 1,
                false => on_link.push_back((world.now + delay, envelope)),
            }
        }
        while on_link.front().is_some_and(|(at, _)| *at <= world.now) {
            let (_, envelope) = on_link.pop_front().unwrap();
            world.wire.push_front((world.now, envelope));
        }
        world.run(HOP / 2);
    }
    sent
}

#[test]
fn large_entry_is_sent_once_to_each_owner_and_again_only_if_it_is_lost() {
    for (delay, lost) in [(1, 0), (300, 0), (1_500, 0), (1, 2), (300, 1), (300, 2)] {
        let mut world = World::serving(3);
        let write = world.send(1, 1, &"a".repeat(500_000));
        // The link has just become slow, so an old report of the gap can cause one more repeat.
        let (sent, most) =
            (sent_entries(&mut world, ms(delay), lost), if delay > 1 { 2 * lost } else { lost });
        assert!((2 + lost..=2 + most).contains(&sent), "{delay} ms, {lost} lost: {sent}");
        assert!(matches!(world.outcome(1, write), Some(WriteOutcome::Applied { .. })));
    }
}

#[test]
fn owners_apply_a_large_entry_at_once_and_a_small_one_after_the_commit_delay() {
    for (bytes, applied_values) in [(100, 0), (100_000, 1)] {
        let mut world = World::serving(3);
        world.send(1, 1, &"a".repeat(bytes));
        world.run(HOP * 10);
        assert_eq!(world.data(1).len(), 1, "the primary has committed {bytes} bytes");
        for replica in [2, 3] {
            assert_eq!(world.data(replica).len(), applied_values, "{bytes} bytes at node {replica}");
        }
    }
}

/// Each append behind a lost one causes a report of the gap.
#[test]
fn further_reports_of_one_gap_cause_no_further_repeat_of_a_large_entry() {
    let mut world = World::serving(3);
    let write = world.send(1, 1, &"a".repeat(500_000));
    let (mut sent, mut reports) = (0, 0);
    for _ in 0..8_000 {
        for (at, envelope) in std::mem::take(&mut world.wire) {
            let copies = match &envelope.message {
                Message::Append { entries, .. } if !entries.is_empty() => {
                    sent += 1;
                    usize::from(sent > 2)
                }
                Message::AppendReply { result: message::AppendResult::Gap { .. }, .. } => {
                    reports += 1;
                    5
                }
                _ => 1,
            };
            world.wire.extend(std::iter::repeat_n((at, envelope), copies));
        }
        world.run(HOP);
    }
    assert!(matches!(world.outcome(1, write), Some(WriteOutcome::Applied { .. })));
    assert_eq!((reports, sent), (2, 4), "each owner reports its gap, and gets the entry once more");
}

#[test]
fn takeover_counts_as_one_loss_of_the_lead() {
    let mut world = World::serving(3);
    world.cut.insert(owner(1));
    world.run(ms(3_000));
    world.cut.clear();
    world.run(ms(3_000));
    let losses = [1, 2, 3].map(|n| world.machine(n).ownership.as_ref().unwrap().lead_losses());
    assert_eq!(losses, [1, 0, 0]);
}
