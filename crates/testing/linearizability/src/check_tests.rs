use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use super::*;
use crate::{KeyState, UNANSWERED};

const V0: Content = Content::Value(0);

fn write(value: u32, invoked: u64, answered: u64) -> Op {
    Op { action: Action::Write { value, expects: None }, invoked, answered }
}

fn read(value: u32, invoked: u64, answered: u64) -> Op {
    Op { action: Action::Read(Content::Value(value)), invoked, answered }
}

fn delete(invoked: u64, answered: u64) -> Op {
    Op { action: Action::Delete, invoked, answered }
}

fn from(content: Content) -> Vec<Possible> {
    vec![Possible { content, deletes_used: 0 }]
}

/// The possible final contents, starting from value 0; `None` if the history is not linearizable.
fn ends(ops: &[Op]) -> Option<Vec<Content>> {
    match check(&from(V0), ops, &[]) {
        Verdict::Linearizable(ends) => Some(ends.into_iter().map(|end| end.content).collect()),
        Verdict::Violated => None,
        Verdict::Undecided => panic!("undecided: {} operations", ops.len()),
    }
}

fn values(values: &[u32]) -> Option<Vec<Content>> {
    Some(values.iter().map(|value| Content::Value(*value)).collect())
}

#[test]
fn read_of_a_value_not_written_before_violates_linearizability() {
    assert_eq!(ends(&[read(1, 1, 2), write(1, 3, 4)]), None);
    assert_eq!(ends(&[read(7, 1, 2)]), None);
}

#[test]
fn linearizability_checker_rules_out_possible_initial_values_by_later_reads() {
    let start: Vec<Possible> =
        [1, 2, 3].map(|value| Possible { content: Content::Value(value), deletes_used: 0 }).into();
    let contents = |verdict| match verdict {
        Verdict::Linearizable(ends) => ends.into_iter().map(|end: Possible| end.content).collect(),
        other => panic!("{other:?}"),
    };
    assert_eq!(Some(contents(check(&start, &[read(2, 1, 2)], &[]))), values(&[2]));
    assert_eq!(Some(contents(check(&start, &[], &[]))), values(&[1, 2, 3]));
    assert_eq!(Some(contents(check(&start, &[write(9, 1, 2)], &[]))), values(&[9]));
    let two = [read(2, 1, 2), read(3, 3, 4)];
    assert_eq!(check(&start, &two, &[]), Verdict::Violated);
}

/// Tries every order with every selection of optional deletes: slow, but obviously correct.
fn by_brute_force(start: Content, ops: &[Op], deletes: &[u64]) -> BTreeMap<Content, u32> {
    let mut ends = BTreeMap::new();
    let optional: Vec<Op> = deletes.iter().map(|invoked| delete(*invoked, UNANSWERED)).collect();
    for used in 0..=optional.len() {
        let all = [ops, &optional[..used]].concat();
        permute(&mut Vec::new(), &all, start, &mut |end| {
            ends.entry(end).or_insert(used as u32);
        });
    }
    ends
}

fn permute(done: &mut Vec<usize>, ops: &[Op], current: Content, found: &mut impl FnMut(Content)) {
    if done.len() == ops.len() {
        return found(current);
    }
    for index in 0..ops.len() {
        let op = &ops[index];
        let waits = |other: usize| !done.contains(&other) && ops[other].answered < op.invoked;
        if done.contains(&index) || (0..ops.len()).any(waits) {
            continue;
        }
        let next = match op.action {
            Action::Read(content) => (content == current).then_some(current),
            Action::Unmet(content) => (content != current).then_some(current),
            Action::Write { value, expects } => {
                expects.is_none_or(|expected| expected == current).then_some(Content::Value(value))
            }
            Action::Delete => Some(Content::Absent),
            Action::Refused(_) => None,
        };
        if let Some(next) = next {
            done.push(index);
            permute(done, ops, next, found);
            done.pop();
        }
    }
}

/// Reproducible random numbers.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 += 1;
        BuildHasherDefault::<DefaultHasher>::default().hash_one(self.0) % bound
    }
}

