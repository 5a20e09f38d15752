//! The time that the writes to some tables take.
//!
//! A restart repeats the logged writes, and their size says little about that work: a `SUNIONSTORE` of 60
//! bytes can run for seconds. The partition therefore measures its writes, and takes a snapshot before
//! their replay would be slow. The times also delay when followers apply a slow entry. They affect no value,
//! so the replicas stay equal.
//!
//! Every write that reads a value is measured, because its name and arguments do not reveal whether it will be
//! slow. Reading a precise clock twice would slow a small write by a fifth, so the clock is a coarse one that
//! ticks every few milliseconds. Most writes then seem to take no time, and a few a whole tick, which is right on
//! average. A plain `SET` or `MSET` needs no clock, because its time depends only on its arguments.

/// The estimated time in ns to store one argument of a write that reads nothing, apart from copying it.
const ARGUMENT_NS: usize = 250;

/// The estimated speed of that copy.
const BYTES_PER_NS: usize = 4;

/// A function that reads a monotonic clock in nanoseconds.
pub type Stopwatch = fn() -> u64;

/// The accumulated time of writes.
#[derive(Debug, Default)]
pub struct WriteTimer {
    /// The clock. Without one, nothing is measured.
    pub stopwatch: Option<Stopwatch>,
    nanos: u64,
}

/// A measurement in progress. It holds the timer's clock, so that nested work is not counted twice.
#[derive(Debug)]
pub struct Lap {
    stopwatch: Stopwatch,
    started: u64,
}

impl WriteTimer {
    /// Begins a measurement, unless the timer has no clock or is measuring already.
    #[inline]
    pub fn start(&mut self) -> Option<Lap> {
        self.stopwatch.take().map(|stopwatch| Lap { stopwatch, started: stopwatch() })
    }

    /// Ends the measurement, if [`WriteTimer::start`] has begun one.
    #[inline]
    pub fn stop(&mut self, lap: Option<Lap>) {
        if let Some(Lap { stopwatch, started }) = lap {
            self.nanos += stopwatch().saturating_sub(started);
            self.stopwatch = Some(stopwatch);
        }
    }

    /// Adds the estimated time of a write that reads nothing, from the number and total size of its arguments.
    #[inline]
    pub fn estimate(&mut self, arguments: usize, bytes: usize) {
        self.nanos += (arguments * ARGUMENT_NS + bytes / BYTES_PER_NS) as u64;
    }

    /// Returns the nanoseconds of the writes since the last [`WriteTimer::take`].
    #[inline]
    pub fn nanos(&self) -> u64 {
        self.nanos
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
    fn nested_work_counts_once_and_pauses_do_not_count() {
        let mut timer = WriteTimer { stopwatch: Some(|| NOW.get()), ..WriteTimer::default() };
        let pass = || NOW.set(NOW.get() + 1_000_000);
        for _ in 0..2 {
            let entry = timer.start();
            pass();
            let write = timer.start();
            pass();
            timer.stop(write);
            timer.stop(entry);
            pass();
        }
        assert_eq!((timer.take(), timer.take()), (4_000_000, 0));
    }
}
