//! Seeded random numbers. Replicas must draw the same ones, for example in `SPOP`, so the
//! algorithm is fixed: SplitMix64 (Steele, Lea and Flood, 2014).

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

/// A sequence of random numbers. Even adjacent seeds give unrelated first numbers.
#[derive(Clone, Debug)]
pub struct Random(SplitMix64);

impl Random {
    /// Starts the sequence with this seed.
    #[inline]
    pub fn new(seed: u64) -> Random {
        Random(SplitMix64::seed_from_u64(seed))
    }

    /// Returns 64 random bits.
    #[inline]
    pub fn bits(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a number below `bound`, or 0 if that is 0.
    #[inline]
    pub fn below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.bits()) * u128::from(bound)) >> 64) as u64
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn sequence_is_the_published_one() {
        assert_eq!(super::Random::new(0).bits(), 0xe220_a839_7b1d_cdaf);
    }
}
