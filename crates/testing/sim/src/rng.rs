//! The only randomness of a run: a stream derived from its seed.

use std::time::Duration;

/// One million: all probabilities of the simulator are in parts per million.
pub const MILLION: u32 = 1_000_000;

/// A random stream with the distributions that scenarios need.
#[derive(Debug, Clone)]
pub struct Rng(ringway_base::Rng);

impl Rng {
    /// The stream of a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        // Neighbouring seeds differ in few bits; the first step spreads them.
        let mut rng = Self(ringway_base::Rng::new(seed ^ 0x5eed_0fa5_1d1e_u64));
        rng.next_u64();
        rng
    }

    /// The next 64 bits.
    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0.bits()
    }

    /// A uniform number below `bound`; 0 when `bound` is 0.
    pub fn below(&mut self, bound: usize) -> usize {
        self.0.index(bound)
    }

    /// A uniform number from `low` to `high`, both included.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below((high - low + 1) as usize) as u64
    }

    /// Returns `true` with a probability of `ppm` in a million.
    pub fn chance(&mut self, ppm: u32) -> bool {
        ppm > 0 && self.below(MILLION as usize) < ppm as usize
    }

    /// A uniform duration from `low` to `high`.
    pub fn time(&mut self, low: Duration, high: Duration) -> Duration {
        let span = high.saturating_sub(low).as_nanos() as usize;
        low + Duration::from_nanos(self.below(span + 1) as u64)
    }

    /// A random element; `None` when the slice is empty.
    pub fn pick<'a, T>(&mut self, among: &'a [T]) -> Option<&'a T> {
        let at = self.below(among.len());
        among.get(at)
    }

    /// A random element, each as often as its weight says; `None` when all weights are 0.
    pub(crate) fn pick_weighted<T: Copy>(&mut self, among: &[T], weights: &[u32]) -> Option<T> {
        let all = among.iter().zip(weights);
        let choices: Vec<T> =
            all.flat_map(|(it, weight)| std::iter::repeat_n(*it, *weight as usize)).collect();
        self.pick(&choices).copied()
    }

    /// Shuffles the slice (Fisher and Yates).
    pub fn shuffle<T>(&mut self, among: &mut [T]) {
        for last in (1..among.len()).rev() {
            let other = self.below(last + 1);
            among.swap(last, other);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_seeds_give_equal_random_numbers() {
        let draw = |seed| {
            let mut rng = Rng::new(seed);
            [rng.next_u64(), rng.next_u64(), rng.next_u64()]
        };
        assert_eq!(draw(7), draw(7));
        assert_ne!(draw(7), draw(8));
        assert!(draw(7)[0] != draw(7)[1] && draw(7)[1] != draw(7)[2]);
    }

    #[test]
    fn random_numbers_stay_within_their_bounds() {
        let mut rng = Rng::new(1);
        for _ in 0..1_000 {
            assert!(rng.below(3) < 3);
            assert!((5..=7).contains(&rng.between(5, 7)));
        }
        assert_eq!(rng.below(0), 0);
        assert!(!rng.chance(0));
        assert!(rng.chance(MILLION));
        let mut numbers = [1, 2, 3, 4, 5];
        rng.shuffle(&mut numbers);
        numbers.sort_unstable();
        assert_eq!(numbers, [1, 2, 3, 4, 5]);
    }
}
