//! Memory and work accounting for a *run*, one execution of a script or function.
//!
//! Work is counted in units of about a nanosecond. A Lua instruction has no fixed cost: one
//! comparison or one call to `next` may read a whole string or table. The estimated cost therefore
//! scales with the largest allocation that the script can reach, so after a large allocation the
//! run checks more often whether it must abort.

use std::cell::Cell;

use super::Interrupted;

/// The number of work units between two polls of the host.
const WORK_PER_POLL: usize = 1 << 16;
/// The bounds on the stride, which is the number of instructions between two polls.
const STRIDE_MIN: usize = 4;
const STRIDE_MAX: usize = 4096;
/// The worst-case number of bytes that instructions may read between two polls. Dividing it by the
/// largest allocation gives the number of instructions between polls.
const STRIDE_BYTES: usize = 16 << 20;
/// The maximum memory limit, in bytes. Below it, no table or token can overflow Lua's 32-bit
/// counters.
const MEMORY_MAX: usize = 1 << 30;

/// The resource usage of a Lua state, and the limits of the current run.
#[derive(Debug, Default)]
pub(super) struct Budget {
    /// The bytes currently allocated by Lua, including garbage.
    used: Cell<usize>,
    /// The cumulative bytes allocated by Lua, used to measure what a compilation allocates. Wraps
    /// on overflow.
    requested: Cell<usize>,
    /// The bytes in the run's buffers outside the Lua heap, which also count against its memory
    /// limit.
    held: Cell<usize>,
    allowance: Cell<usize>,
    ceiling: Cell<usize>,
    collect_at: Cell<usize>,
    largest: Cell<usize>,
    work: Cell<usize>,
    interrupted: Cell<Option<Interrupted>>,
}

impl Budget {
    /// Starts a run that may allocate `memory_max` bytes on top of the current usage.
    pub(crate) fn begin(&self, memory_max: usize) {
        self.allowance.set(memory_max.min(MEMORY_MAX));
        self.ceiling.set(self.used() + self.allowance());
        self.held.set(0);
        self.work.set(0);
        self.interrupted.set(None);
        self.schedule_collection();
    }

    pub(crate) fn used(&self) -> usize {
        self.used.get()
    }

    pub(crate) fn requested(&self) -> usize {
        self.requested.get()
    }

    pub(crate) fn allowance(&self) -> usize {
        self.allowance.get()
    }

    /// Returns the number of bytes that the run may still allocate.
    pub(crate) fn free(&self) -> usize {
        self.ceiling.get().saturating_sub(self.used() + self.held.get())
    }

    /// Records that a Lua allocation changed from `old` to `new` bytes.
    pub(crate) fn resized(&self, old: usize, new: usize) {
        self.used.set(self.used() - old + new);
        self.requested.set(self.requested().wrapping_add(new.saturating_sub(old)));
    }

    pub(crate) fn hold(&self, bytes: usize) {
        self.held.set(self.held.get() + bytes);
    }

    pub(crate) fn release(&self, bytes: usize) {
        self.held.set(self.held.get().saturating_sub(bytes));
    }

    /// Schedules the next garbage collection halfway to the limit, because Lua 5.1 cannot collect
    /// when an allocation fails.
    pub(crate) fn schedule_collection(&self) {
        self.collect_at.set(self.used() + (self.free() / 2).max(self.allowance() / 16));
    }

    pub(crate) fn wants_collection(&self) -> bool {
        self.used() > self.collect_at.get()
    }

    /// Records that the script can reach an allocation of this size. Returns whether that shortens
    /// the stride, the number of instructions between polls.
    pub(crate) fn record_block_size(&self, bytes: usize) -> bool {
        let larger = bytes > self.largest.get().max(STRIDE_BYTES / STRIDE_MAX);
        if larger {
            self.largest.set(bytes.saturating_add(bytes / 4));
        }
        larger
    }

    /// Resets the largest allocation size. Call this only after a full collection: until then, a
    /// run could revive a large interned string without allocating.
    pub(crate) fn reset_largest_block(&self) {
        self.largest.set(0);
    }

    /// Returns the number of instructions between two polls.
    pub(crate) fn stride(&self) -> usize {
        WORK_PER_POLL / self.instruction_cost()
    }

    /// Returns the estimated cost of one instruction, in work units.
    pub(crate) fn instruction_cost(&self) -> usize {
        (self.largest.get() / (STRIDE_BYTES / WORK_PER_POLL))
            .clamp(WORK_PER_POLL / STRIDE_MAX, WORK_PER_POLL / STRIDE_MIN)
    }

    /// Adds `units` of work. Returns whether a poll of the host is due, which is always the case
    /// once the run is interrupted.
    pub(crate) fn spend(&self, units: usize) -> bool {
        let work = self.work.get().saturating_add(units);
        if work >= WORK_PER_POLL && !quorate_base::meter::has_room() {
            self.interrupt(Interrupted::OutOfMemory);
        }
        self.work.set(if work < WORK_PER_POLL { work } else { 0 });
        work >= WORK_PER_POLL || self.interrupted().is_some()
    }

    /// Marks the run as interrupted, so that it aborts at its next check. Only the first reason is
    /// recorded.
    pub(crate) fn interrupt(&self, reason: Interrupted) {
        self.interrupted.set(self.interrupted().or(Some(reason)));
    }

    pub(crate) fn interrupted(&self) -> Option<Interrupted> {
        self.interrupted.get()
    }
}
