//! Sets of positions in a list of routes or rules.

use std::ops::Range;

const WORD_BITS: usize = u64::BITS as usize;

/// A set with one bit for each position. Its size is fixed, so a lookup allocates nothing.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Positions([u64; Self::CAPACITY / WORD_BITS]);

impl Positions {
    pub(crate) const CAPACITY: usize = 1_024;

    pub(super) fn insert(&mut self, position: usize) {
        self.0[position / WORD_BITS] |= 1 << (position % WORD_BITS);
    }

    #[inline]
    pub(crate) fn unite(&mut self, other: &Self) {
        for (own, other) in self.0.iter_mut().zip(&other.0) {
            *own |= other;
        }
    }

    #[inline]
    pub(super) fn intersect(&mut self, other: &Self) {
        for (own, other) in self.0.iter_mut().zip(&other.0) {
            *own &= other;
        }
    }

    /// The lowest position that is `start` or higher.
    #[inline]
    fn first_from(&self, start: usize) -> Option<usize> {
        let mut at = start / WORD_BITS;
        let mut word = self.0.get(at)? & (u64::MAX << (start % WORD_BITS));
        while word == 0 {
            at += 1;
            word = *self.0.get(at)?;
        }
        Some(at * WORD_BITS + word.trailing_zeros() as usize)
    }
}

/// The positions that a search must judge, in ascending order.
#[derive(Debug)]
pub(crate) struct Candidates {
    /// The part of the list that is left.
    pub(crate) range: Range<usize>,
    /// The result of a lookup. Without one, the whole range is judged.
    pub(crate) found: Option<Positions>,
}

impl Iterator for Candidates {
    type Item = usize;

    #[inline]
    fn next(&mut self) -> Option<usize> {
        if let Some(found) = &self.found {
            self.range.start = found.first_from(self.range.start)?;
        }
        self.range.next()
    }
}
