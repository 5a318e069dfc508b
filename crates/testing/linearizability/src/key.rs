//! The state of one key from window to window.

use std::collections::BTreeSet;
use std::fmt;

use crate::check::{self, Possible, Verdict};
use crate::history::{Action, Content, Op, UNANSWERED};

/// Maximum number of refused writes that are remembered for a key. If a read returns the value of an older refused
/// write, the read counts as stale and not as phantom.
const REFUSED_KEPT: usize = 64;
/// Maximum number of writes of unknown outcome that are remembered for a key, and maximum number of such deletes. If
/// there are more, the window counts as undecided.
const UNANSWERED_KEPT: usize = 4_096;
/// Largest window in which the check names the operations that cause a violation. For a larger window, a single
/// violation is reported.
const BLAME_OPS_MAX: usize = 512;

/// The kind of a violation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ViolationKind {
    /// At the end, the last acknowledged write is missing, and no other write replaced it.
    Lost,
    /// A read returned a value that had been replaced.
    Stale,
    /// A read returned a value that was never written to the key, or whose write was refused.
    Phantom,
    /// A conditional write took effect or was refused, in contradiction to what the key held.
    Condition,
}

impl ViolationKind {
    /// The name in reports.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::Lost => "lost",
            Self::Stale => "stale",
            Self::Phantom => "phantom",
            Self::Condition => "condition",
        }
    }
}

/// An operation that fits into no order, and the reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Offence {
    /// What it violates.
    pub kind: ViolationKind,
    /// The operation.
    pub op: Op,
    /// The reason.
    pub why: String,
}

impl fmt::Display for Offence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.op, self.why)
    }
}

/// The result for a window.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct WindowResult {
    /// Empty if the window is linearizable.
    pub offences: Vec<Offence>,
    /// Whether the search gave up, or too many outcomes are unknown. The audit of the key then starts again with the
    /// next window that has a single answered operation.
    pub undecided: bool,
}

/// What is known about a key between two windows.
#[derive(Debug)]
pub struct KeyState {
    /// What the key may hold. If this is empty, the content is unknown, and nothing is checked until a single operation
    /// reveals it.
    possible: Vec<Possible>,
    /// Writes of unknown outcome whose values have not been read.
    unanswered: Vec<Op>,
    /// Invocation times of deletes of unknown outcome, ascending.
    deletes: Vec<u64>,
    refused: BTreeSet<u32>,
}

impl KeyState {
    /// A key with this content.
    #[must_use]
    pub fn holding(content: Content) -> Self {
        let possible = vec![Possible { content, deletes_used: 0 }];
        Self { possible, unanswered: Vec::new(), deletes: Vec::new(), refused: BTreeSet::new() }
    }

    /// Checks the next window. `last`: the window is the final read of the key, so a missing write counts as lost.
    pub fn judge(&mut self, ops: &[Op], last: bool) -> WindowResult {
        let answered = self.take_answered(ops);
        let mut result = WindowResult::default();
        if self.unanswered.len() > UNANSWERED_KEPT || self.deletes.len() > UNANSWERED_KEPT {
            self.reset();
            return WindowResult { undecided: true, ..result };
        }
        if self.possible.is_empty() {
            self.restart_from(&answered);
            return result;
        }
        if let [op] = answered.as_slice()
            && self.check_single(op)
        {
            return result;
        }
        match self.check(&answered) {
            Verdict::Linearizable(possible) => self.settle(possible, &answered),
            Verdict::Undecided => {
                self.reset();
                result.undecided = true;
            }
            Verdict::Violated => result = self.find_offences(&answered, last),
        }
        result
    }

    /// Stores refused and unanswered operations for later. Returns the answered ones.
    fn take_answered(&mut self, ops: &[Op]) -> Vec<Op> {
        let mut answered = Vec::with_capacity(ops.len());
        for op in ops {
            match op.action {
                Action::Refused(value) => {
                    self.refused.insert(value);
                    if self.refused.len() > REFUSED_KEPT {
                        self.refused.pop_first();
                    }
                }
                Action::Write { .. } if op.answered == UNANSWERED => self.unanswered.push(*op),
                Action::Delete if op.answered == UNANSWERED => self.deletes.push(op.invoked),
                _ => answered.push(*op),
            }
        }
        self.deletes.sort_unstable();
        answered
    }

    /// Handles a window with a single operation, which usually needs no full check. Returns `false` if it needs one.
    fn check_single(&mut self, op: &Op) -> bool {
        let current = match op.action {
            Action::Read(content) if self.possible.iter().any(|p| p.content == content) => content,
            Action::Write { value, expects: None } => Content::Value(value),
            Action::Delete => Content::Absent,
            _ => return false,
        };
        let is_consistent = |p: &&Possible| op.mutates() || p.content == current;
        let used = self.possible.iter().filter(is_consistent).map(|p| p.deletes_used).min();
        self.possible.clear();
        self.possible.push(Possible { content: current, deletes_used: used.unwrap_or(0) });
        true
    }

    fn check(&self, answered: &[Op]) -> Verdict {
        let mut ops = answered.to_vec();
        ops.extend(self.observed_unanswered(answered));
        // A condition may have been refused because of any operation of unknown outcome, even a write whose value was
        // never read. So refused conditions are not checked while there are such operations.
        if self.unanswered.len() + self.deletes.len() > 0 {
            ops.retain(|op| !matches!(op.action, Action::Unmet(_)));
        }
        check::check(&self.possible, &ops, &self.deletes)
    }

