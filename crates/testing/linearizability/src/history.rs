//! The operations on one key, as the clients saw them.

use std::fmt;

/// The answer time of an operation that was never answered. The operation may take effect at any later time, or never.
pub const UNANSWERED: u64 = u64::MAX;

/// What a key can hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Content {
    /// No value.
    Absent,
    /// The value of the key's write with this number. 0 is the value from before the run.
    Value(u32),
}

impl fmt::Display for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Absent => f.write_str("nothing"),
            Self::Value(0) => f.write_str("the value from before the run"),
            Self::Value(n) => write!(f, "value {n}"),
        }
    }
}

/// The effect of an operation, as far as its client knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// The operation read this content.
    Read(Content),
    /// The operation wrote a value. `expects` is the content that a conditional write required.
    Write {
        /// Number of the write, unique for its key.
        value: u32,
        /// The required content, for a conditional write.
        expects: Option<Content>,
    },
    /// The operation deleted the value.
    Delete,
    /// A conditional write was refused because the key did not hold this content.
    Unmet(Content),
    /// The write with this number certainly did not take effect, so its value must never be read.
    Refused(u32),
}

/// One operation on a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Op {
    /// The effect.
    pub action: Action,
    /// When the first byte was about to be sent, in nanoseconds on the run's clock; at least 1.
    pub invoked: u64,
    /// When the response was complete, or [`UNANSWERED`].
    pub answered: u64,
}

impl Op {
    /// Whether the operation changes the content of the key.
    #[must_use]
    pub fn mutates(&self) -> bool {
        matches!(self.action, Action::Write { .. } | Action::Delete)
    }
}

impl fmt::Display for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.action {
            Action::Read(content) => write!(f, "read {content}")?,
            Action::Write { value, expects: None } => write!(f, "write value {value}")?,
            Action::Write { value, expects: Some(expected) } => {
                write!(f, "write value {value} if it holds {expected}")?;
            }
            Action::Delete => f.write_str("delete")?,
            Action::Unmet(expected) => write!(f, "conditional write refused: does not hold {expected}")?,
            Action::Refused(value) => write!(f, "write value {value}, refused")?,
        }
        let ms = |ns: u64| ns as f64 / 1e6;
        match self.answered {
            UNANSWERED => write!(f, " (sent {:.3} ms, outcome unknown)", ms(self.invoked)),
            answered => write!(f, " ({:.3} to {:.3} ms)", ms(self.invoked), ms(answered)),
        }
    }
}
