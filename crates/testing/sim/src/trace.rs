//! Where the trace of a run goes: nowhere, to stderr, or to a tape that keeps its last lines.

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Lines that a tape keeps: enough to see what led to a violation.
pub(crate) const TAPE_LINES_MAX: usize = 40;

/// The destination of a run's trace. It does not influence the run.
#[derive(Clone, Default)]
pub enum Trace {
    /// Trace nothing.
    #[default]
    Off,
    /// Print every line to stderr.
    Aloud,
    /// Keep the last lines on a tape, which outlives a run that ends in a panic.
    Kept(Tape),
}

impl Trace {
    /// [`Self::Aloud`] or [`Self::Off`].
    #[must_use]
    pub(crate) fn aloud(wanted: bool) -> Self {
        if wanted { Self::Aloud } else { Self::Off }
    }

    /// Traces a line. *Cost*: with [`Self::Off`], the text is not even formatted.
    pub fn write(&self, what: impl FnOnce() -> String) {
        match self {
            Self::Off => {}
            Self::Aloud => eprintln!("{}", what()),
            Self::Kept(tape) => tape.lock().push(what()),
        }
    }

    /// Counts a step of the run.
    pub fn step(&self) {
        if let Self::Kept(tape) = self {
            tape.lock().steps += 1;
        }
    }
}

/// Debug output of run options names only the kind of trace.
impl fmt::Debug for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Off => "Off",
            Self::Aloud => "Aloud",
            Self::Kept(_) => "Kept",
        })
    }
}

/// The last lines of a trace, and the number of steps. Clones share one tape.
#[derive(Debug, Clone, Default)]
pub struct Tape(Arc<Mutex<TapeContents>>);

#[derive(Debug, Default)]
struct TapeContents {
    lines: VecDeque<String>,
    steps: u64,
}

impl TapeContents {
    fn push(&mut self, line: String) {
        if self.lines.len() == TAPE_LINES_MAX {
            self.lines.pop_front();
        }
        self.lines.push_back(line);
    }
}

impl Tape {
    /// The last lines, oldest first.
    #[must_use]
    pub fn lines(&self) -> Vec<String> {
        self.lock().lines.iter().cloned().collect()
    }

    /// Number of steps counted.
    #[must_use]
    pub fn steps(&self) -> u64 {
        self.lock().steps
    }

    /// A panic in the run poisons the lock and leaves the lines intact.
    fn lock(&self) -> MutexGuard<'_, TapeContents> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trace_buffer_keeps_the_last_lines_and_counts_all_steps() {
        let tape = Tape::default();
        let trace = Trace::Kept(tape.clone());
        for line in 0..TAPE_LINES_MAX + 3 {
            trace.step();
            trace.write(|| line.to_string());
        }
        assert_eq!((tape.lines().len(), tape.steps()), (TAPE_LINES_MAX, TAPE_LINES_MAX as u64 + 3));
        assert_eq!(tape.lines().first().map(String::as_str), Some("3"));
    }

    #[test]
    fn a_disabled_trace_formats_nothing() {
        Trace::Off.write(|| unreachable!("the text is not built"));
    }
}
