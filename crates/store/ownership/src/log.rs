//! The tail of a partition's log: the same entries in memory as on disk.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::types::{Entry, Position};

/// Entries without gaps after `trimmed`.
#[derive(Debug, Clone)]
pub(crate) struct Log {
    trimmed: Position,
    entries: VecDeque<Arc<Entry>>,
    bytes: usize,
    /// The seq of the first entry that the store cannot read.
    unreadable: Option<u64>,
}

impl Log {
    /// An empty log that continues after `base`.
    pub(crate) fn starting_after(base: Position) -> Self {
        Self { trimmed: base, entries: VecDeque::new(), bytes: 0, unreadable: None }
    }

    /// The last trimmed position. All entries up to this position are applied.
    pub(crate) fn trimmed(&self) -> Position {
        self.trimmed
    }

    pub(crate) fn last(&self) -> Position {
        self.entries.back().map_or(self.trimmed, |entry| entry.position)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The seq of the first entry that the store cannot read. It stays in the log, because this owner may have
    /// acknowledged it, and is never applied.
    pub(crate) fn unreadable(&self) -> Option<u64> {
        self.unreadable
    }

    /// Marks an entry that the store cannot read.
    pub(crate) fn mark_unreadable(&mut self, seq: u64) {
        self.unreadable = Some(self.unreadable.map_or(seq, |first| first.min(seq)));
    }

    pub(crate) fn get(&self, seq: u64) -> Option<&Arc<Entry>> {
        let index = seq.checked_sub(self.trimmed.seq + 1)?;
        self.entries.get(usize::try_from(index).ok()?)
    }

    /// The position of an entry in the log, or of the last trimmed entry.
    pub(crate) fn position(&self, seq: u64) -> Option<Position> {
        if seq == self.trimmed.seq {
            return Some(self.trimmed);
        }
        self.get(seq).map(|entry| entry.position)
    }

    pub(crate) fn contains(&self, position: Position) -> bool {
        self.position(position.seq) == Some(position)
    }

    /// The last position of this log whose seq and epoch are both at most those of `bound`. Another log that ends at
    /// `bound` cannot match this log after the returned position.
    pub(crate) fn last_up_to(&self, bound: Position) -> Option<Position> {
        let mut seq = bound.seq.min(self.last().seq);
        loop {
            let position = self.position(seq)?;
            if position.epoch <= bound.epoch {
                return Some(position);
            }
            seq = seq.checked_sub(1)?;
        }
    }

    /// Entries after `seq`, within both bounds. A first entry larger than `bytes_max` is returned alone.
    pub(crate) fn after(&self, seq: u64, entries_max: usize, bytes_max: usize) -> Vec<Arc<Entry>> {
        let mut bytes = 0;
        let mut entries = Vec::new();
        let mut next = seq + 1;
        while let Some(entry) = self.get(next) {
            bytes += entry.bytes();
            if entries.len() == entries_max || (bytes > bytes_max && !entries.is_empty()) {
                break;
            }
            entries.push(entry.clone());
            next += 1;
        }
        entries
    }

    /// Entries from `first` through `last`.
    pub(crate) fn range(&self, first: u64, last: u64) -> Vec<Arc<Entry>> {
        (first..=last).map_while(|seq| self.get(seq).cloned()).collect()
    }

    /// Removes all entries after `seq`.
    pub(crate) fn truncate_after(&mut self, seq: u64) {
        while self.entries.back().is_some_and(|entry| entry.position.seq > seq) {
            if let Some(entry) = self.entries.pop_back() {
                self.bytes -= entry.bytes();
            }
        }
        self.unreadable = self.unreadable.filter(|unreadable| *unreadable <= seq);
    }

    /// Appends the entry that follows the last one.
    pub(crate) fn push(&mut self, entry: Arc<Entry>) {
        debug_assert_eq!(entry.position.seq, self.last().seq + 1, "the log has no gaps");
        self.bytes += entry.bytes();
        self.entries.push_back(entry);
    }

    /// Removes entries up to `seq` from the front, and returns the last trimmed position.
    pub(crate) fn trim(&mut self, seq: u64) -> Position {
        while self.entries.front().is_some_and(|entry| entry.position.seq <= seq) {
            if let Some(entry) = self.entries.pop_front() {
                self.bytes -= entry.bytes();
                self.trimmed = entry.position;
            }
        }
        self.trimmed
    }

    /// The seq up to which the log has to be trimmed, so that the remaining entries are within both bounds. The log may
    /// exceed its bounds by a quarter, so that entries are trimmed in groups.
    pub(crate) fn excess(&self, entries_max: usize, bytes_max: usize) -> u64 {
        let exceeds = |len: usize, max: usize| len > max.saturating_add(max / 4);
        if !exceeds(self.entries.len(), entries_max) && !exceeds(self.bytes, bytes_max) {
            return self.trimmed.seq;
        }
        let mut remaining = (self.entries.len(), self.bytes);
        let mut through = self.trimmed.seq;
        for entry in &self.entries {
            if remaining.0 <= entries_max && remaining.1 <= bytes_max {
                break;
            }
            remaining = (remaining.0 - 1, remaining.1 - entry.bytes());
            through = entry.position.seq;
        }
        through
    }

    /// Positions by which another node finds a match: the end, then back in steps that double.
    pub(crate) fn samples(&self) -> Vec<Position> {
        let mut samples = Vec::new();
        let (mut seq, mut step) = (self.last().seq, 1);
        while let Some(position) = self.position(seq) {
            samples.push(position);
            let Some(earlier) = seq.checked_sub(step) else { break };
            (seq, step) = (earlier, step * 2);
        }
        if samples.last() != Some(&self.trimmed) {
            samples.push(self.trimmed);
        }
        samples
    }

    /// Whether the last two positions ascend, which is an invariant. *Cost*: constant.
    pub(crate) fn is_sound(&self) -> bool {
        let last = self.last();
        last.seq == 0 || self.position(last.seq - 1).is_none_or(|previous| previous < last)
    }
}
