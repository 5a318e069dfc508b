//! The search for a linearization of a window with deletes or refused conditions.

use std::collections::{BTreeSet, HashSet};

use crate::check::{self, Possible};
use crate::history::{Action, Content, Op};

/// Maximum number of states that a search visits before it gives up: at worst about a second on one core, and 50 MB.
pub(crate) const STEPS_MAX: usize = 100_000;

/// The result of a search.
#[derive(Debug)]
pub(crate) enum SearchResult {
    /// The possible final contents; empty if the window is not linearizable.
    Ends(Vec<Possible>),
    /// The search needed more than [`STEPS_MAX`] states.
    GaveUp,
}

/// The possible final contents of the window. The search uses as few deletes of unknown outcome as possible, because an
/// unused delete may still take effect later.
pub(crate) fn ends(start: Possible, ops: &[Op], deletes: &[u64]) -> SearchResult {
    let window = Window::new(ops, deletes);
    let mut ends = Vec::new();
    // A window never needs more deletes of unknown outcome than it has operations that may need an absent value.
    let used_max = window.deletes.len().min(start.deletes_used as usize + window.absences());
    for last in window.possible_last_contents(start.content) {
        for used in start.deletes_used as usize..=used_max {
            match window.search(start, last, used) {
                Some(true) => {
                    ends.push(Possible {
                        content: last,
                        deletes_used: u32::try_from(used).unwrap_or(u32::MAX),
                    });
                    break;
                }
                Some(false) => {}
                None => return SearchResult::GaveUp,
            }
        }
    }
    SearchResult::Ends(ends)
}

/// A set of operations, by index.
type Set = Box<[u64]>;

fn has(set: &Set, index: usize) -> bool {
    set[index / 64] >> (index % 64) & 1 == 1
}

fn without(set: &mut Set, index: usize) {
    set[index / 64] &= !(1 << (index % 64));
}

/// The operations of a window, sorted for the search.
struct Window<'a> {
    /// Sorted by invocation.
    ops: Vec<Op>,
    /// Indexes into `ops`, sorted by answer.
    by_answer: Vec<usize>,
    deletes: &'a [u64],
}

/// A state of the search: the operations that have no place in the order yet, and the possible next steps.
struct SearchState {
    pending: Set,
    used: usize,
    next: Vec<Step>,
}

#[derive(Debug, Clone, Copy)]
enum Step {
    /// The operation at this index takes effect.
    Take(usize),
    /// A delete of unknown outcome takes effect.
    UnknownDelete,
}

impl<'a> Window<'a> {
    fn new(ops: &[Op], deletes: &'a [u64]) -> Self {
        let mut ops = ops.to_vec();
        ops.sort_by_key(|op| (op.invoked, op.answered));
        let mut by_answer: Vec<usize> = (0..ops.len()).collect();
        by_answer.sort_by_key(|index| ops[*index].answered);
        Self { ops, by_answer, deletes }
    }

    /// Maximum number of operations for which the key may have to be absent.
    fn absences(&self) -> usize {
        let needs_absence = |op: &&Op| {
            matches!(
                op.action,
                Action::Read(Content::Absent) | Action::Write { expects: Some(Content::Absent), .. }
            )
        };
        // A refused condition may also be explained by an absent value.
        let unmet = self.ops.iter().filter(|op| matches!(op.action, Action::Unmet(_))).count();
        self.ops.iter().filter(needs_absence).count() + unmet
    }

    /// Candidates for the final content: an absent value, and the possible results if all operations without a unique
    /// value are ignored.
    fn possible_last_contents(&self, start: Content) -> BTreeSet<Content> {
        let unique = self.ops.iter().filter_map(|op| match op.action {
            Action::Read(Content::Value(_)) => Some(*op),
            Action::Write { value, expects } => {
                let expects = expects.filter(|expected| *expected != Content::Absent);
                Some(Op { action: Action::Write { value, expects }, ..*op })
            }
            _ => None,
        });
        let unique: Vec<Op> = unique.collect();
        let mut last_contents = BTreeSet::from_iter(check::clusters_end(start, &unique));
        if !last_contents.is_empty() {
            last_contents.insert(Content::Absent);
        }
        last_contents
    }