#[test]
fn linearizability_checker_agrees_with_brute_force_on_random_histories() {
    let mut random = Random(0);
    let (mut good, mut bad, mut searched) = (0, 0, 0);
    for _ in 0..20_000 {
        let mixed = random.below(2) == 0;
        let writes = 1 + random.below(3) as u32;
        let mut ops = Vec::new();
        for value in 1..=writes {
            let expects = match random.below(6) {
                0 => Some(Content::Value(random.below(u64::from(writes) + 1) as u32)),
                1 if mixed => Some(Content::Absent),
                _ => None,
            };
            ops.push((Action::Write { value, expects }, random.below(5) == 0));
        }
        for _ in 0..random.below(4) {
            let content = Content::Value(random.below(u64::from(writes) + 1) as u32);
            ops.push(match random.below(if mixed { 6 } else { 3 }) {
                3 => (Action::Read(Content::Absent), false),
                4 => (Action::Delete, false),
                5 => (Action::Unmet(content), false),
                _ => (Action::Read(content), false),
            });
        }
        let span = 4 + random.below(16);
        let ops: Vec<Op> = ops
            .into_iter()
            .map(|(action, unanswered)| {
                let invoked = 1 + random.below(span);
                let answered = if unanswered { UNANSWERED } else { invoked + random.below(6) };
                Op { action, invoked, answered }
            })
            .collect();
        let mut deletes: Vec<u64> =
            (0..if mixed { random.below(3) } else { 0 }).map(|_| 1 + random.below(span)).collect();
        deletes.sort_unstable();
        let start = if random.below(3) == 0 { Content::Absent } else { V0 };
        let expected = by_brute_force(start, &ops, &deletes);
        let found: BTreeMap<Content, u32> = match check(&from(start), &ops, &deletes) {
            Verdict::Linearizable(ends) => {
                ends.into_iter().map(|end| (end.content, end.deletes_used)).collect()
            }
            Verdict::Violated => BTreeMap::new(),
            Verdict::Undecided => panic!("undecided: {ops:?}"),
        };
        // The check postpones deletes that are not needed, so it does not report orders that end with one.
        let needed: BTreeMap<Content, u32> = expected
            .iter()
            .filter(|(content, used)| {
                found.contains_key(content) || **content != Content::Absent || **used == 0
            })
            .map(|(content, used)| (*content, *used))
            .collect();
        assert_eq!(found, needed, "from {start}, unknown deletes {deletes:?}: {ops:#?}");
        assert_eq!(found.is_empty(), expected.is_empty(), "from {start}: {ops:#?}");
        searched += usize::from(needs_search(&ops));
        if found.is_empty() { bad += 1 } else { good += 1 }
    }
    assert!(good > 5_000 && bad > 5_000 && searched > 5_000, "{good} {bad} {searched}");
}

/// A write of unknown outcome may have taken effect or not. The comparison tries every subset of these writes.
#[test]
fn linearizability_checker_agrees_with_brute_force_for_unknown_outcomes() {
    let mut random = Random(0);
    let (mut good, mut bad) = (0, 0);
    for _ in 0..3_000 {
        let mut span = || {
            let invoked = 1 + random.below(14);
            (invoked, invoked + random.below(8))
        };
        let writes = [1, 2, 3].map(|value| (value, span()));
        let reads = [span(), span(), span(), span()];
        let reads = reads.map(|(invoked, answered)| read(random.below(4) as u32, invoked, answered));
        let (mut known, mut unknown) = (reads.to_vec(), Vec::new());
        for (value, (invoked, answered)) in writes {
            match random.below(3) {
                0 => unknown.push(write(value, invoked, UNANSWERED)),
                _ => known.push(write(value, invoked, answered)),
            }
        }
        let expected = (0..1_usize << unknown.len()).any(|selection| {
            let happened = (0..unknown.len()).filter(|n| selection >> n & 1 == 1).map(|n| unknown[n]);
            !by_brute_force(V0, &known.iter().copied().chain(happened).collect::<Vec<_>>(), &[]).is_empty()
        });
        let judged = KeyState::holding(V0).judge(&[&known[..], &unknown].concat(), false);
        assert_eq!(judged.offences.is_empty(), expected, "{known:#?} {unknown:#?}");
        if expected { good += 1 } else { bad += 1 }
    }
    assert!(good > 300 && bad > 300, "{good} {bad}");
}

#[test]
fn linearizability_checker_finds_an_invalid_read_after_400_concurrent_writes() {
    // 400 writes wait for a held partition together. Then readers see one of the values.
    let mut ops: Vec<Op> = (1..=400).map(|value| write(value, u64::from(value), 10_000)).collect();
    ops.extend((0..400).map(|n| read(77, 10_001 + n, 10_500 + n)));
    assert_eq!(ends(&ops), values(&[77]));
    ops.push(delete(5, 9_000));
    assert_eq!(ends(&ops), values(&[77]));
    ops.push(read(78, 20_000, 20_001));
    assert_eq!(ends(&ops), None);
}