    /// The writes of unknown outcome that must have taken effect, because their values were read.
    fn observed_unanswered(&self, answered: &[Op]) -> Vec<Op> {
        if self.unanswered.is_empty() {
            return Vec::new();
        }
        let mut seen: Vec<Content> = answered.iter().filter_map(|op| required_content(op.action)).collect();
        let mut effective: Vec<Op> = Vec::new();
        while let Some(content) = seen.pop() {
            let writes = |op: &&Op| matches!(op.action, Action::Write { value, .. } if Content::Value(value) == content);
            if let Some(op) = self.unanswered.iter().find(writes)
                && !effective.contains(op)
            {
                effective.push(*op);
                // A conditional write also proves the write of the value that it replaced.
                seen.extend(required_content(op.action));
            }
        }
        effective
    }

    fn settle(&mut self, possible: Vec<Possible>, answered: &[Op]) {
        let effective = self.observed_unanswered(answered);
        self.unanswered.retain(|op| !effective.contains(op));
        self.possible = possible;
    }

    fn reset(&mut self) {
        self.possible.clear();
        self.unanswered.clear();
        self.deletes.clear();
    }

    /// Restarts the audit of the key: a single answered operation reveals the content.
    fn restart_from(&mut self, answered: &[Op]) {
        if let [op] = answered {
            self.possible = match op.action {
                Action::Read(content) => vec![Possible { content, deletes_used: 0 }],
                Action::Write { value, .. } => {
                    vec![Possible { content: Content::Value(value), deletes_used: 0 }]
                }
                Action::Delete => vec![Possible { content: Content::Absent, deletes_used: 0 }],
                Action::Unmet(_) | Action::Refused(_) => return,
            };
            self.unanswered.clear();
            self.deletes.clear();
        }
    }

    /// Finds operations without which the window is linearizable, and continues as if they had not happened.
    fn find_offences(&mut self, answered: &[Op], is_last: bool) -> WindowResult {
        let mut result = WindowResult::default();
        if answered.len() > BLAME_OPS_MAX {
            let op = answered.iter().find(|op| !op.mutates()).copied().unwrap_or(answered[0]);
            result.offences.push(self.offence(op, is_last));
            self.reset();
            return result;
        }
        let mut accepted: Vec<Op> = answered.iter().filter(|op| op.mutates()).copied().collect();
        if !matches!(self.check(&accepted), Verdict::Linearizable(_)) {
            self.drop_broken_conditions(&mut accepted, &mut result);
        }
        let mut observations: Vec<Op> = answered.iter().filter(|op| !op.mutates()).copied().collect();
        observations.sort_by_key(|op| op.answered);
        for op in observations {
            accepted.push(op);
            if !matches!(self.check(&accepted), Verdict::Linearizable(_)) {
                accepted.pop();
                result.offences.push(self.offence(op, is_last));
            }
        }
        match self.check(&accepted) {
            Verdict::Linearizable(possible) => self.settle(possible, &accepted),
            _ => self.reset(),
        }
        result
    }

    /// Handles writes that contradict each other: removes the condition from those that do not fit, one by one.
    fn drop_broken_conditions(&mut self, writes: &mut Vec<Op>, result: &mut WindowResult) {
        writes.sort_by_key(|op| op.answered);
        let mut accepted: Vec<Op> = Vec::with_capacity(writes.len());
        for mut op in writes.drain(..) {
            accepted.push(op);
            if matches!(self.check(&accepted), Verdict::Linearizable(_)) {
                continue;
            }
            if let Action::Write { value, expects: Some(expected) } = op.action {
                let why = format!("it took effect, but {expected} cannot have been there");
                result.offences.push(Offence { kind: ViolationKind::Condition, op, why });
                op.action = Action::Write { value, expects: None };
                accepted.pop();
                accepted.push(op);
            }
        }
        *writes = accepted;
    }

    fn offence(&self, op: Op, is_last: bool) -> Offence {
        let expected: Vec<String> =
            self.possible.iter().take(4).map(|possible| possible.content.to_string()).collect();
        let expected = expected.join(" or ");
        let (kind, why) = match op.action {
            Action::Read(Content::Value(value)) if self.refused.contains(&value) => {
                (ViolationKind::Phantom, "its write was refused and must never be seen".to_owned())
            }
            Action::Read(content) if is_last => (
                ViolationKind::Lost,
                format!("{content} is there at the end, where {expected} was acknowledged"),
            ),
            Action::Read(content) => (
                ViolationKind::Stale,
                format!("{content} had been replaced; before this window there was {expected}"),
            ),
            Action::Unmet(content) => (
                ViolationKind::Condition,
                format!("it was refused although {content} was there all the time"),
            ),
            _ => (ViolationKind::Condition, "it fits into no order with the others".to_owned()),
        };
        Offence { kind, op, why }
    }
}

/// The content that an operation proves to have existed.
fn required_content(action: Action) -> Option<Content> {
    match action {
        Action::Read(content) => Some(content),
        Action::Write { expects, .. } => expects,
        _ => None,
    }
}

#[cfg(test)]
#[path = "key_tests.rs"]
mod tests;