    /// Whether there is an order that ends with `last` and uses at most `used_max` deletes of unknown outcome; `None`
    /// after [`STEPS_MAX`] states.
    fn search(&self, start: Possible, last: Content, used_max: usize) -> Option<bool> {
        let mut all: Set = vec![0; self.ops.len().div_ceil(64)].into();
        (0..self.ops.len()).for_each(|index| all[index / 64] |= 1 << (index % 64));
        let mut visited: HashSet<(Set, Content, usize)> = HashSet::new();
        let mut path: Vec<SearchState> = Vec::new();
        let mut next_state = Some((all, start.content, start.deletes_used as usize));
        loop {
            if let Some((mut pending, current, used)) = next_state.take() {
                self.observe(&mut pending, current);
                if pending.iter().all(|word| *word == 0) && current == last {
                    return Some(true);
                }
                if visited.insert((pending.clone(), current, used)) {
                    if visited.len() > STEPS_MAX {
                        return None;
                    }
                    let next = self.steps(&pending, current, last, used < used_max, used);
                    path.push(SearchState { pending, used, next });
                }
            }
            let Some(state) = path.last_mut() else { return Some(false) };
            match state.next.pop() {
                None => drop(path.pop()),
                Some(Step::UnknownDelete) => {
                    let mut pending = state.pending.clone();
                    self.take_hidden_writes(&mut pending, [last, Content::Absent]);
                    next_state = Some((pending, Content::Absent, state.used + 1));
                }
                Some(Step::Take(index)) => {
                    let mut pending = state.pending.clone();
                    let current = match self.ops[index].action {
                        Action::Write { value, .. } => Content::Value(value),
                        _ => Content::Absent,
                    };
                    if !matches!(self.ops[index].action, Action::Write { expects: Some(_), .. }) {
                        self.take_hidden_writes(&mut pending, [last, current]);
                    }
                    without(&mut pending, index);
                    next_state = Some((pending, current, state.used));
                }
            }
        }
    }

    /// Applies every read and refused condition that can come next and agrees with the current content. Reads and
    /// refused conditions do not change the content, so applying them immediately never rules out an order.
    fn observe(&self, pending: &mut Set, current: Content) {
        loop {
            let matching: Vec<usize> = self
                .enabled(pending)
                .filter(|index| match self.ops[*index].action {
                    Action::Read(content) => content == current,
                    Action::Unmet(content) => content != current,
                    _ => false,
                })
                .collect();
            if matching.is_empty() {
                return;
            }
            matching.into_iter().for_each(|index| without(pending, index));
        }
    }

    /// The operations that can come next: those that were invoked no later than the first answer among all remaining
    /// ones.
    fn enabled<'s>(&'s self, pending: &'s Set) -> impl Iterator<Item = usize> + 's {
        let limit = self.first_answer(pending, |_| true);
        self.remaining(pending).take_while(move |index| self.ops[*index].invoked <= limit)
    }

    fn remaining<'s>(&'s self, pending: &'s Set) -> impl Iterator<Item = usize> + 's {
        pending.iter().enumerate().flat_map(|(word, bits)| {
            let mut bits = *bits;
            std::iter::from_fn(move || {
                let bit = (bits != 0).then(|| bits.trailing_zeros() as usize)?;
                bits &= bits - 1;
                Some(word * 64 + bit)
            })
        })
    }

    fn first_answer(&self, pending: &Set, counts: impl Fn(&Op) -> bool) -> u64 {
        let first = self.by_answer.iter().find(|index| has(pending, **index) && counts(&self.ops[**index]));
        first.map_or(u64::MAX, |index| self.ops[*index].answered)
    }

