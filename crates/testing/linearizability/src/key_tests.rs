use super::*;

fn op(action: Action, invoked: u64, answered: u64) -> Op {
    Op { action, invoked, answered }
}

fn write(value: u32, invoked: u64, answered: u64) -> Op {
    op(Action::Write { value, expects: None }, invoked, answered)
}

fn read(value: u32, invoked: u64, answered: u64) -> Op {
    op(Action::Read(Content::Value(value)), invoked, answered)
}

/// The kinds of violations in each window. The last window is the final read.
fn judge(windows: &[&[Op]]) -> Vec<Vec<ViolationKind>> {
    let mut key = KeyState::holding(Content::Value(0));
    let mut kinds = Vec::new();
    for (index, ops) in windows.iter().enumerate() {
        let result = key.judge(ops, index + 1 == windows.len());
        assert!(!result.undecided);
        kinds.push(result.offences.into_iter().map(|offence| offence.kind).collect());
    }
    kinds
}

const CLEAN: Vec<ViolationKind> = Vec::new();

#[test]
fn read_of_an_overwritten_value_is_reported_as_stale() {
    let kinds = judge(&[&[write(1, 1, 2)], &[read(0, 3, 4)], &[read(1, 5, 6)], &[read(1, 7, 8)]]);
    assert_eq!(kinds, [CLEAN, vec![ViolationKind::Stale], CLEAN, CLEAN]);
}

#[test]
fn acknowledged_write_missing_in_the_last_read_is_reported_as_lost() {
    let kinds = judge(&[&[write(1, 1, 2)], &[read(0, 3, 4)], &[read(0, 5, 6)]]);
    assert_eq!(kinds, [CLEAN, vec![ViolationKind::Stale], vec![ViolationKind::Lost]]);
    let nothing = op(Action::Read(Content::Absent), 3, 4);
    assert_eq!(judge(&[&[write(1, 1, 2)], &[nothing]]), [CLEAN, vec![ViolationKind::Lost]]);
}

#[test]
fn read_of_a_deleted_value_is_reported_as_stale() {
    let delete = op(Action::Delete, 3, 4);
    let nothing = op(Action::Read(Content::Absent), 5, 6);
    let kinds = judge(&[&[write(1, 1, 2)], &[delete], &[nothing], &[read(1, 7, 8)], &[nothing]]);
    assert_eq!(kinds, [CLEAN, CLEAN, CLEAN, vec![ViolationKind::Stale], CLEAN]);
}

#[test]
fn read_of_a_value_whose_write_was_refused_is_reported_as_a_violation() {
    let refused = op(Action::Refused(1), 1, 2);
    let expected = [CLEAN, vec![ViolationKind::Phantom], CLEAN];
    assert_eq!(judge(&[&[refused], &[read(1, 3, 4)], &[read(0, 5, 6)]]), expected);
}

#[test]
fn write_of_unknown_outcome_may_take_effect_late_but_only_once() {
    let unknown = write(1, 1, UNANSWERED);
    let late = judge(&[&[unknown], &[read(0, 3, 4)], &[read(1, 5, 6)], &[read(1, 7, 8)]]);
    assert_eq!(late, [CLEAN, CLEAN, CLEAN, CLEAN]);
    let gone = judge(&[&[unknown], &[read(1, 3, 4)], &[read(0, 5, 6)], &[read(1, 7, 8)]]);
    assert_eq!(gone, [CLEAN, CLEAN, vec![ViolationKind::Stale], CLEAN]);
    // The unknown write may also take effect after a later acknowledged write, but only once.
    let over = judge(&[
        &[unknown],
        &[write(2, 3, 4)],
        &[read(2, 5, 6)],
        &[read(1, 7, 8)],
        &[write(3, 9, 10)],
        &[read(1, 11, 12)],
        &[read(3, 13, 14)],
    ]);
    assert_eq!(over, [CLEAN, CLEAN, CLEAN, CLEAN, CLEAN, vec![ViolationKind::Stale], CLEAN]);
}

#[test]
fn delete_of_unknown_outcome_may_take_effect_late_but_only_once() {
    let unknown = op(Action::Delete, 1, UNANSWERED);
    let nothing = |at| op(Action::Read(Content::Absent), at, at + 1);
    let kinds = judge(&[&[unknown], &[read(0, 3, 4)], &[nothing(5)], &[write(1, 7, 8)], &[nothing(9)]]);
    assert_eq!(kinds, [CLEAN, CLEAN, CLEAN, CLEAN, vec![ViolationKind::Lost]]);
}

#[test]
fn conditional_write_of_unknown_outcome_takes_effect_only_on_its_expected_value() {
    let swap = op(Action::Write { value: 1, expects: Some(Content::Value(0)) }, 1, UNANSWERED);
    assert_eq!(judge(&[&[swap], &[read(1, 3, 4)], &[read(1, 5, 6)]]), [CLEAN, CLEAN, CLEAN]);
    // Value 2 had replaced the expected value 0 before value 1 was read.
    let late = judge(&[&[swap], &[write(2, 3, 4)], &[read(2, 5, 6)], &[read(1, 7, 8)], &[read(2, 9, 10)]]);
    assert_eq!(late, [CLEAN, CLEAN, CLEAN, vec![ViolationKind::Stale], CLEAN]);
}

#[test]
fn only_the_read_that_breaks_linearizability_is_reported() {
    let window =
        [write(1, 1, 2), write(2, 3, 4), read(2, 5, 6), read(1, 7, 8), read(2, 9, 10), read(2, 1, 20)];
    let mut key = KeyState::holding(Content::Value(0));
    let result = key.judge(&window, false);
    let ops: Vec<Op> = result.offences.iter().map(|offence| offence.op).collect();
    assert_eq!(ops, [read(1, 7, 8)]);
    assert_eq!(key.judge(&[read(2, 21, 22)], true), WindowResult::default());
}

#[test]
fn two_successful_conditional_writes_on_the_same_value_are_a_violation() {
    let swap = |value, at| op(Action::Write { value, expects: Some(Content::Value(0)) }, at, at + 10);
    let kinds = judge(&[&[swap(1, 1), swap(2, 2)], &[read(2, 21, 22)]]);
    assert_eq!(kinds, [vec![ViolationKind::Condition], CLEAN]);
}

#[test]
fn too_many_writes_of_unknown_outcome_make_a_check_undecided() {
    let mut key = KeyState::holding(Content::Value(0));
    let unknown: Vec<Op> =
        (1..=UNANSWERED_KEPT as u32 + 1).map(|value| write(value, 1, UNANSWERED)).collect();
    assert!(key.judge(&unknown, false).undecided);
    assert!(!key.judge(&[write(90_000, 5, 6)], false).undecided);
    assert_eq!(key.judge(&[read(0, 7, 8)], false).offences[0].kind, ViolationKind::Stale);
}
