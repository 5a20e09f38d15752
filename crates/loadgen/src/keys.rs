//! Random key numbers, with the distributions of YCSB.
//!
//! YCSB is described in Cooper et al., "Benchmarking Cloud Serving Systems with YCSB", SoCC 2010.
//! Its Zipfian generator is from Gray et al., "Quickly Generating Billion-Record Synthetic
//! Databases", SIGMOD 1994.

use quorate_base::random::Random;
use std::str::FromStr;

/// The Zipfian exponent: rank `r`, counted from 1, has a probability proportional to `r^-THETA`.
const THETA: f64 = 0.99;
/// The number of ranks that the scrambled distribution hashes onto the keys, as in YCSB.
const SCRAMBLED_RANKS: u64 = 10_000_000_000;
/// The number of terms that [`zeta`] adds one by one.
const EXACT_TERMS: u64 = 1000;

/// The popularity of the keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Distribution {
    /// All keys are equally likely.
    Uniform,
    /// YCSB's scrambled Zipfian distribution. Popular keys are scattered over the key space, and
    /// the most popular one gets about 3.8% of the requests.
    Zipfian,
    /// A Zipfian distribution in which the highest key, which is the newest, is the most popular.
    Latest,
}

impl FromStr for Distribution {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "uniform" => Ok(Self::Uniform),
            "zipfian" => Ok(Self::Zipfian),
            "latest" => Ok(Self::Latest),
            _ => Err("expected uniform, zipfian or latest".to_owned()),
        }
    }
}

/// A source of random key numbers.
#[derive(Debug)]
pub(crate) enum KeyChooser {
    Uniform(u64),
    Scrambled(u64, Zipf),
    Latest(Zipf),
}

impl KeyChooser {
    /// Creates a source of numbers below `keys`.
    pub(crate) fn new(distribution: Distribution, keys: u64) -> Self {
        match distribution {
            Distribution::Uniform => Self::Uniform(keys),
            Distribution::Zipfian => Self::Scrambled(keys, Zipf::new(SCRAMBLED_RANKS)),
            Distribution::Latest => Self::Latest(Zipf::new(keys)),
        }
    }

    #[inline]
    pub(crate) fn draw(&self, rng: &mut StreamRng) -> u64 {
        match self {
            Self::Uniform(keys) => rng.below(*keys),
            Self::Scrambled(keys, zipf) => scramble(zipf.draw(rng)) % keys,
            Self::Latest(zipf) => zipf.ranks - 1 - zipf.draw(rng),
        }
    }

    /// Adds the next key number. The scrambled distribution ignores it, because another modulus
    /// would change which keys are popular.
    pub(crate) fn grow(&mut self) {
        match self {
            Self::Uniform(keys) => *keys += 1,
            Self::Scrambled(..) => {}
            Self::Latest(zipf) => {
                let ranks = zipf.ranks + 1;
                *zipf = Zipf::with_zeta(ranks, zipf.zeta + weight(ranks));
            }
        }
    }
}

/// A Zipfian distribution over `0..ranks`, in which 0 is the most likely.
#[derive(Debug)]
pub(crate) struct Zipf {
    ranks: u64,
    /// The sum of the weights of all ranks.
    zeta: f64,
    /// The constant of the same name in Gray's paper.
    eta: f64,
}

impl Zipf {
    fn new(ranks: u64) -> Self {
        Self::with_zeta(ranks, zeta(ranks))
    }

    fn with_zeta(ranks: u64, zeta: f64) -> Self {
        let eta = (1.0 - (2.0 / ranks as f64).powf(1.0 - THETA)) / (1.0 - (1.0 + weight(2)) / zeta);
        Self { ranks, zeta, eta }
    }

    #[inline(never)]
    fn draw(&self, rng: &mut StreamRng) -> u64 {
        let fraction = rng.fraction();
        let rank = match fraction * self.zeta {
            sum if sum < 1.0 => 0,
            sum if sum < 1.0 + weight(2) => 1,
            _ => {
                let share = (self.eta * (fraction - 1.0) + 1.0).powf(1.0 / (1.0 - THETA));
                (self.ranks as f64 * share) as u64
            }
        };
        rank.min(self.ranks - 1)
    }
}

fn weight(rank: u64) -> f64 {
    (rank as f64).powf(-THETA)
}

/// Returns the sum of the weights of the ranks 1 to `ranks`. An integral replaces the terms after
/// the first [`EXACT_TERMS`], with an error below 1e-7.
fn zeta(ranks: u64) -> f64 {
    let exact = ranks.min(EXACT_TERMS);
    let integral = |rank: u64| (rank as f64 + 0.5).powf(1.0 - THETA) / (1.0 - THETA);
    (1..=exact).map(weight).sum::<f64>() + (integral(ranks) - integral(exact))
}

/// Returns YCSB's hash of a rank: the magnitude of its 64-bit FNV-1a hash, read as signed.
fn scramble(rank: u64) -> u64 {
    let step = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01B3);
    (rank.to_le_bytes().into_iter().fold(0xCBF2_9CE4_8422_2325, step) as i64).unsigned_abs()
}

/// The random numbers of one request stream.
#[derive(Clone, Debug)]
pub struct StreamRng(Random);

impl StreamRng {
    /// Creates the generator for one request stream. Streams with the same seed produce different
    /// sequences.
    pub fn new(seed: u64, stream: u64) -> Self {
        Self(Random::new(seed ^ Random::new(stream).bits()))
    }

    /// Returns a random number below `bound`.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0.below(bound)
    }

    /// Returns a random number that is at least 0 and below 1.
    fn fraction(&mut self) -> f64 {
        const STEPS: u64 = 1 << f64::MANTISSA_DIGITS;
        self.below(STEPS) as f64 / STEPS as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DRAWS: u32 = 100_000;

    /// Returns the share of the draws that each key got.
    fn shares(chooser: &KeyChooser, keys: usize) -> Vec<f64> {
        let (mut rng, mut shares) = (StreamRng::new(1, 0), vec![0.0; keys]);
        (0..DRAWS).for_each(|_| shares[chooser.draw(&mut rng) as usize] += 1.0 / f64::from(DRAWS));
        shares
    }

    #[test]
    fn constants_match_ycsb() {
        assert!((zeta(SCRAMBLED_RANKS) - 26.469_028_201_783_02).abs() < 1e-6);
        // The first two keys of every YCSB load are "user" followed by these numbers.
        assert_eq!([0, 1].map(scramble), [6_284_781_860_667_377_211, 8_517_097_267_634_966_620]);
    }

    #[test]
    fn zipfian_scatters_the_popular_keys() {
        let shares = shares(&KeyChooser::new(Distribution::Zipfian, 100_000), 100_000);
        assert!((0.035..0.041).contains(&shares[77_211]), "{}", shares[77_211]);
        assert!((0.017..0.021).contains(&shares[66_620]), "{}", shares[66_620]);
    }

    #[test]
    fn latest_follows_the_newest_key() {
        let mut chooser = KeyChooser::new(Distribution::Latest, 1);
        assert_eq!(chooser.draw(&mut StreamRng::new(1, 0)), 0);
        (1..5000).for_each(|_| chooser.grow());
        let shares = shares(&chooser, 5000);
        for newest in [1, 2, 100, 2500] {
            let share: f64 = shares[5000 - newest..].iter().sum();
            assert!((share - zeta(newest as u64) / zeta(5000)).abs() < 0.02, "{newest}: {share}");
        }
    }
}