    /// Call this directly before an unconditional change. Applies every unconditional write that can come next and
    /// whose value is neither in `required` nor seen by a remaining operation. The change overwrites these values at
    /// once, so nobody sees them. Without this step, the search would try all orders of many concurrent writes.
    ///
    /// A condition may have been refused because of such a write. If that is possible, no write is applied here.
    fn take_hidden_writes(&self, pending: &mut Set, required: [Content; 2]) {
        let mut seen = BTreeSet::from(required);
        let mut refused_conditions: Vec<Content> = Vec::new();
        for index in self.remaining(pending) {
            match self.ops[index].action {
                Action::Unmet(content) => refused_conditions.push(content),
                Action::Read(content) | Action::Write { expects: Some(content), .. } => {
                    seen.insert(content);
                }
                _ => {}
            }
        }
        let may_still_occur = |content: Content| {
            let writes = |index: usize| match self.ops[index].action {
                Action::Write { value, .. } => Content::Value(value) == content,
                _ => false,
            };
            content == Content::Absent || self.remaining(pending).any(writes)
        };
        if refused_conditions.into_iter().any(may_still_occur) {
            return;
        }
        loop {
            let hidden: Vec<usize> = self
                .enabled(pending)
                .filter(|index| match self.ops[*index].action {
                    Action::Write { value, expects: None } => !seen.contains(&Content::Value(value)),
                    _ => false,
                })
                .collect();
            if hidden.is_empty() {
                return;
            }
            hidden.into_iter().for_each(|index| without(pending, index));
        }
    }

    /// The possible next changes. The most urgent one is last, because it is tried first.
    fn steps(
        &self,
        pending: &Set,
        current: Content,
        last: Content,
        may_delete: bool,
        used: usize,
    ) -> Vec<Step> {
        let mut successors = Vec::new();
        for index in self.remaining(pending) {
            match self.ops[index].action {
                // The current value still has a read that cannot come next. A unique value never returns after it was
                // overwritten, so there is no order.
                Action::Read(content) if content == current && current != Content::Absent => {
                    return Vec::new();
                }
                Action::Write { expects: Some(expected), .. }
                    if expected == current && current != Content::Absent =>
                {
                    successors.push(index);
                }
                _ => {}
            }
        }
        // Two conditional writes that replaced the same value contradict each other.
        if successors.len() > 1 {
            return Vec::new();
        }
        let successor = successors.first().copied();
        let mutations = self.remaining(pending).filter(|index| self.ops[*index].mutates()).count();
        let mut delete: Option<usize> = None;
        let mut writes: Vec<usize> = Vec::new();
        for index in self.enabled(pending) {
            match self.ops[index].action {
                // Deletes differ only in their latest possible time, so the one that was answered first goes first.
                Action::Delete if successor.is_none() => {
                    let is_earlier = |other: usize| self.ops[index].answered < self.ops[other].answered;
                    delete = Some(delete.filter(|other| !is_earlier(*other)).unwrap_or(index));
                }
                Action::Write { value, expects } => {
                    let value = Content::Value(value);
                    let is_successor = successor.is_none_or(|successor| successor == index);
                    let may_run_now = value != last || mutations == 1;
                    let is_condition_met = expects.is_none_or(|expected| expected == current);
                    if is_successor && is_condition_met && may_run_now && self.can_begin(pending, value) {
                        writes.push(index);
                    }
                }
                _ => {}
            }
        }
        writes.extend(delete);
        writes.sort_by_key(|index| std::cmp::Reverse(self.ops[*index].answered));
        let mut steps: Vec<Step> = writes.into_iter().map(Step::Take).collect();
        let limit = self.first_answer(pending, |_| true);
        let invoked = self.deletes.get(used).is_some_and(|invoked| *invoked <= limit);
        if may_delete && invoked && successor.is_none() && current != Content::Absent {
            steps.insert(0, Step::UnknownDelete);
        }
        steps
    }

    /// Whether the value can be written next, and read by all its reads, before any other operation must take effect.
    fn can_begin(&self, pending: &Set, value: Content) -> bool {
        let of_value = |op: &Op| match op.action {
            Action::Read(content) => content == value,
            Action::Write { value: written, .. } => Content::Value(written) == value,
            _ => false,
        };
        let reads = self.remaining(pending).map(|index| &self.ops[index]).filter(|op| of_value(op));
        let last_invoked = reads.map(|op| op.invoked).max().unwrap_or(0);
        let others = |op: &Op| !of_value(op) && !matches!(op.action, Action::Unmet(_));
        last_invoked <= self.first_answer(pending, others)
    }
}
