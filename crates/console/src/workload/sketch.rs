//! A sampled, bounded sketch of the keys that are used most.
//!
//! **Sampling.** Each command is sampled with probability `1 / period`, and a sample counts for
//! `period` commands. The gap to the next sample is drawn in advance from a geometric distribution,
//! so a batch without a sample costs one subtraction, and a pipeline that repeats every few
//! commands cannot fall into step with the sampling. The period follows the load. For single-key
//! commands, the rates are roughly:
//!
//! | Key accesses per second | Samples per second | While the web console shows hot keys |
//! | --- | --- | --- |
//! | Up to 200 | All | All |
//! | Up to 25,600 | 200 | All, up to 2,500 |
//! | More | 1 in 128, up to 2,500 | 2,500 |
//!
//! **Counting.** The counters follow Space-Saving (Metwally, Agrawal and El Abbadi 2005): a new key
//! replaces the key with the lowest count, and inherits that count. As in a processor's cache, a
//! key competes only within a set of eight counters. All counts halve every five seconds.

use super::{KeyLoad, KeyPrefix, KeyRanking, RANKED_MAX, WATCH_MS};

/// The number of sets, and of counters in each set.
const SETS: usize = 128;
const WAYS: usize = 8;

/// The time in which a count halves, and the interval at which the decay is applied, in ms.
const HALF_LIFE_MS: f64 = 5_000.0;
const DECAY_INTERVAL_MS: u64 = 1_000;

/// The time over which the load is averaged to choose the period, in seconds.
const LOAD_SECONDS: f64 = 0.5;

/// The limits of the sampling rate, as in the table above.
const SAMPLES_PER_SECOND_MAX: f64 = 2_500.0;
const UNWATCHED_SAMPLES_PER_SECOND: f64 = 200.0;
const UNWATCHED_PERIOD: f64 = 128.0;

/// The number of a command's keys that are all counted. Later keys are counted with a falling
/// probability, so that a command with a million keys updates about 200 counters.
const COUNTED_KEYS: u64 = 16;

/// The count below which a key is forgotten.
const COUNT_MIN: f64 = 0.25;

/// A function that receives a key of a sampled command: its table, its name, and whether the
/// command may write.
pub type KeyVisitor<'a> = &'a mut dyn FnMut(u8, &[u8], bool);

/// The sketch. Its memory is at most 200 KiB, and is freed when the traffic ends.
#[derive(Debug)]
pub struct KeySketch {
    /// The number of commands before the next sample.
    gap: usize,
    /// The number of commands that the next sample stands for.
    period: u32,
    /// The logarithm of the probability that a command is not sampled.
    log_miss: f64,
    rng: u64,
    /// The key accesses of about the last `LOAD_SECONDS`.
    recent: f64,
    /// The counters, set by set, or nothing while there is no traffic.
    counters: Vec<KeyCounter>,
    /// The count of all keys together.
    total: f64,
    /// The time up to the last decay in ms, decayed like the counts. It converts counts to rates.
    window_ms: f64,
    since_decay_ms: u64,
    /// The time for which the sketch still counts as watched.
    watched_ms: u64,
}

#[derive(Clone, Debug, Default)]
struct KeyCounter {
    key: KeyPrefix,
    /// The count that decides replacement, including the inherited part.
    rank: f64,
    /// The accesses since the key took the counter, and the writes among them.
    accesses: f64,
    writes: f64,
    /// Whether there is more evidence than one sample, which may have been chance.
    is_confirmed: bool,
}

impl Default for KeySketch {
    fn default() -> KeySketch {
        KeySketch::new(0)
    }
}

impl KeySketch {
    /// Creates an empty sketch whose sampling is determined by `seed`.
    pub fn new(seed: u64) -> KeySketch {
        KeySketch {
            gap: 0,
            period: 1,
            log_miss: f64::NEG_INFINITY,
            rng: seed,
            recent: 0.0,
            counters: Vec::new(),
            total: 0.0,
            window_ms: 0.0,
            since_decay_ms: 0,
            watched_ms: 0,
        }
    }

