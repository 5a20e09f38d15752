//! An estimate of the time that the writes to some tables take.
//!
//! A restart repeats the logged writes, and their size says little about that work: a `SUNIONSTORE` of 60
//! bytes can run for seconds. The partition therefore measures its writes, and takes a snapshot before
//! their replay would be slow. The times also delay when followers apply a slow entry. They affect no value,
//! so the replicas stay equal.
//!
//! Reading a clock twice would slow a `SET` by a fifth. Writes that are known to be light are therefore
//! sampled, and each sample stands for [`SAMPLE_EVERY`] of them.

/// The number of light writes per sample. It is prime, so that a client that repeats a fixed sequence of
/// commands has each of them sampled in turn.
const SAMPLE_EVERY: u64 = 61;

/// A function that reads a monotonic clock in nanoseconds.
pub type Stopwatch = fn() -> u64;

/// The accumulated time of writes.
#[derive(Debug, Default)]
pub struct WriteTimer {
    /// The clock. Without one, nothing is measured.
    pub stopwatch: Option<Stopwatch>,
    light_writes: u64,
    nanos: u64,
    /// The time of the writes that were measured exactly. A sample could be a chance delay.
    heavy_nanos: u64,
}

/// A measurement in progress.
#[derive(Clone, Copy, Debug)]
pub struct Lap {
    started: u64,
    weight: u64,
}

impl WriteTimer {
    /// Begins to measure a write, if it `is_heavy` or if a sample is due.
    #[inline]
    pub fn start(&mut self, is_heavy: bool) -> Option<Lap> {
        self.light_writes += u64::from(!is_heavy);
        let weight = match is_heavy {
            true => 1,
            false if self.light_writes < SAMPLE_EVERY => return None,
            false => std::mem::take(&mut self.light_writes),
        };
        Some(Lap { started: self.stopwatch?(), weight })
    }

    /// Ends a measurement.
    #[cold]
    pub fn stop(&mut self, lap: Lap) {
        let elapsed = self.stopwatch.map_or(0, |now| now().saturating_sub(lap.started));
        self.nanos = self.nanos.saturating_add(elapsed.saturating_mul(lap.weight));
        if lap.weight == 1 {
            self.heavy_nanos = self.heavy_nanos.saturating_add(elapsed);
        }
    }

    /// Returns the milliseconds of the heavy writes since the last call.
    #[inline]
    pub fn take_heavy_ms(&mut self) -> u64 {
        std::mem::take(&mut self.heavy_nanos) / 1_000_000
    }

    /// Returns the nanoseconds of the writes since the last call.
    #[inline]
    pub fn take(&mut self) -> u64 {
        std::mem::take(&mut self.nanos)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    thread_local!(static NOW: Cell<u64> = const { Cell::new(0) });

    #[test]
    fn heavy_writes_are_exact_and_light_ones_are_sampled_fairly() {
        let mut timer = WriteTimer { stopwatch: Some(|| NOW.get()), ..WriteTimer::default() };
        for _ in 0..SAMPLE_EVERY {
            for (is_heavy, nanos) in [(false, 1), (true, 1_000), (false, 30)] {
                let lap = timer.start(is_heavy);
                NOW.set(NOW.get() + nanos);
                if let Some(lap) = lap {
                    timer.stop(lap);
                }
            }
        }
        assert_eq!((timer.take(), timer.take()), (SAMPLE_EVERY * 1_031, 0));
    }
}
