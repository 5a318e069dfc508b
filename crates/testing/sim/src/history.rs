//! The operations on one key, as the simulated clients saw them, and the check whether they are linearizable.

use std::collections::BTreeMap;
use std::time::Duration;

use ringway_linearizability::{Action, Content, KeyState, Op, UNANSWERED};

use crate::store::Value;

/// What a key holds before its first write. Simulated clients delete nothing, so a key never returns to this state. So
/// it can count as a unique value, and the check needs no slow search (see `ringway-linearizability`).
const NO_VALUE: u32 = 0;

/// The outcome of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// Acknowledged at this time.
    Acknowledged(Duration),
    /// Unknown: the write may take effect at any time, or never.
    Unknown,
    /// Refused: the write never takes effect.
    Refused,
}

/// All operations on one key, as clients saw them.
#[derive(Debug, Clone, Default)]
pub struct KeyHistory {
    writes: BTreeMap<Value, Op>,
    reads: Vec<Op>,
}

impl KeyHistory {
    /// A write began. No other write may have the same value.
    pub(crate) fn write_began(&mut self, value: Value, at: Duration) {
        let action = Action::Write { value: number(value), expects: None };
        self.writes.insert(value, Op { action, invoked: nanos(at), answered: UNANSWERED });
    }

    /// A write ended.
    pub(crate) fn write_ended(&mut self, value: Value, fate: Fate) {
        let Some(write) = self.writes.get_mut(&value) else { return };
        match fate {
            Fate::Acknowledged(at) => write.answered = nanos(at),
            Fate::Unknown => write.answered = UNANSWERED,
            Fate::Refused => write.action = Action::Refused(number(value)),
        }
    }

    /// A read ended. `None`: the key had no value.
    pub fn read(&mut self, began: Duration, ended: Duration, value: Option<Value>) {
        let action = Action::Read(Content::Value(value.map_or(NO_VALUE, number)));
        self.reads.push(Op { action, invoked: nanos(began), answered: nanos(ended) });
    }

    /// Checks whether the history is linearizable.
    ///
    /// # Errors
    /// The history is not linearizable, or too many writes have an unknown outcome. In the first case, the message
    /// names the first operation that contradicts the others, and the reason.
    pub fn check(&self) -> Result<(), String> {
        let ops: Vec<Op> = self.writes.values().chain(&self.reads).copied().collect();
        let result = KeyState::holding(Content::Value(NO_VALUE)).judge(&ops, false);
        match result.offences.first() {
            Some(offence) => Err(offence.to_string()),
            None if result.undecided => Err("too many writes have an unknown outcome".to_owned()),
            None => Ok(()),
        }
    }
}

/// Values are numbered from 1, and a run writes far fewer than 2^32.
fn number(value: Value) -> u32 {
    value as u32
}

fn nanos(time: Duration) -> u64 {
    time.as_nanos() as u64
}

#[cfg(test)]
mod tests;