    /// Observes `count` commands. `keys` must visit the keys of the command with the given index,
    /// and is called only for the sampled commands.
    #[inline]
    pub fn observe(&mut self, count: usize, keys: impl Fn(usize, KeyVisitor<'_>)) {
        match self.gap.checked_sub(count) {
            Some(gap) => self.gap = gap,
            None => self.sample(count, &keys),
        }
    }

    /// Returns the number of commands that a sample currently stands for.
    pub fn period(&self) -> u32 {
        self.period
    }

    /// Advances the time. The caller should do so about ten times per second.
    pub fn advance(&mut self, elapsed_ms: u64) {
        self.watched_ms = self.watched_ms.saturating_sub(elapsed_ms);
        self.recent *= (-(elapsed_ms as f64) / 1000.0 / LOAD_SECONDS).exp();
        if self.adapt() {
            self.gap = self.draw_gap();
        }
        self.since_decay_ms += elapsed_ms;
        if self.since_decay_ms < DECAY_INTERVAL_MS {
            return;
        }
        let elapsed = std::mem::take(&mut self.since_decay_ms) as f64;
        let factor = (-elapsed / HALF_LIFE_MS).exp2();
        self.window_ms = (self.window_ms + elapsed) * factor;
        self.total *= factor;
        if self.total < COUNT_MIN {
            self.counters = Vec::new();
        }
        for counter in &mut self.counters {
            counter.rank *= factor;
            counter.accesses *= factor;
            counter.writes *= factor;
        }
    }

    /// Returns the keys with the highest rates, and samples more finely for the next ten seconds.
    pub fn report(&mut self) -> KeyRanking {
        self.watched_ms = WATCH_MS;
        let window_ms = (self.window_ms + self.since_decay_ms as f64).max(1000.0);
        let rate = |count: f64| (count * 1e6 / window_ms) as u64;
        let is_listed = |one: &&KeyCounter| one.is_confirmed && one.accesses >= COUNT_MIN;
        let mut listed: Vec<&KeyCounter> = self.counters.iter().filter(is_listed).collect();
        listed.sort_by(|a, b| b.accesses.total_cmp(&a.accesses));
        let load = |one: &&KeyCounter| KeyLoad {
            key: one.key.clone(),
            accesses: rate(one.accesses),
            writes: rate(one.writes),
        };
        KeyRanking {
            total: rate(self.total),
            keys: listed.iter().take(RANKED_MAX).map(load).collect(),
        }
    }

    #[cold]
    fn sample(&mut self, count: usize, keys: &dyn Fn(usize, KeyVisitor<'_>)) {
        let mut index = self.gap;
        while index < count {
            let (weight, mut visited) = (f64::from(self.period), 0);
            keys(index, &mut |table, name, is_write| {
                let stride = visited / COUNTED_KEYS + 1;
                visited += 1;
                if stride == 1 || self.random().is_multiple_of(stride) {
                    self.count(table, name, weight * stride as f64, is_write);
                }
            });
            self.recent += weight * visited.max(1) as f64;
            self.adapt();
            index = index.saturating_add(1).saturating_add(self.draw_gap());
        }
        self.gap = index - count;
    }

    fn count(&mut self, table: u8, name: &[u8], weight: f64, is_write: bool) {
        if self.counters.is_empty() {
            self.counters.resize(SETS * WAYS, KeyCounter::default());
        }
        let hash = KeyPrefix::hash_of(table, name);
        let set = &mut self.counters[hash as usize % SETS * WAYS..][..WAYS];
        let known = set.iter().position(|counter| counter.key.hash == hash);
        let lowest =
            || (1..WAYS).fold(0, |low, at| if set[at].rank < set[low].rank { at } else { low });
        let at = known.unwrap_or_else(lowest);
        let counter = &mut set[at];
        if known.is_none() {
            counter.key.assign(table, name, hash);
            (counter.accesses, counter.writes) = (0.0, 0.0);
        }
        counter.is_confirmed = known.is_some() || weight <= 1.0;
        counter.rank += weight;
        counter.accesses += weight;
        counter.writes += if is_write { weight } else { 0.0 };
        self.total += weight;
    }

    /// Adapts the period to the load. Returns whether it has changed.
    fn adapt(&mut self) -> bool {
        let load = self.recent / LOAD_SECONDS;
        let least = match self.watched_ms {
            0 => (load / UNWATCHED_SAMPLES_PER_SECOND).min(UNWATCHED_PERIOD),
            _ => 1.0,
        };
        let period = ((load / SAMPLES_PER_SECOND_MAX).max(least) as u32).max(1);
        let has_changed = std::mem::replace(&mut self.period, period) != period;
        if has_changed {
            self.log_miss = (1.0 - 1.0 / f64::from(period)).ln();
        }
        has_changed
    }

    fn draw_gap(&mut self) -> usize {
        let uniform = ((self.random() >> 11) + 1) as f64 / (1_u64 << 53) as f64;
        (uniform.ln() / self.log_miss) as usize
    }

    /// Returns the next number of the wyrand generator.
    fn random(&mut self) -> u64 {
        self.rng = self.rng.wrapping_add(0xa076_1d64_78bd_642f);
        let product = u128::from(self.rng) * u128::from(self.rng ^ 0xe703_7ed1_a0b4_28db);
        (product >> 64) as u64 ^ product as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::KEY_BYTES_MAX;
    use std::cell::{Cell, RefCell};

    /// Runs `rate` commands per second, in batches of 16. `key` maps the number of a command to its
    /// key. Returns the number of samples.
    fn run(
        sketch: &mut KeySketch,
        rate: usize,
        seconds: usize,
        key: impl Fn(usize) -> usize,
    ) -> usize {
        let (samples, per_tick) = (Cell::new(0), rate / 10);
        for tick in 0..seconds * 10 {
            for first in (0..per_tick).step_by(16) {
                sketch.observe(16.min(per_tick - first), |index, visit| {
                    samples.set(samples.get() + 1);
                    visit(0, key(tick * per_tick + first + index).to_string().as_bytes(), false);
                });
            }
            sketch.advance(100);
        }
        samples.get()
    }

    /// Returns a source of keys from 0 to `keys - 1` with the Zipf exponent 0.99.
    fn zipf(keys: u32, seed: u64) -> impl Fn(usize) -> usize {
        let mut sum = 0.0;
        let weights = (1..=keys).map(|rank| f64::from(rank).powf(-0.99));
        let ends: Vec<f64> = weights.map(|weight| (sum += weight, sum).1).collect();
        let rng = RefCell::new(KeySketch::new(!seed));
        move |_| {
            let point = rng.borrow_mut().random() as f64 / u64::MAX as f64 * sum;
            ends.partition_point(|end| *end < point)
        }
    }

    fn top(sketch: &mut KeySketch, count: usize) -> Vec<usize> {
        let keys = sketch.report().keys.into_iter().take(count);
        keys.map(|one| String::from_utf8(one.key.bytes).unwrap().parse().unwrap()).collect()
    }

    #[test]
    fn finds_the_top_keys_of_a_zipf_distribution() {
        for (rate, keys, is_watched) in [
            (200, 1_000, false),
            (2_000, 100_000, true),
            (100_000, 100_000, false),
            (1_000_000, 1_000_000, true),
        ] {
            for seed in 1..=3 {
                let mut sketch = KeySketch::new(seed);
                if is_watched {
                    sketch.report();
                }
                run(&mut sketch, rate, 10, zipf(keys, seed));
                let found = top(&mut sketch, 10);
                let hits = found.iter().filter(|key| **key < 10).count();
                assert!(hits >= 8 && found[0] == 0, "{rate} per second, seed {seed}: {found:?}");
            }
        }
    }

    #[test]
    fn periodic_pipeline_does_not_alias() {
        // At this rate the period is 128, which is twice the length of the pipeline.
        let mut sketch = KeySketch::new(1);
        run(&mut sketch, 256_000, 20, |number| number % 64);
        let ranking = sketch.report();
        assert_eq!((sketch.period, ranking.keys.len()), (128, 64));
        assert!(ranking.total.abs_diff(256_000_000) < 10_000_000, "{}", ranking.total);
        for one in ranking.keys {
            assert!(one.accesses.abs_diff(4_000_000) < 800_000, "{one:?}");
        }
    }

    #[test]
    fn key_that_became_hot_ten_seconds_ago_leads() {
        let mut sketch = KeySketch::new(1);
        run(&mut sketch, 100_000, 30, |number| if number % 5 < 2 { 1 } else { number + 10 });
        run(&mut sketch, 100_000, 10, |number| if number % 5 < 1 { 2 } else { number + 10 });
        assert_eq!(top(&mut sketch, 2), [2, 1]);
    }

    #[test]
    fn sampling_follows_the_load_up_and_down() {
        let mut sketch = KeySketch::new(1);
        assert!(run(&mut sketch, 64_000, 2, |number| number) < 3_000);
        assert!(run(&mut sketch, 2_000_000, 2, |number| number) < 20_000);
        run(&mut sketch, 0, 10, |number| number);
        assert_eq!(run(&mut sketch, 10, 1, |number| number), 10);
        run(&mut sketch, 0, 200, |number| number);
        assert!(sketch.counters.is_empty());
    }

    #[test]
    fn late_keys_of_a_long_command_count_in_full() {
        let mut sketch = KeySketch::new(1);
        sketch.observe(1, |_, visit| (0..10_000).for_each(|_| visit(3, b"key", true)));
        let KeyLoad { key, accesses, writes } = sketch.report().keys.remove(0);
        assert!(key.table == 3 && writes == accesses);
        assert!((5_000_000..20_000_000).contains(&accesses), "{accesses}");
    }

    #[test]
    fn long_keys_are_truncated_but_counted_separately() {
        let mut sketch = KeySketch::new(1);
        sketch.observe(2, |index, visit| visit(0, &vec![b'k'; 1000 + index], false));
        let keys = sketch.report().keys;
        assert_eq!(keys.len(), 2);
        assert!(
            keys.iter().all(|one| one.key.is_truncated && one.key.bytes.len() == KEY_BYTES_MAX)
        );
    }
}
