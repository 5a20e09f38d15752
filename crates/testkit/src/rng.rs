//! Seeded random numbers, so that a failing test can be rerun with the seed that it printed.

use rand_chacha::ChaCha8Rng;
use rand_core::{Rng, SeedableRng};
use std::ops::Range;

/// A deterministic random number generator. Its sequence is the same on every platform.
#[derive(Debug)]
pub struct SeededRng(ChaCha8Rng);

impl SeededRng {
    /// Creates a generator. Equal seeds give equal sequences.
    pub fn new(seed: u64) -> SeededRng {
        SeededRng(ChaCha8Rng::seed_from_u64(seed))
    }

    /// Returns 32 random bits.
    pub fn u32(&mut self) -> u32 {
        self.0.next_u32()
    }

    /// Returns 64 random bits.
    pub fn u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a number in `range`, which must not be empty.
    #[track_caller]
    pub fn range(&mut self, range: Range<u64>) -> u64 {
        assert!(!range.is_empty(), "cannot choose from an empty range");
        range.start + self.u64() % (range.end - range.start)
    }

    /// Returns an index or a count in `0..bound`.
    #[track_caller]
    pub fn below(&mut self, bound: usize) -> usize {
        self.range(0..bound as u64) as usize
    }

    /// Returns `true` with probability `1 / n`.
    pub fn one_in(&mut self, n: usize) -> bool {
        self.below(n) == 0
    }

    /// Returns `true` with probability `n / 1000`.
    pub fn per_mille(&mut self, n: usize) -> bool {
        self.below(1000) < n
    }

    /// Returns a random element of `from`, which must not be empty.
    #[track_caller]
    pub fn pick<T: Clone>(&mut self, from: &[T]) -> T {
        from[self.below(from.len())].clone()
    }

    /// Returns `count` distinct elements of `from` in random order.
    pub fn sample<T: Clone>(&mut self, from: &[T], count: usize) -> Vec<T> {
        let mut all = from.to_vec();
        for at in 0..count {
            let other = at + self.below(all.len() - at);
            all.swap(at, other);
        }
        all.truncate(count);
        all
    }
}

/// Returns the first `count` seeds, or the range in the environment, such as
/// `QUORATE_SEEDS=400..2000`.
pub fn seeds(count: u64) -> Range<u64> {
    let Ok(requested) = std::env::var("QUORATE_SEEDS") else { return 0..count };
    let (from, to) = requested.split_once("..").unwrap();
    from.parse().unwrap()..to.parse().unwrap()
}
