//! A random number generator whose sequence is determined by a seed.

/// SplitMix64 (Steele, Lea & Flood 2014). It costs one addition and three mixing steps for each number, and works with
/// every seed. It is predictable, so keys and nonces for encryption must not come from it.
#[derive(Debug, Clone)]
pub struct Rng(u64);

impl Rng {
    /// The generator with this seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// 64 uniform bits.
    #[inline]
    pub fn bits(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix(self.0)
    }

    /// 32 uniform bits.
    #[inline]
    pub fn bits_u32(&mut self) -> u32 {
        (self.bits() >> 32) as u32
    }

    /// A uniform number in `0..bound`, by a 128-bit product (Lemire 2019, without the rejection: for bounds below 2^32
    /// the bias is below 2^-32). 0 for a bound of 0.
    #[inline]
    pub fn below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.bits()) * u128::from(bound)) >> 64) as u64
    }

    /// Like [`Self::below`], for positions and counts.
    #[inline]
    pub fn index(&mut self, bound: usize) -> usize {
        self.below(bound as u64) as usize
    }

    /// A uniform number in `0.0..1.0` with 53 random bits.
    #[inline]
    pub fn fraction(&mut self) -> f64 {
        (self.bits() >> 11) as f64 / (1_u64 << 53) as f64
    }
}

/// A bijection of 64-bit numbers that removes patterns: the finaliser of SplitMix64.
#[must_use]
#[inline]
pub fn mix(number: u64) -> u64 {
    let z = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_generator_matches_its_reference_values() {
        let mut random = Rng::new(1_234_567);
        assert_eq!(random.bits(), 6_457_827_717_110_365_317);
        assert_eq!(random.bits(), 3_203_168_211_198_807_973);
    }

    #[test]
    fn random_numbers_stay_below_their_bound() {
        let mut random = Rng::new(7);
        assert!((0..1_000).all(|_| random.below(3) < 3 && random.fraction() < 1.0));
        assert_eq!(random.below(0), 0);
    }
}
