//! The decision to defragment a process's heap.
//!
//! The *overhead* is the resident memory outside the heap. Part of it is code and stacks, so its size
//! alone does not show fragmentation. The schedule therefore tracks a *floor*: the overhead that moving
//! the data cannot remove. A *pass* over the data starts when the overhead is well above that floor.
//!
//! For example, an empty node has an overhead of 20 MiB. Deleting nine of ten keys leaves 30 MiB of data,
//! and an overhead of 280 MiB. The first pass reduces that to 45 MiB, and the second to 27 MiB. The third
//! gains nothing, so 27 MiB become the floor.

/// The overhead above the floor that is tolerated: these bytes, plus 1/n of the heap.
const SLACK_BYTES: usize = 4 << 20;
const SLACK_PART: usize = 16;

/// The shortest time in ms between two checks. Each one empties the allocator's cache of free pages.
const CHECK_MS: u64 = 5_000;

/// The time in ms after which a floor is tested again. A pass under load can look futile although it
/// is not, because the clients fragment the heap as fast as the pass compacts it.
const FLOOR_MS: u64 = 600_000;

/// A measurement of a process's memory.
#[derive(Clone, Copy, Debug)]
pub struct MemorySample {
    /// The resident memory in bytes.
    pub resident: usize,
    /// The bytes that are allocated and not freed.
    pub heap: usize,
    /// The monotonic time in ms.
    pub mono: u64,
}

impl MemorySample {
    /// Returns the resident bytes outside the heap.
    pub fn overhead(self) -> usize {
        self.resident.saturating_sub(self.heap)
    }

    fn slack(self) -> usize {
        SLACK_BYTES + self.heap / SLACK_PART
    }
}

/// The state from which the passes follow. Call its methods only while no pass is running.
#[derive(Debug)]
pub struct DefragSchedule {
    /// The lowest overhead ever, and the lowest since the last futile pass.
    lowest: usize,
    floor: usize,
    /// The time of the last futile pass.
    floor_raised: u64,
    last_check: u64,
    /// The sample before a pass that has not been judged yet.
    before_pass: Option<MemorySample>,
}

impl DefragSchedule {
    /// Creates the schedule of a process whose overhead is at least `overhead` bytes.
    pub fn new(overhead: usize) -> DefragSchedule {
        let (lowest, floor) = (overhead, overhead);
        DefragSchedule { lowest, floor, floor_raised: 0, last_check: 0, before_pass: None }
    }

    /// Returns whether the caller must release the allocator's free pages, and then call
    /// [`DefragSchedule::check`]. Until they are released, free pages look like fragmentation.
    pub fn needs_check(&mut self, sample: MemorySample) -> bool {
        if sample.mono >= self.floor_raised + FLOOR_MS {
            self.floor = self.lowest;
        }
        self.before_pass.is_some()
            || self.is_fragmented(sample) && sample.mono >= self.last_check + CHECK_MS
    }

    /// Takes a sample without free pages, and returns whether a pass must start.
    pub fn check(&mut self, sample: MemorySample) -> bool {
        self.last_check = sample.mono;
        // Deletions during a pass can hide its gain, so such a pass proves nothing.
        let is_futile = |before: MemorySample| {
            before.overhead().abs_diff(sample.overhead()) < sample.slack() / 2
                && before.heap < sample.heap + sample.slack() / 2
        };
        if self.before_pass.is_some_and(is_futile) {
            (self.floor, self.floor_raised) = (sample.overhead(), sample.mono);
        }
        self.before_pass = self.is_fragmented(sample).then_some(sample);
        self.before_pass.is_some()
    }

    /// Records that the last pass could not move all data, so that its lack of gain proves nothing.
    pub fn discard_pass(&mut self) {
        self.before_pass = None;
    }

    fn is_fragmented(&mut self, sample: MemorySample) -> bool {
        self.floor = self.floor.min(sample.overhead());
        self.lowest = self.lowest.min(self.floor);
        sample.overhead() > self.floor + sample.slack()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether a pass starts. The sizes are in MiB.
    fn starts(schedule: &mut DefragSchedule, seconds: u64, heap: usize, overhead: usize) -> bool {
        let (resident, heap) = ((heap + overhead) << 20, heap << 20);
        let sample = MemorySample { resident, heap, mono: seconds * 1_000 };
        schedule.needs_check(sample) && schedule.check(sample)
    }

    #[test]
    fn passes_continue_until_one_gains_nothing() {
        let schedule = &mut DefragSchedule::new(20 << 20);
        assert!(!starts(schedule, 10, 300, 40), "a large heap has more slack");
        assert!(starts(schedule, 11, 30, 280) && starts(schedule, 12, 30, 45));
        assert!(starts(schedule, 13, 30, 27) && !starts(schedule, 14, 30, 27));
        assert!(!starts(schedule, 15, 30, 100), "the last check is too recent");
        assert!(!starts(schedule, 600, 30, 30) && starts(schedule, 614, 30, 30));
    }

    #[test]
    fn incomplete_pass_is_repeated_later() {
        let schedule = &mut DefragSchedule::new(20 << 20);
        assert!(starts(schedule, 10, 30, 280));
        schedule.discard_pass();
        assert!(!starts(schedule, 11, 30, 280) && starts(schedule, 15, 30, 280));
    }

    #[test]
    fn deletions_during_a_pass_do_not_raise_the_floor() {
        let schedule = &mut DefragSchedule::new(20 << 20);
        assert!(starts(schedule, 10, 200, 120) && starts(schedule, 11, 30, 120));
    }
}
