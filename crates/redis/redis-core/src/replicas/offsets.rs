//! The replication offsets that a primary has had, and when.

use std::collections::VecDeque;
use std::time::Duration;

use ringway_resp::reply::info_field;

/// The samples cover at least a minute. The lag of a replica that is further behind is not known.
const SAMPLES_MAX: usize = 300;

/// A place in a replication stream.
#[derive(Debug, Clone)]
pub(super) struct Position {
    /// `master_replid`. Offsets of different histories cannot be compared.
    history: String,
    offset: u64,
}

#[derive(Default)]
pub(super) struct Offsets {
    history: String,
    /// Each offset with the last time at which a question for it was sent. It covers all writes before that time.
    samples: VecDeque<(u64, Duration)>,
}

impl Position {
    pub(super) fn from_info(info: &str) -> Option<Self> {
        let offset = info_field(info, "master_repl_offset")?.parse().ok()?;
        Some(Self { history: info_field(info, "master_replid")?.to_owned(), offset })
    }
}

impl Offsets {
    pub(super) fn add(&mut self, Position { history, offset }: Position, asked_at: Duration) {
        if history != self.history {
            *self = Self { history, samples: VecDeque::new() };
        }
        self.samples.retain(|(earlier, _)| *earlier < offset);
        self.samples.push_back((offset, asked_at));
        if self.samples.len() > SAMPLES_MAX {
            self.samples.pop_front();
        }
    }

    /// The time of the newest sample.
    pub(super) fn sampled_at(&self) -> Option<Duration> {
        self.samples.back().map(|(_, at)| *at)
    }

    /// The time up to which a replica at this position has all writes.
    pub(super) fn complete_until(&self, replica: &Position) -> Result<Duration, &'static str> {
        if replica.history != self.history {
            return Err("it does not replicate this primary");
        }
        let reached = self.samples.iter().rfind(|(offset, _)| *offset <= replica.offset);
        reached.map(|(_, at)| *at).ok_or(super::LAGS)
    }
}
