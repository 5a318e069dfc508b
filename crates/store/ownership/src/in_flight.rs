//! The entries on their way to one owner, and how long the link to this owner needs for them.
//!
//! A large append can take seconds on a narrow link, so its silence does not mean that it is lost. The primary therefore
//! repeats only small appends unasked. After large ones it sends an append without entries, which follows them on the link.
//! The owner then confirms the entries, or reports the gap.

use std::time::Duration;

use crate::types::Position;

/// Unconfirmed entries of up to this many bytes are repeated unasked: they take one packet, like the question.
const BLIND_REPEAT_BYTES_MAX: usize = 1_400;
/// Smallest append whose time measures the link, and not only latency and disk.
const MEASURED_BYTES_MIN: usize = 64 << 10;

/// What is known of the link to one owner.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LinkTimes {
    /// How long the owner took to confirm the last append that was timed.
    pub(crate) append: Duration,
    /// The same for the last large append, with its bytes.
    large_append: Option<(Duration, usize)>,
}

impl LinkTimes {
    pub(crate) fn record(&mut self, elapsed: Duration, bytes: usize) {
        self.append = elapsed;
        if bytes >= MEASURED_BYTES_MIN {
            self.large_append = Some((elapsed, bytes));
        }
    }

    /// How long so many bytes take. A link that has not been measured counts as one of 100 Mbit/s.
    fn transfer_time(self, bytes: usize) -> Duration {
        let (elapsed, measured_bytes) = self.large_append.unwrap_or((Duration::from_secs(1), 12_500_000));
        elapsed.mul_f64(bytes as f64 / measured_bytes as f64)
    }
}

/// The entries that an owner was sent, and has neither confirmed nor reported missing.
#[derive(Debug, Default)]
pub(crate) struct InFlight {
    last_seq: u64,
    /// Bytes that were sent since no entry was in flight.
    bytes: usize,
    timed: Option<TimedAppend>,
    /// The end of the owner's log in the report that made the primary send these entries.
    answered_gap: Option<Position>,
}

#[derive(Debug, Clone, Copy)]
struct TimedAppend {
    last_seq: u64,
    bytes: usize,
    sent_at: Duration,
}

impl InFlight {
    /// Nothing is in flight, because the owner has reported that its log ends at `last`.
    pub(crate) fn after_gap(last: Position) -> Self {
        Self { answered_gap: Some(last), ..Self::default() }
    }

    /// Records an append with entries.
    pub(crate) fn add(&mut self, now: Duration, last_seq: u64, bytes: usize) {
        if last_seq > self.last_seq {
            (self.last_seq, self.bytes) = (last_seq, self.bytes.saturating_add(bytes));
        }
        self.timed.get_or_insert(TimedAppend { last_seq, bytes, sent_at: now });
    }

    /// Takes the entries for lost. The timed append stays, because it measures how long the owner is silent.
    pub(crate) fn forget_entries(&mut self) {
        (self.last_seq, self.bytes) = (0, 0);
    }

    /// Records a confirmation. Returns the time and the bytes of the timed append, if it is confirmed.
    pub(crate) fn confirm(&mut self, now: Duration, seq: u64) -> Option<(Duration, usize)> {
        let timed = self.timed.take_if(|timed| timed.last_seq <= seq);
        if self.last_seq <= seq {
            *self = Self::default();
        }
        timed.map(|timed| (now.saturating_sub(timed.sent_at), timed.bytes))
    }

    /// The seq of the last entry in flight, if the entries are too large to be repeated unasked.
    pub(crate) fn large_through(&self) -> Option<u64> {
        (self.bytes > BLIND_REPEAT_BYTES_MAX).then_some(self.last_seq)
    }

    /// For how long the timed append has been unconfirmed.
    pub(crate) fn age(&self, now: Duration) -> Duration {
        self.timed.map_or(Duration::ZERO, |timed| now.saturating_sub(timed.sent_at))
    }

    /// When the timed append was first sent.
    pub(crate) fn sent_at(&self) -> Option<Duration> {
        self.timed.map(|timed| timed.sent_at)
    }

    /// Whether the report of a gap is probably older than the entries that fill this gap. Each append behind a lost one
    /// causes such a report. A report counts again once the entries have had twice their time on the link, or `time_max`.
    pub(crate) fn is_answered(
        &self,
        now: Duration,
        gap: Position,
        link: LinkTimes,
        time_max: Duration,
    ) -> bool {
        let time = link.transfer_time(self.bytes).max(link.append).saturating_mul(2).min(time_max);
        self.answered_gap == Some(gap) && self.large_through().is_some() && self.age(now) < time
    }
}
