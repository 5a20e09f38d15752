//! Counts the work of commands whose cost cannot be estimated from their arguments.
//!
//! The time of `JSON.GET key '$..price'` depends on the document, and that of `BF.MEXISTS` on the filter's bits.
//! Such a command reports its *steps* here while it runs. A step is about the work of visiting one value or testing
//! one bit. The caller that runs several commands in a row then [takes](take_cost) the total, and ends its batch or
//! aborts its transaction when that is too high.
//!
//! Only a leader acts on the count, so it never affects a committed entry.

use std::cell::Cell;

/// The bytes that a command could process in the time of one step.
const BYTES_PER_STEP: usize = 8;

thread_local! {
    static STEPS: Cell<usize> = const { Cell::new(0) };
}

/// Adds steps to this thread's count.
#[inline]
pub fn spend(steps: usize) {
    STEPS.set(STEPS.get().saturating_add(steps));
}

/// Resets this thread's count, and returns it as a number of processed bytes, which is the unit of other costs.
#[inline]
pub fn take_cost() -> usize {
    STEPS.take().saturating_mul(BYTES_PER_STEP)
}

/// Calls `run`, and returns its result with the [cost](take_cost) of its steps.
#[inline]
pub fn measure<T>(run: impl FnOnce() -> T) -> (T, usize) {
    STEPS.set(0);
    (run(), take_cost())
}
