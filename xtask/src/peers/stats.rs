//! Medians, and the ratios of measurements in pairs.

use std::fmt;

/// The median; `None` without values.
pub(crate) fn median(values: impl IntoIterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_unstable_by(f64::total_cmp);
    let middle = values.len() / 2;
    match values.len() {
        0 => None,
        length if length % 2 == 1 => Some(values[middle]),
        _ => Some(f64::midpoint(values[middle - 1], values[middle])),
    }
}

/// A median and its confidence interval.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct MedianEstimate {
    pub(crate) value: f64,
    /// The confidence interval of 95 %. With fewer than six rounds the confidence is lower.
    pub(crate) interval: (f64, f64),
}

impl MedianEstimate {
    /// The median of some values; `None` without values. The interval's bounds are order statistics (Conover,
    /// *Practical Nonparametric Statistics*, 3.2), which need no assumption about the distribution.
    fn of(values: impl IntoIterator<Item = f64>) -> Option<Self> {
        let mut values: Vec<f64> = values.into_iter().collect();
        values.sort_unstable_by(f64::total_cmp);
        let count = values.len();
        // A value is below the true median with probability 1/2, so the number of such values is binomial. The sum is
        // the probability of at most `outside` of them.
        let mut probability = 0.5_f64.powi(i32::try_from(count).ok()?);
        let mut sum = probability;
        let mut outside = 0;
        while outside < count / 2 {
            probability *= (count - outside) as f64 / (outside + 1) as f64;
            sum += probability;
            if sum > 0.025 {
                break;
            }
            outside += 1;
        }
        let interval = (*values.get(outside)?, values[count - 1 - outside]);
        Some(Self { value: median(values)?, interval })
    }
}

/// `0.70 (0.65 to 0.83)`.
impl fmt::Display for MedianEstimate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (low, high) = self.interval;
        write!(f, "{:.2}", self.value)?;
        if low < high { write!(f, " ({low:.2} to {high:.2})") } else { Ok(()) }
    }
}

/// The median of each round's ratio. Other work of the machine affects both values of a round, so their ratio hardly
/// changes.
pub(crate) fn paired_ratio(mine: &[f64], theirs: &[f64]) -> Option<MedianEstimate> {
    let both = mine.iter().zip(theirs).filter(|(_, theirs)| **theirs > 0.0);
    MedianEstimate::of(both.map(|(mine, theirs)| mine / theirs))
}

/// A random number generator. Its seed is not recorded, because any order of the peers will do.
pub(crate) struct Shuffler(u64);

impl Shuffler {
    pub(crate) fn new() -> Self {
        use std::hash::{BuildHasher, RandomState};
        Self(RandomState::new().hash_one(0) | 1)
    }

    /// Puts the things into a random order.
    pub(crate) fn shuffle<T>(&mut self, items: &mut [T]) {
        for last in (1..items.len()).rev() {
            // xorshift64
            self.0 ^= self.0 << 13;
            self.0 ^= self.0 >> 7;
            self.0 ^= self.0 << 17;
            items.swap(last, (self.0 % (last as u64 + 1)) as usize);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_is_the_middle_value_or_none_without_values() {
        assert_eq!(median([]), None);
        assert_eq!(median([3.0]), Some(3.0));
        assert_eq!(median([9.0, 1.0, 2.0]), Some(2.0));
        assert_eq!(median([9.0, 1.0, 2.0, 4.0]), Some(3.0));
    }

    #[test]
    fn benchmark_ratio_is_the_median_of_the_ratios_of_all_rounds() {
        // The machine was twice as slow in the second and third round. A ratio of medians would be distorted by that.
        let (mine, theirs) = ([10.0, 20.0, 22.0], [20.0, 40.0, 40.0]);
        assert_eq!(paired_ratio(&mine, &theirs), Some(MedianEstimate { value: 0.5, interval: (0.5, 0.55) }));
        assert_eq!(paired_ratio(&mine, &[0.0, 0.0, 0.0]), None);
        assert_eq!(paired_ratio(&[], &theirs), None);
    }

    /// The ranks are those of published tables for 95 %.
    #[test]
    fn the_confidence_interval_narrows_with_the_number_of_rounds() {
        for (rounds, low, high) in
            [(1, 1.0, 1.0), (6, 1.0, 6.0), (10, 2.0, 9.0), (30, 10.0, 21.0), (100, 40.0, 61.0)]
        {
            let middle = MedianEstimate::of((1..=rounds).rev().map(f64::from)).unwrap();
            assert_eq!(middle.interval, (low, high), "{rounds}");
        }
        assert_eq!(MedianEstimate::of([]), None);
    }

    #[test]
    fn shuffle_keeps_all_items_and_can_produce_every_order() {
        let mut shuffler = Shuffler(0x9e37_79b9_7f4a_7c15);
        let mut orders = std::collections::BTreeSet::new();
        for _ in 0..200 {
            let mut items = [1, 2, 3, 4];
            shuffler.shuffle(&mut items);
            let mut sorted = items;
            sorted.sort_unstable();
            assert_eq!(sorted, [1, 2, 3, 4]);
            orders.insert(items);
        }
        assert_eq!(orders.len(), 24, "every order is possible");
    }
}
