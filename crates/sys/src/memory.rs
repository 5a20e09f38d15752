//! The global allocator, and the release of free memory to the operating system.
//!
//! The allocator caches the memory that a thread frees, and purges that cache only during later
//! allocator calls. An idle node would therefore retain its peak memory indefinitely. To prevent
//! this, a thread releases its cache when it becomes nearly idle, or when memory is scarce.

use mimalloc::sys::{mi_option_purge_delay, mi_option_set_default};
use quorate_base::meter;
use std::alloc::{GlobalAlloc, Layout};

/// The allocator. Its feature `no_thp` disables transparent huge pages for the process.
///
/// With huge pages, it returns only aligned ranges of 2 MiB, so a node of 256 MiB kept 30 MiB of free
/// memory that its tables then lacked. Linux also maps returned memory again when it merges
/// neighbouring pages, and an idle node regained half of the memory of its last burst.
pub use mimalloc::MiMalloc as Allocator;

/// The [`Allocator`] of a node, which reports each block to the [`meter`].
pub struct MeteredAllocator;

#[inline(always)]
fn count(bytes: usize) {
    if meter::on_allocate(bytes) {
        release_free_memory();
    }
}

// SAFETY: each method forwards its arguments to `Allocator`. The meter neither allocates nor
// panics.
unsafe impl GlobalAlloc for MeteredAllocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size());
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { Allocator.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size());
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { Allocator.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        meter::on_free(layout.size());
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { Allocator.dealloc(block, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        meter::on_free(layout.size());
        count(size);
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { Allocator.realloc(block, layout, size) }
    }
}

/// Makes the allocator keep freed memory for 30 seconds.
///
/// The buffers of a replicated write are large and live for milliseconds. With the default delay of
/// one second, a busy node spent up to half of its CPU time returning pages and faulting them in
/// again.
pub fn keep_freed_memory() {
    const PURGE_DELAY_MS: std::ffi::c_long = 30_000;
    // SAFETY: this function only stores the number. An environment variable for the same option takes
    // precedence.
    unsafe { mi_option_set_default(mi_option_purge_delay, PURGE_DELAY_MS) }
}

/// The interval between idle checks in milliseconds. `CHECK_INTERVAL_SCARCE_MS` applies instead
/// under memory pressure.
const CHECK_INTERVAL_MS: u64 = 5_000;
const CHECK_INTERVAL_SCARCE_MS: u64 = 1_000;

/// The maximum number of work units between two checks for which a thread counts as idle.
const IDLE_WORK_MAX: u64 = 500;

/// A per-thread detector for the end of a burst of work, when cached memory should be released.
#[derive(Debug, Default)]
pub struct IdleDetector {
    last_check: u64,
    work: u64,
    /// Whether the thread has done any work since it last released memory.
    release_pending: bool,
}

impl IdleDetector {
    /// Returns whether the next check is due at monotonic time `mono`, in milliseconds. `scarce`
    /// indicates memory pressure.
    pub fn is_due(&self, mono: u64, scarce: bool) -> bool {
        let every = if scarce { CHECK_INTERVAL_SCARCE_MS } else { CHECK_INTERVAL_MS };
        mono >= self.last_check + every
    }

    /// Performs an idle check and returns whether the thread should release its cached memory.
    /// `work` is the thread's cumulative work counter.
    ///
    /// Returns true if the thread has worked since the last release, and is now nearly idle: `work`
    /// has grown by at most `IDLE_WORK_MAX` since the last check. Under memory pressure (`scarce`),
    /// the thread need not be idle.
    pub fn check(&mut self, mono: u64, work: u64, scarce: bool) -> bool {
        let done = work.saturating_sub(self.work);
        (self.last_check, self.work) = (mono, work);
        self.release_pending |= done > 0;
        let should_release = self.release_pending && (scarce || done <= IDLE_WORK_MAX);
        self.release_pending &= !should_release;
        should_release
    }
}

/// Releases the calling thread's cached free memory to the operating system.
pub fn release_free_memory() {
    mimalloc::collect(true);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_os = "linux")]
    fn free_blocks_between_used_ones_are_released() {
        let resident_kib = || {
            let status = std::fs::read_to_string("/proc/self/status").unwrap();
            let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
            line.trim_end_matches("kB").trim().parse::<usize>().unwrap()
        };
        let layout = Layout::new::<[u8; 256 << 10]>();
        // SAFETY: each block has the size of the layout, and is freed once after its last use.
        unsafe {
            let blocks = Vec::from_iter((0..256).map(|_| Allocator.alloc(layout)));
            blocks.iter().for_each(|block| block.write_bytes(1, layout.size()));
            let before = resident_kib();
            blocks.iter().step_by(2).for_each(|block| Allocator.dealloc(*block, layout));
            release_free_memory();
            let released = before.saturating_sub(resident_kib());
            assert!(released > 24 << 10, "only {released} KiB of 32 MiB were released");
            blocks.iter().skip(1).step_by(2).for_each(|block| Allocator.dealloc(*block, layout));
        }
    }

    #[test]
    fn memory_is_released_once_after_a_burst() {
        let mut detector = IdleDetector::default();
        assert!(
            !detector.is_due(CHECK_INTERVAL_MS - 1, false)
                && detector.is_due(CHECK_INTERVAL_MS, false)
        );
        assert!(!detector.check(5_000, 0, false), "no activity");
        assert!(!detector.check(10_000, 100_000, false), "the burst continues");
        assert!(detector.check(15_000, 100_010, false), "light activity counts as idle");
        assert!(!detector.check(20_000, 100_010, false), "no further activity");
        assert!(detector.is_due(21_000, true) && !detector.is_due(20_999, true));
        assert!(detector.check(21_000, 200_000, true), "memory is scarce");
    }
}
